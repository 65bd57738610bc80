//! The API objects that a pod references. Used for node authorization, and to reject static pods that reference API
//! objects.

pub use crate::compat::in_references::*;
use std::collections::HashSet;

use k8s_openapi::api::core::v1::{EnvFromSource, EnvVarSource, Pod, PodSpec, Volume, VolumeProjection};

/// The API objects that a pod references, in upstream's wording. A static pod may reference none.
pub fn api_object_reference(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let (mut whole, mut single) = environments(spec);
    let in_environment =
        whole.any(|from| from.config_map_ref.is_some()) || single.any(|from| from.config_map_key_ref.is_some());
    let has_claims = spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty());
    account(spec)
        .map(|_| "serviceaccounts")
        .or_else(|| secrets(spec).next().map(|_| "secrets"))
        .or_else(|| in_environment.then_some("configmaps"))
        .or_else(|| has_claims.then_some("resourceclaims"))
        .or_else(|| volumes(spec).find_map(volume_of_api))
}

fn volume_of_api(volume: &Volume) -> Option<&'static str> {
    let kinds = [
        (volume.config_map.is_some(), "configmaps (via configmap volumes)"),
        (volume.secret.is_some(), "secrets (via secret volumes)"),
        (volume.csi.is_some(), "csidrivers (via CSI volumes)"),
        (volume.glusterfs.is_some(), "endpoints (via glusterFS volumes)"),
        (volume.persistent_volume_claim.is_some(), "persistentvolumeclaims"),
        (volume.ephemeral.is_some(), "persistentvolumeclaims (via ephemeral volumes)"),
        (volume.azure_file.is_some(), "secrets (via azureFile volumes)"),
    ];
    let mut sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
    let kind = kinds.into_iter().find(|(is_it, _)| *is_it).map(|(_, name)| name);
    kind.or_else(|| sources.find_map(source_of_api))
}

fn source_of_api(source: &VolumeProjection) -> Option<&'static str> {
    let kinds = [
        (source.config_map.is_some(), "configmaps (via projected volumes)"),
        (source.secret.is_some(), "secrets (via projected volumes)"),
        (source.service_account_token.is_some(), "serviceaccounts (via projected volumes)"),
        (source.cluster_trust_bundle.is_some(), "clustertrustbundles"),
        (source.pod_certificate.is_some(), "podcertificates"),
    ];
    kinds.into_iter().find(|(is_it, _)| *is_it).map(|(_, name)| name)
}

/// The pod's service account, from `serviceAccountName` or the deprecated `serviceAccount`.
pub fn account(spec: &PodSpec) -> Option<&str> {
    let fields = [&spec.service_account_name, &spec.service_account].into_iter().flatten();
    fields.map(String::as_str).find(|name| !name.is_empty())
}

/// Names of the objects of `resource` in its namespace that a pod uses.
pub fn names(pod: &Pod, resource: &str) -> Vec<String> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    match resource {
        "secrets" => secrets(spec).map(str::to_owned).collect(),
        "configmaps" => config_maps(spec).map(str::to_owned).collect(),
        "serviceaccounts" => spec.service_account_name.iter().filter(|name| !name.is_empty()).cloned().collect(),
        "persistentvolumeclaims" => claims(pod, spec).collect(),
        "resourceclaims" => device_claims(pod, spec).collect(),
        _ => Vec::new(),
    }
}

fn volumes(spec: &PodSpec) -> impl Iterator<Item = &Volume> {
    spec.volumes.iter().flatten()
}

fn projections(spec: &PodSpec) -> impl Iterator<Item = &VolumeProjection> {
    volumes(spec).filter_map(|volume| volume.projected.as_ref()).flat_map(|p| p.sources.iter().flatten())
}

/// The `envFrom` and `valueFrom` sources of all containers of any type.
fn environments(spec: &PodSpec) -> (impl Iterator<Item = &EnvFromSource>, impl Iterator<Item = &EnvVarSource>) {
    let containers = || spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let passing = || spec.ephemeral_containers.iter().flatten();
    let whole = containers().flat_map(|c| c.env_from.iter().flatten());
    let whole = whole.chain(passing().flat_map(|c| c.env_from.iter().flatten()));
    let single = containers().flat_map(|c| c.env.iter().flatten());
    let single = single.chain(passing().flat_map(|c| c.env.iter().flatten()));
    (whole, single.filter_map(|env| env.value_from.as_ref()))
}

