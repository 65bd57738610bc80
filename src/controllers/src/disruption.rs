//! The PodDisruptionBudget controller: computes how many pods may be evicted. The Eviction API relies on this number
//! and records each admitted pod in `disruptedPods`; this controller removes the entry when the pod is deleted or the
//! deletion times out.

mod plan;
mod scale;
mod stale_conditions;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use client::informer::Observed;
use client::retry::optional;
use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::api::PostParams;
use objects::pods::AnyPod;
use objects::pods::CachedPod;

use self::plan::ExpectedPods;
use self::scale::ScaleFinder;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use crate::urgency::{self, Urgency};
use crate::{controller_ref, pods, selector_index};

struct Controller {
    context: Context,
    budgets: Informer<PodDisruptionBudget>,
    pods: Informer<CachedPod>,
    scales: ScaleFinder,
    status_writes: Expectations,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    stale_conditions::start(context);
    let (budgets, pods) = (context.informers.of::<PodDisruptionBudget>(), context.informers.of::<CachedPod>());
    let scales = ScaleFinder::new(context);
    let queue = context.queue("disruption");
    context.feed_own_batched(&budgets, &queue);
    let (covering, later) = (budgets.clone(), queue.clone());
    context.on_pod_change(move |change| {
        let relabelled = change.old().filter(|old| old.metadata.labels != change.object().metadata.labels);
        for pod in [Some(change.object()), relabelled].into_iter().flatten() {
            for budget in selector_index::selecting(&covering, &pod.metadata) {
                later.add_with(pod_urgency(change), ObjectKey::of(&*budget));
            }
        }
    });
    feed_owner(context, &scales.replica_sets, &budgets, &queue, |o: &ReplicaSet| o.spec.replicas);
    feed_owner(context, &scales.deployments, &budgets, &queue, |o: &Deployment| o.spec.replicas);
    feed_owner(context, &scales.stateful_sets, &budgets, &queue, |o: &StatefulSet| o.spec.replicas);
    feed_owner(context, &scales.controllers, &budgets, &queue, |o: &ReplicationController| o.spec.as_ref()?.replicas);
    let mut ready = scales.synced();
    ready.extend([synced(&budgets), synced(&pods)]);
    let events = context.recorder("controllermanager");
    let status_writes = Expectations::default();
    context.run(queue, Controller { context: context.clone(), budgets, pods, scales, status_writes, events }, ready);
}

/// The Eviction API relies on the status, so a change that may lower the number of healthy pods is immediate.
fn pod_urgency(change: &Change<CachedPod>) -> Urgency {
    match change {
        Change::Added(_) => Urgency::Batched,
        Change::Modified { old, new } => urgency::of_pod_update(old, new),
        Change::Deleted(pod) => Urgency::immediate_if(!pods::is_terminating(pod)),
    }
}

/// Enqueues the PDBs of an owner's pods when its replica count changes.
fn feed_owner<K: Observed>(
    context: &Context,
    owners: &Informer<K>,
    budgets: &Informer<PodDisruptionBudget>,
    queue: &Queue,
    replicas: fn(&K) -> Option<i32>,
) {
    let (budgets, pods, sets) =
        (budgets.clone(), context.informers.of::<CachedPod>(), context.informers.of::<ReplicaSet>());
    context.feed(owners, queue, move |change| {
        let meta = change.object().meta();
        if change.old().is_some_and(|old| replicas(old) == replicas(change.object()))
            || !selector_index::has_any(&budgets, meta.namespace.as_deref().unwrap_or_default())
        {
            return Vec::new();
        }
        let uid = meta.uid.as_deref().unwrap_or_default();
        let mut owned = pods.by_owner(uid);
        // A Deployment owns its pods through ReplicaSets.
        for set in sets.by_owner(uid) {
            owned.extend(pods.by_owner(set.metadata.uid.as_deref().unwrap_or_default()));
        }
        owned.dedup_by(|one, other| one.metadata.labels == other.metadata.labels);
        let covering = owned.iter().flat_map(|pod| selector_index::selecting(&budgets, &pod.metadata));
        covering.map(|budget| ObjectKey::of(&*budget)).collect()
    });
}

