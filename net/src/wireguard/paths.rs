//! Chooses the path to each WireGuard peer: direct, or relayed through a server.
//!
//! Two nodes behind NAT may be unable to reach each other, but both reach the servers. They do not coordinate: each
//! decides from the time of the last handshake, which both ends know. Both therefore switch to the relay and back at
//! the same moment, and neither sends packets that the other would drop. Servers always use direct paths, so a packet
//! is relayed at most once.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use ipnet::IpNet;

use super::key::PublicKey;
use super::plan::DesiredPeer;
use crate::config::{Peer, Tunnel};
use crate::netlink::wireguard::KernelPeer;

/// How long a handshake's session keys are valid. A live peer renews them after two minutes.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);
/// How long to wait for the first handshake. The kernel retries every five seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// The interval between direct attempts for a relayed peer, and the maximum back-off for other peers.
const RELAYED_RETRY_INTERVAL: Duration = Duration::from_secs(60);
const MAX_BACKOFF: Duration = Duration::from_secs(240);
/// How long a peer must respond before it is relied on. This gives other nodes time to observe the same.
const STABILITY_PERIOD: Duration = Duration::from_secs(90);

/// The current time on the monotonic clock, and on the wall clock that the kernel uses for handshakes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Now {
    pub(crate) up: Instant,
    pub(crate) clock: SystemTime,
}

