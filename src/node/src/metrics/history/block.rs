//! The on-disk format of the usage history. A block holds 15 minutes of samples, or several hours when downsampled, as
//! compressed columns of deltas. Each block has a magic number and a checksum, so a torn or corrupt block is skipped
//! and later blocks are still found.
//!
//! ```text
//! magic, length, gzip( start, step, steps, owners,
//!                      for each owner: namespace, name, metric mask, columns )
//! ```
//!
//! All numbers inside are varints. Pure apart from the compression.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::series::{METRIC_COUNT, SampleRow, pack};

const MAGIC: [u8; 4] = *b"rkh1";
/// The maximum number of owners (the node and its pods) per block. Further ones are omitted, which bounds the size
/// under pod churn.
pub(super) const MAX_OWNERS: usize = 512;
const MAX_STEPS: usize = 64;
/// The maximum uncompressed size of a block.
const MAX_BLOCK_BYTES: u64 = 2 << 20;
/// A Unix time that no clock reaches and that cannot overflow in sums.
const MAX_TIMESTAMP: u64 = 1 << 40;

/// The pod that a series belongs to. The name is empty for the node itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SeriesOwner {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl SeriesOwner {
    pub(super) fn is_node(&self) -> bool {
        self.name.is_empty()
    }
}

/// One column of encoded values per metric. A column is empty if the metric was never known.
pub(super) type Columns = [Vec<u16>; METRIC_COUNT];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HistoryBlock {
    /// The start of the first step, as a Unix time.
    pub(super) start: u64,
    /// The step in seconds.
    pub(super) step: u64,
    pub(super) steps: usize,
    pub(super) owners: BTreeMap<SeriesOwner, Columns>,
}

impl HistoryBlock {
    pub(super) fn end(&self) -> u64 {
        self.start + self.step * to_u64(self.steps)
    }

    pub(super) fn put(&mut self, index: usize, owner: SeriesOwner, row: &SampleRow) {
        self.steps = self.steps.max(index + 1);
        if self.owners.len() >= MAX_OWNERS && !self.owners.contains_key(&owner) {
            return;
        }
        let columns = self.owners.entry(owner).or_default();
        for (column, value) in columns.iter_mut().zip(row).filter(|(_, value)| value.is_some()) {
            column.resize(index, 0);
            column.push(pack(*value));
        }
    }

