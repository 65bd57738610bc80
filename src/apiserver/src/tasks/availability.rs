//! Whether other API servers answer, as the condition `Available` of their APIServices: looked at when the Service or its
//! endpoints change, and every half minute, for nobody tells when a server stops answering. On one server, and only while there
//! are any.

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
        aggregation::remote::{self, PREFIX, Remote, Spec},
        gate::Gate,
    },
    plain::{encoded::child_mut, metrics::LostLabels},
    state::way,
    stored::cache::Entry,
    tasks::writer::Writer,
    verbs::rest::update::Mode,
};

const AGAIN: Duration = Duration::from_secs(30);
/// Endpoints change often, and many at once.
const PAUSE: Duration = Duration::from_secs(1);

/// What a check depends on, but for the other server itself.
type Seen = Vec<(Spec, Option<Revision>, Vec<Revision>)>;

/// Why somebody is not available, in upstream's words.
struct Obstacle {
    reason: &'static str,
    message: String,
}

/// Until the server stops.
pub(crate) async fn run(gate: Arc<Gate>) {
    let mut signals = match Signals::of(&gate) {
        Ok(signals) => signals,
        Err(error) => return tracing::error!(%error, "cannot watch what other API servers depend on"),
    };
    let (mut before, mut checked) = (Seen::new(), Instant::now());
    loop {
        let remotes = remote::all(&gate.aggregator, &gate).unwrap_or_default();
        let now = remotes.iter().map(|remote| seen(&gate, remote)).collect::<Seen>();
        if !remotes.is_empty() && (now != before || checked.elapsed() >= AGAIN) {
            check_all(&gate, &remotes).await;
            (before, checked) = (now, Instant::now());
            tokio::time::sleep(PAUSE).await;
        }
        if !signals.next(&gate, !remotes.is_empty(), checked + AGAIN).await {
            return;
        }
    }
}

/// What says that something may have changed.
struct Signals {
    apis: watch::Receiver<()>,
    services: watch::Receiver<()>,
    slices: watch::Receiver<()>,
}

impl Signals {
    fn of(gate: &Gate) -> Result<Signals, Status> {
        Ok(Signals {
            apis: gate.hub.kind(PREFIX)?.changes(),
            services: gate.hub.kind("services")?.changes(),
            slices: gate.hub.kind("discovery.k8s.io/endpointslices")?.changes(),
        })
    }

    /// Waits for one, and no longer than until `again` where there `are_any` to look at. False at the end.
    async fn next(&mut self, gate: &Gate, are_any: bool, again: Instant) -> bool {
        tokio::select! {
            () = gate.stop.cancelled() => false,
            changed = self.apis.changed() => changed.is_ok(),
            changed = self.services.changed(), if are_any => changed.is_ok(),
            changed = self.slices.changed(), if are_any => changed.is_ok(),
            () = tokio::time::sleep_until(again), if are_any => true,
        }
    }
}

fn seen(gate: &Gate, remote: &Remote) -> (Spec, Option<Revision>, Vec<Revision>) {
    let service = service_of(gate, remote).map(|entry| entry.revision);
    (remote.spec.clone(), service, slices_of(gate, remote).iter().map(|entry| entry.revision).collect())
}

fn service_of(gate: &Gate, remote: &Remote) -> Option<Arc<Entry>> {
    gate.hub.kind("services").ok()?.get_in(&remote.service.namespace, &remote.service.name)
}

fn slices_of(gate: &Gate, remote: &Remote) -> Vec<Arc<Entry>> {
    let Ok(slices) = gate.hub.kind("discovery.k8s.io/endpointslices") else { return Vec::new() };
    let is_ours = |entry: &Entry| {
        entry.projection.labels.get("kubernetes.io/service-name").is_some_and(|owner| *owner == remote.service.name)
    };
    slices.list(&remote.service.namespace, is_ours).entries
}

async fn check_all(gate: &Arc<Gate>, remotes: &[Arc<Remote>]) {
    let mut checking = Vec::with_capacity(remotes.len());
    for remote in remotes {
        checking.push(check(gate, remote));
    }
    for (remote, found) in remotes.iter().zip(join_all(checking).await) {
        if let Some(obstacle) = found.as_ref().err().filter(|_| remote.is_available) {
            gate.metrics.lost.get_or_create(&LostLabels { name: remote.name(), reason: obstacle.reason }).inc();
        }
        if let Err(error) = tell(gate, remote, found).await {
            tracing::warn!(group_version = remote.group_version(), %error, "the status of an APIService cannot be written");
        }
    }
}

async fn check(gate: &Gate, remote: &Remote) -> Result<(), Obstacle> {
    check_service(gate, remote)?;
    let path = format!("/apis/{}", remote.group_version());
    remote.get(&path).await.map(drop).map_err(|message| Obstacle { reason: "FailedDiscoveryCheck", message })
}

fn check_service(gate: &Gate, remote: &Remote) -> Result<(), Obstacle> {
    let (name, namespace) = (&remote.service.name, quote(&remote.service.namespace));
    let obstacle = |reason, message| Err(Obstacle { reason, message });
    let entry = service_of(gate, remote);
    let Some(service) = entry.and_then(|entry| entry.typed::<Service>().ok()) else {
        return obstacle("ServiceNotFound", format!("service/{name} in {namespace} is not present"));
    };
    let spec = service.spec.unwrap_or_default();
    if spec.type_.as_deref().unwrap_or("ClusterIP") != "ClusterIP" {
        return Ok(());
    }
    let wanted = remote.service.port();
    let Some(port) = spec.ports.iter().flatten().find(|port| port.port == i32::from(wanted)) else {
        let message = format!("service/{name} in {namespace} is not listening on port {wanted}");
        return obstacle("ServicePortError", message);
    };
    if slices_of(gate, remote).is_empty() {
        let message = format!("cannot find endpointslices for service/{name} in {namespace}");
        return obstacle("EndpointsNotFound", message);
    }
    match way::endpoint(&gate.hub, (&remote.service.namespace, name), port) {
        Ok(Some(_)) => Ok(()),
        _ => {
            let port = quote(port.name.as_deref().unwrap_or_default());
            let message =
                format!("endpointslices for service/{name} in {namespace} have no addresses with port name {port}");
            obstacle("MissingEndpoints", message)
        }
    }
}

/// Writes the condition, if it is another one than before.
async fn tell(gate: &Arc<Gate>, remote: &Remote, found: Result<(), Obstacle>) -> Result<(), Status> {
    let name = remote.name();
    let next = |old: &Value| with_condition(old, &found, Timestamp::now());
    Writer::new(gate).keep(("apiregistration.k8s.io/v1", "apiservices", &name), Part::Status, Mode::Direct, next).await
}

/// The APIService with what was found. The time moves only when the answer does.
fn with_condition(old: &Value, found: &Result<(), Obstacle>, now: Timestamp) -> Value {
    let (status, reason, message) = match found {
        Ok(()) => ("True", "Passed", "all checks passed"),
        Err(obstacle) => ("False", obstacle.reason, obstacle.message.as_str()),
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
    fn the_time_of_the_condition_moves_only_when_the_answer_does() {
        let gone = |message: &str| Err(Obstacle { reason: "ServiceNotFound", message: message.to_owned() });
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
