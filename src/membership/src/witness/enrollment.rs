//! The witness's side: joins a cluster, and saves and renews its certificates in `witness/` in the data directory.

use super::{PATH, TOKEN_USER, WitnessRequest, WitnessResponse};
use crate::https::HttpsClient;
use crate::join::client::{basic, trusted_ca, verified_tls};
use crate::local_credentials::LocalCredentials;
use crate::members::bootstrap::retry_across_servers;
use crate::members::credentials::PeerCredentials;
use crate::members::peer_requests;
use crate::members::seal::random;
use crate::options::ServerOptions;
use anyhow::{Context, ensure};
use bytes::Bytes;
use host::startup_requirements;
use http::{Request, header};
use pki::{JoinToken, KeyCert, files};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use storage::{ClusterId, MemberId};

/// The directory of a witness's files.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("witness")
}

/// The file with further server URLs for the next join, one per line.
fn servers_path(data_dir: &Path) -> PathBuf {
    dir(data_dir).join("servers")
}

/// Saves the URLs of the servers, for `rk status` and the next join.
pub fn save_servers(data_dir: &Path, servers: &[String]) -> anyhow::Result<()> {
    Ok(files::write_private(&servers_path(data_dir), servers.join("\n").as_bytes())?)
}

/// The credentials of the witness with this data directory. `None` if it has not joined.
pub(crate) fn local_credentials(data_dir: &Path) -> anyhow::Result<Option<LocalCredentials>> {
    let path = Enrollment::path(data_dir);
    let Some(text) = files::read_if_present(&path)? else { return Ok(None) };
    let Enrollment { key, issued, .. } =
        serde_json::from_str(&text).with_context(|| format!("cannot read {}", path.display()))?;
    let servers = files::read_if_present(&servers_path(data_dir))?.unwrap_or_default();
    Ok(Some(LocalCredentials {
        ca_pem: issued.ca_cert,
        client: KeyCert { key_pem: key, cert_pem: issued.client_cert },
        servers: servers.lines().map(str::to_owned).collect(),
    }))
}

/// Deletes the enrollment and the log, so that the next start joins again. That join also tries `servers`.
pub fn reset(data_dir: &Path, servers: &[String]) -> anyhow::Result<()> {
    // The rename is atomic, so that a power failure cannot leave an enrollment without its log.
    let old = dir(data_dir).with_extension("old");
    drop(std::fs::remove_dir_all(&old));
    durable::rename(&dir(data_dir), &old)?;
    startup_requirements::create_private_dir(&dir(data_dir))?;
    save_servers(data_dir, servers)?;
    Ok(std::fs::remove_dir_all(&old)?)
}

/// A witness's membership and credentials. They are in one file, so that a renewal is atomic. Not `Debug`, because of
/// the key.
#[derive(Clone, Serialize, Deserialize)]
pub struct Enrollment {
    /// The host name.
    pub name: String,
    pub id: MemberId,
    key: String,
    #[serde(flatten)]
    issued: WitnessResponse,
}

impl Enrollment {
    fn path(data_dir: &Path) -> PathBuf {
        dir(data_dir).join("enrollment.json")
    }

    /// Loads the enrollment, or joins the cluster as a learner at `address`. Retries until a server responds.
    pub async fn load_or_join(options: &ServerOptions, address: SocketAddr) -> anyhow::Result<Self> {
        let (path, name) = (Self::path(&options.data_dir), &options.name);
        if let Some(text) = files::read_if_present(&path)? {
            let saved: Self = serde_json::from_str(&text).with_context(|| format!("cannot read {}", path.display()))?;
            ensure!(
                saved.name == *name,
                "this witness is a member under the name {:?} and cannot be renamed: remove --node-name",
                saved.name
            );
            return Ok(saved);
        }
        let known = files::read_if_present(&servers_path(&options.data_dir))?.unwrap_or_default();
        let servers: Vec<_> = options.servers.iter().cloned().chain(known.lines().map(str::to_owned)).collect();
        let token = parse_token(options)?.filter(|_| !servers.is_empty()).context(
            "a witness needs --server and --token (or RK_URL and RK_TOKEN) to join its cluster: get the token with `rk \
             token witness` on a server",
        )?;
        let id = member_id(&options.data_dir)?;
        let token = &token;
        let joined = retry_across_servers(&servers, |server| async move {
            request_with_token(&server, token, name, id, Some(address)).await
        })
        .await?;
        if token.user() != TOKEN_USER {
            tracing::warn!(
                "this witness joined with the server token, which grants full control of the cluster: remove the token \
                 from this host, or replace it with the one from `rk token witness`"
            );
        }
        joined.save(&options.data_dir)?;
        Ok(joined)
    }

