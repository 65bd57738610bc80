//! Keeps pods from sending packets with a source address that is not their own. NetworkPolicies and other hosts identify
//! a sender by that address, and the default capabilities let a pod forge it.
//!
//! A bridge table drops packets from a pod's interface whose source is not the pod's own. This takes two lookups,
//! regardless of the number of pods. ARP and neighbor advertisements are checked too, since a recently freed address may
//! still receive traffic. There are two exceptions. IPv6 link-local addresses are not checked. A packet with a source
//! outside the cluster CIDR may go to the node, where an IP table applies the [`reverse_path`] check.
//!
//! The bridge table does not check interfaces that are not in its sets: those of secondary networks, and those of
//! another rk on the same host.

use std::collections::BTreeSet;

use ipnet::IpNet;
use tracing::warn;

use super::l2_isolation::{CHAIN_PRIORITY, is_unsupported};
use super::{PodNetwork, reverse_path};
use crate::error::NetError;
use crate::family::{self, Address};
use crate::links::pod;
use crate::netlink::expression::{Base as Header, Expression, Op, Register, Verdict, meta};
use crate::netlink::nftables::{Base, Batch, Element, Family, Hook, Maps, Set, Target, Type};
use crate::netlink::{self, Nftables};
use crate::netns::Netns;
use crate::nft::apply::Firewall;
use crate::nft::model::key;
use crate::nft::render::LINK_LOCAL6;

/// Appended to the Service table's name.
pub(super) const SUFFIXES: [&str; 2] = ["-sources", "-sources6"];
const CHAIN: &str = "prerouting";
/// The set of local pods' interfaces.
const PODS: &str = "pods";
/// The set of interface and pod IP pairs.
const ADDRESSES: &str = "addresses";
/// The number of elements per netlink message. A netlink attribute is limited to 64 KiB.
const CHUNK: usize = 400;

const IPV4: u16 = 0x0800;
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;
/// VLAN tags. A second tag would hide the address from the bridge, while the node would still accept the packet.
const TAGS: [u16; 2] = [0x8100, 0x88a8];

/// Interfaces with their pods' addresses.
type Pods<A> = BTreeSet<(String, A)>;

pub(super) struct AntiSpoofing<A: Address> {
    connection: Nftables,
    table: String,
    network: PodNetwork,
    /// The IP table, which has the same name.
    reverse_path: Firewall,
    /// The state that this process last wrote. Before the first write, a previous process's table stays in effect.
    written: Option<Pods<A>>,
    /// Whether the kernel lacks bridge tables, which has been logged.
    is_unavailable: bool,
}

/// The location of the sender's own address in a packet.
#[derive(Clone, Copy)]
struct SourceField {
    header: Header,
    offset: u32,
    length: u32,
}

const IPV4_SOURCE: SourceField = SourceField { header: Header::Network, offset: 12, length: 4 };
const ARP_SENDER: SourceField = SourceField { header: Header::Network, offset: 14, length: 4 };
const IPV6_SOURCE: SourceField = SourceField { header: Header::Network, offset: 8, length: 16 };
const ADVERTISED_TARGET: SourceField = SourceField { header: Header::Transport, offset: 8, length: 16 };

/// The register for comparisons, and for the address that follows an interface name in [`Register::FIRST`].
const VALUE: Register = Register::word(4);

fn is(value: &[u8]) -> Expression {
    Expression::compare(VALUE, Op::Equal, value)
}

impl SourceField {
    fn load(self) -> Expression {
        Expression::payload(self.header, self.offset, self.length, VALUE)
    }

    /// Matches if the address is in `cidr` (`Op::Equal`) or outside of it (`Op::Unequal`).
    fn compare(self, op: Op, cidr: IpNet) -> Vec<Expression> {
        let (network, mask) = (key::address(cidr.network()), key::address(cidr.netmask()));
        let masked = Expression::bitwise(VALUE, &mask, &vec![0; mask.len()]);
        vec![self.load(), masked, Expression::compare(VALUE, op, &network)]
    }
}

