//! Takes a pod's volumes away, in the reverse of the order in which they came.
//!
//! It goes by what is mounted below the pod's folder and by what lies in it, so that it does not matter which process set the
//! volumes up. A volume that is still in use is tried again until it goes; that holds up its own pod and nobody else's. Nothing
//! is deleted as long as anything is mounted, nor in folders that mounts belong to.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use runtime::{apart, tree};

use super::{SHOWN, aside, iscsi, kinds, table};
use crate::metrics::deeds::Deeds;
use crate::volumes::VolumeContext;

/// As long as upstream waits before it uses force.
const UNMOUNT: Duration = Duration::from_secs(30);
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// From this pause on a volume that does not go is worth a word.
const TOLD: Duration = Duration::from_millis(800);
/// Mounts of parts of volumes.
const SUBPATHS: &str = "volume-subpaths";
const VOLUMES: &str = "volumes";
/// Kinds whose folders hold nothing of the pod's own when they are not mounted.
const MOUNTED: [&str; 5] = ["nfs", "iscsi", "local-volume", "image", SHOWN];

/// Takes the volumes of a pod away; the other files in its folder stay. Returns when that is done.
pub(crate) async fn volumes(context: &VolumeContext, uid: &str) {
    until_gone(context, uid, false).await;
}

/// Takes all of a pod's folder away. Returns when that is done.
pub(crate) async fn folder(context: &VolumeContext, uid: &str) {
    until_gone(context, uid, true).await;
}

async fn until_gone(context: &VolumeContext, uid: &str, whole: bool) {
    context.volumes.forget(uid);
    let pod = context.config.pod_root(uid);
    let mut pause = FIRST_PAUSE;
    while let Err(error) = attempt(&context.deeds, &pod, whole).await {
        if pause == TOLD {
            tracing::warn!(uid, %error, "a volume does not go yet; it is tried again");
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

async fn attempt(deeds: &Deeds, pod: &Path, whole: bool) -> io::Result<()> {
    let stuck = is_stuck(pod);
    unmount_below(deeds, &pod.join(SUBPATHS), stuck).await?;
    // Who else made volumes (a driver) takes them away here: nothing is mounted on top of them any more.
    unmount_below(deeds, &pod.join(VOLUMES), stuck).await?;
    // A mount that hangs may still come about.
    if aside::is_busy(pod) {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, "a volume is still being set up"));
    }
    if let Some(left) = mounts_below(pod)?.first() {
        return Err(io::Error::new(io::ErrorKind::ResourceBusy, format!("{} is still mounted", left.display())));
    }
    iscsi::let_go(pod).await?;
    let root = pod.to_owned();
    let work = Path::new("delete").join(pod.file_name().unwrap_or_default());
    aside::run(&work, aside::LONG, move || delete(&root, whole)).await?
}

/// Whether work for the pod's volumes waits for an answer, and so keeps them in use.
fn is_stuck(pod: &Path) -> bool {
    let uid = pod.file_name().unwrap_or_default();
    aside::is_busy(pod) || ["look", "group", "stats"].iter().any(|work| aside::is_busy(&Path::new(work).join(uid)))
}

async fn unmount_below(deeds: &Deeds, folder: &Path, stuck: bool) -> io::Result<()> {
    for point in mounts_below(folder)? {
        let work = unmount(&point, stuck);
        match kinds::mounted_at(&point) {
            Some(kind) => deeds.unmounted(kind, work).await?,
            None => work.await?,
        }
    }
    Ok(())
}

/// The kernel tells of its mounts when nobody changes them.
fn mounts_below(folder: &Path) -> io::Result<Vec<PathBuf>> {
    apart::run(|| table::below(folder))
}

/// A file server that does not answer is made to let go: whoever waits for it gets an error.
async fn unmount(point: &Path, stuck: bool) -> io::Result<()> {
    match call("unmount", point, MntFlags::UMOUNT_NOFOLLOW).await {
        Err(error)
            if error.kind() == io::ErrorKind::TimedOut || (stuck && error.kind() == io::ErrorKind::ResourceBusy) =>
        {
            call("force", point, MntFlags::UMOUNT_NOFOLLOW | MntFlags::MNT_FORCE).await
        }
        done => done,
    }
}

async fn call(work: &str, point: &Path, flags: MntFlags) -> io::Result<()> {
    let work = Path::new(work).join(point.strip_prefix("/").unwrap_or(point));
    let at = point.to_owned();
    let done = aside::run(&work, UNMOUNT, move || umount2(&at, flags)).await?;
    done.map_err(|errno| {
        let error = io::Error::from(errno);
        io::Error::new(error.kind(), format!("{}: {error}", point.display()))
    })
}

fn delete(pod: &Path, whole: bool) -> io::Result<()> {
    for kind in MOUNTED {
        // Should anything be mounted there after all, nobody's data is lost.
        tree::remove_hollow(&pod.join(format!("volumes/kubernetes.io~{kind}")))?;
    }
    let doomed: Vec<PathBuf> = if whole { vec![pod.to_owned()] } else { vec![pod.join(SUBPATHS), pod.join(VOLUMES)] };
    doomed.iter().try_for_each(|folder| tree::remove(folder))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[tokio::test]
    async fn a_pods_volumes_go_and_its_other_files_stay() {
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().join("uid");
        fs::create_dir_all(pod.join("volumes/kubernetes.io~empty-dir/cache/deep")).unwrap();
        fs::create_dir_all(pod.join("volumes/kubernetes.io~nfs/data")).unwrap();
        fs::write(pod.join("volumes/kubernetes.io~empty-dir/cache/file"), "x").unwrap();
        fs::write(pod.join("etc-hosts"), "").unwrap();
        attempt(&Deeds::default(), &pod, false).await.unwrap();
        assert!(!pod.join("volumes").exists() && pod.join("etc-hosts").exists());
        attempt(&Deeds::default(), &pod, true).await.unwrap();
        assert!(!pod.exists());
        attempt(&Deeds::default(), &pod, true).await.unwrap();
    }

    #[tokio::test]
    async fn what_a_file_server_holds_is_never_deleted() {
        let root = tempfile::tempdir().unwrap();
        let export = root.path().join("volumes/kubernetes.io~nfs/data");
        fs::create_dir_all(&export).unwrap();
        fs::write(export.join("precious"), "x").unwrap();
        assert!(attempt(&Deeds::default(), root.path(), true).await.is_err());
        assert!(export.join("precious").exists());
    }
}
