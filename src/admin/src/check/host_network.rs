//! Checks the host network: default route, DNS, and routes that overlap the pod or Service CIDRs.

use super::Finding;
use host::startup_requirements::{Protocol, socket_inode};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

#[derive(Debug, Clone, PartialEq, Eq)]
struct Route {
    link: String,
    network: IpNet,
}

#[derive(Debug, Clone, Default)]
pub(super) struct NetworkCheck {
    /// Excludes rk's own routes.
    routes: Vec<Route>,
    /// The content of /etc/resolv.conf.
    resolver: Option<String>,
    /// Whether a DNS server runs on this machine.
    has_local_dns: bool,
    /// Whether the kernel has IPv6 switched off.
    ipv6_disabled: bool,
}

impl NetworkCheck {
    pub(super) fn read() -> Self {
        let table = |name: &str| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default();
        Self {
            routes: [routes(&table("route")), routes6(&table("ipv6_route"))].concat(),
            // Comments may be in any encoding.
            resolver: fs::read("/etc/resolv.conf").ok().map(|text| String::from_utf8_lossy(&text).into_owned()),
            has_local_dns: socket_inode(53, Protocol::Udp).is_some(),
            ipv6_disabled: fs::read_to_string("/proc/sys/net/ipv6/conf/all/disable_ipv6")
                .map_or(true, |switch| switch.trim() == "1"),
        }
    }

