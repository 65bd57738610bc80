//! Conversion webhooks: objects of a custom resource whose versions differ in more than their names.
//!
//! An object lies in the store in the version that was the storage version when it was written. Everything that is done with it
//! happens in the version of the request: [`shown`], [`selected`] and [`changes`] come right behind the reading, [`kept`] with the
//! writing, and nothing between them knows of other versions. Resources without such a webhook pass through untouched.
//! Many objects take one call, or a few where they are large. Of the metadata a webhook may change labels and annotations alone; so
//! whoever wants to see metadata gets them also when it fails ([`or_stored`]).
//! What lists and watches get are copies, which are held in the memory of their request until they are sent.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use objects::{
    field::{Errors, Path},
    status::Status,
    validation::labels,
};
use serde::Deserialize;
use serde_json::{
    Map, Value,
    value::{RawValue, to_raw_value},
};

use crate::{
    plain::{
        encoded::{self, metadata_mut},
        memory::{ALONE, Hold, of_json},
        negotiate::View,
    },
    state::{State, way},
    stored::{
        cache::{Change, Entry},
        convert,
        crd::converter::{TOGETHER, converter},
        registry::Resource,
        selection::Selection,
    },
};

/// In how many documents an object is while it is converted: by itself, in the question, in the answer, and by itself again.
const DOCUMENTS: usize = 4;

/// The version that a stored object says it is of.
fn version_of(stored: &[u8]) -> Option<&str> {
    let rest = stored.strip_prefix(b"{\"apiVersion\":\"")?;
    let end = rest.iter().position(|byte| *byte == b'"')?;
    std::str::from_utf8(&rest[..end]).ok()
}

/// Whether a stored object is not of the version that is stored today.
pub(crate) fn is_outdated(resource: &Resource, stored: &[u8]) -> bool {
    version_of(stored).is_some_and(|version| version != resource.storage_api_version)
}

/// What a stored object lacks to be of the resource's own version.
#[derive(PartialEq, Eq)]
enum Lack {
    /// It is of another one.
    Conversion,
    /// It is of this one, which is not stored today. What is converted has its defaults before that, and none are added later.
    Defaults,
}

fn lack(resource: &Resource, stored: &[u8]) -> Option<Lack> {
    converter(resource)?;
    let version = version_of(stored)?;
    if version != resource.api_version {
        return Some(Lack::Conversion);
    }
    (version != resource.storage_api_version).then_some(Lack::Defaults)
}

/// Converts objects of a resource to one of its versions, by one call. `each` makes of them what is wanted, one after the other, so
/// that there is one tree at a time.
async fn convert_all<T>(
    state: &State,
    resource: &Resource,
    objects: Vec<Box<RawValue>>,
    wanted: &str,
    each: impl Fn(usize, Value) -> Result<T, Status>,
) -> Result<Vec<T>, Status> {
    let Some(converter) = converter(resource) else { return Err(Status::internal("there is no conversion webhook")) };
    let kind = resource.kind.kind.as_ref();
    let from = objects.first().and_then(|object| version_of(object.get().as_bytes())).unwrap_or_default();
    let failed = |why: String| Status::internal(format!("conversion webhook for {from}, Kind={kind} failed: {why}"));
    let converted = converter.ask(|config| way::callout(state, config), &objects, wanted).await.map_err(failed)?;
    let whole = objects.iter().zip(&converted).enumerate().map(|(index, (original, converted))| {
        let whole = restored(original, converted, (wanted, kind));
        let mut whole = whole.map_err(|why| failed(format!("invalid converted object at index {index}: {why}")))?;
        if let Some(schema) = resource.custom.as_ref().and_then(|custom| custom.schema(wanted)) {
            objects::schema::prune(&mut whole, schema);
        }
        each(index, whole)
    });
    whole.collect()
}

/// How many objects of these lengths go out together: at least one.
fn portion(lengths: impl Iterator<Item = usize>) -> usize {
    let mut size = 0;
    let fitting = lengths.take_while(|length| {
        size += length;
        size <= TOGETHER
    });
    fitting.count().max(1)
}

/// What a webhook has made of an object, with all metadata that is not its own to change.
fn restored(original: &RawValue, converted: &RawValue, (version, kind): (&str, &str)) -> Result<Value, String> {
    #[derive(Deserialize)]
    struct Header {
        metadata: Map<String, Value>,
    }
    let original: Header = serde_json::from_str(original.get()).map_err(|error| error.to_string())?;
    let mut converted: Value = serde_json::from_str(converted.get()).map_err(|error| error.to_string())?;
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
                check_texts(name, value)?;
                whole.insert(name.to_owned(), value.clone());
            }
            None => drop(whole.remove(name)),
        }
    }
    *metadata_mut(&mut converted) = whole;
    Ok(converted)
}

