//! Requests that could harm all other clients: nesting that makes lists unreadable, and work that is quadratic in the
//! body size.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use storage::{Op, Txn};
use tower::Service;

use crate::server::Server;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const JSON_PATCH: &str = "application/json-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
/// A debug build needs under a second, and a quadratic algorithm needs minutes.
const LONG: Duration = Duration::from_secs(180);

/// Nested objects.
fn nested(levels: usize) -> String {
    ["{\"f:a\":".repeat(levels - 1), "{}".into(), "}".repeat(levels - 1)].concat()
}

fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {"containers": [{"name": "a", "image": "i"}]}})
}

/// Writes an object directly to the store, as an older version could have stored it.
async fn store_directly(server: &Server, key: &str, text: String) {
    let put = Op::put(Bytes::from(format!("/registry/{key}")), Bytes::from(text));
    let done = server.store().txn(Txn { success: vec![put], ..Txn::default() }).await.unwrap();
    assert!(done.succeeded);
}

#[tokio::test]
async fn rejects_object_that_is_too_deep_for_lists() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let mut deep = pod("deep");
    let fields: Value = serde_json::from_str(&nested(122)).unwrap();
    deep["metadata"]["managedFields"] = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": fields}]);
    for query in ["fieldValidation=Ignore", "fieldValidation=Ignore&dryRun=All"] {
        let (code, refused) = admin.post(&format!("{PODS}?{query}"), deep.clone()).await;
        assert_eq!(code, 422, "{refused}");
        let message = refused["message"].as_str().unwrap();
        assert!(message.starts_with("Pod \"deep\" is invalid: metadata.managedFields[0].fieldsV1"), "{message}");
    }
    assert_eq!(admin.get(PODS).await.1["items"], json!([]));
}

#[tokio::test]
async fn rejects_patch_that_copies_into_itself() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create(MAPS, json!({"metadata": {"name": "p"}, "data": {"a": "1"}})).await;
    let mut patch = vec![json!({"op": "add", "path": "/x", "value": {"a": {}}})];
    let deepest = |round: u32| format!("/x{}", "/a".repeat(2_usize.pow(round)));
    patch.extend((0..15).map(|round| json!({"op": "copy", "from": "/x", "path": deepest(round)})));
    for query in ["", "?dryRun=All"] {
        let (code, refused) = admin.patch(&format!("{MAPS}/p{query}"), JSON_PATCH, json!(patch)).await;
        assert_eq!((code, &refused["reason"]), (422, &json!("Invalid")), "{refused}");
    }
}

#[tokio::test]
async fn overly_deep_legacy_object_can_be_listed_and_deleted() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create(MAPS, json!({"metadata": {"name": "sound"}})).await;
    for (name, more) in [("a", ""), ("b", ""), ("held", r#","finalizers":["example.com/hold"]"#)] {
        let text = format!(
            r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"{name}","namespace":"default","uid":"u-{name}","managedFields":[{}]{more}}},"data":{{"a":"1"}}}}"#,
            nested(3_000)
        );
        store_directly(&server, &format!("configmaps/default/{name}"), text).await;
    }
    let table = admin.table(MAPS).await;
    let rows = table["rows"].as_array().unwrap();
    let names: Vec<_> = rows.iter().map(|row| (&row["cells"][0], &row["object"]["metadata"]["name"])).collect();
    assert_eq!(names, ["a", "b", "held", "sound"].map(Value::from).iter().map(|name| (name, name)).collect::<Vec<_>>());
    let (code, gone) = admin.delete(&format!("{MAPS}/a")).await;
    assert_eq!((code, &gone["status"]), (200, &json!("Success")), "{gone}");
    // A finalizer still holds the object, and its controller can now read it.
    let (code, marked) = admin.delete(&format!("{MAPS}/held")).await;
    assert_eq!((code, marked["metadata"]["deletionTimestamp"].is_string()), (200, true), "{marked}");
    let (_, read) = admin.get(&format!("{MAPS}/held")).await;
    assert_eq!(read["data"], json!({"a": "1"}));
    let free = json!({"metadata": {"finalizers": null}});
    assert_eq!(admin.patch(&format!("{MAPS}/held"), "application/merge-patch+json", free).await.0, 200);
    assert_eq!(admin.delete(MAPS).await.0, 200);
    assert_eq!(admin.get(MAPS).await.1["items"], json!([]));
}

