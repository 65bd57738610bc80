//! The plain data types of the [`crate::Net`] API: configuration, pods and peers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::family::Address;
use crate::ipam;
use crate::wireguard::key::PublicKey;

/// How packets reach the pods of other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backend {
    /// VXLAN to every peer.
    #[default]
    Vxlan,
    /// Direct routes to peers on the uplink's subnet, and VXLAN to the others.
    HostGw,
    /// WireGuard to every peer that has published its public key; other peers are unreachable.
    Wireguard,
}

/// The cluster's IPv6 CIDRs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Cidrs {
    pub cluster_cidr: Ipv6Net,
    pub service_cidr: Ipv6Net,
}

/// Static settings of the node's network. `Default` has rk's default names and CIDRs; `node_ip` must be set.
#[derive(Clone, Debug)]
pub struct NetConfig {
    /// Directory for the IPAM leases (`leases.json`, mode 0600).
    pub state_dir: PathBuf,
    /// The address other nodes reach this one at.
    pub node_ip: Ipv4Addr,
    /// The interface that has `node_ip`. If `None`, it is looked up by that address.
    pub uplink: Option<String>,
    /// This node's pod CIDR. May be set later with [`crate::Net::set_pod_cidr`].
    pub pod_cidr: Option<Ipv4Net>,
    pub cluster_cidr: Ipv4Net,
    pub service_cidr: Ipv4Net,
    /// `None` in an IPv4-only cluster.
    pub second: Option<Ipv6Cidrs>,
    /// Whether the cluster is IPv6-only. It then uses the CIDRs in `second`, and nodes communicate over `node_ip6`. The
    /// IPv4 settings are ignored, and the IPv4 address of a lease is only a placeholder for its index in the pod CIDR.
    pub ipv6_alone: bool,
    /// The node's IPv6 address, if any. The overlay uses `node_ip` if the cluster has IPv4.
    pub node_ip6: Option<Ipv6Addr>,
    /// MTU of pod interfaces. Defaults to the uplink's MTU minus the overlay's overhead (VXLAN 50 bytes, VXLAN over
    /// IPv6 70, WireGuard 80).
    pub mtu: Option<u32>,
    pub backend: Backend,
    /// Names of the bridge, the overlay device and the nftables table (families `ip` and `ip6`).
    pub bridge: String,
    pub overlay: String,
    pub table: String,
    /// The VXLAN network identifier and UDP port. The port is the Linux default, which flannel in k3s also uses.
    pub vxlan_id: u32,
    pub vxlan_port: u16,
    /// The WireGuard interface and its UDP port (the same as flannel's in k3s).
    pub wireguard: String,
    pub wireguard_port: u16,
    /// Set if a third-party CNI ([`crate::cni`]) connects pods. rk then creates no bridge, overlay or pod IPs, and
    /// serves pods at this address, on a dummy interface with the bridge's name.
    pub stand: Option<Ipv4Addr>,
    /// Whether rk implements Services. False if another service proxy does.
    pub services: bool,
}

impl Default for NetConfig {
    fn default() -> Self {
        Self {
            state_dir: PathBuf::from("/var/lib/rk/agent/net"),
            node_ip: Ipv4Addr::UNSPECIFIED,
            uplink: None,
            pod_cidr: None,
            cluster_cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 42, 0, 0), 16),
            service_cidr: Ipv4Net::new_assert(Ipv4Addr::new(10, 43, 0, 0), 16),
            second: None,
            ipv6_alone: false,
            node_ip6: None,
            mtu: None,
            backend: Backend::default(),
            bridge: "rk0".into(),
            overlay: "rk-vxlan".into(),
            table: "rk".into(),
            vxlan_id: 1,
            vxlan_port: 8472,
            wireguard: "rk-wireguard".into(),
            wireguard_port: 51820,
            stand: None,
            services: true,
        }
    }
}

impl NetConfig {
    /// The address at which other nodes reach this node.
    pub(crate) fn address(&self) -> IpAddr {
        if self.ipv6_alone { self.node_ip6.unwrap_or(Ipv6Addr::UNSPECIFIED).into() } else { self.node_ip.into() }
    }

    /// The name and link type of the overlay device.
    pub(crate) fn device(&self) -> (&str, &'static str) {
        match self.backend {
            Backend::Vxlan | Backend::HostGw => (&self.overlay, "vxlan"),
            Backend::Wireguard => (&self.wireguard, "wireguard"),
        }
    }

    /// The overlay device of the other backend, which may be left over after a backend change.
    pub(crate) fn other_device(&self) -> (&str, &'static str) {
        match self.backend {
            Backend::Vxlan | Backend::HostGw => (&self.wireguard, "wireguard"),
            Backend::Wireguard => (&self.overlay, "vxlan"),
        }
    }

    /// The overlay's UDP port.
    pub(crate) fn port(&self) -> u16 {
        match self.backend {
            Backend::Vxlan | Backend::HostGw => self.vxlan_port,
            Backend::Wireguard => self.wireguard_port,
        }
    }
}

/// Transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        }
    }
}

/// A pod's `hostPort` mapping.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostPort {
    /// Restricts the mapping to this node address. If this and `host_ip6` are both `None`, it applies to all addresses
    /// of both families.
    pub host_ip: Option<Ipv4Addr>,
    /// Restricts the mapping to this IPv6 node address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip6: Option<Ipv6Addr>,
    pub host_port: u16,
    pub pod_port: u16,
    pub protocol: Protocol,
}

/// Why a pod's host port is not forwarded to the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortConflict {
    /// A Service uses the port as its node port, on all addresses.
    NodePort { port: u16, protocol: Protocol },
    /// A host process listens on the port at this address.
    Program { ip: IpAddr, port: u16, protocol: Protocol },
}

