//! What charts ask ingress-nginx for.

use super::*;
use crate::budgets::Budgets;
use proxy::{Limit, NOBODY};

fn read(pairs: &[(&str, &str)]) -> Wishes {
    let pairs = pairs.iter().map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()));
    Wishes::read(Some(&pairs.collect()), Budgets::default().of("shop"))
}

#[test]
fn charts_get_what_they_ask_nginx_for() {
    let wishes = read(&[
        ("rewrite-target", "/$2"),
        ("ssl-redirect", "false"),
        ("proxy-body-size", "8m"),
        ("proxy-read-timeout", "3600"),
        ("backend-protocol", "GRPC"),
        ("whitelist-source-range", "10.0.0.0/8, 192.0.2.1"),
        ("affinity", "cookie"),
        ("session-cookie-name", "route"),
        ("permanent-redirect", "https://new.example"),
        ("permanent-redirect-code", "308"),
        ("canary", "true"),
        ("canary-weight", "30"),
        ("proxy-buffering", "off"),
        ("preserve-trailing-slash", "true"),
        ("denylist-source-range", "10.1.0.0/16"),
        ("upstream-vhost", "web.internal"),
        ("x-forwarded-prefix", "/shop"),
        ("limit-rpm", "30"),
        ("limit-connections", "9"),
        ("custom-http-errors", "404,503"),
        ("default-backend", "pages"),
        ("limit-whitelist", "10.0.0.0/8"),
    ]);
    let options = &wishes.options;
    assert_eq!(options.rewrite.as_deref(), Some("/$2"));
    assert_eq!((options.max_body, options.read_timeout, options.idle_timeout), (Some(8 << 20), 3600, 3600));
    assert_eq!((options.allow.len(), options.deny.len()), (2, 1));
    assert_eq!(options.host.as_deref(), Some("web.internal"));
    assert_eq!(options.limits, [Limit { requests: 30, seconds: 60, burst: 150, status: 503 }]);
    assert_eq!(options.request_headers.set, [("X-Forwarded-Prefix".to_owned(), "/shop".to_owned())]);
    assert_eq!(options.affinity.as_ref().unwrap().cookie, "route");
    assert_eq!(options.redirect, Some(Redirect { to: "https://new.example".to_owned(), status: 308 }));
    assert_eq!((wishes.redirect, wishes.protocol), (false, Some(Protocol::H2c)));
    assert_eq!(wishes.canary.as_ref().unwrap().weight, 30);
    assert!(options.cors.is_none() && options.sign_in.is_none());
    let pages = &wishes.pages;
    assert_eq!(
        (options.at_once, &pages.codes[..], pages.fallback.as_deref()),
        (Some(9), &[404, 503][..], Some("pages"))
    );
    assert!(wishes.unknown.is_empty() && wishes.wrong.is_empty(), "{wishes:?}");
}

#[test]
fn a_redirect_has_its_code_and_its_owner_hears_of_unknown_variables() {
    let to = "https://new.example$request_uri";
    let wishes = read(&[("temporal-redirect", to), ("temporal-redirect-code", "307")]);
    assert_eq!((wishes.options.redirect, wishes.wrong), (Some(Redirect { to: to.to_owned(), status: 307 }), vec![]));
    let wishes = read(&[("temporal-redirect", to), ("temporal-redirect-code", "200")]);
    assert_eq!((wishes.options.redirect.unwrap().status, wishes.wrong.len()), (302, 1));
    let wishes = read(&[("permanent-redirect", "https://new.example/$cookie_a")]);
    assert!(wishes.options.redirect.is_some() && wishes.wrong[0].contains("$cookie_a has a variable"), "{wishes:?}");
}

