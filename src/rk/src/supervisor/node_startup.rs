//! Starts the node of a server or agent: container runtime, images, pod network, DNS, and then the kubelet.

use super::image_preload;
use crate::addons::cluster_dns::{self, NODE_LOCAL_DNS};
use crate::config::{NodeConfig, kubelet};
use admin::{admin_socket, check, images};
use anyhow::Context;
use client::{Informers, Scope};
use dataplane::Launcher;
use host::registries;
use host::startup_requirements;
use kube::Client;
use membership::network_settings::{ClusterNetwork, PodNetwork};
use net::cni::Cni;
use net::{Backend, Net, NetConfig};
use node::Node;
use runtime::sandbox::Sandboxes;
use runtime::{PodPhase, Runtime, RuntimeConfig, selinux};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The address that leads to other nodes' DNS servers. It is link-local, so no Service or pod has it.
const REMOTE_DNS_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(169, 254, 20, 11));
/// The IPv6 equivalent, from the discard prefix (RFC 6666), because pods cannot route to link-local IPv6 addresses.
const REMOTE_DNS_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0xb));
const CNI_BIN_DIRS: [&str; 3] =
    ["/opt/cni/bin", "/var/lib/rancher/k3s/data/cni", "/var/lib/rancher/k3s/data/current/bin"];
const CNI_CONF_DIR: &str = "/etc/cni/net.d";
/// The pod network's state, in the data directory.
const NET_STATE_DIR: &str = "agent/net";
/// The file in the state directory that names the data directory whose node started the data plane processes.
const DATA_PLANE_OWNER: &str = "data-plane-owner";

/// A running node and its container runtime.
pub(crate) struct Worker {
    pub(crate) node: Node,
    pub(crate) runtime: Runtime,
}

/// Runs the preflight checks. `network` is `None` on an agent, which does not know it yet.
pub(crate) fn check(what: &str, node: &mut NodeConfig, network: Option<&ClusterNetwork>) -> anyhow::Result<()> {
    startup_requirements::require_root(what)?;
    node.preflight_errors = check::before_start(&node.check_options(), network)?;
    Ok(())
}

/// Ends the data plane processes of a node that has left the cluster. They hold private keys and announce addresses.
/// Stop the node first, because it would restart them.
pub(super) fn remove_data_plane(data_dir: &Path, state_dir: &Path, cgroup_root: &str) {
    // A server without a node can share its state directory with an agent on the same host.
    if !owns_data_plane(data_dir, state_dir) {
        return;
    }
    if let Err(error) = Sandboxes::open(state_dir, cgroup_root).and_then(|sandboxes| sandboxes.remove_all()) {
        tracing::warn!(%error, "cannot stop the data plane processes; run `rk kill-all`");
    }
}

fn record_data_plane_owner(data_dir: &Path, state_dir: &Path) -> anyhow::Result<()> {
    let owner = data_dir.canonicalize().with_context(|| format!("cannot resolve {}", data_dir.display()))?;
    Ok(pki::files::write_private(&state_dir.join(DATA_PLANE_OWNER), owner.as_os_str().as_encoded_bytes())?)
}

fn owns_data_plane(data_dir: &Path, state_dir: &Path) -> bool {
    let Ok(owner) = std::fs::read(state_dir.join(DATA_PLANE_OWNER)) else { return false };
    data_dir.canonicalize().is_ok_and(|own| own.as_os_str().as_encoded_bytes() == owner.as_slice())
}

fn enable_selinux() {
    match selinux::enable() {
        Ok(()) => tracing::info!("new pods get SELinux labels"),
        Err(selinux::Unavailable::Disabled) => {}
        Err(reason) => tracing::warn!(
            "SELinux does not confine pods: {reason}; install container-selinux, and run install.sh to load rk's module"
        ),
    }
}

/// The node's IPv4 address (unspecified in an IPv6-only cluster) and its IPv6 address.
fn addresses(config: &NodeConfig, network: &ClusterNetwork) -> anyhow::Result<(Ipv4Addr, Option<Ipv6Addr>)> {
    match config.ip {
        IpAddr::V4(ip) => Ok((ip, config.ip6)),
        IpAddr::V6(ip) if network.is_ipv6_only() => Ok((Ipv4Addr::UNSPECIFIED, Some(ip))),
        IpAddr::V6(ip) => anyhow::bail!(
            "node address {ip} is IPv6, but nodes of a cluster with IPv4 communicate over IPv4: set both \
             addresses, as in --node-ip 192.0.2.1,{ip}"
        ),
    }
}

