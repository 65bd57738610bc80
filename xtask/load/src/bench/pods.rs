//! Measures the time from create to Running for pods with one sleeping container and a cached image. Other benchmarks
//! reuse its watch.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures::future::try_join_all;
use http::Method;
use http_body_util::BodyExt as _;
use hyper::body::{Bytes, Incoming};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::api::{Connection, Target};
use super::latency::Latencies;
use super::subject::{IMAGE, Subject};

pub(super) const PODS: &str = "/api/v1/namespaces/bench/pods";
/// Clients that create pods of a full node at the same time.
pub(super) const CREATORS: usize = 8;
const LIMIT: Duration = Duration::from_secs(300);

/// What the watch has shown so far.
#[derive(Default)]
struct WatchState {
    /// When each object reached the expected phase.
    reached: HashMap<String, Instant>,
    /// The status of the objects that are in another phase.
    others: HashMap<String, String>,
    living: HashSet<String>,
    /// Why the watch ended.
    ended: Option<String>,
}

impl WatchState {
    /// Describes the state for a timeout error.
    fn describe(&self) -> String {
        let others: Vec<_> = self.others.iter().map(|(name, state)| format!("\n  {name}: {state}")).collect();
        let (there, living) = (self.reached.len(), self.living.len());
        format!("after {LIMIT:?}, {there} of {living} objects have reached the phase{}", others.concat())
    }
}

struct SharedWatchState {
    phase: &'static str,
    seen: Mutex<WatchState>,
    changed: Notify,
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    kind: String,
    object: Pod,
}

#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
    #[serde(default)]
    status: Status,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize, Default)]
struct Status {
    #[serde(default)]
    phase: String,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    message: String,
    #[serde(default)]
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    #[serde(default)]
    message: String,
}

impl Status {
    /// Describes why a pod is not running, such as a full node, a taint or a rejection.
    fn describe(&self) -> String {
        let conditions = self.conditions.iter().map(|condition| condition.message.as_str());
        let words = [self.phase.as_str(), &self.reason, &self.message].into_iter().chain(conditions);
        words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("; ")
    }
}

/// The bench's namespace and a watch on its pods, or on other objects with a phase.
pub(super) struct Bench {
    pub(super) connection: Connection,
    pub(super) kubeconfig: Target,
    board: Arc<SharedWatchState>,
}

/// Creates pods one after another, each after the previous one is Running, and leaves them running.
pub(super) async fn one_by_one(subject: &Subject, count: usize) -> anyhow::Result<Latencies> {
    let mut bench = Bench::open(subject).await?;
    let mut latencies = Latencies::default();
    for number in 0..count {
        let name = format!("serial-{number:03}");
        let created = Instant::now();
        bench.connection.send_ok(Method::POST, PODS, Some(pod(&name))).await?;
        latencies.add(bench.last_of(&[name]).await?.duration_since(created));
    }
    Ok(latencies)
}

