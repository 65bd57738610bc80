//! The Deployment controller: rolls out pod templates through ReplicaSets. `plan` computes sizes, creations and status;
//! this module adopts ReplicaSets and applies the plan.

mod accessors;
mod plan;
mod revision;
mod rollout;
mod status;

use std::collections::BTreeMap;
use std::sync::Arc;

use client::retry::{is_already_exists, is_namespace_terminating};
use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use objects::pods::CachedPod;
use serde_json::json;

use crate::context::{Context, synced};
use crate::controller_ref;
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::pod_control::message;
use crate::pods;
use crate::runner::{Next, Reconcile};
use crate::urgency::Urgency;

struct Controller {
    context: Context,
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    pods: Informer<CachedPod>,
    expectations: Expectations,
    status_writes: Expectations,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    let (deployments, sets) = (context.informers.of::<Deployment>(), context.informers.of::<ReplicaSet>());
    let pods = context.informers.of::<CachedPod>();
    let queue = context.queue("deployment");
    context.feed_own_batched(&deployments, &queue);
    let (adopters, later) = (deployments.clone(), queue.clone());
    context.on_change(&sets, move |change| {
        for key in controller_ref::owner_keys(change, &adopters) {
            later.add_with(set_urgency(change), key);
        }
    });
    let (owners, all) = (sets.clone(), deployments.clone());
    context.feed_pods(&queue, move |change| recreating(change, &owners, &all).into_iter().collect());
    let ready = vec![synced(&deployments), synced(&sets), synced(&pods)];
    let events = context.recorder("deployment-controller");
    let controller = Controller {
        context: context.clone(),
        deployments,
        sets,
        pods,
        expectations: Expectations::default(),
        status_writes: Expectations::default(),
        events,
    };
    context.run(queue, controller, ready);
}

/// A ReplicaSet change is immediate if it can advance or complete a rollout. Other counts only go into the status.
fn set_urgency(change: &Change<ReplicaSet>) -> Urgency {
    let new = change.object();
    let progress = |set: &ReplicaSet| {
        (set.metadata.generation, accessors::available(set), set.status.as_ref().is_none_or(|s| s.replicas == 0))
    };
    Urgency::immediate_if(change.old().is_none_or(|old| {
        progress(old) != progress(new)
            || accessors::may_overcount(old)
            || old.metadata.labels != new.metadata.labels
            || old.metadata.owner_references != new.metadata.owner_references
    }))
}

