//! The task that writes correlated events to the API server.

use crate::Api;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Occurrence;
use super::correlate::{Correlation, Correlator, Series};
use crate::retry::is_not_found;

/// How often idle objects are evicted from the correlator.
const EVICTION_INTERVAL: Duration = Duration::from_secs(300);

pub(super) async fn run(
    client: kube::Client,
    component: String,
    host: String,
    mut correlator: Correlator,
    mut occurrences: mpsc::Receiver<Box<Occurrence>>,
) {
    let mut tidied = Instant::now();
    loop {
        // With an empty correlator there is nothing to evict, so no timer is needed.
        let received = if correlator.is_empty() {
            Ok(occurrences.recv().await)
        } else {
            tokio::time::timeout_at(tidied + EVICTION_INTERVAL, occurrences.recv()).await
        };
        if tidied.elapsed() >= EVICTION_INTERVAL {
            correlator.evict_idle(Timestamp::now());
            tidied = Instant::now();
        }
        let Ok(received) = received else { continue };
        let Some(occurrence) = received else { return };
        let Correlation::Write { message, key, repeat } = correlator.correlate(&occurrence) else {
            tracing::debug!(reason = %occurrence.reason, "dropping event: the object exceeded its rate limit");
            continue;
        };
        let source = EventSource { component: Some(component.clone()), host: some_text(&host) };
        match write(&client, source, &occurrence, message, repeat).await {
            Ok(series) => correlator.written(key, series),
            Err(error) => tracing::debug!(reason = %occurrence.reason, error = %error, "cannot write event"),
        }
    }
}

fn some_text(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

async fn write(
    client: &kube::Client,
    source: EventSource,
    occurrence: &Occurrence,
    message: String,
    repeat: Option<Series>,
) -> kube::Result<Series> {
    // Events about cluster-scoped objects live in the default namespace.
    let namespace = occurrence.object.namespace.clone().filter(|ns| !ns.is_empty()).unwrap_or_else(|| "default".into());
    let api: Api<Event> = Api::namespaced(client.clone(), &namespace);
    if let Some(series) = repeat {
        match increment_count(&api, occurrence, &message, &series).await {
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error),
            Ok(()) => return Ok(Series { count: series.count + 1, ..series }),
        }
    }
    let series = Series { count: 1, first: occurrence.at };
    api.create_meta(&PostParams::default(), &event(&namespace, source, occurrence, message, &series)).await?;
    Ok(series)
}

/// Also writes the message, because a combined Event shows the latest one.
async fn increment_count(
    api: &Api<Event>,
    occurrence: &Occurrence,
    message: &str,
    series: &Series,
) -> kube::Result<()> {
    let patch = json!({"count": series.count + 1, "lastTimestamp": Time(occurrence.at), "message": message});
    api.patch_meta(&event_name(occurrence, series), &PatchParams::default(), &Patch::Merge(&patch)).await.map(drop)
}

/// Names the Event as client-go does: the object's name and the first occurrence's time in hexadecimal nanoseconds.
fn event_name(occurrence: &Occurrence, series: &Series) -> String {
    format!("{}.{:x}", occurrence.object.name.as_deref().unwrap_or("object"), series.first.as_nanosecond())
}

fn event(namespace: &str, source: EventSource, occurrence: &Occurrence, message: String, series: &Series) -> Event {
    Event {
        metadata: ObjectMeta {
            name: Some(event_name(occurrence, series)),
            namespace: Some(namespace.to_owned()),
            ..ObjectMeta::default()
        },
        involved_object: occurrence.object.clone(),
        reason: Some(occurrence.reason.clone()),
        message: Some(message),
        type_: Some(occurrence.kind.as_str().to_owned()),
        count: Some(series.count),
        first_timestamp: Some(Time(series.first)),
        last_timestamp: Some(Time(occurrence.at)),
        reporting_component: source.component.clone(),
        reporting_instance: source.host.clone(),
        source: Some(source),
        ..Event::default()
    }
}
