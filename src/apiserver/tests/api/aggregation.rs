//! The aggregation layer, with an extension API server.

use serde_json::{Value, json};

use crate::{mock_services::MockService, server::Server};

const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";

fn serve(path: &str, _: Value) -> (u16, String) {
    let answer = match path {
        "/apis/lab.example/v1" => json!({"kind": "APIResourceList", "groupVersion": "lab.example/v1", "resources": [
            {"name": "gauges", "singularName": "gauge", "namespaced": true, "kind": "Gauge", "verbs": ["get", "list"]}]}),
        "/apis/lab.example/v1/namespaces/default/gauges/a" => json!({"kind": "Gauge", "metadata": {"name": "a"}}),
        _ => return (404, json!({"kind": "Status", "code": 404}).to_string()),
    };
    (200, answer.to_string())
}

fn is_available(service: &Value, expected: &str) -> bool {
    let condition = &service["status"]["conditions"][0];
    condition["type"] == "Available" && condition["status"] == expected
}

#[tokio::test]
async fn proxies_requests_and_discovery_to_an_extension_api_server() {
    let server = Server::start().await;
    let admin = server.admin();
    let spec = json!({"group": "lab.example", "version": "v1", "groupPriorityMinimum": 100, "versionPriority": 10,
        "insecureSkipTLSVerify": true, "service": {"name": "stranger", "namespace": "default"}});
    admin.create(SERVICES, json!({"metadata": {"name": "v1.lab.example"}, "spec": spec})).await;
    let path = format!("{SERVICES}/v1.lab.example");
    let found = admin.until(&path, |_, service| is_available(service, "False")).await;
    let condition = &found["status"]["conditions"][0];
    assert_eq!(condition["message"], "service/stranger in \"default\" is not present");
    let gauge = "/apis/lab.example/v1/namespaces/default/gauges/a";
    assert_eq!(admin.get(gauge).await.0, 503);

    let stranger = MockService::start(&server, 0, serve).await;
    stranger.serve(&server).await;
    admin.until(&path, |_, service| is_available(service, "True")).await;
    assert_eq!(admin.get(SERVICES).await.0, 200, "a list waits for the caches");
    assert_eq!(admin.get(gauge).await, (200, json!({"kind": "Gauge", "metadata": {"name": "a"}})));
    // This is authorized as a gauge with an odd name, but the backend would serve another gauge's status.
    assert_eq!(admin.get(&format!("{gauge}%2Fstatus")).await.0, 400);
    let (_, groups) = admin.get("/apis").await;
    let group = groups["groups"].as_array().unwrap().last().unwrap();
    assert_eq!((&group["name"], &group["preferredVersion"]["version"]), (&json!("lab.example"), &json!("v1")));
    let (_, resources) = admin.get("/apis/lab.example/v1").await;
    assert_eq!(resources["resources"][0]["name"], "gauges");
    let aggregated = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let (_, groups) = admin.with(&[("accept", aggregated)]).get("/apis").await;
    let group = groups["items"].as_array().unwrap().last().unwrap();
    assert_eq!(group["versions"][0]["resources"][0]["responseKind"]["kind"], "Gauge", "{group}");
    let (_, index) = admin.get("/openapi/v3").await;
    assert_eq!(index["paths"]["apis/lab.example/v1"]["serverRelativeURL"], "/openapi/v3/apis/lab.example/v1");
    // A CRD cannot take over an aggregated version, but it can serve other versions.
    let version = |name: &str| {
        json!({"name": name, "served": true, "storage": name == "v2",
            "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}})
    };
    let definition = json!({"metadata": {"name": "gauges.lab.example"}, "spec": {"group": "lab.example", "scope": "Namespaced",
        "names": {"plural": "gauges", "kind": "Gauge"}, "versions": [version("v1"), version("v2")]}});
    admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    admin.until("/apis/lab.example/v2/namespaces/default/gauges", |code, _| code == 200).await;
    assert_eq!(admin.get(gauge).await, (200, json!({"kind": "Gauge", "metadata": {"name": "a"}})));
    // Discovery still shows one group.
    for (accept, list) in [("application/json", "groups"), (aggregated, "items")] {
        let (_, groups) = admin.with(&[("accept", accept)]).get("/apis").await;
        let is_ours = |group: &&Value| group["name"] == "lab.example" || group["metadata"]["name"] == "lab.example";
        let ours: Vec<&Value> = groups[list].as_array().unwrap().iter().filter(is_ours).collect();
        let versions = [&ours[0]["versions"][0]["version"], &ours[0]["versions"][1]["version"]];
        assert_eq!((ours.len(), versions), (1, [&json!("v2"), &json!("v1")]), "{groups}");
    }
    let (_, group) = admin.get("/apis/lab.example").await;
    assert_eq!((&group["kind"], group["versions"].as_array().map(Vec::len)), (&json!("APIGroup"), Some(2)), "{group}");
    let config = "/api/v1/namespaces/kube-system/configmaps/extension-apiserver-authentication";
    let (_, config) = admin.get(config).await;
    assert_eq!(config["data"]["requestheader-allowed-names"], "[\"system:rk:front-proxy\"]");
    // Once the APIService is deleted, the CRD serves that version.
    assert_eq!(admin.delete(&path).await.0, 200);
    admin.until("/apis/lab.example/v1/namespaces/default/gauges", |_, list| list["kind"] == "GaugeList").await;
}
