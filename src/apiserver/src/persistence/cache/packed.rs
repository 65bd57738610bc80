//! Immutable lists and maps of short strings, in two allocations each. A `BTreeMap` with two labels takes 700 bytes, and
//! every cached version of an object has one.

use std::cmp::Ordering;

use serde::{Serialize, Serializer};

/// A list of strings.
#[derive(Debug, Default)]
pub(crate) struct PackedStrings {
    text: Box<str>,
    /// The offset in `text` at which each string ends.
    ends: Box<[u32]>,
}

impl PackedStrings {
    /// The strings come from a stored object, so their total length fits 32 bits.
    pub(super) fn new(strings: &[impl AsRef<str>]) -> PackedStrings {
        let length = strings.iter().map(|string| string.as_ref().len()).sum();
        let mut text = String::with_capacity(length);
        let mut ends = Vec::with_capacity(strings.len());
        for string in strings {
            text.push_str(string.as_ref());
            ends.push(u32::try_from(text.len()).unwrap_or(u32::MAX));
        }
        PackedStrings { text: text.into(), ends: ends.into() }
    }

    pub(crate) fn get(&self, index: usize) -> Option<&str> {
        let end = *self.ends.get(index)?;
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        self.text.get(start as usize..end as usize)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.text.len() + size_of_val(&*self.ends)
    }
}

/// An object's labels: keys and values in turn, sorted by key.
#[derive(Debug, Default)]
pub(crate) struct PackedLabels(PackedStrings);

impl PackedLabels {
    /// The keys must be distinct.
    pub(super) fn new<'l>(labels: impl Iterator<Item = (&'l str, &'l str)>) -> PackedLabels {
        let mut pairs: Vec<[&str; 2]> = labels.map(|(key, value)| [key, value]).collect();
        pairs.sort_unstable();
        PackedLabels(PackedStrings::new(pairs.as_flattened()))
    }

    pub(super) fn len(&self) -> usize {
        self.0.ends.len() / 2
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.ends.is_empty()
    }

    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        let mut candidates = 0..self.len();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let (found, value) = self.pair(middle)?;
            match found.cmp(key) {
                Ordering::Less => candidates.start = middle + 1,
                Ordering::Greater => candidates.end = middle,
                Ordering::Equal => return Some(value),
            }
        }
        None
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        (0..self.len()).filter_map(|index| self.pair(index))
    }

    fn pair(&self, index: usize) -> Option<(&str, &str)> {
        self.0.get(2 * index).zip(self.0.get(2 * index + 1))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }
}

impl Serialize for PackedLabels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_positions_of_empty_strings() {
        let strings = PackedStrings::new(&["", "é", "", "last"]);

        let found = [0, 1, 2, 3, 4].map(|index| strings.get(index));

        assert_eq!(found, [Some(""), Some("é"), Some(""), Some("last"), None]);
    }

    #[test]
    fn finds_each_key_and_no_value_as_a_key() {
        let pairs = [("tier", "web"), ("app", "zone"), ("a", ""), ("z", "b"), ("app.kubernetes.io/name", "x")];

        let labels = PackedLabels::new(pairs.into_iter());

        for (key, value) in pairs {
            assert_eq!(labels.get(key), Some(value));
        }
        for absent in ["", "ap", "b", "web", "zone"] {
            assert_eq!(labels.get(absent), None);
        }
        assert_eq!(PackedLabels::default().get("a"), None);
    }
}
