//! Text for terminals. What others have written, such as descriptions, names in a bucket and messages of containers, may hold
//! characters that steer one: none of them gets there.

/// Status of a program whose reader has gone, as shells and kubectl have it.
const READER_GONE: i32 = 141;

/// Lets a command end quietly when nobody reads on (`rk crictl ps -q | head -1`), where `println!` panics.
pub fn end_without_reader() {
    let otherwise = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let why = panic.payload().downcast_ref::<String>();
        if why.is_some_and(|why| why.starts_with("failed printing to stdout: Broken pipe")) {
            std::process::exit(READER_GONE);
        }
        otherwise(panic);
    }));
}

/// A text that is one line.
pub fn plain(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { char::REPLACEMENT_CHARACTER } else { letter }).collect()
}

/// One that may have several.
pub fn lines(text: &str) -> String {
    text.split('\n').map(plain).collect::<Vec<_>>().join("\n")
}

/// Columns as wide as their widest cell, three blanks apart.
pub fn aligned<const N: usize>(rows: &[[String; N]]) -> String {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|cell| plain(cell))).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<_> = (0..N).map(width).collect();
    let line = |row: &[String; N]| {
        let cells: Vec<_> = row.iter().zip(&widths).map(|(cell, &width)| format!("{cell:<width$}")).collect();
        format!("{}\n", cells.join("   ").trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_steers_the_terminal() {
        assert_eq!(plain("a\x1b[2J\nb\u{9b}c"), "a\u{fffd}[2J\u{fffd}b\u{fffd}c");
        assert_eq!(lines("a\r\nb\n"), "a\u{fffd}\nb\n");
        let rows = [["A", "B"], ["x\ny", "z\x07"]].map(|row| row.map(str::to_owned));
        assert_eq!(aligned(&rows), "A     B\nx\u{fffd}y   z\u{fffd}\n");
    }
}
