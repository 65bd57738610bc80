//! Builds the VolumeSnapshotContent for a new snapshot. No I/O.

use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::names;
use objects::snapshots::{
    API_VERSION, ContentSource, ContentSpec, SnapshotRef, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
};

use super::HOLDS_CONTENT;

/// Label: the node whose sidecar takes the snapshot, for drivers that run a sidecar on every node.
const MANAGED_BY: &str = "snapshot.storage.kubernetes.io/managed-by";
/// Annotations: the Secret by which the driver deletes the snapshot.
const SECRET: [&str; 2] =
    ["snapshot.storage.kubernetes.io/deletion-secret-name", "snapshot.storage.kubernetes.io/deletion-secret-namespace"];
/// The VolumeSnapshotClass parameters that name that Secret.
const SECRET_OF_CLASS: [&str; 2] =
    ["csi.storage.k8s.io/snapshotter-secret-name", "csi.storage.k8s.io/snapshotter-secret-namespace"];

/// The name of the content of a snapshot.
pub(crate) fn name_for(snapshot: &VolumeSnapshot) -> String {
    let given = snapshot.spec.source.volume_snapshot_content_name.clone();
    given.unwrap_or_else(|| format!("snapcontent-{}", snapshot.metadata.uid.as_deref().unwrap_or_default()))
}

/// `node` is set if the volume is accessible from only one node.
pub(super) fn make(
    snapshot: &VolumeSnapshot,
    class: &VolumeSnapshotClass,
    volume: &PersistentVolume,
    node: Option<&str>,
) -> Result<VolumeSnapshotContent, String> {
    let (meta, name) = (&snapshot.metadata, name_for(snapshot));
    let secret = secret(class, &name, snapshot).map_err(|error| {
        let snapshot = meta.name.as_deref().unwrap_or_default();
        format!("failed to get input parameters to create snapshot {snapshot}: {error:?}")
    })?;
    let spec = volume.spec.as_ref();
    let source = spec.and_then(|spec| spec.csi.as_ref()).ok_or_else(|| {
        let volume = volume.metadata.name.as_deref().unwrap_or_default();
        format!("cannot find CSI PersistentVolumeSource for volume {volume}")
    })?;
    let annotations = secret.map(|secret| SECRET.into_iter().map(str::to_owned).zip(secret).collect());
    let labels = node.filter(|node| names::label_value(node).is_empty());
    Ok(VolumeSnapshotContent {
        api_version: API_VERSION.to_owned(),
        kind: VolumeSnapshotContent::KIND.to_owned(),
        metadata: ObjectMeta {
            name: Some(name),
            annotations,
            labels: labels.map(|node| [(MANAGED_BY.to_owned(), node.to_owned())].into()),
            finalizers: Some(vec![HOLDS_CONTENT.to_owned()]),
            ..ObjectMeta::default()
        },
        spec: ContentSpec {
            deletion_policy: class.deletion_policy.clone(),
            driver: class.driver.clone(),
            source: ContentSource { volume_handle: Some(source.volume_handle.clone()), snapshot_handle: None },
            source_volume_mode: spec.and_then(|spec| spec.volume_mode.clone()),
            volume_snapshot_class_name: class.metadata.name.clone(),
            volume_snapshot_ref: SnapshotRef {
                api_version: Some(API_VERSION.to_owned()),
                kind: Some(VolumeSnapshot::KIND.to_owned()),
                name: meta.name.clone().unwrap_or_default(),
                namespace: meta.namespace.clone().unwrap_or_default(),
                uid: meta.uid.clone(),
            },
        },
        status: None,
    })
}

/// The name and namespace of the class's Secret. The snapshot's name is user-controlled, so it must not determine the
/// namespace.
fn secret(
    class: &VolumeSnapshotClass,
    content: &str,
    snapshot: &VolumeSnapshot,
) -> Result<Option<[String; 2]>, String> {
    let [name, namespace] = SECRET_OF_CLASS.map(|key| class.parameters.as_ref().and_then(|all| all.get(key)));
    let (name, namespace) = match (name, namespace) {
        (None, None) => return Ok(None),
        (Some(name), Some(namespace)) if !name.is_empty() && !namespace.is_empty() => (name, namespace),
        (Some(_), Some(_)) => {
            return Err(
                "Snapshotter secrets specified in parameters but value of either namespace or name is empty".into()
            );
        }
        _ => {
            return Err("either name and namespace for Snapshotter secrets specified, Both must be specified".into());
        }
    };
    let meta = &snapshot.metadata;
    let tokens = [
        ("volumesnapshotcontent.name", content),
        ("volumesnapshot.namespace", meta.namespace.as_deref().unwrap_or_default()),
        ("volumesnapshot.name", meta.name.as_deref().unwrap_or_default()),
    ];
    let (name, namespace) = (resolve(name, &tokens)?, resolve(namespace, &tokens[..2])?);
    if !names::dns1123_label(&namespace).is_empty() {
        return Err(format!("{namespace:?} is not a valid namespace name"));
    }
    if !names::dns1123_subdomain(&name).is_empty() {
        return Err(format!("{name:?} is not a valid secret name"));
    }
    Ok(Some([name, namespace]))
}

/// Puts the tokens' values into a template.
fn resolve(template: &str, tokens: &[(&str, &str)]) -> Result<String, String> {
    let (mut text, mut rest) = (String::new(), template);
    while let Some((before, after)) = rest.split_once("${") {
        let Some((token, after)) = after.split_once('}') else { break };
        let value = tokens.iter().find(|(name, _)| *name == token).map(|(_, value)| *value);
        let value = value.ok_or_else(|| format!("error resolving value {template:?}: invalid tokens: [{token:?}]"))?;
        text.push_str(before);
        text.push_str(value);
        rest = after;
    }
    Ok(text + rest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn made(name: &str, namespace: &str) -> Result<VolumeSnapshotContent, String> {
        let parameters = json!({SECRET_OF_CLASS[0]: name, SECRET_OF_CLASS[1]: namespace});
        let class =
            json!({"metadata": {"name": "fast"}, "driver": "d", "deletionPolicy": "Delete", "parameters": parameters});
        let snapshot = json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u"}});
        let spec = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "volumeMode": "Block"});
        let volume = json!({"metadata": {"name": "pv"}, "spec": spec});
        let (snapshot, class) = (serde_json::from_value(snapshot).unwrap(), serde_json::from_value(class).unwrap());
        make(&snapshot, &class, &serde_json::from_value(volume).unwrap(), Some("n1"))
    }

    #[test]
    fn a_content_has_what_the_sidecar_needs() {
        let content = made("${volumesnapshot.name}-key", "${volumesnapshot.namespace}").unwrap();
        assert_eq!(content.metadata.name.as_deref(), Some("snapcontent-u"));
        assert_eq!(content.spec.source.volume_handle.as_deref(), Some("h"));
        assert_eq!(content.spec.source_volume_mode.as_deref(), Some("Block"));
        assert_eq!(content.metadata.labels.unwrap()[MANAGED_BY], "n1");
        let notes = content.metadata.annotations.unwrap();
        assert_eq!(SECRET.map(|name| notes[name].as_str()), ["s-key", "ns"]);
    }

    #[test]
    fn snapshot_name_cannot_choose_secret_namespace() {
        assert!(made("key", "${volumesnapshot.name}").unwrap_err().contains("invalid tokens"));
        assert!(made("key", "").is_err() && made("$key", "ns").is_err() && made("${key", "ns").is_err());
    }
}
