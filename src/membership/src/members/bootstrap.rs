//! The joining server's side: decides which cluster this server belongs to and fetches the bootstrap data. Runs once,
//! before the datastore is opened.

use super::credentials::PeerCredentials;
use super::local_state::{self, LocalClusterState};
use super::tokens::{TokenFlags, Tokens, replicated};
use super::{SERVER_JOIN_PATH, ServerJoinRequest, ServerJoinResponse};
use crate::https::HttpsClient;
use crate::join::client::{basic, is_final, trusted_ca, verified_tls};
use crate::join::previous_cas;
use crate::options::{LocalServer, ServerOptions};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::backoff::Backoff;
use host::startup_requirements;
use http::{Request, header};
use jiff::Timestamp;
use pki::{Ca, JoinToken, KeyCert, files};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::path::PathBuf;
use std::time::Duration;
use storage::ClusterId;

const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(5);

/// This server was removed from its cluster. The service must not restart it.
#[derive(Debug, thiserror::Error)]
#[error(
    "this server was removed from its cluster (`rk member remove`). Its containers keep running until you run \
     `rk kill-all`. To rejoin, move {0} away and start the server with --server and --token; otherwise, \
     uninstall rk"
)]
pub struct ServerRemoved(pub(crate) String);

impl ServerRemoved {
    pub fn new(config: &ServerOptions) -> Self {
        Self(config.data_dir.join("server").display().to_string())
    }
}

/// Determines this server's cluster and adopts its settings. Returns the cluster ID if the server has joined and has no
/// datastore yet.
pub async fn resolve_cluster(
    config: &ServerOptions,
    local: &mut impl LocalServer,
) -> anyhow::Result<Option<ClusterId>> {
    if local_state::removed_path(&config.data_dir).exists() {
        bail!(ServerRemoved::new(config));
    }
    let witness = crate::witness::enrollment::dir(&config.data_dir);
    ensure!(
        !witness.exists(),
        "{0} contains the state of a witness: add --witness. To turn this witness into a server, first run `rk member \
         remove {1}` on a server and delete {0}",
        witness.display(),
        config.name
    );
    let kept = LocalClusterState::load(&config.data_dir)?;
    let has_store = local_state::has_store(&config.data_dir);
    let token = join_token(config)?;
    if has_store || kept.is_some() {
        check_same_cluster(config, token.as_ref())?;
    }
    match kept {
        Some(kept) => {
            local.adopt(&kept.settings, kept.servers.is_empty())?;
            if !has_store && !kept.servers.is_empty() {
                return by_certificate(config, local, kept).await.map(Some);
            }
        }
        // A datastore that predates persisted settings takes them from the flags.
        None if has_store => {}
        None => {}
    }
    if has_store || config.servers.is_empty() {
        return Ok(None);
    }
    let token = token.context(
        "joining as a server requires --token (or RK_TOKEN): get it with `rk token server` on an existing \
             server",
    )?;
    by_token(config, local, &token).await.map(Some)
}

/// Joining requires the full token, because its CA hash authenticates the cluster.
fn join_token(config: &ServerOptions) -> anyhow::Result<Option<JoinToken>> {
    let given = config.token.as_deref().filter(|_| !config.servers.is_empty());
    let parse = |text: &str| {
        text.parse().context("--token: joining as a server requires the full token from `rk token server`")
    };
    given.map(parse).transpose()
}

fn tls_dir(config: &ServerOptions) -> PathBuf {
    config.data_dir.join("server/tls")
}

/// Rejects a token for a different cluster than the one in the data directory.
fn check_same_cluster(config: &ServerOptions, token: Option<&JoinToken>) -> anyhow::Result<()> {
    let Some(token) = token else { return Ok(()) };
    let path = tls_dir(config).join("ca.crt");
    let Some(pem) = files::read_if_present(&path)? else { return Ok(()) };
    let der =
        CertificateDer::from_pem_slice(pem.as_bytes()).with_context(|| format!("cannot read {}", path.display()))?;
    let directory = config.data_dir.join("server");
    ensure!(
        previous_cas::is_for_this_cluster(token, &der, &tls_dir(config))?,
        "{0} holds the data of another cluster than the one in --token: move {0} away to join that cluster, or \
         remove --server and --token to keep the current one",
        directory.display()
    );
    tracing::info!("this server is already a member of the cluster; --server and --token are no longer needed");
    Ok(())
}

async fn by_token(
    config: &ServerOptions,
    local: &mut impl LocalServer,
    token: &JoinToken,
) -> anyhow::Result<ClusterId> {
    let authorization = basic(token);
    let servers = config.servers.clone();
    let (name, authorization) = (config.name.as_str(), authorization.as_str());
    let (server, ca_pem, response) = retry_across_servers(&servers, |server| async move {
        let ca_pem = trusted_ca(&server, token).await?;
        let https = HttpsClient::new(&server, verified_tls(&ca_pem, None)?);
        let response = request_join(&https, name, 0, Some(authorization)).await?;
        Ok((server, ca_pem, response))
    })
    .await?;
    // The bundle may contain further CAs.
    ensure!(
        response.ca_cert.starts_with(&ca_pem),
        "the server at {server} returned a CA bundle that does not match the verified CA"
    );
    store_bootstrap_data(config, local, response)
}

