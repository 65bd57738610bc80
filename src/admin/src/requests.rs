//! GET requests to the API server with a shared deadline, for `rk status` and `rk support-bundle`. A request that fails
//! returns the reason, so that the caller can report what is missing.

use client::HttpsConfig;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use kube::Client;
use serde::de::DeserializeOwned;
use std::fmt;
use std::time::Duration;
use tokio::time::Instant;

const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(crate) type Fetched<T> = Result<T, Failure>;

/// Why some data is not available.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The HTTP status, if the server responded with an error.
    pub(crate) status: Option<StatusCode>,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { status: None, message: message.into() }
    }

    pub(crate) fn of(error: impl Into<anyhow::Error>) -> Self {
        let error: anyhow::Error = error.into();
        Self::new(client::format_error(&*error))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    at: Instant,
    timeout: Duration,
}

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { at: Instant::now() + timeout, timeout }
    }

    pub(crate) async fn limit<T, E: Into<anyhow::Error>>(self, work: impl Future<Output = Result<T, E>>) -> Fetched<T> {
        match tokio::time::timeout_at(self.at, work).await {
            Ok(result) => result.map_err(Failure::of),
            Err(_) => Err(Failure::new(format!("no response within {:?}", self.timeout))),
        }
    }

    /// Runs file operations, which never return on a dead disk or network file system.
    pub(crate) async fn blocking<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> Fetched<T> {
        self.limit(tokio::task::spawn_blocking(work)).await
    }
}

#[derive(Clone)]
pub(crate) struct Requests {
    pub(crate) client: Client,
    pub(crate) deadline: Deadline,
}

impl Requests {
    pub(crate) fn new(config: HttpsConfig, deadline: Deadline) -> Fetched<Self> {
        Ok(Self { client: client::https(config).map_err(Failure::of)?, deadline })
    }

    pub(crate) async fn text(&self, path: &str) -> Fetched<String> {
        let exchange = async {
            let response = self.client.send(Request::get(path).body(Vec::<u8>::new().into())?).await?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
            let body = body.map_err(|error| anyhow::anyhow!("cannot read the response: {error}"))?.to_bytes();
            anyhow::Ok((status, String::from_utf8_lossy(&body).into_owned()))
        };
        let (status, text) = self.deadline.limit(Box::pin(exchange)).await?;
        if status.is_success() {
            return Ok(text);
        }
        let body: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        let message = body["message"].as_str().unwrap_or(text.trim());
        let message = if message.is_empty() { format!("HTTP {status}") } else { message.to_owned() };
        Err(Failure { status: Some(status), message })
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Fetched<T> {
        let text = self.text(path).await?;
        serde_json::from_str(&text).map_err(|error| Failure::new(format!("invalid response for {path}: {error}")))
    }

    /// `None` if the object or its kind does not exist.
    pub(crate) async fn optional<T: DeserializeOwned>(&self, path: &str) -> Fetched<Option<T>> {
        match self.get(path).await {
            Err(failure) if failure.status == Some(StatusCode::NOT_FOUND) => Ok(None),
            found => found.map(Some),
        }
    }
}
