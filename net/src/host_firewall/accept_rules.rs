//! The accept rules that rk's traffic needs at each hook of another firewall.
//!
//! In a chain of `iptables-nft`, they use only expressions that every recent `iptables` can read back. An unknown
//! expression in its table would make `iptables` fail, and Docker with it.

use std::net::SocketAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::config::{Backend, NetConfig, Peer};
use crate::netlink::expression::{Base, Expression, Op, Register, Verdict, ct, meta};
use crate::netlink::nftables::Family;
use crate::nft::model::{Hook, MASQUERADE_BIT, key};

/// The comment prefix that identifies rk's rules; no other rule is ever removed. The comments are compared with those
/// that older releases wrote, so they must not change.
pub(crate) const COMMENT_PREFIX: &str = "made by rk: ";

/// From linux/netfilter/nf_conntrack_common.h and xt_conntrack.h.
const IPS_SRC_NAT: u32 = 1 << 4;
const IPS_DST_NAT: u32 = 1 << 5;
const XT_STATE_SNAT: u16 = 1 << 6;
const XT_STATE_DNAT: u16 = 1 << 7;

/// A rule that accepts the packets that satisfy all its matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AcceptRule {
    /// Describes the rule and identifies it among rk's rules.
    pub(crate) comment: String,
    pub(crate) is_ipv6: bool,
    pub(crate) matches: Vec<Match>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Match {
    From(String),
    To(String),
    Source(IpNet),
    Destination(IpNet),
    UdpPort(u16),
    /// rk's Service rules have marked the packet for masquerading.
    Marked,
    DestinationTranslated,
    SourceTranslated,
}

/// How a rule matches marks and conntrack state in nftables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    Native,
    /// As `iptables-nft` writes them.
    Xtables,
}

/// The interfaces, ports and addresses that identify rk's traffic.
#[derive(Clone, Debug)]
pub(crate) struct TrafficSelectors {
    pub(crate) bridge: String,
    pub(crate) overlay: String,
    /// The overlay's UDP port.
    pub(crate) port: u16,
    /// WireGuard packets may come from any address, since peers are identified by key.
    pub(crate) is_wireguard: bool,
    /// Whether other nodes' pod traffic may arrive directly on the uplink (host-gw).
    pub(crate) direct: bool,
    /// The IPv4 cluster CIDR. `None` in an IPv6-only cluster.
    pub(crate) pods: Option<Ipv4Net>,
    /// The IPv6 cluster CIDR, if any.
    pub(crate) pods6: Option<Ipv6Net>,
    /// The other nodes. `None` until they are known; the previous process's rules for them are kept meanwhile.
    pub(crate) peers: Option<Vec<Peer>>,
}

impl TrafficSelectors {
    pub(crate) fn from_config(config: &NetConfig, peers: Option<Vec<Peer>>) -> Self {
        Self {
            bridge: config.bridge.clone(),
            overlay: config.device().0.to_owned(),
            port: config.port(),
            is_wireguard: config.backend == Backend::Wireguard,
            direct: config.backend == Backend::HostGw,
            pods: Some(config.cluster_cidr).filter(|_| !config.ipv6_alone),
            pods6: config.second.map(|second| second.cluster_cidr),
            peers,
        }
    }

