//! The write path of a single-member cluster: the Raft core writes entries, but they are flushed and applied outside
//! it.
//!
//! With no other voter or learner, every entry will commit. The Raft core is therefore told that an entry is durable as
//! soon as it is written. This module then flushes the entry, applies it and replies to the callers.
//!
//! Invariants: one flush runs at a time, and nothing is written during it. The next entry waits; the flushing thread
//! then writes and flushes it with all waiting requests, unless it should wait for a group commit (`group_commit`), in
//! which case the Raft core writes it. The Raft core waits until its entry is written. Entries are applied only after
//! their flush and in order, and everything after a failed flush is rejected. Any other entry waits until this pipeline
//! is idle ([`SingleNodeFlush::done`]), and until that entry is applied, later entries also go through the Raft core
//! ([`SingleNodeFlush::follows`]).
#![expect(clippy::result_large_err, reason = "openraft fixes the error type")]

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::{Entry, StorageIOError};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::group_commit::{self, GroupCommit};
use super::log_files::{LogFiles, proposals};
use super::log_store::LogStore;
use super::{StorageError, Types};
use crate::disk;
use crate::error::StoreError;
use crate::log::Flush;
use crate::proposal::{MAX_BATCH, MAX_BATCH_BYTES, Proposal, RequestQueue};

type Entries = Vec<Entry<Types>>;

/// The entries that are being flushed and applied outside the Raft core.
#[derive(Debug, Default)]
pub(crate) struct SingleNodeFlush {
    state: Mutex<State>,
    /// Notified when a flush or an apply ends. Wakes waiters in FIFO order.
    progress: Notify,
    /// The index of the last entry left to the Raft core, which applies it later.
    left: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    flushing: bool,
    next: Option<QueuedEntries>,
    /// Entries to apply, or to reject if their flush failed.
    flushed: VecDeque<(Entries, bool)>,
    applying: bool,
    group_commit: GroupCommit,
}

/// Open entries that wait for the current flush.
#[derive(Debug)]
struct QueuedEntries {
    entries: Entries,
    /// Gives the Raft core the write result, or `None` if it must write the entries itself.
    reply: oneshot::Sender<Option<Result<(), StorageError>>>,
}

impl State {
    fn is_idle(&self) -> bool {
        !self.flushing && !self.applying && self.flushed.is_empty()
    }
}

impl SingleNodeFlush {
    /// Leaves the entries up to `index` for the Raft core to apply.
    pub(super) fn leave(&self, index: u64) {
        self.left.store(index, Ordering::Relaxed);
    }

    /// Whether all entries left to the Raft core are applied, so that none can be overtaken.
    pub(super) fn follows(&self, applied: u64) -> bool {
        applied >= self.left.load(Ordering::Relaxed)
    }

    /// Waits until everything is flushed and applied.
    pub(crate) async fn done(&self) {
        loop {
            let news = self.progress.notified();
            if self.state.lock().is_idle() {
                return;
            }
            news.await;
        }
    }

    /// Returns `None` if the Raft core must write the entries. During a flush, waits for the flushing thread to write
    /// them and returns the result.
    async fn turn(&self, entries: &[Entry<Types>]) -> Option<Result<(), StorageError>> {
        let written = {
            let mut state = self.state.lock();
            if !state.flushing {
                return None;
            }
            let (reply, written) = oneshot::channel();
            state.next = Some(QueuedEntries { entries: entries.to_vec(), reply });
            written
        };
        written.await.unwrap_or_else(|_| Some(Err(panicked())))
    }

    fn end(&self) {
        self.state.lock().flushing = false;
        self.progress.notify_waiters();
    }
}

#[derive(Debug, thiserror::Error)]
#[error("internal error: cannot write to the Raft log after a panic")]
struct Panicked;

fn panicked() -> StorageError {
    StorageIOError::write_logs(&Panicked).into()
}

pub(super) fn failed(error: &io::Error) -> StorageError {
    StorageIOError::write_logs(error).into()
}

