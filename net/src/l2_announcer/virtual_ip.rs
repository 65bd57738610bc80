//! A virtual IP that moves between hosts. Unlike a load balancer IP, it is assigned to an interface, so local sockets
//! receive its traffic and the kernel answers ARP and NDP requests. The caller decides which host holds it.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::AsRawFd as _;

use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockType, sendto};
use socket2::{Domain, Socket, Type};

use super::frame::NeighborProtocol;
use super::local_subnets::{self, LocalSubnets};
use crate::netlink::route::virtual_address::{IPV6_FLAGS, LABEL_SUFFIX};
use crate::netlink::{self, RouteSocket};

const IF_INET6_PATH: &str = "/proc/thread-self/net/if_inet6";

#[derive(Debug, thiserror::Error)]
pub enum VirtualIpError {
    #[error("this host already has that address: use a free address")]
    AlreadyAssigned,
    #[error("the address is not in the subnet of any Ethernet interface of this host")]
    NoSubnet,
    #[error("that is the network or broadcast address of {0}: use a host address")]
    NotAHost(IpNet),
    #[error("cannot list the network interfaces")]
    Interfaces(#[source] io::Error),
    #[error("cannot open a socket for ARP and NDP announcements")]
    Socket(#[source] io::Error),
    #[error("cannot change the interface's addresses")]
    Netlink(#[from] netlink::Error),
}

/// The means to hold and announce a virtual IP on this host.
pub struct VirtualIp {
    ip: IpAddr,
    interface: Interface,
    route: RouteSocket,
    socket: Socket,
}

/// The interface whose subnet contains a virtual IP.
struct Interface {
    name: String,
    index: u32,
    link: LinkAddr,
    announcements: Vec<Vec<u8>>,
}

impl VirtualIp {
    /// Checks that this host can hold `ip`.
    pub fn check(ip: IpAddr) -> Result<(), VirtualIpError> {
        find_interface(ip).map(drop)
    }

    /// Selects the interface, but does not assign the address. Must be called within a tokio runtime.
    pub fn open(ip: IpAddr) -> Result<Self, VirtualIpError> {
        let interface = find_interface(ip)?;
        // Without a protocol, the socket receives nothing.
        let (domain, kind) = (Domain::from(AddressFamily::Packet as i32), Type::from(SockType::Raw as i32));
        let socket = Socket::new(domain, kind, None).map_err(VirtualIpError::Socket)?;
        Ok(Self { ip, interface, route: RouteSocket::open()?, socket })
    }

    pub fn interface(&self) -> &str {
        &self.interface.name
    }

    /// Assigns the address, or renews it. The kernel removes it after `seconds`, even if this process is killed.
    pub async fn lease(&self, seconds: u32) -> Result<(), VirtualIpError> {
        Ok(self.route.lease_virtual_address(self.interface.index, &self.interface.name, self.ip, seconds).await?)
    }

    /// Sends gratuitous ARP or an unsolicited neighbor advertisement. Best effort, so the caller must repeat it.
    pub fn announce(&self) {
        for frame in &self.interface.announcements {
            if let Err(error) = sendto(self.socket.as_raw_fd(), frame, &self.interface.link, MsgFlags::MSG_DONTWAIT) {
                tracing::debug!(%error, "cannot send ARP or NDP packet");
            }
        }
    }

    /// Removes `ip` if this or an earlier process leased it.
    pub async fn release(ip: IpAddr) -> Result<(), VirtualIpError> {
        let route = RouteSocket::open()?;
        Ok(route.remove_virtual_address(ip).await?)
    }

    /// The virtual IPs that this host holds. They are not the host's own addresses.
    pub fn held() -> Vec<IpAddr> {
        let labelled = getifaddrs().into_iter().flatten().filter(|one| one.interface_name.ends_with(LABEL_SUFFIX));
        let mut held: Vec<IpAddr> = labelled.filter_map(|one| local_subnets::ip(&one.address?)).collect();
        held.extend(std::fs::read_to_string(IF_INET6_PATH).unwrap_or_default().lines().filter_map(virtual_ipv6));
        held
    }
}

/// The address in a line of `if_inet6`, if it is a virtual IP.
fn virtual_ipv6(line: &str) -> Option<IpAddr> {
    let [address, _, "80", _, flags, _] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let (address, flags) = (u128::from_str_radix(address, 16).ok()?, u32::from_str_radix(flags, 16).ok()?);
    let marks = u32::from(IPV6_FLAGS.bits());
    (flags & marks == marks).then_some(IpAddr::V6(Ipv6Addr::from_bits(address)))
}

fn find_interface(ip: IpAddr) -> Result<Interface, VirtualIpError> {
    let all = getifaddrs().map_err(|errno| VirtualIpError::Interfaces(errno.into()))?;
    let is_assigned = all.filter_map(|one| local_subnets::ip(&one.address?)).any(|own| own == ip);
    if is_assigned && !VirtualIp::held().contains(&ip) {
        return Err(VirtualIpError::AlreadyAssigned);
    }
    match ip {
        IpAddr::V4(ip) => find_in_family(ip),
        IpAddr::V6(ip) => find_in_family(ip),
    }
}

fn find_in_family<A: NeighborProtocol>(ip: A) -> Result<Interface, VirtualIpError> {
    let subnets = LocalSubnets::<A>::discover().map_err(VirtualIpError::Interfaces)?.without(ip);
    let subnet = subnets.containing(ip).ok_or(VirtualIpError::NoSubnet)?;
    if !is_host(subnet.network, ip.into()) {
        return Err(VirtualIpError::NotAHost(subnet.network));
    }
    let index = u32::try_from(subnet.link.ifindex()).map_err(io::Error::other).map_err(VirtualIpError::Interfaces)?;
    let announcements = A::announcements((subnet.mac, ip));
    Ok(Interface { name: subnet.name.clone(), index, link: subnet.link, announcements })
}

/// The first address of an IPv6 subnet is the routers' anycast address. A subnet of two addresses reserves none.
fn is_host(network: IpNet, ip: IpAddr) -> bool {
    let is_reserved = ip == network.network() || (ip.is_ipv4() && ip == network.broadcast());
    !is_reserved || network.prefix_len() + 1 >= network.max_prefix_len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_and_broadcast_addresses_are_not_hosts() {
        let is_host = |network: &str, ip: &str| is_host(network.parse().unwrap(), ip.parse().unwrap());
        assert!(is_host("192.0.2.0/24", "192.0.2.100") && is_host("192.0.2.0/23", "192.0.2.255"));
        assert!(!is_host("192.0.2.0/24", "192.0.2.0") && !is_host("192.0.2.0/24", "192.0.2.255"));
        assert!(is_host("192.0.2.0/31", "192.0.2.0"));
        assert!(is_host("2001:db8::/120", "2001:db8::ff") && !is_host("2001:db8::/64", "2001:db8::"));
    }

    #[test]
    fn recognizes_an_ipv6_virtual_ip() {
        let line = |prefix: &str, flags: &str| format!("20010db8000000000000000000000100 02 {prefix} 00 {flags}  eth0");
        assert_eq!(virtual_ipv6(&line("80", "22")), Some("2001:db8::100".parse().unwrap()));
        for (prefix, flags) in [("40", "22"), ("80", "20"), ("80", "82")] {
            assert_eq!(virtual_ipv6(&line(prefix, flags)), None, "{prefix} {flags}");
        }
    }
}
