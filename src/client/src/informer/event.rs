//! Parses watch events, one per line. kube's own type decodes through a serde buffer, which would instantiate every
//! kind's decoder a second time.

use kube::core::Status;
use objects::json_text::Members;
use serde::Deserialize;
use serde::de::Error;

use super::encoded::Encoded;

#[derive(Debug)]
pub(super) enum Event<'a> {
    /// Added or modified: the encoded object.
    Present(Encoded<'a>),
    Deleted(Encoded<'a>),
    /// All events up to and including this revision have been sent.
    Bookmark(String),
    Error(Box<Status>),
}

impl Event<'_> {
    /// The resourceVersion from which a watch resumes after this event.
    pub(super) fn resource_version(&self) -> Option<&str> {
        match self {
            Self::Present(object) | Self::Deleted(object) => object.resource_version.as_deref(),
            Self::Bookmark(revision) => Some(revision),
            Self::Error(_) => None,
        }
    }
}

#[derive(Deserialize)]
struct Bookmark {
    metadata: BookmarkMeta,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BookmarkMeta {
    resource_version: String,
}

/// Reads one line.
pub(super) fn parse(line: &str) -> serde_json::Result<Event<'_>> {
    if let Some(Ok(event)) = split_compact(line).map(|(kind, object)| from_parts(kind, object.as_bytes())) {
        return Ok(event);
    }
    let event = Members::parse(line.as_bytes())?;
    from_parts(event.decode("type")?, event.get("object").ok_or_else(|| serde_json::Error::missing_field("object"))?)
}

/// Splits a line in the form that API servers write, which saves one pass over the object. If the line has further
/// fields, the second part is not valid JSON.
fn split_compact(line: &str) -> Option<(&str, &str)> {
    let (kind, rest) = line.strip_prefix(r#"{"type":""#)?.split_once('"')?;
    Some((kind, rest.strip_prefix(r#","object":"#)?.strip_suffix('}')?))
}

fn from_parts<'a>(kind: &str, object: &'a [u8]) -> serde_json::Result<Event<'a>> {
    match kind {
        "ADDED" | "MODIFIED" => Encoded::scan(object).map(Event::Present),
        "DELETED" => Encoded::scan(object).map(Event::Deleted),
        "BOOKMARK" => serde_json::from_slice(object).map(|bookmark: Bookmark| {
            let BookmarkMeta { resource_version } = bookmark.metadata;
            Event::Bookmark(resource_version)
        }),
        "ERROR" => serde_json::from_slice(object).map(Event::Error),
        other => Err(serde_json::Error::custom(format_args!("unknown watch event type {other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_each_event_type() {
        let object = r#"{"metadata":{"name":"a","resourceVersion":"7"}}"#;
        let line = |kind: &str, object: &str| format!(r#"{{"type":"{kind}","object":{object}}}"#);
        for kind in ["ADDED", "MODIFIED"] {
            let line = line(kind, object);
            assert!(matches!(parse(&line).unwrap(), Event::Present(found) if found.json == object.as_bytes()));
        }
        assert!(
            matches!(parse(&line("DELETED", object)).unwrap(), Event::Deleted(found) if found.json == object.as_bytes())
        );
        assert!(matches!(parse(&line("BOOKMARK", object)).unwrap(), Event::Bookmark(revision) if revision == "7"));
        let gone = r#"{"kind":"Status","status":"Failure","message":"too old","reason":"Expired","code":410}"#;
        assert!(matches!(parse(&line("ERROR", gone)).unwrap(), Event::Error(status) if status.code == 410));
    }

    #[test]
    fn parses_lines_with_other_layouts() {
        let object = r#"{"metadata":{"name":"a"}}"#;
        for line in [
            format!(r#"{{"object": {object}, "type": "ADDED"}}"#),
            format!(r#"{{"type":"ADDED","object":{object},"more":{{}}}}"#),
        ] {
            assert!(matches!(parse(&line).unwrap(), Event::Present(found) if found.json == object.as_bytes()));
        }
    }

    #[test]
    fn truncated_line_is_unexpected_eof() {
        assert!(parse(r#"{"type":"ADDED","obj"#).unwrap_err().is_eof());
        assert!(parse(r#"{"type":"ADDED","object":{"metadata":{}}"#).unwrap_err().is_eof());
        assert!(parse(r#"{"type":"ODD","object":{}}"#).is_err());
    }
}
