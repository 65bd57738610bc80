//! Pod networking for one node: links, overlay, Service rules and DNS. Has no dependency on the Kubernetes API.
//!
//! [`Net`] owns the bridge, the pods' veth pairs and IP leases, the VXLAN or WireGuard device with its routes, and one
//! nftables table per IP family (IPv6 state is in `dual_stack`; see also [`NetConfig::ipv6_alone`]). [`dns::Dns`] is
//! the DNS server. Both operate on the network namespace of the thread that starts them, through netlink and
//! `/proc/sys`. The only external programs are `iptables-legacy`, if the host uses it or lacks nftables NAT, and third-party CNI plugins
//! ([`cni`]).
//!
//! Invariants: rk never changes a table, chain, link or route that it did not create, except to add its own accept
//! rules to chains that would block its traffic (`host_firewall`). Every operation is idempotent, so a restarted
//! process can repeat its calls without disrupting traffic. Called by `node` (pods, Services, DNS zone) and `rk`
//! (start, teardown).
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;

mod atomic_file;
pub mod cni;
mod compat;
mod config;
mod conntrack;
pub mod dns;
mod dual_stack;
mod error;
mod family;
mod host_firewall;
mod ipam;
mod iptables;
mod kernel_features;
mod l2_announcer;
mod links;
mod listening_ports;
mod netlink;
mod netns;
#[doc(hidden)]
pub mod nfs_access;
mod nft;
mod packet_filter;
mod peer_probes;
mod pod_network;
mod pods;
mod policies;
mod proxy_source;
mod remove;
mod resync;
mod route_monitor;
mod secondary_interfaces;
mod service;
mod service_rules;
mod wireguard;

pub use self::proxy_source::{PROXY_USER, proxy_source_address};
pub use compat::*;
#[doc(hidden)]
pub use config::DNS_LISTEN_PORT;
#[doc(hidden)]
pub use config::ReplicationPorts;
#[doc(hidden)]
pub use config::VxlanOverrides;
pub use config::{
    Backend, Bandwidth, DnsRedirect, HostPort, Ipv6Cidrs, NetConfig, Peer, PodAddr, PodAttach, PortConflict, Protocol,
    Tunnel,
};
pub use error::NetError;
pub use family::Address;
pub use host_firewall::FirewallConflict;
pub use host_firewall::inbound::{InboundCheck, InboundVerdict};
pub use ipam::placeholder_cidr;
#[doc(hidden)]
pub use kernel_features::probe_optional;
pub use kernel_features::{MissingFeature, probe, probe_wireguard};
pub use l2_announcer::virtual_ip::{VirtualIp, VirtualIpError};
pub use l2_announcer::{Announcer, AnnouncerRole, Role};
pub use links::dummy_interface::ALIAS as STAND_ALIAS;
#[doc(hidden)]
pub use links::mac_of_node;
pub use peer_probes::{PROBE_PORT, ProbeKey, ProbeTarget, Prober};
#[doc(hidden)]
pub use policies::size::{PolicyBackend, PolicySize};
pub use policies::{
    AdminRuleAction, AdminRuleGroup, AdminRuleList, Allowed, Peers, PodAdminTiers, PodRules, PolicyTable, Ports, Tiers,
};
pub use route_monitor::Changes;
pub use secondary_interfaces::ExtraError;
pub use service::{
    DNS_REPLACEMENT_PREFIX, Endpoint, ServiceKey, ServicePort, ServiceTable, ServiceUpdates, TrafficPolicy,
};
pub use wireguard::OwnTunnel;
pub use wireguard::key::{NoKey, PublicKey};

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::dual_stack::Ipv6Network;
use crate::host_firewall::HostFirewall;
use crate::ipam::Ipam;
use crate::links::{NetlinkContext as _, uplink};
use crate::listening_ports::SocketTables;
use crate::netlink::RouteSocket;
use crate::netlink::nftables::Family;
use crate::netns::Netns;
use crate::nft::apply::Firewall;
use crate::nft::render::Inputs;
use crate::packet_filter::PacketFilter;
use crate::policies::{AttachedPods, PodNetwork, Policies};
use crate::service_rules::ServiceRules;
use crate::wireguard::WireguardState;

/// The node's pod network. Clones are cheap and share state.
#[derive(Clone)]
pub struct Net {
    inner: Arc<Inner>,
}

