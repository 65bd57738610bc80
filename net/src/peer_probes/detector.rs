//! The failure detector's state machine. No I/O: the time since the start is a parameter.
//!
//! In each round, a node pings its next successors on a hash ring, one other live peer and one dead peer. If a
//! successor stops responding, the node sends a hint to all other nodes, which then probe the suspect themselves.
//!
//! Invariant: a peer becomes dead only if this node's own probes get no response. A received message can start a
//! probe, but never decides its result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::message::{Body, Hint, Message, NodeId, Nonce};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The number of successors that a node monitors.
const SUCCESSORS: usize = 3;
/// A successor whose rk does not run monitors no node, so one more successor is monitored, up to this total.
const MAX_SUCCESSORS: usize = 8;
/// A peer is suspect if a ping has no response after this time plus the round-trip time.
const ACK_TIMEOUT: Duration = Duration::from_millis(200);
/// A suspect is pinged at this interval. It is dead after `SUSPECT_TIMEOUT` plus the round-trip time.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// With every so many retries, the suspect's kernel is probed too.
const RETRIES_PER_KERNEL_PROBE: u32 = 5;
/// The retries with which hints are sent. A hint is repeated because it can be lost.
const HINT_RETRIES: [u32; 3] = [5, 7, 9];
/// Received messages start at most one probe of a peer within this time.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum interval between two [`Hint::SuspectAll`] of one sender.
const MIN_SUSPECT_ALL_INTERVAL: Duration = Duration::from_secs(10);
/// A timer that is later than this means that this process was paused. That time does not count against a suspect.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(100);
/// Responses to older pings are ignored.
const MAX_ACK_AGE: Duration = Duration::from_secs(10);
const MAX_ROUND_TRIP: Duration = Duration::from_secs(3);
/// How long a dead peer must respond before it is alive. The time doubles each time that the peer fails again within
/// `FLAP_WINDOW`.
const MIN_HOLD_TIME: Duration = Duration::from_secs(2);
const MAX_HOLD_TIME: Duration = Duration::from_secs(16);
const FLAP_WINDOW: Duration = Duration::from_secs(60);
/// The hold time if only the peer's kernel responds, as after a rollback to a version without probes.
const KERNEL_HOLD_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Send(NodeId, Message),
    /// Probe the peer's kernel, and call [`Detector::kernel_responded`] if it responds.
    ProbeKernel(NodeId),
    /// The result of [`Detector::dead`] or [`Detector::has_received_ack`] has changed.
    Changed,
}

#[derive(Debug, Default)]
struct PeerState {
    /// The timestamp of the newest ping that the peer has acknowledged.
    acknowledged: u64,
    /// The peer's session, from its last ack, and the timestamp up to which its hints are stale.
    hints_after: Option<Nonce>,
    round_trip: Option<Duration>,
    /// Whether the last response came from the peer's kernel and not from rk.
    is_kernel_only: bool,
    last_ping: Option<Duration>,
    last_response: Option<Duration>,
    last_suspect_all: Option<Duration>,
    last_recovery: Option<Duration>,
    hold_time: Duration,
}

/// A probe that has no response yet.
#[derive(Debug)]
struct PendingProbe {
    next_retry: Duration,
    deadline: Duration,
    retries: u32,
}

