//! Node networking: the pod network, CNI plugins, Services, load balancers, DNS, NetworkPolicies and the Ingress proxy.
//!
//! This module configures the `net` crate from Node objects: this node's pod CIDR, and the other nodes as peers.
//! `pod_cidrs` validates the CIDRs first.

pub(crate) mod cni_networks;
pub(crate) mod conflicts;
pub mod dns;
pub(crate) mod dual_stack;
pub(crate) mod external_ip;
pub(crate) mod firewall;
pub(crate) mod ingress;
pub mod ip_family;
pub(crate) mod load_balancers;
pub(crate) mod node_changes;
pub(crate) mod peer_liveness;
mod pod_cidrs;
pub mod policies;
pub mod proxy_service;
pub(crate) mod rebuild_throttle;
pub(crate) mod self_test;
pub(crate) mod server_stream;
pub(crate) mod service_changes;
pub mod services;
mod wireguard_key;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::format_error;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use k8s_openapi::api::core::v1::Node as NodeObject;
use net::{Net, NetConfig, Peer, VxlanOverrides};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use tokio::sync::watch;

use self::cni_networks::CniNetworks;
use self::node_changes::{NodeView, affects_network};
use self::pod_cidrs::{CidrRejection, ValidatedCidrs};
use self::policies::PolicyCoverage;
use self::policies::peer_info::PodPeerInfo;
use self::self_test::RuntimeReadiness;
use crate::context::{Context, deref_to_base};
use crate::node_status::health::NodeHealth;
use crate::pods::worker_registry::PodWorkers;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The handles that the pod network and CNI plugins need.
pub(crate) struct NetworkContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) health: watch::Sender<NodeHealth>,
    pub(crate) runtime_readiness: RuntimeReadiness,
    pub(crate) cni_networks: Arc<CniNetworks>,
    pub(crate) policies: Arc<PolicyCoverage>,
    pub(crate) workers: Arc<PodWorkers>,
    /// The Ready nodes that have not responded to probes for a while.
    pub(crate) unreachable_peers: watch::Sender<Vec<String>>,
    pub(crate) peer_addresses: watch::Sender<peer_liveness::PeerAddresses>,
    pub(crate) peer_liveness: peer_liveness::PeerLiveness,
}

deref_to_base!(NetworkContext);

/// Watches the Node objects. Never returns.
pub(crate) fn task(context: &Arc<NetworkContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<NetworkContext>) {
    // A partial list would remove the routes to the missing nodes.
    context.node.synced().await;
    let (mut nodes, own) = (NodeView::new(&context.node), context.config.name.as_str());
    let mut applied = AppliedNetwork::default();
    let mut backoff = Backoff::without_jitter(INITIAL_RETRY_DELAY, Duration::from_secs(30));
    let mut in_sync = true;
    let mut key_valid_for = wireguard_key::KEY_LIFETIME;
    loop {
        // Wake up on a change, or to retry what the kernel rejected.
        tokio::select! {
            is_alive = nodes.next(|change| affects_network(change, own)) => if !is_alive { return },
            () = backoff.sleep(), if !in_sync => {}
            () = tokio::time::sleep(key_valid_for), if in_sync => {}
            () = context.policies.synced(), if !in_sync && !context.policies.is_synced() => {}
        }
        nodes.drain(own);
        in_sync = applied.apply(&context, validated_cidrs(&context, &nodes.list())).await;
        match wireguard_key::sync_key(&context).await {
            Some(rest) => key_valid_for = rest,
            None => in_sync = false,
        }
        if in_sync {
            backoff.reset();
        }
    }
}

/// Restores the pod network from the API before anything else happens, so that running pods are found with their
/// addresses and the node's readiness does not change.
pub(crate) async fn resume(context: &NetworkContext) {
    context.node.synced().await;
    let ValidatedCidrs { own, own6, peers, vxlan, .. } = validated_cidrs(context, &context.node.list());
    let mut applied = AppliedNetwork::default();
    if own6.is_some() {
        context.pods.synced().await;
    }
    applied.apply_pod_cidrs(context, own, own6).await;
    if applied.pod_cidr == own && applied.apply_peers(context, (peers, vxlan)).await {
        crate::network::dns::reject_queries_until_started(context, &context.net).await;
    }
}

/// The cluster CIDR of each IP family.
fn cluster_cidrs(config: &NetConfig) -> Vec<IpNet> {
    let first = Some(IpNet::V4(config.cluster_cidr)).filter(|_| !config.ipv6_alone);
    let second = config.second.as_ref().map(|second| IpNet::V6(second.cluster_cidr));
    first.into_iter().chain(second).collect()
}

fn validated_cidrs(context: &NetworkContext, nodes: &[Arc<NodeObject>]) -> ValidatedCidrs {
    let config = context.net.config();
    let cluster = cluster_cidrs(config);
    let mut ranges = pod_cidrs::validate(nodes, &context.config.name, &cluster, &host_networks(config));
    if config.ipv6_alone {
        ranges.own = ranges.own6.map(|_| net::placeholder_cidr());
    }
    ranges
}

/// The host's networks, except those that rk creates.
fn host_networks(config: &NetConfig) -> Vec<IpNet> {
    let interfaces = getifaddrs().inspect_err(|error| {
        tracing::warn!(%error, "cannot list this host's networks to \
        check pod CIDRs for overlaps")
    });
    let others = interfaces.into_iter().flatten();
    let others =
        others.filter(|one| ![&config.bridge, &config.overlay, &config.wireguard].contains(&&one.interface_name));
    others.filter_map(|interface| network(&interface)).map(|network| network.trunc()).collect()
}