/// On panic, fails the log and all waiting callers.
struct PanicGuard<'a> {
    files: &'a LogFiles,
    /// The entries in progress.
    entries: &'a [Entry<Types>],
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        tracing::error!("panic while flushing or applying the Raft log; the store has stopped");
        self.files.fail();
        let State { flushed, .. } = std::mem::take(&mut *self.files.single_node.state.lock());
        for entries in std::iter::once(self.entries).chain(flushed.iter().map(|(all, _)| &all[..])) {
            proposals(entries).for_each(|proposal| proposal.fail(&StoreError::Failed));
        }
        self.files.single_node.progress.notify_waiters();
    }
}

fn lane(entries: &[Entry<Types>]) -> Option<&Arc<RequestQueue>> {
    proposals(entries).find_map(Proposal::lane)
}

fn requests(entries: &[Entry<Types>]) -> usize {
    proposals(entries).map(|proposal| proposal.batch().commands.len()).sum()
}

/// The number of requests in these entries plus those waiting. 0 if the next entry is already full.
fn known(entries: &[Entry<Types>]) -> usize {
    let known = requests(entries) + lane(entries).map_or(0, |lane| lane.waiting());
    let bytes: usize = proposals(entries).map(|proposal| proposal.batch().size()).sum();
    if known > MAX_BATCH || bytes > MAX_BATCH_BYTES / 2 { 0 } else { known }
}

impl LogStore {
    /// Writes a single member's entries, and starts flushing and applying them.
    pub(super) async fn write_alone(&self, entries: &[Entry<Types>]) -> Result<(), StorageError> {
        let beside = &self.files.single_node;
        if let Some(written) = beside.turn(entries).await {
            return written;
        }
        let alone = self.gather(entries).await;
        let synced = self.write_open(entries)?;
        let in_place = {
            let mut state = beside.state.lock();
            let idle = state.is_idle();
            if !synced && idle {
                drop(state);
                self.files.unsynced.notify_one();
                self.machine.apply_directly(entries);
                return Ok(());
            }
            state.flushing = true;
            // If all expected requests are in this entry, none will arrive during the flush.
            idle && requests(entries) <= alone
        };
        self.flush_first(entries, in_place).inspect_err(|_| beside.end()).map_err(|error| failed(&error))
    }

    /// Waits for a group commit. Returns the number of requests up to which the flush may run inline, because no others
    /// are expected.
    async fn gather(&self, entries: &[Entry<Types>]) -> usize {
        let (Some((known, until)), Some(lane)) = (self.expected(), lane(entries)) else { return 1 };
        let in_time = group_commit::wait_for_group(lane, known, until, self.files.is_quick()).await;
        self.files.single_node.state.lock().group_commit.record_wait(in_time)
    }

    /// How many requests the next entry should wait for, and until when.
    fn expected(&self) -> Option<(usize, Instant)> {
        let flush = self.files.flush_time();
        self.files.single_node.state.lock().group_commit.expected(flush)
    }

    /// Closes open entries and writes them. Returns whether they need a flush.
    fn write_open(&self, entries: &[Entry<Types>]) -> Result<bool, StorageError> {
        // After a failed flush an earlier entry is not applied, so no later entry may be.
        self.files.usable().map_err(|error| failed(&error))?;
        self.files.seal(entries);
        let synced = self.files.append(entries)?;
        proposals(entries).for_each(Proposal::mark_applied_directly);
        Ok(synced)
    }

    /// Runs a small flush inline if `in_place` allows it, and any other flush on a blocking thread.
    fn flush_first(&self, entries: &[Entry<Types>], in_place: bool) -> io::Result<()> {
        match self.files.begin_flush()? {
            Some(flush) if in_place && self.files.is_small(&flush) => {
                let _guard = self.guard(entries);
                self.files.end_flush(&flush, flush.sync())?;
                self.files.single_node.state.lock().group_commit.flushed(known(entries), true);
                self.machine.apply_directly(entries);
                self.files.single_node.end();
            }
            flush => {
                let (this, entries) = (self.clone(), entries.to_vec());
                disk::spawn_blocking(&*self.files.disk, move || this.flush_loop(Ok(flush), entries));
            }
        }
        Ok(())
    }