impl Now {
    pub(crate) fn read() -> Self {
        Self { up: Instant::now(), clock: SystemTime::now() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathKind {
    Direct,
    Relayed,
}

#[derive(Debug)]
struct Path {
    tunnel: Tunnel,
    kind: PathKind,
    /// Connection attempts since the last handshake.
    attempts: u32,
    /// When the last attempt began.
    since: Instant,
    /// The last handshake time as reported by the kernel, and on the monotonic clock.
    reported_handshake: Option<SystemTime>,
    handshake: Option<Instant>,
    /// The first handshake of the current unbroken series.
    alive_since: Option<Instant>,
    last_checked: Option<Instant>,
    /// Whether the peer's endpoint must be changed.
    needs_new_endpoint: bool,
}

impl Path {
    /// Starts from the state that a previous process may have left in the kernel.
    fn new(peer: &Peer, tunnel: &Tunnel, known: Option<&KernelPeer>, now: Instant) -> Self {
        let is_relayed = known.is_some_and(|known| !known.ranges.contains(&peer.pod_cidr.trunc()));
        Self {
            tunnel: tunnel.clone(),
            kind: if is_relayed { PathKind::Relayed } else { PathKind::Direct },
            attempts: 0,
            since: now,
            reported_handshake: None,
            handshake: None,
            alive_since: None,
            last_checked: None,
            needs_new_endpoint: false,
        }
    }

    /// Applies the peer's current published settings.
    fn update(&mut self, tunnel: &Tunnel, now: Instant) {
        if self.tunnel == *tunnel {
            return;
        }
        if self.tunnel.key != tunnel.key {
            (self.reported_handshake, self.handshake) = (None, None);
        }
        // Keep a live peer's endpoint, which may be its NAT address.
        self.needs_new_endpoint |= self.tunnel.endpoints != tunnel.endpoints && !self.is_alive(now);
        (self.attempts, self.since, self.tunnel) = (0, now, tunnel.clone());
    }

    /// Records the kernel's last handshake time. The wall clock may have been stepped, so it is clamped to the last
    /// check.
    fn record_handshake(&mut self, reported: Option<SystemTime>, now: Now) {
        if self.reported_handshake != reported {
            let age = reported.map(|at| now.clock.duration_since(at).unwrap_or_default());
            let at = age.and_then(|age| now.up.checked_sub(age));
            self.handshake = at.max(reported.and(self.last_checked));
            self.reported_handshake = reported;
        }
        self.last_checked = Some(now.up);
    }

    fn is_alive(&self, now: Instant) -> bool {
        self.handshake.is_some_and(|at| now < at + SESSION_LIFETIME)
    }

    /// Whether the peer has been alive long enough for all nodes to have seen it.
    fn is_stable(&self, now: Instant) -> bool {
        self.alive_since.is_some_and(|since| now >= since + STABILITY_PERIOD)
    }

    /// Chooses the path and returns when to check again.
    fn decide(&mut self, now: Instant) -> Instant {
        if !self.tunnel.by_relay {
            self.kind = PathKind::Direct;
        }
        if let Some(at) = self.handshake.filter(|at| now < *at + SESSION_LIFETIME) {
            self.attempts = 0;
            let since = *self.alive_since.get_or_insert(at);
            if self.is_stable(now) {
                self.kind = PathKind::Direct;
            } else if self.kind == PathKind::Relayed || self.tunnel.relays {
                return (since + STABILITY_PERIOD).min(at + SESSION_LIFETIME);
            }
            return at + SESSION_LIFETIME;
        }
        self.alive_since = None;
        if now >= self.since + self.attempt_timeout() {
            (self.attempts, self.since, self.needs_new_endpoint) = (self.attempts.saturating_add(1), now, true);
            if self.tunnel.by_relay {
                self.kind = PathKind::Relayed;
            }
        }
        self.since + self.attempt_timeout()
    }

    fn attempt_timeout(&self) -> Duration {
        match self.kind {
            PathKind::Relayed => RELAYED_RETRY_INTERVAL,
            PathKind::Direct => (HANDSHAKE_TIMEOUT * 2_u32.pow(self.attempts.min(4))).min(MAX_BACKOFF),
        }
    }
}

/// The paths to all peers, by pod CIDR.
#[derive(Debug, Default)]
pub(crate) struct Paths(BTreeMap<IpNet, Path>);

impl Paths {
    /// Returns the desired kernel peers and when to check again (`None` without peers).
    pub(crate) fn evaluate(
        &mut self,
        peers: &[Peer],
        known: &[KernelPeer],
        now: Now,
    ) -> (BTreeMap<PublicKey, DesiredPeer>, Option<Instant>) {
        let peers: BTreeMap<IpNet, (&Peer, &Tunnel)> =
            peers.iter().filter_map(|peer| Some((peer.pod_cidr, (peer, peer.tunnel.as_ref()?)))).collect();
        self.0.retain(|range, _| peers.contains_key(range));
        let known: BTreeMap<PublicKey, &KernelPeer> = known.iter().map(|known| (known.key, known)).collect();
        let mut next = None;
        for (range, (peer, tunnel)) in &peers {
            let known = known.get(&tunnel.key).copied();
            let path = self.0.entry(*range).or_insert_with(|| Path::new(peer, tunnel, known, now.up));
            path.update(tunnel, now.up);
            path.record_handshake(known.and_then(|known| known.handshake), now);
            let again = path.decide(now.up);
            next = Some(next.map_or(again, |next: Instant| next.min(again)));
        }
        // Use the same order on all nodes, so that both ends choose the same relay.
        let relays = || self.0.values().filter(move |path| path.tunnel.relays && path.is_alive(now.up));
        let relay = relays().find(|path| path.is_stable(now.up)).or_else(|| relays().next());
        let relay = relay.map(|path| path.tunnel.key);
        let mut claims: BTreeMap<PublicKey, Vec<&Path>> = BTreeMap::new();
        self.0.values().for_each(|path| claims.entry(path.tunnel.key).or_default().push(path));
        let moves = |paths: &[&Path]| paths.iter().any(|path| path.needs_new_endpoint);
        let peer = |paths: &[&Path]| DesiredPeer {
            endpoint: endpoint_to_try(paths),
            reset_endpoint: moves(paths),
            ..DesiredPeer::default()
        };
        let mut desired: BTreeMap<PublicKey, DesiredPeer> =
            claims.into_iter().map(|(key, paths)| (key, peer(&paths))).collect();
        for (range, path) in &mut self.0 {
            path.needs_new_endpoint = false;
            // A node that publishes another node's key gains nothing: its traffic goes to the key's owner.
            let carrier = relay.filter(|_| path.kind != PathKind::Direct).unwrap_or(path.tunnel.key);
            let ranges = peers.get(range).into_iter().flat_map(|(peer, _)| peer.ranges());
            desired.entry(carrier).or_default().ranges.extend(ranges);
        }
        (desired, next)
    }
}

/// The endpoint to try for a key that all of these nodes publish. Attempts rotate through them, so a copied key only
/// causes a delay. If a server publishes the key, other nodes are ignored.
fn endpoint_to_try(claims: &[&Path]) -> Option<SocketAddr> {
    let has_server = claims.iter().any(|path| path.tunnel.relays);
    let trusted: Vec<&&Path> = claims.iter().filter(|path| path.tunnel.relays == has_server).collect();
    let attempt = usize::try_from(claims.iter().map(|path| path.attempts).max()?).ok()?;
    let endpoints = &trusted.get(attempt % trusted.len())?.tunnel.endpoints;
    endpoints.get((attempt / trusted.len()).checked_rem(endpoints.len())?).copied()
}

/// Tests of path selection over simulated time.
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;
    use std::time::UNIX_EPOCH;

    use super::*;

    fn key(number: u8) -> PublicKey {
        PublicKey::new([number; 32])
    }

    /// Builds a peer. Peer 1 is a server.
    fn peer(number: u8) -> Peer {
        let tunnel = Tunnel {
            key: key(number),
            endpoints: [1, 2].map(|net| ([192, 0, net, number], 51820).into()).into(),
            relays: number == 1,
            by_relay: number != 1,
        };
        Peer {
            node_ip: Ipv4Addr::new(192, 0, 2, number).into(),
            pod_cidr: format!("10.42.{number}.0/24").parse().unwrap(),
            pod_cidr6: None,
            node_ip6: None,
            resolves: false,
            tunnel: Some(tunnel),
        }
    }

    /// A node whose checks are driven by the test. Handshake times are seconds since the start.
    struct Node {
        paths: Paths,
        start: Now,
    }

    impl Node {
        fn new() -> Self {
            let start =
                Now { up: Instant::now() + Duration::from_secs(1000), clock: UNIX_EPOCH + Duration::from_secs(1000) };
            Self { paths: Paths::default(), start }
        }

        /// Returns the peer that carries node 2's traffic, and the seconds until the next check. The server always
        /// responds.
        fn check(&mut self, second: u64, shaken: Option<u64>) -> (PublicKey, u64) {
            let since = Duration::from_secs(second);
            let now = Now { up: self.start.up + since, clock: self.start.clock + since };
            let known = |number, shaken: Option<u64>| KernelPeer {
                key: key(number),
                endpoint: None,
                handshake: shaken.map(|at| self.start.clock + Duration::from_secs(at)),
                ranges: BTreeSet::from([peer(number).pod_cidr]),
            };
            let known = [known(1, Some(second)), known(2, shaken)];
            let (wanted, next) = self.paths.evaluate(&[peer(1), peer(2)], &known, now);
            let range = peer(2).pod_cidr;
            let carrier = wanted.iter().find(|(_, peer)| peer.ranges.contains(&range)).unwrap();
            (*carrier.0, next.unwrap().duration_since(now.up).as_secs())
        }
    }

    #[test]
    fn unreachable_peer_is_relayed_and_other_endpoints_are_tried() {
        let mut node = Node::new();
        assert_eq!(node.check(0, None), (key(2), 15));
        assert_eq!(node.check(14, None), (key(2), 1));
        assert_eq!(node.check(15, None), (key(1), 60));
        let (wanted, _) = node.paths.evaluate(&[peer(1), peer(2)], &[], node.start);
        assert_eq!(wanted[&key(2)].endpoint, Some(([192, 0, 2, 2], 51820).into()));
    }

    #[test]
    fn silent_peer_is_relayed_when_session_expires() {
        let mut node = Node::new();
        assert_eq!(node.check(10, Some(5)).0, key(2));
        assert_eq!(node.check(184, Some(5)), (key(2), 1));
        assert_eq!(node.check(185, Some(5)).0, key(1));
    }

    #[test]
    fn both_ends_return_to_direct_path_together() {
        let (mut one, mut other) = (Node::new(), Node::new());
        for node in [&mut one, &mut other] {
            node.check(0, None);
            assert_eq!(node.check(15, None).0, key(1));
        }
        // The two nodes observe the handshake at second 40 at different times.
        assert_eq!(one.check(41, Some(40)).0, key(1));
        assert_eq!(other.check(75, Some(40)).0, key(1));
        for node in [&mut one, &mut other] {
            assert_eq!(node.check(129, Some(40)), (key(1), 1));
            assert_eq!(node.check(130, Some(40)).0, key(2));
        }
    }

    #[test]
    fn clock_step_does_not_disconnect_peers() {
        let mut node = Node::new();
        assert_eq!(node.check(10, Some(5)).0, key(2));
        // The machine booted in 1970 and then synced its clock, so the handshake appears decades old.
        node.start.clock += Duration::from_secs(1 << 30);
        let since = Duration::from_secs(130);
        let now = Now { up: node.start.up + since, clock: node.start.clock + since };
        let shaken = Some(UNIX_EPOCH + Duration::from_secs(1125));
        let known = KernelPeer { key: key(2), endpoint: None, handshake: shaken, ranges: BTreeSet::new() };
        node.paths.evaluate(&[peer(2)], &[known], now);
        assert!(node.paths.0.values().all(|path| path.is_alive(now.up) && path.kind == PathKind::Direct));
    }

    #[test]
    fn never_relays_servers_or_without_a_live_server() {
        let mut paths = Paths::default();
        let start = Now::read();
        let later = Now { up: start.up + Duration::from_secs(20), clock: start.clock };
        paths.evaluate(&[peer(1), peer(2)], &[], start);
        let (wanted, _) = paths.evaluate(&[peer(1), peer(2)], &[], later);
        for number in [1, 2] {
            assert!(wanted[&key(number)].ranges.contains(&peer(number).pod_cidr), "{number}");
        }
    }

    #[test]
    fn copied_key_does_not_steal_traffic() {
        let mut thief = peer(3);
        thief.tunnel.as_mut().unwrap().key = key(2);
        let (wanted, _) = Paths::default().evaluate(&[peer(2), thief], &[], Now::read());
        assert_eq!(wanted.len(), 1);
        assert_eq!(wanted[&key(2)].endpoint, peer(2).tunnel.unwrap().endpoints.first().copied());
    }

    #[test]
    fn copied_key_does_not_make_owner_unreachable() {
        // The impostor's CIDR sorts first.
        let thief = |owner: u8| {
            let mut thief = peer(0);
            thief.tunnel.as_mut().unwrap().key = key(owner);
            thief
        };
        let first = |number| peer(number).tunnel.unwrap().endpoints.first().copied();
        let (mut paths, start) = (Paths::default(), Now::read());
        let (wanted, _) = paths.evaluate(&[thief(1), peer(1)], &[], start);
        assert_eq!(wanted[&key(1)].endpoint, first(1), "a server is believed");
        let (mut paths, later) = (Paths::default(), Now { up: start.up + HANDSHAKE_TIMEOUT, ..start });
        paths.evaluate(&[thief(2), peer(2)], &[], start);
        let (wanted, _) = paths.evaluate(&[thief(2), peer(2)], &[], later);
        assert_eq!((wanted[&key(2)].endpoint, wanted[&key(2)].reset_endpoint), (first(2), true));
    }
}
