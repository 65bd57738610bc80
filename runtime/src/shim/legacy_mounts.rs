//! Makes a container's mounts on kernels before 5.12, which lack the `mount_setattr` that libcontainer calls for each.
//!
//! libcontainer then gets no mounts, but a hook that runs this executable. The hook runs in the container's namespaces
//! before `pivot_root`, and uses mount(2). Only `/dev` is mounted earlier, because libcontainer creates the devices first.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::diagnostics::{self, OWN_MESSAGE};
use super::staged_mounts::open_mount_point;
use crate::records;
use crate::sys::mount::restrict;
use crate::tenant_files::Handle;
use crate::{container_path, private_files};
use libcontainer::oci_spec::runtime::{HookBuilder, Mount, Spec};
use libcontainer::rootfs::utils::parse_mount;
use nix::mount::{MsFlags, mount};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The argument of the `shim` subcommand that follows the container's directory.
pub(super) const FLAG: &str = "--mount";
const FILE: &str = "mounts.json";
const NONE: Option<&str> = None;

/// Mounts `/dev`, and replaces the other mounts in `spec` with the hook. `dir` is the container's directory.
pub(super) fn replace_with_hook(spec: &mut Spec, rootfs: &Path, dir: &Path) -> io::Result<()> {
    let mounts = spec.mounts_mut().take().unwrap_or_default();
    let (dev, others): (Vec<_>, Vec<_>) = mounts.into_iter().partition(|one| one.destination() == Path::new("/dev"));
    make_all(rootfs, &dev)?;
    // The container's mounts in it must not propagate to the host.
    mount(NONE, &rootfs.join("dev"), NONE, MsFlags::MS_PRIVATE, NONE)?;
    records::write(&dir.join(FILE), &(rootfs, others))?;
    let args = ["rk", "shim", &dir.to_string_lossy(), FLAG].map(str::to_owned).to_vec();
    let hook = HookBuilder::default().path("/proc/self/exe").args(args).build().map_err(io::Error::other)?;
    let hooks = spec.hooks_mut().get_or_insert_default();
    hooks.create_container_mut().get_or_insert_default().insert(0, hook);
    Ok(())
}

/// The hook. Returns its exit code.
pub(super) fn run(dir: &Path) -> i32 {
    let read: io::Result<(PathBuf, Vec<Mount>)> = records::read(&dir.join(FILE));
    let Err(error) = read.and_then(|(rootfs, mounts)| make_all(&rootfs, &mounts)) else { return 0 };
    let log = private_files::create_file(&dir.join(diagnostics::FILE));
    if log.and_then(|mut log| writeln!(log, "{OWN_MESSAGE}{error}")).is_err() {
        eprintln!("{error}");
    }
    1
}

fn make_all(rootfs: &Path, mounts: &[Mount]) -> io::Result<()> {
    let root = Handle::of_host_path(rootfs)?;
    mounts.iter().try_for_each(|one| {
        make(&root, one)
            .map_err(|error| io::Error::other(format!("cannot mount {}: {error}", one.destination().display())))
    })
}

/// The destination has no symbolic links: [`super::mount_points`] has resolved them.
fn make(root: &Handle, wanted: &Mount) -> io::Result<()> {
    let options = parse_mount(wanted).map_err(io::Error::other)?;
    if options.rec_attr.is_some() {
        return Err(io::Error::other("a recursive read-only mount needs Linux 5.12"));
    }
    let (source, destination) = (wanted.source().as_deref(), wanted.destination());
    let is_bind = options.flags.contains(MsFlags::MS_BIND);
    let target = open_mount_point(root, destination, !is_bind || source.is_some_and(Path::is_dir))?;
    if is_bind {
        mount(source, &target.proc_path(), NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
        // `target` still refers to what the new mount covers.
        return restrict(container_path::find(root, destination)?, options.flags);
    }
    // rk asks for this type only on cgroup v2.
    let kind = wanted.typ().as_deref().map(|kind| if kind == "cgroup" { "cgroup2" } else { kind });
    // An SELinux label contains a comma.
    let quote =
        |option: &String| option.strip_prefix("context=").map_or(option.clone(), |l| format!("context=\"{l}\""));
    let data = options.data.iter().map(quote).collect::<Vec<_>>().join(",");
    Ok(mount(source, &target.proc_path(), kind, options.flags, Some(data.as_str()))?)
}
