//! Proposes requests to the local log, or forwards them to the leader.
//!
//! Invariant: a batch is retried only if it is certain that the previous attempt had no effect. Otherwise the outcome
//! is [`StoreError::Unknown`], and the caller must read before it retries.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::error::{ClientWriteError, RaftError};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::disk_space::FailedWrite;
use super::{Cluster, LeaderLocation};
use crate::command::{Batch, Reply};
use crate::error::StoreError;
use crate::log::Log;
use crate::member_types::{Member, MemberId};
use crate::peer_client::CallError;
use crate::proposal::{Pending, Proposal, RequestQueue, answer};
use crate::raft;
use crate::rpc::{Forward, Request, Response};
use crate::writer::is_full;

/// The minimum interval between leadership transfers caused by a full disk.
const MIN_TRANSFER_INTERVAL: Duration = Duration::from_secs(5);

/// Receives the Raft core's result for a proposal.
pub(crate) type Written = oneshot::Receiver<raft::Outcome>;
type Outcomes = Vec<Result<Reply, StoreError>>;

/// The result of one attempt.
enum Attempt {
    Done(Outcomes),
    /// The attempt had no effect and can be retried.
    NotTaken,
    Failed(StoreError),
}

impl Cluster {
    /// Commits a batch and replies to its requests.
    pub(crate) async fn commit_batch(&self, pending: Vec<Pending>) {
        let size: usize = pending.iter().map(|pending| pending.size).sum();
        let here_only = pending.iter().any(|pending| pending.local_only);
        let start = pending.iter().map(|pending| self.timeout_start(pending)).min().unwrap_or_else(Instant::now);
        let (commands, replies): (Vec<_>, Vec<_>) =
            pending.into_iter().map(|pending| (pending.command, pending.reply)).unzip();
        let synced = commands.iter().any(crate::command::Command::synced);
        let proposal = Proposal::from_batch(Batch { synced, commands });
        match self.attempt_until_taken(&proposal, size, start, here_only).await {
            Ok(outcomes) if outcomes.len() == replies.len() => {
                replies.into_iter().zip(outcomes).for_each(|(reply, outcome)| answer(reply, outcome));
            }
            Ok(_) => replies.into_iter().for_each(|reply| answer(reply, Err(StoreError::Unknown))),
            Err(error) => replies.into_iter().for_each(|reply| answer(reply, Err(error.clone()))),
        }
    }

    /// When a request's timeout starts. The leader delays a coalesced write on purpose, and that delay must not shorten
    /// the timeout of the other requests in its batch.
    fn timeout_start(&self, pending: &Pending) -> Instant {
        if pending.command.synced() { pending.arrived } else { pending.arrived + self.timing.hold }
    }

    async fn attempt_until_taken(
        &self,
        proposal: &Proposal,
        size: usize,
        start: Instant,
        here_only: bool,
    ) -> Result<Outcomes, StoreError> {
        let deadline = start + self.request_timeout();
        loop {
            if let Some(exclusion) = *self.link.excluded.borrow() {
                return Err(StoreError::Excluded(exclusion));
            }
            let attempt = match self.lead() {
                LeaderLocation::Local => self.propose(proposal, size, deadline).await,
                LeaderLocation::Remote { .. } | LeaderLocation::Unknown if here_only => {
                    return Err(StoreError::NoLeader);
                }
                LeaderLocation::Remote { id, member, term } => {
                    self.forward(id, &member, term, proposal.batch(), deadline).await
                }
                LeaderLocation::Unknown => Attempt::NotTaken,
            };
            match attempt {
                Attempt::Done(outcomes) => return Ok(outcomes),
                Attempt::Failed(error) => return Err(error),
                Attempt::NotTaken if self.raft_has_ended() => return Err(StoreError::Failed),
                Attempt::NotTaken => {
                    if !self.leader_may_have_changed(self.leader_wait_deadline(start)).await {
                        return Err(self.unavailable_error());
                    }
                }
            }
        }
    }

    /// On a single-voter leader, proposes a batch that starts with `first` and accepts more requests until it is
    /// written. The returned receiver gives the result for requests that have no reply by then.
    pub(crate) async fn propose_open(&self, first: Pending, lane: &Arc<RequestQueue>) -> Option<(Proposal, Written)> {
        if let Err(error) = self.reserve(first.size) {
            answer(first.reply, Err(error));
            return None;
        }
        let size = first.size;
        lane.put_back(first);
        let proposal = Proposal::open(lane.clone());
        match self.raft.client_write_ff(proposal.clone()).await {
            Ok(written) => Some((proposal, written)),
            Err(error) => {
                tracing::error!(%error, "the raft core has stopped");
                for first in lane.gather(|total| total == size) {
                    answer(first.reply, Err(StoreError::Failed));
                }
                None
            }
        }
    }

    /// Whether this member is the leader of a single-voter cluster and accepts requests.
    pub(crate) fn leads_alone(&self) -> bool {
        self.alone() && self.leading_term().is_some() && self.link.excluded.borrow().is_none() && !self.raft_has_ended()
    }

