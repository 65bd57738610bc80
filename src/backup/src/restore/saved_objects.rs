//! Decides which objects of a saved namespace are created, in which form, and in which order. No I/O.
//!
//! An object is restored as it was saved, unless a rule here gives a reason. Every kind that is not known to be passive
//! comes after the quotas, because it may create pods.

use super::route_order::RouteOrder;
use crate::import::{ImportItem, Step};
use crate::json_objects::{
    group_kind, is_deleted, is_finished_job, metadata_entry, owners, qualified_name, remove, remove_server_fields, text,
};
use crate::volumes::MOVE;
use k8s_openapi::api::core::v1::Service;
use objects::load_balancers::{self, ALLOWED_PORTS_ANNOTATION, REASON_NODE_ADDRESSES, RESERVED_PORTS};
use objects::local_volumes::MAINTENANCE;
use objects::replicated_volumes::{self, CONVERTED_FROM};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The kinds whose controllers create their pods or Jobs again.
const WORKLOADS: [&str; 6] = ["CronJob", "DaemonSet", "Job", "ReplicaSet", "ReplicationController", "StatefulSet"];
/// The `managed-by` labels of the EndpointSlices that the built-in controllers create.
const SLICE_CONTROLLERS: [&str; 2] = ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];
/// Finalizers for a state that is not restored. No controller would remove them.
const STALE_FINALIZERS: [&str; 2] =
    ["snapshot.storage.kubernetes.io/pvc-as-source-protection", "resource.kubernetes.io/delete-protection"];

/// The order of creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Namespace,
    /// Built-in kinds that create no pods.
    Passive,
    Route(RouteOrder),
    NetworkPolicy,
    /// Pods without a built-in controller. They were admitted before, and a newer quota could reject them.
    Pod,
    Limit,
    /// The rollout history of a workload. The workload adopts it, instead of starting a new one.
    History,
    Workload,
}

