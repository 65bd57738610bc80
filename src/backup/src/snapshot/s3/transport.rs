//! Sends signed S3 requests. Each attempt has its own signature and its own connection.

use super::retry::Retries;
use super::stall::{StallGuard, is_stall};
use super::xml;
use crate::snapshot::settings::S3Settings;
use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use client::{DialError, Dialer, tls};
use egress::{OutboundStream, http1};
use futures::TryStreamExt;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use md5::{Digest, Md5};
use std::io::{self, SeekFrom};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt, Take};
use tokio_util::io::ReaderStream;
use url::Url;

pub(super) const CONTENT_MD5: &str = "content-md5";
/// The limit for responses other than objects.
const MAX_TEXT_BYTES: u64 = 4 << 20;
const CHUNK: usize = 256 << 10;
/// Without this limit, the kernel would accept megabytes at once, and a slow upload would look like a stall.
const MAX_UNSENT_BYTES: u32 = 32 << 10;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// The body of a request.
#[derive(Default)]
pub(super) struct Content<'a> {
    source: Source<'a>,
    /// The Content-MD5 header of an upload. A presigned URL does not cover the body, and Object Lock requires it.
    pub(super) md5: Option<String>,
}

enum Source<'a> {
    Memory(Bytes),
    File(&'a Path, Range<u64>),
}

impl Default for Source<'_> {
    fn default() -> Self {
        Self::Memory(Bytes::new())
    }
}

impl<'a> Content<'a> {
    pub(super) fn text(text: String) -> Self {
        Self { source: Source::Memory(text.into()), md5: None }
    }

    pub(super) fn object(bytes: Bytes) -> Self {
        Self { md5: Some(STANDARD.encode(Md5::digest(&bytes))), source: Source::Memory(bytes) }
    }

    pub(super) async fn file(path: &'a Path, range: Range<u64>) -> anyhow::Result<Self> {
        let (mut chunks, mut md5) = (read_file(path, &range).await?, Md5::new());
        while let Some(chunk) = chunks.try_next().await.with_context(|| format!("cannot read {}", path.display()))? {
            md5.update(&chunk);
        }
        Ok(Self { source: Source::File(path, range), md5: Some(STANDARD.encode(md5.finalize())) })
    }

    /// Returns the length and the body.
    async fn open(&self) -> anyhow::Result<(u64, Body)> {
        Ok(match &self.source {
            Source::Memory(bytes) => {
                (bytes.len() as u64, Full::new(bytes.clone()).map_err(|never| match never {}).boxed_unsync())
            }
            Source::File(path, range) => {
                let frames = read_file(path, range).await?.map_ok(Frame::data);
                (range.end - range.start, StreamBody::new(frames).boxed_unsync())
            }
        })
    }
}

async fn read_file(path: &Path, range: &Range<u64>) -> anyhow::Result<ReaderStream<Take<File>>> {
    let place = || format!("read {}", path.display());
    let mut file = File::open(path).await.with_context(place)?;
    file.seek(SeekFrom::Start(range.start)).await.with_context(place)?;
    Ok(ReaderStream::with_capacity(file.take(range.end - range.start), CHUNK))
}

/// An error response from S3.
#[derive(Debug, thiserror::Error)]
#[error("S3 responded with {status}{}", self.explanation())]
pub(super) struct S3ErrorResponse {
    pub(super) status: StatusCode,
    code: Option<String>,
    message: Option<String>,
}

impl S3ErrorResponse {
    pub(super) fn new(status: StatusCode, document: &str) -> Self {
        Self { status, code: xml::error_field(document, "Code"), message: xml::error_field(document, "Message") }
    }

    pub(super) fn code(&self) -> &str {
        self.code.as_deref().unwrap_or_default()
    }

    fn explanation(&self) -> String {
        let text: String = [&self.code, &self.message].into_iter().flatten().flat_map(|part| [": ", part]).collect();
        let advice = if self.status.is_redirection() { "; check --s3-region and --s3-endpoint" } else { "" };
        text + advice
    }
}

/// Sends requests to one S3 endpoint.
pub(super) struct S3Transport {
    dialer: Dialer,
    timeout: Duration,
    retries: Retries,
}

