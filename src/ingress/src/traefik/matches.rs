//! Parses Traefik rules, such as ``Host(`a`) && (Path(`/b`) || PathPrefix(`/c`))``, into a list of alternative request
//! matches.

use proxy::extension::Exclusion;
use proxy::{CLIENT, Conditions, HOST, PathRule, Value, literal};

use crate::annotations::ranges;
use crate::hosts;
use crate::namespace_budgets::Budget;

/// The limit on a rule's alternatives, because each becomes a route.
const MAX_ALTERNATIVES: usize = 64;
/// The limit on nested parentheses and negations.
const MAX_DEPTH: usize = 8;
const MAX_RULE_BYTES: usize = 64 << 10;
/// The limit on combining alternatives. `&&` can combine them many times, even if few remain.
const MAX_JOINS: usize = 16 * MAX_ALTERNATIVES;
/// The limit on the encoded size of an alternative's negations, because combining and nesting copy them.
const MAX_EXCLUSION_BYTES: usize = 16 << 10;

/// The conditions that a request must meet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Match {
    /// `None` matches any host.
    pub(crate) host: Option<String>,
    /// `None` matches any path.
    pub(crate) path: Option<PathRule>,
    /// The method, header and query conditions.
    pub(crate) conditions: Conditions,
    /// The negated parts.
    pub(crate) unless: Vec<Exclusion>,
}

impl From<Match> for Exclusion {
    fn from(Match { host, path, mut conditions, unless }: Match) -> Self {
        let host = host.map(|host| match host.strip_prefix('*') {
            Some(domain) => Value::Pattern(format!("[^.]+{}", literal(domain))),
            None => Value::Exact(host.clone()),
        });
        conditions.headers.extend(host.map(|value| (HOST.to_owned(), value)));
        Self { path, conditions, unless }
    }
}

/// Excludes the requests that do not meet a match. A route itself has only one path and one list of client CIDRs.
fn required(one: Match) -> Exclusion {
    Exclusion { unless: vec![one.into()], ..Exclusion::default() }
}

/// Returns the alternatives of a rule, or an error for its unsupported part.
pub(crate) fn parse(rule: &str, budget: Budget<'_>) -> Result<Vec<Match>, String> {
    if rule.len() > MAX_RULE_BYTES {
        return Err(format!("the rule is longer than {MAX_RULE_BYTES} bytes"));
    }
    budget.check_remaining()?;
    let mut parser = Parser { reader: Reader { rest: rule.trim_start() }, joined: 0, budget };
    let alternatives = parser.any(0);
    // An alternative is copied each time it is combined.
    budget.spend(rule.len().saturating_mul(parser.joined + 1));
    let (alternatives, rest) = (alternatives?, parser.reader.rest);
    if rest.is_empty() { Ok(alternatives) } else { Err(format!("unexpected {:?}", start(rest))) }
}

/// The hosts that a rule names outside negations, without combining or compiling anything.
pub(crate) fn named_hosts(rule: &str) -> Vec<String> {
    scan(rule).map(|(hosts, _)| hosts).unwrap_or_default()
}

/// Whether an alternative of the rule names no host. Like [`named_hosts`], it combines and compiles nothing.
pub(crate) fn is_catch_all(rule: &str) -> bool {
    scan(rule).is_some_and(|(_, is_catch_all)| is_catch_all)
}

/// The named hosts, and whether an alternative names none. Returns `None` if the rule is invalid.
fn scan(rule: &str) -> Option<(Vec<String>, bool)> {
    if rule.len() > MAX_RULE_BYTES {
        return None;
    }
    let mut hosts = Vec::new();
    let is_catch_all = scan_alternatives(&mut Reader { rest: rule.trim_start() }, &mut hosts, 0)?;
    Some((hosts, is_catch_all))
}

