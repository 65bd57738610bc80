//! `rk volume`: lists the local volumes and snapshots of all nodes with their disk usage, and removes orphaned
//! directories. Objects come from the API, and directories from the nodes through the API server's proxy.

pub(crate) mod replicas;

use crate::ListFormat;
use crate::images::human_size;
use crate::member_command::admin_request;
use anyhow::bail;
use host::terminal::format_table;
use http::Method;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume};
use node::{ListedDirectory, ReplicaDirectories};
use objects::local_volumes::{self, DIRECTORY, NODE, non_empty_value};
use objects::quantity::{Format, Quantity};
use objects::replicated_volumes::{self, Recovery, ReplicaState};
use objects::snapshots::{VolumeSnapshot, VolumeSnapshotContent};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use url::form_urlencoded::Serializer;

const VOLUMES: &str = "/api/v1/persistentvolumes";
const CONTENTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents";
const SNAPSHOTS: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshots";
const CONFIG: &str = "/api/v1/namespaces/kube-system/configmaps/local-path-config";

/// One volume directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeRow {
    node: String,
    folder: PathBuf,
    /// The PersistentVolume or VolumeSnapshotContent. `None` for an orphaned directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
    /// The `namespace/name` of the PVC or VolumeSnapshot. `None` if it was deleted, because the name may have been
    /// reused.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    size: Option<String>,
    /// `None` if the node did not respond or the directory does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    used_bytes: Option<u64>,
    state: String,
    /// Whether pods on all nodes use the directory.
    #[serde(skip)]
    is_shared: bool,
    #[serde(skip)]
    is_replica: bool,
    /// Whether the node has reported that the directory exists.
    #[serde(skip)]
    was_created: bool,
}

/// The volume directories of the nodes that responded.
type Directories = BTreeMap<String, Vec<ListedDirectory>>;

/// What a directory on one node has to do with a volume whose path overlaps its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Relation {
    /// The volume is on another node's disk.
    Separate,
    /// The volume is on another node, which may share the file system.
    Unknown,
    Same,
}

fn relation(volume: &VolumeRow, node: &str, path: &Path, directories: &Directories) -> Relation {
    if volume.is_shared || volume.node.is_empty() || volume.node == node {
        return Relation::Same;
    }
    let identity = |node: &str| {
        directories.get(node)?.iter().find(|listed| listed.directory.path == volume.folder)?.identity.as_deref()
    };
    match (identity(node), identity(&volume.node)) {
        (Some(here), Some(there)) if here == there => Relation::Same,
        (Some(_), Some(_)) if path == volume.folder => Relation::Separate,
        _ => Relation::Unknown,
    }
}

/// The volume that a directory on `node` most certainly belongs to. `None` for an orphaned directory.
fn user<'v>(
    owned: &'v [VolumeRow],
    node: &str,
    path: &Path,
    directories: &Directories,
) -> Option<(Relation, &'v VolumeRow)> {
    let related = owned.iter().filter(|row| overlap(&row.folder, path) && (!row.is_replica || row.node == node));
    let related = related.map(|row| (relation(row, node, path, directories), row));
    related.filter(|(relation, _)| *relation != Relation::Separate).max_by_key(|(relation, _)| *relation)
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: PageMeta,
    items: Vec<T>,
}

#[derive(Deserialize)]
struct PageMeta {
    #[serde(default, rename = "continue")]
    next: String,
}

/// Lists local volumes and snapshots. `directory` names additional directories to search.
pub async fn list(kubeconfig: &Path, directory: Vec<PathBuf>, output: ListFormat) -> anyhow::Result<()> {
    let rows = list_volumes(kubeconfig, directory).await?;
    match output {
        ListFormat::Table => print!("{}", table(&rows)),
        ListFormat::Json => println!("{}", serde_json::to_string_pretty(&rows)?),
    }
    Ok(())
}

