//! Limits over TLS: idle connections, open connections, and a server without seats.

use std::time::{Duration, Instant};

use apiserver::Limits;
use jiff::Timestamp;
use pki::Ca;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::client::TlsStream;

use crate::server::{Server, TIMEOUT};

const IDLE: Duration = Duration::from_millis(300);

pub(crate) fn request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
}

/// Sends a request and reads until the connection closes.
pub(crate) async fn answer(mut connection: TlsStream<TcpStream>, request: &str) -> String {
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut text = Vec::new();
    // The server need not send a TLS close_notify.
    drop(timeout(TIMEOUT, connection.read_to_end(&mut text)).await.unwrap());
    String::from_utf8_lossy(&text).into_owned()
}

#[tokio::test]
async fn closes_idle_connection() {
    let server = Server::start_with(Limits { idle: IDLE, ..Limits::default() }).await;
    let half = "GET /version HTTP/1.1\r\nhost: loc";
    let more_than_one = request("/version").replace("close", "keep-alive") + half;
    for (protocol, sent) in [
        ("h2", ""),
        ("http/1.1", ""),
        ("none", half),
        ("http/1.1", half),
        ("http/1.1", more_than_one.as_str()),
        ("h2", "PRI * HTTP/2.0"),
    ] {
        let protocols: &[&str] = if protocol == "none" { &[] } else { &[protocol] };
        let mut connection = server.connect("u", "g", protocols).await;
        connection.write_all(sent.as_bytes()).await.unwrap();
        let mut rest = Vec::new();
        let closed = timeout(TIMEOUT, connection.read_to_end(&mut rest)).await;
        assert!(closed.is_ok(), "{protocol} after {sent:?}");
    }
}

#[tokio::test]
async fn watch_is_not_idle_and_connections_are_reused() {
    let server = Server::start_with(Limits { idle: IDLE, ..Limits::default() }).await;
    let watch = "/api/v1/namespaces?watch=true&timeoutSeconds=2";
    let begin = Instant::now();
    let text = answer(server.connect("admin", "system:masters", &["http/1.1"]).await, &request(watch)).await;
    // The watch completes normally, long after the idle timeout.
    assert!(begin.elapsed() >= Duration::from_millis(1900), "{text}");
    assert!(text.contains("\"kube-system\"") && text.ends_with("0\r\n\r\n"), "{text}");
    let both = [request("/version").replace("close", "keep-alive"), request("/readyz")].concat();
    let text = answer(server.connect("u", "g", &["http/1.1"]).await, &both).await;
    assert_eq!(text.matches("HTTP/1.1 200 OK").count(), 2, "{text}");
}

#[tokio::test]
async fn excluded_nodes_certificate_is_denied_and_its_connection_closed() {
    let server = Server::start().await;
    let connect = |node: &str| {
        let user = format!("system:node:{node}");
        let server = &server;
        async move { server.connect(&user, "system:nodes", &["http/1.1"]).await }
    };
    let pods = |node: &str| format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}");
    let mut watching = connect("n1").await;
    watching.write_all(request(&format!("{}&watch=1", pods("n1"))).as_bytes()).await.unwrap();
    let mut seen = [0; 1024];
    let read = watching.read(&mut seen).await.unwrap();
    assert!(seen[..read].starts_with(b"HTTP/1.1 200 OK"));
    server.api.exclusions().exclude("n1", None, Timestamp::now()).await.unwrap();
    let mut rest = Vec::new();
    assert!(timeout(TIMEOUT, watching.read_to_end(&mut rest)).await.is_ok(), "the watch goes on");
    let refused = answer(connect("n1").await, &request(&pods("n1"))).await;
    assert!(refused.starts_with("HTTP/1.1 40"), "{refused}");
    let other = answer(connect("n2").await, &request(&pods("n2"))).await;
    assert!(other.starts_with("HTTP/1.1 200 OK"), "{other}");
}

#[tokio::test]
async fn rejects_certificates_of_a_removed_ca() {
    let server = Server::start().await;
    let visit = async || {
        let connection = server.connect("admin", "system:masters", &["http/1.1"]).await;
        answer(connection, &request("/api/v1/namespaces")).await
    };
    let other = Ca::from_pem(&Ca::generate("other", Timestamp::now()).unwrap()).unwrap();
    server.api.trust(&[server.ca().cert_pem(), other.cert_pem()].concat()).unwrap();
    assert!(visit().await.starts_with("HTTP/1.1 200 OK"));
    server.api.trust(other.cert_pem()).unwrap();
    // With HTTP/1.1 and TLS 1.3, the client notices the rejection when it reads.
    assert_eq!(visit().await, "");
}

