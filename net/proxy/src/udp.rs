//! The UDP proxy. Each client gets its own socket to an endpoint, which is closed after an idle timeout, or when the
//! endpoint leaves the table.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::budget::{Reservation, cost};
use super::endpoint::Endpoint;
use super::l4_routes::{admits, choose};
use super::match_conditions::ListenAddress;
use super::serve::ProxyState;
use super::table::L4Protocol;

/// The same as conntrack's timeout for Service flows with replies.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// For clients that sent only one datagram: DNS clients use a new port for every query.
const SINGLE_DATAGRAM_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_DATAGRAM_BYTES: usize = 64 << 10;

struct UdpSession {
    /// Connected to the endpoint.
    socket: UdpSocket,
    /// Whether the client has sent another datagram since the last check.
    is_active: AtomicBool,
    endpoint: Arc<Endpoint>,
    reservation: Reservation,
}

type UdpSessions = Arc<Mutex<BTreeMap<SocketAddr, Arc<UdpSession>>>>;

/// The port and address that clients send to.
type Destination = (u16, ListenAddress);

/// Proxies the datagrams received on a port until `stop` is cancelled.
pub(crate) async fn serve(
    socket: UdpSocket,
    destination: Destination,
    shared: Arc<ProxyState>,
    stop: CancellationToken,
) {
    let (socket, clients, mut responses) = (Arc::new(socket), UdpSessions::default(), JoinSet::new());
    let mut bytes = vec![0_u8; MAX_DATAGRAM_BYTES];
    loop {
        let received = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = responses.join_next() => continue,
            received = socket.recv_from(&mut bytes) => received,
        };
        // Errors refer to datagrams sent earlier.
        let Ok((length, from)) = received else { continue };
        let known = clients.lock().get(&from).cloned();
        let client = match known {
            Some(client) => {
                client.is_active.store(true, Ordering::Relaxed);
                client
            }
            None => match open_session(destination, from, &shared) {
                Ok(client) => {
                    let client = Arc::new(client);
                    clients.lock().insert(from, Arc::clone(&client));
                    let (socket, clients) = (Arc::clone(&socket), Arc::clone(&clients));
                    let responded = Arc::clone(&client);
                    responses.spawn(async move {
                        tokio::select! {
                            () = relay_replies(&socket, from, &responded) => {}
                            () = responded.endpoint.removed.cancelled() => {}
                            () = responded.reservation.evicted.cancelled() => {}
                        }
                        clients.lock().remove(&from);
                    });
                    client
                }
                Err(error) => {
                    tracing::debug!(%from, %error, "dropping UDP datagram: cannot connect to a backend");
                    continue;
                }
            },
        };
        // Lost datagrams are not reported.
        client.socket.send(&bytes[..length]).await.ok();
    }
    // These tasks hold the socket too.
    responses.shutdown().await;
}

/// Connects a new socket for a client to an endpoint of the port's backend.
fn open_session((port, spot): Destination, from: SocketAddr, shared: &ProxyState) -> io::Result<UdpSession> {
    let live = shared.live.load();
    let tunnel = live.tunnels.bare(L4Protocol::Udp, Some(port), spot).filter(|tunnel| admits(tunnel, from));
    let tunnel = tunnel.ok_or(io::ErrorKind::HostUnreachable)?;
    let backend = choose(&tunnel, rand::random()).and_then(|name| live.backends.get(name));
    let endpoint = backend.and_then(|backend| backend.endpoints.candidates(None, shared.now()).into_iter().next());
    let endpoint = endpoint.ok_or(io::ErrorKind::HostUnreachable)?;
    let reservation =
        shared.budget.reserve(tunnel.namespace(), from.ip(), cost::UDP_SESSION).map_err(io::Error::other)?;
    // `connect` assigns the local port, so the socket needs no `bind`.
    let socket = Socket::new(Domain::for_address(endpoint.address), Type::DGRAM.nonblocking(), None)?;
    socket.connect(&endpoint.address.into())?;
    let socket = UdpSocket::from_std(socket.into())?;
    Ok(UdpSession { socket, is_active: AtomicBool::default(), endpoint, reservation })
}

