//! Asks nodes what they and their pods use. An answer holds for a while, and whoever asks meanwhile waits for the same one.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, header::HOST};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use jiff::Timestamp;
use objects::pods::is_of_file;
use serde::Deserialize;
use tokio::{sync::OnceCell, time::Instant};
use tokio_util::task::TaskTracker;

use crate::plain::{
    body::BoxError,
    dial::SharedDialer,
    user::{MASTERS, User},
};

/// As long as metrics-server goes by what it knows.
const KEPT: Duration = Duration::from_secs(15);
/// A node that does not answer keeps others' figures back no longer than this.
const PATIENCE: Duration = Duration::from_secs(5);
/// A pod takes about half a kilobyte.
const LARGEST: usize = 16 << 20;
const PATH: &str = "/stats/summary?only_cpu_and_memory=true";

/// What one node says; in the form of the kubelet's summary.
#[derive(Debug, Deserialize)]
pub(crate) struct NodeUsage {
    pub(crate) node: Used,
    #[serde(deserialize_with = "by_name")]
    pods: HashMap<String, PodUsage>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodUsage {
    pod_ref: Reference,
    pub(crate) containers: Vec<ContainerUsage>,
}

#[derive(Debug, Deserialize)]
struct Reference {
    name: String,
    namespace: String,
    uid: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ContainerUsage {
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) used: Used,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(crate) struct Used {
    pub(crate) cpu: Cpu,
    pub(crate) memory: Memory,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Cpu {
    pub(crate) time: Timestamp,
    /// Nothing where the node could not tell yet.
    pub(crate) usage_nano_cores: Option<u64>,
    #[serde(default)]
    pub(crate) window_milliseconds: u64,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Memory {
    pub(crate) working_set_bytes: u64,
}

fn by_name<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<HashMap<String, PodUsage>, D::Error> {
    let pods = Vec::<PodUsage>::deserialize(deserializer)?;
    Ok(pods.into_iter().map(|pod| (format!("{}/{}", pod.pod_ref.namespace, pod.pod_ref.name), pod)).collect())
}

impl NodeUsage {
    /// By `namespace/name`; none of another pod that had the name before. Pods of files have UIDs that the API does not know.
    pub(crate) fn pod(&self, key: &str, uid: &str) -> Option<&PodUsage> {
        self.pods.get(key).filter(|pod| pod.pod_ref.uid == uid || is_of_file(&pod.pod_ref.uid))
    }
}

struct Answer {
    since: Instant,
    /// Nothing inside: the node was given up.
    usage: Arc<OnceCell<Option<Arc<NodeUsage>>>>,
}

/// What nodes said last.
pub(crate) struct Gatherer {
    dialer: SharedDialer,
    /// The connections are of them, until they end.
    tasks: TaskTracker,
    answers: Mutex<HashMap<String, Answer>>,
}

impl Gatherer {
    pub(crate) fn new(dialer: SharedDialer, tasks: TaskTracker) -> Gatherer {
        Gatherer { dialer, tasks, answers: Mutex::default() }
    }

    /// What a node says, or said a moment ago.
    pub(crate) async fn of(&self, node: &str) -> Option<Arc<NodeUsage>> {
        let answer = self.answer(node, Instant::now());
        let asking = || async {
            match tokio::time::timeout(PATIENCE, self.ask(node)).await {
                Ok(answered) => answered.map(|usage| Some(Arc::new(usage))),
                Err(_) => Ok(None),
            }
        };
        // Who is refused at once may try again at once: the node may be joining.
        match answer.get_or_try_init(asking).await {
            Ok(usage) => usage.clone(),
            Err(error) => {
                tracing::debug!(node, %error, "a node does not tell what it uses");
                None
            }
        }
    }

    fn answer(&self, node: &str, now: Instant) -> Arc<OnceCell<Option<Arc<NodeUsage>>>> {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        answers.retain(|_, answer| now.saturating_duration_since(answer.since) < KEPT);
        let fresh = || Answer { since: now, usage: Arc::default() };
        answers.entry(node.to_owned()).or_insert_with(fresh).usage.clone()
    }

    async fn ask(&self, node: &str) -> Result<NodeUsage, BoxError> {
        let answer = self.send(node, PATH).await?;
        if !answer.status().is_success() {
            return Err(format!("the node answered {}", answer.status()).into());
        }
        Ok(serde_json::from_slice(&Limited::new(answer.into_body(), LARGEST).collect().await?.to_bytes())?)
    }

    /// What a node's HTTP API answers to the API server itself.
    pub(crate) async fn send(&self, node: &str, path: &str) -> Result<Response<Incoming>, BoxError> {
        let user = Arc::new(User::new("system:apiserver", [MASTERS]));
        let stream = self.dialer.dial(node.to_owned(), user).await?;
        let (mut sender, connection) = egress::http1::handshake(stream, None).await?;
        self.tasks.spawn(connection);
        let request = Request::get(path).header(HOST, node).body(Empty::<Bytes>::new())?;
        Ok(sender.send_request(request).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plain::dial::NoNodes;

    #[test]
    fn an_answer_is_shared_until_it_is_old() {
        let (gatherer, start) = (Gatherer::new(Arc::new(NoNodes), TaskTracker::new()), Instant::now());
        let first = gatherer.answer("a", start);
        assert!(Arc::ptr_eq(&first, &gatherer.answer("a", start + Duration::from_secs(14))));
        assert!(!Arc::ptr_eq(&first, &gatherer.answer("b", start)));
        assert!(!Arc::ptr_eq(&first, &gatherer.answer("a", start + KEPT)));
    }

    #[test]
    fn a_summary_is_read_and_pods_are_told_from_their_predecessors() {
        let summary = br#"{"node": {"nodeName": "n", "cpu": {"time": "2026-01-02T03:04:05.6Z", "usageNanoCores": 5,
            "windowMilliseconds": 15000, "usageCoreNanoSeconds": 9}, "memory": {"time": "2026-01-02T03:04:05Z",
            "usageBytes": 1, "workingSetBytes": 2}}, "pods": [{"podRef": {"name": "p", "namespace": "d", "uid": "u"},
            "containers": [{"name": "c", "startTime": "2026-01-02T03:04:05Z", "cpu": {"time": "2026-01-02T03:04:05Z",
            "usageCoreNanoSeconds": 1}, "memory": {"workingSetBytes": 3}}]}]}"#;
        let usage: NodeUsage = serde_json::from_slice(summary).unwrap();
        assert_eq!((usage.node.cpu.usage_nano_cores, usage.node.memory.working_set_bytes), (Some(5), 2));
        let pod = usage.pod("d/p", "u").unwrap();
        assert_eq!((pod.containers[0].name.as_str(), pod.containers[0].used.cpu.usage_nano_cores), ("c", None));
        assert!(usage.pod("d/p", "another").is_none());
    }
}
