//! Builds the PV for a PVC, its StorageClass and the selected node. No I/O.

use std::collections::BTreeMap;
use std::path::Path;

use k8s_openapi::api::core::v1::{
    HostPathVolumeSource, LocalVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm,
    ObjectReference, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec,
    VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::local_volumes::{
    FINALIZER, NODE, PROVISIONED_BY, PROVISIONER, RESTORED, SOURCE, may_remove, non_empty_value,
};
use objects::quantity::Quantity;
use objects::shared_volumes::EXPORTED;

use super::node_paths::{LocalPathConfig, PathQuery, VolumeLocation};
use super::path_pattern;

const HOSTNAME: &str = "kubernetes.io/hostname";
/// Maximum bytes of a directory name. Filesystems allow 255, and the temporary name during population is longer.
const MAX_DIR_NAME_BYTES: usize = 240;
/// The annotation that k3s's provisioner uses.
pub(super) const SELECTED_NODE: &str = "local.path.provisioner/selected-node";

/// Why provisioning failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProvisionError {
    #[error("{0}")]
    AnyNode(String),
    /// Provisioning may succeed on another node.
    #[error("{0}")]
    ThisNode(String),
}

impl From<String> for ProvisionError {
    fn from(text: String) -> Self {
        Self::AnyNode(text)
    }
}

/// The data source of a new volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DataSource {
    pub(super) dir: String,
    pub(super) node: String,
    pub(super) bytes: i64,
    /// A description for messages.
    pub(super) what: String,
}

pub(super) struct ProvisionRequest<'o> {
    pub(super) claim: &'o PersistentVolumeClaim,
    pub(super) class: &'o StorageClass,
    pub(super) node: Option<&'o Node>,
    /// The node that manages a shared-filesystem volume when no node was selected.
    pub(super) managing_node: Option<String>,
    pub(super) node_paths: &'o LocalPathConfig,
    /// The volume directory if `node_paths` names none.
    pub(super) default: &'o str,
    pub(super) allocated_bytes: &'o dyn Fn(&str) -> i64,
    pub(super) origin: Option<DataSource>,
}

/// The storage size that a PVC requests.
pub(super) fn requested(claim: &PersistentVolumeClaim) -> Option<&Wire> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get("storage")
}

/// Bytes of the disk that holds a node's own data.
pub(super) fn disk_of(node: &Node) -> Option<i64> {
    node.status.as_ref()?.capacity.as_ref()?.get("ephemeral-storage").map(|size| Quantity::of(size).value())
}

