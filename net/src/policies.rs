//! Enforces NetworkPolicies in a separate nftables table. It is written as soon as the policies are known,
//! independently of Services, and stays in effect while rk is not running.
//!
//! [`PolicyTable`] is keyed by pod ID, so a pod's rules can be written after it gets its lease and before its link is
//! up. `render` builds the rules, and `l2_isolation` forces traffic between local pods through the node's routing,
//! where the rules apply. Without restricted pods the table does not exist and costs nothing. `anti_spoofing` applies
//! to all pods, because the rules identify pods by IP.

mod admin_rules;
mod anti_spoofing;
mod l2_isolation;
mod render;
mod reverse_path;
pub(crate) mod size;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

pub use self::admin_rules::{AdminRuleAction, AdminRuleGroup, AdminRuleList, PodAdminTiers, Tiers};
use self::anti_spoofing::{AntiSpoofing, SUFFIXES};
use self::l2_isolation::L2Isolation;
use self::render::{ChainIds, render};
use self::size::PolicyBackend;
use crate::config::{NetConfig, Protocol};
use crate::error::NetError;
use crate::family::{self, Address};
use crate::ipam::Ipam;
use crate::netlink;
use crate::netns::Netns;
use crate::nft::apply::Firewall;
use crate::packet_filter::PacketFilter;

/// Appended to the Service table's name.
const SUFFIX: &str = "-policies";

/// The pods whose traffic is restricted. All others are unrestricted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyTable<A: Address = Ipv4Addr> {
    /// NetworkPolicy rules, by the ID with which the pod is attached.
    pub pods: BTreeMap<String, PodRules<A>>,
    /// AdminNetworkPolicy rules, by the same IDs.
    pub rulings: BTreeMap<String, PodAdminTiers<A>>,
}

/// A pod's NetworkPolicy rules. `None` allows everything in that direction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodRules<A: Address = Ipv4Addr> {
    pub ingress: Option<Arc<Allowed<A>>>,
    pub egress: Option<Arc<Allowed<A>>>,
}

/// The allowed connections. All others are rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowed<A: Address = Ipv4Addr> {
    /// Identifies this rule set: shared by all pods that have it, unique among rule sets, and stable across updates.
    pub name: String,
    pub connections: BTreeMap<Ports, Peers<A>>,
}

/// Destination ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ports {
    /// All ports, including protocols without ports.
    All,
    /// An inclusive range.
    Range { protocol: Protocol, first: u16, last: u16 },
}

/// Peer addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peers<A: Address = Ipv4Addr> {
    pub everybody: bool,
    pub addresses: BTreeSet<A>,
    /// Inclusive ranges. They may overlap and be in any order.
    pub ranges: Vec<(A, A)>,
}

impl<A: Address> Default for PolicyTable<A> {
    fn default() -> Self {
        Self { pods: BTreeMap::new(), rulings: BTreeMap::new() }
    }
}

impl<A: Address> PolicyTable<A> {
    fn is_empty(&self) -> bool {
        self.pods.is_empty() && self.rulings.is_empty()
    }
}

impl<A: Address> Default for PodRules<A> {
    fn default() -> Self {
        Self { ingress: None, egress: None }
    }
}

impl<A: Address> Default for Allowed<A> {
    fn default() -> Self {
        Self { name: String::new(), connections: BTreeMap::new() }
    }
}

impl<A: Address> Default for Peers<A> {
    fn default() -> Self {
        Self { everybody: false, addresses: BTreeSet::new(), ranges: Vec::new() }
    }
}

impl<A: Address> Allowed<A> {
    /// Whether a connection to `port` is allowed with `peer`.
    pub fn permits(&self, peer: A, protocol: Protocol, port: u16) -> bool {
        self.connections.iter().any(|(ports, peers)| ports.contain(protocol, port) && peers.contain(peer))
    }
}

impl Ports {
    pub fn contain(self, of: Protocol, port: u16) -> bool {
        match self {
            Self::All => true,
            Self::Range { protocol, first, last } => protocol == of && (first..=last).contains(&port),
        }
    }
}

