//! Tests of tenants that share a node: what one tenant's pull leaves there gives another tenant nothing, and takes nothing
//! away.

use super::{fresh, me};
use crate::support::{Host, can_run, config_json, docker_archive, gzip, sha256, tar_entry};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use runtime::images::{PEERS_PATH, PeerStream, RegistriesConfig};
use runtime::{Auth, ImageError, ImageRecord, ImageRef, Images};
use serde_json::json;
use std::collections::HashMap;
use std::convert::Infallible;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::net::{TcpListener, TcpStream};

/// A registry with several repositories. Those below `private/` need the credentials of [`me`].
#[derive(Default)]
struct Registry {
    address: String,
    /// By the path below `/v2/`.
    content: Mutex<HashMap<String, Vec<u8>>>,
    /// Bodies that replace the content in responses to GET. Responses to HEAD still describe the content.
    wrong_bodies: Mutex<HashMap<String, Vec<u8>>>,
    /// Whether it responds to all HEAD requests with an empty 200, like a login page.
    confirms_everything: AtomicBool,
    /// Whether it serves private repositories without credentials, like a compromised node.
    is_open: AtomicBool,
    /// The paths of all successful GET requests.
    downloads: Mutex<Vec<String>>,
}

impl Registry {
    async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = Arc::new(Self { address: listener.local_addr().unwrap().to_string(), ..Self::default() });

        let serving = Arc::clone(&registry);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let registry = Arc::clone(&serving);
                let service =
                    service_fn(move |request| std::future::ready(Ok::<_, Infallible>(registry.respond(&request))));
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        registry
    }

    fn respond(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        let path =
            request.uri().path().trim_start_matches(PEERS_PATH).trim_start_matches("/v2").trim_start_matches('/');
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        let response = Response::builder();

        if request.method() == "HEAD" && self.confirms_everything.load(Ordering::Relaxed) {
            return response.body(Full::default()).unwrap();
        }
        let is_private = path.starts_with("private/") && !self.is_open.load(Ordering::Relaxed);
        if is_private && header("authorization") != Some("Basic bWU6c2VjcmV0") {
            let response = response.status(StatusCode::UNAUTHORIZED).header("www-authenticate", "Basic realm=\"r\"");
            return response.body(Full::default()).unwrap();
        }
        let Some(content) = self.content.lock().get(path).cloned() else {
            return response.status(StatusCode::NOT_FOUND).body(Full::default()).unwrap();
        };

        let response = response.header("docker-content-digest", sha256(&content));
        if request.method() == "HEAD" {
            return response.header("content-length", content.len()).body(Full::default()).unwrap();
        }

        self.downloads.lock().push(path.to_owned());
        let body = self.wrong_bodies.lock().get(path).cloned().unwrap_or(content);
        let start = header("range").and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok());
        match start {
            Some(start) => response.status(StatusCode::PARTIAL_CONTENT).body(body[start..].to_vec().into()).unwrap(),
            None => response.body(body.into()).unwrap(),
        }
    }

    /// Pushes the compressed layers, and an image that consists of them.
    fn push(&self, repository: &str, layers: &[Vec<u8>]) -> ImageRef {
        let blobs: Vec<Vec<u8>> = layers.iter().map(|layer| gzip(layer)).collect();
        self.push_blobs(repository, &blobs);
        self.push_manifest(repository, &config_of(layers), &blobs)
    }

    fn push_blobs(&self, repository: &str, blobs: &[Vec<u8>]) {
        for blob in blobs {
            self.content.lock().insert(blob_path(repository, blob), blob.clone());
        }
    }

    /// Pushes a configuration, and a manifest that lists the blobs whether or not the repository has them.
    fn push_manifest(&self, repository: &str, config: &[u8], blobs: &[Vec<u8>]) -> ImageRef {
        let describe = |blob: &[u8]| json!({"digest": sha256(blob), "size": blob.len()});
        let layers: Vec<_> = blobs.iter().map(|blob| describe(blob)).collect();
        let annotations = json!({"repository": repository});
        let manifest =
            json!({"schemaVersion": 2, "config": describe(config), "layers": layers, "annotations": annotations});

        self.push_blobs(repository, &[config.to_vec()]);
        self.content.lock().insert(format!("{repository}/manifests/1"), manifest.to_string().into());
        format!("{}/{repository}:1", self.address).parse().unwrap()
    }

    fn downloads_of(&self, layer: &[u8]) -> usize {
        let digest = sha256(&gzip(layer));
        self.downloads.lock().iter().filter(|path| path.ends_with(&digest)).count()
    }
}

