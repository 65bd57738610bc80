//! Matches a request to a route.
//!
//! The host is matched first: the exact name, then wildcards, then routes for any host. Within a host, the longest
//! matching path wins, and an exact path wins over others of the same length. If no path matches, less specific hosts
//! are tried, provided that the route's namespace may use the host. Among equal routes, the first wins.
//!
//! If that route has a Traefik rule, the matching rule of the same namespace with the highest priority wins instead.
//! But a rule's length alone never disables a route that restricts access.

pub(crate) mod blocking;
mod exclusions;
mod route_list;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use self::exclusions::Exclusions;
use self::route_list::RouteList;
use super::expansion::Expansion;
use super::host_ownership::{ADMIN_NAMESPACE, HostOwners, ROUTE_NAMESPACES_ONLY};
use super::match_budget::{self, MatchBudget, TooLong};
use super::match_conditions::{Checks, HOST, MatchRequest};
use super::path_rewrite::{CompiledStep, RewrittenPath};
use super::patterns::{Regex, RegexCache, RegexCompiler, SnippetPatterns, lookahead::Pattern};
use super::table::{Canary, Conditions, Options, PathRule, Route};
use super::{path, patterns};

/// Suffix for a pattern that must match whole path segments. It does not count toward the pattern's length in route
/// precedence.
pub const ELEMENT_END: &str = "(?:/|$)";
/// Suffix for a literal that must be followed by more characters in the same segment. It does not count toward the
/// length either.
pub const WITHIN_ELEMENT: &str = "([^/].*)";
/// Further canaries of a route get no traffic.
const MAX_CANARIES: usize = 256;
/// The cost of comparing a request with one route, without its patterns.
const ROUTE_WEIGHT: usize = 64;

pub(crate) struct CompiledRoute {
    pub(crate) route: Route,
    pub(crate) snippet_patterns: SnippetPatterns,
    pattern: Option<Pattern>,
    /// The pattern's weight.
    weight: usize,
    checks: Checks,
    exclusions: Exclusions,
    /// The compiled pattern for the names of the headers that are copied from the auth response, with its weight.
    pub(crate) auth_headers: Option<(Regex, usize)>,
    /// The compiled patterns of the route's options, with their weights.
    moves: Vec<(Regex, usize)>,
    closed: Vec<(Regex, usize)>,
    steps: Vec<CompiledStep>,
    /// Canaries that may take requests from this route. The lists are shared between routes.
    canaries: Vec<Canaries>,
}

type Canaries = Arc<[Arc<CompiledRoute>]>;

#[derive(Default)]
pub(crate) struct Router {
    named: HashMap<String, RouteList>,
    /// By domain, for `*.` hosts.
    wildcard: HashMap<String, RouteList>,
    /// By domain, for `**.` hosts.
    deep_wildcard: HashMap<String, RouteList>,
    any: RouteList,
    regex_cache: RegexCache,
    pub(crate) host_owners: HostOwners,
}

impl CompiledRoute {
    /// A route with a refused pattern is left out, unless it restricts access.
    fn new(route: Route, canaries: Vec<Canaries>, compiler: &RegexCompiler<'_>) -> Option<Self> {
        let protected = route.options.restricts_access().then(|| route.clone());
        Self::compile(route, canaries, compiler)
            .or_else(|| Self::compile(blocking::blocking_route(&protected?), Vec::new(), compiler))
    }

    fn compile(route: Route, canaries: Vec<Canaries>, compiler: &RegexCompiler<'_>) -> Option<Self> {
        let (pattern, weight) = match &route.path {
            PathRule::Pattern(pattern) => compiler.route_path(pattern).map(|(regex, size)| (Some(regex), size))?,
            _ => (None, 0),
        };
        let Options { nginx, traefik, .. } = &*route.options;
        let checks = Checks::new(&route.conditions, compiler)?.for_traefik(traefik.rule.is_some());
        let compiled = |pattern: &String| compiler.anywhere(pattern);
        let moves =
            route.options.regex_redirects.iter().map(|one| compiled(&one.pattern)).collect::<Option<Vec<_>>>()?;
        let closed = route.options.blocked_paths.iter().map(compiled).collect::<Option<Vec<_>>>()?;
        let steps = route.options.rewrite_steps.iter().map(|step| step.patterns().iter().map(compiled).collect());
        let steps = steps.collect::<Option<Vec<CompiledStep>>>()?;
        let unless = traefik.rule.as_ref().map(|rule| rule.unless.as_slice());
        let exclusions = Exclusions::new(unless.unwrap_or_default(), compiler)?;
        let auth_headers = match &traefik.auth_headers_pattern {
            Some(pattern) => Some(compiled(pattern)?),
            None => None,
        };
        let snippet_patterns = compiler.snippets(nginx)?;
        Some(Self {
            snippet_patterns,
            route,
            pattern,
            weight,
            checks,
            exclusions,
            auth_headers,
            moves,
            closed,
            steps,
            canaries,
        })
    }

