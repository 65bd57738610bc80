//! The peer RPC client. It also tracks when each member last responded, whose disk is full, and whether this member was
//! removed.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::member_types::{ClusterId, Exclusion, Member, MemberId};
use crate::rpc::frame::{self, Envelope};
use crate::rpc::{Refusal, Request, Response};
use crate::transport::{Transport, TransportError};
use crate::witness;

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The request had no effect.
    #[error("the Raft member cannot be reached")]
    Unreachable,
    #[error("no response was received from the Raft member")]
    Lost,
    /// The request had no effect.
    #[error("the member refused the request: {0}")]
    Refused(Refusal),
}

/// Whether accepting this request shows that the peer has free disk space.
fn proves_space(request: &Request) -> bool {
    match request {
        Request::Append(append) => !append.entries.is_empty(),
        Request::Alive { .. } => true,
        _ => false,
    }
}

#[derive(Debug)]
pub(crate) struct PeerClient {
    pub(crate) cluster: ClusterId,
    pub(crate) me: MemberId,
    /// Whether this member is a witness.
    pub(crate) witness: bool,
    session: u64,
    process: u64,
    pub(crate) transport: Option<Arc<dyn Transport>>,
    last_response: Mutex<HashMap<MemberId, Instant>>,
    /// Members that have reported a full disk.
    full: Mutex<BTreeSet<MemberId>>,
    pub(crate) excluded: watch::Sender<Option<Exclusion>>,
    /// Set once the Raft core runs.
    pub(crate) metrics: OnceLock<watch::Receiver<RaftServerMetrics<u64, Member>>>,
}

impl PeerClient {
    /// `session` is incremented each time the directory is opened. `process` is random.
    pub(crate) fn new(
        cluster: ClusterId,
        me: MemberId,
        witness: bool,
        (session, process): (u64, u64),
        transport: Option<Arc<dyn Transport>>,
    ) -> Self {
        Self {
            cluster,
            me,
            witness,
            session,
            process,
            transport,
            last_response: Mutex::default(),
            full: Mutex::default(),
            excluded: watch::Sender::new(None),
            metrics: OnceLock::new(),
        }
    }

    /// Sends a request to a member. A response that takes longer than `limit` counts as lost.
    pub(crate) async fn call(
        &self,
        id: MemberId,
        member: &Member,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, CallError> {
        let Some(transport) = &self.transport else { return Err(CallError::Unreachable) };
        let Self { cluster, me, session, process, .. } = *self;
        let envelope = Envelope { cluster, from: me, to: id, session, process };
        let bytes = frame::request(&envelope, request).map_err(|error| {
            tracing::error!(%error, "cannot encode a Raft request");
            CallError::Unreachable
        })?;
        let reply = tokio::time::timeout(limit, transport.call(id, member, bytes, limit)).await;
        let reply = match reply {
            Ok(Ok(reply)) => reply,
            Ok(Err(TransportError::Unreachable)) => return Err(CallError::Unreachable),
            Ok(Err(TransportError::Lost)) | Err(_) => return Err(CallError::Lost),
        };
        match frame::open_response(&reply) {
            Ok(Response::Refused(refusal)) => {
                self.refused(id, member, refusal);
                Err(CallError::Refused(refusal))
            }
            Ok(response) if member.is_witness() && !witness::may_respond(&response, self.term()) => {
                Err(CallError::Lost)
            }
            Ok(response) => {
                if proves_space(request) {
                    self.full.lock().remove(&id);
                }
                self.last_response.lock().insert(id, Instant::now());
                Ok(response)
            }
            Err(refusal) => {
                tracing::warn!(member = id, %refusal, "cannot decode a member's Raft response");
                Err(CallError::Lost)
            }
        }
    }

    /// This member's current term.
    pub(crate) fn term(&self) -> u64 {
        self.metrics.get().map_or(0, |metrics| metrics.borrow().vote.leader_id.term)
    }

    /// Time since a member's last response.
    pub(crate) fn time_since_response(&self, id: MemberId) -> Option<Duration> {
        let heard = self.last_response.lock();
        heard.get(&id).map(Instant::elapsed)
    }

    /// Whether a member's last report was that its disk is full.
    pub(crate) fn is_full(&self, id: MemberId) -> bool {
        self.full.lock().contains(&id)
    }

    /// Drops the state kept for former members.
    pub(crate) fn forget_others(&self, members: &BTreeSet<MemberId>) {
        self.full.lock().retain(|id| members.contains(id));
        self.last_response.lock().retain(|id, _| members.contains(id));
    }

    fn refused(&self, by: MemberId, member: &Member, refusal: Refusal) {
        match refusal {
            Refusal::DiskFull => {
                if self.full.lock().insert(by) {
                    tracing::warn!(
                        member = by,
                        "a Raft member's disk is full; it cannot replicate until space is \
                        freed"
                    );
                }
                // The member is still alive and following.
                self.last_response.lock().insert(by, Instant::now());
            }
            // An exclusion stops this member or discards its data, so only full members are trusted with it.
            _ if member.is_witness() => {}
            Refusal::Twin => self.exclude(Exclusion::Twin),
            Refusal::NotAMember(index) if self.is_newer_membership(index) => self.exclude(Exclusion::Removed),
            Refusal::Forked(generation) if generation > self.cluster.generation => {
                self.exclude(Exclusion::Forked { generation });
            }
            _ => tracing::debug!(member = by, %refusal, "a member refused a request"),
        }
    }

    /// Whether a peer's membership at `index` is newer than this member's. A lagging peer may not know this member yet,
    /// and a member without any membership has never joined.
    fn is_newer_membership(&self, index: u64) -> bool {
        let Some(metrics) = self.metrics.get() else { return false };
        let metrics = metrics.borrow();
        let Some(known) = metrics.membership_config.log_id() else { return false };
        let listed = metrics.membership_config.membership().get_node(&self.me).is_some();
        index > known.index || index == known.index && !listed
    }

    pub(crate) fn exclude(&self, exclusion: Exclusion) {
        let news = self.excluded.send_if_modified(|excluded| {
            let news = excluded.is_none();
            excluded.get_or_insert(exclusion);
            news
        });
        if news {
            tracing::error!(member = self.me, cluster = %self.cluster, "{exclusion}");
        }
    }
}
