//! The [`ApiServer`] handle, with startup and shutdown. Startup fills the caches, writes the bootstrap objects and then
//! reports ready. Shutdown stops accepting connections, drains running requests and ends watches.
//!
//! During startup only health endpoints and [`ExtraRoute`]s are served. The servers of a cluster reach each other
//! through those routes, and need each other before the store is available.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::BoxFuture;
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
            cert_validity::LenientValidityVerifier,
            jwt::{JwtError, SigningKey},
            service_account::TokenAuthenticator,
        },
        authz::Authorizer,
        config::Config,
        external_auth::{ExternalAuthConfig, ExternalAuthError},
    },
    admission::Api,
    handler::{
        connection_limits::ConnectionLimiter,
        filter_chain::{ApiHandler, ExtraRoute},
        flow_control::FlowControl,
    },
    persistence::{
        cache::{ProtobufBudget, WatchCache},
        encryption::Encryption,
        event_ttl::TtlLeases,
        excluded_nodes::Exclusions,
        registry::Registry,
    },
    state::ServerState,
    support::{limits::ResourceLimiter, memory_budget::MemoryBudget, metrics::Metrics, node_stats::NodeStatsClient},
    tasks::{self, bootstrap, reencryption},
    transport::{
        in_process::InProcess,
        serve::{self, ListenerState},
    },
};

