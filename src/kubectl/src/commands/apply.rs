//! `kubectl apply`, by server-side apply: the server merges, and knows what a former file had and this one leaves out.
//!
//! Objects that another kubectl applied by its own merge are taken over: what it had set counts as applied.

pub(crate) mod last;
pub(crate) mod prune;
pub(crate) mod retained;
mod sets;

use objects::patch::merge_patch;
use objects::selector::Selector;
use serde_json::{Value, json};

use self::sets::Set;
use crate::cli::dry::Dry;
use crate::cli::flags::Args;
use crate::cli::record;
use crate::commands::delete;
use crate::error::{Result, told};
use crate::printers::output::{Form, plain, put};
use crate::resource::manifests::{self, Manifest};
use crate::resource::session::{Session, Target};
use crate::transport::api::{APPLY, Call, JSON_PATCH, with_query};

const MANAGER: &str = "kubectl";
/// Who has written for kubectl's own merge.
const FORMER: &str = "kubectl-client-side-apply";
/// Where kubectl's own merge looks for the file that was applied last, and the field's name among those that managers have.
const NOTE: &str = "kubectl.kubernetes.io/last-applied-configuration";
const NOTE_FIELD: &str = "f:kubectl.kubernetes.io/last-applied-configuration";
/// What all annotations of an object may come to.
const MOST_ANNOTATED: usize = 256 << 10;

pub(crate) async fn run(session: &Session) -> Result<()> {
    if let Some(word) = session.args.words.first() {
        return Err(told(format!("Unexpected args: [{word}]\nSee 'kubectl apply -h' for help and examples")));
    }
    prune::check(&session.args)?;
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    let (mut applied, mut failure) = (Vec::new(), None);
    let mut manifests = chosen(session, "apply").await?;
    let set = Box::pin(Set::begin(session, &mut manifests)).await?;
    for manifest in manifests {
        let outcome = match one(session, &manifest, dry).await {
            Ok((target, done, object)) => {
                let told = if form.is_line() { form.tell(&target, &dry.told(done), &object) } else { Ok(()) };
                applied.push((target, object));
                told
            }
            // Each broken rule has a line of its own.
            Err(error) if error.is(422) => Err(error),
            Err(error) => Err(error.during(&format!("error when applying \"{}\"", manifest.source))),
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
        // What could not be read is in a file all the same.
        None if session.args.on("prune") => {
            let applied = session.whole(&applied)?;
            match set {
                Some(set) => Box::pin(set.prune(session, applied)).await,
                None => prune::run(session, applied).await,
            }
        }
        None => Ok(()),
    }
}

/// The objects of the files that have the labels of `--selector`.
pub(crate) async fn chosen(session: &Session, verb: &str) -> Result<Vec<Manifest>> {
    let selector = session.args.text("selector").unwrap_or_default();
    let selector = Selector::parse(selector).map_err(|error| told(error.to_string()))?;
    let mut found = manifests::load(session).await?;
    found.retain(|manifest| {
        let labels = &manifest.object["metadata"]["labels"];
        selector.matches_by(|name| labels[name].as_str())
    });
    if found.is_empty() { Err(told(format!("no objects passed to {verb}"))) } else { Ok(found) }
}

/// One object alone, several as a list.
fn show(form: &Form, applied: &[(Target, Value)]) -> Result<()> {
    let mut objects: Vec<Value> = applied.iter().map(|(_, object)| plain(object.clone())).collect();
    let all = match objects.len() {
        0 => return Ok(()),
        1 => objects.swap_remove(0),
        _ => json!({"apiVersion": "v1", "items": objects, "kind": "List", "metadata": {}}),
    };
    put(&form.write(&all)?)
}

/// The manifest as it is sent, with its namespace.
pub(crate) fn body(manifest: &Manifest, target: &Target) -> Result<Value> {
    if target.name.is_empty() {
        if let Some(begin) = manifest.object["metadata"]["generateName"].as_str() {
            return Err(told(format!("from {begin}: cannot use generate name with apply")));
        }
        return Err(told(format!(
            "{}: the object has no name, and apply needs one: `kubectl create -f` does without",
            manifest.source
        )));
    }
    let mut object = plain(manifest.object.clone());
    if !target.namespace.is_empty() {
        object["metadata"]["namespace"] = target.namespace.clone().into();
    }
    Ok(object)
}

async fn one(session: &Session, manifest: &Manifest, dry: Dry) -> Result<(Target, &'static str, Value)> {
    let target = manifest.target(session).await?;
    let mut object = body(manifest, &target)?;
    record::note(&session.args, &mut object);
    let mut before = session.api.optional(&target.path()).await?;
    let (on_server, is_whole) = (session.args.on("server-side"), !session.args.has("subresource"));
    if !on_server || (is_whole && before.as_ref().is_some_and(is_noted_here)) {
        note(&mut object);
    }
    if dry == Dry::Client {
        return Ok((target, if before.is_some() { "configured" } else { "created" }, object));
    }
    if dry == Dry::Not
        && is_whole
        && let Some(patch) = before.as_ref().and_then(taken_over)
    {
        before = Some(session.api.json(Call::patch(target.path(), JSON_PATCH, &patch)).await?);
    }
    let force = !on_server || session.args.on("force-conflicts");
    let (status, after) = match retained::applied(session, &target, &object, before.as_ref(), force, dry).await {
        Err(error) if dry == Dry::Not && session.args.on("force") && (error.is(409) || error.is(422)) => {
            anew(session, &target, &object, before.as_ref().ok_or(error)?).await?
        }
        sent => sent?,
    };
    if !after["metadata"]["deletionTimestamp"].is_null() {
        eprintln!("Warning: Detected changes to resource {} which is currently being deleted.", target.name);
    }
    let done = match before {
        _ if on_server => "serverside-applied",
        _ if status == 201 => "created",
        Some(before) if same(&before, &after) => "unchanged",
        _ => "configured",
    };
    Ok((target, done, after))
}

/// `--force`: what cannot be changed is deleted, and made again. Where the new one is refused, what was there comes back.
async fn anew(session: &Session, target: &Target, object: &Value, before: &Value) -> Result<(u16, Value)> {
    session.api.json(Call::delete(target.path(), &delete::options(&session.args)?)).await?;
    delete::gone(session, target, before["metadata"]["uid"].as_str().unwrap_or_default()).await?;
    let sent = send(session, target, object, true, "").await;
    if sent.is_err() {
        restore(session, target, before).await;
    }
    sent
}

async fn restore(session: &Session, target: &Target, before: &Value) {
    let mut object = plain(before.clone());
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        // Those of another life.
        meta.remove("resourceVersion");
        meta.remove("uid");
    }
    let path = target.resource.path(Some(&target.namespace));
    if let Err(error) = session.api.json(Call::post(path, &object)).await {
        eprintln!("error: {} is deleted, and could not be restored: {}", target.shown(), error.message());
    }
}

