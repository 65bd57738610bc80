//! The PV binder. It binds a PVC to the PV that it names or that was provisioned for it, or else to the smallest
//! available PV that fits; otherwise it requests one from the class's provisioner. The scheduler matches
//! `WaitForFirstConsumer` PVCs, and the binder only completes them.
//!
//! The PV is written first, with a resource version precondition, so it can be bound to only one PVC. The remaining
//! steps are idempotent and are retried until complete.

mod assume_cache;
mod event_dedup;
mod plan;

use std::sync::Arc;

use client::{Change, EventRecorder, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Patch, PatchParams};
use objects::local_volumes::{PROVISIONER, is_local};
use objects::pods::CachedPod;
use objects::volumes::{
    BIND_COMPLETED, PROVISIONERS, SELECTED_NODE, VolumeMatcher, annotation, class_of, class_of_volume, default_class,
    requested_class, volume_of, waits_for_consumer,
};
use serde_json::{Value, json};

use self::assume_cache::{AssumeCache, Assumption};
use self::event_dedup::{EventDedup, REPEAT_INTERVAL};
use self::plan::{ClaimEvent, ClaimState, Step};
use super::{BY_CLAIM, BY_VOLUME, UNBOUND, is_free, owner};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::{Expectations, RECHECK_DELAY};
use crate::local_volumes::provisions_early;
use crate::pods;
use crate::pvc_protection::{self, claims_of};
use crate::runner::{Next, Reconcile};

/// Pods that wait for a node, by the claims they use.
const CONSUMERS: Index<CachedPod> = Index { name: "consumers to come", values: consumers };

struct Binder {
    context: Context,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    pods: Informer<CachedPod>,
    recorder: EventRecorder,
    assumed: AssumeCache,
    event_dedup: EventDedup,
    expectations: Expectations,
}

pub(super) fn start(context: &Context) {
    let (claims, volumes) =
        (context.informers.of::<PersistentVolumeClaim>(), context.informers.of::<PersistentVolume>());
    let (classes, pods) = (context.informers.of::<StorageClass>(), context.informers.of::<CachedPod>());
    let queue = context.queue("persistentvolumeclaim-binder");
    context.feed_own(&claims, &queue);
    let of_volume = claims.clone();
    context.feed(&volumes, &queue, move |change| claims_for_volume(&of_volume, change));
    let of_class = claims.clone();
    context.feed(&classes, &queue, move |change| claims_for_class(&of_class, change.object()));
    context.feed_pods(&queue, |change| match change {
        Change::Added(pod) if pods::node_name(pod).is_some() => keys_of(pod),
        _ => Vec::new(),
    });
    let ready = vec![synced(&claims), synced(&volumes), synced(&classes), synced(&pods)];
    let binder = Binder {
        context: context.clone(),
        claims,
        volumes,
        classes,
        pods,
        recorder: context.recorder("persistentvolume-controller"),
        assumed: AssumeCache::default(),
        event_dedup: EventDedup::default(),
        expectations: Expectations::default(),
    };
    context.run(queue, binder, ready);
}

fn consumers(pod: &CachedPod) -> Vec<String> {
    if pods::node_name(pod).is_some() || !pods::is_active(pod) {
        return Vec::new();
    }
    keys_of(pod).iter().map(ToString::to_string).collect()
}

/// The claims that a pod uses.
fn keys_of(pod: &CachedPod) -> Vec<ObjectKey> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    claims_of(pod).into_iter().map(|claim| ObjectKey::new(namespace, claim)).collect()
}

/// The PVCs that a PV references or referenced, those that name it and, if it is available, all unbound PVCs of its
/// class.
fn claims_for_volume(claims: &Informer<PersistentVolumeClaim>, change: &Change<PersistentVolume>) -> Vec<ObjectKey> {
    let volume = change.object();
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let mut keys: Vec<ObjectKey> = owner(volume).into_iter().collect();
    keys.extend(change.old().and_then(|old| owner(old)));
    keys.extend(claims.by_index(&BY_VOLUME, name).iter().map(|claim| ObjectKey::of(&**claim)));
    if is_free(volume) && !matches!(change, Change::Deleted(_)) {
        keys.extend(claims.by_index(&UNBOUND, class_of_volume(volume)).iter().map(|claim| ObjectKey::of(&**claim)));
    }
    keys
}

