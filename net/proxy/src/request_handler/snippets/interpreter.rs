//! Runs the snippets of one route as nginx's rewrite module does. Does no I/O.

use std::borrow::Cow;
use std::collections::HashMap;

use ipnet::IpNet;

use crate::early_response::{self, RequestInfo};
use crate::expansion::{Expansion, split_name};
use crate::extension::{
    HeaderAction, LocationPath, RewriteFlag, SnippetBlock, SnippetHeader, SnippetLocation, SnippetRewrite,
    SnippetStatement, SnippetTest,
};
use crate::match_budget::{MatchBudget, SCAN_WEIGHT, TooLong};
use crate::path::DecodedPath;
use crate::router::CompiledRoute;
use crate::table::{HeaderEdits, PathRule};
use crate::{headers, path, variables};

/// The cost of one byte of expanded text.
const EXPANSION_WEIGHT: usize = 64 * SCAN_WEIGHT;
/// The limit on all header values that a snippet sets, because they are held until the response.
const MAX_HEADER_BYTES: usize = 32 << 10;

/// What is kept when a rewritten request moves to another route.
pub(super) struct RequestState {
    pub(super) path: String,
    pub(super) query: Option<String>,
    /// Whether the path or the query differs from the client's.
    pub(super) is_rewritten: bool,
    variables: HashMap<String, String>,
    /// `$0` to `$9` of the last match.
    groups: Vec<String>,
}

impl RequestState {
    pub(super) fn new(path: String, query: Option<String>) -> Self {
        Self { path, query, is_rewritten: false, variables: HashMap::new(), groups: Vec::new() }
    }
}

/// A response from `return`, a redirecting `rewrite`, or `deny`.
pub(super) struct Reply {
    pub(super) status: u16,
    /// The URL of a redirect, or else the body.
    pub(super) text: String,
    pub(super) content_type: Option<String>,
    pub(super) headers: HeaderEdits,
}

impl Reply {
    pub(super) fn status(status: u16) -> Self {
        Self { status, text: String::new(), content_type: None, headers: HeaderEdits::default() }
    }
}

/// The changes to a request that goes to the backend, and to its response.
#[derive(Clone, Default)]
pub(super) struct HeaderChanges {
    pub(super) request: HeaderEdits,
    /// Request headers, and the headers that they get their values from.
    pub(super) copies: Vec<(String, String)>,
    pub(super) response: HeaderEdits,
}

/// How a forwarded request got its path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PathSource {
    /// The route's own rewrite settings still apply.
    Route,
    RewriteTarget,
    Break,
}

pub(super) enum Step {
    Respond(Reply),
    /// Find the route for the new path.
    Reroute,
    Forward(HeaderChanges, PathSource),
}

/// Why a block has ended.
enum Flow {
    End,
    Last,
    Break,
    Return(u16, String),
}

pub(super) struct Interpreter<'a> {
    entry: &'a CompiledRoute,
    request: &'a RequestInfo<'a>,
    state: &'a mut RequestState,
    work: &'a mut MatchBudget,
    /// The blocks that apply to the request, from the outside in.
    blocks: Vec<&'a SnippetBlock>,
    has_new_path: bool,
}

impl<'a> Interpreter<'a> {
    pub(super) fn new(
        entry: &'a CompiledRoute,
        request: &'a RequestInfo<'a>,
        state: &'a mut RequestState,
        work: &'a mut MatchBudget,
    ) -> Self {
        Self { entry, request, state, work, blocks: Vec::new(), has_new_path: false }
    }

    /// Runs the server snippet. `None` means that the route's location is next.
    pub(super) fn run_server(mut self) -> Result<Option<Step>, TooLong> {
        let entry = self.entry;
        match self.run(&entry.route.options.nginx.server.block)? {
            Flow::Return(status, text) => self.respond(status, text).map(Some),
            _ => Ok(self.has_new_path.then_some(Step::Reroute)),
        }
    }

