//! Detects a leader that this member cannot dial.
//!
//! Heartbeats prove only that the leader can dial its followers. Forwarded writes and read barriers need a connection
//! in the other direction, so a follower probes the leader whenever it has had no recent response from it. `election`
//! replaces a leader that a majority cannot dial.
//!
//! The probe is [`Request::Describe`], which changes no state and which all releases serve.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{Cluster, LeaderLocation};
use crate::member_types::{Member, MemberId};
use crate::rpc::Request;

/// The leader from which this member receives heartbeats.
#[derive(Debug)]
pub(super) struct FollowedLeader {
    id: MemberId,
    term: u64,
    /// When the heartbeats began, or resumed after an election timeout.
    since: Instant,
    /// The earliest time of the next probe.
    next_probe: Instant,
    /// Whether the log already reports the leader as unreachable.
    reported: bool,
}

impl Cluster {
    /// Time since the leader last responded to a request of this member, counted from when it became the leader.
    fn time_without_response(&self, leader: &FollowedLeader) -> Duration {
        self.link.time_since_response(leader.id).unwrap_or(Duration::MAX).min(leader.since.elapsed())
    }

    /// Long enough for the transport to replace a broken connection.
    fn unreachable_after(&self) -> Duration {
        self.timing.election.0 * 2
    }

    /// Whether the leader sends heartbeats, but does not respond to this member's requests.
    pub(super) fn cannot_dial_leader(&self) -> bool {
        let LeaderLocation::Remote { id, term, .. } = self.lead() else { return false };
        self.followed.lock().as_ref().is_some_and(|leader| {
            (leader.id, leader.term) == (id, term) && self.time_without_response(leader) >= self.unreachable_after()
        })
    }

    /// Probes a remote leader that has not responded for two heartbeat intervals. Returns when to call this again.
    pub(super) fn probe_leader(&self) -> Option<Instant> {
        let LeaderLocation::Remote { id, member, term } = self.lead() else {
            *self.followed.lock() = None;
            return None;
        };
        let now = Instant::now();
        let mut followed = self.followed.lock();
        followed.take_if(|leader| (leader.id, leader.term) != (id, term));
        let leader = followed.get_or_insert(FollowedLeader { id, term, since: now, next_probe: now, reported: false });
        let silence = self.time_without_response(leader);
        let unreachable = silence >= self.unreachable_after();
        if unreachable && !leader.reported {
            tracing::warn!(
                leader = %member.name,
                addresses = %member.addresses.join(" "),
                "this member receives the Raft leader's heartbeats but cannot connect to the leader; check the \
                 firewall and the routes"
            );
        }
        leader.reported = unreachable;
        let due = leader.next_probe.max(now + (self.timing.heartbeat * 2).saturating_sub(silence));
        if due > now {
            return Some(due);
        }
        drop(self.probe(id, member));
        leader.next_probe = now + self.timing.heartbeat;
        Some(leader.next_probe)
    }

    /// Whether this member can dial another one. A response that arrives too late counts for the next call.
    pub(super) async fn can_dial(&self, id: MemberId, member: Member) -> bool {
        if self.link.time_since_response(id).is_some_and(|since| since < self.timing.election.0) {
            return true;
        }
        matches!(tokio::time::timeout(self.timing.heartbeat, self.probe(id, member)).await, Ok(Ok(true)))
    }

    /// Sends a probe in the background. The link records the response.
    fn probe(&self, id: MemberId, member: Member) -> JoinHandle<bool> {
        let (link, limit) = (self.link.clone(), self.timing.election.0);
        tokio::spawn(async move { link.call(id, &member, &Request::Describe, limit).await.is_ok() })
    }
}
