//! Maintains the `Available` condition of aggregated APIServices. A backend is checked when its Service or endpoints
//! change, and every 30 seconds because nothing reports that it stopped responding. Runs on the leader, and is idle
//! without aggregated APIServices.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use objects::{
    status::{Status, quote},
    strategy::{Part, deletion::rfc3339},
};
use serde_json::{Value, json};
use storage::Revision;
use tokio::{sync::watch, time::Instant};

use crate::{
    handler::{
        aggregation::remote::{self, ApiServiceBackend, BackendSpec, PREFIX},
        filter_chain::ApiHandler,
    },
    persistence::cache::CacheEntry,
    state::service_resolver,
    support::{encoded::child_mut, metrics::UnavailableLabels},
    tasks::writer::LoopbackWriter,
    verbs::rest::update::UpdateMode,
};

const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Debounces endpoint changes, which come in bursts.
const DEBOUNCE_DELAY: Duration = Duration::from_secs(1);

/// The inputs of a check, other than the backend itself.
type CheckInputs = Vec<(BackendSpec, Option<Revision>, Vec<Revision>)>;

/// Why a backend is unavailable, with upstream's reason and message.
struct Unavailability {
    reason: &'static str,
    message: String,
}

/// Runs until the server stops.
pub(crate) async fn run(handler: Arc<ApiHandler>) {
    let mut signals = match Signals::subscribe(&handler) {
        Ok(signals) => signals,
        Err(error) => {
            return tracing::error!(%error, "cannot watch the Services and endpoints of APIServices; their availability is not updated");
        }
    };
    let (mut before, mut checked) = (CheckInputs::new(), Instant::now());
    loop {
        let remotes = remote::all(&handler.aggregator, &handler).unwrap_or_default();
        let now = remotes.iter().map(|remote| check_inputs(&handler, remote)).collect::<CheckInputs>();
        if !remotes.is_empty() && (now != before || checked.elapsed() >= RESYNC_INTERVAL) {
            check_all(&handler, &remotes).await;
            (before, checked) = (now, Instant::now());
            tokio::time::sleep(DEBOUNCE_DELAY).await;
        }
        if !signals.next(&handler, !remotes.is_empty(), checked + RESYNC_INTERVAL).await {
            return;
        }
    }
}

/// The change notifications that trigger a check.
struct Signals {
    apis: watch::Receiver<()>,
    services: watch::Receiver<()>,
    slices: watch::Receiver<()>,
}

impl Signals {
    fn subscribe(handler: &ApiHandler) -> Result<Signals, Status> {
        Ok(Signals {
            apis: handler.watch_cache.kind(PREFIX)?.changes(),
            services: handler.watch_cache.kind("services")?.changes(),
            slices: handler.watch_cache.kind("discovery.k8s.io/endpointslices")?.changes(),
        })
    }

    /// Waits for a change or, if there are backends (`are_any`), until `again`. Returns false at shutdown.
    async fn next(&mut self, handler: &ApiHandler, are_any: bool, again: Instant) -> bool {
        tokio::select! {
            () = handler.stop.cancelled() => false,
            changed = self.apis.changed() => changed.is_ok(),
            changed = self.services.changed(), if are_any => changed.is_ok(),
            changed = self.slices.changed(), if are_any => changed.is_ok(),
            () = tokio::time::sleep_until(again), if are_any => true,
        }
    }
}

fn check_inputs(handler: &ApiHandler, remote: &ApiServiceBackend) -> (BackendSpec, Option<Revision>, Vec<Revision>) {
    let service = service_of(handler, remote).map(|entry| entry.revision);
    (remote.spec.clone(), service, slices_of(handler, remote).iter().map(|entry| entry.revision).collect())
}

fn service_of(handler: &ApiHandler, remote: &ApiServiceBackend) -> Option<Arc<CacheEntry>> {
    handler.watch_cache.kind("services").ok()?.get_in(&remote.service.namespace, &remote.service.name)
}

fn slices_of(handler: &ApiHandler, remote: &ApiServiceBackend) -> Vec<Arc<CacheEntry>> {
    let Ok(slices) = handler.watch_cache.kind("discovery.k8s.io/endpointslices") else { return Vec::new() };
    let is_ours = |entry: &CacheEntry| {
        entry.projection.labels.get("kubernetes.io/service-name").is_some_and(|owner| owner == remote.service.name)
    };
    slices.list(&remote.service.namespace, is_ours).entries
}

