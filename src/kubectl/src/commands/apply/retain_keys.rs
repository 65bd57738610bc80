//! `$retainKeys` support for mutually exclusive fields, such as a volume's source or a Deployment's strategy. No field
//! manager owns a server default, so server-side apply keeps it next to the new field, and validation rejects the
//! combination. Like client-side apply, this module lists the keys to keep in a strategic merge patch.

use objects::kinds;
use objects::schema::{self, Schema};
use serde_json::{Map, Value, json};

use super::{CLIENT_SIDE_MANAGER, send};
use crate::cli::dry_run::DryRun;
use crate::error::Result;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, STRATEGIC, with_query};

/// Applies a manifest. If it fails validation, removes the replaced fields with a strategic merge patch and retries.
pub(crate) async fn applied(
    session: &Session,
    target: &Target,
    object: &Value,
    before: Option<&Value>,
    force: bool,
    dry: DryRun,
) -> Result<(u16, Value)> {
    let refused = match send(session, target, object, force, dry.query()).await {
        Err(error) if error.has_code(422) && !session.args.on("server-side") => error,
        sent => return sent,
    };
    let Some(patch) = before.and_then(|before| merge(object, before)) else { return Err(refused) };
    // With this field manager, the next apply takes over the fields set here.
    let path = with_query(&session.path(target), &[("fieldManager", CLIENT_SIDE_MANAGER), ("dryRun", dry.query())]);
    match session.api.json(ApiRequest::patch(path, STRATEGIC, &patch)).await {
        Ok(merged) if dry == DryRun::Server => Ok((200, merged)),
        Ok(_) => send(session, target, object, force, dry.query()).await,
        Err(_) => Err(refused),
    }
}

/// The manifest as a strategic merge patch, or `None` if it replaces no such field.
fn merge(object: &Value, before: &Value) -> Option<Value> {
    let word = |field: &str| object[field].as_str().unwrap_or_default();
    let schema = kinds::find_object(word("apiVersion"), word("kind")).and_then(schema::of)?;
    let mut patch = object.clone();
    add_retain_keys(&mut patch, before, schema, false).then_some(patch)
}

/// Adds `$retainKeys` to each changed field that needs it, and returns whether there was one. `retains` is whether this
/// field has the `retainKeys` strategy.
fn add_retain_keys(new: &mut Value, live: &Value, schema: &Schema, retains: bool) -> bool {
    let mut found = false;
    match new {
        Value::Object(fields) => {
            for (name, value) in fields.iter_mut() {
                let Some(schema) = schema.field(name) else { continue };
                found |= add_retain_keys(value, &live[name.as_str()], schema, schema.patch_strategy().retain_keys);
            }
            found |= retains && retain(fields, live);
        }
        Value::Array(items) => {
            let (Some(key), Some(schema)) = (schema.merge_key(), schema.items()) else { return false };
            for item in items {
                let known = live.as_array().into_iter().flatten().find(|known| known[key] == item[key]);
                found |= known.is_some_and(|known| add_retain_keys(item, known, schema, retains));
            }
        }
        _ => {}
    }
    found
}

fn retain(fields: &mut Map<String, Value>, live: &Value) -> bool {
    let Some(known) = live.as_object() else { return false };
    let is_set = |name: &String| fields.get(name).is_some_and(|value| !value.is_null());
    let changes = fields.iter().any(|(name, value)| known.get(name) != Some(value));
    if !changes || known.keys().all(is_set) {
        return false;
    }
    let names: Vec<&String> = fields.iter().filter(|(_, value)| !value.is_null()).map(|(name, _)| name).collect();
    let names = json!(names);
    fields.insert("$retainKeys".to_owned(), names);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_the_replaced_union_member() {
        let deployment = |strategy: Value, volume: Value| {
            let template = json!({"spec": {"volumes": [volume]}});
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"strategy": strategy, "template": template}})
        };
        let rolling = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}});
        let live = deployment(rolling, json!({"name": "v", "emptyDir": {}}));
        let new = deployment(json!({"type": "Recreate"}), json!({"name": "v", "hostPath": {"path": "/x"}}));
        let patch = merge(&new, &live).unwrap();
        assert_eq!(patch["spec"]["strategy"]["$retainKeys"], json!(["type"]));
        let volume = &patch["spec"]["template"]["spec"]["volumes"][0];
        assert_eq!(volume["$retainKeys"], json!(["hostPath", "name"]));
        let same = deployment(json!({"type": "RollingUpdate"}), json!({"name": "v"}));
        assert!(merge(&same, &live).is_none(), "what the server has filled in stays");
    }
}
