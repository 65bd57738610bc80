//! Records client operations and checks the history for linearizability.
//!
//! There are three checks, cheapest first. [`revisions`] trusts the store's revisions: each response must match the
//! state at its revision, and revisions must respect real-time order. [`linear`] trusts only values: it searches for an
//! order of operations that explains every response (Wing and Gong's algorithm with memoization, per key). [`watches`]
//! finds gaps, duplicates and reordering in watch events.

pub mod linear;
pub mod revisions;
pub mod transactions;
pub mod watches;

use std::collections::BTreeMap;

use storage::{Event, EventKind, Revision};

/// A written value. Every write in a history has a unique one.
pub type Value = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Put(Value),
    Delete,
    Get,
    /// Puts `new` if the key holds `expected`.
    Swap {
        expected: Option<Value>,
        new: Value,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The revision of the write. For a delete of a missing key, the revision that preceded it.
    Written(Revision),
    /// The value that a read returned, and the store's revision.
    Found(Option<Value>, Revision),
    /// Whether the condition held, and the revision.
    Swapped(bool, Revision),
}

impl Outcome {
    pub fn revision(&self) -> Revision {
        match self {
            Self::Written(revision) | Self::Found(_, revision) | Self::Swapped(_, revision) => *revision,
        }
    }
}

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub client: u64,
    pub key: String,
    pub action: Action,
    /// The invocation time. All timestamps in a history are distinct.
    pub called: u64,
    /// The time and content of the response. `None` if the outcome is unknown.
    pub returned: Option<(u64, Outcome)>,
}

/// A recorder of operations.
#[derive(Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    now: u64,
}

impl History {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Records the start of an operation, and returns its number for [`History::end`].
    pub fn begin(&mut self, client: u64, key: &str, action: Action) -> usize {
        let called = self.tick();
        self.operations.push(Operation { client, key: key.to_owned(), action, called, returned: None });
        self.operations.len() - 1
    }

    pub fn end(&mut self, number: usize, outcome: Outcome) {
        let now = self.tick();
        if let Some(operation) = self.operations.get_mut(number) {
            operation.returned = Some((now, outcome));
        }
    }

    /// Records that an operation definitely had no effect.
    pub fn refused(&mut self, number: usize) {
        let now = self.tick();
        if let Some(operation) = self.operations.get_mut(number) {
            // A read without a response constrains nothing.
            operation.action = Action::Get;
            operation.returned = None;
            operation.called = now;
        }
    }

    /// The number of operations that have a response.
    pub fn acknowledged(&self) -> usize {
        self.operations.iter().filter(|operation| operation.returned.is_some()).count()
    }

    /// The operations, except reads without a response.
    pub fn operations(&self) -> Vec<Operation> {
        let says = |operation: &&Operation| operation.returned.is_some() || operation.action != Action::Get;
        self.operations.iter().filter(says).cloned().collect()
    }
}

/// The store's own record of the changes in each revision.
pub type Truth = BTreeMap<Revision, Changes>;

/// Keys and their values after one revision, with `None` for a deleted key.
pub type Changes = Vec<(String, Option<Value>)>;

/// Converts the events of one revision for the checkers. Values are decimal numbers.
pub fn changes(events: &[Event]) -> Changes {
    let change = |event: &Event| {
        let key = String::from_utf8_lossy(&event.kv.key).into_owned();
        (key, (event.kind == EventKind::Put).then(|| transactions::number(&event.kv.value)))
    };
    events.iter().map(change).collect()
}

/// The checkers detect injected anomalies and accept valid histories.
#[cfg(test)]
mod tests {
    use std::iter::once;

    use super::linear;
    use super::revisions::{self, Contradiction};
    use super::transactions::twin;
    use super::watches::{self, Flaw, Seen};
    use super::*;
    use crate::seeded::Seeded;