/// Reads alternatives up to the closing parenthesis or the end.
fn scan_alternatives(reader: &mut Reader<'_>, hosts: &mut Vec<String>, depth: usize) -> Option<bool> {
    let (mut earlier, mut current) = (false, true);
    loop {
        current &= scan_operand(reader, hosts, depth)?;
        if reader.eat("||") {
            (earlier, current) = (earlier || current, true);
        } else if !reader.eat("&&") {
            return Some(earlier || current);
        }
    }
}

fn scan_operand(reader: &mut Reader<'_>, hosts: &mut Vec<String>, depth: usize) -> Option<bool> {
    if depth < MAX_DEPTH && reader.eat("!") {
        return scan_operand(reader, &mut Vec::new(), depth + 1).map(|_| true);
    }
    if depth < MAX_DEPTH && reader.eat("(") {
        let is_catch_all = scan_alternatives(reader, hosts, depth + 1)?;
        return reader.eat(")").then_some(is_catch_all);
    }
    let (name, values) = reader.matcher().ok()?;
    if !matches!(name, "Host" | "HostSNI") {
        return Some(true);
    }
    hosts.extend(values.iter().filter_map(|value| host(value).ok().flatten()));
    Some(values.into_iter().any(|value| host(value) == Ok(None)))
}

/// The start of a text, for error messages.
fn start(text: &str) -> String {
    text.chars().take(20).collect()
}

struct Reader<'a> {
    rest: &'a str,
}

impl<'a> Reader<'a> {
    fn eat(&mut self, token: &str) -> bool {
        let rest = self.rest.strip_prefix(token);
        if let Some(rest) = rest {
            self.rest = rest.trim_start();
        }
        rest.is_some()
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if self.eat(token) { Ok(()) } else { Err(format!("{token:?} is missing before {:?}", start(self.rest))) }
    }

    /// Parses a matcher's name and values.
    fn matcher(&mut self) -> Result<(&'a str, Vec<&'a str>), String> {
        let end = self.rest.find(|char: char| !char.is_ascii_alphanumeric()).unwrap_or(self.rest.len());
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest.trim_start();
        self.expect("(")?;
        let mut values = vec![self.text()?];
        while self.eat(",") {
            values.push(self.text()?);
            if values.len() > MAX_ALTERNATIVES {
                return Err(format!("{name} has more than {MAX_ALTERNATIVES} values"));
            }
        }
        self.expect(")")?;
        Ok((name, values))
    }

    /// Parses a string in backticks or quotes.
    fn text(&mut self) -> Result<&'a str, String> {
        let given = self.rest;
        let quote = ['`', '"', '\''].into_iter().find(|quote| given.starts_with(*quote));
        let found = quote.and_then(|quote| given[1..].split_once(quote));
        let (text, rest) = found.ok_or_else(|| format!("expected a string in backticks at {:?}", start(given)))?;
        self.rest = rest.trim_start();
        Ok(text)
    }
}

struct Parser<'a> {
    reader: Reader<'a>,
    joined: usize,
    budget: Budget<'a>,
}

impl Parser<'_> {
    fn any(&mut self, depth: usize) -> Result<Vec<Match>, String> {
        let mut alternatives = self.all(depth)?;
        while self.reader.eat("||") {
            alternatives.extend(self.all(depth)?);
            bounded(&alternatives)?;
        }
        Ok(alternatives)
    }

    fn all(&mut self, depth: usize) -> Result<Vec<Match>, String> {
        let mut alternatives = self.one(depth)?;
        while self.reader.eat("&&") {
            let others = self.one(depth)?;
            self.joined += alternatives.len() * others.len();
            if self.joined > MAX_JOINS {
                return Err("the rule combines too many alternatives with &&".to_owned());
            }
            let mut both = Vec::new();
            for (one, other) in alternatives.iter().flat_map(|one| others.iter().map(move |other| (one, other))) {
                both.extend(joined(one, other)?.map(|one| self.charge(one)).transpose()?);
                bounded(&both)?;
            }
            alternatives = both;
        }
        Ok(alternatives)
    }

    fn one(&mut self, depth: usize) -> Result<Vec<Match>, String> {
        if depth == MAX_DEPTH && self.reader.rest.starts_with(['!', '(']) {
            return Err("parentheses or negations are nested too deeply".to_owned());
        }
        if self.reader.eat("!") {
            let unless = self.one(depth + 1)?.into_iter().map(Exclusion::from).collect();
            return Ok(vec![self.charge(Match { unless, ..Match::default() })?]);
        }
        if self.reader.eat("(") {
            let alternatives = self.any(depth + 1)?;
            self.reader.expect(")")?;
            return Ok(alternatives);
        }
        let (name, values) = self.reader.matcher()?;
        let found = translate_matcher(name, &values, self.budget)?;
        bounded(&found)?;
        Ok(found)
    }

    /// Charges the namespace for an alternative's negations, and checks their size.
    fn charge(&self, one: Match) -> Result<Match, String> {
        if one.unless.is_empty() {
            return Ok(one);
        }
        self.budget.check_remaining()?;
        let size = serde_json::to_vec(&one.unless).map_err(|error| error.to_string())?.len();
        self.budget.spend(size);
        if size <= MAX_EXCLUSION_BYTES { Ok(one) } else { Err("the rule's negations are too large".to_owned()) }
    }
}

