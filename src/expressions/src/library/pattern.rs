//! Regular expressions with RE2 semantics. Matching takes linear time, and the compiled size is limited.
//!
//! A short pattern can compile to a large automaton (`(a{50}){50}`), which is proportionally slower to match.
//! Upstream's cost depends only on the pattern's length, so the work budget is charged by compiled size.

use std::ops::Range;
use std::sync::Arc;

use regex::{Error as RegexError, Regex, RegexBuilder};
use regex_syntax::hir::{Hir, HirKind};

use super::list::texts;
use super::{Function, Opaque, int, part, row, text};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

/// The first size limit tried when compiling. The limit grows until the pattern fits, which estimates its size.
const MIN_COMPILED_BYTES: usize = 4 << 10;
/// The size limit for patterns in expressions.
const MAX_COMPILED_BYTES: usize = 2 << 20;
/// Above this size, the compact engine is preferred. It also limits the fast engine's cache.
const MAX_FAST_BYTES: usize = 1 << 20;
/// The longest pattern for the compact engine, which needs every Unicode class written out.
const MAX_COMPACT_SOURCE_BYTES: usize = 4 << 10;

pub(super) const TABLE: &[Function] = &[
    row("matches", "string.(string):bool", CostRule::Pattern, matches),
    // Upstream prices only the method by size. The work budget limits both forms.
    row("matches", "(string,string):bool", CostRule::Fixed(1), matches),
    row("find", "string.(string):string", CostRule::Pattern, |budget, args| {
        let (pattern, text) = (compiled(&args[1], budget)?, text(&args[0])?);
        budget.work(pattern.scan_work(text.len()))?;
        let found = pattern.regex.find_iter(text).next();
        part(&args[0], |whole| found.clone().map_or("", |range| &whole[range]), budget)
    }),
    row("findAll", "string.(string):[string] | string.(string,int):[string]", CostRule::Pattern, find_all),
];

#[derive(Debug)]
enum Engine {
    Fast(Regex),
    /// Matches characters instead of bytes, so a repeated Unicode class takes a fraction of the memory.
    Compact(regex_lite::Regex),
}

impl Engine {
    /// Also returns an upper bound on the compiled size.
    fn fast(source: &str, max_bytes: usize) -> Result<(Self, usize), RegexError> {
        let mut builder = RegexBuilder::new(source);
        builder.dfa_size_limit(MAX_FAST_BYTES).nest_limit(100);
        let mut size = MIN_COMPILED_BYTES;
        let mut built = builder.size_limit(size).build();
        while matches!(built, Err(RegexError::CompiledTooBig(_))) && size < max_bytes {
            size = size.saturating_mul(8).min(max_bytes);
            built = builder.size_limit(size).build();
        }
        Ok((Self::Fast(built?), size))
    }

    fn compact(source: &str, max_bytes: usize) -> Option<(Self, usize)> {
        if source.len() > MAX_COMPACT_SOURCE_BYTES {
            return None;
        }
        let mut builder = regex_lite::RegexBuilder::new(&expand(&regex_syntax::parse(source).ok()?));
        let mut size = MIN_COMPILED_BYTES;
        while size < max_bytes {
            size = size.saturating_mul(4).min(max_bytes);
            if let Ok(regex) = builder.size_limit(size).build() {
                return Some((Self::Compact(regex), size));
            }
        }
        None
    }

    fn is_match(&self, text: &str) -> bool {
        match self {
            Self::Fast(regex) => regex.is_match(text),
            Self::Compact(regex) => regex.is_match(text),
        }
    }

    fn find_iter<'t>(&'t self, text: &'t str) -> Box<dyn Iterator<Item = Range<usize>> + 't> {
        match self {
            Self::Fast(regex) => Box::new(regex.find_iter(text).map(|found| found.range())),
            Self::Compact(regex) => Box::new(regex.find_iter(text).map(|found| found.range())),
        }
    }
}

/// Writes a pattern without captures, and with its classes as explicit ranges.
fn expand(hir: &Hir) -> String {
    match hir.kind() {
        HirKind::Capture(capture) => expand(&capture.sub),
        HirKind::Concat(parts) => parts.iter().map(expand).collect(),
        HirKind::Alternation(parts) => format!("(?:{})", parts.iter().map(expand).collect::<Vec<_>>().join("|")),
        HirKind::Repetition(repetition) => {
            let max = repetition.max.map(|max| max.to_string()).unwrap_or_default();
            let lazy = if repetition.greedy { "" } else { "?" };
            format!("(?:{}){{{},{max}}}{lazy}", expand(&repetition.sub), repetition.min)
        }
        _ => hir.to_string(),
    }
}

