//! `rk kill-all`: ends every container of this machine and removes what rk made outside its data folder.
//!
//! A step that fails keeps none of the others from being taken: what is still mounted below rk's folders leads to data of
//! users (hostPath volumes, claims), and `rk-uninstall.sh`, which removes those folders, goes by this command's success.

use crate::images;
use anyhow::{Context, bail};
use host::preflight;
use net::{Net, NetConfig};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use runtime::images::RegistriesConfig;
use runtime::{Runtime, RuntimeConfig};
use std::path::{Path, PathBuf};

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
    preflight::require_root("rk kill-all")?;
    let data_dir = host::paths::real_path(&data_dir)?;
    let state_dir = host::paths::real_path(&state_dir)?;
    let kubelet_dir = host::paths::real_path(&kubelet_dir)?;
    let mounting = mounting(&data_dir)?;
    let mut failed = Failures::default();
    let _turn = failed.unless(images::turn(&data_dir).await);
    let runtime = Runtime::open(RuntimeConfig {
        root: images::store_path(&data_dir),
        state: state_dir.clone(),
        exe: std::env::current_exe().context("find rk's own executable")?,
        cgroup_parent: cgroup_root.clone(),
        registries: RegistriesConfig::default(),
    })
    .await;
    if let Some(runtime) = failed.unless(runtime.context("find the containers")) {
        end_pods(&runtime, &cgroup_root, &mut failed).await;
    }
    // Of the kubelet's folder, which another one may have, too, only what was mounted for rk.
    let volumes = node::storage_folders(&kubelet_dir);
    let folders: Vec<&Path> = mounting.iter().chain([&state_dir]).chain(&volumes).map(PathBuf::as_path).collect();
    failed.unless(unmount_below(&folders));
    let network = Net::remove(&NetConfig { state_dir: data_dir.join("agent/net"), ..NetConfig::default() }).await;
    failed.unless(network.context("remove the pod network"));
    failed.report()
}

async fn end_pods(runtime: &Runtime, cgroup_root: &str, failed: &mut Failures) {
    for pod in runtime.list_pods() {
        let id = &pod.spec.id;
        let stopped = runtime.stop_pod(id).await.with_context(|| format!("stop pod {id}"));
        if failed.unless(stopped).is_some() {
            failed.unless(runtime.remove_pod(id).await.with_context(|| format!("remove pod {id}")));
        }
    }
    failed.unless(runtime.remove_cgroup(cgroup_root).context("remove the cgroups"));
}

/// What went wrong so far.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    fn unless<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.0.push(format!("{error:#}"))).ok()
    }

    fn report(self) -> anyhow::Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        bail!(
            "not everything has ended:\n  {}\nstop what uses it and run this again; a restart of the machine ends all of it, \
             once rk is not started any more",
            self.0.join("\n  ")
        )
    }
}

/// The folders below the data folder in which rk mounts something. What is mounted elsewhere there, such as a disk for `server` or
/// `storage`, is its owner's: without it the next start would begin a new cluster, or find claims without their data.
fn mounting(data_dir: &Path) -> anyhow::Result<[PathBuf; 2]> {
    // Each may be a link to another disk.
    let pods = host::paths::real_path(&data_dir.join("agent/pods"))?;
    Ok([pods, host::paths::real_path(&images::store_path(data_dir))?])
}

/// Unmounts all that is mounted below `folders`: volumes and root file systems of pods. Succeeds when nothing is left.
fn unmount_below(folders: &[&Path]) -> anyhow::Result<()> {
    let mounted = || -> anyhow::Result<Vec<PathBuf>> {
        // Names that pods have given to folders need not be text.
        let table = std::fs::read("/proc/self/mountinfo").context("read /proc/self/mountinfo")?;
        Ok(points_below(&String::from_utf8_lossy(&table), folders))
    };
    let mut errors = Vec::new();
    // Later mounts may lie on earlier ones.
    for point in mounted()?.into_iter().rev() {
        match umount2(&point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            // Gone with another one, or never a mount of this namespace.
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

/// A folder that is a mount itself is the user's own disk.
fn points_below(table: &str, folders: &[&Path]) -> Vec<PathBuf> {
    let below = |point: &PathBuf| folders.iter().any(|top| point.starts_with(top) && point != top);
    mount_points(table).into_iter().filter(below).collect()
}

/// What the kernel writes in octal (proc_pid_mountinfo(5)); the backslash comes last, for the others begin with one.
const ESCAPES: [(&str, &str); 5] = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\043", "#"), ("\\134", "\\")];

/// A path of the mount table as it is.
pub(crate) fn unescaped(field: &str) -> String {
    ESCAPES.iter().fold(field.to_owned(), |text, (code, sign)| text.replace(code, sign))
}

/// The fifth field of each line.
fn mount_points(table: &str) -> Vec<PathBuf> {
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(|field| PathBuf::from(unescaped(field))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_with_their_blanks() {
        let table = "22 1 0:21 / /sys rw - sysfs sysfs rw\n23 1 0:22 / /var/a\\040b\\134c rw - tmpfs tmpfs rw\n";
        assert_eq!(mount_points(table), [PathBuf::from("/sys"), PathBuf::from("/var/a b\\c")]);
    }

    #[test]
    fn a_disk_that_rk_was_given_stays_mounted_and_all_in_it_goes() {
        let line = |point: &str| format!("23 1 0:22 / {point} rw - ext4 x rw\n");
        let table = [line("/data"), line("/data/agent/v"), line("/database"), line("/run/rk/netns/a")].concat();
        let found = points_below(&table, &[Path::new("/data"), Path::new("/run/rk")]);
        assert_eq!(found, [Path::new("/data/agent/v"), Path::new("/run/rk/netns/a")]);
    }

    #[test]
    fn disks_that_people_have_mounted_in_the_data_folder_stay() {
        let line = |point: &&str| format!("23 1 0:22 / /no-such-disk/{point} rw - ext4 x rw\n");
        let own = ["agent/pods/u/volumes/v", "agent/containers/containers/c/rootfs"];
        let theirs =
            ["server", "server/db", "storage", "storage/v", "agent", "agent/pods", "agent/containers", "photos"];
        let table = theirs.iter().chain(&own).map(line).collect::<Vec<_>>().concat();
        let folders = mounting(Path::new("/no-such-disk")).unwrap();
        let found = points_below(&table, &folders.each_ref().map(PathBuf::as_path));
        assert_eq!(found, own.map(|point| Path::new("/no-such-disk").join(point)));
    }

    #[test]
    fn every_failure_is_told_with_the_way_out() {
        let mut failed = Failures::default();
        assert_eq!(failed.unless(Ok(1)), Some(1));
        Failures::default().report().unwrap();
        failed.unless::<()>(Err(anyhow::anyhow!("busy").context("stop pod a")));
        failed.unless::<()>(Err(anyhow::anyhow!("still mounted: /x")));
        let text = failed.report().unwrap_err().to_string();
        assert!(text.contains("stop pod a: busy\n  still mounted: /x\n") && text.contains("restart"), "{text}");
    }
}
