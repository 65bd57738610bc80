//! Flags of every long-running subcommand that is or has a node.

use super::heading;
use crate::config;
use crate::config::families::Addresses;
use crate::process::logging;
use clap::Args;
use std::path::PathBuf;

/// Flags of every long-running subcommand that is or has a node.
#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// Configuration file; its keys are the names of these flags
    #[arg(long, env = "RK_CONFIG", default_value = config::DEFAULT_CONFIG_FILE, help_heading = heading::DATA)]
    pub(crate) config: PathBuf,
    /// Folder for everything that must survive a restart
    #[arg(long, env = "RK_DATA_DIR", default_value = config::DEFAULT_DATA_DIR, help_heading = heading::DATA)]
    pub(crate) data_dir: PathBuf,
    /// Folder for sockets and mounts, gone after a reboot
    #[arg(long, env = "RK_STATE_DIR", default_value = "/run/rk", help_heading = heading::DATA)]
    pub(crate) state_dir: PathBuf,
    /// Join token. Every user of this machine can read it in the list of processes: better in RK_TOKEN, or in a file with
    /// --token-file. On a server without --server it is what the cluster's token is to be: only where a server is alone may
    /// it be changed so
    #[arg(long, env = "RK_TOKEN", hide_env_values = true, help_heading = heading::CLUSTER)]
    pub(crate) token: Option<String>,
    /// File that holds the join token; - reads standard input
    #[arg(long, env = "RK_TOKEN_FILE", conflicts_with = "token", help_heading = heading::CLUSTER)]
    pub(crate) token_file: Option<PathBuf>,
    /// Name of this node [default: the host name at the first start]
    #[arg(long, env = "RK_NODE_NAME", help_heading = heading::NODE)]
    pub(crate) node_name: Option<String>,
    /// Give this node's name an end of its own, for machines whose hosts are all called alike
    #[arg(long, env = "RK_WITH_NODE_ID", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::NODE)]
    pub(crate) with_node_id: bool,
    /// Address by which the other nodes reach this one; it then never changes. An IPv6 one may stand beside it,
    /// 192.0.2.1,2001:db8::1, or alone where the cluster has no IPv4 [default: of an agent, the one by which it reaches the
    /// server; of a server, that of the default route]
    #[arg(long, env = "RK_NODE_IP", help_heading = heading::NETWORKING)]
    pub(crate) node_ip: Vec<Addresses>,
    /// Interface whose address that is, such as eth1
    #[arg(long, env = "RK_IFACE", visible_alias = "flannel-iface", help_heading = heading::NETWORKING)]
    pub(crate) iface: Option<String>,
    /// Address of this node outside of the cluster's network, to be shown as its external one; an IPv6 one may stand
    /// beside it
    #[arg(long, env = "RK_NODE_EXTERNAL_IP", help_heading = heading::NETWORKING)]
    pub(crate) node_external_ip: Vec<Addresses>,
    /// UDP port by which pods' packets come from other nodes where the network is WireGuard's
    #[arg(long, env = "RK_WIREGUARD_PORT", default_value_t = 51820, value_parser = clap::value_parser!(u16).range(1..))]
    #[arg(help_heading = heading::NETWORKING)]
    pub(crate) wireguard_port: u16,
    /// Label for the node at registration, key=value; may be repeated
    #[arg(long, env = "RK_NODE_LABEL", value_delimiter = ',', help_heading = heading::NODE)]
    pub(crate) node_label: Vec<String>,
    /// Taint for the node at registration, key=value:effect; may be repeated
    #[arg(long, env = "RK_NODE_TAINT", value_delimiter = ',', help_heading = heading::NODE)]
    pub(crate) node_taint: Vec<String>,
    /// Most pods this node runs
    #[arg(long, env = "RK_MAX_PODS", default_value_t = 110, help_heading = heading::NODE)]
    pub(crate) max_pods: u32,
    /// Most processes and threads of a pod; 0 for as many as there are
    #[arg(long, env = "RK_POD_MAX_PIDS", default_value_t = 4096, help_heading = heading::NODE)]
    pub(crate) pod_max_pids: u32,
    /// Kept from pods, for rk and the machine: memory=1Gi, cpu=200m, ephemeral-storage=5Gi, pid=2000; may be repeated, and
    /// adds up [default: an eighth of the memory, 512 MiB at most, and a tenth of the processes]
    #[arg(long, env = "RK_SYSTEM_RESERVED", visible_alias = "kube-reserved", value_delimiter = ',')]
    #[arg(help_heading = heading::NODE)]
    pub(crate) system_reserved: Vec<String>,
    /// Setting of the node by the name of a kubelet's flag, such as eviction-hard=memory.available<200Mi; may be repeated
    #[arg(long, env = "RK_KUBELET_ARG", help_heading = heading::NODE)]
    pub(crate) kubelet_arg: Vec<String>,
    /// Of which images that are on this node a pod must show that it could pull them
    #[arg(long, env = "RK_IMAGE_PULL_CREDENTIALS_VERIFICATION_POLICY", value_enum, default_value_t = VerificationPolicy::NeverVerifyPreloadedImages)]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) image_pull_credentials_verification_policy: VerificationPolicy,
    /// Repository that NeverVerifyAllowlistedImages lets all pods use once it is preloaded, such as registry.lab/tools/*;
    /// may be repeated
    #[arg(long, env = "RK_PRELOADED_IMAGES_VERIFICATION_ALLOWLIST", value_delimiter = ',')]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) preloaded_images_verification_allowlist: Vec<String>,
    /// Percentage of the images' disk in use at which images that no container uses begin to go
    #[arg(long, env = "RK_IMAGE_GC_HIGH_THRESHOLD", default_value_t = 85, value_parser = clap::value_parser!(u8).range(0..=100))]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) image_gc_high_threshold: u8,
    /// Percentage at which no more of them go
    #[arg(long, env = "RK_IMAGE_GC_LOW_THRESHOLD", default_value_t = 80, value_parser = clap::value_parser!(u8).range(0..=100))]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) image_gc_low_threshold: u8,
    /// Cgroup under which all pods live
    #[arg(long, env = "RK_CGROUP_ROOT", default_value = "/rk", help_heading = heading::NODE)]
    pub(crate) cgroup_root: String,
    /// Folder for container logs, in `pods` and `containers` below it
    #[arg(long, env = "RK_LOG_DIR", default_value = "/var/log", help_heading = heading::DATA)]
    pub(crate) log_dir: PathBuf,
    /// Folder where plugins, storage drivers and monitors look for the kubelet's
    #[arg(long, env = "RK_KUBELET_DIR", default_value = "/var/lib/kubelet", help_heading = heading::DATA)]
    pub(crate) kubelet_dir: PathBuf,
    /// How NVIDIA's GPUs are shared and divided, in the format of NVIDIA's device plugin; may be missing
    #[arg(long, env = "RK_GPU_CONFIG", default_value = "/etc/rk/gpu.yaml", help_heading = heading::NODE)]
    pub(crate) gpu_config: PathBuf,
    /// Registries: mirrors, credentials, CAs (YAML)
    #[arg(long, env = "RK_REGISTRIES", default_value = "/etc/rk/registries.yaml", help_heading = heading::IMAGES)]
    pub(crate) registries: PathBuf,
    /// Start for the first time even where `rk check` finds that pods cannot run here; the node is not ready then
    #[arg(long, env = "RK_SKIP_CHECK", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::NODE)]
    pub(crate) skip_check: bool,
    /// Take images of the registries below `mirrors` in that file from other nodes, and give them to these; for all nodes that
    /// are to take part
    #[arg(long, env = "RK_EMBEDDED_REGISTRY", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) embedded_registry: bool,
    /// Never ask a registry itself that has mirrors in that file
    #[arg(long, env = "RK_DISABLE_DEFAULT_REGISTRY_ENDPOINT", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::IMAGES)]
    pub(crate) disable_default_registry_endpoint: bool,
    /// Log more: -v debug, -vv trace; RK_LOG takes a filter
    #[arg(short, long, action = clap::ArgAction::Count, help_heading = heading::LOGGING)]
    pub(crate) verbose: u8,
    /// Whether this node remembers for a week what it and its pods used, for `rk top`; it takes 20 MB of disk at most
    #[arg(long, env = "RK_HISTORY", num_args = 0..=1, default_missing_value = "true", default_value_t = true)]
    #[arg(action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new())]
    #[arg(help_heading = heading::NODE)]
    pub(crate) history: bool,
    /// Form of the log lines
    #[arg(long, env = "RK_LOG_FORMAT", value_enum, default_value_t = logging::Format::Text)]
    #[arg(help_heading = heading::LOGGING)]
    pub(crate) log_format: logging::Format,
}

/// The kubelet's policies, by its names. Preloaded is what no pod's pull has brought: imported, made here, pulled by hand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "PascalCase")]
pub(crate) enum VerificationPolicy {
    NeverVerify,
    NeverVerifyPreloadedImages,
    NeverVerifyAllowlistedImages,
    AlwaysVerify,
}
