//! Finds the command that a command line names in [`table`], and dispatches it.

mod help;
mod table;

use std::pin::Pin;

use crate::cli::dry_run::DryRun;
use crate::cli::flags::{self, Args, Flag, FlagArity};
use crate::cli::{flag_conflicts, plugins, record};
use crate::commands::{
    apply, auth, auth_reconcile, certificates, cluster, cluster_info_dump, completion, config, copy, create, debug,
    delete, describe, diff, drain, edit, events, exec, explain, get, logs, patching, port_forward, proxy, rollout,
    scale, set, top, wait,
};
use crate::configuration::credential_plugin_policy::PluginPolicy;
use crate::configuration::kuberc::{self, Preferences};
use crate::configuration::oidc;
use crate::error::{Error, Result, local_error};
use crate::kustomize;
use crate::resource::session::Session;
use crate::transport::{api, verbose};
use table::{GLOBAL, VERBS, cluster_admin, containers, generators, workloads};

/// A command of one or more words, such as `rollout status`.
#[derive(Debug)]
pub(crate) struct Verb {
    pub(crate) name: &'static str,
    /// The arguments in the usage line.
    pub(crate) usage: &'static str,
    pub(crate) about: &'static str,
    pub(crate) flags: &'static [&'static [Flag]],
}

pub(crate) fn all() -> impl Iterator<Item = &'static Verb> {
    [VERBS, containers::VERBS, workloads::VERBS, cluster_admin::VERBS, generators::VERBS].into_iter().flatten()
}

/// A command's flags, followed by the global flags.
pub(crate) fn flags_of(name: &str) -> Vec<Flag> {
    let own = all().find(|verb| verb.name == name).map_or(&[][..], |verb| verb.flags);
    own.iter().copied().flatten().chain(GLOBAL).copied().collect()
}

/// Resolves aliases of command words, and appends the word to `within`.
fn canonical_name(word: &str, within: &str) -> String {
    let proper = match (within, word) {
        ("create", "deploy") => "deployment",
        ("create", "cm") => "configmap",
        ("create", "ns") => "namespace",
        ("create", "sa") => "serviceaccount",
        ("create" | "", "svc") => "service",
        ("create", "resourcequota") => "quota",
        ("create", "pdb") => "poddisruptionbudget",
        ("create", "pc") => "priorityclass",
        ("create", "cj") => "cronjob",
        ("create", "ing") => "ingress",
        ("top", "pods" | "po") => "pod",
        ("top", "nodes" | "no") => "node",
        ("set", "images") => "image",
        ("set", "sa") => "serviceaccount",
        ("config", "use") => "use-context",
        _ => word,
    };
    if within.is_empty() { proper.to_owned() } else { format!("{within} {proper}") }
}

/// The index of the first argument that is neither a flag nor a flag's value.
fn first_word(args: &[String], flags: &[Flag]) -> Option<usize> {
    let mut args = args.iter().enumerate();
    while let Some((at, arg)) = args.next() {
        if arg == "--" {
            return None;
        } else if !arg.starts_with('-') || arg == "-" {
            return Some(at);
        }
        let takes = |flag: &&Flag| {
            flag.takes == FlagArity::Value
                && (*arg == format!("--{}", flag.name) || flag.short.is_some_and(|short| *arg == format!("-{short}")))
        };
        if flags.iter().any(|flag| takes(&flag)) {
            args.next();
        }
    }
    None
}

/// Returns the command that the arguments name, and the remaining arguments.
pub(crate) fn find(args: &[String]) -> Option<(&'static Verb, Vec<String>)> {
    let (_, found, rest) = walk(args);
    found.map(|verb| (verb, rest))
}

