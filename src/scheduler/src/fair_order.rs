//! The order of the active queue: by priority, then fairly between namespaces, then by age.
//!
//! Thousands of unschedulable pods in one namespace delay another namespace's pod by only one attempt. Namespaces get
//! equal time, so one with slow attempts, such as large gangs, gets fewer of them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

/// Higher priority first, then the older entry.
pub(crate) type Rank = (Reverse<i32>, u64);

/// A namespace's used time in microseconds, and the sequence number of its last turn.
type Turn = (u64, u64);

/// Uids of pods.
#[derive(Debug, Default)]
pub(crate) struct FairOrder {
    levels: BTreeMap<Reverse<i32>, PriorityLevel>,
    count: usize,
    /// The number of pods popped so far.
    taken: u64,
    /// The virtual time: the used time of the current namespace. A new namespace starts here.
    now: u64,
    /// The used time of namespaces. Entries that are not ahead of `now` are ignored.
    spent: HashMap<String, u64>,
    /// The size of `spent` after the ignored entries were last removed.
    pruned_size: usize,
}

/// Pods of one priority.
#[derive(Debug, Default)]
struct PriorityLevel {
    lines: HashMap<String, NamespaceQueue>,
    /// Namespaces ordered by used time, then by last turn.
    next: BTreeSet<(Turn, String)>,
}

impl PriorityLevel {
    /// The namespace whose turn it is.
    fn first(&mut self, spent: &HashMap<String, u64>, now: u64) -> Option<String> {
        loop {
            let ((known, last), namespace) = self.next.pop_first()?;
            let line = self.lines.get_mut(&namespace)?;
            // Account for time charged since the namespace was queued.
            let time = spent.get(&namespace).filter(|spent| **spent > now).map_or(known, |spent| known.max(*spent));
            line.last_turn = (time, last);
            self.next.insert((line.last_turn, namespace.clone()));
            if time == known {
                return Some(namespace);
            }
        }
    }
}

/// One namespace's pods, by age.
#[derive(Debug)]
struct NamespaceQueue {
    last_turn: Turn,
    pods: BTreeMap<u64, String>,
}

impl FairOrder {
    pub(crate) fn insert(&mut self, namespace: &str, (priority, age): Rank, uid: String) {
        let level = self.levels.entry(priority).or_default();
        let line = level.lines.entry(namespace.to_owned()).or_insert_with(|| {
            let last_turn = (self.now, self.taken);
            level.next.insert((last_turn, namespace.to_owned()));
            NamespaceQueue { last_turn, pods: BTreeMap::new() }
        });
        if line.pods.insert(age, uid).is_none() {
            self.count += 1;
        }
    }

    pub(crate) fn remove(&mut self, namespace: &str, (priority, age): Rank) {
        let Some(level) = self.levels.get_mut(&priority) else { return };
        let Some(line) = level.lines.get_mut(namespace) else { return };
        if line.pods.remove(&age).is_none() {
            return;
        }
        self.count -= 1;
        if line.pods.is_empty() {
            level.next.remove(&(line.last_turn, namespace.to_owned()));
            level.lines.remove(namespace);
        }
        if level.lines.is_empty() {
            self.levels.remove(&priority);
        }
    }

    /// Takes the next pod.
    pub(crate) fn pop(&mut self) -> Option<String> {
        let Some((priority, level)) = self.levels.iter_mut().next() else {
            // The queue is empty, so past usage no longer matters.
            self.spent.clear();
            return None;
        };
        let namespace = level.first(&self.spent, self.now)?;
        let line = level.lines.get_mut(&namespace)?;
        let (age, uid) = line.pods.first_key_value()?;
        let (rank, uid) = ((*priority, *age), uid.clone());
        self.taken += 1;
        self.now = self.now.max(line.last_turn.0);
        level.next.remove(&(line.last_turn, namespace.clone()));
        line.last_turn.1 = self.taken;
        level.next.insert((line.last_turn, namespace.clone()));
        self.remove(&namespace, rank);
        Some(uid)
    }

    /// Charges an attempt's duration to the namespace.
    pub(crate) fn charge(&mut self, namespace: &str, time: Duration) {
        // Prune only when the map has doubled, so that an attempt does not visit every namespace.
        if self.spent.len() > 2 * self.pruned_size {
            self.spent.retain(|_, spent| *spent > self.now);
            self.pruned_size = self.spent.len();
        }
        let spent = self.spent.entry(namespace.to_owned()).or_insert(self.now);
        *spent = self.now.max(*spent).saturating_add(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    /// The priority of the next pod.
    pub(crate) fn highest(&self) -> Option<i32> {
        self.levels.first_key_value().map(|(Reverse(priority), _)| *priority)
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(pods: &[(&str, i32, u64)]) -> FairOrder {
        let mut turns = FairOrder::default();
        for (namespace, priority, age) in pods {
            turns.insert(namespace, (Reverse(*priority), *age), format!("{namespace}{age}"));
        }
        turns
    }

    #[test]
    fn busy_namespace_does_not_starve_others() {
        let many: Vec<_> = (0..1_000).map(|age| ("many", 0, age)).collect();
        let mut turns = turns(&many);
        assert_eq!(turns.pop().as_deref(), Some("many0"));
        turns.insert("few", (Reverse(0), 5_000), "few".to_owned());
        turns.insert("few", (Reverse(0), 5_001), "few as well".to_owned());
        let next: Vec<_> = std::iter::from_fn(|| turns.pop()).take(4).collect();
        assert_eq!(next, ["few", "many1", "few as well", "many2"]);
        assert_eq!(turns.len(), 997);
    }

    #[test]
    fn namespaces_get_equal_time() {
        let mut turns = turns(&[("a", 0, 0), ("a", 0, 1), ("b", 0, 2), ("b", 0, 3), ("b", 0, 4), ("b", 0, 5)]);
        let mut order = Vec::new();
        while let Some(uid) = turns.pop() {
            let (namespace, time) = if uid.starts_with('a') { ("a", 3) } else { ("b", 1) };
            turns.charge(namespace, Duration::from_millis(time));
            order.push(uid);
        }
        assert_eq!(order, ["a0", "b2", "b3", "b4", "a1", "b5"]);
        assert!(turns.spent.is_empty(), "nobody waits: all begin anew");
    }

    #[test]
    fn priority_comes_before_fairness() {
        let mut turns = turns(&[("a", 0, 0), ("b", 9, 1), ("b", 9, 2), ("a", 0, 3)]);
        assert_eq!(turns.highest(), Some(9));
        turns.remove("a", (Reverse(0), 0));
        turns.remove("a", (Reverse(0), 7));
        assert_eq!(std::iter::from_fn(|| turns.pop()).collect::<Vec<_>>(), ["b1", "b2", "a3"]);
        assert!(turns.len() == 0 && turns.highest().is_none() && turns.levels.is_empty());
    }
}
