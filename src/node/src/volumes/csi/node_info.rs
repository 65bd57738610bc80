//! Publishes this node's CSI drivers and their node IDs: the `CSINode` object, the topology labels, and the annotation
//! that older drivers read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, format_error, retry_on_conflict};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use objects::names;
use serde_json::json;

use super::CsiManager;
use super::driver::DriverClient;
use super::proto::NodeInfo;
use crate::plugin_watcher::proto::PluginInfo;

const NODE_ID_ANNOTATION: &str = "csi.volume.kubernetes.io/nodeid";
const MAX_DRIVER_NAME_LEN: usize = 63;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A change to the list of drivers.
#[derive(Clone, Copy)]
pub(super) enum DriverChange<'a> {
    Nothing,
    Install(&'a CSINodeDriver),
    Remove(&'a str),
}

impl CsiManager {
    /// Creates the node's `CSINode`, from which the scheduler knows that it supports CSI. Retries until it succeeds.
    pub(crate) async fn ensure_csi_node(self: Arc<Self>) {
        self.edit_with_retry(DriverChange::Nothing).await;
    }

    /// Adds a driver that registered through `socket`. An error is sent back to the driver.
    pub(crate) async fn register_driver(
        &self,
        info: &PluginInfo,
        endpoint: PathBuf,
        socket: &Path,
    ) -> Result<(), String> {
        let name = &info.name;
        validate_driver(name, &info.supported_versions)?;
        let met = DriverClient::connect(name, endpoint, socket.to_owned()).await;
        let (driver, node_info) = met.map_err(|error| format_error(&error))?;
        let entry = entry(name, &node_info)?;
        // Add it first, because a concurrent removal checks this map.
        self.drivers.send_modify(|all| drop(all.insert(name.clone(), driver)));
        let labels = node_info.accessible_topology.unwrap_or_default().segments;
        let result = match self.label(name, Some(&node_info.node_id), &labels).await {
            Ok(()) => self.edit(DriverChange::Install(&entry)).await.map_err(|error| format_error(&error)),
            refused => refused,
        };
        if let Err(error) = result {
            self.drivers.send_modify(|all| drop(all.remove(name)));
            return Err(format!("error updating CSINode object with CSI driver node info: {error}"));
        }
        tracing::info!(driver = %name, node = %node_info.node_id, "registered CSI driver");
        Ok(())
    }

    /// Removes the driver whose registration socket was deleted.
    pub(crate) fn unregister_driver(self: &Arc<Self>, socket: &Path) {
        let gone: Vec<String> = {
            let drivers = self.drivers.borrow();
            drivers
                .values()
                .filter(|driver| driver.registration_socket == socket)
                .map(|driver| driver.name.clone())
                .collect()
        };
        for name in gone {
            tracing::info!(driver = %name, "unregistered CSI driver");
            self.drivers.send_modify(|all| drop(all.remove(&name)));
            let csi = self.clone();
            tokio::spawn(async move { csi.uninstall(&name).await });
        }
    }

    async fn uninstall(&self, name: &str) {
        self.edit_with_retry(DriverChange::Remove(name)).await;
        if self.driver(name).is_none()
            && let Err(error) = self.label(name, None, &BTreeMap::new()).await
        {
            tracing::debug!(driver = name, error, "cannot remove the CSI driver's node ID annotation");
        }
    }

    async fn edit_with_retry(&self, change: DriverChange<'_>) {
        let mut backoff = Backoff::without_jitter(Duration::from_millis(100), MAX_RETRY_DELAY);
        while let Err(error) = self.edit(change).await {
            tracing::debug!(error = %format_error(&error), "cannot update the CSINode object; retrying");
            backoff.sleep().await;
        }
    }

    pub(super) async fn edit(&self, change: DriverChange<'_>) -> kube::Result<()> {
        let _guard = self.node_info.lock().await;
        retry_on_conflict(|| self.try_edit(change)).await
    }

    /// Changes the list of drivers in the node's `CSINode`, creating it if needed.
    async fn try_edit(&self, change: DriverChange<'_>) -> kube::Result<()> {
        let name = self.node_name.as_str();
        let nodes: Api<Node> = Api::all(self.client.clone());
        let objects: Api<CSINode> = Api::all(self.client.clone());
        let uid = nodes.get(name).await?.metadata.uid.unwrap_or_default();
        let mut found = objects.get_opt(name).await?;
        let owned = |object: &CSINode| object.metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid);
        if found.as_ref().is_some_and(|object| !owned(object)) {
            // It belongs to a previous Node of the same name.
            objects.delete(name, &DeleteParams::default()).await?;
            found = None;
        }
        let fresh = found.is_none();
        let mut object = found.unwrap_or_else(|| new_csi_node(name, &uid));
        let before = object.spec.drivers.clone();
        match change {
            DriverChange::Install(entry) => {
                if !fresh {
                    object = remove_conflicting_entry(&objects, object, entry).await?;
                }
                install(&mut object.spec.drivers, entry);
            }
            // Keep a driver that has registered again.
            DriverChange::Remove(driver) if self.driver(driver).is_none() => {
                object.spec.drivers.retain(|entry| entry.name != driver);
            }
            DriverChange::Remove(_) | DriverChange::Nothing => {}
        }
        if fresh {
            objects.create(&PostParams::default(), &object).await?;
        } else if object.spec.drivers != before {
            objects.replace(name, &PostParams::default(), &object).await?;
        }
        Ok(())
    }

    /// Sets the node's topology labels and the driver's node ID annotation. Without an ID, it only removes the
    /// annotation entry.
    async fn label(&self, driver: &str, id: Option<&str>, labels: &BTreeMap<String, String>) -> Result<(), String> {
        let _guard = self.node_info.lock().await;
        let api: Api<Node> = Api::all(self.client.clone());
        let node = api.get(&self.node_name).await.map_err(|error| format_error(&error))?;
        let known = node.metadata.labels.unwrap_or_default();
        for (key, value) in labels {
            if let Some(other) = known.get(key).filter(|other| *other != value) {
                return Err(format!(
                    "detected topology value collision: driver reported {key:?}:{value:?} but existing label is \
                     {key:?}:{other:?}"
                ));
            }
        }
        let annotation = node.metadata.annotations.as_ref().and_then(|all| all.get(NODE_ID_ANNOTATION));
        let ids = node_ids(annotation.map(String::as_str), driver, id);
        if ids.as_ref() == annotation && labels.keys().all(|key| known.contains_key(key)) {
            return Ok(());
        }
        let patch = json!({"metadata": {"labels": labels, "annotations": {NODE_ID_ANNOTATION: ids}}});
        let patched = api.patch(&self.node_name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).map_err(|error| format_error(&error))
    }
}

