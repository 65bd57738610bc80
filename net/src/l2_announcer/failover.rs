//! The failover state machine: decides whether this host or another one announces an IP. Does no I/O; the time is a
//! parameter.
//!
//! In each round, a standby probes only one IP of each other host, because all IPs of a host usually fail together. It
//! takes over an IP only after many probes of that IP got no reply. Probes are counted instead of time, so a pause of
//! this process does not count against another host.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::AnnouncerRole;
use super::frame::{Host, Mac};
use crate::family::Address;

/// Interval between probes while they get replies, and between announcements.
const ROUND_INTERVAL: Duration = Duration::from_millis(400);
/// Interval between probes that get no reply.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A standby takes over after this many consecutive probes without a reply.
const STANDBY_PROBES: u8 = 20;
/// The same for a successor that has never seen another host announce the IP.
const SUCCESSOR_PROBES: u8 = 5;
/// After this many probes without any reply from a host, all of its IPs are probed.
const SUSPECT_PROBES: u8 = 2;
/// Every so many retries are broadcast, because the IP may have moved while its announcements were lost.
const RETRIES_PER_BROADCAST: u8 = 4;
/// Number of consecutive announcements: the first may be lost, and switches take a moment to learn.
const ANNOUNCEMENT_COUNT: u8 = 5;
/// A standby that has taken over announces again after so many rounds, because its link may have been down.
const ROUNDS_PER_REFRESH: usize = 5;
/// Further requests are dropped, and their senders repeat them.
const MAX_DELAYED_REPLIES: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailoverAction<A> {
    /// This host starts announcing the IP.
    TakeOver(A),
    /// Broadcast a gratuitous announcement.
    Announce(A),
    /// Probe the host that is thought to announce the IP, or broadcast if `None`.
    Probe(A, Option<Mac>),
    /// Reply to a host's request for the IP.
    Reply(A, Host<A>),
    /// Ask the host that keeps the IP to announce it, because clients may still use this host.
    HandOver(A, Mac),
}

impl<A: Copy> FailoverAction<A> {
    pub(super) fn ip(self) -> A {
        match self {
            Self::TakeOver(ip) | Self::Announce(ip) => ip,
            Self::Probe(ip, _) | Self::Reply(ip, _) | Self::HandOver(ip, _) => ip,
        }
    }
}

/// A message from another host that has an IP as its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    /// Clients have received it too.
    Broadcast,
    /// Only this host has received it.
    Reply,
    /// See [`FailoverAction::HandOver`].
    HandOver,
}

#[derive(Debug)]
struct AddressState {
    role: AnnouncerRole,
    is_active: bool,
    pending_announcements: u8,
    /// The host that last announced the IP. `None` while this host does.
    other: Option<Mac>,
    /// The number of probes since `other` was last seen.
    unanswered: u8,
    /// Whether `other` was seen since the last tick.
    was_seen: bool,
}

impl AddressState {
    fn new(role: AnnouncerRole) -> Self {
        Self { role, is_active: false, pending_announcements: 0, other: None, unanswered: 0, was_seen: false }
    }

    fn is_primary(&self) -> bool {
        self.role == AnnouncerRole::Primary
    }

    fn probe_limit(&self) -> u8 {
        if self.role == AnnouncerRole::Standby || self.other.is_some() { STANDBY_PROBES } else { SUCCESSOR_PROBES }
    }

    /// A standby that is still sending announcements must notice quickly if its link returns.
    fn needs_retry(&self) -> bool {
        let is_waiting = !self.is_active && (self.other.is_none() || self.unanswered > 0);
        !self.is_primary() && (is_waiting || self.pending_announcements > 0)
    }

    fn take_over<A: Copy>(&mut self, ip: A, actions: &mut Vec<FailoverAction<A>>) {
        if !self.is_active {
            actions.push(FailoverAction::TakeOver(ip));
        }
        actions.push(FailoverAction::Announce(ip));
        *self = Self { is_active: true, pending_announcements: ANNOUNCEMENT_COUNT - 1, ..Self::new(self.role) };
    }
}

#[derive(Debug)]
struct DelayedReply<A> {
    due: Instant,
    ip: A,
    /// `None` for an announcement.
    to: Option<Host<A>>,
}

#[derive(Debug)]
pub(super) struct FailoverState<A> {
    all: BTreeMap<A, AddressState>,
    /// Rotates through the IPs to probe.
    turn: usize,
    next_round: Instant,
    next_retry: Instant,
    /// Whether another host was found to announce an IP of this host. A partition may have ended, so the next tick
    /// probes all IPs that this host announces.
    has_conflict: bool,
    delayed: Vec<DelayedReply<A>>,
}

