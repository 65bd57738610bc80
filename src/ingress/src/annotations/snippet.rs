//! Translates nginx configuration snippets for the proxy. Unsupported directives are reported and skipped. If such a
//! directive restricts access, all requests to its `location` are denied, or to all paths if it has none.

mod headers;
mod syntax;

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use proxy::extension::{
    HeaderAction, LocationPath, RewriteFlag, Snippet, SnippetBlock, SnippetHeader, SnippetLocation, SnippetRewrite,
    SnippetStatement, SnippetTest, has_defined_variables, patterns_without_lookahead,
};
use proxy::internal::Options;
use proxy::{has_known_variables, literal};

use self::syntax::Directive;
use super::{is_token, ranges};
use crate::namespace_budgets::Budget;

/// Limits per snippet, because each request runs all of it.
const MAX_LOCATIONS: usize = 64;
const MAX_DIRECTIVES: usize = 1024;
const MAX_AUTH_HEADERS: usize = 64;
const MAX_PATTERN_ERRORS: usize = 8;

/// Directives that restrict access unless they are `off`, as a `return` with an error does. `allow` alone does not.
const ACCESS_CONTROL: [&str; 15] = [
    "access_by_lua",
    "access_by_lua_block",
    "access_by_lua_file",
    "auth_basic",
    "auth_jwt",
    "auth_request",
    "deny",
    "internal",
    "limit_except",
    "modsecurity",
    "satisfy",
    "secure_link",
    "ssl_client_certificate",
    "ssl_verify_client",
    "valid_referers",
];
/// Directives that have no meaning for rk: it does not name its version, and has no access log.
const HARMLESS: [&str; 3] = ["server_tokens", "log_not_found", "access_log"];

type HeaderList = Vec<(String, String)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnippetKind {
    Server,
    Configuration,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ParsedSnippet {
    snippet: Snippet,
    /// The headers that are the same for all requests.
    constant_headers: Vec<SnippetHeader>,
    /// The paths that are denied for all requests. Nodes of all releases enforce these.
    closed: Vec<String>,
    /// Whether there are further restrictions.
    has_other_restrictions: bool,
    /// The response headers of the external authentication service that the snippet uses.
    pub(super) auth_response_headers: Vec<String>,
    /// The locations that are denied, because they restrict access in an unsupported way.
    pub(super) unsupported_locations: Vec<String>,
    /// The directives that have no effect.
    pub(super) ignored: Vec<String>,
}

impl ParsedSnippet {
    pub(crate) fn deny_all() -> Self {
        Self { closed: vec!["^".to_owned()], ..Self::default() }
    }

    pub(crate) fn apply_to(&self, options: &mut Options, kind: SnippetKind) {
        for header in &self.constant_headers {
            headers::apply_constant(options, header.clone());
        }
        options.blocked_paths.extend_from_slice(&self.closed);
        match kind {
            SnippetKind::Server => options.nginx.server = self.snippet.clone(),
            SnippetKind::Configuration => options.nginx.location = self.snippet.clone(),
        }
        if self.has_other_restrictions {
            options.extension_restricts_access = true;
        }
    }
}

/// Whether a snippet has a directive that restricts access.
pub(super) fn restricts_access(text: &str) -> bool {
    syntax::parse(text).is_none_or(|directives| directives.iter().any(is_restriction))
}

fn is_restriction(directive: &Directive) -> bool {
    let is_own = match directive.words.as_slice() {
        [name, code, ..] if name == "return" => code.len() == 3 && code.starts_with(['4', '5']),
        [_, value] if value == "off" => false,
        [name, ..] => ACCESS_CONTROL.contains(&name.as_str()),
        [] => false,
    };
    is_own || directive.block.iter().any(is_restriction)
}

fn count(directives: &[Directive]) -> usize {
    directives.iter().map(|directive| 1 + count(&directive.block)).sum()
}

/// Parses `auth-snippet`. Returns its headers and the directives that have no effect, or `None` if it restricts access
/// or has too many headers.
pub(super) fn auth_headers(text: &str) -> Option<(HeaderList, Vec<String>)> {
    let directives = syntax::parse(text).filter(|directives| !directives.iter().any(is_restriction))?;
    let (mut headers, mut ignored) = (Vec::new(), Vec::new());
    for Directive { words, .. } in directives {
        match words.as_slice() {
            [directive, name, value] if directive == "proxy_set_header" && is_token(name) => {
                if has_known_variables(value) {
                    headers.push((name.clone(), value.clone()));
                } else {
                    // The service trusts this header, so the client's value must not reach it.
                    headers.push((name.clone(), String::new()));
                    ignored.push(words.join(" "));
                }
            }
            _ => ignored.push(words.join(" ")),
        }
    }
    (headers.len() <= MAX_AUTH_HEADERS).then_some((headers, ignored))
}

/// Validates a regular expression that may contain lookahead. Returns whether it has none.
pub(crate) fn check_pattern(pattern: &str, budget: Budget<'_>) -> Result<bool, String> {
    budget.read(&pattern)?;
    let parts = patterns_without_lookahead(pattern).map_err(|error| format!("\"{pattern:.99}\": {error}"))?;
    parts.iter().try_for_each(|part| budget.check(part))?;
    Ok(parts.len() == 1)
}

/// Whether an error of [`check_pattern`] is due to a limit of rk. nginx accepts such a pattern.
pub(crate) fn is_over_limit(error: &str) -> bool {
    error.contains("exceeds the limit")
}

/// Whether nginx responds to a rewrite to this text with a redirect.
pub(crate) fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}

