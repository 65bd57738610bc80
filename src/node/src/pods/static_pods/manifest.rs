//! Parses a static pod manifest with the API's defaulting and validation, and names the pod for this node. Pure.
//!
//! The UID is a hash of the manifest, its path and the node name. The same pod is therefore found again after a
//! restart, and a changed manifest is a different pod.

use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use objects::decode::decode;
use objects::kinds::find_object;
use objects::pods::STATIC_POD_UID_LENGTH;
use objects::status::Status;
use objects::strategy::core::pod::PodRules;
use objects::strategy::typed::Typed;
use objects::strategy::{Context, Strategy};
use objects::{references, schema, yaml};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

const PODS: Typed<PodRules> = Typed::NEW;

/// Why a file is not a valid static pod manifest.
#[derive(Debug, thiserror::Error)]
pub(super) enum ManifestError {
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    #[error("the file is empty")]
    Empty,
    #[error("line {line}: found a second object; put each static pod in its own file")]
    MultipleObjects { line: usize },
    #[error("it is not a v1 Pod; put other objects in a server's manifests directory, or use `kubectl apply`")]
    OtherKind,
    #[error("invalid pod: name is needed for the pod")]
    NoName,
    #[error("{0}")]
    Invalid(String),
    #[error("static pods may not reference {0}")]
    Reference(&'static str),
}

impl From<Status> for ManifestError {
    fn from(status: Status) -> Self {
        Self::Invalid(status.message().to_owned())
    }
}

/// The pod that the manifest at `path` defines on `node`.
pub(super) fn read(file: &[u8], path: &Path, node: &str, now: Timestamp) -> Result<Pod, ManifestError> {
    let mut object = object(file)?;
    if object["apiVersion"] != "v1" || object["kind"] != "Pod" {
        return Err(ManifestError::OtherKind);
    }
    let uid = uid(&object, path, node);
    let metadata = object["metadata"].take();
    let text = |field: &str| metadata[field].as_str().filter(|text| !text.is_empty());
    let name = text("name").ok_or(ManifestError::NoName)?;
    let namespace = text("namespace").unwrap_or("default");
    // Drop the server-set metadata of files that were saved with `kubectl get -o yaml`.
    object["metadata"] = json!({
        "name": format!("{name}-{}", node.to_lowercase()),
        "namespace": namespace,
        "labels": metadata["labels"],
        "annotations": metadata["annotations"],
    });
    let context =
        Context { namespace: Some(namespace), name: None, now, uid: &uid, name_suffix: "", user: None, warnings: None };
    let made = PODS.create(PODS.decode(object)?, &context)?;
    let mut pod: Pod = decode(made).map_err(|error| ManifestError::Invalid(error.to_string()))?;
    if let Some(resource) = references::api_object_reference(&pod) {
        return Err(ManifestError::Reference(resource));
    }
    bind_to_node(&mut pod, node, uid, now);
    Ok(pod)
}

/// Parses the file's single object, in any supported encoding.
fn object(file: &[u8]) -> Result<Value, ManifestError> {
    let text = yaml::lossy_text(file);
    let schema = find_object("v1", "Pod").and_then(schema::of);
    let mut found = None;
    for part in yaml::documents(&text) {
        for node in yaml::read(part.text, part.first_line)?.iter().filter(|node| !node.is_null()) {
            if found.is_some() {
                return Err(ManifestError::MultipleObjects { line: node.line });
            }
            found = Some(node.value(schema)?);
        }
    }
    let found = found.ok_or(ManifestError::Empty)?;
    // Invalid characters are harmless in comments, but not in values.
    if found.to_string().contains('\u{fffd}') {
        yaml::text(file)?;
    }
    if found.is_object() { Ok(found) } else { Err(ManifestError::OtherKind) }
}

fn uid(object: &Value, path: &Path, node: &str) -> String {
    let mut uid = format!("{:x}", Sha256::digest(format!("{object}host:{node}file:{}", path.display())));
    uid.truncate(STATIC_POD_UID_LENGTH);
    uid
}

/// Binds the pod to the node, and makes it tolerate all NoExecute taints.
fn bind_to_node(pod: &mut Pod, node: &str, uid: String, now: Timestamp) {
    let spec = pod.spec.get_or_insert_default();
    spec.node_name = Some(node.to_owned());
    let always = Toleration {
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        ..Toleration::default()
    };
    let tolerations = spec.tolerations.get_or_insert_default();
    if !tolerations.contains(&always) {
        tolerations.push(always);
    }
    let annotations = [("hash", uid), ("source", "file".to_owned()), ("seen", now.to_string())];
    let annotations = annotations.map(|(name, value)| (format!("kubernetes.io/config.{name}"), value));
    pod.metadata.annotations.get_or_insert_default().extend(annotations);
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: vip, uid: old, resourceVersion: '7'}\nspec:\n  hostNetwork: yes\n  containers:\n  - {name: vip, image: 'r.lab/vip:1'}\n  volumes:\n  - {name: v, downwardAPI: {defaultMode: 0400}}\n";

