//! Removes the tracking finalizer from pods without a Job, for example pods released after a label change. Otherwise
//! they could never be deleted.

use std::sync::Arc;

use client::{Informer, ObjectKey};
use k8s_openapi::api::batch::v1::Job;
use kube::api::{Patch, PatchParams};
use objects::pods::CachedPod;
use serde_json::json;

use super::accessors;
use crate::context::{Context, synced};
use crate::controller_ref;
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};
use crate::selector_index::selecting;

struct Controller {
    context: Context,
    jobs: Informer<Job>,
    pods: Informer<CachedPod>,
}

pub(super) fn start(context: &Context) {
    let (jobs, pods) = (context.informers.of::<Job>(), context.informers.of::<CachedPod>());
    let queue = context.queue("job-orphans");
    context.feed_pods(&queue, |change| {
        let pod = change.object();
        let orphan = accessors::has_finalizer(pod) && controller_ref::controller_of(&pod.metadata).is_none();
        orphan.then(|| ObjectKey::of(&**pod)).into_iter().collect()
    });
    let ready = vec![synced(&jobs), synced(&pods)];
    context.run(queue, Controller { context: context.clone(), jobs, pods }, ready);
}

/// Whether some job of the namespace may still adopt the pod.
fn is_adoptable(pod: &CachedPod, jobs: &[Arc<Job>]) -> bool {
    pod.metadata.deletion_timestamp.is_none()
        && jobs.iter().filter(|job| job.metadata.deletion_timestamp.is_none()).any(|job| {
            let selector = job.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            selector.is_some_and(|selector| controller_ref::selects(selector, &pod.metadata))
        })
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get_key(&key) else { return Ok(Next::Done) };
        let owned = controller_ref::controller_of(&pod.metadata).is_some();
        if owned || !accessors::has_finalizer(&pod) || is_adoptable(&pod, &selecting(&self.jobs, &pod.metadata)) {
            return Ok(Next::Done);
        }
        let mut finalizers = pod.metadata.finalizers.clone().unwrap_or_default();
        finalizers.retain(|finalizer| finalizer != accessors::FINALIZER);
        let patch = json!({"metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version,
                                        "finalizers": finalizers}});
        let api = self.context.api::<CachedPod>(&key.namespace);
        client::retry::optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(Next::Done)
    }
}
