//! Limits on a Job's failed indexes and success policy, which keep its status small enough to store.
//!
//! A Job stored before these limits existed can still be suspended, resumed and deleted.

use k8s_openapi::api::batch::v1::{JobSpec, SuccessPolicyRule};

use crate::field::{Errors, Path};
use crate::validation::non_negative;

const MAX_FAILED_INDEXES: i32 = 100_000;
/// Above this many completions, `backoffLimitPerIndex` lowers the limits on parallelism and failed indexes.
const COMPLETIONS_SOFT_LIMIT: i32 = 100_000;
const HIGH_COMPLETIONS_LIMIT: i32 = 10_000;
pub(super) const MAX_SUCCESS_RULES: usize = 20;
/// The maximum length of a rule's `succeededIndexes`, in bytes.
const MAX_SUCCEEDED_INDEXES_BYTES: usize = 64 * 1024;

fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Validates a Job's counts against each other.
pub(super) fn numbers(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec) {
    let failed_path = &path.child("maxFailedIndexes");
    if let Some(failed) = spec.max_failed_indexes {
        if spec.backoff_limit_per_index.is_none() {
            errors.required(&path.child("backoffLimitPerIndex"), "when maxFailedIndexes is specified");
        }
        if !is_indexed(spec) {
            errors.invalid(failed_path, failed, "requires indexed completion mode");
        } else if spec.completions.is_some_and(|completions| failed > completions) {
            errors.invalid(failed_path, failed, "must be less than or equal to completions");
        }
        if failed > MAX_FAILED_INDEXES {
            errors.invalid(failed_path, failed, &format!("must be less than or equal to {MAX_FAILED_INDEXES}"));
        }
    }
    let many = spec.completions.is_some_and(|completions| completions > COMPLETIONS_SOFT_LIMIT);
    if !many || !is_indexed(spec) || spec.backoff_limit_per_index.is_none() {
        return;
    }
    if spec.max_failed_indexes.is_none() {
        errors.required(failed_path, &format!("must be specified when completions is above {COMPLETIONS_SOFT_LIMIT}"));
    }
    for (field, number) in [("parallelism", spec.parallelism), ("maxFailedIndexes", spec.max_failed_indexes)] {
        if let Some(number) = number.filter(|number| *number > HIGH_COMPLETIONS_LIMIT) {
            let detail = format!(
                "must be less than or equal to {HIGH_COMPLETIONS_LIMIT} when completions are above {COMPLETIONS_SOFT_LIMIT} and used with backoff \
                 limit per index"
            );
            errors.invalid(&path.child(field), number, &detail);
        }
    }
}

/// The rules of the success policy of an indexed job.
pub(super) fn success_policy(errors: &mut Errors, path: &Path<'_>, spec: &JobSpec) {
    let (Some(policy), Some(completions), true) = (&spec.success_policy, spec.completions, is_indexed(spec)) else {
        return;
    };
    let path = path.child("successPolicy");
    let rules = path.child("rules");
    if policy.rules.len() > MAX_SUCCESS_RULES {
        errors.too_many(&rules, policy.rules.len(), MAX_SUCCESS_RULES);
    }
    for (n, rule) in policy.rules.iter().enumerate().take(MAX_SUCCESS_RULES) {
        success_rule(errors, &rules.index(n), rule, completions);
    }
}

fn success_rule(errors: &mut Errors, path: &Path<'_>, rule: &SuccessPolicyRule, completions: i32) {
    let named = rule.succeeded_indexes.as_ref().map(|text| {
        let path = path.child("succeededIndexes");
        if text.len() > MAX_SUCCEEDED_INDEXES_BYTES {
            errors.too_long(&path, MAX_SUCCEEDED_INDEXES_BYTES);
            return i64::from(completions);
        }
        count(text, completions).unwrap_or_else(|error| {
            errors.invalid(&path, text, &format!("error parsing succeededIndexes: {error}"));
            0
        })
    });
    let Some(wanted) = rule.succeeded_count else { return };
    let path = &path.child("succeededCount");
    non_negative(errors, path, wanted);
    if wanted > completions {
        let detail = format!("must be less than or equal to {completions} (the number of specified completions)");
        errors.invalid(path, wanted, &detail);
    }
    if let Some(named) = named.filter(|named| i64::from(wanted) > *named) {
        let detail = format!(
            "must be less than or equal to {named} (the number of indexes in the specified succeededIndexes field)"
        );
        errors.invalid(path, wanted, &detail);
    }
}

fn disordered(previous: i64, current: i64) -> String {
    format!("non-increasing order, previous: {previous}, current: {current}")
}

