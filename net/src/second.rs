//! The node's part of the cluster's second address family: IPv6 beside IPv4, on the same interfaces. In a cluster of IPv6 alone there is
//! nothing beside it, and what fails here keeps pods from starting.
//!
//! There are no leases: a pod's IPv6 address is at the same place of the node's IPv6 range as its IPv4 one is in the other
//! ([`ipam::twin`]). The rules are those of the first family, in tables of nftables' family `ip6`. Whatever fails here leaves
//! IPv4 as it is, and is tried again with [`Net::set_pod_cidr6`] or the next repair.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use ipnet::Ipv6Net;
use tracing::{info, warn};

use crate::config::{Backend, DnsRedirect, HostPort, NetConfig, Peer, PodAddr, PortConflict, Protocol, Second};
use crate::error::NetError;
use crate::links::second::{self as links, Twins};
use crate::links::{Doing as _, pod, wireguard};
use crate::listeners::Tables;
use crate::netlink::nftables::Family;
use crate::netns::Netns;
use crate::nft::firewall::Firewall;
use crate::nft::render::Inputs;
use crate::pods::host_ports;
use crate::policies::{Attached, Policies, PolicyTable};
use crate::rules::Rules;
use crate::service::ServiceTable;
use crate::{Fabric, Inner, Net, Up, ipam, remove};

pub(crate) struct SecondFamily {
    ranges: Second,
    /// Short critical sections, never across an await.
    state: Mutex<State>,
    rules: tokio::sync::Mutex<Rules<Ipv6Addr>>,
    policies: tokio::sync::Mutex<Policies<Ipv6Addr>>,
}

/// The node's range.
#[derive(Clone, Copy, Default)]
struct State {
    /// As it was told last.
    wanted: Option<Ipv6Net>,
    /// That pods have addresses of. The other one while something is amiss.
    present: Option<Ipv6Net>,
}

impl SecondFamily {
    /// Must be called in the host's network namespace.
    pub(crate) fn new(config: &NetConfig, ranges: Second, host: &Netns) -> Result<Self, NetError> {
        let opening = || "open a netlink socket".to_owned();
        let node_ip = config.node_ip6.unwrap_or(Ipv6Addr::UNSPECIFIED);
        let inputs = Inputs::new(&config.bridge, ranges.cluster_cidr, ranges.service_cidr, node_ip);
        let firewall = Firewall::new(host.nftables().doing(opening)?, Family::Ip6, config.table.clone());
        let rules = Rules::new(firewall, host.conntrack().doing(opening)?, Tables::open()?, inputs, true);
        let pods = (config.bridge.as_str(), ranges.cluster_cidr);
        let policies = Policies::new(host, &config.table, pods, config.ipv6_alone).doing(opening)?;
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

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Net {
    /// The node's IPv6 range; `None`: it has none, or none any more. Idempotent. Pods that run get their address at once, so the
    /// policies are to be known before ([`Net::set_policies6`]).
    pub async fn set_pod_cidr6(&self, cidr: Option<Ipv6Net>) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else {
            return if cidr.is_none() { Ok(()) } else { Err(NetError::NoSecondFamily) };
        };
        if cidr.is_some() && !links::is_supported() {
            return Err(NetError::NoIpv6);
        }
        let cidr = cidr.map(|cidr| cidr.trunc());
        let fabric = self.inner.fabric.lock().await;
        let State { wanted, present } = *second.state();
        if cidr.is_some() && cidr == wanted && wanted == present {
            return Ok(());
        }
        second.state().wanted = cidr;
        match cidr {
            Some(_) => self.bring_up6(&fabric).await,
            None => self.take_down6(&fabric).await,
        }
    }

    /// The node has another IPv6 address, or none. Idempotent.
    pub async fn set_node_ip6(&self, ip: Option<Ipv6Addr>) -> Result<(), NetError> {
        let ip = ip.unwrap_or(Ipv6Addr::UNSPECIFIED);
        self.update_rules6(|inputs| inputs.node_ip = ip).await
    }

    /// The services of the second family, as [`Net::set_services`] has those of the first.
    pub async fn set_services6(&self, table: ServiceTable<Ipv6Addr>) -> Result<(), NetError> {
        match &self.inner.second {
            Some(second) => second.rules.lock().await.set_services(table).await?,
            None if table.ports.is_empty() => return Ok(()),
            None => return Err(NetError::NoSecondFamily),
        }
        self.track().await;
        Ok(())
    }

    /// Sends the cluster's DNS address to the node's own server, as [`Net::set_dns`] does.
    pub async fn set_dns6(&self, redirect: Option<DnsRedirect<Ipv6Addr>>) -> Result<(), NetError> {
        self.update_rules6(|inputs| inputs.dns = redirect).await
    }

    /// The policies for addresses of the second family, as [`Net::set_policies`] has those of the first. Both restrict the same
    /// pods.
    pub async fn set_policies6(&self, table: PolicyTable<Ipv6Addr>) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else {
            return if table.pods.is_empty() { Ok(()) } else { Err(NetError::NoSecondFamily) };
        };
        let mut policies = second.policies.lock().await;
        policies.set(table, self.attached6().as_ref()).await
    }