/// Returns the matched command name or prefix, the command if there is one, and the remaining arguments.
fn walk(args: &[String]) -> (String, Option<&'static Verb>, Vec<String>) {
    let (mut rest, mut name, mut found) = (args.to_vec(), String::new(), None::<&'static Verb>);
    while let Some(at) = first_word(&rest, &flags_of(&name)) {
        let longer = canonical_name(&rest[at], &name);
        let exact = all().find(|verb| verb.name == longer);
        let begins = all().any(|verb| verb.name.strip_prefix(&longer).is_some_and(|more| more.starts_with(' ')));
        if exact.is_none() && !begins {
            break;
        }
        rest.remove(at);
        (name, found) = (longer, exact);
        if !begins {
            break;
        }
    }
    (name, found, rest)
}

/// The name of an unknown command, such as `nope` or `set nope`. Returns `None` for a command group such as `rollout`.
fn unknown(args: &[String]) -> Option<String> {
    let (begun, _, rest) = walk(args);
    match first_word(&rest, GLOBAL) {
        None if !begun.is_empty() => None,
        next => Some(format!("{begun} {}", next.map_or("", |at| rest[at].as_str())).trim().to_owned()),
    }
}

/// The index of the first positional argument.
pub(crate) fn first(args: &[String]) -> Option<usize> {
    first_word(args, GLOBAL)
}

/// Whether any command starts with the first argument.
pub(crate) fn begins(args: &[String]) -> bool {
    all().any(|verb| verb.name.split(' ').next() == args.first().map(String::as_str))
}

pub(crate) async fn run(args: Vec<String>) -> Result<()> {
    verbose::init(&args);
    match args.first().map(String::as_str) {
        Some("__complete") => return completion::complete(&args[1..]).await,
        Some("options") => return help::options(),
        None | Some("help" | "--help" | "-h") => return help::show(args.get(1..).unwrap_or_default()),
        _ => {}
    }
    // An invalid or missing kuberc must not block the commands that fix it.
    let is_kuberc_command = first(&args).is_some_and(|at| args[at] == "kuberc");
    let own = if is_kuberc_command { Preferences::default() } else { Preferences::load(&args)? };
    let args = own.expanded(args)?;
    let Some((verb, rest)) = find(&args) else {
        if !begins(&args) {
            plugins::run(&args, 1)?;
        }
        let wants_help = args.iter().any(|arg| arg == "--help" || arg == "-h");
        let Some(word) = unknown(&args).filter(|_| !wants_help) else {
            return help::show(&args);
        };
        return Err(local_error(help::unknown(&word)));
    };
    if verb.name == "create" {
        // As upstream does, try plugins for unknown `create` types.
        plugins::run(&args, 2)?;
    }
    let outcome = run_command(verb, &own.with_defaults(verb.name, rest)?, own.plugin_policy()?).await;
    if verb.name == "diff" { diff::map_exit_code(outcome) } else { outcome }
}

async fn run_command(verb: &'static Verb, rest: &[String], programs: PluginPolicy) -> Result<()> {
    let wrong = |error| local_error(format!("{error}\nSee 'kubectl {} --help' for usage.", verb.name));
    let mut parsed = flags::parse(&flags_of(verb.name), rest).map_err(wrong)?;
    parsed.command = record::command(verb.name, rest);
    parsed.plugin_policy = programs;
    if parsed.on("help") {
        return help::print_command_help(verb);
    }
    flag_conflicts::check(verb.name, &parsed)?;
    let is_strict = parsed.on("warnings-as-errors");
    match run_offline(verb.name, &parsed) {
        Some(done) => done,
        None if verb.name == "version" => cluster::version(&parsed).await,
        None => {
            if !parsed.on("local") {
                Box::pin(oidc::renew(&parsed)).await?;
            }
            let only_generates = verb.name.starts_with("create ") && DryRun::from_args(&parsed)? == DryRun::Client;
            let session =
                if only_generates { Session::start_with_optional_cluster(parsed)? } else { Session::start(parsed)? };
            let outcome = match Box::pin(cluster::match_version(&session)).await {
                Ok(()) => with_cluster(verb.name, &session).await,
                refused => refused,
            };
            session.finish(outcome)
        }
    }?;
    match api::warnings() {
        count @ 1.. if is_strict => {
            Err(local_error(format!("{count} warning{} received", if count == 1 { "" } else { "s" })))
        }
        _ => Ok(()),
    }
}

/// Runs the commands that need no cluster.
fn run_offline(name: &str, args: &Args) -> Option<Result<()>> {
    Some(match name {
        "completion" => completion::script(args),
        "kustomize" => kustomize::run(args),
        "plugin list" => plugins::list(args),
        "config view" => config::view(args),
        "config get-contexts" => config::contexts(args),
        "config get-clusters" => config::names(args, "clusters"),
        "config get-users" => config::names(args, "users"),
        "config current-context" => config::current(args),
        "config use-context" => config::use_context(args),
        "config set-context" => config::set(args),
        "config delete-context" => config::delete(args),
        "config rename-context" => config::entries::rename_context(args),
        "config set-cluster" => config::entries::set_cluster(args),
        "config set-credentials" => config::entries::set_credentials(args),
        "config delete-cluster" => config::entries::remove(args, "clusters"),
        "config delete-user" => config::entries::remove(args, "users"),
        "config set" => config::entries::set_property(args),
        "config unset" => config::entries::unset(args),
        "kuberc set" => kuberc::commands::set(args),
        "kuberc view" => kuberc::commands::view(args),
        _ => return None,
    })
}

type CommandFuture<'s> = Pin<Box<dyn Future<Output = Result<()>> + 's>>;

async fn with_cluster(name: &str, session: &Session) -> Result<()> {
    let work = object_command(name, session).or_else(|| other_command(name, session));
    match work {
        Some(work) => work.await,
        None if name.starts_with("create ") => create::run(session, &name["create ".len()..]).await,
        None => Err(Error::Local(format!("{name} is not implemented"))),
    }
}

fn object_command<'s>(name: &str, session: &'s Session) -> Option<CommandFuture<'s>> {
    let work: CommandFuture<'s> = match name {
        "get" => Box::pin(get::run(session)),
        "describe" => Box::pin(describe::run(session)),
        "apply" => Box::pin(apply::run(session)),
        "apply view-last-applied" => Box::pin(apply::last_applied::view(session)),
        "apply edit-last-applied" => Box::pin(edit::last_applied(session)),
        "apply set-last-applied" => Box::pin(apply::last_applied::set(session)),
        "create" => Box::pin(create::files(session)),
        "replace" => Box::pin(create::replace(session)),
        "run" => Box::pin(create::pod(session)),
        "expose" => Box::pin(create::expose(session)),
        "edit" => Box::pin(edit::run(session)),
        "patch" => Box::pin(patching::patch(session)),
        "delete" => Box::pin(delete::run(session)),
        "logs" => Box::pin(logs::run(session)),
        "exec" => Box::pin(exec::exec(session)),
        "attach" => Box::pin(exec::attach(session)),
        "debug" => Box::pin(debug::run(session)),
        "port-forward" => Box::pin(port_forward::run(session)),
        "cp" => Box::pin(copy::run(session)),
        "scale" => Box::pin(scale::run(session)),
        "set image" => Box::pin(set::image(session)),
        "set env" => Box::pin(set::env::run(session)),
        "set resources" => Box::pin(set::resources(session)),
        "set serviceaccount" => Box::pin(set::service_account(session)),
        "set selector" => Box::pin(set::selector(session)),
        "set subject" => Box::pin(set::subject(session)),
        "autoscale" => Box::pin(create::autoscale(session)),
        "wait" => Box::pin(wait::run(session)),
        "events" => Box::pin(events::run(session)),
        "diff" => Box::pin(diff::run(session)),
        _ => return None,
    };
    Some(work)
}

