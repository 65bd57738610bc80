//! Addresses and names of the whole cluster, and who connects its pods.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Addresses and names that hold for the whole cluster; agents get them from the server when they join.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClusterNetwork {
    /// Of the first address family, which pods, Services and nodes have in any case.
    pub cluster_cidr: IpNet,
    pub service_cidr: IpNet,
    pub dns: IpAddr,
    pub domain: String,
    /// Left out where there is none: servers and agents of before know nothing of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second: Option<Second>,
    /// Who connects pods.
    #[serde(default, skip_serializing_if = "PodNetwork::is_default")]
    pub pods: PodNetwork,
    /// Whether nodes leave Services to another program.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_kube_proxy: bool,
}

impl ClusterNetwork {
    /// Pods' and Services' addresses, with what each range is for.
    pub fn ranges(&self) -> Vec<(&'static str, IpNet)> {
        self.families().flat_map(|(pods, services)| [("pods", pods), ("services", services)]).collect()
    }

    /// The same of each address family, the first one first.
    pub fn families(&self) -> impl Iterator<Item = (IpNet, IpNet)> {
        let second = self.second.map(|second| (second.cluster_cidr, second.service_cidr));
        [(self.cluster_cidr, self.service_cidr)].into_iter().chain(second)
    }

    /// Those of IPv4; `None`: it is a cluster of IPv6 alone.
    pub fn four(&self) -> Option<(Ipv4Net, Ipv4Net)> {
        self.families().find_map(|both| match both {
            (IpNet::V4(pods), IpNet::V4(services)) => Some((pods, services)),
            _ => None,
        })
    }

    /// Those of IPv6.
    pub fn six(&self) -> Option<(Ipv6Net, Ipv6Net)> {
        self.families().find_map(|both| match both {
            (IpNet::V6(pods), IpNet::V6(services)) => Some((pods, services)),
            _ => None,
        })
    }

    pub fn is_ipv6_alone(&self) -> bool {
        self.four().is_none()
    }

    pub fn begins_with_ipv6(&self) -> bool {
        matches!(self.cluster_cidr, IpNet::V6(_))
    }

    /// Whatever the environment says of proxies, none is asked for what is within the cluster.
    pub fn exempt_from_proxies(&self) {
        egress::exempt(self.ranges().into_iter().map(|(_, range)| range.to_string()));
        egress::exempt([self.domain.as_str(), ".svc"]);
    }
}

/// Who connects pods with each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodNetwork {
    #[default]
    Rk,
    /// rk, without a tunnel to nodes that are in the same network.
    #[serde(rename = "host-gw")]
    HostGw,
    /// rk, by WireGuard between nodes.
    Wireguard,
    /// The CNI plugins that each node has.
    Cni,
}

impl PodNetwork {
    fn is_default(&self) -> bool {
        *self == Self::Rk
    }

    /// Whether rk connects pods.
    pub fn is_own(self) -> bool {
        self != Self::Cni
    }
}

impl std::fmt::Display for PodNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Rk => "rk",
            Self::HostGw => "host-gw",
            Self::Wireguard => "wireguard",
            Self::Cni => "cni",
        })
    }
}

/// The second address family of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Second {
    pub cluster_cidr: IpNet,
    pub service_cidr: IpNet,
}

/// The `n`-th address of a network.
pub fn nth_address(network: IpNet, n: u32) -> IpAddr {
    match network.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits().saturating_add(n)).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits().saturating_add(n.into())).into(),
    }
}
