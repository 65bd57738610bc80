//! Seat accounting for all priority levels: decides whether a request is dispatched, queued or rejected. No I/O: the
//! time is a parameter, and a waiter is any value that the caller wants back on dispatch.
//!
//! Each level has a share of the seats. It lends part of that share while it is unused, and keeps the rest (`reserve`).
//! A lent seat returns as soon as the borrower's request ends, and goes to the level that uses the smallest part of its
//! share. So, unlike upstream, no periodic recalculation is needed.

use std::{sync::Arc, time::Instant};

use super::queues::{Queues, Waiter};

/// A level's queuing configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Queuing {
    pub(super) queues: usize,
    pub(super) hand_size: usize,
    /// Maximum length of one queue; 0 disables queuing.
    pub(super) length: usize,
}

/// A level's seat limits and queuing configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LevelConfig {
    pub(super) name: Arc<str>,
    /// The level's share of all seats.
    pub(super) nominal: u32,
    /// The part of `nominal` that other levels may borrow.
    pub(super) lendable: u32,
    /// The maximum number of seats, including borrowed ones.
    pub(super) max_seats: u32,
    pub(super) queuing: Queuing,
}

struct Level<W> {
    shape: LevelConfig,
    used: u32,
    queues: Queues<W>,
    /// No longer configured. The level is removed when its last request ends.
    retired: bool,
}

impl<W> Level<W> {
    fn reserve(&self) -> u32 {
        self.shape.nominal - self.shape.lendable
    }

    /// Caps a request's width at the level's share, or it could never be dispatched.
    fn width(&self, requested: u32) -> u32 {
        requested.clamp(1, self.shape.nominal.max(1))
    }
}

pub(super) struct Levels<W> {
    levels: Vec<Level<W>>,
    next_id: u64,
}

/// Occupied seats, which [`Levels::release`] returns.
#[derive(Debug)]
pub(super) struct OccupiedSeats {
    level: Arc<str>,
    queue: usize,
    pub(super) width: u32,
    since: Instant,
}

/// The position of a queued request.
#[derive(Debug)]
pub(super) struct QueuePosition {
    level: Arc<str>,
    queue: usize,
    id: u64,
}

/// The outcome for a new request.
#[derive(Debug)]
pub(super) enum ArrivalOutcome {
    Seated(OccupiedSeats),
    Queued(QueuePosition),
    Rejected(RejectionReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectionReason {
    /// The level has no queues, and no seat is free.
    NoSeat,
    QueueFull,
    /// The request waited too long.
    TimeOut,
}

/// Where a request's seats would come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SeatSource {
    /// The level's reserved seats.
    Reserve,
    /// The pool of lendable seats.
    Common,
    /// The lendable seats are in use by other levels.
    Lent,
    /// The request would exceed the level's limit.
    OverLimit,
}

/// The waiters that were dispatched, with their seats.
pub(super) type Seated<W> = Vec<(W, OccupiedSeats)>;

impl<W> Levels<W> {
    pub(super) fn new() -> Levels<W> {
        Levels { levels: Vec::new(), next_id: 0 }
    }

    /// Applies a new configuration. Executing and queued requests are unaffected.
    pub(super) fn reconfigure(&mut self, shapes: &[LevelConfig], now: Instant) -> Seated<W> {
        for level in &mut self.levels {
            level.retired = true;
            // The remaining requests of a removed level run on borrowed seats.
            (level.shape.nominal, level.shape.lendable, level.shape.max_seats) = (0, 0, u32::MAX);
        }
        for shape in shapes {
            let at = self.position(&shape.name).unwrap_or_else(|| {
                let queues = Queues::new();
                self.levels.push(Level { shape: shape.clone(), used: 0, queues, retired: false });
                self.levels.len() - 1
            });
            let level = &mut self.levels[at];
            level.shape = shape.clone();
            level.retired = false;
            level.queues.resize(shape.queuing.queues.max(1));
        }
        self.levels.retain(|level| !level.retired || level.used > 0 || level.queues.waiting() > 0);
        self.dispatch_waiting(now)
    }

