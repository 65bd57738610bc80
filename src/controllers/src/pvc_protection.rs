//! PVC and PV protection. A finalizer, added at admission, blocks deletion of a PVC that a pod uses and of a PV that is
//! bound. Bound PVCs also get the `Unused` condition.

use client::{Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{ListParams, Patch, PatchParams};
use objects::pods::CachedPod;
use serde_json::{Value, json};

use crate::context::{Context, synced};
use crate::controller_ref::is_controlled_by;
use crate::error::ReconcileError;
use crate::local_volumes;
use crate::pods;
use crate::runner::{Next, Reconcile};

const CLAIM: &str = "kubernetes.io/pvc-protection";
const VOLUME: &str = "kubernetes.io/pv-protection";

/// The condition type of a PVC that no pod references.
const UNUSED: &str = "Unused";

/// Non-terminal pods, scheduled or not, by the PVCs they reference (`namespace/name`).
pub(crate) const BY_CLAIM: Index<CachedPod> = Index { name: "claims of pods", values: claims_named };

struct Controller {
    context: Context,
    claims: Informer<PersistentVolumeClaim>,
    pods: Informer<CachedPod>,
}

pub(crate) fn start(context: &Context) {
    let (claims, pods) = (context.informers.of::<PersistentVolumeClaim>(), context.informers.of::<CachedPod>());
    let queue = context.queue("pvc-protection");
    context.feed_own(&claims, &queue);
    context.feed_pods(&queue, |change| {
        let pod = change.object();
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        claims_of(pod).into_iter().map(|name| ObjectKey::new(namespace.clone(), name)).collect()
    });
    let ready = vec![synced(&claims), synced(&pods)];
    context.run(queue, Controller { context: context.clone(), claims, pods }, ready);
    start_volumes(context);
}

struct PvProtectionController {
    context: Context,
    volumes: Informer<PersistentVolume>,
    /// `None` if the built-in provisioner is disabled.
    local_path_config: Option<Informer<ConfigMap>>,
}

fn start_volumes(context: &Context) {
    let volumes = context.informers.of::<PersistentVolume>();
    let queue = context.queue("pv-protection");
    context.feed_own(&volumes, &queue);
    let local_path_config = context.config.local_storage.as_ref().map(|_| local_volumes::config_informer(context));
    let mut ready = vec![synced(&volumes)];
    ready.extend(local_path_config.as_ref().map(synced));
    context.run(queue, PvProtectionController { context: context.clone(), volumes, local_path_config }, ready);
}

impl Reconcile for PvProtectionController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(volume) = self.volumes.get_key(&key) else { return Ok(Next::Done) };
        let bound = volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
        if let Some(finalizers) = plan(&volume.metadata, VOLUME, bound) {
            // The node deletes the data as soon as this finalizer is gone.
            if self.local_path_config.as_ref().is_some_and(|config| local_volumes::must_retain(config, &volume)) {
                return Err(ReconcileError::Blocked("the reclaim policy must change to Retain first".to_owned()));
            }

            let meta = &volume.metadata;
            let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                            "finalizers": finalizers}});
            let api = self.context.cluster_api::<PersistentVolume>();
            client::retry::optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        }
        Ok(Next::Done)
    }
}

/// The names of a pod's PVCs, including those of generic ephemeral volumes.
pub(crate) fn claims_of(pod: &CachedPod) -> Vec<String> {
    let volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    volumes
        .filter_map(|volume| {
            let named = volume.persistent_volume_claim.as_ref().map(|source| source.claim_name.clone());
            named.or_else(|| volume.ephemeral.as_ref().map(|_| format!("{}-{}", pods::name(pod), volume.name)))
        })
        .collect()
}

/// The object's new finalizers, or `None` if they are unchanged.
pub(crate) fn plan(meta: &ObjectMeta, finalizer: &str, in_use: bool) -> Option<Vec<String>> {
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    let (has, terminating) = (finalizers.iter().any(|f| f == finalizer), meta.deletion_timestamp.is_some());
    match (has, terminating) {
        (false, false) => finalizers.push(finalizer.to_owned()),
        (true, true) if !in_use => finalizers.retain(|f| f != finalizer),
        _ => return None,
    }
    Some(finalizers)
}