/// Since when a dead peer has been responding.
#[derive(Debug)]
struct Recovery {
    first_response: Duration,
    first_ack: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Detector {
    own: NodeId,
    /// The nonce of the last message.
    nonce: Nonce,
    peers: BTreeMap<NodeId, PeerState>,
    pending: BTreeMap<NodeId, PendingProbe>,
    dead: BTreeSet<NodeId>,
    recovering: BTreeMap<NodeId, Recovery>,
    successors: Vec<NodeId>,
    next_round: Duration,
    /// The peers that were last probed in rotation.
    live_cursor: NodeId,
    dead_cursor: NodeId,
    /// Whether the next round pings all dead peers, because one has returned and a partition may have ended.
    retry_all_dead: bool,
    has_received_ack: bool,
    actions: Vec<Action>,
}

fn is_within(interval: Duration, event: Option<Duration>, now: Duration) -> bool {
    event.is_some_and(|at| now < at + interval)
}

impl Detector {
    /// `session` must be random.
    pub(super) fn new(own: NodeId, session: u64) -> Self {
        Self {
            own,
            nonce: Nonce { session, timestamp: 0 },
            peers: BTreeMap::new(),
            pending: BTreeMap::new(),
            dead: BTreeSet::new(),
            recovering: BTreeMap::new(),
            successors: Vec::new(),
            next_round: Duration::ZERO,
            live_cursor: own,
            dead_cursor: own,
            retry_all_dead: false,
            has_received_ack: false,
            actions: Vec::new(),
        }
    }

    /// Adds a peer and probes it, because its monitors may have sent their hints long ago.
    pub(super) fn add(&mut self, peer: NodeId, is_dead: bool, now: Duration) {
        let state = PeerState { acknowledged: self.nonce.timestamp, hold_time: MIN_HOLD_TIME, ..PeerState::default() };
        self.peers.insert(peer, state);
        if is_dead {
            self.dead.insert(peer);
            self.ping(peer, now);
        } else {
            self.probe(peer, now);
        }
    }

    pub(super) fn remove(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
        self.pending.remove(&peer);
        self.dead.remove(&peer);
        self.recovering.remove(&peer);
        self.successors.retain(|other| *other != peer);
    }

    pub(super) fn dead(&self) -> &BTreeSet<NodeId> {
        &self.dead
    }

    pub(super) fn has_received_ack(&self) -> bool {
        self.has_received_ack
    }

    pub(super) fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    /// When to call [`Detector::tick`]. `None` without peers.
    pub(super) fn next_tick(&self) -> Option<Duration> {
        let retries = self.pending.values().map(|probe| probe.next_retry);
        (!self.peers.is_empty()).then(|| retries.fold(self.next_round, Duration::min))
    }

    pub(super) fn tick(&mut self, now: Duration) {
        if now >= self.next_round {
            self.next_round = now + ROUND_INTERVAL;
            self.start_round(now);
        }
        let due = self.pending.iter().filter(|(_, probe)| now >= probe.next_retry);
        let due: Vec<NodeId> = due.map(|(peer, _)| *peer).collect();
        let hints: BTreeSet<Hint> = due.into_iter().filter_map(|peer| self.retry(peer, now)).collect();
        for hint in hints {
            let receivers: Vec<NodeId> = self.live_peers_after(self.own).collect();
            receivers.into_iter().for_each(|peer| self.send(peer, Body::Hint(hint), now));
            if hint == Hint::SuspectAll {
                self.follow_hint(hint, now);
            }
        }
    }

    /// Handles an authenticated message.
    pub(super) fn receive(&mut self, message: Message, now: Duration) {
        let Message { sender, nonce, body } = message;
        match body {
            Body::Ack(ping) => return self.receive_ack(sender, nonce, ping, now),
            Body::Ping => self.send(sender, Body::Ack(nonce), now),
            Body::Hint(hint) => self.receive_hint(sender, nonce, hint, now),
        }
        // The sender may have restarted or returned. Only an ack can prove that, because the message may be a replay.
        let Some(state) = self.peers.get(&sender) else { return };
        let is_new = state.hints_after.is_none_or(|known| known.session != nonce.session);
        let is_back = self.dead.contains(&sender) && !self.recovering.contains_key(&sender);
        if (is_new || is_back) && !is_within(MIN_PROBE_INTERVAL, state.last_ping, now) {
            self.ping(sender, now);
        }
    }

    pub(super) fn kernel_responded(&mut self, peer: NodeId, now: Duration) {
        // Otherwise an ack has arrived in the meantime.
        if self.pending.contains_key(&peer) || self.dead.contains(&peer) {
            self.record_response(peer, false, now);
        }
    }

