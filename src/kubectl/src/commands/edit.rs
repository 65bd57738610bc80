//! `kubectl edit`: an editor with the objects as YAML or JSON; what was changed there is sent as patches, and the editor opens
//! again with what the server has against them, until it takes them or nothing is changed any more.

mod difference;
mod editor;

use serde_json::{Value, json};

use crate::cli::record;
use crate::commands::apply;
use crate::error::{Error, Result, told};
use crate::printers::output::{Form, plain, put, say};
use crate::resource::manifests::{self, Manifest, validation};
use crate::resource::session::{Session, Target};
use crate::transport::api::{Call, MERGE, STRATEGIC, with_query};
use editor::{Draft, Editor};

/// An object as it was when the editor opened.
struct Original {
    target: Target,
    path: String,
    object: Value,
    /// It is the file that was applied last, as the object has it noted.
    is_note: bool,
}

/// What became of one round.
#[derive(Default)]
struct Round {
    /// Comments for the file that opens again: what the server has against it.
    reasons: String,
    /// Objects that have gone meanwhile.
    gone: bool,
    /// What another try may do.
    failed: bool,
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    edit(session, originals(session).await?).await
}

/// `apply edit-last-applied`
pub(crate) async fn last_applied(session: &Session) -> Result<()> {
    let mut originals = originals(session).await?;
    for original in &mut originals {
        (original.object, original.is_note) = (apply::last::noted(&original.object)?, true);
    }
    edit(session, originals).await
}

/// `create --edit`: what files have, as somebody leaves it. Nothing is made of what stays as it is.
pub(crate) fn before(session: &Session, manifests: &[Manifest]) -> Result<Vec<Manifest>> {
    let editor = Editor::of(&session.args);
    let content = editor.written(&list(&manifests.iter().map(|manifest| &manifest.object).collect::<Vec<_>>()))?;
    let draft = editor.open("", &content)?;
    if draft.text == content {
        return cancelled("no changes made").map(|()| Vec::new());
    }
    manifests::read(draft.text.as_bytes(), "edited-file").map_err(|error| kept(draft, error))
}

async fn edit(session: &Session, originals: Vec<Original>) -> Result<()> {
    let (form, editor) = (Form::of(&session.args)?, Editor::of(&session.args));
    let (mut content, mut reasons) = (editor.written(&together(&originals))?, String::new());
    loop {
        let draft = editor.open(&reasons, &content)?;
        if draft.text == content {
            return match reasons.as_str() {
                "" => cancelled("no changes made"),
                _ => Err(kept(draft, told("Edit cancelled, no valid changes were saved."))),
            };
        }
        if draft.text.trim().is_empty() {
            return cancelled("saved file was empty");
        }
        let round = match round(session, &form, &originals, &draft.text).await {
            Ok(Some(round)) => round,
            Ok(None) => return cancelled("no changes made"),
            Err(error) => return Err(kept(draft, error)),
        };
        if round.gone || round.failed {
            return Err(left(draft, &round));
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

/// Sends what an edited file changes; `None`: nothing.
async fn round(session: &Session, form: &Form, originals: &[Original], text: &str) -> Result<Option<Round>> {
    let edited = match manifests::read(text.as_bytes(), "edited-file") {
        Ok(edited) => edited,
        Err(error) => {
            eprintln!("{error}");
            let reasons = commented(&format!("The edited file had a syntax error: {}", error.message()), &[]);
            return Ok(Some(Round { reasons, ..Round::default() }));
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
    for target in session.whole(session.targets(&session.args.words, true).await?)? {
        let path = session.path(&target);
        let object = plain(session.api.json(Call::get(path.as_str())).await?);
        originals.push(Original { target, path, object, is_note: false });
    }
    if originals.is_empty() { Err(told("edit cancelled, no objects found")) } else { Ok(originals) }
}

fn together(originals: &[Original]) -> Value {
    list(&originals.iter().map(|original| &original.object).collect::<Vec<_>>())
}

/// One object alone, several as a list.
fn list(objects: &[&Value]) -> Value {
    match objects {
        [only] => (*only).clone(),
        _ => json!({"apiVersion": "v1", "items": objects, "kind": "List", "metadata": {}}),
    }
}

/// Each edited object with what it was. One that is left out of the file stays as it is.
fn paired<'o>(originals: &'o [Original], edited: &'o [Manifest]) -> Result<Vec<(&'o Original, &'o Value)>> {
    let pair = |manifest: &'o Manifest| {
        let after = &manifest.object;
        let same = |original: &&Original| {
            let of_note = ["/kind", "/metadata/namespace", "/metadata/name"];
            let fields = if original.is_note { &of_note[..] } else { &["/metadata/uid"] };
            fields.iter().all(|field| original.object.pointer(field) == after.pointer(field))
        };
        let original = match originals {
            [only] if edited.len() == 1 => Some(only),
            several => several.iter().find(same),
        };
        let name = after["metadata"]["name"].as_str().unwrap_or_default();
        let original = original.ok_or_else(|| told(format!("no original object found for \"{name}\"")))?;
        let differs = |path: &str| original.object.pointer(path) != after.pointer(path);
        if ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace"].into_iter().any(differs) {
            return Err(told("At least one of apiVersion, kind, name and namespace was changed"));
        }
        Ok((original, after))
    };
    edited.iter().map(pair).collect()
}

async fn save(session: &Session, form: &Form, pairs: &[(&Original, &Value)]) -> Result<Round> {
    let mut round = Round::default();
    for (original, after) in pairs {
        let (target, mut after) = (&original.target, (*after).clone());
        if after != original.object {
            record::note(&session.args, &mut after);
        }
        if session.args.on("save-config") {
            apply::note(&mut after);
        }
        let Some((kind, patch)) = patch(original, &after) else {
            say(format!("{} skipped", target.shown()))?;
            continue;
        };
        if session.args.on("output-patch") {
            put(&format!("Patch: {patch}\n"))?;
        }
        let query = [("fieldManager", session.manager("kubectl-edit")), ("fieldValidation", validation(&session.args))];
        match session.api.json(Call::patch(with_query(&original.path, &query), kind, &patch)).await {
            Ok(object) => form.tell(target, "edited", &object)?,
            Err(error) => eprintln!("error: {}", round.add(&error, target)),
        }
    }
    Ok(round)
}

/// Custom kinds and parts of objects have no strategic merge.
fn patch(original: &Original, after: &Value) -> Option<(&'static str, Value)> {
    let before = &original.object;
    let merge = difference::merge(before, after)?;
    if original.is_note {
        return Some((MERGE, apply::last::patch(after.clone())?));
    }
    let resource = &original.target.resource;
    let schema = objects::kinds::find_kind(&resource.group, &resource.version, &resource.kind)
        .filter(|_| original.path == original.target.path())
        .and_then(objects::schema::of);
    match schema.and_then(|schema| difference::strategic(before, after, schema)) {
        Some(strategic) => Some((STRATEGIC, strategic)),
        None => Some((MERGE, merge)),
    }
}

impl Round {
    /// Takes a refusal in, and returns what is said of it at once.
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
                self.gone = true;
                format!("{what} could not be found on the server")
            }
            other => {
                self.failed = true;
                format!("{what} could not be patched: {}", other.message())
            }
        }
    }
}