    /// Writes the queued entries after a flush, on behalf of the waiting Raft core. Returns `None` on failure.
    fn write_next(&self, QueuedEntries { entries, reply }: QueuedEntries) -> Option<Entries> {
        let beside = &self.files.single_node;
        let written = {
            let _guard = self.guard(&entries);
            self.write_open(&entries)
        };
        let next = written.is_ok().then_some(entries);
        if next.is_none() {
            beside.end();
        }
        // The Raft core may have stopped.
        drop(reply.send(Some(written.map(drop))));
        next
    }

    fn guard<'a>(&'a self, entries: &'a [Entry<Types>]) -> PanicGuard<'a> {
        PanicGuard { files: &self.files, entries }
    }

    /// Flushes, then continues with entries that were queued meanwhile.
    fn flush_loop(self, mut flush: io::Result<Option<Flush>>, mut entries: Entries) {
        loop {
            let synced = {
                let _guard = self.guard(&entries);
                flush.and_then(|flush| match flush {
                    Some(flush) => self.files.end_flush(&flush, flush.sync()),
                    None => Ok(()),
                })
            };
            if let Err(error) = &synced {
                // The Raft core gets the error on its next append.
                tracing::error!(%error, "cannot flush the Raft log; the store has stopped");
            }
            let Some(next) = self.flushed(entries, synced.is_ok()) else { return };
            (flush, entries) = (self.files.begin_flush(), next);
            if self.files.disk.is_instant() {
                let (this, disk) = (self.clone(), self.files.disk.clone());
                return disk::spawn_blocking(&*disk, move || this.flush_loop(flush, entries));
            }
        }
    }

    /// Schedules flushed entries to be applied, on this thread if it is otherwise idle. Returns the entries to flush
    /// next.
    fn flushed(&self, entries: Entries, synced: bool) -> Option<Entries> {
        let beside = &self.files.single_node;
        beside.state.lock().group_commit.flushed(known(&entries), false);
        let gather = self.expected().is_some();
        let (next, begin) = {
            let mut state = beside.state.lock();
            state.flushed.push_back((entries, synced));
            let next = state.next.take();
            state.flushing = next.is_some() && !gather;
            (next, !std::mem::replace(&mut state.applying, true))
        };
        beside.progress.notify_waiters();
        if begin && next.is_none() {
            // Apply here to avoid waking another thread.
            self.apply_flushed();
        } else if begin {
            let this = self.clone();
            tokio::spawn(async move { this.apply_flushed() });
        }
        let next = next?;
        if gather {
            // The Raft core waits for the group commit and then writes.
            drop(next.reply.send(None));
            return None;
        }
        self.write_next(next)
    }

    fn apply_flushed(&self) {
        let beside = &self.files.single_node;
        loop {
            let (entries, synced) = {
                let mut state = beside.state.lock();
                let Some(first) = state.flushed.pop_front() else {
                    state.applying = false;
                    break;
                };
                first
            };
            if synced {
                let _guard = self.guard(&entries);
                self.machine.apply_directly(&entries);
            } else {
                proposals(&entries).for_each(|proposal| proposal.fail(&StoreError::Failed));
            }
        }
        beside.progress.notify_waiters();
    }
}

/// Tests of the single-member write path with disks that fail, hang or panic.
#[cfg(test)]
mod tests {
    use parking_lot::{Condvar, Mutex};
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::sync::{mpsc, oneshot};
    use tokio::time::{Instant, timeout};

    use crate::command::{Batch, Command, Reply};
    use crate::disk::fault_injection::FaultyDisk;
    use crate::open::{self, Opened};
    use crate::proposal::{Pending, Proposal, RequestQueue};
    use crate::{Config, Durability, Op, RangeRequest, Store, StoreError, Timing, Txn};

    const TIMEOUT: Duration = Duration::from_secs(60);

