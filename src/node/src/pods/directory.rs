//! Moves the pods' directories to the kubelet directory, where add-ons such as KubeVirt and Velero look for volumes.
//!
//! `pods` in the agent's directory becomes a link to `pods` in the kubelet directory. Earlier releases cannot unmount volumes
//! through that link, so `rk kill-all` moves the directories back. Another kubelet may begin to use the kubelet directory at
//! any time, so rk marks its own pods' directories.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use crate::volumes::CSI_KIND_DIR;

/// A link in the kubelet directory to the directory of the agent that uses its `pods`.
const OWNER_LINK: &str = "rk-agent";
/// A file in the directory of each of rk's pods.
pub const MARKER: &str = ".rk-pod";

/// Creates a pod's directory, if necessary.
pub(crate) fn create(pod: &Path) -> io::Result<()> {
    fs::create_dir_all(pod)?;
    if pod.join(MARKER).exists() { Ok(()) } else { fs::write(pod.join(MARKER), "") }
}

/// The directories of rk's pods in `pods`, which is a path without links.
pub fn list(pods: &Path) -> Vec<PathBuf> {
    let is_shared = pods.parent().and_then(owner).is_some();
    let all = fs::read_dir(pods).into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|pod| !is_shared || pod.join(MARKER).exists()).collect()
}

/// Undoes the move to the kubelet directory, after the volumes are unmounted. CSI volumes stay there, as in earlier
/// releases. A later call, or the next start, completes an interrupted move.
pub fn move_back(agent: &Path, kubelet: &Path) -> io::Result<()> {
    let link = agent.join("pods");
    let source = fs::read_link(&link).unwrap_or_else(|_| kubelet.join("pods"));
    let Some(kubelet) =
        source.parent().filter(|dir| owner(dir).is_some_and(|o| agent.canonicalize().is_ok_and(|a| a == o)))
    else {
        return Ok(());
    };
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&link)?;
    for pod in list(&source) {
        let target = link.join(pod.file_name().unwrap_or_default());
        move_except(&pod.join("volumes"), &target.join("volumes"), &[CSI_KIND_DIR])?;
        move_except(&pod, &target, &["volumes", "volumeDevices", MARKER])?;
        fs::remove_file(pod.join(MARKER))?;
        // It is not empty if the pod has a CSI volume.
        drop(fs::remove_dir(&pod));
    }
    fs::remove_file(kubelet.join(OWNER_LINK))
}

/// Moves the other entries of `from` into `to`, and removes `from` if it is then empty.
fn move_except(from: &Path, to: &Path, kept: &[&str]) -> io::Result<()> {
    fs::create_dir_all(to)?;
    if !from.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !kept.iter().any(|kept| name == *kept) {
            fs::rename(from.join(&name), to.join(&name))?;
        }
    }
    drop(fs::remove_dir(from));
    Ok(())
}

/// Call it only while no pod runs. Returns the reason if the directories stay where they are. A later call completes an
/// interrupted move.
pub(crate) fn move_to_kubelet_dir(agent: &Path, kubelet: &Path) -> io::Result<Option<&'static str>> {
    let (link, target) = (agent.join("pods"), kubelet.join("pods"));
    [agent, &target].into_iter().try_for_each(fs::create_dir_all)?;
    let agent = &agent.canonicalize()?;
    let former = fs::read_link(&link).ok();
    if former.as_ref() == Some(&target) {
        return claim(agent, kubelet).map(|()| None);
    }
    // rk's own link leads to another directory after a change of --kubelet-dir.
    let former_kubelet = former.as_deref().and_then(Path::parent);
    if former_kubelet.is_some_and(|dir| owner(dir).as_ref() != Some(agent)) {
        return Ok(Some("the administrator has linked them to another directory"));
    }
    let source = former.clone().unwrap_or_else(|| link.clone());
    if fs::metadata(if source.exists() { &source } else { agent })?.dev() != fs::metadata(&target)?.dev() {
        return Ok(Some("--kubelet-dir is on another file system than --data-dir"));
    }
    if owner(kubelet).as_ref() != Some(agent) && is_used_by_another(kubelet)? {
        return Ok(Some("another kubelet or rk uses --kubelet-dir, or has left pods there"));
    }
    claim(agent, kubelet)?;
    if source.exists() {
        let move_pod = |pod: &PathBuf| {
            let moved = target.join(pod.file_name().unwrap_or_default());
            create(pod)?;
            if moved.exists() { merge(pod, &moved) } else { fs::rename(pod, moved) }
        };
        match list(&source).iter().filter(|pod| pod.is_dir()).try_for_each(move_pod) {
            // It is a bind mount, so nothing was moved.
            Err(error) if matches!(error.kind(), io::ErrorKind::CrossesDevices | io::ErrorKind::ResourceBusy) => {
                fs::remove_file(kubelet.join(OWNER_LINK))?;
                return Ok(Some("--kubelet-dir is on another mount than --data-dir"));
            }
            result => result?,
        }
    }
    if former.is_none() && link.exists() && fs::remove_dir(&link).is_err() {
        move_back(agent, kubelet)?;
        return Ok(Some("their directory is a mount point, or has files that are not rk's"));
    }
    replace_link(&target, &link)?;
    former_kubelet.map_or(Ok(()), |dir| fs::remove_file(dir.join(OWNER_LINK)))?;
    Ok(None)
}

fn owner(kubelet: &Path) -> Option<PathBuf> {
    fs::read_link(kubelet.join(OWNER_LINK)).ok()
}

