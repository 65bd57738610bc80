//! Compares rk with Traefik. Both read the same objects from rk's API server, and get the same requests.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use rk_tests::cluster::START;
use rk_tests::host::in_namespace;
use rk_tests::need::{self, Need};
use rk_tests::process::Background;
use rk_tests::{Cluster, Host, is_long_form, until};
use serde_json::json;

use super::{Random, spellings};

const OBJECTS: &str = include_str!("traefik/objects.yaml");
const RK_PORT: u16 = 80;
const TRAEFIK_PORT: u16 = 8000;
const BACKENDS: [(&str, u16); 3] = [("app", 9001), ("other", 9002), ("auth", 9003)];
/// Headers that clients must not be able to set.
const FORGED: &str = "X-Forwarded-For: 192.0.2.1\r\nX-Forwarded-Prefix: /a\r\nX-Forwarded-Uri: /a\r\n";

/// A host and path, further request headers, and a part of the response that both must send.
const CASES: [(&str, &str, &str); 35] = [
    ("route.test/", FORGED, "app GET /"),
    ("route.test:8080/", "", "x-forwarded-port: 8080"),
    ("route.test/setup.php", "", "404"),
    ("route.test/feed.xml", "", "other GET"),
    ("auth.test/ask", "", "401"),
    ("auth.test/ask", "Cookie: session=a\r\nX-Auth-Role: root\r\n", "x-auth-user: anna"),
    ("auth.test/login?a=b", "", "other GET /302/401?back=http%3A%2F%2Fauth.test%2Flogin%3Fa%3Db"),
    ("auth.test/late", "", "401"),
    ("fields.test/spool", "", "app GET"),
    ("fields.test/port?a", "", "location: https://fields.test:8443/port?a"),
    ("fields.test/lan", "", "404"),
    ("fields.test/depth", FORGED, "403"),
    ("fields.test/hosts", "", "500"),
    ("fields.test/encoded%23", "", "app GET"),
    ("fields.test/encoded%3F", "", "400"),
    ("services.test/nested", "", "side=; Path=/; HttpOnly"),
    ("services.test/cookie", "", "id=; Path=/cookie; Max-Age=60; HttpOnly"),
    ("services.test/host", "", ":9001"),
    ("services.test/livez", "", "200"),
    ("paths.test/feed.xml", "", "other GET"),
    ("paths.test/dir", "", "app GET"),
    ("paths.test/dir/a", "", "other GET"),
    // The rule for the prefix `/` is longer than that for this exact path.
    ("paths.test/a", "", "app GET"),
    ("paths.test/x/v2", "", "other GET"),
    ("paths.test/v2/x", "", "app GET"),
    ("paths.test/sticky", "", "_=; Path=/"),
    ("paths.test/pinned", "", "id=; Path=/; Secure; SameSite=Lax"),
    ("priority.test/long", "", "other GET"),
    // The API server is the HTTPS backend. It responds to plain HTTP with an error.
    ("secure.test/livez", "", "200"),
    ("named.test/livez", "", "200"),
    ("scheme.test/livez", "", "200"),
    ("ports.test/both", "", "app GET"),
    ("ports.test/websecure", "", "404"),
    ("ports.test/tls", "", "404"),
    ("shared.test/a", "", "location: https://shared.test/a"),
];

const MATCHERS: [&str; 11] = [
    "Path(`/a`)",
    "PathPrefix(`/a`)",
    "PathPrefix(`/a/`)",
    "PathPrefix(`/ab`)",
    "PathRegexp(`^/b|c$`)",
    "Method(`DELETE`)",
    "Header(`X-Mode`, `on`)",
    "HeaderRegexp(`X-Mode`, `f+$`)",
    "Query(`q`, `1`)",
    "ClientIP(`192.0.2.0/24`)",
    "HostRegexp(`[02468].test`)",
];
const PATHS: [&str; 9] = ["/", "/a", "/a/", "/A", "/ab", "/a/c", "/b", "/a?q=1", "/bc?q=2"];

