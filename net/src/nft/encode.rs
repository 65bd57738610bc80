//! Encodes changes of the ruleset model as nftables expressions. Register allocation is confined to this module.

use ipnet::IpNet;

use super::diff::Change;
use super::model::{Action, ChainKind, Data, End, Fields, Hook, MASQUERADE_BIT, Match, Rule, SetName, key};
use crate::config::Protocol;
use crate::netlink::expression::{Base as Header, Expression, Fib, Op, Register, Verdict, ct, meta};
use crate::netlink::nftables::{Base, Batch, Element, Family, Hook as WireHook, Maps, Set, Target, Type};

/// Elements per netlink message. This keeps the attribute well below its 16-bit length limit.
const CHUNK: usize = 400;

/// Maximum size of the affinity set. Further clients are balanced without affinity.
const AFFINITY_LIMIT: u32 = 262_144;

const ICMP_PORT_UNREACHABLE: u8 = 3;
const ICMPV6_PORT_UNREACHABLE: u8 = 4;

/// The register for comparisons.
const FIRST: Register = Register::FIRST;

/// The registers in which lookup keys are built. IDs and ports take one each.
const KEY: [Register; 2] = [Register::word(0), Register::word(1)];

/// An IP family's header offsets, register layout and ICMP code.
struct Layout {
    /// Its NFPROTO number.
    protocol: u32,
    /// The ICMP code for port unreachable.
    port_unreachable: u8,
    /// The address size in bytes.
    width: u32,
    source: u32,
    destination: u32,
    /// The registers that follow an address at the start of a key.
    rest: [Register; 2],
    /// The registers for a lookup's result: address and port.
    result: [Register; 2],
}

const IPV4: Layout = Layout {
    protocol: 2,
    port_unreachable: ICMP_PORT_UNREACHABLE,
    width: 4,
    source: 12,
    destination: 16,
    rest: [Register::word(1), Register::word(2)],
    result: [Register::word(4), Register::word(5)],
};

const IPV6: Layout = Layout {
    protocol: 10,
    port_unreachable: ICMPV6_PORT_UNREACHABLE,
    width: 16,
    source: 8,
    destination: 24,
    rest: [Register::word(4), Register::word(5)],
    result: [Register::word(8), Register::word(12)],
};

/// Identifies one of rk's tables.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableRef<'a> {
    pub(crate) family: Family,
    pub(crate) table: &'a str,
}

impl TableRef<'_> {
    fn is_ipv6(self) -> bool {
        self.family == Family::Ip6
    }

    fn layout(self) -> &'static Layout {
        if self.is_ipv6() { &IPV6 } else { &IPV4 }
    }
}

/// Appends one change to the batch.
pub(super) fn append(batch: Batch, table_ref: TableRef<'_>, change: &Change<'_>) -> Batch {
    let TableRef { family, table } = table_ref;
    match change {
        Change::AddSet(name) => add_set(batch, table_ref, *name),
        Change::AddChain(name, kind) => batch.add_chain(family, table, name, base(*kind)),
        Change::FlushChain(name) => batch.flush_chain(family, table, name),
        Change::RemoveChain(name) => batch.delete_chain(family, table, name),
        Change::AddRule(chain, spec) => {
            batch.add_rule(family, (table, chain), &rule(table_ref.layout(), spec), spec.comment.as_deref())
        }
        Change::AddElements(name, elements) => {
            let elements: Vec<_> = elements.iter().map(|(key, data)| element(key, data)).collect();
            let table_ref = (table, name.as_str());
            elements.chunks(CHUNK).fold(batch, |batch, chunk| batch.add_elements(family, table_ref, chunk))
        }
        Change::RemoveElements(name, elements) => {
            let keyed = |element| Element { target: Target::Nothing, ..element };
            let elements: Vec<_> = elements.iter().map(|(key, data)| keyed(element(key, data))).collect();
            let table_ref = (table, name.as_str());
            elements.chunks(CHUNK).fold(batch, |batch, chunk| batch.delete_elements(family, table_ref, chunk))
        }
    }
}

