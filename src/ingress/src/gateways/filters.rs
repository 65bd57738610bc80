//! What the filters of a rule, or of one of its backends, ask of the proxy.

use objects::gateway::{
    self, Change, CorsFilter, HTTPRouteFilter, HTTPRouteRule, HeaderModifier, NamedValue, PathChange, RequestMirror,
};
use proxy::{Affinity, Cors, Edits, Elsewhere, Mirror, Options, Retry};

use super::rules::{Maker, Problem, UNSUPPORTED};
use crate::annotations::is_token;

/// Entries of a list: each request pays for all of them.
const MOST: usize = 100;
/// Of a request that is repeated.
const MOST_ATTEMPTS: u32 = 10;
const USUAL_ATTEMPTS: u32 = 2;
/// Milliseconds.
const USUAL_PAUSE: u32 = 25;

impl Maker<'_> {
    /// Adds what the filters ask for; else says what is wrong with one.
    pub(super) fn filter(&mut self, mut options: Options, filters: &[HTTPRouteFilter]) -> Result<Options, Problem> {
        for filter in filters {
            self.apply(&mut options, filter).map_err(|message| (UNSUPPORTED, message))?;
        }
        let has = |kind: &str| filters.iter().any(|filter| filter.type_ == kind);
        if has("URLRewrite") && has("RequestRedirect") {
            return Err(("IncompatibleFilters", "a request is either redirected or rewritten".to_owned()));
        }
        Ok(options)
    }

    fn apply(&mut self, options: &mut Options, filter: &HTTPRouteFilter) -> Result<(), String> {
        let kind = filter.type_.as_str();
        if let Some(flaw) = &filter.flaw {
            return Err(format!("the filter {kind} cannot be read: {flaw}"));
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
                return Err(format!("the filter {kind} is not for GRPCRoutes"));
            }
            "URLRewrite" => {
                let change = given(kind, &filter.url_rewrite)?;
                options.rewrite = change.path.as_ref().and_then(template);
                options.host.clone_from(&change.hostname);
            }
            "RequestRedirect" => {
                let change = given(kind, &filter.request_redirect)?;
                options.rewrite = change.path.as_ref().and_then(template);
                options.elsewhere = Some(elsewhere(change));
            }
            "CORS" => options.cors = Some(cors(given(kind, &filter.cors)?)?),
            _ => return Err(format!("the filter {kind} is not known to rk")),
        }
        Ok(())
    }

    /// `None`: its backend is missing.
    fn mirror(&mut self, wanted: &RequestMirror) -> Option<Mirror> {
        let (backend, protocol) = self.backend(&wanted.backend_ref)?;
        let fraction =
            wanted.fraction.as_ref().map(|fraction| (fraction.numerator, fraction.denominator.unwrap_or(100)));
        let (part, total) = fraction.unwrap_or((wanted.percent.unwrap_or(100), 100));
        Some(Mirror { backend, protocol, part, total })
    }
}

/// What a filter says beside its type.
fn given<'f, T>(kind: &str, part: &'f Option<T>) -> Result<&'f T, String> {
    part.as_ref().ok_or_else(|| format!("the filter {kind} does not say what it is to do"))
}

fn bounded<T>(lists: &[&Vec<T>]) -> Result<(), String> {
    let fits = lists.iter().all(|list| list.len() <= MOST);
    if fits { Ok(()) } else { Err(format!("a list of a filter has more than {MOST} entries")) }
}

/// How long an answer may take: the shorter one of the rule's limits. Nothing is no limit.
pub(super) fn limit(rule: &HTTPRouteRule, options: &mut Options) -> Result<(), Problem> {
    let mut given = Vec::new();
    for limit in ["request", "backendRequest"].into_iter().filter_map(|name| rule.timeouts.get(name)) {
        let duration = limit.as_str().and_then(millis);
        given.push(
            duration.ok_or_else(|| (UNSUPPORTED, format!("the timeout {limit} is no duration such as \"10s\"")))?,
        );
    }
    if !given.is_empty() {
        options.within = given.into_iter().filter(|most| *most > 0).min();
        options.read_timeout = options.within.map_or(u32::MAX, |most| most.div_ceil(1000));
    }
    Ok(())
}