/// Drops the frames of this EtherType that match `conditions` and come from a pod. With `unless_own`, a frame passes if
/// that field has the pod's address.
fn drop_rule(protocol: u16, conditions: &[&[Expression]], unless_own: Option<SourceField>) -> Vec<Expression> {
    let mut rule = vec![Expression::meta(meta::PROTOCOL, VALUE), is(&protocol.to_be_bytes())];
    rule.extend(conditions.concat());
    rule.extend([Expression::meta(meta::IIFNAME, Register::FIRST), Expression::lookup(PODS, Register::FIRST, None)]);
    if let Some(field) = unless_own {
        rule.extend([field.load(), Expression::lookup_none(ADDRESSES, Register::FIRST)]);
    }
    rule.push(Expression::verdict(&Verdict::Drop));
    rule
}

/// The rules of the bridge table.
fn rules(network: &PodNetwork) -> Vec<Vec<Expression>> {
    const PACKET_HOST: u8 = 0;
    const ICMPV6: u8 = 58;
    const NEIGHBOR_ADVERTISEMENT: u8 = 136;
    let in_cluster = |field: SourceField| field.compare(Op::Equal, network.cluster_cidr);
    let not_link_local = |field: SourceField| field.compare(Op::Unequal, LINK_LOCAL6);
    // The bridge delivers these frames to other pods without the reverse path check.
    let not_to_node = [Expression::meta(meta::PKTTYPE, VALUE), Expression::compare(VALUE, Op::Unequal, &[PACKET_HOST])];
    let advertisement = [
        Expression::meta(meta::L4PROTO, VALUE),
        is(&[ICMPV6]),
        Expression::payload(Header::Transport, 0, 1, VALUE),
        is(&[NEIGHBOR_ADVERTISEMENT]),
    ];
    let (mut rules, other_family) = if network.cluster_cidr.addr().is_ipv4() {
        let own = vec![
            drop_rule(IPV4, &[&in_cluster(IPV4_SOURCE)], Some(IPV4_SOURCE)),
            drop_rule(IPV4, &[&not_to_node], Some(IPV4_SOURCE)),
            drop_rule(ARP, &[], Some(ARP_SENDER)),
        ];
        (own, vec![drop_rule(IPV6, &[&not_link_local(IPV6_SOURCE)], None)])
    } else {
        let own = vec![
            drop_rule(IPV6, &[&in_cluster(IPV6_SOURCE)], Some(IPV6_SOURCE)),
            drop_rule(IPV6, &[&not_to_node, &not_link_local(IPV6_SOURCE)], Some(IPV6_SOURCE)),
            drop_rule(IPV6, &[&advertisement, &not_link_local(ADVERTISED_TARGET)], Some(ADVERTISED_TARGET)),
        ];
        (own, vec![drop_rule(IPV4, &[], None), drop_rule(ARP, &[], None)])
    };
    if network.is_single_stack {
        rules.extend(other_family);
    }
    rules.extend(TAGS.map(|tag| drop_rule(tag, &[], None)));
    rules
}

