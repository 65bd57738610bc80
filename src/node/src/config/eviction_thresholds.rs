//! Hard eviction thresholds. Each is a quantity or a percentage, which the released [`Eviction`] cannot express.

use std::collections::BTreeMap;
use std::fmt;

use crate::config::Eviction;

/// A resource that the node monitors. If several are low, the first one is reclaimed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PressureSignal {
    Memory,
    NodeFs,
    ImageFs,
    NodeFsInodes,
    ImageFsInodes,
    Pids,
}

impl PressureSignal {
    pub const ALL: [Self; 6] =
        [Self::Memory, Self::NodeFs, Self::ImageFs, Self::NodeFsInodes, Self::ImageFsInodes, Self::Pids];

    /// The kubelet's name of the signal.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::NodeFs => "nodefs.available",
            Self::ImageFs => "imagefs.available",
            Self::NodeFsInodes => "nodefs.inodesFree",
            Self::ImageFsInodes => "imagefs.inodesFree",
            Self::Pids => "pid.available",
        }
    }

    /// The kubelet's name of the resource in events and messages.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::NodeFs | Self::ImageFs => "ephemeral-storage",
            Self::NodeFsInodes | Self::ImageFsInodes => "inodes",
            Self::Pids => "pids",
        }
    }

    pub(crate) fn is_disk(self) -> bool {
        !matches!(self, Self::Memory | Self::Pids)
    }
}

/// How much of a resource must stay available.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum EvictionThreshold {
    Quantity(u64),
    Percent(f64),
}

impl EvictionThreshold {
    pub const DISABLED: Self = Self::Percent(0.0);

    #[expect(clippy::cast_possible_truncation, reason = "a fraction of a byte or an inode does not matter")]
    fn amount(self, capacity: u64) -> u64 {
        match self {
            Self::Quantity(amount) => amount,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

impl fmt::Display for EvictionThreshold {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Quantity(amount) => write!(formatter, "{amount}"),
            Self::Percent(percent) => write!(formatter, "{percent}%"),
        }
    }
}

/// The thresholds by signal.
#[derive(Clone, Debug, Default)]
pub struct EvictionThresholds(pub BTreeMap<PressureSignal, EvictionThreshold>);

impl EvictionThresholds {
    /// Takes the missing thresholds from `eviction`. Then updates the two fields of `eviction` that the memory limit and
    /// the volumes read. `memory` and `disk` are the node's capacities in bytes.
    pub(crate) fn resolve(mut self, eviction: &mut Eviction, memory: u64, disk: u64) -> Self {
        let percent = |value: u8| EvictionThreshold::Percent(value.into());
        for (signal, default) in [
            (PressureSignal::Memory, EvictionThreshold::Quantity(eviction.memory_available)),
            (PressureSignal::NodeFs, percent(eviction.nodefs_available_percent)),
            (PressureSignal::ImageFs, percent(eviction.imagefs_available_percent)),
            (PressureSignal::NodeFsInodes, percent(eviction.inodes_free_percent)),
            (PressureSignal::Pids, percent(5)),
        ] {
            self.0.entry(signal).or_insert(default);
        }

        eviction.memory_available = self.amount(PressureSignal::Memory, memory);

        // Round up, so that copying a volume never causes an eviction.
        let min_free = self.amount(PressureSignal::NodeFs, disk);
        let rounded = (0..100).find(|whole| percent(*whole).amount(disk) >= min_free);
        eviction.nodefs_available_percent = rounded.unwrap_or(100);
        self
    }

    /// The amount that must stay available. It is 0 without a capacity: btrfs, for example, reports no inodes.
    pub(crate) fn amount(&self, signal: PressureSignal, capacity: u64) -> u64 {
        self.0.get(&signal).filter(|_| capacity > 0).map_or(0, |threshold| threshold.amount(capacity))
    }

    /// The thresholds as in a KubeletConfiguration.
    pub(crate) fn by_name(&self) -> BTreeMap<&'static str, String> {
        self.0.iter().map(|(signal, threshold)| (signal.name(), threshold.to_string())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_resolved_against_the_capacity() {
        let mut eviction = Eviction::default();
        EvictionThresholds::default().resolve(&mut eviction, 1 << 30, 999_999);
        assert_eq!(eviction.memory_available, 100 << 20);
        assert_eq!(eviction.nodefs_available_percent, 5);

        let configured = [
            (PressureSignal::Memory, EvictionThreshold::Percent(0.5)),
            (PressureSignal::NodeFs, EvictionThreshold::Quantity(11)),
        ];
        let thresholds = EvictionThresholds(configured.into()).resolve(&mut eviction, 4000, 1000);
        assert_eq!(eviction.memory_available, 20);
        assert_eq!(eviction.nodefs_available_percent, 2);
        assert_eq!(PressureSignal::ALL.map(|signal| thresholds.amount(signal, 1000)), [5, 11, 50, 50, 0, 50]);
        assert_eq!(thresholds.by_name()["imagefs.available"], "5%");
    }
}