    async fn until(what: &str, holds: impl Fn() -> bool) {
        let held = async {
            while !holds() {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, held).await.unwrap_or_else(|_| panic!("{what}"));
    }

    fn put(key: &str, value: &str, durability: Durability) -> Txn {
        Txn { success: vec![Op::put(key.to_owned(), value.to_owned())], durability, ..Txn::default() }
    }

    fn left(value: &str, durability: Durability) -> Proposal {
        let synced = durability == Durability::Synced;
        Proposal::from_batch(Batch { synced, commands: vec![Command::Txn(put("key", value, durability))] })
    }

    /// Creates an open batch with one request, and the receiver of its result.
    fn open_batch(value: &str) -> (Proposal, oneshot::Receiver<Result<Reply, StoreError>>) {
        let (sender, receiver) = mpsc::channel(1);
        let (reply, answered) = oneshot::channel();
        let command = Command::Txn(put("key", value, Durability::Synced));
        let pending = Pending { size: command.size(), command, local_only: false, arrived: Instant::now(), reply };
        sender.try_send(pending).unwrap();
        (Proposal::open(Arc::new(RequestQueue::new(receiver))), answered)
    }

    fn value(opened: &Opened) -> String {
        let found = opened.shared.read().mvcc.range(&RangeRequest::key("key")).unwrap();
        String::from_utf8(found.kvs[0].value.to_vec()).unwrap()
    }

    /// The Raft core applies in another task, and has not done so yet when the next entry is flushed inline.
    #[tokio::test]
    async fn entry_does_not_overtake_one_applied_by_raft_core() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { disk: FaultyDisk::with_flush_hook(|| Ok(())), ..Config::new(dir.path(), 1) };
        let opened = open::open(&config).await.unwrap();
        // Let the store measure that the disk is fast.
        for _ in 0..32 {
            opened.raft.client_write(left("0", Durability::Synced)).await.unwrap();
        }
        for durability in [Durability::Coalesced, Durability::Synced] {
            let (batch, answered) = open_batch("second");
            let first = opened.raft.client_write_ff(left("first", durability)).await.unwrap();
            let second = opened.raft.client_write_ff(batch).await.unwrap();
            first.await.unwrap().unwrap();
            second.await.unwrap().unwrap();
            timeout(TIMEOUT, answered).await.unwrap().unwrap().unwrap();
            assert_eq!(value(&opened), "second");
        }
        opened.raft.shutdown().await.unwrap();
    }

    /// An entry that is not durable is not applied, so later entries must not be applied either.
    #[tokio::test]
    async fn nothing_is_applied_after_failed_flush() {
        let dir = tempfile::tempdir().unwrap();
        let flushes = AtomicUsize::new(0);
        let broken = move || match flushes.fetch_add(1, Ordering::SeqCst) {
            0..20 => Ok(()),
            _ => Err(io::Error::other("broken")),
        };
        let config = Config { disk: FaultyDisk::with_flush_hook(broken), ..Config::new(dir.path(), 1) };
        let opened = open::open(&config).await.unwrap();
        // Too large for an inline flush, so the Raft core continues meanwhile.
        let large = "before".repeat(8 << 10);
        loop {
            let (batch, answered) = open_batch(&large);
            let written = opened.raft.client_write_ff(batch).await.unwrap();
            let outcome = timeout(TIMEOUT, answered).await.unwrap().unwrap();
            drop(written.await);
            if outcome.is_err() {
                break;
            }
        }
        let after = opened.raft.client_write(left("after", Durability::Coalesced)).await;
        assert!(after.is_err(), "{after:?}");
        assert_eq!(value(&opened), large);
    }

    #[tokio::test]
    async fn store_reports_disk_failure() {
        let dir = tempfile::tempdir().unwrap();
        let broken = Arc::new(AtomicBool::new(false));
        let seen = broken.clone();
        let flush = move || if seen.load(Ordering::SeqCst) { Err(io::Error::other("broken")) } else { Ok(()) };
        let config = Config { disk: FaultyDisk::with_flush_hook(flush), ..Config::new(dir.path(), 1) };
        let store = Store::open(config).await.unwrap();
        store.txn(put("key", "before", Durability::Synced)).await.unwrap();
        assert!(timeout(Duration::ZERO, store.failed()).await.is_err());
        broken.store(true, Ordering::SeqCst);
        assert!(store.txn(put("key", "after", Durability::Synced)).await.is_err());
        timeout(TIMEOUT, store.failed()).await.unwrap();
    }

    /// The progress of the test below.
    #[derive(Default)]
    struct Reported {
        inside: usize,
        told: bool,
    }

