//! Server-side apply (KEP-555): field ownership, merging of applied configurations, and conflicts.
//!
//! Ownership is stored in `metadata.managedFields` as one [`FieldSet`] per manager. [`apply`] serves apply PATCH
//! requests; [`track`] updates ownership on every other write. The caller passes the time.

mod lazy_fields;
mod managers;
mod paths;
#[cfg(test)]
mod reference;
mod upgrade;
mod version_conversion;
mod walk;

pub use paths::FieldSet;
pub use version_conversion::{former_version, rename_applied, without_applied};

use crate::schema::Schema;
use crate::status::{Cause, Status};
use jiff::Timestamp;
use managers::{Managers, Operation};
use serde_json::Value;

/// The field manager that makes a request.
#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    /// `fieldManager` of the request, or the first part of its user agent.
    pub manager: &'a str,
    /// Empty for the object itself.
    pub subresource: &'a str,
    pub now: Timestamp,
    /// Dotted paths that this endpoint resets, such as `status`. No manager can own them through this endpoint.
    pub resets: &'a [&'a str],
}

/// Fields that the server sets. No manager owns them.
const SERVER_FIELDS: &[&str] = &[
    "apiVersion",
    "kind",
    "metadata.name",
    "metadata.namespace",
    "metadata.creationTimestamp",
    "metadata.selfLink",
    "metadata.uid",
    "metadata.generation",
    "metadata.managedFields",
    "metadata.resourceVersion",
];

/// Merges `config` into `live` (`None` on create), removes the fields that this manager applied before but now omits,
/// and records ownership. Without `force`, changing a field that another manager owns is a conflict (409). The result
/// still has to be defaulted and validated.
pub fn apply(
    live: Option<&Value>,
    mut config: Value,
    schema: &Schema,
    writer: &Writer<'_>,
    force: bool,
) -> Result<Value, Status> {
    if config.pointer("/metadata/managedFields").is_some_and(|fields| !is_blank(fields)) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    walk::strip_nulls(&mut config, schema);
    let api_version = api_version(&config);
    let nothing = Value::Object(serde_json::Map::new());
    let live = live.unwrap_or(&nothing);
    let mut managers = Managers::from_object(live);
    if managers.is_empty() && live.as_object().is_some_and(|members| !members.is_empty()) {
        managers.adopt(owned(walk::field_set(live, schema).map_err(keyless)?, &[]), &api_version, writer);
    }
    let applied = owned(walk::field_set(&config, schema).map_err(keyless)?, writer.resets);
    let note = upgrade::updated_last_applied(live, &config, writer);
    let mut merged = walk::merge(live, config, schema).map_err(keyless)?;
    let former = managers.replace_applied(writer, &api_version, applied);
    if let Some(former) = former {
        let mut kept = managers.union();
        // Keep the metadata even if none of its fields is owned: it holds the name and `managedFields`.
        kept.child("f:metadata").member = true;
        walk::prune(&mut merged, &former, &kept, schema);
    }
    let change = walk::compare(live, &merged, schema);
    // Fields that the endpoint resets do not change, even if the configuration sets them.
    let changed = owned(change.added.union(&change.modified), writer.resets);
    if !force {
        let conflicts =
            managers.conflicts(writer, &changed, &upgrade::unchanged_client_side_fields(live, schema, writer));
        if !conflicts.is_empty() {
            return Err(conflict(&conflicts));
        }
    }
    managers.take_over(writer, Operation::Apply, &changed);
    managers.forget_removed(&owned(change.removed, writer.resets));
    managers.store(&mut merged);
    if let Some(note) = note {
        upgrade::write(&mut merged, note);
    }
    Ok(merged)
}

/// Merges `config` into `live` without changing ownership, for mutating admission policies.
///
/// # Errors
/// If `config` sets an atomic value, or a list item lacks its key.
pub fn overlay(live: &Value, mut config: Value, schema: &Schema) -> Result<Value, String> {
    walk::strip_nulls(&mut config, schema);
    let mut atoms = Vec::new();
    walk::collect_atomic_paths(&config, schema, "", &mut atoms);
    if !atoms.is_empty() {
        let atoms = atoms.join(", ");
        return Err(format!("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {atoms}"));
    }
    walk::merge(live, config, schema).map_err(|error| format!("failed to merge patch: {error}"))
}

