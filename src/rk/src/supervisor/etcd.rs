//! Serves the datastore's etcd-compatible API on a separate port, with mutual TLS. Enabled by `--etcd-listen`.
//!
//! Invariant: a client needs a certificate from the cluster CA with the group [`ETCD_CLIENTS`]. Being a cluster
//! administrator is not enough, because direct datastore access bypasses the API server's checks. When a CA is
//! removed, its clients' connections are closed.

use super::certificate_files::ManagedCertificate;
use crate::config::ServerConfig;
use anyhow::{Context, anyhow, ensure};
use apiserver::ETCD_CLIENTS;
use host::startup_requirements;
use jiff::Timestamp;
use membership::https::set_keepalive;
use pki::{Ca, Identity, KeyCert, Leaf, files};
use rustls::crypto::{CryptoProvider, ring};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier};
use rustls::{RootCertStore, SupportedCipherSuite};
use rustls_pki_types::{CertificateDer, UnixTime};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use storage::Store;
use storage::etcd::{Config, Endpoint};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, such as when out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Concurrent unauthenticated handshakes. Further connections are closed immediately.
const MAX_HANDSHAKES: usize = 256;
/// Concurrent authenticated connections. The endpoint limits the resources of each.
const MAX_CLIENTS: usize = 1024;

pub(super) fn bind(address: SocketAddr) -> anyhow::Result<std::net::TcpListener> {
    startup_requirements::bind(address).context("--etcd-listen")
}

/// Issues the etcd client certificate files, which are then renewed automatically.
pub(super) fn credentials(config: &ServerConfig, ca: &Ca) -> anyhow::Result<ManagedCertificate> {
    let directory = cert_dir(config);
    startup_requirements::create_private_dir(&directory)?;
    let (own, ca, client) = (ca, ca.clone(), Leaf::Client(Identity::new("system:rk:etcd-client", &[ETCD_CLIENTS])));
    ManagedCertificate::new("etcd client", own, Timestamp::now(), move |now| {
        let KeyCert { key_pem, cert_pem } = ca.issue(&client, now)?;
        for (name, content) in [("ca.crt", ca.cert_pem()), ("client.crt", &cert_pem), ("client.key", &key_pem)] {
            files::write_private(&directory.join(name), content.as_bytes())?;
        }
        Ok(cert_pem)
    })
}

fn cert_dir(config: &ServerConfig) -> PathBuf {
    config.data_dir.join("server/tls/etcd")
}