struct Inner {
    config: NetConfig,
    /// The current node IP. `config` has the value from startup.
    node_ip: Mutex<IpAddr>,
    /// See [`Net::set_peers_behind_nat`].
    vxlan_overrides: Mutex<VxlanOverrides>,
    host: Netns,
    route: RouteSocket,
    /// Short critical sections, never across an await.
    ipam: Mutex<Option<Ipam>>,
    fabric: tokio::sync::Mutex<LinkState>,
    rules: tokio::sync::Mutex<ServiceRules>,
    /// Set once the conntrack limits are raised, which is only possible after rules exist.
    conntrack_tuned: tokio::sync::OnceCell<()>,
    policies: tokio::sync::Mutex<Policies>,
    policy_backend: PolicyBackend,
    ipv6: Option<Ipv6Network>,
    tunnels: WireguardState,
    host_firewall: Arc<HostFirewall>,
    _listening: DropGuard,
    _resync: DropGuard,
}

/// The links that exist and the desired peers. Until the first peer list arrives, the kernel's peers are kept.
#[derive(Default)]
struct LinkState {
    up: Option<ActiveLinks>,
    peers: Option<Vec<Peer>>,
    /// Whether routes were restored since they were last seen intact.
    repaired: bool,
}

#[derive(Clone)]
struct ActiveLinks {
    uplink: uplink::Uplink,
    bridge: u32,
    overlay: u32,
    mtu: u32,
}

impl std::fmt::Debug for Net {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Net").field("config", &self.inner.config).finish_non_exhaustive()
    }
}

impl Net {
    /// Opens netlink sockets in the calling thread's network namespace and, if the pod CIDR is known, sets up the
    /// bridge, overlay and table. Existing leases and links are adopted.
    pub async fn start(config: NetConfig) -> Result<Net, NetError> {
        let connection = Netns::current()?.nftables().doing(|| "open a netlink socket".to_owned())?;
        let filter = PacketFilter::detect(&connection, Family::Ip).await?;
        let filter6 =
            if config.second.is_some() { PacketFilter::detect(&connection, Family::Ip6).await? } else { filter };
        Self::start_with(config, [filter, filter6]).await
    }

    /// Like [`Net::start`] on a kernel without nftables NAT. For tests.
    #[doc(hidden)]
    pub async fn start_with_iptables(config: NetConfig) -> Result<Net, NetError> {
        let filters = [PacketFilter::iptables(Family::Ip).await?, PacketFilter::iptables(Family::Ip6).await?];
        Self::start_with(config, filters).await
    }

    async fn start_with(config: NetConfig, [filter, filter6]: [PacketFilter; 2]) -> Result<Net, NetError> {
        for (family, filter) in [(Family::Ip, filter), (Family::Ip6, filter6)] {
            if filter != PacketFilter::Nftables
                && let Err(error) = iptables::replace_old_drop_mark(family, &config.table).await
            {
                tracing::warn!(error, "cannot update the iptables rules of an earlier release");
            }
        }

        let host = Netns::current()?;
        let opening = || "open a netlink socket".to_owned();
        let route = host.route().doing(opening)?;
        let firewall = Firewall::new(host.nftables().doing(opening)?, Family::Ip, config.table.clone(), filter);
        let inputs = Inputs::new(&config.bridge, config.cluster_cidr, config.service_cidr, config.node_ip);
        let alone = config.ipv6_alone;
        let rules = ServiceRules::new(firewall, host.conntrack().doing(opening)?, SocketTables::open()?, inputs, alone);
        let pods = PodNetwork::new(&config, config.cluster_cidr, config.service_cidr, filter);
        let uses_iptables = [filter, filter6] != [PacketFilter::Nftables; 2];
        let policy_backend = if uses_iptables {
            PolicyBackend::Iptables
        } else if kernel_features::has_interval_sets(&host.nftables().doing(opening)?).await {
            PolicyBackend::Nftables
        } else {
            PolicyBackend::NftablesWithoutIntervals
        };
        let policies = Policies::new(&host, &config.table, pods, policy_backend, !alone).doing(opening)?;
        let ipv6 = config.second.map(|ranges| Ipv6Network::new(&config, ranges, &host, filter6, policy_backend));
        let ipv6 = ipv6.transpose()?;
        let pod_cidr = config.pod_cidr;
        let (host_firewall, listening) = HostFirewall::start(&config, &host, uses_iptables).doing(opening)?;
        host_firewall.add_iptables_hint().await;
        let (rulesets, interfaces, stop) = (host_firewall.changes(), Changes::watch().ok(), CancellationToken::new());
        let net = Net {
            inner: Arc::new(Inner {
                node_ip: Mutex::new(config.address()),
                vxlan_overrides: Mutex::default(),
                config,
                host,
                route,
                ipam: Mutex::new(None),
                fabric: tokio::sync::Mutex::default(),
                rules: tokio::sync::Mutex::new(rules),
                conntrack_tuned: tokio::sync::OnceCell::new(),
                policies: tokio::sync::Mutex::new(policies),
                policy_backend,
                ipv6,
                tunnels: WireguardState::default(),
                host_firewall,
                _listening: listening,
                _resync: stop.clone().drop_guard(),
            }),
        };
        let resync_task = resync::run(Arc::downgrade(&net.inner), rulesets, interfaces);
        let both = futures::future::join(resync_task, wireguard::watch(Arc::downgrade(&net.inner)));
        tokio::spawn(async move { stop.run_until_cancelled(both).await });
        match net.inner.config.stand {
            Some(ip) => net.inner.ensure_dummy_interface(ip).await?,
            None => links::dummy_interface::remove_dummy_interface(&net.inner.route, &net.inner.config.bridge).await?,
        }
        if let Some(cidr) = pod_cidr.filter(|_| net.inner.config.stand.is_none()) {
            net.set_pod_cidr(cidr).await?;
        }
        Ok(net)
    }

