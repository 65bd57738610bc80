//! Checks for incompatible flags, per command, with upstream's error messages. The checks do no I/O and run before any
//! request.

use crate::cli::dry_run::DryRun;
use crate::cli::flags::Args;
use crate::error::{Result, local_error};

struct ConflictRule {
    verbs: &'static [&'static str],
    is_violated: fn(&Args) -> bool,
    /// `{output}` is replaced with the value of `-o`.
    message: &'static str,
}

const fn rule(verbs: &'static [&'static str], is_violated: fn(&Args) -> bool, message: &'static str) -> ConflictRule {
    ConflictRule { verbs, is_violated, message }
}

const METADATA_COMMANDS: &[&str] = &["label", "annotate", "set env"];
const LOCAL: &[&str] = &[
    "patch",
    "label",
    "annotate",
    "set env",
    "set image",
    "set resources",
    "set selector",
    "set serviceaccount",
    "set subject",
];

static RULES: &[ConflictRule] = &[
    rule(
        &["get"],
        |args| args.has("raw") && !args.words.is_empty(),
        "arguments may not be passed when --raw is specified",
    ),
    rule(
        &["get"],
        |args| args.has("raw") && (watches(args) || args.non_empty("selector").is_some()),
        "--raw may not be specified with other flags that filter the server request or alter the output",
    ),
    rule(
        &["get", "create", "replace", "delete"],
        |args| args.has("raw") && args.non_empty("output").is_some(),
        "--raw and --output are mutually exclusive",
    ),
    rule(
        &["get"],
        |args| args.on("show-labels") && args.non_empty("output").is_some_and(|output| output != "wide"),
        "--show-labels option cannot be used with {output} printer",
    ),
    rule(
        &["get"],
        |args| args.on("output-watch-events") && !watches(args),
        "--output-watch-events option can only be used with --watch or --watch-only",
    ),
    rule(&["delete"], |args| args.has("raw") && args.on("interactive"), "--interactive can not be used with --raw"),
    rule(
        &["apply"],
        |args| args.on("server-side") && is_dry(args, DryRun::Client),
        "--dry-run=client doesn't work with --server-side (did you mean --dry-run=server instead?)",
    ),
    rule(&["apply"], |args| args.on("server-side") && args.on("force"), "--force cannot be used with --server-side"),
    rule(
        &["apply"],
        |args| args.on("force") && is_dry(args, DryRun::Server),
        "--dry-run=server cannot be used with --force",
    ),
    rule(
        LOCAL,
        |args| args.on("local") && is_dry(args, DryRun::Server),
        "cannot specify --local and --dry-run=server - did you mean --dry-run=client?",
    ),
    rule(
        METADATA_COMMANDS,
        |args| args.on("list") && args.non_empty("output").is_some(),
        "--list and --output may not be specified together",
    ),
    rule(&["create job"], |args| args.has("from") == args.has("image"), "either --image or --from must be specified"),
    rule(
        &["create job"],
        |args| args.has("from") && args.dash.is_some_and(|dash| dash < args.words.len()),
        "cannot specify --from and command",
    ),
    rule(
        &["create deployment"],
        |args| args.all("image").len() > 1 && args.dash.is_some_and(|dash| dash < args.words.len()),
        "cannot specify multiple --image options and command",
    ),
    rule(
        &["create configmap", "create secret generic"],
        |args| args.has("from-env-file") && (args.has("from-file") || args.has("from-literal")),
        "from-env-file cannot be combined with from-file or from-literal",
    ),
    rule(
        &["run"],
        |args| args.on("tty") && !args.on("stdin"),
        "-i/--stdin is required for containers with -t/--tty=true",
    ),
    rule(
        &["run"],
        |args| args.on_or("attach", args.on("stdin")) && (is_dry(args, DryRun::Client) || is_dry(args, DryRun::Server)),
        "--dry-run=[server|client] can't be used with attached containers options (--attach, --stdin, or --tty)",
    ),
];

fn watches(args: &Args) -> bool {
    args.on("watch") || args.on("watch-only")
}

fn is_dry(args: &Args, wanted: DryRun) -> bool {
    DryRun::from_args(args).is_ok_and(|dry| dry == wanted)
}

pub(crate) fn check(verb: &str, args: &Args) -> Result<()> {
    let broken = RULES.iter().find(|rule| rule.verbs.contains(&verb) && (rule.is_violated)(args));
    let output = args.text("output").unwrap_or_default();
    broken.map_or(Ok(()), |rule| Err(local_error(rule.message.replace("{output}", output))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    fn error_for(verb: &str, line: &str) -> Option<String> {
        let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        let args = flags::parse(&verbs::flags_of(verb), &words).unwrap();
        check(verb, &args).err().map(|error| error.message())
    }

    #[test]
    fn rejects_incompatible_flags() {
        for (verb, line) in [
            ("get", "--raw /api pods"),
            ("get", "--raw /api -o json"),
            ("get", "pods --output-watch-events"),
            ("apply", "-f a --server-side --dry-run=client"),
            ("apply", "-f a --force --dry-run=server"),
            ("set image", "-f a --local --dry-run=server a=b"),
            ("label", "pod a --list -o yaml"),
            ("create job", "a"),
            ("create job", "a --from=cronjob/b -- sh"),
            ("create deployment", "a --image=b --image=c -- sh"),
            ("create configmap", "a --from-env-file=b --from-literal=c=d"),
            ("create secret generic", "a --from-env-file=b --from-file=c"),
            ("run", "a --image=b -it --dry-run=client -- sh"),
            ("run", "a --image=b -t"),
        ] {
            assert!(error_for(verb, line).is_some(), "{verb} {line}");
        }
        let why = "--show-labels option cannot be used with json printer";
        assert_eq!(error_for("get", "pods --show-labels -o json").as_deref(), Some(why));
    }

    #[test]
    fn accepts_compatible_flags() {
        for (verb, line) in [
            ("get", "--raw /api"),
            ("get", "pods -w --output-watch-events --show-labels -o wide"),
            ("apply", "-f a --server-side --dry-run=server"),
            ("set image", "-f a --local --dry-run=client a=b"),
            ("create job", "a --image=b -- sh"),
            ("create job", "a --from=cronjob/b"),
            ("create configmap", "a --from-file=b --from-literal=c=d"),
            ("run", "a --image=b -it --dry-run=none"),
            ("run", "a --image=b -f c -k d -R --stdin --attach=false --dry-run=server"),
        ] {
            assert_eq!(error_for(verb, line), None, "{verb} {line}");
        }
    }

    #[test]
    fn rules_name_existing_commands() {
        let mut named = RULES.iter().flat_map(|rule| rule.verbs);
        assert!(named.all(|name| verbs::all().any(|verb| verb.name == *name)));
    }
}
