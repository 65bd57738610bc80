//! One compiled regular expression, within the limits on its text, its compiled size and its capture groups.
//!
//! The engine visits each compiled state at most once for each byte of the input, and copies the positions of all
//! capture groups when it does. The *weight* of a pattern is that cost for one byte. Each search charges its length
//! times the weight in advance. The limits do not count the words of a [`WordList`] that the input does not contain.

use std::sync::Arc;

use regex_lite::{CaptureNames, Match, RegexBuilder};

use super::lookahead::{is_repetition, tokens};
use super::word_list::WordList;
use crate::match_budget::{MatchBudget, TooLong};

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
/// The limit on a pattern's text including its words. An object's annotations cannot be larger.
const MAX_LIST_BYTES: usize = 256 << 10;
/// Up to this compiled size, searching with the whole pattern is faster than compiling a part of it.
const SMALL_REGEX_BYTES: usize = 2 << 10;
/// The compiled size of one byte of a word, at most.
const COMPILED_BYTES_PER_BYTE: usize = 64;
/// The cost of parsing one byte of a pattern.
const PARSE_WEIGHT: usize = 512;
/// Compiling takes as long as searching this many bytes.
const COMPILE_LENGTH: usize = 8;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PatternError {
    #[error("exceeds the limit of {} KiB of text for a regular expression", MAX_SOURCE_BYTES >> 10)]
    TooLong,
    #[error("exceeds the limit of {} KiB of text for a list of words", MAX_LIST_BYTES >> 10)]
    ListTooLong,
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

#[derive(Clone)]
pub(crate) struct Regex(Arc<Compiled>);

struct Compiled {
    /// With [`Words::Removed`], this is the list's skeleton.
    program: Program,
    words: Words,
    ignore_case: bool,
    prefix: String,
}

enum Words {
    None,
    /// The program contains the words. It cannot match a text without any of them.
    Required(WordList),
    /// The program lacks the words.
    Removed(WordList),
}

/// The library keeps the memory of a search, for each thread, until its value is dropped. A clone shares only the
/// compiled states. So each search uses a clone, and the table never holds that memory.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) regex: regex_lite::Regex,
    /// The compiled size in bytes, within a factor of two.
    size: usize,
}

fn build(source: &str, ignore_case: bool, size_limit: usize) -> Result<regex_lite::Regex, PatternError> {
    let built = RegexBuilder::new(source).case_insensitive(ignore_case).size_limit(size_limit).build();
    built.map_err(|error| match error.to_string().contains("size limit") {
        true => PatternError::TooLarge,
        false => PatternError::Syntax(error),
    })
}

impl Program {
    fn new(source: &str, ignore_case: bool) -> Result<Self, PatternError> {
        if source.len() > MAX_SOURCE_BYTES {
            return Err(PatternError::TooLong);
        }
        let regex = build(source, ignore_case, MAX_REGEX_BYTES)?;
        // The whole match is a group too.
        if regex.captures_len() > MAX_GROUPS + 1 {
            return Err(PatternError::TooManyGroups);
        }

        // The library does not report the size.
        let mut size = MIN_REGEX_BYTES;
        while size < MAX_REGEX_BYTES && build(source, ignore_case, size).is_err() {
            size *= 2;
        }
        Ok(Self { regex, size })
    }

    /// Compiles the skeleton, and checks the syntax of the words.
    fn without_words(list: &WordList, ignore_case: bool) -> Result<Self, PatternError> {
        let words: Vec<&str> = list.words().collect();
        for some in words.chunks(32) {
            build(&some.join("|"), ignore_case, usize::MAX)?;
        }
        Self::new(list.skeleton(), ignore_case)
    }

    pub(super) fn weight(&self) -> usize {
        self.size * (1 + self.regex.captures_len() / GROUPS_PER_VISIT)
    }
}

impl Regex {
    pub(super) fn new(source: &str, ignore_case: bool) -> Result<Self, PatternError> {
        if source.len() > MAX_LIST_BYTES {
            return Err(PatternError::ListTooLong);
        }
        let prefix = literal_prefix(source);
        let whole = Program::new(source, ignore_case);
        let is_long_list = |list: &WordList| {
            let is_mostly_words = list.skeleton().len() <= source.len() / 2;
            let gains = whole.as_ref().ok().is_none_or(|whole| whole.size > SMALL_REGEX_BYTES && is_mostly_words);
            gains && list.words().len() > 1
        };

        let (program, words) = match WordList::parse(source) {
            Some(list) if is_long_list(&list) => (Program::without_words(&list, ignore_case)?, Words::Removed(list)),
            // A prefix excludes most texts at a lower cost.
            Some(list) if list.requires_word() && prefix.is_empty() => (whole?, Words::Required(list)),
            _ => (whole?, Words::None),
        };
        Ok(Self(Arc::new(Compiled { program, words, ignore_case, prefix })))
    }

    /// The memory in bytes, within a factor of two.
    pub(super) fn size(&self) -> usize {
        match &self.0.words {
            Words::Removed(list) => self.0.program.size + list.size(),
            Words::None | Words::Required(_) => self.0.program.size,
        }
    }

    /// If this is false, the text does not match, and needs no search.
    pub(crate) fn may_match(&self, text: &str) -> bool {
        let prefix = self.0.prefix.as_bytes();
        text.as_bytes().get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    }

