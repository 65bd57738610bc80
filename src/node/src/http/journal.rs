//! `/logs/?query=`: upstream's node log queries. A service's log comes from `journalctl`, or else from a file in the host's
//! log directory.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use http::{Response, StatusCode};
use jiff::Timestamp;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::Semaphore;
use tokio_util::io::ReaderStream;

use super::query::{QueryError, QueryString};
use super::responses::{self, Body};
use super::system_logs;

/// These three are upstream's limits.
const MAX_SERVICES: usize = 4;
const MAX_TAIL_LINES: i64 = 100_000;
const TIMEOUT: Duration = Duration::from_secs(30);
/// Limits the number of `journalctl` processes.
static QUERIES: Semaphore = Semaphore::const_new(8);
/// rk does the job of this service.
const KUBELET: &str = "kubelet";
const RK_SERVICES: [&str; 2] = ["rk", "rk-agent"];

#[derive(Debug, PartialEq, Eq)]
enum LogQuery {
    File(String),
    /// The options are arguments of `journalctl`.
    Services {
        names: Vec<String>,
        options: Vec<String>,
    },
}

/// `None` if the query has no parameter of a log query.
fn parse(query: &str) -> Result<Option<LogQuery>, String> {
    let query = QueryString(query);
    let options = options(&query).map_err(|error| error.to_string())?;
    let mut names = query.all("query");
    if names.is_empty() && options.is_empty() {
        return Ok(None);
    }
    names.retain(|name| !name.trim().is_empty());
    let is_service = |name: &String| {
        name.len() <= 256 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:@".contains(&byte))
    };
    let invalid = |reason: &str| Err(format!("query: Invalid value: {names:?}: {reason}"));
    match &names[..] {
        [] => invalid("query cannot be empty"),
        [file] if file.contains('/') && options.is_empty() => Ok(Some(LogQuery::File(file.clone()))),
        [file] if file.contains('/') => invalid("cannot specify file with options"),
        all if all.iter().any(|name| name.contains('/')) => {
            invalid("cannot specify a file with another file or service")
        }
        all if !all.iter().all(is_service) => invalid("input contains unsupported characters"),
        all if all.len() > MAX_SERVICES => invalid("must have at most 4 services"),
        _ => Ok(Some(LogQuery::Services { names, options })),
    }
}

fn options(query: &QueryString<'_>) -> Result<Vec<String>, QueryError> {
    let invalid = |name, value: &dyn ToString| QueryError::Value { name, value: value.to_string() };
    let within = |name, range: std::ops::RangeInclusive<i64>| match query.number(name)? {
        Some(number) if !range.contains(&number) => Err(invalid(name, &number)),
        number => Ok(number),
    };
    let (since, until) = (query.time("sinceTime")?, query.time("untilTime")?);
    if let Some(until) = until.filter(|until| since.is_some_and(|since| since > *until)) {
        return Err(invalid("untilTime", &until));
    }
    let time = |flag: &str, time: Option<Timestamp>| time.map(|time| format!("--{flag}=@{}", time.as_second()));
    let options = [
        time("since", since),
        time("until", until),
        within("tailLines", 0..=MAX_TAIL_LINES)?.map(|lines| format!("--lines={lines}")),
        within("boot", i64::MIN..=0)?.map(|boot| format!("--boot={boot}")),
        query.get("pattern").filter(|pattern| !pattern.is_empty()).map(|pattern| format!("--grep={pattern}")),
    ];
    Ok(options.into_iter().flatten().collect())
}

/// Serves `path` in the log directory `root`, or the log that `query` selects.
pub(super) async fn serve(root: PathBuf, path: String, query: &str) -> Response<Body> {
    match parse(query) {
        Err(message) => responses::text(StatusCode::BAD_REQUEST, message),
        Ok(None) => system_logs::serve(root, path).await,
        Ok(Some(_)) if !path.trim_matches('/').is_empty() => {
            responses::text(StatusCode::NOT_ACCEPTABLE, "path not allowed in query mode")
        }
        Ok(Some(LogQuery::File(file))) => system_logs::serve(root, file).await,
        Ok(Some(LogQuery::Services { names, options })) => serve_services("journalctl", root, &names, &options).await,
    }
}

