//! Counts given as a number or as a percentage of a total, and the two bounds of a rolling update.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    Up,
    Down,
}

/// `value` of `total`. A string that is no percentage counts as nothing.
pub(crate) fn resolve(value: &IntOrString, total: i32, round: Round) -> i32 {
    objects::intstr::scaled(value, total, round == Round::Up).unwrap_or(0)
}

/// Resolves `maxSurge` and `maxUnavailable`. They are never both zero, or the rollout could not progress.
pub(crate) fn surge_and_unavailable(
    surge: Option<&IntOrString>,
    unavailable: Option<&IntOrString>,
    replicas: i32,
    default: &IntOrString,
) -> (i32, i32) {
    let surge = resolve(surge.unwrap_or(default), replicas, Round::Up);
    let unavailable = resolve(unavailable.unwrap_or(default), replicas, Round::Down);
    if surge == 0 && unavailable == 0 { (0, 1) } else { (surge, unavailable) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_round_as_asked() {
        let quarter = IntOrString::String("25%".into());
        assert_eq!(resolve(&quarter, 10, Round::Up), 3);
        assert_eq!(resolve(&quarter, 10, Round::Down), 2);
        assert_eq!(resolve(&IntOrString::Int(4), 10, Round::Up), 4);
        assert_eq!(resolve(&IntOrString::String("many".into()), 10, Round::Up), 0);
        assert_eq!(resolve(&IntOrString::String("9223372036854775807%".into()), 100, Round::Up), i32::MAX);
    }

    #[test]
    fn a_rolling_update_can_always_move() {
        let zero = IntOrString::Int(0);
        assert_eq!(surge_and_unavailable(Some(&zero), Some(&zero), 3, &zero), (0, 1));
        let quarter = IntOrString::String("25%".into());
        assert_eq!(surge_and_unavailable(None, None, 1, &quarter), (1, 0));
    }
}
