//! The StatefulSet controller: creates, scales and updates pods with stable names and volumes, in order. Fixed names
//! prevent duplicate pods, but each deletion must be observed before the next one.

#[cfg(test)]
mod fixture;
mod identity;
mod plan;
mod retention;
mod status;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use client::retry::{is_already_exists, optional};
use client::{EventRecorder, EventType, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PodTemplateSpec};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use objects::pods::CachedPod;
use serde_json::json;

use self::plan::{StatefulSetState, Step, TemplateRevision};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::failure_backoff::FailureBackoff;
use crate::runner::{Next, Reconcile};
use crate::{controller_ref, pod_control, pods, revisions, urgency};

struct Controller {
    context: Context,
    sets: Informer<StatefulSet>,
    pods: Informer<CachedPod>,
    claims: Informer<PersistentVolumeClaim>,
    revisions: Informer<ControllerRevision>,
    expectations: Expectations,
    status_writes: Expectations,
    failure_backoff: FailureBackoff,
    events: EventRecorder,
}

pub(crate) fn start(context: &Context) {
    let (sets, pods) = (context.informers.of::<StatefulSet>(), context.informers.of::<CachedPod>());
    let (claims, revisions) = (context.informers.of(), context.informers.of());
    let queue = context.queue("statefulset");
    context.feed_own_batched(&sets, &queue);
    context.feed_pod_owners(&sets, &queue, urgency::of_owned_pod);
    let ready = vec![synced(&sets), synced(&pods), synced(&claims), synced(&revisions)];
    let events = context.recorder("statefulset-controller");
    let (expectations, failure_backoff) = (Expectations::default(), FailureBackoff::default());
    let controller = Controller {
        context: context.clone(),
        sets,
        pods,
        claims,
        revisions,
        expectations,
        status_writes: Expectations::default(),
        failure_backoff,
        events,
    };
    context.run(queue, controller, ready);
}

/// The template that a revision stores.
fn template_of(revision: &ControllerRevision) -> Result<PodTemplateSpec, serde_json::Error> {
    let mut stored = revision.data.0["spec"]["template"].clone();
    if let Some(fields) = stored.as_object_mut() {
        fields.remove("$patch");
    }
    objects::decode::decode(stored).map_err(serde::de::Error::custom)
}

fn uid(set: &StatefulSet) -> &str {
    set.metadata.uid.as_deref().unwrap_or_default()
}

impl Controller {
    async fn owned_pods(&self, key: &ObjectKey, set: &StatefulSet) -> Result<Vec<Arc<CachedPod>>, ReconcileError> {
        let selector = controller_ref::selector(&set.spec.selector)?;
        let mut candidates = controller_ref::candidates(&self.pods, &key.namespace, uid(set), &set.spec.selector)?;
        candidates.retain(|pod| identity::ordinal(set, pods::name(pod)).is_some());
        let claims =
            controller_ref::classify(candidates, &selector, uid(set), set.metadata.deletion_timestamp.is_some());
        controller_ref::adopt_and_release(
            &self.context.api(&key.namespace),
            &self.context.api(&key.namespace),
            set,
            claims,
        )
        .await
    }

    async fn owned_revisions(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
    ) -> Result<Vec<Arc<ControllerRevision>>, ReconcileError> {
        let selector = controller_ref::selector(&set.spec.selector)?;
        let mut candidates = controller_ref::candidates(&self.revisions, &key.namespace, uid(set), &set.spec.selector)?;
        let ours = |revision: &ControllerRevision| revisions::name(revision).strip_prefix(&key.name).is_some();
        candidates.retain(|revision| ours(revision));
        let claims =
            controller_ref::classify(candidates, &selector, uid(set), set.metadata.deletion_timestamp.is_some());
        controller_ref::adopt_and_release(
            &self.context.api(&key.namespace),
            &self.context.api(&key.namespace),
            set,
            claims,
        )
        .await
    }

    /// The current and the new revision; the new one is stored if it was not.
    async fn versions(
        &self,
        set: &StatefulSet,
        existing: &[Arc<ControllerRevision>],
    ) -> Result<(TemplateRevision, TemplateRevision), ReconcileError> {
        let collisions = set.status.as_ref().and_then(|s| s.collision_count).filter(|count| *count > 0);
        let history = revisions::current(set, &set.spec.template, collisions, existing)?;
        revisions::store(&self.context, set, &history).await?;
        let name = revisions::name(&history.current).to_owned();
        let update = TemplateRevision { name, template: set.spec.template.clone() };
        let recorded = set.status.as_ref().and_then(|s| s.current_revision.as_deref());
        let current = match existing.iter().find(|r| Some(revisions::name(r)) == recorded) {
            Some(revision) => {
                TemplateRevision { name: revisions::name(revision).to_owned(), template: template_of(revision)? }
            }
            None => update.clone(),
        };
        Ok((current, update))
    }

