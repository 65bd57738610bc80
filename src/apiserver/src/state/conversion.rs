//! CRD conversion webhooks, for custom resources whose versions have different schemas.
//!
//! An object is stored in the version that was the storage version when it was written. All processing uses the
//! request's version: [`to_request_version`], [`selected`] and [`changes`] convert right after reading, and
//! [`to_storage_version`] right before writing. Resources without a webhook pass through unchanged. Objects are batched
//! into one call, or a few if they are large. A webhook may change no metadata except labels and annotations, so
//! metadata-only requests succeed even when it fails ([`or_stored`]). Lists and watches get copies, which are charged
//! to their request's memory until sent.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use objects::{
    field::{Errors, Path},
    status::Status,
    validation::labels,
};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    persistence::{
        cache::{CacheEntry, Change},
        convert,
        crd::converter::{BATCH_BYTES, converter},
        registry::Resource,
        selection::Selection,
    },
    state::{ServerState, service_resolver},
    support::{
        encoded::{self, metadata_mut},
        memory_budget::{MAX_ESTIMATE, MemoryReservation, json_tree_size},
        negotiate::View,
    },
};

/// The copies of an object during conversion: the input, the request, the response and the output.
const COPIES_PER_OBJECT: usize = 4;

/// The `apiVersion` of a stored object.
fn version_of(stored: &[u8]) -> Option<&str> {
    let rest = stored.strip_prefix(b"{\"apiVersion\":\"")?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(&rest[..end]).ok()
}

/// Whether a stored object is not in the current storage version.
pub(crate) fn is_outdated(resource: &Resource, stored: &[u8]) -> bool {
    version_of(stored).is_some_and(|version| version != resource.storage_api_version)
}

/// What a stored object needs before it can be served in the resource's version.
#[derive(PartialEq, Eq)]
enum NeededStep {
    /// It is stored in another version.
    Conversion,
    /// It is stored in this version, which is no longer the storage version. Defaults are applied before conversion and
    /// never after it.
    Defaults,
}

fn needed_step(resource: &Resource, stored: &[u8]) -> Option<NeededStep> {
    converter(resource)?;
    let version = version_of(stored)?;
    if version != resource.api_version {
        return Some(NeededStep::Conversion);
    }
    (version != resource.storage_api_version).then_some(NeededStep::Defaults)
}

/// Converts objects to the `desired` version in one call. `each` maps the results one by one, so that only one tree
/// exists at a time.
async fn convert_all<T>(
    state: &ServerState,
    resource: &Resource,
    objects: Vec<Bytes>,
    desired: &str,
    each: impl Fn(usize, Value) -> Result<T, Status>,
) -> Result<Vec<T>, Status> {
    let Some(converter) = converter(resource) else {
        return Err(Status::internal("the resource has no conversion webhook"));
    };
    let kind = resource.kind.kind.as_ref();
    let from = objects.first().and_then(|object| version_of(object)).unwrap_or_default();
    let failed = |why: String| Status::internal(format!("conversion webhook for {from}, Kind={kind} failed: {why}"));
    let converted = converter
        .convert(|config| service_resolver::new_webhook_client(state, config), &objects, desired)
        .await
        .map_err(failed)?;
    let whole = objects.iter().zip(&converted).enumerate().map(|(index, (original, converted))| {
        let whole = restore_metadata(original, converted, (desired, kind));
        let mut whole = whole.map_err(|why| failed(format!("invalid converted object at index {index}: {why}")))?;
        if let Some(schema) = resource.custom.as_ref().and_then(|custom| custom.schema(desired)) {
            objects::schema::prune(&mut whole, schema);
        }
        each(index, whole)
    });
    whole.collect()
}

/// How many objects of these sizes go into one call; at least one.
fn batch_len(lengths: impl Iterator<Item = usize>) -> usize {
    let mut size = 0;
    let fitting = lengths.take_while(|length| {
        size += length;
        size <= BATCH_BYTES
    });
    fitting.count().max(1)
}

