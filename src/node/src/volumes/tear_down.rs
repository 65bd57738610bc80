//! Tears down a pod's volumes, in the reverse order of their setup.
//!
//! It works from the mounts and files below the pod's directory, so it does not matter which process set them up. A
//! busy volume is retried until it is unmounted, and blocks only its own pod. Nothing is deleted while anything is
//! still mounted, and the contents of mount point directories are never deleted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use client::backoff::Backoff;
use nix::mount::{MntFlags, umount2};
use runtime::{block_in_place, dir_tree};

use super::{CSI_KIND_DIR, PV_LINK_KIND, hung_io, iscsi, mountinfo, volume_plugins};
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::volumes::VolumeContext;

/// Upstream's timeout before a forced unmount.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// A warning is logged when the back-off reaches this delay.
const WARN_AT_DELAY: Duration = Duration::from_millis(800);
/// The directory of subPath mounts.
const SUBPATHS_DIR: &str = "volume-subpaths";
const VOLUMES_DIR: &str = "volumes";
/// The plugins whose directories are only mount points and contain no data of the pod.
const MOUNT_ONLY_PLUGINS: [&str; 5] = ["nfs", "iscsi", "local-volume", "image", PV_LINK_KIND];

/// Tears down a pod's volumes, and keeps the other files in its directory. Returns when that is done.
pub(crate) async fn volumes(context: &VolumeContext, uid: &str) {
    retry_until_done(context, uid, false).await;
}

/// Removes a pod's whole directory. Returns when that is done.
pub(crate) async fn pod_directory(context: &VolumeContext, uid: &str) {
    retry_until_done(context, uid, true).await;
}

async fn retry_until_done(context: &VolumeContext, uid: &str, whole: bool) {
    context.volumes.forget(uid);
    let pod = context.config.pod_root(uid);
    let mut backoff = Backoff::without_jitter(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    while let Err(error) = attempt(&context.metrics, &pod, whole).await {
        if backoff.peek() == WARN_AT_DELAY {
            tracing::warn!(uid, %error, "cannot tear down the pod's volumes; retrying");
        }
        backoff.sleep().await;
    }
}

async fn attempt(metrics: &KubeletMetrics, pod: &Path, whole: bool) -> io::Result<()> {
    let stuck = is_stuck(pod);
    unmount_below(metrics, pod, SUBPATHS_DIR, stuck).await?;
    // CSI drivers unmount their own volumes after this step, when nothing is mounted on top of them.
    unmount_below(metrics, pod, VOLUMES_DIR, stuck).await?;
    // A hung mount call may still succeed.
    if hung_io::is_busy(pod) {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, "a volume is still being set up"));
    }
    if let Some(left) = mounts_below(pod, pod)?.first() {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, format!("{} is still mounted", left.display())));
    }
    iscsi::log_out_pod(pod).await?;
    let root = pod.to_owned();
    let work = Path::new("delete").join(pod.file_name().unwrap_or_default());
    hung_io::run(&work, hung_io::BULK_TIMEOUT, move || delete(&root, whole)).await?
}

/// Whether an operation on the pod's volumes is hung, and so keeps them busy.
fn is_stuck(pod: &Path) -> bool {
    let uid = pod.file_name().unwrap_or_default();
    hung_io::is_busy(pod) || ["look", "group", "stats"].iter().any(|work| hung_io::is_busy(&Path::new(work).join(uid)))
}

async fn unmount_below(metrics: &KubeletMetrics, pod: &Path, dir: &str, stuck: bool) -> io::Result<()> {
    for point in mounts_below(pod, &pod.join(dir))? {
        let work = unmount(&point, stuck);
        match volume_plugins::plugin_of_mount(&point) {
            Some(kind) => metrics.volume_unmount(kind, work).await?,
            None => work.await?,
        }
    }
    Ok(())
}

/// The mounts at or below `dir`, except CSI volumes. Reading the mount table blocks while mounts are being changed.
fn mounts_below(pod: &Path, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut mounts = block_in_place::run(|| mountinfo::mounts_below(dir))?;
    let csi = pod.join(VOLUMES_DIR).join(CSI_KIND_DIR);
    mounts.retain(|point| !point.starts_with(&csi));
    Ok(mounts)
}