impl ProvisionRequest<'_> {
    pub(super) fn volume(&self) -> Result<PersistentVolume, ProvisionError> {
        let spec = self.claim.spec.clone().unwrap_or_default();
        let size = requested(self.claim).cloned().ok_or_else(|| "the PVC has no storage request".to_owned())?;
        let (bytes, node) = (Quantity::of(&size).value(), self.node.and_then(|node| node.metadata.name.as_deref()));
        let parameters = self.class.parameters.clone().unwrap_or_default();
        let class = self.class.metadata.name.as_deref().unwrap_or_default();
        let query = PathQuery { class, parameters: &parameters, node, bytes, allocated_bytes: self.allocated_bytes };
        let location = self.node_paths.choose(&query, self.default);
        let location =
            location.map_err(|why| if node.is_none() { self.missing_source_node().unwrap_or(why) } else { why })?;
        // All nodes already reach a shared file system.
        let is_exported = wants_export(&parameters)? && !location.shared;
        let is_on_all_nodes = is_exported || location.shared;
        supported(&spec, &location, is_on_all_nodes)?;
        self.check_disk_size(bytes, &location)?;
        self.check_source(bytes, &location)?;
        let name = format!("pvc-{}", self.claim.metadata.uid.as_deref().unwrap_or_default());
        let path = format!("{}/{}", location.dir, self.dir_name(&name, &parameters)?);
        self.check_removable(&path)?;
        let mut annotations = BTreeMap::from([(PROVISIONED_BY.to_owned(), PROVISIONER.to_owned())]);
        annotations.insert(SELECTED_NODE.to_owned(), node.unwrap_or_default().to_owned());
        annotations.extend(self.origin.as_ref().map(|origin| (SOURCE.to_owned(), origin.dir.clone())));
        if non_empty_value(&self.claim.metadata, RESTORED).is_some() {
            annotations.insert(RESTORED.to_owned(), "true".to_owned());
        }
        if is_exported {
            annotations.insert(EXPORTED.to_owned(), "true".to_owned());
        }
        let (local, host_path) = self.source(path, is_on_all_nodes);
        let keeper = node.map(str::to_owned).or_else(|| self.managing_node.clone());
        Ok(PersistentVolume {
            metadata: ObjectMeta {
                name: Some(name),
                labels: keeper.map(|keeper| BTreeMap::from([(NODE.to_owned(), keeper)])),
                annotations: Some(annotations),
                finalizers: Some(vec![FINALIZER.to_owned()]),
                ..ObjectMeta::default()
            },
            spec: Some(PersistentVolumeSpec {
                access_modes: spec.access_modes,
                capacity: Some(BTreeMap::from([("storage".to_owned(), size)])),
                claim_ref: Some(reference(self.claim)),
                local,
                host_path,
                node_affinity: self.node.filter(|_| !is_on_all_nodes).map(affinity),
                persistent_volume_reclaim_policy: self
                    .class
                    .reclaim_policy
                    .clone()
                    .or_else(|| Some("Delete".to_owned())),
                storage_class_name: Some(class.to_owned()),
                volume_mode: Some("Filesystem".to_owned()),
                ..PersistentVolumeSpec::default()
            }),
            status: None,
        })
    }

    /// If the node refused to remove the directory, the volume could never be deleted.
    fn check_removable(&self, path: &str) -> Result<(), ProvisionError> {
        if self.class.reclaim_policy.as_deref() == Some("Retain") || may_remove(Path::new(path)) {
            return Ok(());
        }
        Err(ProvisionError::AnyNode(format!(
            "{path} is in a system or user directory, where rk removes only volumes that it named itself: \
             choose another volume directory, or a StorageClass without pathPattern"
        )))
    }

    /// Checks only the default directory. Others may be on other disks, which the node checks when it creates the
    /// volume.
    fn check_disk_size(&self, bytes: i64, location: &VolumeLocation) -> Result<(), ProvisionError> {
        let disk = self.node.filter(|_| location.dir == self.default.trim_end_matches('/')).and_then(disk_of);
        match disk.filter(|disk| *disk > 0 && bytes > *disk) {
            Some(disk) => {
                let node = self.node.and_then(|node| node.metadata.name.as_deref()).unwrap_or_default();
                let text = format!("the PVC requests {bytes} bytes, but the disk of node {node} has only {disk}");
                // A clone cannot be placed elsewhere, so rescheduling would loop forever.
                Err(if self.origin.is_some() { ProvisionError::AnyNode(text) } else { ProvisionError::ThisNode(text) })
            }
            None => Ok(()),
        }
    }

    fn check_source(&self, bytes: i64, location: &VolumeLocation) -> Result<(), ProvisionError> {
        let Some(origin) = &self.origin else { return Ok(()) };
        if bytes < origin.bytes {
            return Err(ProvisionError::AnyNode(format!(
                "requested volume size {bytes} is less than the size {} for the source {}",
                origin.bytes, origin.what
            )));
        }
        let node = self.node.and_then(|node| node.metadata.name.as_deref());
        if location.shared || node == Some(origin.node.as_str()) {
            return Ok(());
        }
        Err(ProvisionError::AnyNode(self.missing_source_node().unwrap_or_default()))
    }

    /// The error message if the node that holds the data source is not in the cluster.
    fn missing_source_node(&self) -> Option<String> {
        let DataSource { what, node, .. } = self.origin.as_ref()?;
        Some(format!("the data of {what} is on node {node}, which is not in the cluster"))
    }

    fn dir_name(&self, volume: &str, parameters: &BTreeMap<String, String>) -> Result<String, String> {
        let meta = &self.claim.metadata;
        let Some(pattern) = parameters.get("pathPattern") else {
            let (namespace, name) = (meta.namespace.as_deref(), meta.name.as_deref());
            let whole = format!("{volume}_{}_{}", namespace.unwrap_or_default(), name.unwrap_or_default());
            return Ok(whole.chars().take(MAX_DIR_NAME_BYTES).collect());
        };
        path_pattern::expand(pattern, volume, meta, path_pattern::is_unsafe_allowed(self.class))
    }

    /// A volume for all nodes uses `hostPath`, because a `local` volume requires node affinity.
    fn source(&self, path: String, shared: bool) -> (Option<LocalVolumeSource>, Option<HostPathVolumeSource>) {
        let kind = non_empty_value(&self.claim.metadata, "volumeType")
            .or_else(|| non_empty_value(&self.class.metadata, "defaultVolumeType"));
        if kind.is_some_and(|kind| kind.eq_ignore_ascii_case("local")) && !shared {
            return (Some(LocalVolumeSource { path, fs_type: None }), None);
        }
        (None, Some(HostPathVolumeSource { path, type_: Some("Directory".to_owned()) }))
    }
}

