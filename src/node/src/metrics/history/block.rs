//! A quarter of an hour, or some hours in longer steps, as it lies on disk: columns of differences, compressed. Each block begins
//! with a mark and carries a checksum, so one that was half written or has gone bad is passed over, and those behind it are found.
//!
//! ```text
//! mark, length, gzip( start, step, steps, owners, for each owner: namespace, name, which figures, their columns )
//! ```
//!
//! All numbers inside are written seven bits to a byte. Pure but for the compression.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::figures::{KINDS, Row, pack};

const MARK: [u8; 4] = *b"rkh1";
/// The machine and its pods: further ones of the same block are left out, whatever comes and goes.
pub(super) const MOST_OWNERS: usize = 512;
const MOST_STEPS: usize = 64;
/// Of a block without its compression.
const LARGEST: u64 = 2 << 20;
/// Days after 1970 that no clock shows, and that sums do not overflow with.
const LATEST: u64 = 1 << 40;

/// Whose figures they are; the machine's own have no name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Owner {
    pub(super) fn is_machine(&self) -> bool {
        self.name.is_empty()
    }
}

/// For each figure what it was, step by step; empty where it was never known.
pub(super) type Columns = [Vec<u16>; KINDS];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Block {
    /// When its first step began, in seconds since 1970.
    pub(super) start: u64,
    /// Seconds.
    pub(super) step: u64,
    pub(super) steps: usize,
    pub(super) owners: BTreeMap<Owner, Columns>,
}

impl Block {
    pub(super) fn end(&self) -> u64 {
        self.start + self.step * number(self.steps)
    }

    pub(super) fn put(&mut self, index: usize, owner: Owner, row: &Row) {
        self.steps = self.steps.max(index + 1);
        if self.owners.len() >= MOST_OWNERS && !self.owners.contains_key(&owner) {
            return;
        }
        let columns = self.owners.entry(owner).or_default();
        for (column, figure) in columns.iter_mut().zip(row).filter(|(_, figure)| figure.is_some()) {
            column.resize(index, 0);
            column.push(pack(*figure));
        }
    }

