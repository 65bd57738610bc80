//! An ACME client (RFC 8555) with the `http-01` and `tls-alpn-01` (RFC 8737) challenges.

use super::signing::{Registration, RequestSigner};
use super::transport::{Rejected, Transport, describe, is_temporary};
use anyhow::{Context, anyhow, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use client::Dialer;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use instant_acme::{
    AuthorizationHandle, AuthorizationStatus, CertificateIdentifier, ChallengeType, Error, Identifier, Key, NewOrder,
    Order, OrderStatus,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use std::panic::AssertUnwindSafe;
use std::time::Duration;
use url::Url;

/// How often an authorization or order is polled before giving up.
const MAX_POLLS: u32 = 60;

/// An ACME challenge type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChallengeKind {
    /// `http-01`, on port 80.
    Http,
    /// `tls-alpn-01`, on port 443.
    Tls,
}

/// The challenge types, in the order in which they are tried.
pub(crate) const CHALLENGE_TYPES: [ChallengeKind; 2] = [ChallengeKind::Http, ChallengeKind::Tls];

impl ChallengeKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Http => "http-01",
            Self::Tls => "tls-alpn-01",
        }
    }

    fn challenge_type(self) -> ChallengeType {
        match self {
            Self::Http => ChallengeType::Http01,
            Self::Tls => ChallengeType::TlsAlpn01,
        }
    }
}

