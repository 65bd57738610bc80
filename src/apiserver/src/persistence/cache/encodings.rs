//! Caches the encodings of cached objects. Clients read protobuf, or JSON in upstream's shape, and the store holds
//! neither. So an encoding is kept with its object and reused by later lists and watches. All encodings share a memory
//! budget; beyond it, objects are encoded for each response. Unused encodings are evicted. Used by `protobuf_objects`
//! and `json_objects`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use objects::protobuf::Definition;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The maximum total size of all encodings.
const MAX_BYTES: usize = 64 << 20;
/// On a small host the budget is the storage limit divided by this.
const STORAGE_LIMIT_DIVISOR: u64 = 8;
/// An encoding is evicted after one to two of these intervals without a read.
const EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies an encoding. An object can be served in several versions, and as metadata only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EncodingKey {
    pub(crate) definition: Definition,
    /// Whether the version needs a real conversion, which may also change the metadata.
    pub(crate) converted: bool,
    /// Whether it is JSON instead of protobuf.
    pub(crate) json: bool,
}

/// Accounts for the bytes of all encodings.
#[derive(Debug)]
pub(crate) struct ProtobufBudget {
    limit: usize,
    bytes: AtomicUsize,
    /// Notified when the first encoding is cached.
    non_empty: Notify,
}

impl ProtobufBudget {
    /// The budget for a server with this storage limit.
    pub(crate) fn new(stored: u64) -> Arc<ProtobufBudget> {
        let limit = usize::try_from(stored / STORAGE_LIMIT_DIVISOR).unwrap_or(MAX_BYTES).min(MAX_BYTES);
        Arc::new(ProtobufBudget { limit, bytes: AtomicUsize::new(0), non_empty: Notify::new() })
    }

    pub(super) fn used(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = before + bytes <= self.limit;
        match before {
            _ if !fits => self.release(bytes),
            0 => self.non_empty.notify_one(),
            _ => {}
        }
        fits
    }

    fn release(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Completes when the next eviction pass is due. Never completes while nothing is cached.
    pub(super) async fn eviction_due(&self) {
        while self.bytes.load(Ordering::Relaxed) == 0 {
            self.non_empty.notified().await;
        }
        tokio::time::sleep(EVICTION_INTERVAL).await;
    }
}

/// Encoded bytes, which are charged until the last reader drops them.
struct ChargedBytes {
    bytes: Box<[u8]>,
    budget: Arc<ProtobufBudget>,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for ChargedBytes {
    fn drop(&mut self) {
        self.budget.release(self.bytes.len());
    }
}

#[derive(Debug)]
struct CachedEncoding {
    key: EncodingKey,
    size: usize,
    /// `None` if it did not fit the budget.
    bytes: Option<Bytes>,
    /// Whether it was read since the last eviction pass.
    is_read: bool,
}

/// The cached encodings of one object.
#[derive(Debug, Default)]
pub(crate) struct CachedEncodings(Mutex<Vec<CachedEncoding>>);

impl CachedEncodings {
    /// The size of an encoding that was produced before.
    pub(crate) fn size(&self, key: EncodingKey) -> Option<usize> {
        let mut encodings = self.0.lock();
        let encoding = encodings.iter_mut().find(|encoding| encoding.key == key)?;
        encoding.is_read = true;
        Some(encoding.size)
    }

    /// A cached encoding.
    pub(crate) fn get(&self, key: EncodingKey) -> Option<Bytes> {
        let mut encodings = self.0.lock();
        let encoding = encodings.iter_mut().find(|encoding| encoding.key == key)?;
        encoding.is_read = true;
        encoding.bytes.clone()
    }

    /// Caches an encoding, or only its size if it does not fit the budget, and returns it.
    pub(crate) fn insert(&self, key: EncodingKey, bytes: &[u8], budget: &Arc<ProtobufBudget>) -> Bytes {
        let charged =
            budget.try_reserve(bytes.len()).then(|| ChargedBytes { bytes: bytes.into(), budget: budget.clone() });
        let charged = charged.map(Bytes::from_owner);
        let encoding = CachedEncoding { key, size: bytes.len(), bytes: charged.clone(), is_read: true };
        let mut encodings = self.0.lock();
        encodings.retain(|encoding| encoding.key != key);
        // Most objects have only one.
        encodings.reserve_exact(1);
        encodings.push(encoding);
        charged.unwrap_or_else(|| Bytes::copy_from_slice(bytes))
    }

    /// Evicts the encodings that were not read since the previous call.
    pub(super) fn evict_unused(&self) {
        let mut encodings = self.0.lock();
        if !encodings.is_empty() {
            encodings.retain_mut(|encoding| std::mem::take(&mut encoding.is_read));
            encodings.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use objects::protobuf::definition_of;

    use super::*;

    fn key(kind: &str) -> EncodingKey {
        EncodingKey { definition: definition_of("v1", kind).unwrap(), converted: false, json: false }
    }

    #[test]
    fn encoding_is_cached_per_key_until_unused() {
        let (budget, encodings) = (ProtobufBudget::new(u64::MAX), CachedEncodings::default());
        let (pod, map) = (key("Pod"), key("ConfigMap"));
        encodings.insert(pod, b"pod", &budget);
        encodings.insert(map, b"a map", &budget);
        assert_eq!((encodings.get(pod).as_deref(), encodings.size(map)), (Some(b"pod".as_slice()), Some(5)));
        assert_eq!(encodings.get(EncodingKey { converted: true, ..pod }), None);
        encodings.evict_unused();
        let reader = encodings.get(pod).unwrap();
        encodings.evict_unused();
        assert_eq!((encodings.get(pod).is_some(), encodings.get(map)), (true, None));
        encodings.evict_unused();
        encodings.evict_unused();
        assert_eq!((encodings.size(pod), budget.bytes.load(Ordering::Relaxed)), (None, 3));
        drop(reader);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn size_is_cached_even_when_the_budget_is_full() {
        let (budget, encodings, pod) = (ProtobufBudget::new(8000), CachedEncodings::default(), key("Pod"));
        let large = [0_u8; 501];
        encodings.insert(pod, &large, &budget);
        let other = CachedEncodings::default();
        other.insert(pod, &large, &budget);
        assert_eq!((other.get(pod), other.size(pod)), (None, Some(large.len())));
        drop(encodings);
        other.insert(pod, &large, &budget);
        assert!(other.get(pod).is_some());
        assert_eq!(budget.bytes.load(Ordering::Relaxed), large.len());
    }

    #[tokio::test(start_paused = true)]
    async fn no_eviction_pass_runs_while_the_cache_is_empty() {
        let (budget, encodings) = (ProtobufBudget::new(u64::MAX), CachedEncodings::default());
        let hour = Duration::from_secs(3600);
        assert!(tokio::time::timeout(hour, budget.eviction_due()).await.is_err());
        encodings.insert(key("Pod"), b"pod", &budget);
        assert!(tokio::time::timeout(hour, budget.eviction_due()).await.is_ok());
        encodings.evict_unused();
        encodings.evict_unused();
        assert!(tokio::time::timeout(hour, budget.eviction_due()).await.is_err());
    }
}
