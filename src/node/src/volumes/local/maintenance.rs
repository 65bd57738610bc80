//! Keeps pods away from a volume that has the [`MAINTENANCE`] annotation, and finds the pods that already use it.
//!
//! A pod registers its volumes and then checks the informer for the annotation. A transfer waits until the informer has
//! the annotation and then checks the registry. So at least one of the two sees the other.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use objects::local_volumes::{MAINTENANCE, is_local, non_empty_value};
use objects::pods::is_terminal;
use runtime::{PodId, PodPhase, PodStatus};

use super::LocalVolumeError;
use crate::volumes::{MountedVolume, VolumeContext, pvc};

/// A pod on this node that uses a volume.
pub(super) struct VolumeUser {
    pub(super) uid: String,
    /// `None` after a forced deletion.
    pub(super) pod: Option<Arc<Pod>>,
    /// `None` if the pod has not started yet.
    pub(super) sandbox: Option<PodStatus>,
}

pub(super) fn reason(volume: &PersistentVolume) -> Option<&str> {
    non_empty_value(&volume.metadata, MAINTENANCE).filter(|_| is_local(volume) || is_static(volume))
}

/// Whether an administrator created the `local` volume. It has the node's label only while it is under maintenance.
pub(super) fn is_static(volume: &PersistentVolume) -> bool {
    !is_local(volume) && volume.spec.as_ref().is_some_and(|spec| spec.local.is_some())
}

fn running_sandbox(context: &VolumeContext, uid: &str) -> Option<PodStatus> {
    context.runtime.pod_status(&PodId::new(uid)).ok().filter(|status| status.phase == PodPhase::Ready)
}

/// Fails if the volume is under maintenance, unless the pod is already running.
pub(crate) fn check(context: &VolumeContext, uid: &str, volume: &PersistentVolume) -> Result<(), LocalVolumeError> {
    match reason(volume) {
        Some(reason) if running_sandbox(context, uid).is_none() => Err(LocalVolumeError::Maintenance {
            volume: volume.metadata.name.clone().unwrap_or_default(),
            reason: reason.to_owned(),
        }),
        _ => Ok(()),
    }
}

/// Repeats [`check`] after a pod has registered its volumes, and unregisters them if it fails. The error includes the
/// volume's name in the pod.
pub(crate) fn check_mounted(
    context: &VolumeContext,
    uid: &str,
    mounted: &BTreeMap<String, MountedVolume>,
) -> Result<(), (String, LocalVolumeError)> {
    for (name, (namespace, claim)) in mounted.iter().filter_map(|(name, volume)| Some((name, volume.claim.as_ref()?))) {
        for volume in context.local.volumes.list() {
            let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            let is_bound = volume.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
            if is_bound
                && owner.is_some_and(|to| to.namespace.as_ref() == Some(namespace) && to.name.as_ref() == Some(claim))
                && let Err(error) = check(context, uid, &volume)
            {
                context.volumes.forget(uid);
                return Err((name.clone(), error));
            }
        }
    }
    Ok(())
}

/// The pods that run with the volume of a PVC, or have set it up and are about to start. Sorted by UID.
pub(super) fn users(context: &VolumeContext, claim: Option<&(String, String)>) -> Vec<VolumeUser> {
    let Some(claim) = claim else { return Vec::new() };
    let registered = context.volumes.pods_with(claim);
    let mut pods: BTreeMap<String, Option<Arc<Pod>>> = registered.iter().map(|uid| (uid.clone(), None)).collect();
    // An adopted pod runs before it has registered its volumes.
    for pod in context.pods.in_namespace(&claim.0) {
        let has_claim = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .any(|volume| pvc::pvc_reference(&pod, volume).is_some_and(|to| to.claim == claim.1));
        if has_claim && context.is_bound_here(&pod) {
            pods.insert(pod.metadata.uid.clone().unwrap_or_default(), Some(pod));
        }
    }
    let all = pods.into_iter().map(|(uid, pod)| VolumeUser { sandbox: running_sandbox(context, &uid), uid, pod });
    let is_starting =
        |user: &VolumeUser| registered.contains(&user.uid) && user.pod.as_deref().is_some_and(|pod| !is_terminal(pod));
    all.filter(|user| user.sandbox.is_some() || is_starting(user)).collect()
}