    pub(crate) fn has_peers(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| !peers.is_empty())
    }

    /// The cluster CIDRs.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpNet> {
        self.pods.map(IpNet::V4).into_iter().chain(self.pods6.map(IpNet::V6))
    }

    /// The rules needed at a hook of a table.
    pub(crate) fn accept_rules(&self, hook: Hook, family: Family) -> Vec<AcceptRule> {
        let first = (family != Family::Ip6 && self.pods.is_some()).then(|| self.ipv4_rules(hook));
        let second = (family != Family::Ip && self.pods6.is_some()).then(|| self.ipv6_rules(hook));
        first.into_iter().chain(second).flatten().collect()
    }

    fn ipv4_rules(&self, hook: Hook) -> Vec<AcceptRule> {
        let mut passes: Vec<AcceptRule> =
            self.interfaces(hook).into_iter().map(|(what, one)| AcceptRule::new(what, [one])).collect();
        passes.extend(service_rules(hook, ""));
        passes.extend(self.relayed(hook));
        passes.extend(self.tunnels(hook));
        passes
    }

    /// Rules for encapsulated and directly routed traffic, in the cluster's primary family (IPv4 if it has it).
    fn tunnels(&self, hook: Hook) -> Vec<AcceptRule> {
        if !matches!(hook, Hook::Input | Hook::Output) {
            return Vec::new();
        }
        if self.is_wireguard {
            return self.wireguard(hook);
        }
        let mut passes = Vec::new();
        for peer in self.peers.iter().flatten() {
            let tunnel = [other_end(hook, peer.node_ip.into()), Match::UdpPort(self.port)];
            passes.push(AcceptRule::new(format!("overlay of {}", peer.node_ip), tunnel));
            if self.direct {
                let pods = peer.pod_cidr.trunc();
                passes.push(AcceptRule::new(format!("pods of {pods}"), [other_end(hook, pods)]));
            }
        }
        passes
    }

    /// Rules for encapsulated WireGuard packets.
    fn wireguard(&self, hook: Hook) -> Vec<AcceptRule> {
        if hook == Hook::Input {
            return vec![AcceptRule::new(format!("WireGuard on port {}", self.port), [Match::UdpPort(self.port)])];
        }
        let tunnels = self.peers.iter().flatten().filter_map(|peer| peer.tunnel.as_ref());
        let endpoints = tunnels.flat_map(|tunnel| &tunnel.endpoints);
        let endpoints = endpoints.filter(|endpoint| endpoint.is_ipv4() == self.pods.is_some());
        let pass = |endpoint: &SocketAddr| {
            let matches = [Match::Destination(endpoint.ip().into()), Match::UdpPort(endpoint.port())];
            AcceptRule::new(format!("WireGuard of {endpoint}"), matches)
        };
        endpoints.map(pass).collect()
    }

    /// The rule for pod traffic that a server relays between other nodes.
    fn relayed(&self, hook: Hook) -> Option<AcceptRule> {
        let matches = [Match::From(self.overlay.clone()), Match::To(self.overlay.clone())];
        (self.is_wireguard && hook == Hook::Forward).then(|| AcceptRule::new("between other nodes".to_owned(), matches))
    }

    fn ipv6_rules(&self, hook: Hook) -> Vec<AcceptRule> {
        let interfaces =
            self.interfaces(hook).into_iter().map(|(what, one)| AcceptRule::new(format!("IPv6 {what}"), [one]));
        let has_direct = self.direct && matches!(hook, Hook::Input | Hook::Output);
        let peers = self.peers.iter().flatten().filter(|_| has_direct);
        let ranges = peers.filter_map(|peer| peer.pod_cidr6).map(|range| range.trunc());
        let direct = ranges.map(|pods| AcceptRule::new(format!("pods of {pods}"), [other_end(hook, pods.into())]));
        let relayed =
            self.relayed(hook).map(|pass| AcceptRule { comment: format!("{} by IPv6", pass.comment), ..pass });
        let tunnels = if self.pods.is_none() { self.tunnels(hook) } else { Vec::new() };
        interfaces
            .chain(service_rules(hook, "IPv6 "))
            .chain(direct)
            .chain(relayed)
            .chain(tunnels)
            .map(|pass| AcceptRule { is_ipv6: true, ..pass })
            .collect()
    }

    /// Matches for traffic from and to rk's interfaces, with their comment text.
    fn interfaces(&self, hook: Hook) -> Vec<(String, Match)> {
        let from = |link: &String| (format!("from {link}"), Match::From(link.clone()));
        let to = |link: &String| (format!("to {link}"), Match::To(link.clone()));
        match hook {
            Hook::Forward => vec![from(&self.bridge), to(&self.bridge)],
            Hook::Input => vec![from(&self.bridge), from(&self.overlay)],
            Hook::Output => vec![to(&self.bridge), to(&self.overlay)],
            Hook::Prerouting | Hook::Postrouting => Vec::new(),
        }
    }
}

/// Rules for Service connections whose client and endpoint are both outside this node. They do not cross the bridge.
///
/// Only the first packet has the mark. A source is translated after the forward hook, so the second rule matches only
/// connections whose first packet the firewall has accepted.
fn service_rules(hook: Hook, prefix: &str) -> Vec<AcceptRule> {
    if hook != Hook::Forward {
        return Vec::new();
    }

    vec![
        AcceptRule::new(format!("{prefix}new Service connections"), [Match::DestinationTranslated, Match::Marked]),
        AcceptRule::new(
            format!("{prefix}Service connections"),
            [Match::DestinationTranslated, Match::SourceTranslated],
        ),
    ]
}

fn other_end(hook: Hook, net: IpNet) -> Match {
    if hook == Hook::Input { Match::Source(net) } else { Match::Destination(net) }
}

impl AcceptRule {
    fn new(what: String, matches: impl Into<Vec<Match>>) -> Self {
        Self { comment: format!("{COMMENT_PREFIX}{what}"), is_ipv6: false, matches: matches.into() }
    }

    /// The rule as nftables expressions.
    pub(crate) fn expressions(&self, family: Family, encoding: Encoding) -> Vec<Expression> {
        let mut all = Vec::new();
        if family == Family::Inet {
            const IPV4: u8 = 2;
            const IPV6: u8 = 10;
            all.extend([load_meta(meta::NFPROTO), equals(&[if self.is_ipv6 { IPV6 } else { IPV4 }])]);
        }
        for one in &self.matches {
            match one {
                Match::From(link) => all.extend([load_meta(meta::IIFNAME), equals(&key::interface(link))]),
                Match::To(link) => all.extend([load_meta(meta::OIFNAME), equals(&key::interface(link))]),
                Match::Source(net) => address(&mut all, if self.is_ipv6 { 8 } else { 12 }, *net),
                Match::Destination(net) => address(&mut all, if self.is_ipv6 { 24 } else { 16 }, *net),
                Match::Marked => all.extend(marked(encoding)),
                Match::DestinationTranslated => all.extend(translated(encoding, IPS_DST_NAT, XT_STATE_DNAT)),
                Match::SourceTranslated => all.extend(translated(encoding, IPS_SRC_NAT, XT_STATE_SNAT)),
                Match::UdpPort(port) => {
                    const UDP: u8 = 17;
                    let destination = Expression::payload(Base::Transport, 2, 2, Register::FIRST);
                    let wanted = equals(&port.to_be_bytes());
                    all.extend([load_meta(meta::L4PROTO), equals(&[UDP]), destination, wanted]);
                }
            }
        }
        all.extend([Expression::counter(), Expression::verdict(&Verdict::Accept)]);
        all
    }

