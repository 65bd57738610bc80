//! Membership changes and leadership transfer.
//!
//! Only the leader changes the membership, one change at a time, using joint consensus for voters. A change is
//! completed even if its caller goes away. If the leader dies during a change, the next leader completes it.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::metrics::WaitError;
use openraft::{ChangeMembers, RaftMetrics, ServerState};
use tokio::time::Instant;

use super::{Cluster, LeaderLocation};
use crate::member_types::{Member, MemberError, MemberId, MemberStatus, Role, Status, list};
use crate::peer_client::CallError;
use crate::rpc::{Change, Request, Response};

/// The number of log entries by which a learner may lag when it is promoted.
const MAX_PROMOTION_LAG: u64 = 64;

/// The number of entries by which a member lags, according to `metrics`.
fn lag(metrics: &RaftMetrics<u64, Member>, id: MemberId) -> Option<u64> {
    let matching = metrics.replication.as_ref()?.get(&id).copied().flatten()?;
    Some(metrics.last_log_index.unwrap_or(0).saturating_sub(matching.index))
}

impl Cluster {
    /// Sends a membership change to the leader.
    pub(crate) async fn change(&self, change: Change) -> Result<(), MemberError> {
        let deadline = Instant::now() + self.timing.answer * 2;
        loop {
            let outcome = match self.lead() {
                LeaderLocation::Local => self.change_as_leader(change.clone()).await,
                LeaderLocation::Remote { id, member, .. } => {
                    let limit = self.timing.answer * 4;
                    match self.link.call(id, &member, &Request::Change(change.clone()), limit).await {
                        Ok(Response::Change(outcome)) => outcome,
                        Ok(Response::NotLeader) | Err(CallError::Unreachable | CallError::Refused(_)) => {
                            Err(MemberError::NoLeader)
                        }
                        Ok(_) | Err(CallError::Lost) => Err(MemberError::Unknown),
                    }
                }
                LeaderLocation::Unknown => Err(MemberError::NoLeader),
            };
            // Retry with the next leader. This also covers a leader that transferred leadership in order to be removed.
            if outcome != Err(MemberError::NoLeader) || !self.leader_may_have_changed(deadline).await {
                return outcome;
            }
        }
    }

    /// Applies a membership change on the leader.
    pub(super) async fn change_as_leader(&self, change: Change) -> Result<(), MemberError> {
        let _one = self.changing.try_lock().map_err(|_| MemberError::Busy)?;
        match change {
            Change::Add { id, member } => self.add(id, member).await,
            Change::Update { id, member } => self.update(id, member).await,
            Change::Promote(id) => self.promote(id).await,
            Change::Remove(id) => self.remove(id).await,
            Change::Transfer(id) => self.transfer(id).await,
        }
    }

    fn members(&self) -> std::collections::BTreeMap<MemberId, (Member, Role)> {
        list(self.metrics().borrow().membership_config.membership())
    }

    fn check_name(&self, id: MemberId, member: &Member) -> Result<(), MemberError> {
        if id == 0 || member.name.is_empty() || member.addresses.is_empty() {
            return Err(MemberError::Incomplete);
        }
        let members = self.members();
        let mut others = members.iter().filter(|(other, _)| **other != id);
        // There is at most one witness, so that every quorum includes a member that has the data.
        match others.find(|(_, (known, _))| known.name == member.name || known.is_witness() && member.is_witness()) {
            Some((other, (known, _))) => Err(MemberError::NameInUse { name: known.name.clone(), id: *other }),
            None => Ok(()),
        }
    }

    async fn add(&self, id: MemberId, member: Member) -> Result<(), MemberError> {
        self.check_name(id, &member)?;
        match self.members().get(&id) {
            Some((known, _)) if known.name != member.name => {
                return Err(MemberError::IdInUse { id, name: known.name.clone() });
            }
            Some((known, _)) if *known == member => return Ok(()),
            Some(_) => return self.update(id, member).await,
            None => {}
        }
        self.reconfigure(ChangeMembers::AddNodes([(id, member)].into()), true).await
    }

    async fn update(&self, id: MemberId, member: Member) -> Result<(), MemberError> {
        self.check_name(id, &member)?;
        match self.members().get(&id) {
            None => Err(MemberError::NotFound(id)),
            Some((known, _)) if *known == member => Ok(()),
            Some(_) => self.reconfigure(ChangeMembers::SetNodes([(id, member)].into()), true).await,
        }
    }

    /// The number of entries by which a member lags, or `None` if it is not yet known.
    fn lag(&self, id: MemberId) -> Option<u64> {
        lag(&self.raft.metrics().borrow(), id)
    }

