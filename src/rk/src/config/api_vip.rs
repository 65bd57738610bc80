//! Checks the API server's virtual IP (`--api-vip`) against a server's other settings and its interfaces.

use super::ServerConfig;
use anyhow::{Context, ensure};
use controllers::AddressPool;
use ipnet::IpNet;
use membership::members::api_vip;
use net::VirtualIp;
use std::net::IpAddr;
use storage::Store;

/// The settings that restrict the virtual IP.
#[derive(Debug)]
pub(crate) struct VipConstraints {
    bind_address: IpAddr,
    /// The addresses that identify this server. With NAT, no interface has them.
    own: Vec<IpAddr>,
    cidrs: Vec<(&'static str, IpNet)>,
    pool: AddressPool,
}

impl VipConstraints {
    pub(crate) fn new(config: &ServerConfig) -> Self {
        let mut own = vec![config.own, config.advertise];
        own.extend(config.node.iter().flat_map(|node| &node.external_ips));
        let pool = config.load_balancers.clone().unwrap_or_default();
        Self { bind_address: config.listen.ip(), own, cidrs: config.network.ranges(), pool }
    }

    /// Checks that no pod or Service can get `ip`.
    pub(crate) fn check_unallocated(&self, ip: IpAddr) -> anyhow::Result<()> {
        for (what, cidr) in &self.cidrs {
            ensure!(!cidr.contains(&ip), "the address is in {cidr}, the CIDR for the cluster's {what}");
        }
        ensure!(!self.pool.contains(ip), "the address is in --load-balancer-pool: exclude it from the pool");
        Ok(())
    }

    /// Checks that this server would accept connections to `ip`.
    pub(crate) fn check_listener(&self, ip: IpAddr) -> anyhow::Result<()> {
        let bound = self.bind_address;
        ensure!(!self.own.contains(&ip), "that is this server's own address: use a free address");
        ensure!(bound.is_unspecified(), "the API server listens only on {bound}: remove --bind-address");
        ensure!(bound.is_ipv6() || ip.is_ipv4(), "the API server listens only on IPv4: set --bind-address ::");
        Ok(())
    }
}

/// Checks this server's `--api-vip`. Call it after the server has adopted the cluster's settings.
pub(crate) fn check_flag(config: &ServerConfig) -> anyhow::Result<()> {
    let Some(ip) = config.api_vip.and_then(|flag| flag.0) else { return Ok(()) };
    let constraints = VipConstraints::new(config);
    let checked = constraints.check_unallocated(ip).and_then(|()| constraints.check_listener(ip));
    checked.and_then(|()| Ok(VirtualIp::check(ip)?)).with_context(|| format!("--api-vip {ip}"))
}

/// Like [`check_flag`], for a server that has run before. An outdated flag must not keep it from restoring the quorum.
pub(crate) fn check_changed_flag(config: &ServerConfig, store: &Store) -> anyhow::Result<()> {
    if api_vip::is_unchanged(store, config.api_vip)? { Ok(()) } else { check_flag(config) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn constraints(bind_address: &str) -> VipConstraints {
        VipConstraints {
            bind_address: ip(bind_address),
            own: vec![ip("192.0.2.1")],
            cidrs: vec![("pods", "10.42.0.0/16".parse().unwrap()), ("services", "10.43.0.0/16".parse().unwrap())],
            pool: AddressPool::parse(["192.0.2.240-192.0.2.250"]).unwrap(),
        }
    }

    #[test]
    fn rejects_addresses_of_pods_services_and_the_pool() {
        let check = |address| constraints("0.0.0.0").check_unallocated(ip(address));
        check("192.0.2.100").unwrap();
        for (address, reason) in [("10.42.0.9", "pods"), ("10.43.0.9", "services"), ("192.0.2.245", "pool")] {
            assert!(check(address).unwrap_err().to_string().ends_with(reason), "{address}");
        }
    }

    #[test]
    fn listener_must_accept_the_address() {
        let check = |bound, address| constraints(bound).check_listener(ip(address));
        for (bound, address) in [("0.0.0.0", "192.0.2.100"), ("::", "192.0.2.100"), ("::", "2001:db8::100")] {
            check(bound, address).unwrap();
        }
        for (bound, address, advice) in [
            ("0.0.0.0", "192.0.2.1", "use a free address"),
            ("192.0.2.1", "192.0.2.100", "remove --bind-address"),
            ("0.0.0.0", "2001:db8::100", "set --bind-address ::"),
        ] {
            assert!(check(bound, address).unwrap_err().to_string().ends_with(advice), "{bound} {address}");
        }
    }
}
