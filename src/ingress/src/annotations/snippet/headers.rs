//! The snippet directives that change headers.

use proxy::extension::{HeaderAction, SnippetHeader};
use proxy::internal::Options;

use crate::annotations::is_token;

/// Parses a header directive. Returns `None` for other directives and for unsupported forms.
pub(super) fn parse(words: &[String]) -> Option<Vec<SnippetHeader>> {
    let header = |action: HeaderAction, name: &str, value: &str| {
        let is_name = is_token(name) && !name.starts_with('-');
        is_name.then(|| SnippetHeader { action, name: name.to_owned(), value: value.to_owned() })
    };
    let pair = |action: HeaderAction, text: &str| {
        let (name, value) = text.split_once(':').unwrap_or((text, ""));
        header(action, name.trim(), value.trim())
    };
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["add_header", name, value] | ["add_header", name, value, "always"] => {
            Some(vec![header(HeaderAction::AddResponse, name, value)?])
        }
        ["proxy_set_header" | "grpc_set_header", name, value] => {
            Some(vec![header(HeaderAction::SetRequest, name, value)?])
        }
        ["proxy_hide_header" | "more_clear_headers", names @ ..] => {
            names.iter().map(|name| header(HeaderAction::SetResponse, name, "")).collect()
        }
        ["more_clear_input_headers", names @ ..] => {
            names.iter().map(|name| header(HeaderAction::SetRequest, name, "")).collect()
        }
        ["more_set_headers", pairs @ ..] => pairs.iter().map(|text| pair(HeaderAction::SetResponse, text)).collect(),
        ["more_set_input_headers", pairs @ ..] => {
            pairs.iter().map(|text| pair(HeaderAction::SetRequest, text)).collect()
        }
        _ => None,
    }
}

/// Applies a header that is the same for all requests. Nodes of all releases support these options.
pub(super) fn apply_constant(options: &mut Options, SnippetHeader { action, name, value }: SnippetHeader) {
    match (action, value.is_empty()) {
        (HeaderAction::SetRequest, false) if name.eq_ignore_ascii_case("host") => options.host = Some(value),
        (HeaderAction::SetRequest, false) => options.request_headers.set.push((name, value)),
        (HeaderAction::SetRequest | HeaderAction::CopyRequest, _) => options.request_headers.remove.push(name),
        (HeaderAction::SetResponse, false) => options.response_headers.set.push((name, value)),
        (HeaderAction::SetResponse, true) => options.response_headers.remove.push(name),
        (HeaderAction::AddResponse, false) => options.response_headers.add.push((name, value)),
        (HeaderAction::AddResponse, true) => {}
    }
}
