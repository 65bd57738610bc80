//! A minimal API client: one keep-alive HTTP/1.1 connection over mutual TLS, with one request in flight.
//!
//! It is deliberately lighter than `kube::Client`, because it shares the machine with the server that it measures.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Dialer, Kubeconfig};
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio_rustls::rustls::client::Resumption;

use super::polling::Poller;

/// The server's URL and the client's credentials.
#[derive(Clone)]
pub(crate) struct Target {
    pub(super) server: String,
    dialer: Arc<Dialer>,
    /// Negotiates HTTP/2. Each connection makes a full TLS handshake, as if it came from another machine.
    pub(super) http2_dialer: Arc<Dialer>,
}

impl Target {
    /// Reads a kubeconfig of one cluster and one user with a client certificate.
    pub(crate) fn parse(text: &str) -> anyhow::Result<Self> {
        Self::new(Kubeconfig::parse(text).context("cannot read the kubeconfig")?)
    }

    pub(crate) fn new(config: Kubeconfig) -> anyhow::Result<Self> {
        let tls = client::tls::trusting(&config.ca_pem, Some(config.identity()))?;
        let mut http2 = tls.clone();
        http2.alpn_protocols = vec![b"h2".to_vec()];
        http2.resumption = Resumption::disabled();
        let [dialer, http2_dialer] = [tls, http2].map(|tls| Arc::new(Dialer::new(tls)));
        Ok(Self { server: config.server, dialer, http2_dialer })
    }
}

/// The media type that most clients accept.
pub(crate) const JSON: &str = "application/json";

pub(crate) fn namespace(name: &str) -> serde_json::Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

/// One connection.
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    host: HeaderValue,
    /// The `Accept` header.
    pub(crate) accept: &'static str,
}

impl Connection {
    pub(crate) async fn open(target: &Target) -> anyhow::Result<Self> {
        let Target { server, dialer, .. } = target;
        let stream = dialer.dial(server).await.with_context(|| format!("cannot connect to {server}"))?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        // A connection error also fails the pending request.
        tokio::spawn(async move { connection.await.unwrap_or_default() });
        Ok(Self { sender, host: HeaderValue::try_from(server.trim_start_matches("https://"))?, accept: JSON })
    }

    /// Sends a request and reads the whole response.
    pub(crate) async fn send(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let response = self.start(method, path, body).await?;
        let status = response.status();
        Ok((status, response.into_body().collect().await?.to_bytes()))
    }

    /// Sends a request and returns when the response headers arrive, for watches.
    pub(crate) async fn start(
        &mut self,
        method: Method,
        path: &str,
        body: Option<Bytes>,
    ) -> anyhow::Result<Response<Incoming>> {
        let form = if method == Method::PATCH { "application/merge-patch+json" } else { JSON };
        let request = Request::builder().method(method).uri(path).header(HOST, &self.host);
        let request = request.header(ACCEPT, self.accept).header(CONTENT_TYPE, form);
        let request = request.body(Full::new(body.unwrap_or_default()))?;
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?)
    }

    /// Sends a request that must succeed, and returns the response body.
    pub(crate) async fn send_ok(&mut self, method: Method, path: &str, body: Option<Bytes>) -> anyhow::Result<Bytes> {
        let (status, answer) = self.send(method.clone(), path, body).await?;
        let text = String::from_utf8_lossy(&answer);
        ensure!(status.is_success(), "{method} {path}: {status}: {text}");
        Ok(answer)
    }

    /// Creates an object that must not be there yet.
    pub(crate) async fn create(&mut self, collection: &str, object: &serde_json::Value) -> anyhow::Result<()> {
        self.send_ok(Method::POST, collection, Some(object.to_string().into())).await.map(drop)
    }

    /// Creates a namespace and waits for its default service account, which pods need.
    pub(crate) async fn make_namespace(&mut self, name: &str) -> anyhow::Result<()> {
        self.create("/api/v1/namespaces", &namespace(name)).await?;
        let path = format!("/api/v1/namespaces/{name}/serviceaccounts/default");
        let patience = Poller::new("a namespace's default service account", Duration::from_secs(10));
        while !self.send(Method::GET, &path, None).await?.0.is_success() {
            patience.pause().await?;
        }
        Ok(())
    }
}
