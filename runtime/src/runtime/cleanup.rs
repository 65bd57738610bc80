//! Stops pods and removes the resources of pods and containers. Every step tolerates missing resources.

use super::{Inner, Result};
use crate::block_in_place;
use crate::dir_tree::discard;
use crate::error::RuntimeError;
use crate::netns;
use crate::pod::Pod;
use crate::protocol::Call;
use crate::records::{self, ContainerRecord};
use crate::shim::SERVING;
use crate::shim_client::ShimClient;
use crate::status::PodPhase;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A generous time for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn stop(inner: &Arc<Inner>, pod: &Arc<Pod>) -> Result<()> {
    if pod.phase() == PodPhase::Ready {
        pod.begin_stop();
        let mut changes = pod.changes();
        let stopped = match &pod.link {
            Some(link) => tokio::time::timeout(KILL_TIMEOUT * 2, link.call(Call::Shutdown)).await,
            None => Ok(Ok(crate::protocol::Reply::Done)),
        };
        match stopped {
            Ok(Ok(_) | Err(RuntimeError::ShimGone { .. } | RuntimeError::Channel { .. })) => {}
            Ok(Err(error)) => return Err(error),
            Err(_) => kill_shim(pod),
        }
        // The watcher task sees the socket close and updates the pod's phase.
        let settled = tokio::time::timeout(KILL_TIMEOUT, async {
            while pod.phase() == PodPhase::Ready {
                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        if settled.await.is_err() {
            kill_shim(pod);
        }
        let stopped = records::PodRecord { stopped: true, ..pod.record.clone() };
        if let Err(error) = block_in_place::run(|| records::write(&pod.dir.record(), &stopped)) {
            tracing::warn!(pod = %pod.record.spec.id, %error, "cannot record that the pod is stopped");
        }
    }
    kill_leftovers(inner, pod).await;
    block_in_place::run(|| release_namespaces(inner, pod));
    Ok(())
}

fn kill_shim(pod: &Pod) {
    let pid = pod.shim_pid();
    tracing::warn!(pod = %pod.record.spec.id, pid, "shim did not exit; killing it");
    kill_process(pid);
}

/// Kills a shim that accepted the connection but did not respond, so that its replacement has the pod's directory to
/// itself.
pub(super) fn kill_peer(link: &ShimClient) {
    if let Some(pid) = link.peer() {
        tracing::warn!(pid, "shim is not responding; killing it");
        kill_process(pid);
    }
}

fn kill_process(pid: i32) {
    if pid > 0
        && let Err(errno) = kill(Pid::from_raw(pid), Signal::SIGKILL)
        && errno != Errno::ESRCH
    {
        tracing::warn!(pid, %errno, "cannot kill shim");
    }
}

/// After the shim's socket closes, kills the remaining processes and updates the container states.
pub(super) async fn after_shim(inner: &Arc<Inner>, pod: &Arc<Pod>) {
    let reason = exit_reason(&fs::read_to_string(pod.dir.log()).unwrap_or_default());
    kill_leftovers(inner, pod).await;
    for event in pod.on_shim_exit(&reason) {
        inner.publish(event);
    }
}

/// The reason for a shim's death: the last line that it logged after startup, if any.
fn exit_reason(log: &str) -> String {
    let serving = log.trim().lines().rev().take_while(|line| *line != SERVING);
    match serving.into_iter().next().filter(|_| log.lines().any(|line| line == SERVING)) {
        Some(last) => format!("the shim died: {last}"),
        None => "the shim died".to_owned(),
    }
}

/// Kills the pod's remaining processes. Container init processes survive their shim.
pub(super) async fn kill_leftovers(inner: &Arc<Inner>, pod: &Arc<Pod>) {
    let (inner, path) = (Arc::clone(inner), pod.record.cgroup_path.clone());
    let killed = tokio::task::spawn_blocking(move || {
        if let Err(error) = inner.cgroups.kill_all(&path, KILL_TIMEOUT) {
            tracing::warn!(path, %error, "cannot kill the pod's remaining processes");
        }
    });
    if let Err(error) = killed.await {
        tracing::error!(%error, "internal error: the task that kills a pod's processes panicked");
    }
}

fn release_namespaces(inner: &Inner, pod: &Pod) {
    netns::release(&inner.netns_link(&pod.record.spec.id));
    unmount(&pod.dir.shm());
}

/// Removes the remaining resources of a stopped pod.
pub(super) async fn remove(inner: &Arc<Inner>, pod: &Arc<Pod>) -> Result<()> {
    let (inner, pod) = (Arc::clone(inner), Arc::clone(pod));
    let removed = tokio::task::spawn_blocking(move || {
        release_namespaces(&inner, &pod);
        for id in pod.container_ids() {
            if let Some(record) = pod.container_record(&id) {
                container_files(&inner, &pod, &record);
            }
            pod.forget(&id);
        }
        let path = pod.record.cgroup_path.clone();
        inner.cgroups.remove(&path).map_err(|source| RuntimeError::Cgroup { path, source })?;
        discard(pod.dir.path());
        inner.levels.release(&pod.record.spec.id);
        Ok(())
    });
    removed.await.unwrap_or_else(|error| Err(RuntimeError::Refused(format!("removing the pod panicked: {error}"))))
}

/// Removes a dead container's mount, cgroup and files.
pub(super) fn container_files(inner: &Inner, pod: &Pod, record: &ContainerRecord) {
    if let Err(error) = inner
        .cgroups
        .kill_all(&record.cgroup_path, KILL_TIMEOUT)
        .and_then(|()| inner.cgroups.remove(&record.cgroup_path))
    {
        tracing::warn!(container = %record.id, %error, "cannot remove the container's cgroup");
    }
    writable_layer(record);
    discard(&pod.dir.oci_root().join(record.id.as_str()));
    discard(pod.dir.container(&record.id).path());
}

/// Removes an exited container's writable layer.
pub(super) fn writable_layer(record: &ContainerRecord) {
    unmount(&record.writable.join("rootfs"));
    discard(&record.writable);
}

/// Detaches all mounts stacked at the path.
pub(crate) fn unmount(path: &Path) {
    loop {
        match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            // The path is not a mount point, or does not exist.
            Err(Errno::EINVAL | Errno::ENOENT) => return,
            Err(errno) => {
                tracing::warn!(?path, %errno, "cannot unmount a path during pod or container cleanup");
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_reason_ignores_startup_log_lines() {
        assert_eq!(exit_reason("oom_score_adj stays as it is\nserving\n"), "the shim died");
        assert_eq!(exit_reason("serving\nlog: no space\nshim ends: bad\n"), "the shim died: shim ends: bad");
        assert_eq!(exit_reason(""), "the shim died");
    }
}