    /// Runs the matching `location` block, if any, and then the route's own snippet.
    pub(super) fn run_location(mut self) -> Result<Step, TooLong> {
        let entry = self.entry;
        let settings = &entry.route.options.nginx;
        self.blocks.push(&settings.server.block);
        let location = self.select_location()?;
        let mut source = PathSource::Route;
        for block in location.map(|location| &location.block).into_iter().chain([&settings.location.block]) {
            match self.run(block)? {
                Flow::Return(status, text) => return self.respond(status, text),
                Flow::Last => return Ok(Step::Reroute),
                Flow::Break => source = PathSource::Break,
                Flow::End => {}
            }
        }
        if let Some(rewrite) = settings.rewrite_target.as_ref().filter(|_| source == PathSource::Route) {
            match self.rewrite(rewrite)? {
                Flow::Return(status, text) => return self.respond(status, text),
                Flow::End => {}
                Flow::Last | Flow::Break => source = PathSource::RewriteTarget,
            }
        }
        if source == PathSource::Route && self.has_new_path {
            return Ok(Step::Reroute);
        }
        if !self.is_client_allowed(location) {
            return self.respond(403, String::new());
        }
        let changes = self.header_changes()?;
        if source == PathSource::Break && self.has_new_path {
            // Unlike in nginx, `break` does not skip the restrictions of the new path.
            let is_other = |new: &SnippetLocation| location.is_none_or(|old| !std::ptr::eq(old, new));
            if self.select_location()?.is_some_and(|new| new.restricts_access && is_other(new)) {
                return Ok(Step::Reroute);
            }
        }
        Ok(Step::Forward(changes, source))
    }

