//! Expands `local` PersistentVolumes whose capacity an administrator has increased: resizes the file system to fill its
//! device, and updates the claim's status.
//!
//! The objects follow the external resizer's protocol, as for CSI volumes ([`super::csi`]). Each claim is watched by
//! name, and its volume is watched while the claim requests more than its capacity.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType, format_error, retry_on_conflict};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::quantity::Quantity;
use objects::volumes::volume_of;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::csi::expand::{due_expansion, finished_patch, is_expansion_requested, patch_claim_status};
use super::pvc::PvcError;
use super::referenced_objects::{ReferenceCache, WatchedObject};
use super::{MountedVolume, VolumeError, block};
use crate::volumes::VolumeContext;

/// The delay before a failed expansion is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Expands volumes as needed. Never returns.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<VolumeContext>) {
    let mut watched = WatchedClaims::default();
    loop {
        let expandable = context.volumes.expandable();
        watched.claims.retain(|claim, _| expandable.iter().any(|volume| volume.claim.as_ref() == Some(claim)));
        for volume in expandable {
            if !watched.needs_expansion(&context.references, &volume) {
                continue;
            }
            if let Err(error) = expand(&context, &volume).await {
                watched.back_off(&volume);
                let path = volume.path.display();
                tracing::debug!(volume = %path, error = %format_error(&error), "cannot expand local volume; retrying");
            }
        }
        let next = watched.claims.values().filter_map(|claimed| claimed.retry_at).min();
        tokio::select! {
            () = context.volumes.changed() => {}
            () = watched.changed.notified() => {}
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
        }
    }
}

#[derive(Default)]
struct WatchedClaims {
    /// By namespace and name.
    claims: BTreeMap<(String, String), WatchedClaim>,
    /// Signals that a watched object has changed.
    changed: Arc<Notify>,
}

struct WatchedClaim {
    claim: Arc<WatchedObject<PersistentVolumeClaim>>,
    /// Watched while the claim waits for its expansion.
    volume: Option<Arc<WatchedObject<PersistentVolume>>>,
    /// After a failure, the next attempt waits until then, regardless of changes.
    retry_at: Option<Instant>,
}

impl WatchedClaims {
    /// Whether the volume's claim is known to request more than its capacity, and is not in back-off. Also starts
    /// watching the claim.
    fn needs_expansion(&mut self, references: &ReferenceCache, volume: &MountedVolume) -> bool {
        let Some((namespace, name)) = &volume.claim else { return false };
        let Self { claims, changed } = self;
        let watched = claims.entry((namespace.clone(), name.clone())).or_insert_with(|| WatchedClaim {
            claim: references.track("persistentvolumeclaims", namespace, name, changed),
            volume: None,
            retry_at: None,
        });
        let claim = watched.claim.get().filter(|claim| is_expansion_requested(claim));
        let bound = claim.as_deref().and_then(volume_of);
        let hold = |bound| references.track("persistentvolumes", "", bound, changed);
        watched.volume = bound.map(|bound| watched.volume.take().unwrap_or_else(|| hold(bound)));
        watched.retry_at = watched.retry_at.filter(|until| *until > Instant::now());
        bound.is_some() && watched.retry_at.is_none()
    }

    fn back_off(&mut self, volume: &MountedVolume) {
        if let Some(claimed) = volume.claim.as_ref().and_then(|claim| self.claims.get_mut(claim)) {
            claimed.retry_at = Some(Instant::now() + RETRY_DELAY);
        }
    }
}

fn api(error: kube::Error) -> VolumeError {
    PvcError::Api(Box::new(error)).into()
}

async fn expand(context: &VolumeContext, volume: &MountedVolume) -> Result<(), VolumeError> {
    let Some((namespace, name)) = &volume.claim else { return Ok(()) };
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(context.client.clone(), namespace);
    let found = claims.get_opt(name).await.map_err(api)?;
    let Some(claim) = found.filter(is_expansion_requested) else { return Ok(()) };
    let Some(bound) = volume_of(&claim) else { return Ok(()) };
    let volumes: Api<PersistentVolume> = Api::all(context.client.clone());
    let Some(spec) = volumes.get_opt(bound).await.map_err(api)?.and_then(|found| found.spec) else { return Ok(()) };
    let size = spec.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
    let (Some(step), Some(source)) = (due_expansion(&claim, size, None), &spec.local) else { return Ok(()) };
    if !volume.block
        && let Err(error) = block::expand(Path::new(&source.path), &volume.path).await
    {
        let text =
            format!("NodeExpandVolume.NodeExpandVolume failed for volume \"{bound}\" : {}", format_error(&error));
        context.events.event(&claim, EventType::Warning, "VolumeResizeFailed", text);
        return Err(error);
    }
    // Replicas can have more space allocated than their device uses.
    let reached = size.filter(|size| Quantity::of(size) < Quantity::of(&step.to)).unwrap_or(&step.to);
    let change = |claim: &PersistentVolumeClaim| Some(finished_patch(claim, reached));
    retry_on_conflict(|| patch_claim_status(&claims, name, &change)).await.map_err(api)?;
    let text = format!("MountVolume.NodeExpandVolume succeeded for volume \"{bound}\" {}", context.config.name);
    context.events.event(&claim, EventType::Normal, "FileSystemResizeSuccessful", text);
    Ok(())
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn claim(capacity: &str) -> PersistentVolumeClaim {
        let spec = json!({"volumeName": "v", "resources": {"requests": {"storage": "2058Mi"}}});
        let status = json!({"phase": "Bound", "capacity": {"storage": capacity},
            "allocatedResources": {"storage": "2058Mi"}, "allocatedResourceStatuses": {"storage": "NodeResizePending"}});
        let metadata = json!({"name": "c", "namespace": "ns"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn claim_needs_expansion_until_its_status_has_the_new_size() {
        let small = claim("2Gi");
        assert!(is_expansion_requested(&small) && !is_expansion_requested(&claim("2058Mi")));
        let step = due_expansion(&small, None, None).unwrap();
        assert_eq!(finished_patch(&small, &step.to)["status"]["capacity"]["storage"], "2058Mi");
    }

    #[tokio::test]
    async fn changes_to_claim_and_then_volume_are_signalled() {
        let fake = FakeApi::new();
        fake.put(&claim("2058Mi")).unwrap();
        let references = ReferenceCache::new(fake.client(), None, CancellationToken::new());
        let mut watched = WatchedClaims::default();
        let volume = MountedVolume { claim: Some(("ns".to_owned(), "c".to_owned())), ..MountedVolume::default() };
        assert!(!watched.needs_expansion(&references, &volume), "nothing is known yet");
        watched.changed.notified().await;
        assert!(!watched.needs_expansion(&references, &volume));
        fake.put(&claim("2Gi")).unwrap();
        let noticed = async {
            while !watched.needs_expansion(&references, &volume) {
                watched.changed.notified().await;
            }
        };
        tokio::time::timeout(RETRY_DELAY, noticed).await.expect("the worker is notified of the claim");
        assert!(watched.claims.values().all(|claimed| claimed.volume.is_some()));
        watched.back_off(&volume);
        assert!(!watched.needs_expansion(&references, &volume), "it has failed just now");
    }
}
