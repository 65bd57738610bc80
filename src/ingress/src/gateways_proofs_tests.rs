//! Backends and clients that have to prove who they are, and Gateways with addresses of their own.

use super::*;
use proxy::{AltName, Demand};

/// A policy for a Service, made on a day of January.
fn policy(day: u8, target: Value, validation: Value) -> Arc<BackendTLSPolicy> {
    let made = format!("2026-01-{day:02}T00:00:00Z");
    let metadata = json!({"namespace": "shop", "name": format!("policy-{day}"), "creationTimestamp": made});
    let mut to = json!({"group": "", "kind": "Service"});
    to.as_object_mut().unwrap().extend(target.as_object().unwrap().clone());
    object(json!({"metadata": metadata, "spec": {"targetRefs": [to], "validation": validation}}))
}

fn by_map(kind: &str, name: &str) -> Value {
    json!({"hostname": "inner", "caCertificateRefs": [{"group": "", "kind": kind, "name": name}]})
}

/// Name, status and reason of the conditions that policies have at the first of their Gateways.
fn judged(findings: &[Finding]) -> Vec<String> {
    let policies = findings.iter().filter(|finding| finding.kind == "BackendTLSPolicy");
    let judged = policies.map(|finding| {
        let ancestor = &finding.status["ancestors"][0];
        assert_eq!(ancestor["ancestorRef"]["name"], "main", "{finding:?}");
        let conditions = ancestor["conditions"].as_array().unwrap().iter();
        let reasons: Vec<&str> = conditions.map(|one| one["reason"].as_str().unwrap()).collect();
        format!("{} {}", finding.name, reasons.join(" "))
    });
    judged.collect()
}