/// A budget without a selector covers nothing, one with an empty selector everything in its namespace. An invalid
/// selector covers nothing.
fn covered_pods(budget: &PodDisruptionBudget, pods: &Informer<CachedPod>) -> Vec<Arc<CachedPod>> {
    let Some(selector) = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()) else { return Vec::new() };
    let namespace = budget.metadata.namespace.as_deref().unwrap_or_default();
    let mut covered = pods.by_label(Some(namespace), selector).unwrap_or_default();
    covered.retain(|pod| pod.is_selectable());
    covered
}

impl Controller {
    async fn expected(
        &self,
        budget: &PodDisruptionBudget,
        pods: &[Arc<CachedPod>],
    ) -> Result<ExpectedPods, ReconcileError> {
        let spec = budget.spec.clone().unwrap_or_default();
        if !plan::needs_scale(&spec) {
            return Ok(plan::expected(&spec, pods.len(), 0));
        }
        let (mut replicas, mut unmanaged): (HashMap<String, i32>, bool) = (HashMap::new(), false);
        let mut seen = HashSet::new();
        for pod in pods {
            let Some(owner) = controller_ref::controller_of(&pod.metadata) else {
                unmanaged = true;
                continue;
            };
            // Look up each owner once: for some kinds this is an API request.
            if !seen.insert(owner.uid.as_str()) {
                continue;
            }
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            let Some((uid, wanted)) = self.scales.find(namespace, owner).await? else {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                return Err(ReconcileError::Blocked(format!("found no controllers for pod \"{name}\"")));
            };
            replicas.insert(uid, wanted);
        }
        if unmanaged {
            self.warn_unmanaged(budget);
        }
        let scale = replicas.values().fold(0_i32, |sum, wanted| sum.saturating_add(*wanted));
        Ok(plan::expected(&spec, pods.len(), scale))
    }

    fn warn_unmanaged(&self, budget: &PodDisruptionBudget) {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let selector =
            selector.and_then(|s| controller_ref::selector(s).ok()).map(|s| s.to_string()).unwrap_or_default();
        let message = format!(
            "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, \
             the status of the PDB cannot be calculated correctly, which may result in undefined behavior. To account \
             for these pods please set \".spec.minAvailable\" field of the PDB to an integer value."
        );
        self.events.event(budget, EventType::Warning, "UnmanagedPods", message);
    }

    async fn write(
        &self,
        budget: &PodDisruptionBudget,
        status: k8s_openapi::api::policy::v1::PodDisruptionBudgetStatus,
    ) -> Result<(), ReconcileError> {
        if budget.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let key = ObjectKey::of(budget);
        let written = PodDisruptionBudget { status: Some(status), ..budget.clone() };
        let api = self.context.api::<PodDisruptionBudget>(&key.namespace);
        if let Some(written) = optional(api.replace_status_meta(&key.name, &PostParams::default(), &written).await)? {
            self.status_writes.expect_revision(&key, written.revision);
        }
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if !self.status_writes.satisfied(&key, &self.budgets) {
            return Ok(Next::StaleCache);
        }
        let Some(budget) = self.budgets.get_key(&key) else { return Ok(Next::Done) };
        let pods = covered_pods(&budget, &self.pods);
        let now = Timestamp::now();
        let expected = match self.expected(&budget, &pods).await {
            Ok(expected) => expected,
            Err(error) => {
                let reason = plan::describe(&error);
                let message = format!("Failed to calculate the number of expected pods: {reason}");
                self.events.event(&*budget, EventType::Warning, "CalculateExpectedPodCountFailed", message);
                self.write(&budget, plan::failed(&budget, reason, now)).await?;
                return Err(error);
            }
        };
        if pods.is_empty() && budget.status.as_ref().is_none_or(|s| s.observed_generation != budget.metadata.generation)
        {
            self.events.event(&*budget, EventType::Normal, "NoPods", "No matching pods found");
        }
        let outcome = plan::plan(&budget, &pods, expected, now);
        for pod in &outcome.not_deleted {
            let message = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            self.events.event(&**pod, EventType::Warning, "NotDeleted", message);
        }
        self.write(&budget, outcome.status).await?;
        Ok(Next::soonest([outcome.recheck]))
    }
}