async fn serve_services(journalctl: &str, root: PathBuf, names: &[String], options: &[String]) -> Response<Body> {
    let Ok(permit) = QUERIES.try_acquire() else {
        return responses::text(StatusCode::TOO_MANY_REQUESTS, "too many log queries are running; retry later");
    };
    let command = || {
        let mut command = Command::new(journalctl);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    };
    let listed = tokio::time::timeout(TIMEOUT, command().args(["--field", "_SYSTEMD_UNIT"]).output()).await;
    // A host without systemd has only files.
    let units = listed.ok().and_then(Result::ok).map(|output| output.stdout).unwrap_or_default();
    let units = String::from_utf8_lossy(&units);
    let has_unit = |name: &&str| units.lines().any(|unit| unit == *name || unit.strip_suffix(".service") == Some(name));
    let (mut in_journal, mut parts) = (Vec::new(), Vec::new());
    for name in names {
        let own = RK_SERVICES.into_iter().filter(|_| name == KUBELET);
        let services: Vec<&str> = own.chain([name.as_str()]).collect();
        if let Some(unit) = services.iter().copied().find(has_unit) {
            in_journal.push(format!("--unit={unit}"));
        } else if !options.is_empty() {
            let message = format!("{name} has no log in the journal, and a log file cannot be queried with options");
            return responses::text(StatusCode::BAD_REQUEST, message);
        } else {
            let files = services
                .iter()
                .flat_map(|name| [(*name).to_owned(), format!("{name}.log"), format!("{name}/{name}.log")]);
            match system_logs::first_file(root.clone(), files.collect()).await {
                Some(file) => parts.push(file.boxed()),
                None => return responses::text(StatusCode::NOT_FOUND, format!("log not found for {name}")),
            }
        }
    }
    if !in_journal.is_empty() {
        let mut command = command();
        command.args(["--utc", "--no-pager", "--output=short-precise"]).args(in_journal).args(options);
        let mut child = match command.spawn() {
            Ok(child) => child,
            Err(error) => {
                return responses::text(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot run journalctl: {error}"));
            }
        };
        // Its errors, such as an invalid pattern, are short and follow the output.
        let output =
            child.stdout.take().zip(child.stderr.take()).map(|(out, errors)| ReaderStream::new(out.chain(errors)));
        parts.splice(..0, output.map(StreamExt::boxed));
        // The deadline also applies to a client that does not read.
        tokio::spawn(async move {
            drop(tokio::time::timeout(TIMEOUT, child.wait()).await);
            drop(permit);
        });
    }
    responses::stream(futures::stream::iter(parts).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn parses_and_validates_as_upstream() {
        assert_eq!(parse(""), Ok(None));
        assert_eq!(parse("query=/a/b.log"), Ok(Some(LogQuery::File("/a/b.log".into()))));
        let all = "query=a&query=b&sinceTime=1970-01-01T00:01:00Z&tailLines=3&boot=-1&pattern=x+y";
        let options = ["--since=@60", "--lines=3", "--boot=-1", "--grep=x y"].map(String::from).into();
        assert_eq!(parse(all), Ok(Some(LogQuery::Services { names: vec!["a".into(), "b".into()], options })));
        for invalid in [
            "query",
            "query=+",
            "tailLines=1",
            "query=a&tailLines=100001",
            "query=a&boot=1",
            "query=a;b",
            "query=a*",
            "query=/a&query=b",
            "query=/a&pattern=x",
            "query=a&query=b&query=c&query=d&query=e",
            "query=a&sinceTime=2026-01-02T00:00:00Z&untilTime=2026-01-01T00:00:00Z",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[tokio::test]
    async fn reads_a_service_from_the_journal_or_from_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let journalctl = dir.path().join("journalctl");
        fs::write(&journalctl, "#!/bin/sh\n[ $1 = --field ] && echo rk-agent.service || echo \"$@\"\n").unwrap();
        fs::set_permissions(&journalctl, fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(dir.path().join("cron")).unwrap();
        fs::write(dir.path().join("cron/cron.log"), "from a file\n").unwrap();
        let get = async |names: &[&str], options: &[&str]| {
            let [names, options] =
                [names, options].map(|all| all.iter().map(|&one| one.to_owned()).collect::<Vec<_>>());
            let response = serve_services(journalctl.to_str().unwrap(), dir.path().to_owned(), &names, &options).await;
            let status = response.status().as_u16();
            (status, String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
        };
        let arguments = "--utc --no-pager --output=short-precise --unit=rk-agent";
        assert_eq!(get(&["kubelet"], &["--lines=3"]).await, (200, format!("{arguments} --lines=3\n")));
        assert_eq!(get(&["cron", "kubelet"], &[]).await, (200, format!("{arguments}\nfrom a file\n")));
        assert_eq!(get(&["cron"], &["--lines=3"]).await.0, 400);
        assert_eq!(get(&["none"], &[]).await, (404, "log not found for none".to_owned()));
    }
}
