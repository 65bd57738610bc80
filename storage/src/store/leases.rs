//! Leases. A lease's keys are deleted unless the lease is renewed.

use std::time::Duration;

use tokio::time::Instant;

use super::{MAX_LEASE_SECS, Store};
use crate::cluster::LeaderLocation;
use crate::command::Command;
use crate::error::StoreError;
use crate::peer_client::CallError;
use crate::rpc::{Request, Response};
use crate::types::{LeaseGrant, LeaseId, LeaseStatus};

impl Store {
    /// Grants a lease with a TTL of whole seconds, at least one. With `id` 0, the store chooses the ID.
    pub async fn lease_grant(&self, id: LeaseId, ttl: Duration) -> Result<LeaseGrant, StoreError> {
        let id = if id == 0 { rand::random_range(1..LeaseId::MAX) } else { id };
        let ttl_secs = ttl.as_secs().clamp(1, MAX_LEASE_SECS);
        self.submit(Command::LeaseGrant { id, ttl_secs }).await?;
        Ok(LeaseGrant { id, ttl: Duration::from_secs(ttl_secs) })
    }

    /// Ends a lease and deletes its keys.
    pub async fn lease_revoke(&self, id: LeaseId) -> Result<(), StoreError> {
        self.submit(Command::LeaseRevoke(id)).await.map(drop)
    }

    /// Renews a lease in memory and returns its TTL. This works only on the leader; [`Store::lease_renew`] works on any
    /// member.
    pub fn lease_keep_alive(&self, id: LeaseId) -> Result<Duration, StoreError> {
        if !self.is_leader() {
            return Err(StoreError::NoLeader);
        }
        let renewed = self.inner.shared.deadlines().renew(id, Instant::now());
        renewed.ok_or(StoreError::LeaseNotFound(id))
    }

    /// Renews a lease on the leader, and returns its full TTL.
    pub async fn lease_renew(&self, id: LeaseId) -> Result<Duration, StoreError> {
        let cluster = &self.inner.cluster;
        self.on_leader(Request::KeepAlive { lease: id }, cluster.keep_alive_here(id)).await
    }

    /// Queries the leader, whose clock is authoritative, for a lease's remaining TTL in whole seconds.
    pub async fn lease_time_left(&self, id: LeaseId) -> Result<Duration, StoreError> {
        let cluster = &self.inner.cluster;
        self.on_leader(Request::TimeLeft { lease: id }, cluster.time_left_here(id)).await
    }

    /// Runs a lease request on the leader, locally or remotely.
    async fn on_leader(
        &self,
        request: Request,
        here: impl Future<Output = Result<u64, StoreError>>,
    ) -> Result<Duration, StoreError> {
        let cluster = &self.inner.cluster;
        let outcome = match cluster.lead() {
            LeaderLocation::Local => here.await,
            LeaderLocation::Remote { id: leader, member, .. } => {
                match cluster.link.call(leader, &member, &request, cluster.request_timeout()).await {
                    Ok(Response::Lease(outcome)) => outcome,
                    Ok(_) | Err(CallError::Unreachable | CallError::Refused(_)) => Err(StoreError::NoLeader),
                    Err(CallError::Lost) => Err(StoreError::Unknown),
                }
            }
            LeaderLocation::Unknown => Err(StoreError::NoLeader),
        };
        outcome.map(Duration::from_secs)
    }

    /// A lease's TTL and keys. The remaining time is an estimate unless this member is the leader; see
    /// [`Store::lease_time_left`].
    pub fn lease_status(&self, id: LeaseId) -> Option<LeaseStatus> {
        let state = self.inner.shared.read();
        let lease = state.mvcc.lease(id)?;
        let remaining = self.inner.shared.deadlines().remaining(id, Instant::now()).unwrap_or_default();
        let keys = lease.keys.iter().cloned().collect();
        Some(LeaseStatus { id, granted_ttl: Duration::from_secs(lease.ttl_secs), remaining, keys })
    }

    /// The IDs of all active leases.
    pub fn leases(&self) -> Vec<LeaseId> {
        self.inner.shared.read().mvcc.leases().map(|(id, _)| id).collect()
    }
}
