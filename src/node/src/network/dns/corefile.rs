//! Parses the syntax of a CoreDNS Corefile: lines of words, where the last word may open a block. Pure.

/// The maximum nesting of blocks. CoreDNS uses three levels.
const MAX_DEPTH: usize = 8;

/// A directive and the directives in its block.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Directive {
    pub(super) words: Vec<String>,
    pub(super) block: Vec<Directive>,
}

impl Directive {
    pub(super) fn name(&self) -> &str {
        self.words.first().map(String::as_str).unwrap_or_default()
    }

    /// The words after the first.
    pub(super) fn args(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }
}

/// Errors include the line number.
pub(super) fn parse(text: &str) -> Result<Vec<Directive>, String> {
    let mut open: Vec<Vec<Directive>> = vec![Vec::new()];
    for (number, line) in (1..).zip(text.lines()) {
        let mut words = words(line);
        if words == ["}"] {
            let block = open.pop().unwrap_or_default();
            let owner = open.last_mut().and_then(|lines| lines.last_mut());
            owner.ok_or_else(|| format!("line {number}: closing brace without an open block"))?.block = block;
            continue;
        }
        let opens = words.pop_if(|last| last == "{").is_some();
        if words.is_empty() && opens {
            return Err(format!("line {number}: an opening brace must be on the same line as its directive"));
        }
        if let Some(lines) = open.last_mut().filter(|_| !words.is_empty()) {
            lines.push(Directive { words, block: Vec::new() });
        }
        if opens {
            open.push(Vec::new());
        }
        if open.len() > MAX_DEPTH {
            return Err(format!("line {number}: blocks are nested too deeply"));
        }
    }
    match open.pop() {
        Some(lines) if open.is_empty() => Ok(lines),
        _ => Err("the last block is not closed".to_owned()),
    }
}

fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quoted) = (Vec::new(), None::<String>, false);
    let mut chars = line.chars().peekable();
    while let Some(ch) = chars.next() {
        match ch {
            '"' if quoted => quoted = false,
            '"' if word.is_none() => (quoted, word) = (true, Some(String::new())),
            '#' if word.is_none() => break,
            '\\' if quoted && chars.peek() == Some(&'"') => word.get_or_insert_default().extend(chars.next()),
            ch if ch.is_whitespace() && !quoted => words.extend(word.take()),
            ch => word.get_or_insert_default().push(ch),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_directives_and_blocks() {
        let text = "a.b:53 c {  # a server\n  hosts {\n    10.0.0.1 x\n  }\n\n  match \"a \\\"b\\\" #\"\n}\nd\n";
        let lines = parse(text).unwrap();
        assert_eq!((lines[0].name(), lines[0].args()), ("a.b:53", &["c".to_owned()][..]));
        assert_eq!(lines[0].block[0].block[0].words, ["10.0.0.1", "x"]);
        assert_eq!(lines[0].block[1].words, ["match", "a \"b\" #"]);
        assert_eq!((lines.len(), lines[1].name()), (2, "d"));
    }

    #[test]
    fn errors_include_line_number() {
        for (text, wanted) in [("a\n}\n", "line 2"), ("\n{\n}", "line 2"), ("a {\n", "not closed")] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(wanted), "{error}");
        }
        assert!(parse(&"a {\n".repeat(100_000)).unwrap_err().contains("line 8"));
    }
}
