//! Layer 2 announcement of load balancer IPs. The host answers ARP and NDP requests for IPs that are not assigned to
//! any interface, and the Service rules forward the traffic. One host at a time announces each IP.
//!
//! `failover` decides which IPs to announce, `frame` and `ndp` encode the packets, and each IP family has one raw
//! socket.
//!
//! The primary host announces an IP. The standby host probes it several times a second and takes over when it gets
//! no reply. It yields when it sees another host's announcement. Without IPs, no socket is read and no timer runs.

pub(crate) mod fuzz;

mod failover;
mod frame;
mod local_subnets;
mod ndp;
pub(crate) mod virtual_ip;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram as StdDatagram;
use std::time::Duration;

use nix::sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockType, recvfrom, sendto};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Protocol, Type};
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info, warn};

use self::failover::{FailoverAction, FailoverState, Observation};
use self::frame::{Message, NeighborProtocol, ZERO_MAC};
use self::local_subnets::LocalSubnets;
use crate::family::Address;
use crate::route_monitor::Changes;

/// The two basic values of [`AnnouncerRole`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The primary: always announces the IP.
    First,
    /// The standby: announces the IP only while no other host does.
    Deputy,
}

/// A host's role in announcing an IP. All roles but the primary yield to any other host that announces the IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AnnouncerRole {
    /// Always announces the IP.
    Primary,
    /// Takes over if no host replies for a second.
    Standby,
    /// A standby whose predecessors are already known to be dead, so it takes over sooner.
    Successor,
    /// A successor that reaches no other node. It is either the last one or disconnected, and cannot tell which. So it
    /// checks that no other host announces the IP before each reply.
    Isolated,
}

impl From<Role> for AnnouncerRole {
    fn from(role: Role) -> Self {
        match role {
            Role::First => Self::Primary,
            Role::Deputy => Self::Standby,
        }
    }
}

type DesiredRoles<A> = BTreeMap<A, AnnouncerRole>;

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Announces IPs until it is dropped.
#[derive(Debug)]
pub struct Announcer {
    ipv4: watch::Sender<DesiredRoles<Ipv4Addr>>,
    ipv6: watch::Sender<DesiredRoles<Ipv6Addr>>,
}

impl Announcer {
    /// Must be called within a tokio runtime whose threads are in the host's network namespace.
    pub fn start() -> Self {
        Self { ipv4: start(None), ipv6: start(None) }
    }

    /// Like [`Announcer::start`], for a process without `CAP_NET_RAW`. The sockets come from
    /// [`Announcer::arp_socket`] and [`Announcer::ndp_socket`].
    pub fn with_sockets(arp: OwnedFd, ndp: OwnedFd) -> Self {
        Self { ipv4: start(Some(arp)), ipv6: start(Some(ndp)) }
    }

    pub fn arp_socket() -> io::Result<OwnedFd> {
        packet_socket::<Ipv4Addr>()
    }

    pub fn ndp_socket() -> io::Result<OwnedFd> {
        packet_socket::<Ipv6Addr>()
    }

    /// Like [`Announcer::set_roles`], with only the basic roles.
    pub fn set(&self, desired: &BTreeMap<IpAddr, Role>) {
        self.set_roles(&desired.iter().map(|(ip, role)| (*ip, AnnouncerRole::from(*role))).collect());
    }

    /// Replaces the set of IPs to announce.
    pub fn set_roles(&self, desired: &BTreeMap<IpAddr, AnnouncerRole>) {
        publish(&self.ipv4, desired);
        publish(&self.ipv6, desired);
    }
}

/// Without `socket`, one is opened while there are IPs to announce.
fn start<A: NeighborProtocol>(socket: Option<OwnedFd>) -> watch::Sender<DesiredRoles<A>> {
    let (desired, changes) = watch::channel(DesiredRoles::new());
    tokio::spawn(run(changes, socket));
    desired
}

fn publish<A: Address>(to: &watch::Sender<DesiredRoles<A>>, desired: &BTreeMap<IpAddr, AnnouncerRole>) {
    let desired: DesiredRoles<A> = desired.iter().filter_map(|(ip, role)| Some((A::of(*ip)?, *role))).collect();
    to.send_if_modified(|known| {
        let differs = *known != desired;
        *known = desired;
        differs
    });
}