#[test]
fn a_backend_with_a_policy_proves_who_it_is_whatever_its_port_speaks() {
    let mut world = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
    world.grpc_routes.push(object(within(
        json!({"hostnames": ["grpc.example"], "rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}),
    )));
    let mut validation = by_map("ConfigMap", "ca");
    validation["subjectAltNames"] =
        json!([{"type": "URI", "uri": "spiffe://a"}, {"type": "Hostname", "hostname": "b"}]);
    world.policies =
        vec![policy(1, json!({"name": "old"}), validation), policy(2, json!({"name": "other"}), json!({}))];
    assert!(world.config_maps().contains(&("shop".to_owned(), "ca".to_owned())));
    let (pieces, findings) = worked_out(&world, &[]);
    assert_eq!(judged(&findings), ["policy-1 Accepted ResolvedRefs"], "nobody comes to the other");
    let routes: Vec<&Route> = pieces
        .values()
        .flat_map(|piece| match piece {
            Piece::Routes(routes) => routes.iter().collect(),
            _ => Vec::new(),
        })
        .collect();
    let mut protocols: Vec<Protocol> = routes.iter().map(|route| route.protocol).collect();
    protocols.sort_by_key(|protocol| *protocol == Protocol::H2);
    assert_eq!(protocols, [Protocol::Https, Protocol::H2]);
    let Some(Piece::Secured(secured)) = pieces.get(&routes[0].backend) else { panic!("{pieces:?}") };
    assert_eq!((secured.backend.as_str(), secured.host.as_str()), ("backend/shop/old/80", "inner"));
    assert_eq!(secured.names, [AltName::Uri("spiffe://a".to_owned()), AltName::Host("b".to_owned())]);
    assert!(secured.authorities.as_ref().is_some_and(|pem| pem.contains("BEGIN CERTIFICATE")));
}

#[test]
fn a_policy_is_told_why_its_backends_get_no_requests() {
    for (validation, wanted) in [
        (by_map("ConfigMap", "gone"), "NoValidCACertificate InvalidCACertificateRef"),
        (by_map("ConfigMap", "odd"), "NoValidCACertificate InvalidCACertificateRef"),
        (by_map("Secret", "ca"), "NoValidCACertificate InvalidKind"),
        (json!({"hostname": "inner", "wellKnownCACertificates": "System"}), "Accepted ResolvedRefs"),
        (json!({"hostname": "inner", "wellKnownCACertificates": "a.b/c"}), "Invalid ResolvedRefs"),
    ] {
        let mut world = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
        world.policies = vec![policy(1, json!({"name": "old"}), validation)];
        let (pieces, findings) = worked_out(&world, &[]);
        assert_eq!(judged(&findings), [format!("policy-1 {wanted}")]);
        let authorities = pieces.values().find_map(|piece| match piece {
            Piece::Secured(secured) => Some(secured.authorities.clone()),
            _ => None,
        });
        let system = wanted.starts_with("Accepted");
        assert_eq!(authorities, Some((!system).then(String::new)), "it is never spoken to without TLS");
    }
}

#[test]
fn of_two_policies_the_older_counts_and_one_for_a_port_before_both() {
    let mut world = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
    let named = |host: &str| json!({"hostname": host, "wellKnownCACertificates": "System"});
    let port = |name: &str| json!({"name": "old", "sectionName": name});
    let host = |world: &Gateways| {
        let (pieces, findings) = worked_out(world, &[]);
        let host =
            pieces.into_values().find_map(|piece| if let Piece::Secured(one) = piece { Some(one.host) } else { None });
        (host.unwrap(), judged(&findings))
    };
    world.policies =
        vec![policy(2, json!({"name": "old"}), named("two")), policy(1, json!({"name": "old"}), named("one"))];
    let told = vec!["policy-1 Accepted ResolvedRefs".to_owned(), "policy-2 Conflicted ResolvedRefs".to_owned()];
    assert_eq!(host(&world), ("one".to_owned(), told));
    world.policies = vec![
        policy(1, json!({"name": "old"}), named("all")),
        policy(2, port("web"), named("web")),
        policy(3, port("other"), named("other")),
    ];
    let (found, told) = host(&world);
    assert_eq!((found.as_str(), told.len()), ("web", 3));
    assert!(told.iter().all(|one| one.ends_with("Accepted ResolvedRefs")), "{told:?}");
}

#[test]
fn a_policy_keeps_what_others_say_of_it_and_loses_what_is_no_more() {
    let mut world = world(http("All"), json!({"rules": [{}]}));
    let mut old = BackendTLSPolicy::clone(&policy(1, json!({"name": "old"}), by_map("ConfigMap", "ca")));
    let other = json!({"controllerName": "a.b/c", "ancestorRef": {"name": "mesh"}});
    old.status = json!({"ancestors": [other, {"controllerName": CONTROLLER, "ancestorRef": {"name": "main"}}]});
    world.policies = vec![Arc::new(old)];
    let (_, findings) = worked_out(&world, &[]);
    let told = findings.iter().find(|finding| finding.kind == "BackendTLSPolicy").unwrap();
    assert_eq!(told.status, json!({"ancestors": [other]}));
}

#[test]
fn a_listener_for_https_asks_clients_for_certificates() {
    let listener = json!({"name": "https", "port": 443, "protocol": "HTTPS", "allowedRoutes": {"namespaces": {"from": "All"}},
        "tls": {"certificateRefs": [{"name": "gone"}]}});
    let told = |mode: &str, name: &str| {
        let mut world = world(listener.clone(), json!({"rules": [{}]}));
        let references = json!([{"group": "", "kind": "ConfigMap", "name": name}]);
        let validation = json!({"mode": mode, "caCertificateRefs": references});
        let tls = json!({"frontend": {"default": {"validation": validation}}});
        Arc::make_mut(&mut world.gateways[0]).spec.tls = tls;
        let (pieces, findings) = worked_out(&world, &[]);
        let gateway = findings.into_iter().find(|finding| finding.kind == "Gateway").unwrap();
        let asked = pieces.values().find_map(|piece| match piece {
            Piece::Routes(routes) => routes.first()?.conditions.clients.clone(),
            _ => None,
        });
        let demand = asked.map(|name| match &pieces[&name] {
            Piece::Clients(clients) => clients.demand,
            other => panic!("{other:?}"),
        });
        (demand, gateway.status)
    };
    let (demand, status) = told("AllowValidOnly", "ca");
    assert_eq!((demand, status["conditions"].as_array().unwrap().len()), (Some(Demand::Connection), 3));
    let (demand, status) = told("AllowInsecureFallback", "ca");
    assert_eq!(demand, Some(Demand::Nothing));
    assert_eq!(status["conditions"][3]["type"], "InsecureFrontendValidationMode");
    let (demand, status) = told("AllowValidOnly", "gone");
    let reasons: Vec<&Value> = (0..3).map(|at| &status["listeners"][0]["conditions"][at]["reason"]).collect();
    assert_eq!(
        (demand, reasons),
        (None, vec![&json!("NoValidCACertificate"), &json!("NoConflicts"), &json!("InvalidCACertificateRef")])
    );
}

#[test]
fn each_gateway_answers_at_the_address_that_it_has_from_the_pool() {
    let mut world = world(
        http("All"),
        json!({"hostnames": ["shop.example"], "rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}),
    );
    let gateway = |name: &str, id: &str, addresses: Value| {
        let dns = json!({"name": "dns", "port": 8080, "protocol": "UDP"});
        let spec = json!({"gatewayClassName": "rk", "listeners": [http("All"), dns], "addresses": addresses});
        object::<Gateway>(json!({"metadata": {"namespace": "infra", "name": name, "uid": id}, "spec": spec}))
    };
    let thief = json!([{"value": "192.0.2.240"}, {"value": "192.0.2.1"}]);
    world.gateways = vec![
        gateway("main", "one", Value::Null),
        gateway("other", "two", thief),
        gateway("late", "three", Value::Null),
    ];
    let parents: Vec<Value> =
        ["main", "other", "late"].iter().map(|name| json!({"name": name, "namespace": "infra"})).collect();
    Arc::make_mut(&mut world.routes[0]).spec.parent_refs = serde_json::from_value(json!(parents)).unwrap();
    let places = |world: &Gateways| {
        let (pieces, findings) = worked_out(world, &[]);
        let routes =
            pieces.values().flat_map(|piece| if let Piece::Routes(routes) = piece { routes.as_slice() } else { &[] });
        let places: BTreeSet<Option<Vec<String>>> = routes
            .map(|route| Some(route.conditions.addresses.as_ref()?.iter().map(ToString::to_string).collect()))
            .collect();
        (places, pieces, findings)
    };
    let (found, _, findings) = places(&world);
    assert_eq!(found.len(), 2, "without a pool they share the nodes' addresses, but for one that asks: {found:?}");
    let main = findings.iter().find(|finding| finding.name == "main").unwrap();
    assert_eq!(main.reached_at(&["192.0.2.1"])["addresses"][0]["value"], "192.0.2.1");
    world.pool = true;
    let (found, pieces, findings) = places(&world);
    let some = |list: &[&str]| Some(list.iter().map(|ip| (*ip).to_owned()).collect::<Vec<_>>());
    assert_eq!(found, [some(&["192.0.2.240"]), some(&["192.0.2.1"]), some(&[])].into(), "nobody takes another's");
    let Some(Piece::Addresses(led)) = pieces.get("addresses") else { panic!("{pieces:?}") };
    assert_eq!(led.values().next(), Some(&BTreeSet::from([80])), "datagrams have another way");
    let told = |name: &str| {
        let status = findings
            .iter()
            .find(|finding| finding.name == name && finding.kind == "Gateway")
            .unwrap()
            .reached_at(&["192.0.2.1"]);
        (status["addresses"].clone(), status["conditions"][1]["reason"].clone())
    };
    let at = |ip: &str| json!([{"type": "IPAddress", "value": ip}]);
    assert_eq!(told("main"), (at("192.0.2.240"), json!("Programmed")));
    assert_eq!(told("other"), (at("192.0.2.1"), json!("AddressNotUsable")));
    assert_eq!(told("late"), (json!([]), json!("AddressNotAssigned")));
}

#[test]
fn hosts_of_a_listener_for_https_are_the_proxys_before_there_are_routes() {
    let listener = json!({"name": "https", "hostname": "*.Shop.example", "port": 443, "protocol": "HTTPS"});
    let world = world(listener, json!({"rules": [{}]}));
    let (pieces, _) = worked_out(&world, &[]);
    let Some(Piece::Routes(routes)) = pieces.get("listeners") else { panic!("{pieces:?}") };
    let [route] = routes.as_slice() else { panic!("{routes:?}") };
    assert_eq!((route.host.as_deref(), route.conditions.secure), (Some("**.shop.example"), Some(true)));
    assert_eq!(route.path, PathRule::Exact(String::new()), "it has no requests");
}
