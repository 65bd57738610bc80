//! `kubectl apply`: client-side apply by default, and server-side apply with `--server-side`.

mod applyset;
mod client_side;
pub(crate) mod last_applied;
pub(crate) mod prune;
mod three_way;

use objects::patch::merge_patch;
use objects::selector::Selector;
use serde_json::{Value, json};

use self::applyset::ApplySet;
use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::cli::record;
use crate::error::{Result, local_error};
use crate::printers::output::{OutputFormat, print_text, without_managed_fields};
use crate::resource::manifests::{self, Manifest};
use crate::resource::session::{Session, Target};
use crate::transport::api::{APPLY, ApiRequest, JSON_PATCH, with_query};

const MANAGER: &str = "kubectl";
/// The field manager of client-side apply.
const CLIENT_SIDE_MANAGER: &str = "kubectl-client-side-apply";
/// The last-applied annotation of client-side apply, and its key in `managedFields`.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const LAST_APPLIED_FIELD: &str = "f:kubectl.kubernetes.io/last-applied-configuration";
/// The limit on the total size of an object's annotations.
const MAX_ANNOTATION_BYTES: usize = 256 << 10;

pub(crate) async fn run(session: &Session) -> Result<()> {
    if let Some(word) = session.args.words.first() {
        return Err(local_error(format!("Unexpected args: [{word}]\nSee 'kubectl apply -h' for help and examples")));
    }
    prune::check(&session.args)?;
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let (mut applied, mut failure) = (Vec::new(), None);
    let mut manifests = selected_manifests(session, "apply").await?;
    let set = Box::pin(ApplySet::begin(session, &mut manifests)).await?;
    for manifest in manifests {
        let outcome = match apply_one(session, &manifest, dry).await {
            Ok((target, done, object)) => {
                let message =
                    if form.is_line() { form.print_result(&target, &dry.with_suffix(done), &object) } else { Ok(()) };
                applied.push((target, object));
                message
            }
            // Each validation error is printed on its own line.
            Err(error) if error.has_code(422) => Err(error),
            Err(error) => Err(error.context(&format!("error when applying \"{}\"", manifest.source))),
        };
        if let Err(error) = outcome
            && let Some(former) = failure.replace(error)
        {
            eprintln!("{former}");
        }
    }
    if !form.is_line() {
        show(&form, &applied)?;
    }
    match failure {
        Some(error) => Err(error),
        // A manifest that failed to load is still desired, so its object must not be pruned.
        None if session.args.on("prune") => {
            let applied = session.require_no_errors(&applied)?;
            match set {
                Some(set) => Box::pin(set.prune(session, applied)).await,
                None => prune::run(session, applied).await,
            }
        }
        None => Ok(()),
    }
}

/// Loads the manifests that match `--selector`.
pub(crate) async fn selected_manifests(session: &Session, verb: &str) -> Result<Vec<Manifest>> {
    let selector = session.args.text("selector").unwrap_or_default();
    let selector = Selector::parse(selector).map_err(|error| local_error(error.to_string()))?;
    let mut found = manifests::load(session).await?;
    found.retain(|manifest| {
        let labels = &manifest.object["metadata"]["labels"];
        selector.matches_by(|name| labels[name].as_str())
    });
    if found.is_empty() { Err(local_error(format!("no objects passed to {verb}"))) } else { Ok(found) }
}

/// Prints one object by itself, or several as a List.
fn show(form: &OutputFormat, applied: &[(Target, Value)]) -> Result<()> {
    let mut objects: Vec<Value> = applied.iter().map(|(_, object)| without_managed_fields(object.clone())).collect();
    let all = match objects.len() {
        0 => return Ok(()),
        1 => objects.swap_remove(0),
        _ => json!({"apiVersion": "v1", "items": objects, "kind": "List", "metadata": {}}),
    };
    print_text(&form.write(&all)?)
}

/// The manifest to send, including its namespace.
pub(crate) fn body(manifest: &Manifest, target: &Target) -> Result<Value> {
    if target.name.is_empty() {
        if let Some(begin) = manifest.object["metadata"]["generateName"].as_str() {
            return Err(local_error(format!("from {begin}: cannot use generate name with apply")));
        }
        return Err(local_error(format!(
            "{}: apply requires metadata.name; set it, or use `kubectl create -f`",
            manifest.source
        )));
    }
    let mut object = without_managed_fields(manifest.object.clone());
    if !target.namespace.is_empty() {
        object["metadata"]["namespace"] = target.namespace.clone().into();
    } else if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("namespace");
    }
    Ok(object)
}

