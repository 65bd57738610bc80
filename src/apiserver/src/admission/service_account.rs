//! The ServiceAccount plugin. Every pod runs as a service account and gets its token mounted, unless the pod or the
//! account opts out. An account can restrict its pods to the Secrets that it lists.

use std::{collections::BTreeMap, time::Duration};

use k8s_openapi::api::core::v1::{
    ConfigMapProjection, Container, DownwardAPIProjection, DownwardAPIVolumeFile, KeyToPath, LocalObjectReference,
    ObjectFieldSelector, ObjectReference, Pod, ProjectedVolumeSource, ServiceAccountTokenProjection, Volume,
    VolumeMount, VolumeProjection,
};
use objects::pods::TOKEN_VOLUME_PREFIX;
use objects::{boolean, decode::decode_ref, names, pods::is_mirror, references, status::Status};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use super::{AdmissionContext, AdmissionOperation};
use crate::{persistence::cache::pod_refs, state::store, support::encoded::meta_str};

const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Slightly over an hour. This exact value marks the lifetime as a default that the pod did not request.
const TOKEN_SECONDS: i64 = 3607;
/// The account that a controller creates in every namespace, shortly after the namespace.
const DEFAULT_ACCOUNT: &str = "default";
/// How long the first pods of a namespace wait for the default account.
const DEFAULT_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// The annotation that restricts an account's pods to the Secrets that it lists.
const ENFORCE_MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

/// The service account fields that affect a pod. The rest, mostly `managedFields`, is too costly to decode for each
/// pod.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AccountPodDefaults {
    automount_service_account_token: Option<bool>,
    image_pull_secrets: Option<Vec<LocalObjectReference>>,
}

/// The service account fields that restrict its pods' Secrets.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MountableSecrets {
    metadata: AccountMetadata,
    secrets: Option<Vec<ObjectReference>>,
    image_pull_secrets: Option<Vec<LocalObjectReference>>,
}

#[derive(Deserialize)]
struct AccountMetadata {
    annotations: Option<BTreeMap<String, String>>,
}

impl MountableSecrets {
    fn is_enforced(&self) -> bool {
        let value = self.metadata.annotations.as_ref().and_then(|all| all.get(ENFORCE_MOUNTABLE_SECRETS));
        value.and_then(|value| boolean::parse(value)).unwrap_or(false)
    }

    /// Describes the first Secret that the pod uses but the account does not list.
    fn violation(&self, mut pod: Pod) -> Option<String> {
        let pulled = pod.spec.as_mut().and_then(|spec| spec.image_pull_secrets.take()).unwrap_or_default();
        let is_listed = |name: &String| self.secrets.iter().flatten().any(|own| own.name.as_ref() == Some(name));
        if let Some(name) = pod_refs::names(&pod, "secrets").iter().find(|name| !is_listed(name)) {
            return Some(format!("secret \"{name}\" is not allowed because the service account does not reference it"));
        }
        let own = self.image_pull_secrets.as_deref().unwrap_or_default();
        let foreign = pulled.iter().find(|reference| !own.contains(reference))?;
        Some(format!(
            "imagePullSecret \"{}\" is not allowed because the service account does not reference it",
            foreign.name
        ))
    }
}

/// Validates the final pod on create, and when ephemeral containers are added.
pub(super) async fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let is_new = review.is_main("", "pods", AdmissionOperation::Create);
    let account_name = object.pointer("/spec/serviceAccountName").and_then(Value::as_str).unwrap_or_default();
    if account_name.is_empty() || !is_new && review.scope.subresource != "ephemeralcontainers" {
        return Ok(());
    }
    let mountable: MountableSecrets = account(review, account_name).await?;
    if !mountable.is_enforced() {
        return Ok(());
    }
    let violation = mountable.violation(decode_ref(object).map_err(Status::internal)?);
    violation.map_or(Ok(()), |why| Err(review.forbid(meta_str(object, "name"), &why)))
}

