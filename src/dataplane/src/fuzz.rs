//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;

use crate::protocol::{Report, receive_frame};
use crate::{Kind, metrics};

const LIMIT: usize = 1024;

/// Receives the input from a worker. The frames must be those of the input, and a report must survive a round trip.
pub async fn worker_reports(input: &[u8]) -> bool {
    let (mut worker, ours) = UnixStream::pair().expect("create a socket pair");
    // This much fits into the socket's buffer.
    let mut rest = &input[..input.len().min(16 * LIMIT)];
    worker.write_all(rest).await.expect("send the input");
    drop(worker);
    let (mut reader, _writer) = ours.into_split();
    while let Ok((json, fd)) = receive_frame(&mut reader, LIMIT).await {
        assert!(fd.is_none() && json.len() <= LIMIT && rest[4..].starts_with(&json));
        rest = &rest[4 + json.len()..];
        let Ok(report) = serde_json::from_slice::<Report>(&json) else { return false };
        let encoded = serde_json::to_vec(&report).expect("encode a report");
        let again: Report = serde_json::from_slice(&encoded).expect("decode an encoded report");
        assert_eq!(format!("{again:?}"), format!("{report:?}"));
    }
    rest.is_empty()
}

/// Each line of valid metrics is about a metric of the worker. Any text is valid as an escaped label value.
pub fn worker_metrics(text: &str) -> bool {
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    assert!(metrics::are_valid(Kind::Dns, &format!("coredns_a{{b=\"{escaped}\"}} 1\n")));
    if !metrics::are_valid(Kind::Proxy, text) {
        return false;
    }
    assert!(text.is_empty() || text.ends_with('\n'));
    for line in text.lines() {
        let header = line.strip_prefix("# ").and_then(|header| header.split_once(' ')).map(|(_, rest)| rest);
        assert!(header.unwrap_or(line).starts_with("rk_ingress_"));
        let quotes = line.replace(r"\\", "").replace("\\\"", "").matches('"').count();
        assert!(header.is_some() || quotes.is_multiple_of(2));
    }
    true
}
