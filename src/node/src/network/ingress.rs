//! Serves Ingresses on every node. The proxy listens on ports 80 and 443 while any Ingress belongs to rk, and on the
//! ports that Gateways request.
//!
//! ```text
//! on servers:  Ingresses, Services, Secrets ─► compile ─► table_delta ─┐ (/rk/v1/ingress)
//! on nodes:                                              proxy::Proxy ◄┘
//! ```
//!
//! Servers compile the Ingresses, so that nodes receive the certificates that they need and no other Secrets.

mod ports;
mod table_stream;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use client::{Informer, format_error};
use ingress::table_delta::{self, Addresses, ListenPorts, TableEntries, UdpPorts};
use k8s_openapi::api::core::v1::Service;
use net::Net;
use proxy::Proxy;
use tokio::sync::watch;

use crate::context::{Context, deref_to_base};
use crate::network::peer_liveness::PeerLiveness;
use crate::network::services::nodes_changed;

/// The handles that the Ingress proxy needs.
pub(crate) struct IngressContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) services: Informer<Service>,
    pub(crate) ingresses: Arc<Ingresses>,
    pub(crate) peer_liveness: PeerLiveness,
}

deref_to_base!(IngressContext);

/// The node's proxy, and the traffic that the network redirects to it.
#[derive(Default)]
pub(crate) struct Ingresses {
    /// Created on first use.
    proxy: OnceLock<Arc<Proxy>>,
    redirects: watch::Sender<ProxyRedirects>,
}

/// The traffic to Gateway addresses that is redirected to the proxy.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ProxyRedirects {
    /// The ports that accept TCP connections.
    pub(crate) addresses: Addresses,
    /// The UDP addresses, each with the node port that receives its datagrams.
    pub(crate) datagrams: BTreeMap<SocketAddr, u16>,
}

impl Ingresses {
    /// The proxy's metrics in Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        self.proxy.get().map(|proxy| proxy.metrics()).unwrap_or_default()
    }

    pub(crate) fn subscribe_redirects(&self) -> watch::Receiver<ProxyRedirects> {
        self.redirects.subscribe()
    }

    fn update_redirects(&self, change: impl FnOnce(&mut ProxyRedirects)) {
        self.redirects.send_if_modified(|known| {
            let before = known.clone();
            change(known);
            *known != before
        });
    }
}

/// The ports and addresses that the proxy should listen on.
#[derive(Clone, Default, PartialEq, Eq)]
struct DesiredListeners {
    listeners: ListenPorts,
    datagrams: UdpPorts,
    addresses: Addresses,
}

/// Serves until the node stops.
pub(crate) fn start(context: &Arc<IngressContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &IngressContext) {
    let desired = watch::Sender::new(DesiredListeners::default());
    context.node.synced().await;
    let (doors, datagrams) = (desired.subscribe(), desired.subscribe());
    tokio::join!(
        follow(context, &desired),
        ports::sync_tcp_ports(context, doors),
        ports::sync_udp_ports(context, datagrams)
    );
}

/// Returns the proxy, creating it on first use.
fn proxy(context: &IngressContext) -> Option<&Arc<Proxy>> {
    let slot = &context.ingresses.proxy;
    if slot.get().is_none() {
        let tls = egress::tls::Verifier::no_checks().into_config().map_err(|error| format_error(&error));
        match tls.and_then(|tls| Proxy::new(&tls).map_err(|error| format_error(&error))) {
            Ok(proxy) => drop(slot.set(Arc::new(proxy.with_system_roots(egress::system_roots)))),
            Err(error) => {
                tracing::error!(%error, "cannot create the Ingress proxy; Ingresses are not served on this node")
            }
        }
    }
    slot.get()
}

/// Applies each table, and applies it again when the node's addresses or its dead peers change.
async fn follow(context: &IngressContext, desired: &watch::Sender<DesiredListeners>) {
    let (tables, mut received) = watch::channel(None);
    let apply = async {
        let (mut nodes, mut here) = (context.node.subscribe(), node_addresses(context));
        let mut dead_peers = context.peer_liveness.subscribe();
        loop {
            let is_alive = tokio::select! {
                changed = received.changed() => changed.is_ok(),
                changed = dead_peers.changed() => changed.is_ok(),
                // A cloud controller may report an address long after the node has joined.
                is_alive = nodes_changed(&mut nodes, || node_addresses(context) != here) => is_alive,
            };
            if !is_alive {
                return;
            }
            here = node_addresses(context);
            if let Some(entries) = received.borrow_and_update().as_ref() {
                set(context, entries, desired);
            }
        }
    };
    tokio::join!(table_stream::follow(context, &tables), apply);
}

fn set(context: &IngressContext, pieces: &TableEntries, desired: &watch::Sender<DesiredListeners>) {
    let mut table = table_delta::table(pieces);
    let (outside, inside) = node_addresses(context);
    table_delta::add_local_addresses(&mut table, &outside, &inside);
    let dead = context.peer_liveness.subscribe().borrow().clone();
    table.backends.values_mut().for_each(|endpoints| dead.retain_reachable(endpoints));
    let (listeners, datagrams) = (table_delta::listen_ports(pieces), table_delta::datagrams(pieces));
    // Do not create a proxy if there is nothing to serve.
    let is_needed = !listeners.is_empty() || !datagrams.is_empty() || context.ingresses.proxy.get().is_some();
    if is_needed && let Some(proxy) = proxy(context) {
        tracing::debug!(routes = table.routes.len(), "updated Ingress routes");
        proxy.set(table);
    }
    let now = DesiredListeners { listeners, datagrams, addresses: table_delta::addresses(pieces) };
    desired.send_if_modified(|before| {
        let differs = *before != now;
        *before = now;
        differs
    });
}

/// The node's external addresses, and the local addresses at which packets arrive.
fn node_addresses(context: &IngressContext) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let node = context.own_node();
    let addresses = node.iter().filter_map(|node| node.status.as_ref()).flat_map(|one| one.addresses.iter().flatten());
    let outside = addresses.filter(|one| one.type_ == "ExternalIP").filter_map(|one| one.address.parse().ok());
    (outside.collect(), context.ips())
}
