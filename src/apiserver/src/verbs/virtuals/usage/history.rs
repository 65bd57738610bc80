//! `?history=24h` at the paths of `metrics.k8s.io`: what nodes and pods used, as the nodes remember it. So whoever may see what
//! pods use now may see what they used, and nobody else; the handler has checked that by the path.
//!
//! The answer is rk's own, also where somebody else answers for the group: it is for `rk top` and the dashboard.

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
    status::{Qualified, Status, quote},
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{
    admission::Api,
    plain::{
        body::{Body, BoxError, RequestBody, request_body},
        memory::Hold,
        negotiate::Encoding,
        path::ResourcePath,
    },
    stored::registry::usage::{GROUP, VERSIONS},
    verbs::{call::Call, respond},
};

/// A node reads its files for it.
const PATIENCE: Duration = Duration::from_secs(15);
/// What one node may send, and what all may together.
const LARGEST: usize = 4 << 20;
const MOST: usize = 32 << 20;
/// Nodes asked at the same time.
const SIDE_BY_SIDE: usize = MOST / LARGEST;
const TOO_MUCH: &str = "too much for one answer: ask for a node or a namespace";

/// What one node remembers; figures are passed on as they came.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Told {
    from: String,
    step_seconds: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    machine: Option<Box<RawValue>>,
    #[serde(default)]
    pods: Vec<Box<RawValue>>,
    #[serde(default)]
    cut: bool,
    #[serde(default)]
    damaged: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
struct Item {
    /// Empty where a node did not answer somebody who may not know which there are.
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<Told>,
}

#[derive(Debug, Serialize)]
struct Answer {
    nodes: Vec<Item>,
}

/// Whether a request is for this. Paths that mean nothing are not: rights in a namespace are none on nodes.
pub(crate) fn is_asked(call: &Call, at: &ResourcePath<'_>) -> bool {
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
    is_ours && is_there && at.subresource.is_empty() && !at.watch_prefix && !at.odd
}

pub(crate) async fn answer(call: &Call, at: &ResourcePath<'_>) -> Result<Response<Body>, Status> {
    // They narrow what is authorized, and would have to narrow the answer.
    if ["fieldSelector", "labelSelector"].iter().any(|selector| call.query.get(selector).is_some()) {
        return Err(Status::bad_request("a history takes no selectors: name the pod in the path"));
    }
    let path = question(call, at)?;
    let of_one = at.resource == "nodes" && !at.name.is_empty();
    let only = if of_one { Some(&*at.name) } else { call.query.text("node") };
    let entries = call.api.hub.kind("nodes")?.list("", |entry| only.is_none_or(|only| entry.name() == only)).entries;
    if of_one && entries.is_empty() {
        return Err(Status::not_found(Qualified::new("", "nodes"), &at.name));
    }
    let room = Arc::new(Room::new(call.api.memory.hold(&call.user.name)?));
    let asked = entries.iter().map(|entry| ask(call.api.clone(), room.clone(), entry.name().to_owned(), path.clone()));
    let asked: Vec<_> = asked.collect();
    let mut answers = stream::iter(asked).buffer_unordered(SIDE_BY_SIDE);
    let mut nodes = Vec::new();
    while let Some((node, told)) = answers.next().await {
        nodes.extend(item(node, told, at));
    }
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    room.hold.grow(room.taken())?;
    let written = serde_json::to_vec(&Answer { nodes }).map_err(Status::internal)?;
    Ok(respond::bytes(call, 200, Encoding::Json, written.into()))
}

/// Whoever asks for a namespace learns of no node but those where its pods were.
fn item(node: String, told: Result<Told, String>, at: &ResourcePath<'_>) -> Option<Item> {
    let is_known = at.namespace.is_empty();
    match told {
        Ok(told) if !is_known && told.pods.is_empty() => None,
        Ok(told) => Some(Item { node, history: Some(told), ..Item::default() }),
        Err(error) => {
            let node = if is_known { node } else { String::new() };
            Some(Item { node, error: Some(error), ..Item::default() })
        }
    }
}

