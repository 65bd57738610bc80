//! Opens tunnels from a server's own node to the other servers, as an agent does. It is idle on a single server.

use super::address_change::restart_on_change;
use super::node_startup::Worker;
use super::registry_mirror;
use client::{Informers, ServerList};
use jiff::Timestamp;
use membership::https::HttpsClient;
use membership::join::client::verified_tls;
use membership::join::client_certificate::RotatingClientCert;
use membership::server_list;
use membership::tunnel::connections::{self, ClientFactory};
use node::Node;
use pki::{Ca, Identity, Leaf};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Creates HTTPS clients with the node's identity.
fn caller(ca: Ca, node: &Node) -> ClientFactory {
    let identity = Leaf::Client(Identity::node(&node.config().name));
    Arc::new(move |server| {
        // A new certificate for each connection avoids renewal.
        let presented = RotatingClientCert::new(&ca.issue(&identity, Timestamp::now())?)?;
        Ok(HttpsClient::new(server, verified_tls(ca.cert_pem(), Some(&presented))?).by_name())
    })
}

/// Lets the node fetch other nodes' images through this server, at a local address that survives address changes.
pub(crate) fn share_images(ca: &Ca, local: SocketAddr, worker: &Worker) {
    let own = ServerList::new(vec![server_list::url(local.ip(), local.port())]);
    worker.runtime.images().share_with(registry_mirror::peers(caller(ca.clone(), &worker.node), own));
}

/// Maintains tunnels to the other servers until `stop`. `advertise` identifies this server in the list.
pub(crate) async fn run(
    ca: Ca,
    advertise: watch::Receiver<SocketAddr>,
    node: Node,
    informers: Informers,
    stop: CancellationToken,
) {
    let now = advertise.clone();
    restart_on_change(advertise, stop, move |turn| {
        run_at(ca.clone(), *now.borrow(), node.clone(), informers.clone(), turn)
    })
    .await;
}

async fn run_at(ca: Ca, advertise: SocketAddr, node: Node, informers: Informers, stop: CancellationToken) {
    let own = server_list::url(advertise.ip(), advertise.port());
    let list = ServerList::new(Vec::new());
    let caller = caller(ca, &node);
    let tunnels = connections::maintain(list.watch_active(), Some(own), connections::serve(caller, node), stop.clone());
    tokio::join!(stop.run_until_cancelled(server_list::watch(list, informers, None)), tunnels);
}
