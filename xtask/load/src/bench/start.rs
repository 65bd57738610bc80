//! Measures startup with a fresh data directory: the time until the API is ready, and until the node is Ready.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use http::Method;
use serde::{Deserialize, Serialize};

use super::api::{Connection, Target};
use super::subject::{NODE, Subject};

const LIMIT: Duration = Duration::from_secs(60);
/// The poll interval, which bounds the measurement error.
const PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Start {
    pub(crate) api_ready_ms: f64,
    pub(crate) node_ready_ms: f64,
}

#[derive(Deserialize)]
struct Node {
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize, Default)]
struct Status {
    #[serde(default)]
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

/// A started server on a fresh data dir, with a node that is Ready and has the pods' image.
pub(crate) fn ready(rk: &Path, dir: &Path) -> anyhow::Result<Subject> {
    let mut subject = Subject::prepare(rk, dir)?;
    measure(&mut subject)?;
    subject.import_busybox()?;
    Ok(subject)
}

pub(crate) fn measure(subject: &mut Subject) -> anyhow::Result<Start> {
    let before = subject.start();
    let kubeconfig = subject.kubeconfig()?;
    subject.inside(until_ready(&kubeconfig, before))
}

async fn until_ready(kubeconfig: &Target, before: Instant) -> anyhow::Result<Start> {
    let mut connection = connect(kubeconfig, before).await?;
    let ready = |status: http::StatusCode, _: &[u8]| status.is_success();
    let api_ready_ms = poll_until(&mut connection, "/readyz", before, ready).await?;
    let node_ready_ms = node_ready(&mut connection, NODE, before).await?;
    Ok(Start { api_ready_ms, node_ready_ms })
}

/// A restarted server has a kubeconfig before it listens, so the connection is retried.
async fn connect(kubeconfig: &Target, before: Instant) -> anyhow::Result<Connection> {
    loop {
        match Connection::open(kubeconfig).await {
            Err(_) if before.elapsed() < LIMIT => tokio::time::sleep(PAUSE).await,
            opened => return opened.context("cannot connect to the API"),
        }
    }
}

/// Waits until a node is Ready, and returns the milliseconds since `before`.
pub(crate) async fn node_ready(connection: &mut Connection, name: &str, before: Instant) -> anyhow::Result<f64> {
    let is_ready = |status: http::StatusCode, body: &[u8]| {
        let node = serde_json::from_slice::<Node>(body).ok().filter(|_| status.is_success());
        let conditions = node.map(|node| node.status.conditions).unwrap_or_default();
        conditions.iter().any(|condition| condition.kind == "Ready" && condition.status == "True")
    };
    poll_until(connection, &format!("/api/v1/nodes/{name}"), before, is_ready).await
}

/// Polls `path` until `accept` returns true, and returns the milliseconds since `before`.
async fn poll_until(
    connection: &mut Connection,
    path: &str,
    before: Instant,
    accept: impl Fn(http::StatusCode, &[u8]) -> bool,
) -> anyhow::Result<f64> {
    loop {
        let (status, body) = connection.send(Method::GET, path, None).await?;
        if accept(status, &body) {
            return Ok(before.elapsed().as_secs_f64() * 1e3);
        }
        if before.elapsed() > LIMIT {
            bail!("{path}: not ready within {LIMIT:?}; last answer {status}: {}", String::from_utf8_lossy(&body));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