fn network(interface: &InterfaceAddress) -> Option<IpNet> {
    let (address, mask) = (interface.address.as_ref()?, interface.netmask.as_ref()?);
    if let (Some(address), Some(mask)) = (address.as_sockaddr_in(), mask.as_sockaddr_in()) {
        return IpNet::with_netmask(address.ip().into(), mask.ip().into()).ok();
    }
    let (address, mask) = (address.as_sockaddr_in6()?.ip(), mask.as_sockaddr_in6()?.ip());
    IpNet::with_netmask(address.into(), mask.into()).ok()
}

type PeersAndOverrides = (Vec<Peer>, VxlanOverrides);

/// The configuration that has been applied to the network.
#[derive(Default)]
struct AppliedNetwork {
    pod_cidr: Option<Ipv4Net>,
    peers: Option<PeersAndOverrides>,
    ignored: BTreeMap<(String, IpNet), CidrRejection>,
    /// Whether setting the IPv6 pod CIDR failed, as it does on a host without IPv6.
    ipv6_failed: bool,
}

impl AppliedNetwork {
    /// Applies the changes. Returns false if any of them failed.
    async fn apply(&mut self, context: &NetworkContext, ranges: ValidatedCidrs) -> bool {
        for ((node, range), why) in ranges.ignored.iter().filter(|(which, why)| self.ignored.get(*which) != Some(*why))
        {
            tracing::warn!(%node, %range, %why, "ignoring a node's pod CIDR");
        }
        self.ignored = ranges.ignored;
        self.apply_pod_cidrs(context, ranges.own, ranges.own6).await
            & self.apply_peers(context, (ranges.peers, ranges.vxlan)).await
    }

    /// Applies this node's pod CIDRs. Returns false if one failed. If only IPv6 fails, the node continues with IPv4.
    async fn apply_pod_cidrs(
        &mut self,
        context: &NetworkContext,
        first: Option<Ipv4Net>,
        second: Option<Ipv6Net>,
    ) -> bool {
        if context.cni_networks.has_external_primary() {
            return true;
        }
        let wanted = first.filter(|wanted| self.pod_cidr != Some(*wanted));
        if let Some(wanted) = wanted
            && let Err(error) = context.net.set_pod_cidr(wanted).await
        {
            tracing::error!(%wanted, error = %format_error(&error), "cannot configure the node's pod CIDR; retrying");
            return false;
        }
        // Pods that start from now on get both addresses at once.
        let both = first.is_none() || self.apply_ipv6_cidr(context, second).await;
        let Some(wanted) = wanted else { return both };
        if !both && context.net.config().ipv6_alone {
            // An IPv6-only node has no other family to continue with.
            return false;
        }
        if !crate::network::self_test::network_works(context).await {
            return false;
        }
        self.pod_cidr = Some(wanted);
        // Wake the pods that are waiting for the network.
        context.workers.wake_all();
        context.health.send_modify(|health| health.network_ready = true);
        both
    }

    /// Adds or removes the IPv6 addresses of the node's pods. Returns false if that must be retried.
    async fn apply_ipv6_cidr(&mut self, context: &NetworkContext, wanted: Option<Ipv6Net>) -> bool {
        if context.dual_stack.borrow().pod_cidr == wanted {
            return true;
        }
        // Running pods get their addresses at once, so the network policies must be known first.
        if wanted.is_some() && !context.policies.is_synced() && any_pod_lacks_ipv6(context) {
            return false;
        }
        if let Err(error) = context.net.set_pod_cidr6(wanted).await {
            if !std::mem::replace(&mut self.ipv6_failed, true) {
                tracing::error!(?wanted, error = %format_error(&error), "cannot configure the node's IPv6 pod CIDR; pods have no IPv6 addresses; retrying");
            }
            return false;
        }
        self.ipv6_failed = false;
        context.dual_stack.send_modify(|here| here.pod_cidr = wanted);
        // The statuses of running pods contain the addresses.
        context.workers.wake_all();
        true
    }

    /// Applies the list of peer nodes. Returns false if that failed.
    async fn apply_peers(&mut self, context: &NetworkContext, wanted: PeersAndOverrides) -> bool {
        if self.peers.as_ref() == Some(&wanted) {
            return true;
        }
        if let Err(error) = context.net.set_peers_behind_nat(wanted.0.clone(), wanted.1.clone()).await {
            tracing::error!(error = %format_error(&error), "cannot update the overlay network's peers; pods on other \
                nodes may be unreachable");
            return false;
        }
        self.peers = Some(wanted);
        true
    }
}

/// Whether any pod of this node runs without an IPv6 address.
fn any_pod_lacks_ipv6(context: &NetworkContext) -> bool {
    let pods = context.pods.list();
    let mut own = pods.iter().filter(|pod| context.is_bound_here(pod)).filter_map(|pod| PodPeerInfo::from_pod(pod));
    own.any(|pod| pod.ip.is_some() && pod.ip6.is_none())
}

/// Sleeps until the next retry, or forever if there is nothing to retry.
pub(crate) async fn sleep(delay: Option<Duration>) {
    match delay {
        Some(delay) => tokio::time::sleep(delay).await,
        None => std::future::pending().await,
    }
}
