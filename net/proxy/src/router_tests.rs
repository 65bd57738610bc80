//! Which route has which request: the cases of Ingress, of its conformance features and of ingress-nginx.

use super::*;
use crate::conditions::Spot;
use crate::patterns::check_pattern;
use crate::table::{Options, Protocol, Value};
use http::HeaderMap;

impl Router {
    fn new(routes: Vec<Route>) -> Self {
        Self::default().next(routes)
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

fn ask<'a>(router: &'a Router, host: &str, path: &str) -> Option<&'a Arc<Entry>> {
    let headers = HeaderMap::new();
    router
        .find(&Question {
            host,
            path,
            port: None,
            spot: Spot::default(),
            client: Spot::default().ip,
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

/// The cases of Ingress' conformance features, and of its table of paths.
#[test]
fn the_longest_path_of_the_most_particular_host_has_it() {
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
fn of_two_routes_for_the_same_the_first_has_it() {
    let all = vec![route("a", prefix("/"), "older"), route("a", prefix("/"), "younger")];
    assert_eq!(found(&Router::new(all), "a", "/"), "older");
    assert_eq!(found(&Router::default(), "a", "/"), "none");
}

#[test]
fn patterns_capture_what_the_backend_gets() {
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
    assert!(check_pattern("/a(").is_err() && check_pattern("/a{2000}").is_err() && check_pattern("/a{200}").is_ok());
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
fn canaries_take_what_is_theirs() {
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
        assert_eq!(taken("shop/new", &by_header, header, cookie, chance), backend, "{header:?} {cookie:?} {chance}");
    }
    let by_value = Canary { value: Some("eu".to_owned()), weight: 0, ..by_header };
    assert_eq!(taken("shop/new", &by_value, Some("eu"), None, 0), "canary");
    assert_eq!(taken("shop/new", &by_value, Some("us"), None, 0), "main");
    assert_eq!(taken("thief/new", &by_value, Some("eu"), None, 0), "main", "of another namespace");
}

#[test]
fn a_canary_is_for_the_same_path_also_where_the_main_route_rewrites_it() {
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
fn routes_that_ask_for_more_come_first() {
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
        let question = Question {
            host,
            path: "/",
            port: None,
            spot: Spot::default(),
            client: Spot::default().ip,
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
fn what_is_below_a_prefix_is_kept() {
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
fn a_path_that_is_too_long_for_large_patterns_is_refused_and_not_given_to_other_routes() {
    let patterns = (0..32).map(|number| route("a", PathRule::Pattern(format!("/{number}(?:a{{30}}){{20}}")), "large"));
    let router = Router::new(patterns.chain([route("a", prefix("/"), "rest"), route("b", prefix("/"), "b")]).collect());
    let long = "/x".repeat(4000);
    let headers = HeaderMap::new();
    let find = |host| {
        let question = Question {
            host,
            path: &long,
            port: None,
            spot: Spot::default(),
            client: Spot::default().ip,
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
fn patterns_of_headers_and_parameters_cost_as_much_as_those_of_paths() {
    let large = |number: usize| vec![("a".to_owned(), Value::Pattern(format!("{number}(?:a{{30}}){{20}}")))];
    let by = |conditions| Route { conditions, ..route("a", prefix("/"), "large") };
    let headers = |number| by(Conditions { headers: large(number), ..Conditions::default() });
    let query = |number| by(Conditions { query: large(number), ..Conditions::default() });
    let long = "a".repeat(8000);
    let find = |routes: Vec<Route>, text: &str| {
        let parameter = format!("a={text}");
        let headers: HeaderMap = HeaderMap::from_iter([(http::HeaderName::from_static("a"), text.parse().unwrap())]);
        let (secure, method, query) = (false, "GET", Some(parameter.as_str()));
        let router = Router::new(routes);
        let question = Question {
            host: "a",
            path: "/",
            port: None,
            spot: Spot::default(),
            client: Spot::default().ip,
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
fn routes_share_the_list_of_their_canaries() {
    let canary = Route { canary: Some(Canary::default()), ..route("a", prefix("/"), "canary") };
    let by = |version: usize| {
        let headers = vec![("version".to_owned(), Value::Exact(version.to_string()))];
        Route { conditions: Conditions { headers, ..Conditions::default() }, ..route("a", prefix("/"), "main") }
    };
    let router = Router::new(vec![canary; 2 * MOST_CANARIES].into_iter().chain((0..2).map(by)).collect());
    let [one, other] = router.named["a"].as_slice() else { panic!("two routes") };
    assert!(Arc::ptr_eq(&one.canaries[0], &other.canaries[0]));
    assert_eq!(one.canaries[0].len(), MOST_CANARIES);
}

#[test]
fn what_the_paths_of_a_host_leave_over_is_for_its_own_namespaces() {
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
    let router = router.heeding(Claims::new(hosts.into()));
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
fn hosts_by_an_expression_come_after_those_with_a_name_and_before_any() {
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
fn an_expression_is_as_long_as_its_owner_has_written_it() {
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
