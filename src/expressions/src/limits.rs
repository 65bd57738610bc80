//! Upstream's CEL cost limits, and its message for exceeding one.

/// The runtime cost limit of one evaluation.
pub const EVALUATION: u64 = 1_000_000;
/// The runtime cost limit per request, for all rules of a custom resource or all expressions of a policy.
pub const REQUEST: u64 = 10_000_000;
/// The runtime cost limit per request, for the match conditions of a webhook or policy.
pub const MATCH_CONDITIONS: u64 = 2_500_000;
/// The estimated cost limit of one CRD validation rule. See [`crate::Occurrence`].
pub const RULE: u64 = 10_000_000;
/// The estimated cost limit of all rules in a CRD schema.
pub const SCHEMA: u64 = 100_000_000;

/// The error for an estimate above its limit: `estimated rule cost exceeds budget by factor of 12.4x (…)`.
pub fn excess(name: &str, cost: u64, limit: u64) -> Option<String> {
    if cost <= limit {
        return None;
    }
    #[expect(clippy::cast_precision_loss, reason = "the factor is only displayed")]
    let factor = cost as f64 / limit as f64;
    let factor = if factor > 100.0 {
        "more than 100x".to_owned()
    } else if factor < 1.5 {
        format!("{factor:.6}x")
    } else {
        format!("{factor:.1}x")
    };
    Some(format!(
        "{name} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_excess_as_a_factor() {
        assert_eq!(excess("estimated rule cost", 10, 10), None);
        assert!(excess("estimated rule cost", 124, 10).unwrap().contains("by factor of 12.4x (try"));
        assert!(excess("estimated rule cost", u64::MAX, 10).unwrap().contains("more than 100x"));
    }
}
