//! Counts what policy rules cost in the kernel, without rendering them. Pure. It follows the decisions of `render`, and
//! a test compares both.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::render::{CidrPeers, PortRules, disjoint, port_rules, range_cidrs};
use super::{AdminRuleList, Allowed, Peers, Ports};
use crate::family::Address;
use crate::nft::model::End;

/// With legacy iptables, each change rewrites all rules.
const MAX_IPTABLES_RULES: usize = 1 << 15;
/// The kernel stores an interval as CIDRs, and copies the set for each one that it adds. This many take it seconds.
const MAX_INTERVAL_CIDRS: usize = 1 << 15;
/// The memory of an nftables rule, in set elements.
const ELEMENTS_PER_RULE: usize = 8;

/// How the kernel can match a packet's peer.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PolicyBackend {
    /// With one set of addresses and one of ranges.
    #[default]
    Nftables,
    /// With a set of addresses, and a rule for each CIDR of a range. Linux has the other set since 5.6.
    NftablesWithoutIntervals,
    /// With a rule for each CIDR.
    Iptables,
}

/// The sum over some rule lists. Peers that several lists have in common count once, as the kernel stores them.
#[doc(hidden)]
#[derive(Clone)]
pub struct PolicySize<'a, A: Address> {
    backend: PolicyBackend,
    capacity: usize,
    used: usize,
    lists: HashSet<&'a str>,
    address_groups: HashSet<&'a BTreeSet<A>>,
    range_groups: HashSet<&'a [(A, A)]>,
    cidr_counts: HashMap<CidrPeers<'a, A>, usize>,
    cidr_chains: HashSet<(CidrPeers<'a, A>, End)>,
}

impl<'a, A: Address> PolicySize<'a, A> {
    /// `max_elements` is the number of nftables set elements for which the node has memory.
    pub fn new(backend: PolicyBackend, max_elements: usize) -> Self {
        Self {
            backend,
            capacity: if backend == PolicyBackend::Iptables { MAX_IPTABLES_RULES } else { max_elements },
            used: 0,
            lists: HashSet::new(),
            address_groups: HashSet::new(),
            range_groups: HashSet::new(),
            cidr_counts: HashMap::new(),
            cidr_chains: HashSet::new(),
        }
    }

    /// The node's limit: rules with iptables, and otherwise set elements.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// The sum so far. Counting stops above the capacity.
    pub fn used(&self) -> usize {
        self.used
    }

    pub fn add_allowed(&mut self, list: &'a Allowed<A>, is_egress: bool) {
        if self.lists.insert(&list.name) {
            self.add_connections(&list.connections, is_egress, true);
            self.add_rules(1);
        }
    }

    pub fn add_admin_rules(&mut self, list: &'a AdminRuleList<A>, is_egress: bool) {
        if self.lists.insert(&list.name) {
            for step in &list.steps {
                self.add_connections(&step.connections, is_egress, false);
            }
            self.add_rules(1);
        }
    }

    fn add_rules(&mut self, count: usize) {
        self.used += if self.backend == PolicyBackend::Iptables { count } else { count * ELEMENTS_PER_RULE };
    }

    fn add_connections(&mut self, connections: &'a BTreeMap<Ports, Peers<A>>, is_egress: bool, rejects_rest: bool) {
        let end = if is_egress { End::Destination } else { End::Source };
        for PortRules { peers, conditions, is_decisive, .. } in port_rules(connections, end, rejects_rest) {
            if self.used > self.capacity {
                return;
            }
            let rules =
                if peers.everybody { 1 } else { self.add_sets(peers) + self.add_cidrs(peers, end, is_decisive) };
            self.add_rules(conditions.len() * rules);
        }
    }

    /// Adds the set elements of these peers, and returns the number of lookups.
    fn add_sets(&mut self, peers: &'a Peers<A>) -> usize {
        let has_addresses = self.backend != PolicyBackend::Iptables && !peers.addresses.is_empty();
        if has_addresses && self.address_groups.insert(&peers.addresses) {
            self.used += peers.addresses.len();
        }

        let has_ranges = self.backend == PolicyBackend::Nftables && !peers.ranges.is_empty();
        if has_ranges && self.range_groups.insert(&peers.ranges) {
            let cidrs = disjoint(&peers.ranges).into_iter().flat_map(range_cidrs).take(MAX_INTERVAL_CIDRS + 1).count();
            self.used += cidrs * self.capacity.div_ceil(MAX_INTERVAL_CIDRS);
        }
        usize::from(has_addresses) + usize::from(has_ranges)
    }

