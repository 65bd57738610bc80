//! Creates, limits, reads, kills and removes cgroups, in v1 and v2.
//!
//! Paths are absolute within a hierarchy and the same in all hierarchies. All limits are written here rather than by
//! libcontainer, so that pods, containers and later updates behave alike. Used by [`crate::Runtime`] and the shim.

mod limits;
mod namespace_root;
mod nested;
pub(crate) mod stats;
mod v2_devices;

use crate::mountinfo;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The mount points of the host's cgroup hierarchies.
#[derive(Clone, Debug)]
pub(crate) enum Cgroups {
    /// One hierarchy per set of controllers.
    V1(Vec<Hierarchy>),
    V2(PathBuf),
}

#[derive(Clone, Debug)]
pub(crate) struct Hierarchy {
    controllers: Vec<String>,
    mount: PathBuf,
}

const ROOT: &str = "/sys/fs/cgroup";

impl Cgroups {
    /// Reads the mount table. The unified hierarchy is only used if it is mounted at /sys/fs/cgroup itself.
    pub(crate) fn detect() -> io::Result<Self> {
        let table = mountinfo::read()?;
        Self::from_mount_table(&table).ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotFound, "no cgroup hierarchy is mounted under /sys/fs/cgroup")
        })
    }

    fn from_mount_table(table: &[u8]) -> Option<Self> {
        let mut hierarchies: Vec<Hierarchy> = Vec::new();
        for mount in mountinfo::parse(table) {
            match mount.fs_type {
                b"cgroup2" if mount.point() == Path::new(ROOT) => return Some(Self::V2(ROOT.into())),
                b"cgroup" => {
                    let controllers: Vec<String> = mount
                        .super_options()
                        .map(|option| String::from_utf8_lossy(option).into_owned())
                        .filter(|option| !matches!(option.as_str(), "rw" | "ro" | "xattr" | "clone_children"))
                        .collect();
                    if !hierarchies.iter().any(|h| h.controllers == controllers) {
                        hierarchies.push(Hierarchy { controllers, mount: mount.point() });
                    }
                }
                _ => {}
            }
        }
        (!hierarchies.is_empty()).then_some(Self::V1(hierarchies))
    }

    /// The directory of `path` in the controller's hierarchy, or `None` if the host lacks the controller.
    fn directory(&self, controller: &str, path: &str) -> Option<PathBuf> {
        match self {
            Self::V2(root) => Some(below(root, path)),
            Self::V1(hierarchies) => hierarchies
                .iter()
                .find(|h| h.controllers.iter().any(|c| c == controller))
                .map(|h| below(&h.mount, path)),
        }
    }

    /// Whether this machine has the controller.
    pub(crate) fn has(&self, controller: &str) -> bool {
        match self {
            Self::V2(root) => fs::read_to_string(root.join("cgroup.controllers"))
                .is_ok_and(|all| all.split_whitespace().any(|one| one == controller)),
            Self::V1(_) => self.directory(controller, "/").is_some(),
        }
    }

    /// The directories of `path` in all hierarchies.
    pub(crate) fn directories(&self, path: &str) -> Vec<PathBuf> {
        match self {
            Self::V2(root) => vec![below(root, path)],
            Self::V1(hierarchies) => hierarchies.iter().map(|h| below(&h.mount, path)).collect(),
        }
    }

    /// The names of the v1 hierarchies in `/sys/fs/cgroup`, with the directory of `path` in each. `None` for cgroup v2.
    pub(crate) fn v1_directories(&self, path: &str) -> Option<Vec<(String, PathBuf)>> {
        let Self::V1(hierarchies) = self else { return None };
        let named =
            |h: &Hierarchy| Some((h.mount.strip_prefix(ROOT).ok()?.to_str()?.to_owned(), below(&h.mount, path)));
        Some(hierarchies.iter().filter_map(named).collect())
    }

    /// A directory of `path` that is suitable for listing processes.
    fn process_directory(&self, path: &str) -> Option<PathBuf> {
        ["pids", "memory", "devices", "cpu"].iter().find_map(|controller| self.directory(controller, path))
    }

    /// Creates the cgroup and its parents.
    pub(crate) fn create(&self, path: &str) -> io::Result<()> {
        match self {
            Self::V2(root) => create_v2(root, path),
            Self::V1(hierarchies) => hierarchies.iter().try_for_each(|h| create_v1(h, path)),
        }
    }

    /// Delegates the cgroup to `user`, who can then create child cgroups within its limits. Does nothing on cgroup v1,
    /// which has no safe delegation.
    pub(crate) fn delegate(&self, path: &str, user: u32) -> io::Result<()> {
        let Self::V2(root) = self else { return Ok(()) };
        let directory = below(root, path);
        chown(&directory, Some(user), Some(user))?;
        for file in fs::read_to_string("/sys/kernel/cgroup/delegate")?.lines() {
            match chown(directory.join(file), Some(user), Some(user)) {
                // The file belongs to a controller that this cgroup lacks.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                changed => changed?,
            }
        }
        Ok(())
    }

    /// Moves the calling process into the cgroup.
    pub(crate) fn join(&self, path: &str) -> io::Result<()> {
        // "0" means the writing process, in any PID namespace.
        self.move_process(path, 0)
    }

    /// Moves a process of the caller's PID namespace into the cgroup.
    pub(crate) fn move_process(&self, path: &str, pid: i32) -> io::Result<()> {
        self.directories(path).iter().try_for_each(|dir| fs::write(dir.join("cgroup.procs"), pid.to_string()))
    }

    /// Like [`Cgroups::join`], for only the v1 hierarchies without a controller, such as systemd's. libcontainer skips them.
    pub(crate) fn join_named(&self, path: &str) -> io::Result<()> {
        let Self::V1(hierarchies) = self else { return Ok(()) };
        let mut named = hierarchies.iter().filter(|h| h.controllers.iter().any(|name| name.starts_with("name=")));
        named.try_for_each(|hierarchy| fs::write(below(&hierarchy.mount, path).join("cgroup.procs"), "0"))
    }

    /// Like [`Cgroups::join`]. A v2 cgroup accepts no process after systemd or Docker in the container has enabled
    /// controllers for its children. Then this joins the cgroup of the process `init`, as runc does.
    pub(crate) fn join_container(&self, path: &str, init: i32) -> io::Result<()> {
        match self.join(path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                let table = fs::read_to_string(format!("/proc/{init}/cgroup"))?;
                let own = table.lines().find_map(|line| line.strip_prefix("0::"));
                self.join(own.filter(|own| Path::new(own).starts_with(path)).ok_or(error)?)
            }
            joined => joined,
        }
    }

    /// The processes in the cgroup and its descendants.
    pub(crate) fn processes(&self, path: &str) -> BTreeSet<i32> {
        self.process_directory(path).map(|directory| nested::processes(&directory)).unwrap_or_default()
    }

    /// Kills all processes in the cgroup and its descendants, and waits up to `timeout` for them to exit.
    pub(crate) fn kill_all(&self, path: &str, timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Self::V2(root) = self
                && fs::write(below(root, path).join("cgroup.kill"), "1").is_ok()
            {
                tracing::trace!(path, "killed cgroup through cgroup.kill");
            }
            let pids = self.processes(path);
            if pids.is_empty() {
                return Ok(());
            }
            for pid in pids {
                match kill(Pid::from_raw(pid), Signal::SIGKILL) {
                    Ok(()) | Err(Errno::ESRCH) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            if Instant::now() > deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "processes are still running after SIGKILL"));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Removes the cgroup and its descendants, which must have no processes. Succeeds if it does not exist.
    pub(crate) fn remove(&self, path: &str) -> io::Result<()> {
        self.directories(path).iter().try_for_each(|dir| nested::remove(dir))
    }

    /// Denies all devices except those in `rules`. Fails if the rules restrict anything but cannot be enforced.
    pub(crate) fn limit_devices(&self, path: &str, rules: &[DeviceRule]) -> io::Result<()> {
        match self {
            Self::V2(root) => v2_devices::attach(&below(root, path), rules),
            Self::V1(_) => {
                let Some(directory) = self.directory("devices", path) else {
                    return if DeviceRule::allow_everything(rules) { Ok(()) } else { Err(no_device_controller()) };
                };
                fs::write(directory.join("devices.deny"), "a")?;
                rules.iter().try_for_each(|rule| fs::write(directory.join("devices.allow"), rule.to_string()))
            }
        }
    }
}