async fn apply_one(session: &Session, manifest: &Manifest, dry: DryRun) -> Result<(Target, &'static str, Value)> {
    let target = manifest.target(session).await?;
    let mut object = body(manifest, &target)?;
    record::annotate(&session.args, &mut object);
    let live = session.api.optional(&target.path()).await?;
    if dry == DryRun::Client {
        set_last_applied(&mut object);
        return Ok((target, if live.is_some() { "configured" } else { "created" }, object));
    }
    let object = annotated(&session.args, object, live.as_ref());
    if let Some(live) = live.as_ref().filter(|_| !session.args.on("server-side")) {
        client_side::warn_if_not_applied(&target, &object, live);
    }
    let (done, after) = send(session, &target, &object, live.as_ref(), dry).await?;
    if !after["metadata"]["deletionTimestamp"].is_null() {
        eprintln!("Warning: Detected changes to resource {} which is currently being deleted.", target.name);
    }
    Ok((target, done, after))
}

/// The manifest with the last-applied annotation, if this kind of apply maintains it.
pub(crate) fn annotated(args: &Args, mut object: Value, live: Option<&Value>) -> Value {
    if !args.on("server-side") || (!args.has("subresource") && live.is_some_and(owns_last_applied)) {
        // A manifest saved from a live object has an old annotation, which would remain if the new one is too large.
        object = without_last_applied(object);
        set_last_applied(&mut object);
    }
    object
}

/// Applies the result of [`annotated`]. Returns the word to print and the resulting object.
pub(crate) async fn send(
    session: &Session,
    target: &Target,
    object: &Value,
    live: Option<&Value>,
    dry: DryRun,
) -> Result<(&'static str, Value)> {
    if !session.args.on("server-side") {
        return Box::pin(client_side::apply(session, target, object, live, dry)).await;
    }
    let force = session.args.on("force-conflicts");
    Ok(("serverside-applied", server_side(session, target, object, live, force, dry).await?))
}

/// Server-side apply. It first takes ownership of the fields of client-side apply, so that it can remove them.
async fn server_side(
    session: &Session,
    target: &Target,
    object: &Value,
    live: Option<&Value>,
    force: bool,
    dry: DryRun,
) -> Result<Value> {
    if dry == DryRun::Off
        && !session.args.has("subresource")
        && let Some(patch) = live.and_then(migration_patch)
    {
        session.api.json(ApiRequest::patch(target.path(), JSON_PATCH, &patch)).await?;
    }
    let query = [
        ("fieldManager", session.field_manager(MANAGER)),
        ("force", if force { "true" } else { "false" }),
        ("fieldValidation", manifests::validation(&session.args)),
        ("dryRun", dry.query()),
    ];
    let response = session.api.json(ApiRequest::patch(with_query(&session.path(target), &query), APPLY, object)).await;
    response.map_err(|error| match error.has_code(409) {
        true => error.context("Apply failed; use --force-conflicts to take ownership of the conflicting fields"),
        false => error,
    })
}

/// Whether the objects differ only in bookkeeping metadata.
pub(crate) fn same(before: &Value, after: &Value) -> bool {
    stripped(before) == stripped(after)
}

fn stripped(object: &Value) -> Value {
    let mut object = without_managed_fields(without_last_applied(object.clone()));
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("generation");
        meta.remove("resourceVersion");
    }
    object
}

/// Removes the last-applied annotation.
pub(crate) fn without_last_applied(mut object: Value) -> Value {
    let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return object };
    if let Some(annotations) = meta.get_mut("annotations").and_then(Value::as_object_mut)
        && annotations.remove(LAST_APPLIED).is_some()
        && annotations.is_empty()
    {
        meta.remove("annotations");
    }
    object
}

/// Sets the last-applied annotation, with the same bytes as upstream kubectl. It is omitted if it would be too large.
pub(crate) fn set_last_applied(object: &mut Value) {
    let mut noted = without_managed_fields(without_last_applied(object.clone()));
    let Some(meta) = noted.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    let others = meta.entry("annotations").or_insert_with(|| json!({}));
    if others.is_null() {
        *others = json!({});
    }
    let Some(others) = others.as_object() else { return };
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    let taken = others.iter().map(size).sum::<usize>() + LAST_APPLIED.len();
    let mut text = format!("{noted}\n");
    // Go's JSON encoder escapes these characters.
    for character in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        text = text.replace(character, &format!("\\u{:04x}", u32::from(character)));
    }
    if taken + text.len() <= MAX_ANNOTATION_BYTES {
        object["metadata"]["annotations"][LAST_APPLIED] = text.into();
    }
}

/// Updates an existing last-applied annotation, or adds one with `--save-config`.
pub(crate) fn update_last_applied(args: &Args, object: &mut Value) {
    if args.on("save-config") || object["metadata"]["annotations"][LAST_APPLIED].is_string() {
        set_last_applied(object);
    }
}

/// Whether this field manager owns the last-applied annotation. If so, an apply without the annotation would remove it.
fn owns_last_applied(object: &Value) -> bool {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries
        .filter(|entry| entry["manager"] == MANAGER && entry["operation"] == "Apply")
        .any(|entry| entry["fieldsV1"]["f:metadata"]["f:annotations"].get(LAST_APPLIED_FIELD).is_some())
}

