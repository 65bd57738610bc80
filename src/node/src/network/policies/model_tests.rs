//! What policies mean, case by case: three namespaces x, y and z with the pods a, b and c each, as upstream's tests have them.
//! Each case is asked twice: of [`World::judge`], and of the table that the node's network gets.

use std::collections::BTreeSet;

use net::{PolicyTable, Ports};
use serde_json::{Value, json};

use super::super::compile;
use super::*;

const NAMES: [&str; 3] = ["a", "b", "c"];
const NAMESPACES: [&str; 3] = ["x", "y", "z"];
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 9);

fn pod(namespace: usize, name: usize) -> Arc<PodFacts> {
    let port = |name: &str, protocol, number| super::super::facts::NamedPort { name: name.into(), protocol, number };
    // Of the same name, and not of the same number everywhere.
    let ports =
        vec![port("serve-80", Protocol::Tcp, if namespace == 2 { 8080 } else { 80 }), port("dns", Protocol::Udp, 53)];
    let last = u8::try_from(10 * namespace + name + 1).unwrap();
    Arc::new(PodFacts {
        namespace: NAMESPACES[namespace].into(),
        name: NAMES[name].into(),
        labels: BTreeMap::from([("pod".into(), NAMES[name].into())]),
        ip: Some(Ipv4Addr::new(10, 42, 0, last)),
        ip6: Some(Ipv6Addr::new(0xfd42, 0, 0, 0, 0, 0, 0, last.into())),
        ports,
        stranger: false,
    })
}

fn pods() -> Vec<Arc<PodFacts>> {
    (0..3).flat_map(|namespace| (0..3).map(move |name| pod(namespace, name))).collect()
}

fn policy(namespace: &str, name: &str, spec: Value) -> Arc<NetworkPolicy> {
    let metadata = json!({"name": name, "namespace": namespace});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn world(policies: &[Arc<NetworkPolicy>]) -> World {
    let labels = |name: &str| BTreeMap::from([("ns".to_owned(), name.to_owned())]);
    World::new(NAMESPACES.map(|name| (name.to_owned(), labels(name))), pods(), policies)
}

/// Who reaches `to`, as `x/a`, with `out` for somebody outside of the cluster.
fn reaching(world: &World, to: &str, protocol: Protocol, port: u16) -> BTreeSet<String> {
    let all = pods();
    let id = |pod: &PodFacts| format!("{}/{}", pod.namespace, pod.name);
    let uids: Vec<String> = all.iter().map(|pod| id(pod)).collect();
    let table: PolicyTable = compile::table(world, uids.iter().map(String::as_str).zip(all.iter().map(AsRef::as_ref)));
    let server = all.iter().find(|pod| id(pod) == to).unwrap();
    let clients = all.iter().map(|pod| (id(pod), pod.ip.unwrap(), Some(&**pod))).chain([("out".into(), OUTSIDE, None)]);
    let mut reaching = BTreeSet::new();
    for (name, ip, client) in clients {
        let server_ip = server.ip.unwrap();
        let received = world.judge(server, Direction::Ingress, Party { ip, pod: client }, protocol, port).passes();
        let to_server = Party { ip: server_ip, pod: Some(server) };
        let sent = client.is_none_or(|pod| world.judge(pod, Direction::Egress, to_server, protocol, port).passes());
        let in_table = |id: &str, direction: Direction, peer: Ipv4Addr| {
            let rules = table.pods.get(id);
            let list = rules.and_then(|rules| {
                if direction == Direction::Ingress { rules.ingress.as_ref() } else { rules.egress.as_ref() }
            });
            list.is_none_or(|allowed| allowed.permits(peer, protocol, port))
        };
        assert_eq!(in_table(to, Direction::Ingress, ip), received, "{name} to {to} {port}");
        assert_eq!(in_table(&name, Direction::Egress, server_ip), sent, "{name} to {to} {port}");
        if received && sent {
            reaching.insert(name);
        }
    }
    reaching
}

fn set(names: &str) -> BTreeSet<String> {
    let all = "x/a x/b x/c y/a y/b y/c z/a z/b z/c out";
    let names = names.replace("everybody", all);
    names.split_whitespace().map(str::to_owned).collect()
}

const TCP: Protocol = Protocol::Tcp;

#[test]
fn ingress_is_restricted_as_upstream_has_it() {
    let from = |peers: Value| json!({"podSelector": {"matchLabels": {"pod": "a"}}, "ingress": [{"from": peers}]});
    let ns = |name: &str| json!({"matchLabels": {"ns": name}});
    let labelled = |name: &str| json!({"matchLabels": {"pod": name}});
    let on = |ports: Value| json!({"podSelector": {}, "ingress": [{"ports": ports}]});
    let cases = [
        ("deny all", json!({"podSelector": {}, "policyTypes": ["Ingress"]}), ""),
        ("no rule", json!({"podSelector": {}, "ingress": []}), ""),
        ("an empty rule", json!({"podSelector": {}, "ingress": [{}]}), "everybody"),
        ("no peers", json!({"podSelector": {}, "ingress": [{"from": []}]}), "everybody"),
        ("another pod's", json!({"podSelector": labelled("b"), "policyTypes": ["Ingress"]}), "everybody"),
        ("egress alone", json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{}]}), "everybody"),
        ("own namespace", from(json!([{"podSelector": {}}])), "x/a x/b x/c"),
        ("all namespaces", from(json!([{"namespaceSelector": {}}])), "x/a x/b x/c y/a y/b y/c z/a z/b z/c"),
        ("a namespace", from(json!([{"namespaceSelector": ns("y")}])), "y/a y/b y/c"),
        (
            "namespaces by expression",
            from(
                json!([{"namespaceSelector": {"matchExpressions": [{"key": "ns", "operator": "NotIn", "values": ["x"]}]}}]),
            ),
            "y/a y/b y/c z/a z/b z/c",
        ),
        ("a pod here", from(json!([{"podSelector": labelled("b")}])), "x/b"),
        ("a pod there", from(json!([{"namespaceSelector": ns("y"), "podSelector": labelled("b")}])), "y/b"),
        (
            "a pod here or a namespace",
            from(json!([{"namespaceSelector": ns("y")}, {"podSelector": labelled("b")}])),
            "x/b y/a y/b y/c",
        ),
        ("a pod anywhere", from(json!([{"namespaceSelector": {}, "podSelector": labelled("b")}])), "x/b y/b z/b"),
        ("a block", from(json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}])), "out"),
        (
            "a block with exceptions",
            from(json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["192.0.2.8/31", "10.42.0.0/28"]}}])),
            "z/a z/b z/c",
        ),
        ("an IPv6 block", from(json!([{"ipBlock": {"cidr": "::/0"}}])), ""),
        ("its port", on(json!([{"port": 80}])), "everybody"),
        ("another port", on(json!([{"port": 81}])), ""),
        ("another protocol", on(json!([{"port": 80, "protocol": "UDP"}])), ""),
        ("a protocol", on(json!([{"protocol": "TCP"}])), "everybody"),
        ("a range", on(json!([{"port": 79, "endPort": 90}])), "everybody"),
        ("a range beside it", on(json!([{"port": 81, "endPort": 90}])), ""),
        ("a named port", on(json!([{"port": "serve-80"}])), "everybody"),
        ("the name of another protocol", on(json!([{"port": "serve-80", "protocol": "UDP"}])), ""),
        ("an unknown name", on(json!([{"port": "serve-81"}])), ""),
    ];
    for (what, spec, wanted) in cases {
        let world = world(&[policy("x", "p", spec)]);
        assert_eq!(reaching(&world, "x/a", TCP, 80), set(wanted), "{what}");
        assert_eq!(reaching(&world, "y/a", TCP, 80), set("everybody"), "{what}: policies are for their own namespace");
    }
}

