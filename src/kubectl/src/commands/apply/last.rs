//! The file that was applied last, as objects have it noted: shown, and put right.

use serde_json::{Value, json};

use super::{NOTE, body, note, without_note};
use crate::cli::dry::Dry;
use crate::error::{Result, told};
use crate::printers::output::{Form, say};
use crate::resource::manifests;
use crate::resource::session::Session;
use crate::transport::api::{Call, MERGE, with_query};

/// `apply view-last-applied`: the file that was applied last, as the object has it noted.
pub(crate) async fn view(session: &Session) -> Result<()> {
    let form = match Form::of(&session.args)? {
        Form::Table { .. } => Form::Yaml,
        form => form,
    };
    for (target, object) in session.objects(&session.args.words, true).await? {
        form.tell(&target, "", &noted(&object)?)?;
    }
    Ok(())
}

/// The file that an object has noted.
pub(crate) fn noted(object: &Value) -> Result<Value> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let missing = || told(format!("no last-applied-configuration annotation found on resource: {name}"));
    Ok(serde_json::from_str(object["metadata"]["annotations"][NOTE].as_str().ok_or_else(missing)?)?)
}

/// What notes `object` in itself; `None`: it is too large for that.
pub(crate) fn patch(mut object: Value) -> Option<Value> {
    // A copy of a live object has an old note, which would stay where the new one is too long.
    object = without_note(object);
    note(&mut object);
    let noted = object["metadata"]["annotations"][NOTE].as_str()?;
    Some(json!({"metadata": {"annotations": {NOTE: noted}}}))
}

/// `apply set-last-applied`: objects are noted to be as files have them, and stay as they are.
pub(crate) async fn set(session: &Session) -> Result<()> {
    let (dry, form) = (Dry::of(&session.args)?, Form::of(&session.args)?);
    let mut changed = Vec::new();
    // All are looked at before the first is changed.
    for manifest in manifests::load(session).await? {
        let target = manifest.target(session).await?;
        let live = session.api.json(Call::get(target.path())).await?;
        match renoted(&live, body(&manifest, &target)?, session.args.on("create-annotation"))? {
            Some(patch) => changed.push((target, live, patch)),
            None => say(format!("set-last-applied {}: no changes required.", target.name))?,
        }
    }
    for (target, live, patch) in changed {
        let path = with_query(&target.path(), &[("dryRun", dry.query())]);
        let object = if dry == Dry::Client { live } else { session.api.json(Call::patch(path, MERGE, &patch)).await? };
        form.tell(&target, &dry.told("configured"), &object)?;
    }
    Ok(())
}

/// The patch that notes `object`; `None`: it is noted already.
fn renoted(live: &Value, object: Value, may_begin: bool) -> Result<Option<Value>> {
    let name = live["metadata"]["name"].as_str().unwrap_or_default();
    let before = live["metadata"]["annotations"][NOTE].as_str();
    if before.is_none() && !may_begin {
        return Err(told(format!(
            "no last-applied-configuration annotation found on resource: {name}, to create the annotation, run the command \
             with --create-annotation"
        )));
    }
    let patch = patch(object).ok_or_else(|| told(format!("{name} is too large to be noted in an annotation")))?;
    let after = patch["metadata"]["annotations"][NOTE].as_str().unwrap_or_default();
    let is_same = before.is_some_and(|before| before.trim_end() == after.trim_end());
    Ok((!is_same).then_some(patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_note_changes() {
        let object = json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"b": "c"}});
        let live = |note: Value| json!({"metadata": {"name": "a", "annotations": note}, "data": {"b": "d"}});
        assert!(renoted(&live(Value::Null), object.clone(), false).is_err());
        let patch = renoted(&live(Value::Null), object.clone(), true).unwrap().unwrap();
        let noted = &patch["metadata"]["annotations"][NOTE];
        assert!(noted.as_str().unwrap().contains("\"data\":{\"b\":\"c\"}"));
        assert_eq!(patch, json!({"metadata": {"annotations": {NOTE: noted}}}));
        assert_eq!(renoted(&live(json!({NOTE: noted})), object, false).unwrap(), None);
    }
}
