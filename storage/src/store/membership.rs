//! The cluster API of [`Store`]: peer requests, leadership and membership.

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::ServerState;
use tokio::sync::watch;

use super::Store;
use crate::member_types::{ClusterId, Exclusion, Member, MemberError, MemberId, MemberStatus, Status};
use crate::rpc::Change;
use crate::transport::PeerIdentity;

/// A stream of leader changes.
#[derive(Clone, Debug)]
pub struct LeaderChanges {
    metrics: watch::Receiver<openraft::metrics::RaftServerMetrics<u64, Member>>,
    last_reported: Option<Option<MemberId>>,
}

impl LeaderChanges {
    /// The current leader.
    pub fn current(&self) -> Option<MemberId> {
        let metrics = self.metrics.borrow();
        // A candidate has no leader.
        metrics.current_leader.filter(|leader| *leader != metrics.id || metrics.state == ServerState::Leader)
    }

    /// Waits for the next leader change; the first call returns immediately. Returns `None` once the store is closed.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Option<Option<MemberId>> {
        loop {
            self.metrics.borrow_and_update();
            let current = self.current();
            if self.last_reported != Some(current) {
                self.last_reported = Some(current);
                return Some(current);
            }
            self.metrics.changed().await.ok()?;
        }
    }
}

/// A stream of membership changes.
#[derive(Clone, Debug)]
pub struct MemberChanges {
    metrics: watch::Receiver<openraft::metrics::RaftServerMetrics<u64, Member>>,
    last_reported: Option<Vec<MemberId>>,
}

impl MemberChanges {
    /// The sorted IDs of all voters and learners. Empty if this member has no membership information yet.
    pub fn current(&self) -> Vec<MemberId> {
        self.metrics.borrow().membership_config.nodes().map(|(id, _)| *id).collect()
    }

    /// All voters and learners, with their names and addresses.
    #[doc(hidden)]
    pub fn members(&self) -> Vec<(MemberId, Member)> {
        self.metrics.borrow().membership_config.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Waits until [`Self::members`] may have changed. Returns `None` once the store has closed. Cancel-safe.
    #[doc(hidden)]
    pub async fn changed(&mut self) -> Option<()> {
        self.metrics.changed().await.ok()
    }

    /// Waits for the next change and returns the members. The first call returns immediately. Returns `None` once the
    /// store has closed. Cancel-safe.
    pub async fn next(&mut self) -> Option<Vec<MemberId>> {
        loop {
            self.metrics.borrow_and_update();
            let current = self.current();
            if self.last_reported.as_ref() != Some(&current) {
                self.last_reported = Some(current.clone());
                return Some(current);
            }
            self.metrics.changed().await.ok()?;
        }
    }
}

impl Store {
    /// Handles a request from another member. The transport calls this for each request and sends back the result.
    /// Malformed input gets an error response.
    pub fn handle<'a>(&'a self, request: Bytes, peer: &'a PeerIdentity) -> BoxFuture<'a, Bytes> {
        Box::pin(async move { self.inner.cluster.handle(&request, peer).await })
    }

    /// The cluster's ID and generation.
    pub fn cluster(&self) -> ClusterId {
        self.inner.cluster.link.cluster
    }

    /// All members, this one included.
    pub fn members(&self) -> Vec<MemberStatus> {
        self.inner.cluster.status().members
    }

    /// The cluster as this member sees it.
    pub fn status(&self) -> Status {
        self.inner.cluster.status()
    }

    /// Whether this member is the leader.
    pub fn is_leader(&self) -> bool {
        self.inner.raft.server_metrics().borrow().state == ServerState::Leader
    }

    /// A watch channel of the role, the leader and the membership.
    pub(crate) fn metrics(&self) -> watch::Receiver<openraft::metrics::RaftServerMetrics<u64, Member>> {
        self.inner.raft.server_metrics()
    }

    /// Whether there are other members.
    pub(crate) fn has_peers(&self) -> bool {
        self.inner.cluster.has_peers()
    }

    /// Subscribes to leader changes.
    pub fn leader_changes(&self) -> LeaderChanges {
        LeaderChanges { metrics: self.inner.raft.server_metrics(), last_reported: None }
    }

    /// Subscribes to membership changes.
    pub fn member_changes(&self) -> MemberChanges {
        MemberChanges { metrics: self.inner.raft.server_metrics(), last_reported: None }
    }

    /// Whether this is the only member, counting learners.
    pub fn is_sole_member(&self) -> bool {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow();
        let mut members = metrics.membership_config.nodes();
        members.next().is_some_and(|(id, _)| *id == metrics.id) && members.next().is_none()
    }

    /// The leader, if it is reachable. A partitioned member returns `None`, although it can still serve its applied
    /// state.
    pub fn reachable_leader(&self) -> Option<MemberId> {
        self.inner.cluster.reachable_leader()
    }

    /// Sets the client URLs that this member reports to its peers.
    pub fn advertise(&self, urls: Vec<String>) {
        self.inner.cluster.advertise(urls);
    }

    /// Queries a member's client URLs. Returns `None` on timeout.
    pub async fn advertised_by(&self, id: MemberId) -> Option<Vec<String>> {
        self.inner.cluster.advertised_by(id).await
    }

    /// Waits until the cluster rejects this member, and returns the reason.
    pub async fn excluded(&self) -> Exclusion {
        let mut excluded = self.inner.cluster.link.excluded.subscribe();
        loop {
            if let Some(exclusion) = *excluded.borrow_and_update() {
                return exclusion;
            }
            if excluded.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Adds a learner, or updates the addresses of the member with that ID and name. Safe to retry after
    /// [`MemberError::Unknown`].
    pub async fn add_member(&self, id: MemberId, member: Member) -> Result<(), MemberError> {
        self.inner.cluster.change(Change::Add { id, member }).await
    }

    /// Updates a member's name and addresses.
    pub async fn update_member(&self, id: MemberId, member: Member) -> Result<(), MemberError> {
        self.inner.cluster.change(Change::Update { id, member }).await
    }

    /// Makes a learner a voter once it has caught up.
    pub async fn promote(&self, id: MemberId) -> Result<(), MemberError> {
        self.inner.cluster.change(Change::Promote(id)).await
    }

    /// Removes a member. A leader first transfers leadership. The member learns of its removal when it next contacts a
    /// peer.
    pub async fn remove_member(&self, id: MemberId) -> Result<(), MemberError> {
        self.inner.cluster.change(Change::Remove(id)).await
    }

    /// Tries briefly to transfer leadership before this member stops. The transport must still work in both directions.
    /// [`Store::shutdown`] also tries this, but that may be too late.
    pub async fn hand_over(&self) {
        self.inner.cluster.hand_over().await;
    }

    /// Transfers leadership to a voter.
    pub async fn transfer_leader(&self, id: MemberId) -> Result<(), MemberError> {
        self.inner.cluster.change(Change::Transfer(id)).await
    }
}
