//! The progress of a pull or an import, as users see it.

use super::Progress;
use super::download::BlobRef;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct TransferStatus {
    pub bytes: u64,
    /// Zero if it is unknown.
    pub total_bytes: u64,
    pub elapsed: Duration,
}

impl TransferStatus {
    pub fn percent(&self) -> Option<u64> {
        self.bytes.saturating_mul(100).checked_div(self.total_bytes).map(|percent| percent.min(100))
    }
}

impl fmt::Display for TransferStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let milliseconds = u64::try_from(self.elapsed.as_millis()).unwrap_or(u64::MAX);
        let rate = self.bytes.saturating_mul(1000).checked_div(milliseconds).unwrap_or_default();

        f.write_str(&decimal_size(self.bytes))?;
        if let Some(percent) = self.percent() {
            write!(f, " of {} ({percent}%)", decimal_size(self.total_bytes))?;
        }
        if self.percent() == Some(100) {
            return f.write_str(", unpacking");
        }

        write!(f, ", {}/s", decimal_size(rate))?;
        match self.total_bytes.checked_sub(self.bytes).and_then(|left| left.checked_div(rate)) {
            Some(seconds @ 3600..) => write!(f, ", about {}h{}m left", seconds / 3600, seconds / 60 % 60),
            Some(seconds @ 60..) => write!(f, ", about {}m{}s left", seconds / 60, seconds % 60),
            Some(seconds) => write!(f, ", about {seconds}s left"),
            None => Ok(()),
        }
    }
}

#[doc(hidden)]
pub fn decimal_size(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes} B"),
        1_000..1_000_000 => format!("{}.{} kB", bytes / 1_000, bytes % 1_000 / 100),
        1_000_000..1_000_000_000 => format!("{}.{} MB", bytes / 1_000_000, bytes % 1_000_000 / 100_000),
        _ => format!("{}.{} GB", bytes / 1_000_000_000, bytes % 1_000_000_000 / 100_000_000),
    }
}

/// Adds up the steps of one pull. Layers that the node already has do not count.
#[derive(Debug)]
pub(super) struct PullMeter {
    /// The marks of the requester. The size of a private image is not for others.
    pub marks: Vec<String>,
    started: Instant,
    /// The downloaded and the total bytes, by digest.
    layers: HashMap<String, (u64, u64)>,
}

impl PullMeter {
    pub(super) fn new(marks: &[String], layers: impl Iterator<Item = BlobRef>) -> Self {
        let layers = layers.map(|layer| (layer.digest.to_string(), (0, layer.size))).collect();
        Self { marks: marks.to_vec(), started: Instant::now(), layers }
    }

    pub(super) fn record(&mut self, step: &Progress) {
        match step {
            Progress::Downloading { digest, done, total } => _ = self.layers.insert(digest.clone(), (*done, *total)),
            Progress::LayerPresent { digest } => _ = self.layers.remove(digest),
            Progress::Resolved { .. } | Progress::Unpacked { .. } => {}
        }
    }

    pub(super) fn status(&self) -> TransferStatus {
        TransferStatus {
            bytes: self.layers.values().map(|(done, _)| *done).fold(0, u64::saturating_add),
            total_bytes: self.layers.values().map(|(_, total)| *total).fold(0, u64::saturating_add),
            elapsed: self.started.elapsed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::images::digest::Digest;

    #[test]
    fn shows_only_what_is_known() {
        let text =
            |bytes, total_bytes| TransferStatus { bytes, total_bytes, elapsed: Duration::from_secs(48) }.to_string();

        assert_eq!(text(1_200_000_000, 4_000_000_000), "1.2 GB of 4.0 GB (30%), 25.0 MB/s, about 1m52s left");
        assert_eq!(text(48_000, 0), "48.0 kB, 1.0 kB/s");
        assert_eq!(text(0, 500), "0 B of 500 B (0%), 0 B/s");
        assert_eq!(text(500, 500), "500 B of 500 B (100%), unpacking");
    }

    #[test]
    fn the_total_has_waiting_layers_but_no_stored_ones() {
        let layers = [b"a", b"b", b"c"].map(|content| BlobRef { digest: Digest::of(content), size: 100 });
        let mut meter = PullMeter::new(&[], layers.into_iter());
        meter.record(&Progress::LayerPresent { digest: layers[0].digest.to_string() });
        meter.record(&Progress::Downloading { digest: layers[1].digest.to_string(), done: 50, total: 100 });

        assert_eq!(meter.status().percent(), Some(25));
    }
}
