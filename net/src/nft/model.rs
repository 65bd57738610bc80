//! A comparable model of rk's nftables tables: chains with rules, and sets with elements.
//!
//! It deliberately has only the matches and actions that rk needs, so the renderer cannot produce anything that
//! `encode` does not support.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;

use crate::config::Protocol;

/// The packet mark bit that requests masquerading. It is the same as kube-proxy's, so that other tools leave it alone.
pub(crate) const MASQUERADE_BIT: u32 = 0x4000;

/// The priority of the chains that reject connections to Services without endpoints.
pub(crate) const REJECT_PRIORITY: i32 = -10;

/// The whole table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ruleset {
    pub(crate) chains: BTreeMap<String, Chain>,
    pub(crate) sets: BTreeMap<SetName, Elements>,
}

impl Ruleset {
    /// Replaces the chains and elements of `old` with those of `new`.
    pub(crate) fn replace_part(&mut self, old: &Ruleset, new: Ruleset) {
        for name in old.chains.keys() {
            self.chains.remove(name);
        }
        self.chains.extend(new.chains);
        for (name, added) in new.sets {
            let elements = self.sets.entry(name).or_default();
            for key in old.sets.get(&name).into_iter().flat_map(BTreeMap::keys) {
                elements.remove(key);
            }
            elements.extend(added);
        }
    }
}

pub(crate) type Elements = BTreeMap<Vec<u8>, Data>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Chain {
    pub(crate) kind: ChainKind,
    pub(crate) rules: Vec<Rule>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChainKind {
    Regular,
    /// Hook and priority.
    Filter(Hook, i32),
    Nat(Hook, i32),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

/// The action applies if all matches hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) matches: Vec<Match>,
    pub(crate) action: Action,
    /// Shown by `nft list`; at most 128 bytes.
    pub(crate) comment: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Match {
    Source(IpNet),
    NotSource(IpNet),
    /// The source address is at most this one.
    SourceUpTo(IpAddr),
    NotDestination(IpNet),
    Destination(IpNet),
    InterfaceIn(String),
    InterfaceInNot(String),
    InterfaceOut(String),
    InterfaceOutNot(String),
    DestinationIsLocal,
    DestinationIsNotLocal,
    SourceIsLocal,
    /// The reverse path check fails. Only valid in prerouting.
    ReversePathFails,
    NewConnection,
    InvalidConnection,
    DestinationTranslated,
    Marked,
    /// A local process of this user sent the packet.
    SocketUser(u32),
    InSet(Fields, SetName),
    /// The client has session affinity to this endpoint.
    HasAffinity(u32),
    /// The conntrack state is established or related.
    EstablishedConnection,
    /// IPv6 neighbor discovery, which conntrack does not track.
    NeighbourDiscovery,
    /// The destination port is in this inclusive range.
    Ports(Protocol, u16, u16),
    /// The source or destination address is in a group of [`SetName::PeerAddresses`] or [`SetName::PeerRanges`].
    Peer(End, u32, SetName),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum End {
    Source,
    Destination,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Accept,
    Drop,
    Reject,
    /// Return to the calling chain.
    Return,
    Jump(String),
    Goto(String),
    /// Mark the packet for masquerading in postrouting.
    Mark,
    Masquerade,
    /// SNAT to this address.
    TranslateSource(IpAddr),
    /// Look the packet up in a verdict map.
    Dispatch(Fields, SetName),
    /// DNAT to the result of a map lookup.
    Translate(Fields, SetName),
    /// DNAT to a random one of the group's `size` endpoints.
    Balance {
        group: u32,
        size: u32,
    },
    /// Jump to the chain of a random one of the group's `size` endpoints.
    Choose {
        group: u32,
        size: u32,
    },
    /// Record the client's session affinity to the endpoint, and continue with the next rule.
    UpdateAffinity {
        endpoint: u32,
        keep: Duration,
    },
    TranslateTo(IpAddr, u16),
}

/// Packet fields that make up a key, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fields {
    Source,
    Destination,
    ProtocolPort,
    DestinationProtocolPort,
    SourceDestination,
}

/// The table's sets and maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SetName {
    /// Every cluster IP, whether or not it has endpoints.
    ClusterIps,
    /// Address, protocol, port → chain.
    Services,
    /// Protocol, port → chain.
    NodePorts,
    /// Like `Services` and `NodePorts`, for ports whose traffic is rejected.
    Unserved,
    UnservedNodePorts,
    /// Protocol, port → pod address, port.
    HostPorts,
    /// Address, protocol, port → pod address, port.
    HostAddressPorts,
    /// Each local endpoint's address paired with itself, to detect hairpin traffic.
    Hairpin,
    /// Group, number → address, port.
    Endpoints,
    /// Like `Endpoints`, for other groups. Holds an index into [`MORE_ENDPOINTS`].
    MoreEndpoints(usize),
    /// Group, index → chain, for Services with session affinity.
    EndpointChains,
    /// Endpoint and client pairs for session affinity. The kernel adds them, with timeouts.
    Affinity,
    /// In the policy table: pod IP → its ingress chain.
    IngressPods,
    /// Pod IP → its egress chain.
    EgressPods,
    /// Like `IngressPods` and `EgressPods`, for connections that the admin tier does not decide.
    IngressPassed,
    EgressPassed,
    /// Each pod's address paired with itself.
    Themselves,
    /// Group, address.
    PeerAddresses,
    /// Group, range of addresses.
    PeerRanges,
}

/// The kernel checks each new element against every rule that uses its map, so the groups are spread over several maps.
const MORE_ENDPOINTS: [&str; 15] = [
    "endpoints-1",
    "endpoints-2",
    "endpoints-3",
    "endpoints-4",
    "endpoints-5",
    "endpoints-6",
    "endpoints-7",
    "endpoints-8",
    "endpoints-9",
    "endpoints-10",
    "endpoints-11",
    "endpoints-12",
    "endpoints-13",
    "endpoints-14",
    "endpoints-15",
];
/// The number of consecutive group IDs that share a map.
const GROUPS_PER_BLOCK: u32 = 128;

impl SetName {
    /// The map that holds a group's endpoints.
    pub(crate) fn endpoints_of(group: u32) -> Self {
        let block = usize::try_from(group / GROUPS_PER_BLOCK).unwrap_or_default();
        (block % (MORE_ENDPOINTS.len() + 1)).checked_sub(1).map_or(Self::Endpoints, Self::MoreEndpoints)
    }

    /// The sets of the Service table.
    pub(crate) fn of_services() -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().chain((0..MORE_ENDPOINTS.len()).map(Self::MoreEndpoints))
    }

    /// One set of each kind in the Service table.
    pub(crate) const ALL: [SetName; 11] = [
        SetName::ClusterIps,
        SetName::Services,
        SetName::NodePorts,
        SetName::Unserved,
        SetName::UnservedNodePorts,
        SetName::HostPorts,
        SetName::HostAddressPorts,
        SetName::Hairpin,
        SetName::Endpoints,
        SetName::EndpointChains,
        SetName::Affinity,
    ];

    /// The sets of the policy table.
    pub(crate) const OF_POLICIES: [SetName; 7] = [
        SetName::IngressPods,
        SetName::EgressPods,
        SetName::IngressPassed,
        SetName::EgressPassed,
        SetName::Themselves,
        SetName::PeerAddresses,
        SetName::PeerRanges,
    ];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            SetName::ClusterIps => "cluster-ips",
            SetName::Services => "services",
            SetName::NodePorts => "node-ports",
            SetName::Unserved => "unserved",
            SetName::UnservedNodePorts => "unserved-node-ports",
            SetName::HostPorts => "host-ports",
            SetName::HostAddressPorts => "host-address-ports",
            SetName::Hairpin => "hairpin",
            SetName::Endpoints => "endpoints",
            SetName::MoreEndpoints(index) => MORE_ENDPOINTS[index],
            SetName::EndpointChains => "endpoint-chains",
            SetName::Affinity => "affinity",
            SetName::IngressPods => "ingress-pods",
            SetName::EgressPods => "egress-pods",
            SetName::IngressPassed => "ingress-passed",
            SetName::EgressPassed => "egress-passed",
            SetName::Themselves => "themselves",
            SetName::PeerAddresses => "peer-addresses",
            SetName::PeerRanges => "peer-ranges",
        }
    }
}

