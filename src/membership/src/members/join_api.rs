//! The handlers of the server membership API: admits joining servers, registers Raft members, and serves `rk member`
//! and the other admin commands.

use super::cluster_ca::{ClusterCa, ClusterCaError};
use super::credentials::PeerCredentials;
use super::encryption::{ClusterKeys, EncryptionError, EncryptionStatus};
use super::local_state::ClusterSettings;
use super::tokens::TokenRotation;
use super::tokens::replicated::{ClusterTokens, TokensError};
use super::{
    MEMBERS_PATH, MemberRegistration, ServerJoinRequest, ServerJoinResponse, peer_requests, self_registration,
};
use crate::join::certificates::CertificateInfo;
use crate::join::server::{self as agents, JoinService, is_reserved_name};
use crate::raft_transport::Peers;
use apiserver::ApiServer;
use client::Api;
use http::StatusCode;
use k8s_openapi::api::core::v1::Node;
use objects::names::dns1123_subdomain;
use pki::Ca;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Arc;
use storage::{MemberError, MemberId, MemberStatus, Role, Store, WITNESS_PREFIX};

const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// Why a membership request is rejected. The messages are shown to the caller.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error("the token is not valid for this cluster: run `rk token server` on a server to get the current one")]
    Token,
    #[error("this is an agent token: to join as a server, use the token from `rk token server`")]
    AgentToken,
    #[error("{0}")]
    Malformed(&'static str),
    #[error(
        "a server named {name:?} is already a member of the cluster, at {address}: choose another name with \
         --node-name, or, if that server is permanently gone, first run `rk member remove {name}` on a running \
         server"
    )]
    NameTaken { name: String, address: String },
    #[error(
        "an agent node is already named {0:?}: choose another name with --node-name, or run `kubectl delete \
         node {0}` if that machine is gone"
    )]
    NodeTaken(String),
    #[error(
        "version {theirs} cannot join this cluster, which runs {ours}: servers may differ by at most one minor \
         version"
    )]
    Version { ours: String, theirs: String },
    #[error("this server is no longer part of the cluster: use another server")]
    StaleGeneration,
    #[error("{0:?} is not a member: list the members with `rk member list`")]
    NoSuchMember(String),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error("the server cannot read the Node objects")]
    Nodes(#[source] kube::Error),
    #[error("the server could not check the token")]
    TokenCheck(#[source] agents::JoinError),
    #[error("{0}")]
    Tokens(#[from] TokensError),
    #[error("{0}")]
    Authority(#[from] ClusterCaError),
    #[error("{0}")]
    Encryption(#[from] EncryptionError),
    #[error(
        "this cluster uses encryption at rest, which the joining server's rk version does not support: install \
         the same version as on the other servers"
    )]
    CannotDecrypt,
    #[error("{0}")]
    Joins(#[source] agents::JoinError),
    #[error(
        "the old CA is still used by {0}: wait until they renew their certificates, or use --force to remove \
         it and cut them off"
    )]
    OldCaInUse(String),
    #[error("these servers run a version without CA rotation; upgrade them first: {0}")]
    OutdatedServers(String),
    #[error("the token does not admit a witness: run `rk token witness` on a server to get the current one")]
    WitnessToken,
    #[error("this is a witness token: add --witness, or use the token from `rk token server` to join as a server")]
    OnlyForWitness,
    #[error("these servers run a version without support for witnesses; upgrade them first: {0}")]
    NoWitnessSupport(String),
    #[error(
        "the cluster already has the witness {0:?}, and can have only one: to replace it, run `rk member remove {0}`"
    )]
    SecondWitness(String),
}

