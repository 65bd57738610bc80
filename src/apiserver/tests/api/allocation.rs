//! Cluster IPs and node ports.

use serde_json::{Value, json};

use crate::server::Server;

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn service(name: &str, kind: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": kind, "ports": [{"port": 80}], "selector": {"a": "b"}}})
}

#[tokio::test]
async fn addresses_and_ports_are_allocated_once_and_released() {
    let server = Server::start().await;
    let admin = server.admin();
    let one = admin.create(SERVICES, service("one", "NodePort")).await;
    let address = one["spec"]["clusterIP"].as_str().unwrap();
    let port = one["spec"]["ports"][0]["nodePort"].as_i64().unwrap();
    assert!(address.starts_with("10.43.0.") && (30000..=30100).contains(&port));
    let mut same = service("two", "NodePort");
    same["spec"]["clusterIP"] = address.into();
    let (code, refused) = admin.post(SERVICES, same.clone()).await;
    assert_eq!(code, 422);
    assert!(refused["message"].as_str().is_some_and(|m| m.contains("provided IP is already allocated")), "{refused}");
    let (_, held) = admin.get(&format!("/apis/networking.k8s.io/v1/ipaddresses/{address}")).await;
    assert_eq!(held["spec"]["parentRef"]["name"], "one");
    admin.delete(&format!("{SERVICES}/one")).await;
    assert_eq!(admin.get(&format!("/apis/networking.k8s.io/v1/ipaddresses/{address}")).await.0, 404);
    same["spec"]["ports"][0]["nodePort"] = port.into();
    admin.create(SERVICES, same).await;
}

#[tokio::test]
async fn health_check_node_port_must_be_in_range_and_free() {
    let server = Server::start().await;
    let admin = server.admin();
    let balanced = |name: &str, port: i64| {
        let mut service = service(name, "LoadBalancer");
        service["spec"]["externalTrafficPolicy"] = "Local".into();
        service["spec"]["healthCheckNodePort"] = port.into();
        service
    };
    admin.create(SERVICES, balanced("one", 30_007)).await;
    for (port, why) in [(443, "not in the valid range"), (30_007, "already allocated")] {
        let (code, refused) = admin.post(SERVICES, balanced("two", port)).await;
        let told = refused["message"].as_str().unwrap_or_default();
        assert!(code == 422 && told.contains("spec.healthCheckNodePort") && told.contains(why), "{refused}");
    }
    let change = json!({"metadata": {"labels": {"a": "b"}}});
    let (code, kept) = admin.patch(&format!("{SERVICES}/one"), "application/merge-patch+json", change).await;
    assert_eq!((code, &kept["spec"]["healthCheckNodePort"]), (200, &json!(30_007)));
}

#[tokio::test]
async fn update_keeps_cluster_ip_and_headless_service_has_none() {
    let server = Server::start().await;
    let admin = server.admin();
    let made = admin.create(SERVICES, service("kept", "ClusterIP")).await;
    let change = json!({"spec": {"type": "NodePort"}});
    let (code, changed) = admin.patch(&format!("{SERVICES}/kept"), "application/merge-patch+json", change).await;
    assert_eq!(code, 200, "{changed}");
    assert_eq!(changed["spec"]["clusterIP"], made["spec"]["clusterIP"]);
    assert!(changed["spec"]["ports"][0]["nodePort"].is_number());
    let mut headless = service("headless", "ClusterIP");
    headless["spec"]["clusterIP"] = "None".into();
    assert_eq!(admin.create(SERVICES, headless).await["spec"]["clusterIPs"], json!(["None"]));
}

#[tokio::test]
async fn changing_the_cluster_ip_is_rejected_as_immutable() {
    let server = Server::start().await;
    let admin = server.admin();
    let taken = admin.create(SERVICES, service("other", "ClusterIP")).await["spec"]["clusterIP"].clone();
    admin.create(SERVICES, service("web", "ClusterIP")).await;
    let mut headless = service("headless", "ClusterIP");
    headless["spec"]["clusterIP"] = "None".into();
    admin.create(SERVICES, headless).await;
    for name in ["web", "headless"] {
        for address in [&taken, &json!("192.0.2.1")] {
            let change = json!({"spec": {"clusterIP": address, "clusterIPs": [address]}});
            let path = format!("{SERVICES}/{name}");
            let (code, refused) = admin.patch(&path, "application/merge-patch+json", change).await;
            assert_eq!(code, 422, "{refused}");
            let told = format!(
                "Service \"{name}\" is invalid: spec.clusterIPs[0]: Invalid value: [{address}]: may not change once set"
            );
            assert_eq!(refused["message"], told);
        }
    }
}