fn other_command<'s>(name: &str, session: &'s Session) -> Option<CommandFuture<'s>> {
    let work: CommandFuture<'s> = match name {
        "rollout status" => Box::pin(rollout::status(session)),
        "rollout history" => Box::pin(rollout::history(session)),
        "rollout undo" => Box::pin(rollout::undo(session)),
        "rollout restart" => Box::pin(rollout::restart(session)),
        "rollout pause" => Box::pin(rollout::pause(session, true)),
        "rollout resume" => Box::pin(rollout::pause(session, false)),
        "label" => Box::pin(patching::label(session)),
        "annotate" => Box::pin(patching::annotate(session)),
        "taint" => Box::pin(patching::taint(session)),
        "cordon" => Box::pin(drain::cordon(session, true)),
        "uncordon" => Box::pin(drain::cordon(session, false)),
        "drain" => Box::pin(drain::drain(session)),
        "top node" => Box::pin(top::nodes(session)),
        "top pod" => Box::pin(top::pods(session)),
        "certificate approve" => Box::pin(certificates::decide(session, "Approved")),
        "certificate deny" => Box::pin(certificates::decide(session, "Denied")),
        "explain" => Box::pin(explain::run(session)),
        "auth can-i" => Box::pin(auth::can_i(session)),
        "auth whoami" => Box::pin(auth::whoami(session)),
        "auth reconcile" => Box::pin(auth_reconcile::run(session)),
        "api-resources" => Box::pin(cluster::resources(session)),
        "api-versions" => Box::pin(cluster::versions(session)),
        "cluster-info" => Box::pin(cluster::info(session)),
        "cluster-info dump" => Box::pin(cluster_info_dump::run(session)),
        "proxy" => Box::pin(proxy::run(session)),
        _ => return None,
    };
    Some(work)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn named(line: &str) -> Option<(&'static str, String)> {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        find(&words).map(|(verb, rest)| (verb.name, rest.join(" ")))
    }

    #[test]
    fn finds_the_command_among_flags() {
        assert_eq!(named("-n a get pods"), Some(("get", "-n a pods".into())));
        assert_eq!(named("rollout -n a status deploy/x"), Some(("rollout status", "-n a deploy/x".into())));
        assert_eq!(named("create -f deployment"), Some(("create", "-f deployment".into())));
        assert_eq!(named("apply -f view-last-applied"), Some(("apply", "-f view-last-applied".into())));
        assert_eq!(named("apply view-last-applied deploy/x"), Some(("apply view-last-applied", "deploy/x".into())));
        assert_eq!(named("create svc nodeport x"), Some(("create service nodeport", "x".into())));
        assert_eq!(named("top pods"), Some(("top pod", String::new())));
        assert_eq!(named("config use home"), Some(("config use-context", "home".into())));
        assert_eq!(named("get rollout status"), Some(("get", "rollout status".into())));
        assert_eq!(named("rollout"), None);
        assert_eq!(named("nope"), None);
    }

    #[test]
    fn suggests_commands_for_other_tools_names() {
        assert_eq!(help::unknown("list"), "unknown command \"list\" for \"kubectl\"\n\nDid you mean this?\n\tget");
        assert!(help::unknown("aply").ends_with("Did you mean this?\n\tapply"));
        assert!(help::unknown("somewhere").ends_with("to list the commands"));
    }

    #[test]
    fn command_group_shows_help_and_unknown_command_fails() {
        let unknown = |line: &str| super::unknown(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(unknown("nope x"), Some("nope".to_owned()));
        assert_eq!(unknown("-n a set nope deploy/web A=b"), Some("set nope".to_owned()));
        assert_eq!(unknown("-n a rollout"), None);
        assert_eq!(unknown("create secret"), None);
    }

    #[test]
    fn accepts_upstream_global_flags() {
        let words: Vec<_> = "--disable-compression --kuberc off get pods".split(' ').map(str::to_owned).collect();
        let (verb, rest) = find(&words).unwrap();
        let parsed = flags::parse(&flags_of(verb.name), &rest).unwrap();
        assert_eq!((verb.name, parsed.words), ("get", vec!["pods".to_owned()]));
    }

    #[test]
    fn no_command_has_duplicate_flags() {
        for verb in all() {
            let mut seen = HashSet::new();
            let own = verb.flags.iter().copied().flatten();
            own.for_each(|flag| assert!(seen.insert(flag.name), "{}: {}", verb.name, flag.name));
            let mut letters = HashSet::new();
            let own = verb.flags.iter().copied().flatten();
            own.filter_map(|flag| flag.short)
                .for_each(|short| assert!(letters.insert(short), "{}: -{short}", verb.name));
        }
    }
}