/// A failure of one challenge type. Another type may still succeed.
#[derive(Debug, thiserror::Error)]
enum ChallengeError {
    #[error("the ACME server does not offer the {0} challenge")]
    NotOffered(&'static str),
    #[error("{0} validation failed: {1}")]
    ValidationFailed(&'static str, String),
}

/// Publishes tokens and their responses to all nodes. `tls-alpn-01` responses start with the host.
pub(crate) type Publish<'a> = &'a (dyn Fn(Vec<(String, String)>) -> BoxFuture<'a, anyhow::Result<()>> + Send + Sync);

/// The private key of an ACME account: ECDSA P-256, stored as PKCS #8.
pub(crate) struct AccountKey(Key, PrivatePkcs8KeyDer<'static>);

impl AccountKey {
    /// Returns a new key in its stored form.
    pub(crate) fn generate() -> anyhow::Result<Vec<u8>> {
        Ok(Key::generate_pkcs8().context("cannot generate the ACME account key")?.1.secret_pkcs8_der().to_vec())
    }

    pub(crate) fn read(stored: &[u8]) -> anyhow::Result<Self> {
        let key = Key::from_pkcs8_der(stored.into()).context("cannot parse the ACME account key")?;
        Ok(Self(key, stored.to_vec().into()))
    }
}

/// An ACME account.
pub(crate) struct Account {
    inner: instant_acme::Account,
    transport: Transport,
    /// The polling interval.
    pause: Duration,
}

impl Account {
    /// Registers the account, or finds the existing one.
    pub(crate) async fn open(
        dialer: Dialer,
        directory: &str,
        key: AccountKey,
        registration: Registration,
        pause: Duration,
    ) -> anyhow::Result<Self> {
        // The library panics on a URL that is not a valid `Uri`. Parsing as a `Url` also removes surrounding
        // whitespace.
        let invalid = || format!("invalid ACME directory URL {directory:?}");
        let url = String::from(Url::parse(directory).with_context(invalid)?);
        url.parse::<Uri>().with_context(invalid)?;
        let transport = Transport::new(dialer, RequestSigner::new(key.1.secret_pkcs8_der(), registration)?, pause);
        let builder = instant_acme::Account::builder_with_http(Box::new(transport.clone()));
        let (inner, _) = builder.create_from_key((key.0, key.1.into()), url).await?;
        Ok(Self { inner, transport, pause })
    }

    /// Returns a certificate chain for `hosts` and its key, both PEM. Tries the challenge types in order. `replaces` is
    /// the certificate that is renewed.
    pub(crate) async fn obtain(
        &mut self,
        hosts: &[String],
        replaces: Option<&CertificateIdentifier<'static>>,
        ways: &[ChallengeKind],
        publish: Publish<'_>,
    ) -> anyhow::Result<(String, String)> {
        let mut unmet = Vec::new();
        for way in ways {
            match self.order(hosts, replaces, *way, publish).await {
                Err(error) if error.is::<ChallengeError>() => unmet.push(error.to_string()),
                outcome => return outcome,
            }
        }
        bail!("{}", unmet.join("; "))
    }

    async fn new_order(
        &self,
        hosts: &[String],
        replaces: Option<&CertificateIdentifier<'static>>,
    ) -> Result<Order, Error> {
        let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
        if let Some(replaces) = replaces {
            match self.inner.new_order(&NewOrder::new(&identifiers).replaces(replaces.clone())).await {
                // The CA has no renewal information, did not issue that certificate, or has already replaced it.
                Err(error) if Rejected::find(&error).is_none_or(|rejected| !is_temporary(rejected.status)) => {
                    tracing::debug!(%error, "cannot order the certificate as a replacement; ordering it as a new one");
                }
                result => return result,
            }
        }
        self.inner.new_order(&NewOrder::new(&identifiers)).await
    }

    async fn order(
        &mut self,
        hosts: &[String],
        replaces: Option<&CertificateIdentifier<'static>>,
        way: ChallengeKind,
        publish: Publish<'_>,
    ) -> anyhow::Result<(String, String)> {
        let mut order = self.new_order(hosts, replaces).await?;
        self.authorize(&mut order, way, publish).await?;
        let (key, request) = pki::authority::host_request(hosts)?;
        order.finalize_csr(&request).await?;
        for _ in 0..MAX_POLLS {
            self.transport.wait_to_poll().await;
            let status = order.refresh().await?.status;
            ensure!(status != OrderStatus::Invalid, "the ACME server marked the order as invalid");
            if status == OrderStatus::Valid
                && let Some(chain) = order.certificate().await?
            {
                return Ok((chain, key));
            }
            tokio::time::sleep(self.pause).await;
        }
        bail!("timed out waiting for the ACME server to issue the certificate")
    }

    /// Completes the order's authorizations.
    async fn authorize(&self, order: &mut Order, way: ChallengeKind, publish: Publish<'_>) -> anyhow::Result<()> {
        let (mut responses, mut authorizations) = (Vec::new(), order.authorizations());
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            let challenge =
                authorization.challenge(way.challenge_type()).ok_or(ChallengeError::NotOffered(way.name()))?;
            let proof = challenge.key_authorization();
            let key_authorization = match way {
                ChallengeKind::Http => proof.as_str().to_owned(),
                ChallengeKind::Tls => {
                    format!("{} {}", challenge.identifier(), BASE64_URL_SAFE_NO_PAD.encode(proof.digest()))
                }
            };
            responses.push((challenge.token.clone(), key_authorization));
        }
        if responses.is_empty() {
            return Ok(());
        }
        publish(responses).await.context("cannot publish the challenge responses to the nodes")?;
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Valid
                && let Some(mut challenge) = authorization.challenge(way.challenge_type())
            {
                match challenge.set_ready().await {
                    // A server that validates at once reports a failure here. The authorization has the final result.
                    Err(Error::Api(problem)) => tracing::debug!(%problem, "ACME challenge reported an error"),
                    result => result?,
                }
            }
        }
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Valid {
                self.wait_for(authorization, way).await?;
            }
        }
        Ok(())
    }

    async fn wait_for(&self, mut authorization: AuthorizationHandle<'_>, way: ChallengeKind) -> anyhow::Result<()> {
        for _ in 0..MAX_POLLS {
            self.transport.wait_to_poll().await;
            let state = authorization.refresh().await?;
            match state.status {
                AuthorizationStatus::Valid => return Ok(()),
                AuthorizationStatus::Pending => tokio::time::sleep(self.pause).await,
                _ => {
                    let problem = state.challenges.iter().find_map(|challenge| challenge.error.as_ref());
                    return Err(ChallengeError::ValidationFailed(way.name(), describe(problem)).into());
                }
            }
        }
        bail!("timed out waiting for the ACME server to validate the challenge")
    }
}

/// Turns a panic into an error. The ACME library panics on some invalid responses, such as a malformed `newNonce` URL.
pub(crate) async fn catch_panic<T>(order: BoxFuture<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    let outcome = AssertUnwindSafe(order).catch_unwind().await;
    outcome.unwrap_or_else(|_| Err(anyhow!("the ACME client panicked; the server may have sent an invalid response")))
}

/// Tests against a fake ACME server on loopback that verifies signatures, nonces and challenge responses.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::acme::renewal_info::{self, RenewalSchedule, certificate_id};
    use crate::acme::signing::ExternalAccount;
    use bytes::Bytes;
    use http::Request;
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::server::conn::http1 as server;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use parking_lot::Mutex;
    use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
    use rustls::pki_types::ServerName;
    use serde_json::{Value, json};
    use std::collections::{BTreeMap, BTreeSet};
    use std::convert::Infallible;
    use std::net::SocketAddr;
    use std::sync::Arc;
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsConnector;