    fn priority(&self) -> Option<i64> {
        self.route.options.traefik.rule.as_ref().map(|rule| rule.priority)
    }

    /// Whether this route takes a request from `other`, which matches it too and comes first in route precedence.
    fn outranks(&self, other: &Self) -> bool {
        self.priority() > other.priority()
            && self.route.namespace() == other.route.namespace()
            && !(other.restricts_access() && self.shadows_by_length(other))
    }

    /// Whether neither rule sets a priority, and only a path prefix limits this one on the same host. In Traefik,
    /// ``Host(`a`) || Host(`www.a`)`` can disable the password of `/admin` only because its text is longer.
    fn shadows_by_length(&self, other: &Self) -> bool {
        let is_default =
            |one: &Self| one.route.options.traefik.rule.as_ref().is_some_and(|rule| rule.is_default_priority);
        let Conditions { method, headers, query, .. } = &self.route.conditions;
        let is_conditional =
            method.is_some() || !headers.is_empty() || !query.is_empty() || !self.exclusions.is_empty();
        let is_prefix = matches!(self.route.path, PathRule::Prefix(_) | PathRule::Rest);
        is_default(self) && is_default(other) && self.route.host == other.route.host && is_prefix && !is_conditional
    }

    /// Unlike [`Options::restricts_access`], this ignores `extension_restricts_access`, which a negation also sets.
    fn restricts_access(&self) -> bool {
        let options = &self.route.options;
        let has_ip_lists = !options.allow.is_empty() || !options.traefik.ip_allow_lists.is_empty();
        has_ip_lists
            || !options.deny.is_empty()
            || !self.closed.is_empty()
            || options.basic_auth.is_some()
            || options.external_auth.is_some()
    }

    /// Whether a negation in the route's rule matches the request.
    pub(crate) fn excludes(&self, request: &MatchRequest<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        self.exclusions.match_any(request, work).inspect_err(|_| match_budget::attribute_to(self.route.namespace()))
    }

    fn matches(&self, request: &MatchRequest<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        let path = request.path;
        let prefix = self.route.options.traefik.rule.as_ref().and_then(|rule| rule.prefix.as_deref());
        let fits = match (prefix, &self.route.path) {
            (Some(prefix), _) => path.starts_with(prefix),
            (None, PathRule::Exact(exact)) => exact == path,
            (None, PathRule::Prefix(prefix)) => path::is_below(path, prefix),
            (None, PathRule::Pattern(_)) => match self.pattern.as_ref().filter(|pattern| pattern.may_match(path)) {
                Some(pattern) => work.charge(path.len(), self.weight).map(|()| pattern.is_match(path))?,
                None => false,
            },
            (None, PathRule::Rest) => true,
        };
        Ok(fits && self.checks.match_all(request, work)? && !self.exclusions.match_any(request, work)?)
    }

    /// Route precedence: longer paths, then exact paths, then more conditions, with the default route last. Routes that
    /// match hosts by regular expression come before all of these, like routes for a named host.
    fn rank(&self) -> (Reverse<bool>, Reverse<usize>, u8, Reverse<[usize; 3]>) {
        let (length, kind) = match &self.route.path {
            PathRule::Exact(path) => (path.len() + 1, 0),
            PathRule::Pattern(path) => (length(path) + 1, 1),
            // With and without a trailing slash rank the same, so the first wins.
            PathRule::Prefix(path) => (path.trim_end_matches('/').len() + 1, 1),
            PathRule::Rest => (0, 2),
        };
        let asks = &self.route.conditions;
        let is_for_some = self.route.host.is_none() && asks.headers.iter().any(|(name, _)| name == HOST);
        let more = [usize::from(asks.method.is_some()), asks.headers.len(), asks.query.len()];
        (Reverse(is_for_some), Reverse(length), kind, Reverse(more))
    }

    /// The rewritten path, if any. The template may add a query.
    pub(crate) fn rewritten(&self, path: &str) -> Result<Option<String>, TooLong> {
        if self.route.options.rewrite.is_some() {
            MatchBudget::default().charge(path.len(), self.weight)?;
        }
        let Some(template) = self.route.options.rewrite.as_deref() else { return Ok(None) };
        let path = path::DecodedPath::new(path);
        let groups = self.pattern.as_ref().and_then(|pattern| pattern.captures(path.as_str()));
        let below = match &self.route.path {
            PathRule::Prefix(prefix) => path.strip_prefix(prefix.trim_end_matches('/')),
            _ => None,
        };
        let group = |at| match &groups {
            Some(groups) => groups.get(at).map(|found| path.original(found.range())),
            None => below.filter(|_| at == 1),
        };
        let mut text = Expansion::path();
        text.push_numbered(template, group)?;
        let text = text.finish([])?;
        Ok(Some(if text.starts_with('/') { text } else { format!("/{text}") }))
    }

