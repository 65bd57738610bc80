//! Which route a request takes. Pure.
//!
//! The host decides first: the very name, then `*.` and all but its first label, then routes for any host. Among the paths of a
//! host the longest that fits has it, and an exact one before others of its length. Where no path of a host fits, routes of less
//! particular hosts are asked, as far as the host is for their namespaces. Of two routes for the same the first has it.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use regex_lite::Regex;

use super::claims::{ADMINISTRATORS, Claims, allow};
use super::conditions::{Checks, HOST, Question};
use super::patterns::{Known, Press};
use super::steps::{Changed, Compiled};
use super::table::{Canary, Conditions, PathRule, Route};
use super::work::{TooLong, Work};
use super::{path, patterns};

/// Ends a pattern that is to be met by whole elements of the path; it makes the pattern no longer in the order of routes.
pub const ELEMENT_END: &str = "(?:/|$)";
/// Ends one of a text that is to be met by longer elements alone; that is no longer than the text, either.
pub const WITHIN_ELEMENT: &str = "([^/].*)";
/// Canaries that requests of one route are offered to; further ones have none.
const MOST_CANARIES: usize = 256;

pub(crate) struct Entry {
    pub(crate) route: Route,
    pattern: Option<Regex>,
    /// Bytes of the pattern.
    weight: usize,
    checks: Checks,
    /// Those of the route's options, with their weights.
    moves: Vec<(Regex, usize)>,
    closed: Vec<(Regex, usize)>,
    steps: Vec<Compiled>,
    /// They may take requests from this one, and from others.
    canaries: Vec<Canaries>,
}

type Canaries = Arc<[Arc<Entry>]>;

#[derive(Default)]
pub(crate) struct Router {
    /// By host; `*.` is left out of those with one.
    named: HashMap<String, Vec<Arc<Entry>>>,
    wild: HashMap<String, Vec<Arc<Entry>>>,
    /// The same, for those with `**.`.
    deep: HashMap<String, Vec<Arc<Entry>>>,
    any: Vec<Arc<Entry>>,
    known: Known,
    pub(crate) claims: Claims,
}

impl Entry {
    fn new(route: Route, canaries: Vec<Canaries>, press: &Press<'_>) -> Option<Self> {
        let (pattern, weight) = match &route.path {
            PathRule::Pattern(pattern) => press.beginning(pattern).map(|(regex, size)| (Some(regex), size))?,
            _ => (None, 0),
        };
        let checks = Checks::new(&route.conditions, press)?;
        let compiled = |pattern: &String| press.anywhere(pattern);
        let moves = route.options.moves.iter().map(|one| compiled(&one.pattern)).collect::<Option<Vec<_>>>()?;
        let closed = route.options.closed.iter().map(compiled).collect::<Option<Vec<_>>>()?;
        let steps = route.options.steps.iter().map(|step| step.patterns().iter().map(compiled).collect());
        let steps = steps.collect::<Option<Vec<Compiled>>>()?;
        Some(Self { route, pattern, weight, checks, moves, closed, steps, canaries })
    }