/// A regular expression, compiled.
#[derive(Debug)]
pub struct Pattern {
    pub(crate) source: String,
    regex: Engine,
    /// The compiled size, as a multiple of [`MIN_COMPILED_BYTES`].
    weight: u64,
}

impl Pattern {
    pub(crate) fn new(source: &str) -> Result<Self, Error> {
        Self::within(source, MAX_COMPILED_BYTES)
    }

    /// Compiles a pattern that may use at most `max_bytes` of memory.
    pub fn within(source: &str, max_bytes: usize) -> Result<Self, Error> {
        let translated = translate(source);
        let mut built = Engine::fast(&translated, max_bytes.min(MAX_FAST_BYTES));
        if matches!(built, Err(RegexError::CompiledTooBig(_))) {
            built = Engine::compact(&translated, max_bytes).map_or_else(|| Engine::fast(&translated, max_bytes), Ok);
        }
        let (regex, size) = built.map_err(|error| {
            let reason = error.to_string();
            let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned();
            Error::new(format!("error parsing regexp: {reason}: `{source}`"))
        })?;
        Ok(Self { source: source.to_owned(), regex, weight: (size / MIN_COMPILED_BYTES) as u64 })
    }

    /// Whether the pattern matches anywhere in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    /// An upper bound on the pattern's memory use.
    pub fn size(&self) -> usize {
        usize::try_from(self.weight).unwrap_or(usize::MAX).saturating_mul(MIN_COMPILED_BYTES)
    }

    /// The worst-case work of scanning this many bytes.
    fn scan_work(&self, bytes: usize) -> u64 {
        (bytes as u64).saturating_mul(self.weight) / 2
    }

    /// The work of finding the next match with this many bytes left. Each search may scan all of them.
    fn rescan_work(&self, bytes: usize) -> u64 {
        (bytes as u64).saturating_mul(self.weight) / 64
    }
}

fn compiled(value: &Value, budget: &mut Budget) -> Result<Arc<Pattern>, Error> {
    match value {
        Value::Opaque(Opaque::Pattern(pattern)) => Ok(pattern.clone()),
        value => budget.pattern(text(value)?),
    }
}

fn matches<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (pattern, text) = (compiled(&args[1], budget)?, text(&args[0])?);
    budget.work(pattern.scan_work(text.len()))?;
    Ok(pattern.is_match(text).into())
}

fn find_all<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let limit = args.get(2).map(int).transpose()?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let (pattern, text) = (compiled(&args[1], budget)?, text(&args[0])?);
    budget.work(pattern.scan_work(text.len()))?;
    let mut values = Vec::new();
    for found in pattern.regex.find_iter(text).take(limit) {
        budget.work(pattern.rescan_work(text.len() - found.end))?;
        values.push(part(&args[0], |whole| &whole[found.clone()], budget)?);
    }
    texts(values.into_iter(), budget)
}

/// Translates RE2 syntax for the `regex` crate: Perl classes are ASCII-only, `[` is literal inside brackets, `{` is
/// literal unless it starts a repetition, and `\Q…\E` quotes.
fn translate(source: &str) -> String {
    let mut out = String::with_capacity(source.len() + 16);
    let mut rest = source;
    let mut class = false;
    while let Some(letter) = rest.chars().next() {
        let mut taken = letter.len_utf8();
        if let Some(quoted) = rest.strip_prefix("\\Q") {
            let quoted = quoted.split("\\E").next().unwrap_or_default();
            out.push_str(&regex::escape(quoted));
            taken = (quoted.len() + 4).min(rest.len());
        } else if let Some((escape, length)) = octal(rest) {
            out.push_str(&escape);
            taken = length;
        } else if rest.starts_with("\\p{^") || rest.starts_with("\\P{^") {
            taken = rest.find('}').map_or(rest.len(), |end| end + 1);
            out.push_str(if rest.starts_with("\\p") { "\\P{" } else { "\\p{" });
            out.push_str(&rest[4..taken]);
        } else if letter == '\\' {
            let escaped = rest[1..].chars().next();
            taken += escaped.map_or(0, char::len_utf8);
            out.push_str(&escaped.map_or_else(|| "\\".to_owned(), escape));
            if matches!(escaped, Some('p' | 'P' | 'x')) && rest[taken..].starts_with('{') {
                let end = rest.find('}').map_or(rest.len(), |end| end + 1);
                out.push_str(&rest[taken..end]);
                taken = end;
            }
        } else if class && rest.starts_with("[:") {
            taken = rest.find(":]").map_or(rest.len(), |end| end + 2);
            out.push_str(&rest[..taken]);
        } else if class && rest.starts_with("--") {
            taken = 2;
            out.push_str("-\\-");
        } else if class && matches!(letter, '[' | '&' | '~') {
            out.push('\\');
            out.push(letter);
        } else if !class && letter == '{' && !is_repetition(rest) {
            out.push_str("\\{");
        } else if letter == '[' {
            class = true;
            // A bracket at the start of a class is a literal.
            let open = if rest.starts_with("[^") { "[^" } else { "[" };
            let closing = rest[open.len()..].starts_with(']');
            taken = open.len() + usize::from(closing);
            out.push_str(open);
            out.push_str(if closing { "\\]" } else { "" });
        } else {
            class &= letter != ']';
            out.push(letter);
        }
        rest = &rest[taken..];
    }
    out
}

