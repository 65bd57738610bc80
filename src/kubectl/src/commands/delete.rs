//! `kubectl delete`, which waits until the objects no longer exist.

use serde_json::{Value, json};

use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text};
use crate::resource::session::{Session, Target};
use crate::resource::watch::{follow, with_timeout};
use crate::transport::api::{ApiRequest, with_query};

async fn selected_targets(session: &Session) -> Result<Vec<Target>> {
    session.names_or_selector(&session.args.words)?;
    let (args, targets) = (&session.args, session.targets(&session.args.words, false).await?);
    let is_elsewhere = |target: &Target| !target.resource.namespaced;
    if args.non_empty("namespace").is_some() && !args.on("all-namespaces") && targets.iter().any(is_elsewhere) {
        eprintln!("Warning: deleting cluster-scoped resources, not scoped to the provided namespace");
    }
    Ok(targets)
}

/// Rejects invalid and incompatible flags.
fn check(args: &Args) -> Result<()> {
    let (all, grace) = (args.on("all"), args.number("grace-period")?.unwrap_or(-1));
    let broken = [
        (args.on("now") && grace != -1, "--now and --grace-period cannot be specified together"),
        (all && args.non_empty("selector").is_some(), "cannot set --all and --selector at the same time"),
        (all && args.non_empty("field-selector").is_some(), "cannot set --all and --field-selector at the same time"),
        (args.on("force") && grace > 0, "--force and --grace-period greater than 0 cannot be specified together"),
    ];
    if let Some(output) = args.non_empty("output").filter(|output| *output != "name") {
        return Err(local_error(format!("unexpected -o output mode: {output}. We only support '-o name'")));
    }
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(local_error(*why)))
}

/// Whether NotFound is ignored. That is the default with `--all` or a selector.
fn ignores_not_found(args: &Args) -> bool {
    args.on_or("ignore-not-found", args.on("all") || args.has("selector") || args.has("field-selector"))
}

/// `pod "web" deleted from shop namespace`
pub(crate) fn line(target: &Target, force: bool, dry: DryRun) -> String {
    let place =
        if target.resource.namespaced { format!(" from {} namespace", target.namespace) } else { String::new() };
    let done = format!("{}deleted{place}", if force { "force " } else { "" });
    format!("{} \"{}\" {}", target.resource.qualified_kind(), target.name, dry.with_suffix(&done))
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    check(args)?;
    if let Some(path) = args.text("raw") {
        return print_text(&String::from_utf8_lossy(
            &session.api.bytes(ApiRequest::delete(path, &options(args)?)).await?,
        ));
    }
    let (dry, form, options) = (DryRun::from_args(args)?, OutputFormat::from_args(args)?, options(args)?);
    let force = options["gracePeriodSeconds"] == 0;
    if force {
        eprintln!(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. \
             The resource may continue to run on the cluster indefinitely."
        );
    }
    let targets = selected_targets(session).await?;
    if targets.is_empty() {
        session.require_no_errors(())?;
        return print_line("No resources found");
    }
    if args.on("interactive") && !is_confirmed(&targets)? {
        return print_line("deletion is cancelled");
    }
    let (mut leaving, mut failure) = (Vec::new(), None::<Error>);
    for target in targets {
        match delete_one(session, &target, &options, dry).await {
            Ok(uid) => {
                match form {
                    OutputFormat::Name => print_line(target.display_name())?,
                    _ => print_line(line(&target, force, dry))?,
                }
                leaving.push((target, uid));
            }
            Err(error) if error.has_code(404) && ignores_not_found(args) => {}
            Err(error) => {
                if let Some(former) = failure.replace(error) {
                    eprintln!("{former}");
                }
            }
        }
    }
    if dry == DryRun::Off && args.on_or("wait", true) {
        for (target, uid) in &leaving {
            match wait_for_deletion(session, target, uid).await {
                // A user who may delete an object may lack permission to watch it.
                Err(error) if error.has_code(403) || error.has_code(405) => break,
                ended => ended?,
            }
        }
    }
    failure.map_or(Ok(()), Err)
}

/// Prompts for confirmation.
fn is_confirmed(targets: &[Target]) -> Result<bool> {
    let names: String = targets.iter().map(|target| format!("{}\n", target.display_name())).collect();
    let count = targets.len();
    print_text(&format!(
        "You are about to delete the following {count} resource(s):\n{names}Do you want to continue? (y/N): "
    ))?;
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    Ok(response.trim().eq_ignore_ascii_case("y"))
}