/// The answer's status is 201 for what is new.
async fn send(session: &Session, target: &Target, object: &Value, force: bool, dry: &str) -> Result<(u16, Value)> {
    let query = [
        ("fieldManager", session.manager(MANAGER)),
        ("force", if force { "true" } else { "false" }),
        ("fieldValidation", manifests::validation(&session.args)),
        ("dryRun", dry),
    ];
    let answer = session.api.with_status(Call::patch(with_query(&session.path(target), &query), APPLY, object)).await;
    answer.map_err(|error| match error.is(409) {
        true => error.during("Apply failed; --force-conflicts takes over what others have set"),
        false => error,
    })
}

/// Whether nothing but bookkeeping differs.
pub(crate) fn same(before: &Value, after: &Value) -> bool {
    stripped(before) == stripped(after)
}

fn stripped(object: &Value) -> Value {
    let mut object = plain(without_note(object.clone()));
    if let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        meta.remove("generation");
        meta.remove("resourceVersion");
    }
    object
}

/// The note of the file that was applied last is bookkeeping, too.
pub(crate) fn without_note(mut object: Value) -> Value {
    let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return object };
    if let Some(notes) = meta.get_mut("annotations").and_then(Value::as_object_mut)
        && notes.remove(NOTE).is_some()
        && notes.is_empty()
    {
        meta.remove("annotations");
    }
    object
}

/// Notes an object in itself, for a kubectl that goes on by its own merge: where there is no note, that one warns, and takes
/// nothing away that its file has no longer. What is too long to be kept is not noted.
pub(crate) fn note(object: &mut Value) {
    let mut noted = plain(without_note(object.clone()));
    let Some(meta) = noted.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    let others = meta.entry("annotations").or_insert_with(|| json!({}));
    if others.is_null() {
        *others = json!({});
    }
    let Some(others) = others.as_object() else { return };
    let size = |(name, value): (&String, &Value)| name.len() + value.as_str().map_or(0, str::len);
    let taken = others.iter().map(size).sum::<usize>() + NOTE.len();
    let text = format!("{noted}\n");
    if taken + text.len() <= MOST_ANNOTATED {
        object["metadata"]["annotations"][NOTE] = text.into();
    }
}

/// A new object keeps its note true, and has one where the command says so.
pub(crate) fn renote(args: &Args, object: &mut Value) {
    if args.on("save-config") || object["metadata"]["annotations"][NOTE].is_string() {
        note(object);
    }
}

