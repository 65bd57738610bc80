//! Lookahead, `(?=…)` and `(?!…)`, for an engine that matches in linear time and has none.
//!
//! Each lookahead is replaced by an empty marker group, and is then tested at the marker's position. That equals PCRE's
//! result only if the pattern can reach the lookahead in one way, so other patterns are rejected.

use regex_lite::{Captures, Match};

use super::Regex;
use crate::match_budget::{MatchBudget, SCAN_WEIGHT, TooLong};

const MAX_LOOKAHEADS: usize = 8;
const IGNORE_CASE: &str = "(?i)";
/// Repetitions that can match in only one way.
const WHOLE_SEGMENTS: [&str; 4] = ["[^/]+/", "[^/]*/", "([^/]+)/", "([^/]*)/"];
const UNSUPPORTED: &str = "lookahead is not supported after a repetition, in a repeated group, in an alternative, in \
                           another lookahead, with flags, or more than 8 times";

/// A pattern that is split into regular expressions without lookahead.
pub(super) struct Parts {
    pub(super) main: String,
    pub(super) lookaheads: Vec<Lookahead<String>>,
}

#[derive(Clone)]
pub(super) struct Lookahead<P> {
    /// Anchored at the start.
    pub(super) pattern: P,
    /// The number of the marker group.
    pub(super) marker: usize,
    pub(super) is_positive: bool,
}

/// The regular expressions that a pattern with lookahead is compiled to. Fails if the lookahead is not supported.
pub fn patterns_without_lookahead(pattern: &str) -> Result<Vec<String>, String> {
    let Parts { main, lookaheads } = split(pattern).ok_or(UNSUPPORTED)?;
    Ok(std::iter::once(main).chain(lookaheads.into_iter().map(|lookahead| lookahead.pattern)).collect())
}

/// The length of the escape sequence, character class, group opening or character that starts the text.
fn token_length(text: &str) -> usize {
    let after = |at: usize| text[at..].chars().next().map_or(at, |char| at + char.len_utf8());
    if text.starts_with('\\') {
        return after(1);
    }
    if text.starts_with('[') {
        // A `]` at the start of a class is a literal.
        let mut at = ["[^]", "[]"].iter().find(|start| text.starts_with(**start)).map_or(1, |start| start.len());
        while at < text.len() && !text[at..].starts_with(']') {
            at = match &text[at..] {
                rest if rest.starts_with('\\') => after(at + 1),
                rest if rest.starts_with("[:") => rest.find(']').map_or(text.len(), |end| at + end + 1),
                _ => after(at),
            };
        }
        return after(at);
    }
    if is_named_group(text) {
        // A name may contain brackets.
        return text.find('>').map_or(text.len(), |end| end + 1);
    }
    let openings = ["(?=", "(?!", "(?:", "(?"];
    openings.iter().find(|opening| text.starts_with(**opening)).map_or_else(|| after(0), |opening| opening.len())
}

pub(super) fn tokens(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (token, rest) = text.split_at(token_length(text));
        text = rest;
        Some(token).filter(|token| !token.is_empty())
    })
}

fn is_lookahead(token: &str) -> bool {
    matches!(token, "(?=" | "(?!")
}

pub(super) fn is_capture(token: &str) -> bool {
    token == "(" || is_named_group(token)
}

fn is_named_group(text: &str) -> bool {
    text.starts_with("(?P<") || text.starts_with("(?<")
}

pub(super) fn is_repetition(token: &str) -> bool {
    matches!(token, "*" | "+" | "?" | "{")
}

/// Whether the text before a lookahead can match in only one way.
fn is_unambiguous(before: &str) -> bool {
    let before = WHOLE_SEGMENTS.iter().fold(before.to_owned(), |text, segment| text.replace(segment, "/"));
    // Alternatives must be literals, of which none is a prefix of another.
    let are_distinct = |group: &str| {
        let all: Vec<String> = group.trim_start_matches("?:").split('|').map(str::to_ascii_lowercase).collect();
        let is_literal = |text: &String| text.chars().all(|char| char.is_ascii_alphanumeric() || "/-_$".contains(char));
        let is_unique = |text: &String| all.iter().filter(|other| other.starts_with(text.as_str())).count() == 1;
        all.len() <= 64 && all.iter().all(|text| is_literal(text) && is_unique(text))
    };
    let is_plain_group = |after: &str| after.split_once(')').is_some_and(|(group, _)| are_distinct(group));
    let has_plain_alternatives = before.split('(').enumerate().all(|(at, after)| match after.rfind('|') {
        Some(bar) => at > 0 && !after[..bar].contains(')') && is_plain_group(after),
        None => true,
    });
    has_plain_alternatives && !tokens(&before).any(is_repetition)
}

