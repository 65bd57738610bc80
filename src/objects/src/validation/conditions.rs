//! Validation of `metav1.Condition` lists.

use std::collections::HashSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::{labels, one_of};
use crate::field::{Errors, Path};
use crate::names;

const MAX_REASON: usize = 1 << 10;
const MAX_MESSAGE: usize = 32 << 10;

/// Go's zero time (1 January of year 1) in Unix seconds. Decoding uses it for a missing time.
const ZERO_TIME_SECONDS: i64 = -62_135_596_800;

/// `ValidateConditions`.
pub fn conditions(errors: &mut Errors, path: &Path<'_>, conditions: &[Condition]) {
    let mut seen = HashSet::with_capacity(conditions.len());
    for (n, condition) in conditions.iter().enumerate() {
        let path = &path.index(n);
        if !seen.insert(&condition.type_) {
            errors.duplicate(&path.child("type"), &condition.type_);
        }
        labels::name(errors, &path.child("type"), &condition.type_);
        one_of(errors, &path.child("status"), &condition.status, &["False", "True", "Unknown"]);
        if let Some(generation) = condition.observed_generation.filter(|generation| *generation < 0) {
            errors.invalid(&path.child("observedGeneration"), generation, "must be greater than or equal to zero");
        }
        if condition.last_transition_time.0.as_second() <= ZERO_TIME_SECONDS {
            errors.required(&path.child("lastTransitionTime"), "");
        }
        reason(errors, &path.child("reason"), &condition.reason);
        if condition.message.len() > MAX_MESSAGE {
            errors.too_long(&path.child("message"), MAX_MESSAGE);
        }
    }
}

fn reason(errors: &mut Errors, path: &Path<'_>, reason: &str) {
    if reason.is_empty() {
        return errors.required(path, "");
    }
    let is_word = |letter: u8| letter.is_ascii_alphanumeric() || letter == b'_';
    let bytes = reason.as_bytes();
    let fits = bytes.first().is_some_and(u8::is_ascii_alphabetic)
        && bytes.last().is_some_and(|last| is_word(*last))
        && bytes.iter().all(|letter| is_word(*letter) || matches!(letter, b',' | b':'));
    if !fits {
        let text = "a condition reason must start with alphabetic character, optionally followed by a string of \
                    alphanumeric characters or '_,:', and must end with an alphanumeric character or '_'";
        let examples = ["my_name", "MY_NAME", "MyName", "ReasonA,ReasonB", "ReasonA:ReasonB"];
        errors.invalid(path, reason, &names::regex_message(text, "[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?", &examples));
    }
    if reason.len() > MAX_REASON {
        errors.too_long(path, MAX_REASON);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_need_status_reason_and_unique_type() {
        let faults = |kind: &str, status: &str, reason: &str| {
            let condition = json!({"type": kind, "status": status, "reason": reason, "message": "",
                "lastTransitionTime": "2026-01-02T03:04:05Z"});
            let condition: Condition = serde_json::from_value(condition).unwrap();
            let (mut errors, fine) = (Errors::default(), Condition { type_: "Fine".to_owned(), ..condition.clone() });
            conditions(&mut errors, &Path::root("c"), &[fine, condition]);
            errors.as_slice().iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(faults("lab.example/Ready", "True", "AllGood"), [""; 0]);
        assert_eq!(faults("Fine", "True", "A"), ["c[1].type: Duplicate value: \"Fine\""]);
        assert!(faults("Ready", "Yes", "A")[0].contains("supported values: \"False\", \"True\", \"Unknown\""));
        assert_eq!(faults("Ready", "True", "")[0], "c[0].reason: Required value");
        assert!(faults("Ready", "True", "a b")[0].contains("a condition reason must start with"));
    }
}
