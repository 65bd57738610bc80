//! The metrics that the history records, and their compact encoding: seven significant bits and an exponent. A value
//! that hardly changes takes one byte, and the error is at most 1 %. Pure.

pub(super) const METRIC_COUNT: usize = 9;

/// The order is part of the file format: add new metrics at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UsageMetric {
    Cpu,
    Memory,
    Network,
    Disk,
    Gpu,
    GpuMemory,
    Storage,
    GpuAllocated,
    GpuIdle,
}

/// The values of the node or a pod at one step.
pub(super) type SampleRow = [Option<u64>; METRIC_COUNT];

impl UsageMetric {
    pub(super) const ALL: [UsageMetric; METRIC_COUNT] = [
        Self::Cpu,
        Self::Memory,
        Self::Network,
        Self::Disk,
        Self::Gpu,
        Self::GpuMemory,
        Self::Storage,
        Self::GpuAllocated,
        Self::GpuIdle,
    ];

    /// The metric's name in the API, including its unit.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpuNanoCores",
            Self::Memory => "memoryBytes",
            Self::Network => "networkBytesPerSecond",
            Self::Disk => "diskBytesPerSecond",
            Self::Gpu => "gpuPercent",
            Self::GpuMemory => "gpuMemoryBytes",
            Self::Storage => "storageBytes",
            Self::GpuAllocated => "gpuAllocatedSeconds",
            Self::GpuIdle => "gpuIdleSeconds",
        }
    }

    pub(super) fn aggregation(self) -> Aggregation {
        match self {
            Self::Cpu | Self::Network | Self::Disk | Self::Gpu => Aggregation::Mean,
            Self::Memory | Self::GpuMemory | Self::Storage => Aggregation::Maximum,
            Self::GpuAllocated | Self::GpuIdle => Aggregation::Sum,
        }
    }
}

/// How the values of several steps become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Aggregation {
    Mean,
    Maximum,
    Sum,
}

/// 0 encodes an unknown value.
pub(super) fn pack(value: Option<u64>) -> u16 {
    let Some(value) = value else { return 0 };
    let exponent = (u64::BITS - value.leading_zeros()).saturating_sub(7);
    let half = (1_u64 << exponent) >> 1;
    let digits = value.saturating_add(half) >> exponent;
    u16::try_from(u64::from(exponent) * 64 + digits + 1).unwrap_or(u16::MAX)
}

pub(super) fn unpack(code: u16) -> Option<u64> {
    let code = u64::from(code.checked_sub(1)?);
    let exponent = (code / 64).saturating_sub(1);
    // No encoded value has a larger exponent.
    (exponent <= 57).then(|| (code - exponent * 64) << exponent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_within_one_percent() {
        assert_eq!((unpack(pack(None)), unpack(pack(Some(0))), unpack(pack(Some(127)))), (None, Some(0), Some(127)));
        for value in [128, 255, 256, 1000, 123_456_789, 8_589_934_592, 1 << 62] {
            let back = unpack(pack(Some(value))).unwrap();
            assert!(back.abs_diff(value) <= value / 100, "{value} became {back}");
        }
        assert!(unpack(pack(Some(u64::MAX))).is_some());
        assert_eq!(unpack(u16::MAX), None);
    }

    #[test]
    fn encoding_is_monotonic() {
        let codes: Vec<u16> = (0..5000).map(|value| pack(Some(value))).collect();
        assert!(codes.is_sorted());
    }
}