    fn raft_has_ended(&self) -> bool {
        self.raft.metrics().borrow().running_state.is_err()
    }

    fn reserve(&self, size: usize) -> Result<(), StoreError> {
        let bytes = Log::with_overhead(size);
        let reserved = self.files.log().reserve(bytes);
        match reserved {
            Ok(()) => Ok(()),
            Err(error) if is_full(&error) => {
                self.record_full_disk(FailedWrite::Proposal(bytes), &error);
                Err(self.disk_full_error())
            }
            Err(error) => {
                tracing::error!(%error, "cannot allocate a Raft log segment");
                Err(StoreError::Failed)
            }
        }
    }

    async fn propose(&self, proposal: &Proposal, size: usize, deadline: Instant) -> Attempt {
        if let Err(error) = self.reserve(size) {
            return self.without_space(error).await;
        }
        if self.alone() {
            let written = tokio::time::timeout(self.timing.answer, self.write(proposal)).await;
            return written.unwrap_or(Attempt::Failed(StoreError::Unknown));
        }
        if let Some(dir) = self.others_without_space() {
            return Attempt::Failed(StoreError::DiskFull { dir });
        }
        let Ok(_under_way) = tokio::time::timeout_at(deadline, self.proposing.read()).await else {
            return Attempt::NotTaken;
        };
        if !self.has_quorum(None) {
            return Attempt::NotTaken;
        }
        match tokio::time::timeout_at(deadline, self.write(proposal)).await {
            Ok(attempt) => attempt,
            Err(_) => Attempt::Failed(StoreError::Unknown),
        }
    }

    /// Transfers leadership, if possible, when the leader's disk is full.
    async fn without_space(&self, error: StoreError) -> Attempt {
        if self.alone() || !matches!(error, StoreError::DiskFull { .. }) {
            return Attempt::Failed(error);
        }
        let first = {
            let mut gave_up = self.last_full_disk_transfer.lock();
            let first = gave_up.is_none_or(|at| at.elapsed() > MIN_TRANSFER_INTERVAL);
            if first {
                *gave_up = Some(Instant::now());
            }
            first
        };
        if first {
            tracing::warn!(%error, "the Raft leader's disk is full; transferring leadership");
            self.hand_over().await;
        } else {
            drop(tokio::time::timeout(self.timing.election.0, self.proposing.read()).await);
        }
        if self.leading_term().is_none() { Attempt::NotTaken } else { Attempt::Failed(error) }
    }

    /// Describes the members whose full disks prevent a quorum.
    fn others_without_space(&self) -> Option<PathBuf> {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let full = |id: &&MemberId| self.link.is_full(**id);
        let blocked = |voters: &BTreeSet<MemberId>| voters.iter().filter(full).count() * 2 >= voters.len();
        let configs = membership.get_joint_config();
        let voters = configs.iter().find(|voters| blocked(voters))?;
        let name = |id: &MemberId| membership.get_node(id).map(|member| member.name.clone());
        let names: Vec<_> = voters.iter().filter(full).filter_map(name).collect();
        Some(PathBuf::from(format!("the data directories of {}", names.join(", "))))
    }

    async fn write(&self, proposal: &Proposal) -> Attempt {
        match self.raft.client_write(proposal.clone()).await {
            Ok(written) => Attempt::Done(written.data.outcomes),
            // The entry was rejected, or truncated by a new leader, so it had no effect.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Attempt::NotTaken,
            Err(RaftError::APIError(error)) => {
                tracing::error!(%error, "the raft core rejected a proposal");
                Attempt::Failed(StoreError::Failed)
            }
            Err(RaftError::Fatal(error)) => {
                tracing::error!(%error, "the raft core has stopped");
                Attempt::Failed(StoreError::Failed)
            }
        }
    }

    /// Forwards a batch to the leader. Returns after this member has also applied it, so that it can read its own
    /// writes.
    async fn forward(&self, leader: MemberId, member: &Member, term: u64, batch: &Batch, deadline: Instant) -> Attempt {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let commands = batch.commands.clone();
        let request = Request::Forward(Forward { term, session: self.session, sequence, commands });
        // The leader has the same timeout and knows the outcome, so wait slightly longer for its response.
        let deadline = deadline + self.timing.heartbeat;
        let limit = deadline.saturating_duration_since(Instant::now());
        match self.link.call(leader, member, &request, limit).await {
            Ok(Response::Outcomes { index, outcomes }) => {
                // The batch is committed even if this member does not apply it in time.
                self.has_applied(index, deadline).await;
                Attempt::Done(outcomes)
            }
            Ok(Response::NotLeader) | Err(CallError::Unreachable | CallError::Refused(_)) => Attempt::NotTaken,
            Ok(_) | Err(CallError::Lost) => Attempt::Failed(StoreError::Unknown),
        }
    }
}