/// The webhook's result, with the metadata that it may not change restored.
fn restore_metadata(original: &[u8], converted: &[u8], (version, kind): (&str, &str)) -> Result<Value, String> {
    #[derive(Deserialize)]
    struct Header {
        metadata: Map<String, Value>,
    }
    let original: Header = serde_json::from_slice(original).map_err(|error| error.to_string())?;
    let mut converted: Value = serde_json::from_slice(converted).map_err(|error| error.to_string())?;
    for (what, expected) in [("groupVersion", version), ("kind", kind)] {
        let got = converted[if what == "kind" { "kind" } else { "apiVersion" }].as_str().unwrap_or_default();
        if got != expected {
            return Err(format!("invalid {what} (expected {expected}, received {got})"));
        }
    }
    let Some(metadata) = converted.get("metadata").and_then(Value::as_object) else {
        return Err("invalid metadata: expected an object".to_owned());
    };
    let mut whole = original.metadata;
    for (name, what) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
        let text = |of: &Map<String, Value>| of.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let (before, after) = (text(&whole), text(metadata));
        if before != after {
            return Err(format!("must have the same {what}: {before} != {after}"));
        }
    }
    for name in ["labels", "annotations"] {
        match metadata.get(name).filter(|value| !value.is_null()) {
            Some(value) if whole.get(name) == Some(value) => {}
            Some(value) => {
                validate_string_map(name, value)?;
                whole.insert(name.to_owned(), value.clone());
            }
            None => drop(whole.remove(name)),
        }
    }
    *metadata_mut(&mut converted) = whole;
    Ok(converted)
}

/// Validates the labels or annotations from a webhook. A single non-string value would make every list with that object
/// undecodable for clients.
fn validate_string_map(name: &str, value: &Value) -> Result<(), String> {
    let texts = BTreeMap::<String, String>::deserialize(value);
    let texts = texts.map_err(|error| format!("invalid metadata.{name} in converted object: {error}"))?;
    let (mut errors, metadata) = (Errors::default(), Path::root("metadata"));
    let path = metadata.child(name);
    match name {
        "labels" => labels::labels(&mut errors, &path, Some(&texts)),
        _ => labels::annotations(&mut errors, &path, Some(&texts)),
    }
    let problems: Vec<String> = errors.as_slice().iter().map(ToString::to_string).collect();
    if problems.is_empty() { Ok(()) } else { Err(problems.join(", ")) }
}

fn to_json(object: &Value) -> Result<Bytes, Status> {
    serde_json::to_vec(object).map(Bytes::from).map_err(Status::internal)
}

/// A stored object with its version's defaults, as it is sent to the webhook.
fn defaulted_raw(resource: &Resource, stored: &Bytes) -> Result<Bytes, Status> {
    if resource.same_shape {
        return Ok(stored.clone());
    }
    let mut object = serde_json::from_slice(stored).map_err(Status::internal)?;
    convert::apply_own_schema(resource, &mut object);
    to_json(&object)
}

/// A stored object of an old version, with that version's defaults. The copy is charged to `reservation`, if given.
fn defaulted_copy(
    resource: &Resource,
    stored: &Bytes,
    reservation: Option<&Arc<MemoryReservation>>,
) -> Result<Bytes, Status> {
    let reserved =
        reservation.map(|reservation| reserve_for_conversion(reservation, std::iter::once(stored))).transpose()?;
    let mut object = serde_json::from_slice(stored).map_err(Status::internal)?;
    convert::apply_own_schema(resource, &mut object);
    let copy = encoded::encode_over(stored, &object, &resource.api_version, &resource.kind.kind)?;
    if let (Some(reservation), Some(reserved)) = (reservation, reserved) {
        reservation.shrink(reserved);
    }
    match reservation {
        _ if copy == *stored => Ok(stored.clone()),
        Some(reservation) => reservation.track(copy),
        None => Ok(copy),
    }
}

/// Reserves the memory for converting these objects and returns the amount: the request, the response and the largest
/// tree.
fn reserve_for_conversion<'o>(
    reservation: &MemoryReservation,
    objects: impl Iterator<Item = &'o Bytes>,
) -> Result<usize, Status> {
    let (mut documents, mut tree) = (0, 0);
    for object in objects {
        documents += object.len() * COPIES_PER_OBJECT;
        tree = json_tree_size(object).max(tree);
    }
    let reserved = documents + tree.min(MAX_ESTIMATE);
    reservation.grow(reserved).map(|()| reserved)
}

