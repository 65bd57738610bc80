//! The Raft transport between servers: `POST /rk/v1/raft` on their API ports, over HTTP/2 with mutual TLS.
//!
//! The client checks that the certificate belongs to the intended member. The receiving API server accepts only the
//! servers' group and passes on the sender's name. Small and large requests use separate connections, so that a
//! snapshot does not delay heartbeats. Connections open on demand, so a single server has no connections or timers.
//!
//! Addresses come from the Raft membership. A member that moved announces its address directly ([`Peers::moved`]),
//! because changing the membership needs a leader, and the election may need that member.

mod connection;

use crate::members::RAFT_PATH;
use crate::members::credentials::PeerCredentials;
use crate::members::seal::Seal;
use crate::witness;
use anyhow::{Context, ensure};
use bytes::Bytes;
use client::Dialer;
use connection::{PeerConnection, Sender};
use http::Request;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use pki::Identity;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use storage::{Answer, Member, MemberId, Transport, TransportError};

/// Includes the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// An HTTP/2 ping is sent after this long without data.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Without a ping response in this time, the connection and its requests fail.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Larger requests use the second connection.
const MAX_SMALL_REQUEST_BYTES: usize = 128 * 1024;
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;

/// The datastore's transport. No peer is reachable until it has credentials.
#[derive(Default)]
pub struct Peers {
    connector: OnceLock<Arc<PeerConnector>>,
    /// The key of the entries in a witness's log. The witness itself does not have it.
    witness_log_key: OnceLock<Seal>,
    known: Mutex<HashMap<MemberId, Arc<Peer>>>,
    moved: Mutex<HashMap<MemberId, AddressOverride>>,
}

/// A member's new addresses, until the membership records them.
#[derive(Debug)]
struct AddressOverride {
    /// The member as recorded in the membership.
    from: Member,
    to: Vec<String>,
}

/// Opens connections to peers.
struct PeerConnector {
    credentials: Arc<PeerCredentials>,
    dialer: Dialer,
    witness_dialer: Dialer,
}

/// The connections to one member.
struct Peer {
    member: Member,
    small: PeerConnection,
    large: PeerConnection,
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Peers").finish_non_exhaustive()
    }
}

impl Peers {
    /// Sets the credentials for connecting to peers. Fails if called twice.
    pub fn start(&self, credentials: Arc<PeerCredentials>) -> anyhow::Result<()> {
        let mut tls = credentials.client_tls()?;
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let witness_dialer = Dialer::new(tls.clone()).to(witness::TLS_NAME).context("invalid TLS server name")?;
        let calling = PeerConnector { credentials, dialer: Dialer::new(tls), witness_dialer };
        ensure!(self.connector.set(Arc::new(calling)).is_ok(), "internal error: the Raft transport was started twice");
        Ok(())
    }

    /// Derives the key that encrypts log entries for a witness. Later calls have no effect.
    pub fn set_witness_log_key(&self, service_account_key: &str) -> anyhow::Result<()> {
        let key = Seal::new(service_account_key, b"rk: log of a witness")?;
        self.witness_log_key.get_or_init(|| key);
        Ok(())
    }

    /// Records that the member `from` announced the addresses `to`. The recorded addresses are still tried, and its
    /// identity is verified at all of them.
    pub(crate) fn moved(&self, id: MemberId, from: &Member, to: &[String]) {
        let mut moved = self.moved.lock();
        if from.addresses == to {
            moved.remove(&id);
        } else {
            moved.insert(id, AddressOverride { from: from.clone(), to: to.to_vec() });
        }
    }

    /// Like `moved`, for addresses reported by another server. It never overrides an announcement.
    pub(crate) fn moved_according_to_peer(&self, id: MemberId, from: &Member, to: &[String]) {
        let matches = |known: &AddressOverride| known.from == *from;
        let known = self.moved.lock().get(&id).is_some_and(matches);
        if !known {
            self.moved(id, from, to);
        }
    }

    /// A member's addresses: the announced ones first, then the recorded ones.
    pub fn addresses(&self, id: MemberId, member: &Member) -> Vec<String> {
        let mut moved = self.moved.lock();
        match moved.get(&id) {
            Some(known) if known.from == *member => known.to.iter().chain(&member.addresses).cloned().collect(),
            // The membership has been updated since.
            Some(_) => {
                moved.remove(&id);
                member.addresses.clone()
            }
            None => member.addresses.clone(),
        }
    }

    fn peer(&self, id: MemberId, member: &Member) -> Arc<Peer> {
        let member = Member { name: member.name.clone(), addresses: self.addresses(id, member) };
        let mut known = self.known.lock();
        if let Some(peer) = known.get(&id).filter(|peer| peer.member == member) {
            return peer.clone();
        }
        // Drop unused peers, such as removed members.
        known.retain(|_, peer| peer.small.is_used() || peer.large.is_used());
        let peer = Arc::new(Peer { member, small: PeerConnection::default(), large: PeerConnection::default() });
        known.insert(id, peer.clone());
        peer
    }

