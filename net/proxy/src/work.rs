//! What finding a request's route may cost. Whoever makes routes says how much of a request is looked at, and by which patterns: a
//! request that would keep a thread for long is refused instead. Pure.

/// Bytes, times those of the patterns that they are held against.
const MOST: usize = 1 << 30;
/// Bytes that are only read or compared count as with a pattern of so many.
pub(crate) const READING: usize = 4;

/// The request is too long for the routes of its host.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooLong;

/// What may still be done.
pub(crate) struct Work(usize);

impl Default for Work {
    fn default() -> Self {
        Self(MOST)
    }
}

impl Work {
    /// For what the request's own route does with it: less, as others wait meanwhile.
    pub(crate) fn of_route() -> Self {
        Self(MOST / 8)
    }

    /// To be asked before `length` bytes are held against a pattern of `weight`, or [`READING`].
    pub(crate) fn take(&mut self, length: usize, weight: usize) -> Result<(), TooLong> {
        let cost = length.saturating_add(1).saturating_mul(weight);
        self.0 = self.0.checked_sub(cost).ok_or(TooLong)?;
        Ok(())
    }
}