    /// Encodes the block as it is written to a file.
    pub(super) fn framed(&self) -> io::Result<Vec<u8>> {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(&self.encode())?;
        let packed = gzip.finish()?;
        let length = u32::try_from(packed.len()).map_err(io::Error::other)?;
        Ok([&MAGIC[..], &length.to_le_bytes()[..], &packed[..]].concat())
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for head in [self.start, self.step, to_u64(self.steps), to_u64(self.owners.len())] {
            put_varint(&mut out, head);
        }
        for (owner, columns) in &self.owners {
            for text in [&owner.namespace, &owner.name] {
                put_varint(&mut out, to_u64(text.len()));
                out.extend_from_slice(text.as_bytes());
            }
            let known = columns.iter().enumerate().filter(|(_, column)| !column.is_empty());
            put_varint(&mut out, known.map(|(index, _)| 1_u64 << index).sum());
            for column in columns.iter().filter(|column| !column.is_empty()) {
                let mut last = 0;
                for index in 0..self.steps {
                    let code = column.get(index).copied().map_or(0, i64::from);
                    put_varint(&mut out, zigzag_encode(code - last));
                    last = code;
                }
            }
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<HistoryBlock> {
        let mut input = BlockReader(bytes);
        let (start, step) = (input.varint()?, input.varint()?);
        let (steps, owners) = (input.count(MAX_STEPS)?, input.count(MAX_OWNERS)?);
        if start > MAX_TIMESTAMP || !(1..MAX_TIMESTAMP).contains(&step) {
            return None;
        }
        let mut block = HistoryBlock { start, step, steps, owners: BTreeMap::new() };
        for _ in 0..owners {
            let owner = SeriesOwner { namespace: input.text()?, name: input.text()? };
            let (known, mut columns) = (input.varint()?, Columns::default());
            // A newer rk may have written metrics that this version does not know.
            for index in (0..64_usize).filter(|index| (known >> index) & 1 == 1) {
                let column = input.column(steps)?;
                if let Some(place) = columns.get_mut(index) {
                    *place = column;
                }
            }
            block.owners.insert(owner, columns);
        }
        Some(block)
    }
}

/// Calls `take` for every block of a file, and returns the offsets of corrupt data.
pub(super) fn for_each_block(bytes: &[u8], mut take: impl FnMut(HistoryBlock)) -> Vec<usize> {
    let (mut at, mut damaged) = (0, Vec::new());
    while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
        if let Some((block, length)) = decode_frame(rest) {
            take(block);
            at += length;
            continue;
        }
        damaged.push(at);
        let marks = rest.windows(MAGIC.len()).enumerate().skip(1).filter(|(_, bytes)| *bytes == MAGIC);
        let next = marks.map(|(from, _)| from).find(|from| rest.get(*from..).and_then(decode_frame).is_some());
        at += next.unwrap_or(rest.len());
    }
    damaged
}

/// Decodes the block at the start of `bytes`, and returns it with its length.
fn decode_frame(bytes: &[u8]) -> Option<(HistoryBlock, usize)> {
    let (length, rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let mut whole = Vec::new();
    // The checksum is verified at the end of the stream.
    GzDecoder::new(rest.get(..length)?).take(MAX_BLOCK_BYTES).read_to_end(&mut whole).ok()?;
    Some((HistoryBlock::decode(&whole)?, bytes.len() - rest.len() + length))
}

fn to_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        out.push(0x80 | (number & 0x7f).to_le_bytes()[0]);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// Zigzag encoding: small deltas of either sign become small numbers.
fn zigzag_encode(difference: i64) -> u64 {
    ((difference << 1) ^ (difference >> 63)).cast_unsigned()
}

fn zigzag_decode(number: u64) -> i64 {
    ((number >> 1) ^ (number & 1).wrapping_neg()).cast_signed()
}

/// The remaining input.
struct BlockReader<'a>(&'a [u8]);

impl BlockReader<'_> {
    fn varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64_u32).step_by(7) {
            let (byte, rest) = self.0.split_first()?;
            self.0 = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn count(&mut self, max: usize) -> Option<usize> {
        usize::try_from(self.varint()?).ok().filter(|count| *count <= max)
    }

    fn text(&mut self) -> Option<String> {
        let length = usize::try_from(self.varint()?).ok()?;
        let (text, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        String::from_utf8(text.to_vec()).ok()
    }

    fn column(&mut self, steps: usize) -> Option<Vec<u16>> {
        let mut last = 0_i64;
        let mut next = || {
            last = last.checked_add(zigzag_decode(self.varint()?))?;
            u16::try_from(last).ok()
        };
        (0..steps).map(|_| next()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> SeriesOwner {
        SeriesOwner { namespace: "shop".into(), name: name.into() }
    }

    fn block(start: u64) -> HistoryBlock {
        let mut block = HistoryBlock { start, step: 60, ..HistoryBlock::default() };
        block.put(
            0,
            SeriesOwner::default(),
            &[Some(1_500_000_000), Some(3 << 30), None, Some(0), None, None, Some(9 << 30), None, None],
        );
        block.put(2, pod("web"), &[Some(5), None, Some(u64::MAX), None, None, None, None, None, None]);
        block
    }

    fn starts(bytes: &[u8]) -> (Vec<u64>, Vec<usize>) {
        let mut starts = Vec::new();
        let damaged = for_each_block(bytes, |block| starts.push(block.start));
        (starts, damaged)
    }

    #[test]
    fn block_round_trips() {
        let (before, mut back) = (block(1_800_000_000), Vec::new());
        assert!(for_each_block(&before.framed().unwrap(), |block| back.push(block)).is_empty());
        assert_eq!((back.len(), back[0].steps, back[0].end()), (1, 3, 1_800_000_180));
        let web = &back[0].owners[&pod("web")];
        assert_eq!((&web[0], &web[1]), (&vec![0, 0, pack(Some(5))], &Vec::new()));
        // Columns are padded to the same length.
        assert_eq!(back[0].owners[&SeriesOwner::default()][0], [pack(Some(1_500_000_000)), 0, 0]);
    }

    #[test]
    fn corrupt_or_torn_block_is_skipped_and_reported() {
        let [one, mut two, three] = [1, 2, 3].map(|start| block(start).framed().unwrap());
        let half = &three[..three.len() / 2];
        assert_eq!(starts(&[&one[..], half].concat()), (vec![1], vec![one.len()]));
        assert_eq!(starts(&[half, &one[..], &three[..]].concat()), (vec![1, 3], vec![0]));
        let middle = two.len() / 2;
        two[middle] ^= 0xff;
        assert_eq!(starts(&[&one[..], &two[..], &three[..]].concat()), (vec![1, 3], vec![one.len()]));
        assert_eq!(starts(b"rkh1\xff\xff\xff\xffnothing"), (vec![], vec![0]));
    }

    #[test]
    fn block_size_is_bounded_under_pod_churn() {
        let mut block = block(0);
        for index in 0..5000 {
            block.put(0, pod(&format!("job-{index}")), &[Some(1); METRIC_COUNT]);
        }
        assert_eq!(block.owners.len(), MAX_OWNERS);
        assert!(block.owners.contains_key(&SeriesOwner::default()), "the machine comes first");
    }

    #[test]
    fn block_of_fifty_pods_takes_a_few_kilobytes() {
        let mut block = HistoryBlock { start: 1_800_000_000, step: 60, ..HistoryBlock::default() };
        for index in 0..15 {
            for pod_index in 0..50_u64 {
                let wave = (to_u64(index) * 7 + pod_index * 13) % 11;
                let row = [
                    Some(2_000_000 + wave * 90_000),
                    Some(60 << 20),
                    Some(900 + wave * 40),
                    Some(0),
                    None,
                    None,
                    None,
                    None,
                    None,
                ];
                block.put(index, pod(&format!("app-{pod_index}")), &row);
            }
        }
        // A week of 96 blocks per day must fit in the disk limit.
        assert!(block.framed().unwrap().len() < 4 << 10);
    }
}
