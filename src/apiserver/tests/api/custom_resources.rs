//! CustomResourceDefinitions.

use serde_json::{Value, json};

use crate::server::{Client, Server};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CATS: &str = "/apis/example.com/v1/namespaces/default/cats";

fn definition() -> Value {
    json!({"metadata": {"name": "cats.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced",
        "names": {"plural": "cats", "singular": "cat", "kind": "Cat", "shortNames": ["ct"]},
        "versions": [{"name": "v1", "served": true, "storage": true,
            "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.lives", "statusReplicasPath": ".status.lives"}},
            "additionalPrinterColumns": [{"name": "Lives", "type": "integer", "jsonPath": ".spec.lives"}],
            "selectableFields": [{"jsonPath": ".spec.color"}],
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "spec": {"type": "object", "required": ["color"], "properties": {
                    "color": {"type": "string", "enum": ["red", "black"]},
                    "lives": {"type": "integer", "default": 9, "maximum": 9}}},
                "status": {"type": "object", "properties": {"lives": {"type": "integer"}}}}}}}]}})
}

async fn define(admin: &Client) {
    define_as(admin, definition()).await;
}

async fn define_as(admin: &Client, definition: Value) {
    admin.create(DEFINITIONS, definition).await;
    admin
        .until(&format!("{DEFINITIONS}/cats.example.com"), |_, crd| {
            let conditions = crd["status"]["conditions"].as_array().cloned().unwrap_or_default();
            conditions.iter().any(|c| c["type"] == "Established" && c["status"] == "True")
        })
        .await;
    admin.until(CATS, |code, _| code == 200).await;
}

fn cat(name: &str, color: &str) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Cat", "metadata": {"name": name}, "spec": {"color": color, "wings": 2}})
}

#[tokio::test]
async fn custom_objects_are_defaulted_pruned_validated_and_selected() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    let made = admin.create(CATS, cat("tom", "black")).await;
    assert_eq!(made["spec"], json!({"color": "black", "lives": 9}));
    let (code, refused) = admin.post(CATS, cat("bad", "green")).await;
    assert_eq!((code, &refused["reason"]), (422, &json!("Invalid")), "{refused}");
    admin.create(CATS, cat("red", "red")).await;
    let (_, list) = admin.get(&format!("{CATS}?fieldSelector=spec.color%3Dred")).await;
    assert_eq!(list["items"].as_array().map(Vec::len), Some(1));
    assert_eq!((&list["kind"], &list["apiVersion"]), (&json!("CatList"), &json!("example.com/v1")));
}

#[tokio::test]
async fn update_without_resource_version_is_invalid_only_if_object_exists() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    admin.create(CATS, cat("tom", "black")).await;
    for (name, code, reason) in [("tom", 422, "Invalid"), ("nobody", 404, "NotFound")] {
        for part in ["", "/status"] {
            let (got, refused) = admin.put(&format!("{CATS}/{name}{part}"), &cat(name, "red")).await;
            assert_eq!((got, &refused["reason"]), (code, &json!(reason)), "{name}{part}: {refused}");
        }
    }
    assert_eq!(admin.get(&format!("{CATS}/nobody")).await.0, 404, "it was not created");
}

#[tokio::test]
async fn status_and_scale_are_separate_subresources() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    let mut made = admin.create(CATS, cat("tom", "black")).await;
    made["status"] = json!({"lives": 3});
    made["spec"]["lives"] = 1.into();
    let (code, updated) = admin.put(&format!("{CATS}/tom/status"), &made).await;
    assert_eq!(code, 200, "{updated}");
    assert_eq!((&updated["status"]["lives"], &updated["spec"]["lives"]), (&json!(3), &json!(9)));
    assert_eq!(updated["metadata"]["generation"], 1);
    let change = json!({"spec": {"replicas": 5}});
    let (_, scale) = admin.patch(&format!("{CATS}/tom/scale"), "application/merge-patch+json", change).await;
    assert_eq!((&scale["spec"]["replicas"], &scale["status"]["replicas"]), (&json!(5), &json!(3)));
    let (_, scaled) = admin.get(&format!("{CATS}/tom")).await;
    assert_eq!((&scaled["spec"]["lives"], &scaled["metadata"]["generation"]), (&json!(5), &json!(2)));
}

