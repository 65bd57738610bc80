//! Fetches CPU and memory usage from the nodes' Summary API. Results are cached briefly, and concurrent requests share
//! one fetch.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response, header::HOST};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use jiff::Timestamp;
use objects::pods::is_static_pod_uid;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::{sync::OnceCell, time::Instant};
use tokio_util::task::TaskTracker;

use crate::support::{
    body::BoxError,
    dial::SharedDialer,
    user::{MASTERS, User},
};

/// The same as the resolution of metrics-server.
const CACHE_TTL: Duration = Duration::from_secs(15);
/// An unresponsive node delays the other nodes' metrics by at most this long.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The size limit of a summary. One pod takes about half a kilobyte.
const MAX_SUMMARY_BYTES: usize = 16 << 20;
const PATH: &str = "/stats/summary?only_cpu_and_memory=true";

/// One node's usage, in the format of the kubelet's Summary API.
#[derive(Debug, Deserialize)]
pub(crate) struct NodeUsage {
    pub(crate) node: ResourceUsage,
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
    pub(crate) used: ResourceUsage,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(crate) struct ResourceUsage {
    pub(crate) cpu: Cpu,
    pub(crate) memory: Memory,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Cpu {
    pub(crate) time: Timestamp,
    /// `None` if the node has no measurement yet.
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
    /// Looks up a pod by `namespace/name`, but not an earlier pod with the same name. Static pods have UIDs that differ
    /// from those in the API.
    pub(crate) fn pod(&self, key: &str, uid: &str) -> Option<&PodUsage> {
        self.pods.get(key).filter(|pod| pod.pod_ref.uid == uid || is_static_pod_uid(&pod.pod_ref.uid))
    }
}

struct CachedSummary {
    since: Instant,
    /// Holds `None` if the fetch timed out.
    usage: Arc<OnceCell<Option<Arc<NodeUsage>>>>,
}

/// Fetches and caches the nodes' summaries.
pub(crate) struct NodeStatsClient {
    dialer: SharedDialer,
    /// Tracks the connection tasks.
    tasks: TaskTracker,
    cache: Mutex<HashMap<String, CachedSummary>>,
}

impl NodeStatsClient {
    pub(crate) fn new(dialer: SharedDialer, tasks: TaskTracker) -> NodeStatsClient {
        NodeStatsClient { dialer, tasks, cache: Mutex::default() }
    }

    /// A node's usage, fetched or cached.
    pub(crate) async fn usage(&self, node: &str) -> Option<Arc<NodeUsage>> {
        let response = self.cache_entry(node, Instant::now());
        let fetching = || async {
            match tokio::time::timeout(FETCH_TIMEOUT, self.fetch(node)).await {
                Ok(responded) => responded.map(|usage| Some(Arc::new(usage))),
                Err(_) => Ok(None),
            }
        };
        // An immediate failure is not cached, because the node may be joining.
        match response.get_or_try_init(fetching).await {
            Ok(usage) => usage.clone(),
            Err(error) => {
                tracing::debug!(node, %error, "cannot fetch the node's stats summary");
                None
            }
        }
    }

    fn cache_entry(&self, node: &str, now: Instant) -> Arc<OnceCell<Option<Arc<NodeUsage>>>> {
        let mut cache = self.cache.lock();
        cache.retain(|_, response| now.saturating_duration_since(response.since) < CACHE_TTL);
        let fresh = || CachedSummary { since: now, usage: Arc::default() };
        cache.entry(node.to_owned()).or_insert_with(fresh).usage.clone()
    }

    async fn fetch(&self, node: &str) -> Result<NodeUsage, BoxError> {
        let response = self.send(node, PATH).await?;
        if !response.status().is_success() {
            return Err(format!("the node responded with {}", response.status()).into());
        }
        Ok(serde_json::from_slice(&Limited::new(response.into_body(), MAX_SUMMARY_BYTES).collect().await?.to_bytes())?)
    }

    /// Sends a GET to a node's kubelet API as the API server's own user.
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
    use crate::support::dial::NoNodes;

    #[test]
    fn shares_cached_summary_until_it_expires() {
        let (gatherer, start) = (NodeStatsClient::new(Arc::new(NoNodes), TaskTracker::new()), Instant::now());
        let first = gatherer.cache_entry("a", start);
        assert!(Arc::ptr_eq(&first, &gatherer.cache_entry("a", start + Duration::from_secs(14))));
        assert!(!Arc::ptr_eq(&first, &gatherer.cache_entry("b", start)));
        assert!(!Arc::ptr_eq(&first, &gatherer.cache_entry("a", start + CACHE_TTL)));
    }

    #[test]
    fn parses_summary_and_distinguishes_recreated_pods() {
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
