//! Which figures are kept, and the short form that they are kept in: seven significant bits and an exponent. So a figure that
//! hardly changes takes one byte, and none is off by more than a hundredth. Pure.

pub(super) const KINDS: usize = 7;

/// In the order of the files: new ones come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Figure {
    Cpu,
    Memory,
    Network,
    Disk,
    Gpu,
    GpuMemory,
    Storage,
}

/// What is known of the machine or a pod at one step.
pub(super) type Row = [Option<u64>; KINDS];

impl Figure {
    pub(super) const ALL: [Figure; KINDS] =
        [Self::Cpu, Self::Memory, Self::Network, Self::Disk, Self::Gpu, Self::GpuMemory, Self::Storage];

    /// As the API calls it, with its unit.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpuNanoCores",
            Self::Memory => "memoryBytes",
            Self::Network => "networkBytesPerSecond",
            Self::Disk => "diskBytesPerSecond",
            Self::Gpu => "gpuPercent",
            Self::GpuMemory => "gpuMemoryBytes",
            Self::Storage => "storageBytes",
        }
    }

    /// Over a longer time the highest of these counts; of the others, which are rates, the mean.
    pub(super) fn is_level(self) -> bool {
        matches!(self, Self::Memory | Self::GpuMemory | Self::Storage)
    }
}

/// 0 stands for what is not known.
pub(super) fn pack(figure: Option<u64>) -> u16 {
    let Some(figure) = figure else { return 0 };
    let exponent = (u64::BITS - figure.leading_zeros()).saturating_sub(7);
    let half = (1_u64 << exponent) >> 1;
    let digits = figure.saturating_add(half) >> exponent;
    u16::try_from(u64::from(exponent) * 64 + digits + 1).unwrap_or(u16::MAX)
}

pub(super) fn unpack(code: u16) -> Option<u64> {
    let code = u64::from(code.checked_sub(1)?);
    let exponent = (code / 64).saturating_sub(1);
    // More is no figure that was packed.
    (exponent <= 57).then(|| (code - exponent * 64) << exponent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_come_back_to_within_a_hundredth() {
        assert_eq!((unpack(pack(None)), unpack(pack(Some(0))), unpack(pack(Some(127)))), (None, Some(0), Some(127)));
        for figure in [128, 255, 256, 1000, 123_456_789, 8_589_934_592, 1 << 62] {
            let back = unpack(pack(Some(figure))).unwrap();
            assert!(back.abs_diff(figure) <= figure / 100, "{figure} became {back}");
        }
        assert!(unpack(pack(Some(u64::MAX))).is_some());
        assert_eq!(unpack(u16::MAX), None);
    }

    #[test]
    fn a_larger_figure_never_has_a_smaller_code() {
        let codes: Vec<u16> = (0..5000).map(|figure| pack(Some(figure))).collect();
        assert!(codes.is_sorted());
    }
}
