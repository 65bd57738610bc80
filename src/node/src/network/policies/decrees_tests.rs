//! What administrators' policies mean, case by case. Each is asked of [`World::judge`], and of the tables that the node's
//! network gets.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::NetworkPolicy;
use net::PolicyTable;
use objects::network_policies::{AdminNetworkPolicy, BaselineAdminNetworkPolicy, ClusterNetworkPolicy};
use serde_json::{Value, json};

use super::super::compile;
use super::super::facts::NamedPort;
use super::super::model::{Judgement, Party};
use super::*;
use crate::network::family::Family;

const SERVER: u8 = 2;
/// Of the server's namespace `shop`, of another one, and the cluster's only node.
const CLIENTS: [(&str, u8); 3] = [("friend", 3), ("guest", 4), ("node", 9)];

fn ip<A: Family>(last: u8) -> A {
    let both: [IpAddr; 2] =
        [Ipv4Addr::new(10, 42, 0, last).into(), Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, last.into()).into()];
    both.into_iter().find_map(A::from_ip).unwrap()
}

fn pods() -> Vec<Arc<PodFacts>> {
    let pod = |namespace: &str, name: &str, last| PodFacts {
        namespace: namespace.into(),
        name: name.into(),
        labels: [("app".to_owned(), name.to_owned())].into(),
        ip: Some(ip(last)),
        ip6: Some(ip(last)),
        ports: vec![NamedPort { name: "web".into(), protocol: Protocol::Tcp, number: 80 }],
        stranger: false,
    };
    [pod("shop", "server", SERVER), pod("shop", "friend", 3), pod("bar", "guest", 4)].map(Arc::new).into()
}

fn cluster(name: &str, spec: Value) -> ClusterPolicy {
    let object = json!({"metadata": {"name": name}, "spec": spec});
    ClusterPolicy::of(&serde_json::from_value::<ClusterNetworkPolicy>(object).unwrap())
}

fn admin(name: &str, spec: Value) -> ClusterPolicy {
    let object = json!({"metadata": {"name": name}, "spec": spec});
    ClusterPolicy::of(&serde_json::from_value::<AdminNetworkPolicy>(object).unwrap())
}

fn baseline(spec: Value) -> ClusterPolicy {
    let object = json!({"metadata": {"name": "default"}, "spec": spec});
    ClusterPolicy::of(&serde_json::from_value::<BaselineAdminNetworkPolicy>(object).unwrap())
}

fn world(policies: &[ClusterPolicy], own: Option<Value>) -> World {
    let own = own.map(|spec| json!({"metadata": {"name": "own", "namespace": "shop"}, "spec": spec}));
    let own: Vec<Arc<NetworkPolicy>> =
        own.map(|own| Arc::new(serde_json::from_value(own).unwrap())).into_iter().collect();
    let namespaces =
        ["shop", "bar"].map(|name| (name.to_owned(), BTreeMap::from([("ns".to_owned(), name.to_owned())])));
    let node = NodeFacts {
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        ips: vec![ip::<Ipv4Addr>(9).into(), ip::<Ipv6Addr>(9).into()],
    };
    World::new(namespaces, pods(), &own).ruled_by(policies, &[node])
}

/// Whether the server may have to do with the other, in one family.
fn passes<A: Family>(world: &World, direction: Direction, other: u8, port: u16) -> bool {
    let pods = pods();
    let table: PolicyTable<A> = compile::table(world, [("uid", &*pods[0])]);
    let rulings = table.rulings.get("uid").cloned().unwrap_or_default();
    let own = table.pods.get("uid").cloned().unwrap_or_default();
    let (tiers, own) = match direction {
        Direction::Ingress => (rulings.ingress, own.ingress),
        Direction::Egress => (rulings.egress, own.egress),
    };
    let in_table = tiers.permit(own.as_deref(), ip::<A>(other), Protocol::Tcp, port);
    let party = Party { ip: ip::<A>(other), pod: world.pod_at(ip::<A>(other)) };
    assert_eq!(world.judge(&pods[0], direction, party, Protocol::Tcp, port).passes(), in_table, "{other} {port}");
    in_table
}

