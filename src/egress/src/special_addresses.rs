//! Special-purpose IP addresses, which are never valid as the address of a backend.

use std::net::IpAddr;

/// Whether `ip` is a link-local, broadcast, multicast, loopback, unspecified or IPv4-mapped address.
pub fn is_special(ip: impl Into<IpAddr>) -> bool {
    let ip = ip.into();
    let of_one_family = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    of_one_family || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast()
}
