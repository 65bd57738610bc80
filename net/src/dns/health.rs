//! Tracks which upstream servers are unresponsive. Only queries trigger health checks, so an idle server sends none.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// The minimum time between two health checks of an unresponsive server.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Removes the entries of servers that are no longer in use.
const RETENTION: Duration = Duration::from_secs(3600);

/// The unresponsive servers, each with the time of its last health check.
#[derive(Default)]
pub(super) struct Health(Mutex<HashMap<SocketAddr, Instant>>);

impl Health {
    fn unresponsive(&self) -> MutexGuard<'_, HashMap<SocketAddr, Instant>> {
        self.0.lock()
    }

    /// Returns the servers in query order, with unresponsive ones last, and the servers that are due for a check.
    pub(super) fn order(&self, servers: &[SocketAddr], now: Instant) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
        let mut unresponsive = self.unresponsive();
        let (mut ordered, mut due) = (servers.to_vec(), Vec::new());
        ordered.sort_by_key(|server| unresponsive.contains_key(server));
        for server in servers {
            if let Some(checked) = unresponsive.get_mut(server)
                && now.saturating_duration_since(*checked) >= CHECK_INTERVAL
            {
                *checked = now;
                due.push(*server);
            }
        }
        (ordered, due)
    }

    /// Returns whether the server was healthy until now. If so, it is due for a check.
    pub(super) fn record_failure(&self, server: SocketAddr, now: Instant) -> bool {
        let mut unresponsive = self.unresponsive();
        if unresponsive.contains_key(&server) {
            return false;
        }
        unresponsive.retain(|_, checked| now.saturating_duration_since(*checked) < RETENTION);
        unresponsive.insert(server, now);
        true
    }

    pub(super) fn record_response(&self, server: SocketAddr) {
        self.unresponsive().remove(&server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_server_is_last_and_checked_once_per_interval_until_it_responds() {
        let [a, b] = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 53)));
        let (health, now) = (Health::default(), Instant::now());
        assert!(health.record_failure(a, now));
        assert!(!health.record_failure(a, now));
        let later = now + CHECK_INTERVAL;
        assert_eq!(health.order(&[a, b], later), (vec![b, a], vec![a]));
        assert_eq!(health.order(&[a, b], later), (vec![b, a], vec![]));
        health.record_response(a);
        assert_eq!(health.order(&[a, b], later + CHECK_INTERVAL), (vec![a, b], vec![]));
    }
}
