//! Keeps the caches in sync with the store. The thread that applies changes to the store also applies them to the
//! caches, before it acknowledges them. That is cheaper than waking another thread and having every response wait for
//! it. Work that would delay the store (a large batch, a cache that is being read or has hundreds of watchers) is left
//! to a background task.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, PoisonError, Weak},
};

use bytes::Bytes;
use storage::{Event, Follower, Revision, WatchBatch, WatchError, WatchRequest, Watcher};
use tokio_util::sync::CancellationToken;

use super::{KindCache, Kinds, WatchCache};
use crate::support::keys;

/// The maximum bytes of objects to apply while the store waits.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// The part of the store's log that the caches have not applied.
pub(super) struct PendingLog {
    watcher: Watcher,
    /// A batch that was read but not yet applied.
    next: Option<WatchBatch>,
}

impl PendingLog {
    fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        self.next.take().map(Ok).or_else(|| self.watcher.try_next())
    }
}

impl Follower for WatchCache {
    fn follow(&self) {
        // After a panic the task must refill the caches, and nothing else would wake it.
        if !catch_unwind(AssertUnwindSafe(|| self.try_apply_inline())).unwrap_or(false) {
            self.behind.notify_one();
        }
    }
}

/// A change with its cache and its key in that cache.
type Cached<'a> = (&'a Arc<KindCache>, &'a str, &'a Event);

/// The events of a revision that belong to cached kinds.
fn cached<'a>(kinds: &'a Kinds, batch: &'a WatchBatch) -> Vec<Cached<'a>> {
    let cached = batch.events.iter().filter_map(|event| {
        let (cache, key) = keys::split(&event.kv.key, |prefix| kinds.get(prefix))?;
        Some((cache, key, event))
    });
    cached.collect()
}

