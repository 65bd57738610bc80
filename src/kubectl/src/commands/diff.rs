//! `kubectl diff`: shows what `apply` would change, using the host's `diff`. Exits with 1 if there are differences, and
//! with 2 on errors.

use std::path::Path;
use std::process::Command;

use objects::yaml;
use serde_json::Value;

use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::commands::apply::{self, prune};
use crate::error::{Error, Result, local_error};
use crate::printers::output::without_managed_fields;
use crate::resource::session::{Session, Target};

pub(crate) async fn run(session: &Session) -> Result<()> {
    match differs(session).await.and_then(|found| session.require_no_errors(found)) {
        Ok(false) => Ok(()),
        Ok(true) => Err(Error::Exit(1)),
        Err(Error::Exit(_)) => Err(Error::Exit(2)),
        Err(error) => Err(error),
    }
}

async fn differs(session: &Session) -> Result<bool> {
    let args = &session.args;
    check_arguments(args)?;
    let mut known = Vec::new();
    let (live, merged) = (temp_dir("LIVE-")?, temp_dir("MERGED-")?);
    for manifest in apply::selected_manifests(session, "diff").await? {
        let target = manifest.target(session).await?;
        let body = apply::body(&manifest, &target)?;
        let before = session.api.optional(&target.path()).await?;
        let body = apply::annotated(args, body, before.as_ref());
        let (_, after) = apply::send(session, &target, &body, before.as_ref(), DryRun::Server).await?;
        if !before.as_ref().is_some_and(|before| apply::same(before, &after)) {
            let (mut before, mut after) = (before.map(|before| shown(args, before)), shown(args, after.clone()));
            if hides(args, &target) {
                mask(before.as_mut(), &mut after);
            }
            if let Some(before) = before {
                std::fs::write(live.path().join(file_name(&target)), yaml::emit::write(&before))?;
            }
            std::fs::write(merged.path().join(file_name(&target)), yaml::emit::write(&after))?;
        }
        known.push((target, after));
    }
    if args.on("prune") {
        for (target, object) in prune::candidates(session, session.require_no_errors(&known)?).await? {
            let mut object = shown(args, object);
            object["apiVersion"] = target.resource.api_version().into();
            object["kind"] = target.resource.kind.as_str().into();
            if hides(args, &target) {
                mask(None, &mut object);
            }
            std::fs::write(live.path().join(file_name(&target)), yaml::emit::write(&object))?;
        }
    }
    compare(live.path(), merged.path())
}

/// Maps errors to exit code 2, because 1 means only that there are differences.
pub(crate) fn map_exit_code(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error @ (Error::Local(_) | Error::Server { .. })) => {
            eprintln!("{error}");
            Err(Error::Exit(2))
        }
        ended => ended,
    }
}

fn check_arguments(args: &Args) -> Result<()> {
    if let Some(word) = args.words.first() {
        return Err(local_error(format!("Unexpected args: [{word}]\nSee 'kubectl diff -h' for help and examples")));
    }
    match (args.on("server-side"), args.on("force-conflicts")) {
        (false, true) => Err(local_error("--force-conflicts only works with --server-side")),
        _ => Ok(()),
    }
}

fn file_name(target: &Target) -> String {
    let api_version = target.resource.api_version().replace('/', ".");
    format!("{api_version}.{}.{}.{}", target.resource.kind, target.namespace, target.name)
}

fn shown(args: &Args, object: Value) -> Value {
    let object = apply::without_last_applied(object);
    if args.on("show-managed-fields") { object } else { without_managed_fields(object) }
}

fn hides(args: &Args, target: &Target) -> bool {
    target.resource.group.is_empty() && target.resource.kind == "Secret" && !args.on("show-secrets")
}

/// Masks a Secret's values, showing only which of them differ.
fn mask(mut before: Option<&mut Value>, after: &mut Value) {
    let old = before.as_ref().map(|before| before["data"].clone()).unwrap_or_default();
    let new = after["data"].clone();
    let hide = |object: &mut Value, other: &Value, side: &str| {
        for (key, value) in object.get_mut("data").and_then(Value::as_object_mut).into_iter().flatten() {
            let differs = other.get(key).is_some_and(|other| *other != *value);
            *value = if differs { format!("*** ({side})").into() } else { "***".into() };
        }
    };
    if let Some(before) = before.as_mut() {
        hide(before, &new, "before");
    }
    hide(after, &old, "after");
}

fn temp_dir(prefix: &str) -> Result<tempfile::TempDir> {
    // The files may contain Secrets, so only the owner can read the directory.
    Ok(tempfile::Builder::new().prefix(prefix).tempdir()?)
}

fn compare(live: &Path, merged: &Path) -> Result<bool> {
    let named = std::env::var("KUBECTL_EXTERNAL_DIFF").ok().filter(|program| !program.is_empty());
    let program = named.unwrap_or_else(|| "diff -u -N".to_owned());
    let mut words = program.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or("diff"));
    let status = command.args(words).arg(live).arg(merged).status();
    match status.map_err(|error| local_error(format!("failed to run \"{program}\": {error}")))?.code() {
        Some(0) => Ok(false),
        Some(1) => Ok(true),
        _ => Err(local_error(format!("failed to run \"{program}\""))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use serde_json::json;

    #[test]
    fn errors_exit_with_code_2() {
        assert!(matches!(map_exit_code(Err(local_error("no such file"))), Err(Error::Exit(2))));
        assert!(matches!(map_exit_code(Err(Error::Exit(1))), Err(Error::Exit(1))));
        assert!(map_exit_code(Ok(())).is_ok());
    }

    #[test]
    fn force_conflicts_requires_server_side() {
        let is_valid = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            check_arguments(&flags::parse(&verbs::flags_of("diff"), &words).unwrap()).is_ok()
        };
        assert!(is_valid("-f x") && is_valid("-f x --server-side --force-conflicts"));
        assert!(!is_valid("-f x --force-conflicts") && !is_valid("x"));
    }

    #[test]
    fn values_of_secrets_are_not_shown() {
        let mut before = json!({"data": {"a": "1", "b": "2", "c": "3"}});
        let mut after = json!({"data": {"a": "1", "b": "9", "d": "4"}});
        mask(Some(&mut before), &mut after);
        assert_eq!(before["data"], json!({"a": "***", "b": "*** (before)", "c": "***"}));
        assert_eq!(after["data"], json!({"a": "***", "b": "*** (after)", "d": "***"}));
        let mut new = json!({"data": {"a": "1"}});
        mask(None, &mut new);
        assert_eq!(new["data"], json!({"a": "***"}));
    }
}
