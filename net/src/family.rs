//! The two address families. Whatever is the same for both is written once, over [`Address`].

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use self::sealed::Family;
use crate::config::HostPort;
use crate::netlink::nftables::Family as Tables;

/// The addresses of a family: [`Ipv4Addr`] or [`Ipv6Addr`].
pub trait Address: Family + Copy + Ord + Hash + Debug + Display + Into<IpAddr> + Send + Sync + 'static {
    /// Its ranges of addresses.
    type Net: Copy + Eq + Debug + Display + Into<IpNet> + Send + Sync + 'static;
    /// Its addresses with ports.
    type Socket: Copy + Eq + Debug + Into<SocketAddr> + Send + Sync + 'static;
}

impl Address for Ipv4Addr {
    type Net = Ipv4Net;
    type Socket = SocketAddrV4;
}

impl Address for Ipv6Addr {
    type Net = Ipv6Net;
    type Socket = SocketAddrV6;
}

/// What this crate alone asks of a family, so that nobody adds a third.
pub(crate) mod sealed {
    use super::{HostPort, IpAddr};

    pub trait Family: Sized {
        const IS_IPV6: bool;
        /// Stands for all addresses of a host.
        const ANY: Self;
        /// The address, when it is one of this family.
        fn of(ip: IpAddr) -> Option<Self>;
        /// Where clients of this family reach a socket that is bound to `ip`.
        fn reached_at(ip: IpAddr) -> Option<Self>;
        /// The only address of this family at which the port answers.
        fn host_ip(port: &HostPort) -> Option<Self>;
    }
}

impl Family for Ipv4Addr {
    const IS_IPV6: bool = false;
    const ANY: Self = Ipv4Addr::UNSPECIFIED;

    fn of(ip: IpAddr) -> Option<Self> {
        match ip {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        }
    }

    /// Whoever listens on all IPv6 addresses does so on the IPv4 ones too, unless it said otherwise, which is not shown.
    fn reached_at(ip: IpAddr) -> Option<Self> {
        match ip {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(ip) if ip.is_unspecified() => Some(Self::ANY),
            IpAddr::V6(ip) => ip.to_ipv4_mapped(),
        }
    }

    fn host_ip(port: &HostPort) -> Option<Self> {
        port.host_ip
    }
}

impl Family for Ipv6Addr {
    const IS_IPV6: bool = true;
    const ANY: Self = Ipv6Addr::UNSPECIFIED;

    fn of(ip: IpAddr) -> Option<Self> {
        match ip {
            IpAddr::V4(_) => None,
            IpAddr::V6(ip) => Some(ip),
        }
    }

    fn reached_at(ip: IpAddr) -> Option<Self> {
        Self::of(ip).filter(|ip| ip.to_ipv4_mapped().is_none())
    }

    /// What was sent to the loopback address is led nowhere else.
    fn host_ip(port: &HostPort) -> Option<Self> {
        port.host_ip6.filter(|ip| !ip.is_loopback())
    }
}

/// Whether the port answers at addresses of the family at all: one that names an address of the other does not.
pub(crate) fn has_port<A: Address>(port: &HostPort) -> bool {
    A::host_ip(port).is_some() || (port.host_ip.is_none() && port.host_ip6.is_none())
}

/// Whether the range has the address.
pub(crate) fn contains<A: Address>(range: A::Net, ip: A) -> bool {
    let (range, ip): (IpNet, IpAddr) = (range.into(), ip.into());
    range.contains(&ip)
}

/// Those of the family.
pub(crate) fn all<A: Address>(ips: impl Iterator<Item = IpAddr>) -> Vec<A> {
    ips.filter_map(A::of).collect()
}

/// The family of nftables' tables for it.
pub(crate) fn tables<A: Address>() -> Tables {
    if A::IS_IPV6 { Tables::Ip6 } else { Tables::Ip }
}