fn add_set(batch: Batch, table_ref: TableRef<'_>, name: SetName) -> Batch {
    use Type as T;
    let address = if table_ref.is_ipv6() { T::IPV6 } else { T::IPV4 };
    let endpoint = [address, T::PORT];
    let to_endpoint = Maps::Values(&endpoint);
    let (by_address, by_port) = ([address, T::PROTOCOL, T::PORT], [T::PROTOCOL, T::PORT]);
    let (key, maps): (&[Type], _) = match name {
        SetName::ClusterIps => (&[address], Maps::Nothing),
        SetName::Hairpin | SetName::Themselves => (&[address, address], Maps::Nothing),
        SetName::Services | SetName::Unserved => (&by_address, Maps::Verdicts),
        SetName::NodePorts | SetName::UnservedNodePorts => (&by_port, Maps::Verdicts),
        SetName::HostPorts => (&by_port, to_endpoint),
        SetName::HostAddressPorts => (&by_address, to_endpoint),
        SetName::Endpoints | SetName::MoreEndpoints(_) => (&[T::MARK, T::MARK], to_endpoint),
        SetName::EndpointChains => (&[T::MARK, T::MARK], Maps::Verdicts),
        SetName::IngressPods | SetName::EgressPods | SetName::IngressPassed | SetName::EgressPassed => {
            (&[address], Maps::Verdicts)
        }
        // The group ID is stored as an IPv4-typed field.
        SetName::PeerAddresses | SetName::PeerRanges => (&[T::IPV4, address], Maps::Nothing),
        SetName::Affinity => (&[T::MARK, address], Maps::Nothing),
    };
    let has_ranges = name == SetName::PeerRanges;
    let dynamic_size = (name == SetName::Affinity).then_some(AFFINITY_LIMIT);
    batch.add_set(table_ref.family, table_ref.table, Set { name: name.as_str(), key, maps, has_ranges, dynamic_size })
}

fn element<'a>(key: &'a [u8], data: &Data) -> Element<'a> {
    let (last, target) = match data {
        Data::None => (None, Target::Nothing),
        Data::Through(last) => {
            let group = key.get(..4).unwrap_or_default();
            (Some([group, &key::address(*last)].concat()), Target::Nothing)
        }
        Data::Drop => (None, Target::Verdict(Verdict::Drop)),
        Data::Goto(chain) => (None, Target::Verdict(Verdict::Goto(chain.clone()))),
        Data::Endpoint(ip, port) => (None, Target::Value(key::endpoint(*ip, *port))),
    };
    Element { key, last, target }
}

fn base(kind: ChainKind) -> Option<Base> {
    let (kind, hook, priority) = match kind {
        ChainKind::Regular => return None,
        ChainKind::Filter(hook, priority) => ("filter", hook, priority),
        ChainKind::Nat(hook, priority) => ("nat", hook, priority),
    };
    let hook = match hook {
        Hook::Prerouting => WireHook::Prerouting,
        Hook::Input => WireHook::Input,
        Hook::Forward => WireHook::Forward,
        Hook::Output => WireHook::Output,
        Hook::Postrouting => WireHook::Postrouting,
    };
    Some(Base { kind, hook, priority })
}

fn rule(layout: &Layout, spec: &Rule) -> Vec<Expression> {
    let mut rule = Vec::new();
    for condition in &spec.matches {
        encode_match(&mut rule, layout, condition);
    }
    encode_action(&mut rule, layout, &spec.action);
    rule
}

/// Loads a value into the first register and compares it.
fn compare(rule: &mut Vec<Expression>, load: Expression, op: Op, value: &[u8]) {
    rule.extend([load, Expression::compare(FIRST, op, value)]);
}

/// Matches if any of the bits is set.
fn has(rule: &mut Vec<Expression>, load: Expression, bits: u32) {
    let none = [0; 4];
    let mask = Expression::bitwise(FIRST, &bits.to_ne_bytes(), &none);
    rule.extend([load, mask, Expression::compare(FIRST, Op::Unequal, &none)]);
}

