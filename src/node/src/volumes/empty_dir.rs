//! emptyDir volumes, backed by the node's disk, memory or huge pages.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use nix::mount::{MsFlags, mount};

use super::volume_plugins::VolumeTarget;
use super::{MountedVolume, UsageSource, VolumeError, create_dir, fs_group, io_error, mountinfo};
use crate::spec::downward_api::Allocatable;
use crate::spec::{quantities, resources};

const HUGE_PAGES_PREFIX: &str = "hugepages-";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EmptyDirError {
    #[error("unknown storage medium {0:?}")]
    Medium(String),
    #[error("medium {0} requires a container that requests huge pages of that size")]
    NotRequested(String),
    #[error(
        "medium {0} cannot be used if containers request several sizes of huge pages: specify the size, as in \
         HugePages-2Mi"
    )]
    SeveralSizes(String),
}

pub(super) fn set_up(
    pod: &Pod,
    source: &EmptyDirVolumeSource,
    target: &VolumeTarget,
    allocatable: &Allocatable,
) -> Result<MountedVolume, VolumeError> {
    let path = target.dir("empty-dir");
    let medium = source.medium.as_deref().unwrap_or_default();
    if medium.is_empty() {
        create_dir_atomically(&path, target).map_err(io_error(&path))?;
        return Ok(MountedVolume { usage_source: UsageSource::FileWalk, ..MountedVolume::at(path) });
    }
    create_dir(&path, 0o777).map_err(io_error(&path))?;
    if medium == "Memory" {
        mountinfo::mount_tmpfs(&path, tmpfs_size(pod, source, allocatable)).map_err(io_error(&path))?;
    } else {
        huge_pages(&path, page_size(pod, medium)?)?;
    }
    // Do not reset a mode that running containers have changed.
    if let Some(group) = target.group {
        fs_group::set_ownership(&path, group.id, true).map_err(io_error(&path))?;
    }
    Ok(MountedVolume { usage_source: UsageSource::FileSystem, ..MountedVolume::at(path) })
}

/// Creates the directory atomically with its mode and group. After that its mode is left to the containers, even after
/// a reboot.
fn create_dir_atomically(path: &Path, target: &VolumeTarget) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    // No volume name starts with a dot.
    let new = path.with_file_name(format!(".{}.new", target.name));
    fs::create_dir_all(&new)?;
    // Set the mode even if the directory exists, because a previous process may have crashed before this step.
    fs::set_permissions(&new, Permissions::from_mode(0o777))?;
    if let Some(group) = target.group {
        fs_group::set_ownership(&new, group.id, true)?;
    }
    fs::rename(&new, path)
}

/// The tmpfs size: the smallest of `sizeLimit`, the pod's memory limit and the node's allocatable memory.
fn tmpfs_size(pod: &Pod, source: &EmptyDirVolumeSource, allocatable: &Allocatable) -> Option<u64> {
    let own = source.size_limit.as_ref().and_then(quantities::whole);
    let node = allocatable.0.get("memory").and_then(quantities::whole);
    let limits = [own, resources::pod(pod).memory_limit, node];
    limits.into_iter().flatten().filter_map(|limit| u64::try_from(limit).ok()).filter(|limit| *limit > 0).min()
}

fn huge_pages(path: &Path, page: i64) -> Result<(), VolumeError> {
    if mountinfo::is_mounted(path) {
        return Ok(());
    }
    let options = format!("mode=0777,pagesize={page}");
    let mounted = mount(Some("nodev"), path, Some("hugetlbfs"), MsFlags::empty(), Some(options.as_str()));
    mounted.map_err(|errno| io_error(path)(errno.into()))
}

