//! Fuzz harnesses for the scanners that find request targets.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::http1::FramingSlot;
use super::{EncodingStream, TargetScanner, http1, http2};
use crate::budget::Budget;
use crate::connection_usage::ConnectionUsage;

/// A connection that delivers `input` through the scanner, in reads of at most `size` bytes.
fn connection<T: TargetScanner>(input: Vec<u8>, size: usize, scanner: T) -> impl AsyncRead + AsyncWrite + Unpin {
    let (budget, disconnect) = (Arc::new(Budget::new(1 << 30)), CancellationToken::new());
    let charge = budget.open([192, 0, 2, 1].into(), 0, disconnect.clone());
    let usage = Arc::new(ConnectionUsage::new(charge, disconnect, TaskTracker::new().token()));
    let (mut client, server) = tokio::io::duplex(size);
    tokio::spawn(async move { client.write_all(&input).await });
    EncodingStream::new(tokio::io::join(server, tokio::io::sink()), scanner, &usage)
}

/// The decoded target and the body of each complete request that hyper reads.
async fn requests(stream: impl AsyncRead + AsyncWrite + Unpin, framing: &FramingSlot) -> Vec<(Vec<u8>, Bytes)> {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let service = service_fn(|request: Request<Incoming>| {
        framing.set_body_length(request.body().size_hint().exact());
        let (requests, target) = (Arc::clone(&requests), request.uri().to_string());
        async move {
            let body = request.into_body().collect().await?.to_bytes();
            requests.lock().push((percent_decode_str(&target).collect::<Vec<u8>>(), body));
            Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
        }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    // Most inputs end with an invalid request.
    drop(server.half_close(true).serve_connection(TokioIo::new(stream), service).await);
    std::mem::take(&mut *requests.lock())
}

/// The scanner may make more requests valid, but must not change those that hyper accepts without it.
pub async fn http1_targets(input: &[u8], size: usize) -> bool {
    let expected = requests(tokio::io::join(input, tokio::io::sink()), &FramingSlot::default()).await;
    let framing = FramingSlot::default();
    let found = requests(connection(input.to_vec(), size, http1::Scanner::new(framing.clone())), &framing).await;
    assert!(found.starts_with(&expected), "{found:?} does not start with {expected:?}");
    !found.is_empty()
}

/// The output must not depend on the size of the reads. Returns whether a frame was rewritten.
pub async fn http2_targets(frames: &[u8], size: usize) -> bool {
    let input = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), frames].concat();
    let mut outputs = [Vec::new(), Vec::new()];
    for (output, size) in outputs.iter_mut().zip([input.len(), size]) {
        connection(input.clone(), size, http2::Scanner::new()).read_to_end(output).await.expect("read from memory");
    }
    assert_eq!(outputs[0], outputs[1]);
    outputs[0] != input
}