/// Mutates a new pod.
pub(super) async fn mutate(review: &AdmissionContext<'_>, pod: &mut Pod) -> Result<(), Status> {
    if is_mirror(pod) {
        return check_mirror(review, pod);
    }
    let Some(spec) = pod.spec.as_mut() else { return Ok(()) };
    let name = references::account(spec).unwrap_or(DEFAULT_ACCOUNT).to_owned();
    let account: AccountPodDefaults = account(review, &name).await?;
    spec.service_account = Some(name.clone());
    spec.service_account_name = Some(name);
    let automount = spec.automount_service_account_token.or(account.automount_service_account_token).unwrap_or(true);
    if automount {
        mount_token(pod);
    }
    let Some(spec) = pod.spec.as_mut() else { return Ok(()) };
    if spec.image_pull_secrets.as_ref().is_none_or(Vec::is_empty) {
        spec.image_pull_secrets = account.image_pull_secrets.filter(|list| !list.is_empty());
    }
    Ok(())
}

fn check_mirror(review: &AdmissionContext<'_>, pod: &Pod) -> Result<(), Status> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    mirror_pod_problem(pod).map_or(Ok(()), |why| Err(review.forbid(name, why)))
}

fn mirror_pod_problem(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref();
    let projected = spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|v| v.projected.as_ref());
    let takes_token = projected.flat_map(|p| p.sources.iter().flatten()).any(|s| s.service_account_token.is_some());
    let mut owners = pod.metadata.owner_references.iter().flatten();
    if owners.any(|owner| owner.controller == Some(true) && owner.kind != "Node") {
        // The node would delete a mirror pod that has no static pod, and the controller would recreate it forever.
        Some(
            "only a node may create a mirror pod: remove the annotation kubernetes.io/config.mirror from the \
             pod template",
        )
    } else if spec.and_then(references::account).is_some() {
        Some("a mirror pod may not reference service accounts")
    } else if !pod_refs::names(pod, "secrets").is_empty() {
        Some("a mirror pod may not reference secrets")
    } else if takes_token {
        Some("a mirror pod may not use ServiceAccountToken volume projections")
    } else {
        None
    }
}

/// The pod's service account, from the cache or, if it was just created, from the store.
async fn account<T: DeserializeOwned>(review: &AdmissionContext<'_>, name: &str) -> Result<T, Status> {
    let namespace = review.scope.namespace;
    let accounts = review.api.watch_cache.kind("serviceaccounts")?;
    if let Some(entry) = accounts.get_in(namespace, name) {
        return entry.typed();
    }
    let key = crate::support::keys::object("serviceaccounts", namespace, name);
    if let Some(kv) = store::read(review.api, &key).await? {
        return serde_json::from_slice(&kv.value).map_err(Status::internal);
    }
    // One manifest may create a namespace together with its pods.
    if name == DEFAULT_ACCOUNT
        && let Some(entry) = accounts.wait_for_object(namespace, name, DEFAULT_ACCOUNT_TIMEOUT).await
    {
        return entry.typed();
    }
    let why = format!("error looking up service account {namespace}/{name}: serviceaccount \"{name}\" not found");
    Err(review.forbid("", &why))
}

fn mount_token(pod: &mut Pod) {
    let Some(spec) = pod.spec.as_mut() else { return };
    let existing = spec.volumes.iter().flatten().find(|volume| is_token_volume(volume)).map(|v| v.name.clone());
    let volume_name =
        existing.clone().unwrap_or_else(|| format!("{TOKEN_VOLUME_PREFIX}{}", names::suffix(rand::random())));
    let mut used = false;
    let containers = spec.init_containers.iter_mut().flatten().chain(spec.containers.iter_mut());
    for container in containers {
        used |= mount_in(container, &volume_name);
    }
    if used && existing.is_none() {
        spec.volumes.get_or_insert_default().push(token_volume(volume_name));
    }
}

fn is_token_volume(volume: &Volume) -> bool {
    volume.name.starts_with(TOKEN_VOLUME_PREFIX)
        && volume
            .projected
            .as_ref()
            .and_then(|p| p.sources.as_ref())
            .is_some_and(|sources| sources.iter().any(|source| source.service_account_token.is_some()))
}

/// Mounts the volume unless something is mounted there already.
fn mount_in(container: &mut Container, volume: &str) -> bool {
    let mounts = container.volume_mounts.get_or_insert_default();
    if mounts.iter().any(|mount| mount.mount_path == MOUNT_PATH) {
        return false;
    }
    mounts.push(VolumeMount {
        name: volume.to_owned(),
        mount_path: MOUNT_PATH.into(),
        read_only: Some(true),
        ..VolumeMount::default()
    });
    true
}

