//! The nftables netlink client: changes the ruleset in atomic batches, and lists tables, chains and rules. Constants
//! are from linux/netfilter/nf_tables.h.

use std::io;
use std::os::unix::net::UnixDatagram as StdDatagram;

use nix::errno::Errno;

use super::Result;
use super::attributes::{self, Attributes};
use super::expression::{Expression, Verdict};
use super::socket::{LIST, Message, NotificationSocket, Request, Socket};

const SUBSYSTEM: u16 = 10;
/// The multicast group for ruleset changes.
const GROUP: u32 = 7;
const BEGIN: u16 = 0x10;
const END: u16 = 0x11;

/// Message types.
const NEW_TABLE: u16 = 0;
const GET_TABLE: u16 = 1;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const GET_CHAIN: u16 = 4;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const GET_RULE: u16 = 7;
const DELETE_RULE: u16 = 8;
const NEW_SET: u16 = 9;
const GET_SET: u16 = 10;
const NEW_ELEMENTS: u16 = 12;
const GET_ELEMENTS: u16 = 13;
const DELETE_ELEMENTS: u16 = 14;

/// Fails if the object exists.
const CREATE: u16 = 0x400 | 0x200;
/// Appends to the chain; without this flag, rules are inserted at the top.
const APPEND: u16 = 0x400 | 0x800;
const INSERT: u16 = 0x400;

/// The first attribute of every message: the table.
const TABLE: u16 = 1;

/// A family of tables, by netfilter's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    /// Both IPv4 and IPv6.
    Inet = 1,
    Ip = 2,
    Bridge = 7,
    Ip6 = 10,
}

impl Family {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Bridge => "bridge",
            Self::Ip6 => "ip6",
        }
    }

    fn read(number: u8) -> Option<Self> {
        [Self::Inet, Self::Ip, Self::Bridge, Self::Ip6].into_iter().find(|family| *family as u8 == number)
    }
}

/// A netfilter hook. The numbers are the same in all of these families.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    Prerouting = 0,
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

/// The type, hook and priority of a base chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Base {
    /// `filter` or `nat`
    pub(crate) kind: &'static str,
    pub(crate) hook: Hook,
    pub(crate) priority: i32,
}

/// A data type's `nft` ID and its size in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Type(u32, u32);

impl Type {
    pub(crate) const IPV4: Self = Self(7, 4);
    pub(crate) const IPV6: Self = Self(8, 16);
    pub(crate) const PROTOCOL: Self = Self(12, 1);
    pub(crate) const PORT: Self = Self(13, 2);
    pub(crate) const MARK: Self = Self(19, 4);
    /// An interface name.
    pub(crate) const INTERFACE: Self = Self(41, 16);
    const VERDICT: Self = Self(0xffff_ff00, 0);

    /// A concatenation. Each field is padded to 32 bits.
    fn joined(fields: &[Self]) -> Self {
        match fields {
            [one] => *one,
            _ => fields.iter().fold(Self(0, 0), |Self(all, length), Self(one, width)| {
                Self(all << 6 | one, length + width.next_multiple_of(4))
            }),
        }
    }
}

/// The value type of a map.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Maps<'a> {
    /// A plain set.
    Nothing,
    Verdicts,
    Values(&'a [Type]),
}

/// The definition of a set or map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Set<'a> {
    pub(crate) name: &'a str,
    pub(crate) key: &'a [Type],
    pub(crate) maps: Maps<'a>,
    /// Whether elements are intervals in each key field.
    pub(crate) has_ranges: bool,
    /// For a dynamic set with timeouts, its maximum size.
    pub(crate) dynamic_size: Option<u32>,
}

