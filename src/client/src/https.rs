//! The HTTPS transport: one HTTP/2 connection to one of several API servers ([`crate::servers`]), with failover
//! ([`transport`]). It uses TLS 1.3 (rustls and ring) and trusts a single CA.
//!
//! hickory resolves names, because a static executable must not call the C library's resolver.

mod connection;
#[cfg(test)]
mod fake_servers;
mod retry_policy;
mod transport;

use std::sync::Arc;

use futures::FutureExt;
use http::{HeaderValue, Request};
use kube::client::Body;
use objects::nodes::uplink::{METERED_HEADER, Uplink};
use rustls::client::ResolvesClientCert;

use self::transport::Transport;
use crate::dial::{DialError, Dialer, Target};
use crate::request_metrics::RequestTimer;
use crate::servers::ServerList;
use crate::tls::{self, Identity, TlsError};

/// The client's credentials.
#[derive(Clone)]
pub enum Credentials {
    Anonymous,
    /// A client certificate chain and its key, both PEM.
    Certificate {
        cert_pem: Vec<u8>,
        key_pem: Vec<u8>,
    },
    /// A rotating client certificate. Each new connection presents the current one.
    Changing(Arc<dyn ResolvesClientCert>),
    /// A bearer token.
    Token(String),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Anonymous => "Anonymous",
            Self::Certificate { .. } => "Certificate",
            Self::Changing(_) => "Changing",
            Self::Token(_) => "Token",
        })
    }
}

#[derive(Clone, Debug)]
pub struct HttpsConfig {
    pub servers: ServerList,
    /// The only certificates trusted, PEM.
    pub ca_pem: Vec<u8>,
    pub credentials: Credentials,
    /// Verify servers against the name that all API servers share instead of their address. Use this for discovered
    /// server lists, so that write access to the list is not enough to impersonate a server.
    pub by_name: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum HttpsError {
    #[error("the list of API servers is empty")]
    NoServers,
    #[error("{0:?} is not an https://HOST:PORT address")]
    BadServer(String),
    #[error("the token contains characters that are invalid in an HTTP header")]
    Token,
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// The reason why no connection could be established.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error("cannot reach any API server; last tried {server}")]
    Unreachable { server: String, source: DialError },
    #[error("HTTP/2 handshake with {server} failed")]
    Broken { server: String, source: hyper::Error },
    #[error("the list of API servers is empty")]
    NoServers,
}

/// A client of the servers in `config`. Must be called within a tokio runtime; connects on first use.
pub fn https(config: HttpsConfig) -> Result<kube::Client, HttpsError> {
    https_over(config, Uplink::Unmetered)
}

/// Like [`https`]. On a metered link, the client sends fewer pings and requests quieter watches.
#[doc(hidden)]
pub fn https_over(config: HttpsConfig, uplink: Uplink) -> Result<kube::Client, HttpsError> {
    let HttpsConfig { servers, ca_pem, credentials, by_name } = config;
    if servers.is_empty() {
        return Err(HttpsError::NoServers);
    }
    for server in servers.candidates() {
        Target::parse(&server).ok_or(HttpsError::BadServer(server))?;
    }
    let (identity, authorization) = match &credentials {
        Credentials::Anonymous | Credentials::Changing(_) => (None, None),
        Credentials::Certificate { cert_pem, key_pem } => (Some(Identity { cert_pem, key_pem }), None),
        Credentials::Token(token) => (None, Some(bearer(token)?)),
    };
    let mut tls = tls::trusting(&ca_pem, identity)?;
    if let Credentials::Changing(certificates) = &credentials {
        tls.client_auth_cert_resolver = certificates.clone();
    }
    tls.alpn_protocols = vec![b"h2".to_vec()];
    let dialer = Dialer::new(tls).or_by_proxy();
    let dialer = if by_name { dialer.to_api_server() } else { dialer };
    let transport = Transport::new(servers, dialer, authorization, uplink);
    let send = move |mut request: Request<Body>| {
        if uplink == Uplink::Metered {
            request.headers_mut().insert(METERED_HEADER, HeaderValue::from_static("true"));
        }

        let timer = RequestTimer::start(request.method());
        transport.clone().send(request).inspect(move |response| timer.record(response))
    };
    Ok(kube::Client::new(tower::service_fn(send), "default"))
}

fn bearer(token: &str) -> Result<HeaderValue, HttpsError> {
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).map_err(|_invalid| HttpsError::Token)?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rejects_an_empty_or_malformed_server_list() {
        let config = |servers: Vec<String>| HttpsConfig {
            servers: servers.into(),
            ca_pem: Vec::new(),
            credentials: Credentials::Anonymous,
            by_name: false,
        };
        assert!(matches!(https(config(vec![])), Err(HttpsError::NoServers)));
        let error = https(config(vec!["ftp://x".into()])).err().unwrap();
        assert_eq!(error.to_string(), "\"ftp://x\" is not an https://HOST:PORT address");
        assert!(matches!(https(config(vec!["https://10.0.0.1:6443".into()])), Err(HttpsError::Tls(TlsError::NoCa))));
    }

