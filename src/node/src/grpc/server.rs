//! A gRPC server for unary and server-streaming methods on a Unix socket.

use std::convert::Infallible;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt};
use std::path::Path;
use std::sync::Arc;

use ::http2::authority::AuthorityRewritingStream;
use ::http2::grpc;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Empty, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::{Code, MAX_MESSAGE_BYTES, Status};

/// The maximum number of concurrent connections. Further clients wait.
const MAX_CONNECTIONS: usize = 128;
const MAX_CALLS: u32 = 32;
/// The characters that must be percent-encoded in `grpc-message`.
const ESCAPED: AsciiSet = CONTROLS.add(b'%');

type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, Infallible>;

/// The request handler: maps `package.Service/Method` and the request message to the response message.
pub(crate) type Methods = Arc<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

type Responses = BoxStream<'static, Result<Bytes, Status>>;

/// Returns the responses of a server-streaming method, or `None` for any other method. An error ends the call.
pub(crate) type Streams = Arc<dyn Fn(&str) -> Option<Responses> + Send + Sync>;

/// Decodes a request.
pub(crate) fn decode_request<Q: Message + Default>(message: Bytes) -> Result<Q, Status> {
    Q::decode(message).map_err(|error| Status::new(Code::INTERNAL, format!("failed to unmarshal the request: {error}")))
}

/// Encodes a response.
pub(crate) fn encode_response(message: &impl Message) -> Result<Bytes, Status> {
    Ok(message.encode_to_vec().into())
}

pub(crate) fn unknown_method(method: &str) -> Status {
    Status::new(Code::UNIMPLEMENTED, format!("unknown method {method}"))
}

/// Binds the socket, replacing a stale one, and creates its directory with mode 0700. Fails if another process is
/// listening there.
pub(crate) fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    match std::fs::symlink_metadata(path) {
        Ok(there) if there.file_type().is_socket() => {
            if std::os::unix::net::UnixStream::connect(path).is_ok() {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            std::fs::remove_file(path)?;
        }
        Ok(_) => return Err(io::ErrorKind::AlreadyExists.into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    UnixListener::bind(path)
}

/// Serves until accepting fails. Dropping the future closes all connections.
pub(crate) async fn serve(listener: UnixListener, methods: Methods) -> io::Error {
    serve_with_streams(listener, methods, Arc::new(|_| None)).await
}

pub(crate) async fn serve_with_streams(listener: UnixListener, methods: Methods, streams: Streams) -> io::Error {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = slots.clone().acquire_owned().await else { return io::ErrorKind::Other.into() };
        let stream = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => stream,
                Err(error) => return error,
            },
            Some(_) = connections.join_next() => continue,
        };
        let (methods, streams) = (methods.clone(), streams.clone());
        connections.spawn(async move {
            connection(stream, methods, streams).await;
            drop(permit);
        });
    }
}

async fn connection(stream: UnixStream, methods: Methods, streams: Streams) {
    let service = service_fn(move |request| {
        let (methods, streams) = (methods.clone(), streams.clone());
        async move { Ok::<_, Infallible>(respond(request, &methods, &streams).await) }
    });
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).max_concurrent_streams(MAX_CALLS);
    if let Err(error) = builder.serve_connection(TokioIo::new(AuthorityRewritingStream::new(stream)), service).await {
        tracing::debug!(%error, "gRPC connection from a client failed");
    }
}

async fn respond(request: Request<Incoming>, methods: &Methods, streams: &Streams) -> Response<Body> {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let result = match Limited::new(request.into_body(), MAX_MESSAGE_BYTES).collect().await {
        Ok(body) => match grpc::take(&mut BytesMut::from(&*body.to_bytes()), MAX_MESSAGE_BYTES) {
            Ok(Some(message)) => match streams(&method) {
                Some(responses) => Ok(responses),
                None => methods(method, message).await.map(|response| futures::stream::iter([Ok(response)]).boxed()),
            },
            Ok(None) => Err(Status::new(Code::INTERNAL, "truncated gRPC request")),
            Err(error) => Err(Status::new(Code::UNIMPLEMENTED, error.to_string())),
        },
        Err(error) => Err(Status::new(Code::INTERNAL, error.to_string())),
    };
    let (mut headers, body) = match result {
        Ok(responses) => (HeaderMap::new(), response_body(responses)),
        Err(status) => (status_trailers(&status.code, &status.message), Empty::new().boxed_unsync()),
    };
    headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut response = Response::new(body);
    *response.headers_mut() = headers;
    response
}

fn response_body(responses: Responses) -> Body {
    let frames = futures::stream::unfold(Some(responses), |responses| async move {
        let mut responses = responses?;
        let trailers = match responses.next().await {
            Some(Ok(message)) => return Some((Ok(Frame::data(grpc::frame(&message))), Some(responses))),
            Some(Err(status)) => status_trailers(&status.code, &status.message),
            None => status_trailers(&Code::OK, ""),
        };
        Some((Ok(Frame::trailers(trailers)), None))
    });
    StreamBody::new(frames).boxed_unsync()
}

fn status_trailers(code: &Code, message: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert("grpc-status", HeaderValue::from(code.0));
    if !message.is_empty() {
        let text = utf8_percent_encode(message, &ESCAPED).to_string();
        headers
            .extend(HeaderValue::try_from(text).ok().map(|text| (http::HeaderName::from_static("grpc-message"), text)));
    }
    headers
}
