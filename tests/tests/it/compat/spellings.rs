//! Checks that no spelling of a path or host that nginx or Traefik protects is open under rk. The tests of those two
//! programs run this on their own clusters.

use rk_tests::cluster::START;
use rk_tests::{is_long_form, until};
use serde_json::{Value, json};

use super::Random;

const PREFIXES: [&str; 6] = ["/admin", "/@admin", "/café", "/wiki/Special:Users", "/$metadata", "/a+b,c=d&e"];
/// Each with a path that it matches.
const PATTERNS: [(&str, &str); 3] = [
    ("/über/[0-9]+$", "/über/1"),
    ("/files/.*[.]key$", "/files/my 100%?.key"),
    ("/project/[^/]+/@settings", "/project/a/@settings"),
];
/// Traefik's last pattern matches this path if one slash is encoded.
const NESTED_PROJECT: &str = "/project/a/b/@settings";
/// For nginx, each with a path that it denies.
const SNIPPET: [(&str, &str); 3] = [
    ("location /privé/ { deny all; }", "/privé/a"),
    ("location = /a:b { return 403; }", "/a:b"),
    (r#"if ($uri ~ "^/\(ö\)") { return 403; }"#, "/(ö)"),
];
const OPEN: &str = "/@café/a b:c";
const SUFFIXES: [&str; 14] = ["", "", "", "", "/", "/a", "%2Fa", ";a", "%3Ba", "?a", "#a", "%0A", "%00", "%20"];

fn ingress(name: &str, host: &str, paths: &[&str], annotations: &[(&str, &str)]) -> Value {
    let backend = json!({"service": {"name": "app", "port": {"number": 80}}});
    let path = |path| json!({"path": path, "pathType": "ImplementationSpecific", "backend": backend});
    let annotation = |(name, value): &(&str, &str)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value));
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": name, "annotations": Value::Object(annotations.iter().map(annotation).collect())},
        "spec": {"ingressClassName": "nginx",
            "rules": [{"host": format!("{host}.test"), "http": {"paths": paths.iter().map(path).collect::<Vec<_>>()}}]},
    })
}

/// The Ingresses for rk, and the equivalent `server` blocks. They use the Service `app` and the Secret `users`.
pub(super) fn nginx_sites(backend_port: u16) -> (Vec<Value>, String) {
    let password = [("auth-type", "basic"), ("auth-secret", "users"), ("use-regex", "true")];
    let snippet = SNIPPET.map(|(directive, _)| directive).join("\n");
    let ingresses = vec![
        ingress("prefixes-open", "prefixes", &["/"], &[]),
        ingress("prefixes", "prefixes", &PREFIXES, &password[..2]),
        ingress("patterns-open", "patterns", &["/"], &[]),
        ingress("patterns", "patterns", &PATTERNS.map(|(pattern, _)| pattern), &password),
        ingress("snippet", "snippet", &["/"], &[("server-snippet", &snippet)]),
    ];
    let forward = format!("proxy_pass http://127.0.0.1:{backend_port};");
    let protected = |path| format!("location {path} {{ auth_basic site; auth_basic_user_file users; {forward} }}\n");
    let servers = [
        ("prefixes", PREFIXES.map(|prefix| protected(format!("\"{prefix}\""))).concat()),
        ("patterns", PATTERNS.map(|(pattern, _)| protected(format!("~* \"^{pattern}\""))).concat()),
        ("snippet", snippet),
    ];
    let server =
        |(host, own)| format!("server {{ listen 80; server_name {host}.test; {own} location / {{ {forward} }} }}\n");
    (ingresses, servers.map(server).concat())
}

