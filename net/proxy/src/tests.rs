//! The proxy on loopback, before backends that answer, linger, break off or are gone.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Request, Response, StatusCode, Version};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1 as client1, http2 as client2};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::RootCertStore;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::*;

mod admission;
mod bare;
mod inquiries;
mod proofs;
mod resource_limits;
mod tunnels;

const LOOPBACK: ([u8; 4], u16) = ([127, 0, 0, 1], 0);

fn believing(certificates: &[&str]) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    for pem in certificates {
        roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth()
}

/// Says what it was asked, and sends bodies back.
async fn echo(request: Request<Incoming>) -> Result<Response<body::Body>, Infallible> {
    let (head, body) = request.into_parts();
    let mut response = Response::new(body.map_err(body::BoxError::from).boxed_unsync());
    let seen = format!("{} {} {:?}", head.method, head.uri, head.version);
    response.headers_mut().insert("x-seen", HeaderValue::from_str(&seen).unwrap());
    for name in ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-host"] {
        if let Some(value) = head.headers.get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    Ok(response)
}

async fn backend(http2: bool) -> SocketAddr {
    let listener = TcpListener::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let stream = TokioIo::new(stream);
                match http2 {
                    true => http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service_fn(echo)).await,
                    false => http1::Builder::new().serve_connection(stream, service_fn(echo)).await,
                }
            });
        }
    });
    address
}

/// A backend that does with each connection what it is told.
async fn raw<F: Future<Output = ()> + Send + 'static>(
    mut act: impl FnMut(TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(act(stream));
        }
    });
    address
}

/// A backend that says what it was sent.
async fn reflecting() -> SocketAddr {
    raw(|mut stream| async move {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", request.len());
        stream.write_all(&[head.as_bytes(), &request].concat()).await.unwrap();
    })
    .await
}

/// Nobody listens there, and no other test is given the port.
const CLOSED: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

fn table(endpoints: &[SocketAddr], protocol: Protocol, options: Options) -> Table {
    let route = Route {
        owner: "shop/web".to_owned(),
        host: Some("shop.example".to_owned()),
        path: PathRule::Prefix("/".to_owned()),
        backend: "web".to_owned(),
        protocol,
        options: Arc::new(options),
        canary: None,
        conditions: Conditions::default(),
        part: None,
    };
    Table { routes: vec![route], backends: [("web".to_owned(), endpoints.to_vec())].into(), ..Table::default() }
}

async fn proxy(table: Table) -> (Proxy, Door) {
    let proxy = Proxy::new(&believing(&[])).unwrap();
    proxy.set(table);
    let door = proxy.open(LOOPBACK.into(), false).await.unwrap();
    (proxy, door)
}

/// What comes back when the connection is closed, for bytes as they stand here.
async fn exchange(door: &Door, request: &str) -> String {
    let mut stream = TcpStream::connect(door.address()).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await.unwrap();
    String::from_utf8(answer).unwrap()
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n")
}

#[tokio::test]
async fn a_port_that_is_closed_is_to_be_had_at_once() {
    let (proxy, door) = proxy(Table::default()).await;
    let address = door.address();
    door.close().await;
    assert_eq!(proxy.open_apart(address, true).await.unwrap().address(), address);
}

#[tokio::test]
async fn a_port_of_its_own_has_its_own_routes() {
    let table = table(&[backend(false).await], Protocol::Http, Options::default());
    let (proxy, shared) = proxy(table.clone()).await;
    let apart = proxy.open_apart(LOOPBACK.into(), false).await.unwrap();
    let found = async |door: &Door| exchange(door, &get("/")).await.starts_with("HTTP/1.1 200 OK");
    assert_eq!((found(&shared).await, found(&apart).await), (true, false));
    let mut own = table;
    own.routes[0].conditions.port = Some(apart.address().port());
    proxy.set(own);
    assert_eq!((found(&shared).await, found(&apart).await), (false, true));
}

