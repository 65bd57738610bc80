//! A Gateway in the namespace `infra`, and routes of `shop`, which has the Services `old` and `new`.

use super::*;
use crate::budgets::Budgets;
use crate::hosts::Hosts;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::api::networking::v1::Ingress;
use objects::endpoints::Slices;
use objects::load_balancers::{CONDITION, OF_POOL};
use proxy::{Bare, PathRule, Protocol, Route, Tunnel};
use serde::de::DeserializeOwned;

#[path = "gateways_sets_tests.rs"]
mod added;
#[path = "gateways_proofs_tests.rs"]
mod proofs;

fn object<T: DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn world(listener: Value, route: Value) -> Gateways {
    let refs = json!([{"name": "main", "namespace": "infra"}]);
    let mut spec = json!({"parentRefs": refs});
    spec.as_object_mut().unwrap().extend(route.as_object().unwrap().clone());
    let class = json!({"metadata": {"name": "rk", "annotations": {"rk.io/ports": "8080"}}, "spec": {"controllerName": CONTROLLER}});
    let gateway = json!({"gatewayClassName": "rk", "listeners": [listener]});
    Gateways {
        classes: vec![object(class)],
        gateways: vec![object(json!({"metadata": {"namespace": "infra", "name": "main"}, "spec": gateway}))],
        routes: vec![object(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))],
        ..Gateways::default()
    }
}

fn compiled(gateways: &Gateways) -> (Vec<Route>, Vec<Finding>) {
    compiled_beside(gateways, &[])
}

fn compiled_beside(gateways: &Gateways, ingresses: &[Arc<Ingress>]) -> (Vec<Route>, Vec<Finding>) {
    let (pieces, findings) = worked_out(gateways, ingresses);
    let routes = pieces.into_values().flat_map(|piece| match piece {
        Piece::Routes(routes) => routes,
        _ => Vec::new(),
    });
    (routes.collect(), findings)
}

/// The addresses that Services of Gateways have, by the Gateways' ids.
const OWN: [(&str, &str); 2] = [("one", "192.0.2.240"), ("two", "192.0.2.241")];

fn worked_out(gateways: &Gateways, ingresses: &[Arc<Ingress>]) -> (Pieces, Vec<Finding>) {
    worked_out_within(Budgets::default(), gateways, ingresses)
}

fn worked_out_within(budgets: Budgets, gateways: &Gateways, ingresses: &[Arc<Ingress>]) -> (Pieces, Vec<Finding>) {
    let service: Arc<Service> = object(json!({"spec": {"ports": [{"name": "web", "port": 80}]}}));
    let entrance = |name: &str| {
        let (_, ip) = OWN.into_iter().find(|(id, _)| name.strip_prefix("gateway-") == Some(*id))?;
        let condition = json!({"type": CONDITION, "status": "True", "reason": OF_POOL, "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let status = json!({"loadBalancer": {"ingress": [{"ip": ip}]}, "conditions": [condition]});
        Some(object(json!({ "status": status })))
    };
    let pem = authority();
    let map = |name: &str| -> Option<Arc<ConfigMap>> {
        let text = if name == "ca" { pem.as_str() } else { "rubbish" };
        (name != "gone").then(|| object(json!({"data": {"ca.crt": text}})))
    };
    let around = Around {
        classes: &[],
        service: &|_, name| match name {
            "old" | "new" => Some(Arc::clone(&service)),
            _ => entrance(name),
        },
        slices: Slices::new(&[]),
        secret: &|_, _| None,
        config_map: &|_, name| map(name),
        grants: &gateways.grants,
        hosts: &Hosts::new(ingresses, &[], gateways),
        traefik: &crate::traefik::Traefik::default(),
        budgets,
    };
    gateways.compile(&around)
}

fn authority() -> String {
    pki::Ca::from_pem(&pki::Ca::generate("test", jiff::Timestamp::now()).unwrap()).unwrap().cert_pem().to_owned()
}

fn http(from: &str) -> Value {
    json!({"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": from}}})
}

