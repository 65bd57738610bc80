//! The parts of replication that rk adds around the Raft core.
//!
//! openraft replicates the log. This module adds elections with pre-vote ([`election`]), forwarding to the leader
//! ([`propose`]), linearizable reads ([`reads`]), the peer RPC server ([`serve`]), snapshot transfer
//! ([`receive_snapshot`]), membership changes ([`membership_change`]), client URLs ([`client_urls`]), and the detection
//! of a leader that cannot be dialled ([`reachability`]) and of a full disk ([`disk_space`]). openraft's timers are
//! disabled, so that an idle single member never wakes up.

pub(crate) mod client_urls;
pub(crate) mod disk_space;
pub(crate) mod election;
pub(crate) mod membership_change;
pub(crate) mod propose;
pub(crate) mod reachability;
pub(crate) mod reads;
pub(crate) mod receive_snapshot;
pub(crate) mod serve;
mod slow_disk;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use openraft::{LogId, ServerState};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::error::StoreError;
use crate::member_types::{Member, MemberId};
use crate::peer_client::PeerClient;
use crate::raft::Raft;
use crate::raft::log_files::LogFiles;
use crate::state::Shared;
use crate::store::Requests;

/// Raft timeouts. The defaults suit slow disks and a local network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The election timeout is chosen at random from this range. The minimum should be at least four heartbeats.
    pub election: (Duration, Duration),
    /// The timeout of a client request. A coalesced write may also be delayed by `hold`.
    pub request: Duration,
    /// The timeout of a peer RPC or a flush.
    pub answer: Duration,
    /// With several voters, the minimum interval between log entries that contain only coalesced writes.
    pub hold: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election: (Duration::from_millis(2000), Duration::from_millis(2500)),
            request: Duration::from_secs(7),
            answer: Duration::from_secs(10),
            hold: Duration::from_secs(5),
        }
    }
}

/// Where proposals go.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaderLocation {
    Local,
    Remote { id: MemberId, member: Member, term: u64 },
    Unknown,
}

pub(crate) type ReadRequest = oneshot::Sender<Result<u64, StoreError>>;

pub(crate) struct Cluster {
    pub(crate) link: Arc<PeerClient>,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) files: Arc<LogFiles>,
    pub(crate) requests: Requests,
    pub(crate) reads: mpsc::Sender<ReadRequest>,
    pub(crate) timing: Timing,
    pub(crate) dir: PathBuf,
    pub(crate) snapshots: PathBuf,
    /// Incremented each time the store is opened.
    pub(crate) session: u64,
    pub(crate) sequence: AtomicU64,
    /// The time of the last contact with a leader.
    heard_leader: Mutex<Instant>,
    followed: Mutex<Option<reachability::FollowedLeader>>,
    /// Set while this member's disk is full.
    pub(crate) failed_write: watch::Sender<Option<disk_space::FailedWrite>>,
    /// Set while this member campaigns.
    campaigning: AtomicBool,
    forwarded: Mutex<HashMap<MemberId, serve::Window>>,
    /// The last seen session and process ID of each member.
    processes: Mutex<HashMap<MemberId, (u64, u64)>>,
    /// When this member last transferred leadership because its disk was full.
    last_full_disk_transfer: Mutex<Option<Instant>>,
    receiving: tokio::sync::Mutex<Option<receive_snapshot::IncomingSnapshot>>,
    /// Serializes membership changes.
    changing: tokio::sync::Mutex<()>,
    /// Proposals in flight hold a read lock; a leadership transfer holds the write lock. Waiters wake in FIFO order.
    proposing: tokio::sync::RwLock<()>,
    /// Notified when the role, leader or membership may have changed. Unlike the metrics channel, it wakes waiters in
    /// FIFO order.
    state_changed: tokio::sync::Notify,
    /// Notified when the leader transfers leadership to this member.
    taking_over: tokio::sync::Notify,
    /// This member's client URLs, returned to peers on request.
    advertised: Mutex<Vec<String>>,
}

/// The arguments of [`Cluster::new`].
pub(crate) struct ClusterParts {
    pub(crate) link: Arc<PeerClient>,
    pub(crate) raft: Raft,
    pub(crate) shared: Arc<Shared>,
    pub(crate) files: Arc<LogFiles>,
    pub(crate) requests: Requests,
    pub(crate) timing: Timing,
    pub(crate) dir: PathBuf,
    pub(crate) snapshots: PathBuf,
    pub(crate) session: u64,
}