/// Converts stored objects to the resource's version, in the storage encoding. Copies are charged to `reservation`, if
/// given.
async fn convert_stored(
    state: &ServerState,
    resource: &Resource,
    stored: &[&Bytes],
    reservation: Option<&Arc<MemoryReservation>>,
) -> Result<Vec<Bytes>, Status> {
    let mut all: Vec<Bytes> = stored.iter().copied().cloned().collect();
    for stored in &mut all {
        if needed_step(resource, stored) == Some(NeededStep::Defaults) {
            *stored = defaulted_copy(resource, stored, reservation)?;
        }
    }
    let is_foreign = |place: &usize| needed_step(resource, &all[*place]) == Some(NeededStep::Conversion);
    let foreign: Vec<usize> = (0..all.len()).filter(is_foreign).collect();
    let mut rest = foreign.as_slice();
    // The list may be long, so each batch is encoded again before the next is converted.
    while !rest.is_empty() {
        let (now, later) = rest.split_at(batch_len(rest.iter().map(|place| all[*place].len())));
        let objects: Vec<_> =
            now.iter().map(|place| defaulted_raw(resource, &all[*place])).collect::<Result<_, _>>()?;
        let reserved = reservation
            .map(|reservation| reserve_for_conversion(reservation, now.iter().map(|place| &all[*place])))
            .transpose()?;
        let copied = |index: usize, value: Value| {
            let copy = encoded::encode_over(&all[now[index]], &value, &resource.api_version, &resource.kind.kind)?;
            match reservation {
                Some(reservation) => reservation.track(copy),
                None => Ok(copy),
            }
        };
        let copies = convert_all(state, resource, objects, &resource.api_version, copied).await?;
        if let (Some(reservation), Some(reserved)) = (reservation, reserved) {
            reservation.shrink(reserved);
        }
        now.iter().zip(copies).for_each(|(place, copy)| all[*place] = copy);
        rest = later;
    }
    Ok(all)
}

/// Converts a stored object to the resource's version.
pub(crate) async fn to_request_version(
    state: &ServerState,
    resource: &Resource,
    stored: &Bytes,
) -> Result<Bytes, Status> {
    if needed_step(resource, stored).is_none() {
        return Ok(stored.clone());
    }
    let converted = Box::pin(convert_stored(state, resource, &[stored], None)).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a converted object is missing"))
}

/// Converts an object from the resource's version to the storage version.
pub(crate) async fn to_storage_version(
    state: &ServerState,
    resource: &Resource,
    object: &Bytes,
) -> Result<Bytes, Status> {
    let desired = &resource.storage_api_version;
    if resource.api_version == *desired || converter(resource).is_none() {
        return Ok(object.clone());
    }
    let stored = |_: usize, value: Value| encoded::encode_over(object, &value, desired, &resource.kind.kind);
    let converted = Box::pin(convert_all(state, resource, vec![object.clone()], desired, stored)).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a converted object is missing"))
}

/// Like [`to_request_version`], for a delete. A missing webhook must not block deletion, so on failure the stored
/// version is used.
pub(crate) async fn convert_for_delete(state: &ServerState, resource: &Resource, stored: &Bytes) -> Bytes {
    to_request_version(state, resource, stored).await.unwrap_or_else(|status| {
        tracing::warn!(%status, "custom resource conversion failed; deleting the object in its stored version");
        stored.clone()
    })
}

/// Encodes an object that is marked for deletion in the version that it is stored in, which needs no webhook.
pub(crate) fn encode_marked(resource: &Resource, stored: &Bytes, marked: &Value) -> Result<Bytes, Status> {
    let kind = &resource.kind.kind;
    let Some(version) = version_of(stored).filter(|_| converter(resource).is_some()) else {
        return encoded::encode_over(stored, marked, &resource.storage_api_version, kind);
    };
    let mut object = encoded::decode(stored, 0)?;
    object["metadata"] = marked["metadata"].clone();
    encoded::encode_over(stored, &object, version, kind)
}