/// Parses an interval such as `3-5` into its first and last index.
pub(super) fn interval(part: &str, completions: i32) -> Result<(i64, i64), String> {
    let index = |text: &str| match text.parse::<i64>() {
        Ok(index) if index >= i64::from(completions) => Err(format!("too large index: {text:?}")),
        Ok(index) => Ok(index),
        Err(_) => Err(format!("cannot convert string to integer for index: {text:?}")),
    };
    let mut limits = part.split('-');
    let (first, last, more) = (limits.next().unwrap_or_default(), limits.next(), limits.next());
    if more.is_some() {
        return Err(format!(
            "the fragment {part:?} violates the requirement that an index interval can have at most two parts \
             separated by '-'"
        ));
    }
    let first = index(first)?;
    let last = last.map(index).transpose()?;
    match last {
        Some(last) if first >= last => Err(disordered(first, last)),
        last => Ok((first, last.unwrap_or(first))),
    }
}

/// Counts the indexes in a string such as `1,3-5`.
pub(super) fn count(text: &str, completions: i32) -> Result<i64, String> {
    let (mut total, mut before) = (0, None);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let (first, last) = interval(part, completions)?;
        if let Some(before) = before.filter(|before| *before >= first) {
            return Err(disordered(before, first));
        }
        total += last - first + 1;
        before = Some(last);
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, strategy_for};

    fn refused(extra: Value) -> String {
        let mut spec = json!({"completionMode": "Indexed", "completions": 5, "parallelism": 5,
            "template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "b"}]}}});
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let context = Context { uid: "u-1", ..Context::sample(Some("default")) };
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let created = strategy.create(json!({"metadata": {"name": "j"}, "spec": spec}), &context);
        created.err().map(|status| status.message().replace("Job.batch \"j\" is invalid: ", "")).unwrap_or_default()
    }

    #[test]
    fn success_policy_indexes_must_be_in_range() {
        let rule = |indexes: &str| json!({"successPolicy": {"rules": [{"succeededIndexes": indexes}]}});
        for good in ["", "0", "0-4", "1,3-4"] {
            assert_eq!(refused(rule(good)), "", "{good}");
        }
        for (bad, why) in [
            ("0-2147483646", "too large index: \"2147483646\""),
            ("5", "too large index: \"5\""),
            ("3,1", "non-increasing order, previous: 3, current: 1"),
            ("2-2", "non-increasing order, previous: 2, current: 2"),
            ("a", "cannot convert string to integer for index: \"a\""),
        ] {
            let path = "spec.successPolicy.rules[0].succeededIndexes: Invalid value: ";
            assert_eq!(refused(rule(bad)), format!("{path}\"{bad}\": error parsing succeededIndexes: {why}"));
        }
        assert!(refused(rule(&"1".repeat(70_000))).contains("succeededIndexes: Too long: "));
        let both = json!({"successPolicy": {"rules": [{"succeededIndexes": "0-1", "succeededCount": 3}]}});
        assert!(
            refused(both)
                .ends_with("less than or equal to 2 (the number of indexes in the specified succeededIndexes field)")
        );
    }

    #[test]
    fn limits_max_failed_indexes() {
        let many = |extra: Value| {
            let mut all = json!({"completions": 200_000, "backoffLimitPerIndex": 1});
            all.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            refused(all)
        };
        assert_eq!(
            many(json!({})),
            "spec.maxFailedIndexes: Required value: must be specified when completions is above 100000"
        );
        assert!(many(json!({"maxFailedIndexes": 10_001})).starts_with("spec.maxFailedIndexes: Invalid value: 10001"));
        assert_eq!(many(json!({"maxFailedIndexes": 10_000})), "");
        assert!(refused(json!({"maxFailedIndexes": 1})).starts_with("spec.backoffLimitPerIndex: Required value"));
    }

    #[test]
    fn ratchets_jobs_stored_before_limits() {
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let context = Context { uid: "u-1", ..Context::sample(Some("default")) };
        let spec = json!({"completionMode": "Indexed", "completions": 5, "successPolicy": {"rules": [{"succeededIndexes": "0-4"}]},
            "template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "b"}]}}});
        let mut old = strategy.create(json!({"metadata": {"name": "j"}, "spec": spec}), &context).unwrap();
        old["metadata"]["resourceVersion"] = json!("1");
        old["spec"]["successPolicy"]["rules"][0]["succeededIndexes"] = json!("0-2147483646");
        let mut new = old.clone();
        new["spec"]["suspend"] = json!(true);
        assert!(strategy.update(Part::Main, new.clone(), &old, &context).is_ok());
        new["spec"]["maxFailedIndexes"] = json!(9);
        assert!(strategy.update(Part::Main, new, &old, &context).is_err());
    }
}