#[tokio::test]
async fn stores_nothing_that_typed_clients_cannot_decode() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    let create = async |name: &str, time: &str| {
        let mut cat = cat(name, "black");
        cat["metadata"]["finalizers"] = json!(["example.com/keep"]);
        cat["metadata"]["managedFields"] = json!([{"manager": "m", "operation": "Apply", "time": time,
            "apiVersion": "example.com/v1", "fieldsType": "FieldsV1", "fieldsV1": {"f:spec": {}}}]);
        admin.post(&format!("{CATS}?fieldManager=m"), cat).await
    };
    let (_, made) = create("tom", "2020-01-01 01:00:00+01").await;
    assert_eq!(made["metadata"]["managedFields"][0]["time"], "2020-01-01T00:00:00Z", "{made}");
    let (code, refused) = create("old", "0000-01-01T00:00:00+01:00").await;
    assert!((400..500).contains(&code), "{refused}");

    let (_, terminating) = admin.delete(&format!("{CATS}/tom")).await;
    assert!(terminating["metadata"]["deletionTimestamp"].is_string(), "{terminating}");
    for (lives, expected) in [(json!("none"), 422), (json!(0), 200)] {
        let change = json!({"status": {"lives": lives}});
        let (code, response) = admin.patch(&format!("{CATS}/tom/status"), "application/merge-patch+json", change).await;
        assert_eq!(code, expected, "{response}");
    }
}

#[tokio::test]
async fn a_string_is_never_parsed_as_a_nested_document() {
    let server = Server::start().await;
    let admin = server.admin();
    let mut definition = definition();
    definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["toys"] =
        json!({"x-kubernetes-preserve-unknown-fields": true});
    define_as(&admin, definition).await;
    let mut tom = cat("tom", "black");
    tom["toys"] = json!({"$serde_json::private::RawValue": "[1]"});
    admin.create(CATS, tom).await;
    let (_, stored) = admin.get(&format!("{CATS}/tom")).await;
    assert_eq!(stored["toys"]["$serde_json::private::RawValue"], "[1]", "{stored}");
}

#[tokio::test]
async fn scale_without_replicas_is_an_error_and_stays_unset() {
    let server = Server::start().await;
    let admin = server.admin();
    let mut definition = definition();
    let schema = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["properties"]["lives"] = json!({"type": "integer"});
    define_as(&admin, definition).await;
    admin.create(CATS, cat("tom", "black")).await;
    let scale = format!("{CATS}/tom/scale");
    let (code, refused) = admin.get(&scale).await;
    let why = "Internal error occurred: the spec replicas field \".spec.lives\" does not exist";
    assert_eq!((code, &refused["message"]), (500, &json!(why)));
    let (merge, apply) = ("application/merge-patch+json", "application/apply-patch+yaml");
    let other = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "tom"}});
    for (kind, path) in [(merge, scale.clone()), (apply, format!("{scale}?fieldManager=m"))] {
        let (code, refused) = admin.patch(&path, kind, other.clone()).await;
        let why = "the spec replicas field \".spec.lives\" cannot be empty";
        assert_eq!((code, &refused["message"]), (400, &json!(why)), "{kind}");
    }
    let (code, scaled) = admin.patch(&scale, merge, json!({"spec": {"replicas": 2}})).await;
    assert_eq!((code, &scaled["spec"]["replicas"]), (200, &json!(2)), "{scaled}");

    // A default that was added later also applies.
    admin.create(CATS, cat("new", "red")).await;
    let default = json!([{"op": "add", "value": 7,
        "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/lives/default"}]);
    admin.patch(&format!("{DEFINITIONS}/cats.example.com"), "application/json-patch+json", default).await;
    admin.until(&format!("{CATS}/new/scale"), |_, scale| scale["spec"]["replicas"] == 7).await;
}

/// So a storage version migration only needs to write each object unchanged.
#[tokio::test]
async fn no_op_update_rewrites_only_outdated_objects() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    let made = admin.create(CATS, cat("tom", "black")).await["metadata"]["resourceVersion"].clone();
    let write = async || {
        let (_, written) = admin.patch(&format!("{CATS}/tom"), "application/merge-patch+json", json!({})).await;
        assert_eq!(written["metadata"]["generation"], 1, "{written}");
        written["metadata"]["resourceVersion"].clone()
    };
    assert_eq!(write().await, made);
    let mut versions = vec![definition()["spec"]["versions"][0].clone(); 2];
    versions[0]["storage"] = json!(false);
    versions[1]["name"] = json!("v2");
    let change = json!({"spec": {"versions": versions}});
    admin.patch(&format!("{DEFINITIONS}/cats.example.com"), "application/merge-patch+json", change).await;
    admin.until(&CATS.replace("v1", "v2"), |code, _| code == 200).await;
    let migrated = write().await;
    assert_ne!(migrated, made);
    assert_eq!(write().await, migrated);
}