/// Converts cached objects to the resource's version.
async fn entries(
    state: &ServerState,
    resource: &Resource,
    entries: Vec<Arc<CacheEntry>>,
    reservation: Option<&Arc<MemoryReservation>>,
) -> Result<Vec<Arc<CacheEntry>>, Status> {
    if entries.iter().all(|entry| needed_step(resource, &entry.value).is_none()) {
        return Ok(entries);
    }
    let stored: Vec<&Bytes> = entries.iter().map(|entry| &entry.value).collect();
    let converted = Box::pin(convert_stored(state, resource, &stored, reservation)).await?;
    let same = |(entry, value): (&Arc<CacheEntry>, Bytes)| Arc::new(entry.in_version(value, &resource.projector));
    Ok(entries.iter().zip(converted).map(same).collect())
}

/// Converts the candidate objects to the resource's version and returns those that the selection matches. Copies are
/// charged to `reservation`, if given.
pub(crate) async fn selected(
    state: &ServerState,
    resource: &Resource,
    selection: &Selection,
    found: Vec<Arc<CacheEntry>>,
    reservation: Option<&Arc<MemoryReservation>>,
) -> Result<Vec<Arc<CacheEntry>>, Status> {
    if !selection.needs_conversion() {
        return entries(state, resource, found, reservation).await;
    }
    let mut selected = Vec::new();
    let mut rest = found.as_slice();
    // Drop the copies that do not match before converting the next batch.
    while !rest.is_empty() {
        let (now, later) = rest.split_at(batch_len(rest.iter().map(|entry| entry.value.len())));
        let converted = entries(state, resource, now.to_vec(), reservation).await?;
        selected.extend(converted.into_iter().filter(|entry| selection.matches(entry)));
        rest = later;
    }
    Ok(selected)
}

/// Like [`selected`], for a client that may request only metadata.
pub(crate) async fn selected_for_view(
    state: &ServerState,
    resource: &Resource,
    selection: &Selection,
    found: Vec<Arc<CacheEntry>>,
    reservation: Option<&Arc<MemoryReservation>>,
    view: View,
) -> Result<Vec<Arc<CacheEntry>>, Status> {
    if converter(resource).is_none() || selection.needs_conversion() || !is_metadata_view(view) {
        return selected(state, resource, selection, found, reservation).await;
    }
    let stored = found.clone();
    selected(state, resource, selection, found, reservation).await.or_else(|failure| or_stored(view, stored, failure))
}

fn is_metadata_view(view: View) -> bool {
    matches!(view, View::PartialMetadata | View::PartialMetadataList)
}

/// Falls back to `stored` for metadata-only requests when the webhook fails. Namespace deletion and garbage collection
/// use such requests, often after the webhook is gone.
///
/// # Errors
/// The original failure, for all other requests.
pub(crate) fn or_stored<T>(view: View, stored: T, failure: Status) -> Result<T, Status> {
    if !is_metadata_view(view) || failure.code() != 500 {
        return Err(failure);
    }
    tracing::warn!(%failure, "custom resource conversion failed; returning the metadata of the stored version");
    Ok(stored)
}

/// Converts watch changes to the resource's version.
pub(crate) async fn changes(
    state: &ServerState,
    resource: &Resource,
    changes: Vec<Change>,
) -> Result<Vec<Change>, Status> {
    let all = || changes.iter().flat_map(|change| change.before.iter().chain(&change.after));
    if all().all(|entry| needed_step(resource, &entry.value).is_none()) {
        return Ok(changes);
    }
    let mut converted = entries(state, resource, all().cloned().collect(), None).await?.into_iter();
    let mut next = |entry: &Option<Arc<CacheEntry>>| entry.as_ref().and_then(|_| converted.next());
    let same = |change: &Change| {
        let before = next(&change.before);
        Change { revision: change.revision, before, after: next(&change.after) }
    };
    Ok(changes.iter().map(same).collect())
}

/// Converts an in-flight object to another version of its resource, as that version's clients see it.
pub(crate) async fn to_other_version(
    state: &ServerState,
    own: &Resource,
    other: &Resource,
    object: Value,
) -> Result<Value, Status> {
    convert::from_stored(other, convert_one(state, own, other, object).await?)
}

/// The inverse of [`to_other_version`].
pub(crate) async fn from_other_version(
    state: &ServerState,
    other: &Resource,
    own: &Resource,
    object: Value,
) -> Result<Value, Status> {
    if converter(own).is_none() {
        return convert::to_stored(other, object);
    }
    convert::to_stored(own, convert_one(state, other, own, object).await?)
}

