//! Election and heartbeat timers for a member that has peers.
//!
//! When the election timeout expires, a voter first runs a pre-vote. Members that still hear from a leader refuse it,
//! so a partitioned or removed member does not disrupt the cluster when it returns. Only a successful pre-vote starts
//! an election and a new term. All timers use the monotonic clock.
//!
//! A leader that a member cannot dial counts as lost for that member, even if its heartbeats arrive. If that is true of
//! a majority, a pre-vote succeeds, and the new term makes the leader step down. Voters refuse a candidate that they
//! cannot dial, so that leader is not elected again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::metrics::WaitError;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Cluster;
use super::disk_space::FailedWrite;
use crate::command::Command;
use crate::member_types::{Member, MemberId};
use crate::rpc::{Request, Response};
use crate::writer::is_full;

/// What the timer loop must do in the current role.
#[derive(Debug, PartialEq, Eq)]
enum TimerAction {
    /// Wait for a state change.
    Idle,
    /// The only voter elects itself.
    ElectMyself,
    SendHeartbeats,
    AwaitHeartbeat,
    /// A member that may not campaign checks whether it was removed when it hears from no leader.
    CheckMembership,
}

impl Cluster {
    fn duty(&self) -> TimerAction {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let others = membership.nodes().any(|(id, _)| *id != self.me());
        if metrics.state == ServerState::Leader {
            return if others { TimerAction::SendHeartbeats } else { TimerAction::Idle };
        }
        let voter = membership.voter_ids().any(|id| id == self.me());
        if self.link.excluded.borrow().is_some() || metrics.state == ServerState::Shutdown {
            return TimerAction::Idle;
        }
        if !voter || self.files.recovering() {
            return if others { TimerAction::CheckMembership } else { TimerAction::Idle };
        }
        if membership.voter_ids().count() == 1 { TimerAction::ElectMyself } else { TimerAction::AwaitHeartbeat }
    }

    /// A random number in 0..1.
    fn random_fraction(&self) -> f64 {
        f64::from(u32::try_from(self.files.disk.random() >> 32).unwrap_or(0)) / 4_294_967_296.0
    }

    /// A witness always waits longest, so that it is elected only if no other member can be.
    fn random_election_timeout(&self) -> Duration {
        let (least, most) = self.timing.election;
        if self.link.witness {
            return most;
        }
        least + most.saturating_sub(least).mul_f64(self.random_fraction())
    }

