//! Certificates by ACME (RFC 8555), with the challenges `http-01` and `tls-alpn-01` (RFC 8737).

use super::sign::{AccountKey, encode};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use client::Dialer;
use futures::future::BoxFuture;
use http::{HeaderMap, Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use url::Url;

const PATIENCE: Duration = Duration::from_secs(30);
const MOST_BYTES: usize = 1 << 20;
/// For the authority to come and look, and to sign.
const LOOKS: u32 = 60;
const NONCE: &str = "replay-nonce";

/// How an authority finds out whose a host is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// By what it answers on port 80.
    Http,
    /// By a certificate on port 443.
    Tls,
}

/// In the order in which they are tried.
pub(crate) const WAYS: [Way; 2] = [Way::Http, Way::Tls];

impl Way {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http-01",
            Self::Tls => "tls-alpn-01",
        }
    }
}

/// Why one way leads to nothing, and another may.
#[derive(Debug, thiserror::Error)]
enum Unmet {
    #[error("the authority does not ask by {0}")]
    NotAsked(&'static str),
    #[error("the authority could not look by {0}: {1}")]
    Unseen(&'static str, String),
}

/// Tells all nodes what to answer: tokens with their answers. Those for TLS have the host in front.
pub(crate) type Publish<'a> = &'a (dyn Fn(Vec<(String, String)>) -> BoxFuture<'a, anyhow::Result<()>> + Send + Sync);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    new_nonce: String,
    new_account: String,
    new_order: String,
}

#[derive(Deserialize)]
struct Order {
    status: String,
    #[serde(default)]
    authorizations: Vec<String>,
    finalize: String,
    certificate: Option<String>,
}

#[derive(Deserialize)]
struct Authorization {
    status: String,
    #[serde(default)]
    identifier: Identifier,
    #[serde(default)]
    challenges: Vec<Challenge>,
}

#[derive(Default, Deserialize)]
struct Identifier {
    value: String,
}

#[derive(Deserialize)]
struct Challenge {
    #[serde(rename = "type")]
    kind: String,
    url: String,
    #[serde(default)]
    token: String,
    /// Why it was not met.
    error: Option<Value>,
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl Answer {
    fn json<T: for<'de> Deserialize<'de>>(&self) -> anyhow::Result<T> {
        serde_json::from_slice(&self.body).context("read the authority's answer")
    }

    fn header(&self, name: &str) -> Option<String> {
        Some(self.headers.get(name)?.to_str().ok()?.to_owned())
    }
}

/// An account with an authority.
pub(crate) struct Account {
    dialer: Dialer,
    key: AccountKey,
    directory: Directory,
    /// The account's address; none until the authority knows it.
    id: Option<String>,
    nonce: Option<String>,
    /// Between looks.
    pause: Duration,
}

impl Account {
    /// Opens the account, which may be there already.
    pub(crate) async fn open(
        dialer: Dialer,
        directory: &str,
        key: AccountKey,
        email: Option<&str>,
        pause: Duration,
    ) -> anyhow::Result<Self> {
        let answer = request(&dialer, Method::GET, directory, Vec::new()).await?;
        let mut account = Self { dialer, key, directory: answer.json()?, id: None, nonce: None, pause };
        let contact: Vec<String> = email.iter().map(|email| format!("mailto:{email}")).collect();
        let url = account.directory.new_account.clone();
        let answer = account.post(&url, Some(&json!({"termsOfServiceAgreed": true, "contact": contact}))).await?;
        account.id = Some(answer.header("location").context("the authority names no account")?);
        Ok(account)
    }

    /// A certificate for hosts, and its key, both PEM. Of several ways the first is taken that the authority can go.
    pub(crate) async fn obtain(
        &mut self,
        hosts: &[String],
        ways: &[Way],
        publish: Publish<'_>,
    ) -> anyhow::Result<(String, String)> {
        let mut unmet = Vec::new();
        for way in ways {
            match self.order(hosts, *way, publish).await {
                Err(error) if error.is::<Unmet>() => unmet.push(error.to_string()),
                outcome => return outcome,
            }
        }
        bail!("{}", unmet.join("; "))
    }

    async fn order(&mut self, hosts: &[String], way: Way, publish: Publish<'_>) -> anyhow::Result<(String, String)> {
        let names: Vec<Value> = hosts.iter().map(|host| json!({"type": "dns", "value": host})).collect();
        let url = self.directory.new_order.clone();
        let answer = self.post(&url, Some(&json!({"identifiers": names}))).await?;
        let place = answer.header("location").context("the authority names no order")?;
        let order: Order = answer.json()?;
        self.authorize(&order.authorizations, way, publish).await?;
        let (key, request) = pki::authority::host_request(hosts)?;
        self.post(&order.finalize, Some(&json!({"csr": encode(request)}))).await?;
        for _ in 0..LOOKS {
            let order: Order = self.post(&place, None).await?.json()?;
            ensure!(order.status != "invalid", "the authority refuses the order");
            if let Some(certificate) = order.certificate {
                let chain = self.post(&certificate, None).await?.body;
                return Ok((String::from_utf8(chain.to_vec()).context("the certificate is no text")?, key));
            }
            tokio::time::sleep(self.pause).await;
        }
        bail!("the authority takes too long to sign")
    }

    /// Shows that the hosts are ours.
    async fn authorize(&mut self, places: &[String], way: Way, publish: Publish<'_>) -> anyhow::Result<()> {
        let (mut answers, mut waiting) = (Vec::new(), Vec::new());
        for place in places {
            let found: Authorization = self.post(place, None).await?.json()?;
            if found.status == "valid" {
                continue;
            }
            let challenge = found.challenges.into_iter().find(|challenge| challenge.kind == way.name());
            let challenge = challenge.ok_or(Unmet::NotAsked(way.name()))?;
            let answer = match way {
                Way::Http => self.key.answer(&challenge.token),
                Way::Tls => format!("{} {}", found.identifier.value, self.key.digest(&challenge.token)),
            };
            answers.push((challenge.token, answer));
            waiting.push((place, challenge.url));
        }
        if waiting.is_empty() {
            return Ok(());
        }
        publish(answers).await.context("tell the nodes what to answer")?;
        for (_, challenge) in &waiting {
            self.post(challenge, Some(&json!({}))).await?;
        }
        for (place, _) in waiting {
            self.wait_for(place, way).await?;
        }
        Ok(())
    }

    async fn wait_for(&mut self, authorization: &str, way: Way) -> anyhow::Result<()> {
        for _ in 0..LOOKS {
            let found: Authorization = self.post(authorization, None).await?.json()?;
            match found.status.as_str() {
                "valid" => return Ok(()),
                "pending" | "processing" => tokio::time::sleep(self.pause).await,
                _ => {
                    let reason = found.challenges.into_iter().find_map(|challenge| challenge.error);
                    return Err(Unmet::Unseen(way.name(), explanation(&reason.unwrap_or_default())).into());
                }
            }
        }
        bail!("the authority does not look")
    }

    /// A signed request; once more where its number was too old.
    async fn post(&mut self, url: &str, payload: Option<&Value>) -> anyhow::Result<Answer> {
        for attempt in 0..3 {
            let nonce = match self.nonce.take() {
                Some(nonce) => nonce,
                None => {
                    let answer = request(&self.dialer, Method::HEAD, &self.directory.new_nonce, Vec::new()).await?;
                    answer.header(NONCE).context("the authority gives no nonce")?
                }
            };
            let mut protected = json!({"alg": "ES256", "nonce": nonce, "url": url});
            match &self.id {
                Some(id) => protected["kid"] = json!(id),
                None => protected["jwk"] = self.key.public(),
            }
            let body = self.key.sign(&protected, payload)?;
            let answer = request(&self.dialer, Method::POST, url, body).await?;
            self.nonce = answer.header(NONCE);
            if answer.status.is_success() {
                return Ok(answer);
            }
            let problem: Value = answer.json().unwrap_or_default();
            let is_old = problem["type"] == "urn:ietf:params:acme:error:badNonce";
            ensure!(is_old && attempt < 2, "the authority answers {}: {}", answer.status, explanation(&problem));
        }
        bail!("the authority takes no nonce")
    }
}

/// What a problem document says.
fn explanation(problem: &Value) -> String {
    let text = problem["detail"].as_str().or(problem["type"].as_str()).unwrap_or("no reason given");
    text.chars().filter(|letter| !letter.is_control()).take(300).collect()
}

async fn request(dialer: &Dialer, method: Method, url: &str, body: Vec<u8>) -> anyhow::Result<Answer> {
    let url = Url::parse(url).with_context(|| format!("read the address {url:?}"))?;
    let host = url.host_str().context("the authority's address has no host")?.to_owned();
    let host = url.port().map_or(host.clone(), |port| format!("{host}:{port}"));
    let path = url.query().map_or(url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, &host)
        .header(header::USER_AGENT, concat!("rk/", env!("CARGO_PKG_VERSION")))
        .header(header::CONTENT_TYPE, "application/jose+json")
        .body(Full::new(Bytes::from(body)))?;
    let server = format!("{}://{host}", url.scheme());
    let answering = async {
        if url.scheme() == "https" {
            return exchange(dialer.dial(&server).await?, request).await;
        }
        // Nobody is between this machine and itself.
        let is_here =
            url.host_str().and_then(|host| host.parse::<std::net::IpAddr>().ok()).is_some_and(|ip| ip.is_loopback());
        ensure!(is_here, "an authority must be asked by HTTPS");
        exchange(dialer.dial_plain(&server).await?, request).await
    };
    tokio::time::timeout(PATIENCE, answering)
        .await
        .context("the authority does not answer")?
        .with_context(|| format!("ask {server}"))
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Answer> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // It ends with the answer's body. An error reaches whoever reads that.
    tokio::spawn(async move { connection.await.unwrap_or_default() });
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MOST_BYTES).collect().await.map_err(|error| anyhow::anyhow!(error))?.to_bytes();
    Ok(Answer { status: head.status, headers: head.headers, body })
}

#[cfg(test)]
#[path = "order_tests.rs"]
mod tests;
