//! Per-namespace limits on the size of the proxy's table. Every node holds the table, and a few objects can make it
//! large: an HTTPRoute expands to the product of its hosts, matches and backends, and an Ingress copies its password
//! list to each path.
//!
//! Compilation work is limited too, because servers recompile all namespaces whenever a route or an object that it
//! refers to changes.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::io::{self, Write};

use proxy::internal::{Route, route_patterns};
use proxy::{size_of_pattern, weigh_pattern};
use serde::Serialize;

/// The limit on a namespace's serialized size, which is enough for thousands of paths and certificates.
const MAX_TABLE_BYTES: usize = 16 << 20;
/// The weight of one byte of a compiled pattern. More patterns make every request slower.
const PATTERN_WEIGHT: usize = 16;

/// The limit on bytes read and compiled per namespace, whether or not they are used. It exceeds what a full table
/// needs.
const MAX_WORK: usize = 4 * MAX_TABLE_BYTES;
/// The size charged for an invalid pattern.
const INVALID_PATTERN_BYTES: usize = 4 << 10;
/// A route's reference to a compiled pattern of its snippets, without the pattern's text.
const PATTERN_REFERENCE_BYTES: usize = 96;

pub(super) const TOO_LARGE: &str = "TooLarge";

#[derive(Default)]
pub struct Budgets {
    /// The table size used by each namespace.
    filled: RefCell<HashMap<String, usize>>,
    /// The work done for each namespace.
    done: RefCell<HashMap<String, usize>>,
    /// The patterns of snippets for which each namespace has reserved space.
    snippet_patterns: RefCell<HashMap<String, HashSet<String>>>,
    before: Patterns,
    now: RefCell<Patterns>,
}

/// A cache of pattern sizes, so that patterns are not recompiled on every change.
#[derive(Default)]
pub struct Patterns {
    /// The compiled size in bytes.
    sizes: HashMap<String, usize>,
    /// An upper bound on the compiled size, or the reason why the pattern is invalid.
    weights: HashMap<String, Result<usize, String>>,
}

/// The remaining work budget of one namespace.
#[derive(Clone, Copy)]
pub(super) struct Budget<'a> {
    all: &'a Budgets,
    namespace: &'a str,
    checks_patterns: bool,
}

fn cached<T: Clone>(
    now: &mut HashMap<String, T>,
    before: &HashMap<String, T>,
    pattern: &str,
    find: impl Fn(&str) -> T,
) -> T {
    if let Some(known) = now.get(pattern) {
        return known.clone();
    }
    let found = before.get(pattern).cloned().unwrap_or_else(|| find(pattern));
    now.insert(pattern.to_owned(), found.clone());
    found
}

/// Whether a pattern is short or a list of words. Other patterns compile to about 50 times their text, or more.
fn is_cheap(pattern: &str, compiled_size: usize) -> bool {
    compiled_size <= (2 << 10) + 8 * pattern.len()
}

impl Budget<'_> {
    /// Fails with a message for the user if the budget is exhausted.
    pub(super) fn check_remaining(self) -> Result<(), String> {
        let done = self.all.done.borrow().get(self.namespace).copied().unwrap_or_default();
        if done < MAX_WORK {
            return Ok(());
        }
        Err(format!(
            "namespace {} uses too many or too large hosts, rules, regular expressions, Middlewares and Secrets",
            self.namespace
        ))
    }

    pub(super) fn spend(self, work: usize) {
        let mut all = self.all.done.borrow_mut();
        let done = all.entry(self.namespace.to_owned()).or_default();
        *done = done.saturating_add(work);
    }

    /// Accepts every pattern, to read a rule for [`proxy::blocking_route`], which replaces its patterns.
    pub(super) fn without_pattern_checks(self) -> Self {
        Self { checks_patterns: false, ..self }
    }

    /// Validates a pattern and charges for compiling it.
    pub(super) fn check(self, pattern: &str) -> Result<(), String> {
        if !self.checks_patterns {
            return Ok(());
        }
        self.check_remaining()?;
        let found = cached(&mut self.all.now.borrow_mut().weights, &self.all.before.weights, pattern, weigh_pattern);
        let size = found.as_ref().map_or(INVALID_PATTERN_BYTES, |size| *size).max(pattern.len());
        self.spend(size.saturating_mul(PATTERN_WEIGHT));
        let start = || pattern.chars().take(99).collect::<String>();
        found.map(drop).map_err(|error| format!("{:?} {error}", start()))
    }

    /// Charges for reading a value that may be large. Call this before every read.
    pub(super) fn read(self, spec: &impl Serialize) -> Result<(), String> {
        self.check_remaining()?;
        let mut size = ByteCounter(0);
        serde_json::to_writer(&mut size, spec).map_err(|error| error.to_string())?;
        self.spend(size.0);
        Ok(())
    }
}

impl Budgets {
    /// Starts with the [pattern cache](Self::into_patterns) of the previous compilation.
    pub fn with_patterns(before: Patterns) -> Self {
        Self { before, ..Self::default() }
    }

    /// Returns the cache, with only the patterns that this compilation used.
    pub fn into_patterns(self) -> Patterns {
        self.now.into_inner()
    }

    pub(super) fn for_namespace<'a>(&'a self, namespace: &'a str) -> Budget<'a> {
        Budget { all: self, namespace, checks_patterns: true }
    }

    /// Refuses everything else that the namespace has.
    pub(super) fn exhaust(&self, namespace: &str) {
        self.filled.borrow_mut().insert(namespace.to_owned(), MAX_TABLE_BYTES);
        self.for_namespace(namespace).spend(MAX_WORK);
    }

