//! `/diagnostics`: problems that only this node can see, for `rk status`. They are evaluated for each request.

use std::collections::BTreeMap;

use net::InboundCheck;
use serde::{Deserialize, Serialize};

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
