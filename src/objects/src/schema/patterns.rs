//! Regular expressions in CRD schemas.
//!
//! A pattern is compiled on first use, and equal patterns are shared across all schemas. [`Patterns`] checks the total
//! memory of a CRD's patterns when the CRD is written.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard};
use regex_lite::{Regex, RegexBuilder};
use serde_json::Value;

use super::structural::{Json, visit_children};
use crate::field::{Errors, Path};

/// Memory limit for the distinct patterns of one CRD.
const MAX_TOTAL_BYTES: usize = 16 << 20;
/// A pattern's size is estimated by compiling it with growing size limits, starting from this one.
const INITIAL_SIZE_LIMIT: usize = 4 << 10;

/// Checking stops after this many errors, because rejecting an oversized pattern is as slow as compiling the largest
/// one.
const MAX_ERRORS: usize = 4;

#[derive(Debug)]
enum Compiled {
    Small(Regex),
    /// The full engine, for Unicode classes and other syntax that the small engine lacks.
    Whole(expressions::Pattern),
}

impl Compiled {
    /// Also returns an upper bound on its memory.
    fn new(source: &str) -> Result<(Compiled, usize), String> {
        let mut size = INITIAL_SIZE_LIMIT;
        // The small engine would treat these as word boundaries.
        let is_plain = !source.contains(r"\<") && !source.contains(r"\>");
        while is_plain && size <= MAX_TOTAL_BYTES {
            if let Ok(regex) = RegexBuilder::new(source).size_limit(size).build() {
                return Ok((Compiled::Small(regex), size));
            }
            size *= 4;
        }
        let pattern = expressions::Pattern::within(source, MAX_TOTAL_BYTES).map_err(|error| error.to_string())?;
        let size = pattern.size();
        Ok((Compiled::Whole(pattern), size))
    }

    fn is_match(&self, text: &str) -> bool {
        match self {
            Compiled::Small(regex) => regex.is_match(text),
            Compiled::Whole(pattern) => pattern.is_match(text),
        }
    }
}

type PatternCache = HashMap<Box<str>, Weak<Pattern>>;

/// All patterns that a schema currently references.
fn pattern_cache() -> MutexGuard<'static, PatternCache> {
    static CACHE: LazyLock<Mutex<PatternCache>> = LazyLock::new(Mutex::default);
    CACHE.lock()
}

/// A regular expression with RE2 semantics.
#[derive(Debug)]
pub struct Pattern {
    source: Box<str>,
    compiled: OnceLock<Result<Compiled, String>>,
}

impl Pattern {
    pub(super) fn intern(source: &str) -> Arc<Pattern> {
        let mut known = pattern_cache();
        if let Some(pattern) = known.get(source).and_then(Weak::upgrade) {
            return pattern;
        }
        let pattern = Arc::new(Pattern { source: source.into(), compiled: OnceLock::new() });
        known.insert(source.into(), Arc::downgrade(&pattern));
        pattern
    }

    pub fn source(&self) -> &str {
        &self.source
    }

    /// Whether the text matches. Fails for an invalid pattern, which older releases accepted.
    pub fn is_match(&self, text: &str) -> Result<bool, &str> {
        let compiled = self.compiled.get_or_init(|| Compiled::new(&self.source).map(|(compiled, _)| compiled));
        compiled.as_ref().map(|pattern| pattern.is_match(text)).map_err(String::as_str)
    }
}

impl Drop for Pattern {
    fn drop(&mut self) {
        let mut known = pattern_cache();
        // A newer pattern with the same text may have replaced this entry.
        if known.get(&*self.source).is_some_and(|pattern| pattern.strong_count() == 0) {
            known.remove(&*self.source);
        }
    }
}

/// Tracks the memory of the patterns in all versions of one CRD.
#[derive(Debug, Default)]
pub struct Patterns {
    seen: HashSet<String>,
    size: usize,
}

impl Patterns {
    /// Adds the patterns of one version's schema at `path`. Reports invalid patterns, and the schema that exceeds the
    /// limit.
    pub fn add(&mut self, errors: &mut Errors, schema: &Value, path: &Path<'_>) {
        let Value::Object(schema) = schema else { return };
        self.node(errors, schema, path);
        if self.size > MAX_TOTAL_BYTES {
            let most = MAX_TOTAL_BYTES >> 20;
            let why = format!(
                "all patterns of a definition together must not take more than {most} MiB once they are compiled"
            );
            errors.forbidden(path, &why);
        }
    }

