//! Tests of registry access: proxies, mutual TLS, unchanged images, rate limits and sharing between nodes.

use super::{AuthMode, Registry, fresh, me};
use crate::support::{Host, busybox_layer, can_run, gzip, sha256};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use runtime::images::{FileSource, Identity, ImageFile, MARKS, PEERS_PATH, PeerStream, Peers, RegistriesConfig};
use runtime::{Auth, ImageConfig, ImageError, ImageRef, Images, Runtime, RuntimeConfig};
use rustls::RootCertStore;
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A CA, a server with a certificate for `name`, and a client certificate.
struct Certified {
    ca_file: PathBuf,
    server: tokio_rustls::TlsAcceptor,
    client: Identity,
}

impl Certified {
    fn new(host: &Host, name: &str, demanding: bool) -> Self {
        let file = |name: &str, text: String| {
            let path = host.dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let authority = params.self_signed(&key).unwrap();
        let issuer = Issuer::new(params, key);
        let leaf = |name: &str| {
            let key = KeyPair::generate().unwrap();
            let certificate = CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
            (certificate, key)
        };
        let ((server, server_key), (client, client_key)) = (leaf(name), leaf("node"));
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone()).unwrap();
        let provider = Arc::new(ring::default_provider());
        let mut clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
        if !demanding {
            clients = clients.allow_unauthenticated();
        }
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(clients.build().unwrap())
            .with_single_cert(vec![server.der().clone()], PrivateKeyDer::try_from(server_key.serialize_der()).unwrap())
            .unwrap();
        Self {
            ca_file: file("authority.pem", authority.pem()),
            server: Arc::new(config).into(),
            client: Identity {
                certificate: file("client.pem", client.pem()),
                key: file("client.key", client_key.serialize_pem()),
            },
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn presents_client_certificate_to_registry() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let Certified { ca_file, server, client } = Certified::new(&host, "127.0.0.1", true);
    let registry = Registry::new(AuthMode::Open).listen(Some(server)).await;
    let mirrored: ImageRef = "registry.invalid/team/app:1".parse().unwrap();
    let config = |identities: &[&Identity]| RegistriesConfig {
        mirrors: [("registry.invalid".to_owned(), vec![format!("https://{}", registry.address)])].into(),
        ca_files: [(registry.address.clone(), ca_file.clone())].into(),
        identities: identities.iter().map(|identity| (registry.address.clone(), (*identity).clone())).collect(),
        ..RegistriesConfig::default()
    };
    let runtime = fresh(&host, config(&[])).await;
    let error = runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::Unreachable { .. }), "{error}");
    drop(runtime);
    let runtime = fresh(&host, config(&[&client])).await;
    runtime.images().pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap();
    let image = runtime.images().pull(&mirrored, &Auth::Anonymous, |_| ()).await.unwrap();
    assert!(image.names.contains(&mirrored.to_string()), "{image:?}");
    host.close().await;
}

/// A proxy that accepts `me:secret` and tunnels every request to `registry`. Returns its address and the requests it
/// received.
async fn proxy(registry: String) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let heads = Arc::new(Mutex::new(Vec::new()));
    let told = Arc::clone(&heads);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (registry, told) = (registry.clone(), Arc::clone(&told));
            tokio::spawn(async move {
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap());
                }
                let head = String::from_utf8(head).unwrap();
                let known = head.contains("Proxy-Authorization: Basic bWU6c2VjcmV0\r\n");
                told.lock().push(head);
                if !known {
                    client.write_all(b"HTTP/1.1 407 Who are you\r\n\r\n").await.unwrap();
                    return;
                }
                client.write_all(b"HTTP/1.1 200 Go on\r\n\r\n").await.unwrap();
                let mut server = TcpStream::connect(registry).await.unwrap();
                drop(tokio::io::copy_bidirectional(&mut client, &mut server).await);
            });
        }
    });
    (address, heads)
}