#[tokio::test]
async fn a_request_reaches_its_backend_and_says_who_asked() {
    let (proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
    let answer = exchange(&door, &get("/a%62c?x=1")).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    for line in ["x-seen: GET /abc?x=1 HTTP/1.1", "x-forwarded-for: 127.0.0.1", "x-forwarded-proto: http"] {
        assert!(answer.contains(line), "{line} in {answer}");
    }
    let lost = exchange(&door, &get("/").replace("shop", "other")).await;
    assert!(lost.starts_with("HTTP/1.1 404") && !lost.contains("shop"), "{lost}");
    assert!(proxy.metrics().contains("ingress=\"web\",code=\"200\"} 1"));
    let answers = [("/.well-known/acme-challenge/a".to_owned(), "a.b".to_owned())].into();
    proxy.set(Table { answers, ..Table::default() });
    assert!(exchange(&door, &get("/.well-known/acme-challenge/a")).await.ends_with("\r\n\r\na.b"));
    drop(door);
}

#[tokio::test]
async fn requests_that_others_might_read_otherwise_are_refused() {
    let (_proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
    let many = format!("GET / HTTP/1.1\r\nHost: shop.example\r\n{}\r\n", "a: b\r\n".repeat(200));
    for (request, code) in [
        ("GET / HTTP/1.1\r\nHost: a\r\nHost: b\r\nConnection: close\r\n\r\n", "400"),
        ("GET / HTTP/1.1\r\nConnection: close\r\n\r\n", "400"),
        ("GET /../x HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n", "400"),
        // The length is not passed on: one end of the body is enough.
        (
            "POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 4\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            "200",
        ),
        (many.as_str(), "431"),
    ] {
        let answer = exchange(&door, request).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {code}")), "{answer}");
    }
}

#[tokio::test]
async fn dead_backends_are_passed_over_and_told_of() {
    let (alive, dead) = (backend(false).await, CLOSED);
    let (proxy, door) = proxy(table(&[dead, alive], Protocol::Http, Options::default())).await;
    for _ in 0..4 {
        assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 200"));
    }
    proxy.set(table(&[dead], Protocol::Http, Options::default()));
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 502"));
    proxy.set(table(&[], Protocol::Http, Options::default()));
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 503"));
    let silent = raw(|stream| async move {
        let _stream = stream;
        std::future::pending().await
    });
    let hurried = Options { read_timeout: 1, ..Options::default() };
    proxy.set(table(&[silent.await], Protocol::Http, hurried));
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 504"));
}

#[tokio::test]
async fn what_was_sent_is_not_sent_twice() {
    let seen = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = Arc::clone(&seen);
    let breaking = raw(move |mut stream| {
        let count = Arc::clone(&count);
        async move {
            let mut bytes = [0; 1024];
            if stream.read(&mut bytes).await.is_ok_and(|read| read > 0) {
                count.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            }
        }
    });
    let (_proxy, door) = proxy(table(&[breaking.await, CLOSED], Protocol::Http, Options::default())).await;
    let post = "POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi";
    assert!(exchange(&door, post).await.starts_with("HTTP/1.1 502"));
    assert_eq!(seen.load(std::sync::atomic::Ordering::Relaxed), 1);
}

#[tokio::test]
async fn an_answer_that_the_route_does_not_want_is_asked_for_again() {
    let failing = |times: usize| {
        let mut asked = 0;
        raw(move |mut stream| {
            asked += 1;
            let code = if asked > times { 200 } else { 500 };
            async move {
                let mut bytes = [0; 1024];
                assert!(stream.read(&mut bytes).await.unwrap() > 0);
                let answer = format!("HTTP/1.1 {code} Said\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        })
    };
    let retry = Some(Retry { codes: vec![500], attempts: 2, pause: 1 });
    let post = get("/").replace("GET", "POST");
    for (times, request, wanted) in [(2, get("/"), 200), (3, get("/"), 500), (1, post, 500)] {
        let options = Options { retry: retry.clone(), ..Options::default() };
        let (_proxy, door) = proxy(table(&[failing(times).await], Protocol::Http, options)).await;
        let answer = exchange(&door, &request).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{times}: {answer}");
    }
}

#[tokio::test]
async fn who_asks_too_often_has_to_wait() {
    let limits = vec![Limit { requests: 1, seconds: 3600, burst: 1, status: 429 }];
    let options = Options { limits, ..Options::default() };
    let (_proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, options)).await;
    for wanted in [200, 200, 429, 429] {
        let answer = exchange(&door, &get("/")).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {wanted}")), "{answer}");
    }
}

#[tokio::test]
async fn websockets_go_through() {
    let server = raw(|mut stream| async move {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(stream.read_u8().await.unwrap());
        }
        let answer = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        stream.write_all(answer.as_bytes()).await.unwrap();
        let mut bytes = [0; 4];
        stream.read_exact(&mut bytes).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
    });
    let (_proxy, door) = proxy(table(&[server.await], Protocol::Http, Options::default())).await;
    let upgrade = "GET /ws HTTP/1.1\r\nHost: shop.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\nping";
    let answer = exchange(&door, upgrade).await;
    assert!(answer.starts_with("HTTP/1.1 101") && answer.ends_with("\r\n\r\nping"), "{answer}");
}

#[tokio::test]
async fn a_client_with_http2_and_tls_talks_both_ways_with_a_backend_of_grpc() {
    let own = rcgen::generate_simple_self_signed(vec!["shop.example".to_owned()]).unwrap();
    let certificate = Certificate {
        hosts: vec!["shop.example".to_owned()],
        chain: own.cert.pem(),
        key: own.signing_key.serialize_pem(),
    };
    let mut config = believing(&[&certificate.chain]);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let table =
        Table { certificates: vec![certificate], ..table(&[backend(true).await], Protocol::H2c, Options::default()) };
    let (proxy, _plain) = proxy(table).await;
    let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
    let stream = TcpStream::connect(door.address()).await.unwrap();
    let name = ServerName::try_from("shop.example").unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
    let (mut sender, connection) = client2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let (pieces, body) = tokio::sync::mpsc::channel::<Frame<Bytes>>(1);
    let body = futures::stream::unfold(body, |mut body| async move {
        let piece = body.recv().await?;
        Some((Ok::<_, Infallible>(piece), body))
    });
    let request = Request::post("https://shop.example/Greeter/Talk").body(StreamBody::new(Box::pin(body))).unwrap();
    let mut response = sender.send_request(request).await.unwrap();
    assert_eq!((response.status(), response.version()), (StatusCode::OK, Version::HTTP_2));
    assert_eq!(response.headers()["x-seen"], "POST http://shop.example/Greeter/Talk HTTP/2.0");
    assert_eq!(response.headers()["x-forwarded-proto"], "https");
    for word in ["one", "two"] {
        // The answer to a piece comes before the next is sent: nothing is held on the way.
        pieces.send(Frame::data(Bytes::from(word))).await.unwrap();
        let frame = response.body_mut().frame().await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), word);
    }
    // How a call went stands after the body.
    let status = (header::HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"));
    pieces.send(Frame::trailers(header::HeaderMap::from_iter([status]))).await.unwrap();
    let end = response.body_mut().frame().await.unwrap().unwrap();
    assert_eq!(end.into_trailers().unwrap()["grpc-status"], "0");
    assert!(response.body_mut().frame().await.is_none());
}

#[tokio::test]
async fn a_client_that_begins_with_http2_needs_no_tls() {
    let (_proxy, door) = proxy(table(&[backend(true).await], Protocol::H2c, Options::default())).await;
    let stream = TokioIo::new(TcpStream::connect(door.address()).await.unwrap());
    let (mut sender, connection) = client2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post("http://shop.example/Greeter/Hello").body(Full::new(Bytes::from("hello"))).unwrap();
    let response = sender.send_request(request).await.unwrap();
    assert_eq!((response.status(), response.version()), (StatusCode::OK, Version::HTTP_2));
    assert_eq!(response.headers()["x-forwarded-proto"], "http");
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "hello");
}

#[tokio::test]
async fn large_bodies_flow_and_too_large_ones_do_not() {
    let address = backend(false).await;
    let (proxy, door) = proxy(table(&[address], Protocol::Http, Options::default())).await;
    let send = async |size: usize| {
        let stream = TokioIo::new(TcpStream::connect(door.address()).await.unwrap());
        let (mut sender, connection) = client1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let body = Full::new(Bytes::from(vec![7; size]));
        let request = Request::put("/").header(header::HOST, "shop.example").body(body).unwrap();
        let response = sender.send_request(request).await.unwrap();
        let status = response.status();
        (status, response.into_body().collect().await.unwrap().to_bytes().len())
    };
    assert_eq!(send(20 << 20).await, (StatusCode::OK, 20 << 20));
    proxy.set(table(&[address], Protocol::Http, Options { max_body: Some(10), ..Options::default() }));
    assert_eq!(send(10).await, (StatusCode::OK, 10));
    assert_eq!(send(11).await.0, StatusCode::PAYLOAD_TOO_LARGE);
    // As most clients do, this one reads when it has sent all.
    let large =
        format!("PUT / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: {}\r\n\r\n", 20 << 20) + &"a".repeat(20 << 20);
    assert!(exchange(&door, &large).await.starts_with("HTTP/1.1 413 "));
}

#[tokio::test]
async fn a_question_may_have_a_body_of_any_length() {
    let (_proxy, door) = proxy(table(&[backend(false).await], Protocol::Http, Options::default())).await;
    let request = get("/").replace("\r\n\r\n", "\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n");
    let answer = exchange(&door, &request).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.contains("hello"), "{answer}");
}

#[tokio::test]
async fn a_closed_door_lets_requests_end_and_nobody_in() {
    let (arrived, mut arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
    let slow = raw(move |stream| {
        let arrived = arrived.clone();
        async move { arrived.send(stream).await.unwrap_or_default() }
    });
    let (_proxy, door) = proxy(table(&[slow.await], Protocol::Http, Options::default())).await;
    let address = door.address();
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(get("/").as_bytes()).await.unwrap();
    let mut backend = arrivals.recv().await.unwrap();
    drop(door);
    let closed = async {
        while TcpStream::connect(address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), closed).await.unwrap();
    backend.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("ok"), "{answer}");
}

/// A backend whose connections are handed over, and the proxy before it.
async fn handed_over() -> (Proxy, Door, tokio::sync::mpsc::Receiver<TcpStream>) {
    let (arrived, arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
    let address = raw(move |stream| {
        let arrived = arrived.clone();
        async move { arrived.send(stream).await.unwrap_or_default() }
    });
    let (proxy, door) = proxy(table(&[address.await], Protocol::Http, Options::default())).await;
    (proxy, door, arrivals)
}

#[tokio::test]
async fn a_client_that_has_nothing_more_to_say_is_answered() {
    let (_proxy, door, mut arrivals) = handed_over().await;
    let mut client = TcpStream::connect(door.address()).await.unwrap();
    client.write_all(b"GET / HTTP/1.0\r\nHost: shop.example\r\n\r\n").await.unwrap();
    client.shutdown().await.unwrap();
    let mut backend = arrivals.recv().await.unwrap();
    assert!(backend.read(&mut [0; 1024]).await.unwrap() > 0);
    let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    backend.write_all(chunked).await.unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.0 200") && answer.ends_with("\r\n\r\nok"), "{answer}");
    assert!(!answer.to_ascii_lowercase().contains("chunked"), "HTTP/1.0 has no chunks: {answer}");
}

#[tokio::test]
async fn what_a_client_that_has_gone_asked_for_is_given_up() {
    let (_proxy, door, mut arrivals) = handed_over().await;
    let mut client = TcpStream::connect(door.address()).await.unwrap();
    client.write_all(get("/").as_bytes()).await.unwrap();
    client.shutdown().await.unwrap();
    let mut backend = arrivals.recv().await.unwrap();
    // Closed with a reset.
    socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
    drop(client);
    let mut request = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(10), backend.read_to_end(&mut request)).await;
    assert!(ended.is_ok(), "the backend's connection is closed");
}