    /// Waits until a member lags by at most `lag` entries.
    async fn caught_up(&self, id: MemberId, lag: u64) -> Result<(), MemberError> {
        let deadline = Instant::now() + self.timing.answer * 2;
        let mut metrics = self.raft.metrics();
        loop {
            metrics.borrow_and_update();
            let missing = self.lag(id);
            if missing.is_some_and(|missing| missing <= lag) {
                return Ok(());
            }
            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) if self.leading_term().is_some() => {}
                Ok(Ok(())) => return Err(MemberError::NoLeader),
                Ok(Err(_)) => return Err(MemberError::Closed),
                Err(_) => {
                    let all = metrics.borrow().last_log_index.unwrap_or(0) + 1;
                    return Err(MemberError::Behind { id, lag: missing.unwrap_or(all) });
                }
            }
        }
    }

    async fn promote(&self, id: MemberId) -> Result<(), MemberError> {
        match self.members().get(&id) {
            None => return Err(MemberError::NotFound(id)),
            Some((_, Role::Voter)) => return Ok(()),
            Some((_, Role::Learner)) => {}
        }
        self.caught_up(id, MAX_PROMOTION_LAG).await?;
        self.reconfigure(ChangeMembers::AddVoterIds([id].into()), true).await
    }

    async fn remove(&self, id: MemberId) -> Result<(), MemberError> {
        let members = self.members();
        match members.get(&id) {
            None => return Err(MemberError::NotFound(id)),
            Some((_, Role::Learner)) => return self.reconfigure(ChangeMembers::RemoveNodes([id].into()), false).await,
            Some((_, Role::Voter)) => {}
        }
        let voters: BTreeSet<_> =
            members.iter().filter(|(_, (_, role))| *role == Role::Voter).map(|(id, _)| *id).collect();
        let rest: Vec<_> = voters.iter().copied().filter(|voter| *voter != id).collect();
        let is_full_member = |voter: &&MemberId| members.get(voter).is_some_and(|(member, _)| !member.is_witness());
        let successors: Vec<_> = rest.iter().filter(is_full_member).copied().collect();
        if successors.is_empty() {
            return Err(MemberError::LastVoter(id));
        }
        let alive = rest.iter().filter(|voter| **voter == self.me() || self.reachable(**voter)).count();
        if alive * 2 <= rest.len() || id != self.me() && !self.has_quorum(None) {
            return Err(MemberError::WouldLoseQuorum { id, alive, voters: rest.len() });
        }
        if id == self.me() {
            let successor =
                successors.into_iter().min_by_key(|voter| self.lag(*voter).unwrap_or(u64::MAX)).unwrap_or(id);
            return match self.transfer(successor).await {
                Err(error) if self.leading_term().is_some() => Err(error),
                // The next leader performs the removal, whichever member that is.
                Ok(()) | Err(_) => Err(MemberError::NoLeader),
            };
        }
        self.reconfigure(ChangeMembers::RemoveVoters([id].into()), false).await
    }

    fn reachable(&self, id: MemberId) -> bool {
        self.link.time_since_response(id).is_some_and(|since| since < self.timing.election.1)
    }

    /// Proposes a change and completes it even if the caller is cancelled.
    async fn reconfigure(&self, change: ChangeMembers<u64, Member>, retain: bool) -> Result<(), MemberError> {
        let raft = self.raft.clone();
        let changing = tokio::spawn(async move { raft.change_membership(change, retain).await });
        let Ok(changed) = tokio::time::timeout(self.timing.answer, changing).await else {
            return Err(MemberError::Unknown);
        };
        match changed {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => Err(MemberError::NoLeader),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => Err(match error {
                ChangeMembershipError::InProgress(_) => MemberError::Busy,
                ChangeMembershipError::EmptyMembership(_) => MemberError::LastVoter(self.me()),
                ChangeMembershipError::LearnerNotFound(error) => MemberError::NotFound(error.node_id),
            }),
            Ok(Err(RaftError::Fatal(_))) | Err(_) => Err(MemberError::Closed),
        }
    }

    async fn transfer(&self, to: MemberId) -> Result<(), MemberError> {
        let successor = match self.members().remove(&to) {
            None => return Err(MemberError::NotFound(to)),
            Some((member, Role::Voter)) if !member.is_witness() => member,
            Some(_) => return Err(MemberError::NotAVoter(to)),
        };
        if to == self.me() {
            return Ok(());
        }
        // Pause proposals. An entry that is still being flushed does not show in the lag; if only the other members
        // received it, they would not vote for the successor.
        let _paused = self.proposing.write().await;
        self.caught_up(to, 0).await?;
        match self.link.call(to, &successor, &Request::TakeOver, self.timing.heartbeat * 2).await {
            Ok(Response::Done) => {}
            Ok(_) | Err(_) => return Err(MemberError::NotTakenOver(to)),
        }
        let began = Instant::now();
        // Votes must be flushed before they count, so allow for slow disks.
        while began.elapsed() < self.timing.election.1 + self.files.slowest_flush() * 4 {
            // The successor responds with its new term, which makes this member step down.
            if self.leading_term().is_some() && self.raft.trigger().heartbeat().await.is_err() {
                return Err(MemberError::Closed);
            }
            let wait = self.raft.wait(Some(self.timing.heartbeat / 10));
            match wait.metrics(|metrics| metrics.current_leader == Some(to), "").await {
                Ok(_) => return Ok(()),
                Err(WaitError::Timeout(..)) => {}
                Err(WaitError::ShuttingDown) => return Err(MemberError::Closed),
            }
        }
        Err(MemberError::NotTakenOver(to))
    }

    /// The members that can take over leadership, those with the most entries first.
    fn successors(&self) -> Vec<MemberId> {
        let members = self.members();
        let voters = members.iter().filter(|(_, (member, role))| *role == Role::Voter && !member.is_witness());
        let healthy = voters.map(|(id, _)| *id).filter(|id| self.reachable(*id) && !self.link.is_full(*id));
        let mut successors: Vec<_> = healthy.collect();
        successors.sort_by_key(|id| self.lag(*id).unwrap_or(u64::MAX));
        successors
    }

    /// Transfers a witness's leadership to a member that has all entries. Runs until it is aborted.
    pub(super) async fn hand_over_as_witness(self: Arc<Self>) {
        tracing::info!("this witness is the Raft leader until a server has received its log");
        let mut warn_at = Some(Instant::now() + self.timing.answer);
        loop {
            self.transfer_to_any().await;
            if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
                tracing::warn!(
                    "no server has caught up with this witness's log, which may not reach back far enough or may include \
                     a membership change; the API is \
                     unavailable until the server with the newest data returns"
                );
            }
            let delay = if warn_at.is_some() { self.timing.heartbeat / 20 } else { self.timing.heartbeat };
            tokio::time::sleep(delay).await;
        }
    }

    /// Tries each member that has all entries, because one that recovers from log corruption does not take over.
    async fn transfer_to_any(&self) {
        for successor in self.successors().into_iter().filter(|id| self.lag(*id) == Some(0)) {
            if self.leading_term().is_none() || self.change_as_leader(Change::Transfer(successor)).await.is_ok() {
                return;
            }
        }
    }

    /// Tries briefly to transfer leadership before this member stops.
    pub(crate) async fn hand_over(&self) {
        if self.alone() || self.leading_term().is_none() {
            return;
        }
        let Some(&successor) = self.successors().first() else { return };
        let handed =
            tokio::time::timeout(self.timing.election.0, self.change_as_leader(Change::Transfer(successor))).await;
        if !matches!(handed, Ok(Ok(()))) {
            tracing::info!(
                "Raft leadership transfer failed; the other members will elect a leader after the election timeout"
            );
        }
    }

    /// Completes a joint consensus change that a previous leader left unfinished.
    pub(super) async fn finish_joint_consensus(self: Arc<Self>) {
        let metrics = self.metrics();
        loop {
            let (joint, leading, index) = {
                let metrics = metrics.borrow();
                let config = &metrics.membership_config;
                let joint = config.membership().get_joint_config().len() > 1;
                (joint, metrics.state == ServerState::Leader, config.log_id().map_or(0, |id| id.index))
            };
            if !joint || !leading {
                return;
            }
            if self.shared.wait_applied(index, Instant::now() + self.timing.answer).await {
                let Ok(_one) = self.changing.try_lock() else { return };
                tracing::info!("completing an interrupted Raft membership change");
                match self.reconfigure(ChangeMembers::AddVoterIds(BTreeSet::new()), false).await {
                    Ok(()) | Err(MemberError::Closed | MemberError::NoLeader) => return,
                    Err(error) => tracing::warn!(%error, "cannot complete the interrupted Raft membership change; \
                        retrying"),
                }
            }
        }
    }

    /// The cluster as this member sees it.
    pub(crate) fn status(&self) -> Status {
        let metrics = self.raft.metrics();
        // Borrow only once: a second borrow would deadlock if the Raft core were waiting to write in between.
        let metrics = metrics.borrow();
        let leads = metrics.state == ServerState::Leader;
        let members =
            list(metrics.membership_config.membership()).into_iter().map(|(id, (member, role))| MemberStatus {
                id,
                member,
                role,
                leader: metrics.current_leader == Some(id),
                lag: if leads && id == self.me() { Some(0) } else { lag(&metrics, id) },
                heard: self.link.time_since_response(id),
            });
        let members = members.collect();
        Status {
            cluster: self.link.cluster,
            id: self.me(),
            leader: metrics.current_leader,
            term: metrics.current_term,
            last: metrics.last_log_index.unwrap_or(0),
            applied: self.shared.applied(),
            members,
            excluded: *self.link.excluded.borrow(),
            recovering: self.files.recovering(),
        }
    }
}
