//! A client for review webhooks, which return the posted document with its status filled in, and a cache for their
//! results. As upstream, transient errors are retried briefly, but not while the webhook is known to be failing, so
//! that no request then waits for more than one call. Failure and recovery are each logged once.

use std::{
    collections::{HashMap, VecDeque},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;

use super::{CallError, CallLimits, KubeconfigWebhook, error_chain};

const MAX_ATTEMPTS: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);

/// Why a review failed.
#[derive(Debug, Error)]
pub(crate) enum ReviewError {
    #[error("webhook call failed")]
    Call(#[from] CallError),
    #[error("the webhook's response is not a {0}")]
    Kind(&'static str),
    #[error("cannot parse the webhook's response")]
    Form(#[source] serde_json::Error),
}

/// A webhook for one kind of review.
pub(crate) struct ReviewClient {
    kind: &'static str,
    webhook: KubeconfigWebhook,
    limits: CallLimits,
    failing: AtomicBool,
}

impl ReviewClient {
    pub(crate) fn new(kind: &'static str, webhook: KubeconfigWebhook, limits: CallLimits) -> ReviewClient {
        ReviewClient { kind, webhook, limits, failing: AtomicBool::new(false) }
    }

    /// Sends a review and returns its status. A missing status is treated as empty.
    pub(crate) async fn review<S: DeserializeOwned + Default>(
        &self,
        review: &impl Serialize,
    ) -> Result<S, ReviewError> {
        let call = self.review_with_retries(review);
        let time = self.limits.timeout;
        let result = tokio::time::timeout(time, call).await.unwrap_or(Err(CallError::Timeout(time).into()));
        let (kind, host) = (self.kind, self.webhook.host());
        match &result {
            Ok(_) if self.failing.swap(false, Ordering::Relaxed) => {
                tracing::info!(kind, host, "webhook recovered")
            }
            Err(error) if !self.failing.swap(true, Ordering::Relaxed) => {
                let error = error_chain(error);
                tracing::error!(kind, host, %error, "webhook call failed; further errors are not logged until it recovers");
            }
            _ => {}
        }
        result
    }

    async fn review_with_retries<S: DeserializeOwned + Default>(
        &self,
        review: &impl Serialize,
    ) -> Result<S, ReviewError> {
        let review = Bytes::from(serde_json::to_vec(review).map_err(CallError::Json)?);
        let mut delay = INITIAL_BACKOFF;
        let mut left = if self.failing.load(Ordering::Relaxed) { 1 } else { MAX_ATTEMPTS };
        loop {
            left -= 1;
            match self.webhook.post(review.clone(), self.limits).await {
                Ok(value) => return self.read(&value),
                Err(error) if left > 0 && error.is_retryable() => tokio::time::sleep(delay).await,
                Err(error) => return Err(error.into()),
            }
            delay = delay * 3 / 2;
        }
    }

    fn read<S: DeserializeOwned + Default>(&self, value: &[u8]) -> Result<S, ReviewError> {
        #[derive(Deserialize)]
        struct ReviewResponse<S> {
            kind: Option<String>,
            status: Option<S>,
        }
        let value: ReviewResponse<S> = serde_json::from_slice(value).map_err(ReviewError::Form)?;
        if value.kind.is_some_and(|kind| kind != self.kind) {
            return Err(ReviewError::Kind(self.kind));
        }
        Ok(value.status.unwrap_or_default())
    }
}

/// A cache key: a SHA-256 hash, so that the cache holds no secrets.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey([u8; 32]);

impl CacheKey {
    pub(crate) fn hash_of(text: &[u8]) -> CacheKey {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, text).as_ref());
        CacheKey(bytes)
    }
}

/// A cache with a TTL per entry. The oldest entries are evicted when it is full.
pub(crate) struct TtlCache<A> {
    capacity: usize,
    state: Mutex<TtlCacheState<A>>,
}

struct TtlCacheState<A> {
    entries: HashMap<CacheKey, (Instant, A)>,
    /// Oldest first. Each key of `entries` appears exactly once.
    order: VecDeque<CacheKey>,
}

impl<A: Clone> TtlCache<A> {
    pub(crate) fn new(capacity: usize) -> TtlCache<A> {
        TtlCache { capacity, state: Mutex::new(TtlCacheState { entries: HashMap::new(), order: VecDeque::new() }) }
    }

    pub(crate) fn get(&self, key: CacheKey) -> Option<A> {
        self.state.lock().get(key)
    }

    /// Returns the cached value or inserts a new one, so that concurrent callers get the same value.
    pub(crate) fn get_or_insert_with(&self, key: CacheKey, time: Duration, new: impl FnOnce() -> A) -> A {
        let mut state = self.state.lock();
        state.get(key).unwrap_or_else(|| {
            let value = new();
            state.put(key, value.clone(), time, self.capacity);
            value
        })
    }

    pub(crate) fn insert(&self, key: CacheKey, value: A, time: Duration) {
        if !time.is_zero() {
            self.state.lock().put(key, value, time, self.capacity);
        }
    }
}

impl<A: Clone> TtlCacheState<A> {
    fn get(&self, key: CacheKey) -> Option<A> {
        let known = self.entries.get(&key).filter(|(until, _)| *until > Instant::now());
        known.map(|(_, value)| value.clone())
    }

    fn put(&mut self, key: CacheKey, value: A, time: Duration, capacity: usize) {
        if self.entries.insert(key, (Instant::now() + time, value)).is_none() {
            self.order.push_back(key);
        }
        if self.order.len() > capacity
            && let Some(oldest) = self.order.pop_front()
        {
            self.entries.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_honors_ttl_and_capacity() {
        let answers = TtlCache::new(2);
        let [a, b, c] = [b"a", b"b", b"c"].map(|text| CacheKey::hash_of(text));
        let hour = Duration::from_secs(3600);
        answers.insert(a, 1, Duration::ZERO);
        assert_eq!(answers.get(a), None);
        answers.insert(a, 1, hour);
        answers.insert(a, 2, hour);
        answers.insert(b, 3, hour);
        assert_eq!((answers.get(a), answers.get(b)), (Some(2), Some(3)));
        answers.insert(c, 4, hour);
        assert_eq!((answers.get(a), answers.get(b), answers.get(c)), (None, Some(3), Some(4)));
        assert_eq!([answers.get_or_insert_with(c, hour, || 5), answers.get_or_insert_with(a, hour, || 6)], [4, 6]);
        assert_eq!(answers.get(a), Some(6));
        answers.insert(c, 5, Duration::from_nanos(1));
        assert_eq!(answers.get(c), None);
    }
}
