//! `rk kill-all`: stops all containers and data plane processes on this host, and removes what rk created outside its data directory.
//!
//! All steps run even if one fails, and any failure fails the command. `rk-uninstall.sh` relies on this: it deletes
//! rk's directories, and a remaining mount there could lead to user data (hostPath volumes, PersistentVolumes).

use crate::images;
use anyhow::{Context, bail};
use host::startup_requirements;
use net::{Net, NetConfig};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use runtime::images::RegistriesConfig;
use runtime::mountinfo::{self, Mount};
use runtime::sandbox::Sandboxes;
use runtime::{Runtime, RuntimeConfig};
use std::path::{Path, PathBuf};

/// The cgroup of rk's own processes without `--cgroup-root`. The pods are then in `/kubepods`.
#[doc(hidden)]
pub const DEFAULT_CGROUP_ROOT: &str = "/rk";

/// The options of `rk kill-all`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct KillAllOptions {
    pub data_dir: PathBuf,
    pub state_dir: PathBuf,
    pub cgroup_root: String,
    pub kubelet_dir: PathBuf,
}

pub async fn run(args: KillAllOptions) -> anyhow::Result<()> {
    let KillAllOptions { data_dir, state_dir, cgroup_root, kubelet_dir } = args;
    startup_requirements::require_root("rk kill-all")?;
    let data_dir = host::paths::real_path(&data_dir)?;
    let state_dir = host::paths::real_path(&state_dir)?;
    let kubelet_dir = host::paths::real_path(&kubelet_dir)?;
    let mounting = mount_parents(&data_dir)?;
    let mut failed = Failures::default();
    let sandboxes = Sandboxes::open(&state_dir, &cgroup_root).and_then(|sandboxes| sandboxes.remove_all());
    failed.record(sandboxes.context("cannot stop the Ingress proxy and the DNS server"));
    let _turn = failed.record(images::lock_store(&data_dir).await);
    let runtime = Runtime::open(RuntimeConfig {
        root: images::store_path(&data_dir),
        state: state_dir.clone(),
        exe: std::env::current_exe().context("cannot find rk's own executable")?,
        cgroup_parent: cgroup_root.clone(),
        registries: RegistriesConfig::default(),
    })
    .await;
    if let Some(runtime) = failed.record(runtime.context("cannot find the containers")) {
        failed.record(
            Box::pin(node::abort_suspended_replicas(&runtime, &data_dir.join("agent")))
                .await
                .context("cannot stop the replicated volumes"),
        );
        remove_pods(&runtime, &cgroup_root, &mut failed).await;
    }
    failed.record(node::stop_nfs_server(&state_dir).context("cannot stop the NFS server of shared volumes"));

    // Another kubelet may share this directory, so unmount only rk's volumes.
    let volumes = node::storage_folders(&kubelet_dir);
    let directories: Vec<&Path> = mounting.iter().chain([&state_dir]).chain(&volumes).map(PathBuf::as_path).collect();
    if failed.record(unmount_below(&directories)).is_some() && failed.0.is_empty() {
        let moved = node::move_pod_directories_back(&data_dir.join("agent"), &kubelet_dir);
        failed.record(moved.context("cannot move the pods' directories to the data directory"));
    }
    failed.record(
        Box::pin(node::stop_replicas(&data_dir.join("agent"))).await.context("cannot stop the replicated volumes"),
    );
    let network = Net::remove(&NetConfig { state_dir: data_dir.join("agent/net"), ..NetConfig::default() }).await;
    failed.record(network.context("cannot remove the pod network"));
    failed.report()
}

async fn remove_pods(runtime: &Runtime, cgroup_root: &str, failed: &mut Failures) {
    for pod in runtime.list_pods() {
        let id = &pod.spec.id;
        let stopped = runtime.stop_pod(id).await.with_context(|| format!("cannot stop pod {id}"));
        if failed.record(stopped).is_some() {
            failed.record(runtime.remove_pod(id).await.with_context(|| format!("cannot remove pod {id}")));
        }
    }
    failed.record(runtime.remove_cgroup(cgroup_root).context("cannot remove the cgroups"));
    // If it still has processes, they belong to another kubelet.
    if cgroup_root == DEFAULT_CGROUP_ROOT && !runtime.is_cgroup_in_use("/kubepods") {
        failed.record(runtime.remove_cgroup("/kubepods").context("cannot remove the pods' cgroups"));
    }
}

/// The errors so far.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    fn record<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.0.push(format!("{error:#}"))).ok()
    }

    fn report(self) -> anyhow::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        bail!(
            "cleanup is incomplete:\n  {}\nstop the processes that use these and run the command again, or \
             disable rk and reboot",
            self.0.join("\n  ")
        )
    }
}