impl Set<'_> {
    fn attributes(self, table: &str, id: u32) -> Attributes {
        const RANGES_OF_FIELDS: u32 = 0x4 | 0x80;
        const MAP: u32 = 0x8;
        const TIMEOUT_BY_RULES: u32 = 0x10 | 0x20;
        let Type(key, length) = Type::joined(self.key);
        let data = match self.maps {
            Maps::Nothing => None,
            Maps::Verdicts => Some(Type::VERDICT),
            Maps::Values(fields) => Some(Type::joined(fields)),
        };
        let flags = [
            (self.has_ranges, RANGES_OF_FIELDS),
            (data.is_some(), MAP),
            (self.dynamic_size.is_some(), TIMEOUT_BY_RULES),
        ];
        let flags = flags.into_iter().filter(|(has, _)| *has).fold(0, |all, (_, flag)| all | flag);
        let mut all = Attributes::new().text(TABLE, table).text(2, self.name).number(3, flags);
        all = all.number(4, key).number(5, length);
        if let Some(Type(data, length)) = data {
            all = all.number(6, data).number(7, length);
        }
        let mut more = Attributes::new();
        if let Some(size) = self.dynamic_size {
            more = more.number(1, size);
        }
        if self.has_ranges {
            let field = |all: Attributes, Type(_, length): &Type| all.nest(1, &Attributes::new().number(1, *length));
            more = more.nest(2, &self.key.iter().fold(Attributes::new(), field));
        }
        all.nest(9, &more).number(10, id)
    }
}

/// An element of a set or map.
#[derive(Clone, Debug)]
pub(crate) struct Element<'a> {
    pub(crate) key: &'a [u8],
    /// The last key of a range.
    pub(crate) last: Option<Vec<u8>>,
    pub(crate) target: Target,
}

#[derive(Clone, Debug)]
pub(crate) enum Target {
    Nothing,
    Verdict(Verdict),
    Value(Vec<u8>),
    /// Nothing, and the element expires after this number of milliseconds.
    Timeout(u64),
}

impl Element<'_> {
    fn attributes(&self) -> Attributes {
        let value = |bytes: &[u8]| Attributes::new().bytes(1, bytes);
        let mut all = Attributes::new().nest(1, &value(self.key));
        if let Some(last) = self.last.as_deref().filter(|last| *last != self.key) {
            all = all.nest(10, &value(last));
        }
        match &self.target {
            Target::Nothing => all,
            Target::Timeout(milliseconds) => all.long(4, *milliseconds),
            Target::Verdict(verdict) => all.nest(2, &verdict.data()),
            Target::Value(bytes) => all.nest(2, &value(bytes)),
        }
    }
}

/// An atomic batch of changes.
#[derive(Debug)]
pub(crate) struct Batch(Request);

impl Batch {
    pub(crate) fn new() -> Self {
        let mut request = Request::default();
        request.push(BEGIN, 0, (0, SUBSYSTEM), &Attributes::new());
        Self(request)
    }

    fn push(mut self, kind: u16, flags: u16, family: Family, attributes: &Attributes) -> Self {
        self.0.push(SUBSYSTEM << 8 | kind, flags, (family as u8, 0), attributes);
        self
    }

    pub(crate) fn add_table(self, family: Family, table: &str) -> Self {
        self.push(NEW_TABLE, CREATE, family, &Attributes::new().text(TABLE, table))
    }

    pub(crate) fn delete_table(self, family: Family, table: &str) -> Self {
        self.push(DELETE_TABLE, 0, family, &Attributes::new().text(TABLE, table))
    }

    /// Fails if the table contains anything.
    pub(crate) fn delete_empty_table(self, family: Family, table: &str) -> Self {
        const NOT_RECURSIVE: u16 = 0x100;
        self.push(DELETE_TABLE, NOT_RECURSIVE, family, &Attributes::new().text(TABLE, table))
    }

    /// Without `base`, the chain is a regular chain.
    pub(crate) fn add_chain(self, family: Family, table: &str, chain: &str, base: Option<Base>) -> Self {
        let mut all = Attributes::new().text(TABLE, table).text(3, chain);
        if let Some(Base { kind, hook, priority }) = base {
            let hook = Attributes::new().number(1, hook as u32).number(2, priority.cast_unsigned());
            all = all.text(7, kind).nest(4, &hook);
        }
        self.push(NEW_CHAIN, CREATE, family, &all)
    }