    /// Adds the chain of the peers that are in no set, if they get one. Returns the rules that a port range needs.
    fn add_cidrs(&mut self, peers: &'a Peers<A>, end: End, is_decisive: bool) -> usize {
        let Some(peers) = CidrPeers::of(peers, self.backend) else { return 0 };
        let count = *self.cidr_counts.entry(peers).or_insert_with(|| peers.cidrs().take(self.capacity + 1).count());
        if !is_decisive {
            return count;
        }
        if self.cidr_chains.insert((peers, end)) {
            self.add_rules(count + 1);
        }
        1
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use super::super::render::{ChainIds, render};
    use super::super::{AdminRuleAction, AdminRuleGroup, PodAdminTiers, PodRules, PolicyTable, Tiers};
    use super::*;
    use crate::config::Protocol;
    use crate::iptables::count_rules;

    /// This many port ranges, each of which allows `networks` networks of 46 CIDRs and two addresses.
    fn connections(ports: u16, width: u16, networks: u8) -> BTreeMap<Ports, Peers> {
        let range = |net| (Ipv4Addr::new(net, 0, 0, 1), Ipv4Addr::new(net, 255, 255, 254));
        let addresses = [2, 4].map(|last| Ipv4Addr::new(10, 42, 1, last)).into();
        let peers = Peers { everybody: false, addresses, ranges: (11..11 + networks).map(range).collect() };
        let port = |first| Ports::Range { protocol: Protocol::Tcp, first, last: first + width };
        (0..ports).map(|at| (port(51 + 2 * at), peers.clone())).collect()
    }

    /// The counted and the real number of iptables rules, without those that any restricted pod needs.
    fn iptables_rules(own: &Allowed, admin: &AdminRuleList) -> [usize; 2] {
        let measure = |own: &Allowed, admin: &AdminRuleList| {
            let mut size = PolicySize::new(PolicyBackend::Iptables, 0);
            size.add_allowed(own, true);
            size.add_admin_rules(admin, true);

            let rules = PodRules { ingress: None, egress: Some(Arc::new(own.clone())) };
            let egress = Tiers { first: Some(Arc::new(admin.clone())), last: None };
            let tiers = PodAdminTiers { ingress: Tiers::default(), egress };
            let table = PolicyTable { pods: [("a".into(), rules)].into(), rulings: [("a".into(), tiers)].into() };
            let pods = [("a".to_owned(), Ipv4Addr::new(10, 42, 0, 2))];
            [size.used(), count_rules(&render(&table, &pods, PolicyBackend::Iptables, &mut ChainIds::default()))]
        };
        let empty = measure(&Allowed::default(), &AdminRuleList { name: "admin".into(), steps: Vec::new() });
        let full = measure(own, admin);
        [full[0] - empty[0], full[1] - empty[1]]
    }

    #[test]
    fn counts_the_rules_that_iptables_gets() {
        let own = |connections| Allowed { name: "own".into(), connections };
        let admin = |connections| AdminRuleList {
            name: "admin".into(),
            steps: vec![AdminRuleGroup { verdict: AdminRuleAction::Refuse, connections }],
        };
        // Ports times CIDRs would be 1.15 million. Port 53 needs a second rule, and port 253 another condition.
        assert_eq!(iptables_rules(&own(connections(250, 0, 100)), &admin(BTreeMap::new())), [251 + 4602 + 1; 2]);

        let [counted, real] = iptables_rules(&own(connections(20, 5, 3)), &admin(connections(10, 0, 2)));
        assert_eq!(counted, real);
        assert!(real > 19 * 140 + 10 * 94, "overlapping ports and admin rules repeat the CIDRs: {real}");
    }

    #[test]
    fn interval_set_is_limited_by_its_cidrs() {
        let fits = |networks| {
            let lists =
                (0..networks).map(|net| Allowed { name: net.to_string(), connections: connections(50, 0, net) });
            let lists: Vec<Allowed> = lists.collect();
            let mut size = PolicySize::new(PolicyBackend::Nftables, 1 << 20);
            lists.iter().for_each(|list| size.add_allowed(list, false));
            size.used() <= size.capacity()
        };
        assert_eq!([fits(30), fits(40)], [true, false]);
    }
}
