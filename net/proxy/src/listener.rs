//! Accepts client connections, and ends a listener in one of two ways. *Closing* gives HTTP requests in flight a short
//! time to finish. *Draining* fails no request and has no deadline: it hands a socket over to another process.

use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::serve::{self, ProxyState, Tls};

/// Delay after `accept` fails.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// An open port. Dropping it stops accepting connections; requests in flight are completed.
pub struct ProxyListener {
    address: SocketAddr,
    open: DropGuard,
    draining: CancellationToken,
    accepting: JoinHandle<()>,
}

/// The signals that end a listener.
#[derive(Clone)]
pub(crate) struct StopSignals {
    pub(crate) closed: CancellationToken,
    /// Also cancelled when the listener is closed.
    pub(crate) draining: CancellationToken,
}

impl StopSignals {
    /// The same signals with their own locks, so that connections on different threads share none.
    pub(crate) fn for_connection(&self) -> Self {
        Self { closed: self.closed.child_token(), draining: self.draining.child_token() }
    }
}

impl ProxyListener {
    /// Runs the future that `serve` returns, which must end when the listener is draining.
    pub(crate) fn spawn<F>(address: SocketAddr, serve: impl FnOnce(StopSignals) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let closed = CancellationToken::new();
        let draining = closed.child_token();
        let accepting = tokio::spawn(serve(StopSignals { closed: closed.clone(), draining: draining.clone() }));
        Self { address, open: closed.drop_guard(), draining, accepting }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the listener and waits until this process has released the socket.
    pub async fn close(self) {
        drop(self.open);
        self.accepting.await.ok();
    }
}

pub(crate) async fn drain(shared: &ProxyState, mut listeners: Vec<ProxyListener>) {
    for listener in &listeners {
        listener.draining.cancel();
    }
    for listener in &mut listeners {
        (&mut listener.accepting).await.ok();
    }
    shared.stopped_listeners.close();
    shared.stopped_listeners.wait().await;
}

/// The settings of a TCP listener.
pub(crate) struct ListenerConfig {
    /// The port that routes must specify to be served by this listener.
    pub(crate) port: Option<u16>,
    pub(crate) tls: Option<Tls>,
    /// Whether other processes hold the socket too. Shutting it down would end it for all of them.
    pub(crate) is_shared: bool,
}

pub(crate) async fn accept(socket: TcpListener, config: ListenerConfig, shared: Arc<ProxyState>, stop: StopSignals) {
    let connections = TaskTracker::new();
    while let Some(accepted) = stop.draining.run_until_cancelled(socket.accept()).await {
        match accepted {
            Ok((stream, peer)) => serve::spawn(stream, peer, &config, &shared, &stop, connections.token()),
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
    if !config.is_shared {
        // A child process that is being spawned holds a copy of the socket and would keep the port bound.
        socket2::SockRef::from(&socket).shutdown(Shutdown::Read).ok();
    }
    connections.close();
    shared.stopped_listeners.spawn(async move { connections.wait().await });
}

/// Tests of a handover: two proxies serve one socket, and the old one is drained.
#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures::FutureExt as _;
    use tokio::sync::mpsc;

    use crate::tests::*;

    fn socket() -> std::net::TcpListener {
        std::net::TcpListener::bind(SocketAddr::from(LOOPBACK)).unwrap()
    }

    /// A proxy that names itself in the response header `x-proxy`.
    fn serving(socket: &std::net::TcpListener, name: &str, backend: SocketAddr) -> (Proxy, ProxyListener) {
        let mut options = Options::default();
        options.response_headers.set.push(("x-proxy".to_owned(), name.to_owned()));
        let proxy = Proxy::new(&client_config(&[])).unwrap();
        proxy.set_table(table(&[backend], Protocol::Http, options));
        let listener = proxy.serve(socket.try_clone().unwrap(), false, false).unwrap();
        (proxy, listener)
    }

    /// Starts the drain, and checks that it does not end at once.
    async fn start(mut drain: Pin<&mut impl Future<Output = ()>>) {
        for _ in 0..20 {
            assert!(drain.as_mut().now_or_never().is_none(), "a connection is still open");
            tokio::task::yield_now().await;
        }
    }

    async fn http1_client(stream: TcpStream) -> client1::SendRequest<body::Body> {
        let (sender, connection) = client1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        sender
    }

    async fn send(client: &mut client1::SendRequest<body::Body>) -> http::HeaderMap {
        client.ready().await.unwrap();
        let request = Request::post("/").header(header::HOST, "shop.example").body(body::text("hi")).unwrap();
        let (head, body) = client.send_request(request).await.unwrap().into_parts();
        assert_eq!((head.status, body.collect().await.unwrap().to_bytes()), (StatusCode::OK, Bytes::from("hi")));
        head.headers
    }

    #[tokio::test]
    async fn steady_clients_see_no_failure_during_handovers() {
        let (socket, backend) = (socket(), backend(false).await);
        let (address, done) = (socket.local_addr().unwrap(), Arc::new(AtomicBool::new(false)));
        let (served, mut names) = mpsc::unbounded_channel();
        let client = |keeps_alive: bool| {
            let (served, done) = (served.clone(), Arc::clone(&done));
            tokio::spawn(async move {
                while !done.load(Ordering::Relaxed) {
                    let mut client = http1_client(TcpStream::connect(address).await.unwrap()).await;
                    while !done.load(Ordering::Relaxed) {
                        let headers = send(&mut client).await;
                        served.send(headers["x-proxy"].clone()).unwrap();
                        if !keeps_alive || headers.contains_key(header::CONNECTION) {
                            break;
                        }
                    }
                }
            })
        };
        let clients = [true, true, true, false, false, false].map(client);
        let mut old = serving(&socket, "0", backend);
        for name in ["1", "2", "3"] {
            let new = serving(&socket, name, backend);
            old.0.drain(vec![old.1]).await;
            old = new;
            for _ in 0..20 {
                while names.recv().await.unwrap() != name {}
            }
        }
        done.store(true, Ordering::Relaxed);
        futures::future::try_join_all(clients).await.unwrap();
    }

    #[tokio::test]
    async fn closing_leaves_the_socket_to_other_proxies() {
        let (socket, backend) = (socket(), backend(false).await);
        let ((_old, closed), (_new, listener)) = (serving(&socket, "old", backend), serving(&socket, "new", backend));
        closed.close().await;
        assert!(exchange(&listener, &get("/")).await.contains("x-proxy: new"));
    }

    #[tokio::test]
    async fn idle_and_silent_connections_get_one_more_response() {
        let (socket, backend) = (socket(), backend(false).await);
        let (old, listener) = serving(&socket, "old", backend);
        let connect = || TcpStream::connect(socket.local_addr().unwrap());
        let (silent, silent_http2) = (connect().await.unwrap(), connect().await.unwrap());
        // Connections are accepted in order, so the silent ones are accepted before this response.
        let mut idle = http1_client(connect().await.unwrap()).await;
        assert!(!send(&mut idle).await.contains_key(header::CONNECTION));
        let _new = serving(&socket, "new", backend);
        let mut drain = pin!(old.drain(vec![listener]));
        start(drain.as_mut()).await;
        let (mut http2, connection) =
            client2::handshake(TokioExecutor::new(), TokioIo::new(silent_http2)).await.unwrap();
        let connection = tokio::spawn(connection);
        for mut client in [idle, http1_client(silent).await] {
            let headers = send(&mut client).await;
            assert!(headers["x-proxy"] == "old" && headers[header::CONNECTION] == "close", "{headers:?}");
        }
        let request = Request::get("http://shop.example/").body(body::empty()).unwrap();
        assert_eq!(http2.send_request(request).await.unwrap().headers()["x-proxy"], "old");
        connection.await.unwrap().expect("GOAWAY is graceful");
        drain.await;
    }

    #[tokio::test]
    async fn a_tls_handshake_and_a_tcp_tunnel_continue() {
        let own = rcgen::generate_simple_self_signed(vec!["shop.example".to_owned()]).unwrap();
        let certificate =
            Certificate { hosts: Vec::new(), chain: own.cert.pem(), key: own.signing_key.serialize_pem() };
        let connector = TlsConnector::from(Arc::new(client_config(&[&certificate.chain])));
        let proxy = Proxy::new(&client_config(&[])).unwrap();
        let (https, tcp) = (proxy.serve(socket(), true, false).unwrap(), proxy.serve(socket(), false, true).unwrap());
        let (port, backends) = (Some(tcp.address().port()), vec![("web".to_owned(), 1)]);
        proxy.set_table(Table {
            certificates: vec![certificate],
            tunnels: vec![Tunnel { port, bare: Some(L4Protocol::Tcp), backends, ..Tunnel::default() }],
            ..table(&[backend(false).await], Protocol::Http, Options::default())
        });
        let name = ServerName::try_from("shop.example").unwrap();
        let silent = TcpStream::connect(https.address()).await.unwrap();
        connector.connect(name.clone(), TcpStream::connect(https.address()).await.unwrap()).await.unwrap();
        let mut tunnel = http1_client(TcpStream::connect(tcp.address()).await.unwrap()).await;
        send(&mut tunnel).await;
        let mut drain = pin!(proxy.drain(vec![https, tcp]));
        start(drain.as_mut()).await;
        let (mut stream, mut response) = (connector.connect(name, silent).await.unwrap(), String::new());
        stream.write_all(get("/").as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        drop(stream);
        start(drain.as_mut()).await;
        send(&mut tunnel).await;
        drop(tunnel);
        drain.await;
    }

    #[tokio::test]
    async fn downloads_and_websockets_have_no_deadline() {
        let upgrade = "GET / HTTP/1.1\r\nHost: shop.example\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        for (request, response) in [
            (get("/").as_str(), "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n"),
            (upgrade, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n"),
        ] {
            let (proxy, listener, mut arrivals) = handed_over().await;
            let mut client = TcpStream::connect(listener.address()).await.unwrap();
            client.write_all(request.as_bytes()).await.unwrap();
            let mut backend = arrivals.recv().await.unwrap();
            read_head(&mut backend).await;
            backend.write_all(response.as_bytes()).await.unwrap();
            read_head(&mut client).await;
            let mut drain = pin!(proxy.drain(vec![listener]));
            tokio::time::pause();
            assert!(tokio::time::timeout(Duration::from_secs(1800), drain.as_mut()).await.is_err());
            tokio::time::resume();
            backend.write_all(b"rest").await.unwrap();
            drop(backend);
            let mut rest = String::new();
            client.read_to_string(&mut rest).await.unwrap();
            assert_eq!(rest, "rest");
            drop(client);
            drain.await;
        }
    }

    #[tokio::test]
    async fn an_http2_download_continues_after_goaway() {
        let (proxy, listener, mut arrivals) = handed_over().await;
        let stream = TokioIo::new(TcpStream::connect(listener.address()).await.unwrap());
        let (mut client, connection) = client2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        let response = client.send_request(Request::get("http://shop.example/").body(body::empty()).unwrap());
        let mut backend = arrivals.recv().await.unwrap();
        read_head(&mut backend).await;
        backend.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n").await.unwrap();
        let response = response.await.unwrap();
        let mut drain = pin!(proxy.drain(vec![listener]));
        // Small steps let the client acknowledge the pings.
        for _ in 0..30 {
            start(drain.as_mut()).await;
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(10)).await;
            tokio::time::resume();
        }
        backend.write_all(b"rest").await.unwrap();
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "rest");
        drain.await;
    }

    #[tokio::test]
    async fn a_udp_socket_is_handed_over() {
        let server = tokio::net::UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let socket = std::net::UdpSocket::bind(SocketAddr::from(LOOPBACK)).unwrap();
        let (port, backends) = (Some(socket.local_addr().unwrap().port()), vec![("web".to_owned(), 1)]);
        let [(old, drained), (_new, listener)] = [(); 2].map(|()| {
            let proxy = Proxy::new(&client_config(&[])).unwrap();
            let tunnel = Tunnel { port, bare: Some(L4Protocol::Udp), backends: backends.clone(), ..Tunnel::default() };
            let table = table(&[server.local_addr().unwrap()], Protocol::Http, Options::default());
            proxy.set_table(Table { tunnels: vec![tunnel], ..table });
            let listener = proxy.serve_datagrams(socket.try_clone().unwrap(), None).unwrap();
            (proxy, listener)
        });
        old.drain(vec![drained]).await;
        server.send_to(b"ping", listener.address()).await.unwrap();
        assert_eq!(server.recv(&mut [0; 8]).await.unwrap(), 4);
    }
}
