//! Tracks field ownership in `managedFields`, for server-side apply. Every write passes through here once.

use jiff::Timestamp;
use objects::{
    apply::{Writer, apply, former_version, rename_applied, without_applied},
    status::Status,
    strategy::Draft,
};
use serde_json::Value;

use crate::{
    persistence::{convert, crd::converter, registry::Resource},
    state::{ServerState, conversion, request_scope::WriteOptions},
    support::encoded::{meta_str, metadata_mut},
    verbs::placeholders,
};

/// The fields that an endpoint resets to their stored values, and which therefore cannot be owned through it.
fn resets(resource: &Resource, subresource: &str) -> &'static [&'static str] {
    match subresource {
        "" if resource.kind.subresource("status").is_some() => &["status"],
        "status" if resource.strategy.facts().status_is_apart => &["metadata", "spec"],
        "status" if resource.is("apps", "deployments") => &["spec", "metadata.labels"],
        "status" if resource.is("", "pods") => &["spec", "metadata.deletionTimestamp", "metadata.ownerReferences"],
        "status" => &["spec"],
        "approval" => &["spec", "status.certificate"],
        "finalize" => &["status"],
        _ => &[],
    }
}

fn writer<'w>(resource: &Resource, manager: &'w str, subresource: &'w str) -> Writer<'w> {
    Writer { manager, subresource, now: Timestamp::now(), resets: resets(resource, subresource) }
}

/// Records the creator as the manager of all fields, before the server adds its own.
pub(crate) fn record_create(resource: &Resource, draft: &mut Draft, manager: &str) -> Result<(), Status> {
    if is_applied(draft.view()?, manager) {
        return Ok(());
    }
    draft.track(None, &resource.schema, &writer(resource, manager, ""))
}

/// Whether server-side apply created this object and has already recorded the manager.
fn is_applied(object: &Value, manager: &str) -> bool {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries.into_iter().any(|entry| entry["operation"] == "Apply" && entry["manager"] == manager)
}

/// Records the manager of the changed fields, before the server adds its own.
pub(crate) fn record_update(
    resource: &Resource,
    draft: &mut Draft,
    old: &Value,
    manager: &str,
    subresource: &str,
) -> Result<(), Status> {
    draft.track(Some(old), &resource.schema, &writer(resource, manager, subresource))
}

/// Preserves a reset of `managedFields`. An empty list would be lost in typed decoding, so it becomes one empty entry,
/// which means the same.
pub(crate) fn preserve_reset(object: &mut Value) {
    if let Some(Value::Array(managers)) =
        object.get_mut("metadata").and_then(|metadata| metadata.get_mut("managedFields"))
        && managers.is_empty()
    {
        managers.push(Value::Object(serde_json::Map::new()));
    }
}

/// The object that server-side apply creates if none exists.
pub(crate) fn apply_new(
    resource: &Resource,
    applied: &Value,
    name: &str,
    options: &WriteOptions,
) -> Result<Value, Status> {
    let mut applied = applied.clone();
    let given = meta_str(&applied, "name");
    if !given.is_empty() && given != name {
        return Err(Status::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        )));
    }
    let uid = meta_str(&applied, "uid");
    if !uid.is_empty() {
        let why = format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
        return Err(Status::conflict(resource.qualified(), name, &why));
    }
    metadata_mut(&mut applied).insert("name".into(), name.into());
    let writer = writer(resource, &options.field_manager, "");
    let object = apply(None, applied, &resource.schema, &writer, options.force)?;
    convert::to_stored(resource, object)
}

/// The result of server-side apply on an existing object.
pub(crate) fn apply_to(
    resource: &Resource,
    old: &Value,
    applied: &Value,
    options: &WriteOptions,
    subresource: &str,
) -> Result<Value, Status> {
    let live = convert::from_stored(resource, old.clone())?;
    let writer = writer(resource, &options.field_manager, subresource);
    let force = options.force || placeholders::is_placeholder(resource, &live);
    let object = apply(Some(&live), applied.clone(), &resource.schema, &writer, force)?;
    convert::to_stored(resource, object)
}

/// Translates the manager's fields if it last applied in another version of a resource with a conversion webhook.
/// Returns the object with `managedFields` in this version's names, or `None` if nothing needs translating.
pub(crate) async fn convert_managed_fields(
    state: &ServerState,
    resource: &Resource,
    old: &Value,
    (manager, subresource): (&str, &str),
) -> Result<Option<Value>, Status> {
    if !converter::is_needed(resource) {
        return Ok(None);
    }
    Box::pin(translate_fields(state, resource, old, &writer(resource, manager, subresource))).await
}