/// Whether the note came with what was applied here: without it, the next file would take it away.
fn is_noted_here(object: &Value) -> bool {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    entries
        .filter(|entry| entry["manager"] == MANAGER && entry["operation"] == "Apply")
        .any(|entry| entry["fieldsV1"]["f:metadata"]["f:annotations"].get(NOTE_FIELD).is_some())
}

/// The note of that merge stays with the object when another's fields are taken over: the server keeps it true.
fn release_note(fields: &mut Value) {
    let Some(meta) = fields.get_mut("f:metadata").and_then(Value::as_object_mut) else { return };
    if let Some(notes) = meta.get_mut("f:annotations").and_then(Value::as_object_mut) {
        notes.remove(NOTE_FIELD);
        if notes.keys().all(|name| name == ".") {
            meta.remove("f:annotations");
        }
    }
    if meta.keys().all(|name| name == ".")
        && let Some(fields) = fields.as_object_mut()
    {
        fields.remove("f:metadata");
    }
}

/// A patch that makes what kubectl's own merge has set part of what is applied here; `None`: there is no such thing.
fn taken_over(object: &Value) -> Option<Value> {
    let entries = object["metadata"]["managedFields"].as_array()?;
    let is = |entry: &Value, manager: &str, operation: &str| {
        entry["manager"] == manager && entry["operation"] == operation && entry["subresource"].is_null()
    };
    let former = entries.iter().find(|entry| is(entry, FORMER, "Update"))?;
    let mut applied = former.clone();
    applied["manager"] = MANAGER.into();
    applied["operation"] = "Apply".into();
    if let Some(known) = entries.iter().find(|entry| is(entry, MANAGER, "Apply")) {
        merge_patch(&mut applied["fieldsV1"], known["fieldsV1"].clone());
    }
    release_note(&mut applied["fieldsV1"]);
    let others = entries.iter().filter(|entry| !is(entry, FORMER, "Update") && !is(entry, MANAGER, "Apply"));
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
    fn what_another_kubectl_applied_counts_as_applied() {
        let entry = |manager: &str, operation: &str, fields: Value| json!({"manager": manager, "operation": operation, "fieldsV1": fields});
        let object = json!({"metadata": {"resourceVersion": "7", "managedFields": [
            entry(FORMER, "Update", json!({"f:a": {}, "f:metadata": {"f:annotations": {".": {}, NOTE_FIELD: {}}}})),
            entry("other", "Update", json!({})),
            entry(MANAGER, "Apply", json!({"f:b": {}})),
        ]}});
        let patch = taken_over(&object).unwrap();
        let merged = entry(MANAGER, "Apply", json!({"f:a": {}, "f:b": {}}));
        assert_eq!(patch[0]["value"], json!([entry("other", "Update", json!({})), merged]));
        assert_eq!(patch[1]["value"], "7");
        assert!(taken_over(&json!({"metadata": {}})).is_none());
    }

    #[test]
    fn only_what_an_object_says_counts_as_a_change() {
        let object = |version: &str, data: &str| json!({"metadata": {"resourceVersion": version}, "data": {"a": data}});
        assert!(same(&object("7", "1"), &object("8", "1")));
        assert!(!same(&object("7", "1"), &object("7", "2")), "as a dry run answers");
        let noted = |note: &str| json!({"metadata": {"annotations": {NOTE: note, "a": "b"}}});
        assert!(same(&noted("{}"), &noted("{\"a\":1}")), "what another kubectl notes for itself");
    }

    #[test]
    fn an_object_is_noted_as_kubectl_itself_does() {
        let plain = json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"b": "c"}});
        let mut object = plain.clone();
        note(&mut object);
        let noted =
            "{\"data\":{\"b\":\"c\"},\"kind\":\"ConfigMap\",\"metadata\":{\"annotations\":{},\"name\":\"a\"}}\n";
        assert_eq!(object["metadata"]["annotations"], json!({NOTE: noted}));
        let once = object.clone();
        note(&mut object);
        assert_eq!(object, once, "no note within the note");
        assert_eq!(without_note(object), plain);
        let mut long = json!({"metadata": {"name": "a"}, "data": {"b": "c".repeat(MOST_ANNOTATED)}});
        note(&mut long);
        assert!(long["metadata"].get("annotations").is_none());
    }

    #[test]
    fn server_side_apply_keeps_a_note_that_came_by_apply() {
        let object = |operation: &str| {
            let fields = json!({"f:metadata": {"f:annotations": {NOTE_FIELD: {}}}});
            json!({"metadata": {"managedFields": [{"manager": MANAGER, "operation": operation, "fieldsV1": fields}]}})
        };
        assert!(is_noted_here(&object("Apply")) && !is_noted_here(&object("Update")));
    }
}