    /// The program for searches in this text, with the first search charged. `None` if the text cannot match.
    pub(super) fn program_for(&self, text: &str, work: &mut MatchBudget) -> Result<Option<Program>, TooLong> {
        let program = match &self.0.words {
            Words::None => self.0.program.clone(),
            Words::Required(list) | Words::Removed(list) => {
                let found = list.find_words(text, work)?;
                if found.is_empty() && list.requires_word() {
                    return Ok(None);
                }
                match found.is_empty() || matches!(self.0.words, Words::Required(_)) {
                    true => self.0.program.clone(),
                    false => self.compile_with(list, &found, work)?,
                }
            }
        };
        work.charge(text.len(), program.weight())?;
        Ok(Some(program))
    }

    /// Fails if the text contains so many words that the pattern exceeds the limits.
    fn compile_with(&self, list: &WordList, words: &[u32], work: &mut MatchBudget) -> Result<Program, TooLong> {
        let source = list.pattern_with(words);
        work.charge(source.len(), PARSE_WEIGHT)?;
        if source.len() > 2 * MAX_SOURCE_BYTES {
            return Err(TooLong);
        }

        let added = (source.len() - list.skeleton().len()) * COMPILED_BYTES_PER_BYTE;
        let size = (self.0.program.size + added).min(MAX_REGEX_BYTES);
        work.charge(COMPILE_LENGTH, size)?;
        let regex = build(&source, self.0.ignore_case, MAX_REGEX_BYTES).map_err(|_| TooLong)?;
        Ok(Program { regex, size })
    }

    pub(crate) fn is_match(&self, text: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        Ok(self.program_for(text, work)?.is_some_and(|program| program.regex.is_match(text)))
    }

    pub(crate) fn find<'t>(&self, text: &'t str, work: &mut MatchBudget) -> Result<Option<Match<'t>>, TooLong> {
        Ok(self.program_for(text, work)?.and_then(|program| program.regex.find(text)))
    }

    pub(super) fn capture_names(&self) -> CaptureNames<'_> {
        self.0.program.regex.capture_names()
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

pub(super) fn literal_char(token: &str) -> Option<char> {
    let mut chars = token.chars();
    match (chars.next()?, chars.next()) {
        ('\\', Some(char)) => {
            (char == ' ' || char.is_ascii_punctuation() && !matches!(char, '<' | '>')).then_some(char)
        }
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
    use crate::match_budget::RequestBudget;

    fn crawlers(count: usize) -> String {
        (0..count).map(|number| format!(r"\bCrawler{number}\ Bot\.com")).collect::<Vec<_>>().join("|")
    }

    #[test]
    fn a_list_of_words_is_small_and_needs_no_queue() {
        let source = format!("(?i)({}|^$|Java/[0-9]{{2}})", crawlers(2000));
        let regex = Regex::new(&source, false).unwrap();
        assert!(regex.size() < 3 * source.len(), "{}", regex.size());

        let browser =
            "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/126.0 Safari/537.36";
        let inline = RequestBudget::default().run(|| regex.is_match(browser, &mut MatchBudget::default()));
        assert_eq!(inline.ok(), Some(Ok(false)));

        let find = |text: &str| regex.find(text, &mut MatchBudget::default()).map(|found| found.map(|it| it.range()));
        assert_eq!(find("a CRAWLER1999 bot.com"), Ok(Some(2..21)));
        assert_eq!([find("aCrawler7 Bot.com"), find("")], [Ok(None), Ok(Some(0..0))]);
        assert_eq!(find(&format!("Crawler7 Bot.com {}", browser.repeat(300))), Ok(Some(0..16)));
    }

    #[test]
    fn the_words_that_a_text_contains_are_limited_like_any_pattern() {
        let words: Vec<String> = (0..1000).map(|number| format!("a.*{}", ".?".repeat(number % 100))).collect();
        let regex = Regex::new(&words.join("|"), false).unwrap();
        let is_match = |text: &str| regex.is_match(text, &mut MatchBudget::default());
        assert_eq!([is_match("b"), is_match("a")], [Ok(false), Err(TooLong)]);
    }

    #[test]
    fn an_error_names_the_limit() {
        for (source, wanted) in [
            ("(.*)".repeat(250), "limit of 64 capture groups"),
            (format!("(?:{}){{0}}()_{{950}}", "()".repeat(2000)), "limit of 64 capture groups"),
            ("a{3000}".to_owned(), "limit of 64 KiB"),
            (format!("[{}]", "a".repeat(MAX_SOURCE_BYTES)), "limit of 8 KiB"),
            ("(".to_owned(), "not a valid regular expression"),
            (format!("{}|a{{3000}}", crawlers(100)), "limit of 64 KiB"),
            (format!("(?:{}){{3000}}", crawlers(100)), "limit of 64 KiB"),
            (format!("{}|{}", crawlers(100), "(a)".repeat(65)), "limit of 64 capture groups"),
            (format!("{}|a[z-a]", crawlers(1000)), "not a valid regular expression"),
            (crawlers(20_000), "limit of 256 KiB"),
        ] {
            let error = Regex::new(&source, true).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(wanted), "{source:.20}: {error}");
        }
    }

    #[test]
    fn capture_groups_add_to_the_weight() {
        let [few, most] = [2, MAX_GROUPS].map(|groups| Program::new(&"(.*)".repeat(groups), false).unwrap());
        assert_eq!([few.weight(), most.weight()], [few.size, 9 * most.size]);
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
            let is_match = |text: &str| regex.is_match(text, &mut MatchBudget::default()).unwrap();
            with_prefix += usize::from(!regex.may_match(""));
            assert!(texts.iter().all(|text| regex.may_match(text) || !is_match(text)), "{inner}");
        }
        assert!(with_prefix > 100, "{with_prefix}");
    }
}