    /// A location that only forwards does not lift the restriction of another location. In nginx, it might not reach
    /// the backend at all.
    fn select_location(&mut self) -> Result<Option<&'a SnippetLocation>, TooLong> {
        let found = self.select_among(|_| true)?;
        if found.is_some_and(|one| one.block.statements.is_empty() && one.block.access.is_empty()) {
            return Ok(self.select_among(|one| one.restricts_access)?.or(found));
        }
        Ok(found)
    }

    /// nginx's order: an exact path, the longest prefix if it has `^~`, the first regular expression, the longest
    /// prefix. `None` if the route's own path wins.
    fn select_among(
        &mut self,
        is_candidate: fn(&SnippetLocation) -> bool,
    ) -> Result<Option<&'a SnippetLocation>, TooLong> {
        let entry = self.entry;
        let settings = &entry.route.options.nginx;
        let spelling = path::with_plain_slashes(&self.state.path);
        let decoded = DecodedPath::new(&spelling);
        let path = decoded.as_str();
        let all = || {
            settings.location.locations.iter().chain(&settings.server.locations).filter(move |one| is_candidate(one))
        };
        if let Some(exact) = all().find(|one| matches!(&one.path, LocationPath::Exact(exact) if *exact == path)) {
            return Ok(Some(exact));
        }
        let (own_length, is_own_exact, is_own_pattern) = match &entry.route.path {
            PathRule::Exact(_) => (usize::MAX, true, false),
            PathRule::Prefix(own) => (own.len(), own != "/" && *own == path, false),
            PathRule::Pattern(_) => (0, false, true),
            PathRule::Rest => (0, false, false),
        };
        let prefixes = all().filter_map(|one| {
            let (prefix, is_priority) = match &one.path {
                LocationPath::Prefix(prefix) => (prefix, false),
                LocationPath::PriorityPrefix(prefix) => (prefix, true),
                _ => return None,
            };
            let wins = one.restricts_access || (prefix.len() >= own_length && (is_priority || !is_own_pattern));
            (wins && path.starts_with(prefix.as_str())).then_some((prefix.len(), is_priority, one))
        });
        let longest = prefixes.max_by_key(|(length, ..)| *length);
        if let Some((_, true, priority)) = longest {
            return Ok(Some(priority));
        }
        for one in all().filter(|one| one.restricts_access || !is_own_exact) {
            if let LocationPath::Pattern(pattern) = &one.path
                && self.matches(pattern, &decoded)?
            {
                return Ok(Some(one));
            }
        }
        Ok(longest.map(|(_, _, one)| one))
    }

    /// As in nginx, the rules of a location replace those of the server.
    fn is_client_allowed(&self, location: Option<&SnippetLocation>) -> bool {
        let own = &self.entry.route.options.nginx.location.block;
        let inherits = own.access.is_empty() && location.is_none_or(|location| location.block.access.is_empty());
        let client = early_response::client_address(self.request.visitor, self.request.headers).ip().to_canonical();
        let allows = |rules: &[(IpNet, bool)]| {
            rules.iter().find(|(range, _)| range.contains(&client)).is_none_or(|(_, is_allowed)| *is_allowed)
        };
        self.blocks.iter().skip(usize::from(!inherits)).all(|block| allows(&block.access))
    }

    fn run(&mut self, block: &'a SnippetBlock) -> Result<Flow, TooLong> {
        self.blocks.push(block);
        for statement in &block.statements {
            let flow = match statement {
                SnippetStatement::Return { status, text } => Flow::Return(*status, self.expand(text)?),
                SnippetStatement::Rewrite(rewrite) => self.rewrite(rewrite)?,
                SnippetStatement::Set { name, value } => {
                    let value = self.expand(value)?;
                    self.set(name, value);
                    Flow::End
                }
                SnippetStatement::If { value, test, negated, block } => match self.test(value, test)? != *negated {
                    true => self.run(block)?,
                    false => Flow::End,
                },
                SnippetStatement::Break => Flow::Break,
            };
            if !matches!(flow, Flow::End) {
                return Ok(flow);
            }
        }
        Ok(Flow::End)
    }

    fn set(&mut self, name: &str, value: String) {
        if name == "args" {
            self.state.query = Some(value).filter(|query| !query.is_empty());
            self.state.is_rewritten = true;
        } else {
            self.state.variables.insert(name.to_owned(), value);
        }
    }

    fn test(&mut self, template: &str, test: &SnippetTest) -> Result<bool, TooLong> {
        let is_path = variables::is_path(template);
        // The value is not kept, so it does not count as text that the snippet produces. A block list can test the same
        // header hundreds of times.
        let value = self.substitute(template)?;
        self.work.charge(value.len(), if variables::is_header(template) { SCAN_WEIGHT } else { EXPANSION_WEIGHT })?;
        let value = if is_path { DecodedPath::new(&value) } else { DecodedPath::verbatim(&value) };
        match test {
            SnippetTest::IsSet => Ok(!matches!(value.as_str(), "" | "0")),
            SnippetTest::Equals(other) if is_path => {
                Ok(value.as_str() == DecodedPath::new(&self.expand(other)?).as_str())
            }
            SnippetTest::Equals(other) => Ok(value.as_str() == self.expand(other)?),
            SnippetTest::Matches(pattern) => self.matches(pattern, &value),
        }
    }

    /// Matches a regular expression, and keeps its groups for later templates, in the client's spelling.
    fn matches(&mut self, pattern: &str, text: &DecodedPath<'_>) -> Result<bool, TooLong> {
        let entry = self.entry;
        let pattern = entry.snippet_patterns.get(pattern).ok_or(TooLong)?;
        let Some(groups) = pattern.search(text.as_str(), self.work)? else { return Ok(false) };
        let named: Vec<_> = groups.named().into_iter().map(|(name, at)| (name, text.original(at))).collect();
        self.work.charge(named.iter().map(|(_, value)| value.len()).sum(), EXPANSION_WEIGHT)?;
        self.state.variables.extend(named.into_iter().map(|(name, value)| (name, value.to_owned())));
        let group = |number: usize| groups.get(number).map_or("", |group| text.original(group.range())).to_owned();
        self.state.groups = (0..10).map(group).collect();
        Ok(true)
    }

    fn rewrite(&mut self, SnippetRewrite { pattern, to, flag }: &SnippetRewrite) -> Result<Flow, TooLong> {
        let old_path = self.state.path.clone();
        if !self.matches(pattern, &DecodedPath::new(&old_path))? {
            return Ok(Flow::End);
        }
        // The client's query is appended, unless the replacement ends with `?`.
        let (to, old_query) = match to.strip_suffix('?') {
            Some(to) => (to, None),
            None => (to.as_str(), self.state.query.clone()),
        };
        let (path, query) = to.split_once('?').unwrap_or((to, ""));
        let queries = [self.expand(query)?, old_query.unwrap_or_default()];
        let queries: Vec<&str> = queries.iter().map(String::as_str).filter(|query| !query.is_empty()).collect();
        let (path, query) = (self.expand(path)?, Some(queries.join("&")).filter(|query| !query.is_empty()));
        if let RewriteFlag::Redirect(status) = flag {
            let url = match query {
                Some(query) => Expansion::value().finish([path.as_str(), "?", query.as_str()])?,
                None => path,
            };
            return Ok(Flow::Return(*status, url));
        }
        // A variable must not end the path.
        let path = path.replace('?', "%3F").replace('#', "%23").replace(' ', "%20");
        let slash = if path.starts_with('/') { "" } else { "/" };
        self.state.path = Expansion::path().finish([slash, path.as_str()])?;
        (self.state.query, self.state.is_rewritten, self.has_new_path) = (query, true, true);
        Ok(match flag {
            RewriteFlag::Last => Flow::Last,
            RewriteFlag::Break => Flow::Break,
            RewriteFlag::Continue | RewriteFlag::Redirect(_) => Flow::End,
        })
    }

    fn expand(&mut self, template: &str) -> Result<String, TooLong> {
        let text = self.substitute(template)?;
        self.work.charge(text.len(), EXPANSION_WEIGHT)?;
        self.work.charge_expansion(text.len())?;
        Ok(text)
    }

    /// Replaces the variables of a template. The caller charges for the result.
    fn substitute(&mut self, template: &str) -> Result<String, TooLong> {
        let references = template.matches('$').count();
        if references > 0 {
            // Looking up a cookie or an argument scans the request.
            let size = headers::size(self.request.headers) + self.request.target.len();
            self.work.charge(size.saturating_mul(references), SCAN_WEIGHT)?;
        }
        let (state, request) = (&*self.state, self.request);
        let mut text = Expansion::value();
        text.push_template(template, |after| {
            let (name, rest) = variables::split_group_number(after).or_else(|| split_name(after))?;
            let own =
                name.parse::<usize>().map_or_else(|_| state.variables.get(name), |number| state.groups.get(number));
            let value = match own {
                Some(own) => Some(Cow::Borrowed(own.as_str())),
                None => variables::value(name, request, (state.path.as_str(), state.query.as_deref())),
            };
            Some((value.unwrap_or_default(), rest))
        })?;
        text.finish([])
    }

    fn respond(&mut self, status: u16, text: String) -> Result<Step, TooLong> {
        let content_type = self.blocks.iter().rev().find_map(|block| block.content_type.clone());
        Ok(Step::Respond(Reply { status, text, content_type, headers: self.header_changes()?.response }))
    }

    fn header_changes(&mut self) -> Result<HeaderChanges, TooLong> {
        let is_added = |header: &SnippetHeader| header.action == HeaderAction::AddResponse;
        let blocks = self.blocks.clone();
        // As in nginx, `add_header` in a block replaces all `add_header` directives around it.
        let adding = blocks.iter().rposition(|block| block.headers.iter().any(is_added));
        let (mut changes, mut size) = (HeaderChanges::default(), 0);
        for (at, block) in blocks.into_iter().enumerate() {
            for header in block.headers.iter().filter(|header| !is_added(header) || Some(at) == adding) {
                let (name, value) = (header.name.clone(), self.expand(&header.value)?);
                size += name.len() + value.len();
                if size > MAX_HEADER_BYTES {
                    return Err(TooLong);
                }
                match (header.action, value.is_empty()) {
                    (HeaderAction::SetRequest, true) => changes.request.remove.push(name),
                    (HeaderAction::SetRequest, false) => changes.request.set.push((name, value)),
                    (HeaderAction::CopyRequest, _) => changes.copies.push((name, value)),
                    (HeaderAction::SetResponse, true) => changes.response.remove.push(name),
                    (HeaderAction::SetResponse, false) => changes.response.set.push((name, value)),
                    (HeaderAction::AddResponse, true) => {}
                    (HeaderAction::AddResponse, false) => changes.response.add.push((name, value)),
                }
            }
        }
        Ok(changes)
    }
}