/// With whom the server may have to do at port 80.
fn partners(world: &World, direction: Direction) -> String {
    let may = |(_, last): &&(&str, u8)| {
        let both = [passes::<Ipv4Addr>, passes::<Ipv6Addr>].map(|passes| passes(world, direction, *last, 80));
        assert_eq!(both[0], both[1]);
        both[0]
    };
    CLIENTS.iter().filter(may).map(|(name, _)| *name).collect::<Vec<_>>().join(" ")
}

fn everybody() -> Value {
    json!({"namespaces": {}})
}

fn ns(name: &str) -> Value {
    json!({"namespaces": {"matchLabels": {"ns": name}}})
}

/// One rule about who connects to pods.
fn from(tier: &str, priority: i32, action: &str, peers: &Value) -> Value {
    let rule = json!({"action": action, "from": [peers]});
    json!({"tier": tier, "priority": priority, "subject": everybody(), "ingress": [rule]})
}

#[test]
fn tiers_count_in_their_order_and_policies_by_priority() {
    let deny = |tier, priority| cluster("deny", from(tier, priority, "Deny", &everybody()));
    let (closed, open) = (json!({"podSelector": {}, "ingress": []}), json!({"podSelector": {}, "ingress": [{}]}));
    let cases = [
        ("refused before its own policies", vec![deny("Admin", 5)], Some(&open), "node"),
        ("accepted before them", vec![cluster("a", from("Admin", 5, "Accept", &ns("bar")))], Some(&closed), "guest"),
        (
            "the lower priority first",
            vec![deny("Admin", 5), cluster("z", from("Admin", 4, "Accept", &ns("bar")))],
            None,
            "guest node",
        ),
        (
            "the first name among equals",
            vec![deny("Admin", 5), cluster("z", from("Admin", 5, "Accept", &ns("bar")))],
            None,
            "node",
        ),
        (
            "passed on to its own policies",
            vec![deny("Admin", 5), cluster("z", from("Admin", 4, "Pass", &ns("bar")))],
            Some(&open),
            "guest node",
        ),
        ("last, where it has none", vec![deny("Baseline", 5)], None, "node"),
        ("not where it has some", vec![deny("Baseline", 5)], Some(&open), "friend guest node"),
        (
            "the older kind after others of its tier",
            vec![
                baseline(json!({"subject": everybody(), "ingress": [{"action": "Deny", "from": [everybody()]}]})),
                cluster("z", from("Baseline", 1000, "Accept", &ns("shop"))),
            ],
            None,
            "friend node",
        ),
    ];
    for (what, policies, own, wanted) in cases {
        let world = world(&policies, own.cloned());
        assert_eq!(partners(&world, Direction::Ingress), wanted, "{what}");
        assert_eq!(partners(&world, Direction::Egress), "friend guest node", "{what}: nothing is said of egress");
    }
}

#[test]
fn rules_go_by_ports_pods_nodes_and_networks_in_both_wordings() {
    let deny = |to: Value, ports: Value| {
        let rule = json!({"action": "Deny", "to": [to], "protocols": ports});
        cluster("p", json!({"tier": "Admin", "priority": 1, "subject": ns("shop"), "egress": [rule]}))
    };
    let older = |to: Value, ports: Value| {
        let rule = json!({"action": "Deny", "to": [to], "ports": ports});
        admin("p", json!({"priority": 1, "subject": ns("shop"), "egress": [rule]}))
    };
    let pods = json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "guest"}}}});
    let all = json!({"networks": ["0.0.0.0/0", "::/0"]});
    let cases = [
        (deny(pods, json!([])), "friend node"),
        (deny(json!({"nodes": {"matchLabels": {"zone": "a"}}}), json!([])), "friend guest"),
        (deny(json!({"nodes": {"matchLabels": {"zone": "b"}}}), json!([])), "friend guest node"),
        (deny(json!({"networks": ["10.42.0.8/29", "fd42::8/125"]}), json!([])), "friend guest"),
        (deny(all.clone(), json!([{"tcp": {"destinationPort": {"number": 80}}}])), ""),
        (deny(all.clone(), json!([{"udp": {"destinationPort": {"number": 80}}}])), "friend guest node"),
        (
            deny(all.clone(), json!([{"tcp": {"destinationPort": {"range": {"start": 81, "end": 90}}}}])),
            "friend guest node",
        ),
        (deny(everybody(), json!([{"destinationNamedPort": "web"}])), "node"),
        (older(all.clone(), json!([{"portNumber": {"port": 80, "protocol": "TCP"}}])), ""),
        (older(all.clone(), json!([{"portRange": {"start": 70, "end": 80}}])), ""),
        (older(all, json!([{"portNumber": {"port": 80, "protocol": "UDP"}}])), "friend guest node"),
        (older(everybody(), json!([{"namedPort": "web"}])), "node"),
    ];
    for (policy, wanted) in cases {
        let world = world(std::slice::from_ref(&policy), None);
        assert_eq!(partners(&world, Direction::Egress), wanted, "{policy:?}");
    }
}

