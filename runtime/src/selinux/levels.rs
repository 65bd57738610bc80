//! Gives each pod a level with two categories that no other pod on the node has.

use crate::spec::PodId;
use parking_lot::Mutex;
use rand::Rng;
use std::collections::BTreeMap;

/// The number of categories in the distributions' policies.
const CATEGORIES: u16 = 1024;

/// The levels in use. A level is stored only in its pod's record, so adopting the pod reserves it again.
#[derive(Debug, Default)]
pub(crate) struct Levels(Mutex<BTreeMap<PodId, String>>);

impl Levels {
    pub(crate) fn allocate(&self, pod: &PodId) -> String {
        self.allocate_from(pod, || rand::rng().random_range(0..CATEGORIES))
    }

    /// There are over 500,000 levels, far more than a node has pods.
    fn allocate_from(&self, pod: &PodId, mut category: impl FnMut() -> u16) -> String {
        let mut levels = self.0.lock();
        loop {
            let (a, b) = (category(), category());
            let level = format!("s0:c{},c{}", a.min(b), a.max(b));
            if a != b && !levels.values().any(|used| *used == level) {
                levels.insert(pod.clone(), level.clone());
                return level;
            }
        }
    }

    pub(crate) fn reserve(&self, pod: &PodId, level: &str) {
        self.0.lock().insert(pod.clone(), level.to_owned());
    }

    pub(crate) fn release(&self, pod: &PodId) {
        self.0.lock().remove(pod);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_has_two_categories_and_is_reused_only_after_release() {
        let levels = Levels::default();
        let allocate = |pod: &str| {
            let mut categories = [7, 7, 2, 1, 4, 3, 5, 6].into_iter();
            levels.allocate_from(&pod.into(), || categories.next().unwrap())
        };
        levels.reserve(&"adopted".into(), "s0:c1,c2");
        assert_eq!([allocate("a"), allocate("b")], ["s0:c3,c4", "s0:c5,c6"]);
        levels.release(&"adopted".into());
        assert_eq!(allocate("c"), "s0:c1,c2");
    }
}
