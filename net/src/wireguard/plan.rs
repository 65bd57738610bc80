//! Plans changes to the kernel's WireGuard peers so that every CIDR always has a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use ipnet::IpNet;

use super::key::PublicKey;
use crate::netlink::wireguard::{KernelPeer, PeerChange};

/// The desired state of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DesiredPeer {
    pub(crate) ranges: BTreeSet<IpNet>,
    /// The initial endpoint.
    pub(crate) endpoint: Option<SocketAddr>,
    /// Whether to overwrite an existing peer's endpoint. Otherwise the kernel tracks roaming peers.
    pub(crate) reset_endpoint: bool,
}

/// Returns the changes in order. A CIDR moves between peers atomically, before any peer is removed.
pub(crate) fn plan(known: &[KernelPeer], desired: &BTreeMap<PublicKey, DesiredPeer>) -> Vec<PeerChange> {
    let mut has: BTreeMap<PublicKey, BTreeSet<IpNet>> =
        known.iter().map(|peer| (peer.key, peer.ranges.clone())).collect();
    let mut changes = Vec::new();
    for (key, peer) in desired {
        let is_new = !has.contains_key(key);
        let present = has.entry(*key).or_default();
        let ranges: Vec<IpNet> = peer.ranges.difference(present).copied().collect();
        let endpoint = if is_new {
            previous_endpoint(known, desired, peer).or(peer.endpoint)
        } else {
            peer.endpoint.filter(|_| peer.reset_endpoint)
        };
        if !is_new && endpoint.is_none() && ranges.is_empty() {
            continue;
        }
        has.values_mut().for_each(|all| all.retain(|range| !ranges.contains(range)));
        has.entry(*key).or_default().extend(&ranges);
        changes.push(PeerChange::Upsert { key: *key, endpoint, ranges });
    }
    let rest = has.into_iter().filter_map(|(key, ranges)| match desired.get(&key) {
        None => Some(PeerChange::Remove { key }),
        Some(peer) if peer.ranges != ranges => {
            Some(PeerChange::ReplaceAllowedIps { key, ranges: peer.ranges.iter().copied().collect() })
        }
        Some(_) => None,
    });
    changes.extend(rest);
    changes
}

/// The endpoint that a node had under its old key. Behind NAT, it is not known from anywhere else.
fn previous_endpoint(
    known: &[KernelPeer],
    desired: &BTreeMap<PublicKey, DesiredPeer>,
    peer: &DesiredPeer,
) -> Option<SocketAddr> {
    let mut former = known.iter().filter(|one| !desired.contains_key(&one.key));
    former.find(|one| !one.ranges.is_disjoint(&peer.ranges))?.endpoint
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> PublicKey {
        PublicKey::new([number; 32])
    }

    fn net(number: u8) -> IpNet {
        format!("10.42.{number}.0/24").parse().unwrap()
    }

    fn at(number: u8) -> Option<SocketAddr> {
        Some(([192, 0, 2, number], 51820).into())
    }

    fn known(number: u8, ranges: &[u8]) -> KernelPeer {
        let ranges = ranges.iter().copied().map(net).collect();
        KernelPeer { key: key(number), endpoint: at(number), handshake: None, ranges }
    }

    fn wanted(all: &[(u8, &[u8])]) -> BTreeMap<PublicKey, DesiredPeer> {
        let peer = |number: u8, ranges: &[u8]| {
            let ranges = ranges.iter().copied().map(net).collect();
            (key(number), DesiredPeer { ranges, endpoint: at(number), reset_endpoint: false })
        };
        all.iter().map(|(number, ranges)| peer(*number, ranges)).collect()
    }

    #[test]
    fn leaves_correct_peers_unchanged() {
        assert_eq!(plan(&[known(1, &[1])], &wanted(&[(1, &[1])])), []);
        let give = PeerChange::Upsert { key: key(1), endpoint: at(1), ranges: vec![net(1)] };
        assert_eq!(plan(&[], &wanted(&[(1, &[1])])), [give]);
    }

    #[test]
    fn moves_cidr_to_relay_and_back_atomically() {
        let give = |to, ranges: &[u8]| PeerChange::Upsert {
            key: key(to),
            endpoint: None,
            ranges: ranges.iter().copied().map(net).collect(),
        };
        assert_eq!(plan(&[known(1, &[1]), known(2, &[2])], &wanted(&[(1, &[1, 2]), (2, &[])])), [give(1, &[2])]);
        assert_eq!(plan(&[known(1, &[1, 2]), known(2, &[])], &wanted(&[(1, &[1]), (2, &[2])])), [give(2, &[2])]);
    }

    #[test]
    fn new_key_takes_over_cidrs_and_endpoint_before_removal() {
        let give = PeerChange::Upsert { key: key(9), endpoint: at(1), ranges: vec![net(1)] };
        assert_eq!(plan(&[known(1, &[1])], &wanted(&[(9, &[1])])), [give, PeerChange::Remove { key: key(1) }]);
    }

    #[test]
    fn removes_unused_cidr() {
        let less = PeerChange::ReplaceAllowedIps { key: key(1), ranges: vec![net(1)] };
        assert_eq!(plan(&[known(1, &[1, 7])], &wanted(&[(1, &[1])])), [less]);
    }
}
