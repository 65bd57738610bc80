//! Query parameters of logs and streams. Pure.

use std::borrow::Cow;

use jiff::{SignedDuration, Timestamp};
use objects::boolean;
use percent_encoding::percent_decode_str;

use crate::HistoryQuery;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum QueryError {
    #[error("unable to decode the request's query: {name}: {value:?} is not valid")]
    Value { name: &'static str, value: String },
    #[error("Invalid value: {value}: {name}: must be greater than or equal to {min}")]
    Range { name: &'static str, value: i64, min: i64 },
    #[error("Forbidden: at most one of `sinceTime` or `sinceSeconds` may be specified")]
    BothSince,
    #[error("you must specify at least 1 of stdin, stdout, stderr")]
    NoStream,
    #[error("you must specify at least one command")]
    NoCommand,
}

/// Which of the container's output streams to return.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum LogStream {
    #[default]
    All,
    Stdout,
    Stderr,
}

/// `PodLogOptions`, resolved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogQuery {
    pub(super) follow: bool,
    pub(super) previous: bool,
    pub(super) timestamps: bool,
    pub(super) since: Option<Timestamp>,
    pub(super) tail: Option<usize>,
    pub(super) limit: Option<u64>,
    pub(super) stream: LogStream,
}

impl LogQuery {
    pub(super) fn parse(query: &str, now: Timestamp) -> Result<LogQuery, QueryError> {
        let query = QueryString(query);
        let at_least = |name, min| match query.number(name)? {
            Some(value) if value < min => Err(QueryError::Range { name, value, min }),
            other => Ok(other),
        };
        let seconds = at_least("sinceSeconds", 1)?;
        let time = query.time("sinceTime")?;
        if seconds.is_some() && time.is_some() {
            return Err(QueryError::BothSince);
        }
        let ago = |seconds| now.checked_sub(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MIN);
        let stream = match query.get("stream").as_deref() {
            None | Some("" | "All") => LogStream::All,
            Some("Stdout") => LogStream::Stdout,
            Some("Stderr") => LogStream::Stderr,
            Some(other) => return Err(QueryError::Value { name: "stream", value: other.to_owned() }),
        };
        let positive = |value: Option<i64>| value.and_then(|v| u64::try_from(v).ok());
        Ok(LogQuery {
            follow: query.flag("follow")?,
            previous: query.flag("previous")?,
            timestamps: query.flag("timestamps")?,
            since: time.or(seconds.map(ago)),
            tail: positive(at_least("tailLines", 0)?).map(|n| usize::try_from(n).unwrap_or(usize::MAX)),
            limit: positive(at_least("limitBytes", 1)?),
            stream,
        })
    }
}

/// The streams of an exec or attach request. Both the kubelet's parameter names (`input`, `output`, `error`) and the
/// API server's (`stdin`, `stdout`, `stderr`) are accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StreamQuery {
    pub(super) command: Vec<String>,
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    /// Always false with a TTY, which merges both outputs.
    pub(super) stderr: bool,
    pub(super) tty: bool,
}

impl StreamQuery {
    pub(super) fn parse(query: &str) -> Result<StreamQuery, QueryError> {
        let query = QueryString(query);
        let either = |a, b| Ok(query.flag(a)? || query.flag(b)?);
        let tty = query.flag("tty")?;
        let parsed = StreamQuery {
            command: query.all("command"),
            stdin: either("stdin", "input")?,
            stdout: either("stdout", "output")?,
            stderr: either("stderr", "error")? && !tty,
            tty,
        };
        if parsed.stdin || parsed.stdout || parsed.stderr { Ok(parsed) } else { Err(QueryError::NoStream) }
    }

    /// Parses the query of an exec request, which requires a command.
    pub(super) fn with_command(query: &str) -> Result<StreamQuery, QueryError> {
        let parsed = Self::parse(query)?;
        if parsed.command.is_empty() { Err(QueryError::NoCommand) } else { Ok(parsed) }
    }
}

/// The ports in a port-forward's query: repeated, or separated by commas.
pub(super) fn ports(query: &str) -> Result<Vec<u16>, QueryError> {
    let values = QueryString(query).all("ports");
    let words = values.iter().flat_map(|v| v.split(','));
    let port = |word: &str| word.parse().map_err(|_| QueryError::Value { name: "ports", value: word.to_owned() });
    words.map(port).collect()
}

/// The directories that `rk volume` requests.
pub(super) fn directories(query: &str) -> Vec<std::path::PathBuf> {
    QueryString(query).all("folder").into_iter().map(Into::into).collect()
}

/// Whether `only_cpu_and_memory` is set.
pub(super) fn is_cpu_and_memory_only(query: &str) -> bool {
    QueryString(query).flag("only_cpu_and_memory").unwrap_or(false)
}

/// The words of `cmd`, for `/run`.
pub(super) fn run_command(query: &str) -> Result<Vec<String>, QueryError> {
    let words: Vec<String> = QueryString(query)
        .all("cmd")
        .iter()
        .flat_map(|v| v.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
        .collect();
    if words.is_empty() { Err(QueryError::NoCommand) } else { Ok(words) }
}

/// Parses a history query. Without `of`, it covers the node and its pods.
pub(super) fn history(query: &str) -> Result<HistoryQuery, QueryError> {
    let query = QueryString(query);
    let number = |name, default: u64| match query.number(name)? {
        None => Ok(default),
        Some(value) => u64::try_from(value).map_err(|_| QueryError::Range { name, value, min: 0 }),
    };
    let text = |name| query.get(name).filter(|text| !text.is_empty()).map(Cow::into_owned);
    let of = text("of");
    let (machine, pods) = match of.as_deref() {
        None => (true, true),
        Some("machine") => (true, false),
        Some("pods") => (false, true),
        Some(other) => return Err(QueryError::Value { name: "of", value: other.to_owned() }),
    };
    let (seconds, points) = (number("seconds", 24 * 3600)?, number("points", 48)?);
    Ok(HistoryQuery { seconds, points, namespace: text("namespace"), pod: text("pod"), machine, pods })
}

pub(super) struct QueryString<'a>(pub(super) &'a str);