    /// The node's address on its pods' network, by which they reach everything; `None` while the interfaces have no range.
    pub fn gateway6(&self) -> Option<Ipv6Addr> {
        self.gateway_twins().map(|gateway| gateway.ip6)
    }

    fn gateway_twins(&self) -> Option<Twins> {
        self.twins(self.first_place()?)
    }

    /// The address with the one that goes with it.
    fn twins(&self, ip: Ipv4Addr) -> Option<Twins> {
        let range = self.inner.second.as_ref()?.state().present?;
        let first = self.with_ipam(|ipam| Ok(ipam.range())).ok()?;
        Some(Twins { ip, ip6: ipam::twin(ip, first, range) })
    }

    /// Has the second family on the interfaces that there are. Where that fails, pods go on without.
    async fn bring_up6(&self, fabric: &Fabric) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else { return Ok(()) };
        let (Some(up), Some(range)) = (&fabric.up, second.state().wanted) else { return Ok(()) };
        let done = self.equip(second, up, fabric.peers.as_deref(), range).await;
        if done.is_err() {
            second.state().present = None;
        }
        done
    }

    async fn equip(
        &self,
        second: &SecondFamily,
        up: &Up,
        peers: Option<&[Peer]>,
        range: Ipv6Net,
    ) -> Result<(), NetError> {
        let Inner { config, host, route, .. } = &*self.inner;
        let first = self.with_ipam(|ipam| Ok(ipam.range()))?;
        if !ipam::has_twins(first, range) {
            return Err(NetError::Cidr6TooSmall(range));
        }
        let gateway = Twins { ip: ipam::gateway(first), ip6: ipam::twin(ipam::gateway(first), first, range) };
        links::forward(host).await?;
        links::enable(host, &config.bridge).await?;
        links::enable(host, config.device().0).await?;
        links::ensure_bridge(route, up.bridge, gateway.ip6, range, second.ranges.service_cidr).await?;
        if config.backend == Backend::Wireguard {
            wireguard::hold(route, up.overlay, second.ranges.cluster_cidr.into()).await?;
        }
        if let Some(peers) = peers {
            self.connect(&up.uplink, up.overlay, peers, Some(gateway.ip6)).await?;
        }
        // Pods that come from now on see to their addresses themselves.
        let is_new = second.state().present.replace(range) != Some(range);
        self.apply_policies6().await?;
        self.apply_host_ports6().await?;
        self.track().await;
        self.equip_pods(up.bridge, gateway, |ip| Twins { ip, ip6: ipam::twin(ip, first, range) }).await?;
        if is_new {
            info!(cidr = %range, gateway = %gateway.ip6, "pods have IPv6 addresses");
        }
        Ok(())
    }

    /// Gives the pods that there are their second addresses.
    async fn equip_pods(&self, bridge: u32, gateway: Twins, twins: impl Fn(Ipv4Addr) -> Twins) -> Result<(), NetError> {
        let route = &self.inner.route;
        let pods = pod::present(route).await?;
        for pod in &pods {
            links::know_pod(route, bridge, twins(pod.ip)).await?;
        }
        for (ip, netns) in links::running(route, &pods).await {
            // It may be ending, or have changed its own network: the others are not to go without for that.
            if let Err(error) = links::ensure_inside(&netns, twins(ip), gateway).await {
                warn!(pod = %ip, %error, "a pod does not take its IPv6 address");
            }
        }
        Ok(())
    }

    /// After the interfaces were made: the second family follows, and does not keep the first one from working, where there is one.
    pub(crate) async fn follow6(&self, fabric: &Fabric) -> Result<(), NetError> {
        let followed = match &self.inner.second {
            Some(_) => self.bring_up6(fabric).await,
            // The cluster may have had one.
            None => self.take_down6(fabric).await,
        };
        match followed {
            Err(error) if !self.inner.config.ipv6_alone => {
                let reason = error.source().map(ToString::to_string);
                warn!(%error, reason, "the IPv6 network of pods is not as it should be");
                Ok(())
            }
            other => other,
        }
    }

    async fn take_down6(&self, fabric: &Fabric) -> Result<(), NetError> {
        let Inner { config, host, route, second, .. } = &*self.inner;
        let Some(up) = &fabric.up else { return Ok(()) };
        self.forget6().await;
        // Without an address there, no pod has one.
        let was_up = links::strip(route, up.bridge).await?;
        if was_up || second.is_some() {
            remove::second(config, host, route).await?;
        }
        if was_up {
            for netns in links::running(route, &pod::present(route).await?).await.values() {
                links::strip_pod(netns).await?;
            }
        }
        Ok(())
    }

    /// Gives a pod that has its interface its second address, too.
    pub(crate) async fn attach6(&self, address: &mut PodAddr, netns: &Netns, bridge: u32) -> Result<(), NetError> {
        let (Some(pod), Some(gateway)) = (self.twins(address.ip), self.gateway_twins()) else { return Ok(()) };
        links::know_pod(&self.inner.route, bridge, pod).await?;
        links::ensure_inside(netns, pod, gateway).await?;
        (address.ip6, address.gateway6) = (Some(pod.ip6), Some(gateway.ip6));
        Ok(())
    }

    pub(crate) async fn detach6(&self, ip: Ipv4Addr) {
        let Some(pod) = self.twins(ip) else { return };
        let bridge = self.inner.fabric.lock().await.up.as_ref().map(|up| up.bridge);
        if let Some(bridge) = bridge {
            links::forget_pod(&self.inner.route, bridge, pod).await;
        }
    }

    /// The address with what the second family adds to it.
    pub(crate) fn with_second(&self, address: PodAddr) -> PodAddr {
        let ip6 = self.twins(address.ip).map(|twins| twins.ip6);
        PodAddr { ip6, gateway6: ip6.and_then(|_| self.gateway6()), ..address }
    }

    /// Refuses host ports at whose IPv6 addresses the host itself answers.
    pub(crate) async fn check_host_ports6(&self, ports: &[HostPort]) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else { return Ok(()) };
        if second.state().present.is_none() {
            return Ok(());
        }
        second.rules.lock().await.check_host_ports(ports)
    }

    pub(crate) async fn port_conflicts6(&self, ports: &[HostPort]) -> Vec<PortConflict> {
        let Some(second) = &self.inner.second else { return Vec::new() };
        if second.state().present.is_none() {
            return Vec::new();
        }
        second.rules.lock().await.conflicts(ports)
    }

    pub(crate) async fn update_rules6(&self, change: impl FnOnce(&mut Inputs<Ipv6Addr>)) -> Result<(), NetError> {
        match &self.inner.second {
            Some(second) => second.rules.lock().await.update(change).await,
            None => Ok(()),
        }
    }

    pub(crate) async fn apply_host_ports6(&self) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else { return Ok(()) };
        let mut rules = second.rules.lock().await;
        let Some(range) = second.state().present else { return Ok(()) };
        // Read under the lock, as those of the first family are.
        let ports = self.with_ipam(|ipam| Ok(host_ports(ipam, |ip| ipam::twin(ip, ipam.range(), range))))?;
        rules.update(|inputs| (inputs.pod_cidr, inputs.host_ports) = (Some(range), ports)).await
    }

    pub(crate) async fn apply_policies6(&self) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else { return Ok(()) };
        let mut policies = second.policies.lock().await;
        match self.attached6() {
            Some(attached) => policies.follow(&attached).await,
            None => Ok(()),
        }
    }

    fn attached6(&self) -> Option<Attached<Ipv6Addr>> {
        let range = self.inner.second.as_ref()?.state().present?;
        let Attached { gateway, pods } = self.with_ipam(|ipam| Ok(Attached::of(ipam))).ok()?;
        let first = self.with_ipam(|ipam| Ok(ipam.range())).ok()?;
        let pods = pods.into_iter().map(|(pod_id, ip)| (pod_id, ipam::twin(ip, first, range)));
        Some(Attached { gateway, pods: pods.collect() })
    }

    /// Puts back what another program removed, and tries again what has failed.
    pub(crate) async fn repair6(&self) -> Result<(), NetError> {
        let Some(second) = &self.inner.second else { return Ok(()) };
        let State { wanted, present } = *second.state();
        if wanted != present {
            let fabric = self.inner.fabric.lock().await;
            return self.bring_up6(&fabric).await;
        }
        if present.is_some() {
            // There may be another network card.
            links::forward(&self.inner.host).await?;
        }
        if let Some(attached) = self.attached6()
            && second.policies.lock().await.repair(&attached).await?
        {
            warn!("the rules of network policies for IPv6 went away; written again");
        }
        if second.rules.lock().await.repair().await? {
            warn!(table = %self.inner.config.table, "nftables table for IPv6 went away; written again");
        }
        Ok(())
    }

    /// After everything was removed.
    pub(crate) async fn forget6(&self) {
        let Some(second) = &self.inner.second else { return };
        *second.state() = State::default();
        second.rules.lock().await.invalidate();
        second.policies.lock().await.invalidate();
    }
}
