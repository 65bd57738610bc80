//! Fuzzes a proxy on loopback, with the input as a request, as a backend's response, or as a route's patterns.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, LazyLock};

use percent_encoding::percent_decode;
use proxy::extension::patterns_without_lookahead;
use proxy::internal::{Options, Route, Table};
use proxy::{Conditions, PathRule, Protocol, Proxy, ProxyListener, Redirect, RewriteStep};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::RUNTIME;

const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

static PROXY: LazyLock<(Proxy, ProxyListener)> = LazyLock::new(|| {
    let tls = egress::tls::Verifier::no_checks().into_config().expect("configure TLS");
    RUNTIME.block_on(async {
        let proxy = Proxy::new(&tls).expect("create a proxy");
        let listener = proxy.open((Ipv4Addr::LOCALHOST, 0).into(), false).await.expect("listen");
        (proxy, listener)
    })
});

/// The input is a request's target and host. No spelling of a path below `/admin` may reach the backend.
pub(super) fn requests([target, host]: [&[u8]; 2]) -> bool {
    let redirect = Some(Redirect { to: "/login".to_owned(), status: 302 });
    let routes = vec![
        route(PathRule::Prefix("/".to_owned()), Options::default()),
        route(PathRule::Prefix("/admin".to_owned()), Options { redirect, ..Options::default() }),
    ];
    let (forwarded, response) = exchange(routes, target, host, OK);
    assert!(response.starts_with(b"HTTP/1."));
    let Some(target) = forwarded.split(|byte| *byte == b' ').nth(1) else { return false };
    let path = percent_decode(target.split(|byte| *byte == b'?').next().unwrap_or_default()).decode_utf8_lossy();
    let segments: Vec<&str> = path.split('/').filter(|segment| !matches!(*segment, "" | ".")).collect();
    assert!(segments.first() != Some(&"admin") && !segments.contains(&".."), "{path} was forwarded");
    true
}

/// The input is the backend's response. The client must get at most one way to find the end of the body.
pub(super) fn responses(input: &[u8]) -> bool {
    let routes = vec![route(PathRule::Prefix("/".to_owned()), Options::default())];
    let (_, response) = exchange(routes, b"/", b"shop.example", input);
    let response = String::from_utf8_lossy(&response).to_ascii_lowercase();
    // An invalid body closes the connection, possibly before the head is sent.
    assert!(response.is_empty() || response.starts_with("http/1."));
    let head: Vec<&str> = response.split("\r\n").take_while(|line| !line.is_empty()).collect();
    assert!(!head.iter().any(|line| line.contains(['\r', '\n', '\0'])), "{head:?}");
    let is_framing = |line: &str| line.starts_with("content-length:") || line.starts_with("transfer-encoding:");
    assert!(head.iter().filter(|line| is_framing(line)).count() <= 1, "{head:?}");
    response.starts_with("http/1.1 200")
}

/// The input is a regular expression, a template and a request's target. Each kind of template must give a response.
pub(super) fn patterns([pattern, template, target]: [&str; 3]) -> bool {
    let Ok(parts) = patterns_without_lookahead(pattern) else { return false };
    assert!(pattern.contains("(?=") || pattern.contains("(?!") || parts == [pattern]);
    if parts.iter().any(|part| proxy::check_pattern(part).is_err()) {
        return false;
    }
    let step = RewriteStep::ReplacePattern { pattern: pattern.to_owned(), to: template.to_owned() };
    let all = [
        Options { rewrite: Some(template.to_owned()), ..Options::default() },
        Options { rewrite_steps: vec![step], ..Options::default() },
        Options { redirect: Some(Redirect { to: template.to_owned(), status: 302 }), ..Options::default() },
    ];
    let mut is_forwarded = false;
    for options in all {
        let routes = vec![route(PathRule::Pattern(pattern.to_owned()), options)];
        let (forwarded, response) = exchange(routes, target.as_bytes(), b"shop.example", OK);
        assert!(response.starts_with(b"HTTP/1."));
        if let Some(line) = String::from_utf8_lossy(&forwarded).lines().next() {
            assert!(line.split(' ').count() == 3 && line.ends_with(" HTTP/1.1"), "{line:?}");
            is_forwarded = true;
        }
    }
    is_forwarded
}

fn route(path: PathRule, options: Options) -> Route {
    Route {
        owner: "shop/web".to_owned(),
        host: None,
        path,
        backend: "web".to_owned(),
        protocol: Protocol::Http,
        options: Arc::new(options),
        canary: None,
        conditions: Conditions::default(),
        part: None,
    }
}

/// Sends one request through the proxy. Returns what the backend and the client have received.
fn exchange(routes: Vec<Route>, target: &[u8], host: &[u8], response: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let line = |text: &[u8]| text.iter().copied().filter(|byte| *byte != b'\n').collect::<Vec<u8>>();
    let (target, host) = (line(target), line(host));
    let request: [&[u8]; 5] = [b"GET ", &target, b" HTTP/1.1\r\nConnection: close\r\nHost: ", &host, b"\r\n\r\n"];
    let (proxy, listener) = &*PROXY;
    RUNTIME.block_on(async {
        // A new endpoint has no pooled connections and no failures.
        let backend = TcpListener::bind(backend_address()).await.expect("listen");
        let endpoints = vec![backend.local_addr().expect("read the address")];
        proxy.set_table(Table { routes, backends: [("web".to_owned(), endpoints)].into(), ..Table::default() });
        let (mut forwarded, mut received) = (Vec::new(), Vec::new());
        let mut client = TcpStream::connect(listener.address()).await.expect("connect");
        client.write_all(&request.concat()).await.expect("send the request");
        tokio::select! {
            () = serve(&backend, &mut forwarded, response) => {}
            // A reset ends the response too.
            _ = client.read_to_end(&mut received) => {}
        }
        (forwarded, received)
    })
}

/// One address does not have enough ports for the connections in `TIME_WAIT`.
fn backend_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    (Ipv4Addr::new(127, 1, NEXT.fetch_add(1, Ordering::Relaxed), 1), 0).into()
}

/// Records each request's head, sends the response and closes the connection. Never returns.
async fn serve(listener: &TcpListener, forwarded: &mut Vec<u8>, response: &[u8]) {
    loop {
        let (mut stream, _) = listener.accept().await.expect("accept");
        forwarded.clear();
        while !forwarded.ends_with(b"\r\n\r\n") && stream.read_buf(forwarded).await.is_ok_and(|count| count > 0) {}
        // The proxy closes the connection at the first invalid byte.
        drop(stream.write_all(response).await);
    }
}
