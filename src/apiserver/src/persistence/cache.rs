//! The watch cache. One store watch over all keys feeds a [`KindCache`] for each kind that has been read ([`sync`]).
//!
//! Invariants: a kind's cache is complete up to [`WatchCache::revision`] once that revision is published. Events reach
//! a cache in revision order, and only from the committed log. Cached values share the store's `Bytes`, unless they are
//! encrypted at rest. LIST, WATCH, authorization and admission read the cache; GET reads the store.

pub(crate) mod decoded_size;
pub(crate) mod encodings;
pub(crate) mod entry;
pub(crate) mod event_history;
mod field_extract;
pub(crate) mod kind;
mod node_index;
pub(crate) mod notify;
pub(crate) mod packed;
pub(crate) mod pod_refs;
pub(crate) mod projection;
mod sync;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use objects::{kinds::KINDS, status::Status};
use parking_lot::{RwLock, RwLockReadGuard};
use storage::{RangeRequest, Revision, Store, StoreError};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::{decoded_size::DecodedForm, sync::PendingLog};
pub(crate) use self::{
    encodings::ProtobufBudget, entry::CacheEntry, event_history::Change, kind::KindCache, projection::Projector,
};
use crate::{
    persistence::{encryption::Encryption, registry::Resource},
    support::{keys, metrics::memory::MemoryGauges},
};

/// Maximum wait for the cache to reach a revision that the client has seen.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// A real change reaches the caches within this time. If none does, the revision advanced without a change.
const PROGRESS_REQUEST_DELAY: Duration = Duration::from_millis(100);
/// The time that a change stays in a small event history for resumed watches. As upstream, it is a little longer
/// than the bookmark interval. Later watches read the store's log.
const EVENT_HISTORY_TTL: Duration = Duration::from_secs(75);
/// The Retry-After value while the store is closed.
const RETRY_AFTER_SECONDS: u32 = 1;
/// The time after which a large event history shrinks. Watches that keep up have read a change by then.
const SHRINK_DELAY: Duration = Duration::from_secs(5);

type Kinds = HashMap<Box<str>, Arc<KindCache>>;

/// Owns the caches of all kinds.
pub(crate) struct WatchCache {
    store: Store,
    encryption: Arc<Encryption>,
    /// Kind lookups and batch application both take the read lock, so neither blocks the other.
    kinds: RwLock<Kinds>,
    revision: watch::Sender<Revision>,
    /// `None` while [`WatchCache::run`] is not running.
    /// The standard mutex, because poisoning shows that a panic has interrupted a change.
    log: std::sync::Mutex<Option<PendingLog>>,
    /// Signals [`WatchCache::run`] that the log has unapplied changes.
    behind: Notify,
    /// The memory budget for cached protobuf encodings.
    protobuf_budget: Arc<ProtobufBudget>,
    has_built_in_kinds: AtomicBool,
}

impl WatchCache {
    /// Creates a cache at the store's current revision. Spawn [`WatchCache::run`] to keep it updated.
    pub(crate) fn new(store: Store, encryption: Encryption, protobuf_budget: Arc<ProtobufBudget>) -> Arc<WatchCache> {
        let revision = watch::Sender::new(store.revision());
        let encryption = Arc::new(encryption);
        let (kinds, log, behind) = (RwLock::default(), std::sync::Mutex::default(), Notify::new());
        let has_built_in_kinds = AtomicBool::new(false);
        Arc::new(WatchCache { store, encryption, kinds, revision, log, behind, protobuf_budget, has_built_in_kinds })
    }

    /// Encrypts and decrypts stored values.
    pub(crate) fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// The memory budget for cached protobuf encodings.
    pub(crate) fn protobuf_budget(&self) -> &Arc<ProtobufBudget> {
        &self.protobuf_budget
    }

    /// The newest revision that every cache has seen.
    pub(crate) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Notifies of every new revision.
    pub(crate) fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// The cache of the built-in kind stored under `prefix`.
    pub(crate) fn kind(&self, prefix: &str) -> Result<Arc<KindCache>, Status> {
        self.kind_with(prefix, || Projector::for_built_in(prefix))
    }

    /// The cache of any resource.
    pub(crate) fn for_resource(&self, resource: &Resource) -> Result<Arc<KindCache>, Status> {
        self.kind_with(resource.prefix(), || resource.projector.clone())
    }