async fn run<A: NeighborProtocol>(mut desired: watch::Receiver<DesiredRoles<A>>, socket: Option<OwnedFd>) {
    loop {
        let is_requested = desired.wait_for(|all| !all.is_empty()).await.is_ok();
        if !is_requested || desired.has_changed().is_err() {
            return;
        }
        if let Err(error) = announce(&mut desired, socket.as_ref()).await {
            warn!(%error, "cannot announce load balancer IPs; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Announces IPs until none are left.
async fn announce<A: NeighborProtocol>(
    desired: &mut watch::Receiver<DesiredRoles<A>>,
    socket: Option<&OwnedFd>,
) -> io::Result<()> {
    let changes = Changes::watch()?;
    let socket = socket.map_or_else(packet_socket::<A>, OwnedFd::try_clone)?;
    let (socket, failover, subnets) =
        (Socket::new(socket)?, FailoverState::new(Instant::now()), LocalSubnets::discover()?);
    let mut responder = Responder { socket, failover, subnets, _groups: None };
    let mut all = desired.borrow_and_update().clone();
    while !all.is_empty() {
        responder.set_desired(&all)?;
        // The desired IPs and the local subnets do not change within this loop.
        let event = loop {
            match next(desired, &changes, &responder).await? {
                Event::Received(received) => responder.handle_message(&received),
                Event::Tick => responder.run_tick(),
                other => break other,
            }
        };
        match event {
            Event::Ended => return Ok(()),
            Event::NetworkChanged => responder.subnets = LocalSubnets::discover()?,
            _ => all = desired.borrow_and_update().clone(),
        }
    }
    Ok(())
}

enum Event<A> {
    DesiredChanged,
    /// The `Announcer` was dropped.
    Ended,
    /// The host's addresses or routes may have changed.
    NetworkChanged,
    Received(ReceivedMessage<A>),
    Tick,
}

async fn next<A: NeighborProtocol>(
    desired: &mut watch::Receiver<DesiredRoles<A>>,
    changes: &Changes,
    responder: &Responder<A>,
) -> io::Result<Event<A>> {
    let next_tick = responder.failover.next_tick();
    tokio::select! {
        changed = desired.changed() => Ok(if changed.is_ok() { Event::DesiredChanged } else { Event::Ended }),
        moved = changes.next() => moved.map(|()| Event::NetworkChanged),
        received = responder.socket.receive::<A>() => received.map(Event::Received),
        () = sleep_until(next_tick.unwrap_or_else(Instant::now)), if next_tick.is_some() => Ok(Event::Tick),
    }
}

/// A message and its ingress interface, if the kernel reports one.
struct ReceivedMessage<A> {
    message: Message<A>,
    interface: Option<usize>,
    /// Whether the frame was sent to only one host.
    is_unicast: bool,
}

impl<A: Address> ReceivedMessage<A> {
    fn observation(&self) -> Observation {
        let Message { is_request, sender, target } = self.message;
        match (self.is_unicast, is_request && sender.1 == target) {
            (false, _) => Observation::Broadcast,
            (true, false) => Observation::Reply,
            (true, true) => Observation::HandOver,
        }
    }
}

/// The lowest bit of the destination MAC address is set for multicast and broadcast.
fn is_unicast(frame: &[u8]) -> bool {
    frame.first().is_some_and(|byte| byte & 1 == 0)
}

struct Responder<A> {
    socket: Socket,
    failover: FailoverState<A>,
    subnets: LocalSubnets<A>,
    /// Holds the multicast group memberships through which requests for the IPs reach this host.
    _groups: Option<socket2::Socket>,
}

impl<A: NeighborProtocol> Responder<A> {
    fn set_desired(&mut self, desired: &DesiredRoles<A>) -> io::Result<()> {
        for ip in desired.keys().filter(|ip| self.subnets.containing(**ip).is_none()) {
            debug!(%ip, "no interface of this host is in the subnet of the load balancer IP");
        }
        // A host outside the subnet can neither reply nor see other hosts' replies.
        let requested = desired.keys().filter_map(|ip| Some((*ip, self.subnets.containing(*ip)?.link.ifindex())));
        self._groups = A::join(&requested.collect::<Vec<_>>())?;
        let near = desired.iter().filter(|(ip, _)| self.subnets.containing(**ip).is_some());
        let actions = self.failover.set(near.map(|(ip, role)| (*ip, *role)).collect());
        self.perform(actions);
        Ok(())
    }

    fn run_tick(&mut self) {
        let actions = self.failover.tick(Instant::now());
        self.perform(actions);
    }

    fn perform(&self, actions: impl IntoIterator<Item = FailoverAction<A>>) {
        for action in actions {
            let ip = action.ip();
            let Some(subnet) = self.subnets.containing(ip) else { continue };
            let (own, send) = ((subnet.mac, ip), |frame: Vec<u8>| self.socket.send(&frame, &subnet.link));
            match action {
                FailoverAction::TakeOver(_) => {
                    info!(%ip, interface = %subnet.name, "this node is now announcing a load balancer IP");
                }
                FailoverAction::Announce(_) => A::announcements(own).into_iter().for_each(send),
                FailoverAction::Probe(_, to) => send(A::request(to, (subnet.mac, subnet.ip), ip)),
                FailoverAction::Reply(_, to) => send(A::reply(own, to)),
                // A gratuitous request to only that host. Older versions take it for an announcement, which a primary
                // also answers with its own.
                FailoverAction::HandOver(_, to) => send(A::request(Some(to), own, ip)),
            }
        }
    }

    fn handle_message(&mut self, received: &ReceivedMessage<A>) {
        let Message { is_request, sender, target } = received.message;
        let is_here = |place: &local_subnets::LocalSubnet<A>| {
            received.interface.is_none_or(|index| index == place.link.ifindex())
        };
        if let Some(place) = self.subnets.containing(sender.1).filter(|place| is_here(place))
            && sender.0 != place.mac
            && sender.0 != ZERO_MAC
        {
            let action = self.failover.observe(sender.1, sender.0, received.observation());
            self.perform(action);
        }
        if is_request && sender.1 != target && self.subnets.containing(target).is_some_and(is_here) {
            let action = self.failover.request(target, sender, Instant::now());
            self.perform(action);
        }
    }
}

/// A packet socket that receives one IP family's messages on all interfaces, because binding it to one interface
/// differs between kernel versions.
///
/// It is wrapped in `UnixDatagram` because tokio treats all datagram sockets alike.
struct Socket(UnixDatagram);

fn packet_socket<A: NeighborProtocol>() -> io::Result<OwnedFd> {
    let (domain, kind) = (Domain::from(AddressFamily::Packet as i32), Type::from(SockType::Raw as i32));
    let socket = socket2::Socket::new(domain, kind, Some(Protocol::from(i32::from(A::ETHER_TYPE.to_be()))))?;
    if !A::FILTER.is_empty() {
        socket.attach_filter(A::FILTER)?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

impl Socket {
    fn new(socket: OwnedFd) -> io::Result<Self> {
        UnixDatagram::from_std(StdDatagram::from(socket)).map(Self)
    }

    /// Returns the next valid message. Cancel safe.
    async fn receive<A: NeighborProtocol>(&self) -> io::Result<ReceivedMessage<A>> {
        let mut buffer = [0; 256];
        loop {
            let receive = || recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut buffer).map_err(io::Error::from);
            let (length, from) = self.0.async_io(Interest::READABLE, receive).await?;
            if let Some(message) = buffer.get(..length).and_then(A::parse) {
                let interface = from.map(|from| from.ifindex());
                return Ok(ReceivedMessage { message, interface, is_unicast: is_unicast(&buffer) });
            }
        }
    }

    /// Best effort: lost frames are sent again later.
    fn send(&self, frame: &[u8], by: &LinkAddr) {
        if let Err(error) = sendto(self.0.as_raw_fd(), frame, by, MsgFlags::MSG_DONTWAIT) {
            debug!(%error, "cannot send ARP or NDP packet");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_observations<A: NeighborProtocol>(ip: A, prober: A) {
        let (own, other) = (([2, 0, 0, 0, 0, 1], ip), [2, 0, 0, 0, 0, 2]);
        let observe = |frame: Vec<u8>| {
            let message = A::parse(&frame).unwrap();
            assert!(message.sender == own);
            ReceivedMessage { message, interface: None, is_unicast: is_unicast(&frame) }.observation()
        };
        assert!(A::announcements(own).into_iter().all(|frame| observe(frame) == Observation::Broadcast));
        assert_eq!(observe(A::reply(own, (other, prober))), Observation::Reply);
        assert_eq!(observe(A::request(Some(other), own, ip)), Observation::HandOver);
    }

    #[test]
    fn distinguishes_announcements_replies_and_handovers() {
        check_observations(Ipv4Addr::new(192, 0, 2, 50), Ipv4Addr::new(192, 0, 2, 2));
        check_observations::<Ipv6Addr>("2001:db8::50".parse().unwrap(), "2001:db8::2".parse().unwrap());
    }
}