    async fn exchange(
        &self,
        id: MemberId,
        to: &Member,
        request: Bytes,
        limit: Duration,
    ) -> Result<Bytes, TransportError> {
        let calling = self.connector.get().ok_or(TransportError::Unreachable)?;
        let peer = self.peer(id, to);
        let lane = if request.len() > MAX_SMALL_REQUEST_BYTES { &peer.large } else { &peer.small };
        let connect = {
            let (calling, peer) = (calling.clone(), peer.clone());
            move || async move { calling.connect(&peer.member).await }
        };
        // Leave part of the timeout for the request, because only a response tells the caller its outcome.
        let sender = lane.sender(connect, limit * 3 / 4).await.ok_or(TransportError::Unreachable)?;
        let address = peer.member.addresses.first().map_or("", String::as_str);
        let request = Request::post(format!("https://{address}{RAFT_PATH}")).body(Full::new(request));
        let request = request.map_err(|_invalid| TransportError::Unreachable)?;
        connection::send(lane, sender, request).await
    }
}

impl Transport for Peers {
    fn call<'a>(&'a self, id: MemberId, to: &'a Member, request: Bytes, limit: Duration) -> Answer<'a> {
        Box::pin(self.exchange(id, to, request, limit))
    }

    fn encrypt(&self, entry: &[u8]) -> Option<Vec<u8>> {
        self.witness_log_key.get()?.encrypt(entry).ok()
    }

    fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.witness_log_key.get()?.decrypt(encrypted).ok()
    }
}

impl PeerConnector {
    /// Connects to the first address at which the member responds.
    async fn connect(&self, member: &Member) -> anyhow::Result<Sender> {
        self.credentials.refresh()?;
        let mut last = anyhow::anyhow!("the Raft member has no address");
        for address in &member.addresses {
            match tokio::time::timeout(CONNECT_TIMEOUT, self.connect_to(member, address)).await {
                Ok(Ok(sender)) => return Ok(sender),
                Ok(Err(error)) => last = error,
                Err(_) => last = anyhow::anyhow!("the Raft member at {address} did not respond in time"),
            }
        }
        Err(last)
    }

    async fn connect_to(&self, member: &Member, address: &str) -> anyhow::Result<Sender> {
        let (name, dialer) = (&*member.name, if member.is_witness() { &self.witness_dialer } else { &self.dialer });
        let stream = dialer.dial(&format!("https://{address}")).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let identity = certificate.and_then(|certificate| Identity::of_certificate(certificate));
        let found = identity.as_ref().and_then(|identity| {
            identity.server_name().or_else(|| witness::member_name(&identity.user, &identity.groups))
        });
        ensure!(found == Some(name), "{address} is member {found:?}, not {name:?}");
        crate::https::set_keepalive(stream.get_ref().0.tcp()).context("cannot set TCP keepalives")?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.context("HTTP/2 handshake")?;
        let peer = name.to_owned();
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%peer, %error, "connection to a peer closed");
            }
        });
        Ok(sender)
    }
}

