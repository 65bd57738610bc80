//! The server's side of a join: checks the token, binds the node name to the machine, and issues certificates.
//!
//! A node authenticates with a token, or with its certificate, even an expired one, as long as its Node object exists.
//! After the Node is deleted, it needs a valid token. A cluster that was restored from before a node's join has neither
//! its Node nor its password Secret, and accepts its unexpired certificate. Nodes on the [`super::exclusion`] list are
//! always rejected.

use super::{JoinRequest, JoinResponse, bootstrap_tokens};
use crate::members::cluster_ca::ClusterCa;
use crate::members::dual_stack;
use crate::members::tokens::replicated::{ClusterTokens, TokensError};
use crate::network_settings::ClusterNetwork;
use crate::server_list;
use apiserver::{EXPIRED_NODE, Exclusions, User};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::Api;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use objects::names::dns1123_subdomain;
use objects::secrets;
use pki::{Ca, Identity, Leaf};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::sync::Arc;
use storage::{MemberStatus, Store, StoreError};

const NAMESPACE: &str = "kube-system";
const HASH_KEY: &str = "hash";
/// Set on a password Secret once its machine has registered as a Node.
const REGISTERED_ANNOTATION: &str = "rk.io/arrived";
const NODE_USER: &str = "system:node:";
/// How long a name is reserved for a machine whose Node does not exist yet.
const NAME_RESERVATION_TTL: SignedDuration = SignedDuration::from_secs(60);

