//! The order of `--sort-by`: quantities by value, and other strings by bytes (`pod-10` before `pod-2`).

use std::cmp::Ordering;

use objects::quantity::Quantity;
use serde_json::Value;

/// Missing values sort first.
pub(crate) fn order(left: Option<&Value>, right: Option<&Value>) -> Ordering {
    let (Some(left), Some(right)) = (left, right) else { return left.is_some().cmp(&right.is_some()) };
    match (left, right) {
        (Value::String(left), Value::String(right)) => match (left.parse::<Quantity>(), right.parse::<Quantity>()) {
            (Ok(left), Ok(right)) => left.cmp(&right),
            (Err(_), Err(_)) => left.cmp(right),
            // Comparing these as text would not be transitive: 9 < 10 < 5x < 9.
            (left, right) => left.is_err().cmp(&right.is_err()),
        },
        (Value::Bool(left), Value::Bool(right)) => left.cmp(right),
        _ => left.as_f64().partial_cmp(&right.as_f64()).unwrap_or(Ordering::Equal),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sorts_other_strings_by_bytes_after_quantities() {
        let mut names = ["pod-2", "pod-10", "5x", "10", "9"].map(Value::from);
        names.sort_by(|a, b| order(Some(a), Some(b)));
        assert_eq!(names, ["9", "10", "5x", "pod-10", "pod-2"].map(Value::from));
    }

    #[test]
    fn sorts_quantities_by_value_and_missing_first() {
        let mut values = [Some(json!("1Gi")), Some(json!("900Mi")), None, Some(json!("2Ki"))];
        values.sort_by(|a, b| order(a.as_ref(), b.as_ref()));
        assert_eq!(values, [None, Some(json!("2Ki")), Some(json!("900Mi")), Some(json!("1Gi"))]);
        assert_eq!(order(Some(&json!(2)), Some(&json!(10))), Ordering::Less);
    }
}