/// The reasons in the status of the route.
fn reasons(findings: &[Finding]) -> Vec<&str> {
    reasons_of("HTTPRoute", findings)
}

fn reasons_of<'f>(kind: &str, findings: &'f [Finding]) -> Vec<&'f str> {
    let route = findings.iter().find(|finding| finding.kind == kind).unwrap();
    let conditions = route.status["parents"][0]["conditions"].as_array().unwrap();
    conditions.iter().map(|condition| condition["reason"].as_str().unwrap()).collect()
}

#[test]
fn requests_are_shared_by_weight() {
    let backends = json!([{"name": "old", "port": 80, "weight": 9}, {"name": "new", "port": 80}]);
    let path = json!({"type": "PathPrefix", "value": "/a"});
    let rules = json!([{"matches": [{"path": path}], "backendRefs": backends}]);
    let (routes, findings) = compiled(&world(http("All"), json!({"hostnames": ["shop.example"], "rules": rules})));
    assert_eq!(reasons(&findings), ["Accepted", "ResolvedRefs"]);
    let main = routes.iter().find(|route| route.canary.is_none()).unwrap();
    let other = routes.iter().find(|route| route.canary.is_some()).unwrap();
    assert_eq!((main.backend.as_str(), &main.path), ("backend/shop/new/80", &PathRule::Prefix("/a".to_owned())));
    let canary = other.canary.as_ref().unwrap();
    assert_eq!((other.backend.as_str(), canary.weight, canary.total), ("backend/shop/old/80", 9, 10));
    let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
    assert_eq!(gateway.status["listeners"][0]["attachedRoutes"], 1);
}

#[test]
fn a_route_is_told_why_it_is_not_served() {
    let rules = |name: &str| json!({"rules": [{"backendRefs": [{"name": name, "port": 80}]}]});
    let tcp = json!({"name": "sctp", "port": 9000, "protocol": "SCTP"});
    for (listener, route, wanted) in [
        (http("Same"), rules("old"), ["NotAllowedByListeners", "ResolvedRefs"]),
        (tcp, rules("old"), ["NoMatchingParent", "ResolvedRefs"]),
        (http("All"), rules("gone"), ["Accepted", "BackendNotFound"]),
    ] {
        assert_eq!(reasons(&compiled(&world(listener, route)).1), wanted);
    }
}

#[test]
fn other_namespaces_are_used_where_a_grant_allows_it() {
    let backends = json!([{"name": "old", "namespace": "other", "port": 80}]);
    let mut world = world(http("All"), json!({"rules": [{"backendRefs": backends}]}));
    assert_eq!(reasons(&compiled(&world).1), ["Accepted", "RefNotPermitted"]);
    let from = json!([{"group": GROUP, "kind": "HTTPRoute", "namespace": "shop"}]);
    let spec = json!({"from": from, "to": [{"group": "", "kind": "Service"}]});
    world.grants.push(object(json!({"metadata": {"namespace": "other", "name": "g"}, "spec": spec})));
    assert_eq!(reasons(&compiled(&world).1), ["Accepted", "ResolvedRefs"]);
}

#[test]
fn filters_change_what_is_passed_on() {
    let path = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/v2/"});
    let filters = json!([
        {"type": "URLRewrite", "urlRewrite": {"hostname": "inner", "path": path}},
        {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "a", "value": "1"}]}},
    ]);
    let rule =
        json!({"filters": filters, "backendRefs": [{"name": "old", "port": 80}], "timeouts": {"request": "1500ms"}});
    let (routes, _) = compiled(&world(http("All"), json!({"rules": [rule]})));
    let options = &routes[0].options;
    assert_eq!((options.rewrite.as_deref(), options.host.as_deref()), (Some("/v2$1"), Some("inner")));
    assert_eq!((options.request_headers.set.len(), options.read_timeout), (1, 2));
    let unknown =
        json!({"rules": [{"filters": [{"type": "ExtensionRef"}], "backendRefs": [{"name": "old", "port": 80}]}]});
    assert_eq!(reasons(&compiled(&world(http("All"), unknown)).1), ["UnsupportedValue", "ResolvedRefs"]);
}