fn bounded(alternatives: &[Match]) -> Result<(), String> {
    if alternatives.len() <= MAX_ALTERNATIVES {
        Ok(())
    } else {
        Err(format!("the rule has more than {MAX_ALTERNATIVES} alternatives"))
    }
}

/// The intersection of two matches, or `None` if no request can meet both.
fn joined(one: &Match, other: &Match) -> Result<Option<Match>, String> {
    let host = match (&one.host, &other.host) {
        (Some(one), Some(other)) if one != other => return Ok(None),
        (one, other) => one.clone().or_else(|| other.clone()),
    };
    let mut unless = [one.unless.as_slice(), other.unless.as_slice()].concat();
    if one.path.is_some() && other.path.is_some() && one.path != other.path {
        unless.push(required(Match { path: other.path.clone(), ..Match::default() }));
    }
    let path = one.path.clone().or_else(|| other.path.clone());
    let (known, more) = (&one.conditions, &other.conditions);
    if known.method.is_some() && more.method.is_some() && known.method != more.method {
        return Ok(None);
    }
    let (mut conditions, more) = (known.clone(), more.clone());
    if conditions.from.is_empty() {
        conditions.from = more.from;
    } else if !more.from.is_empty() {
        let conditions = Conditions { from: more.from, ..Conditions::default() };
        unless.push(required(Match { conditions, ..Match::default() }));
    }
    conditions.method = conditions.method.or(more.method);
    conditions.headers.extend(more.headers);
    conditions.query.extend(more.query);
    if conditions.headers.len() + conditions.query.len() > MAX_ALTERNATIVES {
        return Err(format!("the rule has more than {MAX_ALTERNATIVES} conditions"));
    }
    Ok(Some(Match { host, path, conditions, unless }))
}

