//! Copies one object from a watch into an informer, as long as it fits into the node's memory.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::informer::{Feed, Observed};
use client::{Informer, ObjectKey, OfflineCache};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::endpoint;
use crate::pod_memory::{PodMemoryError, Reservation};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout of one poll, and the delay after a poll without a result. An object that the node may not read blocks no
/// other.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a starting watch can keep others waiting.
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// The memory of a map entry or list item, in addition to its text.
const ENTRY_BYTES: usize = 160;

/// The ConfigMap in every service account token volume. It is not refused up to this size, so that tokens can be renewed.
const ROOT_CA_NAME: &str = "kube-root-ca.crt";
const MAX_ROOT_CA_BYTES: usize = 64 << 10;

/// Why the object's current version has been dropped.
pub(super) type Refusal = Arc<Mutex<Option<PodMemoryError>>>;

pub(super) struct Follower {
    pub(super) client: kube::Client,
    pub(super) offline_cache: Option<OfflineCache>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) key: ObjectKey,
    /// Whether the watch stays open. Otherwise the object is polled with short-lived watches.
    pub(super) is_watched: bool,
    /// Limits the watches that wait for their first result.
    pub(super) slots: Arc<Semaphore>,
    pub(super) memory: Reservation,
    pub(super) refusal: Refusal,
}

impl Follower {
    pub(super) fn spawn<K: Observed<DynamicType = ()>>(mut self) -> Informer<K> {
        let (feed, informer) = Feed::open();
        let known = informer.clone();
        let tasks = self.tasks.clone();
        let stop = self.stop.clone();
        tasks.spawn(stop.run_until_cancelled_owned(async move {
            loop {
                self.watch(&feed, &known).await;
                let has_result = known.is_synced() || self.refusal.lock().is_some();
                sleep(if has_result { POLL_INTERVAL } else { POLL_TIMEOUT }).await;
            }
        }));
        informer
    }

    /// Returns after one poll, or when a version does not fit.
    async fn watch<K: Observed<DynamicType = ()>>(&mut self, feed: &Feed<K>, known: &Informer<K>) {
        let slot = self.slots.clone().acquire_owned().await;
        let stop = self.stop.child_token();
        let _stop = stop.clone().drop_guard();
        let endpoint = endpoint::<K>(&self.key.namespace, &self.key.name);
        let source = Informer::start_with_cache(&self.client, endpoint, &self.tasks, stop, self.offline_cache.clone());
        let mut changes = source.subscribe();
        let first = timeout(if self.is_watched { START_TIMEOUT } else { POLL_TIMEOUT }, source.synced()).await;
        drop(slot);
        if first.is_err() && !self.is_watched {
            return;
        }

        source.synced().await;
        while self.copy(&source, feed, known) && self.is_watched && changes.next().await.is_some() {}
    }

    /// Returns whether the object fits.
    fn copy<K: Observed>(&mut self, source: &Informer<K>, feed: &Feed<K>, known: &Informer<K>) -> bool {
        let current = source.get_key(&self.key);
        let bytes = current.as_deref().map_or(0, size);
        if self.key.name == ROOT_CA_NAME && bytes <= MAX_ROOT_CA_BYTES {
            self.memory.adopt(bytes);
        }

        let refusal = self.memory.resize(bytes).err();
        let was_refused = std::mem::replace(&mut *self.refusal.lock(), refusal.clone()).is_some();
        if let Some(error) = refusal {
            if !was_refused {
                tracing::warn!(object = %self.key, %error, "cannot read an object that pods refer to; retrying");
            }
            return false;
        }

        match (known.get_key(&self.key), current) {
            (Some(old), Some(new)) if old.meta().resource_version == new.meta().resource_version => {}
            (_, Some(new)) => feed.put(new),
            (Some(_), None) => feed.remove(&self.key),
            (None, None) => {}
        }
        feed.complete(source.is_synced_from_server());
        true
    }
}

/// The memory of a ConfigMap or Secret. Other objects are not limited.
fn size<K: Observed>(object: &K) -> usize {
    fn of_map<V>(map: Option<&BTreeMap<String, V>>, length: impl Fn(&V) -> usize) -> usize {
        map.into_iter().flatten().map(|(key, value)| ENTRY_BYTES + key.len() + length(value)).sum()
    }

    let any: &dyn Any = object;
    let data = if let Some(map) = any.downcast_ref::<ConfigMap>() {
        of_map(map.data.as_ref(), String::len) + of_map(map.binary_data.as_ref(), |bytes| bytes.0.len())
    } else if let Some(secret) = any.downcast_ref::<Secret>() {
        of_map(secret.data.as_ref(), |bytes| bytes.0.len())
    } else {
        return 0;
    };

    let meta = object.meta();
    let owners = meta.owner_references.iter().flatten().map(|owner| &owner.name);
    let lists: usize = owners.chain(meta.finalizers.iter().flatten()).map(|name| ENTRY_BYTES + name.len()).sum();
    data + lists + of_map(meta.labels.as_ref(), String::len) + of_map(meta.annotations.as_ref(), String::len)
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use serde_json::json;

    use super::super::ReferenceCache;
    use super::*;
    use crate::pod_memory::PodMemory;

    #[tokio::test(start_paused = true)]
    async fn object_that_does_not_fit_is_read_when_memory_is_free() {
        let fake = FakeApi::new();
        for name in ["a", "b"] {
            let map = json!({"metadata": {"name": name, "namespace": "n"}, "data": {"k": "x".repeat(1 << 20)}});
            fake.put(&serde_json::from_value::<ConfigMap>(map).unwrap()).unwrap();
        }
        let cache = ReferenceCache::new(fake.client(), None, CancellationToken::new()).limited_by(PodMemory::new(0));
        let wake = Arc::default();
        let first = cache.track::<ConfigMap>("configmaps", "n", "a", &wake);
        first.informer.synced().await;

        let second = cache.track::<ConfigMap>("configmaps", "n", "b", &wake);
        assert!(timeout(2 * POLL_INTERVAL, second.informer.synced()).await.is_err());
        assert!(second.get().is_none() && second.refusal.lock().is_some());

        drop(first);
        timeout(2 * POLL_INTERVAL, second.informer.synced()).await.unwrap();
        assert!(second.get().is_some() && second.refusal.lock().is_none());
    }
}
