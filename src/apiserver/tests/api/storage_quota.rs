//! The storage quota.

use apiserver::Limits;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::server::{Client, Server};

const BLUE: &str = "/api/v1/namespaces/blue/configmaps";
const RED: &str = "/api/v1/namespaces/red/configmaps";
const MERGE: &str = "application/merge-patch+json";
const FULL: &str = "etcdserver: mvcc: database space exceeded: ";

/// A server with this storage limit, its administrator, and a tenant with two namespaces.
async fn start(stored: u64) -> (Server, Client, Client) {
    let server = Server::start_with(Limits { stored, ..Limits::default() }).await;
    let admin = server.admin();
    for name in ["blue", "red"] {
        admin.create("/api/v1/namespaces", json!({"metadata": {"name": name}})).await;
    }
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([{"verbs": ["*"], "apiGroups": [""], "resources": ["configmaps"]}]);
    admin.create(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": "tenant"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": "tenant"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "tenant"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "tenant"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), binding).await;
    let tenant = server.client("tenant", &[]);
    (server, admin, tenant)
}

fn config_map(name: &str, bytes: usize) -> Value {
    json!({"metadata": {"name": name}, "data": {"text": "x".repeat(bytes)}})
}

fn is_full(answer: &(u16, Value)) -> bool {
    answer.0 == 500 && answer.1["message"].as_str().is_some_and(|message| message.starts_with(FULL))
}

#[tokio::test]
async fn full_namespace_leaves_space_for_others() {
    let (_server, _admin, tenant) = start(8 << 20).await;
    let mut stored = 0;
    for number in 0..12 {
        let answer = tenant.post(BLUE, config_map(&format!("c{number}"), 1_000_000)).await;
        assert!(answer.0 == 201 || is_full(&answer), "{answer:?}");
        stored += usize::from(answer.0 == 201);
    }
    assert!((3..=4).contains(&stored), "{stored}");
    tenant.create(RED, config_map("c", 800_000)).await;
    for name in ["c0", "c1"] {
        assert_eq!(tenant.delete(&format!("{BLUE}/{name}")).await.0, 200);
    }
    tenant.create(BLUE, config_map("again", 500_000)).await;
}

#[tokio::test]
async fn writes_that_do_not_grow_succeed_over_quota() {
    let (server, admin, tenant) = start(0).await;
    admin.create(BLUE, config_map("c", 1000)).await;
    let own = format!("{BLUE}/c");
    let refused = tenant.post(BLUE, config_map("d", 1)).await;
    assert!(is_full(&refused), "{refused:?}");
    let refused = tenant.patch(&own, MERGE, json!({"data": {"more": "x".repeat(1000)}})).await;
    assert!(is_full(&refused), "{refused:?}");
    assert_eq!(tenant.get(&own).await.0, 200);
    let answer = tenant.patch(&own, MERGE, json!({"data": {"text": "less"}})).await;
    assert_eq!(answer.0, 200, "{answer:?}");
    assert_eq!(tenant.delete(&own).await.0, 200);

    admin.create("/api/v1/nodes", json!({"metadata": {"name": "a"}})).await;
    let node = server.client("system:node:a", &["system:nodes"]);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    node.create(leases, json!({"metadata": {"name": "a"}, "spec": {"holderIdentity": "a"}})).await;
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let answer = node.patch("/api/v1/nodes/a/status", MERGE, status).await;
    assert_eq!(answer.0, 200, "{answer:?}");
}

#[tokio::test]
async fn tenant_lease_can_be_taken_over_but_not_inflated_over_quota() {
    let (_server, admin, tenant) = start(0).await;
    let rules = json!([{"verbs": ["*"], "apiGroups": ["coordination.k8s.io"], "resources": ["leases"]}]);
    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/tenant";
    assert_eq!(admin.patch(role, MERGE, json!({"rules": rules})).await.0, 200);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/blue/leases";
    admin.create(leases, json!({"metadata": {"name": "a"}})).await;
    let lease = format!("{leases}/a");

    let renewed = tenant.patch(&lease, MERGE, json!({"spec": {"holderIdentity": "x".repeat(3000)}})).await;
    assert_eq!(renewed.0, 200, "{renewed:?}");

    let labels: serde_json::Map<_, _> = (0..150).map(|key| (key.to_string(), json!(""))).collect();
    let patch = json!({"metadata": {"labels": labels}, "spec": {"holderIdentity": "x"}});
    let refused = tenant.patch(&lease, MERGE, patch).await;
    assert!(is_full(&refused), "{refused:?}");
}