impl WatchCache {
    /// Feeds the caches until the store closes or `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let follower: Weak<WatchCache> = Arc::downgrade(&self);
        self.store.follow(follower);
        while !stop.is_cancelled() && self.apply_pending() {
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.behind.notified() => {}
            }
        }
        *self.log.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Applies all pending changes. Returns false if the store is closed.
    fn apply_pending(&self) -> bool {
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        if self.log.is_poisoned() {
            // The changes that caused the panic may be missing from the caches.
            self.log.clear_poison();
            *log = None;
            self.refill();
        }
        loop {
            let Err(ended) = self.read(&mut log) else { return true };
            *log = None;
            match ended {
                WatchError::TooSlow { .. } => tracing::warn!("watch cache fell behind the store; resuming"),
                WatchError::Compacted { .. } => self.refill(),
                WatchError::Closed => return false,
            }
        }
    }

    /// Applies the log to its end, resuming from the caches' revision if there is no watcher. The caches are then at
    /// the store's revision, even if that has no changes.
    fn read(&self, log: &mut Option<PendingLog>) -> Result<(), WatchError> {
        let log = match log {
            Some(log) => log,
            None => log.insert(PendingLog { watcher: self.watch()?, next: None }),
        };
        log.watcher.progress_handle().request();
        while let Some(batch) = log.next().transpose()? {
            self.apply(&cached(&self.kinds(), &batch), batch.revision);
        }
        Ok(())
    }

    fn watch(&self) -> Result<Watcher, WatchError> {
        let (key, end) = (Bytes::from_static(b"\0"), Some(Bytes::new()));
        self.store.watch(WatchRequest { key, end, from: self.revision() + 1, prev_kv: false })
    }

    /// Applies pending changes while they are small and need no waiting. Returns false if some remain.
    fn try_apply_inline(&self) -> bool {
        let Ok(mut log) = self.log.try_lock() else { return false };
        let Some(log) = log.as_mut() else { return true };
        let mut left = MAX_INLINE_BYTES;
        loop {
            let Some(kinds) = self.kinds.try_read() else { return false };
            let batch = match log.next() {
                Some(Ok(batch)) => batch,
                Some(Err(_)) => return false,
                None => return true,
            };
            let cached = cached(&kinds, &batch);
            let size: usize = cached.iter().map(|(.., event)| event.kv.value.len()).sum();
            if size > left || cached.iter().any(|(cache, ..)| cache.is_busy()) {
                drop(cached);
                log.next = Some(batch);
                return false;
            }
            left -= size;
            self.apply(&cached, batch.revision);
        }
    }

    fn apply(&self, cached: &[Cached<'_>], revision: Revision) {
        // Events are sorted by key, so those of one kind are adjacent.
        for of_kind in cached.chunk_by(|(one, ..), (other, ..)| Arc::ptr_eq(one, other)) {
            if let Some((cache, ..)) = of_kind.first() {
                cache.apply(of_kind.iter().map(|(_, key, event)| (*key, *event)));
            }
        }
        self.revision.send_if_modified(|seen| std::mem::replace(seen, revision) != revision);
    }

    /// Refills all caches, because the store has compacted the changes that they need.
    fn refill(&self) {
        tracing::warn!("the watch cache cannot resume from its revision; refilling it from the store");
        let kinds = self.kinds();
        let revision = self.store.revision();
        for (prefix, cache) in kinds.iter() {
            if let Err(error) = self.fill(prefix, cache, revision) {
                tracing::error!(%prefix, %error, "cannot refill the watch cache");
            }
        }
        // Publish last, so that no bookmark gets ahead of a cache.
        self.revision.send_replace(revision);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        path::Path,
        pin::pin,
        task::{Context, Wake, Waker},
        time::Duration,
    };

    use futures::FutureExt;
    use storage::{Op, Store, Txn};

    use super::*;
    use crate::persistence::{
        cache::{CacheEntry, ProtobufBudget},
        encryption::Encryption,
    };

    /// An open store, and caches whose background task never runs by itself.
    async fn store_with_cache(dir: &Path) -> (Store, Arc<WatchCache>, impl Future<Output = ()> + Unpin) {
        let store = Store::open(storage::Config::new(dir, 1)).await.unwrap();
        let watch_cache = WatchCache::new(store.clone(), Encryption::none(), ProtobufBudget::new(0));
        let mut running = Box::pin(watch_cache.clone().run(CancellationToken::new()));
        assert!(running.as_mut().now_or_never().is_none());
        (store, watch_cache, running)
    }

    fn put(name: &str) -> Txn {
        let value = br#"{"metadata":{"labels":{"a":"b"}}}"#.as_slice();
        Txn { success: vec![Op::put(keys::object("configmaps", "n", name), value)], ..Txn::default() }
    }

    #[tokio::test]
    async fn caches_show_a_write_before_it_is_acknowledged() {
        let dir = tempfile::tempdir().unwrap();
        let (store, watch_cache, _running) = store_with_cache(dir.path()).await;
        let cache = watch_cache.kind("configmaps").unwrap();
        let revision = store.txn(put("a")).await.unwrap().revision;
        assert_eq!((watch_cache.revision(), cache.count()), (revision, 1));
        store.shutdown().await;
    }

    #[tokio::test]
    async fn large_object_is_applied_by_the_background_task() {
        let dir = tempfile::tempdir().unwrap();
        let (store, watch_cache, mut running) = store_with_cache(dir.path()).await;
        let cache = watch_cache.kind("configmaps").unwrap();
        let value = format!(r#"{{"data":{{"a":"{}"}}}}"#, "x".repeat(MAX_INLINE_BYTES));
        let large = Txn { success: vec![Op::put(keys::object("configmaps", "n", "a"), value)], ..Txn::default() };
        let revision = store.txn(large).await.unwrap().revision;
        assert_eq!(cache.count(), 0, "the store has read it");
        assert!((&mut running).now_or_never().is_none());
        assert_eq!((watch_cache.revision(), cache.count()), (revision, 1));
        store.shutdown().await;
    }

    struct PanickingWaker;

    impl Wake for PanickingWaker {
        fn wake(self: Arc<Self>) {
            panic!("on purpose");
        }
    }

    #[tokio::test]
    async fn caches_catch_up_after_panic_without_new_write() {
        let dir = tempfile::tempdir().unwrap();
        let (store, watch_cache, mut running) = store_with_cache(dir.path()).await;
        let cache = watch_cache.kind("configmaps").unwrap();
        let mut changes = cache.changes();
        let mut changed = pin!(changes.changed());
        let clumsy = Waker::from(Arc::new(PanickingWaker));
        assert!(changed.as_mut().poll(&mut Context::from_waker(&clumsy)).is_pending());
        let revision = store.txn(put("a")).await.unwrap().revision;
        assert!(watch_cache.revision() < revision, "nothing has gone wrong");
        assert!((&mut running).now_or_never().is_none());
        assert_eq!((watch_cache.revision(), cache.count()), (revision, 1));
        store.shutdown().await;
    }

    #[tokio::test]
    async fn write_does_not_wait_for_cache_readers() {
        let dir = tempfile::tempdir().unwrap();
        let (store, watch_cache, running) = store_with_cache(dir.path()).await;
        let cache = watch_cache.kind("configmaps").unwrap();
        store.txn(put("a")).await.unwrap();
        let (begin, begun) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel();
        let read = cache.clone();
        let reader = std::thread::spawn(move || {
            let waits = |_: &CacheEntry| {
                begin.send(()).unwrap();
                ended.recv_timeout(Duration::from_secs(20)).is_ok()
            };
            read.list("", waits).entries.len()
        });
        begun.recv().unwrap();
        store.txn(put("b")).await.unwrap();
        end.send(()).unwrap();
        assert_eq!(reader.join().unwrap(), 1, "the write has waited");
        tokio::select! {
            () = running => {}
            caught_up = watch_cache.wait_for(store.revision()) => caught_up.unwrap(),
        }
        assert_eq!(cache.count(), 2);
        store.shutdown().await;
    }
}
