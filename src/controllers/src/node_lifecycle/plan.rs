//! Computes when a pod must be evicted from a node with `NoExecute` taints. No I/O: the time is a parameter.

use std::time::Duration;

use k8s_openapi::api::core::v1::Taint;
use objects::nodes::tolerates;
use objects::pods::CachedPod;
use tokio::time::Instant;

/// How long the pod tolerates the taints; `None` means indefinitely.
pub(super) fn toleration_period(pod: &CachedPod, taints: &[&Taint]) -> Option<Duration> {
    let tolerations = pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or_default();
    let mut shortest = None;
    for taint in taints {
        let Some(used) = tolerations.iter().find(|toleration| tolerates(toleration, taint)) else {
            return Some(Duration::ZERO);
        };
        if let Some(seconds) = used.toleration_seconds {
            let stay = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
            shortest = Some(shortest.map_or(stay, |shortest: Duration| shortest.min(stay)));
        }
    }
    shortest
}

/// A pod that is scheduled for eviction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingEviction {
    pub(super) uid: String,
    pub(super) since: Instant,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum EvictionDecision {
    Keep,
    Evict,
    EvictIn(Duration),
}

/// Decides whether to evict the pod, and updates its `pending` eviction.
pub(super) fn decide(
    pod: &CachedPod,
    taints: &[&Taint],
    pending: &mut Option<PendingEviction>,
    now: Instant,
) -> EvictionDecision {
    let Some(stay) = toleration_period(pod, taints) else {
        *pending = None;
        return EvictionDecision::Keep;
    };
    let uid = pod.metadata.uid.clone().unwrap_or_default();
    let since = pending.take().filter(|s| s.uid == uid).map_or(now, |s| s.since);
    *pending = Some(PendingEviction { uid, since });
    let left = stay.saturating_sub(now.duration_since(since));
    if left.is_zero() { EvictionDecision::Evict } else { EvictionDecision::EvictIn(left) }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Toleration;

    use super::*;
    use crate::pods::fixture::ready;

    fn taint(key: &str) -> Taint {
        Taint { key: key.into(), effect: "NoExecute".into(), ..Taint::default() }
    }

    fn tolerating(key: &str, seconds: Option<i64>) -> CachedPod {
        let mut pod = ready("a", "n", 0);
        pod.spec.as_mut().unwrap().tolerations = Some(vec![Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            toleration_seconds: seconds,
            ..Toleration::default()
        }]);
        pod
    }

    #[test]
    fn evicts_after_toleration_seconds_or_immediately() {
        let (taint, now) = (taint("down"), Instant::now());
        let mut pending = None;
        let pod = tolerating("down", Some(300));
        assert_eq!(decide(&pod, &[&taint], &mut pending, now), EvictionDecision::EvictIn(Duration::from_secs(300)));
        let later = now + Duration::from_secs(299);
        assert_eq!(decide(&pod, &[&taint], &mut pending, later), EvictionDecision::EvictIn(Duration::from_secs(1)));
        assert_eq!(decide(&pod, &[&taint], &mut pending, now + Duration::from_secs(300)), EvictionDecision::Evict);
        assert_eq!(decide(&tolerating("other", None), &[&taint], &mut None, now), EvictionDecision::Evict);
        assert_eq!(decide(&tolerating("down", None), &[&taint], &mut None, now), EvictionDecision::Keep);
    }

    #[test]
    fn timer_resets_for_new_taint_or_new_pod() {
        let (taint, now) = (taint("down"), Instant::now());
        let mut pod = tolerating("down", Some(60));
        let mut pending = None;
        decide(&pod, &[&taint], &mut pending, now);
        let later = now + Duration::from_secs(50);
        assert_eq!(decide(&pod, &[], &mut pending, later), EvictionDecision::Keep);
        assert_eq!(pending, None);
        assert_eq!(decide(&pod, &[&taint], &mut pending, later), EvictionDecision::EvictIn(Duration::from_secs(60)));
        pod.metadata.uid = Some("successor".into());
        let last = later + Duration::from_secs(59);
        assert_eq!(decide(&pod, &[&taint], &mut pending, last), EvictionDecision::EvictIn(Duration::from_secs(60)));
    }

    #[test]
    fn the_least_tolerant_toleration_in_use_decides() {
        let mut pod = tolerating("a", Some(300));
        let mut more = tolerating("b", Some(5)).spec.unwrap().tolerations.take().unwrap();
        pod.spec.as_mut().unwrap().tolerations.as_mut().unwrap().append(&mut more);
        assert_eq!(toleration_period(&pod, &[&taint("a"), &taint("b")]), Some(Duration::from_secs(5)));
        assert_eq!(toleration_period(&pod, &[&taint("a")]), Some(Duration::from_secs(300)));
    }
}
