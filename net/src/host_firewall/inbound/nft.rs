//! Evaluates nftables rules for one packet, including those that `iptables-nft` writes. The attribute numbers are from
//! linux/netfilter/nf_tables.h, and the structures of the extensions from linux/netfilter/xt_*.h.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::iptables::CLIENT_MATCHES;
use super::{Action, Conditions, InboundVerdict, Packet, Step, Steps};
use crate::netlink::attributes::{self, find, number};
use crate::netlink::expression::{Verdict, ct, meta};
use crate::netlink::nftables::{self, Family, Hook};
use crate::netlink::{self, Nftables};
use crate::netns::Netns;
use crate::policies;

const TCP: u8 = 6;
const SYN: u8 = 2;
/// The conntrack state NEW, in nftables and in the extensions.
const NEW: u16 = 8;
/// The route types.
const UNICAST: u16 = 1;
const LOCAL: u16 = 2;

/// A table that has a filter chain on the input hook.
pub(super) struct Table {
    pub(super) family: Family,
    name: String,
    /// Those chains, and whether their policy is drop.
    inputs: Vec<(String, bool)>,
    rules: Vec<nftables::Rule>,
    sets: BTreeMap<String, Set>,
}

#[derive(Default)]
struct Set {
    has_intervals: bool,
    elements: Vec<Element>,
}

struct Element {
    key: Vec<u8>,
    /// The last key of a range of concatenated values.
    last: Option<Vec<u8>>,
    /// The key is the first one after an interval.
    ends_interval: bool,
    verdict: Option<Verdict>,
}

pub(super) async fn read(host: &Netns, own_table: &str) -> netlink::Result<Vec<Table>> {
    let connection = host.nftables()?;
    let chains = connection.chains().await?;
    let mut tables = Vec::new();
    for nftables::Table { family, name, .. } in connection.tables().await? {
        let is_input = |chain: &&nftables::Chain| {
            (chain.family, &chain.table, chain.hook) == (family, &name, Some(Hook::Input as u32))
                && chain.kind.as_deref() == Some("filter")
        };
        let inputs: Vec<_> = chains.iter().filter(is_input).map(|chain| (chain.name.clone(), chain.drops)).collect();
        if !inputs.is_empty() && family != Family::Bridge && !policies::is_own(&name, own_table) {
            let (rules, sets) = (connection.rules(family, &name).await?, read_sets(&connection, family, &name).await?);
            tables.push(Table { family, name, inputs, rules, sets });
        }
    }
    Ok(tables)
}

async fn read_sets(connection: &Nftables, family: Family, table: &str) -> netlink::Result<BTreeMap<String, Set>> {
    let mut sets = BTreeMap::new();
    for (name, has_intervals) in connection.sets(family, table).await? {
        let lists = connection.elements(family, table, &name).await?;
        let elements = lists.iter().flat_map(|list| attributes::read(list)).map(|(_, element)| Element {
            key: value(element, 1).unwrap_or_default().to_vec(),
            last: value(element, 10).map(<[u8]>::to_vec),
            ends_interval: number(element, 3).is_some_and(|flags| flags & 1 != 0),
            verdict: find(element, 2).and_then(Verdict::read),
        });
        sets.insert(name, Set { has_intervals, elements: elements.collect() });
    }
    Ok(sets)
}

/// The bytes of a data attribute.
fn value(data: &[u8], kind: u16) -> Option<&[u8]> {
    find(find(data, kind)?, 1)
}

impl Table {
    pub(super) fn verdicts(&self, packet: &Packet) -> Vec<InboundVerdict> {
        let mut steps = Steps::default();
        for rule in &self.rules {
            steps.chains.entry(rule.chain.clone()).or_default().extend(step(&rule.expressions, &self.sets, packet));
        }
        let (table, port) = (format!("{} {}", self.family.name(), self.name), packet.destination.port());
        let verdict = |(chain, drops): &(String, bool)| {
            // iptables cannot list a table to which `nft` has added rules.
            let command = match (table.as_str(), chain.as_str()) {
                ("ip filter", "INPUT") => format!("iptables -I INPUT -p tcp --dport {port} -j ACCEPT"),
                ("ip6 filter", "INPUT") => format!("ip6tables -I INPUT -p tcp --dport {port} -j ACCEPT"),
                _ => format!("nft insert rule {table} {chain} tcp dport {port} accept"),
            };
            steps.verdict((chain, *drops), &format!("table {table}"), port, command)
        };
        self.inputs.iter().map(verdict).collect()
    }
}

