//! What the host must have for replicated volumes, and the cleanup of resources that have no volume.

use std::path::Path;
use std::{fs, io};

use client::{Api, format_error};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use nix::sys::stat::makedev;
use objects::replicated_volumes::{SUPPORT, SUPPORTED};
use runtime::Runtime;
use serde_json::json;

use super::access;
use super::drbd::{self, Resource};
use super::files::{ReplicaDir, all_loop_devices};
use super::plan::Role;
use crate::volumes::{VolumeContext, mountinfo};

const DRBD_MAJOR: u64 = 147;
const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

fn is_installed(program: &str) -> bool {
    std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(program).is_file())
}

/// The value of the Node's [`SUPPORT`] annotation.
pub(super) async fn support() -> Option<String> {
    if !is_installed(drbd::TOOL) {
        return None;
    }
    let programs = [("drbdmeta", "drbd-utils"), ("losetup", "util-linux"), ("mkfs.ext4", "e2fsprogs")];
    if let Some((program, package)) = programs.into_iter().find(|(program, _)| !is_installed(program)) {
        return Some(format!("{program} is not installed: install {package}, and restart rk"));
    }
    let configured = fs::read_dir("/etc/drbd.d").into_iter().flatten().flatten();
    if configured.map(|entry| entry.path()).any(|file| file.extension().is_some_and(|end| end == "res")) {
        return Some("/etc/drbd.d has resources, and rk cannot share DRBD with them".to_owned());
    }
    let version = match fs::read_to_string("/sys/module/drbd/version") {
        Ok(version) => Ok(version),
        Err(_) => drbd::run("modinfo", &["--field=version", "drbd"]).await,
    };
    Some(match version.as_deref().map(str::trim) {
        Ok(version) if version.starts_with("8.4.") => SUPPORTED.to_owned(),
        Ok(version) => format!("its drbd module has version {version}, but rk supports only the kernel's own 8.4"),
        Err(_) => "its kernel has no drbd module: install the distribution's extra modules, and restart rk".to_owned(),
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
    let mounts = mountinfo::mounts_of(makedev(DRBD_MAJOR, resource.minor.into()))?;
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
        let mounts = mountinfo::mounts_of(makedev(DRBD_MAJOR, resource.minor.into()))?;
        let mut own = mounts.iter().filter(|point| point.parent().is_some_and(|dir| dir.ends_with(access::MOUNTS_DIR)));
        own.try_for_each(|point| access::unmount(point))?;
        stop(&resource).await?;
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
