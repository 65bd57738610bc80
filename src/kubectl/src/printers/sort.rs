//! The order of `--sort-by`: quantities by value, and strings in natural order (`pod-2` before `pod-10`).

use std::cmp::Ordering;

use objects::quantity::Quantity;
use serde_json::Value;

/// Missing values sort first.
pub(crate) fn order(left: Option<&Value>, right: Option<&Value>) -> Ordering {
    let (Some(left), Some(right)) = (left, right) else { return left.is_some().cmp(&right.is_some()) };
    match (left, right) {
        (Value::String(left), Value::String(right)) => match (left.parse::<Quantity>(), right.parse::<Quantity>()) {
            (Ok(left), Ok(right)) => left.cmp(&right),
            _ => natural(left, right),
        },
        (Value::Bool(left), Value::Bool(right)) => left.cmp(right),
        _ => left.as_f64().partial_cmp(&right.as_f64()).unwrap_or(Ordering::Equal),
    }
}

/// Compares runs of digits as numbers.
fn natural(left: &str, right: &str) -> Ordering {
    let (mut left, mut right) = (left, right);
    loop {
        let (Some(a), Some(b)) = (left.chars().next(), right.chars().next()) else {
            return left.len().cmp(&right.len());
        };
        if a.is_ascii_digit() && b.is_ascii_digit() {
            let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
            let ((a, after), (b, beyond)) = (left.split_at(digits(left)), right.split_at(digits(right)));
            let (short, other) = (a.trim_start_matches('0'), b.trim_start_matches('0'));
            match short.len().cmp(&other.len()).then_with(|| short.cmp(other)).then_with(|| a.len().cmp(&b.len())) {
                Ordering::Equal => (left, right) = (after, beyond),
                unequal => return unequal,
            }
        } else if a == b {
            (left, right) = (&left[a.len_utf8()..], &right[b.len_utf8()..]);
        } else {
            return a.cmp(&b);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sorts_names_in_natural_order() {
        let mut names = ["pod-10", "pod-2", "pod-1", "pod", "a"];
        names.sort_by(|a, b| natural(a, b));
        assert_eq!(names, ["a", "pod", "pod-1", "pod-2", "pod-10"]);
    }

    #[test]
    fn sorts_quantities_by_value_and_missing_first() {
        let mut values = [Some(json!("1Gi")), Some(json!("900Mi")), None, Some(json!("2Ki"))];
        values.sort_by(|a, b| order(a.as_ref(), b.as_ref()));
        assert_eq!(values, [None, Some(json!("2Ki")), Some(json!("900Mi")), Some(json!("1Gi"))]);
        assert_eq!(order(Some(&json!(2)), Some(&json!(10))), Ordering::Less);
    }
}