/// Serves until the process ends.
pub(super) async fn start(
    config: &ServerConfig,
    listener: std::net::TcpListener,
    (store, thread): (&Store, &Handle),
    (ca, ca_changes): (&Ca, watch::Receiver<()>),
    serving: Arc<dyn ResolvesServerCert>,
) -> anyhow::Result<()> {
    let directory = cert_dir(config);
    let address = listener.local_addr().context("cannot read the etcd listener's address")?;
    let host = if address.ip().is_unspecified() { config.advertise } else { address.ip() };
    let name = config.name.clone();
    let url = format!("https://{}", SocketAddr::new(host, address.port()));
    tracing::info!(%url, credentials = %directory.display(), "serving the etcd-compatible API");
    let described = Config { name, client_urls: vec![url], peer_scheme: "https://", ..Config::default() };
    let store = store.clone();
    let endpoint = thread.spawn(async move { Endpoint::new(store, described).await }).await??;
    let etcd_listener = Arc::new(EtcdListener {
        endpoint,
        thread: thread.clone(),
        tls: ClientAuth::new(ca, ca_changes, serving, &config.cipher_suites),
        handshakes: Semaphore::new(MAX_HANDSHAKES),
        clients: Semaphore::new(MAX_CLIENTS),
    });
    let listener = TcpListener::from_std(listener).context("cannot register the etcd listener")?;
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                Ok((connection, peer)) => {
                    let etcd_listener = etcd_listener.clone();
                    tokio::spawn(async move {
                        if let Err(error) = etcd_listener.handle_connection(connection).await {
                            tracing::debug!(%peer, error = format!("{error:#}"), "etcd client connection failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an etcd client connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    });
    Ok(())
}

/// Mutual TLS with the CAs that the cluster trusts at this moment.
struct ClientAuth {
    ca: Ca,
    ca_changes: watch::Receiver<()>,
    serving: Arc<dyn ResolvesServerCert>,
    provider: Arc<CryptoProvider>,
}

impl ClientAuth {
    fn new(
        ca: &Ca,
        ca_changes: watch::Receiver<()>,
        serving: Arc<dyn ResolvesServerCert>,
        suites: &[SupportedCipherSuite],
    ) -> Self {
        let provider = Arc::new(CryptoProvider { cipher_suites: suites.to_vec(), ..ring::default_provider() });
        Self { ca: ca.clone(), ca_changes, serving, provider }
    }

    fn verifier(&self) -> anyhow::Result<Arc<dyn ClientCertVerifier>> {
        let mut roots = RootCertStore::empty();
        self.ca.trusted().into_iter().try_for_each(|certificate| roots.add(certificate))?;
        Ok(WebPkiClientVerifier::builder_with_provider(Arc::new(roots), self.provider.clone()).build()?)
    }

    /// The acceptor for one connection.
    fn acceptor(&self) -> anyhow::Result<TlsAcceptor> {
        let mut tls = rustls::ServerConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(self.verifier()?)
            .with_cert_resolver(self.serving.clone());
        // A resumed session would skip the verification of the client certificate.
        tls.session_storage = Arc::new(NoServerSessionStorage {});
        tls.send_tls13_tickets = 0;
        // HTTP/1.1 is for the health and metrics endpoints.
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(TlsAcceptor::from(Arc::new(tls)))
    }

    fn verify(&self, chain: &[CertificateDer<'_>]) -> anyhow::Result<()> {
        let (leaf, intermediates) = chain.split_first().context("the client sent no certificate")?;
        self.verifier()?.verify_client_cert(leaf, intermediates, UnixTime::now())?;
        Ok(())
    }

    /// Verifies a client's chain now, because the CAs may have changed during its handshake, and after each change.
    async fn until_rejected(&self, chain: &[CertificateDer<'_>]) -> anyhow::Error {
        let mut changes = self.ca_changes.clone();
        loop {
            if let Err(error) = self.verify(chain) {
                return error;
            }
            if changes.changed().await.is_err() {
                return anyhow!("the server is stopping");
            }
        }
    }
}

/// Authenticates and serves etcd connections.
struct EtcdListener {
    endpoint: Endpoint,
    /// The datastore's runtime. Only authenticated connections reach it.
    thread: Handle,
    tls: ClientAuth,
    handshakes: Semaphore,
    clients: Semaphore,
}

impl EtcdListener {
    async fn handle_connection(self: Arc<Self>, connection: TcpStream) -> anyhow::Result<()> {
        let stream = self.authenticate(connection).await?;
        let thread = self.thread.clone();
        thread.spawn(async move { self.serve(stream).await }).await?
    }

    async fn authenticate(&self, connection: TcpStream) -> anyhow::Result<TlsStream<TcpStream>> {
        let _shaking = self
            .handshakes
            .try_acquire()
            .map_err(|_| anyhow!("too many concurrent TLS handshakes (limit {MAX_HANDSHAKES})"))?;
        connection.set_nodelay(true)?;
        set_keepalive(&connection)?;
        let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.tls.acceptor()?.accept(connection));
        let stream = accepted.await.context("TLS handshake")??;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let identity = certificate.and_then(|certificate| Identity::of_certificate(certificate));
        ensure!(
            identity.as_ref().is_some_and(|identity| identity.groups.iter().any(|group| group == ETCD_CLIENTS)),
            "the certificate of {:?} lacks the group {ETCD_CLIENTS}",
            identity.map(|identity| identity.user)
        );
        Ok(stream)
    }

    async fn serve(&self, mut stream: TlsStream<TcpStream>) -> anyhow::Result<()> {
        let _counted = self.clients.try_acquire().map_err(|_| {
            tracing::warn!("closing an etcd client connection: the limit of {MAX_CLIENTS} connections is reached");
            anyhow!("too many etcd clients (limit {MAX_CLIENTS})")
        })?;
        let (socket, _) = stream.get_mut();
        *socket = reregister(socket).context("cannot move the connection to the datastore's thread")?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        tokio::select! {
            biased;
            error = self.tls.until_rejected(&chain) => Err(error.context("the client certificate is no longer valid")),
            served = self.endpoint.serve(stream) => served.context("cannot serve"),
        }
    }
}

/// Registers the connection with the current runtime instead of the one that accepted it.
fn reregister(socket: &TcpStream) -> std::io::Result<TcpStream> {
    TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::server::ResolvesServerCertUsingSni;

    #[test]
    fn etcd_listener_uses_the_api_cipher_suites() {
        let ca = Ca::from_pem(&Ca::generate("rk-test", Timestamp::now()).unwrap()).unwrap();
        let suites = &ring::DEFAULT_CIPHER_SUITES[..1];
        let tls = ClientAuth::new(&ca, watch::channel(()).1, Arc::new(ResolvesServerCertUsingSni::new()), suites);
        let acceptor = tls.acceptor().unwrap();
        assert_eq!(acceptor.config().crypto_provider().cipher_suites, suites);
        assert!(!acceptor.config().session_storage.can_cache() && !acceptor.config().ticketer.enabled());
    }
}
