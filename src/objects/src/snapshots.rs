//! Volume snapshot API types (`snapshot.storage.k8s.io/v1`), limited to the fields that rk uses.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::custom_resources::custom_resources;

pub const GROUP: &str = "snapshot.storage.k8s.io";
pub const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
/// Finalizer on a VolumeSnapshotContent while its VolumeSnapshot exists or the CSI sidecar has not cleaned up the data.
pub const HOLDS_CONTENT: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";

/// A user's request for a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeSnapshot {
    pub metadata: ObjectMeta,
    pub spec: SnapshotSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<SnapshotStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotSpec {
    pub source: SnapshotSource,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_snapshot_class_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotSource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent_volume_claim_name: Option<String>,
    /// A pre-provisioned snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_snapshot_content_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bound_volume_snapshot_content_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_to_use: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creation_time: Option<String>,
    /// A quantity: text or a number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_size: Option<Value>,
    /// The group snapshot that this snapshot is part of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_group_snapshot_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<SnapshotError>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotError {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<String>,
}

/// The snapshot in the storage system.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeSnapshotContent {
    pub api_version: String,
    pub kind: String,
    pub metadata: ObjectMeta,
    pub spec: ContentSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<ContentStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentSpec {
    pub deletion_policy: String,
    pub driver: String,
    pub source: ContentSource,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_volume_mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_snapshot_class_name: Option<String>,
    pub volume_snapshot_ref: SnapshotRef,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentSource {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume_handle: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_handle: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SnapshotRef {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    pub name: String,
    pub namespace: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ContentStatus {
    /// Nanoseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub creation_time: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_to_use: Option<bool>,
    /// Minimum size in bytes of a restored volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_size: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot_handle: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<SnapshotError>,
}

/// The driver and parameters with which snapshots are taken.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeSnapshotClass {
    pub metadata: ObjectMeta,
    pub driver: String,
    pub deletion_policy: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parameters: Option<BTreeMap<String, String>>,
}

impl VolumeSnapshotContent {
    /// Whether the content is bound to this snapshot. A snapshot alone could name another user's content.
    pub fn is_of(&self, snapshot: &VolumeSnapshot) -> bool {
        let (owner, meta) = (&self.spec.volume_snapshot_ref, &snapshot.metadata);
        let uid = owner.uid.as_deref().filter(|uid| !uid.is_empty());
        meta.name.as_deref() == Some(owner.name.as_str())
            && meta.namespace.as_deref() == Some(owner.namespace.as_str())
            && uid.is_none_or(|uid| meta.uid.as_deref() == Some(uid))
    }
}

custom_resources! {
    "snapshot.storage.k8s.io":
    VolumeSnapshot, "v1", "volumesnapshots", NamespaceResourceScope;
    VolumeSnapshotContent, "v1", "volumesnapshotcontents", ClusterResourceScope;
    VolumeSnapshotClass, "v1", "volumesnapshotclasses", ClusterResourceScope;
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::Resource as _;
    use serde_json::json;

    #[test]
    fn content_belongs_to_the_referenced_snapshot() {
        let content = |uid: Option<&str>| -> VolumeSnapshotContent {
            let owner = json!({"namespace": "a", "name": "s", "uid": uid});
            serde_json::from_value(json!({"spec": {"volumeSnapshotRef": owner}})).unwrap()
        };
        let snapshot = |namespace: &str, uid: &str| -> VolumeSnapshot {
            serde_json::from_value(json!({"metadata": {"namespace": namespace, "name": "s", "uid": uid}})).unwrap()
        };
        assert!(content(None).is_of(&snapshot("a", "u")) && content(Some("u")).is_of(&snapshot("a", "u")));
        assert!(!content(None).is_of(&snapshot("b", "u")) && !content(Some("u")).is_of(&snapshot("a", "v")));
    }

    #[test]
    fn content_serializes_as_the_crd_specifies() {
        let content = VolumeSnapshotContent {
            api_version: API_VERSION.into(),
            kind: VolumeSnapshotContent::KIND.into(),
            spec: ContentSpec {
                deletion_policy: "Delete".into(),
                driver: "d".into(),
                source: ContentSource { volume_handle: Some("v".into()), snapshot_handle: None },
                volume_snapshot_ref: SnapshotRef { name: "s".into(), namespace: "n".into(), ..SnapshotRef::default() },
                ..ContentSpec::default()
            },
            ..VolumeSnapshotContent::default()
        };
        let expected = json!({"apiVersion": API_VERSION, "kind": "VolumeSnapshotContent", "metadata": {}, "spec": {
            "deletionPolicy": "Delete", "driver": "d", "source": {"volumeHandle": "v"},
            "volumeSnapshotRef": {"name": "s", "namespace": "n"}}});
        assert_eq!(serde_json::to_value(content).unwrap(), expected);
    }
}