    fn node(&mut self, errors: &mut Errors, schema: &Json, path: &Path<'_>) {
        if self.size > MAX_TOTAL_BYTES || errors.len() >= MAX_ERRORS {
            return;
        }
        let source = schema.get("pattern").and_then(Value::as_str).unwrap_or_default();
        if !source.is_empty() && self.seen.insert(source.to_owned()) {
            match Compiled::new(source) {
                Ok((_, size)) => self.size += size,
                Err(error) => {
                    let why = format!("must be a valid regular expression, but isn't: {error}");
                    errors.invalid(&path.child("pattern"), source, &why);
                }
            }
        }
        visit_children(schema, path, &mut |child, at| self.node(errors, child, at));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The validation errors of a CRD with these patterns.
    fn refusals(patterns: impl IntoIterator<Item = String>) -> Vec<String> {
        let fields = patterns.into_iter().enumerate();
        let fields = fields.map(|(n, pattern)| (format!("f{n}"), json!({"type": "string", "pattern": pattern})));
        let schema = json!({"type": "object", "properties": Value::Object(fields.collect())});
        let mut errors = Errors::default();
        Patterns::default().add(&mut errors, &schema, &Path::root("schema"));
        errors.into_vec().iter().map(|error| format!("{}: {}", error.field, error.body)).collect()
    }

    #[test]
    fn accepts_real_world_patterns() {
        const REAL: [&str; 12] = [
            r"^(\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))(([KMGTPE]i)|[numkMGTPE]|([eE](\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))))?$",
            r"^(0|(([0-9]+)y)?(([0-9]+)w)?(([0-9]+)d)?(([0-9]+)h)?(([0-9]+)m)?(([0-9]+)s)?(([0-9]+)ms)?)$",
            r"^((?i)sun|mon|tues|wednes|thurs|fri|satur)day(?:((:(sun|mon|tues|wednes|thurs|fri|satur)day)$)|$)",
            r"^(?i)(abort|warn)?$",
            r"^(\*\*\.)?([-a-zA-Z0-9_*]+[.]?)+$",
            r"^([0-9]{1,5})|([a-zA-Z0-9]-?)*[a-zA-Z](-?[a-zA-Z0-9])*$",
            r"^(?:\*\.)?(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)+[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?$",
            r"^(?:[-A-Za-z0-9/._~!$&'()*+,;=:@]|[%][0-9a-fA-F]{2})+$",
            r"^[\p{L}][\p{L}\p{M}\s'\-]*$",
            r"^[^\s]{1,253}$",
            r"^.{1,1000}$",
            r"^{.+}$",
        ];
        assert_eq!(refusals(REAL.map(str::to_owned)), Vec::<String>::new());
        // Hundreds of distinct patterns.
        assert_eq!(refusals((0..400).map(|n| format!("^[a-z0-9]([-a-z0-9]*[a-z0-9])?/v{n}$"))), Vec::<String>::new());
    }

    #[test]
    fn rejects_patterns_that_exceed_total_limit() {
        let found = refusals((0..1_000).map(|n| format!("^[a-z]{{{}}}$", 2_000 + n)));
        let wanted = "schema: Forbidden: all patterns of a definition together must not take more than 16 MiB once they are compiled";
        assert_eq!(found, [wanted]);
        // Identical patterns count only once.
        assert_eq!(refusals((0..1_000).map(|_| "^[a-z]{2000}$".to_owned())), Vec::<String>::new());
    }

    #[test]
    fn reports_invalid_pattern_with_its_path() {
        let found = refusals(["(".to_owned()]);
        assert!(
            found[0].starts_with("schema.properties[f0].pattern: Invalid value: \"(\": must be a valid"),
            "{found:?}"
        );
    }

    #[test]
    fn escaped_angle_brackets_are_literals() {
        let pattern = Pattern::intern(r"^\<a\>$");
        assert_eq!((pattern.is_match("<a>"), pattern.is_match("a")), (Ok(true), Ok(false)));
    }

    #[test]
    fn equal_patterns_are_shared_while_referenced() {
        let (one, other) = (Pattern::intern("^equal$"), Pattern::intern("^equal$"));
        assert!(Arc::ptr_eq(&one, &other));
        assert_eq!((one.is_match("equal"), one.is_match("another")), (Ok(true), Ok(false)));
        assert!(Pattern::intern("(").is_match("a").is_err());
        drop((one, other));
        assert!(!pattern_cache().contains_key("^equal$"));
    }
}
