//! Browser requests over TLS.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::server::Server;

/// The response headers for a request with the administrator's certificate.
async fn response_head(server: &Server, path: &str, headers: &str) -> String {
    let mut connection = server.connect("admin", "system:masters", &["http/1.1"]).await;
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    head(&mut connection).await
}

async fn head(connection: &mut (impl AsyncRead + Unpin)) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(connection.read_u8().await.unwrap());
    }
    String::from_utf8(head).unwrap().to_lowercase()
}

#[tokio::test]
async fn redirects_browsers_to_the_front_page() {
    let server = Server::start().await;
    let html = "accept: text/html,*/*;q=0.8\r\n";
    assert!(response_head(&server, "/", html).await.starts_with("http/1.1 200"), "there is no page yet");
    server.api.front_page("/dashboard/");
    let led = response_head(&server, "/", html).await;
    assert!(led.starts_with("http/1.1 302") && led.contains("location: /dashboard/\r\n"), "{led}");
    assert!(response_head(&server, "/", "accept: application/json, */*\r\n").await.starts_with("http/1.1 200"));
}

#[tokio::test]
async fn cross_site_requests_ignore_certificates_but_accept_tokens() {
    let server = Server::start().await;
    let secrets = "/api/v1/secrets";
    assert!(response_head(&server, secrets, "sec-fetch-site: same-origin\r\n").await.starts_with("http/1.1 200"));
    let foreign = "sec-fetch-site: same-site\r\nsec-fetch-mode: websocket\r\nupgrade: websocket\r\n";
    let refused = response_head(&server, secrets, foreign).await;
    assert!(refused.starts_with("http/1.1 403") || refused.starts_with("http/1.1 401"), "{refused}");

    let admin = server.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "robot"}})).await;
    let made = admin.create(&format!("{accounts}/robot/token"), json!({"spec": {}})).await;
    let token = URL_SAFE_NO_PAD.encode(made["status"]["token"].as_str().unwrap());
    let protocols = |token: &str| {
        format!("{foreign}sec-websocket-protocol: v5.channel.k8s.io, base64url.bearer.authorization.k8s.io.{token}\r\n")
    };
    // Authenticated users may read discovery; anonymous users may not.
    assert!(response_head(&server, "/apis", foreign).await.starts_with("http/1.1 40"));
    assert!(response_head(&server, "/apis", &protocols(&token)).await.starts_with("http/1.1 200"));
    assert!(response_head(&server, "/apis", &protocols("bm9ib2R5")).await.starts_with("http/1.1 401"));
}

#[tokio::test]
async fn serves_a_watch_over_a_websocket() {
    let server = Server::start().await;
    let mut connection = server.connect("admin", "system:masters", &["http/1.1"]).await;
    let request = "GET /api/v1/namespaces?watch=true HTTP/1.1\r\nhost: localhost\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    connection.write_all(request.as_bytes()).await.unwrap();
    let agreed = head(&mut connection).await;
    assert!(agreed.starts_with("http/1.1 101") && !agreed.contains("sec-websocket-protocol"), "{agreed}");
    // An unfragmented text frame with a two-byte length.
    let mut begin = [0; 4];
    connection.read_exact(&mut begin).await.unwrap();
    let mut event = vec![0; usize::from(u16::from_be_bytes([begin[2], begin[3]]))];
    connection.read_exact(&mut event).await.unwrap();
    let event: serde_json::Value = serde_json::from_slice(&event).unwrap();
    assert_eq!((&begin[..2], &event["type"]), (&[0x81, 126][..], &json!("ADDED")));
}
