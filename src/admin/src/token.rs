//! `rk token`: shows and rotates the server and agent join tokens, and manages expiring bootstrap tokens.
//!
//! A bootstrap token is a Secret of type `bootstrap.kubernetes.io/token` in kube-system, with an ID, a secret and an
//! expiration.

use crate::ListFormat;
use anyhow::{Context, ensure};
use bytes::Bytes;
use client::Api;
use host::terminal::format_table;
use http::{Request, header};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams};
use membership::https::HttpsClient;
use membership::join::CA_PATH;
use membership::members::TOKENS_PATH;
use membership::members::tokens::{NODE, SERVER, TokenRotation, node_token_path, parse, server_token_path};
use pki::{JoinToken, files};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::collections::BTreeMap;
use std::path::Path;

/// The type and name prefix of bootstrap token Secrets.
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const PREFIX: &str = "bootstrap-token-";

/// Selects one of the cluster's two join tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TokenRole {
    Server,
    Agent,
}

/// Creates a bootstrap token that expires after `ttl`, and prints it.
pub async fn create_expiring(
    kubeconfig: &Path,
    token: Option<&str>,
    ttl: &str,
    description: String,
) -> anyhow::Result<()> {
    let end = expiration(ttl, Timestamp::now())?;
    let pair = token.map_or_else(|| Ok(random_pair()), parse_bootstrap_token)?;
    println!("{}", create(kubeconfig, pair, end, description).await?);
    Ok(())
}

/// Lists the bootstrap tokens.
pub async fn list(kubeconfig: &Path, output: ListFormat) -> anyhow::Result<()> {
    let kind = ListParams::default().fields(&format!("type={SECRET_TYPE}"));
    let found = secrets(kubeconfig)?.list(&kind).await.context("cannot list the tokens")?;
    match output {
        ListFormat::Table => print!("{}", table(&found, Timestamp::now())),
        ListFormat::Json => println!("{}", serde_json::to_string_pretty(&json_rows(&found))?),
    }
    Ok(())
}

/// Deletes bootstrap tokens, given by ID or in full.
pub async fn delete(kubeconfig: &Path, tokens: &[String]) -> anyhow::Result<()> {
    let secrets = secrets(kubeconfig)?;
    for id in tokens.iter().map(|token| id_of(token)) {
        let removed = secrets.delete(&format!("{PREFIX}{id}"), &DeleteParams::default()).await;
        removed.with_context(|| format!("cannot remove the token {id:?}"))?;
        println!("removed token {id}");
    }
    Ok(())
}

/// Prints the join token of servers or of agents.
pub fn show(data_dir: &Path, which: TokenRole) -> anyhow::Result<()> {
    let path = match which {
        TokenRole::Server => server_token_path(data_dir),
        TokenRole::Agent => node_token_path(data_dir),
    };
    print!("{}", files::read(&path)?);
    Ok(())
}

/// Prints the join token of a witness.
pub fn show_witness(data_dir: &Path) -> anyhow::Result<()> {
    println!("{}", membership::witness::token(data_dir)?);
    Ok(())
}

fn secrets(kubeconfig: &Path) -> anyhow::Result<Api<Secret>> {
    let config = membership::kubeconfig::load(kubeconfig)?;
    Ok(Api::namespaced(client::https(config.into_https())?, "kube-system"))
}

/// The ID of a token given as an ID, `K10…::ID:SECRET` or `ID.SECRET`.
fn id_of(token: &str) -> &str {
    let credentials = token.rsplit_once("::").map_or(token, |(_, credentials)| credentials);
    credentials.split([':', '.']).next().unwrap_or_default()
}

fn text(secret: &Secret, key: &str) -> String {
    objects::secrets::text(secret, key).unwrap_or_default().to_owned()
}

