//! The JSONPath template parser.

use serde_json::Value;

use super::{Comparison, Operand, Part, Step};

/// The nesting limit for ranges and for paths in filters.
const MAX_DEPTH: usize = 32;

pub(super) fn template(text: &str) -> Result<Vec<Part>, String> {
    let mut rest = text;
    let (parts, closed) = parts(&mut rest, 0)?;
    if closed { Err("{end} without a range".to_owned()) } else { Ok(parts) }
}

/// Parses up to `{end}` or the end of the input. Also returns whether it found `{end}`.
fn parts(rest: &mut &str, depth: usize) -> Result<(Vec<Part>, bool), String> {
    if depth > MAX_DEPTH {
        return Err("ranges are nested too deeply".to_owned());
    }
    let mut parts = Vec::new();
    while let Some(begin) = rest.find('{') {
        if begin > 0 {
            parts.push(Part::Text(rest[..begin].to_owned()));
        }
        let after = &rest[begin + 1..];
        let end = closing(after, '{', '}').ok_or("unclosed action")?;
        let action = after[..end].trim();
        *rest = &after[end + 1..];
        if action == "end" {
            return Ok((parts, true));
        } else if let Some(path) = action.strip_prefix("range").filter(|path| path.starts_with([' ', '.', '['])) {
            let path = steps(path.trim(), 0)?;
            let (inner, closed) = self::parts(rest, depth + 1)?;
            parts.push(if closed { Part::Range(path, inner) } else { Part::UnclosedRange(path, inner) });
        } else if action.starts_with(['"', '\'']) {
            parts.push(Part::Text(unquoted(action)?));
        } else {
            parts.push(Part::Path(steps(action, 0)?));
        }
    }
    if !rest.is_empty() {
        parts.push(Part::Text((*rest).to_owned()));
        *rest = "";
    }
    Ok((parts, false))
}

/// Finds the matching closing bracket, skipping quoted text and nested brackets.
fn closing(text: &str, open: char, close: char) -> Option<usize> {
    let (mut quote, mut escaped, mut depth) = (None, false, 0);
    for (at, character) in text.char_indices() {
        match (quote, character) {
            _ if escaped => escaped = false,
            (_, '\\') => escaped = true,
            (Some(open), character) if open == character => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(character),
            (None, character) if character == open => depth += 1,
            (None, character) if character == close && depth == 0 => return Some(at),
            (None, character) if character == close => depth -= 1,
            _ => {}
        }
    }
    None
}

fn steps(text: &str, depth: usize) -> Result<Vec<Step>, String> {
    if depth > MAX_DEPTH {
        return Err("paths are nested too deeply".to_owned());
    }
    let (mut steps, mut rest) = (Vec::new(), text.trim());
    while let Some(first) = rest.chars().next() {
        rest = match first {
            '$' => {
                steps.push(Step::Root);
                &rest[1..]
            }
            '@' => &rest[1..],
            '[' => {
                let end = closing(&rest[1..], '[', ']').ok_or("unterminated array")?;
                steps.push(bracket(rest[1..=end].trim(), depth)?);
                &rest[end + 2..]
            }
            '.' if rest.starts_with("..") => {
                steps.push(Step::Recursive);
                field(&rest[2..], &mut steps)
            }
            '.' => field(&rest[1..], &mut steps),
            _ if steps.is_empty() && first != ']' => field(rest, &mut steps),
            other => return Err(format!("unrecognized character in action: {other:?}")),
        };
    }
    Ok(steps)
}

/// Parses a field name, in which a backslash escapes a dot. Returns the remaining input.
fn field<'t>(text: &'t str, steps: &mut Vec<Step>) -> &'t str {
    let (mut name, mut escaped, mut end) = (String::new(), false, text.len());
    for (at, character) in text.char_indices() {
        match character {
            _ if escaped => {
                name.push(character);
                escaped = false;
            }
            '\\' => escaped = true,
            '.' | '[' | ' ' | ']' | '@' => {
                end = at;
                break;
            }
            other => name.push(other),
        }
    }
    match name.as_str() {
        "" => {}
        "*" => steps.push(Step::Wildcard),
        _ => steps.push(Step::Field(name)),
    }
    text[end..].trim_start()
}

