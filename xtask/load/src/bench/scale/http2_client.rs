//! An API client with one HTTP/2 connection for all requests and watches, as an agent has. It reconnects, retries
//! temporary failures and counts every failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use crate::bench::api::{JSON, Target};

/// The flow control windows and the ping interval of an agent.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// The timeout of a request or a ping. An agent's ping timeout is shorter, but an agent has its own CPUs.
const TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPTS: u32 = 20;
/// The back-off grows by this much with each attempt.
const BACKOFF_STEP: Duration = Duration::from_millis(100);
const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";

/// The number of failures by cause, such as `HTTP 429`. Clones share the counts.
#[derive(Clone, Default)]
pub(super) struct ErrorCounts(Arc<Mutex<BTreeMap<String, u64>>>);

impl ErrorCounts {
    pub(super) fn add(&self, cause: &str) {
        *self.0.lock().entry(cause.to_owned()).or_default() += 1;
    }

    /// Returns the counts and resets them.
    pub(super) fn take(&self) -> BTreeMap<String, u64> {
        std::mem::take(&mut self.0.lock())
    }
}

pub(super) struct Client {
    target: Target,
    /// Locked while connecting, so that concurrent requests share one new connection.
    sender: tokio::sync::Mutex<Option<SendRequest<Full<Bytes>>>>,
    pub(super) errors: ErrorCounts,
}

/// What to do with a response.
#[derive(Debug, PartialEq, Eq)]
enum Action {
    Accept,
    Retry,
    Fail,
}

fn action(method: &Method, status: StatusCode, expected: &[StatusCode], attempt: u32) -> Action {
    // An earlier attempt may have created the object although its response was lost.
    let is_created = attempt > 1 && method == Method::POST && status == StatusCode::CONFLICT;
    if status.is_success() || expected.contains(&status) || is_created {
        Action::Accept
    } else if status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error() {
        Action::Retry
    } else {
        Action::Fail
    }
}

impl Client {
    pub(super) fn new(target: Target, errors: ErrorCounts) -> Self {
        Self { target, sender: tokio::sync::Mutex::default(), errors }
    }

    async fn sender(&self) -> anyhow::Result<SendRequest<Full<Bytes>>> {
        let mut current = self.sender.lock().await;
        if let Some(sender) = current.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let stream = Box::pin(self.target.http2_dialer.dial(&self.target.server)).await?;
        let mut builder = Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
        builder.timer(TokioTimer::new()).keep_alive_interval(KEEPALIVE_INTERVAL).keep_alive_timeout(TIMEOUT);
        let (sender, connection) = Box::pin(builder.handshake(TokioIo::new(stream))).await?;
        // A connection error also fails the pending requests.
        tokio::spawn(async move { connection.await.unwrap_or_default() });
        Ok(current.insert(sender).clone())
    }

    /// Sends a request once, and returns when the response headers arrive.
    pub(super) async fn start(&self, method: &Method, path: &str, body: Bytes) -> anyhow::Result<Response<Incoming>> {
        let content_type = if method == Method::PATCH { STRATEGIC_MERGE_PATCH } else { JSON };
        let request = Request::builder().method(method).uri(format!("{}{path}", self.target.server));
        let request = request.header(USER_AGENT, "hollow").header(ACCEPT, JSON).header(CONTENT_TYPE, content_type);
        let request = request.body(Full::new(body))?;
        let mut sender = self.sender().await?;
        Ok(sender.send_request(request).await?)
    }

    async fn send_once(&self, method: &Method, path: &str, body: Bytes) -> anyhow::Result<(StatusCode, Bytes)> {
        let exchange = async {
            let response = self.start(method, path, body).await?;
            let status = response.status();
            anyhow::Ok((status, response.into_body().collect().await?.to_bytes()))
        };
        tokio::time::timeout(TIMEOUT, exchange).await?
    }

    /// Sends a request until it succeeds or gets one of the `expected` status codes.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
        expected: &[StatusCode],
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let (body, mut attempt) = (Bytes::from(body), 0);
        loop {
            attempt += 1;
            let (action, error) = match self.send_once(&method, path, body.clone()).await {
                Ok((status, response)) => {
                    let action = action(&method, status, expected, attempt);
                    if action == Action::Accept {
                        return Ok((status, response));
                    }
                    self.errors.add(&format!("HTTP {}", status.as_u16()));
                    (action, anyhow!("{status}: {}", String::from_utf8_lossy(&response)))
                }
                Err(error) => {
                    self.errors.add("no response");
                    (Action::Retry, error)
                }
            };
            if action == Action::Fail || attempt == ATTEMPTS {
                bail!("{method} {path}: {error:#}");
            }
            tokio::time::sleep(BACKOFF_STEP * attempt).await;
        }
    }

    pub(super) async fn create(&self, collection: &str, object: &serde_json::Value) -> anyhow::Result<()> {
        self.send(Method::POST, collection, object.to_string(), &[]).await.map(drop)
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        let (_, response) = self.send(Method::GET, path, String::new(), &[]).await?;
        serde_json::from_slice(&response).with_context(|| format!("cannot decode the response to GET {path}"))
    }

    pub(super) async fn exists(&self, path: &str) -> anyhow::Result<bool> {
        Ok(self.send(Method::GET, path, String::new(), &[StatusCode::NOT_FOUND]).await?.0.is_success())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_only_temporary_failures() {
        let first = |status| action(&Method::PUT, status, &[StatusCode::NOT_FOUND], 1);
        assert_eq!([StatusCode::OK, StatusCode::NOT_FOUND].map(first), [Action::Accept, Action::Accept]);
        assert_eq!([StatusCode::TOO_MANY_REQUESTS, StatusCode::BAD_GATEWAY].map(first), [Action::Retry, Action::Retry]);
        assert_eq!([StatusCode::FORBIDDEN, StatusCode::CONFLICT].map(first), [Action::Fail, Action::Fail]);
    }

    #[test]
    fn conflict_is_accepted_only_for_a_repeated_create() {
        assert_eq!(action(&Method::POST, StatusCode::CONFLICT, &[], 1), Action::Fail);
        assert_eq!(action(&Method::POST, StatusCode::CONFLICT, &[], 2), Action::Accept);
        assert_eq!(action(&Method::PUT, StatusCode::CONFLICT, &[], 2), Action::Fail);
    }
}
