//! The client against small servers on loopback.

use super::*;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const SOON: Duration = Duration::from_secs(5);
const GOOD: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Gives each connection the next answer.
async fn serve(answers: impl IntoIterator<Item = &'static str>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = listener.local_addr().unwrap();
    let answers: Vec<_> = answers.into_iter().collect();
    tokio::spawn(async move {
        for answer in answers {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = [0; 1024];
            assert!(stream.read(&mut buffer).await.unwrap() > 0);
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    to
}

fn host(name: &str) -> Host {
    Host { name: name.to_owned(), spare: None }
}

fn request(to: SocketAddr, purpose: Purpose) -> Request {
    Request::new(false, &host(&to.ip().to_string()), to.port(), "healthz?a=b", purpose).unwrap()
}

async fn probe(answers: impl IntoIterator<Item = &'static str>) -> Outcome {
    get(&request(serve(answers).await, Purpose::Probe), SOON).await
}

#[tokio::test]
async fn the_status_decides_for_probes_and_not_for_hooks() {
    const BAD: &str = "HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(probe([GOOD]).await, Outcome::fine("ok"));
    assert_eq!(probe([BAD]).await, Outcome::failed("HTTP probe failed with statuscode: 503"));
    let hook = request(serve([BAD]).await, Purpose::Hook);
    assert!(get(&hook, SOON).await.success);
}

#[tokio::test]
async fn redirects_are_followed_on_the_same_host_only() {
    let here = "HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(probe([here, GOOD]).await, Outcome::fine("ok"));
    let gone = "HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n";
    assert!(!probe([here, gone]).await.success);
    let away = "HTTP/1.1 301 Moved\r\nLocation: http://elsewhere.example/\r\nContent-Length: 0\r\n\r\n";
    let outcome = probe([away]).await;
    assert!(outcome.success && outcome.warning, "{outcome:?}");
    assert!(probe([here; 10]).await.output.ends_with("stopped after 10 redirects"));
}

#[tokio::test]
async fn nobody_listening_is_said() {
    let to = SocketAddr::from(([127, 0, 0, 1], 1));
    let outcome = get(&request(to, Purpose::Probe), SOON).await;
    let wanted = format!("Get \"http://{to}/healthz?a=b\": dial tcp {to}: connect: connection refused");
    assert_eq!(outcome.output, wanted);
}

#[test]
fn users_headers_replace_the_usual_ones() {
    let request = request(SocketAddr::from(([10, 0, 0, 1], 80)), Purpose::Probe);
    let usual =
        [("host", "10.0.0.1:80"), ("user-agent", "kube-probe/1.37"), ("accept", "*/*"), ("connection", "close")];
    let headers = |request: &Request| -> Vec<(String, String)> {
        request.all_headers().into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    };
    assert_eq!(headers(&request), usual.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let own = [("Host", "web.example"), ("Accept", ""), ("X-A", "b"), ("Content-Length", "7")];
    let request = request.with(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let wanted = [("host", "web.example"), ("user-agent", "kube-probe/1.37"), ("connection", "close"), ("X-A", "b")];
    assert_eq!(headers(&request), wanted.map(|(name, value)| (name.to_owned(), value.to_owned())));
}

#[test]
fn a_hook_without_tls_is_asked_at_the_same_port() {
    let request = Request::new(true, &host("fd00::1"), 443, "/a b", Purpose::Hook).unwrap();
    assert_eq!(request.address(), "https://[fd00::1]:443/a%20b");
    assert_eq!(request.in_the_clear().unwrap().address(), "http://[fd00::1]:443/a%20b");
}