#[tokio::test(flavor = "multi_thread")]
async fn uses_proxy_and_reports_its_refusal() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let Certified { ca_file, server, .. } = Certified::new(&host, "registry.invalid", false);
    let registry = Registry::new(AuthMode::Open).listen(Some(server)).await;
    let (proxy, heads) = proxy(registry.address.clone()).await;
    let name: ImageRef = "registry.invalid/team/app:1".parse().unwrap();
    let config = |password: &str| {
        let url = format!("http://me:{password}@{proxy}");
        RegistriesConfig {
            ca_files: [("registry.invalid".to_owned(), ca_file.clone())].into(),
            proxies: egress::Proxies::new(move |variable| (variable == "HTTPS_PROXY").then(|| url.clone())),
            ..RegistriesConfig::default()
        }
    };
    let runtime = fresh(&host, config("hush")).await;
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err().to_string();
    assert!(error.contains(&format!("proxy {proxy} responded with status 407")) && !error.contains("hush"), "{error}");
    assert_eq!(heads.lock().len(), 1, "a refusal is final");
    drop(runtime);
    let runtime = fresh(&host, config("secret")).await;
    runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap();
    assert!(heads.lock().iter().all(|head| head.starts_with("CONNECT registry.invalid:443 HTTP/1.1\r\n")));
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_image_needs_only_head_request() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Basic).with_index().listen(None).await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let first = images.pull(&registry.name(), &me(), |_| ()).await.unwrap();
    registry.requests.lock().clear();
    assert_eq!(images.pull(&registry.name(), &me(), |_| ()).await.unwrap(), first);
    let asked = std::mem::take(&mut *registry.requests.lock());
    // Once without credentials, and once with them.
    assert_eq!(asked, ["HEAD /v2/team/app/manifests/1"; 2]);
    let error = images.pull(&registry.name(), &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(
        matches!(error, ImageError::Unauthorized(_)),
        "what is here is for those whom the registry lets in: {error}"
    );
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_retry_after_is_reported_without_retrying() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    for (part, status, words) in
        [("/manifests/", 429, "too many requests: retry in 7200 s"), ("/token", 503, "/token: unexpected status 503")]
    {
        let registry = Registry { trouble: Some((part, status)), ..Registry::new(AuthMode::Bearer) }.listen(None).await;
        let error = runtime.images().pull(&registry.name(), &me(), |_| ()).await.unwrap_err();
        assert!(error.to_string().contains(&registry.address) && error.to_string().contains(words), "{error}");
        assert_eq!(error.retry_after(), Some(Duration::from_secs(7200)));
        assert_eq!(registry.count(part), 1);
    }
    host.close().await;
}

/// Serves the shared images of `images`, as a cluster server does.
async fn shared_by(images: Images) -> Peers {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let images = images.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                let part = request.uri().path().strip_prefix(&format!("{PEERS_PATH}/team/app/")).unwrap().to_owned();
                let marked = request.headers().get(MARKS).is_some_and(|marks| marks == "pod,secret");
                assert_eq!(request.headers()[runtime::images::ARCHITECTURE_HEADER], runtime::arch::ARCHITECTURE);
                let found = images.shared("127.0.0.1:1/team/app", &part, &|_, _| marked);
                let mut response = Response::new(Full::<bytes::Bytes>::default());
                match found {
                    Some(found) => *response.body_mut() = Full::from(std::fs::read(found.file).unwrap()),
                    None => *response.status_mut() = StatusCode::NOT_FOUND,
                }
                async move { Ok::<_, Infallible>(response) }
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(async move { drop(connection.await) });
        }
    });
    Arc::new(move || Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn PeerStream>) }))
}

