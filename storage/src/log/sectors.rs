//! The sector layout of a segment file, which allows old files to be reused without zeroing them.
//!
//! Each sector starts with its segment's stamp. A sector with another stamp is left over from an earlier segment and
//! reads as zeros. Disks write sectors atomically, so there are no other cases. Stamps are random and never overlap
//! entry data, so a client cannot forge one.
//!
//! Positions count a segment's payload bytes, excluding stamps.

use crate::disk::SECTOR;

const STAMP: usize = 8;
/// Payload bytes per sector.
pub(crate) const PAYLOAD: usize = SECTOR - STAMP;
/// A stamp with at most this many wrong bits is corrupt rather than foreign: two random stamps differ in about 32 of 64
/// bits.
const MAX_FLIPPED_BITS: u32 = 8;

/// The payload capacity of a file of `length` bytes.
pub(crate) fn room(length: u64) -> u64 {
    length / SECTOR as u64 * PAYLOAD as u64
}

/// The file length needed for `bytes` of payload.
pub(crate) fn length(bytes: u64) -> u64 {
    bytes.div_ceil(PAYLOAD as u64) * SECTOR as u64
}

fn within(at: u64) -> usize {
    usize::try_from(at % PAYLOAD as u64).unwrap_or(0)
}

/// The file offset of payload position `at`.
pub(crate) fn file_offset(at: u64) -> u64 {
    at / PAYLOAD as u64 * SECTOR as u64 + (STAMP + within(at)) as u64
}

/// The file offset of the byte after the first `bytes` of a segment, including its sector's stamp.
pub(crate) fn upto(bytes: u64) -> u64 {
    if within(bytes) == 0 { length(bytes) } else { file_offset(bytes) }
}

/// A contiguous range of the file.
pub(crate) struct Span {
    pub(crate) offset: u64,
    pub(crate) length: usize,
}

/// The file range that contains the segment bytes `from..to`.
pub(crate) fn span(from: u64, to: u64) -> Span {
    let end = if to > from { file_offset(to - 1) + 1 } else { file_offset(from) };
    Span { offset: file_offset(from), length: usize::try_from(end - file_offset(from)).unwrap_or(0) }
}

/// Removes the stamps from data that was read at payload position `from`.
pub(crate) fn strip(read: &mut Vec<u8>, from: u64) {
    let mut end = (PAYLOAD - within(from)).min(read.len());
    let mut sector = end;
    while sector < read.len() {
        let next = (sector + SECTOR).min(read.len());
        read.copy_within((sector + STAMP).min(next)..next, end);
        end += (next - sector).saturating_sub(STAMP);
        sector = next;
    }
    read.truncate(end);
}

/// The random ID that marks a segment's sectors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp(pub(crate) u64);

impl Stamp {
    /// Inserts stamps into payload for position `at`, and returns its file offset. The last sector is padded with
    /// zeros, so nothing may follow it yet.
    pub(crate) fn insert_into(self, bytes: &mut Vec<u8>, at: u64) -> u64 {
        let (within, length) = (within(at), bytes.len());
        // This sector has its stamp already.
        let head = if within == 0 { 0 } else { PAYLOAD - within };
        if length <= head {
            bytes.resize(head, 0);
            return file_offset(at);
        }
        let sectors = (length - head).div_ceil(PAYLOAD);
        bytes.resize(head + sectors * SECTOR, 0);
        for sector in (0..sectors).rev() {
            let (from, to) = (head + sector * PAYLOAD, head + sector * SECTOR);
            bytes.copy_within(from..(from + PAYLOAD).min(length), to + STAMP);
            bytes[to..to + STAMP].copy_from_slice(&self.0.to_le_bytes());
        }
        upto(at)
    }

    /// Extracts this segment's payload from a file.
    pub(crate) fn select(self, mut file: Vec<u8>) -> Vec<u8> {
        let sectors = file.len() / SECTOR;
        for sector in 0..sectors {
            let (from, to) = (sector * SECTOR, sector * PAYLOAD);
            if self.is_on(&file[from..]) {
                file.copy_within(from + STAMP..from + SECTOR, to);
            } else {
                file[to..to + PAYLOAD].fill(0);
            }
        }
        file.truncate(sectors * PAYLOAD);
        file
    }

    fn is_on(self, sector: &[u8]) -> bool {
        let found = sector.first_chunk().map_or(0, |stamp| u64::from_le_bytes(*stamp));
        (found ^ self.0).count_ones() <= MAX_FLIPPED_BITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: Stamp = Stamp(0x0123_4567_89ab_cdef);
    const THEIRS: Stamp = Stamp(0xfeed_0bad_cafe_f00d);

    fn write(file: &mut [u8], stamp: Stamp, at: usize, bytes: &[u8]) {
        let mut written = bytes.to_vec();
        let offset = usize::try_from(stamp.insert_into(&mut written, at as u64)).unwrap();
        assert_eq!((offset + written.len()) % SECTOR, 0, "the sector is written to its end");
        file[offset..offset + written.len()].copy_from_slice(&written);
    }

    fn noise(length: usize) -> Vec<u8> {
        (1..=251).cycle().take(length).collect()
    }

    #[test]
    fn appended_data_is_readable_and_followed_by_zeros() {
        for step in [1, 7, 100, PAYLOAD - 1, PAYLOAD, PAYLOAD + 1, 3 * PAYLOAD, 3000] {
            let mut file = vec![0; 16 * SECTOR];
            write(&mut file, THEIRS, 0, &noise(16 * PAYLOAD));
            let bytes = noise(3001);
            for (number, piece) in bytes.chunks(step).enumerate() {
                write(&mut file, OURS, number * step, piece);
            }
            let found = OURS.select(file.clone());
            assert_eq!(found.len() as u64, room(file.len() as u64));
            assert_eq!(found[..3001], bytes, "in steps of {step}");
            assert!(found[3001..].iter().all(|byte| *byte == 0), "in steps of {step}");
        }
    }

    #[test]
    fn any_range_round_trips() {
        let mut file = vec![0; 8 * SECTOR];
        let bytes = noise(8 * PAYLOAD);
        write(&mut file, OURS, 0, &bytes);
        for from in [0, 1, PAYLOAD - 1, PAYLOAD, PAYLOAD + 1, 1000] {
            for length in [0, 1, PAYLOAD - 1, PAYLOAD, PAYLOAD + 1, 2 * PAYLOAD, 2500] {
                let Span { offset, length: wanted } = span(from as u64, (from + length) as u64);
                let offset = usize::try_from(offset).unwrap();
                let mut read = file[offset..offset + wanted].to_vec();
                strip(&mut read, from as u64);
                assert_eq!(read, bytes[from..from + length], "{length} from {from}");
            }
        }
    }

    #[test]
    fn stamp_with_flipped_bits_still_matches() {
        let mut file = vec![0; SECTOR];
        write(&mut file, OURS, 0, b"bytes");
        for byte in 0..STAMP {
            let mut damaged = file.clone();
            damaged[byte] ^= 0xff;
            assert_eq!(&OURS.select(damaged)[..5], b"bytes");
        }
    }

    #[test]
    fn file_length_matches_payload_size() {
        for bytes in [1, 503, 504, 505, 8 << 20] {
            assert!(room(length(bytes)) >= bytes && room(length(bytes) - 512) < bytes);
        }
    }
}
