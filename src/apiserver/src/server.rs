//! The server's shared state, its start and its stop. Start: caches, then keys and roles that every cluster has,
//! then ready; stop: no new connections, running requests drain, watches end.
//!
//! What is served before the start is done are questions after health, and the paths of [`ExtraRoute`]s: by these the servers of a
//! cluster reach each other, and without each other they have no store to start on.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
    server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier, danger::ClientCertVerifier},
};
use thiserror::Error;
use tokio::{net::TcpListener, runtime::Handle, sync::watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    access::{
        audit::Audit,
        authn::{
            Authenticator, User,
            early::OrEarly,
            jwt::{JwtError, SigningKey},
            service_account::TokenAuthenticator,
        },
        authz::Authorizer,
        config::Config,
        sign_in::{SignIn, SignInError},
    },
    admission::Api,
    handler::{
        flow::FlowControl,
        gate::{ExtraRoute, Gate},
        guests::Guests,
    },
    plain::{limits::Room, memory::Memory, metrics::Metrics, summaries::Gatherer},
    state::State,
    stored::{
        cache::{Hub, Shelf},
        encryption::Encryption,
        events::TtlLeases,
        exclusions::Exclusions,
        registry::Registry,
    },
    tasks::{self, bootstrap, recryption},
    transport::{
        in_process::InProcess,
        serve::{self, Port},
    },
};

/// How long the other servers' connections are given to end.
const CLOSE: Duration = Duration::from_secs(1);

