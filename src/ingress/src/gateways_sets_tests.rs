//! Listeners that ListenerSets add to Gateways.

use super::*;

#[test]
fn others_add_listeners_where_the_gateway_lets_them() {
    let mut world = world(http("Same"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
    let (to, mut listener) = (json!({"name": "main", "namespace": "infra"}), http("Same"));
    listener["hostname"] = json!("more.example");
    let spec = json!({"parentRef": to, "listeners": [listener]});
    world.listener_sets.push(object(json!({"metadata": {"namespace": "shop", "name": "more"}, "spec": spec})));
    let mut route = HTTPRoute::clone(&world.routes[0]);
    route.spec.parent_refs = vec![serde_json::from_value(json!({"kind": "ListenerSet", "name": "more"})).unwrap()];
    world.routes = vec![Arc::new(route)];
    let of_set = |findings: &[Finding]| {
        let set = findings.iter().find(|finding| finding.kind == "ListenerSet").unwrap();
        set.status["conditions"][0]["reason"].as_str().unwrap().to_owned()
    };
    let (routes, findings) = compiled(&world);
    assert_eq!((routes.len(), of_set(&findings).as_str()), (0, "NotAllowed"));
    let mut gateway = Gateway::clone(&world.gateways[0]);
    gateway.spec.allowed_listeners = serde_json::from_value(json!({"namespaces": {"from": "All"}})).unwrap();
    world.gateways = vec![Arc::new(gateway)];
    let (routes, findings) = compiled(&world);
    assert_eq!((routes[0].conditions.gateway.as_deref(), of_set(&findings).as_str()), (Some("shop"), "Accepted"));
    assert_eq!(reasons(&findings), ["Accepted", "ResolvedRefs"]);
    let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
    assert_eq!(gateway.status["attachedListenerSets"], 1);
    assert_eq!(gateway.status["listeners"].as_array().unwrap().len(), 1, "the set has its own status");
}

#[test]
fn a_set_has_what_earlier_listeners_leave() {
    let mut world = world(http("All"), json!({"rules": [{}]}));
    let listener = |name: &str, protocol: &str, host: &str| json!({"name": name, "port": 80, "protocol": protocol, "hostname": host});
    let mut gateway = Gateway::clone(&world.gateways[0]);
    gateway.spec.listeners = vec![serde_json::from_value(listener("own", "HTTP", "a.example")).unwrap()];
    gateway.spec.allowed_listeners = serde_json::from_value(json!({"namespaces": {"from": "Same"}})).unwrap();
    world.gateways = vec![Arc::new(gateway)];
    let mut add = |name: &str, listeners: Value| {
        let metadata = json!({"namespace": "infra", "name": name});
        let spec = json!({"parentRef": {"name": "main"}, "listeners": listeners});
        world.listener_sets.push(object(json!({"metadata": metadata, "spec": spec})));
    };
    add("1", json!([listener("same", "HTTP", "A.example"), listener("free", "HTTP", "b.example")]));
    add("2", json!([listener("same", "HTTP", "b.example")]));
    add("3", json!([listener("bare", "TCP", "")]));
    let secure = json!({"certificateRefs": [{"name": "gone"}]});
    add("4", json!([{"name": "tls", "port": 443, "protocol": "HTTPS", "hostname": "c.example", "tls": secure}]));
    let (_, findings) = compiled(&world);
    let read = |conditions: &Value| -> Vec<String> {
        conditions.as_array().unwrap().iter().map(|one| one["reason"].as_str().unwrap().to_owned()).collect()
    };
    let told: Vec<_> = findings.iter().filter(|finding| finding.kind == "ListenerSet").collect();
    let whole: Vec<_> = told.iter().map(|set| read(&set.status["conditions"])[..2].join(" ")).collect();
    assert_eq!(whole[0], "ListenersNotValid Programmed", "one of two is served");
    assert_eq!(whole[1..], ["ListenersNotValid ListenersNotValid"; 3]);
    let first = |set: &Finding| read(&set.status["listeners"][0]["conditions"]).join(" ");
    assert_eq!(first(told[0]), "HostnameConflict HostnameConflict ResolvedRefs HostnameConflict");
    assert_eq!(first(told[1]), first(told[0]));
    assert_eq!(first(told[2]), "ProtocolConflict ProtocolConflict ResolvedRefs ProtocolConflict");
    assert_eq!(first(told[3]), "Accepted NoConflicts InvalidCertificateRef Invalid");
    let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
    assert_eq!(gateway.status["attachedListenerSets"], 1, "sets without a listener that is served do not count");
}

#[test]
fn authorities_for_the_listeners_of_a_set_are_read_on_its_own_account() {
    let mut world = world(http("All"), json!({"rules": [{}]}));
    let validation = json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]});
    let gateway = &mut Arc::make_mut(&mut world.gateways[0]).spec;
    gateway.tls = json!({"frontend": {"default": {"validation": validation}}});
    gateway.allowed_listeners = serde_json::from_value(json!({"namespaces": {"from": "All"}})).unwrap();
    let tls = json!({"certificateRefs": [{"name": "gone"}]});
    let listener = json!({"name": "https", "port": 443, "protocol": "HTTPS", "hostname": "more.example", "tls": tls});
    let spec = json!({"parentRef": {"name": "main", "namespace": "infra"}, "listeners": [listener]});
    world.listener_sets.push(object(json!({"metadata": {"namespace": "shop", "name": "more"}, "spec": spec})));
    let asks = |spent: &str| {
        let budgets = Budgets::default();
        budgets.of(spent).spend(usize::MAX);
        worked_out_within(budgets, &world, &[]).0.values().any(|piece| matches!(piece, Piece::Clients(_)))
    };
    assert_eq!((asks("infra"), asks("shop")), (true, false));
}