/// Records ownership in `new` for a write that is not an apply. `old` is `None` on create. `new` is the object as
/// submitted: fields that the server adds later are unowned, so no later apply prunes them.
pub fn track(old: Option<&Value>, new: &mut Value, schema: &Schema, writer: &Writer<'_>) {
    let nothing = Value::Object(serde_json::Map::new());
    let old_value = old.unwrap_or(&nothing);
    let submitted = managers::take(new);
    let stored = managers::entries_of(old_value);
    let from_stored = || Managers::from_entries(stored.cloned());
    let mut managers = if submitted.as_ref() == stored {
        Managers::from_entries(submitted)
    } else if !writer.subresource.is_empty() {
        // A write to a subresource cannot set `managedFields`.
        from_stored()
    } else if submitted.as_ref().is_some_and(is_reset) {
        Managers::default()
    } else {
        let managers = Managers::from_entries(submitted);
        if managers.is_empty() { from_stored() } else { managers }
    };
    // Tracking was reset by a client and stays off until the next apply.
    if managers.is_empty() && old.is_some() {
        return;
    }
    let change = walk::compare_except(old_value, new, schema, writer.resets);
    let mut changed = change.added;
    changed.absorb(change.modified);
    let changed = owned(changed, writer.resets);
    let removed = owned(change.removed, writer.resets);
    if !changed.is_empty() || !removed.is_empty() {
        let api_version = api_version(new);
        managers.take_over(writer, Operation::Update, &changed);
        managers.forget_removed(&removed);
        managers.extend_updated(writer, &api_version, changed);
    }
    managers.store(new);
}

fn api_version(object: &Value) -> String {
    object.get("apiVersion").and_then(Value::as_str).unwrap_or_default().to_owned()
}

fn is_blank(fields: &Value) -> bool {
    fields.is_null() || fields.as_array().is_some_and(Vec::is_empty)
}

/// `[]` or `[{}]` resets all ownership. Clients that are unaware of `managedFields` omit the field.
fn is_reset(fields: &Value) -> bool {
    fields.as_array().is_some_and(|entries| match entries.as_slice() {
        [] => true,
        [one] => one.as_object().is_some_and(serde_json::Map::is_empty),
        _ => false,
    })
}

fn owned(mut fields: FieldSet, resets: &[&str]) -> FieldSet {
    for path in SERVER_FIELDS.iter().chain(resets) {
        fields.remove_path(path);
    }
    // An empty `metadata` node would otherwise claim the metadata object itself.
    fields.drop_claim("metadata");
    fields
}

fn keyless(error: walk::KeyError) -> Status {
    Status::bad_request(error.to_string())
}

/// Lists conflicts until their text has this many bytes. Each repeats its manager and its path, which can be long.
const MAX_CONFLICT_BYTES: usize = 256 << 10;

fn conflict(conflicts: &[(managers::Owner, FieldSet)]) -> Status {
    let (mut causes, mut lines, mut count, mut bytes) = (Vec::new(), Vec::new(), 0, 0);
    for (owner, fields) in conflicts {
        let message = format!("conflict with {owner}");
        if bytes < MAX_CONFLICT_BYTES {
            lines.push(format!("conflicts with {owner}:"));
        }
        fields.visit_paths(&mut String::new(), &mut |path| {
            count += 1;
            if bytes < MAX_CONFLICT_BYTES {
                bytes += message.len() + path.len();
                lines.push(format!("- {path}"));
                let reason = "FieldManagerConflict".to_owned();
                causes.push(Cause { reason, message: message.clone(), field: path.to_owned() });
            }
        });
    }
    if count > causes.len() {
        lines.push(format!("and {} more", count - causes.len()));
    }
    let message = match causes.as_slice() {
        [Cause { message, field, .. }] if count == 1 => format!("Apply failed with 1 conflict: {message}: {field}"),
        _ => format!("Apply failed with {count} conflicts: {}", lines.join("\n")),
    };
    Status::apply_conflict(causes, message)
}

