//! Translates the conditions of a rule into iptables arguments. Pure.
//!
//! Vendor kernels lack ipset and the `iprange` match, and a rule can name only one source and one destination. So a rule
//! becomes a list of alternatives, with one for each CIDR or set element.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};

use super::translate::Translation;
use crate::config::Protocol;
use crate::nft::model::{End, Fields, MASQUERADE_BIT, Match};

/// The arguments that select the packets with a set element's key, and their protocol if the key has one.
pub(super) fn of_key(fields: Fields, key: &[u8]) -> Option<(String, Option<Protocol>)> {
    let with_port = |bytes: &[u8]| {
        let &[number, _, _, _, high, low, ..] = bytes else { return None };
        let protocol = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter().find(|one| one.number() == number)?;
        let port = u16::from_be_bytes([high, low]);
        Some((ports(protocol, port, port), Some(protocol)))
    };
    match fields {
        Fields::Source => Some((format!("-s {} ", address(key)?), None)),
        Fields::Destination => Some((format!("-d {} ", address(key)?), None)),
        Fields::SourceDestination => {
            let (source, destination) = key.split_at(key.len() / 2);
            Some((format!("-s {} -d {} ", address(source)?, address(destination)?), None))
        }
        Fields::ProtocolPort => with_port(key),
        Fields::DestinationProtocolPort => {
            let (ip, port) = key.split_at(key.len().checked_sub(8)?);
            let (port, protocol) = with_port(port)?;
            Some((format!("-d {} {port}", address(ip)?), protocol))
        }
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes).map(IpAddr::from).or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

pub(super) fn protocol_name(protocol: Protocol) -> String {
    protocol.name().to_lowercase()
}

fn ports(protocol: Protocol, first: u16, last: u16) -> String {
    // Vendor kernels also lack the `sctp` match.
    let option = if protocol == Protocol::Sctp { "-m multiport --dports" } else { "--dport" };
    let range = if first == last { first.to_string() } else { format!("{first}:{last}") };
    format!("-p {} {option} {range} ", protocol_name(protocol))
}

/// The alternatives, each of which is empty or ends with a space. There are none if no packet can match.
pub(super) fn alternatives(translation: &Translation<'_>, matches: &[Match]) -> Vec<String> {
    let others = matches.iter().map(|condition| of_match(translation, condition));
    let parts = [cidrs(matches, End::Source), cidrs(matches, End::Destination)].into_iter().chain(others);
    parts.fold(vec![String::new()], |starts, ends| {
        starts.iter().flat_map(|start| ends.iter().map(move |end| format!("{start}{end}"))).collect()
    })
}

fn of_match(translation: &Translation<'_>, condition: &Match) -> Vec<String> {
    let state = |states: &str| format!("-m conntrack --ctstate {states} ");
    let one = match condition {
        Match::Source(_) | Match::NotSource(_) | Match::Destination(_) | Match::NotDestination(_) => String::new(),
        Match::SourceUpTo(last) => {
            let first = if last.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            return select(End::Source, range(first, *last));
        }
        Match::InterfaceIn(name) => format!("-i {name} "),
        Match::InterfaceInNot(name) => format!("! -i {name} "),
        Match::InterfaceOut(name) => format!("-o {name} "),
        Match::InterfaceOutNot(name) => format!("! -o {name} "),
        Match::DestinationIsLocal => "-m addrtype --dst-type LOCAL ".to_owned(),
        Match::DestinationIsNotLocal => "-m addrtype ! --dst-type LOCAL ".to_owned(),
        Match::ReversePathFails if translation.extensions.rpfilter => "-m rpfilter --invert ".to_owned(),
        Match::ReversePathFails => return Vec::new(),
        Match::NewConnection => state("NEW"),
        Match::InvalidConnection => state("INVALID"),
        Match::EstablishedConnection => state("ESTABLISHED,RELATED"),
        Match::DestinationTranslated => state("DNAT"),
        Match::Marked => format!("-m mark --mark {MASQUERADE_BIT:#x}/{MASQUERADE_BIT:#x} "),
        Match::SocketUser(user) if translation.extensions.owner => format!("-m owner --uid-owner {user} "),
        // Only the proxy's source address depends on the user, and any local process could bind to that address.
        Match::SocketUser(_) | Match::SourceIsLocal => "-m addrtype --src-type LOCAL ".to_owned(),
        Match::InSet(fields, set) => {
            return translation.elements(*set, &[]).filter_map(|(key, _)| Some(of_key(*fields, key)?.0)).collect();
        }
        Match::HasAffinity(endpoint) => {
            let check = |(name, seconds)| format!("-m recent --name {name} --rcheck --seconds {seconds} --reap ");
            return translation.affinity_list(*endpoint).map(check).into_iter().collect();
        }
        Match::NeighbourDiscovery => {
            return (133..=137).map(|kind| format!("-p icmpv6 --icmpv6-type {kind} ")).collect();
        }
        Match::Ports(protocol, first, last) => ports(*protocol, *first, *last),
        Match::Peer(..) => {
            debug_assert!(false, "policies for iptables have no sets of peers");
            return Vec::new();
        }
    };
    vec![one]
}

/// The smallest list of CIDRs that covers the addresses from `first` to `last`.
fn range(first: IpAddr, last: IpAddr) -> Vec<IpNet> {
    match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect(),
        _ => Vec::new(),
    }
}

