//! Serves this node's image manifests and blobs over the registry protocol. A server requests them on behalf of another
//! node.

use std::io::{self, SeekFrom};

use bytes::Bytes;
use futures::TryStreamExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use runtime::images::{ARCHITECTURE_HEADER, MARKS, SharedPart, serves_architecture};
use tokio::fs::File;
use tokio::io::AsyncSeekExt;
use tokio_util::io::ReaderStream;

use super::backend::Host;
use super::responses::{self, Body};

const CHUNK_BYTES: usize = 256 << 10;

/// `part`: `manifests/<tag or digest>` or `blobs/<digest>`.
pub(super) async fn serve(
    host: &dyn Host,
    repository: &str,
    part: &str,
    request: &Request<Incoming>,
) -> Response<Body> {
    let architecture = request.headers().get(ARCHITECTURE_HEADER).and_then(|value| value.to_str().ok());
    if !serves_architecture(part, architecture) {
        return responses::text(StatusCode::NOT_FOUND, "this node has images for another architecture");
    }
    let shown = request.headers().get(MARKS).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let proofs: Vec<&str> = shown.split(',').filter(|proof| !proof.is_empty()).collect();
    let Some(part) = host.image_part(repository, part, &proofs) else {
        return responses::text(StatusCode::NOT_FOUND, "this node does not share the requested manifest or blob");
    };
    let range = request.headers().get(header::RANGE).and_then(|value| value.to_str().ok());
    let from = range.and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()).unwrap_or(0);
    let response = open(&part, from, request.method() == Method::HEAD).await;
    response.unwrap_or_else(|error| responses::text(StatusCode::INTERNAL_SERVER_ERROR, error))
}

async fn open(part: &SharedPart, from: u64, head: bool) -> io::Result<Response<Body>> {
    let mut file = File::open(&part.file).await?;
    let size = file.metadata().await?.len();
    if from > 0 && from >= size {
        return Ok(responses::text(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "the range starts beyond the end of the content",
        ));
    }
    let body = if head {
        responses::full(Bytes::new())
    } else {
        file.seek(SeekFrom::Start(from)).await?;
        StreamBody::new(ReaderStream::with_capacity(file, CHUNK_BYTES).map_ok(Frame::data)).boxed()
    };
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(size - from));
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    if let Ok(digest) = HeaderValue::from_str(&part.digest) {
        headers.insert("docker-content-digest", digest);
    }
    if from > 0 {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn serves_whole_blob_or_resumes_from_offset() {
        let dir = tempfile::tempdir().unwrap();
        let part = SharedPart { digest: "sha256:1".into(), file: dir.path().join("blob") };
        std::fs::write(&part.file, "0123456789").unwrap();
        for (from, head, status, expected) in [
            (0, false, 200, "0123456789"),
            (4, false, 206, "456789"),
            (0, true, 200, ""),
            (10, false, 416, "the range starts beyond the end of the content"),
        ] {
            let answer = open(&part, from, head).await.unwrap();
            assert_eq!(answer.status().as_u16(), status, "{from}");
            assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), expected, "{from}");
        }
    }
}