/// Translates a matcher. Older Traefik versions allow several values and use some other names.
fn translate_matcher(name: &str, values: &[&str], budget: Budget<'_>) -> Result<Vec<Match>, String> {
    let each = |make: &dyn Fn(&str) -> Result<Match, String>| values.iter().map(|value| make(value)).collect();
    let pair = || match values {
        [key, value] => Ok(((*key).to_owned(), *value)),
        [both] => {
            let (key, value) = both.split_once('=').unwrap_or((*both, ""));
            Ok((key.to_owned(), value))
        }
        _ => Err(format!("{name} requires a name and a value")),
    };
    let of = |conditions| Ok(vec![Match { conditions, ..Match::default() }]);
    match name {
        "Host" => each(&|text| Ok(Match { host: host(text)?, ..Match::default() })),
        "HostRegexp" if values.iter().all(|host| matches!(*host, ".+" | ".*" | "^.+$" | "^.*$")) => {
            Ok(vec![Match::default()])
        }
        "HostRegexp" => each(&|host| {
            let headers = vec![(HOST.to_owned(), unanchored(&host_regex(host)?, budget)?)];
            Ok(Match { conditions: Conditions { headers, ..Conditions::default() }, ..Match::default() })
        }),
        "Path" | "PathPrefix" | "PathRegexp" => {
            each(&|path| Ok(Match { path: Some(path_matcher(name, path, budget)?), ..Match::default() }))
        }
        "Method" => each(&|method| {
            let conditions = Conditions { method: Some(method.to_ascii_uppercase()), ..Conditions::default() };
            Ok(Match { conditions, ..Match::default() })
        }),
        "ClientIP" => {
            let from = ranges(&values.join(","))
                .ok_or_else(|| format!("{:?} is not a valid IP address or CIDR", start(values[0])))?;
            let headers = vec![(CLIENT.to_owned(), Value::Exact(String::new()))];
            of(Conditions { from, headers, ..Conditions::default() })
        }
        "Header" | "Headers" => {
            let (key, value) = pair()?;
            of(Conditions { headers: vec![(key, Value::Exact(value.to_owned()))], ..Conditions::default() })
        }
        "HeaderRegexp" | "HeadersRegexp" => {
            let (key, value) = pair()?;
            of(Conditions { headers: vec![(key, unanchored(value, budget)?)], ..Conditions::default() })
        }
        "Query" => {
            let (key, value) = pair()?;
            of(Conditions { query: vec![(key, Value::Exact(value.to_owned()))], ..Conditions::default() })
        }
        "QueryRegexp" => {
            let (key, value) = pair()?;
            of(Conditions { query: vec![(key, unanchored(value, budget)?)], ..Conditions::default() })
        }
        _ => Err(format!("the matcher {name}({}) is not supported", start(&values.join(", ")))),
    }
}

/// Returns `None` for any host.
fn host(text: &str) -> Result<Option<String>, String> {
    let host = text.trim_end_matches('.').to_ascii_lowercase();
    match host.len() {
        0 => Err("the host name is empty".to_owned()),
        length if length > hosts::MAX_HOST_LENGTH => Err(format!("the host name {:?} is too long", start(&host))),
        _ => Ok(Some(host).filter(|host| host != "*")),
    }
}

/// The regular expression for a host. Older Traefik versions use templates such as `{name:[a-z]+}.example.com`, where
/// `{name}` matches one label.
fn host_regex(text: &str) -> Result<String, String> {
    let names = |at: usize| text[at + 1..].starts_with(|char: char| char.is_ascii_alphabetic());
    if !text.match_indices('{').any(|(at, _)| names(at)) {
        return Ok(text.to_owned());
    }
    let (mut made, mut rest) = ("^".to_owned(), text);
    while let Some((before, after)) = rest.split_once('{') {
        let mut depth = 1_usize;
        let end = after.find(|char: char| {
            depth = match char {
                '{' => depth + 1,
                '}' => depth - 1,
                _ => depth,
            };
            depth == 0
        });
        let end = end.ok_or_else(|| format!("\"}}\" is missing in {:?}", start(text)))?;
        made.push_str(&literal(before));
        let pattern = after[..end].split_once(':').map_or("[^.]+", |(_, pattern)| pattern);
        made.extend(["(?:", pattern, ")"]);
        rest = &after[end + 1..];
    }
    Ok(format!("{made}{}$", literal(rest)))
}

/// Translates `Path`, `PathPrefix` or `PathRegexp`.
pub(crate) fn path_matcher(name: &str, path: &str, budget: Budget<'_>) -> Result<PathRule, String> {
    match name {
        "Path" => absolute(path).map(PathRule::Exact),
        "PathPrefix" => absolute(path).map(PathRule::Prefix),
        "PathRegexp" => {
            // In `^/a|/b`, only the first alternative is anchored.
            let anchored = path.strip_prefix('^').filter(|rest| !rest.contains('|'));
            let pattern = anchored.map_or_else(|| format!(".*(?:{path})"), str::to_owned);
            checked(format!("(?-i:{pattern})"), budget).map(PathRule::Pattern)
        }
        _ => Err(format!("the path matcher {:?} is not supported", start(name))),
    }
}

