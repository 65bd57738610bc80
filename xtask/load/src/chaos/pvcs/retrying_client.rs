//! An API client that retries until it gets a response, because the server may be killed at any time. An earlier
//! attempt may have succeeded, so callers treat that as success.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::{Method, StatusCode};
use serde_json::Value;

use crate::bench::api::{Connection, Target};
use crate::bench::polling::Poller;

/// The timeout for a request and its effect. It is longer than a round of kills.
const LIMIT: Duration = Duration::from_secs(300);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct RetryingClient {
    target: Target,
    connection: Option<Connection>,
}

impl RetryingClient {
    pub(super) fn new(target: Target) -> Self {
        Self { target, connection: None }
    }

    async fn once(&mut self, method: Method, path: &str, body: Option<&Value>) -> anyhow::Result<(StatusCode, Value)> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.target).await?,
        };
        let sent = connection.send(method, path, body.map(|body| body.to_string().into()));
        let (status, answer) = tokio::time::timeout(ATTEMPT_TIMEOUT, sent).await.context("no answer")??;
        let busy = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
        ensure!(!busy, "{status}: {}", String::from_utf8_lossy(&answer));
        self.connection = Some(connection);
        Ok((status, serde_json::from_slice(&answer)?))
    }

    /// Retries until the server responds, and returns the status and body.
    pub(super) async fn request(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(StatusCode, Value)> {
        let patience = Poller::relaxed("an answer of the API server", LIMIT);
        loop {
            match self.once(method.clone(), path, body).await {
                Ok(answer) => return Ok(answer),
                Err(error) => patience.pause().await.with_context(|| format!("{method} {path}: {error:#}"))?,
            }
        }
    }

    /// Creates an object. A conflict means that an earlier attempt succeeded.
    pub(super) async fn create(&mut self, collection: &str, object: &Value) -> anyhow::Result<()> {
        let (status, answer) = self.request(Method::POST, collection, Some(object)).await?;
        ensure!(status.is_success() || status == StatusCode::CONFLICT, "POST {collection}: {status}: {answer}");
        Ok(())
    }

    pub(super) async fn patch(&mut self, path: &str, patch: &Value) -> anyhow::Result<()> {
        let (status, answer) = self.request(Method::PATCH, path, Some(patch)).await?;
        ensure!(status.is_success(), "PATCH {path}: {status}: {answer}");
        Ok(())
    }

    /// Deletes an object, and waits until it is gone.
    pub(super) async fn delete(&mut self, path: &str) -> anyhow::Result<()> {
        let (status, answer) = self.request(Method::DELETE, path, None).await?;
        ensure!(status.is_success() || status == StatusCode::NOT_FOUND, "DELETE {path}: {status}: {answer}");
        let patience = Poller::relaxed("the end of an object", LIMIT);
        loop {
            let (status, object) = self.request(Method::GET, path, None).await?;
            if status == StatusCode::NOT_FOUND {
                return Ok(());
            }
            patience.pause().await.with_context(|| format!("{path} was not deleted: {object}"))?;
        }
    }

    /// Waits until `accept` returns true for the object. Its errors are not retried.
    pub(super) async fn until(
        &mut self,
        path: &str,
        accept: impl Fn(&Value) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let patience = Poller::relaxed("a change of an object", LIMIT);
        loop {
            let (status, object) = self.request(Method::GET, path, None).await?;
            ensure!(status.is_success(), "GET {path}: {status}: {object}");
            if accept(&object)? {
                return Ok(());
            }
            patience.pause().await.with_context(|| format!("{path} did not reach the expected state: {object}"))?;
        }
    }

    pub(super) async fn list(&mut self, collection: &str) -> anyhow::Result<Vec<Value>> {
        let (status, mut list) = self.request(Method::GET, collection, None).await?;
        match list["items"].take() {
            Value::Array(items) => Ok(items),
            _ => Err(anyhow::anyhow!("GET {collection}: {status}: {list}")),
        }
    }
}
