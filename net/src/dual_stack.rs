//! IPv6 pod networking, on the same interfaces as IPv4. In an IPv6-only cluster, failures here keep pods from starting.
//!
//! IPv6 has no separate leases: a pod's IPv6 address has the same index in the IPv6 pod CIDR as its IPv4 address has
//! in the IPv4 one ([`ipam::matching_ipv6`]). The rules are the same as for IPv4, in `ip6` tables. In a dual-stack
//! cluster a failure leaves IPv4 working, and is retried by [`Net::set_pod_cidr6`] or the next repair.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::Ipv6Net;
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::config::{Backend, DnsRedirect, HostPort, Ipv6Cidrs, NetConfig, Peer, PodAddr, PortConflict, Protocol};
use crate::error::NetError;
use crate::links::ipv6::{self as links, AddressPair};
use crate::links::{NetlinkContext as _, pod, wireguard};
use crate::listening_ports::SocketTables;
use crate::netlink::nftables::Family;
use crate::netns::Netns;
use crate::nft::apply::Firewall;
use crate::nft::render::Inputs;
use crate::packet_filter::PacketFilter;
use crate::pods::host_ports;
use crate::policies::{AttachedPods, PodNetwork, Policies, PolicyTable};
use crate::service::{ServiceTable, ServiceUpdates};
use crate::service_rules::ServiceRules;
use crate::{ActiveLinks, Inner, LinkState, Net, ipam, remove};

pub(crate) struct Ipv6Network {
    ranges: Ipv6Cidrs,
    /// Short critical sections, never across an await.
    state: Mutex<State>,
    rules: tokio::sync::Mutex<ServiceRules<Ipv6Addr>>,
    policies: tokio::sync::Mutex<Policies<Ipv6Addr>>,
}

/// The node's IPv6 pod CIDR.
#[derive(Clone, Copy, Default)]
struct State {
    /// The most recently requested CIDR.
    desired: Option<Ipv6Net>,
    /// The CIDR that pods have addresses in. It differs from `desired` after a failure.
    active: Option<Ipv6Net>,
}

impl Ipv6Network {
    /// Must be called in the host's network namespace.
    pub(crate) fn new(
        config: &NetConfig,
        ranges: Ipv6Cidrs,
        host: &Netns,
        filter: PacketFilter,
        policy_backend: crate::PolicyBackend,
    ) -> Result<Self, NetError> {
        let opening = || "open a netlink socket".to_owned();
        let node_ip = config.node_ip6.unwrap_or(Ipv6Addr::UNSPECIFIED);
        let inputs = Inputs::new(&config.bridge, ranges.cluster_cidr, ranges.service_cidr, node_ip);
        let firewall = Firewall::new(host.nftables().doing(opening)?, Family::Ip6, config.table.clone(), filter);
        let rules = ServiceRules::new(firewall, host.conntrack().doing(opening)?, SocketTables::open()?, inputs, true);
        let pods = PodNetwork::new(config, ranges.cluster_cidr, ranges.service_cidr, filter);
        let policies = Policies::new(host, &config.table, pods, policy_backend, config.ipv6_alone).doing(opening)?;
        Ok(Self {
            ranges,
            state: Mutex::default(),
            rules: tokio::sync::Mutex::new(rules),
            policies: tokio::sync::Mutex::new(policies),
        })
    }

    pub(crate) async fn taken_ports(&self, ports: &[(String, Protocol, u16)]) -> BTreeSet<(Protocol, u16)> {
        self.rules.lock().await.taken_ports(ports)
    }
}

