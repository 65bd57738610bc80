//! The watch cache: one store watch for all keys feeds one [`KindCache`] for each kind that somebody has read ([`follow`]).
//!
//! Invariants: a kind's cache is complete up to [`Hub::revision`] once that revision is published; events reach a
//! cache in revision order and only from the committed log; cached values are the store's own `Bytes`, but for
//! those that lie there encrypted.
//! Read by LIST and WATCH, by authorization and by admission. The store's GETs bypass it.

pub(crate) mod calls;
pub(crate) mod entry;
mod follow;
pub(crate) mod forms;
pub(crate) mod kind;
mod nodes;
mod pick;
pub(crate) mod pod_refs;
pub(crate) mod projection;
pub(crate) mod window;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard},
    time::Duration,
};

use objects::status::Status;
use storage::{RangeRequest, Revision, Store, StoreError};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::follow::Log;
pub(crate) use self::{entry::Entry, forms::Shelf, kind::KindCache, projection::Projector, window::Change};
use crate::{
    plain::keys,
    stored::{encryption::Encryption, registry::Resource},
};

/// Longest wait for the cache to reach a revision the client has seen.
const CATCH_UP: Duration = Duration::from_secs(3);
/// A change that there is comes to the caches sooner than this; otherwise revisions were passed over without one.
const OVERDUE: Duration = Duration::from_millis(100);
/// So long at least a change stays in its kind's window for watches that are resumed: a little longer than it is until the next
/// bookmark, as upstream's. Who comes later reads the store's log.
const FRESH: Duration = Duration::from_secs(75);
/// Longest wait for the other members to say what is acknowledged. An election fits in.
const BARRIER: Duration = Duration::from_secs(7);
/// When to ask again a server that has no leader, in seconds.
const COME_AGAIN: u32 = 1;

type Kinds = HashMap<Box<str>, Arc<KindCache>>;

/// Owner of all kinds' caches.
pub(crate) struct Hub {
    store: Store,
    encryption: Arc<Encryption>,
    /// Read by whoever looks for a kind, and while a batch is applied: neither waits for the other.
    kinds: RwLock<Kinds>,
    revision: watch::Sender<Revision>,
    /// Before [`Hub::run`], and after it, there is none.
    log: Mutex<Option<Log>>,
    /// There is something in the log for [`Hub::run`].
    behind: Notify,
    /// Counts what is kept in protobuf.
    shelf: Arc<Shelf>,
}

impl Hub {
    /// A hub that begins at the store's present revision. [`Hub::run`] must be spawned for it to move.
    pub(crate) fn new(store: Store, encryption: Encryption, shelf: Arc<Shelf>) -> Arc<Hub> {
        let revision = watch::Sender::new(store.revision());
        let encryption = Arc::new(encryption);
        let (kinds, log, behind) = (RwLock::default(), Mutex::default(), Notify::new());
        Arc::new(Hub { store, encryption, kinds, revision, log, behind, shelf })
    }

    /// What stands between the store's values and objects.
    pub(crate) fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// Where the protobuf forms of all objects are counted.
    pub(crate) fn shelf(&self) -> &Arc<Shelf> {
        &self.shelf
    }

    /// The newest revision that every cache has seen.
    pub(crate) fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// Told of every revision.
    pub(crate) fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// The cache of the built-in kind stored under `prefix`.
    pub(crate) fn kind(&self, prefix: &str) -> Result<Arc<KindCache>, Status> {
        self.kind_with(prefix, || Projector::of_built_in(prefix))
    }

    /// The cache of any resource.
    pub(crate) fn of(&self, resource: &Resource) -> Result<Arc<KindCache>, Status> {
        self.kind_with(resource.prefix(), || resource.projector.clone())
    }

