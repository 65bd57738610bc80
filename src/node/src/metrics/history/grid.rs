//! Figures in longer steps than they were taken in: for files that have become old, and for whoever looks at a day at a time. Pure.

use std::collections::BTreeMap;
use std::ops::Range;

use super::block::{Block, Columns, MOST_OWNERS, Owner};
use super::figures::{Figure, KINDS, pack, unpack};

/// What one figure was in one step.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cell {
    sum: u64,
    count: u64,
}

impl Cell {
    fn add(&mut self, figure: u64, is_level: bool) {
        if is_level {
            *self = Cell { sum: self.sum.max(figure), count: 1 };
        } else {
            *self = Cell { sum: self.sum.saturating_add(figure), count: self.count + 1 };
        }
    }

    pub(super) fn figure(&self) -> Option<u64> {
        self.sum.checked_div(self.count)
    }
}

#[derive(Debug)]
pub(super) struct Grid {
    /// Seconds since 1970.
    pub(super) from: u64,
    /// Seconds.
    pub(super) step: u64,
    steps: usize,
    pub(super) owners: BTreeMap<Owner, [Vec<Cell>; KINDS]>,
    /// There were more owners than it takes.
    pub(super) is_full: bool,
}

impl Grid {
    pub(super) fn new(from: u64, step: u64, steps: usize) -> Grid {
        Grid { from, step, steps, owners: BTreeMap::new(), is_full: false }
    }

    fn until(&self) -> u64 {
        self.from + self.step * u64::try_from(self.steps).unwrap_or_default()
    }

    /// Whether all of the block has a place here.
    pub(super) fn covers(&self, block: &Block) -> bool {
        self.from <= block.start && block.end() <= self.until()
    }

    /// Puts in what falls into the grid's time of those who are `wanted`.
    pub(super) fn add(&mut self, block: &Block, wanted: impl Fn(&Owner) -> bool) {
        if block.end() <= self.from || self.until() <= block.start {
            return;
        }
        for (owner, columns) in block.owners.iter().filter(|(owner, _)| wanted(owner)) {
            if self.owners.len() >= MOST_OWNERS && !self.owners.contains_key(owner) {
                self.is_full = true;
                continue;
            }
            let mut all = self.owners.remove(owner).unwrap_or_default();
            for ((figure, column), cells) in Figure::ALL.into_iter().zip(columns).zip(&mut all) {
                self.fill(cells, figure, column, block);
            }
            self.owners.insert(owner.clone(), all);
        }
    }

    fn fill(&self, cells: &mut Vec<Cell>, figure: Figure, column: &[u16], block: &Block) {
        let times = (0..).map(|index| block.start + index * block.step);
        for (start, value) in times.zip(column).filter_map(|(start, code)| Some((start, unpack(*code)?))) {
            let places = self.places(start, block.step);
            if !places.is_empty() {
                cells.resize(self.steps, Cell::default());
            }
            for cell in cells.get_mut(places).into_iter().flatten() {
                cell.add(value, figure.is_level());
            }
        }
    }

    /// The steps that a shorter or longer one belongs to. A shorter one has one place, so that neighbours do not blur.
    fn places(&self, start: u64, length: u64) -> Range<usize> {
        let middle = start + length / 2;
        let (first, last) = if length <= self.step { (middle, middle) } else { (start, start + length - 1) };
        if last < self.from || self.until() <= first {
            return 0..0;
        }
        let place = |time: u64| usize::try_from(time.saturating_sub(self.from) / self.step).unwrap_or(self.steps);
        place(first)..self.steps.min(place(last) + 1)
    }

    pub(super) fn into_block(self) -> Block {
        let column = |cells: Vec<Cell>| cells.iter().map(|cell| pack(cell.figure())).collect();
        let columns = |all: [Vec<Cell>; KINDS]| -> Columns { all.map(column) };
        let owners = self.owners.into_iter().map(|(owner, all)| (owner, columns(all))).collect();
        Block { start: self.from, step: self.step, steps: self.steps, owners }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(start: u64, cpu: &[u64]) -> Block {
        let mut block = Block { start, step: 60, ..Block::default() };
        for (index, cpu) in cpu.iter().enumerate() {
            let row = [Some(*cpu), Some(*cpu), None, None, None, None, None];
            block.put(index, Owner::default(), &row);
        }
        block
    }

    fn figures(grid: &Grid, kind: usize) -> Vec<Option<u64>> {
        grid.owners[&Owner::default()][kind].iter().map(Cell::figure).collect()
    }

    #[test]
    fn longer_steps_have_the_mean_of_rates_and_the_highest_level() {
        let mut grid = Grid::new(600, 120, 3);
        grid.add(&minutes(600, &[10, 20, 30, 50]), |_| true);
        assert_eq!(figures(&grid, 0), [Some(15), Some(40), None]);
        assert_eq!(figures(&grid, 1), [Some(20), Some(50), None]);
    }

    #[test]
    fn old_long_steps_leave_no_gaps_among_short_ones() {
        let mut old = Grid::new(0, 600, 2);
        old.add(&minutes(0, &[7; 20]), |_| true);
        let mut grid = Grid::new(300, 300, 4);
        grid.add(&old.into_block(), |_| true);
        assert_eq!(figures(&grid, 0), [Some(7), Some(7), Some(7), None]);
    }

    #[test]
    fn what_is_not_of_that_time_or_not_wanted_is_left_out() {
        let mut grid = Grid::new(600, 60, 2);
        grid.add(&minutes(0, &[1; 10]), |_| true);
        grid.add(&minutes(720, &[1; 10]), |_| true);
        grid.add(&minutes(600, &[1]), |owner| !owner.is_machine());
        assert!(grid.owners.is_empty());
        assert!(grid.covers(&minutes(600, &[1, 1])) && !grid.covers(&minutes(600, &[1, 1, 1])));
    }
}
