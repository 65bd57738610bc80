//! Flags that `rk server` and `rk agent` share.

use super::heading;
use crate::config;
use crate::config::ip_families::AddressPair;
use crate::process::logging;
use clap::Args;
use std::path::PathBuf;

/// Flags that `rk server` and `rk agent` share.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Path to the configuration file (YAML), whose keys are flag names
    #[arg(long, env = "RK_CONFIG", default_value = config::DEFAULT_CONFIG_FILE, help_heading = heading::DATA)]
    pub(crate) config: PathBuf,
    /// Directory for persistent data
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, help_heading = heading::DATA)]
    pub(crate) data_dir: PathBuf,
    /// Directory for sockets and mounts, which a reboot clears
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk", help_heading = heading::DATA)]
    pub(crate) state_dir: PathBuf,
    /// Path to the public key (PEM) that verifies the releases that `rk upgrade` installs on this machine
    #[arg(long, env = "RK_RELEASE_KEY", default_value = "/etc/rk/release-key.pem", help_heading = heading::DATA)]
    pub(crate) release_key: PathBuf,
    /// Join token. Prefer RK_TOKEN or --token-file, because any local user can read a process's arguments. On a server
    /// without --server, this sets the cluster's token; only a single-server cluster can change its token this way
    #[arg(long, env = "RK_TOKEN", hide_env_values = true, help_heading = heading::CLUSTER)]
    pub(crate) token: Option<String>,
    /// Path to a file that contains the join token; - reads standard input
    #[arg(long, env = "RK_TOKEN_FILE", conflicts_with = "token", help_heading = heading::CLUSTER)]
    pub(crate) token_file: Option<PathBuf>,
    /// Node name [default: the hostname at first start]
    #[arg(long, env = "RK_NODE_NAME", help_heading = heading::NODE)]
    pub(crate) node_name: Option<String>,
    /// Append a unique suffix to the node name, for hosts that share a hostname
    #[arg(long, env = "RK_WITH_NODE_ID", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::NODE)]
    pub(crate) with_node_id: bool,
    /// Fixed IP address at which other nodes reach this node. For dual-stack, give both: 192.0.2.1,2001:db8::1. In an
    /// IPv6-only cluster, give only the IPv6 address [default: on an agent, the address from which it reaches the
    /// server; on a server, the address of the default route]
    #[arg(long, env = "RK_NODE_IP", help_heading = heading::NETWORKING)]
    pub(crate) node_ip: Vec<AddressPair>,
    /// Network interface to take the node's IP address from, such as eth1
    #[arg(long, env = "RK_IFACE", visible_alias = "flannel-iface", help_heading = heading::NETWORKING)]
    pub(crate) iface: Option<String>,
    /// External IP address to publish for this node. For dual-stack, give an IPv4 and an IPv6 address
    #[arg(long, env = "RK_NODE_EXTERNAL_IP", help_heading = heading::NETWORKING)]
    pub(crate) node_external_ip: Vec<AddressPair>,
    /// Make other nodes connect to this node at its --node-external-ip; use it for nodes behind NAT. On a server, this
    /// flag applies to the pod traffic of all nodes, and --advertise-address defaults to the external IP
    #[arg(long, env = "RK_NETWORK_EXTERNAL_IP", help_heading = heading::NETWORKING)]
    #[arg(num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    pub(crate) network_external_ip: bool,
    /// UDP port for pod traffic between nodes, with --network wireguard
    #[arg(long, env = "RK_WIREGUARD_PORT", default_value_t = 51820, value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(help_heading = heading::NETWORKING)]
    pub(crate) wireguard_port: u16,
    /// Label to register the node with, key=value; repeatable
    #[arg(long, env = "RK_NODE_LABEL", value_delimiter = ',', help_heading = heading::NODE)]
    pub(crate) node_label: Vec<String>,
    /// Taint to register the node with, key=value:effect; repeatable
    #[arg(long, env = "RK_NODE_TAINT", value_delimiter = ',', help_heading = heading::NODE)]
    pub(crate) node_taint: Vec<String>,
    /// Maximum number of pods on this node
    #[arg(long, env = "RK_MAX_PODS", default_value_t = 110, help_heading = heading::NODE)]
    pub(crate) max_pods: u32,
    /// Maximum number of processes and threads per pod; 0 means no limit
    #[arg(long, env = "RK_POD_MAX_PIDS", default_value_t = 4096, help_heading = heading::NODE)]
    pub(crate) pod_max_pids: u32,
    /// Resources reserved for rk and the operating system, such as memory=1Gi,cpu=200m,ephemeral-storage=5Gi,pid=2000;
    /// repeated values are added up [default: one eighth of the memory (at most 512 MiB) and one tenth of the PIDs]
    #[arg(long, env = "RK_SYSTEM_RESERVED", visible_alias = "kube-reserved", value_delimiter = ',')]
    #[arg(help_heading = heading::NODE)]
    pub(crate) system_reserved: Vec<String>,
    /// Node setting by its kubelet flag name, such as eviction-hard=memory.available<200Mi; repeatable
    #[arg(long, env = "RK_KUBELET_ARG", help_heading = heading::NODE)]
    pub(crate) kubelet_arg: Vec<String>,
    /// Additional RuntimeClass handler name, such as crun; repeatable. Pods with this handler use the built-in runtime
    /// and get no additional isolation
    #[arg(long, env = "RK_RUNTIME_HANDLER_ALIAS", value_delimiter = ',', help_heading = heading::NODE)]
    pub(crate) runtime_handler_alias: Vec<String>,
    /// Confine containers with SELinux, if the host has it enabled
    #[arg(long, env = "RK_SELINUX", num_args = 0..=1, default_missing_value = "true", default_value_t = true)]
    #[arg(action = clap::ArgAction::Set, help_heading = heading::NODE)]
    pub(crate) selinux: bool,
    /// For rk's own tests: shorten a period, NAME=SECONDS; repeatable
    #[arg(long, hide = true)]
    pub(crate) test_timing: Vec<String>,
    /// When to verify the pull credentials of a pod whose image is already on this node
    #[arg(long, env = "RK_IMAGE_PULL_CREDENTIALS_VERIFICATION_POLICY", value_enum, default_value_t = VerificationPolicy::NeverVerifyPreloadedImages)]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) image_pull_credentials_verification_policy: VerificationPolicy,
    /// Repository whose preloaded images any pod may use under the policy NeverVerifyAllowlistedImages, such as
    /// registry.lab/tools/*; repeatable
    #[arg(long, env = "RK_PRELOADED_IMAGES_VERIFICATION_ALLOWLIST", value_delimiter = ',')]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) preloaded_images_verification_allowlist: Vec<String>,
    /// Disk usage in percent at which garbage collection of unused images starts
    #[arg(long, env = "RK_IMAGE_GC_HIGH_THRESHOLD", default_value_t = 85, value_parser = clap::value_parser!(u8).range(0..=100))]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) image_gc_high_threshold: u8,
    /// Disk usage in percent at which garbage collection of unused images stops
    #[arg(long, env = "RK_IMAGE_GC_LOW_THRESHOLD", default_value_t = 80, value_parser = clap::value_parser!(u8).range(0..=100))]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) image_gc_low_threshold: u8,
    /// Parent cgroup of all pods and of rk's own processes [default: /kubepods for pods, and /rk for rk's processes]
    #[arg(long, env = "RK_CGROUP_ROOT", help_heading = heading::NODE)]
    pub(crate) cgroup_root: Option<String>,
    /// Directory for container logs, which go into its subdirectories `pods` and `containers`
    #[arg(long, env = "RK_LOG_DIR", default_value = "/var/log", help_heading = heading::DATA)]
    pub(crate) log_dir: PathBuf,
    /// Directory of pod volumes and plugin sockets. Add-ons such as CSI drivers expect the default path
    #[arg(long, env = "RK_KUBELET_DIR", default_value = "/var/lib/kubelet", help_heading = heading::DATA)]
    pub(crate) kubelet_dir: PathBuf,
    /// Path to the GPU sharing and MIG configuration, in the format of NVIDIA's device plugin; the file is optional
    #[arg(long, env = "RK_GPU_CONFIG", default_value = "/etc/rk/gpu.yaml", help_heading = heading::NODE)]
    pub(crate) gpu_config: PathBuf,
    /// Path to the registry configuration (YAML): mirrors, credentials and CAs
    #[arg(long, env = "RK_REGISTRIES", default_value = "/etc/rk/registries.yaml", help_heading = heading::IMAGES)]
    pub(crate) registries: PathBuf,
    /// Continue the first start even if `rk check` finds that pods cannot run on this host; the node stays NotReady
    #[arg(long, env = "RK_SKIP_CHECK", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::NODE)]
    pub(crate) skip_check: bool,
    /// Share images between nodes, for the registries under `mirrors` in registries.yaml. Set it on every node that
    /// takes part
    #[arg(long, env = "RK_EMBEDDED_REGISTRY", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) embedded_registry: bool,
    /// Never fall back to a registry's own endpoint if it has mirrors in registries.yaml
    #[arg(long, env = "RK_DISABLE_DEFAULT_REGISTRY_ENDPOINT", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) disable_default_registry_endpoint: bool,
    /// Increase log verbosity: -v for debug, -vv for trace. RK_LOG sets a filter by module
    #[arg(short, long, action = clap::ArgAction::Count, help_heading = heading::LOGGING)]
    pub(crate) verbose: u8,
    /// Record one week of node and pod resource usage for `rk top`, in at most 20 MB of disk
    #[arg(long, env = "RK_HISTORY", num_args = 0..=1, default_missing_value = "true", default_value_t = true)]
    #[arg(action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new())]
    #[arg(help_heading = heading::NODE)]
    pub(crate) history: bool,
    /// Do not cache pod definitions on disk. After a reboot, no pods start until the node reaches a server that has
    /// quorum
    #[arg(long, env = "RK_NO_OFFLINE_START", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::NODE)]
    pub(crate) no_offline_start: bool,
    /// Log format
    #[arg(long, env = "RK_LOG_FORMAT", value_enum, default_value_t = logging::Format::Text)]
    #[arg(help_heading = heading::LOGGING)]
    pub(crate) log_format: logging::Format,
}

/// The kubelet's image pull credential verification policies. A preloaded image is one that no pod pulled: it was
/// imported, built on the node or pulled manually.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub(crate) enum VerificationPolicy {
    NeverVerify,
    NeverVerifyPreloadedImages,
    NeverVerifyAllowlistedImages,
    AlwaysVerify,
}
