//! Clients read upstream's JSON shape. The store and rk's components are not affected by it.

use serde_json::{Value, json};

use crate::{server::Server, watches::Events};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const EVENTS: &str = "/api/v1/namespaces/default/events";

#[tokio::test]
async fn get_list_and_watch_have_the_same_shape() {
    let server = Server::start().await;
    let admin = server.admin();
    let event = json!({"metadata": {"name": "e"}, "eventTime": "2026-01-01T00:00:00.000000Z", "type": "Normal",
        "reportingController": "c", "reportingInstance": "i", "action": "Binding", "reason": "Scheduled",
        "regarding": {"kind": "Pod", "namespace": "default", "name": "p"}});
    let created = admin.create("/apis/events.k8s.io/v1/namespaces/default/events", event).await;
    assert_eq!(created.get("deprecatedLastTimestamp"), Some(&Value::Null), "{created}");

    let (_, mut event) = admin.get(&format!("{EVENTS}/e")).await;
    assert_eq!((event.get("lastTimestamp"), &event["source"]), (Some(&Value::Null), &json!({})), "{event}");
    assert_eq!(admin.get(&format!("{EVENTS}/e?pretty=true")).await.1, event);

    let selected = format!("{EVENTS}?fieldSelector=metadata.name%3De");
    let mut watch = Events::open_at(&admin, &format!("{selected}&watch=true")).await;
    assert_eq!(watch.expect("ADDED", "e").await["object"], event);

    event.as_object_mut().unwrap().retain(|name, _| !matches!(name.as_str(), "apiVersion" | "kind"));
    for query in ["", "&pretty=true"] {
        assert_eq!(admin.get(&format!("{selected}{query}")).await.1["items"], json!([event]), "{query}");
    }
}

#[tokio::test]
async fn sending_an_object_back_changes_nothing() {
    let server = Server::start().await;
    let (admin, path) = (server.admin(), format!("{DEPLOYMENTS}/web"));
    let pod = json!({"hostNetwork": false, "containers": [{"name": "c", "image": "i"}]});
    let spec =
        json!({"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}});
    let created = admin.create(DEPLOYMENTS, json!({"metadata": {"name": "web"}, "spec": spec})).await;
    let pod = &created["spec"]["template"]["spec"];
    assert_eq!((pod.get("hostNetwork"), &pod["containers"][0]["resources"]), (None, &json!({})));

    // Controllers hash the template, so they must read it as earlier releases served it.
    let stored = admin.get_as_component(&path).await;
    let pod = &stored["spec"]["template"]["spec"];
    assert_eq!(pod["hostNetwork"], false);
    assert_eq!(admin.get_as_component(DEPLOYMENTS).await["items"], json!([stored]));

    assert_eq!(admin.put(&path, &created).await, (200, created.clone()));
    let mut scaled = created;
    scaled["spec"]["replicas"] = 3.into();
    assert_eq!(admin.put(&path, &scaled).await.1["metadata"]["generation"], 2);
    assert_eq!(admin.get_as_component(&path).await["spec"]["template"], stored["spec"]["template"]);

    let limits = "/spec/template/spec/containers/0/resources/limits";
    let patch = json!([{"op": "add", "path": limits, "value": {"cpu": "1"}}]);
    let (code, patched) = admin.patch(&path, "application/json-patch+json", patch).await;
    assert_eq!((code, patched.pointer(limits)), (200, Some(&json!({"cpu": "1"}))), "{patched}");
}