    #[derive(Default)]
    struct FakeAcmeServer {
        base: String,
        nonces: BTreeSet<String>,
        given: usize,
        /// The account's public key.
        account: Option<Vec<u8>>,
        /// The challenge type that it validates.
        asked: Option<&'static str>,
        /// The host's challenge responses, by token.
        host: Arc<Mutex<BTreeMap<String, String>>>,
        /// The host's TLS address, and the certificate it presented.
        proxy_address: Option<SocketAddr>,
        shown: Vec<u8>,
        request: Option<Vec<u8>>,
        requires_contact: bool,
        /// Replaces the path of the `newNonce` URL.
        nonce_path: Option<&'static str>,
        /// The public key and the contacts of the last registered account.
        registered: Arc<Mutex<(Vec<u8>, Value)>>,
        /// Statuses that replace the next responses for a path, after the nonce is used.
        failures: Vec<(&'static str, u16)>,
        /// A path, and the `Retry-After` of its responses.
        retry_after: Option<(&'static str, &'static str)>,
        /// The HMAC key of the external account `customer-1`, if a binding is required.
        external_key: Option<&'static [u8]>,
        has_renewal_info: bool,
        /// The `replaces` field of each `newOrder` request.
        orders: Arc<Mutex<Vec<Value>>>,
    }

    fn decode(text: &Value) -> Vec<u8> {
        BASE64_URL_SAFE_NO_PAD.decode(text.as_str().unwrap()).unwrap()
    }

    impl FakeAcmeServer {
        fn nonce(&mut self) -> String {
            self.given += 1;
            let nonce = format!("n{}", self.given);
            self.nonces.insert(nonce.clone());
            nonce
        }

        /// Returns the status, `Location` and body.
        fn key_authorization(&mut self, path: &str, body: &[u8]) -> (u16, &'static str, Value) {
            if path == "/directory" {
                let at = |path: &str| format!("{}{path}", self.base);
                let all = json!({"newNonce": at(self.nonce_path.unwrap_or("/nonce")), "newAccount": at("/account"),
                    "newOrder": at("/order"), "renewalInfo": self.has_renewal_info.then(|| at("/renewal"))});
                return (200, "", all);
            }
            if path.strip_prefix("/renewal/") == Some(renewal_info::tests::ID) {
                let window = json!({"start": "2026-01-10T00:00:00Z", "end": "2026-01-11T00:00:00Z"});
                return (200, "", json!({"suggestedWindow": window}));
            }
            if path == "/nonce" {
                return (200, "", Value::Null);
            }
            let signed: Value = serde_json::from_slice(body).unwrap();
            let protected: Value = serde_json::from_slice(&decode(&signed["protected"])).unwrap();
            let fresh = self.nonces.remove(protected["nonce"].as_str().unwrap());
            // Reject the first nonce as stale.
            if !fresh || self.given <= 2 {
                return (400, "", json!({"type": "urn:ietf:params:acme:error:badNonce"}));
            }
            assert_eq!(protected["url"], format!("{}{path}", self.base));
            if let Some(key) = protected.get("jwk") {
                self.account = Some([vec![4], decode(&key["x"]), decode(&key["y"])].concat());
            }
            let text = format!("{}.{}", signed["protected"].as_str().unwrap(), signed["payload"].as_str().unwrap());
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, self.account.clone().unwrap());
            key.verify(text.as_bytes(), &decode(&signed["signature"])).unwrap();
            let payload: Value = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
            if let Some(index) = self.failures.iter().position(|failure| failure.0 == path) {
                return (self.failures.remove(index).1, "", json!("not a problem document"));
            }
            if let Some(key) = self.external_key.filter(|_| path == "/account")
                && !is_bound(&payload["externalAccountBinding"], &protected, key)
            {
                return (403, "", json!({"type": "urn:ietf:params:acme:error:externalAccountRequired"}));
            }
            self.known(path, &payload)
        }

