//! Compares rk with nginx. Each site is an Ingress of class `nginx` for rk, and for nginx the `server` block that
//! ingress-nginx's template generates for that Ingress.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;

use rk_tests::cluster::START;
use rk_tests::host::in_namespace;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, output};
use rk_tests::{Cluster, Host, is_long_form, until};
use serde_json::{Map, Value, json};

use super::{Random, spellings};

const BACKEND_PORT: u16 = 8080;
/// Each user's password is `sesame`.
const USERS: &str = "\
apr:$apr1$abcd1234$3pXHI0bijMAuO3UU4f.E./
md5:$1$abcd1234$KgmEsHyYg/9gLthy/kNaR1
sha256:$5$rounds=1000$abcd$BL4Gav0DRmypdbfXxoGPtRzJ5ayZ9bcXm39tR6/Km94
sha512:$6$abcd1234$14qdTsS9balyA1mNUc7mMZCGq2d3lJnHKvBxc.XDCb1flzfK5JJJoOogzK/BbQVhA.dqPpoLJrc3qgdkFvsmr.
ssha:{SSHA}IdfzURG1vYyQ1FyGVPK2qgo4BTpzYWx0:a comment
plain:{PLAIN}sesame
";
/// `USER:sesame` in base64 for each user, and then a wrong password.
const CREDENTIALS: [&str; 7] = [
    "YXByOnNlc2FtZQ==",
    "bWQ1OnNlc2FtZQ==",
    "c2hhMjU2OnNlc2FtZQ==",
    "c2hhNTEyOnNlc2FtZQ==",
    "c3NoYTpzZXNhbWU=",
    "cGxhaW46c2VzYW1l",
    "c2hhNTEyOndyb25n",
];

const NEXTCLOUD: &str = r"
    server_tokens off;
    proxy_hide_header X-Powered-By;
    rewrite ^/.well-known/webfinger /index.php/.well-known/webfinger last;
    rewrite ^/.well-known/host-meta /public.php?service=host-meta last;
    location = /.well-known/caldav { return 301 $scheme://$host/remote.php/dav; }
    location = /robots.txt { allow all; log_not_found off; access_log off; }
    location ~ ^/(?:build|tests|config|lib|3rdparty|templates|data)/ { deny all; }
    location /stats { return 302 /; }
";
const HOME_SERVER: &str = r#"
    if ($http_user_agent ~* "(crawlerbot|spider)") { return 403; }
    set $blocked 0;
    if ($arg_debug) { set $blocked 1; }
    if ($cookie_admin = yes) { set $blocked 0; }
    if ($blocked) { return 404; }
    location ~ /\.(?!well-known) { deny all; }
    location /lan { allow 192.0.2.0/24; deny all; }
    location ^~ /old { rewrite ^/old/(?<rest>.*)$ /new/$rest permanent; return 410; }
    location = /hello { add_header X-Response $request_method; return 200 "hello $arg_a"; }
"#;
const HOME_LOCATION: &str = r"
    add_header X-Response outer always;
    proxy_set_header X-Request $host$uri$is_args$args;
    if ($arg_inner) { add_header X-Response inner always; return 204; }
    rewrite ^/files/(.*)$ /$1 break;
    rewrite ^/find/(.*)$ /search?q=$1? last;
    rewrite ^/twice/(.*)$ /files/$1;
    rewrite ^/away/(.*)$ https://new.test/$1;
    rewrite ^/here$ /there redirect;
    rewrite ^/loop /loop last;
";

struct Site {
    /// The Ingress's name, and its host without `.test`.
    name: &'static str,
    /// The path type and the path.
    path: Option<(&'static str, &'static str)>,
    annotations: &'static [(&'static str, &'static str)],
    /// The parameters of nginx's `location`, and the directives that the annotations other than snippets become.
    location: (&'static str, &'static str),
    targets: &'static [&'static str],
}