/// Creates all pods at once; seconds until the last is Running.
pub(super) async fn all_at_once(subject: &Subject, prefix: &str, count: usize) -> anyhow::Result<f64> {
    let bench = Bench::open(subject).await?;
    let names: Vec<_> = (0..count).map(|number| format!("{prefix}-{number:03}")).collect();
    let mut connections = Vec::new();
    for _ in 0..CREATORS {
        connections.push(Connection::open(&bench.kubeconfig).await?);
    }
    let started = Instant::now();
    let creations = names.chunks(count.div_ceil(CREATORS)).zip(connections).map(|(names, mut connection)| async move {
        for name in names {
            connection.send_ok(Method::POST, PODS, Some(pod(name))).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(creations).await?;
    Ok(bench.last_of(&names).await?.duration_since(started).as_secs_f64())
}

/// Deletes all pods and waits until they are gone.
pub(super) async fn remove_all(subject: &Subject) -> anyhow::Result<()> {
    let mut bench = Bench::open(subject).await?;
    bench.connection.send_ok(Method::DELETE, PODS, Some(r#"{"gracePeriodSeconds":0}"#.into())).await?;
    bench.none_left().await
}

impl Bench {
    pub(super) async fn open(subject: &Subject) -> anyhow::Result<Self> {
        Self::watch(subject, PODS, "Running").await
    }

    pub(super) async fn watch(subject: &Subject, collection: &str, phase: &'static str) -> anyhow::Result<Self> {
        let kubeconfig = Target::parse(&std::fs::read_to_string(subject.kubeconfig_path())?)?;
        let mut connection = Connection::open(&kubeconfig).await?;
        if connection.send(Method::GET, "/api/v1/namespaces/bench", None).await?.0 == http::StatusCode::NOT_FOUND {
            connection.make_namespace("bench").await?;
        }
        let list: List = serde_json::from_slice(&connection.send_ok(Method::GET, collection, None).await?)?;
        let board = Arc::new(SharedWatchState::new(phase));
        board.edit(|seen| seen.living = list.items.into_iter().map(|pod| pod.metadata.name).collect());
        let path =
            format!("{collection}?watch=1&timeoutSeconds=3600&resourceVersion={}", list.metadata.resource_version);
        let mut watch = Connection::open(&kubeconfig).await?;
        let response = watch.start(Method::GET, &path, None).await?;
        anyhow::ensure!(response.status().is_success(), "watch: {}", response.status());
        let follower = board.clone();
        tokio::spawn(async move {
            // The connection lives as long as its sender.
            let _watch = watch;
            let ended = follow(response.into_body(), &follower).await;
            let reason = ended.map_or_else(|error| format!("{error:#}"), |()| "it timed out".to_owned());
            follower.edit(|seen| seen.ended = Some(reason));
        });
        Ok(Self { connection, kubeconfig, board })
    }

    /// Waits until all named objects have reached the phase, and returns when the last one did.
    pub(super) async fn last_of(&self, names: &[String]) -> anyhow::Result<Instant> {
        let all = |seen: &WatchState| {
            // There are thousands of events, so look up names only once the count is high enough.
            let enough = seen.reached.len() >= names.len();
            enough.then(|| names.iter().map(|name| seen.reached.get(name).copied()).collect::<Option<Vec<_>>>())?
        };
        let reached = self.until(all).await.with_context(|| format!("not all are {}", self.board.phase))?;
        reached.into_iter().max().context("there are none")
    }

    /// Waits until nothing of the kind is left.
    pub(super) async fn none_left(&self) -> anyhow::Result<()> {
        self.until(|seen| seen.living.is_empty().then_some(())).await.context("not all are gone")
    }

    /// Waits until `wanted` returns a value for the watched state.
    async fn until<T>(&self, wanted: impl Fn(&WatchState) -> Option<T>) -> anyhow::Result<T> {
        let shown = async {
            loop {
                let changed = self.board.changed.notified();
                let seen = self.board.inspect(|seen| wanted(seen).ok_or_else(|| seen.ended.clone()));
                match seen {
                    Ok(found) => return Ok(found),
                    Err(Some(reason)) => bail!("the watch ended: {reason}"),
                    Err(None) => changed.await,
                }
            }
        };
        let timed_out = || self.board.inspect(WatchState::describe);
        tokio::time::timeout(LIMIT, shown).await.with_context(timed_out)?
    }
}

#[derive(Deserialize)]
struct List {
    metadata: ListMetadata,
    items: Vec<Pod>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListMetadata {
    resource_version: String,
}

impl SharedWatchState {
    fn new(phase: &'static str) -> Self {
        Self { phase, seen: Mutex::default(), changed: Notify::new() }
    }

    /// Reads without notifying; otherwise a waiter would wake itself forever.
    fn inspect<T>(&self, read: impl FnOnce(&WatchState) -> T) -> T {
        read(&self.seen.lock())
    }

    fn edit<T>(&self, change: impl FnOnce(&mut WatchState) -> T) -> T {
        let result = change(&mut self.seen.lock());
        self.changed.notify_waiters();
        result
    }

    fn record_event(&self, line: &[u8], at: Instant) -> anyhow::Result<()> {
        let Event { kind, object } = serde_json::from_slice(line).context("cannot read a watch event")?;
        if kind == "ERROR" {
            bail!("{}", String::from_utf8_lossy(line));
        }
        self.edit(|seen| {
            let name = object.metadata.name;
            let is_there = object.status.phase == self.phase;
            if is_there {
                seen.reached.entry(name.clone()).or_insert(at);
            }
            if is_there || kind == "DELETED" {
                seen.others.remove(&name);
            } else {
                seen.others.insert(name.clone(), object.status.describe());
            }
            match kind.as_str() {
                "DELETED" => seen.living.remove(&name),
                _ => seen.living.insert(name),
            }
        });
        Ok(())
    }
}

/// Records every event until the watch ends. An event is timestamped when its last byte arrives.
async fn follow(mut body: Incoming, board: &SharedWatchState) -> anyhow::Result<()> {
    let mut pending = Vec::new();
    while let Some(frame) = body.frame().await {
        let (at, frame) = (Instant::now(), frame?);
        let Ok(data) = frame.into_data() else { continue };
        pending.extend_from_slice(&data);
        while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
            board.record_event(&pending[..end], at)?;
            pending.drain(..=end);
        }
    }
    Ok(())
}

fn pod(name: &str) -> Bytes {
    manifest(name).to_string().into()
}

pub(super) fn manifest(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "c", "image": IMAGE, "imagePullPolicy": "IfNotPresent", "command": ["sleep", "3600"],
            }],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_running_from_its_first_running_event_on() {
        let board = SharedWatchState::new("Running");
        let (first, later) = (Instant::now(), Instant::now() + Duration::from_secs(1));
        let event = |kind: &str, phase: &str| {
            format!(r#"{{"type":"{kind}","object":{{"metadata":{{"name":"a"}},"status":{{"phase":"{phase}"}}}}}}"#)
        };
        board.record_event(event("ADDED", "Pending").as_bytes(), first).unwrap();
        board.record_event(event("MODIFIED", "Running").as_bytes(), first).unwrap();
        board.record_event(event("MODIFIED", "Running").as_bytes(), later).unwrap();
        board.edit(|seen| assert_eq!((seen.reached["a"], seen.living.len()), (first, 1)));
        let waits = r#"{"type":"ADDED","object":{"metadata":{"name":"b"},"status":{"phase":"Pending","conditions":[{"message":"no room"}]}}}"#;
        board.record_event(waits.as_bytes(), later).unwrap();
        assert!(
            board
                .inspect(WatchState::describe)
                .ends_with("1 of 2 objects have reached the phase\n  b: Pending; no room")
        );
        board.record_event(waits.replace("ADDED", "DELETED").as_bytes(), later).unwrap();
        board.record_event(event("DELETED", "Running").as_bytes(), later).unwrap();
        board.edit(|seen| assert!(seen.living.is_empty()));
        assert!(board.record_event(event("ERROR", "").as_bytes(), later).is_err());
    }
}
