//! Finds dead peers with [`net::Prober`], so that Services, the Ingress proxy and pool addresses can avoid them. It needs
//! only the Node objects, which may come from the offline cache. The result is local and changes no API object.
//!
//! A node on a metered link neither sends nor receives probes. Only the control plane detects its failure.

mod addresses;
pub(crate) mod condition;
mod dead_peers;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::{Api, Change, format_error};
use exposition::Exposition;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::api::{Patch, PatchParams};
use net::{PROBE_PORT, ProbeKey, Prober};
use objects::nodes::uplink::Uplink;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::addresses::PeerAddresses;
use self::condition::Outages;
pub(crate) use self::dead_peers::DeadPeers;
pub(crate) use self::targets::is_metered;
use self::targets::{MonitoredPeer, ProbePath};
use crate::network::node_changes::{NodeView, affects_readiness};
use crate::network::{NetworkContext, cluster_cidrs, sleep, validated_cidrs};

const KEY_FILE: &str = "probe.key";
/// The names of the dead peers, one per line, so that a restart of rk sends no traffic to them.
const DEAD_PEERS_FILE: &str = "dead-peers";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The node's current dead peers. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct PeerLiveness {
    dead: watch::Sender<DeadPeers>,
    /// False while this node cannot probe, in which case the number of dead peers is unknown.
    is_measured: Arc<AtomicBool>,
}

impl PeerLiveness {
    pub(crate) fn subscribe(&self) -> watch::Receiver<DeadPeers> {
        self.dead.subscribe()
    }

    /// The metrics in the Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        let mut text = String::new();
        let help = "Number of other nodes that do not respond to this node's probes.";
        if self.is_measured.load(Ordering::Relaxed) {
            text.single("rk_unreachable_peers", "gauge", help, self.dead.borrow().names().len());
        }
        text
    }
}

/// Probes the peers until the node stops. The dead peers of the previous process are published before this returns.
pub(crate) fn start(context: &Arc<NetworkContext>, uplink: Uplink) {
    let directory = &context.net.config().state_dir;
    let key = match ProbeKey::open(&directory.join(KEY_FILE)) {
        Ok(key) => key,
        Err(error) => {
            tracing::error!(error = %format_error(&error), "cannot load the probe key; this node does not detect dead nodes");
            return;
        }
    };
    let (public_key, file) = (STANDARD.encode(key.public_key()), directory.join(DEAD_PEERS_FILE));
    let mut monitor = Monitor {
        context: Arc::clone(context),
        liveness: context.peer_liveness.clone(),
        dead: std::fs::read_to_string(&file).unwrap_or_default().lines().map(str::to_owned).collect(),
        uplink,
        key,
        file,
        prober: None,
        peers: BTreeMap::new(),
        bind_failed: false,
        reported_blocked: false,
    };
    monitor.configure(&context.node.list());
    monitor.publish();
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    let work = async move { tokio::join!(monitor.run(), publish_key(&context, &public_key, uplink)) };
    tasks.spawn(stop.run_until_cancelled_owned(Box::pin(work)));
}

struct Monitor {
    context: Arc<NetworkContext>,
    liveness: PeerLiveness,
    uplink: Uplink,
    key: ProbeKey,
    file: PathBuf,
    /// `None` until the node has an address to probe from, and always on a metered link.
    prober: Option<Prober>,
    peers: BTreeMap<String, MonitoredPeer>,
    /// The names that were last published and saved.
    dead: BTreeSet<String>,
    bind_failed: bool,
    reported_blocked: bool,
}

