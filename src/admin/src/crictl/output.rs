//! The output formats of `rk crictl -o`.

use super::options::Form;
use anyhow::Context;
use serde_json::Value;

/// The length of a truncated ID in tables.
const SHORT_ID_LENGTH: usize = 13;

pub(super) fn short(id: &str, is_whole: bool) -> String {
    if is_whole { id.to_owned() } else { id.chars().take(SHORT_ID_LENGTH).collect() }
}

/// Prints `value` in the given format. `template` is only used for Go templates.
pub(super) fn write(value: &Value, form: Form, template: Option<&str>) -> anyhow::Result<String> {
    match form {
        Form::Json => Ok(format!("{value:#}\n")),
        Form::Yaml => kubectl::format_value(value, "yaml").map_err(anyhow::Error::msg),
        Form::GoTemplate => {
            let template = template.context("-o go-template needs a --template")?;
            let text = kubectl::format_value(value, &format!("go-template={template}")).map_err(anyhow::Error::msg)?;
            Ok(format!("{text}\n"))
        }
        Form::Table => Ok(lines(value)),
    }
}

/// Formats a single object as `name: value` lines.
fn lines(value: &Value) -> String {
    let status = &value["status"];
    let fields = status.as_object().into_iter().flatten();
    let fields = fields.chain(status["metadata"].as_object().into_iter().flatten());
    let lines = fields.filter_map(|(name, value)| match value {
        Value::String(text) if !text.is_empty() => Some(format!("{name}: {}\n", host::terminal::sanitize_line(text))),
        Value::Number(number) => Some(format!("{name}: {number}\n")),
        _ => None,
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn writes_the_requested_format() {
        let value = json!({"status": {"id": "a", "labels": {}, "metadata": {"name": "web", "attempt": 2}}});
        assert_eq!(write(&value, Form::Table, None).unwrap(), "id: a\nattempt: 2\nname: web\n");
        assert_eq!(write(&value, Form::GoTemplate, Some("{{.status.id}}")).unwrap(), "a\n");
        assert!(write(&value, Form::GoTemplate, None).is_err());
        let yaml = write(&value, Form::Yaml, None).unwrap();
        assert!(yaml.starts_with("status:\n  id: a\n"), "{yaml}");
        let again: Value = serde_json::from_str(&write(&value, Form::Json, None).unwrap()).unwrap();
        assert_eq!(again, value);
    }
}