/// By default, `kubepods` is a top-level cgroup, where Cilium and cAdvisor look for it. It holds the limits of all pods
/// together, so it stays below rk's cgroup while pods of an earlier release run there, or another kubelet uses it.
fn pods_cgroup_parent(config: &NodeConfig, runtime: &Runtime) -> String {
    let pods = runtime.list_pods();
    let has_pods_in = |cgroup: &str| {
        pods.iter().any(|pod| pod.phase == PodPhase::Ready && Path::new(&pod.cgroup_path).starts_with(cgroup))
    };
    let is_taken = || !has_pods_in("/kubepods") && runtime.is_cgroup_in_use("/kubepods");
    if config.has_cgroup_root || has_pods_in(&config.cgroup_root) || is_taken() {
        config.cgroup_root.clone()
    } else {
        String::new()
    }
}

fn launch_options(config: &NodeConfig, eviction: &kubelet::EvictionSettings) -> anyhow::Result<node::LaunchOptions> {
    for detail in eviction.warnings() {
        tracing::warn!(detail, "an eviction setting is not enforced as in the kubelet");
    }

    let launcher = Sandboxes::open(&config.state_dir, &config.cgroup_root).and_then(Launcher::sandboxed);
    Ok(node::LaunchOptions {
        eviction_hard: eviction.thresholds(),
        launcher: launcher.context("cannot prepare the data plane processes")?,
        runtime_handler_aliases: config.runtime_handler_aliases.clone(),
        usage_sample_interval: config.timings.usage_sample,
        is_upgrade_trial: membership::members::data_formats::is_trial(),
        network_external_ip: config.network_external_ip,
        uplink: config.uplink,
    })
}