/// Builds the DeleteOptions from the flags.
pub(crate) fn options(args: &Args) -> Result<Value> {
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
    let cascade = match args.text("cascade").unwrap_or("background") {
        "background" | "true" => "Background",
        "foreground" => "Foreground",
        "orphan" | "false" => "Orphan",
        other => {
            return Err(local_error(format!(
                "invalid cascade value ({other}). Must be \"background\", \"foreground\", or \"orphan\""
            )));
        }
    };
    options["propagationPolicy"] = cascade.into();
    let force = args.on("force");
    let grace = match args.number("grace-period")?.filter(|grace| *grace >= 0) {
        _ if args.on("now") => Some(1),
        None if force => Some(0),
        // Immediate deletion can lose data, so it requires --force.
        Some(0) if !force => Some(1),
        grace => grace,
    };
    if let Some(grace) = grace {
        options["gracePeriodSeconds"] = grace.into();
    }
    Ok(options)
}

/// Deletes an object and returns its UID.
async fn delete_one(session: &Session, target: &Target, options: &Value, dry: DryRun) -> Result<String> {
    let response = if dry == DryRun::Client {
        session.api.json(ApiRequest::get(target.path())).await?
    } else {
        session.api.json(ApiRequest::delete(with_query(&target.path(), &[("dryRun", dry.query())]), options)).await?
    };
    let uid = if response["kind"] == "Status" { &response["details"]["uid"] } else { &response["metadata"]["uid"] };
    Ok(uid.as_str().unwrap_or_default().to_owned())
}

/// Waits until the object with this UID is deleted. A new object with the same name does not count.
pub(crate) async fn wait_for_deletion(session: &Session, target: &Target, uid: &str) -> Result<()> {
    let condition = |object: Option<&Value>| {
        Ok(object.is_none_or(|object| !uid.is_empty() && object["metadata"]["uid"] != uid).then_some(()))
    };
    let limit = session.args.duration("timeout")?;
    let late =
        || local_error(format!("timed out waiting for the condition on {}/{}", target.resource.plural, target.name));
    with_timeout(limit, follow(&session.api, target, condition)).await?.ok_or_else(late)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};
    use crate::resource::resources::Resource;

    fn args(line: &str) -> Args {
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        flags::parse(&verbs::flags_of("delete"), &words).unwrap()
    }

    fn grace(line: &str) -> Value {
        options(&args(line)).unwrap()["gracePeriodSeconds"].clone()
    }

    #[test]
    fn rejects_incompatible_flags() {
        let wrong = [
            "pod a --now --grace-period=3",
            "pod a --force --grace-period=5",
            "pods --all -l a=b",
            "pods --all --field-selector=a=b",
            "pod a -o yaml",
        ];
        wrong.iter().for_each(|line| assert!(check(&args(line)).is_err(), "{line}"));
        let right = ["pod a --force --grace-period=0", "pod a --now", "pods --all -o name", "pod a --grace-period=-1"];
        right.iter().for_each(|line| assert!(check(&args(line)).is_ok(), "{line}"));
        assert!(ignores_not_found(&args("pods --field-selector=a=b")) && !ignores_not_found(&args("pod a")));
    }

    #[test]
    fn output_names_the_namespace() {
        let target = |word: &str, namespaced: bool| Target {
            resource: Resource { kind: word.into(), singular: word.into(), namespaced, ..Resource::default() },
            namespace: if namespaced { "shop".into() } else { String::new() },
            name: "a".into(),
        };
        assert_eq!(line(&target("pod", true), false, DryRun::Off), "pod \"a\" deleted from shop namespace");
        let told = line(&target("pod", true), true, DryRun::Server);
        assert_eq!(told, "pod \"a\" force deleted from shop namespace (server dry run)");
        assert_eq!(line(&target("node", false), false, DryRun::Off), "node \"a\" deleted");
    }

    #[test]
    fn zero_grace_period_requires_force() {
        assert_eq!(grace("pod a"), Value::Null);
        assert_eq!(grace("pod a --grace-period=0"), 1);
        assert_eq!(grace("pod a --force"), 0);
        assert_eq!(grace("pod a --force --grace-period=5"), 5);
        assert_eq!(grace("pod a --now"), 1);
        assert_eq!(grace("pod a --grace-period=-1"), Value::Null);
    }
}
