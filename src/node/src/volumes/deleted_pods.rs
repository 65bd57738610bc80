//! Keeps a new pod away from a PersistentVolume while a deleted pod still runs with it.
//!
//! After a restore of the datastore or a forced deletion, a controller does not know that the old pod is still stopping,
//! and replaces it at once. Two databases would then write to the same files.

use std::fs;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use runtime::{ContainerState, PodStatus};
use tokio::sync::broadcast::error::RecvError;

use super::VolumeContext;
use super::pvc::PvcError;

/// After this time, the pod gets an event, and tries again.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn wait_until_stopped(context: &VolumeContext, volume: &PersistentVolume) -> Result<(), PvcError> {
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    if modes.any(|mode| mode == "ReadWriteMany") || objects::shared_volumes::viewed_claim(volume).is_some() {
        return Ok(());
    }

    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let namespace = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.namespace.as_ref());
    let is_blocking = |pod: &PodStatus| {
        Some(&pod.spec.namespace) == namespace
            && is_running(pod)
            && is_deleted(context, pod)
            && has_volume(context, pod, name)
    };

    let mut events = context.runtime.events();
    let stopped = async {
        while context.runtime.list_pods().iter().any(is_blocking) {
            if matches!(events.recv().await, Err(RecvError::Closed)) {
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, stopped).await.map_err(|_| PvcError::UsedByDeletedPod)
}

fn is_running(pod: &PodStatus) -> bool {
    pod.containers.iter().any(|container| container.state == ContainerState::Running)
}

fn is_deleted(context: &VolumeContext, pod: &PodStatus) -> bool {
    let object = context.pods.get(&pod.spec.namespace, &pod.spec.name);
    object.is_none_or(|object| object.metadata.uid.as_deref() != Some(pod.spec.id.as_str()))
}

/// One of the pod's plugin directories has each PersistentVolume by name. This does not access a mount, which could hang.
fn has_volume(context: &VolumeContext, pod: &PodStatus, name: &str) -> bool {
    let list = |dir| fs::read_dir(dir).into_iter().flatten().flatten();
    let plugins = list(context.config.pod_root(pod.spec.id.as_str()).join("volumes"));

    plugins.flat_map(|plugin| list(plugin.path())).any(|entry| entry.file_name() == name)
}
