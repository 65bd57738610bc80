//! Client-side apply: creates the object, or sends a three-way patch.

use objects::{kinds, schema};
use serde_json::Value;

use super::{CLIENT_SIDE_MANAGER, LAST_APPLIED, MANAGER, server_side, three_way, without_last_applied};
use crate::cli::dry_run::DryRun;
use crate::commands::delete;
use crate::error::{Result, local_error};
use crate::printers::output::without_managed_fields;
use crate::resource::manifests;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, MERGE, STRATEGIC, with_query};

/// How often a patch is computed again after HTTP 409.
const MAX_RETRIES: usize = 5;

/// Applies `object`, which has the last-applied annotation unless it is too large. Returns the word to print and the
/// resulting object.
pub(super) async fn apply(
    session: &Session,
    target: &Target,
    object: &Value,
    live: Option<&Value>,
    dry: DryRun,
) -> Result<(&'static str, Value)> {
    let outcome = match live {
        _ if needs_server_side(object, live) => {
            let after = apply_server_side(session, target, object, live, dry).await;
            after.map(|after| match live {
                None => ("created", after),
                Some(live) if super::same(live, &after) => ("unchanged", after),
                Some(_) => ("configured", after),
            })
        }
        None => create(session, target, object, dry).await.map(|after| ("created", after)),
        Some(live) => update(session, target, object, live.clone(), dry).await,
    };
    let force = dry == DryRun::Off && session.args.on("force");
    match (outcome, live) {
        (Err(error), Some(live)) if force && (error.has_code(409) || error.has_code(422)) => {
            Ok(("configured", recreate(session, target, object, live).await?))
        }
        (outcome, _) => outcome,
    }
}

/// Server-side apply that overwrites conflicts. It keeps a server default next to a field that excludes it, such as
/// `rollingUpdate` next to the Recreate strategy. After HTTP 422, a patch with `$retainKeys` removes the default.
async fn apply_server_side(
    session: &Session,
    target: &Target,
    object: &Value,
    live: Option<&Value>,
    dry: DryRun,
) -> Result<Value> {
    match (server_side(session, target, object, live, true, dry).await, live) {
        (Err(error), Some(live)) if error.has_code(422) && last_applied(live).is_none() => {
            let (_, patched) = update(session, target, object, live.clone(), dry).await?;
            if dry == DryRun::Server {
                return Ok(patched);
            }
            server_side(session, target, object, None, true, dry).await
        }
        (outcome, _) => outcome,
    }
}

fn last_applied(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][LAST_APPLIED].as_str()
}

/// Whether only `managedFields` can record the applied fields: the manifest is too large for the annotation, or the
/// live object was applied server-side without it. A three-way patch would then keep removed fields.
fn needs_server_side(object: &Value, live: Option<&Value>) -> bool {
    let is_applied =
        |entry: &Value| entry["manager"] == MANAGER && entry["operation"] == "Apply" && entry["subresource"].is_null();
    last_applied(object).is_none()
        || live.is_some_and(|live| {
            last_applied(live).is_none()
                && live["metadata"]["managedFields"].as_array().into_iter().flatten().any(is_applied)
        })
}

/// Prints upstream's warning if a three-way patch cannot know which fields to delete.
pub(super) fn warn_if_not_applied(target: &Target, object: &Value, live: &Value) {
    if last_applied(live).is_none() && !needs_server_side(object, Some(live)) {
        eprintln!(
            "Warning: resource {}/{} is missing the {LAST_APPLIED} annotation which is required by kubectl apply. \
             kubectl apply should only be used on resources created declaratively by either kubectl create \
             --save-config or kubectl apply. The missing annotation will be patched automatically.",
            target.resource.plural, target.name
        );
    }
}

fn with_options(session: &Session, path: &str, dry: DryRun) -> String {
    let query = [
        ("fieldManager", session.field_manager(CLIENT_SIDE_MANAGER)),
        ("fieldValidation", manifests::validation(&session.args)),
        ("dryRun", dry.query()),
    ];
    with_query(path, &query)
}