/// Weeks are as good as for ever.
fn millis(duration: &str) -> Option<u32> {
    let duration = objects::duration::parse(duration).ok().filter(|duration| !duration.is_negative())?;
    Some(u32::try_from(duration.as_millis()).unwrap_or(u32::MAX))
}

/// Which answers are asked for again, and how often: nobody makes one request to thousands.
pub(super) fn retry(rule: &HTTPRouteRule) -> Result<Option<Retry>, Problem> {
    if rule.retry.is_null() {
        return Ok(None);
    }
    let flaw = |what: &str| (UNSUPPORTED, format!("retry cannot be read: {what}"));
    let wanted: gateway::Retry =
        serde_json::from_value(rule.retry.clone()).map_err(|error| flaw(&error.to_string()))?;
    let pause = wanted.backoff.as_deref().map_or(Some(USUAL_PAUSE), millis).ok_or_else(|| flaw("backoff"))?;
    let attempts = wanted.attempts.unwrap_or(USUAL_ATTEMPTS).min(MOST_ATTEMPTS);
    Ok(Some(Retry { codes: wanted.codes, attempts, pause }))
}

/// The cookie by which clients come back to the pod that they had. Among several backends none would be theirs.
pub(super) fn session(rule: &HTTPRouteRule) -> Result<Option<Affinity>, Problem> {
    if rule.session_persistence.is_null() {
        return Ok(None);
    }
    let flaw = |what: &str| (UNSUPPORTED, format!("sessionPersistence is not followed: {what}"));
    let wanted: gateway::SessionPersistence =
        serde_json::from_value(rule.session_persistence.clone()).map_err(|error| flaw(&error.to_string()))?;
    if wanted.type_.is_some_and(|kind| kind != "Cookie") || wanted.idle_timeout.is_some() {
        return Err(flaw("rk has cookies, which have no idleTimeout"));
    }
    if rule.backend_refs.len() > 1 {
        return Err(flaw("it takes a rule with one backend"));
    }
    let cookie = wanted.session_name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned());
    if !is_token(&cookie) {
        return Err(flaw("sessionName is no name of a cookie"));
    }
    let age = wanted.absolute_timeout.as_deref().map(|text| millis(text).ok_or_else(|| flaw("absoluteTimeout")));
    let max_age = age.transpose()?.map(|age| u64::from(age.div_ceil(1000)));
    Ok(Some(Affinity { cookie, path: "/".to_owned(), max_age }))
}

fn elsewhere(change: &Change) -> Elsewhere {
    Elsewhere {
        scheme: change.scheme.clone(),
        host: change.hostname.clone(),
        port: change.port,
        status: change.status_code.unwrap_or(302),
    }
}

fn cors(wanted: &CorsFilter) -> Result<Cors, String> {
    bounded(&[&wanted.allow_origins, &wanted.allow_methods, &wanted.allow_headers, &wanted.expose_headers])?;
    let credentials = wanted.allow_credentials.unwrap_or_default();
    // `*` stands for any part of a host here; alone it is anybody, who is named where credentials are sent.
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
        // With credentials `*` would be a name.
        expose: Some(exposed).filter(|names| !(names.is_empty() || credentials && names == "*")),
        credentials,
        max_age: wanted.max_age.unwrap_or(5),
    })
}

/// What a path becomes; `$1` is what is below the prefix.
fn template(change: &PathChange) -> Option<String> {
    let prefix = change.replace_prefix_match.as_ref().map(|prefix| format!("{}$1", prefix.trim_end_matches('/')));
    prefix.or_else(|| change.replace_full_path.clone())
}

/// What a backend's filter says comes after what its rule's says.
fn add(edits: &mut Edits, modifier: &HeaderModifier) -> Result<(), String> {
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
