//! Matches a request to a route.
//!
//! The host is matched first: the exact name, then wildcards, then routes for any host. Within a host, the longest
//! matching path wins, and an exact path wins over others of the same length. If no path matches, less specific hosts
//! are tried, provided that the route's namespace may use the host. Among equal routes, the first wins.
//!
//! If that route has a Traefik rule, the matching rule of the same namespace with the highest priority wins instead.
//! But a rule's length alone never disables a route that restricts access.
//!
//! A route of `kube-system` for one ACME challenge of the exact host comes before all others.

pub(crate) mod blocking;
mod compiled_route;
mod exclusions;
mod route_list;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use self::compiled_route::Canaries;
pub(crate) use self::compiled_route::CompiledRoute;
use self::route_list::RouteList;
use super::acme_tls_alpn::is_acme_token_path;
use super::host_ownership::{ADMIN_NAMESPACE, HostOwners, ROUTE_NAMESPACES_ONLY};
use super::match_budget::{self, MatchBudget, TooLong};
use super::match_conditions::MatchRequest;
use super::path;
use super::patterns::{RegexCache, RegexCompiler};
use super::table::{Conditions, PathRule, Route};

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
        if let Some(solver) = self.find_central_solver(request, work)? {
            return Ok(Some(solver));
        }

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

    /// The administrator's route for exactly this ACME challenge. A wider route would take the owner's challenges too.
    fn find_central_solver(
        &self,
        request: &MatchRequest<'_>,
        work: &mut MatchBudget,
    ) -> Result<Option<&Arc<CompiledRoute>>, TooLong> {
        if !is_acme_token_path(request.path) {
            return Ok(None);
        }
        let Some(routes) = self.named.get(request.host) else { return Ok(None) };

        for entry in routes.allowed_by(&[ADMIN_NAMESPACE, ROUTE_NAMESPACES_ONLY]) {
            work.charge(0, ROUTE_WEIGHT)?;
            let (PathRule::Exact(path) | PathRule::Prefix(path)) = &entry.route.path else { continue };
            if path == request.path && entry.matches(request, work)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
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
    use crate::match_conditions::{HOST, ListenAddress};
    use crate::patterns::check_pattern;
    use crate::table::{Canary, Options, Protocol, Value};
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
    fn central_solver_gets_only_its_own_challenge() {
        let challenge = |token: &str| format!("/.well-known/acme-challenge/{token}");
        let solver = |namespace: &str, token: &str| Route {
            owner: format!("{namespace}/solver"),
            ..route("a.b", prefix(&challenge(token)), namespace)
        };
        let router = Router::new(vec![
            route("a.b", prefix("/"), "site"),
            solver("kube-system", ""),
            solver("kube-system", "central"),
            solver("shop", "own"),
            solver("tenant", "foreign"),
        ]);
        let owners = HostOwners::new([("a.b".to_owned(), vec!["shop".to_owned()])].into());
        let router = router.with_host_owners(owners);

        for (token, backend) in
            [("central", "kube-system"), ("central/x", "site"), ("own", "shop"), ("foreign", "site")]
        {
            assert_eq!(found(&router, "a.b", &challenge(token)), backend, "{token}");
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
