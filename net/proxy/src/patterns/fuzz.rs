//! The fuzz harness for the scanners of regular expressions. The engine is the reference.

use super::{RegexCache, RegexCompiler};
use crate::path::configured::decode_path_rule;
use crate::table::PathRule;

/// The literal prefix of a route's pattern must not exclude a path that matches. Returns whether the path matches.
pub fn pattern_prefix(pattern: &str, path: &str) -> bool {
    let PathRule::Pattern(decoded) = decode_path_rule(&PathRule::Pattern(pattern.to_owned())) else { return false };
    assert!(pattern.contains('%') || decoded == pattern);
    let cache = RegexCache::new();
    let compiler = RegexCompiler::new(&cache);
    if let Some((regex, _)) = compiler.anywhere(&decoded) {
        assert!(regex.may_match(path) || !regex.is_match(path));
    }
    let Some((route, _)) = compiler.route_path(&decoded) else { return false };
    let is_match = route.is_match(path);
    assert!(route.may_match(path) || !is_match);
    is_match
}
