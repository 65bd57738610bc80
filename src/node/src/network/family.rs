//! What the two address families have in common here. A cluster has one of them or both, in any order.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{Ipv4Net, Ipv6Net};

/// Addresses of one family, as `net` takes them.
pub trait Family: net::Address<Net: FromStr> + FromStr {
    /// As EndpointSlices call it.
    const NAME: &'static str;

    /// `None`: it is of the other family.
    fn from_ip(ip: IpAddr) -> Option<Self>;

    /// The range that has this address alone.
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
