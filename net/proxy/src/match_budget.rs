//! Limits the CPU cost of route matching. Users choose the patterns and which parts of a request they apply to, so a
//! request that would block a thread for long is rejected instead.

/// In input bytes times compiled pattern bytes.
const MAX_COST: usize = 1 << 30;
/// The weight of a plain scan or comparison.
pub(crate) const SCAN_WEIGHT: usize = 4;

/// The request exceeds the match budget.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooLong;

/// The remaining budget.
pub(crate) struct MatchBudget(usize);

impl Default for MatchBudget {
    fn default() -> Self {
        Self(MAX_COST)
    }
}

impl MatchBudget {
    /// A smaller budget for the rewrites of the matched route, since other requests wait meanwhile.
    pub(crate) fn for_rewrite() -> Self {
        Self(MAX_COST / 8)
    }

    /// Call before matching `length` bytes against a pattern of `weight`, or with [`SCAN_WEIGHT`].
    pub(crate) fn charge(&mut self, length: usize, weight: usize) -> Result<(), TooLong> {
        let cost = length.saturating_add(1).saturating_mul(weight);
        self.0 = self.0.checked_sub(cost).ok_or(TooLong)?;
        Ok(())
    }
}
