//! What one Ingress or rule means for another.

use super::*;

fn key(name: &str) -> String {
    format!("nginx.ingress.kubernetes.io/{name}")
}

fn rules(hosts: &[(&str, &str)]) -> Value {
    hosts.iter().map(|(host, path)| rule(host, path, "web", json!({"number": 80}))).collect()
}

fn routes<'c>(made: &'c Compiled, owner: &str) -> &'c [Route] {
    match made.pieces.iter().find(|(key, _)| key.starts_with("route/") && key.ends_with(owner)) {
        Some((_, Piece::Routes(routes))) => routes,
        _ => panic!("{owner}: {made:?}"),
    }
}

#[test]
fn who_has_a_rule_for_a_host_goes_before_older_aliases_and_redirects() {
    let beside = json!({key("server-alias"): "b.example, c.example", key("from-to-www-redirect"): "true"});
    let made = compiled(&[
        ingress("older", 1, beside, json!({"rules": rules(&[("a.example", "/")])})),
        ingress("younger", 2, json!({}), json!({"rules": rules(&[("www.a.example", "/"), ("B.example", "/")])})),
    ]);
    assert!(made.problems.is_empty(), "{made:?}");
    let hosts = |owner| routes(&made, owner).iter().filter_map(|route| route.host.as_deref()).collect::<Vec<_>>();
    assert_eq!(hosts("/older"), ["a.example", "c.example"]);
    assert_eq!(hosts("/younger"), ["www.a.example", "b.example"]);
}

#[test]
fn an_ingress_for_http_alone_leaves_https_to_another() {
    let at = |name: &str, day: u8, entry: &str| {
        let annotations = json!({"traefik.ingress.kubernetes.io/router.entrypoints": entry});
        ingress(name, day, annotations, json!({"rules": rules(&[("a", "/")]), "tls": [{"hosts": ["a"]}]}))
    };
    let made = compiled(&[at("one", 1, "web"), at("two", 2, "websecure"), at("three", 3, "web")]);
    let door = |owner| {
        let route = &routes(&made, owner)[0];
        (route.conditions.secure, route.options.secure)
    };
    assert_eq!([door("/one"), door("/two")], [(Some(false), false), (None, true)]);
    assert!(routes(&made, "/three").is_empty());
    assert_eq!(reasons(&made), [("three", "PathTaken")]);
}

#[test]
fn certificates_are_asked_for_whatever_an_older_ingress_says_of_tls() {
    let option = json!({"metadata": {"namespace": "shop", "name": "default"}, "spec": {"minVersion": "VersionTLS13"}});
    let traefik = Traefik::default().with_tls(vec![Arc::new(serde_json::from_value(option).unwrap())], Vec::new());
    let tls = json!([{"hosts": ["a"]}]);
    let asking = json!({key("auth-tls-secret"): "shop/ca"});
    let ingresses = [
        ingress("older", 1, json!({}), json!({"rules": rules(&[("a", "/")]), "tls": tls})),
        ingress("younger", 2, asking, json!({"rules": rules(&[("a", "/admin")]), "tls": tls})),
    ];
    let made = compiled_beside(&ingresses, &[], &traefik);
    for route in [&routes(&made, "/older")[0], &routes(&made, "/younger")[0]] {
        let guard = route.conditions.clients.as_ref().unwrap();
        let Some(Piece::Clients(clients)) = made.pieces.get(guard) else { panic!("{made:?}") };
        assert_eq!(clients.demand, Demand::Answer);
        assert!(clients.security.as_ref().is_some_and(|security| security.is_latest));
    }
}

#[test]
fn a_wide_rule_does_not_let_in_whom_one_that_cannot_be_followed_keeps_out() {
    let near = json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}});
    let near = json!({"metadata": {"namespace": "shop", "name": "near"}, "spec": near});
    let middlewares = [Arc::new(serde_json::from_value(near).unwrap())];
    let served = |named: Value| {
        let services = json!([{"name": "web", "port": 80}]);
        let strange = "Host(`a`) && PathPrefix(`/admin`) && !Method(`GET`)";
        let rules = json!([
            {"match": "Host(`a`)", "services": services},
            {"match": strange, "services": services, "middlewares": named},
        ]);
        let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"routes": rules}});
        let traefik = Traefik::new(vec![Arc::new(serde_json::from_value(route).unwrap())], &middlewares, &[]);
        let made = compiled_beside(&[], &[], &traefik);
        let reasons: Vec<_> = made.problems.iter().map(|problem| problem.reason).collect();
        (routes(&made, "/web/IngressRoute").len(), reasons)
    };
    assert_eq!(served(json!([])), (1, vec!["RuleInvalid"]));
    assert_eq!(served(json!([{"name": "near"}])), (0, vec!["NotServed", "RuleInvalid"]));
}