/// The `Unused` condition for a bound PVC; `named` means that a pod references it.
pub(crate) fn condition(named: bool, now: Timestamp) -> Value {
    let (unused, reason, message) = if named {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    json!({"type": UNUSED, "status": unused, "reason": reason, "message": message, "lastTransitionTime": Time(now)})
}

/// A strategic merge patch for the `Unused` condition, or `None` if it is up to date.
fn usage(claim: &PersistentVolumeClaim, named: bool, now: Timestamp) -> Option<Value> {
    let condition = condition(named, now);
    let status = claim.status.as_ref().filter(|status| status.phase.as_deref() == Some("Bound"))?;
    let up_to_date =
        status.conditions.iter().flatten().any(|known| known.type_ == UNUSED && condition["status"] == known.status);
    if up_to_date || claim.metadata.deletion_timestamp.is_some() {
        return None;
    }
    Some(json!({"metadata": {"uid": claim.metadata.uid}, "status": {"conditions": [condition]}}))
}

fn claims_named(pod: &CachedPod) -> Vec<String> {
    if pods::is_terminal(pod) {
        return Vec::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    claims_of(pod).into_iter().map(|claim| ObjectKey::new(namespace, claim).to_string()).collect()
}

/// Whether the pod uses this PVC. An ephemeral volume's PVC must be owned by the pod.
fn is_referenced(claim: &ObjectMeta, pod: &CachedPod) -> bool {
    is_by_name(claim, pod) || is_controlled_by(claim, pod.metadata.uid.as_deref().unwrap_or_default())
}

fn is_by_name(claim: &ObjectMeta, pod: &CachedPod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.any(|volume| {
        let source = volume.persistent_volume_claim.as_ref();
        source.is_some_and(|source| claim.name.as_deref() == Some(source.claim_name.as_str()))
    })
}

/// Whether the pod blocks deletion of the PVC. A deleted pod that has stopped may have a finalizer that waits for its
/// dependents, so it does not block its own ephemeral PVCs.
fn blocks_deletion(claim: &ObjectMeta, pod: &CachedPod) -> bool {
    let meta = &pod.metadata;
    let is_done = meta.deletion_timestamp.is_some() && meta.deletion_grace_period_seconds == Some(0);
    pods::node_name(pod).is_some() && (is_by_name(claim, pod) || (!is_done && is_referenced(claim, pod)))
}

impl Controller {
    /// Double-checks whether a scheduled pod uses an apparently unused PVC. Deletion destroys data, so this lists pods
    /// from the API server if the informer's revision `observed` is too old.
    async fn is_used(&self, key: &ObjectKey, claim: &ObjectMeta, observed: u64) -> Result<bool, ReconcileError> {
        let deleted = claim.resource_version.as_deref().and_then(|revision| revision.parse().ok());
        if deleted.is_some_and(|deleted: u64| observed >= deleted) {
            return Ok(false);
        }
        let pods = self.context.api::<CachedPod>(&key.namespace).list(&ListParams::default()).await?;
        let name = key.to_string();
        Ok(pods.iter().any(|pod| claims_named(pod).contains(&name) && blocks_deletion(claim, pod)))
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(claim) = self.claims.get_key(&key) else { return Ok(Next::Done) };
        // Read the revision first, so that the pods are at least that recent.
        let observed = self.pods.observed();
        let pods = self.pods.by_index(&BY_CLAIM, &key.to_string());
        let api = self.context.api::<PersistentVolumeClaim>(&key.namespace);
        let named = pods.iter().any(|pod| is_referenced(&claim.metadata, pod));
        if let Some(patch) = usage(&claim, named, Timestamp::now()) {
            let patch = Patch::Strategic(patch);
            client::retry::optional(api.patch_status(&key.name, &PatchParams::default(), &patch).await)?;
        }
        let in_use = pods.iter().any(|pod| blocks_deletion(&claim.metadata, pod));
        if let Some(finalizers) = plan(&claim.metadata, CLAIM, in_use) {
            if claim.metadata.deletion_timestamp.is_some() && self.is_used(&key, &claim.metadata, observed).await? {
                // The informer will deliver the pod, and later its termination.
                return Ok(Next::Done);
            }
            let patch = json!({"metadata": {"uid": claim.metadata.uid, "resourceVersion": claim.metadata.resource_version,
                                            "finalizers": finalizers}});
            client::retry::optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        }
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::pods::fixture::{at, ready};
    use client::Informers;
    use client::testing::FakeApi;
    use tokio_util::sync::CancellationToken;

    #[tokio::test]
    async fn protects_pvc_of_pod_missing_from_informer() {
        let (fake, earlier) = (FakeApi::new(), FakeApi::new());
        let mut pod = ready("p", "n", 0);
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        pod.spec.as_mut().unwrap().volumes = serde_json::from_value(volumes).unwrap();
        fake.put(&pod).unwrap();
        let claim = json!({"metadata": {"name": "data", "namespace": "ns", "finalizers": [CLAIM]}});
        fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        fake.delete::<PersistentVolumeClaim>("ns", "data").unwrap();

        let (informers, behind) = (Informers::new(fake.client()), Informers::new(earlier.client()));
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), informers.clone(), config, CancellationToken::new());
        let controller = Controller { context, claims: informers.of(), pods: behind.of() };
        assert!(controller.claims.until("ns", "data", |_| true).await);
        let key = ObjectKey::new("ns", "data");
        controller.reconcile(key.clone()).await.unwrap();
        assert!(fake.get::<PersistentVolumeClaim>("ns", "data").is_some());
        pod.status.as_mut().unwrap().phase = Some("Succeeded".into());
        fake.put(&pod).unwrap();
        controller.reconcile(key).await.unwrap();
        assert!(fake.get::<PersistentVolumeClaim>("ns", "data").is_none());
    }

    #[test]
    fn protects_pvc_in_use() {
        let mut meta = ObjectMeta::default();
        assert_eq!(plan(&meta, CLAIM, false).unwrap(), [CLAIM]);
        meta.finalizers = Some(vec![CLAIM.into()]);
        assert_eq!(plan(&meta, CLAIM, false), None);
        meta.deletion_timestamp = Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(1)));
        assert_eq!(plan(&meta, CLAIM, true), None);
        assert_eq!(plan(&meta, CLAIM, false), Some(vec![]));
    }

    #[test]
    fn protects_ephemeral_pvc_until_its_pod_has_stopped() {
        let mut pod = ready("p", "n", 0);
        pod.spec.as_mut().unwrap().volumes = serde_json::from_value(
            json!([{"name": "v", "ephemeral": {}}, {"name": "w", "persistentVolumeClaim": {"claimName": "data"}}]),
        )
        .unwrap();
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "uid-p", "controller": true});
        let claim = |name: &str, owners: Value| -> ObjectMeta {
            serde_json::from_value(json!({"name": name, "ownerReferences": owners})).unwrap()
        };
        let (own, foreign, named) = (claim("p-v", json!([owner])), claim("p-v", json!([])), claim("data", json!([])));
        assert!(blocks_deletion(&own, &pod) && !blocks_deletion(&foreign, &pod) && blocks_deletion(&named, &pod));
        assert!(is_referenced(&own, &pod) && !is_referenced(&foreign, &pod));
        pod.metadata.deletion_timestamp = Some(Time(at(1)));
        pod.metadata.deletion_grace_period_seconds = Some(30);
        assert!(blocks_deletion(&own, &pod));
        pod.metadata.deletion_grace_period_seconds = Some(0);
        assert!(!blocks_deletion(&own, &pod) && blocks_deletion(&named, &pod));
    }

    #[test]
    fn only_live_pods_count() {
        let mut pod = ready("p", "n", 0);
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
        pod.spec.as_mut().unwrap().volumes = serde_json::from_value(volumes).unwrap();
        assert_eq!(claims_named(&pod), ["ns/data"]);
        pod.status.as_mut().unwrap().phase = Some("Succeeded".into());
        assert!(claims_named(&pod).is_empty());
    }

    #[test]
    fn bound_pvc_reports_unused_condition() {
        let claim = |status: Value| -> PersistentVolumeClaim {
            serde_json::from_value(json!({"metadata": {"name": "data"}, "status": status})).unwrap()
        };
        let bound = claim(json!({"phase": "Bound"}));
        let first = usage(&bound, false, at(1)).unwrap();
        assert_eq!(first["status"]["conditions"][0]["reason"], "NoPodsUsingPVC");
        let up_to_date = claim(json!({"phase": "Bound", "conditions": first["status"]["conditions"]}));
        assert_eq!(usage(&up_to_date, false, at(2)), None);
        assert_eq!(usage(&up_to_date, true, at(2)).unwrap()["status"]["conditions"][0]["status"], "False");
        assert_eq!(usage(&claim(json!({"phase": "Pending"})), false, at(1)), None);
    }
}
