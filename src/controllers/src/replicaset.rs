//! The ReplicaSet and ReplicationController controllers. Both kinds implement one trait (`kind`) and share one plan
//! (`plan`).

mod kind;
mod plan;

use std::sync::Arc;
use std::time::Duration;

use client::Api;
use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Namespace, ReplicationController};
use objects::pods::CachedPod;

use self::kind::Replicated;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::failure_backoff::FailureBackoff;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use crate::urgency::{self, Urgency};
use crate::{controller_ref, pod_control, pods};

pub(crate) fn start(context: &Context) {
    Controller::<ReplicaSet>::start(context, "replicaset");
    Controller::<ReplicationController>::start(context, "replicationcontroller");
}

struct Controller<K: Replicated> {
    context: Context,
    owners: Informer<K>,
    pods: Informer<CachedPod>,
    namespaces: Informer<Namespace>,
    expectations: Expectations,
    status_writes: Expectations,
    failure_backoff: FailureBackoff,
    events: EventRecorder,
}

/// A terminating pod has already been replaced. Its later changes affect only `terminatingReplicas`.
fn pod_urgency(change: &Change<CachedPod>, all: &Informer<CachedPod>) -> Urgency {
    let was_terminating = pods::is_terminating(change.old().unwrap_or(change.object()));
    let urgency = urgency::of_owned_pod(change, all);
    if was_terminating { urgency.min(Urgency::Batched) } else { urgency }
}

impl<K: Replicated> Controller<K> {
    fn start(context: &Context, name: &'static str) {
        let (owners, pods) = (context.informers.of::<K>(), context.informers.of::<CachedPod>());
        let queue: Queue = context.queue(name);
        context.feed_own_batched(&owners, &queue);
        let namespaces = context.informers.of::<Namespace>();
        let waiting = owners.clone();
        // The cache may still show a terminating namespace after a new one with the same name was created.
        context.feed(&namespaces, &queue, move |change| match change {
            Change::Deleted(namespace) => {
                let owners = waiting.in_namespace(namespace.metadata.name.as_deref().unwrap_or_default());
                owners.iter().map(|owner| ObjectKey::of(&**owner)).collect()
            }
            Change::Added(_) | Change::Modified { .. } => Vec::new(),
        });
        context.feed_pod_owners(&owners, &queue, move |change, all| {
            pod_urgency(change, all).unless_terminating(&namespaces, change.object())
        });
        let ready = vec![synced(&owners), synced(&pods)];
        let events = context.recorder(K::COMPONENT);
        let (expectations, failure_backoff) = (Expectations::default(), FailureBackoff::default());
        let controller = Self {
            context: context.clone(),
            owners,
            pods,
            namespaces: context.informers.of(),
            expectations,
            status_writes: Expectations::default(),
            failure_backoff,
            events,
        };
        context.run(queue, controller, ready);
    }

    async fn claimed(&self, owner: &K) -> Result<Vec<Arc<CachedPod>>, ReconcileError> {
        let meta = owner.meta();
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let uid = meta.uid.as_deref().unwrap_or_default();
        let deleted = meta.deletion_timestamp.is_some();
        let selector = owner.label_selector();
        let candidates = controller_ref::candidates(&self.pods, namespace, uid, &selector)?;
        let claims = controller_ref::classify(candidates, &controller_ref::selector(&selector)?, uid, deleted);
        controller_ref::adopt_and_release(
            &self.context.api::<K>(namespace),
            &self.context.api::<CachedPod>(namespace),
            owner,
            claims,
        )
        .await
    }

    /// The pods of `owner` and of its siblings under the same parent, such as one deployment's replica sets.
    fn related_pods(&self, owner: &K) -> Vec<Arc<CachedPod>> {
        let namespace = owner.meta().namespace.as_deref().unwrap_or_default();
        let pods = |of: &K| controller_ref::owned(&self.pods, namespace, of.meta().uid.as_deref().unwrap_or_default());
        let Some(parent) = controller_ref::controller_of(owner.meta()) else { return pods(owner) };
        controller_ref::owned(&self.owners, namespace, &parent.uid).iter().flat_map(|sibling| pods(sibling)).collect()
    }

