//! Compilation errors and evaluation errors.

use std::borrow::Cow;
use std::fmt;

/// A position in an expression. Line and column start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

impl Position {
    pub(crate) fn from_offset(source: &str, at: u32) -> Self {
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

/// The maximum number of issues reported. Each is shown with its whole line, and a long line can have thousands.
const MAX_ISSUES: usize = 5;

/// An expression failed to compile. `Display` uses upstream's format: each issue with its line and a caret below.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError {
    /// The first few issues.
    pub issues: Vec<Issue>,
    /// The number of issues omitted.
    omitted: usize,
    source: String,
}

impl CompileError {
    pub(crate) fn new(source: &str, found: Vec<(u32, String)>) -> Self {
        let omitted = found.len().saturating_sub(MAX_ISSUES);
        let shown = found.into_iter().take(MAX_ISSUES);
        let issues =
            shown.map(|(at, message)| Issue { position: Position::from_offset(source, at), message }).collect();
        Self { issues, omitted, source: source.to_owned() }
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
        if self.omitted > 0 {
            write!(f, "\n{} more errors were truncated", self.omitted)?;
        }
        Ok(())
    }
}

impl std::error::Error for CompileError {}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Failed,
    /// No overload matches these values. Another function with the same name may match.
    NoOverload,
    /// The budget is exhausted. Expressions cannot absorb this error.
    Cancelled,
}

/// An evaluation error. `Display` prints only the message, in upstream's wording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: Cow<'static, str>,
    kind: Kind,
    pub(crate) at: Option<u32>,
    /// The position in the expression, or `None` if an input value caused the error.
    pub position: Option<Position>,
}

impl Error {
    /// Creates an error for the host application, for example for an unavailable variable.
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
        self.position = self.at.take().map(|at| Position::from_offset(source, at));
        self
    }

    pub(crate) fn is_no_overload(&self) -> bool {
        self.kind == Kind::NoOverload
    }

    /// Whether the budget is exhausted. Upstream then fails the whole request, regardless of the failure policy.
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
    fn truncates_many_issues_on_one_line() {
        let source = "a,".repeat(5000);
        let error = CompileError::new(&source, (0..5000).map(|n| (2 * n, "undeclared".into())).collect()).to_string();
        assert!(error.len() < 100_000 && error.ends_with("\n4995 more errors were truncated"), "{}", error.len());
    }
}
