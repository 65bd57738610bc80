//! Paths into JSON that is embedded in a string, such as `data.settings\.json.host` in a ConfigMap.

use serde_json::Value;

use super::hash::escape_like_go;
use super::paths;
use crate::error::Result;

/// Changes a value inside embedded JSON on the path. Returns false if there is none, so that the path can be tried on
/// ordinary fields.
pub(super) fn change(
    object: &mut Value,
    steps: &[String],
    fresh: Option<&Value>,
    set: &mut dyn FnMut(&mut Value) -> Result<()>,
) -> bool {
    let held = (1..steps.len()).find_map(|at| match paths::find(object, &steps[..at]) {
        Some(Value::String(text)) => Some((at, text.clone())),
        _ => None,
    });
    let Some((at, text)) = held.filter(|(_, text)| text.trim_start().starts_with(['{', '['])) else { return false };
    let Ok(mut inner) = serde_json::from_str::<Value>(&text) else { return false };
    if !matches!(paths::change(&mut inner, &steps[at..], fresh, set), Ok(1..)) {
        return false;
    }
    let changed = written(&inner, &text);
    let mut put_back = |field: &mut Value| {
        // The path may also match other fields.
        if *field == text {
            *field = changed.as_str().into();
        }
        Ok(())
    };
    paths::change(object, &steps[..at], None, &mut put_back).is_ok()
}

/// Serializes on one line, unless the original was indented.
fn written(value: &Value, before: &str) -> String {
    let has_lines = before.contains('\n') && before.contains("  ");
    escape_like_go(&if has_lines { format!("{value:#}") } else { value.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn changed(text: &str, path: &str) -> Option<String> {
        let mut object = json!({"data": {"a.json": text, "other": text}});
        let mut set = |field: &mut Value| {
            *field = "new".into();
            Ok(())
        };
        let done = change(&mut object, &paths::steps(path), None, &mut set);
        assert_eq!(object["data"]["other"], text);
        done.then(|| object["data"]["a.json"].as_str().unwrap().to_owned())
    }

    #[test]
    fn a_value_within_json_is_replaced() {
        let path = "data.a\\.json.db.host";
        assert_eq!(
            changed(r#"{"db": {"host": "old", "port": 1}}"#, path).unwrap(),
            r#"{"db":{"host":"new","port":1}}"#
        );
        let lines = "{\n  \"db\": {\n    \"host\": \"new\"\n  }\n}";
        assert_eq!(changed(&lines.replace("new", "old"), path).unwrap(), lines);
        assert_eq!(changed(r#"{"db": {}}"#, path), None);
        assert_eq!((changed("db: {host: old}", path), changed("{}", "data.a\\.json")), (None, None));
    }
}
