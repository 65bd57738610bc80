//! Keeps pods on one node from exchanging frames directly, which would bypass the node's routing and its NetworkPolicy
//! rules.
//!
//! All pods share a bridge, and their routes send everything to the node. But each also has an IPv6 link-local address
//! that needs no route, and a pod with raw sockets can address any MAC. So unicast frames are only accepted if they are
//! addressed to the node. Isolated bridge ports would not work: with `bridge-nf-call-iptables`, the bridge itself
//! forwards translated packets between ports.
//!
//! The bridge floods broadcast and multicast frames without routing them, so it must not forward them from or to a pod
//! whose traffic with other pods a policy can deny in that direction. Interfaces of secondary networks are in no set,
//! and are not affected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use tracing::warn;

use super::{AdminRuleAction, AdminRuleList, Allowed, AttachedPods, Peers, PolicyTable, Ports, Tiers};
use crate::family::Address;
use crate::links::{mac_of, pod};
use crate::netlink::expression::{Base as Header, Expression, Op, Register, Verdict, meta};
use crate::netlink::nftables::{Base, Batch, Element, Family, Hook, Maps, Set, Target, Type};
use crate::netlink::{self, Nftables};
use crate::nft::model::key;

/// The chain priority, before br_netfilter.
pub(super) const CHAIN_PRIORITY: i32 = -300;
/// The sets of the interfaces of all pods, and of the pods that are restricted in each direction.
const PODS: &str = "pods";
const INGRESS_PODS: &str = "ingress-pods";
const EGRESS_PODS: &str = "egress-pods";

