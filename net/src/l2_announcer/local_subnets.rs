//! The subnets that this host is attached to, with its interface, MAC and IP address in each.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, SockaddrStorage};

use super::frame::{Mac, ZERO_MAC};
use crate::family::Address;

/// An address of an interface that uses ARP or NDP.
#[derive(Clone, Debug)]
pub(super) struct LocalSubnet<A> {
    pub(super) name: String,
    pub(super) link: LinkAddr,
    pub(super) mac: Mac,
    pub(super) ip: A,
    pub(super) network: IpNet,
}

#[derive(Debug)]
pub(super) struct LocalSubnets<A>(Vec<LocalSubnet<A>>);

impl<A: Address> LocalSubnets<A> {
    pub(super) fn discover() -> io::Result<Self> {
        let all: Vec<InterfaceAddress> = getifaddrs()?.collect();
        let silent = InterfaceFlags::IFF_LOOPBACK | InterfaceFlags::IFF_NOARP | InterfaceFlags::IFF_POINTOPOINT;
        let speaking =
            all.iter().filter(|one| one.flags.contains(InterfaceFlags::IFF_UP) && !one.flags.intersects(silent));
        let places = speaking.filter_map(|one| {
            let (ip, mask) = (ip(&one.address?)?, ip(&one.netmask?)?);
            let network = IpNet::with_netmask(ip, mask).ok()?.trunc();
            // An alias such as eth0:1 is a label for an address of eth0.
            let name = one.interface_name.split(':').next()?;
            let link = all
                .iter()
                .filter(|other| other.interface_name == name)
                .find_map(|o| o.address?.as_link_addr().copied())?;
            let mac = link.addr().filter(|mac| link.halen() == mac.len() && *mac != ZERO_MAC)?;
            Some(LocalSubnet { name: name.to_owned(), link, mac, ip: A::of(ip)?, network })
        });
        Ok(Self(places.collect()))
    }

    /// Omits the host's address `ip`.
    pub(super) fn without(mut self, ip: A) -> Self {
        self.0.retain(|subnet| subnet.ip != ip);
        self
    }

    /// The most specific local subnet that contains `ip`. `None` if `ip` is one of the host's own addresses.
    pub(super) fn containing(&self, ip: A) -> Option<&LocalSubnet<A>> {
        if self.0.iter().any(|subnet| subnet.ip == ip) {
            return None;
        }
        let ip: IpAddr = ip.into();
        let near = self.0.iter().filter(|subnet| subnet.network.contains(&ip));
        near.max_by_key(|subnet| subnet.network.prefix_len())
    }
}

pub(super) fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    let six = || address.as_sockaddr_in6().map(|address| address.ip().into());
    address.as_sockaddr_in().map(|address| address.ip().into()).or_else(six)
}
