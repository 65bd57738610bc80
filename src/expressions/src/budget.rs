//! What evaluations may use: cost as upstream counts it, and, since that leaves out some copying and comparing,
//! work and memory. Whatever the expression and its input, an evaluation ends within about a second and 64 MiB.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::Error;
use crate::library::pattern::Pattern;

/// Elements visited and runs of 64 bytes read that no cost accounts for.
const WORK: u64 = 5_000_000;
/// Bytes of strings and lists made, those thrown away included.
const MEMORY: u64 = 64 << 20;
/// Different patterns that aren't literals, kept compiled.
const PATTERNS: usize = 32;
/// Levels of nesting under way: those of an expression, and of variables that are expressions themselves.
const DEPTH: u32 = 150;

/// Shared by the evaluations that upstream limits together, such as all rules of one custom resource.
#[derive(Debug)]
pub struct Budget {
    /// Of all evaluations.
    total: u64,
    /// Of the one under way.
    limit: u64,
    depth: u32,
    spent: u64,
    work: u64,
    memory: u64,
    patterns: HashMap<String, Arc<Pattern>>,
}

impl Budget {
    pub fn new(limit: u64) -> Self {
        Self { total: limit, limit, depth: 0, spent: 0, work: 0, memory: 0, patterns: HashMap::new() }
    }

    /// The cost so far.
    pub fn spent(&self) -> u64 {
        self.spent
    }

    pub(crate) fn spend(&mut self, cost: u64) -> Result<(), Error> {
        self.spent = self.spent.saturating_add(cost);
        if self.spent > self.limit { Err(Error::exhausted()) } else { Ok(()) }
    }

    /// Gives back what was charged for a function that wasn't the one meant.
    pub(crate) fn refund(&mut self, cost: u64) {
        self.spent = self.spent.saturating_sub(cost);
    }

    /// Begins an evaluation with a limit of its own; returns what to give back to [`Budget::end`].
    pub(crate) fn begin(&mut self, most: u64) -> u64 {
        let outer = self.limit;
        self.limit = self.total.min(self.spent.saturating_add(most));
        outer
    }

    /// Ends an evaluation that began with `spent`. It had its own limit, so that its cost is none of the outer one's.
    pub(crate) fn end(&mut self, outer: u64, spent: u64) {
        self.limit = self.total.min(outer.saturating_add(self.spent.saturating_sub(spent)));
    }

    pub(crate) fn descend(&mut self) -> Result<(), Error> {
        if self.depth == DEPTH {
            return Err(Error::new("variables refer to each other too deeply"));
        }
        self.depth += 1;
        Ok(())
    }

    pub(crate) fn ascend(&mut self) {
        self.depth -= 1;
    }

    pub(crate) fn work(&mut self, units: u64) -> Result<(), Error> {
        self.work = self.work.saturating_add(units);
        if self.work > WORK { Err(Error::exhausted()) } else { Ok(()) }
    }

    /// To be called before the memory is taken.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        self.memory = self.memory.saturating_add(bytes as u64);
        if self.memory > MEMORY { Err(Error::exhausted()) } else { Ok(()) }
    }

    pub(crate) fn pattern(&mut self, source: &str) -> Result<Arc<Pattern>, Error> {
        if let Some(known) = self.patterns.get(source) {
            return Ok(known.clone());
        }
        // Compiling takes up to some milliseconds.
        self.work(20_000 + 100 * source.len() as u64)?;
        let pattern = Arc::new(Pattern::new(source)?);
        if self.patterns.len() >= PATTERNS {
            self.patterns.clear();
        }
        self.patterns.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }
}
