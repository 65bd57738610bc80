//! The gRPC health check (`grpc.health.v1.Health/Check`).

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use http2::grpc;
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode;
use prost::Message as _;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::action::ProbeOutcome;
use super::dial::describe;

const MAX_BODY_BYTES: usize = 64 << 10;
/// `HealthCheckResponse.ServingStatus.SERVING`.
const SERVING: i32 = 1;
/// The names of `ServingStatus`, by number.
const SERVING_STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];
const UNIMPLEMENTED: &str = "12";
/// Limits the server's own text in an event.
const MAX_MESSAGE_CHARS: usize = 1024;

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("the response is too large or truncated")]
    Body,
    #[error("the response is not a gRPC message; its HTTP status is {0}")]
    NotGrpc(http::StatusCode),
    #[error("rpc error: code = {code} desc = {message}")]
    Code { code: String, message: String },
}

/// Makes one check. If the connection to `to` fails, it tries the fallback address.
pub(super) async fn check(
    to: SocketAddr,
    fallback: Option<SocketAddr>,
    service: &str,
    timeout: Duration,
) -> ProbeOutcome {
    let started_at = Instant::now();
    let seconds = timeout.as_secs();

    let stream = match tokio::time::timeout(timeout, connect(to, fallback)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            return ProbeOutcome::failed(format!("error: health rpc probe failed: {}", describe(to, &error)));
        }
        Err(_) => {
            return ProbeOutcome::failed(format!("timeout: failed to connect service \"{to}\" within {seconds}s"));
        }
    };

    match tokio::time::timeout(timeout.saturating_sub(started_at.elapsed()), call_check(stream, to, service)).await {
        Ok(result) => outcome(result),
        Err(_) => ProbeOutcome::failed(format!("timeout: health rpc did not complete within {seconds}s")),
    }
}

/// The messages start as the kubelet's do, because people search for those texts.
fn outcome(result: Result<i32, CheckError>) -> ProbeOutcome {
    match result {
        Ok(SERVING) => ProbeOutcome::succeeded("service healthy"),
        Ok(status) => {
            let name = usize::try_from(status).ok().and_then(|index| SERVING_STATUSES.get(index));
            let name = name.map_or_else(|| status.to_string(), |name| (*name).to_owned());
            ProbeOutcome::failed(format!("service unhealthy (responded with \"{name}\")"))
        }
        Err(CheckError::Code { code, message }) if code == UNIMPLEMENTED => ProbeOutcome::failed(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {message}"
        )),
        Err(error) => ProbeOutcome::failed(format!("error: health rpc probe failed: {error}")),
    }
}

/// An error is that of the first address.
async fn connect(to: SocketAddr, fallback: Option<SocketAddr>) -> std::io::Result<TcpStream> {
    match (TcpStream::connect(to).await, fallback) {
        (Err(error), Some(fallback)) => TcpStream::connect(fallback).await.map_err(|_| error),
        (result, _) => result,
    }
}

async fn call_check(stream: TcpStream, to: SocketAddr, service: &str) -> Result<i32, CheckError> {
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let request = http::Request::post(format!("http://{to}/grpc.health.v1.Health/Check"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "kube-probe/1.37")
        .body(Full::new(request_body(service)))?;
    let response = sender.send_request(request).await;
    let result = match response {
        Ok(response) => read(response).await,
        Err(error) => Err(error.into()),
    };
    connection.abort();
    result
}

async fn read(response: http::Response<hyper::body::Incoming>) -> Result<i32, CheckError> {
    let http_status = response.status();
    check_code(response.headers())?;

    let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await.map_err(|_| CheckError::Body)?;
    if let Some(trailers) = body.trailers() {
        check_code(trailers)?;
    }
    status(&body.to_bytes()).ok_or(CheckError::NotGrpc(http_status))
}

fn check_code(headers: &http::HeaderMap) -> Result<(), CheckError> {
    let code = headers.get("grpc-status").and_then(|value| value.to_str().ok()).unwrap_or("0");
    if code == "0" {
        return Ok(());
    }

    let encoded = headers.get("grpc-message").map(http::HeaderValue::as_bytes).unwrap_or_default();
    let message = percent_decode(encoded).decode_utf8_lossy().chars().take(MAX_MESSAGE_CHARS).collect();
    Err(CheckError::Code { code: code.to_owned(), message })
}

/// `HealthCheckRequest` has one string, so it has the encoding of protobuf's wrapper for a string.
fn request_body(service: &str) -> Bytes {
    grpc::frame(&service.to_owned().encode_to_vec())
}

/// `HealthCheckResponse` has one number, like the wrapper for `int32`. `None` if the frame is invalid.
fn status(frame: &[u8]) -> Option<i32> {
    let message = grpc::take(&mut BytesMut::from(frame), MAX_BODY_BYTES).ok()??;
    i32::decode(message).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_match_grpc_wire_format() {
        assert_eq!(request_body("").as_ref(), [0, 0, 0, 0, 0]);
        assert_eq!(request_body("ab").as_ref(), [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        assert_eq!(status(&[0, 0, 0, 0, 2, 8, 1]), Some(SERVING));
        assert_eq!(status(&[0, 0, 0, 0, 0]), Some(0));
        assert_eq!(status(b"<html>"), None);
    }

    #[test]
    fn failures_name_the_status_and_the_servers_message() {
        let rpc_error = |code: &str| {
            let response = http::Response::builder().header("grpc-status", code).header("grpc-message", "no%20db");
            check_code(response.headers_ref().unwrap()).map(|()| SERVING)
        };

        for (result, expected) in [
            (Ok(0), r#"(responded with "UNKNOWN")"#),
            (Ok(3), r#"(responded with "SERVICE_UNKNOWN")"#),
            (rpc_error("5"), "code = 5 desc = no db"),
            (rpc_error(UNIMPLEMENTED), "(grpc.health.v1.Health): no db"),
        ] {
            let outcome = outcome(result);
            assert!(!outcome.success && outcome.output.ends_with(expected), "{outcome:?}");
        }
    }
}
