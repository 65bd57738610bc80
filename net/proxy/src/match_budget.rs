//! Limits the CPU cost of matching a request. Users choose the patterns and which parts of a request they apply to.
//!
//! A cost is the length of an input times the weight of a pattern, and is charged before the search. A request may spend
//! [`INLINE_COST`] on the threads that serve all connections. A step that needs more is abandoned, and is repeated in
//! the [queue](crate::match_queue) of its namespace. There the request may spend [`MAX_COST`], or is rejected.
//!
//! Many requests just below that limit would delay others too. So a thread that spends more than a tenth of its time on
//! slow steps allows only [`CHEAP_COST`].

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// At worst, this takes about as long as a TLS handshake, which any client can cause.
const INLINE_COST: usize = 1 << 19;
/// At worst, this takes about [`ORDINARY_STEP`].
const CHEAP_COST: usize = 1 << 15;
/// Costs are worst cases. With ordinary patterns, a step takes less than this, and does not make its thread busy.
const ORDINARY_STEP: Duration = Duration::from_micros(10);
/// A thread gets one part in this many of its time for slow steps, and may use that of [`BURST`] in advance.
const SLOW_SHARE: u32 = 10;
const BURST: Duration = Duration::from_millis(20);
/// At worst, this takes about 0.1 seconds.
const MAX_COST: usize = 1 << 28;
/// The limit on all text that snippets produce.
const MAX_EXPANDED_BYTES: usize = 256 << 10;
/// The weight of a plain scan or comparison.
pub(crate) const SCAN_WEIGHT: usize = 4;

#[derive(Clone, Copy)]
enum Meter {
    Off,
    Remaining(usize),
    /// With the budget that was left.
    Exceeded(usize),
}

