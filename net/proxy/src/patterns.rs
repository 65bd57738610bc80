//! Regular expressions of whoever makes routes, compiled within limits: all nodes hold them, and a request costs the more time the
//! larger they are.

use std::cell::RefCell;
use std::collections::HashMap;

use regex_lite::{Error, Regex, RegexBuilder};

use super::steps::Step;
use super::table::{Conditions, PathRule, Route, Value};
use super::work::{READING, TooLong, Work};

/// Bytes of a compiled pattern.
const LARGEST: usize = 64 << 10;
/// What common ones take.
const SMALLEST: usize = 1 << 10;
/// Bytes of what one may make of a path or an address: it may be met at each letter.
pub(super) const LONGEST: usize = 16 << 10;
/// The most bytes that the group references in one replacement may expand to in the worst case.
const MAX_EXPANSION: usize = 16 * LONGEST;

fn build(pattern: &str, in_any_case: bool, most: usize) -> Result<Regex, Error> {
    RegexBuilder::new(pattern).case_insensitive(in_any_case).size_limit(most).build()
}

/// With the bytes that it takes at most.
fn weighed(pattern: &str, in_any_case: bool) -> Result<(Regex, usize), Error> {
    let built = |size| build(pattern, in_any_case, size).map(|regex| (regex, size));
    sizes().find_map(|size| built(size).ok()).map_or_else(|| built(LARGEST), Ok)
}

/// For the beginning of a path, in any case of letters; with its weight.
fn beginning(pattern: &str) -> Result<(Regex, usize), Error> {
    weighed(&format!("^(?:{pattern})"), true)
}

/// For any part of an address; with its weight.
pub(super) fn anywhere(pattern: &str) -> Result<(Regex, usize), Error> {
    weighed(pattern, false)
}

/// Patterns with their weights, by their texts and whether the case of letters counts for nothing.
pub(crate) type Known = HashMap<(String, bool), (Regex, usize)>;

/// Compiles the patterns of a table, as far as the one before did not have them: tables change whenever a pod comes or goes.
pub(crate) struct Press<'b> {
    before: &'b Known,
    now: RefCell<Known>,
}

impl<'b> Press<'b> {
    pub(crate) fn new(before: &'b Known) -> Self {
        Self { before, now: RefCell::default() }
    }

    /// What the next table may have from this one.
    pub(crate) fn known(self) -> Known {
        self.now.into_inner()
    }

    /// `None`: the pattern cannot be used.
    fn press(&self, pattern: String, in_any_case: bool) -> Option<(Regex, usize)> {
        let key = (pattern, in_any_case);
        let known = self.now.borrow().get(&key).or_else(|| self.before.get(&key)).cloned();
        let found = known.or_else(|| weighed(&key.0, in_any_case).ok())?;
        self.now.borrow_mut().entry(key).or_insert_with(|| found.clone());
        Some(found)
    }

    /// For the beginning of a path, in any case of letters.
    pub(super) fn beginning(&self, pattern: &str) -> Option<(Regex, usize)> {
        self.press(format!("^(?:{pattern})"), true)
    }

    /// For the whole value of a header or the like.
    pub(super) fn whole(&self, pattern: &str) -> Option<(Regex, usize)> {
        self.press(format!("^(?:{pattern})$"), false)
    }

    /// For any part of an address.
    pub(super) fn anywhere(&self, pattern: &str) -> Option<(Regex, usize)> {
        self.press(pattern.to_owned(), false)
    }
}