#[tokio::test]
async fn unwritable_crd_does_not_block_others() {
    let server = Server::start().await;
    let admin = server.admin();
    let definition = |plural: &str| {
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        let names = json!({"plural": plural, "singular": plural, "kind": plural.to_uppercase(), "listKind": "Some"});
        json!({"group": format!("{plural}.example"), "scope": "Cluster", "names": names, "versions": [version]})
    };
    // This finalizer is invalid today, so every update that keeps it is rejected.
    let text = format!(
        r#"{{"apiVersion":"apiextensions.k8s.io/v1","kind":"CustomResourceDefinition","metadata":{{"name":"a.a.example","uid":"u","finalizers":["not a name"]}},"spec":{}}}"#,
        definition("a")
    );
    store_directly(&server, "apiextensions.k8s.io/customresourcedefinitions/a.a.example", text).await;
    let other = json!({"metadata": {"name": "b.b.example"}, "spec": definition("b")});
    admin.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", other).await;
    admin.until("/apis/b.example/v1/b", |code, _| code == 200).await;
}

#[tokio::test]
async fn large_collection_is_deleted_without_returning_its_items() {
    let server = Server::start().await;
    let admin = server.admin();
    // With its managed fields, the tree is a hundred times larger than the text.
    let dense: Value = (0..20_000).map(|n| (n.to_string(), Value::from(""))).collect::<serde_json::Map<_, _>>().into();
    for (size, told) in [(&json!({"a": "1"}), 2), (&dense, 0)] {
        for name in ["a", "b"] {
            admin.create(MAPS, json!({"metadata": {"name": name}, "data": size})).await;
        }
        let (code, deleted) = admin.delete(MAPS).await;
        assert_eq!((code, deleted["items"].as_array().map(Vec::len)), (200, Some(told)));
        assert_eq!(admin.get(MAPS).await.1["items"], json!([]));
    }
}