fn wants_export(parameters: &BTreeMap<String, String>) -> Result<bool, String> {
    match parameters.get("export").map(String::as_str) {
        None => Ok(false),
        Some("nfs") => Ok(true),
        Some(other) => Err(format!("the parameter export must be \"nfs\", not {other:?}")),
    }
}

fn supported(
    spec: &PersistentVolumeClaimSpec,
    location: &VolumeLocation,
    is_on_all_nodes: bool,
) -> Result<(), ProvisionError> {
    let refuse = |text: &str| Err(ProvisionError::AnyNode(text.to_owned()));
    let single = |mode: &String| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod");
    if spec.volume_mode.as_deref() == Some("Block") {
        return refuse("block volumes are not supported: volumeMode must be Filesystem");
    }
    if !location.shared && spec.selector.is_some() {
        return refuse("claim.Spec.Selector is not supported");
    }
    if !is_on_all_nodes && !spec.access_modes.iter().flatten().all(single) {
        return refuse(
            "NodePath only supports ReadWriteOnce and ReadWriteOncePod (1.22+) access modes: create the PVC with \
             storageClassName: shared",
        );
    }
    Ok(())
}

pub(super) fn reference(claim: &PersistentVolumeClaim) -> ObjectReference {
    let meta = &claim.metadata;
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

fn affinity(node: &Node) -> VolumeNodeAffinity {
    let name = node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).or(node.metadata.name.as_ref());
    let only = NodeSelectorRequirement {
        key: HOSTNAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(name.cloned().into_iter().collect()),
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![only]), match_fields: None };
    VolumeNodeAffinity { required: Some(NodeSelector { node_selector_terms: vec![term] }) }
}

