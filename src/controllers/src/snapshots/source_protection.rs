//! Protects a PVC with a finalizer until the snapshots being taken of it are ready.

use client::{Informer, ObjectKey};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{Patch, PatchParams};
use objects::snapshots::{VolumeSnapshot, VolumeSnapshotContent};
use serde_json::json;

use super::external_controller::ExternalControllerActive;
use super::{
    PVC_FINALIZER, SNAPSHOT_FINALIZERS, UNREADY_BY_PVC, content, is_external_active, resync_on_handover, was_taken,
};
use crate::context::{Context, synced};
use crate::controller_ref::has_finalizer;
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

struct SourceProtection {
    context: Context,
    claims: Informer<PersistentVolumeClaim>,
    snapshots: Informer<VolumeSnapshot>,
    contents: Informer<VolumeSnapshotContent>,
    external: ExternalControllerActive,
}

pub(super) fn start(context: &Context, external: &ExternalControllerActive) {
    let claims = context.informers.of::<PersistentVolumeClaim>();
    let (snapshots, contents) = (context.informers.of::<VolumeSnapshot>(), context.informers.of());
    let queue = context.queue("volume-snapshot-source");
    context.feed_own(&claims, &queue);
    resync_on_handover(context, external, &claims, &queue);
    context.feed(&snapshots, &queue, |change| {
        let snapshot = change.object();
        let claim = snapshot.spec.source.persistent_volume_claim_name.clone();
        let namespace = snapshot.metadata.namespace.clone().unwrap_or_default();
        claim.map(|claim| ObjectKey::new(namespace, claim)).into_iter().collect()
    });
    let ready = vec![synced(&claims), synced(&snapshots), synced(&contents)];
    let external = external.clone();
    context.run(queue, SourceProtection { context: context.clone(), claims, snapshots, contents, external }, ready);
}

impl SourceProtection {
    /// Whether the snapshot was taken but its content is gone. It never becomes ready again, and must not block its
    /// PVC.
    fn is_lost(&self, snapshot: &VolumeSnapshot) -> bool {
        was_taken(snapshot) && self.contents.get("", &content::name_for(snapshot)).is_none()
    }
}

impl Reconcile for SourceProtection {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(claim) = self.claims.get_key(&key) else { return Ok(Next::Done) };
        let meta = &claim.metadata;
        // Only snapshots with the finalizer are handled by this controller and have a class.
        let mut begun = self.snapshots.by_index(&UNREADY_BY_PVC, &key.to_string());
        begun.retain(|snapshot| has_finalizer(&snapshot.metadata, SNAPSHOT_FINALIZERS[0]) && !self.is_lost(snapshot));
        let (is_source, is_held) = (!begun.is_empty(), has_finalizer(meta, PVC_FINALIZER));
        if is_source == is_held
            || (is_source && meta.deletion_timestamp.is_some())
            || is_external_active(&self.external)
        {
            return Ok(Next::Done);
        }
        let mut finalizers = meta.finalizers.clone().unwrap_or_default();
        finalizers.retain(|name| name != PVC_FINALIZER);
        if is_source {
            finalizers.push(PVC_FINALIZER.to_owned());
        }
        let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                        "finalizers": finalizers}});
        let api = self.context.api::<PersistentVolumeClaim>(&key.namespace);
        client::retry::optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use serde_json::Value;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    #[tokio::test]
    async fn protects_pvc_only_for_pending_snapshots() {
        let fake = FakeApi::new();
        let claim = json!({"metadata": {"name": "data", "namespace": "ns", "uid": "c"}, "spec": {}});
        fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        let put = |status: Value| {
            let meta = json!({"name": "s", "namespace": "ns", "uid": "u", "finalizers": SNAPSHOT_FINALIZERS});
            let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
            let snapshot = json!({"metadata": meta, "spec": spec, "status": status});
            fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
        };
        let lost = json!({"creationTime": "2026-01-01T00:00:00Z", "readyToUse": false});
        put(lost.clone());
        let informers = Informers::new(fake.client());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), informers.clone(), config, CancellationToken::new());
        let claims = informers.of::<PersistentVolumeClaim>();
        let snapshots = informers.of::<VolumeSnapshot>();
        assert!(claims.until("ns", "data", |_| true).await && snapshots.until("ns", "s", was_taken).await);
        let contents = informers.of::<VolumeSnapshotContent>();
        contents.synced().await;
        let (_others, external) = tokio::sync::watch::channel(false);
        let sources = SourceProtection { context, claims, snapshots: snapshots.clone(), contents, external };
        let is_held = || {
            let claim = fake.get::<PersistentVolumeClaim>("ns", "data");
            claim.is_some_and(|claim| has_finalizer(&claim.metadata, PVC_FINALIZER))
        };
        sources.reconcile(ObjectKey::new("ns", "data")).await.unwrap();
        assert!(!is_held(), "its content is gone");
        put(json!({"readyToUse": false}));
        assert!(snapshots.until("ns", "s", |snapshot| !was_taken(snapshot)).await);
        sources.reconcile(ObjectKey::new("ns", "data")).await.unwrap();
        assert!(is_held());
        put(lost);
        let held = |claim: &PersistentVolumeClaim| has_finalizer(&claim.metadata, PVC_FINALIZER);
        assert!(sources.claims.until("ns", "data", held).await && snapshots.until("ns", "s", was_taken).await);
        sources.reconcile(ObjectKey::new("ns", "data")).await.unwrap();
        assert!(!is_held(), "the content has gone meanwhile");
    }
}