    /// All live peers in ring order, starting after `start`.
    fn live_peers_after(&self, start: NodeId) -> impl Iterator<Item = NodeId> {
        let ring = self.peers.range((Excluded(start), Unbounded)).chain(self.peers.range(..=start));
        ring.map(|(peer, _)| *peer).filter(|peer| !self.dead.contains(peer))
    }

    fn is_kernel_only(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.is_kernel_only)
    }

    fn round_trip(&self, peer: NodeId) -> Duration {
        self.peers.get(&peer).and_then(|state| state.round_trip).unwrap_or_default()
    }

    fn start_round(&mut self, now: Duration) {
        let (mut successors, mut monitors) = (Vec::new(), 0);
        for peer in self.live_peers_after(self.own).take(MAX_SUCCESSORS) {
            successors.push(peer);
            monitors += usize::from(!self.is_kernel_only(peer));
            if monitors == SUCCESSORS {
                break;
            }
        }
        // The rotation finds failures that no hint reports, such as a broken link between only two nodes.
        let other = self.live_peers_after(self.live_cursor).find(|peer| !successors.contains(peer));
        self.live_cursor = other.unwrap_or(self.live_cursor);
        let peers: Vec<NodeId> = successors.iter().chain(&other).chain(self.recovering.keys()).copied().collect();
        self.successors = successors;
        peers.into_iter().for_each(|peer| self.probe(peer, now));

        let count = if std::mem::take(&mut self.retry_all_dead) { usize::MAX } else { 1 };
        let ring = self.dead.range((Excluded(self.dead_cursor), Unbounded)).chain(self.dead.range(..=self.dead_cursor));
        let dead: Vec<NodeId> = ring.filter(|peer| !self.recovering.contains_key(peer)).take(count).copied().collect();
        if let Some(&first) = dead.first() {
            self.dead_cursor = first;
            self.actions.push(Action::ProbeKernel(first));
        }
        dead.into_iter().for_each(|peer| self.ping(peer, now));
    }

    /// Pings the peer, and suspects it if no response arrives in time.
    fn probe(&mut self, peer: NodeId, now: Duration) {
        self.probe_with_timeout(peer, ACK_TIMEOUT + self.round_trip(peer), now);
    }

    fn probe_with_timeout(&mut self, peer: NodeId, timeout: Duration, now: Duration) {
        let (next_retry, round_trip) = (now + timeout, self.round_trip(peer));
        let deadline = next_retry + SUSPECT_TIMEOUT + round_trip;
        self.pending.entry(peer).or_insert(PendingProbe { next_retry, deadline, retries: 0 });
        self.ping(peer, now);
        if self.is_kernel_only(peer) {
            self.actions.push(Action::ProbeKernel(peer));
        }
    }

    /// Pings a suspect again, or marks it as dead. Returns the hint to send.
    fn retry(&mut self, peer: NodeId, now: Duration) -> Option<Hint> {
        let probe = self.pending.get_mut(&peer)?;
        let delay = now.saturating_sub(probe.next_retry);
        if delay > MAX_TIMER_DELAY {
            probe.deadline += delay;
        }
        if now >= probe.deadline {
            self.mark_dead(peer, now);
            return None;
        }
        let retry = probe.retries;
        (probe.retries, probe.next_retry) = (retry + 1, now + RETRY_INTERVAL);
        self.ping(peer, now);
        if retry.is_multiple_of(RETRIES_PER_KERNEL_PROBE) {
            self.actions.push(Action::ProbeKernel(peer));
        }
        if !HINT_RETRIES.contains(&retry) || !self.successors.contains(&peer) {
            return None;
        }
        let is_suspect = |other: &NodeId| self.pending.get(other).is_some_and(|probe| probe.retries > 0);
        let are_all_suspect = self.successors.iter().all(|other| is_suspect(other) || self.is_kernel_only(*other));
        Some(if are_all_suspect { Hint::SuspectAll } else { Hint::Suspect(peer) })
    }

