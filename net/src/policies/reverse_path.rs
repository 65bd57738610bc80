//! The reverse path check for packets from pods whose source address is outside the cluster CIDR. Pure.
//!
//! The node drops such a packet unless its route to that address uses the pod bridge. Only an administrator can add
//! such a route, and a pod that routes without masquerading needs one for its replies anyway.

use ipnet::IpNet;

use crate::nft::model::{Action, Chain, ChainKind, Hook, Match, Rule, Ruleset};
use crate::nft::render::LINK_LOCAL6;

/// Before conntrack, so that a forged packet cannot change the state of an established connection.
const PRIORITY: i32 = -300;

pub(super) fn render(bridge: &str, cluster_cidr: IpNet, service_cidr: IpNet) -> Ruleset {
    let from_pods = || Match::InterfaceIn(bridge.to_owned());
    // Pods use their link-local addresses for neighbor discovery. The node never forwards such packets.
    let link_local = cluster_cidr.addr().is_ipv6().then_some(Match::NotSource(LINK_LOCAL6));
    let outside = [from_pods(), Match::NotSource(cluster_cidr)].into_iter().chain(link_local);
    let rules = vec![
        // The route to the Service CIDR uses the bridge too.
        Rule::new([from_pods(), Match::Source(service_cidr)], Action::Drop),
        Rule::new(outside.chain([Match::ReversePathFails]).collect::<Vec<_>>(), Action::Drop),
    ];
    let chain = Chain { kind: ChainKind::Filter(Hook::Prerouting, PRIORITY), rules };
    Ruleset { chains: [("prerouting".to_owned(), chain)].into(), ..Ruleset::default() }
}