#[test]
fn egress_is_restricted_as_upstream_has_it() {
    let to = |rule: Value| json!({"podSelector": {"matchLabels": {"pod": "a"}}, "policyTypes": ["Egress"], "egress": [rule]});
    let others = "x/b x/c y/a y/b y/c z/a z/b z/c out";
    let cases = [
        ("everything", to(json!({})), "y/b", 80, true),
        ("a namespace", to(json!({"to": [{"namespaceSelector": {"matchLabels": {"ns": "y"}}}]})), "y/b", 80, true),
        (
            "another namespace",
            to(json!({"to": [{"namespaceSelector": {"matchLabels": {"ns": "z"}}}]})),
            "y/b",
            80,
            false,
        ),
        ("a port of everybody", to(json!({"ports": [{"port": 80}]})), "y/b", 80, true),
        ("a name of everybody", to(json!({"ports": [{"port": "serve-80"}]})), "z/b", 8080, true),
        ("a name that means another number", to(json!({"ports": [{"port": "serve-80"}]})), "z/b", 80, false),
        ("a block", to(json!({"to": [{"ipBlock": {"cidr": "10.42.0.12/32"}}]})), "y/b", 80, true),
        (
            "a block without it",
            to(json!({"to": [{"ipBlock": {"cidr": "10.42.0.0/24", "except": ["10.42.0.12/32"]}}]})),
            "y/b",
            80,
            false,
        ),
    ];
    for (what, spec, server, port, passes) in cases {
        let world = world(&[policy("x", "p", spec)]);
        let wanted = if passes { format!("x/a {others}") } else { others.to_owned() };
        assert_eq!(reaching(&world, server, TCP, port), set(&wanted), "{what}");
    }
}

