//! The [`Store`] handle, which is this crate's entry point.

mod config;
mod disk_space;
mod leases;
mod membership;

use std::path::PathBuf;
use std::sync::{Arc, Weak, atomic};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::archive::{self, ArchiveError, Label, Manifest};
use crate::background::{self, Snapshots};
use crate::cluster::{Cluster, ClusterParts, Timing};
use crate::command::{Command, Reply};
use crate::error::{OpenError, RangeError, StoreError, WatchError};
use crate::open::{self, Opened};
use crate::proposal::{Pending, ReplyReceiver};
use crate::raft::Raft;
use crate::raft::log_files::LogFiles;
use crate::state::{self, Follower, Shared};
use crate::types::{
    Bytes, Compare, Ordering, RangeRequest, RangeResponse, Revision, StateHash, Stats, Txn, TxnResponse, WatchRequest,
};
use crate::watch::{Ready, Watcher};
use crate::writer::Writer;
use crate::{disk, request_validation, witness};

pub use config::Config;
pub use membership::{LeaderChanges, MemberChanges};

/// The capacity of the writer's request queue. Callers wait when it is full.
const QUEUE: usize = 4096;
/// More than the number of coalesced revisions that a power failure can lose.
const SKIPPED_REVISIONS: u64 = 1_000_000;
pub(crate) const MAX_LEASE_SECS: u64 = 10 * 365 * 24 * 3600;

/// The sending side of the writer's queue.
#[derive(Clone, Debug)]
pub(crate) struct Requests {
    sender: mpsc::Sender<Pending>,
}

impl Requests {
    pub(crate) async fn submit(&self, command: Command) -> Result<Reply, StoreError> {
        self.enqueue(command).await?.await.map_err(|_| StoreError::Closed)?
    }

    /// Queues a request and returns the receiver for its result.
    pub(crate) async fn enqueue(&self, command: Command) -> Result<ReplyReceiver, StoreError> {
        self.send(command, false).await
    }

    /// Submits a command that must not be forwarded to another leader.
    pub(crate) async fn submit_here(&self, command: Command) -> Result<Reply, StoreError> {
        self.send(command, true).await?.await.map_err(|_| StoreError::Closed)?
    }

    async fn send(&self, command: Command, here_only: bool) -> Result<ReplyReceiver, StoreError> {
        // Validate before waiting for queue space.
        let size = request_validation::check(&command)?;
        let permit = self.sender.reserve().await.map_err(|_| StoreError::Closed)?;

        let (reply, responded) = oneshot::channel();
        permit.send(Pending { command, size, local_only: here_only, arrived: Instant::now(), reply });
        Ok(responded)
    }
}

struct Inner {
    shared: Arc<Shared>,
    files: Arc<LogFiles>,
    raft: Raft,
    requests: Requests,
    cluster: Arc<Cluster>,
    closing: watch::Sender<bool>,
    writer: Mutex<Option<JoinHandle<()>>>,
    background_tasks: Vec<AbortHandle>,
    dir: PathBuf,
    cluster_id: u64,
    node_id: u64,
    watch_buffer: usize,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.close_watches();
        self.closing.send_replace(true);
        self.background_tasks.iter().for_each(AbortHandle::abort);
    }
}

/// An open store. Cheap to clone. [`Store::shutdown`] releases the data directory. Dropping the last clone also
/// releases it shortly afterwards, but the next start then treats it as a crash.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("node_id", &self.inner.node_id).finish_non_exhaustive()
    }
}