/// Deletes orphaned volume directories on a node.
pub async fn remove(kubeconfig: &Path, node: &str, dirs: Vec<PathBuf>) -> anyhow::Result<()> {
    let volumes: Vec<PersistentVolume> = all(kubeconfig, VOLUMES).await?;
    let owned = api_volumes(kubeconfig, &volumes).await?;
    for directory in dirs {
        if let Some(volume) = volumes.iter().find(|volume| replicas::is_needed_by(volume, node, &directory)) {
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            bail!("cannot remove {} on node {node}: replicated volume {name} may still need it", directory.display());
        }

        let elsewhere = owned.iter().filter(|row| row.folder == directory && !row.node.is_empty() && row.node != node);
        let mut nodes: BTreeSet<String> = elsewhere.map(|row| row.node.clone()).collect();
        if !nodes.is_empty() {
            nodes.insert(node.to_owned());
        }
        let directories =
            list_directories(kubeconfig, nodes, &directory.parent().map(Path::to_owned).into_iter().collect()).await;
        if let Some((relation, row)) = user(&owned, node, &directory, &directories) {
            bail!("cannot remove {} on node {node}: {}", directory.display(), in_use_message(relation, row));
        }
        admin_request::<bool>(kubeconfig, Method::DELETE, &node_volumes_path(node, [directory.as_path()])).await?;
        println!("{} is removed", directory.display());
    }
    Ok(())
}

/// Explains which object uses a directory. It suggests a deletion only for an object whose PVC or snapshot is gone.
fn in_use_message(relation: Relation, row: &VolumeRow) -> String {
    let (volume, node) = (row.volume.as_deref().unwrap_or_default(), &row.node);
    match &row.owner {
        _ if relation == Relation::Unknown => format!(
            "{volume} uses that path on node {node}, and rk cannot verify that the nodes have separate file systems. \
             If node {node} is down, start it and try again"
        ),
        Some(owner) => format!("it has the current data of {owner} ({volume})"),
        None if row.state == "Released" => {
            format!("it has the retained data of {volume}. If you no longer need that data, delete {volume} first")
        }
        None => format!("it has the data of {volume}"),
    }
}

/// Lists all objects of a kind, in pages that fit the response size limit.
async fn all<T: DeserializeOwned>(kubeconfig: &Path, path: &str) -> anyhow::Result<Vec<T>> {
    let (mut found, mut next) = (Vec::new(), String::new());
    loop {
        let mut query = Serializer::new(String::new());
        query.append_pair("limit", "100");
        if !next.is_empty() {
            query.append_pair("continue", &next);
        }
        let page: Page<T> = admin_request(kubeconfig, Method::GET, &format!("{path}?{}", query.finish())).await?;
        found.extend(page.items);
        next = page.metadata.next;
        if next.is_empty() {
            return Ok(found);
        }
    }
}

fn node_volumes_path<'f>(node: &str, directories: impl IntoIterator<Item = &'f Path>) -> String {
    format!("/api/v1/nodes/{node}/proxy/volumes?{}", directory_query(directories))
}

fn directory_query<'f>(directories: impl IntoIterator<Item = &'f Path>) -> String {
    let mut query = Serializer::new(String::new());
    for directory in directories {
        query.append_pair("folder", &directory.to_string_lossy());
    }
    query.finish()
}

/// The volumes and snapshots that have API objects.
async fn api_volumes(kubeconfig: &Path, volumes: &[PersistentVolume]) -> anyhow::Result<Vec<VolumeRow>> {
    // The snapshot CRDs may not be installed.
    let contents: Vec<VolumeSnapshotContent> = all(kubeconfig, CONTENTS).await.unwrap_or_default();
    let snapshots: Vec<VolumeSnapshot> =
        if contents.is_empty() { Vec::new() } else { all(kubeconfig, SNAPSHOTS).await? };
    let contents = contents.iter().filter_map(|content| of_snapshot(content, &snapshots));
    let local = volumes.iter().filter(|volume| !replicated_volumes::is_replicated(volume)).filter_map(of_volume);
    Ok(local.chain(volumes.iter().flat_map(of_replicas)).chain(contents).collect())
}

