//! The ReplicaSet and ReplicationController controllers. Both kinds implement one trait (`kind`) and share one plan
//! (`plan`).

mod kind;
mod plan;

use std::sync::Arc;

use client::Api;
use client::{EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, ReplicationController};

use self::kind::Replicated;
use crate::context::{Context, synced};
use crate::controller_ref;
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::failure_backoff::FailureBackoff;
use crate::pod_control;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};

pub(crate) fn start(context: &Context) {
    Controller::<ReplicaSet>::start(context, "replicaset");
    Controller::<ReplicationController>::start(context, "replicationcontroller");
}

struct Controller<K: Replicated> {
    context: Context,
    owners: Informer<K>,
    pods: Informer<Pod>,
    expectations: Expectations,
    failure_backoff: FailureBackoff,
    events: EventRecorder,
}

impl<K: Replicated> Controller<K> {
    fn start(context: &Context, name: &'static str) {
        let (owners, pods) = (context.informers.of::<K>(), context.informers.of::<Pod>());
        let queue: Queue = context.queue(name);
        context.feed_own(&owners, &queue);
        let adopters = owners.clone();
        context.feed(&pods, &queue, move |change| {
            controller_ref::owner_keys(change, &adopters, |owner| Some(owner.label_selector()))
        });
        let ready = vec![synced(&owners), synced(&pods)];
        let events = context.recorder(K::COMPONENT);
        let (expectations, failure_backoff) = (Expectations::default(), FailureBackoff::default());
        let controller = Self { context: context.clone(), owners, pods, expectations, failure_backoff, events };
        context.run(queue, controller, ready);
    }

    async fn claimed(&self, owner: &K, selector: &kube::core::Selector) -> Result<Vec<Arc<Pod>>, ReconcileError> {
        let meta = owner.meta();
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let uid = meta.uid.as_deref().unwrap_or_default();
        let deleted = meta.deletion_timestamp.is_some();
        let claims =
            controller_ref::classify(controller_ref::candidates(&self.pods, namespace, uid), selector, uid, deleted);
        controller_ref::adopt_and_release(
            &self.context.api::<K>(namespace),
            &self.context.api::<Pod>(namespace),
            owner,
            claims,
        )
        .await
    }

    /// The pods of `owner` and of its siblings under the same parent, such as one deployment's replica sets.
    fn related_pods(&self, owner: &K) -> Vec<Arc<Pod>> {
        let namespace = owner.meta().namespace.as_deref().unwrap_or_default();
        let pods = |of: &K| controller_ref::owned(&self.pods, namespace, of.meta().uid.as_deref().unwrap_or_default());
        let Some(parent) = controller_ref::controller_of(owner.meta()) else { return pods(owner) };
        controller_ref::owned(&self.owners, namespace, &parent.uid).iter().flat_map(|sibling| pods(sibling)).collect()
    }

    /// Applies the plan. Returns the API error to show in the status, if any.
    async fn scale(&self, owner: &K, key: &ObjectKey, plan: &plan::Plan) -> Option<kube::Error> {
        let api: Api<Pod> = self.context.api(&key.namespace);
        let mut refused = None;
        if plan.throttled {
            pod_control::report_throttled(&self.events, owner);
        }
        if plan.create > 0
            && let Some(template) = owner.template()
        {
            let pod =
                pod_control::pod(template, &key.name, &key.namespace, controller_ref::controller_reference(owner));
            let told = (&self.expectations, &self.events);
            refused = pod_control::slow_start_create(&api, owner, told, plan.create, &|_| pod.clone()).await;
        }
        for pod in &plan.delete {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            match pod_control::delete_own_pod(&api, (key, &self.expectations), pod).await {
                Ok(_) => {
                    let message = format!("Deleted pod: {name}");
                    self.events.event(owner, EventType::Normal, "SuccessfulDelete", message);
                }
                Err(error) => {
                    let message = format!("Error deleting: {}", pod_control::message(&error));
                    self.events.event(owner, EventType::Warning, "FailedDelete", message);
                    // Continue with the other pods.
                    refused = Some(error);
                }
            }
        }
        refused
    }
}