/// Whether the name is that of a capture group, as in `$1`.
pub(crate) fn is_group_number(name: &str) -> bool {
    name.len() == 1 && name.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses the snippets of one Ingress, which share their variables.
pub(crate) struct SnippetParser<'a> {
    budget: Budget<'a>,
    has_external_auth: bool,
    /// The variables that the snippets define.
    defined: BTreeSet<String>,
    /// The variables that a skipped directive would set. A condition on one of them could admit the wrong clients.
    unreliable: BTreeSet<String>,
    /// The response headers of the external authentication service, by variable.
    auth_variables: BTreeMap<String, String>,
    parsed: ParsedSnippet,
    pattern_errors: Vec<String>,
}

impl<'a> SnippetParser<'a> {
    pub(crate) fn new(budget: Budget<'a>) -> Self {
        Self {
            budget,
            has_external_auth: false,
            defined: BTreeSet::new(),
            unreliable: BTreeSet::new(),
            auth_variables: BTreeMap::new(),
            parsed: ParsedSnippet::default(),
            pattern_errors: Vec::new(),
        }
    }

    /// The limits that regular expressions have exceeded since the last call.
    pub(crate) fn take_pattern_errors(&mut self) -> Vec<String> {
        std::mem::take(&mut self.pattern_errors)
    }

    /// Permits `auth_request_set` in the snippets that follow.
    pub(super) fn enable_external_auth(&mut self) {
        self.has_external_auth = true;
    }

