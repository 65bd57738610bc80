//! Long alternations, such as block lists of crawlers, paths or hosts.
//!
//! A *word* is a short alternative that can only match a text that contains a certain literal, its *key*. Leaving out a
//! word whose key is absent changes neither the match nor its capture groups. So the words are not compiled in advance. A
//! request looks up which keys its text contains, and compiles the pattern with only those words. Usually there are none.

use std::collections::HashMap;
use std::ops::Range;

use super::lookahead::{is_capture, is_repetition, split_group, tokens};
use super::regex::literal_char;
use crate::match_budget::{MatchBudget, TooLong};

/// The first alternative of a group whose words were removed.
const NEVER: &str = r"\b\B";
const MAX_WORD_BYTES: usize = 256;
/// An alternative with more `|` is searched for words of its own.
const MAX_BARS_IN_WORD: usize = 3;
/// Deeper groups are not searched for words, because each level reads its text again.
const MAX_DEPTH: usize = 8;
/// The cost of comparing one byte with one key, in the unit of [`MatchBudget`].
const COMPARISON_COST: usize = 8;
/// A lookup is charged in steps of about this cost.
const CHARGE_INTERVAL: usize = 4096;

pub(super) struct WordList {
    /// The pattern without its words.
    skeleton: String,
    /// Whether a text can only match with one of the words.
    requires_word: bool,
    /// The words, and their keys in lower case.
    text: String,
    /// In the pattern's order.
    words: Vec<Word>,
    /// Sorted by their text.
    keys: Vec<Key>,
}

struct Word {
    source: Span,
    /// Where it belongs in the skeleton.
    offset: u32,
}

struct Key {
    text: Span,
    /// The index of its word.
    word: u32,
}

/// A part of [`WordList::text`].
#[derive(Clone, Copy)]
struct Span {
    start: u32,
    end: u32,
}

impl Span {
    fn range(self) -> Range<usize> {
        self.start as usize..self.end as usize
    }
}

impl WordList {
    /// `None` if the pattern has no words. The pattern need not be valid.
    pub(super) fn parse(source: &str) -> Option<Self> {
        if has_verbose_flag(source) {
            return None;
        }
        let mut list =
            Self { skeleton: String::new(), requires_word: false, text: String::new(), words: vec![], keys: vec![] };
        list.requires_word = list.add_group(source, 0)?;
        list.choose_keys()?;

        list.text.shrink_to_fit();
        list.words.shrink_to_fit();
        (!list.words.is_empty()).then_some(list)
    }

    /// Adds the contents of a group. Returns whether it can only match with one of the words.
    fn add_group(&mut self, contents: &str, depth: usize) -> Option<bool> {
        // Flags at the start apply to all alternatives.
        let (flags, contents) = contents.split_at(leading_flags(contents).len());
        self.skeleton.push_str(flags);

        let mut requires_word = true;
        for (index, alternative) in alternatives(contents).into_iter().enumerate() {
            if is_word(alternative) {
                if index == 0 {
                    self.skeleton.push_str(NEVER);
                }
                let word = Word { source: self.store(alternative)?, offset: self.skeleton.len().try_into().ok()? };
                self.words.push(word);
            } else {
                if index > 0 {
                    self.skeleton.push('|');
                }
                requires_word &= self.add_sequence(alternative, depth)?;
            }
        }
        Some(requires_word)
    }

    /// Adds an alternative that is not a word. Returns whether it can only match with one of the words in its groups.
    fn add_sequence(&mut self, mut rest: &str, depth: usize) -> Option<bool> {
        let mut requires_word = false;
        while let Some(token) = tokens(rest).next() {
            let opening = if token == "(?" { &rest[..=rest.find([':', ')'])?] } else { token };
            self.skeleton.push_str(opening);
            rest = &rest[opening.len()..];
            if !opening.starts_with('(') || opening.ends_with(')') {
                continue;
            }

            let (contents, after) = split_group(rest)?;
            if depth < MAX_DEPTH {
                // A repetition after flags, as in `(a)(?i)*`, applies to the group too.
                let is_optional = tokens(after).next().is_some_and(|next| is_repetition(next) || next == "(?");
                requires_word |= self.add_group(contents, depth + 1)? && !is_optional;
            } else {
                self.skeleton.push_str(contents);
            }
            self.skeleton.push(')');
            rest = after;
        }
        Some(requires_word)
    }