impl Net {
    /// Sets or removes the node's IPv6 pod CIDR. Idempotent. Running pods get their address at once, so set the
    /// policies first ([`Net::set_policies6`]).
    pub async fn set_pod_cidr6(&self, cidr: Option<Ipv6Net>) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else {
            return if cidr.is_none() { Ok(()) } else { Err(NetError::NoSecondFamily) };
        };
        if cidr.is_some() && !links::is_supported() {
            return Err(NetError::NoIpv6);
        }
        let cidr = cidr.map(|cidr| cidr.trunc());
        let fabric = self.inner.fabric.lock().await;
        let State { desired, active } = *second.state.lock();
        if cidr.is_some() && cidr == desired && desired == active {
            return Ok(());
        }
        second.state.lock().desired = cidr;
        match cidr {
            Some(_) => self.bring_up6(&fabric).await,
            None => self.take_down6(&fabric).await,
        }
    }

    /// Sets or removes the node's IPv6 address. Idempotent.
    pub async fn set_node_ip6(&self, ip: Option<Ipv6Addr>) -> Result<(), NetError> {
        let ip = ip.unwrap_or(Ipv6Addr::UNSPECIFIED);
        self.update_rules6(|inputs| inputs.node_ip = ip).await
    }

    /// The IPv6 equivalent of [`Net::set_services`].
    pub async fn set_services6(&self, table: ServiceTable<Ipv6Addr>) -> Result<(), NetError> {
        match &self.inner.ipv6 {
            Some(second) => second.rules.lock().await.set_services(table).await?,
            None if table.ports.is_empty() => return Ok(()),
            None => return Err(NetError::NoSecondFamily),
        }
        self.tune_conntrack().await;
        Ok(())
    }

    /// The IPv6 equivalent of [`Net::update_services`].
    pub async fn update_services6(&self, updates: ServiceUpdates<Ipv6Addr>) -> Result<(), NetError> {
        let second = self.inner.ipv6.as_ref().ok_or(NetError::NoSecondFamily)?;
        second.rules.lock().await.update_services(updates).await?;
        self.tune_conntrack().await;
        Ok(())
    }

    /// The IPv6 equivalent of [`Net::set_dns`].
    pub async fn set_dns6(&self, redirect: Option<DnsRedirect<Ipv6Addr>>) -> Result<(), NetError> {
        self.update_rules6(|inputs| inputs.dns = redirect).await
    }

    /// The IPv6 equivalent of [`Net::set_policies`]. Both tables restrict the same pods.
    pub async fn set_policies6(&self, table: PolicyTable<Ipv6Addr>) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else {
            return if table.pods.is_empty() { Ok(()) } else { Err(NetError::NoSecondFamily) };
        };
        let mut policies = second.policies.lock().await;
        policies.set(table, self.attached6().as_ref()).await
    }

    /// The pods' IPv6 gateway, or `None` while no IPv6 pod CIDR is active.
    pub fn gateway6(&self) -> Option<Ipv6Addr> {
        self.gateway_pair().map(|gateway| gateway.ip6)
    }

    fn gateway_pair(&self) -> Option<AddressPair> {
        self.address_pair(self.ipam_gateway()?)
    }

    /// Pairs an IPv4 address with its IPv6 address.
    fn address_pair(&self, ip: Ipv4Addr) -> Option<AddressPair> {
        let range = self.inner.ipv6.as_ref()?.state.lock().active?;
        let first = self.with_ipam(|ipam| Ok(ipam.range())).ok()?;
        Some(AddressPair { ip, ip6: ipam::matching_ipv6(ip, first, range) })
    }

    /// Configures IPv6 on the existing interfaces. If that fails, pods continue without IPv6.
    async fn bring_up6(&self, fabric: &LinkState) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else { return Ok(()) };
        let (Some(up), Some(range)) = (&fabric.up, second.state.lock().desired) else { return Ok(()) };
        let done = self.configure_ipv6(second, up, fabric.peers.as_deref(), range).await;
        if done.is_err() {
            second.state.lock().active = None;
        }
        done
    }

    async fn configure_ipv6(
        &self,
        second: &Ipv6Network,
        up: &ActiveLinks,
        peers: Option<&[Peer]>,
        range: Ipv6Net,
    ) -> Result<(), NetError> {
        let Inner { config, host, route, .. } = &*self.inner;
        let first = self.with_ipam(|ipam| Ok(ipam.range()))?;
        if !ipam::is_ipv6_cidr_large_enough(first, range) {
            return Err(NetError::Cidr6TooSmall(range));
        }
        let gateway =
            AddressPair { ip: ipam::gateway(first), ip6: ipam::matching_ipv6(ipam::gateway(first), first, range) };
        links::enable_forwarding(host).await?;
        links::enable(host, &config.bridge).await?;
        links::enable(host, config.device().0).await?;
        links::ensure_bridge(route, up.bridge, gateway.ip6, range, second.ranges.service_cidr).await?;
        if config.backend == Backend::Wireguard {
            wireguard::route_cluster_cidr(route, up.overlay, second.ranges.cluster_cidr.into()).await?;
        }
        if let Some(peers) = peers {
            self.connect(&up.uplink, up.overlay, peers, Some(gateway.ip6)).await?;
        }
        // Pods attached from now on get their IPv6 address in `attach`.
        let is_new = second.state.lock().active.replace(range) != Some(range);
        self.apply_policies6().await?;
        self.apply_host_ports6().await?;
        self.tune_conntrack().await;
        self.configure_pods6(up.bridge, gateway, |ip| AddressPair { ip, ip6: ipam::matching_ipv6(ip, first, range) })
            .await?;
        if is_new {
            info!(cidr = %range, gateway = %gateway.ip6, "IPv6 pod network is up");
        }
        Ok(())
    }

    /// Adds IPv6 addresses to the existing pods.
    async fn configure_pods6(
        &self,
        bridge: u32,
        gateway: AddressPair,
        twins: impl Fn(Ipv4Addr) -> AddressPair,
    ) -> Result<(), NetError> {
        let route = &self.inner.route;
        let pods = pod::list(route).await?;
        for pod in &pods {
            links::add_pod_neighbour(route, bridge, twins(pod.ip)).await?;
        }
        for (ip, netns) in links::running(route, &pods).await {
            // The pod may be terminating or have changed its own network. That must not affect the others.
            if let Err(error) = links::ensure_inside(&netns, twins(ip), gateway).await {
                warn!(pod = %ip, %error, "cannot add the IPv6 address to a running pod");
            }
        }
        Ok(())
    }

    /// Syncs IPv6 after the interfaces were created. In a dual-stack cluster, errors are only logged so that IPv4 keeps
    /// working.
    pub(crate) async fn sync6(&self, fabric: &LinkState) -> Result<(), NetError> {
        let followed = match &self.inner.ipv6 {
            Some(_) => self.bring_up6(fabric).await,
            // The cluster may have been dual-stack before.
            None => self.take_down6(fabric).await,
        };
        match followed {
            Err(error) if !self.inner.config.ipv6_alone => {
                let reason = error.source().map(ToString::to_string);
                warn!(%error, reason, "cannot configure the IPv6 pod network; IPv4 is not affected");
                Ok(())
            }
            other => other,
        }
    }

    async fn take_down6(&self, fabric: &LinkState) -> Result<(), NetError> {
        let Inner { config, host, route, ipv6, .. } = &*self.inner;
        let Some(up) = &fabric.up else { return Ok(()) };
        self.reset6().await;
        // If the bridge has no IPv6 address, no pod has one.
        let was_up = links::strip(route, up.bridge).await?;
        if was_up || ipv6.is_some() {
            remove::ipv6(config, host, route).await?;
        }
        if was_up {
            for netns in links::running(route, &pod::list(route).await?).await.values() {
                links::strip_pod(netns).await?;
            }
        }
        Ok(())
    }

    /// Adds the IPv6 address to a pod whose interface exists.
    pub(crate) async fn attach6(&self, address: &mut PodAddr, netns: &Netns, bridge: u32) -> Result<(), NetError> {
        let (Some(pod), Some(gateway)) = (self.address_pair(address.ip), self.gateway_pair()) else { return Ok(()) };
        links::add_pod_neighbour(&self.inner.route, bridge, pod).await?;
        links::ensure_inside(netns, pod, gateway).await?;
        (address.ip6, address.gateway6) = (Some(pod.ip6), Some(gateway.ip6));
        Ok(())
    }

    pub(crate) async fn detach6(&self, ip: Ipv4Addr) {
        let Some(pod) = self.address_pair(ip) else { return };
        let bridge = self.inner.fabric.lock().await.up.as_ref().map(|up| up.bridge);
        if let Some(bridge) = bridge {
            links::remove_pod_neighbour(&self.inner.route, bridge, pod).await;
        }
    }

    /// Fills in the IPv6 fields of the address.
    pub(crate) fn with_ipv6(&self, address: PodAddr) -> PodAddr {
        let ip6 = self.address_pair(address.ip).map(|twins| twins.ip6);
        PodAddr { ip6, gateway6: ip6.and_then(|_| self.gateway6()), ..address }
    }

    /// Fails if a host process listens on one of these host ports over IPv6.
    pub(crate) async fn check_host_ports6(&self, ports: &[HostPort]) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else { return Ok(()) };
        if second.state.lock().active.is_none() {
            return Ok(());
        }
        second.rules.lock().await.check_host_ports(ports)
    }

    pub(crate) async fn port_conflicts6(&self, ports: &[HostPort]) -> Vec<PortConflict> {
        let Some(second) = &self.inner.ipv6 else { return Vec::new() };
        if second.state.lock().active.is_none() {
            return Vec::new();
        }
        second.rules.lock().await.conflicts(ports)
    }

    pub(crate) async fn update_rules6(&self, change: impl FnOnce(&mut Inputs<Ipv6Addr>)) -> Result<(), NetError> {
        match &self.inner.ipv6 {
            Some(second) => second.rules.lock().await.update(change).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn set_peer_rules6(&self, peers: (Vec<Ipv6Addr>, Vec<Ipv6Addr>)) -> Result<(), NetError> {
        match &self.inner.ipv6 {
            Some(second) => second.rules.lock().await.set_peers(peers).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn apply_host_ports6(&self) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else { return Ok(()) };
        let mut rules = second.rules.lock().await;
        let Some(range) = second.state.lock().active else { return Ok(()) };
        // Read under the lock, as for IPv4.
        let ports = self.with_ipam(|ipam| Ok(host_ports(ipam, |ip| ipam::matching_ipv6(ip, ipam.range(), range))))?;
        rules.update(|inputs| (inputs.pod_cidr, inputs.host_ports) = (Some(range), ports)).await
    }

    pub(crate) async fn apply_policies6(&self) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else { return Ok(()) };
        let mut policies = second.policies.lock().await;
        match self.attached6() {
            Some(attached) => policies.sync(&attached).await,
            None => Ok(()),
        }
    }

    fn attached6(&self) -> Option<AttachedPods<Ipv6Addr>> {
        let range = self.inner.ipv6.as_ref()?.state.lock().active?;
        let AttachedPods { gateway, pods } = self.with_ipam(|ipam| Ok(AttachedPods::from_ipam(ipam))).ok()?;
        let first = self.with_ipam(|ipam| Ok(ipam.range())).ok()?;
        let pods = pods.into_iter().map(|(pod_id, ip)| (pod_id, ipam::matching_ipv6(ip, first, range)));
        Some(AttachedPods { gateway, pods: pods.collect() })
    }

    /// Restores what another program removed, and retries failed changes.
    pub(crate) async fn repair6(&self) -> Result<(), NetError> {
        let Some(second) = &self.inner.ipv6 else { return Ok(()) };
        let State { desired, active } = *second.state.lock();
        if desired != active {
            let fabric = self.inner.fabric.lock().await;
            return self.bring_up6(&fabric).await;
        }
        if active.is_some() {
            // A NIC may have been added.
            links::enable_forwarding(&self.inner.host).await?;
        }
        if let Some(attached) = self.attached6()
            && second.policies.lock().await.repair(&attached).await?
        {
            warn!("the IPv6 NetworkPolicy rules were removed externally; restored them");
        }
        if second.rules.lock().await.repair().await? {
            warn!(table = %self.inner.config.table, "the IPv6 Service rules were removed externally; restored them");
        }
        Ok(())
    }

    /// Makes [`Self::repair6`] rewrite the IPv6 tables, even if they still exist.
    pub(crate) async fn mark_rules_damaged6(&self) {
        let Some(second) = &self.inner.ipv6 else { return };

        second.policies.lock().await.mark_damaged();
        second.rules.lock().await.mark_damaged();
    }

    /// Resets the state after teardown.
    pub(crate) async fn reset6(&self) {
        let Some(second) = &self.inner.ipv6 else { return };
        *second.state.lock() = State::default();
        second.rules.lock().await.invalidate();
        second.policies.lock().await.invalidate();
    }
}
