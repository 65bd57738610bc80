//! The versions of one key. A superseded value is usually held as a [`Delta`] against the value that follows it.
//!
//! Invariants: versions ascend by `mod_revision`. The newest value, and each value before a deletion, is whole.

use std::ops::Range;

use bytes::Bytes;

use super::delta::Delta;
use crate::types::{Event, EventKind, KeyValue, LeaseId, Revision};

/// One in this many consecutive values stays whole, which limits the deltas that a read must apply.
const WHOLE_INTERVAL: u64 = 16;

/// A value in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    Whole(Bytes),
    /// Its base is the value of the key's next version.
    Delta(Delta),
}

/// One version of a key, without the key itself. A version without a value is a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) mod_revision: Revision,
    pub(crate) create_revision: Revision,
    pub(crate) version: u64,
    pub(crate) lease: LeaseId,
    pub(crate) value: Option<Stored>,
}

impl Version {
    /// The value, unless it is deleted or a delta. [`Versions::value`] reads any version.
    pub(super) fn whole_value(&self) -> Option<&Bytes> {
        match &self.value {
            Some(Stored::Whole(value)) => Some(value),
            Some(Stored::Delta(_)) | None => None,
        }
    }

    /// The length of the value as a client reads it.
    pub(super) fn value_len(&self) -> usize {
        match &self.value {
            Some(Stored::Delta(delta)) => delta.value_len(),
            _ => self.value_memory(),
        }
    }

    /// The bytes that the value occupies in memory.
    pub(super) fn value_memory(&self) -> usize {
        match &self.value {
            Some(Stored::Whole(value)) => value.len(),
            Some(Stored::Delta(delta)) => delta.size(),
            None => 0,
        }
    }

    pub(super) fn kv(&self, key: &Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key: key.clone(),
            value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }

    /// Replaces the value with a delta against that of the next version, if that saves memory.
    fn pack(&mut self, next: &Version) {
        if !self.version.is_multiple_of(WHOLE_INTERVAL)
            && let Some((value, base)) = self.whole_value().zip(next.whole_value())
            && let Some(delta) = Delta::encode(value, base)
        {
            self.value = Some(Stored::Delta(delta));
        }
    }
}

/// The versions of one key, oldest first. Most keys have one, which needs no allocation; more grow by exact steps.
#[derive(Clone, Debug)]
pub(crate) enum Versions {
    One(Version),
    Many(Vec<Version>),
}

impl Default for Versions {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl PartialEq for Versions {
    fn eq(&self, other: &Self) -> bool {
        self.all() == other.all()
    }
}

impl Eq for Versions {}

impl Versions {
    pub(crate) fn all(&self) -> &[Version] {
        match self {
            Self::One(version) => std::slice::from_ref(version),
            Self::Many(versions) => versions,
        }
    }

    /// The versions before the newest.
    pub(super) fn superseded(&self) -> &[Version] {
        self.all().split_last().map_or(&[], |(_, older)| older)
    }

    /// The value of the version at this position, or `None` for a tombstone.
    pub(crate) fn value(&self, position: usize) -> Option<Bytes> {
        let later = &self.all()[position..];
        let distance = later.iter().position(|version| !matches!(version.value, Some(Stored::Delta(_))))?;

        let mut value = later[distance].whole_value()?.clone();
        for version in later[..distance].iter().rev() {
            if let Some(Stored::Delta(delta)) = &version.value {
                value = delta.decode(&value).into();
            }
        }
        Some(value)
    }

    /// The version at this position with its key, or `None` for a tombstone.
    pub(super) fn kv(&self, key: &Bytes, position: usize) -> Option<KeyValue> {
        Some(self.all()[position].kv(key, self.value(position)?))
    }

    /// The change that made the version at this position.
    pub(super) fn event(&self, key: &Bytes, position: usize, prev: Option<KeyValue>) -> Event {
        if let Some(kv) = self.kv(key, position) {
            return Event { kind: EventKind::Put, kv, prev };
        }

        let mod_revision = self.all()[position].mod_revision;
        let kv =
            KeyValue { key: key.clone(), value: Bytes::new(), create_revision: 0, mod_revision, version: 0, lease: 0 };
        Event { kind: EventKind::Delete, kv, prev }
    }

    /// The positions of the versions up to `upto` that are readable after compaction at `compacted`. These versions do
    /// not depend on what has been freed.
    pub(crate) fn readable(&self, compacted: Revision, upto: Revision) -> Range<usize> {
        let all = self.all();
        let upto = all.partition_point(|version| version.mod_revision <= upto);
        let after = all.partition_point(|version| version.mod_revision <= compacted);
        let kept = after.checked_sub(1).filter(|newest| all[*newest].value.is_some());
        kept.unwrap_or(after).min(upto)..upto
    }

    /// Adds the newest version, whose value must be whole.
    pub(crate) fn push(&mut self, version: Version) {
        match self {
            Self::Many(versions) => {
                let Some(previous) = versions.last_mut() else {
                    *self = Self::One(version);
                    return;
                };
                previous.pack(&version);
                if versions.len() == versions.capacity() {
                    versions.reserve_exact((versions.len() / 2).max(1));
                }
                versions.push(version);
            }
            Self::One(_) => {
                if let Self::One(mut first) = std::mem::take(self) {
                    first.pack(&version);
                    *self = Self::Many(vec![first, version]);
                }
            }
        }
    }

    /// Drops the oldest versions.
    pub(super) fn forget(&mut self, oldest: usize) {
        match self {
            Self::One(_) if oldest > 0 => *self = Self::default(),
            Self::One(_) => {}
            Self::Many(versions) => {
                versions.drain(..oldest);
                if versions.len() > 1 {
                    versions.shrink_to_fit();
                } else {
                    *self = versions.pop().map_or_else(Self::default, Self::One);
                }
            }
        }
    }

    /// The newest version, unless the key is deleted.
    pub(crate) fn live(&self) -> Option<&Version> {
        self.all().last().filter(|version| version.value.is_some())
    }

    /// The position of the version that was newest at `revision`, or is newest now. `None` if the key was deleted then.
    pub(super) fn position_at(&self, revision: Option<Revision>) -> Option<usize> {
        let all = self.all();
        let after = match revision {
            Some(revision) => all.partition_point(|version| version.mod_revision <= revision),
            None => all.len(),
        };
        after.checked_sub(1).filter(|position| all[*position].value.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(number: u64) -> Option<Bytes> {
        let text: String = (0..200).map(|line| format!("line {line}\n")).collect();
        (number != 40).then(|| format!("{text}{number}{text}").into())
    }

    fn versions(count: u64) -> Versions {
        let mut versions = Versions::default();
        for number in 1..=count {
            let value = value(number).map(Stored::Whole);
            versions.push(Version { mod_revision: number, create_revision: 1, version: number, lease: 0, value });
        }
        versions
    }

    #[test]
    fn keeps_only_few_similar_values_whole() {
        let versions = versions(50);

        let whole = versions.all().iter().filter(|version| version.whole_value().is_some());
        let whole: Vec<u64> = whole.map(|version| version.version).collect();

        assert_eq!(whole, [16, 32, 39, 48, 50]);
    }

    #[test]
    fn reads_every_value_after_older_ones_are_dropped() {
        let mut versions = versions(50);
        while !versions.all().is_empty() {
            for (position, version) in versions.all().iter().enumerate() {
                let wanted = value(version.version);
                assert_eq!(version.value_len(), wanted.as_ref().map_or(0, Bytes::len));
                assert_eq!(versions.value(position), wanted);
            }
            versions.forget(1);
        }
    }
}
