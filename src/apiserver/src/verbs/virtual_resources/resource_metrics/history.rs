//! `?history=24h` on the paths of `metrics.k8s.io`: the past usage of nodes and pods, as the nodes recorded it. Using
//! these paths gives history the same authorization as current usage, which the handler has already checked.
//!
//! This is an rk extension for `rk top` and the dashboard. It is served even if an extension API server serves the
//! group.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::{Method, Response};
use http_body_util::{BodyExt, Limited};
use jiff::SignedDuration;
use objects::{
    duration,
    json_text::Members,
    status::{Qualified, Status, quote},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;

use crate::{
    admission::Api,
    persistence::registry::resource_metrics::{GROUP, VERSIONS},
    support::{
        body::{Body, BoxError, RequestBody, request_body},
        memory_budget::MemoryReservation,
        negotiate::Encoding,
        path::ResourcePath,
    },
    verbs::{request_context::RequestContext, respond},
};

/// Long, because the node reads the history from disk.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// The size limits for one node's response and for all together.
const MAX_NODE_RESPONSE_BYTES: usize = 4 << 20;
const MAX_TOTAL_BYTES: usize = 32 << 20;
/// The number of nodes that are queried concurrently.
const MAX_CONCURRENT_FETCHES: usize = MAX_TOTAL_BYTES / MAX_NODE_RESPONSE_BYTES;
const TOO_LARGE_MESSAGE: &str = "the history is too large for one response: request a single node or namespace";

/// One node's history. The samples are passed through unparsed.
#[derive(Debug)]
struct NodeHistory {
    json: Vec<u8>,
    has_pods: bool,
}

/// The fields of a node's history other than the samples.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    from: String,
    step_seconds: u64,
    #[serde(default)]
    cut: bool,
    #[serde(default)]
    damaged: Vec<String>,
}

impl NodeHistory {
    fn parse(body: &[u8]) -> Result<Self, BoxError> {
        let header = serde_json::to_vec(&serde_json::from_str::<Header>(str::from_utf8(body)?)?)?;
        let (given, mut history) = (Members::select(body, &["pods", "machine"])?, Members::parse(&header)?);
        history.0.insert("pods".into(), given.get("pods").unwrap_or(b"[]"));
        history.0.extend(given.get("machine").map(|machine| ("machine".into(), machine)));
        Ok(Self { json: history.to_json(), has_pods: !given.decode::<Vec<IgnoredAny>>("pods")?.is_empty() })
    }
}

#[derive(Debug)]
struct Item {
    /// Empty for an unresponsive node if the user may not know the node names.
    node: String,
    history: Result<NodeHistory, String>,
}