/// A device class a container may use. `None` numbers mean any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeviceRule {
    /// `c` or `b`.
    pub kind: char,
    pub major: Option<u32>,
    pub minor: Option<u32>,
    /// Any of `rwm`.
    pub access: String,
}

impl DeviceRule {
    /// Whether the rules allow every device.
    fn allow_everything(rules: &[Self]) -> bool {
        let whole = |rule: &&Self| rule.major.is_none() && rule.minor.is_none() && rule.access == "rwm";
        ['b', 'c'].iter().all(|kind| rules.iter().filter(whole).any(|rule| rule.kind == *kind))
    }
}

fn no_device_controller() -> io::Error {
    let text = "this machine has no devices cgroup controller, without which the container could open every disk: mount it \
                (`mount -t cgroup -o devices cgroup /sys/fs/cgroup/devices`), or boot with cgroup v2 \
                (systemd.unified_cgroup_hierarchy=1)";
    io::Error::new(io::ErrorKind::Unsupported, text)
}

impl std::fmt::Display for DeviceRule {
    /// The format of v1's `devices.allow`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let number = |n: Option<u32>| n.map_or_else(|| "*".to_owned(), |n| n.to_string());
        write!(f, "{} {}:{} {}", self.kind, number(self.major), number(self.minor), self.access)
    }
}