/// Starts the node and adopts its existing pods. `pods_scope` is the scope of a pod informer that this process already
/// has. With `None`, the node watches only its own pods.
pub(crate) async fn start(
    config: &NodeConfig,
    network: &ClusterNetwork,
    client: Client,
    informers: Informers,
    pods_scope: Option<Scope>,
    stop: CancellationToken,
) -> anyhow::Result<Worker> {
    // It holds container root file systems, with setuid programs, and Secret volumes.
    startup_requirements::create_private_dir(&config.data_dir.join("agent"))?;
    crate::address::remember(&config.data_dir, config.ip);
    network.exempt_from_proxies();
    egress::exempt(std::iter::once(config.ip).chain(config.ip6.map(IpAddr::V6)).map(|ip| ip.to_string()));
    let listener = admin_socket::bind(&config.state_dir)?;
    let mut registries = registries::load(&config.registries)?;
    if !config.embedded_registry {
        registries.shared.clear();
    }
    registries.only_mirrors = config.only_mirrors;
    let turn = images::lock_store(&config.data_dir).await?;
    if config.selinux {
        enable_selinux();
    }
    let runtime = Runtime::open(RuntimeConfig {
        root: images::store_path(&config.data_dir),
        state: config.state_dir.clone(),
        exe: std::env::current_exe().context("cannot find rk's own executable")?,
        cgroup_parent: config.cgroup_root.clone(),
        registries,
    })
    .await
    .context("cannot start the container runtime")?;
    drop(turn);
    let running = admin_socket::AdminState { runtime: runtime.clone(), node: Arc::default() };
    tokio::spawn(admin_socket::serve(listener, running.clone(), stop.clone()));
    image_preload::load(runtime.images().clone(), &config.images_dir(), stop.clone())?;
    let (node_ip, node_ip6) = addresses(config, network)?;
    let usual = NetConfig::default();
    let (cluster_cidr, service_cidr) = network.ipv4_cidrs().unwrap_or((usual.cluster_cidr, usual.service_cidr));
    let by_plugins = !network.pods.is_built_in();
    let net = Net::start(NetConfig {
        state_dir: config.data_dir.join(NET_STATE_DIR),
        node_ip,
        cluster_cidr,
        service_cidr,
        second: network.ipv6_cidrs().map(|(cluster_cidr, service_cidr)| net::Ipv6Cidrs { cluster_cidr, service_cidr }),
        ipv6_alone: network.is_ipv6_only(),
        node_ip6,
        backend: match network.pods {
            PodNetwork::Rk | PodNetwork::Cni => Backend::Vxlan,
            PodNetwork::HostGw => Backend::HostGw,
            PodNetwork::Wireguard => Backend::Wireguard,
        },
        wireguard_port: config.wireguard_port,
        stand: by_plugins.then_some(NODE_LOCAL_DNS),
        services: !network.no_kube_proxy,
        ..usual
    })
    .await
    .context("cannot start the pod network")?;
    let cni = Cni::open(CNI_BIN_DIRS.map(PathBuf::from).to_vec(), config.data_dir.join("agent/net/cni"));
    let mut settings = node::NodeConfig {
        name: config.name.clone(),
        // Use the node name for kubernetes.io/hostname, so that it is unique even if hostnames are not.
        hostname: Some(config.name.clone()),
        ip: config.ip,
        external_ip: config.external_ips.first().copied(),
        second_external_ip: config.external_ips.get(1).copied(),
        labels: config.labels.clone(),
        taints: config.taints.clone(),
        cluster_domain: network.domain.clone(),
        cluster_dns: vec![cluster_dns::host_address(network).unwrap_or(network.dns)],
        dns_elsewhere: (!by_plugins).then_some(if network.dns.is_ipv4() { REMOTE_DNS_V4 } else { REMOTE_DNS_V6 }),
        ipv6_first: network.is_ipv6_primary(),
        cni: Some(cni.context("cannot load the pods' saved CNI state")?),
        network_folder: by_plugins.then(|| PathBuf::from(CNI_CONF_DIR)),
        // A server's own node calls the API in-process.
        client_certificate: pods_scope.is_none().then(|| config.data_dir.join("agent/pki/client.crt")),
        pods: pods_scope,
        static_pods: Some(config.data_dir.join("agent/pod-manifests")),
        root: config.data_dir.join("agent"),
        pod_logs: config.log_dir.join("pods"),
        container_logs: config.log_dir.join("containers"),
        cgroup_parent: pods_cgroup_parent(config, &runtime),
        kubelet_root: config.kubelet_dir.clone(),
        gpus: gpu::Settings { config: Some(config.gpu_config.clone()), ..gpu::Settings::default() },
        seccomp_root: config.data_dir.join("agent/seccomp"),
        max_pods: config.max_pods,
        pod_pids_limit: config.pod_max_pids,
        reserved: config.reserved.clone(),
        image_verification: config.image_verification.clone(),
        image_gc: config.image_gc.clone(),
        history: config.history,
        timing: node::Timing { lease_renewal: config.timings.node_lease_renewal, ..node::Timing::over(config.uplink) },
        version: host::version(),
        unfit: config.preflight_errors.clone(),
        mark: Some(check::mark(&config.check_options())),
        port_owner: |port| startup_requirements::port_owner(port, startup_requirements::Protocol::Tcp),
        ..node::NodeConfig::default()
    };
    let eviction = kubelet::apply(&config.kubelet_args, &mut settings)?;
    record_data_plane_owner(&config.data_dir, &config.state_dir)?;
    let node =
        Node::launch(settings, client, informers, runtime.clone(), net, launch_options(config, &eviction)?, stop);
    let node = node.await.context("cannot start the node")?;
    node.serve_cri(config.state_dir.join("cri.sock"));
    running.node.get_or_init(|| node.clone());
    Ok(Worker { node, runtime })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_plane_belongs_to_the_node_that_started_last() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [server, agent, state] = dirs.each_ref().map(tempfile::TempDir::path);
        assert!(!owns_data_plane(server, state));
        record_data_plane_owner(server, state).unwrap();
        assert!(owns_data_plane(server, state));
        record_data_plane_owner(agent, state).unwrap();
        assert!(!owns_data_plane(server, state) && owns_data_plane(agent, state));
    }
}