impl Cluster {
    pub(crate) fn new(parts: ClusterParts) -> (Arc<Self>, mpsc::Receiver<ReadRequest>) {
        let ClusterParts { link, raft, shared, files, requests, timing, dir, snapshots, session } = parts;
        let (reads, receiver) = mpsc::channel(reads::QUEUE);
        let cluster = Self {
            link,
            raft,
            shared,
            files,
            requests,
            reads,
            timing,
            dir,
            snapshots,
            session,
            sequence: AtomicU64::new(0),
            heard_leader: Mutex::new(Instant::now()),
            followed: Mutex::default(),
            failed_write: watch::Sender::new(None),
            campaigning: AtomicBool::new(false),
            forwarded: Mutex::default(),
            processes: Mutex::default(),
            last_full_disk_transfer: Mutex::default(),
            receiving: tokio::sync::Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            proposing: tokio::sync::RwLock::default(),
            state_changed: tokio::sync::Notify::new(),
            taking_over: tokio::sync::Notify::new(),
            advertised: Mutex::default(),
        };
        (Arc::new(cluster), receiver)
    }

    pub(crate) fn me(&self) -> MemberId {
        self.link.me
    }

    /// A watch channel of the role, the leader and the effective membership.
    pub(crate) fn metrics(&self) -> watch::Receiver<RaftServerMetrics<u64, Member>> {
        self.raft.server_metrics()
    }

    /// Whether this member is the only voter, so that no other member can acknowledge writes.
    pub(crate) fn alone(&self) -> bool {
        self.files.alone()
    }

    /// Whether there are other members.
    pub(crate) fn has_peers(&self) -> bool {
        self.metrics().borrow().membership_config.nodes().count() > 1
    }

    /// Locates the leader. A leader that has been silent for an election timeout counts as unknown: a request sent to
    /// it might get no response, and its outcome would then be unknown. So does a witness, which serves no requests.
    pub(crate) fn lead(&self) -> LeaderLocation {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        if metrics.state == ServerState::Leader {
            return if self.link.witness { LeaderLocation::Unknown } else { LeaderLocation::Local };
        }
        let heard = self.heard_leader().elapsed() < self.timing.election.1;
        let leader = metrics.current_leader.filter(|id| *id != self.me() && heard);
        let found = leader.and_then(|id| Some((id, metrics.membership_config.membership().get_node(&id)?)));
        match found.filter(|(_, member)| !member.is_witness()) {
            Some((id, member)) => {
                LeaderLocation::Remote { id, member: member.clone(), term: metrics.vote.leader_id.term }
            }
            None => LeaderLocation::Unknown,
        }
    }

    /// The current term, if this member is the leader.
    fn leading_term(&self) -> Option<u64> {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
    }

    fn last_log_id(&self) -> Option<LogId<u64>> {
        self.files.last_log_id()
    }

    fn heard_leader(&self) -> MutexGuard<'_, Instant> {
        self.heard_leader.lock()
    }

    /// Whether a quorum of voters has responded recently.
    pub(crate) fn has_quorum(&self, except: Option<MemberId>) -> bool {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        let lately = self.timing.election.1;
        let alive = |id: &MemberId| {
            *id == self.me()
                || Some(*id) != except && self.link.time_since_response(*id).is_some_and(|since| since < lately)
        };
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.iter().all(|voters| voters.iter().filter(|id| alive(id)).count() * 2 > voters.len())
    }

    /// Time since the last contact with the leader or, on the leader, with a quorum.
    fn time_since_contact(&self) -> Duration {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        if metrics.state != ServerState::Leader {
            return self.heard_leader().elapsed();
        }
        let silence = |id: &MemberId| match *id == self.me() {
            true => Duration::ZERO,
            false => self.link.time_since_response(*id).unwrap_or(Duration::MAX),
        };
        let configs = metrics.membership_config.membership().get_joint_config();
        let quorums = configs.iter().map(|voters| {
            let mut silences: Vec<_> = voters.iter().map(silence).collect();
            silences.sort_unstable();
            silences.get(voters.len() / 2).copied().unwrap_or_default()
        });
        quorums.max().unwrap_or_default()
    }

    /// How long a request that has not been proposed waits for a leader: long enough for one failed and one successful
    /// election, or one heartbeat if that time has already passed.
    fn leader_wait_deadline(&self, arrived: Instant) -> Instant {
        let hope = (self.timing.election.1 * 2).saturating_sub(self.time_since_contact());
        (arrived + self.request_timeout()).min((Instant::now() + hope).max(arrived + self.timing.heartbeat))
    }

    /// Waits until the leader may have changed. Returns false once `deadline` has passed.
    async fn leader_may_have_changed(&self, deadline: Instant) -> bool {
        let delay = deadline.min(Instant::now() + self.timing.heartbeat / 5);
        // Also poll, because an RPC response may be newer than the metrics.
        drop(tokio::time::timeout_at(delay, self.state_changed.notified()).await);
        Instant::now() < deadline
    }
}
