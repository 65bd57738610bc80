//! The node agent's configuration.

pub(crate) mod eviction_thresholds;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use client::Scope;
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use net::cni::Cni;
use objects::nodes::uplink::{METERED_LEASE_DURATION, METERED_LEASE_RENEWAL, Uplink};
use runtime::spec::LogLimits;
use rustls::SupportedCipherSuite;

use crate::devices::topology::TopologyPolicy;
use crate::network::self_test::SelfTestMarker;

/// Static settings of one node. `Default` gives rk's own names and paths; `name` and `ip` must be filled in.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    pub name: String,
    /// The address other nodes and the API server know this node by.
    pub ip: IpAddr,
    pub external_ip: Option<IpAddr>,
    /// The external IP of the secondary address family.
    pub second_external_ip: Option<IpAddr>,
    /// `None`: the kernel's host name.
    pub hostname: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// Applied when the node registers for the first time.
    pub taints: Vec<Taint>,
    pub cluster_domain: String,
    /// The cluster DNS addresses in the primary address family.
    pub cluster_dns: Vec<IpAddr>,
    /// The address at which pods reach the DNS servers of other nodes when this node's server does not respond. It is
    /// never assigned to a Service.
    pub dns_elsewhere: Option<IpAddr>,
    /// IPv6 is the cluster's primary or only address family.
    pub ipv6_first: bool,
    /// The scope of the node's pod informer. `None`: only the pods that are bound to this node.
    pub pods: Option<Scope>,
    /// A directory of static pod manifests, or a single manifest file.
    pub static_pods: Option<PathBuf>,
    /// Volumes and other state of pods (`/var/lib/rk/agent`).
    pub root: PathBuf,
    /// The CRI-format logs (`/var/log/pods`), and links to them by container (`/var/log/containers`).
    pub pod_logs: PathBuf,
    pub container_logs: PathBuf,
    pub log_limits: LogLimits,
    /// The parent of the cgroup `kubepods`: an absolute path in the cgroup hierarchies, or empty for their root.
    pub cgroup_parent: String,
    /// The kubelet's root directory. Plugins find the kubelet's sockets in `device-plugins` and `pod-resources`, and
    /// create their own in `plugins_registry`. CSI drivers mount volumes below it.
    pub kubelet_root: PathBuf,
    /// Directories of CDI spec files. Later directories take precedence.
    pub cdi_folders: Vec<PathBuf>,
    /// Discovery and sharing settings for NVIDIA GPUs.
    pub gpus: gpu::Settings,
    /// The topology manager policy: whether a container's devices must be NUMA-aligned.
    pub topology: TopologyPolicy,
    /// The directory of seccomp profiles of type Localhost.
    pub seccomp_root: PathBuf,
    pub max_pods: u32,
    /// Resources reserved for the system: `cpu`, `ephemeral-storage`, `memory` (default: an eighth, at most 512 MiB)
    /// and `pid` (default: a tenth).
    pub reserved: BTreeMap<String, Quantity>,
    /// Sysctls pods may set beyond the safe ones; `*` at the end matches a prefix.
    pub allowed_sysctls: Vec<String>,
    pub parallel_pulls: usize,
    pub image_verification: ImageVerification,
    /// The maximum number of processes and threads per pod. With 0, only the limit for all pods applies.
    pub pod_pids_limit: u32,
    /// The host's resolver configuration.
    pub resolv_conf: PathBuf,
    /// The port reported in `status.daemonEndpoints`. Servers reach the kubelet API through the agent's tunnel
    /// regardless.
    pub kubelet_port: u16,
    /// The cipher suites of the kubelet port. A TLS version without any suite is disabled.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// `v1.37.0+rk1` and the like, as `kubectl get nodes` shows it.
    pub version: String,
    /// `node.kubernetes.io/instance-type`.
    pub instance_type: String,
    pub provider_id: Option<String>,
    /// An external cloud controller manager initializes the node: pods wait for it, and the addresses that it writes
    /// are preserved.
    pub cloud: bool,
    /// The node's client certificate file in PEM format, if it needs one.
    pub client_certificate: Option<PathBuf>,
    pub timing: Timing,
    pub eviction: Eviction,
    pub image_gc: ImageGc,
    /// Whether the node records the resource usage history of itself and its pods.
    pub history: bool,
    /// Runs CNI plugins to attach pods to networks that rk does not provide. `None` disables such networks.
    pub cni: Option<Cni>,
    /// The configuration directory of an external CNI plugin that provides the cluster network. `None`: rk provides the
    /// network.
    pub network_folder: Option<PathBuf>,
    /// Why this host cannot run containers, if the node is started anyway. The node then never becomes ready.
    pub unfit: Option<String>,
    /// Where a successful runtime self-test is recorded. `None`: the self-test runs at every start.
    pub mark: Option<SelfTestMarker>,
    /// Returns the name of the host process that listens on a TCP port.
    pub port_owner: fn(u16) -> Option<String>,
}