    /// Handles a new request of a flow that needs `width` seats.
    pub(super) fn arrive(
        &mut self,
        level: &str,
        flow: u64,
        width: u32,
        now: Instant,
        who: impl FnOnce() -> W,
    ) -> ArrivalOutcome {
        let Some(at) = self.position(level) else { return ArrivalOutcome::Rejected(RejectionReason::NoSeat) };
        let Level { shape, queues, .. } = &self.levels[at];
        let queue = queues.choose_queue(flow, shape.queuing.queues, shape.queuing.hand_size);
        let width = self.levels[at].width(width);
        let goes_first = match self.source(at, width) {
            SeatSource::Reserve => self.levels[at].queues.waiting() == 0,
            SeatSource::Common => !self.is_contended(),
            SeatSource::Lent | SeatSource::OverLimit => false,
        };
        if goes_first {
            return ArrivalOutcome::Seated(self.seat(at, queue, width, now));
        }
        let level = &mut self.levels[at];
        if level.queues.waiting_in(queue) >= level.shape.queuing.length {
            let queues = level.shape.queuing.length > 0;
            return ArrivalOutcome::Rejected(if queues { RejectionReason::QueueFull } else { RejectionReason::NoSeat });
        }
        self.next_id += 1;
        level.queues.push(queue, Waiter { id: self.next_id, width, payload: who() });
        ArrivalOutcome::Queued(QueuePosition { level: level.shape.name.clone(), queue, id: self.next_id })
    }

    /// Releases seats and returns the waiters that are dispatched as a result.
    pub(super) fn release(&mut self, taken: &OccupiedSeats, now: Instant) -> Seated<W> {
        let Some(at) = self.position(&taken.level) else { return Vec::new() };
        let level = &mut self.levels[at];
        level.used = level.used.saturating_sub(taken.width);
        level.queues.end(taken.queue, taken.width, now.saturating_duration_since(taken.since));
        if level.retired && level.used == 0 && level.queues.waiting() == 0 {
            self.levels.swap_remove(at);
        }
        self.dispatch_waiting(now)
    }

    /// Removes a waiter. If it was dispatched meanwhile, the caller must release its seats.
    pub(super) fn cancel(&mut self, position: &QueuePosition, now: Instant) -> Seated<W> {
        let Some(at) = self.position(&position.level) else { return Vec::new() };
        // The waiter may have blocked narrower requests.
        if self.levels[at].queues.remove(position.queue, position.id) { self.dispatch_waiting(now) } else { Vec::new() }
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.levels.iter().position(|level| &*level.shape.name == name)
    }

    fn source(&self, at: usize, width: u32) -> SeatSource {
        let level = &self.levels[at];
        let (used, reserve) = (level.used + width, level.reserve());
        if used > level.shape.max_seats {
            return SeatSource::OverLimit;
        }
        if used <= reserve {
            return SeatSource::Reserve;
        }
        let all: u32 = self.levels.iter().map(|level| level.shape.nominal).sum();
        let spoken_for: u32 = self.levels.iter().map(|level| level.used.max(level.reserve())).sum();
        if spoken_for + used - level.used.max(reserve) <= all { SeatSource::Common } else { SeatSource::Lent }
    }

    /// Whether any request waits for lendable seats.
    fn is_contended(&self) -> bool {
        let wants = |(at, level): (usize, &Level<W>)| {
            level.queues.next().is_some_and(|(_, width)| self.source(at, level.width(width)) != SeatSource::OverLimit)
        };
        self.levels.iter().enumerate().any(wants)
    }

    fn seat(&mut self, at: usize, queue: usize, width: u32, now: Instant) -> OccupiedSeats {
        let level = &mut self.levels[at];
        level.used += width;
        level.queues.begin(queue, width);
        OccupiedSeats { level: level.shape.name.clone(), queue, width, since: now }
    }

