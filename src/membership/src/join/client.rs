//! The agent's side of a join: verifies the server against the token's CA hash and requests certificates for new keys.

use super::previous_cas;
use super::{CA_PATH, JOIN_PATH, JoinRequest, JoinResponse};
use crate::https::{ErrorResponse, HttpsClient};
use crate::join::client_certificate::{RotatingClientCert, certified_key};
use crate::network_settings::ClusterNetwork;
use crate::options::AgentOptions;
use crate::tunnel;
use anyhow::{Context, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::backoff::Backoff;
use client::{ServerList, tls};
use http::{Request, StatusCode, header};
use jiff::Timestamp;
use pki::{Identity, JoinToken, KeyCert, files};
use rustls::ClientConfig;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(10);
/// How long an agent that can start offline waits for a server.
const OFFLINE_START_TIMEOUT: Duration = Duration::from_secs(5);
/// Back-off between revocation checks. A node with a valid certificate has registered before the first.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(300);

/// The credentials and cluster settings of a joined agent.
#[derive(Debug, Clone)]
pub struct Membership {
    pub ca_pem: String,
    pub client: KeyCert,
    pub network: ClusterNetwork,
}

impl Membership {
    fn is_expired(&self) -> bool {
        pki::leaf::expired(&self.client.cert_pem, Timestamp::now())
    }
}

/// Returns the stored membership if it is valid. Otherwise joins with the expired certificate or the token, retrying
/// until a server responds. A rejection (token, name, different cluster) is fatal. With offline start, an expired
/// membership is used if no server responds.
pub async fn membership(config: &AgentOptions, servers: &ServerList) -> anyhow::Result<Membership> {
    let kept = AgentPki::new(config).load(&config.name, config.token.as_ref())?;
    let kept = match kept {
        Some(kept) if !kept.is_expired() => return Ok(kept),
        Some(kept) => Some((RotatingClientCert::new(&kept.client)?, kept)),
        None => None,
    };
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let mut warned = false;
    let can_wait = config.offline_cache.as_deref().is_some_and(client::node_agent::has_offline_cache);
    let began = Instant::now();
    loop {
        let joined = match &kept {
            Some((presented, kept)) => renew(config, servers, kept, presented).await,
            None => {
                let token = config.token.as_ref().ok_or(NoToken)?;
                join_any_server(config, servers, JoinCredential::Token(token, None)).await
            }
        };
        match joined {
            Ok(membership) => return Ok(membership),
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => {
                if !std::mem::replace(&mut warned, true) {
                    warn_unreachable(servers, &error);
                }
                // Pods do not need the certificate. It is renewed once a server is reachable.
                if let Some((_, kept)) = kept.as_ref().filter(|_| can_wait && began.elapsed() >= OFFLINE_START_TIMEOUT)
                {
                    return Ok(kept.clone());
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

fn warn_unreachable(servers: &ServerList, error: &anyhow::Error) {
    let servers = servers.candidates().join(" ");
    tracing::warn!(%servers, error = format!("{error:#}"), "cannot reach any server to join; retrying");
}

/// The secret generated at this machine's first join.
pub fn machine_secret(config: &AgentOptions) -> anyhow::Result<String> {
    AgentPki::new(config).machine_secret()
}

/// The server's CA does not match the token.
#[derive(Debug, thiserror::Error)]
#[error(
    "the CA of the server at {0} does not match the token: the server belongs to another cluster, or its CA \
     was rotated; correct --server, or get the current token on that server with `rk token agent`, \
     `rk token server` or `rk token witness`, according to this machine's role"
)]
struct OtherCluster(String);

/// The agent has neither a usable certificate nor a token.
#[derive(Debug, thiserror::Error)]
#[error("an agent needs --token-file (or RK_TOKEN): run `rk token` on the server to see the token")]
struct NoToken;

/// Whether the cluster rejected the request, so that trying another server is pointless.
fn is_refusal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ErrorResponse>().is_some_and(|refused| refused.status != StatusCode::SERVICE_UNAVAILABLE)
}

pub(crate) fn is_final(error: &anyhow::Error) -> bool {
    error.is::<OtherCluster>() || is_refusal(error)
}

/// Whether an error of [`renew`] or [`rejoin_when_rejected`] means that the cluster no longer accepts this node. A
/// timeout or a server error does not.
pub fn is_node_rejected(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<ErrorResponse>() {
        Some(response) => matches!(response.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN),
        // `NoToken` is the root cause only after the certificate was rejected.
        None => error.root_cause().is::<NoToken>(),
    }
}

/// The Authorization header for a token.
pub(crate) fn basic(token: &JoinToken) -> String {
    format!("Basic {}", STANDARD.encode(format!("{}:{}", token.user(), token.secret())))
}

/// The agent's credentials.
#[derive(Clone, Copy)]
enum JoinCredential<'a> {
    /// The CA is verified by the token's hash or is already stored. In the latter case the token may name a previous
    /// CA.
    Token(&'a JoinToken, Option<&'a Membership>),
    Certificate(&'a Membership, &'a Arc<RotatingClientCert>),
}

/// Renews keys and certificates using the current certificate. Falls back to the token if that is rejected or expired.
pub async fn renew(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<RotatingClientCert>,
) -> anyhow::Result<Membership> {
    match join_any_server(config, servers, JoinCredential::Certificate(membership, presented)).await {
        Err(error) if is_final(&error) || membership.is_expired() => {
            // The underlying error decides whether this is fatal.
            let Some(token) = &config.token else { return Err(error.context(NoToken)) };
            tracing::debug!(
                reason = format!("{error:#}"),
                "cannot renew with the current certificate; using the join token"
            );
            join_any_server(config, servers, JoinCredential::Token(token, Some(membership))).await
        }
        renewed => renewed,
    }
}

/// Call it when this node's Node object has disappeared. Returns true if the cluster renews the certificate, as it does
/// after the restore of an older snapshot, and false if the Node was deleted. Retries until a server responds.
pub(super) async fn rejoin_after_restore(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<RotatingClientCert>,
) -> bool {
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    loop {
        match join_any_server(config, servers, JoinCredential::Certificate(membership, presented)).await {
            Ok(_) => {
                tracing::info!("the cluster was restored from before this node joined; restarting the agent");
                return true;
            }
            Err(error) if is_final(&error) => {
                tracing::info!("the Node of this agent was deleted; not registering again until the next start");
                return false;
            }
            Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot check whether this node was deleted"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// The back-off between checks that the certificate is still accepted.
pub fn check_backoff() -> Backoff {
    Backoff::new(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
}

/// Waits until the servers reject this node's certificate, because its CA was removed while the node was away or the
/// node was excluded. Then tries to rejoin with the token.
pub async fn rejoin_when_rejected(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    check_backoff: &mut Backoff,
) -> anyhow::Result<Membership> {
    let presented = RotatingClientCert::new(&membership.client)?;
    loop {
        tokio::time::sleep(check_backoff.next_delay()).await;
        for server in servers.candidates() {
            if is_certificate_rejected(&server, membership, &presented).await
                && is_certificate_rejected(&server, membership, &presented).await
            {
                let joined = match &config.token {
                    Some(token) => {
                        join_any_server(config, servers, JoinCredential::Token(token, Some(membership))).await
                    }
                    None => Err(NoToken.into()),
                };
                return joined.with_context(|| format!("{server} no longer accepts this node's certificate"));
            }
        }
    }
}

/// Whether the server is reachable but rejects the certificate, in the handshake or with 403.
async fn is_certificate_rejected(server: &str, membership: &Membership, presented: &Arc<RotatingClientCert>) -> bool {
    // A valid node gets an error that requests an upgrade.
    let Err(error) = get(server, tunnel::PATH, membership, Some(presented)).await else { return false };
    match error.downcast_ref::<ErrorResponse>() {
        // An expired certificate can still be renewed while the Node exists.
        Some(refused) => refused.status == StatusCode::FORBIDDEN && !membership.is_expired(),
        None => get(server, CA_PATH, membership, None).await.is_ok(),
    }
}

async fn get(
    server: &str,
    path: &str,
    membership: &Membership,
    identity: Option<&Arc<RotatingClientCert>>,
) -> anyhow::Result<()> {
    let https = HttpsClient::new(server, verified_tls(&membership.ca_pem, identity)?).by_name();
    https.send(Request::get(path).body(Bytes::new())?).await.map(drop)
}

/// Tries each server until one responds. Prefers reporting a transient error over a CA mismatch.
async fn join_any_server(
    config: &AgentOptions,
    servers: &ServerList,
    credential: JoinCredential<'_>,
) -> anyhow::Result<Membership> {
    let mut last: Option<anyhow::Error> = None;
    for server in servers.candidates() {
        match join_server(&server, config, servers, credential).await {
            Ok(membership) => return Ok(membership),
            Err(error) if is_refusal(&error) => return Err(error),
            Err(error) => {
                servers.mark_failed(&server);
                if !error.is::<OtherCluster>() || last.is_none() {
                    last = Some(error);
                }
            }
        }
    }
    Err(last.unwrap_or_else(|| anyhow::anyhow!("the list of servers is empty")))
}

async fn join_server(
    server: &str,
    config: &AgentOptions,
    servers: &ServerList,
    credential: JoinCredential<'_>,
) -> anyhow::Result<Membership> {
    let (ca_pem, identity, authorization) = match credential {
        JoinCredential::Token(token, known) => {
            let ca_pem = match known {
                Some(membership) => membership.ca_pem.clone(),
                None => trusted_ca(server, token).await?,
            };
            (ca_pem, None, Some(basic(token)))
        }
        JoinCredential::Certificate(membership, presented) => (membership.ca_pem.clone(), Some(presented), None),
    };
    let https = HttpsClient::new(server, verified_tls(&ca_pem, identity)?).by_name();
    let (membership, known) = certify(config, ca_pem, &https, authorization).await?;
    servers.learn(known);
    Ok(membership)
}

/// Requests certificates for new keys. Also returns the server URLs from the response.
async fn certify(
    config: &AgentOptions,
    ca_pem: String,
    https: &HttpsClient,
    authorization: Option<String>,
) -> anyhow::Result<(Membership, Vec<String>)> {
    let files = AgentPki::new(config);
    let (client_key, client_request) = pki::authority::signing_request()?;
    let (serving_key, serving_request) = pki::authority::signing_request()?;
    let request = JoinRequest {
        node: config.name.clone(),
        machine_secret: files.machine_secret()?,
        addresses: vec![config.ip],
        client_request,
        serving_request,
    };
    let mut http = Request::post(JOIN_PATH).header(header::CONTENT_TYPE, "application/json");
    if let Some(authorization) = authorization {
        http = http.header(header::AUTHORIZATION, authorization);
    }
    let response = https.send(http.body(Bytes::from(serde_json::to_vec(&request)?))?).await?;
    let response: JoinResponse =
        serde_json::from_slice(&response).context("cannot parse the server's join response")?;
    let client = KeyCert { key_pem: client_key, cert_pem: response.client_cert };
    let serving = KeyCert { key_pem: serving_key, cert_pem: response.serving_cert };
    let membership = Membership { ca_pem: response.ca.unwrap_or(ca_pem), client, network: response.network };
    files.store(&membership, &serving)?;
    Ok((membership, response.servers))
}

/// Fetches the CA certificate and accepts it only if it matches the token's hash.
pub(crate) async fn trusted_ca(server: &str, token: &JoinToken) -> anyhow::Result<String> {
    let https = HttpsClient::new(server, tls::unverified()?);
    let pem = https.send(Request::get(CA_PATH).body(Bytes::new())?).await?;
    match ca_matching_token(&pem, token)? {
        Some(ca_pem) => Ok(ca_pem),
        None => bail!(OtherCluster(server.to_owned())),
    }
}

/// Returns only the certificate that matches the token's hash. An attacker could have added others to the bundle.
fn ca_matching_token(sent: &[u8], token: &JoinToken) -> anyhow::Result<Option<String>> {
    let sent = CertificateDer::pem_slice_iter(sent).collect::<Result<Vec<_>, _>>();
    let sent = sent.ok().filter(|sent| !sent.is_empty()).context("the server sent no CA certificate")?;
    Ok(sent.iter().find(|der| token.is_for(der)).map(|der| pki::leaf::pem(der)))
}

/// A TLS configuration that trusts only the cluster CA and presents `identity`, if given.
pub fn verified_tls(ca_pem: &str, identity: Option<&Arc<RotatingClientCert>>) -> anyhow::Result<ClientConfig> {
    let mut tls = tls::trusting(ca_pem.as_bytes(), None)?;
    if let Some(identity) = identity {
        tls.client_auth_cert_resolver = identity.clone();
    }
    Ok(tls)
}

/// A new client certificate, until its key is in place.
const NEXT_CLIENT_CERT: &str = "client.crt.next";

/// The agent's key and certificate directory.
struct AgentPki {
    dir: PathBuf,
}

impl AgentPki {
    fn new(config: &AgentOptions) -> Self {
        Self { dir: config.data_dir.join("agent/pki") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Loads or generates the secret that binds the node name to this machine.
    fn machine_secret(&self) -> anyhow::Result<String> {
        let path = self.path("machine-secret");
        if let Some(secret) = files::read_if_present(&path)? {
            return Ok(secret);
        }
        let secret = JoinToken::random_secret();
        files::write_private(&path, secret.as_bytes())?;
        Ok(secret)
    }

    fn store(&self, membership: &Membership, serving: &KeyCert) -> anyhow::Result<()> {
        let write = |name: &str, content: &[u8]| files::write_private(&self.path(name), content);
        if let Some(known) = files::read_if_present(&self.path("ca.crt"))?
            && let Ok(known) = CertificateDer::from_pem_slice(known.as_bytes())
        {
            previous_cas::remember(&known, &self.dir)?;
        }
        write("serving.key", serving.key_pem.as_bytes())?;
        write("serving.crt", serving.cert_pem.as_bytes())?;
        write("network.json", &serde_json::to_vec(&membership.network)?)?;
        write("ca.crt", membership.ca_pem.as_bytes())?;
        // The certificate is on disk before its key replaces the old key, so a matching pair exists at every moment.
        write(NEXT_CLIENT_CERT, membership.client.cert_pem.as_bytes())?;
        write("client.key", membership.client.key_pem.as_bytes())?;
        self.activate_next_certificate()
    }

    /// The last step of `store`, so the presence of `client.crt` means that the other files are complete.
    fn activate_next_certificate(&self) -> anyhow::Result<()> {
        let path = self.path("client.crt");
        durable::rename(&self.path(NEXT_CLIENT_CERT), &path).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Whether the token belongs to the cluster of the stored CA bundle (PEM).
    fn is_of_cluster(&self, token: &JoinToken, ca_pem: &str) -> anyhow::Result<bool> {
        for der in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
            if previous_cas::is_for_this_cluster(
                token,
                &der.context("cannot parse the stored CA certificate")?,
                &self.dir,
            )? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Loads the result of an earlier join under this node name, even if expired. A given token must belong to the same
    /// cluster.
    fn load(&self, node: &str, token: Option<&JoinToken>) -> anyhow::Result<Option<Membership>> {
        let read = |name: &str| files::read_if_present(&self.path(name));
        // Complete a `store` that was interrupted after it replaced the key.
        if let (Some(cert_pem), Some(key_pem)) = (read(NEXT_CLIENT_CERT)?, read("client.key")?)
            && certified_key(&KeyCert { key_pem, cert_pem }).is_ok_and(|pair| pair.keys_match().is_ok())
        {
            self.activate_next_certificate()?;
        }
        let Some(cert_pem) = read("client.crt")? else { return Ok(None) };
        let (Some(key_pem), Some(ca_pem), Some(network)) =
            (read("client.key")?, read("ca.crt")?, read("network.json")?)
        else {
            return Ok(None);
        };
        if let Some(token) = token
            && !self.is_of_cluster(token, &ca_pem)?
        {
            bail!(
                "this machine joined another cluster before; to join this one, remove {}",
                Path::new(&self.dir).parent().unwrap_or(&self.dir).display()
            );
        }
        let certificate = CertificateDer::from_pem_slice(cert_pem.as_bytes()).context("cannot read client.crt")?;
        if Identity::of_certificate(&certificate) != Some(Identity::node(node)) {
            return Ok(None);
        }
        let client = KeyCert { key_pem, cert_pem };
        // In release 0.1, an interrupted renewal left a new key without its certificate.
        if certified_key(&client).is_ok_and(|pair| pair.keys_match().is_err()) {
            return Ok(None);
        }
        let network = serde_json::from_str(&network).context("cannot read network.json")?;
        Ok(Some(Membership { ca_pem, client, network }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network_settings::PodNetwork;
    use pki::{Ca, Leaf};

    #[test]
    fn token_hash_selects_exactly_one_certificate() {
        let ca = |name| Ca::from_pem(&Ca::generate(name, Timestamp::now()).unwrap()).unwrap();
        let (ours, theirs) = (ca("ours"), ca("theirs"));
        let token = JoinToken::new(ours.cert_der(), "node", "secret");
        for sent in [[ours.cert_pem(), theirs.cert_pem()].concat(), [theirs.cert_pem(), ours.cert_pem()].concat()] {
            assert_eq!(ca_matching_token(sent.as_bytes(), &token).unwrap().as_deref(), Some(ours.cert_pem()));
        }
        assert_eq!(ca_matching_token(theirs.cert_pem().as_bytes(), &token).unwrap(), None);
        assert!(ca_matching_token(b"nothing", &token).is_err());
    }

    #[test]
    fn stored_membership_is_bound_to_cluster_and_node_name() {
        let folder = std::env::temp_dir().join(format!("rk-join-files-{}", std::process::id()));
        let files = AgentPki { dir: folder.join("agent/pki") };
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("rk-test", now).unwrap()).unwrap();
        let client = ca.issue(&Leaf::Client(Identity::node("edge-1")), now).unwrap();
        let network = ClusterNetwork {
            cluster_cidr: "10.42.0.0/16".parse().unwrap(),
            service_cidr: "10.43.0.0/16".parse().unwrap(),
            dns: "10.43.0.10".parse().unwrap(),
            domain: "cluster.local".into(),
            second: None,
            pods: PodNetwork::Rk,
            no_kube_proxy: false,
        };
        let membership = Membership { ca_pem: ca.cert_pem().into(), client: client.clone(), network };
        files.store(&membership, &client).unwrap();
        let token = JoinToken::new(ca.cert_der(), "node", "secret");
        assert!(files.load("edge-1", Some(&token)).unwrap().is_some());
        assert!(files.load("edge-1", None).unwrap().is_some(), "what is there needs no token");
        assert!(files.load("edge-2", Some(&token)).unwrap().is_none(), "the certificate says edge-1");
        let other = JoinToken::new(b"another cluster", "node", "secret");
        assert!(files.load("edge-1", Some(&other)).unwrap_err().to_string().contains("another cluster"));

        // A renewal that is interrupted before or after it replaces the key leaves a usable pair.
        let renewed = ca.issue(&Leaf::Client(Identity::node("edge-1")), now).unwrap();
        let loaded = || files.load("edge-1", None).unwrap().unwrap().client.cert_pem;
        std::fs::write(files.path(NEXT_CLIENT_CERT), &renewed.cert_pem).unwrap();
        assert_eq!(loaded(), client.cert_pem);
        std::fs::write(files.path("client.key"), &renewed.key_pem).unwrap();
        assert_eq!(loaded(), renewed.cert_pem);
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn unreachable_server_is_not_a_rejection() {
        let timeout = || anyhow::Error::from(std::io::Error::from(std::io::ErrorKind::TimedOut));
        assert!(!is_node_rejected(&timeout().context("the certificate is no longer accepted")));
        assert!(!is_node_rejected(&timeout().context(NoToken)), "an expired certificate can still be renewed");
        assert!(is_node_rejected(&anyhow::Error::from(NoToken).context("the certificate is no longer accepted")));
    }
}