impl<A: Address> Peers<A> {
    pub fn contain(&self, ip: A) -> bool {
        self.everybody
            || self.addresses.contains(&ip)
            || self.ranges.iter().any(|(first, last)| (*first..=*last).contains(&ip))
    }
}

/// Whether `table` is one of rk's, given that the Service table is named `own`.
pub(crate) fn is_own(table: &str, own: &str) -> bool {
    table.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest == SUFFIX || SUFFIXES.contains(&rest))
}

/// The pods that have an address in the family, and the gateway from which the bridge's MAC address is derived.
pub(crate) struct AttachedPods<A: Address = Ipv4Addr> {
    pub(crate) gateway: Ipv4Addr,
    pub(crate) pods: Vec<(String, A)>,
}

impl AttachedPods {
    pub(crate) fn from_ipam(ipam: &Ipam) -> Self {
        let pods = ipam.iter().map(|(pod_id, lease)| (pod_id.clone(), lease.ip)).collect();
        Self { gateway: ipam.gateway(), pods }
    }
}

/// One IP family's part of the pod network.
pub(crate) struct PodNetwork {
    bridge: String,
    cluster_cidr: IpNet,
    service_cidr: IpNet,
    /// Whether pods have no address of the other family.
    is_single_stack: bool,
    filter: PacketFilter,
}

impl PodNetwork {
    pub(crate) fn new<N: Into<IpNet>>(
        config: &NetConfig,
        cluster_cidr: N,
        service_cidr: N,
        filter: PacketFilter,
    ) -> Self {
        Self {
            filter,
            bridge: config.bridge.clone(),
            cluster_cidr: cluster_cidr.into(),
            service_cidr: service_cidr.into(),
            is_single_stack: config.second.is_none() || config.ipv6_alone,
        }
    }

    /// A placeholder for removing tables.
    fn unused<N: Into<IpNet> + Default>() -> Self {
        Self::new(&NetConfig::default(), N::default(), N::default(), PacketFilter::default())
    }
}

/// Programs one IP family's policy rules into the kernel.
pub(crate) struct Policies<A: Address = Ipv4Addr> {
    firewall: Firewall,
    l2_isolation: L2Isolation,
    anti_spoofing: AntiSpoofing<A>,
    /// `None` until the first update; a previous process's rules stay in effect until then.
    desired: Option<PolicyTable<A>>,
    numbers: ChainIds,
    backend: PolicyBackend,
    /// Whether the table is known not to exist.
    is_removed: bool,
    /// Whether another program may have deleted a part of the tables.
    is_damaged: bool,
    /// Whether this instance manages layer 2 isolation, which is shared by both IP families.
    manages_l2_isolation: bool,
}

impl<A: Address> Policies<A> {
    /// `table` is the Service table's name.
    pub(crate) fn new(
        host: &Netns,
        table: &str,
        network: PodNetwork,
        backend: PolicyBackend,
        manages_l2_isolation: bool,
    ) -> netlink::Result<Self> {
        let filter = network.filter;
        let anti_spoofing = AntiSpoofing::new(host, table, network)?;
        let table = format!("{table}{SUFFIX}");
        Ok(Self {
            anti_spoofing,
            l2_isolation: L2Isolation::new(host.nftables()?, table.clone()),
            firewall: Firewall::new(host.nftables()?, family::tables::<A>(), table, filter),
            desired: None,
            numbers: ChainIds::default(),
            backend,
            is_removed: false,
            is_damaged: false,
            manages_l2_isolation,
        })
    }

    pub(crate) async fn set(
        &mut self,
        desired: PolicyTable<A>,
        attached: Option<&AttachedPods<A>>,
    ) -> Result<(), NetError> {
        self.desired = Some(desired);
        match attached {
            Some(attached) => self.sync(attached).await,
            // The rules are written when the first pod gets an address.
            None => Ok(()),
        }
    }