/// A text with something else wherever a pattern is met; `$1` and the like stand for what groups have found.
pub(super) fn replaced(
    (pattern, weight): &(Regex, usize),
    to: &str,
    text: &str,
    work: &mut Work,
) -> Result<String, TooLong> {
    work.take(text.len(), *weight)?;
    let references = to.matches('$').count();
    let (mut made, mut end) = (String::new(), 0);
    for found in pattern.captures_iter(text) {
        // The next one is looked for in all that is left.
        work.take(text.len() - end, *weight)?;
        let range = found.get(0).map(|whole| whole.range()).unwrap_or_default();
        // `expand` cannot be stopped halfway, so check its worst case first: no group is longer than the whole match.
        work.take(to.len(), READING)?;
        if references.saturating_mul(range.len()) > MAX_EXPANSION {
            return Err(TooLong);
        }
        made.push_str(&text[end..range.start]);
        found.expand(to, &mut made);
        end = range.end;
        if made.len() > LONGEST {
            return Err(TooLong);
        }
    }
    made.push_str(&text[end..]);
    Ok(made)
}

/// Whether a pattern can be used, and if not, why.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    weigh_pattern(pattern).map(drop)
}

/// The same, with the bytes that it takes at most when it is compiled.
pub fn weigh_pattern(pattern: &str) -> Result<usize, String> {
    beginning(pattern).map(|(_, weight)| weight).map_err(|error| error.to_string())
}

/// A pattern for a text as it stands here.
pub fn literal(text: &str) -> String {
    regex_lite::escape(text)
}

/// All that a route has.
pub fn patterns_of(route: &Route) -> impl Iterator<Item = &String> {
    let Conditions { headers, query, .. } = &route.conditions;
    let values = headers.iter().chain(query).filter_map(|(_, value)| match value {
        Value::Pattern(pattern) => Some(pattern),
        Value::Exact(_) => None,
    });
    let path = match &route.path {
        PathRule::Pattern(pattern) => Some(pattern),
        _ => None,
    };
    let moves = route.options.moves.iter().map(|one| &one.pattern);
    let steps = route.options.steps.iter().flat_map(Step::patterns);
    path.into_iter().chain(values).chain(moves).chain(&route.options.closed).chain(steps)
}

/// Those below the largest.
fn sizes() -> impl Iterator<Item = usize> {
    std::iter::successors(Some(SMALLEST), |size| Some(size * 2)).take_while(|size| *size < LARGEST)
}

/// Bytes that it takes when it is compiled, give or take a half: a short text can stand for a large one.
pub fn size_of_pattern(pattern: &str) -> usize {
    sizes().find(|size| build(pattern, true, *size).is_ok()).unwrap_or(LARGEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_table_before_had_is_not_compiled_again() {
        let other = weighed("b", false).unwrap();
        let before =
            Known::from([(("a".to_owned(), false), other), (("gone".to_owned(), false), weighed("c", false).unwrap())]);
        let press = Press::new(&before);
        assert!(press.anywhere("a").unwrap().0.is_match("b"), "it is the one from before");
        assert!(press.beginning("A").unwrap().0.is_match("a") && !press.whole("A").unwrap().0.is_match("a"));
        assert!(press.anywhere("(").is_none());
        assert_eq!(press.known().len(), 3);
    }

    #[test]
    fn an_oversized_replacement_is_rejected_before_it_is_expanded() {
        let (pattern, text) = (weighed("(a+)(b?)", false).unwrap(), "a".repeat(8000));
        let replace = |to: &str| replaced(&pattern, to, &text, &mut Work::default()).map(|made| made.len());
        assert_eq!(replace("$1$1"), Ok(16_000));
        // `$2` is empty here, so only the check of the worst case can reject this.
        assert_eq!(replace(&"$2".repeat(100_000)), Err(TooLong));
    }

    #[test]
    fn a_short_pattern_may_be_a_large_one() {
        assert!(size_of_pattern("/shop(/|$)(.*)") <= 2 * SMALLEST);
        assert!(size_of_pattern("(?:a{30}){20}") >= 16 * SMALLEST);
        assert!(
            Press::new(&Known::new()).whole("(?:a{1000}){1000}").is_none()
                && check_pattern("(?:a{1000}){1000}").is_err()
        );
    }
}
