//! Selects the objects and volumes of a backup that `--namespace`, `--volume` and `--volumes-of` name.

use super::source::{Objects, Source};
use super::{RestoreOptions, report};
use crate::migrate::create_objects::ImportItem;
use crate::migrate::filter::{ImportFilter, cleaned, qualified_name, rank, text};
use crate::repository::manifest::{NAMESPACES, PERSISTENT_VOLUMES, VolumeRecord};
use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, Service};
use objects::load_balancers::{self, ALLOWED_PORTS_ANNOTATION, REASON_NODE_ADDRESSES, RESERVED_PORTS};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// How many names an error message lists.
const MAX_CHOICES: usize = 50;

/// A PVC that was bound when the backup was taken.
pub(super) struct SavedClaim {
    pub(super) namespace: String,
    pub(super) name: String,
    /// Its PersistentVolume, ready to be created.
    pub(super) volume: PersistentVolume,
    /// Whether the backup has the data of the volume.
    pub(super) has_data: bool,
}

impl SavedClaim {
    pub(super) fn volume_name(&self) -> &str {
        self.volume.metadata.name.as_deref().unwrap_or_default()
    }
}

impl fmt::Display for SavedClaim {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// The selected part of one namespace.
pub(super) struct Selection {
    pub(super) namespace: String,
    /// Whether `--namespace` names it.
    pub(super) is_whole: bool,
    /// The objects to create if they are missing, in that order.
    pub(super) objects: Vec<ImportItem>,
    pub(super) claims: Vec<SavedClaim>,
    /// The selected volumes that cannot be restored.
    pub(super) problems: Vec<String>,
}

impl Selection {
    /// The flags that select only this part.
    pub(super) fn flags(&self) -> String {
        if self.is_whole {
            return format!("--namespace {}", self.namespace);
        }
        self.claims.iter().map(|claim| format!("--volume {claim}")).collect::<Vec<_>>().join(" ")
    }
}

/// Also prints which objects are skipped. Blocking.
pub(super) fn select(source: &Source, options: &RestoreOptions) -> anyhow::Result<Vec<Selection>> {
    let mut namespaces: BTreeSet<String> = options.namespaces.iter().cloned().collect();
    for volume in &options.volumes {
        let (namespace, _) =
            volume.split_once('/').with_context(|| format!("--volume {volume} must look like NAMESPACE/PVC"))?;
        namespaces.insert(namespace.to_owned());
    }
    let is_of_node = |record: &&VolumeRecord| options.volumes_of.as_ref() == Some(&record.node);
    let of_node: Vec<&VolumeRecord> = source.manifest.volumes.iter().filter(is_of_node).collect();
    if let Some(node) = &options.volumes_of {
        let nodes = source.manifest.volumes.iter().map(|record| record.node.clone());
        ensure!(
            !of_node.is_empty(),
            "backup {} has no volumes of node {node}. Nodes with volumes: {}",
            source.short_id,
            choices(nodes.collect())
        );
    }
    let is_saved = |namespace: &String| source.manifest.namespaces.contains(namespace);
    namespaces.extend(of_node.iter().filter_map(|record| record.namespace.clone()).filter(is_saved));

    for record in of_node.iter().filter(|record| !record.namespace.as_ref().is_some_and(is_saved)) {
        report(&format!("skipping volume {}: it has no PVC", record.name));
    }
    if !options.namespaces.is_empty() && !source.manifest.unlisted.is_empty() {
        report(&format!("the backup could not list these resources: {}", source.manifest.unlisted.join(", ")));
    }

    let (mut objects, mut volumes, mut selections) = (Objects::default(), Objects::default(), Vec::new());
    let is_candidate = |volume: &Value| namespaces.contains(text(volume, "/spec/claimRef/namespace"));
    source.read_objects(PERSISTENT_VOLUMES, &mut volumes, &is_candidate)?;
    for namespace in &namespaces {
        ensure!(
            is_saved(namespace),
            "backup {} has no namespace {namespace}. Its namespaces: {}",
            source.short_id,
            choices(source.manifest.namespaces.iter().cloned().collect())
        );
        let is_whole = options.namespaces.contains(namespace);
        let is_own = |record: &&VolumeRecord| record.namespace.as_ref() == Some(namespace);
        let is_named = |object: &Value| {
            let name = Some(text(object, "/metadata/name"));
            options.volumes.contains(&qualified_name(object))
                || of_node.iter().copied().filter(is_own).any(|record| record.claim.as_deref() == name)
        };
        let is_selected = |object: &Value| match text(object, "/metadata/namespace") {
            "" => object["kind"] == "Namespace" && text(object, "/metadata/name") == namespace,
            own => own == namespace && (is_whole || (is_claim(object) && is_named(object))),
        };
        source.read_objects(&format!("{NAMESPACES}/{namespace}.jsonl"), &mut objects, &is_selected)?;
        let (items, notes) = restorable(std::mem::take(&mut objects.list));
        notes.iter().for_each(|note| report(note));
        let has_data = |volume: &str| source.record(volume).is_some_and(|record| record.snapshot.is_some());
        let mut claims = saved_claims(&items, &volumes.list, &has_data)?;
        let is_of_node = |name: &str| of_node.iter().any(|record| record.name == name);
        // A released volume of the node can name a PVC that now has another volume.
        claims.retain(|claim| {
            is_whole || options.volumes.contains(&claim.to_string()) || is_of_node(claim.volume_name())
        });
        let records =
            source.manifest.volumes.iter().filter(is_own).filter(|record| is_whole || is_of_node(&record.name));
        let unclaimed = records.filter(|record| !claims.iter().any(|claim| claim.volume_name() == record.name));
        let why = "it had no PVC, or belonged to a pod";
        let problems = unclaimed.map(|record| format!("volume {} is not restored: {why}", record.name)).collect();
        selections.push(Selection { namespace: namespace.clone(), is_whole, objects: items, claims, problems });
    }
    for volume in &options.volumes {
        let mut claims = selections.iter().flat_map(|selection| &selection.claims);
        let saved = source.manifest.volumes.iter().filter(|record| record.snapshot.is_some());
        let saved =
            saved.filter_map(|record| Some(format!("{}/{}", record.namespace.as_ref()?, record.claim.as_ref()?)));
        ensure!(
            claims.any(|claim| claim.has_data && claim.to_string() == *volume),
            "backup {} has no data for a local volume {volume}. Its volumes: {}",
            source.short_id,
            choices(saved.collect())
        );
    }
    Ok(selections)
}

/// Lists names from a backup for an error message.
fn choices(names: BTreeSet<String>) -> String {
    let more = names.len().saturating_sub(MAX_CHOICES);
    let list = host::terminal::sanitize_line(&names.into_iter().take(MAX_CHOICES).collect::<Vec<_>>().join(", "));
    match more {
        0 if list.is_empty() => "none".to_owned(),
        0 => list,
        _ => format!("{list} and {more} more"),
    }
}

/// Pairs PVCs with their volumes. The owner of a PVC can name any volume in it, so the volume must name the PVC too.
fn saved_claims(
    objects: &[ImportItem],
    volumes: &[Value],
    has_data: &dyn Fn(&str) -> bool,
) -> anyhow::Result<Vec<SavedClaim>> {
    let volumes: BTreeMap<&str, &Value> =
        volumes.iter().map(|volume| (text(volume, "/metadata/name"), volume)).collect();
    let mut saved = Vec::new();
    for ImportItem { uid, object } in objects.iter().filter(|item| is_claim(&item.object)) {
        let [namespace, name, volume_name] =
            ["/metadata/namespace", "/metadata/name", "/spec/volumeName"].map(|path| text(object, path));
        let Some(volume) = volumes.get(volume_name) else { continue };
        let owner = ["namespace", "name", "uid"].map(|field| text(volume, &format!("/spec/claimRef/{field}")));
        if owner != [namespace, name, uid.as_str()] && owner != [namespace, name, ""] {
            continue;
        }
        let mut volume = (*volume).clone();
        undelete(&mut volume);
        saved.push(SavedClaim {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            volume: serde_json::from_value(cleaned(volume))
                .with_context(|| format!("read PersistentVolume {volume_name}"))?,
            has_data: has_data(volume_name),
        });
    }
    Ok(saved)
}

/// A deleted PVC and its volume stay in use for as long as a pod runs, so backups can have their latest data.
fn undelete(object: &mut Value) {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("deletionTimestamp");
    }
}