#[tokio::test]
async fn metrics_report_who_holds_memory() {
    let (_server, admin, _) = start(64 << 20).await;
    let gauge = async |name: &str| {
        let body = admin.send(Method::GET, "/metrics", "text/plain", None).await.into_body();
        let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok()).unwrap()
    };
    let stored_history = gauge("rk_storage_history_bytes").await;
    let cached_history = gauge("rk_watch_cache_history_bytes").await;
    let entries = gauge("rk_watch_cache_entry_bytes").await;
    assert_eq!(gauge("rk_storage_event_bytes").await, 0);

    let involved = json!({"kind": "ConfigMap", "namespace": "blue", "name": "c"});
    let event = json!({"metadata": {"name": "e"}, "involvedObject": involved, "message": "x".repeat(500)});
    admin.create("/api/v1/namespaces/blue/events", event).await;
    admin.create(BLUE, config_map("c", 20_000)).await;
    for round in 0..10 {
        let patch = json!({"metadata": {"labels": {"round": round.to_string()}}});
        assert_eq!(admin.patch(&format!("{BLUE}/c"), MERGE, patch).await.0, 200);
    }

    // Ten old versions take less memory in the store than a whole one.
    assert!((1..20_000).contains(&(gauge("rk_storage_history_bytes").await - stored_history)));
    assert!(gauge("rk_watch_cache_history_bytes").await > cached_history + 200_000);
    assert!(gauge("rk_watch_cache_entry_bytes").await > entries);
    assert!(gauge("rk_storage_event_bytes").await > 500);
}

#[tokio::test]
async fn metrics_report_the_stored_bytes() {
    let (_server, admin, _) = start(8 << 20).await;
    admin.create(BLUE, config_map("c", 1_000_000)).await;
    let body = admin.send(Method::GET, "/metrics", "text/plain", None).await.into_body();
    let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    let stored = text.lines().find_map(|line| line.strip_prefix("apiserver_storage_size_bytes ")).unwrap();
    assert!(stored.parse::<u64>().unwrap() > 1_000_000, "{stored}");
}

#[tokio::test]
async fn namespace_named_like_a_kind_has_own_quota_and_tenant_leases_count() {
    let (_server, admin, tenant) = start(8 << 20).await;
    admin.create("/api/v1/namespaces", json!({"metadata": {"name": "nodes"}})).await;
    // Enough to fill the namespace, if it were counted there.
    for number in 0..33 {
        let metadata = json!({"name": format!("n{number}"), "annotations": {"a": "x".repeat(200_000)}});
        admin.create("/api/v1/nodes", json!({"metadata": metadata})).await;
    }
    tenant.create("/api/v1/namespaces/nodes/configmaps", config_map("c", 100_000)).await;

    let rbac = "/apis/rbac.authorization.k8s.io/v1/clusterroles/tenant";
    let rules =
        json!([{"verbs": ["*"], "apiGroups": ["", "coordination.k8s.io"], "resources": ["configmaps", "leases"]}]);
    assert_eq!(admin.patch(rbac, MERGE, json!({"rules": rules})).await.0, 200);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";
    let mut refused = false;
    for number in 0..40 {
        let metadata = json!({"name": format!("l{number}"), "annotations": {"a": "x".repeat(200_000)}});
        refused |= is_full(&tenant.post(leases, json!({"metadata": metadata})).await);
    }
    assert!(refused, "Leases take no room");
}

#[tokio::test]
async fn objects_count_with_their_decoded_size() {
    let (_server, admin, tenant) = start(8 << 20).await;
    let rules = json!([{"verbs": ["*"], "apiGroups": [""], "resources": ["configmaps", "serviceaccounts"]}]);
    let role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/tenant";
    assert_eq!(admin.patch(role, MERGE, json!({"rules": rules})).await.0, 200);
    let accounts = "/api/v1/namespaces/blue/serviceaccounts";
    let create = async |name: &str, items: usize| {
        tenant.post(accounts, json!({"metadata": {"name": name}, "secrets": vec![json!({}); items]})).await
    };

    let refused = create("huge", 70_000).await;
    assert_eq!(refused.0, 413, "{refused:?}");
    // Each has 50 kB of JSON.
    for name in ["a", "b"] {
        assert_eq!(create(name, 16_000).await.0, 201);
    }
    let refused = create("c", 16_000).await;
    assert!(is_full(&refused), "{refused:?}");

    tenant.create(RED, config_map("c", 500_000)).await;
    assert_eq!(tenant.delete(&format!("{accounts}/a")).await.0, 200);
    assert_eq!(create("c", 12_000).await.0, 201);
}