thread_local! {
    /// The budget of the request whose step runs on this thread. Every [`MatchBudget`] of the step draws on it.
    static METER: Cell<Meter> = const { Cell::new(Meter::Off) };
    /// The namespace of the route at which the step exceeded the budget.
    static NAMESPACE: RefCell<Option<String>> = const { RefCell::new(None) };
    /// The time until which this thread has used up its share for slow steps.
    static USED_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

fn is_thread_busy(now: Instant) -> bool {
    USED_UNTIL.get().is_some_and(|until| until > now + BURST)
}

fn record_step(began: Instant, duration: Duration, cost: usize) {
    // Time in which the thread was preempted must not count.
    let worst_case = ORDINARY_STEP * u32::try_from(cost / CHEAP_COST + 1).unwrap_or(u32::MAX);
    let slow = duration.min(worst_case).saturating_sub(ORDINARY_STEP);
    USED_UNTIL.set(Some(USED_UNTIL.get().map_or(began, |until| until.max(began)) + slow * SLOW_SHARE));
}

/// The request exceeds the match budget.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TooLong;

/// The remaining budget of one operation.
pub(crate) struct MatchBudget {
    cost: usize,
    expanded_bytes: usize,
}

impl Default for MatchBudget {
    fn default() -> Self {
        Self { cost: MAX_COST, expanded_bytes: MAX_EXPANDED_BYTES }
    }
}

impl MatchBudget {
    /// Call before matching `length` bytes against a pattern of `weight`, or with [`SCAN_WEIGHT`].
    pub(crate) fn charge(&mut self, length: usize, weight: usize) -> Result<(), TooLong> {
        let cost = length.saturating_add(1).saturating_mul(weight);
        match METER.get() {
            Meter::Off => {}
            Meter::Remaining(left) if cost <= left => METER.set(Meter::Remaining(left - cost)),
            Meter::Remaining(left) | Meter::Exceeded(left) => {
                METER.set(Meter::Exceeded(left));
                return Err(TooLong);
            }
        }
        self.cost = self.cost.checked_sub(cost).ok_or(TooLong)?;
        Ok(())
    }

    /// Counts text that a snippet has produced.
    pub(crate) fn charge_expansion(&mut self, length: usize) -> Result<(), TooLong> {
        self.expanded_bytes = self.expanded_bytes.checked_sub(length).ok_or(TooLong)?;
        Ok(())
    }
}

/// Records whose route has exceeded the budget, because a request has no namespace until it is routed.
pub(crate) fn attribute_to(namespace: &str) {
    if matches!(METER.get(), Meter::Exceeded(_)) {
        NAMESPACE.set(Some(namespace.to_owned()));
    }
}

/// A step was abandoned, and its result means nothing.
pub(crate) struct Exceeded {
    /// Set if the step was searching for a route.
    pub(crate) namespace: Option<String>,
}

/// The remaining budget of a request.
pub(crate) struct RequestBudget {
    inline: AtomicUsize,
    queued: AtomicUsize,
    has_turn: AtomicBool,
}

impl Default for RequestBudget {
    fn default() -> Self {
        Self { inline: INLINE_COST.into(), queued: MAX_COST.into(), has_turn: false.into() }
    }
}

impl RequestBudget {
    /// Runs a step that matches patterns. It must change nothing if a charge fails, because it may be repeated.
    pub(crate) fn run<T>(&self, step: impl FnOnce() -> T) -> Result<T, Exceeded> {
        let (has_turn, began) = (self.has_turn(), Instant::now());
        let budget = if has_turn { &self.queued } else { &self.inline };
        let withheld = if !has_turn && is_thread_busy(began) { INLINE_COST - CHEAP_COST } else { 0 };
        let allowed = budget.load(Ordering::Relaxed).saturating_sub(withheld);
        METER.set(Meter::Remaining(allowed));
        let result = step();
        let meter = METER.replace(Meter::Off);
        if let Meter::Remaining(left) | Meter::Exceeded(left) = meter {
            let cost = allowed - left;
            budget.fetch_sub(cost, Ordering::Relaxed);
            if !has_turn && cost >= CHEAP_COST {
                record_step(began, began.elapsed(), cost);
            }
        }
        if matches!(meter, Meter::Exceeded(_)) { Err(Exceeded { namespace: NAMESPACE.take() }) } else { Ok(result) }
    }

    /// Whether the request is running in its namespace's queue.
    pub(crate) fn has_turn(&self) -> bool {
        self.has_turn.load(Ordering::Relaxed)
    }

    /// Gives the larger budget to the steps in `work`.
    pub(crate) fn with_turn<T>(&self, work: impl FnOnce() -> T) -> T {
        self.has_turn.store(true, Ordering::Relaxed);
        let result = work();
        self.has_turn.store(false, Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_steps_make_a_thread_queue_expensive_requests() {
        let fits = |cost| RequestBudget::default().run(|| MatchBudget::default().charge(0, cost)).is_ok();
        // In the future, so that the thread does not recover during the test.
        let (now, second) = (Instant::now() + Duration::from_secs(3600), Duration::from_secs(1));
        for _ in 0..10_000 {
            record_step(now, ORDINARY_STEP, INLINE_COST);
        }
        record_step(now, second, INLINE_COST);
        assert!(!is_thread_busy(now), "one preempted step is no load");
        for _ in 0..100 {
            record_step(now, 10 * ORDINARY_STEP, INLINE_COST);
        }
        assert!(is_thread_busy(now) && !is_thread_busy(now + second));
        assert_eq!([CHEAP_COST, CHEAP_COST + 1].map(fits), [true, false]);
        USED_UNTIL.take();
    }

    #[test]
    fn all_steps_of_a_request_share_its_budget() {
        let request = RequestBudget::default();
        // The step ignores the error, as a check does that only returns a Boolean.
        let fits = |cost: usize| request.run(|| MatchBudget::default().charge(0, cost).is_ok()).is_ok();
        assert_eq!([INLINE_COST - 1, 2, 1, 1].map(fits), [true, false, true, false]);
        assert_eq!(request.with_turn(|| [MAX_COST / 2, MAX_COST / 2, 1].map(fits)), [true, true, false]);
    }
}