/// Validates the driver's name and versions. The messages are the kubelet's.
fn validate_driver(name: &str, versions: &[String]) -> Result<(), String> {
    if name.len() > MAX_DRIVER_NAME_LEN || !names::dns1123_subdomain(&name.to_lowercase()).is_empty() {
        return Err(format!("validation failed for CSI Driver {name:?}: the name is invalid"));
    }
    if versions.is_empty() {
        return Err(format!(
            "kubernetes.io/csi: RegisterPlugin for CSI driver {name:?} failed. Plugin returned an empty list for \
             supported versions"
        ));
    }
    if !versions.iter().any(|version| version.trim_start_matches('v').split('.').next() == Some("1")) {
        return Err(format!(
            "kubernetes.io/csi: RegisterPlugin for CSI driver {name:?} failed. None of the versions specified \
             {versions:?} are supported"
        ));
    }
    Ok(())
}

fn new_csi_node(name: &str, uid: &str) -> CSINode {
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.to_owned(),
        uid: uid.to_owned(),
        ..OwnerReference::default()
    };
    CSINode {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: CSINodeSpec { drivers: Vec::new() },
        status: None,
    }
}

pub(super) fn entry(name: &str, node_info: &NodeInfo) -> Result<CSINodeDriver, String> {
    if node_info.node_id.is_empty() {
        return Err("error adding CSI driver node info: driverNodeID must not be empty".to_owned());
    }
    let max_volumes = i32::try_from(node_info.max_volumes_per_node).unwrap_or(i32::MAX);
    let topology = node_info.accessible_topology.as_ref().map(|topology| topology.segments.keys().cloned().collect());
    Ok(CSINodeDriver {
        name: name.to_owned(),
        node_id: node_info.node_id.clone(),
        topology_keys: topology.filter(|keys: &Vec<String>| !keys.is_empty()),
        allocatable: (max_volumes > 0).then_some(VolumeNodeResources { count: Some(max_volumes) }),
    })
}

