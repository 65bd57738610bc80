//! Behavior that charts, operators and client libraries rely on: repeated applies, views, and needing no more
//! permissions than upstream.

use http::Method;
use http_body_util::BodyExt;
use objects::protobuf;
use serde_json::{Value, json};

use crate::server::{Client, Server};

const APPLY: &str = "application/apply-patch+yaml";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

fn job() -> Value {
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "j", "image": "i"}]});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}, "spec": {"suspend": true, "template": {"spec": spec}}})
}

/// Applies like `kubectl apply --server-side` after a client-side apply, which migrates field ownership.
async fn apply_twice(admin: &Client, path: &str, config: &Value) {
    let (_, live) = admin.get(path).await;
    let mut entries = live["metadata"]["managedFields"].clone();
    entries[0]["manager"] = json!("kubectl");
    entries[0]["operation"] = json!("Apply");
    let moved = json!([{"op": "replace", "path": "/metadata/managedFields", "value": entries}]);
    let (code, moved) = admin.patch(path, "application/json-patch+json", moved).await;
    assert_eq!(code, 200, "{moved}");
    for _ in 0..2 {
        let (code, applied) = admin.patch(&format!("{path}?fieldManager=kubectl"), APPLY, config.clone()).await;
        assert_eq!(code, 200, "{applied}");
        assert_eq!(applied["spec"], live["spec"]);
    }
}

#[tokio::test]
async fn server_generated_fields_are_unowned_and_survive_apply() {
    let server = Server::start().await;
    let admin = server.admin();
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let made = admin.create(jobs, job()).await;
    assert!(made["spec"]["selector"].is_object(), "{made}");
    apply_twice(&admin, &format!("{jobs}/j"), &job()).await;
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    admin.create(pods, pod.clone()).await;
    apply_twice(&admin, &format!("{pods}/p"), &pod).await;
    let services = "/api/v1/namespaces/default/services";
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "1st"}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
    admin.create(services, service.clone()).await;
    apply_twice(&admin, &format!("{services}/1st"), &service).await;
}

#[tokio::test]
async fn crd_with_a_status_can_be_applied_repeatedly() {
    let server = Server::start().await;
    let admin = server.admin();
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "olds.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "names": {"kind": "Old", "plural": "olds"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]},
        "status": {"acceptedNames": {"kind": "", "plural": ""}, "conditions": [], "storedVersions": []}});
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/olds.example.org";
    let (code, made) = admin.patch(&format!("{path}?fieldManager=helm"), APPLY, definition.clone()).await;
    assert_eq!(code, 201, "{made}");
    admin.until(path, |_, crd| crd["status"]["acceptedNames"]["kind"] == "Old").await;
    let (code, again) = admin.patch(&format!("{path}?fieldManager=helm"), APPLY, definition).await;
    assert_eq!((code, &again["status"]["acceptedNames"]["kind"]), (200, &json!("Old")), "{again}");
    // Operators use arbitrary finalizer names.
    let old =
        json!({"apiVersion": "example.org/v1", "kind": "Old", "metadata": {"name": "o", "finalizers": ["cleanup"]}});
    admin.until("/apis/example.org/v1/namespaces/default/olds", |code, _| code == 200).await;
    admin.create("/apis/example.org/v1/namespaces/default/olds", old).await;
}

#[tokio::test]
async fn owner_reference_may_block_deletion_without_extra_permissions() {
    let server = Server::start().await;
    let admin = server.admin();
    let rules = json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}]);
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    admin.create(&format!("{rbac}/roles"), json!({"metadata": {"name": "op"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": "op"}, "subjects": [{"kind": "User", "name": "op"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "op"}});
    admin.create(&format!("{rbac}/rolebindings"), binding).await;
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "u", "blockOwnerDeletion": true});
    let child = json!({"metadata": {"name": "child", "ownerReferences": [owner]}});
    server.client("op", &["dev"]).create("/api/v1/namespaces/default/configmaps", child).await;
}

#[tokio::test]
async fn tables_work_for_objects_stored_in_another_version() {
    let server = Server::start().await;
    let admin = server.admin();
    let event = json!({"metadata": {"name": "e"}, "involvedObject": {"kind": "Pod", "namespace": "default", "name": "p"},
        "reason": "Started", "message": "m", "type": "Normal"});
    admin.create("/api/v1/namespaces/default/events", event).await;
    let table = admin.table("/apis/events.k8s.io/v1/namespaces/default/events").await;
    let cells = &table["rows"][0]["cells"];
    assert_eq!((&cells[2], &cells[3]), (&json!("Started"), &json!("pod/p")), "{table}");
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"maxReplicas": 5, "scaleTargetRef": target});
    let scalers = "namespaces/default/horizontalpodautoscalers";
    admin.create(&format!("/apis/autoscaling/v1/{scalers}"), json!({"metadata": {"name": "h"}, "spec": spec})).await;
    let table = admin.table(&format!("/apis/autoscaling/v1/{scalers}/h")).await;
    assert_eq!(table["rows"][0]["cells"][1], "Deployment/web", "{table}");
}