const ROOT: Option<(&str, &str)> = Some(("Prefix", "/"));
const SITES: [Site; 11] = [
    Site {
        name: "equal",
        path: ROOT,
        annotations: &[("rewrite-target", "/")],
        location: ("/", ""),
        targets: &["/css/site.css?a=1"],
    },
    Site {
        name: "strip",
        path: Some(("ImplementationSpecific", "/app(/|$)(.*)")),
        annotations: &[("rewrite-target", "/$2?from=app")],
        location: (r#"~* "^/app(/|$)(.*)""#, r#"rewrite "(?i)/app(/|$)(.*)" /$2?from=app break;"#),
        targets: &["/app", "/APP/a/b?c=1", "/app/a%20b", "/apple"],
    },
    Site {
        name: "prefix",
        path: Some(("Prefix", "/app")),
        annotations: &[("rewrite-target", "/$host?")],
        location: (r#"~* "^/app""#, r#"rewrite "(?i)/app" /$host? break;"#),
        targets: &["/app/a?b=1", "/apple", "/other"],
    },
    Site {
        name: "partial",
        path: Some(("ImplementationSpecific", "/app")),
        annotations: &[],
        location: ("/app", ""),
        targets: &["/app/a", "/apple", "/other"],
    },
    Site {
        name: "url",
        path: Some(("ImplementationSpecific", "/(.*)")),
        annotations: &[("rewrite-target", "https://new.test/$1")],
        location: (r#"~* "^/(.*)""#, r#"rewrite "(?i)/(.*)" https://new.test/$1 break;"#),
        targets: &["/", "/x/y?a=1"],
    },
    Site {
        name: "pathless",
        path: None,
        annotations: &[("permanent-redirect", "https://new.test$uri$is_args$args")],
        location: ("/", "return 301 https://new.test$uri$is_args$args;"),
        targets: &["/", "/x?a=1"],
    },
    Site {
        name: "lookahead",
        path: Some(("ImplementationSpecific", "/(?!private|admin)(.*)")),
        annotations: &[("rewrite-target", "/v1/$1")],
        location: (r#"~* "^/(?!private|admin)(.*)""#, r#"rewrite "(?i)/(?!private|admin)(.*)" /v1/$1 break;"#),
        targets: &["/shop", "/private", "/Admin/a", "/a/private"],
    },
    Site {
        name: "cloud",
        path: ROOT,
        annotations: &[("server-snippet", NEXTCLOUD)],
        location: ("/", ""),
        targets: &[
            "/",
            "/.well-known/webfinger?a=1",
            "/.well-known/host-meta?a=1",
            "/.well-known/caldav",
            "/data/a",
            "/stats/a",
        ],
    },
    Site {
        name: "home",
        path: ROOT,
        annotations: &[("server-snippet", HOME_SERVER), ("configuration-snippet", HOME_LOCATION)],
        location: ("/", ""),
        targets: &[
            "/a?b=1",
            "/?debug=1",
            "/?debug=0",
            "/?inner=1",
            "/.git/config",
            "/.well-known/a",
            "/lan/a",
            "/old/a?b=1",
            "/older",
            "/hello?a=you",
            "/files/a",
            "/find/a?b=1",
            "/twice/a",
            "/away/a?b=1",
            "/here?a=1",
            "/loop",
        ],
    },
    Site {
        name: "outside",
        path: Some(("Prefix", "/app/")),
        annotations: &[("server-snippet", "location = / { return 302 /app/; }")],
        location: ("/app/", ""),
        targets: &["/", "/app/a", "/other"],
    },
    Site {
        name: "password",
        path: ROOT,
        annotations: &[("auth-type", "basic"), ("auth-secret", "default/users")],
        location: ("/", "auth_basic site; auth_basic_user_file users;"),
        targets: &["/"],
    },
];

impl Site {
    fn ingress(&self) -> Value {
        let annotation = |(name, value): &(&str, &str)| (format!("nginx.ingress.kubernetes.io/{name}"), json!(value));
        let annotations: Map<String, Value> = self.annotations.iter().map(annotation).collect();
        let mut rule = json!({"host": format!("{}.test", self.name)});
        if let Some((kind, path)) = self.path {
            let backend = json!({"service": {"name": "app", "port": {"number": 80}}});
            rule["http"] = json!({"paths": [{"path": path, "pathType": kind, "backend": backend}]});
        }
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": self.name, "annotations": annotations},
            "spec": {"ingressClassName": "nginx", "rules": [rule]},
        })
    }

    fn server_block(&self) -> String {
        let snippet = |name: &str| self.annotations.iter().find(|(key, _)| *key == name).map_or("", |(_, text)| *text);
        let (server, own) = (snippet("server-snippet"), snippet("configuration-snippet"));
        let (name, (path, directives)) = (self.name, self.location);
        let default = if path == "/" { "" } else { "location / { return 404; }" };
        format!(
            "server {{ listen 80; server_name {name}.test; {server}
                location {path} {{ {own} {directives} proxy_pass http://127.0.0.1:{BACKEND_PORT}; }} {default} }}\n"
        )
    }
}

/// Responds with the target and the `X-Request` header that it received.
fn serve_backend(listener: &TcpListener) {
    for mut stream in listener.incoming().flatten() {
        let head: Vec<String> =
            BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let target = head.first().and_then(|line| line.split(' ').nth(1)).unwrap_or_default();
        let body = format!("backend {target} {}", header(head.iter().map(String::as_str), "x-request"));
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
        if let Err(error) = stream.write_all(response.as_bytes()) {
            eprintln!("backend: {error}");
        }
    }
}

fn header<'a>(lines: impl Iterator<Item = &'a str>, name: &str) -> String {
    let fields = lines.filter_map(|line| line.split_once(": ")).filter(|(key, _)| key.eq_ignore_ascii_case(name));
    fields.map(|(_, value)| value).collect::<Vec<_>>().join(", ")
}

/// The status and `Location`, and for a success also `X-Response` and the body.
fn get(client: &Host, address: &str, (host, target, extra): (&str, &str, &str)) -> io::Result<String> {
    let mut stream = in_namespace(&client.network_namespace(), || TcpStream::connect(format!("{address}:80")))?;
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream
        .write_all(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n{extra}Connection: close\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).unwrap_or_default();
    Ok(match status.starts_with('2') {
        true => format!("{status} [{}] {body}", header(head.lines(), "x-response")),
        false => format!("{status} {}", header(head.lines(), "location")),
    })
}

fn start_nginx(host: &Host, directory: &Path) -> Background {
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};"));
    let (temporary, servers) = (temporary.concat(), SITES.iter().map(Site::server_block).collect::<String>());
    let servers = servers + &spellings::nginx_sites(BACKEND_PORT).1;
    let configuration = format!(
        "daemon off; master_process off; user root; pid nginx.pid; error_log stderr; events {{}}
         http {{ access_log off; {temporary} {servers} }}"
    );
    std::fs::write(directory.join("nginx.conf"), configuration).expect("write the configuration");
    std::fs::write(directory.join("users"), USERS).expect("write the password file");
    let mut command = host.command("nginx");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory);
    Background::start(command, &directory.join("nginx.log"))
}

/// Applies the objects, and returns kubectl's warnings.
fn apply(cluster: &Cluster, items: &[Value]) -> String {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
    let result = cluster
        .kubectl(|kubectl| output(&mut kubectl.command(&["apply", "-f", "-"]), Some(&list)))
        .expect("run kubectl");
    let warnings = String::from_utf8_lossy(&result.stderr).into_owned();
    assert!(result.status.success(), "{warnings}");
    warnings
}

fn objects(backend: &str) -> Vec<Value> {
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "app"}, "spec": {"ports": [{"port": 80}]}}),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": "app", "labels": {"kubernetes.io/service-name": "app"}},
            "ports": [{"name": "", "port": BACKEND_PORT}], "endpoints": [{"addresses": [backend]}],
        }),
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "users"}, "stringData": {"auth": USERS}}),
    ];
    objects.extend(SITES.iter().map(Site::ingress));
    objects.extend(spellings::nginx_sites(BACKEND_PORT).0);
    objects
}

