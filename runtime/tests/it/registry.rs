//! Tests of pulls from a mock registry on loopback: plain and TLS, anonymous and authenticated, healthy and failing.

mod local_addresses;
mod tenants;
mod transport;

use crate::support::{Host, busybox_layer, can_run, config_json, gzip, sha256};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use runtime::images::{RegistriesConfig, Rewrite};
use runtime::{Auth, ImageError, ImageRef, Progress, Runtime, RuntimeConfig};
use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::TcpListener;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum AuthMode {
    #[default]
    Open,
    Basic,
    Bearer,
    /// A token is required, and is given only to a request without credentials.
    AnonymousBearer,
}

#[derive(Default)]
struct Registry {
    gate: AuthMode,
    address: String,
    blobs: HashMap<String, Vec<u8>>,
    manifest: Vec<u8>,
    /// The number of blob responses to cut off halfway.
    interruptions: Mutex<u32>,
    /// The number of requests to fail with 503.
    outages: Mutex<u32>,
    requests: Mutex<Vec<String>>,
    /// Redirects blob requests over TLS to plain HTTP, where they need no credentials.
    moves_blobs: bool,
    /// The credentials received over plain HTTP, or by a registry for anonymous users.
    leaked_credentials: Mutex<Vec<String>>,
    /// Paths that contain this string get this status, with a `Retry-After` of two hours.
    trouble: Option<(&'static str, u16)>,
    /// The address of the token server, if it is not the registry itself.
    token_server: Option<String>,
    /// The address to which blob requests are redirected.
    blob_server: Option<String>,
    /// The address to which token requests are redirected.
    token_redirect: Option<String>,
    /// Whether token requests must use POST.
    requires_oauth: bool,
    /// Whether a wrong password gets 429, with a `Retry-After` of two hours.
    throttles_failed_logins: bool,
    /// The status of all token requests.
    token_status: Option<u16>,
}

impl Registry {
    fn new(gate: AuthMode) -> Self {
        let layer = gzip(&busybox_layer());
        let config = config_json(&[sha256(&busybox_layer())]);
        let manifest = serde_json::to_vec(&serde_json::json!({
            "schemaVersion": 2,
            "config": {"digest": sha256(&config), "size": config.len()},
            "layers": [{"digest": sha256(&layer), "size": layer.len()}],
        }))
        .unwrap();
        let blobs = [layer, config, manifest.clone()].map(|b| (sha256(&b), b)).into();
        Self { gate, manifest, blobs, ..Self::default() }
    }

    /// The same image behind an index for several platforms.
    fn with_index(mut self) -> Self {
        let architecture = runtime::arch::ARCHITECTURE;
        let platform = |a: &str| serde_json::json!({"os": "linux", "architecture": a});
        let index = serde_json::json!({"schemaVersion": 2, "manifests": [
            {"digest": sha256(b"none"), "platform": platform("mips")},
            {"digest": sha256(&self.manifest), "platform": platform(architecture)}]});
        self.manifest = serde_json::to_vec(&index).unwrap();
        self.blobs.insert(sha256(&self.manifest), self.manifest.clone());
        self
    }

