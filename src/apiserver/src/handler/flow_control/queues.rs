//! Fair queuing within one priority level. No I/O.
//!
//! With shuffle sharding, a flow's hash deals it a hand of queues and its requests join the shortest, so a flooding
//! flow cannot fill the queues of others. Each queue is charged for the seat time of its requests, and the least
//! charged queue is served next. An idle queue accumulates no credit.

use std::{collections::VecDeque, time::Duration};

/// Maximum hand size.
pub(super) const MAX_HAND_SIZE: usize = 16;
/// The seat time that is charged at dispatch and corrected at completion. The value is upstream's.
const ESTIMATED_SERVICE_MICROS: i64 = 3000;

/// A queued request.
pub(super) struct Waiter<W> {
    pub(super) id: u64,
    pub(super) width: u32,
    pub(super) payload: W,
}

struct Queue<W> {
    waiting: VecDeque<Waiter<W>>,
    /// The seats that this queue's requests wait for or occupy.
    load: u32,
    /// The seat time charged so far, in microseconds.
    charged: i64,
}

pub(super) struct Queues<W> {
    queues: Vec<Queue<W>>,
    waiting: usize,
    /// The charge of the queue that was served last.
    virtual_time: i64,
    last: usize,
}

impl<W> Queues<W> {
    pub(super) fn new() -> Queues<W> {
        Queues { queues: Vec::new(), waiting: 0, virtual_time: 0, last: 0 }
    }

    /// Sets the number of queues. A surplus queue stays until it is idle.
    pub(super) fn resize(&mut self, count: usize) {
        while self.queues.len() > count && self.queues.last().is_some_and(|queue| queue.load == 0) {
            self.queues.pop();
        }
        while self.queues.len() < count {
            self.queues.push(Queue { waiting: VecDeque::new(), load: 0, charged: 0 });
        }
    }

    /// The number of queued requests.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    pub(super) fn waiting_in(&self, queue: usize) -> usize {
        self.queues.get(queue).map_or(0, |queue| queue.waiting.len())
    }

    /// The least loaded queue in the flow's hand.
    pub(super) fn choose_queue(&self, flow: u64, deck: usize, hand: usize) -> usize {
        let load = |queue: &usize| self.queues.get(*queue).map_or(0, |queue| queue.load);
        let (dealt, size) = deal(flow, deck, hand);
        dealt[..size].iter().copied().min_by_key(load).unwrap_or(0)
    }

    pub(super) fn push(&mut self, queue: usize, waiter: Waiter<W>) {
        let virtual_time = self.virtual_time;
        let Some(queue) = self.queues.get_mut(queue) else { return };
        if queue.load == 0 {
            queue.charged = queue.charged.max(virtual_time);
        }
        queue.load += waiter.width;
        queue.waiting.push_back(waiter);
        self.waiting += 1;
    }

    /// Removes a waiter. Returns whether it was still queued.
    pub(super) fn remove(&mut self, queue: usize, id: u64) -> bool {
        let Some(queue) = self.queues.get_mut(queue) else { return false };
        let Some(at) = queue.waiting.iter().position(|waiter| waiter.id == id) else { return false };
        if let Some(waiter) = queue.waiting.remove(at) {
            queue.load -= waiter.width;
            self.waiting -= 1;
        }
        true
    }

    /// The next queue to serve and the width of its first request. Ties are broken round-robin.
    pub(super) fn next(&self) -> Option<(usize, u32)> {
        if self.waiting == 0 {
            return None;
        }
        let count = self.queues.len();
        let in_turn = (1..=count).map(|step| (self.last + step) % count);
        let first = in_turn.filter_map(|at| Some((at, self.queues[at].waiting.front()?.width)));
        first.min_by_key(|(at, _)| self.queues[*at].charged)
    }

    /// Removes the first request of a queue. Call [`Queues::begin`] next.
    pub(super) fn pop(&mut self, queue: usize) -> Option<Waiter<W>> {
        let from = self.queues.get_mut(queue)?;
        let waiter = from.waiting.pop_front()?;
        from.load -= waiter.width;
        self.waiting -= 1;
        self.last = queue;
        Some(waiter)
    }

    /// Records that a request of this queue was dispatched.
    pub(super) fn begin(&mut self, queue: usize, width: u32) {
        let virtual_time = self.virtual_time;
        let Some(queue) = self.queues.get_mut(queue) else { return };
        if queue.load == 0 {
            queue.charged = queue.charged.max(virtual_time);
        }
        self.virtual_time = virtual_time.max(queue.charged);
        queue.load += width;
        queue.charged = queue.charged.saturating_add(ESTIMATED_SERVICE_MICROS * i64::from(width));
    }

    /// Records that a request of this queue released its seats.
    pub(super) fn end(&mut self, queue: usize, width: u32, held: Duration) {
        let Some(queue) = self.queues.get_mut(queue) else { return };
        queue.load = queue.load.saturating_sub(width);
        let held = i64::try_from(held.as_micros()).unwrap_or(i64::MAX);
        queue.charged =
            queue.charged.saturating_add((held - ESTIMATED_SERVICE_MICROS).saturating_mul(i64::from(width)));
    }
}