/// How long shutdown waits for the other servers' connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the server cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The client CA bundle has no usable certificate.
    #[error("invalid client CA bundle")]
    ClientCa(#[source] VerifierBuilderError),
    /// A certificate in the bundle is invalid.
    #[error("invalid certificate in the client CA bundle")]
    Certificate(#[source] rustls::Error),
    /// TLS cannot be set up.
    #[error("cannot set up TLS for the API server")]
    Tls(#[source] rustls::Error),
    /// The service account signing key is invalid.
    #[error("invalid service account signing key")]
    SigningKey(#[source] JwtError),
    /// The bootstrap objects could not be written.
    #[error("cannot write the bootstrap objects (system namespaces, roles and the kubernetes Service)")]
    Bootstrap(#[source] objects::status::Status),
}

/// The API server. Cheap to clone; clones share the same server.
#[derive(Clone)]
pub struct ApiServer {
    port: Arc<ListenerState>,
}

impl ApiServer {
    /// Calls [`ApiServer::new`] and then [`ApiServer::bootstrap`].
    ///
    /// # Errors
    /// If keys or certificates are invalid, or the store rejects the first writes.
    pub async fn start(config: Config) -> Result<ApiServer, StartError> {
        let server = ApiServer::new(config)?;
        server.bootstrap().await?;
        Ok(server)
    }

    /// Creates a server in the starting state. It responds with 503, except for health endpoints and [`ExtraRoute`]s.
    /// It accepts no connections until [`ApiServer::serve`].
    ///
    /// # Errors
    /// If keys or certificates are invalid.
    pub fn new(config: Config) -> Result<ApiServer, StartError> {
        ApiServer::encrypting(config, Encryption::none())
    }

    /// Like [`ApiServer::new`], with encryption at rest.
    ///
    /// # Errors
    /// If keys or certificates are invalid.
    pub fn encrypting(mut config: Config, encryption: Encryption) -> Result<ApiServer, StartError> {
        let signing_key =
            Arc::new(SigningKey::from_pkcs8(&config.service_accounts.signing_key).map_err(StartError::SigningKey)?);
        config.service_accounts.signing_key.clear();
        let verifier = Arc::new(LenientValidityVerifier::new(verifier(&config.client_ca_pem)?));
        let tls = tls_acceptor(&config, verifier.clone())?;
        let watch_cache = WatchCache::new(config.store.clone(), encryption, ProtobufBudget::new(config.limits.stored));
        let metrics = Metrics::new(&config.version);
        let flow = FlowControl::new(watch_cache.clone(), &config.limits);
        metrics.extend(|registry| flow.register(registry));
        let memory = MemoryBudget::new();
        let audit = metrics.extend(|registry| Audit::start(config.audit.take(), registry, memory.clone()));
        let exclusions = Exclusions::new(config.store.clone());
        let connections = ConnectionLimiter::new(config.limits.connections);
        let state = state(config, signing_key, watch_cache, metrics, memory);
        let port = Arc::new(ListenerState {
            api_handler: Arc::new(ApiHandler::new(Arc::new(Api::new(state)), audit, flow)),
            tls,
            verifier,
            exclusions,
            connections,
            closed: CancellationToken::new(),
            ports: TaskTracker::new(),
        });
        port.tasks.spawn(port.watch_cache.clone().run(port.stop.clone()));
        port.tasks.spawn(port.watch_cache.clone().expire_events(port.stop.clone()));
        port.tasks.spawn(port.watch_cache.clone().shrink_histories(port.stop.clone()));
        port.tasks.spawn(port.watch_cache.clone().evict_unused_encodings(port.stop.clone()));
        port.tasks.spawn(port.exclusions.clone().run_sync(port.stop.clone()));
        Ok(ApiServer { port })
    }

    /// Sets what startup is waiting for. Clients see it in the 503 response.
    pub fn waits_for(&self, what: &str) {
        if self.port.starting.load().is_some() {
            self.port.starting.store(Some(Arc::new(what.to_owned())));
        }
    }

    /// Waits for the caches, writes the bootstrap objects and starts the background tasks. It can be retried after a
    /// failure.
    ///
    /// # Errors
    /// If the store rejects the first writes.
    pub fn bootstrap(&self) -> BoxFuture<'_, Result<(), StartError>> {
        Box::pin(self.become_ready())
    }

    async fn become_ready(&self) -> Result<(), StartError> {
        let handler = &self.port.api_handler;
        bootstrap::run(&handler.api).await.map_err(StartError::Bootstrap)?;
        tasks::spawn(handler);
        handler.starting.store(None);
        handler.ready.store(true, Ordering::Release);
        tracing::info!("api server ready");
        Ok(())
    }

    /// Accepts connections until [`ApiServer::shutdown`] or [`ApiServer::close`].
    pub fn serve(&self, listener: TcpListener) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.port.ports.track_future(serve::accept(&self.port, listener)).await })
    }

    /// Serves TLS on one connection that was accepted elsewhere.
    pub fn serve_connection(&self, stream: tokio::net::TcpStream) -> BoxFuture<'_, ()> {
        Box::pin(serve::connection(self.port.clone(), stream))
    }

    /// Returns a tower service that sends requests as `user` through the same handler chain as network requests.
    pub fn service_for(&self, user: User) -> InProcess {
        InProcess::new(self.port.api_handler.clone(), Arc::new(user.authenticated()))
    }

    /// Applies the configuration of OIDC providers and auth webhooks. Reads their files, but makes no calls.
    ///
    /// # Errors
    /// If the configuration is invalid. The previous one then stays in effect.
    pub fn configure_external_auth(&self, external_auth: &ExternalAuthConfig) -> Result<(), ExternalAuthError> {
        let chain = Authorizer::build_chain(external_auth.authorization.as_ref())?;
        self.port.authn.configure(external_auth)?;
        self.port.authz.configure(chain);
        Ok(())
    }

    /// Adds a handler for all paths that begin with `prefix`, for example `/rk/v1/`.
    pub fn add_route(&self, prefix: &str, route: Arc<dyn ExtraRoute>) {
        self.port.authn.allow_anonymous_prefix(prefix);
        self.port.routes.rcu(|routes| {
            let mut routes = routes.as_ref().clone();
            routes.push((prefix.to_owned(), route.clone()));
            routes
        });
    }

    /// Sets the function that warns about the annotations of Ingress controllers. Only the first call has an effect.
    pub fn set_annotation_warnings(&self, warnings: crate::admission::unsupported_warnings::AnnotationWarnings) {
        self.port.annotation_warnings.get_or_init(|| warnings);
    }

    /// Sets the defaults and exemptions of Pod Security. Only the first call has an effect.
    #[doc(hidden)]
    pub fn configure_pod_security(
        &self,
        configuration: crate::admission::pod_security::configuration::PodSecurityConfiguration,
    ) {
        self.port.pod_security.get_or_init(|| configuration);
    }

    /// Redirects browsers that request `/` to this path, which ends with a slash. Other clients are unaffected.
    pub fn front_page(&self, path: &str) {
        self.port.front_page.store(Some(Arc::new(path.to_owned())));
    }

    /// Replaces the CAs (PEM) that are trusted for client certificates.
    ///
    /// # Errors
    /// If the bundle has no valid certificate. The previous CAs then stay in effect.
    pub fn trust(&self, client_ca_pem: &str) -> Result<(), StartError> {
        self.port.verifier.replace(verifier(client_ca_pem)?);
        self.port.client_ca_bundle.send_replace(client_ca_pem.to_owned());
        Ok(())
    }

    /// Sets the [`FRONT_PROXY`](crate::FRONT_PROXY) client certificate and key (PEM) for extension API servers.
    pub fn set_front_proxy_certificate(&self, certificate: String, key: String) {
        self.port.aggregator.set_client_certificate(certificate, key);
    }

    /// Watches this server's advertised address.
    pub fn advertised(&self) -> watch::Receiver<SocketAddr> {
        self.port.advertise.subscribe()
    }

    /// Changes the advertised address and, with it, the endpoints of the `kubernetes` Service. The serving certificate
    /// must already cover the new address.
    pub fn advertise(&self, address: SocketAddr) {
        self.port.advertise.send_if_modified(|current| std::mem::replace(current, address) != address);
    }

    /// The nodes whose access is revoked.
    pub fn exclusions(&self) -> &Exclusions {
        &self.port.exclusions
    }

    /// Returns the number of stored objects that this server cannot decrypt.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    pub async fn unreadable(&self) -> Result<usize, objects::status::Status> {
        reencryption::count_undecryptable(&self.port.api).await
    }

    /// Registers metrics of other in-process components at `/metrics`.
    pub fn extend_metrics(&self, register: impl FnOnce(&mut prometheus_client::registry::Registry)) {
        self.port.metrics.extend(register);
    }

    /// Registers no APIService for `metrics.k8s.io`, so that metrics-server's chart can create its own. Until then, the
    /// built-in API is still served. Call it before [`ApiServer::bootstrap`].
    pub fn omit_metrics_api_services(&self) {
        self.port.api.registry.omits_metrics_api_services.store(true, Ordering::Relaxed);
    }

    /// Whether `/readyz` returns ok.
    pub fn is_ready(&self) -> bool {
        self.port.ready.load(Ordering::Acquire) && !self.port.stop.is_cancelled()
    }

    /// Calls [`ApiServer::drain`] and then [`ApiServer::close`].
    pub async fn shutdown(&self, grace: Duration) {
        self.drain(grace).await;
        self.close().await;
    }

    /// Ends watches, rejects new clients, and waits up to `grace` for running requests. Other servers can still
    /// connect, because the store needs this port to commit its pending writes.
    pub async fn drain(&self, grace: Duration) {
        self.port.ready.store(false, Ordering::Release);
        self.port.stop.cancel();
        self.port.tasks.close();
        if tokio::time::timeout(grace, self.port.tasks.wait()).await.is_err() {
            tracing::warn!(
                open = self.port.tasks.len(),
                "API requests are still running at the end of the shutdown grace period"
            );
        }
    }

    /// Closes the listener and the other servers' connections, and flushes the audit log.
    pub async fn close(&self) {
        self.port.closed.cancel();
        self.port.ports.close();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.port.ports.wait()).await.is_err() {
            tracing::debug!(open = self.port.ports.len(), "connections from other servers are still open at shutdown");
        }
        self.port.audit.close().await;
    }
}

