//! Parses Traefik rules, such as ``Host(`a`) && (Path(`/b`) || PathPrefix(`/c`))``, into a list of alternative request
//! matches.

use proxy::{CLIENT, Conditions, HOST, PathRule, Value, literal};

use crate::annotations::ranges;
use crate::hosts;
use crate::namespace_budgets::Budget;

/// The limit on a rule's alternatives, because each becomes a route.
const MAX_ALTERNATIVES: usize = 64;
/// The limit on nested parentheses.
const MAX_DEPTH: usize = 8;
const MAX_RULE_BYTES: usize = 64 << 10;
/// The limit on combining alternatives. `&&` can combine them many times, even if few remain.
const MAX_JOINS: usize = 16 * MAX_ALTERNATIVES;

/// The conditions that a request must meet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Match {
    /// `None` matches any host.
    pub(crate) host: Option<String>,
    /// `None` matches any path.
    pub(crate) path: Option<PathRule>,
    /// The method, header and query conditions.
    pub(crate) conditions: Conditions,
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

/// The hosts that a rule names, without combining or compiling anything. A rule with `!` may name hosts that it
/// excludes.
pub(super) fn named_hosts(rule: &str) -> Vec<String> {
    let (mut reader, mut hosts) = (Reader { rest: rule.trim_start() }, Vec::new());
    while !reader.rest.is_empty() && rule.len() <= MAX_RULE_BYTES {
        if ["(", ")", "&&", "||"].iter().any(|token| reader.eat(token)) {
            continue;
        }
        match reader.matcher() {
            Ok(("Host" | "HostSNI", values)) => {
                hosts.extend(values.into_iter().filter_map(|value| host(value).ok().flatten()));
            }
            Ok(_) => {}
            Err(_) => return Vec::new(),
        }
    }
    hosts
}

/// Whether an alternative of the rule names no host. Like [`named_hosts`], it combines and compiles nothing.
pub(super) fn is_catch_all(rule: &str) -> bool {
    rule.len() <= MAX_RULE_BYTES && read_catch_all(&mut Reader { rest: rule.trim_start() }, 0) == Some(true)
}

/// Reads alternatives up to the closing parenthesis or the end. Returns `None` if the rule is invalid.
fn read_catch_all(reader: &mut Reader<'_>, depth: usize) -> Option<bool> {
    let (mut earlier, mut current) = (false, true);
    loop {
        if depth < MAX_DEPTH && reader.eat("(") {
            current &= read_catch_all(reader, depth + 1)?;
            reader.expect(")").ok()?;
        } else {
            let (name, values) = reader.matcher().ok()?;
            current &= !matches!(name, "Host" | "HostSNI") || values.into_iter().any(|value| host(value) == Ok(None));
        }
        if reader.eat("||") {
            (earlier, current) = (earlier || current, true);
        } else if !reader.eat("&&") {
            return Some(earlier || current);
        }
    }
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
                both.extend(joined(one, other)?);
                bounded(&both)?;
            }
            alternatives = both;
        }
        Ok(alternatives)
    }

    fn one(&mut self, depth: usize) -> Result<Vec<Match>, String> {
        if self.reader.eat("!") {
            return Err("the \"!\" operator is not supported".to_owned());
        }
        if self.reader.eat("(") {
            if depth == MAX_DEPTH {
                return Err("parentheses are nested too deeply".to_owned());
            }
            let alternatives = self.any(depth + 1)?;
            self.reader.expect(")")?;
            return Ok(alternatives);
        }
        let (name, values) = self.reader.matcher()?;
        let found = translate_matcher(name, &values, self.budget)?;
        bounded(&found)?;
        Ok(found)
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
    let path = match (&one.path, &other.path) {
        (Some(one), Some(other)) if one != other => {
            return Err("different path matchers cannot be combined with &&".to_owned());
        }
        (one, other) => one.clone().or_else(|| other.clone()),
    };
    let (known, more) = (&one.conditions, &other.conditions);
    if known.method.is_some() && more.method.is_some() && known.method != more.method {
        return Ok(None);
    }
    if !known.from.is_empty() && !more.from.is_empty() {
        return Err("several ClientIP matchers cannot be combined with &&".to_owned());
    }
    let (mut conditions, more) = (known.clone(), more.clone());
    conditions.from.extend(more.from);
    conditions.method = conditions.method.or(more.method);
    conditions.headers.extend(more.headers);
    conditions.query.extend(more.query);
    if conditions.headers.len() + conditions.query.len() > MAX_ALTERNATIVES {
        return Err(format!("the rule has more than {MAX_ALTERNATIVES} conditions"));
    }
    Ok(Some(Match { host, path, conditions }))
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
        "Path" => each(&|path| path_match(PathRule::Exact(absolute(path)?))),
        "PathPrefix" => each(&|path| path_match(PathRule::Prefix(absolute(path)?))),
        "PathRegexp" => each(&|path| {
            let pattern = path.strip_prefix('^').map_or_else(|| format!(".*(?:{path})"), str::to_owned);
            path_match(PathRule::Pattern(checked(format!("(?-i:{pattern})"), budget)?))
        }),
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

fn path_match(path: PathRule) -> Result<Match, String> {
    Ok(Match { path: Some(path), ..Match::default() })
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
        let dots = format!("Host(`{}`)", "a.".repeat(10_000));
        for (rule, wanted) in [
            ("", "\"(\" is missing"),
            ("Host(a)", "expected a string in backticks"),
            ("Host(`.`)", "host name is empty"),
            ("Host(`a`", "\")\" is missing"),
            ("Host(`a`) Path(`/`)", "unexpected"),
            ("!Host(`a`)", "\"!\" operator is not supported"),
            ("ClientIP(`home`)", "is not a valid IP address"),
            ("ClientIP(`::1`) && ClientIP(`::2`)", "several ClientIP matchers"),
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
        ] {
            assert_eq!(super::is_catch_all(rule), expected, "{rule}");
        }
    }
}