impl MembershipError {
    /// 503 means that the request can be retried.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Token | Self::WitnessToken => StatusCode::UNAUTHORIZED,
            Self::AgentToken | Self::OnlyForWitness => StatusCode::FORBIDDEN,
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::NoSuchMember(_) => StatusCode::NOT_FOUND,
            Self::NameTaken { .. } | Self::NodeTaken(_) | Self::Version { .. } | Self::CannotDecrypt => {
                StatusCode::CONFLICT
            }
            Self::StaleGeneration | Self::Nodes(_) | Self::TokenCheck(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Tokens(TokensError::Secret) => StatusCode::BAD_REQUEST,
            Self::Tokens(TokensError::Raced) => StatusCode::CONFLICT,
            Self::Tokens(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::OldCaInUse(_)
            | Self::OutdatedServers(_)
            | Self::NoWitnessSupport(_)
            | Self::SecondWitness(_)
            | Self::Authority(ClusterCaError::Underway | ClusterCaError::Alone | ClusterCaError::Raced) => {
                StatusCode::CONFLICT
            }
            Self::Authority(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Encryption(EncryptionError::Record(_) | EncryptionError::Objects(_)) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Encryption(_) => StatusCode::CONFLICT,
            Self::Joins(error) => error.status(),
            Self::Member(error) => match error {
                MemberError::Busy | MemberError::NoLeader | MemberError::Unknown | MemberError::Closed => {
                    StatusCode::SERVICE_UNAVAILABLE
                }
                _ => StatusCode::CONFLICT,
            },
        }
    }
}

/// One row of `rk member list`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberRow {
    pub name: String,
    /// In hex, as in log messages.
    pub id: String,
    /// `voter`, `witness` or `learner`.
    pub role: String,
    pub leader: bool,
    pub addresses: Vec<String>,
    /// How many log entries the member is behind, according to the leader.
    pub lag: Option<u64>,
    /// Seconds since the reporting server last got a response from the member.
    pub heard_seconds: Option<f64>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MemberList {
    /// `ID/GENERATION`
    pub cluster: String,
    /// The name of the reporting server.
    pub told_by: String,
    pub members: Vec<MemberRow>,
    /// The cluster's `--api-vip`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub virtual_ip: Option<std::net::IpAddr>,
}

#[derive(Clone)]
pub struct MembershipApi {
    pub store: Store,
    pub ca: Ca,
    pub authority: ClusterCa,
    /// The certificates that this server presents or has written for local use.
    pub own_leaves: Arc<dyn Fn() -> Vec<CertificateInfo> + Send + Sync>,
    pub service_account_key: Arc<str>,
    pub tokens: ClusterTokens,
    pub keys: ClusterKeys,
    pub settings: ClusterSettings,
    pub name: String,
    pub data_dir: PathBuf,
    pub credentials: Arc<PeerCredentials>,
    pub peers: Arc<Peers>,
    pub client: kube::Client,
    pub api: ApiServer,
    pub joins: JoinService,
}

impl MembershipApi {
    /// Returns the bootstrap data to a caller with the server token, or with the certificate of the named server.
    pub async fn join(
        &self,
        authorization: Option<&str>,
        server: Option<&str>,
        body: &[u8],
    ) -> Result<ServerJoinResponse, MembershipError> {
        if server.is_none() {
            self.check_token(authorization).await?;
        }
        let request: ServerJoinRequest =
            serde_json::from_slice(body).map_err(|_| MembershipError::Malformed("the request is malformed"))?;
        check_version(&host::version(), &request.version)?;
        if server.is_some_and(|certified| certified != request.name) {
            return Err(MembershipError::Malformed("the client certificate belongs to another server"));
        }
        let cluster = self.store.cluster();
        if request.generation > cluster.generation || self.store.status().excluded.is_some() {
            return Err(MembershipError::StaleGeneration);
        }
        let name = request.name;
        if !dns1123_subdomain(&name).is_empty() || is_reserved_name(&name) {
            return Err(MembershipError::Malformed("invalid server name: choose another with --node-name"));
        }
        let members = self.store.members();
        if let Some(known) = members.iter().find(|known| known.member.host_name() == name) {
            return Err(MembershipError::NameTaken { name, address: known.member.addresses.join(", ") });
        }
        self.check_node(&name).await?;
        if !request.decrypts && self.keys.are_needed()? {
            return Err(MembershipError::CannotDecrypt);
        }
        let tokens = self.tokens.current().await?;
        tracing::info!(server = %name, "sent the bootstrap data to a joining server");
        Ok(ServerJoinResponse {
            cluster: cluster.id,
            generation: cluster.generation,
            ca_cert: self.ca.cert_pem().to_owned(),
            ca_key: self.ca.key_pem().to_owned(),
            service_account_key: self.service_account_key.to_string(),
            server_token: tokens.server.to_string(),
            node_token: tokens.node.to_string(),
            settings: self.settings.clone(),
            servers: members
                .into_iter()
                .filter(|known| !known.member.is_witness())
                .flat_map(|known| known.member.addresses)
                .collect(),
        })
    }

    async fn check_token(&self, authorization: Option<&str>) -> Result<(), MembershipError> {
        let (user, secret) = authorization.and_then(agents::basic).ok_or(MembershipError::Token)?;
        if self.tokens.current().await?.server.has_secret(&secret) {
            return Ok(());
        }
        if user == crate::witness::TOKEN_USER {
            return Err(MembershipError::OnlyForWitness);
        }
        match self.joins.check_token(&user, &secret).await {
            Ok(()) | Err(agents::JoinError::Expired(_)) => Err(MembershipError::AgentToken),
            Err(error @ (agents::JoinError::Store(_) | agents::JoinError::Tokens(_))) => {
                Err(MembershipError::TokenCheck(error))
            }
            Err(_) => Err(MembershipError::Token),
        }
    }

