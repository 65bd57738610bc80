//! How much of the proxy's table the objects of a namespace may fill. All nodes hold the table, and few objects can ask for much of
//! it: an HTTPRoute for the product of its hosts, matches and backends, an Ingress for a list of passwords at each of its paths.
//!
//! And how long servers may be at work for them: all of it is worked out again whenever a pod comes or goes, for all namespaces.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io::{self, Write};

use proxy::{Route, patterns_of, size_of_pattern, weigh_pattern};
use serde::Serialize;

/// Bytes, as nodes are told: thousands of paths, and as many certificates.
const MOST: usize = 16 << 20;
/// What a byte of a compiled pattern counts: requests take the longer the more patterns there are.
const PATTERN: usize = 16;

/// What is read and compiled for a namespace at most, in the same measure, whatever becomes of it: more than a full table takes.
const MOST_WORK: usize = 4 * MOST;
/// Bytes that a pattern counts which cannot be used.
const WRONG: usize = 4 << 10;

pub(super) const TOO_LARGE: &str = "TooLarge";

#[derive(Default)]
pub struct Budgets {
    /// What each namespace has.
    filled: RefCell<HashMap<String, usize>>,
    /// What has been done for each namespace.
    done: RefCell<HashMap<String, usize>>,
    before: Patterns,
    now: RefCell<Patterns>,
}

/// What is known of patterns, so that none is compiled at each change.
#[derive(Default)]
pub struct Patterns {
    /// Bytes of compiled ones.
    sizes: HashMap<String, usize>,
    /// The same at most, or why one cannot be used.
    weights: HashMap<String, Result<usize, String>>,
}

/// What one namespace may still have done.
#[derive(Clone, Copy)]
pub(super) struct Budget<'a> {
    all: &'a Budgets,
    namespace: &'a str,
}

fn recall<T: Clone>(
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

impl Budget<'_> {
    /// Else a word for the owner.
    pub(super) fn left(self) -> Result<(), String> {
        let done = self.all.done.borrow().get(self.namespace).copied().unwrap_or_default();
        if done < MOST_WORK {
            return Ok(());
        }
        Err(format!(
            "the rules, regular expressions, Middlewares and Secrets that namespace {} uses are too many, or too large",
            self.namespace
        ))
    }

    pub(super) fn spend(self, work: usize) {
        let mut all = self.all.done.borrow_mut();
        let done = all.entry(self.namespace.to_owned()).or_default();
        *done = done.saturating_add(work);
    }

    /// Whether a pattern can be used, and if not, why.
    pub(super) fn check(self, pattern: &str) -> Result<(), String> {
        self.left()?;
        let found = recall(&mut self.all.now.borrow_mut().weights, &self.all.before.weights, pattern, weigh_pattern);
        let size = found.as_ref().map_or(WRONG, |size| *size).max(pattern.len());
        self.spend(size.saturating_mul(PATTERN));
        let start = || pattern.chars().take(99).collect::<String>();
        found.map(drop).map_err(|error| format!("{:?} is no regular expression: {error}", start()))
    }

    /// To be asked before something is read that may be large, and as often as it is.
    pub(super) fn read(self, spec: &impl Serialize) -> Result<(), String> {
        self.left()?;
        let mut size = Size(0);
        serde_json::to_writer(&mut size, spec).map_err(|error| error.to_string())?;
        self.spend(size.0);
        Ok(())
    }
}

impl Budgets {
    /// With what was [known](Self::known) after the last change.
    pub fn knowing(before: Patterns) -> Self {
        Self { before, ..Self::default() }
    }

    /// Of the patterns that were asked for; others are forgotten.
    pub fn known(self) -> Patterns {
        self.now.into_inner()
    }

    pub(super) fn of<'a>(&'a self, namespace: &'a str) -> Budget<'a> {
        Budget { all: self, namespace }
    }