        fn known(&mut self, path: &str, payload: &Value) -> (u16, &'static str, Value) {
            let at = |path: &str| format!("{}{path}", self.base);
            let order = |status: &str| {
                json!({"status": status, "authorizations": [at("/authorization")], "finalize": at("/finalize"),
                "certificate": (status == "valid").then(|| at("/certificate"))})
            };
            match path {
                "/account" if self.requires_contact && payload["contact"] == json!([]) => {
                    (400, "", json!({"type": "urn:ietf:params:acme:error:invalidContact"}))
                }
                "/account" | "/accounts/1" => {
                    *self.registered.lock() = (self.account.clone().unwrap(), payload["contact"].clone());
                    (if path == "/account" { 201 } else { 200 }, "/accounts/1", json!({"status": "valid"}))
                }
                "/order" => {
                    self.asked = None;
                    let (mut orders, mut order) = (self.orders.lock(), order("pending"));
                    order["replaces"] = payload["replaces"].clone();
                    let is_replaced = order["replaces"].is_string() && orders.contains(&order["replaces"]);
                    orders.push(order["replaces"].clone());
                    match is_replaced {
                        true => (409, "", json!({"type": "urn:ietf:params:acme:error:alreadyReplaced"})),
                        false => (201, "/orders/1", order),
                    }
                }
                "/authorization" => {
                    let told = self.host.lock().get("t0ken").cloned().unwrap_or_default();
                    let met = match self.asked {
                        None => None,
                        Some("http-01") => Some(told.starts_with("t0ken.")),
                        Some(_) => Some(is_shown(&told, &self.shown)),
                    };
                    let status = met.map_or("pending", |met| if met { "valid" } else { "invalid" });
                    let error = (status == "invalid").then(|| json!({"detail": "nothing there"}));
                    let challenges = ["http-01", "tls-alpn-01"].map(|kind| {
                    json!({"type": kind, "url": at(&format!("/challenge/{kind}")), "token": "t0ken", "status": status,
                        "error": error})
                });
                    let host = json!({"type": "dns", "value": "shop.example"});
                    (200, "", json!({"status": status, "identifier": host, "challenges": challenges}))
                }
                "/challenge/http-01" | "/challenge/tls-alpn-01" => {
                    self.asked = Some(if path.ends_with("http-01") { "http-01" } else { "tls-alpn-01" });
                    (200, "", json!({"type": self.asked, "url": at(path), "status": "processing"}))
                }
                "/finalize" => {
                    self.request = Some(decode(&payload["csr"]));
                    (200, "", order("processing"))
                }
                "/orders/1" => (200, "", order(if self.request.is_some() { "valid" } else { "ready" })),
                "/certificate" => (200, "", json!("CHAIN")),
                _ => (404, "", json!({"detail": "no such path"})),
            }
        }
    }