/// A terminated pod's Deployment, if it has the Recreate strategy, which waits for old pods.
fn recreating(
    change: &Change<CachedPod>,
    sets: &Informer<ReplicaSet>,
    all: &Informer<Deployment>,
) -> Option<ObjectKey> {
    let pod = change.object();
    if !matches!(change, Change::Deleted(_)) && !pods::is_terminal(pod) {
        return None;
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let set = sets.get(namespace, &controller_ref::controller_of(&pod.metadata)?.name)?;
    let key = ObjectKey::new(namespace, controller_ref::controller_of(&set.metadata)?.name.clone());
    all.get_key(&key).is_some_and(|deployment| accessors::is_recreate(&deployment)).then_some(key)
}

/// Whether the plan only takes the next step of a rollout that the status already shows. The watch event of the
/// resized ReplicaSet triggers another sync, which writes the status.
fn is_intermediate_step(deployment: &Deployment, before: &[Arc<ReplicaSet>], plan: &plan::Plan) -> bool {
    let is_resized = |after: &ReplicaSet| {
        before.iter().any(|set| set.metadata.uid == after.metadata.uid && set.spec.replicas != after.spec.replicas)
    };
    let revision = deployment.metadata.annotations.as_ref().and_then(|all| all.get(accessors::REVISION));
    plan.create.is_none()
        && plan.sets.iter().any(is_resized)
        && plan.revision.as_ref() == revision
        && deployment.status.as_ref().is_some_and(|status| status.observed_generation == deployment.metadata.generation)
}

impl Controller {
    async fn claimed(&self, deployment: &Deployment) -> Result<Vec<Arc<ReplicaSet>>, ReconcileError> {
        let meta = &deployment.metadata;
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let uid = meta.uid.as_deref().unwrap_or_default();
        let selector = controller_ref::selector(&deployment.spec.selector)?;
        let candidates = controller_ref::candidates(&self.sets, namespace, uid, &deployment.spec.selector)?;
        let claims = controller_ref::classify(candidates, &selector, uid, meta.deletion_timestamp.is_some());
        controller_ref::adopt_and_release(
            &self.context.api(namespace),
            &self.context.api(namespace),
            deployment,
            claims,
        )
        .await
    }

    fn old_pods_running(&self, deployment: &Deployment, sets: &[ReplicaSet]) -> bool {
        let new = revision::find_new(deployment, sets);
        sets.iter().enumerate().filter(|(position, _)| Some(*position) != new).any(|(_, set)| {
            let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
            let pods = controller_ref::owned(&self.pods, namespace, set.metadata.uid.as_deref().unwrap_or_default());
            pods.iter().any(|pod| !pods::is_terminal(pod))
        })
    }

    async fn apply_plan(
        &self,
        key: &ObjectKey,
        deployment: &Deployment,
        before: &[Arc<ReplicaSet>],
        plan: &plan::Plan,
    ) -> Result<(), ReconcileError> {
        if let Some(set) = &plan.create {
            self.create(key, deployment, set).await?;
        }
        for after in &plan.sets {
            if let Some(before) = before.iter().find(|set| set.metadata.uid == after.metadata.uid) {
                self.update(key, deployment, before, after).await?;
            }
        }
        Ok(())
    }

    /// Deletes replica sets of old revisions.
    async fn delete_old_sets(
        &self,
        key: &ObjectKey,
        sets: &[Arc<ReplicaSet>],
        old: &[String],
    ) -> Result<(), ReconcileError> {
        let api = self.context.api::<ReplicaSet>(&key.namespace);
        for set in sets.iter().filter(|set| old.iter().any(|name| name == accessors::name(set))) {
            let uid = set.metadata.uid.clone();
            let preconditions = Some(Preconditions { uid, resource_version: None });
            let params = DeleteParams { preconditions, ..DeleteParams::background() };
            client::retry::optional(api.delete(accessors::name(set), &params).await)?;
        }
        Ok(())
    }

    async fn create(&self, key: &ObjectKey, deployment: &Deployment, set: &ReplicaSet) -> Result<(), ReconcileError> {
        let api = self.context.api::<ReplicaSet>(&key.namespace);
        match api.create_meta(&PostParams::default(), set).await {
            Ok(created) => {
                self.expectations.expect_revision(key, created.revision);
                self.report_scaled(deployment, accessors::name(set), 0, accessors::set_replicas(set));
                Ok(())
            }
            Err(error) if is_already_exists(&error) => self.resolve_collision(deployment, set).await,
            Err(error) => {
                if !is_namespace_terminating(&error) {
                    let text =
                        format!("Failed to create new replica set \"{}\": {}", accessors::name(set), message(&error));
                    self.events.event(deployment, EventType::Warning, "ReplicaSetCreateError", text.clone());
                    self.report_create_error(deployment, text).await?;
                }
                Err(error.into())
            }
        }
    }

    /// Records the error in the status, where `kubectl rollout status` looks.
    async fn report_create_error(&self, deployment: &Deployment, message: String) -> Result<(), ReconcileError> {
        let mut new = deployment.status.clone().unwrap_or_default();
        status::set_create_error(new.conditions.get_or_insert_default(), message, Timestamp::now());
        if accessors::deadline(deployment).is_none() || deployment.status.as_ref() == Some(&new) {
            return Ok(());
        }
        let object = Deployment { status: Some(new), ..deployment.clone() };
        let key = ObjectKey::of(deployment);
        let api = self.context.api::<Deployment>(&key.namespace);
        let written = api.replace_status_meta(&key.name, &PostParams::default(), &object).await?;
        self.status_writes.expect_revision(&key, written.revision);
        Ok(())
    }

    /// Handles a name conflict. The existing ReplicaSet is either the desired one or has another template with the same
    /// hash; in that case the collision count is incremented.
    async fn resolve_collision(&self, deployment: &Deployment, set: &ReplicaSet) -> Result<(), ReconcileError> {
        let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
        let live = self.context.api::<ReplicaSet>(namespace).get(accessors::name(set)).await?;
        let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
        if controller_ref::is_controlled_by(&live.metadata, uid) && revision::find_new(deployment, &[live]).is_some() {
            return Err(ReconcileError::Blocked("replica set is not in the informer yet".to_owned()));
        }
        let count = deployment.status.as_ref().and_then(|s| s.collision_count).unwrap_or(0).saturating_add(1);
        let patch = json!({"metadata": {"resourceVersion": deployment.metadata.resource_version},
                           "status": {"collisionCount": count}});
        let name = deployment.metadata.name.as_deref().unwrap_or_default();
        let api = self.context.api::<Deployment>(namespace);
        api.patch_status(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
        Err(ReconcileError::Blocked("hash collision".to_owned()))
    }

    async fn update(
        &self,
        key: &ObjectKey,
        deployment: &Deployment,
        before: &ReplicaSet,
        after: &ReplicaSet,
    ) -> Result<(), ReconcileError> {
        let scale = |set: &ReplicaSet| (set.spec.replicas, set.spec.min_ready_seconds);
        if scale(before) == scale(after) && before.metadata.annotations == after.metadata.annotations {
            return Ok(());
        }
        let had = before.metadata.annotations.clone().unwrap_or_default();
        let changed: BTreeMap<_, _> =
            after.metadata.annotations.iter().flatten().filter(|(name, value)| had.get(*name) != Some(value)).collect();
        let patch = json!({
            "metadata": {"resourceVersion": before.metadata.resource_version, "annotations": changed},
            "spec": {"replicas": after.spec.replicas, "minReadySeconds": after.spec.min_ready_seconds},
        });
        let api = self.context.api::<ReplicaSet>(&key.namespace);
        let written = api.patch_meta(accessors::name(before), &PatchParams::default(), &Patch::Merge(&patch)).await?;
        self.expectations.expect_revision(key, written.revision);
        self.report_scaled(
            deployment,
            accessors::name(before),
            accessors::set_replicas(before),
            accessors::set_replicas(after),
        );
        Ok(())
    }

    fn report_scaled(&self, deployment: &Deployment, set: &str, from: i32, to: i32) {
        if from != to {
            let direction = if to > from { "up" } else { "down" };
            let text = format!("Scaled {direction} replica set {set} from {from} to {to}");
            self.events.event(deployment, EventType::Normal, "ScalingReplicaSet", text);
        }
    }

    /// Writes the revision annotation and the status if they changed. Both go through the status subresource, so that
    /// the generation is not incremented.
    async fn update_status(&self, deployment: &Deployment, plan: plan::Plan) -> Result<(), ReconcileError> {
        let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
        let name = deployment.metadata.name.as_deref().unwrap_or_default();
        let mut metadata = deployment.metadata.clone();
        if let Some(revision) = plan.revision {
            metadata.annotations.get_or_insert_default().insert(accessors::REVISION.to_owned(), revision);
        }
        if metadata != deployment.metadata || deployment.status.as_ref() != Some(&plan.status) {
            let object = Deployment { metadata, spec: deployment.spec.clone(), status: Some(plan.status) };
            let api = self.context.api::<Deployment>(namespace);
            let written = api.replace_status_meta(name, &PostParams::default(), &object).await?;
            self.status_writes.expect_revision(&ObjectKey::of(deployment), written.revision);
        }
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let is_current =
            self.status_writes.satisfied(&key, &self.deployments) && self.expectations.satisfied(&key, &self.sets);
        let Some(deployment) = self.deployments.get_key(&key) else {
            self.expectations.forget(&key);
            self.status_writes.forget(&key);
            return Ok(Next::Done);
        };
        if !is_current {
            return Ok(Next::StaleCache);
        }
        let before = self.claimed(&deployment).await?;
        let new = revision::find_new(&deployment, before.as_slice());
        let sets: Vec<ReplicaSet> =
            before.iter().enumerate().map(|(at, set)| accessors::working_copy(set, new == Some(at))).collect();
        let old_pods_running = accessors::is_recreate(&deployment) && self.old_pods_running(&deployment, &sets);
        let state = plan::DeploymentState { deployment: &deployment, sets, old_pods_running, now: Timestamp::now() };
        let mut plan = plan::plan(state)?;
        let (again, old) = (plan.requeue_after, std::mem::take(&mut plan.delete));
        self.apply_plan(&key, &deployment, &before, &plan).await?;
        // Write the status first: clients may be waiting for the rollout, and a deletion may fail.
        if !is_intermediate_step(&deployment, &before, &plan) {
            self.update_status(&deployment, plan).await?;
        }
        self.delete_old_sets(&key, &before, &old).await?;
        Ok(Next::soonest([again]))
    }
}

/// The Deployment and ReplicaSet controllers against the fake API server, with simulated nodes.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
    use kube::api::{Patch, PatchParams};
    use objects::pods::CachedPod;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use crate::Config;
    use crate::context::Context;

    /// Makes every new pod ready.
    fn run_pods(fake: &FakeApi, informers: &Informers) {
        let (fake, mut changes) = (fake.clone(), informers.of::<CachedPod>().subscribe());
        tokio::spawn(async move {
            let api = |ns: &str| Api::<CachedPod>::namespaced(fake.client(), ns);
            while let Some(change) = changes.next().await {
                let pod = change.object();
                if matches!(change, client::Change::Added(_)) && pod.status.is_none() {
                    let status = json!({"status": {"phase": "Running",
                    "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
                    let name = pod.metadata.name.as_deref().unwrap();
                    let patch = Patch::Merge(&status);
                    api("ns").patch_status(name, &PatchParams::default(), &patch).await.ok();
                }
            }
        });
    }

    #[tokio::test]
    async fn a_deployment_comes_up_rolls_and_keeps_its_history() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let informers = Informers::new(fake.client());
        run_pods(&fake, &informers);
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), informers, config, stop);
        super::start(&context);
        crate::replicaset::start(&context);
        let deployment: Deployment = serde_json::from_value(json!({
            "metadata": {"name": "web", "namespace": "ns"},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"app": "web"}},
                     "template": {"metadata": {"labels": {"app": "web"}},
                                  "spec": {"containers": [{"name": "c", "image": "v1"}]}}}
        }))
        .unwrap();
        fake.put(&deployment).unwrap();
        let complete = |f: &FakeApi, revision: &str| {
            let deployment = f.get::<Deployment>("ns", "web")?;
            let status = deployment.status.clone()?;
            (status.updated_replicas == Some(3)
                && status.available_replicas == Some(3)
                && status.replicas == Some(3)
                && deployment.metadata.annotations?.get(super::accessors::REVISION)? == revision)
                .then_some(status)
        };
        fake.wait_for(|f| complete(f, "1")).await.expect("first rollout");
        let api: Api<Deployment> = Api::namespaced(fake.client(), "ns");
        let image = json!({"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "v2"}]}}}});
        api.patch("web", &PatchParams::default(), &Patch::Merge(&image)).await.unwrap();
        fake.wait_for(|f| complete(f, "2")).await.expect("second rollout");
        let sets = fake.list::<ReplicaSet>();
        let mut sizes: Vec<_> = sets.iter().map(super::accessors::set_replicas).collect();
        sizes.sort_unstable();
        assert_eq!(sizes, [0, 3]);
    }

    #[tokio::test]
    async fn rollout_completes_even_if_cleanup_fails() {
        let fake = FakeApi::new();
        for _ in 0..1000 {
            fake.fail_once("DELETE", "/replicasets/old", Failure::new(403, "Forbidden", "somebody wants to keep it"));
        }
        let template = json!({"metadata": {"labels": {"app": "web"}}});
        let spec = json!({"replicas": 0, "revisionHistoryLimit": 0, "selector": {"matchLabels": {"app": "web"}},
                      "progressDeadlineSeconds": 600, "template": template});
        let deployment = json!({"metadata": {"name": "web", "namespace": "ns", "uid": "d"}, "spec": spec});
        fake.put(&serde_json::from_value::<Deployment>(deployment).unwrap()).unwrap();
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "d", "controller": true});
        let former = json!({"metadata": {"labels": {"app": "web", "v": "1"}}});
        for (name, template) in [("old", former), ("new", template)] {
            let meta = json!({"name": name, "namespace": "ns", "labels": {"app": "web"}, "ownerReferences": [owner]});
            let spec = json!({"replicas": 0, "selector": {"matchLabels": {"app": "web"}}, "template": template});
            fake.put(&serde_json::from_value::<ReplicaSet>(json!({"metadata": meta, "spec": spec})).unwrap()).unwrap();
        }
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        let is_over = |f: &FakeApi| {
            let conditions = f.get::<Deployment>("ns", "web")?.status?.conditions?;
            conditions.iter().any(|one| one.reason.as_deref() == Some("NewReplicaSetAvailable")).then_some(())
        };
        fake.wait_for(is_over).await.expect("its status says so");
        let is_tried = |f: &FakeApi| f.writes().iter().any(|write| write.starts_with("DELETE ")).then_some(());
        fake.wait_for(is_tried).await.expect("the old one is to go");
    }

    #[tokio::test]
    async fn replica_set_create_error_shows_in_status() {
        let fake = FakeApi::new();
        // Retries back off, which leaves time to observe the condition.
        for _ in 0..8 {
            fake.fail_once("POST", "/replicasets", Failure::new(403, "Forbidden", "exceeded quota"));
        }
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
        let deployment = json!({"metadata": {"name": "web", "namespace": "ns"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}}}}});
        fake.put(&serde_json::from_value::<Deployment>(deployment).unwrap()).unwrap();
        let progressing = |f: &FakeApi, reason: &str| {
            let conditions = f.get::<Deployment>("ns", "web")?.status?.conditions?;
            conditions.into_iter().find(|condition| condition.reason.as_deref() == Some(reason))
        };
        let refused = fake.wait_for(|f| progressing(f, "ReplicaSetCreateError")).await.expect("it is told");
        assert_eq!((refused.type_.as_deref(), refused.status.as_deref()), (Some("Progressing"), Some("False")));
        assert!(refused.message.unwrap().ends_with(": exceeded quota"));
        fake.wait_for(|f| progressing(f, "NewReplicaSetCreated")).await.expect("it goes on");
    }
}
