//! Sends signed S3 requests and retries transient failures.

use crate::snapshot::settings::S3Settings;
use anyhow::{Context, bail};
use bytes::{Bytes, BytesMut};
use client::backoff::Backoff;
use client::{DialError, Dialer, tls};
use egress::http1;
use futures::TryStreamExt;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt};
use tokio_util::io::ReaderStream;
use url::Url;

const ATTEMPTS: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// The time without a response after which a read logs a warning. Uploads can take longer on a slow link.
const SLOW_RESPONSE: Duration = Duration::from_secs(15);
/// The limit for responses other than objects.
const MAX_TEXT_BYTES: u64 = 4 << 20;
const CHUNK: usize = 256 << 10;

const READ_TIMED_OUT: &str = "timed out reading from the S3 endpoint";

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A part of a file that is to be sent.
#[derive(Clone, Copy)]
pub(super) struct Upload<'a> {
    pub(super) path: &'a Path,
    pub(super) from: u64,
    pub(super) size: u64,
}

/// An error response from S3.
#[derive(Debug, thiserror::Error)]
#[error("S3 responded with {status}{}", explanation.as_ref().map(|text| format!(": {text}")).unwrap_or_default())]
struct S3ErrorResponse {
    status: StatusCode,
    explanation: Option<String>,
}

/// Sends requests to one S3 endpoint.
pub(super) struct S3Transport {
    dialer: Dialer,
    timeout: Duration,
}

impl S3Transport {
    pub(super) fn new(settings: &S3Settings) -> anyhow::Result<Self> {
        let tls = if settings.bucket.base_url().scheme() == "https" {
            tls::public(settings.ca_pem.as_deref())?
        } else {
            // Unused, because the endpoint is plain HTTP.
            tls::unverified()?
        };
        Ok(Self { dialer: Dialer::new(tls).by_proxy(), timeout: settings.timeout })
    }

    /// Sends a request, signing each attempt.
    pub(super) async fn send(
        &self,
        method: Method,
        sign: impl Fn() -> Url,
        upload: Option<Upload<'_>>,
    ) -> anyhow::Result<Response<Incoming>> {
        let mut attempts = Attempts::new();
        loop {
            match self.send_once(method.clone(), sign(), upload).await {
                Ok(answer) => return Ok(answer),
                Err(error) => attempts.wait_or_fail(error).await?,
            }
        }
    }

    async fn send_once(
        &self,
        method: Method,
        url: Url,
        upload: Option<Upload<'_>>,
    ) -> anyhow::Result<Response<Incoming>> {
        let (body, size) = match upload {
            Some(upload) => (file_body(upload).await?, upload.size),
            None => (text_body(Bytes::new()), 0),
        };
        self.once(url, Request::builder().method(method).header(header::CONTENT_LENGTH, size), body).await
    }

    /// Sends a request and returns the response body as text.
    pub(super) async fn text(
        &self,
        method: Method,
        sign: impl Fn() -> Url,
        content: Option<String>,
    ) -> anyhow::Result<String> {
        let content = Bytes::from(content.unwrap_or_default());
        let mut attempts = Attempts::new();
        loop {
            match self.text_once(method.clone(), sign(), content.clone()).await {
                Ok(text) => return Ok(text),
                Err(error) => attempts.wait_or_fail(error).await?,
            }
        }
    }

    async fn text_once(&self, method: Method, url: Url, content: Bytes) -> anyhow::Result<String> {
        let request = Request::builder().method(method).header(header::CONTENT_LENGTH, content.len());
        let answer = self.once(url, request, text_body(content)).await?;
        let text = tokio::time::timeout(self.timeout, body(answer, MAX_TEXT_BYTES)).await.context(READ_TIMED_OUT)??;
        String::from_utf8(text.into()).context("the S3 response is not valid UTF-8")
    }