#[test]
fn who_is_kept_out_of_a_prefix_does_not_come_in_within_its_last_element() {
    let near = json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}});
    let near = json!({"metadata": {"namespace": "shop", "name": "near"}, "spec": near});
    let middlewares = [Arc::new(serde_json::from_value(near).unwrap())];
    let paths = |named: Value| {
        let services = json!([{"name": "web", "port": 80}]);
        let rules = json!([{"match": "PathPrefix(`/a.b`)", "services": services, "middlewares": named}]);
        let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"routes": rules}});
        let traefik = Traefik::new(vec![Arc::new(serde_json::from_value(route).unwrap())], &middlewares, &[]);
        let made = compiled_beside(&[], &[], &traefik);
        routes(&made, "/web/IngressRoute").iter().map(|route| route.path.clone()).collect::<Vec<_>>()
    };
    let whole = PathRule::Prefix("/a.b".to_owned());
    assert_eq!(paths(json!([])), std::slice::from_ref(&whole));
    let both = [whole.clone(), PathRule::Pattern(r"/a\.b([^/].*)".to_owned())];
    assert_eq!(paths(json!([{"name": "near"}])), both);
    let by_type = |kind: &str| {
        let mut rules = rules(&[("a", "/a.b")]);
        rules[0]["http"]["paths"][0]["pathType"] = json!(kind);
        let made =
            compiled(&[ingress("web", 1, json!({key("whitelist-source-range"): "::1"}), json!({"rules": rules}))]);
        routes(&made, "/web").iter().map(|route| route.path.clone()).collect::<Vec<_>>()
    };
    assert_eq!(by_type("ImplementationSpecific"), both);
    assert_eq!(by_type("Prefix"), [whole]);
}

#[test]
fn tls_ends_where_there_is_a_certificate_unless_pods_speak_it() {
    let is_passed = |secret: &str, protocol: &str| {
        let annotations = json!({key("ssl-passthrough"): "true", key("backend-protocol"): protocol});
        let tls = json!([{"hosts": ["a"], "secretName": secret}]);
        let made = compiled(&[ingress("web", 1, annotations, json!({"rules": rules(&[("a", "/")]), "tls": tls}))]);
        made.pieces.keys().any(|key| key.ends_with("/tunnels"))
    };
    assert!(is_passed("gone", "HTTP") && is_passed("users", "HTTPS"));
    assert!(!is_passed("users", "HTTP"), "a site that had its TLS from the proxy goes on");
}

#[test]
fn whatever_becomes_of_a_path_its_ingress_has_no_request_of_another_ones() {
    let strip = json!({"stripPrefix": {"prefixes": ["/api", "/api/v1"]}});
    let strip = json!({"metadata": {"namespace": "shop", "name": "strip"}, "spec": strip});
    let traefik = Traefik::new(Vec::new(), &[Arc::new(serde_json::from_value(strip).unwrap())], &[]);
    let older = json!({MIDDLEWARES: "shop-strip@kubernetescrd"});
    let closed = json!({key("auth-type"): "basic", key("auth-secret"): "users"});
    let rewriting = json!({key("rewrite-target"): "/"});
    let made = compiled_beside(
        &[
            ingress("older", 1, older, json!({"rules": rules(&[("a", "/")])})),
            ingress("closed", 2, closed, json!({"rules": rules(&[("a", "/api"), ("a", "/api/")])})),
            ingress("younger", 3, rewriting, json!({"rules": rules(&[("a", "/api/")])})),
        ],
        &[],
        &traefik,
    );
    let paths = |owner| routes(&made, owner).iter().map(|route| route.path.clone()).collect::<Vec<_>>();
    assert_eq!(paths("/older"), [PathRule::Prefix("/".to_owned())]);
    assert_eq!(paths("/closed").len(), 2);
    assert!(paths("/younger").is_empty(), "the same path as an expression would come first");
    assert_eq!(reasons(&made), [("younger", "PathTaken")]);
}