/// The rows of the table, for JSON output.
fn json_rows(secrets: &[Secret]) -> Vec<BTreeMap<&'static str, String>> {
    let fields = [("id", "token-id"), ("expires", "expiration"), ("description", "description")];
    secrets.iter().map(|secret| fields.map(|(name, key)| (name, text(secret, key))).into()).collect()
}

/// Omits the secrets, which are shown only at creation.
fn table(secrets: &[Secret], now: Timestamp) -> String {
    let left = |end: &str| match end.parse::<Timestamp>() {
        Ok(end) if end > now => objects::duration::age(now, end),
        Ok(_) => "expired".to_owned(),
        Err(_) => "-".to_owned(),
    };
    let mut rows = vec![["ID", "EXPIRES IN", "DESCRIPTION"].map(str::to_owned)];
    rows.extend(
        secrets
            .iter()
            .map(|secret| [text(secret, "token-id"), left(&text(secret, "expiration")), text(secret, "description")]),
    );
    format_table(&rows)
}

/// Generates the new secrets locally, so that a server never has to return one.
pub async fn rotate(kubeconfig: &Path, which: Option<TokenRole>, new: Option<&str>) -> anyhow::Result<()> {
    let config = membership::kubeconfig::load(kubeconfig)?;
    let https = config.https_client()?;
    let ca = fetch_ca(&https).await?;
    let make = |user| match new {
        Some(new) => Ok(JoinToken::new(&ca, user, parse(new.trim(), user, &ca).context("--new-token")?.secret())),
        None => Ok::<_, anyhow::Error>(JoinToken::new(&ca, user, &JoinToken::random_secret())),
    };
    let server = (which != Some(TokenRole::Agent)).then(|| make(SERVER)).transpose()?;
    let node = (which != Some(TokenRole::Server)).then(|| make(NODE)).transpose()?;
    let secret = |token: &Option<JoinToken>| token.as_ref().map(|token| token.secret().to_owned());
    let rotation = TokenRotation { server: secret(&server), node: secret(&node) };
    let request = Request::post(TOKENS_PATH).header(header::CONTENT_TYPE, "application/json");
    https.send(request.body(Bytes::from(serde_json::to_vec(&rotation)?))?).await?;
    if let Some(token) = &server {
        println!("servers join with {token}");
        eprintln!(
            "rk: keep the previous server token: you need it to restore the snapshots that were taken before \
             this rotation"
        );
    }
    eprintln!(
        "rk: a server will not restart if its flags, environment or config.yaml still contain a previous \
         token: update or remove it"
    );
    if let Some(token) = &node {
        println!("agents join with {token}");
    }
    Ok(())
}

/// Fetches the CA certificate whose hash is in tokens. The kubeconfig may predate a CA rotation.
async fn fetch_ca(https: &HttpsClient) -> anyhow::Result<CertificateDer<'static>> {
    let sent = https.send(Request::get(CA_PATH).body(Bytes::new())?).await?;
    CertificateDer::from_pem_slice(&sent).context("cannot read the CA certificate")
}

type IdAndSecret = (String, String);

fn random_pair() -> IdAndSecret {
    (JoinToken::random_secret().split_at(6).0.to_owned(), JoinToken::random_secret())
}