    /// The path after all rewrite steps, if it is changed.
    pub(crate) fn changed(&self, path: &str) -> Result<Option<RewrittenPath>, TooLong> {
        if self.steps.is_empty() {
            return Ok(self.rewritten(path)?.map(RewrittenPath::from));
        }
        RewrittenPath::from(path.to_owned()).apply_steps(&self.route.options.rewrite_steps, &self.steps).map(Some)
    }

    /// Whether this route restricts access in a way that `other` does not.
    pub(crate) fn is_stricter_than(&self, other: &Self) -> bool {
        let (own, other) = (&self.route, &other.route);
        let options = &own.options;
        let restricts =
            options.restricts_access() || !options.rate_limits.is_empty() || options.max_concurrent_requests.is_some();
        (restricts && *options != other.options)
            || (own.conditions.clients.is_some() && own.conditions.clients != other.conditions.clients)
    }

    /// Whether access to the path is blocked.
    pub(crate) fn is_closed(&self, path: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        for (pattern, weight) in self.closed.iter().filter(|(pattern, _)| pattern.may_match(path)) {
            work.charge(path.len(), *weight)?;
            if pattern.is_match(path) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The redirect URL, if any, and whether the redirect is permanent.
    pub(crate) fn redirect_for(&self, address: &str) -> Result<Option<(String, bool)>, TooLong> {
        let mut work = MatchBudget::default();
        for (pattern, wanted) in self.moves.iter().zip(&self.route.options.regex_redirects) {
            let place = patterns::replace_all(pattern, &wanted.to, address, &mut work)?;
            if place != address {
                return Ok(Some((place, wanted.permanent)));
            }
        }
        Ok(None)
    }

    /// Selects this route or one of its canaries. `header` and `cookie` read the request; `chance` is a random number.
    pub(crate) fn choose<'a>(
        self: &Arc<Self>,
        header: impl Fn(&str) -> Option<&'a str>,
        cookie: impl Fn(&str) -> Option<&'a str>,
        chance: u32,
    ) -> Arc<Self> {
        let takes = |canary: &Canary| {
            let said = canary.header.as_deref().and_then(&header);
            let said = match (&canary.value, said) {
                (Some(value), Some(said)) => (value == said).then_some(true),
                (None, said) => word(said),
                _ => None,
            };
            let said = said.or_else(|| word(canary.cookie.as_deref().and_then(&cookie)));
            said.unwrap_or_else(|| chance % canary.total.max(1) < canary.weight)
        };
        let mut canaries = self.canaries.iter().flat_map(|list| list.iter());
        let taken = canaries.find(|entry| entry.route.canary.as_ref().is_some_and(takes));
        Arc::clone(taken.unwrap_or(self))
    }
}

/// Prefixes and suffixes that the translation wraps around users' patterns.
const WRAPPERS: [(&str, &str); 3] = [("(?-i:", ")"), (".*(?:", ")"), ("(?:", ")$")];

/// A pattern's length for precedence, as the user wrote it, so that wrappers do not rank it above others' longer paths.
fn length(pattern: &str) -> usize {
    match pattern.strip_suffix(WITHIN_ELEMENT) {
        // Escape characters do not count.
        Some(text) => text.len() - text.matches('\\').count(),
        None => {
            let pattern = pattern.strip_suffix(ELEMENT_END).unwrap_or(pattern);
            WRAPPERS.into_iter().fold(pattern, |pattern, around| within(pattern, around).unwrap_or(pattern)).len()
        }
    }
}

fn within<'p>(pattern: &'p str, (begin, end): (&str, &str)) -> Option<&'p str> {
    pattern.strip_prefix(begin)?.strip_suffix(end)
}

fn word(said: Option<&str>) -> Option<bool> {
    match said? {
        "always" => Some(true),
        "never" => Some(false),
        _ => None,
    }
}