/// Rejoins with the local CA after the datastore was lost or moved aside.
async fn by_certificate(
    config: &ServerOptions,
    local: &mut impl LocalServer,
    kept: LocalClusterState,
) -> anyhow::Result<ClusterId> {
    let directory = tls_dir(config);
    let pair =
        KeyCert { cert_pem: files::read(&directory.join("ca.crt"))?, key_pem: files::read(&directory.join("ca.key"))? };
    let ca = Ca::from_pem(&pair)?;
    let credentials = PeerCredentials::issue(&ca, &config.name)?;
    let mut servers: Vec<String> = kept.servers.iter().map(|address| format!("https://{address}")).collect();
    servers.extend(config.servers.iter().cloned());
    tracing::info!(?servers, "this server has no datastore; rejoining its cluster");
    let (name, credentials, kept) = (config.name.as_str(), &credentials, &kept);
    let response = retry_across_servers(&servers, |server| async move {
        let https = HttpsClient::new(&server, credentials.client_tls()?);
        request_join(&https, name, kept.generation, None).await
    })
    .await?;
    store_bootstrap_data(config, local, response)
}

async fn request_join(
    https: &HttpsClient,
    name: &str,
    generation: u64,
    authorization: Option<&str>,
) -> anyhow::Result<ServerJoinResponse> {
    let request = ServerJoinRequest { name: name.to_owned(), version: host::version(), generation, decrypts: true };
    let mut http = Request::post(SERVER_JOIN_PATH).header(header::CONTENT_TYPE, "application/json");
    if let Some(authorization) = authorization {
        http = http.header(header::AUTHORIZATION, authorization);
    }
    let response = https.send(http.body(Bytes::from(serde_json::to_vec(&request)?))?).await?;
    parse_response(&response)
}

/// Parses the join response. Errors never quote it, because it holds secrets.
fn parse_response(response: &[u8]) -> anyhow::Result<ServerJoinResponse> {
    serde_json::from_slice(response).map_err(|error| {
        let (line, column) = (error.line(), error.column());
        anyhow::anyhow!(
            "the server's join response is malformed (line {line}, column {column}): check that both servers \
             run compatible versions"
        )
    })
}

/// Tries the servers in turn until one responds. A rejection is fatal.
pub(crate) async fn retry_across_servers<T, F>(
    servers: &[String],
    mut send_request: impl FnMut(String) -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let mut warned = false;
    loop {
        for server in servers {
            match send_request(server.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) if is_final(&error) => return Err(error),
                Err(error) if !warned => {
                    tracing::warn!(%server, error = format!("{error:#}"), "cannot join the cluster yet; retrying");
                }
                Err(error) => tracing::debug!(%server, error = format!("{error:#}"), "cannot join the cluster yet"),
            }
        }
        warned = true;
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Validates all bootstrap data and then writes it to disk.
fn store_bootstrap_data(
    config: &ServerOptions,
    local: &mut impl LocalServer,
    response: ServerJoinResponse,
) -> anyhow::Result<ClusterId> {
    let cluster = response.cluster();
    let pair = KeyCert { cert_pem: response.ca_cert, key_pem: response.ca_key };
    let ca = Ca::from_pem(&pair).context("invalid CA in the join response")?;
    let token = |text: &str| -> anyhow::Result<JoinToken> {
        let token: JoinToken = text.parse().context("invalid token in the join response")?;
        ensure!(token.is_for(ca.cert_der()), "a token in the join response does not match the cluster CA");
        Ok(token)
    };
    let tokens = Tokens { server: token(&response.server_token)?, node: token(&response.node_token)? };
    replicated::check_flags(&tokens, &TokenFlags::from_config(config, ca.cert_der())?)?;
    local.adopt(&response.settings, false)?;
    let own = local.own_address();
    let servers = response.servers.into_iter().filter(|address| *address != own).collect();
    let directory = tls_dir(config);
    startup_requirements::create_private_dir(&config.data_dir.join("server"))?;
    // Write the certificates first. If this is interrupted, an older key still matches one of them.
    files::write_private(&directory.join("ca.crt"), pair.cert_pem.as_bytes())?;
    files::write_private(&directory.join("ca.key"), pair.key_pem.as_bytes())?;
    files::write_private(&directory.join("service-account.key"), response.service_account_key.as_bytes())?;
    tokens.store(&config.data_dir)?;
    LocalClusterState { settings: response.settings, servers, generation: cluster.generation }
        .store(&config.data_dir)?;
    tracing::info!(%cluster, at = %Timestamp::now(), "joined the cluster as a server");
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_error_does_not_quote_the_response() {
        for answer in ["", "{", r#"{"ca_key": "top secret", "cluster": "nothing"}"#, "null", "[1]"] {
            let error = format!("{:#}", parse_response(answer.as_bytes()).err().unwrap());
            assert!(error.contains("malformed") && !error.contains("secret"), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tries_servers_in_turn_until_one_responds() {
        let mut asked = Vec::new();
        let servers = ["a".to_owned(), "b".to_owned()];
        let answer = retry_across_servers(&servers, |server| {
            asked.push(server.clone());
            let answer = if asked.len() == 4 { Ok(server) } else { Err(anyhow::anyhow!("not reachable")) };
            std::future::ready(answer)
        })
        .await;
        assert_eq!((answer.unwrap(), asked.join(" ")), ("b".to_owned(), "a b a b".to_owned()));
    }
}