/// The value of a set or map element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    /// Plain set.
    None,
    Goto(String),
    Drop,
    Endpoint(IpAddr, u16),
    /// An interval from the key to this address.
    Through(IpAddr),
}

impl Rule {
    pub(crate) fn new(matches: impl Into<Vec<Match>>, action: Action) -> Self {
        Self { matches: matches.into(), action, comment: None }
    }

    pub(crate) fn comment(mut self, text: &str) -> Self {
        const LIMIT: usize = 120;
        let end = text.char_indices().map(|(at, c)| at + c.len_utf8()).take_while(|end| *end <= LIMIT).last();
        self.comment = Some(text[..end.unwrap_or(0)].to_owned());
        self
    }
}

impl Protocol {
    /// The IP protocol number.
    pub(crate) fn number(self) -> u8 {
        match self {
            Protocol::Tcp => 6,
            Protocol::Udp => 17,
            Protocol::Sctp => 132,
        }
    }
}

/// Element keys, laid out as the kernel's registers are: fields padded to four bytes.
pub(crate) mod key {
    use super::{IpAddr, Protocol};

    pub(crate) fn address(ip: impl Into<IpAddr>) -> Vec<u8> {
        match ip.into() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        }
    }

    pub(crate) fn pair(a: impl Into<IpAddr>, b: impl Into<IpAddr>) -> Vec<u8> {
        [address(a), address(b)].concat()
    }

    pub(crate) fn port(protocol: Protocol, port: u16) -> Vec<u8> {
        let [high, low] = port.to_be_bytes();
        vec![protocol.number(), 0, 0, 0, high, low, 0, 0]
    }

    pub(crate) fn address_port(ip: impl Into<IpAddr>, protocol: Protocol, number: u16) -> Vec<u8> {
        [address(ip), port(protocol, number)].concat()
    }

    /// In network byte order, which the kernel needs to compare intervals.
    pub(crate) fn peer(group: u32, ip: impl Into<IpAddr>) -> Vec<u8> {
        [&group.to_be_bytes()[..], &address(ip)].concat()
    }

    /// In host byte order, like the kernel's generated numbers.
    pub(crate) fn member(group: u32, index: u32) -> Vec<u8> {
        [group.to_ne_bytes(), index.to_ne_bytes()].concat()
    }

    /// An interface's name as the kernel compares it: 16 bytes.
    pub(crate) fn interface(name: &str) -> Vec<u8> {
        let mut bytes = name.as_bytes().to_vec();
        bytes.resize(16, 0);
        bytes
    }

    /// The value side of endpoint maps.
    pub(crate) fn endpoint(ip: IpAddr, port: u16) -> Vec<u8> {
        let [high, low] = port.to_be_bytes();
        [&address(ip)[..], &[high, low, 0, 0]].concat()
    }
}
