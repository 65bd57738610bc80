//! An HTTP client for manifest URLs (`apply -f https://…`) and other external services. It uses the proxy from the
//! environment, and follows redirects for manifests.

use bytes::Bytes;
use client::{Dialer, tls};
use egress::http1;
use http::{Method, Request, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::error::{Result, local_error};

/// The response size limit. Manifests are small, but a wrong URL could point to a disk image.
const MAX_BODY_BYTES: usize = 64 << 20;
const MAX_REDIRECTS: usize = 10;

enum FetchResponse {
    Body(Bytes),
    Redirect(String),
}

/// A URL-encoded form body and its Authorization header.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FormPost {
    pub(crate) content: String,
    pub(crate) authorization: Option<String>,
}

/// Calls an external service. `ca_pem` is an optional CA certificate in PEM format.
pub(crate) async fn call(url: &str, ca_pem: Option<&[u8]>, form: Option<&FormPost>) -> Result<Bytes> {
    match request_once(url, ca_pem, form).await.map_err(|error| error.context(&format!("request to {url} failed")))? {
        FetchResponse::Body(text) => Ok(text),
        FetchResponse::Redirect(next) => Err(local_error(format!("unexpected redirect from {url} to {next}"))),
    }
}

pub(crate) async fn fetch(url: &str) -> Result<Bytes> {
    let mut location = url.to_owned();
    for _ in 0..=MAX_REDIRECTS {
        match request_once(&location, None, None).await.map_err(|error| error.context(&format!("read {url}")))? {
            FetchResponse::Body(text) => return Ok(text),
            FetchResponse::Redirect(next) => location = next,
        }
    }
    Err(local_error(format!("read {url}: more than {MAX_REDIRECTS} redirects")))
}

async fn request_once(url: &str, ca_pem: Option<&[u8]>, form: Option<&FormPost>) -> Result<FetchResponse> {
    let uri: Uri = url.parse().map_err(|_| local_error("invalid URL"))?;
    let dialer = Dialer::new(tls::public(ca_pem).map_err(|error| local_error(error.to_string()))?).by_proxy();
    if uri.scheme_str() == Some("http") {
        exchange(dialer.dial_plain(url).await.map_err(|error| local_error(error.to_string()))?, &uri, form).await
    } else {
        exchange(dialer.dial(url).await.map_err(|error| local_error(error.to_string()))?, &uri, form).await
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    uri: &Uri,
    form: Option<&FormPost>,
) -> Result<FetchResponse> {
    let broken = |error: hyper::Error| local_error(error.to_string());
    let authority = uri.authority().map(ToString::to_string).unwrap_or_default();
    let mut request = Request::builder()
        .method(if form.is_some() { Method::POST } else { Method::GET })
        .uri(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, authority)
        .header(header::USER_AGENT, "kubectl");
    if form.is_some() {
        request = request.header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    }
    if let Some(credentials) = form.and_then(|form| form.authorization.as_ref()) {
        request = request.header(header::AUTHORIZATION, credentials);
    }
    let content = form.map(|form| Bytes::from(form.content.clone())).unwrap_or_default();
    let request = request.body(Full::new(content)).map_err(|error| local_error(error.to_string()))?;
    let response = http1::send(stream, request).await.map_err(broken)?;
    let status = response.status();
    if status.is_redirection() {
        let next = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        return next
            .map(|next| FetchResponse::Redirect(resolved(uri, next)))
            .ok_or_else(|| local_error("the redirect has no Location header"));
    }
    if !status.is_success() {
        return Err(local_error(format!("the server responded with {status}")));
    }
    let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await;
    Ok(FetchResponse::Body(body.map_err(|error| local_error(error.to_string()))?.to_bytes()))
}

/// Resolves a redirect's location against the request URL.
fn resolved(from: &Uri, to: &str) -> String {
    if to.contains("://") {
        return to.to_owned();
    }
    let server =
        format!("{}://{}", from.scheme_str().unwrap_or("https"), from.authority().map_or("", |name| name.as_str()));
    match to.strip_prefix("//") {
        Some(other) => format!("{}://{other}", from.scheme_str().unwrap_or("https")),
        None if to.starts_with('/') => format!("{server}{to}"),
        None => format!("{server}{}/{to}", from.path().rsplit_once('/').map_or("", |(directory, _)| directory)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_relative_redirects() {
        let from: Uri = "https://a.example/b/c?d".parse().unwrap();
        let lead = |to: &str| resolved(&from, to);
        assert_eq!(lead("https://x.example/y"), "https://x.example/y");
        assert_eq!(lead("/y"), "https://a.example/y");
        assert_eq!(lead("y"), "https://a.example/b/y");
        assert_eq!(lead("//z.example/y"), "https://z.example/y");
    }
}