    pub(crate) fn delete_chain(self, family: Family, table: &str, chain: &str) -> Self {
        self.push(DELETE_CHAIN, 0, family, &Attributes::new().text(TABLE, table).text(3, chain))
    }

    pub(crate) fn flush_chain(self, family: Family, table: &str, chain: &str) -> Self {
        self.push(DELETE_RULE, 0, family, &Attributes::new().text(TABLE, table).text(2, chain))
    }

    /// Appends a rule to the chain.
    pub(crate) fn add_rule(
        self,
        family: Family,
        (table, chain): (&str, &str),
        rule: &[Expression],
        comment: Option<&str>,
    ) -> Self {
        self.push(NEW_RULE, APPEND, family, &rule_attributes((table, chain), rule, comment))
    }

    /// Inserts a rule at the top of the chain.
    pub(crate) fn insert_rule(
        self,
        family: Family,
        (table, chain): (&str, &str),
        rule: &[Expression],
        comment: &str,
    ) -> Self {
        self.push(NEW_RULE, INSERT, family, &rule_attributes((table, chain), rule, Some(comment)))
    }

    pub(crate) fn delete_rule(self, family: Family, (table, chain): (&str, &str), handle: u64) -> Self {
        let rule = Attributes::new().text(TABLE, table).text(2, chain).long(3, handle);
        self.push(DELETE_RULE, 0, family, &rule)
    }

    pub(crate) fn add_set(self, family: Family, table: &str, set: Set<'_>) -> Self {
        let id = self.0.count();
        self.push(NEW_SET, CREATE, family, &set.attributes(table, id))
    }

    pub(crate) fn add_elements(self, family: Family, place: (&str, &str), elements: &[Element<'_>]) -> Self {
        self.push(NEW_ELEMENTS, INSERT, family, &element_attributes(place, elements))
    }

    pub(crate) fn delete_elements(self, family: Family, place: (&str, &str), elements: &[Element<'_>]) -> Self {
        self.push(DELETE_ELEMENTS, 0, family, &element_attributes(place, elements))
    }

    /// Older kernels do not acknowledge the end of a batch, so request an ACK for the last change.
    fn finish(mut self) -> Request {
        self.0.acknowledge();
        self.0.push(END, 0, (0, SUBSYSTEM), &Attributes::new());
        self.0
    }
}

fn rule_attributes((table, chain): (&str, &str), rule: &[Expression], comment: Option<&str>) -> Attributes {
    let all = Attributes::new().text(TABLE, table).text(2, chain).nest(4, &Expression::list(rule));
    if let Some(comment) = comment { all.bytes(7, &encode_comment(comment)) } else { all }
}

fn element_attributes((table, set): (&str, &str), elements: &[Element<'_>]) -> Attributes {
    let all = elements.iter().fold(Attributes::new(), |all, element| all.nest(1, &element.attributes()));
    Attributes::new().text(TABLE, table).text(2, set).nest(3, &all)
}

const COMMENT: u8 = 0;

/// Encodes a comment as `nft` and `iptables` expect it: type, length and NUL-terminated text.
fn encode_comment(comment: &str) -> Vec<u8> {
    const MAX_COMMENT_BYTES: usize = 127;
    let text = &comment.as_bytes()[..comment.len().min(MAX_COMMENT_BYTES)];
    let length = u8::try_from(text.len() + 1).unwrap_or(u8::MAX);
    [&[COMMENT, length][..], text, &[0]].concat()
}

fn comment(mut notes: &[u8]) -> Option<String> {
    loop {
        let [kind, length, rest @ ..] = notes else { return None };
        let (text, rest) = rest.split_at_checked(usize::from(*length))?;
        if *kind == COMMENT {
            return Some(attributes::text(text));
        }
        notes = rest;
    }
}

/// An existing table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) family: Family,
    pub(crate) name: String,
    /// Whether only the process that created the table may change it.
    pub(crate) is_owned: bool,
}

/// An existing chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    pub(crate) family: Family,
    pub(crate) table: String,
    pub(crate) name: String,
    /// `filter`, `nat` or `route`. `None` for a regular chain.
    pub(crate) kind: Option<String>,
    pub(crate) hook: Option<u32>,
    /// Whether the chain's policy is drop.
    pub(crate) drops: bool,
}

/// An existing rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) chain: String,
    pub(crate) handle: u64,
    pub(crate) comment: Option<String>,
    /// The encoded expressions. [`super::expression::read`] decodes them.
    pub(crate) expressions: Vec<u8>,
}

