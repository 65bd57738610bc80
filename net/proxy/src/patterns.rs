//! Compiles user-supplied regular expressions for a table.

pub(crate) mod fuzz;
pub(crate) mod lookahead;
pub(crate) mod regex;
mod word_list;

use std::cell::RefCell;
use std::collections::HashMap;

use self::lookahead::{Lookahead, Pattern};
pub(crate) use self::regex::Regex;
use self::regex::{MAX_REGEX_BYTES, PatternError};
use super::expansion::Expansion;
use super::extension::NginxSettings;
use super::match_budget::{MatchBudget, SCAN_WEIGHT, TooLong};
use super::path_rewrite::RewriteStep;
use super::table::{Conditions, PathRule, Route, Value};

/// Compiles an unanchored pattern.
pub(super) fn anywhere(pattern: &str) -> Result<Regex, PatternError> {
    Regex::new(pattern, false)
}

/// Compiled patterns, keyed by source text and case insensitivity.
pub(crate) type RegexCache = HashMap<(String, bool), Regex>;

/// Compiled patterns by source text.
pub(crate) type SnippetPatterns = HashMap<String, Pattern>;

/// Compiles a table's patterns, reusing those of the previous table. Tables change whenever an endpoint does.
pub(crate) struct RegexCompiler<'b> {
    before: &'b RegexCache,
    now: RefCell<RegexCache>,
}

impl<'b> RegexCompiler<'b> {
    pub(crate) fn new(before: &'b RegexCache) -> Self {
        Self { before, now: RefCell::default() }
    }

    /// Returns the cache for the next table.
    pub(crate) fn into_cache(self) -> RegexCache {
        self.now.into_inner()
    }

    /// `None` if the pattern is invalid.
    fn compile(&self, pattern: String, ignore_case: bool) -> Option<Regex> {
        let key = (pattern, ignore_case);
        let known = self.now.borrow().get(&key).or_else(|| self.before.get(&key)).cloned();
        let found = known.or_else(|| Regex::new(&key.0, ignore_case).ok())?;
        self.now.borrow_mut().entry(key).or_insert_with(|| found.clone());
        Some(found)
    }

    /// Case-insensitive and anchored at the start, for paths.
    pub(super) fn beginning(&self, pattern: &str) -> Option<Regex> {
        self.compile(format!("^(?:{pattern})"), true)
    }

    /// Like [`Self::beginning`], with lookahead.
    pub(super) fn route_path(&self, pattern: &str) -> Option<Pattern> {
        self.with_lookahead(pattern, true)
    }

    /// Compiles a pattern that may contain lookahead. A route's path is case-insensitive and anchored at the start.
    fn with_lookahead(&self, pattern: &str, is_path: bool) -> Option<Pattern> {
        let parts = lookahead::split(pattern)?;
        let main = if is_path { self.beginning(&parts.main) } else { self.anywhere(&parts.main) }?;
        let mut lookaheads = Vec::new();
        for Lookahead { pattern, marker, is_positive } in parts.lookaheads {
            let pattern = self.compile(pattern, is_path)?;
            lookaheads.push(Lookahead { pattern, marker, is_positive });
        }
        Some(Pattern { main, lookaheads })
    }

    /// The regular expressions of a route's nginx snippets.
    pub(super) fn snippets(&self, settings: &NginxSettings) -> Option<SnippetPatterns> {
        let compile = |pattern: &String| Some((pattern.clone(), self.with_lookahead(pattern, false)?));
        settings.patterns().into_iter().map(compile).collect()
    }

    /// Anchored at both ends, for header and query values.
    pub(super) fn whole(&self, pattern: &str) -> Option<Regex> {
        self.compile(format!("^(?:{pattern})$"), false)
    }

    /// Unanchored.
    pub(super) fn anywhere(&self, pattern: &str) -> Option<Regex> {
        self.compile(pattern.to_owned(), false)
    }
}

