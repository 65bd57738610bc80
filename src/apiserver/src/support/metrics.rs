//! The API server's Prometheus metrics, served at `/metrics`. Names and labels are upstream's wherever the meaning is
//! the same, so that existing dashboards and alerts work.

pub(crate) mod memory;
mod process;

use std::sync::atomic::AtomicU64;

use objects::kinds::Text;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::{EncodeLabelSet, text::encode},
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::Registry,
};

/// The labels of a request. Only served resources become label values, so that clients cannot create arbitrary series.
#[derive(Clone, Debug, Default, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    pub(crate) verb: &'static str,
    pub(crate) group: Text,
    pub(crate) version: Text,
    pub(crate) resource: Text,
    pub(crate) subresource: &'static str,
    /// `resource` for one object, `namespace` or `cluster` for many.
    pub(crate) scope: &'static str,
}

/// The labels of a completed request.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct ResponseLabels {
    #[prometheus(flatten)]
    pub(crate) request: RequestLabels,
    pub(crate) code: u16,
}

/// The labels of a request by an in-process component.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct ClientLabels {
    pub(crate) code: u16,
    pub(crate) method: &'static str,
}

/// The running version, for version skew alerts.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct BuildLabels {
    git_version: String,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ServiceLabels {
    name: String,
}

/// The labels of an APIService that became unavailable.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(crate) struct UnavailableLabels {
    pub(crate) name: String,
    pub(crate) reason: &'static str,
}

/// Buckets from half an hour to a year, in seconds.
const CERT_EXPIRY_BUCKETS: [f64; 14] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21600.0,
    43200.0,
    86400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];

/// The `verb` label: the HTTP method, except for lists and watches.
pub(crate) fn verb_label(verb: &str) -> &'static str {
    match verb {
        "list" => "LIST",
        "watch" => "WATCH",
        "get" | "head" => "GET",
        "create" | "post" => "POST",
        "update" | "put" => "PUT",
        "patch" => "PATCH",
        "delete" | "deletecollection" => "DELETE",
        _ => "OTHER",
    }
}

/// All metrics of one server.
pub(crate) struct Metrics {
    registry: Mutex<Registry>,
    pub(crate) requests: Family<ResponseLabels, Counter>,
    pub(crate) durations: Family<RequestLabels, Histogram>,
    /// Requests by in-process components, exported as client metrics.
    pub(crate) client_requests: Family<ClientLabels, Counter>,
    pub(crate) in_flight: Gauge,
    pub(crate) watchers: Gauge,
    pub(crate) panics: Counter<u64, AtomicU64>,
    pub(crate) connections: Gauge,
    /// Set on each scrape.
    pub(crate) stored: Gauge,
    pub(crate) storage_quota: Gauge,
    pub(crate) storage_quota_used: Gauge,
    pub(crate) memory: memory::MemoryGauges,
    /// The remaining validity of client certificates, observed for each connection.
    pub(crate) certificates: Histogram,
    /// A counter that is registered as a gauge, because the library would otherwise give it the same name as
    /// `unavailable`.
    pub(crate) unavailable_total: Family<UnavailableLabels, Gauge>,
    /// Set on each scrape.
    unavailable: Family<ServiceLabels, Gauge>,
}

