//! The store leases that expire Events. All Events that are written in the same period share one lease.

use std::time::{Duration, Instant};

use objects::status::Status;
use storage::{LeaseId, Store};
use tokio::sync::Mutex;

use crate::persistence::cache::store_status;

/// Provides the store lease of the current period.
pub(crate) struct TtlLeases {
    store: Store,
    ttl: Duration,
    current: Mutex<Option<(LeaseId, Instant)>>,
}

impl TtlLeases {
    pub(crate) fn new(store: Store, ttl: Duration) -> TtlLeases {
        TtlLeases { store, ttl, current: Mutex::default() }
    }

    /// A lease that lasts at least the TTL, and at most a tenth longer.
    pub(crate) async fn current(&self) -> Result<LeaseId, Status> {
        let mut current = self.current.lock().await;
        let stretch = self.ttl / 10;
        if let Some((id, granted)) = *current
            && granted.elapsed() < stretch
        {
            return Ok(id);
        }
        let grant = self.store.lease_grant(0, self.ttl + stretch).await.map_err(|error| store_status(&error))?;
        *current = Some((grant.id, Instant::now()));
        Ok(grant.id)
    }
    /// Discards a lease that no longer exists.
    pub(crate) async fn forget(&self, lost: LeaseId) {
        self.current.lock().await.take_if(|(id, _)| *id == lost);
    }
}
