//! Detects compression by magic bytes and decompresses streams.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::FileExt;

const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
/// zstd skippable frames, with which some layers start: 0x184D2A5?, little-endian.
const ZSTD_SKIPPABLE: &[u8] = &[0x2a, 0x4d, 0x18];
const XZ: &[u8] = &[0xfd, b'7', b'z', b'X', b'Z', 0];
const BZIP2: &[u8] = b"BZh";

/// The limit on the window of a zstd stream. The stream chooses the window's size, and decompression needs that much memory.
#[derive(Clone, Copy, Debug)]
pub(super) enum Window {
    /// 8 MiB, which is enough for zstd's levels 1 to 19.
    Small,
    /// 128 MiB, which is zstd's own default limit.
    Large,
}

/// The name of the compression format with these magic bytes.
pub(super) fn name(start: &[u8]) -> Option<&'static str> {
    match start {
        _ if start.starts_with(GZIP) => Some("gzip"),
        _ if start.starts_with(ZSTD) || is_skippable(start) => Some("zstd"),
        _ if start.starts_with(XZ) => Some("xz"),
        _ if start.starts_with(BZIP2) => Some("bzip2"),
        _ => None,
    }
}

fn is_skippable(start: &[u8]) -> bool {
    start.len() > 4 && start[0] & 0xf0 == 0x50 && start[1..4] == *ZSTD_SKIPPABLE
}

pub(super) fn is_zstd_file(file: &File) -> bool {
    let mut start = [0; 5];
    // A file that cannot be read here fails later with a better error.
    file.read_exact_at(&mut start, 0).is_ok() && name(&start) == Some("zstd")
}

/// Decompresses a gzip or zstd stream, and passes an uncompressed one through.
pub(super) fn decompress<'a>(stream: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    decompress_with(stream, Window::Small)
}

pub(super) fn decompress_with<'a>(stream: impl Read + 'a, window: Window) -> io::Result<Box<dyn Read + 'a>> {
    let mut stream = BufReader::with_capacity(128 << 10, stream);
    let start = stream.fill_buf()?;
    if start.starts_with(GZIP) {
        return Ok(Box::new(flate2::bufread::MultiGzDecoder::new(stream)));
    }
    if start.starts_with(ZSTD) || is_skippable(start) {
        let mut decoder = zstd::Decoder::with_buffer(stream)?;
        decoder.window_log_max(match window {
            Window::Small => 23,
            Window::Large => 27,
        })?;
        return Ok(Box::new(decoder));
    }
    if start.starts_with(XZ) || start.starts_with(BZIP2) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "compression other than gzip or zstd"));
    }
    Ok(Box::new(stream))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn plain(bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        decompress(bytes).unwrap().read_to_end(&mut out).unwrap();
        out
    }

    #[test]
    fn decompresses_all_supported_formats() {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(b"text").unwrap();
        assert_eq!(plain(&gzip.finish().unwrap()), b"text");
        assert_eq!(plain(&zstd::encode_all(&b"text"[..], 1).unwrap()), b"text");
        assert_eq!(plain(b"text"), b"text");
        assert_eq!(plain(b""), b"");
    }

    #[test]
    fn reports_unsupported_compression() {
        let error = decompress(&b"BZh91AY"[..]).map(drop).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        assert_eq!((name(b"BZh91AY"), name(b"hello")), (Some("bzip2"), None));
    }
}
