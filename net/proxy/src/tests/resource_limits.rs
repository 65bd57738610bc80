//! Requests and clients that would use unbounded memory: huge template expansions, and responses that are never read.

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::*;
use crate::backlog::Backlog;

/// Only reached when a test fails.
const TIMEOUT: Duration = Duration::from_secs(30);
const NO_DEADLINE: Duration = Duration::from_secs(3600);
const FILE_SIZE: usize = 256 << 10;

type Client = client2::SendRequest<body::Body>;

#[tokio::test]
async fn an_oversized_expansion_is_answered_with_414() {
    let rewrite = Options { rewrite: Some(format!("/{}", "$1".repeat(130_000))), ..Options::default() };
    let elsewhere = Elsewhere { status: 302, scheme: None, host: None, port: None };
    let rewritten_redirect = Options { elsewhere: Some(elsewhere), ..rewrite.clone() };
    let redirect = Redirect { status: 302, to: "$request_uri".repeat(16) };
    let redirect = Options { redirect: Some(redirect), ..Options::default() };
    for options in [rewrite, rewritten_redirect, redirect] {
        let (_proxy, door) = proxy(table(&[CLOSED], Protocol::Http, options)).await;
        let response = exchange(&door, &get(&format!("/{}", "a".repeat(8000)))).await;
        assert!(response.starts_with("HTTP/1.1 414"), "{response:.100}");
    }
}

#[tokio::test]
async fn oversized_headers_of_a_route_are_rejected() {
    let edits = crate::table::Edits {
        set: vec![("x-large".to_owned(), "x".repeat(250_000))],
        add: Vec::new(),
        remove: Vec::new(),
    };
    let request = Options { request_headers: edits, ..Options::default() };
    let response = Options { response_headers: request.request_headers.clone(), ..Options::default() };
    let backend = raw(|mut stream| async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
    })
    .await;
    for (options, status) in [(request, "HTTP/1.1 431"), (response, "HTTP/1.1 502")] {
        let (_proxy, door) = proxy(table(&[backend], Protocol::Http, options)).await;
        let response = exchange(&door, &get("/")).await;
        assert!(response.starts_with(status) && response.contains("too large"), "{response:.100}");
    }
}

/// Starts a proxy in front of a backend with three paths: `/endless`, `/file`, and `/idle`, which sends one chunk and then nothing.
/// The receiver gets a message whenever the proxy closes a backend connection of `/endless` or `/idle`.
async fn proxy_with(backlog: Backlog) -> (Proxy, Door, mpsc::UnboundedReceiver<&'static str>) {
    let (closed, receiver) = mpsc::unbounded_channel();
    let backend = raw(move |mut stream| {
        let closed = closed.clone();
        async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").await.unwrap();
            let file = vec![b'x'; FILE_SIZE];
            if request.starts_with(b"GET /endless") {
                while stream.write_all(&file).await.is_ok() {}
                closed.send("/endless").ok();
            } else if request.starts_with(b"GET /idle") {
                stream.write_all(b"x").await.unwrap();
                stream.read_u8().await.ok();
                closed.send("/idle").ok();
            } else {
                stream.write_all(&file).await.unwrap();
            }
        }
    });
    let mut proxy = Proxy::new(&believing(&[])).unwrap();
    Arc::get_mut(&mut proxy.shared).unwrap().backlog = Arc::new(backlog);
    proxy.set(table(&[backend.await], Protocol::Http, Options::default()));
    let door = proxy.open(LOOPBACK.into(), false).await.unwrap();
    (proxy, door, receiver)
}

/// Opens an HTTP/2 connection on which an unread stream does not block the other streams.
async fn connect(door: &Door) -> Client {
    let stream = TokioIo::new(TcpStream::connect(door.address()).await.unwrap());
    let mut builder = client2::Builder::new(TokioExecutor::new());
    builder.initial_stream_window_size(16 << 10).initial_connection_window_size(1 << 30);
    let (client, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    client
}

async fn request(client: &Client, path: &str) -> hyper::Result<Incoming> {
    let request = Request::get(format!("http://shop.example{path}")).body(body::empty()).unwrap();
    Ok(client.clone().send_request(request).await?.into_body())
}

async fn download_size(body: Incoming) -> usize {
    body.collect().await.unwrap().to_bytes().len()
}

#[tokio::test]
async fn unread_responses_of_all_connections_share_one_limit() {
    // Each connection stays below the limit by itself. The limit has room for at most 14 unread responses.
    let (_proxy, door, mut closed) = proxy_with(Backlog::new(2 << 20, NO_DEADLINE)).await;
    let reader = connect(&door).await;
    let mut idle = request(&reader, "/idle").await.unwrap();
    idle.frame().await.unwrap().unwrap();
    let mut unread = Vec::new();
    for _ in 0..20 {
        let client = connect(&door).await;
        unread.push((request(&client, "/endless").await, request(&client, "/endless").await, client));
    }
    for _ in 0..40 - 14 {
        assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
    }
    assert_eq!(download_size(request(&reader, "/file").await.unwrap()).await, FILE_SIZE);
}

#[tokio::test]
async fn the_deadline_aborts_only_the_unread_stream() {
    let (_proxy, door, mut closed) = proxy_with(Backlog::new(usize::MAX, Duration::from_secs(1))).await;
    let client = connect(&door).await;
    let mut idle = request(&client, "/idle").await.unwrap();
    idle.frame().await.unwrap().unwrap();
    let unread = request(&client, "/endless").await.unwrap();
    assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
    assert!(unread.collect().await.is_err(), "a truncated response must not look complete");
    assert_eq!(download_size(request(&client, "/file").await.unwrap()).await, FILE_SIZE);
    assert!(closed.try_recv().is_err(), "the idle stream is still open");
}

#[tokio::test]
async fn the_deadline_also_applies_to_http1() {
    let (_proxy, door, mut closed) = proxy_with(Backlog::new(usize::MAX, Duration::from_millis(200))).await;
    let mut client = TcpStream::connect(door.address()).await.unwrap();
    client.write_all(get("/endless").as_bytes()).await.unwrap();
    assert_eq!(timeout(TIMEOUT, closed.recv()).await.unwrap(), Some("/endless"));
}

#[tokio::test]
async fn a_browser_can_open_100_streams_before_it_reads_them() {
    let (_proxy, door, _closed) = proxy_with(Backlog::default()).await;
    let client = connect(&door).await;
    let bodies = futures::future::try_join_all((0..100).map(|_| request(&client, "/file"))).await.unwrap();
    for body in bodies {
        assert_eq!(download_size(body).await, FILE_SIZE);
    }
}
