//! Regression tests for authorization bypasses.

use http::StatusCode;
use serde_json::{Value, json};

use crate::server::{Client, Server};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

fn rule(verbs: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

/// Creates a role, in a namespace or cluster-wide, and binds it to the user of the same name.
async fn allow(admin: &Client, namespace: &str, user: &str, rules: Value) {
    let (at, kind) = match namespace {
        "" => (RBAC.to_owned(), "cluster"),
        _ => (format!("{RBAC}/namespaces/{namespace}"), ""),
    };
    let role_kind = if namespace.is_empty() { "ClusterRole" } else { "Role" };
    admin.create(&format!("{at}/{kind}roles"), json!({"metadata": {"name": user}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": user},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": role_kind, "name": user},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}]});
    admin.create(&format!("{at}/{kind}rolebindings"), binding).await;
}

fn assert_forbidden(answer: (u16, Value), why: &str) {
    let (code, answer) = answer;
    assert_eq!(code, StatusCode::FORBIDDEN, "{answer}");
    assert!(answer["message"].as_str().is_some_and(|message| message.contains(why)), "{answer}");
}

#[tokio::test]
async fn namespace_owner_cannot_reach_outside_the_namespace() {
    let server = Server::start().await;
    let admin = server.admin();
    for name in ["team-a", "team-b"] {
        admin.create("/api/v1/namespaces", json!({"metadata": {"name": name}})).await;
    }
    admin.create("/api/v1/nodes", json!({"metadata": {"name": "n"}})).await;
    allow(&admin, "team-a", "owner", json!([rule(&["*"], "*", &["*"])])).await;
    let owner = server.client("owner", &[]);
    assert_eq!(owner.get("/api/v1/namespaces/team-a/pods").await.0, 200);
    for path in ["namespaces/team-b", "namespaces", "nodes/n", "nodes", "/pods", "pods/p/status/x"] {
        let path = format!("/api/v1/namespaces/team-a/{path}");
        assert_eq!(owner.get(&path).await.0, 404, "{path}");
        assert_eq!(owner.delete(&path).await.0, 404, "{path}");
    }
    for name in ["team-a", "team-b"] {
        let (code, namespace) = admin.get(&format!("/api/v1/namespaces/{name}")).await;
        assert_eq!((code, &namespace["status"]["phase"]), (200, &json!("Active")), "{name}");
    }
    // deletecollection across all namespaces is not allowed, and watch paths accept no other verbs.
    assert_eq!(admin.delete("/api/v1/configmaps").await.0, 405);
    assert_eq!(admin.delete("/api/v1/watch/nodes/n").await.0, 405);
    assert_eq!(admin.get("/api/v1/nodes/n").await.0, 200);
}

#[tokio::test]
async fn creating_through_update_or_apply_needs_the_create_verb() {
    let server = Server::start().await;
    let admin = server.admin();
    let endpoints = "/api/v1/namespaces/default/endpoints";
    let mut one = rule(&["create"], "", &["endpoints"]);
    one["resourceNames"] = json!(["mine"]);
    allow(&admin, "default", "writer", json!([rule(&["update", "patch"], "", &["endpoints"]), one])).await;
    let writer = server.client("writer", &[]);
    let object = |name: &str| json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": name}});
    let at = |name: &str| format!("{endpoints}/{name}?fieldManager=m");
    let why = "cannot create resource \"endpoints\" in API group \"\" in the namespace \"default\"";
    assert_forbidden(writer.put(&at("new"), &object("new")).await, why);
    assert_forbidden(writer.patch(&at("new"), APPLY, object("new")).await, why);
    // The query of a create does not determine the created object.
    assert_forbidden(writer.post(&format!("{endpoints}?fieldSelector=metadata.name%3Dmine"), object("new")).await, why);
    assert_eq!(writer.patch(&at("mine"), APPLY, object("mine")).await.0, 201);
    admin.create(endpoints, object("new")).await;
    assert_eq!(writer.patch(&at("new"), APPLY, object("new")).await.0, 200);
}

