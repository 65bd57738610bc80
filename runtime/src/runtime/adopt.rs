//! At startup, adopts the pods whose shims are still running, and loads the records of the others.

use super::{Inner, Result, Runtime, cleanup, io_error, spawn};
use crate::block_in_place;
use crate::dir_tree::discard;
use crate::images::LayerName;
use crate::pod::{Entry, Pod, unknown_exit};
use crate::private_files;
use crate::protocol::StateRecord;
use crate::records::{self, ContainerRecord, PodDir, PodRecord};
use crate::shim_client::ShimClient;
use crate::spec::{ContainerId, PodId};
use crate::status::{ContainerState, PodPhase};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

pub(super) async fn all(inner: &Arc<Inner>) -> Result<()> {
    let directory = inner.pods_dir();
    for entry in fs::read_dir(&directory).map_err(io_error(&directory))?.flatten() {
        let dir = PodDir::new(entry.path());
        if let Err(error) = block_in_place::run(|| private_files::restrict_all(dir.path(), &dir.shm())) {
            tracing::warn!(directory = ?dir.path(), %error, "cannot restrict the permissions of a pod's state directory");
        }
        match records::read::<PodRecord>(&dir.record()) {
            Ok(record) => adopt_pod(inner, dir, record).await,
            Err(error) => {
                tracing::warn!(directory = ?dir.path(), %error, "removing pod directory without a readable record");
                block_in_place::run(|| discard(dir.path()));
            }
        }
    }
    block_in_place::run(|| sweep(inner));
    Ok(())
}

/// Finishes removing containers that were killed before they started, because the previous runtime died during their
/// removal. Otherwise they would count as failed, and fail a pod with `restartPolicy: Never`.
pub(super) async fn finish_removals(runtime: &Runtime) {
    let live = runtime.list_pods().into_iter().filter(|pod| pod.phase == PodPhase::Ready);
    for container in live.flat_map(|pod| pod.containers) {
        let was_killed = container.exit.is_some_and(|exit| exit.signal == Some(libc::SIGKILL));
        if was_killed
            && container.started_at.is_none()
            && let Err(error) = runtime.remove_container(&container.id).await
        {
            tracing::warn!(container = %container.id, %error, "cannot remove a container that was never started");
        }
    }
}

/// Removes the containers in which an earlier release mounted a directory that the image chose.
pub(super) async fn remove_containers_with_invalid_layers(runtime: &Runtime) {
    let pods: Vec<Arc<Pod>> = runtime.inner.pods.lock().values().cloned().collect();
    for pod in pods {
        for record in pod.container_ids().iter().filter_map(|id| pod.container_record(id)) {
            let Some(layer) = record.layers.iter().find(|name| LayerName::parse(name).is_none()) else { continue };

            let spec = &pod.record.spec;
            tracing::warn!(
                namespace = spec.namespace,
                pod = spec.name,
                container = record.spec.name,
                ?layer,
                "removing container whose image named a path as a layer; it may have been an attack on this node"
            );
            if let Err(error) = runtime.remove_container(&record.id).await {
                tracing::error!(container = %record.id, %error, "cannot remove a container with an invalid layer");
            }
        }
    }
}

async fn adopt_pod(inner: &Arc<Inner>, dir: PodDir, record: PodRecord) {
    let id = record.spec.id.clone();
    let alive = match spawn::connect_to_shim(&id, &dir) {
        Ok((link, mut inbox)) => match spawn::hello(&link, &mut inbox).await {
            Ok((pid, containers)) => Some((link, inbox, pid, containers)),
            Err(error) => {
                tracing::warn!(pod = %id, %error, "shim is not responding");
                cleanup::kill_peer(&link);
                None
            }
        },
        Err(_) => None,
    };
    match alive {
        Some((link, inbox, pid, states)) => {
            tracing::info!(pod = %id, pid, containers = states.len(), "adopted running shim");
            let states: BTreeMap<_, _> = states.into_iter().collect();
            let pod = block_in_place::run(|| assemble(inner, dir, record, PodPhase::Ready, pid, Some(link), states));
            inner.pods.lock().insert(id, Arc::clone(&pod));
            spawn::watch(inner, &pod, inbox);
        }
        None => load_dead_pod(inner, dir, record, id).await,
    }
}