impl Store {
    /// Opens or creates the data directory and recovers all acknowledged writes.
    ///
    /// A member without peers accepts writes when this returns. A member with peers participates as soon as its
    /// transport delivers requests; its own requests wait until a leader is known.
    pub fn open(config: Config) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(Self::open_and_start(config))
    }

    async fn open_and_start(config: Config) -> Result<Self, OpenError> {
        let Opened { shared, files, raft, link, snapshots, session, power_cut } = open::open(&config).await?;
        let (sender, receiver) = mpsc::channel(QUEUE);
        let (closing, closed) = watch::channel(false);
        let requests = Requests { sender };
        let (cluster_id, node_id) = (link.cluster.id, link.me);
        let (cluster, reads) = Cluster::new(ClusterParts {
            link,
            raft: raft.clone(),
            shared: shared.clone(),
            files: files.clone(),
            requests: requests.clone(),
            timing: config.timing,
            dir: config.dir.clone(),
            snapshots: snapshots.clone(),
            session,
        });
        let snapshots_per_log = if cluster.link.witness { witness::SNAPSHOTS_PER_LOG } else { 1 };
        shared.serve(config.snapshot_after_bytes / snapshots_per_log);
        let snapshots =
            Snapshots { cluster: cluster.clone(), dir: snapshots, cluster_id, keep_bytes: config.snapshot_after_bytes };
        let background_tasks = vec![
            tokio::spawn(background::flush_coalesced(files.clone(), config.coalesce_for)).abort_handle(),
            tokio::spawn(background::fill_files(files.clone())).abort_handle(),
            tokio::spawn(background::purge(shared.clone())).abort_handle(),
            tokio::spawn(background::expire_leases(shared.clone(), requests.clone())).abort_handle(),
            tokio::spawn(snapshots.run()).abort_handle(),
            tokio::spawn(cluster.clone().run_election_timers()).abort_handle(),
            tokio::spawn(cluster.clone().serve_reads(reads)).abort_handle(),
            tokio::spawn(cluster.clone().finish_corruption_recovery()).abort_handle(),
            tokio::spawn(cluster.clone().watch_for_free_space()).abort_handle(),
        ];
        let writer = Writer::new(cluster.clone(), receiver, closed);
        let writer = Mutex::new(Some(tokio::spawn(writer.run())));
        let (dir, watch_buffer) = (config.dir, config.watch_buffer);
        let inner = Inner {
            shared,
            files,
            raft,
            requests,
            cluster,
            closing,
            writer,
            background_tasks,
            dir,
            cluster_id,
            node_id,
            watch_buffer,
        };
        let store = Self { inner: Arc::new(inner) };
        if power_cut {
            tracing::info!(
                "the machine was not shut down cleanly; skipping datastore revisions that may have been \
                lost"
            );
            let skipped = store.submit(Command::Skip(SKIPPED_REVISIONS)).await;
            skipped.map_err(|error| OpenError::Raft(Box::new(error)))?;
            let files = store.inner.files.clone();
            let recorded =
                disk::blocking(&*config.disk, move || files.record_boot()).await.map_err(std::io::Error::from);
            recorded.flatten().map_err(|source| OpenError::Io { path: store.inner.dir.clone(), source })?;
        }
        store.inner.shared.purge.notify_one();
        Ok(store)
    }

    async fn submit(&self, command: Command) -> Result<Reply, StoreError> {
        if *self.inner.closing.borrow() {
            return Err(StoreError::Closed);
        }
        self.inner.requests.submit(command).await
    }

    /// Runs a transaction, and returns when it has reached the requested durability.
    ///
    /// A transaction that only reads is linearizable and does not touch the disk. After [`StoreError::Failed`],
    /// [`StoreError::Closed`] or [`StoreError::Unknown`] the transaction may or may not have happened; after any other
    /// error it has not.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        if request_validation::only_reads(&txn) {
            self.read_barrier().await?;
            return self.inner.shared.read().mvcc.read_only(&txn);
        }
        self.submit(Command::Txn(txn)).await?.txn()
    }

    /// How many requests the writer has not taken yet.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        let sender = &self.inner.requests.sender;
        sender.max_capacity() - sender.capacity()
    }

    /// Queues a request without yielding to the writer.
    #[cfg(test)]
    pub(crate) fn enqueue_now(&self, command: Command) -> ReplyReceiver {
        let enqueue = tokio::task::unconstrained(self.inner.requests.enqueue(command));
        futures::FutureExt::now_or_never(enqueue).expect("the queue has space").expect("a valid request")
    }

    /// Reads this member's applied state from memory. A large range is slow and should run on a blocking thread; it
    /// does not block writes.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, RangeError> {
        state::range(&self.inner.shared, request)
    }

    /// Returns once this member has applied everything that was acknowledged before the call; a [`Store::range`] after
    /// it is linearizable. The revision is this member's then.
    pub async fn read_barrier(&self) -> Result<Revision, StoreError> {
        if *self.inner.closing.borrow() {
            return Err(StoreError::Closed);
        }
        // A single voter applies every write before it is acknowledged.
        if !self.inner.cluster.alone() {
            self.inner.cluster.barrier().await?;
        }
        Ok(self.revision())
    }

    /// Watches a key or range. Registering never misses or repeats a change.
    pub fn watch(&self, request: WatchRequest) -> Result<Watcher, WatchError> {
        Watcher::open(self.inner.shared.clone(), request, self.inner.watch_buffer)
    }

    /// Notifies `follower` of every applied change until it is dropped.
    pub fn follow(&self, follower: Weak<dyn Follower>) {
        self.inner.shared.add_follower(follower);
    }

    /// Opens a watch that shares one reader task with others.
    pub(crate) fn watch_among(
        &self,
        request: WatchRequest,
        ready: &Arc<Ready>,
        token: u64,
    ) -> Result<Watcher, WatchError> {
        Watcher::open_shared(self.inner.shared.clone(), request, self.inner.watch_buffer, ready, token)
    }

    /// Forgets versions superseded at or before `revision`; ranges below it, and watches from it or below, fail from
    /// then on.
    pub async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.submit(Command::Compact(revision)).await.map(drop)
    }

    /// The newest revision that this member has applied.
    pub fn revision(&self) -> Revision {
        self.inner.shared.read().mvcc.revision()
    }

    /// An upper bound of the revision of the last change that was not coalesced. It shows whether a new backup is
    /// needed.
    pub fn changed(&self) -> Revision {
        self.inner.shared.changed()
    }

    /// Saves the whole state to a file for [`restore`](crate::archive::restore), without blocking writes.
    pub async fn save(&self, target: PathBuf, label: Label) -> Result<Manifest, ArchiveError> {
        let Inner { shared, files, cluster, .. } = &*self.inner;
        let (shared, disk, cluster) = (shared.clone(), files.disk.clone(), cluster.link.cluster);
        disk::blocking(&*files.disk, move || archive::save(&*disk, &shared, cluster, &target, label)).await?
    }

    /// The oldest revision that can be read.
    pub fn compacted(&self) -> Revision {
        self.inner.shared.read().mvcc.compacted()
    }

    /// Moves a new store past revision 0, which has a special meaning to some clients.
    pub(crate) async fn leave_zero(&self) -> Result<(), StoreError> {
        // A member that has just joined may simply be lagging.
        if self.revision() == 0 && self.read_barrier().await? == 0 {
            self.submit(Command::Skip(1)).await?;
        }
        Ok(())
    }

    /// Checks whether a write of `size` bytes succeeds, using a transaction that changes nothing.
    pub(crate) async fn probe(&self, size: usize) -> Result<(), StoreError> {
        let condition = Compare::Value { key: Bytes::new(), order: Ordering::Equal, value: vec![0; size].into() };
        self.submit(Command::Txn(Txn { compares: vec![condition], ..Txn::default() })).await.map(drop)
    }

    pub(crate) fn dir(&self) -> &std::path::Path {
        &self.inner.dir
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.inner.shared
    }

    pub(crate) fn timing(&self) -> Timing {
        self.inner.cluster.timing
    }

    pub(crate) fn term(&self) -> u64 {
        self.inner.raft.metrics().borrow().current_term
    }

    /// The cluster ID, chosen at random when the cluster was created.
    pub fn cluster_id(&self) -> u64 {
        self.inner.cluster_id
    }

    /// This member's id.
    pub fn node_id(&self) -> u64 {
        self.inner.node_id
    }

    /// A checksum of what can be read at `revision`, or at the newest.
    pub async fn hash(&self, revision: Option<Revision>) -> Result<StateHash, StoreError> {
        let shared = self.inner.shared.clone();
        let hashed = tokio::task::spawn_blocking(move || state::hash(&shared, revision)).await;
        hashed.map_err(|_| StoreError::Failed)?.map_err(Into::into)
    }

    /// Frees compacted versions that no snapshot is reading. This also happens automatically soon after a compaction.
    pub async fn purge(&self) {
        background::purge_all(&self.inner.shared).await;
    }

    /// Returns the bytes of all live keys and values, and of those whose key has the form `…/folder/key`. Cheap enough
    /// to call before each write.
    pub fn live_bytes(&self, directory: &str) -> (u64, u64) {
        let state = self.inner.shared.read();
        let (_, all) = state.mvcc.live();
        (all, state.mvcc.live_in(directory.as_bytes()))
    }

    /// The bytes of live keys and values directly under `path`, as in `path/key`.
    pub fn live_bytes_at(&self, path: &str) -> u64 {
        self.inner.shared.read().mvcc.live_at(path.as_bytes())
    }

    /// The memory that old revisions occupy until they are compacted.
    #[doc(hidden)]
    pub fn history_bytes(&self) -> u64 {
        self.inner.shared.read().mvcc.history_bytes()
    }

    /// Sizes and counters.
    pub fn stats(&self) -> Stats {
        let Inner { shared, files, .. } = &*self.inner;
        let (fsyncs, log_written) = {
            let log = files.log();
            (log.fsyncs, log.written_bytes)
        };
        let state = shared.read();
        let (keys, live_bytes) = state.mvcc.live();
        Stats {
            revision: state.mvcc.revision(),
            compacted: state.mvcc.compacted(),
            keys,
            versions: state.mvcc.version_count(),
            live_bytes,
            watchers: shared.hub().watchers(),
            leases: state.mvcc.leases().count() as u64,
            log_bytes: files.since_snapshot.load(atomic::Ordering::Relaxed),
            fsyncs,
            written_bytes: log_written + shared.snapshot_bytes.load(atomic::Ordering::Relaxed),
        }
    }

    /// Returns when the store has failed, for example after a disk error; the log gives the reason. Acknowledged writes
    /// are present when it is reopened.
    pub async fn failed(&self) {
        // Server metrics change only with the membership or the leader, not with every entry, so this rarely wakes.
        let mut core = self.inner.raft.server_metrics();
        tokio::select! {
            () = self.inner.files.failed() => {}
            () = async { while core.changed().await.is_ok() {} } => {
                if *self.inner.closing.borrow() {
                    std::future::pending::<()>().await;
                }
                let failure = self.inner.raft.metrics().borrow().running_state.clone().err();
                tracing::error!(?failure, "the Raft core has stopped");
            }
        }
    }

    /// Transfers leadership, completes accepted requests, ends all watches and unlocks the data directory. Later calls
    /// fail as closed.
    pub async fn shutdown(&self) {
        if !*self.inner.closing.borrow() {
            self.inner.cluster.hand_over().await;
        }
        self.inner.closing.send_replace(true);
        let writer = self.inner.writer.lock().take();
        let Some(writer) = writer else { return };
        report("the writer", writer.await);
        self.inner.background_tasks.iter().for_each(AbortHandle::abort);
        report("the raft core", self.inner.raft.shutdown().await);
        self.inner.shared.close_watches();
        let files = self.inner.files.clone();
        let released = disk::blocking(&*self.inner.files.disk, move || files.release()).await;
        if let Ok(released) = released {
            report("recording the clean shutdown", released);
        }
    }
}

/// Logs an error during shutdown, when there is no caller to return it to.
fn report<T, E: std::fmt::Display>(what: &str, outcome: Result<T, E>) {
    if let Err(error) = outcome {
        tracing::error!(%error, "datastore shutdown: {what} failed");
    }
}