/// Why the server cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The client CA bundle has no usable certificate.
    #[error("the client CA bundle cannot be used")]
    ClientCa(#[source] VerifierBuilderError),
    /// A certificate of the bundle is broken.
    #[error("a certificate of the client CA bundle cannot be used")]
    Certificate(#[source] rustls::Error),
    /// TLS cannot be set up.
    #[error("TLS cannot be set up")]
    Tls(#[source] rustls::Error),
    /// The service-account signing key is of no use.
    #[error("the service-account signing key cannot be used")]
    SigningKey(#[source] JwtError),
    /// The objects every cluster has could not be written.
    #[error("cannot write the objects every cluster has")]
    Bootstrap(#[source] objects::status::Status),
}

/// The API server. Cheap to clone; all clones are one server.
#[derive(Clone)]
pub struct ApiServer {
    port: Arc<Port>,
}

impl ApiServer {
    /// [`ApiServer::new`] and [`ApiServer::bootstrap`] in one.
    ///
    /// # Errors
    /// When keys or certificates are unusable or the store refuses the first writes.
    pub async fn start(config: Config) -> Result<ApiServer, StartError> {
        let server = ApiServer::new(config)?;
        server.bootstrap().await?;
        Ok(server)
    }

    /// A server that is starting: it answers requests with 503 but for questions after health, and the paths of
    /// [`ExtraRoute`]s. No connection is accepted until [`ApiServer::serve`].
    ///
    /// # Errors
    /// When keys or certificates are unusable.
    pub fn new(config: Config) -> Result<ApiServer, StartError> {
        ApiServer::encrypting(config, Encryption::none())
    }

    /// [`ApiServer::new`] for a server that does not store everything as it is.
    ///
    /// # Errors
    /// When keys or certificates are unusable.
    pub fn encrypting(mut config: Config, encryption: Encryption) -> Result<ApiServer, StartError> {
        let signing_key =
            Arc::new(SigningKey::from_pkcs8(&config.service_accounts.signing_key).map_err(StartError::SigningKey)?);
        config.service_accounts.signing_key.clear();
        let verifier = Arc::new(OrEarly::new(verifier(&config.client_ca_pem)?));
        let tls = tls_acceptor(&config, verifier.clone())?;
        let hub = Hub::new(config.store.clone(), encryption, Shelf::new(config.limits.stored));
        let metrics = Metrics::new(&config.version);
        let flow = FlowControl::new(hub.clone(), &config.limits);
        metrics.extend(|registry| flow.register(registry));
        let memory = Memory::new();
        let audit = metrics.extend(|registry| Audit::start(config.audit.take(), registry, memory.clone()));
        let exclusions = Exclusions::new(config.store.clone());
        let guests = Guests::new(config.limits.connections);
        let state = state(config, signing_key, hub, metrics, memory);
        let port = Arc::new(Port {
            gate: Arc::new(Gate::new(Arc::new(Api::new(state)), audit, flow)),
            tls,
            verifier,
            exclusions,
            guests,
            closed: CancellationToken::new(),
            ports: TaskTracker::new(),
        });
        port.tasks.spawn(port.hub.clone().run(port.stop.clone()));
        port.tasks.spawn(port.hub.clone().forget_changes(port.stop.clone()));
        port.tasks.spawn(port.hub.clone().give_up_forms(port.stop.clone()));
        port.tasks.spawn(port.exclusions.clone().follow(port.stop.clone()));
        Ok(ApiServer { port })
    }

    /// Says, while the server is starting, what it waits for; whoever asks is told.
    pub fn waits_for(&self, what: &str) {
        if self.port.starting.load().is_some() {
            self.port.starting.store(Some(Arc::new(what.to_owned())));
        }
    }

    /// Waits for what the cluster has, writes the objects every cluster has, and starts the server's own tasks. It may be
    /// tried again when it fails.
    ///
    /// # Errors
    /// When the store refuses the first writes.
    pub async fn bootstrap(&self) -> Result<(), StartError> {
        let gate = &self.port.gate;
        bootstrap::run(&gate.api).await.map_err(StartError::Bootstrap)?;
        tasks::spawn(gate);
        gate.starting.store(None);
        gate.ready.store(true, Ordering::Release);
        tracing::info!("api server ready");
        Ok(())
    }

    /// Accepts connections until [`ApiServer::shutdown`] or [`ApiServer::close`].
    pub async fn serve(&self, listener: TcpListener) {
        self.port.ports.track_future(serve::accept(&self.port, listener)).await;
    }

    /// Serves TLS on one connection that was accepted elsewhere.
    pub async fn serve_connection(&self, stream: tokio::net::TcpStream) {
        serve::connection(self.port.clone(), stream).await;
    }

    /// A tower service that sends requests as `user` through the same chain as the network does.
    pub fn service_for(&self, user: User) -> InProcess {
        InProcess::new(self.port.gate.clone(), Arc::new(user.authenticated()))
    }

    /// Asks others who somebody is, and what he may do, from now on: identity providers and webhooks. Their files are read
    /// here, and nobody is called yet.
    ///
    /// # Errors
    /// When something in it does not do; then all stays as it was.
    pub fn sign_in(&self, sign_in: &SignIn) -> Result<(), SignInError> {
        let chain = Authorizer::chain_of(sign_in.authorization.as_ref())?;
        self.port.authn.configure(sign_in)?;
        self.port.authz.configure(chain);
        Ok(())
    }

    /// Adds a handler for all paths that begin with `prefix`, for example `/rk/v1/`.
    pub fn add_route(&self, prefix: &str, route: Arc<dyn ExtraRoute>) {
        self.port.authn.open(prefix);
        self.port.routes.rcu(|routes| {
            let mut routes = routes.as_ref().clone();
            routes.push((prefix.to_owned(), route.clone()));
            routes
        });
    }

    /// Leads browsers that ask for `/` to this path, which ends in a slash, from now on. All other clients get what they ask for.
    pub fn front_page(&self, path: &str) {
        self.port.front.store(Some(Arc::new(path.to_owned())));
    }

    /// Believes client certificates of these authorities (PEM) from now on, and of no other.
    ///
    /// # Errors
    /// When there is no usable certificate among them; then all stays as it was.
    pub fn trust(&self, client_ca_pem: &str) -> Result<(), StartError> {
        self.port.verifier.replace(verifier(client_ca_pem)?);
        self.port.trusted.send_replace(client_ca_pem.to_owned());
        Ok(())
    }

    /// Shows this certificate, for [`FRONT_PROXY`](crate::FRONT_PROXY), to the API servers that requests are passed on to. Both are PEM.
    pub fn introduce(&self, certificate: String, key: String) {
        self.port.aggregator.introduce(certificate, key);
    }

    /// Where this server is reached, now and whenever that changes.
    pub fn advertised(&self) -> watch::Receiver<SocketAddr> {
        self.port.advertise.subscribe()
    }

    /// This server is reached at another address from now on: the endpoints of the `kubernetes` Service follow. Its certificate must
    /// be for that one already.
    pub fn advertise(&self, address: SocketAddr) {
        self.port.advertise.send_if_modified(|current| std::mem::replace(current, address) != address);
    }

    /// The nodes that are shut out.
    pub fn exclusions(&self) -> &Exclusions {
        &self.port.exclusions
    }

    /// How many stored objects this server cannot decrypt.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn unreadable(&self) -> Result<usize, objects::status::Status> {
        recryption::unreadable(&self.port.api).await
    }

    /// Shows metrics of other components of the process at `/metrics`.
    pub fn extend_metrics(&self, register: impl FnOnce(&mut prometheus_client::registry::Registry)) {
        self.port.metrics.extend(register);
    }

    /// Whether the server answers `/readyz` with ok.
    pub fn is_ready(&self) -> bool {
        self.port.ready.load(Ordering::Acquire) && !self.port.stop.is_cancelled()
    }

    /// [`ApiServer::drain`] and [`ApiServer::close`] in one.
    pub async fn shutdown(&self, grace: Duration) {
        self.drain(grace).await;
        self.close().await;
    }

    /// Ends watches, takes nobody in any more, and waits up to `grace` for running requests. The other servers still come
    /// through: by this port the store hears that what it is writing has been written.
    pub async fn drain(&self, grace: Duration) {
        self.port.ready.store(false, Ordering::Release);
        self.port.stop.cancel();
        self.port.tasks.close();
        if tokio::time::timeout(grace, self.port.tasks.wait()).await.is_err() {
            tracing::warn!(open = self.port.tasks.len(), "requests still running at the end of the grace period");
        }
    }

    /// Gives up the port, and the connections of the other servers. The audit log is whole then.
    pub async fn close(&self) {
        self.port.closed.cancel();
        self.port.ports.close();
        if tokio::time::timeout(CLOSE, self.port.ports.wait()).await.is_err() {
            tracing::debug!(open = self.port.ports.len(), "other servers still ask this one");
        }
        self.port.audit.close().await;
    }
}

/// `config` has no secrets any more.
fn state(config: Config, signing_key: Arc<SigningKey>, hub: Arc<Hub>, metrics: Metrics, memory: Arc<Memory>) -> State {
    let tokens = Arc::new(TokenAuthenticator::new(signing_key.clone(), &config.service_accounts, hub.clone()));
    let tasks = TaskTracker::new();
    State {
        authn: Authenticator::new(&config.tokens, tokens, config.anonymous),
        authz: Authorizer::new(hub.clone()),
        registry: Registry::built_in(),
        event_leases: TtlLeases::new(config.store.clone(), config.event_ttl),
        room: Room::new(&config.limits),
        dialer: config.dialer.clone(),
        home: Handle::current(),
        usage: Gatherer::new(config.dialer.clone(), tasks.clone()),
        trusted: watch::Sender::new(config.client_ca_pem.clone()),
        advertise: watch::Sender::new(config.advertise),
        stop: CancellationToken::new(),
        tasks,
        signing_key,
        hub,
        metrics,
        memory,
        config,
    }
}

fn verifier(client_ca_pem: &str) -> Result<Arc<dyn ClientCertVerifier>, StartError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(client_ca_pem.as_bytes()).flatten() {
        roots.add(certificate).map_err(StartError::Certificate)?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).allow_unauthenticated();
    verifier.build().map_err(StartError::ClientCa)
}

fn tls_acceptor(config: &Config, verifier: Arc<OrEarly>) -> Result<TlsAcceptor, StartError> {
    let usual = rustls::crypto::ring::default_provider();
    let provider = rustls::crypto::CryptoProvider { cipher_suites: config.cipher_suites.clone(), ..usual };
    let mut tls = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(StartError::Tls)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(config.serving.clone());
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // A session that is taken up again is not verified anew, and may be of an authority that counts no more.
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;
    Ok(TlsAcceptor::from(Arc::new(tls)))
}