fn token_volume(name: String) -> Volume {
    let token = VolumeProjection {
        service_account_token: Some(ServiceAccountTokenProjection {
            path: "token".into(),
            expiration_seconds: Some(TOKEN_SECONDS),
            ..ServiceAccountTokenProjection::default()
        }),
        ..VolumeProjection::default()
    };
    let ca = VolumeProjection {
        config_map: Some(ConfigMapProjection {
            name: "kube-root-ca.crt".into(),
            items: Some(vec![KeyToPath { key: "ca.crt".into(), path: "ca.crt".into(), ..KeyToPath::default() }]),
            optional: None,
        }),
        ..VolumeProjection::default()
    };
    let namespace = VolumeProjection {
        downward_api: Some(DownwardAPIProjection {
            items: Some(vec![DownwardAPIVolumeFile {
                path: "namespace".into(),
                field_ref: Some(ObjectFieldSelector {
                    api_version: Some("v1".into()),
                    field_path: "metadata.namespace".into(),
                }),
                ..DownwardAPIVolumeFile::default()
            }]),
        }),
        ..VolumeProjection::default()
    };
    Volume {
        name,
        projected: Some(ProjectedVolumeSource {
            default_mode: Some(0o644),
            sources: Some(vec![token, ca, namespace]),
            ..ProjectedVolumeSource::default()
        }),
        ..Volume::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn enforces_mountable_secrets() {
        let mountable = |value: &str| -> MountableSecrets {
            serde_json::from_value(json!({"metadata": {"annotations": {ENFORCE_MOUNTABLE_SECRETS: value}},
                "secrets": [{"name": "own"}], "imagePullSecrets": [{"name": "pull"}]}))
            .unwrap()
        };
        assert!(mountable("true").is_enforced() && !mountable("false").is_enforced());
        let violation = |from: &str, pulled: &str| {
            let container = json!({"name": "c", "envFrom": [{"secretRef": {"name": from}}]});
            let pod =
                json!({"metadata": {}, "spec": {"containers": [container], "imagePullSecrets": [{"name": pulled}]}});
            mountable("true").violation(serde_json::from_value(pod).unwrap())
        };
        assert_eq!(violation("own", "pull"), None);
        assert!(violation("other", "pull").is_some_and(|why| why.starts_with("secret \"other\" is not allowed")));
        assert!(violation("pull", "pull").is_some(), "it is for pulling images alone");
        assert!(violation("own", "own").is_some_and(|why| why.starts_with("imagePullSecret \"own\"")));
    }

    #[test]
    fn rejects_mirror_pods_owned_by_a_controller() {
        let violation = |kind: &str, spec: Value| {
            let owner = json!({"apiVersion": "v1", "kind": kind, "name": "o", "uid": "u", "controller": true});
            mirror_pod_problem(
                &serde_json::from_value(json!({"metadata": {"ownerReferences": [owner]}, "spec": spec})).unwrap(),
            )
        };
        assert_eq!(violation("Node", json!({"containers": []})), None);
        assert!(
            violation("ReplicaSet", json!({"containers": []}))
                .is_some_and(|why| why.contains("only a node may create a mirror pod"))
        );
        for field in ["serviceAccountName", "serviceAccount"] {
            let curious = json!({"containers": [], field: "a"});
            assert_eq!(violation("Node", curious), Some("a mirror pod may not reference service accounts"), "{field}");
        }
    }

    #[test]
    fn the_token_is_mounted_once_in_every_container() {
        let mut pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {
            "initContainers": [{"name": "i"}],
            "containers": [{"name": "a"}, {"name": "b", "volumeMounts": [{"name": "own", "mountPath": MOUNT_PATH}]}]}}))
        .unwrap();
        mount_token(&mut pod);
        mount_token(&mut pod);
        let spec = pod.spec.unwrap();
        assert_eq!(spec.volumes.as_ref().unwrap().len(), 1);
        assert_eq!(spec.containers[0].volume_mounts.as_ref().unwrap().len(), 1);
        assert_eq!(spec.init_containers.unwrap()[0].volume_mounts.as_ref().unwrap().len(), 1);
        assert_eq!(spec.containers[1].volume_mounts.as_ref().unwrap()[0].name, "own");
    }
}
