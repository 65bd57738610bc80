//! The [`Address`] trait, which lets code be generic over IPv4 and IPv6.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use self::sealed::Family;
use crate::config::HostPort;
use crate::netlink::nftables::Family as Tables;

/// The addresses of a family: [`Ipv4Addr`] or [`Ipv6Addr`].
pub trait Address: Family + Copy + Ord + Hash + Debug + Display + Into<IpAddr> + Send + Sync + 'static {
    /// The family's CIDR type.
    type Net: Copy + Eq + Debug + Display + Into<IpNet> + Send + Sync + 'static;
    /// The family's socket address type.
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

/// Seals [`Address`] and holds its crate-private methods.
pub(crate) mod sealed {
    use super::{HostPort, IpAddr};

    pub trait Family: Sized {
        const IS_IPV6: bool;
        /// The wildcard address.
        const ANY: Self;
        /// Converts `ip` if it belongs to this family.
        fn of(ip: IpAddr) -> Option<Self>;
        /// The address at which clients of this family reach a socket bound to `ip`.
        fn reached_at(ip: IpAddr) -> Option<Self>;
        /// The address of this family to which the host port is restricted, if any.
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

    /// A socket bound to `::` also accepts IPv4 unless it sets `IPV6_V6ONLY`, which is not visible here.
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

    /// Traffic to `::1` cannot be forwarded.
    fn host_ip(port: &HostPort) -> Option<Self> {
        port.host_ip6.filter(|ip| !ip.is_loopback())
    }
}

/// Whether the host port applies to this family. It does not if it is restricted to an address of the other family.
pub(crate) fn has_port<A: Address>(port: &HostPort) -> bool {
    A::host_ip(port).is_some() || (port.host_ip.is_none() && port.host_ip6.is_none())
}

pub(crate) fn contains<A: Address>(range: A::Net, ip: A) -> bool {
    let (range, ip): (IpNet, IpAddr) = (range.into(), ip.into());
    range.contains(&ip)
}

/// Keeps the addresses of family `A`.
pub(crate) fn all<A: Address>(ips: impl Iterator<Item = IpAddr>) -> Vec<A> {
    ips.filter_map(A::of).collect()
}

/// The nftables table family for `A`.
pub(crate) fn tables<A: Address>() -> Tables {
    if A::IS_IPV6 { Tables::Ip6 } else { Tables::Ip }
}