#[test]
fn filters_that_rk_cannot_follow_are_told_of_and_nobody_gets_past_them() {
    let rule = |filters: Value| json!({"filters": filters, "backendRefs": [{"name": "old", "port": 80}]});
    let many: Vec<Value> = (0..101).map(|at| json!({"name": format!("a{at}"), "value": "1"})).collect();
    let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"hostname": "a"}});
    let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "a"}});
    for (filters, wanted) in [
        (json!([{"type": "RequestHeaderModifier", "urlRewrite": {}}]), "UnsupportedValue"),
        (json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": 5}}]), "UnsupportedValue"),
        (json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"add": many}}]), "UnsupportedValue"),
        (json!([{"type": "RequestMirror"}]), "UnsupportedValue"),
        (json!([{"type": "CORS"}]), "UnsupportedValue"),
        (json!([rewrite, redirect]), "IncompatibleFilters"),
    ] {
        let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule(filters.clone())]})));
        assert_eq!(reasons(&findings), [wanted, "ResolvedRefs"], "{filters}");
        assert_eq!(routes[0].backend, "", "{filters}");
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        assert_eq!(gateway.status["listeners"][0]["attachedRoutes"], 0, "{filters}");
        let (_, findings) = compiled(&world(http("All"), json!({"rules": [rule(json!([])), rule(filters)]})));
        assert_eq!(reasons(&findings), ["Accepted", wanted, "ResolvedRefs"], "the other rule is served");
    }
    for odd in [
        json!({"timeouts": {"request": "soon"}}),
        json!({"retry": {"codes": "all"}}),
        json!({"retry": {"backoff": "soon"}}),
        json!({"sessionPersistence": {"type": "Header"}}),
        json!({"sessionPersistence": {"sessionName": "a b"}}),
        json!({"sessionPersistence": {"absoluteTimeout": "soon"}}),
    ] {
        let mut rule = odd.clone();
        rule["backendRefs"] = json!([{"name": "old", "port": 80}]);
        let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
        assert_eq!(reasons(&findings), ["UnsupportedValue", "ResolvedRefs"], "{odd}");
        assert_eq!(routes[0].backend, "", "{odd}");
    }
    let long = json!({"rules": [{"timeouts": {"request": "99999h"}}]});
    assert_eq!(compiled(&world(http("All"), long)).0[0].options.within, Some(u32::MAX));
}

#[test]
fn each_rule_that_is_left_out_is_told_of() {
    let rules = json!([
        {"backendRefs": [{"name": "old", "port": 80}]},
        {"filters": [{"type": "ExternalAuth"}]},
        {"sessionPersistence": {"type": "Header"}},
    ]);
    let (_, findings) = compiled(&world(http("All"), json!({"rules": rules})));
    let route = findings.iter().find(|finding| finding.kind == "HTTPRoute").unwrap();
    let message = route.status["parents"][0]["conditions"][1]["message"].as_str().unwrap();
    let parts: Vec<_> = message.split("; ").map(|part| part.split(':').next().unwrap()).collect();
    assert_eq!(parts, ["Dropped Rule 1", "Dropped Rule 2"], "{message}");
}

#[test]
fn an_answer_is_asked_for_again_a_few_times() {
    let retry = |wanted: Value| {
        let rule = json!({"retry": wanted, "backendRefs": [{"name": "old", "port": 80}]});
        let (routes, _) = compiled(&world(http("All"), json!({"rules": [rule]})));
        let retry = routes[0].options.retry.clone().unwrap();
        (retry.codes, retry.attempts, retry.pause)
    };
    assert_eq!(retry(json!({"codes": [500], "attempts": 3, "backoff": "1s"})), (vec![500], 3, 1000));
    assert_eq!(retry(json!({"attempts": 1_000_000})), (Vec::new(), 10, 25));
}