    async fn write_status(&self, set: &StatefulSet, status: StatefulSetStatus) -> Result<(), ReconcileError> {
        if set.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let written = StatefulSet { status: Some(status), ..set.clone() };
        let key = ObjectKey::of(set);
        let api = self.context.api::<StatefulSet>(&key.namespace);
        if let Some(written) = optional(api.replace_status_meta(&key.name, &PostParams::default(), &written).await)? {
            self.status_writes.expect_revision(&key, written.revision);
        }
        Ok(())
    }

    /// Updates the owner references of the existing pods' PVCs.
    async fn update_pvc_owners(&self, key: &ObjectKey, view: &StatefulSetState<'_>) -> Result<(), ReconcileError> {
        let wanted = view.in_range.iter().map(|(ordinal, pod)| (*ordinal, pod, false));
        let condemned = view.condemned.iter().map(|(ordinal, pod)| (*ordinal, pod, true));
        let api = self.context.api::<PersistentVolumeClaim>(&key.namespace);
        for (ordinal, pod, condemned) in wanted.chain(condemned) {
            for name in identity::claim_names(view.set, ordinal) {
                let Some(claim) = self.claims.get(&key.namespace, &name) else { continue };
                let Some(references) = retention::references(view.set, pod, condemned, &claim) else { continue };
                let meta = &claim.metadata;
                let patch = Patch::Merge(json!({"metadata": {
                    "uid": meta.uid, "resourceVersion": meta.resource_version, "ownerReferences": references
                }}));
                optional(api.patch(&name, &PatchParams::default(), &patch).await)?;
            }
        }
        Ok(())
    }

    /// Applies the steps. Returns when to retry those in back-off.
    async fn apply_steps(
        &self,
        key: &ObjectKey,
        view: &StatefulSetState<'_>,
    ) -> Result<Option<Duration>, ReconcileError> {
        let mut again: Option<Duration> = None;
        if view.set.metadata.deletion_timestamp.is_none() {
            self.update_pvc_owners(key, view).await?;
        }
        if view.is_throttled() {
            pod_control::report_throttled(&self.events, view.set);
        }
        for step in view.steps() {
            match step {
                Step::Create { ordinal, version } => self.create(key, view.set, ordinal, version).await?,
                Step::Claims { ordinal, pod } => self.ensure_claims(key, view.set, ordinal, pods::name(&pod)).await?,
                Step::ScaleDown { ordinal, pod } => {
                    tracing::debug!(set = %key, ordinal, "scaling down");
                    self.delete(key, view.set, &pod).await?;
                }
                Step::Update(pod) => self.delete(key, view.set, &pod).await?,
                Step::Replace(pod) => {
                    // A newer template may fix the failure.
                    let delay = self.failure_backoff.delay(key, pods::name(&pod), &pod, view.now);
                    if let Some(left) = delay.filter(|_| !view.is_outdated(&pod)) {
                        again = Some(again.map_or(left, |again| again.min(left)));
                        continue;
                    }
                    self.delete(key, view.set, &pod).await?;
                }
                Step::Repair { ordinal, pod } => {
                    let mut repaired = (*pod).clone();
                    identity::give_identity(view.set, ordinal, &mut repaired);
                    let api = self.context.api::<CachedPod>(&key.namespace);
                    let done = optional(api.replace(pods::name(&pod), &PostParams::default(), &repaired).await);
                    self.record_pod_event(view.set, "Update", pods::name(&pod), done.as_ref().err());
                    done?;
                }
            }
        }
        Ok(again)
    }

    async fn create(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        ordinal: i32,
        version: &TemplateRevision,
    ) -> Result<(), ReconcileError> {
        let pod = identity::pod(set, &version.template, &version.name, ordinal);
        self.ensure_claims(key, set, ordinal, pods::name(&pod)).await?;
        let created = self.context.api::<CachedPod>(&key.namespace).create_meta(&PostParams::default(), &pod).await;
        match created {
            Ok(written) => {
                self.expectations.expect_revision(key, written.revision);
                self.record_pod_event(set, "Create", pods::name(&pod), None);
                Ok(())
            }
            Err(error) => {
                if !is_already_exists(&error) {
                    self.record_pod_event(set, "Create", pods::name(&pod), Some(&error));
                }
                Err(error.into())
            }
        }
    }

