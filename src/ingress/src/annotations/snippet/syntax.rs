//! The syntax of nginx configuration files. A missing `;` or `}` at the end is tolerated.

const MAX_DEPTH: usize = 16;

/// A directive with its parameters, and its block if it has one.
#[derive(Debug)]
pub(super) struct Directive {
    pub(super) words: Vec<String>,
    pub(super) block: Vec<Directive>,
}

/// `None` if blocks are nested too deeply.
pub(super) fn parse(mut text: &str) -> Option<Vec<Directive>> {
    parse_block(&mut text, 0)
}

fn parse_block(rest: &mut &str, depth: usize) -> Option<Vec<Directive>> {
    if depth > MAX_DEPTH {
        return None;
    }
    let (mut directives, mut words) = (Vec::new(), Vec::new());
    loop {
        *rest = rest.trim_start();
        match rest.chars().next() {
            None => break,
            Some('#') => *rest = &rest[rest.find('\n').unwrap_or(rest.len())..],
            Some(delimiter @ (';' | '{' | '}')) => {
                *rest = &rest[1..];
                let block = if delimiter == '{' { parse_block(rest, depth + 1)? } else { Vec::new() };
                if !words.is_empty() || !block.is_empty() {
                    directives.push(Directive { words: std::mem::take(&mut words), block });
                }
                if delimiter == '}' && depth > 0 {
                    break;
                }
            }
            Some(_) => words.push(word(rest)),
        }
    }
    if !words.is_empty() {
        directives.push(Directive { words, block: Vec::new() });
    }
    Some(directives)
}

/// Reads a word, which may be in quotes.
fn word(rest: &mut &str) -> String {
    let text = *rest;
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''));
    let mut chars = text.char_indices().skip(usize::from(quote.is_some()));
    let (mut word, mut end, mut is_in_variable) = (String::new(), text.len(), false);
    while let Some((at, char)) = chars.next() {
        let is_brace_of_variable = (char == '{' && word.ends_with('$')) || (char == '}' && is_in_variable);
        let is_delimiter = char.is_whitespace() || (";{}".contains(char) && !is_brace_of_variable);
        if quote.map_or(is_delimiter, |quote| char == quote) {
            end = at + usize::from(quote.is_some());
            break;
        }
        if is_brace_of_variable {
            is_in_variable = char == '{';
        }
        if char != '\\' {
            word.push(char);
            continue;
        }
        match chars.next().map(|(_, escaped)| escaped) {
            Some(escaped @ ('"' | '\'' | '\\')) => word.push(escaped),
            Some('n') => word.push('\n'),
            Some('r') => word.push('\r'),
            Some('t') => word.push('\t'),
            // The backslash belongs to a regular expression.
            other => word.extend(std::iter::once('\\').chain(other)),
        }
    }
    *rest = &text[end..];
    word
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_words_like_nginx() {
        let parsed = parse("# a\nif ($a ~ \"b{2}\\\"\"){ set $b ${a}x#y; } c 'd; \\n' \\.e\\\\").unwrap();
        assert_eq!(parsed[0].words, ["if", "($a", "~", "b{2}\"", ")"]);
        assert_eq!(parsed[0].block[0].words, ["set", "$b", "${a}x#y"]);
        assert_eq!(parsed[1].words, ["c", "d; \n", "\\.e\\"]);
        assert!(parse(&"a {".repeat(MAX_DEPTH + 1)).is_none());
    }
}
