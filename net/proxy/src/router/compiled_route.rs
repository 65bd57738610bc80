//! One route with its compiled patterns: whether it matches, how it ranks, and how it rewrites a request.

use std::cmp::Reverse;
use std::sync::Arc;

use super::exclusions::Exclusions;
use super::{ELEMENT_END, WITHIN_ELEMENT, blocking};
use crate::expansion::Expansion;
use crate::match_budget::{MatchBudget, TooLong};
use crate::match_conditions::{Checks, HOST, MatchRequest};
use crate::path_rewrite::{CompiledStep, RewrittenPath};
use crate::patterns::lookahead::Pattern;
use crate::patterns::{Regex, RegexCompiler, SnippetPatterns};
use crate::table::{Canary, Conditions, Options, PathRule, Route};
use crate::{match_budget, path, patterns};

/// Prefixes and suffixes that the translation wraps around users' patterns.
const WRAPPERS: [(&str, &str); 3] = [("(?-i:", ")"), (".*(?:", ")"), ("(?:", ")$")];

pub(crate) struct CompiledRoute {
    pub(crate) route: Route,
    pub(crate) snippet_patterns: SnippetPatterns,
    pattern: Option<Pattern>,
    checks: Checks,
    exclusions: Exclusions,
    /// The compiled pattern for the names of the headers that are copied from the auth response.
    pub(crate) auth_headers: Option<Regex>,
    /// The compiled patterns of the route's options.
    moves: Vec<Regex>,
    closed: Vec<Regex>,
    steps: Vec<CompiledStep>,
    /// Canaries that may take requests from this route. The lists are shared between routes.
    pub(super) canaries: Vec<Canaries>,
}

pub(super) type Canaries = Arc<[Arc<CompiledRoute>]>;

impl CompiledRoute {
    /// A route with a refused pattern is left out, unless it restricts access.
    pub(super) fn new(route: Route, canaries: Vec<Canaries>, compiler: &RegexCompiler<'_>) -> Option<Self> {
        let protected = route.options.restricts_access().then(|| route.clone());
        Self::compile(route, canaries, compiler)
            .or_else(|| Self::compile(blocking::blocking_route(&protected?), Vec::new(), compiler))
    }

    fn compile(route: Route, canaries: Vec<Canaries>, compiler: &RegexCompiler<'_>) -> Option<Self> {
        let pattern = match &route.path {
            PathRule::Pattern(pattern) => Some(compiler.route_path(pattern)?),
            _ => None,
        };
        let Options { nginx, traefik, .. } = &*route.options;
        let checks = Checks::new(&route.conditions, compiler)?.for_traefik(traefik.rule.is_some());
        let compiled = |pattern: &String| compiler.anywhere(pattern);
        let moves =
            route.options.regex_redirects.iter().map(|one| compiled(&one.pattern)).collect::<Option<Vec<_>>>()?;
        let closed = route.options.blocked_paths.iter().map(compiled).collect::<Option<Vec<_>>>()?;
        let steps = route.options.rewrite_steps.iter().map(|step| step.patterns().iter().map(compiled).collect());
        let steps = steps.collect::<Option<Vec<CompiledStep>>>()?;
        let unless = traefik.rule.as_ref().map(|rule| rule.unless.as_slice());
        let exclusions = Exclusions::new(unless.unwrap_or_default(), compiler)?;
        let auth_headers = match &traefik.auth_headers_pattern {
            Some(pattern) => Some(compiled(pattern)?),
            None => None,
        };
        let snippet_patterns = compiler.snippets(nginx)?;
        Some(Self {
            snippet_patterns,
            route,
            pattern,
            checks,
            exclusions,
            auth_headers,
            moves,
            closed,
            steps,
            canaries,
        })
    }

    pub(super) fn priority(&self) -> Option<i64> {
        self.route.options.traefik.rule.as_ref().map(|rule| rule.priority)
    }

    /// Whether this route takes a request from `other`, which matches it too and comes first in route precedence.
    pub(super) fn outranks(&self, other: &Self) -> bool {
        self.priority() > other.priority()
            && self.route.namespace() == other.route.namespace()
            && !(other.restricts_access() && self.shadows_by_length(other))
    }

    /// Whether neither rule sets a priority, and only a path prefix limits this one on the same host. In Traefik,
    /// ``Host(`a`) || Host(`www.a`)`` can disable the password of `/admin` only because its text is longer.
    fn shadows_by_length(&self, other: &Self) -> bool {
        let is_default =
            |one: &Self| one.route.options.traefik.rule.as_ref().is_some_and(|rule| rule.is_default_priority);
        let Conditions { method, headers, query, .. } = &self.route.conditions;
        let is_conditional =
            method.is_some() || !headers.is_empty() || !query.is_empty() || !self.exclusions.is_empty();
        let is_prefix = matches!(self.route.path, PathRule::Prefix(_) | PathRule::Rest);
        is_default(self) && is_default(other) && self.route.host == other.route.host && is_prefix && !is_conditional
    }

    /// Unlike [`Options::restricts_access`], this ignores `extension_restricts_access`, which a negation also sets.
    fn restricts_access(&self) -> bool {
        let options = &self.route.options;
        let has_ip_lists = !options.allow.is_empty() || !options.traefik.ip_allow_lists.is_empty();
        has_ip_lists
            || !options.deny.is_empty()
            || !self.closed.is_empty()
            || options.basic_auth.is_some()
            || options.external_auth.is_some()
    }

