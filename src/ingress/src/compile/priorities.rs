//! Priorities of Traefik's rules. Pure.
//!
//! In the proxy's table the longest path comes first. Traefik asks for a rule's priority, which is its length where its owner gives none:
//! one below a wider rule of a higher priority never gets a request. So it has no routes here.

use std::collections::{BTreeMap, HashMap};

use objects::traefik::Rule;
use proxy::{Conditions, PathRule, Route, WITHIN_ELEMENT};

use super::Compiler;
use crate::pieces::Piece;

/// Elements of a path that are looked at.
const DEEPEST: usize = 16;
/// Matchers of rules that have but some of a path's requests.
const NARROWING: [&str; 6] = ["Regexp(", "Method(", "Header(", "Headers(", "Query(", "ClientIP("];

/// Those of IngressRoutes' rules, by the keys of their pieces.
pub(super) type Priorities = BTreeMap<String, Vec<Priority>>;

#[derive(Clone, Copy)]
pub(super) struct Priority {
    value: i64,
    is_given: bool,
}

impl Priority {
    pub(super) fn of(rule: &Rule) -> Self {
        let given = rule.priority.as_i64().filter(|value| *value != 0);
        Self { value: given.unwrap_or(length(rule)), is_given: given.is_some() }
    }
}

fn length(rule: &Rule) -> i64 {
    i64::try_from(rule.matches.len()).unwrap_or(i64::MAX)
}

/// Whether a rule is to come before others for longer paths, though it leaves some requests to them: this cannot be followed.
pub(super) fn is_passed_over(rule: &Rule) -> bool {
    let is_raised = rule.priority.as_i64().is_some_and(|value| value > length(rule));
    is_raised && NARROWING.iter().any(|matcher| rule.matches.contains(matcher))
}

/// Requests that somebody may have all of.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Place<'a> {
    namespace: &'a str,
    host: Option<&'a str>,
    secure: Option<bool>,
    path: &'a str,
    is_exact: bool,
}

/// The highest priorities of those who have a place: the given ones, and all.
type Heads<'a> = HashMap<Place<'a>, [i64; 2]>;

fn namespace(route: &Route) -> &str {
    route.owner.split('/').next().unwrap_or_default()
}

/// What a route has all of.
fn whole(route: &Route) -> Option<Place<'_>> {
    let (path, is_exact) = match &route.path {
        PathRule::Exact(path) => (path.as_str(), true),
        PathRule::Prefix(path) => (path.trim_end_matches('/'), false),
        PathRule::Rest => ("", false),
        PathRule::Pattern(_) => return None,
    };
    let secure = route.conditions.secure;
    let has_all = route.canary.is_none() && route.conditions == Conditions { secure, ..Conditions::default() };
    has_all.then(|| Place { namespace: namespace(route), host: route.host.as_deref(), secure, path, is_exact })
}

/// Whoever has one of these has all that the route could have.
fn around(route: &Route) -> Vec<Place<'_>> {
    let (path, is_exact) = match &route.path {
        PathRule::Exact(path) => (path.as_str(), true),
        PathRule::Prefix(path) => (path.trim_end_matches('/'), false),
        PathRule::Rest => ("", false),
        PathRule::Pattern(pattern) => {
            let text = pattern.strip_suffix(WITHIN_ELEMENT).and_then(|text| text.rsplit_once('/'));
            (text.map_or("", |(above, _)| above), false)
        }
    };
    let ends = path.match_indices('/').map(|(at, _)| at).take(DEEPEST).chain([path.len()]);
    let paths = ends.map(|end| (&path[..end], false)).chain(is_exact.then_some((path, true)));
    let mut all = Vec::new();
    for (path, is_exact) in paths {
        for host in [route.host.as_deref(), None] {
            for secure in [route.conditions.secure, None] {
                all.push(Place { namespace: namespace(route), host, secure, path, is_exact });
            }
        }
    }
    all
}

fn is_beaten(route: &Route, priority: Priority, heads: &Heads<'_>) -> bool {
    around(route).iter().filter_map(|place| heads.get(place)).any(|[given, all]| {
        // Where nobody has given any, the longest path comes first.
        let highest = if priority.is_given { all } else { given };
        *highest > priority.value
    })
}

impl Compiler<'_> {
    /// Takes out the routes that get no requests.
    pub(super) fn heed_priorities(&mut self) {
        let priorities = std::mem::take(&mut self.priorities);
        if !priorities.values().flatten().any(|priority| priority.is_given) {
            return;
        }
        let pieces = &self.made.pieces;
        let mut routes = Vec::new();
        for (key, list) in &priorities {
            let Some(Piece::Routes(all)) = pieces.get(key) else { continue };
            for (at, route) in all.iter().enumerate() {
                let priority = route.part.and_then(|part| list.get(usize::try_from(part).ok()?));
                routes.extend(priority.map(|priority| (key, at, route, *priority)));
            }
        }
        let mut heads = Heads::new();
        for (_, _, route, Priority { value, is_given }) in &routes {
            let Some(place) = whole(route) else { continue };
            let [given, all] = heads.entry(place).or_insert([i64::MIN; 2]);
            *all = (*all).max(*value);
            if *is_given {
                *given = (*given).max(*value);
            }
        }
        routes.retain(|(_, _, route, priority)| is_beaten(route, *priority, &heads));
        let mut beaten: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (key, at, ..) in routes {
            beaten.entry(key.clone()).or_default().push(at);
        }
        for (key, places) in beaten {
            let Some(Piece::Routes(all)) = self.made.pieces.get_mut(&key) else { continue };
            let mut at = 0..;
            all.retain(|_| at.next().is_none_or(|at| places.binary_search(&at).is_err()));
        }
    }
}