async fn translate_fields(
    state: &ServerState,
    resource: &Resource,
    old: &Value,
    writer: &Writer<'_>,
) -> Result<Option<Value>, Status> {
    let own = resource.api_version.as_str();
    let Some(former) = former_version(old, writer, own) else { return Ok(None) };
    // The fields of a removed version are unknown.
    let Some(schema) = resource.custom.as_ref().and_then(|custom| custom.schema(&former)) else { return Ok(None) };
    let live = convert::from_stored(resource, old.clone())?;
    let there = conversion::convert_to_version(state, resource, &[&live], &former).await?;
    drop(live);
    let Some(mut there) = there.into_iter().next() else { return Ok(None) };
    let Some(mut rest) = without_applied(&there, schema, writer, own) else { return Ok(None) };
    // The comparison does not need `managedFields`, which can be most of the object.
    for metadata in [&mut there, &mut rest].into_iter().filter_map(|object| object.get_mut("metadata")?.as_object_mut())
    {
        metadata.remove("managedFields");
    }
    let mut here = conversion::convert_to_version(state, resource, &[&there, &rest], own).await?.into_iter();
    drop((there, rest));
    let (Some(whole), Some(rest)) = (here.next(), here.next()) else { return Ok(None) };
    let mut renamed = old.clone();
    rename_applied(&mut renamed, (whole, rest), &resource.schema, writer);
    Ok(Some(renamed))
}

/// Whether the new object differs from the old one only in the timestamps of `managedFields`.
pub(crate) fn only_times_differ(new: &Value, old: &Value) -> bool {
    is_same_with(new, old, |new, old| new == old)
}

/// Whether two Nodes differ only in the timestamps of `managedFields` and the `lastHeartbeatTime` of their conditions.
pub(crate) fn only_heartbeats_differ(new: &Value, old: &Value) -> bool {
    is_same_with(new, old, |new, old| {
        let (Some(conditions), Some(before)) = (new["conditions"].as_array(), old["conditions"].as_array()) else {
            return new == old;
        };
        conditions.len() == before.len()
            && conditions.iter().zip(before).all(|(new, old)| is_same_except("lastHeartbeatTime", new, old))
            && is_same_except("conditions", new, old)
    })
}

/// Whether two values are equal apart from one member.
fn is_same_except(skipped: &str, new: &Value, old: &Value) -> bool {
    let (Some(new_members), Some(old_members)) = (new.as_object(), old.as_object()) else { return new == old };
    let is_compared = |(name, _): &(&String, &Value)| name.as_str() != skipped;
    new_members.iter().filter(is_compared).eq(old_members.iter().filter(is_compared))
}

/// Compares two objects without the timestamps of `managedFields`, and their status with `same_status`.
fn is_same_with(new: &Value, old: &Value, same_status: fn(&Value, &Value) -> bool) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return false };
    let header = |name: &str| matches!(name, "apiVersion" | "kind");
    let same = |name: &String, value: &Value| match name.as_str() {
        "metadata" => same_metadata(value, old.get("metadata").unwrap_or(&Value::Null)),
        "status" => old.get(name).is_some_and(|old| same_status(value, old)),
        _ => old.get(name) == Some(value),
    };
    let count = |map: &serde_json::Map<String, Value>| map.keys().filter(|name| !header(name)).count();
    // In reverse order the status comes first, and it is what changes most often.
    count(new) == count(old)
        && new.iter().rev().filter(|(name, _)| !header(name)).all(|(name, value)| same(name, value))
}

fn same_metadata(new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return false };
    let skipped = |name: &str| matches!(name, "resourceVersion" | "managedFields");
    let count = |map: &serde_json::Map<String, Value>| map.keys().filter(|name| !skipped(name)).count();
    count(new) == count(old)
        && new.iter().filter(|(name, _)| !skipped(name)).all(|(name, value)| old.get(name) == Some(value))
        && same_managers(new.get("managedFields"), old.get("managedFields"))
}

fn same_managers(new: Option<&Value>, old: Option<&Value>) -> bool {
    fn list(value: Option<&Value>) -> &[Value] {
        value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
    }
    let (new, old) = (list(new), list(old));
    new.len() == old.len()
        && new.iter().zip(old).all(|(new, old)| {
            ["manager", "operation", "apiVersion", "subresource", "fieldsV1"]
                .iter()
                .all(|key| new.get(*key) == old.get(*key))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn apply_with_uid_does_not_recreate_a_deleted_object() {
        let maps = crate::persistence::registry::Registry::built_in().load().find("v1", "configmaps").cloned().unwrap();
        let applied = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "uid": "1-2"}});
        let refused = apply_new(&maps, &applied, "a", &WriteOptions::default()).unwrap_err();
        assert_eq!((refused.code(), refused.reason()), (409, objects::status::Reason::Conflict));
        assert!(refused.message().contains("uid mismatch: the provided object specified uid 1-2"), "{refused:?}");
    }

    #[test]
    fn timestamp_only_change_is_a_no_op() {
        let old = json!({"kind": "K", "metadata": {"name": "a", "resourceVersion": "1",
            "managedFields": [{"manager": "m", "time": "x", "fieldsV1": {}}]}, "spec": {"a": 1}});
        let mut new = old.clone();
        new["metadata"]["managedFields"][0]["time"] = "y".into();
        new["metadata"].as_object_mut().unwrap().remove("resourceVersion");
        assert!(only_times_differ(&new, &old));
        new["spec"]["a"] = 2.into();
        assert!(!only_times_differ(&new, &old));
    }
}
