//! One compiled regular expression, within the limits on its text, its compiled size and its capture groups.
//!
//! The engine visits each compiled state at most once for each byte of the input, and copies the positions of all
//! capture groups when it does. The *weight* of a pattern is that cost for one byte.

use std::sync::Arc;

use regex_lite::{CaptureNames, Captures, Match, RegexBuilder};

use super::lookahead::{is_repetition, tokens};

/// The limit on a pattern's text, which bounds the time to parse it.
pub(crate) const MAX_SOURCE_BYTES: usize = 8 << 10;
/// The limit on the compiled size, which is about 2,000 states.
pub(super) const MAX_REGEX_BYTES: usize = 64 << 10;
/// The compiled size of a typical pattern.
pub(super) const MIN_REGEX_BYTES: usize = 1 << 10;
/// A search allocates the compiled size once for each group, so at most 4 MiB.
const MAX_GROUPS: usize = 64;
/// Copying the positions of this many groups takes no longer than visiting a state.
const GROUPS_PER_VISIT: usize = 8;
const MAX_PREFIX_CHARS: usize = 128;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("exceeds the limit of {} KiB of text for a regular expression", MAX_SOURCE_BYTES >> 10)]
    TooLong,
    #[error(
        "exceeds the limit of {} KiB for a compiled regular expression; shorten it, or repeat less with {{n}}",
        MAX_REGEX_BYTES >> 10
    )]
    TooLarge,
    #[error("exceeds the limit of {MAX_GROUPS} capture groups for a regular expression; use (?:…) for other groups")]
    TooManyGroups,
    #[error("is not a valid regular expression: {0}")]
    Syntax(regex_lite::Error),
}

/// The caller charges the weight to a [`MatchBudget`](crate::match_budget::MatchBudget) before each search.
#[derive(Clone)]
pub(crate) struct Regex(Arc<Compiled>);

struct Compiled {
    program: regex_lite::Regex,
    size: usize,
    prefix: String,
}

impl Regex {
    pub(super) fn new(source: &str, ignore_case: bool) -> Result<Self, PatternError> {
        if source.len() > MAX_SOURCE_BYTES {
            return Err(PatternError::TooLong);
        }
        let build = |size| RegexBuilder::new(source).case_insensitive(ignore_case).size_limit(size).build();
        let program = build(MAX_REGEX_BYTES).map_err(|error| match error.to_string().contains("size limit") {
            true => PatternError::TooLarge,
            false => PatternError::Syntax(error),
        })?;
        // The whole match is a group too.
        if program.captures_len() > MAX_GROUPS + 1 {
            return Err(PatternError::TooManyGroups);
        }
        // The library does not report the size.
        let mut size = MIN_REGEX_BYTES;
        while size < MAX_REGEX_BYTES && build(size).is_err() {
            size *= 2;
        }
        Ok(Self(Arc::new(Compiled { program, size, prefix: literal_prefix(source) })))
    }

    /// The compiled size in bytes, within a factor of two.
    pub(super) fn size(&self) -> usize {
        self.0.size
    }

    pub(super) fn weight(&self) -> usize {
        self.0.size * (1 + self.0.program.captures_len() / GROUPS_PER_VISIT)
    }

    /// If this is false, the text does not match, and needs no search.
    pub(crate) fn may_match(&self, text: &str) -> bool {
        let prefix = self.0.prefix.as_bytes();
        text.as_bytes().get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    }

    /// The library keeps the memory of a search, for each thread, until its value is dropped. A clone shares only the
    /// program, so the table never holds that memory.
    pub(super) fn searcher(&self) -> regex_lite::Regex {
        self.0.program.clone()
    }

    pub(crate) fn is_match(&self, text: &str) -> bool {
        self.searcher().is_match(text)
    }

    pub(crate) fn find<'t>(&self, text: &'t str) -> Option<Match<'t>> {
        self.searcher().find(text)
    }

    pub(super) fn captures_at<'t>(&self, text: &'t str, start: usize) -> Option<Captures<'t>> {
        self.searcher().captures_at(text, start)
    }

    pub(super) fn capture_names(&self) -> CaptureNames<'_> {
        self.0.program.capture_names()
    }
}

