//! The agent's side of a join: verify the server by the token's CA hash, then have fresh keys certified.

use super::former;
use super::{CA_PATH, JOIN_PATH, JoinRequest, JoinResponse};
use crate::https::{Https, Refused};
use crate::join::identity::{Presented, certified_key};
use crate::network::ClusterNetwork;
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
/// Whoever can start without a server waits for one no longer.
const PATIENCE: Duration = Duration::from_secs(5);
/// A node whose certificate counts has registered by then.
const FIRST_LOOK: Duration = Duration::from_secs(2);
const LAST_LOOK: Duration = Duration::from_secs(300);

/// What a joined agent holds.
#[derive(Debug, Clone)]
pub struct Membership {
    pub ca_pem: String,
    pub client: KeyCert,
    pub network: ClusterNetwork,
}

impl Membership {
    /// Whether its certificate holds no more.
    fn is_over(&self) -> bool {
        pki::leaf::expired(&self.client.cert_pem, Timestamp::now())
    }
}

/// The membership kept on disk when it is still good; else joins, waiting for a server as long as it takes: by the
/// certificate, if this machine was only away for longer than that held, or by the token. A refusal (token, name, other
/// cluster) is final. One that is over will do where pods can start without a server.
pub async fn membership(config: &AgentOptions, servers: &ServerList) -> anyhow::Result<Membership> {
    let kept = Files::of(config).load(&config.name, config.token.as_ref())?;
    let kept = match kept {
        Some(kept) if !kept.is_over() => return Ok(kept),
        Some(kept) => Some((Presented::new(&kept.client)?, kept)),
        None => None,
    };
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let mut told = false;
    let can_wait = config.offline_cache.as_deref().is_some_and(node::offline::Store::has_objects);
    let began = Instant::now();
    loop {
        let joined = match &kept {
            Some((presented, kept)) => renew(config, servers, kept, presented).await,
            None => {
                let token = config.token.as_ref().ok_or(NoToken)?;
                certified(config, servers, Shown::Token(token, None)).await
            }
        };
        match joined {
            Ok(membership) => return Ok(membership),
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tell_of_silence(servers, &error);
                }
                // It is renewed as soon as there is a server; the pods need none.
                if let Some((_, kept)) = kept.as_ref().filter(|_| can_wait && began.elapsed() >= PATIENCE) {
                    return Ok(kept.clone());
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

fn tell_of_silence(servers: &ServerList, error: &anyhow::Error) {
    let servers = servers.candidates().join(" ");
    tracing::warn!(%servers, error = format!("{error:#}"), "server not reachable; trying until it is");
}

/// The secret that this machine made at its first join.
pub fn machine_secret(config: &AgentOptions) -> anyhow::Result<String> {
    Files::of(config).machine_secret()
}

/// The server answered, and said no.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server at {0} is another cluster than the token's, or has another certificate authority since (the CA hash differs): \
     run `rk token` on that server to see its token, or correct --server"
)]
struct OtherCluster(String);

/// Nothing else lets this machine in.
#[derive(Debug, thiserror::Error)]
#[error("an agent needs --token-file (or RK_TOKEN): run `rk token` on the server to see the token")]
struct NoToken;

/// Whether the cluster has refused: every server of it would.
fn is_refusal(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Refused>().is_some_and(|refused| refused.status != StatusCode::SERVICE_UNAVAILABLE)
}

pub(crate) fn is_final(error: &anyhow::Error) -> bool {
    error.is::<OtherCluster>() || is_refusal(error)
}

/// The Authorization header that shows a token.
pub(crate) fn basic(token: &JoinToken) -> String {
    format!("Basic {}", STANDARD.encode(format!("{}:{}", token.user(), token.secret())))
}

/// What a machine is let in for.
#[derive(Clone, Copy)]
enum Shown<'a> {
    /// The cluster's CA is known by the token's hash, or from before: then the token may name one that is no more.
    Token(&'a JoinToken, Option<&'a Membership>),
    Certificate(&'a Membership, &'a Arc<Presented>),
}

/// New keys and certificates for a member, who shows the certificate it has. Where that is refused, or is over, the token
/// lets it in once more.
pub async fn renew(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    presented: &Arc<Presented>,
) -> anyhow::Result<Membership> {
    match certified(config, servers, Shown::Certificate(membership, presented)).await {
        Err(error) if is_final(&error) || membership.is_over() => {
            // Whether this is final is said by what was refused.
            let Some(token) = &config.token else { return Err(error.context(NoToken)) };
            tracing::debug!(reason = format!("{error:#}"), "the certificate is not renewed; showing the token");
            certified(config, servers, Shown::Token(token, Some(membership))).await
        }
        renewed => renewed,
    }
}