    /// Rejects the name of an agent's Node. A control plane Node may be left from this server's earlier run. Nodes
    /// cannot set that label themselves.
    async fn check_node(&self, name: &str) -> Result<(), MembershipError> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        let node = nodes.get_opt(name).await.map_err(MembershipError::Nodes)?;
        let of_agent =
            |node: &Node| node.metadata.labels.as_ref().is_none_or(|labels| !labels.contains_key(CONTROL_PLANE));
        if node.as_ref().is_some_and(of_agent) { Err(MembershipError::NodeTaken(name.to_owned())) } else { Ok(()) }
    }

    /// Adds a server as a member, or updates the addresses of a server or witness.
    pub async fn register(&self, server: &str, body: &[u8]) -> Result<(), MembershipError> {
        let place: MemberRegistration =
            serde_json::from_slice(body).map_err(|_| MembershipError::Malformed("the request is malformed"))?;
        if place.name != server {
            return Err(MembershipError::Malformed("the client certificate belongs to another server"));
        }
        let (id, name, addresses) = (place.id, place.name.clone(), place.addresses.join(", "));
        let known = self.store.members().into_iter().find(|known| known.id == id && known.member.name == name);
        // Use the new address right away, because electing a leader to record it may need this member.
        if let Some(known) = &known {
            self.peers.moved(id, &known.member, &place.addresses);
        } else if name.starts_with(WITNESS_PREFIX) {
            // Only its token adds a witness. This server may not have received the new membership yet.
            return Err(MemberError::NoLeader.into());
        }
        // Fail fast, so that the caller can try another server.
        if self.store.reachable_leader().is_none() {
            return Err(MemberError::NoLeader.into());
        }
        // A learner repeats its request until it has caught up.
        let is_change = known.is_none_or(|known| known.member.addresses != place.addresses);
        let registered = match name.starts_with(WITNESS_PREFIX) {
            true => self.store.update_member(id, place.member()).await,
            false => self.store.add_member(id, place.member()).await,
        };
        match registered {
            Err(MemberError::NameInUse { name, id }) => {
                let known = self.store.members().into_iter().find(|known| known.id == id);
                let address = known.map(|known| known.member.addresses.join(", ")).unwrap_or_default();
                return Err(MembershipError::NameTaken { name, address });
            }
            outcome => outcome?,
        }
        if is_change {
            let id = format!("{id:016x}");
            tracing::info!(server = %name, id, %addresses, "registered a server as a cluster member");
        }
        if let Err(error) = self_registration::save_state(&self.store, &self.settings, &self.data_dir) {
            tracing::warn!(error = format!("{error:#}"), "cannot save the addresses of the other servers");
        }
        Ok(())
    }

    /// Lists the members, from the leader if it is reachable, because only the leader knows their lag.
    pub async fn list(&self, here: bool) -> MemberList {
        let status = self.store.status();
        let leader = status.members.iter().find(|known| known.leader && known.id != status.id && !here);
        let leader = leader.filter(|leader| !leader.member.is_witness());
        if let Some(leader) = leader
            && let Some(list) = self.list_from_leader(leader).await
        {
            return list;
        }
        // Raft still names a leader that has lost its quorum, and that leader still reports the last lag.
        let leader = self.store.reachable_leader();
        let present = |known: &MemberStatus| MemberRow {
            addresses: self.peers.addresses(known.id, &known.member),
            leader: leader == Some(known.id),
            lag: known.lag.filter(|_| leader.is_some()),
            ..row(known)
        };
        let mut members: Vec<_> = status.members.iter().map(present).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let virtual_ip = super::api_vip::stored(&self.store).ok().flatten();
        MemberList { cluster: status.cluster.to_string(), told_by: self.name.clone(), members, virtual_ip }
    }

    async fn list_from_leader(&self, leader: &MemberStatus) -> Option<MemberList> {
        let path = format!("{MEMBERS_PATH}?here");
        let requested = peer_requests::get_from(&self.credentials, leader, &path);
        match tokio::time::timeout(std::time::Duration::from_secs(2), requested).await {
            Ok(Ok(list)) => Some(list),
            Ok(Err(error)) => {
                tracing::debug!(
                    error = format!("{error:#}"),
                    "cannot get the member list from the leader; using the local view"
                );
                None
            }
            Err(_) => None,
        }
    }

    /// Rotates the join tokens on all servers. Nodes that have joined are not affected.
    pub async fn rotate_tokens(&self, body: &[u8]) -> Result<(), MembershipError> {
        let rotation: TokenRotation =
            serde_json::from_slice(body).map_err(|_| MembershipError::Malformed("the request is malformed"))?;
        self.tokens.rotate(&rotation).await?;
        let (servers, agents) = (rotation.server.is_some(), rotation.node.is_some());
        tracing::info!(servers, agents, "rotated the cluster's join tokens");
        Ok(())
    }

