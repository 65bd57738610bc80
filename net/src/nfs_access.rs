//! The packet rules for a node's NFS server, which has its own network namespace on the pod network.
//!
//! Other nodes connect to a port of the node's pod gateway. The server trusts a client by its source address and a source
//! port below 1024. So clients use the address of [`proxy_source_address`], to which no pod's traffic is masqueraded.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::config::Protocol;
use crate::error::NetError;
use crate::nft::model::{Action, Match, Rule};
use crate::proxy_source::proxy_source_address;

/// A pod's own `nfs` volume cannot choose a port, so it cannot reach this one.
pub const PORT: u16 = 249;
const TO_PORT: Match = Match::Ports(Protocol::Tcp, PORT, PORT);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NfsAccess {
    pub server: IpAddr,
    /// The only addresses that may connect.
    pub clients: Vec<IpAddr>,
}

impl crate::Net {
    #[doc(hidden)]
    pub async fn set_nfs_access(&self, access: Option<NfsAccess>) -> Result<(), NetError> {
        let of_family = |is_ipv6| access.clone().filter(|access| access.server.is_ipv6() == is_ipv6);
        self.inner.rules.lock().await.update(|inputs| inputs.nfs = of_family(false)).await?;
        self.update_rules6(|inputs| inputs.nfs = of_family(true)).await
    }
}

/// The source address of the node that has this pod gateway.
pub fn client_address(gateway: IpAddr) -> IpAddr {
    IpNet::from(gateway).supernet().map_or(gateway, proxy_source_address)
}

/// The postrouting rule for this node as a client. The kernel's sockets belong to root.
pub(crate) fn source_rule(cluster_cidr: IpNet, pod_cidr: IpNet) -> Rule {
    let matches = [TO_PORT, Match::SocketUser(0), Match::Destination(cluster_cidr), Match::NotDestination(pod_cidr)];
    Rule::new(matches, Action::TranslateSource(proxy_source_address(pod_cidr)))
}

/// A pod's `nfs` volume could otherwise name a Service that translates port 2049 to this one.
pub(crate) fn output_rule(cluster_cidr: IpNet) -> Rule {
    Rule::new([TO_PORT, Match::DestinationTranslated, Match::Destination(cluster_cidr)], Action::Reject)
}

/// Without a server, this rule keeps Services and host ports from receiving the clients' connections.
pub(crate) fn frontend_rule(pod_cidr: IpNet, access: Option<&NfsAccess>) -> Rule {
    let gateway: IpAddr = match pod_cidr.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | 1).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | 1).into(),
    };
    let action = access.map_or(Action::Accept, |access| Action::TranslateTo(access.server, PORT));

    Rule::new([Match::Destination(gateway.into()), TO_PORT], action)
}

pub(crate) fn forward_rules(access: &NfsAccess) -> impl Iterator<Item = Rule> {
    let to_server = || Match::Destination(access.server.into());
    let accept = move |client: &IpAddr| Rule::new([to_server(), Match::Source((*client).into())], Action::Accept);

    access.clients.iter().map(accept).chain([Rule::new([to_server()], Action::Reject)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_expects_the_address_that_a_client_uses() {
        for (cidr, gateway) in [("10.42.3.0/24", "10.42.3.1"), ("fd00:0:0:3::/64", "fd00:0:0:3::1")] {
            assert_eq!(client_address(gateway.parse().unwrap()), proxy_source_address(cidr.parse().unwrap()));
        }
    }
}
