//! Parses the env files that one container writes to a volume for another (`fileKeyRef`). As upstream does, it supports
//! a subset of shell syntax: `NAME='value'`, multi-line values and comments. Pure.

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid environment variable format at line {line}: {what}")]
pub struct FormatError {
    line: usize,
    what: &'static str,
}

const BLANK: [char; 2] = [' ', '\t'];

/// The value of `key`, if the file has one. The rest of the file is not parsed.
pub fn value(text: &str, key: &str) -> Result<Option<String>, FormatError> {
    let mut lines = text.strip_prefix('\u{feff}').unwrap_or(text).lines().enumerate();
    while let Some((number, line)) = lines.next() {
        let wrong = |what| FormatError { line: number + 1, what };
        let line = line.trim_start_matches(BLANK);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, rest) = line.split_once('=').ok_or_else(|| wrong("missing '='"))?;
        if name.is_empty() {
            return Err(wrong("empty variable name"));
        }
        if name.ends_with(BLANK) {
            return Err(wrong("whitespace before '=' is not allowed"));
        }
        let value = if rest.starts_with(BLANK) {
            // A shell would run what follows as a command.
            if !is_blank_or_comment(rest) {
                return Err(wrong("unexpected content after whitespace following '='"));
            }
            String::new()
        } else {
            let mut open = rest.strip_prefix('\'').ok_or_else(|| wrong("value must be enclosed in single quotes"))?;
            let mut value = String::new();
            loop {
                if let Some((last, after)) = open.split_once('\'') {
                    value.push_str(last);
                    if !is_blank_or_comment(after) {
                        return Err(wrong("unexpected content after closing quote"));
                    }
                    break value;
                }
                value.push_str(open);
                value.push('\n');
                (_, open) = lines.next().ok_or_else(|| wrong("unclosed single quote"))?;
            }
        };
        if name == key {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

/// Whether the rest of the line is empty or a comment after whitespace.
fn is_blank_or_comment(rest: &str) -> bool {
    let after = rest.trim_start_matches(BLANK);
    after.is_empty() || (after.len() < rest.len() && after.starts_with('#'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_as_in_a_shell() {
        let text = "# made by init\r\n\n  A='one'  # first\r\nB='two\n  lines'\nNONE= # nothing\n";
        let of = |key| value(text, key).unwrap();
        assert_eq!(of("A").as_deref(), Some("one"));
        assert_eq!(of("B").as_deref(), Some("two\n  lines"));
        assert_eq!(value("NONE= # nothing", "NONE"), Ok(Some(String::new())));
        assert_eq!(value("A='1'", "Z"), Ok(None));
    }

    #[test]
    fn ambiguous_shell_syntax_is_rejected_with_line_number() {
        for (text, line, what) in [
            ("A='1'\nB", 2, "missing '='"),
            ("='1'", 1, "empty variable name"),
            ("A ='1'", 1, "whitespace before '=' is not allowed"),
            ("A= '1'", 1, "unexpected content after whitespace following '='"),
            ("A=1", 1, "value must be enclosed in single quotes"),
            ("A='1'#x", 1, "unexpected content after closing quote"),
            ("A='1\n2", 1, "unclosed single quote"),
        ] {
            assert_eq!(value(text, "Z"), Err(FormatError { line, what }), "{text}");
        }
    }
}