/// Checks labels or annotations that a webhook has made: one object with others than texts would keep clients from reading any list
/// that it is in.
fn check_texts(name: &str, value: &Value) -> Result<(), String> {
    let texts = BTreeMap::<String, String>::deserialize(value);
    let texts = texts.map_err(|error| format!("invalid metadata.{name} in converted object: {error}"))?;
    let (mut errors, metadata) = (Errors::default(), Path::root("metadata"));
    let path = metadata.child(name);
    match name {
        "labels" => labels::labels(&mut errors, &path, Some(&texts)),
        _ => labels::annotations(&mut errors, &path, Some(&texts)),
    }
    let faults: Vec<String> = errors.as_slice().iter().map(ToString::to_string).collect();
    if faults.is_empty() { Ok(()) } else { Err(faults.join(", ")) }
}

fn raw(stored: &[u8]) -> Result<Box<RawValue>, Status> {
    serde_json::from_slice(stored).map_err(Status::internal)
}

/// A stored object as a webhook is asked about it: with the defaults of its version.
fn complete(resource: &Resource, stored: &Bytes) -> Result<Box<RawValue>, Status> {
    if resource.same_shape {
        return raw(stored);
    }
    let mut object = serde_json::from_slice(stored).map_err(Status::internal)?;
    convert::fit_to_own(resource, &mut object);
    to_raw_value(&object).map_err(Status::internal)
}

/// A stored object of an old version, with the defaults of that. With a `hold`, a copy is kept there.
fn completed(resource: &Resource, stored: &Bytes, hold: Option<&Arc<Hold>>) -> Result<Bytes, Status> {
    let room = hold.map(|hold| room_for_work(hold, std::iter::once(stored))).transpose()?;
    let mut object = serde_json::from_slice(stored).map_err(Status::internal)?;
    convert::fit_to_own(resource, &mut object);
    let copy = encoded::encode_over(stored, &object, &resource.api_version, &resource.kind.kind)?;
    if let (Some(hold), Some(room)) = (hold, room) {
        hold.shrink(room);
    }
    match hold {
        _ if copy == *stored => Ok(stored.clone()),
        Some(hold) => hold.keep(copy),
        None => Ok(copy),
    }
}

/// Takes memory for what is there while such objects are converted, and says how much: what goes to the webhook and comes back, and the
/// largest tree that is made of them.
fn room_for_work<'o>(hold: &Hold, objects: impl Iterator<Item = &'o Bytes>) -> Result<usize, Status> {
    let (mut documents, mut tree) = (0, 0);
    for object in objects {
        documents += object.len() * DOCUMENTS;
        tree = of_json(object).max(tree);
    }
    let room = documents + tree.min(ALONE);
    hold.grow(room).map(|()| room)
}

/// Stored objects in the resource's own version, in their stored form. With a `hold`, copies are kept there.
async fn own(
    state: &State,
    resource: &Resource,
    stored: &[&Bytes],
    hold: Option<&Arc<Hold>>,
) -> Result<Vec<Bytes>, Status> {
    let mut all: Vec<Bytes> = stored.iter().copied().cloned().collect();
    for stored in &mut all {
        if lack(resource, stored) == Some(Lack::Defaults) {
            *stored = completed(resource, stored, hold)?;
        }
    }
    let is_foreign = |place: &usize| lack(resource, &all[*place]) == Some(Lack::Conversion);
    let foreign: Vec<usize> = (0..all.len()).filter(is_foreign).collect();
    let mut rest = foreign.as_slice();
    // A list may be long: what has been converted is bytes again before the next objects are.
    while !rest.is_empty() {
        let (now, later) = rest.split_at(portion(rest.iter().map(|place| all[*place].len())));
        let objects: Vec<_> = now.iter().map(|place| complete(resource, &all[*place])).collect::<Result<_, _>>()?;
        let room = hold.map(|hold| room_for_work(hold, now.iter().map(|place| &all[*place]))).transpose()?;
        let copied = |index: usize, value: Value| {
            let copy = encoded::encode_over(&all[now[index]], &value, &resource.api_version, &resource.kind.kind)?;
            match hold {
                Some(hold) => hold.keep(copy),
                None => Ok(copy),
            }
        };
        let copies = convert_all(state, resource, objects, &resource.api_version, copied).await?;
        if let (Some(hold), Some(room)) = (hold, room) {
            hold.shrink(room);
        }
        now.iter().zip(copies).for_each(|(place, copy)| all[*place] = copy);
        rest = later;
    }
    Ok(all)
}

