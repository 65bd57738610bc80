//! A file that is a pod: read as the API reads one, defaulted and validated by the same rules, and named for this node. Pure.
//!
//! Its UID is made of what the file says, of the file's place and of the node: the same pod is found again after a restart, and another
//! text is another pod.

use std::path::Path;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Toleration};
use objects::decode::decode;
use objects::kinds::find_object;
use objects::pods::FILE_UID_LENGTH;
use objects::status::Status;
use objects::strategy::core::pod::PodRules;
use objects::strategy::typed::Typed;
use objects::strategy::{Context, Strategy};
use objects::{references, schema, yaml};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

const PODS: Typed<PodRules> = Typed::NEW;

/// Why a file is no pod of this node.
#[derive(Debug, thiserror::Error)]
pub(super) enum Fault {
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    #[error("there is nothing in it")]
    Empty,
    #[error("line {line}: a second object begins: each static pod has a file of its own")]
    Second { line: usize },
    #[error("it is no Pod of v1: other objects go into a server's manifests folder, or to `kubectl apply`")]
    OtherKind,
    #[error("invalid pod: name is needed for the pod")]
    NoName,
    #[error("{0}")]
    Refused(String),
    #[error("static pods may not reference {0}")]
    Reference(&'static str),
}

impl From<Status> for Fault {
    fn from(status: Status) -> Self {
        Self::Refused(status.message().to_owned())
    }
}

/// The pod that the file at `place` makes on `node`.
pub(super) fn read(file: &[u8], place: &Path, node: &str, now: Timestamp) -> Result<Pod, Fault> {
    let mut object = object(file)?;
    if object["apiVersion"] != "v1" || object["kind"] != "Pod" {
        return Err(Fault::OtherKind);
    }
    let uid = uid(&object, place, node);
    let metadata = object["metadata"].take();
    let text = |field: &str| metadata[field].as_str().filter(|text| !text.is_empty());
    let name = text("name").ok_or(Fault::NoName)?;
    let namespace = text("namespace").unwrap_or("default");
    // What servers note is in files that were saved with `kubectl get -o yaml`.
    object["metadata"] = json!({
        "name": format!("{name}-{}", node.to_lowercase()),
        "namespace": namespace,
        "labels": metadata["labels"],
        "annotations": metadata["annotations"],
    });
    let context =
        Context { namespace: Some(namespace), name: None, now, uid: &uid, name_suffix: "", user: None, warnings: None };
    let made = PODS.create(PODS.decode(object)?, &context)?;
    let mut pod: Pod = decode(made).map_err(|error| Fault::Refused(error.to_string()))?;
    if let Some(resource) = references::of_api(&pod) {
        return Err(Fault::Reference(resource));
    }
    settle(&mut pod, node, uid, now);
    Ok(pod)
}

/// The one object of a file, however it was saved.
fn object(file: &[u8]) -> Result<Value, Fault> {
    let text = yaml::lossy_text(file);
    let schema = find_object("v1", "Pod").and_then(schema::of);
    let mut found = None;
    for part in yaml::documents(&text) {
        for node in yaml::read(part.text, part.first_line)?.iter().filter(|node| !node.is_null()) {
            if found.is_some() {
                return Err(Fault::Second { line: node.line });
            }
            found = Some(node.value(schema)?);
        }
    }
    let found = found.ok_or(Fault::Empty)?;
    // In a comment they harm nobody.
    if found.to_string().contains('\u{fffd}') {
        yaml::text(file)?;
    }
    if found.is_object() { Ok(found) } else { Err(Fault::OtherKind) }
}

fn uid(object: &Value, place: &Path, node: &str) -> String {
    let mut uid = format!("{:x}", Sha256::digest(format!("{object}host:{node}file:{}", place.display())));
    uid.truncate(FILE_UID_LENGTH);
    uid
}

/// Binds the pod to the node, where no trouble of the node ends it.
fn settle(pod: &mut Pod, node: &str, uid: String, now: Timestamp) {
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
    let notes = [("hash", uid), ("source", "file".to_owned()), ("seen", now.to_string())];
    let notes = notes.map(|(name, value)| (format!("kubernetes.io/config.{name}"), value));
    pod.metadata.annotations.get_or_insert_default().extend(notes);
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: vip, uid: old, resourceVersion: '7'}\nspec:\n  hostNetwork: yes\n  containers:\n  - {name: vip, image: 'r.lab/vip:1'}\n  volumes:\n  - {name: v, downwardAPI: {defaultMode: 0400}}\n";

    fn pod(file: &[u8]) -> Result<Pod, String> {
        read(file, Path::new("/m/vip.yaml"), "Edge", Timestamp::UNIX_EPOCH).map_err(|fault| fault.to_string())
    }

    #[test]
    fn a_file_is_a_pod_of_this_node_with_all_defaults() {
        let made = pod(FILE.as_bytes()).unwrap();
        let (meta, spec) = (&made.metadata, made.spec.as_ref().unwrap());
        assert_eq!((meta.name.as_deref(), meta.namespace.as_deref()), (Some("vip-edge"), Some("default")));
        assert_eq!((spec.node_name.as_deref(), spec.host_network), (Some("Edge"), Some(true)));
        assert_eq!(spec.restart_policy.as_deref(), Some("Always"));
        let volume = spec.volumes.as_ref().unwrap()[0].downward_api.as_ref().unwrap();
        assert_eq!(volume.default_mode, Some(0o400));
        let uid = meta.uid.as_deref().unwrap();
        assert!(objects::pods::is_of_file(uid), "{uid}");
        let annotations = meta.annotations.as_ref().unwrap();
        assert_eq!(annotations["kubernetes.io/config.hash"], uid);
        assert_eq!(annotations["kubernetes.io/config.source"], "file");
        assert!(spec.tolerations.iter().flatten().any(|one| one.effect.as_deref() == Some("NoExecute")));
    }

    #[test]
    fn how_a_file_was_saved_makes_no_other_pod_and_what_it_says_does() {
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
    fn what_is_no_pod_says_why() {
        let account = FILE.replace("hostNetwork: yes", "serviceAccountName: robot");
        for (file, why) in [
            ("", "there is nothing in it"),
            ("just words", "it is no Pod of v1"),
            ("apiVersion: apps/v1\nkind: Deployment\n", "it is no Pod of v1"),
            ("apiVersion: v1\nkind: Pod\nspec: {}\n", "name is needed for the pod"),
            (
                "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec: {containers: []}\n",
                "spec.containers: Required value",
            ),
            (format!("{FILE}---\n{FILE}").as_str(), "a second object begins"),
            (account.as_str(), "static pods may not reference serviceaccounts"),
        ] {
            let told = pod(file.as_bytes()).unwrap_err();
            assert!(told.contains(why), "{file}: {told}");
        }
    }
}