/// Translates a leading octal escape, and returns its length. `\1` to `\7` alone are backreferences, which RE2 lacks.
fn octal(rest: &str) -> Option<(String, usize)> {
    let digits = rest.strip_prefix('\\')?;
    let length = digits.bytes().take(3).take_while(|byte| (b'0'..=b'7').contains(byte)).count();
    let code = u32::from_str_radix(&digits[..length], 8).ok()?;
    (length > 1 || code == 0).then(|| (format!("\\x{{{code:x}}}"), length + 1))
}

/// Whether a brace begins `{2}`, `{2,}` or `{2,3}`.
fn is_repetition(rest: &str) -> bool {
    let Some((counts, _)) = rest[1..].split_once('}') else { return false };
    let (least, max_bytes) = counts.split_once(',').unwrap_or((counts, ""));
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    !least.is_empty() && is_number(least) && is_number(max_bytes)
}

fn escape(letter: char) -> String {
    match letter {
        'd' => "[0-9]".to_owned(),
        'D' => "[^0-9]".to_owned(),
        'w' => "[0-9A-Za-z_]".to_owned(),
        'W' => "[^0-9A-Za-z_]".to_owned(),
        's' => "[\\t\\n\\f\\r ]".to_owned(),
        'S' => "[^\\t\\n\\f\\r ]".to_owned(),
        'b' => "(?-u:\\b)".to_owned(),
        '<' | '>' => letter.to_string(),
        letter => format!("\\{letter}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_re2_semantics() {
        let matches = |pattern: &str, text: &str| Pattern::new(pattern).unwrap().regex.is_match(text);
        assert!(!matches(r"^\d$", "٣"));
        assert!(!matches(r"^\w$", "é"));
        assert!(matches(r"^[\w.]+$", "a.b"));
        assert!(matches(r"^[[a]+$", "[a"));
        assert!(matches(r"^[]a]+$", "]a"));
        assert!(matches(r"^[^]a]+$", "b"));
        assert!(matches(r"^[[:alpha:]&&~]+$", "a&~"));
        assert!(matches(r"^\Qa.b\E$", "a.b"));
        assert!(!matches(r"^\Qa.b\E$", "axb"));
        assert!(matches(r"^\141[\60-\71]\0?$", "a5"));
        assert!(matches(r"^\p{^Greek}\P{^Greek}$", "aα") && !matches(r"\p{^Greek}", "α"));
        assert!(matches(r"\bword\b", "a word."));
        assert!(matches(r"^(?P<one>a)$", "a"));
        assert!(matches(r"^\p{L}+\x{41}$", "éA"));
        assert!(matches(r"^{a{2,}}[{]\<$", "{aa}{<"));
    }

    #[test]
    fn reports_compiled_size() {
        let size = |pattern: &str| Pattern::new(pattern).unwrap().size();
        assert!(size("a") < size("[a-z]{5000}") && size("[a-z]{5000}") <= MAX_COMPILED_BYTES);
        assert!(Pattern::new(r"\pL{1,1000}").is_err() && Pattern::within(r"\pL{1,1000}", 8 << 20).is_ok());
    }

    #[test]
    fn repeated_unicode_classes_fit() {
        for length in [24, 256] {
            let pattern = Pattern::new(&format!(r"^[\p{{L}}\p{{N}}_-]{{1,{length}}}$")).unwrap();
            assert!(pattern.is_match("größe_٣-1") && pattern.is_match(&"é".repeat(length)));
            assert!(!pattern.is_match("a b") && !pattern.is_match(&"é".repeat(length + 1)));
        }
    }

    #[test]
    fn rejects_oversized_patterns() {
        for pattern in [r"(((a{100}){100}){100}){100}", r"(?=a)", "(", r"(a)\1"] {
            assert!(Pattern::new(pattern).is_err(), "{pattern}");
        }
    }
}
