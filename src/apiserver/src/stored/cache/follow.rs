//! How the caches follow the store: whoever applies changes there takes them up here as well, before he answers those who have made
//! them. That costs less than to wake a thread for it, and to have each answer wait for that thread. What would hold the store up
//! (many changes at once, a cache that somebody reads, or that hundreds follow) is left to a task of the API server's.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, MutexGuard, PoisonError, TryLockError, Weak},
};

use bytes::Bytes;
use storage::{Event, Follower, Revision, WatchBatch, WatchError, WatchRequest, Watcher};
use tokio_util::sync::CancellationToken;

use super::{Hub, KindCache, Kinds};
use crate::plain::keys;

/// Bytes of objects that are taken up while the store waits.
const AT_ONCE: usize = 256 << 10;

/// The store's log, as far as the caches have not taken it up.
pub(super) struct Log {
    watcher: Watcher,
    /// Was looked at already.
    next: Option<WatchBatch>,
}

impl Log {
    fn next(&mut self) -> Option<Result<WatchBatch, WatchError>> {
        self.next.take().map(Ok).or_else(|| self.watcher.try_next())
    }
}

impl Follower for Hub {
    fn follow(&self) {
        // After a panic the task starts the caches over, and nobody else would tell it to.
        if !catch_unwind(AssertUnwindSafe(|| self.keep_pace())).unwrap_or(false) {
            self.behind.notify_one();
        }
    }
}

/// A change with its cache, and its key there.
type Cached<'a> = (&'a Arc<KindCache>, &'a str, &'a Event);

/// What of a revision belongs into caches.
fn cached<'a>(kinds: &'a Kinds, batch: &'a WatchBatch) -> Vec<Cached<'a>> {
    let cached = batch.events.iter().filter_map(|event| {
        let (cache, key) = keys::split(&event.kv.key, |prefix| kinds.get(prefix))?;
        Some((cache, key, event))
    });
    cached.collect()
}