    /// Applies the plan. Returns the API error to show in the status, if any.
    async fn scale(&self, owner: &K, key: &ObjectKey, plan: &plan::Plan) -> Option<kube::Error> {
        let api: Api<CachedPod> = self.context.api(&key.namespace);
        let mut refused = None;
        if plan.throttled {
            pod_control::report_throttled(&self.events, owner);
        }
        if plan.create > 0
            && let Some(template) = owner.template()
        {
            let pod =
                pod_control::pod(template, &key.name, &key.namespace, controller_ref::controller_reference(owner));
            let observers = (&self.expectations, &self.events);
            refused = pod_control::slow_start_create(&api, owner, observers, plan.create, &|_| pod.clone()).await;
        }
        // Concurrent deletions share a commit, and their endpoints leave the EndpointSlice in few writes.
        for batch in plan.delete.chunks(pod_control::MAX_BATCH_SIZE) {
            let mut deletions = Vec::with_capacity(batch.len());
            for pod in batch {
                deletions.push(pod_control::delete_own_pod(&api, (key, &self.expectations), pod));
            }
            let results = join_all(deletions).await;
            for (pod, result) in batch.iter().zip(results) {
                match result {
                    Ok(_) => {
                        let message = format!("Deleted pod: {}", pods::name(pod));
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
        }
        refused
    }
}

impl<K: Replicated> Reconcile for Controller<K> {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        // Check before reading, so that the objects are at least as recent as the writes.
        let is_current =
            self.status_writes.satisfied(&key, &self.owners) && self.expectations.satisfied(&key, &self.pods);
        let Some(owner) = self.owners.get_key(&key) else {
            self.expectations.forget(&key);
            self.status_writes.forget(&key);
            self.failure_backoff.forget(&key);
            return Ok(Next::Done);
        };
        if !is_current {
            return Ok(Next::StaleCache);
        }
        let pods = self.claimed(&owner).await?;
        let now = Timestamp::now();
        let status = plan::count(&pods, owner.template(), owner.min_ready_seconds(), now);
        let (mut refused, mut again) = (None, None);
        if owner.meta().deletion_timestamp.is_none() {
            let mut plan = plan::plan(owner.replicas(), &pods, || self.related_pods(&owner), now);
            // Admission rejects new pods in a terminating namespace.
            if plan.create > 0 && crate::namespace::is_terminating(&self.namespaces, &key.namespace) {
                plan.create = 0;
            }
            if plan.create > 0 {
                let (remaining, wait) = self.failure_backoff.creation_budget(&key, &pods, now);
                plan.create = plan.create.min(remaining);
                again = wait;
            }
            refused = self.scale(&owner, &key, &plan).await;
            let scaled = plan.delete.len() + owner.template().map_or(0, |_| plan.create);
            if scaled > 0 && refused.is_none() {
                // The counts are out of date now, so sync again. After a spec change that this sync has carried out
                // completely, that sync writes the only status.
                let is_complete = usize::try_from(status.replicas.abs_diff(owner.replicas())) == Ok(scaled);
                if is_complete && owner.observed_generation() != owner.meta().generation {
                    return Ok(Next::After(Duration::ZERO));
                }
                again = Some(Duration::ZERO);
            }
        }
        let message = refused.as_ref().map(pod_control::message);
        if let Some(revision) = owner.write_status(&self.context, &status, message, now).await? {
            self.status_writes.expect_revision(&key, revision);
        }
        match refused {
            Some(error) => Err(error.into()),
            None => Ok(Next::soonest([status.next_available, again])),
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
    use k8s_openapi::api::core::v1::{PodSpec, PodTemplateSpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
    use kube::api::{DeleteParams, Patch, PatchParams};
    use objects::pods::CachedPod;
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
        let pod = fake.list::<CachedPod>()[0].clone();
        fake.delete::<CachedPod>("ns", pods::name(&pod)).unwrap();
        fake.wait_for(|f| (f.list::<CachedPod>().len() == 5).then_some(())).await.expect("replaced");
        let api: Api<ReplicaSet> = Api::namespaced(fake.client(), "ns");
        let patch = Patch::Merge(json!({"spec": {"replicas": 2}}));
        api.patch("web", &PatchParams::default(), &patch).await.unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 2)).await.expect("scaled down");
        assert_eq!(fake.list::<CachedPod>().len(), 2);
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
        let adopted = |f: &FakeApi| f.get::<CachedPod>("ns", "orphan")?.metadata.owner_references;
        let owners = fake.wait_for(adopted).await.expect("adopted");
        assert_eq!((owners[0].kind.as_str(), owners[0].controller), ("ReplicaSet", Some(true)));
        fake.wait_for(|f| status(f).filter(|s| s.available_replicas == Some(1))).await.expect("counted");
        assert_eq!(fake.list::<CachedPod>().len(), 1);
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
        let made =
            fake.wait_for(|f| Some(f.list::<CachedPod>()).filter(|pods| pods.len() == 5)).await.expect("five pods");
        let refused = std::time::Instant::now();
        for mut pod in made {
            pod.status.get_or_insert_default().phase = Some("Failed".into());
            fake.put(&pod).unwrap();
        }
        let pods =
            fake.wait_for(|f| Some(f.list::<CachedPod>()).filter(|pods| pods.len() > 5)).await.expect("another try");
        assert!(refused.elapsed().as_millis() >= 900, "{:?}", refused.elapsed());
        let trying = pods.iter().find(|pod| pods::is_active(pod)).unwrap().clone();
        let up = pods::fixture::ready("any", "n", 0).status;
        fake.put(&CachedPod { status: up, ..trying }).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 5)).await.expect("the others follow");
        assert_eq!(fake.list::<CachedPod>().len(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn many_ready_pods_cause_few_status_writes() {
        let (fake, _stop) = started();
        fake.put(&replica_set(120)).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.replicas == 120)).await.expect("all pods");
        let mut ticks = tokio::time::interval(std::time::Duration::from_millis(5));
        for pod in fake.list::<CachedPod>() {
            ticks.tick().await;
            fake.put(&CachedPod { status: pods::fixture::ready("any", "n", 0).status, ..pod }).unwrap();
        }
        let last_ready = tokio::time::Instant::now();
        fake.wait_for(|f| status(f).filter(|s| s.ready_replicas == Some(120))).await.expect("all ready");
        assert!(last_ready.elapsed().as_millis() < 100, "{:?}", last_ready.elapsed());
        let written = fake.writes().iter().filter(|w| w.ends_with("/replicasets/web/status")).count();
        assert!(written < 12, "{written} status writes for 120 pods");
    }

    #[tokio::test]
    async fn creates_no_pods_in_a_terminating_namespace() {
        use k8s_openapi::api::core::v1::Namespace;
        let fake = FakeApi::new();
        let namespace = json!({"metadata": {"name": "ns", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"finalizers": ["kubernetes"]}});
        fake.put(&serde_json::from_value::<Namespace>(namespace).unwrap()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        context.informers.of::<Namespace>().synced().await;
        super::start(&context);
        let mut set = replica_set(2);
        set.metadata.generation = Some(1);
        fake.put(&set).unwrap();
        fake.wait_for(status).await.expect("a sync");
        assert!(fake.list::<CachedPod>().is_empty());
    }
}