impl Monitor {
    async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let (mut nodes, mut health, mut ip) =
            (NodeView::new(&context.node), context.health.subscribe(), context.ip.subscribe());
        // The network may have become ready before the subscription.
        health.mark_changed();
        let (mut outages, mut next_report) = (Outages::default(), None);
        loop {
            let retry = self.bind_failed.then_some(RETRY_DELAY);
            let is_offline = !context.node.is_synced_from_server();
            let has_dead = !self.dead.is_empty();
            let is_relevant = |change: &_| affects_probes(change) || (has_dead && affects_readiness(change));
            let must_configure = tokio::select! {
                () = client::backoff::until(next_report) => false,
                () = changed(self.prober.as_mut()) => false,
                is_running = nodes.next(is_relevant) => if is_running { true } else { return },
                Ok(()) = health.changed() => true,
                Ok(()) = ip.changed() => true,
                () = context.node.synced_from_server(), if is_offline => true,
                () = sleep(retry) => true,
            };
            if must_configure {
                nodes.drain(&context.config.name);
                self.configure(&nodes.list());
            }
            self.publish();
            next_report = self.report(&mut outages);
        }
    }

    /// Updates the Node condition, and returns when it changes through time alone.
    fn report(&self, outages: &mut Outages) -> Option<Instant> {
        let context = &self.context;
        let is_ready = |name: &&String| context.node.get("", name).is_some_and(|node| objects::nodes::is_ready(&node));
        let (peers, next) = outages.update(&self.dead.iter().filter(is_ready).collect(), Instant::now());
        if context.unreachable_peers.send_replace(peers.clone()) != peers {
            // Trigger an update of the node status.
            context.health.send_modify(|_| ());
        }
        next
    }

    fn has_cni(&self) -> bool {
        self.context.cni_networks.has_external_primary()
    }

    /// The address at which peers probe this node.
    fn own_ip(&self) -> Option<IpAddr> {
        let net = &self.context.net;
        if self.has_cni() {
            Some(net.node_ip())
        } else if net.config().ipv6_alone {
            net.gateway6().map(IpAddr::V6)
        } else {
            net.gateway().map(IpAddr::V4)
        }
    }

    /// Applies this node's current address and the current Node objects.
    fn configure(&mut self, nodes: &[Arc<NodeObject>]) {
        let probe_ip = self.own_ip().filter(|_| self.uplink == Uplink::Unmetered);
        let address = probe_ip.map(|ip| SocketAddr::new(ip, PROBE_PORT));
        if self.prober.as_ref().map(Prober::address) != address {
            self.prober = address.and_then(|address| self.bind(address));
        }
        let context = &self.context;
        let cidrs = (!self.has_cni()).then(|| validated_cidrs(context, nodes));
        let path = cidrs.as_ref().map_or(ProbePath::NodeAddresses(context.net.node_ip()), ProbePath::PodNetwork);
        let cluster = cluster_cidrs(context.net.config());
        self.peers = targets::monitored_peers(nodes, &context.config.name, &cluster, &path);
        let targets = self.peers.values().map(|peer| peer.target.clone());
        context.peer_addresses.send_if_modified(|known| known.update(self.own_ip(), &self.key, targets));
        if let Some(prober) = &mut self.prober {
            let probed = self.peers.values().filter(|peer| peer.uplink == Uplink::Unmetered);
            prober.set_targets(probed.map(|peer| peer.target.clone()), &self.dead);
        }
    }

    fn bind(&mut self, address: SocketAddr) -> Option<Prober> {
        let result = Prober::bind(address, &self.context.config.name, self.key.clone());
        let failed_before = std::mem::replace(&mut self.bind_failed, result.is_err());
        if let Err(error) = &result
            && !failed_before
        {
            tracing::warn!(%address, %error, "cannot open the probe port, so this node does not detect dead nodes; retrying");
        }
        result.ok()
    }

    /// The peers to treat as dead. `None` if probes cannot determine them.
    fn current_dead(&mut self) -> Option<BTreeSet<String>> {
        let prober = self.prober.as_ref()?;
        let dead = prober.dead();
        // Probes between node addresses need a firewall rule. Until one succeeds, the control plane decides if it can.
        if dead.is_empty() || !self.has_cni() || prober.has_received_ack() || !self.context.node.is_synced_from_server()
        {
            return Some(dead);
        }
        if !std::mem::replace(&mut self.reported_blocked, true) {
            tracing::warn!(
                port = PROBE_PORT,
                "no other node responds to probes; allow this UDP and TCP port between nodes"
            );
        }
        None
    }

    fn publish(&mut self) {
        let dead = self.current_dead();
        self.liveness.is_measured.store(dead.is_some(), Ordering::Relaxed);
        let dead = dead.unwrap_or_default();
        let networks = |name: &String| Some((name.clone(), self.peers.get(name)?.networks.clone()));
        let current = DeadPeers::new(dead.iter().filter_map(networks));
        self.liveness.dead.send_if_modified(|old| std::mem::replace(old, current.clone()) != current);
        if dead != self.dead {
            self.log_changes(&dead);
            self.save(dead);
        }
    }

    fn log_changes(&self, dead: &BTreeSet<String>) {
        for node in dead.difference(&self.dead) {
            tracing::warn!(%node, "node does not respond to probes; sending its traffic to other nodes");
        }
        for node in self.dead.difference(dead).filter(|node| self.peers.contains_key(*node)) {
            tracing::info!(%node, "node is reachable again; sending traffic to it");
        }
    }

    /// No flush is needed: after a power failure, probes find the dead peers again.
    fn save(&mut self, dead: BTreeSet<String>) {
        let lines: Vec<&str> = dead.iter().map(String::as_str).collect();
        if let Err(error) = std::fs::write(&self.file, lines.join("\n")) {
            tracing::debug!(file = %self.file.display(), %error, "cannot save the dead peers");
        }
        self.dead = dead;
    }
}

async fn changed(prober: Option<&mut Prober>) {
    match prober {
        Some(prober) => prober.changed().await,
        None => std::future::pending().await,
    }
}

fn affects_probes(change: &Change<NodeObject>) -> bool {
    change.old().is_none_or(|old| targets::differs(old, change.object()))
}

/// Keeps the public key in this node's annotation. Peers start probing when they see it, so the network comes first.
async fn publish_key(context: &NetworkContext, key: &str, uplink: Uplink) {
    if context.health.subscribe().wait_for(|health| health.network_ready).await.is_err() {
        return;
    }
    let (api, name) = (Api::<NodeObject>::all(context.client.clone()), &context.config.name);
    let patch = Patch::Merge(json!({"metadata": {"annotations": targets::key_annotations(key, uplink)}}));
    while context.node.until("", name, |node| targets::published_key(node) != Some((key, uplink))).await {
        if let Err(error) = api.patch(name, &PatchParams::default(), &patch).await {
            tracing::debug!(error = %format_error(&error), "cannot publish the probe key; retrying");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_counts_dead_peers() {
        let liveness = PeerLiveness::default();
        assert_eq!(liveness.metrics(), "", "nothing was probed");
        liveness.is_measured.store(true, Ordering::Relaxed);
        assert!(liveness.metrics().ends_with("\nrk_unreachable_peers 0\n"));
        liveness.dead.send_replace(DeadPeers::new([("a".to_owned(), Vec::new())]));
        assert!(liveness.metrics().ends_with("\nrk_unreachable_peers 1\n"));
    }
}