    /// Sends `content` and returns a response body of at most `most` bytes. With `range`, it returns only those bytes,
    /// or fewer at the end of the object.
    pub(super) async fn bytes(
        &self,
        method: Method,
        sign: impl Fn() -> Url,
        range: Option<Range<u64>>,
        content: Bytes,
        most: u64,
    ) -> anyhow::Result<Bytes> {
        let mut attempts = Attempts::new();
        loop {
            match self.bytes_once(method.clone(), sign(), range.clone(), content.clone(), most).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => attempts.wait_or_fail(error).await?,
            }
        }
    }

    async fn bytes_once(
        &self,
        method: Method,
        url: Url,
        range: Option<Range<u64>>,
        content: Bytes,
        most: u64,
    ) -> anyhow::Result<Bytes> {
        let mut request = Request::builder().method(method).header(header::CONTENT_LENGTH, content.len());
        if let Some(Range { start, end }) = &range {
            request = request.header(header::RANGE, format!("bytes={start}-{}", end.saturating_sub(1)));
        }
        let answer = self.once(url, request, text_body(content)).await?;
        let is_whole = answer.status() != StatusCode::PARTIAL_CONTENT;
        let bytes = tokio::time::timeout(self.timeout, body(answer, most)).await.context(READ_TIMED_OUT)??;
        // The endpoint may ignore the Range header and send the whole object.
        let Some(range) = range.filter(|_| is_whole) else { return Ok(bytes) };
        let within = |offset: u64| usize::try_from(offset).map_or(bytes.len(), |offset| offset.min(bytes.len()));
        Ok(bytes.slice(within(range.start)..within(range.end)))
    }

    /// Downloads the first bytes of an object, up to the given limit.
    pub(super) async fn fetch_prefix(&self, sign: impl Fn() -> Url, most: u64) -> anyhow::Result<Bytes> {
        let mut attempts = Attempts::new();
        loop {
            match self.fetch_prefix_once(sign(), most).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => attempts.wait_or_fail(error).await?,
            }
        }
    }

    async fn fetch_prefix_once(&self, url: Url, most: u64) -> anyhow::Result<Bytes> {
        let request = Request::get("/").header(header::RANGE, format!("bytes=0-{}", most.saturating_sub(1)));
        let mut answer = self.once(url, request, text_body(Bytes::new())).await?.into_body();
        let mut read = BytesMut::new();
        // The endpoint may ignore the Range header and send the whole object.
        while (read.len() as u64) < most
            && let Some(frame) = tokio::time::timeout(self.timeout, answer.frame()).await.context(READ_TIMED_OUT)?
        {
            read.extend_from_slice(&frame.context("read the object")?.into_data().unwrap_or_default());
        }
        read.truncate(usize::try_from(most)?);
        Ok(read.freeze())
    }

    /// Downloads an object to a file. An interrupted attempt restarts from the beginning.
    pub(super) async fn fetch(&self, sign: impl Fn() -> Url, file: &mut File) -> anyhow::Result<()> {
        let mut attempts = Attempts::new();
        loop {
            match self.fetch_once(sign(), file).await {
                Ok(()) => return Ok(()),
                Err(error) => attempts.wait_or_fail(error).await?,
            }
        }
    }

    async fn fetch_once(&self, url: Url, file: &mut File) -> anyhow::Result<()> {
        file.set_len(0).await.context("write the download")?;
        file.seek(SeekFrom::Start(0)).await.context("write the download")?;
        let mut answer = self.once(url, Request::get("/"), text_body(Bytes::new())).await?.into_body();
        while let Some(frame) = tokio::time::timeout(self.timeout, answer.frame()).await.context(READ_TIMED_OUT)? {
            if let Ok(data) = frame.context("read the object")?.into_data() {
                file.write_all(&data).await.context("write the download")?;
            }
        }
        Ok(())
    }

    async fn once(
        &self,
        url: Url,
        request: http::request::Builder,
        content: Body,
    ) -> anyhow::Result<Response<Incoming>> {
        let host = match (url.host_str(), url.port()) {
            (Some(host), Some(port)) => format!("{host}:{port}"),
            (Some(host), None) => host.to_owned(),
            (None, _) => bail!("the S3 endpoint has no host"),
        };
        let path = match url.query() {
            Some(query) => format!("{}?{query}", url.path()),
            None => url.path().to_owned(),
        };
        let mut request = request.uri(path).header(header::HOST, &host).body(content)?;
        if url.scheme() == "http" {
            // Plain HTTP through a proxy needs an absolute URI.
            let port = url.port().unwrap_or(80);
            egress::Proxies::default().route(false, url.host_str().unwrap_or_default(), port)?.adapt(&mut request);
        }
        let server = format!("{}://{host}", url.scheme());
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let answer = async {
            let place = || format!("connect to {server}");
            if url.scheme() == "https" {
                exchange(self.dialer.dial(&server).await.map_err(classify_dial_error).with_context(place)?, request)
                    .await
            } else {
                exchange(self.dialer.dial_plain(&server).await.with_context(place)?, request).await
            }
        };
        let mut answer = Box::pin(tokio::time::timeout(self.timeout, answer));
        let answer = match tokio::time::timeout(SLOW_RESPONSE, &mut answer).await {
            Ok(answer) => answer,
            Err(_) => {
                if is_read {
                    tracing::warn!(endpoint = %server, timeout = ?self.timeout, "still waiting for a response from S3");
                }
                answer.await
            }
        };
        let answer = answer.context("the S3 endpoint did not respond in time")??;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let status = answer.status();
        let text = tokio::time::timeout(self.timeout, body(answer, MAX_TEXT_BYTES)).await;
        let text = text.ok().and_then(Result::ok).unwrap_or_default();
        Err(S3ErrorResponse { status, explanation: explanation(&String::from_utf8_lossy(&text)) }.into())
    }
}

