//! Removes what remains of pods: after they terminate, and at startup for pods that no longer exist in the API.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::{Api, format_error};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Preconditions};
use net::NetError;
use objects::pods::is_static_pod_uid;
use runtime::{ContainerState, PodId, PodStatus, Runtime, block_in_place, dir_tree};

use crate::context::Context;
use crate::pods::{PodContext, log_files};
use crate::spec::container as container_spec;
use crate::spec::pod::labels;
use crate::volumes::tear_down;

/// Stops and removes the runtime pods and the directories that belong to no pod in the API.
///
/// This must finish before the first pod is started, or a newly assigned address would be released as stale.
pub(super) async fn remove_orphans(context: &Arc<PodContext>) {
    let pods = context.pods.list();
    let known: BTreeSet<String> =
        pods.iter().filter(|p| context.is_bound_here(p)).filter_map(|p| p.metadata.uid.clone()).collect();
    let running = context.runtime.list_pods();
    let mut found: BTreeSet<String> = running.iter().map(|p| p.spec.id.to_string()).collect();
    // `static_pods` handles the orphans of static pods.
    stop_orphans(context, |uid| !known.contains(uid) && !is_static_pod_uid(uid));
    found.extend(known);
    context.devices.retain(|uid| found.contains(uid));
    context.claims.retain(|uid| found.contains(uid));
    let orphaned = block_in_place::run(|| remove_orphaned_dirs(context, &found));
    context.csi.clean_up_orphans(&found.union(&orphaned).cloned().collect());
    context.cni_networks.retain(&found).await;
    block_in_place::run(|| remove_orphaned_logs(context, &found));

    found.insert(crate::volumes::shared::NETWORK_ID.to_owned());
    match context.net.retain(&found).await {
        Ok(gone) if !gone.is_empty() => tracing::info!(pods = gone.len(), "released the IP addresses of deleted pods"),
        // Without a pod CIDR, no address has been allocated yet.
        Ok(_) | Err(NetError::NotReady) => {}
        Err(error) => tracing::warn!(error = %format_error(&error), "cannot release the IP addresses of deleted pods"),
    }
}

/// Stops the runtime pods that `is_meant` selects, except those with a worker, which stops them itself. Returns their
/// UIDs.
pub(crate) fn stop_orphans(context: &Arc<PodContext>, is_meant: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let is_orphan = |p: &PodStatus| is_meant(p.spec.id.as_str()) && !context.workers.has(p.spec.id.as_str());
    let mut ending = BTreeSet::new();
    for pod in context.runtime.list_pods().into_iter().filter(is_orphan) {
        ending.insert(pod.spec.id.to_string());
        let context = context.clone();
        let stop = context.stop.clone();
        let task = async move {
            tracing::info!(uid = %pod.spec.id, name = %pod.spec.name, "stopping an orphaned pod that no longer exists \
                in the API server");
            stop_containers(&context, &pod).await;
            remove(&context, pod.spec.id.as_str(), None).await;
            context.workers.remove(pod.spec.id.as_str());
        };
        spawn_until_stopped(stop, task);
    }
    ending
}

/// Removes the directories and volumes of unknown pods, and returns their UIDs.
fn remove_orphaned_dirs(context: &Arc<PodContext>, known: &BTreeSet<String>) -> BTreeSet<String> {
    let dirs = super::directory::list(&context.config.pods_root());
    let mut orphaned: BTreeSet<String> =
        dirs.iter().filter_map(|dir| Some(dir.file_name()?.to_str()?.into())).collect();
    orphaned.retain(|uid| !known.contains(uid));
    for uid in orphaned.clone() {
        let owned = context.clone();
        let task = async move {
            tear_down::pod_directory(&owned.volume_context, &uid).await;
            // Only after unmounting: detaching a disk that is still mounted loses its last writes.
            owned.csi.tear_down(&uid).await;
        };
        spawn_until_stopped(context.stop.clone(), task);
    }
    orphaned
}

