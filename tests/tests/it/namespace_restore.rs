//! A namespace with an object of every kind is backed up, deleted and restored. The kinds come from the server's
//! discovery, so a new kind fails this test until it has a sample.

use crate::restores::backup;
use rk_tests::cluster::START;
use rk_tests::process::check;
use rk_tests::upstream::RawClient;
use rk_tests::{Cluster, need, until};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const SAMPLES: &str = include_str!("compat/api_shape.json");
/// The kinds that docs/reference/backups.md lists as not restored.
const NOT_RESTORED: [&str; 3] = ["Event", "Lease", "PodCertificateRequest"];
const PODS: &str = "/api/v1/namespaces/shop/pods";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/shop/ingresses";
const ACCOUNT: &str = "/api/v1/namespaces/shop/serviceaccounts/default";
const DATABASE: &str = "/apis/apps/v1/namespaces/shop/statefulsets/db";
const WEB: &str = "/apis/apps/v1/namespaces/shop/deployments/web";
const CAKE: &str = "/apis/example.com/v1/namespaces/shop/cakes/cheese";

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

/// A sample for each built-in namespaced kind that is stored, by the path of its collection.
fn samples(client: &RawClient) -> BTreeMap<String, Value> {
    let mut known: Value = serde_json::from_str(SAMPLES).expect("parse the samples");
    let policy = json!({"name": "a", "schedulingPolicy": {"basic": {}}});
    known["scheduling.k8s.io/v1beta1/workloads"]["minimal"] = json!({"spec": {"podGroupTemplates": [policy]}});
    known["scheduling.k8s.io/v1beta1/podgroups"]["minimal"] = json!({"spec": {"schedulingPolicy": {"basic": {}}}});
    let groups = client.ok("GET", "/apis", None);
    let definitions = client.ok("GET", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", None);
    let is_custom = |group: &Value| items(&definitions["items"]).any(|one| one["spec"]["group"] == group["name"]);
    let versions =
        items(&groups["groups"]).filter(|group| !is_custom(group)).flat_map(|group| items(&group["versions"]));
    let mut samples = BTreeMap::new();
    for version in versions.map(|version| text(&version["groupVersion"])).chain(["v1"]) {
        let root = if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
        for resource in items(&client.ok("GET", &root, None)["resources"]) {
            let (plural, kind) = (text(&resource["name"]), text(&resource["kind"]));
            let is_stored = ["create", "list"].iter().all(|verb| items(&resource["verbs"]).any(|has| has == verb));
            if resource["namespaced"] != true || !is_stored || NOT_RESTORED.contains(&kind) {
                continue;
            }
            let mut object = known[format!("{version}/{plural}")]["minimal"].clone();
            assert!(object.is_object(), "there is no sample for {version}/{plural}");
            (object["apiVersion"], object["kind"]) = (version.into(), kind.into());
            let name = format!("sample-{}", version.rsplit('/').next().expect("a version"));
            object["metadata"] = json!({"name": name, "labels": {"a": "b"}, "annotations": {"c": "d"}});
            samples.insert(format!("{root}/namespaces/shop/{plural}"), object);
        }
    }
    samples
}

/// An object without what is different for each new object, or changes by itself.
fn comparable(client: &RawClient, path: &str) -> Value {
    let mut object = client.ok("GET", path, None);
    let metadata = &object["metadata"];
    let uid = text(&metadata["uid"]).to_owned();
    let mut annotations = metadata["annotations"].as_object().cloned().unwrap_or_default();
    annotations.retain(|name, _| !name.contains("kubernetes.io/"));
    object["metadata"] = json!({"labels": metadata["labels"], "annotations": annotations});
    object["status"] = Value::Null;
    serde_json::from_str(&object.to_string().replace(&uid, "UID")).expect("parse the object")
}

fn template(app: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}}, "spec": {"containers": [{"name": "a", "image": "old"}]}})
}

fn wait_for(client: &RawClient, path: &str, pointer: &str, expected: &Value) {
    until(&format!("{pointer} of {path} is {expected}"), START, || {
        let object = client.request("GET", path, None).1;
        if object.pointer(pointer) == Some(expected) { Ok(()) } else { Err(object) }
    });
}

fn set(client: &RawClient, path: &str, pointer: &str, value: Value) {
    client.ok("PATCH", path, Some(&json!([{"op": "add", "path": pointer, "value": value}])));
}

