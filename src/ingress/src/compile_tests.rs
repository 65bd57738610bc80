//! Ingresses in a namespace with one Service.

use super::*;
use crate::gateways::Gateways;
use crate::hosts::SHARED;
use k8s_openapi::ByteString;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use proxy::{Bare, Demand};
use serde_json::{Value, json};

#[path = "compile_rivals_tests.rs"]
mod rivals;

fn ingress(name: &str, day: u8, annotations: Value, spec: Value) -> Arc<Ingress> {
    let made = format!("2026-01-{day:02}T00:00:00Z");
    let metadata = json!({"namespace": "shop", "name": name, "creationTimestamp": made, "annotations": annotations});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
}

fn rule(host: &str, path: &str, service: &str, port: Value) -> Value {
    let backend = json!({"service": {"name": service, "port": port}});
    json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}})
}

fn authority() -> String {
    pki::Ca::from_pem(&pki::Ca::generate("test", jiff::Timestamp::now()).unwrap()).unwrap().cert_pem().to_owned()
}

/// A namespace with the Service `web`, of whose two pods one is ready, and Secrets with a password and an authority.
fn compiled(ingresses: &[Arc<Ingress>]) -> Compiled {
    compiled_with(ingresses, &[])
}

fn compiled_with(ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>]) -> Compiled {
    compiled_beside(ingresses, classes, &Traefik::default())
}

fn compiled_beside(ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>], traefik: &Traefik) -> Compiled {
    let ports = json!([{"name": "http", "port": 80, "appProtocol": "kubernetes.io/h2c"}]);
    let service = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"ports": ports}});
    let service: Arc<Service> = Arc::new(serde_json::from_value(service).unwrap());
    let outside = json!({"metadata": {"namespace": "shop", "name": "nas"}, "spec": {"type": "ExternalName"}});
    let outside: Arc<Service> = Arc::new(serde_json::from_value(outside).unwrap());
    let slice = json!({
        "metadata": {"namespace": "shop", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}, {"name": "other", "port": 1}],
        "endpoints": [
            {"addresses": ["10.42.0.5"], "conditions": {"ready": true}},
            {"addresses": ["10.42.1.6"], "conditions": {"ready": false}},
        ],
    });
    let slices: Vec<Arc<EndpointSlice>> = vec![Arc::new(serde_json::from_value(slice).unwrap())];
    let secret = json!({"metadata": {"name": "users"}, "data": {"auth": "YW5uYTp7UExBSU59eA=="}});
    let secret: Arc<Secret> = Arc::new(serde_json::from_value(secret).unwrap());
    let ca = Secret {
        data: Some([("ca.crt".to_owned(), ByteString(authority().into_bytes()))].into()),
        ..Secret::default()
    };
    let ca = Arc::new(ca);
    let around = Around {
        classes,
        service: &|namespace, name| {
            let known = [("web", &service), ("nas", &outside)].into_iter().find(|known| known.0 == name);
            known.filter(|_| namespace == "shop").map(|(_, service)| Arc::clone(service))
        },
        slices: Slices::new(&slices),
        secret: &|namespace, name| match (namespace, name) {
            ("shop", "users") => Some(Arc::clone(&secret)),
            ("shop", "ca") => Some(Arc::clone(&ca)),
            ("shop", "crowd") => {
                let users: Vec<_> = (0..4096).map(|at| format!("{at:0>240}:{{PLAIN}}x")).collect();
                let data = Some([("users".to_owned(), ByteString(users.join("\n").into_bytes()))].into());
                Some(Arc::new(Secret { data, ..Secret::default() }))
            }
            _ => None,
        },
        config_map: &|_, _| None,
        grants: &[],
        traefik,
        hosts: &Hosts::new(ingresses, classes, &Gateways::default()).and(traefik),
        budgets: Budgets::default(),
    };
    compile(ingresses, &around)
}

fn reasons(compiled: &Compiled) -> Vec<(&str, &'static str)> {
    compiled.problems.iter().map(|problem| (problem.name.as_str(), problem.reason)).collect()
}