#[tokio::test]
async fn role_editor_cannot_grant_more_than_own_permissions() {
    let server = Server::start().await;
    let admin = server.admin();
    let group = "rbac.authorization.k8s.io";
    allow(&admin, "", "clerk", json!([rule(&["get", "create", "patch", "update"], group, &["clusterroles"])])).await;
    let clerk = server.client("clerk", &[]);
    let roles = format!("{RBAC}/clusterroles");
    let selector = json!({"matchLabels": {"kubernetes.io/bootstrapping": "rbac-defaults"}});
    let sum = json!({"aggregationRule": {"clusterRoleSelectors": [selector]}});
    let why = "must have cluster-admin privileges to use an aggregationRule";
    assert_forbidden(clerk.patch(&format!("{roles}/clerk"), MERGE, sum.clone()).await, why);
    // Labels can aggregate a role into another.
    let label = json!({"metadata": {"labels": {"rbac.authorization.k8s.io/aggregate-to-view": "true"}}});
    let why = "not currently held:\n{APIGroups:[\"*\"], Resources:[\"*\"], Verbs:[\"*\"]}";
    assert_forbidden(clerk.patch(&format!("{roles}/cluster-admin"), MERGE, label).await, why);
    let own = json!({"rules": [rule(&["get"], group, &["clusterroles"])]});
    assert_eq!(clerk.patch(&format!("{roles}/clerk"), MERGE, own).await.0, 200);
    allow(&admin, "", "boss", json!([rule(&["patch", "escalate"], group, &["clusterroles"])])).await;
    let (code, answer) = server.client("boss", &[]).patch(&format!("{roles}/clerk"), MERGE, sum).await;
    assert_eq!(code, 200, "{answer}");
    clerk.until("/api/v1/secrets", |code, _| code == 200).await;
}

#[tokio::test]
async fn bind_verb_applies_only_in_its_namespace() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces", json!({"metadata": {"name": "other"}})).await;
    let group = "rbac.authorization.k8s.io";
    let rules = json!([rule(&["create"], group, &["rolebindings"]), rule(&["bind"], group, &["clusterroles"])]);
    allow(&admin, "default", "lead", rules).await;
    allow(&admin, "other", "lead", json!([rule(&["create"], group, &["rolebindings"])])).await;
    let lead = server.client("lead", &[]);
    let binding =
        json!({"metadata": {"name": "b"}, "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": "view"}});
    let at = |namespace: &str| format!("{RBAC}/namespaces/{namespace}/rolebindings");
    assert_eq!(lead.post(&at("default"), binding.clone()).await.0, 201);
    assert_forbidden(
        lead.post(&at("other"), binding).await,
        "is attempting to grant RBAC permissions not currently held",
    );
}

#[tokio::test]
async fn read_only_user_cannot_exec_into_pods() {
    let server = Server::start().await;
    let admin = server.admin();
    let parts = ["pods/exec", "pods/attach", "pods/portforward"];
    allow(&admin, "default", "reader", json!([rule(&["get"], "", &parts)])).await;
    allow(&admin, "default", "editor", json!([rule(&["get", "create"], "", &parts)])).await;
    for part in ["exec", "attach", "portforward"] {
        let path = format!("/api/v1/namespaces/default/pods/p/{part}");
        assert_forbidden(
            server.client("reader", &[]).get(&path).await,
            &format!("cannot create resource \"pods/{part}\""),
        );
        assert_eq!(server.client("editor", &[]).get(&path).await.0, 404, "{part}");
    }
}

#[tokio::test]
async fn rejects_unreadable_impersonation_headers() {
    let server = Server::start().await;
    let admin = server.admin();
    let who = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let me = admin.with(&[("impersonate-user", "jürgen")]).create(who, json!({})).await;
    assert_eq!(me["status"]["userInfo"]["username"], "jürgen");
    for unknown in [("impersonate-role", "x"), ("impersonate-user", "")] {
        assert_eq!(admin.with(&[unknown]).post(who, json!({})).await.0, 400, "{unknown:?}");
    }
}

/// A CSR for `O=system:masters, CN=jane`.
const MASTERS: &str = "-----BEGIN CERTIFICATE REQUEST-----
MIHiMIGKAgEAMCgxFzAVBgNVBAoMDnN5c3RlbTptYXN0ZXJzMQ0wCwYDVQQDDARq
YW5lMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAENEbJuC3+myjBLSGYqScm0PEx
4RGrfvOeGpp7eA3rhXmjEf79RGh7D9bwv/kYqPKxZSBf67NfP+Qz1hm5RE2OtKAA
MAoGCCqGSM49BAMCA0cAMEQCIAiTDeu35QoGykqM/Of+cU9wvWFUS4t1ZE72eZSx
Lge0AiAOjtiMU0+8G58N3Ei0aF2rnSix7T2IMocmXno7JCDyUQ==
-----END CERTIFICATE REQUEST-----
";

#[tokio::test]
async fn rejects_csr_for_system_masters() {
    let server = Server::start().await;
    let admin = server.admin();
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let request = |signer: &str| {
        let pem = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, MASTERS);
        json!({"metadata": {"name": "jane"}, "spec": {"request": pem, "signerName": signer, "usages": ["client auth"]}})
    };
    for signer in ["kubernetes.io/kube-apiserver-client", "kubernetes.io/kube-apiserver-client-kubelet"] {
        let why = format!("use of {signer} signer with system:masters group is not allowed");
        assert_forbidden(admin.post(requests, request(signer)).await, &why);
    }
    let (code, answer) = admin.post(requests, request("kubernetes.io/legacy-unknown")).await;
    assert_eq!(code, 422, "{answer}");
}