/// One row for each replica of a replicated volume.
fn of_replicas(volume: &PersistentVolume) -> Vec<VolumeRow> {
    let Some((record, row)) = replicated_volumes::record(volume).zip(of_volume(volume)) else { return Vec::new() };
    let of_replica = |replica: &replicated_volumes::Replica| VolumeRow {
        node: replica.node.clone(),
        folder: Path::new(&record.directory).join(&record.name),
        used_bytes: Some(replica.bytes),
        state: match (&replica.move_to, record.is_primary(&replica.node)) {
            _ if record.recovery == Some(Recovery::Conflict) => format!("{}, Conflict", row.state),
            _ if record.is_undecided() => format!("{}, Recovering", row.state),
            _ if replicated_volumes::is_retired(volume, &record) && replica.state != ReplicaState::Removed => {
                format!("{}, Retired", row.state)
            }
            (_, true) => format!("{}, Primary", row.state),
            (Some(node), _) => format!("{}, Moving to {node}", row.state),
            _ => format!("{}, {:?}", row.state, replica.state),
        },
        is_shared: false,
        is_replica: true,
        ..row.clone()
    };
    record.replicas.iter().map(of_replica).collect()
}

fn of_volume(volume: &PersistentVolume) -> Option<VolumeRow> {
    let state = volume.status.as_ref().and_then(|status| status.phase.clone()).unwrap_or_default();
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let claim = claim.filter(|_| !matches!(state.as_str(), "Released" | "Failed"));
    let name = |claim: &k8s_openapi::api::core::v1::ObjectReference| {
        format!("{}/{}", claim.namespace.as_deref().unwrap_or_default(), claim.name.as_deref().unwrap_or_default())
    };
    Some(VolumeRow {
        node: non_empty_value(&volume.metadata, NODE).unwrap_or_default().to_owned(),
        folder: PathBuf::from(local_volumes::path(volume)?),
        volume: volume.metadata.name.clone(),
        owner: claim.map(name),
        size: local_volumes::capacity(volume).map(str::to_owned),
        used_bytes: None,
        state,
        is_shared: local_volumes::is_shared(volume),
        is_replica: false,
        was_created: non_empty_value(&volume.metadata, local_volumes::SIZE).is_some(),
    })
}

fn of_snapshot(content: &VolumeSnapshotContent, snapshots: &[VolumeSnapshot]) -> Option<VolumeRow> {
    let status = content.status.clone().unwrap_or_default();
    let owner = snapshots.iter().find(|snapshot| content.is_of(snapshot)).map(|snapshot| &snapshot.metadata);
    let was_owned = content.spec.volume_snapshot_ref.uid.as_ref().is_some_and(|uid| !uid.is_empty());
    let state = match status.ready_to_use {
        Some(true) if owner.is_none() && was_owned => "Released",
        Some(true) => "Snapshot",
        _ => "Pending",
    };
    Some(VolumeRow {
        node: non_empty_value(&content.metadata, NODE)?.to_owned(),
        folder: PathBuf::from(non_empty_value(&content.metadata, DIRECTORY)?),
        volume: content.metadata.name.clone(),
        owner: owner.map(|owner| {
            format!("{}/{}", owner.namespace.as_deref().unwrap_or_default(), owner.name.as_deref().unwrap_or_default())
        }),
        size: status.restore_size.map(|size| Quantity::new(size, Format::BinarySi).to_string()),
        used_bytes: None,
        state: state.to_owned(),
        ..VolumeRow::default()
    })
}

/// Whether one path contains the other. A volume may contain directories that are named like volumes.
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

