//! Removes expanded variables from the runtime's errors. Pure.
//!
//! An error can quote a container's program, whose variables may come from Secrets. Errors become
//! events and statuses, which users without access to Secrets can read. So they quote the text of the pod spec instead.

use k8s_openapi::api::core::v1::Container;
use runtime::ContainerSpec;

/// Text that starts with this many characters of an expansion is a quotation, even if its end was cut off.
const MIN_QUOTED_CHARACTERS: usize = 16;

/// `spec` is the result of expanding `container`.
pub(crate) fn unexpand(message: &str, container: &Container, spec: &ContainerSpec) -> String {
    let command = container.command.as_deref().unwrap_or_default();
    let args = container.args.as_deref().unwrap_or_default();
    // The first argument is the program if the image has no entrypoint.
    let program = command.first().or(args.first().filter(|_| args.len() == spec.args.len()));
    match (program, spec.args.first()) {
        (Some(written), Some(expanded)) if written != expanded && expanded.len() > 1 => {
            replace_quotations(message, expanded, written)
        }
        _ => message.to_owned(),
    }
}

fn replace_quotations(mut message: &str, expanded: &str, written: &str) -> String {
    let escaped = format!("{expanded:?}");
    let forms = [expanded, &escaped[1..escaped.len() - 1]];
    let mut result = String::new();
    while let Some(first) = message.chars().next() {
        let quoted_bytes = |form: &&str| {
            let common = || form.chars().zip(message.chars()).take_while(|(a, b)| a == b);
            let bytes: usize = common().map(|(character, _)| character.len_utf8()).sum();
            (bytes == form.len() || common().count() >= MIN_QUOTED_CHARACTERS).then_some(bytes)
        };
        let quoted = forms.iter().filter_map(quoted_bytes).max();
        match quoted {
            Some(_) => result.push_str(written),
            None => result.push(first),
        }
        message = &message[quoted.unwrap_or(first.len_utf8())..];
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn errors_quote_the_pod_spec() {
        let secret = "a long \"pass\"\nwörd";
        let spec = ContainerSpec { args: vec![format!("/db {secret}")], ..ContainerSpec::default() };
        let clean =
            |container: Value, message: &str| unexpand(message, &serde_json::from_value(container).unwrap(), &spec);
        for field in ["command", "args"] {
            let container = || json!({"name": "c", field: ["/db $(A)"]});
            for (message, expected) in [
                (format!("exec: \"/db {secret}\": stat /db {secret}: no"), "exec: \"/db $(A)\": stat /db $(A): no"),
                (format!("{:?} failed", spec.args[0]), "\"/db $(A)\" failed"),
                ("cut off: /db a long \"pass\"".to_owned(), "cut off: /db $(A)"),
            ] {
                assert_eq!(clean(container(), &message), expected);
            }
        }
        assert_eq!(clean(json!({"name": "c"}), "the image's pin"), "the image's pin");
    }
}
