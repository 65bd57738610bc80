//! Completes a container's file system after libcontainer has entered it. These steps run in the init process, which has
//! the container's user and still has all capabilities.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use super::staged_mounts::StagedMounts;
use crate::bundle::{self, BundleInputs, CGROUP_DIR, CgroupView, ProcessPlan};
use crate::spec::{ContainerSpec, PodSpec};
use crate::tenant_files::Handle;
use crate::{container_path, generated_files, selinux, sys};
use nix::mount::{MsFlags, mount};
use nix::unistd::{Gid, Uid, fchown, setfsgid, setfsuid};
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

const MQUEUE: &str = "/dev/mqueue";

#[derive(Debug)]
pub(super) struct RootSetup {
    volumes: StagedMounts,
    /// The names of the cgroup v1 hierarchies, if they are mounted.
    hierarchies: Option<Vec<String>>,
    /// The generated files that cover files in `/proc`.
    proc_files: Vec<PathBuf>,
    /// The directories in `/dev` that libcontainer creates for devices. It makes them writable for all users.
    device_dirs: BTreeSet<PathBuf>,
    /// The SELinux label of the container's files.
    label: Option<String>,
    /// False if `/dev/mqueue` is the host's or a volume, and in a user namespace, where the host's root owns it.
    can_label_mqueue: bool,
    masked: Vec<String>,
    is_privileged: bool,
    is_read_only: bool,
    has_terminal: bool,
}

impl RootSetup {
    pub(super) fn new(pod: &PodSpec, spec: &ContainerSpec, inputs: &BundleInputs, proc_files: Vec<PathBuf>) -> Self {
        let is_created =
            |dir: &&Path| dir.starts_with("/dev") && !["/dev", "/dev/shm", MQUEUE].map(Path::new).contains(dir);
        let has_own_mqueue =
            !pod.host_ipc && !spec.mounts.iter().any(|one| Path::new(MQUEUE).starts_with(&one.destination));
        let parents = inputs.devices.iter().flat_map(|device| device.path.ancestors().skip(1));
        Self {
            device_dirs: parents.filter(is_created).map(Path::to_owned).collect(),
            volumes: StagedMounts::new(&spec.mounts),
            hierarchies: match &inputs.cgroups {
                CgroupView::V1(all) if bundle::has_cgroup_mount(spec) => {
                    Some(all.iter().map(|(name, _)| name.clone()).collect())
                }
                _ => None,
            },
            proc_files,
            label: inputs.selinux.as_ref().map(|labels| labels.file.clone()),
            can_label_mqueue: has_own_mqueue && inputs.users.is_none(),
            masked: bundle::hidden_paths(spec, inputs).0,
            is_privileged: spec.privileged,
            is_read_only: spec.readonly_rootfs,
            has_terminal: spec.tty,
        }
    }

    /// Returns the message for the container's status.
    pub(super) fn apply(&self, plan: &ProcessPlan) -> Result<(), String> {
        let (uid, gid) = (Uid::from_raw(plan.user.uid), Gid::from_raw(plan.user.gid));
        let cwd = Path::new(&plan.cwd);
        // What is created here belongs to root, as with runc.
        set_file_owner(Uid::from_raw(0), Gid::from_raw(0));
        self.finish_mounts()?;
        let entered = Handle::of_host_path("/").and_then(|root| container_path::create_dirs(&root, cwd));
        let entered = entered.and_then(|_| container_path::enter(cwd));
        if self.is_read_only {
            set_read_only("/").map_err(|error| format!("cannot make the root file system read-only: {error}"))?;
        }
        if self.has_terminal {
            // Programs open `/dev/stdout` by name.
            fchown(0, Some(uid), None).map_err(|errno| format!("cannot change the terminal's owner: {errno}"))?;
        }
        set_file_owner(uid, gid);
        // A file server may refuse root, but not the container's user.
        let entered = entered.or_else(|error| container_path::enter(cwd).map_err(|_| error));
        entered.map_err(|error| format!("cannot use {} as the working directory: {error}", plan.cwd))
    }

    fn finish_mounts(&self) -> Result<(), String> {
        let failed = |path: &Path, error: io::Error| format!("cannot mount {}: {error}", path.display());
        // runc's name for this link. It does not exist if the kernel has no `/proc/kcore`.
        drop(fs::rename("/dev/kcore", "/dev/core"));
        for dir in &self.device_dirs {
            let opened = find(dir).and_then(|dir| dir.open_dir());
            opened
                .and_then(|dir| dir.set_permissions(Permissions::from_mode(0o755)))
                .map_err(|error| failed(dir, error))?;
        }
        self.label_kernel_mounts().map_err(|error| format!("cannot set SELinux labels: {error}"))?;
        self.volumes.apply().map_err(|(destination, error)| failed(destination, error))?;
        self.finish_cgroup_v1().map_err(|error| failed(Path::new(CGROUP_DIR), error))?;
        for path in &self.proc_files {
            generated_files::cover_proc_file(path).map_err(|error| failed(&Path::new("/proc").join(path), error))?;
        }
        Ok(())
    }

    /// Labels the mounts that libcontainer makes without rk's options.
    fn label_kernel_mounts(&self) -> io::Result<()> {
        let Some(label) = &self.label else { return Ok(()) };
        let options = format!("size=4k{}", selinux::mount_option(Some(label)));
        for dir in self.masked.iter().map(Path::new).filter(|path| path.is_dir()) {
            mount(Some("tmpfs"), dir, Some("tmpfs"), MsFlags::MS_RDONLY, Some(options.as_str()))?;
        }
        if self.can_label_mqueue { selinux::set_label(Path::new(MQUEUE), label) } else { Ok(()) }
    }

    /// Adds links such as `cpu` for a hierarchy `cpu,cpuacct`.
    fn finish_cgroup_v1(&self) -> io::Result<()> {
        let Some(hierarchies) = &self.hierarchies else { return Ok(()) };
        for name in hierarchies.iter().filter(|name| name.contains(',')) {
            for controller in name.split(',') {
                match symlink(name, Path::new(CGROUP_DIR).join(controller)) {
                    // A volume is mounted there.
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    result => result?,
                }
            }
        }
        if self.is_privileged { Ok(()) } else { set_read_only(CGROUP_DIR) }
    }
}

fn set_file_owner(uid: Uid, gid: Gid) {
    // Both return the previous ID.
    let _ = (setfsuid(uid), setfsgid(gid));
}

fn set_read_only(path: &str) -> io::Result<()> {
    sys::mount::set_read_only(find(Path::new(path))?)
}

/// Finds a path of the container without following a link.
fn find(path: &Path) -> io::Result<Handle> {
    container_path::find(&Handle::of_host_path("/")?, path)
}