/// The claims that wait for the class, and those without one if it is the default.
fn claims_for_class(claims: &Informer<PersistentVolumeClaim>, class: &StorageClass) -> Vec<ObjectKey> {
    let name = class.metadata.name.as_deref().unwrap_or_default();
    let mut seeking = claims.by_index(&UNBOUND, name);
    if default_class([class]).is_some() {
        seeking.extend(claims.by_index(&UNBOUND, ""));
    }
    seeking.iter().map(|claim| ObjectKey::of(&**claim)).collect()
}

/// The PV found for a PVC without `volumeName`.
struct MatchedVolume {
    volume: Arc<PersistentVolume>,
    /// Set for an available PV that other PVCs could also match.
    assumption: Option<Assumption>,
}

impl Reconcile for Binder {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        // Wait for the informer, or the same writes would be repeated.
        if !self.expectations.satisfied(&key, &self.claims) {
            return Ok(Next::After(RECHECK_DELAY));
        }
        let Some(claim) = self.claims.get_key(&key) else {
            self.event_dedup.forget(&key);
            return Ok(Next::Done);
        };
        let named = self.named(&claim).await?;
        let class = self.classes.get("", class_of(&claim));
        let found = self.find(&claim, class.as_deref());
        let step = self.decide(&key, &claim, class.as_deref(), named.as_deref(), found.is_some());
        match step {
            Step::Nothing => Ok(Next::Done),
            Step::Bind => {
                let found = found.or_else(|| named.map(|volume| MatchedVolume { volume, assumption: None }));
                let Some(found) = found else { return Ok(Next::Done) };
                if let Some(message) = plan::copying(&claim, &found.volume) {
                    return self.wait(&key, &claim, Some(message)).await;
                }
                self.bind(&key, &claim, found).await
            }
            Step::MarkLost(message) => self.mark_lost(&key, &claim, &message).await,
            Step::Wait(message) => self.wait(&key, &claim, message).await,
            Step::SetDefaultClass(class) => {
                let patch = json!({"metadata": {"uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version},
                                   "spec": {"storageClassName": class}});
                self.write(&key, &patch).await?;
                Ok(Next::Done)
            }
            Step::Provision(_) if self.is_provisioned_early(&claim, class.as_deref()) => Ok(Next::Done),
            Step::Provision(by) => self.provision(&key, &claim, &by).await,
        }
    }
}

impl Binder {
    /// The PV that the PVC names. Before a bound PVC is declared lost, the PV is looked up in the API server, because
    /// its informer may lag.
    async fn named(&self, claim: &PersistentVolumeClaim) -> Result<Option<Arc<PersistentVolume>>, ReconcileError> {
        let Some(name) = volume_of(claim) else { return Ok(None) };
        let known = self.volumes.get("", name);
        let lost = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Lost");
        if known.is_some() || lost || annotation(&claim.metadata, BIND_COMPLETED).is_none() {
            return Ok(known);
        }
        Ok(self.context.cluster_api::<PersistentVolume>().get_opt(name).await?.map(Arc::new))
    }

    fn find(&self, claim: &PersistentVolumeClaim, class: Option<&StorageClass>) -> Option<MatchedVolume> {
        let meta = &claim.metadata;
        if volume_of(claim).is_some() || annotation(meta, BIND_COMPLETED).is_some() || meta.deletion_timestamp.is_some()
        {
            return None;
        }
        let seeker = VolumeMatcher::new(claim);
        let own = self.volumes.by_index(&BY_CLAIM, &ObjectKey::of(claim).to_string());
        if let Some(volume) = own.into_iter().find(|volume| seeker.owns(volume)) {
            return Some(MatchedVolume { volume, assumption: None });
        }
        if class.is_some_and(waits_for_consumer) {
            return None;
        }
        let (volume, reservation) = self.assumed.best(claim, &self.volumes)?;
        Some(MatchedVolume { volume, assumption: Some(reservation) })
    }

    fn decide(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        class: Option<&StorageClass>,
        named: Option<&PersistentVolume>,
        found: bool,
    ) -> Step {
        let classes = if requested_class(claim).is_none() { self.classes.list() } else { Vec::new() };
        let (mut names, mut placed) = (Vec::new(), None);
        if class.is_some_and(waits_for_consumer) && !found {
            let waiting = self.pods.by_index(&CONSUMERS, &key.to_string());
            names.extend(waiting.iter().map(|pod| pods::name(pod).to_owned()));
            let mut users = self.pods.by_index(&pvc_protection::BY_CLAIM, &key.to_string()).into_iter();
            placed = users.find(|pod| pods::node_name(pod).is_some() && pods::is_active(pod));
        }
        let placed = placed.as_deref().map(pods::name);
        let default_class = default_class(classes.iter().map(AsRef::as_ref));
        plan::decide(&ClaimState { claim, class, default_class, named, found, pods: &names, placed })
    }