/// Responds with its name, the request line and the headers that proxies set. `auth` requires a cookie.
fn serve(name: &str, mut stream: &TcpStream) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let lines: Vec<String> = lines.collect();
    let mut headers: Vec<String> = lines.iter().skip(1).map(|line| line.to_ascii_lowercase()).collect();
    let (status, more) = match (name, headers.iter().any(|line| line.starts_with("cookie:"))) {
        ("auth", true) => ("200 OK", "X-Auth-User: anna\r\nSet-Cookie: session=b\r\nSet-Cookie: private=c\r\n"),
        ("auth", false) => ("401 Unauthorized", ""),
        _ => ("200 OK", ""),
    };
    headers
        .retain(|line| ["host:", "x-forwarded-", "x-real-ip:", "x-auth-"].iter().any(|start| line.starts_with(start)));
    headers.sort();
    let request_line = lines.first().map_or("", String::as_str);
    let body = if name == "auth" { String::new() } else { format!("{name} {request_line}\n{}", headers.join("\n")) };
    let length = body.len();
    write!(stream, "HTTP/1.1 {status}\r\n{more}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}")
}

fn start_backends(host: &Host) {
    for (name, port) in BACKENDS {
        let bind = || TcpListener::bind((host.address.as_str(), port));
        let listener = in_namespace(&host.network_namespace(), bind).expect("listen");
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || serve(name, &stream));
            }
        });
    }
}