    pub(super) fn evaluate(&self, ranges: &[(&'static str, IpNet)]) -> Vec<Finding> {
        let mut findings = Vec::new();
        if !self.routes.iter().any(|route| route.network.prefix_len() == 0) {
            findings.push(Finding::warning(
                "there is no default route: images can only be pulled from the local network or loaded with \
                 `rk images import`",
                "`ip route add default via GATEWAY`, and add the route to the host's network configuration",
            ));
        }
        findings.extend(self.check_dns());
        if let Some((flag, range)) = ranges.iter().find(|(_, range)| self.ipv6_disabled && range.addr().is_ipv6()) {
            findings.push(Finding::warning(
                format!("{flag} has an IPv6 CIDR ({range}), but IPv6 is disabled on this host"),
                "`sysctl -w net.ipv6.conf.all.disable_ipv6=0`, and remove ipv6.disable=1 from the kernel \
                 command line; or use only IPv4",
            ));
        }
        for (flag, range) in ranges {
            let hidden = |route: &&Route| route.network.prefix_len() > 0 && overlap(route.network, *range);
            let Some(route) = self.routes.iter().find(hidden) else { continue };
            let message = format!("{flag} {range} overlaps {} on {}", route.network, route.link);
            // Suggest only IPv4 CIDRs. Users pick their own IPv6 prefix.
            let fix = match self.unused_cidr(ranges).filter(|_| matches!(range, IpNet::V4(_))) {
                Some(free) => format!(
                    "use {flag} {free}, or remove that network; CIDRs cannot be changed after the cluster is \
                     created"
                ),
                None => format!("choose an unused CIDR with {flag}, or remove that network"),
            };
            findings.push(Finding::warning(message, fix));
        }
        findings
    }

    fn check_dns(&self) -> Option<Finding> {
        let text = self.resolver.as_deref().unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
        let servers: Vec<IpAddr> =
            lines.filter_map(|rest| rest.split_whitespace().next()?.split('%').next()?.parse().ok()).collect();
        if servers.is_empty() {
            return Some(Finding::warning(
                "/etc/resolv.conf has no DNS server: image pulls will fail, and pods cannot resolve external names",
                "`echo nameserver 9.9.9.9 >/etc/resolv.conf`, or start the service that writes it \
                 (systemd-resolved, NetworkManager)",
            ));
        }
        // Docker's embedded DNS serves this address without a visible listener.
        let docker = IpAddr::from([127, 0, 0, 11]);
        let stale = servers.iter().all(|server| server.is_loopback() && *server != docker) && !self.has_local_dns;
        stale.then(|| {
            Finding::warning(
                "/etc/resolv.conf points to a DNS server on this host, but none is running",
                "`systemctl enable --now systemd-resolved`, or set another server in /etc/resolv.conf",
            )
        })
    }

    /// An unused IPv4 CIDR.
    fn unused_cidr(&self, ranges: &[(&'static str, IpNet)]) -> Option<IpNet> {
        let taken = self.routes.iter().map(|route| route.network).filter(|network| network.prefix_len() > 0);
        let taken: Vec<_> = taken.chain(ranges.iter().map(|(_, range)| *range)).collect();
        let all = (52..=252_u8).step_by(10).map(|second| Ipv4Net::new_assert(Ipv4Addr::new(10, second, 0, 0), 16));
        all.map(IpNet::V4).find(|range| !taken.iter().any(|one| overlap(*one, *range)))
    }
}

fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

/// Parses /proc/net/route: interface, destination, gateway, four numbers and the mask. Addresses are in their in-memory
/// byte order.
fn routes(table: &str) -> Vec<Route> {
    let address = |hex: &str| u32::from_str_radix(hex, 16).ok().map(|number| Ipv4Addr::from(number.to_ne_bytes()));
    let route = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let link = *fields.first()?;
        let network = Ipv4Net::with_netmask(address(fields.get(1)?)?, address(fields.get(7)?)?).ok()?;
        Some(Route { link: link.to_owned(), network: network.into() })
    };
    table.lines().skip(1).filter_map(route).filter(|route| !route.link.starts_with("rk")).collect()
}

/// Parses /proc/net/ipv6_route: destination and prefix length in hexadecimal, and the interface last. Skips link-local
/// and multicast routes.
fn routes6(table: &str) -> Vec<Route> {
    let route = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (link, address) = (*fields.last()?, u128::from_str_radix(fields.first()?, 16).ok()?);
        let network = Ipv6Net::new(address.into(), u8::from_str_radix(fields.get(1)?, 16).ok()?).ok()?;
        let is_usual = |ip: Ipv6Addr| ip.is_unicast_link_local() || ip.is_multicast();
        let is_other = link != "lo" && !link.starts_with("rk") && !is_usual(network.addr());
        is_other.then(|| Route { link: link.to_owned(), network: network.into() })
    };
    table.lines().filter_map(route).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn facts(networks: &[&str], resolver: &str) -> NetworkCheck {
        let routes = networks.iter().map(|one| Route { link: "eth0".into(), network: range(one) }).collect();
        NetworkCheck { routes, resolver: Some(resolver.into()), ..NetworkCheck::default() }
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn parses_routes_except_those_of_rk() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                     eth0 00000000 0101A8C0 0003 0 0 0 00000000 0 0 0\n\
                     eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
                     rk0 00002A0A 00000000 0001 0 0 0 0000FFFF 0 0 0\n";
        let networks: Vec<_> = routes(table).into_iter().map(|route| route.network).collect();
        assert_eq!(networks, [range("0.0.0.0/0"), range("192.168.1.0/24")]);
    }

    #[test]
    fn parses_ipv6_routes_except_link_local_and_multicast() {
        let line = |to: &str, length: &str, link: &str| {
            let none = "0".repeat(32);
            format!("{to} {length} {none} 00 {none} 00000400 00000001 00000000 00000001 {link}\n")
        };
        let (all, own) = ("0".repeat(32), format!("fd42{}", "0".repeat(28)));
        let table = [
            line(&all, "00", "lo"),
            line(&all, "00", "eth0"),
            line(&own, "30", "eth0"),
            line(&own, "40", "rk0"),
            line(&format!("fe80{}", "0".repeat(28)), "40", "eth0"),
            line(&format!("ff00{}", "0".repeat(28)), "08", "eth0"),
        ];
        let networks: Vec<_> = routes6(&table.concat()).into_iter().map(|route| route.network).collect();
        assert_eq!(networks, [range("::/0"), range("fd42::/48")]);
        let found =
            facts(&["::/0", "fd42::/64"], "nameserver 2001:db8::1").evaluate(&[("--cluster-cidr", range("fd42::/48"))]);
        assert!(found.len() == 1 && found[0].fix.starts_with("choose an unused CIDR with --cluster-cidr"), "{found:?}");
    }

    #[test]
    fn overlapping_cidr_suggests_a_free_one() {
        let ranges = [("--cluster-cidr", range("10.42.0.0/16")), ("--service-cidr", range("10.43.0.0/16"))];
        let found = facts(&["0.0.0.0/0", "10.42.7.0/24", "10.52.0.0/16"], "nameserver 1.1.1.1").evaluate(&ranges);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].message.contains("10.42.7.0/24") && found[0].fix.contains("--cluster-cidr 10.62.0.0/16"));
        assert!(facts(&["0.0.0.0/0"], "nameserver 1.1.1.1").evaluate(&ranges).is_empty());
    }

    #[test]
    fn ipv6_cidr_requires_ipv6_enabled() {
        let machine = NetworkCheck { ipv6_disabled: true, ..facts(&["0.0.0.0/0"], "nameserver 1.1.1.1") };
        assert!(machine.evaluate(&[("--cluster-cidr", range("10.42.0.0/16"))]).is_empty());
        let found = machine.evaluate(&[("--cluster-cidr", range("fd42::/48"))]);
        assert!(found.len() == 1 && found[0].fix.contains("disable_ipv6=0"), "{found:?}");
    }

    #[test]
    fn requires_a_running_dns_server() {
        let told = |resolver: &str, has_local_dns| {
            NetworkCheck { has_local_dns, ..facts(&["0.0.0.0/0"], resolver) }.evaluate(&[]).len()
        };
        assert_eq!(told("nameserver 127.0.0.53\n", true), 0);
        assert_eq!(told("nameserver 127.0.0.53\n", false), 1);
        assert_eq!(told("nameserver 127.0.0.53\nnameserver 192.0.2.1\n", false), 0);
        assert_eq!(told("nameserver 127.0.0.11\n", false), 0);
        assert_eq!(told("# nothing\n", false), 1);
        assert_eq!(facts(&[], "nameserver 192.0.2.1\n").evaluate(&[]).len(), 1, "no way out");
    }
}
