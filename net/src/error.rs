//! The error type of network operations.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::{Ipv4Net, Ipv6Net};

use crate::config::Protocol;
use crate::netlink;

#[derive(Debug, thiserror::Error)]
pub enum NetError {
    #[error("the node has no pod CIDR yet")]
    NotReady,
    #[error("pod CIDR {0} is too small")]
    CidrTooSmall(Ipv4Net),
    #[error("IPv6 pod CIDR {0} is too small: it must have at least as many addresses as the node's IPv4 pod CIDR")]
    Cidr6TooSmall(Ipv6Net),
    #[error("the cluster has no IPv6 CIDRs")]
    NoSecondFamily,
    #[error(
        "this kernel has no IPv6 (/proc/sys/net/ipv6 is missing), so pods get no IPv6 addresses: boot it \
         without ipv6.disable=1"
    )]
    NoIpv6,
    #[error(
        "this kernel has no WireGuard, so pods cannot run here: run `modprobe wireguard`, or use a kernel with \
         CONFIG_WIREGUARD"
    )]
    NoWireguard,
    #[error("no free pod IP addresses left in {0}")]
    Exhausted(Ipv4Net),
    #[error("host port {port}/{} is in use by a process on the node", protocol.name())]
    HostPortTaken { port: u16, protocol: Protocol },
    #[error("no interface has the node address {0}")]
    NoUplink(IpAddr),
    #[error("interface {name} exists and is not a {wanted}")]
    ForeignLink { name: String, wanted: &'static str },
    #[error("interface {name} no longer exists")]
    LinkGone { name: String },
    #[error("cannot {doing}")]
    Netlink { doing: String, source: netlink::Error },
    #[error("cannot open network namespace {}", path.display())]
    Netns { path: PathBuf, source: io::Error },
    #[error("cannot access {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot parse IP lease file {}", path.display())]
    Leases { path: PathBuf, source: serde_json::Error },
    #[error("internal error: the network namespace thread exited unexpectedly")]
    ThreadEnded,
}
