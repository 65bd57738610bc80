//! Stores a value as its differences from a similar one, its *base*. Consecutive versions of an object are nearly equal.
//!
//! Deltas exist only in memory. Encoding takes linear time, because it runs on the write path.

use std::ops::RangeInclusive;

/// A shorter value is not worth the work. The upper limit lets all offsets fit 16 bits, and bounds the time of a read.
const LENGTHS: RangeInclusive<usize> = 256..=u16::MAX as usize;
/// The shortest run of equal bytes that is copied from the base.
const WINDOW: usize = 16;
const TABLE_BITS: u32 = 10;
const TABLE_SLOTS: usize = 1 << TABLE_BITS;
/// An odd constant with well-mixed bits: 2^64 divided by the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
const HEADER_BYTES: usize = 6;

/// A value that can be rebuilt from its base.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delta {
    value_len: usize,
    /// Each piece has a header of three 16-bit numbers: the length of its own bytes, which follow the header, and the
    /// offset and length of the bytes that are then copied from the base.
    pieces: Box<[u8]>,
}

impl Delta {
    /// Returns `None` unless the delta has at most about half the size of the value.
    pub(super) fn encode(value: &[u8], base: &[u8]) -> Option<Self> {
        if !LENGTHS.contains(&value.len()) || !LENGTHS.contains(&base.len()) {
            return None;
        }

        let table = index_windows(base)?;
        let mut pieces = Vec::new();
        // The ends of the last copied run, in the value and in the base.
        let mut value_end = 0;
        let mut base_end = 0;
        let mut at = 0;
        while let Some(wanted) = window(value, at) {
            let unmatched = at - value_end;
            if pieces.len() + unmatched > value.len() / 2 {
                return None;
            }

            // The first candidate is right if an edit replaced bytes with equally many.
            let candidates = [base_end + unmatched, usize::from(table[slot(wanted)])];
            let Some(found) = candidates.into_iter().find(|offset| window(base, *offset) == Some(wanted)) else {
                at += 1;
                continue;
            };

            let before = common_suffix(&value[value_end..at], &base[..found]);
            let after = common_prefix(&value[at..], &base[found..]);
            push_piece(&mut pieces, &value[value_end..at - before], found - before, before + after)?;
            at += after;
            value_end = at;
            base_end = found + after;
        }
        push_piece(&mut pieces, &value[value_end..], 0, 0)?;

        // An allocator may shrink a buffer in place without freeing the rest, so copy it.
        Some(Self { value_len: value.len(), pieces: pieces.as_slice().into() })
    }

    /// Rebuilds the value. `base` must be the one that [`Delta::encode`] got.
    pub(super) fn decode(&self, base: &[u8]) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.value_len);
        let mut rest = &*self.pieces;
        while let Some((header, tail)) = rest.split_first_chunk::<HEADER_BYTES>() {
            let number = |at: usize| usize::from(u16::from_le_bytes([header[at], header[at + 1]]));
            let (own, next) = tail.split_at(number(0));
            value.extend_from_slice(own);
            value.extend_from_slice(&base[number(2)..][..number(4)]);
            rest = next;
        }
        value
    }

    /// The length of the rebuilt value.
    pub(super) fn value_len(&self) -> usize {
        self.value_len
    }

    /// The bytes that the delta occupies.
    pub(super) fn size(&self) -> usize {
        self.pieces.len()
    }
}

/// A hash table with the offsets of evenly spaced windows. A lookup must compare the bytes.
fn index_windows(base: &[u8]) -> Option<[u16; TABLE_SLOTS]> {
    let mut table = [0; TABLE_SLOTS];
    let spacing = WINDOW.max(2 * base.len() / TABLE_SLOTS);
    for offset in (0..=base.len() - WINDOW).step_by(spacing) {
        table[slot(window(base, offset)?)] = u16::try_from(offset).ok()?;
    }
    Some(table)
}

fn window(bytes: &[u8], at: usize) -> Option<&[u8; WINDOW]> {
    bytes.get(at..)?.first_chunk()
}

fn slot(window: &[u8; WINDOW]) -> usize {
    let (words, _) = window.as_chunks();
    let mix = |hash: u64, word: &[u8; 8]| (hash.rotate_left(23) ^ u64::from_le_bytes(*word)).wrapping_mul(MULTIPLIER);
    let hash = words.iter().fold(0, mix);
    usize::try_from(hash >> (u64::BITS - TABLE_BITS)).unwrap_or_default()
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let windows = one.as_chunks::<WINDOW>().0.iter().zip(other.as_chunks::<WINDOW>().0);
    let whole = WINDOW * windows.take_while(|(one, other)| one == other).count();
    whole + one[whole..].iter().zip(&other[whole..]).take_while(|(one, other)| one == other).count()
}

fn common_suffix(one: &[u8], other: &[u8]) -> usize {
    one.iter().rev().zip(other.iter().rev()).take_while(|(one, other)| one == other).count()
}

fn push_piece(pieces: &mut Vec<u8>, own: &[u8], offset: usize, length: usize) -> Option<()> {
    for number in [own.len(), offset, length] {
        pieces.extend(u16::try_from(number).ok()?.to_le_bytes());
    }
    pieces.extend_from_slice(own);
    Some(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::rngs::StdRng;
    use rand::{RngCore, SeedableRng};

    use super::*;

    fn noise(seed: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
        bytes
    }

    #[test]
    fn a_list_with_a_removed_item_takes_few_bytes() {
        let item =
            |n: u32| format!(r#"{{"addresses":["10.42.0.{n}"],"conditions":{{"ready":true}},"name":"web-{n}"}},"#);
        let base: String = (0..100).map(item).collect();
        let value: String = (0..100).filter(|n| *n != 40).map(item).collect();

        let delta = Delta::encode(value.as_bytes(), base.as_bytes()).unwrap();

        assert!(delta.size() < value.len() / 20, "{} of {}", delta.size(), value.len());
        assert_eq!(delta.decode(base.as_bytes()), value.as_bytes());
    }

    #[test]
    fn unrelated_short_and_long_values_have_no_delta() {
        assert_eq!(Delta::encode(&noise(1, 1000), &noise(2, 1000)), None);
        for (length, has_delta) in [(0, false), (255, false), (256, true), (65_535, true), (65_536, false)] {
            let value = noise(1, length);
            let decoded = Delta::encode(&value, &value).map(|delta| delta.decode(&value));
            assert_eq!(decoded, has_delta.then_some(value), "{length}");
        }
    }

    proptest! {
        /// With a small alphabet, many windows repeat.
        #[test]
        fn decodes_to_the_value_after_any_edits(
            seed: u64,
            length in 1000..5000_usize,
            mask in prop::sample::select(vec![0_u8, 1, 255]),
            edits in prop::collection::vec((any::<prop::sample::Index>(), 0..40_usize, 0..40_usize), 0..4),
        ) {
            let base: Vec<u8> = noise(seed, length).into_iter().map(|byte| byte & mask).collect();
            let mut value = base.clone();
            for (at, removed, added) in edits {
                let at = at.index(value.len() + 1);
                let end = value.len().min(at + removed);
                value.splice(at..end, noise(!seed, added));
            }

            let delta = Delta::encode(&value, &base).unwrap();

            prop_assert_eq!(delta.value_len(), value.len());
            prop_assert_eq!(delta.decode(&base), value);
        }
    }
}