/// Deals up to `hand` distinct cards from `deck`. Each draw consumes part of the hash.
fn deal(mut hash: u64, deck: usize, hand: usize) -> ([usize; MAX_HAND_SIZE], usize) {
    let mut dealt = [0; MAX_HAND_SIZE];
    let size = hand.min(deck).min(MAX_HAND_SIZE);
    for drawn in 0..size {
        let left = (deck - drawn) as u64;
        let mut card = usize::try_from(hash % left).unwrap_or(0);
        hash /= left;
        // Skip the lower cards that are already dealt, which are sorted.
        let mut at = 0;
        while at < drawn && dealt[at] <= card {
            card += 1;
            at += 1;
        }
        dealt.copy_within(at..drawn, at + 1);
        dealt[at] = card;
    }
    (dealt, size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(id: u64) -> Waiter<()> {
        Waiter { id, width: 1, payload: () }
    }

    #[test]
    fn hands_have_distinct_queues_and_cover_the_deck() {
        let mut seen = [0; 16];
        for hash in 0..16 * 15 * 14 {
            let (dealt, size) = deal(hash, 16, 3);
            assert_eq!(size, 3);
            assert!(dealt[..3].is_sorted_by(|a, b| a < b), "{dealt:?}");
            dealt[..3].iter().for_each(|card| seen[*card] += 1);
        }
        // Every hand occurs, and each card is in equally many.
        assert!(seen.iter().all(|times| *times == seen[0]), "{seen:?}");
        assert_eq!(deal(7, 2, 9).1, 2);
    }

    #[test]
    fn queue_with_most_seat_time_waits_longest() {
        let mut queues = Queues::new();
        queues.resize(2);
        for id in 0..4 {
            queues.push(0, waiter(id));
        }
        queues.push(1, waiter(9));
        let mut serve = |held| {
            let (queue, width) = queues.next().unwrap();
            let id = queues.pop(queue).unwrap().id;
            queues.begin(queue, width);
            queues.end(queue, width, Duration::from_millis(held));
            id
        };
        // Neither queue has been charged, so they alternate. Then the one with the long request comes last.
        assert_eq!([serve(50), serve(1)], [9, 0]);
        assert_eq!([serve(1), serve(1), serve(1)], [1, 2, 3]);
        queues.push(1, waiter(10));
        queues.push(0, waiter(4));
        assert_eq!(queues.next().map(|(queue, _)| queue), Some(0));
    }

    #[test]
    fn idle_queue_accumulates_no_credit() {
        let mut queues = Queues::new();
        queues.resize(2);
        for _ in 0..100 {
            queues.begin(0, 1);
            queues.end(0, 1, Duration::from_secs(1));
        }
        for id in 0..4 {
            queues.push(0, waiter(id));
            queues.push(1, waiter(10 + id));
        }
        let mut served = Vec::new();
        while let Some((queue, width)) = queues.next() {
            served.push(queue);
            queues.pop(queue).unwrap();
            queues.begin(queue, width);
            queues.end(queue, width, Duration::from_secs(1));
        }
        // It goes first once, and then the queues alternate.
        assert_eq!(served, [1, 0, 1, 0, 1, 0, 1, 0]);
    }

    #[test]
    fn removed_waiter_no_longer_blocks_the_queue() {
        let mut queues = Queues::new();
        queues.resize(1);
        queues.push(0, waiter(1));
        queues.push(0, waiter(2));
        assert!(queues.remove(0, 1) && !queues.remove(0, 1));
        assert_eq!((queues.waiting(), queues.waiting_in(0)), (1, 1));
        assert_eq!(queues.pop(0).map(|waiter| waiter.id), Some(2));
        assert!(queues.next().is_none());
    }
}