    async fn ensure_claims(
        &self,
        key: &ObjectKey,
        set: &StatefulSet,
        ordinal: i32,
        pod: &str,
    ) -> Result<(), ReconcileError> {
        let api = self.context.api::<PersistentVolumeClaim>(&key.namespace);
        for claim in identity::claims(set, ordinal) {
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            if let Some(found) = self.claims.get(&key.namespace, name) {
                let pod_exists = self.pods.get(&key.namespace, pod).is_some();
                if found.metadata.deletion_timestamp.is_some() || (!pod_exists && retention::is_stale(pod, &found)) {
                    return Err(ReconcileError::Blocked(format!("pvc {name} is being deleted")));
                }
                continue;
            }
            let (kind, reason, message) = match api.create(&PostParams::default(), &claim).await {
                Err(error) if is_already_exists(&error) => continue,
                Err(error) => {
                    let why = pod_control::message(&error);
                    let text =
                        format!("Create Claim {name} for Pod {pod} in StatefulSet {} failed error: {why}", key.name);
                    self.events.event(set, EventType::Warning, "FailedCreate", text);
                    return Err(error.into());
                }
                Ok(_) => {
                    let text = format!("Create Claim {name} Pod {pod} in StatefulSet {} success", key.name);
                    (EventType::Normal, "SuccessfulCreate", text)
                }
            };
            self.events.event(set, kind, reason, message);
        }
        Ok(())
    }

    async fn delete(&self, key: &ObjectKey, set: &StatefulSet, pod: &CachedPod) -> Result<(), ReconcileError> {
        let api = self.context.api::<CachedPod>(&key.namespace);
        let deleted = pod_control::delete_own_pod(&api, (key, &self.expectations), pod).await;
        self.record_pod_event(set, "Delete", pods::name(pod), deleted.as_ref().err());
        deleted?;
        Ok(())
    }

    fn record_pod_event(&self, set: &StatefulSet, verb: &str, pod: &str, error: Option<&kube::Error>) {
        let name = identity::name(set);
        match error {
            None => {
                let message = format!("{verb} Pod {pod} in StatefulSet {name} successful");
                self.events.event(set, EventType::Normal, &format!("Successful{verb}"), message);
            }
            Some(error) => {
                let why = pod_control::message(error);
                let message = format!("{verb} Pod {pod} in StatefulSet {name} failed error: {why}");
                self.events.event(set, EventType::Warning, &format!("Failed{verb}"), message);
            }
        }
    }

    async fn trim_history(
        &self,
        view: &StatefulSetState<'_>,
        owned: &[Arc<CachedPod>],
        existing: &[Arc<ControllerRevision>],
    ) -> Result<(), ReconcileError> {
        let mut in_use: HashSet<&str> = owned.iter().map(|pod| plan::revision_of(pod)).collect();
        in_use.extend([view.current.name.as_str(), view.update.name.as_str()]);
        let used = |revision: &ControllerRevision| in_use.contains(revisions::name(revision));
        let limit = view.set.spec.revision_history_limit;
        let namespace = view.set.metadata.namespace.as_deref().unwrap_or_default();
        let api = self.context.api::<ControllerRevision>(namespace);
        for revision in revisions::surplus(existing, used, limit) {
            optional(api.delete(revisions::name(&revision), &DeleteParams::default()).await)?;
        }
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let is_current =
            self.status_writes.satisfied(&key, &self.sets) && self.expectations.satisfied(&key, &self.pods);
        let Some(set) = self.sets.get_key(&key) else {
            self.status_writes.forget(&key);
            self.expectations.forget(&key);
            self.failure_backoff.forget(&key);
            return Ok(Next::Done);
        };
        if !is_current {
            return Ok(Next::StaleCache);
        }
        let owned = self.owned_pods(&key, &set).await?;
        let existing = self.owned_revisions(&key, &set).await?;
        let (current, update) = self.versions(&set, &existing).await?;
        let view = StatefulSetState::new(&set, (&current, &update), &owned, Timestamp::now());
        let carried = self.apply_steps(&key, &view).await;
        let collisions = set.status.as_ref().and_then(|s| s.collision_count);
        let (status, next) = status::status(&view, collisions);
        self.write_status(&set, status).await?;
        self.trim_history(&view, &owned, &existing).await?;
        let delay = carried?;
        Ok(Next::soonest([next, delay]))
    }
}

