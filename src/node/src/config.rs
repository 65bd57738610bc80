//! What a node is told at its start.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use client::Scope;
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use net::cni::Cni;
use runtime::spec::LogLimits;
use rustls::SupportedCipherSuite;

use crate::devices::topology::TopologyPolicy;
use crate::network::trial::Mark;

/// Static settings of one node. `Default` gives rk's own names and paths; `name` and `ip` must be filled in.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub name: String,
    /// The address other nodes and the API server know this node by.
    pub ip: IpAddr,
    pub external_ip: Option<IpAddr>,
    /// Of the other address family.
    pub second_external_ip: Option<IpAddr>,
    /// `None`: the kernel's host name.
    pub hostname: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Put on the node when it registers for the first time.
    pub taints: Vec<Taint>,
    pub cluster_domain: String,
    /// Of the cluster's first address family.
    pub cluster_dns: Vec<IpAddr>,
    /// By this address pods reach the DNS servers of other nodes when this node's does not answer. No Service has it.
    pub dns_elsewhere: Option<IpAddr>,
    /// IPv6 is the cluster's first address family, and perhaps its only one.
    pub ipv6_first: bool,
    /// Which pods the node's informer sees. A server that watches all pods anyway shares that informer with
    /// [`Scope::all`]; `None`: this node's only.
    pub pods: Option<Scope>,
    /// A folder whose files are pods of this node, or one such file.
    pub static_pods: Option<PathBuf>,
    /// Volumes and other state of pods (`/var/lib/rk/agent`).
    pub root: PathBuf,
    /// The CRI-format logs (`/var/log/pods`), and links to them by container (`/var/log/containers`).
    pub pod_logs: PathBuf,
    pub container_logs: PathBuf,
    pub log_limits: LogLimits,
    /// Absolute path in the cgroup hierarchies; must be the runtime's.
    pub cgroup_parent: String,
    /// Where plugins look for the kubelet's sockets, `device-plugins` and `pod-resources`, and leave their own, in
    /// `plugins_registry`; storage drivers mount volumes below it.
    pub kubelet_root: PathBuf,
    /// Where vendors describe devices (CDI); of two descriptions the later folder's counts.
    pub cdi_folders: Vec<PathBuf>,
    /// Where NVIDIA's GPUs are looked for, and how they are shared.
    pub gpus: gpu::Settings,
    /// Whether the devices of a container have to be near to each other.
    pub topology: TopologyPolicy,
    /// Seccomp profiles of type Localhost are below this.
    pub seccomp_root: PathBuf,
    pub max_pods: u32,
    /// Held back from pods: `cpu`, `ephemeral-storage`, `memory` (an eighth unless given, 512 MiB at most) and `pid` (a tenth
    /// unless given).
    pub reserved: BTreeMap<String, Quantity>,
    /// Sysctls pods may set beyond the safe ones; `*` at the end matches a prefix.
    pub allowed_sysctls: Vec<String>,
    pub parallel_pulls: usize,
    pub image_verification: ImageVerification,
    /// Processes and threads that a pod may have at a time; 0: as many as there are for all pods.
    pub pod_pids_limit: u32,
    /// The host's resolver configuration.
    pub resolv_conf: PathBuf,
    /// The port told in `status.daemonEndpoints`; the API is reached through the agent's tunnel whatever it says.
    pub kubelet_port: u16,
    /// What callers of that port may choose from; without one of a TLS version, that is off.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// `v1.37.0+rk1` and the like, as `kubectl get nodes` shows it.
    pub version: String,
    /// `node.kubernetes.io/instance-type`.
    pub instance_type: String,
    pub provider_id: Option<String>,
    /// A cloud's own controller looks after the node: pods wait for it, and the addresses that it writes stay.
    pub cloud: bool,
    /// The certificate by which the node calls servers, PEM; `None`: it needs none.
    pub client_certificate: Option<PathBuf>,
    pub timing: Timing,
    pub eviction: Eviction,
    pub image_gc: ImageGc,
    /// Whether the node remembers what it and its pods used.
    pub history: bool,
    /// Makes what pods get of networks that are not rk's own; `None`: they get nothing of these.
    pub cni: Option<Cni>,
    /// Others make the cluster's network, and its configuration lies in this folder; `None`: rk makes it.
    pub network_folder: Option<PathBuf>,
    /// Why this machine cannot run containers, if the node starts in spite of that: it is never ready then.
    pub unfit: Option<String>,
    /// Where it is kept that pods can run here; `None`: every start tries that.
    pub mark: Option<Mark>,
    /// Names the program of this machine that listens on a TCP port.
    pub port_owner: fn(u16) -> Option<String>,
}