/// The family of a message, and its attributes.
fn split(body: &[u8]) -> Option<(Family, &[u8])> {
    let ([family, ..], all) = body.split_first_chunk::<4>()?;
    Some((Family::read(*family)?, all))
}

fn text(all: &[u8], kind: u16) -> Option<String> {
    attributes::find(all, kind).map(attributes::text)
}

impl Table {
    fn read(body: &[u8]) -> Option<Self> {
        const OWNED: u32 = 2;
        let (family, all) = split(body)?;
        let flags = attributes::number(all, 2).unwrap_or_default();
        Some(Self { family, name: text(all, TABLE)?, is_owned: flags & OWNED != 0 })
    }
}

impl Chain {
    fn read(body: &[u8]) -> Option<Self> {
        const DROP: u32 = 0;
        let (family, all) = split(body)?;
        let hook = attributes::find(all, 4).and_then(|hook| attributes::number(hook, 1));
        let drops = attributes::number(all, 5) == Some(DROP);
        Some(Self { family, table: text(all, TABLE)?, name: text(all, 3)?, kind: text(all, 7), hook, drops })
    }
}

impl Rule {
    fn read(body: &[u8]) -> Option<Self> {
        let (_, all) = split(body)?;
        Some(Self {
            chain: text(all, 2)?,
            handle: u64::from_be_bytes(*attributes::find(all, 3)?.first_chunk()?),
            comment: attributes::find(all, 7).and_then(comment),
            expressions: attributes::find(all, 4).unwrap_or_default().to_vec(),
        })
    }
}

/// A connection to the ruleset of a network namespace.
pub(crate) struct Nftables(Socket);

impl Nftables {
    /// Opens a socket in the calling thread's network namespace.
    pub(crate) fn open() -> Result<Self> {
        Socket::open().map(Self)
    }

    pub(crate) async fn commit(&self, batch: Batch) -> Result<()> {
        const BEGIN_ALONE: u32 = 1;
        if batch.0.count() == BEGIN_ALONE {
            return Ok(());
        }
        self.0.request(batch.finish(), |_| None::<()>).await.map(drop)
    }

    /// Deletes the table. Succeeds if it does not exist.
    pub(crate) async fn remove_table(&self, family: Family, table: &str) -> Result<()> {
        match self.commit(Batch::new().delete_table(family, table)).await {
            Err(error) if error.is_not_found() => Ok(()),
            other => other,
        }
    }

    pub(crate) async fn has_table(&self, family: Family, table: &str) -> Result<bool> {
        let tables = self.list(GET_TABLE, family as u8, &Attributes::new(), Table::read).await?;
        Ok(tables.iter().any(|one| one.family == family && one.name == table))
    }

    /// Lists the tables of all families in [`Family`].
    pub(crate) async fn tables(&self) -> Result<Vec<Table>> {
        self.list(GET_TABLE, 0, &Attributes::new(), Table::read).await
    }

    pub(crate) async fn chains(&self) -> Result<Vec<Chain>> {
        self.list(GET_CHAIN, 0, &Attributes::new(), Chain::read).await
    }