/// The path at the node's HTTP API.
fn question(call: &Call, at: &ResourcePath<'_>) -> Result<String, Status> {
    let wanted = call.query.get("history").unwrap_or_default();
    let length = duration::parse(wanted).ok().filter(|length| *length > SignedDuration::ZERO);
    let length = length.ok_or_else(|| Status::bad_request(format!("history {} must look like 24h", quote(wanted))))?;
    let points = call.query.integer("points")?.unwrap_or(48).max(1);
    let of = if at.resource == "nodes" { "machine" } else { "pods" };
    let [namespace, pod] = if at.resource == "nodes" { ["", ""] } else { [&*at.namespace, &*at.name] };
    let [namespace, pod] = [namespace, pod].map(|name| utf8_percent_encode(name, NON_ALPHANUMERIC));
    let seconds = length.as_secs().max(1);
    Ok(format!("/history?seconds={seconds}&points={points}&of={of}&namespace={namespace}&pod={pod}"))
}

/// What the nodes' answers to one question take. Their bytes count as they come.
struct Room {
    hold: Arc<Hold>,
    taken: AtomicUsize,
}

impl Room {
    fn new(hold: Arc<Hold>) -> Self {
        Self { hold, taken: AtomicUsize::new(0) }
    }

    fn taken(&self) -> usize {
        self.taken.load(Ordering::Relaxed)
    }

    /// The whole answer of a node, if it still fits.
    async fn read(&self, answer: RequestBody) -> Result<Bytes, BoxError> {
        let answer = self.hold.metered(request_body(Limited::new(answer, LARGEST))).collect().await?.to_bytes();
        if self.taken.fetch_add(answer.len(), Ordering::Relaxed) + answer.len() > MOST {
            return Err(TOO_MUCH.into());
        }
        Ok(answer)
    }
}

/// A node's answer, or why there is none.
async fn ask(api: Arc<Api>, room: Arc<Room>, node: String, path: String) -> (String, Result<Told, String>) {
    if room.taken() >= MOST {
        return (node, Err(TOO_MUCH.to_owned()));
    }
    let reading = async {
        let answer = api.usage.send(&node, &path).await?;
        let status = answer.status();
        Ok::<_, BoxError>((status, room.read(request_body(answer.into_body())).await?))
    };
    let told = match tokio::time::timeout(PATIENCE, reading).await {
        Err(_) => Err("it does not answer".to_owned()),
        Ok(Err(error)) => Err(error.to_string()),
        Ok(Ok((status, body))) if status.is_success() => {
            serde_json::from_slice(&body).map_err(|error| error.to_string())
        }
        Ok(Ok((_, body))) => Err(refusal(&String::from_utf8_lossy(&body))),
    };
    (node, told)
}

/// What a node says that has none.
fn refusal(text: &str) -> String {
    if text == "404 page not found" {
        return "it runs an older rk, which keeps no history".to_owned();
    }
    text.chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::*;
    use crate::plain::{
        memory::Memory,
        path::{Target, parse},
    };

    #[test]
    fn rights_in_a_namespace_open_no_node() {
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
    async fn what_nodes_send_counts_as_it_comes_and_no_more_is_taken_than_fits() {
        let room = Room::new(Memory::new().hold("u").unwrap());
        let answer = |bytes: usize| request_body(Full::new(Bytes::from(vec![b'x'; bytes])));
        assert!(room.read(answer(LARGEST + 1)).await.is_err());
        for _ in 0..SIDE_BY_SIDE {
            assert_eq!(room.read(answer(LARGEST)).await.unwrap().len(), LARGEST);
        }
        assert_eq!(room.read(answer(1)).await.unwrap_err().to_string(), TOO_MUCH);
        // Alone, three quarters of 256 MiB would be there.
        assert!(room.hold.grow(170 << 20).is_err() && room.hold.grow(150 << 20).is_ok());
    }

    #[test]
    fn nodes_without_pods_of_a_namespace_are_not_named() {
        let told =
            |pods: &str| serde_json::from_str::<Told>(&format!(r#"{{"from":"x","stepSeconds":60,"pods":{pods}}}"#));
        let Target::Resource(shop) = parse("/apis/metrics.k8s.io/v1beta1/namespaces/shop/pods") else {
            panic!("a path")
        };
        assert!(item("a".into(), Ok(told("[]").unwrap()), &shop).is_none());
        assert_eq!(item("a".into(), Ok(told("[{}]").unwrap()), &shop).unwrap().node, "a");
        assert_eq!(item("a".into(), Err("no".into()), &shop).unwrap().node, "");
    }
}
