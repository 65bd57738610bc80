//! The HTTP client that `instant-acme` uses. It applies rk's proxy settings, trusted CAs, timeout and response size
//! limit.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use client::Dialer;
use egress::http1;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};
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

/// A transport that adds a contact to the `newAccount` request. The library cannot register an existing key together
/// with a contact, and some CAs require one.
#[derive(Clone)]
pub(super) struct WithContact {
    transport: Transport,
    key: Arc<EcdsaKeyPair>,
    contact: String,
}

impl WithContact {
    pub(super) fn new(transport: Transport, pkcs8: &[u8], email: &str) -> anyhow::Result<Self> {
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8, &SystemRandom::new())
            .map_err(|error| anyhow!("cannot parse the ACME account key: {error}"))?;
        Ok(Self { transport, key: Arc::new(key), contact: format!("mailto:{email}") })
    }

    /// Adds the contact to the signed body of a `newAccount` request and signs it again. Other bodies are returned
    /// unchanged.
    fn add_contact(&self, body: &[u8]) -> anyhow::Result<Vec<u8>> {
        let signed: Value = serde_json::from_slice(body)?;
        let protected = signed.get("protected").and_then(Value::as_str).context("the ACME request is not signed")?;
        let fields: Value = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(protected)?)?;
        // Only `newAccount` carries the public key. All other requests name the account instead.
        if fields.get("jwk").is_none() {
            return Ok(body.to_vec());
        }
        let payload = json!({"termsOfServiceAgreed": true, "contact": [self.contact]});
        let payload = BASE64_URL_SAFE_NO_PAD.encode(payload.to_string());
        let signature = self.key.sign(&SystemRandom::new(), format!("{protected}.{payload}").as_bytes());
        let signature = signature.map_err(|error| anyhow!("cannot sign the ACME request: {error}"))?;
        let signature = BASE64_URL_SAFE_NO_PAD.encode(signature);
        Ok(json!({"protected": protected, "payload": payload, "signature": signature}).to_string().into_bytes())
    }
}

impl HttpClient for WithContact {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        if request.method() != Method::POST {
            return self.transport.request(request);
        }
        let this = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map_err(|error| instant_acme::Error::Other(error.into()))?.to_bytes();
            let body = this.add_contact(&body).map_err(|error| instant_acme::Error::Other(error.into()))?;
            this.transport.request(Request::from_parts(head, BodyWrapper::from(body))).await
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