impl Set {
    fn key_length(&self) -> usize {
        self.elements.iter().map(|element| element.key.len()).max().unwrap_or(0)
    }

    /// An element without a key is the catch-all element.
    fn find(&self, key: &[u8]) -> Option<&Element> {
        let mut elements = self.elements.iter().filter(|element| !element.key.is_empty());
        let found = if self.elements.iter().any(|element| element.last.is_some()) {
            elements.find(|element| {
                let bounds = element.key.chunks(4).zip(element.last.as_ref().unwrap_or(&element.key).chunks(4));
                key.chunks(4).zip(bounds).all(|(field, (first, last))| first <= field && field <= last)
            })
        } else if self.has_intervals {
            let before = elements.filter(|element| element.key.as_slice() <= key);
            before.max_by_key(|element| (&element.key, !element.ends_interval)).filter(|element| !element.ends_interval)
        } else {
            elements.find(|element| element.key == key)
        };
        found.or_else(|| self.elements.iter().find(|element| element.key.is_empty()))
    }
}

/// Where the content of a register comes from. In a concatenation, the last variant wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    #[default]
    Other,
    Port,
    Client,
    Unknown,
}

/// The kernel's sixteen 32-bit data registers.
#[derive(Default)]
struct Registers {
    words: [([u8; 4], Origin); 16],
}

impl Registers {
    fn index(register: u32) -> usize {
        // The numbers 1 to 4 are 128-bit registers, and 8 is the first 32-bit register.
        (if register < 8 { register.saturating_sub(1) * 4 } else { register - 8 }) as usize
    }

    fn store(&mut self, register: u32, bytes: &[u8], origin: Origin) {
        for (word, chunk) in self.words.iter_mut().skip(Self::index(register)).zip(bytes.chunks(4)) {
            *word = ([0; 4], origin);
            word.0[..chunk.len()].copy_from_slice(chunk);
        }
    }

    fn load(&self, register: u32, length: usize) -> (Vec<u8>, Origin) {
        let words = || self.words.iter().skip(Self::index(register)).take(length.div_ceil(4).max(1));
        let origin = words().map(|(_, origin)| *origin).max().unwrap_or(Origin::Unknown);
        (words().flat_map(|(bytes, _)| *bytes).take(length).collect(), origin)
    }
}

struct Evaluation<'a> {
    packet: &'a Packet,
    sets: &'a BTreeMap<String, Set>,
    registers: Registers,
    conditions: Conditions,
    action: Action,
}

fn step(expressions: &[u8], sets: &BTreeMap<String, Set>, packet: &Packet) -> Option<Step> {
    let (registers, conditions) = (Registers::default(), Conditions::default());
    let mut rule = Evaluation { packet, sets, registers, conditions, action: Action::Nothing };
    for (_, expression) in attributes::read(expressions) {
        let name = find(expression, 1).map(attributes::text).unwrap_or_default();
        if rule.execute(&name, find(expression, 2).unwrap_or_default()).is_none() {
            rule.conditions.require(None);
        }
    }
    rule.conditions.step(rule.action)
}

fn action(verdict: Verdict) -> Action {
    match verdict {
        Verdict::Accept => Action::Accept,
        Verdict::Drop => Action::Deny,
        Verdict::Return => Action::Return,
        Verdict::Jump(chain) => Action::Jump(chain),
        Verdict::Goto(chain) => Action::Goto(chain),
    }
}

