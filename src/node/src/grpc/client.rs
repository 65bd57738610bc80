//! A gRPC client for plugins that listen on a Unix socket.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use http2::grpc;
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode_str;
use prost::Message;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use super::{Code, MAX_MESSAGE_BYTES, Status};

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("cannot connect to {}", path.display())]
    Connect { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Status(#[from] Status),
    #[error("the gRPC connection to the plugin failed")]
    Http(#[from] hyper::Error),
    #[error("invalid gRPC method name")]
    Method(#[from] http::Error),
    #[error("malformed gRPC response")]
    Frame(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("truncated gRPC response")]
    Truncated,
}

impl CallError {
    /// The status code, if the peer returned one.
    pub(crate) fn code(&self) -> Option<Code> {
        match self {
            CallError::Status(status) => Some(status.code),
            _ => None,
        }
    }

    pub(crate) fn is_unimplemented(&self) -> bool {
        self.code() == Some(Code::UNIMPLEMENTED)
    }
}

/// A connection that supports concurrent calls. It closes when its last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl Connection {
    pub(crate) async fn open(path: &Path) -> Result<Connection, CallError> {
        let refused = |source| CallError::Connect { path: path.to_owned(), source };
        let stream = UnixStream::connect(path).await.map_err(refused)?;
        let (sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        let task = tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "gRPC connection to a plugin failed");
            }
        });
        Ok(Connection { sender, _task: Arc::new(AbortOnDropHandle::new(task)) })
    }

    /// Makes a unary call. `method` is `package.Service/Method`.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let mut responses = self.stream(method, request).await?;
        let response = responses.next().await?.ok_or(CallError::Truncated)?;
        // The trailers may still report an error.
        responses.next().await?;
        Ok(response)
    }

    /// Makes a server-streaming call.
    pub(crate) async fn stream<A>(&self, method: &str, request: &impl Message) -> Result<ResponseStream<A>, CallError> {
        let request = http::Request::post(format!("http://localhost/{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", concat!("rk/", env!("CARGO_PKG_VERSION")))
            .body(Full::new(grpc::frame(&request.encode_to_vec())))?;
        let response = self.sender.clone().send_request(request).await?;
        if response.status() != http::StatusCode::OK {
            let text = format!("unexpected HTTP status code received from server: {}", response.status());
            return Err(Status::new(Code::UNKNOWN, text).into());
        }
        check_status(response.headers())?;
        Ok(ResponseStream { body: response.into_body(), received: BytesMut::new(), message_type: PhantomData })
    }
}

/// The responses of one call.
#[derive(Debug)]
pub(crate) struct ResponseStream<A> {
    body: Incoming,
    received: BytesMut,
    message_type: PhantomData<fn() -> A>,
}

impl<A: Message + Default> ResponseStream<A> {
    /// The next response, or `None` if the stream ended successfully.
    pub(crate) async fn next(&mut self) -> Result<Option<A>, CallError> {
        loop {
            let message =
                grpc::take(&mut self.received, MAX_MESSAGE_BYTES).map_err(|error| CallError::Frame(error.into()))?;
            if let Some(message) = message {
                return A::decode(message).map(Some).map_err(|error| CallError::Frame(error.into()));
            }
            let Some(frame) = self.body.frame().await else {
                return if self.received.is_empty() { Ok(None) } else { Err(CallError::Truncated) };
            };
            match frame?.into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(frame) => frame.into_trailers().map_or(Ok(()), |trailers| check_status(&trailers))?,
            }
        }
    }
}

/// The call's status from headers or trailers.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let code = text("grpc-status").map_or(Code::OK, |code| code.parse().map_or(Code::UNKNOWN, Code));
    if code == Code::OK {
        return Ok(());
    }
    let message = percent_decode_str(text("grpc-message").unwrap_or_default()).decode_utf8_lossy();
    Err(Status::new(code, message))
}