/// The secrets have already been removed from `config`.
fn state(
    config: Config,
    signing_key: Arc<SigningKey>,
    watch_cache: Arc<WatchCache>,
    metrics: Metrics,
    memory: Arc<MemoryBudget>,
) -> ServerState {
    let tokens = Arc::new(TokenAuthenticator::new(signing_key.clone(), &config.service_accounts, watch_cache.clone()));
    let tasks = TaskTracker::new();
    ServerState {
        authn: Authenticator::new(&config.tokens, tokens, config.anonymous),
        authz: Authorizer::new(watch_cache.clone()),
        registry: Registry::built_in(),
        event_leases: TtlLeases::new(config.store.clone(), config.event_ttl),
        limiter: ResourceLimiter::new(&config.limits),
        dialer: config.dialer.clone(),
        runtime: Handle::current(),
        node_stats: NodeStatsClient::new(config.dialer.clone(), tasks.clone()),
        client_ca_bundle: watch::Sender::new(config.client_ca_pem.clone()),
        advertise: watch::Sender::new(config.advertise),
        stop: CancellationToken::new(),
        tasks,
        signing_key,
        watch_cache,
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

fn tls_acceptor(config: &Config, verifier: Arc<LenientValidityVerifier>) -> Result<TlsAcceptor, StartError> {
    let defaults = rustls::crypto::ring::default_provider();
    let provider = rustls::crypto::CryptoProvider { cipher_suites: config.cipher_suites.clone(), ..defaults };
    let mut tls = rustls::ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(StartError::Tls)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(config.serving.clone());
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // Disable session resumption: a resumed session is not verified again, and its CA may no longer be trusted.
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;
    Ok(TlsAcceptor::from(Arc::new(tls)))
}
