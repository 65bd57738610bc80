//! The record format of log segments, and how corruption is distinguished from a torn write.
//!
//! A record is `magic, length, body crc, synced offset, header crc | body | trailer`. The synced offset is how much of
//! the file was durable when the record was written. A bad record before a later record's synced offset was therefore
//! acknowledged, and is corrupt. A bad record at the end is torn only if it looks unwritten: it extends past the file,
//! part of it is still zero (unwritten and recycled sectors read as zeros), or its trailer is missing. The upper bits
//! of the length count the record's all-zero sectors, so that a value of zeros is not mistaken for a gap.

use super::sectors;
use crate::codec::{DecodeError, Decoder};

pub(crate) const HEADER: usize = 24;
pub(crate) const TRAILER: usize = 4;
pub(crate) const OVERHEAD: usize = HEADER + TRAILER;
/// The kind of an entry that holds a membership.
pub(crate) const MEMBERSHIP: u8 = 2;
const MAGIC: u32 = 0x6b72_01e9;
const END: [u8; TRAILER] = [0xa5, 0x5a, 0xc3, 0x3c];
/// The payload of one sector, which is written atomically.
const SECTOR: usize = sectors::PAYLOAD;
/// The number of bits for the length. The higher bits count all-zero sectors.
const LENGTH_BITS: u32 = 24;
const LENGTH: u32 = (1 << LENGTH_BITS) - 1;
/// The count of zero sectors saturates at this value.
const MAX_ZERO_SECTORS: usize = 255;

/// Longest body.
pub(crate) const MAX_BODY: usize = LENGTH as usize;

/// Fills in the header and trailer of `record`, which has [`HEADER`] spare bytes before its body and will be written at
/// `offset`.
pub(crate) fn seal(record: &mut Vec<u8>, offset: u64, synced: u64) {
    let Some((header, body)) = record.split_first_chunk_mut::<HEADER>() else { return };
    let misaligned = usize::try_from(offset % SECTOR as u64).unwrap_or(0);
    let zeros = zero_parts(body, misaligned + HEADER).min(MAX_ZERO_SECTORS);
    let length = u32::try_from(body.len()).unwrap_or(LENGTH) | u32::try_from(zeros).unwrap_or(0) << LENGTH_BITS;
    header[..4].copy_from_slice(&MAGIC.to_le_bytes());
    header[4..8].copy_from_slice(&length.to_le_bytes());
    header[8..12].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    header[12..20].copy_from_slice(&synced.to_le_bytes());
    let crc = crc32fast::hash(&header[..20]);
    header[20..].copy_from_slice(&crc.to_le_bytes());
    record.extend_from_slice(&END);
}

/// A complete record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) body: &'a [u8],
    /// The synced length of the file when this record was written.
    pub(crate) synced: u64,
    /// The record's size in the file.
    pub(crate) size: usize,
}

/// The result of parsing a record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParsedRecord<'a> {
    Whole(Record<'a>),
    /// Nothing was written here.
    Nothing,
    /// An incomplete write, judging by the record alone.
    Torn,
    Damaged(&'static str),
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..at + 4).and_then(|word| word.try_into().ok()).map_or(0, u32::from_le_bytes)
}

/// Parses the record at offset `at`.
pub(crate) fn parse(file: &[u8], at: usize) -> ParsedRecord<'_> {
    let Some(header) = file.get(at..at + HEADER) else { return ParsedRecord::Nothing };
    if header.iter().all(|byte| *byte == 0) {
        return ParsedRecord::Nothing;
    }
    if word(header, 0) != MAGIC || crc32fast::hash(&header[..HEADER - 4]) != word(header, HEADER - 4) {
        // No written body begins with this many zeros: it starts with the entry's index and term.
        let no_body = file[at + HEADER..].iter().take(8).all(|byte| *byte == 0);
        // A header may span two sectors, of which only one was persisted.
        let (first, second) = header.split_at((SECTOR - at % SECTOR).min(HEADER));
        let half = is_zero(first) || !second.is_empty() && is_zero(second);
        let unwritten = word(header, 0) == 0 || word(header, HEADER - 4) == 0 || half || no_body;
        return if unwritten {
            ParsedRecord::Torn
        } else {
            ParsedRecord::Damaged("a record header fails its checksum")
        };
    }
    let length = (word(header, 4) & LENGTH) as usize;
    let zeros = (word(header, 4) >> LENGTH_BITS) as usize;
    let size = OVERHEAD + length;
    let Some(whole) = file.get(at..at + size) else { return ParsedRecord::Torn };
    let body = &whole[HEADER..HEADER + length];
    let sound = crc32fast::hash(body) == word(header, 8);
    let ended = whole[HEADER + length..] == END;
    if sound && ended {
        let low = u64::from(word(header, 12));
        let high = u64::from(word(header, 16));
        return ParsedRecord::Whole(Record { body, synced: low | high << 32, size });
    }
    if !sound && (!ended && whole[HEADER + length..].contains(&0) || has_gap(body, at + HEADER, zeros)) {
        return ParsedRecord::Torn;
    }
    if sound && whole[HEADER + length..].contains(&0) {
        return ParsedRecord::Torn;
    }
    ParsedRecord::Damaged("a record fails its checksum")
}

