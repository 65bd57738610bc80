//! `kubectl delete`, which waits until what it deleted is gone.

use serde_json::{Value, json};

use crate::cli::dry::Dry;
use crate::cli::flags::Args;
use crate::error::{Error, Result, told};
use crate::printers::output::{Form, put, say};
use crate::resource::session::{Session, Target};
use crate::resource::watch::{follow, within};
use crate::transport::api::{Call, with_query};

async fn chosen(session: &Session) -> Result<Vec<Target>> {
    session.names_or_selector(&session.args.words)?;
    let (args, targets) = (&session.args, session.targets(&session.args.words, false).await?);
    let is_elsewhere = |target: &Target| !target.resource.namespaced;
    if args.filled("namespace").is_some() && !args.on("all-namespaces") && targets.iter().any(is_elsewhere) {
        eprintln!("Warning: deleting cluster-scoped resources, not scoped to the provided namespace");
    }
    Ok(targets)
}

/// What cannot be meant, or not together.
fn check(args: &Args) -> Result<()> {
    let (all, grace) = (args.on("all"), args.number("grace-period")?.unwrap_or(-1));
    let broken = [
        (args.on("now") && grace != -1, "--now and --grace-period cannot be specified together"),
        (all && args.filled("selector").is_some(), "cannot set --all and --selector at the same time"),
        (all && args.filled("field-selector").is_some(), "cannot set --all and --field-selector at the same time"),
        (args.on("force") && grace > 0, "--force and --grace-period greater than 0 cannot be specified together"),
    ];
    if let Some(output) = args.filled("output").filter(|output| *output != "name") {
        return Err(told(format!("unexpected -o output mode: {output}. We only support '-o name'")));
    }
    broken.iter().find(|(is_so, _)| *is_so).map_or(Ok(()), |(_, why)| Err(told(*why)))
}

/// Whether what is gone already is no error: a selector may have meant it.
fn forgives(args: &Args) -> bool {
    args.on_or("ignore-not-found", args.on("all") || args.has("selector") || args.has("field-selector"))
}

/// `pod "web" deleted from shop namespace`
pub(crate) fn line(target: &Target, force: bool, dry: Dry) -> String {
    let place =
        if target.resource.namespaced { format!(" from {} namespace", target.namespace) } else { String::new() };
    let done = format!("{}deleted{place}", if force { "force " } else { "" });
    format!("{} \"{}\" {}", target.resource.word(), target.name, dry.told(&done))
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    check(args)?;
    if let Some(path) = args.text("raw") {
        return put(&String::from_utf8_lossy(&session.api.bytes(Call::delete(path, &options(args)?)).await?));
    }
    let (dry, form, options) = (Dry::of(args)?, Form::of(args)?, options(args)?);
    let force = options["gracePeriodSeconds"] == 0;
    if force {
        eprintln!(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. \
             The resource may continue to run on the cluster indefinitely."
        );
    }
    let targets = chosen(session).await?;
    if targets.is_empty() {
        session.whole(())?;
        return say("No resources found");
    }
    if args.on("interactive") && !is_confirmed(&targets)? {
        return say("deletion is cancelled");
    }
    let (mut leaving, mut failure) = (Vec::new(), None::<Error>);
    for target in targets {
        match ask(session, &target, &options, dry).await {
            Ok(uid) => {
                match form {
                    Form::Name => say(target.shown())?,
                    _ => say(line(&target, force, dry))?,
                }
                leaving.push((target, uid));
            }
            Err(error) if error.is(404) && forgives(args) => {}
            Err(error) => {
                if let Some(former) = failure.replace(error) {
                    eprintln!("{former}");
                }
            }
        }
    }
    if dry == Dry::Not && args.on_or("wait", true) {
        for (target, uid) in &leaving {
            match gone(session, target, uid).await {
                // Who may delete an object need not be one who may see it.
                Err(error) if error.is(403) || error.is(405) => break,
                ended => ended?,
            }
        }
    }
    failure.map_or(Ok(()), Err)
}

/// Asks whoever sits there.
fn is_confirmed(targets: &[Target]) -> Result<bool> {
    let names: String = targets.iter().map(|target| format!("{}\n", target.shown())).collect();
    let count = targets.len();
    put(&format!(
        "You are about to delete the following {count} resource(s):\n{names}Do you want to continue? (y/N): "
    ))?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

/// How an object goes, by the flags of the command.
pub(crate) fn options(args: &Args) -> Result<Value> {
    let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions"});
    let cascade = match args.text("cascade").unwrap_or("background") {
        "background" | "true" => "Background",
        "foreground" => "Foreground",
        "orphan" | "false" => "Orphan",
        other => {
            return Err(told(format!(
                "invalid cascade value ({other}). Must be \"background\", \"foreground\", or \"orphan\""
            )));
        }
    };
    options["propagationPolicy"] = cascade.into();
    let force = args.on("force");
    let grace = match args.number("grace-period")?.filter(|grace| *grace >= 0) {
        _ if args.on("now") => Some(1),
        None if force => Some(0),
        // Killing at once may lose data: that takes --force.
        Some(0) if !force => Some(1),
        grace => grace,
    };
    if let Some(grace) = grace {
        options["gracePeriodSeconds"] = grace.into();
    }
    Ok(options)
}

/// Returns the UID of what goes.
async fn ask(session: &Session, target: &Target, options: &Value, dry: Dry) -> Result<String> {
    let answer = if dry == Dry::Client {
        session.api.json(Call::get(target.path())).await?
    } else {
        session.api.json(Call::delete(with_query(&target.path(), &[("dryRun", dry.query())]), options)).await?
    };
    let uid = if answer["kind"] == "Status" { &answer["details"]["uid"] } else { &answer["metadata"]["uid"] };
    Ok(uid.as_str().unwrap_or_default().to_owned())
}

/// Waits until an object is no more; another one of its name doesn't count.
pub(crate) async fn gone(session: &Session, target: &Target, uid: &str) -> Result<()> {
    let judge = |object: Option<&Value>| {
        Ok(object.is_none_or(|object| !uid.is_empty() && object["metadata"]["uid"] != uid).then_some(()))
    };
    let limit = session.args.span("timeout")?;
    let late = || told(format!("timed out waiting for the condition on {}/{}", target.resource.plural, target.name));
    within(limit, follow(&session.api, target, judge)).await?.ok_or_else(late)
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
    fn what_contradicts_itself_deletes_nothing() {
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
        assert!(forgives(&args("pods --field-selector=a=b")) && !forgives(&args("pod a")));
    }

    #[test]
    fn it_says_where_an_object_was() {
        let target = |word: &str, namespaced: bool| Target {
            resource: Resource { kind: word.into(), singular: word.into(), namespaced, ..Resource::default() },
            namespace: if namespaced { "shop".into() } else { String::new() },
            name: "a".into(),
        };
        assert_eq!(line(&target("pod", true), false, Dry::Not), "pod \"a\" deleted from shop namespace");
        let told = line(&target("pod", true), true, Dry::Server);
        assert_eq!(told, "pod \"a\" force deleted from shop namespace (server dry run)");
        assert_eq!(line(&target("node", false), false, Dry::Not), "node \"a\" deleted");
    }

    #[test]
    fn only_force_kills_at_once() {
        assert_eq!(grace("pod a"), Value::Null);
        assert_eq!(grace("pod a --grace-period=0"), 1);
        assert_eq!(grace("pod a --force"), 0);
        assert_eq!(grace("pod a --force --grace-period=5"), 5);
        assert_eq!(grace("pod a --now"), 1);
        assert_eq!(grace("pod a --grace-period=-1"), Value::Null);
    }
}
