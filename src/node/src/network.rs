//! Networking of the node: the pod network, CNI plugins, Services, load balancers, DNS, NetworkPolicies and the Ingress proxy.
//!
//! Feeds the node network what the API says of nodes, as far as it can be believed ([`ranges`]): its own pod range and the
//! other nodes as peers.

pub(crate) mod balancers;
pub mod dns;
pub(crate) mod endless;
pub mod family;
pub(crate) mod firewall;
pub(crate) mod ingress;
mod key;
pub(crate) mod pace;
pub mod policies;
mod ranges;
pub(crate) mod second;
pub mod services;
pub(crate) mod trial;
pub(crate) mod wires;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::chain;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use net::{Net, NetConfig, Peer};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use tokio::sync::watch;

use self::policies::Covered;
use self::policies::facts::PodFacts;
use self::ranges::{Ranges, Unfit};
use self::trial::Trial;
use self::wires::Wires;
use crate::context::{Context, deref_to_base};
use crate::node_status::health::Health;
use crate::pods::workers::Workers;

const FIRST_PAUSE: Duration = Duration::from_millis(200);

/// The handles that the pod network and CNI plugins need.
pub(crate) struct NetworkContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) health: watch::Sender<Health>,
    pub(crate) trial: Trial,
    pub(crate) wires: Arc<Wires>,
    pub(crate) policies: Arc<Covered>,
    pub(crate) workers: Arc<Workers>,
}

deref_to_base!(NetworkContext);

/// Follows the Node objects for ever.
pub(crate) fn task(context: &Arc<NetworkContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(run(context))
}

async fn run(context: Arc<NetworkContext>) {
    let mut changes = context.node.subscribe();
    let mut known = Known::default();
    let mut pause = FIRST_PAUSE;
    let mut settled = true;
    let mut key_rests = key::LIFE;
    loop {
        // A change, or another try at what the kernel refused.
        tokio::select! {
            change = changes.next() => if change.is_none() { return },
            () = tokio::time::sleep(pause), if !settled => pause = (pause * 2).min(Duration::from_secs(30)),
            () = tokio::time::sleep(key_rests), if settled => {}
            () = context.policies.known(), if !settled && !context.policies.is_known() => {}
        }
        settled = known.take(&context, ranges(&context)).await;
        match key::follow(&context).await {
            Some(rest) => key_rests = rest,
            None => settled = false,
        }
        if settled {
            pause = FIRST_PAUSE;
        }
    }
}

/// Takes up what the API knows of this node's network, before anything else is done or told: pods that run are found with
/// their addresses, and the node is as ready as it was.
pub(crate) async fn resume(context: &NetworkContext) {
    context.node.synced().await;
    let Ranges { own, own6, peers, .. } = ranges(context);
    let mut known = Known::default();
    if own6.is_some() {
        context.pods.synced().await;
    }
    known.ranges(context, own, own6).await;
    if known.range == own && known.peers(context, peers).await {
        crate::network::dns::announce(context, &context.net).await;
    }
}

fn ranges(context: &NetworkContext) -> Ranges {
    let config = context.net.config();
    let first = Some(IpNet::V4(config.cluster_cidr)).filter(|_| !config.ipv6_alone);
    let second = config.second.as_ref().map(|second| IpNet::V6(second.cluster_cidr));
    let cluster: Vec<IpNet> = first.into_iter().chain(second).collect();
    let mut ranges = ranges::sort_out(&context.node.list(), &context.config.name, &cluster, &networks(config));
    if config.ipv6_alone {
        ranges.own = ranges.own6.map(|_| net::places());
    }
    ranges
}