    /// Verifies an external account binding against the protected header of its `newAccount` request.
    fn is_bound(binding: &Value, outer: &Value, key: &[u8]) -> bool {
        let Some((protected, payload)) = binding["protected"].as_str().zip(binding["payload"].as_str()) else {
            return false;
        };
        let parse = |name: &str| serde_json::from_slice::<Value>(&decode(&binding[name])).unwrap();
        assert_eq!(parse("protected"), json!({"alg": "HS256", "kid": "customer-1", "url": outer["url"]}));
        assert_eq!(parse("payload"), outer["jwk"]);
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key);
        ring::hmac::verify(&key, format!("{protected}.{payload}").as_bytes(), &decode(&binding["signature"])).is_ok()
    }

    /// Fetches the host's challenge certificate.
    async fn look(proxy_address: SocketAddr) -> Vec<u8> {
        let mut config = egress::tls::Verifier::no_checks().into_config().unwrap();
        config.alpn_protocols = vec![b"acme-tls/1".to_vec()];
        let stream = TcpStream::connect(proxy_address).await.unwrap();
        let name = ServerName::try_from("shop.example").unwrap();
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
        let (_, tls) = stream.get_ref();
        assert_eq!(tls.alpn_protocol(), Some(&b"acme-tls/1"[..]));
        tls.peer_certificates().unwrap()[0].to_vec()
    }

    /// Whether the certificate has the RFC 8737 extension for the published digest.
    fn is_shown(told: &str, certificate: &[u8]) -> bool {
        let Some(("shop.example", digest)) = told.split_once(' ') else { return false };
        let kind = [0x06, 0x08, 0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x1f];
        let has = |part: &[u8]| certificate.windows(part.len()).any(|window| window == part);
        has(&kind) && has(&decode(&json!(digest)))
    }

    /// Starts the server and returns its URL.
    async fn start(authority: FakeAcmeServer) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let base = format!("http://{}", listener.local_addr().unwrap());
        let authority = Arc::new(Mutex::new(FakeAcmeServer { base: base.clone(), ..authority }));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let authority = authority.clone();
                let service = service_fn(move |request: Request<Incoming>| {
                    let authority = authority.clone();
                    async move {
                        let path = request.uri().path().to_owned();
                        let body = request.into_body().collect().await.unwrap().to_bytes();
                        let proxy_address = authority.lock().proxy_address.filter(|_| path == "/challenge/tls-alpn-01");
                        if let Some(proxy_address) = proxy_address {
                            let shown = look(proxy_address).await;
                            authority.lock().shown = shown;
                        }
                        let mut authority = authority.lock();
                        let (status, location, body) = authority.key_authorization(&path, &body);
                        let response =
                            http::Response::builder().status(status).header("replay-nonce", authority.nonce());
                        let mut response = response.header("location", format!("{}{location}", authority.base));
                        if let Some((_, seconds)) = authority.retry_after.filter(|(only, _)| *only == path) {
                            response = response.header("retry-after", seconds);
                        }
                        Ok::<_, Infallible>(response.body(Full::new(Bytes::from(body.to_string()))).unwrap())
                    }
                });
                tokio::spawn(server::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        base
    }

    fn registration() -> Registration {
        Registration { email: Some("a@shop.example".to_owned()), external_account: None }
    }

    /// Starts the server. Then gets a certificate with `http-01` from it, `count` times.
    async fn issue(server: FakeAcmeServer, replaces: Option<&str>, count: usize) -> anyhow::Result<()> {
        let host = Arc::clone(&server.host);
        let mut account = account(&start(server).await).await;
        let publish = |responses: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
            host.lock().extend(responses);
            Box::pin(async { Ok(()) })
        };
        let (hosts, replaces) = (["shop.example".to_owned()], replaces.and_then(certificate_id));
        for _ in 0..count {
            let (chain, _) = account.obtain(&hosts, replaces.as_ref(), &[ChallengeKind::Http], &publish).await?;
            assert!(chain.contains("CHAIN"));
        }
        Ok(())
    }

    #[tokio::test]
    async fn an_order_survives_429_and_5xx() {
        let paths = ["/order", "/authorization", "/finalize", "/orders/1", "/certificate"];
        let failures = paths.into_iter().flat_map(|path| [429, 500, 502, 503].map(|status| (path, status))).collect();
        let orders: Arc<Mutex<Vec<Value>>> = Arc::default();
        issue(FakeAcmeServer { failures, orders: Arc::clone(&orders), ..FakeAcmeServer::default() }, None, 1)
            .await
            .unwrap();
        assert_eq!(orders.lock().len(), 1);
        let server = FakeAcmeServer { failures: vec![("/orders/1", 503); 6], ..FakeAcmeServer::default() };
        assert!(issue(server, None, 1).await.unwrap_err().to_string().contains("503"));
    }

    #[tokio::test]
    async fn waits_for_retry_after() {
        for (path, failures) in [("/finalize", Vec::new()), ("/orders/1", vec![("/orders/1", 429)])] {
            let began = std::time::Instant::now();
            let server = FakeAcmeServer { failures, retry_after: Some((path, "1")), ..FakeAcmeServer::default() };
            issue(server, None, 1).await.unwrap();
            assert!(began.elapsed() >= Duration::from_secs(1), "{path}");
        }
    }

    #[tokio::test]
    async fn a_long_retry_after_becomes_the_backoff() {
        for (seconds, hours) in [("10800", 3), ("18446744073709551615", 24)] {
            let (failures, retry_after) = (vec![("/order", 429)], Some(("/order", seconds)));
            let server = FakeAcmeServer { failures, retry_after, ..FakeAcmeServer::default() };
            let error = issue(server, None, 1).await.unwrap_err();
            assert_eq!(crate::acme::retry_delay(0, &error), Duration::from_secs(hours * 3600));
        }
    }

    #[tokio::test]
    async fn registers_with_an_external_account_binding() {
        let server = FakeAcmeServer { external_key: Some(b"\xfb\xff".as_slice()), ..FakeAcmeServer::default() };
        let directory = start(server).await + "/directory";
        for (hmac_key, is_accepted) in [("-_8", true), ("+/8=\n", true), ("AAAA", false)] {
            let encode = |text: &str| base64::prelude::BASE64_STANDARD.encode(text);
            let secret = json!({"data": {"key-id": encode("customer-1"), "hmac-key": encode(hmac_key)}});
            let external = ExternalAccount::from_secret(&serde_json::from_value(secret).unwrap()).unwrap();
            let registration = Registration { email: None, external_account: Some(external) };
            let dialer = Dialer::new(client::tls::unverified().unwrap());
            let key = AccountKey::read(&AccountKey::generate().unwrap()).unwrap();
            let account = Account::open(dialer, &directory, key, registration, Duration::ZERO).await;
            assert_eq!(account.is_ok(), is_accepted, "{hmac_key}");
        }
    }

    #[tokio::test]
    async fn a_renewal_names_the_old_certificate_if_the_ca_accepts_that() {
        let (chain, id) = (renewal_info::tests::certificate(), renewal_info::tests::ID);
        for (has_renewal_info, wanted) in [(true, json!([id, id, null])), (false, json!([null, null]))] {
            let orders: Arc<Mutex<Vec<Value>>> = Arc::default();
            let server = FakeAcmeServer { has_renewal_info, orders: Arc::clone(&orders), ..FakeAcmeServer::default() };
            issue(server, Some(&chain), 2).await.unwrap();
            assert_eq!(Value::Array(orders.lock().clone()), wanted);
        }
    }

    #[tokio::test]
    async fn the_ca_can_request_an_early_renewal() {
        let (chain, now) = (renewal_info::tests::certificate(), "2026-01-12T00:00:00Z".parse().unwrap());
        for has_renewal_info in [true, false] {
            let base = start(FakeAcmeServer { has_renewal_info, ..FakeAcmeServer::default() }).await;
            let mut schedule = RenewalSchedule::default();
            let dialer = Ok(Dialer::new(client::tls::unverified().unwrap()));
            schedule.record(renewal_info::check(dialer, base + "/directory", vec![chain.clone()]).await);
            assert_eq!(crate::acme::is_due(&chain, schedule.renew_at(&chain), now), has_renewal_info);
        }
    }

    async fn account(base: &str) -> Account {
        let dialer = Dialer::new(client::tls::unverified().unwrap());
        let key = AccountKey::read(&AccountKey::generate().unwrap()).unwrap();
        let directory = format!("{base}/directory");
        Account::open(dialer, &directory, key, registration(), Duration::ZERO).await.unwrap()
    }

    #[tokio::test]
    async fn issues_a_certificate_with_http_01() {
        let host: Arc<Mutex<BTreeMap<String, String>>> = Arc::default();
        let base = start(FakeAcmeServer { host: host.clone(), ..FakeAcmeServer::default() }).await;
        let publish = |responses: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
            host.lock().extend(responses);
            Box::pin(async { Ok(()) })
        };
        let (chain, key) =
            account(&base).await.obtain(&["shop.example".to_owned()], None, &CHALLENGE_TYPES, &publish).await.unwrap();
        assert!(chain.contains("CHAIN") && key.contains("PRIVATE KEY"));
    }

    #[tokio::test]
    async fn reports_why_validation_failed() {
        let base = start(FakeAcmeServer::default()).await;
        let publish = |_: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> { Box::pin(async { Ok(()) }) };
        let error = account(&base)
            .await
            .obtain(&["shop.example".to_owned()], None, &[ChallengeKind::Http], &publish)
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains("nothing there"), "{error:#}");
    }

    #[tokio::test]
    async fn falls_back_to_tls_alpn_01() {
        let proxy = proxy::Proxy::new(&client::tls::unverified().unwrap()).unwrap();
        let listener = proxy.open("127.0.0.1:0".parse().unwrap(), true).await.unwrap();
        let host: Arc<Mutex<BTreeMap<String, String>>> = Arc::default();
        let authority =
            FakeAcmeServer { host: host.clone(), proxy_address: Some(listener.address()), ..FakeAcmeServer::default() };
        let base = start(authority).await;
        let publish = |responses: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
            let (by_tls, by_http): (Vec<_>, Vec<_>) =
                responses.into_iter().partition(|(_, key_authorization)| key_authorization.contains(' '));
            assert_ne!(by_tls.is_empty(), by_http.is_empty());
            // Port 80 is unreachable.
            host.lock().extend(by_tls.clone());
            let proofs = by_tls.into_iter().map(crate::acme::challenge_entry).collect();
            proxy.set_table(proxy::internal::Table { proofs, ..proxy::internal::Table::default() });
            Box::pin(async { Ok(()) })
        };
        let hosts = ["shop.example".to_owned()];
        let error = account(&base).await.obtain(&hosts, None, &[ChallengeKind::Http], &publish).await.unwrap_err();
        assert!(error.to_string().contains("http-01"), "{error:#}");
        let (chain, _) = account(&base).await.obtain(&hosts, None, &CHALLENGE_TYPES, &publish).await.unwrap();
        assert!(chain.contains("CHAIN"));
    }

    #[tokio::test]
    async fn a_key_stored_by_an_earlier_release_is_registered_with_the_email_address() {
        use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ALGORITHM, EcdsaKeyPair, KeyPair};
        let random = ring::rand::SystemRandom::new();
        let stored = EcdsaKeyPair::generate_pkcs8(&ALGORITHM, &random).unwrap();
        let public =
            EcdsaKeyPair::from_pkcs8(&ALGORITHM, stored.as_ref(), &random).unwrap().public_key().as_ref().to_vec();
        let registered = Arc::default();
        let directory = start(FakeAcmeServer { registered: Arc::clone(&registered), ..FakeAcmeServer::default() })
            .await
            + "/directory";
        let (dialer, key) =
            (Dialer::new(client::tls::unverified().unwrap()), AccountKey::read(stored.as_ref()).unwrap());
        Account::open(dialer, &directory, key, registration(), Duration::ZERO).await.unwrap();
        assert_eq!(*registered.lock(), (public, json!(["mailto:a@shop.example"])));
    }

    #[tokio::test]
    async fn a_ca_that_requires_a_contact_gets_the_email_address() {
        let registered = Arc::default();
        let authority =
            FakeAcmeServer { requires_contact: true, registered: Arc::clone(&registered), ..FakeAcmeServer::default() };
        account(&start(authority).await).await;
        assert_eq!(registered.lock().1, json!(["mailto:a@shop.example"]));
    }

    async fn open(directory: &str, stored_key: &[u8]) -> anyhow::Result<Account> {
        let (dialer, key) = (Dialer::new(client::tls::unverified().unwrap()), AccountKey::read(stored_key).unwrap());
        Account::open(dialer, directory, key, registration(), Duration::ZERO).await
    }

    #[tokio::test]
    async fn a_ca_that_requires_a_contact_registers_the_stored_key() {
        use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ALGORITHM, EcdsaKeyPair, KeyPair};
        let stored = AccountKey::generate().unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&ALGORITHM, &stored, &ring::rand::SystemRandom::new()).unwrap();
        let registered = Arc::default();
        let authority =
            FakeAcmeServer { requires_contact: true, registered: Arc::clone(&registered), ..FakeAcmeServer::default() };
        open(&(start(authority).await + "/directory"), &stored).await.unwrap();
        assert_eq!(*registered.lock(), (pair.public_key().as_ref().to_vec(), json!(["mailto:a@shop.example"])));
    }

    #[tokio::test]
    async fn the_directory_url_is_trimmed_and_validated() {
        let (base, key) = (start(FakeAcmeServer::default()).await, AccountKey::generate().unwrap());
        for suffix in ["\n", " "] {
            open(&format!("{base}/directory{suffix}"), &key).await.unwrap();
        }
        let error = open("", &key).await.err().unwrap();
        assert!(error.to_string().contains("invalid ACME directory URL"), "{error:#}");
    }

    #[tokio::test]
    async fn a_malformed_nonce_url_is_an_error() {
        let directory =
            start(FakeAcmeServer { nonce_path: Some("/new nonce"), ..FakeAcmeServer::default() }).await + "/directory";
        let key = AccountKey::generate().unwrap();
        assert!(catch_panic(Box::pin(open(&directory, &key))).await.is_err());
    }
}
