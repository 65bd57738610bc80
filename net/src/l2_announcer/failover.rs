//! The failover state machine: decides whether this host or another one announces an IP. Does no I/O; the time is a
//! parameter.
//!
//! A standby probes only one IP of each other host per tick, because all IPs of a host fail together.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;

use super::Role;
use super::frame::Mac;
use crate::family::Address;

/// Interval between probes, and between announcements.
pub(super) const TICK: Duration = Duration::from_millis(400);
/// The standby takes over after this long without a reply, which is three missed probes.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(1200);
/// Number of consecutive announcements: the first may be lost, and switches take a moment to learn.
const ANNOUNCEMENT_COUNT: u8 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailoverAction<A = Ipv4Addr> {
    /// This host starts announcing the IP.
    TakeOver(A),
    /// Broadcast a gratuitous announcement.
    Announce(A),
    /// Probe the host that is thought to announce the IP, or broadcast if `None`.
    Probe(A, Option<Mac>),
}

#[derive(Debug)]
struct AddressState {
    role: Role,
    is_active: bool,
    pending_announcements: u8,
    /// The host that last announced the IP.
    other: Option<Mac>,
    last_seen: Instant,
}

#[derive(Debug)]
pub(super) struct FailoverState<A = Ipv4Addr> {
    all: BTreeMap<A, AddressState>,
    /// Rotates through the IPs to probe.
    turn: usize,
}

impl<A> Default for FailoverState<A> {
    fn default() -> Self {
        Self { all: BTreeMap::new(), turn: 0 }
    }
}

impl<A: Address> FailoverState<A> {
    pub(super) fn set(&mut self, wanted: BTreeMap<A, Role>, now: Instant) {
        self.all.retain(|ip, _| wanted.contains_key(ip));
        for (ip, role) in wanted {
            let fresh =
                || AddressState { role, is_active: false, pending_announcements: 0, other: None, last_seen: now };
            let duty = self.all.entry(ip).or_insert_with(fresh);
            if duty.role != role {
                (duty.role, duty.last_seen) = (role, now);
            }
        }
    }

    /// Whether the timer needs to run.
    pub(super) fn needs_tick(&self) -> bool {
        self.all.values().any(|duty| duty.role == Role::Deputy || duty.pending_announcements > 0)
    }

    pub(super) fn answers_for(&self, ip: A) -> bool {
        self.all.get(&ip).is_some_and(|duty| duty.is_active)
    }

    /// Records that another host announces the IP.
    pub(super) fn observe_announcement(&mut self, ip: A, other: Mac, now: Instant) {
        let Some(duty) = self.all.get_mut(&ip) else { return };
        duty.other = Some(other);
        match duty.role {
            // The other host will see the announcement and yield.
            Role::First => duty.pending_announcements = duty.pending_announcements.max(1),
            Role::Deputy => (duty.is_active, duty.pending_announcements) = (false, 0),
        }
        for duty in self.all.values_mut().filter(|duty| duty.other == Some(other)) {
            duty.last_seen = now;
        }
    }

    pub(super) fn tick(&mut self, now: Instant) -> Vec<FailoverAction<A>> {
        let mut steps = Vec::new();
        for (ip, duty) in &mut self.all {
            let is_left = duty.role == Role::First || now.duration_since(duty.last_seen) >= FAILOVER_TIMEOUT;
            if !duty.is_active && is_left {
                (duty.is_active, duty.pending_announcements, duty.other) = (true, ANNOUNCEMENT_COUNT, None);
                steps.push(FailoverAction::TakeOver(*ip));
            }
            if duty.pending_announcements > 0 {
                duty.pending_announcements -= 1;
                steps.push(FailoverAction::Announce(*ip));
            }
        }
        steps.extend(self.probes());
        steps
    }

    fn probes(&mut self) -> Vec<FailoverAction<A>> {
        self.turn = self.turn.wrapping_add(1);
        let mut groups: BTreeMap<(bool, Option<Mac>), Vec<A>> = BTreeMap::new();
        for (ip, duty) in self.all.iter().filter(|(_, duty)| duty.role == Role::Deputy) {
            groups.entry((duty.is_active, duty.other)).or_default().push(*ip);
        }
        let mut steps = Vec::new();
        for ((answers, other), ips) in groups {
            // The owners of these IPs are not known yet.
            let is_new = !answers && other.is_none();
            let turn = self.turn % ips.len();
            let asked = ips.into_iter().enumerate().filter(|(n, _)| is_new || *n == turn);
            steps.extend(asked.map(|(_, ip)| FailoverAction::Probe(ip, other)));
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 240);
    const B: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 241);
    const OTHER: Mac = [2, 0, 0, 0, 0, 9];

    fn duties(role: Role, now: Instant) -> FailoverState {
        let mut duties = FailoverState::default();
        duties.set([(A, role), (B, role)].into(), now);
        duties
    }

    #[test]
    fn primary_announces_immediately_then_idles() {
        let now = Instant::now();
        let mut duties = duties(Role::First, now);
        assert_eq!(
            duties.tick(now),
            [
                FailoverAction::TakeOver(A),
                FailoverAction::Announce(A),
                FailoverAction::TakeOver(B),
                FailoverAction::Announce(B)
            ]
        );
        for _ in 1..ANNOUNCEMENT_COUNT {
            assert!(duties.needs_tick());
            assert_eq!(duties.tick(now), [FailoverAction::Announce(A), FailoverAction::Announce(B)]);
        }
        assert!(!duties.needs_tick() && duties.answers_for(A));
        duties.observe_announcement(A, OTHER, now);
        assert_eq!(duties.tick(now), [FailoverAction::Announce(A)], "it insists");
        assert!(duties.answers_for(A));
    }

    #[test]
    fn standby_takes_over_within_two_seconds_and_yields_again() {
        let start = Instant::now();
        let mut duties = duties(Role::Deputy, start);
        assert_eq!(duties.tick(start), [FailoverAction::Probe(A, None), FailoverAction::Probe(B, None)]);
        duties.observe_announcement(A, OTHER, start);
        duties.observe_announcement(B, OTHER, start);
        let asked: Vec<FailoverAction> = (0..2).flat_map(|_| duties.tick(start)).collect();
        assert!(
            asked.contains(&FailoverAction::Probe(A, Some(OTHER)))
                && asked.contains(&FailoverAction::Probe(B, Some(OTHER))),
            "in turn"
        );
        assert_eq!(asked.len(), 2);
        // One reply covers both IPs.
        let later = start + FAILOVER_TIMEOUT;
        duties.observe_announcement(A, OTHER, later);
        assert!(duties.tick(later).iter().all(|step| matches!(step, FailoverAction::Probe(..))));
        let gone = later + FAILOVER_TIMEOUT;
        assert!(FAILOVER_TIMEOUT + TICK < Duration::from_secs(2));
        assert!(duties.tick(gone).contains(&FailoverAction::TakeOver(B)));
        assert!(duties.answers_for(A) && duties.answers_for(B));
        duties.observe_announcement(A, OTHER, gone);
        assert!(!duties.answers_for(A) && duties.answers_for(B));
    }

    #[test]
    fn demoted_primary_announces_until_it_sees_its_successor() {
        let now = Instant::now();
        let mut duties = duties(Role::First, now);
        duties.tick(now);
        duties.set([(A, Role::Deputy)].into(), now);
        duties.tick(now);
        assert!(duties.answers_for(A) && !duties.answers_for(B));
        duties.observe_announcement(A, OTHER, now);
        assert!(!duties.answers_for(A));
    }
}