/// The subdirectories of the data directory in which rk mounts. Other mounts, such as a disk for `server` or `storage`,
/// belong to the administrator. Unmounting them would make the next start create a new cluster or lose volume data.
fn mount_parents(data_dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    // Each may be a symlink to another disk.
    let pods = node::pod_directories(&host::paths::real_path(&data_dir.join("agent/pods"))?);
    Ok([pods, vec![host::paths::real_path(&images::store_path(data_dir))?]].concat())
}

/// Unmounts everything below the given directories: pod volumes and root file systems. Succeeds if no mount remains.
fn unmount_below(directories: &[&Path]) -> anyhow::Result<()> {
    let mounted = || -> anyhow::Result<Vec<PathBuf>> {
        let table = mountinfo::read().context("cannot read /proc/self/mountinfo")?;
        Ok(points_below(&table, directories))
    };
    let mut errors = Vec::new();
    // Unmount in reverse order, because mounts may be stacked.
    for point in mounted()?.into_iter().rev() {
        match umount2(&point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // Already unmounted with its parent, or not in this mount namespace.
            Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
            Err(error) => errors.push(format!("{}: {error}", point.display())),
        }
    }
    let left: Vec<_> = mounted()?.iter().map(|point| point.display().to_string()).collect();
    if left.is_empty() {
        return Ok(());
    }
    bail!("still mounted: {} ({})", left.join(", "), errors.join(", "))
}

/// The mounts below `directories`. A mount on the directory itself is the user's disk and is skipped.
fn points_below(table: &[u8], directories: &[&Path]) -> Vec<PathBuf> {
    let below = |point: &PathBuf| directories.iter().any(|top| point.starts_with(top) && point != top);
    mountinfo::parse(table).map(Mount::point).filter(below).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mount_points_with_spaces() {
        let table = "22 1 0:21 / /sys rw - sysfs sysfs rw\n23 1 0:22 / /var/a\\040b\\134c rw - tmpfs tmpfs rw\n";
        assert_eq!(
            points_below(table.as_bytes(), &[Path::new("/")]),
            [PathBuf::from("/sys"), PathBuf::from("/var/a b\\c")]
        );
    }

    #[test]
    fn keeps_the_bytes_of_a_mount_point_that_is_not_utf8() {
        let found = points_below(b"23 1 0:22 / /data/\xff rw - ext4 x rw\n", &[Path::new("/data")]);

        assert_eq!(found[0].as_os_str().as_encoded_bytes(), b"/data/\xff");
    }

    #[test]
    fn unmounts_below_a_data_disk_but_not_the_disk() {
        let line = |point: &str| format!("23 1 0:22 / {point} rw - ext4 x rw\n");
        let table = [line("/data"), line("/data/agent/v"), line("/database"), line("/run/rk/netns/a")].concat();
        let found = points_below(table.as_bytes(), &[Path::new("/data"), Path::new("/run/rk")]);
        assert_eq!(found, [Path::new("/data/agent/v"), Path::new("/run/rk/netns/a")]);
    }

    #[test]
    fn keeps_user_mounts_in_the_data_directory() {
        let data = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(data.path().join("agent/pods/u")).unwrap();
        let line = |point: &&str| format!("23 1 0:22 / {} rw - ext4 x rw\n", data.path().join(point).display());
        let own = ["agent/pods/u/volumes/v", "agent/containers/containers/c/rootfs"];
        let theirs =
            ["server", "server/db", "storage", "storage/v", "agent", "agent/pods", "agent/containers", "photos"];
        let table = theirs.iter().chain(&own).map(line).collect::<Vec<_>>().concat();
        let folders = mount_parents(data.path()).unwrap();
        let found = points_below(table.as_bytes(), &folders.iter().map(PathBuf::as_path).collect::<Vec<_>>());
        assert_eq!(found, own.map(|point| data.path().join(point)));
    }

    #[test]
    fn reports_every_failure_with_advice() {
        let mut failed = Failures::default();
        assert_eq!(failed.record(Ok(1)), Some(1));
        Failures::default().report().unwrap();
        failed.record::<()>(Err(anyhow::anyhow!("busy").context("cannot stop pod a")));
        failed.record::<()>(Err(anyhow::anyhow!("still mounted: /x")));
        let text = failed.report().unwrap_err().to_string();
        assert!(text.contains("stop pod a: busy\n  still mounted: /x\n") && text.contains("reboot"), "{text}");
    }
}