    fn dispatch_waiting(&mut self, now: Instant) -> Seated<W> {
        let mut seated = Vec::new();
        while let Some((at, queue)) = self.next() {
            let Some(waiter) = self.levels[at].queues.pop(queue) else { break };
            let width = self.levels[at].width(waiter.width);
            seated.push((waiter.payload, self.seat(at, queue, width, now)));
        }
        seated
    }

    /// The level and queue of the next request, if seats are available for it.
    fn next(&self) -> Option<(usize, usize)> {
        let mut most_starved: Option<(u64, SeatSource, (usize, usize))> = None;
        for (at, level) in self.levels.iter().enumerate() {
            let Some((queue, requested)) = level.queues.next() else { continue };
            let source = self.source(at, level.width(requested));
            match source {
                SeatSource::Reserve => return Some((at, queue)),
                SeatSource::OverLimit => continue,
                SeatSource::Common | SeatSource::Lent => {}
            }
            let has = u64::from(level.used) * 1000 / u64::from(level.shape.nominal.max(1));
            if most_starved.is_none_or(|(least, ..)| has < least) {
                most_starved = Some((has, source, (at, queue)));
            }
        }
        // No other request may overtake it, or a wide request would starve.
        most_starved.filter(|(_, source, _)| *source == SeatSource::Common).map(|(.., next)| next)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn shape(name: &str, nominal: u32, lendable: u32, length: usize) -> LevelConfig {
        let queuing = Queuing { queues: 8, hand_size: 2, length };
        LevelConfig { name: name.into(), nominal, lendable, max_seats: u32::MAX, queuing }
    }

    struct TestLevels {
        levels: Levels<u32>,
        now: Instant,
        seated: Vec<(u32, OccupiedSeats)>,
        positions: Vec<(u32, QueuePosition)>,
    }

    impl TestLevels {
        fn new(shapes: &[LevelConfig]) -> TestLevels {
            let mut levels = Levels::new();
            assert!(levels.reconfigure(shapes, Instant::now()).is_empty());
            TestLevels { levels, now: Instant::now(), seated: Vec::new(), positions: Vec::new() }
        }

        /// Returns `S` (seated), `W` (waiting) or `R` (rejected).
        fn submit(&mut self, who: u32, level: &str, flow: u64, width: u32) -> char {
            match self.levels.arrive(level, flow, width, self.now, || who) {
                ArrivalOutcome::Seated(taken) => {
                    self.seated.push((who, taken));
                    'S'
                }
                ArrivalOutcome::Queued(position) => {
                    self.positions.push((who, position));
                    'W'
                }
                ArrivalOutcome::Rejected(_) => 'R',
            }
        }

        /// Ends a request after one second and returns the requests that this dispatches.
        fn finish(&mut self, who: u32) -> Vec<u32> {
            self.now += Duration::from_secs(1);
            let at = self.seated.iter().position(|(seated, _)| *seated == who).unwrap();
            let (_, taken) = self.seated.remove(at);
            let next = self.levels.release(&taken, self.now);
            let names = next.iter().map(|(who, _)| *who).collect();
            self.seated.extend(next);
            names
        }
    }

    #[test]
    fn flooded_level_borrows_only_lendable_seats() {
        let mut office = TestLevels::new(&[shape("low", 4, 2, 50), shape("nodes", 4, 1, 50)]);
        let flood: String = (0..8).map(|who| office.submit(who, "low", 1, 1)).collect();
        // Its own four seats, and the one that the nodes' level lends.
        assert_eq!(flood, "SSSSSWWW");
        let nodes: String = (10..14).map(|who| office.submit(who, "nodes", 2, 1)).collect();
        assert_eq!(nodes, "SSSW");
        // The lender gets its seat back before the flooded level gets any.
        assert_eq!(office.finish(0), [13]);
        assert!(matches!(office.finish(1)[..], [5..=7]));
    }

    #[test]
    fn level_without_seats_does_not_block_others() {
        let mut office =
            TestLevels::new(&[LevelConfig { max_seats: 0, ..shape("jail", 0, 0, 50) }, shape("low", 2, 1, 50)]);
        assert_eq!(office.submit(0, "jail", 1, 1), 'W');
        assert_eq!([office.submit(1, "low", 1, 1), office.submit(2, "low", 1, 1)], ['S', 'S']);
        assert!(office.finish(1).is_empty());
    }

    #[test]
    fn flows_in_a_level_are_served_fairly() {
        let mut office = TestLevels::new(&[shape("low", 1, 0, 50)]);
        assert_eq!(office.submit(0, "low", 1, 1), 'S');
        (1..20).for_each(|who| assert_eq!(office.submit(who, "low", 1, 1), 'W'));
        // A flow with different queues in its hand.
        assert_eq!(office.submit(100, "low", 27, 1), 'W');
        assert_eq!(office.submit(101, "low", 27, 1), 'W');
        let mut order = Vec::new();
        let mut who = 0;
        for _ in 0..8 {
            who = office.finish(who)[0];
            order.push(who);
        }
        assert!(order.contains(&100) && order.contains(&101), "{order:?}");
    }

    #[test]
    fn rejects_when_seats_and_queues_are_full() {
        let mut office = TestLevels::new(&[shape("none", 1, 0, 0), shape("short", 1, 0, 1)]);
        assert_eq!([office.submit(0, "none", 1, 1), office.submit(1, "none", 1, 1)], ['S', 'R']);
        let short: String = (2..8).map(|who| office.submit(who, "short", 1, 1)).collect();
        // One seat, and one slot in each of the flow's two queues.
        assert_eq!(short, "SWWRRR");
    }

    #[test]
    fn wide_request_is_not_starved_by_narrow_ones() {
        let queuing = Queuing { queues: 1, hand_size: 1, length: 50 };
        let mut office = TestLevels::new(&[LevelConfig { queuing, ..shape("low", 3, 0, 50) }]);
        (0..3).for_each(|who| assert_eq!(office.submit(who, "low", 1, 1), 'S'));
        // The level has fewer than ten seats, so the width is capped.
        assert_eq!(office.submit(3, "low", 1, 10), 'W');
        assert_eq!(office.submit(4, "low", 1, 1), 'W');
        assert!(office.finish(0).is_empty() && office.finish(1).is_empty());
        assert_eq!(office.finish(2), [3]);
        assert_eq!(office.finish(3), [4]);
    }

    #[test]
    fn cancelled_waiter_unblocks_others() {
        let mut office = TestLevels::new(&[shape("low", 2, 0, 50)]);
        assert_eq!(office.submit(0, "low", 1, 1), 'S');
        assert_eq!(office.submit(1, "low", 1, 2), 'W');
        assert_eq!(office.submit(2, "low", 1, 1), 'W');
        let (_, position) = office.positions.remove(0);
        let next = office.levels.cancel(&position, office.now);
        assert_eq!(next.iter().map(|(who, _)| *who).collect::<Vec<_>>(), [2]);
        assert!(office.levels.cancel(&position, office.now).is_empty());
    }

    #[test]
    fn reconfiguration_applies_at_once_and_removed_level_drains() {
        let mut office = TestLevels::new(&[shape("low", 1, 0, 50), shape("old", 1, 0, 50)]);
        assert_eq!([office.submit(0, "low", 1, 1), office.submit(1, "low", 1, 1)], ['S', 'W']);
        assert_eq!([office.submit(2, "old", 1, 1), office.submit(3, "old", 1, 1)], ['S', 'W']);
        let seated = office.levels.reconfigure(&[shape("low", 2, 1, 50)], office.now);
        // Its second seat is free, but the seats that the removed level still holds count against the lendable ones.
        assert!(seated.is_empty());
        assert_eq!(office.submit(4, "old", 1, 1), 'W');
        assert_eq!(office.finish(2), [3]);
        assert_eq!(office.finish(3), [4]);
        assert_eq!(office.finish(4), [1]);
        assert_eq!(office.submit(5, "old", 1, 1), 'R');
    }
}