enum Skip {
    /// The cluster creates the object again, or no longer needs it.
    Silently,
    Because(&'static str),
}

pub(super) fn is_claim(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim"
}

fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

fn controller(object: &Value) -> Option<&Value> {
    owners(object).find(|owner| owner["controller"] == true)
}

/// The workload whose rollout history contains the object.
fn history_owner(object: &Value) -> Option<&Value> {
    let owner =
        controller(object).filter(|owner| owner["apiVersion"] == "apps/v1" && object["apiVersion"] == "apps/v1")?;
    let kinds = (text(object, "/kind"), text(owner, "/kind"));
    matches!(kinds, ("ReplicaSet", "Deployment") | ("ControllerRevision", "StatefulSet" | "DaemonSet")).then_some(owner)
}

/// Returns the objects to create, and notes about those that cannot be restored.
pub(super) fn restorable(mut objects: Vec<Value>) -> (Vec<ImportItem>, Vec<String>) {
    // A deleted PVC stays in use for as long as a pod runs, so backups can have its latest data.
    for object in objects.iter_mut().filter(|object| is_claim(object) || object["kind"] == "Namespace") {
        remove(object, "/metadata", &["deletionTimestamp"]);
    }
    let has_selector = |object: &&Value| {
        object["kind"] == "Service" && object["spec"]["selector"].as_object().is_some_and(|all| !all.is_empty())
    };
    let services: BTreeSet<String> = objects.iter().filter(has_selector).map(qualified_name).collect();
    let mut notes = Vec::new();
    objects.retain(|object| {
        let skip = skip(object, &services);
        if let Some(Skip::Because(why)) = skip {
            notes.push(format!("skipping {} {}: {why}", text(object, "/kind"), qualified_name(object)));
        }
        skip.is_none()
    });
    let restored: BTreeSet<String> = objects.iter().map(|object| uid(object).to_owned()).collect();
    objects.retain(|object| {
        let needed = history_owner(object).or_else(|| controller(object).filter(|owner| owner["kind"] == "Pod"));
        needed.is_none_or(|owner| restored.contains(text(owner, "/uid")))
    });
    objects.sort_by_cached_key(stage);
    let is_revision = |object: &&Value| object["kind"] == "ControllerRevision";
    let template =
        |revision: &Value| (text(revision, "/metadata/name").to_owned(), revision["data"]["spec"]["template"].clone());
    let templates: BTreeMap<String, Value> = objects.iter().filter(is_revision).map(template).collect();
    (objects.into_iter().map(|object| item(object, &templates)).collect(), notes)
}

/// `services` are the Services with a selector.
fn skip(object: &Value, services: &BTreeSet<String>) -> Option<Skip> {
    let (group, kind) = group_kind(object);
    let owner = controller(object).map_or("", |owner| text(owner, "/kind"));
    let is_skipped = match (group.as_str(), kind.as_str()) {
        _ if is_deleted(object) => true,
        ("snapshot.storage.k8s.io", "VolumeSnapshot") => {
            return Some(Skip::Because("a backup does not contain the data of volume snapshots"));
        }
        ("", "Secret") if object["type"] == "kubernetes.io/service-account-token" => {
            return Some(Skip::Because("its token is only valid for the original ServiceAccount"));
        }
        ("", "Secret") if object["type"] == "bootstrap.kubernetes.io/token" => {
            return Some(Skip::Because("its join token may have been revoked"));
        }
        ("coordination.k8s.io", "Lease") | ("certificates.k8s.io", "PodCertificateRequest") => true,
        ("", "ConfigMap") => object["metadata"]["name"] == "kube-root-ca.crt",
        ("", "Endpoints") => services.contains(&qualified_name(object)),
        ("discovery.k8s.io", "EndpointSlice") => {
            SLICE_CONTROLLERS.contains(&metadata_entry(object, "labels", "endpointslice.kubernetes.io/managed-by"))
        }
        ("", "PersistentVolumeClaim") | ("resource.k8s.io", "ResourceClaim") => owner == "Pod",
        ("", "Pod") => {
            WORKLOADS.contains(&owner)
                || matches!(text(object, "/status/phase"), "Succeeded" | "Failed")
                || !metadata_entry(object, "annotations", "kubernetes.io/config.mirror").is_empty()
        }
        ("batch", "Job") => WORKLOADS.contains(&owner) || is_finished_job(object),
        _ => false,
    };
    is_skipped.then_some(Skip::Silently)
}

fn stage(object: &Value) -> Stage {
    if let Some(order) = RouteOrder::of(object) {
        return Stage::Route(order);
    }
    let (api_version, kind) = (text(object, "/apiVersion"), text(object, "/kind"));
    let has_template = ["template", "jobTemplate"].iter().any(|name| !object["spec"][name].is_null());
    match kind {
        _ if objects::kinds::find_object(api_version, kind).is_none() => Stage::Workload,
        _ if history_owner(object).is_some() => Stage::History,
        _ if has_template => Stage::Workload,
        "Namespace" => Stage::Namespace,
        "NetworkPolicy" => Stage::NetworkPolicy,
        "Pod" => Stage::Pod,
        "LimitRange" | "ResourceQuota" => Stage::Limit,
        _ => Stage::Passive,
    }
}

/// `templates` has the pod template of each ControllerRevision.
fn item(mut object: Value, templates: &BTreeMap<String, Value>) -> ImportItem {
    let (uid, stage) = (uid(&object).to_owned(), stage(&object));
    let step = if let Some(owner) = history_owner(&object).cloned() {
        drop_owners(&mut object, &|other| *other == owner);
        let metadata = json!({"namespace": object["metadata"]["namespace"], "name": owner["name"]});
        // An existing workload has its own history, and an old ReplicaSet would start old pods.
        Step::Unless(json!({"apiVersion": owner["apiVersion"], "kind": owner["kind"], "metadata": metadata}))
    } else if matches!(stage, Stage::NetworkPolicy | Stage::Limit) {
        Step::Barrier
    } else if let Stage::Route(order) = stage {
        Step::Route { is_public: order.is_public }
    } else {
        start_at_current_revision(&mut object, templates).map_or(Step::Plain, Step::ThenSpec)
    };
    if is_claim(&object) {
        // The PVC must exist before its StatefulSet, which then sets these references again.
        drop_owners(&mut object, &|owner| owner["kind"] == "StatefulSet" || owner["kind"] == "Pod");
    }
    if stage == Stage::Pod && !has_own_node_name(&object) {
        remove(&mut object, "/spec", &["nodeName"]);
    }
    if let Some(finalizers) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) {
        finalizers.retain(|finalizer| STALE_FINALIZERS.iter().all(|stale| finalizer != stale));
    }
    keep_ports_refused(&mut object);
    remove_server_fields(&mut object);
    ImportItem { uid, object, step }
}

