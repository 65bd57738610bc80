//! A manifest by its URL, as `apply -f https://…` wants it: by the environment's proxy, and after redirections. And calls of
//! others' services.

use bytes::Bytes;
use client::{Dialer, tls};
use egress::http1;
use http::{Method, Request, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::error::{Result, told};

/// Manifests are small; a wrong URL may lead to an image of a disk.
const LONGEST: usize = 64 << 20;
const REDIRECTIONS: usize = 10;

enum Answer {
    Text(Bytes),
    Elsewhere(String),
}

/// What is sent as web pages send it, and who sends it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Form {
    pub(crate) content: String,
    pub(crate) authorization: Option<String>,
}

/// What a service answers, whose certificate may be of `authority` (PEM).
pub(crate) async fn call(url: &str, authority: Option<&[u8]>, form: Option<&Form>) -> Result<Bytes> {
    match ask(url, authority, form).await.map_err(|error| error.during(&format!("ask {url}")))? {
        Answer::Text(text) => Ok(text),
        Answer::Elsewhere(next) => Err(told(format!("{url} leads on to {next}"))),
    }
}

pub(crate) async fn fetch(url: &str) -> Result<Bytes> {
    let mut place = url.to_owned();
    for _ in 0..=REDIRECTIONS {
        match ask(&place, None, None).await.map_err(|error| error.during(&format!("read {url}")))? {
            Answer::Text(text) => return Ok(text),
            Answer::Elsewhere(next) => place = next,
        }
    }
    Err(told(format!("read {url}: more than {REDIRECTIONS} redirections")))
}

async fn ask(url: &str, authority: Option<&[u8]>, form: Option<&Form>) -> Result<Answer> {
    let uri: Uri = url.parse().map_err(|_| told("that is no URL"))?;
    let dialer = Dialer::new(tls::public(authority).map_err(|error| told(error.to_string()))?).by_proxy();
    if uri.scheme_str() == Some("http") {
        exchange(dialer.dial_plain(url).await.map_err(|error| told(error.to_string()))?, &uri, form).await
    } else {
        exchange(dialer.dial(url).await.map_err(|error| told(error.to_string()))?, &uri, form).await
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    uri: &Uri,
    form: Option<&Form>,
) -> Result<Answer> {
    let broken = |error: hyper::Error| told(error.to_string());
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
    let request = request.body(Full::new(content)).map_err(|error| told(error.to_string()))?;
    let response = http1::send(stream, request).await.map_err(broken)?;
    let status = response.status();
    if status.is_redirection() {
        let next = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        return next.map(|next| Answer::Elsewhere(resolved(uri, next))).ok_or_else(|| told("a redirection to nowhere"));
    }
    if !status.is_success() {
        return Err(told(format!("the server answered {status}")));
    }
    let body = Limited::new(response.into_body(), LONGEST).collect().await;
    Ok(Answer::Text(body.map_err(|error| told(error.to_string()))?.to_bytes()))
}

/// Where a redirection leads from here.
fn resolved(from: &Uri, to: &str) -> String {
    if to.contains("://") {
        return to.to_owned();
    }
    let server =
        format!("{}://{}", from.scheme_str().unwrap_or("https"), from.authority().map_or("", |name| name.as_str()));
    match to.strip_prefix("//") {
        Some(other) => format!("{}://{other}", from.scheme_str().unwrap_or("https")),
        None if to.starts_with('/') => format!("{server}{to}"),
        None => format!("{server}{}/{to}", from.path().rsplit_once('/').map_or("", |(folder, _)| folder)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirections_are_relative_to_where_they_stand() {
        let from: Uri = "https://a.example/b/c?d".parse().unwrap();
        let lead = |to: &str| resolved(&from, to);
        assert_eq!(lead("https://x.example/y"), "https://x.example/y");
        assert_eq!(lead("/y"), "https://a.example/y");
        assert_eq!(lead("y"), "https://a.example/b/y");
        assert_eq!(lead("//z.example/y"), "https://z.example/y");
    }
}
