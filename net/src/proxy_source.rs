//! The source address of the Ingress proxy's connections to pods on other nodes.
//!
//! NetworkPolicies recognize the proxy by this address. It differs from the address to which the node masquerades node
//! port traffic, so that a policy that allows the proxy does not allow the clients of node ports.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::nft::model::{Action, Match, Rule};

/// The user ID of the proxy process.
pub const PROXY_USER: u32 = 65521;

/// The proxy's address on the node that has this pod CIDR. The node masquerades to the first address of an IPv4 CIDR
/// and to the second address of an IPv6 CIDR, so the proxy gets the other one of the two. No pod has either address.
pub fn proxy_source_address(pod_cidr: IpNet) -> IpAddr {
    match pod_cidr.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | 1).into(),
        first @ IpAddr::V6(_) => first,
    }
}

/// The postrouting rule that sets the address.
pub(crate) fn rule(cluster_cidr: IpNet, pod_cidr: IpNet) -> Rule {
    let matches = [Match::SocketUser(PROXY_USER), Match::Destination(cluster_cidr), Match::NotDestination(pod_cidr)];
    Rule::new(matches, Action::TranslateSource(proxy_source_address(pod_cidr)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_one_of_the_first_two_of_the_pod_cidr() {
        for (cidr, address) in [("10.42.3.0/24", "10.42.3.1"), ("fd42:0:0:3::/64", "fd42:0:0:3::")] {
            assert_eq!(proxy_source_address(cidr.parse().unwrap()).to_string(), address);
        }
    }
}