    /// Whether a negation in the route's rule matches the request.
    pub(crate) fn excludes(&self, request: &MatchRequest<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        self.exclusions.match_any(request, work).inspect_err(|_| match_budget::attribute_to(self.route.namespace()))
    }

    pub(super) fn matches(&self, request: &MatchRequest<'_>, work: &mut MatchBudget) -> Result<bool, TooLong> {
        let path = request.path;
        let prefix = self.route.options.traefik.rule.as_ref().and_then(|rule| rule.prefix.as_deref());
        let fits = match (prefix, &self.route.path) {
            (Some(prefix), _) => path.starts_with(prefix),
            (None, PathRule::Exact(exact)) => exact == path,
            (None, PathRule::Prefix(prefix)) => path::is_below(path, prefix),
            (None, PathRule::Pattern(_)) => match self.pattern.as_ref().filter(|pattern| pattern.may_match(path)) {
                Some(pattern) => pattern.is_match(path, work)?,
                None => false,
            },
            (None, PathRule::Rest) => true,
        };
        Ok(fits && self.checks.match_all(request, work)? && !self.exclusions.match_any(request, work)?)
    }

    /// Route precedence: longer paths, then exact paths, then more conditions, with the default route last. Routes that
    /// match hosts by regular expression come before all of these, like routes for a named host.
    pub(super) fn rank(&self) -> (Reverse<bool>, Reverse<usize>, u8, Reverse<[usize; 3]>) {
        let (length, kind) = match &self.route.path {
            PathRule::Exact(path) => (path.len() + 1, 0),
            // A valid list of words can be longer than the replacement, but shorter than the refused pattern.
            PathRule::Pattern(path) if blocking::is_padded_to_limit(path) => (usize::MAX, 1),
            PathRule::Pattern(path) => (length(path) + 1, 1),
            // With and without a trailing slash rank the same, so the first wins.
            PathRule::Prefix(path) => (path.trim_end_matches('/').len() + 1, 1),
            PathRule::Rest => (0, 2),
        };
        let conditions = &self.route.conditions;
        let is_for_some = self.route.host.is_none() && conditions.headers.iter().any(|(name, _)| name == HOST);
        let more = [usize::from(conditions.method.is_some()), conditions.headers.len(), conditions.query.len()];
        (Reverse(is_for_some), Reverse(length), kind, Reverse(more))
    }

    /// The rewritten path, if any. The template may add a query.
    pub(crate) fn rewritten(&self, path: &str) -> Result<Option<String>, TooLong> {
        let Some(template) = self.route.options.rewrite.as_deref() else { return Ok(None) };
        let path = path::DecodedPath::new(path);
        let groups = match &self.pattern {
            Some(pattern) => pattern.search(path.as_str(), &mut MatchBudget::default())?,
            None => None,
        };
        let below = match &self.route.path {
            PathRule::Prefix(prefix) => path.strip_prefix(prefix.trim_end_matches('/')),
            _ => None,
        };
        let group = |at| match &groups {
            Some(groups) => groups.get(at).map(|found| path.original(found.range())),
            None => below.filter(|_| at == 1),
        };
        let mut text = Expansion::path();
        text.push_numbered(template, group)?;
        let text = text.finish([])?;
        Ok(Some(if text.starts_with('/') { text } else { format!("/{text}") }))
    }

    /// The path after all rewrite steps, if it is changed.
    pub(crate) fn changed(&self, path: &str) -> Result<Option<RewrittenPath>, TooLong> {
        if self.steps.is_empty() {
            return Ok(self.rewritten(path)?.map(RewrittenPath::from));
        }
        RewrittenPath::from(path.to_owned()).apply_steps(&self.route.options.rewrite_steps, &self.steps).map(Some)
    }

    /// Whether this route restricts access in a way that `other` does not.
    pub(crate) fn is_stricter_than(&self, other: &Self) -> bool {
        let (own, other) = (&self.route, &other.route);
        let options = &own.options;
        let restricts =
            options.restricts_access() || !options.rate_limits.is_empty() || options.max_concurrent_requests.is_some();
        (restricts && *options != other.options)
            || (own.conditions.clients.is_some() && own.conditions.clients != other.conditions.clients)
    }

    /// Whether access to the path is blocked.
    pub(crate) fn is_closed(&self, path: &str, work: &mut MatchBudget) -> Result<bool, TooLong> {
        for pattern in self.closed.iter().filter(|pattern| pattern.may_match(path)) {
            if pattern.is_match(path, work)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The redirect URL, if any, and whether the redirect is permanent.
    pub(crate) fn redirect_for(&self, address: &str) -> Result<Option<(String, bool)>, TooLong> {
        let mut work = MatchBudget::default();
        for (pattern, wanted) in self.moves.iter().zip(&self.route.options.regex_redirects) {
            let place = patterns::replace_all(pattern, &wanted.to, address, &mut work)?;
            if place != address {
                return Ok(Some((place, wanted.permanent)));
            }
        }
        Ok(None)
    }

    /// Selects this route or one of its canaries. `header` and `cookie` read the request; `chance` is a random number.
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

/// A pattern's length for precedence, as the user wrote it, so that wrappers do not rank it above others' longer paths.
pub(super) fn length(pattern: &str) -> usize {
    match pattern.strip_suffix(WITHIN_ELEMENT) {
        // Escape characters do not count.
        Some(text) => text.len() - text.matches('\\').count(),
        None => {
            let pattern = pattern.strip_suffix(ELEMENT_END).unwrap_or(pattern);
            WRAPPERS.into_iter().fold(pattern, |pattern, around| within(pattern, around).unwrap_or(pattern)).len()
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
