//! Translates the filters of a route rule or backend into proxy options.

use objects::gateway::{
    self, Change, CorsFilter, HTTPRouteFilter, HTTPRouteRule, HeaderModifier, NamedValue, PathChange, RequestMirror,
};
use proxy::internal::Options;
use proxy::{Affinity, Cors, HeaderEdits, Mirror, Retry, UrlRedirect};

use super::rules::{Problem, RuleCompiler, UNSUPPORTED};
use crate::annotations::is_token;

/// The limit on list entries, because every request processes all of them.
const MAX_ENTRIES: usize = 100;
/// The limit on retries of a request.
const MAX_ATTEMPTS: u32 = 10;
const DEFAULT_ATTEMPTS: u32 = 2;
const DEFAULT_BACKOFF_MILLIS: u32 = 25;

impl RuleCompiler<'_> {
    /// Applies the filters to `options`, or returns the first error.
    pub(super) fn filter(&mut self, mut options: Options, filters: &[HTTPRouteFilter]) -> Result<Options, Problem> {
        for filter in filters {
            self.apply(&mut options, filter).map_err(|message| (UNSUPPORTED, message))?;
        }
        let has = |kind: &str| filters.iter().any(|filter| filter.type_ == kind);
        if has("URLRewrite") && has("RequestRedirect") {
            return Err((
                "IncompatibleFilters",
                "a rule cannot have both RequestRedirect and URLRewrite filters".to_owned(),
            ));
        }
        Ok(options)
    }

    fn apply(&mut self, options: &mut Options, filter: &HTTPRouteFilter) -> Result<(), String> {
        let kind = filter.type_.as_str();
        if let Some(flaw) = &filter.flaw {
            return Err(format!("the filter {kind} is invalid: {flaw}"));
        }
        match kind {
            "RequestHeaderModifier" => {
                add(&mut options.request_headers, given(kind, &filter.request_header_modifier)?)?;
            }
            "ResponseHeaderModifier" => {
                add(&mut options.response_headers, given(kind, &filter.response_header_modifier)?)?;
            }
            "RequestMirror" => options.mirrors.extend(self.mirror(given(kind, &filter.request_mirror)?)),
            "URLRewrite" | "RequestRedirect" | "CORS" if self.kind == "GRPCRoute" => {
                return Err(format!("the filter {kind} is not supported in GRPCRoutes"));
            }
            "URLRewrite" => {
                let change = given(kind, &filter.url_rewrite)?;
                options.rewrite = change.path.as_ref().and_then(template);
                options.host.clone_from(&change.hostname);
            }
            "RequestRedirect" => {
                let change = given(kind, &filter.request_redirect)?;
                options.rewrite = change.path.as_ref().and_then(template);
                options.url_redirect = Some(redirect_target(change));
            }
            "CORS" => options.cors = Some(cors(given(kind, &filter.cors)?)?),
            _ => return Err(format!("the filter {kind} is not supported")),
        }
        Ok(())
    }

    /// Returns `None` if the mirror's backend is missing.
    fn mirror(&mut self, wanted: &RequestMirror) -> Option<Mirror> {
        let (backend, protocol) = self.backend(&wanted.backend_ref)?;
        let fraction =
            wanted.fraction.as_ref().map(|fraction| (fraction.numerator, fraction.denominator.unwrap_or(100)));
        let (part, total) = fraction.unwrap_or((wanted.percent.unwrap_or(100), 100));
        Some(Mirror { backend, protocol, part, total })
    }
}

/// The configuration that belongs to a filter's type.
fn given<'f, T>(kind: &str, part: &'f Option<T>) -> Result<&'f T, String> {
    part.as_ref().ok_or_else(|| format!("the filter {kind} has no configuration"))
}

fn bounded<T>(lists: &[&Vec<T>]) -> Result<(), String> {
    let fits = lists.iter().all(|list| list.len() <= MAX_ENTRIES);
    if fits { Ok(()) } else { Err(format!("a list in a filter has more than {MAX_ENTRIES} entries")) }
}