#[test]
fn an_ingress_leads_to_the_pods_that_are_ready() {
    let spec = json!({"rules": [rule("Shop.example", "/", "web", json!({"number": 80}))]});
    let made = compiled(&[ingress("web", 1, json!({}), spec)]);
    assert!(made.problems.is_empty(), "{made:?}");
    let Some(Piece::Backend(endpoints)) = made.pieces.get("backend/shop/web/80") else { panic!("{made:?}") };
    assert_eq!(endpoints, &["10.42.0.5:8080".parse::<SocketAddr>().unwrap()]);
    let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
        panic!("{made:?}")
    };
    assert_eq!((routes[0].host.as_deref(), routes[0].protocol), (Some("shop.example"), Protocol::H2c));
    assert!(!routes[0].options.secure);
}

#[test]
fn who_names_a_machine_outside_is_told_how_it_is_reached() {
    let spec = json!({"rules": [rule("nas.example", "/", "nas", json!({"number": 80}))]});
    let made = compiled(&[ingress("nas", 1, json!({}), spec)]);
    assert_eq!(reasons(&made), [("nas", "BackendUnsupported")]);
    assert!(made.problems.iter().all(|problem| problem.message.contains("EndpointSlice")), "{made:?}");
}

#[test]
fn what_is_missing_is_named() {
    let tls = json!([{"hosts": ["shop.example"], "secretName": "cert"}]);
    let by = |name: &str| json!({"name": name});
    let rules = json!([
        rule("shop.example", "/", "web", by("http")),
        rule("shop.example", "/a", "web", by("https")),
        rule("shop.example", "/b", "gone", by("http")),
    ]);
    let made = compiled(&[
        ingress("younger", 2, json!({}), json!({"rules": [rule("shop.example", "/", "web", by("http"))]})),
        ingress("older", 1, json!({}), json!({"rules": rules, "tls": tls})),
    ]);
    let wanted = [
        ("older", "SecretNotFound"),
        ("older", "ServiceNotFound"),
        ("older", "ServicePortNotFound"),
        ("younger", "PathTaken"),
    ];
    assert_eq!(reasons(&made), wanted);
    let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/older") else {
        panic!("{made:?}")
    };
    assert!(routes.len() == 3 && routes[0].options.secure, "what has TLS is not served without");
}

#[test]
fn passwords_come_from_the_secret_that_is_named() {
    let annotations = |secret: &str| json!({"nginx.ingress.kubernetes.io/auth-type": "basic", "nginx.ingress.kubernetes.io/auth-secret": secret});
    let spec = || json!({"rules": [rule("a", "/", "web", json!({"number": 80}))]});
    for (secret, users, problems) in [("users", 1, 0), ("shop/users", 1, 0), ("other/users", 0, 1), ("none", 0, 1)] {
        let all = [ingress("web", 1, annotations(secret), spec())];
        let made = compiled(&all);
        let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        let sign_in = routes[0].options.sign_in.as_ref().unwrap();
        assert_eq!((sign_in.users.len(), made.problems.len()), (users, problems), "{secret}");
        assert_eq!(secrets(&all).is_empty(), secret == "other/users");
    }
}

#[test]
fn all_paths_of_a_host_want_to_see_the_certificates_that_the_oldest_ingress_names() {
    let annotation = |secret: &str| json!({"nginx.ingress.kubernetes.io/auth-tls-secret": secret});
    let spec = |host: &str, path: &str| json!({"rules": [rule(host, path, "web", json!({"number": 80}))]});
    let all = [
        ingress("open", 1, json!({}), spec("a", "/open")),
        ingress("asks", 2, annotation("shop/ca"), spec("a", "/")),
        ingress("other", 3, json!({}), spec("b", "/")),
        ingress("lost", 4, annotation("other/ca"), spec("c", "/")),
    ];
    assert!(secrets(&all).contains(&("shop".to_owned(), "ca".to_owned())));
    let made = compiled(&all);
    let route = |day: u8, name: &str| match made.pieces.get(&format!("route/2026-01-{day:02}T00:00:00Z/shop/{name}")) {
        Some(Piece::Routes(routes)) => routes[0].clone(),
        _ => panic!("{name} in {made:?}"),
    };
    let guard = route(2, "asks").conditions.clients.unwrap();
    let Some(Piece::Clients(clients)) = made.pieces.get(&guard) else { panic!("{made:?}") };
    assert_eq!((clients.demand, clients.depth, clients.revoked.as_deref()), (Demand::Answer, 1, None));
    assert_eq!(route(1, "open").conditions.clients, Some(guard));
    assert_eq!(route(3, "other").conditions.clients, None);
    assert_eq!(reasons(&made), [("lost", "SecretNotFound")]);
    assert_eq!(route(4, "lost").options.allow.len(), 1, "nobody is let in");
}

