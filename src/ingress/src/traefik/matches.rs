//! Traefik's rules, such as ``Host(`a`) && (Path(`/b`) || PathPrefix(`/c`))``, as alternatives of what a request must have. Pure.

use proxy::{CLIENT, Conditions, HOST, PathRule, Value, literal};

use crate::annotations::ranges;
use crate::budgets::Budget;
use crate::hosts;

/// Alternatives of one rule: each is a route of its own.
const MOST: usize = 64;
/// Of brackets within brackets.
const DEEPEST: usize = 8;
/// Bytes of a rule.
const LONGEST: usize = 64 << 10;
/// How often one alternative is joined with another: `&&` may do that for each byte of a rule, however few are left of them.
const MOST_JOINED: usize = 16 * MOST;

/// What a request must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Match {
    /// None: any.
    pub(crate) host: Option<String>,
    /// None: any.
    pub(crate) path: Option<PathRule>,
    /// Of these its method, headers and query.
    pub(crate) conditions: Conditions,
}

/// The alternatives of a rule; else what of it cannot be followed.
pub(crate) fn parse(rule: &str, budget: Budget<'_>) -> Result<Vec<Match>, String> {
    if rule.len() > LONGEST {
        return Err(format!("it is longer than {LONGEST} bytes"));
    }
    budget.left()?;
    let mut parser = Parser { reader: Reader { rest: rule.trim_start() }, joined: 0, budget };
    let alternatives = parser.any(0);
    // An alternative is written anew each time that it is joined.
    budget.spend(rule.len().saturating_mul(parser.joined + 1));
    let (alternatives, rest) = (alternatives?, parser.reader.rest);
    if rest.is_empty() { Ok(alternatives) } else { Err(format!("{:?} is not expected", start(rest))) }
}

/// The hosts that a rule names, whatever else it asks for: nothing is joined or compiled for it. One with `!` may name whom it is not for.
pub(super) fn named_hosts(rule: &str) -> Vec<String> {
    let (mut reader, mut hosts) = (Reader { rest: rule.trim_start() }, Vec::new());
    while !reader.rest.is_empty() && rule.len() <= LONGEST {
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

/// For messages.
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

    /// Its name and values.
    fn matcher(&mut self) -> Result<(&'a str, Vec<&'a str>), String> {
        let end = self.rest.find(|char: char| !char.is_ascii_alphanumeric()).unwrap_or(self.rest.len());
        let (name, rest) = self.rest.split_at(end);
        self.rest = rest.trim_start();
        self.expect("(")?;
        let mut values = vec![self.text()?];
        while self.eat(",") {
            values.push(self.text()?);
            if values.len() > MOST {
                return Err(format!("{name} has more than {MOST} values"));
            }
        }
        self.expect(")")?;
        Ok((name, values))
    }

    /// In backticks or quotes.
    fn text(&mut self) -> Result<&'a str, String> {
        let given = self.rest;
        let quote = ['`', '"', '\''].into_iter().find(|quote| given.starts_with(*quote));
        let found = quote.and_then(|quote| given[1..].split_once(quote));
        let (text, rest) = found.ok_or_else(|| format!("{:?} is no text in backticks", start(given)))?;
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
            if self.joined > MOST_JOINED {
                return Err("it joins too many alternatives by &&".to_owned());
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
            return Err("\"!\" is not known to rk".to_owned());
        }
        if self.reader.eat("(") {
            if depth == DEEPEST {
                return Err("there are too many brackets within brackets".to_owned());
            }
            let alternatives = self.any(depth + 1)?;
            self.reader.expect(")")?;
            return Ok(alternatives);
        }
        let (name, values) = self.reader.matcher()?;
        let found = meaning(name, &values, self.budget)?;
        bounded(&found)?;
        Ok(found)
    }
}

fn bounded(alternatives: &[Match]) -> Result<(), String> {
    if alternatives.len() <= MOST { Ok(()) } else { Err(format!("it has more than {MOST} alternatives")) }
}