#[test]
fn policies_add_up_and_both_ends_must_agree() {
    let deny = policy("x", "deny", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}));
    let peer = |name: &str| json!([{"namespaceSelector": {"matchLabels": {"ns": name}}}]);
    let from_y =
        policy("x", "from-y", json!({"podSelector": {}, "ingress": [{"from": peer("y"), "ports": [{"port": 80}]}]}));
    let from_z =
        policy("x", "from-z", json!({"podSelector": {}, "ingress": [{"from": peer("z"), "ports": [{"port": 81}]}]}));
    let all = world(&[deny.clone(), from_y, from_z]);
    assert_eq!(reaching(&all, "x/a", TCP, 80), set("y/a y/b y/c"));
    assert_eq!(reaching(&all, "x/a", TCP, 81), set("z/a z/b z/c"));
    assert_eq!(reaching(&all, "y/a", TCP, 80), set("y/a y/b y/c z/a z/b z/c out"));
    let quiet = policy("y", "quiet", json!({"podSelector": {"matchLabels": {"pod": "b"}}, "policyTypes": ["Egress"]}));
    let open = policy("x", "open", json!({"podSelector": {}, "ingress": [{}]}));
    assert_eq!(reaching(&world(&[deny, quiet, open]), "x/a", TCP, 80), set("y/a y/c z/a z/b z/c out"));
}

#[test]
fn a_judgement_names_the_policy_and_its_rule() {
    let spec = json!({"podSelector": {}, "ingress": [{"ports": [{"port": 81}]}, {"from": [{"podSelector": {}}]}]});
    let world = world(&[policy("x", "two", spec)]);
    let (server, friend, stranger) = (pod(0, 0), pod(0, 1), pod(1, 0));
    let ask = |client: &PodFacts| {
        let party = Party { ip: client.ip.unwrap(), pod: Some(client) };
        match world.judge(&server, Direction::Ingress, party, TCP, 80) {
            Judgement::Open => "open".to_owned(),
            Judgement::Allowed(policy, rule) => format!("{} {rule}", policy.name),
            Judgement::Refused(policies) => format!("refused by {}", policies.len()),
            Judgement::Decreed(decree, _) => decree.title.clone(),
        }
    };
    assert_eq!((ask(&friend).as_str(), ask(&stranger).as_str()), ("two 1", "refused by 1"));
}

#[test]
fn names_are_resolved_where_the_pods_of_the_dns_service_are_allowed() {
    let dns = Arc::new(PodFacts::dns(Ipv4Addr::new(10, 42, 0, 1)));
    let to = json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]);
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": to, "ports": [{"port": 53, "protocol": "UDP"}]}]});
    let labels = BTreeMap::from([("kubernetes.io/metadata.name".to_owned(), "kube-system".to_owned())]);
    let world = World::new([("kube-system".to_owned(), labels)], [dns.clone()], &[policy("x", "names", spec)]);
    let client = pod(0, 0);
    let table: PolicyTable = compile::table(&world, [("uid", &*client)]);
    let egress = table.pods["uid"].egress.clone().unwrap();
    assert!(egress.permits(dns.ip.unwrap(), Protocol::Udp, 53) && !egress.permits(OUTSIDE, Protocol::Udp, 53));
}

#[test]
fn ports_that_follow_each_other_are_one_range_of_which_a_pod_has_some_thousands() {
    let server = pod(0, 0);
    let made = |gap: u32| {
        let ports: Vec<Value> = (1..=5_000).map(|port| json!({"protocol": "TCP", "port": gap * port})).collect();
        let world = world(&[policy("x", "p", json!({"podSelector": {}, "ingress": [{"ports": ports}]}))]);
        let (table, too_large): (PolicyTable, _) = compile::table_within_budgets(&world, [("uid", &*server)]);
        let ingress = table.pods["uid"].ingress.clone().unwrap();
        (ingress.connections.keys().copied().collect::<Vec<_>>(), too_large.len())
    };
    assert_eq!(made(1), (vec![Ports::Range { protocol: TCP, first: 1, last: 5_000 }], 0));
    assert_eq!(made(2), (Vec::new(), 1), "nobody is let in, and the owner is told");
}

/// A rule for so many ports, with gaps between them, and so many blocks.
fn large(ports: u32, blocks: u32) -> Value {
    let ports: Vec<Value> = (1..=ports).map(|port| json!({"protocol": "TCP", "port": 2 * port})).collect();
    let block = |at: u32| json!({"ipBlock": {"cidr": format!("{}/32", Ipv4Addr::from(0xC600_0000 + 2 * at))}});
    json!({"ports": ports, "from": (0..blocks).map(block).collect::<Vec<_>>()})
}