/// Creates the objects whose state is more than their manifest. The cluster has no nodes, so all pods stay Pending.
fn create_special_cases(client: &RawClient) {
    let create = |collection: &str, name: &str, spec: Value| {
        client.ok("POST", collection, Some(&json!({"metadata": {"name": name}, "spec": spec})));
    };
    wait_for(client, ACCOUNT, "/metadata/name", &json!("default"));
    set(client, ACCOUNT, "/automountServiceAccountToken", json!(false));
    set(client, ACCOUNT, "/secrets", json!([{"name": "sample-v1"}]));
    create(PODS, "debugged", template("none")["spec"].clone());
    let debugger = json!([{"name": "debugger", "image": "tools"}]);
    set(client, &format!("{PODS}/debugged/ephemeralcontainers"), "/spec/ephemeralContainers", debugger);

    let selector = |app: &str| json!({"matchLabels": {"app": app}});
    let database = json!({"replicas": 2, "selector": selector("db"), "template": template("db"),
        "podManagementPolicy": "Parallel", "updateStrategy": {"rollingUpdate": {"partition": 1}}});
    create("/apis/apps/v1/namespaces/shop/statefulsets", "db", database);
    wait_for(client, DATABASE, "/status/replicas", &json!(2));
    let web = json!({"replicas": 0, "selector": selector("web"), "template": template("web")});
    create("/apis/apps/v1/namespaces/shop/deployments", "web", web);
    let revision = "/metadata/annotations/deployment.kubernetes.io~1revision";
    wait_for(client, WEB, revision, &json!("1"));
    for workload in [DATABASE, WEB] {
        set(client, workload, "/spec/template/spec/containers/0/image", json!("new"));
    }
    wait_for(client, DATABASE, "/status/observedGeneration", &json!(2));
    wait_for(client, WEB, revision, &json!("2"));

    // No controller changes an Ingress of this class, so its revision shows when it was restored.
    let routes = json!({"ingressClassName": "other", "rules": [{"host": "site.example"}]});
    create(INGRESSES, "a-public", routes.clone());
    let protected = json!({"name": "z-admin", "annotations": {"nginx.ingress.kubernetes.io/auth-type": "basic"}});
    client.ok("POST", INGRESSES, Some(&json!({"metadata": protected, "spec": routes})));

    let classes = json!([{"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}]);
    let quota = json!({"hard": {"pods": "0"}, "scopeSelector": {"matchExpressions": classes}});
    create("/api/v1/namespaces/shop/resourcequotas", "no-critical-pods", quota);
    let mut critical = template("critical");
    critical["spec"]["priorityClassName"] = "system-node-critical".into();
    create("/api/v1/namespaces/shop/replicationcontrollers", "critical", json!({"template": critical}));
}

/// A custom resource that owns a NetworkPolicy, although it is restored after the policies.
fn create_custom_resource(client: &RawClient) {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"metadata": {"name": "cakes.example.com"}, "spec": {"group": "example.com",
        "scope": "Namespaced", "names": {"kind": "Cake", "plural": "cakes"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
    client.ok("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", Some(&definition));
    let cakes = CAKE.trim_end_matches("/cheese");
    wait_for(client, cakes, "/kind", &json!("CakeList"));
    let cake = json!({"apiVersion": "example.com/v1", "kind": "Cake", "metadata": {"name": "cheese"}, "size": 2});
    let uid = client.ok("POST", cakes, Some(&cake))["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Cake", "name": "cheese", "uid": uid});
    let policy = json!({"metadata": {"name": "owned", "ownerReferences": [owner]}, "spec": {"podSelector": {}}});
    client.ok("POST", POLICIES, Some(&policy));
}

fn check_special_cases(client: &RawClient) {
    let [protected, public] = ["z-admin", "a-public"].map(|name| {
        let ingress = client.ok("GET", &format!("{INGRESSES}/{name}"), None);
        text(&ingress["metadata"]["resourceVersion"]).parse::<u64>().expect("a revision")
    });
    assert!(protected < public, "the protected Ingress is created first");
    let owners = client.ok("GET", &format!("{POLICIES}/owned"), None)["metadata"]["ownerReferences"].take();
    assert_eq!(owners[0]["uid"], client.ok("GET", CAKE, None)["metadata"]["uid"]);
    for (pod, image) in [("debugged", "old"), ("db-0", "old"), ("db-1", "new")] {
        wait_for(client, &format!("{PODS}/{pod}"), "/spec/containers/0/image", &json!(image));
    }
    let history = "/apis/apps/v1/namespaces/shop/replicasets?labelSelector=app%3Dweb";
    for index in 0..2 {
        wait_for(client, history, &format!("/items/{index}/metadata/ownerReferences/0/name"), &json!("web"));
    }
    let critical = "/api/v1/namespaces/shop/replicationcontrollers/critical";
    wait_for(client, critical, "/status/conditions/0/type", &json!("ReplicaFailure"));
    assert_eq!(client.ok("GET", &format!("{PODS}?labelSelector=app%3Dcritical"), None)["items"], json!([]));
}

#[test]
fn every_kind_comes_back_as_it_was_saved() {
    if !need::met("every_kind_comes_back_as_it_was_saved", need::CLUSTER) {
        return;
    }
    let cluster = Cluster::start(&["--disable-agent"]);
    let config = cluster.server.folder.join("etc/config.yaml");
    std::fs::create_dir_all(cluster.server.folder.join("etc")).expect("create the configuration directory");
    std::fs::write(config, "").expect("write the configuration");
    let run = |arguments: &[&str]| check(&mut backup(&cluster.server, arguments), None).expect("the command succeeds");
    let client = cluster.kubectl(RawClient::start);
    client.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "shop"}})));
    create_special_cases(&client);
    create_custom_resource(&client);
    let mut paths = [ACCOUNT, DATABASE, WEB, CAKE].map(str::to_owned).to_vec();
    for (collection, object) in samples(&client) {
        client.ok("POST", &collection, Some(&object));
        paths.push(format!("{collection}/{}", text(&object["metadata"]["name"])));
    }
    assert!(paths.len() > 30, "{paths:?}");
    let saved: Vec<Value> = paths.iter().map(|path| comparable(&client, path)).collect();
    run(&["create"]);
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "namespace", "shop"]));
    // The newest backup does not have the namespace.
    run(&["create"]);
    run(&["restore", "latest", "--namespace=shop"]);
    for (path, saved) in paths.iter().zip(saved) {
        assert_eq!(comparable(&client, path), saved, "{path}");
    }
    check_special_cases(&client);
}
