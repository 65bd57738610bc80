//! A set of Job completion indexes, stored as ranges like the status text (`1,3-5,7`). Memory use depends on the length
//! of the text, not on the number of indexes.

use std::fmt::Write;

/// Inclusive ranges: sorted, non-adjacent and non-negative.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexSet(Vec<(i32, i32)>);

impl IndexSet {
    /// Ignores malformed parts and indexes at or above `completions`.
    pub(super) fn parse(text: &str, completions: i32) -> Self {
        let range = |part: &str| {
            // A sign would be taken for the hyphen of a range: `first` is not negative.
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = i32::try_from(first.parse::<i64>().ok()?).ok()?;
            let last = i32::try_from(last.parse::<i64>().ok()?.min(i64::from(completions) - 1)).ok()?;
            (first <= last).then_some((first, last))
        };
        Self::normalized(text.split(',').filter_map(range).collect())
    }

    /// Sorts the ranges and merges those that overlap or are adjacent.
    fn normalized(mut ranges: Vec<(i32, i32)>) -> Self {
        ranges.sort_unstable();
        let mut all: Vec<(i32, i32)> = Vec::new();
        for (first, last) in ranges {
            match all.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
                _ => all.push((first, last)),
            }
        }
        Self(all)
    }

    /// The set with these indexes, too.
    #[must_use]
    pub(super) fn with(mut self, more: impl IntoIterator<Item = i32>) -> Self {
        self.0.extend(more.into_iter().map(|index| (index, index)));
        Self::normalized(self.0)
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        Self::normalized([self.0.as_slice(), other.0.as_slice()].concat())
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let (mut ours, mut theirs) = (self.0.iter().peekable(), other.0.iter().peekable());
        let mut both = Vec::new();
        while let (Some(a), Some(b)) = (ours.peek(), theirs.peek()) {
            let (first, last) = (a.0.max(b.0), a.1.min(b.1));
            if first <= last {
                both.push((first, last));
            }
            if a.1 < b.1 {
                ours.next()
            } else {
                theirs.next()
            };
        }
        Self(both)
    }

    pub(super) fn contains(&self, index: i32) -> bool {
        let at = self.0.partition_point(|(_, last)| *last < index);
        self.0.get(at).is_some_and(|(first, _)| *first <= index)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> i32 {
        let all: i64 = self.0.iter().map(|(first, last)| i64::from(*last) - i64::from(*first) + 1).sum();
        i32::try_from(all).unwrap_or(i32::MAX)
    }

    /// Lazily yields the indexes below `completions` that are not in the set, in order.
    pub(super) fn missing(&self, completions: i32) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.0.iter().map(|(_, last)| last.saturating_add(1)));
        let ends = self.0.iter().map(|(first, _)| *first).chain([completions]);
        starts.zip(ends).flat_map(move |(start, end)| start..end.min(completions))
    }

    pub(super) fn text(&self) -> String {
        let mut out = String::new();
        for (first, last) in &self.0 {
            if !out.is_empty() {
                out.push(',');
            }
            // Two in a row are listed, more are a range.
            let written = match last - first {
                0 => write!(out, "{first}"),
                1 => write!(out, "{first},{last}"),
                _ => write!(out, "{first}-{last}"),
            };
            written.unwrap_or_default();
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips() {
        for text in ["", "0", "0,1", "1,3-5,7", "0-9"] {
            assert_eq!(IndexSet::parse(text, 100).text(), text);
        }
        assert_eq!(IndexSet::parse("1-5", 3).text(), "1,2");
        assert_eq!(IndexSet::parse("junk,-3,4-2,2--1", 9).text(), "");
        assert_eq!(IndexSet::parse("7,0-2,2-4,5", 9).text(), "0-5,7");
    }

    #[test]
    fn a_range_costs_one_entry_whatever_its_length() {
        let most = IndexSet::parse("0-2147483646", i32::MAX);
        assert_eq!((most.0.len(), most.len()), (1, i32::MAX));
        assert!(most.contains(2_147_483_646) && most.missing(i32::MAX).next().is_none());
        let gap = IndexSet::parse("0-9,2000000000-99999999999", i32::MAX).with([11]);
        assert_eq!(gap.missing(i32::MAX).take(3).collect::<Vec<_>>(), [10, 12, 13]);
        assert_eq!(gap.text(), "0-9,11,2000000000-2147483646");
        assert_eq!(gap.intersection(&IndexSet::parse("5-10,12,2147483646", i32::MAX)).text(), "5-9,2147483646");
        assert_eq!(gap.union(&IndexSet::parse("10", 99)).text(), "0-11,2000000000-2147483646");
    }

    #[test]
    fn missing_indexes_stop_at_completions() {
        let some = IndexSet::parse("1,2,5", 9);
        assert_eq!(some.missing(7).collect::<Vec<_>>(), [0, 3, 4, 6]);
        assert_eq!(some.missing(2).collect::<Vec<_>>(), [0]);
        assert!(some.contains(5) && !some.contains(4) && !some.contains(6));
    }
}
