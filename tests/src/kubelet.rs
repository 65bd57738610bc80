//! A node with upstream's kubelet, containerd and runc, configured as k3s configures them.

use crate::cluster::{Cluster, START};
use crate::host::Host;
use crate::need::Need;
use crate::process::{Background, check};
use nix::sys::signal::Signal;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The requirements of [`KubeletNode`], besides those of a cluster.
pub const NEEDS: &[Need] =
    &[Need::Program("kubelet"), Need::Program("containerd"), Need::Program("runc"), Need::Program("unshare")];
pub const NAME: &str = "upstream";
/// The image of pod sandboxes, which the archive must contain.
pub const PAUSE_IMAGE: &str = "rk.local/pause:test";

/// Drop it before the cluster. All its processes are in one PID namespace, and end with it.
#[derive(Debug)]
pub struct KubeletNode {
    process: Background,
    directory: PathBuf,
    cgroup: String,
}

impl KubeletNode {
    /// Starts the node on a new host with the images of a docker-archive, and waits until it is Ready.
    pub fn join(cluster: &mut Cluster, images: &[u8]) -> Self {
        let directory = cluster.server.folder.with_file_name(NAME);
        let kubeconfig = fs::read_to_string(cluster.server.kubeconfig()).expect("read the kubeconfig");
        let kubeconfig = kubeconfig.replace("https://127.0.0.1:6443", &cluster.server.url());

        let node = Self::start(&cluster.client_host(), directory, &kubeconfig, images, &[]);
        cluster.node_ready(NAME);
        node
    }

    /// Starts the node with its files in the new `directory`, and waits until it has registered with any API server.
    pub fn start(host: &Host, directory: PathBuf, kubeconfig: &str, images: &[u8], kubelet_flags: &[&str]) -> Self {
        fs::create_dir(&directory).expect("create the node's directory");
        fs::write(directory.join("kubeconfig"), kubeconfig).expect("write the kubeconfig");
        fs::write(directory.join("images.tar"), images).expect("write the images");
        let cgroup = format!("rk-test-kubelet-{}", std::process::id());
        let mut command = host.command("unshare");
        command.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "sh"]);
        command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/kubelet.sh"));
        command.args([NAME, &host.address, &cgroup, PAUSE_IMAGE]).args(kubelet_flags).current_dir(&directory);
        let mut node = Self { process: Background::start(command, &directory.join("log")), directory, cgroup };
        crate::until("the kubelet starts", START * 2, || {
            assert!(node.process.ended().is_none(), "the node has ended");
            node.process.log().contains("Successfully registered node").then_some(()).ok_or("it has not registered")
        });
        node
    }

    /// The process whose only child is the parent of the kubelet, containerd and the shims.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The equivalent of `/var/log/pods`.
    pub fn pod_logs(&self) -> PathBuf {
        self.directory.join("logs/pods")
    }
}

impl Drop for KubeletNode {
    fn drop(&mut self) {
        self.process.end(Signal::SIGKILL);
        let mut remove = Command::new("sh");
        // The pattern covers cgroup v1, and the plain path cgroup v2.
        let script = r#"cd /sys/fs/cgroup; for top in */"$0" "$0"; do [ ! -d "$top" ] || find "$top" -depth -type d -exec rmdir {} + || exit; done"#;
        remove.args(["-c", script, &self.cgroup]);
        // The processes end shortly after their namespace's first process.
        crate::until("the node's cgroups are removed", START, || check(&mut remove, None));
    }
}
