//! The admin socket: HTTP over a root-only Unix socket, for commands on the same host.
//!
//! Only one process may open the image store, so `rk images` and `rk crictl` go through this API:
//! - `GET /images`, `POST /images/import` (an archive), `POST /images/pull` ([`PullRequest`])
//! - `GET /images/pull?name=NAME` returns the progress of a pull, or `null`
//! - `DELETE /images?name=NAME[&force]` returns the containers that still use the image
//! - `GET /containers`, `POST /containers/end` ([`containers::StopRequest`])
//! - `GET /gpus` returns GPU usage, once the node runs
//! - `POST /gpus/test?timeout=SECONDS` runs the GPU self-test, until the client disconnects
//! - `GET /node` upgrades the connection to the kubelet API
//! - `GET /problem` returns why pods cannot run, or `null`

pub(crate) mod containers;
mod socket_client;

pub(crate) use socket_client::AdminClient;

use anyhow::Context;
use bytes::Bytes;
use futures::TryStreamExt;
use host::registries::parse_pair;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Either, Full, Limited, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use node::Node;
use node::http::Api;
use runtime::{Auth, ImageRecord, ImageRef, Images, Runtime};
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

const IMAGES: &str = "/images";
const IMPORT: &str = "/images/import";
const PULL: &str = "/images/pull";
const GPUS: &str = "/gpus";
const GPU_TEST: &str = "/gpus/test";
const CONTAINERS: &str = "/containers";
const END: &str = "/containers/end";
const NODE: &str = "/node";
const PROBLEM: &str = "/problem";
/// The `Upgrade` protocol name for the kubelet API.
const NODE_API: &str = "node-api";
const FORCE: &str = "&force";
const MAX_REQUEST: usize = 64 * 1024;
/// The delay after a failed accept, such as when out of file descriptors. It prevents a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

pub(crate) fn socket_path(state_dir: &Path) -> PathBuf {
    state_dir.join("rk.sock")
}

/// A request to pull an image. `credentials` is `user:password`.
#[derive(Serialize, Deserialize)]
struct PullRequest {
    image: String,
    credentials: Option<String>,
}

/// Binds the socket with mode 0600, replacing a stale one.
pub fn bind(state_dir: &Path) -> anyhow::Result<UnixListener> {
    let path = socket_path(state_dir);
    std::fs::create_dir_all(state_dir).with_context(|| format!("cannot create directory {}", state_dir.display()))?;
    if let Err(error) = std::fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("cannot replace {}", path.display()));
    }
    let listener = UnixListener::bind(&path).with_context(|| format!("cannot listen on {}", path.display()))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// The state behind the socket's handlers. The node is set once it has started.
#[derive(Clone)]
pub struct AdminState {
    pub runtime: Runtime,
    pub node: Arc<OnceLock<Node>>,
}

/// Serves until `stop`.
pub async fn serve(listener: UnixListener, running: AdminState, stop: CancellationToken) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the admin socket");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let running = running.clone();
        tokio::spawn(async move {
            let service = service_fn(move |request| {
                let running = running.clone();
                async move {
                    if request.method() == Method::GET && request.uri().path() == IMAGES {
                        return Ok(Response::new(Either::Left(list_images(running.runtime.images().clone()))));
                    }
                    Ok::<_, Infallible>(handle(&running, request).await.map(Either::Right))
                }
            });
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%error, "admin socket connection failed");
            }
        });
    }
}

async fn handle(running: &AdminState, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let runtime = &running.runtime;
    let images = runtime.images().clone();
    let result = match (request.method(), request.uri().path()) {
        (&Method::POST, IMPORT) => import(images, request.into_body()).await.and_then(|records| json(&records)),
        (&Method::POST, PULL) => pull(images, request.into_body()).await.and_then(|records| json(&records)),
        (&Method::GET, PULL) => pull_status(&images, request.uri().query().unwrap_or_default()),
        (&Method::DELETE, IMAGES) => remove(runtime, request.uri().query().unwrap_or_default()),
        (&Method::GET, GPUS) => gpus(running.node.get()).await,
        (&Method::POST, GPU_TEST) => test_gpu(running.node.get(), request.uri().query().unwrap_or_default()).await,
        (&Method::GET, CONTAINERS) => json(&containers::list_pods(runtime)),
        (&Method::POST, END) => end(runtime, request.into_body()).await,
        (&Method::GET, PROBLEM) => started(running.node.get()).and_then(|node| json(&node.problem())),
        (&Method::GET, NODE) => match started(running.node.get()) {
            Ok(node) => return upgrade_to_node(Api::for_node(node), request),
            Err(error) => Err(error),
        },
        _ => Err(anyhow::anyhow!("no such path in the admin socket's API")),
    };
    let (status, body) = match result {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => (StatusCode::UNPROCESSABLE_ENTITY, format!("{error:#}").into_bytes()),
    };
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response
}

