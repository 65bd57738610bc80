//! Constructors for HTTP responses and bodies.

use std::fmt::Display;
use std::io;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http::{Response, StatusCode, header};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use serde::Serialize;

pub(super) type Body = BoxBody<Bytes, io::Error>;

pub(super) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed()
}

pub(super) fn text(status: StatusCode, text: impl Display) -> Response<Body> {
    with_content_type(status, "text/plain; charset=utf-8", text.to_string())
}

/// A text response that is sent as it is read.
pub(super) fn stream(parts: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Response<Body> {
    // A body must be `Sync`. The mutex is never contended.
    let mut parts = parking_lot::Mutex::new(Box::pin(parts.map_ok(Frame::data)));
    let frames = futures::stream::poll_fn(move |context| parts.get_mut().as_mut().poll_next(context));
    text(StatusCode::OK, "").map(|_| StreamBody::new(frames).boxed())
}

pub(super) fn with_content_type(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Body> {
    let mut response = Response::new(full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static(content_type));
    response
}

pub(super) fn json(value: &impl Serialize) -> Response<Body> {
    match serde_json::to_vec(value) {
        Ok(body) => with_content_type(StatusCode::OK, "application/json", body),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, error),
    }
}

/// An error that the API server passes to its client unchanged.
pub(super) fn status(status: &objects::status::Status) -> Response<Body> {
    let mut response = json(status);
    *response.status_mut() = StatusCode::from_u16(status.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// Builds a `101 Switching Protocols` response for `protocol`.
pub(super) fn switching_protocols(protocol: &'static str) -> Response<Body> {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, http::HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, http::HeaderValue::from_static(protocol));
    response
}
