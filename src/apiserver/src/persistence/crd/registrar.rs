//! Synchronizes the registry's custom rows with the stored CRDs, and adds or removes the rows of `metrics.k8s.io`. As
//! upstream, a group version that an APIService delegates to an extension API server takes precedence, so a CRD cannot
//! take it over.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use objects::status::Status;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;

use super::rows;
use crate::{
    persistence::{
        cache::{CacheEntry, WatchCache},
        registry::{
            Registry, RegistrySnapshot, Resource,
            resource_metrics::{GROUP, VERSIONS},
        },
    },
    support::outbound::tls::parse_ca_bundle,
};

const SERVICES: &str = "apiregistration.k8s.io/apiservices";
pub(crate) const PREFIX: &str = "apiextensions.k8s.io/customresourcedefinitions";

pub(crate) fn definitions(watch_cache: &WatchCache) -> Result<Vec<Arc<CacheEntry>>, Status> {
    Ok(watch_cache.kind(PREFIX)?.list("", |_| true).entries)
}

/// A CRD without its schemas. They are most of its size, and every CRD is read when one changes.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CrdOutline {
    metadata: Value,
    spec: Spec,
    #[serde(skip_serializing_if = "Value::is_null")]
    status: Value,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Spec {
    group: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    names: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    conversion: Value,
    versions: Vec<Version>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Version {
    name: Value,
    served: Value,
    storage: Value,
}

pub(crate) fn outline(entry: &CacheEntry) -> Result<Value, Status> {
    serde_json::to_value(entry.typed::<CrdOutline>()?).map_err(Status::internal)
}

/// The rows of an established CRD. Existing rows that are still valid are reused.
fn served(
    entry: &CacheEntry,
    before: &RegistrySnapshot,
    aggregated: &BTreeSet<Box<str>>,
) -> Result<Vec<Arc<Resource>>, Status> {
    let outline = outline(entry)?;
    if !is_true(&outline, "Established") {
        return Ok(Vec::new());
    }
    let known = rows::existing_rows(&outline, before);
    let group = outline["spec"]["group"].as_str().unwrap_or_default();
    let versions = outline["spec"]["versions"].as_array().into_iter().flatten();
    let mut served_versions =
        versions.filter(|version| version["served"] == true).filter_map(|version| version["name"].as_str());
    // Once an APIService is deleted, the CRD serves that version again.
    let is_missing = |version: &str| {
        !aggregated.contains(&*format!("{version}.{group}")) && !known.iter().any(|row| row.kind.version == version)
    };
    if !served_versions.any(is_missing) {
        return Ok(known);
    }
    Ok(rows::build_rows(&entry.decode()?, &entry.value).unwrap_or_else(|error| {
        tracing::warn!(definition = %entry.key, %error, "cannot serve CustomResourceDefinition");
        Vec::new()
    }))
}

/// The row of a CRD's storage version, served or not, which reaches all of its objects. `None` if the CRD is invalid.
pub(crate) fn stored_row(entry: &CacheEntry) -> Result<Option<Arc<Resource>>, Status> {
    let mut definition = entry.decode()?;
    let versions = definition.pointer_mut("/spec/versions").and_then(Value::as_array_mut);
    for version in versions.into_iter().flatten() {
        version["served"] = version["storage"].clone();
    }
    Ok(rows::build_rows(&definition, &entry.value).ok().and_then(|rows| rows.into_iter().next()))
}

/// Builds the rows of all established CRDs.
pub(crate) fn sync(watch_cache: &WatchCache, registry: &Registry) -> Result<(), Status> {
    let _guard = registry.lock_for_update();
    let mut built: Vec<Arc<Resource>> = Vec::new();
    let (before, aggregated) = (registry.table(), aggregated_services(watch_cache));
    for entry in definitions(watch_cache)? {
        built.extend(served(&entry, &before, &aggregated)?);
    }
    // One aggregated version disables all local ones, because metrics from two sources would disagree.
    if !VERSIONS.iter().any(|version| aggregated.contains(&*format!("{version}.{GROUP}"))) {
        built.extend(registry.resource_metrics().iter().cloned());
    }
    built.retain(|row| !aggregated.contains(&*format!("{}.{}", row.kind.version, row.kind.group)));
    let same = |a: &Arc<Resource>, b: &Arc<Resource>| Arc::ptr_eq(a, b);
    let old: Vec<_> = before.rows().iter().filter(|row| row.kind.custom).cloned().collect();
    if old.len() == built.len() && old.iter().zip(&built).all(|(a, b)| same(a, b)) {
        return Ok(());
    }
    for row in &old {
        if !built.iter().any(|new| same(new, row)) {
            watch_cache.remove_kind(row.prefix());
        }
    }
    registry.set_custom(built);
    Ok(())
}

pub(crate) fn condition<'d>(definition: &'d Value, kind: &str) -> Option<&'d Value> {
    let conditions = definition.pointer("/status/conditions").and_then(Value::as_array)?;
    conditions.iter().find(|condition| condition["type"] == kind)
}

pub(crate) fn is_true(definition: &Value, kind: &str) -> bool {
    condition(definition, kind).is_some_and(|condition| condition["status"] == "True")
}

/// Whether the conversion webhook's `caBundle` is set but invalid, such as a placeholder that has yet to be filled in.
pub(crate) fn has_invalid_ca_bundle(definition: &Value) -> bool {
    let bundle = definition.pointer("/spec/conversion/webhook/clientConfig/caBundle").and_then(Value::as_str);
    let Some(bundle) = bundle.filter(|bundle| !bundle.is_empty()) else { return false };
    let text = STANDARD.decode(bundle).ok().and_then(|text| String::from_utf8(text).ok());
    text.is_none_or(|text| parse_ca_bundle(&text).is_err())
}

/// The names of the APIServices that delegate to an extension API server, such as `v1beta1.metrics.k8s.io`.
pub(crate) fn aggregated_services(watch_cache: &WatchCache) -> BTreeSet<Box<str>> {
    #[derive(Deserialize)]
    struct Service {
        spec: Target,
    }
    #[derive(Deserialize)]
    struct Target {
        service: Option<IgnoredAny>,
    }
    let is_aggregated =
        |entry: &CacheEntry| entry.typed::<Service>().is_ok_and(|service| service.spec.service.is_some());
    let found = watch_cache.kind(SERVICES).map(|cache| cache.list("", is_aggregated).entries).unwrap_or_default();
    found.iter().map(|entry| entry.key.clone()).collect()
}

/// Completes when that set differs from `before`.
pub(crate) async fn aggregated_services_changed(watch_cache: &WatchCache, before: BTreeSet<Box<str>>) {
    let Ok(cache) = watch_cache.kind(SERVICES) else { return std::future::pending().await };
    let mut changes = cache.changes();
    while aggregated_services(watch_cache) == before {
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