    /// As it is written to a file.
    pub(super) fn framed(&self) -> io::Result<Vec<u8>> {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
        gzip.write_all(&self.encode())?;
        let packed = gzip.finish()?;
        let length = u32::try_from(packed.len()).map_err(io::Error::other)?;
        Ok([&MARK[..], &length.to_le_bytes()[..], &packed[..]].concat())
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for head in [self.start, self.step, number(self.steps), number(self.owners.len())] {
            put_number(&mut out, head);
        }
        for (owner, columns) in &self.owners {
            for text in [&owner.namespace, &owner.name] {
                put_number(&mut out, number(text.len()));
                out.extend_from_slice(text.as_bytes());
            }
            let known = columns.iter().enumerate().filter(|(_, column)| !column.is_empty());
            put_number(&mut out, known.map(|(index, _)| 1_u64 << index).sum());
            for column in columns.iter().filter(|column| !column.is_empty()) {
                let mut last = 0;
                for index in 0..self.steps {
                    let code = column.get(index).copied().map_or(0, i64::from);
                    put_number(&mut out, folded(code - last));
                    last = code;
                }
            }
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Block> {
        let mut input = Input(bytes);
        let (start, step) = (input.number()?, input.number()?);
        let (steps, owners) = (input.count(MOST_STEPS)?, input.count(MOST_OWNERS)?);
        if start > LATEST || !(1..LATEST).contains(&step) {
            return None;
        }
        let mut block = Block { start, step, steps, owners: BTreeMap::new() };
        for _ in 0..owners {
            let owner = Owner { namespace: input.text()?, name: input.text()? };
            let (known, mut columns) = (input.number()?, Columns::default());
            // A newer rk may have kept figures that this one does not know.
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

/// Gives `take` every block of a file, and says where there is something else.
pub(super) fn each(bytes: &[u8], mut take: impl FnMut(Block)) -> Vec<usize> {
    let (mut at, mut damaged) = (0, Vec::new());
    while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
        if let Some((block, length)) = first(rest) {
            take(block);
            at += length;
            continue;
        }
        damaged.push(at);
        let marks = rest.windows(MARK.len()).enumerate().skip(1).filter(|(_, bytes)| *bytes == MARK);
        let next = marks.map(|(from, _)| from).find(|from| rest.get(*from..).and_then(first).is_some());
        at += next.unwrap_or(rest.len());
    }
    damaged
}

/// The block that begins here, and how many bytes it takes.
fn first(bytes: &[u8]) -> Option<(Block, usize)> {
    let (length, rest) = bytes.strip_prefix(&MARK)?.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let mut whole = Vec::new();
    // The checksum is compared at the end.
    GzDecoder::new(rest.get(..length)?).take(LARGEST).read_to_end(&mut whole).ok()?;
    Some((Block::decode(&whole)?, bytes.len() - rest.len() + length))
}

fn number(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number > 0x7f {
        out.push(0x80 | (number & 0x7f).to_le_bytes()[0]);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// Small differences become small numbers, whatever their sign.
fn folded(difference: i64) -> u64 {
    ((difference << 1) ^ (difference >> 63)).cast_unsigned()
}

fn unfolded(number: u64) -> i64 {
    ((number >> 1) ^ (number & 1).wrapping_neg()).cast_signed()
}

/// What is still to be read.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn number(&mut self) -> Option<u64> {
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

    fn count(&mut self, most: usize) -> Option<usize> {
        usize::try_from(self.number()?).ok().filter(|count| *count <= most)
    }

    fn text(&mut self) -> Option<String> {
        let length = usize::try_from(self.number()?).ok()?;
        let (text, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        String::from_utf8(text.to_vec()).ok()
    }

    fn column(&mut self, steps: usize) -> Option<Vec<u16>> {
        let mut last = 0_i64;
        let mut next = || {
            last = last.checked_add(unfolded(self.number()?))?;
            u16::try_from(last).ok()
        };
        (0..steps).map(|_| next()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str) -> Owner {
        Owner { namespace: "shop".into(), name: name.into() }
    }

    fn block(start: u64) -> Block {
        let mut block = Block { start, step: 60, ..Block::default() };
        block.put(0, Owner::default(), &[Some(1_500_000_000), Some(3 << 30), None, Some(0), None, None, Some(9 << 30)]);
        block.put(2, pod("web"), &[Some(5), None, Some(u64::MAX), None, None, None, None]);
        block
    }

    fn starts(bytes: &[u8]) -> (Vec<u64>, Vec<usize>) {
        let mut starts = Vec::new();
        let damaged = each(bytes, |block| starts.push(block.start));
        (starts, damaged)
    }

    #[test]
    fn a_block_comes_back_as_it_was() {
        let (before, mut back) = (block(1_800_000_000), Vec::new());
        assert!(each(&before.framed().unwrap(), |block| back.push(block)).is_empty());
        assert_eq!((back.len(), back[0].steps, back[0].end()), (1, 3, 1_800_000_180));
        let web = &back[0].owners[&pod("web")];
        assert_eq!((&web[0], &web[1]), (&vec![0, 0, pack(Some(5))], &Vec::new()));
        // Columns are filled up to the same length.
        assert_eq!(back[0].owners[&Owner::default()][0], [pack(Some(1_500_000_000)), 0, 0]);
    }

    #[test]
    fn what_is_damaged_or_half_written_is_passed_over_and_named() {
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
    fn pods_that_come_and_go_do_not_make_a_block_grow_without_end() {
        let mut block = block(0);
        for index in 0..5000 {
            block.put(0, pod(&format!("job-{index}")), &[Some(1); KINDS]);
        }
        assert_eq!(block.owners.len(), MOST_OWNERS);
        assert!(block.owners.contains_key(&Owner::default()), "the machine comes first");
    }

    #[test]
    fn a_quarter_of_an_hour_of_fifty_pods_takes_a_few_kilobytes() {
        let mut block = Block { start: 1_800_000_000, step: 60, ..Block::default() };
        for index in 0..15 {
            for pod_index in 0..50_u64 {
                let wave = (number(index) * 7 + pod_index * 13) % 11;
                let row =
                    [Some(2_000_000 + wave * 90_000), Some(60 << 20), Some(900 + wave * 40), Some(0), None, None, None];
                block.put(index, pod(&format!("app-{pod_index}")), &row);
            }
        }
        // 96 of them a day must leave room for a week.
        assert!(block.framed().unwrap().len() < 4 << 10);
    }
}