    /// The address at which other nodes currently reach this node.
    pub fn node_ip(&self) -> IpAddr {
        *self.lock_node_ip()
    }

    /// The configuration at startup.
    pub fn config(&self) -> &NetConfig {
        &self.inner.config
    }

    /// How the policy rules of both IP families match peers.
    #[doc(hidden)]
    pub fn policy_backend(&self) -> PolicyBackend {
        self.inner.policy_backend
    }

    /// The bridge's address, which is every pod's gateway, once the pod CIDR is known. With a third-party CNI, the
    /// address at which rk serves pods. `None` in an IPv6-only cluster ([`Net::gateway6`]).
    pub fn gateway(&self) -> Option<Ipv4Addr> {
        self.inner.config.stand.or_else(|| self.ipam_gateway().filter(|_| !self.inner.config.ipv6_alone))
    }

    /// Whether pods can be given addresses.
    pub fn is_ready(&self) -> bool {
        self.gateway().is_some() || (self.inner.config.ipv6_alone && self.gateway6().is_some())
    }

    /// Whether there is a network to resync.
    fn is_configured(&self) -> bool {
        self.inner.config.stand.is_some() || self.ipam_gateway().is_some()
    }

    /// The bridge's IPv4 address, which is a placeholder in an IPv6-only cluster.
    fn ipam_gateway(&self) -> Option<Ipv4Addr> {
        self.with_ipam(|ipam| Ok(ipam.gateway())).ok()
    }

    /// Replaces the Service rules in one atomic batch, without affecting established flows. Until the first call, a
    /// previous process's rules stay in effect.
    pub async fn set_services(&self, table: ServiceTable) -> Result<(), NetError> {
        self.inner.rules.lock().await.set_services(table).await?;
        self.tune_conntrack().await;
        Ok(())
    }

    /// Like [`Net::set_services`], but replaces only the given Services. The updates are kept after a failure, and the
    /// next call retries them, even if it has no updates.
    pub async fn update_services(&self, updates: ServiceUpdates) -> Result<(), NetError> {
        self.inner.rules.lock().await.update_services(updates).await?;
        self.tune_conntrack().await;
        Ok(())
    }

    /// Raises the conntrack limits once conntrack is loaded. Call after writing rules.
    async fn tune_conntrack(&self) {
        if let Err(error) =
            self.inner.conntrack_tuned.get_or_try_init(|| conntrack::raise_limits(&self.inner.host)).await
        {
            tracing::debug!(%error, "cannot raise conntrack limits yet: conntrack is not loaded");
        }
    }

    /// Returns those of these Service ports that a host process, a node port or a pod's host port already uses on the
    /// node IP. Each port comes with its name in the Service table.
    pub async fn taken_ports(&self, ports: &[(String, Protocol, u16)]) -> BTreeSet<(Protocol, u16)> {
        match &self.inner.ipv6 {
            _ if ports.is_empty() => BTreeSet::new(),
            Some(second) if self.inner.config.ipv6_alone => second.taken_ports(ports).await,
            _ => self.inner.rules.lock().await.taken_ports(ports),
        }
    }

    /// Replaces the NetworkPolicy rules atomically, without affecting existing connections. Until the first call, a
    /// previous process's rules stay in effect.
    pub async fn set_policies(&self, table: PolicyTable) -> Result<(), NetError> {
        if self.inner.config.ipv6_alone {
            return Ok(());
        }
        let mut policies = self.inner.policies.lock().await;
        let attached = self.with_ipam(|ipam| Ok(AttachedPods::from_ipam(ipam))).ok();
        policies.set(table, attached.as_ref()).await
    }

    /// Redirects the cluster DNS IP to the node's own server. This takes precedence over a Service with the same IP.
    pub async fn set_dns(&self, redirect: Option<DnsRedirect>) -> Result<(), NetError> {
        self.inner.rules.lock().await.update(|inputs| inputs.dns = redirect).await
    }