/// The text that every matching input starts with, ignoring ASCII case. The pattern need not be valid.
pub(crate) fn literal_prefix(source: &str) -> String {
    let mut rest = tokens(source).peekable();
    let (mut is_anchored, mut depth) = (false, 0_usize);
    loop {
        match rest.peek().copied() {
            Some("^") => is_anchored = true,
            Some("(" | "(?:") => depth += 1,
            Some("(?") => {
                rest.next();
                while rest.next_if(|flag| matches!(*flag, "i" | "-")).is_some() {}
                match rest.peek().copied() {
                    Some(":") => depth += 1,
                    Some(")") => {}
                    _ => return String::new(),
                }
            }
            _ => break,
        }
        rest.next();
    }
    let mut prefix = String::new();
    for _ in 0..MAX_PREFIX_CHARS {
        let Some(char) = rest.peek().copied().and_then(literal_char) else { break };
        prefix.push(char);
        rest.next();
    }
    if rest.peek().is_some_and(|token| is_repetition(token)) {
        prefix.pop();
    }
    if is_anchored && !is_optional(rest, depth) { prefix } else { String::new() }
}

fn literal_char(token: &str) -> Option<char> {
    let mut chars = token.chars();
    match (chars.next()?, chars.next()) {
        ('\\', Some(char)) => (char.is_ascii_punctuation() && !matches!(char, '<' | '>')).then_some(char),
        (char, None) => (!"\\.+*?()|[]{}^$".contains(char)).then_some(char),
        _ => None,
    }
}

/// Whether the rest of a pattern may repeat one of the `open` groups before it, or offer an alternative to it.
fn is_optional<'s>(rest: impl Iterator<Item = &'s str>, mut open: usize) -> bool {
    let (mut inner, mut follows_group, mut in_flags) = (0_usize, false, false);
    for token in rest {
        // With the flag `x`, a comment can hide parentheses.
        if (follows_group && is_repetition(token)) || (inner == 0 && token == "|") || (in_flags && token == "x") {
            return true;
        }
        // A repetition after flags, as in `a(?i)*`, applies to what precedes them.
        follows_group = (inner == 0 || in_flags) && token == ")";
        in_flags = token == "(?" || (in_flags && !matches!(token, ":" | ")"));
        match token {
            ")" if inner > 0 => inner -= 1,
            ")" if open > 0 => open -= 1,
            _ if token.starts_with('(') => inner += 1,
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn an_error_names_the_limit() {
        for (source, wanted) in [
            ("(.*)".repeat(250), "limit of 64 capture groups"),
            (format!("(?:{}){{0}}()_{{950}}", "()".repeat(2000)), "limit of 64 capture groups"),
            ("a{3000}".to_owned(), "limit of 64 KiB"),
            (format!("[{}]", "a".repeat(MAX_SOURCE_BYTES)), "limit of 8 KiB"),
            ("(".to_owned(), "not a valid regular expression"),
        ] {
            let error = Regex::new(&source, true).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(wanted), "{source:.20}: {error}");
        }
    }

    #[test]
    fn capture_groups_add_to_the_weight() {
        let [few, most] = [2, MAX_GROUPS].map(|groups| Regex::new(&"(.*)".repeat(groups), false).unwrap());
        assert_eq!([few.weight(), most.weight()], [few.size(), 9 * most.size()]);
    }

    #[test]
    fn finds_the_literal_prefix() {
        for (source, wanted) in [
            ("^(?:/shop(/|$)(.*))", "/shop"),
            (r"(?i)^(?:^/a\.b/?)", "/a.b"),
            ("^(?:(?-i:/v[0-9]+))", "/v"),
            ("^(?:(?:/a.*)$)", "/a"),
            ("^(?:/a|/b)", ""),
            ("^(?:(/a)?/b)", ""),
            ("^(?:/a(?x)#(\n|b)", ""),
            ("^/ab(?i)*", ""),
            ("^/a(?<b[>c)|/d]", ""),
            ("(?m)^/a", ""),
            ("/a", ""),
        ] {
            assert_eq!(literal_prefix(source), wanted, "{source}");
        }
    }

    #[test]
    fn the_prefix_never_excludes_a_match() {
        let parts =
            ["a", "a", "B", "/", "^", "$", "(", "(?:", "(?i)", "(?-i:", ")", ")", "|", "?", "*", "{0}", "[)|]", r"\)"];
        let texts = ["", "a", "A", "b", "/", "aa", "ab", "aB", "ba", "a/", "/a", ")", "a)", "aab", "|"];
        let (mut random, mut with_prefix) = (StdRng::seed_from_u64(1), 0);
        for _ in 0..10_000 {
            let length = random.random_range(1..7);
            let inner: String = (0..length).map(|_| parts[random.random_range(0..parts.len())]).collect();
            let Ok(regex) = Regex::new(&format!("^(?:{inner})"), true) else { continue };
            with_prefix += usize::from(!regex.may_match(""));
            assert!(texts.iter().all(|text| regex.may_match(text) || !regex.is_match(text)), "{inner}");
        }
        assert!(with_prefix > 100, "{with_prefix}");
    }
}