impl Evaluation<'_> {
    /// Returns `None` if the expression is not supported.
    fn execute(&mut self, name: &str, data: &[u8]) -> Option<()> {
        match name {
            // Without a destination register, the expression sets a value.
            "meta" | "ct" | "payload" | "fib" => {
                if let Some(register) = number(data, 1) {
                    let (bytes, origin) = self.field(name, data).unwrap_or((vec![0; 4], Origin::Unknown));
                    self.registers.store(register, &bytes, origin);
                }
            }
            "immediate" => match value(data, 2) {
                Some(bytes) => self.registers.store(number(data, 1)?, bytes, Origin::Other),
                None => self.action = find(data, 2).and_then(Verdict::read).map_or(Action::Nothing, action),
            },
            "bitwise" => {
                let (mask, xor) = (value(data, 4)?, value(data, 5)?);
                let (bytes, origin) = self.registers.load(number(data, 1)?, mask.len());
                let bytes = bytes.iter().zip(mask).zip(xor).map(|((byte, mask), xor)| (byte & mask) ^ xor);
                self.registers.store(number(data, 2)?, &bytes.collect::<Vec<u8>>(), origin);
            }
            "cmp" => {
                let operand = value(data, 3)?;
                let (bytes, origin) = self.registers.load(number(data, 1)?, operand.len());
                let order = bytes.as_slice().cmp(operand);
                let results =
                    [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];
                self.record(origin, *results.get(number(data, 2)? as usize)?);
            }
            "range" => {
                let (first, last) = (value(data, 3)?, value(data, 4)?);
                let (bytes, origin) = self.registers.load(number(data, 1)?, first.len());
                self.record(origin, (first..=last).contains(&bytes.as_slice()) == (number(data, 2)? == 0));
            }
            "lookup" => self.look_up(data)?,
            // Only `limit rate over` has a flag.
            "limit" => self.conditions.require(Some(number(data, 5).unwrap_or_default() == 0)),
            "dynset" if find(data, 7).or(find(data, 10)).is_some() => self.conditions.select_clients(false),
            "connlimit" => self.conditions.select_clients(false),
            "reject" => self.action = Action::Deny,
            "target" if attributes::text(find(data, 1)?) == "REJECT" => self.action = Action::Deny,
            "match" => self.extension(&attributes::text(find(data, 1)?), number(data, 2)?, find(data, 3)?)?,
            "counter" | "log" | "target" | "dynset" | "objref" | "notrack" | "last" => {}
            _ => return None,
        }
        Some(())
    }

    fn record(&mut self, origin: Origin, holds: bool) {
        match origin {
            Origin::Other => self.conditions.require(Some(holds)),
            Origin::Port => self.conditions.require_port(Some(holds)),
            Origin::Client => self.conditions.select_clients(holds),
            Origin::Unknown => self.conditions.require(None),
        }
    }

    fn look_up(&mut self, data: &[u8]) -> Option<()> {
        let sets = self.sets;
        let set = sets.get(&attributes::text(find(data, 1)?))?;
        let (key, origin) = self.registers.load(number(data, 2)?, set.key_length());
        let found = set.find(&key);
        let is_inverted = number(data, 5).is_some_and(|flags| flags & 1 != 0);
        self.record(origin, found.is_some() != is_inverted);
        match number(data, 3) {
            Some(0) if origin == Origin::Unknown => self.action = Action::Goto(super::ANY_VERDICT.to_owned()),
            Some(0) => self.action = found.and_then(|found| found.verdict.clone()).map_or(Action::Nothing, action),
            Some(register) => self.registers.store(register, &[0; 4], Origin::Unknown),
            None => {}
        }
        Some(())
    }

    /// The value that a load expression reads from the packet. The host's address stands for a client in its subnet.
    fn field(&self, expression: &str, data: &[u8]) -> Option<(Vec<u8>, Origin)> {
        let Packet { destination, interface, interface_index } = self.packet;
        let (ip, family, ether_type) = match destination.ip() {
            IpAddr::V4(ip) => (ip.octets().to_vec(), Family::Ip, [0x08, 0x00]),
            IpAddr::V6(ip) => (ip.octets().to_vec(), Family::Ip6, [0x86, 0xdd]),
        };
        let word = |number: u32| number.to_ne_bytes().to_vec();
        let bytes = match (expression, number(data, 2)?) {
            ("meta", meta::PROTOCOL) => ether_type.to_vec(),
            ("meta", meta::NFPROTO) => vec![family as u8],
            ("meta", meta::L4PROTO) => vec![TCP],
            ("meta", meta::IIF) | ("fib", 1) => word(*interface_index),
            ("meta", meta::IIFNAME) => interface.bytes().chain([0; 16]).take(16).collect(),
            ("meta", meta::MARK | meta::PKTTYPE) | ("ct", ct::STATUS) => word(0),
            ("ct", ct::STATE) => word(NEW.into()),
            ("fib", 3) => word(if number(data, 3)? & 1 == 0 { LOCAL } else { UNICAST }.into()),
            ("payload", base) => {
                let (offset, length) = (number(data, 3)? as usize, number(data, 4)? as usize);
                // The header (link, network or transport), the offset, the value and the origin.
                let (protocol, source) = if destination.is_ipv4() { (9, 12) } else { (6, 8) };
                let fields = [
                    (0, 6, vec![0; 6], Origin::Client),
                    (1, protocol, vec![TCP], Origin::Other),
                    (1, source, ip.clone(), Origin::Client),
                    (1, source + ip.len(), ip, Origin::Other),
                    (2, 0, 50_000_u16.to_be_bytes().to_vec(), Origin::Other),
                    (2, 2, destination.port().to_be_bytes().to_vec(), Origin::Port),
                    (2, 13, vec![SYN], Origin::Other),
                ];
                let field = fields.iter().find(|field| field.0 == base && field.1 == offset && length <= field.2.len());
                let unknown = (vec![0; length], Origin::Unknown);
                return Some(field.map_or(unknown, |(_, _, bytes, origin)| (bytes[..length].to_vec(), *origin)));
            }
            _ => return None,
        };
        Some((bytes, Origin::Other))
    }

    /// Evaluates an iptables match. `info` is its C structure.
    fn extension(&mut self, name: &str, revision: u32, info: &[u8]) -> Option<()> {
        let short = |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let long = |offset: usize| Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        let port = self.packet.destination.port();
        let conditions = &mut self.conditions;
        match (name, revision) {
            ("comment" | "limit", _) => {}
            ("tcp", 0) => {
                let [_, mask, flags, inverted] = *info.get(8..)?.first_chunk::<4>()?;
                if (short(0)?, short(2)?) != (0, u16::MAX) {
                    conditions.select_clients(false);
                }
                if (short(4)?, short(6)?) != (0, u16::MAX) {
                    conditions.require_port(Some((short(4)?..=short(6)?).contains(&port) == (inverted & 2 == 0)));
                }
                conditions.require(Some((SYN & mask == flags) == (inverted & 4 == 0)));
            }
            ("multiport", 1) if info.first() == Some(&0) => conditions.select_clients(false),
            ("multiport", 1) => {
                let mut is_listed = false;
                for index in 0..usize::from(*info.get(1)?) {
                    // A flag marks the first port of a range.
                    let last = index + usize::from(*info.get(32 + index)? != 0);
                    is_listed |= (short(2 + 2 * index)?..=short(2 + 2 * last)?).contains(&port);
                }
                conditions.require_port(Some(is_listed == (*info.get(47)? == 0)));
            }
            // The flags must select only the state. Bit 13 marks a rule that was written with `-m state`.
            ("conntrack", 2 | 3) if short(146)? & !(1 << 13) == 1 => {
                conditions.require(Some((short(150)? & NEW != 0) == (short(148)? & 1 == 0)));
            }
            ("state", 0) => conditions.require(Some(long(0)? & u32::from(NEW) != 0)),
            ("mark", 1) => conditions.require(Some((long(0)? == 0) == (*info.get(8)? == 0))),
            ("addrtype", 1) => {
                for (types, own, inverted) in [(short(0)?, UNICAST, long(4)? & 1), (short(2)?, LOCAL, long(4)? & 2)] {
                    conditions.require(Some(types == 0 || (types & (1 << own) != 0) == (inverted == 0)));
                }
            }
            _ if CLIENT_MATCHES.contains(&name) => conditions.select_clients(false),
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn element(port: u16, ends_interval: bool) -> Element {
        Element { key: port.to_be_bytes().to_vec(), last: None, ends_interval, verdict: None }
    }

    #[test]
    fn finds_keys_in_plain_and_interval_sets() {
        let members = |set: &Set| [21, 22, 79, 80, 90, 91].map(|port: u16| set.find(&port.to_be_bytes()).is_some());
        let plain = Set { has_intervals: false, elements: vec![element(22, false), element(80, false)] };
        assert_eq!(members(&plain), [false, true, false, true, false, false]);
        let elements = [(0, true), (22, false), (23, true), (80, false), (91, true)];
        let intervals = Set { has_intervals: true, elements: elements.map(|(port, end)| element(port, end)).into() };
        assert_eq!(members(&intervals), [false, true, false, true, true, false]);
    }

    #[test]
    fn a_concatenation_with_an_unknown_part_is_unknown() {
        let mut registers = Registers::default();
        registers.store(1, &[0, 80], Origin::Port);
        registers.store(9, &[0], Origin::Unknown);
        assert_eq!(registers.load(8, 2), (vec![0, 80], Origin::Port));
        assert_eq!(registers.load(1, 8).1, Origin::Unknown);
    }
}
