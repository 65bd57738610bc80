//! Former items of [`crate::etcd`]: two entry points for fuzzers. The endpoint uses neither.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::FutureExt;
use http2::hpack::{Field, Name};

/// Feeds a client's bytes to an HTTP/2 server. Returns false if the server closes the connection with a protocol error.
#[deprecated(note = "use the `h2` crate")]
pub fn read_frames<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let input: Vec<u8> = pieces.into_iter().flatten().copied().collect();
    let io = tokio::io::join(input.as_slice(), Vec::new());

    let serve = async {
        let mut connection = crate::etcd::http2::builder().handshake::<_, Bytes>(io).await?;
        while connection.accept().await.transpose()?.is_some() {}
        Ok::<_, h2::Error>(())
    };

    // I/O in memory never waits.
    !matches!(serve.now_or_never(), Some(Err(error)) if error.is_library())
}

/// Decodes one client's header blocks in order, and returns whether they are all valid.
#[deprecated(note = "use an HPACK library")]
pub fn read_headers<'a>(blocks: impl IntoIterator<Item = &'a [u8]>, mut field: impl FnMut(&[u8], &[u8])) -> bool {
    let mut table = Table { entries: VecDeque::new(), capacity: MAX_TABLE_BYTES };
    blocks.into_iter().all(|block| table.decode(block, &mut field).is_some())
}

const MAX_TABLE_BYTES: usize = 4096;
const MAX_DECODED_BYTES: usize = 256 << 10;

/// A name and a value.
type Header = (Vec<u8>, Vec<u8>);

/// The size that RFC 7541, section 4.1, defines.
fn size((name, value): &Header) -> usize {
    name.len() + value.len() + 32
}

/// HPACK's dynamic table, newest entry first.
struct Table {
    entries: VecDeque<Header>,
    capacity: usize,
}

impl Table {
    fn decode(&mut self, mut block: &[u8], field: &mut impl FnMut(&[u8], &[u8])) -> Option<()> {
        let mut remaining = MAX_DECODED_BYTES;
        let mut size_updates = 0;

        while let Some(next) = Field::read(&mut block).ok()? {
            let header = match next {
                Field::Indexed(index) => self.get(index)?,
                Field::Literal { name, value, is_inserted } => {
                    let name = match name {
                        Name::Indexed(index) => self.get(index)?.0,
                        Name::Literal(name) => name.decode().ok()?,
                    };
                    let header = (name, value.decode().ok()?);
                    if is_inserted {
                        self.entries.push_front(header.clone());
                        self.evict();
                    }
                    header
                }
                Field::TableSize(capacity) => {
                    size_updates += 1;
                    if remaining < MAX_DECODED_BYTES || size_updates > 2 || capacity > MAX_TABLE_BYTES {
                        return None;
                    }
                    self.capacity = capacity;
                    self.evict();
                    continue;
                }
            };

            remaining = remaining.checked_sub(size(&header))?;
            field(&header.0, &header.1);
        }
        Some(())
    }

    fn get(&self, index: usize) -> Option<Header> {
        let position = index.checked_sub(1)?;
        match STATIC.get(position) {
            Some(&(name, value)) => Some((name.into(), value.into())),
            None => self.entries.get(position - STATIC.len()).cloned(),
        }
    }

    fn evict(&mut self) {
        let mut total = 0;
        self.entries.retain(|entry| {
            total += size(entry);
            total <= self.capacity
        });
    }
}

/// RFC 7541, appendix A.
const STATIC: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

#[cfg(test)]
#[expect(deprecated, reason = "released functions must keep working")]
mod tests {
    use super::*;

    #[test]
    fn reads_headers_from_both_tables() {
        let insert: &[u8] = b"\x82\x40\x01a\x01b";
        let mut fields = Vec::new();

        assert!(read_headers([insert, b"\xbe"], |name, value| fields.push([name, b"=", value].concat())));
        assert_eq!(fields.join(&b' '), b":method=GET a=b a=b");

        assert!(!read_headers([insert, b"\x20\xbe"], |_, _| {}), "the entry is evicted");
        assert!(!read_headers([insert, b"\x82\x20"], |_, _| {}), "a size update must come first");
    }

    #[test]
    fn only_invalid_frames_are_rejected() {
        let start: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

        assert!(read_frames([start]));
        assert!(read_frames([start, b"\0\0"]), "an incomplete frame");
        assert!(!read_frames([start, &[0; 9]]), "DATA on stream 0");
        assert!(!read_frames([&b"GET"[..]]));
    }
}
