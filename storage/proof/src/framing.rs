//! Builds the store's on-disk framing with valid checksums, so that test inputs reach the decoders. This is an
//! independent implementation: code shared with the store would hide shared bugs.

/// Bytes of a log segment before its first record.
pub const SEGMENT_HEADER: usize = 40;
/// Each sector of its file begins with the segment's stamp, which the header has as well.
const SECTOR: usize = 512;
const STAMP: usize = 8;
const STAMP_IN_HEADER: usize = 24;
/// The file's length.
const LENGTH_IN_HEADER: usize = 32;
/// The magic number that starts a log record.
pub const RECORD: u32 = 0x6b72_01e9;
/// Bytes of a record before and after its body.
pub const RECORD_HEADER: usize = 24;
pub const RECORD_END: [u8; 4] = [0xa5, 0x5a, 0xc3, 0x3c];

pub fn sum(bytes: &[u8]) -> [u8; 4] {
    crc32fast::hash(bytes).to_le_bytes()
}

pub fn length(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(0).to_le_bytes()
}

/// Extracts the segment's bytes from a log file.
pub fn segment(file: &[u8]) -> Vec<u8> {
    let Some(stamp) = file.get(STAMP + STAMP_IN_HEADER..).and_then(|rest| rest.get(..STAMP)) else { return Vec::new() };
    let ours = |sector: &&[u8]| sector.starts_with(stamp);
    file.chunks_exact(SECTOR).take_while(ours).flat_map(|sector| &sector[STAMP..]).copied().collect()
}

/// Builds the log file for a segment's bytes.
pub fn segment_file(bytes: &[u8]) -> Vec<u8> {
    let stamp = &bytes[STAMP_IN_HEADER..STAMP_IN_HEADER + STAMP];
    let mut file = Vec::new();
    for part in bytes.chunks(SECTOR - STAMP) {
        file.extend_from_slice(stamp);
        file.extend_from_slice(part);
        file.resize(file.len().next_multiple_of(SECTOR), 0);
    }
    let length =
        bytes.get(LENGTH_IN_HEADER..).and_then(<[u8]>::first_chunk).map_or(0, |length| u32::from_le_bytes(*length));
    file.resize(file.len().max(length as usize), 0);
    file
}

/// Builds a log record that is the first in its segment.
pub fn record(body: &[u8]) -> Vec<u8> {
    let behind = (SEGMENT_HEADER as u64).to_le_bytes();
    let mut out = [&RECORD.to_le_bytes()[..], &length(body), &sum(body), &behind].concat();
    let crc = sum(&out);
    out.extend_from_slice(&crc);
    out.extend_from_slice(body);
    out.extend_from_slice(&RECORD_END);
    out
}

/// Frames data with a length and a checksum, as used for snapshot metadata and the hard state.
pub fn framed(body: &[u8]) -> Vec<u8> {
    [&length(body)[..], &sum(body), body].concat()
}

/// Builds a snapshot block. `raw` is its uncompressed length.
pub fn block(raw: &[u8; 4], stored: &[u8]) -> Vec<u8> {
    [&raw[..], &framed(stored)].concat()
}