    /// The bytes that a route is charged beyond its serialized size: for its parsed settings and its compiled patterns.
    /// Each pattern is compiled once, even if all routes of an object share it, but is charged every time it occurs.
    ///
    /// The cheap patterns of snippets are the exception, because all paths of a host repeat its block lists.
    pub(super) fn extra_bytes(&self, route: &Route) -> usize {
        let budget = self.for_namespace(route.owner.split('/').next().unwrap_or_default());
        let in_snippets = route.options.nginx.snippet_patterns();
        let is_in_snippets: HashSet<&String> = in_snippets.iter().copied().collect();
        let mut sum = route.options.parsed_size();
        for pattern in route_patterns(route).chain(in_snippets) {
            if budget.check_remaining().is_err() {
                // A size that never fits.
                return MAX_TABLE_BYTES;
            }
            let size = cached(&mut self.now.borrow_mut().sizes, &self.before.sizes, pattern, size_of_pattern);
            let mut bytes = size.saturating_mul(PATTERN_WEIGHT);
            if is_in_snippets.contains(pattern) && is_cheap(pattern, size) {
                if !self.reserve_once(budget, pattern, bytes) {
                    return MAX_TABLE_BYTES;
                }
                bytes = pattern.len() + PATTERN_REFERENCE_BYTES;
            }
            budget.spend(bytes);
            sum = sum.saturating_add(bytes);
        }
        sum
    }

    /// Reserves space for a pattern at its first use in the namespace. Returns whether it fits.
    fn reserve_once(&self, budget: Budget<'_>, pattern: &str, bytes: usize) -> bool {
        let mut all = self.snippet_patterns.borrow_mut();
        let reserved = all.entry(budget.namespace.to_owned()).or_default();
        if reserved.contains(pattern) {
            return true;
        }

        budget.spend(bytes);
        self.try_reserve(budget.namespace, &(), bytes) && reserved.insert(pattern.to_owned())
    }

    /// Reserves space for a table entry and for `extra_bytes`. A rejected entry takes no space, but
    /// counts as work.
    pub(super) fn try_reserve(&self, namespace: &str, part: &impl Serialize, extra_bytes: usize) -> bool {
        let mut size = ByteCounter(0);
        if serde_json::to_writer(&mut size, part).is_err() {
            return false;
        }
        let mut all = self.filled.borrow_mut();
        let filled = all.entry(namespace.to_owned()).or_default();
        let whole = size.0.saturating_add(extra_bytes);
        let fits = whole <= MAX_TABLE_BYTES - *filled;
        if fits {
            *filled += whole;
        } else {
            self.for_namespace(namespace).spend(size.0);
        }
        fits
    }
}

/// The event message for an object that does not fit.
pub(super) fn explain(namespace: &str) -> String {
    format!(
        "the Ingresses and Gateways of namespace {namespace} exceed the limit of {} MiB of proxy \
         configuration; this object is not served, or only in part",
        MAX_TABLE_BYTES >> 20
    )
}

/// A writer that counts bytes.
struct ByteCounter(usize);

impl Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_per_namespace() {
        let budgets = Budgets::default();
        let half = "a".repeat(MAX_TABLE_BYTES / 2);
        assert!(budgets.try_reserve("greedy", &half, 0));
        assert!(!budgets.try_reserve("greedy", &half, 0), "with its quotation marks it is a little more");
        assert!(!budgets.try_reserve("greedy", &"small", MAX_TABLE_BYTES / 2));
        assert!(budgets.try_reserve("greedy", &"small", 0) && budgets.try_reserve("other", &half, 0));
    }

    #[test]
    fn repeated_rejections_exhaust_the_work_budget() {
        let budgets = Budgets::default();
        budgets.for_namespace("greedy").spend(MAX_WORK - 10);
        assert!(
            budgets.try_reserve("greedy", &"taken for nothing", 0)
                && budgets.for_namespace("greedy").check_remaining().is_ok()
        );
        assert!(
            !budgets.try_reserve("greedy", &"refused at a price", MAX_TABLE_BYTES)
                && budgets.for_namespace("greedy").check_remaining().is_err()
        );
    }

    #[test]
    fn work_per_namespace_is_bounded() {
        let budgets = Budgets::default();
        let large = |at: usize| format!("/{at}(?:a{{30}}){{20}}");
        let many = (0..5_000).take_while(|at| budgets.for_namespace("greedy").check(&large(*at)).is_ok()).count();
        assert!((16..1_000).contains(&many), "{many}");
        assert!(budgets.for_namespace("greedy").check("a").unwrap_err().contains("greedy"));
        assert!(
            budgets.for_namespace("greedy").read(&"small").is_err()
                && budgets.for_namespace("other").check(&large(0)).is_ok()
        );
        assert!(budgets.for_namespace("other").check("(").unwrap_err().contains("not a valid regular expression"));
    }

    #[test]
    fn patterns_in_use_are_not_recompiled() {
        let (mut now, before) = (HashMap::new(), HashMap::from([("a".to_owned(), 1)]));
        assert_eq!(cached(&mut now, &before, "a", |_| 2), 1);
        assert_eq!(cached(&mut now, &HashMap::new(), "a", |_| 3), 1);
        assert_eq!(cached(&mut now, &before, "b", |_| 4), 4);
        let budgets = Budgets::default();
        assert!(budgets.for_namespace("shop").check("a").is_ok());
        let known = Budgets::with_patterns(budgets.into_patterns());
        assert!(known.before.weights.contains_key("a") && known.into_patterns().weights.is_empty());
    }
}