#[tokio::test]
async fn crd_appears_in_discovery_and_its_path_goes_with_it() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    let (code, resources) = admin.get("/apis/example.com/v1").await;
    assert_eq!(code, 200);
    assert_eq!(resources["resources"][0]["shortNames"], json!(["ct"]));
    let (code, _) = admin.get("/openapi/v3/apis/example.com/v1").await;
    assert_eq!(code, 200);
    admin.delete(&format!("{DEFINITIONS}/cats.example.com")).await;
    admin.until(CATS, |code, _| code == 404).await;
}

#[tokio::test]
async fn new_default_applies_to_previously_stored_objects() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    admin.create(CATS, cat("old", "black")).await;
    let mood = json!([{"op": "add", "value": {"type": "string", "default": "calm"},
        "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/mood"}]);
    let (code, changed) =
        admin.patch(&format!("{DEFINITIONS}/cats.example.com"), "application/json-patch+json", mood).await;
    assert_eq!(code, 200, "{changed}");
    admin.until(&format!("{CATS}/old"), |_, cat| cat["spec"]["mood"] == "calm").await;
    admin.until(CATS, |_, list| list["items"][0]["spec"]["mood"] == "calm").await;
}

#[tokio::test]
async fn reads_prune_removed_fields_and_use_stored_version_defaults() {
    let server = Server::start().await;
    let admin = server.admin();
    let set = |version: &mut Value, name: &str, schema: Value| {
        version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"][name] = schema;
    };
    let mut first = definition();
    set(&mut first["spec"]["versions"][0], "tail", json!({"type": "string"}));
    define_as(&admin, first).await;
    let mut tom = cat("tom", "black");
    tom["spec"]["tail"] = json!("long");
    let made = admin.create(CATS, tom).await;
    assert_eq!(made["spec"], json!({"color": "black", "lives": 9, "tail": "long"}));

    let mut versions = vec![definition()["spec"]["versions"][0].clone(); 2];
    for (version, mood) in versions.iter_mut().zip(["calm", "wild"]) {
        set(version, "mood", json!({"type": "string", "default": mood}));
    }
    (versions[1]["name"], versions[1]["storage"]) = (json!("v2"), json!(false));
    let change = json!({"spec": {"versions": versions}});
    let merge = "application/merge-patch+json";
    let (code, changed) = admin.patch(&format!("{DEFINITIONS}/cats.example.com"), merge, change).await;
    assert_eq!(code, 200, "{changed}");
    let newer = CATS.replace("v1", "v2");
    admin.until(&newer, |code, _| code == 200).await;
    let expected = json!({"color": "black", "lives": 9, "mood": "calm"});
    for cats in [CATS, &newer] {
        assert_eq!(admin.get(&format!("{cats}/tom")).await.1["spec"], expected, "{cats}");
        assert_eq!(admin.get(cats).await.1["items"][0]["spec"], expected, "{cats}");
    }

    // Writing the object back changes no desired state, and stores it in its served form once.
    let write = async || admin.patch(&format!("{CATS}/tom"), merge, json!({})).await.1["metadata"].clone();
    let written = write().await;
    assert_eq!(written["generation"], 1);
    assert_ne!(written["resourceVersion"], made["metadata"]["resourceVersion"]);
    assert_eq!(write().await["resourceVersion"], written["resourceVersion"]);
}

/// Charts often have dozens of empty fields.
#[tokio::test]
async fn applied_null_is_dropped_for_non_nullable_fields() {
    let server = Server::start().await;
    let admin = server.admin();
    let mut definition = definition();
    let schema = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["spec"]["properties"]["mood"] = json!({"type": "string"});
    define_as(&admin, definition).await;
    let config = json!({"apiVersion": "example.com/v1", "kind": "Cat", "metadata": {"name": "tom"},
        "spec": {"color": "red", "lives": null, "mood": null}, "status": null});
    for expected in [201, 200] {
        let path = format!("{CATS}/tom?fieldManager=m");
        let (code, made) = admin.patch(&path, "application/apply-patch+yaml", config.clone()).await;
        assert_eq!((code, &made["spec"]), (expected, &json!({"color": "red", "lives": 9})), "{made}");
    }
}