#[tokio::test]
async fn connections_beyond_the_limit_wait() {
    let server = Server::start_with(Limits { connections: 1, ..Limits::default() }).await;
    let mut first = server.connect("u", "g", &["http/1.1"]).await;
    let mut second = Box::pin(server.connect("u", "g", &["http/1.1"]));
    let mut seen = [0; 1024];
    for _ in 0..3 {
        first.write_all(request("/version").replace("close", "keep-alive").as_bytes()).await.unwrap();
        // The second connection is served only after the first has closed.
        let read = tokio::select! {
            read = first.read(&mut seen) => read.unwrap(),
            _ = &mut second => panic!("one too many"),
        };
        assert!(seen[..read].starts_with(b"HTTP/1.1 200 OK"));
    }
    drop(first);
    let second = timeout(TIMEOUT, second).await.unwrap();
    assert!(answer(second, &request("/version")).await.starts_with("HTTP/1.1 200 OK"));
}

#[tokio::test]
async fn silent_connections_do_not_lock_others_out() {
    let server = Server::start_with(Limits { connections: 16, ..Limits::default() }).await;
    let mut silent = Vec::new();
    for _ in 0..64 {
        silent.push(timeout(TIMEOUT, TcpStream::connect(server.address())).await.unwrap().unwrap());
    }
    let node = timeout(TIMEOUT, server.connect("system:node:a", "system:nodes", &["http/1.1"])).await.unwrap();
    assert!(answer(node, &request("/version")).await.starts_with("HTTP/1.1 200 OK"));
    // The first one was evicted; a few may remain.
    let closed = timeout(TIMEOUT, silent[0].read(&mut [0; 16])).await.expect("it made way");
    assert!(matches!(closed, Ok(0) | Err(_)), "{closed:?}");
}

#[tokio::test]
async fn full_server_responds_with_429() {
    let server = Server::start_with(Limits { reading: 0, writing: 0, ..Limits::default() }).await;
    let get = async |user: &str, group: &str, path: &str| {
        answer(server.connect(user, group, &["http/1.1"]).await, &request(path)).await.to_lowercase()
    };
    let refused = get("u", "g", "/version").await;
    assert!(refused.starts_with("http/1.1 429 too many requests"), "{refused}");
    assert!(refused.contains("\r\nretry-after: 1\r\n"), "{refused}");
    assert!(refused.contains("too many requests, please try again later."), "{refused}");
    assert!(get("u", "g", "/readyz").await.starts_with("http/1.1 200"));
    assert!(get("admin", "system:masters", "/api/v1/namespaces").await.starts_with("http/1.1 200"));
    // In-process components are not limited.
    let component = server.client("system:kube-scheduler", &[]);
    assert_eq!(component.get("/version").await.0, 200);
    let review = json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    assert_eq!(component.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review).await.0, 201);
}

#[tokio::test]
async fn other_servers_are_served_until_the_listener_closes() {
    let server = Server::start().await;
    let mut others = server.connect("u", "g", &["http/1.1"]).await;
    let begin = Instant::now();
    let open = server.connect("system:rk:server:b", "system:rk:servers", &["http/1.1"]).await;
    // Draining does not wait for another server's open connection.
    server.api.drain(TIMEOUT).await;
    assert!(begin.elapsed() < TIMEOUT, "{:?}", begin.elapsed());
    let mut rest = Vec::new();
    drop(timeout(TIMEOUT, others.read_to_end(&mut rest)).await.expect("anybody else's connection ends"));
    assert!(answer(open, &request("/livez")).await.starts_with("HTTP/1.1 "));
    let again = server.connect("system:rk:server:b", "system:rk:servers", &["http/1.1"]).await;
    assert!(answer(again, &request("/livez")).await.starts_with("HTTP/1.1 "));
    // With HTTP/1.1 and TLS 1.3, the client notices the rejection when it reads.
    assert_eq!(answer(server.connect("u", "g", &["http/1.1"]).await, &request("/livez")).await, "");
    server.api.close().await;
    assert!(server.refuses().await, "the port is given up");
}
