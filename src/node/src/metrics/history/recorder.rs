//! Buffers the current 15-minute block and assigns its timestamp. Pure; the clocks are parameters.
//!
//! Steps are counted on the monotonic clock and dated by the wall clock when the block is closed. A board that boots in
//! 1970 and syncs its time a minute later therefore dates its first minutes correctly. A host that never syncs
//! continues from the end of its history.

use super::block::{HistoryBlock, SeriesOwner};
use super::series::SampleRow;

/// The seconds between samples.
pub(super) const STEP_SECS: u64 = 60;
/// The steps per block: one write every 15 minutes.
const STEPS_PER_BLOCK: usize = 15;
/// The start of 2025. An earlier wall clock has not been set.
const MIN_PLAUSIBLE_TIME: u64 = 1_735_689_600;

/// The readings of both clocks, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockReading {
    /// The Unix time.
    pub(super) wall: u64,
    /// The monotonic clock.
    pub(super) monotonic: u64,
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    block: HistoryBlock,
    /// The start of the block's first step, on the monotonic clock.
    block_start: u64,
    last: Option<ClockReading>,
    /// The end of the previous block.
    end: u64,
}

impl Recorder {
    /// `end` is at or after the end of the data on disk. `now` is the start of the first step.
    pub(super) fn new(end: u64, now: ClockReading) -> Recorder {
        Recorder { block_start: now.monotonic, end, ..Recorder::default() }
    }

    /// The Unix time, or the best estimate of it.
    pub(super) fn date(&self, now: ClockReading) -> u64 {
        if now.wall >= MIN_PLAUSIBLE_TIME {
            now.wall
        } else {
            self.end + now.monotonic.saturating_sub(self.block_start)
        }
    }

    /// Adds a sample. Returns a block when one is complete.
    pub(super) fn add(&mut self, now: ClockReading, rows: Vec<(SeriesOwner, SampleRow)>) -> Option<HistoryBlock> {
        let elapsed = now.monotonic.saturating_sub(self.block_start);
        let mut index = usize::try_from((elapsed + STEP_SECS / 2) / STEP_SECS).unwrap_or(usize::MAX).saturating_sub(1);
        // Steps dated by a plausible clock keep their time. Otherwise the new time also applies to the earlier steps.
        let is_corrected = self.last.is_some_and(|last| {
            let expected = last.wall.saturating_add(now.monotonic.saturating_sub(last.monotonic));
            last.wall >= MIN_PLAUSIBLE_TIME && now.wall.abs_diff(expected) > STEP_SECS / 2
        });
        let before = if is_corrected || index >= STEPS_PER_BLOCK { self.close() } else { None };
        if self.block.steps == 0 {
            self.block_start = now.monotonic.saturating_sub(STEP_SECS);
            index = 0;
        }
        self.block.step = STEP_SECS;
        for (owner, row) in rows {
            self.block.put(index, owner, &row);
        }
        self.last = Some(now);
        if before.is_none() && self.block.steps >= STEPS_PER_BLOCK { self.close() } else { before }
    }

    /// The incomplete block.
    pub(super) fn current(&self) -> Option<HistoryBlock> {
        let last = self.last.filter(|_| self.block.steps > 0)?;
        let length = self.block.end() - self.block.start;
        Some(HistoryBlock { start: self.date(last).saturating_sub(length), ..self.block.clone() })
    }

    /// Returns the incomplete block and starts a new one.
    pub(super) fn close(&mut self) -> Option<HistoryBlock> {
        let block = self.current()?;
        self.end = block.end();
        self.block_start = self.last.map_or(self.block_start, |last| last.monotonic);
        self.block = HistoryBlock::default();
        Some(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::history::series::METRIC_COUNT;

    const NOW: u64 = 1_800_000_000;

    /// The starts and lengths of the blocks that samples at these times produce, the incomplete block last.
    fn blocks(end: u64, begin: (u64, u64), samples: impl IntoIterator<Item = (u64, u64)>) -> Vec<(u64, usize)> {
        let moment = |(wall, monotonic)| ClockReading { wall, monotonic };
        let mut recorder = Recorder::new(end, moment(begin));
        let row = || vec![(SeriesOwner::default(), [Some(1); METRIC_COUNT])];
        let mut blocks: Vec<_> = samples.into_iter().filter_map(|look| recorder.add(moment(look), row())).collect();
        blocks.extend(recorder.close());
        blocks.iter().map(|block| (block.start, block.steps)).collect()
    }

    #[test]
    fn fifteen_minutes_make_a_block() {
        let samples = (1..=20).map(|minute| (NOW + minute * 60, 60 * minute));
        assert_eq!(blocks(0, (NOW, 0), samples), [(NOW, 15), (NOW + 900, 5)]);
    }

    #[test]
    fn resume_from_suspend_starts_a_new_block() {
        let samples = [(NOW + 60, 60), (NOW + 7200, 120), (NOW + 7260, 180)];
        assert_eq!(blocks(0, (NOW, 0), samples), [(NOW, 1), (NOW + 7140, 2)]);
    }

    #[test]
    fn late_sample_leaves_a_gap() {
        assert_eq!(blocks(0, (NOW, 0), [(NOW + 60, 60), (NOW + 240, 240)]), [(NOW, 4)]);
        assert_eq!(blocks(0, (NOW, 0), [(NOW + 60, 60), (NOW + 6000, 6000)]), [(NOW, 1), (NOW + 5940, 1)]);
    }

    #[test]
    fn samples_before_clock_sync_are_dated_afterwards() {
        let samples = [(70, 70), (130, 130), (NOW, 190)];
        assert_eq!(blocks(0, (10, 10), samples), [(NOW - 180, 3)]);
    }

    #[test]
    fn unset_clock_continues_from_end_of_history() {
        let samples = (1..=16).map(|minute| (minute * 60, minute * 60));
        assert_eq!(blocks(NOW, (0, 0), samples), [(NOW, 15), (NOW + 900, 1)]);
    }
}