/// A reason as comments, with what belongs to it below.
fn commented(head: &str, causes: &[String]) -> String {
    let lines = |text: &str| text.trim_end().replace('\n', "\n# ");
    let end = if causes.is_empty() { "" } else { ":" };
    let causes: String = causes.iter().map(|cause| format!("# * {}\n", lines(cause))).collect();
    format!("# {}{end}\n{causes}#\n", lines(head))
}

/// Says where the changes are, before the error that ends it.
fn kept(draft: Draft, error: Error) -> Error {
    match draft.keep() {
        Ok(path) => eprintln!("A copy of your changes has been stored to \"{}\"", path.display()),
        Err(failure) => eprintln!("{failure}"),
    }
    error
}

/// The same where all is said but what can be done with them.
fn left(draft: Draft, round: &Round) -> Error {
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
        Original { path: target.path(), target, object, is_note: false }
    }

    fn edited(text: &str) -> Vec<Manifest> {
        manifests::read(text.as_bytes(), "edited-file").unwrap()
    }

    #[test]
    fn several_objects_are_one_list_and_come_back_by_their_uids() {
        let originals = [original("a"), original("b")];
        let mut list = together(&originals);
        list["items"][1]["metadata"]["labels"] = json!({"x": "y"});
        let edited = edited(&list.to_string());
        let pairs = paired(&originals, &edited).unwrap();
        let patches: Vec<_> = pairs.iter().map(|(original, after)| patch(original, after)).collect();
        assert_eq!(patches, [None, Some((STRATEGIC, json!({"metadata": {"labels": {"x": "y"}}})))]);
    }

    #[test]
    fn of_an_applied_file_only_the_note_changes() {
        let originals = ["a", "b"].map(|name| {
            let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}});
            Original { object, is_note: true, ..original(name) }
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
    fn an_object_keeps_its_name() {
        let edited = edited("{apiVersion: v1, kind: Pod, metadata: {name: b, uid: a}}");
        let error = paired(&[original("a")], &edited).err().unwrap().to_string();
        assert!(error.ends_with("name and namespace was changed"), "{error}");
    }

    #[test]
    fn refusals_stand_in_the_file_and_other_failures_end_the_edit() {
        let (mut round, target) = (Round::default(), original("a").target);
        let details = json!({"causes": [{"field": "spec.x", "message": "Required\nvalue"}]});
        let refused = json!({"reason": "Invalid", "message": "m", "details": details}).to_string();
        assert_eq!(round.add(&Error::of(422, refused.as_bytes()), &target), "pods \"a\" is invalid");
        assert_eq!(round.reasons, "# pods \"a\" was not valid:\n# * spec.x: Required\n# value\n#\n");
        assert!(!round.gone && !round.failed);
        round.add(&Error::of(404, b"{}"), &target);
        round.add(&Error::of(409, b"{}"), &target);
        assert!(round.gone && round.failed);
    }
}
