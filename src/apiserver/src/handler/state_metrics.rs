//! `/metrics/state`: object state metrics with the names of kube-state-metrics, so that existing dashboards and alerts
//! work. Rendered from the watch cache on each scrape, one kind at a time: only one kind's text is in memory, and only
//! the exported fields are decoded.

mod backups;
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
    persistence::cache::CacheEntry,
    support::body::{Body, BoxError},
    verbs::rest::offload,
};

const FORMAT: HeaderValue = HeaderValue::from_static(exposition::CONTENT_TYPE);

/// A kind's storage prefix and its render function.
type Kind = (&'static str, fn(&[Arc<CacheEntry>]) -> String);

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

/// The number of kinds rendered since startup.
static LIST_COUNT: AtomicU64 = AtomicU64::new(0);

/// The self-metrics of kube-state-metrics, for the alerts about it: one shard, with one watch per kind.
fn self_metrics() -> Bytes {
    let (lists, watches) = (LIST_COUNT.load(Relaxed), KINDS.len());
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

/// The response, rendered as the client reads it.
pub(crate) fn serve(api: &Arc<Api>) -> Response<Body> {
    let (api, backups) = (api.clone(), stream::once(backups::text(api.clone())));
    let kinds = stream::iter(KINDS).then(move |kind| text(api.clone(), kind));
    let mut response =
        Response::new(Body::stream(kinds.chain(backups).chain(stream::once(async { Ok(self_metrics()) }))));
    response.headers_mut().insert(CONTENT_TYPE, FORMAT);
    response
}

async fn text(api: Arc<Api>, (prefix, render): &'static Kind) -> Result<Bytes, BoxError> {
    let entries = api.watch_cache.kind(prefix)?.list("", |entry| !entry.undecryptable).entries;
    LIST_COUNT.fetch_add(1, Relaxed);
    let size = entries.iter().map(|entry| entry.value.len()).sum();
    Ok(offload::run(api.limiter.for_long_work(), size, async { render(&entries) }).await.into())
}