impl Router {
    /// Builds a router for `routes`, reusing this router's compiled patterns.
    pub(crate) fn rebuild(&self, routes: Vec<Route>) -> Self {
        let (mut router, compiler) = (Self::default(), RegexCompiler::new(&self.regex_cache));
        let (canaries, mains): (Vec<_>, Vec<_>) = routes.into_iter().partition(|route| route.canary.is_some());
        let mut families: HashMap<CanaryKey, Vec<Arc<CompiledRoute>>> = HashMap::new();
        for entry in canaries.into_iter().filter_map(|route| CompiledRoute::new(route, Vec::new(), &compiler)) {
            let family = CanaryKey::narrow(&entry.route).unwrap_or_else(|| CanaryKey::wide(&entry.route));
            families.entry(family).or_default().push(Arc::new(entry));
        }
        let shared = |(family, mut list): (CanaryKey, Vec<Arc<CompiledRoute>>)| {
            list.truncate(MAX_CANARIES);
            (family, Canaries::from(list))
        };
        let families: HashMap<CanaryKey, Canaries> = families.into_iter().map(shared).collect();
        let mut taken = HashSet::new();
        for route in mains {
            let place =
                (route.namespace().to_owned(), route.host.clone(), route.path.clone(), route.conditions.clone());
            if taken.insert((place, route.options.traefik.rule.clone())) {
                let own = CanaryKey::narrow(&route).into_iter().chain([CanaryKey::wide(&route)]);
                let own = own.filter_map(|family| families.get(&family).cloned()).collect();
                let list = router.routes_for_host(route.host.as_deref());
                CompiledRoute::new(route, own, &compiler).into_iter().for_each(|entry| list.push(entry));
            }
        }
        let hosts = [&mut router.named, &mut router.wildcard, &mut router.deep_wildcard];
        for list in hosts.into_iter().flat_map(|hosts| hosts.values_mut()).chain([&mut router.any]) {
            list.finish();
        }
        router.regex_cache = compiler.into_cache();
        router
    }

    /// Sets the host ownership to enforce.
    pub(crate) fn with_host_owners(self, host_owners: HostOwners) -> Self {
        Self { host_owners, ..self }
    }

    fn routes_for_host(&mut self, host: Option<&str>) -> &mut RouteList {
        let Some(host) = host else { return &mut self.any };
        let (hosts, name) = match (host.strip_prefix("**."), host.strip_prefix("*.")) {
            (Some(domain), _) => (&mut self.deep_wildcard, domain),
            (None, Some(domain)) => (&mut self.wildcard, domain),
            (None, None) => (&mut self.named, host),
        };
        hosts.entry(name.to_owned()).or_default()
    }

    pub(crate) fn find(&self, request: &MatchRequest<'_>) -> Result<Option<&Arc<CompiledRoute>>, TooLong> {
        self.find_within(request, &mut MatchBudget::default())
    }

    pub(crate) fn find_within(
        &self,
        request: &MatchRequest<'_>,
        work: &mut MatchBudget,
    ) -> Result<Option<&Arc<CompiledRoute>>, TooLong> {
        let holders = self.host_owners.owners(request.host);
        // Lazy, because a route of the host itself usually matches.
        let lists = || {
            let domains = std::iter::successors(path::parent_domain(request.host), |rest| path::parent_domain(rest));
            let wildcards = domains.enumerate().flat_map(|(depth, domain)| {
                // `*.` matches exactly one label.
                [if depth == 0 { self.wildcard.get(domain) } else { None }, self.deep_wildcard.get(domain)]
            });
            let named = std::iter::once_with(|| self.named.get(request.host));
            named.chain(wildcards).flatten().chain([&self.any])
        };
        let own = lists().flat_map(|list| list.allowed_by(holders));
        let last = (!holders.is_empty()).then(lists).into_iter().flatten();
        let last = last.flat_map(|list| list.allowed_by(&[ADMIN_NAMESPACE, ROUTE_NAMESPACES_ONLY]));
        let mut best: Option<&Arc<CompiledRoute>> = None;
        for entry in own.chain(last) {
            let attribute = |_: &TooLong| match_budget::attribute_to(entry.route.namespace());
            work.charge(0, ROUTE_WEIGHT).inspect_err(attribute)?;
            if best.is_none_or(|best| entry.outranks(best)) && entry.matches(request, work).inspect_err(attribute)? {
                best = Some(entry);
                if entry.priority().is_none() {
                    break;
                }
            }
        }
        Ok(best)
    }
}

/// The key that a canary must share with its main route. It includes the namespace, so that a canary cannot take
/// another namespace's traffic.
#[derive(PartialEq, Eq, Hash)]
struct CanaryKey {
    host: Option<String>,
    path: PathRule,
    /// The owning object, or only its namespace.
    owner: String,
    part: Option<(u32, Conditions)>,
}

impl CanaryKey {
    /// The key for one rule of the owning object.
    fn narrow(route: &Route) -> Option<Self> {
        let part = Some((route.part?, route.conditions.clone()));
        Some(Self { host: route.host.clone(), path: route.path.clone(), owner: route.owner.clone(), part })
    }

    fn wide(route: &Route) -> Self {
        let owner = route.namespace().to_owned();
        let path = match &route.path {
            // A main route that rewrites has a pattern, while its canary has the same path as a plain prefix.
            PathRule::Pattern(text) | PathRule::Prefix(text) => {
                let text = text.strip_suffix(ELEMENT_END).unwrap_or(text);
                PathRule::Prefix(text.trim_end_matches('/').to_owned())
            }
            other => other.clone(),
        };
        Self { host: route.host.clone(), path, owner, part: None }
    }
}

