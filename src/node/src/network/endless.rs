//! What servers tell nodes and the API has no kind for: an answer that does not end, with a line of JSON for each thing that there
//! is, then one for each change. Whoever follows one begins anew when it breaks off.

use std::io;
use std::time::Duration;

use client::backoff::Backoff;
use futures::{AsyncBufReadExt as _, Stream};

/// Why such an answer is over.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BrokenOff {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error("the answer broke off")]
    Read(#[from] io::Error),
    #[error("the answer cannot be read")]
    Line(#[from] serde_json::Error),
    #[error("the server has ended its answer")]
    Ended,
}

/// The lines of the answer at `path`.
pub(crate) async fn lines(
    client: &kube::Client,
    path: &str,
) -> Result<impl Stream<Item = io::Result<String>> + Unpin + use<>, BrokenOff> {
    let request = http::Request::get(path).body(Vec::new())?;
    Ok(Box::pin(client.request_stream(request).await?).lines())
}

/// How soon one is asked for anew.
pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(200), Duration::from_secs(15))
}
