//! Brings the registry's custom rows in step with the CustomResourceDefinitions in the store. With them come and go the rows of
//! `metrics.k8s.io`. What an APIService gives to somebody else is his, whatever is defined: as upstream, and so nobody takes a group over
//! by a definition.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine, engine::general_purpose::STANDARD};
use objects::status::Status;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value;

use super::rows;
use crate::{
    plain::outbound::tls::authorities,
    stored::{
        cache::{Entry, Hub},
        registry::{
            Registry, Resource, Table,
            usage::{GROUP, VERSIONS},
        },
    },
};

const SERVICES: &str = "apiregistration.k8s.io/apiservices";
pub(crate) const PREFIX: &str = "apiextensions.k8s.io/customresourcedefinitions";

pub(crate) fn definitions(hub: &Hub) -> Result<Vec<Arc<Entry>>, Status> {
    Ok(hub.kind(PREFIX)?.list("", |_| true).entries)
}

/// A definition without its schemas: they are nearly all of it, and a change of one definition has all of them read.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Outline {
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

pub(crate) fn outline(entry: &Entry) -> Result<Value, Status> {
    serde_json::to_value(entry.typed::<Outline>()?).map_err(Status::internal)
}

/// The rows of a definition, once it is established. Those that it had before and that still hold are kept as they are.
fn served(entry: &Entry, before: &Table, others: &BTreeSet<Box<str>>) -> Result<Vec<Arc<Resource>>, Status> {
    let outline = outline(entry)?;
    if !is_true(&outline, "Established") {
        return Ok(Vec::new());
    }
    let known = rows::known(&outline, before);
    let group = outline["spec"]["group"].as_str().unwrap_or_default();
    let versions = outline["spec"]["versions"].as_array().into_iter().flatten();
    let mut wanted =
        versions.filter(|version| version["served"] == true).filter_map(|version| version["name"].as_str());
    // An APIService that is gone no longer keeps its version from the definition.
    let is_missing = |version: &str| {
        !others.contains(&*format!("{version}.{group}")) && !known.iter().any(|row| row.kind.version == version)
    };
    if !wanted.any(is_missing) {
        return Ok(known);
    }
    Ok(rows::of(&entry.decode()?, &entry.value).unwrap_or_else(|error| {
        tracing::warn!(definition = %entry.key, %error, "definition cannot be served");
        Vec::new()
    }))
}

/// The row of the version that a definition's objects are stored in, be that served or not: by it all of them are reached. None
/// where the definition cannot be read.
pub(crate) fn stored_row(entry: &Entry) -> Result<Option<Arc<Resource>>, Status> {
    let mut definition = entry.decode()?;
    let versions = definition.pointer_mut("/spec/versions").and_then(Value::as_array_mut);
    for version in versions.into_iter().flatten() {
        version["served"] = version["storage"].clone();
    }
    Ok(rows::of(&definition, &entry.value).ok().and_then(|rows| rows.into_iter().next()))
}

/// Makes the rows of all established definitions.
pub(crate) fn sync(hub: &Hub, registry: &Registry) -> Result<(), Status> {
    let _alone = registry.changing();
    let mut made: Vec<Arc<Resource>> = Vec::new();
    let (before, others) = (registry.table(), others(hub));
    for entry in definitions(hub)? {
        made.extend(served(&entry, &before, &others)?);
    }
    // One version suffices: figures of two sources would not agree.
    if !VERSIONS.iter().any(|version| others.contains(&*format!("{version}.{GROUP}"))) {
        made.extend(registry.usage().iter().cloned());
    }
    made.retain(|row| !others.contains(&*format!("{}.{}", row.kind.version, row.kind.group)));
    let same = |a: &Arc<Resource>, b: &Arc<Resource>| Arc::ptr_eq(a, b);
    let old: Vec<_> = before.rows().iter().filter(|row| row.kind.custom).cloned().collect();
    if old.len() == made.len() && old.iter().zip(&made).all(|(a, b)| same(a, b)) {
        return Ok(());
    }
    for row in &old {
        if !made.iter().any(|new| same(new, row)) {
            hub.forget(row.prefix());
        }
    }
    registry.set_custom(made);
    Ok(())
}

pub(crate) fn condition<'d>(definition: &'d Value, kind: &str) -> Option<&'d Value> {
    let conditions = definition.pointer("/status/conditions").and_then(Value::as_array)?;
    conditions.iter().find(|condition| condition["type"] == kind)
}

pub(crate) fn is_true(definition: &Value, kind: &str) -> bool {
    condition(definition, kind).is_some_and(|condition| condition["status"] == "True")
}

/// Whether a definition names authorities for its conversion webhook that are none, as long as somebody has yet to fill them in.
pub(crate) fn lacks_authorities(definition: &Value) -> bool {
    let bundle = definition.pointer("/spec/conversion/webhook/clientConfig/caBundle").and_then(Value::as_str);
    let Some(bundle) = bundle.filter(|bundle| !bundle.is_empty()) else { return false };
    let text = STANDARD.decode(bundle).ok().and_then(|text| String::from_utf8(text).ok());
    text.is_none_or(|text| authorities(&text).is_err())
}

/// The versions of groups for which APIServices name somebody else who answers, as they are called: `v1beta1.metrics.k8s.io`.
pub(crate) fn others(hub: &Hub) -> BTreeSet<Box<str>> {
    #[derive(Deserialize)]
    struct Service {
        spec: Target,
    }
    #[derive(Deserialize)]
    struct Target {
        service: Option<IgnoredAny>,
    }
    let is_his = |entry: &Entry| entry.typed::<Service>().is_ok_and(|service| service.spec.service.is_some());
    let found = hub.kind(SERVICES).map(|cache| cache.list("", is_his).entries).unwrap_or_default();
    found.iter().map(|entry| entry.key.clone()).collect()
}

/// Resolves when these are no longer as they were.
pub(crate) async fn turned(hub: &Hub, before: BTreeSet<Box<str>>) {
    let Ok(cache) = hub.kind(SERVICES) else { return std::future::pending().await };
    let mut changes = cache.changes();
    while others(hub) == before {
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