    fn fits(&self, question: &Question<'_>, work: &mut Work) -> Result<bool, TooLong> {
        let path = question.path;
        work.take(path.len(), self.weight)?;
        let fits = match &self.route.path {
            PathRule::Exact(exact) => exact == path,
            PathRule::Prefix(prefix) => path::is_below(path, prefix),
            PathRule::Pattern(_) => self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(path)),
            PathRule::Rest => true,
        };
        Ok(fits && self.checks.hold(question, work)?)
    }

    /// Longer ones first, then exact ones, then those that ask for more; what takes the rest is last. Before all of them are those that
    /// say by an expression which hosts they are for: they have them as others have the hosts that they name.
    fn rank(&self) -> (Reverse<bool>, Reverse<usize>, u8, Reverse<[usize; 3]>) {
        let (length, kind) = match &self.route.path {
            PathRule::Exact(path) => (path.len() + 1, 0),
            PathRule::Pattern(path) => (length(path) + 1, 1),
            // Of one written in both ways the first has the requests.
            PathRule::Prefix(path) => (path.trim_end_matches('/').len() + 1, 1),
            PathRule::Rest => (0, 2),
        };
        let asks = &self.route.conditions;
        let is_for_some = self.route.host.is_none() && asks.headers.iter().any(|(name, _)| name == HOST);
        let more = [usize::from(asks.method.is_some()), asks.headers.len(), asks.query.len()];
        (Reverse(is_for_some), Reverse(length), kind, Reverse(more))
    }

    /// The path that the backend gets, if it is another; the template may bring a query.
    pub(crate) fn rewritten(&self, path: &str) -> Result<Option<String>, TooLong> {
        let Some(template) = self.route.options.rewrite.as_deref() else { return Ok(None) };
        let groups = self.pattern.as_ref().and_then(|pattern| pattern.captures(path));
        let below = match &self.route.path {
            PathRule::Prefix(prefix) => path.strip_prefix(prefix.trim_end_matches('/')),
            _ => None,
        };
        let group = |at| match &groups {
            Some(groups) => groups.get(at).map(|found| found.as_str()),
            None => below.filter(|_| at == 1),
        };
        let text = path::fill(template, group)?;
        Ok(Some(if text.starts_with('/') { text } else { format!("/{text}") }))
    }

    /// What the backend gets instead of the path, if it is something else.
    pub(crate) fn changed(&self, path: &str) -> Result<Option<Changed>, TooLong> {
        if self.steps.is_empty() {
            return Ok(self.rewritten(path)?.map(Changed::from));
        }
        Changed::from(path.to_owned()).follow(&self.route.options.steps, &self.steps).map(Some)
    }

    /// Whether nobody is let in at a path.
    pub(crate) fn is_closed(&self, path: &str) -> Result<bool, TooLong> {
        let mut work = Work::default();
        for (pattern, weight) in &self.closed {
            work.take(path.len(), *weight)?;
            if pattern.is_match(path) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Another address that clients are sent to, and whether for good.
    pub(crate) fn moved(&self, address: &str) -> Result<Option<(String, bool)>, TooLong> {
        let mut work = Work::default();
        for (pattern, wanted) in self.moves.iter().zip(&self.route.options.moves) {
            let place = patterns::replaced(pattern, &wanted.to, address, &mut work)?;
            if place != address {
                return Ok(Some((place, wanted.permanent)));
            }
        }
        Ok(None)
    }

    /// This route, or the canary that takes the request. `header` and `cookie` read the request; `chance` is any number.
    pub(crate) fn choose<'a>(
        self: &Arc<Self>,
        header: impl Fn(&str) -> Option<&'a str>,
        cookie: impl Fn(&str) -> Option<&'a str>,
        chance: u32,
    ) -> Arc<Self> {
        let takes = |canary: &Canary| {
            let said = canary.header.as_deref().and_then(&header);
            let said = match (&canary.value, said) {
                (Some(value), Some(said)) => (value == said).then_some(true),
                (None, said) => word(said),
                _ => None,
            };
            let said = said.or_else(|| word(canary.cookie.as_deref().and_then(&cookie)));
            said.unwrap_or_else(|| chance % canary.total.max(1) < canary.weight)
        };
        let mut canaries = self.canaries.iter().flat_map(|list| list.iter());
        let taken = canaries.find(|entry| entry.route.canary.as_ref().is_some_and(takes));
        Arc::clone(taken.unwrap_or(self))
    }
}

/// What stands around the patterns of some owners.
const AROUND: [(&str, &str); 3] = [("(?-i:", ")"), (".*(?:", ")"), ("(?:", ")$")];

/// Of a pattern, in the order of routes: as its owner has written it, so that it does not come before longer paths of others.
fn length(pattern: &str) -> usize {
    match pattern.strip_suffix(WITHIN_ELEMENT) {
        // What escapes its letters does not count.
        Some(text) => text.len() - text.matches('\\').count(),
        None => {
            let pattern = pattern.strip_suffix(ELEMENT_END).unwrap_or(pattern);
            AROUND.into_iter().fold(pattern, |pattern, around| within(pattern, around).unwrap_or(pattern)).len()
        }
    }
}

fn within<'p>(pattern: &'p str, (begin, end): (&str, &str)) -> Option<&'p str> {
    pattern.strip_prefix(begin)?.strip_suffix(end)
}

fn word(said: Option<&str>) -> Option<bool> {
    match said? {
        "always" => Some(true),
        "never" => Some(false),
        _ => None,
    }
}

