//! Clears what is left of pods: after their end, and at the start for pods the API no longer knows.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::{Api, chain};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, Preconditions};
use net::NetError;
use objects::pods::is_of_file;
use runtime::{ContainerState, PodId, PodStatus, Runtime, apart, tree};

use crate::context::Context;
use crate::pods::PodContext;
use crate::spec::container as container_spec;
use crate::spec::pod::labels;
use crate::volumes::tear_down;

/// Ends and removes the pods of the runtime, and the folders, that belong to no pod of the API.
///
/// Must have returned before the first pod is taken up: an address given meanwhile would be taken for a former one.
pub(super) async fn orphans(context: &Arc<PodContext>) {
    let pods = context.pods.list();
    let known: BTreeSet<String> =
        pods.iter().filter(|p| context.is_mine(p)).filter_map(|p| p.metadata.uid.clone()).collect();
    let running = context.runtime.list_pods();
    let mut found: BTreeSet<String> = running.iter().map(|p| p.spec.id.to_string()).collect();
    // Of what files had made, `statics` knows more.
    end_former(context, |uid| !known.contains(uid) && !is_of_file(uid));
    found.extend(known);
    context.devices.retain(|uid| found.contains(uid));
    context.claims.retain(|uid| found.contains(uid));
    let former = apart::run(|| former_folders(context, &found));
    context.csi.sweep(&found.union(&former).cloned().collect());
    context.wires.retain(&found).await;
    apart::run(|| former_logs(context, &found));
    match context.net.retain(&found).await {
        Ok(gone) if !gone.is_empty() => tracing::info!(pods = gone.len(), "released addresses of former pods"),
        // Without a pod CIDR no address has been given yet.
        Ok(_) | Err(NetError::NotReady) => {}
        Err(error) => tracing::warn!(error = %chain(&error), "cannot release addresses of former pods"),
    }
}

/// Ends the pods of the runtime that are meant, but for those with a worker, which is to end them. Says which these are.
pub(crate) fn end_former(context: &Arc<PodContext>, is_meant: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let is_former = |p: &PodStatus| is_meant(p.spec.id.as_str()) && !context.workers.has(p.spec.id.as_str());
    let mut ending = BTreeSet::new();
    for pod in context.runtime.list_pods().into_iter().filter(is_former) {
        ending.insert(pod.spec.id.to_string());
        let context = context.clone();
        let stop = context.stop.clone();
        let task = async move {
            tracing::info!(uid = %pod.spec.id, name = %pod.spec.name, "ending a pod that was deleted meanwhile");
            end(&context, &pod).await;
            remove(&context, pod.spec.id.as_str(), None).await;
            context.workers.remove(pod.spec.id.as_str());
        };
        context_spawn(stop, task);
    }
    ending
}

/// Takes the folders of pods that nobody knows away, with their volumes, and says whose they are.
fn former_folders(context: &Arc<PodContext>, known: &BTreeSet<String>) -> BTreeSet<String> {
    let folders = fs::read_dir(context.config.pods_root()).into_iter().flatten().flatten();
    let mut former: BTreeSet<String> = folders.filter_map(|folder| folder.file_name().into_string().ok()).collect();
    former.retain(|uid| !known.contains(uid));
    for uid in former.clone() {
        let owned = context.clone();
        let task = async move {
            tear_down::folder(&owned.volume_context, &uid).await;
            // Not before: a driver that detaches a disk which is still mounted somewhere loses what was written last.
            owned.csi.tear_down(&uid).await;
        };
        context_spawn(context.stop.clone(), task);
    }
    former
}

/// Removes the logs of pods that nobody knows (`<namespace>_<name>_<uid>`), and links that lead nowhere.
fn former_logs(context: &PodContext, known: &BTreeSet<String>) {
    for folder in fs::read_dir(&context.config.pod_logs).into_iter().flatten().flatten() {
        let name = folder.file_name();
        let uid = name.to_str().and_then(|n| n.rsplit_once('_')).map(|(_, uid)| uid);
        if uid.is_some_and(|uid| !known.contains(uid)) {
            warn_of(uid.unwrap_or_default(), "logs", tree::remove(&folder.path()).err());
        }
    }
    for link in fs::read_dir(&context.config.container_logs).into_iter().flatten().flatten() {
        if link.file_type().is_ok_and(|t| t.is_symlink()) && !link.path().exists() {
            drop(fs::remove_file(link.path()));
        }
    }
}