async fn convert_one(state: &ServerState, from: &Resource, to: &Resource, mut object: Value) -> Result<Value, Status> {
    if converter(from).is_none() || from.api_version == to.api_version {
        return Ok(object);
    }
    object["apiVersion"] = from.api_version.as_str().into();
    object["kind"] = from.kind.kind.as_ref().into();
    let object = to_json(&object)?;
    let converted = Box::pin(convert_all(state, from, vec![object], &to.api_version, |_, value| Ok(value))).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a converted object is missing"))
}

/// Converts in-flight objects to a version that may no longer be served.
pub(crate) async fn convert_to_version(
    state: &ServerState,
    resource: &Resource,
    objects: &[&Value],
    desired: &str,
) -> Result<Vec<Value>, Status> {
    let objects = objects.iter().copied().map(to_json).collect::<Result<_, _>>()?;
    Box::pin(convert_all(state, resource, objects, desired, |_, value| Ok(value))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn document(value: &Value) -> Bytes {
        to_json(value).unwrap()
    }

    #[test]
    fn webhook_may_change_only_labels_and_annotations_in_metadata() {
        let original = document(&json!({"metadata": {"name": "a", "uid": "u", "generation": 3, "labels": {"x": "1"}}}));
        let turned = |change: Value| {
            let mut object =
                json!({"apiVersion": "g/v2", "kind": "K", "metadata": {"name": "a", "uid": "u"}, "spec": 1});
            objects::patch::merge_patch(&mut object, change);
            restore_metadata(&original, &document(&object), ("g/v2", "K"))
        };
        let whole = turned(json!({"metadata": {"generation": 9, "annotations": {"y": "2"}}})).unwrap();
        let expected = json!({"name": "a", "uid": "u", "generation": 3, "annotations": {"y": "2"}});
        assert_eq!((&whole["metadata"], &whole["spec"]), (&expected, &json!(1)));
        for (change, expected) in [
            (json!({"metadata": {"name": "b"}}), "must have the same name: a != b"),
            (json!({"metadata": {"uid": null}}), "must have the same UID: u != "),
            (json!({"metadata": null}), "invalid metadata: expected an object"),
            (json!({"apiVersion": "g/v1"}), "invalid groupVersion (expected g/v2, received g/v1)"),
            (json!({"kind": "L"}), "invalid kind (expected K, received L)"),
        ] {
            assert_eq!(turned(change).unwrap_err(), expected);
        }
        for (field, value, expected) in [
            ("labels", json!({"x": 1}), "invalid metadata.labels in converted object: invalid type"),
            ("labels", json!({"x": "a b"}), "metadata.labels: Invalid value: \"a b\""),
            ("annotations", json!("none"), "invalid metadata.annotations in converted object: invalid type"),
        ] {
            // They replace the originals instead of being merged.
            let mut object = json!({"apiVersion": "g/v2", "kind": "K", "metadata": {"name": "a", "uid": "u"}});
            object["metadata"][field] = value;
            let error = restore_metadata(&original, &document(&object), ("g/v2", "K")).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn reserves_memory_for_webhook_request_and_response() {
        let reservation = crate::support::memory_budget::MemoryBudget::new().reserve("u").unwrap();
        let object = Bytes::from(format!("{{\"a\":\"{}\"}}", "x".repeat(1 << 20)));
        let reserved = reserve_for_conversion(&reservation, [&object, &object].into_iter()).unwrap();
        assert!(reserved > 2 * COPIES_PER_OBJECT * (1 << 20) + (1 << 20), "{reserved}");
        while reservation.grow(1 << 20).is_ok() {}
        assert!(reserve_for_conversion(&reservation, [&object].into_iter()).is_err());
    }

    #[test]
    fn batches_large_objects_by_size() {
        assert_eq!(batch_len([BATCH_BYTES / 2; 3].into_iter()), 2);
        assert_eq!(batch_len([BATCH_BYTES * 2].into_iter()), 1);
        assert_eq!(version_of(br#"{"apiVersion":"g/v1","kind":"K"}"#), Some("g/v1"));
    }
}
