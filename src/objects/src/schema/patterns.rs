//! Regular expressions in the schemas of custom resources.
//!
//! A schema holds their texts. One is compiled when the first value is held against it, and equal ones are one, whatever schemas they
//! stand in. What all of a definition may take together is checked when it is written: [`Patterns`].

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use regex_lite::{Regex, RegexBuilder};
use serde_json::Value;

use super::structural::{Json, below};
use crate::field::{Errors, Path};

/// So much memory the patterns of one definition may take, each counted once.
const MOST: usize = 16 << 20;
/// Bounds for the memory of a pattern are tried one after the other, from this one on: the first that it keeps tells its size.
const SMALLEST: usize = 4 << 10;

/// With so many errors no more patterns are looked at: to find out that one is too large takes as long as the largest does.
const SHOWN: usize = 4;

#[derive(Debug)]
enum Compiled {
    Small(Regex),
    /// With classes of Unicode, and whatever else the small ones do not know.
    Whole(expressions::Pattern),
}

impl Compiled {
    /// With the memory that it takes at most.
    fn new(source: &str) -> Result<(Compiled, usize), String> {
        let mut size = SMALLEST;
        // The small ones would take these for the ends of words.
        let is_plain = !source.contains(r"\<") && !source.contains(r"\>");
        while is_plain && size <= MOST {
            if let Ok(regex) = RegexBuilder::new(source).size_limit(size).build() {
                return Ok((Compiled::Small(regex), size));
            }
            size *= 4;
        }
        let pattern = expressions::Pattern::within(source, MOST).map_err(|error| error.to_string())?;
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

type Known = HashMap<Box<str>, Weak<Pattern>>;

/// All that some schema holds.
fn known() -> MutexGuard<'static, Known> {
    static KNOWN: LazyLock<Mutex<Known>> = LazyLock::new(Mutex::default);
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One regular expression, which means what it means to RE2.
#[derive(Debug)]
pub struct Pattern {
    source: Box<str>,
    compiled: OnceLock<Result<Compiled, String>>,
}

impl Pattern {
    pub(super) fn of(source: &str) -> Arc<Pattern> {
        let mut known = known();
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

    /// Whether it is found in a text; an error where it is no regular expression, as older versions let pass.
    pub fn is_match(&self, text: &str) -> Result<bool, &str> {
        let compiled = self.compiled.get_or_init(|| Compiled::new(&self.source).map(|(compiled, _)| compiled));
        compiled.as_ref().map(|pattern| pattern.is_match(text)).map_err(String::as_str)
    }
}

impl Drop for Pattern {
    fn drop(&mut self) {
        let mut known = known();
        // Another one of the same text may have taken its place.
        if known.get(&*self.source).is_some_and(|pattern| pattern.strong_count() == 0) {
            known.remove(&*self.source);
        }
    }
}

/// What the patterns of one definition take, those of all its versions.
#[derive(Debug, Default)]
pub struct Patterns {
    seen: HashSet<String>,
    size: usize,
}

impl Patterns {
    /// Adds those of a version's schema, and refuses what cannot be compiled, and the schema with which it becomes too much. `path` is
    /// where that stands in the definition.
    pub fn add(&mut self, errors: &mut Errors, schema: &Value, path: &Path<'_>) {
        let Value::Object(schema) = schema else { return };
        self.node(errors, schema, path);
        if self.size > MOST {
            let most = MOST >> 20;
            let why = format!(
                "all patterns of a definition together must not take more than {most} MiB once they are compiled"
            );
            errors.forbidden(path, &why);
        }
    }

    fn node(&mut self, errors: &mut Errors, schema: &Json, path: &Path<'_>) {
        if self.size > MOST || errors.len() >= SHOWN {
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
        below(schema, path, &mut |child, at| self.node(errors, child, at));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// What is wrong with a definition of these patterns.
    fn refusals(patterns: impl IntoIterator<Item = String>) -> Vec<String> {
        let fields = patterns.into_iter().enumerate();
        let fields = fields.map(|(n, pattern)| (format!("f{n}"), json!({"type": "string", "pattern": pattern})));
        let schema = json!({"type": "object", "properties": Value::Object(fields.collect())});
        let mut errors = Errors::default();
        Patterns::default().add(&mut errors, &schema, &Path::root("schema"));
        errors.into_vec().iter().map(|error| format!("{}: {}", error.field, error.body)).collect()
    }

    #[test]
    fn what_definitions_have_passes() {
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
        // Hundreds of others, none like the next.
        assert_eq!(refusals((0..400).map(|n| format!("^[a-z0-9]([-a-z0-9]*[a-z0-9])?/v{n}$"))), Vec::<String>::new());
    }

    #[test]
    fn patterns_that_take_much_together_are_refused_though_each_is_fine() {
        let found = refusals((0..1_000).map(|n| format!("^[a-z]{{{}}}$", 2_000 + n)));
        let wanted = "schema: Forbidden: all patterns of a definition together must not take more than 16 MiB once they are compiled";
        assert_eq!(found, [wanted]);
        // Equal ones take no more than one.
        assert_eq!(refusals((0..1_000).map(|_| "^[a-z]{2000}$".to_owned())), Vec::<String>::new());
    }

    #[test]
    fn what_is_no_regular_expression_is_refused_by_its_place() {
        let found = refusals(["(".to_owned()]);
        assert!(
            found[0].starts_with("schema.properties[f0].pattern: Invalid value: \"(\": must be a valid"),
            "{found:?}"
        );
    }

    #[test]
    fn escaped_angle_brackets_are_letters() {
        let pattern = Pattern::of(r"^\<a\>$");
        assert_eq!((pattern.is_match("<a>"), pattern.is_match("a")), (Ok(true), Ok(false)));
    }

    #[test]
    fn equal_patterns_are_one_for_as_long_as_a_schema_holds_it() {
        let (one, other) = (Pattern::of("^equal$"), Pattern::of("^equal$"));
        assert!(Arc::ptr_eq(&one, &other));
        assert_eq!((one.is_match("equal"), one.is_match("another")), (Ok(true), Ok(false)));
        assert!(Pattern::of("(").is_match("a").is_err());
        drop((one, other));
        assert!(!known().contains_key("^equal$"));
    }
}
