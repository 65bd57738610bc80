//! Volumes of kind `local` that their owner has enlarged: file systems get all of their devices, and claims are told the new size.
//!
//! What is to be done, the objects say in the words of external resizers, as for storage drivers' volumes ([`super::csi`]). Each claim
//! is watched by its name, and its volume as long as the claim asks for more than that had.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, EventType, chain, retry_on_conflict};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::volumes::volume_of;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::claims::ClaimError;
use super::csi::grow::{due, grown, is_enlarged, try_tell};
use super::references::{Entry, References};
use super::{Mounted, VolumeError, block};
use crate::volumes::VolumeContext;

/// Until what has failed is tried again.
const AGAIN: Duration = Duration::from_secs(60);

/// Looks after such volumes for ever.
pub(crate) fn task(context: &Arc<VolumeContext>) -> BoxFuture<'static, ()> {
    Box::pin(run(context.clone()))
}

async fn run(context: Arc<VolumeContext>) {
    let mut followed = Followed::default();
    loop {
        let growing = context.volumes.growing();
        followed.claims.retain(|claim, _| growing.iter().any(|volume| volume.claim.as_ref() == Some(claim)));
        for volume in growing {
            if !followed.needs_care(&context.references, &volume) {
                continue;
            }
            if let Err(error) = care(&context, &volume).await {
                followed.put_off(&volume);
                let path = volume.path.display();
                tracing::debug!(volume = %path, error = %chain(&error), "a volume has not grown; trying again");
            }
        }
        let next = followed.claims.values().filter_map(|claimed| claimed.put_off).min();
        tokio::select! {
            () = context.volumes.changed() => {}
            () = followed.news.notified() => {}
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
        }
    }
}

#[derive(Default)]
struct Followed {
    /// By namespace and name.
    claims: BTreeMap<(String, String), Claimed>,
    /// Something has changed.
    news: Arc<Notify>,
}

struct Claimed {
    claim: Arc<Entry<PersistentVolumeClaim>>,
    /// While the claim waits for it to be enlarged.
    volume: Option<Arc<Entry<PersistentVolume>>>,
    /// It has failed, and waits until then, whatever is new.
    put_off: Option<Instant>,
}

impl Followed {
    /// Whether the volume's claim asks for more than there was, as far as that is known, and has not failed just now. It is followed from
    /// now on.
    fn needs_care(&mut self, references: &References, volume: &Mounted) -> bool {
        let Some((namespace, name)) = &volume.claim else { return false };
        let Self { claims, news } = self;
        let followed = claims.entry((namespace.clone(), name.clone())).or_insert_with(|| Claimed {
            claim: references.hold("persistentvolumeclaims", namespace, name, news),
            volume: None,
            put_off: None,
        });
        let claim = followed.claim.get().filter(|claim| is_enlarged(claim));
        let bound = claim.as_deref().and_then(volume_of);
        let hold = |bound| references.hold("persistentvolumes", "", bound, news);
        followed.volume = bound.map(|bound| followed.volume.take().unwrap_or_else(|| hold(bound)));
        followed.put_off = followed.put_off.filter(|until| *until > Instant::now());
        bound.is_some() && followed.put_off.is_none()
    }

    fn put_off(&mut self, volume: &Mounted) {
        if let Some(claimed) = volume.claim.as_ref().and_then(|claim| self.claims.get_mut(claim)) {
            claimed.put_off = Some(Instant::now() + AGAIN);
        }
    }
}

fn api(error: kube::Error) -> VolumeError {
    ClaimError::Api(Box::new(error)).into()
}

async fn care(context: &VolumeContext, volume: &Mounted) -> Result<(), VolumeError> {
    let Some((namespace, name)) = &volume.claim else { return Ok(()) };
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(context.client.clone(), namespace);
    let found = claims.get_opt(name).await.map_err(api)?;
    let Some(claim) = found.filter(is_enlarged) else { return Ok(()) };
    let Some(bound) = volume_of(&claim) else { return Ok(()) };
    let volumes: Api<PersistentVolume> = Api::all(context.client.clone());
    let Some(spec) = volumes.get_opt(bound).await.map_err(api)?.and_then(|found| found.spec) else { return Ok(()) };
    let size = spec.capacity.as_ref().and_then(|capacity| capacity.get("storage"));
    let (Some(step), Some(source)) = (due(&claim, size, None), &spec.local) else { return Ok(()) };
    if !volume.block
        && let Err(error) = block::grow(Path::new(&source.path), &volume.path).await
    {
        let text = format!("NodeExpandVolume.NodeExpandVolume failed for volume \"{bound}\" : {}", chain(&error));
        context.events.event(&claim, EventType::Warning, "VolumeResizeFailed", text);
        return Err(error);
    }
    let change = |claim: &PersistentVolumeClaim| Some(grown(claim, &step.to));
    retry_on_conflict(|| try_tell(&claims, name, &change)).await.map_err(api)?;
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
    fn a_claim_asks_for_more_until_it_is_told_that_it_has_that() {
        let small = claim("2Gi");
        assert!(is_enlarged(&small) && !is_enlarged(&claim("2058Mi")));
        let step = due(&small, None, None).unwrap();
        assert_eq!(grown(&small, &step.to)["status"]["capacity"]["storage"], "2058Mi");
    }

    #[tokio::test]
    async fn news_of_a_claim_and_then_of_its_volume_come_by_themselves() {
        let fake = FakeApi::new();
        fake.put(&claim("2058Mi")).unwrap();
        let references = References::new(fake.client(), None, CancellationToken::new());
        let mut followed = Followed::default();
        let volume = Mounted { claim: Some(("ns".to_owned(), "c".to_owned())), ..Mounted::default() };
        assert!(!followed.needs_care(&references, &volume), "nothing is known yet");
        followed.news.notified().await;
        assert!(!followed.needs_care(&references, &volume));
        fake.put(&claim("2Gi")).unwrap();
        let noticed = async {
            while !followed.needs_care(&references, &volume) {
                followed.news.notified().await;
            }
        };
        tokio::time::timeout(AGAIN, noticed).await.expect("it is told of the claim");
        assert!(followed.claims.values().all(|claimed| claimed.volume.is_some()));
        followed.put_off(&volume);
        assert!(!followed.needs_care(&references, &volume), "it has failed just now");
    }
}
