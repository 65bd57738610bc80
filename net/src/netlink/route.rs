//! Manages links, addresses, routes and neighbors with the `rtnetlink` crate. Changes use its builders; queries return
//! plain structs.

mod neighbour;
mod qdisc;
pub(crate) mod virtual_address;

pub(crate) use self::neighbour::Neighbour;

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, BridgeStpState, In6AddrGenMode, InfoData, InfoVeth, LinkAttribute,
    LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_packet_route::nsid::{NsidAttribute, NsidMessage};
pub(crate) use netlink_packet_route::route::RouteProtocol;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use nix::errno::Errno;
use rtnetlink::packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkMessage, NetlinkPayload,
};
use rtnetlink::sys::AsyncSocket as _;
use rtnetlink::{Handle, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::{Error, Result};

/// How often to retry a dump that was interrupted by a change.
const ATTEMPTS: usize = 10;
/// Timeout for each part of a response. Under memory pressure the kernel drops responses without saying which, and
/// waiting forever would block the whole network.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A builder for changes to an interface.
pub(crate) type Change = LinkMessageBuilder<LinkUnspec>;

/// An existing interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// For example `bridge` or `veth`. Empty for a physical device.
    pub(crate) kind: String,
    pub(crate) mac: Vec<u8>,
    pub(crate) alias: String,
    pub(crate) mtu: Option<u32>,
    /// The index of the bridge that this link is attached to.
    pub(crate) bridge: Option<u32>,
    /// The index of the veth peer, in the peer's namespace.
    pub(crate) peer: Option<u32>,
    pub(crate) is_up: bool,
}

impl Link {
    fn read(message: LinkMessage) -> Self {
        let is_up = message.header.flags.contains(LinkFlags::Up);
        let mut link = Self { index: message.header.index, is_up, ..Self::default() };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Address(mac) => link.mac = mac,
                LinkAttribute::IfAlias(alias) => link.alias = alias,
                LinkAttribute::Mtu(mtu) => link.mtu = Some(mtu),
                LinkAttribute::Controller(bridge) => link.bridge = Some(bridge),
                LinkAttribute::Link(peer) => link.peer = Some(peer),
                LinkAttribute::LinkInfo(all) => {
                    let kind = all.into_iter().find_map(|one| match one {
                        LinkInfo::Kind(kind) => Some(kind.to_string()),
                        _ => None,
                    });
                    link.kind = kind.unwrap_or_default();
                }
                _ => {}
            }
        }
        link
    }
}

/// A new bridge without STP or forwarding delay. It starts down.
pub(crate) fn bridge(name: &str) -> LinkMessageBuilder<LinkBridge> {
    LinkMessageBuilder::<LinkBridge>::new(name).stp_state(BridgeStpState::Disabled).forward_delay(0)
}

/// A veth pair. `peer` sets the other end's name and namespace.
pub(crate) fn pair(name: &str, peer: Change) -> LinkMessageBuilder<LinkVeth> {
    LinkVeth::new(name, "").set_info_data(InfoData::Veth(InfoVeth::Peer(peer.build())))
}

/// A route. Routes are written to the main table, but read from all tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RouteEntry {
    pub(crate) to: IpNet,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) interface: u32,
    /// The preferred source address.
    pub(crate) source: Option<IpAddr>,
    /// The route protocol, which identifies its creator.
    pub(crate) protocol: RouteProtocol,
    /// Treat the gateway as on-link, regardless of the interface's addresses.
    pub(crate) is_onlink: bool,
}

impl RouteEntry {
    pub(crate) fn new(to: impl Into<IpNet>, interface: u32) -> Self {
        let protocol = RouteProtocol::Boot;
        Self { to: to.into(), gateway: None, interface, source: None, protocol, is_onlink: false }
    }

    /// A default route through the gateway.
    pub(crate) fn default_via(gateway: IpAddr, interface: u32) -> Self {
        Self::new(default_destination(gateway.is_ipv4()), interface).via(gateway)
    }

