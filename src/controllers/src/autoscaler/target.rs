//! The HPA's scale target: any kind with a `scale` subresource, including custom resources. Built-in kinds are resolved
//! without discovery.

use client::retry::{is_not_found, retry_on_conflict};
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v1::{Scale, ScaleSpec};
use k8s_openapi::api::autoscaling::v2::CrossVersionObjectReference;
use k8s_openapi::api::core::v1::ReplicationController;
use kube::api::PostParams;
use kube::core::{ApiResource, DynamicObject, GroupVersionKind};
use kube::discovery::{self, Scope};
use kube::{Api, Client};
use objects::kinds::split_api_version;

use super::failure::HpaError;

/// A target and its scale, as they were read.
pub(super) struct ScaleTarget {
    api: Api<DynamicObject>,
    name: String,
    scale: Scale,
}

/// The resource of a kind, and whether it lives in namespaces.
pub(super) async fn resource(
    client: &Client,
    reference: &CrossVersionObjectReference,
) -> Result<(ApiResource, bool), HpaError> {
    let (group, version) = split_api_version(reference.api_version.as_deref().unwrap_or_default());
    let known = match (group, reference.kind.as_str()) {
        ("apps", "Deployment") => Some(ApiResource::erase::<Deployment>(&())),
        ("apps", "ReplicaSet") => Some(ApiResource::erase::<ReplicaSet>(&())),
        ("apps", "StatefulSet") => Some(ApiResource::erase::<StatefulSet>(&())),
        ("", "ReplicationController") => Some(ApiResource::erase::<ReplicationController>(&())),
        _ => None,
    };
    if let Some(known) = known {
        return Ok((known, true));
    }
    let named = GroupVersionKind::gvk(group, version, &reference.kind);
    let pinned = if version.is_empty() { None } else { missing(discovery::pinned_kind(client, &named).await)? };
    let found = match pinned {
        Some(found) => Some(found),
        // The version is no longer served; the preferred version has the same objects.
        None => missing(discovery::group(client, group).await)?.and_then(|group| group.recommended_kind(&named.kind)),
    };
    let none = || HpaError::new(format!("no matches for kind \"{}\" in group \"{group}\"", named.kind));
    let (resource, capabilities) = found.ok_or_else(none)?;
    Ok((resource, capabilities.scope == Scope::Namespaced))
}

/// Returns `None` if discovery does not know the resource.
fn missing<T>(found: kube::Result<T>) -> Result<Option<T>, HpaError> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(kube::Error::Discovery(_)) => Ok(None),
        Err(error) if is_not_found(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl ScaleTarget {
    pub(super) async fn find(
        client: &Client,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<ScaleTarget, HpaError> {
        let (resource, _) = resource(client, reference).await?;
        let api = Api::namespaced_with(client.clone(), namespace, &resource);
        let scale = api.get_scale(&reference.name).await?;
        Ok(ScaleTarget { api, name: reference.name.clone(), scale })
    }

    pub(super) fn spec_replicas(&self) -> i32 {
        self.scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
    }

    pub(super) fn status_replicas(&self) -> i32 {
        self.scale.status.as_ref().map_or(0, |status| status.replicas)
    }

    /// The label selector of the target's pods; empty if the Scale has none.
    pub(super) fn selector(&self) -> &str {
        self.scale.status.as_ref().and_then(|status| status.selector.as_deref()).unwrap_or_default()
    }

    /// Sets the replica count. Retries on conflict, because the target's status changes often.
    pub(super) async fn scale(&self, replicas: i32) -> Result<(), HpaError> {
        retry_on_conflict(|| async {
            let mut scale = self.api.get_scale(&self.name).await?;
            scale.spec = Some(ScaleSpec { replicas: Some(replicas) });
            self.api.replace_scale(&self.name, &PostParams::default(), &scale).await
        })
        .await?;
        Ok(())
    }
}