fn encode_match(rule: &mut Vec<Expression>, layout: &Layout, condition: &Match) {
    const ESTABLISHED_OR_RELATED: u32 = 2 | 4;
    const NEW: u32 = 8;
    const INVALID: u32 = 1;
    const DESTINATION_TRANSLATED: u32 = 1 << 5;
    const LOCAL: u32 = 2;
    let state = || Expression::ct(ct::STATE, FIRST);
    let fib = |end| Expression::fib(end, FIRST);
    match condition {
        Match::Source(net) => within(rule, layout, End::Source, *net, Op::Equal),
        Match::NotSource(net) => within(rule, layout, End::Source, *net, Op::Unequal),
        Match::SourceUpTo(ip) => compare(rule, layout.address(End::Source, FIRST), Op::AtMost, &key::address(*ip)),
        Match::Destination(net) => within(rule, layout, End::Destination, *net, Op::Equal),
        Match::NotDestination(net) => within(rule, layout, End::Destination, *net, Op::Unequal),
        Match::InterfaceIn(name) => interface(rule, meta::IIFNAME, name, Op::Equal),
        Match::InterfaceInNot(name) => interface(rule, meta::IIFNAME, name, Op::Unequal),
        Match::InterfaceOut(name) => interface(rule, meta::OIFNAME, name, Op::Equal),
        Match::InterfaceOutNot(name) => interface(rule, meta::OIFNAME, name, Op::Unequal),
        Match::DestinationIsLocal => compare(rule, fib(Fib::Destination), Op::Equal, &LOCAL.to_ne_bytes()),
        Match::DestinationIsNotLocal => compare(rule, fib(Fib::Destination), Op::Unequal, &LOCAL.to_ne_bytes()),
        Match::SourceIsLocal => compare(rule, fib(Fib::Source), Op::Equal, &LOCAL.to_ne_bytes()),
        Match::ReversePathFails => compare(rule, Expression::reverse_path(FIRST), Op::Equal, &[0; 4]),
        Match::NewConnection => has(rule, state(), NEW),
        Match::InvalidConnection => has(rule, state(), INVALID),
        Match::EstablishedConnection => has(rule, state(), ESTABLISHED_OR_RELATED),
        Match::DestinationTranslated => has(rule, Expression::ct(ct::STATUS, FIRST), DESTINATION_TRANSLATED),
        Match::Marked => {
            let bit = MASQUERADE_BIT.to_ne_bytes();
            rule.extend([Expression::meta(meta::MARK, FIRST), Expression::bitwise(FIRST, &bit, &[0; 4])]);
            rule.push(Expression::compare(FIRST, Op::Equal, &bit));
        }
        Match::SocketUser(user) => compare(rule, Expression::meta(meta::SKUID, FIRST), Op::Equal, &user.to_ne_bytes()),
        Match::InSet(fields, set) => {
            load(rule, layout, *fields);
            rule.push(Expression::lookup(set.as_str(), KEY[0], None));
        }
        Match::HasAffinity(endpoint) => {
            client(rule, layout, *endpoint);
            rule.push(Expression::lookup(SetName::Affinity.as_str(), KEY[0], None));
        }
        Match::NeighbourDiscovery => neighbour_discovery(rule),
        Match::Ports(protocol, first, last) => ports(rule, *protocol, *first, *last),
        Match::Peer(end, group, set) => {
            let group = Expression::immediate(&group.to_be_bytes(), KEY[0]);
            rule.extend([group, layout.address(*end, KEY[1]), Expression::lookup(set.as_str(), KEY[0], None)]);
        }
    }
}

fn within(rule: &mut Vec<Expression>, layout: &Layout, end: End, net: IpNet, op: Op) {
    let (network, mask) = (key::address(net.network()), key::address(net.netmask()));
    rule.push(layout.address(end, FIRST));
    if net.prefix_len() < net.max_prefix_len() {
        rule.push(Expression::bitwise(FIRST, &mask, &vec![0; mask.len()]));
    }
    rule.push(Expression::compare(FIRST, op, &network));
}

fn interface(rule: &mut Vec<Expression>, key: u32, name: &str, op: Op) {
    compare(rule, Expression::meta(key, FIRST), op, &key::interface(name));
}

fn ports(rule: &mut Vec<Expression>, protocol: Protocol, first: u16, last: u16) {
    let is = |op, port: u16| Expression::compare(KEY[0], op, &port.to_be_bytes());
    compare(rule, Expression::meta(meta::L4PROTO, FIRST), Op::Equal, &[protocol.number()]);
    rule.push(Expression::payload(Header::Transport, 2, 2, KEY[0]));
    if first == last {
        rule.push(is(Op::Equal, first));
    } else {
        rule.extend([is(Op::AtLeast, first), is(Op::AtMost, last)]);
    }
}

/// Matches the ICMPv6 types from router solicitation to redirect.
fn neighbour_discovery(rule: &mut Vec<Expression>) {
    const ICMPV6: u8 = 58;
    let is = |op, kind: u8| Expression::compare(KEY[0], op, &[kind]);
    compare(rule, Expression::meta(meta::L4PROTO, FIRST), Op::Equal, &[ICMPV6]);
    rule.push(Expression::payload(Header::Transport, 0, 1, KEY[0]));
    rule.extend([is(Op::AtLeast, 133), is(Op::AtMost, 137)]);
}

impl Layout {
    fn address(&self, end: End, to: Register) -> Expression {
        let offset = match end {
            End::Source => self.source,
            End::Destination => self.destination,
        };
        Expression::payload(Header::Network, offset, self.width, to)
    }
}