    /// The cache of the kind stored under `prefix`, filled on first use.
    fn kind_with(&self, prefix: &str, projector: impl FnOnce() -> Projector) -> Result<Arc<KindCache>, Status> {
        if let Some(cache) = self.kinds().get(prefix) {
            return Ok(cache.clone());
        }
        let mut kinds = self.kinds.write();
        if let Some(cache) = kinds.get(prefix) {
            return Ok(cache.clone());
        }
        // No batch is applied while the lock is held, so no change is missed between this read and the next batch.
        let cache = Arc::new(KindCache::new(projector().decoded_as(DecodedForm::of(prefix)), self.encryption.clone()));
        self.fill(prefix, &cache, self.revision())?;
        kinds.insert(prefix.into(), cache.clone());
        Ok(cache)
    }

    /// The estimated memory of all decoded objects, or of those of one namespace.
    pub(crate) fn decoded_bytes(&self, namespace: Option<&str>) -> u64 {
        // The leader's controllers read all kinds, but on other servers a kind may have had no reader yet.
        if !self.has_built_in_kinds.load(Ordering::Relaxed) {
            let mut namespaced = KINDS.iter().filter(|kind| kind.is_namespaced() && kind.is_stored());
            let is_filled = namespaced.all(|kind| self.kind(&kind.storage_prefix).is_ok());
            self.has_built_in_kinds.store(is_filled, Ordering::Relaxed);
        }
        self.kinds().values().map(|cache| cache.decoded_bytes(namespace) as u64).sum()
    }

    /// Sets the gauges of the store and the caches.
    pub(crate) fn report_memory(&self, gauges: &MemoryGauges) {
        let signed = |bytes: usize| i64::try_from(bytes).unwrap_or(i64::MAX);
        gauges.store_history.set(self.store.history_bytes().cast_signed());
        gauges.events.set(signed(self.kind("events").map_or(0, |cache| cache.object_bytes().json)));
        gauges.cache_encodings.set(signed(self.protobuf_budget.used()));

        let kinds: Vec<_> = self.kinds().values().cloned().collect();
        gauges.cache_entries.set(signed(kinds.iter().map(|cache| cache.object_bytes().entries).sum()));
        gauges.cache_history.set(signed(kinds.iter().map(|cache| cache.history_bytes()).sum()));
    }

