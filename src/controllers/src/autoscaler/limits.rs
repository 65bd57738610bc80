//! Normalizes the desired replica count: min and max replicas, scaling policies and stabilization windows.
//! [`ScaleHistory`] holds past recommendations and scale events; after a restart it starts from the current count.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscalerBehavior, HorizontalPodAutoscalerSpec,
};

/// The default scale-down stabilization window.
const DOWNSCALE_STABILIZATION_SECONDS: i32 = 300;
/// The longest window that an autoscaler may have.
const MAX_WINDOW: SignedDuration = SignedDuration::from_hours(1);

type Dated = (Timestamp, i32);

/// Past recommendations and scale events of one HPA.
#[derive(Debug, Default)]
pub(super) struct ScaleHistory {
    recommendations: Vec<Dated>,
    added: Vec<Dated>,
    removed: Vec<Dated>,
}

/// A reason and its message.
pub(super) type ConditionReason = (&'static str, &'static str);

/// The replica count to set, and the reasons for the `AbleToScale` and `ScalingLimited` conditions.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NormalizedReplicas {
    pub(super) replicas: i32,
    pub(super) able: ConditionReason,
    pub(super) limited: bool,
    pub(super) limit: ConditionReason,
}

const READY: ConditionReason = ("ReadyForNewScale", "recommended size matches current size");
const LOWER_BEFORE: ConditionReason = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const HIGHER_BEFORE: ConditionReason = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const IN_RANGE: ConditionReason = ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_MANY: ConditionReason =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: ConditionReason = ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_FAST_UP: ConditionReason =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const TOO_FAST_DOWN: ConditionReason =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

/// The sum of the replica changes in the last `seconds`.
fn within(events: &[Dated], seconds: i32, now: Timestamp) -> i32 {
    let window = SignedDuration::from_secs(seconds.into());
    let recent = events.iter().filter(|(at, _)| now.duration_since(*at) < window);
    recent.fold(0, |sum: i32, (_, change)| sum.saturating_add(*change))
}