impl<'a> QueryString<'a> {
    fn pairs(&self) -> impl Iterator<Item = (Cow<'a, str>, Cow<'a, str>)> + use<'a> {
        self.0.split('&').filter(|p| !p.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name), decode(value))
        })
    }

    pub(super) fn get(&self, name: &str) -> Option<Cow<'a, str>> {
        self.pairs().find(|(n, _)| n == name).map(|(_, value)| value)
    }

    pub(super) fn all(&self, name: &str) -> Vec<String> {
        self.pairs().filter(|(n, _)| n == name).map(|(_, value)| value.into_owned()).collect()
    }

    fn flag(&self, name: &'static str) -> Result<bool, QueryError> {
        let Some(value) = self.get(name).filter(|v| !v.is_empty()) else { return Ok(false) };
        boolean::parse(&value).ok_or_else(|| QueryError::Value { name, value: value.into_owned() })
    }

    pub(super) fn number(&self, name: &'static str) -> Result<Option<i64>, QueryError> {
        let Some(value) = self.get(name).filter(|v| !v.is_empty()) else { return Ok(None) };
        value.parse().map(Some).map_err(|_| QueryError::Value { name, value: value.into_owned() })
    }

    pub(super) fn time(&self, name: &'static str) -> Result<Option<Timestamp>, QueryError> {
        let Some(value) = self.get(name).filter(|v| !v.is_empty()) else { return Ok(None) };
        value.parse().map(Some).map_err(|_| QueryError::Value { name, value: value.into_owned() })
    }
}

fn decode(text: &str) -> Cow<'_, str> {
    let spaces = if text.contains('+') { Cow::Owned(text.replace('+', " ")) } else { Cow::Borrowed(text) };
    match spaces {
        Cow::Borrowed(text) => percent_decode_str(text).decode_utf8_lossy(),
        Cow::Owned(text) => Cow::Owned(percent_decode_str(&text).decode_utf8_lossy().into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_query_defaults_to_node_and_all_pods() {
        let all = history("").unwrap();
        assert_eq!((all.seconds, all.machine, all.pods, all.namespace), (86_400, true, true, None));
        let some = history("seconds=60&of=pods&namespace=a%26b&pod=").unwrap();
        assert_eq!((some.machine, some.namespace.as_deref(), some.pod), (false, Some("a&b"), None));
        assert!(history("of=moon").is_err() && history("points=-1").is_err());
    }

    fn now() -> Timestamp {
        "2026-01-02T03:04:05Z".parse().unwrap()
    }

    #[test]
    fn log_options_are_resolved() {
        let query = "follow=true&tailLines=10&timestamps=1&sinceSeconds=60&limitBytes=5&stream=Stderr";
        let expected = LogQuery {
            follow: true,
            previous: false,
            timestamps: true,
            since: Some("2026-01-02T03:03:05Z".parse().unwrap()),
            tail: Some(10),
            limit: Some(5),
            stream: LogStream::Stderr,
        };
        assert_eq!(LogQuery::parse(query, now()), Ok(expected));
        assert_eq!(LogQuery::parse("insecureSkipTLSVerifyBackend=true", now()), Ok(LogQuery::default()));
    }

    #[test]
    fn rejects_log_options_out_of_range() {
        let range = |name, value, min| Err(QueryError::Range { name, value, min });
        assert_eq!(LogQuery::parse("tailLines=-1", now()), range("tailLines", -1, 0));
        assert_eq!(LogQuery::parse("limitBytes=0", now()), range("limitBytes", 0, 1));
        let both = "sinceSeconds=1&sinceTime=2026-01-01T00:00:00Z";
        assert_eq!(LogQuery::parse(both, now()), Err(QueryError::BothSince));
        assert!(matches!(LogQuery::parse("follow=maybe", now()), Err(QueryError::Value { name: "follow", .. })));
    }

    #[test]
    fn accepts_kubelet_and_api_server_stream_names() {
        let expected = StreamQuery {
            command: vec!["sh".into(), "-c".into(), "echo a&b".into()],
            stdin: true,
            stdout: true,
            stderr: true,
            tty: false,
        };
        let kubelet = "command=sh&command=-c&command=echo+a%26b&input=1&output=1&error=1";
        let upstream = "command=sh&command=-c&command=echo%20a%26b&stdin=true&stdout=true&stderr=true&tty=false";
        assert_eq!(StreamQuery::with_command(kubelet), Ok(expected.clone()));
        assert_eq!(StreamQuery::with_command(upstream), Ok(expected));
    }

    #[test]
    fn tty_disables_stderr_and_one_stream_is_required() {
        assert!(!StreamQuery::parse("tty=1&output=1&error=1").unwrap().stderr);
        assert_eq!(StreamQuery::parse("tty=1"), Err(QueryError::NoStream));
        assert_eq!(StreamQuery::with_command("output=1"), Err(QueryError::NoCommand));
    }

    #[test]
    fn ports_are_repeated_or_comma_separated() {
        assert_eq!(ports("ports=80&ports=81,82"), Ok(vec![80, 81, 82]));
        assert!(ports("ports=http").is_err());
    }
}