fn claim(agent: &Path, kubelet: &Path) -> io::Result<()> {
    if owner(kubelet).as_deref() == Some(agent) { Ok(()) } else { replace_link(agent, &kubelet.join(OWNER_LINK)) }
}

fn replace_link(target: &Path, link: &Path) -> io::Result<()> {
    let new = link.with_extension("new");
    drop(fs::remove_file(&new));
    symlink(target, &new)?;
    fs::rename(new, link)
}

/// Earlier releases keep only CSI volumes in `pods`. A kubelet has more in each pod's directory.
fn is_used_by_another(kubelet: &Path) -> io::Result<bool> {
    let is_linked = |agent: PathBuf| fs::read_link(agent.join("pods")).is_ok_and(|pods| pods == kubelet.join("pods"));
    if owner(kubelet).is_some_and(is_linked) || UnixStream::connect(kubelet.join("device-plugins/kubelet.sock")).is_ok()
    {
        return Ok(true);
    }
    for pod in fs::read_dir(kubelet.join("pods"))? {
        let Ok(mut entries) = fs::read_dir(pod?.path()) else { return Ok(true) };
        if entries.any(|entry| {
            entry.is_ok_and(|entry| !matches!(entry.file_name().to_str(), Some("volumes" | "volumeDevices")))
        }) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Moves the entries of `from` into `to`, and removes `from`.
fn merge(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        match entry.file_type()?.is_dir() && fs::symlink_metadata(&target).is_ok_and(|target| target.is_dir()) {
            true => merge(&entry.path(), &target)?,
            false => fs::rename(entry.path(), target)?,
        }
    }
    fs::remove_dir(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Host(tempfile::TempDir);

    impl Host {
        fn with(files: &[&str]) -> Self {
            let host = Self(tempfile::tempdir().unwrap());
            for file in files {
                fs::create_dir_all(host.path(file).parent().unwrap()).unwrap();
                fs::write(host.path(file), "").unwrap();
            }
            host
        }

        fn path(&self, path: &str) -> PathBuf {
            self.0.path().join(path)
        }

        fn is_moved(&self, agent: &str, kubelet: &str) -> bool {
            move_to_kubelet_dir(&self.path(agent), &self.path(kubelet)).unwrap().is_none()
        }
    }

    #[test]
    fn volumes_of_an_earlier_release_join_its_csi_volumes_and_follow_the_flag() {
        let (own, csi) =
            ("pods/u/volumes/kubernetes.io~empty-dir/v/data", "pods/u/volumes/kubernetes.io~csi/pv/vol_data.json");
        let host = Host::with(&[&format!("agent/{own}"), &format!("kubelet/{csi}")]);
        for kubelet in ["kubelet", "kubelet", "other"] {
            assert!(host.is_moved("agent", kubelet));
            for file in [own, csi] {
                assert!(host.path(kubelet).join(file).exists() && host.path("agent").join(file).exists(), "{file}");
            }
        }
        assert!(owner(&host.path("kubelet")).is_none());
    }

    #[test]
    fn a_directory_that_another_node_agent_uses_is_not_taken() {
        let host = Host::with(&["k3s/pods/u/etc-hosts", "agent/pods/u/etc-hosts"]);
        assert!(!host.is_moved("agent", "k3s") && !host.path("agent/pods").is_symlink());
        assert!(host.is_moved("second", "kubelet") && !host.is_moved("agent", "kubelet"));
        fs::create_dir_all(host.path("idle/device-plugins")).unwrap();
        let _kubelet = std::os::unix::net::UnixListener::bind(host.path("idle/device-plugins/kubelet.sock")).unwrap();
        assert!(!host.is_moved("agent", "idle"));
    }

    #[test]
    fn moving_back_restores_the_earlier_layout_and_leaves_other_pods() {
        let (own, csi) =
            ("pods/u/volumes/kubernetes.io~empty-dir/v/data", "pods/u/volumes/kubernetes.io~csi/pv/vol_data.json");
        let host = Host::with(&[&format!("agent/{own}"), "agent/pods/u/etc-hosts", &format!("kubelet/{csi}")]);
        assert!(host.is_moved("agent", "kubelet"));
        fs::create_dir_all(host.path("kubelet/pods/foreign/plugins")).unwrap();
        assert_eq!(list(&host.path("kubelet/pods")), [host.path("kubelet/pods/u")]);
        for _ in 0..2 {
            move_back(&host.path("agent"), &host.path("kubelet")).unwrap();
        }
        assert!(!host.path("agent/pods").is_symlink() && owner(&host.path("kubelet")).is_none());
        assert_eq!(list(&host.path("agent/pods")), [host.path("agent/pods/u")]);
        assert!(host.path("agent").join(own).exists() && host.path("agent/pods/u/etc-hosts").exists());
        assert!(host.path("kubelet").join(csi).exists() && host.path("kubelet/pods/foreign/plugins").exists());
    }

    #[test]
    fn the_administrators_link_stays() {
        let host = Host::with(&["disk/pods/u/etc-hosts", "agent/file"]);
        symlink(host.path("disk/pods"), host.path("agent/pods")).unwrap();
        assert!(!host.is_moved("agent", "kubelet") && host.path("disk/pods/u/etc-hosts").exists());
    }

    #[test]
    fn the_directory_is_taken_again_after_either_side_was_deleted() {
        for deleted in ["agent", "kubelet"] {
            let host = Host::with(&["agent/pods/u/etc-hosts"]);
            assert!(host.is_moved("agent", "kubelet"));
            fs::remove_dir_all(host.path(deleted)).unwrap();
            assert!(host.is_moved("agent", "kubelet") && host.path("agent/pods").is_dir());
        }
    }
}
