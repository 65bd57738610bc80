//! The server's side of a join: checks the token, ties the node's name to the machine, certifies its keys.
//!
//! A node is let in by a token, or by the certificate that it has, over or not, as long as its Node object is there: to
//! delete that is to say that the machine is no part of the cluster any more, unless it has a token that is good now. Who
//! is to stay away whatever it has is on the list of [`super::exclusion`].

use super::{JoinRequest, JoinResponse, bootstrap};
use crate::members::authority::Authority;
use crate::members::second;
use crate::members::tokens::shared::{ClusterTokens, TokensError};
use crate::network::ClusterNetwork;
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
/// On a claim whose machine has been a node since.
const ARRIVED: &str = "rk.io/arrived";
const NODE_USER: &str = "system:node:";
/// How long a name is kept for a machine whose node is not there (yet).
const CLAIM_HOLDS: SignedDuration = SignedDuration::from_secs(60);

/// Why a join is refused; each text reaches the person at the joining machine.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("the token is not this cluster's: run `rk token` on the server to see the right one")]
    Token,
    #[error("the token expired at {0}: make another with `rk token create` on the server")]
    Expired(String),
    #[error(
        "node {0:?} was deleted from the cluster, and its certificate is not renewed: it takes a token to let it in again"
    )]
    Deleted(String),
    #[error("node {0:?} was shut out of this cluster: `rk node admit {0}` on a server lets it in again")]
    Excluded(String),
    #[error(
        "node name {0:?} belongs to another machine: servers of this cluster are reached by it; choose another with \
         --node-name"
    )]
    ServersName(String),
    #[error(
        "node name {0:?} belongs to another machine: choose another with --node-name, or on the server run \
         `kubectl delete node {0}` if that machine is gone"
    )]
    NameTaken(String),
    #[error("{0:?} is a server of the cluster: `rk member remove {0}` takes it out")]
    IsServer(String),
    #[error("no node {0:?} has joined: `kubectl get nodes` shows them")]
    NoSuchNode(String),
    #[error("node {0:?} is not shut out: `rk node excluded` shows those that are")]
    NotExcluded(String),
    #[error("{0}")]
    Malformed(&'static str),
    #[error("the server could not look up which nodes are shut out")]
    List(#[source] StoreError),
    #[error("the server could not look up its secrets")]
    Store(#[source] kube::Error),
    #[error("the server could not look up the cluster's tokens")]
    Tokens(#[from] TokensError),
    #[error("a certificate request was refused")]
    Certificate(#[from] pki::CaError),
}

impl Refusal {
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

/// What the server needs to answer joins.
#[derive(Clone)]
pub struct Joins {
    pub ca: Ca,
    pub authority: Authority,
    pub tokens: ClusterTokens,
    pub network: ClusterNetwork,
    pub store: Store,
    /// How long an agent's certificates hold.
    pub certificate_life: SignedDuration,
    pub client: kube::Client,
    pub exclusions: Exclusions,
    /// What this server's own certificate is for.
    pub names: Arc<[String]>,
}

/// What an agent shows to be let in.
pub struct Proof<'a> {
    /// The request's Authorization header: a token.
    pub authorization: Option<&'a str>,
    /// The node whose certificate the connection has.
    pub node: Option<&'a str>,
}

impl<'a> Proof<'a> {
    /// A node's certificate proves who it is also when it is over.
    pub fn of(authorization: Option<&'a str>, user: &'a User) -> Self {
        let expired = || user.name.strip_prefix(EXPIRED_NODE).filter(|_| user.groups.is_empty());
        Self { authorization, node: user.node_name().or_else(expired) }
    }
}

impl Joins {
    /// With a token, a machine joins under a free name or its own; with the node's certificate, it renews that one.
    pub async fn join(&self, proof: Proof<'_>, body: &[u8]) -> Result<JoinResponse, Refusal> {
        let by_certificate = proof.node.filter(|_| proof.authorization.is_none());
        if by_certificate.is_none() {
            let (user, secret) = proof.authorization.and_then(basic).ok_or(Refusal::Token)?;
            self.check_token(&user, &secret).await?;
        }
        let request: JoinRequest =
            serde_json::from_slice(body).map_err(|_| Refusal::Malformed("the join request is malformed"))?;
        if by_certificate.is_some_and(|node| node != request.node) {
            return Err(Refusal::NameTaken(request.node));
        }
        if request.machine_secret.len() < 16 {
            return Err(Refusal::Malformed("the machine secret is too short"));
        }
        if !dns1123_subdomain(&request.node).is_empty() || is_servers_own(&request.node) {
            return Err(Refusal::Malformed("this is no name for a node: choose another with --node-name"));
        }
        self.check_excluded(&request.node, &request.machine_secret).await?;
        if by_certificate.is_some() && !self.node_exists(&request.node).await? {
            return Err(Refusal::Deleted(request.node));
        }
        self.claim_name(&request.node, &request.machine_secret).await?;
        let now = Timestamp::now();
        let client = Leaf::Client(Identity::node(&request.node));
        // For no name and no address: nobody calls a node by TLS, and whoever could choose a name might choose one that
        // somebody finds the API by.
        let serving = Leaf::Server {
            common_name: format!("{NODE_USER}{}", request.node),
            dns_names: Vec::new(),
            addresses: Vec::new(),
        };
        tracing::info!(node = %request.node, "node joins");
        // Whoever was asked to renew must not get one of the authority before, from a server that is a little behind.
        self.authority.catch_up();
        let client_cert = self.ca.sign_request(&request.client_request, &client, now, self.certificate_life)?;
        self.note(&claim_of(&request.node), &client_cert).await;
        Ok(JoinResponse {
            client_cert,
            serving_cert: self.ca.sign_request(&request.serving_request, &serving, now, self.certificate_life)?,
            network: self.network(),
            servers: self.servers().await,
            ca: Some(self.ca.cert_pem().to_owned()),
        })
    }

    /// With the second family, which another server may have been given since this one started.
    fn network(&self) -> ClusterNetwork {
        let second = self.network.second.or_else(|| second::known(&self.store));
        ClusterNetwork { second, ..self.network.clone() }
    }

    /// Whether somebody may look for a server by that name or address.
    fn is_servers(&self, node: &str) -> bool {
        let member = |known: MemberStatus| {
            let mut hosts = known.member.addresses.iter().filter_map(|address| Some(address.rsplit_once(':')?.0));
            known.member.name == node || hosts.any(|host| host == node)
        };
        self.names.iter().any(|name| name.eq_ignore_ascii_case(node)) || self.store.members().into_iter().any(member)
    }

    /// What a machine could learn as a node, told at once: it need not begin at the server that it joins by.
    async fn servers(&self) -> Vec<String> {
        let slices: Api<EndpointSlice> = Api::namespaced(self.client.clone(), server_list::NAMESPACE);
        let label = format!("{}={}", server_list::SERVICE_LABEL, server_list::SERVICE);
        match slices.list(&ListParams::default().labels(&label)).await {
            Ok(slices) => server_list::of_slices(&slices),
            Err(error) => {
                tracing::debug!(error = %client::chain(&error), "the joining machine is not told of the servers");
                Vec::new()
            }
        }
    }

    pub(crate) async fn check_token(&self, user: &str, secret: &str) -> Result<(), Refusal> {
        let tokens = self.tokens.current().await?;
        // Whoever may be a server may as well be less.
        if tokens.node.accepts(user, secret) || tokens.server.accepts(user, secret) {
            return Ok(());
        }
        // What else a Secret's name may have in it belongs to no token.
        if !user.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(Refusal::Token);
        }
        let stored = self.secrets().get_opt(&format!("bootstrap-token-{user}")).await.map_err(Refusal::Store)?;
        bootstrap::check(&stored.ok_or(Refusal::Token)?, user, secret, Timestamp::now())
    }

    /// The first machine to join under a name keeps it: a stolen token must not take over a living node.
    async fn claim_name(&self, node: &str, machine_secret: &str) -> Result<(), Refusal> {
        let (name, hash) = (claim_of(node), hash(machine_secret));
        let secret = Secret {
            metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
            immutable: Some(true),
            data: Some(BTreeMap::from([(HASH_KEY.to_owned(), ByteString(hash.clone().into_bytes()))])),
            ..Secret::default()
        };
        let taken = || Refusal::NameTaken(node.to_owned());
        match self.secrets().get_opt(&name).await.map_err(Refusal::Store)? {
            Some(claim) if claims(&claim, &hash) => return Ok(()),
            _ if self.is_servers(node) => return Err(Refusal::ServersName(node.to_owned())),
            Some(claim) if !self.given_up(node, &claim).await? => return Err(taken()),
            // That claim and no other: somebody else may have joined under the name meanwhile.
            Some(claim) => {
                let preconditions = Preconditions { uid: claim.metadata.uid, resource_version: None };
                let params = DeleteParams::default().preconditions(preconditions);
                match self.secrets().delete(&name, &params).await {
                    Ok(_) => {}
                    Err(kube::Error::Api(status)) if status.is_conflict() || status.is_not_found() => {}
                    Err(error) => return Err(Refusal::Store(error)),
                }
            }
            // A server's own node never joined.
            None if self.node_exists(node).await? => return Err(taken()),
            None => {}
        }
        match self.secrets().create(&PostParams::default(), &secret).await {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.is_already_exists() => Err(taken()),
            Err(error) => Err(Refusal::Store(error)),
        }
    }

    /// Notes that the machine has become a node: without one, its claim is from then on given up.
    pub async fn arrived(&self, node: &str) {
        let name = claim_of(node);
        let claim = match self.secrets().get_opt(&name).await {
            Ok(Some(claim)) if !has_arrived(&claim) => claim,
            _ => return,
        };
        // That claim and no other.
        let metadata = json!({ "uid": claim.metadata.uid, "annotations": { ARRIVED: "true" } });
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        if let Err(error) = self.secrets().patch(&name, &PatchParams::default(), &patch).await {
            tracing::debug!(%node, error = %client::chain(&error), "that a machine has become a node was not noted");
        }
    }

    /// Whether somebody deleted the node that the claim was for. A claim without a node may be a join that goes on
    /// right now, so a new one holds anyway, until its machine has been a node.
    async fn given_up(&self, node: &str, claim: &Secret) -> Result<bool, Refusal> {
        let made = claim.metadata.creation_timestamp.as_ref().map(|at| at.0);
        if !has_arrived(claim) && made.is_none_or(|made| Timestamp::now().duration_since(made) < CLAIM_HOLDS) {
            return Ok(false);
        }
        Ok(!self.node_exists(node).await?)
    }

    pub(super) async fn node_exists(&self, node: &str) -> Result<bool, Refusal> {
        let nodes: Api<Node> = Api::all(self.client.clone());
        Ok(nodes.get_opt(node).await.map_err(Refusal::Store)?.is_some())
    }

    pub(super) fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }
}

/// Names that the API server's own certificate is for: a node must not get one for them.
pub(crate) fn is_servers_own(node: &str) -> bool {
    node == "localhost" || node == "kubernetes" || node.starts_with("kubernetes.default")
}

/// Name of the Secret that ties a node's name to a machine.
pub(super) fn claim_of(node: &str) -> String {
    format!("{node}.node-password.rk")
}

/// By which a machine is known again without its secret being kept.
pub(super) fn hash(machine_secret: &str) -> String {
    STANDARD.encode(Sha256::digest(machine_secret))
}

/// The hash that a claim holds.
pub(super) fn machine_of(claim: &Secret) -> Option<String> {
    secrets::text(claim, HASH_KEY).map(str::to_owned)
}

fn has_arrived(claim: &Secret) -> bool {
    claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(ARRIVED))
}

fn claims(claim: &Secret, hash: &str) -> bool {
    machine_of(claim).as_deref() == Some(hash)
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
    fn a_certificate_that_is_over_still_says_which_node_it_was() {
        let of = |user: User| Proof::of(None, &user).node.map(str::to_owned);
        assert_eq!(of(User::new("system:node:edge", ["system:nodes"])).as_deref(), Some("edge"));
        let expired = User { name: "system:rk:expired-node:edge".into(), ..User::default() };
        assert_eq!(of(expired.clone()).as_deref(), Some("edge"));
        // Certificates of the name alone, which somebody may have asked for by a signing request.
        assert_eq!(of(User::new("system:node:edge", ["dev"])), None);
        assert_eq!(of(User::new(expired.name, ["dev"])), None);
    }

    #[test]
    fn no_node_is_called_as_every_server_is() {
        for name in ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc.cluster.local"] {
            assert!(is_servers_own(name), "{name}");
        }
        assert!(!is_servers_own("edge-1"));
    }
}