/// Route matching tests, with cases from the Ingress specification, its conformance suite and ingress-nginx.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::extension::{Exclusion, RouterRule};
    use crate::match_conditions::ListenAddress;
    use crate::patterns::check_pattern;
    use crate::table::{Options, Protocol, Value};
    use http::HeaderMap;

    impl Router {
        fn new(routes: Vec<Route>) -> Self {
            Self::default().rebuild(routes)
        }
    }

    fn route(host: &str, path: PathRule, backend: &str) -> Route {
        Route {
            owner: "shop/web".to_owned(),
            host: (!host.is_empty()).then(|| host.to_owned()),
            path,
            backend: backend.to_owned(),
            protocol: Protocol::Http,
            options: Arc::default(),
            canary: None,
            conditions: Conditions::default(),
            part: None,
        }
    }

    fn ask<'a>(router: &'a Router, host: &str, path: &str) -> Option<&'a Arc<CompiledRoute>> {
        let headers = HeaderMap::new();
        router
            .find(&MatchRequest {
                host,
                path,
                port: None,
                listen_address: ListenAddress::default(),
                client: ListenAddress::default().ip,
                secure: false,
                method: "GET",
                headers: &headers,
                query: None,
            })
            .unwrap()
    }

    fn prefix(path: &str) -> PathRule {
        PathRule::Prefix(path.to_owned())
    }

    fn exact(path: &str) -> PathRule {
        PathRule::Exact(path.to_owned())
    }

    fn found<'a>(router: &'a Router, host: &str, path: &str) -> &'a str {
        ask(router, host, path).map_or("none", |entry| entry.route.backend.as_str())
    }

    /// Cases from the Ingress conformance suite and the path examples in its documentation.
    #[test]
    fn longest_path_of_most_specific_host_wins() {
        let router = Router::new(vec![
            route("foo.com", prefix("/"), "root"),
            route("foo.com", prefix("/aaa"), "aaa"),
            route("foo.com", prefix("/aaa/bbb"), "aaa-bbb"),
            route("foo.com", prefix("/foo/"), "foo-prefix"),
            route("foo.com", exact("/foo"), "foo-exact"),
            route("*.foo.com", prefix("/"), "wild"),
            route("bar.com", exact("/only"), "only"),
            route("", prefix("/health"), "health"),
            route("", PathRule::Rest, "rest"),
        ]);
        for (host, path, backend) in [
            ("foo.com", "/", "root"),
            ("foo.com", "/aaa/ccc", "aaa"),
            ("foo.com", "/aaa/bbb/", "aaa-bbb"),
            ("foo.com", "/aaabbb", "root"),
            ("foo.com", "/foo", "foo-exact"),
            ("foo.com", "/foo/", "foo-prefix"),
            ("foo.com", "/FOO", "root"),
            ("bar.foo.com", "/x", "wild"),
            ("baz.bar.foo.com", "/x", "rest"),
            ("bar.com", "/only", "only"),
            ("bar.com", "/only/", "rest"),
            ("bar.com", "/health/live", "health"),
        ] {
            assert_eq!(found(&router, host, path), backend, "{host}{path}");
        }
    }

    #[test]
    fn first_of_equal_routes_wins() {
        let all = vec![route("a", prefix("/"), "older"), route("a", prefix("/"), "younger")];
        assert_eq!(found(&Router::new(all), "a", "/"), "older");
        assert_eq!(found(&Router::default(), "a", "/"), "none");
    }

    #[test]
    fn rewrites_with_capture_groups() {
        let pattern = PathRule::Pattern("/something(/|$)(.*)".to_owned());
        let options = Options { rewrite: Some("/$2".to_owned()), ..Options::default() };
        let router = Router::new(vec![Route { options: Arc::new(options), ..route("a", pattern, "app") }]);
        for (path, wanted) in [
            ("/something", Some("/")),
            ("/something/", Some("/")),
            ("/Something/new", Some("/new")),
            ("/somethingelse", None),
            ("/x/something/", None),
        ] {
            let rewritten = ask(&router, "a", path).and_then(|entry| entry.rewritten(path).unwrap());
            assert_eq!(rewritten.as_deref(), wanted, "{path}");
        }
        assert!(
            check_pattern("/a(").is_err() && check_pattern("/a{2000}").is_err() && check_pattern("/a{200}").is_ok()
        );
        let root = PathRule::Pattern(ELEMENT_END.to_owned());
        let router = Router::new(vec![route("a", root, "root"), route("a", prefix("/a"), "longer")]);
        assert_eq!([found(&router, "a", "/a/b"), found(&router, "a", "/b")], ["longer", "root"]);
        let within = PathRule::Pattern(format!("{}{WITHIN_ELEMENT}", crate::literal("/a-b")));
        let router = Router::new(vec![
            route("a", prefix("/"), "root"),
            route("a", within, "within"),
            route("a", prefix("/a-bc"), "longer"),
        ]);
        let all = ["/a-b.php", "/a-b", "/a-b/c", "/a-bc"].map(|path| found(&router, "a", path));
        assert_eq!(all, ["within", "root", "root", "longer"]);
    }

    #[test]
    fn selects_canary_by_header_cookie_and_weight() {
        let canary = |owner: &str, canary| Route {
            owner: owner.to_owned(),
            canary: Some(canary),
            ..route("a", prefix("/"), "canary")
        };
        let by_header = Canary {
            header: Some("x-canary".to_owned()),
            cookie: Some("canary".to_owned()),
            weight: 10,
            total: 100,
            ..Canary::default()
        };
        let taken = |owner: &str, one: &Canary, header: Option<&'static str>, cookie: Option<&'static str>, chance| {
            let router = Router::new(vec![route("a", prefix("/"), "main"), canary(owner, one.clone())]);
            let entry = ask(&router, "a", "/").unwrap();
            entry.choose(|_| header, |_| cookie, chance).route.backend.clone()
        };
        for (header, cookie, chance, backend) in [
            (Some("always"), None, 99, "canary"),
            (Some("never"), Some("always"), 0, "main"),
            (Some("else"), Some("always"), 99, "canary"),
            (None, None, 109, "canary"),
            (None, None, 110, "main"),
        ] {
            assert_eq!(
                taken("shop/new", &by_header, header, cookie, chance),
                backend,
                "{header:?} {cookie:?} {chance}"
            );
        }
        let by_value = Canary { value: Some("eu".to_owned()), weight: 0, ..by_header };
        assert_eq!(taken("shop/new", &by_value, Some("eu"), None, 0), "canary");
        assert_eq!(taken("shop/new", &by_value, Some("us"), None, 0), "main");
        assert_eq!(taken("thief/new", &by_value, Some("eu"), None, 0), "main", "of another namespace");
    }

    #[test]
    fn canary_matches_main_route_with_rewrite() {
        for (main, wanted) in [("/app", "canary"), ("/app2", "main")] {
            let canary = Some(Canary { weight: 1, total: 1, ..Canary::default() });
            let canary = Route { canary, ..route("a", prefix("/app/"), "canary") };
            let pattern = PathRule::Pattern(format!("{main}{ELEMENT_END}"));
            let router = Router::new(vec![route("a", pattern, "main"), canary]);
            let entry = ask(&router, "a", main).unwrap();
            assert_eq!(entry.choose(|_| None, |_| None, 0).route.backend, wanted, "{main}");
        }
    }

    #[test]
    fn routes_with_more_conditions_win() {
        let of = |value: &str| vec![("version".to_owned(), Value::Exact(value.to_owned()))];
        let with = |conditions, backend| Route { conditions, ..route("**.a.b", prefix("/"), backend) };
        let router = Router::new(vec![
            with(Conditions::default(), "plain"),
            with(Conditions { headers: of("two"), ..Conditions::default() }, "header"),
            with(Conditions { method: Some("PUT".to_owned()), ..Conditions::default() }, "method"),
        ]);
        let mut headers = HeaderMap::new();
        headers.insert("version", http::HeaderValue::from_static("two"));
        let bare = HeaderMap::new();
        let backend = |host, method, headers| {
            let question = MatchRequest {
                host,
                path: "/",
                port: None,
                listen_address: ListenAddress::default(),
                client: ListenAddress::default().ip,
                secure: false,
                method,
                headers,
                query: None,
            };
            router.find(&question).unwrap().map(|entry| entry.route.backend.as_str())
        };
        assert_eq!(backend("x.a.b", "GET", &headers), Some("header"));
        assert_eq!(backend("y.x.a.b", "PUT", &headers), Some("method"));
        assert_eq!(backend("x.a.b", "GET", &bare), Some("plain"));
        assert_eq!(backend("a.b", "GET", &headers), None);
    }

    #[test]
    fn prefix_rewrite_keeps_remainder() {
        let options = |rewrite: &str| Arc::new(Options { rewrite: Some(rewrite.to_owned()), ..Options::default() });
        for (rewrite, path, wanted) in [
            ("/v2$1", "/v1", "/v2"),
            ("/v2$1", "/v1/x", "/v2/x"),
            ("$1", "/v1", "/"),
            ("$1", "/v1/x", "/x"),
            ("/", "/v1/x", "/"),
        ] {
            let router = Router::new(vec![Route { options: options(rewrite), ..route("a", prefix("/v1"), "app") }]);
            assert_eq!(
                ask(&router, "a", path).unwrap().rewritten(path).unwrap().as_deref(),
                Some(wanted),
                "{rewrite} {path}"
            );
        }
    }

    #[test]
    fn path_over_match_budget_is_rejected_without_fallthrough() {
        let patterns =
            (0..32).map(|number| route("a", PathRule::Pattern(format!("/.?{number}(?:a{{30}}){{20}}")), "large"));
        let router =
            Router::new(patterns.chain([route("a", prefix("/"), "rest"), route("b", prefix("/"), "b")]).collect());
        let long = "/x".repeat(4000);
        let headers = HeaderMap::new();
        let find = |host| {
            let question = MatchRequest {
                host,
                path: &long,
                port: None,
                listen_address: ListenAddress::default(),
                client: ListenAddress::default().ip,
                secure: false,
                method: "GET",
                headers: &headers,
                query: None,
            };
            router.find(&question).map(|entry| entry.map(|entry| entry.route.backend.as_str()))
        };
        assert_eq!((find("a"), find("b")), (Err(TooLong), Ok(Some("b"))));
        assert_eq!(found(&router, "a", "/x"), "rest");
    }

    #[test]
    fn header_and_query_patterns_count_toward_match_budget() {
        let large = |number: usize| vec![("a".to_owned(), Value::Pattern(format!("{number}(?:a{{30}}){{20}}")))];
        let by = |conditions| Route { conditions, ..route("a", prefix("/"), "large") };
        let headers = |number| by(Conditions { headers: large(number), ..Conditions::default() });
        let query = |number| by(Conditions { query: large(number), ..Conditions::default() });
        let long = "a".repeat(8000);
        let find = |routes: Vec<Route>, text: &str| {
            let parameter = format!("a={text}");
            let headers: HeaderMap =
                HeaderMap::from_iter([(http::HeaderName::from_static("a"), text.parse().unwrap())]);
            let (secure, method, query) = (false, "GET", Some(parameter.as_str()));
            let router = Router::new(routes);
            let question = MatchRequest {
                host: "a",
                path: "/",
                port: None,
                listen_address: ListenAddress::default(),
                client: ListenAddress::default().ip,
                secure,
                method,
                headers: &headers,
                query,
            };
            router.find(&question).map(|entry| entry.is_some())
        };
        for all in [(0..32).map(headers).collect::<Vec<_>>(), (0..32).map(query).collect()] {
            assert_eq!((find(all.clone(), &long), find(all, "a")), (Err(TooLong), Ok(false)));
        }
    }

    #[test]
    fn routes_share_canary_lists() {
        let canary = Route { canary: Some(Canary::default()), ..route("a", prefix("/"), "canary") };
        let by = |version: usize| {
            let headers = vec![("version".to_owned(), Value::Exact(version.to_string()))];
            Route { conditions: Conditions { headers, ..Conditions::default() }, ..route("a", prefix("/"), "main") }
        };
        let router = Router::new(vec![canary; 2 * MAX_CANARIES].into_iter().chain((0..2).map(by)).collect());
        let routes: Vec<_> = router.named["a"].allowed_by::<&str>(&[]).collect();
        let [one, other] = routes[..] else { panic!("two routes") };
        assert!(Arc::ptr_eq(&one.canaries[0], &other.canaries[0]));
        assert_eq!(one.canaries[0].len(), MAX_CANARIES);
    }

    #[test]
    fn fallthrough_is_limited_to_host_owners() {
        let of = |namespace: &str, host: &str, path: PathRule, backend: &str| Route {
            owner: format!("{namespace}/web"),
            ..route(host, path, backend)
        };
        let gateway = Conditions { gateway: Some("infra".to_owned()), ..Conditions::default() };
        let router = Router::new(vec![
            of("kube-system", "", PathRule::Rest, "sorry"),
            of("thief", "", prefix("/"), "thief"),
            of("shop", "", PathRule::Rest, "shop"),
            of("shop", "pay.a.b", exact("/pay"), "pay"),
            of("other", "*.a.b", prefix("/"), "wild"),
            Route { conditions: gateway, ..of("guest", "", prefix("/"), "guest") },
        ]);
        let hosts = [("pay.a.b", "shop"), ("*.a.b", "other"), ("bare.c", "bare"), ("infra.c", "infra")];
        let hosts = hosts.map(|(host, namespace)| (host.to_owned(), vec![namespace.to_owned()]));
        let router = router.with_host_owners(HostOwners::new(hosts.into()));
        for (host, path, backend) in [
            ("pay.a.b", "/pay", "pay"),
            ("pay.a.b", "/.well-known/acme-challenge/x", "shop"),
            ("x.a.b", "/", "wild"),
            ("bare.c", "/", "sorry"),
            ("infra.c", "/", "guest"),
            ("nobody.c", "/", "thief"),
        ] {
            assert_eq!(found(&router, host, path), backend, "{host}{path}");
        }
    }

    #[test]
    fn regex_hosts_rank_between_named_and_any_host() {
        let by = |path: PathRule, backend: &str| {
            let headers = vec![(HOST.to_owned(), Value::Pattern(r"[a-z]+\.b".to_owned()))];
            Route { conditions: Conditions { headers, ..Conditions::default() }, ..route("", path, backend) }
        };
        let router = Router::new(vec![
            route("", prefix("/api"), "any"),
            route("named.b", prefix("/"), "named"),
            by(PathRule::Rest, "some"),
            by(prefix("/x"), "some-x"),
        ]);
        for (host, path, backend) in [
            ("a.b", "/api", "some"),
            ("a.b", "/x", "some-x"),
            ("named.b", "/api", "named"),
            ("1.b", "/api", "any"),
            ("1.b", "/x", "none"),
        ] {
            assert_eq!(found(&router, host, path), backend, "{host}{path}");
        }
    }

    #[test]
    fn pattern_length_excludes_wrappers() {
        let pattern = |text: &str| PathRule::Pattern(text.to_owned());
        for text in ["(?-i:/a)", "(?-i:.*(?:/a))", "(?:/a.*)$"] {
            let router = Router::new(vec![route("a", pattern(text), "short"), route("a", prefix("/a/b/c"), "long")]);
            assert_eq!([found(&router, "a", "/a/b/c"), found(&router, "a", "/a/b")], ["long", "short"], "{text}");
        }
        for (one, other) in [(prefix("/a"), pattern("(?-i:/a)")), (pattern("(?-i:/a)"), prefix("/a"))] {
            let router = Router::new(vec![route("a", one, "older"), route("a", other, "younger")]);
            assert_eq!(found(&router, "a", "/a"), "older");
        }
    }

    fn traefik_route(host: &str, path: &str, priority: i64, unless: Vec<Exclusion>, backend: &str) -> Route {
        let mut options = Options::default();
        let rule = RouterRule { priority, prefix: Some(path.to_owned()), unless, ..RouterRule::default() };
        options.traefik.rule = Some(rule);
        Route { options: Arc::new(options), ..route(host, prefix(path), backend) }
    }

    #[test]
    fn highest_priority_of_one_namespace_wins() {
        let router = Router::new(vec![
            traefik_route("a", "/", 1, Vec::new(), "low"),
            traefik_route("a", "/", 5, Vec::new(), "root"),
            traefik_route("a", "/feed", 6, Vec::new(), "feed"),
            traefik_route("a", "/shadowed", 2, Vec::new(), "shadowed"),
            traefik_route("", "/any", 9, Vec::new(), "any"),
            route("a", prefix("/plain"), "plain"),
            Route { owner: "thief/web".to_owned(), ..traefik_route("a", "/", 99, Vec::new(), "thief") },
        ]);
        let all = ["/", "/feed.xml", "/shadowed", "/any", "/plain"].map(|path| found(&router, "a", path));
        assert_eq!(all, ["root", "feed", "root", "any", "plain"]);
    }

    #[test]
    fn exclusions_can_be_nested() {
        let except = |path: &str, unless| vec![Exclusion { path: Some(prefix(path)), unless, ..Exclusion::default() }];
        let unless = except("/setup", except("/setup/help", Vec::new()));
        let router = Router::new(vec![traefik_route("a", "/", 1, unless, "app")]);
        let all = ["/", "/setup.php", "/setup/help"].map(|path| found(&router, "a", path));
        assert_eq!(all, ["app", "none", "app"]);
    }

    #[test]
    fn rule_length_alone_does_not_disable_a_restriction() {
        let winner = |is_restricted: bool, is_default: bool, method: Option<&str>| {
            let mut admin = traefik_route("a", "/admin", 35, Vec::new(), "admin");
            let mut root = traefik_route("a", "/", 60, Vec::new(), "root");
            for (route, is_default) in [(&mut admin, true), (&mut root, is_default)] {
                let options = Arc::make_mut(&mut route.options);
                options.traefik.rule.as_mut().unwrap().is_default_priority = is_default;
            }
            if is_restricted {
                Arc::make_mut(&mut admin.options).allow = vec!["10.0.0.0/8".parse().unwrap()];
            }
            root.conditions.method = method.map(str::to_owned);
            found(&Router::new(vec![admin, root]), "a", "/admin").to_owned()
        };
        assert_eq!(winner(true, true, None), "admin");
        assert_eq!(winner(false, true, None), "root");
        assert_eq!(winner(true, false, None), "root");
        assert_eq!(winner(true, true, Some("GET")), "root");
    }
}