    /// Returns `None` if the snippet restricts access in a way that rk cannot enforce.
    pub(crate) fn parse(&mut self, text: &str) -> Option<ParsedSnippet> {
        self.parsed = ParsedSnippet::default();
        let directives = syntax::parse(text)?;
        let is_location = |directive: &&Directive| directive.words.first().is_some_and(|name| name == "location");
        if count(&directives) > MAX_DIRECTIVES || directives.iter().filter(is_location).count() > MAX_LOCATIONS {
            directives.iter().try_for_each(|directive| self.skip(directive))?;
            let limits = format!("more than {MAX_DIRECTIVES} directives or {MAX_LOCATIONS} locations");
            return Some(ParsedSnippet { ignored: vec![limits], ..ParsedSnippet::default() });
        }
        // `auth_request_set` takes effect wherever it is.
        let others: Vec<&Directive> =
            directives.iter().filter(|one| self.auth_variable(&one.words).is_none()).collect();
        let (locations, others): (Vec<&Directive>, Vec<&Directive>) = others.into_iter().partition(is_location);
        self.parsed.has_other_restrictions = others.iter().copied().any(is_restriction);
        let mut block = self.block(others)?;
        for location in locations {
            if self.location(location).is_none() {
                self.skip(location)?;
            }
        }
        let mut parsed = std::mem::take(&mut self.parsed);
        // `add_header` in an inner block replaces the outer ones, which then depend on the request.
        let has_inner_headers = directives.iter().any(|directive| adds_headers(&directive.block));
        let is_constant = |header: &SnippetHeader| match header.action {
            HeaderAction::CopyRequest => false,
            HeaderAction::AddResponse if has_inner_headers => false,
            _ => !header.value.contains('$'),
        };
        (parsed.constant_headers, block.headers) =
            std::mem::take(&mut block.headers).into_iter().partition(is_constant);
        parsed.snippet.block = block;
        parsed.ignored.dedup();
        Some(parsed)
    }

    /// Records a directive that has no effect. Returns `None` if it restricts access.
    fn skip(&mut self, directive: &Directive) -> Option<()> {
        self.parsed.ignored.push(directive.words.join(" "));
        let mut skipped = vec![directive];
        while let Some(Directive { words, block }) = skipped.pop() {
            if let [name, variable, ..] = words.as_slice()
                && name.starts_with("set")
            {
                self.unreliable.insert(variable.trim_start_matches('$').to_owned());
            }
            skipped.extend(block);
        }
        (!is_restriction(directive)).then_some(())
    }

    fn auth_variable(&mut self, words: &[String]) -> Option<()> {
        let [directive, variable, value] = words else { return None };
        let header = value.strip_prefix("$upstream_http_")?.replace('_', "-");
        if directive != "auth_request_set" || !self.has_external_auth || !is_token(&header) {
            return None;
        }
        self.auth_variables.insert(variable.clone(), header);
        Some(())
    }

    fn location(&mut self, directive: &Directive) -> Option<()> {
        let (modifier, text) = match directive.words.as_slice() {
            [_, modifier, text] => (modifier.as_str(), text.as_str()),
            // The space after a modifier is optional.
            [_, text] => ["=", "~*", "~", ""].into_iter().find_map(|start| Some((start, text.strip_prefix(start)?)))?,
            _ => return None,
        };
        let (path, pattern) = match modifier {
            "~" => (LocationPath::Pattern(text.to_owned()), text.to_owned()),
            "~*" => (LocationPath::Pattern(format!("(?i){text}")), format!("(?i){text}")),
            _ if !text.starts_with('/') => return None,
            "" => (LocationPath::Prefix(text.to_owned()), format!("^{}", literal(text))),
            "^~" => (LocationPath::PriorityPrefix(text.to_owned()), format!("^{}", literal(text))),
            "=" => (LocationPath::Exact(text.to_owned()), format!("^{}$", literal(text))),
            _ => return None,
        };
        let has_no_lookahead = self.pattern(&pattern)?;
        let restricts_access = is_restriction(directive);
        let block = self.block(&directive.block).unwrap_or_else(|| {
            self.parsed.unsupported_locations.push(text.to_owned());
            SnippetBlock { statements: vec![status_only(403)], ..SnippetBlock::default() }
        });
        if restricts_access && has_no_lookahead && denies_all(&block) {
            self.parsed.closed.push(pattern);
        } else {
            self.parsed.has_other_restrictions |= restricts_access;
        }
        self.parsed.snippet.locations.push(SnippetLocation { path, block, restricts_access });
        Some(())
    }