#[test]
fn rewriting_makes_patterns_of_paths() {
    let path = |kind: &str, text: &str, rewrite: bool| {
        let (budgets, path) = (Budgets::default(), json!({"path": text, "pathType": kind, "backend": {}}));
        let mut wishes = Wishes::read(None, budgets.of("shop"));
        wishes.options.rewrite = rewrite.then(|| "/".to_owned());
        path_rule(&serde_json::from_value(path).unwrap(), &wishes, budgets.of("shop")).ok()
    };
    assert_eq!(path("Prefix", "/a", false), Some(PathRule::Prefix("/a".to_owned())));
    assert_eq!(path("Prefix", "/a/", true), Some(PathRule::Pattern("/a(?:/|$)".to_owned())));
    assert_eq!(path("ImplementationSpecific", "/a(.*)", true), Some(PathRule::Pattern("/a(.*)".to_owned())));
    assert_eq!(path("Exact", "/a", true), Some(PathRule::Exact("/a".to_owned())));
    assert_eq!(path("ImplementationSpecific", "/a(", true), None);
}

#[test]
fn certificates_are_wanted_from_an_authority_that_is_named() {
    let spec = json!({"tls": [{"hosts": ["shop.example"], "secretName": "cert"}]});
    let all = [ingress("web", 1, json!({BY_ACME: "true"}), spec)];
    assert_eq!(reasons(&compiled(&all)), [("web", "AcmeNotConfigured")]);
    let annotations = json!({DIRECTORY: "https://ca.example/directory"});
    let class =
        json!({"metadata": {"name": "rk", "annotations": annotations}, "spec": {"controller": "rk.io/ingress"}});
    let around = Around {
        classes: &[Arc::new(serde_json::from_value(class).unwrap())],
        service: &|_, _| None,
        slices: Slices::default(),
        secret: &|_, _| None,
        config_map: &|_, _| None,
        grants: &[],
        traefik: &Traefik::default(),
        hosts: &Hosts::default(),
        budgets: Budgets::default(),
    };
    let made = compile(&all, &around);
    assert_eq!((made.problems.len(), made.wanted.len()), (0, 1));
    assert_eq!((made.wanted[0].secret.as_str(), &made.wanted[0].chain), ("cert", &None));
    assert_eq!(made.authority.unwrap().directory, "https://ca.example/directory");
}

#[test]
fn a_host_is_the_namespaces_that_has_named_it_first() {
    let directory = (DIRECTORY, "https://ca.example/directory");
    let class = |more: &[(&str, &str)]| -> Arc<IngressClass> {
        let annotations: BTreeMap<_, _> = more.iter().copied().chain([directory]).collect();
        let metadata = json!({"name": "rk", "annotations": annotations});
        Arc::new(
            serde_json::from_value(json!({"metadata": metadata, "spec": {"controller": "rk.io/ingress"}})).unwrap(),
        )
    };
    let of = |namespace: &str, day: u8, host: &str, path: &str| {
        let tls = json!([{"hosts": [host], "secretName": "cert"}]);
        let spec = json!({"rules": [rule(host, path, "web", json!({"number": 80}))], "tls": tls});
        let mut ingress = Ingress::clone(&ingress("web", day, json!({BY_ACME: "true"}), spec));
        ingress.metadata.namespace = Some(namespace.to_owned());
        Arc::new(ingress)
    };
    let all = [of("thief", 2, "Shop.example", "/.well-known/acme-challenge"), of("shop", 1, "shop.example", "/")];
    let served = |made: &Compiled| -> Vec<String> {
        let routes = made.pieces.values().filter_map(|piece| match piece {
            Piece::Routes(routes) => Some(routes),
            _ => None,
        });
        routes.flatten().map(|route| route.owner.clone()).collect()
    };
    let made = compiled_with(&all, &[class(&[])]);
    assert_eq!(served(&made), ["shop/web"]);
    let wanted: Vec<&str> = made.wanted.iter().map(|wanted| wanted.namespace.as_str()).collect();
    assert_eq!(wanted, ["shop"], "nobody else gets a certificate");
    let told = made.problems.iter().find(|problem| problem.namespace == "thief").unwrap();
    assert!(told.reason == "HostTaken" && told.message.contains("belongs to namespace shop"), "{told:?}");

    let made = compiled_with(&all, &[class(&[(SHARED, "other.example, shop.example")])]);
    assert_eq!((served(&made).len(), made.wanted.len()), (2, 2), "administrators may share it");
}