/// What fits both; nothing where no request can.
fn joined(one: &Match, other: &Match) -> Result<Option<Match>, String> {
    let host = match (&one.host, &other.host) {
        (Some(one), Some(other)) if one != other => return Ok(None),
        (one, other) => one.clone().or_else(|| other.clone()),
    };
    let path = match (&one.path, &other.path) {
        (Some(one), Some(other)) if one != other => {
            return Err("of a request's paths one alone can be named".to_owned());
        }
        (one, other) => one.clone().or_else(|| other.clone()),
    };
    let (known, more) = (&one.conditions, &other.conditions);
    if known.method.is_some() && more.method.is_some() && known.method != more.method {
        return Ok(None);
    }
    if !known.from.is_empty() && !more.from.is_empty() {
        return Err("of clients' addresses one list alone can be named".to_owned());
    }
    let (mut conditions, more) = (known.clone(), more.clone());
    conditions.from.extend(more.from);
    conditions.method = conditions.method.or(more.method);
    conditions.headers.extend(more.headers);
    conditions.query.extend(more.query);
    if conditions.headers.len() + conditions.query.len() > MOST {
        return Err(format!("it has more than {MOST} conditions"));
    }
    Ok(Some(Match { host, path, conditions }))
}

/// Earlier versions of Traefik take several values for one of them, and have some other names.
fn meaning(name: &str, values: &[&str], budget: Budget<'_>) -> Result<Vec<Match>, String> {
    let each = |make: &dyn Fn(&str) -> Result<Match, String>| values.iter().map(|value| make(value)).collect();
    let pair = || match values {
        [key, value] => Ok(((*key).to_owned(), *value)),
        [both] => {
            let (key, value) = both.split_once('=').unwrap_or((*both, ""));
            Ok((key.to_owned(), value))
        }
        _ => Err(format!("{name} takes a name and a value")),
    };
    let of = |conditions| Ok(vec![Match { conditions, ..Match::default() }]);
    match name {
        "Host" => each(&|text| Ok(Match { host: host(text)?, ..Match::default() })),
        "HostRegexp" if values.iter().all(|host| matches!(*host, ".+" | ".*" | "^.+$" | "^.*$")) => {
            Ok(vec![Match::default()])
        }
        "HostRegexp" => each(&|host| {
            let headers = vec![(HOST.to_owned(), anywhere(&of_hosts(host)?, budget)?)];
            Ok(Match { conditions: Conditions { headers, ..Conditions::default() }, ..Match::default() })
        }),
        "Path" => each(&|path| of_path(PathRule::Exact(absolute(path)?))),
        "PathPrefix" => each(&|path| of_path(PathRule::Prefix(absolute(path)?))),
        "PathRegexp" => each(&|path| {
            let pattern = path.strip_prefix('^').map_or_else(|| format!(".*(?:{path})"), str::to_owned);
            of_path(PathRule::Pattern(checked(format!("(?-i:{pattern})"), budget)?))
        }),
        "Method" => each(&|method| {
            let conditions = Conditions { method: Some(method.to_ascii_uppercase()), ..Conditions::default() };
            Ok(Match { conditions, ..Match::default() })
        }),
        "ClientIP" => {
            let from = ranges(&values.join(",")).ok_or_else(|| format!("{:?} is no address", start(values[0])))?;
            let headers = vec![(CLIENT.to_owned(), Value::Exact(String::new()))];
            of(Conditions { from, headers, ..Conditions::default() })
        }
        "Header" | "Headers" => {
            let (key, value) = pair()?;
            of(Conditions { headers: vec![(key, Value::Exact(value.to_owned()))], ..Conditions::default() })
        }
        "HeaderRegexp" | "HeadersRegexp" => {
            let (key, value) = pair()?;
            of(Conditions { headers: vec![(key, anywhere(value, budget)?)], ..Conditions::default() })
        }
        "Query" => {
            let (key, value) = pair()?;
            of(Conditions { query: vec![(key, Value::Exact(value.to_owned()))], ..Conditions::default() })
        }
        "QueryRegexp" => {
            let (key, value) = pair()?;
            of(Conditions { query: vec![(key, anywhere(value, budget)?)], ..Conditions::default() })
        }
        _ => Err(format!("{name}({}) is not known to rk", start(&values.join(", ")))),
    }
}

/// None: any.
fn host(text: &str) -> Result<Option<String>, String> {
    let host = text.trim_end_matches('.').to_ascii_lowercase();
    match host.len() {
        0 => Err("a host has no name".to_owned()),
        length if length > hosts::LONGEST => Err(format!("{:?} is too long for a host", start(&host))),
        _ => Ok(Some(host).filter(|host| host != "*")),
    }
}