/// Relays replies to the client until the session is idle.
async fn relay_replies(socket: &UdpSocket, to: SocketAddr, client: &UdpSession) {
    let mut idle_timeout = SINGLE_DATAGRAM_TIMEOUT;
    loop {
        let found = timeout(idle_timeout, client.socket.readable()).await;
        let speaks = client.is_active.swap(false, Ordering::Relaxed);
        if speaks {
            idle_timeout = IDLE_TIMEOUT;
        }
        match found {
            Ok(Ok(())) => {}
            Err(_) if speaks => continue,
            Ok(Err(_)) | Err(_) => return,
        }
        // Allocate only once data is ready: thousands of sessions may be waiting.
        let mut bytes = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        match client.socket.try_recv_buf(&mut bytes) {
            Ok(_) => drop(socket.send_to(&bytes, to).await),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // The endpoint is not listening; the next datagram selects another.
            Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::*;

    use tokio::net::UdpSocket;

    fn tunnel(kind: L4Protocol, port: u16) -> Tunnel {
        Tunnel {
            port: Some(port),
            addresses: None,
            host: None,
            namespaces: vec!["shop".to_owned()],
            ends_tls: false,
            bare: Some(kind),
            backends: vec![("db".to_owned(), 1)],
            gate: None,
        }
    }

    #[tokio::test]
    async fn forwards_tcp_unchanged() {
        let greeting = raw(|mut stream| async move {
            stream.write_all(b"hello, ").await.unwrap();
            let mut name = [0; 4];
            stream.read_exact(&mut name).await.unwrap();
            stream.write_all(&name).await.unwrap();
        });
        let (proxy, _listener) = proxy(Table::default()).await;
        let listener = proxy.open_dedicated(LOOPBACK.into(), false).await.unwrap();
        let tunnels = vec![tunnel(L4Protocol::Tcp, listener.address().port())];
        let backends = [("db".to_owned(), vec![greeting.await])].into();
        proxy.set_table(Table { tunnels, backends, ..Table::default() });
        // The server speaks first, as databases do.
        let mut stream = TcpStream::connect(listener.address()).await.unwrap();
        let mut answer = [0; 7];
        stream.read_exact(&mut answer).await.unwrap();
        stream.write_all(b"anna").await.unwrap();
        let mut name = String::new();
        stream.read_to_string(&mut name).await.unwrap();
        assert_eq!((&answer[..], name.as_str()), (&b"hello, "[..], "anna"));
    }

    #[tokio::test]
    async fn returns_udp_replies_to_sender() {
        let server = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let address = server.local_addr().unwrap();
        tokio::spawn(async move {
            let mut bytes = [0; 64];
            while let Ok((length, from)) = server.recv_from(&mut bytes).await {
                bytes[..length].reverse();
                server.send_to(&bytes[..length], from).await.unwrap();
            }
        });
        let (proxy, _listener) = proxy(Table::default()).await;
        let listener = proxy.open_datagrams(LOOPBACK.into(), None).await.unwrap();
        let tunnels = vec![tunnel(L4Protocol::Udp, listener.address().port())];
        proxy.set_table(Table { tunnels, backends: [("db".to_owned(), vec![address])].into(), ..Table::default() });
        let ask = async |text: &str| {
            let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
            client.connect(listener.address()).await.unwrap();
            let mut bytes = [0; 64];
            client.send(text.as_bytes()).await.unwrap();
            let length = client.recv(&mut bytes).await.unwrap();
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        assert_eq!((ask("anna").await, ask("bert").await), ("anna".to_owned(), "treb".to_owned()));
        let address = listener.address();
        listener.close().await;
        assert!(proxy.open_datagrams(address, None).await.is_ok(), "the port is to be had at once");
    }

    #[tokio::test]
    async fn single_datagram_session_expires_quickly() {
        let server = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let (proxy, _listener) = proxy(Table::default()).await;
        let listener = proxy.open_datagrams(LOOPBACK.into(), None).await.unwrap();
        let port = listener.address().port();
        let backends = [("db".to_owned(), vec![server.local_addr().unwrap()])].into();
        proxy.set_table(Table { tunnels: vec![tunnel(L4Protocol::Udp, port)], backends, ..Table::default() });
        let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        client.send_to(b"anna", listener.address()).await.unwrap();
        server.recv_from(&mut [0; 4]).await.unwrap();
        let is_known = || proxy.shared.budget.usage().0 > 0;
        assert!(is_known());
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(11)).await;
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(!is_known());
    }

    #[tokio::test]
    async fn a_session_moves_when_its_endpoint_is_removed() {
        let bind = || UdpSocket::bind(SocketAddr::from(LOOPBACK));
        let (proxy, _listener) = proxy(Table::default()).await;
        let (listener, client) = (proxy.open_datagrams(LOOPBACK.into(), None).await.unwrap(), bind().await.unwrap());
        for server in [bind().await.unwrap(), bind().await.unwrap()] {
            let backends = [("db".to_owned(), vec![server.local_addr().unwrap()])].into();
            proxy.set_table(Table {
                tunnels: vec![tunnel(L4Protocol::Udp, listener.address().port())],
                backends,
                ..Table::default()
            });
            while proxy.shared.budget.usage().0 > 0 {
                tokio::task::yield_now().await;
            }
            client.send_to(b"anna", listener.address()).await.unwrap();
            assert_eq!(server.recv(&mut [0; 8]).await.unwrap(), 4);
        }
    }

    #[tokio::test]
    async fn routes_udp_by_gateway_address() {
        let server = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        let (proxy, _listener) = proxy(Table::default()).await;
        let led = SocketAddr::from(([192, 0, 2, 240], 53));
        let listener = proxy.open_datagrams(LOOPBACK.into(), Some(led)).await.unwrap();
        let tunnels = vec![
            Tunnel { backends: Vec::new(), ..tunnel(L4Protocol::Udp, 53) },
            Tunnel { addresses: Some(vec![led.ip()]), ..tunnel(L4Protocol::Udp, 53) },
        ];
        let backends = [("db".to_owned(), vec![server.local_addr().unwrap()])].into();
        proxy.set_table(Table { tunnels, backends, apart: [led.ip()].into(), ..Table::default() });
        let client = UdpSocket::bind(SocketAddr::from(LOOPBACK)).await.unwrap();
        client.send_to(b"anna", listener.address()).await.unwrap();
        let mut bytes = [0; 4];
        server.recv_from(&mut bytes).await.unwrap();
        assert_eq!(&bytes, b"anna");
    }
}
