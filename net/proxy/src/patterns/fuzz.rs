//! The fuzz harness for the scanners of regular expressions. The engine is the reference.

use super::word_list::WordList;
use super::{RegexCache, RegexCompiler};
use crate::match_budget::MatchBudget;
use crate::path::configured::decode_path_rule;
use crate::table::PathRule;

/// Neither the literal prefix of a route's pattern nor its word list may exclude a path that matches. Returns whether the
/// path matches.
pub fn pattern_prefix(pattern: &str, path: &str) -> bool {
    let PathRule::Pattern(decoded) = decode_path_rule(&PathRule::Pattern(pattern.to_owned())) else { return false };
    assert!(pattern.contains('%') || decoded == pattern);
    let cache = RegexCache::new();
    let compiler = RegexCompiler::new(&cache);
    let work = &mut MatchBudget::default();
    if let Some(regex) = compiler.anywhere(&decoded) {
        assert!(regex.may_match(path) || regex.is_match(path, work) != Ok(true));
        check_word_list(&decoded, path);
    }
    let Some(route) = compiler.route_path(&decoded) else { return false };
    let is_match = route.is_match(path, work) == Ok(true);
    assert!(route.may_match(path) || !is_match);
    is_match
}

fn check_word_list(pattern: &str, text: &str) {
    let (Ok(whole), Some(list)) = (regex_lite::Regex::new(pattern), WordList::parse(pattern)) else { return };
    let Ok(words) = list.find_words(text, &mut MatchBudget::default()) else { return };
    // A group's words make it one level deeper, which can exceed the engine's limit.
    let Ok(reduced) = regex_lite::Regex::new(&list.pattern_with(&words)) else { return };
    assert_eq!(reduced.find(text), whole.find(text));
    assert!(!(list.requires_word() && words.is_empty() && whole.is_match(text)));
}