async fn load_dead_pod(inner: &Arc<Inner>, dir: PodDir, record: PodRecord, id: PodId) {
    let phase = if record.stopped {
        PodPhase::Stopped
    } else if record.boot_id == records::boot_id() {
        PodPhase::Gone { reason: "the shim died".into() }
    } else {
        PodPhase::Gone { reason: "the machine was restarted".into() }
    };
    tracing::info!(pod = %id, ?phase, "found pod whose shim is not running");
    let pod = block_in_place::run(|| assemble(inner, dir, record, phase, 0, None, BTreeMap::new()));
    cleanup::kill_leftovers(inner, &pod).await;
    inner.pods.lock().insert(id, pod);
}

/// Builds a pod from its records and the states that its shim reports.
fn assemble(
    inner: &Arc<Inner>,
    dir: PodDir,
    record: PodRecord,
    phase: PodPhase,
    pid: i32,
    link: Option<ShimClient>,
    mut states: BTreeMap<ContainerId, StateRecord>,
) -> Arc<Pod> {
    let live = link.is_some();
    let ids = record.first_id.map(|first| inner.ids.reserve(first));
    if let Some(label) = &record.selinux {
        inner.levels.reserve(&record.spec.id, &label.level);
    }
    let pod = Pod::new(dir, record, ids, phase.clone(), pid, link);
    let Ok(directories) = fs::read_dir(pod.dir.containers()) else { return Arc::new(pod) };
    for directory in directories.flatten() {
        let id = ContainerId::new(directory.file_name().to_string_lossy());
        let container = pod.dir.container(&id);
        let mut record: ContainerRecord = match records::read(&container.record()) {
            Ok(record) => record,
            Err(error) => {
                tracing::warn!(container = %id, %error, "removing container directory without a readable record");
                discard(container.path());
                continue;
            }
        };
        let state = match (states.remove(&id), records::read::<StateRecord>(&container.state())) {
            (Some(state), _) => state,
            (None, Ok(state)) if state.state == ContainerState::Exited => state,
            (None, _) if live => {
                // The previous runtime died between writing the record and creating the container.
                cleanup::container_files(inner, &pod, &record);
                continue;
            }
            (None, state) => lost(state.ok(), &phase),
        };

        // Earlier releases stored the image's labels in this record.
        record.image.remove_metadata();
        let layers: Vec<LayerName> = record.layers.iter().filter_map(|name| LayerName::parse(name)).collect();
        pod.insert(Entry::new(record, state, inner.images.lease(&layers)));
    }
    Arc::new(pod)
}

fn lost(state: Option<StateRecord>, phase: &PodPhase) -> StateRecord {
    let reason = match phase {
        PodPhase::Gone { reason } => reason.as_str(),
        _ => "the pod was stopped",
    };
    StateRecord {
        state: ContainerState::Exited,
        pid: 0,
        started_at: state.and_then(|s| s.started_at),
        exit: Some(unknown_exit(reason)),
    }
}

/// Removes writable layers and namespaces of unknown pods. The state directory does not survive a reboot.
fn sweep(inner: &Arc<Inner>) {
    let (containers, pods): (BTreeSet<String>, BTreeSet<String>) = {
        let pods = inner.pods.lock();
        let containers = pods.values().flat_map(|pod| pod.container_ids()).map(|id| id.to_string()).collect();
        (containers, pods.keys().map(ToString::to_string).collect())
    };
    for path in unknown_entries(&inner.containers_dir(), &containers) {
        tracing::info!(?path, "removing orphaned container layer");
        cleanup::unmount(&path.join("rootfs"));
        cleanup::unmount(&path);
        discard(&path);
    }
    for path in unknown_entries(&inner.netns_dir(), &pods) {
        tracing::info!(?path, "removing orphaned network namespace");
        crate::netns::release(&path);
    }
}

fn unknown_entries(directory: &Path, known: &BTreeSet<String>) -> Vec<std::path::PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    entries.flatten().filter(|e| !known.contains(&*e.file_name().to_string_lossy())).map(|e| e.path()).collect()
}