fn below(mount: &Path, path: &str) -> PathBuf {
    mount.join(path.trim_start_matches('/'))
}

/// The ancestors of `path` from the root down, ending with `path` itself.
fn steps(path: &str) -> impl Iterator<Item = &Path> {
    let path = Path::new(path.trim_matches('/'));
    let mut steps: Vec<&Path> = path.ancestors().filter(|p| !p.as_os_str().is_empty()).collect();
    steps.reverse();
    steps.into_iter()
}

fn create_v1(hierarchy: &Hierarchy, path: &str) -> io::Result<()> {
    for step in steps(path) {
        let directory = hierarchy.mount.join(step);
        make_directory(&directory)?;
        if hierarchy.controllers.iter().any(|c| c == "memory") {
            enable_memory_hierarchy(&directory);
        }
        if hierarchy.controllers.iter().any(|c| c == "cpuset") {
            // A new v1 cpuset is empty and accepts no processes until it has CPUs and memory nodes.
            for file in ["cpuset.cpus", "cpuset.mems"] {
                inherit_from_parent(&directory, file)?;
            }
        }
    }
    Ok(())
}

/// On old kernels, a v1 memory limit only covers descendants if `memory.use_hierarchy` is set before they exist.
fn enable_memory_hierarchy(directory: &Path) {
    let file = directory.join("memory.use_hierarchy");
    if fs::read_to_string(&file).is_ok_and(|text| text.trim() == "0")
        && let Err(error) = fs::write(&file, "1")
    {
        tracing::debug!(?directory, %error, "cannot set memory.use_hierarchy; memory limits will not cover child cgroups");
    }
}

fn inherit_from_parent(directory: &Path, file: &str) -> io::Result<()> {
    let (own, Some(parent)) = (directory.join(file), directory.parent()) else { return Ok(()) };
    if fs::read_to_string(&own)?.trim().is_empty() {
        fs::write(&own, fs::read_to_string(parent.join(file))?.trim())?;
    }
    Ok(())
}

fn create_v2(root: &Path, path: &str) -> io::Result<()> {
    namespace_root::evacuate(root)?;
    let mut parent = root.to_path_buf();
    for step in steps(path) {
        enable_controllers(&parent)?;
        parent = root.join(step);
        make_directory(&parent)?;
    }
    Ok(())
}

/// Lets the children of a v2 cgroup use every controller the cgroup itself has.
fn enable_controllers(directory: &Path) -> io::Result<()> {
    let available = fs::read_to_string(directory.join("cgroup.controllers"))?;
    let control = directory.join("cgroup.subtree_control");
    let enabled = fs::read_to_string(&control)?;
    for controller in available.split_whitespace().filter(|c| !enabled.split_whitespace().any(|e| e == *c)) {
        if let Err(error) = fs::write(&control, format!("+{controller}")) {
            tracing::warn!(?directory, controller, %error, "cannot enable cgroup controller");
        }
    }
    Ok(())
}

fn make_directory(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unified_mount_at_the_root_means_v2() {
        let table = "30 24 0:26 / /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate";
        assert!(matches!(Cgroups::from_mount_table(table.as_bytes()), Some(Cgroups::V2(_))));
    }

    #[test]
    fn hybrid_host_is_v1_and_comounted_controllers_share_directory() {
        let table = "40 24 0:30 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                     41 24 0:31 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                     42 24 0:32 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory";
        let cgroups = Cgroups::from_mount_table(table.as_bytes()).unwrap();
        assert_eq!(cgroups.directory("cpuacct", "/a/b"), Some("/sys/fs/cgroup/cpu,cpuacct/a/b".into()));
        assert_eq!(cgroups.directory("pids", "/a"), None);
        assert_eq!(cgroups.directories("/a").len(), 2);
    }

    #[test]
    fn ancestors_are_listed_top_down() {
        let all: Vec<_> = steps("/a/b/c").map(|p| p.to_str().unwrap()).collect();
        assert_eq!(all, ["a", "a/b", "a/b/c"]);
    }

    #[test]
    fn only_privileged_containers_run_without_devices_controller() {
        let table = "42 24 0:32 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory";
        let cgroups = Cgroups::from_mount_table(table.as_bytes()).unwrap();
        let refused = cgroups.limit_devices("/a", &crate::bundle::device::rules(&[], false)).unwrap_err();
        assert!(refused.to_string().contains("mount -t cgroup -o devices"), "{refused}");
        cgroups.limit_devices("/a", &crate::bundle::device::rules(&[], true)).unwrap();
    }

    #[test]
    fn formats_v1_device_rules() {
        let rule = DeviceRule { kind: 'c', major: Some(136), minor: None, access: "rwm".into() };
        assert_eq!(rule.to_string(), "c 136:* rwm");
    }
}
