//! Serves kube-proxy's health and metrics endpoints, for node-local programs that expect them. As in k3s, both ports
//! listen only on loopback. The metrics are also on the node's `/metrics`.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client::Informer;
use client::histogram::LatencyHistogram;
use exposition::Exposition;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node as NodeObject;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::health_check_node_port::accept;
use crate::network::services::ServiceContext;

const HEALTHZ_PORT: u16 = 10_256;
const METRICS_PORT: u16 = 10_249;
/// The proxy is unhealthy if a change has not been applied within this time.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// The taint of a node that the cluster autoscaler is about to delete.
const TO_BE_DELETED_TAINT: &str = "ToBeDeletedByClusterAutoscaler";

/// The health and metrics of the service table syncs.
#[derive(Default)]
pub(crate) struct ProxyStatus {
    state: Mutex<SyncState>,
    /// The durations of table syncs.
    syncs: LatencyHistogram,
    /// The network programming latencies.
    delays: LatencyHistogram,
}

#[derive(Clone, Copy, Default)]
struct SyncState {
    /// Since when a change has been waiting to be applied.
    pending_since: Option<Instant>,
    /// When the tables were last applied.
    last_applied: Option<Timestamp>,
    failures: u64,
}

impl SyncState {
    fn is_late(&self, now: Instant) -> bool {
        self.pending_since.is_some_and(|since| now.duration_since(since) >= SYNC_TIMEOUT)
    }
}

impl ProxyStatus {
    /// Whether a change has been waiting too long.
    pub(super) fn is_late(&self) -> bool {
        self.snapshot().is_late(Instant::now())
    }

    fn edit(&self, change: impl FnOnce(&mut SyncState)) {
        change(&mut self.state.lock());
    }

    fn snapshot(&self) -> SyncState {
        *self.state.lock()
    }

    /// Records the start of a sync.
    pub(super) fn sync_started(&self, at: Instant) {
        self.edit(|state| state.pending_since = state.pending_since.or(Some(at)));
    }

    /// Records the end of a sync, and whether it succeeded.
    pub(super) fn sync_finished(&self, took: Duration, succeeded: bool) {
        self.syncs.observe(took);
        self.edit(|state| {
            if succeeded {
                (state.pending_since, state.last_applied) = (None, Some(Timestamp::now()));
            } else {
                state.failures += 1;
            }
        });
    }

    pub(super) fn record_latencies(&self, delays: &[Duration]) {
        delays.iter().for_each(|delay| self.delays.observe(*delay));
    }

    /// The metrics in the Prometheus text format. Empty before the first sync.
    pub(crate) fn metrics(&self) -> String {
        let (state, mut text) = (self.snapshot(), String::new());
        if state.last_applied.is_none() && state.failures == 0 {
            return text;
        }
        let mut histogram = |name: &str, help: &str, times: &LatencyHistogram| {
            text.family(name, "histogram", &format!("[ALPHA] {help}"));
            times.write(&mut text, name, "");
        };
        histogram("kubeproxy_sync_proxy_rules_duration_seconds", "SyncProxyRules latency in seconds", &self.syncs);
        let help = "In Cluster Network Programming Latency in seconds";
        histogram("kubeproxy_network_programming_duration_seconds", help, &self.delays);
        let name = "kubeproxy_sync_proxy_rules_nftables_sync_failures_total";
        text.single(name, "counter", "[ALPHA] Cumulative proxy nftables sync failures", state.failures);
        let name = "kubeproxy_sync_proxy_rules_last_timestamp_seconds";
        let help = "[ALPHA] The last time proxy rules were successfully synced";
        text.single(name, "gauge", help, state.last_applied.map_or(0, Timestamp::as_second));
        text
    }
}