#[test]
fn what_is_unknown_is_told_and_what_protects_stays_shut() {
    let wishes = read(&[("server-snippet", "x"), ("stream-snippet", "x"), ("proxy-body-size", "many")]);
    assert_eq!(wishes.unknown, [format!("x in {PREFIX}server-snippet"), format!("{PREFIX}stream-snippet")]);
    assert_eq!((wishes.wrong.len(), wishes.options.allow.len()), (1, 0));
    for (name, value) in [
        ("auth-url", "oauth"),
        ("auth-response-headers", "X User"),
        ("whitelist-source-range", "10.0.0.0/33"),
        ("denylist-source-range", "all"),
        ("configuration-snippet", "deny all;"),
    ] {
        let wishes = read(&[(name, value)]);
        assert_eq!((&wishes.options.allow[..], wishes.wrong.len()), (&[NOBODY][..], 1), "{name}");
    }
    let wishes = read(&[("auth-url", "oauth"), ("whitelist-source-range", "0.0.0.0/0")]);
    assert_eq!(wishes.options.allow, [NOBODY], "who is on the list has not signed in");
    let wishes = read(&[("auth-url", "https://$host/auth"), ("auth-response-headers", "X-User, X-Email")]);
    assert!(wishes.wrong.is_empty() && wishes.options.allow.is_empty());
    assert_eq!(wishes.asked.unwrap().inquiry.told, ["X-User", "X-Email"]);
    let wishes = read(&[("auth-type", "digest")]);
    assert!(wishes.options.sign_in.unwrap().users.is_empty());
}

#[test]
fn what_traefik_serves_by_tls_alone_is_not_served_in_the_clear() {
    let read = |name: &str, value: &str| {
        let annotations = BTreeMap::from([(format!("{TRAEFIK}router.{name}"), value.to_owned())]);
        let wishes = Wishes::read(Some(&annotations), Budgets::default().of("shop"));
        (wishes.force_redirect, wishes.secure, wishes.unknown.len())
    };
    assert_eq!([read("entrypoints", "websecure"), read("tls", "true")], [(true, None, 0); 2]);
    assert_eq!([read("entrypoints", "web,websecure"), read("tls", "false")], [(false, None, 0); 2]);
    assert_eq!([read("entrypoints", "web"), read("priority", "9")], [(false, Some(false), 0), (false, None, 1)]);
}

#[test]
fn clients_are_asked_for_certificates_as_by_nginx() {
    let asked = |more: &[(&str, &str)]| {
        let wishes = read(&[&[("auth-tls-secret", "shop/ca")][..], more].concat());
        let clients = wishes.clients.as_ref().map(|one| (one.demand, one.depth, one.passed));
        (clients, wishes.wrong.len(), wishes.options.allow.len())
    };
    assert_eq!(asked(&[]), (Some((Demand::Answer, 1, false)), 0, 0));
    let all = [("auth-tls-verify-depth", "3"), ("auth-tls-pass-certificate-to-upstream", "true")];
    let with = |mode| [&all[..], &[("auth-tls-verify-client", mode)]].concat();
    assert_eq!(asked(&with("optional_no_ca")), (Some((Demand::AnyAuthority, 3, true)), 0, 0));
    assert_eq!(asked(&with("sometimes")), (Some((Demand::Answer, 3, true)), 1, 0));
    assert_eq!(asked(&with("off")), (None, 0, 0));
    for (pattern, shut) in [("CN=anna", 0), ("anna", 1), ("CN=(", 1)] {
        let wishes = read(&[("auth-tls-secret", "shop/ca"), ("auth-tls-match-cn", pattern)]);
        assert_eq!((wishes.options.allow.len(), wishes.wrong.len()), (shut, shut), "{pattern}");
        let subject = wishes.clients.unwrap().subject;
        assert_eq!(subject.as_deref(), (shut == 0).then_some(pattern));
    }
    for alone in [("auth-tls-verify-client", "on"), ("auth-tls-match-cn", "CN=anna")] {
        let wishes = read(&[alone]);
        assert_eq!((wishes.wrong.len(), wishes.options.allow.len()), (1, 1), "by whom is not said");
    }
}

#[test]
fn sizes_and_times_are_written_as_for_nginx() {
    assert_eq!(
        ["0", "1", "2k", "3M", "1g"].map(size),
        [0, 1, 2048, 3 << 20, 1 << 30].map(|n| Some((n > 0).then_some(n)))
    );
    assert_eq!([size(""), size("1x"), size("-1")], [None; 3]);
    assert_eq!([seconds("60"), seconds("5s"), seconds("0"), seconds("soon")], [Some(60), Some(5), None, None]);
}