#[test]
fn each_namespace_has_what_its_own_hosts_leave_over() {
    let of = |namespace: &str, day: u8, name: &str| {
        let spec = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
        let mut ingress = Ingress::clone(&ingress(name, day, json!({}), spec));
        ingress.metadata.namespace = Some(namespace.to_owned());
        Arc::new(ingress)
    };
    let made = compiled(&[of("other", 1, "first"), of("shop", 2, "web"), of("shop", 3, "late")]);
    let routes = |key: &str| match made.pieces.get(key) {
        Some(Piece::Routes(routes)) => routes.len(),
        _ => panic!("{key} in {made:?}"),
    };
    assert_eq!(routes("route/2026-01-02T00:00:00Z/shop/web"), 1);
    assert_eq!(routes("route/2026-01-03T00:00:00Z/shop/late"), 0);
    let told = |name: &str| made.problems.iter().find(|one| one.name == name && one.reason == "PathTaken").unwrap();
    assert!(told("web").message.ends_with("for hosts of its own namespace alone"), "{made:?}");
    assert!(told("late").message.ends_with("shop/web"), "{made:?}");
}

#[test]
fn the_service_that_decides_on_requests_is_found_or_nobody_is_let_in() {
    let spec = || json!({"rules": [rule("a", "/", "web", json!({"number": 80}))]});
    for (url, wanted) in [
        ("http://web.shop.svc.cluster.local/auth", Ok(Some("backend/shop/web/80"))),
        ("https://$host/auth", Ok(None)),
        ("https://A/auth", Ok(None)),
        ("http://gone.shop.svc/auth", Err("ServiceNotFound")),
        ("http://web.shop.svc:81/auth", Err("ServicePortNotFound")),
        ("https://elsewhere.example/auth", Err("ServiceNotFound")),
    ] {
        let made = compiled(&[ingress("web", 1, json!({"nginx.ingress.kubernetes.io/auth-url": url}), spec())]);
        let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        let (options, told) = (&routes[0].options, reasons(&made).first().map(|(_, reason)| *reason));
        let found = options.inquiry.as_ref().map(|inquiry| inquiry.backend.as_deref());
        assert_eq!(found.ok_or(told.unwrap_or_default()), wanted, "{url}");
        assert_eq!(options.allow, [proxy::NOBODY], "{url}: also where a node knows of no questions");
    }
}

