//! Frees a replica's device from its mounts and processes. It needs only the kernel's state, so it also works when the
//! host shuts down while rk is stopped.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use runtime::mountinfo;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::eviction::reserved_memory::KUBEPODS_CGROUP;
use crate::volumes::replicated::drbd::{self, DRBD_MAJOR, Resource};
use crate::volumes::replicated::plan::Role;
use crate::volumes::replicated::{access, host};

/// How long a device that still works may take to stop before its I/O is made to fail.
const CLEAN_STOP_TIMEOUT: Duration = Duration::from_secs(3);
const FORCE_TIMEOUT: Duration = Duration::from_secs(12);
/// Without `cgroup.kill`, a process may fork before it is killed.
const KILL_ROUNDS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Stops the replicas that an rk service has left running on this host.
pub async fn stop_abandoned_replicas() {
    if let Ok(agent_dir) = fs::read_link(drbd::OWNER) {
        force_stop_all(&agent_dir).await;
    }
}

pub(super) async fn force_stop_all(agent_dir: &Path) {
    match drbd::resources(agent_dir).await {
        Ok(resources) => drop(join_all(resources.iter().map(|resource| force_stop(agent_dir, resource))).await),
        Err(error) => tracing::warn!(%error, "cannot list the replicas of volumes"),
    }
}

/// For the volume, this is like a power failure: it loses only writes that were not acknowledged.
pub(super) async fn force_stop(agent_dir: &Path, resource: &Resource) {
    let replica = resource.record_name();
    tracing::warn!(replica, "a replica was not released; killing its containers and stopping it");

    let started = tokio::time::Instant::now();
    let mut last_error = io::Error::from(io::ErrorKind::TimedOut);
    let attempts = async {
        // The kernel sends no event when a killed process has closed the device.
        while let Err(error) = try_stop(agent_dir, resource, started.elapsed() >= CLEAN_STOP_TIMEOUT).await {
            last_error = error;
            sleep(RETRY_DELAY).await;
        }
    };

    if timeout(FORCE_TIMEOUT, Box::pin(attempts)).await.is_err() {
        tracing::error!(replica, error = %last_error, "cannot stop a replica; it may delay the shutdown of the host");
    }
}

async fn try_stop(agent_dir: &Path, resource: &Resource, is_overdue: bool) -> io::Result<()> {
    let Some(device) = resource.state().await? else { return Ok(()) };

    // DRBD completes suspended writes as successful, so no container may survive to see that.
    let minor = resource.minor;
    let pods = pods_with_host_mounts(agent_dir, resource)?;
    spawn_blocking(move || kill_pods(pods, minor)).await??;

    if device.role == Role::Suspended || (device.role == Role::Primary && is_overdue) {
        resource.fail_io().await?;
    }

    timeout(CLEAN_STOP_TIMEOUT, unmount(agent_dir, resource)).await??;
    timeout(CLEAN_STOP_TIMEOUT, Box::pin(host::stop(resource))).await?
}

/// Returns the UIDs.
fn pods_with_host_mounts(agent_dir: &Path, resource: &Resource) -> io::Result<BTreeSet<String>> {
    let Ok(pods_dir) = agent_dir.join("pods").canonicalize() else { return Ok(BTreeSet::new()) };
    let points = resource.mounts()?;
    let uids = points.iter().filter_map(|point| point.strip_prefix(&pods_dir).ok()?.iter().next()?.to_str());

    Ok(uids.map(str::to_owned).collect())
}