fn absolute(path: &str) -> Result<String, String> {
    if path.starts_with('/') { Ok(path.to_owned()) } else { Err(format!("the path {path:?} does not begin with /")) }
}

fn checked(pattern: String, budget: Budget<'_>) -> Result<String, String> {
    budget.check(&pattern).map(|()| pattern)
}

/// Traefik's regular expressions are unanchored.
fn unanchored(pattern: &str, budget: Budget<'_>) -> Result<Value, String> {
    checked(format!(".*(?:{pattern}).*"), budget).map(Value::Pattern)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace_budgets::Budgets;

    fn parse(rule: &str) -> Result<Vec<Match>, String> {
        super::parse(rule, Budgets::default().for_namespace("shop"))
    }

    /// The host and path of each alternative.
    fn read(rule: &str) -> Vec<String> {
        let text = |one: Match| format!("{}{:?}", one.host.unwrap_or_default(), one.path.unwrap_or(PathRule::Rest));
        parse(rule).unwrap_or_else(|error| panic!("{rule}: {error}")).into_iter().map(text).collect()
    }

    #[test]
    fn expands_a_rule_into_alternatives() {
        assert_eq!(read("Host(`Shop.example`)"), ["shop.exampleRest"]);
        assert_eq!(read("Host(`a`) && PathPrefix(`/b`)"), ["aPrefix(\"/b\")"]);
        assert_eq!(read("(Host(`a`)||Host(\"b\")) && Path(`/`)"), ["aExact(\"/\")", "bExact(\"/\")"]);
        assert_eq!(read("Host(`*.`)"), ["Rest"], "its certificate is not for all hosts that have none");
        assert_eq!(read("Host(`a`, `b`)"), ["aRest", "bRest"]);
        assert_eq!(read("Host(`a`) || Host(`b`) && PathPrefix(`/c`)"), ["aRest", "bPrefix(\"/c\")"]);
        assert_eq!(read("HostRegexp(`^.+$`) && PathRegexp(`^/v[0-9]+`)"), ["Pattern(\"(?-i:/v[0-9]+)\")"]);
        assert!(read("Host(`a`) && Host(`b`)").is_empty(), "no request is for both");
        for (rule, wanted) in [
            ("HostRegexp(`^[a-z]+\\.b$`)", r".*(?:^[a-z]+\.b$).*"),
            ("HostRegexp(`{sub:[a-z]{2}}.{name}.b`)", r".*(?:^(?:[a-z]{2})\.(?:[^.]+)\.b$).*"),
        ] {
            let headers = parse(rule).unwrap().remove(0).conditions.headers;
            assert_eq!(headers, [(HOST.to_owned(), Value::Pattern(wanted.to_owned()))]);
        }
        let near = parse("ClientIP(`10.0.0.0/8`, `::1`)").unwrap().remove(0).conditions.from;
        assert_eq!(near, ["10.0.0.0/8", "::1/128"].map(|range| range.parse::<ipnet::IpNet>().unwrap()));
        let one = parse("Method(`get`) && Header(`X-A`, `1`) && QueryRegexp(`q`, `^a`)").unwrap().remove(0).conditions;
        assert_eq!((one.method.as_deref(), one.headers.len(), one.query.len()), (Some("GET"), 1, 1));
        assert_eq!(one.query[0].1, Value::Pattern(".*(?:^a).*".to_owned()));
    }

    #[test]
    fn extracts_hosts_from_any_rule() {
        let rule = "(Host(`A.`, `b`) || HostSNI(`c`)) && Method(`GET`) && PathRegexp(`(`) && Host(`*`)";
        assert_eq!(named_hosts(rule), ["a", "b", "c"]);
        assert!(named_hosts("PathPrefix(`/`) && !Host(`a`)").is_empty());
        assert_eq!(named_hosts("!(Host(`a`) || Path(`/`)) && Host(`b`)"), ["b"]);
        assert!(named_hosts("Host(`a`) && Host(b)").is_empty() && named_hosts("").is_empty());
    }

    #[test]
    fn rule_parsing_is_limited_by_namespace_budget() {
        let budgets = Budgets::default();
        let list = ["`a`"; 8].join(",");
        // Eight by eight alternatives, each with a long value.
        let rule = format!("Host({list}) && Method({list}) && Header(`b`, `{}`)", "c".repeat(32 << 10));
        let many = (0..1_000).take_while(|_| super::parse(&rule, budgets.for_namespace("greedy")).is_ok()).count();
        assert!((1..100).contains(&many), "{many}");
        assert!(super::parse("Host(`a`)", budgets.for_namespace("greedy")).unwrap_err().contains("greedy"));
        assert!(super::parse(&rule, budgets.for_namespace("other")).is_ok());
    }

    #[test]
    fn errors_name_the_unsupported_part() {
        let deep = "(".repeat(10_000);
        let long = vec!["Host(`a`)"; 65].join(" || ");
        let methods = format!("Method({})", vec!["`a`"; 64].join(","));
        let costly = [methods.as_str(); 9].join(" && ");
        let endless = "Host(`a`) && ".repeat(10_000);
        let negations = format!("!({methods} && Path(`/{}`))", "a".repeat(300));
        let dots = format!("Host(`{}`)", "a.".repeat(10_000));
        for (rule, wanted) in [
            ("", "\"(\" is missing"),
            ("Host(a)", "expected a string in backticks"),
            ("Host(`.`)", "host name is empty"),
            ("Host(`a`", "\")\" is missing"),
            ("Host(`a`) Path(`/`)", "unexpected"),
            ("!!!!!!!!!Host(`a`)", "nested too deeply"),
            (negations.as_str(), "negations are too large"),
            ("ClientIP(`home`)", "is not a valid IP address"),
            ("Magic(`a`)", "Magic"),
            ("PathPrefix(`api`)", "begin with /"),
            ("PathRegexp(`(`)", "not a valid regular expression"),
            ("HostRegexp(`{a:b`)", "is missing in"),
            (deep.as_str(), "parentheses"),
            (long.as_str(), "alternatives"),
            (costly.as_str(), "alternatives"),
            (endless.as_str(), "is longer than"),
            (dots.as_str(), "is too long"),
        ] {
            let error = parse(rule).unwrap_err();
            assert!(error.contains(wanted), "{}: {error}", start(rule));
        }
    }

    #[test]
    fn rule_is_catch_all_if_an_alternative_names_no_host() {
        for (rule, expected) in [
            ("PathPrefix(`/`)", true),
            ("HostSNI(`*`)", true),
            ("HostRegexp(`.+`)", true),
            ("Path(`/a`) || Host(`a`)", true),
            ("Method(`GET`) && (Host(`a`) || Path(`/b`))", true),
            ("Host(`a`) || Host(`b`) && Path(`/b`)", false),
            ("Host(`a`) && (Path(`/a`) || Path(`/b`))", false),
            ("(Path(`/a`)", false),
            ("!Host(`a`)", true),
            ("Host(`a`) && !Path(`/b`)", false),
        ] {
            assert_eq!(super::is_catch_all(rule), expected, "{rule}");
        }
    }

    #[test]
    fn negations_and_second_paths_become_exclusions() {
        let prefix = |path: &str| Exclusion { path: Some(PathRule::Prefix(path.to_owned())), ..Exclusion::default() };
        let unless = |rule: &str| parse(rule).unwrap().remove(0).unless;
        assert_eq!(unless("Host(`a`) && !(PathPrefix(`/b`) || PathPrefix(`/c`))"), [prefix("/b"), prefix("/c")]);
        let required = Exclusion { unless: vec![prefix("/b")], ..Exclusion::default() };
        assert_eq!(unless("PathRegexp(`x$`) && PathPrefix(`/b`)"), [required]);
        assert_eq!(unless("!Host(`A`)")[0].conditions.headers, [(HOST.to_owned(), Value::Exact("a".to_owned()))]);
    }
}
