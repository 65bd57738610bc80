//! API load: create, get and list at several concurrency levels, alternating between rk and its peer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join_all;
use http::{Method, StatusCode};
use hyper::body::Bytes;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::api::{Connection, JSON, Target, namespace};
use super::latency::Latencies;
use super::polling::Poller;
use super::server::{RK, Server};
use super::subject::Subject;

/// List responses are megabytes, so fewer requests are enough.
const LISTS_PER_CLIENT: usize = 5;
const LEAST_LISTS: usize = 20;
const PAYLOAD: usize = 1024;
pub(super) const NAMESPACES: &str = "/api/v1/namespaces";
/// The name of the phase that creates pods.
pub(super) const CREATE_POD: &str = "create Pod";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
/// The label selector for all objects of a load.
const SELECTOR: &str = "labelSelector=app%3Dload";
/// The timeout for deleting thousands of objects.
const REMOVAL: Duration = Duration::from_secs(300);

/// The results for one kind of request at one concurrency level.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Phase {
    pub(super) server: &'static str,
    pub(super) what: String,
    pub(super) clients: usize,
    pub(super) requests: usize,
    pub(super) per_second: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) server_cpu_seconds: f64,
    /// The size of the last response body, if known.
    pub(super) answer_bytes: Option<usize>,
}

/// A phase's start time and the server's CPU time at that point.
pub(super) struct Clock {
    started: Instant,
    cpu_seconds: f64,
}

impl Clock {
    pub(super) fn start(server: &Server) -> anyhow::Result<Self> {
        Ok(Self { cpu_seconds: server.cpu_seconds()?, started: Instant::now() })
    }

    /// Stops the clock and returns the phase's results.
    pub(super) fn stop(
        &self,
        server: &Server,
        what: &str,
        clients: usize,
        latencies: &Latencies,
    ) -> anyhow::Result<Phase> {
        let seconds = self.started.elapsed().as_secs_f64();
        Ok(Phase {
            server: server.name,
            what: what.to_owned(),
            clients,
            requests: latencies.len(),
            per_second: f64::from(u32::try_from(latencies.len())?) / seconds,
            p50_ms: latencies.percentile(50),
            p99_ms: latencies.percentile(99),
            server_cpu_seconds: server.cpu_seconds()? - self.cpu_seconds,
            answer_bytes: None,
        })
    }
}

/// A request that is built before the clock starts.
pub(super) struct Prepared {
    method: Method,
    path: String,
    body: Option<Bytes>,
    accept: &'static str,
}

/// Runs the load against all `servers` alternately.
pub(super) async fn run(servers: &[Load], objects: usize, clients: &[usize]) -> anyhow::Result<Vec<Phase>> {
    let mut phases = Vec::new();
    for &clients in clients {
        for load in servers {
            phases.extend(load.config_maps(objects, clients).await?);
        }
    }
    for load in servers {
        phases.extend(load.pods(objects, clients).await?);
    }
    Ok(phases)
}

/// An API server to load.
pub(super) struct Load {
    target: Target,
    pub(super) server: Server,
}

#[derive(Deserialize)]
struct List {
    items: Option<Vec<IgnoredAny>>,
}

impl Load {
    pub(super) fn new(target: Target, server: Server) -> Self {
        Self { target, server }
    }

    pub(super) fn for_subject(subject: &Subject) -> anyhow::Result<Self> {
        let target = Target::parse(&std::fs::read_to_string(subject.kubeconfig_path())?)?;
        Ok(Self::new(target, Server::new(RK, vec![subject.pid()?])))
    }

    pub(super) async fn connect(&self) -> anyhow::Result<Connection> {
        Connection::open(&self.target).await
    }