/// The pauses between looks whether a certificate still counts.
pub fn looks() -> Backoff {
    Backoff::new(FIRST_LOOK, LAST_LOOK)
}

/// Waits until this member's certificate counts no more: its authority was dropped while this machine was off or not
/// reached, or the node was shut out. Then the token lets it in once more, if it may come.
pub async fn readmitted(
    config: &AgentOptions,
    servers: &ServerList,
    membership: &Membership,
    looks: &mut Backoff,
) -> anyhow::Result<Membership> {
    let presented = Presented::new(&membership.client)?;
    loop {
        tokio::time::sleep(looks.next_delay()).await;
        for server in servers.candidates() {
            if is_disbelieved(&server, membership, &presented).await
                && is_disbelieved(&server, membership, &presented).await
            {
                let joined = match &config.token {
                    Some(token) => certified(config, servers, Shown::Token(token, Some(membership))).await,
                    None => Err(NoToken.into()),
                };
                return joined.with_context(|| format!("this node's certificate counts no more at {server}"));
            }
        }
    }
}

/// Whether a server hangs up on whoever shows the certificate, and talks to others, or takes him for nobody.
async fn is_disbelieved(server: &str, membership: &Membership, presented: &Arc<Presented>) -> bool {
    // A node is told that this takes an upgrade.
    let Err(error) = ask(server, tunnel::PATH, membership, Some(presented)).await else { return false };
    match error.downcast_ref::<Refused>() {
        // One that is over is renewed as long as the node may stay.
        Some(refused) => refused.status == StatusCode::FORBIDDEN && !membership.is_over(),
        None => ask(server, CA_PATH, membership, None).await.is_ok(),
    }
}

async fn ask(
    server: &str,
    path: &str,
    membership: &Membership,
    identity: Option<&Arc<Presented>>,
) -> anyhow::Result<()> {
    let https = Https::new(server, verified_tls(&membership.ca_pem, identity)?).by_name();
    https.send(Request::get(path).body(Bytes::new())?).await.map(drop)
}

/// Asks one server after another until one answers. Of the errors, one that may pass is told rather than that some
/// server is another cluster's.
async fn certified(config: &AgentOptions, servers: &ServerList, shown: Shown<'_>) -> anyhow::Result<Membership> {
    let mut last: Option<anyhow::Error> = None;
    for server in servers.candidates() {
        match certified_by(&server, config, servers, shown).await {
            Ok(membership) => return Ok(membership),
            Err(error) if is_refusal(&error) => return Err(error),
            Err(error) => {
                servers.failed(&server);
                if !error.is::<OtherCluster>() || last.is_none() {
                    last = Some(error);
                }
            }
        }
    }
    Err(last.unwrap_or_else(|| anyhow::anyhow!("the list of servers is empty")))
}

async fn certified_by(
    server: &str,
    config: &AgentOptions,
    servers: &ServerList,
    shown: Shown<'_>,
) -> anyhow::Result<Membership> {
    let (ca_pem, identity, authorization) = match shown {
        Shown::Token(token, known) => {
            let ca_pem = match known {
                Some(membership) => membership.ca_pem.clone(),
                None => trusted_ca(server, token).await?,
            };
            (ca_pem, None, Some(basic(token)))
        }
        Shown::Certificate(membership, presented) => (membership.ca_pem.clone(), Some(presented), None),
    };
    let https = Https::new(server, verified_tls(&ca_pem, identity)?).by_name();
    let (membership, known) = certify(config, ca_pem, &https, authorization).await?;
    servers.learn(known);
    Ok(membership)
}

/// Has fresh keys certified. Also says which servers the one that answered knows.
async fn certify(
    config: &AgentOptions,
    ca_pem: String,
    https: &Https,
    authorization: Option<String>,
) -> anyhow::Result<(Membership, Vec<String>)> {
    let files = Files::of(config);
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
    let answer = https.send(http.body(Bytes::from(serde_json::to_vec(&request)?))?).await?;
    let answer: JoinResponse = serde_json::from_slice(&answer).context("the server's answer is malformed")?;
    let client = KeyCert { key_pem: client_key, cert_pem: answer.client_cert };
    let serving = KeyCert { key_pem: serving_key, cert_pem: answer.serving_cert };
    let membership = Membership { ca_pem: answer.ca.unwrap_or(ca_pem), client, network: answer.network };
    files.store(&membership, &serving)?;
    Ok((membership, answer.servers))
}