async fn create(session: &Session, target: &Target, object: &Value, dry: DryRun) -> Result<Value> {
    let mut object = object.clone();
    remove_nulls(&mut object);
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        // A manifest saved with `get -o yaml` has the identity of an earlier object.
        meta.remove("resourceVersion");
        meta.remove("uid");
    }
    let path = with_options(session, &target.resource.path(Some(&target.namespace)), dry);
    session.api.json(ApiRequest::post(path, &object)).await
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

async fn update(
    session: &Session,
    target: &Target,
    object: &Value,
    mut live: Value,
    dry: DryRun,
) -> Result<(&'static str, Value)> {
    let path = with_options(session, &target.path(), dry);
    let mut retries = 0;
    loop {
        let Some((content_type, patch)) = patch(object, &live, session.args.on_or("overwrite", true))? else {
            return Ok(("unchanged", live));
        };
        match session.api.json(ApiRequest::patch(path.clone(), content_type, &patch)).await {
            Err(error) if error.has_code(409) && retries < MAX_RETRIES => retries += 1,
            sent => return Ok(("configured", sent?)),
        }
        live = session.api.json(ApiRequest::get(target.path())).await?;
    }
}

/// The content type and the patch, or `None` if there is nothing to change.
fn patch(object: &Value, live: &Value, overwrite: bool) -> Result<Option<(&'static str, Value)>> {
    let last: Value = match last_applied(live).filter(|text| !text.is_empty()) {
        Some(text) => serde_json::from_str(text)
            .map_err(|error| local_error(format!("the {LAST_APPLIED} annotation is not valid JSON: {error}")))?,
        None => Value::Null,
    };
    let new = object.as_object().ok_or_else(|| local_error("the manifest is not an object"))?;
    let text = |field: &str| object[field].as_str().unwrap_or_default();
    let schema = kinds::find_object(text("apiVersion"), text("kind")).and_then(schema::of);
    let (content_type, patch) = match schema {
        Some(_) => (STRATEGIC, three_way::strategic(&last, new, live, schema, false)),
        None => (MERGE, three_way::merge(&last, new, live)),
    };
    if patch.is_empty() {
        return Ok(None);
    }
    let patch = Value::Object(patch);
    // Like upstream, `--overwrite=false` does not affect custom resources.
    if !overwrite
        && schema.is_some()
        && let Some(field) = three_way::conflict(&without_last_applied(patch.clone()), &last, live, schema)
    {
        return Err(local_error(format!(
            "conflict: {field} has changed since the last apply; remove --overwrite=false to overwrite it"
        )));
    }
    Ok(Some((content_type, patch)))
}

/// `--force`: deletes and recreates an object that cannot be updated. Restores the old object if the server rejects the
/// new one.
async fn recreate(session: &Session, target: &Target, object: &Value, live: &Value) -> Result<Value> {
    session.api.json(ApiRequest::delete(target.path(), &delete::options(&session.args)?)).await?;
    delete::wait_for_deletion(session, target, live["metadata"]["uid"].as_str().unwrap_or_default()).await?;
    let created = create(session, target, object, DryRun::Off).await;
    if created.is_err()
        && let Err(error) = create(session, target, &without_managed_fields(live.clone()), DryRun::Off).await
    {
        eprintln!("error: {} was deleted and could not be restored: {}", target.display_name(), error.message());
    }
    created
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_without_room_for_the_annotation_use_server_side_apply() {
        let annotated = json!({"metadata": {"annotations": {LAST_APPLIED: "{}"}}});
        let live =
            |operation: &str| json!({"metadata": {"managedFields": [{"manager": MANAGER, "operation": operation}]}});
        assert!(needs_server_side(&json!({"metadata": {}}), None));
        assert!(needs_server_side(&annotated, Some(&live("Apply"))));
        assert!(!needs_server_side(&annotated, Some(&live("Update"))));
        assert!(!needs_server_side(&annotated, Some(&annotated)));
    }
}
