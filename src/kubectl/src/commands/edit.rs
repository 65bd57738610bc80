//! `kubectl edit`: opens objects in an editor as YAML or JSON and sends the changes as patches. If the server rejects
//! them, the editor reopens with the errors, until the changes are accepted or the file is left unchanged.

mod create_patch;
mod editor;

use serde_json::{Value, json};

use crate::cli::record;
use crate::commands::apply;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text, without_managed_fields};
use crate::resource::manifests::{self, Manifest, validation};
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, MERGE, STRATEGIC, with_query};
use editor::{Draft, Editor};

/// An object as it was when the editor opened.
struct Original {
    target: Target,
    path: String,
    object: Value,
    /// Whether `object` is the last-applied configuration instead of the live object.
    is_last_applied: bool,
}

/// The result of one round of editing.
#[derive(Default)]
struct EditResult {
    /// The server's validation errors, as comments for the reopened file.
    reasons: String,
    /// An object was deleted during the edit.
    deleted: bool,
    /// A patch failed for a reason that a retry may fix.
    failed: bool,
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    edit(session, originals(session).await?).await
}

/// `apply edit-last-applied`
pub(crate) async fn last_applied(session: &Session) -> Result<()> {
    let mut originals = originals(session).await?;
    for original in &mut originals {
        (original.object, original.is_last_applied) = (apply::last_applied::configuration(&original.object)?, true);
    }
    edit(session, originals).await
}

/// `create --edit`: lets the user edit the manifests first. Nothing is created if the file is unchanged.
pub(crate) fn edit_before_create(session: &Session, manifests: &[Manifest]) -> Result<Vec<Manifest>> {
    let editor = Editor::from_args(&session.args);
    let content = editor.serialize(&list(&manifests.iter().map(|manifest| &manifest.object).collect::<Vec<_>>()))?;
    let draft = editor.open("", &content)?;
    if draft.text == content {
        return cancelled("no changes made").map(|()| Vec::new());
    }
    manifests::read(draft.text.as_bytes(), "edited-file").map_err(|error| preserve_draft(draft, error))
}

async fn edit(session: &Session, originals: Vec<Original>) -> Result<()> {
    let (form, editor) = (OutputFormat::from_args(&session.args)?, Editor::from_args(&session.args));
    let (mut content, mut reasons) = (editor.serialize(&together(&originals))?, String::new());
    loop {
        let draft = editor.open(&reasons, &content)?;
        if draft.text == content {
            return match reasons.as_str() {
                "" => cancelled("no changes made"),
                _ => Err(preserve_draft(draft, local_error("Edit cancelled, no valid changes were saved."))),
            };
        }
        if draft.text.trim().is_empty() {
            return cancelled("saved file was empty");
        }
        let round = match round(session, &form, &originals, &draft.text).await {
            Ok(Some(round)) => round,
            Ok(None) => return cancelled("no changes made"),
            Err(error) => return Err(preserve_draft(draft, error)),
        };
        if round.deleted || round.failed {
            return Err(preserve_with_hint(draft, &round));
        }
        if round.reasons.is_empty() {
            return Ok(());
        }
        (reasons, content) = (round.reasons, draft.text);
    }
}

fn cancelled(why: &str) -> Result<()> {
    eprintln!("Edit cancelled, {why}.");
    Ok(())
}

/// Sends the changes in an edited file. Returns `None` if there are none.
async fn round(
    session: &Session,
    form: &OutputFormat,
    originals: &[Original],
    text: &str,
) -> Result<Option<EditResult>> {
    let edited = match manifests::read(text.as_bytes(), "edited-file") {
        Ok(edited) => edited,
        Err(error) => {
            eprintln!("{error}");
            let reasons = commented(&format!("The edited file had a syntax error: {}", error.message()), &[]);
            return Ok(Some(EditResult { reasons, ..EditResult::default() }));
        }
    };
    let pairs = paired(originals, &edited)?;
    if pairs.iter().all(|(original, after)| original.object == **after) {
        return Ok(None);
    }
    save(session, form, &pairs).await.map(Some)
}

async fn originals(session: &Session) -> Result<Vec<Original>> {
    let mut originals = Vec::new();
    for target in session.require_no_errors(session.targets(&session.args.words, true).await?)? {
        let path = session.path(&target);
        let object = without_managed_fields(session.api.json(ApiRequest::get(path.as_str())).await?);
        originals.push(Original { target, path, object, is_last_applied: false });
    }
    if originals.is_empty() { Err(local_error("edit cancelled, no objects found")) } else { Ok(originals) }
}