    /// This server's encryption status. Unless `here`, it is compared with the other servers'.
    pub async fn encryption(&self, here: bool) -> Result<EncryptionStatus, MembershipError> {
        let mut status = self.keys.status(here).await?;
        if !here {
            let counted = self.api.unreadable().await;
            status.unreadable = counted.map_err(|error| EncryptionError::Objects(error.to_string()))?;
        }
        Ok(status)
    }

    pub async fn change_encryption(&self, body: &[u8]) -> Result<(), MembershipError> {
        let change =
            serde_json::from_slice(body).map_err(|_| MembershipError::Malformed("the request is malformed"))?;
        Ok(self.keys.change(change).await?)
    }

    pub async fn remove(&self, which: &str) -> Result<MemberRow, MembershipError> {
        let (id, row) = self.find(which)?;
        self.store.remove_member(id).await?;
        tracing::info!(server = %row.name, id = %row.id, "server removed from the cluster");
        Ok(row)
    }

    pub async fn promote(&self, which: &str) -> Result<MemberRow, MembershipError> {
        let (id, row) = self.find(which)?;
        self.store.promote(id).await?;
        Ok(row)
    }

    /// Whether a member has this name in the Raft membership.
    pub fn has_member(&self, name: &str) -> bool {
        self.store.members().iter().any(|known| known.member.name == name)
    }

    /// Finds a member by name or by hexadecimal ID.
    fn find(&self, which: &str) -> Result<(MemberId, MemberRow), MembershipError> {
        let members = self.store.members();
        let by_name = members.iter().find(|known| known.member.host_name() == which);
        let by_id = || members.iter().find(|known| u64::from_str_radix(which, 16) == Ok(known.id));
        let known = by_name.or_else(by_id).ok_or_else(|| MembershipError::NoSuchMember(which.to_owned()))?;
        Ok((known.id, row(known)))
    }
}

fn row(known: &MemberStatus) -> MemberRow {
    MemberRow {
        name: known.member.host_name().to_owned(),
        id: format!("{:016x}", known.id),
        role: match known.role {
            Role::Voter if known.member.is_witness() => "witness",
            Role::Voter => "voter",
            Role::Learner => "learner",
        }
        .to_owned(),
        leader: known.leader,
        addresses: known.member.addresses.clone(),
        lag: known.lag,
        heard_seconds: known.heard.map(|since| since.as_secs_f64()),
    }
}

/// Checks the version skew. In a version such as `v1.36.0+rk0.1.0`, both minor versions may differ by one, to allow
/// rolling upgrades.
pub(crate) fn check_version(ours: &str, theirs: &str) -> Result<(), MembershipError> {
    let near = |a: Option<(u32, u32)>, b: Option<(u32, u32)>| {
        a.zip(b).is_some_and(|(a, b)| a.0 == b.0 && a.1.abs_diff(b.1) <= 1)
    };
    let parts = |text: &str| -> Option<((u32, u32), (u32, u32))> {
        let (kubernetes, rk) = text.strip_prefix('v')?.split_once("+rk")?;
        Some((major_minor(kubernetes)?, major_minor(rk)?))
    };
    let (mine, other) = (parts(ours), parts(theirs));
    let fits = near(mine.map(|both| both.0), other.map(|both| both.0))
        && near(mine.map(|both| both.1), other.map(|both| both.1));
    let refusal = || MembershipError::Version { ours: ours.to_owned(), theirs: theirs.chars().take(64).collect() };
    if fits { Ok(()) } else { Err(refusal()) }
}

fn major_minor(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_may_be_one_minor_version_apart() {
        let ours = "v1.36.0+rk0.3.1";
        for near in ["v1.36.4+rk0.3.0", "v1.35.0+rk0.2.9", "v1.37.0+rk0.4.0-rc.1"] {
            assert!(check_version(ours, near).is_ok(), "{near}");
        }
        for far in ["v1.34.0+rk0.3.1", "v1.36.0+rk0.5.0", "v2.36.0+rk0.3.1", "", "v1.36.0", "1.36.0+rk0.3.1"] {
            let error = check_version(ours, far).unwrap_err();
            assert!(matches!(error, MembershipError::Version { .. }) && error.to_string().contains(ours), "{far}");
        }
    }

    #[test]
    fn only_retryable_errors_return_503() {
        assert_eq!(MembershipError::from(MemberError::Busy).status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(MembershipError::from(MemberError::LastVoter(1)).status(), StatusCode::CONFLICT);
        assert_eq!(MembershipError::AgentToken.status(), StatusCode::FORBIDDEN);
    }
}