impl<K: Replicated> Reconcile for Controller<K> {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(owner) = self.owners.get_key(&key) else {
            self.expectations.forget(&key);
            self.failure_backoff.forget(&key);
            return Ok(Next::Done);
        };
        let settled = self.expectations.satisfied(&key, &self.pods);
        let selector = owner.label_selector().try_into()?;
        let pods = self.claimed(&owner, &selector).await?;
        let now = Timestamp::now();
        let (mut refused, mut pause) = (None, None);
        if settled && owner.meta().deletion_timestamp.is_none() {
            let mut plan = plan::plan(owner.replicas(), &pods, || self.related_pods(&owner), now);
            if plan.create > 0 {
                let (room, wait) = self.failure_backoff.creation_budget(&key, &pods, now);
                plan.create = plan.create.min(room);
                pause = wait;
            }
            refused = self.scale(&owner, &key, &plan).await;
        }
        let status = plan::count(&pods, owner.template(), owner.min_ready_seconds(), now);
        owner.write_status(&self.context, &status, refused.as_ref().map(pod_control::message), now).await?;
        match refused {
            Some(error) => Err(error.into()),
            None => Ok(Next::soonest([
                status.next_available,
                pause,
                (!settled).then_some(crate::expectations::RECHECK_DELAY),
            ])),
        }
    }
}

