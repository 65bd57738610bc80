//! Text in lines of a width, as kubectl folds it: between words alone, and blanks stay as they were written.

/// Folds each line of a text, and puts `indent` blanks before all of them.
pub fn folded(text: &str, width: usize, indent: usize) -> String {
    let blanks = " ".repeat(indent);
    let lines: Vec<String> = text.split('\n').map(|line| fold(line, width)).collect();
    format!("{blanks}{}", lines.join("\n").replace('\n', &format!("\n{blanks}")))
}

fn fold(line: &str, width: usize) -> String {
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
    fn long_lines_are_folded_between_words() {
        assert_eq!(folded("one two  three\nfour", 9, 2), "  one two\n  three\n  four");
        assert_eq!(folded("a  b\n", 9, 1), " a  b\n ");
        assert_eq!(folded("x longer-than-all y", 5, 0), "x\nlonger-than-all\ny");
    }
}
