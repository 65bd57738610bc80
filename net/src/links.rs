//! Manages interfaces, addresses and routes: the bridge, the pods' veth pairs and the overlay.
//!
//! Each step compares first and changes only what differs, so restarting rk loses no packets. Pods have a /32 address
//! and reach everything, including each other, through the bridge's address. All their packets are therefore routed by
//! the node, and conntrack sees both directions. Services between pods on one node thus work regardless of
//! `bridge-nf-call-iptables`, which rk does not change.

pub(crate) mod bridge;
pub(crate) mod dummy_interface;
pub(crate) mod ipv6;
pub(crate) mod overlay;
pub(crate) mod pod;
pub(crate) mod uplink;
pub(crate) mod wireguard;

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::config::{Backend, NetConfig};
use crate::error::NetError;
use crate::netlink::route::{Link, RouteProtocol};
use crate::netlink::{self, RouteSocket};

/// The route protocol that marks rk's routes, so that no other route is ever removed.
pub(crate) const ROUTE_OWNER: RouteProtocol = RouteProtocol::Other(82);

/// IPv4 interface settings, numbered as in linux/ip.h.
const SEND_REDIRECTS: u16 = 6;
const ROUTE_LOCALNET: u16 = 26;

/// VXLAN's outer headers: 14 Ethernet (inner), 20 IPv4, 8 UDP, 8 VXLAN.
const VXLAN_OVERHEAD: u32 = 50;
/// How much longer the IPv6 header is than the IPv4 header.
const IPV6_EXTRA_OVERHEAD: u32 = 20;

/// The overlay's encapsulation overhead in bytes.
pub(crate) fn overhead(config: &NetConfig) -> u32 {
    match config.backend {
        Backend::Vxlan | Backend::HostGw if config.ipv6_alone => VXLAN_OVERHEAD + IPV6_EXTRA_OVERHEAD,
        Backend::Vxlan | Backend::HostGw => VXLAN_OVERHEAD,
        Backend::Wireguard => wireguard::OVERHEAD,
    }
}

/// A locally administered MAC address derived from an IP. It is unique in the cluster and never needs to be learned.
pub(crate) fn mac_of(ip: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = ip.octets();
    [0x0a, 0x58, a, b, c, d]
}

/// A node's MAC address on the overlay. For IPv6, it uses 40 bits of the address's hash.
pub fn mac_of_node(ip: IpAddr) -> [u8; 6] {
    match ip {
        IpAddr::V4(ip) => mac_of(ip),
        IpAddr::V6(ip) => {
            let bits = (hash(ip.octets()) & 0x00ff_ffff_ffff) | 0x0a00_0000_0000;
            let [_, _, mac @ ..] = bits.to_be_bytes();
            mac
        }
    }
}

/// The overlay MAC address of a node that cannot use [`mac_of_node`]. The first byte keeps the two kinds apart.
pub(crate) fn mac_of_pod_cidr(cidr: IpNet) -> [u8; 6] {
    let mut mac = mac_of_node(cidr.network());
    mac[0] = 0x0e;
    mac
}

/// FNV-1a.
pub(crate) fn hash(bytes: impl IntoIterator<Item = u8>) -> u64 {
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, mix)
}

/// Adds the attempted operation to a netlink error.
pub(crate) trait NetlinkContext<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, NetError>;
}

impl<T> NetlinkContext<T> for netlink::Result<T> {
    fn doing(self, what: impl FnOnce() -> String) -> Result<T, NetError> {
        self.map_err(|source| NetError::Netlink { doing: what(), source })
    }
}

/// Looks up an interface, and fails if it is not of the kind that rk would create.
pub(crate) async fn own_link(route: &RouteSocket, name: &str, kind: &'static str) -> Result<Option<Link>, NetError> {
    let link = route.link(name).await.doing(|| format!("look up interface {name}"))?;
    match link {
        Some(link) if link.kind != kind => Err(NetError::ForeignLink { name: name.to_owned(), wanted: kind }),
        other => Ok(other),
    }
}

/// The index of an interface that was just created.
pub(crate) async fn index_of(route: &RouteSocket, name: &str) -> Result<u32, NetError> {
    let link = route.link(name).await.doing(|| format!("look up interface {name}"))?;
    link.map(|link| link.index).ok_or_else(|| NetError::LinkGone { name: name.to_owned() })
}

/// Removes an interface left by an earlier run of rk, if it matches the predicate.
pub(crate) async fn remove(route: &RouteSocket, name: &str, predicate: impl Fn(&Link) -> bool) -> Result<(), NetError> {
    let doing = || format!("remove interface {name}");
    match route.link(name).await.doing(doing)?.filter(predicate) {
        Some(link) => route.remove_link(link.index).await.doing(doing),
        None => Ok(()),
    }
}

/// Makes `ip/prefix` the interface's only address in its family, apart from IPv6 link-local addresses.
pub(crate) async fn set_address(
    route: &RouteSocket,
    index: u32,
    ip: impl Into<IpAddr>,
    prefix: u8,
) -> Result<(), NetError> {
    let ip: IpAddr = ip.into();
    let addresses = route.addresses().await.doing(|| "list addresses".into())?;
    let mut present = false;
    for (_, address) in addresses.iter().filter(|(of, _)| *of == index) {
        let current = address.addr();
        let is_link_local = matches!(current, IpAddr::V6(ip) if ip.is_unicast_link_local());
        if current.is_ipv4() != ip.is_ipv4() || is_link_local {
            continue;
        }
        if current == ip && address.prefix_len() == prefix {
            present = true;
        } else {
            route.remove_address(index, *address).await.doing(|| format!("remove address {current}"))?;
        }
    }
    if present {
        return Ok(());
    }
    let address = IpNet::new_assert(ip, prefix);
    match route.add_address(index, address, true).await {
        Err(error) if error.is_already_exists() => Ok(()),
        other => other.doing(|| format!("add address {address}")),
    }
}

/// Brings up the loopback interface, which is down in a new namespace.
pub(crate) async fn raise_loopback(route: &RouteSocket) -> netlink::Result<()> {
    match route.link("lo").await? {
        Some(link) => route.change(link.index, |link| link.up()).await,
        None => Ok(()),
    }
}
