//! Records when pods were frozen for a backup. A probe that fails during a freeze says nothing about the application,
//! so it is not counted.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long the end of a freeze is remembered.
const RETENTION: Duration = Duration::from_secs(3600);

/// By pod UID: the number of freezes in progress, and when the last one ended.
#[derive(Default)]
pub(crate) struct PodFreezes(Mutex<HashMap<String, (usize, Instant)>>);

impl PodFreezes {
    /// Counts the pods as frozen while `work` runs.
    pub(crate) fn during<T>(&self, uids: &[String], work: impl FnOnce() -> T) -> T {
        self.update(uids, 1);
        let result = work();
        self.update(uids, -1);
        result
    }

    fn update(&self, uids: &[String], change: isize) {
        let (mut pods, now) = (self.0.lock(), Instant::now());
        pods.retain(|_, (active, ended)| *active > 0 || now.duration_since(*ended) < RETENTION);
        for uid in uids {
            let (active, ended) = pods.entry(uid.clone()).or_insert((0, now));
            (*active, *ended) = (active.saturating_add_signed(change), now);
        }
    }

    pub(crate) fn was_frozen_since(&self, uid: &str, since: Instant) -> bool {
        let pods = self.0.lock();
        pods.get(uid).is_some_and(|(active, ended)| *active > 0 || *ended >= since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_probes_that_overlap_a_freeze_of_their_pod_are_excused() {
        let (freezes, before) = (PodFreezes::default(), Instant::now());
        let later = before + RETENTION;
        freezes.during(&["a".to_owned()], || assert!(freezes.was_frozen_since("a", later)));
        assert!(freezes.was_frozen_since("a", before));
        assert!(!freezes.was_frozen_since("a", later) && !freezes.was_frozen_since("b", before));
    }
}
