//! A container's mounts: kernel file systems first, then the requested mounts, parents before children.

use super::BundleInputs;
use crate::spec::{ContainerSpec, Mount, MountKind, Propagation};
use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{Mount as OciMount, MountBuilder};
use std::path::Path;

/// Where a host directory destined for `/dev` is staged until the container is set up.
pub(crate) const STAGED_DEV: &str = "/dev/.machine";

pub(crate) const CGROUP_DIR: &str = "/sys/fs/cgroup";

/// Where a mount is first made: its destination, except for a bind mount at `/dev`.
pub(crate) fn initial_target(mount: &Mount) -> &Path {
    let waits = mount.destination == Path::new("/dev") && matches!(mount.kind, MountKind::Bind { .. });
    if waits { Path::new(STAGED_DEV) } else { &mount.destination }
}

pub(super) fn all(spec: &ContainerSpec, inputs: &BundleInputs) -> Result<Vec<OciMount>, OciSpecError> {
    let mut own: Vec<&Mount> = spec.mounts.iter().collect();
    own.sort_by_key(|m| m.destination.components().count());
    let mut mounts = kernel_mounts(spec, inputs)?;
    mounts.retain(|m| !own.iter().any(|o| initial_target(o) == m.destination()));
    for mount in own {
        mounts.push(convert(mount)?);
    }
    Ok(mounts)
}

/// Whether the container's cgroups are mounted at [`CGROUP_DIR`], which is then a directory of sysfs.
pub(crate) fn has_cgroup_mount(spec: &ContainerSpec, inputs: &BundleInputs) -> bool {
    // A volume at `/sys` replaces sysfs, so a symbolic link in the image could lead the cgroups to any other path.
    let is_covered = spec.mounts.iter().any(|mount| Path::new(CGROUP_DIR).starts_with(&mount.destination));
    // With cgroup v1, libcontainer looks up the init process in the host's `/proc` by its PID in the container. PID 1
    // always exists, but a PID in a shared namespace may be another process or none.
    !is_covered && (inputs.unified_cgroups || inputs.shared_pid.is_none())
}

fn kernel_mounts(spec: &ContainerSpec, inputs: &BundleInputs) -> Result<Vec<OciMount>, OciSpecError> {
    let access = if spec.privileged { "rw" } else { "ro" };
    let pts = ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"];
    let mut mounts = vec![
        mount("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"])?,
        mount("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"])?,
        mount("/dev/pts", "devpts", "devpts", &pts)?,
        mount("/dev/mqueue", "mqueue", "mqueue", &["nosuid", "noexec", "nodev"])?,
        mount("/sys", "sysfs", "sysfs", &["nosuid", "noexec", "nodev", access])?,
    ];
    if has_cgroup_mount(spec, inputs) {
        mounts.push(mount(CGROUP_DIR, "cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", access])?);
    }
    mounts.push(
        MountBuilder::default()
            .destination("/dev/shm")
            .typ("bind")
            .source(inputs.shm.clone())
            .options(owned(&["rbind", "nosuid", "noexec", "nodev"]))
            .build()?,
    );
    Ok(mounts)
}

fn mount(destination: &str, typ: &str, source: &str, options: &[&str]) -> Result<OciMount, OciSpecError> {
    MountBuilder::default().destination(destination).typ(typ).source(source).options(owned(options)).build()
}

fn owned(options: &[&str]) -> Vec<String> {
    options.iter().map(|o| (*o).to_owned()).collect()
}

fn convert(mount: &Mount) -> Result<OciMount, OciSpecError> {
    let access = if mount.readonly { "ro" } else { "rw" };
    match &mount.kind {
        MountKind::Bind { source, recursive_readonly } => {
            let propagation = match mount.propagation {
                Propagation::Private => "rprivate",
                Propagation::HostToContainer => "rslave",
                Propagation::Bidirectional => "rshared",
            };
            let access = if mount.readonly && *recursive_readonly { "rro" } else { access };
            let at = initial_target(mount);
            // A staged mount becomes read-only once it is complete.
            let access = if at == Path::new(STAGED_DEV) { "rw" } else { access };
            bind(at, source, owned(&["rbind", propagation, access]))
        }
        MountKind::Tmpfs { size, mode } => {
            let mut options = owned(&["nosuid", "nodev", access]);
            options.extend(size.map(|bytes| format!("size={bytes}")));
            options.push(format!("mode={:o}", mode.unwrap_or(0o1777)));
            MountBuilder::default()
                .destination(mount.destination.clone())
                .typ("tmpfs")
                .source("tmpfs")
                .options(options)
                .build()
        }
    }
}

