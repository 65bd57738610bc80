//! Device nodes of a container and the rules of its device cgroup.

use crate::cgroup::DeviceRule;
use crate::spec::Device;
use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{LinuxDevice, LinuxDeviceBuilder, LinuxDeviceType};
use nix::sys::stat::{major, minor};
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// A device node that exists on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    /// The path in the container.
    pub path: PathBuf,
    /// `c` or `b`.
    pub kind: char,
    pub major: u32,
    pub minor: u32,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub permissions: String,
}

/// Resolves a requested device. A directory expands to all devices in it.
pub(crate) fn inspect(device: &Device) -> io::Result<Vec<Node>> {
    let stated = &device.stated;
    let mut nodes = Vec::new();
    if let Some((kind, major, minor)) = stated.numbers {
        let (path, permissions) = (device.container_path.clone(), device.permissions.clone());
        nodes.push(Node { path, kind, major, minor, mode: 0o666, uid: 0, gid: 0, permissions });
    } else {
        let host = fs::canonicalize(&device.host_path)?;
        collect(&host, &device.container_path, &device.permissions, &mut nodes)?;
    }
    if nodes.is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a device"));
    }
    for node in &mut nodes {
        node.mode = stated.mode.unwrap_or(node.mode);
        node.uid = stated.uid.unwrap_or(node.uid);
        node.gid = stated.gid.unwrap_or(node.gid);
    }
    Ok(nodes)
}

/// All devices of the host, for privileged containers.
pub(crate) fn host_devices() -> Vec<Node> {
    let mut nodes = Vec::new();
    let Ok(entries) = fs::read_dir("/dev") else { return nodes };
    for entry in entries.flatten() {
        // The container has its own instances of these file systems and terminals.
        let own = ["pts", "shm", "fd", "mqueue", "console", "ptmx", "hugepages"];
        if own.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        if let Err(error) = collect(&entry.path(), &entry.path(), "rwm", &mut nodes) {
            tracing::debug!(path = ?entry.path(), %error, "skipping host device that cannot be inspected");
        }
    }
    nodes
}

/// Restricts devices for a pod with a user namespace. Its root is unprivileged on the host, so it only gets each
/// device's world permissions.
pub(crate) fn world_accessible(mut nodes: Vec<Node>) -> Vec<Node> {
    for node in &mut nodes {
        let may = [(0o4, 'r'), (0o2, 'w')].into_iter().filter(|(bit, _)| node.mode & bit != 0);
        node.permissions = may.map(|(_, letter)| letter).collect();
    }
    nodes.retain(|node| !node.permissions.is_empty());
    nodes
}

fn collect(host: &Path, container: &Path, permissions: &str, nodes: &mut Vec<Node>) -> io::Result<()> {
    let metadata = fs::symlink_metadata(host)?;
    let kind = metadata.file_type();
    if kind.is_dir() {
        for entry in fs::read_dir(host)?.flatten() {
            collect(&entry.path(), &container.join(entry.file_name()), permissions, nodes)?;
        }
    } else if kind.is_char_device() || kind.is_block_device() {
        nodes.push(Node {
            path: container.to_path_buf(),
            kind: if kind.is_block_device() { 'b' } else { 'c' },
            major: number(major(metadata.rdev())),
            minor: number(minor(metadata.rdev())),
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            permissions: permissions.to_owned(),
        });
    }
    Ok(())
}

/// Converts a major (12 bits) or minor (20 bits) device number.
fn number(n: u64) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

/// Whether libcontainer creates the node in every container.
pub(crate) fn is_default(node: &Node) -> bool {
    let usual = ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty"];
    usual.iter().any(|path| node.path == Path::new(path))
}

pub(super) fn nodes_to_make(nodes: &[Node]) -> Result<Vec<LinuxDevice>, OciSpecError> {
    nodes
        .iter()
        .map(|node| {
            LinuxDeviceBuilder::default()
                .path(path_via_dev(&node.path))
                .typ(if node.kind == 'b' { LinuxDeviceType::B } else { LinuxDeviceType::C })
                .major(i64::from(node.major))
                .minor(i64::from(node.minor))
                .file_mode(node.mode)
                .uid(node.uid)
                .gid(node.gid)
                .build()
        })
        .collect()
}

