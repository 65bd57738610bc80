//! `kubectl diff`: what `apply` would change, by the machine's `diff`. Ends with 1 where there is a difference, and with 2 where
//! something went wrong.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::cli::dry::Dry;
use crate::cli::flags::Args;
use crate::commands::apply::{self, prune, retained};
use crate::error::{Error, Result, told};
use crate::printers::output::plain;
use crate::printers::yaml;
use crate::resource::session::{Session, Target};

pub(crate) async fn run(session: &Session) -> Result<()> {
    match differs(session).await.and_then(|found| session.whole(found)) {
        Ok(false) => Ok(()),
        Ok(true) => Err(Error::Exit(1)),
        Err(Error::Exit(_)) => Err(Error::Exit(2)),
        Err(error) => Err(error),
    }
}

async fn differs(session: &Session) -> Result<bool> {
    let args = &session.args;
    let (force, mut known) = (forces(args)?, Vec::new());
    let (live, merged) = (folder("LIVE-")?, folder("MERGED-")?);
    for manifest in apply::chosen(session, "diff").await? {
        let target = manifest.target(session).await?;
        let body = apply::body(&manifest, &target)?;
        let before = session.api.optional(&target.path()).await?;
        let (_, after) = retained::applied(session, &target, &body, before.as_ref(), force, Dry::Server).await?;
        if !before.as_ref().is_some_and(|before| apply::same(before, &after)) {
            let (mut before, mut after) = (before.map(|before| shown(args, before)), shown(args, after.clone()));
            if hides(args, &target) {
                mask(before.as_mut(), &mut after);
            }
            if let Some(before) = before {
                std::fs::write(live.path().join(file_name(&target)), yaml::write(&before))?;
            }
            std::fs::write(merged.path().join(file_name(&target)), yaml::write(&after))?;
        }
        known.push((target, after));
    }
    if args.on("prune") {
        for (target, object) in prune::left(session, session.whole(&known)?).await? {
            let mut object = shown(args, object);
            object["apiVersion"] = target.resource.api_version().into();
            object["kind"] = target.resource.kind.as_str().into();
            if hides(args, &target) {
                mask(None, &mut object);
            }
            std::fs::write(live.path().join(file_name(&target)), yaml::write(&object))?;
        }
    }
    compare(live.path(), merged.path())
}

/// The status 1 says that there are changes, and no more than that.
pub(crate) fn ended(outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error @ (Error::Told(_) | Error::Server { .. })) => {
            eprintln!("{error}");
            Err(Error::Exit(2))
        }
        ended => ended,
    }
}

/// Whether what others have set is taken over.
fn forces(args: &Args) -> Result<bool> {
    if let Some(word) = args.words.first() {
        return Err(told(format!("Unexpected args: [{word}]\nSee 'kubectl diff -h' for help and examples")));
    }
    match (args.on("server-side"), args.on("force-conflicts")) {
        (false, true) => Err(told("--force-conflicts only works with --server-side")),
        (on_server, force) => Ok(force || !on_server),
    }
}

fn file_name(target: &Target) -> String {
    let api_version = target.resource.api_version().replace('/', ".");
    format!("{api_version}.{}.{}.{}", target.resource.kind, target.namespace, target.name)
}

fn shown(args: &Args, object: Value) -> Value {
    let object = apply::without_note(object);
    if args.on("show-managed-fields") { object } else { plain(object) }
}

fn hides(args: &Args, target: &Target) -> bool {
    target.resource.group.is_empty() && target.resource.kind == "Secret" && !args.on("show-secrets")
}

/// A secret's values are for nobody's screen: all that is told of them is which differ.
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

fn folder(prefix: &str) -> Result<tempfile::TempDir> {
    // Secrets may be among them: the folder is its owner's alone.
    Ok(tempfile::Builder::new().prefix(prefix).tempdir()?)
}

fn compare(live: &Path, merged: &Path) -> Result<bool> {
    let named = std::env::var("KUBECTL_EXTERNAL_DIFF").ok().filter(|program| !program.is_empty());
    let program = named.unwrap_or_else(|| "diff -u -N".to_owned());
    let mut words = program.split_whitespace();
    let mut command = Command::new(words.next().unwrap_or("diff"));
    let status = command.args(words).arg(live).arg(merged).status();
    match status.map_err(|error| told(format!("failed to run \"{program}\": {error}")))?.code() {
        Some(0) => Ok(false),
        Some(1) => Ok(true),
        _ => Err(told(format!("failed to run \"{program}\""))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use serde_json::json;

    #[test]
    fn what_goes_wrong_is_no_difference() {
        assert!(matches!(ended(Err(told("no such file"))), Err(Error::Exit(2))));
        assert!(matches!(ended(Err(Error::Exit(1))), Err(Error::Exit(1))));
        assert!(ended(Ok(())).is_ok());
    }

    #[test]
    fn the_server_tells_of_conflicts_where_it_is_asked_to() {
        let forces = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            super::forces(&flags::parse(&verbs::flags_of("diff"), &words).unwrap()).ok()
        };
        assert_eq!(forces("-f x"), Some(true));
        assert_eq!(forces("-f x --server-side"), Some(false));
        assert_eq!(forces("-f x --server-side --force-conflicts"), Some(true));
        assert_eq!((forces("-f x --force-conflicts"), forces("x")), (None, None));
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