/// The node of a volume that k3s's provisioner made.
pub(super) fn node_of(volume: &PersistentVolume) -> Option<String> {
    let noted = non_empty_value(&volume.metadata, NODE).or_else(|| non_empty_value(&volume.metadata, SELECTED_NODE));
    let affinity = || {
        let terms = &volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
        let mut wanted = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
        wanted.find(|wanted| wanted.key == HOSTNAME)?.values.as_ref()?.first().cloned()
    };
    noted.map(str::to_owned).or_else(affinity)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::json;

    pub(in crate::local_volumes) fn claim(size: &str) -> PersistentVolumeClaim {
        let meta = json!({"name": "data", "namespace": "shop", "uid": "u1"});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
    }

    pub(in crate::local_volumes) fn class() -> StorageClass {
        let meta = json!({"name": "local-path", "annotations": {"defaultVolumeType": "local"}});
        let class = json!({"metadata": meta, "provisioner": PROVISIONER, "reclaimPolicy": "Delete",
            "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true});
        serde_json::from_value(class).unwrap()
    }

    pub(in crate::local_volumes) fn node(name: &str) -> Node {
        let status = json!({"capacity": {"ephemeral-storage": "100Gi"}});
        let meta = json!({"name": name, "labels": {HOSTNAME: name}});
        serde_json::from_value(json!({"metadata": meta, "status": status})).unwrap()
    }

    fn make(
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        origin: Option<DataSource>,
    ) -> Result<PersistentVolume, ProvisionError> {
        let (node, places) = (node("edge-1"), LocalPathConfig::default());
        let order = ProvisionRequest {
            claim,
            class,
            node: Some(&node),
            managing_node: None,
            node_paths: &places,
            default: "/v",
            allocated_bytes: &|_| 0,
            origin,
        };
        order.volume()
    }

    #[test]
    fn volume_matches_k3s_and_has_node_affinity() {
        let volume = make(&claim("1Gi"), &class(), None).unwrap();
        assert_eq!(objects::local_volumes::path(&volume), Some("/v/pvc-u1_shop_data"));
        assert_eq!((node_of(&volume).as_deref(), volume.metadata.name.as_deref()), (Some("edge-1"), Some("pvc-u1")));
        let spec = volume.spec.unwrap();
        assert!(spec.local.is_some() && spec.node_affinity.is_some());
        assert_eq!(spec.claim_ref.unwrap().uid.as_deref(), Some("u1"));
    }

    #[test]
    fn truncates_long_directory_names() {
        let mut claim = claim("1Gi");
        claim.metadata.name = Some("n".repeat(253));
        let volume = make(&claim, &class(), None).unwrap();
        let directory = objects::local_volumes::path(&volume).unwrap().strip_prefix("/v/").unwrap();
        assert!(directory.starts_with("pvc-u1_shop_nnn") && directory.len() == MAX_DIR_NAME_BYTES);
    }

    #[test]
    fn rejects_unsupported_pvc_with_reason() {
        assert!(
            matches!(make(&claim("200Gi"), &class(), None), Err(ProvisionError::ThisNode(text)) if text.contains("edge-1"))
        );
        let mut many = claim("1Gi");
        many.spec.as_mut().unwrap().access_modes = Some(vec!["ReadWriteMany".to_owned()]);
        assert!(
            matches!(make(&many, &class(), None), Err(ProvisionError::AnyNode(text)) if text.contains("ReadWriteOnce"))
        );
    }

    #[test]
    fn a_volume_that_could_not_be_removed_is_refused() {
        let mut claim = claim("1Gi");
        claim.metadata.uid = Some("0b5c8a52-6d0e-4f7e-9a55-3f1f0a6f2c11".to_owned());
        let (node, node_paths) = (node("edge-1"), LocalPathConfig::default());
        let make = |class: &StorageClass| {
            let (node, default) = (Some(&node), "/root/demo/storage");
            let (claim, node_paths) = (&claim, &node_paths);
            ProvisionRequest {
                claim,
                class,
                node,
                managing_node: None,
                node_paths,
                default,
                allocated_bytes: &|_| 0,
                origin: None,
            }
            .volume()
        };
        let mut class = class();
        assert!(make(&class).is_ok(), "its name says whose it is");
        let pattern = "{{ .PVC.Namespace }}/{{ .PVC.Name }}".to_owned();
        class.parameters = Some(BTreeMap::from([("pathPattern".to_owned(), pattern)]));
        let refusal = make(&class).unwrap_err();
        assert!(refusal.to_string().contains("/root/demo/storage/shop/data"), "{refusal}");
        class.reclaim_policy = Some("Retain".to_owned());
        assert!(make(&class).is_ok(), "nobody removes it");
    }

    #[test]
    fn a_clone_is_as_large_as_its_source_and_on_the_same_node() {
        let origin = |node: &str| {
            let (dir, what) = ("/v/old".to_owned(), "snapshot s".to_owned());
            Some(DataSource { dir, node: node.to_owned(), bytes: 1 << 30, what })
        };
        let volume = make(&claim("1Gi"), &class(), origin("edge-1")).unwrap();
        assert_eq!(non_empty_value(&volume.metadata, SOURCE), Some("/v/old"));
        assert!(matches!(make(&claim("1Mi"), &class(), origin("edge-1")), Err(ProvisionError::AnyNode(_))));
        assert!(matches!(make(&claim("1Gi"), &class(), origin("edge-2")), Err(ProvisionError::AnyNode(_))));
        let large = make(&claim("200Gi"), &class(), origin("edge-1"));
        assert!(matches!(large, Err(ProvisionError::AnyNode(_))), "no other node will do: {large:?}");
        let (claim, class, node_paths) = (claim("1Gi"), class(), LocalPathConfig::default());
        let (origin, default, allocated_bytes) = (origin("edge-2"), "/v", &|_: &str| 0);
        let (claim, class, node_paths) = (&claim, &class, &node_paths);
        let lost = ProvisionRequest {
            claim,
            class,
            node: None,
            managing_node: None,
            node_paths,
            default,
            allocated_bytes,
            origin,
        }
        .volume();
        assert!(lost.unwrap_err().to_string().contains("on node edge-2, which is not in the cluster"));
    }
}
