//! A snapshot of the host's interfaces and routes, and the address selection based on it.

use super::AddressSource;
use anyhow::Context;
use ipnet::IpNet;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The NAT address that VirtualBox and QEMU give to every guest. Other hosts cannot reach it.
const VM_NAT_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 2, 15));
/// Name prefixes of interfaces created by container engines and hypervisors.
const VIRTUAL_INTERFACE_PREFIXES: [&str; 11] =
    ["rk", "veth", "docker", "br-", "virbr", "cni", "flannel", "cali", "podman", "lxc", "lxd"];

/// An IP family. A node never changes its family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    V4,
    V6,
}

impl Family {
    pub(super) fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

#[derive(Debug, Default)]
pub(super) struct HostAddresses {
    /// Interfaces that are up, with their addresses, except virtual IPs. An interface's stable IPv6 address comes
    /// first.
    pub(super) addresses: Vec<(String, IpAddr)>,
    /// The subnet of each IPv4 address.
    pub(super) subnets: BTreeMap<IpAddr, IpNet>,
    /// The source address of the route to the servers.
    pub(super) to_servers: Option<IpAddr>,
    /// The source addresses of the IPv4 and IPv6 default routes.
    pub(super) default_route_sources: Vec<IpAddr>,
}

impl HostAddresses {
    pub(super) fn read(servers: &[SocketAddr]) -> anyhow::Result<Self> {
        let interfaces = getifaddrs().context("cannot list network interfaces")?;
        let up = interfaces.filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
        let mut subnets = BTreeMap::new();
        let addresses = up.filter_map(|interface| {
            let address = interface.address?;
            let four = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
            let mask = interface.netmask.and_then(|mask| Some(IpAddr::V4(mask.as_sockaddr_in()?.ip())));
            subnets.extend(four.zip(mask).and_then(|(ip, mask)| Some((ip, IpNet::with_netmask(ip, mask).ok()?))));
            let ip = four.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
            Some((interface.interface_name, ip))
        });
        let mut addresses: Vec<(String, IpAddr)> = addresses.collect();
        let virtual_ips = net::VirtualIp::held();
        addresses.retain(|(_, ip)| !virtual_ips.contains(ip));
        let lasting = node::lasting_ipv6();
        addresses.sort_by_key(|(name, ip)| ip.is_ipv6() && lasting.get(name).map(|ip| IpAddr::V6(*ip)) != Some(*ip));
        let mut seen = Self { subnets, ..Self::by_routes(servers) };
        addresses.sort_by_key(|(_, ip)| seen.has_no_subnet(*ip));
        seen.addresses = addresses;
        Ok(seen)
    }

    /// Whether the prefix length is 32, like that of the virtual IPs of kube-vip and keepalived.
    pub(super) fn has_no_subnet(&self, ip: IpAddr) -> bool {
        self.subnets.get(&ip).is_some_and(|subnet| subnet.prefix_len() == 32)
    }

    /// Returns `previous` if it is beside `found` in the same subnet and on the same interface.
    pub(super) fn prefer(&self, previous: Option<IpAddr>, found: IpAddr) -> IpAddr {
        let is_beside = |ip: &IpAddr| {
            self.interface_of(*ip) == self.interface_of(found)
                && self.subnets.get(ip).is_some_and(|subnet| subnet.contains(&found))
        };
        previous.filter(is_beside).unwrap_or(found)
    }

    /// A snapshot from routes only, without listing interfaces.
    pub(super) fn by_routes(servers: &[SocketAddr]) -> Self {
        // These are documentation addresses (RFC 5737, RFC 3849), which only the default route matches.
        let beyond = [IpAddr::from([192, 0, 2, 1]), IpAddr::from([0x2001_u16, 0xdb8, 0, 0, 0, 0, 0, 1])];
        Self {
            addresses: Vec::new(),
            subnets: BTreeMap::new(),
            to_servers: servers.iter().find_map(|server| source_to(*server).filter(|own| *own != server.ip())),
            default_route_sources: beyond.into_iter().filter_map(|ip| source_to(SocketAddr::new(ip, 9))).collect(),
        }
    }

    pub(super) fn has(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|(_, held)| *held == ip)
    }

