//! The form of CoreDNS' configuration: lines of words, of which the last may open a block. Pure.

/// Blocks within blocks; CoreDNS has three.
const DEEPEST: usize = 8;

/// A line, with those of its block.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) words: Vec<String>,
    pub(super) block: Vec<Line>,
}

impl Line {
    pub(super) fn name(&self) -> &str {
        self.words.first().map(String::as_str).unwrap_or_default()
    }

    /// The words behind the first.
    pub(super) fn rest(&self) -> &[String] {
        self.words.get(1..).unwrap_or_default()
    }
}

/// Says in which line something is wrong.
pub(super) fn parse(text: &str) -> Result<Vec<Line>, String> {
    let mut open: Vec<Vec<Line>> = vec![Vec::new()];
    for (number, line) in (1..).zip(text.lines()) {
        let mut words = words(line);
        if words == ["}"] {
            let block = open.pop().unwrap_or_default();
            let owner = open.last_mut().and_then(|lines| lines.last_mut());
            owner.ok_or_else(|| format!("line {number}: this closes no block"))?.block = block;
            continue;
        }
        let opens = words.pop_if(|last| last == "{").is_some();
        if words.is_empty() && opens {
            return Err(format!("line {number}: a block begins in the line of what it belongs to"));
        }
        if let Some(lines) = open.last_mut().filter(|_| !words.is_empty()) {
            lines.push(Line { words, block: Vec::new() });
        }
        if opens {
            open.push(Vec::new());
        }
        if open.len() > DEEPEST {
            return Err(format!("line {number}: too many blocks within each other"));
        }
    }
    match open.pop() {
        Some(lines) if open.is_empty() => Ok(lines),
        _ => Err("the last block is not closed".to_owned()),
    }
}

fn words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quoted) = (Vec::new(), None::<String>, false);
    let mut signs = line.chars().peekable();
    while let Some(sign) = signs.next() {
        match sign {
            '"' if quoted => quoted = false,
            '"' if word.is_none() => (quoted, word) = (true, Some(String::new())),
            '#' if word.is_none() => break,
            '\\' if quoted && signs.peek() == Some(&'"') => word.get_or_insert_default().extend(signs.next()),
            sign if sign.is_whitespace() && !quoted => words.extend(word.take()),
            sign => word.get_or_insert_default().push(sign),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_have_words_and_blocks() {
        let text = "a.b:53 c {  # a server\n  hosts {\n    10.0.0.1 x\n  }\n\n  match \"a \\\"b\\\" #\"\n}\nd\n";
        let lines = parse(text).unwrap();
        assert_eq!((lines[0].name(), lines[0].rest()), ("a.b:53", &["c".to_owned()][..]));
        assert_eq!(lines[0].block[0].block[0].words, ["10.0.0.1", "x"]);
        assert_eq!(lines[0].block[1].words, ["match", "a \"b\" #"]);
        assert_eq!((lines.len(), lines[1].name()), (2, "d"));
    }

    #[test]
    fn what_is_wrong_is_told_with_its_line() {
        for (text, wanted) in [("a\n}\n", "line 2"), ("\n{\n}", "line 2"), ("a {\n", "not closed")] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(wanted), "{error}");
        }
        assert!(parse(&"a {\n".repeat(100_000)).unwrap_err().contains("line 8"));
    }
}
