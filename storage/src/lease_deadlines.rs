//! Lease expiry times on this process's monotonic clock. A wall clock jump or a restart can only extend a lease.
//! Callers pass in the current time.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use tokio::time::Instant;

use crate::types::LeaseId;

#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Instant,
    ttl: Duration,
    /// The lease has expired and its revocation may already be in the log, so it cannot be renewed.
    ending: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Deadlines {
    by_lease: HashMap<LeaseId, Deadline>,
    by_time: BTreeSet<(Instant, LeaseId)>,
}

impl Deadlines {
    /// Starts or restarts a lease's TTL.
    pub(crate) fn set(&mut self, id: LeaseId, ttl: Duration, now: Instant) {
        self.remove(id);
        let at = now + ttl;
        self.by_lease.insert(id, Deadline { at, ttl, ending: false });
        self.by_time.insert((at, id));
    }

    /// Renews an unexpired lease and returns its TTL.
    pub(crate) fn renew(&mut self, id: LeaseId, now: Instant) -> Option<Duration> {
        let Deadline { ttl, .. } = self.by_lease.get(&id).copied().filter(|deadline| !deadline.ending)?;
        self.set(id, ttl, now);
        Some(ttl)
    }

    pub(crate) fn remove(&mut self, id: LeaseId) {
        if let Some(deadline) = self.by_lease.remove(&id) {
            self.by_time.remove(&(deadline.at, id));
        }
    }

    pub(crate) fn earliest(&self) -> Option<Instant> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Returns the leases that have expired at `now`. The caller must revoke them; they can no longer be renewed.
    pub(crate) fn end(&mut self, now: Instant) -> Vec<LeaseId> {
        let over: Vec<_> = self.by_time.iter().take_while(|(at, _)| *at <= now).map(|(_, id)| *id).collect();
        for id in &over {
            self.by_lease.entry(*id).and_modify(|deadline| deadline.ending = true);
        }
        over
    }

    /// Schedules a retry after a failed revocation.
    pub(crate) fn end_later(&mut self, id: LeaseId, delay: Duration, now: Instant) {
        let Some(deadline) = self.by_lease.get_mut(&id) else { return };
        self.by_time.remove(&(deadline.at, id));
        deadline.at = now + delay;
        self.by_time.insert((deadline.at, id));
    }

    pub(crate) fn remaining(&self, id: LeaseId, now: Instant) -> Option<Duration> {
        self.by_lease.get(&id).map(|deadline| deadline.at.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    /// Regression test from the simulation: a renewal was acknowledged while the revocation was being flushed to a slow
    /// disk, and the lease was revoked anyway.
    #[tokio::test]
    async fn expiring_lease_cannot_be_renewed() {
        let (mut deadlines, now) = (Deadlines::default(), Instant::now());
        deadlines.set(1, TTL, now);
        assert_eq!(deadlines.renew(1, now + TTL / 2), Some(TTL));
        assert!(deadlines.end(now + TTL).is_empty());
        assert_eq!(deadlines.end(now + TTL * 2), [1]);
        assert_eq!(deadlines.renew(1, now + TTL * 2), None);
        deadlines.end_later(1, TTL / 10, now + TTL * 2);
        assert_eq!((deadlines.renew(1, now + TTL * 2), deadlines.earliest()), (None, Some(now + TTL * 21 / 10)));
        assert_eq!(deadlines.end(now + TTL * 3), [1]);
        // A new leader resets the lease to its full TTL.
        deadlines.set(1, TTL, now + TTL * 3);
        assert_eq!(deadlines.renew(1, now + TTL * 3), Some(TTL));
    }
}