/// Forces the unmount of an unresponsive file server, which fails the calls that are waiting for it.
async fn unmount(point: &Path, stuck: bool) -> io::Result<()> {
    match run_umount("unmount", point, MntFlags::UMOUNT_NOFOLLOW).await {
        Err(error)
            if error.kind() == io::ErrorKind::TimedOut || (stuck && error.kind() == io::ErrorKind::ResourceBusy) =>
        {
            run_umount("force", point, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_FORCE).await
        }
        done => done,
    }
}

async fn run_umount(work: &str, point: &Path, flags: MntFlags) -> io::Result<()> {
    let work = Path::new(work).join(point.strip_prefix("/").unwrap_or(point));
    let at = point.to_owned();
    let done = hung_io::run(&work, UNMOUNT_TIMEOUT, move || umount2(&at, flags)).await?;
    done.map_err(|errno| {
        let error = io::Error::from(errno);
        io::Error::new(error.kind(), format!("{}: {error}", point.display()))
    })
}

fn delete(pod: &Path, whole: bool) -> io::Result<()> {
    for kind in MOUNT_ONLY_PLUGINS {
        // Remove only empty directories, so that no data is lost if something is still mounted.
        dir_tree::remove_empty_dirs(&pod.join(format!("volumes/kubernetes.io~{kind}")))?;
    }
    delete_except(&pod.join(VOLUMES_DIR), &[CSI_KIND_DIR])?;
    if !whole {
        return dir_tree::remove(&pod.join(SUBPATHS_DIR));
    }
    // The marker is deleted last, so that the next start finds an interrupted deletion.
    delete_except(pod, &[VOLUMES_DIR, "volumeDevices", crate::pods::directory::MARKER])?;
    delete_except(pod, &[VOLUMES_DIR, "volumeDevices"])
}

/// Deletes the other entries of `dir`, and then `dir` if it is empty.
fn delete_except(dir: &Path, kept: &[&str]) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        if !kept.iter().any(|name| path.ends_with(name)) {
            dir_tree::remove(&path)?;
        }
    }
    match fs::remove_dir(dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::NotFound) => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn csi_volumes_are_left_to_their_drivers() {
        let root = tempfile::tempdir().unwrap();
        let kept = ["volumes/kubernetes.io~csi/pv/mount/data", "volumeDevices/kubernetes.io~csi/pv/vol_data.json"];
        for file in kept.iter().chain(&["volumes/kubernetes.io~empty-dir/cache/file", "etc-hosts"]) {
            fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            fs::write(root.path().join(file), "").unwrap();
        }
        attempt(&KubeletMetrics::default(), root.path(), true).await.unwrap();
        assert!(kept.iter().all(|file| root.path().join(file).exists()));
        assert_eq!(["", "volumes"].map(|dir| fs::read_dir(root.path().join(dir)).unwrap().count()), [2, 1]);
    }

    #[tokio::test]
    async fn volumes_are_removed_and_other_pod_files_stay() {
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().join("uid");
        fs::create_dir_all(pod.join("volumes/kubernetes.io~empty-dir/cache/deep")).unwrap();
        fs::create_dir_all(pod.join("volumes/kubernetes.io~nfs/data")).unwrap();
        fs::write(pod.join("volumes/kubernetes.io~empty-dir/cache/file"), "x").unwrap();
        fs::write(pod.join("etc-hosts"), "").unwrap();
        attempt(&KubeletMetrics::default(), &pod, false).await.unwrap();
        assert!(!pod.join("volumes").exists() && pod.join("etc-hosts").exists());
        attempt(&KubeletMetrics::default(), &pod, true).await.unwrap();
        assert!(!pod.exists());
        attempt(&KubeletMetrics::default(), &pod, true).await.unwrap();
    }

    #[tokio::test]
    async fn data_on_a_file_server_is_never_deleted() {
        let root = tempfile::tempdir().unwrap();
        let export = root.path().join("volumes/kubernetes.io~nfs/data");
        fs::create_dir_all(&export).unwrap();
        fs::write(export.join("precious"), "x").unwrap();
        assert!(attempt(&KubeletMetrics::default(), root.path(), true).await.is_err());
        assert!(export.join("precious").exists());
    }
}