    /// Sends the queries of pods to port 53 of this pod, instead of the address of [`Net::set_dns`].
    #[doc(hidden)]
    pub async fn set_dns_pod(&self, pod: Option<Ipv4Addr>) -> Result<(), NetError> {
        self.inner.rules.lock().await.update(|inputs| inputs.dns_pod = pod).await
    }

    #[doc(hidden)]
    pub async fn set_replication_ports(&self, ports: Option<ReplicationPorts>) -> Result<(), NetError> {
        let of = |is_ipv6| ports.clone().filter(|ports| ports.address.is_ipv6() == is_ipv6);
        self.inner.rules.lock().await.update(|inputs| inputs.replication = of(false)).await?;
        self.update_rules6(|inputs| inputs.replication = of(true)).await
    }

    /// Host firewalls that block pod traffic and to which rk cannot add exceptions.
    pub fn firewall_conflicts(&self) -> tokio::sync::watch::Receiver<Vec<FirewallConflict>> {
        self.inner.host_firewall.conflicts()
    }

    /// Whether the host's firewalls accept a new TCP connection to each of these addresses of the host. It only reads
    /// the rules.
    pub async fn check_inbound(&self, addresses: &[std::net::SocketAddr]) -> Vec<InboundCheck> {
        host_firewall::inbound::check(&self.inner.host, &self.inner.config.table, addresses).await
    }

    /// Removes all links, routes, leases and tables. Sysctls are left unchanged.
    pub async fn teardown(&self) -> Result<(), NetError> {
        self.inner.host_firewall.close().await;
        {
            let mut fabric = self.inner.fabric.lock().await;
            fabric.up = None;
            *self.lock_ipam() = None;
        }
        self.inner.rules.lock().await.invalidate();
        self.inner.policies.lock().await.invalidate();
        self.reset6().await;
        remove::everything(&self.inner.config, &self.inner.host).await?;
        ipam::forget(&self.inner.config.state_dir)
    }

    /// Like [`Net::teardown`], but needs only the configuration. Leases are kept, so that restarted pods get the same
    /// addresses even if no server is reachable.
    pub async fn remove(config: &NetConfig) -> Result<(), NetError> {
        remove::everything(config, &Netns::current()?).await
    }

    /// Updates the policy rules after pod addresses have changed.
    async fn apply_policies(&self) -> Result<(), NetError> {
        let mut policies = self.inner.policies.lock().await;
        // Read the attached pods while holding the lock, as for host ports.
        let first = match self.with_ipam(|ipam| Ok(AttachedPods::from_ipam(ipam))) {
            Ok(attached) if !self.inner.config.ipv6_alone => policies.sync(&attached).await,
            _ => Ok(()),
        };
        first.and(self.apply_policies6().await)
    }

    fn lock_node_ip(&self) -> parking_lot::MutexGuard<'_, IpAddr> {
        self.inner.node_ip.lock()
    }

    /// The configuration with the current node IP.
    fn current_config(&self) -> NetConfig {
        let config = self.inner.config.clone();
        match *self.lock_node_ip() {
            IpAddr::V4(node_ip) => NetConfig { node_ip, ..config },
            IpAddr::V6(ip) => NetConfig { node_ip6: Some(ip), ..config },
        }
    }

    fn lock_ipam(&self) -> parking_lot::MutexGuard<'_, Option<Ipam>> {
        self.inner.ipam.lock()
    }

    fn with_ipam<T>(&self, act: impl FnOnce(&mut Ipam) -> Result<T, NetError>) -> Result<T, NetError> {
        act(self.lock_ipam().as_mut().ok_or(NetError::NotReady)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn futures_are_send() {
        fn sendable<T: Send>(_: T) {}
        let _ = |net: &Net, attach: PodAttach, config: NetConfig, alive: &BTreeSet<String>| {
            sendable(Net::start(config));
            sendable(net.attach(attach));
            sendable(net.detach("a"));
            sendable(net.limit_bandwidth("a", Path::new("/"), Bandwidth::default()));
            sendable(net.retain(alive));
            sendable(net.set_peers(Vec::new()));
            sendable(net.set_services(ServiceTable::default()));
            sendable(net.update_services(ServiceUpdates::new()));
            sendable(net.set_dns(None));
            sendable(net.taken_ports(&[]));
            sendable(net.set_policies(PolicyTable::default()));
            sendable(net.set_node_ip(Ipv4Addr::LOCALHOST.into()));
            sendable(net.set_dns6(None));
            sendable(net.set_pod_cidr6(None));
            sendable(net.set_node_ip6(None));
            sendable(net.set_services6(ServiceTable::default()));
            sendable(net.set_policies6(PolicyTable::default()));
            sendable(net.repair());
            sendable(net.teardown());
        };
    }
}