/// A stored object in the resource's own version.
pub(crate) async fn shown(state: &State, resource: &Resource, stored: &Bytes) -> Result<Bytes, Status> {
    if lack(resource, stored).is_none() {
        return Ok(stored.clone());
    }
    let converted = Box::pin(own(state, resource, &[stored], None)).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a converted object is missing"))
}

/// An object of the resource's own version, as it is to be stored.
pub(crate) async fn kept(state: &State, resource: &Resource, object: &Bytes) -> Result<Bytes, Status> {
    let wanted = &resource.storage_api_version;
    if resource.api_version == *wanted || converter(resource).is_none() {
        return Ok(object.clone());
    }
    let stored = |_: usize, value: Value| encoded::encode_over(object, &value, wanted, &resource.kind.kind);
    let converted = Box::pin(convert_all(state, resource, vec![raw(object)?], wanted, stored)).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a converted object is missing"))
}

/// As [`shown`], for somebody who deletes the object. Nobody is kept from that by a webhook that is gone: then others see the
/// version that is stored.
pub(crate) async fn to_delete(state: &State, resource: &Resource, stored: &Bytes) -> Bytes {
    shown(state, resource, stored).await.unwrap_or_else(|status| {
        tracing::warn!(%status, "an object is deleted in the version that it is stored in");
        stored.clone()
    })
}

/// A stored object that is marked for deletion, in the version in which it lies there: that takes no webhook.
pub(crate) fn marked(resource: &Resource, stored: &Bytes, marked: &Value) -> Result<Bytes, Status> {
    let kind = &resource.kind.kind;
    let Some(version) = version_of(stored).filter(|_| converter(resource).is_some()) else {
        return encoded::encode_over(stored, marked, &resource.storage_api_version, kind);
    };
    let mut object = encoded::decode(stored, 0)?;
    object["metadata"] = marked["metadata"].clone();
    encoded::encode_over(stored, &object, version, kind)
}

/// Cached objects in the resource's own version.
async fn entries(
    state: &State,
    resource: &Resource,
    entries: Vec<Arc<Entry>>,
    hold: Option<&Arc<Hold>>,
) -> Result<Vec<Arc<Entry>>, Status> {
    if entries.iter().all(|entry| lack(resource, &entry.value).is_none()) {
        return Ok(entries);
    }
    let stored: Vec<&Bytes> = entries.iter().map(|entry| &entry.value).collect();
    let converted = Box::pin(own(state, resource, &stored, hold)).await?;
    let same = |(entry, value): (&Arc<Entry>, Bytes)| Arc::new(entry.in_version(value, &resource.projector));
    Ok(entries.iter().zip(converted).map(same).collect())
}

/// Cached objects that may be selected, in the resource's own version: those that are. With a `hold`, copies are kept there.
pub(crate) async fn selected(
    state: &State,
    resource: &Resource,
    selection: &Selection,
    found: Vec<Arc<Entry>>,
    hold: Option<&Arc<Hold>>,
) -> Result<Vec<Arc<Entry>>, Status> {
    if !selection.is_late() {
        return entries(state, resource, found, hold).await;
    }
    let mut selected = Vec::new();
    let mut rest = found.as_slice();
    // Copies of what is not selected are gone before the next are made.
    while !rest.is_empty() {
        let (now, later) = rest.split_at(portion(rest.iter().map(|entry| entry.value.len())));
        let converted = entries(state, resource, now.to_vec(), hold).await?;
        selected.extend(converted.into_iter().filter(|entry| selection.matches(entry)));
        rest = later;
    }
    Ok(selected)
}

/// As [`selected`], for a client who may want to see the metadata alone.
pub(crate) async fn viewed(
    state: &State,
    resource: &Resource,
    selection: &Selection,
    found: Vec<Arc<Entry>>,
    hold: Option<&Arc<Hold>>,
    view: View,
) -> Result<Vec<Arc<Entry>>, Status> {
    if converter(resource).is_none() || selection.is_late() || !is_of_metadata(view) {
        return selected(state, resource, selection, found, hold).await;
    }
    let stored = found.clone();
    selected(state, resource, selection, found, hold).await.or_else(|failure| or_stored(view, stored, failure))
}

fn is_of_metadata(view: View) -> bool {
    matches!(view, View::PartialMetadata | View::PartialMetadataList)
}

