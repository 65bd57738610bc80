//! `kubectl logs`, of one container or many.

use futures::future::try_join_all;
use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Error, Result, told};
use crate::printers::output::put_bytes;
use crate::resource::pods;
use crate::resource::session::Session;
use crate::transport::api::{Call, JSON, segment, with_query};

/// Followed at once, unless `--max-log-requests` says otherwise.
const FOLLOWED: i64 = 5;

/// One container's log.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Source {
    path: String,
    /// Before each line.
    prefix: String,
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    check(args)?;
    let pods = pods(session).await?;
    let mut sources = Vec::new();
    for pod in &pods {
        for container in containers(session, pod)? {
            sources.push(source(session, pod, &container)?);
        }
    }
    if !args.on("follow") {
        for source in &sources {
            forgiven(args, show(session, source).await)?;
        }
        return Ok(());
    }
    let most = args.number("max-log-requests")?.unwrap_or(FOLLOWED);
    if sources.len() > 1 && i64::try_from(sources.len()).unwrap_or(i64::MAX) > most {
        return Err(told(format!(
            "you are attempting to follow {} log streams, but maximum allowed concurrency is {most}, use --max-log-requests to \
             increase the limit",
            sources.len()
        )));
    }
    let followed = sources.iter().map(|source| async move { forgiven(args, show(session, source).await) });
    try_join_all(followed).await.map(drop)
}

/// `--ignore-errors`: the others go on where one log cannot be had.
fn forgiven(args: &Args, outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error) if args.on("ignore-errors") => {
            eprintln!("{error}");
            Ok(())
        }
        outcome => outcome,
    }
}

/// What cannot be meant together.
fn check(args: &Args) -> Result<()> {
    let inline = args.words.get(1).filter(|_| args.dash.is_none()).map(String::as_str);
    let below = |name: &str, least: i64| Ok::<_, Error>(args.number(name)?.is_some_and(|given| given < least));
    if args.has("since-time") && args.span("since")?.is_some() {
        return Err(told("at most one of `sinceTime` or `sinceSeconds` may be specified"));
    } else if let Some(name) = inline.or_else(|| args.filled("container")).filter(|_| args.on("all-containers")) {
        return Err(told(format!("--all-containers=true should not be specified with container name {name}")));
    } else if inline.is_some() && args.has("container") {
        return Err(told("only one of -c or an inline [CONTAINER] arg is allowed"));
    } else if below("limit-bytes", 0)? {
        return Err(told("--limit-bytes must be greater than 0"));
    } else if below("tail", -1)? {
        return Err(told("--tail must be greater than or equal to -1"));
    }
    Ok(())
}

async fn pods(session: &Session) -> Result<Vec<Value>> {
    let args = &session.args;
    let pods = session.known("pods")?;
    match (args.words.as_slice(), args.filled("selector")) {
        ([], Some(_)) => {
            let found = session.list(&session.list_path(&pods), JSON).await?;
            if found.is_empty() {
                eprintln!("No resources found in {} namespace.", session.api.namespace);
            }
            Ok(found)
        }
        ([_, ..], Some(_)) => Err(told("only a selector (-l) or a POD name is allowed")),
        ([word, ..], None) => {
            let target = pods::meant(session, word).await?;
            let mut found = pods::of(session, &target).await.map_err(|error| match error.is(404) {
                true => told(format!(
                    "error from server (NotFound): {} in namespace \"{}\"",
                    error.message(),
                    target.namespace
                )),
                false => error,
            })?;
            if found.len() > 1 && !args.on("all-pods") {
                eprintln!("Found {} pods, using pod/{}", found.len(), pods::name(&found[0]));
                found.truncate(1);
            }
            if found.is_empty() {
                return Err(told(format!("no pod of {} is there", target.shown())));
            }
            Ok(found)
        }
        ([], None) => Err(told(
            "expected 'logs [-f] [-p] (POD | TYPE/NAME) [-c CONTAINER]'.\nPOD or TYPE/NAME is a required argument for the logs command\nSee 'kubectl logs -h' for help and examples",
        )),
    }
}

fn containers(session: &Session, pod: &Value) -> Result<Vec<String>> {
    let args = &session.args;
    if args.on("all-containers") {
        let all = pods::containers(pod, &["initContainers", "containers", "ephemeralContainers"]);
        return Ok(all.into_iter().map(str::to_owned).collect());
    }
    let named =
        args.text("container").or_else(|| args.words.get(1).filter(|_| args.dash.is_none()).map(String::as_str));
    Ok(vec![pods::container(pod, named, false)?])
}

fn source(session: &Session, pod: &Value, container: &str) -> Result<Source> {
    let args = &session.args;
    let name = pods::name(pod);
    let namespace = pod["metadata"]["namespace"].as_str().unwrap_or(&session.api.namespace);
    let switch = |name: &str| if args.on(name) { "true" } else { "" };
    let since = args.span("since")?.map(|span| span.as_secs().max(1).to_string()).unwrap_or_default();
    // Many logs at once would be a flood.
    let tail = args.number("tail")?.or_else(|| args.filled("selector").map(|_| 10)).filter(|tail| *tail >= 0);
    let query: [(&str, &str); 9] = [
        ("container", container),
        ("follow", switch("follow")),
        ("previous", switch("previous")),
        ("timestamps", switch("timestamps")),
        ("insecureSkipTLSVerifyBackend", switch("insecure-skip-tls-verify-backend")),
        ("sinceSeconds", &since),
        ("sinceTime", args.text("since-time").unwrap_or_default()),
        ("tailLines", &tail.map(|tail| tail.to_string()).unwrap_or_default()),
        ("limitBytes", args.text("limit-bytes").filter(|limit| *limit != "0").unwrap_or_default()),
    ];
    let path = format!("{}/{}/log", session.known("pods")?.path(Some(namespace)), segment(name));
    let prefix =
        if args.on("prefix") || args.on("all-pods") { format!("[pod/{name}/{container}] ") } else { String::new() };
    Ok(Source { path: with_query(&path, &query), prefix })
}

async fn show(session: &Session, source: &Source) -> Result<()> {
    let mut stream = session.api.stream(Call::get(source.path.as_str()).accept("*/*")).await?;
    if source.prefix.is_empty() && session.args.filled("selector").is_none() {
        while let Some(bytes) = stream.next().await? {
            put_bytes(&bytes)?;
        }
        return Ok(());
    }
    // Of several that write at once, lines stay whole.
    let mut lines = stream.lines();
    while let Some(line) = lines.next().await? {
        put_bytes(&[source.prefix.as_bytes(), &line].concat())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    fn args(line: &str) -> Args {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        flags::parse(&verbs::flags_of("logs"), &words).unwrap()
    }

    #[test]
    fn what_contradicts_itself_is_refused() {
        let wrong = [
            "web --since=1m --since-time=2026-01-01T00:00:00Z",
            "web --all-containers -c app",
            "web app --all-containers",
            "web app -c app",
            "web --limit-bytes=-1",
            "web --tail=-2",
        ];
        wrong.iter().for_each(|line| assert!(check(&args(line)).is_err(), "{line}"));
        let right = ["web app", "web -c app --tail=-1", "web --all-containers --since=1m", "-l a=b --since=0s"];
        right.iter().for_each(|line| assert!(check(&args(line)).is_ok(), "{line}"));
    }

    #[test]
    fn one_log_that_is_not_there_ends_the_others_unless_errors_are_ignored() {
        assert!(forgiven(&args("-f -l a=b"), Err(told("gone"))).is_err());
        assert!(forgiven(&args("-f -l a=b --ignore-errors"), Err(told("gone"))).is_ok());
    }
}