fn together(originals: &[Original]) -> Value {
    list(&originals.iter().map(|original| &original.object).collect::<Vec<_>>())
}

/// Returns one object by itself, or several as a List.
fn list(objects: &[&Value]) -> Value {
    match objects {
        [only] => (*only).clone(),
        _ => json!({"apiVersion": "v1", "items": objects, "kind": "List", "metadata": {}}),
    }
}

/// Pairs each edited object with its original. Objects removed from the file are left unchanged.
fn paired<'o>(originals: &'o [Original], edited: &'o [Manifest]) -> Result<Vec<(&'o Original, &'o Value)>> {
    let pair = |manifest: &'o Manifest| {
        let after = &manifest.object;
        let same = |original: &&Original| {
            let of_note = ["/kind", "/metadata/namespace", "/metadata/name"];
            let fields = if original.is_last_applied { &of_note[..] } else { &["/metadata/uid"] };
            fields.iter().all(|field| original.object.pointer(field) == after.pointer(field))
        };
        let original = match originals {
            [only] if edited.len() == 1 => Some(only),
            several => several.iter().find(same),
        };
        let name = after["metadata"]["name"].as_str().unwrap_or_default();
        let original = original.ok_or_else(|| local_error(format!("no original object found for \"{name}\"")))?;
        let differs = |path: &str| original.object.pointer(path) != after.pointer(path);
        if ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"].into_iter().any(differs) {
            return Err(local_error("At least one of apiVersion, kind, name and namespace was changed"));
        }
        Ok((original, after))
    };
    edited.iter().map(pair).collect()
}

async fn save(session: &Session, form: &OutputFormat, pairs: &[(&Original, &Value)]) -> Result<EditResult> {
    let mut round = EditResult::default();
    for (original, after) in pairs {
        let (target, mut after) = (&original.target, (*after).clone());
        if after != original.object {
            record::annotate(&session.args, &mut after);
        }
        if session.args.on("save-config") {
            apply::set_last_applied(&mut after);
        }
        let Some((kind, patch)) = patch(original, &after) else {
            print_line(format!("{} skipped", target.display_name()))?;
            continue;
        };
        if session.args.on("output-patch") {
            print_text(&format!("Patch: {patch}\n"))?;
        }
        let query =
            [("fieldManager", session.field_manager("kubectl-edit")), ("fieldValidation", validation(&session.args))];
        match session.api.json(ApiRequest::patch(with_query(&original.path, &query), kind, &patch)).await {
            Ok(object) => form.print_result(target, "edited", &object)?,
            Err(error) => eprintln!("error: {}", round.add(&error, target)),
        }
    }
    Ok(round)
}

/// Builds the patch. Custom resources and subresources do not support strategic merge patches.
fn patch(original: &Original, after: &Value) -> Option<(&'static str, Value)> {
    let before = &original.object;
    let merge = create_patch::merge(before, after)?;
    if original.is_last_applied {
        return Some((MERGE, apply::last_applied::patch(after.clone())?));
    }
    let resource = &original.target.resource;
    let schema = objects::kinds::find_kind(&resource.group, &resource.version, &resource.kind)
        .filter(|_| original.path == original.target.path())
        .and_then(objects::schema::of);
    match schema.and_then(|schema| create_patch::strategic(before, after, schema)) {
        Some(strategic) => Some((STRATEGIC, strategic)),
        None => Some((MERGE, merge)),
    }
}

impl EditResult {
    /// Records a failed patch and returns the message to print.
    fn add(&mut self, error: &Error, target: &Target) -> String {
        let what = format!("{} \"{}\"", target.resource.full_name(), target.name);
        match error {
            Error::Server { code: 400 | 422, message, details, .. } => {
                let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
                let causes = details["causes"].as_array().into_iter().flatten();
                let mut causes: Vec<String> =
                    causes.map(|cause| format!("{}: {}", text(&cause["field"]), text(&cause["message"]))).collect();
                if causes.is_empty() {
                    causes.push(message.clone());
                }
                self.reasons.push_str(&commented(&format!("{what} was not valid"), &causes));
                format!("{what} is invalid")
            }
            Error::Server { code: 404, .. } => {
                self.deleted = true;
                format!("{what} could not be found on the server")
            }
            other => {
                self.failed = true;
                format!("{what} could not be patched: {}", other.message())
            }
        }
    }
}

