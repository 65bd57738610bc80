//! A node on this box, for a server and an agent alike: runtime, images, network, DNS, then the node agent.

use super::images_folder;
use crate::config::{NodeConfig, kubelet};
use admin::{check, images, local};
use anyhow::Context;
use client::{Informers, Scope};
use host::preflight;
use host::registries;
use kube::Client;
use membership::network::{ClusterNetwork, PodNetwork};
use net::cni::Cni;
use net::{Backend, Net, NetConfig};
use node::Node;
use runtime::{Runtime, RuntimeConfig};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// For the DNS servers of other nodes: of the link-local range, of which no Service and no pod has an address.
const DNS_ELSEWHERE: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 20, 11));
/// The same where the cluster's DNS address is of IPv6, whose link-local addresses lead nowhere from a pod: of the range for what is to be
/// thrown away (RFC 6666).
const DNS_ELSEWHERE6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0xb));
/// Where this node answers its pods if others connect them: the address that DNS servers of nodes usually have.
const STAND: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);
/// Of CNI plugins and their configuration.
const PLUGINS: [&str; 3] = ["/opt/cni/bin", "/var/lib/rancher/k3s/data/cni", "/var/lib/rancher/k3s/data/current/bin"];
const NETWORKS: &str = "/etc/cni/net.d";

/// A running node and what it stands on.
pub(crate) struct Worker {
    pub(crate) node: Node,
    pub(crate) runtime: Runtime,
}

/// What must hold on this box before a node may start here. An agent does not know the cluster's network yet.
pub(crate) fn check(what: &str, node: &mut NodeConfig, network: Option<&ClusterNetwork>) -> anyhow::Result<()> {
    preflight::require_root(what)?;
    node.unfit = check::before_start(&node.check_options(), network)?;
    Ok(())
}

/// The node's IPv4 address, which means nothing in a cluster without, and that of IPv6.
fn addresses(config: &NodeConfig, network: &ClusterNetwork) -> anyhow::Result<(Ipv4Addr, Option<Ipv6Addr>)> {
    match config.ip {
        IpAddr::V4(ip) => Ok((ip, config.ip6)),
        IpAddr::V6(ip) if network.is_ipv6_alone() => Ok((Ipv4Addr::UNSPECIFIED, Some(ip))),
        IpAddr::V6(ip) => anyhow::bail!(
            "node address {ip} is IPv6: where a cluster has IPv4, its nodes reach each other by that, and may have an IPv6 address beside \
             it: give both, as --node-ip 192.0.2.1,{ip}"
        ),
    }
}