fn encode_action(rule: &mut Vec<Expression>, layout: &Layout, action: &Action) {
    let verdict = |verdict| Expression::verdict(&verdict);
    match action {
        Action::Accept => rule.push(verdict(Verdict::Accept)),
        Action::Drop => rule.push(verdict(Verdict::Drop)),
        Action::Reject => rule.push(Expression::reject(layout.port_unreachable)),
        Action::Return => rule.push(verdict(Verdict::Return)),
        Action::Jump(chain) => rule.push(verdict(Verdict::Jump(chain.clone()))),
        Action::Goto(chain) => rule.push(verdict(Verdict::Goto(chain.clone()))),
        Action::Mark => mark(rule, MASQUERADE_BIT),
        Action::Masquerade => {
            // Clear the mark first: an encapsulated packet keeps it and would be masqueraded again.
            mark(rule, 0);
            rule.push(Expression::masquerade());
        }
        Action::TranslateSource(ip) => {
            rule.push(Expression::immediate(&key::address(*ip), FIRST));
            rule.push(Expression::translate_source(layout.protocol, FIRST));
        }
        Action::Dispatch(fields, map) => {
            load(rule, layout, *fields);
            rule.push(Expression::lookup(map.as_str(), KEY[0], Some(Register::VERDICT)));
        }
        Action::Translate(fields, map) => {
            load(rule, layout, *fields);
            translate(rule, layout, Some(*map));
        }
        Action::Balance { group, size } => {
            choice(rule, *group, *size);
            translate(rule, layout, Some(SetName::endpoints_of(*group)));
        }
        Action::Choose { group, size } => {
            choice(rule, *group, *size);
            let map = SetName::EndpointChains.as_str();
            rule.push(Expression::lookup(map, KEY[0], Some(Register::VERDICT)));
        }
        Action::UpdateAffinity { endpoint, keep } => {
            client(rule, layout, *endpoint);
            rule.push(Expression::update_set(SetName::Affinity.as_str(), KEY[0], *keep));
        }
        Action::TranslateTo(ip, port) => {
            let [address, number] = layout.result;
            rule.push(Expression::immediate(&key::address(*ip), address));
            rule.push(Expression::immediate(&port.to_be_bytes(), number));
            translate(rule, layout, None);
        }
    }
}

/// Sets the masquerade bit of the packet mark to `value`.
fn mark(rule: &mut Vec<Expression>, value: u32) {
    let others = !MASQUERADE_BIT;
    rule.push(Expression::meta(meta::MARK, FIRST));
    rule.push(Expression::bitwise(FIRST, &others.to_ne_bytes(), &value.to_ne_bytes()));
    rule.push(Expression::set_meta(meta::MARK, FIRST));
}

/// Loads the fields into the key registers, each aligned to a register.
fn load(rule: &mut Vec<Expression>, layout: &Layout, fields: Fields) {
    let source = |to| layout.address(End::Source, to);
    let destination = |to| layout.address(End::Destination, to);
    let protocol = |to| Expression::meta(meta::L4PROTO, to);
    let port = |to| Expression::payload(Header::Transport, 2, 2, to);
    let ([first, second], [after, last]) = (KEY, layout.rest);
    match fields {
        Fields::Source => rule.push(source(first)),
        Fields::Destination => rule.push(destination(first)),
        Fields::SourceDestination => rule.extend([source(first), destination(after)]),
        Fields::ProtocolPort => rule.extend([protocol(first), port(second)]),
        Fields::DestinationProtocolPort => rule.extend([destination(first), protocol(after), port(last)]),
    }
}

/// Loads the key of a random member of a group.
fn choice(rule: &mut Vec<Expression>, group: u32, size: u32) {
    rule.extend([number_in_key(group), Expression::random(size, KEY[1])]);
}

/// Loads the affinity key: endpoint ID and client address.
fn client(rule: &mut Vec<Expression>, layout: &Layout, endpoint: u32) {
    rule.extend([number_in_key(endpoint), layout.address(End::Source, KEY[1])]);
}

fn number_in_key(number: u32) -> Expression {
    Expression::immediate(&number.to_ne_bytes(), KEY[0])
}

/// DNAT to the address and port in [`Layout::result`], after looking them up in `map` if given.
fn translate(rule: &mut Vec<Expression>, layout: &Layout, map: Option<SetName>) {
    let [address, port] = layout.result;
    rule.extend(map.map(|map| Expression::lookup(map.as_str(), KEY[0], Some(address))));
    rule.push(Expression::translate(layout.protocol, address, port));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_and_result_registers_are_contiguous() {
        for layout in [IPV4, IPV6] {
            let words = layout.width / 4;
            assert_eq!(layout.rest, [Register::word(words), Register::word(words + 1)]);
            let answer = (0..16).find(|at| Register::word(*at) == layout.result[0]).unwrap();
            assert!(answer >= 2 * words, "the longest key is two addresses");
            assert_eq!(layout.result[1], Register::word(answer + words));
        }
    }
}