    fn kinds(&self) -> RwLockReadGuard<'_, Kinds> {
        self.kinds.read()
    }

    /// Drops a kind's cache, because its CRD was deleted or changed. Its open watches end.
    pub(crate) fn remove_kind(&self, prefix: &str) {
        let removed = self.kinds.write().remove(prefix);
        if let Some(cache) = removed {
            cache.close();
        }
    }

    /// Fills a cache with the state at `revision`, or with the latest state if that revision is compacted.
    fn fill(&self, prefix: &str, cache: &KindCache, revision: Revision) -> Result<(), Status> {
        let mut request = RangeRequest::prefix(keys::collection(prefix, ""));
        request.revision = Some(revision).filter(|r| *r > 0);
        match self.store.range(&request) {
            Ok(range) => cache.reset(prefix, range.kvs, revision),
            Err(error) => {
                tracing::debug!(prefix, revision, %error, "cannot fill the watch cache at this revision; using the latest revision");
                request.revision = None;
                let range = self.store.range(&request).map_err(Status::internal)?;
                cache.reset(prefix, range.kvs, range.revision);
            }
        }
        Ok(())
    }

    /// Waits until the caches have applied all changes up to `revision`.
    pub(crate) async fn wait_for(&self, revision: Revision) -> Result<(), Status> {
        if self.revision() >= revision {
            return Ok(());
        }
        // A member that was removed from the cluster receives no more changes.
        tokio::select! {
            biased;
            caught_up = self.catch_up(revision) => caught_up,
            exclusion = self.store.excluded() => Err(store_status(&StoreError::Excluded(exclusion))),
        }
    }

    async fn catch_up(&self, revision: Revision) -> Result<(), Status> {
        let mut seen = self.revision.subscribe();
        let stopping = |_| Status::unavailable("the server is shutting down");
        if let Ok(reached) = tokio::time::timeout(PROGRESS_REQUEST_DELAY, seen.wait_for(|r| *r >= revision)).await {
            return reached.map(drop).map_err(stopping);
        }
        // The store's revision may have advanced without a change.
        self.behind.notify_one();
        match tokio::time::timeout(CATCH_UP_TIMEOUT, seen.wait_for(|r| *r >= revision)).await {
            Ok(reached) => reached.map(drop).map_err(stopping),
            Err(_) => Err(Status::too_large_revision(revision, self.revision())),
        }
    }

    /// A read barrier: waits until this member's store has every write acknowledged before the call, and returns that
    /// revision. Returns immediately on a single-member cluster.
    pub(crate) async fn barrier(&self) -> Result<Revision, Status> {
        self.store.read_barrier().await.map_err(|error| request_status(&self.store, &error))
    }

    /// Waits until the caches have applied all writes that were acknowledged before this call.
    pub(crate) async fn linearize(&self) -> Result<(), Status> {
        let revision = self.barrier().await?;
        self.wait_for(revision).await
    }

    /// Waits until the caches match this member's store. Call it after a [`barrier`](Self::barrier), before reading the
    /// caches. A single member acknowledges writes only once they are cached, but writes through other members may
    /// still be in flight. On timeout the caller continues with the current state.
    pub(crate) async fn sync_with_store(&self) {
        if !self.store.is_sole_member()
            && let Err(status) = self.wait_for(self.store.revision()).await
        {
            tracing::debug!(%status, "the watch cache is behind the store");
        }
    }

    /// Drops events older than `revision` from the histories, after the store has compacted them.
    pub(crate) fn trim(&self, revision: Revision) {
        for cache in self.kinds().values() {
            cache.trim(revision);
        }
    }

    /// Expires old events until `stop` is cancelled. Sleeps while nothing changes.
    pub(crate) async fn expire_events(self: Arc<Self>, stop: CancellationToken) {
        let mut revisions = self.revisions();
        while let Some(Ok(())) = stop.run_until_cancelled(revisions.changed()).await {
            let seen = *revisions.borrow_and_update();
            self.kinds().values().for_each(|cache| cache.advance_watchers());
            if stop.run_until_cancelled(tokio::time::sleep(EVENT_HISTORY_TTL)).await.is_some() {
                self.kinds().values().for_each(|cache| cache.trim(seen));
            }
        }
    }

    /// Shrinks the event histories until `stop` is cancelled. Sleeps while nothing changes.
    pub(crate) async fn shrink_histories(self: Arc<Self>, stop: CancellationToken) {
        let mut revisions = self.revisions();
        while let Some(Ok(())) = stop.run_until_cancelled(revisions.changed()).await {
            let seen = *revisions.borrow_and_update();
            stop.run_until_cancelled(tokio::time::sleep(SHRINK_DELAY)).await;
            // Changes during the sleep start another round.
            self.kinds().values().for_each(|cache| cache.shrink_history(seen));
        }
    }

    /// Evicts unused protobuf encodings until `stop` is cancelled.
    pub(crate) async fn evict_unused_encodings(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(self.protobuf_budget.eviction_due()).await.is_some() {
            let kinds: Vec<_> = self.kinds().values().cloned().collect();
            kinds.iter().for_each(|cache| cache.evict_unused_encodings());
        }
    }
}

/// Like [`store_status`], but a timeout names the disk if that is slow.
pub(crate) fn request_status(store: &storage::Store, error: &StoreError) -> Status {
    let slow = store.slow_flush().max(store.flushing_for()).filter(|took| *took >= Duration::from_secs(1));
    slow.and_then(|took| slow_disk_status(took, error)).unwrap_or_else(|| store_status(error))
}

fn slow_disk_status(flush: Duration, error: &StoreError) -> Option<Status> {
    let cause = format!("this server's disk needs {:.1} s to flush a write", flush.as_secs_f64());
    match error {
        StoreError::NoLeader => Some(Status::unavailable(format!("the datastore is unavailable: {cause}"))),
        StoreError::Unknown => Some(Status::timeout(
            &format!("the datastore did not respond in time, so the outcome is unknown: {cause}"),
            0,
        )),
        _ => None,
    }
}

/// Maps a store error to a Status. Only a closed store gets `Retry-After`, because the server may be restarting.
/// Otherwise the store has already waited for a leader, and clients would retry ten times before they report the error.
pub(crate) fn store_status(error: &StoreError) -> Status {
    use storage::StoreError::{Closed, DiskFull, Excluded, Failed, NoLeader, TooLarge, Unknown};
    match error {
        Closed => {
            Status::unavailable(format!("the datastore is unavailable: {error}")).with_retry_after(RETRY_AFTER_SECONDS)
        }
        NoLeader | Failed | Excluded(_) | DiskFull { .. } => {
            Status::unavailable(format!("the datastore is unavailable: {error}"))
        }
        // The write may have been applied, so the client must check before it retries.
        Unknown => Status::timeout(&format!("the datastore did not respond in time: {error}"), 0),
        TooLarge { .. } => Status::too_large(&error.to_string()),
        other => Status::internal(other),
    }
}

