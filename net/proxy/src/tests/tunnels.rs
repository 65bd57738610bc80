//! Connections that the proxy does not answer itself, and copies of requests.

use super::*;

fn certificate(host: &str) -> Certificate {
    let own = rcgen::generate_simple_self_signed(vec![host.to_owned()]).unwrap();
    Certificate { hosts: vec![host.to_owned()], chain: own.cert.pem(), key: own.signing_key.serialize_pem() }
}

/// A proxy that hands connections for `shop.example` on, and has a certificate of its own.
async fn before(address: SocketAddr, ends_tls: bool, own: Certificate) -> (Proxy, Door) {
    let tunnel = Tunnel {
        port: None,
        addresses: None,
        host: Some("shop.example".to_owned()),
        namespaces: Vec::new(),
        ends_tls,
        bare: None,
        backends: vec![("db".to_owned(), 1)],
        gate: None,
    };
    let backends = [("db".to_owned(), vec![address])].into();
    let proxy = Proxy::new(&believing(&[])).unwrap();
    // Of another host, and not for the path that is asked for.
    let mut routes = table(&[], Protocol::Http, Options::default()).routes;
    routes[0].host = Some("other.example".to_owned());
    routes[0].path = PathRule::Exact("/only".to_owned());
    proxy.set(Table { routes, tunnels: vec![tunnel], backends, certificates: vec![own], ..Table::default() });
    let door = proxy.open(LOOPBACK.into(), true).await.unwrap();
    (proxy, door)
}

/// Asks by TLS, of a client that speaks `protocol` and believes one certificate.
async fn ask(door: &Door, host: &'static str, believed: &str, protocol: &str) -> String {
    let mut config = believing(&[believed]);
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    let stream = TcpStream::connect(door.address()).await.unwrap();
    let name = ServerName::try_from(host).unwrap();
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
    stream.write_all(get("/").as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn a_backend_may_have_the_certificate_itself() {
    let (theirs, own) = (certificate("shop.example"), certificate("other.example"));
    let chains = [theirs.chain.clone(), own.chain.clone()];
    let web = table(&[backend(false).await], Protocol::Http, Options::default());
    let (inner, _plain) = proxy(Table { certificates: vec![theirs], ..web }).await;
    let server = inner.open(LOOPBACK.into(), true).await.unwrap();
    let (_outer, door) = before(server.address(), false, own).await;
    let answer = ask(&door, "shop.example", &chains[0], "http/1.1").await;
    assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("x-seen: GET / "), "{answer}");
    let answer = ask(&door, "other.example", &chains[1], "http/1.1").await;
    assert!(answer.starts_with("HTTP/1.1 404"), "other hosts are the proxy's: {answer}");
}

#[tokio::test]
async fn where_the_proxy_has_nothing_to_answer_strangers_are_refused() {
    let own = certificate("other.example");
    let (proxy, door) = before(CLOSED, true, own.clone()).await;
    let connect = async || {
        let stream = TcpStream::connect(door.address()).await.unwrap();
        let connector = TlsConnector::from(Arc::new(believing(&[&own.chain])));
        connector.connect(ServerName::try_from("other.example").unwrap(), stream).await.is_ok()
    };
    assert!(connect().await, "a route has the host");
    let tunnel = Tunnel {
        port: None,
        addresses: None,
        host: Some("shop.example".to_owned()),
        namespaces: Vec::new(),
        ends_tls: true,
        bare: None,
        backends: Vec::new(),
        gate: None,
    };
    for routes in [Vec::new(), table(&[], Protocol::Http, Options::default()).routes] {
        let (tunnels, certificates) = (vec![tunnel.clone()], vec![own.clone()]);
        proxy.set(Table { routes, tunnels, certificates, ..Table::default() });
        assert!(!connect().await, "what there is has other hosts");
    }
}

#[tokio::test]
async fn a_backend_may_get_what_is_in_the_tls() {
    let own = certificate("shop.example");
    let chain = own.chain.clone();
    let (_proxy, door) = before(backend(false).await, true, own).await;
    let answer = ask(&door, "shop.example", &chain, "mqtt").await;
    assert!(answer.contains("x-seen: GET / ") && !answer.contains("x-forwarded-for"), "{answer}");
}

#[tokio::test]
async fn a_copy_of_a_request_has_its_body() {
    let (arrived, mut arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
    let copied = raw(move |stream| {
        let arrived = arrived.clone();
        async move { arrived.send(stream).await.unwrap_or_default() }
    });
    let mirror = Mirror { backend: "copy".to_owned(), protocol: Protocol::Http, part: 1, total: 1 };
    let options = Options { mirrors: vec![mirror], ..Options::default() };
    let mut table = table(&[backend(false).await], Protocol::Http, options);
    table.backends.insert("copy".to_owned(), vec![copied.await]);
    let (_proxy, door) = proxy(table).await;
    let post = "POST /a HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi";
    assert!(exchange(&door, post).await.starts_with("HTTP/1.1 200"));
    let (mut copy, mut seen) = (arrivals.recv().await.unwrap(), Vec::new());
    while !seen.ends_with(b"\r\n\r\nhi") {
        seen.push(copy.read_u8().await.unwrap());
    }
    assert!(seen.starts_with(b"POST /a HTTP/1.1\r\n"));
}

#[tokio::test]
async fn an_answer_may_have_to_begin_within_a_time() {
    let silent = raw(|stream| async move {
        let _stream = stream;
        std::future::pending().await
    });
    let (_proxy, door) =
        proxy(table(&[silent.await], Protocol::Http, Options { within: Some(20), ..Options::default() })).await;
    assert!(exchange(&door, &get("/")).await.starts_with("HTTP/1.1 504"));
}