fn option(end: End) -> &'static str {
    if end == End::Source { "-s" } else { "-d" }
}

fn select(end: End, cidrs: Vec<IpNet>) -> Vec<String> {
    cidrs.into_iter().map(|cidr| format!("{} {cidr} ", option(end))).collect()
}

/// Combines the rule's CIDR conditions for one address.
fn cidrs(matches: &[Match], end: End) -> Vec<String> {
    let conditions = matches.iter().filter_map(|condition| match (condition, end) {
        (Match::Source(cidr), End::Source) | (Match::Destination(cidr), End::Destination) => Some((*cidr, true)),
        (Match::NotSource(cidr), End::Source) | (Match::NotDestination(cidr), End::Destination) => Some((*cidr, false)),
        _ => None,
    });
    match conditions.collect::<Vec<_>>()[..] {
        [] => vec![String::new()],
        [(cidr, false)] => vec![format!("! {} {cidr} ", option(end))],
        ref all @ [(first, _), ..] => select(end, matching(IpNet::new_assert(first.addr(), 0).trunc(), all)),
    }
}

/// The parts of `block` that are inside or outside of each CIDR, as its condition says.
fn matching(block: IpNet, conditions: &[(IpNet, bool)]) -> Vec<IpNet> {
    let is_decided = |cidr: &IpNet| cidr.contains(&block) || !block.contains(cidr);
    if conditions.iter().any(|(cidr, is_inside)| is_decided(cidr) && cidr.contains(&block) != *is_inside) {
        return Vec::new();
    }
    if conditions.iter().all(|(cidr, _)| is_decided(cidr)) {
        return vec![block];
    }
    block.subnets(block.prefix_len() + 1).into_iter().flatten().flat_map(|half| matching(half, conditions)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combines_cidr_conditions() {
        let [all, pods] = ["10.42.0.0/22", "10.42.1.0/24"].map(|cidr| cidr.parse().unwrap());
        let matches = [Match::Destination(all), Match::NotDestination(pods), Match::NotSource(pods)];
        assert_eq!(cidrs(&matches, End::Destination), ["-d 10.42.0.0/24 ", "-d 10.42.2.0/23 "]);
        assert_eq!(cidrs(&matches, End::Source), ["! -s 10.42.1.0/24 "]);
        assert!(cidrs(&[Match::Source(pods), Match::NotSource(all)], End::Source).is_empty());
    }
}