/// Tests of the Raft transport against peers that respond, reject, disconnect or have the wrong identity.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::client_certificate::certified_key;
    use http::{Response, StatusCode};
    use http_body_util::BodyExt;
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use jiff::Timestamp;
    use pki::{Ca, Leaf};
    use rustls::RootCertStore;
    use rustls::server::WebPkiClientVerifier;
    use rustls::sign::SingleCertAndKey;
    use rustls_pki_types::CertificateDer;
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    const LIMIT: Duration = Duration::from_secs(20);

    fn ca() -> Ca {
        Ca::from_pem(&Ca::generate("rk-test", Timestamp::now()).unwrap()).unwrap()
    }

    fn peers(ca: &Ca) -> Peers {
        let peers = Peers::default();
        peers.start(PeerCredentials::issue(ca, "me").unwrap()).unwrap();
        peers
    }

    /// How a peer handles requests.
    #[derive(Clone, Copy, PartialEq)]
    enum PeerBehaviour {
        /// Sends the bytes back.
        Echo,
        Reject,
        /// Reads a request and drops the connection.
        Disconnect,
    }

    /// Starts a peer named `name`. Returns its address and connection count.
    async fn peer(ca: &Ca, name: &str, manner: PeerBehaviour) -> (String, Arc<AtomicU32>) {
        let leaf = Leaf::Peer {
            identity: Identity::server(name),
            dns_names: Vec::new(),
            addresses: vec![IpAddr::V4(Ipv4Addr::LOCALHOST)],
        };
        let serving: SingleCertAndKey = certified_key(&ca.issue(&leaf, Timestamp::now()).unwrap()).unwrap().into();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(ca.cert_der().to_vec())).unwrap();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build().unwrap();
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(serving));
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connections = Arc::new(AtomicU32::new(0));
        let counted = connections.clone();
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                counted.fetch_add(1, Ordering::Relaxed);
                let acceptor = acceptor.clone();
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let (cut, mut when) = tokio::sync::mpsc::channel(1);
                    let service = service_fn(move |request: hyper::Request<Incoming>| {
                        let cut = cut.clone();
                        async move {
                            let body = request.into_body().collect().await.unwrap().to_bytes();
                            if manner == PeerBehaviour::Disconnect {
                                cut.send(()).await.unwrap();
                                std::future::pending::<()>().await;
                            }
                            let mut response = Response::new(Full::new(body));
                            if manner == PeerBehaviour::Reject {
                                *response.status_mut() = StatusCode::FORBIDDEN;
                            }
                            Ok::<_, std::convert::Infallible>(response)
                        }
                    });
                    let serving = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), service);
                    tokio::select! {
                        ended = serving => drop(ended),
                        _ = when.recv() => {}
                    }
                });
            }
        });
        (address, connections)
    }

    fn member(name: &str, address: &str) -> Member {
        Member { name: name.into(), addresses: vec![address.into()] }
    }

    async fn call(peers: &Peers, to: &Member, request: Bytes) -> Result<Bytes, TransportError> {
        tokio::time::timeout(LIMIT, peers.call(7, to, request, LIMIT)).await.expect("an answer in time")
    }

    #[tokio::test]
    async fn reuses_one_connection_and_a_second_for_large_requests() {
        let ca = ca();
        let (address, connections) = peer(&ca, "b", PeerBehaviour::Echo).await;
        let (peers, to) = (peers(&ca), member("b", &address));
        for n in 0..20_u8 {
            let request = Bytes::from(vec![n; 100]);
            assert_eq!(call(&peers, &to, request.clone()).await.unwrap(), request);
        }
        assert_eq!(connections.load(Ordering::Relaxed), 1);
        let large = Bytes::from(vec![7; 2 << 20]);
        let (first, second, small) = tokio::join!(
            call(&peers, &to, large.clone()),
            call(&peers, &to, large.clone()),
            call(&peers, &to, Bytes::from_static(b"x"))
        );
        assert!(first.unwrap() == large && second.unwrap() == large && small.unwrap() == "x");
        assert_eq!(connections.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn sends_nothing_to_the_wrong_member() {
        let ca_one = ca();
        let (address, _) = peer(&ca_one, "b", PeerBehaviour::Echo).await;
        let wrong_name = call(&peers(&ca_one), &member("c", &address), Bytes::from_static(b"x")).await;
        assert_eq!(wrong_name, Err(TransportError::Unreachable));
        let other_cluster = call(&peers(&ca()), &member("b", &address), Bytes::from_static(b"x")).await;
        assert_eq!(other_cluster, Err(TransportError::Unreachable));
        let not_started = call(&Peers::default(), &member("b", &address), Bytes::from_static(b"x")).await;
        assert_eq!(not_started, Err(TransportError::Unreachable));
    }

    #[tokio::test]
    async fn uses_announced_addresses_until_the_membership_updates() {
        let ca = ca();
        let peers = peers(&ca);
        let closed = "127.0.0.1:1".to_owned();
        let (address, connections) = peer(&ca, "b", PeerBehaviour::Echo).await;
        let was = member("b", &closed);
        let request = Bytes::from_static(b"x");
        assert_eq!(call(&peers, &was, request.clone()).await, Err(TransportError::Unreachable));
        // Works immediately, because the back-off belonged to the old address.
        peers.moved(7, &was, std::slice::from_ref(&address));
        assert_eq!(call(&peers, &was, request.clone()).await, Ok(request.clone()));
        // A wrong announcement is harmless, because the recorded address is still tried.
        let now = member("b", &address);
        peers.moved(7, &now, &[closed]);
        assert_eq!(call(&peers, &now, request.clone()).await, Ok(request.clone()));
        assert_eq!(connections.load(Ordering::Relaxed), 2);
        let known = member("b", "10.0.0.9:6443");
        assert_eq!(peers.addresses(7, &known), ["10.0.0.9:6443"], "what the membership says later goes before");
        assert_eq!(peers.addresses(7, &now), [address]);
    }

    #[tokio::test]
    async fn distinguishes_unsent_from_possibly_executed_requests() {
        let ca = ca();
        let peers = peers(&ca);
        let closed = "127.0.0.1:1".to_owned();
        let nobody = call(&peers, &member("b", &closed), Bytes::from_static(b"x")).await;
        assert_eq!(nobody, Err(TransportError::Unreachable));
        let (address, _) = peer(&ca, "b", PeerBehaviour::Reject).await;
        let turned_away = call(&peers, &member("b", &address), Bytes::from_static(b"x")).await;
        assert_eq!(turned_away, Err(TransportError::Unreachable));
        let (address, connections) = peer(&ca, "b", PeerBehaviour::Disconnect).await;
        let cut = call(&peers, &member("b", &address), Bytes::from_static(b"x")).await;
        assert_eq!(cut, Err(TransportError::Lost));
        assert_eq!(connections.load(Ordering::Relaxed), 1, "it is not sent a second time");
    }
}