impl ScaleHistory {
    /// Records the current count on the first sync, so that the HPA does not scale down immediately.
    pub(super) fn begin(&mut self, current: i32, now: Timestamp) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now, current));
        }
    }

    /// Records a scale event.
    pub(super) fn scaled(&mut self, from: i32, to: i32, now: Timestamp) {
        let (events, change) =
            if to > from { (&mut self.added, to - from) } else { (&mut self.removed, from.saturating_sub(to)) };
        events.push((now, change));
    }

    /// Records the recommendation `desired` and returns the count to apply.
    pub(super) fn normalize(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        desired: i32,
        now: Timestamp,
    ) -> NormalizedReplicas {
        for events in [&mut self.recommendations, &mut self.added, &mut self.removed] {
            events.retain(|(at, _)| now.duration_since(*at) <= MAX_WINDOW);
        }
        let (stable, able) = self.stabilized(spec.behavior.as_ref(), current, desired, now);
        self.recommendations.push((now, desired));
        let able = if stable == desired { READY } else { able };
        let (replicas, limit) = match &spec.behavior {
            Some(behavior) => self.stepped(behavior, spec, current, stable, now),
            None => bounded(spec, current, stable),
        };
        NormalizedReplicas { replicas, able, limited: replicas != stable, limit }
    }

    /// The recommendation within the stabilization windows that is closest to the current count.
    fn stabilized(
        &self,
        behavior: Option<&HorizontalPodAutoscalerBehavior>,
        current: i32,
        desired: i32,
        now: Timestamp,
    ) -> (i32, ConditionReason) {
        let window = |rules: Option<&HPAScalingRules>, otherwise| {
            let seconds = rules.and_then(|rules| rules.stabilization_window_seconds).unwrap_or(otherwise);
            SignedDuration::from_secs(seconds.into())
        };
        let up = window(behavior.and_then(|behavior| behavior.scale_up.as_ref()), 0);
        let down = window(behavior.and_then(|behavior| behavior.scale_down.as_ref()), DOWNSCALE_STABILIZATION_SECONDS);
        let recent = |window| {
            let recent = self.recommendations.iter().filter(move |(at, _)| now.duration_since(*at) < window);
            recent.map(|(_, replicas)| *replicas).chain([desired])
        };
        let lowest = recent(up).min().unwrap_or(desired);
        let highest = recent(down).max().unwrap_or(desired);
        let why = if desired >= current { LOWER_BEFORE } else { HIGHER_BEFORE };
        if behavior.is_none() {
            // Without `behavior`, the highest recommendation wins in either direction.
            return (highest, HIGHER_BEFORE);
        }
        (current.max(lowest).min(highest), why)
    }

    /// Applies min and max replicas and the scaling policies.
    fn stepped(
        &self,
        behavior: &HorizontalPodAutoscalerBehavior,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        desired: i32,
        now: Timestamp,
    ) -> (i32, ConditionReason) {
        if desired > current {
            let furthest = self.policy_limit(behavior.scale_up.as_ref(), current, true, now).max(current);
            let (most, why) =
                if spec.max_replicas > furthest { (furthest, TOO_FAST_UP) } else { (spec.max_replicas, TOO_MANY) };
            return if desired > most { (most, why) } else { (desired, IN_RANGE) };
        }
        if desired < current {
            let (furthest, min) =
                (self.policy_limit(behavior.scale_down.as_ref(), current, false, now).min(current), min_replicas(spec));
            let (fewest, why) = if min < furthest { (furthest, TOO_FAST_DOWN) } else { (min, TOO_FEW) };
            return if desired < fewest { (fewest, why) } else { (desired, IN_RANGE) };
        }
        (desired, IN_RANGE)
    }

    /// The limit that one direction's policies allow, relative to the count at the start of each policy's period.
    fn policy_limit(&self, rules: Option<&HPAScalingRules>, current: i32, is_up: bool, now: Timestamp) -> i32 {
        let Some(rules) = rules else { return if is_up { i32::MAX } else { 0 } };
        let select = rules.select_policy.as_deref();
        if select == Some("Disabled") {
            return current;
        }
        let proposals = rules.policies.iter().flatten().map(|policy| {
            let added = within(&self.added, policy.period_seconds, now);
            let removed = within(&self.removed, policy.period_seconds, now);
            let start = current.saturating_sub(added).saturating_add(removed);
            match (policy.type_.as_str(), is_up) {
                ("Percent", true) => percent_of(start, 100_i64 + i64::from(policy.value), true),
                ("Percent", false) => percent_of(start, 100_i64 - i64::from(policy.value), false),
                (_, true) => start.saturating_add(policy.value),
                (_, false) => start.saturating_sub(policy.value),
            }
        });
        // `Min` is the smallest change, whatever its direction.
        let found = if is_up == (select == Some("Min")) { proposals.min() } else { proposals.max() };
        found.unwrap_or(current)
    }
}

/// A percentage of a count. Scale-up rounds up, or a single pod could never grow.
fn percent_of(of: i32, percent: i64, round_up: bool) -> i32 {
    let hundredths = i64::from(of) * percent;
    let whole = hundredths / 100 + i64::from(round_up && hundredths % 100 > 0);
    i32::try_from(whole).unwrap_or(if whole > 0 { i32::MAX } else { 0 })
}

pub(super) fn min_replicas(spec: &HorizontalPodAutoscalerSpec) -> i32 {
    spec.min_replicas.unwrap_or(1)
}