/// Formats an error and its causes as comments.
fn commented(head: &str, causes: &[String]) -> String {
    let lines = |text: &str| text.trim_end().replace('\n', "\n# ");
    let end = if causes.is_empty() { "" } else { ":" };
    let causes: String = causes.iter().map(|cause| format!("# * {}\n", lines(cause))).collect();
    format!("# {}{end}\n{causes}#\n", lines(head))
}

/// Preserves the edited file, prints its path and returns the error.
fn preserve_draft(draft: Draft, error: Error) -> Error {
    match draft.keep() {
        Ok(path) => eprintln!("A copy of your changes has been stored to \"{}\"", path.display()),
        Err(failure) => eprintln!("{failure}"),
    }
    error
}

/// Preserves the edited file after the errors were printed, and explains how to use it.
fn preserve_with_hint(draft: Draft, round: &EditResult) -> Error {
    match draft.keep() {
        Ok(path) if round.failed => {
            eprintln!("You can run `kubectl replace -f {}` to try this update again.", path.display());
        }
        Ok(path) => eprintln!("The edits you made on deleted resources have been saved to \"{}\"", path.display()),
        Err(failure) => eprintln!("{failure}"),
    }
    Error::Exit(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::resources::Resource;

    fn original(name: &str) -> Original {
        let resource =
            Resource { version: "v1".into(), kind: "Pod".into(), plural: "pods".into(), ..Resource::default() };
        let target = Target { resource, namespace: "a".into(), name: name.into() };
        let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "uid": name}});
        Original { path: target.path(), target, object, is_last_applied: false }
    }

    fn edited(text: &str) -> Vec<Manifest> {
        manifests::read(text.as_bytes(), "edited-file").unwrap()
    }

    #[test]
    fn edits_several_objects_as_a_list_matched_by_uid() {
        let originals = [original("a"), original("b")];
        let mut list = together(&originals);
        list["items"][1]["metadata"]["labels"] = json!({"x": "y"});
        let edited = edited(&list.to_string());
        let pairs = paired(&originals, &edited).unwrap();
        let patches: Vec<_> = pairs.iter().map(|(original, after)| patch(original, after)).collect();
        assert_eq!(patches, [None, Some((STRATEGIC, json!({"metadata": {"labels": {"x": "y"}}})))]);
    }

    #[test]
    fn edit_last_applied_changes_only_the_annotation() {
        let originals = ["a", "b"].map(|name| {
            let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}});
            Original { object, is_last_applied: true, ..original(name) }
        });
        let mut list = together(&originals);
        list["items"][1]["spec"] = json!({"x": "y"});
        let edited = edited(&list.to_string());
        let pairs = paired(&originals, &edited).unwrap();
        let patches: Vec<_> = pairs.iter().map(|(original, after)| patch(original, after)).collect();
        let (kind, patch) = patches[1].clone().unwrap();
        assert_eq!((&patches[0], kind), (&None, MERGE));
        assert!(patch["spec"].is_null() && patch.to_string().contains("last-applied-configuration"));
    }

    #[test]
    fn rejects_changing_the_name() {
        let edited = edited("{apiVersion: v1, kind: Pod, metadata: {name: b, uid: a}}");
        let error = paired(&[original("a")], &edited).err().unwrap().to_string();
        assert!(error.ends_with("name and namespace was changed"), "{error}");
    }

    #[test]
    fn validation_errors_reopen_and_other_errors_abort() {
        let (mut round, target) = (EditResult::default(), original("a").target);
        let details = json!({"causes": [{"field": "spec.x", "message": "Required\nvalue"}]});
        let refused = json!({"reason": "Invalid", "message": "m", "details": details}).to_string();
        assert_eq!(round.add(&Error::from_response(422, refused.as_bytes()), &target), "pods \"a\" is invalid");
        assert_eq!(round.reasons, "# pods \"a\" was not valid:\n# * spec.x: Required\n# value\n#\n");
        assert!(!round.deleted && !round.failed);
        round.add(&Error::from_response(404, b"{}"), &target);
        round.add(&Error::from_response(409, b"{}"), &target);
        assert!(round.deleted && round.failed);
    }
}