/// Streams a JSON array of all images. Their configurations can be large, so they are read one at a time.
fn list_images(images: Images) -> impl Body<Data = Bytes, Error = serde_json::Error> {
    let records = images.list_without_config().into_iter().filter_map(move |image| images.get(&image.id));
    let items = records.enumerate().map(|(index, record)| {
        let mut item = if index == 0 { Vec::new() } else { b",".to_vec() };
        serde_json::to_writer(&mut item, &record).map(|()| item)
    });

    let chunks = [Ok(b"[".to_vec())].into_iter().chain(items).chain([Ok(b"]".to_vec())]);
    StreamBody::new(futures::stream::iter(chunks).map_ok(|chunk| Frame::data(Bytes::from(chunk))))
}

fn json(value: &impl Serialize) -> anyhow::Result<Vec<u8>> {
    Ok(serde_json::to_vec(value)?)
}

fn started(node: Option<&Node>) -> anyhow::Result<&Node> {
    node.context("rk has not started its node yet: try again in a moment")
}

async fn gpus(node: Option<&Node>) -> anyhow::Result<Vec<u8>> {
    json(&started(node)?.gpu_uses().await)
}

async fn test_gpu(node: Option<&Node>, query: &str) -> anyhow::Result<Vec<u8>> {
    let seconds = query.strip_prefix("timeout=").context("the timeout parameter is missing")?;
    let timeout = Duration::from_secs(seconds.parse().context("invalid timeout")?);
    json(&crate::gpu::self_test::execute(started(node)?.clone(), timeout).await?)
}

/// Hands the connection to the kubelet API.
fn upgrade_to_node(api: Arc<Api>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    tokio::spawn(async move {
        let served = match hyper::upgrade::on(request).await {
            Ok(connection) => node::http::serve(TokioIo::new(connection), api).await,
            Err(error) => Err(error),
        };
        if let Err(error) = served {
            tracing::debug!(%error, "admin socket connection to the kubelet API failed");
        }
    });
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(header::UPGRADE, HeaderValue::from_static(NODE_API));
    response
}

async fn import(images: Images, body: Incoming) -> anyhow::Result<Vec<ImageRecord>> {
    Ok(node::http::image_store::import(images, body).await?)
}

fn pull_status(images: &Images, query: &str) -> anyhow::Result<Vec<u8>> {
    let name = query.strip_prefix("name=").context("the name parameter is missing")?;
    json(&images.pull_status(&name.parse()?, &[]))
}

async fn pull(images: Images, body: Incoming) -> anyhow::Result<Vec<ImageRecord>> {
    let body = Limited::new(body, MAX_REQUEST).collect().await.map_err(|error| anyhow::anyhow!(error))?;
    let PullRequest { image, credentials } = serde_json::from_slice(&body.to_bytes())?;
    let name: ImageRef = image.parse()?;
    let auth = credentials.as_deref().map_or(Ok(Auth::Anonymous), parse_pair)?;
    Ok(vec![crate::images::pull_image_or_artifact(&images, &name, &auth).await?])
}

async fn end(runtime: &Runtime, body: Incoming) -> anyhow::Result<Vec<u8>> {
    let body = Limited::new(body, MAX_REQUEST).collect().await.map_err(|error| anyhow::anyhow!(error))?;
    let end: containers::StopRequest = serde_json::from_slice(&body.to_bytes())?;
    end.execute(runtime).await?;
    json(&())
}

fn remove(runtime: &Runtime, query: &str) -> anyhow::Result<Vec<u8>> {
    let name = query.strip_prefix("name=").context("the name parameter is missing")?;
    let (name, force) = match name.strip_suffix(FORCE) {
        Some(name) => (name, true),
        None => (name, false),
    };
    json(&runtime.remove_image(name, force)?)
}