/// The keys of both sets.
fn keys<A: Address>(pods: &[&(String, A)]) -> [(&'static str, Vec<Vec<u8>>); 2] {
    let names = pods.iter().map(|(name, _)| key::interface(name));
    let pairs = pods.iter().map(|(name, ip)| [key::interface(name), key::address(*ip)].concat());
    [(PODS, names.collect()), (ADDRESSES, pairs.collect())]
}

impl<A: Address> AntiSpoofing<A> {
    /// `table` is the Service table's name.
    pub(super) fn new(host: &Netns, table: &str, network: PodNetwork) -> netlink::Result<Self> {
        let [first, second] = SUFFIXES;
        let table = format!("{table}{}", if A::IS_IPV6 { second } else { first });
        let reverse_path = Firewall::new(host.nftables()?, family::tables::<A>(), table.clone(), network.filter);
        Ok(Self { connection: host.nftables()?, table, network, reverse_path, written: None, is_unavailable: false })
    }

    /// Installs the rules for these pods. Logs once if the kernel has no bridge tables.
    pub(super) async fn ensure(&mut self, pods: &[(String, A)]) -> Result<(), NetError> {
        if let Err(error) = self.sync(pods).await {
            warn!(%error, "cannot install anti-spoofing rules, so pods on this node can use other pods' IPs; the kernel \
                 needs CONFIG_NF_TABLES_BRIDGE");
        }
        let PodNetwork { bridge, cluster_cidr, service_cidr, .. } = &self.network;
        self.reverse_path.apply(reverse_path::render(bridge, *cluster_cidr, *service_cidr)).await
    }

    async fn sync(&mut self, pods: &[(String, A)]) -> netlink::Result<()> {
        if self.is_unavailable {
            return Ok(());
        }
        let desired: Pods<A> = pods.iter().map(|(pod_id, ip)| (pod::interface_name(pod_id), *ip)).collect();
        let known = self.written.take();
        let is_changed = match &known {
            Some(known) => self.change(known, &desired).await.is_ok(),
            None => false,
        };
        if !is_changed {
            let is_there = self.exists().await?;
            let written = self.write(&desired, is_there).await;
            self.is_unavailable = !is_there && written.as_ref().is_err_and(is_unsupported);
            written?;
        }
        self.written = Some(desired);
        Ok(())
    }

    /// Applies the difference. Fails if another program has changed the table.
    async fn change(&self, known: &Pods<A>, desired: &Pods<A>) -> netlink::Result<()> {
        let gone: Vec<_> = known.difference(desired).collect();
        let new: Vec<_> = desired.difference(known).collect();
        let batch = self.elements(Batch::new(), &gone, Batch::delete_elements);
        self.connection.commit(self.elements(batch, &new, Batch::add_elements)).await
    }

    /// Writes the whole table, replacing any existing one.
    async fn write(&self, desired: &Pods<A>, is_there: bool) -> netlink::Result<()> {
        let (family, table) = (Family::Bridge, self.table.as_str());
        let (name, pair) = ([Type::INTERFACE], [Type::INTERFACE, if A::IS_IPV6 { Type::IPV6 } else { Type::IPV4 }]);
        let base = Base { kind: "filter", hook: Hook::Prerouting, priority: CHAIN_PRIORITY };
        let mut batch = Batch::new();
        if is_there {
            batch = batch.delete_table(family, table);
        }
        batch = batch.add_table(family, table);
        for (name, key) in [(PODS, &name[..]), (ADDRESSES, &pair[..])] {
            let set = Set { name, key, maps: Maps::Nothing, has_ranges: false, dynamic_size: None };
            batch = batch.add_set(family, table, set);
        }
        batch = batch.add_chain(family, table, CHAIN, Some(base));
        for rule in rules(&self.network) {
            batch = batch.add_rule(family, (table, CHAIN), &rule, None);
        }
        let all: Vec<_> = desired.iter().collect();
        self.connection.commit(self.elements(batch, &all, Batch::add_elements)).await
    }

    /// Adds or deletes these pods' elements in the batch.
    fn elements(
        &self,
        mut batch: Batch,
        pods: &[&(String, A)],
        act: fn(Batch, Family, (&str, &str), &[Element<'_>]) -> Batch,
    ) -> Batch {
        for (set, keys) in keys(pods) {
            let element = |key| Element { key, last: None, target: Target::Nothing };
            let elements: Vec<_> = keys.iter().map(Vec::as_slice).map(element).collect();
            for chunk in elements.chunks(CHUNK) {
                batch = act(batch, Family::Bridge, (self.table.as_str(), set), chunk);
            }
        }
        batch
    }

    async fn exists(&self) -> netlink::Result<bool> {
        self.connection.has_table(Family::Bridge, &self.table).await
    }

    /// Whether another program has deleted a table that this process wrote.
    pub(super) async fn is_gone(&self) -> bool {
        (self.written.is_some() && !self.exists().await.unwrap_or(false))
            || (self.reverse_path.wrote() && !self.reverse_path.exists().await.unwrap_or(false))
    }

    /// Removes the tables. Succeeds if they do not exist or the kernel has no bridge tables.
    pub(super) async fn clear(&mut self) -> netlink::Result<()> {
        self.written = None;
        self.reverse_path.clear().await?;
        match self.connection.remove_table(Family::Bridge, &self.table).await {
            Err(error) if is_unsupported(&error) => Ok(()),
            other => other,
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.written = None;
        self.reverse_path.invalidate();
    }
}