impl Hub {
    fn log(&self) -> MutexGuard<'_, Option<Log>> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Feeds the caches until the store closes or `stop` is cancelled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let follower: Weak<Hub> = Arc::downgrade(&self);
        self.store.follow(follower);
        while !stop.is_cancelled() && self.go_on() {
            tokio::select! {
                () = stop.cancelled() => {}
                () = self.behind.notified() => {}
            }
        }
        *self.log() = None;
    }

    /// Takes up all there is; false when the store is closed.
    fn go_on(&self) -> bool {
        let mut log = self.log();
        if self.log.is_poisoned() {
            // What has brought a thread down may be missing in the caches.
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

    /// Reads the log to its end, from its place there or from the caches' revision on. They then stand at the store's revision, also
    /// where that has no changes.
    fn read(&self, log: &mut Option<Log>) -> Result<(), WatchError> {
        let log = match log {
            Some(log) => log,
            None => log.insert(Log { watcher: self.watch()?, next: None }),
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

    /// Takes up what there is as long as nobody has to be waited for and it is little; false if something is left.
    fn keep_pace(&self) -> bool {
        let Ok(mut log) = self.log.try_lock() else { return false };
        let Some(log) = log.as_mut() else { return true };
        let mut left = AT_ONCE;
        loop {
            let kinds = match self.kinds.try_read() {
                Ok(kinds) => kinds,
                Err(TryLockError::Poisoned(kinds)) => kinds.into_inner(),
                Err(TryLockError::WouldBlock) => return false,
            };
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
        // They come in the order of their keys, so that those of a kind stand together.
        for of_kind in cached.chunk_by(|(one, ..), (other, ..)| Arc::ptr_eq(one, other)) {
            if let Some((cache, ..)) = of_kind.first() {
                cache.apply(of_kind.iter().map(|(_, key, event)| (*key, *event)));
            }
        }
        self.revision.send_if_modified(|seen| std::mem::replace(seen, revision) != revision);
    }

    /// Starts all caches over: the history between them and the store is gone.
    fn refill(&self) {
        tracing::warn!("watch cache lost its place in the store; refilling");
        let kinds = self.kinds();
        let revision = self.store.revision();
        for (prefix, cache) in kinds.iter() {
            if let Err(error) = self.fill(prefix, cache, revision) {
                tracing::error!(%prefix, %error, "cannot refill the watch cache");
            }
        }
        // Last: no bookmark may promise what a cache does not have yet.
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
    use crate::stored::{
        cache::{Entry, Shelf},
        encryption::Encryption,
    };

    /// An open store, and the caches of one that is never given the time to take anything up by itself.
    async fn followed(dir: &Path) -> (Store, Arc<Hub>, impl Future<Output = ()> + Unpin) {
        let store = Store::open(storage::Config::new(dir, 1)).await.unwrap();
        let hub = Hub::new(store.clone(), Encryption::none(), Shelf::new(0));
        let mut running = Box::pin(hub.clone().run(CancellationToken::new()));
        assert!(running.as_mut().now_or_never().is_none());
        (store, hub, running)
    }

    fn put(name: &str) -> Txn {
        let value = br#"{"metadata":{"labels":{"a":"b"}}}"#.as_slice();
        Txn { success: vec![Op::put(keys::object("configmaps", "n", name), value)], ..Txn::default() }
    }

    #[tokio::test]
    async fn the_caches_show_a_write_before_it_is_answered() {
        let dir = tempfile::tempdir().unwrap();
        let (store, hub, _running) = followed(dir.path()).await;
        let cache = hub.kind("configmaps").unwrap();
        let revision = store.txn(put("a")).await.unwrap().revision;
        assert_eq!((hub.revision(), cache.count()), (revision, 1));
        store.shutdown().await;
    }

    #[tokio::test]
    async fn a_large_object_is_left_to_the_task() {
        let dir = tempfile::tempdir().unwrap();
        let (store, hub, mut running) = followed(dir.path()).await;
        let cache = hub.kind("configmaps").unwrap();
        let value = format!(r#"{{"data":{{"a":"{}"}}}}"#, "x".repeat(AT_ONCE));
        let large = Txn { success: vec![Op::put(keys::object("configmaps", "n", "a"), value)], ..Txn::default() };
        let revision = store.txn(large).await.unwrap().revision;
        assert_eq!(cache.count(), 0, "the store has read it");
        assert!((&mut running).now_or_never().is_none());
        assert_eq!((hub.revision(), cache.count()), (revision, 1));
        store.shutdown().await;
    }

    struct Clumsy;

    impl Wake for Clumsy {
        fn wake(self: Arc<Self>) {
            panic!("on purpose");
        }
    }

    #[tokio::test]
    async fn after_a_panic_the_caches_catch_up_without_another_write() {
        let dir = tempfile::tempdir().unwrap();
        let (store, hub, mut running) = followed(dir.path()).await;
        let cache = hub.kind("configmaps").unwrap();
        let mut changes = cache.changes();
        let mut changed = pin!(changes.changed());
        let clumsy = Waker::from(Arc::new(Clumsy));
        assert!(changed.as_mut().poll(&mut Context::from_waker(&clumsy)).is_pending());
        let revision = store.txn(put("a")).await.unwrap().revision;
        assert!(hub.revision() < revision, "nothing has gone wrong");
        assert!((&mut running).now_or_never().is_none());
        assert_eq!((hub.revision(), cache.count()), (revision, 1));
        store.shutdown().await;
    }

    #[tokio::test]
    async fn a_write_does_not_wait_for_who_reads_the_caches() {
        let dir = tempfile::tempdir().unwrap();
        let (store, hub, running) = followed(dir.path()).await;
        let cache = hub.kind("configmaps").unwrap();
        store.txn(put("a")).await.unwrap();
        let (begin, begun) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel();
        let read = cache.clone();
        let reader = std::thread::spawn(move || {
            let waits = |_: &Entry| {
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
            caught_up = hub.wait_for(store.revision()) => caught_up.unwrap(),
        }
        assert_eq!(cache.count(), 2);
        store.shutdown().await;
    }
}