    fn pod(file: &[u8]) -> Result<Pod, String> {
        read(file, Path::new("/m/vip.yaml"), "Edge", Timestamp::UNIX_EPOCH).map_err(|fault| fault.to_string())
    }

    #[test]
    fn manifest_becomes_a_defaulted_pod_of_this_node() {
        let made = pod(FILE.as_bytes()).unwrap();
        let (meta, spec) = (&made.metadata, made.spec.as_ref().unwrap());
        assert_eq!((meta.name.as_deref(), meta.namespace.as_deref()), (Some("vip-edge"), Some("default")));
        assert_eq!((spec.node_name.as_deref(), spec.host_network), (Some("Edge"), Some(true)));
        assert_eq!(spec.restart_policy.as_deref(), Some("Always"));
        let volume = spec.volumes.as_ref().unwrap()[0].downward_api.as_ref().unwrap();
        assert_eq!(volume.default_mode, Some(0o400));
        let uid = meta.uid.as_deref().unwrap();
        assert!(objects::pods::is_static_pod_uid(uid), "{uid}");
        let annotations = meta.annotations.as_ref().unwrap();
        assert_eq!(annotations["kubernetes.io/config.hash"], uid);
        assert_eq!(annotations["kubernetes.io/config.source"], "file");
        assert!(spec.tolerations.iter().flatten().any(|one| one.effect.as_deref() == Some("NoExecute")));
    }

    #[test]
    fn uid_depends_on_content_but_not_on_encoding() {
        let uid = |file: &[u8]| pod(file).unwrap().metadata.uid.unwrap();
        let plain = uid(FILE.as_bytes());
        let wide: Vec<u8> = "\u{feff}".encode_utf16().chain(FILE.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        assert_eq!(uid(&wide), plain);
        assert_eq!(uid(format!("\u{feff}# note\n{}", FILE.replace('\n', "\r\n")).as_bytes()), plain);
        assert_ne!(uid(FILE.replace("vip:1", "vip:2").as_bytes()), plain);
        let elsewhere = read(FILE.as_bytes(), Path::new("/m/vip.yaml"), "other", Timestamp::UNIX_EPOCH);
        assert_ne!(elsewhere.unwrap().metadata.uid.unwrap(), plain);
    }

    #[test]
    fn invalid_manifests_report_the_reason() {
        let account = FILE.replace("hostNetwork: yes", "serviceAccountName: robot");
        for (file, why) in [
            ("", "the file is empty"),
            ("just words", "it is not a v1 Pod"),
            ("apiVersion: apps/v1\nkind: Deployment\n", "it is not a v1 Pod"),
            ("apiVersion: v1\nkind: Pod\nspec: {}\n", "name is needed for the pod"),
            (
                "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: []}\n",
                "spec.containers: Required value",
            ),
            (format!("{FILE}---\n{FILE}").as_str(), "found a second object"),
            (account.as_str(), "static pods may not reference serviceaccounts"),
        ] {
            let told = pod(file.as_bytes()).unwrap_err();
            assert!(told.contains(why), "{file}: {told}");
        }
    }
}