/// Starts the node; its pods of an earlier life are adopted. `pods_scope` is the scope of an informer on pods that this
/// process has anyway; `None`: the node watches its own pods only.
pub(crate) async fn start(
    config: &NodeConfig,
    network: &ClusterNetwork,
    client: Client,
    informers: Informers,
    pods_scope: Option<Scope>,
    stop: CancellationToken,
) -> anyhow::Result<Worker> {
    // Root file systems of containers, with whatever set-user-id programs are in them, and volumes with secrets.
    preflight::private_folder(&config.data_dir.join("agent"))?;
    network.exempt_from_proxies();
    egress::exempt(std::iter::once(config.ip).chain(config.ip6.map(IpAddr::V6)).map(|ip| ip.to_string()));
    let door = local::bind(&config.state_dir)?;
    let mut registries = registries::load(&config.registries)?;
    if !config.embedded_registry {
        registries.shared.clear();
    }
    registries.only_mirrors = config.only_mirrors;
    let turn = images::turn(&config.data_dir).await?;
    let runtime = Runtime::open(RuntimeConfig {
        root: images::store_path(&config.data_dir),
        state: config.state_dir.clone(),
        exe: std::env::current_exe().context("find rk's own executable")?,
        cgroup_parent: config.cgroup_root.clone(),
        registries,
    })
    .await
    .context("start the container runtime")?;
    drop(turn);
    let running = local::Running { runtime: runtime.clone(), node: Arc::default() };
    tokio::spawn(local::serve(door, running.clone(), stop.clone()));
    images_folder::load(runtime.images().clone(), &config.images_dir(), stop.clone()).await?;
    let (node_ip, node_ip6) = addresses(config, network)?;
    let usual = NetConfig::default();
    let (cluster_cidr, service_cidr) = network.four().unwrap_or((usual.cluster_cidr, usual.service_cidr));
    let by_plugins = !network.pods.is_own();
    let net = Net::start(NetConfig {
        state_dir: config.data_dir.join("agent/net"),
        node_ip,
        cluster_cidr,
        service_cidr,
        second: network.six().map(|(cluster_cidr, service_cidr)| net::Second { cluster_cidr, service_cidr }),
        ipv6_alone: network.is_ipv6_alone(),
        node_ip6,
        backend: match network.pods {
            PodNetwork::Rk | PodNetwork::Cni => Backend::Vxlan,
            PodNetwork::HostGw => Backend::HostGw,
            PodNetwork::Wireguard => Backend::Wireguard,
        },
        wireguard_port: config.wireguard_port,
        stand: by_plugins.then_some(STAND),
        services: !network.no_kube_proxy,
        ..usual
    })
    .await
    .context("start the pod network")?;
    let cni = Cni::open(PLUGINS.map(PathBuf::from).to_vec(), config.data_dir.join("agent/net/cni"));
    let mut settings = node::NodeConfig {
        name: config.name.clone(),
        // Nodes of one machine, or of machines named alike, are told apart by kubernetes.io/hostname too.
        hostname: Some(config.name.clone()),
        ip: config.ip,
        external_ip: config.external_ips.first().copied(),
        second_external_ip: config.external_ips.get(1).copied(),
        labels: config.labels.clone(),
        taints: config.taints.clone(),
        cluster_domain: network.domain.clone(),
        // Who serves Services instead of rk knows nothing behind the address of the cluster's DNS.
        cluster_dns: vec![if by_plugins && network.no_kube_proxy { STAND.into() } else { network.dns }],
        dns_elsewhere: (!by_plugins).then_some(if network.dns.is_ipv4() { DNS_ELSEWHERE } else { DNS_ELSEWHERE6 }),
        ipv6_first: network.begins_with_ipv6(),
        cni: Some(cni.context("read what pods have of further networks")?),
        network_folder: by_plugins.then(|| PathBuf::from(NETWORKS)),
        // A server's own node calls it within the process.
        client_certificate: pods_scope.is_none().then(|| config.data_dir.join("agent/pki/client.crt")),
        pods: pods_scope,
        static_pods: Some(config.data_dir.join("agent/pod-manifests")),
        root: config.data_dir.join("agent"),
        pod_logs: config.log_dir.join("pods"),
        container_logs: config.log_dir.join("containers"),
        cgroup_parent: config.cgroup_root.clone(),
        kubelet_root: config.kubelet_dir.clone(),
        gpus: gpu::Settings { config: Some(config.gpu_config.clone()), ..gpu::Settings::default() },
        seccomp_root: config.data_dir.join("agent/seccomp"),
        max_pods: config.max_pods,
        pod_pids_limit: config.pod_max_pids,
        reserved: config.reserved.clone(),
        image_verification: config.image_verification.clone(),
        image_gc: config.image_gc.clone(),
        history: config.history,
        version: host::version(),
        unfit: config.unfit.clone(),
        mark: Some(check::mark(&config.check_options())),
        port_owner: |port| preflight::owner(port, preflight::Protocol::Tcp),
        ..node::NodeConfig::default()
    };
    kubelet::apply(&config.kubelet_args, &mut settings)?;
    let node = Node::start(settings, client, informers, runtime.clone(), net, stop).await.context("start the node")?;
    running.node.get_or_init(|| node.clone());
    Ok(Worker { node, runtime })
}