impl S3Transport {
    pub(super) fn new(settings: &S3Settings) -> anyhow::Result<Self> {
        let tls = if settings.bucket.base_url().scheme() == "https" {
            tls::public(settings.ca_pem.as_deref())?
        } else {
            // Unused, because the endpoint is plain HTTP.
            tls::unverified()?
        };
        Ok(Self { dialer: Dialer::new(tls).by_proxy(), timeout: settings.timeout, retries: Retries::default() })
    }

    /// Sends a request, and returns the response with its body as text.
    pub(super) async fn send(
        &self,
        method: Method,
        sign: impl Fn() -> Url,
        content: &Content<'_>,
    ) -> anyhow::Result<Response<String>> {
        let (method, sign) = (&method, &sign);
        let attempt = |stall| async move {
            let (head, body) = self.once(method.clone(), sign(), None, content, stall).await?.into_parts();
            let text = String::from_utf8(self.read_all(body, MAX_TEXT_BYTES).await?.into());
            let text = text.context("the S3 response is not valid UTF-8")?;
            // S3 may return an error document with status 200.
            ensure!(!xml::is_error(&text), S3ErrorResponse::new(head.status, &text));
            Ok(Response::from_parts(head, text))
        };
        self.retries.run(attempt).await
    }

    /// Downloads an object of at most `most` bytes. With `range`, it returns only those bytes, or fewer at the end of
    /// the object.
    pub(super) async fn get(
        &self,
        sign: impl Fn() -> Url,
        range: Option<Range<u64>>,
        most: u64,
    ) -> anyhow::Result<Bytes> {
        let (sign, range) = (&sign, range.as_ref());
        let attempt = |stall| async move {
            let response = self.once(Method::GET, sign(), range, &Content::default(), stall).await?;
            // The endpoint may ignore the Range header and send the whole object.
            let is_whole = response.status() != StatusCode::PARTIAL_CONTENT;
            let Some(range) = range.filter(|_| is_whole) else {
                return self.read_all(response.into_body(), most).await;
            };
            let bytes = self.read_prefix(response.into_body(), range.end.min(most)).await?;
            Ok(bytes.slice(usize::try_from(range.start)?.min(bytes.len())..))
        };
        self.retries.run(attempt).await
    }

    /// Downloads an object to a file. An interrupted attempt restarts from the beginning.
    pub(super) async fn fetch(&self, sign: impl Fn() -> Url, file: &File) -> anyhow::Result<()> {
        let sign = &sign;
        let attempt = |stall| async move {
            let mut file = file.try_clone().await.context("cannot write the download")?;
            file.seek(SeekFrom::Start(0)).await.context("cannot write the download")?;
            file.set_len(0).await.context("cannot write the download")?;
            let mut body = self.once(Method::GET, sign(), None, &Content::default(), stall).await?.into_body();
            while let Some(data) = next_data(&mut body).await? {
                file.write_all(&data).await.context("cannot write the download")?;
                // No write may still be running when the next attempt starts.
                file.flush().await.context("cannot write the download")?;
            }
            Ok(())
        };
        self.retries.run(attempt).await
    }

    async fn read_all(&self, body: Incoming, most: u64) -> anyhow::Result<Bytes> {
        let bytes = self.read_prefix(body, most.saturating_add(1)).await?;
        ensure!(bytes.len() as u64 <= most, "the S3 response is larger than {most} bytes");
        Ok(bytes)
    }