    async fn listen(mut self, tls: Option<tokio_rustls::TlsAcceptor>) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.address = listener.local_addr().unwrap().to_string();
        let registry = Arc::new(self);
        let serving = Arc::clone(&registry);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (registry, tls) = (Arc::clone(&serving), tls.clone());
                tokio::spawn(async move {
                    // A TLS connection begins with a record of type 22.
                    let mut first = [0];
                    let safe = tls.is_some() && stream.peek(&mut first).await.is_ok() && first == [22];
                    let tls = tls.filter(|_| safe || !registry.moves_blobs);
                    let service = service_fn(move |request| {
                        let registry = Arc::clone(&registry);
                        async move { Ok::<_, Infallible>(registry.route(&request, safe)) }
                    });
                    let http = hyper::server::conn::http1::Builder::new();
                    let served = match tls {
                        None => http.serve_connection(TokioIo::new(stream), service).await,
                        Some(tls) => match tls.accept(stream).await {
                            Ok(stream) => http.serve_connection(TokioIo::new(stream), service).await,
                            Err(_) => return,
                        },
                    };
                    drop(served);
                });
            }
        });
        registry
    }

    fn route(&self, request: &Request<Incoming>, safe: bool) -> Response<Full<Bytes>> {
        let digest = request.uri().path().split_once("/blobs/").map(|(_, digest)| digest);
        if let Some(server) = self.blob_server.as_ref().filter(|_| digest.is_some()) {
            return redirect(server, request);
        }
        let Some(digest) = digest.filter(|_| self.moves_blobs) else { return self.answer(request) };
        if !safe {
            let shown = request.headers().get("authorization").and_then(|v| v.to_str().ok());
            self.leaked_credentials.lock().extend(shown.map(str::to_owned));
            return self.blob(request, &self.blobs[digest]);
        }
        redirect(&self.address, request)
    }

    fn answer(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path().to_owned();
        let head = if request.method() == "HEAD" { "HEAD " } else { "" };
        self.requests.lock().push(format!("{head}{path}"));
        let reply = |status: StatusCode, body: &[u8]| {
            let mut response = Response::new(Full::from(body.to_vec()));
            *response.status_mut() = status;
            response
        };
        if take(&self.outages) {
            return reply(StatusCode::SERVICE_UNAVAILABLE, b"come back");
        }
        if let Some((_, status)) = self.trouble.filter(|(part, _)| path.contains(part)) {
            let mut response = reply(StatusCode::from_u16(status).unwrap(), b"");
            response.headers_mut().insert("retry-after", "7200".parse().unwrap());
            return response;
        }
        let shown = request.headers().get("authorization").and_then(|v| v.to_str().ok()).unwrap_or_default();
        let good = "Basic bWU6c2VjcmV0"; // me:secret
        if self.gate == AuthMode::AnonymousBearer && shown == good {
            self.leaked_credentials.lock().push(shown.to_owned());
        }
        if self.throttles_failed_logins && shown.starts_with("Basic ") && shown != good {
            let mut response = reply(StatusCode::TOO_MANY_REQUESTS, b"");
            response.headers_mut().insert("retry-after", "7200".parse().unwrap());
            return response;
        }
        if path == "/token" {
            if let Some(status) = self.token_status {
                return reply(StatusCode::from_u16(status).unwrap(), b"");
            }
            if let Some(server) = &self.token_redirect {
                return redirect(server, request);
            }
            if self.requires_oauth {
                let status = if request.method() == "POST" { StatusCode::OK } else { StatusCode::METHOD_NOT_ALLOWED };
                return reply(status, br#"{"access_token":"t0ken"} ignored"#);
            }

            let asked = request.uri().query().unwrap_or_default();
            let expected = if self.gate == AuthMode::AnonymousBearer { "" } else { good };
            let right = shown == expected && asked.contains("scope=repository%3Ateam%2Fapp%3Apull");
            return if right {
                reply(StatusCode::OK, br#"{"token":"t0ken"}"#)
            } else {
                reply(StatusCode::UNAUTHORIZED, b"")
            };
        }
        let (wanted, challenge) = match self.gate {
            AuthMode::Open => ("", String::new()),
            AuthMode::Basic => (good, "Basic realm=\"r\"".to_owned()),
            AuthMode::Bearer | AuthMode::AnonymousBearer => {
                let server = base_url(self.token_server.as_ref().unwrap_or(&self.address));
                ("Bearer t0ken", format!("Bearer realm=\"{server}/token\",service=\"s\""))
            }
        };
        if shown != wanted {
            let mut response = reply(StatusCode::UNAUTHORIZED, b"");
            response.headers_mut().insert("www-authenticate", challenge.parse().unwrap());
            return response;
        }
        match path.strip_prefix("/v2/team/app/").and_then(|p| p.split_once('/')) {
            Some(("manifests", "1")) => {
                let mut response = reply(StatusCode::OK, &self.manifest);
                response.headers_mut().insert("docker-content-digest", sha256(&self.manifest).parse().unwrap());
                response
            }
            Some(("manifests" | "blobs", digest)) => match self.blobs.get(digest) {
                Some(blob) => self.blob(request, blob),
                None => reply(StatusCode::NOT_FOUND, b""),
            },
            _ => reply(StatusCode::NOT_FOUND, b"{}"),
        }
    }

    fn blob(&self, request: &Request<Incoming>, blob: &[u8]) -> Response<Full<Bytes>> {
        let range = request.headers().get("range").and_then(|r| r.to_str().ok());
        let from = range.and_then(|r| r.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()).unwrap_or(0);
        let mut body = blob[from..].to_vec();
        if body.len() > 10_000 && take(&self.interruptions) {
            body.truncate(body.len() / 2);
        }
        let mut response = Response::new(Full::from(body));
        if from > 0 {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        response
    }

    fn name(&self) -> ImageRef {
        format!("{}/team/app:1", self.address).parse().unwrap()
    }

    fn count(&self, part: &str) -> usize {
        self.requests.lock().iter().filter(|p| p.contains(part)).count()
    }
}

/// An address without a scheme uses plain HTTP.
fn base_url(address: &str) -> String {
    if address.contains("://") { address.to_owned() } else { format!("http://{address}") }
}

/// Redirects to the same path and query at `address`.
fn redirect(address: &str, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    let location = format!("{}{}", base_url(address), request.uri().path_and_query().unwrap());
    response.headers_mut().insert("location", location.parse().unwrap());
    response
}

fn take(counter: &Mutex<u32>) -> bool {
    let mut counter = counter.lock();
    let left = *counter > 0;
    *counter = counter.saturating_sub(1);
    left
}

async fn fresh(host: &Host, registries: RegistriesConfig) -> Runtime {
    Runtime::open(RuntimeConfig {
        root: host.dir.path().join("fresh"),
        state: host.dir.path().join("run2"),
        exe: PathBuf::from("/nonexistent"),
        cgroup_parent: format!("{}/fresh", host.cgroup),
        registries,
    })
    .await
    .unwrap()
}

fn me() -> Auth {
    Auth::Basic { username: "me".into(), password: "secret".into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_pulled_once_and_for_this_platform() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Open).with_index().listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let name = registry.name();
    let steps = Mutex::new(Vec::new());
    let tell = |step| steps.lock().push(step);
    let images = runtime.images();
    let (first, second) =
        tokio::join!(images.pull(&name, &Auth::Anonymous, tell), images.pull(&name, &Auth::Anonymous, |_| ()));
    let image = first.unwrap();
    assert_eq!(image.id, second.unwrap().id);
    assert_eq!(image.names, [name.to_string()]);
    assert_eq!(image.repo_digests, [format!("{}@{}", name.repository(), sha256(&registry.manifest))]);
    let steps = steps.into_inner();
    assert!(matches!(steps[0], Progress::Resolved { layers: 1, .. }));
    let layer = sha256(&gzip(&busybox_layer()));
    assert_eq!(registry.count(&layer), 1, "the layer is downloaded once");
    let by_digest: ImageRef = image.repo_digests[0].parse().unwrap();
    assert_eq!(images.pull(&by_digest, &Auth::Anonymous, |_| ()).await.unwrap().id, image.id);
    assert!(images.gc(&HashSet::new()).unwrap() > 0, "a registry has it");
    assert!(images.get(&name.to_string()).is_none());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn authenticates_with_basic_and_token_auth() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    for gate in [AuthMode::Basic, AuthMode::Bearer] {
        let registry = Registry::new(gate).listen(None).await;
        let refused = runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap_err();
        assert!(matches!(refused, ImageError::Unauthorized(_)), "{refused}");
        let wrong = Auth::Basic { username: "me".into(), password: "wrong".into() };
        let refused = runtime.images().pull(&registry.name(), &wrong, |_| ()).await.unwrap_err();
        assert!(refused.to_string().contains("unauthorized"), "{refused}");
        runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap();
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_password_is_sent_once_with_each_method() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;

    // A server that supports only OAuth refuses the GET request in the same way as a wrong password.
    for (status, requests) in [(401, 2), (403, 2), (429, 1), (500, 1)] {
        let registry = Registry { token_status: Some(status), ..Registry::new(AuthMode::Bearer) }.listen(None).await;
        runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap_err();
        assert_eq!(registry.count("/token"), requests, "{status}");
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resumes_interrupted_downloads() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Open);
    *registry.interruptions.lock() = 2;
    *registry.outages.lock() = 1;
    let registry = registry.listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap();
    assert_eq!(registry.count(&sha256(&gzip(&busybox_layer()))), 3);
    assert_eq!(std::fs::read_dir(host.dir.path().join("fresh/ingest")).unwrap().count(), 0);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn download_resumes_after_restart() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let layer = gzip(&busybox_layer());
    let ingest = host.dir.path().join("fresh/ingest");
    std::fs::create_dir_all(&ingest).unwrap();
    let registry = Registry::new(AuthMode::Open).listen(None).await;
    let url = format!("{}/v2/team/app/blobs/{}", registry.address, sha256(&layer));
    let begun = ingest.join(format!("{}.part", &sha256(url.as_bytes())[7..]));
    std::fs::write(&begun, &layer[..layer.len() / 3]).unwrap();
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let least = Mutex::new(u64::MAX);
    let tell = |step| {
        if let Progress::Downloading { done, .. } = step {
            let mut least = least.lock();
            *least = done.min(*least);
        }
    };
    runtime.images().pull(&registry.name(), &Auth::Anonymous, tell).await.unwrap();
    assert!(*least.lock() >= layer.len() as u64 / 3);
    assert!(!begun.exists());

    // A partial download with wrong bytes costs one more request, and does not fail the pull.
    runtime.images().remove(&registry.name().to_string()).unwrap();
    std::fs::write(&begun, b"wrong").unwrap();
    runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap();
    assert_eq!(registry.count(&sha256(&layer)), 3);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_missing_image_as_not_found() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Open).listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let name: ImageRef = format!("{}/team/nosuch:1", registry.address).parse().unwrap();
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert_eq!(error.to_string(), format!("{name}: not found"));
    let name: ImageRef = "127.0.0.1:1/x".parse().unwrap();
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::Unreachable { .. }), "{error}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tampered_layers_are_refused() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut registry = Registry::new(AuthMode::Open);
    let digest = sha256(&gzip(&busybox_layer()));
    if let Some(layer) = registry.blobs.get_mut(&digest) {
        layer[5000] ^= 1;
    }
    let registry = registry.listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let error = runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    assert!(runtime.images().list().is_empty());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn downloads_no_layer_of_an_image_with_too_many() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut registry = Registry::new(AuthMode::Open);
    let (config, layer) = (config_json(&vec![sha256(b"tar"); 501]), sha256(b"layer"));
    let layers = vec![serde_json::json!({"digest": layer, "size": 5}); 501];
    let manifest = serde_json::json!({"schemaVersion": 2, "config": {"digest": sha256(&config)}, "layers": layers});
    registry.manifest = manifest.to_string().into();
    registry.blobs.insert(sha256(&config), config);
    let registry = registry.listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let error = runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(error.to_string().contains("it has 501 layers"), "{error}");
    assert_eq!(registry.count(&layer), 0);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tries_mirrors_before_registry() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mirror = Registry::new(AuthMode::Open).listen(None).await;
    let urls = vec!["http://127.0.0.1:1".to_owned(), format!("http://{}", mirror.address)];
    let mirrors = [("registry.invalid".to_owned(), urls)].into();
    let runtime = fresh(&host, RegistriesConfig { mirrors, ..RegistriesConfig::default() }).await;
    let name: ImageRef = "registry.invalid/team/app:1".parse().unwrap();
    let images = runtime.images().clone();
    let pulling = tokio::spawn(async move { images.pull(&name, &Auth::Anonymous, |_| ()).await });
    assert_eq!(pulling.await.unwrap().unwrap().names, ["registry.invalid/team/app:1"]);

    // Without a scheme, with the `/v2` path, and with a rewritten repository.
    let nowhere = "127.0.0.1:1".to_owned();
    let urls = vec!["ftp://a.lab".to_owned(), "http://127.0.0.1:2".to_owned(), format!("{}/v2", mirror.address)];
    let config = |urls: &[String], replacement| RegistriesConfig {
        mirrors: [(nowhere.clone(), urls.to_vec())].into(),
        rewrites: [(nowhere.clone(), vec![Rewrite::new("^library/(.*)$", replacement).unwrap()])].into(),
        ..RegistriesConfig::default()
    };
    let name: ImageRef = format!("{nowhere}/library/app:1").parse().unwrap();
    let runtime = fresh(&host, config(&urls, "team/$1")).await;
    let record = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap();
    assert!(record.names.contains(&name.to_string()), "{record:?}");
    assert!(mirror.requests.lock().iter().any(|path| path == "/v2/team/app/manifests/1"));

    let runtime = fresh(&host, config(&urls, "absent/$1")).await;
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err().to_string();
    let told = format!("{} (/v2): {}/absent/app: not found", urls[2], mirror.address);
    for words in [
        "cannot reach 127.0.0.1:1:",
        "\"ftp://a.lab\" has the unsupported scheme ftp://",
        "http://127.0.0.1:2 (/v2): cannot reach",
        &told,
    ] {
        assert!(error.contains(words), "no {words} in {error}");
    }
    let alone = RegistriesConfig { only_mirrors: true, ..config(&urls, "absent/$1") };
    let runtime = fresh(&host, alone).await;
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err().to_string();
    assert!(error.contains(&told) && !error.contains("cannot reach 127.0.0.1:1:"), "{error}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn self_mirroring_registry_is_tried_once_with_pod_credentials() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Basic).listen(None).await;
    let mirrors = [(registry.address.clone(), vec![format!("http://{}", registry.address)])].into();
    let runtime = fresh(&host, RegistriesConfig { mirrors, ..RegistriesConfig::default() }).await;
    let refused = runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(refused, ImageError::Unauthorized(_)), "{refused}");
    let asked = registry.count("manifests/1");
    runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap();
    assert!(registry.count("manifests/1") <= asked + 2, "a challenge, and the answer to it");
    host.close().await;
}

/// A CA file, and a TLS acceptor with a certificate from that CA.
fn certified(host: &Host) -> (PathBuf, tokio_rustls::TlsAcceptor) {
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let ca_file = host.dir.path().join("ca.pem");
    std::fs::write(&ca_file, certified.cert.pem()).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certified.cert.der().clone()], key)
        .unwrap();
    (ca_file, Arc::new(config).into())
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_of_a_tls_registry_never_go_over_plain_http() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let (ca_file, tls) = certified(&host);
    let moving = Registry { moves_blobs: true, ..Registry::new(AuthMode::Basic) }.listen(Some(tls.clone())).await;
    let asking = Registry::new(AuthMode::Bearer).listen(Some(tls)).await;
    let ca_files = [&moving, &asking].map(|registry| (registry.address.clone(), ca_file.clone())).into();
    let runtime = fresh(&host, RegistriesConfig { ca_files, ..RegistriesConfig::default() }).await;
    runtime.images().pull(&moving.name(), &me(), |_| ()).await.unwrap();
    assert!(moving.leaked_credentials.lock().is_empty(), "a redirect to the same host, without TLS");
    let error = runtime.images().pull(&asking.name(), &me(), |_| ()).await.unwrap_err();
    assert!(error.to_string().contains("plain HTTP"), "{error}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_is_verified_against_configured_ca() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let (ca_file, tls) = certified(&host);
    let registry = Registry::new(AuthMode::Open).listen(Some(tls)).await;
    let name = registry.name();
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::Unreachable { .. }), "{error}");
    drop(runtime);
    let of_another = [("127.0.0.1:1".to_owned(), ca_file.clone())].into();
    let runtime = fresh(&host, RegistriesConfig { ca_files: of_another, ..RegistriesConfig::default() }).await;
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::Unreachable { .. }), "an authority counts for its registry alone: {error}");
    drop(runtime);
    let ca_files = [(registry.address.clone(), ca_file)].into();
    let trusting = RegistriesConfig { ca_files, ..RegistriesConfig::default() };
    let runtime = fresh(&host, trusting).await;
    let image = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap();
    runtime.images().remove(&image.id).unwrap();
    drop(runtime);
    let insecure = RegistriesConfig { insecure: vec![registry.address.clone()], ..RegistriesConfig::default() };
    fresh(&host, insecure).await.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap();
    host.close().await;
}