/// An expression for hosts. Earlier versions have a text with some in it, as `{name:[a-z]+}.example.com`; `{name}` stands for a label.
fn of_hosts(text: &str) -> Result<String, String> {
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

fn of_path(path: PathRule) -> Result<Match, String> {
    Ok(Match { path: Some(path), ..Match::default() })
}

fn absolute(path: &str) -> Result<String, String> {
    if path.starts_with('/') { Ok(path.to_owned()) } else { Err(format!("the path {path:?} does not begin with /")) }
}

fn checked(pattern: String, budget: Budget<'_>) -> Result<String, String> {
    budget.check(&pattern).map(|()| pattern)
}

/// Traefik's expressions may begin and end within a value.
fn anywhere(pattern: &str, budget: Budget<'_>) -> Result<Value, String> {
    checked(format!(".*(?:{pattern}).*"), budget).map(Value::Pattern)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budgets::Budgets;

    fn parse(rule: &str) -> Result<Vec<Match>, String> {
        super::parse(rule, Budgets::default().of("shop"))
    }

    /// Host and path of each alternative.
    fn read(rule: &str) -> Vec<String> {
        let text = |one: Match| format!("{}{:?}", one.host.unwrap_or_default(), one.path.unwrap_or(PathRule::Rest));
        parse(rule).unwrap_or_else(|error| panic!("{rule}: {error}")).into_iter().map(text).collect()
    }

    #[test]
    fn a_rule_becomes_its_alternatives() {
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
    fn a_rule_names_hosts_whatever_it_asks_for() {
        let rule = "(Host(`A.`, `b`) || HostSNI(`c`)) && Method(`GET`) && PathRegexp(`(`) && Host(`*`)";
        assert_eq!(named_hosts(rule), ["a", "b", "c"]);
        assert!(named_hosts("PathPrefix(`/`) && !Host(`a`)").is_empty());
        assert!(named_hosts("Host(`a`) && Host(b)").is_empty() && named_hosts("").is_empty());
    }

    #[test]
    fn a_namespace_gets_no_more_rules_read_than_its_share() {
        let budgets = Budgets::default();
        let list = ["`a`"; 8].join(",");
        // Eight by eight alternatives, each with a long value.
        let rule = format!("Host({list}) && Method({list}) && Header(`b`, `{}`)", "c".repeat(32 << 10));
        let many = (0..1_000).take_while(|_| super::parse(&rule, budgets.of("greedy")).is_ok()).count();
        assert!((1..100).contains(&many), "{many}");
        assert!(super::parse("Host(`a`)", budgets.of("greedy")).unwrap_err().contains("greedy"));
        assert!(super::parse(&rule, budgets.of("other")).is_ok());
    }

    #[test]
    fn what_cannot_be_followed_is_named() {
        let deep = "(".repeat(10_000);
        let long = vec!["Host(`a`)"; 65].join(" || ");
        let methods = format!("Method({})", vec!["`a`"; 64].join(","));
        let costly = [methods.as_str(); 9].join(" && ");
        let endless = "Host(`a`) && ".repeat(10_000);
        let dots = format!("Host(`{}`)", "a.".repeat(10_000));
        for (rule, wanted) in [
            ("", "\"(\" is missing"),
            ("Host(a)", "no text in backticks"),
            ("Host(`.`)", "has no name"),
            ("Host(`a`", "\")\" is missing"),
            ("Host(`a`) Path(`/`)", "is not expected"),
            ("!Host(`a`)", "\"!\" is not known"),
            ("ClientIP(`home`)", "is no address"),
            ("ClientIP(`::1`) && ClientIP(`::2`)", "one list alone"),
            ("Magic(`a`)", "Magic"),
            ("PathPrefix(`api`)", "begin with /"),
            ("PathRegexp(`(`)", "no regular expression"),
            ("HostRegexp(`{a:b`)", "is missing in"),
            (deep.as_str(), "brackets"),
            (long.as_str(), "alternatives"),
            (costly.as_str(), "alternatives"),
            (endless.as_str(), "is longer than"),
            (dots.as_str(), "too long for a host"),
        ] {
            let error = parse(rule).unwrap_err();
            assert!(error.contains(wanted), "{}: {error}", start(rule));
        }
    }
}
