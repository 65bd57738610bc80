//! Upstream's limits, and how it words that one is exceeded.

/// Of one evaluation.
pub const EVALUATION: u64 = 1_000_000;
/// Of all rules of a custom resource, or all expressions of a policy, for one request.
pub const REQUEST: u64 = 10_000_000;
/// Of a webhook's or policy's match conditions for one request.
pub const MATCH_CONDITIONS: u64 = 2_500_000;
/// Of one rule in a custom resource's schema, as estimated: see [`crate::Occurrence`].
pub const RULE: u64 = 10_000_000;
/// Of all rules of a custom resource's schema, as estimated.
pub const SCHEMA: u64 = 100_000_000;

/// What to say of an estimate above its limit: `estimated rule cost exceeds budget by factor of 12.4x (…)`.
pub fn excess(name: &str, cost: u64, limit: u64) -> Option<String> {
    if cost <= limit {
        return None;
    }
    #[expect(clippy::cast_precision_loss, reason = "a factor for people")]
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
    fn the_excess_is_a_factor() {
        assert_eq!(excess("estimated rule cost", 10, 10), None);
        assert!(excess("estimated rule cost", 124, 10).unwrap().contains("by factor of 12.4x (try"));
        assert!(excess("estimated rule cost", u64::MAX, 10).unwrap().contains("more than 100x"));
    }
}
