//! `kubectl apply view-last-applied` and `set-last-applied`.

use serde_json::{Value, json};

use super::{LAST_APPLIED, body, set_last_applied, without_last_applied};
use crate::cli::dry_run::DryRun;
use crate::error::{Result, local_error};
use crate::printers::output::{OutputFormat, print_line};
use crate::resource::manifests;
use crate::resource::session::Session;
use crate::transport::api::{ApiRequest, MERGE, with_query};

/// `apply view-last-applied`: prints the last-applied configuration.
pub(crate) async fn view(session: &Session) -> Result<()> {
    let form = match OutputFormat::from_args(&session.args)? {
        OutputFormat::Table { .. } => OutputFormat::Yaml,
        form => form,
    };
    for (target, object) in session.objects(&session.args.words, true).await? {
        form.print_result(&target, "", &configuration(&object)?)?;
    }
    Ok(())
}

/// Parses an object's last-applied annotation.
pub(crate) fn configuration(object: &Value) -> Result<Value> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let missing = || local_error(format!("no last-applied-configuration annotation found on resource: {name}"));
    Ok(serde_json::from_str(object["metadata"]["annotations"][LAST_APPLIED].as_str().ok_or_else(missing)?)?)
}

/// A patch that sets the last-applied annotation to `object`, or `None` if it is too large.
pub(crate) fn patch(mut object: Value) -> Option<Value> {
    // A copy of a live object has an old annotation, which would remain if the new one is too large.
    object = without_last_applied(object);
    set_last_applied(&mut object);
    let noted = object["metadata"]["annotations"][LAST_APPLIED].as_str()?;
    Some(json!({"metadata": {"annotations": {LAST_APPLIED: noted}}}))
}

/// `apply set-last-applied`: sets the annotation from manifests, without changing anything else.
pub(crate) async fn set(session: &Session) -> Result<()> {
    let (dry, form) = (DryRun::from_args(&session.args)?, OutputFormat::from_args(&session.args)?);
    let mut changed = Vec::new();
    // Check all objects before changing any.
    for manifest in manifests::load(session).await? {
        let target = manifest.target(session).await?;
        let live = session.api.json(ApiRequest::get(target.path())).await?;
        match annotation_patch(&live, body(&manifest, &target)?, session.args.on("create-annotation"))? {
            Some(patch) => changed.push((target, live, patch)),
            None => print_line(format!("set-last-applied {}: no changes required.", target.name))?,
        }
    }
    for (target, live, patch) in changed {
        let path = with_query(&target.path(), &[("dryRun", dry.query())]);
        let object =
            if dry == DryRun::Client { live } else { session.api.json(ApiRequest::patch(path, MERGE, &patch)).await? };
        form.print_result(&target, &dry.with_suffix("configured"), &object)?;
    }
    Ok(())
}

/// The patch that sets the annotation to `object`, or `None` if it is up to date.
fn annotation_patch(live: &Value, object: Value, may_create: bool) -> Result<Option<Value>> {
    let name = live["metadata"]["name"].as_str().unwrap_or_default();
    let before = live["metadata"]["annotations"][LAST_APPLIED].as_str();
    if before.is_none() && !may_create {
        return Err(local_error(format!(
            "no last-applied-configuration annotation found on resource: {name}, to create the annotation, run the command \
             with --create-annotation"
        )));
    }
    let patch = patch(object)
        .ok_or_else(|| local_error(format!("{name} is too large for the last-applied-configuration annotation")))?;
    let after = patch["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap_or_default();
    let is_same = before.is_some_and(|before| before.trim_end() == after.trim_end());
    Ok((!is_same).then_some(patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_the_annotation() {
        let object = json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"b": "c"}});
        let live = |note: Value| json!({"metadata": {"name": "a", "annotations": note}, "data": {"b": "d"}});
        assert!(annotation_patch(&live(Value::Null), object.clone(), false).is_err());
        let patch = annotation_patch(&live(Value::Null), object.clone(), true).unwrap().unwrap();
        let noted = &patch["metadata"]["annotations"][LAST_APPLIED];
        assert!(noted.as_str().unwrap().contains("\"data\":{\"b\":\"c\"}"));
        assert_eq!(patch, json!({"metadata": {"annotations": {LAST_APPLIED: noted}}}));
        assert_eq!(annotation_patch(&live(json!({LAST_APPLIED: noted})), object, false).unwrap(), None);
    }
}