#[test]
fn ingress_routes_and_middlewares_of_traefik_are_served() {
    fn object<T: serde::de::DeserializeOwned>(name: &str, spec: Value) -> Arc<T> {
        Arc::new(
            serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec})).unwrap(),
        )
    }
    let strip = object("strip", json!({"stripPrefix": {"prefixes": ["/api"]}}));
    let traefik = |rules: Value| {
        let spec = json!({"entryPoints": ["websecure"], "routes": rules});
        Traefik::new(vec![object("web", spec)], std::slice::from_ref(&strip), &[])
    };
    let services = json!([{"name": "web", "port": 80}, {"name": "web", "port": "http", "weight": 3}]);
    let rule = json!({"match": "Host(`A.example`) && PathPrefix(`/api`)", "services": services, "middlewares": [{"name": "strip"}]});
    let made = compiled_beside(&[], &[], &traefik(json!([rule])));
    assert!(made.problems.is_empty(), "{made:?}");
    let Some(Piece::Routes(routes)) = made.pieces.get("route//shop/web/IngressRoute") else { panic!("{made:?}") };
    let canaries: Vec<_> = routes.iter().map(|route| route.canary.as_ref().map(|canary| canary.weight)).collect();
    assert_eq!(canaries, [None, Some(1)]);
    for route in routes {
        assert_eq!((route.host.as_deref(), route.backend.as_str()), (Some("a.example"), "backend/shop/web/80"));
        assert_eq!((&route.path, route.conditions.secure), (&PathRule::Prefix("/api".to_owned()), Some(true)));
        assert_eq!(route.options.steps.len(), 1);
    }
    let other = json!([{"name": "api@internal", "kind": "TraefikService"}]);
    let wrong = json!([{"match": "!Host(`a`)"}, {"match": "Host(`a`)", "services": other, "priority": 9}]);
    let made = compiled_beside(&[], &[], &traefik(wrong));
    let wanted = [("web", "BackendUnsupported"), ("web", "RuleInvalid")];
    assert_eq!(reasons(&made), wanted);
    assert!(made.problems.iter().all(|problem| problem.kind == "IngressRoute"));
    assert!(made.problems.iter().any(|problem| problem.message.ends_with("of the same namespace can be backends")));

    let long = object("long", json!({"basicAuth": {"secret": "crowd"}}));
    let services = vec![json!({"name": "web", "port": 80, "weight": 0}); 100];
    let greedy = json!({"routes": [{"match": "Host(`a`)", "services": services, "middlewares": [{"name": "long"}]}]});
    let made = compiled_beside(&[], &[], &Traefik::new(vec![object("web", greedy)], &[long], &[]));
    assert_eq!(reasons(&made), [("web", "NotServed"), ("web", "TooLarge")], "each Service has a copy of the options");

    let listed = json!({MIDDLEWARES: "shop-strip@kubernetescrd"});
    let spec = json!({"rules": [self::rule("a", "/", "web", json!({"number": 80}))]});
    let made = compiled_beside(&[ingress("web", 1, listed, spec)], &[], &traefik(json!([])));
    let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
        panic!("{made:?}")
    };
    assert_eq!((routes.len(), routes[0].options.steps.len()), (1, 1));
}

#[test]
fn an_ingress_may_have_further_hosts_and_leave_tls_to_its_pods() {
    let key = |name: &str| format!("nginx.ingress.kubernetes.io/{name}");
    let spec = || json!({"rules": [rule("a.example", "/", "web", json!({"number": 80}))]});
    let served = |annotations: Value| compiled(&[ingress("web", 1, annotations, spec())]);
    let made = served(json!({key("server-alias"): "b.example", key("from-to-www-redirect"): "true"}));
    let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
        panic!("{made:?}")
    };
    let hosts: Vec<_> = routes.iter().filter_map(|route| route.host.as_deref()).collect();
    assert_eq!(hosts, ["a.example", "b.example", "www.a.example"]);
    assert_eq!(routes[2].options.elsewhere.as_ref().unwrap().host.as_deref(), Some("a.example"));

    let tunnels = "route/2026-01-01T00:00:00Z/shop/web/tunnels";
    let made = served(json!({key("ssl-passthrough"): "true"}));
    let Some(Piece::Tunnels(all)) = made.pieces.get(tunnels) else { panic!("{made:?}") };
    assert_eq!((all[0].host.as_deref(), all[0].ends_tls), (Some("a.example"), false));
    assert_eq!(all[0].backends, [("backend/shop/web/80".to_owned(), 1)]);
    let made = served(json!({key("ssl-passthrough"): "true", key("whitelist-source-range"): "10.0.0.0/8"}));
    assert!(!made.pieces.contains_key(tunnels), "who is kept out would come in by TLS");
    assert_eq!(reasons(&made), [("web", "AnnotationInvalid")]);
}