/// Block volumes may have any path, but libcontainer only accepts paths below `/dev`, so go through `/dev/..`.
fn path_via_dev(path: &Path) -> PathBuf {
    match path.strip_prefix("/") {
        Ok(rest) if !path.starts_with("/dev") => Path::new("/dev/..").join(rest),
        _ => path.to_owned(),
    }
}

/// Returns the allow rules of the device cgroup.
pub(crate) fn rules(nodes: &[Node], privileged: bool) -> Vec<DeviceRule> {
    let any = |kind, access: &str| DeviceRule { kind, major: None, minor: None, access: access.to_owned() };
    if privileged {
        return vec![any('c', "rwm"), any('b', "rwm")];
    }
    let one = |major, minor| DeviceRule { kind: 'c', major: Some(major), minor, access: "rwm".to_owned() };
    // Any node may be created, but only these may be opened: null, zero, full, random, urandom, tty, console, ptmx and
    // terminals.
    let mut rules = vec![any('c', "m"), any('b', "m")];
    rules.extend([3, 5, 7, 8, 9].map(|minor| one(1, Some(minor))));
    rules.extend([0, 1, 2].map(|minor| one(5, Some(minor))));
    rules.push(one(136, None));
    // `/dev/net/tun`, for VPNs. Creating a tunnel needs NET_ADMIN in the network namespace anyway.
    rules.push(one(10, Some(200)));
    rules.extend(nodes.iter().map(|node| DeviceRule {
        kind: node.kind,
        major: Some(node.major),
        minor: Some(node.minor),
        access: node.permissions.clone(),
    }));
    rules
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::DeviceOverrides;

    fn device(host: &str, container: &str) -> Device {
        let permissions = "r".to_owned();
        Device { host_path: host.into(), container_path: container.into(), permissions, ..Device::default() }
    }

    #[test]
    fn host_device_keeps_its_numbers() {
        let device = device("/dev/zero", "/dev/nought");
        let nodes = inspect(&device).unwrap();
        assert_eq!((nodes[0].kind, nodes[0].major, nodes[0].minor), ('c', 1, 5));
        assert_eq!(nodes[0].path, Path::new("/dev/nought"));
    }

    #[test]
    fn rejects_regular_file_as_device() {
        assert!(inspect(&device("/etc/passwd", "/dev/x")).is_err());
    }

    #[test]
    fn block_volume_may_have_any_path() {
        let paths =
            [("/dev/xvda", "/dev/xvda"), ("/mnt/volume1", "/dev/../mnt/volume1"), ("/device", "/dev/../device")];
        for (path, expected) in paths {
            assert_eq!(path_via_dev(Path::new(path)), Path::new(expected));
        }
    }

    #[test]
    fn allows_tun_device() {
        let tunnel = |rule: &DeviceRule| {
            (rule.kind, rule.major, rule.minor, rule.access.as_str()) == ('c', Some(10), Some(200), "rwm")
        };
        assert!(rules(&[], false).iter().any(tunnel));
    }

    /// An image or volume may contain its own node for a disk, owned by the pod's root.
    #[test]
    fn privileged_user_namespace_pod_gets_no_disks() {
        let node = |kind, major, minor, mode| Node {
            path: "/dev/x".into(),
            kind,
            major,
            minor,
            mode,
            uid: 0,
            gid: 0,
            permissions: "rwm".into(),
        };
        let open = world_accessible(vec![node('b', 8, 0, 0o660), node('c', 10, 229, 0o666), node('c', 1, 11, 0o644)]);
        let seen: Vec<_> = open.iter().map(|node| (node.minor, node.permissions.as_str())).collect();
        assert_eq!(seen, [(229, "rw"), (11, "r")]);
        assert!(rules(&open, false).iter().all(|rule| rule.kind == 'c' || rule.access == "m"));
    }

    #[test]
    fn explicit_device_attributes_override_the_hosts() {
        let mut stated = device("/dev/zero", "/dev/nought");
        stated.stated = DeviceOverrides { mode: Some(0o600), gid: Some(44), ..DeviceOverrides::default() };
        let node = inspect(&stated).unwrap().remove(0);
        assert_eq!((node.minor, node.mode, node.gid), (5, 0o600, 44));
        let mut absent = device("/dev/no-such-device", "/dev/x");
        absent.stated.numbers = Some(('b', 7, 9));
        let node = inspect(&absent).unwrap().remove(0);
        assert_eq!((node.kind, node.major, node.minor, node.mode), ('b', 7, 9, 0o666));
    }
}
