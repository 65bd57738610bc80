//! Custom DNS configuration for names outside the cluster zone: rewrites, fixed responses and forwarders, as in
//! CoreDNS. Custom host entries are stored in the [`Zone`]. Does no I/O.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use regex_lite::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use super::answer::{QueryAction, absolute, answer, empty_reply};
use super::zone::{Zone, normalize_name};

/// Limits the size of a compiled regular expression, and with it the cost of each query.
const MAX_REGEX_BYTES: usize = 64 << 10;
/// RFC 1035 section 2.3.4.
const MAX_NAME_LENGTH: usize = 255;
/// TTL of records that do not specify one.
const DEFAULT_TTL_SECONDS: u32 = 3600;

/// Upstream servers in query order. Empty means the host's resolvers.
pub type Servers = Arc<[SocketAddr]>;

/// The server blocks. The block with the longest matching zone wins, and the first among equals.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Custom {
    pub blocks: Vec<Block>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Block {
    /// Zones, including their subdomains. The empty string matches all names.
    pub zones: Vec<String>,
    pub rewrites: Vec<Rewrite>,
    pub refusals: Vec<FixedResponse>,
    /// The first match wins.
    pub forwards: Vec<Forward>,
    /// Never forward: names that are not in the zone get NXDOMAIN.
    pub closed: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Forward {
    pub zone: String,
    pub except: Vec<String>,
    pub servers: Servers,
}

/// Rewrites the query name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Rewrite {
    from: Pattern,
    to: String,
    /// Whether later rewrites apply too (CoreDNS's `continue`).
    continues: bool,
}

/// Matches names with their trailing dot.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Pattern {
    Exact(String),
    Prefix(String),
    Suffix(String),
    Substring(String),
    Regex(NameRegex),
}

/// A regular expression within the size limit. It is serialized as its source.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct NameRegex(Regex);

impl From<NameRegex> for String {
    fn from(regex: NameRegex) -> Self {
        regex.0.as_str().to_owned()
    }
}

impl TryFrom<String> for NameRegex {
    type Error = String;

    fn try_from(source: String) -> Result<Self, String> {
        compile(&source)
    }
}

/// A fixed response for matching queries, which are not forwarded: either no records, or the same records for every
/// name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FixedResponse {
    zones: Vec<String>,
    /// The record type's number. `None` matches all types.
    kind: Option<u16>,
    patterns: Vec<NameRegex>,
    /// The response code's number.
    code: u16,
    records: Vec<FixedRecord>,
}

/// An address or CNAME record returned for every name that a [`FixedResponse`] matches.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct FixedRecord {
    ttl: u32,
    data: RData,
}

impl From<FixedRecord> for String {
    fn from(FixedRecord { ttl, data }: FixedRecord) -> Self {
        match &data {
            RData::CNAME(CNAME(target)) => format!("{ttl} CNAME {}", target.to_ascii()),
            address => format!("{ttl} {} {address}", data.record_type()),
        }
    }
}

impl TryFrom<String> for FixedRecord {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("invalid record {text:?}"))
    }
}

/// How to forward a query.
#[derive(Debug, Default)]
pub(super) struct ForwardTarget {
    /// The question to send upstream, if it was rewritten.
    pub(super) renamed: Option<Query>,
    pub(super) servers: Option<Servers>,
}

