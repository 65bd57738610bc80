//! What the host must have for replicated volumes, and the cleanup of resources that have no volume.

pub(crate) mod directories;
pub(crate) mod requirements;

use std::io;
use std::path::Path;

use client::{Api, format_error};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use objects::replicated_volumes::{SUPPORT, SUPPORTED};
use runtime::Runtime;
use serde_json::json;

use self::requirements::ReplicationSupport;
use super::access;
use super::drbd::{self, Resource};
use super::files::ReplicaDir;
use super::loop_device::all_loop_devices;
use super::plan::Role;
use crate::volumes::VolumeContext;

const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

fn has_drbdsetup() -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(drbd::TOOL).is_file())
}

/// The value of the Node's [`SUPPORT`] annotation.
pub(super) async fn support() -> Option<String> {
    if !has_drbdsetup() {
        return None;
    }

    Some(match ReplicationSupport::check().await.unmet.first() {
        Some(unmet) => format!("{}: {}", unmet.problem, unmet.fix),
        None => SUPPORTED.to_owned(),
    })
}

/// Keeps the annotation of this node up to date.
pub(super) async fn publish(context: &VolumeContext, support: Option<&str>) {
    let (api, name) = (Api::<Node>::all(context.client.clone()), &context.config.name);
    let patch = Patch::Merge(json!({"metadata": {"annotations": {SUPPORT: support}}}));
    let differs = |node: &Node| objects::volumes::annotation(&node.metadata, SUPPORT) != support;
    while context.node.until("", name, differs).await {
        if let Err(error) = api.patch(name, &PatchParams::default(), &patch).await {
            tracing::debug!(error = %format_error(&error), "cannot publish the support for replicated volumes; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Sends SIGKILL to the pods that have mounted the device, and then fails its I/O. No pod sees a write succeed afterwards.
pub(super) async fn abort(runtime: &Runtime, agent_dir: &Path, resource: &Resource) -> io::Result<()> {
    let pods_dir = agent_dir.join("pods").canonicalize()?;
    let mounts = resource.mounts()?;
    for pod in runtime.list_pods() {
        let dir = pods_dir.join(pod.spec.id.to_string());
        if mounts.iter().any(|point| point.starts_with(&dir)) {
            runtime.kill_cgroup(&pod.cgroup_path)?;
        }
    }
    resource.fail_io().await
}

/// Removes the resource and its loop devices. The files stay.
pub(super) async fn remove(resource: &Resource) -> io::Result<()> {
    resource.down().await?;
    let name = Path::new(resource.record_name());
    let dirs = all_loop_devices().into_iter().filter_map(|(_, file)| ReplicaDir::of_loop_device(&file));
    for dir in dirs.filter(|dir| dir.0.ends_with(name)) {
        dir.detach().await?;
    }
    Ok(())
}

/// Aborts the suspended replicas, whose pods could not end otherwise.
pub async fn abort_suspended(runtime: &Runtime, agent_dir: &Path) -> io::Result<()> {
    for resource in drbd::resources(agent_dir).await? {
        if resource.state().await?.is_some_and(|device| device.role == Role::Suspended) {
            abort(runtime, agent_dir, &resource).await?;
        }
    }
    Ok(())
}

/// Stops all replicas of this node. No pod may have mounted them.
pub async fn stop_all(agent_dir: &Path) -> io::Result<()> {
    for resource in drbd::resources(agent_dir).await? {
        let mounts = resource.mounts()?;
        let mut own = mounts.iter().filter(|point| point.parent().is_some_and(|dir| dir.ends_with(access::MOUNTS_DIR)));
        own.try_for_each(|point| access::unmount(point))?;
        stop(&resource).await?;
    }

    // A replica that has failed to start has only its loop devices. Those in other places may belong to another rk.
    let Ok(storage) = agent_dir.with_file_name("storage").join("replicated").canonicalize() else { return Ok(()) };
    let dirs = all_loop_devices().into_iter().filter_map(|(_, file)| ReplicaDir::of_loop_device(&file));
    for dir in dirs.filter(|dir| dir.0.parent() == Some(&storage)) {
        dir.detach().await?;
    }
    Ok(())
}

/// Fails while the device is in use.
pub(super) async fn stop(resource: &Resource) -> io::Result<()> {
    if resource.state().await?.is_some_and(|device| device.role != Role::Secondary) {
        resource.command("secondary", &[]).await?;
    }
    remove(resource).await
}
