//! Serves Ingresses on every node. The proxy listens on ports 80 and 443 while any Ingress belongs to rk, and on the
//! ports that Gateways request.
//!
//! ```text
//! on servers:  Ingresses, Services, Secrets ─► compile ─► table_entries ─┐ (/rk/v1/ingress)
//! on nodes:                 the proxy process ◄─ table, sockets ◄──────┘
//! ```
//!
//! Servers compile the Ingresses, so that nodes receive the certificates that they need and no other Secrets.

mod ports;
mod redirects;
mod table_stream;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use dataplane::{Config, DataPlane};
use ingress::table_entries::{self, TableEntries};
use k8s_openapi::api::core::v1::Service;
use net::Net;
use tokio::sync::watch;

use self::ports::ProxyPorts;
pub(crate) use self::redirects::{Ingresses, ProxyRedirects};
use crate::context::{Context, deref_to_base};
use crate::network::peer_liveness::PeerLiveness;
use crate::network::services::nodes_changed;
use crate::network::sleep;

/// The interval for retrying a busy port, since there is no notification when it becomes free.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// The handles that the Ingress proxy needs.
pub(crate) struct IngressContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) services: Informer<Service>,
    pub(crate) ingresses: Arc<Ingresses>,
    pub(crate) data_plane: Arc<DataPlane>,
    pub(crate) peer_liveness: PeerLiveness,
}

deref_to_base!(IngressContext);

/// Configures the proxy until the node stops. Call it before the Service proxy starts, which then keeps redirecting
/// traffic to a proxy that is already running.
pub(crate) fn start(context: &Arc<IngressContext>) {
    if !context.data_plane.proxy.adopted_sockets().is_empty() {
        context.ingresses.restore_redirects(&context.config.root);
    }
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &IngressContext) {
    let ((tables, received), (closed, closed_ports)) = (watch::channel(None), watch::channel(None));
    context.node.synced().await;
    tokio::join!(
        table_stream::follow(context, &tables, !context.data_plane.proxy.adopted_sockets().is_empty()),
        configure_proxy(context, received, &closed),
        ports::publish_closed_ports(context, closed_ports),
    );
}

/// Applies each table, and applies it again when the node's addresses or dead peers change, or a port may be free.
async fn configure_proxy(
    context: &IngressContext,
    mut tables: watch::Receiver<Option<TableEntries>>,
    closed_ports: &watch::Sender<Option<String>>,
) {
    if tables.wait_for(Option::is_some).await.is_err() {
        return;
    }
    let (mut nodes, mut ip, mut ipv6) =
        (context.node.subscribe(), context.ip.subscribe(), context.dual_stack.subscribe());
    let (mut ports, mut dead_peers) = (ProxyPorts::default(), context.peer_liveness.subscribe());
    loop {
        let external_ips = external_addresses(context);
        let (config, redirects) = {
            let entries = tables.borrow_and_update();
            let Some(entries) = entries.as_ref() else { return };
            ports.update(context, &table_entries::listen_ports(entries), &table_entries::datagrams(entries));
            let mut table = table_entries::table(entries);
            table_entries::add_local_addresses(&mut table, &external_ips, &context.ips());
            let dead = dead_peers.borrow_and_update();
            table.backends.values_mut().for_each(|endpoints| dead.retain_reachable(endpoints));
            tracing::debug!(routes = table.routes.len(), "updating Ingress routes");
            (Config::proxy(table.into(), ports.modes()), ports.redirects(table_entries::addresses(entries)))
        };
        // After a failure, the supervisor starts another proxy with this configuration.
        context.data_plane.proxy.apply(config, ports.sockets()).await;
        context.ingresses.set_redirects(&context.config.root, redirects);
        let closed = Some(ports.closed_tcp_ports());
        closed_ports.send_if_modified(|known| std::mem::replace(known, closed.clone()) != closed);
        let is_alive = tokio::select! {
            changed = tables.changed() => changed.is_ok(),
            // A cloud controller may report an address long after the node has joined.
            is_alive = nodes_changed(&mut nodes, || external_addresses(context) != external_ips) => is_alive,
            Ok(()) = dead_peers.changed() => true,
            Ok(()) = ip.changed() => true,
            Ok(()) = ipv6.changed() => true,
            () = sleep((!ports.are_all_open()).then_some(RETRY_INTERVAL)) => true,
        };
        if !is_alive {
            return;
        }
    }
}

fn external_addresses(context: &IngressContext) -> Vec<IpAddr> {
    let node = context.own_node();
    let addresses = node.iter().filter_map(|node| node.status.as_ref()).flat_map(|one| one.addresses.iter().flatten());
    addresses.filter(|one| one.type_ == "ExternalIP").filter_map(|one| one.address.parse().ok()).collect()
}