#[test]
fn who_decides_on_requests_is_somebody_that_the_owner_may_ask() {
    let asking = |url: &str| {
        let annotations = json!({"nginx.ingress.kubernetes.io/auth-url": url});
        let spec = json!({"rules": [rule("a", "/", "web", json!({"number": 80}))]});
        let made = compiled(&[ingress("web", 1, annotations, spec)]);
        let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        let inquiry = routes[0].options.inquiry.as_ref().map(|inquiry| inquiry.backend.clone());
        let reason = reasons(&made).first().map(|(_, reason)| *reason);
        assert_eq!(routes[0].options.allow, [proxy::NOBODY], "so that earlier nodes let nobody in");
        (inquiry, reason)
    };
    let own = Some(Some("backend/shop/web/80".to_owned()));
    assert_eq!(asking("http://web.shop.svc/auth"), (own, None));
    assert_eq!(asking("https://$host/auth"), (Some(None), None));
    for (url, reason) in [
        ("http://vault.bank.svc.cluster.local:8200/v1/secret", "RefNotPermitted"),
        ("http://gone.shop.svc/", "ServiceNotFound"),
        ("http://169.254.1.1/latest/meta-data", "ServiceNotFound"),
        ("http://localhost:10248/", "ServiceNotFound"),
    ] {
        assert_eq!(asking(url), (None, Some(reason)), "{url}");
    }
}

#[test]
fn nodes_ask_nothing_that_listens_for_them_alone() {
    let service: Service = serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": "web"}})).unwrap();
    let told = ["127.0.0.1", "169.254.1.1", "0.0.0.0", "10.42.0.5"].map(|ip| json!({"addresses": [ip]}));
    let slice = json!({
        "metadata": {"namespace": "shop", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "ports": [{"port": 80}],
        "endpoints": told,
    });
    let slices = [Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())];
    let found = endpoints(&Slices::new(&slices), &service, &ServicePort::default());
    assert_eq!(found, ["10.42.0.5:80".parse().unwrap()]);
}

#[test]
fn connections_are_led_by_traefiks_routes_and_by_nginxs_lists() {
    let class = json!({"metadata": {"name": "rk", "annotations": {
        "rk.io/entry-points": "postgres=5432, dns=53/udp, web2=80",
        "rk.io/tcp-services": "ingress-nginx/tcp",
    }}, "spec": {"controller": "rk.io/ingress"}});
    let classes: [Arc<IngressClass>; 1] = [Arc::new(serde_json::from_value(class).unwrap())];
    let route = |entry: &str, rule: &str, tls: Value| {
        let services = json!([{"name": "web", "port": 80}]);
        let spec = json!({"entryPoints": [entry], "routes": [{"match": rule, "services": services}], "tls": tls});
        json!({"metadata": {"namespace": "shop", "name": entry}, "spec": spec})
    };
    let tcp = [
        route("postgres", "HostSNI(`*`)", Value::Null),
        route("websecure", "HostSNI(`db.example`)", json!({"passthrough": true})),
        route("web2", "HostSNI(`*`)", Value::Null),
    ];
    let tcp = tcp.map(|route| Arc::new(serde_json::from_value(route).unwrap())).to_vec();
    let udp = vec![Arc::new(serde_json::from_value(route("dns", "", Value::Null)).unwrap())];
    let traefik = Traefik::default().with_streams(tcp, udp, &classes);
    let made = compiled_beside(&[], &classes, &traefik);
    let told: Vec<_> = made.problems.iter().map(|problem| (problem.kind, problem.name.as_str())).collect();
    assert_eq!(
        told,
        [("IngressClass", "rk"), ("IngressRouteTCP", "web2")],
        "a list and a port are not there: {made:?}"
    );
    let tunnels =
        made.pieces.values().filter_map(|piece| if let Piece::Tunnels(all) = piece { Some(all) } else { None });
    let found: Vec<_> = tunnels.flatten().map(|one| (one.port, one.host.as_deref(), one.bare, one.ends_tls)).collect();
    let wanted = [
        (Some(53), None, Some(Bare::Udp), false),
        (Some(5432), None, Some(Bare::Tcp), false),
        (None, Some("db.example"), None, false),
    ];
    assert_eq!(found, wanted);
    assert_eq!(made.pieces.get("doors/streams"), Some(&Piece::Doors([(5432, false)].into())));
}

