//! Shortens the errors that the server sends. An error repeats the invalid input, often several times, so a request could
//! otherwise cause a response of many times its own size.

use std::borrow::Cow;

use objects::json_tokenizer::split_string;
use objects::status::Status;
use serde_json::Value;

/// The limit on a quoted key or value, and on the object's name.
const MAX_VALUE_BYTES: usize = 1 << 10;
/// The limit on a cause, and on a message without its causes. Not all errors put quotes around the input.
const MAX_TEXT_BYTES: usize = 16 << 10;

/// The error with its long parts shortened. `None` if the error is short.
pub(crate) fn shortened(status: &Status) -> Option<Value> {
    if status.message().len() <= MAX_VALUE_BYTES {
        return None;
    }
    let mut error = serde_json::to_value(status).ok()?;
    if let Some(Value::String(name)) = error.pointer_mut("/details/name") {
        *name = keep_ends(name, MAX_VALUE_BYTES).into_owned();
    }

    // The message repeats the causes.
    let mut message_limit = MAX_TEXT_BYTES;
    let causes = error.pointer_mut("/details/causes").and_then(Value::as_array_mut);
    for cause in causes.into_iter().flatten().filter_map(Value::as_object_mut) {
        for part in cause.values_mut() {
            if let Value::String(text) = part {
                *text = shorten_text(text, MAX_TEXT_BYTES);
                message_limit += text.len();
            }
        }
    }
    error["message"] = shorten_text(status.message(), message_limit).into();
    Some(error)
}

fn shorten_text(text: &str, limit: usize) -> String {
    let mut short = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('"')
        && let Some((quoted, _)) = split_string(after.as_bytes())
    {
        let length = quoted.len();
        short.extend([before, "\"", &*keep_ends(&after[..length], MAX_VALUE_BYTES), "\""]);
        rest = &after[length + 1..];
    }
    short.push_str(rest);
    keep_ends(&short, limit).into_owned()
}

fn keep_ends(text: &str, limit: usize) -> Cow<'_, str> {
    if text.len() <= limit {
        return text.into();
    }
    let start = &text[..text.floor_char_boundary(limit / 2)];
    let end = &text[text.ceil_char_boundary(text.len() - limit / 2)..];
    format!("{start}...{end}").into()
}

#[cfg(test)]
mod tests {
    use objects::field::{Errors, Path};
    use objects::status::Qualified;

    use super::*;

    fn invalid(values: impl IntoIterator<Item = String>) -> Status {
        let mut errors = Errors::default();
        for value in values {
            errors.invalid(&Path::root("spec"), &value, "must be \"a\"");
        }
        Status::invalid(Qualified::new("", "Pod"), "web", errors.as_slice())
    }

    #[test]
    fn shows_the_ends_of_a_long_value_and_the_whole_reason() {
        let error = shortened(&invalid([format!("a\"{}z", "é".repeat(5000))])).unwrap();
        let cause = format!(r#"Invalid value: "a\"{}...{}z": must be "a""#, "é".repeat(254), "é".repeat(255));
        assert_eq!(error["details"]["causes"][0]["message"], cause);
        assert_eq!(error["message"], format!(r#"Pod "web" is invalid: spec: {cause}"#));
    }

    #[test]
    fn keeps_many_short_causes() {
        let status = invalid((0..1000).map(|number| number.to_string()));
        assert_eq!(shortened(&status), serde_json::to_value(&status).ok());
    }
}
