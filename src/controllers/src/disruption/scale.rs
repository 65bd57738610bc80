//! Finds the desired replica count of a pod's owner: from informers for built-in kinds, otherwise from the `scale`
//! subresource.

use client::Informer;
use client::informer::Observed;
use client::retry::{is_not_found, optional};
use futures::future::BoxFuture;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Api;
use kube::core::{ApiResource, DynamicObject, GroupVersionKind, TypeMeta};
use kube::discovery::{ApiCapabilities, pinned_kind};

use crate::context::{Context, synced};
use crate::controller_ref;
use crate::error::ReconcileError;

pub(super) struct ScaleFinder {
    client: kube::Client,
    pub(super) replica_sets: Informer<ReplicaSet>,
    pub(super) deployments: Informer<Deployment>,
    pub(super) stateful_sets: Informer<StatefulSet>,
    pub(super) controllers: Informer<ReplicationController>,
}

fn get<K: Observed>(informer: &Informer<K>, namespace: &str, owner: &OwnerReference) -> Option<std::sync::Arc<K>> {
    informer.get(namespace, &owner.name).filter(|object| object.meta().uid.as_ref() == Some(&owner.uid))
}

impl ScaleFinder {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            client: context.client.clone(),
            replica_sets: context.informers.of(),
            deployments: context.informers.of(),
            stateful_sets: context.informers.of(),
            controllers: context.informers.of(),
        }
    }

    pub(super) fn synced(&self) -> Vec<BoxFuture<'static, ()>> {
        vec![
            synced(&self.replica_sets),
            synced(&self.deployments),
            synced(&self.stateful_sets),
            synced(&self.controllers),
        ]
    }

    /// The UID and desired replicas of `owner`, or of the Deployment that controls it.
    pub(super) async fn find(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<(String, i32)>, ReconcileError> {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let replicas = |wanted: Option<i32>| Some((owner.uid.clone(), wanted.unwrap_or(1)));
        Ok(match (group, owner.kind.as_str()) {
            ("apps", "ReplicaSet") => {
                let Some(set) = get(&self.replica_sets, namespace, owner) else { return Ok(None) };
                match controller_ref::controller_of(&set.metadata) {
                    Some(above) if above.kind == "Deployment" => get(&self.deployments, namespace, above)
                        .map(|d| (above.uid.clone(), d.spec.replicas.unwrap_or(1))),
                    _ => replicas(set.spec.replicas),
                }
            }
            ("apps", "StatefulSet") => {
                get(&self.stateful_sets, namespace, owner).and_then(|set| replicas(set.spec.replicas))
            }
            ("", "ReplicationController") => get(&self.controllers, namespace, owner)
                .and_then(|set| replicas(set.spec.as_ref().and_then(|s| s.replicas))),
            _ => self.subresource(namespace, owner).await?,
        })
    }

    async fn subresource(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<(String, i32)>, ReconcileError> {
        let types = TypeMeta { api_version: owner.api_version.clone(), kind: owner.kind.clone() };
        let Ok(gvk) = GroupVersionKind::try_from(types) else { return Ok(None) };
        let (resource, capabilities) = match pinned_kind(&self.client, &gvk).await {
            Ok(found) => found,
            Err(kube::Error::Discovery(_)) => return Ok(None),
            Err(error) if is_not_found(&error) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if let Some(message) = lacks_scale(&resource, &capabilities) {
            return Err(ReconcileError::Blocked(message));
        }
        let api: Api<DynamicObject> = Api::namespaced_with(self.client.clone(), namespace, &resource);
        let Some(scale) = optional(api.get_scale(&owner.name).await)? else { return Ok(None) };
        let same = scale.metadata.uid.as_ref() == Some(&owner.uid);
        Ok(scale.spec.filter(|_| same).map(|spec| (owner.uid.clone(), spec.replicas.unwrap_or(0))))
    }
}

/// Upstream's error for an owner without a `scale` subresource, usually a Job.
fn lacks_scale(resource: &ApiResource, capabilities: &ApiCapabilities) -> Option<String> {
    let has_scale = capabilities.subresources.iter().any(|(part, _)| part.plural == "scale");
    let name = if resource.group.is_empty() {
        resource.plural.clone()
    } else {
        format!("{}.{}", resource.plural, resource.group)
    };
    (!has_scale).then(|| format!("{name} does not implement the scale subresource"))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::batch::v1::Job;
    use kube::discovery::Scope;

    use super::*;

    #[test]
    fn reports_owner_without_scale_subresource() {
        let jobs = ApiResource::erase::<Job>(&());
        let with = |parts: &[&str]| ApiCapabilities {
            scope: Scope::Namespaced,
            subresources: parts
                .iter()
                .map(|part| (ApiResource { plural: (*part).to_owned(), ..jobs.clone() }, with_nothing()))
                .collect(),
            operations: Vec::new(),
        };
        let refused = lacks_scale(&jobs, &with(&["status"]));
        assert_eq!(refused.as_deref(), Some("jobs.batch does not implement the scale subresource"));
        assert_eq!(lacks_scale(&jobs, &with(&["status", "scale"])), None);
    }

    fn with_nothing() -> ApiCapabilities {
        ApiCapabilities { scope: Scope::Namespaced, subresources: Vec::new(), operations: Vec::new() }
    }
}