    /// The rule as `iptables` arguments, following `-I CHAIN`.
    pub(crate) fn arguments(&self) -> String {
        let matches = self.matches.iter().map(|one| match one {
            Match::From(link) => format!("-i {link} "),
            Match::To(link) => format!("-o {link} "),
            Match::Source(net) => format!("-s {net} "),
            Match::Destination(net) => format!("-d {net} "),
            Match::UdpPort(port) => format!("-p udp --dport {port} "),
            Match::Marked => format!("-m mark --mark {MASQUERADE_BIT:#x}/{MASQUERADE_BIT:#x} "),
            Match::DestinationTranslated => "-m conntrack --ctstate DNAT ".to_owned(),
            Match::SourceTranslated => "-m conntrack --ctstate SNAT ".to_owned(),
        });
        format!("{}-m comment --comment \"{}\" -j ACCEPT", matches.collect::<String>(), self.comment)
    }
}

/// Formats the rule in `nft` syntax, for messages.
impl std::fmt::Display for AcceptRule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ip = if self.is_ipv6 { "ip6" } else { "ip" };
        for one in &self.matches {
            match one {
                Match::From(link) => write!(f, "iifname {link} ")?,
                Match::To(link) => write!(f, "oifname {link} ")?,
                Match::Source(net) => write!(f, "{ip} saddr {net} ")?,
                Match::Destination(net) => write!(f, "{ip} daddr {net} ")?,
                Match::UdpPort(port) => write!(f, "udp dport {port} ")?,
                Match::Marked => write!(f, "meta mark & {MASQUERADE_BIT:#x} != 0 ")?,
                Match::DestinationTranslated => f.write_str("ct status dnat ")?,
                Match::SourceTranslated => f.write_str("ct status snat ")?,
            }
        }
        f.write_str("accept")
    }
}

fn marked(encoding: Encoding) -> Vec<Expression> {
    if encoding == Encoding::Native {
        return has_bit(load_meta(meta::MARK), MASQUERADE_BIT);
    }

    // `struct xt_mark_mtinfo1` has a value, a mask and a flag that inverts the match.
    let info = [MASQUERADE_BIT, MASQUERADE_BIT, 0].map(u32::to_ne_bytes).concat();
    vec![Expression::xtables_match("mark", 1, &info)]
}

fn translated(encoding: Encoding, status: u32, xtables_state: u16) -> Vec<Expression> {
    // The layout of `struct xt_conntrack_mtinfo3`.
    const SIZE: usize = 164;
    const MATCH_FLAGS: usize = 146;
    const STATE_MASK: usize = 150;
    const XT_CONNTRACK_STATE: u16 = 1;

    if encoding == Encoding::Native {
        return has_bit(Expression::ct(ct::STATUS, Register::FIRST), status);
    }

    let mut info = [0_u8; SIZE];
    info[MATCH_FLAGS..MATCH_FLAGS + 2].copy_from_slice(&XT_CONNTRACK_STATE.to_ne_bytes());
    info[STATE_MASK..STATE_MASK + 2].copy_from_slice(&xtables_state.to_ne_bytes());
    vec![Expression::xtables_match("conntrack", 3, &info)]
}

fn has_bit(load: Expression, bit: u32) -> Vec<Expression> {
    let mask = Expression::bitwise(Register::FIRST, &bit.to_ne_bytes(), &[0; 4]);
    vec![load, mask, Expression::compare(Register::FIRST, Op::Unequal, &[0; 4])]
}

fn load_meta(key: u32) -> Expression {
    Expression::meta(key, Register::FIRST)
}

fn equals(data: &[u8]) -> Expression {
    Expression::compare(Register::FIRST, Op::Equal, data)
}

fn address(all: &mut Vec<Expression>, offset: u32, net: IpNet) {
    let (mask, network) = (key::address(net.netmask()), key::address(net.network()));
    let length = if matches!(net, IpNet::V4(_)) { 4 } else { 16 };
    all.push(Expression::payload(Base::Network, offset, length, Register::FIRST));
    if net.prefix_len() < net.max_prefix_len() {
        all.push(Expression::bitwise(Register::FIRST, &mask, &vec![0; network.len()]));
    }
    all.push(equals(&network));
}
