//! Datagrams for backends, and what these answer. Each client has a socket of its own towards an endpoint, until nothing has come or
//! gone for a while.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::conditions::Spot;
use super::limits::network;
use super::queues::Ticket;
use super::serve::Shared;
use super::table::Bare;
use super::tunnels::{admits, choose};

/// Clients of one port.
const MOST: usize = 4096;
/// Those of one address: it leaves room for others.
const MOST_OF_ONE: u32 = 1024;
/// As nftables has it for those of Services that were answered.
const SILENCE: Duration = Duration::from_secs(120);
/// For who has sent but one datagram: names are asked for from ever new ports.
const BRIEF: Duration = Duration::from_secs(10);
/// Bytes of the longest one.
const LONGEST: usize = 64 << 10;

struct Client {
    /// Towards the endpoint.
    socket: UdpSocket,
    /// It has sent something more since somebody last looked.
    speaks: AtomicBool,
    _ticket: Ticket,
}

type Clients = Arc<Mutex<HashMap<SocketAddr, Arc<Client>>>>;

fn locked(clients: &Clients) -> MutexGuard<'_, HashMap<SocketAddr, Arc<Client>>> {
    clients.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Port and address that clients send to.
type Place = (u16, Spot);

/// Serves what comes to a port, until `stop`.
pub(crate) async fn serve(socket: UdpSocket, place: Place, shared: Arc<Shared>, stop: CancellationToken) {
    let (socket, clients, mut answers) = (Arc::new(socket), Clients::default(), JoinSet::new());
    let mut bytes = vec![0_u8; LONGEST];
    while let Some(received) = stop.run_until_cancelled(socket.recv_from(&mut bytes)).await {
        // An error is about something that was sent.
        let Ok((length, from)) = received else { continue };
        let known = locked(&clients).get(&from).cloned();
        let client = match known {
            Some(client) => {
                client.speaks.store(true, Ordering::Relaxed);
                client
            }
            None if locked(&clients).len() >= MOST => continue,
            None => match reach(place, from, &shared).await {
                Ok(client) => {
                    let client = Arc::new(client);
                    locked(&clients).insert(from, Arc::clone(&client));
                    let (socket, clients) = (Arc::clone(&socket), Arc::clone(&clients));
                    let answered = Arc::clone(&client);
                    while answers.try_join_next().is_some() {}
                    answers.spawn(async move {
                        answer(&socket, from, &answered).await;
                        locked(&clients).remove(&from);
                    });
                    client
                }
                Err(error) => {
                    tracing::debug!(%from, %error, "a datagram is led nowhere");
                    continue;
                }
            },
        };
        // Nobody is told of one that is lost.
        client.socket.send(&bytes[..length]).await.ok();
    }
    // They have the port, too.
    answers.shutdown().await;
}

/// A socket towards an endpoint of the port's backend, for a client.
async fn reach((port, spot): Place, from: SocketAddr, shared: &Shared) -> io::Result<Client> {
    let who = ("datagrams", port, network(from.ip().to_canonical()));
    let ticket = shared.queues.enter(who, MOST_OF_ONE).ok_or(io::ErrorKind::ResourceBusy)?;
    let live = shared.live.load_full();
    let tunnel = live.tunnels.bare(Bare::Udp, Some(port), spot).filter(|tunnel| admits(tunnel, from));
    let backend = tunnel.and_then(|tunnel| {
        let name = choose(&tunnel, rand::random())?;
        live.backends.get(name).cloned()
    });
    let endpoint = backend.and_then(|backend| backend.endpoints.candidates(None, shared.now()).first().copied());
    let endpoint = endpoint.ok_or(io::ErrorKind::HostUnreachable)?;
    let any: IpAddr = if endpoint.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(endpoint).await?;
    Ok(Client { socket, speaks: AtomicBool::default(), _ticket: ticket })
}

/// Leads answers back, until nobody says anything any more.
async fn answer(socket: &UdpSocket, to: SocketAddr, client: &Client) {
    let mut patience = BRIEF;
    loop {
        let found = timeout(patience, client.socket.readable()).await;
        let speaks = client.speaks.swap(false, Ordering::Relaxed);
        if speaks {
            patience = SILENCE;
        }
        match found {
            Ok(Ok(())) => {}
            Err(_) if speaks => continue,
            Ok(Err(_)) | Err(_) => return,
        }
        // Not before there is something: thousands may wait.
        let mut bytes = Vec::with_capacity(LONGEST);
        match client.socket.try_recv_buf(&mut bytes) {
            Ok(_) => drop(socket.send_to(&bytes, to).await),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // Nobody listens there now: the next datagram finds another endpoint.
            Err(_) => return,
        }
    }
}
