//! The HTTP client that `instant-acme` uses. It applies rk's proxy settings, trusted CAs, timeout and response size limit.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use client::Dialer;
use egress::http1;
use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use url::{Position, Url};

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_SIZE: usize = 1 << 20;
const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";

#[derive(Clone)]
pub(super) struct Transport(pub(super) Arc<Dialer>);

/// An error response. The library's own error lacks the status code, and fails on a body that is not JSON.
#[derive(Debug, thiserror::Error)]
#[error("the ACME server responded with {status}: {}", describe(problem.as_ref()))]
pub(super) struct Rejected {
    pub(super) status: StatusCode,
    problem: Option<Problem>,
}

/// The text of a problem document, shortened and without control characters, for use in an event.
pub(super) fn describe(problem: Option<&Problem>) -> String {
    let text = problem.and_then(|problem| problem.detail.as_deref().or(problem.r#type.as_deref()));
    text.unwrap_or("no reason given").chars().filter(|character| !character.is_control()).take(300).collect()
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let dialer = Arc::clone(&self.0);
        Box::pin(async move {
            let mut response =
                send(&dialer, request).await.map_err(|error| instant_acme::Error::Other(error.into()))?;
            let status = response.status();
            if status.is_success() {
                // The library accepts only 200 from `newNonce`, where RFC 8555 merely recommends it.
                *response.status_mut() = StatusCode::OK;
            } else {
                let problem: Option<Problem> = serde_json::from_slice(response.body()).ok();
                if problem.as_ref().is_none_or(|problem| problem.r#type.as_deref() != Some(BAD_NONCE)) {
                    return Err(instant_acme::Error::Other(Box::new(Rejected { status, problem })));
                }
                // The library retries the request with a new nonce.
                *response.status_mut() = StatusCode::BAD_REQUEST;
            }
            Ok(response.map(Full::new).into())
        })
    }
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
