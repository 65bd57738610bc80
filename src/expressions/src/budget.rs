//! Resource limits for evaluation: runtime cost as upstream counts it, plus work and memory, because upstream's cost
//! omits some copying and comparing. Any evaluation ends within about one second and 64 MiB.

use std::collections::HashMap;
use std::sync::Arc;

use crate::error::Error;
use crate::library::pattern::Pattern;

/// Limit on work that the cost model misses, in elements visited and 64-byte blocks read.
const MAX_WORK: u64 = 5_000_000;
/// Limit on bytes allocated for strings and lists, including temporary values.
const MAX_MEMORY_BYTES: u64 = 64 << 20;
/// Capacity of the cache of compiled non-literal regular expressions.
const MAX_CACHED_PATTERNS: usize = 32;
/// Nesting limit, which includes variables that are themselves expressions.
const MAX_DEPTH: u32 = 150;

/// Shared by the evaluations that upstream limits together, such as all rules of one custom resource.
#[derive(Debug)]
pub struct Budget {
    /// Cost limit for all evaluations together.
    total: u64,
    /// Cost limit for the current evaluation.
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

    /// Refunds the cost charged for an overload that did not match.
    pub(crate) fn refund(&mut self, cost: u64) {
        self.spent = self.spent.saturating_sub(cost);
    }

    /// Starts an evaluation with its own cost limit. Returns the outer limit, to be passed to [`Budget::end`].
    pub(crate) fn begin(&mut self, max_cost: u64) -> u64 {
        let outer = self.limit;
        self.limit = self.total.min(self.spent.saturating_add(max_cost));
        outer
    }

    /// Ends an evaluation that started when `spent` had been used. Its cost does not count against the outer
    /// evaluation's limit.
    pub(crate) fn end(&mut self, outer: u64, spent: u64) {
        self.limit = self.total.min(outer.saturating_add(self.spent.saturating_sub(spent)));
    }

    pub(crate) fn descend(&mut self) -> Result<(), Error> {
        if self.depth == MAX_DEPTH {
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
        if self.work > MAX_WORK { Err(Error::exhausted()) } else { Ok(()) }
    }

    /// Charges for memory. Call this before allocating.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Error> {
        self.memory = self.memory.saturating_add(bytes as u64);
        if self.memory > MAX_MEMORY_BYTES { Err(Error::exhausted()) } else { Ok(()) }
    }

    pub(crate) fn pattern(&mut self, source: &str) -> Result<Arc<Pattern>, Error> {
        if let Some(known) = self.patterns.get(source) {
            return Ok(known.clone());
        }
        // Compilation can take a few milliseconds.
        self.work(20_000 + 100 * source.len() as u64)?;
        let pattern = Arc::new(Pattern::new(source)?);
        if self.patterns.len() >= MAX_CACHED_PATTERNS {
            self.patterns.clear();
        }
        self.patterns.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }
}