/// Excludes the last-applied annotation from the migrated fields. It stays on the object, and the server keeps it up to
/// date.
fn disown_last_applied(fields: &mut Value) {
    let Some(meta) = fields.get_mut("f:metadata").and_then(Value::as_object_mut) else { return };
    if let Some(annotations) = meta.get_mut("f:annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED_FIELD);
        if annotations.keys().all(|name| name == ".") {
            meta.remove("f:annotations");
        }
    }
    if meta.keys().all(|name| name == ".")
        && let Some(fields) = fields.as_object_mut()
    {
        fields.remove("f:metadata");
    }
}

/// A patch that migrates the fields of client-side apply to this field manager, or `None` if there are none.
fn migration_patch(object: &Value) -> Option<Value> {
    let entries = object["metadata"]["managedFields"].as_array()?;
    let is = |entry: &Value, manager: &str, operation: &str| {
        entry["manager"] == manager && entry["operation"] == operation && entry["subresource"].is_null()
    };
    let former = entries.iter().find(|entry| is(entry, CLIENT_SIDE_MANAGER, "Update"))?;
    let mut applied = former.clone();
    applied["manager"] = MANAGER.into();
    applied["operation"] = "Apply".into();
    if let Some(known) = entries.iter().find(|entry| is(entry, MANAGER, "Apply")) {
        merge_patch(&mut applied["fieldsV1"], known["fieldsV1"].clone());
    }
    disown_last_applied(&mut applied["fieldsV1"]);
    let others =
        entries.iter().filter(|entry| !is(entry, CLIENT_SIDE_MANAGER, "Update") && !is(entry, MANAGER, "Apply"));
    let entries: Vec<Value> = others.cloned().chain([applied]).collect();
    Some(json!([
        {"op": "replace", "path": "/metadata/managedFields", "value": entries},
        {"op": "replace", "path": "/metadata/resourceVersion", "value": object["metadata"]["resourceVersion"]},
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn migrates_fields_from_client_side_apply() {
        let entry = |manager: &str, operation: &str, fields: Value| json!({"manager": manager, "operation": operation, "fieldsV1": fields});
        let object = json!({"metadata": {"resourceVersion": "7", "managedFields": [
            entry(CLIENT_SIDE_MANAGER, "Update", json!({"f:a": {}, "f:metadata": {"f:annotations": {".": {}, LAST_APPLIED_FIELD: {}}}})),
            entry("other", "Update", json!({})),
            entry(MANAGER, "Apply", json!({"f:b": {}})),
        ]}});
        let patch = migration_patch(&object).unwrap();
        let merged = entry(MANAGER, "Apply", json!({"f:a": {}, "f:b": {}}));
        assert_eq!(patch[0]["value"], json!([entry("other", "Update", json!({})), merged]));
        assert_eq!(patch[1]["value"], "7");
        assert!(migration_patch(&json!({"metadata": {}})).is_none());
    }

    #[test]
    fn bookkeeping_metadata_is_not_a_change() {
        let object = |version: &str, data: &str| json!({"metadata": {"resourceVersion": version}, "data": {"a": data}});
        assert!(same(&object("7", "1"), &object("8", "1")));
        assert!(!same(&object("7", "1"), &object("7", "2")), "as a dry run answers");
        let noted = |note: &str| json!({"metadata": {"annotations": {LAST_APPLIED: note, "a": "b"}}});
        assert!(same(&noted("{}"), &noted("{\"a\":1}")), "what another kubectl notes for itself");
    }

    #[test]
    fn last_applied_annotation_matches_upstream() {
        let plain = json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"b": "c"}});
        let mut object = plain.clone();
        set_last_applied(&mut object);
        let noted =
            "{\"data\":{\"b\":\"c\"},\"kind\":\"ConfigMap\",\"metadata\":{\"annotations\":{},\"name\":\"a\"}}\n";
        assert_eq!(object["metadata"]["annotations"], json!({LAST_APPLIED: noted}));
        let once = object.clone();
        set_last_applied(&mut object);
        assert_eq!(object, once, "no note within the note");
        assert_eq!(without_last_applied(object), plain);
        let mut long = json!({"metadata": {"name": "a"}, "data": {"b": "c".repeat(MAX_ANNOTATION_BYTES)}});
        set_last_applied(&mut long);
        assert!(long["metadata"].get("annotations").is_none());
    }

    #[test]
    fn server_side_apply_keeps_its_last_applied_annotation() {
        let object = |operation: &str| {
            let fields = json!({"f:metadata": {"f:annotations": {LAST_APPLIED_FIELD: {}}}});
            json!({"metadata": {"managedFields": [{"manager": MANAGER, "operation": operation, "fieldsV1": fields}]}})
        };
        assert!(owns_last_applied(&object("Apply")) && !owns_last_applied(&object("Update")));
    }
}