    fn mark_dead(&mut self, peer: NodeId, now: Duration) {
        self.pending.remove(&peer);
        self.recovering.remove(&peer);
        if let Some(state) = self.peers.get_mut(&peer)
            && self.dead.insert(peer)
        {
            let is_flapping = is_within(FLAP_WINDOW, state.last_recovery, now);
            state.hold_time = if is_flapping { (state.hold_time * 2).min(MAX_HOLD_TIME) } else { MIN_HOLD_TIME };
            self.actions.push(Action::Changed);
        }
    }

    fn receive_ack(&mut self, peer: NodeId, nonce: Nonce, ping: Nonce, now: Duration) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let age = now.saturating_sub(Duration::from_micros(ping.timestamp));
        let is_unused = state.acknowledged < ping.timestamp && ping.timestamp <= self.nonce.timestamp;
        if ping.session != self.nonce.session || !is_unused || age > MAX_ACK_AGE {
            return;
        }
        state.acknowledged = ping.timestamp;
        state.hints_after = state.hints_after.filter(|known| known.session == nonce.session).or(Some(nonce));
        // The estimate rises slowly and falls at once, so that one slow response does not delay the next detection.
        let estimate = state.round_trip.map_or(age, |old| age.min((old * 3 + age) / 4));
        state.round_trip = Some(estimate.min(MAX_ROUND_TRIP));
        if !std::mem::replace(&mut self.has_received_ack, true) {
            self.actions.push(Action::Changed);
        }
        self.record_response(peer, true, now);
    }

    fn record_response(&mut self, peer: NodeId, is_ack: bool, now: Duration) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        self.pending.remove(&peer);
        (state.is_kernel_only, state.last_response) = (!is_ack, Some(now));
        if !self.dead.contains(&peer) {
            return;
        }
        let recovery = self.recovering.entry(peer).or_insert(Recovery { first_response: now, first_ack: None });
        if is_ack && recovery.first_ack.is_none() {
            recovery.first_ack = Some(now);
            self.retry_all_dead = true;
        }
        let has_held = is_ack && !is_within(state.hold_time, recovery.first_ack, now);
        if has_held || now >= recovery.first_response + KERNEL_HOLD_TIME {
            state.last_recovery = Some(now);
            self.recovering.remove(&peer);
            self.dead.remove(&peer);
            self.actions.push(Action::Changed);
        }
    }

    fn receive_hint(&mut self, sender: NodeId, nonce: Nonce, hint: Hint, now: Duration) {
        let Some(state) = self.peers.get_mut(&sender) else { return };
        if !state.hints_after.is_some_and(|known| known.session == nonce.session && known.timestamp < nonce.timestamp) {
            return;
        }
        state.hints_after = Some(nonce);
        if hint == Hint::SuspectAll {
            if is_within(MIN_SUSPECT_ALL_INTERVAL, state.last_suspect_all, now) {
                return;
            }
            state.last_suspect_all = Some(now);
        }
        self.follow_hint(hint, now);
    }

    fn follow_hint(&mut self, hint: Hint, now: Duration) {
        let suspects = match hint {
            Hint::Suspect(peer) => vec![peer],
            Hint::SuspectAll => self.live_peers_after(self.own).collect(),
        };
        for peer in suspects {
            let Some(state) = self.peers.get(&peer) else { continue };
            let is_known = self.dead.contains(&peer) || is_within(MIN_PROBE_INTERVAL, state.last_response, now);
            if !is_known && !self.pending.contains_key(&peer) {
                self.probe_with_timeout(peer, RETRY_INTERVAL, now);
            }
        }
    }

    fn ping(&mut self, peer: NodeId, now: Duration) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.last_ping = Some(now);
            self.send(peer, Body::Ping, now);
        }
    }

    fn send(&mut self, peer: NodeId, body: Body, now: Duration) {
        let micros = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        self.nonce.timestamp = micros.max(self.nonce.timestamp.saturating_add(1));
        self.actions.push(Action::Send(peer, Message { sender: self.own, nonce: self.nonce, body }));
    }
}

