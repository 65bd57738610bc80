//! What the ConfigMap `coredns-custom` says, in which users of k3s configure CoreDNS: as much of it as rk has. Pure.
//!
//! Keys that end in `.override` have lines for all names, those in `.server` blocks for zones of their own. What is unknown is told and
//! left out: whatever somebody writes there, names of the cluster go on being resolved.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use net::dns::{Block, Common, Custom, Forward, Refusal, Rewrite, Zone, is_within};

use super::corefile::{Line, parse};
use super::zone::forward;

/// Where CoreDNS sees the keys of the ConfigMap as files.
const FOLDER: &str = "/etc/coredns/custom/";
const PORT: u16 = 53;
/// What rk does anyway, or has no use for.
const BUILT_IN: [&str; 13] = [
    "bufsize",
    "cache",
    "debug",
    "errors",
    "health",
    "kubernetes",
    "loadbalance",
    "loop",
    "minimal",
    "nsid",
    "prometheus",
    "ready",
    "reload",
];
/// Told of; the others come when these are mended.
const MOST_PROBLEMS: usize = 20;

/// An address that a name was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) ip: IpAddr,
    /// The address leads back to the name.
    pub(super) reverse: bool,
}

impl Host {
    pub(super) fn add_to(&self, zone: &mut Zone) {
        zone.add(&self.name, forward(self.ip));
        if self.reverse {
            zone.add_reverse(self.ip, &self.name);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Wishes {
    pub(super) custom: Custom,
    pub(super) hosts: Vec<Host>,
    /// What is left out, and why.
    pub(super) problems: Vec<String>,
}

/// `own` are addresses that lead back to the cluster's DNS.
pub(super) fn read(data: &BTreeMap<String, String>, own: &[IpAddr]) -> Wishes {
    let mut reader = Reader { data, own, key: "", wishes: Wishes::default() };
    let mut main = Block { zones: vec![String::new()], ..Block::default() };
    for (key, text) in data {
        reader.key = key;
        let is_server = key.ends_with(".server");
        if !is_server && !key.ends_with(".override") {
            continue;
        }
        match parse(text) {
            Ok(lines) if is_server => lines.iter().for_each(|line| reader.server(line)),
            Ok(lines) => lines.iter().for_each(|line| reader.line(&mut main, line)),
            Err(error) => reader.complain(&error),
        }
    }
    // All other names need an answer.
    main.closed = false;
    reader.wishes.custom.blocks.insert(0, main);
    reader.wishes
}

struct Reader<'a> {
    data: &'a BTreeMap<String, String>,
    own: &'a [IpAddr],
    /// That is being read.
    key: &'a str,
    wishes: Wishes,
}

/// As [`net::dns`] has it.
fn zone(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// `.:53`, `dns://example.org` and the like; `None`: rk does not serve that.
fn served_zone(key: &str) -> Option<String> {
    let key = key.trim_end_matches(',');
    let key = key.strip_prefix("dns://").unwrap_or(key);
    let (name, port) = key.split_once(':').unwrap_or((key, "53"));
    (port == "53" && !name.contains(['/', '(', '{'])).then(|| zone(name))
}

impl Reader<'_> {
    fn complain(&mut self, problem: &str) {
        if self.wishes.problems.len() < MOST_PROBLEMS {
            self.wishes.problems.push(format!("{}: {problem}", self.key));
        }
    }

    /// A block for zones.
    fn server(&mut self, line: &Line) {
        let zones: Option<Vec<String>> = line.words.iter().map(|key| served_zone(key)).collect();
        let Some(zones) = zones else {
            return self.complain(&format!("{} is not served: names are, at port 53", line.words.join(" ")));
        };
        let mut block = Block { zones, ..Block::default() };
        for line in &line.block {
            self.line(&mut block, line);
        }
        block.closed &= !block.zones.iter().any(String::is_empty);
        self.wishes.custom.blocks.push(block);
    }

    fn line(&mut self, block: &mut Block, line: &Line) {
        let outcome = match line.name() {
            "hosts" => self.hosts(block, line),
            "forward" => self.forward(line).map(|forward| block.forwards.extend(forward)),
            "rewrite" => rewrite(line).map(|rewrite| block.rewrites.push(rewrite)),
            "template" => refusal(line).map(|refusal| block.refusals.push(refusal)),
            name if BUILT_IN.contains(&name) => Ok(()),
            name => Err(format!("{name} means nothing to rk and is left out")),
        };
        if let Err(problem) = outcome {
            self.complain(&problem);
        }
    }

    fn hosts(&mut self, block: &mut Block, line: &Line) -> Result<(), String> {
        let of = |name: &str| line.block.iter().any(|line| line.name() == name);
        let reverse = block.zones.iter().any(String::is_empty) && !of("no_reverse");
        block.closed |= !of("fallthrough") && line.rest().len() < 2;
        let (data, path) = (self.data, line.rest().first());
        let lines = match path.map(|path| path.strip_prefix(FOLDER).and_then(|key| data.get(key))) {
            Some(Some(text)) => parse(text)?,
            Some(None) => {
                self.complain(&format!("hosts: of files only those below {FOLDER} are read"));
                Vec::new()
            }
            None => Vec::new(),
        };
        for line in lines.iter().chain(&line.block) {
            if ["fallthrough", "no_reverse", "reload", "ttl"].contains(&line.name()) {
                continue;
            }
            let Ok(ip) = line.name().parse::<IpAddr>() else {
                self.complain(&format!("hosts: {:?} is no address", line.name()));
                continue;
            };
            let names = line.rest().iter().map(|name| zone(name));
            let own = names.filter(|name| !name.is_empty() && block.zones.iter().any(|zone| is_within(name, zone)));
            self.wishes.hosts.extend(own.map(|name| Host { name, ip, reverse }));
        }
        Ok(())
    }

    /// `None`, and a word for the owner, where no server is left.
    fn forward(&mut self, line: &Line) -> Result<Option<Forward>, String> {
        let [from, to @ ..] = line.rest() else { return Err("forward takes a name and addresses".to_owned()) };
        let mut servers: Vec<SocketAddr> = Vec::new();
        // The host's own servers.
        let are_own = to.iter().any(|to| to.starts_with('/'));
        for to in to.iter().filter(|_| !are_own) {
            match address(to) {
                Some(address) if self.own.contains(&address.ip()) => {
                    self.complain(&format!("forward: {to} leads back here"));
                }
                Some(address) => servers.push(address),
                None => self.complain(&format!("forward: {to} is no address of a server for plain DNS")),
            }
        }
        let except = line.block.iter().filter(|line| line.name() == "except").flat_map(Line::rest);
        let except = except.map(|name| zone(name)).collect();
        let forward = Forward { zone: zone(from), except, servers: servers.into() };
        Ok((are_own || !forward.servers.is_empty()).then_some(forward))
    }
}

fn address(text: &str) -> Option<SocketAddr> {
    let text = text.strip_prefix("dns://").unwrap_or(text);
    let ip = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    text.parse().ok().or_else(|| Some(SocketAddr::new(ip.ok()?, PORT)))
}

fn rewrite(line: &Line) -> Result<Rewrite, String> {
    let (mode, rest) = match line.rest() {
        [mode, rest @ ..] if ["continue", "stop"].contains(&mode.as_str()) => (mode.as_str(), rest),
        rest => ("stop", rest),
    };
    // It may stand in a block, before what it says of answers, which rk sees to by itself.
    let rest =
        if rest.is_empty() { line.block.first().map(|line| line.words.as_slice()).unwrap_or_default() } else { rest };
    let words: Vec<&str> = rest.iter().map(String::as_str).collect();
    let (kind, from, to) = match words.as_slice() {
        ["name", from, to] => ("exact", from, to),
        ["name", kind, from, to] | ["name", kind, from, to, "answer", ..] => (*kind, from, to),
        _ => return Err(format!("rewrite {}: only names are rewritten", words.join(" "))),
    };
    Rewrite::new(kind, from, to, mode == "continue").map_err(|error| format!("rewrite: {error}"))
}

fn refusal(line: &Line) -> Result<Refusal, String> {
    let [_, kind, zones @ ..] = line.rest() else { return Err("template takes a class and a type".to_owned()) };
    let all = |name: &'static str| line.block.iter().filter(move |line| line.name() == name).flat_map(Line::rest);
    let records: Option<Vec<Common>> = all("answer").map(|text| common(text)).collect();
    let records = records.filter(|_| all("additional").next().is_none());
    let records = records.ok_or("template: of answers only `{{ .Name }} 60 IN A` and the like are followed")?;
    let code = all("rcode").next().map_or("NOERROR", String::as_str);
    let patterns: Vec<&str> = all("match").map(String::as_str).collect();
    let zones = zones.iter().map(|name| zone(name)).collect();
    let refusal = Refusal::new(kind, code, zones, &patterns).map_err(|error| format!("template: {error}"))?;
    Ok(refusal.with(records))
}

/// The record of a template that is the same for each name.
fn common(text: &str) -> Option<Common> {
    let (name, record) = text.trim_start().strip_prefix("{{")?.split_once("}}")?;
    let is_own = name.trim_matches('-').trim() == ".Name" && !record.contains("{{");
    is_own.then(|| Common::parse(record)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wishes(files: &[(&str, &str)]) -> Wishes {
        let data = files.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
        read(&data, &[[10, 43, 0, 10].into()])
    }

    fn servers(block: &Block) -> Vec<String> {
        block.forwards.iter().flat_map(|forward| forward.servers.iter()).map(ToString::to_string).collect()
    }

    #[test]
    fn zones_have_their_own_servers_and_names() {
        let found = wishes(&[
            (
                "corp.server",
                "corp.example:53 b.example {\n errors\n hosts {\n  10.1.1.1 nas.corp.example other.example\n }\n forward . 10.0.0.53 [fd00::1]:5353 {\n  except x\n }\n}",
            ),
            ("dot.server", "tls://a {\n}"),
            ("main.override", "forward . /etc/resolv.conf\nhosts /etc/coredns/custom/lan {\n fallthrough\n}\n"),
            ("lan", "# mine\n10.2.2.2 printer Printer.lan\n"),
        ]);
        let [main, corp] = found.custom.blocks.as_slice() else { panic!("{found:?}") };
        assert_eq!(corp.zones, ["corp.example", "b.example"]);
        assert_eq!(servers(corp), ["10.0.0.53:53", "[fd00::1]:5353"]);
        assert!(corp.closed && !main.closed && main.forwards.len() == 1);
        let hosts: Vec<_> = found.hosts.iter().map(|host| (host.name.as_str(), host.reverse)).collect();
        assert_eq!(hosts, [("nas.corp.example", false), ("printer", true), ("printer.lan", true)]);
        assert_eq!(found.problems.len(), 1, "{found:?}");
    }

    #[test]
    fn templates_give_all_names_of_a_domain_one_address() {
        let file = |answer: &str| format!("template IN A lab.example {{\n answer \"{answer}\"\n}}\n");
        for good in ["{{ .Name }} 60 IN A 192.168.1.10", "{{.Name}} IN CNAME web.default.svc.cluster.local."] {
            let found = wishes(&[("a.override", &file(good))]);
            assert_eq!((found.custom.blocks[0].refusals.len(), found.problems.len()), (1, 0), "{found:?}");
        }
        for other in ["x.example 60 IN A 192.168.1.10", "{{ .Name }} CNAME {{ .Zone }}", "{{ .Zone }} A 192.168.1.10"] {
            let found = wishes(&[("a.override", &file(other))]);
            assert_eq!((found.custom.blocks[0].refusals.len(), found.problems.len()), (0, 1), "{found:?}");
        }
    }

    #[test]
    fn what_is_unknown_is_named_and_left_out() {
        let found = wishes(&[
            (
                "a.override",
                "log\nrewrite name a.example b.example\nrewrite type ANY HINFO\nrewrite stop {\n name regex (.*)\\.c {1}.d\n answer name x y\n}\n",
            ),
            (
                "b.override",
                "template IN AAAA {\n rcode NOERROR\n}\ntemplate IN A x {\n answer \"x\"\n}\nforward . 10.43.0.10 tls://9.9.9.9\n",
            ),
            ("c.override", "hosts {\n"),
            ("d.override", "hosts {\n ten x\n}\n"),
        ]);
        let main = &found.custom.blocks[0];
        assert_eq!((main.rewrites.len(), main.refusals.len(), main.forwards.len(), main.closed), (2, 1, 0, false));
        let wanted = [
            "a.override: log",
            "a.override: rewrite type",
            "b.override: template",
            "back here",
            "tls://",
            "not closed",
            "\"ten\"",
        ];
        assert_eq!(found.problems.len(), wanted.len(), "{found:?}");
        for (problem, wanted) in found.problems.iter().zip(wanted) {
            assert!(problem.contains(wanted), "{wanted} in {problem}");
        }
    }
}
