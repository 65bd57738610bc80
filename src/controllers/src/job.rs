//! The Job controller: runs pods until enough have succeeded. Pods carry a tracking finalizer until the Job's status
//! counts them, so that none is lost or counted twice.

pub(crate) mod accessors;
mod indexes;
mod orphans;
mod per_index;
mod plan;
mod policy;
mod ttl;

use std::sync::Arc;

use client::Api;
use client::retry::{is_conflict, optional};
use client::{EventRecorder, EventType, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::Job;
use kube::api::{Patch, PatchParams, PostParams};
use objects::pods::CachedPod;
use serde_json::json;

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::runner::{Next, Reconcile};
use crate::urgency::{self, Urgency};
use crate::{controller_ref, pod_control, pods};

/// Pods with the tracking finalizer, by the `namespace/name` of their Job.
const TRACKED_BY_JOB: Index<CachedPod> = Index {
    name: "tracked pods by job",
    values: |pod| {
        let job =
            controller_ref::controller_of(&pod.metadata).filter(|r| r.kind == "Job" && accessors::has_finalizer(pod));
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        job.map(|job| format!("{namespace}/{}", job.name)).into_iter().collect()
    },
};

struct Controller {
    context: Context,
    jobs: Informer<Job>,
    pods: Informer<CachedPod>,
    expectations: Expectations,
    status_writes: Expectations,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    ttl::start(context);
    orphans::start(context);
    let (jobs, pods) = (context.informers.of::<Job>(), context.informers.of::<CachedPod>());
    let queue = context.queue("job");
    context.feed_own_batched(&jobs, &queue);
    // No pod update is ignored: the plan also reads finalizers, conditions and restart counts.
    context.feed_pod_owners(&jobs, &queue, |change, all| urgency::of_owned_pod(change, all).max(Urgency::Batched));
    let ready = vec![synced(&jobs), synced(&pods)];
    let events = context.recorder("job-controller");
    context.run(
        queue,
        Controller {
            context: context.clone(),
            jobs,
            pods,
            expectations: Expectations::default(),
            status_writes: Expectations::default(),
            events,
        },
        ready,
    );
}

impl Controller {
    async fn claimed(&self, job: &Job) -> Result<Vec<Arc<CachedPod>>, ReconcileError> {
        let meta = &job.metadata;
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let uid = meta.uid.as_deref().unwrap_or_default();
        let Some(selector) = job.spec.as_ref().and_then(|s| s.selector.clone()) else {
            return Ok(controller_ref::owned(&self.pods, namespace, uid));
        };
        let candidates = controller_ref::candidates(&self.pods, namespace, uid, &selector)?;
        let claims = controller_ref::classify(
            candidates,
            &controller_ref::selector(&selector)?,
            uid,
            meta.deletion_timestamp.is_some(),
        );
        controller_ref::adopt_and_release(&self.context.api(namespace), &self.context.api(namespace), job, claims).await
    }

    /// Does nothing if the pod was deleted or replaced.
    async fn remove_tracking_finalizer(&self, api: &Api<CachedPod>, pod: &CachedPod) -> Result<(), ReconcileError> {
        let mut finalizers = pod.metadata.finalizers.clone().unwrap_or_default();
        finalizers.retain(|finalizer| finalizer != accessors::FINALIZER);
        let patch = json!({"metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version,
                                        "finalizers": finalizers}});
        optional(api.patch_meta(pods::name(pod), &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(())
    }

    async fn delete(
        &self,
        api: &Api<CachedPod>,
        key: &ObjectKey,
        job: &Job,
        pod: &CachedPod,
    ) -> Result<(), ReconcileError> {
        self.remove_tracking_finalizer(api, pod).await?;
        pod_control::delete_own_pod(api, (key, &self.expectations), pod).await?;
        self.events.event(job, EventType::Normal, "SuccessfulDelete", format!("Deleted pod: {}", pods::name(pod)));
        Ok(())
    }

    /// Removes the finalizers from the pods of a deleted Job.
    async fn release_pods_of_deleted_job(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        self.expectations.forget(key);
        self.status_writes.forget(key);
        let (api, mut refused) = (self.context.api::<CachedPod>(&key.namespace), None);
        for pod in self.pods.by_index(&TRACKED_BY_JOB, &key.to_string()) {
            refused = self.remove_tracking_finalizer(&api, &pod).await.err().or(refused);
        }
        refused.map_or(Ok(Next::Done), Err)
    }

    /// Removes finalizers only from pods that the stored status accounts for.
    async fn apply_plan(&self, key: &ObjectKey, job: &Job, plan: &plan::Plan) -> Result<(), ReconcileError> {
        let api = self.context.api::<CachedPod>(&key.namespace);
        for pod in &plan.release {
            match self.remove_tracking_finalizer(&api, pod).await {
                // The pod changed, and its update event enqueues the Job again.
                Err(ReconcileError::Api(error)) if is_conflict(&error) => {}
                other => other?,
            }
        }
        let mut refused = None;
        for pod in &plan.delete {
            // Continue with the other pods.
            refused = self.delete(&api, key, job, pod).await.err().or(refused);
        }
        if let Some(error) = refused {
            return Err(error);
        }
        if plan.throttled {
            pod_control::report_throttled(&self.events, job);
        }
        let pod = |at: usize| accessors::pod(job, plan.create[at], plan.count_before(plan.create[at]));
        let observers = (&self.expectations, &self.events);
        let error = pod_control::slow_start_create(&api, job, observers, plan.create.len(), &pod).await;
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let is_current = self.status_writes.satisfied(&key, &self.jobs);
        let Some(job) = self.jobs.get_key(&key) else { return self.release_pods_of_deleted_job(&key).await };
        let foreign = job.spec.as_ref().and_then(|s| s.managed_by.as_deref());
        if foreign.is_some_and(|manager| manager != "kubernetes.io/job-controller") {
            return Ok(Next::Done);
        }
        if !is_current || !self.expectations.satisfied(&key, &self.pods) {
            return Ok(Next::StaleCache);
        }
        let owned = self.claimed(&job).await?;
        let plan = plan::plan(&plan::JobState { job: &job, pods: &owned, now: Timestamp::now() });
        if job.status.as_ref() != Some(&plan.status) && job.metadata.deletion_timestamp.is_none() {
            let object = Job { status: Some(plan.status.clone()), ..(*job).clone() };
            let api = self.context.api::<Job>(&key.namespace);
            let written = api.replace_status_meta(&key.name, &PostParams::default(), &object).await?;
            self.status_writes.expect_revision(&key, written.revision);
        }
        if let Some((good, reason, message)) = &plan.event {
            let kind = if *good { EventType::Normal } else { EventType::Warning };
            self.events.event(&*job, kind, reason, message.clone());
        }
        self.apply_plan(&key, &job, &plan).await?;
        Ok(Next::soonest([plan.requeue_after]))
    }
}

/// The Job controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::batch::v1::Job;
    use kube::api::{Patch, PatchParams};
    use objects::pods::CachedPod;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::accessors;
    use crate::Config;
    use crate::context::Context;

    #[tokio::test]
    async fn a_job_runs_to_completion_and_is_cleaned_up() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let job = json!({"metadata": {"name": "j", "namespace": "ns"}, "spec": {
        "completions": 2, "parallelism": 2, "ttlSecondsAfterFinished": 0,
        "selector": {"matchLabels": {"job": "j"}},
        "template": {"metadata": {"labels": {"job": "j"}},
                     "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}}}});
        fake.put(&serde_json::from_value::<Job>(job).unwrap()).unwrap();
        let pods = fake.wait_for(|f| Some(f.list::<CachedPod>()).filter(|p| p.len() == 2)).await.expect("pods");
        assert!(pods.iter().all(accessors::has_finalizer));
        let api: Api<CachedPod> = Api::namespaced(fake.client(), "ns");
        for pod in &pods {
            let done = Patch::Merge(json!({"status": {"phase": "Succeeded"}}));
            api.patch_status(pod.metadata.name.as_deref().unwrap(), &PatchParams::default(), &done).await.unwrap();
        }
        fake.wait_for(|f| f.list::<CachedPod>().iter().all(|p| !accessors::has_finalizer(p)).then_some(()))
            .await
            .expect("released");
        // The time to live of zero deletes it, in the foreground, once it is complete.
        let ending = |f: &FakeApi| f.get::<Job>("ns", "j").filter(|j| j.metadata.deletion_timestamp.is_some());
        let job = fake.wait_for(ending).await.expect("deleted after it finished");
        assert_eq!(job.status.unwrap().succeeded, Some(2));
        assert_eq!(fake.list::<CachedPod>().len(), 2);
    }

    #[tokio::test]
    async fn a_deletion_that_fails_is_tried_again_soon() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let job = json!({"metadata": {"name": "j", "namespace": "ns"}, "spec": {
        "selector": {"matchLabels": {"job": "j"}},
        "template": {"metadata": {"labels": {"job": "j"}},
                     "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}}}});
        fake.put(&serde_json::from_value::<Job>(job).unwrap()).unwrap();
        fake.wait_for(|f| f.list::<CachedPod>().pop()).await.expect("a pod");
        fake.fail_once("DELETE", "/pods/", Failure::new(500, "InternalError", "a webhook does not answer"));
        let api: Api<Job> = Api::namespaced(fake.client(), "ns");
        let suspended = Patch::Merge(json!({"spec": {"suspend": true}}));
        api.patch("j", &PatchParams::default(), &suspended).await.unwrap();
        fake.wait_for(|f| f.list::<CachedPod>().is_empty().then_some(())).await.expect("no pod of a suspended job");
    }

    #[tokio::test]
    async fn failed_pod_deletion_does_not_block_others() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let job = json!({"metadata": {"name": "j", "namespace": "ns"}, "spec": {
        "selector": {"matchLabels": {"job": "j"}}, "parallelism": 3, "completions": 3,
        "template": {"metadata": {"labels": {"job": "j"}},
                     "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}}}});
        fake.put(&serde_json::from_value::<Job>(job).unwrap()).unwrap();
        let three = |f: &FakeApi| Some(f.list::<CachedPod>()).filter(|pods| pods.len() == 3);
        for pod in fake.wait_for(three).await.expect("three pods") {
            let path = format!("/pods/{}", pod.metadata.name.unwrap());
            fake.fail_once("DELETE", &path, Failure::new(403, "Forbidden", "not yet"));
        }
        let api: Api<Job> = Api::namespaced(fake.client(), "ns");
        let suspended = Patch::Merge(json!({"spec": {"suspend": true}}));
        api.patch("j", &PatchParams::default(), &suspended).await.unwrap();
        fake.wait_for(|f| f.list::<CachedPod>().is_empty().then_some(())).await.expect("no pod of a suspended job");
        let mut tried = fake.writes();
        tried.retain(|write| write.starts_with("DELETE "));
        tried.truncate(3);
        tried.sort();
        tried.dedup();
        assert_eq!(tried.len(), 3, "each had its turn before the first had its second");
    }

    #[tokio::test]
    async fn removes_finalizer_from_orphaned_pod() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let pod = json!({"metadata": {"name": "left", "namespace": "ns", "labels": {"job": "gone"},
        "finalizers": [accessors::FINALIZER, "example.com/kept"]}, "status": {"phase": "Succeeded"}});
        fake.put(&serde_json::from_value::<CachedPod>(pod).unwrap()).unwrap();
        let kept = |f: &FakeApi| f.get::<CachedPod>("ns", "left")?.metadata.finalizers.filter(|list| list.len() == 1);
        let finalizers = fake.wait_for(kept).await.expect("the finalizer taken off");
        assert_eq!(finalizers, ["example.com/kept"]);
    }
}