async fn list_volumes(kubeconfig: &Path, further: Vec<PathBuf>) -> anyhow::Result<Vec<VolumeRow>> {
    let volumes: Vec<PersistentVolume> = all(kubeconfig, VOLUMES).await?;
    let owned = api_volumes(kubeconfig, &volumes).await?;
    let mut places: BTreeSet<PathBuf> = further.into_iter().collect();
    places.extend(owned.iter().filter(|row| !row.is_replica).filter_map(|row| row.folder.parent().map(Path::to_owned)));
    if let Ok(config) = admin_request::<ConfigMap>(kubeconfig, Method::GET, CONFIG).await {
        let text = config.data.unwrap_or_default().remove("config.json").unwrap_or_default();
        paths(&serde_json::from_str(&text).unwrap_or_default(), &mut places);
    }
    let nodes = all::<Node>(kubeconfig, "/api/v1/nodes").await?.into_iter().filter_map(|node| node.metadata.name);
    let directories = list_directories(kubeconfig, nodes.collect(), &places).await;
    let mut rows = merge(owned, &directories);

    places.extend(replicas::places(&volumes, &all(kubeconfig, replicas::CLASSES).await?));
    for node in directories.keys() {
        match admin_request(kubeconfig, Method::GET, &replicas::request_path(node, &places)).await {
            Ok(found) => merge_replicas(&mut rows, &volumes, node, found),
            Err(error) => eprintln!("rk: cannot list the replica directories of node {node}: {error:#}"),
        }
    }
    rows.sort_by(|a, b| (&a.node, &a.folder).cmp(&(&b.node, &b.folder)));
    Ok(rows)
}

/// Completes the paths of a node's replicas, and adds the replicas that have no volume.
fn merge_replicas(rows: &mut Vec<VolumeRow>, volumes: &[PersistentVolume], node: &str, found: ReplicaDirectories) {
    for row in rows.iter_mut().filter(|row| row.is_replica && row.node == node && row.folder.is_relative()) {
        row.folder = found.storage_dir.join("replicated").join(&row.folder);
    }

    for replica in found.replicas {
        if !volumes.iter().any(|volume| replicas::is_needed_by(volume, node, &replica.path)) {
            rows.push(VolumeRow {
                node: node.to_owned(),
                folder: replica.path,
                used_bytes: Some(replica.used_bytes),
                state: "Leftover replica".to_owned(),
                is_replica: true,
                ..VolumeRow::default()
            });
        }
    }
}

async fn list_directories(kubeconfig: &Path, nodes: BTreeSet<String>, places: &BTreeSet<PathBuf>) -> Directories {
    let mut directories = Directories::new();
    for name in nodes {
        let path = node_volumes_path(&name, places.iter().map(PathBuf::as_path));
        match admin_request(kubeconfig, Method::GET, &path).await {
            Ok(listed) => drop(directories.insert(name, listed)),
            Err(error) => eprintln!("rk: cannot list the volume directories of node {name}: {error:#}"),
        }
    }
    directories
}

/// The listed directories by node and path.
type ListedByPath<'a> = HashMap<(&'a str, &'a Path), &'a ListedDirectory>;

/// Whether `found` is the directory of `row`, whose recorded path has the same last component, and is missing or leads
/// to `found`.
fn is_moved(row: &VolumeRow, found: &ListedDirectory, listed: &ListedByPath<'_>) -> bool {
    if let Some(old) = listed.get(&(row.node.as_str(), row.folder.as_path())) {
        return found.identity.is_some() && old.identity == found.identity;
    }

    // A name from a `pathPattern` need not be unique, so its parent directory must have the same name too.
    let path = &found.directory.path;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_unique = row.volume.as_deref().is_some_and(|volume| name.contains(volume));
    is_unique || path.parent().and_then(Path::file_name) == row.folder.parent().and_then(Path::file_name)
}

