//! High availability: how a server joins the cluster and maintains its membership.
//!
//! A new server talks to any running server:
//! 1. `GET /rk/v1/ca` returns the CA, which is checked against the token's hash.
//! 2. `POST /rk/v1/servers`, with the token or a server certificate, returns keys, tokens, settings and the cluster ID.
//! 3. The new server opens an empty datastore and starts serving.
//! 4. `POST /rk/v1/members`, with its server certificate, adds it as a Raft learner.
//! 5. It catches up and promotes itself to a voter ([`self_registration`]).
//!
//! Every step before the last can be interrupted and repeated. Step 2 returns all of the cluster's secrets. They are
//! written to private files ([`local_state`]) and never logged.

pub mod api_vip;
pub mod bootstrap;
pub mod certificates;
pub mod cluster_ca;
pub mod credentials;
pub mod custom_ca;
pub mod data_formats;
pub mod dual_stack;
pub mod encryption;
pub mod join_api;
pub mod local_state;
pub(crate) mod peer_requests;
pub(crate) mod seal;
pub mod sealed_record;
pub mod self_registration;
pub mod tokens;

use local_state::ClusterSettings;
use serde::{Deserialize, Serialize};
use storage::{ClusterId, Member, MemberId};

pub const RAFT_PATH: &str = "/rk/v1/raft";
pub const SERVER_JOIN_PATH: &str = "/rk/v1/servers";
pub const TOKENS_PATH: &str = "/rk/v1/tokens";
pub const MEMBERS_PATH: &str = "/rk/v1/members";
pub const CERTIFICATES_PATH: &str = "/rk/v1/certificates";
pub const ENCRYPTION_PATH: &str = "/rk/v1/encryption";

/// The request to join the cluster as a server.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServerJoinRequest {
    pub(crate) name: String,
    pub(crate) version: String,
    /// The minimum cluster generation. A server from before a recovery must not admit others.
    #[serde(default)]
    pub(crate) generation: u64,
    /// Whether the joining version supports encryption at rest.
    #[serde(default)]
    pub(crate) decrypts: bool,
}

/// The bootstrap data for a joining server. Not `Debug`, because it holds the cluster's secrets.
#[derive(Serialize, Deserialize)]
pub struct ServerJoinResponse {
    pub(crate) cluster: u64,
    pub(crate) generation: u64,
    pub(crate) ca_cert: String,
    pub(crate) ca_key: String,
    pub(crate) service_account_key: String,
    pub(crate) server_token: String,
    pub(crate) node_token: String,
    pub(crate) settings: ClusterSettings,
    /// `HOST:PORT` of each server.
    pub(crate) servers: Vec<String>,
}

impl ServerJoinResponse {
    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId { id: self.cluster, generation: self.generation }
    }
}

/// The Raft ID, name and addresses that a server reports for itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MemberRegistration {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    pub(crate) addresses: Vec<String>,
}

impl MemberRegistration {
    pub(crate) fn member(self) -> Member {
        Member { name: self.name, addresses: self.addresses }
    }
}
