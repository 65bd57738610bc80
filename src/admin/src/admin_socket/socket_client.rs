//! The client of the admin socket. Each connection carries one request.

use super::containers::{Pod, StopRequest};
use super::{
    CONTAINERS, END, FORCE, GPU_TEST, GPUS, IMAGES, IMPORT, NODE, NODE_API, PROBLEM, PULL, PullRequest, socket_path,
};
use crate::gpu::self_test::Report;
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
use runtime::images::TransferStatus;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_util::io::ReaderStream;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A connection to the rk that runs on this machine.
pub(crate) struct AdminClient {
    stream: UnixStream,
}

impl AdminClient {
    /// Returns `None` if no rk is running with this state directory.
    pub(crate) async fn connect(state_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = socket_path(state_dir);
        match UnixStream::connect(&path).await {
            Ok(stream) => Ok(Some(Self { stream })),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
                Ok(None)
            }
            Err(error) => Err(error).with_context(|| format!("cannot connect to {}", path.display())),
        }
    }

    pub(crate) async fn images(self) -> anyhow::Result<Vec<ImageRecord>> {
        self.call(Request::get(IMAGES).body(full_body(Bytes::new()))?).await
    }

    pub(crate) async fn gpus(self) -> anyhow::Result<Vec<GpuUse>> {
        self.call(Request::get(GPUS).body(full_body(Bytes::new()))?).await
    }

    pub(crate) async fn test_gpu(self, timeout: Duration) -> anyhow::Result<Report> {
        let path = format!("{GPU_TEST}?timeout={}", timeout.as_secs());
        self.call(Request::post(path).body(full_body(Bytes::new()))?).await
    }

    pub(crate) async fn import(self, archive: impl AsyncRead + Send + 'static) -> anyhow::Result<Vec<ImageRecord>> {
        let chunks = ReaderStream::with_capacity(archive, 256 * 1024).map_ok(Frame::data);
        self.call(Request::post(IMPORT).body(StreamBody::new(chunks).boxed_unsync())?).await
    }

    pub(crate) async fn pull(self, image: String, credentials: Option<String>) -> anyhow::Result<Vec<ImageRecord>> {
        let request = serde_json::to_vec(&PullRequest { image, credentials })?;
        self.call(Request::post(PULL).body(full_body(request.into()))?).await
    }

    pub(crate) async fn pull_status(self, image: &str) -> anyhow::Result<Option<TransferStatus>> {
        self.call(Request::get(format!("{PULL}?name={image}")).body(full_body(Bytes::new()))?).await
    }

    /// Returns the containers that still use the image.
    pub(crate) async fn remove(self, image: &str, force: bool) -> anyhow::Result<Vec<String>> {
        let force = if force { FORCE } else { "" };
        self.call(Request::delete(format!("{IMAGES}?name={image}{force}")).body(full_body(Bytes::new()))?).await
    }

    pub(crate) async fn containers(self) -> anyhow::Result<Vec<Pod>> {
        self.call(Request::get(CONTAINERS).body(full_body(Bytes::new()))?).await
    }

    /// Returns the reason why this node cannot run pods, if any.
    pub(crate) async fn problem(self) -> anyhow::Result<Option<String>> {
        self.call(Request::get(PROBLEM).body(full_body(Bytes::new()))?).await
    }

    pub(crate) async fn end(self, what: &StopRequest) -> anyhow::Result<()> {
        self.call(Request::post(END).body(full_body(Bytes::from(serde_json::to_vec(what)?)))?).await
    }

    /// Upgrades the connection to the kubelet API (HTTP/1.1).
    pub(crate) async fn node(self) -> anyhow::Result<Upgraded> {
        let upgrade = Request::get(NODE).header(header::CONNECTION, "upgrade").header(header::UPGRADE, NODE_API);
        let mut sender = http1::open(self.stream).await?;
        let response = sender
            .send_request(upgrade.body(full_body(Bytes::new()))?)
            .await
            .context("cannot send the request to the running rk")?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            bail!("{}", error_message(response.into_body()).await?);
        }
        hyper::upgrade::on(response).await.context("cannot upgrade the connection to the kubelet API")
    }

    /// Streams the kubelet API's response for `path` to `output`.
    pub(crate) async fn print_from_node(self, path: &str, mut output: impl AsyncWrite + Unpin) -> anyhow::Result<()> {
        let mut node = http1::open(TokioIo::new(self.node().await?)).await?;
        let request = Request::get(path).header(header::HOST, "node").body(full_body(Bytes::new()))?;
        let mut response = node.send_request(request).await.context("cannot send the request to the kubelet API")?;
        if !response.status().is_success() {
            bail!("{}", error_message(response.into_body()).await?);
        }
        while let Some(frame) = response.body_mut().frame().await {
            if let Ok(data) = frame.context("cannot read the kubelet API's response")?.into_data() {
                output.write_all(&data).await?;
                output.flush().await?;
            }
        }
        Ok(())
    }

    async fn call<T: DeserializeOwned>(self, request: Request<Body>) -> anyhow::Result<T> {
        let mut sender = http1::open(self.stream).await?;
        let (head, body) =
            sender.send_request(request).await.context("cannot send the request to the running rk")?.into_parts();
        if !head.status.is_success() {
            bail!("{}", error_message(body).await?);
        }
        let body = body.collect().await.context("cannot read the response of the running rk")?.to_bytes();
        serde_json::from_slice(&body).context("cannot parse the response of the running rk")
    }
}

/// The message of an error response: plain text or a `Status`.
async fn error_message(body: Incoming) -> anyhow::Result<String> {
    let body = body.collect().await.context("cannot read the error response")?.to_bytes();
    let status: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = status["message"].as_str().map(str::to_owned);
    Ok(message.unwrap_or_else(|| String::from_utf8_lossy(&body).into_owned()))
}

fn full_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}
