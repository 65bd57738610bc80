//! The `errors` Middleware: another Service serves the error pages.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use objects::traefik::Target;
use serde::Deserialize;
use serde_json::Value;

use crate::annotations::ErrorPages;

/// The limit on status ranges, because each may expand to all codes.
const MAX_STATUS_RANGES: usize = 64;
/// The placeholder for the response's status code.
const STATUS: &str = "{status}";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ErrorsSpec {
    status: Vec<String>,
    service: Target,
    #[serde(default)]
    query: String,
}

/// Parses the settings of a Middleware in namespace `home`, if they are supported.
pub(super) fn read(home: &str, spec: &Value) -> Option<ErrorPages> {
    let ErrorsSpec { status, service, query } = serde_json::from_value(spec.clone()).ok()?;
    let codes: Vec<_> = status.iter().take(MAX_STATUS_RANGES + 1).map(|text| codes(text)).collect::<Option<_>>()?;
    let target = if query.is_empty() { "/".to_owned() } else { query };
    let is_known = service.kind.as_deref().is_none_or(|kind| kind == "Service")
        && target.starts_with('/')
        && !target.replace(STATUS, "").contains('{');
    (is_known && codes.len() <= MAX_STATUS_RANGES).then_some(ErrorPages {
        codes: codes.into_iter().flatten().collect::<BTreeSet<_>>().into_iter().collect(),
        target,
        port: service.port.as_u64().and_then(|port| u16::try_from(port).ok())?,
        service: (service.namespace.unwrap_or_else(|| home.to_owned()), service.name),
        middleware_namespace: home.to_owned(),
    })
}

/// Parses a status range such as `404` or `500-599`.
pub(super) fn codes(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (first >= 300 && last < 600).then_some(first..=last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn parses_error_page_service_and_codes() {
        let read = |status: &[&str], query: &str| {
            let spec = json!({"status": status, "service": {"name": "pages", "port": 80}, "query": query});
            read("shop", &spec)
        };
        let found = read(&["404", "500-502", "501"], "/{status}.html").unwrap();
        assert_eq!((found.codes, found.port), (vec![404, 500, 501, 502], 80));
        assert_eq!(found.service, ("shop".to_owned(), "pages".to_owned()));
        assert_eq!(read(&["404"], "").unwrap().target, "/");
        assert!(read(&["404"], "/{url}").is_none() && read(&["4xx"], "/").is_none());
        assert!(read(&["300-599"; MAX_STATUS_RANGES + 1], "/").is_none());
    }
}
