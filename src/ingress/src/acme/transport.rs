//! The HTTP client that `instant-acme` uses. It applies rk's proxy settings, trusted CAs, timeout and response size
//! limit, and retries after 429 and 5xx.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use client::Dialer;
use egress::http1;
use futures::future::BoxFuture;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use parking_lot::Mutex;
use tokio::time::Instant;
use url::{Position, Url};

use super::signing::{RequestSigner, SignedRequest};

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_SIZE: usize = 1 << 20;
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";
/// How many times one request is repeated.
const MAX_RETRIES: u32 = 5;
/// The longest `Retry-After` that a running order waits for.
const MAX_WAIT: Duration = Duration::from_secs(2 * 60);

#[derive(Clone)]
pub(super) struct Transport(Arc<TransportState>);

struct TransportState {
    dialer: Dialer,
    signer: RequestSigner,
    /// The delay before the first retry, if the server requests none. It doubles with each retry.
    retry_delay: Duration,
    /// When the `Retry-After` of the latest successful response ends.
    next_poll: Mutex<Instant>,
}

/// An error response. The library's own error lacks the status code, and fails on a body that is not JSON.
#[derive(Debug, thiserror::Error)]
#[error("the ACME server responded with {status}: {}", describe(problem.as_ref()))]
pub(super) struct Rejected {
    pub(super) status: StatusCode,
    pub(super) retry_after: Option<Duration>,
    problem: Option<Problem>,
}

impl Rejected {
    /// The response that caused an error of the library.
    pub(super) fn find(error: &instant_acme::Error) -> Option<&Self> {
        match error {
            instant_acme::Error::Other(cause) => cause.downcast_ref(),
            _ => None,
        }
    }
}

pub(super) fn is_temporary(status: StatusCode) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error()
}

/// The `Retry-After` header, which is a number of seconds or a date.
pub(super) fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = headers.get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = DateTimeParser::new().parse_timestamp(text).ok()?;
    Some(Duration::try_from(date.duration_since(now)).unwrap_or_default())
}

/// The text of a problem document, shortened and without control characters, for use in an event.
pub(super) fn describe(problem: Option<&Problem>) -> String {
    let text = problem.and_then(|problem| problem.detail.as_deref().or(problem.r#type.as_deref()));
    text.unwrap_or("no reason given").chars().filter(|character| !character.is_control()).take(300).collect()
}

impl Transport {
    pub(super) fn new(dialer: Dialer, signer: RequestSigner, retry_delay: Duration) -> Self {
        Self(Arc::new(TransportState { dialer, signer, retry_delay, next_poll: Mutex::new(Instant::now()) }))
    }

    /// Waits for as long as the latest successful response requested, but at most [`MAX_WAIT`].
    pub(super) async fn wait_to_poll(&self) {
        let next_poll = *self.0.next_poll.lock();
        tokio::time::sleep_until(next_poll).await;
    }
}

impl TransportState {
    /// Retries after 429 and 5xx. A request that only polls is also retried if it gets no response.
    async fn send_with_retries(&self, head: Parts, body: Bytes) -> anyhow::Result<Response<Bytes>> {
        let mut signed = if body.is_empty() { None } else { Some(SignedRequest::parse(&body)?) };
        if let Some(signed) = &mut signed {
            self.signer.complete_registration(signed)?;
        }
        let mut retries = 0;
        loop {
            let body = signed.as_ref().map(|signed| self.signer.sign(signed)).transpose()?;
            let body = body.map(BodyWrapper::<Bytes>::from).unwrap_or_default();
            let result = send(&self.dialer, Request::from_parts(head.clone(), body)).await;
            let backoff = self.retry_delay * (1_u32 << retries);
            let delay = match &result {
                Ok(response) if is_temporary(response.status()) => {
                    Some(retry_after(response.headers(), Timestamp::now()).unwrap_or_default().max(backoff))
                }
                Ok(_) => None,
                Err(_) => signed.as_ref().is_some_and(SignedRequest::is_poll).then_some(backoff),
            };
            let Some(delay) = delay.filter(|delay| *delay <= MAX_WAIT && retries < MAX_RETRIES) else { return result };
            // Without a new nonce, the server may respond with `badNonce`, which the library handles.
            let nonce = result.as_ref().ok().and_then(|response| response.headers().get("replay-nonce")?.to_str().ok());
            if let Some((signed, nonce)) = signed.as_mut().zip(nonce) {
                signed.set_nonce(nonce);
            }
            tokio::time::sleep(delay).await;
            retries += 1;
        }
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let state = Arc::clone(&self.0);
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map_err(|error| instant_acme::Error::Other(error.into()))?.to_bytes();
            let mut response =
                state.send_with_retries(head, body).await.map_err(|error| instant_acme::Error::Other(error.into()))?;
            let (status, retry_after) = (response.status(), retry_after(response.headers(), Timestamp::now()));
            if status.is_success() {
                let next_poll = Instant::now() + retry_after.unwrap_or_default().min(MAX_WAIT);
                *state.next_poll.lock() = next_poll;
                // The library accepts only 200 from `newNonce`, where RFC 8555 merely recommends it.
                *response.status_mut() = StatusCode::OK;
                // The library panics on a number of seconds that overflows the clock.
                response.headers_mut().remove(header::RETRY_AFTER);
            } else {
                let problem: Option<Problem> = serde_json::from_slice(response.body()).ok();
                if problem.as_ref().is_none_or(|problem| problem.r#type.as_deref() != Some(BAD_NONCE)) {
                    return Err(instant_acme::Error::Other(Box::new(Rejected { status, retry_after, problem })));
                }
                // The library retries the request with a new nonce.
                *response.status_mut() = StatusCode::BAD_REQUEST;
            }
            Ok(response.map(Full::new).into())
        })
    }
}

