//! Keeps pods from spoofing other pods' IPs, by which NetworkPolicies identify them.
//!
//! The default capabilities let a pod forge any source address. The bridge therefore drops packets from a pod's
//! interface whose source is in the cluster CIDR but is not the pod's own. This takes two lookups, regardless of the
//! number of pods. ARP and neighbor advertisements are checked too, since a recently freed address may still receive
//! traffic.
//!
//! Addresses outside the cluster CIDR are allowed, for pods that route, run VPNs or use secondary networks. Interfaces
//! that are not in the sets are not checked: those of secondary networks, and those of another rk on the same host.

use std::collections::BTreeSet;

use ipnet::IpNet;
use tracing::warn;

use super::l2_isolation::{CHAIN_PRIORITY, is_unsupported};
use crate::family::Address;
use crate::links::pod;
use crate::netlink::expression::{Base as Header, Expression, Op, Register, Verdict, meta};
use crate::netlink::nftables::{Base, Batch, Element, Family, Hook, Maps, Set, Target, Type};
use crate::netlink::{self, Nftables};
use crate::nft::model::key;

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
    /// The cluster CIDR.
    range: A::Net,
    /// The state that this process last wrote. Before the first write, a previous process's table stays in effect.
    written: Option<Pods<A>>,
    /// Whether the kernel lacks bridge tables, which has been logged.
    is_unavailable: bool,
}

/// The location of the sender's own address in one kind of packet.
struct SourceField {
    protocol: u16,
    /// Additional matches that select this kind of packet.
    kind: Vec<Expression>,
    header: Header,
    offset: u32,
}

/// The register for comparisons, and for the address that follows an interface name in [`Register::FIRST`].
const VALUE: Register = Register::word(4);

fn is(value: &[u8]) -> Expression {
    Expression::compare(VALUE, Op::Equal, value)
}

fn source_fields<A: Address>() -> [SourceField; 2] {
    const ICMPV6: u8 = 58;
    const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
    let plain = |protocol, offset| SourceField { protocol, kind: Vec::new(), header: Header::Network, offset };
    if !A::IS_IPV6 {
        return [plain(IPV4, 12), plain(ARP, 14)];
    }
    let advertisement = vec![
        Expression::meta(meta::L4PROTO, VALUE),
        is(&[ICMPV6]),
        Expression::payload(Header::Transport, 0, 1, VALUE),
        is(&[NEIGHBOUR_ADVERTISEMENT]),
    ];
    [plain(IPV6, 8), SourceField { protocol: IPV6, kind: advertisement, header: Header::Transport, offset: 8 }]
}

fn of_protocol(protocol: u16) -> [Expression; 2] {
    [Expression::meta(meta::PROTOCOL, VALUE), is(&protocol.to_be_bytes())]
}

fn from_pods() -> [Expression; 2] {
    [Expression::meta(meta::IIFNAME, Register::FIRST), Expression::lookup(PODS, Register::FIRST, None)]
}

/// Drops packets whose source is in `range` but does not belong to the interface.
fn rule(field: SourceField, range: IpNet) -> Vec<Expression> {
    let (network, mask) = (key::address(range.network()), key::address(range.netmask()));
    let length = if range.addr().is_ipv4() { 4 } else { 16 };
    let address = Expression::payload(field.header, field.offset, length, VALUE);
    let mut rule = Vec::from(of_protocol(field.protocol));
    rule.extend(field.kind);
    rule.extend(from_pods());
    rule.extend([
        address.clone(),
        Expression::bitwise(VALUE, &mask, &vec![0; mask.len()]),
        is(&network),
        address,
        Expression::lookup_none(ADDRESSES, Register::FIRST),
        Expression::verdict(&Verdict::Drop),
    ]);
    rule
}

/// The keys of both sets.
fn keys<A: Address>(pods: &[&(String, A)]) -> [(&'static str, Vec<Vec<u8>>); 2] {
    let names = pods.iter().map(|(name, _)| key::interface(name));
    let pairs = pods.iter().map(|(name, ip)| [key::interface(name), key::address(*ip)].concat());
    [(PODS, names.collect()), (ADDRESSES, pairs.collect())]
}

impl<A: Address> AntiSpoofing<A> {
    /// `table` is the Service table's name.
    pub(super) fn new(connection: Nftables, table: &str, range: A::Net) -> Self {
        let [first, second] = SUFFIXES;
        let table = format!("{table}{}", if A::IS_IPV6 { second } else { first });
        Self { connection, table, range, written: None, is_unavailable: false }
    }

    /// Installs the rules for these pods. Logs once if the kernel has no bridge tables.
    pub(super) async fn ensure(&mut self, pods: &[(String, A)]) {
        if let Err(error) = self.sync(pods).await {
            warn!(%error, "cannot install anti-spoofing rules, so pods on this node can use other pods' IPs; the kernel \
                 needs CONFIG_NF_TABLES_BRIDGE");
        }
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
        let claims = source_fields::<A>().into_iter().map(|field| rule(field, self.range.into()));
        let tagged = TAGS.map(|tag| {
            let verdict = Expression::verdict(&Verdict::Drop);
            of_protocol(tag).into_iter().chain(from_pods()).chain([verdict]).collect::<Vec<_>>()
        });
        for rule in claims.chain(tagged) {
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

    /// Whether another program has deleted the table that this process wrote.
    pub(super) async fn is_gone(&self) -> bool {
        self.written.is_some() && !self.exists().await.unwrap_or(false)
    }

    /// Removes the table. Succeeds if it does not exist or the kernel has no bridge tables.
    pub(super) async fn clear(&mut self) -> netlink::Result<()> {
        self.written = None;
        match self.connection.remove_table(Family::Bridge, &self.table).await {
            Err(error) if is_unsupported(&error) => Ok(()),
            other => other,
        }
    }

    pub(super) fn invalidate(&mut self) {
        self.written = None;
    }
}