#[test]
fn what_an_option_asks_of_handshakes_is_asked_at_all_hosts_of_a_route() {
    let traefik = |option: Value, named: Value| {
        let spec = json!({"routes": [{"match": "Host(`a`)", "services": [{"name": "web", "port": 80}]}], "tls": {"options": named}});
        let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec});
        let option = json!({"metadata": {"namespace": "shop", "name": "strict"}, "spec": option});
        let routes = vec![Arc::new(serde_json::from_value(route).unwrap())];
        Traefik::new(routes, &[], &[]).with_tls(vec![Arc::new(serde_json::from_value(option).unwrap())], Vec::new())
    };
    let auth = |secret: &str| json!({"minVersion": "VersionTLS13", "clientAuth": {"secretNames": [secret]}});
    let named = json!({"name": "strict"});
    let made = compiled_beside(&[], &[], &traefik(auth("ca"), named.clone()));
    let Some(Piece::Routes(routes)) = made.pieces.get("route//shop/web/IngressRoute") else { panic!("{made:?}") };
    let guard = routes[0].conditions.clients.as_ref().unwrap();
    let Some(Piece::Clients(clients)) = made.pieces.get(guard) else { panic!("{made:?}") };
    assert_eq!((clients.demand, clients.security.as_ref().map(|one| one.is_latest)), (Demand::Connection, Some(true)));
    for (option, named) in [(auth("gone"), named), (auth("ca"), json!({"name": "strict", "namespace": "other"}))] {
        let made = compiled_beside(&[], &[], &traefik(option, named));
        assert_eq!(reasons(&made), [("web", "NotServed")], "nobody comes in otherwise");
    }
    let by = |option: &str| {
        let annotations = json!({"traefik.ingress.kubernetes.io/router.tls.options": option});
        let spec = json!({"rules": [rule("b", "/", "web", json!({"number": 80}))]});
        let made = compiled_beside(&[ingress("web", 1, annotations, spec)], &[], &traefik(auth("ca"), Value::Null));
        let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        (routes[0].conditions.clients.is_some(), routes[0].options.allow.len())
    };
    assert_eq!([by("shop-strict@kubernetescrd"), by("shop-gone@kubernetescrd")], [(true, 0), (false, 1)]);
}

#[test]
fn the_option_called_default_is_for_ingresses_with_tls() {
    let is_guarded = |home: &str, tls: Value| {
        let meta = json!({"namespace": home, "name": "default"});
        let option = json!({"metadata": meta, "spec": {"minVersion": "VersionTLS13"}});
        let traefik = Traefik::default().with_tls(vec![Arc::new(serde_json::from_value(option).unwrap())], Vec::new());
        let spec = json!({"rules": [rule("a", "/", "web", json!({"number": 80}))], "tls": tls});
        let made = compiled_beside(&[ingress("web", 1, json!({}), spec)], &[], &traefik);
        made.pieces.keys().any(|key| key.starts_with("clients/"))
    };
    let tls = json!([{"hosts": ["a"]}]);
    assert!(is_guarded("shop", tls.clone()) && is_guarded("kube-system", tls.clone()));
    assert!(!is_guarded("shop", json!([])) && !is_guarded("default", tls), "that one is a namespace among others");
}

#[test]
fn another_service_answers_while_there_are_no_pods_and_for_errors() {
    let key = |name: &str| format!("nginx.ingress.kubernetes.io/{name}");
    let spec =
        json!({"rules": [rule("a", "/", "gone", json!({"number": 80})), rule("b", "/", "web", json!({"number": 80}))]});
    let annotations = json!({key("default-backend"): "web", key("custom-http-errors"): "404"});
    let made = compiled(&[ingress("web", 1, annotations, spec)]);
    let Some(Piece::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
        panic!("{made:?}")
    };
    for route in routes {
        assert_eq!(route.backend, "backend/shop/web/80");
        let pages = route.options.pages.as_ref().unwrap();
        assert_eq!((&pages.codes[..], pages.backend.as_str()), (&[404][..], "backend/shop/web/80"));
    }
}