#[cfg(test)]
mod tests {
    use super::super::simulation::{Cluster, Link, Machine, millis, seconds};
    use super::*;

    const WAN: Link = Link { loss: 0.05, delay: millis(40), jitter: millis(20) };
    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[test]
    fn single_node_has_no_timer() {
        let mut detector = Detector::new(A, 1);
        assert_eq!((detector.next_tick(), detector.take_actions()), (None, Vec::new()));
        detector.add(B, false, Duration::ZERO);
        assert!(detector.next_tick().is_some());
        detector.remove(B);
        assert_eq!(detector.next_tick(), None);
    }

    #[test]
    fn steady_cost_per_node_does_not_depend_on_the_cluster_size() {
        for size in [8, 100] {
            let mut cluster = Cluster::new(size, Link::LAN, 1);
            assert_eq!(cluster.run(seconds(10)), size * 16 * 10, "8 pings and 8 acks per second and node");
        }
    }

    #[test]
    fn all_nodes_detect_a_dead_peer_within_three_seconds_and_its_return() {
        for (size, link, seed) in (0..10).flat_map(|seed| [(2, Link::LAN, seed), (5, WAN, seed), (20, WAN, seed)]) {
            let mut cluster = Cluster::new(size, link, seed);
            cluster.set(0, Machine::Off);
            cluster.run(millis(2900));
            cluster.assert_dead(1..size, &[0]);
            cluster.restart(0);
            cluster.run(seconds(4));
            cluster.assert_dead(0..size, &[]);
            assert_eq!(cluster.deaths, size - 1);
        }
    }

    #[test]
    fn both_sides_detect_a_partition_within_three_seconds_and_its_end() {
        // Neighbors on the ring are on the same side, so most nodes lose all their monitors.
        let (left, right): (Vec<usize>, Vec<usize>) = (0..30).partition(|node| *node < 12);
        for seed in 0..3 {
            let mut cluster = Cluster::new(30, WAN, seed);
            cluster.cut = left.iter().flat_map(|a| right.iter().flat_map(|b| [(*a, *b), (*b, *a)])).collect();
            cluster.run(millis(2900));
            cluster.assert_dead(0..12, &right);
            cluster.assert_dead(12..30, &left);
            cluster.cut.clear();
            cluster.run(seconds(6));
            cluster.assert_dead(0..30, &[]);
        }
    }

    #[test]
    fn broken_link_affects_only_its_two_nodes() {
        for other in [1, 6] {
            let mut cluster = Cluster::new(12, Link::LAN, 1);
            cluster.cut.insert((0, other));
            cluster.run(seconds(8));
            cluster.assert_dead(0..1, &[other]);
            cluster.assert_dead(other..other + 1, &[0]);
            assert_eq!(cluster.deaths, 2);
        }
    }

    #[test]
    fn restarted_node_detects_a_peer_that_is_already_dead() {
        let mut cluster = Cluster::new(12, Link::LAN, 1);
        cluster.set(6, Machine::Off);
        cluster.run(seconds(10));
        cluster.restart(0);
        cluster.run(seconds(2));
        cluster.assert_dead(0..6, &[6]);
    }

    #[test]
    fn lossy_or_slow_links_do_not_flap() {
        let lossy = Link { loss: 0.3, delay: millis(100), jitter: millis(100) };
        let slow = Link { loss: 0.1, delay: millis(450), jitter: millis(300) };
        for (seed, link) in [(1, lossy), (2, slow)] {
            let mut cluster = Cluster::new(6, link, seed);
            cluster.run(seconds(600));
            assert_eq!(cluster.deaths, 0, "{link:?}");
        }
    }

    #[test]
    fn repeated_outages_keep_a_peer_dead() {
        let mut cluster = Cluster::new(2, Link::LAN, 1);
        for _ in 0..20 {
            cluster.cut.insert((0, 1));
            cluster.run(seconds(3));
            cluster.cut.clear();
            cluster.run(seconds(3));
        }
        assert_eq!(cluster.deaths, 4, "each node sees the first two outages");
        cluster.run(MAX_HOLD_TIME);
        cluster.assert_dead(0..2, &[]);
    }