#[tokio::test(flavor = "multi_thread")]
async fn pulls_from_other_node_when_registry_is_down() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Open).with_index().listen(None).await;
    // Nothing listens on port 1.
    let name: ImageRef = "127.0.0.1:1/team/app:1".parse().unwrap();
    let shared: BTreeSet<String> = [name.domain().to_owned()].into();
    let mirrors = [(name.domain().to_owned(), vec![format!("http://{}", registry.address)])].into();
    let first = fresh(&host, RegistriesConfig { mirrors, shared: shared.clone(), ..RegistriesConfig::default() }).await;
    let marks = ["pod".to_owned(), "secret".to_owned()];
    let image = first.images().pull_for(&marks, &name, &Auth::Anonymous, |_| ()).await.unwrap();

    let second = Runtime::open(RuntimeConfig {
        root: host.dir.path().join("second"),
        state: host.dir.path().join("run3"),
        exe: PathBuf::from("/nonexistent"),
        cgroup_parent: format!("{}/second", host.cgroup),
        registries: RegistriesConfig { shared, ..RegistriesConfig::default() },
    })
    .await
    .unwrap();
    let error = second.images().pull_for(&marks, &name, &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::Unreachable { .. }), "{error}");
    second.images().share_with(shared_by(first.images().clone()).await);
    let error = second.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err();
    assert!(matches!(error, ImageError::Unreachable { .. }), "for others than it was pulled for: {error}");
    let by_digest: ImageRef = image.repo_digests[0].parse().unwrap();
    for name in [&by_digest, &name] {
        let had = second.images().pull_for(&marks, name, &Auth::Anonymous, |_| ()).await.unwrap();
        assert_eq!((had.id, had.size), (image.id.clone(), image.size));
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_cannot_redirect_to_other_nodes() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(|_: Request<Incoming>| async {
                let mut response = Response::new(Full::<bytes::Bytes>::default());
                *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
                response.headers_mut().insert("location", "http://other-nodes/api/v1/secrets".parse().unwrap());
                Ok::<_, Infallible>(response)
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            tokio::spawn(async move { drop(connection.await) });
        }
    });
    // The proxy answers for every host.
    let proxies = egress::Proxies::new(move |variable| (variable == "HTTP_PROXY").then(|| format!("http://{address}")));
    let runtime = fresh(&host, RegistriesConfig { proxies, ..RegistriesConfig::default() }).await;
    let called = Arc::new(AtomicBool::new(false));
    let calls = Arc::clone(&called);
    runtime.images().share_with(Arc::new(move || {
        calls.store(true, Ordering::Relaxed);
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        Box::pin(async move { Err::<Box<dyn PeerStream>, _>(refused) })
    }));
    let name: ImageRef = format!("{address}/team/app:1").parse().unwrap();
    let error = runtime.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap_err().to_string();
    assert!(error.contains("redirects") && !called.load(Ordering::Relaxed), "{error}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn image_pulled_before_sharing_is_shared_after_repull() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let registry = Registry::new(AuthMode::Open).listen(None).await;
    let name = registry.name();
    let alone = fresh(&host, RegistriesConfig::default()).await;
    alone.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap();

    let shared: BTreeSet<String> = [name.domain().to_owned()].into();
    let sharing = fresh(&host, RegistriesConfig { shared, ..RegistriesConfig::default() }).await;
    let (repository, layer) = (name.repository(), format!("blobs/{}", sha256(&gzip(&busybox_layer()))));
    let is_given = || sharing.images().shared(&repository, &layer, &|_, _| true).is_some();
    assert!(!is_given());
    sharing.images().pull(&name, &Auth::Anonymous, |_| ()).await.unwrap();
    let kept = async {
        while !is_given() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), kept).await.expect("the layer is kept for others");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_removes_least_recently_used_images_as_needed() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let make = |name: &str| {
        let source = FileSource::Bytes(vec![7; 1000].into());
        let file = ImageFile { path: format!("/{name}").into(), mode: 0o644, source };
        let name: ImageRef = format!("rk.test/{name}:1").parse().unwrap();
        let image = images.add_layer_image(&name, &[file], &ImageConfig::default()).unwrap();
        images.pin(&image.id, false).unwrap();
        image
    };
    let [used, unused, pinned] = ["used", "unused", "pinned"].map(make);
    images.pin(&pinned.id, true).unwrap();
    // Simulates a container that has just exited.
    let record = host.dir.path().join("fresh/snapshots").join(&used.diff_ids[0][7..31]).join("layer.json");
    let later = std::time::SystemTime::now() + Duration::from_secs(60);
    std::fs::File::options().append(true).open(record).unwrap().set_modified(later).unwrap();
    let here = || images.list().into_iter().map(|image| image.id).collect::<HashSet<_>>();
    assert_eq!(images.free(0, &HashSet::new()).unwrap(), 0);
    assert_eq!(images.free(1, &HashSet::new()).unwrap(), unused.size);
    assert_eq!(here(), HashSet::from([used.id.clone(), pinned.id.clone()]));
    assert_eq!(images.free(u64::MAX, &HashSet::from([used.id.clone()])).unwrap(), 0, "a container has it");
    assert_eq!(images.free(u64::MAX, &HashSet::new()).unwrap(), used.size);
    assert_eq!(here(), HashSet::from([pinned.id]));
    host.close().await;
}