    pub(crate) fn via(self, gateway: impl Into<IpAddr>) -> Self {
        Self { gateway: Some(gateway.into()), ..self }
    }

    pub(crate) fn with_source(self, source: impl Into<IpAddr>) -> Self {
        Self { source: Some(source.into()), ..self }
    }

    pub(crate) fn with_protocol(self, protocol: RouteProtocol) -> Self {
        Self { protocol, ..self }
    }

    pub(crate) fn onlink(self) -> Self {
        Self { is_onlink: true, ..self }
    }

    pub(crate) fn is_default(&self) -> bool {
        self.to.prefix_len() == 0
    }

    fn message(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family = family(self.to.addr());
        header.destination_prefix_length = self.to.prefix_len();
        header.table = RouteHeader::RT_TABLE_MAIN;
        header.protocol = self.protocol;
        header.scope = if self.gateway.is_some() { RouteScope::Universe } else { RouteScope::Link };
        header.kind = RouteType::Unicast;
        if self.is_onlink {
            header.flags = RouteFlags::Onlink;
        }
        let to = (!self.is_default()).then(|| RouteAttribute::Destination(self.to.network().into()));
        let gateway = self.gateway.map(|ip| RouteAttribute::Gateway(ip.into()));
        let source = self.source.map(|ip| RouteAttribute::PrefSource(ip.into()));
        message.attributes = [to, gateway, source].into_iter().flatten().collect();
        message.attributes.push(RouteAttribute::Oif(self.interface));
        message
    }

    /// `None` for a route without an interface, or with several.
    fn read(message: &RouteMessage) -> Option<Self> {
        let header = &message.header;
        let is_ipv4 = match header.address_family {
            AddressFamily::Inet => true,
            AddressFamily::Inet6 => false,
            _ => return None,
        };
        let (mut to, mut gateway, mut interface) = (default_destination(is_ipv4).addr(), None, None);
        for attribute in &message.attributes {
            match attribute {
                RouteAttribute::Destination(address) => to = ip(address)?,
                RouteAttribute::Gateway(address) => gateway = ip(address),
                RouteAttribute::Oif(index) => interface = Some(*index),
                _ => {}
            }
        }
        let to = IpNet::new(to, header.destination_prefix_length).ok()?;
        Some(Self { gateway, protocol: header.protocol, ..Self::new(to, interface?) })
    }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some((*ip).into()),
        RouteAddress::Inet6(ip) => Some((*ip).into()),
        _ => None,
    }
}

fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn default_destination(is_ipv4: bool) -> IpNet {
    if is_ipv4 { IpNet::V4(Default::default()) } else { IpNet::V6(Default::default()) }
}

const CREATE: u16 = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
const REPLACE: u16 = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;

/// An rtnetlink connection to a network namespace.
#[derive(Clone)]
pub(crate) struct RouteSocket {
    handle: Handle,
    /// Serializes dumps: the kernel rejects a second concurrent dump on one socket.
    listing: Arc<Mutex<()>>,
}

impl RouteSocket {
    /// Opens a socket in the calling thread's network namespace. Must be called within a tokio runtime.
    pub(crate) fn open() -> Result<Self> {
        let (mut connection, handle, _) = rtnetlink::new_connection()?;
        // Forward ACK and DONE messages, to tell a complete response from a lost one.
        connection.set_forward_ack(true);
        connection.set_forward_done(true);
        let socket = connection.socket_mut().socket_mut();
        // Request extended error messages, without a copy of the failed request.
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        // The task ends when the last handle is dropped.
        tokio::spawn(connection);
        Ok(Self { handle, listing: Arc::default() })
    }