/// A saved PersistentVolume in the form in which it is created.
pub(super) fn restorable_volume(mut volume: Value) -> Value {
    remove_server_fields(&mut volume);
    remove(&mut volume, "/metadata", &["deletionTimestamp", "managedFields"]);
    remove(&mut volume, "/metadata/annotations", &[MAINTENANCE, MOVE, CONVERTED_FROM]);
    // The replicas of an abandoned conversion.
    if volume["metadata"]["annotations"][objects::local_volumes::PROVISIONED_BY] != replicated_volumes::PROVISIONER {
        remove(&mut volume, "/metadata/annotations", &[replicated_volumes::RECORD, replicated_volumes::RETIRED]);
        remove(&mut volume, "/metadata/labels", &replicated_volumes::NODE_LABELS);
        if let Some(finalizers) = volume.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) {
            finalizers.retain(|name| name != replicated_volumes::FINALIZER);
        }
    }
    volume
}

fn drop_owners(object: &mut Value, is_dropped: &dyn Fn(&Value) -> bool) {
    if let Some(owners) = object.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut) {
        owners.retain(|owner| !is_dropped(owner));
    }
}

/// Whether the pod's author chose its node. The scheduler's binding has no field manager.
fn has_own_node_name(pod: &Value) -> bool {
    let mut managers = pod["metadata"]["managedFields"].as_array().into_iter().flatten();
    managers.any(|manager| !manager["fieldsV1"]["f:spec"]["f:nodeName"].is_null())
}

/// The pods below a StatefulSet's partition use `status.currentRevision`, which is the first template that the
/// controller sees. So such a StatefulSet starts with that template and no replicas. Returns its saved `spec`.
fn start_at_current_revision(set: &mut Value, templates: &BTreeMap<String, Value>) -> Option<Value> {
    let is_partitioned = set["apiVersion"] == "apps/v1"
        && set["kind"] == "StatefulSet"
        && set["spec"]["updateStrategy"]["rollingUpdate"]["partition"].as_i64().is_some_and(|partition| partition > 0)
        && set["status"]["currentRevision"] != set["status"]["updateRevision"];
    let mut template = templates.get(text(set, "/status/currentRevision")).filter(|_| is_partitioned)?.clone();
    template.as_object_mut()?.remove("$patch");
    let saved = set["spec"].clone();
    set["spec"]["template"] = template;
    set["spec"]["replicas"] = 0.into();
    // It adopts orphaned pods and scales them down, which must not delete their PVCs.
    remove(set, "/spec", &["persistentVolumeClaimRetentionPolicy"]);
    Some(saved)
}

