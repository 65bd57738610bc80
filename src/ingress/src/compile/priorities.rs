//! Priorities of Traefik rules.
//!
//! Traefik prefers the highest priority, which defaults to the rule's length. Nodes of older releases prefer the
//! longest path. So a rule that a broader rule with a higher priority shadows gets no routes.

use std::collections::{BTreeMap, HashMap};

use objects::traefik::Rule;
use proxy::internal::Route;
use proxy::{Conditions, PathRule, WITHIN_ELEMENT};

use super::Compiler;
use crate::table_entries::TableEntry;

/// The maximum number of path segments examined.
const MAX_SEGMENTS: usize = 16;

/// The priorities of IngressRoute rules, by the keys of their table entries.
pub(super) type Priorities = BTreeMap<String, Vec<Priority>>;

#[derive(Clone, Copy)]
pub(super) struct Priority {
    pub(super) value: i64,
    pub(super) is_given: bool,
}

impl Priority {
    pub(super) fn from_rule(rule: &Rule) -> Self {
        let given = rule.priority.as_i64().filter(|value| *value != 0);
        Self { value: given.unwrap_or(length(rule)), is_given: given.is_some() }
    }
}

fn length(rule: &Rule) -> i64 {
    i64::try_from(rule.matches.len()).unwrap_or(i64::MAX)
}

/// A set of requests that one route can match completely.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct RequestScope<'a> {
    namespace: &'a str,
    host: Option<&'a str>,
    secure: Option<bool>,
    path: &'a str,
    is_exact: bool,
}

/// The highest explicit priority and the highest priority overall for each scope.
type HighestPriorities<'a> = HashMap<RequestScope<'a>, [i64; 2]>;

fn namespace(route: &Route) -> &str {
    route.owner.split('/').next().unwrap_or_default()
}

/// The scope that a route matches completely, if any.
fn full_scope(route: &Route) -> Option<RequestScope<'_>> {
    let (path, is_exact) = match &route.path {
        PathRule::Exact(path) => (path.as_str(), true),
        PathRule::Prefix(path) => (path.trim_end_matches('/'), false),
        PathRule::Rest => ("", false),
        PathRule::Pattern(_) => return None,
    };
    let rule = route.options.traefik.rule.clone().unwrap_or_default();
    // The prefix `/a/` does not match `/a`.
    if !rule.unless.is_empty() || rule.prefix.is_some_and(|prefix| prefix.ends_with('/')) {
        return None;
    }
    let secure = route.conditions.secure;
    let has_all = route.canary.is_none() && route.conditions == Conditions { secure, ..Conditions::default() };
    has_all.then(|| RequestScope { namespace: namespace(route), host: route.host.as_deref(), secure, path, is_exact })
}

/// The scopes that contain all requests that the route could match.
fn enclosing_scopes(route: &Route) -> Vec<RequestScope<'_>> {
    let (path, is_exact) = match &route.path {
        PathRule::Exact(path) => (path.as_str(), true),
        PathRule::Prefix(path) => (path.trim_end_matches('/'), false),
        PathRule::Rest => ("", false),
        PathRule::Pattern(pattern) => {
            let text = pattern.strip_suffix(WITHIN_ELEMENT).and_then(|text| text.rsplit_once('/'));
            (text.map_or("", |(above, _)| above), false)
        }
    };
    let ends = path.match_indices('/').map(|(at, _)| at).take(MAX_SEGMENTS).chain([path.len()]);
    let paths = ends.map(|end| (&path[..end], false)).chain(is_exact.then_some((path, true)));
    let mut all = Vec::new();
    for (path, is_exact) in paths {
        for host in [route.host.as_deref(), None] {
            for secure in [route.conditions.secure, None] {
                all.push(RequestScope { namespace: namespace(route), host, secure, path, is_exact });
            }
        }
    }
    all
}

fn is_shadowed(route: &Route, priority: Priority, heads: &HighestPriorities<'_>) -> bool {
    enclosing_scopes(route).iter().filter_map(|place| heads.get(place)).any(|[given, all]| {
        // Without explicit priorities, the longest path wins.
        let highest = if priority.is_given { all } else { given };
        *highest > priority.value
    })
}

impl Compiler<'_> {
    /// Removes the routes that higher priorities shadow.
    pub(super) fn apply_priorities(&mut self) {
        let priorities = std::mem::take(&mut self.priorities);
        if !priorities.values().flatten().any(|priority| priority.is_given) {
            return;
        }
        let entries = &self.output.entries;
        let mut routes = Vec::new();
        for (key, list) in &priorities {
            let Some(TableEntry::Routes(all)) = entries.get(key) else { continue };
            for (at, route) in all.iter().enumerate() {
                let priority = route.part.and_then(|part| list.get(usize::try_from(part).ok()?));
                routes.extend(priority.map(|priority| (key, at, route, *priority)));
            }
        }
        let mut heads = HighestPriorities::new();
        for (_, _, route, Priority { value, is_given }) in &routes {
            let Some(place) = full_scope(route) else { continue };
            let [given, all] = heads.entry(place).or_insert([i64::MIN; 2]);
            *all = (*all).max(*value);
            if *is_given {
                *given = (*given).max(*value);
            }
        }
        routes.retain(|(_, _, route, priority)| is_shadowed(route, *priority, &heads));
        let mut beaten: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (key, at, ..) in routes {
            beaten.entry(key.clone()).or_default().push(at);
        }
        for (key, places) in beaten {
            let Some(TableEntry::Routes(all)) = self.output.entries.get_mut(&key) else { continue };
            let mut at = 0..;
            all.retain(|_| at.next().is_none_or(|at| places.binary_search(&at).is_err()));
        }
    }
}