    /// Atomically updates the rules for the attached pods.
    pub(crate) async fn sync(&mut self, attached: &AttachedPods<A>) -> Result<(), NetError> {
        self.anti_spoofing.ensure(&attached.pods).await?;
        let Some(desired) = &self.desired else { return Ok(()) };
        if desired.is_empty() {
            return self.remove_rules().await;
        }
        self.is_removed = false;
        if self.manages_l2_isolation {
            self.l2_isolation.ensure(desired, attached).await;
        }
        self.firewall.apply(render(desired, &attached.pods, self.backend, &mut self.numbers)).await
    }

    async fn remove_rules(&mut self) -> Result<(), NetError> {
        if !self.is_removed {
            let doing = |source| NetError::Netlink { doing: "remove the rules of network policies".into(), source };
            self.firewall.clear().await.map_err(doing)?;
            if self.manages_l2_isolation {
                self.l2_isolation.clear().await.map_err(doing)?;
            }
            self.is_removed = true;
        }
        Ok(())
    }

    /// Rewrites the rules if another program removed them, and returns whether it did.
    pub(crate) async fn repair(&mut self, attached: &AttachedPods<A>) -> Result<bool, NetError> {
        let is_whole = !self.firewall.wrote() || self.firewall.exists().await.unwrap_or(false);
        if is_whole && !self.is_damaged && !self.anti_spoofing.is_gone().await {
            return Ok(false);
        }

        self.invalidate();
        self.sync(attached).await?;
        self.is_damaged = false;
        Ok(true)
    }

    /// Makes the next repair rewrite the tables.
    pub(crate) fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// Makes the next update rewrite the tables. Call after removing them.
    pub(crate) fn invalidate(&mut self) {
        self.firewall.invalidate();
        self.l2_isolation.invalidate();
        self.anti_spoofing.invalidate();
        self.is_removed = false;
    }
}

/// Removes the policy tables, given the Service table's name. Succeeds if they do not exist.
pub(crate) async fn remove(host: &Netns, table: &str) -> netlink::Result<()> {
    remove6(host, table).await?;
    let mut policies =
        Policies::<Ipv4Addr>::new(host, table, PodNetwork::unused::<Ipv4Net>(), PolicyBackend::default(), true)?;
    policies.firewall.clear().await?;
    policies.anti_spoofing.clear().await?;
    policies.l2_isolation.clear().await
}

/// Removes only the IPv6 tables.
pub(crate) async fn remove6(host: &Netns, table: &str) -> netlink::Result<()> {
    let mut policies =
        Policies::<Ipv6Addr>::new(host, table, PodNetwork::unused::<Ipv6Net>(), PolicyBackend::default(), false)?;
    policies.firewall.clear().await?;
    policies.anti_spoofing.clear().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_own_table_names() {
        assert!(["rk", "rk-policies", "rk-sources", "rk-sources6"].into_iter().all(|table| is_own(table, "rk")));
        assert!(!is_own("rk2", "rk") && !is_own("rk-policies-of-mine", "rk") && !is_own("r", "rk"));
    }

    #[test]
    fn ports_and_peers_must_both_match() {
        let web = Ports::Range { protocol: Protocol::Tcp, first: 80, last: 81 };
        let (near, far) = (Ipv4Addr::new(10, 42, 0, 2), Ipv4Addr::new(192, 0, 2, 9));
        let friends = Peers { addresses: BTreeSet::from([near]), ..Peers::default() };
        let outside = Peers { ranges: vec![(Ipv4Addr::new(192, 0, 2, 0), far)], ..Peers::default() };
        let allowed =
            Allowed { name: String::new(), connections: BTreeMap::from([(web, friends), (Ports::All, outside)]) };
        assert!(allowed.permits(near, Protocol::Tcp, 81) && allowed.permits(far, Protocol::Udp, 7));
        assert!(!allowed.permits(near, Protocol::Tcp, 82) && !allowed.permits(near, Protocol::Udp, 80));
        assert!(!allowed.permits(Ipv4Addr::new(192, 0, 2, 10), Protocol::Tcp, 80));
    }
}
