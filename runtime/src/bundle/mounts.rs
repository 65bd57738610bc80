//! A container's mounts: kernel file systems first, then the requested mounts in their order.

use super::{BundleInputs, CgroupView};
use crate::spec::{ContainerSpec, Mount, MountKind, Propagation};
use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{Mount as OciMount, MountBuilder};
use std::path::{Path, PathBuf};

pub(crate) const CGROUP_DIR: &str = "/sys/fs/cgroup";
/// The start of the names of staged volumes in `/dev`.
pub(crate) const STAGED_PREFIX: &str = ".staged-";

/// Where libcontainer makes one of the mounts. A volume that is in `/dev`, or may be in another volume, is staged, and
/// `shim::staged_mounts` moves it.
pub(crate) fn initial_target(mounts: &[Mount], index: usize) -> PathBuf {
    let destination = &mounts[index].destination;
    let is_bind = |mount: &Mount| matches!(mount.kind, MountKind::Bind { .. });
    let is_in_dev = destination.starts_with("/dev") && (is_bind(&mounts[index]) || destination != Path::new("/dev"));
    // The links of sysfs are not resolved yet, and one could lead into any volume below `/sys`.
    let may_contain =
        |outer: &Path| destination.starts_with(outer) || (destination.starts_with("/sys") && outer.starts_with("/sys"));
    let is_nested = mounts[..index].iter().any(|outer| is_bind(outer) && may_contain(&outer.destination));
    if is_in_dev || is_nested { format!("/dev/{STAGED_PREFIX}{index}").into() } else { destination.clone() }
}

pub(super) fn all(spec: &ContainerSpec, inputs: &BundleInputs) -> Result<Vec<OciMount>, OciSpecError> {
    let mut mounts = kernel_mounts(spec, inputs)?;
    for (index, mount) in spec.mounts.iter().enumerate() {
        let target = initial_target(&spec.mounts, index);
        mounts.retain(|default| *default.destination() != target);
        mounts.push(convert(mount, &target)?);
    }
    // libcontainer would also give its mount label to mqueue and cgroup mounts, which the kernel refuses.
    if let Some(labels) = &inputs.selinux {
        for mount in mounts.iter_mut().filter(|mount| matches!(mount.typ().as_deref(), Some("tmpfs" | "devpts"))) {
            mount.options_mut().get_or_insert_default().push(format!("context={}", labels.file));
        }
    }
    Ok(mounts)
}

/// Whether the container's cgroups are mounted at [`CGROUP_DIR`], which is then a directory of sysfs.
pub(crate) fn has_cgroup_mount(spec: &ContainerSpec) -> bool {
    // A volume at `/sys` replaces sysfs, so a symbolic link in it could lead the cgroups to any other path.
    !spec.mounts.iter().any(|mount| Path::new(CGROUP_DIR).starts_with(&mount.destination))
}

/// libcontainer's own cgroup v1 mounts are always writable, and fail in a shared PID namespace.
fn cgroup_mounts(view: &CgroupView, access: &str) -> Result<Vec<OciMount>, OciSpecError> {
    let dir = Path::new(CGROUP_DIR);
    let options = || owned(&["rbind", "nosuid", "noexec", "nodev", access]);
    match view {
        CgroupView::V1(hierarchies) => {
            let tmpfs = mount(CGROUP_DIR, "tmpfs", "tmpfs", &["nosuid", "noexec", "nodev", "mode=755"]);
            let binds = hierarchies.iter().map(|(name, source)| bind(&dir.join(name), source, options()));
            std::iter::once(tmpfs).chain(binds).collect()
        }
        CgroupView::Own => {
            Ok(vec![mount(CGROUP_DIR, "cgroup", "cgroup", &["nosuid", "noexec", "nodev", "relatime", access])?])
        }
        // A new mount in the host's cgroup namespace would reset options of the host's mount, such as nsdelegate.
        CgroupView::Host => Ok(vec![bind(dir, dir, options())?]),
    }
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
    if has_cgroup_mount(spec) {
        mounts.extend(cgroup_mounts(&inputs.cgroups, access)?);
    }
    mounts.push(
        MountBuilder::default()
            .destination("/dev/shm")
            .typ("bind")
            .source(inputs.shm.clone())
            .options(owned(&["rbind", "nosuid", "nodev"]))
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

fn convert(mount: &Mount, at: &Path) -> Result<OciMount, OciSpecError> {
    let access = if mount.readonly { "ro" } else { "rw" };
    match &mount.kind {
        MountKind::Bind { source, recursive_readonly } => {
            let propagation = match mount.propagation {
                Propagation::Private => "rprivate",
                Propagation::HostToContainer => "rslave",
                Propagation::Bidirectional => "rshared",
            };
            let access = if mount.readonly && *recursive_readonly { "rro" } else { access };
            // A volume at `/dev` becomes read-only after the mounts in it.
            let access = if mount.destination == Path::new("/dev") { "rw" } else { access };
            bind(at, source, owned(&["rbind", propagation, access]))
        }
        MountKind::Tmpfs { size, mode } => {
            let mut options = owned(&["nosuid", "nodev", access]);
            options.extend(size.map(|bytes| format!("size={bytes}")));
            options.push(format!("mode={:o}", mode.unwrap_or(0o1777)));
            MountBuilder::default().destination(at).typ("tmpfs").source("tmpfs").options(options).build()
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
    fn only_privileged_containers_may_write_to_their_v1_cgroups() {
        for (privileged, access) in [(false, "ro"), (true, "rw")] {
            let inputs = BundleInputs { shared_pid: Some("/proc/7/ns/pid".into()), ..inputs() };
            let mounts = all(&ContainerSpec { privileged, ..ContainerSpec::default() }, &inputs).unwrap();
            let pids = mounts.iter().find(|m| m.destination() == Path::new("/sys/fs/cgroup/pids")).unwrap();
            assert!(pids.options().as_ref().unwrap().iter().any(|option| option == access));
        }
    }

    #[test]
    fn skips_cgroup_mount_below_a_volume() {
        for (volume, is_mounted) in [("/sys", false), ("/sys/.", false), ("/sys/fs/", false), ("/sys/kernel", true)] {
            let spec = ContainerSpec { mounts: vec![bind_at(volume)], ..ContainerSpec::default() };
            let mounts = all(&spec, &inputs()).unwrap();
            assert_eq!(mounts.iter().any(|m| m.destination() == Path::new(CGROUP_DIR)), is_mounted, "{volume}");
        }
    }

    #[test]
    fn volumes_in_dev_and_in_other_volumes_are_staged() {
        let mounts = ["/dev", "/data", "/device", "/data/inner", "/dev/shm/x", "/database"].map(bind_at);
        let targets = [0, 1, 2, 3, 4, 5].map(|index| initial_target(&mounts, index).display().to_string());
        assert_eq!(targets, ["/dev/.staged-0", "/data", "/device", "/dev/.staged-3", "/dev/.staged-4", "/database"]);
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