    #[test]
    fn a_token_is_not_printed() {
        assert_eq!(format!("{:?}", Credentials::Token("secret".into())), "Token");
        assert!(bearer("with\nnewline").is_err());
    }
}

/// Failover tests of the HTTPS transport against TLS servers on loopback.
#[cfg(test)]
mod wire_tests {
    use std::sync::Arc;
    use std::time::{Duration, Instant};

    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::api::{ObjectMeta, PostParams};

    use super::fake_servers::{Ca, Health, Server};
    use super::{HttpsConfig, https};
    use crate::servers::{KnownServers, ServerList};
    use crate::testing::FakeApi;
    use crate::{Api, Informer, Informers};

    /// Two servers of one cluster, and a client that is connected to the first.
    struct Pair {
        ca: Ca,
        api: FakeApi,
        first: Server,
        second: Server,
        servers: ServerList,
        client: kube::Client,
    }

    impl Pair {
        async fn start() -> Self {
            let (ca, api) = (Ca::new(), FakeApi::new());
            let (first, second) = (Server::start(&ca, &api).await, Server::start(&ca, &api).await);
            let servers = ServerList::new(vec![first.url.clone(), second.url.clone()]);
            let client = https(ca.config(servers.clone())).unwrap();
            let pair = Self { ca, api, first, second, servers, client };
            pair.put("before");
            pair.get("before").await.unwrap();
            assert_eq!((pair.first.connections(), pair.second.connections()), (1, 0));
            pair
        }

        fn put(&self, name: &str) {
            self.api.put(&object(name)).unwrap();
        }

        fn objects(&self) -> Api<ConfigMap> {
            Api::namespaced(self.client.clone(), "default")
        }

        /// Starts an informer for all objects and waits until it has seen one.
        async fn watched(&self) -> (Informers, Informer<ConfigMap>) {
            let informers = Informers::new(self.client.clone());
            let objects = informers.of::<ConfigMap>();
            objects.synced().await;
            self.put("watched");
            assert!(objects.until("default", "watched", |_| true).await);
            (informers, objects)
        }

        async fn get(&self, name: &str) -> kube::Result<ConfigMap> {
            self.objects().get(name).await
        }
    }

    fn object(name: &str) -> ConfigMap {
        let metadata =
            ObjectMeta { name: Some(name.into()), namespace: Some("default".into()), ..ObjectMeta::default() };
        ConfigMap { metadata, ..ConfigMap::default() }
    }

    #[tokio::test]
    async fn skips_dead_server_and_shares_one_connection() {
        let (ca, api) = (Ca::new(), FakeApi::new());
        api.put(&object("a")).unwrap();
        let server = Server::start(&ca, &api).await;
        let servers = ServerList::new(vec!["https://127.0.0.1:1".to_owned(), server.url.clone()]);
        let objects: Api<ConfigMap> = Api::namespaced(https(ca.config(servers.clone())).unwrap(), "default");
        let (one, two, three) = tokio::join!(objects.get("a"), objects.get("a"), objects.get("a"));
        assert!(one.is_ok() && two.is_ok() && three.is_ok());
        assert_eq!(server.connections(), 1);
        assert_eq!(servers.candidates()[0], server.url);
    }