/// The retry budget of one request.
struct Attempts {
    backoff: Backoff,
    left: u32,
}

impl Attempts {
    fn new() -> Self {
        Self { backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), left: ATTEMPTS - 1 }
    }

    /// Waits before the next attempt, or returns the error if it is permanent or the attempts are used up.
    async fn wait_or_fail(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        if self.left == 0 || !is_transient(&error) {
            return Err(error);
        }
        self.left -= 1;
        tracing::debug!(error = format!("{error:#}"), left = self.left, "S3 request failed; retrying");
        tokio::time::sleep(self.backoff.next_delay()).await;
        Ok(())
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Body>,
) -> anyhow::Result<Response<Incoming>> {
    http1::send(stream, request).await.context("send the request")
}

/// Reads a response body of at most `most` bytes.
async fn body(answer: Response<Incoming>, most: u64) -> anyhow::Result<Bytes> {
    let read = Limited::new(answer.into_body(), usize::try_from(most)?).collect().await;
    Ok(read.map_err(|error| anyhow::anyhow!(error)).context("read the S3 response")?.to_bytes())
}

async fn file_body(upload: Upload<'_>) -> anyhow::Result<Body> {
    let place = || format!("read {}", upload.path.display());
    let mut file = File::open(upload.path).await.with_context(place)?;
    file.seek(SeekFrom::Start(upload.from)).await.with_context(place)?;
    let chunks = ReaderStream::with_capacity(file.take(upload.size), CHUNK).map_ok(Frame::data);
    Ok(StreamBody::new(chunks).boxed_unsync())
}

fn text_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// The endpoint's certificate failed verification.
#[derive(Debug, thiserror::Error)]
#[error("cannot verify the S3 endpoint's certificate; for a private CA, set --s3-endpoint-ca")]
struct UntrustedCertificate(#[source] DialError);

fn classify_dial_error(error: DialError) -> anyhow::Error {
    let invalid = |error: &std::io::Error| {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        matches!(inner, Some(rustls::Error::InvalidCertificate(_)))
    };
    match error {
        DialError::Io(inner) if invalid(&inner) => UntrustedCertificate(DialError::Io(inner)).into(),
        other => other.into(),
    }
}

/// Whether S3 responded with 404.
pub(super) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<S3ErrorResponse>().is_some_and(|response| response.status == StatusCode::NOT_FOUND)
}

/// Whether a retry may succeed.
fn is_transient(error: &anyhow::Error) -> bool {
    // The proxy is misconfigured or denies access.
    let barred = matches!(
        error.downcast_ref(),
        Some(DialError::Proxy(egress::Error::Setting { .. } | egress::Error::Refused { status: 400..500, .. }))
    );
    if barred || error.is::<UntrustedCertificate>() {
        return false;
    }
    error.downcast_ref::<S3ErrorResponse>().is_none_or(|refused| {
        let busy = [StatusCode::REQUEST_TIMEOUT, StatusCode::TOO_MANY_REQUESTS];
        refused.status.is_server_error() || busy.contains(&refused.status)
    })
}

/// The code and message of an S3 error document.
pub(super) fn explanation(document: &str) -> Option<String> {
    let inside = |text: &str, name: &str| -> Option<String> {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        let (value, _) = rest.split_once(&format!("</{name}>"))?;
        Some(value.trim().chars().filter(|letter| !letter.is_control()).take(300).collect())
    };
    let (_, error) = document.split_once("<Error")?;
    let parts: Vec<_> = ["Code", "Message"].iter().filter_map(|name| inside(error, name)).collect();
    Some(if parts.is_empty() { "an error without a reason".to_owned() } else { parts.join(": ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_error_documents_on_one_line() {
        let document = "<?xml version=\"1.0\"?><Error><Code>NoSuchBucket</Code><Message>No\nbucket</Message></Error>";
        assert_eq!(explanation(document).unwrap(), "NoSuchBucket: Nobucket");
        assert_eq!(explanation("<Error/>").unwrap(), "an error without a reason");
        assert_eq!(explanation("<html>proxy</html>"), None);
    }

    #[test]
    fn retries_only_transient_errors() {
        let refused = |status| anyhow::Error::new(S3ErrorResponse { status, explanation: None });
        assert!(!is_transient(&refused(StatusCode::FORBIDDEN)) && !is_transient(&refused(StatusCode::NOT_FOUND)));
        assert!(is_transient(&refused(StatusCode::SERVICE_UNAVAILABLE)));
        assert!(is_transient(&refused(StatusCode::TOO_MANY_REQUESTS)));
        assert!(is_transient(&anyhow::anyhow!("connection reset")));
    }
}
