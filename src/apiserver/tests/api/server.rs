//! A test API server with its data in a temporary directory.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use apiserver::{
    ApiServer, AuditSettings, Body, Config, Encryption, Limits, NoNodes, NodeDialer, NodeStream, ServiceAccountConfig,
    TolerationSeconds, User,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use pki::{Ca, Identity, Leaf};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::Value;
use storage::Store;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tower::Service;

pub(crate) struct Server {
    pub(crate) api: ApiServer,
    store: Store,
    dir: Arc<TempDir>,
    address: SocketAddr,
    ca: Ca,
    serving: Option<tokio::task::JoinHandle<()>>,
}

/// A dialer without nodes, which maps pod addresses to this host.
struct LoopbackDialer;

impl NodeDialer for LoopbackDialer {
    fn dial(&self, node: String, user: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        NoNodes.dial(node, user)
    }

    fn dial_tcp(
        &self,
        node: Option<String>,
        target: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        NoNodes.dial_tcp(node, ([127, 0, 0, 1], target.port()).into())
    }
}

/// The configuration of a server with its keys in a directory.
pub(crate) fn config(dir: &Path, ca: &Ca, store: Store, advertise: SocketAddr) -> Config {
    let leaf = Leaf::Server {
        common_name: "kube-apiserver".into(),
        dns_names: vec!["localhost".into()],
        addresses: vec![[127, 0, 0, 1].into()],
    };
    let serving = ca.issue(&leaf, Timestamp::now()).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(serving.cert_pem.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(serving.key_pem.as_bytes()).unwrap();
    let certified = CertifiedKey::new(chain, any_supported_type(&key).unwrap());
    let signing = pki::authority::load_or_create_signing_key(&dir.join("sa.key")).unwrap();
    let signing = PrivateKeyDer::from_pem_slice(signing.as_bytes()).unwrap().secret_der().to_vec();
    Config {
        store,
        service_cidrs: vec!["10.43.0.0/24".parse().unwrap()],
        node_ports: 30000..=30100,
        advertise,
        serving: Arc::new(SingleCertAndKey::from(certified)),
        cipher_suites: rustls::crypto::ring::DEFAULT_CIPHER_SUITES.to_vec(),
        client_ca_pem: ca.cert_pem().to_owned(),
        service_accounts: ServiceAccountConfig {
            issuer: "https://kubernetes.default.svc".into(),
            audiences: vec!["https://kubernetes.default.svc".into()],
            signing_key: signing,
            max_expiration: Duration::from_secs(86400),
        },
        tokens: Vec::new(),
        dialer: Arc::new(LoopbackDialer),
        anonymous: true,
        event_ttl: Duration::from_secs(3600),
        toleration_seconds: TolerationSeconds::default(),
        compaction_interval: Duration::from_secs(300),
        limits: Limits::default(),
        audit: None,
        version: "v1.37.0+rk0".into(),
    }
}

/// The timeout for anything that should happen soon.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

impl Server {
    pub(crate) async fn start() -> Server {
        Server::start_with(Limits::default()).await
    }

    pub(crate) async fn start_with(limits: Limits) -> Server {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        Server::start_in(dir, |config| config.limits = limits, |_| Encryption::none()).await
    }

    pub(crate) async fn start_audited(dir: Arc<TempDir>, audit: AuditSettings) -> Server {
        Server::start_in(dir, |config| config.audit = Some(audit), |_| Encryption::none()).await
    }

    async fn start_in(
        dir: Arc<TempDir>,
        adjust: impl FnOnce(&mut Config),
        encryption: impl FnOnce(&Store) -> Encryption,
    ) -> Server {
        let now = Timestamp::now();
        let ca = Ca::load_or_create(dir.path(), "ca", "test-ca", now).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let store = Store::open(storage::Config::new(dir.path().join("db"), 1)).await.unwrap();
        let mut config = config(dir.path(), &ca, store.clone(), address);
        adjust(&mut config);
        let api = ApiServer::encrypting(config, encryption(&store)).unwrap();
        api.bootstrap().await.unwrap();
        let serving = {
            let api = api.clone();
            tokio::spawn(async move { api.serve(listener).await })
        };
        Server { api, store, dir, address, ca, serving: Some(serving) }
    }

    /// Stops the server and starts it again on the same data.
    pub(crate) async fn restart(self) -> Server {
        self.restart_with(|_| Encryption::none()).await
    }

    pub(crate) async fn restart_with(self, encryption: impl FnOnce(&Store) -> Encryption) -> Server {
        Server::start_in(self.stop().await, |_| {}, encryption).await
    }

    /// Restarts with these Service CIDRs.
    pub(crate) async fn restart_on(self, ranges: &[&str]) -> Server {
        let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
        Server::start_in(self.stop().await, |config| config.service_cidrs = ranges, |_| Encryption::none()).await
    }

    /// Stops the server and keeps its data.
    async fn stop(mut self) -> Arc<TempDir> {
        self.api.shutdown(Duration::from_secs(5)).await;
        if let Some(serving) = self.serving.take() {
            serving.await.unwrap();
        }
        self.store.shutdown().await;
        self.dir.clone()
    }

    /// A kubeconfig for a client certificate.
    pub(crate) fn kubeconfig(&self, user: &str, group: &str) -> PathBuf {
        let leaf = Leaf::Client(Identity::new(user, &[group]));
        let pair = self.ca.issue(&leaf, Timestamp::now()).unwrap();
        let encode = |text: &str| STANDARD.encode(text);
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\nclusters: [{{name: c, cluster: {{server: \"https://{}\", certificate-authority-data: {}}}}}]\ncontexts: [{{name: c, context: {{cluster: c, user: u}}}}]\nusers: [{{name: u, user: {{client-certificate-data: {}, client-key-data: {}}}}}]\n",
            self.address,
            encode(self.ca.cert_pem()),
            encode(&pair.cert_pem),
            encode(&pair.key_pem)
        );
        let path = self.dir.path().join(format!("{user}.yaml"));
        std::fs::write(&path, text).unwrap();
        path
    }

    /// A TLS connection with a client certificate and one of these ALPN protocols.
    pub(crate) async fn connect(&self, user: &str, group: &str, protocols: &[&str]) -> TlsStream<TcpStream> {
        TlsClient::new(&self.ca, self.address, (user, group), protocols).connect().await
    }

    /// The response to a request without a certificate, and with an optional token.
    pub(crate) async fn get_with_token(&self, path: &str, token: Option<&str>) -> (u16, Value) {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.cert_pem().as_bytes()).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = TlsConnector::from(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
        let stream = TcpStream::connect(self.address).await.unwrap();
        let stream = tls.connect("localhost".try_into().unwrap(), stream).await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        let mut request = Request::get(path).header("host", "localhost");
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let response = sender.send_request(request.body(Full::<Bytes>::default()).unwrap()).await.unwrap();
        let code = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&body).unwrap_or(Value::Null))
    }

    pub(crate) fn ca(&self) -> &Ca {
        &self.ca
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Whether the listener is closed.
    pub(crate) async fn refuses(&self) -> bool {
        TcpStream::connect(self.address).await.is_err()
    }

    /// The server's store.
    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// An in-process client with all permissions.
    pub(crate) fn admin(&self) -> Client {
        self.client("admin", &["system:masters"])
    }

    pub(crate) fn client(&self, user: &str, groups: &[&str]) -> Client {
        Client::new(&self.api, user, groups)
    }
}

/// A TLS client with a certificate.
#[derive(Clone)]
pub(crate) struct TlsClient {
    address: SocketAddr,
    tls: TlsConnector,
}

impl TlsClient {
    pub(crate) fn new(ca: &Ca, address: SocketAddr, (user, group): (&str, &str), protocols: &[&str]) -> TlsClient {
        let pair = ca.issue(&Leaf::Client(Identity::new(user, &[group])), Timestamp::now()).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(pair.cert_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.cert_pem().as_bytes()).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let mut tls = builder.with_root_certificates(roots).with_client_auth_cert(chain, key).unwrap();
        tls.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        TlsClient { address, tls: TlsConnector::from(Arc::new(tls)) }
    }

    pub(crate) async fn connect(&self) -> TlsStream<TcpStream> {
        let stream = TcpStream::connect(self.address).await.unwrap();
        self.tls.connect("localhost".try_into().unwrap(), stream).await.unwrap()
    }
}

#[derive(Clone)]
pub(crate) struct Client {
    api: ApiServer,
    user: User,
    headers: Vec<(&'static str, String)>,
}

impl Client {
    /// An in-process client.
    pub(crate) fn new(api: &ApiServer, user: &str, groups: &[&str]) -> Client {
        Client { api: api.clone(), user: User::new(user, groups.iter().copied()), headers: Vec::new() }
    }

    /// Sends a request and returns the response with its body unread.
    pub(crate) async fn send(&self, method: Method, path: &str, kind: &str, body: Option<&Value>) -> Response<Body> {
        let bytes = body.map(|value| serde_json::to_vec(value).unwrap()).unwrap_or_default();
        let mut request =
            Request::builder().method(method).uri(path).header("content-type", kind).header("user-agent", "test/1");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Full::new(Bytes::from(bytes))).unwrap();
        self.api.service_for(self.user.clone()).call(request).await.unwrap()
    }

    /// Returns a client that also sends these headers.
    pub(crate) fn with(&self, headers: &[(&'static str, &str)]) -> Client {
        let headers = headers.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Client { headers, ..self.clone() }
    }

    async fn json(&self, method: Method, path: &str, kind: &str, body: Option<&Value>) -> (u16, Value) {
        let response = self.send(method, path, kind, body).await;
        let code = response.status().as_u16();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&bytes).unwrap_or(Value::Null))
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, Value) {
        self.json(Method::GET, path, "application/json", None).await
    }

    /// Sends a GET for a Table, as `kubectl get` does.
    pub(crate) async fn table(&self, path: &str) -> Value {
        let accept = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        let request = Request::get(path).header("accept", accept).body(Full::new(Bytes::new())).unwrap();
        let response = self.api.service_for(self.user.clone()).call(request).await.unwrap();
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
    }

    /// Sends a GET without a User-Agent, as rk's controllers do.
    pub(crate) async fn get_as_component(&self, path: &str) -> Value {
        let request = Request::get(path).body(Full::new(Bytes::new())).unwrap();
        let response = self.api.service_for(self.user.clone()).call(request).await.unwrap();
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
    }

    pub(crate) async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        self.json(Method::POST, path, "application/json", Some(&body)).await
    }

    pub(crate) async fn put(&self, path: &str, body: &Value) -> (u16, Value) {
        self.json(Method::PUT, path, "application/json", Some(body)).await
    }

    pub(crate) async fn patch(&self, path: &str, kind: &str, body: Value) -> (u16, Value) {
        self.json(Method::PATCH, path, kind, Some(&body)).await
    }

    pub(crate) async fn delete(&self, path: &str) -> (u16, Value) {
        self.json(Method::DELETE, path, "application/json", None).await
    }

    /// Creates an object and asserts success.
    pub(crate) async fn create(&self, path: &str, body: Value) -> Value {
        let (code, made) = self.post(path, body).await;
        assert_eq!(code, 201, "{made}");
        made
    }

    /// Polls until `accept` returns true for the response.
    pub(crate) async fn until(&self, path: &str, accept: impl Fn(u16, &Value) -> bool) -> Value {
        let asked = tokio::time::timeout(TIMEOUT, async {
            let mut pause = tokio::time::interval(Duration::from_millis(20));
            loop {
                pause.tick().await;
                let (code, value) = self.get(path).await;
                if accept(code, &value) {
                    return value;
                }
            }
        });
        asked.await.unwrap_or_else(|_| panic!("{path} does not become what is wanted"))
    }
}
