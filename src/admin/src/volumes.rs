//! `rk volume`: the local volumes and snapshots of all nodes, what they take, and what is left of former ones. Objects come from
//! the API, folders from the nodes, through the API server's proxy.

use crate::ListForm;
use crate::images::human_size;
use crate::member::ask;
use anyhow::bail;
use host::screen::aligned;
use http::Method;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume};
use node::KeptFolder;
use objects::local_volumes::{self, FOLDER, NODE, note};
use objects::quantity::{Format, Quantity};
use objects::snapshots::{VolumeSnapshot, VolumeSnapshotContent};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use url::form_urlencoded::Serializer;

const VOLUMES: &str = "/api/v1/persistentvolumes";
const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshots";
const CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/local-path-config";

/// What is in a folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    node: String,
    folder: PathBuf,
    /// The object's name; none: nobody owns the folder any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
    /// `namespace/name` of the claim, or of the snapshot. None: it is gone, and another may have its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<String>,
    /// None where the node does not answer, or the folder is not there.
    #[serde(skip_serializing_if = "Option::is_none")]
    used_bytes: Option<u64>,
    state: String,
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: Place,
    items: Vec<T>,
}

#[derive(Deserialize)]
struct Place {
    #[serde(default, rename = "continue")]
    next: String,
}

/// Lists local volumes and snapshots. `folder` names additional directories to search.
pub async fn list(kubeconfig: &Path, folder: Vec<PathBuf>, output: ListForm) -> anyhow::Result<()> {
    let rows = look(kubeconfig, folder).await?;
    match output {
        ListForm::Table => print!("{}", table(&rows)),
        ListForm::Json => println!("{}", serde_json::to_string_pretty(&rows)?),
    }
    Ok(())
}

/// Deletes orphaned volume directories on a node.
pub async fn remove(kubeconfig: &Path, node: &str, folders: Vec<PathBuf>) -> anyhow::Result<()> {
    let owned = owned(kubeconfig).await?;
    for folder in folders {
        if let Some(row) = owned.iter().find(|row| overlap(&row.folder, &folder)) {
            bail!("{} is {}", folder.display(), of_object(row));
        }
        ask::<bool>(kubeconfig, Method::DELETE, &on_node(node, [folder.as_path()])).await?;
        println!("{} is removed", folder.display());
    }
    Ok(())
}

/// Whose a folder is, and what frees it. With `Retain` the object outlives its claim or snapshot.
fn of_object(row: &Row) -> String {
    let volume = row.volume.as_deref().unwrap_or_default();
    let first = row.owner.as_ref().map(|owner| format!("{owner}, and then ")).unwrap_or_default();
    format!("the folder of {volume}: delete {first}{volume} if it is still there")
}

/// All objects of a kind, in pages that an answer holds.
async fn all<T: DeserializeOwned>(kubeconfig: &Path, path: &str) -> anyhow::Result<Vec<T>> {
    let (mut found, mut next) = (Vec::new(), String::new());
    loop {
        let mut query = Serializer::new(String::new());
        query.append_pair("limit", "100");
        if !next.is_empty() {
            query.append_pair("continue", &next);
        }
        let page: Page<T> = ask(kubeconfig, Method::GET, &format!("{path}?{}", query.finish())).await?;
        found.extend(page.items);
        next = page.metadata.next;
        if next.is_empty() {
            return Ok(found);
        }
    }
}

fn on_node<'f>(node: &str, folders: impl IntoIterator<Item = &'f Path>) -> String {
    let mut query = Serializer::new(String::new());
    for folder in folders {
        query.append_pair("folder", &folder.to_string_lossy());
    }
    format!("/api/v1/nodes/{node}/proxy/volumes?{}", query.finish())
}

/// What the API has.
async fn owned(kubeconfig: &Path) -> anyhow::Result<Vec<Row>> {
    let volumes: Vec<PersistentVolume> = all(kubeconfig, VOLUMES).await?;
    // Without the snapshot API there are none.
    let contents: Vec<VolumeSnapshotContent> = all(kubeconfig, CONTENTS).await.unwrap_or_default();
    let snapshots: Vec<VolumeSnapshot> =
        if contents.is_empty() { Vec::new() } else { all(kubeconfig, SNAPSHOTS).await? };
    let contents = contents.iter().filter_map(|content| of_snapshot(content, &snapshots));
    Ok(volumes.iter().filter_map(of_volume).chain(contents).collect())
}

