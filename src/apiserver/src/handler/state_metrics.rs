//! `/metrics/state`: what objects say of themselves, under the names of kube-state-metrics, for whose dashboards and alerts
//! clusters are known. Read from the watch cache when somebody asks, kind by kind: no more than the text of one kind is held,
//! and of each object only the fields that are shown are read.

mod families;
mod nodes;
mod pods;
mod storage;
mod values;
mod workloads;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use exposition::Exposition;
use futures::{StreamExt, stream};
use http::{HeaderValue, Response, header::CONTENT_TYPE};

use self::families::render;
use crate::{
    admission::Api,
    plain::body::{Body, BoxError},
    stored::cache::Entry,
    verbs::rest::apart,
};

const FORMAT: HeaderValue = HeaderValue::from_static(exposition::CONTENT_TYPE);

/// Where a kind's objects are stored, and what makes text of them.
type Kind = (&'static str, fn(&[Arc<Entry>]) -> String);

const KINDS: &[Kind] = &[
    ("nodes", |entries| render(entries, nodes::NODES)),
    ("namespaces", |entries| render(entries, nodes::NAMESPACES)),
    ("pods", |entries| render(entries, pods::PODS)),
    ("apps/deployments", |entries| render(entries, workloads::DEPLOYMENTS)),
    ("apps/replicasets", |entries| render(entries, workloads::REPLICA_SETS)),
    ("apps/statefulsets", |entries| render(entries, workloads::STATEFUL_SETS)),
    ("apps/daemonsets", |entries| render(entries, workloads::DAEMON_SETS)),
    ("batch/jobs", |entries| render(entries, workloads::JOBS)),
    ("batch/cronjobs", |entries| render(entries, workloads::CRON_JOBS)),
    ("autoscaling/horizontalpodautoscalers", |entries| render(entries, workloads::AUTOSCALERS)),
    ("policy/poddisruptionbudgets", |entries| render(entries, workloads::BUDGETS)),
    ("services", |entries| render(entries, nodes::SERVICES)),
    ("resourcequotas", |entries| render(entries, storage::QUOTAS)),
    ("persistentvolumeclaims", |entries| render(entries, storage::CLAIMS)),
    ("persistentvolumes", |entries| render(entries, storage::VOLUMES)),
];

/// Kinds that were shown since the start.
static SHOWN: AtomicU64 = AtomicU64::new(0);

/// What kube-state-metrics says of itself, for the alerts about it: here it is one, and follows each kind by one watch.
fn own() -> Bytes {
    let (lists, watches) = (SHOWN.load(Relaxed), KINDS.len());
    let mut text = String::new();
    for (name, kind, labels, value) in [
        ("kube_state_metrics_list_total", "counter", &[("result", "success")][..], lists),
        ("kube_state_metrics_watch_total", "counter", &[("result", "success")], watches as u64),
        ("kube_state_metrics_total_shards", "gauge", &[], 1),
        ("kube_state_metrics_shard_ordinal", "gauge", &[("shard_ordinal", "0")], 0),
    ] {
        text.family(name, kind, "");
        text.sample(name, labels, value);
    }
    text.into()
}

/// The exposition, made as the client reads it.
pub(crate) fn answer(api: &Arc<Api>) -> Response<Body> {
    let api = api.clone();
    let kinds = stream::iter(KINDS).then(move |kind| text(api.clone(), kind)).chain(stream::once(async { Ok(own()) }));
    let mut response = Response::new(Body::stream(kinds));
    response.headers_mut().insert(CONTENT_TYPE, FORMAT);
    response
}

async fn text(api: Arc<Api>, (prefix, render): &'static Kind) -> Result<Bytes, BoxError> {
    let entries = api.hub.kind(prefix)?.list("", |entry| !entry.lost).entries;
    SHOWN.fetch_add(1, Relaxed);
    let size = entries.iter().map(|entry| entry.value.len()).sum();
    Ok(apart::run(api.room.for_long_work(), size, async { render(&entries) }).await.into())
}