/// Starts Traefik with the entry points of k3s. Its own `/etc/hosts` stands in for the cluster's DNS.
fn start_traefik(cluster: &Cluster) -> Background {
    let server = &cluster.server;
    let hosts = server.folder.join("hosts");
    std::fs::write(&hosts, format!("{} auth.default\n", server.host.address)).expect("write the hosts file");
    let mut command = server.host.command("unshare");
    command.args(["-m", "sh", "-c", r#"mount --bind "$0" /etc/hosts && exec traefik "$@""#]).arg(hosts);
    command.env("KUBECONFIG", server.kubeconfig()).arg(format!("--entrypoints.web.address=:{TRAEFIK_PORT}")).args([
        "--entrypoints.websecure.address=:8443",
        "--entrypoints.websecure.http.tls",
        "--providers.kubernetescrd",
        "--providers.kubernetesingress",
        "--providers.providersthrottleduration=100ms",
        "--global.checknewversion=false",
    ]);
    Background::start(command, &server.folder.join("traefik.log"))
}

/// The status code, `Location`, the cookies without their values, and what the backend received.
fn exchange(host: &Host, port: u16, (method, url, headers): (&str, &str, &str)) -> Result<String, String> {
    let (name, path) = url.split_at(url.find('/').expect("the URL has a path"));
    let send = || {
        let mut stream = TcpStream::connect((host.address.as_str(), port))?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        let request = format!("{method} {path} HTTP/1.1\r\nHost: {name}\r\n{headers}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let response = in_namespace(&host.network_namespace(), send).map_err(|error| error.to_string())?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("the response is incomplete")?;
    let mut lines = vec![head.split(' ').nth(1).unwrap_or_default().to_owned()];
    for (name, value) in head.lines().filter_map(|line| line.split_once(": ")) {
        if name.eq_ignore_ascii_case("location") {
            lines.push(format!("location: {value}"));
        } else if let Some((cookie, rest)) = value.split_once('=').filter(|_| name.eq_ignore_ascii_case("set-cookie")) {
            // Generated names differ.
            let cookie = if cookie.starts_with('_') { "_" } else { cookie };
            lines.push(format!("{cookie}={}", rest.find(';').map_or("", |at| &rest[at..])));
        }
    }
    if BACKENDS.iter().any(|(name, _)| body.starts_with(&format!("{name} {method} "))) {
        lines.extend(body.lines().map(str::to_owned));
    }
    Ok(lines.join("\n"))
}

fn without(response: &str, header: &str) -> String {
    response.lines().filter(|line| !line.starts_with(header)).collect::<Vec<_>>().join("\n")
}

/// Waits until both proxies send the same response, and it contains `expected`.
fn compare(host: &Host, request: (&str, &str, &str), expected: &str, context: &str) {
    until(&format!("the same response to {request:?} {context}"), START, || {
        let (ours, theirs) = (exchange(host, RK_PORT, request)?, exchange(host, TRAEFIK_PORT, request)?);
        // Deliberate differences: only Traefik sends its own host name, and only rk sends the client's address to an
        // error page.
        let theirs = without(&theirs, "x-forwarded-server:");
        let ours = if ours.starts_with("302\nother ") { without(&ours, "x-forwarded-for:") } else { ours };
        if ours == theirs && ours.contains(expected) { Ok(()) } else { Err(format!("rk:\n{ours}\nTraefik:\n{theirs}")) }
    });
}

fn expression(random: &mut Random, depth: u32) -> String {
    match if depth == 0 { 0 } else { random.below(5) } {
        0 | 1 => format!("{}{}", random.pick(&["", "", "!"]), random.pick(&MATCHERS)),
        _ => {
            let (negation, operator) = (random.pick(&["", "", "!"]), random.pick(&["&&", "||"]));
            format!("{negation}({} {operator} {})", expression(random, depth - 1), expression(random, depth - 1))
        }
    }
}

/// An IngressRoute whose rules have different priorities. Each rule has a Middleware that adds its number to the path.
fn generated_route(random: &mut Random, site: usize) -> serde_json::Value {
    let (mut rules, mut priorities) = (Vec::new(), Vec::new());
    for index in 0..4 {
        let rule = format!("Host(`site{site}.test`) && {}", expression(random, 2));
        let priority = if random.below(3) == 0 { 1 + random.below(120) } else { 0 };
        let effective = if priority == 0 { rule.len() as u64 } else { priority };
        if !priorities.contains(&effective) {
            priorities.push(effective);
            rules.push(json!({"kind": "Rule", "match": rule, "priority": priority,
                "middlewares": [{"name": format!("rule{index}")}], "services": [{"name": "app", "port": 80}]}));
        }
    }
    rules.push(json!({"kind": "Rule", "match": format!("Host(`site{site}.test`)"), "priority": -1,
        "services": [{"name": "app", "port": 80}]}));
    json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute", "metadata": {"name": format!("site{site}")},
        "spec": {"routes": rules}})
}

#[test]
fn responds_as_traefik_does() {
    if !need::met("compat::traefik", &[Need::Root, Need::Kubectl, Need::Program("traefik")]) {
        return;
    }
    let cluster = Cluster::start(&[]);
    let host = &cluster.server.host;
    start_backends(host);
    let mut random = Random(33);
    let routes: Vec<_> =
        (0..if is_long_form() { 100 } else { 8 }).map(|site| generated_route(&mut random, site)).collect();
    let middlewares = (0..4).map(|index| {
        json!({"apiVersion": "traefik.io/v1alpha1", "kind": "Middleware", "metadata": {"name": format!("rule{index}")},
            "spec": {"addPrefix": {"prefix": format!("/rule{index}")}}})
    });
    let generated = middlewares.chain(routes.iter().cloned()).chain([spellings::traefik_route()]);
    let generated: String = generated.map(|one| format!("---\n{one}\n")).collect();
    cluster.kubectl(|kubectl| {
        let kinds = "ingressroutes,middlewares,serverstransports,serverstransporttcps,traefikservices";
        kubectl.until(START, &["get", kinds], |_| true);
        kubectl.ok_with(&["create", "-f", "-"], &(OBJECTS.replace("NODE", &host.address) + &generated));
    });
    let _traefik = start_traefik(&cluster);
    for (url, headers, expected) in CASES {
        compare(host, ("GET", url, headers), expected, "");
    }
    spellings::compare(&spellings::traefik_paths(), |name, target| {
        let status = |port| exchange(host, port, ("GET", &format!("{name}{target}"), "")).unwrap_or_else(|error| error);
        [RK_PORT, TRAEFIK_PORT].map(|port| status(port).lines().take(1).collect())
    });
    for (site, route) in routes.iter().enumerate() {
        for _ in 0..if is_long_form() { 40 } else { 12 } {
            let url = format!("site{site}.test{}", random.pick(&PATHS));
            let method = *random.pick(&["GET", "GET", "DELETE"]);
            let headers = *random.pick(&["", "X-Mode: on\r\n", "X-Mode: off\r\n"]);
            compare(host, (method, url.as_str(), headers), "200\napp ", &route["spec"].to_string());
        }
    }
}
