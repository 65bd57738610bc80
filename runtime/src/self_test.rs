//! Tests whether the host supports containers' root file systems and cgroup limits, by creating them once.
//!
//! Which file systems overlayfs can write to depends on their version and the kernel's, so trying is more reliable than
//! a list. Nothing is left behind. Called by `rk` before a node starts, and by `rk check`.

pub(crate) mod container;

use crate::cgroup::Cgroups;
use crate::overlay::mount_overlay;
use crate::spec::Resources;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use std::fs;
use std::io;
use std::path::Path;

/// Mounts an overlay with its writable layer in `dir`, and writes to it. Needs root.
pub fn try_overlay(dir: &Path) -> io::Result<()> {
    let top = dir.join(format!(".rk-trial-{}", std::process::id()));
    let place = top.clone();
    // Use a thread with its own mount namespace, so that the mounts end with it.
    let thread = std::thread::Builder::new().name("trial".into()).spawn(move || overlay_in(&place))?;
    let tried = thread.join().unwrap_or_else(|_| Err(io::Error::other("the overlay self-test thread panicked")));
    // The directory may never have been created.
    drop(fs::remove_dir_all(&top));
    tried
}

fn overlay_in(top: &Path) -> io::Result<()> {
    for name in ["lower", "upper", "work", "rootfs"] {
        fs::create_dir_all(top.join(name))?;
    }
    fs::write(top.join("lower/old"), "")?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // This fails if the root is not a mount point, as in a chroot. The overlay is then briefly visible to others.
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).ok();
    let options = format!(
        "lowerdir={},upperdir={},workdir={}",
        top.join("lower").display(),
        top.join("upper").display(),
        top.join("work").display()
    );
    let rootfs = top.join("rootfs");
    mount_overlay(&rootfs, &options)?;
    // Removing a lower-layer file needs a whiteout, which not every file system supports.
    let used = fs::remove_file(rootfs.join("old")).and_then(|()| fs::write(rootfs.join("new"), ""));
    umount2(&rootfs, MntFlags::MNT_DETACH)?;
    used
}

/// Creates a cgroup below `parent` with the limits that every pod has. Needs root.
pub fn try_cgroup(parent: &str) -> io::Result<()> {
    let cgroups = Cgroups::detect()?;
    let own = cgroups.directories(parent);
    let made: Vec<_> = own.into_iter().filter(|directory| !directory.is_dir()).collect();
    let path = format!("{}/trial-{}", parent.trim_end_matches('/'), std::process::id());
    let limits =
        Resources { cpu_shares: Some(2), memory_limit: Some(64 << 20), pids_limit: Some(64), ..Resources::default() };
    let tried = cgroups.create(&path).and_then(|()| cgroups.apply(&path, &limits));
    if let Err(error) = cgroups.remove(&path) {
        tracing::debug!(path, %error, "cannot remove the self-test cgroup");
    }
    for directory in made {
        // Ignore errors: it may be in use by now.
        drop(fs::remove_dir(directory));
    }
    tried
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_root() -> bool {
        let root = nix::unistd::geteuid().is_root();
        if !root {
            skip::because!("not root");
        }
        root
    }

    #[test]
    fn overlay_test_fails_on_overlay_and_passes_on_disk() {
        if !is_root() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_owned();
        try_overlay(&path).unwrap();
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0, "the trial leaves nothing");
        let upon_an_overlay = std::thread::spawn(move || {
            for name in ["lower", "upper", "work", "all"] {
                fs::create_dir(path.join(name)).unwrap();
            }
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
            let at = |name: &str| path.join(name).display().to_string();
            let options = format!("lowerdir={},upperdir={},workdir={}", at("lower"), at("upper"), at("work"));
            mount(Some("overlay"), &path.join("all"), Some("overlay"), MsFlags::empty(), Some(options.as_str()))
                .unwrap();
            let tried = try_overlay(&path.join("all"));
            umount2(&path.join("all"), MntFlags::MNT_DETACH).unwrap();
            tried
        });
        assert!(upon_an_overlay.join().unwrap().is_err());
    }

    #[test]
    fn cgroup_test_leaves_nothing_behind() {
        if !is_root() {
            return;
        }
        let parent = format!("/rk-trial-test-{}", std::process::id());
        try_cgroup(&parent).unwrap();
        let left = Cgroups::detect().unwrap().directories(&parent);
        assert!(left.iter().all(|directory| !directory.exists()), "{left:?}");
    }
}