fn secrets(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let (whole, single) = environments(spec);
    let in_environment = whole
        .filter_map(|from| Some(&from.secret_ref.as_ref()?.name))
        .chain(single.filter_map(|from| Some(&from.secret_key_ref.as_ref()?.name)));
    let projected = projections(spec).filter_map(|source| Some(&source.secret.as_ref()?.name));
    let pulled = spec.image_pull_secrets.iter().flatten().map(|reference| &reference.name);
    let mounted = volumes(spec).flat_map(|volume| {
        [
            volume.secret.as_ref().and_then(|s| s.secret_name.as_ref()),
            volume.azure_file.as_ref().map(|s| &s.secret_name),
            volume.csi.as_ref().and_then(|s| Some(&s.node_publish_secret_ref.as_ref()?.name)),
            volume.cephfs.as_ref().and_then(|s| Some(&s.secret_ref.as_ref()?.name)),
            volume.cinder.as_ref().and_then(|s| Some(&s.secret_ref.as_ref()?.name)),
            volume.flex_volume.as_ref().and_then(|s| Some(&s.secret_ref.as_ref()?.name)),
            volume.iscsi.as_ref().and_then(|s| Some(&s.secret_ref.as_ref()?.name)),
            volume.rbd.as_ref().and_then(|s| Some(&s.secret_ref.as_ref()?.name)),
            volume.scale_io.as_ref().map(|s| &s.secret_ref.name),
            volume.storageos.as_ref().and_then(|s| Some(&s.secret_ref.as_ref()?.name)),
        ]
        .into_iter()
        .flatten()
    });
    in_environment.chain(projected).chain(pulled).chain(mounted).map(String::as_str)
}

fn config_maps(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let (whole, single) = environments(spec);
    let in_environment = whole
        .filter_map(|from| Some(&from.config_map_ref.as_ref()?.name))
        .chain(single.filter_map(|from| Some(&from.config_map_key_ref.as_ref()?.name)));
    let projected = projections(spec).filter_map(|source| Some(&source.config_map.as_ref()?.name));
    let mounted = volumes(spec).filter_map(|volume| Some(&volume.config_map.as_ref()?.name));
    in_environment.chain(projected).chain(mounted).map(String::as_str)
}

/// The pod's PVCs. The PVC of an ephemeral volume is named after the pod and the volume.
fn claims<'p>(pod: &'p Pod, spec: &'p PodSpec) -> impl Iterator<Item = String> + 'p {
    let own = pod.metadata.name.as_deref().unwrap_or_default();
    volumes(spec).filter_map(move |volume| match &volume.persistent_volume_claim {
        Some(claim) => Some(claim.claim_name.clone()),
        None => volume.ephemeral.as_ref().map(|_| format!("{own}-{}", volume.name)),
    })
}

/// The pod's ResourceClaims: referenced by name, generated from a template, or created for its extended resources.
fn device_claims<'p>(pod: &'p Pod, spec: &'p PodSpec) -> impl Iterator<Item = String> + 'p {
    let claims = move || spec.resource_claims.iter().flatten();
    let named = claims().filter_map(|claim| claim.resource_claim_name.clone());
    let templates = claims().filter(|claim| claim.resource_claim_template_name.is_some());
    let templates: HashSet<&str> = templates.map(|claim| claim.name.as_str()).collect();
    let made = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let made = made
        .filter(move |claim| templates.contains(claim.name.as_str()))
        .filter_map(|claim| claim.resource_claim_name.clone());
    let extended = pod.status.iter().filter_map(|status| status.extended_resource_claim_status.as_ref());
    named.chain(made).chain(extended.map(|claim| claim.resource_claim_name.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn static_pods_may_not_reference_api_objects() {
        let needs = |spec: Value| {
            let mut spec = spec;
            if spec["containers"].is_null() {
                spec["containers"] = json!([{"name": "c"}]);
            }
            api_object_reference(&serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap())
        };
        let volume = |source: Value| {
            let mut volume = source;
            volume["name"] = json!("v");
            json!({"volumes": [volume]})
        };
        let environment = |source: Value| json!({"containers": [{"name": "c", "envFrom": [source]}]});
        for (spec, expected) in [
            (json!({"serviceAccountName": "robot"}), "serviceaccounts"),
            (json!({"serviceAccountName": "", "serviceAccount": "robot"}), "serviceaccounts"),
            (json!({"imagePullSecrets": [{"name": "s"}]}), "secrets"),
            (environment(json!({"secretRef": {"name": "s"}})), "secrets"),
            (environment(json!({"configMapRef": {"name": "m"}})), "configmaps"),
            (json!({"resourceClaims": [{"name": "gpu", "resourceClaimName": "g"}]}), "resourceclaims"),
            (volume(json!({"configMap": {"name": "m"}})), "configmaps (via configmap volumes)"),
            (volume(json!({"persistentVolumeClaim": {"claimName": "c"}})), "persistentvolumeclaims"),
            (
                volume(json!({"projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}})),
                "serviceaccounts (via projected volumes)",
            ),
        ] {
            assert_eq!(needs(spec.clone()), Some(expected), "{spec}");
        }
        let alone = json!({"projected": {"sources": [{"downwardAPI": {}}]}});
        for spec in [json!({}), volume(json!({"hostPath": {"path": "/etc"}})), volume(alone)] {
            assert_eq!(needs(spec.clone()), None, "{spec}");
        }
    }

    #[test]
    fn status_claims_count_only_if_generated_from_templates() {
        let claims =
            json!([{"name": "a", "resourceClaimTemplateName": "t"}, {"name": "b", "resourceClaimName": "own"}]);
        let made = json!([{"name": "a", "resourceClaimName": "p-a"}, {"name": "b", "resourceClaimName": "other"}]);
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "resourceClaims": claims},
            "status": {"resourceClaimStatuses": made}});
        assert_eq!(names(&serde_json::from_value(pod).unwrap(), "resourceclaims"), ["own", "p-a"]);
    }
}
