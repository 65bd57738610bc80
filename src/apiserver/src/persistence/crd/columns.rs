//! Evaluates a custom resource's additional printer columns.

use jiff::Timestamp;
use objects::duration::age;
use objects::jsonpath::{Template, shown};
use serde_json::Value;

/// Limits the values that the path of one cell may visit.
const MAX_VISITS: usize = 20_000;

#[derive(Debug, Clone)]
pub(crate) struct PrintedColumn {
    /// `None` if the CRD's JSONPath is invalid.
    path: Option<Template>,
    kind: String,
}

impl PrintedColumn {
    pub(crate) fn new(path: &str, kind: &str) -> Self {
        Self { path: Template::parse(&format!("{{{path}}}")).ok(), kind: kind.to_owned() }
    }
}

/// The cell of one column. As upstream, only the first match is used.
pub(crate) fn cell(column: &PrintedColumn, object: &Value, now: Timestamp) -> Value {
    let found = column.path.as_ref().and_then(|path| path.find_within(object, MAX_VISITS).ok());
    let Some(first) = found.and_then(|found| found.first().copied()) else { return Value::Null };
    match (column.kind.as_str(), first) {
        ("date", Value::String(text)) if text.is_empty() => "<unknown>".into(),
        ("date", Value::String(text)) => match text.parse::<Timestamp>() {
            Ok(at) => age(at, now).into(),
            Err(_) => "<invalid>".into(),
        },
        // Truncate the fraction.
        ("integer", Value::Number(number)) if number.is_f64() => {
            let whole = number.as_f64().map(|number| format!("{:.0}", number.trunc()));
            whole.and_then(|whole| whole.parse::<i64>().ok()).into()
        }
        ("integer" | "number", Value::Number(_)) | ("boolean", Value::Bool(_)) => first.clone(),
        ("string", other) if !other.is_null() => shown(other).into(),
        // Values whose type differs from the column's are not shown.
        _ => Value::Null,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cell_has_the_column_type_or_is_null() {
        let object = json!({"spec": {"text": "bar", "none": "", "real": 3.94, "number": 10, "list": [1, 2, 3],
            "names": [{"a": "x"}, {"a": "y"}]}});
        for (kind, path, expected) in [
            ("string", ".spec.text", json!("bar")),
            ("integer", ".spec.number", json!(10)),
            ("integer", ".spec.real", json!(3)),
            ("number", ".spec.real", json!(3.94)),
            ("date", ".spec.none", json!("<unknown>")),
            ("integer", ".spec.text", json!(null)),
            ("boolean", ".spec.number", json!(null)),
            ("date", ".spec.text", json!("<invalid>")),
            ("string", ".spec.number", json!("10")),
            ("string", ".spec.list", json!("[1,2,3]")),
            ("string", ".spec.names[*].a", json!("x")),
        ] {
            let column = PrintedColumn::new(path, kind);
            assert_eq!(cell(&column, &object, Timestamp::UNIX_EPOCH), expected, "{kind} {path}");
        }
    }

    #[test]
    fn columns_support_all_of_jsonpath_with_bounded_work() {
        let object = json!({"metadata": {"annotations": {"a.b/c": "x"}}, "status": {
            "conditions": [{"type": "A", "status": "False"}, {"type": "Ready", "status": "True"}], "n": [1, 2]}});
        for (path, expected) in [
            (r#".status.conditions[?(@.type=="Ready")].status"#, json!("True")),
            (r#".status.conditions[?(@.status != "False")].type"#, json!("Ready")),
            (".status.conditions[-1:].type", json!("Ready")),
            (".status.n[?(@ > 1)]", json!("2")),
            ("..type", json!("A")),
            (".metadata.annotations['a.b/c']", json!("x")),
            (r".metadata.annotations.a\.b/c", json!("x")),
            (".status.missing", json!(null)),
            (".status.n[5]", json!(null)),
            (".status.n[", json!(null)),
            (&format!(".status.n{}", "['$','$','$']".repeat(40)), json!(null)),
        ] {
            assert_eq!(cell(&PrintedColumn::new(path, "string"), &object, Timestamp::UNIX_EPOCH), expected, "{path}");
        }
    }
}
