//! Checks for conflicts: other Kubernetes distributions, their leftovers, and ports that are in use.

use super::{CheckConfig, Depth, Finding};
use host::startup_requirements::{Protocol, port_owner};
use membership::network_settings::PodNetwork;
use std::fs;
use std::path::Path;

/// Process name, distribution, and how to disable it. The standalone kubelet comes last, because some distributions run
/// one too.
const DISTRIBUTIONS: [(&str, &str, &str); 7] = [
    ("k3s-server", "k3s", "`systemctl disable --now k3s`, then `k3s-killall.sh`"),
    ("k3s-agent", "k3s", "`systemctl disable --now k3s-agent`, then `k3s-killall.sh`"),
    ("rke2", "RKE2", "`systemctl disable --now rke2-server rke2-agent`, then `rke2-killall.sh`"),
    ("kubelite", "MicroK8s", "`snap stop --disable microk8s`"),
    ("k0s", "k0s", "`k0s stop`, then `k0s reset`"),
    ("kube-apiserver", "Kubernetes", "`kubeadm reset`, then `systemctl disable --now kubelet`"),
    ("kubelet", "a kubelet", "`kubeadm reset`, then `systemctl disable --now kubelet`"),
];

/// Interfaces of other pod networks. They conflict with rk's pod addresses or VXLAN port.
const LINKS: [&str; 4] = ["cni0", "flannel.1", "cilium_vxlan", "vxlan.calico"];

const OVERLAY_PORT: u16 = 8472;

#[derive(Debug, Clone, Default)]
pub(super) struct ConflictCheck {
    processes: Vec<String>,
    links: Vec<&'static str>,
    /// Whether volumes of another kubelet's pods exist.
    volumes: bool,
}

impl ConflictCheck {
    pub(super) fn read(depth: Depth) -> Self {
        let own = uses_cni_plugins();
        let links = LINKS.into_iter().filter(|name| !own && has_interface(name)).collect();
        let volumes = has_foreign_pods(Path::new("/var/lib/kubelet/pods"));
        Self { processes: if depth == Depth::Full { processes() } else { Vec::new() }, links, volumes }
    }

    pub(super) fn evaluate(&self) -> Vec<Finding> {
        let runs = |(process, ..): &&(&str, &str, &str)| self.processes.iter().any(|one| one == process);
        if let Some((_, name, fix)) = DISTRIBUTIONS.iter().find(runs) {
            let message =
                format!("{name} is also running on this host, and its addresses, routes and ports conflict with rk's");
            return vec![Finding::warning(message, *fix)];
        }
        let mut findings = Vec::new();
        if !self.links.is_empty() {
            let delete: Vec<_> = self.links.iter().map(|link| format!("`ip link delete {link}`")).collect();
            let message =
                format!("found network interfaces of another Kubernetes installation ({})", self.links.join(", "));
            findings.push(Finding::warning(
                message,
                format!("if that installation was removed, run {}", delete.join(", ")),
            ));
        }
        if self.volumes {
            findings.push(Finding::note("/var/lib/kubelet/pods has volumes of another kubelet; rk leaves them alone"));
        }
        findings
    }
}

fn has_foreign_pods(dir: &Path) -> bool {
    let mut pods = fs::read_dir(dir).into_iter().flatten().flatten();
    pods.any(|pod| pod.path().join(node::POD_DIRECTORY_MARKER).try_exists().is_ok_and(|is_own| !is_own))
}

/// Queries the kernel, because /sys/class/net shows the network namespace in which /sys was mounted.
fn has_interface(name: &str) -> bool {
    nix::net::if_::if_nametoindex(name).is_ok()
}

/// Whether rk's pods use CNI plugins here. If so, those interfaces and the VXLAN port belong to the plugins.
fn uses_cni_plugins() -> bool {
    fs::read_to_string("/sys/class/net/rk0/ifalias").is_ok_and(|alias| alias.trim() == net::STAND_ALIAS)
}

fn processes() -> Vec<String> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let names = all.filter_map(|entry| fs::read_to_string(entry.path().join("comm")).ok());
    names.map(|name| name.trim().to_owned()).collect()
}

pub(super) fn ports(plan: &CheckConfig) -> Vec<Finding> {
    let mut ports = Vec::new();
    if let Some(port) = plan.port {
        ports.push((port, Protocol::Tcp, PortPurpose::Api));
    }
    if plan.node {
        // A VXLAN port is held by the kernel, whether it is rk's or another network's.
        let is_theirs = plan.pods == Some(PodNetwork::Cni) || uses_cni_plugins();
        if !is_theirs && !has_interface("rk-vxlan") {
            ports.push((OVERLAY_PORT, Protocol::Udp, PortPurpose::Overlay));
        }
        ports.extend([80, 443, 10250].map(|port| (port, Protocol::Tcp, PortPurpose::Pods)));
    }
    let taken = |(port, protocol, wanted)| evaluate_port(port, wanted, &port_owner(port, protocol)?);
    ports.into_iter().filter_map(taken).collect()
}

#[derive(Debug, Clone, Copy)]
enum PortPurpose {
    Api,
    Overlay,
    Pods,
}

/// Checks a port that is in use. `owner` describes the process, such as `nginx (pid 1)`.
fn evaluate_port(port: u16, wanted: PortPurpose, owner: &str) -> Option<Finding> {
    if owner.starts_with("rk (") || owner.starts_with("rk-proxy (") {
        return None;
    }
    Some(match wanted {
        PortPurpose::Api => Finding::error(
            format!("API server port {port} is in use by {owner}"),
            "stop that process, or choose another port with --https-listen-port",
        ),
        PortPurpose::Overlay => Finding::warning(
            format!("UDP port {port}, which carries pod traffic between nodes (VXLAN), is in use by {owner}"),
            "free the port; `ip -d link show type vxlan` lists the interfaces that may use it",
        ),
        PortPurpose::Pods => {
            Finding::note(format!("port {port} is in use by {owner}, so pods cannot use it as a hostPort"))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn reports_another_distribution_with_its_fix() {
        let facts = |processes: &[&str], links: &[&'static str]| ConflictCheck {
            processes: processes.iter().map(|&one| one.to_owned()).collect(),
            links: links.to_vec(),
            volumes: false,
        };
        let found = facts(&["sshd", "kubelet", "k0s"], &["cni0"]).evaluate();
        assert!(found.len() == 1 && found[0].message.starts_with("k0s is also running"), "{found:?}");
        let left = facts(&["sshd"], &["cni0", "flannel.1"]).evaluate();
        assert!(left[0].fix.contains("`ip link delete cni0`, `ip link delete flannel.1`"), "{left:?}");
        assert!(facts(&["sshd", "rk"], &[]).evaluate().is_empty());
    }

    #[test]
    fn port_conflict_severity_depends_on_purpose_and_ignores_rk() {
        let level = |wanted, owner| evaluate_port(1, wanted, owner).map(|one| one.result);
        assert_eq!(level(PortPurpose::Api, "nginx (pid 7)"), Some(Level::Error));
        assert_eq!(level(PortPurpose::Overlay, "another process"), Some(Level::Warning));
        assert_eq!(level(PortPurpose::Pods, "nginx (pid 7)"), Some(Level::Ok));
        assert_eq!(level(PortPurpose::Api, "rk (pid 7)"), None);
    }

    #[test]
    fn own_pods_are_not_another_kubelets() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("pod")).unwrap();
        assert!(has_foreign_pods(dir.path()));
        fs::write(dir.path().join("pod").join(node::POD_DIRECTORY_MARKER), "").unwrap();
        assert!(!has_foreign_pods(dir.path()));
    }
}
