//! The limits on a request's headers and nesting, and on the size of its error, as the manual states them.

use std::fmt::Write as _;

use bytes::Bytes;
use http::Request;
use http_body_util::Empty;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;

use crate::{
    connections::{answer, request},
    server::Server,
};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MAX_BODY_BYTES: usize = 3 << 20;

/// Returns the whole response.
async fn send(server: &Server, request: &str) -> String {
    answer(server.connect("admin", "system:masters", &["http/1.1"]).await, request).await
}

async fn send_body(server: &Server, method: &str, content_type: &str, body: &str) -> String {
    let headers = format!("content-type: application/{content_type}\r\ncontent-length: {}", body.len());
    let line = format!("{method} {MAPS}/c?fieldManager=test HTTP/1.1");
    send(server, &format!("{line}\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n\r\n{body}")).await
}

async fn server_with_config_map() -> Server {
    let server = Server::start().await;
    server.admin().create(MAPS, json!({"metadata": {"name": "c"}})).await;
    server
}

#[tokio::test]
async fn a_deeply_nested_body_is_a_bad_request() {
    let server = server_with_config_map().await;
    let nested = |open: &str, close: &str| {
        let levels = (MAX_BODY_BYTES - 100) / (open.len() + close.len());
        open.repeat(levels) + &close.repeat(levels)
    };
    let lists = format!(r#"{{"value":{}}}"#, nested("[", "]"));

    for (method, content_type, body) in [
        ("PATCH", "merge-patch+json", lists.clone()),
        ("PATCH", "strategic-merge-patch+json", nested(r#"{"a":"#, "")),
        ("PATCH", "json-patch+json", format!(r#"[{{"op":"add","path":"/a","value":{}}}]"#, nested("[", "]"))),
        ("PATCH", "apply-patch+yaml", format!("kind: ConfigMap\nvalue:\n{}", nested("- ", ""))),
        ("PUT", "json", lists),
    ] {
        let response = send_body(&server, method, content_type, &body).await;
        assert!(response.starts_with("HTTP/1.1 400"), "{content_type}: {response:.1000}");
    }
}

#[tokio::test]
async fn a_dense_body_that_is_not_deep_exceeds_the_memory_limit() {
    let server = server_with_config_map().await;
    // The brackets are a string in YAML, which a patch may be.
    let body = format!("{{a: '{}', b: [{}0]}}", "[".repeat(200), "{a: 0},".repeat(300_000));
    let response = send_body(&server, "PATCH", "merge-patch+json", &body).await;
    assert!(response.starts_with("HTTP/1.1 413"), "{response:.1000}");
}

#[tokio::test]
async fn an_error_does_not_repeat_long_input() {
    let server = server_with_config_map().await;
    let long = "! ".repeat(50_000);
    for (patch, status) in [
        (json!({"data": {&long: "x"}}), "422"),
        (json!({"metadata": {"labels": {"a": long}}}), "422"),
        (json!({"metadata": {"resourceVersion": long}}), "400"),
        (json!({"kind": long}), "400"),
    ] {
        let response = send_body(&server, "PATCH", "merge-patch+json", &patch.to_string()).await;
        assert_eq!(&response[9..12], status, "{response:.1000}");
        assert!(response.len() < 20_000, "{} bytes: {response:.1000}", response.len());
    }
}

#[tokio::test]
async fn limits_the_headers_of_http1() {
    let server = Server::start().await;
    let with_headers = |headers: &str| request("/version").replace("close\r\n", &format!("close\r\n{headers}"));
    let of_size = |size: usize| {
        let padding = size - with_headers("a: \r\n").len();
        with_headers(&format!("a: {}\r\n", "a".repeat(padding)))
    };
    let of_count = |count: usize| {
        let mut headers = String::new();
        for number in 2..count {
            write!(headers, "a{number}: a\r\n").unwrap();
        }
        with_headers(&headers)
    };
    let with_url = |length: usize| request(&format!("/version?{}", "a".repeat(length - "/version?".len())));

    for (request, status) in [
        (of_size(128 << 10), "200"),
        (of_size((128 << 10) + 1), "431"),
        (of_count(1000), "200"),
        (of_count(1001), "431"),
        (with_url(65_000), "200"),
        (with_url(64 << 10), "414"),
    ] {
        assert_eq!(&send(&server, &request).await[9..12], status, "{} bytes", request.len());
    }
}

#[tokio::test]
async fn limits_the_headers_of_http2() {
    let server = Server::start().await;
    let stream = TokioIo::new(server.connect("admin", "system:masters", &["h2"]).await);
    let (mut sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);

    for (size, status) in [(16_000, 200), (16 << 10, 431)] {
        let request = Request::get("https://localhost/version").header("a", "a".repeat(size));
        let response = sender.send_request(request.body(Empty::<Bytes>::new()).unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{size} bytes");
    }
}