/// The StatefulSet controller against the fake API server, with the tests acting as kubelet.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::FakeApi;
    use kube::api::Patch;
    use tokio_util::sync::CancellationToken;

    use super::fixture::{claimed, set};
    use super::*;
    use crate::Config;
    use crate::pods::fixture::ready;

    fn started(fake: &FakeApi) -> CancellationToken {
        let stop = CancellationToken::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        stop
    }

    /// Waits for a pod that is not ready yet and makes it ready.
    async fn run_pod(fake: &FakeApi, name: &str) -> CachedPod {
        let fresh = |f: &FakeApi| {
            f.get::<CachedPod>("ns", name).filter(|pod| !pods::is_terminating(pod) && !pods::is_ready(pod))
        };
        let mut pod = fake.wait_for(fresh).await.unwrap_or_else(|| panic!("{name} is made"));
        pod.status = ready(name, "n", 0).status;
        fake.put(&pod).unwrap();
        pod
    }

    fn names(fake: &FakeApi) -> Vec<String> {
        fake.list::<CachedPod>().iter().map(|pod| pods::name(pod).to_owned()).collect()
    }

    fn status(fake: &FakeApi) -> Option<StatefulSetStatus> {
        fake.get::<StatefulSet>("ns", "db")?.status
    }

    #[tokio::test]
    async fn creates_in_order_and_updates_in_reverse() {
        let fake = FakeApi::new();
        let _stop = started(&fake);
        fake.put(&claimed(set(2))).unwrap();
        let first = run_pod(&fake, "db-0").await;
        assert_eq!(names(&fake), ["db-0"]);
        run_pod(&fake, "db-1").await;
        let done = fake.wait_for(|f| status(f).filter(|s| s.ready_replicas == Some(2))).await.expect("both ready");
        assert_eq!(done.current_revision, done.update_revision);
        let claims: Vec<_> = fake.list::<PersistentVolumeClaim>().into_iter().filter_map(|c| c.metadata.name).collect();
        assert_eq!(claims, ["data-db-0", "data-db-1"]);

        let api: Api<StatefulSet> = Api::namespaced(fake.client(), "ns");
        let patch = json!({"spec": {"template": {"metadata": {"annotations": {"v": "2"}}}}});
        api.patch("db", &PatchParams::default(), &Patch::Merge(&patch)).await.unwrap();
        let second = run_pod(&fake, "db-1").await;
        assert_ne!(plan::revision_of(&second), plan::revision_of(&first));
        let again = run_pod(&fake, "db-0").await;
        assert_eq!(plan::revision_of(&again), plan::revision_of(&second));
        let through = |s: &StatefulSetStatus| s.current_revision.as_deref() == Some(plan::revision_of(&second));
        fake.wait_for(|f| status(f).filter(through)).await.expect("the new revision is the current one");
        assert_eq!(fake.list::<ControllerRevision>().len(), 2);
    }

    #[tokio::test]
    async fn scaling_down_keeps_the_claims() {
        let fake = FakeApi::new();
        let _stop = started(&fake);
        fake.put(&claimed(set(2))).unwrap();
        run_pod(&fake, "db-0").await;
        run_pod(&fake, "db-1").await;
        fake.wait_for(|f| status(f).filter(|s| s.ready_replicas == Some(2))).await.expect("both ready");
        let api: Api<StatefulSet> = Api::namespaced(fake.client(), "ns");
        api.patch("db", &PatchParams::default(), &Patch::Merge(json!({"spec": {"replicas": 1}}))).await.unwrap();
        fake.wait_for(|f| (names(f) == ["db-0"]).then_some(())).await.expect("one is left");
        assert_eq!(fake.list::<PersistentVolumeClaim>().len(), 2);
    }

    #[tokio::test]
    async fn huge_replica_count_starts_normally() {
        let fake = FakeApi::new();
        let _stop = started(&fake);
        fake.put(&set(i32::MAX)).unwrap();
        run_pod(&fake, "db-0").await;
        run_pod(&fake, "db-1").await;
        fake.wait_for(|f| status(f).filter(|s| s.ready_replicas == Some(2))).await.expect("both are counted");
    }

    #[tokio::test]
    async fn recreates_immediately_failing_pod_after_backoff() {
        let fake = FakeApi::new();
        let _stop = started(&fake);
        fake.put(&set(1)).unwrap();
        let mut pod = fake.wait_for(|f| f.get::<CachedPod>("ns", "db-0")).await.expect("the pod");
        pod.status.get_or_insert_default().phase = Some("Failed".into());
        let failed = std::time::Instant::now();
        fake.put(&pod).unwrap();
        let other = |f: &FakeApi| f.get::<CachedPod>("ns", "db-0").filter(|now| now.metadata.uid != pod.metadata.uid);
        fake.wait_for(other).await.expect("another");
        assert!(failed.elapsed().as_millis() >= 900, "{:?}", failed.elapsed());
    }
}
