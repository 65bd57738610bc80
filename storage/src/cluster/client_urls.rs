//! Member state that is not replicated: client URLs and leader reachability.
//!
//! Client URLs come from each member's configuration and may change at every start, so they are queried on demand.

use openraft::ServerState;

use super::Cluster;
use crate::member_types::{Member, MemberId};
use crate::rpc::{Request, Response};

impl Cluster {
    /// Sets the client URLs that this member reports to its peers.
    pub(crate) fn advertise(&self, urls: Vec<String>) {
        *self.advertised.lock() = urls;
    }

    pub(crate) fn advertised(&self) -> Vec<String> {
        self.advertised.lock().clone()
    }

    /// Queries a member's client URLs. Returns `None` on timeout.
    pub(crate) async fn advertised_by(&self, id: MemberId) -> Option<Vec<String>> {
        if id == self.me() {
            return Some(self.advertised());
        }
        let member = self.metrics().borrow().membership_config.membership().get_node(&id).cloned()?;
        // A witness serves no clients, and must not direct them elsewhere.
        if member.is_witness() {
            return Some(Vec::new());
        }
        match self.link.call(id, &member, &Request::Describe, self.timing.heartbeat * 2).await {
            Ok(Response::Described(urls)) => Some(urls),
            Ok(_) | Err(_) => None,
        }
    }

    /// The leader, if it is reachable. Raft's own state is not enough: a partitioned follower still names the last
    /// leader, and a leader without a quorum names itself. A witness does not count, because it serves no requests.
    pub(crate) fn reachable_leader(&self) -> Option<MemberId> {
        let (leader, leads) = {
            let metrics = self.metrics();
            let metrics = metrics.borrow();
            let membership = metrics.membership_config.membership();
            let leader = metrics.current_leader.filter(|id| !membership.get_node(id).is_some_and(Member::is_witness));
            (leader?, metrics.state == ServerState::Leader)
        };
        let in_touch = match leads {
            true => self.has_quorum(None),
            // A candidate has no leader.
            false => leader != self.me() && self.heard_leader().elapsed() < self.timing.election.1,
        };
        (in_touch && !self.cannot_dial_leader()).then_some(leader)
    }
}
