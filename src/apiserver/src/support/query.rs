//! Query parameters: form decoding and typed accessors. Parsing must match upstream's, because authorization happens
//! here and extension API servers receive the original query.

use std::{
    borrow::Cow,
    num::{IntErrorKind, ParseIntError},
    time::Duration,
};

use objects::{duration, status::Status};
use percent_encoding::percent_decode_str;

/// The maximum and default request timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// Decoded parameters, in order; a name may repeat.
#[derive(Debug, Default, Clone)]
pub(crate) struct Query(Vec<(String, String)>);

/// `None` if a `%` does not start a valid escape.
fn decode(text: &str) -> Option<String> {
    let spaced: Cow<'_, str> =
        if text.contains('+') { Cow::Owned(text.replace('+', " ")) } else { Cow::Borrowed(text) };
    let is_escape =
        |rest: &str| matches!(rest.as_bytes(), [a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit());
    let is_whole = spaced.split('%').skip(1).all(is_escape);
    is_whole.then(|| percent_decode_str(&spaced).decode_utf8_lossy().into_owned())
}

impl Query {
    /// Parses the query string. Parameters with a `;` or an invalid escape are ignored.
    pub(crate) fn parse(raw: Option<&str>) -> Query {
        let Some(raw) = raw else { return Query::default() };
        Query(
            raw.split('&')
                .filter(|pair| !pair.is_empty() && !pair.contains(';'))
                .filter_map(|pair| {
                    let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                    Some((decode(name)?, decode(value)?))
                })
                .collect(),
        )
    }

    /// First value of `name`, also when empty.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// First value of `name` unless absent or empty.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|v| !v.is_empty())
    }

    /// An integer parameter. As upstream, if it is present it must be a number.
    pub(crate) fn integer(&self, name: &str) -> Result<Option<i64>, Status> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let refused = |error: ParseIntError| {
            let out_of_range = matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow);
            let why = if out_of_range { "value out of range" } else { "invalid syntax" };
            Status::bad_request(format!("strconv.ParseInt: parsing {text:?}: {why}"))
        };
        text.parse().map(Some).map_err(refused)
    }

    /// The timeout of a request that is not long-running, from the `timeout` parameter.
    pub(crate) fn timeout(&self) -> Result<Duration, Status> {
        let Some(text) = self.text("timeout") else { return Ok(MAX_TIMEOUT) };
        let requested = duration::parse(text)
            .map_err(|error| Status::bad_request(format!("invalid timeout specified in the request URL - {error}")))?;
        let requested = Duration::try_from(requested).unwrap_or_default();
        Ok(if requested.is_zero() { MAX_TIMEOUT } else { requested.min(MAX_TIMEOUT) })
    }

    /// The error for a request that timed out.
    pub(crate) fn timeout_error() -> Status {
        Status::timeout("request did not complete within the allotted timeout", 0)
    }

    /// All values of `name`.
    pub(crate) fn all<'q>(&'q self, name: &'q str) -> impl Iterator<Item = &'q str> {
        self.0.iter().filter(move |(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// A boolean as Kubernetes reads it: present and neither `false` nor `0`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|v| v != "0" && !v.eq_ignore_ascii_case("false"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_integers() {
        let q = Query::parse(Some("a=5&b=-1&c=soon&d=&e=9223372036854775808"));
        assert_eq!(
            (q.integer("a").unwrap(), q.integer("b").unwrap(), q.integer("x").unwrap()),
            (Some(5), Some(-1), None)
        );
        let message = |name: &str| q.integer(name).unwrap_err().message().to_owned();
        assert_eq!(message("c"), "strconv.ParseInt: parsing \"soon\": invalid syntax");
        assert_eq!(message("d"), "strconv.ParseInt: parsing \"\": invalid syntax");
        assert_eq!(message("e"), "strconv.ParseInt: parsing \"9223372036854775808\": value out of range");
    }

    #[test]
    fn parses_timeout_as_duration() {
        let check = |query| Query::parse(Some(query)).timeout();
        for (fine, seconds) in
            [("", 60), ("timeout=", 60), ("timeout=32s", 32), ("timeout=1m30s", 60), ("timeout=0", 60)]
        {
            assert_eq!(check(fine).unwrap().as_secs(), seconds, "{fine}");
        }
        let refused = check("timeout=invalid").unwrap_err();
        assert!(refused.message().starts_with("invalid timeout specified in the request URL"), "{refused}");
        assert_eq!(refused.code(), 400);
    }

    #[test]
    fn decodes_escapes_plus_and_repeats() {
        let q = Query::parse(Some("labelSelector=app%3Dweb%2Ctier+in+%28a%29&command=ls&command=-l&watch=1&e="));
        assert_eq!(q.get("labelSelector"), Some("app=web,tier in (a)"));
        assert_eq!(q.all("command").collect::<Vec<_>>(), ["ls", "-l"]);
        assert!(q.flag("watch"));
        assert_eq!((q.get("e"), q.text("e")), (Some(""), None));
    }

    #[test]
    fn flag_set_to_false_is_off() {
        let q = Query::parse(Some("watch=false&pretty"));
        assert!(!q.flag("watch"));
        assert!(q.flag("pretty"));
        assert!(!q.flag("absent"));
        let flag = |text| Query::parse(Some(text)).flag("watch");
        assert!(!flag("watch=FALSE") && !flag("watch=0") && flag("watch=f") && flag("watch"));
    }

    #[test]
    fn ignores_parameters_that_upstream_ignores() {
        for more in [";", "%", "%z1", "%4", "%%41"] {
            let query = format!("fieldSelector=metadata.name%3Dmine,a%3D{more}&fieldSelector=&watch=1{more}&limit=1");
            let query = Query::parse(Some(&query));
            let read = (query.get("fieldSelector"), query.flag("watch"), query.get("limit"));
            assert_eq!(read, (Some(""), false, Some("1")), "{more}");
        }
        assert_eq!(Query::parse(Some("a=%3b%C3%A9")).get("a"), Some(";é"));
    }
}
