//! Mock external services: an identity provider and webhooks. They serve HTTPS on loopback.

use std::{convert::Infallible, net::SocketAddr, path::PathBuf, sync::Arc};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD as B64};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use parking_lot::Mutex;
use pki::Leaf;
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_rustls::TlsAcceptor;

use crate::server::Server;

type Responder = dyn Fn(&str, Value) -> (u16, String) + Send + Sync;

/// A mock service that runs until it is dropped. Its handler can be replaced.
pub(crate) struct MockService {
    pub(crate) address: SocketAddr,
    answer: Arc<Mutex<Arc<Responder>>>,
    task: JoinHandle<()>,
}

impl Drop for MockService {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl MockService {
    /// Listens on a new port, or the given one, with a certificate from the server's CA.
    pub(crate) async fn start(
        server: &Server,
        port: u16,
        answer: impl Fn(&str, Value) -> (u16, String) + Send + Sync + 'static,
    ) -> MockService {
        let leaf = Leaf::Server {
            common_name: "stranger".into(),
            dns_names: vec!["localhost".into(), "stranger.default.svc".into()],
            addresses: vec![[127, 0, 0, 1].into()],
        };
        let pair = server.ca().issue(&leaf, Timestamp::now()).unwrap();
        let chain = vec![CertificateDer::from_pem_slice(pair.cert_pem.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = TlsAcceptor::from(Arc::new(builder.with_no_client_auth().with_single_cert(chain, key).unwrap()));
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let answer: Arc<Mutex<Arc<Responder>>> = Arc::new(Mutex::new(Arc::new(answer)));
        let shared = answer.clone();
        let task = tokio::spawn(async move {
            // Connections end with this task, as they would with a process.
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (tls, answer) = (tls.clone(), shared.clone());
                connections.spawn(async move {
                    let Ok(stream) = tls.accept(stream).await else { return };
                    let service = service_fn(|request| reply(answer.clone(), request));
                    drop(http1::Builder::new().serve_connection(TokioIo::new(stream), service).await);
                });
            }
        });
        MockService { address, answer, task }
    }

    pub(crate) fn set_handler(&self, answer: impl Fn(&str, Value) -> (u16, String) + Send + Sync + 'static) {
        *self.answer.lock() = Arc::new(answer);
    }

    /// Exposes the mock as the Service `stranger`, with an endpoint that the test dialer maps to this host.
    pub(crate) async fn serve(&self, server: &Server) {
        let admin = server.admin();
        let service = json!({"metadata": {"name": "stranger"}, "spec": {"ports": [{"port": 443}]}});
        admin.create("/api/v1/namespaces/default/services", service).await;
        let slice = json!({
            "metadata": {"name": "stranger-1", "labels": {"kubernetes.io/service-name": "stranger"}},
            "addressType": "IPv4", "ports": [{"name": "", "port": self.address.port()}],
            "endpoints": [{"addresses": ["10.42.0.9"]}],
        });
        admin.create("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await;
    }

    /// A kubeconfig file for the mock.
    pub(crate) fn kubeconfig(&self, server: &Server) -> PathBuf {
        let path = server.dir().join(format!("hook-{}.yaml", self.address.port()));
        std::fs::write(server.dir().join("hook-ca.pem"), server.ca().cert_pem()).unwrap();
        let address = self.address;
        let text = format!(
            "current-context: c\nclusters: [{{name: c, cluster: {{server: \"https://{address}/ask\", certificate-authority: hook-ca.pem}}}}]\ncontexts: [{{name: c, context: {{cluster: c}}}}]\n"
        );
        std::fs::write(&path, text).unwrap();
        path
    }
}

async fn reply(
    answer: Arc<Mutex<Arc<Responder>>>,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let answer = answer.lock().clone();
    let (code, text) = answer(&path, serde_json::from_slice(&body).unwrap_or_default());
    Ok(Response::builder().status(code).body(Full::new(Bytes::from(text))).unwrap())
}

/// A key of an identity provider.
pub(crate) struct Key {
    pair: EcdsaKeyPair,
    id: &'static str,
}

impl Key {
    pub(crate) fn new(id: &'static str) -> Key {
        let random = SystemRandom::new();
        let der = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
        Key { pair: EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der.as_ref(), &random).unwrap(), id }
    }

    fn public(&self) -> Value {
        let point = self.pair.public_key().as_ref();
        let (x, y) = (B64.encode(&point[1..33]), B64.encode(&point[33..]));
        json!({"kty": "EC", "crv": "P-256", "use": "sig", "kid": self.id, "x": x, "y": y})
    }

    /// A token from the provider at `issuer` for the client `rk`, with additional claims.
    pub(crate) fn token(&self, issuer: &str, claims: Value) -> String {
        let mut all = json!({"iss": issuer, "aud": "rk", "exp": Timestamp::now().as_second() + 600});
        all.as_object_mut().unwrap().extend(claims.as_object().unwrap().clone());
        let header = json!({"alg": "ES256", "kid": self.id});
        let signed = format!("{}.{}", B64.encode(header.to_string()), B64.encode(all.to_string()));
        let signature = self.pair.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
        format!("{signed}.{}", B64.encode(signature.as_ref()))
    }
}

/// The handler of an identity provider with this key.
pub(crate) fn provider(issuer: String, key: &Key) -> impl Fn(&str, Value) -> (u16, String) + Send + Sync + 'static {
    let keys = json!({"keys": [{"kty": "oct", "k": "x"}, key.public()]}).to_string();
    move |path, _| match path {
        "/.well-known/openid-configuration" => {
            (200, json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")}).to_string())
        }
        "/keys" => (200, keys.clone()),
        _ => (404, String::new()),
    }
}