    /// `None` if an unsupported directive restricts access.
    fn block<'d>(&mut self, directives: impl IntoIterator<Item = &'d Directive>) -> Option<SnippetBlock> {
        let mut block = SnippetBlock::default();
        for directive in directives {
            if self.directive(directive, &mut block).is_none() {
                self.skip(directive)?;
            }
        }
        Some(block)
    }

    /// Adds a directive to its block. `None` if it is not supported.
    fn directive(&mut self, directive: &Directive, block: &mut SnippetBlock) -> Option<()> {
        let words: Vec<&str> = directive.words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["if", condition @ ..] => {
                let (value, test, negated) = self.condition(condition)?;
                block.statements.push(SnippetStatement::If {
                    value,
                    test,
                    negated,
                    block: self.block(&directive.block)?,
                });
            }
            ["limit_except", methods @ ..] => block.statements.push(self.limit_except(methods, &directive.block)?),
            _ if !directive.block.is_empty() => return None,
            ["return", parameters @ ..] => block.statements.push(self.return_statement(parameters)?),
            ["rewrite", pattern, to, flag @ ..] => block.statements.push(self.rewrite(pattern, to, flag)?),
            ["set", name, value] => {
                let (name, value) = (name.strip_prefix('$')?.to_owned(), self.template(value)?);
                self.defined.insert(name.clone());
                block.statements.push(SnippetStatement::Set { name, value });
            }
            ["break"] => block.statements.push(SnippetStatement::Break),
            ["internal"] => block.statements.insert(0, status_only(404)),
            [action @ ("allow" | "deny"), clients] => {
                let clients = ranges(if *clients == "all" { "0.0.0.0/0, ::/0" } else { clients })?;
                block.access.extend(clients.into_iter().map(|range| (range, *action == "allow")));
            }
            ["default_type", content_type] => block.content_type = Some((*content_type).to_owned()),
            ["satisfy", "all"] => {}
            [name, ..] if HARMLESS.contains(name) => {}
            _ => return self.headers(&directive.words, block),
        }
        Some(())
    }

    fn headers(&mut self, words: &[String], block: &mut SnippetBlock) -> Option<()> {
        let mut is_supported = true;
        for mut header in headers::parse(words)? {
            let is_request = header.action == HeaderAction::SetRequest;
            if let Some(source) = self.auth_variables.get(&header.value).filter(|_| is_request) {
                self.parsed.auth_response_headers.push(source.clone());
                (header.action, header.value) = (HeaderAction::CopyRequest, source.clone());
            } else if self.template(&header.value).is_none() {
                is_supported = false;
                let name = header.name.to_ascii_lowercase();
                if !is_request || name == "host" || name == "x-real-ip" || name.starts_with("x-forwarded-") {
                    continue;
                }
                // The backend trusts this header, so the client's value must not reach it.
                header.value.clear();
            }
            block.headers.push(header);
        }
        is_supported.then_some(())
    }

    /// Parses the words between the parentheses of an `if`.
    fn condition(&mut self, words: &[&str]) -> Option<(String, SnippetTest, bool)> {
        let mut words = words.to_vec();
        let first = words.first_mut()?;
        *first = first.strip_prefix('(')?;
        if words.first() == Some(&"") {
            words.remove(0);
        }
        let last = words.pop()?.strip_suffix(')')?;
        words.extend(Some(last).filter(|last| !last.is_empty()));
        let value = self.template(words.first().filter(|value| value.starts_with('$'))?)?;
        let (operator, operand) = match words.as_slice() {
            [_] => return Some((value, SnippetTest::IsSet, false)),
            [_, operator, operand] => (*operator, *operand),
            _ => return None,
        };
        let test = match operator {
            "=" | "!=" => SnippetTest::Equals(self.template(operand)?),
            "~" | "!~" | "~*" | "!~*" => {
                let pattern = format!("{}{operand}", if operator.ends_with('*') { "(?i)" } else { "" });
                self.pattern(&pattern)?;
                SnippetTest::Matches(pattern)
            }
            _ => return None,
        };
        Some((value, test, operator.starts_with('!')))
    }

    fn limit_except(&mut self, methods: &[&str], block: &[Directive]) -> Option<SnippetStatement> {
        let mut methods: Vec<String> = methods.iter().map(|method| literal(&method.to_ascii_uppercase())).collect();
        if methods.iter().any(|method| method == "GET") {
            methods.push("HEAD".to_owned());
        }
        let pattern = format!("^(?:{})$", methods.join("|"));
        self.pattern(&pattern)?;
        let (value, test) = ("$request_method".to_owned(), SnippetTest::Matches(pattern));
        Some(SnippetStatement::If { value, test, negated: true, block: self.block(block)? })
    }

    fn return_statement(&self, parameters: &[&str]) -> Option<SnippetStatement> {
        let (code, text) = match parameters {
            [url] if is_url(url) => ("302", *url),
            [code] => (*code, ""),
            [code, text] => (*code, *text),
            _ => return None,
        };
        let status = code.parse::<u16>().ok().filter(|status| (200..600).contains(status))?;
        // With 444, nginx closes the connection.
        Some(SnippetStatement::Return { status: if status == 444 { 403 } else { status }, text: self.template(text)? })
    }

    fn rewrite(&mut self, pattern: &str, to: &str, flag: &[&str]) -> Option<SnippetStatement> {
        let flag = match flag {
            ["permanent"] => RewriteFlag::Redirect(301),
            ["redirect"] => RewriteFlag::Redirect(302),
            [] | ["last" | "break"] if is_url(to) => RewriteFlag::Redirect(302),
            [] => RewriteFlag::Continue,
            ["last"] => RewriteFlag::Last,
            ["break"] => RewriteFlag::Break,
            _ => return None,
        };
        self.pattern(pattern)?;
        Some(SnippetStatement::Rewrite(SnippetRewrite { pattern: pattern.to_owned(), to: self.template(to)?, flag }))
    }

    /// Validates a regular expression, and defines its named groups. Returns whether it has no lookahead.
    fn pattern(&mut self, pattern: &str) -> Option<bool> {
        let checked = check_pattern(pattern, self.budget);
        if self.pattern_errors.len() < MAX_PATTERN_ERRORS {
            self.pattern_errors.extend(checked.as_ref().err().filter(|error| is_over_limit(error)).cloned());
        }
        let has_no_lookahead = checked.ok()?;
        let names = pattern.split("(?").skip(1).filter_map(|group| group.trim_start_matches('P').strip_prefix('<'));
        self.defined.extend(names.filter_map(|name| Some(name.split_once('>')?.0.to_owned())));
        Some(has_no_lookahead)
    }

    /// The text, if all of its variables are supported.
    fn template(&self, text: &str) -> Option<String> {
        let is_defined =
            |name: &str| is_group_number(name) || (self.defined.contains(name) && !self.unreliable.contains(name));
        has_defined_variables(text, is_defined).then(|| text.to_owned())
    }
}