    /// Runs until the Raft core ends.
    pub(crate) async fn run_election_timers(self: Arc<Self>) {
        let mut metrics = self.metrics();
        let mut excluded = self.link.excluded.subscribe();
        let mut election_timeout = self.random_election_timeout();
        let mut leading = None;
        let mut lost = 0;
        let mut next_campaign = Instant::now();
        let mut requested = None;
        let mut settling = JoinSet::new();
        loop {
            self.state_changed.notify_waiters();
            self.forget_others();
            metrics.borrow_and_update();
            let now_leading = self.leading_term();
            if now_leading != leading {
                // Another member may have been leader between this member's terms, and renewed leases.
                if leading.is_some() {
                    self.shared.lead(false);
                }
                leading = now_leading;
                self.shared.lead(leading.is_some());
                self.mark_leader_alive();
                settling.abort_all();
                if leading.is_some() && self.link.witness {
                    settling.spawn(self.clone().hand_over_as_witness());
                } else if leading.is_some() {
                    settling.spawn(self.clone().finish_joint_consensus());
                }
            }
            let next_probe = self.probe_leader();
            let until = match self.duty() {
                TimerAction::Idle => None,
                TimerAction::ElectMyself => {
                    if metrics.borrow().state != ServerState::Candidate {
                        self.trigger_election().await;
                    }
                    Some(Instant::now() + self.timing.heartbeat)
                }
                TimerAction::SendHeartbeats => {
                    if self.raft.trigger().heartbeat().await.is_err() {
                        return;
                    }
                    self.send_keepalives();
                    Some(Instant::now() + self.timing.heartbeat)
                }
                TimerAction::CheckMembership => {
                    let due = *self.heard_leader() + election_timeout;
                    if Instant::now() < due {
                        Some(due)
                    } else {
                        self.check_membership();
                        election_timeout = self.random_election_timeout();
                        Some(Instant::now() + election_timeout)
                    }
                }
                TimerAction::AwaitHeartbeat => {
                    // Probes also wake this loop, and must not shorten the delay between campaigns.
                    let timeout = *self.heard_leader() + election_timeout;
                    let due = if self.wants_other_leader() { next_campaign } else { timeout.max(next_campaign) };
                    if Instant::now() < due {
                        Some(due)
                    } else {
                        lost = if self.campaign(lost).await { 0 } else { lost + 1 };
                        election_timeout = self.random_election_timeout();
                        // Not elected yet: retry soon, with jitter.
                        let soon = self.timing.heartbeat.max(self.election_time(lost) / 2);
                        next_campaign = Instant::now() + soon.mul_f64(0.5 + self.random_fraction());
                        Some(next_campaign)
                    }
                }
            };
            let until = [until, next_probe, self.check_if_leaving(&mut requested)].into_iter().flatten().min();
            let delay = async {
                match until {
                    Some(until) => tokio::time::sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                changed = metrics.changed() => if changed.is_err() { return },
                _ = excluded.changed() => {}
                () = self.taking_over.notified() => self.take_over().await,
                () = delay => {}
            }
        }
    }

    /// Completes recovery from log corruption, once an entry proposed after startup has been replicated back from a
    /// leader.
    pub(crate) async fn finish_corruption_recovery(self: Arc<Self>) {
        while self.files.recovering() {
            let proposed = self.requests.submit(Command::Skip(0)).await.is_ok();
            if proposed && self.barrier().await.is_ok() {
                match self.files.recovered() {
                    Ok(()) => tracing::info!("recovered from Raft log corruption"),
                    Err(error) => {
                        tracing::warn!(%error, "cannot record that the recovery from Raft log corruption is complete")
                    }
                }
            }
            if self.link.excluded.borrow().is_some() {
                return;
            }
            tokio::time::sleep(self.timing.heartbeat).await;
        }
    }

    async fn trigger_election(&self) {
        if let Err(error) = self.raft.trigger().elect().await {
            tracing::debug!(%error, "the raft core has stopped");
        }
    }

    /// Starts an election if the pre-vote succeeds. Returns false if no leader was elected.
    async fn campaign(&self, lost: u32) -> bool {
        // A vote is still being flushed, so this member has already campaigned.
        if self.files.recovering() || self.files.flushing_for().is_some() {
            return true;
        }
        // A new leader must append at once, and a full disk would stop the Raft core.
        let reserved = self.files.log().reserve(0);
        if let Some(error) = reserved.err().filter(is_full) {
            if !self.is_disk_full() {
                self.record_full_disk(FailedWrite::Proposal(0), &error);
            }
            return true;
        }
        if !self.would_win().await {
            return true;
        }
        if self.heard_leader().elapsed() >= self.timing.election.0 {
            tracing::info!(member = self.me(), "no heartbeat from the Raft leader; starting an election");
        } else if self.wants_other_leader() {
            tracing::info!(member = self.me(), "a majority cannot connect to the Raft leader; starting an election");
        } else {
            return true;
        }
        let before = self.raft.metrics().borrow().current_term;
        self.campaigning.store(true, Ordering::Relaxed);
        self.trigger_election().await;
        // The role does not change until the vote is flushed.
        let elected = |metrics: &openraft::RaftMetrics<u64, Member>| {
            let decided = metrics.state != ServerState::Candidate && metrics.current_leader.is_some();
            decided && metrics.current_term > before
        };
        let began = Instant::now();
        let won = loop {
            // The limit grows while this member's own vote is being flushed.
            let left = self.election_time(lost).saturating_sub(began.elapsed());
            if left.is_zero() {
                break false;
            }
            match self.raft.wait(Some(left)).metrics(elected, "").await {
                Ok(_) => break true,
                Err(WaitError::Timeout(..)) => {}
                Err(WaitError::ShuttingDown) => break false,
            }
        };
        self.campaigning.store(false, Ordering::Relaxed);
        won
    }

    /// The time limit of an election. Every voter must flush its vote, and other disks may be slower than the local
    /// one, so the limit grows after each lost election.
    fn election_time(&self, lost: u32) -> Duration {
        let usual = (self.timing.heartbeat * 2).max(self.files.slowest_flush() * 3);
        usual.saturating_mul(2_u32.saturating_pow(lost.saturating_sub(1).min(8))).min(self.timing.answer)
    }

    /// Sends keep-alives to members that get no heartbeats because a flush blocks them or the leader, and probes
    /// members whose disk was full. A leader whose disk hangs sends none, so that it is replaced.
    fn send_keepalives(&self) {
        let flushing = self.files.flushing_for();
        if flushing.is_some_and(|since| since > self.timing.answer) {
            return;
        }
        let vote = self.metrics().borrow().vote;
        for (id, member) in self.others() {
            let silent = self.link.time_since_response(id).is_none_or(|since| since > self.timing.heartbeat * 2);
            if silent || flushing.is_some() || self.link.is_full(id) {
                let (link, limit) = (self.link.clone(), self.timing.heartbeat * 2);
                tokio::spawn(async move { link.call(id, &member, &Request::Alive { vote }, limit).await });
            }
        }
    }

    /// A removed member gets no more log entries, so it would never learn of its removal. Peers report the removal in
    /// response to a pre-vote, and the link records it.
    fn check_membership(&self) {
        let (last, limit) = (self.last_log_id(), self.timing.heartbeat * 2);
        for (id, member) in self.others() {
            let link = self.link.clone();
            tokio::spawn(async move { link.call(id, &member, &Request::PreVote { last }, limit).await });
        }
    }

    /// A voter that is being removed receives only the joint configuration, so its pending requests would wait for
    /// entries that never arrive. It therefore checks soon whether it was removed. Returns the time of the next check.
    fn check_if_leaving(&self, requested: &mut Option<Instant>) -> Option<Instant> {
        let leaving = {
            let metrics = self.metrics();
            let metrics = metrics.borrow();
            let configs = metrics.membership_config.membership().get_joint_config();
            let has_me = |voters: &BTreeSet<MemberId>| voters.contains(&self.me());
            let goes = configs.iter().any(has_me) && !configs.last().is_some_and(has_me);
            goes && metrics.state != ServerState::Leader && self.link.excluded.borrow().is_none()
        };
        let delay = self.timing.heartbeat / 5;
        if !leaving {
            *requested = None;
            return None;
        }
        let now = Instant::now();
        let due = requested.map_or(now, |last| last + delay);
        if due > now {
            return Some(due);
        }
        if requested.replace(now).is_some() {
            self.check_membership();
        }
        Some(now + delay)
    }

    fn others(&self) -> Vec<(MemberId, Member)> {
        let metrics = self.metrics();
        let metrics = metrics.borrow();
        let others = metrics.membership_config.membership().nodes().filter(|(id, _)| **id != self.me());
        others.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Drops the state kept for former members.
    fn forget_others(&self) {
        let members: BTreeSet<MemberId> = {
            let metrics = self.metrics();
            let metrics = metrics.borrow();
            metrics.membership_config.membership().nodes().map(|(id, _)| *id).collect()
        };
        self.link.forget_others(&members);
        self.processes.lock().retain(|id, _| members.contains(id));
    }

    async fn would_win(&self) -> bool {
        let (configs, peers) = {
            let metrics = self.metrics();
            let metrics = metrics.borrow();
            let membership = metrics.membership_config.membership();
            let voters: BTreeSet<MemberId> = membership.voter_ids().filter(|id| *id != self.me()).collect();
            let nodes = membership.nodes().filter(|(id, _)| voters.contains(id));
            let peers: Vec<_> = nodes.map(|(id, member)| (*id, member.clone())).collect();
            (membership.get_joint_config().clone(), peers)
        };
        let won = |granted: &BTreeSet<MemberId>| {
            configs.iter().all(|voters| voters.intersection(granted).count() * 2 > voters.len())
        };
        let last = self.last_log_id();
        let limit = self.timing.heartbeat * 2;
        let mut requested = JoinSet::new();
        for (id, member) in peers {
            let link = self.link.clone();
            requested.spawn(async move { (id, link.call(id, &member, &Request::PreVote { last }, limit).await) });
        }
        let mut granted = BTreeSet::from([self.me()]);
        while let Some(response) = requested.join_next().await {
            if let Ok((id, Ok(Response::PreVote(true)))) = response {
                granted.insert(id);
            }
            if won(&granted) {
                return true;
            }
        }
        won(&granted)
    }

    /// Whether this member would replace a leader that still sends heartbeats. With a full disk it would not, because
    /// the new leader might need this member for its quorum.
    fn wants_other_leader(&self) -> bool {
        self.cannot_dial_leader() && !self.is_disk_full()
    }

    /// Whether to grant a pre-vote to a candidate whose log ends with `last`. This member must be able to dial the
    /// candidate, unless there has been no leader for so long that a leader for some members is better than none.
    pub(super) async fn grants_pre_vote(&self, candidate: MemberId, last: Option<openraft::LogId<u64>>) -> bool {
        if !self.would_vote() || last < self.last_log_id() {
            return false;
        }
        let leaderless_for = self.heard_leader().elapsed();
        let member = self.metrics().borrow().membership_config.membership().get_node(&candidate).cloned();
        match member {
            Some(member) if leaderless_for < self.timing.election.1 * 3 => {
                self.can_dial(candidate, member).await && self.would_vote()
            }
            _ => true,
        }
    }

    /// Whether this member would take part in an election. A campaigning member refuses, because with slow disks two
    /// candidates could split the vote repeatedly.
    fn would_vote(&self) -> bool {
        let silent = self.leading_term().is_none() && self.heard_leader().elapsed() >= self.timing.election.0 * 9 / 10;
        (silent || self.wants_other_leader()) && !self.campaigning.load(Ordering::Relaxed) && !self.files.recovering()
    }

    /// Takes over leadership at the leader's request. The first attempt makes the leader step down, and with three
    /// members its vote in a later attempt is enough. The other members refuse to vote for two heartbeats after their
    /// last contact with it. After that, wait for the votes to be flushed, because another attempt would void them.
    async fn take_over(&self) {
        let (began, term) = (Instant::now(), self.raft.metrics().borrow().current_term);
        let mut lost = 0;
        while began.elapsed() < self.timing.election.1 * 2 {
            if self.files.recovering() || self.leading_term().is_some() || self.another_leads_since(term) {
                return;
            }
            self.trigger_election().await;
            let least = (self.timing.heartbeat / 5).max(self.files.slowest_flush() * 3);
            let election_timeout = match (self.timing.heartbeat * 5 / 2).checked_sub(began.elapsed()) {
                Some(_) if began.elapsed() < self.timing.heartbeat => least,
                Some(loyal) if !loyal.is_zero() => loyal.max(least),
                _ => {
                    lost += 1;
                    self.election_time(lost)
                }
            };
            match self.raft.wait(Some(election_timeout)).state(ServerState::Leader, "").await {
                Err(WaitError::Timeout(..)) => {}
                Ok(_) | Err(WaitError::ShuttingDown) => return,
            }
        }
    }

    fn another_leads_since(&self, term: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.current_term > term && metrics.current_leader.is_some_and(|leader| leader != self.me())
    }

    /// Records contact with a leader.
    pub(super) fn mark_leader_alive(&self) {
        *self.heard_leader() = Instant::now();
    }
}