fn of_volume(volume: &PersistentVolume) -> Option<Row> {
    let state = volume.status.as_ref().and_then(|status| status.phase.clone()).unwrap_or_default();
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let claim = claim.filter(|_| !matches!(state.as_str(), "Released" | "Failed"));
    let name = |claim: &k8s_openapi::api::core::v1::ObjectReference| {
        format!("{}/{}", claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default())
    };
    Some(Row {
        node: note(&volume.metadata, NODE).unwrap_or_default().to_owned(),
        folder: PathBuf::from(local_volumes::path(volume)?),
        volume: volume.metadata.name.clone(),
        owner: claim.map(name),
        size: local_volumes::capacity(volume).map(str::to_owned),
        used_bytes: None,
        state,
    })
}

fn of_snapshot(content: &VolumeSnapshotContent, snapshots: &[VolumeSnapshot]) -> Option<Row> {
    let status = content.status.clone().unwrap_or_default();
    let owner = snapshots.iter().find(|snapshot| content.is_of(snapshot)).map(|snapshot| &snapshot.metadata);
    let was_owned = content.spec.volume_snapshot_ref.uid.as_ref().is_some_and(|uid| !uid.is_empty());
    let state = match status.ready_to_use {
        Some(true) if owner.is_none() && was_owned => "Released",
        Some(true) => "Snapshot",
        _ => "Pending",
    };
    Some(Row {
        node: note(&content.metadata, NODE)?.to_owned(),
        folder: PathBuf::from(note(&content.metadata, FOLDER)?),
        volume: content.metadata.name.clone(),
        owner: owner.map(|owner| {
            format!("{}/{}", owner.namespace.as_deref().unwrap_or_default(), owner.name.as_deref().unwrap_or_default())
        }),
        size: status.restore_size.map(|size| Quantity::new(size, Format::BinarySi).to_string()),
        used_bytes: None,
        state: state.to_owned(),
    })
}