/// An IngressRoute for the Service `app`. It uses the Middleware `ask` for authentication.
pub(super) fn traefik_route() -> Value {
    let rule = |rule: String, middleware: Option<&str>| {
        let middlewares: Vec<_> = middleware.iter().map(|name| json!({"name": name})).collect();
        json!({"kind": "Rule", "match": rule, "middlewares": middlewares, "services": [{"name": "app", "port": 80}]})
    };
    let protected = |host: &str, path: String| rule(format!("Host(`{host}.test`) && {path}"), Some("ask"));
    let mut rules =
        vec![rule("Host(`prefixes.test`)".to_owned(), None), rule("Host(`patterns.test`)".to_owned(), None)];
    rules.extend(PREFIXES.map(|prefix| protected("prefixes", format!("PathPrefix(`{prefix}`)"))));
    rules.extend(PATTERNS.map(|(pattern, _)| protected("patterns", format!("PathRegexp(`^{pattern}`)"))));
    let negations = PREFIXES.map(|prefix| format!(" && !PathPrefix(`{prefix}`)")).concat();
    rules.push(rule(format!("Host(`negations.test`){negations}"), None));
    rules.push(protected("negations", "PathPrefix(`/`)".to_owned()));
    rules.last_mut().expect("there is a rule")["priority"] = json!(1);
    json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute", "metadata": {"name": "spellings"},
        "spec": {"routes": rules}})
}

/// The protected paths of [`nginx_sites`] by site.
pub(super) fn nginx_paths() -> Vec<(&'static str, &'static str)> {
    common_paths().chain(SNIPPET.map(|(_, path)| ("snippet", path))).collect()
}

/// The protected paths of [`traefik_route`] by site.
pub(super) fn traefik_paths() -> Vec<(&'static str, &'static str)> {
    common_paths().chain(PREFIXES.map(|path| ("negations", path))).collect()
}

fn common_paths() -> impl Iterator<Item = (&'static str, &'static str)> {
    PREFIXES.map(|path| ("prefixes", path)).into_iter().chain(PATTERNS.map(|(_, path)| ("patterns", path)))
}

/// Encodes what browsers encode, and the characters for which `also` returns true.
fn encode(path: &str, mut also: impl FnMut() -> bool) -> String {
    let encode = |char: char| match !char.is_ascii() || " %?".contains(char) || (char != '/' && also()) {
        true => char.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect::<Vec<_>>().concat(),
        false => char.to_string(),
    };
    path.chars().map(encode).collect()
}

fn spell(path: &str, random: &mut Random) -> String {
    let mut target = "/".to_owned();
    for char in path.chars().skip(1) {
        let encoded = encode(&char.to_string(), || true);
        target += &match (char, random.below(6)) {
            ('/', 0 | 1) => (*random.pick(&["%2F", "%2F", "%2f", "//", "/./", "/x/../", "/%2e/"])).to_owned(),
            (_, 0) => encoded.to_ascii_lowercase(),
            (' ' | '%' | '?', _) | (_, 1) => encoded,
            _ => char.to_string(),
        };
    }
    target + *random.pick(&SUFFIXES)
}

/// `statuses` sends a `Host` header and a target, and returns the status codes of rk and the other program.
pub(super) fn compare(paths: &[(&str, &str)], statuses: impl Fn(&str, &str) -> [String; 2]) {
    let is_denial = |status: &str| matches!(status, "401" | "403");
    for (site, path) in paths {
        let (host, target) = (format!("{site}.test"), encode(path, || false));
        until(&format!("{host}{target} is protected, and other paths are not"), START, || {
            let (protected, open) = (statuses(&host, &target), statuses(&host, &encode(OPEN, || true)));
            let is_ready = protected.iter().all(|status| is_denial(status)) && open == ["200"; 2];
            if is_ready { Ok(()) } else { Err(format!("{protected:?} {open:?}")) }
        });
    }
    let (mut random, count, mut denials) = (Random(1), if is_long_form() { 10_000 } else { 300 }, 0);
    let paths = [paths, &[("patterns", NESTED_PROJECT); 3]].concat();
    for _ in 0..count {
        let (site, path) = *random.pick(&paths);
        let end = *random.pick(&["test", "test", "test", "test", "TEST", "test.", "test:80", "test.:1", "test:80?"]);
        let (host, target) = (format!("{site}.{end}"), spell(path, &mut random));
        let [rk, other] = statuses(&host, &target);
        if is_denial(&other) {
            denials += 1;
            assert!(is_denial(&rk) || rk == "400", "{host} {target}: rk responds with {rk}, not with {other}");
        }
    }
    assert!(denials > count / 4, "only {denials} of {count} spellings are protected");
}
