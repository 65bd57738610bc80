//! Selects the objects and volumes of a backup that `--namespace`, `--volume` and `--volumes-of` name.

use super::RestoreOptions;
use super::source::{Objects, Source};
use crate::migrate::create_objects::ImportItem;
use crate::migrate::filter::{ImportFilter, cleaned, qualified_name, rank, text};
use crate::repository::manifest::{NAMESPACES, PERSISTENT_VOLUMES, VolumeRecord};
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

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

pub(super) struct Selection {
    pub(super) namespaces: BTreeSet<String>,
    /// The objects to create if they are missing, in that order.
    pub(super) objects: Vec<ImportItem>,
    pub(super) claims: Vec<SavedClaim>,
    /// What cannot be restored.
    pub(super) notes: Vec<String>,
}

/// Blocking.
pub(super) fn select(source: &Source, options: &RestoreOptions) -> anyhow::Result<Selection> {
    let mut namespaces: BTreeSet<String> = options.namespaces.iter().cloned().collect();
    for volume in &options.volumes {
        let (namespace, _) =
            volume.split_once('/').with_context(|| format!("--volume {volume} must look like NAMESPACE/PVC"))?;
        namespaces.insert(namespace.to_owned());
    }
    let is_of_node = |record: &&VolumeRecord| options.volumes_of.as_ref() == Some(&record.node);
    let of_node: Vec<&VolumeRecord> = source.manifest.volumes.iter().filter(is_of_node).collect();
    if let Some(node) = &options.volumes_of {
        ensure!(!of_node.is_empty(), "backup {} has no volumes of node {node}", source.short_id);
    }
    let is_saved = |namespace: &String| source.manifest.namespaces.contains(namespace);
    namespaces.extend(of_node.iter().filter_map(|record| record.namespace.clone()).filter(is_saved));

    let mut objects = Objects::default();
    for namespace in &namespaces {
        ensure!(is_saved(namespace), "backup {} has no namespace {namespace}", source.short_id);
        let is_whole = options.namespaces.contains(namespace);
        let is_named = |object: &Value| {
            options.volumes.contains(&qualified_name(object))
                || of_node.iter().any(|record| record.name == text(object, "/spec/volumeName"))
        };
        let is_selected = |object: &Value| match text(object, "/metadata/namespace") {
            "" => object["kind"] == "Namespace" && text(object, "/metadata/name") == namespace,
            own => own == namespace && (is_whole || (is_claim(object) && is_named(object))),
        };
        source.read_objects(&format!("{NAMESPACES}/{namespace}.jsonl"), &mut objects, &is_selected)?;
    }
    let (objects, mut notes) = restorable(objects.list);
    if !options.namespaces.is_empty() && !source.manifest.unlisted.is_empty() {
        notes.push(format!("the backup could not list these resources: {}", source.manifest.unlisted.join(", ")));
    }
    let claims = saved_claims(source, &objects)?;
    for volume in &options.volumes {
        if !claims.iter().any(|claim| claim.has_data && claim.to_string() == *volume) {
            bail!("backup {} has no data for a local volume {volume}", source.short_id);
        }
    }
    let unclaimed = of_node.iter().filter(|record| !claims.iter().any(|claim| claim.volume_name() == record.name));
    notes.extend(unclaimed.map(|record| format!("volume {} is not restored, because it has no PVC", record.name)));
    Ok(Selection { namespaces, objects, claims, notes })
}

fn saved_claims(source: &Source, objects: &[ImportItem]) -> anyhow::Result<Vec<SavedClaim>> {
    let claims = objects.iter().map(|item| &item.object).filter(|object| is_claim(object));
    let claims: BTreeMap<&str, &Value> = claims.map(|claim| (text(claim, "/spec/volumeName"), claim)).collect();
    let mut volumes = Objects::default();
    let is_bound = |volume: &Value| claims.contains_key(text(volume, "/metadata/name"));
    source.read_objects(PERSISTENT_VOLUMES, &mut volumes, &is_bound)?;
    let mut saved = Vec::new();
    for volume in volumes.list {
        let name = text(&volume, "/metadata/name").to_owned();
        let Some(claim) = claims.get(name.as_str()) else { continue };
        saved.push(SavedClaim {
            namespace: text(claim, "/metadata/namespace").to_owned(),
            name: text(claim, "/metadata/name").to_owned(),
            volume: serde_json::from_value(cleaned(volume)).with_context(|| format!("read PersistentVolume {name}"))?,
            has_data: source.record(&name).is_some_and(|record| record.snapshot.is_some()),
        });
    }
    Ok(saved)
}

fn is_claim(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "PersistentVolumeClaim"
}

/// Drops the objects that controllers create again, and removes the fields that the API server sets. Also returns notes
/// about objects that cannot be restored.
fn restorable(objects: Vec<Value>) -> (Vec<ImportItem>, Vec<String>) {
    let filter = ImportFilter::new(&objects);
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
            items.push(ImportItem { uid: text(&object, "/metadata/uid").to_owned(), object: cleaned(object) });
        }
    }
    items.sort_by_key(|item| rank(&item.object));
    (items, notes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
        ]);
        assert_eq!(items.iter().map(|item| item.uid.as_str()).collect::<Vec<_>>(), ["generated", "data-db-0", "db"]);
        assert_eq!(items[1].object["metadata"], json!({"name": "data-db-0", "namespace": "shop", "ownerReferences": []}));
        assert_eq!(items[0].object["metadata"]["ownerReferences"][0]["kind"], "Database");
        assert!(notes.len() == 1 && notes[0].contains("shop/monday"), "{notes:?}");
    }
}
