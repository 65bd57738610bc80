//! Why a request could not be forwarded, and the response that the client then gets.

use http::header::HeaderValue;
use http::{StatusCode, header};

use super::super::early_response::LocalResponse;
use super::super::failover::ConnectError;
use super::super::match_budget::TooLong;
use super::super::refusals::Refusal;
use super::MATCH_QUEUE_BUSY;

/// Why there is no backend response. Clients get no further detail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProxyFailure {
    /// No endpoint is ready.
    NotReady,
    Unreachable,
    Broken,
    Timeout,
    TooLarge,
    Malformed,
    TooLong,
    /// The request waited too long for other expensive requests of its namespace.
    MatchQueueBusy,
    RequestHeadersTooLarge,
    ResponseHeadersTooLarge,
    /// The route's backend does not exist.
    Missing,
}

impl From<TooLong> for ProxyFailure {
    fn from(TooLong: TooLong) -> Self {
        Self::TooLong
    }
}

impl From<ConnectError> for ProxyFailure {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::NoEndpoint => Self::NotReady,
            ConnectError::Unreachable => Self::Unreachable,
        }
    }
}

impl From<ProxyFailure> for LocalResponse {
    fn from(failure: ProxyFailure) -> Self {
        let (status, text) = match failure {
            ProxyFailure::NotReady => {
                (StatusCode::SERVICE_UNAVAILABLE, "no endpoint is ready to serve this request: try again later\n")
            }
            ProxyFailure::Unreachable => (StatusCode::BAD_GATEWAY, "cannot connect to the backend\n"),
            ProxyFailure::Broken => (StatusCode::BAD_GATEWAY, "the backend closed the connection unexpectedly\n"),
            ProxyFailure::Timeout => (StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the backend\n"),
            ProxyFailure::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request body is too large\n"),
            ProxyFailure::Missing => (StatusCode::INTERNAL_SERVER_ERROR, "the backend of this route does not exist\n"),
            ProxyFailure::Malformed => (StatusCode::BAD_REQUEST, "malformed request\n"),
            ProxyFailure::TooLong => (StatusCode::URI_TOO_LONG, "the URL is too long for this route\n"),
            ProxyFailure::MatchQueueBusy => (StatusCode::SERVICE_UNAVAILABLE, MATCH_QUEUE_BUSY),
            ProxyFailure::RequestHeadersTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the request headers are too large\n")
            }
            ProxyFailure::ResponseHeadersTooLarge => (StatusCode::BAD_GATEWAY, "the response headers are too large\n"),
        };
        Self::new(status, text)
    }
}

/// The response to a request that the memory budget refused.
pub(super) fn overloaded(refusal: Refusal) -> LocalResponse {
    let (status, text) = match refusal {
        Refusal::ClientShare => {
            (StatusCode::TOO_MANY_REQUESTS, "too many open requests from this address: try again later\n")
        }
        _ => (StatusCode::SERVICE_UNAVAILABLE, "too many open requests for this site: try again later\n"),
    };
    LocalResponse { status, text, headers: vec![(header::RETRY_AFTER, HeaderValue::from_static("1"))] }
}