    /// Generates a linearizable history of overlapping operations on a single store.
    fn valid_history(seed: u64) -> (Vec<Operation>, Truth) {
        let mut random = Seeded::new(seed);
        let (mut history, mut truth) = (History::default(), Truth::new());
        let mut state: BTreeMap<String, Value> = BTreeMap::new();
        let (mut revision, mut next) = (0, 0);
        let mut open: Vec<(usize, String, Action, Option<Outcome>)> = Vec::new();
        while next < 150 || !open.is_empty() {
            let at = random.index(open.len() + 2);
            if at >= open.len() && next < 150 && open.len() < 5 {
                next += 1;
                let key = format!("k{}", random.below(3));
                let expected = state.get(&key).copied().filter(|_| random.chance(70));
                let action = match random.below(5) {
                    0 | 1 => Action::Put(next),
                    2 => Action::Delete,
                    3 => Action::Get,
                    _ => Action::Swap { expected, new: next },
                };
                let number = history.begin(open.len() as u64, &key, action);
                open.push((number, key, action, None));
                continue;
            }
            let Some((number, key, action, outcome)) = open.get_mut(at) else { continue };
            if let Some(outcome) = *outcome {
                // Some responses are lost.
                if random.chance(90) {
                    history.end(*number, outcome);
                }
                open.remove(at);
                continue;
            }
            let before = state.get(key.as_str()).copied();
            let after = match *action {
                Action::Put(value) => Some(value),
                Action::Delete => None,
                Action::Get => before,
                Action::Swap { expected, new } => {
                    if expected == before {
                        Some(new)
                    } else {
                        before
                    }
                }
            };
            if after != before {
                revision += 1;
                truth.insert(revision, once(key.clone()).chain(twin(key)).map(|key| (key, after)).collect());
                match after {
                    Some(value) => state.insert(key.clone(), value),
                    None => state.remove(key.as_str()),
                };
            }
            *outcome = Some(match *action {
                Action::Put(_) | Action::Delete => Outcome::Written(revision),
                Action::Get => Outcome::Found(before, revision),
                Action::Swap { expected, .. } => Outcome::Swapped(expected == before, revision),
            });
        }
        (history.operations(), truth)
    }

    fn seen(truth: &Truth, from: Revision) -> Seen {
        let upto = truth.keys().next_back().copied().unwrap_or(0);
        let batches = truth.range(from..).map(|(revision, changes)| (*revision, changes.clone())).collect();
        Seen { from, upto, batches }
    }

    /// Finds a completed operation that matches `fits` and is followed by valid operations.
    fn find(operations: &[Operation], fits: impl Fn(&Operation) -> bool) -> usize {
        operations.iter().position(|operation| operation.returned.is_some() && fits(operation)).unwrap()
    }

    #[test]
    fn valid_histories_pass() {
        for seed in 0..300 {
            let (operations, truth) = valid_history(seed);
            linear::check(&operations).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            revisions::check(&operations, &truth).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            watches::check(&seen(&truth, 1 + seed % 9), &truth).unwrap();
        }
    }

    #[test]
    fn detects_stale_read() {
        let mut history = History::default();
        for (value, revision) in [(1, 1), (2, 2)] {
            let put = history.begin(0, "k", Action::Put(value));
            history.end(put, Outcome::Written(revision));
        }
        let read = history.begin(1, "k", Action::Get);
        history.end(read, Outcome::Found(Some(1), 1));
        let truth = Truth::from([(1, vec![("k".to_owned(), Some(1))]), (2, vec![("k".to_owned(), Some(2))])]);
        assert_eq!(linear::check(&history.operations()).unwrap_err().key, "k");
        let found = revisions::check(&history.operations(), &truth).unwrap_err();
        assert!(matches!(*found, Contradiction::BackInTime { .. }), "{found}");
    }

    #[test]
    fn detects_stale_read_from_values_alone() {
        let mut found = 0;
        for seed in 0..100 {
            let (mut operations, _) = valid_history(seed);
            let last = operations.iter().rposition(|operation| matches!(operation.action, Action::Get)).unwrap();
            let key = operations[last].key.clone();
            let called = operations[last].called;
            // A value that was certainly replaced before the read began.
            let mut writes: Vec<_> = operations
                .iter()
                .filter(|operation| operation.key == key)
                .filter_map(|operation| match (operation.action, operation.returned) {
                    (Action::Put(value), Some((at, _))) if at < called => Some((at, operation.called, value)),
                    _ => None,
                })
                .collect();
            writes.sort_unstable();
            let [first, .., last_write] = &writes[..] else { continue };
            if first.0 < last_write.1 {
                let (at, outcome) = operations[last].returned.unwrap();
                operations[last].returned = Some((at, Outcome::Found(Some(first.2), outcome.revision())));
                assert!(linear::check(&operations).is_err(), "seed {seed}");
                found += 1;
            }
        }
        assert!(found > 50, "only {found} tried");
    }