fn context_spawn(stop: tokio_util::sync::CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async move { stop.run_until_cancelled(task).await });
}

/// Ends the containers of a pod of which only the runtime knows, with the grace they were promised.
async fn end(context: &PodContext, pod: &PodStatus) {
    let running = pod.containers.iter().filter(|c| c.state != ContainerState::Exited);
    let stops = running.map(|container| {
        let grace = container.spec.annotations.get(labels::GRACE).and_then(|g| g.parse().ok()).unwrap_or(30);
        let stop = context.runtime.stop_container(&container.id, None, Duration::from_secs(grace));
        context.deeds.asked("stop_container", stop)
    });
    for result in futures::future::join_all(stops).await {
        if let Err(error) = result {
            tracing::debug!(uid = %pod.spec.id, error = %chain(&error), "container did not stop");
        }
    }
}

/// Removes everything of the pod from this machine.
pub(super) async fn remove(context: &PodContext, uid: &str, pod: Option<&Pod>) {
    context.devices.release(uid);
    context.claims.retain(|known| known != uid);
    let records = context.runtime.pod_status(&PodId::new(uid)).map(|s| s.containers).unwrap_or_default();
    let links = &context.config.container_logs;
    apart::run(|| records.iter().for_each(|container| unlink_log(links, container.id.as_str())));
    warn_of(uid, "further networks", context.wires.leave(uid).await.err());
    let id = PodId::new(uid);
    let removed = context.deeds.asked("remove_podsandbox", context.runtime.remove_pod(&id)).await;
    warn_of(uid, "runtime", removed.err());
    warn_of(uid, "network", context.net.detach(uid).await.err());
    tear_down::folder(&context.volume_context, uid).await;
    context.csi.tear_down(uid).await;
    let from_records = || records.iter().find_map(|c| Some(c.spec.log_path.as_ref()?.parent()?.parent()?.to_owned()));
    let logs = pod.map(|p| container_spec::log_directory(&context.config.pod_logs, p)).or_else(from_records);
    if let Some(logs) = logs.filter(|l| l.starts_with(&context.config.pod_logs))
        && let Err(error) = apart::run(|| tree::remove(&logs))
    {
        tracing::warn!(path = %logs.display(), error = %error, "cannot remove a pod's logs");
    }
}

fn warn_of(uid: &str, part: &str, error: Option<impl std::error::Error>) {
    if let Some(error) = error {
        tracing::warn!(uid, part, error = %chain(&error), "cannot remove all of a pod");
    }
}

/// Gives back the disk that the pod's ended containers still take.
pub(crate) async fn shed_files(runtime: &Runtime, id: &PodId) {
    let containers = runtime.pod_status(id).map(|status| status.containers).unwrap_or_default();
    for container in containers.iter().filter(|container| container.state == ContainerState::Exited) {
        if let Err(error) = runtime.shed_files(&container.id).await {
            tracing::debug!(container = %container.id, error = %chain(&error), "a container's files are left");
        }
    }
}

/// Removes the link of a container's log.
pub(super) fn unlink_log(folder: &Path, id: &str) {
    let suffix = format!("-{id}.log");
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().ends_with(&suffix) {
            drop(fs::remove_file(entry.path()));
        }
    }
}

/// Tells the API that the pod has ended, by deleting this very pod for good. Retries until it is answered.
pub(crate) async fn delete_object(context: &Context, pod: &Pod) {
    let api: Api<Pod> = Api::namespaced(context.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions { uid: pod.metadata.uid.clone(), resource_version: None }),
        ..DeleteParams::default()
    };
    let mut pause = Duration::from_millis(100);
    loop {
        match api.delete(name, &params).await {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => return,
            Err(error) => tracing::debug!(name, error = %chain(&error), "cannot delete a pod's object yet"),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(10));
    }
}