    /// Gets new certificates from one server, without saving them. Falls back to the token, because the current
    /// certificate's CA may have been removed.
    pub async fn renew(&self, options: &ServerOptions, server: &str) -> anyhow::Result<Self> {
        let https = HttpsClient::new(server, self.credentials()?.client_tls()?).by_name();
        match (request(&https, None, &self.name, self.id, None).await, parse_token(options)) {
            (Err(_), Ok(Some(token))) => request_with_token(server, &token, &self.name, self.id, None).await,
            (renewed, _) => renewed,
        }
    }

    pub fn save(&self, data_dir: &Path) -> anyhow::Result<()> {
        Ok(files::write_private(&Self::path(data_dir), &serde_json::to_vec_pretty(self)?)?)
    }

    pub fn cluster(&self) -> ClusterId {
        ClusterId { id: self.issued.cluster, generation: self.issued.generation }
    }

    /// The trusted CA certificates, PEM.
    pub fn ca_pem(&self) -> &str {
        &self.issued.ca_cert
    }

    /// The serving certificate, PEM. The client certificate has the same validity and issuer.
    pub fn cert_pem(&self) -> &str {
        &self.issued.serving_cert
    }

    pub(super) fn serving(&self) -> KeyCert {
        KeyCert { key_pem: self.key.clone(), cert_pem: self.issued.serving_cert.clone() }
    }

    pub fn credentials(&self) -> anyhow::Result<Arc<PeerCredentials>> {
        let pair = KeyCert { key_pem: self.key.clone(), cert_pem: self.issued.client_cert.clone() };
        PeerCredentials::fixed(self.ca_pem(), &pair)
    }
}

fn parse_token(options: &ServerOptions) -> anyhow::Result<Option<JoinToken>> {
    let parsed = options.token.as_deref().map(str::parse).transpose();
    parsed.context("--token: a witness needs the full token from `rk token witness`")
}

/// Loads or chooses the member ID. It is saved before the join, so that an interrupted join can be repeated.
fn member_id(data_dir: &Path) -> anyhow::Result<MemberId> {
    let path = dir(data_dir).join("id");
    if let Some(text) = files::read_if_present(&path)? {
        return MemberId::from_str_radix(text.trim(), 16).with_context(|| format!("cannot read {}", path.display()));
    }
    let id = MemberId::from_be_bytes(random()?).max(1);
    startup_requirements::create_private_dir(&dir(data_dir))?;
    files::write_private(&path, format!("{id:016x}\n").as_bytes())?;
    Ok(id)
}

async fn request_with_token(
    server: &str,
    token: &JoinToken,
    name: &str,
    id: MemberId,
    address: Option<SocketAddr>,
) -> anyhow::Result<Enrollment> {
    let https = HttpsClient::new(server, verified_tls(&trusted_ca(server, token).await?, None)?).by_name();
    request(&https, Some(basic(token)), name, id, address).await
}

async fn request(
    https: &HttpsClient,
    authorization: Option<String>,
    name: &str,
    id: MemberId,
    address: Option<SocketAddr>,
) -> anyhow::Result<Enrollment> {
    let (key, request) = pki::authority::signing_request()?;
    let body = WitnessRequest { name: name.to_owned(), id, version: host::version(), address, request };
    let mut http = Request::post(PATH).header(header::CONTENT_TYPE, "application/json");
    if let Some(authorization) = authorization {
        http = http.header(header::AUTHORIZATION, authorization);
    }
    let response = https.send(http.body(Bytes::from(serde_json::to_vec(&body)?))?).await.map_err(|error| {
        if address.is_some() && peer_requests::is_unsupported(&error) {
            return error.context("the server runs a version without support for witnesses: upgrade all servers");
        }
        error
    })?;
    let issued = serde_json::from_slice(&response).context("cannot parse the server's response")?;
    Ok(Enrollment { name: name.to_owned(), id, key, issued })
}