/// For which locally present images a pod must prove that it could pull them. This is upstream's
/// `imagePullCredentialsVerificationPolicy`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ImageVerification {
    Never,
    /// Verify images that were pulled for a pod.
    #[default]
    NotPreloaded,
    /// Also verify preloaded images whose repository is not listed. A trailing `/*` matches all repositories below the
    /// prefix.
    NotListed(Vec<String>),
    Always,
}

/// The intervals of periodic tasks.
#[derive(Clone, Debug)]
pub struct Timing {
    pub lease_duration: Duration,
    pub lease_renewal: Duration,
    /// The status is written when it changes, and at this interval otherwise.
    pub status_refresh: Duration,
    /// The interval between checks of node pressure and disk usage.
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

impl Timing {
    /// The default intervals for the kind of link.
    #[doc(hidden)]
    pub fn over(uplink: Uplink) -> Self {
        match uplink {
            Uplink::Unmetered => Self::default(),
            Uplink::Metered => Self {
                lease_duration: METERED_LEASE_DURATION,
                lease_renewal: METERED_LEASE_RENEWAL,
                status_refresh: Duration::from_secs(3600),
                ..Self::default()
            },
        }
    }
}

/// Thresholds for node-pressure eviction.
#[derive(Clone, Debug)]
pub struct Eviction {
    /// Bytes that must stay available.
    pub memory_available: u64,
    /// Percentages of the file systems for pod data and for images that must stay available.
    pub nodefs_available_percent: u8,
    pub imagefs_available_percent: u8,
    pub inodes_free_percent: u8,
    /// How long a pressure condition stays true after the pressure was last observed.
    pub settle: Duration,
}

impl Default for Eviction {
    fn default() -> Self {
        Self {
            memory_available: 100 << 20,
            // The defaults of k3s: small disks are often fuller than upstream's 10 % and 15 % allow.
            nodefs_available_percent: 5,
            imagefs_available_percent: 5,
            inodes_free_percent: 5,
            settle: Duration::from_secs(300),
        }
    }
}

/// Thresholds for image garbage collection.
#[derive(Clone, Debug)]
pub struct ImageGc {
    /// The disk usage in percent at which garbage collection starts.
    pub high_percent: u8,
    /// The disk usage in percent at which garbage collection stops.
    pub low_percent: u8,
    /// Images newer than this are not removed.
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
            // OpenShift's default: enough for real workloads, too few for a fork bomb to take down the host.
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

    /// The directory of the pods' volumes and files, as the mount table names it.
    pub fn pods_root(&self) -> PathBuf {
        let path = self.root.join("pods");
        path.read_link().and_then(|_| path.canonicalize()).unwrap_or(path)
    }

    pub fn pod_root(&self, uid: &str) -> PathBuf {
        self.pods_root().join(uid)
    }
}
