//! Which drivers this node has, and by which names they know it: the node's `CSINode`, its topology labels, and the annotation that
//! older drivers look at.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::{Api, chain, retry_on_conflict};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver, CSINodeSpec, VolumeNodeResources};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams};
use objects::names;
use serde_json::json;
use tokio::time::sleep;

use super::Csi;
use super::driver::Driver;
use super::wire::NodeInfo;
use crate::plugins::wire::PluginInfo;

const NODE_IDS: &str = "csi.volume.kubernetes.io/nodeid";
const MAX_NAME: usize = 63;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// What happens to the list of drivers.
#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    Nothing,
    Install(&'a CSINodeDriver),
    Remove(&'a str),
}

impl Csi {
    /// Sees to it that the node has its `CSINode`, by which schedulers know that it can have drivers. Tries until it works.
    pub(crate) async fn announce_node(self: Arc<Self>) {
        self.persist(Change::Nothing).await;
    }

    /// Takes up a driver that registered by `socket`. An error is for the driver to read.
    pub(crate) async fn welcome(&self, info: &PluginInfo, endpoint: PathBuf, socket: &Path) -> Result<(), String> {
        let name = &info.name;
        check(name, &info.supported_versions)?;
        let met = Driver::meet(name, endpoint, socket.to_owned()).await;
        let (driver, said) = met.map_err(|error| chain(&error))?;
        let entry = entry(name, &said)?;
        // Those who take drivers away look here first.
        self.drivers.send_modify(|all| drop(all.insert(name.clone(), driver)));
        let labels = said.accessible_topology.unwrap_or_default().segments;
        let told = match self.label(name, Some(&said.node_id), &labels).await {
            Ok(()) => self.edit(Change::Install(&entry)).await.map_err(|error| chain(&error)),
            refused => refused,
        };
        if let Err(error) = told {
            self.drivers.send_modify(|all| drop(all.remove(name)));
            return Err(format!("error updating CSINode object with CSI driver node info: {error}"));
        }
        tracing::info!(driver = %name, node = %said.node_id, "storage driver registers");
        Ok(())
    }

    /// The socket is gone, and with it the driver that registered by it.
    pub(crate) fn withdraw(self: &Arc<Self>, socket: &Path) {
        let gone: Vec<String> = {
            let drivers = self.drivers.borrow();
            drivers.values().filter(|driver| driver.registered_by == socket).map(|driver| driver.name.clone()).collect()
        };
        for name in gone {
            tracing::info!(driver = %name, "storage driver is gone");
            self.drivers.send_modify(|all| drop(all.remove(&name)));
            let csi = self.clone();
            tokio::spawn(async move { csi.uninstall(&name).await });
        }
    }

    async fn uninstall(&self, name: &str) {
        self.persist(Change::Remove(name)).await;
        if self.known(name).is_none()
            && let Err(error) = self.label(name, None, &BTreeMap::new()).await
        {
            tracing::debug!(driver = name, error, "the node keeps a driver's annotation");
        }
    }

    async fn persist(&self, change: Change<'_>) {
        let mut pause = Duration::from_millis(100);
        while let Err(error) = self.edit(change).await {
            tracing::debug!(error = %chain(&error), "cannot say which storage drivers the node has yet");
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    pub(super) async fn edit(&self, change: Change<'_>) -> kube::Result<()> {
        let _alone = self.node_info.lock().await;
        retry_on_conflict(|| self.try_edit(change)).await
    }

    /// Changes the list of drivers in the node's `CSINode`, which is made if need be.
    async fn try_edit(&self, change: Change<'_>) -> kube::Result<()> {
        let name = self.node_name.as_str();
        let nodes: Api<Node> = Api::all(self.client.clone());
        let objects: Api<CSINode> = Api::all(self.client.clone());
        let uid = nodes.get(name).await?.metadata.uid.unwrap_or_default();
        let mut found = objects.get_opt(name).await?;
        let owned = |object: &CSINode| object.metadata.owner_references.iter().flatten().any(|owner| owner.uid == uid);
        if found.as_ref().is_some_and(|object| !owned(object)) {
            // That of a former node of this name.
            objects.delete(name, &DeleteParams::default()).await?;
            found = None;
        }
        let fresh = found.is_none();
        let mut object = found.unwrap_or_else(|| new(name, &uid));
        let before = object.spec.drivers.clone();
        match change {
            Change::Install(entry) => {
                if !fresh {
                    object = make_way(&objects, object, entry).await?;
                }
                install(&mut object.spec.drivers, entry);
            }
            // One that is back stays.
            Change::Remove(driver) if self.known(driver).is_none() => {
                object.spec.drivers.retain(|entry| entry.name != driver);
            }
            Change::Remove(_) | Change::Nothing => {}
        }
        if fresh {
            objects.create(&PostParams::default(), &object).await?;
        } else if object.spec.drivers != before {
            objects.replace(name, &PostParams::default(), &object).await?;
        }
        Ok(())
    }

    /// Tells the node's labels and the annotation of the driver's name for it; without a name, only that one goes.
    async fn label(&self, driver: &str, id: Option<&str>, labels: &BTreeMap<String, String>) -> Result<(), String> {
        let _alone = self.node_info.lock().await;
        let api: Api<Node> = Api::all(self.client.clone());
        let node = api.get(&self.node_name).await.map_err(|error| chain(&error))?;
        let known = node.metadata.labels.unwrap_or_default();
        for (key, value) in labels {
            if let Some(other) = known.get(key).filter(|other| *other != value) {
                return Err(format!(
                    "detected topology value collision: driver reported {key:?}:{value:?} but existing label is \
                     {key:?}:{other:?}"
                ));
            }
        }
        let annotation = node.metadata.annotations.as_ref().and_then(|all| all.get(NODE_IDS));
        let ids = node_ids(annotation.map(String::as_str), driver, id);
        if ids.as_ref() == annotation && labels.keys().all(|key| known.contains_key(key)) {
            return Ok(());
        }
        let patch = json!({"metadata": {"labels": labels, "annotations": {NODE_IDS: ids}}});
        let patched = api.patch(&self.node_name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).map_err(|error| chain(&error))
    }
}

/// Whether a driver may be called that, and speaks a version that rk does. The wording is the kubelet's.
fn check(name: &str, versions: &[String]) -> Result<(), String> {
    if name.len() > MAX_NAME || !names::dns1123_subdomain(&name.to_lowercase()).is_empty() {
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

fn new(name: &str, uid: &str) -> CSINode {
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

pub(super) fn entry(name: &str, said: &NodeInfo) -> Result<CSINodeDriver, String> {
    if said.node_id.is_empty() {
        return Err("error adding CSI driver node info: driverNodeID must not be empty".to_owned());
    }
    let most = i32::try_from(said.max_volumes_per_node).unwrap_or(i32::MAX);
    let topology = said.accessible_topology.as_ref().map(|topology| topology.segments.keys().cloned().collect());
    Ok(CSINodeDriver {
        name: name.to_owned(),
        node_id: said.node_id.clone(),
        topology_keys: topology.filter(|keys: &Vec<String>| !keys.is_empty()),
        allocatable: (most > 0).then_some(VolumeNodeResources { count: Some(most) }),
    })
}

/// What a driver said of itself does not change in a `CSINode`: where it says something else now, its former entry goes first.
async fn make_way(objects: &Api<CSINode>, mut object: CSINode, entry: &CSINodeDriver) -> kube::Result<CSINode> {
    let says_otherwise =
        |former: &CSINodeDriver| (&former.node_id, &former.topology_keys) != (&entry.node_id, &entry.topology_keys);
    if !object.spec.drivers.iter().any(|former| former.name == entry.name && says_otherwise(former)) {
        return Ok(object);
    }
    object.spec.drivers.retain(|former| former.name != entry.name);
    let name = object.metadata.name.clone().unwrap_or_default();
    objects.replace(&name, &PostParams::default(), &object).await
}

fn install(drivers: &mut Vec<CSINodeDriver>, entry: &CSINodeDriver) {
    match drivers.iter_mut().find(|driver| driver.name == entry.name) {
        Some(former) => former.clone_from(entry),
        None => drivers.push(entry.clone()),
    }
}

/// The annotation with the driver's name for the node, or without it; `None` when nothing is left.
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
    use super::super::wire::Topology;
    use super::*;

    #[test]
    fn drivers_are_checked_before_they_are_taken_up() {
        let versions = |all: &[&str]| all.iter().map(|version| (*version).to_owned()).collect::<Vec<_>>();
        check("hostpath.csi.k8s.io", &versions(&["0.3.0", "1.0.0"])).unwrap();
        assert!(check("..", &versions(&["1.0.0"])).unwrap_err().contains("the name is invalid"));
        assert!(check("a/b", &versions(&["1.0.0"])).is_err());
        assert!(check("d", &versions(&["0.3.0"])).unwrap_err().contains("are supported"));
        assert!(check("d", &[]).unwrap_err().contains("empty list"));
    }

    #[test]
    fn the_nodes_entry_says_where_it_is_and_how_many_volumes_it_takes() {
        let segments = BTreeMap::from([("zone".to_owned(), "a".to_owned())]);
        let said = NodeInfo {
            node_id: "id".into(),
            max_volumes_per_node: i64::MAX,
            accessible_topology: Some(Topology { segments }),
        };
        let mut drivers = vec![entry("d", &NodeInfo { node_id: "old".into(), ..NodeInfo::default() }).unwrap()];
        assert_eq!((&drivers[0].allocatable, &drivers[0].topology_keys), (&None, &None));
        install(&mut drivers, &entry("d", &said).unwrap());
        assert_eq!((drivers.len(), drivers[0].node_id.as_str()), (1, "id"));
        assert_eq!(drivers[0].topology_keys.as_deref(), Some(&["zone".to_owned()][..]));
        assert_eq!(drivers[0].allocatable.as_ref().unwrap().count, Some(i32::MAX));
        assert!(entry("d", &NodeInfo::default()).is_err());
    }

    #[test]
    fn the_annotation_goes_with_its_last_driver() {
        let one = node_ids(None, "a", Some("1")).unwrap();
        let two = node_ids(Some(&one), "b", Some("2")).unwrap();
        assert_eq!(two, r#"{"a":"1","b":"2"}"#);
        assert_eq!(node_ids(Some(&two), "b", None), Some(one.clone()));
        assert_eq!(node_ids(Some(&one), "a", None), None);
    }
}