#[tokio::test]
async fn schema_for_api_version_applies_to_the_requested_version() {
    let server = Server::start().await;
    let admin = server.admin();
    let mut definition = definition();
    let mut version = definition["spec"]["versions"][0].clone();
    version["schema"]["openAPIV3Schema"]["properties"]["apiVersion"] =
        json!({"type": "string", "pattern": "^example.com/v2$"});
    let mut newer = version.clone();
    (newer["name"], newer["storage"]) = (json!("v2"), json!(false));
    definition["spec"]["versions"] = json!([version, newer]);
    define_as(&admin, definition).await;
    let (code, refused) = admin.post(CATS, cat("tom", "black")).await;
    assert_eq!((code, &refused["details"]["causes"][0]["field"]), (422, &json!("apiVersion")), "{refused}");
    let mut tom = cat("tom", "black");
    tom["apiVersion"] = json!("example.com/v2");
    admin.create(&CATS.replace("v1", "v2"), tom).await;
}

#[tokio::test]
async fn custom_resources_are_deleted_before_their_crd() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    admin.create(CATS, cat("free", "red")).await;
    let mut held = cat("held", "red");
    held["metadata"]["finalizers"] = json!(["example.com/mine"]);
    admin.create(CATS, held).await;
    let (definition, held) = (format!("{DEFINITIONS}/cats.example.com"), format!("{CATS}/held"));
    admin.delete(&definition).await;
    admin.until(&held, |_, cat| cat["metadata"]["deletionTimestamp"].is_string()).await;
    admin.until(&format!("{CATS}/free"), |code, _| code == 404).await;
    let (code, refused) = admin.post(CATS, cat("new", "red")).await;
    let why = "create not allowed while custom resource definition is terminating";
    assert_eq!((code, &refused["message"]), (405, &json!(why)));
    let apply = format!("{CATS}/new?fieldManager=m");
    let new =
        json!({"apiVersion": "example.com/v1", "kind": "Cat", "metadata": {"name": "new"}, "spec": {"color": "red"}});
    assert_eq!(admin.patch(&apply, "application/apply-patch+yaml", new).await.0, 403);
    admin.patch(&held, "application/merge-patch+json", json!({"metadata": {"finalizers": null}})).await;
    admin.until(&definition, |code, _| code == 404).await;
    define(&admin).await;
    let (_, list) = admin.get(CATS).await;
    assert_eq!(list["items"], json!([]), "nothing of the former definition comes back");
}

#[tokio::test]
async fn undeletable_object_does_not_block_others() {
    let server = Server::start().await;
    let admin = server.admin();
    define(&admin).await;
    // More objects than are deleted concurrently.
    for number in 10..60 {
        admin.create(CATS, cat(&format!("c{number}"), "red")).await;
    }
    let broken = "/registry/example.com/cats/default/a";
    let put = storage::Op::put(broken, "{");
    server.store().txn(storage::Txn { success: vec![put], ..Default::default() }).await.unwrap();
    let definition = format!("{DEFINITIONS}/cats.example.com");
    admin.delete(&definition).await;
    admin.until(&format!("{CATS}/c59"), |code, _| code == 404).await;
    let failed = |_: u16, crd: &Value| {
        let conditions = crd["status"]["conditions"].as_array().into_iter().flatten();
        let told = conditions.filter(|condition| condition["type"] == "Terminating" && condition["status"] == "True");
        let message = |condition: &Value| condition["message"].as_str().unwrap_or_default().to_owned();
        told.map(message).any(|message| message.starts_with("could not issue all deletes: "))
    };
    admin.until(&definition, failed).await;
    let gone = storage::Op::delete(broken);
    server.store().txn(storage::Txn { success: vec![gone], ..Default::default() }).await.unwrap();
    admin.until(&definition, |code, _| code == 404).await;
}

#[tokio::test]
async fn deleting_crd_that_overlaps_a_built_in_kind_keeps_its_objects() {
    let server = Server::start().await;
    let admin = server.admin();
    let drivers = "/apis/storage.k8s.io/v1/csidrivers";
    admin.create(drivers, json!({"metadata": {"name": "kept.example.com"}, "spec": {}})).await;
    let approval = json!({"api-approved.kubernetes.io": "https://github.com/kubernetes/enhancements/pull/1111"});
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let overlapping = json!({"metadata": {"name": "csidrivers.storage.k8s.io", "annotations": approval}, "spec": {
        "group": "storage.k8s.io", "scope": "Cluster", "names": {"plural": "csidrivers", "kind": "Another"},
        "versions": [{"name": "v9", "served": true, "storage": true, "schema": schema}]}});
    admin.create(DEFINITIONS, overlapping).await;
    let definition = format!("{DEFINITIONS}/csidrivers.storage.k8s.io");
    admin.until(&definition, |_, crd| crd["status"]["conditions"].to_string().contains("PluralConflict")).await;
    admin.delete(&definition).await;
    admin.until(&definition, |code, _| code == 404).await;
    assert_eq!(admin.get(&format!("{drivers}/kept.example.com")).await.0, 200);
}