pub(crate) fn status_only(status: u16) -> SnippetStatement {
    SnippetStatement::Return { status, text: String::new() }
}

fn adds_headers(block: &[Directive]) -> bool {
    block.iter().any(|one| one.words.first().is_some_and(|name| name == "add_header") || adds_headers(&one.block))
}

/// Whether no request to a location reaches the backend.
fn denies_all(block: &SnippetBlock) -> bool {
    let denies_family = |is_ipv4: bool| {
        let first = block.access.iter().find(|(range, _)| matches!(range, IpNet::V4(_)) == is_ipv4);
        first.is_some_and(|(range, is_allowed)| range.prefix_len() == 0 && !is_allowed)
    };
    match block.statements.first() {
        Some(first) => matches!(first, SnippetStatement::Return { status: 400.., .. }),
        None => denies_family(true) && denies_family(false),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace_budgets::Budgets;

    fn parse(text: &str) -> Option<ParsedSnippet> {
        SnippetParser::new(Budgets::default().for_namespace("shop")).parse(text)
    }

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn constant_headers_need_no_extension() {
        let snippet = r#"
            # for browsers
            more_set_headers "X-Frame-Options: DENY" 'X-A: "b"; c';
            add_header X-Robots-Tag noindex always;
            more_clear_headers Server;
            proxy_set_header X-Forwarded-Proto https; proxy_set_header Accept-Encoding "";
            proxy_set_header X-Country $geoip_country_code;
            proxy_cache off
        "#;
        let (parsed, mut options) = (parse(snippet).unwrap(), Options::default());
        parsed.apply_to(&mut options, SnippetKind::Configuration);
        assert_eq!(parsed.ignored, ["proxy_set_header X-Country $geoip_country_code", "proxy_cache off"]);
        assert!(options.mirrors.is_empty());
        let (sent, response) = (options.request_headers, options.response_headers);
        assert_eq!(response.set, [pair("X-Frame-Options", "DENY"), pair("X-A", "\"b\"; c")]);
        assert_eq!((response.add, response.remove), (vec![pair("X-Robots-Tag", "noindex")], vec!["Server".to_owned()]));
        assert_eq!(sent.set, [pair("X-Forwarded-Proto", "https")]);
        assert_eq!(sent.remove, ["Accept-Encoding", "X-Country"]);
    }

    #[test]
    fn unsupported_restriction_is_not_ignored() {
        for snippet in [
            "auth_request /check;",
            "if ($bot) { return 403; }",
            "if (-f $uri) { return 404; }",
            "deny example.com;",
            "set $deny 0; if ($geoip_country_code = XX) { set $deny 1; } if ($deny) { return 403; }",
            "location @a { internal; }",
            "location ~ .*(?=a) { deny all; }",
            "unknown { deny all; }",
        ] {
            assert!(parse(snippet).is_none() && restricts_access(snippet), "{snippet}");
        }
        let many =
            |count: usize| (0..count).map(|at| format!("location /{at} {{ deny all; }} ")).collect::<Vec<_>>().concat();
        assert_eq!(parse(&many(MAX_LOCATIONS)).unwrap().closed.len(), MAX_LOCATIONS);
        assert!(parse(&many(MAX_LOCATIONS + 1)).is_none());
        for snippet in
            ["return 301 https://a;", "allow all;", "add_header deny all;", "", "\"", "{{}}}", "a \\", "if {}"]
        {
            assert!(parse(snippet).is_some_and(|parsed| !parsed.has_other_restrictions), "{snippet}");
        }
    }

    #[test]
    fn older_nodes_do_not_skip_restrictions() {
        let snippet = r#"
            location = /robots.txt { allow all; access_log off; }
            location ~ ^/(?:data|\.git)/ { deny all; }
            location ~* "\.(db|ini)$" { if ($a) { return 404; } }
            location /metrics { deny all; return 403; }
            location = /a.b { internal; }
        "#;
        let parsed = parse(snippet).unwrap();
        assert_eq!(parsed.closed, [r"^/(?:data|\.git)/", r"(?i)\.(db|ini)$", "^/metrics", r"^/a\.b$"]);
        assert!(!parsed.has_other_restrictions && parsed.unsupported_locations.len() == 1);
        for snippet in [
            "if ( $http_user_agent = \"\" ) { return 444; }",
            "location /a { allow 10.0.0.0/8; deny all; }",
            "location ~ /\\.(?!well-known) { deny all; }",
            "limit_except GET { deny all; }",
        ] {
            let parsed = parse(snippet).unwrap();
            assert!(
                parsed.has_other_restrictions && parsed.closed.is_empty() && parsed.ignored.is_empty(),
                "{snippet}"
            );
        }
    }

    #[test]
    fn client_cannot_supply_an_unsupported_auth_header() {
        let (headers, ignored) = auth_headers("proxy_set_header X-Subject $ssl_client_s_dn;").unwrap();
        assert_eq!((headers, ignored.len()), (vec![pair("X-Subject", "")], 1));
        assert!(auth_headers(&"proxy_set_header A b;".repeat(MAX_AUTH_HEADERS + 1)).is_none());
    }
}