impl fmt::Display for PortConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodePort { port, protocol } => {
                write!(
                    f,
                    "host port {port}/{} is not forwarded to the pod: a Service uses it as its node port",
                    protocol.name()
                )
            }
            Self::Program { ip, port, protocol } => {
                let name = protocol.name();
                write!(
                    f,
                    "host port {port}/{name} is not forwarded to the pod on {ip}: a process on the node is \
                     listening on it"
                )
            }
        }
    }
}

/// A pod to connect.
#[derive(Clone, Debug)]
pub struct PodAttach {
    /// Any stable id, unique on the node (the pod's uid).
    pub pod_id: String,
    /// A file that holds the pod's network namespace (`/proc/PID/ns/net` or a bind mount).
    pub netns: PathBuf,
    pub host_ports: Vec<HostPort>,
}

/// A pod's bandwidth limits in bits per second. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bandwidth {
    pub ingress: Option<u64>,
    pub egress: Option<u64>,
}

/// A pod's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodAddr {
    /// In an IPv6-only cluster, this and `gateway` are placeholders; see [`PodAddr::ip4`].
    pub ip: Ipv4Addr,
    pub gateway: Ipv4Addr,
    pub mac: [u8; 6],
    /// Set if the node has an IPv6 pod CIDR.
    pub ip6: Option<Ipv6Addr>,
    pub gateway6: Option<Ipv6Addr>,
    /// The end of the veth pair on the host.
    pub host_interface: String,
}

impl PodAddr {
    /// The pod's IPv4 address, if the cluster has any.
    pub fn ip4(&self) -> Option<Ipv4Addr> {
        Some(self.ip).filter(|ip| !ipam::placeholder_cidr().contains(ip))
    }
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// The tunnel endpoint. Like `pod_cidr`, it is IPv4 unless the cluster is IPv6-only.
    pub node_ip: IpAddr,
    pub pod_cidr: IpNet,
    /// The IPv6 pod CIDR in a dual-stack cluster.
    pub pod_cidr6: Option<Ipv6Net>,
    pub node_ip6: Option<Ipv6Addr>,
    /// Whether this host's pods fall back to the peer's DNS server when the local one is down.
    pub resolves: bool,
    /// The peer's published settings for [`Backend::Wireguard`].
    pub tunnel: Option<Tunnel>,
}

impl Peer {
    /// The peer's pod CIDRs.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = IpNet> {
        [self.pod_cidr].into_iter().chain(self.pod_cidr6.map(IpNet::V6)).map(|range| range.trunc())
    }

    /// Returns the node's gateway addresses in its pod CIDRs.
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> {
        self.ranges().map(|range| match range {
            IpNet::V4(range) => ipam::gateway(range).into(),
            IpNet::V6(range) => ipam::gateway6(range).into(),
        })
    }

    /// The peer's node IPs.
    pub(crate) fn ips(&self) -> impl Iterator<Item = IpAddr> {
        [self.node_ip].into_iter().chain(self.node_ip6.map(IpAddr::V6))
    }
}

/// The exceptions to the rule that a node's VXLAN endpoint and MAC address follow from its node IP. Peers are identified
/// by [`Peer::pod_cidr`], because hosts behind separate routers can have the same node IP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VxlanOverrides {
    /// The peers that are reached at an external IP.
    pub endpoints: BTreeMap<IpNet, IpAddr>,
    /// The peers whose MAC address is derived from their pod CIDR.
    pub cidr_macs: BTreeSet<IpNet>,
    /// This node's pod CIDR, if its own MAC address is derived from it.
    pub own_cidr_mac: Option<IpNet>,
}

impl VxlanOverrides {
    /// The address to which VXLAN packets for the peer are sent.
    pub(crate) fn endpoint(&self, peer: &Peer) -> IpAddr {
        self.endpoints.get(&peer.pod_cidr).copied().unwrap_or(peer.node_ip)
    }
}

/// How a node is reached by WireGuard.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tunnel {
    pub key: PublicKey,
    /// Candidate endpoints, most likely first. After a handshake, the kernel tracks the endpoint.
    pub endpoints: Vec<SocketAddr>,
    /// Whether the peer is a server, which relays packets between nodes that cannot reach each other.
    pub relays: bool,
    /// Whether neither the peer nor this node is a server.
    pub by_relay: bool,
}

/// The port on which the node's DNS server listens, so that another program can have port 53 on all addresses.
/// NetworkPolicies treat it as port 53. Only a privileged process can take it, and NFS clients use only higher ports.
#[doc(hidden)]
pub const DNS_LISTEN_PORT: u16 = 253;

/// The redirect of the cluster DNS IP to the node's DNS server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsRedirect<A: Address = Ipv4Addr> {
    pub vip: A,
    /// [`crate::dns::Dns::addr`] of this node's server.
    pub server: A::Socket,
    /// A virtual IP that selects a random other node's DNS server, used when the local one is down.
    pub elsewhere: Option<A>,
}

impl<A: Address> DnsRedirect<A> {
    /// The server's address and port.
    pub(crate) fn server_endpoint(&self) -> Option<(A, u16)> {
        let server: SocketAddr = self.server.into();
        Some((A::of(server.ip())?, server.port()))
    }
}

/// The TCP ports on which this node replicates volumes, and the only addresses that may connect to them.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationPorts {
    pub address: std::net::IpAddr,
    pub ports: std::ops::RangeInclusive<u16>,
    /// Each peer with the one port that it may use.
    pub peers: Vec<(std::net::IpAddr, u16)>,
}