/// The limit without `spec.behavior`: one step scales up to at most twice the current replicas, or to four.
fn bounded(spec: &HorizontalPodAutoscalerSpec, current: i32, desired: i32) -> (i32, ConditionReason) {
    let step = current.saturating_mul(2).max(4);
    let (most, why) = if spec.max_replicas > step { (step, TOO_FAST_UP) } else { (spec.max_replicas, TOO_MANY) };
    match desired {
        _ if desired < min_replicas(spec) => (min_replicas(spec), TOO_FEW),
        _ if desired > most => (most, why),
        _ => (desired, IN_RANGE),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn spec(behavior: &Value) -> HorizontalPodAutoscalerSpec {
        let target = json!({"kind": "Deployment", "name": "web"});
        let spec = json!({"minReplicas": 2, "maxReplicas": 100, "scaleTargetRef": target, "behavior": behavior});
        serde_json::from_value(spec).unwrap()
    }

    fn rules(policies: &[(&str, i32, i32)], select: &str, window: i32) -> Value {
        let policy =
            |(kind, value, period): &(&str, i32, i32)| json!({"type": kind, "value": value, "periodSeconds": period});
        let policies: Vec<Value> = policies.iter().map(policy).collect();
        json!({"policies": policies, "selectPolicy": select, "stabilizationWindowSeconds": window})
    }

    #[test]
    fn default_behavior_limits_steps_and_stabilizes_five_minutes() {
        let (mut history, spec) = (ScaleHistory::default(), spec(&Value::Null));
        let up = history.normalize(&spec, 3, 50, at(0));
        assert_eq!((up.replicas, up.able, up.limited, up.limit), (6, READY, true, TOO_FAST_UP));
        let down = history.normalize(&spec, 6, 3, at(299));
        assert_eq!((down.replicas, down.able.0, down.limit), (12, "ScaleDownStabilized", TOO_FAST_UP));
        let later = history.normalize(&spec, 6, 1, at(600));
        assert_eq!((later.replicas, later.able, later.limit), (2, READY, TOO_FEW));
        let most = ScaleHistory::default().normalize(&spec, 90, 200, at(0));
        assert_eq!((most.replicas, most.limit), (100, TOO_MANY));
    }

    #[test]
    fn initial_replicas_are_kept_for_the_window() {
        let (mut history, spec) = (ScaleHistory::default(), spec(&Value::Null));
        history.begin(10, at(0));
        assert_eq!(history.normalize(&spec, 10, 2, at(60)).replicas, 10);
        assert_eq!(history.normalize(&spec, 10, 2, at(301)).replicas, 2);
    }

    /// The limit for scaling up or down from 10 replicas, after 5 were added and 2 removed ten seconds ago.
    fn policy_limit(policies: &[(&str, i32, i32)], select: &str, is_up: bool) -> i32 {
        let rules: HPAScalingRules = serde_json::from_value(rules(policies, select, 0)).unwrap();
        let mut history = ScaleHistory::default();
        history.scaled(5, 10, at(0));
        history.scaled(12, 10, at(0));
        history.policy_limit(Some(&rules), 10, is_up, at(10))
    }

    #[test]
    fn policies_count_from_the_beginning_of_their_period() {
        let both = [("Pods", 4, 15), ("Percent", 100, 15)];
        for (policies, select, up, down) in [
            (&[("Pods", 4, 5)][..], "Max", 14, 6),
            (&[("Pods", 4, 15)], "Max", 11, 3),
            (&[("Percent", 50, 15)], "Max", 11, 3),
            (&both, "Max", 14, 0),
            (&both, "Min", 11, 3),
            (&both, "Disabled", 10, 10),
        ] {
            let found = (policy_limit(policies, select, true), policy_limit(policies, select, false));
            assert_eq!(found, (up, down), "{policies:?} {select}");
        }
        assert_eq!(percent_of(1, 110, true), 2, "a single pod gets company");
    }

    #[test]
    fn large_scale_events_do_not_overflow() {
        let mut history = ScaleHistory::default();
        history.scaled(1, i32::MAX, at(0));
        history.scaled(1, i32::MAX, at(1));
        assert_eq!(within(&history.added, 15, at(2)), i32::MAX);
    }

    #[test]
    fn windows_hold_back_both_directions() {
        let quick = rules(&[("Percent", 1000, 15)], "Max", 60);
        let spec = spec(&json!({"scaleUp": quick, "scaleDown": quick}));
        let mut history = ScaleHistory::default();
        history.begin(10, at(0));
        let up = history.normalize(&spec, 10, 20, at(30));
        assert_eq!((up.replicas, up.able), (10, LOWER_BEFORE));
        let up = history.normalize(&spec, 10, 20, at(61));
        assert_eq!((up.replicas, up.able, up.limited), (20, READY, false));
        let down = history.normalize(&spec, 20, 5, at(90));
        assert_eq!((down.replicas, down.able), (20, HIGHER_BEFORE));
        assert_eq!(history.normalize(&spec, 20, 5, at(122)).replicas, 5);
    }
}