/// Gives a Service whose reserved ports were never allowed an empty list of allowed ports. Otherwise the API server would
/// allow them, because an administrator creates the Service.
fn keep_ports_refused(object: &mut Value) {
    if object["apiVersion"] != "v1" || object["kind"] != "Service" || object["spec"]["type"] != "LoadBalancer" {
        return;
    }
    let mut ports = object["spec"]["ports"].as_array().into_iter().flatten();
    let is_reserved = ports.any(|port| RESERVED_PORTS.iter().any(|reserved| port["port"] == *reserved));
    // An earlier release published Services without the annotation.
    let was_published = serde_json::from_value::<Service>(object.clone()).is_ok_and(|service| {
        load_balancers::served_by(&service) == Some(REASON_NODE_ADDRESSES)
            && !load_balancers::all_published(&service).is_empty()
    });
    if is_reserved && !was_published && object["metadata"]["annotations"][ALLOWED_PORTS_ANNOTATION].is_null() {
        object["metadata"]["annotations"][ALLOWED_PORTS_ANNOTATION] = "".into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The UID of the object and of its owner are their names.
    fn object(kind: &str, name: &str, owner: Option<(&str, &str)>) -> Value {
        let api_version = |kind: &str| {
            let known = objects::kinds::KINDS.iter().find(|known| known.kind == kind);
            known.map_or_else(|| "example.com/v1".to_owned(), objects::kinds::Kind::api_version)
        };
        let owners: Vec<_> = owner
            .iter()
            .map(|(kind, name)| {
                json!({"apiVersion": api_version(kind), "kind": kind, "name": name, "uid": name, "controller": true})
            })
            .collect();
        let metadata = json!({"name": name, "namespace": "shop", "uid": name, "ownerReferences": owners});
        json!({"apiVersion": api_version(kind), "kind": kind, "metadata": metadata})
    }

    fn workload(kind: &str, name: &str) -> Value {
        let mut object = object(kind, name, None);
        object["spec"] = json!({"replicas": 2, "template": {"spec": {"hostname": "new"}}});
        object
    }

    #[test]
    fn keeps_what_controllers_do_not_create_again_and_puts_workloads_after_quotas() {
        let mut token = object("Secret", "token", None);
        token["type"] = "kubernetes.io/service-account-token".into();
        let (items, notes) = restorable(vec![
            workload("StatefulSet", "db"),
            workload("ReplicationController", "old"),
            object("Database", "custom", None),
            object("Pod", "db-0", Some(("StatefulSet", "db"))),
            object("ControllerRevision", "db-1", Some(("StatefulSet", "db"))),
            object("ReplicaSet", "of-deleted", Some(("Deployment", "deleted"))),
            object("PersistentVolumeClaim", "data-db-0", Some(("StatefulSet", "db"))),
            object("PersistentVolumeClaim", "scratch", Some(("Pod", "bare"))),
            object("ConfigMap", "of-bare", Some(("Pod", "bare"))),
            object("ConfigMap", "of-db-0", Some(("Pod", "db-0"))),
            object("ResourceQuota", "quota", None),
            object("Pod", "bare", None),
            token,
        ]);
        let names: Vec<_> = items.iter().map(|item| item.uid.as_str()).collect();
        assert_eq!(names, ["data-db-0", "of-bare", "bare", "quota", "db-1", "db", "old", "custom"]);
        assert_eq!([0, 1, 4].map(|index| owners(&items[index].object).count()), [0, 1, 0]);
        assert_eq!(items[3].step, Step::Barrier);
        assert!(matches!(&items[4].step, Step::Unless(owner) if qualified_name(owner) == "shop/db"));
        assert!(notes.len() == 1 && notes[0].contains("shop/token"), "{notes:?}");
    }

    #[test]
    fn a_pod_keeps_only_what_its_author_wrote() {
        let restored = |fields: Value| {
            let mut pod = object("Pod", "bare", None);
            pod["metadata"]["managedFields"] = json!([{"fieldsV1": {"f:spec": fields}}]);
            pod["spec"] = json!({"nodeName": "a", "priority": 1, "ephemeralContainers": [{"name": "debugger"}]});
            restorable(vec![pod]).0.remove(0).object
        };
        assert_eq!(restored(json!({}))["spec"], json!({}));
        let pinned = restored(json!({"f:nodeName": {}}));
        assert!(pinned["spec"] == json!({"nodeName": "a"}) && pinned["metadata"]["managedFields"].is_array());
    }

    #[test]
    fn a_partitioned_stateful_set_starts_with_its_current_revision() {
        let restored = |partition: i64| {
            let mut revision = object("ControllerRevision", "db-1", Some(("StatefulSet", "db")));
            revision["data"] = json!({"spec": {"template": {"$patch": "replace", "spec": {"hostname": "old"}}}});
            let mut set = workload("StatefulSet", "db");
            set["spec"]["updateStrategy"] = json!({"rollingUpdate": {"partition": partition}});
            set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
            set["status"] = json!({"currentRevision": "db-1", "updateRevision": "db-2"});
            (set["spec"].clone(), restorable(vec![set, revision]).0.remove(1))
        };
        let (saved, item) = restored(1);
        assert_eq!(item.object["spec"]["template"], json!({"spec": {"hostname": "old"}}));
        assert!(item.object["spec"]["persistentVolumeClaimRetentionPolicy"].is_null());
        assert!(item.object["spec"]["replicas"] == 0 && item.step == Step::ThenSpec(saved));
        let (saved, item) = restored(0);
        assert!(item.object["spec"] == saved && item.step == Step::Plain);
    }
}