/// Applies the shorter of the rule's timeouts. Zero means no limit.
pub(super) fn apply_timeouts(rule: &HTTPRouteRule, options: &mut Options) -> Result<(), Problem> {
    let mut given = Vec::new();
    for limit in ["request", "backendRequest"].into_iter().filter_map(|name| rule.timeouts.get(name)) {
        let duration = limit.as_str().and_then(millis);
        given.push(
            duration.ok_or_else(|| {
                (UNSUPPORTED, format!("the timeout {limit} is not a valid duration, such as \"10s\""))
            })?,
        );
    }
    if !given.is_empty() {
        options.response_timeout_ms = given.into_iter().filter(|most| *most > 0).min();
        options.read_timeout = options.response_timeout_ms.map_or(u32::MAX, |most| most.div_ceil(1000));
    }
    Ok(())
}

/// Parses a duration, saturating at several weeks.
fn millis(duration: &str) -> Option<u32> {
    let duration = objects::duration::parse(duration).ok().filter(|duration| !duration.is_negative())?;
    Some(u32::try_from(duration.as_millis()).unwrap_or(u32::MAX))
}

/// The rule's retry policy. Attempts are capped, so that one request cannot become thousands.
pub(super) fn retry(rule: &HTTPRouteRule) -> Result<Option<Retry>, Problem> {
    if rule.retry.is_null() {
        return Ok(None);
    }
    let flaw = |what: &str| (UNSUPPORTED, format!("retry is invalid: {what}"));
    let wanted: gateway::Retry =
        serde_json::from_value(rule.retry.clone()).map_err(|error| flaw(&error.to_string()))?;
    let pause =
        wanted.backoff.as_deref().map_or(Some(DEFAULT_BACKOFF_MILLIS), millis).ok_or_else(|| flaw("backoff"))?;
    let attempts = wanted.attempts.unwrap_or(DEFAULT_ATTEMPTS).min(MAX_ATTEMPTS);
    Ok(Some(Retry { codes: wanted.codes, attempts, pause }))
}

/// The session persistence cookie. It requires a single backend, because the cookie cannot select among several.
pub(super) fn session(rule: &HTTPRouteRule) -> Result<Option<Affinity>, Problem> {
    if rule.session_persistence.is_null() {
        return Ok(None);
    }
    let flaw = |what: &str| (UNSUPPORTED, format!("cannot apply sessionPersistence: {what}"));
    let wanted: gateway::SessionPersistence =
        serde_json::from_value(rule.session_persistence.clone()).map_err(|error| flaw(&error.to_string()))?;
    if wanted.type_.is_some_and(|kind| kind != "Cookie") || wanted.idle_timeout.is_some() {
        return Err(flaw("only the type Cookie without idleTimeout is supported"));
    }
    if rule.backend_refs.len() > 1 {
        return Err(flaw("the rule must have exactly one backend"));
    }
    let cookie = wanted.session_name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned());
    if !is_token(&cookie) {
        return Err(flaw("sessionName is not a valid cookie name"));
    }
    let age = wanted.absolute_timeout.as_deref().map(|text| millis(text).ok_or_else(|| flaw("absoluteTimeout")));
    let max_age = age.transpose()?.map(|age| u64::from(age.div_ceil(1000)));
    Ok(Some(Affinity { cookie, path: "/".to_owned(), max_age }))
}

fn redirect_target(change: &Change) -> UrlRedirect {
    UrlRedirect {
        scheme: change.scheme.clone(),
        host: change.hostname.clone(),
        port: change.port,
        status: change.status_code.unwrap_or(302),
    }
}

