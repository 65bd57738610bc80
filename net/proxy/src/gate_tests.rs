//! What the proxy answers by itself.

use super::*;
use crate::table::{Elsewhere, Inquiry, Protocol, Redirect};

fn visitor(address: [u8; 4], secure: bool) -> Visitor {
    Visitor { secure, ..Visitor::at(address) }
}

fn ask(options: &Options, method: Method, headers: &HeaderMap, path: &str, visitor: &Visitor) -> Option<Refusal> {
    let target = format!("{path}?a=1");
    refuse(
        options,
        &Asked { method: &method, headers, host: "shop.example:80", path, target: &target, moved: "/moved", visitor },
    )
}

fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
    pairs.iter().map(|(name, text)| (name.clone(), HeaderValue::from_static(text))).collect()
}

#[test]
fn requests_without_tls_go_to_the_same_place_with_it() {
    let options = Options { secure: true, ..Options::default() };
    let none = HeaderMap::new();
    let plain = visitor([192, 0, 2, 1], false);
    let told = ask(&options, Method::POST, &none, "/cart", &plain).unwrap();
    assert_eq!(told.status, StatusCode::PERMANENT_REDIRECT);
    assert_eq!(told.headers, [(header::LOCATION, value("https://shop.example/cart?a=1"))]);
    assert_eq!(ask(&options, Method::GET, &none, "/", &visitor([192, 0, 2, 1], true)), None);
    let forwarded = headers(&[(HeaderName::from_static("x-forwarded-proto"), "https")]);
    assert!(ask(&options, Method::GET, &forwarded, "/", &plain).is_some(), "anybody can say that");
    assert_eq!(ask(&options, Method::GET, &forwarded, "/", &Visitor { trusted: true, ..plain }), None);
}

#[test]
fn other_redirects_are_as_their_owner_wants_them() {
    let moved = Redirect { to: "https://new.example".to_owned(), status: 301 };
    let options = Options { redirect: Some(moved), ..Options::default() };
    let (none, secure) = (HeaderMap::new(), visitor([192, 0, 2, 1], true));
    assert_eq!(ask(&options, Method::GET, &none, "/x", &secure).unwrap().status, StatusCode::MOVED_PERMANENTLY);
    let led = |to: &str| {
        let options = Options { redirect: Some(Redirect { to: to.to_owned(), status: 301 }), ..Options::default() };
        ask(&options, Method::GET, &none, "/x", &secure).unwrap().headers.remove(0).1
    };
    assert_eq!(led("$scheme://new.example$request_uri"), "https://new.example/x?a=1");
    assert_eq!(led("https://new.example/$metadata"), "https://new.example/$metadata");
    assert_eq!(led(&"$request_uri".repeat(17)).len(), 17 * 12, "no request is multiplied at will");
    let options = Options { app_root: Some("/app".to_owned()), ..Options::default() };
    assert_eq!(ask(&options, Method::GET, &none, "/", &secure).unwrap().status, StatusCode::FOUND);
    assert_eq!(ask(&options, Method::GET, &none, "/app", &secure), None);
}

#[test]
fn a_part_of_the_address_may_change() {
    let (none, plain) = (HeaderMap::new(), visitor([192, 0, 2, 1], false));
    for (scheme, host, port, wanted) in [
        (None, None, None, "http://shop.example/moved"),
        (Some("https"), None, None, "https://shop.example/moved"),
        (Some("https"), Some("b"), Some(443), "https://b/moved"),
        (None, Some("b"), Some(8080), "http://b:8080/moved"),
    ] {
        let (scheme, host) = (scheme.map(str::to_owned), host.map(str::to_owned));
        let options = Options { elsewhere: Some(Elsewhere { scheme, host, port, status: 302 }), ..Options::default() };
        let told = ask(&options, Method::GET, &none, "/", &plain).unwrap();
        assert_eq!(told.headers, [(header::LOCATION, value(wanted))]);
    }
    let elsewhere = Elsewhere { scheme: None, host: Some("b".to_owned()), port: None, status: 302 };
    let options = Options { elsewhere: Some(elsewhere), ..Options::default() };
    let told = ask(&options, Method::GET, &none, "/", &Visitor { port: Some(8080), ..plain }).unwrap();
    assert_eq!(told.headers, [(header::LOCATION, value("http://b:8080/moved"))]);
}

#[test]
fn strangers_stay_outside() {
    let allow = vec!["192.0.2.0/24".parse().unwrap()];
    let deny = vec!["192.0.2.66/32".parse().unwrap()];
    let options = Options { allow, deny, ..Options::default() };
    for options in [options.clone(), options.guarded()] {
        let status = |address| {
            let refusal = ask(&options, Method::GET, &HeaderMap::new(), "/", &visitor(address, true));
            refusal.map(|refusal| refusal.status)
        };
        assert_eq!(status([192, 0, 2, 1]), None);
        assert_eq!(status([198, 51, 100, 1]), Some(StatusCode::FORBIDDEN));
        assert_eq!(status([192, 0, 2, 66]), Some(StatusCode::FORBIDDEN));
        assert!(contain(options.allowed(), "[::ffff:192.0.2.9]:1".parse().unwrap()));
    }
}

#[test]
fn where_nobody_is_let_in_the_address_is_not_to_blame() {
    let text = |allow: IpNet| {
        let options = Options { allow: vec![allow], ..Options::default() };
        ask(&options, Method::GET, &HeaderMap::new(), "/", &visitor([192, 0, 2, 1], true)).unwrap().text
    };
    assert_eq!([text(NOBODY), text("198.51.100.1/32".parse().unwrap())], [SHUT, "this address is not let in\n"]);
}