/// Joins the nodes' directories with the API objects. A volume that is on all nodes has no node.
fn merge(mut owned: Vec<VolumeRow>, directories: &Directories) -> Vec<VolumeRow> {
    let mut listed = ListedByPath::new();
    for (node, found) in directories {
        listed.extend(found.iter().map(|one| ((node.as_str(), one.directory.path.as_path()), one)));
    }

    for row in owned.iter_mut().filter(|row| !row.is_replica) {
        row.used_bytes = listed.get(&(row.node.as_str(), row.folder.as_path())).map(|kept| kept.directory.used_bytes);
        if row.used_bytes.is_none() && directories.contains_key(&row.node) && row.state == "Bound" {
            row.state = if row.was_created { "Bound, data missing" } else { "Bound, no data yet" }.to_owned();
        }
    }

    let mut by_name: HashMap<_, Vec<&VolumeRow>> = HashMap::new();
    for row in owned.iter().filter(|row| !row.is_replica) {
        by_name.entry((&row.node, row.folder.file_name())).or_default().push(row);
    }

    let all = directories.iter().flat_map(|(node, kept)| kept.iter().map(move |found| (node, found)));
    let left = all.filter_map(|(node, found)| {
        let kept = &found.directory;
        let mut namesakes = by_name.get(&(node, kept.path.file_name())).into_iter().flatten();
        let state = match user(&owned, node, &kept.path, directories) {
            None if namesakes.any(|row| is_moved(row, found, &listed)) => "Moved",
            None => "Leftover",
            Some((Relation::Unknown, _)) => "Possibly shared",
            Some(_) => return None,
        };
        Some(VolumeRow {
            node: node.clone(),
            folder: kept.path.clone(),
            volume: None,
            owner: None,
            size: None,
            used_bytes: Some(kept.used_bytes),
            state: state.to_owned(),
            ..VolumeRow::default()
        })
    });
    let mut rows: Vec<VolumeRow> = left.collect();
    rows.extend(owned);
    rows.sort_by(|a, b| (&a.node, &a.folder).cmp(&(&b.node, &b.folder)));
    rows
}