    #[tokio::test]
    async fn rejects_server_with_untrusted_ca() {
        let server = Server::start(&Ca::new(), &FakeApi::new()).await;
        let client = https(Ca::new().config(vec![server.url].into())).unwrap();
        let error = client.apiserver_version().await.unwrap_err();
        let text = crate::format_error(&error);
        assert!(text.contains("invalid peer certificate"), "{text}");
    }

    #[tokio::test]
    async fn name_verification_rejects_a_node_certificate() {
        // Like a node's certificate: signed by the same CA, but valid only for the node's address.
        let ca = Ca::new();
        let node = Server::start(&ca, &FakeApi::new()).await;
        let server = Server::named(&ca, &FakeApi::new(), "kubernetes.default.svc").await;
        let read = async |at: &Server, by_name| {
            let config = HttpsConfig { by_name, ..ca.config(vec![at.url.clone()].into()) };
            Api::<ConfigMap>::namespaced(https(config).unwrap(), "default").get_opt("a").await
        };
        assert!(read(&node, false).await.is_ok() && read(&server, true).await.is_ok());
        assert!(read(&node, true).await.is_err() && read(&server, false).await.is_err());
        assert_eq!((node.count_requests("GET"), server.count_requests("GET")), (1, 1));
    }

    #[tokio::test]
    async fn reads_fail_over_when_server_dies() {
        let pair = Pair::start().await;
        pair.first.kill();
        pair.get("before").await.unwrap();
        assert_eq!(pair.second.connections(), 1);
        assert_eq!(pair.servers.candidates()[0], pair.second.url);
    }

    #[tokio::test]
    async fn retries_a_write_only_if_it_has_a_resource_version() {
        let pair = Pair::start().await;
        pair.first.set(Health::DiesAnswering);
        assert!(pair.objects().create(&PostParams::default(), &object("new")).await.is_err());
        assert_eq!(pair.second.count_requests("POST"), 0);
        assert!(pair.get("new").await.is_ok(), "it had been done");

        let pair = Pair::start().await;
        let mut read = pair.get("before").await.unwrap();
        read.data = Some([("a".to_owned(), "b".to_owned())].into());
        pair.first.set(Health::DiesAnswering);
        // The first server applied the write, so the second reports a conflict. The write is never applied twice.
        let outcome = pair.objects().replace("before", &PostParams::default(), &read).await;
        assert!(crate::retry::is_conflict(&outcome.unwrap_err()));
        assert_eq!(pair.second.count_requests("PUT"), 1);
    }

    #[tokio::test]
    async fn fails_over_from_frozen_server_in_10s_without_relist() {
        let pair = Pair::start().await;
        let (informers, objects) = pair.watched().await;
        assert_eq!(pair.first.count_requests("watch=true"), 1);
        pair.first.freeze();
        let frozen = Instant::now();
        pair.put("after");
        let (read, seen) = tokio::join!(pair.get("after"), objects.until("default", "after", |_| true));
        assert!(read.is_ok() && seen);
        let took = frozen.elapsed();
        assert!(took < Duration::from_secs(10), "{took:?}");
        assert_eq!((pair.second.count_requests("watch=true"), pair.second.count_requests("limit=")), (1, 0));
        informers.shutdown().await;
    }

    #[tokio::test]
    async fn watches_resume_on_next_server_when_one_dies() {
        let pair = Pair::start().await;
        let (informers, objects) = pair.watched().await;
        let died = Instant::now();
        pair.first.kill();
        pair.put("after");
        assert!(objects.until("default", "after", |_| true).await);
        assert!(died.elapsed() < Duration::from_secs(5), "{:?}", died.elapsed());
        assert_eq!((pair.second.count_requests("watch=true"), pair.second.count_requests("limit=")), (1, 0));
        informers.shutdown().await;
    }