/// Whether `name` is in `zone`. Both must be lower case, without a trailing dot.
pub fn is_within(name: &str, zone: &str) -> bool {
    zone.is_empty() || name.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

fn compile(pattern: &str) -> Result<NameRegex, String> {
    let compiled = RegexBuilder::new(pattern).size_limit(MAX_REGEX_BYTES).build();
    compiled.map(NameRegex).map_err(|error| format!("invalid regular expression {pattern:?}: {error}"))
}

/// Matches the name with its trailing dot, as CoreDNS does, or without it.
fn matches_name(NameRegex(pattern): &NameRegex, name: &str) -> bool {
    pattern.is_match(&format!("{name}.")) || pattern.is_match(name)
}

impl Rewrite {
    /// `kind` is `exact`, `prefix`, `suffix`, `substring` or `regex`. With `regex`, `{1}` in `to` refers to a capture
    /// group.
    pub fn new(kind: &str, from: &str, to: &str, continues: bool) -> Result<Self, String> {
        if to.len() > MAX_NAME_LENGTH {
            return Err("the rewrite target is longer than a DNS name can be".to_owned());
        }
        let dotted = |name: &str| format!("{}.", normalize_name(name));
        let pattern = match kind {
            "exact" => Pattern::Exact(dotted(from)),
            "prefix" => Pattern::Prefix(dotted(from)),
            "suffix" => Pattern::Suffix(dotted(from)),
            "substring" => Pattern::Substring(dotted(from)),
            "regex" => Pattern::Regex(compile(from)?),
            _ => return Err(format!("unknown rewrite match type {kind:?}")),
        };
        Ok(Self { from: pattern, to: dotted(to), continues })
    }

    fn apply(&self, name: &str) -> Option<String> {
        let (full, to) = (format!("{name}."), self.to.as_str());
        match &self.from {
            Pattern::Exact(from) => (full == *from).then(|| to.to_owned()),
            Pattern::Prefix(from) => full.strip_prefix(from.as_str()).map(|rest| format!("{to}{rest}")),
            Pattern::Suffix(from) => full.strip_suffix(from.as_str()).map(|rest| format!("{rest}{to}")),
            Pattern::Substring(from) => full.contains(from.as_str()).then(|| full.replace(from.as_str(), to)),
            Pattern::Regex(NameRegex(from)) => {
                let groups = from.captures(&full).or_else(|| from.captures(name))?;
                let groups = groups.iter().enumerate();
                Some(groups.fold(to.to_owned(), |text, (at, group)| {
                    text.replace(&format!("{{{at}}}"), group.map_or("", |group| group.as_str()))
                }))
            }
        }
    }
}

impl FixedResponse {
    /// Empty `zones` matches all names of the block; empty `patterns` matches all names in the zones.
    pub fn new(kind: &str, code: &str, zones: Vec<String>, patterns: &[&str]) -> Result<Self, String> {
        let kind = match kind.to_ascii_uppercase().as_str() {
            "ANY" => None,
            kind => Some(kind.parse::<RecordType>().map_err(|_| format!("unknown record type {kind:?}"))?),
        };
        let code = match code.to_ascii_uppercase().as_str() {
            "NOERROR" => ResponseCode::NoError,
            "FORMERR" => ResponseCode::FormErr,
            "SERVFAIL" => ResponseCode::ServFail,
            "NXDOMAIN" => ResponseCode::NXDomain,
            "NOTIMP" => ResponseCode::NotImp,
            "REFUSED" => ResponseCode::Refused,
            _ => return Err(format!("unknown response code {code:?}")),
        };
        let patterns = patterns.iter().map(|pattern| compile(pattern)).collect::<Result<_, _>>()?;
        Ok(Self { zones, kind: kind.map(u16::from), patterns, code: code.into(), records: Vec::new() })
    }

    pub fn with(self, records: Vec<FixedRecord>) -> Self {
        Self { records, ..self }
    }

    /// CNAME targets are resolved as well.
    fn reply(&self, query: &Message, question: &Query) -> QueryAction {
        let (mut reply, kind, mut alias) = (empty_reply(query, self.code.into()), question.query_type(), None);
        for FixedRecord { ttl, data } in &self.records {
            let is_requested = kind == RecordType::ANY || data.record_type() == kind;
            let target = match data {
                RData::CNAME(CNAME(target)) if !is_requested => Some(target),
                _ => None,
            };
            if is_requested || target.is_some() {
                reply.answers.push(Record::from_rdata(question.name().clone(), *ttl, data.clone()));
            }
            alias = alias.or(target);
        }
        match alias {
            Some(target) => QueryAction::Chase(reply, target.clone()),
            None => QueryAction::Reply(reply),
        }
    }

    fn is_for(&self, name: &str, kind: RecordType) -> bool {
        self.kind.is_none_or(|wanted| wanted == u16::from(kind))
            && (self.zones.is_empty() || self.zones.iter().any(|zone| is_within(name, zone)))
            && (self.patterns.is_empty() || self.patterns.iter().any(|pattern| matches_name(pattern, name)))
    }
}

impl FixedRecord {
    /// Parses a zone file record without its name, such as `60 IN A 192.0.2.1`. `None` unless it is an address or a
    /// CNAME.
    pub fn parse(text: &str) -> Option<Self> {
        let (mut ttl, mut words) = (DEFAULT_TTL_SECONDS, text.split_whitespace());
        let kind = loop {
            let word = words.next()?;
            match word.parse::<u32>() {
                Ok(seconds) => ttl = seconds,
                Err(_) if word.eq_ignore_ascii_case("IN") => {}
                Err(_) => break word.to_ascii_uppercase(),
            }
        };
        let value = words.next()?;
        let data = match (kind.as_str(), value.parse::<IpAddr>()) {
            ("A", Ok(IpAddr::V4(ip))) => RData::A(A(ip)),
            ("AAAA", Ok(IpAddr::V6(ip))) => RData::AAAA(AAAA(ip)),
            ("CNAME", Err(_)) => RData::CNAME(CNAME(absolute(value).ok()?)),
            _ => return None,
        };
        words.next().is_none().then_some(Self { ttl, data })
    }
}

impl Block {
    /// The rewritten name, if any rewrite applies.
    fn rename(&self, name: &str) -> Option<String> {
        let mut renamed: Option<String> = None;
        for rewrite in &self.rewrites {
            let Some(new) = rewrite.apply(renamed.as_deref().unwrap_or(name)) else { continue };
            if new.len() > MAX_NAME_LENGTH {
                return None;
            }
            renamed = Some(normalize_name(&new));
            if !rewrite.continues {
                break;
            }
        }
        renamed
    }

    /// The reply, if the query is not to be forwarded.
    fn reply(&self, query: &Message, question: &Query, name: &str) -> Option<QueryAction> {
        let refusal = self.refusals.iter().find(|refusal| refusal.is_for(name, question.query_type()));
        let closed = || self.closed.then(|| QueryAction::Reply(empty_reply(query, ResponseCode::NXDomain)));
        refusal.map(|refusal| refusal.reply(query, question)).or_else(closed)
    }

    fn servers(&self, name: &str) -> Option<Servers> {
        let is_for = |forward: &&Forward| {
            is_within(name, &forward.zone) && !forward.except.iter().any(|zone| is_within(name, zone))
        };
        let forward = self.forwards.iter().find(is_for)?;
        (!forward.servers.is_empty()).then(|| Arc::clone(&forward.servers))
    }
}

impl Custom {
    /// The block that a name belongs to.
    pub fn block(&self, name: &str) -> Option<&Block> {
        let fitting = self.blocks.iter().filter_map(|block| {
            let zones = block.zones.iter().filter(|zone| is_within(name, zone));
            Some((zones.map(String::len).max()?, block))
        });
        // `max_by_key` returns the last maximum, so reverse the order.
        fitting.rev().max_by_key(|(length, _)| *length).map(|(_, block)| block)
    }

    /// Like [`answer`], with the custom configuration applied. The cluster zone takes precedence.
    pub(super) fn answer(&self, query: &Message, zone: Option<&Zone>) -> (QueryAction, ForwardTarget) {
        let plain = || (answer(query, zone), ForwardTarget::default());
        let [question] = query.queries.as_slice() else { return plain() };
        let original = normalize_name(&question.name().to_ascii());
        let Some(block) = self.block(&original) else { return plain() };
        let (name, renamed) = match block.rename(&original).and_then(|name| Some((with_name(question, &name)?, name))) {
            Some((renamed, name)) => (name, Some(renamed)),
            None => (original, None),
        };
        let mut inner = Cow::Borrowed(query);
        if let Some(renamed) = &renamed {
            inner.to_mut().queries = vec![renamed.clone()];
        }
        match answer(&inner, zone) {
            QueryAction::Forward => match block.reply(query, question, &name) {
                Some(step) => (step, ForwardTarget::default()),
                None => (QueryAction::Forward, ForwardTarget { renamed, servers: block.servers(&name) }),
            },
            QueryAction::Reply(mut reply) => {
                restore(&mut reply, query, renamed.as_ref());
                (QueryAction::Reply(reply), ForwardTarget::default())
            }
            QueryAction::Chase(mut reply, target) => {
                restore(&mut reply, query, renamed.as_ref());
                (QueryAction::Chase(reply, target), ForwardTarget::default())
            }
        }
    }
}

/// The same question for another name. `None` if the name is invalid.
fn with_name(question: &Query, name: &str) -> Option<Query> {
    let (mut question, mut name) = (question.clone(), Name::from_ascii(name).ok()?);
    name.set_fqdn(true);
    question.set_name(name);
    Some(question)
}

/// Restores the original name in the reply to a rewritten query; clients would reject the reply otherwise.
pub(super) fn restore(reply: &mut Message, query: &Message, renamed: Option<&Query>) {
    let (Some(renamed), Some(original)) = (renamed, query.queries.first()) else { return };
    for record in &mut reply.answers {
        if record.name == *renamed.name() {
            record.name = original.name().clone();
        }
    }
    reply.queries.clone_from(&query.queries);
}

/// Tests of custom DNS configuration.
#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::op::{MessageType, OpCode};

    use super::*;
    use crate::dns::Record;

    fn query(name: &str, kind: RecordType) -> Message {
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.queries.push(Query::query(Name::from_ascii(format!("{name}.")).unwrap(), kind));
        query
    }

    fn forward(zone: &str, except: &[&str], last: u8) -> Forward {
        let except = except.iter().map(|name| (*name).to_owned()).collect();
        Forward { zone: zone.to_owned(), except, servers: Arc::from([SocketAddr::from(([192, 0, 2, last], 53))]) }
    }

    fn block(zones: &[&str], forwards: Vec<Forward>) -> Block {
        Block { zones: zones.iter().map(|zone| (*zone).to_owned()).collect(), forwards, ..Block::default() }
    }

    #[test]
    fn names_are_rewritten_as_coredns_does() {
        for (kind, from, to, name, wanted) in [
            ("exact", "a.example", "b.example", "a.example", Some("b.example.")),
            ("exact", "a.example", "b.example", "x.a.example", None),
            ("prefix", "old", "new", "old.example", Some("new.example.")),
            ("prefix", "old", "new", "older.example", None),
            (
                "suffix",
                ".Example.org.",
                ".svc.cluster.local",
                "web.default.example.org",
                Some("web.default.svc.cluster.local."),
            ),
            ("substring", "east.example", "west.example", "db.east.example", Some("db.west.example.")),
            ("regex", r"(.*)-(eu)\.example\.org$", "{2}.{1}.example", "web-eu.example.org", Some("eu.web.example.")),
            ("regex", r"^(.*)\.example\.org\.$", "{1}.example", "web.example.org", Some("web.example.")),
        ] {
            let rewrite = Rewrite::new(kind, from, to, false).unwrap();
            assert_eq!(rewrite.apply(name).as_deref(), wanted, "{kind} {from}");
        }
        assert!(Rewrite::new("regex", "(", "", false).is_err() && Rewrite::new("like", "a", "b", false).is_err());
    }

    #[test]
    fn rewrites_chain_only_with_continue_and_limit_name_length() {
        let rewrite = |from: &str, to: &str, goes_on| Rewrite::new("exact", from, to, goes_on).unwrap();
        let mut block = Block { rewrites: vec![rewrite("a", "b", true), rewrite("b", "c", false)], ..Block::default() };
        block.rewrites.push(rewrite("c", "d", false));
        assert_eq!(block.rename("a").as_deref(), Some("c"));
        assert_eq!(block.rename("x"), None);
        block.rewrites = vec![Rewrite::new("regex", "(.*)", &"{1}".repeat(80), true).unwrap(); 9];
        assert_eq!(block.rename("a"), None);
    }

    #[test]
    fn longest_zone_selects_upstream() {
        let custom = Custom {
            blocks: vec![
                block(&[""], vec![forward("lab.example", &["own.lab.example"], 1), forward("", &[], 2)]),
                block(&["corp", "corp.example"], vec![forward("", &[], 3)]),
                block(&["b.corp"], Vec::new()),
            ],
        };
        let asked = |name: &str| {
            let (step, way) = custom.answer(&query(name, RecordType::A), Some(&Zone::new("cluster.local")));
            assert!(matches!(step, QueryAction::Forward), "{step:?}");
            way.servers.map(|servers| servers[0].ip().to_string())
        };
        for (name, last) in
            [("x.lab.example", 1), ("own.lab.example", 2), ("a.corp", 3), ("corp.example", 3), ("xcorp", 2)]
        {
            assert_eq!(asked(name), Some(format!("192.0.2.{last}")), "{name}");
        }
        assert_eq!(asked("a.b.corp"), None, "the host's own");
    }

    #[test]
    fn fixed_responses_do_not_affect_cluster_names() {
        let mut zone = Zone::new("cluster.local");
        zone.add("web.default.svc.cluster.local", Record::A(Ipv4Addr::new(10, 43, 0, 7)));
        let refusals = vec![
            FixedResponse::new("AAAA", "noerror", Vec::new(), &[]).unwrap(),
            FixedResponse::new("any", "NXDOMAIN", vec!["ads.example".to_owned()], &[r"^track\."]).unwrap(),
        ];
        let closed = Block { closed: true, ..block(&["closed"], Vec::new()) };
        let custom = Custom { blocks: vec![Block { refusals, ..block(&[""], Vec::new()) }, closed] };
        let code = |name: &str, kind| match custom.answer(&query(name, kind), Some(&zone)).0 {
            QueryAction::Reply(reply) => Some(reply.metadata.response_code),
            _ => None,
        };
        assert_eq!(code("example.org", RecordType::AAAA), Some(ResponseCode::NoError));
        assert_eq!(code("track.ads.example", RecordType::A), Some(ResponseCode::NXDomain));
        assert_eq!(code("www.ads.example", RecordType::A), None);
        assert_eq!(code("a.closed", RecordType::A), Some(ResponseCode::NXDomain));
        assert_eq!(code("gone.default.svc.cluster.local", RecordType::AAAA), Some(ResponseCode::NXDomain));
        assert!(FixedResponse::new("A", "MAYBE", Vec::new(), &[]).is_err());
    }

    #[test]
    fn wildcard_address_or_cname_for_domain() {
        let common = |text: &str| FixedRecord::parse(text).unwrap();
        let refusal = |zone: &str, records| {
            FixedResponse::new("ANY", "NOERROR", vec![zone.to_owned()], &[]).unwrap().with(records)
        };
        let both = vec![common("60 IN A 192.0.2.1"), common("AAAA 2001:db8::1")];
        let refusals =
            vec![refusal("lab.example", both), refusal("apps.example", vec![common("IN 5 CNAME web.example.")])];
        let custom = Custom { blocks: vec![Block { refusals, ..block(&[""], Vec::new()) }] };
        let ask = |name: &str, kind| custom.answer(&query(name, kind), Some(&Zone::new("cluster.local"))).0;
        let QueryAction::Reply(reply) = ask("nas.lab.example", RecordType::A) else { panic!() };
        let [record] = reply.answers.as_slice() else { panic!("{reply:?}") };
        assert_eq!((record.name.to_ascii().as_str(), record.ttl), ("nas.lab.example.", 60));
        assert_eq!(record.data, RData::A(A::new(192, 0, 2, 1)));
        assert!(matches!(ask("x.lab.example", RecordType::MX), QueryAction::Reply(reply) if reply.answers.is_empty()));
        let QueryAction::Chase(reply, target) = ask("shop.apps.example", RecordType::A) else { panic!() };
        assert_eq!((reply.answers.len(), target.to_ascii().as_str()), (1, "web.example."));
        assert!(
            matches!(ask("shop.apps.example", RecordType::CNAME), QueryAction::Reply(reply) if reply.answers.len() == 1)
        );
        for wrong in ["", "60 IN", "A", "A 2001:db8::1", "A 192.0.2.1 x", "TXT a", "CNAME 192.0.2.1"] {
            assert!(FixedRecord::parse(wrong).is_none(), "{wrong}");
        }
    }

    #[test]
    fn reply_to_rewritten_query_has_original_name() {
        let mut zone = Zone::new("cluster.local");
        zone.add("web.default.svc.cluster.local", Record::A(Ipv4Addr::new(10, 43, 0, 7)));
        let rewrites = vec![Rewrite::new("exact", "shop.example", "web.default.svc.cluster.local", false).unwrap()];
        let custom = Custom { blocks: vec![Block { rewrites, ..block(&[""], Vec::new()) }] };
        let query = query("shop.example", RecordType::A);
        let (QueryAction::Reply(reply), _) = custom.answer(&query, Some(&zone)) else { panic!() };
        assert_eq!(reply.queries, query.queries);
        assert_eq!(reply.answers[0].name.to_ascii(), "shop.example.");
    }
}