/// Whether one folder is the other, or in it: a volume may have folders that are named as volumes are.
fn overlap(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

/// Every path that the provisioner's configuration names.
fn paths(value: &Value, found: &mut BTreeSet<PathBuf>) {
    match value {
        Value::String(text) if text.starts_with('/') => {
            found.insert(PathBuf::from(text));
        }
        Value::Array(all) => all.iter().for_each(|value| paths(value, found)),
        Value::Object(all) => all.values().for_each(|value| paths(value, found)),
        _ => {}
    }
}

async fn look(kubeconfig: &Path, further: Vec<PathBuf>) -> anyhow::Result<Vec<Row>> {
    let owned = owned(kubeconfig).await?;
    let mut places: BTreeSet<PathBuf> = further.into_iter().collect();
    places.extend(owned.iter().filter_map(|row| row.folder.parent().map(Path::to_owned)));
    if let Ok(config) = ask::<ConfigMap>(kubeconfig, Method::GET, CONFIG).await {
        let text = config.data.unwrap_or_default().remove("config.json").unwrap_or_default();
        paths(&serde_json::from_str(&text).unwrap_or_default(), &mut places);
    }
    let mut folders = BTreeMap::new();
    for node in all::<Node>(kubeconfig, "/api/v1/nodes").await? {
        let name = node.metadata.name.unwrap_or_default();
        let path = on_node(&name, places.iter().map(PathBuf::as_path));
        match ask::<Vec<KeptFolder>>(kubeconfig, Method::GET, &path).await {
            Ok(kept) => {
                folders.insert(name, kept);
            }
            Err(error) => eprintln!("rk: node {name} does not say what it has: {error:#}"),
        }
    }
    Ok(merge(owned, &folders))
}

/// Puts what nodes have beside what the API knows. A volume that is on all nodes has no node.
fn merge(mut owned: Vec<Row>, folders: &BTreeMap<String, Vec<KeptFolder>>) -> Vec<Row> {
    let known: BTreeSet<PathBuf> = owned.iter().map(|row| row.folder.clone()).collect();
    let is_known = |folder: &Path| known.iter().any(|known| overlap(known, folder));
    for row in &mut owned {
        let kept = folders.get(&row.node).into_iter().flatten().find(|kept| kept.path == row.folder);
        row.used_bytes = kept.map(|kept| kept.used_bytes);
        if kept.is_none() && folders.contains_key(&row.node) && row.state == "Bound" {
            row.state = "Bound, no data yet".to_owned();
        }
    }
    let left = folders.iter().flat_map(|(node, kept)| kept.iter().map(move |kept| (node, kept)));
    let left = left.filter(|(_, kept)| !is_known(&kept.path)).map(|(node, kept)| Row {
        node: node.clone(),
        folder: kept.path.clone(),
        volume: None,
        owner: None,
        size: None,
        used_bytes: Some(kept.used_bytes),
        state: "Leftover".to_owned(),
    });
    let mut rows: Vec<Row> = left.collect();
    rows.extend(owned);
    rows.sort_by(|a, b| (&a.node, &a.folder).cmp(&(&b.node, &b.folder)));
    rows
}

fn table(rows: &[Row]) -> String {
    let text = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let mut lines = vec![["NODE", "OWNER", "SIZE", "USED", "STATE", "VOLUME", "FOLDER"].map(str::to_owned)];
    lines.extend(rows.iter().map(|row| {
        [
            if row.node.is_empty() { "-".to_owned() } else { row.node.clone() },
            text(&row.owner),
            text(&row.size),
            row.used_bytes.map_or_else(|| "-".to_owned(), human_size),
            row.state.clone(),
            text(&row.volume),
            row.folder.display().to_string(),
        ]
    }));
    aligned(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_folder_without_an_object_is_a_leftover() {
        let volume = json!({"metadata": {"name": "pvc-1", "labels": {NODE: "n1"}}, "status": {"phase": "Bound"},
            "spec": {"local": {"path": "/v/pvc-1_a_b"}, "capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "a", "name": "b"}}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        let kept = |path: &str| KeptFolder { path: path.into(), used_bytes: 2_000_000 };
        let folders = BTreeMap::from([("n1".to_owned(), vec![kept("/v/pvc-0_a_b"), kept("/v/pvc-1_a_b")])]);
        let rows = merge(of_volume(&volume).into_iter().collect(), &folders);
        let states: Vec<_> = rows.iter().map(|row| (row.state.as_str(), row.owner.as_deref())).collect();
        assert_eq!(states, [("Leftover", None), ("Bound", Some("a/b"))]);
        assert_eq!(of_object(&rows[1]), "the folder of pvc-1: delete a/b, and then pvc-1 if it is still there");
        assert!(table(&rows).lines().count() == 3 && rows.iter().all(|row| row.used_bytes == Some(2_000_000)));
    }

    #[test]
    fn a_snapshots_size_is_written_as_a_claims() {
        let content = json!({"metadata": {"name": "s", "annotations": {NODE: "n1", FOLDER: "/v/s"}},
            "status": {"readyToUse": true, "restoreSize": 104_857_600}});
        let content: VolumeSnapshotContent = serde_json::from_value(content).unwrap();
        assert_eq!(of_snapshot(&content, &[]).unwrap().size.as_deref(), Some("100Mi"));
    }

    #[test]
    fn what_was_kept_has_no_owner_whatever_is_called_so_now() {
        let owner = json!({"namespace": "a", "name": "s", "uid": "1"});
        let meta = json!({"name": "c", "annotations": {NODE: "n1", FOLDER: "/v/s"}});
        let content = json!({"metadata": meta, "spec": {"volumeSnapshotRef": owner}, "status": {"readyToUse": true}});
        let content: VolumeSnapshotContent = serde_json::from_value(content).unwrap();
        let row = |uid: &str| {
            let snapshot = json!({"metadata": {"namespace": "a", "name": "s", "uid": uid}});
            let row = of_snapshot(&content, &[serde_json::from_value(snapshot).unwrap()]).unwrap();
            (row.owner, row.state)
        };
        assert_eq!(row("1"), (Some("a/s".to_owned()), "Snapshot".to_owned()));
        assert_eq!(row("2"), (None, "Released".to_owned()));
        let volume = json!({"metadata": {"name": "pvc-1"}, "status": {"phase": "Released"},
                            "spec": {"local": {"path": "/v/1"}, "claimRef": {"namespace": "a", "name": "b"}}});
        let row = of_volume(&serde_json::from_value(volume).unwrap()).unwrap();
        assert_eq!(of_object(&row), "the folder of pvc-1: delete pvc-1 if it is still there");
    }

    #[test]
    fn folders_are_found_in_the_configuration() {
        let mut found = BTreeSet::new();
        let config =
            json!({"nodePathMap": [{"node": "n", "paths": ["/a", {"path": "/b"}]}], "sharedFileSystemPath": "/c"});
        paths(&config, &mut found);
        assert_eq!(found, BTreeSet::from(["/a", "/b", "/c"].map(PathBuf::from)));
        assert_eq!(on_node("n", [Path::new("/a b")]), "/api/v1/nodes/n/proxy/volumes?folder=%2Fa+b");
    }
}
