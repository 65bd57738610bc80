//! A minimal HTTPS client for joining and the tunnel: single requests and protocol upgrades.

use anyhow::{Context, bail};
use bytes::Bytes;
use client::Dialer;
use egress::{OutboundStream, http1};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use nix::sys::socket::{setsockopt, sockopt};
use objects::nodes::uplink::{METERED_HEADER, Uplink};
use rustls::ClientConfig;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// A server, `https://HOST:PORT`, and how to verify it.
pub struct HttpsClient {
    server: String,
    dialer: Dialer,
    /// Timeout from the handshake to the response head.
    timeout: Duration,
    authorization: Option<HeaderValue>,
    uplink: Uplink,
}

/// An HTTP error response. `text` is the server's message.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct ErrorResponse {
    pub status: StatusCode,
    text: String,
}

impl HttpsClient {
    pub fn new(server: &str, tls: ClientConfig) -> Self {
        Self {
            server: server.to_owned(),
            dialer: Dialer::new(tls).or_by_proxy(),
            timeout: RESPONSE_TIMEOUT,
            authorization: None,
            uplink: Uplink::Unmetered,
        }
    }

    /// Sets the kind of link, which decides the keep-alive intervals of a tunnel.
    #[doc(hidden)]
    #[must_use]
    pub fn over(self, uplink: Uplink) -> Self {
        Self { uplink, ..self }
    }

    pub(crate) fn uplink(&self) -> Uplink {
        self.uplink
    }

    pub(crate) fn with_token(self, token: &str) -> anyhow::Result<Self> {
        let mut value = HeaderValue::try_from(format!("Bearer {token}")).context("the token has invalid characters")?;
        value.set_sensitive(true);

        Ok(Self { authorization: Some(value), ..self })
    }

    /// Adds the bearer token, if any. Callers of [`Self::connect`] must call this for their requests.
    #[doc(hidden)]
    pub fn authorize(&self, headers: &mut HeaderMap) {
        if let Some(value) = &self.authorization {
            headers.insert(header::AUTHORIZATION, value.clone());
        }
    }

    /// Sets a longer timeout for slow operations.
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Verifies that the peer is an API server of the cluster and not just any of its nodes.
    #[must_use]
    pub fn by_name(self) -> Self {
        Self { dialer: self.dialer.to_api_server(), ..self }
    }

    /// Verifies the peer's certificate against `name` instead of its address.
    pub(crate) fn verify_as(self, name: &str) -> anyhow::Result<Self> {
        Ok(Self { dialer: self.dialer.to(name).context("invalid TLS server name")?, ..self })
    }

    /// Sends a request and reads the whole response. An error status returns [`ErrorResponse`].
    pub async fn send(&self, request: Request<Bytes>) -> anyhow::Result<Bytes> {
        let response = self.exchange(request).await?;
        let (head, body) = response.into_parts();
        let body = tokio::time::timeout(self.timeout, Limited::new(body, MAX_RESPONSE_BYTES).collect()).await;
        let body = body.context("timed out reading the server's response")?;
        let body =
            body.map_err(|error| anyhow::anyhow!(error)).context("cannot read the server's response")?.to_bytes();
        if head.status.is_success() {
            return Ok(body);
        }
        Err(ErrorResponse { status: head.status, text: explanation(head.status, &body) }.into())
    }

    /// Sends an upgrade request and returns the connection once the server has switched protocols.
    pub(crate) async fn upgrade(&self, path: &str, protocol: &str) -> anyhow::Result<TokioIo<Upgraded>> {
        let mut request = Request::get(path)
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, protocol)
            .body(Bytes::new())?;
        if self.uplink == Uplink::Metered {
            request.headers_mut().insert(METERED_HEADER, HeaderValue::from_static("true"));
        }

        let response = self.exchange(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            bail!("the server responded with {} instead of opening the tunnel", response.status());
        }
        Ok(TokioIo::new(hyper::upgrade::on(response).await.context("cannot upgrade the connection")?))
    }

    /// Opens a TLS connection for callers that do their own HTTP.
    pub async fn connect(&self) -> anyhow::Result<TlsStream<OutboundStream>> {
        let place = || format!("connect to {}", self.server);
        let stream = self.dialer.dial(&self.server).await.with_context(place)?;
        set_keepalive(stream.get_ref().0.tcp()).context("cannot set TCP keepalives")?;
        Ok(stream)
    }

    async fn exchange(&self, mut request: Request<Bytes>) -> anyhow::Result<Response<Incoming>> {
        let stream = self.connect().await?;
        let host = self.server.trim_start_matches("https://").parse().context("cannot build the Host header")?;
        request.headers_mut().insert(header::HOST, host);
        self.authorize(request.headers_mut());
        let response = async { http1::send(stream, request.map(Full::new)).await.context("cannot send the request") };
        tokio::time::timeout(self.timeout, response).await.context("the server did not respond in time")?
    }
}

/// Detects a dead peer within 30 s with TCP keepalives, because a tunnel may be idle for days.
pub fn set_keepalive(stream: &TcpStream) -> nix::Result<()> {
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &10)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &5)?;
    setsockopt(stream, sockopt::TcpKeepCount, &4)?;
    // Apply the same limit to unacknowledged data.
    setsockopt(stream, sockopt::TcpUserTimeout, &30_000)
}

fn explanation(status: StatusCode, body: &[u8]) -> String {
    #[derive(serde::Deserialize)]
    struct Message {
        message: String,
    }
    match serde_json::from_slice::<Message>(body) {
        Ok(Message { message }) => message,
        // A node explains in plain text why it refuses to remove a directory.
        Err(_) if status == StatusCode::CONFLICT && !body.is_empty() => {
            String::from_utf8_lossy(body).chars().filter(|one| !one.is_control()).take(1000).collect()
        }
        Err(_) => format!("the server responded with {status}"),
    }
}
