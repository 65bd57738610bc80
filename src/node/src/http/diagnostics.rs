//! `/diagnostics`: problems that only this node can see, for `rk status`. They are evaluated for each request.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use net::InboundCheck;
use serde::{Deserialize, Serialize};

use crate::Node;

pub const PATH: &str = "/diagnostics";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Diagnostics {
    /// The host firewall's verdict for the Ingress proxy's ports 80 and 443, on each of the node's addresses. Empty
    /// while the proxy does not listen.
    pub ingress_ports: Vec<InboundCheck>,
    /// The pods that wait for their volumes, by UID. The value is the last error, or empty if no attempt has failed.
    pub volume_waits: BTreeMap<String, String>,
}

pub(super) async fn collect(node: &Node) -> Diagnostics {
    let (ingress, ips) = (&node.subsystems.ingress, node.context.ips());
    let ports = ingress.ingresses.subscribe_redirects().borrow().shared_ports.clone();
    let addresses: Vec<SocketAddr> =
        ips.iter().flat_map(|ip| ports.iter().map(move |port| SocketAddr::new(*ip, *port))).collect();
    Diagnostics {
        ingress_ports: ingress.net.check_inbound(&addresses).await,
        volume_waits: node.subsystems.network.workers.volume_waits(),
    }
}