    pub(crate) async fn rules(&self, family: Family, table: &str) -> Result<Vec<Rule>> {
        self.list(GET_RULE, family as u8, &Attributes::new().text(TABLE, table), Rule::read).await
    }

    /// The name of each set of the table, and whether the set holds intervals.
    pub(crate) async fn sets(&self, family: Family, table: &str) -> Result<Vec<(String, bool)>> {
        const INTERVAL: u32 = 4;
        let read = |body: &[u8]| {
            let (_, all) = split(body)?;
            Some((text(all, 2)?, attributes::number(all, 3).unwrap_or_default() & INTERVAL != 0))
        };
        self.list(GET_SET, family as u8, &Attributes::new().text(TABLE, table), read).await
    }

    /// The elements of a set, as lists of encoded attributes.
    pub(crate) async fn elements(&self, family: Family, table: &str, set: &str) -> Result<Vec<Vec<u8>>> {
        let read = |body: &[u8]| attributes::find(split(body)?.1, 3).map(<[u8]>::to_vec);
        self.list(GET_ELEMENTS, family as u8, &Attributes::new().text(TABLE, table).text(2, set), read).await
    }

    async fn list<T: Send + 'static>(
        &self,
        kind: u16,
        family: u8,
        filter: &Attributes,
        read: fn(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>> {
        let mut request = Request::default();
        request.push(SUBSYSTEM << 8 | kind, LIST, (family, 0), filter);
        match self.0.request(request, read).await {
            // The kernel has no nftables.
            Err(error) if error.is(Errno::EINVAL) && matches!(kind, GET_TABLE | GET_CHAIN) => Ok(Vec::new()),
            other => other,
        }
    }
}

/// A change to a table, or to its chains, rules or sets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableChange {
    pub(crate) table: String,
    pub(crate) kind: ChangeKind,
    pub(crate) is_made_by_rk: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    /// A table, chain or rule was added or updated.
    Added,
    TableDeleted,
    ChainOrRuleDeleted,
    SetElementDeleted,
}

/// A subscription to all ruleset changes.
pub(crate) struct RulesetMonitor(NotificationSocket);

impl RulesetMonitor {
    /// Opens the socket in the calling thread's namespace, for [`RulesetMonitor::new`].
    pub(crate) fn open() -> Result<StdDatagram> {
        NotificationSocket::open(GROUP)
    }

    /// Must be called within a tokio runtime.
    pub(crate) fn new(socket: StdDatagram) -> Result<Self> {
        NotificationSocket::new(socket).map(Self)
    }

    /// Waits for changes. The result may be empty if none is relevant.
    pub(crate) async fn next(&mut self) -> io::Result<Vec<TableChange>> {
        self.0.next(changed).await
    }
}

fn changed(message: &Message<'_>) -> Option<TableChange> {
    let kind = match message.kind.checked_sub(SUBSYSTEM << 8)? {
        NEW_TABLE | NEW_CHAIN | NEW_RULE => ChangeKind::Added,
        DELETE_TABLE => ChangeKind::TableDeleted,
        DELETE_CHAIN | DELETE_RULE => ChangeKind::ChainOrRuleDeleted,
        DELETE_ELEMENTS => ChangeKind::SetElementDeleted,
        _ => return None,
    };

    let table = text(message.body.get(4..)?, TABLE)?;
    Some(TableChange { table, kind, is_made_by_rk: message.is_caused_by_rk() })
}