/// Serves both ports until it is dropped. If a kube-proxy is running, it keeps them.
pub(super) async fn run(context: &ServiceContext) {
    let (proxy_status, nodes, name) =
        (Arc::clone(&context.proxy_status), context.node.clone(), context.config.name.clone());
    let health = move |path: &str| match path {
        "/healthz" => health(proxy_status.snapshot(), Instant::now(), Some(is_eligible(&nodes, &name))),
        "/livez" => health(proxy_status.snapshot(), Instant::now(), None),
        _ => plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    };
    let proxy_status = Arc::clone(&context.proxy_status);
    let metrics = move |path: &str| match path {
        "/proxyMode" => plain(StatusCode::OK, "nftables".to_owned()),
        "/healthz" => plain(StatusCode::OK, "ok".to_owned()),
        "/metrics" => plain(StatusCode::OK, proxy_status.metrics() + &client::request_metrics::metrics()),
        _ => plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    };
    tokio::join!(serve_port(HEALTHZ_PORT, health), serve_port(METRICS_PORT, metrics));
}

async fn serve_port(port: u16, handler: impl Fn(&str) -> Response<Full<Bytes>> + Clone + Send + Sync + 'static) {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
        Ok(listener) => accept(listener, handler).await,
        Err(error) => tracing::debug!(port, %error, "cannot listen on kube-proxy's port; not serving it"),
    }
}

fn is_eligible(nodes: &Informer<NodeObject>, name: &str) -> bool {
    nodes.get("", name).is_some_and(|node| {
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        node.metadata.deletion_timestamp.is_none() && !taints.any(|taint| taint.key == TO_BE_DELETED_TAINT)
    })
}

/// `eligible` is given for `/healthz`, so that load balancers stop using a node that is being deleted.
fn health(state: SyncState, now: Instant, eligible: Option<bool>) -> Response<Full<Bytes>> {
    let is_late = state.is_late(now);
    let time = Timestamp::now();
    let updated = if is_late { state.last_applied.unwrap_or(Timestamp::UNIX_EPOCH) } else { time };
    let mut body = json!({"lastUpdated": updated, "currentTime": time, "healthy": !is_late});
    if let Some(eligible) = eligible {
        body["nodeEligible"] = Value::Bool(eligible);
    }
    let code = if is_late || eligible == Some(false) { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    let mut response = plain(code, body.to_string());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn plain(code: StatusCode, text: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unhealthy_when_a_change_is_pending_for_a_minute() {
        let (proxy_status, start) = (ProxyStatus::default(), Instant::now());
        let code = |after: u64, eligible| {
            health(proxy_status.snapshot(), start + Duration::from_secs(after), eligible).status().as_u16()
        };
        assert_eq!((code(0, None), code(0, Some(true)), code(0, Some(false))), (200, 200, 503));
        proxy_status.sync_started(start);
        proxy_status.sync_finished(Duration::from_millis(3), false);
        proxy_status.sync_started(start + Duration::from_secs(50));
        assert_eq!((code(59, None), code(60, None)), (200, 503));
        proxy_status.sync_finished(Duration::from_millis(3), true);
        assert_eq!(code(600, Some(true)), 200);
    }

    #[test]
    fn metrics_have_kube_proxy_names() {
        let proxy_status = ProxyStatus::default();
        assert_eq!(proxy_status.metrics(), "");
        for (took, succeeded) in [(3, true), (1, false), (60_000, true)] {
            proxy_status.sync_finished(Duration::from_millis(took), succeeded);
        }
        proxy_status.record_latencies(&[Duration::from_secs(2)]);
        let text = proxy_status.metrics();
        assert!(text.contains("\nkubeproxy_network_programming_duration_seconds_sum{} 2\n"), "{text}");
        let lines = ["_duration_seconds_bucket{le=\"0.001\"} 1", "_duration_seconds_bucket{le=\"0.005\"} 2"];
        let more = ["_duration_seconds_bucket{le=\"10\"} 2", "_duration_seconds_bucket{le=\"+Inf\"} 3"];
        for line in lines.iter().chain(&more).chain(&["_nftables_sync_failures_total 1"]) {
            assert!(text.contains(&format!("\nkubeproxy_sync_proxy_rules{line}\n")), "{line} in {text}");
        }
    }
}