/// A set's name and an interface in that set.
type Member = (&'static str, String);

pub(super) struct L2Isolation {
    connection: Nftables,
    table: String,
    /// The gateway and the set members with which the table is installed.
    written: Option<(Ipv4Addr, BTreeSet<Member>)>,
    /// Whether the kernel lacks bridge tables, which has been logged.
    is_unavailable: bool,
}

fn members<A: Address>(table: &PolicyTable<A>, pods: &[(String, A)]) -> BTreeSet<Member> {
    let local: BTreeSet<A> = pods.iter().map(|(_, ip)| *ip).collect();
    let mut members = BTreeSet::new();
    for (pod_id, _) in pods {
        let (own, admin) = (table.pods.get(pod_id), table.rulings.get(pod_id));
        let ingress = is_restricted(own.and_then(|own| own.ingress.as_deref()), admin.map(|all| &all.ingress), &local);
        let egress = is_restricted(own.and_then(|own| own.egress.as_deref()), admin.map(|all| &all.egress), &local);
        for (set, is_member) in [(PODS, true), (INGRESS_PODS, ingress), (EGRESS_PODS, egress)] {
            members.extend(is_member.then(|| (set, pod::interface_name(pod_id))));
        }
    }
    members
}

/// Whether a pod's rules for one direction can deny traffic with the `local` pods.
fn is_restricted<A: Address>(own: Option<&Allowed<A>>, admin: Option<&Tiers<A>>, local: &BTreeSet<A>) -> bool {
    let denies = |tier: Option<&AdminRuleList<A>>| tier.is_some_and(|rules| can_deny(rules, local));
    denies(admin.and_then(|tiers| tiers.first.as_deref()))
        || match own {
            Some(own) => !own.connections.get(&Ports::All).is_some_and(|peers| peers.everybody),
            None => denies(admin.and_then(|tiers| tiers.last.as_deref())),
        }
}

/// Whether a Deny rule matches a `local` pod, and no earlier rule matches all traffic with those pods.
fn can_deny<A: Address>(rules: &AdminRuleList<A>, local: &BTreeSet<A>) -> bool {
    let has_local_pod = |peers: &Peers<A>| {
        peers.everybody
            || !peers.addresses.is_disjoint(local)
            || peers.ranges.iter().any(|(first, last)| local.range(*first..).next().is_some_and(|ip| ip <= last))
    };
    let matches_all = |connections: &BTreeMap<Ports, Peers<A>>| {
        connections.get(&Ports::All).is_some_and(|peers| local.iter().all(|ip| peers.contain(*ip)))
    };
    let deciding = rules.steps.iter().find(|step| match step.verdict {
        AdminRuleAction::Refuse => step.connections.values().any(has_local_pod),
        AdminRuleAction::Accept | AdminRuleAction::Pass => matches_all(&step.connections),
    });
    deciding.is_some_and(|step| step.verdict == AdminRuleAction::Refuse)
}

impl L2Isolation {
    pub(super) fn new(connection: Nftables, table: String) -> Self {
        Self { connection, table, written: None, is_unavailable: false }
    }

    /// Installs the rules for the attached pods. Logs once if the kernel has no bridge tables.
    pub(super) async fn ensure<A: Address>(&mut self, table: &PolicyTable<A>, attached: &AttachedPods<A>) {
        if self.is_unavailable {
            return;
        }
        let (gateway, desired) = (attached.gateway, members(table, &attached.pods));
        let is_updated = match self.written.take() {
            Some((old, known)) if old == gateway => known == desired || self.update(&known, &desired).await.is_ok(),
            _ => false,
        };
        if !is_updated && let Err(error) = self.write(gateway, &desired).await {
            self.is_unavailable = is_unsupported(&error);
            warn!(%error, "cannot install the bridge isolation rules; pods on this node can bypass NetworkPolicies \
                 between them with multicast or forged frames");
            return;
        }
        self.written = Some((gateway, desired));
    }

    /// Applies the difference. Fails if another program has changed the table.
    async fn update(&self, known: &BTreeSet<Member>, desired: &BTreeSet<Member>) -> netlink::Result<()> {
        let batch = self.elements(Batch::new(), known.difference(desired), Batch::delete_elements);
        let batch = self.elements(batch, desired.difference(known), Batch::add_elements);
        self.connection.commit(batch).await
    }

    /// Writes the whole table, replacing any existing one.
    async fn write(&self, gateway: Ipv4Addr, members: &BTreeSet<Member>) -> netlink::Result<()> {
        let (family, table) = (Family::Bridge, self.table.as_str());
        let mut batch = Batch::new();
        if self.connection.has_table(family, table).await? {
            batch = batch.delete_table(family, table);
        }
        batch = batch.add_table(family, table);
        for name in [PODS, INGRESS_PODS, EGRESS_PODS] {
            let set = Set { name, key: &[Type::INTERFACE], maps: Maps::Nothing, has_ranges: false, dynamic_size: None };
            batch = batch.add_set(family, table, set);
        }
        let multicast = vec![multicast_rule(meta::IIFNAME, EGRESS_PODS), multicast_rule(meta::OIFNAME, INGRESS_PODS)];
        for (chain, hook, rules) in
            [("prerouting", Hook::Prerouting, vec![unicast_rule(gateway)]), ("forward", Hook::Forward, multicast)]
        {
            batch =
                batch.add_chain(family, table, chain, Some(Base { kind: "filter", hook, priority: CHAIN_PRIORITY }));
            for rule in rules {
                batch = batch.add_rule(family, (table, chain), &rule, None);
            }
        }
        batch = self.elements(batch, members.iter(), Batch::add_elements);
        self.connection.commit(batch).await
    }

    /// Adds or deletes these members in the batch.
    fn elements<'a>(
        &self,
        batch: Batch,
        members: impl Iterator<Item = &'a Member>,
        act: fn(Batch, Family, (&str, &str), &[Element<'_>]) -> Batch,
    ) -> Batch {
        members.fold(batch, |batch, (set, interface)| {
            let key = key::interface(interface);
            let element = Element { key: &key, last: None, target: Target::Nothing };
            act(batch, Family::Bridge, (self.table.as_str(), *set), &[element])
        })
    }

    /// Removes the table. Succeeds if it does not exist or the kernel has no bridge tables.
    pub(super) async fn clear(&mut self) -> netlink::Result<()> {
        self.invalidate();
        match self.connection.remove_table(Family::Bridge, &self.table).await {
            Err(error) if is_unsupported(&error) => Ok(()),
            other => other,
        }
    }

    pub(super) fn invalidate(&mut self) {
        (self.written, self.is_unavailable) = (None, false);
    }
}

/// Drops a pod's unicast frames unless they are addressed to the node.
fn unicast_rule(gateway: Ipv4Addr) -> Vec<Expression> {
    const PACKET_OTHERHOST: u8 = 3;
    let value = Register::word(4);
    vec![
        Expression::meta(meta::PKTTYPE, value),
        Expression::compare(value, Op::Equal, &[PACKET_OTHERHOST]),
        Expression::payload(Header::Link, 0, 6, value),
        Expression::compare(value, Op::Unequal, &mac_of(gateway)),
        Expression::meta(meta::IIFNAME, Register::FIRST),
        Expression::lookup(PODS, Register::FIRST, None),
        Expression::verdict(&Verdict::Drop),
    ]
}

/// Drops broadcast and multicast frames if the input or output `interface` is in `set`.
fn multicast_rule(interface: u32, set: &'static str) -> Vec<Expression> {
    const GROUP_BIT: u8 = 1;
    let value = Register::word(4);
    vec![
        Expression::payload(Header::Link, 0, 1, value),
        Expression::bitwise(value, &[GROUP_BIT], &[0]),
        Expression::compare(value, Op::Equal, &[GROUP_BIT]),
        Expression::meta(interface, Register::FIRST),
        Expression::lookup(set, Register::FIRST, None),
        Expression::verdict(&Verdict::Drop),
    ]
}

pub(super) fn is_unsupported(error: &netlink::Error) -> bool {
    // A kernel may support a family's tables but not its chains.
    error.is_not_found() || error.is_not_supported() || error.is_unknown_family()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::config::Protocol;
    use crate::policies::AdminRuleAction::{Accept, Refuse};
    use crate::policies::AdminRuleGroup;

    const POD: Ipv4Addr = Ipv4Addr::new(10, 42, 0, 2);
    const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

    fn allowed(ports: Ports, everybody: bool) -> Allowed {
        let peers = Peers { everybody, ..Peers::default() };
        Allowed { name: String::new(), connections: BTreeMap::from([(ports, peers)]) }
    }

    /// Each step has an action and the first and last address of its peers.
    fn tier(steps: &[(AdminRuleAction, Ipv4Addr, Ipv4Addr)]) -> Arc<AdminRuleList> {
        let steps = steps.iter().map(|&(verdict, first, last)| {
            let peers = Peers { ranges: vec![(first, last)], ..Peers::default() };
            AdminRuleGroup { verdict, connections: BTreeMap::from([(Ports::All, peers)]) }
        });
        Arc::new(AdminRuleList { name: String::new(), steps: steps.collect() })
    }

    #[test]
    fn policy_that_allows_all_peers_and_ports_does_not_restrict_multicast() {
        let restricts = |own: Allowed| is_restricted(Some(&own), None, &BTreeSet::from([POD]));
        assert!(!restricts(allowed(Ports::All, true)));
        assert!(restricts(allowed(Ports::All, false)));
        assert!(restricts(allowed(Ports::Range { protocol: Protocol::Tcp, first: 80, last: 80 }, true)));
    }

    #[test]
    fn admin_tier_restricts_multicast_only_if_it_can_deny_a_pod() {
        let (local, allow_all) = (BTreeSet::from([POD]), allowed(Ports::All, true));
        let deny_all = (Refuse, Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
        for (steps, denies) in [
            (vec![(Refuse, OUTSIDE, OUTSIDE)], false),
            (vec![(Refuse, POD, POD)], true),
            (vec![(Accept, POD, POD), deny_all], false),
            (vec![(Accept, OUTSIDE, OUTSIDE), deny_all], true),
        ] {
            let admin = Tiers { first: Some(tier(&steps)), last: None };
            assert_eq!(is_restricted(Some(&allow_all), Some(&admin), &local), denies, "{steps:?}");
            let baseline = Tiers { first: None, last: Some(tier(&steps)) };
            assert_eq!(is_restricted(None, Some(&baseline), &local), denies, "{steps:?}");
            assert!(!is_restricted(Some(&allow_all), Some(&baseline), &local), "{steps:?}");
        }
    }
}
