//! A server's own node, as the other servers reach it: by tunnels like any agent's, opened with the node's identity.
//! While there is no other server, nothing of this wakes up.

use super::moves::anew;
use super::sharing;
use super::worker::Worker;
use client::{Informers, ServerList};
use jiff::Timestamp;
use membership::https::Https;
use membership::join::client::verified_tls;
use membership::join::identity::Presented;
use membership::server_list;
use membership::tunnel::standing::{self, Caller};
use node::Node;
use pki::{Ca, Identity, Leaf};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Calls servers with the node's identity.
fn caller(ca: Ca, node: &Node) -> Caller {
    let identity = Leaf::Client(Identity::node(&node.config().name));
    Arc::new(move |server| {
        // Fresh for each connection: there is nothing to renew.
        let presented = Presented::new(&ca.issue(&identity, Timestamp::now())?)?;
        Ok(Https::new(server, verified_tls(ca.cert_pem(), Some(&presented))?).by_name())
    })
}

/// The node has images of others by this very server, at an address that stays when the machine gets another one.
pub(crate) fn share_images(ca: &Ca, local: SocketAddr, worker: &Worker) {
    let own = ServerList::new(vec![server_list::url(local.ip(), local.port())]);
    worker.runtime.images().share_with(sharing::peers(caller(ca.clone(), &worker.node), own));
}

/// Keeps tunnels to the other servers until `stop`. `advertise` is where this server is in the list.
pub(crate) async fn keep(
    ca: Ca,
    advertise: watch::Receiver<SocketAddr>,
    node: Node,
    informers: Informers,
    stop: CancellationToken,
) {
    let now = advertise.clone();
    anew(advertise, stop, move |turn| keep_from(ca.clone(), *now.borrow(), node.clone(), informers.clone(), turn))
        .await;
}

async fn keep_from(ca: Ca, advertise: SocketAddr, node: Node, informers: Informers, stop: CancellationToken) {
    let own = server_list::url(advertise.ip(), advertise.port());
    let list = ServerList::new(Vec::new());
    let caller = caller(ca, &node);
    let tunnels = standing::keep(list.standing(), Some(own), standing::serve(caller, node), stop.clone());
    tokio::join!(stop.run_until_cancelled(server_list::follow(list, informers, None)), tunnels);
}