impl Router {
    /// The one that comes after this.
    pub(crate) fn next(&self, routes: Vec<Route>) -> Self {
        let (mut router, press) = (Self::default(), Press::new(&self.known));
        let (canaries, mains): (Vec<_>, Vec<_>) = routes.into_iter().partition(|route| route.canary.is_some());
        let mut families: HashMap<Family, Vec<Arc<Entry>>> = HashMap::new();
        for entry in canaries.into_iter().filter_map(|route| Entry::new(route, Vec::new(), &press)) {
            let family = Family::narrow(&entry.route).unwrap_or_else(|| Family::wide(&entry.route));
            families.entry(family).or_default().push(Arc::new(entry));
        }
        let shared = |(family, mut list): (Family, Vec<Arc<Entry>>)| {
            list.truncate(MOST_CANARIES);
            (family, Canaries::from(list))
        };
        let families: HashMap<Family, Canaries> = families.into_iter().map(shared).collect();
        let mut taken = HashSet::new();
        for route in mains {
            let place =
                (route.namespace().to_owned(), route.host.clone(), route.path.clone(), route.conditions.clone());
            if taken.insert(place) {
                let own = Family::narrow(&route).into_iter().chain([Family::wide(&route)]);
                let own = own.filter_map(|family| families.get(&family).cloned()).collect();
                let place = router.place(route.host.as_deref());
                place.extend(Entry::new(route, own, &press).map(Arc::new));
            }
        }
        let hosts = [&mut router.named, &mut router.wild, &mut router.deep];
        for list in hosts.into_iter().flat_map(|hosts| hosts.values_mut()).chain([&mut router.any]) {
            list.sort_by_key(|entry| entry.rank());
        }
        router.known = press.known();
        router
    }

    /// The same, where hosts are not everybody's.
    pub(crate) fn heeding(self, claims: Claims) -> Self {
        Self { claims, ..self }
    }

    fn place(&mut self, host: Option<&str>) -> &mut Vec<Arc<Entry>> {
        let Some(host) = host else { return &mut self.any };
        let (hosts, name) = match (host.strip_prefix("**."), host.strip_prefix("*.")) {
            (Some(domain), _) => (&mut self.deep, domain),
            (None, Some(domain)) => (&mut self.wild, domain),
            (None, None) => (&mut self.named, host),
        };
        hosts.entry(name.to_owned()).or_default()
    }

    pub(crate) fn find(&self, question: &Question<'_>) -> Result<Option<&Arc<Entry>>, TooLong> {
        let mut lists = vec![self.named.get(question.host)];
        let mut rest = question.host;
        while let Some((_, domain)) = rest.split_once('.') {
            // `*.` stands for the first label alone.
            let wild = if rest.len() == question.host.len() { self.wild.get(domain) } else { None };
            lists.extend([wild, self.deep.get(domain)]);
            rest = domain;
        }
        lists.push(Some(&self.any));
        let holders = self.claims.holders(question.host);
        let entries = || lists.iter().copied().flatten().flatten();
        let own = entries().filter(|entry| allow(holders, entry.route.namespaces()));
        let last = entries().filter(|entry| !holders.is_empty() && entry.route.namespace() == ADMINISTRATORS);
        let mut work = Work::default();
        for entry in own.chain(last) {
            if entry.fits(question, &mut work)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }
}

/// What canaries have in common with the route that they take requests from. In one namespace: nobody takes a stranger's.
#[derive(PartialEq, Eq, Hash)]
struct Family {
    host: Option<String>,
    path: PathRule,
    /// Or its namespace alone.
    owner: String,
    part: Option<(u32, Conditions)>,
}

impl Family {
    /// Of one part of the owner.
    fn narrow(route: &Route) -> Option<Self> {
        let part = Some((route.part?, route.conditions.clone()));
        Some(Self { host: route.host.clone(), path: route.path.clone(), owner: route.owner.clone(), part })
    }

    fn wide(route: &Route) -> Self {
        let owner = route.namespace().to_owned();
        let path = match &route.path {
            // The same path is a pattern where the main route rewrites it, and the canary does not say so again.
            PathRule::Pattern(text) | PathRule::Prefix(text) => {
                let text = text.strip_suffix(ELEMENT_END).unwrap_or(text);
                PathRule::Prefix(text.trim_end_matches('/').to_owned())
            }
            other => other.clone(),
        };
        Self { host: route.host.clone(), path, owner, part: None }
    }
}

#[cfg(test)]
#[path = "router_tests.rs"]
mod tests;
