//! Parses the load balancer address pool (`--load-balancer-pool`).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv4Net, Ipv6AddrRange, Ipv6Net};

/// Inclusive address ranges, each within one IP family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPool(Vec<(IpAddr, IpAddr)>);

/// Unspecified, loopback, link-local, multicast and IPv4-mapped addresses.
const SPECIAL: [IpNet; 8] = [
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(0, 0, 0, 0), 8)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16)),
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::UNSPECIFIED, 127)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0, 0, 0, 0, 0, 0xffff, 0, 0), 96)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0), 10)),
    IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0), 8)),
];

impl AddressPool {
    /// Reads `192.168.1.240-192.168.1.250`, `192.168.1.240/28`, `2001:db8::/112` and single addresses. The error says
    /// what is wrong with which.
    pub fn parse<'t>(texts: impl IntoIterator<Item = &'t str>) -> Result<Self, String> {
        texts.into_iter().map(str::trim).filter(|text| !text.is_empty()).map(range).collect::<Result<_, _>>().map(Self)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, ip: impl Into<IpAddr>) -> bool {
        let ip = ip.into();
        self.0.iter().any(|(first, last)| (*first..=*last).contains(&ip))
    }

    /// Whether some address of `network` is in it.
    pub fn overlaps(&self, network: impl Into<IpNet>) -> bool {
        let network = network.into();
        // All of IPv4 come before all of IPv6, so no network reaches into a range of the other family.
        self.0.iter().any(|(first, last)| *first <= network.broadcast() && network.network() <= *last)
    }

    /// All addresses of a family, which may be very many.
    pub fn addresses(&self, is_ipv4: bool) -> impl Iterator<Item = IpAddr> {
        let of_family = self.0.iter().filter(move |(first, _)| first.is_ipv4() == is_ipv4);
        of_family.filter_map(all).flatten()
    }
}

fn all(range: &(IpAddr, IpAddr)) -> Option<IpAddrRange> {
    match *range {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(IpAddrRange::V4(Ipv4AddrRange::new(first, last))),
        (IpAddr::V6(first), IpAddr::V6(last)) => Some(IpAddrRange::V6(Ipv6AddrRange::new(first, last))),
        _ => None,
    }
}

fn range(text: &str) -> Result<(IpAddr, IpAddr), String> {
    let address = |part: &str| {
        part.trim().parse::<IpAddr>().map_err(|_| format!("{text:?}: {:?} is not an IP address", part.trim()))
    };
    let (first, last) = if let Some((first, last)) = text.split_once('-') {
        (address(first)?, address(last)?)
    } else if text.contains('/') {
        hosts(text.parse::<IpNet>().map_err(|_| format!("{text:?} is not a valid CIDR, such as 192.168.1.240/28"))?)
    } else {
        (address(text)?, address(text)?)
    };
    if first.is_ipv4() != last.is_ipv4() {
        return Err(format!("{text:?} mixes IPv4 and IPv6 addresses"));
    }
    if first > last {
        return Err(format!("{text:?}: the first address comes after the last"));
    }
    if SPECIAL.into_iter().any(|network| AddressPool(vec![(first, last)]).overlaps(network)) {
        return Err(format!("{text:?} contains reserved addresses, such as loopback, link-local or multicast"));
    }
    Ok((first, last))
}

/// The host addresses of a CIDR: without the network or subnet-router anycast address and, for IPv4, the broadcast
/// address.
fn hosts(network: IpNet) -> (IpAddr, IpAddr) {
    let whole = (network.network(), network.broadcast());
    if network.max_prefix_len() - network.prefix_len() < 2 {
        return whole;
    }
    match whole {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            (Ipv4Addr::from_bits(first.to_bits() + 1).into(), Ipv4Addr::from_bits(last.to_bits() - 1).into())
        }
        (IpAddr::V6(first), last) => (Ipv6Addr::from_bits(first.to_bits() + 1).into(), last),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_are_written_as_ranges_networks_and_addresses() {
        let pool = AddressPool::parse(["192.0.2.10-192.0.2.11", " 192.0.2.32/30", "192.0.2.99", ""]).unwrap();
        let has = |last: u8| pool.contains(Ipv4Addr::new(192, 0, 2, last));
        let all: Vec<u8> = (0..=255).filter(|last| has(*last)).collect();
        assert_eq!(all, [10, 11, 33, 34, 99]);
        let wanted = [10, 11, 33, 34, 99].map(|last| IpAddr::from([192, 0, 2, last]));
        assert_eq!(pool.addresses(true).collect::<Vec<_>>(), wanted);
        assert_eq!(pool.addresses(false).next(), None);
        let overlaps = |text: &str| pool.overlaps(text.parse::<IpNet>().unwrap());
        assert!(overlaps("192.0.2.96/29") && !overlaps("192.0.2.40/29") && !overlaps("::/0"));
    }

    #[test]
    fn a_pool_may_have_addresses_of_both_families() {
        let pool = AddressPool::parse(["192.0.2.10", "2001:db8::/64", "2001:db8:1::7-2001:db8:1::9"]).unwrap();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(pool.addresses(false).next(), Some(ip("2001:db8::1")), "the first of a network is its routers'");
        assert!(pool.contains(ip("2001:db8:1::8")) && !pool.contains(ip("2001:db8:1::a")));
        assert_eq!(pool.addresses(true).next(), Some(ip("192.0.2.10")));
    }

    #[test]
    fn errors_name_the_invalid_range() {
        for (text, words) in [
            ("192.0.2.20-192.0.2.10", "after the last"),
            ("192.0.2.20-30", "\"30\" is not an IP address"),
            ("192.0.2.20-fd00::1", "mixes IPv4 and IPv6"),
            ("192.0.2.0/33", "not a valid CIDR"),
            ("fe80::1", "reserved addresses"),
            ("126.0.0.1-128.0.0.1", "reserved addresses"),
            ("home", "\"home\""),
        ] {
            let error = AddressPool::parse([text]).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }
}