/// Each request is a site, a target and further headers.
fn requests() -> Vec<(&'static str, String, String)> {
    let mut requests = Vec::new();
    for site in &SITES {
        requests.extend(site.targets.iter().map(|target| (site.name, (*target).to_owned(), String::new())));
    }
    for extra in ["User-Agent: a CrawlerBot\r\nCookie: admin=yes\r\n", "Cookie: a=b; admin=yes\r\n"] {
        requests.push(("home", "/?debug=1".to_owned(), extra.to_owned()));
    }
    requests.extend(CREDENTIALS.map(|text| ("password", "/".to_owned(), format!("Authorization: Basic {text}\r\n"))));
    let mut random = Random(1);
    for _ in 0..if is_long_form() { 5000 } else { 100 } {
        let site = random.pick(&SITES);
        let path = random.pick(site.targets).split('?').next().unwrap_or_default().trim_end_matches('/');
        let (more, query) =
            (random.pick(&["/", "x", "/a.b", "/A/b/"]), random.pick(&["", "?a=1", "?a=%2F&b", "?debug=1"]));
        let slash = if path.is_empty() && !more.starts_with('/') { "/" } else { "" };
        requests.push((site.name, format!("{path}{slash}{more}{query}"), String::new()));
    }
    requests
}

#[test]
fn rewrites_snippets_and_passwords_match_nginx() {
    const TEST: &str = "rewrites_snippets_and_passwords_match_nginx";
    if !need::met(TEST, need::CLUSTER) || !need::met(TEST, &[Need::Program("nginx")]) {
        return;
    }
    let mut cluster = Cluster::ready();
    // This host runs nginx, the backend and the client.
    let host = cluster.client_host();
    let listener = in_namespace(&host.network_namespace(), || TcpListener::bind(("0.0.0.0", BACKEND_PORT))).unwrap();
    std::thread::spawn(move || serve_backend(&listener));
    let directory = tempfile::tempdir().unwrap();
    let _nginx = start_nginx(&host, directory.path());
    let warnings = apply(&cluster, &objects(&host.address));
    assert!(!warnings.contains("nginx.ingress"), "{warnings}");

    let addresses = [cluster.server.host.address.as_str(), host.address.as_str()];
    let send = |request: (&str, &str, &str)| {
        addresses.map(|address| get(&host, address, request).unwrap_or_else(|error| format!("{address}: {error}")))
    };
    let both = |(site, target, extra): (&str, &str, &str)| send((&format!("{site}.test"), target, extra));
    for (site, target, extra) in requests() {
        // The first requests also wait until nginx listens and rk has the routes.
        until(&format!("{site}.test{target} {extra}"), START, || match both((site, &target, &extra)) {
            [rk, nginx] if rk == nginx => Ok(()),
            [rk, nginx] => Err(format!("rk: {rk}; nginx: {nginx}")),
        });
    }
    let signed_in = format!("Authorization: Basic {}\r\n", CREDENTIALS[0]);
    assert_eq!(both(("password", "/", &signed_in)), ["200 [] backend / "; 2]);

    spellings::compare(&spellings::nginx_paths(), |host, target| {
        send((host, target, "")).map(|response| response.chars().take(3).collect())
    });

    // The differences that the manual lists, as rk's status and nginx's.
    for (site, target, statuses) in [("cloud", "/robots.txt", ["200", "404"]), ("home", "/files/lan", ["403", "200"])] {
        assert_eq!(
            both((site, target, "")).map(|response| response.chars().take(3).collect::<String>()),
            statuses,
            "{target}"
        );
    }

    let mut other_class = SITES[1].ingress();
    other_class["spec"]["ingressClassName"] = json!("traefik");
    let warnings = apply(&cluster, &[other_class]);
    assert!(warnings.contains("rewrite-target is ignored, because the Ingress has class traefik"), "{warnings}");
}