#[test]
fn clients_come_back_to_the_pod_that_they_had() {
    let session =
        json!({"sessionName": "mine", "absoluteTimeout": "1h", "cookieConfig": {"lifetimeType": "Permanent"}});
    let one = json!({"name": "old", "port": 80});
    let compile = |backends: Value| {
        let rule = json!({"sessionPersistence": session, "backendRefs": backends});
        let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
        (routes[0].options.affinity.clone(), reasons(&findings)[0].to_owned())
    };
    let (affinity, reason) = compile(json!([one]));
    let affinity = affinity.unwrap();
    assert_eq!((affinity.cookie.as_str(), affinity.max_age, reason.as_str()), ("mine", Some(3600), "Accepted"));
    assert_eq!(compile(json!([one, one])), (None, "UnsupportedValue".to_owned()));
}

#[test]
fn a_pattern_that_nodes_cannot_use_is_told_of() {
    for (pattern, wanted) in [("a+", "Accepted"), ("(", "UnsupportedValue"), ("(?:a{999}){999}", "UnsupportedValue")] {
        let headers = json!([{"type": "RegularExpression", "name": "version", "value": pattern}]);
        let rule = json!({"matches": [{"headers": headers}], "backendRefs": [{"name": "old", "port": 80}]});
        let (_, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
        assert_eq!(reasons(&findings), [wanted, "ResolvedRefs"], "{pattern}");
    }
}

#[test]
fn a_backend_has_filters_of_its_own_and_copies_go_to_others() {
    let edit = |name: &str, value: &str| json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": name, "value": value}]}});
    let mirror = |name: &str| json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 80}, "percent": 5}});
    let backends = json!([
        {"name": "old", "port": 80, "filters": [edit("a", "old")]},
        {"name": "new", "port": 80},
    ]);
    let rule = json!({"filters": [edit("a", "all"), mirror("new"), mirror("gone")], "backendRefs": backends});
    let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
    assert_eq!(reasons(&findings), ["Accepted", "BackendNotFound"]);
    for route in &routes {
        let last = route.options.request_headers.set.last().map(|(_, value)| value.as_str());
        assert_eq!(last, Some(if route.backend.contains("old") { "old" } else { "all" }));
        let [copy] = route.options.mirrors.as_slice() else { panic!("{route:?}") };
        assert_eq!((copy.backend.as_str(), copy.part, copy.total), ("backend/shop/new/80", 5, 100));
    }
}

#[test]
fn pages_of_other_origins_may_read_what_a_route_says() {
    let compile = |filter: Value| {
        let rule = json!({"filters": [{"type": "CORS", "cors": filter}], "backendRefs": [{"name": "old", "port": 80}]});
        let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
        assert_eq!(reasons(&findings), ["Accepted", "ResolvedRefs"]);
        routes[0].options.cors.clone().unwrap()
    };
    let origins = json!(["https://*.Shop.example:443", "http://localhost:3000"]);
    let cors = compile(json!({"allowOrigins": origins, "allowMethods": ["GET", "PUT"], "exposeHeaders": ["x-a"]}));
    assert_eq!(cors.origins, ["https://**.shop.example", "http://localhost:3000"]);
    assert_eq!((cors.methods.as_str(), cors.expose.as_deref(), cors.max_age), ("GET, PUT", Some("x-a"), 5));
    assert_eq!(compile(json!({"allowOrigins": ["*"]})).origins, ["*"]);
    assert_eq!(compile(json!({"allowOrigins": ["*"], "allowCredentials": true})).origins, ["**"]);
}