#[test]
fn policies_that_are_too_large_let_nobody_in_and_others_count() {
    let near = json!({"from": [{"podSelector": {}}]});
    // The first is a rule too large by itself; the second would keep the kernel from taking those of others.
    for (ports, blocks, others_count) in [(2000, 2000, true), (1000, 1500, false)] {
        let rules = json!([large(ports, blocks), near]);
        let world = world(&[
            policy("x", "large", json!({"podSelector": {}, "ingress": rules})),
            policy("y", "small", json!({"podSelector": {}, "ingress": [near]})),
        ]);
        let all = pods();
        let uids: Vec<String> = all.iter().map(|pod| format!("{}/{}", pod.namespace, pod.name)).collect();
        let own = uids.iter().map(String::as_str).zip(all.iter().map(AsRef::as_ref));
        let (table, too_large): (PolicyTable, _) = compile::table_within_budgets(&world, own);
        assert_eq!(too_large, BTreeSet::from([("x".to_owned(), "large".to_owned())]));
        let allows = |uid: &str| !table.pods[uid].ingress.as_ref().unwrap().connections.is_empty();
        assert_eq!((allows("x/a"), allows("y/a")), (others_count, true), "{ports} ports, {blocks} blocks");
    }
}

#[test]
fn the_name_of_a_list_stays_short_however_many_policies_it_has() {
    let names: Vec<String> = (0..100).map(|number| format!("policy-{number}")).collect();
    let all: Vec<_> =
        names.iter().map(|name| policy("x", name, json!({"podSelector": {}, "policyTypes": ["Ingress"]}))).collect();
    let server = pod(0, 0);
    let name = |policies: &[Arc<NetworkPolicy>]| {
        let table: PolicyTable = compile::table(&world(policies), [("uid", &*server)]);
        table.pods["uid"].ingress.as_ref().unwrap().name.clone()
    };
    assert_eq!(name(&all[..2]), "to x: policy-0 policy-1");
    let (most, fewer) = (name(&all), name(&all[1..]));
    assert!(most.len() < 120 && most != fewer && most.starts_with("to x: 100 policies"), "{most}");
}

#[test]
fn what_counts_for_ipv4_counts_for_ipv6() {
    let ip = |text: &str| -> Ipv6Addr { text.parse().unwrap() };
    let block = |cidr: &str, except: Value| json!([{"ipBlock": {"cidr": cidr, "except": except}}]);
    let labelled = json!([{"podSelector": {"matchLabels": {"pod": "b"}}}]);
    let (friend, stranger, outside) = ("fd42::2", "fd42::3", "2001:db8::9");
    let cases = [
        (labelled, vec![friend]),
        (json!([]), vec![friend, stranger, outside]),
        (block("0.0.0.0/0", json!([])), vec![]),
        (block("::/0", json!([])), vec![friend, stranger, outside]),
        (block("::/0", json!(["fd42::2/127", "ffff::/16", "::/16"])), vec![outside]),
        (block("2001:db8::/32", json!(["2001:db8::/125"])), vec![outside]),
        (block("2001:db8::/32", json!(["2001:db8::8/125"])), vec![]),
    ];
    let server = pod(0, 0);
    for (from, wanted) in cases {
        let world = world(&[policy("x", "p", json!({"podSelector": {}, "ingress": [{"from": from}]}))]);
        let table: PolicyTable<Ipv6Addr> = compile::table(&world, [("uid", &*server)]);
        let ingress = table.pods["uid"].ingress.clone().unwrap();
        for client in [friend, stranger, outside] {
            let party = Party { ip: ip(client), pod: world.pod_at(ip(client)) };
            let judged = world.judge(&server, Direction::Ingress, party, TCP, 80).passes();
            assert_eq!(judged, wanted.contains(&client), "{client} {from}");
            assert_eq!(ingress.permits(ip(client), TCP, 80), judged, "{client} {from}");
        }
    }
}

#[test]
fn nothing_is_allowed_to_a_pod_that_a_node_shows_among_others() {
    let (server, friend) = (pod(0, 0), pod(0, 1));
    let shown = Arc::new(PodFacts { stranger: true, ..PodFacts::clone(&pod(0, 2)) });
    let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}]}]});
    let pods = [server.clone(), friend.clone(), shown.clone()];
    let world = World::new([("x".to_owned(), BTreeMap::new())], pods, &[policy("x", "own", spec)]);
    let table: PolicyTable = compile::table(&world, [("uid", &*server)]);
    let ingress = table.pods["uid"].ingress.clone().unwrap();
    for (client, passes) in [(friend, true), (shown, false)] {
        let ip = client.ip.unwrap();
        let judgement = world.judge(&server, Direction::Ingress, Party { ip, pod: Some(&*client) }, TCP, 80);
        assert_eq!((judgement.passes(), ingress.permits(ip, TCP, 80)), (passes, passes), "{}", client.name);
    }
}