/// Removes the logs of unknown pods (`<namespace>_<name>_<uid>`) and dangling links.
fn remove_orphaned_logs(context: &PodContext, known: &BTreeSet<String>) {
    for dir in fs::read_dir(&context.config.pod_logs).into_iter().flatten().flatten() {
        let name = dir.file_name();
        let uid = name.to_str().and_then(|n| n.rsplit_once('_')).map(|(_, uid)| uid);
        if uid.is_some_and(|uid| !known.contains(uid)) {
            log_cleanup_error(uid.unwrap_or_default(), "logs", dir_tree::remove(&dir.path()).err());
        }
    }
    for link in fs::read_dir(&context.config.container_logs).into_iter().flatten().flatten() {
        if link.file_type().is_ok_and(|t| t.is_symlink()) && !link.path().exists() {
            drop(fs::remove_file(link.path()));
        }
    }
}

fn spawn_until_stopped(stop: tokio_util::sync::CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async move { stop.run_until_cancelled(task).await });
}

/// Stops the containers of a pod that only the runtime knows, with their original grace period.
async fn stop_containers(context: &PodContext, pod: &PodStatus) {
    let running = pod.containers.iter().filter(|c| c.state != ContainerState::Exited);
    let stops = running.map(|container| {
        let grace = container.spec.annotations.get(labels::GRACE).and_then(|g| g.parse().ok()).unwrap_or(30);
        let stop = context.runtime.stop_container(&container.id, None, Duration::from_secs(grace));
        context.metrics.runtime_operation("stop_container", stop)
    });
    for result in futures::future::join_all(stops).await {
        if let Err(error) = result {
            tracing::debug!(uid = %pod.spec.id, error = %format_error(&error), "cannot stop container");
        }
    }
}

/// Removes everything of the pod from this node.
pub(super) async fn remove(context: &PodContext, uid: &str, pod: Option<&Pod>) {
    context.devices.release(uid);
    context.claims.retain(|known| known != uid);
    let records = context.runtime.pod_status(&PodId::new(uid)).map(|s| s.containers).unwrap_or_default();
    log_cleanup_error(uid, "secondary networks", context.cni_networks.detach(uid).await.err());
    let id = PodId::new(uid);
    let removed = context.metrics.runtime_operation("remove_podsandbox", context.runtime.remove_pod(&id)).await;
    log_cleanup_error(uid, "runtime", removed.err());
    log_cleanup_error(uid, "network", context.net.detach(uid).await.err());
    tear_down::pod_directory(&context.volume_context, uid).await;
    context.csi.tear_down(uid).await;
    let from_records = || records.iter().find_map(|c| Some(c.spec.log_path.as_ref()?.parent()?.parent()?.to_owned()));
    let logs = pod.map(|p| container_spec::log_directory(&context.config.pod_logs, p)).or_else(from_records);
    if let Some(logs) = logs.filter(|l| l.starts_with(&context.config.pod_logs)) {
        block_in_place::run(|| remove_logs(context, &logs));
    }
}

/// Removes a pod's log directory, and the links into it.
fn remove_logs(context: &PodContext, logs: &Path) {
    log_files::unlink(&context.config.container_logs, |target| target.starts_with(logs));

    if let Err(error) = dir_tree::remove(logs) {
        tracing::warn!(path = %logs.display(), error = %error, "cannot remove a pod's logs");
    }
}

fn log_cleanup_error(uid: &str, part: &str, error: Option<impl std::error::Error>) {
    if let Some(error) = error {
        tracing::warn!(uid, part, error = %format_error(&error), "cannot clean up a resource of a deleted pod");
    }
}

/// Frees the disk space of the pod's exited containers.
pub(crate) async fn remove_exited_container_files(runtime: &Runtime, id: &PodId) {
    let containers = runtime.pod_status(id).map(|status| status.containers).unwrap_or_default();
    for container in containers.iter().filter(|container| container.state == ContainerState::Exited) {
        if let Err(error) = runtime.remove_writable_layer(&container.id).await {
            tracing::debug!(container = %container.id, error = %format_error(&error), "cannot remove an exited container's files");
        }
    }
}

/// Deletes the Pod object with this UID and no grace period, which confirms its termination. Retries until the API
/// server responds.
pub(crate) async fn delete_object(context: &Context, pod: &Pod) {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions { uid: pod.metadata.uid.clone(), resource_version: None }),
        ..DeleteParams::default()
    };
    let mut backoff = Backoff::without_jitter(Duration::from_millis(100), Duration::from_secs(10));
    loop {
        match api.delete(name, &params).await {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => return,
            Err(error) => {
                tracing::debug!(name, error = %format_error(&error), "cannot delete the Pod object; retrying")
            }
        }
        backoff.sleep().await;
    }
}
