//! Creates pods from a template in slow-start batches, and deletes pods.

use client::Api;
use client::retry::is_namespace_terminating;
use client::{EventRecorder, EventType, ObjectKey};
use futures::future::join_all;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Resource;
use kube::api::{DeleteParams, PostParams, Preconditions};
use objects::pods::CachedPod;

use crate::expectations::Expectations;

/// A pod of `template`, named by the server after `prefix`.
pub(crate) fn pod(template: &PodTemplateSpec, prefix: &str, namespace: &str, owner: OwnerReference) -> CachedPod {
    let meta = template.metadata.clone().unwrap_or_default();
    CachedPod {
        metadata: ObjectMeta {
            generate_name: Some(generate_name(prefix)),
            namespace: Some(namespace.to_owned()),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: template.spec.clone().map(Into::into),
        status: None,
    }
}

/// Maximum pod name prefix: the five random characters must still fit into a DNS label.
pub(crate) const MAX_PREFIX_LENGTH: usize = 57;

fn generate_name(prefix: &str) -> String {
    let cut = prefix.char_indices().nth(MAX_PREFIX_LENGTH).map_or(prefix, |(end, _)| &prefix[..end]);
    format!("{cut}-")
}

/// Concurrent pod creations or deletions per owner. Templates may be large.
pub(crate) const MAX_BATCH_SIZE: usize = 64;

/// Creates `count` pods in batches of 1, 2, 4 and so on, so that a rejected template costs one request. `make` builds
/// each pod, which is recorded in `expectations` and as an event. Stops after a batch with an error and returns the
/// first error.
pub(crate) async fn slow_start_create<K>(
    api: &Api<CachedPod>,
    owner: &K,
    (expectations, events): (&Expectations, &EventRecorder),
    count: usize,
    make: &(dyn Fn(usize) -> CachedPod + Sync),
) -> Option<kube::Error>
where
    K: Resource<DynamicType = ()>,
{
    let (key, params) = (ObjectKey::of(owner), PostParams::default());
    let (mut done, mut batch) = (0, 1);
    while done < count {
        let end = count.min(done + batch);
        let pods: Vec<CachedPod> = (done..end).map(make).collect();
        let mut failure = None;
        for result in join_all(pods.iter().map(|pod| api.create_meta(&params, pod))).await {
            match result {
                Ok(written) => {
                    expectations.expect_revision(&key, written.revision);
                    let message = format!("Created pod: {}", written.name);
                    events.event(owner, EventType::Normal, "SuccessfulCreate", message);
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        if let Some(error) = failure {
            if !is_namespace_terminating(&error) {
                let message = format!("Error creating: {}", message(&error));
                events.event(owner, EventType::Warning, "FailedCreate", message);
            }
            return Some(error);
        }
        (done, batch) = (end, MAX_BATCH_SIZE.min(batch * 2));
    }
    None
}

/// Records an event that explains why the owner gets no more pods for now (see [`crate::pods::creation_budget`]).
pub(crate) fn report_throttled<K: Resource<DynamicType = ()>>(events: &EventRecorder, owner: &K) {
    let message = "Not creating more pods: too many of them are waiting to be scheduled";
    events.event(owner, EventType::Warning, "TooManyPendingPods", message);
}

/// The API server's status message, if there is one.
pub(crate) fn message(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// Deletes a pod and, only on success, records the deletion in the owner's expectations.
pub(crate) async fn delete_own_pod(
    api: &Api<CachedPod>,
    (owner, expectations): (&ObjectKey, &Expectations),
    pod: &CachedPod,
) -> kube::Result<bool> {
    let found = delete_pod(api, pod).await?;
    expectations.expect_deletion(owner, pod);
    Ok(found)
}

/// Deletes this very pod: not a successor of the same name. True if it was there.
pub(crate) async fn delete_pod(api: &Api<CachedPod>, pod: &CachedPod) -> kube::Result<bool> {
    let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
    let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let deleted = client::retry::optional(api.delete(name, &params).await);
    match deleted {
        Err(error) if client::retry::is_conflict(&error) => Ok(false),
        other => other.map(|found| found.is_some()),
    }
}
