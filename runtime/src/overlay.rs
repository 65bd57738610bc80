//! Mounts containers' writable layers with overlayfs.
//!
//! The mounts are `volatile`: nothing is synced, neither on request nor at unmount, where overlayfs would otherwise
//! flush the whole underlying file system and stall its other users. A layer is therefore worthless after a power
//! failure. It is never reused: each container mounts its own layer once, and the kernel refuses to remount a volatile
//! one.

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use std::io;
use std::path::Path;

/// The kernel's limit.
pub(crate) const MAX_LAYERS: usize = 500;
/// The kernel truncates mount options at the size of a page, which is at least this.
pub(crate) const MAX_OPTIONS_BYTES: usize = 4095;
const VOLATILE: &str = ",volatile";

/// Mounts `layers`, which are in `snapshots`, at `dir/rootfs`, with the existing directories `dir/upper` and `dir/work`.
/// All files get the SELinux `label`. Changes the working directory, because relative paths keep the mount options short.
///
/// The image's device nodes cannot be opened until [`allow_devices`].
pub(crate) fn mount_layers(snapshots: &Path, layers: &[String], dir: &Path, label: Option<&str>) -> io::Result<()> {
    if layers.len() > MAX_LAYERS {
        return Err(io::Error::other(format!(
            "it has {} layers, and the kernel's limit is {MAX_LAYERS}",
            layers.len()
        )));
    }
    // A separator in a name would add a directory or an option.
    let is_plain = |name: &&String| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
    if let Some(name) = layers.iter().find(|name| !is_plain(name)) {
        return Err(io::Error::other(format!("{name:?} is not the name of a layer")));
    }

    let options = |lower: Vec<String>| {
        let (dir, context) = (dir.display(), crate::selinux::mount_option(label));
        format!("lowerdir={},upperdir={dir}/upper,workdir={dir}/work{context}", lower.join(":"))
    };
    let direct = options(layers.iter().map(|layer| format!("{layer}/fs")).collect());
    if direct.len() + VOLATILE.len() <= MAX_OPTIONS_BYTES {
        std::env::set_current_dir(snapshots)?;
        return mount_overlay(&dir.join("rootfs"), &direct);
    }
    let links = dir.join("layers");
    std::fs::create_dir(&links)?;
    for (index, layer) in layers.iter().enumerate() {
        std::os::unix::fs::symlink(snapshots.join(layer).join("fs"), links.join(index.to_string()))?;
    }
    std::env::set_current_dir(links)?;
    mount_overlay(&dir.join("rootfs"), &options((0..layers.len()).map(|index| index.to_string()).collect()))
}

/// Lets processes open the device nodes in a mounted overlay. Call it last before a container gets the mount: from then on,
/// its device cgroup decides. Programs such as debootstrap need nodes in the root file system, and containerd allows them.
pub(crate) fn allow_devices(at: &Path) -> io::Result<()> {
    let none: Option<&str> = None;
    Ok(mount(none, at, none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND, none)?)
}

/// Runs `work` in a thread with its own mount namespace, working directory and umask. Its mounts are invisible to the
/// host, and not even a crash leaves them behind. Blocks.
pub(crate) fn in_private_mounts<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let isolated = || -> io::Result<T> {
        let none: Option<&str> = None;
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)?;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("mounts".into()).spawn_scoped(scope, isolated)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread that mounts an overlay panicked")))
    })
}

/// Mounts an overlay with `nodev`. Relative paths in `options` are resolved from the working directory.
pub(crate) fn mount_overlay(at: &Path, options: &str) -> io::Result<()> {
    if options.len() + VOLATILE.len() > MAX_OPTIONS_BYTES {
        return Err(io::Error::other(format!("the mount options are longer than {MAX_OPTIONS_BYTES} bytes")));
    }

    let attempt = |options: &str| mount(Some("overlay"), at, Some("overlay"), MsFlags::MS_NODEV, Some(options));
    match attempt(&format!("{options}{VOLATILE}")) {
        // Kernels before 5.10 do not support `volatile`.
        Err(Errno::EINVAL) => attempt(options)?,
        mounted => mounted?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::mount::{MntFlags, umount2};
    use std::fs;

    #[test]
    fn layer_name_cannot_add_a_directory_or_an_option() {
        let missing = Path::new("/missing");
        for name in ["/etc", "../a", "a:b", "a,upperdir=b", ""] {
            let error = mount_layers(missing, &[name.to_owned()], missing, None).unwrap_err();
            assert!(error.to_string().ends_with("is not the name of a layer"), "{error}");
        }
    }

    #[test]
    fn layer_is_volatile_and_cannot_be_remounted() {
        if !nix::unistd::geteuid().is_root() {
            skip::because!("not root");
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().to_owned();
        // The thread has its own mount namespace, which ends with it.
        let tried = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
            let at = |name: &str| top.join(name).display().to_string();
            for name in ["lower", "upper", "work", "all"] {
                fs::create_dir(top.join(name)).unwrap();
            }
            let options = format!("lowerdir={},upperdir={},workdir={}", at("lower"), at("upper"), at("work"));
            mount_overlay(&top.join("all"), &options).unwrap();
            let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
            let line = table.lines().find(|line| line.contains(&at("all"))).unwrap().to_owned();
            umount2(&top.join("all"), MntFlags::empty()).unwrap();
            (line, mount_overlay(&top.join("all"), &options))
        });
        let (line, again) = tried.join().unwrap();
        assert!(line.contains("nodev"), "{line}");
        if !line.contains("volatile") {
            skip::because!("the kernel has no volatile overlays");
            return;
        }
        assert!(again.is_err(), "{line}");
    }
}