    /// The kernel reports an error only once, here to the first flush that returns.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_flushes_both_fail_when_one_fails() {
        let dir = tempfile::tempdir().unwrap();
        let state = Arc::new((Mutex::new(None::<Reported>), Condvar::new()));
        let (seen, news) = (state.clone(), "both are there");
        let flush = move || {
            let (state, changed) = &*seen;
            let mut state = state.lock();
            let Some(reported) = state.as_mut() else { return Ok(()) };
            reported.inside += 1;
            if reported.inside == 1 {
                // Let the next write start.
                changed.notify_all();
                let is_waiting = |state: &mut Option<Reported>| state.as_ref().is_some_and(|reported| !reported.told);
                changed.wait_while_for(&mut state, is_waiting, Duration::from_millis(500));
            }
            let Some(reported) = state.as_mut() else { return Ok(()) };
            changed.notify_all();
            if std::mem::replace(&mut reported.told, true) { Ok(()) } else { Err(io::Error::other(news)) }
        };
        let coalesce_for = Duration::from_millis(20);
        let config = Config { disk: FaultyDisk::with_flush_hook(flush), coalesce_for, ..Config::new(dir.path(), 1) };
        let store = Store::open(config).await.unwrap();
        *state.0.lock() = Some(Reported::default());
        store.txn(put("key", "coalesced", Durability::Coalesced)).await.unwrap();
        // This write's flush is requested while the other flush is running.
        let synced = timeout(TIMEOUT, store.txn(put("key", "synced", Durability::Synced))).await.unwrap();
        assert!(matches!(synced, Err(StoreError::Failed)), "{synced:?}");
        store.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn panic_during_flush_fails_all_waiters() {
        let dir = tempfile::tempdir().unwrap();
        let flushes = AtomicUsize::new(0);
        let panics = move || {
            assert!(flushes.fetch_add(1, Ordering::SeqCst) < 3, "a flush that panics");
            Ok(())
        };
        let store = Store::open(Config { disk: FaultyDisk::with_flush_hook(panics), ..Config::new(dir.path(), 1) })
            .await
            .unwrap();
        let mut answers = Vec::new();
        for _ in 0..10 {
            answers.push(timeout(TIMEOUT, store.txn(put("key", "value", Durability::Synced))).await.unwrap().is_ok());
        }
        assert!(!answers[9], "{answers:?}");
        timeout(TIMEOUT, store.shutdown()).await.unwrap();
    }

    /// Fewer requests arrive during a flush than that flush contains. They must not wait for more requests, or for more
    /// than the next flush.
    #[tokio::test]
    async fn requests_during_a_flush_share_the_next_flush() {
        let dir = tempfile::tempdir().unwrap();
        let begun = Arc::new(AtomicUsize::new(0));
        let allowed = Arc::new((Mutex::new(usize::MAX), Condvar::new()));
        let (count, held) = (begun.clone(), allowed.clone());
        let flush = move || {
            let number = count.fetch_add(1, Ordering::SeqCst);
            held.1.wait_while_for(&mut held.0.lock(), |allowed| *allowed <= number, TIMEOUT);
            Ok(())
        };
        let allow = |flushes| {
            *allowed.0.lock() = flushes;
            allowed.1.notify_all();
        };
        let store = Store::open(Config { disk: FaultyDisk::with_flush_hook(flush), ..Config::new(dir.path(), 1) })
            .await
            .unwrap();
        store.txn(put("key", "before", Durability::Synced)).await.unwrap();
        let before = begun.load(Ordering::SeqCst);
        allow(before);
        let mut answers = Vec::new();
        let mut submit = |value: &str| {
            answers.push(store.enqueue_now(Command::Txn(put("key", value, Durability::Synced))));
        };
        // Too large for an inline flush.
        submit(&"x".repeat(64 << 10));
        until("the first flush", || begun.load(Ordering::SeqCst) == before + 1).await;
        (0..60).for_each(|_| submit("many"));
        // The writer takes one request and then yields to the Raft core.
        until("the many wait", || store.waiting() == 59).await;
        allow(before + 1);
        until("their flush", || begun.load(Ordering::SeqCst) == before + 2).await;
        assert_eq!(store.waiting(), 0);
        (0..10).for_each(|_| submit("few"));
        until("the few wait", || store.waiting() == 9).await;
        allow(usize::MAX);
        for (revision, answered) in (2..).zip(answers) {
            let answer = timeout(TIMEOUT, answered).await.unwrap().unwrap().unwrap();
            assert_eq!(answer.txn().unwrap().revision, revision);
        }
        assert_eq!(begun.load(Ordering::SeqCst), before + 3);
        store.shutdown().await;
    }