#[tokio::test]
async fn flow_schemas_report_that_their_level_exists() {
    let server = Server::start().await;
    let admin = server.admin();
    let schemas = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
    let is_found = |schema: &Value| {
        let conditions = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.iter().any(|condition| condition["type"] == "Dangling" && condition["status"] == "False")
    };
    admin.until(schemas, |_, list| list["items"].as_array().is_some_and(|all| all.iter().all(is_found))).await;
    let table = admin.table(schemas).await;
    for row in table["rows"].as_array().unwrap() {
        assert_eq!(row["cells"][5], "False", "{row}");
    }
}

async fn get(admin: &Client, path: &str, accept: &str) -> (u16, Vec<u8>) {
    let response = admin.with(&[("accept", accept)]).send(Method::GET, path, "application/json", None).await;
    let code = response.status().as_u16();
    (code, response.into_body().collect().await.unwrap().to_bytes().to_vec())
}

#[tokio::test]
async fn views_are_served_as_protobuf_and_v1beta1() {
    let server = Server::start().await;
    let admin = server.admin();
    let maps = "/api/v1/namespaces/default/configmaps";
    let made = admin.create(maps, json!({"metadata": {"name": "m", "labels": {"a": "b"}}, "data": {"k": "v"}})).await;
    let accept = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let (code, bytes) = get(&admin, maps, accept).await;
    let list = protobuf::decode(&bytes).unwrap();
    assert_eq!((code, list.kind.as_str()), (200, "PartialObjectMetadataList"));
    assert_eq!(list.value["items"][0]["metadata"]["labels"], made["metadata"]["labels"]);
    assert_eq!(list.value["items"][0].get("data"), None);
    let accept = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
    let (code, bytes) = get(&admin, &format!("{maps}/m"), accept).await;
    let one = protobuf::decode(&bytes).unwrap();
    assert_eq!((code, &one.value["metadata"]["uid"]), (200, &made["metadata"]["uid"]));
    let (code, bytes) = get(&admin, maps, "application/json;as=Table;g=meta.k8s.io;v=v1beta1").await;
    let table: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!((code, &table["apiVersion"]), (200, &json!("meta.k8s.io/v1beta1")));
    assert_eq!(table["rows"][0]["object"]["apiVersion"], "meta.k8s.io/v1beta1");
}

#[tokio::test]
async fn accepts_strict_patches_of_kinds_without_a_status() {
    let server = Server::start().await;
    let admin = server.admin();
    let classes = "/apis/resource.k8s.io/v1/deviceclasses";
    let made = admin.create(classes, json!({"metadata": {"name": "gpu"}, "spec": {}})).await;
    assert_eq!(made.get("status"), None, "{made}");
    let labels = json!({"metadata": {"labels": {"a": "b"}}});
    let (code, patched) = admin.patch(&format!("{classes}/gpu?fieldValidation=Strict"), STRATEGIC, labels).await;
    assert_eq!(code, 200, "{patched}");
}

#[tokio::test]
async fn rejects_invalid_timeout() {
    let server = Server::start().await;
    for path in ["/api/v1/namespaces", "/version", "/api/v1/namespaces/default/pods/p/status"] {
        let (code, refused) = server.admin().get(&format!("{path}?timeout=invalid")).await;
        let message = refused["message"].as_str().unwrap_or_default();
        assert_eq!(code, 400, "{path}");
        assert!(message.starts_with("invalid timeout specified in the request URL"), "{message}");
    }
    // Long-running requests ignore the timeout.
    assert_eq!(server.admin().get("/api/v1/namespaces/default/pods/p/log?timeout=invalid").await.0, 404);
}
