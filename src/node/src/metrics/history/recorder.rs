//! The quarter of an hour that is not on disk yet, and which time it is. Pure: the clocks are parameters.
//!
//! Steps are counted by a clock that only goes forward, and dated by the machine's own when the block is closed. So a board that
//! begins in 1970 and hears of the time a minute later has its first minutes where they belong. One that never hears of it goes on
//! from where its history ends.

use super::block::{Block, Owner};
use super::figures::Row;

/// Seconds from one look to the next.
pub(super) const STEP: u64 = 60;
/// Of a block: one write in a quarter of an hour.
const STEPS: usize = 15;
/// No machine with rk has lived before 2025.
const SENSIBLE: u64 = 1_735_689_600;

/// What the clocks say, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Moment {
    /// Since 1970.
    pub(super) wall: u64,
    /// By a clock that nobody corrects.
    pub(super) up: u64,
}

#[derive(Debug, Default)]
pub(super) struct Recorder {
    block: Block,
    /// When its first step began, by the clock that only goes forward.
    begun: u64,
    last: Option<Moment>,
    /// When the block before it ended.
    end: u64,
}

impl Recorder {
    /// `end`: when what is on disk ended, or later; `now`: when the first step begins.
    pub(super) fn new(end: u64, now: Moment) -> Recorder {
        Recorder { begun: now.up, end, ..Recorder::default() }
    }

    /// Seconds since 1970, or the best that is known of them.
    pub(super) fn date(&self, now: Moment) -> u64 {
        if now.wall >= SENSIBLE { now.wall } else { self.end + now.up.saturating_sub(self.begun) }
    }

    /// Takes what was looked at now. Gives back a block that is whole.
    pub(super) fn add(&mut self, now: Moment, rows: Vec<(Owner, Row)>) -> Option<Block> {
        let passed = now.up.saturating_sub(self.begun);
        let mut index = usize::try_from((passed + STEP / 2) / STEP).unwrap_or(usize::MAX).saturating_sub(1);
        // What was dated by a clock that made sense stays so; else the new time is that of the steps before it, too.
        let is_corrected = self.last.is_some_and(|last| {
            let expected = last.wall.saturating_add(now.up.saturating_sub(last.up));
            last.wall >= SENSIBLE && now.wall.abs_diff(expected) > STEP / 2
        });
        let before = if is_corrected || index >= STEPS { self.close() } else { None };
        if self.block.steps == 0 {
            self.begun = now.up.saturating_sub(STEP);
            index = 0;
        }
        self.block.step = STEP;
        for (owner, row) in rows {
            self.block.put(index, owner, &row);
        }
        self.last = Some(now);
        if before.is_none() && self.block.steps >= STEPS { self.close() } else { before }
    }

    /// What there is so far.
    pub(super) fn current(&self) -> Option<Block> {
        let last = self.last.filter(|_| self.block.steps > 0)?;
        let length = self.block.end() - self.block.start;
        Some(Block { start: self.date(last).saturating_sub(length), ..self.block.clone() })
    }

    /// The same, and a new block begins.
    pub(super) fn close(&mut self) -> Option<Block> {
        let block = self.current()?;
        self.end = block.end();
        self.begun = self.last.map_or(self.begun, |last| last.up);
        self.block = Block::default();
        Some(block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::history::figures::KINDS;

    const NOW: u64 = 1_800_000_000;

    /// The starts and lengths of blocks made by looks at these moments, the unfinished one last.
    fn blocks(end: u64, begin: (u64, u64), looks: impl IntoIterator<Item = (u64, u64)>) -> Vec<(u64, usize)> {
        let moment = |(wall, up)| Moment { wall, up };
        let mut recorder = Recorder::new(end, moment(begin));
        let row = || vec![(Owner::default(), [Some(1); KINDS])];
        let mut blocks: Vec<_> = looks.into_iter().filter_map(|look| recorder.add(moment(look), row())).collect();
        blocks.extend(recorder.close());
        blocks.iter().map(|block| (block.start, block.steps)).collect()
    }

    #[test]
    fn a_quarter_of_an_hour_is_a_block() {
        let looks = (1..=20).map(|minute| (NOW + minute * 60, 60 * minute));
        assert_eq!(blocks(0, (NOW, 0), looks), [(NOW, 15), (NOW + 900, 5)]);
    }

    #[test]
    fn a_machine_that_slept_begins_anew_when_it_wakes() {
        let looks = [(NOW + 60, 60), (NOW + 7200, 120), (NOW + 7260, 180)];
        assert_eq!(blocks(0, (NOW, 0), looks), [(NOW, 1), (NOW + 7140, 2)]);
    }

    #[test]
    fn a_look_that_came_late_leaves_a_gap() {
        assert_eq!(blocks(0, (NOW, 0), [(NOW + 60, 60), (NOW + 240, 240)]), [(NOW, 4)]);
        assert_eq!(blocks(0, (NOW, 0), [(NOW + 60, 60), (NOW + 6000, 6000)]), [(NOW, 1), (NOW + 5940, 1)]);
    }

    #[test]
    fn minutes_before_the_clock_was_set_are_dated_by_it() {
        let looks = [(70, 70), (130, 130), (NOW, 190)];
        assert_eq!(blocks(0, (10, 10), looks), [(NOW - 180, 3)]);
    }

    #[test]
    fn without_a_clock_time_goes_on_where_it_ended() {
        let looks = (1..=16).map(|minute| (minute * 60, minute * 60));
        assert_eq!(blocks(NOW, (0, 0), looks), [(NOW, 15), (NOW + 900, 1)]);
    }
}
