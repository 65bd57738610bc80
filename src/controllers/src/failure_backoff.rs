//! Back-off for replacing pods that fail right after creation.
//!
//! A node may reject a pod repeatedly, for example if the template names a full node. Without back-off the owner would
//! create thousands of pods in minutes. The delay doubles after each such failure; a pod that ran for a while is
//! replaced at once.
//!
//! Failure counts are kept in memory, because the pods may be deleted. The time is a parameter.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ContainerStatus;
use objects::pods::CachedPod;
use parking_lot::Mutex;

use crate::pods;

const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(1);
/// The same as the maximum of CrashLoopBackOff.
const MAX_BACKOFF: SignedDuration = SignedDuration::from_secs(300);
/// The count resets after this long without a failure.
const RESET_AFTER: SignedDuration = SignedDuration::from_secs(600);
/// Only pods that fail within this time count.
const EARLY_FAILURE_WINDOW: SignedDuration = SignedDuration::from_secs(60);
/// A pod still pending after this time was not rejected; it waits for scheduling or images.
const PROBE_PERIOD: SignedDuration = SignedDuration::from_secs(10);

/// Consecutive failures.
struct FailureStreak {
    count: u32,
    /// When the last failure was observed.
    at: Timestamp,
}

impl FailureStreak {
    /// The remaining back-off.
    fn left(&self, now: Timestamp) -> Option<Duration> {
        let delay = (INITIAL_BACKOFF * 2_i32.pow((self.count - 1).min(16))).min(MAX_BACKOFF);
        Duration::try_from(delay - now.duration_since(self.at)).ok().filter(|left| !left.is_zero())
    }
}

/// Failures of one controller's pods, by owner and slot. A slot is a node, a pod name, or empty for interchangeable
/// pods.
#[derive(Default)]
pub(crate) struct FailureBackoff {
    owners: Mutex<HashMap<ObjectKey, HashMap<String, FailureStreak>>>,
}

impl FailureBackoff {
    /// How long to wait before replacing the terminated pod.
    pub(crate) fn delay(&self, owner: &ObjectKey, slot: &str, ended: &CachedPod, now: Timestamp) -> Option<Duration> {
        if !failed_at_once(ended) {
            return None;
        }
        let mut owners = self.owners.lock();
        let slots = owners.entry(owner.clone()).or_default();
        // Also drop entries from the future, in case the clock was set back.
        slots.retain(|_, series| (SignedDuration::ZERO..RESET_AFTER).contains(&now.duration_since(series.at)));
        let series = slots.entry(slot.to_owned()).or_insert(FailureStreak { count: 1, at: now });
        // Pods created together fail together, and count once.
        if created_at(ended).is_some_and(|made| made > series.at) {
            *series = FailureStreak { count: series.count.saturating_add(1), at: now };
        }
        series.left(now)
    }

    /// How many interchangeable pods the owner may create now, and when to check again.
    pub(crate) fn creation_budget(
        &self,
        owner: &ObjectKey,
        owned: &[Arc<CachedPod>],
        now: Timestamp,
    ) -> (usize, Option<Duration>) {
        match probe_state(owned, now) {
            ProbeState::Healthy => (usize::MAX, None),
            ProbeState::Probing => (0, Some(PROBE_PERIOD.unsigned_abs())),
            ProbeState::Failing(failed) => match self.delay(owner, "", failed, now) {
                Some(left) => (0, Some(left)),
                None => (1, None),
            },
        }
    }

    pub(crate) fn forget(&self, owner: &ObjectKey) {
        self.owners.lock().remove(owner);
    }
}

fn created_at(pod: &CachedPod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|time| time.0)
}

/// Excludes terminating pods, and pods with running containers, which another component marked as failed and the node
/// may report as healthy again.
fn failed_at_once(pod: &CachedPod) -> bool {
    let runs = |container: &ContainerStatus| container.state.as_ref().is_some_and(|state| state.running.is_some());
    let life = created_at(pod).zip(pods::ended_at(pod)).map(|(made, ended)| ended.duration_since(made));
    pods::is_failed(pod)
        && !pods::is_terminating(pod)
        && !pods::container_statuses(pod).iter().any(runs)
        && life.is_some_and(|life| life < EARLY_FAILURE_WINDOW)
}