impl Metrics {
    pub(crate) fn new(version: &str) -> Metrics {
        let mut registry = Registry::default();
        let requests = Family::<ResponseLabels, Counter>::default();
        registry.register(
            "apiserver_request",
            "Number of API requests by verb, resource and response code",
            requests.clone(),
        );
        let buckets =
            || Histogram::new([0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 30.0]);
        let durations = Family::<RequestLabels, Histogram>::new_with_constructor(buckets);
        registry.register("apiserver_request_duration_seconds", "Response latency in seconds", durations.clone());
        // Upstream's SLI metric excludes the time spent in webhooks; this one includes it.
        registry.register(
            "apiserver_request_sli_duration_seconds",
            "Response latency in seconds, including the time spent in webhooks",
            durations.clone(),
        );
        let client_requests = Family::<ClientLabels, Counter>::default();
        registry.register(
            "rest_client_requests",
            "Number of API requests made by in-process components",
            client_requests.clone(),
        );
        registry.register_collector(Box::new(process::Process));
        let (in_flight, watchers, connections) = (Gauge::default(), Gauge::default(), Gauge::default());
        registry.register(
            "apiserver_current_inflight_requests",
            "Number of requests currently in flight",
            in_flight.clone(),
        );
        registry.register("apiserver_longrunning_requests", "Number of open watches", watchers.clone());
        registry.register("apiserver_open_connections", "Number of open TLS connections", connections.clone());
        let panics = Counter::default();
        registry.register("apiserver_panics", "Number of requests that ended in a panic", panics.clone());
        registry.register(
            "apiserver_request_terminations",
            "Number of requests that the server terminated",
            panics.clone(),
        );
        let stored = Gauge::default();
        registry.register("apiserver_storage_size_bytes", "Total size of all stored objects in bytes", stored.clone());
        let storage_quota = Gauge::default();
        registry.register("rk_storage_quota_bytes", "Limit for the size of all stored objects", storage_quota.clone());
        let storage_quota_used = Gauge::default();
        let help = "Used part of the storage quota: the stored bytes and half of the estimated decoded size";
        registry.register("rk_storage_quota_used_bytes", help, storage_quota_used.clone());
        let memory = memory::MemoryGauges::register(&mut registry);
        let certificates = Histogram::new(CERT_EXPIRY_BUCKETS);
        let help = "Remaining lifetime of client certificates in seconds";
        registry.register("apiserver_client_certificate_expiration_seconds", help, certificates.clone());
        let (unavailable_total, unavailable) =
            (Family::<UnavailableLabels, Gauge>::default(), Family::<ServiceLabels, Gauge>::default());
        registry.register(
            "aggregator_unavailable_apiservice",
            "Whether an APIService is unavailable",
            unavailable.clone(),
        );
        registry.register(
            "aggregator_unavailable_apiservice_total",
            "Number of times that an APIService became unavailable",
            unavailable_total.clone(),
        );
        let build = Family::<BuildLabels, Gauge>::default();
        build.get_or_create(&BuildLabels { git_version: version.to_owned() }).set(1);
        registry.register("kubernetes_build_info", "The version of this server, as a label", build);
        let registry = Mutex::new(registry);
        Metrics {
            registry,
            requests,
            durations,
            client_requests,
            in_flight,
            watchers,
            panics,
            connections,
            stored,
            storage_quota,
            storage_quota_used,
            memory,
            certificates,
            unavailable_total,
            unavailable,
        }
    }

    /// Adds metrics of other components of the process.
    pub(crate) fn extend<T>(&self, register: impl FnOnce(&mut Registry) -> T) -> T {
        register(&mut self.registry.lock())
    }

    /// Renders the text format. `services` lists all APIService names, each with whether it is unavailable.
    pub(crate) fn render(&self, services: Vec<(String, bool)>) -> Result<String, std::fmt::Error> {
        let registry = self.registry.lock();
        self.unavailable.clear();
        for (name, is_unavailable) in services {
            self.unavailable.get_or_create(&ServiceLabels { name }).set(is_unavailable.into());
        }
        let mut out = String::new();
        encode(&mut out, &registry)?;
        Ok(with_whole_bounds(&out))
    }
}

/// Formats bucket bounds as upstream does, `1` instead of `1.0`. Rules select on them, and Prometheus before 3.0 treats
/// the two as different.
fn with_whole_bounds(text: &str) -> String {
    const BUCKET_LABEL_PREFIX: &str = "{le=\"";
    let mut parts = text.split(BUCKET_LABEL_PREFIX);
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (bound, rest) = part.split_once('"').unwrap_or((part, ""));
        out.extend([BUCKET_LABEL_PREFIX, bound.strip_suffix(".0").unwrap_or(bound), "\"", rest]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_bounds_match_upstream_format() {
        let metrics = Metrics::new("v1.0");
        metrics.durations.get_or_create(&RequestLabels { verb: "GET", ..RequestLabels::default() }).observe(0.7);
        let text = metrics.render(Vec::new()).unwrap();
        let bucket = "apiserver_request_sli_duration_seconds_bucket{le=";
        for part in [format!("{bucket}\"1\",verb=\"GET\""), format!("{bucket}\"0.5\""), "\"v1.0\"} 1\n".to_owned()] {
            assert!(text.contains(&part), "{part}: {text}");
        }
        assert!(!text.contains("le=\"30.0\""), "{text}");
    }
}