/// Makes `url` the only mirror of `domain`.
fn mirrored(domain: &str, url: String) -> RegistriesConfig {
    RegistriesConfig { mirrors: [(domain.to_owned(), vec![url])].into(), ..RegistriesConfig::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_settings_cover_the_token_server_and_the_blob_store() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let (ca_file, tls) = certified(&host);
    let other = Registry::new(AuthMode::Open).listen(Some(tls.clone())).await;
    let url = Some(format!("https://{}", other.address));
    let registry = Registry { token_server: url.clone(), blob_server: url, ..Registry::new(AuthMode::Bearer) };
    let registry = registry.listen(Some(tls)).await;

    let base = mirrored(&registry.address, format!("https://{}", registry.address));
    let trusting = RegistriesConfig { ca_files: [(registry.address.clone(), ca_file)].into(), ..base.clone() };
    let insecure = RegistriesConfig { insecure: vec![registry.address.clone()], ..base };
    for config in [trusting, insecure] {
        let runtime = fresh(&host, config).await;
        let image = runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap();
        runtime.images().remove(&image.id).unwrap();
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_server_may_redirect_or_require_oauth() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let other = Registry::new(AuthMode::AnonymousBearer).listen(None).await;
    let redirecting = Registry { token_redirect: Some(other.address.clone()), ..Registry::new(AuthMode::Bearer) };
    let oauth = Registry { requires_oauth: true, ..Registry::new(AuthMode::Bearer) };

    for registry in [redirecting, oauth] {
        let registry = registry.listen(None).await;
        let runtime = fresh(&host, mirrored(&registry.address, base_url(&registry.address))).await;
        runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap();
    }
    assert!(other.leaked_credentials.lock().is_empty());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_gets_the_credentials_of_a_pod_and_then_its_own() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mirror = Registry { throttles_failed_logins: true, ..Registry::new(AuthMode::Basic) }.listen(None).await;
    let name: ImageRef = "127.0.0.1:1/team/app:1".parse().unwrap();
    let config = RegistriesConfig { only_mirrors: true, ..mirrored(name.domain(), base_url(&mirror.address)) };
    let marks = ["pod".to_owned()];

    let runtime = fresh(&host, config.clone()).await;
    runtime.images().pull(&name, &me(), |_| ()).await.unwrap_err();
    runtime.images().pull_for(&marks, &name, &me(), |_| ()).await.unwrap();
    drop(runtime);

    let runtime = fresh(&host, RegistriesConfig { auth: [(mirror.address.clone(), me())].into(), ..config }).await;
    runtime.images().pull_for(&marks, &name, &Auth::Bearer("wrong".into()), |_| ()).await.unwrap();

    let throttled = Auth::Basic { username: "pod".into(), password: "wrong".into() };
    runtime.images().pull_for(&marks, &name, &throttled, |_| ()).await.unwrap();
    host.close().await;
}