/// What is shown where a webhook fails: to who wants to see the metadata alone, what is `stored`. By these objects are cleared away with
/// their namespaces and owners, often after the webhook.
///
/// # Errors
/// The failure, for all others.
pub(crate) fn or_stored<T>(view: View, stored: T, failure: Status) -> Result<T, Status> {
    if !is_of_metadata(view) || failure.code() != 500 {
        return Err(failure);
    }
    tracing::warn!(%failure, "metadata are shown as they are stored");
    Ok(stored)
}

/// Changes in the resource's own version.
pub(crate) async fn changes(state: &State, resource: &Resource, changes: Vec<Change>) -> Result<Vec<Change>, Status> {
    let all = || changes.iter().flat_map(|change| change.before.iter().chain(&change.after));
    if all().all(|entry| lack(resource, &entry.value).is_none()) {
        return Ok(changes);
    }
    let mut converted = entries(state, resource, all().cloned().collect(), None).await?.into_iter();
    let mut next = |entry: &Option<Arc<Entry>>| entry.as_ref().and_then(|_| converted.next());
    let same = |change: &Change| {
        let before = next(&change.before);
        Change { revision: change.revision, before, after: next(&change.after) }
    };
    Ok(changes.iter().map(same).collect())
}

/// An object under work in another version of its resource, as clients of that one see it.
pub(crate) async fn between(state: &State, own: &Resource, other: &Resource, object: Value) -> Result<Value, Status> {
    convert::from_stored(other, turned(state, own, other, object).await?)
}

/// The way back from [`between`].
pub(crate) async fn back(state: &State, other: &Resource, own: &Resource, object: Value) -> Result<Value, Status> {
    if converter(own).is_none() {
        return convert::to_stored(other, object);
    }
    convert::to_stored(own, turned(state, other, own, object).await?)
}

async fn turned(state: &State, from: &Resource, to: &Resource, mut object: Value) -> Result<Value, Status> {
    if converter(from).is_none() || from.api_version == to.api_version {
        return Ok(object);
    }
    object["apiVersion"] = from.api_version.as_str().into();
    object["kind"] = from.kind.kind.as_ref().into();
    let object = to_raw_value(&object).map_err(Status::internal)?;
    let converted = Box::pin(convert_all(state, from, vec![object], &to.api_version, |_, value| Ok(value))).await?;
    converted.into_iter().next().ok_or_else(|| Status::internal("a converted object is missing"))
}

/// Objects under work in a version of their resource that may not be served any more.
pub(crate) async fn all_in(
    state: &State,
    resource: &Resource,
    objects: &[&Value],
    wanted: &str,
) -> Result<Vec<Value>, Status> {
    let written = objects.iter().map(|object| to_raw_value(object).map_err(Status::internal));
    let objects: Vec<_> = written.collect::<Result<_, _>>()?;
    Box::pin(convert_all(state, resource, objects, wanted, |_, value| Ok(value))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn document(value: &Value) -> Box<RawValue> {
        to_raw_value(value).unwrap()
    }

    #[test]
    fn of_the_metadata_only_labels_and_annotations_are_a_webhooks_to_change() {
        let original = document(&json!({"metadata": {"name": "a", "uid": "u", "generation": 3, "labels": {"x": "1"}}}));
        let turned = |change: Value| {
            let mut object =
                json!({"apiVersion": "g/v2", "kind": "K", "metadata": {"name": "a", "uid": "u"}, "spec": 1});
            objects::patch::merge_patch(&mut object, change);
            restored(&original, &document(&object), ("g/v2", "K"))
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
            // Instead of what there was, and not merged with it.
            let mut object = json!({"apiVersion": "g/v2", "kind": "K", "metadata": {"name": "a", "uid": "u"}});
            object["metadata"][field] = value;
            let error = restored(&original, &document(&object), ("g/v2", "K")).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn what_goes_to_a_webhook_and_back_is_held_too() {
        let hold = crate::plain::memory::Memory::new().hold("u").unwrap();
        let object = Bytes::from(format!("{{\"a\":\"{}\"}}", "x".repeat(1 << 20)));
        let room = room_for_work(&hold, [&object, &object].into_iter()).unwrap();
        assert!(room > 2 * DOCUMENTS * (1 << 20) + (1 << 20), "{room}");
        while hold.grow(1 << 20).is_ok() {}
        assert!(room_for_work(&hold, [&object].into_iter()).is_err());
    }

    #[test]
    fn large_objects_go_out_a_few_at_a_time() {
        assert_eq!(portion([TOGETHER / 2; 3].into_iter()), 2);
        assert_eq!(portion([TOGETHER * 2].into_iter()), 1);
        assert_eq!(version_of(br#"{"apiVersion":"g/v1","kind":"K"}"#), Some("g/v1"));
    }
}