    /// The cache of the kind stored under `prefix`, filled on first use.
    fn kind_with(&self, prefix: &str, projector: impl FnOnce() -> Projector) -> Result<Arc<KindCache>, Status> {
        if let Some(cache) = self.kinds().get(prefix) {
            return Ok(cache.clone());
        }
        let mut kinds = self.kinds.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(cache) = kinds.get(prefix) {
            return Ok(cache.clone());
        }
        // No batch is applied meanwhile, so nothing falls between this range and the next one.
        let cache = Arc::new(KindCache::new(projector(), self.encryption.clone()));
        self.fill(prefix, &cache, self.revision())?;
        kinds.insert(prefix.into(), cache.clone());
        Ok(cache)
    }

    fn kinds(&self) -> RwLockReadGuard<'_, Kinds> {
        self.kinds.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets a kind (its CustomResourceDefinition is gone or has changed); open watches on it end.
    pub(crate) fn forget(&self, prefix: &str) {
        let removed = self.kinds.write().unwrap_or_else(PoisonError::into_inner).remove(prefix);
        if let Some(cache) = removed {
            cache.close();
        }
    }

    /// Fills a cache with the state at `revision`, or with the newest if that is gone from the store.
    fn fill(&self, prefix: &str, cache: &KindCache, revision: Revision) -> Result<(), Status> {
        let mut request = RangeRequest::prefix(keys::collection(prefix, ""));
        request.revision = Some(revision).filter(|r| *r > 0);
        match self.store.range(&request) {
            Ok(range) => cache.reset(prefix, range.kvs, revision),
            Err(error) => {
                tracing::debug!(prefix, revision, %error, "cache start falls back to the newest revision");
                request.revision = None;
                let range = self.store.range(&request).map_err(Status::internal)?;
                cache.reset(prefix, range.kvs, range.revision);
            }
        }
        Ok(())
    }

    /// Waits until the caches hold everything up to `revision`.
    pub(crate) async fn wait_for(&self, revision: Revision) -> Result<(), Status> {
        if self.revision() >= revision {
            return Ok(());
        }
        // One that is shut out of the cluster gets nothing more.
        tokio::select! {
            biased;
            caught_up = self.catch_up(revision) => caught_up,
            exclusion = self.store.excluded() => Err(store_status(&StoreError::Excluded(exclusion))),
        }
    }

    async fn catch_up(&self, revision: Revision) -> Result<(), Status> {
        let mut seen = self.revision.subscribe();
        let stopping = |_| Status::unavailable("the server is shutting down");
        if let Ok(reached) = tokio::time::timeout(OVERDUE, seen.wait_for(|r| *r >= revision)).await {
            return reached.map(drop).map_err(stopping);
        }
        // The store's revision may have gone up without a change.
        self.behind.notify_one();
        match tokio::time::timeout(CATCH_UP, seen.wait_for(|r| *r >= revision)).await {
            Ok(reached) => reached.map(drop).map_err(stopping),
            Err(_) => Err(Status::too_large_revision(revision, self.revision())),
        }
    }

    /// Waits until this member's store has everything acknowledged before this call; says up to which revision. At once
    /// where there is no other member.
    pub(crate) async fn barrier(&self) -> Result<Revision, Status> {
        let passed = tokio::time::timeout(BARRIER, self.store.read_barrier()).await;
        passed.unwrap_or(Err(StoreError::NoLeader)).map_err(|error| store_status(&error))
    }

    /// Waits until the caches hold everything acknowledged before this call.
    pub(crate) async fn linearize(&self) -> Result<(), Status> {
        let revision = self.barrier().await?;
        self.wait_for(revision).await
    }

    /// Waits until the caches show what this member's store has, for who has passed a [`barrier`](Self::barrier) and goes by them. The only
    /// member acknowledges nothing before that; what another one has may be on its way. Where it takes too long, what there is must do.
    pub(crate) async fn keep_up(&self) {
        if !self.store.is_sole_member()
            && let Err(status) = self.wait_for(self.store.revision()).await
        {
            tracing::debug!(%status, "the caches are behind the store");
        }
    }

    /// Drops window events older than `revision`, which the store no longer holds either.
    pub(crate) fn trim(&self, revision: Revision) {
        for cache in self.kinds().values() {
            cache.trim(revision);
        }
    }