impl<A: Address> FailoverState<A> {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            all: BTreeMap::new(),
            turn: 0,
            next_round: now,
            next_retry: now,
            has_conflict: false,
            delayed: Vec::new(),
        }
    }

    pub(super) fn set(&mut self, desired: BTreeMap<A, AnnouncerRole>) -> Vec<FailoverAction<A>> {
        self.all.retain(|ip, _| desired.contains_key(ip));
        let mut actions = Vec::new();
        for (ip, role) in desired {
            let state = self.all.entry(ip).or_insert_with(|| AddressState::new(AnnouncerRole::Standby));
            if std::mem::replace(&mut state.role, role) != role && state.is_primary() {
                state.take_over(ip, &mut actions);
            }
        }
        actions
    }

    /// When to call [`FailoverState::tick`]. `None` if there is nothing to do.
    pub(super) fn next_tick(&self) -> Option<Instant> {
        if self.has_conflict || !self.delayed.is_empty() || self.all.values().any(AddressState::needs_retry) {
            return Some(self.next_retry);
        }
        self.all.values().any(|state| !state.is_primary() || state.pending_announcements > 0).then_some(self.next_round)
    }

    /// Handles a host's request for `ip`.
    pub(super) fn request(&mut self, ip: A, from: Host<A>, now: Instant) -> Option<FailoverAction<A>> {
        let state = self.all.get(&ip).filter(|state| state.is_active)?;
        if state.role != AnnouncerRole::Isolated {
            return Some(FailoverAction::Reply(ip, from));
        }
        if self.delayed.len() >= MAX_DELAYED_REPLIES {
            return None;
        }
        // Two isolated hosts would otherwise answer each other's probes with probes forever.
        let is_probing = self.delayed.iter().any(|reply| reply.ip == ip);
        self.delayed.push(DelayedReply { due: now + RETRY_INTERVAL, ip, to: Some(from) });
        (!is_probing).then_some(FailoverAction::Probe(ip, None))
    }

    /// Handles a message that the host `other` sent for `ip`.
    pub(super) fn observe(&mut self, ip: A, other: Mac, observation: Observation) -> Option<FailoverAction<A>> {
        let state = self.all.get_mut(&ip)?;
        if state.is_primary() || observation == Observation::HandOver {
            state.pending_announcements = state.pending_announcements.max(u8::from(state.is_active));
            return None;
        }
        let is_conflict = state.is_active && observation == Observation::Reply;
        *state = AddressState { other: Some(other), was_seen: true, ..AddressState::new(state.role) };
        self.has_conflict |= is_conflict;
        is_conflict.then_some(FailoverAction::HandOver(ip, other))
    }

    pub(super) fn tick(&mut self, now: Instant) -> Vec<FailoverAction<A>> {
        self.next_retry = now + RETRY_INTERVAL;
        let is_round = now >= self.next_round;
        if is_round {
            (self.next_round, self.turn) = (now + ROUND_INTERVAL, self.turn.wrapping_add(1));
        }
        let mut actions = Vec::new();
        for (ip, state) in &mut self.all {
            if !state.is_active && state.unanswered >= state.probe_limit() {
                state.take_over(*ip, &mut actions);
            } else if is_round && state.pending_announcements > 0 {
                state.pending_announcements -= 1;
                actions.push(FailoverAction::Announce(*ip));
            } else if is_round && state.is_active && !state.is_primary() && self.turn.is_multiple_of(ROUNDS_PER_REFRESH)
            {
                // Only if no other host replies first.
                actions.push(FailoverAction::Probe(*ip, None));
                self.delayed.push(DelayedReply { due: now + RETRY_INTERVAL, ip: *ip, to: None });
            }
        }
        for reply in self.delayed.extract_if(.., |reply| now >= reply.due) {
            if self.all.get(&reply.ip).is_some_and(|state| state.is_active) {
                actions.push(
                    reply.to.map_or(FailoverAction::Announce(reply.ip), |to| FailoverAction::Reply(reply.ip, to)),
                );
            }
        }
        self.probe(is_round, &mut actions);
        actions
    }

    fn probe(&mut self, is_round: bool, actions: &mut Vec<FailoverAction<A>>) {
        let has_conflict = std::mem::take(&mut self.has_conflict);
        let mut by_host: BTreeMap<_, Vec<(A, &mut AddressState)>> = BTreeMap::new();
        for (ip, state) in self.all.iter_mut().filter(|(_, state)| !state.is_primary()) {
            by_host.entry((state.is_active, state.other)).or_default().push((*ip, state));
        }
        for ((is_active, other), group) in by_host {
            let is_suspect = group.iter().any(|(_, state)| state.unanswered >= SUSPECT_PROBES)
                && !group.iter().any(|(_, state)| state.was_seen);
            let probes_all = if is_active { has_conflict } else { other.is_none() || is_suspect };
            let probes_one = is_round || group.iter().any(|(_, state)| state.pending_announcements > 0);
            let turn = probes_one.then_some(self.turn % group.len());
            for (index, (ip, state)) in group.into_iter().enumerate() {
                state.was_seen = false;
                if probes_all || turn == Some(index) || state.unanswered > 0 {
                    state.unanswered += u8::from(!is_active);
                    let is_broadcast = state.unanswered.is_multiple_of(RETRIES_PER_BROADCAST);
                    actions.push(FailoverAction::Probe(ip, other.filter(|_| !is_broadcast)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::net::Ipv4Addr;

    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::AnnouncerRole::{Isolated, Primary, Standby, Successor};
    use super::*;

    const IPS: u8 = 8;
    /// The number of the client. Hosts are numbered from 0.
    const CLIENT: u8 = 99;
    const STEP: Duration = Duration::from_millis(10);

    fn ip(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, 200 + number)
    }

    fn host(number: u8) -> Host {
        ([number; 6], Ipv4Addr::new(192, 0, 2, number))
    }

    /// Hosts and one client on a switch without delay.
    struct Segment {
        now: Instant,
        hosts: BTreeMap<u8, FailoverState<Ipv4Addr>>,
        unplugged: Option<u8>,
        loss: f64,
        random: StdRng,
        /// The host that the client uses for each IP.
        arp_cache: BTreeMap<Ipv4Addr, u8>,
        /// How many times the client has changed the host of an IP.
        moves: u8,
        probes: usize,
        takeovers: usize,
    }

    impl Segment {
        /// Each host has one role for all IPs. The hosts start one after the other.
        fn new(roles: &[AnnouncerRole]) -> Self {
            let mut segment = Self {
                now: Instant::now(),
                hosts: BTreeMap::new(),
                unplugged: None,
                loss: 0.0,
                random: StdRng::seed_from_u64(1),
                arp_cache: BTreeMap::new(),
                moves: 0,
                probes: 0,
                takeovers: 0,
            };
            for (number, role) in (0..).zip(roles) {
                segment.set(number, *role);
                segment.run(3030);
            }
            (segment.probes, segment.takeovers) = (0, 0);
            segment
        }

        fn set(&mut self, number: u8, role: AnnouncerRole) {
            self.set_first(IPS, number, role);
        }

        fn set_first(&mut self, count: u8, number: u8, role: AnnouncerRole) {
            let state = self.hosts.entry(number).or_insert(FailoverState::new(self.now));
            let actions = state.set((0..count).map(|index| (ip(index), role)).collect());
            self.send(number, actions);
        }

        fn run(&mut self, millis: u64) {
            let end = self.now + Duration::from_millis(millis);
            while self.now < end {
                self.now += STEP;
                for number in self.hosts.keys().copied().collect::<Vec<_>>() {
                    let state = self.hosts.get_mut(&number).unwrap();
                    if state.next_tick().is_some_and(|at| self.now >= at) {
                        let actions = state.tick(self.now);
                        self.send(number, actions);
                    }
                }
            }
        }

        fn send(&mut self, sender: u8, actions: Vec<FailoverAction<Ipv4Addr>>) {
            let mut queue: VecDeque<_> = actions.into_iter().map(|action| (sender, action)).collect();
            while let Some((from, action)) = queue.pop_front() {
                self.probes += usize::from(matches!(action, FailoverAction::Probe(..)));
                self.takeovers += usize::from(matches!(action, FailoverAction::TakeOver(_)));
                let (destination, observation) = match action {
                    FailoverAction::TakeOver(_) => continue,
                    FailoverAction::Announce(_) => (None, Some(Observation::Broadcast)),
                    FailoverAction::Probe(_, to) => (to, None),
                    FailoverAction::Reply(_, to) => (Some(to.0), Some(Observation::Reply)),
                    FailoverAction::HandOver(_, to) => (Some(to), Some(Observation::HandOver)),
                };
                for to in self.hosts.keys().copied().chain([CLIENT]).collect::<Vec<_>>() {
                    let is_cut = self.unplugged.is_some_and(|number| number == from || number == to);
                    let is_addressed = to != from && destination.is_none_or(|mac| mac == host(to).0);
                    if is_addressed && !is_cut && !self.random.random_bool(self.loss) {
                        queue.extend(self.receive(from, to, action.ip(), observation).map(|next| (to, next)));
                    }
                }
            }
        }

        fn receive(
            &mut self,
            from: u8,
            to: u8,
            ip: Ipv4Addr,
            observation: Option<Observation>,
        ) -> Option<FailoverAction<Ipv4Addr>> {
            match (self.hosts.get_mut(&to), observation) {
                (Some(state), Some(observation)) => state.observe(ip, host(from).0, observation),
                (Some(state), None) => state.request(ip, host(from), self.now),
                (None, Some(_)) => {
                    self.moves += u8::from(self.arp_cache.insert(ip, from).is_some_and(|old| old != from));
                    None
                }
                (None, None) => None,
            }
        }

        /// The client broadcasts a request for each IP.
        fn resolve(&mut self) {
            self.send(CLIENT, (0..IPS).map(|index| FailoverAction::Probe(ip(index), None)).collect());
        }

        /// Only this host announces the IPs, and the client uses it.
        #[track_caller]
        fn assert_owner(&self, owner: u8) {
            assert_eq!(self.arp_cache, (0..IPS).map(|index| (ip(index), owner)).collect::<BTreeMap<_, _>>());
            for (number, state) in self.hosts.iter().filter(|(number, _)| self.unplugged != Some(**number)) {
                assert!(state.all.values().all(|one| one.is_active == (*number == owner)), "host {number}");
            }
        }
    }

    #[test]
    fn primary_has_no_timer_and_standby_sends_one_probe_per_round() {
        let mut segment = Segment::new(&[Primary, Standby]);
        segment.run(4000);
        segment.assert_owner(0);
        assert_eq!((segment.hosts[&0].next_tick(), segment.probes), (None, 10));
    }

    #[test]
    fn standby_takes_over_and_the_ips_move_back_once() {
        let mut segment = Segment::new(&[Primary, Standby]);
        segment.unplugged = Some(0);
        segment.run(950);
        assert_eq!(segment.moves, 0);
        segment.run(600);
        segment.assert_owner(1);
        segment.run(5000);
        segment.unplugged = None;
        segment.run(900);
        segment.assert_owner(0);
        segment.run(5000);
        assert_eq!(segment.moves, 2 * IPS);
    }

    #[test]
    fn successor_takes_over_quickly_and_its_standby_does_not() {
        let mut segment = Segment::new(&[Primary]);
        segment.unplugged = Some(0);
        segment.set(1, Standby);
        segment.set(2, Successor);
        segment.run(300);
        segment.assert_owner(2);
        segment.run(5000);
        assert_eq!(segment.moves, IPS);
    }

    #[test]
    fn lossy_link_moves_no_ip() {
        let mut segment = Segment::new(&[Primary, Standby, Successor]);
        segment.loss = 0.2;
        segment.run(300_000);
        assert_eq!(segment.takeovers, 0);
    }

    #[test]
    fn isolated_host_yields_without_moving_a_client() {
        // Without a control plane, the owner is not a primary.
        for (owner, client_resolves) in [(Primary, false), (Primary, true), (Standby, false), (Standby, true)] {
            let mut segment = Segment::new(&[owner, Standby]);
            segment.unplugged = Some(1);
            segment.run(2000);
            segment.set(1, Isolated);
            segment.run(4000);
            assert_eq!(segment.takeovers, usize::from(IPS));
            segment.unplugged = None;
            if client_resolves {
                segment.resolve();
            }
            segment.run(500);
            segment.assert_owner(0);
            segment.run(5000);
            assert_eq!(segment.moves, 0, "{owner:?}");
        }
    }

    #[test]
    fn last_surviving_host_replies_to_clients() {
        let mut segment = Segment::new(&[Isolated]);
        segment.arp_cache.clear();
        segment.resolve();
        segment.run(110);
        segment.assert_owner(0);
    }

    #[test]
    fn standby_takes_over_only_the_ip_that_a_live_host_has_dropped() {
        let mut segment = Segment::new(&[Primary, Standby]);
        segment.set_first(IPS - 1, 0, Primary);
        segment.run(5000);
        assert_eq!((segment.takeovers, segment.moves, segment.arp_cache[&ip(IPS - 1)]), (1, 1, 1));
    }

    #[test]
    fn demoted_primary_announces_until_there_is_a_new_primary() {
        let mut segment = Segment::new(&[Primary, Standby]);
        segment.set(0, Standby);
        segment.run(5000);
        segment.assert_owner(0);
        segment.set(1, Primary);
        segment.assert_owner(1);
    }

    #[test]
    fn a_standby_announces_again_when_its_link_returns() {
        for role in [Standby, Isolated] {
            let mut segment = Segment::new(&[Primary, role]);
            segment.unplugged = Some(1);
            segment.run(6000);
            segment.hosts.remove(&0);
            segment.unplugged = None;
            segment.run(2200);
            assert_eq!(segment.arp_cache.values().copied().collect::<Vec<_>>(), [1; IPS as usize], "{role:?}");
        }
    }
}
