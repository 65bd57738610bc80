//! Who else is here: other Kubernetes distributions, what they left, and programs on ports that rk or pods want.

use super::{Depth, Finding, Plan};
use host::preflight::{Protocol, owner};
use membership::network::PodNetwork;
use std::fs;
use std::path::Path;

/// Processes by the names that the kernel has, whose they are, and how they end for good. A kubelet of its own comes last,
/// for some of the others have one.
const DISTRIBUTIONS: [(&str, &str, &str); 7] = [
    ("k3s-server", "k3s", "`systemctl disable --now k3s`, then `k3s-killall.sh`"),
    ("k3s-agent", "k3s", "`systemctl disable --now k3s-agent`, then `k3s-killall.sh`"),
    ("rke2", "RKE2", "`systemctl disable --now rke2-server rke2-agent`, then `rke2-killall.sh`"),
    ("kubelite", "MicroK8s", "`snap stop --disable microk8s`"),
    ("k0s", "k0s", "`k0s stop`, then `k0s reset`"),
    ("kube-apiserver", "Kubernetes", "`kubeadm reset`, then `systemctl disable --now kubelet`"),
    ("kubelet", "a kubelet", "`kubeadm reset`, then `systemctl disable --now kubelet`"),
];

/// Links that other pod networks leave, with the addresses that rk's pods get, or on the port of rk's overlay.
const LINKS: [&str; 4] = ["cni0", "flannel.1", "cilium_vxlan", "vxlan.calico"];

const OVERLAY_PORT: u16 = 8472;

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    processes: Vec<String>,
    links: Vec<&'static str>,
    /// Volumes of another kubelet's pods.
    volumes: bool,
}

impl Facts {
    pub(super) fn read(depth: Depth) -> Self {
        let links = Path::new("/sys/class/net");
        let own = is_among_plugins();
        let links = LINKS.into_iter().filter(|name| !own && links.join(name).exists()).collect();
        let volumes = fs::read_dir("/var/lib/kubelet/pods").is_ok_and(|mut pods| pods.next().is_some());
        Self { processes: if depth == Depth::Full { processes() } else { Vec::new() }, links, volumes }
    }

    pub(super) fn judge(&self) -> Vec<Finding> {
        let runs = |(process, ..): &&(&str, &str, &str)| self.processes.iter().any(|one| one == process);
        if let Some((_, name, fix)) = DISTRIBUTIONS.iter().find(runs) {
            let message = format!("{name} runs here, too: the two take each other's addresses, routes and ports");
            return vec![Finding::warning(message, *fix)];
        }
        let mut findings = Vec::new();
        if !self.links.is_empty() {
            let delete: Vec<_> = self.links.iter().map(|link| format!("`ip link delete {link}`")).collect();
            let message = format!("the network of another Kubernetes is here ({})", self.links.join(", "));
            findings.push(Finding::warning(message, format!("if that is gone: {}", delete.join(", "))));
        }
        if self.volumes {
            findings.push(Finding::note("/var/lib/kubelet/pods has volumes of another kubelet; rk leaves them alone"));
        }
        findings
    }
}

/// Whether CNI plugins connect rk's own pods here: then such links, and the overlay's port, are theirs.
fn is_among_plugins() -> bool {
    fs::read_to_string("/sys/class/net/rk0/ifalias").is_ok_and(|alias| alias.trim() == net::STAND_ALIAS)
}

fn processes() -> Vec<String> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    let names = all.filter_map(|entry| fs::read_to_string(entry.path().join("comm")).ok());
    names.map(|name| name.trim().to_owned()).collect()
}

pub(super) fn ports(plan: &Plan) -> Vec<Finding> {
    let mut ports = Vec::new();
    if let Some(port) = plan.port {
        ports.push((port, Protocol::Tcp, Use::Api));
    }
    if plan.node {
        // The overlay's own port is the kernel's, as rk's is.
        let is_theirs = plan.pods == Some(PodNetwork::Cni) || is_among_plugins();
        if !is_theirs && !Path::new("/sys/class/net/rk-vxlan").exists() {
            ports.push((OVERLAY_PORT, Protocol::Udp, Use::Overlay));
        }
        ports.extend([80, 443, 10250].map(|port| (port, Protocol::Tcp, Use::Pods)));
    }
    let taken = |(port, protocol, wanted)| judge_port(port, wanted, &owner(port, protocol)?);
    ports.into_iter().filter_map(taken).collect()
}

#[derive(Debug, Clone, Copy)]
enum Use {
    Api,
    Overlay,
    Pods,
}

/// `owner`: `nginx (pid 1)`
fn judge_port(port: u16, wanted: Use, owner: &str) -> Option<Finding> {
    if owner.starts_with("rk (") {
        return None;
    }
    Some(match wanted {
        Use::Api => Finding::error(
            format!("port {port}, on which the API is to listen, is in use by {owner}"),
            "stop it, or choose another port with --https-listen-port",
        ),
        Use::Overlay => Finding::warning(
            format!("UDP port {port}, by which nodes reach each other's pods, is in use by {owner}"),
            "stop it; `ip -d link show type vxlan` shows networks that have it",
        ),
        Use::Pods => Finding::note(format!("port {port} is in use by {owner}: no pod's hostPort gets it")),
    })
}

#[cfg(test)]
mod tests {
    use super::super::Level;
    use super::*;

    #[test]
    fn another_kubernetes_is_named_with_its_own_way_out() {
        let facts = |processes: &[&str], links: &[&'static str]| Facts {
            processes: processes.iter().map(|&one| one.to_owned()).collect(),
            links: links.to_vec(),
            volumes: false,
        };
        let found = facts(&["sshd", "kubelet", "k0s"], &["cni0"]).judge();
        assert!(found.len() == 1 && found[0].message.starts_with("k0s runs here"), "{found:?}");
        let left = facts(&["sshd"], &["cni0", "flannel.1"]).judge();
        assert!(left[0].fix.contains("`ip link delete cni0`, `ip link delete flannel.1`"), "{left:?}");
        assert!(facts(&["sshd", "rk"], &[]).judge().is_empty());
    }

    #[test]
    fn a_taken_port_counts_by_its_use_and_never_against_rk_itself() {
        let level = |wanted, owner| judge_port(1, wanted, owner).map(|one| one.result);
        assert_eq!(level(Use::Api, "nginx (pid 7)"), Some(Level::Error));
        assert_eq!(level(Use::Overlay, "another process"), Some(Level::Warning));
        assert_eq!(level(Use::Pods, "nginx (pid 7)"), Some(Level::Ok));
        assert_eq!(level(Use::Api, "rk (pid 7)"), None);
    }
}
