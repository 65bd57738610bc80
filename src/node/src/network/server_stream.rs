//! The client for streams that servers send to nodes for data that has no API kind. The response never ends: it has one
//! JSON line per existing item, then one per change. The caller starts again from the beginning if the stream breaks.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use client::ObjectCacheBackend;
use client::backoff::Backoff;
use futures::{AsyncBufReadExt as _, FutureExt as _, Stream, StreamExt as _};

/// Why a stream ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerStreamError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("cannot read the stream of updates from the API server")]
    Read(#[from] io::Error),
    #[error("cannot parse the stream of updates from the API server")]
    Line(#[from] serde_json::Error),
    #[error("the API server closed the stream of updates")]
    Ended,
}

/// Opens the stream at `path` and returns its lines. They end early if `cache` needs all items again.
pub(crate) async fn lines(
    client: &kube::Client,
    path: &str,
    cache: Option<&Arc<dyn ObjectCacheBackend>>,
) -> Result<impl Stream<Item = io::Result<String>> + Unpin + use<>, ServerStreamError> {
    let refill = cache.map_or_else(|| std::future::pending().boxed(), |cache| cache.refill_requested());
    let request = http::Request::get(path).body(Vec::new())?;
    Ok(Box::pin(client.request_stream(request).await?).lines().take_until(refill))
}

/// The back-off for reopening a stream.
pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(200), Duration::from_secs(15))
}