#[test]
fn connections_are_not_led_past_who_keeps_people_out_of_a_path() {
    let led = |other: Value, day: u8, path: &str| {
        let made = compiled(&[
            ingress("pods", 5, json!({key("ssl-passthrough"): "true"}), json!({"rules": rules(&[("a", "/")])})),
            ingress("other", day, other, json!({"rules": rules(&[("a", path)])})),
        ]);
        let tunnels = made.pieces.values().find_map(|piece| match piece {
            Piece::Tunnels(tunnels) => Some(tunnels.len()),
            _ => None,
        });
        let told = reasons(&made).into_iter().map(|(name, reason)| format!("{name} {reason}"));
        (tunnels.unwrap(), told.collect::<Vec<_>>().join(" "))
    };
    let closed = json!({key("auth-type"): "basic", key("auth-secret"): "users"});
    let refused = |reason: &str| (0, format!("pods {reason}"));
    assert_eq!(led(json!({}), 6, "/admin"), (1, String::new()));
    assert_eq!(led(closed, 6, "/admin"), refused("NotServed"));
    assert_eq!(led(json!({key("auth-tls-secret"): "ca"}), 4, "/admin"), refused("NotServed"));
    assert_eq!(led(json!({}), 4, "/"), refused("PathTaken"), "the older one has the host");
}

#[test]
fn authorities_get_a_proof_without_a_password() {
    let asks = json!({key("auth-type"): "basic", key("auth-secret"): "users", key("force-ssl-redirect"): "true"});
    let rules = rules(&[("a.example", "/"), ("a.example", "/.well-known/acme-challenge/x")]);
    let made = compiled(&[ingress("web", 1, asks, json!({"rules": rules}))]);
    let is_open = |route: &Route| route.options.sign_in.is_none() && !route.options.secure;
    assert_eq!(routes(&made, "/web").iter().map(is_open).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn a_rule_below_a_wider_one_of_higher_priority_has_no_requests() {
    let served = |rules: &[(&str, i64)]| {
        let services = json!([{"name": "web", "port": 80}]);
        let rule = |(text, priority): &(&str, i64)| json!({"match": text, "priority": priority, "services": services});
        let spec = json!({"routes": rules.iter().map(rule).collect::<Vec<_>>()});
        let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec});
        let traefik = Traefik::new(vec![Arc::new(serde_json::from_value(route).unwrap())], &[], &[]);
        let made = compiled_beside(&[], &[], &traefik);
        let parts: Vec<u32> = routes(&made, "/web/IngressRoute").iter().filter_map(|route| route.part).collect();
        (parts, made.problems.len())
    };
    let (all, api, some) = ("Host(`a`)", "Host(`a`) && PathPrefix(`/api`)", "Host(`a`) && Method(`GET`)");
    assert_eq!(served(&[(all, 0), (api, 0)]), (vec![0, 1], 0));
    assert_eq!(served(&[(all, 100), (api, 0)]), (vec![0], 0));
    assert_eq!(served(&[(all, 0), (api, 1)]), (vec![0], 0));
    assert_eq!(served(&[(all, 1), (api, 0)]), (vec![0, 1], 0));
    assert_eq!(served(&[(api, 2), (api, 3)]), (vec![1], 0), "the first has it otherwise");
    assert_eq!(served(&[(some, 100), (api, 0)]), (vec![0, 1], 1), "its owner is told");
}

#[test]
fn who_names_a_port_that_is_missing_is_told_of_some_others() {
    let ports: Vec<Value> = (1..=5_000).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let service = json!({"metadata": {"namespace": "shop", "name": "many"}, "spec": {"ports": ports}});
    let service: Arc<Service> = Arc::new(serde_json::from_value(service).unwrap());
    let around = Around {
        classes: &[],
        service: &|_, _| Some(Arc::clone(&service)),
        slices: Slices::new(&[]),
        secret: &|_, _| None,
        config_map: &|_, _| None,
        grants: &[],
        traefik: &Traefik::default(),
        hosts: &Hosts::default(),
        budgets: Budgets::default(),
    };
    let wanted = json!({"service": {"name": "many", "port": {"number": 9_000}}});
    let (_, message) = find(&around, "shop", &serde_json::from_value(wanted).unwrap()).unwrap_err();
    assert!(message.len() < 200 && message.ends_with("and others"), "{message}");
}
