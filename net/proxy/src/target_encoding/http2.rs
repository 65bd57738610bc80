//! Finds the `:path` fields of an HTTP/2 connection.
//!
//! The client may add a `:path` to the HPACK dynamic table. A longer value would make `h2` evict entries that the client
//! still uses. So the value is replaced with the shorter [`PLACEHOLDER`], and the encoded target is appended to the
//! header block as a field that is not indexed. [`restore_target`] moves it back into the request.
//!
//! A header block that needs more than one frame is passed unchanged.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::LazyLock;

use bytes::Bytes;
use http::uri::PathAndQuery;
use http::{Request, Uri};
use http2::hpack::{Field, Name, write_literal};

use super::{Step, TargetScanner, encode};

const PREFACE_LENGTH: usize = 24;
const FRAME_HEADER: usize = 9;
/// The default of `SETTINGS_MAX_FRAME_SIZE`, which the proxy keeps.
const MAX_FRAME_SIZE: usize = 16 << 10;
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_LENGTH: usize = 5;

/// The default of `SETTINGS_HEADER_TABLE_SIZE`, which the proxy keeps.
const TABLE_SIZE: usize = 4096;
/// What a `:path` entry counts in addition to its value.
const ENTRY_OVERHEAD: usize = 32 + PATH.len();
const NEWEST_INDEX: usize = 62;
/// The first byte of a field that has a literal name and is never indexed.
const NEVER_INDEXED: u8 = 0x10;
const PATH: &[u8] = b":path";

/// No target that needs encoding is shorter. A request that keeps this path gets HTTP 400.
const PLACEHOLDER: &str = "/.";
/// The name is random, so that a client cannot use the field to hide a path from a proxy in front of this one.
static TARGET_FIELD: LazyLock<String> = LazyLock::new(|| format!("rk-target-{:032x}", rand::random::<u128>()));

/// Replaces the placeholder of a request with its encoded target.
pub(crate) fn restore_target<B>(request: &mut Request<B>) {
    if request.uri().path() != PLACEHOLDER {
        return;
    }
    let Some(target) = request.headers_mut().remove(TARGET_FIELD.as_str()) else { return };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = PathAndQuery::try_from(target.as_bytes()).ok();
    if let Ok(uri) = Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
}

/// A `:path` field that needs encoding.
struct RejectedPath {
    value: Bytes,
    /// Where the value is in the header block. `None` if the block refers to the dynamic table.
    literal: Option<Range<usize>>,
}

pub(crate) struct Scanner {
    /// The bytes before the next frame header.
    skip: usize,
    /// How many entries the client has added to the dynamic table.
    insertions: usize,
    /// The entries for which `h2` has the placeholder, oldest first, each with the value of `insertions` after it.
    entries: VecDeque<(usize, Bytes)>,
    entries_size: usize,
    /// The highest stream ID of a HEADERS frame so far. Other HEADERS frames than a stream's first are trailers.
    last_stream: u32,
}

impl Scanner {
    pub(crate) fn new() -> Self {
        Self { skip: PREFACE_LENGTH, insertions: 0, entries: VecDeque::new(), entries_size: 0, last_stream: 0 }
    }

    /// The real value of a dynamic table entry, if `h2` has the placeholder for it.
    fn entry(&self, index: usize) -> Option<&Bytes> {
        let number = self.insertions.checked_sub(index.checked_sub(NEWEST_INDEX)?)?;
        let position = self.entries.binary_search_by_key(&number, |entry| entry.0).ok()?;
        self.entries.get(position).map(|entry| &entry.1)
    }

    /// Records the value of the newest entry, and drops those that the client must have evicted.
    fn record(&mut self, value: Bytes) {
        self.entries_size += value.len() + ENTRY_OVERHEAD;
        self.entries.push_back((self.insertions, value));
        while self.entries_size > TABLE_SIZE
            && let Some((_, oldest)) = self.entries.pop_front()
        {
            self.entries_size -= oldest.len() + ENTRY_OVERHEAD;
        }
    }

    /// Also returns `None` for an invalid block, for which `h2` closes the connection.
    fn find_path(&mut self, block: &[u8]) -> Option<RejectedPath> {
        let (mut rest, mut found) = (block, None);
        while let Some(field) = Field::read(&mut rest).ok()? {
            let (name, value, is_inserted) = match field {
                Field::Literal { name, value, is_inserted } => (name, value, is_inserted),
                Field::Indexed(index) => {
                    found =
                        self.entry(index).map(|value| RejectedPath { value: value.clone(), literal: None }).or(found);
                    continue;
                }
                Field::TableSize(_) => continue,
            };
            let is_path = match name {
                Name::Literal(name) => name.is(PATH),
                // The static table's entries for `:path`.
                Name::Indexed(4 | 5) => true,
                Name::Indexed(index) => self.entry(index).is_some(),
            };
            let start = block.len() - rest.len() - value.encoded_length;
            self.insertions += usize::from(is_inserted);
            let value = if is_path { value.decode().ok()? } else { continue };
            if encode(&value).is_some_and(|encoded| PathAndQuery::try_from(encoded.as_slice()).is_ok()) {
                let value = Bytes::from(value);
                if is_inserted {
                    self.record(value.clone());
                }
                found = Some(RejectedPath { value, literal: Some(start..block.len() - rest.len()) });
            }
        }
        found
    }

