//! An open-addressing hash table of slot positions, with linear probing.
//!
//! A cell holds 32 bits of hash and a position. A lookup usually reads one cache line plus the matching key, and
//! resizing does not read keys.
//!
//! Invariants: the number of cells is zero or a power of two, and the load factor is at most 3/4. There is no empty
//! cell between an entry and its home cell.

const EMPTY: u64 = u64::MAX;
const MIN_CELLS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Positions {
    cells: Vec<u64>,
    used: usize,
}

impl Positions {
    /// Finds the position with this hash for which `is_it` returns true.
    pub(super) fn find(&self, hash: u32, is_it: impl FnMut(u32) -> bool) -> Option<u32> {
        self.cell(hash, is_it).map(|cell| position(self.cells[cell]))
    }

    /// Inserts a new position, which must not be `u32::MAX`.
    pub(super) fn insert(&mut self, hash: u32, at: u32) {
        if (self.used + 1) * 4 > self.cells.len() * 3 {
            self.resize((self.cells.len() * 2).max(MIN_CELLS));
        }
        self.used += 1;
        self.put(u64::from(hash) << 32 | u64::from(at));
    }

    pub(super) fn remove(&mut self, hash: u32, at: u32) {
        let Some(mut hole) = self.cell(hash, |other| other == at) else { return };
        self.used -= 1;
        let mut next = self.after(hole);
        while self.cells[next] != EMPTY {
            // Shift the entry back, unless that would move it before its home cell.
            let from = self.first(hash_of(self.cells[next]));
            if self.steps(from, next) >= self.steps(hole, next) {
                self.cells[hole] = self.cells[next];
                hole = next;
            }
            next = self.after(next);
        }
        self.cells[hole] = EMPTY;
        if self.cells.len() > MIN_CELLS && self.used * 8 < self.cells.len() {
            self.resize(self.cells.len() / 2);
        }
    }

    #[cfg(test)]
    pub(super) fn room(&self) -> usize {
        self.cells.capacity()
    }

    fn cell(&self, hash: u32, mut is_it: impl FnMut(u32) -> bool) -> Option<usize> {
        if self.cells.is_empty() {
            return None;
        }
        let mut cell = self.first(hash);
        while self.cells[cell] != EMPTY {
            if hash_of(self.cells[cell]) == hash && is_it(position(self.cells[cell])) {
                return Some(cell);
            }
            cell = self.after(cell);
        }
        None
    }

    fn put(&mut self, content: u64) {
        let mut cell = self.first(hash_of(content));
        while self.cells[cell] != EMPTY {
            cell = self.after(cell);
        }
        self.cells[cell] = content;
    }

    /// Resizes the table. `cells` must be a power of two.
    fn resize(&mut self, cells: usize) {
        let cells = vec![EMPTY; cells];
        let old = std::mem::replace(&mut self.cells, cells);
        old.into_iter().filter(|content| *content != EMPTY).for_each(|content| self.put(content));
    }

    fn first(&self, hash: u32) -> usize {
        hash as usize & (self.cells.len() - 1)
    }

    fn after(&self, cell: usize) -> usize {
        (cell + 1) & (self.cells.len() - 1)
    }

    fn steps(&self, from: usize, to: usize) -> usize {
        to.wrapping_sub(from) & (self.cells.len() - 1)
    }
}

fn hash_of(content: u64) -> u32 {
    (content >> 32) as u32
}

#[expect(clippy::cast_possible_truncation, reason = "the lower half is the position")]
fn position(content: u64) -> u32 {
    content as u32
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Uses few distinct hashes, near both ends of the table, to cause many collisions.
        #[test]
        fn matches_model_under_inserts_and_removals(steps in prop::collection::vec((any::<bool>(), 0..40_u32), 0..400)) {
            let hash = |at: u32| (at % 7).wrapping_sub(3);
            let (mut positions, mut model) = (Positions::default(), HashSet::new());
            for (add, at) in steps {
                if !add {
                    positions.remove(hash(at), at);
                    model.remove(&at);
                } else if model.insert(at) {
                    positions.insert(hash(at), at);
                }
                for at in 0..40 {
                    let found = positions.find(hash(at), |other| other == at);
                    prop_assert_eq!(found, model.contains(&at).then_some(at));
                }
                prop_assert_eq!(positions.used, model.len());
                prop_assert_eq!(positions.cells.iter().filter(|cell| **cell != EMPTY).count(), model.len());
            }
        }
    }
}