fn cors(wanted: &CorsFilter) -> Result<Cors, String> {
    bounded(&[&wanted.allow_origins, &wanted.allow_methods, &wanted.allow_headers, &wanted.expose_headers])?;
    let credentials = wanted.allow_credentials.unwrap_or_default();
    // `*` matches any part of a host. By itself it allows any origin, which must be echoed if credentials are allowed.
    let origin = |origin: &String| {
        let origin = origin.to_ascii_lowercase();
        let usual = if origin.starts_with("https:") { ":443" } else { ":80" };
        let is_open = origin == "*" && !credentials;
        if is_open { origin } else { origin.strip_suffix(usual).unwrap_or(&origin).replace('*', "**") }
    };
    let exposed = wanted.expose_headers.join(", ");
    Ok(Cors {
        origins: wanted.allow_origins.iter().map(origin).collect(),
        methods: wanted.allow_methods.join(", "),
        headers: wanted.allow_headers.join(", "),
        // With credentials, browsers treat `*` as a literal header name.
        expose: Some(exposed).filter(|names| !(names.is_empty() || credentials && names == "*")),
        credentials,
        max_age: wanted.max_age.unwrap_or(5),
    })
}

/// The path template. `$1` is the part after the prefix.
fn template(change: &PathChange) -> Option<String> {
    let prefix = change.replace_prefix_match.as_ref().map(|prefix| format!("{}$1", prefix.trim_end_matches('/')));
    prefix.or_else(|| change.replace_full_path.clone())
}

