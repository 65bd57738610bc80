//! An authority on loopback that checks signatures, nonces and what hosts answer, as a real one does.

use super::*;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1 as server;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

#[derive(Default)]
struct Authority {
    base: String,
    nonces: BTreeSet<String>,
    given: usize,
    /// The account's public key.
    account: Option<Vec<u8>>,
    /// The challenge that it looks by.
    asked: Option<&'static str>,
    /// What the host answers, by token.
    host: Arc<Mutex<BTreeMap<String, String>>>,
    /// Where the host has TLS, and what it has shown there.
    door: Option<SocketAddr>,
    shown: Vec<u8>,
    request: Option<Vec<u8>>,
    requires_contact: bool,
    /// Replaces the path of the `newNonce` URL.
    nonce_path: Option<&'static str>,
    /// The public key and the contacts of the last registered account.
    registered: Arc<Mutex<(Vec<u8>, Value)>>,
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64_URL_SAFE_NO_PAD.decode(text.as_str().unwrap()).unwrap()
}

impl Authority {
    fn nonce(&mut self) -> String {
        self.given += 1;
        let nonce = format!("n{}", self.given);
        self.nonces.insert(nonce.clone());
        nonce
    }

    /// Status, address of what was made, body.
    fn answer(&mut self, path: &str, body: &[u8]) -> (u16, &'static str, Value) {
        if path == "/directory" {
            let at = |path: &str| format!("{}{path}", self.base);
            let all = json!({"newNonce": at(self.nonce_path.unwrap_or("/nonce")), "newAccount": at("/account"), "newOrder": at("/order")});
            return (200, "", all);
        }
        if path == "/nonce" {
            return (200, "", Value::Null);
        }
        let signed: Value = serde_json::from_slice(body).unwrap();
        let protected: Value = serde_json::from_slice(&decode(&signed["protected"])).unwrap();
        let fresh = self.nonces.remove(protected["nonce"].as_str().unwrap());
        // The first of all is refused, as if it were too old.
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
                *self.registered.lock().unwrap() = (self.account.clone().unwrap(), payload["contact"].clone());
                (if path == "/account" { 201 } else { 200 }, "/accounts/1", json!({"status": "valid"}))
            }
            "/order" => {
                self.asked = None;
                (201, "/orders/1", order("pending"))
            }
            "/authorization" => {
                let told = self.host.lock().unwrap().get("t0ken").cloned().unwrap_or_default();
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

/// The certificate that a host shows to authorities.
async fn look(door: SocketAddr) -> Vec<u8> {
    let mut config = egress::tls::Verifier::no_checks().into_config().unwrap();
    config.alpn_protocols = vec![b"acme-tls/1".to_vec()];
    let stream = TcpStream::connect(door).await.unwrap();
    let name = ServerName::try_from("shop.example").unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
    let (_, tls) = stream.get_ref();
    assert_eq!(tls.alpn_protocol(), Some(&b"acme-tls/1"[..]));
    tls.peer_certificates().unwrap()[0].to_vec()
}

/// Whether the certificate has the extension of RFC 8737 for what the host was told to show.
fn is_shown(told: &str, certificate: &[u8]) -> bool {
    let Some(("shop.example", digest)) = told.split_once(' ') else { return false };
    let kind = [0x06, 0x08, 0x2b, 0x06, 0x01, 0x05, 0x05, 0x07, 0x01, 0x1f];
    let has = |part: &[u8]| certificate.windows(part.len()).any(|window| window == part);
    has(&kind) && has(&decode(&json!(digest)))
}

/// Its address.
async fn start(authority: Authority) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let base = format!("http://{}", listener.local_addr().unwrap());
    let authority = Arc::new(Mutex::new(Authority { base: base.clone(), ..authority }));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let authority = authority.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let authority = authority.clone();
                async move {
                    let path = request.uri().path().to_owned();
                    let body = request.into_body().collect().await.unwrap().to_bytes();
                    let door = authority.lock().unwrap().door.filter(|_| path == "/challenge/tls-alpn-01");
                    if let Some(door) = door {
                        let shown = look(door).await;
                        authority.lock().unwrap().shown = shown;
                    }
                    let mut authority = authority.lock().unwrap();
                    let (status, location, body) = authority.answer(&path, &body);
                    let response = http::Response::builder().status(status).header("replay-nonce", authority.nonce());
                    let response = response.header("location", format!("{}{location}", authority.base));
                    Ok::<_, Infallible>(response.body(Full::new(Bytes::from(body.to_string()))).unwrap())
                }
            });
            tokio::spawn(server::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    base
}

async fn account(base: &str) -> Account {
    let dialer = Dialer::new(client::tls::unverified().unwrap());
    let key = AccountKey::read(&AccountKey::generate().unwrap()).unwrap();
    let directory = format!("{base}/directory");
    Account::open(dialer, &directory, key, Some("a@shop.example"), Duration::ZERO).await.unwrap()
}

#[tokio::test]
async fn a_host_that_answers_gets_a_certificate() {
    let host: Arc<Mutex<BTreeMap<String, String>>> = Arc::default();
    let base = start(Authority { host: host.clone(), ..Authority::default() }).await;
    let publish = |answers: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
        host.lock().unwrap().extend(answers);
        Box::pin(async { Ok(()) })
    };
    let (chain, key) = account(&base).await.obtain(&["shop.example".to_owned()], &WAYS, &publish).await.unwrap();
    assert!(chain.contains("CHAIN") && key.contains("PRIVATE KEY"));
}