/// The networks of this host, but for those that rk makes itself.
fn networks(config: &NetConfig) -> Vec<IpNet> {
    let interfaces = getifaddrs().inspect_err(|error| tracing::warn!(%error, "cannot list this host's networks"));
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

/// What the network has been told.
#[derive(Default)]
struct Known {
    range: Option<Ipv4Net>,
    peers: Option<Vec<Peer>>,
    ignored: BTreeMap<(String, IpNet), Unfit>,
    /// Whether the network refuses the IPv6 range, as it does on a machine without IPv6.
    is_refused: bool,
}

impl Known {
    /// Tells what is new; false: some of it was refused.
    async fn take(&mut self, context: &NetworkContext, ranges: Ranges) -> bool {
        for ((node, range), why) in ranges.ignored.iter().filter(|(which, why)| self.ignored.get(*which) != Some(*why))
        {
            tracing::warn!(%node, %range, %why, "a node's range of pod addresses is ignored");
        }
        self.ignored = ranges.ignored;
        self.ranges(context, ranges.own, ranges.own6).await & self.peers(context, ranges.peers).await
    }

    /// Tells the node's own ranges; false: one was refused. Without its IPv6 addresses the node goes on as it did before there were
    /// any.
    async fn ranges(&mut self, context: &NetworkContext, first: Option<Ipv4Net>, second: Option<Ipv6Net>) -> bool {
        if context.wires.are_of_others() {
            return true;
        }
        let wanted = first.filter(|wanted| self.range != Some(*wanted));
        if let Some(wanted) = wanted
            && let Err(error) = context.net.set_pod_cidr(wanted).await
        {
            tracing::error!(%wanted, error = %chain(&error), "cannot use the pod range");
            return false;
        }
        // Pods that begin now have both addresses at once.
        let both = first.is_none() || self.second(context, second).await;
        let Some(wanted) = wanted else { return both };
        if !both && context.net.config().ipv6_alone {
            // There is nothing else to go on with.
            return false;
        }
        if !crate::network::trial::network_works(context).await {
            return false;
        }
        self.range = Some(wanted);
        // Pods that were waiting for the network can go on.
        context.workers.wake_all();
        context.health.send_modify(|health| health.network = true);
        both
    }

    /// Gives the node's pods their IPv6 addresses, or takes them away; false: not yet.
    async fn second(&mut self, context: &NetworkContext, wanted: Option<Ipv6Net>) -> bool {
        if context.second.borrow().range == wanted {
            return true;
        }
        // Those that run get theirs at once: by then it has to be known whom they may talk to.
        if wanted.is_some() && !context.policies.is_known() && some_have_one_address(context) {
            return false;
        }
        if let Err(error) = context.net.set_pod_cidr6(wanted).await {
            if !std::mem::replace(&mut self.is_refused, true) {
                tracing::error!(?wanted, error = %chain(&error), "pods of this node have no IPv6 addresses; trying again");
            }
            return false;
        }
        self.is_refused = false;
        context.second.send_modify(|here| here.range = wanted);
        // It is in the status of pods that run, too.
        context.workers.wake_all();
        true
    }

    /// Tells the other nodes; false: they were refused.
    async fn peers(&mut self, context: &NetworkContext, wanted: Vec<Peer>) -> bool {
        if self.peers.as_ref() == Some(&wanted) {
            return true;
        }
        if let Err(error) = context.net.set_peers(wanted.clone()).await {
            tracing::error!(error = %chain(&error), "cannot set the peers of the overlay");
            return false;
        }
        self.peers = Some(wanted);
        true
    }
}

/// Whether a pod of this node runs without an IPv6 address.
fn some_have_one_address(context: &NetworkContext) -> bool {
    let pods = context.pods.list();
    let mut own = pods.iter().filter(|pod| context.is_mine(pod)).filter_map(|pod| PodFacts::of(pod));
    own.any(|pod| pod.ip.is_some() && pod.ip6.is_none())
}

/// Until it is time to try again; for ever where nothing has to be.
pub(crate) async fn sleep(pause: Option<Duration>) {
    match pause {
        Some(pause) => tokio::time::sleep(pause).await,
        None => std::future::pending().await,
    }
}