/// Sends a GET request that needs no account, without retries.
pub(super) async fn get(dialer: &Dialer, url: &str) -> anyhow::Result<Response<Bytes>> {
    send(dialer, Request::get(url.trim()).body(BodyWrapper::default())?).await
}

async fn send(dialer: &Dialer, mut request: Request<BodyWrapper<Bytes>>) -> anyhow::Result<Response<Bytes>> {
    let url = Url::parse(&request.uri().to_string()).with_context(|| format!("invalid ACME URL {}", request.uri()))?;
    let host = &url[Position::BeforeHost..Position::AfterPort];
    let server = format!("{}://{host}", url.scheme());
    *request.uri_mut() = url[Position::BeforePath..Position::AfterQuery].parse()?;
    let headers = request.headers_mut();
    headers.insert(header::HOST, host.parse()?);
    headers.insert(header::USER_AGENT, HeaderValue::from_static(concat!("rk/", env!("CARGO_PKG_VERSION"))));
    let exchange = async {
        let response = if url.scheme() == "https" {
            http1::send(dialer.dial(&server).await?, request).await?
        } else {
            let is_loopback =
                url.host_str().and_then(|host| host.parse::<IpAddr>().ok()).is_some_and(|ip| ip.is_loopback());
            ensure!(is_loopback, "the ACME server's URL must use HTTPS");
            http1::send(dialer.dial_plain(&server).await?, request).await?
        };
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_SIZE).collect().await.map_err(|error| anyhow!(error))?;
        Ok(Response::from_parts(head, body.to_bytes()))
    };
    let result = tokio::time::timeout(TIMEOUT, Box::pin(exchange)).await.unwrap_or_else(|_| Err(anyhow!("timed out")));
    result.with_context(|| format!("request to the ACME server {server} failed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_both_forms_of_retry_after() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let parse = |text: &'static str| {
            let headers = HeaderMap::from_iter([(header::RETRY_AFTER, HeaderValue::from_static(text))]);
            retry_after(&headers, now).map(|delay| delay.as_secs())
        };
        let values = ["120", "Mon, 01 Jun 2026 00:01:30 GMT", "Sun, 31 May 2026 00:00:00 GMT", "soon"];
        assert_eq!(values.map(parse), [Some(120), Some(90), Some(0), None]);
    }
}