    #[tokio::test]
    async fn fails_over_from_server_without_quorum() {
        let pair = Pair::start().await;
        let (informers, objects) = pair.watched().await;
        pair.first.set(Health::NoQuorum);
        pair.get("before").await.unwrap();
        pair.put("after");
        assert!(objects.until("default", "after", |_| true).await);
        assert_eq!((pair.first.count_requests("watch=true"), pair.second.count_requests("watch=true")), (1, 1));
        informers.shutdown().await;
    }

    #[tokio::test]
    async fn no_failover_while_no_server_is_ready() {
        let pair = Pair::start().await;
        pair.first.set(Health::NoQuorum);
        pair.second.set(Health::NoQuorum);
        for _ in 0..20 {
            let error = pair.get("before").await.unwrap_err();
            assert!(matches!(&error, kube::Error::Api(status) if status.code == 503), "{error}");
        }
        assert!(pair.first.connections() == 1 && pair.second.connections() <= 2, "no hot loop");
        assert_eq!(pair.first.count_requests("GET /api/v1"), 21);
        pair.first.set(Health::Works);
        pair.get("before").await.unwrap();
        assert_eq!(pair.first.connections(), 1);
    }

    #[tokio::test]
    async fn moves_to_the_preferred_server_without_losing_events() {
        let pair = Pair::start().await;
        let both = vec![pair.first.url.clone(), pair.second.url.clone()];
        let prefers_second = |seed: &String| {
            let list =
                ServerList::spread(Vec::new(), seed, KnownServers { servers: both.clone(), ..KnownServers::default() });
            list.candidates()[0] == pair.second.url
        };
        let seed = (0..).map(|number| number.to_string()).find(prefers_second).unwrap();
        let servers = ServerList::spread(vec![pair.first.url.clone()], &seed, KnownServers::default());
        assert!(!servers.rebalance(), "there is no choice");
        let client = https(pair.ca.config(servers.clone())).unwrap();
        let informers = Informers::new(client);
        let objects = informers.of::<ConfigMap>();
        objects.synced().await;
        assert!(servers.learn(both));
        assert!(servers.rebalance());
        let reads: Api<ConfigMap> = Api::namespaced(informers.client().clone(), "default");
        while servers.candidates()[0] != pair.second.url {
            reads.get("before").await.unwrap();
        }
        assert!(!servers.rebalance(), "it is there");
        // The watch moves to the second server when the old connection closes.
        let mut number = 0;
        while pair.second.count_requests("watch=true") == 0 {
            number += 1;
            pair.put(&format!("moving-{number}"));
            assert!(objects.until("default", &format!("moving-{number}"), |_| true).await);
        }
        assert_eq!(pair.second.count_requests("limit="), 0);
        informers.shutdown().await;
    }

    #[tokio::test]
    async fn fails_over_from_a_hanging_server() {
        let pair = Pair::start().await;
        pair.first.set(Health::Hangs);
        let hung = Instant::now();
        pair.get("before").await.unwrap();
        assert!(hung.elapsed() < Duration::from_secs(10), "{:?}", hung.elapsed());
        assert_eq!(pair.servers.candidates()[0], pair.second.url);
    }

    #[tokio::test]
    async fn connect_does_not_wait_for_an_unresponsive_server() {
        let (ca, api) = (Ca::new(), FakeApi::new());
        api.put(&object("a")).unwrap();
        let (frozen, works) = (Server::start(&ca, &api).await, Server::start(&ca, &api).await);
        frozen.freeze();
        let servers = ServerList::new(vec![frozen.url, works.url]);
        let objects: Api<ConfigMap> = Api::namespaced(https(ca.config(servers)).unwrap(), "default");
        let started = Instant::now();
        objects.get("a").await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(4), "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn backs_off_while_no_server_is_reachable() {
        let servers = ServerList::new(vec!["https://127.0.0.1:1".into()]);
        let client = Arc::new(https(Ca::new().config(servers)).unwrap());
        let started = tokio::time::Instant::now();
        let mut attempts = 0;
        while started.elapsed() < Duration::from_secs(60) {
            client.apiserver_version().await.unwrap_err();
            attempts += 1;
        }
        assert!((10..=30).contains(&attempts), "{attempts} attempts in a minute");
    }
}