    /// A literal that many words share, such as `Mozilla/5.0`, would select them all. So the key is the rarest one, and of
    /// those the longest.
    fn choose_keys(&mut self) -> Option<()> {
        let all: Vec<Vec<String>> = self.words().map(literals).collect();
        let mut uses = HashMap::<&str, usize>::new();
        for literal in all.iter().flatten() {
            *uses.entry(literal).or_default() += 1;
        }

        self.keys.reserve_exact(all.len());
        for (index, literals) in all.iter().enumerate() {
            // Most texts contain a literal of one or two letters.
            let rank = |literal: &&String| (literal.len() < 3, uses[literal.as_str()], usize::MAX - literal.len());
            let text = self.store(literals.iter().min_by_key(rank)?)?;
            self.keys.push(Key { text, word: index.try_into().ok()? });
        }
        self.keys.sort_by_key(|key| &self.text[key.text.range()]);
        Some(())
    }

    fn store(&mut self, text: &str) -> Option<Span> {
        let start = self.text.len().try_into().ok()?;
        self.text.push_str(text);
        Some(Span { start, end: self.text.len().try_into().ok()? })
    }

    pub(super) fn skeleton(&self) -> &str {
        &self.skeleton
    }

    pub(super) fn requires_word(&self) -> bool {
        self.requires_word
    }

    pub(super) fn words(&self) -> impl ExactSizeIterator<Item = &str> {
        self.words.iter().map(|word| &self.text[word.source.range()])
    }

    /// The memory in bytes.
    pub(super) fn size(&self) -> usize {
        self.skeleton.len() + self.text.len() + self.words.len() * (size_of::<Word>() + size_of::<Key>())
    }