/// Whether the text after a lookahead repeats it, or offers an alternative to it.
fn is_optional(after: &str) -> bool {
    let (mut depth, mut follows_lookahead) = (0_usize, true);
    for token in tokens(after) {
        if (follows_lookahead && is_repetition(token)) || (depth == 0 && token == "|") {
            return true;
        }
        follows_lookahead = depth == 0 && token == ")";
        match token {
            ")" => depth = depth.saturating_sub(1),
            _ if token.starts_with('(') => depth += 1,
            _ => {}
        }
    }
    false
}

/// Splits the text after the opening of a group into its contents and the text after its end.
pub(super) fn split_group(text: &str) -> Option<(&str, &str)> {
    let (mut depth, mut at) = (0_usize, 0);
    for token in tokens(text) {
        match token {
            ")" if depth == 0 => return Some((&text[..at], &text[at + 1..])),
            ")" => depth -= 1,
            _ if token.starts_with('(') => depth += 1,
            _ => {}
        }
        at += token.len();
    }
    None
}

/// `None` if the pattern has unsupported lookahead.
pub(super) fn split(pattern: &str) -> Option<Parts> {
    if !tokens(pattern).any(is_lookahead) {
        return Some(Parts { main: pattern.to_owned(), lookaheads: Vec::new() });
    }
    let (flags, mut rest) = pattern.strip_prefix(IGNORE_CASE).map_or(("", pattern), |rest| (IGNORE_CASE, rest));
    let (mut main, mut lookaheads) = (String::new(), Vec::new());
    while let Some(token) = tokens(rest).next() {
        rest = &rest[token.len()..];
        if token == "(?" {
            return None;
        }
        if !is_lookahead(token) {
            main.push_str(token);
            continue;
        }
        let (inner, after) = split_group(rest)?;
        let is_supported = is_unambiguous(&main) && !is_optional(after) && !tokens(inner).any(is_lookahead);
        if !is_supported || lookaheads.len() == MAX_LOOKAHEADS {
            return None;
        }
        let marker = 1 + tokens(&main).filter(|token| is_capture(token)).count();
        lookaheads.push(Lookahead { pattern: format!("{flags}^(?:{inner})"), marker, is_positive: token == "(?=" });
        // Groups in the lookahead keep their numbers, but capture nothing.
        main.push_str(&"()".repeat(1 + tokens(inner).filter(|token| is_capture(token)).count()));
        rest = after;
    }
    Some(Parts { main: format!("{flags}{main}"), lookaheads })
}

/// A compiled pattern that may contain lookahead.
#[derive(Clone)]
pub(crate) struct Pattern {
    pub(super) main: Regex,
    pub(super) lookaheads: Vec<Lookahead<Regex>>,
}

/// The capture groups of a match, numbered as in the original pattern.
pub(crate) struct Groups<'p, 't> {
    pattern: &'p Pattern,
    captures: Captures<'t>,
}

impl<'t> Groups<'_, 't> {
    pub(crate) fn get(&self, number: usize) -> Option<Match<'t>> {
        let skip = |number: usize, lookahead: &Lookahead<Regex>| number + usize::from(lookahead.marker <= number);
        self.captures.get(self.pattern.lookaheads.iter().fold(number, skip))
    }

    /// The names and positions of the named groups.
    pub(crate) fn named(&self) -> Vec<(String, std::ops::Range<usize>)> {
        let value = |name: &str| self.captures.name(name).map_or(0..0, |found| found.range());
        self.pattern.main.capture_names().flatten().map(|name| (name.to_owned(), value(name))).collect()
    }
}