    /// Bytes that the patterns of a route take. Each is compiled once, though all routes of an object may have it: their owners say how
    /// many there are.
    pub(super) fn patterns(&self, route: &Route) -> usize {
        let budget = self.of(route.owner.split('/').next().unwrap_or_default());
        let mut sum = 0;
        for pattern in patterns_of(route) {
            if budget.left().is_err() {
                // For which there is no room.
                return MOST;
            }
            let size = recall(&mut self.now.borrow_mut().sizes, &self.before.sizes, pattern, size_of_pattern);
            budget.spend(size.saturating_mul(PATTERN));
            sum += size;
        }
        sum
    }

    /// Whether there is room for one more part, with patterns of so many bytes. One that is refused takes none, and
    /// counts as work.
    pub(super) fn take(&self, namespace: &str, part: &impl Serialize, patterns: usize) -> bool {
        let mut size = Size(0);
        if serde_json::to_writer(&mut size, part).is_err() {
            return false;
        }
        let mut all = self.filled.borrow_mut();
        let filled = all.entry(namespace.to_owned()).or_default();
        let whole = size.0.saturating_add(patterns.saturating_mul(PATTERN));
        let fits = whole <= MOST - *filled;
        if fits {
            *filled += whole;
        } else {
            self.of(namespace).spend(size.0);
        }
        fits
    }
}

/// For the owner of what does not fit.
pub(super) fn explain(namespace: &str) -> String {
    format!(
        "the Ingresses and Gateways of namespace {namespace} ask nodes to hold more than {} MiB: this one is not served, or not all \
         of it",
        MOST >> 20
    )
}

/// Counts what is written.
struct Size(usize);

impl Write for Size {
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
    fn each_namespace_has_its_own_room() {
        let budgets = Budgets::default();
        let half = "a".repeat(MOST / 2);
        assert!(budgets.take("greedy", &half, 0));
        assert!(!budgets.take("greedy", &half, 0), "with its quotation marks it is a little more");
        assert!(!budgets.take("greedy", &"small", MOST / 2 / PATTERN));
        assert!(budgets.take("greedy", &"small", 0) && budgets.take("other", &half, 0));
    }

    #[test]
    fn what_is_refused_again_and_again_uses_up_the_work() {
        let budgets = Budgets::default();
        budgets.of("greedy").spend(MOST_WORK - 10);
        assert!(budgets.take("greedy", &"taken for nothing", 0) && budgets.of("greedy").left().is_ok());
        assert!(!budgets.take("greedy", &"refused at a price", MOST) && budgets.of("greedy").left().is_err());
    }

    #[test]
    fn no_namespace_keeps_servers_at_work_for_ever() {
        let budgets = Budgets::default();
        let large = |at: usize| format!("/{at}(?:a{{30}}){{20}}");
        let many = (0..5_000).take_while(|at| budgets.of("greedy").check(&large(*at)).is_ok()).count();
        assert!((16..1_000).contains(&many), "{many}");
        assert!(budgets.of("greedy").check("a").unwrap_err().contains("greedy"));
        assert!(budgets.of("greedy").read(&"small").is_err() && budgets.of("other").check(&large(0)).is_ok());
        assert!(budgets.of("other").check("(").unwrap_err().contains("no regular expression"));
    }

    #[test]
    fn a_pattern_is_not_compiled_again_while_it_is_asked_for() {
        let (mut now, before) = (HashMap::new(), HashMap::from([("a".to_owned(), 1)]));
        assert_eq!(recall(&mut now, &before, "a", |_| 2), 1);
        assert_eq!(recall(&mut now, &HashMap::new(), "a", |_| 3), 1);
        assert_eq!(recall(&mut now, &before, "b", |_| 4), 4);
        let budgets = Budgets::default();
        assert!(budgets.of("shop").check("a").is_ok());
        let known = Budgets::knowing(budgets.known());
        assert!(known.before.weights.contains_key("a") && known.known().weights.is_empty());
    }
}