fn bind(destination: &Path, source: &Path, options: Vec<String>) -> Result<OciMount, OciSpecError> {
    MountBuilder::default().destination(destination).typ("bind").source(source).options(options).build()
}

/// The rootfs must have the widest propagation that any mount requests.
pub(super) fn rootfs_propagation(mounts: &[Mount]) -> String {
    let widest = |p| mounts.iter().any(|m| m.propagation == p);
    if widest(Propagation::Bidirectional) { "shared" } else { "slave" }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bundle::tests::inputs;

    fn bind_at(destination: &str) -> Mount {
        Mount {
            destination: destination.into(),
            kind: MountKind::Bind { source: "/src".into(), recursive_readonly: false },
            readonly: true,
            propagation: Propagation::Private,
        }
    }

    #[test]
    fn parent_mounts_precede_nested_mounts() {
        let spec = ContainerSpec { mounts: vec![bind_at("/a/b"), bind_at("/a")], ..ContainerSpec::default() };
        let mounts = all(&spec, &inputs()).unwrap();
        let last: Vec<_> = mounts.iter().rev().take(2).map(|m| m.destination().to_str().unwrap()).collect();
        assert_eq!(last, ["/a/b", "/a"]);
    }

    #[test]
    fn skips_cgroup_v1_mount_with_shared_pid_namespace() {
        let is_seen = |shared_pid: Option<&str>, unified_cgroups| {
            let facts = BundleInputs { shared_pid: shared_pid.map(Into::into), unified_cgroups, ..inputs() };
            all(&ContainerSpec::default(), &facts)
                .unwrap()
                .iter()
                .any(|m| m.destination() == Path::new("/sys/fs/cgroup"))
        };
        assert!(is_seen(None, false) && is_seen(Some("/proc/7/ns/pid"), true));
        assert!(!is_seen(Some("/proc/7/ns/pid"), false));
    }

    #[test]
    fn skips_cgroup_mount_below_a_volume() {
        for (volume, is_mounted) in [("/sys", false), ("/sys/.", false), ("/sys/fs/", false), ("/sys/kernel", true)] {
            let spec = ContainerSpec { mounts: vec![bind_at(volume)], ..ContainerSpec::default() };
            let mounts = all(&spec, &inputs()).unwrap();
            assert_eq!(mounts.iter().any(|m| m.typ().as_deref() == Some("cgroup")), is_mounted, "{volume}");
        }
    }

    #[test]
    fn requested_mount_replaces_default_mount() {
        let spec = ContainerSpec { mounts: vec![bind_at("/dev/shm")], ..ContainerSpec::default() };
        let mounts = all(&spec, &inputs()).unwrap();
        let shm: Vec<_> = mounts.iter().filter(|m| m.destination() == Path::new("/dev/shm")).collect();
        assert_eq!(shm.len(), 1);
        assert_eq!(shm[0].source().as_deref(), Some(Path::new("/src")));
    }

    #[test]
    fn host_dev_mount_is_staged() {
        let spec = ContainerSpec { mounts: vec![bind_at("/dev")], ..ContainerSpec::default() };
        let mounts = all(&spec, &inputs()).unwrap();
        let find = |path: &str| mounts.iter().find(|m| m.destination() == Path::new(path)).unwrap();
        assert_eq!(find("/dev").typ().as_deref(), Some("tmpfs"));
        assert_eq!(find(STAGED_DEV).source().as_deref(), Some(Path::new("/src")));
        assert!(find(STAGED_DEV).options().as_ref().unwrap().iter().any(|o| o == "rw"));
    }

    #[test]
    fn only_privileged_containers_may_write_to_sysfs() {
        for (privileged, access) in [(false, "ro"), (true, "rw")] {
            let spec = ContainerSpec { privileged, ..ContainerSpec::default() };
            let mounts = all(&spec, &inputs()).unwrap();
            let sys = mounts.iter().find(|m| m.destination() == Path::new("/sys")).unwrap();
            assert!(sys.options().as_ref().unwrap().iter().any(|o| o == access));
        }
    }
}
