//! The verbs: which there are ([`table`]), which one a command line names, and who does it.

mod help;
mod table;

use std::pin::Pin;

use crate::cli::flags::{self, Args, Flag, Takes};
use crate::cli::{conflicts, plugins, record};
use crate::commands::{
    apply, auth, certificates, change, cluster, completion, config, copy, create, debug, delete, describe, diff, drain,
    dump, edit, events, exec, explain, get, logs, port_forward, proxy, reconcile, rollout, scale, set, top, wait,
};
use crate::configuration::oidc;
use crate::configuration::preferences::{self, Preferences};
use crate::configuration::programs::Programs;
use crate::error::{Error, Result, told};
use crate::kustomize;
use crate::resource::session::Session;
use crate::transport::{api, verbose};
use table::{GLOBAL, VERBS, caring, containers, creating, workloads};

/// A verb, of one word or several (`rollout status`).
#[derive(Debug)]
pub(crate) struct Verb {
    pub(crate) name: &'static str,
    /// What stands after it.
    pub(crate) usage: &'static str,
    pub(crate) about: &'static str,
    pub(crate) flags: &'static [&'static [Flag]],
}

pub(crate) fn all() -> impl Iterator<Item = &'static Verb> {
    [VERBS, containers::VERBS, workloads::VERBS, caring::VERBS, creating::VERBS].into_iter().flatten()
}

/// A verb's own flags go before those that all have.
pub(crate) fn flags_of(name: &str) -> Vec<Flag> {
    let own = all().find(|verb| verb.name == name).map_or(&[][..], |verb| verb.flags);
    own.iter().copied().flatten().chain(GLOBAL).copied().collect()
}