    /// The interface with that address.
    pub(super) fn interface_of(&self, ip: IpAddr) -> Option<&str> {
        self.addresses.iter().find(|(_, held)| *held == ip).map(|(name, _)| name.as_str())
    }

    pub(super) fn interfaces(&self) -> Vec<&str> {
        let mut names: Vec<_> = self.addresses.iter().map(|(name, _)| name.as_str()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Returns the source address of the route to the servers, if it is usable for pods.
    pub(super) fn to_servers(&self, family: Family) -> Option<IpAddr> {
        self.to_servers.filter(|ip| is_usable(*ip, family)).map(|ip| self.stable_address(ip))
    }

    /// Replaces a temporary IPv6 privacy address with the interface's stable one.
    fn stable_address(&self, ip: IpAddr) -> IpAddr {
        let interface = self.interface_of(ip).filter(|_| ip.is_ipv6());
        interface.and_then(|name| self.on(name, Family::V6)).unwrap_or(ip)
    }

    /// The initial address.
    pub(super) fn first(&self, source: &AddressSource, family: Family) -> Option<IpAddr> {
        let any = |fits: fn(&str) -> bool| self.usable(family).find(|(name, _)| fits(name)).map(|(_, ip)| ip);
        match source {
            AddressSource::Address(ip) => Some(*ip),
            AddressSource::Interface(name) => self.on(name, family),
            AddressSource::Route => self
                .by_route(family)
                .or_else(|| any(|name| !is_virtual(name)))
                .or_else(|| any(|name| !name.starts_with("rk") && !name.starts_with("veth"))),
        }
    }

    /// The replacement for a lost address on `interface`. Without a route, only that interface is considered.
    pub(super) fn next(&self, source: &AddressSource, interface: Option<&str>, family: Family) -> Option<IpAddr> {
        match source {
            AddressSource::Address(_) => None,
            AddressSource::Interface(name) => self.on(name, family),
            AddressSource::Route => self.by_route(family).or_else(|| self.on(interface?, family)),
        }
    }

    fn by_route(&self, family: Family) -> Option<IpAddr> {
        if let Some(ip) = self.to_servers(family) {
            return Some(ip);
        }
        let source =
            self.stable_address(self.default_route_sources.iter().copied().find(|ip| Family::of(*ip) == family)?);
        let other = self.usable(family).find(|(name, ip)| *ip != source && !is_virtual(name)).map(|(_, ip)| ip);
        Some(other.filter(|_| source == VM_NAT_ADDRESS).unwrap_or(source))
    }

    fn on(&self, interface: &str, family: Family) -> Option<IpAddr> {
        // An explicit `--iface lo` is honoured for IPv4.
        let is_fit = |ip: IpAddr| if family == Family::V4 { ip.is_ipv4() } else { is_usable(ip, family) };
        self.addresses.iter().find(|(name, ip)| name == interface && is_fit(*ip)).map(|(_, ip)| *ip)
    }

    /// The addresses that other hosts may be able to reach.
    fn usable(&self, family: Family) -> impl Iterator<Item = (&str, IpAddr)> {
        let usable = self.addresses.iter().filter(move |(name, ip)| name != "lo" && is_usable(*ip, family));
        usable.map(|(name, ip)| (name.as_str(), *ip))
    }
}

/// Whether the address is of that family and is neither loopback nor link-local.
fn is_usable(ip: IpAddr, family: Family) -> bool {
    let is_of_link = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    Family::of(ip) == family && !ip.is_loopback() && !is_of_link
}

fn is_virtual(interface: &str) -> bool {
    VIRTUAL_INTERFACE_PREFIXES.iter().any(|prefix| interface.starts_with(prefix))
}

/// The source address for reaching `target`. Connecting a UDP socket sends nothing; the kernel only picks a route.
fn source_to(target: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr =
        if target.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn seen(addresses: &[(&str, &str)], to_servers: Option<&str>, to_all: Option<&str>) -> HostAddresses {
        let addresses = addresses.iter().map(|(name, address)| ((*name).to_owned(), ip(address))).collect();
        HostAddresses {
            addresses,
            subnets: BTreeMap::new(),
            to_servers: to_servers.map(ip),
            default_route_sources: to_all.map(ip).into_iter().collect(),
        }
    }

    const VAGRANT: [(&str, &str); 4] =
        [("lo", "127.0.0.1"), ("docker0", "172.17.0.1"), ("eth0", "10.0.2.15"), ("eth1", "192.168.56.10")];

    #[test]
    fn the_previous_address_wins_over_another_in_its_subnet() {
        let mut host = seen(&[("eth0", "10.0.0.100"), ("eth0", "10.0.0.5"), ("eth0", "10.1.0.5")], None, None);
        host.subnets = host.addresses.iter().map(|(_, ip)| (*ip, IpNet::new_assert(*ip, 24))).collect();
        let chosen = |previous: &str| host.prefer(Some(ip(previous)), ip("10.0.0.100")).to_string();
        assert_eq!(["10.0.0.5", "10.1.0.5", "10.0.0.6"].map(chosen), ["10.0.0.5", "10.0.0.100", "10.0.0.100"]);
    }

    #[test]
    fn agent_uses_the_source_address_towards_its_server() {
        let agent = seen(&VAGRANT, Some("192.168.56.10"), Some("10.0.2.15"));
        assert_eq!(agent.first(&AddressSource::Route, Family::V4), Some(ip("192.168.56.10")));
        let on_one_machine = seen(&VAGRANT[2..3], Some("127.0.0.1"), Some("10.0.2.15"));
        assert_eq!(
            on_one_machine.first(&AddressSource::Route, Family::V4),
            Some(ip("10.0.2.15")),
            "pods do not reach loopback"
        );
    }

    #[test]
    fn server_avoids_the_vm_nat_address() {
        assert_eq!(
            seen(&VAGRANT, None, Some("10.0.2.15")).first(&AddressSource::Route, Family::V4),
            Some(ip("192.168.56.10"))
        );
        assert_eq!(
            seen(&VAGRANT[..3], None, Some("10.0.2.15")).first(&AddressSource::Route, Family::V4),
            Some(ip("10.0.2.15"))
        );
    }

    #[test]
    fn flags_take_precedence_over_routes() {
        let host = seen(&VAGRANT, None, Some("10.0.2.15"));
        assert_eq!(
            host.first(&AddressSource::from_flags(Some(ip("192.0.2.7")), Some("eth0".into())), Family::V4),
            Some(ip("192.0.2.7"))
        );
        assert_eq!(
            host.first(&AddressSource::from_flags(None, Some("eth0".into())), Family::V4),
            Some(ip("10.0.2.15"))
        );
        assert_eq!(host.first(&AddressSource::Interface("eth9".into()), Family::V4), None);
    }

    #[test]
    fn without_a_route_stays_on_the_same_interface_or_waits() {
        let host = seen(&VAGRANT, None, None);
        assert_eq!(host.first(&AddressSource::Route, Family::V4), Some(ip("10.0.2.15")), "not a container engine's");
        assert_eq!(host.next(&AddressSource::Route, Some("eth1"), Family::V4), Some(ip("192.168.56.10")));
        assert_eq!(host.next(&AddressSource::Route, Some("wlan0"), Family::V4), None);
    }

    #[test]
    fn ipv6_host_uses_a_stable_routable_address() {
        let held = [("eth0", "2001:db8::1"), ("eth0", "2001:db8::7a5"), ("eth0", "fe80::1"), ("lo", "::1")];
        let host = seen(&held, None, Some("2001:db8::7a5"));
        assert_eq!(host.first(&AddressSource::Route, Family::V4), None);
        assert_eq!(host.first(&AddressSource::Route, Family::V6), Some(ip("2001:db8::1")));
        assert_eq!(
            seen(&held, None, None).first(&AddressSource::Route, Family::V6),
            Some(ip("2001:db8::1")),
            "without a route"
        );
        assert_eq!(seen(&held, Some("2001:db8::7a5"), None).to_servers(Family::V6), Some(ip("2001:db8::1")));
        assert_eq!(host.first(&AddressSource::Interface("eth0".into()), Family::V6), Some(ip("2001:db8::1")));
        assert_eq!(seen(&held[2..], None, None).first(&AddressSource::Interface("eth0".into()), Family::V6), None);
    }
}