/// Adds header modifications. A backend's filter applies after its rule's.
fn add(edits: &mut HeaderEdits, modifier: &HeaderModifier) -> Result<(), String> {
    bounded(&[&modifier.set, &modifier.add])?;
    bounded(&[&modifier.remove])?;
    let pairs = |list: &[NamedValue]| list.iter().map(|one| (one.name.clone(), one.value.clone())).collect::<Vec<_>>();
    let written =
        |name: &String| modifier.set.iter().chain(&modifier.add).any(|one| one.name.eq_ignore_ascii_case(name));
    edits.remove.retain(|name| !written(name));
    edits.set.extend(pairs(&modifier.set));
    edits.add.extend(pairs(&modifier.add));
    edits.remove.extend(modifier.remove.iter().cloned());
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::gateways::tests::*;

    #[test]
    fn filters_modify_forwarded_requests() {
        let path = json!({"type": "ReplacePrefixMatch", "replacePrefixMatch": "/v2/"});
        let filters = json!([
            {"type": "URLRewrite", "urlRewrite": {"hostname": "inner", "path": path}},
            {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "a", "value": "1"}]}},
        ]);
        let rule = json!({"filters": filters, "backendRefs": [{"name": "old", "port": 80}], "timeouts": {"request": "1500ms"}});
        let (routes, _) = compiled(&world(http("All"), json!({"rules": [rule]})));
        let options = &routes[0].options;
        assert_eq!((options.rewrite.as_deref(), options.host.as_deref()), (Some("/v2$1"), Some("inner")));
        assert_eq!((options.request_headers.set.len(), options.read_timeout), (1, 2));
        let unknown =
            json!({"rules": [{"filters": [{"type": "ExtensionRef"}], "backendRefs": [{"name": "old", "port": 80}]}]});
        assert_eq!(reasons(&compiled(&world(http("All"), unknown)).1), ["UnsupportedValue", "ResolvedRefs"]);
    }

    #[test]
    fn unsupported_filters_are_reported_and_fail_closed() {
        let rule = |filters: Value| json!({"filters": filters, "backendRefs": [{"name": "old", "port": 80}]});
        let many: Vec<Value> = (0..101).map(|at| json!({"name": format!("a{at}"), "value": "1"})).collect();
        let rewrite = json!({"type": "URLRewrite", "urlRewrite": {"hostname": "a"}});
        let redirect = json!({"type": "RequestRedirect", "requestRedirect": {"hostname": "a"}});
        for (filters, wanted) in [
            (json!([{"type": "RequestHeaderModifier", "urlRewrite": {}}]), "UnsupportedValue"),
            (json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": 5}}]), "UnsupportedValue"),
            (json!([{"type": "RequestHeaderModifier", "requestHeaderModifier": {"add": many}}]), "UnsupportedValue"),
            (json!([{"type": "RequestMirror"}]), "UnsupportedValue"),
            (json!([{"type": "CORS"}]), "UnsupportedValue"),
            (json!([rewrite, redirect]), "IncompatibleFilters"),
        ] {
            let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule(filters.clone())]})));
            assert_eq!(reasons(&findings), [wanted, "ResolvedRefs"], "{filters}");
            assert_eq!(routes[0].backend, "", "{filters}");
            let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
            assert_eq!(gateway.status["listeners"][0]["attachedRoutes"], 0, "{filters}");
            let (_, findings) = compiled(&world(http("All"), json!({"rules": [rule(json!([])), rule(filters)]})));
            assert_eq!(reasons(&findings), ["Accepted", wanted, "ResolvedRefs"], "the other rule is served");
        }
        for odd in [
            json!({"timeouts": {"request": "soon"}}),
            json!({"retry": {"codes": "all"}}),
            json!({"retry": {"backoff": "soon"}}),
            json!({"sessionPersistence": {"type": "Header"}}),
            json!({"sessionPersistence": {"sessionName": "a b"}}),
            json!({"sessionPersistence": {"absoluteTimeout": "soon"}}),
        ] {
            let mut rule = odd.clone();
            rule["backendRefs"] = json!([{"name": "old", "port": 80}]);
            let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
            assert_eq!(reasons(&findings), ["UnsupportedValue", "ResolvedRefs"], "{odd}");
            assert_eq!(routes[0].backend, "", "{odd}");
        }
        let long = json!({"rules": [{"timeouts": {"request": "99999h"}}]});
        assert_eq!(compiled(&world(http("All"), long)).0[0].options.response_timeout_ms, Some(u32::MAX));
    }

    #[test]
    fn supports_backend_filters_and_mirroring() {
        let edit = |name: &str, value: &str| json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": name, "value": value}]}});
        let mirror = |name: &str| json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": name, "port": 80}, "percent": 5}});
        let backends = json!([
            {"name": "old", "port": 80, "filters": [edit("a", "old")]},
            {"name": "new", "port": 80},
        ]);
        let rule = json!({"filters": [edit("a", "all"), mirror("new"), mirror("gone")], "backendRefs": backends});
        let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
        assert_eq!(reasons(&findings), ["Accepted", "BackendNotFound"]);
        for route in &routes {
            let last = route.options.request_headers.set.last().map(|(_, value)| value.as_str());
            assert_eq!(last, Some(if route.backend.contains("old") { "old" } else { "all" }));
            let [copy] = route.options.mirrors.as_slice() else { panic!("{route:?}") };
            assert_eq!((copy.backend.as_str(), copy.part, copy.total), ("backend/shop/new/80", 5, 100));
        }
    }

    #[test]
    fn applies_the_cors_filter() {
        let compile = |filter: Value| {
            let rule =
                json!({"filters": [{"type": "CORS", "cors": filter}], "backendRefs": [{"name": "old", "port": 80}]});
            let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
            assert_eq!(reasons(&findings), ["Accepted", "ResolvedRefs"]);
            routes[0].options.cors.clone().unwrap()
        };
        let origins = json!(["https://*.Shop.example:443", "http://localhost:3000"]);
        let cors = compile(json!({"allowOrigins": origins, "allowMethods": ["GET", "PUT"], "exposeHeaders": ["x-a"]}));
        assert_eq!(cors.origins, ["https://**.shop.example", "http://localhost:3000"]);
        assert_eq!((cors.methods.as_str(), cors.expose.as_deref(), cors.max_age), ("GET, PUT", Some("x-a"), 5));
        assert_eq!(compile(json!({"allowOrigins": ["*"]})).origins, ["*"]);
        assert_eq!(compile(json!({"allowOrigins": ["*"], "allowCredentials": true})).origins, ["**"]);
    }
}
