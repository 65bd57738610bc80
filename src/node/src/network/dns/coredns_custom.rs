//! Parses the supported subset of the `coredns-custom` ConfigMap, with which k3s users configure CoreDNS. Pure.
//!
//! Keys that end in `.override` hold directives for all names, and keys that end in `.server` hold server blocks for
//! their own zones. Unknown directives are reported and ignored, so cluster names keep resolving whatever the ConfigMap
//! contains.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use net::dns::{Block, Custom, FixedRecord, FixedResponse, Forward, Rewrite, Zone, is_within};

use super::corefile::{Directive, parse};
use super::zone::address_record;

/// The directory in which CoreDNS sees the ConfigMap's keys as files.
const MOUNT_PATH: &str = "/etc/coredns/custom/";
const PORT: u16 = 53;
/// Plugins whose behaviour is built in or not needed.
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
/// The maximum number of problems reported. The rest appear once these are fixed.
const MAX_PROBLEMS: usize = 20;

/// A host name and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostRecord {
    pub(super) name: String,
    pub(super) ip: IpAddr,
    /// Whether to add a PTR record.
    pub(super) reverse: bool,
}

impl HostRecord {
    pub(super) fn add_to(&self, zone: &mut Zone) {
        zone.add(&self.name, address_record(self.ip));
        if self.reverse {
            zone.add_reverse(self.ip, &self.name);
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct CustomDnsConfig {
    pub(super) custom: Custom,
    pub(super) hosts: Vec<HostRecord>,
    /// The ignored entries, with reasons.
    pub(super) problems: Vec<String>,
}

/// `own` are the addresses of the cluster DNS itself.
pub(super) fn read(data: &BTreeMap<String, String>, own: &[IpAddr]) -> CustomDnsConfig {
    let mut reader = ConfigParser { data, own, key: "", config: CustomDnsConfig::default() };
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
            Err(error) => reader.report_problem(&error),
        }
    }
    // The default zone must always fall through.
    main.closed = false;
    reader.config.custom.blocks.insert(0, main);
    reader.config
}

struct ConfigParser<'a> {
    data: &'a BTreeMap<String, String>,
    own: &'a [IpAddr],
    /// The key being parsed.
    key: &'a str,
    config: CustomDnsConfig,
}