/// Parses a token in the format of `kubeadm token generate`: `abcdef.0123456789abcdef`.
fn parse_bootstrap_token(token: &str) -> anyhow::Result<IdAndSecret> {
    let is_of = |part: &str, length: usize| {
        part.len() == length && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    let parts = token.split_once('.').filter(|(id, secret)| is_of(id, 6) && is_of(secret, 16));
    let (id, secret) = parts.context("a custom token must look like abcdef.0123456789abcdef")?;
    Ok((id.to_owned(), secret.to_owned()))
}

/// The expiration of a token created now. `None` means never.
fn expiration(ttl: &str, now: Timestamp) -> anyhow::Result<Option<Timestamp>> {
    let ttl = host::duration::parse_signed(ttl).with_context(|| format!("invalid --ttl {ttl:?}"))?;
    ensure!(ttl >= SignedDuration::ZERO, "--ttl must be positive, or 0 for a token that never expires");
    let end = now.checked_add(ttl).context("--ttl is too long")?;
    Ok(if ttl.is_zero() { None } else { Some(Timestamp::from_second(end.as_second())?) })
}

async fn create(
    kubeconfig: &Path,
    (id, secret): IdAndSecret,
    end: Option<Timestamp>,
    description: String,
) -> anyhow::Result<JoinToken> {
    let config = membership::kubeconfig::load(kubeconfig)?;
    let ca = fetch_ca(&config.https_client()?).await?;
    let data = [
        ("token-id", id.clone()),
        ("token-secret", secret.clone()),
        ("expiration", end.map(|end| end.to_string()).unwrap_or_default()),
        ("usage-bootstrap-authentication", "true".to_owned()),
        ("description", description),
    ];
    let given = data.into_iter().filter(|(_, value)| !value.is_empty());
    let object = Secret {
        metadata: ObjectMeta { name: Some(format!("{PREFIX}{id}")), ..ObjectMeta::default() },
        type_: Some(SECRET_TYPE.to_owned()),
        string_data: Some(given.map(|(name, value)| (name.to_owned(), value)).collect::<BTreeMap<_, _>>()),
        ..Secret::default()
    };
    let api: Api<Secret> = Api::namespaced(client::https(config.into_https())?, "kube-system");
    api.create(&PostParams::default(), &object).await.context("cannot write the token")?;
    Ok(JoinToken::new(&ca, &id, &secret))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn extracts_the_id_from_every_token_form() {
        for token in ["abcdef", "abcdef.0123456789abcdef", "K10ff::abcdef:0123"] {
            assert_eq!(id_of(token), "abcdef", "{token}");
        }
    }

    #[test]
    fn parses_a_custom_token() {
        let expected = ("abcdef".to_owned(), "0123456789abcdef".to_owned());
        assert_eq!(parse_bootstrap_token("abcdef.0123456789abcdef").unwrap(), expected);
        for wrong in ["abcdef", "abc.0123456789abcdef", "abcdef.0123456789ABCDEF", "abcdef.short"] {
            assert!(parse_bootstrap_token(wrong).unwrap_err().to_string().contains("must look like"), "{wrong}");
        }
    }

    #[test]
    fn computes_the_expiration() {
        let now = Timestamp::from_second(100).unwrap();
        assert_eq!(expiration("1m", now).unwrap(), Some(Timestamp::from_second(160).unwrap()));
        assert_eq!(expiration("7d", now).unwrap(), expiration("168h", now).unwrap());
        assert_eq!(expiration("0", now).unwrap(), None);
        assert!(expiration("-1m", now).is_err() && expiration("soon", now).is_err());
    }

    #[test]
    fn list_shows_expiry_but_no_secrets() {
        let secret = |id: &str, end: &str| {
            let about = ("description", "\x1b[2Jfor\nann");
            let data = [("token-id", id), ("token-secret", "hidden"), ("expiration", end), about];
            let data = data.map(|(key, value)| (key.to_owned(), ByteString(value.as_bytes().to_vec())));
            Secret { data: Some(data.into()), ..Secret::default() }
        };
        let now = "2026-01-02T03:00:00Z".parse().unwrap();
        let all = [secret("aaaaaa", "2026-01-02T03:30:00Z"), secret("bbbbbb", "2026-01-01T00:00:00Z")];
        let text = table(&all, now);
        assert!(text.contains("aaaaaa   30m") && text.contains("bbbbbb   expired"), "{text}");
        assert!(!text.contains("hidden"));
        let listed = serde_json::to_value(json_rows(&all)).unwrap();
        assert!(listed[0]["id"] == "aaaaaa" && !listed.to_string().contains("hidden"), "{listed}");
        assert!(text.lines().count() == 3 && !text.contains('\x1b'), "a description steers no terminal: {text}");
    }
}
