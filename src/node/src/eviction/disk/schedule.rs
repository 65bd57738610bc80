//! When a pod's files are counted again. Pure; time is a parameter.
//!
//! A pod that used no processor time has written nothing. One that did is looked at after a pause that follows its pace,
//! or as soon as the disk has lost as much as the pod has room for. A walk takes at most a twentieth of the time.

use std::time::{Duration, Instant};

const SHORTEST: Duration = Duration::from_secs(10);
const LONGEST: Duration = Duration::from_secs(300);
/// Pauses are at least so many times as long as the walk before them.
const REST: u32 = 20;

/// Cheap figures that change when a pod writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Signs {
    /// Used by the pod so far; 0: nobody knows.
    pub(super) cpu_ns: u64,
    /// Free bytes of the disk.
    pub(super) free: u64,
}

/// What a walk has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Look {
    pub(super) began: Instant,
    pub(super) took: Duration,
    /// As they were before it.
    pub(super) signs: Signs,
    pub(super) used: u64,
    /// Bytes up to the nearest limit.
    pub(super) room: u64,
}

/// One pod's state between looks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Watch {
    /// `None`: the pod is over its limit, and about to end.
    look: Option<Look>,
    pause: Duration,
}

impl Watch {
    pub(super) fn over() -> Watch {
        Watch { look: None, pause: LONGEST }
    }

    /// After a look at a pod; `former` is what was known before.
    pub(super) fn after(former: Option<&Watch>, look: Look) -> Watch {
        let before = former.and_then(|watch| Some((watch.look?, watch.pause)));
        let pause = match before {
            None => SHORTEST,
            Some((before, pause)) if look.used <= before.used => pause * 2,
            // At its pace the pod is halfway to its limit by then.
            Some((before, _)) => {
                let spent = look.began.duration_since(before.began).as_millis();
                let left = spent * u128::from(look.room) / u128::from(look.used - before.used) / 2;
                Duration::from_millis(u64::try_from(left).unwrap_or(u64::MAX))
            }
        };
        Watch { look: Some(look), pause: pause.clamp(SHORTEST, LONGEST) }
    }

    pub(super) fn is_due(&self, now: Instant, signs: Signs) -> bool {
        let Some(last) = &self.look else { return false };
        let idle = signs.cpu_ns != 0 && signs.cpu_ns == last.signs.cpu_ns;
        let since = now.duration_since(last.began);
        let disk_fills = last.signs.free.saturating_sub(signs.free) >= last.room;
        !idle && since >= last.took * REST && (since >= self.pause || disk_fills)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn look(began: Instant, used: u64) -> Look {
        Look {
            began,
            took: Duration::from_millis(1),
            signs: Signs { cpu_ns: 5, free: 1000 * MIB },
            used: used * MIB,
            room: (100 - used) * MIB,
        }
    }

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn an_idle_pod_is_never_walked_and_a_quiet_one_ever_less() {
        let start = Instant::now();
        let busy = |cpu_ns| Signs { cpu_ns, free: 1000 * MIB };
        let mut watch = Watch::after(None, look(start, 1));
        assert!(!watch.is_due(start + seconds(100_000), busy(5)));
        assert!(watch.is_due(start + seconds(10), busy(6)) && !watch.is_due(start + seconds(9), busy(6)));
        for pause in [20, 40, 80, 160, 300, 300] {
            watch = Watch::after(Some(&watch), look(start, 1));
            assert_eq!(watch.pause, seconds(pause));
        }
        assert!(watch.is_due(start + seconds(300), busy(0)), "without figures time alone decides");
    }

    #[test]
    fn a_pod_that_grows_is_looked_at_on_its_way_to_the_limit() {
        let start = Instant::now();
        let first = Watch::after(None, look(start, 0));
        let slow = Watch::after(Some(&first), look(start + seconds(100), 50));
        assert_eq!(slow.pause, seconds(50));
        let signs = |free| Signs { cpu_ns: 9, free: free * MIB };
        let soon = start + seconds(101);
        assert!(!slow.is_due(soon, signs(951)) && slow.is_due(soon, signs(950)), "the disk has lost all its room");
    }

    #[test]
    fn a_long_walk_has_a_long_rest() {
        let start = Instant::now();
        let long = Watch::after(None, Look { took: seconds(30), ..look(start, 1) });
        let signs = Signs { cpu_ns: 9, free: 0 };
        assert!(!long.is_due(start + seconds(599), signs) && long.is_due(start + seconds(600), signs));
        assert!(!Watch::over().is_due(start + seconds(9999), signs));
    }
}