/// Whether the body has more all-zero sectors than were written, which indicates a torn write.
fn has_gap(body: &[u8], offset: usize, written: usize) -> bool {
    let found = zero_parts(body, offset);
    found > written || written == MAX_ZERO_SECTORS && found >= MAX_ZERO_SECTORS
}

/// Counts the sectors in which the body's bytes are all zero.
fn zero_parts(body: &[u8], offset: usize) -> usize {
    let (mut at, mut zeros) = (0, 0);
    while at < body.len() {
        let next = (at + SECTOR - (offset + at) % SECTOR).min(body.len());
        zeros += usize::from(next - at >= 8 && body[at..next].iter().all(|byte| *byte == 0));
        at = next;
    }
    zeros
}

/// Whether all bytes are zero. This must be fast, because preallocated space is large.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| *chunk == ZEROS[..chunk.len()])
}

/// Whether a later valid record proves that the file was durable beyond `at`.
pub(crate) fn proven_synced(file: &[u8], at: usize) -> bool {
    if file.get(at..).is_none_or(is_zero) {
        return false;
    }
    let magic = MAGIC.to_le_bytes();
    let mut from = at + 1;
    while let Some(found) = file.get(from..).and_then(|rest| rest.windows(4).position(|window| window == magic)) {
        let candidate = from + found;
        if let ParsedRecord::Whole(record) = parse(file, candidate)
            && record.synced > at as u64
            && record.synced <= candidate as u64
        {
            return true;
        }
        from = candidate + 1;
    }
    false
}

/// The identity of an entry and the body that follows it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Head<'a> {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) leader: u64,
    pub(crate) kind: u8,
    pub(crate) body: &'a [u8],
}

impl<'a> Head<'a> {
    pub(crate) fn decode(record: &'a [u8]) -> Result<Self, DecodeError> {
        let mut input = Decoder::new(record);
        let (index, term, leader, kind) = (input.u64()?, input.u64()?, input.u64()?, input.u8()?);
        Ok(Self { index, term, leader, kind, body: input.rest() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(out: &mut Vec<u8>, offset: u64, synced: u64, body: &[u8]) {
        let mut record = [&[0; HEADER], body].concat();
        seal(&mut record, offset, synced);
        out.append(&mut record);
    }

    fn file(bodies: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for body in bodies {
            let synced = out.len() as u64;
            frame(&mut out, synced, synced, body);
        }
        out.resize(out.len() + 4096, 0);
        out
    }

    #[test]
    fn reads_records_until_zeros() {
        let file = file(&[b"hello"]);
        let ParsedRecord::Whole(record) = parse(&file, 0) else { panic!("not whole") };
        assert_eq!(record.body, b"hello");
        assert_eq!(parse(&file, record.size), ParsedRecord::Nothing);
    }

    #[test]
    fn bit_flip_is_corruption_and_missing_sector_is_torn() {
        let mut body = vec![7; 100];
        body.resize(4000, 0);
        body.resize(5000, 7);
        let whole = file(&[&body]);
        for at in (HEADER..HEADER + 100).chain(HEADER + 4100..HEADER + 5000) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            assert!(matches!(parse(&flipped, 0), ParsedRecord::Damaged(_)), "at {at}: {:?}", parse(&flipped, 0));
        }
        let mut gap = whole;
        gap[9 * SECTOR..HEADER + 5000].fill(0);
        assert_eq!(parse(&gap, 0), ParsedRecord::Torn);
    }

    #[test]
    fn record_missing_one_of_two_sectors_is_torn() {
        for start in SECTOR - HEADER - 40..SECTOR {
            let mut whole = vec![0; start];
            frame(&mut whole, start as u64, 32, &[9; 30]);
            whole.resize(3 * SECTOR, 0);
            for lost in [start..SECTOR, SECTOR..2 * SECTOR] {
                let mut half = whole.clone();
                half[lost].fill(0);
                if half != whole {
                    assert!(
                        matches!(parse(&half, start), ParsedRecord::Torn | ParsedRecord::Nothing),
                        "at {start}: {:?}",
                        parse(&half, start)
                    );
                }
            }
        }
    }

    #[test]
    fn truncated_last_record_is_torn_or_absent() {
        let body: Vec<u8> = (1..=255).cycle().take(2000).collect();
        let whole = file(&[&body]);
        for cut in 0..OVERHEAD + body.len() {
            let mut torn = whole.clone();
            torn[cut..].fill(0);
            assert!(
                matches!(parse(&torn, 0), ParsedRecord::Torn | ParsedRecord::Nothing),
                "cut at {cut}: {:?}",
                parse(&torn, 0)
            );
        }
    }

    #[test]
    fn detects_every_bit_flip_before_a_later_record() {
        let whole = file(&[b"first record", b"second"]);
        for bit in 0..(OVERHEAD + 12) * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            match parse(&flipped, 0) {
                ParsedRecord::Whole(_) => panic!("bit {bit} was not noticed"),
                ParsedRecord::Damaged(_) => {}
                ParsedRecord::Torn | ParsedRecord::Nothing => {
                    assert!(proven_synced(&flipped, 0), "bit {bit} taken for a torn tail")
                }
            }
        }
    }
}
