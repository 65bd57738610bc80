//! A seeded simulation of detectors on an unreliable network, for tests. A node's number is its position on the ring.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::detector::{Action, Detector};
use super::message::{Message, NodeId};

pub(super) const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(super) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// The properties of each direction of all links.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) loss: f64,
    pub(super) delay: Duration,
    pub(super) jitter: Duration,
}

impl Link {
    pub(super) const LAN: Self = Self { loss: 0.0, delay: millis(1), jitter: Duration::ZERO };
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Machine {
    Running,
    /// rk is stopped or frozen.
    KernelOnly,
    Off,
}

enum Packet {
    Udp(Message),
    Syn,
    Reset,
}

struct Node {
    machine: Machine,
    detector: Detector,
    next_tick: Option<Duration>,
    dead: BTreeSet<NodeId>,
}

pub(super) struct Cluster {
    nodes: Vec<Node>,
    link: Link,
    /// The senders and receivers between which all packets are lost.
    pub(super) cut: BTreeSet<(usize, usize)>,
    /// How often any node has marked a peer as dead.
    pub(super) deaths: usize,
    /// Sender, receiver and packet, by arrival time and packet number.
    in_flight: BTreeMap<(Duration, usize), (usize, usize, Packet)>,
    packets: usize,
    now: Duration,
    random: StdRng,
}

fn id(node: usize) -> NodeId {
    NodeId(node.try_into().unwrap())
}

impl Cluster {
    /// Starts the nodes at random times, and runs until they are in the steady state.
    pub(super) fn new(size: usize, link: Link, seed: u64) -> Self {
        let node = |n| Node {
            machine: Machine::Off,
            detector: Detector::new(id(n), 0),
            next_tick: None,
            dead: BTreeSet::new(),
        };
        let mut cluster = Self {
            nodes: (0..size).map(node).collect(),
            link,
            cut: BTreeSet::new(),
            deaths: 0,
            in_flight: BTreeMap::new(),
            packets: 0,
            now: Duration::ZERO,
            random: StdRng::seed_from_u64(seed),
        };
        for node in 0..size {
            cluster.restart(node);
            let delay = seconds(1).mul_f64(cluster.random.random()) / u32::try_from(size).unwrap();
            cluster.run(delay);
        }
        cluster.run(seconds(3));
        cluster
    }

    pub(super) fn set(&mut self, node: usize, machine: Machine) {
        (self.nodes[node].machine, self.nodes[node].next_tick) = (machine, None);
    }

    pub(super) fn restart(&mut self, node: usize) {
        let detector = Detector::new(id(node), self.random.random());
        self.nodes[node] = Node { machine: Machine::Running, detector, next_tick: None, dead: BTreeSet::new() };
        self.broadcast(node, |detector, peer, now| detector.add(peer, false, now));
    }

    /// Calls `act` on the node's detector for each peer.
    pub(super) fn broadcast(&mut self, node: usize, act: impl Fn(&mut Detector, NodeId, Duration)) {
        for peer in (0..self.nodes.len()).filter(|peer| *peer != node) {
            act(&mut self.nodes[node].detector, id(peer), self.now);
        }
        self.perform_actions(node);
    }

    /// Advances the time, and returns the number of packets sent.
    pub(super) fn run(&mut self, time: Duration) -> usize {
        let (end, packets) = (self.now + time, self.packets);
        loop {
            let ticks = self.nodes.iter().enumerate().filter_map(|(n, node)| Some((node.next_tick?, Some(n))));
            let arrival = self.in_flight.keys().next().map(|(at, _)| (*at, None));
            let Some((at, ticking)) = ticks.chain(arrival).min().filter(|(at, _)| *at < end) else { break };
            self.now = self.now.max(at);
            if let Some(node) = ticking {
                self.nodes[node].detector.tick(self.now);
                self.perform_actions(node);
            } else if let Some((_, (from, to, packet))) = self.in_flight.pop_first() {
                self.deliver(from, to, &packet);
            }
        }
        self.now = end;
        self.packets - packets
    }

    #[track_caller]
    pub(super) fn assert_dead(&self, observers: Range<usize>, dead: &[usize]) {
        for node in observers {
            assert_eq!(self.nodes[node].dead, dead.iter().copied().map(id).collect(), "as seen by node {node}");
        }
    }

    fn deliver(&mut self, from: usize, to: usize, packet: &Packet) {
        let node = &mut self.nodes[to];
        match (node.machine, packet) {
            (Machine::Running | Machine::KernelOnly, Packet::Syn) => return self.send(to, from, Packet::Reset),
            (Machine::Running, Packet::Udp(message)) => node.detector.receive(*message, self.now),
            (Machine::Running, Packet::Reset) => node.detector.kernel_responded(id(from), self.now),
            _ => return,
        }
        self.perform_actions(to);
    }

    fn perform_actions(&mut self, node: usize) {
        for action in self.nodes[node].detector.take_actions() {
            match action {
                Action::Send(to, message) => self.send(node, to.0.try_into().unwrap(), Packet::Udp(message)),
                Action::ProbeKernel(to) => self.send(node, to.0.try_into().unwrap(), Packet::Syn),
                Action::Changed => {
                    let Node { detector, dead, .. } = &mut self.nodes[node];
                    self.deaths += detector.dead().difference(dead).count();
                    dead.clone_from(detector.dead());
                }
            }
        }
        self.nodes[node].next_tick = self.nodes[node].detector.next_tick();
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        self.packets += 1;
        if !self.cut.contains(&(from, to)) && !self.random.random_bool(self.link.loss) {
            let arrival = self.now + self.link.delay + self.link.jitter.mul_f64(self.random.random());
            self.in_flight.insert((arrival, self.packets), (from, to, packet));
        }
    }
}
