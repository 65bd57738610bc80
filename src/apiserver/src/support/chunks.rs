//! Streams long responses as the client reads them. A chunk is generated when the transport can take it, so a response
//! of any size holds only one chunk in memory, however slow the client. Used by lists.

use std::io::{Read, Write};

use bytes::{Buf, Bytes};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use objects::status::Status;

use crate::support::body::BoxError;

/// The size at which a chunk is full; the last item is written whole. It is larger than a TLS record, and small enough
/// to stay in the CPU cache until it is encrypted.
const CHUNK_BYTES: usize = 64 * 1024;

/// Appends the next piece; returns false at the end.
pub(crate) type Pieces = Box<dyn FnMut(&mut Vec<u8>) -> Result<bool, Status> + Send>;

/// A response that is generated in chunks.
pub(crate) struct Chunks {
    /// `None` once all pieces have been generated.
    pieces: Option<Pieces>,
}

impl Chunks {
    pub(crate) fn new(pieces: Pieces) -> Chunks {
        Chunks { pieces: Some(pieces) }
    }

    /// The next `size` bytes, rounded up to a whole piece, or the remainder.
    pub(crate) fn fill(&mut self, size: usize) -> Result<Bytes, Status> {
        let mut out = Vec::with_capacity(size + size / 4);
        while let Some(pieces) = &mut self.pieces
            && out.len() < size
        {
            match pieces(&mut out) {
                Ok(true) => {}
                Ok(false) => self.pieces = None,
                Err(status) => {
                    self.pieces = None;
                    return Err(status);
                }
            }
        }
        Ok(out.into())
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pieces.is_none()
    }
}

impl Iterator for Chunks {
    type Item = Result<Bytes, BoxError>;

    /// The response headers are already sent, so a failure can only truncate the response. The client detects that.
    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done() {
            return None;
        }
        match self.fill(CHUNK_BYTES) {
            Ok(chunk) => Some(Ok(chunk)),
            Err(status) => {
                tracing::warn!(error = %status, "cannot generate the rest of a streamed API response; truncating it");
                Some(Err(status.into()))
            }
        }
    }
}

/// Compresses chunks with gzip.
pub(crate) struct Gzipped<C> {
    chunks: C,
    /// `None` once the gzip trailer has been written.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl<C> Gzipped<C> {
    pub(crate) fn new(chunks: C) -> Gzipped<C> {
        // The same level as upstream. Higher levels save little.
        Gzipped { chunks, encoder: Some(GzEncoder::new(Vec::new(), Compression::new(1))) }
    }
}

impl<C: Iterator<Item = Result<Bytes, BoxError>>> Iterator for Gzipped<C> {
    type Item = Result<Bytes, BoxError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let encoder = self.encoder.as_mut()?;
            let packed = match self.chunks.next() {
                Some(Ok(chunk)) => encoder.write_all(&chunk).map(|()| std::mem::take(encoder.get_mut())),
                Some(Err(error)) => {
                    self.encoder = None;
                    return Some(Err(error));
                }
                None => self.encoder.take()?.finish(),
            };
            match packed {
                Ok(packed) if packed.is_empty() => {}
                packed => return Some(packed.map(Bytes::from).map_err(BoxError::from)),
            }
        }
    }
}

/// Decompresses gzip data in chunks.
pub(crate) fn unpacked(packed: Bytes) -> impl Iterator<Item = Result<Bytes, BoxError>> + Send + 'static {
    let mut decoder = GzDecoder::new(packed.reader());
    std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match Read::take(&mut decoder, CHUNK_BYTES as u64).read_to_end(&mut chunk) {
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk.into())),
            Err(error) => Some(Err(error.into())),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(count: u32) -> Chunks {
        let mut at = 0;
        Chunks::new(Box::new(move |out| {
            out.extend_from_slice(format!("{at:07}\n").as_bytes());
            at += 1;
            Ok(at < count)
        }))
    }

    #[test]
    fn fills_chunks_without_losing_data() {
        let chunks: Vec<Bytes> = numbers(20_000).map(Result::unwrap).collect();
        let (last, full) = chunks.split_last().unwrap();
        assert!(full.iter().all(|chunk| (CHUNK_BYTES..CHUNK_BYTES + 8).contains(&chunk.len())));
        assert!(last.len() <= CHUNK_BYTES);
        let whole = chunks.concat();
        assert_eq!((whole.len(), &whole[whole.len() - 8..]), (160_000, b"0019999\n".as_slice()));
    }

    #[test]
    fn gzip_round_trip_preserves_the_data() {
        let packed: Vec<Bytes> = Gzipped::new(numbers(50_000)).map(Result::unwrap).collect();
        let packed = packed.concat();
        assert!(packed.len() < 200_000, "{}", packed.len());
        let mut text = Vec::new();
        GzDecoder::new(packed.as_slice()).read_to_end(&mut text).unwrap();
        assert_eq!(text, numbers(50_000).map(Result::unwrap).collect::<Vec<_>>().concat());
        let chunks: Vec<Bytes> = unpacked(packed.into()).map(Result::unwrap).collect();
        assert!(chunks.len() > 1 && chunks.concat() == text);
    }

    #[test]
    fn failure_truncates_the_response() {
        let mut calls = 0;
        let chunks = Chunks::new(Box::new(move |out| {
            calls += 1;
            out.extend_from_slice(&[0; CHUNK_BYTES]);
            if calls == 3 { Err(Status::internal("no more")) } else { Ok(true) }
        }));
        let ends: Vec<bool> = Gzipped::new(chunks).map(|chunk| chunk.is_ok()).collect();
        assert_eq!(ends.iter().filter(|ok| !**ok).count(), 1);
        assert_eq!(ends.last(), Some(&false));
    }
}