fn table(rows: &[VolumeRow]) -> String {
    let text = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    let mut lines = vec![["NODE", "OWNER", "SIZE", "USED", "STATE", "VOLUME", "DIRECTORY"].map(str::to_owned)];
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
    format_table(&lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn listed(path: &str, identity: Option<&str>) -> ListedDirectory {
        serde_json::from_value(json!({"path": path, "usedBytes": 2_000_000, "identity": identity})).unwrap()
    }

    #[test]
    fn the_same_path_on_another_node_is_a_leftover_only_on_a_separate_disk() {
        let volume = json!({"metadata": {"name": "pvc-1", "labels": {NODE: "new"}}, "status": {"phase": "Bound"},
            "spec": {"local": {"path": "/v/pvc-1"}, "nodeAffinity": {}, "claimRef": {"namespace": "a", "name": "b"}}});
        let row = of_volume(&serde_json::from_value(volume).unwrap()).unwrap();
        let on_old_node = |row: &VolumeRow, identities: &[(&str, Option<&str>)]| {
            let all = identities.iter().map(|(node, id)| ((*node).to_owned(), vec![listed("/v/pvc-1", *id)]));
            merge(vec![row.clone()], &all.collect()).into_iter().find(|row| row.node == "old").map(|row| row.state)
        };
        let separate = [("old", Some("1")), ("new", Some("2"))];
        assert_eq!(on_old_node(&row, &separate).unwrap(), "Leftover");
        assert_eq!(on_old_node(&VolumeRow { is_shared: true, ..row.clone() }, &separate), None);
        assert_eq!(on_old_node(&row, &[("old", Some("1")), ("new", Some("1"))]), None);
        assert_eq!(on_old_node(&row, &[("old", None), ("new", Some("1"))]).unwrap(), "Possibly shared");
        assert_eq!(on_old_node(&row, &[("old", Some("1"))]).unwrap(), "Possibly shared");
        assert!(!in_use_message(Relation::Unknown, &row).contains("delete"));
    }

    #[test]
    fn a_moved_directory_is_not_a_leftover() {
        let volume = Some("pvc-1".to_owned());
        let row = VolumeRow { node: "n1".into(), folder: "/old/pvc-1".into(), volume, ..VolumeRow::default() };

        for (old_identity, expected) in [(None, "Moved"), (Some("1"), "Moved"), (Some("2"), "Leftover")] {
            let mut found = vec![listed("/new/pvc-1", Some("1"))];
            found.extend(old_identity.map(|identity| listed("/old/pvc-1", Some(identity))));

            let rows = merge(vec![row.clone()], &BTreeMap::from([("n1".to_owned(), found)]));
            assert!(rows.iter().any(|row| row.state == expected), "{old_identity:?}");
        }
    }

    #[test]
    fn a_name_from_a_path_pattern_does_not_identify_a_volume() {
        let volume = Some("pvc-1".to_owned());
        let row = VolumeRow { node: "n1".into(), folder: "/old/shop/pvc-data".into(), volume, ..VolumeRow::default() };

        for (path, expected) in [("/new/shop/pvc-data", "Moved"), ("/old/blog/pvc-data", "Leftover")] {
            let rows = merge(vec![row.clone()], &BTreeMap::from([("n1".to_owned(), vec![listed(path, None)])]));
            assert!(rows.iter().any(|row| row.state == expected), "{path}");
        }
    }

    #[test]
    fn directory_without_an_object_is_a_leftover() {
        let volume = json!({"metadata": {"name": "pvc-1", "labels": {NODE: "n1"}}, "status": {"phase": "Bound"},
            "spec": {"local": {"path": "/v/pvc-1_a_b"}, "capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "a", "name": "b"}}});
        let volume: PersistentVolume = serde_json::from_value(volume).unwrap();
        let kept = |path: &str| listed(path, None);
        let folders = BTreeMap::from([("n1".to_owned(), vec![kept("/v/pvc-0_a_b"), kept("/v/pvc-1_a_b")])]);
        let rows = merge(of_volume(&volume).into_iter().collect(), &folders);
        let states: Vec<_> = rows.iter().map(|row| (row.state.as_str(), row.owner.as_deref())).collect();
        assert_eq!(states, [("Leftover", None), ("Bound", Some("a/b"))]);
        assert_eq!(in_use_message(Relation::Same, &rows[1]), "it has the current data of a/b (pvc-1)");
        assert!(table(&rows).lines().count() == 3 && rows.iter().all(|row| row.used_bytes == Some(2_000_000)));
    }

    #[test]
    fn snapshot_size_is_formatted_like_a_pvc_size() {
        let content = json!({"metadata": {"name": "s", "annotations": {NODE: "n1", DIRECTORY: "/v/s"}},
            "status": {"readyToUse": true, "restoreSize": 104_857_600}});
        let content: VolumeSnapshotContent = serde_json::from_value(content).unwrap();
        assert_eq!(of_snapshot(&content, &[]).unwrap().size.as_deref(), Some("100Mi"));
    }

    #[test]
    fn retained_volume_has_no_owner_even_if_the_name_is_reused() {
        let owner = json!({"namespace": "a", "name": "s", "uid": "1"});
        let meta = json!({"name": "c", "annotations": {NODE: "n1", DIRECTORY: "/v/s"}});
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
        assert!(in_use_message(Relation::Same, &row).ends_with("delete pvc-1 first"));
    }

    #[test]
    fn finds_directories_in_provisioner_config() {
        let mut found = BTreeSet::new();
        let config =
            json!({"nodePathMap": [{"node": "n", "paths": ["/a", {"path": "/b"}]}], "sharedFileSystemPath": "/c"});
        paths(&config, &mut found);
        assert_eq!(found, BTreeSet::from(["/a", "/b", "/c"].map(PathBuf::from)));
        assert_eq!(node_volumes_path("n", [Path::new("/a b")]), "/api/v1/nodes/n/proxy/volumes?folder=%2Fa+b");
    }

    #[test]
    fn a_directory_that_has_existed_is_missing() {
        let directories = BTreeMap::from([("n1".to_owned(), Vec::new())]);
        for (was_created, expected) in [(false, "Bound, no data yet"), (true, "Bound, data missing")] {
            let row = VolumeRow { node: "n1".into(), state: "Bound".into(), was_created, ..VolumeRow::default() };

            assert_eq!(merge(vec![row], &directories)[0].state, expected);
        }
    }
}
