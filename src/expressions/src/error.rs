//! What can be wrong: issues of an expression's text, found once, and errors of one evaluation.

use std::borrow::Cow;
use std::fmt;

/// A place in an expression: the line and the character in it, both from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

impl Position {
    pub(crate) fn of(source: &str, at: u32) -> Self {
        let before = source.get(..at as usize).unwrap_or(source);
        let start = before.rfind('\n').map_or(0, |newline| newline + 1);
        Self { line: before.matches('\n').count() + 1, column: before[start..].chars().count() + 1 }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    pub position: Position,
    pub message: String,
}

/// How many issues of an expression are kept: each is shown with its whole line, and a long one can have thousands.
const SHOWN: usize = 5;

/// An expression that doesn't compile. `Display` is what clients of upstream know: each issue with its line and a caret below.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError {
    /// The first ones.
    pub issues: Vec<Issue>,
    /// How many more there are.
    others: usize,
    source: String,
}

impl CompileError {
    pub(crate) fn new(source: &str, found: Vec<(u32, String)>) -> Self {
        let others = found.len().saturating_sub(SHOWN);
        let shown = found.into_iter().take(SHOWN);
        let issues = shown.map(|(at, message)| Issue { position: Position::of(source, at), message }).collect();
        Self { issues, others, source: source.to_owned() }
    }
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (n, Issue { position: Position { line, column }, message }) in self.issues.iter().enumerate() {
            if n > 0 {
                writeln!(f)?;
            }
            write!(f, "ERROR: <input>:{line}:{column}: {message}")?;
            if let Some(text) = self.source.split('\n').nth(line - 1) {
                write!(f, "\n | {}\n | ", text.replace('\t', " "))?;
                let mut letters = text.chars();
                for letter in letters.by_ref().take(column - 1) {
                    f.write_str(if letter.is_ascii() { "." } else { "．" })?;
                }
                f.write_str(if letters.next().is_none_or(|letter| letter.is_ascii()) { "^" } else { "＾" })?;
            }
        }
        if self.others > 0 {
            write!(f, "\n{} more errors were truncated", self.others)?;
        }
        Ok(())
    }
}

impl std::error::Error for CompileError {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Failed,
    /// A function has no form for these values; another function of the same name may have one.
    NoOverload,
    /// The budget is used up: nothing may catch this one.
    Cancelled,
}

/// Why an evaluation has no result. `Display` is the message alone, as upstream words it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: Cow<'static, str>,
    kind: Kind,
    pub(crate) at: Option<u32>,
    /// Where in the expression it happened; none when a value from outside is at fault.
    pub position: Option<Position>,
}

impl Error {
    /// An error of the host's own, such as a variable that cannot be had.
    pub fn new(message: impl Into<Cow<'static, str>>) -> Self {
        Self { message: message.into(), kind: Kind::Failed, at: None, position: None }
    }

    pub(crate) fn no_overload() -> Self {
        Self { kind: Kind::NoOverload, ..Self::new("no such overload") }
    }

    pub(crate) fn no_key(key: impl fmt::Display) -> Self {
        Self::new(format!("no such key: {key}"))
    }

    pub(crate) fn exhausted() -> Self {
        Self { kind: Kind::Cancelled, ..Self::new("operation cancelled: actual cost limit exceeded") }
    }

    pub(crate) fn located(mut self, source: &str) -> Self {
        self.position = self.at.take().map(|at| Position::of(source, at));
        self
    }

    pub(crate) fn is_no_overload(&self) -> bool {
        self.kind == Kind::NoOverload
    }

    /// Whether the budget was used up. Upstream ends the whole request then, whatever the failure policy says.
    pub fn is_exhausted(&self) -> bool {
        self.kind == Kind::Cancelled
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issues_are_shown_below_their_line_with_a_caret() {
        let error = CompileError::new("a &&\n\tb", vec![(6, "undeclared reference to 'b' (in container '')".into())]);
        assert_eq!(
            error.to_string(),
            "ERROR: <input>:2:2: undeclared reference to 'b' (in container '')\n |  b\n | .^"
        );
    }

    #[test]
    fn a_long_line_with_many_issues_is_not_shown_for_each() {
        let source = "a,".repeat(5000);
        let error = CompileError::new(&source, (0..5000).map(|n| (2 * n, "undeclared".into())).collect()).to_string();
        assert!(error.len() < 100_000 && error.ends_with("\n4995 more errors were truncated"), "{}", error.len());
    }
}