/// Ownership over applies and updates, on real schemas.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::definition;
    use serde_json::json;

    fn schema() -> &'static Schema {
        definition("io.k8s.api.apps.v1.Deployment").unwrap()
    }

    fn writer(manager: &str) -> Writer<'_> {
        Writer { manager, subresource: "", now: "2026-01-02T03:04:05.678Z".parse().unwrap(), resets: &["status"] }
    }

    fn deployment(spec: Value) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec})
    }

    fn applied(live: Option<&Value>, spec: Value, manager: &str, force: bool) -> Result<Value, Status> {
        apply(live, deployment(spec), schema(), &writer(manager), force)
    }

    fn fields_of<'a>(object: &'a Value, manager: &str) -> &'a Value {
        let entries = object["metadata"]["managedFields"].as_array().unwrap();
        &entries.iter().find(|entry| entry["manager"] == manager).unwrap_or_else(|| panic!("{manager}: {object}"))["fieldsV1"]
    }

    fn container(name: &str, image: &str) -> Value {
        json!({"name": name, "image": image})
    }

    fn pods(containers: &[Value]) -> Value {
        json!({"template": {"spec": {"containers": containers}}})
    }

    #[test]
    fn a_first_apply_owns_what_it_sets_in_the_wire_form() {
        let object = applied(None, pods(&[container("a", "i")]), "me", false).unwrap();
        let entry = &object["metadata"]["managedFields"][0];
        assert_eq!(entry["operation"], "Apply");
        assert_eq!(entry["time"], "2026-01-02T03:04:05Z");
        let wanted = json!({"f:spec": {"f:template": {"f:spec": {"f:containers": {"k:{\"name\":\"a\"}": {".": {}, "f:image": {}, "f:name": {}}}}}}});
        assert_eq!(entry["fieldsV1"], wanted);
    }

    #[test]
    fn another_managers_field_conflicts_unless_forced() {
        let live = applied(None, json!({"replicas": 1}), "one", false).unwrap();
        let refused = applied(Some(&live), json!({"replicas": 2}), "two", false).unwrap_err();
        assert_eq!(refused.message(), "Apply failed with 1 conflict: conflict with \"one\": .spec.replicas");
        assert_eq!(refused.code(), 409);
        let forced = applied(Some(&live), json!({"replicas": 2}), "two", true).unwrap();
        assert_eq!(forced["spec"]["replicas"], 2);
        assert_eq!(forced["metadata"]["managedFields"].as_array().unwrap().len(), 1, "the first lost its only field");
        let shared = applied(Some(&live), json!({"replicas": 1}), "two", false).unwrap();
        assert_eq!(fields_of(&shared, "one"), fields_of(&shared, "two"), "equal values are shared");
    }

    #[test]
    fn create_owns_fields_items_and_atomic_values() {
        let container = json!({"name": "a", "image": "i", "args": ["x", "y"], "resources": {}});
        let template = json!({"spec": {"containers": [container], "volumes": [{"name": "v", "emptyDir": {}}]}});
        let mut object = deployment(json!({"selector": {"matchLabels": {"app": "web"}}, "template": template}));
        object["metadata"]["labels"] = json!({"app": "web"});
        object["status"] = json!({"replicas": 1});
        track(None, &mut object, schema(), &writer("kubectl-create"));
        let of_container = json!({".": {}, "f:args": {}, "f:image": {}, "f:name": {}, "f:resources": {}});
        let of_pods = json!({
            "f:containers": {"k:{\"name\":\"a\"}": of_container},
            "f:volumes": {"k:{\"name\":\"v\"}": {".": {}, "f:emptyDir": {}, "f:name": {}}},
        });
        let wanted = json!({
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {"f:selector": {}, "f:template": {"f:spec": of_pods}},
        });
        assert_eq!(fields_of(&object, "kubectl-create"), &wanted);
    }

    #[test]
    fn an_updates_conflict_names_version_and_time() {
        let mut live = deployment(json!({"replicas": 1}));
        track(None, &mut live, schema(), &writer("kubectl-create"));
        let refused = applied(Some(&live), json!({"replicas": 2}), "me", false).unwrap_err();
        let wanted = "conflict with \"kubectl-create\" using apps/v1 at 2026-01-02T03:04:05Z: .spec.replicas";
        assert!(refused.message().ends_with(wanted), "{}", refused.message());
    }

    #[test]
    fn the_list_of_conflicts_is_limited() {
        let spec = |name: &str, value: &str| {
            let limits: serde_json::Map<_, _> = (0..1000).map(|index| (index.to_string(), value.into())).collect();
            pods(&[json!({"name": name, "resources": {"limits": limits}})])
        };
        let refusal = |name: &str| {
            let live = applied(None, spec(name, "1"), "one", false).unwrap();
            applied(Some(&live), spec(name, "2"), "two", false).unwrap_err()
        };
        assert_eq!(refusal("short").message().lines().count(), 1001);
        let refused = refusal(&"x".repeat(100_000));
        assert!(refused.message().starts_with("Apply failed with 1000 conflicts: conflicts with \"one\":\n- .spec"));
        assert!(refused.message().ends_with("\nand 997 more") && refused.to_json().len() < 1 << 20);
    }

    #[test]
    fn prunes_unapplied_fields_unless_shared() {
        let live = applied(None, pods(&[container("a", "i"), container("b", "i")]), "me", false).unwrap();
        let shared = applied(Some(&live), pods(&[container("b", "i")]), "other", false).unwrap();
        let object = applied(Some(&shared), pods(&[container("a", "i")]), "me", false).unwrap();
        assert_eq!(object["spec"], pods(&[container("a", "i"), container("b", "i")]), "b is the other's");
        let object = applied(Some(&live), pods(&[container("a", "i")]), "me", false).unwrap();
        assert_eq!(object["spec"], pods(&[container("a", "i")]));
    }

    /// A deployment with one annotation, applied by "me".
    fn annotated() -> Value {
        let mut config = deployment(json!({"replicas": 1}));
        config["metadata"]["annotations"] = json!({"a": "1"});
        apply(None, config, schema(), &writer("me"), false).unwrap()
    }

    #[test]
    fn pruning_last_annotation_keeps_name_and_managers() {
        let shared = applied(Some(&annotated()), json!({"paused": true}), "other", false).unwrap();
        let object = applied(Some(&shared), json!({"replicas": 1}), "me", false).unwrap();
        assert_eq!(object["metadata"]["name"], "web");
        assert!(object["metadata"].get("annotations").is_none(), "{object}");
        assert_eq!(fields_of(&object, "me"), &json!({"f:spec": {"f:replicas": {}}}));
        assert_eq!(fields_of(&object, "other"), &json!({"f:spec": {"f:paused": {}}}));
    }

    #[test]
    fn unapplied_annotations_keep_their_owners_or_stay_unowned() {
        let live = annotated();
        let mut updated = live.clone();
        updated["metadata"]["annotations"]["b"] = json!("2");
        track(Some(&live), &mut updated, schema(), &writer("controller"));
        let object = applied(Some(&updated), json!({"replicas": 1}), "me", false).unwrap();
        assert_eq!(object["metadata"]["annotations"], json!({"b": "2"}));
        assert_eq!(fields_of(&object, "controller"), &json!({"f:metadata": {"f:annotations": {"f:b": {}}}}));
        let mut served = live;
        served["metadata"]["annotations"]["b"] = json!("the server's");
        let object = applied(Some(&served), json!({"replicas": 1}), "me", false).unwrap();
        assert_eq!(object["metadata"]["annotations"], json!({"b": "the server's"}));
    }

    #[test]
    fn prunes_objects_with_their_defaults() {
        let live = applied(None, json!({"strategy": {"rollingUpdate": {"maxSurge": 2}}, "replicas": 1}), "me", false);
        let mut live = live.unwrap();
        live["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"] = json!("25%");
        let object = applied(Some(&live), json!({"replicas": 1}), "me", false).unwrap();
        assert_eq!(object["spec"], json!({"replicas": 1}));
    }

    #[test]
    fn an_update_takes_over_what_it_changes_and_only_that() {
        let live = applied(None, json!({"replicas": 1, "paused": true}), "me", false).unwrap();
        let mut new = live.clone();
        new["spec"]["replicas"] = json!(5);
        track(Some(&live), &mut new, schema(), &writer("scaler"));
        assert_eq!(fields_of(&new, "scaler"), &json!({"f:spec": {"f:replicas": {}}}));
        assert_eq!(fields_of(&new, "me"), &json!({"f:spec": {"f:paused": {}}}));
    }

    #[test]
    fn an_update_that_changes_nothing_leaves_ownership_alone() {
        let live = applied(None, json!({"replicas": 1}), "me", false).unwrap();
        let mut new = live.clone();
        track(Some(&live), &mut new, schema(), &writer("idle"));
        assert_eq!(new, live);
    }

    #[test]
    fn server_and_reset_fields_are_unowned() {
        let mut new = deployment(json!({"replicas": 1}));
        new["status"] = json!({"replicas": 3});
        new["metadata"]["labels"] = json!({"a": "b"});
        track(None, &mut new, schema(), &writer("me"));
        let wanted = json!({"f:metadata": {"f:labels": {".": {}, "f:a": {}}}, "f:spec": {"f:replicas": {}}});
        assert_eq!(fields_of(&new, "me"), &wanted);
    }

    #[test]
    fn ownership_is_bounded_and_can_be_reset() {
        let mut live = deployment(json!({"replicas": 0}));
        track(None, &mut live, schema(), &writer("creator"));
        for round in 0..30 {
            let mut new = live.clone();
            new["metadata"]["annotations"][format!("a{round}")] = json!("x");
            track(Some(&live), &mut new, schema(), &writer(&format!("writer-{round}")));
            live = new;
        }
        assert!(live["metadata"]["managedFields"].as_array().unwrap().len() <= 11);
        for nobody in [json!([{}]), json!([])] {
            let mut new = live.clone();
            new["metadata"]["managedFields"] = nobody;
            track(Some(&live), &mut new, schema(), &writer("me"));
            assert!(new["metadata"].get("managedFields").is_none());
            // The ownership stays reset until the next apply.
            let mut later = new.clone();
            later["spec"]["replicas"] = json!(7);
            track(Some(&new), &mut later, schema(), &writer("me"));
            assert!(later["metadata"].get("managedFields").is_none());
            let object = applied(Some(&later), json!({"paused": true}), "applier", false).unwrap();
            assert!(fields_of(&object, "before-first-apply")["f:spec"].get("f:replicas").is_some());
        }
    }

    #[test]
    fn merges_renamed_managers_except_on_subresources() {
        let live = applied(None, json!({"replicas": 1}), "one", false).unwrap();
        let live = applied(Some(&live), json!({"paused": true}), "two", false).unwrap();
        let mut new = live.clone();
        for entry in new["metadata"]["managedFields"].as_array_mut().unwrap() {
            entry["manager"] = "both".into();
        }
        let mut by_status = new.clone();
        track(Some(&live), &mut new, schema(), &writer("me"));
        assert_eq!(new["metadata"]["managedFields"].as_array().unwrap().len(), 1);
        assert_eq!(fields_of(&new, "both"), &json!({"f:spec": {"f:paused": {}}}));
        track(Some(&live), &mut by_status, schema(), &Writer { subresource: "status", ..writer("me") });
        assert_eq!(by_status, live);
    }

    #[test]
    fn keyed_items_without_their_key_are_refused() {
        let error = applied(None, pods(&[json!({"image": "i"})]), "me", false).unwrap_err();
        assert!(error.message().contains("omits key field \"name\""), "{}", error.message());
    }

    #[test]
    fn config_items_come_in_the_configs_order() {
        let live =
            applied(None, pods(&[container("x", "i"), container("a", "i"), container("b", "i")]), "me", false).unwrap();
        let object =
            applied(Some(&live), pods(&[container("b", "i"), container("c", "i"), container("a", "i")]), "you", false);
        let object = object.unwrap();
        let containers = object.pointer("/spec/template/spec/containers").unwrap().as_array().unwrap();
        let names: Vec<_> = containers.iter().map(|one| one["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["x", "b", "c", "a"]);
    }

    #[test]
    fn applying_large_lists_is_fast() {
        let env = |value: &str, names: std::ops::Range<u32>| {
            let env: Vec<_> = names.map(|n| json!({"name": format!("N{n}"), "value": value})).collect();
            pods(&[json!({"name": "a", "env": env})])
        };
        let begun = std::time::Instant::now();
        let live = applied(None, env("1", 0..8_000), "me", false).unwrap();
        let shared = applied(Some(&live), env("1", 4_000..12_000), "other", false).unwrap();
        // Half of the items stay, because the other manager also owns them.
        let mut object = applied(Some(&shared), env("1", 0..2_000), "me", false).unwrap();
        let left = object.pointer("/spec/template/spec/containers/0/env").unwrap().as_array().unwrap().len();
        assert_eq!(left, 2_000 + 8_000);
        let before = object.clone();
        let changed = env("2", 0..12_000);
        object["spec"] = changed.clone();
        track(Some(&before), &mut object, schema(), &writer("updater"));
        assert_eq!(object["spec"], changed);
        // Takes a second or two in a debug build. A quadratic algorithm would take minutes.
        assert!(begun.elapsed().as_secs() < 60, "{:?}", begun.elapsed());
    }

    #[test]
    fn folding_thousands_of_managers_is_fast() {
        let mut new = deployment(json!({"replicas": 1}));
        let entry = |n: u32| {
            let fields = json!({"f:metadata": {"f:annotations": {format!("f:a{n}"): {}}}});
            json!({"manager": format!("m{n}"), "operation": "Update", "apiVersion": "apps/v1", "fieldsType": "FieldsV1", "fieldsV1": fields})
        };
        new["metadata"]["managedFields"] = (0..20_000).map(entry).collect();
        let begun = std::time::Instant::now();
        track(None, &mut new, schema(), &writer("me"));
        assert_eq!(new["metadata"]["managedFields"].as_array().unwrap().len(), 10);
        assert_eq!(fields_of(&new, "me"), &json!({"f:spec": {"f:replicas": {}}}));
        assert!(begun.elapsed().as_secs() < 30, "{:?}", begun.elapsed());
    }

    fn with_status(status: Value) -> Value {
        let mut object = deployment(json!({"replicas": 1}));
        object["status"] = status;
        object
    }

    #[test]
    fn applied_status_does_not_conflict() {
        let live = apply(None, with_status(json!({"replicas": 0})), schema(), &writer("me"), false).unwrap();
        let mut reported = live.clone();
        reported["status"] = json!({"replicas": 3});
        let controller = Writer { subresource: "status", resets: &["spec"], ..writer("controller") };
        track(Some(&live), &mut reported, schema(), &controller);
        let again =
            apply(Some(&reported), with_status(json!({"replicas": 0})), schema(), &writer("me"), false).unwrap();
        assert_eq!(fields_of(&again, "controller"), &json!({"f:status": {"f:replicas": {}}}));
        assert_eq!(fields_of(&again, "me"), &json!({"f:spec": {"f:replicas": {}}}));
    }

    #[test]
    fn update_and_apply_are_separate_managers() {
        let live = applied(None, json!({"replicas": 1}), "me", false).unwrap();
        let mut new = live.clone();
        new["spec"]["replicas"] = json!(5);
        track(Some(&live), &mut new, schema(), &writer("me"));
        let refused = applied(Some(&new), json!({"replicas": 1}), "me", false).unwrap_err();
        assert!(refused.message().contains("conflict with \"me\" using apps/v1"), "{}", refused.message());
    }

    const NOTE: &str = "kubectl.kubernetes.io/last-applied-configuration";

    /// An object with the last-applied-configuration annotation of client-side `kubectl apply`.
    fn noted(spec: &Value) -> Value {
        let mut object = deployment(spec.clone());
        object["metadata"]["annotations"] = json!({NOTE: deployment(spec.clone()).to_string()});
        track(None, &mut object, schema(), &writer("kubectl-client-side-apply"));
        object
    }

    #[test]
    fn upgrades_from_client_side_apply_without_conflicts() {
        let live = noted(&json!({"replicas": 1, "paused": true}));
        let changed = applied(Some(&live), json!({"replicas": 2}), "kubectl", false).unwrap();
        assert_eq!(changed["spec"]["replicas"], 2);
        let note: Value = serde_json::from_str(changed["metadata"]["annotations"][NOTE].as_str().unwrap()).unwrap();
        assert_eq!(note, deployment(json!({"replicas": 2})));
        assert_eq!(applied(Some(&live), json!({"replicas": 2}), "other", false).unwrap_err().code(), 409);
    }

    #[test]
    fn upgrade_conflicts_on_fields_changed_by_others() {
        let live = noted(&json!({"replicas": 1}));
        let mut scaled = live.clone();
        scaled["spec"]["replicas"] = json!(5);
        track(Some(&live), &mut scaled, schema(), &writer("scaler"));
        let refused = applied(Some(&scaled), json!({"replicas": 2}), "kubectl", false).unwrap_err();
        assert!(refused.message().contains("conflict with \"scaler\""), "{}", refused.message());
    }

    /// The result of an apply after other managers changed the object. The cases are from upstream's merge tests.
    #[test]
    fn passes_upstream_merge_cases() {
        // Each case has: the first apply, a controller's update, the second apply and the expected result.
        let rolling = |members: Value| json!({"strategy": {"rollingUpdate": members}});
        for (name, first, updated, second, wanted) in [
            (
                "what the controller added stays",
                json!({"replicas": 1}),
                json!({"replicas": 1, "paused": true}),
                json!({"replicas": 2}),
                json!({"replicas": 2, "paused": true}),
            ),
            (
                "what the controller took over stays, though it is applied no longer",
                json!({"replicas": 2}),
                json!({"replicas": 1}),
                json!({"paused": true}),
                json!({"replicas": 1, "paused": true}),
            ),
            (
                "a part of an object goes, the controller's part stays",
                rolling(json!({"maxSurge": 1})),
                rolling(json!({"maxSurge": 1, "maxUnavailable": 1})),
                json!({"replicas": 1}),
                json!({"replicas": 1, "strategy": {"rollingUpdate": {"maxUnavailable": 1}}}),
            ),
            (
                "null is the same as nothing",
                rolling(json!({"maxSurge": 1})),
                rolling(json!({"maxSurge": 1, "maxUnavailable": 1})),
                json!({"strategy": {"rollingUpdate": null}}),
                rolling(json!({"maxUnavailable": 1})),
            ),
            (
                "an item of a list goes, the controller's item stays",
                pods(&[container("a", "i")]),
                pods(&[container("a", "i"), container("b", "i")]),
                pods(&[container("c", "i")]),
                pods(&[container("b", "i"), container("c", "i")]),
            ),
            (
                "an item goes, though the controller set a field of it",
                pods(&[container("a", "i")]),
                pods(&[json!({"name": "a", "image": "i", "workingDir": "/"})]),
                pods(&[container("c", "i")]),
                pods(&[container("c", "i")]),
            ),
        ] {
            let live = applied(None, first, "me", false).unwrap();
            let mut new = live.clone();
            new["spec"] = updated;
            track(Some(&live), &mut new, schema(), &writer("controller"));
            let object = applied(Some(&new), second, "me", false).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(object["spec"], wanted, "{name}");
        }
    }

    #[test]
    fn null_is_a_value_for_nullable_fields() {
        let text = |nullable: bool| json!({"type": "string", "nullable": nullable});
        let free = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let map = json!({"type": "object", "nullable": true, "additionalProperties": {"type": "string"}});
        let properties = json!({"a": text(true), "b": text(false), "free": free, "none": free, "map": map});
        let schema = Schema::from_crd(&json!({"type": "object", "properties": properties})).unwrap();
        let free = json!({"x": null, "y": [{"z": null}]});
        let config = json!({"metadata": {"name": "o"}, "a": null, "b": null, "free": free, "none": null, "map": null});
        let live = json!({"metadata": {"name": "o"}, "a": "x", "map": {"k": "v"}});
        let object = apply(Some(&live), config, &schema, &writer("me"), true).unwrap();
        assert_eq!(["a", "b", "none"].map(|name| object.get(name)), [Some(&Value::Null), None, None]);
        assert_eq!((&object["free"], &object["map"]), (&free, &json!({"k": "v"})));
    }

    #[test]
    fn overlay_is_unowned_and_rejects_atomic_lists() {
        let live = deployment(pods(&[container("a", "one")]));
        let config = deployment(pods(&[container("b", "two")]));
        let laid = overlay(&live, config, schema()).unwrap();
        let names = laid["spec"]["template"]["spec"]["containers"].as_array().unwrap();
        assert_eq!(names.len(), 2);
        assert!(laid["metadata"].get("managedFields").is_none());
        let mut args = container("a", "one");
        args["args"] = json!(["x"]);
        let error = overlay(&live, deployment(pods(&[args])), schema()).unwrap_err();
        let expected = "may not mutate atomic arrays, maps or structs: .spec.template.spec.containers[0].args";
        assert!(error.ends_with(expected), "{error}");
    }

    #[test]
    fn duplicate_key_items_are_one_field_without_conflict() {
        let variable = |name: &str, value: &str| json!({"name": name, "value": value});
        let with = |env: Value| pods(&[json!({"name": "a", "image": "i", "env": env})]);
        let mut live = deployment(with(json!([variable("A", "1"), variable("PATH", "/a"), variable("PATH", "/b")])));
        track(None, &mut live, schema(), &writer("creator"));
        let pointer = "/f:spec/f:template/f:spec/f:containers/k:{\"name\":\"a\"}/f:env/k:{\"name\":\"PATH\"}";
        assert_eq!(fields_of(&live, "creator").pointer(pointer), Some(&json!({})));
        let env = "/spec/template/spec/containers/0/env";
        let more = applied(Some(&live), with(json!([variable("HOME", "/")])), "me", false).unwrap();
        assert_eq!(more.pointer(env).unwrap().as_array().unwrap().len(), 4, "{more}");
        let one = with(json!([variable("PATH", "/c")]));
        assert_eq!(applied(Some(&more), one.clone(), "me", false).unwrap_err().code(), 409);
        let one = applied(Some(&more), one, "me", true).unwrap();
        assert_eq!(one.pointer(env), Some(&json!([variable("A", "1"), variable("PATH", "/c")])));
    }

    #[test]
    fn env_var_that_becomes_duplicated_stays_intact() {
        let variable = |value: &str| json!({"name": "A", "value": value});
        let with = |env: Value| pods(&[json!({"name": "a", "image": "i", "env": env})]);
        let once = applied(None, with(json!([variable("1")])), "me", false).unwrap();
        // Older releases also recorded the fields of such an item individually.
        let env = json!([variable("1"), variable("2")]);
        let mut live = once;
        for _ in 0..2 {
            live = applied(Some(&live), with(env.clone()), "me", false).unwrap();
            assert_eq!(live.pointer("/spec/template/spec/containers/0/env"), Some(&env));
        }
    }

    #[test]
    fn items_with_the_same_name_are_not_merged() {
        let with = |field: &str, items: Value| pods(&[json!({"name": "a", "image": "i", field: items})]);
        let of_pod = json!({"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}});
        let live = applied(None, with("env", json!([of_pod])), "me", false).unwrap();
        let env = json!([of_pod, {"name": "A", "value": "1"}]);
        let live = applied(Some(&live), with("env", env.clone()), "me", false).unwrap();
        assert_eq!(live.pointer("/spec/template/spec/containers/0/env"), Some(&env));
        let env = json!([{"name": "A", "value": "2"}]);
        let live = applied(Some(&live), with("env", env.clone()), "me", false).unwrap();
        assert_eq!(live.pointer("/spec/template/spec/containers/0/env"), Some(&env));
        // One port under two names, with the server's defaults applied.
        let place = "/spec/template/spec/containers/0/ports";
        let ports = json!([{"containerPort": 80, "name": "http"}, {"containerPort": 80, "name": "metrics"}]);
        let mut live = applied(None, with("ports", ports.clone()), "me", false).unwrap();
        for port in live.pointer_mut(place).and_then(Value::as_array_mut).unwrap() {
            port["protocol"] = json!("TCP");
        }
        let again = applied(Some(&live), with("ports", ports), "me", false).unwrap();
        assert_eq!(again.pointer(place), live.pointer(place));
    }

    #[test]
    fn prunes_fields_applied_in_another_version() {
        let mut there = deployment(json!({"replicas": 3, "paused": true, "revisionHistoryLimit": 2}));
        let entry = |manager: &str, fields: Value| {
            json!({"manager": manager, "operation": "Apply", "apiVersion": "apps/v0", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": fields}})
        };
        let managers = [
            entry("me", json!({"f:replicas": {}, "f:revisionHistoryLimit": {}})),
            entry("other", json!({"f:revisionHistoryLimit": {}})),
        ];
        there["metadata"]["managedFields"] = json!(managers);
        let me = writer("me");
        assert_eq!(former_version(&there, &me, "apps/v1").as_deref(), Some("apps/v0"));
        assert_eq!(former_version(&there, &me, "apps/v0"), None);
        // The other version's `replicas` is this version's `minReadySeconds`.
        let here = |mut object: Value| {
            let spec = object["spec"].as_object_mut().unwrap();
            let seconds = spec.remove("replicas").unwrap_or_default();
            spec.insert("minReadySeconds".to_owned(), seconds);
            object
        };
        let rest = without_applied(&there, schema(), &me, "apps/v1").unwrap();
        let mut live = here(there.clone());
        let config = json!({"progressDeadlineSeconds": 9});
        let unaware = applied(Some(&live), config.clone(), "me", false).unwrap();
        assert_eq!(unaware["spec"]["minReadySeconds"], 3);
        rename_applied(&mut live, (here(there.clone()), here(rest)), schema(), &me);
        let object = applied(Some(&live), config, "me", false).unwrap();
        let left = json!({"paused": true, "revisionHistoryLimit": 2, "progressDeadlineSeconds": 9});
        assert_eq!(object["spec"], left, "what another manager owns stays, and so does what nobody applied");
        there["metadata"]["managedFields"][1]["apiVersion"] = json!("apps/v2");
        assert_eq!(without_applied(&there, schema(), &me, "apps/v1"), None);
    }
}
