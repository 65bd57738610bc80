//! Warnings about Nodes, and about volumes and classes that select nodes by deprecated labels.

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};

use super::addresses::canonical;
use super::pod::{renamed, term};
use super::{WarningList, is_annotated};
use crate::field::Path;
use crate::validation::text;

pub(crate) fn node(node: &Node) -> Vec<String> {
    let mut warnings = WarningList::default();
    let Some(spec) = &node.spec else { return warnings.0 };
    if spec.config_source.is_some() {
        warnings.push("spec.configSource: the feature is removed".to_owned());
    }
    if !text(spec.external_id.as_ref()).is_empty() {
        warnings.push("spec.externalID: this field is deprecated, and is unused by Kubernetes".to_owned());
    }
    let ranges = spec.pod_cidrs.iter().flatten().enumerate();
    warnings.extend(ranges.filter_map(|(n, range)| canonical(format_args!("spec.podCIDRs[{n}]"), range)));
    warnings.0
}

pub(crate) fn volume(volume: &PersistentVolume) -> Vec<String> {
    let mut warnings = WarningList::default();
    for (name, why) in [
        (
            "volume.beta.kubernetes.io/storage-class",
            "deprecated since v1.8; use \"storageClassName\" attribute instead",
        ),
        ("volume.beta.kubernetes.io/mount-options", "deprecated since v1.31; use \"mountOptions\" attribute instead"),
    ] {
        if is_annotated(&volume.metadata, name) {
            warnings.push(format!("metadata.annotations[{name}]: {why}"));
        }
    }
    let Some(spec) = &volume.spec else { return warnings.0 };
    if spec.persistent_volume_reclaim_policy.as_deref() == Some("Recycle") {
        let instead = "Instead, the recommended approach is to use dynamic provisioning.";
        warnings
            .push(format!("spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. {instead}"));
    }
    let path = Path::root("spec.nodeAffinity.required.nodeSelectorTerms");
    let required = spec.node_affinity.iter().filter_map(|affinity| affinity.required.as_ref());
    for (n, one) in required.flat_map(|selector| &selector.node_selector_terms).enumerate() {
        term(&mut warnings, &path.index(n), one);
    }
    let gone = [
        ("cephfs", spec.cephfs.is_some(), "deprecated in v1.28, non-functional in v1.31+"),
        (
            "photonPersistentDisk",
            spec.photon_persistent_disk.is_some(),
            "deprecated in v1.11, non-functional in v1.16+",
        ),
        ("scaleIO", spec.scale_io.is_some(), "deprecated in v1.16, non-functional in v1.22+"),
        ("storageOS", spec.storageos.is_some(), "deprecated in v1.22, non-functional in v1.25+"),
        ("glusterfs", spec.glusterfs.is_some(), "deprecated in v1.25, non-functional in v1.26+"),
        ("rbd", spec.rbd.is_some(), "deprecated in v1.28, non-functional in v1.31+"),
    ];
    warnings.extend(
        gone.into_iter().filter(|(_, is_set, _)| *is_set).map(|(field, _, why)| format!("spec.{field}: {why}")),
    );
    warnings.0
}

pub(crate) fn runtime_class(class: &RuntimeClass) -> Vec<String> {
    let labels = class.scheduling.iter().flat_map(|scheduling| scheduling.node_selector.iter().flatten());
    labels.filter_map(|(key, _)| Some(format!("scheduling.nodeSelector: {}", renamed(key)?))).collect()
}

pub(crate) fn storage_class(class: &StorageClass) -> Vec<String> {
    let mut warnings = WarningList::default();
    for (n, topology) in class.allowed_topologies.iter().flatten().enumerate() {
        for (m, wanted) in topology.match_label_expressions.iter().flatten().enumerate() {
            let why = renamed(&wanted.key);
            warnings.extend(why.map(|why| format!("allowedTopologies[{n}].matchLabelExpressions[{m}].key: {why}")));
        }
    }
    warnings.0
}

pub(crate) fn storage_capacity(capacity: &CSIStorageCapacity) -> Vec<String> {
    let mut warnings = WarningList::default();
    let Some(nodes) = &capacity.node_topology else { return warnings.0 };
    for (n, wanted) in nodes.match_expressions.iter().flatten().enumerate() {
        let key = &wanted.key;
        warnings.extend(renamed(key).map(|why| format!("nodeTopology.matchExpressions[{n}].key: {key} is {why}")));
    }
    for key in nodes.match_labels.iter().flat_map(|labels| labels.keys()) {
        warnings.extend(renamed(key).map(|why| format!("nodeTopology.matchLabels.{key}: {why}")));
    }
    warnings.0
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const ZONE: &str = "failure-domain.beta.kubernetes.io/zone";
    const INSTEAD: &str = "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead";

    #[test]
    fn suggests_replacements_for_deprecated_labels() {
        let terms = json!([{"matchExpressions": [{"key": ZONE, "operator": "Exists"}]}]);
        let spec =
            json!({"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}, "rbd": {"image": "a", "monitors": []}});
        let warnings = volume(&from_value(json!({"metadata": {}, "spec": spec})).unwrap());
        let place = "spec.nodeAffinity.required.nodeSelectorTerms[0].matchExpressions[0].key";
        assert_eq!(
            warnings,
            [
                format!("{place}: {ZONE} is {INSTEAD}"),
                "spec.rbd: deprecated in v1.28, non-functional in v1.31+".to_owned()
            ]
        );
        let class = json!({"metadata": {}, "provisioner": "p",
            "allowedTopologies": [{"matchLabelExpressions": [{"key": "a", "values": []}, {"key": ZONE, "values": []}]}]});
        assert_eq!(
            storage_class(&from_value(class).unwrap()),
            [format!("allowedTopologies[0].matchLabelExpressions[1].key: {INSTEAD}")]
        );
        let class = json!({"metadata": {}, "handler": "rk", "scheduling": {"nodeSelector": {"a": "b", ZONE: "c"}}});
        assert_eq!(runtime_class(&from_value(class).unwrap()), [format!("scheduling.nodeSelector: {INSTEAD}")]);
        let capacity = json!({"metadata": {}, "storageClassName": "s", "nodeTopology": {"matchLabels": {ZONE: "c"}}});
        assert_eq!(
            storage_capacity(&from_value(capacity).unwrap()),
            [format!("nodeTopology.matchLabels.{ZONE}: {INSTEAD}")]
        );
    }

    #[test]
    fn warns_about_deprecated_node_fields() {
        let warnings = |spec: Value| node(&from_value(json!({"metadata": {}, "spec": spec})).unwrap());
        assert!(warnings(json!({"podCIDRs": ["10.42.0.0/24", "fd00::/64"]})).is_empty());
        assert_eq!(warnings(json!({"externalID": "a", "podCIDRs": ["fd00:0::/64"]})).len(), 2);
    }
}