/// A `CSINode` entry's node ID and topology keys are immutable, so a changed entry must be removed first.
async fn remove_conflicting_entry(
    objects: &Api<CSINode>,
    mut object: CSINode,
    entry: &CSINodeDriver,
) -> kube::Result<CSINode> {
    let conflicts = |existing: &CSINodeDriver| {
        (&existing.node_id, &existing.topology_keys) != (&entry.node_id, &entry.topology_keys)
    };
    if !object.spec.drivers.iter().any(|existing| existing.name == entry.name && conflicts(existing)) {
        return Ok(object);
    }
    object.spec.drivers.retain(|existing| existing.name != entry.name);
    let name = object.metadata.name.clone().unwrap_or_default();
    objects.replace(&name, &PostParams::default(), &object).await
}

fn install(drivers: &mut Vec<CSINodeDriver>, entry: &CSINodeDriver) {
    match drivers.iter_mut().find(|driver| driver.name == entry.name) {
        Some(existing) => existing.clone_from(entry),
        None => drivers.push(entry.clone()),
    }
}

/// The annotation with the driver's node ID added or removed. `None` if it would be empty.
fn node_ids(annotation: Option<&str>, driver: &str, id: Option<&str>) -> Option<String> {
    let mut all: BTreeMap<String, String> =
        annotation.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    match id {
        Some(id) => drop(all.insert(driver.to_owned(), id.to_owned())),
        None => drop(all.remove(driver)),
    }
    if all.is_empty() { None } else { serde_json::to_string(&all).ok() }
}

#[cfg(test)]
mod tests {
    use super::super::proto::Topology;
    use super::*;

    #[test]
    fn drivers_are_validated_before_registration() {
        let versions = |all: &[&str]| all.iter().map(|version| (*version).to_owned()).collect::<Vec<_>>();
        validate_driver("hostpath.csi.k8s.io", &versions(&["0.3.0", "1.0.0"])).unwrap();
        assert!(validate_driver("..", &versions(&["1.0.0"])).unwrap_err().contains("the name is invalid"));
        assert!(validate_driver("a/b", &versions(&["1.0.0"])).is_err());
        assert!(validate_driver("d", &versions(&["0.3.0"])).unwrap_err().contains("are supported"));
        assert!(validate_driver("d", &[]).unwrap_err().contains("empty list"));
    }

    #[test]
    fn csi_node_entry_has_topology_keys_and_attach_limit() {
        let segments = BTreeMap::from([("zone".to_owned(), "a".to_owned())]);
        let node_info = NodeInfo {
            node_id: "id".into(),
            max_volumes_per_node: i64::MAX,
            accessible_topology: Some(Topology { segments }),
        };
        let mut drivers = vec![entry("d", &NodeInfo { node_id: "old".into(), ..NodeInfo::default() }).unwrap()];
        assert_eq!((&drivers[0].allocatable, &drivers[0].topology_keys), (&None, &None));
        install(&mut drivers, &entry("d", &node_info).unwrap());
        assert_eq!((drivers.len(), drivers[0].node_id.as_str()), (1, "id"));
        assert_eq!(drivers[0].topology_keys.as_deref(), Some(&["zone".to_owned()][..]));
        assert_eq!(drivers[0].allocatable.as_ref().unwrap().count, Some(i32::MAX));
        assert!(entry("d", &NodeInfo::default()).is_err());
    }

    #[test]
    fn annotation_is_removed_with_its_last_driver() {
        let one = node_ids(None, "a", Some("1")).unwrap();
        let two = node_ids(Some(&one), "b", Some("2")).unwrap();
        assert_eq!(two, r#"{"a":"1","b":"2"}"#);
        assert_eq!(node_ids(Some(&two), "b", None), Some(one.clone()));
        assert_eq!(node_ids(Some(&one), "a", None), None);
    }
}