fn blob_path(repository: &str, blob: &[u8]) -> String {
    format!("{repository}/blobs/{}", sha256(blob))
}

fn layer(text: &str) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, text, 0o644, text.as_bytes());
    tar.into_inner().unwrap()
}

fn config_of(layers: &[Vec<u8>]) -> Vec<u8> {
    config_json(&layers.iter().map(|layer| sha256(layer)).collect::<Vec<_>>())
}

/// Pulls as the tenant that has credentials.
async fn pull_as_owner(images: &Images, name: &ImageRef) -> ImageRecord {
    images.pull_for(&["owner".to_owned()], name, &me(), |_| ()).await.unwrap()
}

/// Pulls as a tenant without credentials.
async fn pull_as_stranger(images: &Images, name: &ImageRef) -> Result<ImageRecord, ImageError> {
    images.pull_for(&["*".to_owned()], name, &Auth::Anonymous, |_| ()).await
}

fn stored_layers(host: &Host) -> usize {
    let entries = std::fs::read_dir(host.dir.path().join("fresh/snapshots")).unwrap();
    entries.flatten().filter(|entry| entry.file_name() != "empty").count()
}

fn sharing() -> RegistriesConfig {
    RegistriesConfig { shared: ["*".to_owned()].into(), ..RegistriesConfig::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_in_diff_ids_is_rejected_before_any_download() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let registry = Registry::start().await;

    // The path is short enough for a layer's directory name, and has a layer record.
    let outside = tempfile::Builder::new().prefix("l").tempdir_in("/tmp").unwrap();
    let path = outside.path().display().to_string();
    let record = json!({"chain_id": path, "diff_id": "", "bytes": 0});
    std::fs::write(outside.path().join("layer.json"), record.to_string()).unwrap();

    let blobs = [gzip(&layer("unused"))];
    registry.push_blobs("app", &blobs);
    let name = registry.push_manifest("app", &config_json(&[path]), &blobs);

    let error = pull_as_stranger(runtime.images(), &name).await.unwrap_err().to_string();
    assert!(error.contains("rootfs.diff_ids") && error.contains("only sha256 is supported"), "{error}");
    assert_eq!(registry.downloads_of(&layer("unused")), 0);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_digests_of_a_private_image_give_no_access_to_it() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let origin = Registry::start().await;
    let own = Registry::start().await;

    let layers = [layer("base"), layer("private")];
    let blobs = layers.each_ref().map(|layer| gzip(layer));
    let config = config_of(&layers);
    let private = pull_as_owner(images, &origin.push("private/app", &layers)).await;

    // The diff IDs, with other blobs.
    let other_blobs = [blobs[0].clone(), gzip(&layer("other"))];
    origin.push_blobs("diff-ids", &other_blobs);
    let by_diff_ids = origin.push_manifest("diff-ids", &config, &other_blobs);

    // The digests of the real blobs, in a repository that lacks them.
    let by_blob_digests = origin.push_manifest("blob-digests", &config, &blobs);

    // The same in the stranger's own registry, which confirms each HEAD request.
    own.push_blobs("confirmed", &blobs);
    own.wrong_bodies.lock().insert(blob_path("confirmed", &blobs[1]), vec![0; blobs[1].len()]);
    let by_own_registry = own.push_manifest("confirmed", &config, &blobs);

    // The ChainID as the diff ID of a lowest layer. It is the digest of this text, which the stranger knows.
    let chain_text = [format!("{} {}", sha256(&layers[0]), sha256(&layers[1])).into_bytes()];
    let by_chain_id = own.push("chain-id", &chain_text);

    for name in [by_diff_ids, by_blob_digests, by_own_registry, by_chain_id] {
        let result = pull_as_stranger(images, &name).await;
        assert!(result.is_err(), "{name} was pulled");
        assert_eq!(images.list(), std::slice::from_ref(&private), "{name}");
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_response_to_head_does_not_authorize_a_digest() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let registry = Registry::start().await;
    let private = pull_as_owner(runtime.images(), &registry.push("private/app", &[layer("private")])).await;

    registry.confirms_everything.store(true, Ordering::Relaxed);
    let result = pull_as_stranger(runtime.images(), &private.repo_digests[0].parse().unwrap()).await;
    assert!(matches!(result, Err(ImageError::Unauthorized(_))), "{result:?}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_cannot_authorize_or_replace_a_private_image() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, sharing()).await;
    let images = runtime.images();
    let registry = Registry::start().await;
    let layers = [layer("private")];
    let name = registry.push("private/app", &layers);
    let private = pull_as_owner(images, &name).await;

    // The other node knows all documents and sizes, but not the content of the layer.
    let node = Registry::start().await;
    let blob = gzip(&layers[0]);
    node.is_open.store(true, Ordering::Relaxed);
    for repository in ["private/app", "copy"] {
        node.push(repository, &layers);
        node.wrong_bodies.lock().insert(blob_path(repository, &blob), vec![0; blob.len()]);
    }
    let manifest = registry.content.lock()["private/app/manifests/1"].clone();
    node.content.lock().insert(format!("private/app/manifests/{}", sha256(&manifest)), manifest);
    node.push("private/app", &[layer("replacement")]);

    let address = node.address.clone();
    images.share_with(Arc::new(move || {
        let address = address.clone();
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn PeerStream>) })
    }));

    for wanted in [private.repo_digests[0].clone(), format!("{}/copy:1", registry.address), name.to_string()] {
        let result = pull_as_stranger(images, &wanted.parse().unwrap()).await;
        assert!(result.is_err(), "{wanted} was pulled");
        assert_eq!(images.list(), std::slice::from_ref(&private), "{wanted}");
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_needs_the_content_of_a_private_layer_but_not_of_an_imported_one() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let registry = Registry::start().await;
    pull_as_owner(images, &registry.push("private/app", &[layer("private")])).await;
    images.import(&docker_archive("imported:1", &[layer("imported")])[..]).unwrap();

    let claiming = |claimed: &str| {
        let mut tar = tar::Builder::new(Vec::new());
        let manifest = json!([{"Config": "config.json", "RepoTags": ["copy:1"], "Layers": ["layer.tar"]}]);
        tar_entry(&mut tar, "layer.tar", 0o644, &layer("other"));
        tar_entry(&mut tar, "config.json", 0o644, &config_of(&[layer(claimed)]));
        tar_entry(&mut tar, "manifest.json", 0o644, manifest.to_string().as_bytes());
        tar.into_inner().unwrap()
    };

    let error = images.import(&claiming("private")[..]).unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    images.import(&claiming("imported")[..]).unwrap();
    images.import(&docker_archive("complete:1", &[layer("private")])[..]).unwrap();
    assert_eq!(stored_layers(&host), 2);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_base_layer_is_downloaded_and_stored_once() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let first = Registry::start().await;
    let second = Registry::start().await;
    let base = layer("base");

    // The registry that served the base of a private image confirms the stranger's access.
    pull_as_owner(images, &first.push("private/app", &[base.clone(), layer("private")])).await;
    pull_as_stranger(images, &first.push("public", &[base.clone(), layer("public")])).await.unwrap();
    assert_eq!(first.downloads_of(&base), 1);

    // The base now belongs to a public image, so the confirmation of any registry is enough.
    pull_as_stranger(images, &second.push("other", &[base.clone(), layer("other")])).await.unwrap();
    assert_eq!(second.downloads_of(&base), 0);

    let imported = layer("imported");
    images.import(&docker_archive("imported:1", std::slice::from_ref(&imported))[..]).unwrap();
    pull_as_stranger(images, &second.push("derived", &[imported.clone(), layer("derived")])).await.unwrap();
    assert_eq!(second.downloads_of(&imported), 0);

    assert_eq!(stored_layers(&host), 6);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_registry_proves_a_private_base_layer_with_one_download() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let first = Registry::start().await;
    let second = Registry::start().await;
    let base = layer("base");
    pull_as_owner(images, &first.push("private/app", std::slice::from_ref(&base))).await;

    for repository in ["private/one", "private/two"] {
        let name = second.push(repository, &[base.clone(), layer(repository)]);
        images.pull_for(&[repository.to_owned()], &name, &me(), |_| ()).await.unwrap();
    }

    assert_eq!(second.downloads_of(&base), 1);
    assert_eq!(stored_layers(&host), 3);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partial_download_is_not_shared_between_repositories() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let images = runtime.images();
    let registry = Registry::start().await;
    let layers = [layer("private")];
    let blob = gzip(&layers[0]);

    // The stranger's download ends after a few wrong bytes, and its next attempt fails.
    let poisoned = registry.push("poisoned", &layers);
    registry.wrong_bodies.lock().insert(blob_path("poisoned", &blob), vec![0; 10]);
    let remove_blob = async {
        crate::support::eventually("the download starts", || registry.downloads_of(&layers[0]) > 0).await;
        registry.content.lock().remove(&blob_path("poisoned", &blob));
    };
    let (result, ()) = tokio::join!(pull_as_stranger(images, &poisoned), remove_blob);
    result.unwrap_err();

    let ingest = host.dir.path().join("fresh/ingest");
    let partial = std::fs::read_dir(&ingest).unwrap().next().expect("a partial download").unwrap().path();
    assert_eq!(std::fs::read(&partial).unwrap(), [0; 10]);

    let before = registry.downloads_of(&layers[0]);
    pull_as_owner(images, &registry.push("private/app", &layers)).await;
    assert_eq!(registry.downloads_of(&layers[0]), before + 1, "the owner's download started with the wrong bytes");
    assert_eq!(std::fs::read(&partial).unwrap(), [0; 10]);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_get_only_the_blobs_that_a_pull_has_proved() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, sharing()).await;
    let images = runtime.images();
    let registry = Registry::start().await;
    let own = Registry::start().await;
    let private_blob = gzip(&layer("private"));
    pull_as_owner(images, &registry.push("private/app", &[layer("private")])).await;
    pull_as_stranger(images, &registry.push("public", &[layer("public")])).await.unwrap();

    // A new image with the diff ID of the public layer, and the digest of the private blob.
    let config = [config_of(&[layer("public")]), b" ".to_vec()].concat();
    own.push_blobs("copy", std::slice::from_ref(&private_blob));
    own.wrong_bodies.lock().insert(blob_path("copy", &private_blob), vec![0; private_blob.len()]);
    let copy = own.push_manifest("copy", &config, std::slice::from_ref(&private_blob));
    let result = pull_as_stranger(images, &copy).await;

    let part = format!("blobs/{}", sha256(&private_blob));
    assert!(images.shared(&copy.repository(), &part, &|_, _| true).is_none());
    assert!(matches!(result, Err(ImageError::DigestMismatch { .. })), "{result:?}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_an_image_does_not_change_what_other_nodes_get() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, sharing()).await;
    let images = runtime.images();
    let registry = Registry::start().await;
    let original = registry.push("original", &[layer("app")]);
    pull_as_stranger(images, &original).await.unwrap();
    let manifest = registry.content.lock()["original/manifests/1"].clone();

    // The same image with another manifest.
    let copy = registry.push("copy", &[layer("app")]);
    pull_as_stranger(images, &copy).await.unwrap();

    // The same image with another blob, which the node must not keep for as long as the original is in use.
    let uncompressed = [layer("app")];
    registry.push_blobs("padded", &uncompressed);
    pull_as_stranger(images, &registry.push_manifest("padded", &config_of(&uncompressed), &uncompressed))
        .await
        .unwrap();
    assert!(!host.dir.path().join("fresh/blobs").join(&sha256(&uncompressed[0])[7..]).exists());

    // An image whose configuration is the original's manifest, so that both are the same blob.
    let twin = registry.push_manifest("twin", b"{}", &[]);
    let twin_manifest = json!({"schemaVersion": 2, "config": {"digest": sha256(&manifest)}});
    registry.push_blobs("twin", std::slice::from_ref(&manifest));
    registry.content.lock().insert("twin/manifests/1".to_owned(), twin_manifest.to_string().into());
    let twin = pull_as_stranger(images, &twin).await.unwrap();

    let by_digest = format!("{}@{}", original.repository(), sha256(&manifest));
    assert_ne!(images.get(&by_digest).unwrap().id, twin.id);
    images.remove(&twin.id).unwrap();

    let served = |name: &ImageRef| images.shared(&name.repository(), "manifests/1", &|_, _| true).unwrap().digest;
    assert_eq!(served(&original), sha256(&manifest));
    assert_eq!(served(&copy), sha256(&registry.content.lock()["copy/manifests/1"]));
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_configuration_is_reported_as_such_and_not_retried() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let registry = Registry::start().await;
    let config = [b"{}".to_vec(), vec![b' '; 8 << 20]].concat();
    let name = registry.push_manifest("app", &config, &[]);

    let error = pull_as_stranger(runtime.images(), &name).await.unwrap_err().to_string();
    assert_eq!(error, format!("the configuration of {name} is malformed: it is larger than the limit of 8 MiB"));
    assert_eq!(registry.downloads.lock().len(), 2, "the manifest and the configuration");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_layer_with_a_large_zstd_window_is_unpacked() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, RegistriesConfig::default()).await;
    let registry = Registry::start().await;

    let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
    encoder.window_log(27).unwrap();
    encoder.write_all(&layer("app")).unwrap();
    encoder.flush().unwrap();
    let blobs = [encoder.finish().unwrap()];
    registry.push_blobs("app", &blobs);

    let name = registry.push_manifest("app", &config_of(&[layer("app")]), &blobs);
    assert_eq!(pull_as_stranger(runtime.images(), &name).await.unwrap().size, 3);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_registry_replaces_an_imported_tag() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let runtime = fresh(&host, sharing()).await;
    let images = runtime.images();
    let registry = Registry::start().await;
    let node = Registry::start().await;
    let address = node.address.clone();
    images.share_with(Arc::new(move || {
        let address = address.clone();
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn PeerStream>) })
    }));

    // The registry responds with 404 for the first repository, and with 401 for the second.
    node.is_open.store(true, Ordering::Relaxed);
    for repository in ["app", "private/app"] {
        let name = format!("{}/{repository}:1", registry.address);
        node.push(repository, &[layer("old")]);
        images.import(&docker_archive(&name, &[layer("new")])[..]).unwrap();

        let image = pull_as_stranger(images, &name.parse().unwrap()).await.unwrap();
        assert_eq!(image.diff_ids, [sha256(&layer("new"))]);
        assert_eq!(images.get(&name).unwrap().id, image.id);
    }

    let image = pull_as_stranger(images, &registry.push("app", &[layer("pushed")])).await.unwrap();
    assert_eq!(image.diff_ids, [sha256(&layer("pushed"))]);
    host.close().await;
}
