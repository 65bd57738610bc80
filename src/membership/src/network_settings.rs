//! The cluster's network settings: CIDRs, DNS and the pod network backend.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The cluster-wide network settings. Agents get them from the server when they join.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ClusterNetwork {
    /// The pod CIDR of the primary IP family.
    pub cluster_cidr: IpNet,
    pub service_cidr: IpNet,
    pub dns: IpAddr,
    pub domain: String,
    /// The CIDRs of the secondary family. Omitted if unset, because older versions do not know the field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub second: Option<SecondaryCidrs>,
    /// The pod network backend.
    #[serde(default, skip_serializing_if = "PodNetwork::is_default")]
    pub pods: PodNetwork,
    /// Whether another program replaces the built-in Service proxy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_kube_proxy: bool,
}

impl ClusterNetwork {
    /// All pod and Service CIDRs, each with its purpose.
    pub fn ranges(&self) -> Vec<(&'static str, IpNet)> {
        self.families().flat_map(|(pods, services)| [("pods", pods), ("services", services)]).collect()
    }

    /// The pod and Service CIDRs of each IP family, primary first.
    pub fn families(&self) -> impl Iterator<Item = (IpNet, IpNet)> {
        let second = self.second.map(|second| (second.cluster_cidr, second.service_cidr));
        [(self.cluster_cidr, self.service_cidr)].into_iter().chain(second)
    }

    /// The IPv4 CIDRs. `None` in an IPv6-only cluster.
    pub fn ipv4_cidrs(&self) -> Option<(Ipv4Net, Ipv4Net)> {
        self.families().find_map(|both| match both {
            (IpNet::V4(pods), IpNet::V4(services)) => Some((pods, services)),
            _ => None,
        })
    }

    /// The IPv6 CIDRs.
    pub fn ipv6_cidrs(&self) -> Option<(Ipv6Net, Ipv6Net)> {
        self.families().find_map(|both| match both {
            (IpNet::V6(pods), IpNet::V6(services)) => Some((pods, services)),
            _ => None,
        })
    }

    pub fn is_ipv6_only(&self) -> bool {
        self.ipv4_cidrs().is_none()
    }

    pub fn is_ipv6_primary(&self) -> bool {
        matches!(self.cluster_cidr, IpNet::V6(_))
    }

    /// Makes in-cluster addresses bypass any HTTP proxy.
    pub fn exempt_from_proxies(&self) {
        egress::exempt(self.ranges().into_iter().map(|(_, range)| range.to_string()));
        egress::exempt([self.domain.as_str(), ".svc"]);
    }
}

/// The pod network backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodNetwork {
    #[default]
    Rk,
    /// Built-in, with direct routes to nodes in the same subnet.
    #[serde(rename = "host-gw")]
    HostGw,
    /// Built-in, encrypted with WireGuard between nodes.
    Wireguard,
    /// The CNI plugins installed on each node.
    Cni,
}

impl PodNetwork {
    fn is_default(&self) -> bool {
        *self == Self::Rk
    }

    /// Whether this is one of rk's built-in backends.
    pub fn is_built_in(self) -> bool {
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

/// The CIDRs of a dual-stack cluster's secondary IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SecondaryCidrs {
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