/// The huge page size in bytes, from the medium or else from the containers' requests.
fn page_size(pod: &Pod, medium: &str) -> Result<i64, EmptyDirError> {
    let named = medium.strip_prefix("HugePages").ok_or_else(|| EmptyDirError::Medium(medium.to_owned()))?;
    let requested = requested(pod);
    if named.is_empty() {
        let mut sizes = requested.into_iter();
        return match (sizes.next(), sizes.next()) {
            (Some(size), None) => Ok(size),
            (None, _) => Err(EmptyDirError::NotRequested(medium.to_owned())),
            _ => Err(EmptyDirError::SeveralSizes(medium.to_owned())),
        };
    }
    let size = named.strip_prefix('-').and_then(bytes).ok_or_else(|| EmptyDirError::Medium(medium.to_owned()))?;
    if requested.contains(&size) { Ok(size) } else { Err(EmptyDirError::NotRequested(medium.to_owned())) }
}

/// The huge page sizes that the pod requests.
fn requested(pod: &Pod) -> BTreeSet<i64> {
    let Some(spec) = &pod.spec else { return BTreeSet::new() };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let all = containers.map(|container| container.resources.as_ref()).chain([spec.resources.as_ref()]).flatten();
    let lists = all.flat_map(|resources| [&resources.requests, &resources.limits]).flatten();
    lists.flat_map(|list| list.keys()).filter_map(|name| bytes(name.strip_prefix(HUGE_PAGES_PREFIX)?)).collect()
}

fn bytes(text: &str) -> Option<i64> {
    text.parse::<objects::quantity::Quantity>().ok().map(objects::quantity::Quantity::value).filter(|size| *size > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::os::unix::fs::MetadataExt;

    fn pod(limits: serde_json::Value) -> Pod {
        serde_json::from_value(json!({"spec": {"containers": [{"name": "c", "resources": {"limits": limits}}]}}))
            .unwrap()
    }

    #[test]
    fn mode_set_by_a_container_survives_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let own = std::fs::metadata(root.path()).unwrap().gid();
        let mut pod = pod(json!({}));
        pod.spec.as_mut().unwrap().security_context = serde_json::from_value(json!({"fsGroup": own})).unwrap();
        let ready = |runs| {
            let target = VolumeTarget::new(&pod, "data".parse().unwrap(), root.path(), runs);
            set_up(&pod, &EmptyDirVolumeSource::default(), &target, &Allocatable::default()).unwrap().path
        };
        let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o7777;
        // Simulate that rk was killed between two steps.
        fs::create_dir_all(root.path().join("volumes/kubernetes.io~empty-dir/.data.new")).unwrap();
        let path = ready(false);
        assert_eq!(mode(&path), 0o2777);
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(mode(&ready(true)), 0o700, "rk has started again");
        assert_eq!(mode(&ready(false)), 0o700, "the machine has");
    }

    #[test]
    fn memory_size_is_capped_by_volume_pod_and_node() {
        let node = Allocatable([("memory".to_owned(), quantities::bytes(1 << 30))].into());
        let size = |pod: &Pod, own: Option<&str>| {
            let source = json!({"medium": "Memory", "sizeLimit": own});
            tmpfs_size(pod, &serde_json::from_value(source).unwrap(), &node).unwrap() >> 20
        };
        let (small, free) = (pod(json!({"memory": "64Mi"})), pod(json!({})));
        assert_eq!((size(&small, Some("16Mi")), size(&small, Some("1Gi")), size(&small, None)), (16, 64, 64));
        assert_eq!((size(&free, None), size(&free, Some("0"))), (1024, 1024));
    }

    #[test]
    fn huge_page_size_comes_from_medium_or_requests() {
        let one = pod(json!({"hugepages-2Mi": "4Mi"}));
        let two = pod(json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"}));
        assert_eq!(page_size(&one, "HugePages"), Ok(2 << 20));
        assert_eq!(page_size(&two, "HugePages-1Gi"), Ok(1 << 30));
        assert_eq!(page_size(&two, "HugePages"), Err(EmptyDirError::SeveralSizes("HugePages".into())));
        assert_eq!(page_size(&one, "HugePages-1Gi"), Err(EmptyDirError::NotRequested("HugePages-1Gi".into())));
        assert!(matches!(page_size(&one, "Paper"), Err(EmptyDirError::Medium(_))));
    }
}
