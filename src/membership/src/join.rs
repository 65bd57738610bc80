//! The agent join protocol: the agent presents a token, and the server signs the agent's keys.
//!
//! `GET /rk/v1/ca` returns the cluster CA without authentication. The agent checks it against the hash in its token
//! before it sends any secret. `POST /rk/v1/join` takes the token as Basic authorization and a [`JoinRequest`]. Private
//! keys never leave the agent. Renewal uses the same request, authenticated with the current certificate ([`renewal`]).

mod bootstrap_tokens;
pub mod certificates;
pub mod client;
pub mod client_certificate;
pub mod exclusion;
pub mod network_switch;
pub mod previous_cas;
pub mod renewal;
pub mod server;

use crate::network_settings::ClusterNetwork;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

pub const CA_PATH: &str = "/rk/v1/ca";
pub const JOIN_PATH: &str = "/rk/v1/join";
/// The admin API for excluded nodes: GET lists them, DELETE excludes a node, and POST admits it again.
pub const NODES_PATH: &str = "/rk/v1/nodes";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) node: String,
    /// A secret generated at the first join. It binds the node name to this machine.
    pub(crate) machine_secret: String,
    pub(crate) addresses: Vec<IpAddr>,
    /// PEM signing requests for the client and the serving certificate.
    pub(crate) client_request: String,
    pub(crate) serving_request: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct JoinResponse {
    pub(crate) client_cert: String,
    pub(crate) serving_cert: String,
    pub(crate) network: ClusterNetwork,
    /// The server URLs known to the responding server.
    #[serde(default)]
    pub(crate) servers: Vec<String>,
    /// The CA bundle as PEM. It changes during CA rotation.
    #[serde(default)]
    pub(crate) ca: Option<String>,
}