/// Kills these pods, and those in which a process has the device mounted: the host's own mounts may be gone already.
fn kill_pods(mut uids: BTreeSet<String>, minor: u16) -> io::Result<()> {
    for _ in 0..KILL_ROUNDS {
        for process in fs::read_dir("/proc")?.flatten() {
            let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            let cgroups = read_process_file(&process.path().join("cgroup"));
            let cgroups = String::from_utf8_lossy(&cgroups);
            let Some((cgroup, uid)) = cgroups.lines().find_map(pod_cgroup) else { continue };

            if !uids.contains(uid) && !has_mounted(&read_process_file(&process.path().join("mountinfo")), minor) {
                continue;
            }

            uids.insert(uid.to_owned());

            // The file needs cgroup v2 and Linux 5.14.
            drop(fs::write(format!("/sys/fs/cgroup{cgroup}/cgroup.kill"), "1"));

            match kill(Pid::from_raw(pid), Signal::SIGKILL) {
                Ok(()) | Err(Errno::ESRCH) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    Ok(())
}

/// Empty if the process has exited.
fn read_process_file(file: &Path) -> Vec<u8> {
    fs::read(file).unwrap_or_default()
}

/// The pod's cgroup and UID in a line of `/proc/PID/cgroup`.
fn pod_cgroup(line: &str) -> Option<(&str, &str)> {
    let path = line.splitn(3, ':').nth(2)?;
    let (_, below_kubepods) = path.split_once(&format!("/{KUBEPODS_CGROUP}"))?;
    let (_, from_uid) = below_kubepods.split_once("/pod")?;
    let uid = from_uid.split('/').next()?;

    Some((&path[..path.len() - from_uid.len() + uid.len()], uid))
}

fn has_mounted(table: &[u8], minor: u16) -> bool {
    let number = format!("{DRBD_MAJOR}:{minor}");

    mountinfo::parse(table).any(|mount| mount.device == number.as_bytes())
}

/// Removes all mounts of the device. It does not finish while the device is suspended.
pub(super) async fn unmount(agent_dir: &Path, resource: &Resource) -> io::Result<()> {
    let agent_dir = agent_dir.to_owned();
    let points = resource.mounts()?;

    spawn_blocking(move || points.iter().rev().try_for_each(|point| detach(&agent_dir, point))).await?
}

/// Also removes rk's own mount point. The kernel then drops the copies of the mount in other mount namespaces, such as
/// that of a monitoring pod with the host's root directory.
fn detach(agent_dir: &Path, point: &Path) -> io::Result<()> {
    match umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
        // The service manager or a pod worker may have been faster.
        Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
        Err(errno) => return Err(io::Error::other(format!("cannot unmount {}: {errno}", point.display()))),
    }

    let is_below = |name| agent_dir.join(name).canonicalize().is_ok_and(|dir| point.starts_with(dir));
    if !is_below("pods") && !is_below(access::MOUNTS_DIR) {
        return Ok(());
    }

    // The mount point of a subPath can be a file.
    let is_empty_file = point.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() == 0);
    let removed = if is_empty_file { fs::remove_file(point) } else { fs::remove_dir(point) };
    if let Err(error) = removed {
        tracing::debug!(path = %point.display(), %error, "cannot remove a mount point");
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    fn selects_only_pods_with_the_device() {
        assert_eq!(pod_cgroup("0::/kubepods/burstable/pod1/c/pod2"), Some(("/kubepods/burstable/pod1", "1")));
        assert_eq!(pod_cgroup("4:memory:/pods/kubepods/pod1"), Some(("/pods/kubepods/pod1", "1")));
        assert_eq!(pod_cgroup("0::/system.slice/rk.service"), None);

        let table = b"1 0 8:1 / /147:17001 rw - ext4 /dev/sda1 rw\n2 1 147:17000 / /data rw - ext4 /dev/drbd17000 rw\n";
        assert!(has_mounted(table, 17000) && !has_mounted(table, 17001));
    }

    #[test]
    fn detaches_a_mount_in_other_namespaces_too() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }

        let agent_dir = tempfile::tempdir().unwrap();
        let point = agent_dir.path().canonicalize().unwrap().join("pods/volume");
        fs::create_dir_all(&point).unwrap();

        let detach_in_a_copy = || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            detach(agent_dir.path(), &point).unwrap();
        };
        let hold = || {
            let none: Option<&str> = None;
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
            mount(Some("held-volume"), &point, Some("tmpfs"), MsFlags::empty(), none).unwrap();

            std::thread::scope(|scope| scope.spawn(detach_in_a_copy).join().unwrap());
            fs::read_to_string("/proc/thread-self/mountinfo").unwrap()
        };

        let mounts = std::thread::scope(|scope| scope.spawn(hold).join().unwrap());
        assert!(!mounts.contains("held-volume"), "{mounts}");
    }
}
