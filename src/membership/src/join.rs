//! How a machine becomes a node: the agent shows the token, the server certifies the agent's keys.
//!
//! `GET /rk/v1/ca` gives the cluster's CA certificate to anyone; the agent checks it against the hash in its token
//! before it sends anything. `POST /rk/v1/join` takes the token's user and secret (Basic authorization) and a
//! [`JoinRequest`]; only public keys travel. A node renews its certificates by the same request, shown the one that it has
//! instead of the token ([`renewal`]).

mod bootstrap;
pub mod certificates;
pub mod client;
pub mod exclusion;
pub mod former;
pub mod going_over;
pub mod identity;
pub mod renewal;
pub mod server;

use crate::network::ClusterNetwork;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

pub const CA_PATH: &str = "/rk/v1/ca";
pub const JOIN_PATH: &str = "/rk/v1/join";
/// GET: those that are shut out. DELETE of one: shuts it out. POST to one: lets it in again. For administrators.
pub const NODES_PATH: &str = "/rk/v1/nodes";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) node: String,
    /// A secret this machine made at its first join; ties the node's name to the machine.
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
    /// URLs of the cluster's servers, as far as the one that answers knows them.
    #[serde(default)]
    pub(crate) servers: Vec<String>,
    /// What the cluster trusts, PEM: it may go over to another authority.
    #[serde(default)]
    pub(crate) ca: Option<String>,
}