/// Replaces all matches in `text`. `$1` and so on in `to` refer to capture groups.
pub(super) fn replace_all(pattern: &Regex, to: &str, text: &str, work: &mut MatchBudget) -> Result<String, TooLong> {
    let Some(program) = pattern.program_for(text, work)? else { return Ok(text.to_owned()) };
    let (mut made, mut end, mut is_changed) = (Expansion::path(), 0, false);
    for found in program.regex.captures_iter(text) {
        // Each search may scan the whole remaining text.
        work.charge(text.len() - end, program.weight())?;
        let range = found.get(0).map(|whole| whole.range()).unwrap_or_default();
        work.charge(to.len(), SCAN_WEIGHT)?;
        made.push(&text[end..range.start])?;
        made.push_captures(to, &found)?;
        (end, is_changed) = (range.end, true);
    }
    // Without a match, nothing is expanded, and the text may be longer than the limit.
    if is_changed { made.finish([&text[end..]]) } else { Ok(text.to_owned()) }
}

/// Validates a pattern.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    weigh_pattern(pattern).map(drop)
}

/// Validates a pattern and returns an upper bound on its compiled size. The error continues a sentence about the pattern.
pub fn weigh_pattern(pattern: &str) -> Result<usize, String> {
    Regex::new(&format!("^(?:{pattern})"), true).map(|regex| regex.size()).map_err(|error| error.to_string())
}

/// Escapes `text` so that it matches literally.
pub fn literal(text: &str) -> String {
    regex_lite::escape(text)
}

/// The regular expressions of a route, without those of its nginx and Traefik settings.
pub fn route_patterns(route: &Route) -> impl Iterator<Item = &String> {
    let options = &route.options;
    let redirects = options.regex_redirects.iter().map(|one| &one.pattern);
    let steps = options.rewrite_steps.iter().flat_map(RewriteStep::patterns);
    match_patterns(&route.path, &route.conditions).chain(redirects).chain(&options.blocked_paths).chain(steps)
}

/// The regular expressions that select a route's requests.
pub(crate) fn match_patterns<'a>(path: &'a PathRule, conditions: &'a Conditions) -> impl Iterator<Item = &'a String> {
    let values = conditions.headers.iter().chain(&conditions.query).filter_map(|(_, value)| match value {
        Value::Pattern(pattern) => Some(pattern),
        Value::Exact(_) => None,
    });
    let path = match path {
        PathRule::Pattern(pattern) => Some(pattern),
        _ => None,
    };
    path.into_iter().chain(values)
}

/// The compiled size in bytes, within a factor of two. A short pattern can compile to a large program.
pub fn size_of_pattern(pattern: &str) -> usize {
    let size = |part: &String| Regex::new(part, true).map_or(MAX_REGEX_BYTES, |regex| regex.size());
    lookahead::patterns_without_lookahead(pattern).map_or(MAX_REGEX_BYTES, |parts| parts.iter().map(size).sum())
}

#[cfg(test)]
mod tests {
    use super::regex::MIN_REGEX_BYTES;
    use super::*;

    #[test]
    fn reuses_patterns_from_previous_table() {
        let other = Regex::new("b", false).unwrap();
        let before = RegexCache::from([
            (("a".to_owned(), false), other),
            (("gone".to_owned(), false), Regex::new("c", false).unwrap()),
        ]);
        let press = RegexCompiler::new(&before);
        let is_match = |regex: Option<Regex>, text| regex.unwrap().is_match(text, &mut MatchBudget::default()).unwrap();
        assert!(is_match(press.anywhere("a"), "b"), "it is the one from before");
        assert!(is_match(press.beginning("A"), "a") && !is_match(press.whole("A"), "a"));
        assert!(press.anywhere("(").is_none());
        assert_eq!(press.into_cache().len(), 3);
    }

    #[test]
    fn an_oversized_replacement_is_rejected() {
        let (pattern, text) = (Regex::new("(a+)(b?)", false).unwrap(), "a".repeat(8000));
        let replace = |to: &str| replace_all(&pattern, to, &text, &mut MatchBudget::default()).map(|made| made.len());
        assert_eq!(replace("$1$1"), Ok(16_000));
        assert_eq!(replace(&"$1".repeat(100_000)), Err(TooLong));
    }

    #[test]
    fn short_pattern_can_have_large_compiled_size() {
        assert!(size_of_pattern("/shop(/|$)(.*)") <= 2 * MIN_REGEX_BYTES);
        assert!(size_of_pattern("(?:a{30}){20}") >= 16 * MIN_REGEX_BYTES);
        assert!(
            RegexCompiler::new(&RegexCache::new()).whole("(?:a{1000}){1000}").is_none()
                && check_pattern("(?:a{1000}){1000}").is_err()
        );
    }
}