async fn check_all(handler: &Arc<ApiHandler>, remotes: &[Arc<ApiServiceBackend>]) {
    let mut checking = Vec::with_capacity(remotes.len());
    for remote in remotes {
        checking.push(check(handler, remote));
    }
    for (remote, found) in remotes.iter().zip(join_all(checking).await) {
        if let Some(unavailable) = found.as_ref().err().filter(|_| remote.is_available) {
            handler
                .metrics
                .unavailable_total
                .get_or_create(&UnavailableLabels { name: remote.name(), reason: unavailable.reason })
                .inc();
        }
        if let Err(error) = update_status(handler, remote, found).await {
            tracing::warn!(group_version = remote.group_version(), %error, "cannot update the status of the APIService");
        }
    }
}

async fn check(handler: &ApiHandler, remote: &ApiServiceBackend) -> Result<(), Unavailability> {
    check_service(handler, remote)?;
    let path = format!("/apis/{}", remote.group_version());
    remote.get(&path).await.map(drop).map_err(|message| Unavailability { reason: "FailedDiscoveryCheck", message })
}

fn check_service(handler: &ApiHandler, remote: &ApiServiceBackend) -> Result<(), Unavailability> {
    let (name, namespace) = (&remote.service.name, quote(&remote.service.namespace));
    let unavailable = |reason, message| Err(Unavailability { reason, message });
    let entry = service_of(handler, remote);
    let Some(service) = entry.and_then(|entry| entry.typed::<Service>().ok()) else {
        return unavailable("ServiceNotFound", format!("service/{name} in {namespace} is not present"));
    };
    let spec = service.spec.unwrap_or_default();
    if spec.type_.as_deref().unwrap_or("ClusterIP") != "ClusterIP" {
        return Ok(());
    }
    let expected = remote.service.port();
    let Some(port) = spec.ports.iter().flatten().find(|port| port.port == i32::from(expected)) else {
        let message = format!("service/{name} in {namespace} is not listening on port {expected}");
        return unavailable("ServicePortError", message);
    };
    if slices_of(handler, remote).is_empty() {
        let message = format!("cannot find endpointslices for service/{name} in {namespace}");
        return unavailable("EndpointsNotFound", message);
    }
    match service_resolver::endpoint(&handler.watch_cache, (&remote.service.namespace, name), port) {
        Ok(Some(_)) => Ok(()),
        _ => {
            let port = quote(port.name.as_deref().unwrap_or_default());
            let message =
                format!("endpointslices for service/{name} in {namespace} have no addresses with port name {port}");
            unavailable("MissingEndpoints", message)
        }
    }
}

/// Writes the condition if it has changed.
async fn update_status(
    handler: &Arc<ApiHandler>,
    remote: &ApiServiceBackend,
    found: Result<(), Unavailability>,
) -> Result<(), Status> {
    let name = remote.name();
    let next = |old: &Value| with_condition(old, &found, Timestamp::now());
    LoopbackWriter::new(handler)
        .try_update(("apiregistration.k8s.io/v1", "apiservices", &name), Part::Status, UpdateMode::Direct, next)
        .await
}

/// The APIService with the check's result. The transition time changes only with the status.
fn with_condition(old: &Value, found: &Result<(), Unavailability>, now: Timestamp) -> Value {
    let (status, reason, message) = match found {
        Ok(()) => ("True", "Passed", "all checks passed"),
        Err(unavailable) => ("False", unavailable.reason, unavailable.message.as_str()),
    };
    let mut new = old.clone();
    let conditions = child_mut(&mut new, "status").entry("conditions").or_insert_with(|| json!([]));
    let Value::Array(conditions) = conditions else { return new };
    let since = |known: &Value| known["lastTransitionTime"].clone();
    let at = conditions.iter().position(|known| known["type"] == "Available");
    let same = at.map(|at| &conditions[at]).filter(|known| known["status"] == status).map(since);
    let condition = json!({
        "type": "Available",
        "status": status,
        "reason": reason,
        "message": message,
        "lastTransitionTime": same.unwrap_or_else(|| rfc3339(now).into()),
    });
    match at {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let gone = |message: &str| Err(Unavailability { reason: "ServiceNotFound", message: message.to_owned() });
        let first = with_condition(&json!({}), &gone("a"), Timestamp::UNIX_EPOCH);
        let later = Timestamp::from_second(60).unwrap();
        let second = with_condition(&first, &gone("b"), later);
        let condition = |object: &Value| object["status"]["conditions"][0].clone();
        assert_eq!(condition(&first)["lastTransitionTime"], condition(&second)["lastTransitionTime"]);
        assert_eq!((&condition(&second)["message"], &condition(&second)["status"]), (&json!("b"), &json!("False")));
        let third = with_condition(&second, &Ok(()), later);
        assert_eq!(condition(&third)["lastTransitionTime"], "1970-01-01T00:01:00Z");
        assert_eq!(third["status"]["conditions"].as_array().unwrap().len(), 1);
    }
}