impl Pattern {
    /// If this is false, the text does not match, and needs no search.
    pub(crate) fn may_match(&self, text: &str) -> bool {
        self.main.may_match(text)
    }

    /// For patterns that are anchored at the start.
    pub(crate) fn is_match(&self, text: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        if self.lookaheads.is_empty() { self.main.is_match(text, work) } else { Ok(self.search(text, work)?.is_some()) }
    }

    /// Finds the leftmost match. Each attempt is charged.
    pub(crate) fn search<'t>(&self, text: &'t str, work: &mut MatchBudget) -> Result<Option<Groups<'_, 't>>, TooLong> {
        if !self.may_match(text) {
            // The caller has copied and decoded the text.
            return work.charge(text.len(), 16 * SCAN_WEIGHT).map(|()| None);
        }
        let Some(program) = self.main.program_for(text, work)? else { return Ok(None) };

        let mut start = 0;
        loop {
            let Some(captures) = program.regex.captures_at(text, start) else { return Ok(None) };
            if self.lookaheads_hold(text, &captures, work)? {
                return Ok(Some(Groups { pattern: self, captures }));
            }
            start = captures.get(0).map_or(text.len(), |whole| whole.start());
            let Some(first) = text[start..].chars().next() else { return Ok(None) };
            start += first.len_utf8();
            work.charge(text.len() - start, program.weight())?;
        }
    }

    fn lookaheads_hold(&self, text: &str, captures: &Captures<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        for lookahead in &self.lookaheads {
            let Some(marker) = captures.get(lookahead.marker) else { return Ok(false) };
            if lookahead.pattern.is_match(&text[marker.start()..], work)? != lookahead.is_positive {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::patterns::{RegexCache, RegexCompiler};

    #[test]
    fn matches_paths_like_pcre() {
        let cache = RegexCache::new();
        for (pattern, path, last_group, wanted) in [
            ("/(?!private).*", "/shop", 0, Some("/shop")),
            ("/(?!private).*", "/Private/a", 0, None),
            ("/((?!api|admin).*)", "/a/b", 1, Some("a/b")),
            ("/(?!(api|admin))(?!.*\\.php$)(.*)", "/a/b", 2, Some("a/b")),
            ("/(?!(api|admin))(?!.*\\.php$)(.*)", "/a.php", 2, None),
            ("/app(/|$)((?!x).*)", "/app/y", 2, Some("y")),
            ("/api(?=/|$)", "/api/a", 0, Some("/api")),
            ("/api(?=/|$)", "/apis", 0, None),
            ("/[^/]+/(?!a)[(?=]", "/b/=", 0, Some("/b/=")),
        ] {
            let compiled = RegexCompiler::new(&cache).route_path(pattern).unwrap();
            let found =
                compiled.search(path, &mut MatchBudget::default()).unwrap().and_then(|groups| groups.get(last_group));
            assert_eq!(found.map(|found| found.as_str()), wanted, "{pattern} {path}");
        }
    }

    #[test]
    fn search_continues_after_a_failed_lookahead() {
        let cache = RegexCache::new();
        let pattern = RegexCompiler::new(&cache).with_lookahead(r"(?i)/\.(?!well-known).*", false).unwrap();
        let finds = |path: &str| pattern.search(path, &mut MatchBudget::default()).map(|found| found.is_some());
        assert_eq!([finds("/.Well-known/a"), finds("/.well-known/.git")], [Ok(false), Ok(true)]);
        assert_eq!(finds(&"/.well-known".repeat(600)), Err(TooLong));
    }

    #[test]
    fn rejects_lookahead_that_needs_backtracking() {
        for pattern in
            ["/.*(?!a)", "/((?!a).)*$", "/(?!a)|/b", "/b|/(?!a)", "/(a|ab)(?!c)", "/(?!a(?=b))", "/(?s)(?!a)", "(?!a"]
        {
            assert!(patterns_without_lookahead(pattern).is_err(), "{pattern}");
        }
        assert!(patterns_without_lookahead(&"(?!a)".repeat(MAX_LOOKAHEADS + 1)).is_err());
    }
}
