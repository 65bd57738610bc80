//! Authorization of ResourceClaim status updates.

use serde_json::{Value, json};

use crate::server::{Client, Server};

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Grants a user a cluster-wide permission on ResourceClaims.
async fn grant(admin: &Client, user: &str, verb: &str, part: &str, name: Option<&str>) {
    let name_of_role = format!("{user}-{part}");
    let mut rule =
        json!({"apiGroups": ["resource.k8s.io"], "resources": [format!("resourceclaims/{part}")], "verbs": [verb]});
    if let Some(name) = name {
        rule["resourceNames"] = json!([name]);
    }
    let role = json!({"metadata": {"name": name_of_role}, "rules": [rule]});
    admin.create(&format!("{RBAC}/clusterroles"), role).await;
    let binding = json!({"metadata": {"name": name_of_role},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name_of_role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}]});
    admin.create(&format!("{RBAC}/clusterrolebindings"), binding).await;
}

async fn write(client: &Client, claim: &str, status: Value) -> (u16, String) {
    let path = format!("{CLAIMS}/{claim}/status");
    let (code, answer) = client.patch(&path, "application/merge-patch+json", json!({ "status": status })).await;
    (code, answer["message"].as_str().unwrap_or_default().to_owned())
}

#[tokio::test]
async fn status_permission_does_not_cover_allocation_or_driver_fields() {
    let server = Server::start().await;
    let (admin, jane) = (server.admin(), server.client("jane", &[]));
    let request = json!({"name": "card", "exactly": {"deviceClassName": "cards"}});
    for name in ["a", "b"] {
        let claim = json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}});
        admin.create(CLAIMS, claim).await;
    }
    grant(&admin, "jane", "patch", "status", None).await;
    let given = |driver: &str| json!({"request": "card", "driver": driver, "pool": "p", "device": "d"});
    let allocated = json!({"allocation": {"devices": {"results": [given("one.example"), given("two.example")]}}});
    let (code, why) = write(&jane, "a", allocated.clone()).await;
    assert!(code == 422 && why.contains("cannot patch resource \"resourceclaims/binding\""), "{code} {why}");
    grant(&admin, "jane", "patch", "binding", None).await;
    assert_eq!(write(&jane, "a", allocated.clone()).await, (200, String::new()));

    let told = |driver: &str| json!({"devices": [{"driver": driver, "pool": "p", "device": "d", "data": {"x": 1}}]});
    grant(&admin, "jane", "arbitrary-node:patch", "driver", Some("one.example")).await;
    assert_eq!(write(&jane, "a", told("one.example")).await, (200, String::new()));
    let (code, why) = write(&jane, "a", told("two.example")).await;
    let refused = "cannot arbitrary-node:patch resource \"resourceclaims/driver\"";
    assert!(code == 422 && why.contains(refused), "{code} {why}");

    let scheduler = server.client("system:kube-scheduler", &[]);
    assert_eq!(write(&scheduler, "b", allocated).await, (200, String::new()));
    let controllers = server.client("system:kube-controller-manager", &[]);
    assert_eq!(write(&controllers, "b", json!({"allocation": null})).await, (200, String::new()));
}