/// The spec of a route of the namespace `shop`.
fn within(mut spec: Value) -> Value {
    spec["parentRefs"] = json!([{"name": "main", "namespace": "infra"}]);
    json!({"metadata": {"namespace": "shop", "name": "other"}, "spec": spec})
}

#[test]
fn calls_of_grpc_reach_backends_that_speak_http2() {
    let rules = json!([
        {"matches": [{"method": {"service": "Cart", "method": "Add"}}], "backendRefs": [{"name": "old", "port": 80}]},
        {"backendRefs": [{"name": "gone", "port": 80}]},
    ]);
    let mut world = world(http("All"), json!({"hostnames": ["shop.example"], "rules": [{}]}));
    world.grpc_routes.push(object(within(json!({"hostnames": ["grpc.example"], "rules": rules}))));
    let (routes, findings) = compiled(&world);
    assert_eq!(reasons_of("GRPCRoute", &findings), ["Accepted", "BackendNotFound"]);
    assert_eq!((&routes[0].path, routes[0].protocol), (&PathRule::Exact("/Cart/Add".to_owned()), Protocol::H2c));
    assert_eq!(routes[1].backend, "backend/none", "clients are told that nobody is there");
    assert_eq!(reasons(&findings)[0], "Accepted");
    world.grpc_routes = vec![object(within(json!({"hostnames": ["shop.example"]})))];
    assert_eq!(reasons(&compiled(&world).1)[0], "HostnameConflict", "one kind of routes has a host");
}