#[tokio::test]
async fn legacy_object_with_127_levels_can_be_read_and_updated() {
    let server = Server::start().await;
    let admin = server.admin();
    let metadata = format!(
        r#"{{"name":"old","namespace":"default","uid":"u","managedFields":[{{"manager":"m","operation":"Update","apiVersion":"v1","fieldsType":"FieldsV1","fieldsV1":{}}}]}}"#,
        nested(123)
    );
    let text = format!(r#"{{"apiVersion":"v1","kind":"ConfigMap","metadata":{metadata},"data":{{"a":"1"}}}}"#);
    store_directly(&server, "configmaps/default/old", text).await;
    let path = format!("{MAPS}/old");
    assert_eq!(admin.get(&path).await.1["data"], json!({"a": "1"}));
    let change = json!({"data": {"b": "2"}});
    let (code, changed) = admin.patch(&path, "application/merge-patch+json", change).await;
    assert_eq!((code, &changed["data"]), (200, &json!({"a": "1", "b": "2"})), "{changed}");
    assert_eq!(admin.delete(&path).await.0, 200);
}

#[tokio::test]
async fn accepts_realistically_deep_crds_and_objects() {
    let server = Server::start().await;
    let admin = server.admin();
    // 40 nested objects need a schema with twice as many levels.
    let schema =
        (0..40).fold(json!({"type": "string"}), |inner, _| json!({"type": "object", "properties": {"a": inner}}));
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "dolls.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "dolls", "singular": "doll", "kind": "Doll"}, "versions": [{"name": "v1", "served": true,
            "storage": true, "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": schema}}}}]}});
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let path = format!("{definitions}/dolls.example.com?fieldManager=me");
    let (code, made) = admin.patch(&path, APPLY, definition).await;
    assert_eq!(code, 201, "{made}");
    let dolls = "/apis/example.com/v1/namespaces/default/dolls";
    admin.until(dolls, |code, _| code == 200).await;
    let spec = (0..40).fold(json!("x"), |inner, _| json!({ "a": inner }));
    let doll = json!({"apiVersion": "example.com/v1", "kind": "Doll", "metadata": {"name": "d"}, "spec": spec});
    let (code, made) = admin.patch(&format!("{dolls}/d?fieldManager=me"), APPLY, doll).await;
    assert_eq!((code, &made["spec"]), (201, &spec), "{made}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applies_and_merges_thousands_of_items_quickly() {
    let server = Server::start().await;
    let admin = server.admin();
    let with_env = |value: &str| {
        let env: Vec<Value> = (0..8_000).map(|n| json!({"name": format!("N{n}"), "value": value})).collect();
        let container = json!({"name": "c", "image": "i", "env": env});
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container]}});
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}})
    };
    let path = "/apis/apps/v1/namespaces/default/deployments/web";
    let begun = Instant::now();
    for (value, expected) in [("1", 201), ("2", 200)] {
        let (code, applied) = admin.patch(&format!("{path}?fieldManager=me"), APPLY, with_env(value)).await;
        assert_eq!(code, expected, "{}", applied["message"]);
    }
    let (code, merged) = admin.patch(path, "application/strategic-merge-patch+json", with_env("3")).await;
    assert_eq!(code, 200, "{}", merged["message"]);
    let env = merged.pointer("/spec/template/spec/containers/0/env").unwrap().as_array().unwrap();
    assert_eq!((env.len(), &env[7_999]), (8_000, &json!({"name": "N7999", "value": "3"})));
    assert!(begun.elapsed() < LONG, "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn large_review_does_not_block_other_requests() {
    let server = Server::start().await;
    let dense: Value = std::iter::repeat_with(|| json!({"": 0})).take(150_000).collect();
    let review = json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}, "unknown": dense});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let request = Request::builder().method(Method::POST).uri(path).header("content-type", "application/json");
    let request = request.body(Full::new(Bytes::from(review.to_string()))).unwrap();
    let answer = server.api.service_for(apiserver::User::new("admin", ["system:masters"])).call(request);
    let reviewing = tokio::spawn(async move { answer.await.unwrap().status().as_u16() });
    // This task shares the only worker thread with the request.
    let others = tokio::spawn(async move {
        let mut turns = 0;
        while !reviewing.is_finished() {
            tokio::task::yield_now().await;
            turns += 1;
        }
        (reviewing.await.unwrap(), turns)
    });
    let (code, turns) = others.await.unwrap();
    assert_eq!(code, 201);
    // The task hardly runs unless the review is offloaded.
    assert!(turns > 10, "{turns}");
}

#[tokio::test]
async fn rejects_excessive_yaml_alias_expansion() {
    let server = Server::start().await;
    let lists = |item: &str| vec![item; 1_000].join(",");
    let yaml = format!("metadata: {{name: y}}\na: &a [{}]\nb: [{}]\n", lists("x"), lists("*a"));
    let small = "metadata: {name: &n y}\ndata: {a: *n}\n".to_owned();
    for (body, expected) in [(yaml, 400), (small, 201)] {
        let request = Request::builder().method(Method::POST).uri(MAPS).header("content-type", "application/yaml");
        let request = request.body(Full::new(Bytes::from(body))).unwrap();
        let user = apiserver::User::new("admin", ["system:masters"]);
        let response = server.api.service_for(user).call(request).await.unwrap();
        let code = response.status().as_u16();
        let answer = response.into_body().collect().await.unwrap().to_bytes();
        let answer: Value = serde_json::from_slice(&answer).unwrap();
        assert_eq!(code, expected, "{answer}");
        let refused = answer["message"].as_str().is_some_and(|text| text.contains("excessive aliasing"));
        assert_eq!(refused, expected == 400, "{answer}");
    }
}