/// The ReplicaSet controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetSpec};
    use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
    use kube::api::{DeleteParams, Patch, PatchParams};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use crate::context::Context;
    use crate::{Config, pods};

    fn replica_set(replicas: i32) -> ReplicaSet {
        let labels = Some([("app".to_owned(), "a".to_owned())].into());
        ReplicaSet {
            metadata: ObjectMeta { name: Some("web".into()), namespace: Some("ns".into()), ..Default::default() },
            spec: ReplicaSetSpec {
                replicas: Some(replicas),
                selector: LabelSelector { match_labels: labels.clone(), ..Default::default() },
                template: Some(PodTemplateSpec {
                    metadata: Some(ObjectMeta { labels, ..Default::default() }),
                    spec: Some(PodSpec::default()),
                }),
                min_ready_seconds: None,
            },
            status: None,
        }
    }

    fn started() -> (FakeApi, CancellationToken) {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        super::start(&context);
        (fake, stop)
    }

    fn status(fake: &FakeApi) -> Option<k8s_openapi::api::apps::v1::ReplicaSetStatus> {
        fake.get::<ReplicaSet>("ns", "web")?.status
    }

    #[tokio::test]
    async fn creates_replaces_and_scales_down_without_overshoot() {
        let (fake, _stop) = started();
        fake.put(&replica_set(5)).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 5)).await.expect("five pods");
        let pod = fake.list::<Pod>()[0].clone();
        fake.delete::<Pod>("ns", pods::name(&pod)).unwrap();
        fake.wait_for(|f| (f.list::<Pod>().len() == 5).then_some(())).await.expect("replaced");
        let api: Api<ReplicaSet> = Api::namespaced(fake.client(), "ns");
        let patch = Patch::Merge(json!({"spec": {"replicas": 2}}));
        api.patch("web", &PatchParams::default(), &patch).await.unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 2)).await.expect("scaled down");
        assert_eq!(fake.list::<Pod>().len(), 2);
        let created = fake.writes().iter().filter(|w| *w == "POST /api/v1/namespaces/ns/pods").count();
        assert_eq!(created, 6);
        api.delete("web", &DeleteParams::default()).await.unwrap();
    }

    #[tokio::test]
    async fn create_failure_shows_in_status_until_resolved() {
        let (fake, _stop) = started();
        for _ in 0..6 {
            fake.fail_once("POST", "/pods", Failure::new(403, "Forbidden", "exceeded quota"));
        }
        fake.put(&replica_set(1)).unwrap();
        let failed = fake
            .wait_for(|f| status(f)?.conditions?.into_iter().find(|c| c.type_.as_deref() == Some("ReplicaFailure")))
            .await
            .expect("condition");
        assert_eq!(failed.message.as_deref(), Some("exceeded quota"));
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 1 && s.conditions.is_none())).await.expect("recovered");
    }

    #[tokio::test]
    async fn delete_failure_shows_in_status() {
        let (fake, _stop) = started();
        fake.put(&replica_set(2)).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 2)).await.expect("two pods");
        for _ in 0..1000 {
            fake.fail_once("DELETE", "/pods/", Failure::new(403, "Forbidden", "somebody wants to keep it"));
        }
        let api: Api<ReplicaSet> = Api::namespaced(fake.client(), "ns");
        api.patch("web", &PatchParams::default(), &Patch::Merge(json!({"spec": {"replicas": 1}}))).await.unwrap();
        let failed = fake.wait_for(|f| status(f)?.conditions?.pop()).await.expect("condition");
        assert_eq!((failed.reason.as_deref(), failed.status.as_deref()), (Some("FailedDelete"), Some("True")));
    }

    #[tokio::test]
    async fn repeated_create_failures_update_status_once() {
        let (fake, _stop) = started();
        for pod in 0..6 {
            fake.fail_once("POST", "/pods", Failure::new(403, "Forbidden", format!("pods \"web-{pod}\" is forbidden")));
        }
        fake.put(&replica_set(1)).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 1 && s.conditions.is_none())).await.expect("recovered");
        let written = fake.writes().iter().filter(|w| w.ends_with("/replicasets/web/status")).count();
        assert!((1..7).contains(&written), "{written} writes for 6 refusals and their end");
    }

    #[tokio::test]
    async fn an_orphan_that_matches_is_adopted() {
        let (fake, _stop) = started();
        let orphan = pods::fixture::labelled(pods::fixture::ready("orphan", "n", 0), &[("app", "a")]);
        fake.put(&orphan).unwrap();
        fake.put(&replica_set(1)).unwrap();
        let adopted = |f: &FakeApi| f.get::<Pod>("ns", "orphan")?.metadata.owner_references;
        let owners = fake.wait_for(adopted).await.expect("adopted");
        assert_eq!((owners[0].kind.as_str(), owners[0].controller), ("ReplicaSet", Some(true)));
        fake.wait_for(|f| status(f).filter(|s| s.available_replicas == Some(1))).await.expect("counted");
        assert_eq!(fake.list::<Pod>().len(), 1);
    }

    #[tokio::test]
    async fn huge_replica_count_does_not_starve_others() {
        let (fake, _stop) = started();
        fake.put(&replica_set(i32::MAX)).unwrap();
        fake.wait_for(|f| f.writes().iter().any(|w| w.ends_with("/pods")).then_some(())).await.expect("its first pod");
        let mut small = replica_set(2);
        small.metadata.name = Some("small".into());
        let (spec, labels) = (&mut small.spec, Some([("app".to_owned(), "b".to_owned())].into()));
        spec.selector.match_labels.clone_from(&labels);
        spec.template.as_mut().unwrap().metadata.as_mut().unwrap().labels = labels;
        fake.put(&small).unwrap();
        let served = |f: &FakeApi| f.get::<ReplicaSet>("ns", "small")?.status.filter(|s| s.replicas == 2);
        fake.wait_for(served).await.expect("the small one has its pods");
    }

    #[tokio::test]
    async fn immediate_pod_failures_back_off_to_one_probe_pod() {
        let (fake, _stop) = started();
        fake.put(&replica_set(5)).unwrap();
        let made = fake.wait_for(|f| Some(f.list::<Pod>()).filter(|pods| pods.len() == 5)).await.expect("five pods");
        let refused = std::time::Instant::now();
        for mut pod in made {
            pod.status.get_or_insert_default().phase = Some("Failed".into());
            fake.put(&pod).unwrap();
        }
        let pods = fake.wait_for(|f| Some(f.list::<Pod>()).filter(|pods| pods.len() > 5)).await.expect("another try");
        assert!(refused.elapsed().as_millis() >= 900, "{:?}", refused.elapsed());
        let trying = pods.iter().find(|pod| pods::is_active(pod)).unwrap().clone();
        let up = pods::fixture::ready("any", "n", 0).status;
        fake.put(&Pod { status: up, ..trying }).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 5)).await.expect("the others follow");
        assert_eq!(fake.list::<Pod>().len(), 10);
    }
}
