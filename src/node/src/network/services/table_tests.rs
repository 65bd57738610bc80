//! Cases of the service table, from objects as the API has them.

use std::net::{Ipv4Addr, Ipv6Addr};

use serde_json::{Value, json};

use super::*;

fn service(spec: Value) -> Arc<Service> {
    let object = json!({"metadata": {"namespace": "default", "name": "web"}, "spec": spec});
    Arc::new(serde_json::from_value(object).unwrap())
}

fn slice(port: Value, endpoints: Value) -> Arc<EndpointSlice> {
    let labels = json!({"kubernetes.io/service-name": "web"});
    let object = json!({"metadata": {"namespace": "default", "name": "web-1", "labels": labels}, "addressType": "IPv4",
        "ports": [port], "endpoints": endpoints});
    Arc::new(serde_json::from_value(object).unwrap())
}

fn place() -> Place {
    Place { node: "here".into(), zone: Some("east".into()) }
}

fn build_one(service: Arc<Service>, slices: &[Arc<EndpointSlice>]) -> Vec<ServicePort> {
    build(&[service], slices, &place(), &Skip { dns: vec![Ipv4Addr::new(10, 43, 0, 10).into()] }).ports
}

fn http() -> Value {
    json!({"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80, "targetPort": "web"}]})
}

fn with(mut spec: Value, extra: Value) -> Value {
    let (Some(spec_fields), Value::Object(extra)) = (spec.as_object_mut(), extra) else { return spec };
    spec_fields.extend(extra);
    spec
}

fn port() -> Value {
    json!({"name": "http", "port": 8080})
}

fn endpoint(ip: &str, node: &str) -> Value {
    json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": true}})
}

fn ending(ip: &str, node: &str) -> Value {
    json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": false, "serving": true, "terminating": true}})
}

fn ips(row: &ServicePort) -> Vec<String> {
    row.endpoints.iter().map(|e| format!("{}:{}{}", e.ip, e.port, if e.local { "*" } else { "" })).collect()
}

#[test]
fn ready_endpoints_of_all_slices_are_taken_once() {
    let slices = [
        slice(port(), json!([endpoint("10.42.0.2", "here"), endpoint("10.42.1.2", "there")])),
        slice(
            port(),
            json!([endpoint("10.42.1.2", "there"), {"addresses": ["10.42.1.3"], "conditions": {"ready": false}}]),
        ),
        slice(json!({"name": "other", "port": 1}), json!([endpoint("10.42.1.9", "there")])),
        slice(json!({"name": "http", "port": 1, "protocol": "UDP"}), json!([endpoint("10.42.1.9", "there")])),
    ];
    let rows = build_one(service(http()), &slices);
    assert_eq!(rows.len(), 1);
    assert_eq!((rows[0].name.as_str(), rows[0].port), ("default/web:http", 80));
    assert_eq!(ips(&rows[0]), ["10.42.0.2:8080*", "10.42.1.2:8080"]);
}

#[test]
fn endpoints_outside_of_the_pod_network_are_taken_this_nodes_own_among_them() {
    // The servers of the cluster, as the Service `kubernetes` has them: no node is named, and one has failed.
    let address = |ip: &str, ready: bool| json!({"addresses": [ip], "conditions": {"ready": ready}});
    let servers = json!([address("10.99.0.11", true), address("10.99.0.12", false), address("10.99.0.13", true)]);
    let spec = json!({"clusterIP": "10.43.0.1", "ports": [{"name": "https", "port": 443, "targetPort": 6443}]});
    let rows = build_one(service(spec), &[slice(json!({"name": "https", "port": 6443}), servers)]);
    assert_eq!(ips(&rows[0]), ["10.99.0.11:6443", "10.99.0.13:6443"]);
    assert_eq!((rows[0].port, rows[0].internal_policy), (443, TrafficPolicy::Cluster));
}

#[test]
fn ending_endpoints_serve_when_nobody_else_is_left() {
    let gone =
        json!({"addresses": ["10.42.0.9"], "conditions": {"ready": false, "serving": false, "terminating": true}});
    let only = slice(port(), json!([ending("10.42.0.2", "here"), gone]));
    assert_eq!(ips(&build_one(service(http()), &[only])[0]), ["10.42.0.2:8080*"]);
    let both = slice(port(), json!([ending("10.42.0.2", "here"), endpoint("10.42.1.2", "there")]));
    assert_eq!(ips(&build_one(service(http()), &[both])[0]), ["10.42.1.2:8080"]);
}

#[test]
fn ending_endpoints_keep_the_clients_that_send_datagrams() {
    let (udp, failed) = (json!({"name": "http", "port": 8080, "protocol": "UDP"}), json!({"ready": false}));
    let endpoints = json!([ending("10.42.0.2", "here"), endpoint("10.42.1.2", "there"),
        {"addresses": ["10.42.1.3"], "conditions": failed}]);
    let lasting = |protocol: &str, port: Value| {
        let spec = json!({"clusterIP": "10.43.0.5", "ports": [{"name": "http", "port": 80, "protocol": protocol}]});
        let rows = build_one(service(spec), &[slice(port, endpoints.clone())]);
        assert_eq!(ips(&rows[0]), ["10.42.1.2:8080"]);
        rows[0].lasting.iter().map(|endpoint| endpoint.ip.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(lasting("UDP", udp), ["10.42.0.2"]);
    assert_eq!(lasting("TCP", port()), [""; 0], "connections end by themselves");
}

#[test]
fn slices_that_are_labelled_headless_are_passed_over() {
    let plain = slice(port(), json!([endpoint("10.42.1.2", "there")]));
    let mut labelled = (*slice(port(), json!([endpoint("10.42.1.3", "there")]))).clone();
    labelled.metadata.labels.get_or_insert_default().insert("service.kubernetes.io/headless".into(), String::new());
    assert_eq!(ips(&build_one(service(http()), &[plain, Arc::new(labelled)])[0]), ["10.42.1.2:8080"]);
}

#[test]
fn a_service_without_endpoints_keeps_its_row() {
    let rows = build_one(service(http()), &[]);
    assert!(rows[0].endpoints.is_empty());
    assert_eq!(rows[0].cluster_ip, Some(Ipv4Addr::new(10, 43, 0, 5)));
}

#[test]
fn headless_external_and_dns_services_have_no_row() {
    for extra in [
        json!({"clusterIP": "None"}),
        json!({"clusterIP": ""}),
        json!({"clusterIP": "10.43.0.10"}),
        json!({"type": "ExternalName"}),
    ] {
        assert_eq!(build_one(service(with(http(), extra)), &[]), []);
    }
}

#[test]
fn ways_in_from_outside_are_listed() {
    let mut object = (*service(with(
        http(),
        json!({"type": "LoadBalancer", "externalIPs": ["192.0.2.1"], "externalTrafficPolicy": "Local",
            "loadBalancerSourceRanges": ["198.51.100.0/24"], "sessionAffinity": "ClientIP",
            "ports": [{"port": 80, "nodePort": 30080}]}),
    )))
    .clone();
    object.status = serde_json::from_value(json!({"loadBalancer": {"ingress": [
        {"ip": "203.0.113.1"}, {"ip": "203.0.113.2", "ipMode": "Proxy"}, {"hostname": "x"}]}}))
    .unwrap();
    let row = &build_one(Arc::new(object), &[])[0];
    assert_eq!(row.name, "default/web");
    assert_eq!((row.node_port, row.affinity), (Some(30080), Some(Duration::from_secs(10_800))));
    assert_eq!(row.external_ips, [Ipv4Addr::new(192, 0, 2, 1)]);
    assert_eq!(row.load_balancer_ips, [Ipv4Addr::new(203, 0, 113, 1)]);
    assert_eq!(row.source_ranges.len(), 1);
    assert_eq!((row.internal_policy, row.external_policy), (TrafficPolicy::Cluster, TrafficPolicy::Local));
}

#[test]
fn the_annotation_says_who_is_let_in_where_the_field_says_nothing() {
    let row = |text: &str, ranges: Value| {
        let spec = json!({"type": "LoadBalancer", "loadBalancerSourceRanges": ranges});
        let mut object = (*service(with(http(), spec))).clone();
        let annotations = object.metadata.annotations.get_or_insert_default();
        annotations.insert("service.beta.kubernetes.io/load-balancer-source-ranges".into(), text.into());
        object.status = serde_json::from_value(json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}})).unwrap();
        let row = build_one(Arc::new(object), &[]).remove(0);
        let ranges: Vec<String> = row.source_ranges.iter().map(ToString::to_string).collect();
        (ranges.join(" "), row.load_balancer_ips.len())
    };
    assert_eq!(row(" 198.51.100.0/24, 192.0.2.0/25 ", json!([])), ("198.51.100.0/24 192.0.2.0/25".into(), 1));
    assert_eq!(row("198.51.100.0/24", json!(["192.0.2.0/25"])), ("192.0.2.0/25".into(), 1), "the field comes first");
    assert_eq!(row(" ", Value::Null), (String::new(), 1), "everybody");
    for shut in ["2001:db8::/32", "the office"] {
        assert_eq!(row(shut, Value::Null), (String::new(), 0), "nobody, rather than everybody");
    }
}

#[test]
fn no_service_stands_in_front_of_an_api_server() {
    let labels = json!({"kubernetes.io/service-name": "kubernetes"});
    let servers: EndpointSlice =
        serde_json::from_value(json!({"metadata": {"namespace": "default", "name": "kubernetes",
        "labels": labels}, "addressType": "IPv4", "ports": [{"name": "https", "port": 6443}],
        "endpoints": [{"addresses": ["192.0.2.1"]}]}))
        .unwrap();
    let ips = |port: u16| {
        let taking =
            json!({"clusterIP": "10.43.0.5", "externalIPs": ["192.0.2.1", "192.0.2.2"], "ports": [{"port": port}]});
        build_one(service(taking), &[Arc::new(servers.clone())])[0].external_ips.clone()
    };
    assert_eq!(ips(6443), [Ipv4Addr::new(192, 0, 2, 2)]);
    assert_eq!(ips(80).len(), 2);
}

#[test]
fn zone_hints_narrow_only_when_all_endpoints_have_them() {
    let hinted = |ip: &str, zone: &str| with(endpoint(ip, "there"), json!({"hints": {"forZones": [{"name": zone}]}}));
    let all = slice(port(), json!([hinted("10.42.1.1", "east"), hinted("10.42.1.2", "west")]));
    assert_eq!(ips(&build_one(service(http()), &[all])[0]), ["10.42.1.1:8080"]);
    let some = slice(port(), json!([hinted("10.42.1.1", "east"), endpoint("10.42.1.2", "there")]));
    assert_eq!(build_one(service(http()), &[some])[0].endpoints.len(), 2);
    let elsewhere = slice(port(), json!([hinted("10.42.1.1", "north"), hinted("10.42.1.2", "west")]));
    assert_eq!(build_one(service(http()), &[elsewhere])[0].endpoints.len(), 2);
}

#[test]
fn node_hints_win_over_zone_hints() {
    let hinted = |ip: &str, node: &str| {
        let hints = json!({"hints": {"forZones": [{"name": "east"}], "forNodes": [{"name": node}]}});
        with(endpoint(ip, node), hints)
    };
    let slices = [slice(port(), json!([hinted("10.42.0.1", "here"), hinted("10.42.1.2", "there")]))];
    assert_eq!(ips(&build_one(service(http()), &slices)[0]), ["10.42.0.1:8080*"]);
}

#[test]
fn local_endings_take_a_row_of_their_own_for_the_local_policy() {
    let spec = with(
        http(),
        json!({"type": "NodePort", "externalTrafficPolicy": "Local",
            "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}),
    );
    let slices = [slice(port(), json!([ending("10.42.0.2", "here"), endpoint("10.42.1.2", "there")]))];
    let rows = build_one(service(spec.clone()), &slices);
    assert_eq!(rows.len(), 2);
    assert_eq!((ips(&rows[0]), rows[0].node_port), (vec!["10.42.1.2:8080".to_owned()], None));
    assert_eq!(rows[1].name, "default/web:http@external");
    assert_eq!((rows[1].cluster_ip, rows[1].node_port), (None, Some(30080)));
    assert_eq!(ips(&rows[1]), ["10.42.0.2:8080*", "10.42.1.2:8080"]);
    let ready = [slice(port(), json!([endpoint("10.42.0.2", "here"), endpoint("10.42.1.2", "there")]))];
    assert_eq!(build_one(service(spec), &ready).len(), 1);
}

#[test]
fn what_ports_and_endpoints_make_together_is_bounded_for_each_namespace() {
    let ports: Vec<Value> = (1..=5_000).map(|n| json!({"name": format!("p-{n}"), "port": n})).collect();
    let endpoints: Vec<Value> = (0..100).map(|n| endpoint(&format!("10.42.1.{n}"), "there")).collect();
    let mut many = (*slice(port(), json!(endpoints))).clone();
    many.ports = serde_json::from_value(json!(ports)).unwrap();
    let wide = service(json!({"clusterIP": "10.43.0.5", "ports": ports}));
    let slices = [Arc::new(many)];
    let rows = build_one(wide.clone(), &slices);
    assert_eq!((rows.len(), rows[999].port, rows[999].endpoints.len()), (1_000, 1_000, 100));
    let called = |namespace: &str, name: &str| {
        let mut service = (*service(http())).clone();
        (service.metadata.namespace, service.metadata.name) = (Some(namespace.into()), Some(name.into()));
        Arc::new(service)
    };
    let namespace = wide.metadata.namespace.clone().unwrap_or_default();
    let table: ServiceTable =
        build(&[called(&namespace, "zz"), wide, called("zz", "a")], &slices, &place(), &Skip::default());
    let last = table.ports.last().map(|port| port.name.as_str());
    assert_eq!((table.ports.len(), last), (1_001, Some("zz/a:http")), "other namespaces keep theirs");
}

#[test]
fn ports_that_lead_nowhere_and_endpoints_that_are_not_ready_count_too() {
    let ports = |most: u16| (1..=most).map(|n| json!({"name": format!("p-{n}"), "port": n})).collect::<Vec<Value>>();
    let called = |name: &str| {
        let mut service = (*service(json!({"clusterIP": "10.43.0.5", "ports": ports(40_000)}))).clone();
        service.metadata.name = Some(name.to_owned());
        Arc::new(service)
    };
    let (table, left_out): (ServiceTable, _) =
        build_within_bounds(&["a", "b", "c", "d"].map(called), &[], &place(), &Skip::default());
    assert_eq!(table.ports.len(), MOST_ADDRESSES);
    assert_eq!(left_out, BTreeSet::from(["c", "d"].map(|name| ObjectKey::new("default", name))));
    let waiting = |n: u8| with(endpoint(&format!("10.42.1.{n}"), "there"), json!({"conditions": {"ready": false}}));
    let mut many = (*slice(port(), json!((0..100).map(waiting).collect::<Vec<_>>()))).clone();
    many.ports = serde_json::from_value(json!(ports(2_000))).unwrap();
    let rows = build_one(service(json!({"clusterIP": "10.43.0.5", "ports": ports(2_000)})), &[Arc::new(many)]);
    assert_eq!(rows.len(), MOST_ADDRESSES / 100);
}

#[test]
fn the_older_of_two_services_comes_first_whatever_they_are_called() {
    let made = |namespace: &str, second: &str| {
        let mut service = (*service(http())).clone();
        service.metadata.namespace = Some(namespace.into());
        service.metadata.creation_timestamp =
            serde_json::from_value(json!(format!("2026-01-01T00:00:{second}Z"))).unwrap();
        Arc::new(service)
    };
    let table: ServiceTable = build(&[made("a", "02"), made("b", "01")], &[], &place(), &Skip::default());
    let names: Vec<&str> = table.ports.iter().map(|port| port.name.as_str()).collect();
    assert_eq!(names, ["b/web:http", "a/web:http"]);
}

#[test]
fn each_family_has_a_table_of_its_own() {
    let mut six = (*slice(port(), json!([endpoint("fd42::2", "here"), endpoint("fd42:0:0:1::2", "there")]))).clone();
    six.address_type = "IPv6".to_owned();
    let slices = [slice(port(), json!([endpoint("10.42.0.2", "here")])), Arc::new(six)];
    let spec = with(
        http(),
        json!({"type": "LoadBalancer", "clusterIPs": ["10.43.0.5", "fd43::5"], "externalIPs": ["192.0.2.1", "2001:db8::1"],
            "loadBalancerSourceRanges": ["198.51.100.0/24"], "ports": [{"name": "http", "port": 80, "nodePort": 30080}]}),
    );
    let mut dual = (*service(spec)).clone();
    let places = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}, {"ip": "2001:db8::9"}]}});
    dual.status = serde_json::from_value(places).unwrap();
    let services = [Arc::new(dual), service(http())];
    let second: ServiceTable<Ipv6Addr> = build(&services, &slices, &place(), &Skip::default());
    let [row] = &second.ports[..] else { panic!("a service without an IPv6 address has no row: {second:?}") };
    assert_eq!((row.cluster_ip, row.node_port), (Some("fd43::5".parse().unwrap()), Some(30_080)));
    assert_eq!(row.external_ips, ["2001:db8::1".parse::<Ipv6Addr>().unwrap()]);
    assert_eq!(row.load_balancer_ips, [Ipv6Addr::UNSPECIFIED; 0], "nobody who comes by IPv6 may");
    let places: Vec<String> = row.endpoints.iter().map(|one| one.ip.to_string()).collect();
    assert_eq!(places, ["fd42::2", "fd42:0:0:1::2"]);
    let first: ServiceTable = build(&services, &slices, &place(), &Skip::default());
    assert_eq!((first.ports.len(), ips(&first.ports[0])), (2, vec!["10.42.0.2:8080*".to_owned()]));
    assert_eq!(first.ports[0].load_balancer_ips, [Ipv4Addr::new(203, 0, 113, 1)]);
}
