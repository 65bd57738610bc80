//! Stands in for kube-proxy where programs of a node ask it how Services fare: at its two ports on loopback, as k3s has them, and with
//! its figures, which are on the node's `/metrics` as well. Nobody outside gets at these ports.

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use client::Informer;
use client::times::Times;
use exposition::Exposition;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node as NodeObject;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::health::accept;
use crate::network::services::ServiceContext;

const HEALTH: u16 = 10_256;
const FIGURES: u16 = 10_249;
/// A change that is not in force by then has failed.
const LATE: Duration = Duration::from_secs(60);
/// On a node that the cluster's autoscaler is about to delete.
const GOING: &str = "ToBeDeletedByClusterAutoscaler";

/// How the node's service tables fare.
#[derive(Default)]
pub(crate) struct Upkeep {
    state: Mutex<State>,
    /// How long new tables took.
    syncs: Times,
    /// From changes of pods and Services until they were in force.
    delays: Times,
}

#[derive(Clone, Copy, Default)]
struct State {
    /// Since when there is something that is not in force.
    waiting: Option<Instant>,
    /// When the last tables were set.
    set: Option<Timestamp>,
    failures: u64,
}

impl State {
    fn is_late(&self, now: Instant) -> bool {
        self.waiting.is_some_and(|since| now.duration_since(since) >= LATE)
    }
}

impl Upkeep {
    /// Whether a change has waited for too long to be in force.
    pub(super) fn is_late(&self) -> bool {
        self.now().is_late(Instant::now())
    }

    fn edit(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn now(&self) -> State {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// New tables are made.
    pub(super) fn begins(&self, at: Instant) {
        self.edit(|state| state.waiting = state.waiting.or(Some(at)));
    }

    /// They are in force, or not.
    pub(super) fn ends(&self, took: Duration, in_force: bool) {
        self.syncs.observe(took);
        self.edit(|state| {
            if in_force {
                (state.waiting, state.set) = (None, Some(Timestamp::now()));
            } else {
                state.failures += 1;
            }
        });
    }

    pub(super) fn followed(&self, delays: &[Duration]) {
        delays.iter().for_each(|delay| self.delays.observe(*delay));
    }

    /// In the Prometheus text format. Nothing before there were tables.
    pub(crate) fn metrics(&self) -> String {
        let (state, mut text) = (self.now(), String::new());
        if state.set.is_none() && state.failures == 0 {
            return text;
        }
        let mut histogram = |name: &str, help: &str, times: &Times| {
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
        text.single(name, "gauge", help, state.set.map_or(0, Timestamp::as_second));
        text
    }
}

/// Answers until it is dropped. Where a kube-proxy runs, the ports are its.
pub(super) async fn run(context: &ServiceContext) {
    let (upkeep, nodes, name) = (Arc::clone(&context.upkeep), context.node.clone(), context.config.name.clone());
    let health = move |path: &str| match path {
        "/healthz" => health(upkeep.now(), Instant::now(), Some(is_staying(&nodes, &name))),
        "/livez" => health(upkeep.now(), Instant::now(), None),
        _ => plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    };
    let upkeep = Arc::clone(&context.upkeep);
    let figures = move |path: &str| match path {
        "/proxyMode" => plain(StatusCode::OK, "nftables".to_owned()),
        "/healthz" => plain(StatusCode::OK, "ok".to_owned()),
        "/metrics" => plain(StatusCode::OK, upkeep.metrics() + &client::requests::metrics()),
        _ => plain(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    };
    tokio::join!(answer(HEALTH, health), answer(FIGURES, figures));
}

async fn answer(port: u16, answers: impl Fn(&str) -> Response<Full<Bytes>> + Clone + Send + Sync + 'static) {
    match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
        Ok(listener) => accept(listener, answers).await,
        Err(error) => tracing::debug!(port, %error, "who asks kube-proxy here is not answered by rk"),
    }
}

fn is_staying(nodes: &Informer<NodeObject>, name: &str) -> bool {
    nodes.get("", name).is_some_and(|node| {
        let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        node.metadata.deletion_timestamp.is_none() && !taints.any(|taint| taint.key == GOING)
    })
}

/// `staying` is told where balancers ask, which are to send nobody to a node that goes.
fn health(state: State, now: Instant, staying: Option<bool>) -> Response<Full<Bytes>> {
    let is_late = state.is_late(now);
    let time = Timestamp::now();
    let updated = if is_late { state.set.unwrap_or(Timestamp::UNIX_EPOCH) } else { time };
    let mut body = json!({"lastUpdated": updated, "currentTime": time, "healthy": !is_late});
    if let Some(staying) = staying {
        body["nodeEligible"] = Value::Bool(staying);
    }
    let code = if is_late || staying == Some(false) { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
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
    fn services_are_healthy_until_a_change_waits_for_a_minute() {
        let (upkeep, start) = (Upkeep::default(), Instant::now());
        let code =
            |after: u64, staying| health(upkeep.now(), start + Duration::from_secs(after), staying).status().as_u16();
        assert_eq!((code(0, None), code(0, Some(true)), code(0, Some(false))), (200, 200, 503));
        upkeep.begins(start);
        upkeep.ends(Duration::from_millis(3), false);
        upkeep.begins(start + Duration::from_secs(50));
        assert_eq!((code(59, None), code(60, None)), (200, 503));
        upkeep.ends(Duration::from_millis(3), true);
        assert_eq!(code(600, Some(true)), 200);
    }

    #[test]
    fn figures_have_the_names_of_kube_proxys() {
        let upkeep = Upkeep::default();
        assert_eq!(upkeep.metrics(), "");
        for (took, in_force) in [(3, true), (1, false), (60_000, true)] {
            upkeep.ends(Duration::from_millis(took), in_force);
        }
        upkeep.followed(&[Duration::from_secs(2)]);
        let text = upkeep.metrics();
        assert!(text.contains("\nkubeproxy_network_programming_duration_seconds_sum{} 2\n"), "{text}");
        let lines = ["_duration_seconds_bucket{le=\"0.001\"} 1", "_duration_seconds_bucket{le=\"0.005\"} 2"];
        let more = ["_duration_seconds_bucket{le=\"10\"} 2", "_duration_seconds_bucket{le=\"+Inf\"} 3"];
        for line in lines.iter().chain(&more).chain(&["_nftables_sync_failures_total 1"]) {
            assert!(text.contains(&format!("\nkubeproxy_sync_proxy_rules{line}\n")), "{line} in {text}");
        }
    }
}