    /// Lets the caches forget what has changed a while ago, until `stop` is cancelled. Sleeps while nothing changes.
    pub(crate) async fn forget_changes(self: Arc<Self>, stop: CancellationToken) {
        let mut revisions = self.revisions();
        while let Some(Ok(())) = stop.run_until_cancelled(revisions.changed()).await {
            let seen = *revisions.borrow_and_update();
            self.kinds().values().for_each(|cache| cache.call_up());
            if stop.run_until_cancelled(tokio::time::sleep(FRESH)).await.is_some() {
                self.kinds().values().for_each(|cache| cache.trim(seen));
            }
        }
    }

    /// Gives up protobuf forms that nobody reads any more, until `stop` is cancelled.
    pub(crate) async fn give_up_forms(self: Arc<Self>, stop: CancellationToken) {
        while stop.run_until_cancelled(self.shelf.rested()).await.is_some() {
            let kinds: Vec<_> = self.kinds().values().cloned().collect();
            kinds.iter().for_each(|cache| cache.give_up_forms());
        }
    }
}

/// A store failure as clients see it. None invites to try again here, but the end of a server that may be started anew: the
/// store has waited for a leader already, and clients that obey `Retry-After` do so ten times before they say what is wrong.
pub(crate) fn store_status(error: &StoreError) -> Status {
    use storage::StoreError::{Closed, DiskFull, Excluded, Failed, NoLeader, TooLarge, Unknown};
    match error {
        Closed => Status::unavailable(format!("the store cannot answer: {error}")).with_retry_after(COME_AGAIN),
        NoLeader | Failed | Excluded(_) | DiskFull { .. } => {
            Status::unavailable(format!("the store cannot answer: {error}"))
        }
        // It may have been done: whoever tries again has to look first.
        Unknown => Status::timeout(&format!("the store did not answer in time: {error}"), 0),
        TooLarge { .. } => Status::too_large(&error.to_string()),
        other => Status::internal(other),
    }
}

#[cfg(test)]
mod tests {
    use storage::Exclusion;

    use super::*;

    #[test]
    fn who_has_waited_already_is_not_asked_to_come_again() {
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
    async fn a_change_is_forgotten_when_watches_have_had_time_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = storage::Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let hub = Hub::new(store, Encryption::none(), Shelf::new(0));
        let cache = hub.kind("configmaps").unwrap();
        tokio::time::pause();
        let pass = |time| tokio::time::timeout(time, std::future::pending::<()>());
        tokio::spawn(hub.clone().forget_changes(CancellationToken::new()));
        assert!(pass(FRESH).await.is_err());
        let (before, revision) = (hub.revision(), hub.revision() + 1);
        let (key, value) = (bytes::Bytes::new(), bytes::Bytes::from_static(b"{}"));
        let kv =
            storage::KeyValue { key, value, create_revision: revision, mod_revision: revision, version: 1, lease: 0 };
        let event = storage::Event { kind: storage::EventKind::Put, kv, prev: None };
        cache.apply([("n/a", &event)].into_iter());
        hub.revision.send_replace(revision);
        assert!(pass(FRESH / 2).await.is_err());
        assert!(cache.after(before).is_ok());
        assert!(pass(FRESH).await.is_err());
        assert!(cache.after(before).is_err());
    }

    #[tokio::test]
    async fn revisions_that_were_passed_over_hold_nobody_up() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(storage::Config::new(dir.path(), 1)).await.unwrap();
        let hub = Hub::new(store.clone(), Encryption::none(), Shelf::new(0));
        let running = tokio::spawn(hub.clone().run(CancellationToken::new()));
        // The endpoint leaves out revision 0, without a change that the watch could tell of.
        storage::etcd::Endpoint::new(store.clone(), storage::etcd::Config::default()).await.unwrap();
        assert!(store.revision() > hub.revision());
        hub.linearize().await.unwrap();
        assert_eq!(hub.revision(), store.revision());
        store.shutdown().await;
        running.await.unwrap();
    }
}