#[cfg(test)]
mod tests {
    use storage::Exclusion;

    use super::*;

    #[test]
    fn only_timeouts_name_a_slow_disk() {
        let flush = Duration::from_millis(2040);
        for error in [StoreError::NoLeader, StoreError::Unknown] {
            let status = slow_disk_status(flush, &error).unwrap();
            assert!(status.message().ends_with("this server's disk needs 2.0 s to flush a write"), "{status:?}");
        }
        assert!(slow_disk_status(flush, &StoreError::Failed).is_none());
    }

    #[test]
    fn no_retry_after_when_the_store_has_already_waited() {
        let answer = |error| {
            let status = store_status(&error);
            (status.code(), status.retry_after())
        };
        assert_eq!(answer(StoreError::NoLeader), (503, None));
        assert_eq!(answer(StoreError::Closed), (503, Some(1)));
        assert_eq!(answer(StoreError::Excluded(Exclusion::Removed)), (503, None));
        assert_eq!(answer(StoreError::Failed), (503, None));
        assert_eq!(answer(StoreError::Unknown), (504, None));
    }

    #[tokio::test]
    async fn events_expire_after_watches_had_time_to_read_them() {
        let dir = tempfile::tempdir().unwrap();
        let store = storage::Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let watch_cache = WatchCache::new(store, Encryption::none(), ProtobufBudget::new(0));
        let cache = watch_cache.kind("configmaps").unwrap();
        tokio::time::pause();
        let pass = |time| tokio::time::timeout(time, std::future::pending::<()>());
        tokio::spawn(watch_cache.clone().expire_events(CancellationToken::new()));
        assert!(pass(EVENT_HISTORY_TTL).await.is_err());
        let (before, revision) = (watch_cache.revision(), watch_cache.revision() + 1);
        let (key, value) = (bytes::Bytes::new(), bytes::Bytes::from_static(b"{}"));
        let kv =
            storage::KeyValue { key, value, create_revision: revision, mod_revision: revision, version: 1, lease: 0 };
        let event = storage::Event { kind: storage::EventKind::Put, kv, prev: None };
        cache.apply([("n/a", &event)].into_iter());
        watch_cache.revision.send_replace(revision);
        assert!(pass(EVENT_HISTORY_TTL / 2).await.is_err());
        assert!(cache.after(before).is_ok());
        assert!(pass(EVENT_HISTORY_TTL).await.is_err());
        assert!(cache.after(before).is_err());
    }

    #[tokio::test]
    async fn a_large_history_shrinks_soon_after_a_burst() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let watch_cache = WatchCache::new(store, Encryption::none(), ProtobufBudget::new(0));
        let cache = watch_cache.kind("configmaps").unwrap();
        tokio::time::pause();
        let pass = |time| tokio::time::timeout(time, std::future::pending::<()>());
        tokio::spawn(watch_cache.clone().shrink_histories(CancellationToken::new()));
        assert!(pass(SHRINK_DELAY).await.is_err());

        let before = watch_cache.revision();
        let value = bytes::Bytes::from(serde_json::json!({"data": {"a": "x".repeat(10_000)}}).to_string());
        for mod_revision in before + 1..=before + 200 {
            let (key, value) = (bytes::Bytes::new(), value.clone());
            let kv = storage::KeyValue { key, value, create_revision: 1, mod_revision, version: 1, lease: 0 };
            cache.apply([("n/a", &storage::Event { kind: storage::EventKind::Put, kv, prev: None })].into_iter());
        }
        watch_cache.revision.send_replace(before + 200);

        assert!(pass(SHRINK_DELAY / 2).await.is_err());
        assert!(cache.after(before).is_ok());
        assert!(pass(SHRINK_DELAY).await.is_err());
        assert!(cache.history_bytes() < 300_000, "{}", cache.history_bytes());
        assert!(cache.after(before + 190).is_ok());
    }

    #[tokio::test]
    async fn skipped_revisions_do_not_block_readers() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let watch_cache = WatchCache::new(store.clone(), Encryption::none(), ProtobufBudget::new(0));
        let running = tokio::spawn(watch_cache.clone().run(CancellationToken::new()));
        // The etcd endpoint skips revision 0 without a change that the watch could report.
        storage::etcd::Endpoint::new(store.clone(), storage::etcd::Config::default()).await.unwrap();
        assert!(store.revision() > watch_cache.revision());
        watch_cache.linearize().await.unwrap();
        assert_eq!(watch_cache.revision(), store.revision());
        store.shutdown().await;
        running.await.unwrap();
    }
}
