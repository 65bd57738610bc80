//! Terminal output, and the confirmation of destructive commands. Untrusted text, such as container messages or S3
//! object names, may contain control characters, which are replaced.

use anyhow::{Context, ensure};
use std::io::{BufRead, IsTerminal, Write};

/// The exit status after SIGPIPE, as in shells and kubectl.
const EXIT_BROKEN_PIPE: i32 = 141;

/// Exits quietly on a broken pipe (`rk crictl ps -q | head -1`), where `println!` would panic.
pub fn exit_on_broken_pipe() {
    let otherwise = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let why = panic.payload().downcast_ref::<String>();
        if why.is_some_and(|why| why.starts_with("failed printing to stdout: Broken pipe")) {
            std::process::exit(EXIT_BROKEN_PIPE);
        }
        otherwise(panic);
    }));
}

/// Prints `warning`, which says what will be lost, to standard error. If standard input is a terminal and `yes` (the
/// flag `--yes`) is false, it then asks whether to continue, and fails unless the user agrees. Blocking.
pub fn confirm(warning: &str, yes: bool) -> anyhow::Result<()> {
    let input = std::io::stdin();
    let should_prompt = !yes && input.is_terminal();
    confirm_with(warning, should_prompt.then(|| input.lock()), &mut std::io::stderr())
}

fn confirm_with(warning: &str, input: Option<impl BufRead>, output: &mut impl Write) -> anyhow::Result<()> {
    let printed = writeln!(output, "Warning: {}", sanitize_lines(warning.trim_end()));
    // A script may have closed standard error.
    let Some(mut input) = input else { return Ok(()) };
    printed.and_then(|()| write!(output, "Continue? [y/N] ")).context("cannot print the question")?;
    let mut answer = String::new();
    input.read_line(&mut answer).context("cannot read the answer")?;
    let agreed = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
    ensure!(agreed, "cancelled; nothing was changed (--yes skips the question)");
    Ok(())
}

/// Replaces all control characters, including newlines.
pub fn sanitize_line(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { char::REPLACEMENT_CHARACTER } else { letter }).collect()
}

/// Replaces control characters but keeps newlines.
pub fn sanitize_lines(text: &str) -> String {
    text.split('\n').map(sanitize_line).collect::<Vec<_>>().join("\n")
}

/// Formats a size in binary units, such as `1.5 MiB`.
pub fn format_size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

/// Aligns the columns, three spaces apart.
pub fn format_table<const N: usize>(rows: &[[String; N]]) -> String {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|cell| sanitize_line(cell))).collect();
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
    fn sizes_use_the_largest_binary_unit() {
        assert_eq!([1023, 300_000, 3 << 19, 20 << 30].map(format_size), ["1023 B", "293.0 KiB", "1.5 MiB", "20.0 GiB"]);
    }

    #[test]
    fn continues_only_after_yes_or_without_a_terminal() {
        let run = |answer: Option<&str>| {
            let mut output = Vec::new();
            let agreed = confirm_with("a\x1b is lost\n", answer.map(str::as_bytes), &mut output).is_ok();
            (agreed, String::from_utf8(output).unwrap())
        };
        assert_eq!(run(None), (true, "Warning: a\u{fffd} is lost\n".to_owned()));
        assert_eq!(run(Some("y\n")), (true, "Warning: a\u{fffd} is lost\nContinue? [y/N] ".to_owned()));
        assert!(run(Some(" Yes\r\n")).0);
        for answer in ["", "\n", "n\n", "yes please\n"] {
            assert!(!run(Some(answer)).0, "{answer:?}");
        }
    }

    #[test]
    fn replaces_control_characters() {
        assert_eq!(sanitize_line("a\x1b[2J\nb\u{9b}c"), "a\u{fffd}[2J\u{fffd}b\u{fffd}c");
        assert_eq!(sanitize_lines("a\r\nb\n"), "a\u{fffd}\nb\n");
        let rows = [["A", "B"], ["x\ny", "z\x07"]].map(|row| row.map(str::to_owned));
        assert_eq!(format_table(&rows), "A     B\nx\u{fffd}y   z\u{fffd}\n");
    }
}