#[tokio::test]
async fn exhausted_service_cidr_is_an_error() {
    let server = Server::start().await;
    let admin = server.admin();
    let mut last = (0, Value::Null);
    // The CIDR has 254 addresses, and the `kubernetes` Service uses one.
    for n in 0..254 {
        last = admin.post(SERVICES, service(&format!("s{n}"), "ClusterIP")).await;
    }
    assert_eq!(last.0, 422, "{}", last.1);
    assert!(last.1["message"].as_str().is_some_and(|m| m.contains("range is full")), "{}", last.1);
}

#[tokio::test]
async fn additional_service_cidr_is_used_when_ready_and_kept_while_in_use() {
    const RANGES: &str = "/apis/networking.k8s.io/v1/servicecidrs";
    let server = Server::start().await;
    let admin = server.admin();
    let mut asking = service("elsewhere", "ClusterIP");
    asking["spec"]["clusterIP"] = "10.99.0.5".into();
    let (code, refused) = admin.post(SERVICES, asking.clone()).await;
    assert_eq!(code, 422, "{refused}");
    admin.create(RANGES, json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.99.0.0/28"]}})).await;
    let more = format!("{RANGES}/more");
    let says = |range: &Value, status: &str| range["status"]["conditions"][0]["status"] == status;
    admin.until(&more, |_, range| says(range, "True")).await;
    assert_eq!(admin.get(RANGES).await.0, 200, "a list waits for the caches");
    assert_eq!(admin.create(SERVICES, asking).await["spec"]["clusterIPs"], json!(["10.99.0.5"]));
    admin.delete(&more).await;
    admin.until(&more, |_, range| says(range, "False")).await;
    let mut late = service("late", "ClusterIP");
    late["spec"]["clusterIP"] = "10.99.0.6".into();
    assert_eq!(admin.post(SERVICES, late).await.0, 422, "it is on its way out");
}

#[tokio::test]
async fn service_switches_between_single_and_dual_stack() {
    const ADDRESSES: &str = "/apis/networking.k8s.io/v1/ipaddresses";
    let server = Server::start().await;
    let mut web = service("web", "ClusterIP");
    web["spec"]["ipFamilyPolicy"] = "PreferDualStack".into();
    let made = server.admin().create(SERVICES, web).await;
    assert_eq!(made["spec"]["ipFamilies"], json!(["IPv4"]));
    let server = server.restart_on(&["10.43.0.0/24", "fd43::/112"]).await;
    let admin = server.admin();
    let (_, shown) = admin.get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes").await;
    assert_eq!(shown["spec"]["cidrs"], json!(["10.43.0.0/24", "fd43::/112"]));
    let change = async |spec: Value| {
        let patch = json!({"spec": spec});
        let (code, changed) = admin.patch(&format!("{SERVICES}/web"), "application/merge-patch+json", patch).await;
        assert_eq!(code, 200, "{changed}");
        changed["spec"]["clusterIPs"].as_array().unwrap().clone()
    };
    let first = made["spec"]["clusterIP"].clone();
    assert_eq!(
        change(json!({"sessionAffinity": "ClientIP"})).await,
        std::slice::from_ref(&first),
        "nobody asked for a second one"
    );
    let both = change(json!({"ipFamilyPolicy": "RequireDualStack"})).await;
    let second = both[1].as_str().unwrap();
    assert!(both[0] == first && second.starts_with("fd43::"), "{both:?}");
    let (_, held) = admin.get(&format!("{ADDRESSES}/{second}")).await;
    assert_eq!(held["spec"]["parentRef"]["name"], "web");
    assert_eq!(change(json!({"ipFamilyPolicy": "SingleStack"})).await, [first]);
    assert_eq!(admin.get(&format!("{ADDRESSES}/{second}")).await.0, 404);
}

#[tokio::test]
async fn default_service_cidr_is_immutable_and_recreated() {
    const RANGE: &str = "/apis/networking.k8s.io/v1/servicecidrs/kubernetes";
    const MERGE: &str = "application/merge-patch+json";
    let server = Server::start().await;
    let admin = server.admin();
    let (_, before) = admin.get(RANGE).await;
    let (code, refused) = admin.patch(RANGE, MERGE, json!({"spec": {"cidrs": ["10.99.0.0/16"]}})).await;
    assert_eq!(code, 422, "{refused}");
    let more = json!([before["spec"]["cidrs"][0], "fd99::/112"]);
    let (code, changed) = admin.patch(RANGE, MERGE, json!({"spec": {"cidrs": more}})).await;
    assert_eq!(code, 200, "{changed}");
    admin.until(RANGE, |_, range| range["spec"] == before["spec"]).await;
    admin.delete(RANGE).await;
    admin.patch(RANGE, MERGE, json!({"metadata": {"finalizers": null}})).await;
    let uid = |range: &Value| range["metadata"]["uid"].as_str().map(str::to_owned);
    admin.until(RANGE, |_, range| uid(range).is_some_and(|now| Some(now) != uid(&before))).await;
}