/// Why a join is rejected. The messages are shown on the joining machine.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error(
        "the token is not valid for this cluster, or has expired: run `rk token` on the server to get the current one"
    )]
    Token,
    #[error("the token expired at {0}: create a new one with `rk token create` on the server")]
    Expired(String),
    #[error("node {0:?} was deleted from the cluster, so its certificate cannot be renewed: rejoin with a token")]
    Deleted(String),
    #[error("node {0:?} is excluded from this cluster: run `rk node admit {0}` on a server to allow it again")]
    Excluded(String),
    #[error(
        "node name {0:?} belongs to another machine: it is a name or address of this cluster's servers; choose \
         another with --node-name"
    )]
    ServersName(String),
    #[error(
        "node name {0:?} belongs to another machine: choose another with --node-name, or on the server run \
         `kubectl delete node {0}` if that machine is gone"
    )]
    NameTaken(String),
    #[error("{0:?} is a server: remove it with `rk member remove {0}`")]
    IsServer(String),
    #[error("no node {0:?} has joined: list the nodes with `kubectl get nodes`")]
    NoSuchNode(String),
    #[error("node {0:?} is not excluded: list the excluded nodes with `rk node excluded`")]
    NotExcluded(String),
    #[error("{0}")]
    Malformed(&'static str),
    #[error("the server cannot read the list of excluded nodes")]
    List(#[source] StoreError),
    #[error("the server cannot access the Secrets or Nodes needed for this request")]
    Store(#[source] kube::Error),
    #[error("the server cannot read the cluster's tokens")]
    Tokens(#[from] TokensError),
    #[error("cannot sign the certificate request")]
    Certificate(#[from] pki::CaError),
}

impl JoinError {
    pub fn status(&self) -> http::StatusCode {
        match self {
            Self::Token | Self::Expired(_) | Self::Deleted(_) => http::StatusCode::UNAUTHORIZED,
            Self::NameTaken(_) | Self::Excluded(_) | Self::ServersName(_) => http::StatusCode::FORBIDDEN,
            Self::Malformed(_) | Self::Certificate(_) => http::StatusCode::BAD_REQUEST,
            Self::NoSuchNode(_) | Self::NotExcluded(_) => http::StatusCode::NOT_FOUND,
            Self::IsServer(_) => http::StatusCode::CONFLICT,
            Self::List(_) | Self::Store(_) | Self::Tokens(_) => http::StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Handles join requests.
#[derive(Clone)]
pub struct JoinService {
    pub ca: Ca,
    pub authority: ClusterCa,
    pub tokens: ClusterTokens,
    pub network: ClusterNetwork,
    pub store: Store,
    /// The lifetime of agent certificates.
    pub certificate_life: SignedDuration,
    pub client: kube::Client,
    pub exclusions: Exclusions,
    /// The SANs of this server's certificate.
    pub names: Arc<[String]>,
}

/// The credentials of a join request.
pub struct JoinAuth<'a> {
    /// The request's Authorization header: a token.
    pub authorization: Option<&'a str>,
    /// The node named in the client certificate.
    pub node: Option<&'a str>,
}

impl<'a> JoinAuth<'a> {
    /// Also accepts an expired node certificate.
    pub fn new(authorization: Option<&'a str>, user: &'a User) -> Self {
        let expired = || user.name.strip_prefix(EXPIRED_NODE).filter(|_| user.groups.is_empty());
        Self { authorization, node: user.node_name().or_else(expired) }
    }
}

impl JoinService {
    /// With a token, joins under a free name or the machine's own. With a node certificate, renews that node.
    pub async fn join(&self, proof: JoinAuth<'_>, body: &[u8]) -> Result<JoinResponse, JoinError> {
        self.join_with(proof, false, body).await
    }

    /// Like [`Self::join`], but also accepts the unexpired certificate of a node that joined after the restored snapshot.
    #[doc(hidden)]
    pub async fn join_as(
        &self,
        authorization: Option<&str>,
        user: &User,
        body: &[u8],
    ) -> Result<JoinResponse, JoinError> {
        self.join_with(JoinAuth::new(authorization, user), user.node_name().is_some(), body).await
    }

    async fn join_with(&self, proof: JoinAuth<'_>, is_unexpired: bool, body: &[u8]) -> Result<JoinResponse, JoinError> {
        let by_certificate = proof.node.filter(|_| proof.authorization.is_none());
        if by_certificate.is_none() {
            let (user, secret) = proof.authorization.and_then(basic).ok_or(JoinError::Token)?;
            self.check_token(&user, &secret).await?;
        }
        let request: JoinRequest =
            serde_json::from_slice(body).map_err(|_| JoinError::Malformed("the join request is malformed"))?;
        if by_certificate.is_some_and(|node| node != request.node) {
            return Err(JoinError::NameTaken(request.node));
        }
        if request.machine_secret.len() < 16 {
            return Err(JoinError::Malformed("the machine secret is too short"));
        }
        if !dns1123_subdomain(&request.node).is_empty() || is_reserved_name(&request.node) {
            return Err(JoinError::Malformed("invalid node name: choose another with --node-name"));
        }
        self.check_excluded(&request.node, &request.machine_secret).await?;
        if by_certificate.is_some() && !self.node_exists(&request.node).await? {
            // Deleting a Node leaves its password Secret.
            let secret =
                self.secrets().get_opt(&password_secret_name(&request.node)).await.map_err(JoinError::Store)?;
            if secret.is_some() || !is_unexpired {
                return Err(JoinError::Deleted(request.node));
            }
        }
        self.claim_name(&request.node, &request.machine_secret, by_certificate.is_some()).await?;
        let now = Timestamp::now();
        let client = Leaf::Client(Identity::node(&request.node));
        // No SANs: nothing connects to a node by TLS, and a node that could choose names could impersonate the API
        // server.
        let serving = Leaf::Server {
            common_name: format!("{NODE_USER}{}", request.node),
            dns_names: Vec::new(),
            addresses: Vec::new(),
        };
        tracing::info!(node = %request.node, "node is joining");
        // Reload the CA first, so that a lagging server does not renew with the previous one.
        self.authority.catch_up();
        let client_cert = self.ca.sign_request(&request.client_request, &client, now, self.certificate_life)?;
        self.record_certificate(&password_secret_name(&request.node), &client_cert).await;
        Ok(JoinResponse {
            client_cert,
            serving_cert: self.ca.sign_request(&request.serving_request, &serving, now, self.certificate_life)?,
            network: self.network(),
            servers: self.servers().await,
            ca: Some(self.ca.cert_pem().to_owned()),
        })
    }

    /// The network settings, including a secondary IP family that another server may have added since startup.
    fn network(&self) -> ClusterNetwork {
        let second = self.network.second.or_else(|| dual_stack::stored_cidrs(&self.store));
        ClusterNetwork { second, ..self.network.clone() }
    }

    /// Whether this is a name or address of a server.
    fn is_server_address(&self, node: &str) -> bool {
        let member = |known: MemberStatus| {
            let mut hosts = known.member.addresses.iter().filter_map(|address| Some(address.rsplit_once(':')?.0));
            known.member.name == node || hosts.any(|host| host == node)
        };
        self.names.iter().any(|name| name.eq_ignore_ascii_case(node)) || self.store.members().into_iter().any(member)
    }

    /// The server URLs, so that the node can use any server from the start.
    async fn servers(&self) -> Vec<String> {
        let slices: Api<EndpointSlice> = Api::namespaced(self.client.clone(), server_list::NAMESPACE);
        let label = format!("{}={}", server_list::SERVICE_LABEL, server_list::SERVICE);
        match slices.list(&ListParams::default().labels(&label)).await {
            Ok(slices) => server_list::from_endpoint_slices(&slices),
            Err(error) => {
                tracing::debug!(error = %client::format_error(&error), "cannot list the servers for the join response");
                Vec::new()
            }
        }
    }

    pub(crate) async fn check_token(&self, user: &str, secret: &str) -> Result<(), JoinError> {
        let tokens = self.tokens.current().await?;
        // The server token is also valid for agents.
        if tokens.node.accepts(user, secret) || tokens.server.accepts(user, secret) {
            return Ok(());
        }
        // Token IDs are alphanumeric. Other characters could select an unrelated Secret.
        if !user.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(JoinError::Token);
        }
        let stored = self.secrets().get_opt(&format!("bootstrap-token-{user}")).await.map_err(JoinError::Store)?;
        bootstrap_tokens::check(&stored.ok_or(JoinError::Token)?, user, secret, Timestamp::now())
    }

    /// Binds the name to the first machine that joins with it, so that a stolen token cannot take over an existing
    /// node.
    async fn claim_name(&self, node: &str, machine_secret: &str, by_certificate: bool) -> Result<(), JoinError> {
        let (name, hash) = (password_secret_name(node), hash(machine_secret));
        let secret = Secret {
            metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
            immutable: Some(true),
            data: Some(BTreeMap::from([(HASH_KEY.to_owned(), ByteString(hash.clone().into_bytes()))])),
            ..Secret::default()
        };
        let taken = || JoinError::NameTaken(node.to_owned());
        match self.secrets().get_opt(&name).await.map_err(JoinError::Store)? {
            Some(claim) if has_hash(&claim, &hash) => return Ok(()),
            _ if self.is_server_address(node) => return Err(JoinError::ServersName(node.to_owned())),
            Some(claim) if !self.is_name_released(node, &claim).await? => return Err(taken()),
            // Use a precondition, because another machine may have taken the name in the meantime.
            Some(claim) => {
                let preconditions = Preconditions { uid: claim.metadata.uid, resource_version: None };
                let params = DeleteParams::default().preconditions(preconditions);
                match self.secrets().delete(&name, &params).await {
                    Ok(_) => {}
                    Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => {}
                    Err(error) => return Err(JoinError::Store(error)),
                }
            }
            // The Node exists without a Secret. A server's local node has none, because it never joins. An agent
            // has none if it registered with its certificate after a restore.
            None if !by_certificate && self.node_exists(node).await? => return Err(taken()),
            None => {}
        }
        match self.secrets().create(&PostParams::default(), &secret).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.is_already_exists() => Err(taken()),
            Err(error) => Err(JoinError::Store(error)),
        }
    }

    /// Records that the machine has registered. From then on, deleting the Node releases the name.
    pub async fn mark_registered(&self, node: &str) {
        let name = password_secret_name(node);
        let claim = match self.secrets().get_opt(&name).await {
            Ok(Some(claim)) if !is_registered(&claim) => claim,
            _ => return,
        };
        // The UID guards against patching a replaced Secret.
        let metadata = json!({ "uid": claim.metadata.uid, "annotations": { REGISTERED_ANNOTATION: "true" } });
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        if let Err(error) = self.secrets().patch(&name, &PatchParams::default(), &patch).await {
            tracing::debug!(%node, error = %client::format_error(&error), "cannot mark the node's password Secret as registered");
        }
    }

    /// Whether the Node of this password Secret was deleted. A recent Secret without a Node may be a join in progress,
    /// so it keeps the name.
    async fn is_name_released(&self, node: &str, claim: &Secret) -> Result<bool, JoinError> {
        let made = claim.metadata.creation_timestamp.as_ref().map(|at| at.0);
        if !is_registered(claim) && made.is_none_or(|made| Timestamp::now().duration_since(made) < NAME_RESERVATION_TTL)
        {
            return Ok(false);
        }
        Ok(!self.node_exists(node).await?)
    }

    pub(super) async fn node_exists(&self, node: &str) -> Result<bool, JoinError> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        Ok(nodes.get_opt(node).await.map_err(JoinError::Store)?.is_some())
    }

    pub(super) fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }
}

/// Whether the name is in every API server certificate and so cannot be a node name.
pub(crate) fn is_reserved_name(node: &str) -> bool {
    node == "localhost" || node == "kubernetes" || node.starts_with("kubernetes.default")
}

/// Returns the name of the Secret that binds a node name to a machine.
pub(super) fn password_secret_name(node: &str) -> String {
    format!("{node}.node-password.rk")
}

/// The stored hash of a machine secret.
pub(super) fn hash(machine_secret: &str) -> String {
    STANDARD.encode(Sha256::digest(machine_secret))
}

/// The hash in a password Secret.
pub(super) fn stored_hash(claim: &Secret) -> Option<String> {
    secrets::text(claim, HASH_KEY).map(str::to_owned)
}

fn is_registered(claim: &Secret) -> bool {
    claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(REGISTERED_ANNOTATION))
}

fn has_hash(claim: &Secret, hash: &str) -> bool {
    stored_hash(claim).as_deref() == Some(hash)
}

pub(crate) fn basic(header: &str) -> Option<(String, String)> {
    let decoded = STANDARD.decode(header.strip_prefix("Basic ")?).ok()?;
    let (user, secret) = std::str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((user.to_owned(), secret.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_certificate_still_identifies_the_node() {
        let of = |user: User| JoinAuth::new(None, &user).node.map(str::to_owned);
        assert_eq!(of(User::new("system:node:edge", ["system:nodes"])).as_deref(), Some("edge"));
        let expired = User { name: "system:rk:expired-node:edge".into(), ..User::default() };
        assert_eq!(of(expired.clone()).as_deref(), Some("edge"));
        // A certificate with only the user name could have been obtained through a CSR.
        assert_eq!(of(User::new("system:node:edge", ["dev"])), None);
        assert_eq!(of(User::new(expired.name, ["dev"])), None);
    }

    #[test]
    fn api_server_names_are_reserved() {
        for name in ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc.cluster.local"] {
            assert!(is_reserved_name(name), "{name}");
        }
        assert!(!is_reserved_name("edge-1"));
    }
}
