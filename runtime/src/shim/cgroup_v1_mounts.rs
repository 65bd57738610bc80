//! Makes the cgroup v1 mounts of an unprivileged container read-only.
//!
//! libcontainer mounts a tmpfs with one bind mount for each hierarchy, and ignores the option `ro` for all of them. The
//! container's root user owns the files, so it could raise its own limits and allow itself any device.

use crate::bundle::{self, BundleInputs, CGROUP_DIR};
use crate::spec::ContainerSpec;
use crate::sys;
use nix::sys::statfs::{CGROUP_SUPER_MAGIC, statfs};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug)]
pub(super) struct CgroupV1Mounts {
    /// The destinations of the requested mounts, which keep their requested access.
    volumes: Vec<PathBuf>,
}

impl CgroupV1Mounts {
    /// `None` if the container has no such mounts, or may write to them.
    pub(super) fn to_protect(spec: &ContainerSpec, inputs: &BundleInputs) -> Option<Self> {
        let is_needed = !inputs.unified_cgroups && !spec.privileged && bundle::has_cgroup_mount(spec, inputs);
        is_needed.then(|| Self { volumes: spec.mounts.iter().map(|mount| mount.destination.clone()).collect() })
    }

    /// Call it inside the container, while it may still mount.
    pub(super) fn set_read_only(&self) -> io::Result<()> {
        let set_read_only = |path: &Path| sys::mount::set_read_only(File::open(path)?);
        for entry in fs::read_dir(CGROUP_DIR)? {
            let path = entry?.path();
            // A link such as `cpu` leads to a hierarchy that has its own entry.
            let is_own = !path.is_symlink() && !self.volumes.contains(&path);
            if is_own && statfs(&path)?.filesystem_type() == CGROUP_SUPER_MAGIC {
                set_read_only(&path)?;
            }
        }
        set_read_only(Path::new(CGROUP_DIR))
    }
}