    #[test]
    fn peer_whose_rk_is_stopped_stays_alive_until_its_machine_fails() {
        let mut cluster = Cluster::new(12, WAN, 1);
        (1..=4).for_each(|node| cluster.set(node, Machine::KernelOnly));
        cluster.run(seconds(20));
        assert_eq!(cluster.deaths, 0);
        // The three predecessors of this node do not monitor it.
        cluster.set(4, Machine::Off);
        cluster.run(millis(2900));
        cluster.assert_dead(5..12, &[4]);
        cluster.set(4, Machine::KernelOnly);
        cluster.run(KERNEL_HOLD_TIME - seconds(1));
        cluster.assert_dead(5..12, &[4]);
        cluster.run(seconds(4));
        cluster.assert_dead(5..12, &[]);
    }

    #[test]
    fn own_pause_does_not_count_against_a_peer() {
        let mut detector = Detector::new(A, 1);
        detector.add(B, false, Duration::ZERO);
        detector.tick(seconds(60));
        assert!(detector.dead().is_empty());
        assert_eq!(run_until_dead(&mut detector, |_, _| {}), seconds(60) + SUSPECT_TIMEOUT);
    }

    #[test]
    fn false_hints_do_not_make_a_peer_dead() {
        let mut cluster = Cluster::new(12, WAN, 1);
        for _ in 0..100 {
            cluster.broadcast(0, |detector, peer, now| {
                detector.send(peer, Body::Hint(Hint::Suspect(NodeId(6))), now);
                detector.send(peer, Body::Hint(Hint::SuspectAll), now);
            });
            cluster.run(millis(100));
        }
        assert_eq!(cluster.deaths, 0);
    }

    /// Ticks until a peer is dead, and returns the time.
    fn run_until_dead(detector: &mut Detector, mut after_tick: impl FnMut(&mut Detector, Duration)) -> Duration {
        loop {
            let now = detector.next_tick().unwrap();
            assert!(now < seconds(100), "no peer is dead");
            detector.tick(now);
            if !detector.dead().is_empty() {
                return now;
            }
            after_tick(detector, now);
        }
    }

    fn from_b(timestamp: u64, body: Body) -> Message {
        Message { sender: B, nonce: Nonce { session: 9, timestamp }, body }
    }

    #[test]
    fn replayed_messages_do_not_keep_a_peer_alive() {
        let mut detector = Detector::new(A, 1);
        detector.add(B, false, Duration::ZERO);
        let ack = from_b(1, Body::Ack(detector.nonce));
        detector.receive(ack, Duration::ZERO);
        let dead_at = run_until_dead(&mut detector, |detector, now| {
            let of_earlier_session = from_b(2, Body::Ack(Nonce { session: 0, ..detector.nonce }));
            for message in [ack, of_earlier_session, from_b(3, Body::Ping)] {
                detector.receive(message, now);
            }
        });
        assert_eq!(dead_at, ACK_TIMEOUT + SUSPECT_TIMEOUT);
    }

    #[test]
    fn replayed_hint_is_ignored() {
        let (mut detector, suspect) = (Detector::new(A, 1), NodeId(3));
        detector.add(B, false, Duration::ZERO);
        detector.receive(from_b(1, Body::Ack(detector.nonce)), Duration::ZERO);
        detector.add(suspect, false, Duration::ZERO);
        let mut starts_probe = |message| {
            detector.pending.clear();
            detector.receive(message, seconds(1));
            detector.pending.contains_key(&suspect)
        };
        let hint = from_b(2, Body::Hint(Hint::Suspect(suspect)));
        assert!(starts_probe(hint));
        assert!(!starts_probe(hint));
        assert!(!starts_probe(Message { nonce: Nonce { session: 8, timestamp: 3 }, ..hint }));
    }
}