    /// Sends a request and maps its responses through `take`.
    async fn request<T>(&self, message: Message, flags: u16, take: impl Fn(Message) -> Option<T>) -> Result<Vec<T>> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let is_list = flags & NLM_F_DUMP == NLM_F_DUMP;
        let _turn = if is_list { Some(self.listing.lock().await) } else { None };
        for _ in 0..ATTEMPTS {
            let mut responses = self.handle.clone().request(request.clone()).map_err(io::Error::other)?;
            let (mut taken, mut is_complete, mut is_interrupted) = (Vec::new(), false, false);
            while let Some(response) =
                timeout(RESPONSE_TIMEOUT, responses.next()).await.map_err(|_| Errno::ETIMEDOUT)?
            {
                is_interrupted |= response.header.flags & NLM_F_DUMP_INTR != 0;
                let (code, rest) = match response.payload {
                    NetlinkPayload::InnerMessage(message) => {
                        taken.extend(take(message));
                        continue;
                    }
                    NetlinkPayload::Error(error) => (error.code.map_or(0, |code| code.get()), error.header),
                    NetlinkPayload::Done(done) => (done.code, Vec::new()),
                    _ => continue,
                };
                match code {
                    0 => is_complete = true,
                    // An earlier dump was abandoned before its end.
                    code if is_list && code.abs() == Errno::EBUSY as i32 => {
                        is_complete = true;
                        is_interrupted = true;
                    }
                    code => return Err(Error::from_kernel(code, &rest)),
                }
            }
            if !is_complete {
                return Err(io::Error::other("no netlink response from the kernel").into());
            }
            if !is_interrupted {
                return Ok(taken);
            }
        }
        Err(Errno::EINTR.into())
    }

    async fn execute(&self, message: Message, flags: u16) -> Result<()> {
        self.request(message, flags, |_| None::<()>).await.map(drop)
    }

    async fn link_by(&self, message: LinkMessage) -> Result<Option<Link>> {
        match self.request(Message::GetLink(message), NLM_F_ACK, link).await {
            Ok(mut links) => match links.pop() {
                None => Err(io::Error::other("cannot parse the kernel's description of an interface").into()),
                one => Ok(one),
            },
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn link(&self, name: &str) -> Result<Option<Link>> {
        self.link_by(Change::new().name(name).build()).await
    }

    pub(crate) async fn link_at(&self, index: u32) -> Result<Option<Link>> {
        self.link_by(Change::new().index(index).build()).await
    }

    pub(crate) async fn links(&self) -> Result<Vec<Link>> {
        self.request(Message::GetLink(LinkMessage::default()), NLM_F_DUMP, link).await
    }

    pub(crate) async fn add_link<T>(&self, link: LinkMessageBuilder<T>) -> Result<()> {
        self.execute(Message::NewLink(link.build()), CREATE).await
    }

    pub(crate) async fn remove_link(&self, index: u32) -> Result<()> {
        self.execute(Message::DelLink(Change::new().index(index).build()), NLM_F_ACK).await
    }

    /// Succeeds if the interface does not exist.
    pub(crate) async fn remove_link_named(&self, name: &str) -> Result<()> {
        match self.execute(Message::DelLink(Change::new().name(name).build()), NLM_F_ACK).await {
            Err(error) if error.is_not_found() => Ok(()),
            other => other,
        }
    }

    pub(crate) async fn change(&self, index: u32, how: impl FnOnce(Change) -> Change) -> Result<()> {
        self.execute(Message::SetLink(how(Change::new().index(index)).build()), NLM_F_ACK).await
    }

    /// Sets hairpin mode on a bridge port.
    pub(crate) async fn set_hairpin(&self, port: u32, on: bool) -> Result<()> {
        self.execute(Message::NewLink(LinkBridgePort::new(port).hairpin(on).build()), NLM_F_ACK).await
    }

    /// Adds a static FDB entry for the MAC address and disables learning on the port.
    pub(crate) async fn pin_mac_to_port(&self, port: u32, mac: [u8; 6]) -> Result<()> {
        let entry = Neighbour { interface: port, ip: None, mac: mac.into() };
        self.execute(Message::NewNeighbour(entry.bridge_port_message()), REPLACE).await?;
        self.execute(Message::NewLink(LinkBridgePort::new(port).learning(false).build()), NLM_F_ACK).await
    }

    /// A bridge's MTU follows its ports until it is changed explicitly. If it is already right, change it and change it
    /// back.
    pub(crate) async fn pin_mtu(&self, bridge: u32, mtu: u32) -> Result<()> {
        const MIN_MTU: u32 = 68;
        if self.link_at(bridge).await?.and_then(|link| link.mtu) == Some(mtu) {
            let other = if mtu > MIN_MTU { mtu - 1 } else { mtu + 1 };
            self.change(bridge, |link| link.mtu(other)).await?;
        }
        self.change(bridge, |link| link.mtu(mtu)).await
    }

    /// Disables IPv6 link-local address generation.
    pub(crate) async fn disable_addr_gen(&self, index: u32) -> Result<()> {
        let mode = AfSpecUnspec::Inet6(vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)]);
        self.change(index, |link| link.append_extra_attribute(LinkAttribute::AfSpecUnspec(vec![mode]))).await
    }

    /// Sets values of `/proc/sys/net/ipv4/conf`, numbered as in linux/ip.h. The crate's own encoding omits zeros.
    pub(crate) async fn configure(&self, index: u32, settings: &[(u16, u32)]) -> Result<()> {
        const SETTINGS: u16 = 1;
        const LENGTH: u16 = 8;
        let one = |(kind, value): &(u16, u32)| {
            [&LENGTH.to_ne_bytes()[..], &kind.to_ne_bytes(), &value.to_ne_bytes()].concat()
        };
        let all = DefaultNla::new(SETTINGS, settings.iter().flat_map(one).collect());
        let all = AfSpecUnspec::Inet(vec![AfSpecInet::Other(all)]);
        self.change(index, |link| link.append_extra_attribute(LinkAttribute::AfSpecUnspec(vec![all]))).await
    }

    /// All addresses with their interface index and prefix length, except virtual IPs.
    pub(crate) async fn addresses(&self) -> Result<Vec<(u32, IpNet)>> {
        let read = |message| match message {
            Message::NewAddress(message) if !virtual_address::is_virtual(&message) => address(&message),
            _ => None,
        };
        self.request(Message::GetAddress(AddressMessage::default()), NLM_F_DUMP, read).await
    }

    /// `skip_dad` disables IPv6 duplicate address detection.
    pub(crate) async fn add_address(&self, index: u32, address: IpNet, skip_dad: bool) -> Result<()> {
        let mut message = address_message(index, address);
        if skip_dad && address.addr().is_ipv6() {
            message.attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
        }
        self.execute(Message::NewAddress(message), CREATE).await
    }

    pub(crate) async fn remove_address(&self, index: u32, address: IpNet) -> Result<()> {
        self.execute(Message::DelAddress(address_message(index, address)), NLM_F_ACK).await
    }

    pub(crate) async fn routes(&self) -> Result<Vec<RouteEntry>> {
        let read = |message| if let Message::NewRoute(message) = message { RouteEntry::read(&message) } else { None };
        self.request(Message::GetRoute(RouteMessage::default()), NLM_F_DUMP, read).await
    }

    /// The route that the kernel selects for `ip`, if any.
    pub(crate) async fn route_to(&self, ip: IpAddr) -> Option<RouteEntry> {
        let mut message = RouteMessage::default();
        message.header.address_family = family(ip);
        message.header.destination_prefix_length = if ip.is_ipv4() { 32 } else { 128 };
        message.attributes = vec![RouteAttribute::Destination(ip.into())];
        let read = |message| if let Message::NewRoute(message) = message { RouteEntry::read(&message) } else { None };
        self.request(Message::GetRoute(message), NLM_F_ACK, read).await.ok()?.pop()
    }

    pub(crate) async fn add_route(&self, entry: RouteEntry) -> Result<()> {
        self.execute(Message::NewRoute(entry.message()), CREATE).await
    }

    pub(crate) async fn replace_route(&self, entry: RouteEntry) -> Result<()> {
        self.execute(Message::NewRoute(entry.message()), REPLACE).await
    }

    /// Succeeds if the route does not exist.
    pub(crate) async fn remove_route(&self, entry: RouteEntry) -> Result<()> {
        match self.execute(Message::DelRoute(entry.message()), NLM_F_ACK).await {
            Err(error) if error.is(Errno::ESRCH) || error.is_not_found() => Ok(()),
            other => other,
        }
    }

    /// An interface's neighbor entries in both families.
    pub(crate) async fn neighbours(&self, interface: u32) -> Result<Vec<Neighbour>> {
        self.neighbours_of(NeighbourMessage::default(), interface).await
    }

    /// An interface's FDB entries.
    pub(crate) async fn forwarding(&self, interface: u32) -> Result<Vec<Neighbour>> {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        self.neighbours_of(message, interface).await
    }

    async fn neighbours_of(&self, message: NeighbourMessage, interface: u32) -> Result<Vec<Neighbour>> {
        let read = |message| match message {
            Message::NewNeighbour(message) if message.header.ifindex == interface => Some(Neighbour::read(message)),
            _ => None,
        };
        self.request(Message::GetNeighbour(message), NLM_F_DUMP, read).await
    }

    pub(crate) async fn replace_neighbour(&self, neighbour: &Neighbour) -> Result<()> {
        self.execute(Message::NewNeighbour(neighbour.neighbour_message()), REPLACE).await
    }

    pub(crate) async fn remove_neighbour(&self, neighbour: &Neighbour) -> Result<()> {
        self.execute(Message::DelNeighbour(neighbour.neighbour_message()), NLM_F_ACK).await
    }

    pub(crate) async fn replace_forwarding(&self, entry: &Neighbour) -> Result<()> {
        self.execute(Message::NewNeighbour(entry.fdb_message()), REPLACE).await
    }

    pub(crate) async fn remove_forwarding(&self, entry: &Neighbour) -> Result<()> {
        self.execute(Message::DelNeighbour(entry.fdb_message()), NLM_F_ACK).await
    }

    /// Whether the namespace has an ID here, which means that an interface links to it.
    pub(crate) async fn has_namespace_id(&self, namespace: &File) -> Result<bool> {
        let fd = u32::try_from(namespace.as_raw_fd()).map_err(io::Error::other)?;
        let mut message = NsidMessage::default();
        message.attributes = vec![NsidAttribute::Fd(fd)];
        let read = |message| if let Message::NewNsId(message) = message { Some(message.attributes) } else { None };
        let responses = self.request(Message::GetNsId(message), NLM_F_ACK, read).await?;
        Ok(responses.into_iter().flatten().any(|one| matches!(one, NsidAttribute::Id(number) if number >= 0)))
    }
}

fn link(message: Message) -> Option<Link> {
    if let Message::NewLink(message) = message { Some(Link::read(message)) } else { None }
}

/// Prefers `IFA_LOCAL`, which differs from `IFA_ADDRESS` on point-to-point links.
fn address(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let (mut own, mut other) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => own = Some(*ip),
            AddressAttribute::Address(ip) => other = Some(*ip),
            _ => {}
        }
    }
    Some((message.header.index, IpNet::new(own.or(other)?, message.header.prefix_len).ok()?))
}

fn address_message(index: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    message.header.family = family(address.addr());
    message.header.prefix_len = address.prefix_len();
    message.attributes = vec![AddressAttribute::Local(address.addr()), AddressAttribute::Address(address.addr())];
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_dumps_all_succeed() {
        let route = RouteSocket::open().unwrap();
        let asked = (0..50).map(|_| async {
            route.links().await?;
            route.routes().await.map(drop)
        });
        for list in futures::future::join_all(asked).await {
            list.unwrap();
        }
    }
}