    async fn write(&self, key: &ObjectKey, patch: &Value) -> Result<(), ReconcileError> {
        let api = self.context.api::<PersistentVolumeClaim>(&key.namespace);
        self.expectations
            .expect_write(key, &api.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await?);
        Ok(())
    }

    /// Writes a status, if there is one to write.
    async fn write_status(&self, key: &ObjectKey, patch: Option<Value>) -> Result<bool, ReconcileError> {
        let Some(patch) = patch else { return Ok(false) };
        let api = self.context.api::<PersistentVolumeClaim>(&key.namespace);
        self.expectations
            .expect_write(key, &api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await?);
        Ok(true)
    }

    async fn bind(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        found: MatchedVolume,
    ) -> Result<Next, ReconcileError> {
        let MatchedVolume { volume, assumption } = found;
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        if let Some(patch) = objects::volumes::binding(&volume, claim) {
            let api = self.context.cluster_api::<PersistentVolume>();
            let written = api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await?;
            if let Some(assumption) = assumption {
                assumption.confirm(revision(&written));
            }
        }
        if let Some(mut patch) = plan::binding(claim, name) {
            if annotation(&claim.metadata, SELECTED_NODE).is_some() && is_local(&volume) {
                PROVISIONERS.iter().for_each(|by| patch["metadata"]["annotations"][*by] = PROVISIONER.into());
            }
            self.write(key, &patch).await?;
            tracing::debug!(claim = %key, volume = name, "claim bound");
        }
        let mut status = plan::bound_status(claim, &volume);
        let is_new = claim.status.as_ref().is_none_or(|status| status.conditions.iter().flatten().next().is_none());
        if let Some(patch) = status.as_mut().filter(|_| is_new) {
            // Setting the condition now saves a separate write.
            let named = !self.pods.by_index(&pvc_protection::BY_CLAIM, &key.to_string()).is_empty();
            patch["status"]["conditions"] = json!([pvc_protection::condition(named, Timestamp::now())]);
        }
        self.write_status(key, status).await?;
        match plan::expansion(claim) {
            Some(message) => self.record_event(key, claim, &message),
            None => self.event_dedup.forget(key),
        }
        Ok(Next::Done)
    }

    async fn mark_lost(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        message: &ClaimEvent,
    ) -> Result<Next, ReconcileError> {
        if self.write_status(key, plan::unbound_status(claim, "Lost")).await? {
            self.recorder.event(claim, message.kind, message.reason, message.text.clone());
        }
        Ok(Next::Done)
    }

    async fn wait(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        message: Option<ClaimEvent>,
    ) -> Result<Next, ReconcileError> {
        self.write_status(key, plan::unbound_status(claim, "Pending")).await?;
        let Some(message) = message else { return Ok(Next::Done) };
        self.record_event(key, claim, &message);
        Ok(Next::After(REPEAT_INTERVAL))
    }

    /// Whether the built-in provisioner creates the PV without the binder's annotation.
    fn is_provisioned_early(&self, claim: &PersistentVolumeClaim, class: Option<&StorageClass>) -> bool {
        self.context.config.local_storage.is_some() && class.is_some_and(|class| provisions_early(claim, class))
    }

    async fn provision(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        by: &str,
    ) -> Result<Next, ReconcileError> {
        if PROVISIONERS.iter().any(|name| annotation(&claim.metadata, name) != Some(by)) {
            let provisioners = PROVISIONERS.map(|name| (name.to_owned(), Value::from(by)));
            let provisioners: serde_json::Map<String, Value> = provisioners.into_iter().collect();
            self.write(key, &json!({"metadata": {"uid": claim.metadata.uid, "annotations": provisioners}})).await?;
        }
        self.record_event(key, claim, &plan::provisioning(by));
        Ok(Next::After(REPEAT_INTERVAL))
    }

    fn record_event(&self, key: &ObjectKey, claim: &PersistentVolumeClaim, message: &ClaimEvent) {
        if self.event_dedup.should_record(key, &message.text) {
            self.recorder.event(claim, message.kind, message.reason, message.text.clone());
        }
    }
}

