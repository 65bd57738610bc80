//! Detects dead nodes with authenticated UDP probes, without a control plane. `detector` decides, and this module does
//! the I/O. For the design, see docs/internals/design/high-availability.md#peer-failure-detection.
//!
//! Pods keep running while rk is stopped, frozen or overloaded. So before a peer is marked as dead, its kernel is
//! probed with a TCP connection attempt to the same port. A reset proves that the machine is up.

pub(crate) mod fuzz;

mod detector;
mod key;
mod message;
#[cfg(test)]
mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use nix::sys::socket::{setsockopt, sockopt};
use ring::hmac;
use socket2::SockRef;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use self::detector::{Action, Detector};
pub use self::key::ProbeKey;
use self::message::{Message, NodeId};

/// The port of probes, for both UDP and TCP.
pub const PROBE_PORT: u16 = 8473;
const KERNEL_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Each kernel probe holds a file descriptor.
const MAX_KERNEL_PROBES: usize = 2048;
/// The limit of each socket buffer. Packets to dead peers stay in the send buffer while the kernel waits for ARP.
const SOCKET_BUFFER_BYTES: usize = 2 << 20;

/// A peer to probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    pub name: String,
    pub address: SocketAddr,
    /// The peer's [`ProbeKey::public_key`].
    pub public_key: [u8; 32],
}

struct KeyedTarget {
    target: ProbeTarget,
    key: hmac::Key,
}

/// Probes peers and responds to their probes, while [`Prober::changed`] is being awaited.
pub struct Prober {
    socket: UdpSocket,
    address: SocketAddr,
    own: NodeId,
    key: ProbeKey,
    targets: BTreeMap<NodeId, KeyedTarget>,
    detector: Detector,
    started: Instant,
    /// Each yields its peer if the kernel responded.
    kernel_probes: FuturesUnordered<BoxFuture<'static, Option<NodeId>>>,
}

impl Prober {
    /// Opens the socket of the node `name`.
    pub fn bind(address: SocketAddr, name: &str, key: ProbeKey) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind(address)?;
        socket.set_nonblocking(true)?;
        let send = setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES);
        if let Err(error) = send.and_then(|()| setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES)) {
            debug!(%error, "cannot enlarge the buffers of the probe socket");
        }
        let own = NodeId::from_name(name);
        Ok(Self {
            address: socket.local_addr()?,
            socket: UdpSocket::from_std(socket)?,
            own,
            key,
            targets: BTreeMap::new(),
            detector: Detector::new(own, rand::random()),
            started: Instant::now(),
            kernel_probes: FuturesUnordered::new(),
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the peers. A peer that is new, or has a new key or address, starts as dead if `dead` has its name.
    pub fn set_targets(&mut self, targets: impl IntoIterator<Item = ProbeTarget>, dead: &BTreeSet<String>) {
        let mut desired: BTreeMap<NodeId, ProbeTarget> =
            targets.into_iter().map(|target| (NodeId::from_name(&target.name), target)).collect();
        self.targets.retain(|peer, known| {
            let is_unchanged = desired.get(peer) == Some(&known.target);
            if is_unchanged {
                desired.remove(peer);
            } else {
                self.detector.remove(*peer);
            }
            is_unchanged
        });
        for (peer, target) in desired {
            if let Some(key) = self.key.shared_key(self.own, peer, target.public_key) {
                self.detector.add(peer, dead.contains(&target.name), self.started.elapsed());
                self.targets.insert(peer, KeyedTarget { target, key });
            }
        }
    }

    /// The names of the dead peers.
    pub fn dead(&self) -> BTreeSet<String> {
        let targets = self.detector.dead().iter().filter_map(|peer| self.targets.get(peer));
        targets.map(|known| known.target.name.clone()).collect()
    }

    /// Whether any peer has responded, which proves that no firewall blocks all probes.
    pub fn has_received_ack(&self) -> bool {
        self.detector.has_received_ack()
    }

    /// Runs the protocol until the result of [`Prober::dead`] or [`Prober::has_received_ack`] changes. Cancel-safe.
    pub async fn changed(&mut self) {
        // With one more byte, a packet that is too long fails authentication.
        let mut packet = [0; message::LENGTH + 1];
        while !self.perform_actions() {
            let next_tick = self.detector.next_tick().map(|at| self.started + at);
            tokio::select! {
                () = sleep_until(next_tick.unwrap_or(self.started)), if next_tick.is_some() => {
                    self.detector.tick(self.started.elapsed());
                }
                received = self.socket.recv(&mut packet) => {
                    let key_of = |peer| self.targets.get(&peer).map(|known| &known.key);
                    if let Some(message) = received.ok().and_then(|length| Message::decode(&packet[..length], key_of)) {
                        self.detector.receive(message, self.started.elapsed());
                    }
                }
                Some(responded) = self.kernel_probes.next() => if let Some(peer) = responded {
                    self.detector.kernel_responded(peer, self.started.elapsed());
                },
            }
        }
    }

    /// Returns whether the detector reported a change.
    fn perform_actions(&mut self) -> bool {
        let mut changed = false;
        for action in self.detector.take_actions() {
            match action {
                Action::Send(peer, message) => self.send(peer, &message),
                Action::ProbeKernel(peer) => self.probe_kernel(peer),
                Action::Changed => changed = true,
            }
        }
        changed
    }

    /// Sends to the peer's published address, never to the source of a packet. An error counts as packet loss.
    fn send(&self, peer: NodeId, message: &Message) {
        if let Some(KeyedTarget { target, key }) = self.targets.get(&peer)
            && let Err(error) = SockRef::from(&self.socket).send_to(&message.encode(key), &target.address.into())
        {
            tracing::trace!(node = %target.name, %error, "cannot send a probe");
        }
    }

    fn probe_kernel(&mut self, peer: NodeId) {
        let Some(known) = self.targets.get(&peer).filter(|_| self.kernel_probes.len() < MAX_KERNEL_PROBES) else {
            return;
        };
        let attempt = connect(SocketAddr::new(self.address.ip(), 0), known.target.address);
        self.kernel_probes.push(Box::pin(async move {
            let error = timeout(KERNEL_PROBE_TIMEOUT, attempt).await.ok()?.err();
            error.is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused).then_some(peer)
        }));
    }
}

async fn connect(from: SocketAddr, to: SocketAddr) -> io::Result<()> {
    let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(from)?;
    socket.connect(to).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prober(name: &str) -> (Prober, ProbeTarget) {
        let directory = tempfile::tempdir().unwrap();
        let key = ProbeKey::open(&directory.path().join("key")).unwrap();
        let public_key = key.public_key();
        let prober = Prober::bind(([127, 0, 0, 1], 0).into(), name, key).unwrap();
        let target = ProbeTarget { name: name.to_owned(), address: prober.address(), public_key };
        (prober, target)
    }

    #[tokio::test]
    async fn peer_that_starts_as_dead_recovers_by_responding() {
        let ((mut a, to_a), (mut b, to_b)) = (prober("a"), prober("b"));
        let dead = BTreeSet::from(["b".to_owned()]);
        a.set_targets([to_b.clone()], &dead);
        b.set_targets([to_a], &BTreeSet::new());
        a.set_targets([to_b], &BTreeSet::new());
        assert_eq!(a.dead(), dead, "an unchanged peer keeps its state");
        let recovery = async {
            while !a.dead().is_empty() {
                tokio::select! {
                    () = a.changed() => {}
                    () = b.changed() => {}
                }
            }
        };
        timeout(Duration::from_secs(25), recovery).await.unwrap();
        assert!(a.has_received_ack() && b.has_received_ack());
    }
}
