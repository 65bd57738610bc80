//! Pulls from a sloppy registry with untidy pull Secrets on both nodes. containerd uses plain HTTP only for a loopback
//! address, so a pod forwards the registry's port on the kubelet's node.

use super::NODES;
use super::peer::{self, Peer};
use rk_tests::Host;
use rk_tests::http_server::Pages;
use rk_tests::image::Image;
use rk_tests::kubelet::{self, PAUSE_IMAGE};
use rk_tests::upstream::RawClient;
use serde_json::json;
use std::sync::LazyLock;

/// `me:secret` in base64.
const LOGIN: &str = "bWU6c2VjcmV0";
const VALID: &str = r#"{"auths": {"HOST": {"auth": "bWU6c2VjcmV0"}}}"#;
const WRONG: &str = r#"{"auths": {"HOST": {"username": "me", "password": "wrong"}}}"#;

/// The repository, which selects the registry's behavior; the Secret; and the result that both nodes must report. CI
/// runs the first two.
const CASES: [(&str, &str, &str); 7] = [
    (
        "null-fields",
        r#"{"Auths": {"http://HOST/v2/": {"USERNAME": "me", "Password": "secret", "auth": null}}}"#,
        "ready",
    ),
    ("wrong-password", WRONG, "failed"),
    ("repeated-key", r#"{"auths": {"HOST": {"auth": "YTp4"}, "HOST": {"auth": "bWU6c2VjcmV0"}}}"#, "ready"),
    ("wrapped-base64", r#"{"auths": {"HOST": {"auth": "bWU6\r\nc2VjcmV0\n"}}, "credsStore": "desktop"}"#, "ready"),
    ("other-path", r#"{"auths": {"HOST/another": {"auth": "bWU6c2VjcmV0"}}}"#, "failed"),
    ("untidy-token", VALID, "ready"),
    ("relative-redirect", VALID, "ready"),
];

static IMAGE: LazyLock<Pages> = LazyLock::new(|| {
    Image::busybox()
        .with_config(json!({"Cmd": ["/bin/tail", "-f", "/dev/null"], "Env": ["PULLED=1"]}))
        .pages("any", "1")
});

pub(super) fn compare(host: &Host, client: &RawClient) -> String {
    let peer = Peer::start(host, respond);
    let port = peer.address.port();
    let registry = format!("127.0.0.1:{port}");

    let forward = format!("exec busybox nc -ll -p {port} -e busybox nc {} {port}", peer.address.ip());
    let container = json!({
        "image": PAUSE_IMAGE, "command": ["/bin/sh", "-c", forward],
        "readinessProbe": {"tcpSocket": {"port": port}, "periodSeconds": 1},
    });
    peer::run(client, &[peer::pod("forwarder", kubelet::NAME, container)], |_| None);

    let cases = if rk_tests::is_long_form() { &CASES[..] } else { &CASES[..2] };
    let mut pods = Vec::new();
    for (name, config, _) in cases {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": "kubernetes.io/dockerconfigjson",
            "stringData": {".dockerconfigjson": config.replace("HOST", &registry)},
        });
        client.ok("POST", &format!("{}/secrets", peer::NAMESPACE), Some(&secret));

        for node in NODES {
            let container = json!({"image": format!("{registry}/{name}:1"), "imagePullPolicy": "Always"});
            let mut pod = peer::pod(&format!("{name}-{node}"), node, container);
            pod["spec"]["imagePullSecrets"] = json!([{"name": name}]);
            pods.push(pod);
        }
    }

    let results = peer::run(client, &pods, |message| message.starts_with("Failed to pull image").then_some("failed"));

    let mut differences = String::new();
    for ((name, _, expected), results) in cases.iter().zip(results.chunks(NODES.len())) {
        if results.iter().any(|(result, _)| result != expected) {
            differences += &format!("{name}: expected {expected} on {NODES:?}, but got {results:?}\n");
        }
    }
    differences
}

fn response(status: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// The paths are `/token/REPOSITORY`, `/v2/REPOSITORY/PART` and `/moved/REPOSITORY/PART`.
fn respond(head: &str) -> Vec<u8> {
    let path = head.split([' ', '?']).nth(1).unwrap_or_default();
    let mut segments = path.splitn(4, '/').skip(1);
    let [root, repository, part] = [(); 3].map(|()| segments.next().unwrap_or_default());
    if root == "token" {
        return respond_with_token(head, repository);
    }

    if !head.contains("Bearer t0ken") {
        let host = head.lines().find_map(|line| line.to_lowercase().strip_prefix("host: ").map(str::to_owned));
        let realm = format!("http://{}/token/{repository}", host.unwrap_or_default());
        return response(
            "401 Unauthorized",
            &format!("www-authenticate: BEARER Realm=\"{realm}\", service=a\r\n"),
            b"",
        );
    }
    if root == "v2" && repository == "relative-redirect" {
        return response("302 Found", &format!("Location: ../../../moved/{repository}/./{part}?name='a'\r\n"), b"");
    }

    let Some(page) = IMAGE.pages.get(&format!("/v2/any/{part}")) else { return response("404 Not Found", "", b"") };
    let headers = format!("Content-Type: {}; charset=utf-8\r\n", page.content_type);
    let mut response = response("200 OK", &headers, &page.body);
    if head.starts_with("HEAD ") {
        response.truncate(response.len() - page.body.len());
    }
    response
}

/// This service has no OAuth endpoint.
fn respond_with_token(head: &str, repository: &str) -> Vec<u8> {
    if !head.starts_with("GET ") {
        return response("404 Not Found", "", b"");
    }

    match (head.contains(LOGIN), repository) {
        (true, "untidy-token") => response("200 OK", "", br#"{"Token": "t0ken", "access_token": null} ignored"#),
        (true, _) => response("200 OK", "", br#"{"token": "t0ken"}"#),
        (false, _) => response("401 Unauthorized", "", b""),
    }
}