    #[test]
    fn detects_lost_and_duplicated_writes() {
        let (operations, truth) = valid_history(7);
        let written = find(&operations, |operation| matches!(operation.action, Action::Put(_)));
        let revision = operations[written].returned.unwrap().1.revision();
        let mut lost = truth.clone();
        lost.remove(&revision);
        assert!(revisions::check(&operations, &lost).is_err());
        let mut twice = truth.clone();
        let again = truth.keys().next_back().unwrap() + 1;
        twice.insert(again, truth[&revision].clone());
        let found = revisions::check(&operations, &twice).unwrap_err();
        assert!(matches!(*found, Contradiction::AppliedTwice { .. }), "{found}");
        let mut torn = truth.clone();
        let changes = torn.values_mut().find(|changes| changes.len() > 1).unwrap();
        changes.pop();
        assert!(matches!(*revisions::check(&operations, &torn).unwrap_err(), Contradiction::Torn { .. }));
        let mut invented = truth;
        invented.insert(again, vec![("k0".to_owned(), Some(999_999))]);
        assert!(matches!(*revisions::check(&operations, &invented).unwrap_err(), Contradiction::MadeUp { .. }));
    }

    #[test]
    fn detects_vanished_write_from_values_alone() {
        let mut history = History::default();
        let put = history.begin(0, "k", Action::Put(5));
        history.end(put, Outcome::Written(1));
        let read = history.begin(0, "k", Action::Get);
        history.end(read, Outcome::Found(None, 1));
        assert!(linear::check(&history.operations()).is_err());
        // Unless the operation never got a response.
        let mut history = History::default();
        history.begin(0, "k", Action::Put(5));
        let read = history.begin(1, "k", Action::Get);
        history.end(read, Outcome::Found(None, 0));
        let read = history.begin(1, "k", Action::Get);
        history.end(read, Outcome::Found(Some(5), 1));
        linear::check(&history.operations()).unwrap();
        let read = history.begin(1, "k", Action::Get);
        history.end(read, Outcome::Found(None, 1));
        assert!(linear::check(&history.operations()).is_err(), "it cannot be undone");
    }

    #[test]
    fn detects_two_successful_swaps_of_one_value() {
        let mut history = History::default();
        let first = history.begin(0, "k", Action::Swap { expected: None, new: 1 });
        let second = history.begin(1, "k", Action::Swap { expected: None, new: 2 });
        history.end(first, Outcome::Swapped(true, 1));
        history.end(second, Outcome::Swapped(true, 2));
        assert!(linear::check(&history.operations()).is_err());
        let truth = Truth::from([(1, vec![("k".to_owned(), Some(1))]), (2, vec![("k".to_owned(), Some(2))])]);
        assert!(revisions::check(&history.operations(), &truth).is_err());
    }

    #[test]
    fn detects_watch_gaps_duplicates_and_reordering() {
        let (_, truth) = valid_history(3);
        let whole = seen(&truth, 2);
        let spoil = |change: fn(&mut Seen)| {
            let mut spoilt = whole.clone();
            change(&mut spoilt);
            watches::check(&spoilt, &truth).unwrap_err()
        };
        assert!(matches!(spoil(|seen| drop(seen.batches.remove(5))), Flaw::Gap(7)));
        assert!(matches!(spoil(|seen| seen.batches.insert(5, seen.batches[4].clone())), Flaw::Repeated(6)));
        assert!(matches!(spoil(|seen| seen.batches.swap(5, 6)), Flaw::Disorder { .. }));
        assert!(matches!(spoil(|seen| seen.batches[3].1.clear()), Flaw::Different(5)));
        assert!(matches!(spoil(|seen| drop(seen.batches.pop())), Flaw::Gap(_)));
    }
}
