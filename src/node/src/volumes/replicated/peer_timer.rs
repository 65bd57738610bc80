//! Measures how long a secondary has waited for its primary to record that the connection is lost. Only time with a
//! reachable server counts, because the primary needs one too. Safety does not depend on these delays.

use std::time::Duration;

use tokio::time::Instant;

use super::plan::{Connection, Device, Disk, Role};

/// DRBD notices a lost connection after 2 to 4 seconds, so the primary may notice it later than the secondary.
const DELAY_AFTER_DISCONNECTION: Duration = Duration::from_secs(5);
/// The probes of both nodes fail after 2 seconds.
const DELAY_AFTER_FAILED_PROBES: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct PeerTimer {
    disconnected_since: Option<Instant>,
    dead_since: Option<Instant>,
    was_alive: bool,
}

impl PeerTimer {
    /// Returns true if a primary should end the connection before DRBD does, so that it keeps the volume if only the link
    /// has failed. That happens once, because a firewall may block the probes of a connection that works.
    pub(super) fn update(&mut self, is_online: bool, device: Option<Device>, is_peer_dead: bool) -> bool {
        let Some(device) = device.filter(|_| is_online) else {
            self.reset();
            return false;
        };

        let now = Instant::now();
        let is_connected = device.connection == Connection::Connected;
        self.disconnected_since = (!is_connected).then(|| self.disconnected_since.unwrap_or(now));
        // After a boot, the list of dead peers is still the saved one.
        let is_confirmed = is_peer_dead && device.disk == Disk::UpToDate;
        self.dead_since = is_confirmed.then(|| self.dead_since.unwrap_or(now));

        let was_alive = std::mem::replace(&mut self.was_alive, !is_peer_dead);
        was_alive && is_confirmed && is_connected && device.role == Role::Primary
    }

    pub(super) fn reset(&mut self) {
        self.disconnected_since = None;
        self.dead_since = None;
    }

    /// `None` while the replicas are connected.
    pub(super) fn overdue_at(&self) -> Option<Instant> {
        let disconnected = self.disconnected_since?;
        let recently_dead = self.dead_since.filter(|since| disconnected < *since + DELAY_AFTER_DISCONNECTION);
        let early = recently_dead.map(|since| since + DELAY_AFTER_FAILED_PROBES);
        early.into_iter().chain([disconnected + DELAY_AFTER_DISCONNECTION]).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECONDARY: Device = Device { role: Role::Secondary, ..Device::HEALTHY_PRIMARY };
    const DISCONNECTED: Device = Device { connection: Connection::Connecting, ..SECONDARY };

    #[tokio::test(start_paused = true)]
    async fn failed_probes_shorten_the_wait_from_nine_seconds_to_five() {
        for (is_dead, expected) in [(false, 9), (true, 5)] {
            let power_cut = Instant::now();
            let mut timer = PeerTimer::default();

            tokio::time::advance(Duration::from_secs(2)).await;
            timer.update(true, Some(SECONDARY), is_dead);
            assert_eq!(timer.overdue_at(), None);

            tokio::time::advance(Duration::from_secs(2)).await;
            timer.update(true, Some(DISCONNECTED), is_dead);
            assert_eq!(timer.overdue_at(), Some(power_cut + Duration::from_secs(expected)));

            timer.update(false, Some(DISCONNECTED), is_dead);
            assert_eq!(timer.overdue_at(), None);
        }
    }

    #[test]
    fn a_primary_disconnects_once_and_only_with_quorum() {
        let mut timer = PeerTimer::default();
        let events = [(true, false), (false, true), (true, true), (true, true)];
        let results =
            events.map(|(is_online, is_dead)| timer.update(is_online, Some(Device::HEALTHY_PRIMARY), is_dead));
        assert_eq!(results, [false, false, true, false]);
    }
}
