//! Flags of `rk server`.

use super::heading;
use super::node_flags::NodeArgs;
use super::{audit, encryption, sign_in, snapshot};
use crate::config::families::{Addresses, Ranges};
use clap::Args;
use membership::network::PodNetwork;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct TlsArgs {
    /// Oldest TLS version of the API: VersionTLS12 or VersionTLS13
    #[arg(long, env = "RK_TLS_MIN_VERSION", default_value = "VersionTLS12", help_heading = heading::API_SERVER)]
    pub(crate) tls_min_version: String,
    /// Cipher suites of TLS 1.2 that clients of the API may choose, with commas between them; those of TLS 1.3 are always there
    /// [default: all with forward secrecy]
    #[arg(long, env = "RK_TLS_CIPHER_SUITES", help_heading = heading::API_SERVER)]
    pub(crate) tls_cipher_suites: Option<String>,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitArgs {
    /// How long Events are kept
    #[arg(long, env = "RK_EVENT_TTL", default_value = "1h", value_parser = time_to_live)]
    #[arg(help_heading = heading::API_SERVER)]
    pub(crate) event_ttl: Duration,
    /// Seconds that a pod stays on a node that is not ready, unless it says so itself; for pods that are made from now on
    #[arg(long, env = "RK_DEFAULT_NOT_READY_TOLERATION_SECONDS", default_value_t = 300)]
    #[arg(value_parser = clap::value_parser!(i64).range(0..), help_heading = heading::EVICTION)]
    pub(crate) default_not_ready_toleration_seconds: i64,
    /// The same for a node that nobody hears of
    #[arg(long, env = "RK_DEFAULT_UNREACHABLE_TOLERATION_SECONDS", default_value_t = 300)]
    #[arg(value_parser = clap::value_parser!(i64).range(0..), help_heading = heading::EVICTION)]
    pub(crate) default_unreachable_toleration_seconds: i64,
    /// How long nobody may hear of a node before it counts as lost, the same on all servers
    #[arg(long, env = "RK_NODE_MONITOR_GRACE_PERIOD", default_value = "50s", value_parser = silence)]
    #[arg(help_heading = heading::EVICTION)]
    pub(crate) node_monitor_grace_period: Duration,
}

fn time_to_live(text: &str) -> Result<Duration, String> {
    at_least(1, text).ok_or_else(|| "it must look like 1h, and be 1s or more".to_owned())
}

fn silence(text: &str) -> Result<Duration, String> {
    at_least(15, text)
        .ok_or_else(|| "it must look like 50s, and be 15s or more: nodes are heard of every 10s".to_owned())
}

fn at_least(seconds: u64, text: &str) -> Option<Duration> {
    let time = objects::duration::parse(text).ok().and_then(|time| Duration::try_from(time).ok());
    time.filter(|time| *time >= Duration::from_secs(seconds))
}

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// Address the API listens on
    #[arg(long, env = "RK_BIND_ADDRESS", default_value = "0.0.0.0", help_heading = heading::API_SERVER)]
    pub(crate) bind_address: IpAddr,
    /// Port the API listens on, the only open TCP port
    #[arg(long, env = "RK_HTTPS_LISTEN_PORT", default_value_t = 6443, help_heading = heading::API_SERVER)]
    pub(crate) https_listen_port: u16,
    /// Address that others reach this server at [default: the node's address]
    #[arg(long, env = "RK_ADVERTISE_ADDRESS", help_heading = heading::API_SERVER)]
    pub(crate) advertise_address: Option<IpAddr>,
    /// Further name or address for the server's certificate; may be repeated
    #[arg(long, env = "RK_TLS_SAN", value_delimiter = ',', help_heading = heading::API_SERVER)]
    pub(crate) tls_san: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// URL of any server of a cluster, https://ADDRESS:6443, to join as a further server; may be repeated. No longer
    /// needed once this is a server of it
    #[arg(long, env = "RK_URL", value_delimiter = ',', help_heading = heading::CLUSTER)]
    pub(crate) server: Vec<String>,
    /// Join token for agents alone; --token then is for servers alone
    #[arg(long, env = "RK_AGENT_TOKEN", hide_env_values = true, help_heading = heading::CLUSTER)]
    pub(crate) agent_token: Option<String>,
    /// File that holds it
    #[arg(long, env = "RK_AGENT_TOKEN_FILE", conflicts_with = "agent_token", help_heading = heading::CLUSTER)]
    pub(crate) agent_token_file: Option<PathBuf>,
    /// Addresses for pods, the same on all servers; with IPv6, 10.42.0.0/16,fd42::/48 [default: 10.42.0.0/16, or fd42::/48
    /// where the first server has no IPv4 address]
    #[arg(long, env = "RK_CLUSTER_CIDR", help_heading = heading::NETWORKING)]
    pub(crate) cluster_cidr: Vec<Ranges>,
    /// Addresses for services, the same on all servers; with IPv6, 10.43.0.0/16,fd43::/112 [default: 10.43.0.0/16, or
    /// fd43::/112]
    #[arg(long, env = "RK_SERVICE_CIDR", help_heading = heading::NETWORKING)]
    pub(crate) service_cidr: Vec<Ranges>,
    /// Ports for node ports, the same on all servers [default: 30000-32767]
    #[arg(long, env = "RK_SERVICE_NODE_PORT_RANGE", help_heading = heading::NETWORKING)]
    pub(crate) service_node_port_range: Option<String>,
    /// How long agents' certificates hold; agents renew them at two thirds of it
    #[arg(long, env = "RK_AGENT_CERTIFICATE_LIFE", default_value = "8760h", help_heading = heading::CLUSTER)]
    pub(crate) agent_certificate_life: String,
    /// Address of the DNS service, the same on all servers; of two, that of the cluster's first address family counts
    /// [default: the tenth of the service addresses]
    #[arg(long, env = "RK_CLUSTER_DNS", help_heading = heading::NETWORKING)]
    pub(crate) cluster_dns: Vec<Addresses>,
    /// DNS domain of the cluster, the same on all servers [default: cluster.local]
    #[arg(long, env = "RK_CLUSTER_DOMAIN", help_heading = heading::NETWORKING)]
    pub(crate) cluster_domain: Option<String>,
    /// Who connects pods, the same on all servers: rk; host-gw, which is rk without a tunnel between nodes of one network; wireguard,
    /// which is rk with encryption between nodes; or cni, the plugins that each node has in /opt/cni/bin, by what stands in
    /// /etc/cni/net.d [default: rk]
    #[arg(long, env = "RK_NETWORK", value_enum, help_heading = heading::NETWORKING)]
    pub(crate) network: Option<PodNetwork>,
    /// Serve no Services, because another program such as Cilium does, the same on all servers
    #[arg(long, env = "RK_DISABLE_KUBE_PROXY", num_args = 0..=1, default_missing_value = "true")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::COMPONENTS)]
    pub(crate) disable_kube_proxy: Option<bool>,
    /// Where to write the administrator's kubeconfig; other clusters in that file stay
    #[arg(long, env = "RK_WRITE_KUBECONFIG", default_value = "/etc/rk/rk.yaml", help_heading = heading::KUBECONFIG)]
    pub(crate) write_kubeconfig: PathBuf,
    /// Mode of the kubeconfig file, octal
    #[arg(long, env = "RK_WRITE_KUBECONFIG_MODE", default_value = "0600", help_heading = heading::KUBECONFIG)]
    pub(crate) write_kubeconfig_mode: String,
    /// Group that the kubeconfig file is to belong to, by name or number; it can read the file with a mode such as 0640
    #[arg(long, env = "RK_WRITE_KUBECONFIG_GROUP", help_heading = heading::KUBECONFIG)]
    pub(crate) write_kubeconfig_group: Option<String>,
    /// Serve etcd's v3 gRPC interface to the store, such as on 127.0.0.1:2379; clients need the certificate that is then
    /// written to server/tls/etcd in the data folder, which opens everything the cluster holds
    #[arg(long, env = "RK_ETCD_LISTEN", help_heading = heading::API_SERVER)]
    pub(crate) etcd_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) snapshots: snapshot::ScheduleArgs,
    #[command(flatten)]
    pub(crate) sign_in: sign_in::SignInArgs,
    #[command(flatten)]
    pub(crate) encryption: encryption::EncryptionArgs,
    #[command(flatten)]
    pub(crate) audit: audit::AuditArgs,
    #[command(flatten)]
    pub(crate) waits: WaitArgs,
    /// Do without a part of rk, the same on all servers: local-storage, the class local-path; servicelb, addresses for
    /// Services of type LoadBalancer; ingress, the proxy on ports 80 and 443; helm-controller, which installs HelmCharts;
    /// dashboard, the pages for browsers. Or without NAME.yaml of the manifests folder, and what it has made; may be
    /// repeated
    #[arg(long, env = "RK_DISABLE", value_delimiter = ',', help_heading = heading::COMPONENTS)]
    pub(crate) disable: Vec<String>,
    /// Image that runs Helm for HelmCharts, unless one names another
    #[arg(long, env = "RK_HELM_JOB_IMAGE", default_value = crate::addons::helm_charts::IMAGE)]
    #[arg(help_heading = heading::COMPONENTS)]
    pub(crate) helm_job_image: String,
    /// Folder on every node for volumes of the class local-path, the same on all servers [default: storage in the data folder]
    #[arg(long, env = "RK_DEFAULT_LOCAL_STORAGE_PATH", help_heading = heading::DATA)]
    pub(crate) default_local_storage_path: Option<PathBuf>,
    /// Addresses of your network for Services of type LoadBalancer, instead of the nodes' own, the same on all servers:
    /// 192.168.1.240-192.168.1.250 or 192.168.1.240/28; may be repeated
    #[arg(long, env = "RK_LOAD_BALANCER_POOL", value_delimiter = ',', help_heading = heading::NETWORKING)]
    pub(crate) load_balancer_pool: Vec<String>,
    /// Enforce no NetworkPolicy, because another program does; the same on all servers, and it counts for all nodes
    #[arg(long, env = "RK_DISABLE_NETWORK_POLICY")]
    #[arg(num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::COMPONENTS)]
    pub(crate) disable_network_policy: bool,
    /// Run no node on this box
    #[arg(long, env = "RK_DISABLE_AGENT", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::NODE)]
    pub(crate) disable_agent: bool,
    /// Run a small web app on node port 30080 and say how to reach it
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::COMPONENTS)]
    pub(crate) demo: bool,
}
