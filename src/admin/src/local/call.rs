//! The calling side: one request over the socket.

use super::containers::{End, Pod};
use super::{CONTAINERS, END, FORCE, GPUS, IMAGES, IMPORT, NODE, NODE_API, PROBLEM, PULL, Pull, socket_path};
use anyhow::{Context, bail};
use bytes::Bytes;
use egress::http1;
use futures::TryStreamExt;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use node::GpuUse;
use runtime::ImageRecord;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_util::io::ReaderStream;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A connection to the rk that runs on this machine.
pub(crate) struct Local {
    stream: UnixStream,
}

impl Local {
    /// `None` when no rk runs with this state folder.
    pub(crate) async fn connect(state_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = socket_path(state_dir);
        match UnixStream::connect(&path).await {
            Ok(stream) => Ok(Some(Self { stream })),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                Ok(None)
            }
            Err(error) => Err(error).with_context(|| format!("connect to {}", path.display())),
        }
    }

    pub(crate) async fn images(self) -> anyhow::Result<Vec<ImageRecord>> {
        self.call(Request::get(IMAGES).body(whole(Bytes::new()))?).await
    }

    pub(crate) async fn gpus(self) -> anyhow::Result<Vec<GpuUse>> {
        self.call(Request::get(GPUS).body(whole(Bytes::new()))?).await
    }

    pub(crate) async fn import(self, archive: impl AsyncRead + Send + 'static) -> anyhow::Result<Vec<ImageRecord>> {
        let chunks = ReaderStream::with_capacity(archive, 256 * 1024).map_ok(Frame::data);
        self.call(Request::post(IMPORT).body(StreamBody::new(chunks).boxed_unsync())?).await
    }

    pub(crate) async fn pull(self, image: String, credentials: Option<String>) -> anyhow::Result<Vec<ImageRecord>> {
        let request = serde_json::to_vec(&Pull { image, credentials })?;
        self.call(Request::post(PULL).body(whole(request.into()))?).await
    }

    /// Answers with the containers that go on using the image.
    pub(crate) async fn remove(self, image: &str, force: bool) -> anyhow::Result<Vec<String>> {
        let force = if force { FORCE } else { "" };
        self.call(Request::delete(format!("{IMAGES}?name={image}{force}")).body(whole(Bytes::new()))?).await
    }

    pub(crate) async fn containers(self) -> anyhow::Result<Vec<Pod>> {
        self.call(Request::get(CONTAINERS).body(whole(Bytes::new()))?).await
    }

    /// Why pods cannot run here.
    pub(crate) async fn problem(self) -> anyhow::Result<Option<String>> {
        self.call(Request::get(PROBLEM).body(whole(Bytes::new()))?).await
    }

    pub(crate) async fn end(self, what: &End) -> anyhow::Result<()> {
        self.call(Request::post(END).body(whole(Bytes::from(serde_json::to_vec(what)?)))?).await
    }

    /// Goes over to the node's own API, which speaks HTTP/1.1 on the connection from there on.
    pub(crate) async fn node(self) -> anyhow::Result<Upgraded> {
        let upgrade = Request::get(NODE).header(header::CONNECTION, "upgrade").header(header::UPGRADE, NODE_API);
        let mut door = http1::open(self.stream).await?;
        let answer = door.send_request(upgrade.body(whole(Bytes::new()))?).await.context("ask the running rk")?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            bail!("{}", refusal(answer.into_body()).await?);
        }
        hyper::upgrade::on(answer).await.context("reach the node")
    }

    /// Writes what the node's own API has at a path, as it comes.
    pub(crate) async fn print_from_node(self, path: &str, mut output: impl AsyncWrite + Unpin) -> anyhow::Result<()> {
        let mut node = http1::open(TokioIo::new(self.node().await?)).await?;
        let request = Request::get(path).header(header::HOST, "node").body(whole(Bytes::new()))?;
        let mut answer = node.send_request(request).await.context("ask the node")?;
        if !answer.status().is_success() {
            bail!("{}", refusal(answer.into_body()).await?);
        }
        while let Some(frame) = answer.body_mut().frame().await {
            if let Ok(data) = frame.context("read the node's answer")?.into_data() {
                output.write_all(&data).await?;
                output.flush().await?;
            }
        }
        Ok(())
    }

    async fn call<T: DeserializeOwned>(self, request: Request<Body>) -> anyhow::Result<T> {
        let mut sender = http1::open(self.stream).await?;
        let (head, body) = sender.send_request(request).await.context("ask the running rk")?.into_parts();
        if !head.status.is_success() {
            bail!("{}", refusal(body).await?);
        }
        let body = body.collect().await.context("read its answer")?.to_bytes();
        serde_json::from_slice(&body).context("read its answer")
    }
}

/// Why something is not to be had: a text, or a `Status` with one.
async fn refusal(body: Incoming) -> anyhow::Result<String> {
    let body = body.collect().await.context("read its answer")?.to_bytes();
    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = status["message"].as_str().map(str::to_owned);
    Ok(message.unwrap_or_else(|| String::from_utf8_lossy(&body).into_owned()))
}

fn whole(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}