fn is_claim(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim"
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

/// Drops the objects that controllers create again, and removes the fields that the API server sets, except
/// `managedFields`. Also returns notes about objects that cannot be restored.
fn restorable(mut objects: Vec<Value>) -> (Vec<ImportItem>, Vec<String>) {
    objects.iter_mut().filter(|object| is_claim(object) || object["kind"] == "Namespace").for_each(undelete);
    let filter = ImportFilter::for_restore(&objects);
    let (mut items, mut notes) = (Vec::new(), Vec::new());
    for mut object in objects {
        let is_claim = is_claim(&object);
        let owners = object.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut);
        let mut belongs_to_pod = false;
        if let Some(owners) = owners {
            belongs_to_pod = owners.iter().any(|owner| owner["kind"] == "Pod" && owner["controller"] == true);
            // The PVC must exist before its StatefulSet, which then sets these references again.
            owners.retain(|owner| !is_claim || !(owner["kind"] == "StatefulSet" || owner["kind"] == "Pod"));
        }
        let unrestorable = match text(&object, "/kind") {
            "VolumeSnapshot" => Some("a backup does not contain the data of volume snapshots"),
            "Secret" if object["type"] == "kubernetes.io/service-account-token" => {
                Some("its token is only valid for the original ServiceAccount")
            }
            _ => None,
        };
        if let Some(why) = unrestorable {
            notes.push(format!("skipping {} {}: {why}", text(&object, "/kind"), qualified_name(&object)));
        } else if !belongs_to_pod && filter.skip_reason(&object).is_none() {
            let uid = text(&object, "/metadata/uid").to_owned();
            let managers = object.pointer_mut("/metadata/managedFields").map(Value::take);
            keep_ports_refused(&mut object);
            let mut object = cleaned(object);
            if let Some(managers) = managers {
                object["metadata"]["managedFields"] = managers;
            }
            items.push(ImportItem { uid, object });
        }
    }
    items.sort_by_key(|item| order(&item.object));
    (items, notes)
}