fn encode(items: Vec<Item>) -> Vec<u8> {
    let mut json = br#"{"nodes":["#.to_vec();
    for (index, Item { node, history }) in items.into_iter().enumerate() {
        let (name, value) = match history {
            Ok(history) => ("history", history.json),
            Err(error) => ("error", Value::from(error).to_string().into()),
        };
        json.extend((index > 0).then_some(b','));
        json.extend(format!(r#"{{"node":{},"{name}":"#, Value::from(node)).bytes());
        json.extend(value);
        json.push(b'}');
    }
    json.extend(b"]}");
    json
}

/// Whether this is a history request. Invalid paths are not, because permissions in a namespace do not cover nodes.
pub(crate) fn is_requested(call: &RequestContext, at: &ResourcePath<'_>) -> bool {
    matches!(call.method, Method::GET | Method::HEAD)
        && call.query.get("history").is_some()
        && !call.query.flag("watch")
        && is_served(at)
}

fn is_served(at: &ResourcePath<'_>) -> bool {
    let is_there = match at.resource {
        "nodes" => at.namespace.is_empty(),
        "pods" => at.name.is_empty() || !at.namespace.is_empty(),
        _ => false,
    };
    let is_ours = at.group() == GROUP && VERSIONS.contains(&at.version());
    is_ours && is_there && at.subresource.is_empty() && !at.watch_prefix && !at.malformed
}

pub(crate) async fn serve(call: &RequestContext, at: &ResourcePath<'_>) -> Result<Response<Body>, Status> {
    // Selectors narrow what is authorized, so they would have to narrow the response too.
    if ["fieldSelector", "labelSelector"].iter().any(|selector| call.query.get(selector).is_some()) {
        return Err(Status::bad_request("history requests do not support selectors: name the pod in the path"));
    }
    let path = node_path(call, at)?;
    let of_one = at.resource == "nodes" && !at.name.is_empty();
    let only = if of_one { Some(&*at.name) } else { call.query.text("node") };
    let entries =
        call.api.watch_cache.kind("nodes")?.list("", |entry| only.is_none_or(|only| entry.name() == only)).entries;
    if of_one && entries.is_empty() {
        return Err(Status::not_found(Qualified::new("", "nodes"), &at.name));
    }
    let budget = Arc::new(ResponseBudget::new(call.api.memory.reserve(&call.user.name)?));
    let requested =
        entries.iter().map(|entry| fetch(call.api.clone(), budget.clone(), entry.name().to_owned(), path.clone()));
    let requested: Vec<_> = requested.collect();
    let mut responses = stream::iter(requested).buffer_unordered(MAX_CONCURRENT_FETCHES);
    let mut nodes = Vec::new();
    while let Some((node, result)) = responses.next().await {
        nodes.extend(item(node, result, at));
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    budget.reservation.grow(budget.taken())?;
    Ok(respond::bytes(call, 200, Encoding::Json, encode(nodes).into()))
}

/// A request for a namespace reveals only the nodes on which its pods ran.
fn item(node: String, result: Result<NodeHistory, String>, at: &ResourcePath<'_>) -> Option<Item> {
    let is_known = at.namespace.is_empty();
    match result {
        Ok(history) if !is_known && !history.has_pods => None,
        Err(_) if !is_known => Some(Item { node: String::new(), history: result }),
        history => Some(Item { node, history }),
    }
}

/// The path for the node's HTTP API.
fn node_path(call: &RequestContext, at: &ResourcePath<'_>) -> Result<String, Status> {
    let requested = call.query.get("history").unwrap_or_default();
    let length = duration::parse(requested).ok().filter(|length| *length > SignedDuration::ZERO);
    let length = length.ok_or_else(|| {
        Status::bad_request(format!("invalid history duration {}: use a value such as 24h", quote(requested)))
    })?;
    let points = call.query.integer("points")?.unwrap_or(48).max(1);
    let of = if at.resource == "nodes" { "machine" } else { "pods" };
    let [namespace, pod] = if at.resource == "nodes" { ["", ""] } else { [&*at.namespace, &*at.name] };
    let [namespace, pod] = [namespace, pod].map(|name| utf8_percent_encode(name, NON_ALPHANUMERIC));
    let seconds = length.as_secs().max(1);
    Ok(format!("/history?seconds={seconds}&points={points}&of={of}&namespace={namespace}&pod={pod}"))
}

/// The memory for the nodes' responses to one request, charged as they arrive.
struct ResponseBudget {
    reservation: Arc<MemoryReservation>,
    taken: AtomicUsize,
}

impl ResponseBudget {
    fn new(reservation: Arc<MemoryReservation>) -> Self {
        Self { reservation, taken: AtomicUsize::new(0) }
    }

    fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// Reads a node's whole response, if it fits.
    async fn read(&self, response: RequestBody) -> Result<Bytes, BoxError> {
        let response = self
            .reservation
            .metered(request_body(Limited::new(response, MAX_NODE_RESPONSE_BYTES)))
            .collect()
            .await?
            .to_bytes();
        if self.taken.fetch_add(response.len(), Ordering::Relaxed) + response.len() > MAX_TOTAL_BYTES {
            return Err(TOO_LARGE_MESSAGE.into());
        }
        Ok(response)
    }
}

/// Fetches a node's history, or the reason why that failed.
async fn fetch(
    api: Arc<Api>,
    budget: Arc<ResponseBudget>,
    node: String,
    path: String,
) -> (String, Result<NodeHistory, String>) {
    if budget.taken() >= MAX_TOTAL_BYTES {
        return (node, Err(TOO_LARGE_MESSAGE.to_owned()));
    }
    let reading = async {
        let response = api.node_stats.send(&node, &path).await?;
        let status = response.status();
        Ok::<_, BoxError>((status, budget.read(request_body(response.into_body())).await?))
    };
    let result = match tokio::time::timeout(FETCH_TIMEOUT, reading).await {
        Err(_) => Err("the node did not respond in time".to_owned()),
        Ok(Err(error)) => Err(error.to_string()),
        Ok(Ok((status, body))) if status.is_success() => NodeHistory::parse(&body).map_err(|error| error.to_string()),
        Ok(Ok((_, body))) => Err(error_message(&String::from_utf8_lossy(&body))),
    };
    (node, result)
}

/// The error message for a node that returned no history.
fn error_message(text: &str) -> String {
    if text == "404 page not found" {
        return "the node runs an older rk version that keeps no history".to_owned();
    }
    text.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;
    use crate::support::{
        memory_budget::MemoryBudget,
        path::{Target, parse},
    };

    #[test]
    fn namespace_permissions_do_not_reveal_node_history() {
        let served = |path: &str| match parse(path) {
            Target::Resource(at) => is_served(&at),
            Target::NonResource => false,
        };
        let api = "/apis/metrics.k8s.io/v1beta1";
        for path in ["nodes", "nodes/a", "pods", "namespaces/shop/pods", "namespaces/shop/pods/web"] {
            assert!(served(&format!("{api}/{path}")), "{path}");
        }
        for path in ["namespaces/shop/nodes", "namespaces/shop/nodes/a", "pods/web", "nodes/a/status", "watch/nodes"] {
            assert!(!served(&format!("{api}/{path}")), "{path}");
        }
        assert!(served("/apis/metrics.k8s.io/v1/nodes"));
        assert!(!served("/api/v1/nodes") && !served("/apis/metrics.k8s.io/v2/nodes"));
    }

    #[tokio::test]
    async fn node_responses_are_charged_and_limited() {
        let budget = ResponseBudget::new(MemoryBudget::new().reserve("u").unwrap());
        let answer = |bytes: usize| request_body(Full::new(Bytes::from(vec![b'x'; bytes])));
        assert!(budget.read(answer(MAX_NODE_RESPONSE_BYTES + 1)).await.is_err());
        for _ in 0..MAX_CONCURRENT_FETCHES {
            assert_eq!(budget.read(answer(MAX_NODE_RESPONSE_BYTES)).await.unwrap().len(), MAX_NODE_RESPONSE_BYTES);
        }
        assert_eq!(budget.read(answer(1)).await.unwrap_err().to_string(), TOO_LARGE_MESSAGE);
        // Without those responses, three quarters of 256 MiB would be available.
        assert!(budget.reservation.grow(170 << 20).is_err() && budget.reservation.grow(150 << 20).is_ok());
    }

    #[test]
    fn passes_samples_through_and_fills_in_defaults() {
        let history =
            NodeHistory::parse(br#"{"from":"x","stepSeconds":60,"machine":{"cpu":[1.50]},"other":1}"#).unwrap();
        let items = [("a", Ok(history)), ("b", Err("\"no\"".to_owned()))];
        let json = encode(items.map(|(node, history)| Item { node: node.into(), history }).into());
        let history = r#"{"cut":false,"damaged":[],"from":"x","machine":{"cpu":[1.50]},"pods":[],"stepSeconds":60}"#;
        let expected = format!(r#"{{"nodes":[{{"node":"a","history":{history}}},{{"node":"b","error":"\"no\""}}]}}"#);
        assert_eq!(String::from_utf8(json).unwrap(), expected);
    }

    #[test]
    fn omits_nodes_without_pods_of_the_namespace() {
        let result =
            |pods: &str| NodeHistory::parse(format!(r#"{{"from":"x","stepSeconds":60,"pods":{pods}}}"#).as_bytes());
        let Target::Resource(shop) = parse("/apis/metrics.k8s.io/v1beta1/namespaces/shop/pods") else {
            panic!("a path")
        };
        assert!(item("a".into(), Ok(result("[]").unwrap()), &shop).is_none());
        assert_eq!(item("a".into(), Ok(result("[{}]").unwrap()), &shop).unwrap().node, "a");
        assert_eq!(item("a".into(), Err("no".into()), &shop).unwrap().node, "");
    }
}