/// Normalizes a zone name as [`net::dns`] expects it.
fn zone(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Parses a server block key such as `.:53` or `dns://example.org`. `None` if rk cannot serve it.
fn served_zone(key: &str) -> Option<String> {
    let key = key.trim_end_matches(',');
    let key = key.strip_prefix("dns://").unwrap_or(key);
    let (name, port) = key.split_once(':').unwrap_or((key, "53"));
    (port == "53" && !name.contains(['/', '(', '{'])).then(|| zone(name))
}

impl ConfigParser<'_> {
    fn report_problem(&mut self, problem: &str) {
        if self.config.problems.len() < MAX_PROBLEMS {
            self.config.problems.push(format!("{}: {problem}", self.key));
        }
    }

    /// Parses a server block.
    fn server(&mut self, line: &Directive) {
        let zones: Option<Vec<String>> = line.words.iter().map(|key| served_zone(key)).collect();
        let Some(zones) = zones else {
            return self.report_problem(&format!(
                "server block {} is ignored: only plain DNS zones on port 53 are supported",
                line.words.join(" ")
            ));
        };
        let mut block = Block { zones, ..Block::default() };
        for line in &line.block {
            self.line(&mut block, line);
        }
        block.closed &= !block.zones.iter().any(String::is_empty);
        self.config.custom.blocks.push(block);
    }

    fn line(&mut self, block: &mut Block, line: &Directive) {
        let outcome = match line.name() {
            "hosts" => self.hosts(block, line),
            "forward" => self.forward(line).map(|forward| block.forwards.extend(forward)),
            "rewrite" => rewrite(line).map(|rewrite| block.rewrites.push(rewrite)),
            "template" => parse_template(line).map(|refusal| block.refusals.push(refusal)),
            name if BUILT_IN.contains(&name) => Ok(()),
            name => Err(format!("{name} is not a supported plugin and is ignored")),
        };
        if let Err(problem) = outcome {
            self.report_problem(&problem);
        }
    }

    fn hosts(&mut self, block: &mut Block, line: &Directive) -> Result<(), String> {
        let of = |name: &str| line.block.iter().any(|line| line.name() == name);
        let reverse = block.zones.iter().any(String::is_empty) && !of("no_reverse");
        block.closed |= !of("fallthrough") && line.args().len() < 2;
        let (data, path) = (self.data, line.args().first());
        let lines = match path.map(|path| path.strip_prefix(MOUNT_PATH).and_then(|key| data.get(key))) {
            Some(Some(text)) => parse(text)?,
            Some(None) => {
                self.report_problem(&format!("hosts: only files in {MOUNT_PATH} are supported"));
                Vec::new()
            }
            None => Vec::new(),
        };
        for line in lines.iter().chain(&line.block) {
            if ["fallthrough", "no_reverse", "reload", "ttl"].contains(&line.name()) {
                continue;
            }
            let Ok(ip) = line.name().parse::<IpAddr>() else {
                self.report_problem(&format!("hosts: {:?} is not an IP address", line.name()));
                continue;
            };
            let names = line.args().iter().map(|name| zone(name));
            let own = names.filter(|name| !name.is_empty() && block.zones.iter().any(|zone| is_within(name, zone)));
            self.config.hosts.extend(own.map(|name| HostRecord { name, ip, reverse }));
        }
        Ok(())
    }

    /// Returns `None` and reports a problem if no usable upstream server remains.
    fn forward(&mut self, line: &Directive) -> Result<Option<Forward>, String> {
        let [from, to @ ..] = line.args() else {
            return Err("forward requires a zone and upstream addresses".to_owned());
        };
        let mut servers: Vec<SocketAddr> = Vec::new();
        // A file path stands for the host's resolvers.
        let are_own = to.iter().any(|to| to.starts_with('/'));
        for to in to.iter().filter(|_| !are_own) {
            match address(to) {
                Some(address) if self.own.contains(&address.ip()) => {
                    self.report_problem(&format!("forward: {to} is the cluster DNS itself and would cause a loop"));
                }
                Some(address) => servers.push(address),
                None => self.report_problem(&format!("forward: {to} is not the address of a plain DNS server")),
            }
        }
        let except = line.block.iter().filter(|line| line.name() == "except").flat_map(Directive::args);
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

fn rewrite(line: &Directive) -> Result<Rewrite, String> {
    let (mode, rest) = match line.args() {
        [mode, rest @ ..] if ["continue", "stop"].contains(&mode.as_str()) => (mode.as_str(), rest),
        rest => ("stop", rest),
    };
    // The rule may be the first line of a block. The `answer` lines after it are not needed, because rk rewrites
    // responses automatically.
    let rest =
        if rest.is_empty() { line.block.first().map(|line| line.words.as_slice()).unwrap_or_default() } else { rest };
    let words: Vec<&str> = rest.iter().map(String::as_str).collect();
    let (kind, from, to) = match words.as_slice() {
        ["name", from, to] => ("exact", from, to),
        ["name", kind, from, to] | ["name", kind, from, to, "answer", ..] => (*kind, from, to),
        _ => return Err(format!("rewrite {}: only name rewrites are supported", words.join(" "))),
    };
    Rewrite::new(kind, from, to, mode == "continue").map_err(|error| format!("rewrite: {error}"))
}

fn parse_template(line: &Directive) -> Result<FixedResponse, String> {
    let [_, kind, zones @ ..] = line.args() else { return Err("template requires a class and a type".to_owned()) };
    let all = |name: &'static str| line.block.iter().filter(move |line| line.name() == name).flat_map(Directive::args);
    let records: Option<Vec<FixedRecord>> = all("answer").map(|text| constant_record(text)).collect();
    let records = records.filter(|_| all("additional").next().is_none());
    let records = records.ok_or("template: only answers of the form `{{ .Name }} 60 IN A ADDRESS` are supported")?;
    let code = all("rcode").next().map_or("NOERROR", String::as_str);
    let patterns: Vec<&str> = all("match").map(String::as_str).collect();
    let zones = zones.iter().map(|name| zone(name)).collect();
    let refusal = FixedResponse::new(kind, code, zones, &patterns).map_err(|error| format!("template: {error}"))?;
    Ok(refusal.with(records))
}

/// Parses a template answer whose record is the same for every name.
fn constant_record(text: &str) -> Option<FixedRecord> {
    let (name, record) = text.trim_start().strip_prefix("{{")?.split_once("}}")?;
    let is_own = name.trim_matches('-').trim() == ".Name" && !record.contains("{{");
    is_own.then(|| FixedRecord::parse(record)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_files(files: &[(&str, &str)]) -> CustomDnsConfig {
        let data = files.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
        read(&data, &[[10, 43, 0, 10].into()])
    }

    fn servers(block: &Block) -> Vec<String> {
        block.forwards.iter().flat_map(|forward| forward.servers.iter()).map(ToString::to_string).collect()
    }

    #[test]
    fn server_blocks_have_their_own_upstreams_and_hosts() {
        let found = parse_files(&[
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
    fn template_resolves_all_names_of_a_domain_to_one_address() {
        let file = |answer: &str| format!("template IN A lab.example {{\n answer \"{answer}\"\n}}\n");
        for good in ["{{ .Name }} 60 IN A 192.168.1.10", "{{.Name}} IN CNAME web.default.svc.cluster.local."] {
            let found = parse_files(&[("a.override", &file(good))]);
            assert_eq!((found.custom.blocks[0].refusals.len(), found.problems.len()), (1, 0), "{found:?}");
        }
        for other in ["x.example 60 IN A 192.168.1.10", "{{ .Name }} CNAME {{ .Zone }}", "{{ .Zone }} A 192.168.1.10"] {
            let found = parse_files(&[("a.override", &file(other))]);
            assert_eq!((found.custom.blocks[0].refusals.len(), found.problems.len()), (0, 1), "{found:?}");
        }
    }

    #[test]
    fn unknown_directives_are_reported_and_ignored() {
        let found = parse_files(&[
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
            "would cause a loop",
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
