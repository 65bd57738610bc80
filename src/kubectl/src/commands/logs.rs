//! `kubectl logs`, of one container or many.

use futures::future::try_join_all;
use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Error, Result, local_error};
use crate::printers::output::print_bytes;
use crate::resource::pods;
use crate::resource::session::Session;
use crate::transport::api::{ApiRequest, JSON, segment, with_query};

/// The default of `--max-log-requests`.
const DEFAULT_MAX_LOG_REQUESTS: i64 = 5;

/// One container's log.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LogSource {
    path: String,
    /// Printed before each line.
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
            ignore_error_if_requested(args, show(session, source).await)?;
        }
        return Ok(());
    }
    let most = args.number("max-log-requests")?.unwrap_or(DEFAULT_MAX_LOG_REQUESTS);
    if sources.len() > 1 && i64::try_from(sources.len()).unwrap_or(i64::MAX) > most {
        return Err(local_error(format!(
            "you are attempting to follow {} log streams, but maximum allowed concurrency is {most}, use --max-log-requests to \
             increase the limit",
            sources.len()
        )));
    }
    let followed =
        sources.iter().map(|source| async move { ignore_error_if_requested(args, show(session, source).await) });
    try_join_all(followed).await.map(drop)
}

/// With `--ignore-errors`, prints an error and continues with the other logs.
fn ignore_error_if_requested(args: &Args, outcome: Result<()>) -> Result<()> {
    match outcome {
        Err(error) if args.on("ignore-errors") => {
            eprintln!("{error}");
            Ok(())
        }
        outcome => outcome,
    }
}

/// Rejects incompatible flags.
fn check(args: &Args) -> Result<()> {
    let inline = args.words.get(1).filter(|_| args.dash.is_none()).map(String::as_str);
    let below = |name: &str, least: i64| Ok::<_, Error>(args.number(name)?.is_some_and(|given| given < least));
    if args.has("since-time") && args.duration("since")?.is_some() {
        return Err(local_error("at most one of `sinceTime` or `sinceSeconds` may be specified"));
    } else if let Some(name) = inline.or_else(|| args.non_empty("container")).filter(|_| args.on("all-containers")) {
        return Err(local_error(format!("--all-containers=true should not be specified with container name {name}")));
    } else if inline.is_some() && args.has("container") {
        return Err(local_error("only one of -c or an inline [CONTAINER] arg is allowed"));
    } else if below("limit-bytes", 0)? {
        return Err(local_error("--limit-bytes must be greater than 0"));
    } else if below("tail", -1)? {
        return Err(local_error("--tail must be greater than or equal to -1"));
    }
    Ok(())
}

async fn pods(session: &Session) -> Result<Vec<Value>> {
    let args = &session.args;
    let pods = session.built_in_resource("pods")?;
    match (args.words.as_slice(), args.non_empty("selector")) {
        ([], Some(_)) => {
            let found = session.list(&session.list_path(&pods), JSON).await?;
            if found.is_empty() {
                eprintln!("No resources found in {} namespace.", session.api.namespace);
            }
            Ok(found)
        }
        ([_, ..], Some(_)) => Err(local_error("only a selector (-l) or a POD name is allowed")),
        ([word, ..], None) => {
            let target = pods::resolve(session, word).await?;
            let mut found = pods::for_target(session, &target).await.map_err(|error| match error.has_code(404) {
                true => local_error(format!(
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
                return Err(local_error(format!("no pods found for {}", target.display_name())));
            }
            Ok(found)
        }
        ([], None) => Err(local_error(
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

fn source(session: &Session, pod: &Value, container: &str) -> Result<LogSource> {
    let args = &session.args;
    let name = pods::name(pod);
    let namespace = pod["metadata"]["namespace"].as_str().unwrap_or(&session.api.namespace);
    let switch = |name: &str| if args.on(name) { "true" } else { "" };
    let since = args.duration("since")?.map(|span| span.as_secs().max(1).to_string()).unwrap_or_default();
    // With a selector, default to the last 10 lines to avoid flooding the output.
    let tail = args.number("tail")?.or_else(|| args.non_empty("selector").map(|_| 10)).filter(|tail| *tail >= 0);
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
    let path = format!("{}/{}/log", session.built_in_resource("pods")?.path(Some(namespace)), segment(name));
    let prefix =
        if args.on("prefix") || args.on("all-pods") { format!("[pod/{name}/{container}] ") } else { String::new() };
    Ok(LogSource { path: with_query(&path, &query), prefix })
}

async fn show(session: &Session, source: &LogSource) -> Result<()> {
    let mut stream = session.api.stream(ApiRequest::get(source.path.as_str()).accept("*/*")).await?;
    if source.prefix.is_empty() && session.args.non_empty("selector").is_none() {
        while let Some(bytes) = stream.next().await? {
            print_bytes(&bytes)?;
        }
        return Ok(());
    }
    // Write whole lines, so that concurrent streams do not interleave within a line.
    let mut lines = stream.lines();
    while let Some(line) = lines.next().await? {
        print_bytes(&[source.prefix.as_bytes(), &line].concat())?;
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
    fn rejects_incompatible_flags() {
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
    fn failed_log_aborts_unless_errors_are_ignored() {
        assert!(ignore_error_if_requested(&args("-f -l a=b"), Err(local_error("gone"))).is_err());
        assert!(ignore_error_if_requested(&args("-f -l a=b --ignore-errors"), Err(local_error("gone"))).is_ok());
    }
}
