//! The gRPC health check (`grpc.health.v1.Health/Check`).

use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full, Limited};
use http2::grpc;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use tokio::net::TcpStream;

use super::action::ProbeOutcome;
use super::dial::describe;

const MAX_BODY_BYTES: usize = 64 << 10;
/// `HealthCheckResponse.ServingStatus.SERVING`.
const SERVING: i32 = 1;

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("{}", describe(*to, source))]
    Dial { to: SocketAddr, source: std::io::Error },
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("the response is too large or truncated")]
    Body,
    #[error("rpc error: code = {0}")]
    Code(String),
}

/// Makes one check. If the connection to `to` fails, it tries the fallback address.
pub(super) async fn check(
    to: SocketAddr,
    fallback: Option<SocketAddr>,
    service: &str,
    timeout: Duration,
) -> ProbeOutcome {
    match tokio::time::timeout(timeout, call_check(to, fallback, service)).await {
        Ok(Ok(Some(SERVING))) => ProbeOutcome::succeeded("service healthy"),
        Ok(Ok(_)) => ProbeOutcome::failed("service unhealthy (responded with \"NOT_SERVING\")"),
        Ok(Err(error)) => ProbeOutcome::failed(format!("error: health rpc probe failed: {error}")),
        Err(_) => {
            ProbeOutcome::failed(format!("timeout: failed to connect service \"{to}\" within {}s", timeout.as_secs()))
        }
    }
}

async fn call_check(to: SocketAddr, fallback: Option<SocketAddr>, service: &str) -> Result<Option<i32>, CheckError> {
    let stream = match (TcpStream::connect(to).await, fallback) {
        (Ok(stream), _) => stream,
        (Err(source), None) => return Err(CheckError::Dial { to, source }),
        (Err(source), Some(fallback)) => {
            TcpStream::connect(fallback).await.map_err(|_| CheckError::Dial { to, source })?
        }
    };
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

async fn read(response: http::Response<hyper::body::Incoming>) -> Result<Option<i32>, CheckError> {
    let code = |headers: &http::HeaderMap| {
        let status = headers.get("grpc-status").and_then(|v| v.to_str().ok()).unwrap_or("0");
        if status == "0" { Ok(()) } else { Err(CheckError::Code(status.to_owned())) }
    };
    code(response.headers())?;
    let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await.map_err(|_| CheckError::Body)?;
    if let Some(trailers) = body.trailers() {
        code(trailers)?;
    }
    Ok(status(&body.to_bytes()))
}

/// `HealthCheckRequest` has one string, so it has the encoding of protobuf's wrapper for a string.
fn request_body(service: &str) -> Bytes {
    grpc::frame(&service.to_owned().encode_to_vec())
}

/// `HealthCheckResponse` has one number, like the wrapper for `int32`. `None` is UNKNOWN.
fn status(frame: &[u8]) -> Option<i32> {
    let message = grpc::take(&mut BytesMut::from(frame), MAX_BODY_BYTES).ok()??;
    i32::decode(message).ok().filter(|status| *status != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_match_grpc_wire_format() {
        assert_eq!(request_body("").as_ref(), [0, 0, 0, 0, 0]);
        assert_eq!(request_body("ab").as_ref(), [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        assert_eq!(status(&[0, 0, 0, 0, 2, 8, 1]), Some(SERVING));
        assert_eq!(status(&[0, 0, 0, 0, 0]), None);
    }
}
