//! Word wrapping as kubectl does it: lines break only between words, and whitespace is preserved.

/// Wraps each line of `text` at `width`, and indents all lines by `indent` spaces.
pub fn wrap_text(text: &str, width: usize, indent: usize) -> String {
    let blanks = " ".repeat(indent);
    let lines: Vec<String> = text.split('\n').map(|line| wrap_line(line, width)).collect();
    format!("{blanks}{}", lines.join("\n").replace('\n', &format!("\n{blanks}")))
}

fn wrap_line(line: &str, width: usize) -> String {
    let (mut text, mut column, mut rest) = (String::new(), 0, line);
    while !rest.is_empty() {
        let word_at = rest.find(|character: char| !character.is_whitespace()).unwrap_or(rest.len());
        let (gap, after) = rest.split_at(word_at);
        let (word, after) = after.split_at(after.find(char::is_whitespace).unwrap_or(after.len()));
        let (before, length) = (column + gap.chars().count(), word.chars().count());
        if before > 0 && before + length > width {
            if !word.is_empty() {
                text.push('\n');
            }
            column = length;
        } else {
            text.push_str(gap);
            column = before + length;
        }
        text.push_str(word);
        rest = after;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wraps_long_lines_between_words() {
        assert_eq!(wrap_text("one two  three\nfour", 9, 2), "  one two\n  three\n  four");
        assert_eq!(wrap_text("a  b\n", 9, 1), " a  b\n ");
        assert_eq!(wrap_text("x longer-than-all y", 5, 0), "x\nlonger-than-all\ny");
    }
}