#[tokio::test]
async fn a_host_that_does_not_answer_is_told_why() {
    let base = start(Authority::default()).await;
    let publish = |_: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> { Box::pin(async { Ok(()) }) };
    let error = account(&base).await.obtain(&["shop.example".to_owned()], &[Way::Http], &publish).await.unwrap_err();
    assert!(format!("{error:#}").contains("nothing there"), "{error:#}");
}

#[tokio::test]
async fn a_host_that_is_not_reached_on_port_80_shows_a_certificate() {
    let proxy = proxy::Proxy::new(&client::tls::unverified().unwrap()).unwrap();
    let door = proxy.open("127.0.0.1:0".parse().unwrap(), true).await.unwrap();
    let host: Arc<Mutex<BTreeMap<String, String>>> = Arc::default();
    let authority = Authority { host: host.clone(), door: Some(door.address()), ..Authority::default() };
    let base = start(authority).await;
    let publish = |answers: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
        let (by_tls, by_http): (Vec<_>, Vec<_>) = answers.into_iter().partition(|(_, answer)| answer.contains(' '));
        assert_ne!(by_tls.is_empty(), by_http.is_empty());
        // What is said on port 80 nobody hears.
        host.lock().unwrap().extend(by_tls.clone());
        let proofs = by_tls.into_iter().map(crate::acme::place).collect();
        proxy.set(proxy::Table { proofs, ..proxy::Table::default() });
        Box::pin(async { Ok(()) })
    };
    let hosts = ["shop.example".to_owned()];
    let error = account(&base).await.obtain(&hosts, &[Way::Http], &publish).await.unwrap_err();
    assert!(error.to_string().contains("http-01"), "{error:#}");
    let (chain, _) = account(&base).await.obtain(&hosts, &WAYS, &publish).await.unwrap();
    assert!(chain.contains("CHAIN"));
}

#[tokio::test]
async fn a_key_stored_by_an_earlier_release_is_registered_with_the_email_address() {
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ALGORITHM, EcdsaKeyPair, KeyPair};
    let random = ring::rand::SystemRandom::new();
    let stored = EcdsaKeyPair::generate_pkcs8(&ALGORITHM, &random).unwrap();
    let public = EcdsaKeyPair::from_pkcs8(&ALGORITHM, stored.as_ref(), &random).unwrap().public_key().as_ref().to_vec();
    let registered = Arc::default();
    let directory =
        start(Authority { registered: Arc::clone(&registered), ..Authority::default() }).await + "/directory";
    let (dialer, key) = (Dialer::new(client::tls::unverified().unwrap()), AccountKey::read(stored.as_ref()).unwrap());
    Account::open(dialer, &directory, key, Some("a@shop.example"), Duration::ZERO).await.unwrap();
    assert_eq!(*registered.lock().unwrap(), (public, json!(["mailto:a@shop.example"])));
}

#[tokio::test]
async fn a_ca_that_requires_a_contact_gets_the_email_address() {
    let registered = Arc::default();
    let authority = Authority { requires_contact: true, registered: Arc::clone(&registered), ..Authority::default() };
    account(&start(authority).await).await;
    assert_eq!(registered.lock().unwrap().1, json!(["mailto:a@shop.example"]));
}

async fn open(directory: &str, stored_key: &[u8]) -> anyhow::Result<Account> {
    let (dialer, key) = (Dialer::new(client::tls::unverified().unwrap()), AccountKey::read(stored_key).unwrap());
    Account::open(dialer, directory, key, Some("a@shop.example"), Duration::ZERO).await
}

#[tokio::test]
async fn a_ca_that_requires_a_contact_registers_the_stored_key() {
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ALGORITHM, EcdsaKeyPair, KeyPair};
    let stored = AccountKey::generate().unwrap();
    let pair = EcdsaKeyPair::from_pkcs8(&ALGORITHM, &stored, &ring::rand::SystemRandom::new()).unwrap();
    let registered = Arc::default();
    let authority = Authority { requires_contact: true, registered: Arc::clone(&registered), ..Authority::default() };
    open(&(start(authority).await + "/directory"), &stored).await.unwrap();
    assert_eq!(*registered.lock().unwrap(), (pair.public_key().as_ref().to_vec(), json!(["mailto:a@shop.example"])));
}

#[tokio::test]
async fn the_directory_url_is_trimmed_and_validated() {
    let (base, key) = (start(Authority::default()).await, AccountKey::generate().unwrap());
    for suffix in ["\n", " "] {
        open(&format!("{base}/directory{suffix}"), &key).await.unwrap();
    }
    let error = open("", &key).await.err().unwrap();
    assert!(error.to_string().contains("invalid ACME directory URL"), "{error:#}");
}

#[tokio::test]
async fn a_malformed_nonce_url_is_an_error() {
    let directory = start(Authority { nonce_path: Some("/new nonce"), ..Authority::default() }).await + "/directory";
    let key = AccountKey::generate().unwrap();
    assert!(catch_panic(Box::pin(open(&directory, &key))).await.is_err());
}
