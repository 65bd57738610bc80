//! Creates the PVCs of generic ephemeral volumes. Each is named after the pod and the volume, and owned by the pod. An
//! existing PVC of that name with another owner is never used; the pod gets an event and waits.

use client::{Change, EventRecorder, EventType, Informer, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use objects::pods::CachedPod;

use crate::context::{Context, synced};
use crate::controller_ref::controller_reference;
use crate::error::ReconcileError;
use crate::pods;
use crate::runner::{Next, Reconcile};

struct EphemeralController {
    context: Context,
    pods: Informer<CachedPod>,
    claims: Informer<PersistentVolumeClaim>,
    recorder: EventRecorder,
}

pub(super) fn start(context: &Context) {
    let (pods, claims) = (context.informers.of::<CachedPod>(), context.informers.of::<PersistentVolumeClaim>());
    let queue = context.queue("ephemeral-volume");
    // A pod's volumes never change.
    context.feed_pods(&queue, |change| match change {
        Change::Added(pod) if volumes(pod).next().is_some() => vec![ObjectKey::of(&**pod)],
        _ => Vec::new(),
    });
    context.feed(&claims, &queue, |change| match change {
        Change::Deleted(claim) => pods_of(claim),
        Change::Added(_) | Change::Modified { .. } => Vec::new(),
    });
    let ready = vec![synced(&pods), synced(&claims)];
    let recorder = context.recorder("ephemeral_volume");
    context.run(queue, EphemeralController { context: context.clone(), pods, claims, recorder }, ready);
}

fn volumes(pod: &CachedPod) -> impl Iterator<Item = &Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| volume.ephemeral.is_some())
}

/// The pods that a PVC may be for: its owner or, if it has none, the pods whose name is a prefix of its name.
fn pods_of(claim: &PersistentVolumeClaim) -> Vec<ObjectKey> {
    let namespace = claim.metadata.namespace.clone().unwrap_or_default();
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    let owners = claim.metadata.owner_references.iter().flatten().filter(|owner| owner.kind == "Pod");
    let owners: Vec<_> = owners.map(|owner| ObjectKey::new(namespace.clone(), owner.name.clone())).collect();
    if !owners.is_empty() {
        return owners;
    }
    name.match_indices('-').map(|(at, _)| ObjectKey::new(namespace.clone(), &name[..at])).collect()
}

/// The claim of a pod's volume.
fn claim(pod: &CachedPod, volume: &Volume) -> Option<PersistentVolumeClaim> {
    let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
    let meta = template.metadata.clone().unwrap_or_default();
    let metadata = ObjectMeta {
        name: Some(format!("{}-{}", pods::name(pod), volume.name)),
        namespace: pod.metadata.namespace.clone(),
        labels: meta.labels,
        annotations: meta.annotations,
        owner_references: Some(vec![controller_reference(pod)]),
        ..ObjectMeta::default()
    };
    Some(PersistentVolumeClaim { metadata, spec: Some(template.spec.clone()), status: None })
}

/// Why a claim that exists is not the pod's.
fn ownership_error(pod: &CachedPod, claim: &PersistentVolumeClaim) -> Option<String> {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if owners.any(|owner| owner.controller == Some(true) && Some(&owner.uid) == pod.metadata.uid.as_ref()) {
        return None;
    }
    let (of_claim, of_pod) = (ObjectKey::of(claim), ObjectKey::of(pod));
    Some(format!("PVC {of_claim} was not created for pod {of_pod} (pod is not owner)"))
}

impl Reconcile for EphemeralController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(pod) = self.pods.get_key(&key).filter(|pod| pods::is_active(pod)) else { return Ok(Next::Done) };
        for volume in volumes(&pod) {
            let Some(claim) = claim(&pod, volume) else { continue };
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            match self.claims.get(&key.namespace, name) {
                Some(known) => {
                    if let Some(why) = ownership_error(&pod, &known) {
                        self.report_failure(&pod, volume, &why);
                    }
                }
                None => self.create(&pod, volume, &claim).await?,
            }
        }
        Ok(Next::Done)
    }
}

impl EphemeralController {
    async fn create(
        &self,
        pod: &CachedPod,
        volume: &Volume,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), ReconcileError> {
        let api = self.context.api::<PersistentVolumeClaim>(pod.metadata.namespace.as_deref().unwrap_or_default());
        let Err(error) = api.create(&PostParams::default(), claim).await else { return Ok(()) };
        let (why, error) = (client::format_error(&error), ReconcileError::from(error));
        // If the PVC already exists, the informer will show it soon.
        if !error.is_expected() {
            let name = claim.metadata.name.as_deref().unwrap_or_default();
            self.report_failure(pod, volume, &format!("create PVC {name}: {why}"));
        }
        Err(error)
    }

    fn report_failure(&self, pod: &CachedPod, volume: &Volume, why: &str) {
        let text = format!("ephemeral volume {}: {why}", volume.name);
        self.recorder.event(pod, EventType::Warning, "FailedBinding", text);
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn pod() -> CachedPod {
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"accessModes": ["ReadWriteOnce"]}});
        let volumes = json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}, {"name": "plain"}]);
        let metadata = json!({"name": "web", "namespace": "ns", "uid": "pod"});
        serde_json::from_value(json!({"metadata": metadata, "spec": {"containers": [], "volumes": volumes}})).unwrap()
    }

    #[tokio::test]
    async fn creates_and_recreates_ephemeral_pvc() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        fake.put(&pod()).unwrap();
        let made = |f: &FakeApi| f.get::<PersistentVolumeClaim>("ns", "web-scratch");
        let claim = fake.wait_for(made).await.expect("a claim");
        assert_eq!(ownership_error(&pod(), &claim), None);
        assert_eq!(claim.metadata.labels.unwrap()["a"], "b");
        fake.delete::<PersistentVolumeClaim>("ns", "web-scratch").unwrap();
        let again = |f: &FakeApi| made(f).filter(|again| again.metadata.uid != claim.metadata.uid);
        fake.wait_for(again).await.expect("the claim again");
        stop.cancel();
    }

    #[test]
    fn rejects_pvc_not_owned_by_pod() {
        let mut other = claim(&pod(), volumes(&pod()).next().unwrap()).unwrap();
        assert_eq!(pods_of(&other), [ObjectKey::new("ns", "web")]);
        other.metadata.owner_references = None;
        let why = ownership_error(&pod(), &other).unwrap();
        assert_eq!(why, "PVC ns/web-scratch was not created for pod ns/web (pod is not owner)");
        assert_eq!(pods_of(&other), [ObjectKey::new("ns", "web")]);
    }
}