#[test]
fn connections_with_tls_are_shared_among_backends() {
    let allowed = json!({"namespaces": {"from": "All"}});
    let listener = json!({"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}, "allowedRoutes": allowed});
    let mut world = world(listener, json!({"rules": [{}]}));
    let backends = json!([{"name": "old", "port": 80, "weight": 3}, {"name": "gone", "port": 80}]);
    let route = json!({"hostnames": ["*.db.example"], "rules": [{"backendRefs": backends}]});
    world.tls_routes.push(object(within(route)));
    let (pieces, findings) = worked_out(&world, &[]);
    assert_eq!(reasons_of("TLSRoute", &findings), ["Accepted", "BackendNotFound"]);
    assert_eq!(reasons(&findings)[0], "NotAllowedByListeners");
    let backends = vec![("backend/shop/old/80".to_owned(), 3), (String::new(), 1)];
    let namespaces = vec!["shop".to_owned(), "infra".to_owned()];
    let host = Some("**.db.example".to_owned());
    let tunnel =
        Tunnel { port: None, addresses: None, host, namespaces, ends_tls: false, bare: None, backends, gate: None };
    assert!(pieces.values().any(|piece| *piece == Piece::Tunnels(vec![tunnel.clone()])), "{pieces:?}");
    let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
    assert_eq!(gateway.status["listeners"][0]["supportedKinds"], json!([{"group": GROUP, "kind": "TLSRoute"}]));
}

#[test]
fn listeners_have_ports_of_their_own() {
    let mut listener = http("All");
    listener["port"] = json!(8080);
    let gateways = world(listener, json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
    let (pieces, findings) = worked_out(&gateways, &[]);
    assert!(pieces.values().any(|piece| *piece == Piece::Doors([(8080, false)].into())));
    let port = |piece: &Piece| if let Piece::Routes(routes) = piece { routes.first()?.conditions.port } else { None };
    assert_eq!(pieces.values().find_map(port), Some(8080));
    let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
    let accepted = |finding: &Finding| {
        let condition = &finding.status["listeners"][0]["conditions"][0];
        (condition["status"].clone(), condition["reason"].clone())
    };
    assert_eq!(accepted(&gateway.without(&[80].into())), (json!("True"), json!("Accepted")));
    assert_eq!(accepted(&gateway.without(&[8080].into())), (json!("False"), json!(UNAVAILABLE)));
}

#[test]
fn a_route_does_not_get_the_host_of_another_namespace() {
    let mut world = world(http("All"), json!({"hostnames": ["shop.example"], "rules": [{}]}));
    let made = |namespace: &str, year: u16| json!({"namespace": namespace, "name": "web", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
    let route = Arc::make_mut(&mut world.routes[0]);
    route.metadata = serde_json::from_value(made("shop", 2026)).unwrap();
    let spec = json!({"rules": [{"host": "shop.example"}]});
    for (namespace, year, wanted) in [
        ("other", 2025, "HostTaken"),
        ("other", 2027, "Accepted"),
        ("shop", 2025, "Accepted"),
        ("infra", 2025, "Accepted"),
    ] {
        let ingress = object(json!({"metadata": made(namespace, year), "spec": spec}));
        let (routes, findings) = compiled_beside(&world, &[ingress]);
        assert_eq!((reasons(&findings)[0], routes.is_empty()), (wanted, wanted == "HostTaken"), "{namespace} {year}");
    }
}

#[test]
fn a_route_that_multiplies_beyond_measure_is_refused() {
    let hosts: Vec<String> = (0..16).map(|at| format!("{at}.example")).collect();
    let matches: Vec<Value> = (0..64).map(|at| json!({"path": {"value": format!("/{at}")}})).collect();
    let backends: Vec<Value> = (0..16).map(|_| json!({"name": "old", "port": 80})).collect();
    let rules = vec![json!({"matches": matches, "backendRefs": backends}); 16];
    let (routes, findings) = compiled(&world(http("All"), json!({"hostnames": hosts, "rules": rules})));
    assert_eq!((routes.len(), reasons(&findings)), (0, vec!["Accepted", TOO_LARGE]));
}

#[test]
fn a_gateway_is_accepted_if_one_of_its_listeners_is() {
    let odd = json!({"name": "odd", "port": 1111, "protocol": "ODD"});
    let of = |listeners: Value, more: Value| {
        let mut world = world(http("All"), json!({"rules": [{}]}));
        let mut spec = json!({"gatewayClassName": "rk", "listeners": listeners});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        world.gateways = vec![object(json!({"metadata": {"namespace": "infra", "name": "main"}, "spec": spec}))];
        compiled(&world).1.into_iter().find(|finding| finding.kind == "Gateway").unwrap()
    };
    let told = |status: &Value| {
        let text = |at: usize, key: &str| status["conditions"][at][key].as_str().unwrap().to_owned();
        [text(0, "status"), text(0, "reason"), text(1, "status"), text(1, "reason")]
    };
    assert_eq!(told(&of(json!([odd]), json!({})).status), ["False", "ListenersNotValid", "False", "Invalid"]);
    let both = of(json!([http("All"), odd]), json!({"addresses": [{"value": "10.0.0.1"}]}));
    assert_eq!(told(&both.status), ["True", "ListenersNotValid", "True", "Programmed"]);
    assert_eq!(told(&both.without(&[80].into()).status), ["False", "ListenersNotValid", "False", "Invalid"]);
    assert_eq!(
        both.reached_at(&["10.0.0.1", "10.0.0.2"])["addresses"],
        json!([{"type": "IPAddress", "value": "10.0.0.1"}])
    );
    assert_eq!(told(&both.reached_at(&["10.0.0.2"]))[2..], ["False", "AddressNotUsable"]);
    let parameters = json!({"infrastructure": {"parametersRef": {"group": "a.b", "kind": "C", "name": "d"}}});
    assert_eq!(told(&of(json!([http("All")]), parameters).status), ["False", "InvalidParameters", "False", "Invalid"]);
}

#[test]
fn a_request_is_a_guest_of_the_nearest_listener_alone() {
    let mut gateways = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
    let hosts = [("any", ""), ("wide", "*.Shop.example"), ("near", "a.shop.example"), ("tls", "b.shop.example")];
    let listener = |(name, host): (&str, &str)| {
        let (port, protocol) = if name == "tls" { (443, "HTTPS") } else { (80, "HTTP") };
        json!({"name": name, "hostname": host, "port": port, "protocol": protocol, "allowedRoutes": {"namespaces": {"from": "All"}}})
    };
    let spec = json!({"gatewayClassName": "rk", "listeners": hosts.map(listener)});
    gateways.gateways = vec![object(json!({"metadata": {"namespace": "infra", "name": "main"}, "spec": spec}))];
    let (routes, _) = compiled(&gateways);
    let except = |host: Option<&str>| -> &[String] {
        &routes.iter().find(|route| route.host.as_deref() == host).unwrap().conditions.except
    };
    assert_eq!(except(None), ["**.shop.example", "a.shop.example"]);
    assert_eq!(except(Some("**.shop.example")), ["a.shop.example"]);
    assert!(except(Some("a.shop.example")).is_empty());
}

#[test]
fn a_selector_that_cannot_be_read_selects_nothing_and_hides_no_gateway() {
    for (value, wanted) in [(json!("web"), "Accepted"), (json!(5), "NotAllowedByListeners")] {
        let mut listener = http("Selector");
        listener["allowedRoutes"]["namespaces"]["selector"] = json!({"matchLabels": {"tier": value}});
        let mut world = world(listener, json!({"rules": [{}]}));
        world.namespaces.push(object(json!({"metadata": {"name": "shop", "labels": {"tier": "web"}}})));
        assert_eq!(reasons(&compiled(&world).1)[0], wanted);
    }
}

#[test]
fn a_route_that_names_a_listener_twice_counts_once() {
    let mut world = world(http("All"), json!({"rules": [{}]}));
    let own = json!({"name": "main", "namespace": "infra"});
    let section = json!({"name": "main", "namespace": "infra", "sectionName": "http"});
    let spec = json!({"parentRefs": [own, section], "rules": [{}]});
    world.routes = vec![object(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))];
    let (_, findings) = compiled(&world);
    let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
    assert_eq!(gateway.status["listeners"][0]["attachedRoutes"], 1);
}

#[test]
fn connections_and_datagrams_are_led_to_their_backends() {
    let allowed = json!({"namespaces": {"from": "All"}});
    let listener =
        |protocol: &str| json!({"name": protocol, "port": 8080, "protocol": protocol, "allowedRoutes": allowed});
    let mut world = world(listener("TCP"), json!({"rules": [{}]}));
    let mut gateway = Gateway::clone(&world.gateways[0]);
    gateway.spec.listeners.push(serde_json::from_value(listener("UDP")).unwrap());
    world.gateways = vec![Arc::new(gateway)];
    let rules = || json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]});
    world.tcp_routes.push(object(within(rules())));
    world.udp_routes.push(object(within(rules())));
    let (pieces, findings) = worked_out(&world, &[]);
    assert_eq!(reasons_of("TCPRoute", &findings), ["Accepted", "ResolvedRefs"]);
    assert_eq!(reasons_of("UDPRoute", &findings), ["Accepted", "ResolvedRefs"]);
    let tunnels = pieces.values().filter_map(|piece| if let Piece::Tunnels(all) = piece { all.first() } else { None });
    let found: Vec<_> = tunnels.map(|tunnel| (tunnel.port, tunnel.bare, tunnel.backends[0].0.as_str())).collect();
    let to = |kind| (Some(8080), Some(kind), "backend/shop/old/80");
    assert_eq!(found, [to(Bare::Tcp), to(Bare::Udp)]);
    assert!(pieces.values().any(|piece| *piece == Piece::Doors([(8080, false)].into())));
}

#[test]
fn what_is_made_anew_under_its_old_name_is_told_anew() {
    let told = |uid: &str| {
        let mut world = world(http("All"), json!({"rules": [{}]}));
        Arc::make_mut(&mut world.routes[0]).metadata.uid = Some(uid.to_owned());
        compiled(&world).1
    };
    assert_eq!(told("a"), told("a"));
    assert_ne!(told("a"), told("b"));
}
