//! A trait over IPv4 and IPv6 addresses. A cluster has one family or both, in either order.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{Ipv4Net, Ipv6Net};

/// An address of one IP family, as the `net` crate uses it.
pub trait Family: net::Address<Net: FromStr> + FromStr {
    /// The EndpointSlice `addressType`.
    const NAME: &'static str;

    /// Returns `None` for an address of the other family.
    fn from_ip(ip: IpAddr) -> Option<Self>;

    /// The CIDR that contains only this address.
    fn alone(self) -> Self::Net;
}

impl Family for Ipv4Addr {
    const NAME: &'static str = "IPv4";

    fn from_ip(ip: IpAddr) -> Option<Self> {
        if let IpAddr::V4(ip) = ip { Some(ip) } else { None }
    }

    fn alone(self) -> Ipv4Net {
        self.into()
    }
}

impl Family for Ipv6Addr {
    const NAME: &'static str = "IPv6";

    fn from_ip(ip: IpAddr) -> Option<Self> {
        if let IpAddr::V6(ip) = ip { Some(ip) } else { None }
    }

    fn alone(self) -> Ipv6Net {
        self.into()
    }
}
