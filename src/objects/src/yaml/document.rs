//! Splits a file into documents before parsing, so that an invalid document does not affect the others.

use serde::de::IgnoredAny;

/// A part of a file, to be given to [`super::read`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Document<'t> {
    /// The 1-based line number in the file.
    pub first_line: usize,
    pub text: &'t str,
}

/// The documents of a YAML or JSON file. Extra separators are ignored.
pub fn documents(text: &str) -> Vec<Document<'_>> {
    let mut found = Vec::new();
    let (mut begin, mut first_line) = objects(text, &mut found);
    // `directed` means that directives were seen. They belong to the document after the next separator.
    let (mut at, mut filled, mut directed) = (begin, false, false);
    for (line, content) in (first_line..).zip(text[begin..].split_inclusive('\n')) {
        if is_separator(content) {
            if filled {
                found.push(Document { first_line, text: &text[begin..at] });
            }
            if filled || !directed {
                (begin, first_line) = (at, line);
            }
            // In `--- {a: 1}`, the content starts on the separator line.
            (filled, directed) = (has_content(&content[3..]), false);
        } else if !filled && !directed && content.starts_with('%') {
            (begin, first_line, directed) = (at, line, true);
        } else {
            filled |= has_content(content);
        }
        at += content.len();
    }
    if filled {
        found.push(Document { first_line, text: &text[begin..] });
    }
    found
}

/// Splits concatenated JSON objects, which need no separator. Returns the offset and line at which they end.
fn objects<'t>(text: &'t str, found: &mut Vec<Document<'t>>) -> (usize, usize) {
    let (mut end, mut line) = (0, 1);
    if !text.trim_start().starts_with('{') {
        return (end, line);
    }
    let mut stream = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    while let Some(Ok(_)) = stream.next() {
        let object = &text[end..stream.byte_offset()];
        found.push(Document { first_line: line, text: object });
        line += object.matches('\n').count();
        end += object.len();
    }
    (end, line)
}

fn is_separator(line: &str) -> bool {
    line.strip_prefix("---").is_some_and(|rest| rest.is_empty() || rest.starts_with(char::is_whitespace))
}

/// Comments, directives and the document end marker are not content.
fn has_content(line: &str) -> bool {
    let line = line.trim();
    !(line.is_empty() || line.starts_with(['#', '%']) || line == "...")
}