    /// A namespace with the service account that pods need, also on servers without controllers.
    async fn make_namespace(&self, name: &str) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        connection.create(NAMESPACES, &namespace(name)).await?;
        let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
        let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
        let (status, answer) = connection.send(Method::POST, &accounts, Some(account.to_string().into())).await?;
        let is_there = status.is_success() || status == StatusCode::CONFLICT;
        ensure!(is_there, "POST {accounts}: {status}: {}", String::from_utf8_lossy(&answer));
        Ok(())
    }

    /// Deletes the load's objects and waits until they are gone, so that they do not affect the next phase.
    async fn clear(&self, collection: &str) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        let options = Bytes::from_static(br#"{"gracePeriodSeconds":0}"#);
        connection.send_ok(Method::DELETE, &format!("{collection}?{SELECTOR}"), Some(options)).await?;
        self.until_gone(collection).await
    }

    /// Waits until none of the load's objects is left in a collection.
    pub(super) async fn until_gone(&self, collection: &str) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        let patience = Poller::new("the removal of a load's objects", REMOVAL);
        let first = format!("{collection}?{SELECTOR}&limit=1");
        loop {
            let list: List = serde_json::from_slice(&connection.send_ok(Method::GET, &first, None).await?)?;
            if list.items.is_none_or(|items| items.is_empty()) {
                return Ok(());
            }
            patience.pause().await?;
        }
    }

    async fn config_maps(&self, objects: usize, clients: usize) -> anyhow::Result<Vec<Phase>> {
        let namespace = format!("load-{clients}");
        self.make_namespace(&namespace).await?;
        let base = format!("/api/v1/namespaces/{namespace}/configmaps");
        let names = (0..objects).map(|number| format!("load-{number:05}"));
        let creates = names.clone().map(|name| post(&base, &config_map(&name))).collect();
        let gets = names.map(|name| get(format!("{base}/{name}"))).collect();
        let created = self.phase("create ConfigMap, 1 KB", clients, creates).await?;
        let got = self.phase("get ConfigMap", clients, gets).await?;
        self.clear(&base).await?;
        Ok(vec![created, got])
    }

    /// Creates pods that no scheduler handles, and lists them.
    async fn pods(&self, objects: usize, clients: &[usize]) -> anyhow::Result<Vec<Phase>> {
        self.make_namespace("load-pods").await?;
        let base = "/api/v1/namespaces/load-pods/pods";
        let creates = (0..objects).map(|number| post(base, &pod(&format!("load-{number:05}")))).collect();
        let mut phases = vec![self.phase(CREATE_POD, 16, creates).await?];
        for &clients in clients {
            let count = LEAST_LISTS.max(clients * LISTS_PER_CLIENT);
            for (form, accept) in [("JSON", JSON), ("protobuf", PROTOBUF)] {
                let lists = (0..count).map(|_| Prepared { accept, ..get(base.to_owned()) }).collect();
                phases.push(self.phase(&format!("list {objects} Pods, {form}"), clients, lists).await?);
            }
        }
        self.clear(base).await?;
        Ok(phases)
    }

    /// Waits until the server is idle, then sends all requests from `clients` clients.
    pub(super) async fn phase(&self, what: &str, clients: usize, requests: Vec<Prepared>) -> anyhow::Result<Phase> {
        let mut connections = Vec::new();
        for _ in 0..clients {
            let mut connection = self.connect().await?;
            connection.send_ok(Method::GET, "/version", None).await?;
            connections.push(connection);
        }
        self.server.wait_until_idle().await?;
        let (next, clock) = (AtomicUsize::new(0), Clock::start(&self.server)?);
        let work = connections.into_iter().map(|connection| send_all(connection, &requests, &next));
        let done = try_join_all(work).await.with_context(|| format!("{}: {what}", self.server.name))?;
        let answer_bytes = done.iter().map(|(_, bytes)| *bytes).max();
        let latencies: Latencies = done.into_iter().flat_map(|(latencies, _)| latencies).collect();
        Ok(Phase { answer_bytes, ..clock.stop(&self.server, what, clients, &latencies)? })
    }
}

/// Runs one client until no request is left. Returns the latencies and the size of the last response.
async fn send_all(
    mut connection: Connection,
    requests: &[Prepared],
    next: &AtomicUsize,
) -> anyhow::Result<(Vec<Duration>, usize)> {
    let (mut latencies, mut bytes) = (Vec::new(), 0);
    while let Some(request) = requests.get(next.fetch_add(1, Ordering::Relaxed)) {
        connection.accept = request.accept;
        let started = Instant::now();
        let (status, body) = connection.send(request.method.clone(), &request.path, request.body.clone()).await?;
        latencies.push(started.elapsed());
        if !status.is_success() {
            bail!("{} {}: {status}: {}", request.method, request.path, String::from_utf8_lossy(&body));
        }
        bytes = body.len();
    }
    Ok((latencies, bytes))
}

fn get(path: String) -> Prepared {
    Prepared { method: Method::GET, path, body: None, accept: JSON }
}

pub(super) fn delete(path: String) -> Prepared {
    Prepared { method: Method::DELETE, path, body: None, accept: JSON }
}

pub(super) fn post(path: &str, body: &serde_json::Value) -> Prepared {
    Prepared { method: Method::POST, path: path.to_owned(), body: Some(body.to_string().into()), accept: JSON }
}

pub(super) fn config_map(name: &str) -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": name, "labels": {"app": "load"}},
        "data": {"payload": "x".repeat(PAYLOAD)},
    })
}

pub(super) fn pod(name: &str) -> serde_json::Value {
    let variables: BTreeMap<_, _> = (0..5).map(|number| (format!("E{number}"), format!("value-{number}"))).collect();
    let env: Vec<_> = variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "load"}},
        "spec": {
            "schedulerName": "nobody",
            "containers": [{
                "name": "c", "image": "example.com/load:1", "command": ["sleep", "3600"], "env": env,
                "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
                "readinessProbe": {"httpGet": {"path": "/", "port": 80}},
            }],
        },
    })
}