    /// The clients return together after each flush, instantly on the paused clock. None should wait for two flushes.
    #[tokio::test(start_paused = true)]
    async fn sequential_clients_share_flushes() {
        const CLIENTS: usize = 8;
        const ROUNDS: usize = 40;
        const FLUSH_TIME: Duration = Duration::from_millis(4);
        let dir = tempfile::tempdir().unwrap();
        let flushes = Arc::new(AtomicUsize::new(0));
        let counted = flushes.clone();
        let flush = move || {
            counted.fetch_add(1, Ordering::SeqCst);
            Ok(())
        };
        let disk = FaultyDisk::with_flush_hook(flush).with_simulated_latency(FLUSH_TIME);
        let store = Store::open(Config { disk, ..Config::new(dir.path(), 1) }).await.unwrap();
        let before = flushes.load(Ordering::SeqCst);
        let mut clients = tokio::task::JoinSet::new();
        for client in 0..CLIENTS {
            if client == CLIENTS / 2 {
                // The second half arrives during the first flush.
                tokio::time::sleep(FLUSH_TIME / 2).await;
            }
            let store = store.clone();
            clients.spawn(async move {
                for round in 0..ROUNDS {
                    store.txn(put(&client.to_string(), &round.to_string(), Durability::Synced)).await.unwrap();
                }
            });
        }
        while let Some(ended) = clients.join_next().await {
            ended.unwrap();
        }
        let shared = flushes.load(Ordering::SeqCst) - before;
        // If the clients split into two alternating groups, there would be twice as many flushes.
        assert!((ROUNDS..=ROUNDS + 2).contains(&shared), "{shared}");
        store.shutdown().await;
    }

    /// Requests to a hung disk time out with an unknown outcome.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_time_out_on_hung_disk_and_store_recovers() {
        let dir = tempfile::tempdir().unwrap();
        let hangs = Arc::new((Mutex::new(false), Condvar::new()));
        let seen = hangs.clone();
        let flush = move || {
            // Use a timeout, so that a failing test still ends.
            seen.1.wait_while_for(&mut seen.0.lock(), |hangs| *hangs, TIMEOUT / 2);
            Ok(())
        };
        let timing = Timing { answer: Duration::from_millis(400), ..Timing::default() };
        let config = Config { disk: FaultyDisk::with_flush_hook(flush), timing, ..Config::new(dir.path(), 1) };
        let store = Store::open(config).await.unwrap();
        store.txn(put("key", "before", Durability::Synced)).await.unwrap();
        *hangs.0.lock() = true;
        let mut tasks = tokio::task::JoinSet::new();
        // More requests than the in-flight batches and the queue can hold.
        for number in 0..6000 {
            let store = store.clone();
            let durability = if number % 3 == 0 { Durability::Coalesced } else { Durability::Synced };
            tasks.spawn(async move { store.txn(put("key", &number.to_string(), durability)).await });
        }
        while let Some(answer) = timeout(TIMEOUT / 4, tasks.join_next()).await.unwrap() {
            let answer = answer.unwrap();
            // Coalesced writes with nothing ahead of them need no flush.
            assert!(matches!(answer, Err(StoreError::Unknown) | Ok(_)), "{answer:?}");
        }
        assert!(matches!(store.txn(put("key", "late", Durability::Synced)).await, Err(StoreError::Unknown)));
        store.range(&RangeRequest::key("key")).unwrap();
        *hangs.0.lock() = false;
        hangs.1.notify_all();
        let again = async {
            while store.txn(put("key", "after", Durability::Synced)).await.is_err() {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, again).await.unwrap();
        let (revision, hash) = (store.revision(), store.hash(None).await.unwrap());
        store.shutdown().await;
        let store = Store::open(Config::new(dir.path(), 1)).await.unwrap();
        assert_eq!((store.revision(), store.hash(None).await.unwrap()), (revision, hash));
        store.shutdown().await;
    }
}
