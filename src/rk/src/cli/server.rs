//! Flags of `rk server`.

use super::heading;
use super::node_flags::NodeArgs;
use super::{audit, authentication, component_files, encryption, snapshot};
use crate::config::ip_families::{AddressPair, CidrPair};
use anyhow::ensure;
use clap::Args;
use controllers::FastFailover;
use membership::members::api_vip::VipSetting;
use membership::network_settings::PodNetwork;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct TlsArgs {
    /// Minimum TLS version of the API server: VersionTLS12 or VersionTLS13
    #[arg(long, env = "RK_TLS_MIN_VERSION", default_value = "VersionTLS12", help_heading = heading::API_SERVER)]
    pub(crate) tls_min_version: String,
    /// Comma-separated TLS 1.2 cipher suites of the API server; TLS 1.3 suites are always enabled [default: all suites
    /// with forward secrecy]
    #[arg(long, env = "RK_TLS_CIPHER_SUITES", help_heading = heading::API_SERVER)]
    pub(crate) tls_cipher_suites: Option<String>,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct TimeoutArgs {
    /// How long to keep Events
    #[arg(long, env = "RK_EVENT_TTL", default_value = "1h", value_parser = parse_event_ttl)]
    #[arg(help_heading = heading::API_SERVER, value_name = "DURATION")]
    pub(crate) event_ttl: Duration,
    /// Replace a dead node's pods within 30 seconds; must be the same on all servers. It changes three defaults:
    /// --node-monitor-grace-period to 20s, --default-unreachable-toleration-seconds to 3 and
    /// --default-not-ready-toleration-seconds to 20
    #[arg(long, env = "RK_FAST_FAILOVER", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::EVICTION)]
    pub(crate) fast_failover: bool,
    /// Seconds before a pod is evicted from a NotReady node, unless the pod has its own toleration; applies to new pods
    #[arg(long, env = "RK_DEFAULT_NOT_READY_TOLERATION_SECONDS", default_value_t = 300)]
    #[arg(value_parser = super::durations::seconds::<i64>, help_heading = heading::EVICTION)]
    #[arg(default_value_if("fast_failover", "true", "20"), value_name = "DURATION")]
    pub(crate) default_not_ready_toleration_seconds: i64,
    /// Seconds before a pod is evicted from an unreachable node, unless the pod has its own toleration; applies to new
    /// pods
    #[arg(long, env = "RK_DEFAULT_UNREACHABLE_TOLERATION_SECONDS", default_value_t = 300)]
    #[arg(value_parser = super::durations::seconds::<i64>, help_heading = heading::EVICTION)]
    #[arg(default_value_if("fast_failover", "true", "3"), value_name = "DURATION")]
    pub(crate) default_unreachable_toleration_seconds: i64,
    /// Time without a heartbeat before a node is marked unreachable; must be the same on all servers
    #[arg(long, env = "RK_NODE_MONITOR_GRACE_PERIOD", default_value = "50s", value_parser = parse_grace_period)]
    #[arg(help_heading = heading::EVICTION)]
    #[arg(default_value_if("fast_failover", "true", "20s"), value_name = "DURATION")]
    pub(crate) node_monitor_grace_period: Duration,
}

impl TimeoutArgs {
    pub(crate) fn fast_failover(&self) -> Option<FastFailover> {
        self.fast_failover.then_some(FastFailover {
            not_ready_toleration_seconds: self.default_not_ready_toleration_seconds,
            unreachable_toleration_seconds: self.default_unreachable_toleration_seconds,
        })
    }
}

fn parse_event_ttl(text: &str) -> anyhow::Result<Duration> {
    let ttl = host::duration::parse(text)?;
    ensure!(ttl >= Duration::from_secs(1), "expected a duration of at least 1s, such as 1h");
    Ok(ttl)
}

fn parse_grace_period(text: &str) -> anyhow::Result<Duration> {
    let period = host::duration::parse(text)?;
    ensure!(
        period >= Duration::from_secs(15),
        "expected a duration of at least 15s, such as 50s, because nodes send a heartbeat every 10s"
    );
    Ok(period)
}

#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// IP address that the API server listens on
    #[arg(long, env = "RK_BIND_ADDRESS", default_value = "0.0.0.0", help_heading = heading::API_SERVER)]
    pub(crate) bind_address: IpAddr,
    /// Port that the API server listens on; the only TCP port that other nodes need
    #[arg(long, env = "RK_HTTPS_LISTEN_PORT", default_value_t = 6443, help_heading = heading::API_SERVER)]
    pub(crate) https_listen_port: u16,
    /// IP address at which other nodes reach this server [default: the node's IP address]
    #[arg(long, env = "RK_ADVERTISE_ADDRESS", help_heading = heading::API_SERVER)]
    pub(crate) advertise_address: Option<IpAddr>,
    /// Virtual IP address of the API server: a free address in the servers' subnet, which moves to a working server.
    /// Setting it on one server applies it to the whole cluster. The value `none` removes the address
    #[arg(long, env = "RK_API_VIP", value_name = "ADDRESS", help_heading = heading::API_SERVER)]
    pub(crate) api_vip: Option<VipSetting>,
    /// Additional hostname or IP address for the API server's certificate; repeatable
    #[arg(long, env = "RK_TLS_SAN", value_delimiter = ',', help_heading = heading::API_SERVER)]
    pub(crate) tls_san: Vec<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// URL of an existing server, such as https://ADDRESS:6443, to join its cluster as an additional server;
    /// repeatable. Only needed until this server has joined
    #[arg(long, env = "RK_URL", value_delimiter = ',', help_heading = heading::CLUSTER)]
    pub(crate) server: Vec<String>,
    /// Join the cluster of --server as a witness, which is the third voter in a cluster of two servers. A witness
    /// cannot read the cluster's data. It runs no API server and no node, and ignores their flags
    #[arg(long, env = "RK_WITNESS", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::CLUSTER)]
    pub(crate) witness: bool,
    /// Separate join token for agents; --token then only admits servers
    #[arg(long, env = "RK_AGENT_TOKEN", hide_env_values = true, help_heading = heading::CLUSTER)]
    pub(crate) agent_token: Option<String>,
    /// Path to a file that contains the join token for agents
    #[arg(long, env = "RK_AGENT_TOKEN_FILE", conflicts_with = "agent_token", help_heading = heading::CLUSTER)]
    pub(crate) agent_token_file: Option<PathBuf>,
    /// CIDR for pod IP addresses; must be the same on all servers. For dual-stack: 10.42.0.0/16,fd42::/48 [default:
    /// 10.42.0.0/16, or fd42::/48 if the first server has no IPv4 address]
    #[arg(long, env = "RK_CLUSTER_CIDR", help_heading = heading::NETWORKING)]
    pub(crate) cluster_cidr: Vec<CidrPair>,
    /// CIDR for Service IP addresses; must be the same on all servers. For dual-stack: 10.43.0.0/16,fd43::/112
    /// [default: 10.43.0.0/16, or fd43::/112 in an IPv6-only cluster]
    #[arg(long, env = "RK_SERVICE_CIDR", help_heading = heading::NETWORKING)]
    pub(crate) service_cidr: Vec<CidrPair>,
    /// Port range for NodePort Services; must be the same on all servers [default: 30000-32767]
    #[arg(long, env = "RK_SERVICE_NODE_PORT_RANGE", help_heading = heading::NETWORKING)]
    pub(crate) service_node_port_range: Option<String>,
    /// Lifetime of agent certificates; an agent renews its certificates after two thirds of their lifetime
    #[arg(long, env = "RK_AGENT_CERTIFICATE_LIFE", default_value = "365d", help_heading = heading::CLUSTER)]
    #[arg(value_name = "DURATION")]
    pub(crate) agent_certificate_life: String,
    /// IP address of the cluster DNS Service; must be the same on all servers. If you give two addresses, rk uses the
    /// one in the cluster's primary IP family [default: the tenth address of the Service CIDR]
    #[arg(long, env = "RK_CLUSTER_DNS", help_heading = heading::NETWORKING)]
    pub(crate) cluster_dns: Vec<AddressPair>,
    /// DNS domain of the cluster; must be the same on all servers [default: cluster.local]
    #[arg(long, env = "RK_CLUSTER_DOMAIN", help_heading = heading::NETWORKING)]
    pub(crate) cluster_domain: Option<String>,
    /// Pod network backend; must be the same on all servers. `rk` is a VXLAN overlay. `host-gw` routes directly between
    /// nodes on one subnet. `wireguard` encrypts traffic between nodes. `cni` uses each node's plugins in /opt/cni/bin
    /// and /etc/cni/net.d [default: rk]
    #[arg(long, env = "RK_NETWORK", value_enum, help_heading = heading::NETWORKING)]
    pub(crate) network: Option<PodNetwork>,
    /// Disable the built-in Service proxy, because another program such as Cilium replaces it; must be the same on all
    /// servers
    #[arg(long, env = "RK_DISABLE_KUBE_PROXY", num_args = 0..=1, default_missing_value = "true")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::COMPONENTS)]
    pub(crate) disable_kube_proxy: Option<bool>,
    /// Path to write the administrator's kubeconfig to; other clusters in that file are kept
    #[arg(long, env = "RK_WRITE_KUBECONFIG", default_value = "/etc/rk/rk.yaml", help_heading = heading::KUBECONFIG)]
    pub(crate) write_kubeconfig: PathBuf,
    /// File mode of the administrator's kubeconfig, in octal
    #[arg(long, env = "RK_WRITE_KUBECONFIG_MODE", default_value = "0600", help_heading = heading::KUBECONFIG)]
    pub(crate) write_kubeconfig_mode: String,
    /// Group of the administrator's kubeconfig, by name or ID; combine it with --write-kubeconfig-mode 0640
    #[arg(long, env = "RK_WRITE_KUBECONFIG_GROUP", help_heading = heading::KUBECONFIG)]
    pub(crate) write_kubeconfig_group: Option<String>,
    /// Address on which to serve the etcd v3 gRPC API, such as 127.0.0.1:2379. Clients need the certificate in
    /// server/tls/etcd in the data directory. That certificate grants full access to all cluster data
    #[arg(long, env = "RK_ETCD_LISTEN", help_heading = heading::API_SERVER)]
    pub(crate) etcd_listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) snapshots: snapshot::ScheduleArgs,
    #[command(flatten)]
    pub(crate) backups: super::backups::BackupScheduleArgs,
    #[command(flatten)]
    pub(crate) sign_in: authentication::AuthenticationArgs,
    #[command(flatten)]
    pub(crate) encryption: encryption::EncryptionArgs,
    #[command(flatten)]
    pub(crate) component_files: component_files::ComponentFileArgs,
    #[command(flatten)]
    pub(crate) audit: audit::AuditArgs,
    #[command(flatten)]
    pub(crate) waits: TimeoutArgs,
    /// Component to disable; repeatable; must be the same on all servers. The components are local-storage (the
    /// local-path StorageClass), servicelb (LoadBalancer Services), ingress (the proxy on ports 80 and 443),
    /// helm-controller (HelmCharts), coredns (cluster DNS), metrics-server (the metrics APIService), runtimes (the
    /// nvidia RuntimeClass) and dashboard. For any other NAME, rk skips NAME.yaml in the manifests directory and
    /// deletes its objects
    #[arg(long, env = "RK_DISABLE", value_delimiter = ',', help_heading = heading::COMPONENTS)]
    pub(crate) disable: Vec<String>,
    /// Default image of the Jobs that install HelmCharts
    #[arg(long, env = "RK_HELM_JOB_IMAGE", default_value = crate::addons::helm_charts::IMAGE)]
    #[arg(help_heading = heading::COMPONENTS)]
    pub(crate) helm_job_image: String,
    /// Directory for local-path volumes on every node; must be the same on all servers [default: storage in the data
    /// directory]
    #[arg(long, env = "RK_DEFAULT_LOCAL_STORAGE_PATH", help_heading = heading::DATA)]
    pub(crate) default_local_storage_path: Option<PathBuf>,
    /// IP addresses for LoadBalancer Services, in place of the nodes' own addresses, such as
    /// 192.168.1.240-192.168.1.250 or 192.168.1.240/28; repeatable; must be the same on all servers
    #[arg(long, env = "RK_LOAD_BALANCER_POOL", value_delimiter = ',', help_heading = heading::NETWORKING)]
    pub(crate) load_balancer_pool: Vec<String>,
    /// Disable NetworkPolicy enforcement on all nodes, because another program enforces policies; must be the same on
    /// all servers
    #[arg(long, env = "RK_DISABLE_NETWORK_POLICY")]
    #[arg(num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::COMPONENTS)]
    pub(crate) disable_network_policy: bool,
    /// Run only the control plane, without a node on this host
    #[arg(long, env = "RK_DISABLE_AGENT", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::NODE)]
    pub(crate) disable_agent: bool,
    /// Deploy a demo web app on node port 30080 and print its URL
    #[arg(long, num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(help_heading = heading::COMPONENTS)]
    pub(crate) demo: bool,
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    fn parse(flags: &[&str]) -> TimeoutArgs {
        let command = TimeoutArgs::augment_args(clap::Command::new("rk").no_binary_name(true));
        TimeoutArgs::from_arg_matches(&command.try_get_matches_from(flags).unwrap()).unwrap()
    }

    #[test]
    fn fast_failover_changes_only_the_defaults() {
        let fast = parse(&["--fast-failover"]);
        assert_eq!(fast.fast_failover(), Some(FastFailover::DEFAULT));
        assert_eq!(fast.node_monitor_grace_period, FastFailover::NODE_GRACE);
        let explicit = parse(&["--fast-failover=true", "--default-unreachable-toleration-seconds=9"]);
        let expected = FastFailover { unreachable_toleration_seconds: 9, ..FastFailover::DEFAULT };
        assert_eq!(explicit.fast_failover(), Some(expected));
        for upstream in [parse(&[]), parse(&["--fast-failover=false"])] {
            assert_eq!((upstream.fast_failover(), upstream.default_unreachable_toleration_seconds), (None, 300));
            assert_eq!(upstream.node_monitor_grace_period, Duration::from_secs(50));
        }
    }
}