/// What the latest failure means for an owner with interchangeable pods.
#[derive(Debug, PartialEq)]
enum ProbeState<'a> {
    Healthy,
    /// This pod failed immediately and none has started since, so allow only one probe pod.
    Failing(&'a CachedPod),
    /// A probe pod is starting.
    Probing,
}

fn probe_state(owned: &[Arc<CachedPod>], now: Timestamp) -> ProbeState<'_> {
    let Some(last) = owned.iter().filter(|pod| failed_at_once(pod)).max_by_key(|pod| created_at(pod)) else {
        return ProbeState::Healthy;
    };
    let is_recent = created_at(last).is_some_and(|at| now.duration_since(at) < RESET_AFTER);
    let since = || owned.iter().filter(|pod| created_at(pod) > created_at(last) && !pods::is_failed(pod));
    let is_taken = |pod: &Arc<CachedPod>| {
        pods::phase(pod) != "Pending" || created_at(pod).is_some_and(|made| now.duration_since(made) >= PROBE_PERIOD)
    };
    if !is_recent || since().any(is_taken) {
        ProbeState::Healthy
    } else if since().next().is_some() {
        ProbeState::Probing
    } else {
        ProbeState::Failing(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pods::fixture::{at, pod};

    fn made_at(second: i64, phase: &str) -> Arc<CachedPod> {
        let mut pod = pod(&format!("p-{second}"), phase);
        pod.metadata.creation_timestamp.as_mut().unwrap().0 = at(second);
        Arc::new(pod)
    }

    #[test]
    fn backoff_doubles_only_for_early_failures() {
        let (backoff, owner) = (FailureBackoff::default(), ObjectKey::new("ns", "web"));
        let (mut second, mut pauses) = (100, Vec::new());
        for _ in 0..10 {
            let pause = |now| backoff.delay(&owner, "", &made_at(second, "Failed"), at(now));
            let first = pause(second + 1).unwrap().as_secs();
            let end = second + 1 + i64::try_from(first).unwrap();
            assert_eq!((pause(end - 1).map(|left| left.as_secs()), pause(end)), (Some(1), None));
            pauses.push(first);
            second = end + 1;
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300]);
        let pause = |slot, made, now| backoff.delay(&owner, slot, &made_at(made, "Failed"), at(now));
        let one = Some(Duration::from_secs(1));
        assert_eq!(pause("other", second, second), one);
        assert_eq!(pause("", second + 700, second + 700), one, "long after");
        assert_eq!(pause("", second, second), one, "the clock was set back");
        let mut evicted = (*made_at(0, "Failed")).clone();
        let ended = serde_json::json!([{"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"terminated": {"exitCode": 137, "finishedAt": "1970-01-01T00:02:00Z"}}}]);
        evicted.status.as_mut().unwrap().container_statuses = serde_json::from_value(ended).unwrap();
        assert_eq!(backoff.delay(&owner, "", &evicted, at(120)), None);
        let running = serde_json::json!([{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
            "state": {"running": {}}}]);
        let mut given_up = (*made_at(100, "Failed")).clone();
        given_up.status.as_mut().unwrap().container_statuses = serde_json::from_value(running).unwrap();
        assert_eq!(backoff.delay(&owner, "", &given_up, at(101)), None);
    }

    #[test]
    fn allows_one_probe_pod_after_failure() {
        let (failed, trying, up) = (made_at(10, "Failed"), made_at(11, "Pending"), made_at(12, "Running"));
        assert_eq!(probe_state(std::slice::from_ref(&up), at(12)), ProbeState::Healthy);
        assert_eq!(probe_state(&[made_at(1, "Running"), failed.clone()], at(12)), ProbeState::Failing(&failed));
        assert_eq!(probe_state(&[failed.clone(), trying.clone()], at(12)), ProbeState::Probing);
        assert_eq!(
            probe_state(&[failed.clone(), trying.clone()], at(21)),
            ProbeState::Healthy,
            "nobody has refused it"
        );
        assert_eq!(probe_state(&[failed.clone(), trying, up], at(12)), ProbeState::Healthy);
        let mut deleted = (*failed).clone();
        deleted.metadata.deletion_timestamp = deleted.metadata.creation_timestamp.clone();
        assert_eq!(probe_state(&[Arc::new(deleted)], at(12)), ProbeState::Healthy);
        assert_eq!(probe_state(&[failed], at(700)), ProbeState::Healthy, "long ago");
    }
}