    /// Returns the replacement for a HEADERS frame, if it needs one.
    fn rewrite(&mut self, header: &[u8; FRAME_HEADER], mut payload: &[u8]) -> Option<Vec<u8>> {
        let flags = header[4];
        if flags & PADDED != 0 {
            let padding = usize::from(*payload.split_off_first()?);
            payload = &payload[..payload.len().checked_sub(padding)?];
        }
        let (priority, block) = payload.split_at_checked(if flags & PRIORITY != 0 { PRIORITY_LENGTH } else { 0 })?;
        let path = self.find_path(block)?;
        let mut frame = [header.as_slice(), priority].concat();
        match path.literal {
            Some(literal) => {
                frame.extend_from_slice(&block[..literal.start]);
                write_literal(&mut frame, PLACEHOLDER.as_bytes());
                frame.extend_from_slice(&block[literal.end..]);
            }
            None => frame.extend_from_slice(block),
        }
        frame.push(NEVER_INDEXED);
        write_literal(&mut frame, TARGET_FIELD.as_bytes());
        write_literal(&mut frame, &encode(&path.value)?);
        let length = frame.len() - FRAME_HEADER;
        let [.., high, middle, low] = length.to_be_bytes();
        frame[..5].copy_from_slice(&[high, middle, low, HEADERS, flags & !PADDED]);
        (length <= MAX_FRAME_SIZE).then_some(frame)
    }
}

impl TargetScanner for Scanner {
    fn scan(&mut self, input: &[u8]) -> Step {
        let mut at = 0;
        loop {
            let skipped = self.skip.min(input.len() - at);
            self.skip -= skipped;
            at += skipped;
            let Some((header, rest)) = input[at..].split_first_chunk::<FRAME_HEADER>() else { return Step::pass(at) };
            let [high, middle, low, kind, flags, stream @ ..] = *header;
            let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
            let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
            if kind == HEADERS && (flags & END_HEADERS == 0 || length > MAX_FRAME_SIZE) {
                // The insertions of this block are not counted, so the indexes of the recorded entries become unknown.
                (self.entries, self.entries_size) = (VecDeque::new(), 0);
                self.last_stream = self.last_stream.max(stream);
            } else if kind == HEADERS {
                let Some(payload) = rest.get(..length) else { return Step::pass(at) };
                // Trailers reach the backend, which must not receive the name of the added field.
                let is_request = stream > self.last_stream;
                self.last_stream = self.last_stream.max(stream);
                if let Some(replacement) = self.rewrite(header, payload).filter(|_| is_request) {
                    return Step { passed: at, removed: FRAME_HEADER + length, replacement };
                }
            }
            self.skip = FRAME_HEADER + length;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{END_HEADERS, HEADERS, PADDED, PRIORITY, Scanner, TargetScanner as _, write_literal};
    use crate::tests::*;

    const END_STREAM: u8 = 1;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn field(start: &[u8], value: &[u8]) -> Vec<u8> {
        let mut field = start.to_vec();
        write_literal(&mut field, value);
        field
    }

    /// Returns the body of the next response.
    async fn response_body(client: &mut TcpStream) -> String {
        let mut body = Vec::new();
        loop {
            let mut header = [0; 9];
            client.read_exact(&mut header).await.unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))];
            client.read_exact(&mut payload).await.unwrap();
            assert!(![3, 7].contains(&header[3]), "RST_STREAM or GOAWAY: {payload:?}");
            if header[3] == 0 {
                body.extend(payload);
            }
            if header[3] <= HEADERS && header[4] & END_STREAM != 0 {
                return String::from_utf8(body).unwrap();
            }
        }
    }

    #[tokio::test]
    async fn encodes_paths_in_every_hpack_representation() {
        let (_proxy, listener) = proxy(table(&[reflecting().await], Protocol::Http, Options::default())).await;
        let mut client = TcpStream::connect(listener.address()).await.unwrap();
        client.write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat()).await.unwrap();
        // Encoded, this path would evict `:authority` from the dynamic table.
        let (long, long_encoded) = (format!("/{}", "<".repeat(2000)), format!("/{}", "%3C".repeat(2000)));
        // `:authority` and `:path`. The bytes from 0xbe refer to the dynamic table, newest entry first.
        let requests = [
            (field(b"\x41", b"shop.example"), field(b"\x04", b"/find?q={\"a\"}"), "/find?q={%22a%22}"),
            (vec![0xbe], b"\x04\x86\x60\x7f\xe7\x68\x3f\x9f".to_vec(), "/a?q=%22"),
            (vec![0xbe], field(b"\x10\x05:path", b"/\xe9`"), "/%E9%60"),
            (vec![0xbe], field(b"\x44", long.as_bytes()), long_encoded.as_str()),
            (vec![0xbf], field(b"\x44", b"/plain"), "/plain"),
            (vec![0xc0], vec![0xbf], long_encoded.as_str()),
            (vec![0xc0], vec![0xbe], "/plain"),
        ];
        for (stream, (authority, path, wanted)) in (1..).step_by(2).zip(requests) {
            // The length of the padding, the priority, `:method: GET` and `:scheme: http`.
            let payload = [vec![2, 0, 0, 0, 0, 16, 0x82, 0x86], authority, path, vec![0, 0]].concat();
            let request = frame(HEADERS, END_STREAM | END_HEADERS | PADDED | PRIORITY, stream, &payload);
            client.write_all(&request).await.unwrap();
            let received = response_body(&mut client).await;
            assert!(received.starts_with(&format!("GET {wanted} HTTP/1.1\r\n")), "stream {stream}: {received}");
            assert!(!received.contains("rk-target"), "{received}");
        }
    }

    #[test]
    fn trailers_do_not_get_the_target_field() {
        let mut scanner = Scanner { skip: 0, ..Scanner::new() };
        let removed = [1, 1, 3, 1]
            .map(|stream| scanner.scan(&frame(HEADERS, END_HEADERS, stream, &field(b"\x04", b"/<"))).removed);
        assert_eq!(removed.map(|count| count > 0), [true, false, true, false]);
    }
}