/// Parses the contents of `[…]`.
fn bracket(text: &str, depth: usize) -> Result<Step, String> {
    if let Some(condition) = text.strip_prefix("?(").and_then(|condition| condition.strip_suffix(')')) {
        return filter(condition, depth + 1);
    }
    let members: Vec<_> =
        separated(text).into_iter().map(|member| one(member.trim(), depth + 1)).collect::<Result<_, _>>()?;
    match <[Step; 1]>::try_from(members) {
        Ok([only]) => Ok(only),
        Err(members) => Ok(Step::Union(members)),
    }
}

/// Splits at commas outside quotes.
fn separated(text: &str) -> Vec<&str> {
    let (mut quote, mut begin, mut found) = (None, 0, Vec::new());
    for (at, character) in text.char_indices() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => quote = Some(character),
            (None, ',') => {
                found.push(&text[begin..at]);
                begin = at + 1;
            }
            _ => {}
        }
    }
    found.push(&text[begin..]);
    found
}

fn one(text: &str, depth: usize) -> Result<Step, String> {
    if text == "*" {
        return Ok(Step::Wildcard);
    }
    if text.starts_with(['"', '\'']) {
        let name = unquoted(text)?;
        let path = steps(&text[1..text.len() - 1], depth).unwrap_or_default();
        return Ok(Step::Quoted(name, path));
    }
    let number = |text: &str| match text.trim() {
        "" => Ok(None),
        digits => digits.parse().map(Some).map_err(|_| format!("invalid array index {text}")),
    };
    let parts: Vec<Option<i64>> = text.split(':').map(number).collect::<Result<_, _>>()?;
    match parts.as_slice() {
        [index] => Ok(Step::Index(index.unwrap_or(0))),
        [from, to] => Ok(Step::Slice { from: *from, to: *to, step: 1 }),
        [from, to, step] => {
            let step = step.map_or(Some(1), |step| usize::try_from(step).ok()).filter(|step| *step > 0);
            Ok(Step::Slice { from: *from, to: *to, step: step.ok_or("step must be > 0")? })
        }
        _ => Err(format!("invalid array index {text}")),
    }
}

fn filter(text: &str, depth: usize) -> Result<Step, String> {
    const TESTS: [(&str, Comparison); 6] = [
        ("==", Comparison::Equal),
        ("!=", Comparison::NotEqual),
        ("<=", Comparison::LessOrEqual),
        (">=", Comparison::GreaterOrEqual),
        ("<", Comparison::Less),
        (">", Comparison::Greater),
    ];
    let mut quote = None;
    for (at, character) in text.char_indices() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '"' | '\'') => quote = Some(character),
            (None, _) => {
                if let Some((sign, test)) = TESTS.iter().find(|(sign, _)| text[at..].starts_with(sign)) {
                    let right = operand(&text[at + sign.len()..], depth)?;
                    return Ok(Step::Filter(operand(&text[..at], depth)?, Some((*test, right))));
                }
            }
            _ => {}
        }
    }
    Ok(Step::Filter(operand(text, depth)?, None))
}

fn operand(text: &str, depth: usize) -> Result<Operand, String> {
    let text = text.trim();
    if text.starts_with(['"', '\'']) {
        return Ok(Operand::Literal(unquoted(text)?.into()));
    }
    match serde_json::from_str::<Value>(text) {
        Ok(value) => Ok(Operand::Literal(value)),
        Err(_) => steps(text, depth).map(Operand::Path),
    }
}

fn unquoted(text: &str) -> Result<String, String> {
    let inner = text.get(1..text.len().saturating_sub(1)).filter(|_| text.chars().next() == text.chars().next_back());
    let mut characters = inner.ok_or("unterminated quoted string")?.chars();
    let mut plain = String::new();
    while let Some(character) = characters.next() {
        plain.push(match character {
            '\\' => match characters.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some('r') => '\r',
                Some(other) => other,
                None => return Err("unterminated quoted string".to_owned()),
            },
            other => other,
        });
    }
    Ok(plain)
}