#[test]
fn what_is_not_known_accepts_nothing_and_refuses_everything() {
    let unknown = json!({"domainNames": ["example.com"]});
    for (action, wanted) in [("Accept", "friend guest node"), ("Deny", ""), ("Pass", "")] {
        let rules = json!([{"action": action, "to": [unknown]}]);
        let policy = cluster("p", json!({"tier": "Admin", "priority": 1, "subject": everybody(), "egress": rules}));
        let policies = [policy];
        assert_eq!(partners(&world(&policies, None), Direction::Egress), wanted, "{action}");
        let found = findings(&policies);
        assert!(found.len() == 1 && found[0].2.starts_with("egress rule 1:"), "{found:?}");
    }
}

#[test]
fn two_of_a_priority_are_told_of_once() {
    let policy = |name, tier, priority| cluster(name, from(tier, priority, "Deny", &everybody()));
    let policies =
        [policy("a", "Admin", 1), policy("b", "Admin", 1), policy("c", "Admin", 2), policy("d", "Baseline", 1)];
    let found = findings(&policies);
    let found: Vec<_> = found.iter().map(|(policy, reason, _)| (policy.name.as_str(), *reason)).collect();
    assert_eq!(found, [("b", "PriorityShared")]);
}

#[test]
fn the_rule_that_decides_is_named() {
    let rules = json!([{"action": "Accept", "from": [ns("shop")]}, {"name": "guests", "action": "Deny", "from": [everybody()]}]);
    let spec = json!({"tier": "Admin", "priority": 1, "subject": everybody(), "ingress": rules});
    let (world, pods) = (world(&[cluster("walls", spec)], None), pods());
    let party = Party { ip: ip::<Ipv4Addr>(4), pod: Some(&*pods[2]) };
    let judgement = world.judge(&pods[0], Direction::Ingress, party, Protocol::Tcp, 80);
    let Judgement::Decreed(decree, clause) = judgement else { panic!("{judgement:?}") };
    let named = (decree.title.as_str(), clause.number, clause.name.as_str());
    assert_eq!(named, ("ClusterNetworkPolicy walls", 1, "guests"));
}

#[test]
fn pods_share_a_ruling_whatever_other_ports_they_have() {
    let rule = json!({"action": "Deny", "from": [everybody()], "protocols": [{"destinationNamedPort": "web"}]});
    let spec = json!({"tier": "Admin", "priority": 1, "subject": everybody(), "ingress": [rule]});
    let (world, one) = (world(&[cluster("p", spec)], None), PodFacts::clone(&pods()[0]));
    let mut other = one.clone();
    other.ports.push(NamedPort { name: "debug".into(), protocol: Protocol::Tcp, number: 9 });
    let table: PolicyTable = compile::table(&world, [("one", &one), ("other", &other)]);
    let ruling = |uid: &str| table.rulings[uid].ingress.first.clone().unwrap();
    assert!(Arc::ptr_eq(&ruling("one"), &ruling("other")));
}

#[test]
fn what_a_node_shows_among_others_is_refused_and_never_accepted() {
    let mut pods = pods();
    pods[1] = Arc::new(PodFacts { stranger: true, ..PodFacts::clone(&pods[1]) });
    let party = Party { ip: pods[1].ip.unwrap(), pod: Some(&*pods[1]) };
    let is_decreed = |action| {
        let policy = cluster("p", from("Admin", 5, action, &everybody()));
        let world = World::new([("shop".to_owned(), BTreeMap::new())], pods.clone(), &[]).ruled_by(&[policy], &[]);
        matches!(world.judge(&pods[0], Direction::Ingress, party, Protocol::Tcp, 80), Judgement::Decreed(..))
    };
    assert_eq!(["Accept", "Deny"].map(is_decreed), [false, true]);
}