#[test]
fn nodes_that_do_not_know_who_decides_let_nobody_in() {
    let inquiry = Inquiry {
        backend: None,
        protocol: Protocol::Http,
        host: "auth".to_owned(),
        target: "/".to_owned(),
        method: "GET".to_owned(),
        heard: Vec::new(),
        told: Vec::new(),
        sign_in: None,
        speaks: false,
    };
    let options = Options { inquiry: Some(inquiry), ..Options::default() }.guarded();
    assert_eq!((&options.allow[..], options.allowed().len()), (&[crate::table::NOBODY][..], 0));
    let earlier = Options { inquiry: None, among: None, ..options.clone() };
    let anybody = visitor([192, 0, 2, 1], true);
    assert!(ask(&earlier, Method::GET, &HeaderMap::new(), "/", &anybody).is_some());
    assert!(ask(&options, Method::GET, &HeaderMap::new(), "/", &anybody).is_none());
    assert_eq!(options.clone().guarded(), options);
    assert_eq!(Options::default().guarded(), Options::default());
}

#[test]
fn a_trusted_proxy_says_who_asks() {
    let options = Options { deny: vec!["192.0.2.66/32".parse().unwrap()], ..Options::default() };
    let told = headers(&[(HeaderName::from_static("x-forwarded-for"), "198.51.100.1, 192.0.2.66")]);
    let proxy = visitor([10, 0, 0, 1], true);
    assert_eq!(ask(&options, Method::GET, &told, "/", &proxy), None, "anybody can say that");
    assert_eq!(ask(&options, Method::GET, &told, "/", &Visitor { trusted: true, ..proxy.clone() }), None);
    let through = |relays: &[&str]| {
        let relays = relays.iter().map(|range| range.parse::<IpNet>().unwrap()).collect();
        client(&Visitor { trusted: true, relays: Some(relays), ..proxy.clone() }, &told).ip().to_string()
    };
    assert_eq!(through(&["10.0.0.0/8"]), "192.0.2.66");
    assert_eq!(through(&["10.0.0.0/8", "192.0.2.0/24"]), "198.51.100.1", "another proxy was asked first");
}

#[test]
fn browsers_are_told_which_origins_may_read() {
    let cors = Cors {
        origins: vec!["https://*.shop.example".to_owned(), "http://localhost:3000".to_owned()],
        methods: "GET".to_owned(),
        headers: "X-A".to_owned(),
        expose: None,
        credentials: true,
        max_age: 60,
    };
    for (origin, may) in [
        ("https://www.shop.example", true),
        ("http://localhost:3000", true),
        ("https://a.www.shop.example", false),
        ("https://evil.example/.shop.example", false),
        ("https://shop.example", false),
        ("http://www.shop.example", false),
    ] {
        assert_eq!(!allowed(&cors, &headers(&[(header::ORIGIN, origin)])).is_empty(), may, "{origin}");
    }
    let any = Cors { origins: vec!["*".to_owned()], ..cors };
    let asked = headers(&[(header::ORIGIN, "https://x.example")]);
    let options = Options { cors: Some(any), ..Options::default() };
    let told = ask(&options, Method::OPTIONS, &asked, "/", &visitor([192, 0, 2, 1], true)).unwrap();
    assert_eq!(told.status, StatusCode::NO_CONTENT);
    let open = (header::ACCESS_CONTROL_ALLOW_ORIGIN, value("*"));
    assert!(told.headers.contains(&open), "with its name it could read what is for the person who is signed in");
    assert!(told.headers.contains(&(header::ACCESS_CONTROL_MAX_AGE, value("60"))));
}

#[test]
fn origins_may_have_any_number_of_labels_and_browsers_any_method() {
    let cors = |origin: &str| Cors {
        origins: vec![origin.to_owned()],
        methods: "*".to_owned(),
        headers: String::new(),
        expose: None,
        credentials: true,
        max_age: 5,
    };
    let reads = |allowed: &str, origin: &'static str| {
        let told = allowed_by(&cors(allowed), origin);
        told.contains(&(header::ACCESS_CONTROL_ALLOW_ORIGIN, value(origin)))
    };
    assert!(reads("https://**.shop.example", "https://a.www.shop.example"));
    for stranger in ["https://shop.example", "https://evil.example/.shop.example", "http://a.shop.example"] {
        assert!(!reads("https://**.shop.example", stranger), "{stranger}");
    }
    assert!(reads("https://**", "https://x.example") && !reads("https://**", "https://x.example:8443"));
    assert!(reads("**", "http://x.example:8080"), "its owner wants it so");
    let asked = headers(&[
        (header::ORIGIN, "https://x.example"),
        (header::ACCESS_CONTROL_REQUEST_METHOD, "PUT"),
        (header::ACCESS_CONTROL_REQUEST_HEADERS, "x-a"),
    ]);
    let told = preflight(&cors("**"), &asked);
    assert!(told.contains(&(header::ACCESS_CONTROL_ALLOW_METHODS, value("PUT"))));
    assert!(!told.iter().any(|(name, _)| *name == header::ACCESS_CONTROL_ALLOW_HEADERS), "none is allowed");
}

fn allowed_by(cors: &Cors, origin: &'static str) -> Vec<(HeaderName, HeaderValue)> {
    allowed(cors, &headers(&[(header::ORIGIN, origin)]))
}