/// Other names of words.
fn proper(word: &str, within: &str) -> String {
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

/// Where the first word is that is neither a flag nor a flag's value.
fn first_word(args: &[String], flags: &[Flag]) -> Option<usize> {
    let mut args = args.iter().enumerate();
    while let Some((at, arg)) = args.next() {
        if arg == "--" {
            return None;
        } else if !arg.starts_with('-') || arg == "-" {
            return Some(at);
        }
        let takes = |flag: &&Flag| {
            flag.takes == Takes::Value
                && (*arg == format!("--{}", flag.name) || flag.short.is_some_and(|short| *arg == format!("-{short}")))
        };
        if flags.iter().any(|flag| takes(&flag)) {
            args.next();
        }
    }
    None
}

/// The verb that a command line names, and the rest of it.
pub(crate) fn find(args: &[String]) -> Option<(&'static Verb, Vec<String>)> {
    let (_, found, rest) = walk(args);
    found.map(|verb| (verb, rest))
}

/// The words that name a verb or the beginning of some, the verb, and the rest.
fn walk(args: &[String]) -> (String, Option<&'static Verb>, Vec<String>) {
    let (mut rest, mut name, mut found) = (args.to_vec(), String::new(), None::<&'static Verb>);
    while let Some(at) = first_word(&rest, &flags_of(&name)) {
        let longer = proper(&rest[at], &name);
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

/// What a command line without a verb names: `nope`, `set nope`. `None`: only the beginning of verbs, such as `rollout`.
fn unknown(args: &[String]) -> Option<String> {
    let (begun, _, rest) = walk(args);
    match first_word(&rest, GLOBAL) {
        None if !begun.is_empty() => None,
        next => Some(format!("{begun} {}", next.map_or("", |at| rest[at].as_str())).trim().to_owned()),
    }
}

/// Where the first word of a command line is.
pub(crate) fn first(args: &[String]) -> Option<usize> {
    first_word(args, GLOBAL)
}

/// Whether verbs begin with the first word.
pub(crate) fn begins(args: &[String]) -> bool {
    all().any(|verb| verb.name.split(' ').next() == args.first().map(String::as_str))
}

pub(crate) async fn run(args: Vec<String>) -> Result<()> {
    verbose::begin(&args);
    match args.first().map(String::as_str) {
        Some("__complete") => return completion::complete(&args[1..]).await,
        Some("options") => return help::options(),
        None | Some("help" | "--help" | "-h") => return help::show(args.get(1..).unwrap_or_default()),
        _ => {}
    }
    // A file that is wrong, or not there yet, is no hindrance to what sets it right.
    let is_about_it = first(&args).is_some_and(|at| args[at] == "kuberc");
    let own = if is_about_it { Preferences::default() } else { Preferences::load(&args)? };
    let args = own.expanded(args)?;
    let Some((verb, rest)) = find(&args) else {
        if !begins(&args) {
            plugins::run(&args, 1)?;
        }
        let wants_help = args.iter().any(|arg| arg == "--help" || arg == "-h");
        let Some(word) = unknown(&args).filter(|_| !wants_help) else {
            return help::show(&args);
        };
        return Err(told(help::unknown(&word)));
    };
    if verb.name == "create" {
        // For types that it does not know, as upstream.
        plugins::run(&args, 2)?;
    }
    let outcome = one(verb, &own.completed(verb.name, rest)?, own.programs()?).await;
    if verb.name == "diff" { diff::ended(outcome) } else { outcome }
}

async fn one(verb: &'static Verb, rest: &[String], programs: Programs) -> Result<()> {
    let wrong = |error| told(format!("{error}\nSee 'kubectl {} --help' for usage.", verb.name));
    let mut parsed = flags::parse(&flags_of(verb.name), rest).map_err(wrong)?;
    parsed.command = record::command(verb.name, rest);
    parsed.programs = programs;
    if parsed.on("help") {
        return help::of(verb);
    }
    conflicts::check(verb.name, &parsed)?;
    let is_strict = parsed.on("warnings-as-errors");
    match alone(verb.name, &parsed) {
        Some(done) => done,
        None if verb.name == "version" => cluster::version(&parsed).await,
        None => {
            if !parsed.on("local") {
                Box::pin(oidc::renew(&parsed)).await?;
            }
            let session = Session::start(parsed)?;
            let outcome = match Box::pin(cluster::match_version(&session)).await {
                Ok(()) => with_cluster(verb.name, &session).await,
                refused => refused,
            };
            session.end(outcome)
        }
    }?;
    match api::warnings() {
        count @ 1.. if is_strict => Err(told(format!("{count} warning{} received", if count == 1 { "" } else { "s" }))),
        _ => Ok(()),
    }
}

/// Verbs that need no cluster.
fn alone(name: &str, args: &Args) -> Option<Result<()>> {
    Some(match name {
        "completion" => completion::script(args),
        "kustomize" => kustomize::run(args),
        "plugin list" => plugins::list(args),
        "config view" => config::view(args),
        "config get-contexts" => config::contexts(args),
        "config get-clusters" => config::names(args, "clusters"),
        "config get-users" => config::names(args, "users"),
        "config current-context" => config::current(args),
        "config use-context" => config::choose(args),
        "config set-context" => config::set(args),
        "config delete-context" => config::delete(args),
        "config rename-context" => config::entries::rename_context(args),
        "config set-cluster" => config::entries::set_cluster(args),
        "config set-credentials" => config::entries::set_credentials(args),
        "config delete-cluster" => config::entries::remove(args, "clusters"),
        "config delete-user" => config::entries::remove(args, "users"),
        "config set" => config::entries::set_property(args),
        "config unset" => config::entries::unset(args),
        "kuberc set" => preferences::change::set(args),
        "kuberc view" => preferences::change::view(args),
        _ => return None,
    })
}

type Work<'s> = Pin<Box<dyn Future<Output = Result<()>> + 's>>;

async fn with_cluster(name: &str, session: &Session) -> Result<()> {
    let work = common(name, session).or_else(|| further(name, session));
    match work {
        Some(work) => work.await,
        None if name.starts_with("create ") => create::run(session, &name["create ".len()..]).await,
        None => Err(Error::Told(format!("{name} is not built"))),
    }
}

fn common<'s>(name: &str, session: &'s Session) -> Option<Work<'s>> {
    let work: Work<'s> = match name {
        "get" => Box::pin(get::run(session)),
        "describe" => Box::pin(describe::run(session)),
        "apply" => Box::pin(apply::run(session)),
        "apply view-last-applied" => Box::pin(apply::last::view(session)),
        "apply edit-last-applied" => Box::pin(edit::last_applied(session)),
        "apply set-last-applied" => Box::pin(apply::last::set(session)),
        "create" => Box::pin(create::files(session)),
        "replace" => Box::pin(create::replace(session)),
        "run" => Box::pin(create::pod(session)),
        "expose" => Box::pin(create::expose(session)),
        "edit" => Box::pin(edit::run(session)),
        "patch" => Box::pin(change::patch(session)),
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

fn further<'s>(name: &str, session: &'s Session) -> Option<Work<'s>> {
    let work: Work<'s> = match name {
        "rollout status" => Box::pin(rollout::status(session)),
        "rollout history" => Box::pin(rollout::history(session)),
        "rollout undo" => Box::pin(rollout::undo(session)),
        "rollout restart" => Box::pin(rollout::restart(session)),
        "rollout pause" => Box::pin(rollout::pause(session, true)),
        "rollout resume" => Box::pin(rollout::pause(session, false)),
        "label" => Box::pin(change::label(session)),
        "annotate" => Box::pin(change::annotate(session)),
        "taint" => Box::pin(change::taint(session)),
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
        "auth reconcile" => Box::pin(reconcile::run(session)),
        "api-resources" => Box::pin(cluster::resources(session)),
        "api-versions" => Box::pin(cluster::versions(session)),
        "cluster-info" => Box::pin(cluster::info(session)),
        "cluster-info dump" => Box::pin(dump::run(session)),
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
    fn the_verb_is_found_among_flags() {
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
    fn a_word_of_another_program_leads_to_the_verb() {
        assert_eq!(help::unknown("list"), "unknown command \"list\" for \"kubectl\"\n\nDid you mean this?\n\tget");
        assert!(help::unknown("aply").ends_with("Did you mean this?\n\tapply"));
        assert!(help::unknown("somewhere").ends_with("lists those there are"));
    }

    #[test]
    fn the_beginning_of_verbs_gets_help_and_a_verb_that_is_none_an_error() {
        let unknown = |line: &str| super::unknown(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(unknown("nope x"), Some("nope".to_owned()));
        assert_eq!(unknown("-n a set nope deploy/web A=b"), Some("set nope".to_owned()));
        assert_eq!(unknown("-n a rollout"), None);
        assert_eq!(unknown("create secret"), None);
    }

    #[test]
    fn flags_of_upstreams_programs_themselves_harm_no_command() {
        let words: Vec<_> = "--disable-compression --kuberc off get pods".split(' ').map(str::to_owned).collect();
        let (verb, rest) = find(&words).unwrap();
        let parsed = flags::parse(&flags_of(verb.name), &rest).unwrap();
        assert_eq!((verb.name, parsed.words), ("get", vec!["pods".to_owned()]));
    }

    #[test]
    fn no_verb_has_a_flag_twice() {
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