    /// The indexes of the words whose keys are in the text, in order. Charges the comparisons that it makes.
    pub(super) fn find_words(&self, text: &str, work: &mut MatchBudget) -> Result<Vec<u32>, TooLong> {
        let mut found = Vec::new();
        let mut cost = 0;
        for start in 0..text.len() {
            cost += COMPARISON_COST * self.find_at_start(&text.as_bytes()[start..], &mut found);
            if cost >= CHARGE_INTERVAL {
                work.charge(0, std::mem::take(&mut cost))?;
                // A text can repeat a key, and many words can have the same key.
                if found.len() > 2 * self.words.len() {
                    found.sort_unstable();
                    found.dedup();
                }
            }
        }
        work.charge(0, cost)?;

        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    /// Adds the words whose keys start the text. Returns the number of comparisons, including those to sort the words.
    fn find_at_start(&self, text: &[u8], found: &mut Vec<u32>) -> usize {
        const COMPARISONS_TO_SORT: usize = 32;
        let mut candidates = self.keys.as_slice();
        let mut comparisons = 0;
        for (depth, byte) in text.iter().map(u8::to_ascii_lowercase).enumerate() {
            // All candidates start with the bytes so far, and are longer.
            let byte_of = |key: &Key| self.text.as_bytes()[key.text.start as usize + depth];
            comparisons += 2 * (candidates.len().ilog2() as usize + 1);
            candidates = &candidates[candidates.partition_point(|key| byte_of(key) < byte)..];
            candidates = &candidates[..candidates.partition_point(|key| byte_of(key) == byte)];

            while let [key, longer @ ..] = candidates
                && key.text.range().len() == depth + 1
            {
                found.push(key.word);
                comparisons += COMPARISONS_TO_SORT;
                candidates = longer;
            }
            if candidates.is_empty() {
                break;
            }
        }
        comparisons
    }

    /// The pattern with only these words, which must be in order.
    pub(super) fn pattern_with(&self, indexes: &[u32]) -> String {
        let mut pattern = String::new();
        let mut copied = 0;
        for word in indexes.iter().map(|index| &self.words[*index as usize]) {
            pattern.extend([&self.skeleton[copied..word.offset as usize], "|", &self.text[word.source.range()]]);
            copied = word.offset as usize;
        }
        pattern + &self.skeleton[copied..]
    }
}

/// With the flag `x`, spaces are not literals, and a comment can hide parentheses.
fn has_verbose_flag(source: &str) -> bool {
    source.split("(?").skip(1).any(|rest| flag_letters(rest).contains('x'))
}

fn flag_letters(text: &str) -> &str {
    &text[..text.find(|char: char| !char.is_ascii_alphabetic() && char != '-').unwrap_or(text.len())]
}

/// Groups such as `(?i)` at the start of the text.
fn leading_flags(text: &str) -> &str {
    let mut rest = text;
    while let Some(flags) = rest.strip_prefix("(?")
        && let Some(after) = flags[flag_letters(flags).len()..].strip_prefix(')')
    {
        rest = after;
    }
    &text[..text.len() - rest.len()]
}

/// Splits the contents of a group at its own `|`.
fn alternatives(contents: &str) -> Vec<&str> {
    let mut all = Vec::new();
    let mut depth = 0_usize;
    let mut current = 0..0;
    for token in tokens(contents) {
        match token {
            "|" if depth == 0 => {
                all.push(&contents[current.clone()]);
                current.start = current.end + 1;
            }
            ")" => depth = depth.saturating_sub(1),
            _ if token.starts_with('(') => depth += 1,
            _ => {}
        }
        current.end += token.len();
    }
    all.push(&contents[current]);
    all
}

/// Capture groups and flags affect the rest of the pattern. With `{n}`, a short text can compile to a large program. The
/// digits after `\x` look like literals.
fn is_word(alternative: &str) -> bool {
    let is_special = |token: &str| is_capture(token) || matches!(token, "(?" | "{" | r"\x" | r"\u" | r"\U");
    alternative.len() <= MAX_WORD_BYTES
        && !tokens(alternative).any(is_special)
        && tokens(alternative).filter(|token| *token == "|").count() <= MAX_BARS_IN_WORD
        && !literals(alternative).is_empty()
}

/// The texts that every match of a word contains, in lower case. The engine ignores only the case of ASCII letters.
fn literals(word: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut current = String::new();
    let mut depth = 0_usize;
    for token in tokens(word) {
        if let Some(char) = literal_char(token).filter(|_| depth == 0) {
            current.push(char.to_ascii_lowercase());
            continue;
        }
        match token {
            ")" => depth = depth.saturating_sub(1),
            _ if token.starts_with('(') => depth += 1,
            _ if is_repetition(token) => drop(current.pop()),
            _ => {}
        }
        all.push(std::mem::take(&mut current));
    }
    all.push(current);
    all.retain(|literal| !literal.is_empty());
    all
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    fn pattern_for(source: &str, text: &str) -> Option<String> {
        let list = WordList::parse(source)?;
        Some(list.pattern_with(&list.find_words(text, &mut MatchBudget::default()).unwrap()))
    }

    #[test]
    fn keeps_only_the_words_that_can_match() {
        for (source, text, wanted) in [
            (r"(?i)(Alpha|Be\ ta|^Gam.ma)", "a BE TA", Some(r"(?i)(\b\B|Be\ ta)")),
            (r"(?i)(?:\b)one(?:\b)|two|^$", "one", Some(r"(?i)\b\B|(?:\b)one(?:\b)|^$")),
            (r"\.(?:a1|b1|c1|d1|e1)$", "/x.d1", Some(r"\.(?:\b\B|d1)$")),
            ("Mozilla.*one|Mozilla.*two", "Mozilla two", Some(r"\b\B|Mozilla.*two")),
            ("(one)?s|x{2}", "", Some(r"(\b\B)?s|x{2}")),
            ("(?x)o n e|two", "one", None),
        ] {
            assert_eq!(pattern_for(source, text).as_deref(), wanted, "{source}");
        }
    }

    #[test]
    fn leaving_out_words_changes_no_match() {
        let parts = [
            "a", "a", "ab", "B", "bA", "é", " ", r"\ ", r"\.", ".", "|", "|", "|", "|", "(", "(?:", "(?<n>", ")", ")",
            "(?i)", "(?-i:", "(?x)", "?", "*", "+", "{0}", "^", "$", r"\b", r"\x61", r"\w", "[a|)]", r"\|",
        ];
        let letters = ["a", "A", "b", "B", "é", " ", ".", "|", "6"];
        let mut random = StdRng::seed_from_u64(1);
        let mut join = |parts: &[&str], most: usize| -> String {
            (0..random.random_range(0..most)).map(|_| *parts.choose(&mut random).unwrap()).collect()
        };
        let groups = |pattern: &regex_lite::Regex, text: &str| -> Option<Vec<_>> {
            Some(pattern.captures(text)?.iter().map(|group| group.map(|group| group.range())).collect())
        };

        let mut lists = 0;
        for _ in 0..10_000 {
            let source = join(&parts, 10);
            let (Ok(whole), Some(list)) = (regex_lite::Regex::new(&source), WordList::parse(&source)) else { continue };
            lists += 1;
            for _ in 0..5 {
                let text = join(&letters, 6);
                let words = list.find_words(&text, &mut MatchBudget::default()).unwrap();
                let reduced = regex_lite::Regex::new(&list.pattern_with(&words)).unwrap();
                assert_eq!(groups(&reduced, &text), groups(&whole, &text), "{source:?} on {text:?}");
                assert!(!(list.requires_word() && words.is_empty() && whole.is_match(&text)), "{source:?} on {text:?}");
            }
        }
        assert!(lists > 1000, "{lists}");
    }

    #[test]
    fn a_lookup_with_many_comparisons_is_stopped() {
        let source = vec![format!("{}b", "a".repeat(200)); 100].join("|");
        let list = WordList::parse(&source).unwrap();
        let find = |text: String| list.find_words(&text, &mut MatchBudget::default());
        assert_eq!([find("c".repeat(32_000)), find("a".repeat(32_000))], [Ok(vec![]), Err(TooLong)]);
    }
}