/// The PodDisruptionBudget controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::apps::v1::ReplicaSetSpec;
    use k8s_openapi::api::policy::v1::{PodDisruptionBudgetSpec, PodDisruptionBudgetStatus};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
    use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::pods::fixture::{labelled, ready};

    fn replica_set(replicas: i32) -> ReplicaSet {
        ReplicaSet {
            metadata: ObjectMeta {
                name: Some("web".into()),
                namespace: Some("ns".into()),
                uid: Some("set".into()),
                ..ObjectMeta::default()
            },
            spec: ReplicaSetSpec { replicas: Some(replicas), ..ReplicaSetSpec::default() },
            status: None,
        }
    }

    fn owned(name: &str) -> CachedPod {
        let mut pod = labelled(ready(name, "n", 0), &[("app", "a")]);
        pod.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "apps/v1".into(),
            kind: "ReplicaSet".into(),
            name: "web".into(),
            uid: "set".into(),
            controller: Some(true),
            ..OwnerReference::default()
        }]);
        pod
    }

    fn budget() -> PodDisruptionBudget {
        let match_labels = Some([("app".to_owned(), "a".to_owned())].into());
        PodDisruptionBudget {
            metadata: ObjectMeta { name: Some("b".into()), namespace: Some("ns".into()), ..ObjectMeta::default() },
            spec: Some(PodDisruptionBudgetSpec {
                max_unavailable: Some(IntOrString::Int(1)),
                selector: Some(LabelSelector { match_labels, ..LabelSelector::default() }),
                ..PodDisruptionBudgetSpec::default()
            }),
            status: None,
        }
    }

    fn status(fake: &FakeApi) -> Option<PodDisruptionBudgetStatus> {
        fake.get::<PodDisruptionBudget>("ns", "b")?.status
    }

    #[tokio::test]
    async fn status_follows_pods_and_owner_scale() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        fake.put(&replica_set(3)).unwrap();
        for name in ["a", "b", "c"] {
            fake.put(&owned(name)).unwrap();
        }
        fake.put(&budget()).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.disruptions_allowed == Some(1))).await.expect("one may go");
        fake.put(&replica_set(4)).unwrap();
        let strict =
            fake.wait_for(|f| status(f).filter(|s| s.disruptions_allowed == Some(0))).await.expect("none may go");
        assert_eq!((strict.expected_pods, strict.desired_healthy, strict.current_healthy), (Some(4), Some(3), Some(3)));
        fake.put(&owned("d")).unwrap();
        fake.wait_for(|f| status(f).filter(|s| s.disruptions_allowed == Some(1))).await.expect("one may go again");
    }

    #[tokio::test]
    async fn ignores_mirror_pods() {
        let (fake, mut mirror) = (FakeApi::new(), owned("mirror"));
        mirror.metadata.annotations = Some([("kubernetes.io/config.mirror".to_owned(), "x".to_owned())].into());
        fake.put(&mirror).unwrap();
        fake.put(&owned("a")).unwrap();
        let informers = Informers::new(fake.client());
        let all = informers.of::<CachedPod>();
        all.synced().await;
        let covered = covered_pods(&budget(), &all);
        assert_eq!(covered.iter().map(|pod| pods::name(pod)).collect::<Vec<_>>(), ["a"]);
    }
}