/// Tests that the encoded messages are identical to those of `nft`.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::expression::{self, Base as Header, Op, ParsedExpression, Register, ct, meta};

    /// The bytes that `nft` sends for
    /// `add rule ip rk in ip saddr 10.42.0.0/17 iifname "rk0" ct state new goto svc comment "why"`.
    const RULE: &str = "07000100726b000007000200696e0000cc010480340001800c0001007061796c6f6164002400028008000100000000010800\
 020000000001080003000000000c0800040000000004440001800c0001006269747769736500340002800800010000000001\
 080002000000000108000300000000040c00048008000100ffff80000c00058008000100000000002c00018008000100636d\
 700020000280080001000000000108000200000000000c000380080001000a2a000024000180090001006d65746100000000\
 14000280080002000000000608000100000000013800018008000100636d70002c0002800800010000000001080002000000\
 00001800038014000100726b3000000000000000000000000000200001800700010063740000140002800800020000000000\
 0800010000000001440001800c00010062697477697365003400028008000100000000010800020000000001080003000000\
 00040c00048008000100080000000c00058008000100000000002c00018008000100636d7000200002800800010000000001\
 08000200000000010c0003800800010000000000380001800e000100696d6d65646961746500000024000280080001000000\
 0000180002801400028008000100fffffffc08000200737663000a0007000004776879000000";

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn rule() -> Vec<Expression> {
        let register = Register::FIRST;
        let is = |op, value: &[u8]| Expression::compare(register, op, value);
        vec![
            Expression::payload(Header::Network, 12, 4, register),
            Expression::bitwise(register, &[255, 255, 128, 0], &[0; 4]),
            is(Op::Equal, &[10, 42, 0, 0]),
            Expression::meta(meta::IIFNAME, register),
            is(Op::Equal, b"rk0\0\0\0\0\0\0\0\0\0\0\0\0\0"),
            Expression::ct(ct::STATE, register),
            Expression::bitwise(register, &8_u32.to_ne_bytes(), &[0; 4]),
            is(Op::Unequal, &[0; 4]),
            Expression::verdict(&Verdict::Goto("svc".to_owned())),
        ]
    }

    #[test]
    fn encodes_rule_like_nft() {
        let batch = Batch::new().add_rule(Family::Ip, ("rk", "in"), &rule(), Some("why"));
        assert_eq!(hex(batch.0.last()), RULE);
    }

    #[test]
    fn round_trips_rule() {
        let batch = Batch::new().insert_rule(Family::Ip, ("rk", "in"), &rule(), "why");
        let handle = Attributes::new().long(3, 7);
        let body = [&[2, 0, 0, 0], batch.0.last(), handle.encoded().unwrap()].concat();
        let read = Rule::read(&body).unwrap();
        assert_eq!((read.chain.as_str(), read.handle, read.comment.as_deref()), ("in", 7, Some("why")));
        let seen = expression::read(&read.expressions);
        assert!(
            matches!(&seen[..3], [ParsedExpression::Other { name, .. }, ParsedExpression::Mask(_), _] if name == "payload")
        );
        assert_eq!(seen[3], ParsedExpression::Meta(meta::IIFNAME));
        assert_eq!(seen[7], ParsedExpression::Compare { op: Some(Op::Unequal), with: &[0; 4] });
        assert_eq!(seen[8], ParsedExpression::Verdict(Verdict::Goto("svc".to_owned())));
    }

    #[test]
    fn encodes_chains_and_intervals_like_nft() {
        let base = Base { kind: "filter", hook: Hook::Input, priority: 5 };
        let batch = Batch::new().add_chain(Family::Ip, "rk", "in", Some(base));
        let chain = "07000100726b000007000300696e00000b00070066696c74657200001400048008000100000000010800020000000005";
        assert_eq!(hex(batch.0.last()), chain);
        let last = Some(vec![10, 42, 0, 7, 10, 0, 0, 9]);
        let range = Element { key: &[10, 42, 0, 7, 10, 0, 0, 1], last, target: Target::Nothing };
        let batch = Batch::new().add_elements(Family::Ip, ("rk", "seen"), &[range]);
        let table_and_set = "07000100726b0000090002007365656e00000000";
        let range = "28000380240001801000018\
                 00c0001000a2a00070a00000110000a800c0001000a2a00070a000009";
        assert_eq!(hex(batch.0.last()), format!("{table_and_set}{range}"));
    }
}
