//! The `errors` Middleware: another Service serves the error pages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use objects::traefik::Target;
use proxy::extension::ErrorPageSettings;
use serde::Deserialize;
use serde_json::Value;

use super::middlewares::read;
use crate::annotations::{ErrorPages, ParsedAnnotations};

/// The limit on status ranges, because each may expand to all codes.
const MAX_STATUS_RANGES: usize = 64;
const MAX_QUERY_BYTES: usize = 4 << 10;
const PLACEHOLDERS: [&str; 3] = ["{status}", "{originalStatus}", "{url}"];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ErrorsSpec {
    status: Vec<String>,
    #[serde(default)]
    status_rewrites: BTreeMap<String, u16>,
    service: Target,
    #[serde(default)]
    query: String,
}

/// Applies a Middleware in namespace `home`. Returns `None` if its settings are unsupported.
pub(super) fn apply(parsed: &mut ParsedAnnotations, home: &str, spec: &Value) -> Option<()> {
    let ErrorsSpec { status, status_rewrites, service, query } = read(spec).ok()?;
    let is_supported = service.kind.as_deref().is_none_or(|kind| kind == "Service")
        && status.len().max(status_rewrites.len()) <= MAX_STATUS_RANGES
        && query.len() <= MAX_QUERY_BYTES
        && !PLACEHOLDERS.into_iter().fold(query.clone(), |rest, name| rest.replace(name, "")).contains('{');
    if !is_supported {
        return None;
    }
    let ranges: Vec<_> = status.iter().map(|text| codes(text)).collect::<Option<_>>()?;
    let rewrite = |(from, to): (&String, &u16)| {
        codes(from).filter(|_| (200..600).contains(to)).map(|from| (*from.start(), *from.end(), *to))
    };
    let options = &mut parsed.options;
    // A Middleware sees only the responses of those after it.
    let has_lists = !options.allow.is_empty() || !options.traefik.ip_allow_lists.is_empty();
    let settings = ErrorPageSettings {
        covers_admission: !has_lists && options.rate_limits.is_empty(),
        covers_authentication: options.basic_auth.is_none() && parsed.external_auth.is_none(),
        status_rewrites: status_rewrites.iter().map(rewrite).collect::<Option<_>>()?,
    };
    options.traefik.error_pages = Some(settings);
    let port = service.port.as_str().map_or_else(|| service.port.to_string(), str::to_owned);
    let number = port.parse::<u16>().ok();
    parsed.traefik.error_port_name = number.is_none().then_some(port);
    let replaced = parsed.pages.errors.replace(ErrorPages {
        codes: ranges.into_iter().flatten().collect::<BTreeSet<_>>().into_iter().collect(),
        target: format!("/{}", query.strip_prefix('/').unwrap_or(&query)),
        port: number.unwrap_or_default(),
        service: (service.namespace.unwrap_or_else(|| home.to_owned()), service.name),
        middleware_namespace: home.to_owned(),
    });
    parsed.unknown.extend(replaced.map(|_| "all errors Middlewares of a route except the last".to_owned()));
    Some(())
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
    use crate::namespace_budgets::Budgets;
    use serde_json::json;

    #[test]
    fn parses_error_page_service_and_codes() {
        let read = |status: &[&str], query: &str| {
            let spec = json!({"status": status, "service": {"name": "pages", "port": 80}, "query": query});
            let mut parsed = ParsedAnnotations::read(None, Budgets::default().for_namespace("shop"));
            apply(&mut parsed, "shop", &spec).and(parsed.pages.errors)
        };
        let found = read(&["404", "500-502", "501"], "/{status}.html").unwrap();
        assert_eq!((found.codes, found.port), (vec![404, 500, 501, 502], 80));
        assert_eq!(found.service, ("shop".to_owned(), "pages".to_owned()));
        assert_eq!(read(&["404"], "").unwrap().target, "/");
        assert_eq!(read(&["401"], "start?back={url}").unwrap().target, "/start?back={url}");
        assert!(read(&["404"], "/{other}").is_none() && read(&["4xx"], "/").is_none());
        assert!(read(&["300-599"; MAX_STATUS_RANGES + 1], "/").is_none());
    }
}