    async fn read_prefix(&self, mut body: Incoming, length: u64) -> anyhow::Result<Bytes> {
        let (mut read, length) = (BytesMut::new(), usize::try_from(length)?);
        let reading = async {
            while read.len() < length
                && let Some(data) = next_data(&mut body).await?
            {
                read.extend_from_slice(&data);
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(self.timeout, reading)
            .await
            .context("the S3 response did not end within --s3-timeout")??;
        read.truncate(length);
        Ok(read.freeze())
    }

    /// One attempt. The connection, and so the response's body, fails if no data moves for `stall`.
    async fn once(
        &self,
        method: Method,
        url: Url,
        range: Option<&Range<u64>>,
        content: &Content<'_>,
        stall: Duration,
    ) -> anyhow::Result<Response<Incoming>> {
        let (length, body) = content.open().await?;
        let mut request = Request::builder().method(method).header(header::CONTENT_LENGTH, length);
        if let Some(md5) = &content.md5 {
            request = request.header(CONTENT_MD5, md5);
        }
        if let Some(Range { start, end }) = range {
            request = request.header(header::RANGE, format!("bytes={start}-{}", end.saturating_sub(1)));
        }
        let host = match (url.host_str(), url.port()) {
            (Some(host), Some(port)) => format!("{host}:{port}"),
            (Some(host), None) => host.to_owned(),
            (None, _) => bail!("the S3 endpoint has no host"),
        };
        let path = match url.query() {
            Some(query) => format!("{}?{query}", url.path()),
            None => url.path().to_owned(),
        };
        let mut request = request.uri(path).header(header::HOST, &host).body(body)?;
        if url.scheme() == "http" {
            // Plain HTTP through a proxy needs an absolute URI.
            let port = url.port().unwrap_or(80);
            egress::Proxies::default().route(false, url.host_str().unwrap_or_default(), port)?.adapt(&mut request);
        }
        let server = format!("{}://{host}", url.scheme());
        let exchange = Box::pin(self.exchange(&server, request, stall));
        let response = tokio::time::timeout(self.timeout, exchange).await;
        let response = response.context("the S3 endpoint did not respond within --s3-timeout")??;
        if response.status().is_success() {
            return Ok(response);
        }
        let status = response.status();
        let document = match self.read_all(response.into_body(), MAX_TEXT_BYTES).await {
            Err(error) if is_stall(&error) => return Err(error.context(status)),
            // A service that refuses an upload may close the connection early.
            document => document.unwrap_or_default(),
        };
        Err(S3ErrorResponse::new(status, &String::from_utf8_lossy(&document)).into())
    }

    async fn exchange(
        &self,
        server: &str,
        request: Request<Body>,
        stall: Duration,
    ) -> anyhow::Result<Response<Incoming>> {
        let place = || format!("connect to {server}");
        let response = if server.starts_with("https:") {
            let dialed = tokio::time::timeout(stall, self.dialer.dial(server)).await.with_context(place)?;
            let stream = dialed.map_err(classify_dial_error).with_context(place)?;
            limit_unsent(stream.get_ref().0);
            http1::send(StallGuard::new(stream, stall), request).await
        } else {
            let dialed = tokio::time::timeout(stall, self.dialer.dial_plain(server)).await.with_context(place)?;
            let stream = dialed.with_context(place)?;
            limit_unsent(&stream);
            http1::send(StallGuard::new(stream, stall), request).await
        };
        response.with_context(|| format!("cannot send the request to {server}"))
    }
}

fn limit_unsent(stream: &OutboundStream) {
    if let Err(error) = socket2::SockRef::from(stream.tcp()).set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

async fn next_data(body: &mut Incoming) -> anyhow::Result<Option<Bytes>> {
    let frame = body.frame().await.transpose().context("cannot read the S3 response")?;
    Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
}

/// The endpoint's certificate failed verification.
#[derive(Debug, thiserror::Error)]
#[error("cannot verify the S3 endpoint's certificate; for a private CA, set --s3-endpoint-ca")]
pub(super) struct UntrustedCertificate(#[source] DialError);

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_error_documents_on_one_line() {
        let text = |status, document| S3ErrorResponse::new(status, document).to_string();
        let document = "<?xml version=\"1.0\"?><Error><Code>NoSuchBucket</Code><Message>No\nbucket</Message></Error>";
        assert_eq!(text(StatusCode::NOT_FOUND, document), "S3 responded with 404 Not Found: NoSuchBucket: Nobucket");
        assert_eq!(text(StatusCode::BAD_GATEWAY, "<html>proxy</html>"), "S3 responded with 502 Bad Gateway");
        assert!(text(StatusCode::MOVED_PERMANENTLY, "").contains("--s3-region"));
    }
}