/// Fetches the CA certificate, and trusts it only when the token's hash says so.
pub(crate) async fn trusted_ca(server: &str, token: &JoinToken) -> anyhow::Result<String> {
    let https = Https::new(server, tls::unverified()?);
    let pem = https.send(Request::get(CA_PATH).body(Bytes::new())?).await?;
    match vouched(&pem, token)? {
        Some(ca_pem) => Ok(ca_pem),
        None => bail!(OtherCluster(server.to_owned())),
    }
}

/// The certificate that the token's hash is of, and no other: whoever answers may have put his own beside it.
fn vouched(sent: &[u8], token: &JoinToken) -> anyhow::Result<Option<String>> {
    let sent = CertificateDer::pem_slice_iter(sent).collect::<Result<Vec<_>, _>>();
    let sent = sent.ok().filter(|sent| !sent.is_empty()).context("the server sent no CA certificate")?;
    Ok(sent.iter().find(|der| token.is_for(der)).map(|der| pki::leaf::pem(der)))
}

/// TLS that trusts the cluster's CA alone, and shows `identity` when there is one.
pub fn verified_tls(ca_pem: &str, identity: Option<&Arc<Presented>>) -> anyhow::Result<ClientConfig> {
    let mut tls = tls::trusting(ca_pem.as_bytes(), None)?;
    if let Some(identity) = identity {
        tls.client_auth_cert_resolver = identity.clone();
    }
    Ok(tls)
}

/// The agent's folder of keys and certificates.
struct Files {
    folder: PathBuf,
}

impl Files {
    fn of(config: &AgentOptions) -> Self {
        Self { folder: config.data_dir.join("agent/pki") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// The secret that ties the node's name to this machine; made once.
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
            former::remember(&known, &self.folder)?;
        }
        write("serving.key", serving.key_pem.as_bytes())?;
        write("serving.crt", serving.cert_pem.as_bytes())?;
        write("client.key", membership.client.key_pem.as_bytes())?;
        write("network.json", &serde_json::to_vec(&membership.network)?)?;
        write("ca.crt", membership.ca_pem.as_bytes())?;
        // Last: its presence says that all the others are whole.
        write("client.crt", membership.client.cert_pem.as_bytes())?;
        Ok(())
    }

    /// Whether the token is for the cluster whose authorities (PEM) are kept.
    fn is_of_cluster(&self, token: &JoinToken, ca_pem: &str) -> anyhow::Result<bool> {
        for der in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
            if former::is_ours(token, &der.context("read the kept CA certificate")?, &self.folder)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// What an earlier join left, when it is for this node's name. It may be over. A token must be of its cluster.
    fn load(&self, node: &str, token: Option<&JoinToken>) -> anyhow::Result<Option<Membership>> {
        let read = |name: &str| files::read_if_present(&self.path(name));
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
                Path::new(&self.folder).parent().unwrap_or(&self.folder).display()
            );
        }
        let certificate = CertificateDer::from_pem_slice(cert_pem.as_bytes()).context("read client.crt")?;
        if Identity::of_certificate(&certificate) != Some(Identity::node(node)) {
            return Ok(None);
        }
        let client = KeyCert { key_pem, cert_pem };
        // A renewal that was cut short: the key is new, its certificate never came.
        if certified_key(&client).is_ok_and(|pair| pair.keys_match().is_err()) {
            return Ok(None);
        }
        let network = serde_json::from_str(&network).context("read network.json")?;
        Ok(Some(Membership { ca_pem, client, network }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::PodNetwork;
    use pki::{Ca, Leaf};

    #[test]
    fn a_tokens_hash_vouches_for_one_certificate_only() {
        let ca = |name| Ca::from_pem(&Ca::generate(name, Timestamp::now()).unwrap()).unwrap();
        let (ours, theirs) = (ca("ours"), ca("theirs"));
        let token = JoinToken::new(ours.cert_der(), "node", "secret");
        for sent in [[ours.cert_pem(), theirs.cert_pem()].concat(), [theirs.cert_pem(), ours.cert_pem()].concat()] {
            assert_eq!(vouched(sent.as_bytes(), &token).unwrap().as_deref(), Some(ours.cert_pem()));
        }
        assert_eq!(vouched(theirs.cert_pem().as_bytes(), &token).unwrap(), None);
        assert!(vouched(b"nothing", &token).is_err());
    }

    #[test]
    fn a_membership_is_kept_for_its_cluster_and_node_name_alone() {
        let folder = std::env::temp_dir().join(format!("rk-join-files-{}", std::process::id()));
        let files = Files { folder: folder.join("agent/pki") };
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
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
