//! Calls to a program that serves gRPC on a Unix socket.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode_str;
use prost::Message;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use super::frames::{self, FrameError};
use super::{Code, Status};

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("cannot connect to {}", path.display())]
    Connect { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Status(#[from] Status),
    #[error("the connection broke")]
    Http(#[from] hyper::Error),
    #[error("the method's name is malformed")]
    Method(#[from] http::Error),
    #[error("the answer is malformed")]
    Frame(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the answer is cut off")]
    CutOff,
}

impl CallError {
    /// What the other side answered, if it did.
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

/// A connection, on which calls may run side by side. It ends with its last clone.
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
                tracing::debug!(%error, "a plugin's connection broke");
            }
        });
        Ok(Connection { sender, _task: Arc::new(AbortOnDropHandle::new(task)) })
    }

    /// Calls a method that has one answer; `method` is `package.Service/Method`.
    pub(crate) async fn call<A: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let mut answers = self.stream(method, request).await?;
        let answer = answers.next().await?.ok_or(CallError::CutOff)?;
        // What the trailers say counts, too.
        answers.next().await?;
        Ok(answer)
    }

    /// Calls a method that answers again and again.
    pub(crate) async fn stream<A>(&self, method: &str, request: &impl Message) -> Result<Answers<A>, CallError> {
        let request = http::Request::post(format!("http://localhost/{method}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", concat!("rk/", env!("CARGO_PKG_VERSION")))
            .body(Full::new(frames::frame(&request.encode_to_vec())))?;
        let answer = self.sender.clone().send_request(request).await?;
        if answer.status() != http::StatusCode::OK {
            let text = format!("unexpected HTTP status code received from server: {}", answer.status());
            return Err(Status::new(Code::UNKNOWN, text).into());
        }
        verdict(answer.headers())?;
        Ok(Answers { body: answer.into_body(), received: BytesMut::new(), of: PhantomData })
    }
}

/// The answers to one call, as they come.
#[derive(Debug)]
pub(crate) struct Answers<A> {
    body: Incoming,
    received: BytesMut,
    of: PhantomData<fn() -> A>,
}

impl<A: Message + Default> Answers<A> {
    /// The next one; `None` at a good end.
    pub(crate) async fn next(&mut self) -> Result<Option<A>, CallError> {
        loop {
            let message = frames::take(&mut self.received).map_err(|e: FrameError| CallError::Frame(e.into()))?;
            if let Some(message) = message {
                return A::decode(message).map(Some).map_err(|error| CallError::Frame(error.into()));
            }
            let Some(frame) = self.body.frame().await else {
                return if self.received.is_empty() { Ok(None) } else { Err(CallError::CutOff) };
            };
            match frame?.into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(frame) => frame.into_trailers().map_or(Ok(()), |trailers| verdict(&trailers))?,
            }
        }
    }
}

/// What headers or trailers say of the call.
fn verdict(headers: &HeaderMap) -> Result<(), Status> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let code = text("grpc-status").map_or(Code::OK, |code| code.parse().map_or(Code::UNKNOWN, Code));
    if code == Code::OK {
        return Ok(());
    }
    let message = percent_decode_str(text("grpc-message").unwrap_or_default()).decode_utf8_lossy();
    Err(Status::new(code, message))
}