/// Of which images that are here a pod has to show that it could pull them; upstream's
/// `imagePullCredentialsVerificationPolicy`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ImageVerification {
    Never,
    /// Of those that a pod's pull has brought.
    #[default]
    NotPreloaded,
    /// The same, and of preloaded ones whose repositories are not listed; `/*` at the end stands for all below.
    NotListed(Vec<String>),
    Always,
}

/// How often things happen that do not follow from an event.
#[derive(Clone, Debug)]
pub struct Timing {
    pub lease_duration: Duration,
    pub lease_renewal: Duration,
    /// The status is written on change, and after this long without one.
    pub status_refresh: Duration,
    /// Pressure and disk usage are looked at this often.
    pub pressure_check: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            lease_duration: Duration::from_secs(40),
            lease_renewal: Duration::from_secs(10),
            status_refresh: Duration::from_secs(300),
            pressure_check: Duration::from_secs(10),
        }
    }
}

/// When pods are evicted to save the machine.
#[derive(Clone, Debug)]
pub struct Eviction {
    /// Bytes that must stay available.
    pub memory_available: u64,
    /// Parts in a hundred of the file system, for pods' data and for images.
    pub nodefs_available_percent: u8,
    pub imagefs_available_percent: u8,
    pub inodes_free_percent: u8,
    /// Pressure is told for this long after it was last seen.
    pub settle: Duration,
}

impl Default for Eviction {
    fn default() -> Self {
        Self {
            memory_available: 100 << 20,
            // As k3s has them: small disks are often fuller than what upstream's 10 and 15 allow for.
            nodefs_available_percent: 5,
            imagefs_available_percent: 5,
            inodes_free_percent: 5,
            settle: Duration::from_secs(300),
        }
    }
}

/// When unused images are removed.
#[derive(Clone, Debug)]
pub struct ImageGc {
    /// Parts in a hundred of the file system in use that start it.
    pub high_percent: u8,
    /// Parts in a hundred that are in use when it ends.
    pub low_percent: u8,
    /// An image that came later stays.
    pub minimum_age: Duration,
}

impl Default for ImageGc {
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 80, minimum_age: Duration::from_secs(120) }
    }
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            name: String::new(),
            ip: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            external_ip: None,
            second_external_ip: None,
            hostname: None,
            labels: BTreeMap::new(),
            taints: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            cluster_dns: vec![Ipv4Addr::new(10, 43, 0, 10).into()],
            dns_elsewhere: None,
            ipv6_first: false,
            pods: None,
            static_pods: None,
            root: PathBuf::from("/var/lib/rk/agent"),
            pod_logs: PathBuf::from("/var/log/pods"),
            container_logs: PathBuf::from("/var/log/containers"),
            log_limits: LogLimits::default(),
            cgroup_parent: "/rk".to_owned(),
            kubelet_root: PathBuf::from("/var/lib/kubelet"),
            gpus: gpu::Settings::default(),
            cdi_folders: vec![PathBuf::from("/etc/cdi"), PathBuf::from("/var/run/cdi")],
            topology: TopologyPolicy::None,
            seccomp_root: PathBuf::from("/var/lib/rk/agent/seccomp"),
            max_pods: 110,
            reserved: BTreeMap::new(),
            allowed_sysctls: Vec::new(),
            parallel_pulls: 3,
            image_verification: ImageVerification::default(),
            // As OpenShift has it: more than programs need, less than what a fork bomb takes a machine down with.
            pod_pids_limit: 4096,
            resolv_conf: PathBuf::from("/etc/resolv.conf"),
            kubelet_port: 10250,
            cipher_suites: rustls::crypto::ring::DEFAULT_CIPHER_SUITES.to_vec(),
            version: concat!("v1.37.0+rk", env!("CARGO_PKG_VERSION")).to_owned(),
            instance_type: "rk".to_owned(),
            provider_id: None,
            cloud: false,
            client_certificate: None,
            timing: Timing::default(),
            eviction: Eviction::default(),
            image_gc: ImageGc::default(),
            history: true,
            cni: None,
            network_folder: None,
            unfit: None,
            mark: None,
            port_owner: |_| None,
        }
    }
}

impl NodeConfig {
    pub(crate) fn external_ips(&self) -> impl Iterator<Item = IpAddr> {
        [self.external_ip, self.second_external_ip].into_iter().flatten()
    }

    pub fn pods_root(&self) -> PathBuf {
        self.root.join("pods")
    }

    pub fn pod_root(&self, uid: &str) -> PathBuf {
        self.pods_root().join(uid)
    }
}