fn revision(volume: &PersistentVolume) -> u64 {
    volume.metadata.resource_version.as_deref().and_then(|revision| revision.parse().ok()).unwrap_or(0)
}

/// The binder and the PV phase controller against the fake API server.
#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use objects::volumes::{PROVISIONED_BY, is_bound};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::volumes::fixture::{claim, volume};

    fn started() -> (FakeApi, CancellationToken) {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context);
        crate::volumes::reclaim::start(&context);
        (fake, stop)
    }

    fn claim_phase(fake: &FakeApi, name: &str) -> Option<String> {
        fake.get::<PersistentVolumeClaim>("ns", name)?.status?.phase
    }

    fn volume_phase(fake: &FakeApi, name: &str) -> Option<String> {
        fake.get::<PersistentVolume>("", name)?.status?.phase
    }

    #[tokio::test]
    async fn competing_pvcs_get_one_pv_each() {
        let (fake, stop) = started();
        for n in 0..20 {
            let name = format!("c{n}");
            fake.put(&claim(json!({"metadata": {"name": name, "uid": name}}))).unwrap();
        }
        for n in 0..25 {
            let new =
                json!({"spec": {"capacity": {"storage": format!("{}Gi", n + 1)}}, "status": {"phase": "Pending"}});
            fake.put(&volume(&format!("v{n:02}"), new)).unwrap();
        }
        let bound = |f: &FakeApi| {
            let claims = f.list::<PersistentVolumeClaim>();
            let mut names: Vec<String> =
                claims.iter().filter(|c| is_bound(c)).filter_map(volume_of).map(Into::into).collect();
            names.sort();
            names.dedup();
            (names.len() == 20).then_some(())
        };
        fake.wait_for(bound).await.expect("twenty claims with a volume each");
        let phases = |f: &FakeApi| {
            let volumes = f.list::<PersistentVolume>();
            let count = |phase| volumes.iter().filter(|v| crate::volumes::phase(v) == phase).count();
            (count("Bound") == 20 && count("Available") == 5).then_some(())
        };
        fake.wait_for(phases).await.expect("the rest is available");
        stop.cancel();
    }

    #[tokio::test]
    async fn provisions_binds_and_releases_volume() {
        let (fake, stop) = started();
        let class = json!({"metadata": {"name": "manual"}, "provisioner": "example.org/disk", "volumeBindingMode": "Immediate"});
        fake.put(&serde_json::from_value::<StorageClass>(class).unwrap()).unwrap();
        fake.put(&claim(json!({}))).unwrap();
        let asked = |f: &FakeApi| {
            let claim = f.get::<PersistentVolumeClaim>("ns", "data")?;
            PROVISIONERS.iter().all(|key| annotation(&claim.metadata, key) == Some("example.org/disk")).then_some(())
        };
        fake.wait_for(asked).await.expect("the provisioner's name on the claim");
        let made = json!({
            "metadata": {"annotations": {PROVISIONED_BY: "example.org/disk"}},
            "spec": {"claimRef": {"namespace": "ns", "name": "data", "uid": "c1"}, "persistentVolumeReclaimPolicy": "Delete"},
            "status": {"phase": "Pending"},
        });
        fake.put(&volume("pvc-c1", made)).unwrap();
        let is = |phase: Option<String>, wanted: &str| (phase.as_deref() == Some(wanted)).then_some(());
        fake.wait_for(|f| is(claim_phase(f, "data"), "Bound")).await.expect("a bound claim");
        fake.wait_for(|f| is(volume_phase(f, "pvc-c1"), "Bound")).await.expect("a bound volume");
        fake.delete::<PersistentVolumeClaim>("ns", "data").unwrap();
        fake.wait_for(|f| is(volume_phase(f, "pvc-c1"), "Released")).await.expect("a released volume");
        stop.cancel();
    }

    #[tokio::test]
    async fn a_claim_whose_volume_is_gone_is_lost() {
        let (fake, stop) = started();
        fake.put(&volume("v", json!({}))).unwrap();
        fake.put(&claim(json!({}))).unwrap();
        let is = |phase: Option<String>, wanted: &str| (phase.as_deref() == Some(wanted)).then_some(());
        fake.wait_for(|f| is(claim_phase(f, "data"), "Bound")).await.expect("a bound claim");
        fake.delete::<PersistentVolume>("", "v").unwrap();
        fake.wait_for(|f| is(claim_phase(f, "data"), "Lost")).await.expect("a lost claim");
        stop.cancel();
    }
}