/// Quotas come after the saved pods, which they could reject, and before the workloads, whose pods they must limit.
fn order(object: &Value) -> (usize, u8) {
    let workloads = rank(&json!({"kind": "Pod"}));
    match text(object, "/kind") {
        "Pod" => (workloads, 0),
        "ResourceQuota" => (workloads, 1),
        _ => (rank(object), 2),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(namespace: &str, uid: &str) -> Value {
        let metadata =
            json!({"namespace": namespace, "name": "data", "uid": uid, "deletionTimestamp": "2026-01-01T00:00:00Z"});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": {"volumeName": "pv"}})
    }

    #[test]
    fn a_terminating_pvc_gets_its_volume_and_no_other_pvc_does() {
        let metadata = json!({"name": "pv", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let volume =
            json!({"metadata": metadata, "spec": {"claimRef": {"namespace": "shop", "name": "data", "uid": "1"}}});
        let (items, _) = restorable(vec![claim("other", "2"), claim("shop", "1"), claim("shop", "3")]);
        assert_eq!(items.len(), 3);
        let claims = saved_claims(&items, &[volume], &|_| true).unwrap();
        assert_eq!(claims.iter().map(ToString::to_string).collect::<Vec<_>>(), ["shop/data"]);
        assert_eq!(claims[0].volume.metadata.deletion_timestamp, None);
    }

    #[test]
    fn lists_a_limited_number_of_choices() {
        let list = |count: usize| choices((0..count).map(|number| format!("{number:02}")).collect());
        assert_eq!([list(0), list(2)], ["none", "00, 01"]);
        assert!(list(MAX_CHOICES + 3).ends_with("48, 49 and 3 more"));
    }

    #[test]
    fn keeps_the_field_managers() {
        let mut saved = claim("shop", "1");
        saved["metadata"]["managedFields"] = json!([{"manager": "helm"}]);
        let (items, _) = restorable(vec![saved]);
        let expected = json!({"namespace": "shop", "name": "data", "managedFields": [{"manager": "helm"}]});
        assert_eq!(items[0].object["metadata"], expected);
    }

    #[test]
    fn keeps_what_controllers_do_not_create_again() {
        let object = |kind: &str, name: &str, owner: &str| {
            let owners = if owner.is_empty() { json!([]) } else { json!([{"kind": owner, "controller": true}]) };
            let metadata = json!({"name": name, "namespace": "shop", "uid": name, "ownerReferences": owners});
            json!({"apiVersion": "v1", "kind": kind, "metadata": metadata})
        };
        let (items, notes) = restorable(vec![
            object("StatefulSet", "db", ""),
            object("Pod", "db-0", "StatefulSet"),
            object("PersistentVolumeClaim", "data-db-0", "StatefulSet"),
            object("PersistentVolumeClaim", "scratch", "Pod"),
            object("VolumeSnapshot", "monday", ""),
            object("Secret", "generated", "Database"),
            object("ResourceQuota", "quota", ""),
            object("Pod", "bare", ""),
            object("Service", "owned", "StatefulSet"),
        ]);
        let names: Vec<_> = items.iter().map(|item| item.uid.as_str()).collect();
        assert_eq!(names, ["generated", "data-db-0", "owned", "bare", "quota", "db"]);
        assert_eq!(
            items[1].object["metadata"],
            json!({"name": "data-db-0", "namespace": "shop", "ownerReferences": []})
        );
        assert_eq!(items[0].object["metadata"]["ownerReferences"][0]["kind"], "Database");
        assert!(notes.len() == 1 && notes[0].contains("shop/monday"), "{notes:?}");
    }
}
