//! Why a Service did not get the addresses that it needs, and the text of its event.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use client::ObjectKey;
use objects::load_balancers::ALLOWED_PORTS_ANNOTATION;

use super::sharing::SHARING;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AssignmentProblem {
    NoNode,
    /// A port conflict: the address or node, the port, the protocol and the owner.
    PortConflict(String, u16, String, PortOwner),
    /// The Service's reserved ports, of which at least one is not allowed.
    PortNotAllowed(ObjectKey, BTreeSet<u16>),
    OutsidePool(IpAddr),
    /// A Service in another namespace has the address, and they do not both opt in to sharing.
    NotShared(IpAddr, ObjectKey),
    PoolExhausted,
    /// The pool has none of the Service's family, IPv4 or IPv6.
    FamilyNotInPool(&'static str),
    /// The Service has the address, but the Services that share it have their pods on other nodes.
    NoCommonNode(IpAddr),
    /// The requested address was ignored. The flag says whether a pool is configured.
    RequestIgnored(String, bool),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortOwner {
    Service(ObjectKey),
    NodePort(ObjectKey),
    /// The node reports the port as in use.
    Host,
}

impl fmt::Display for AssignmentProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoNode => f.write_str("There are no available nodes for LoadBalancer"),
            Self::PortConflict(place, port, protocol, owner) => {
                write!(f, "port {port}/{protocol} of {place} is ")?;
                match owner {
                    PortOwner::Service(other) => write!(f, "already used by Service {other}"),
                    PortOwner::NodePort(other) => write!(f, "the node port of Service {other}"),
                    // rk's Ingress proxy listens on these ports.
                    PortOwner::Host if matches!(*port, 80 | 443) => {
                        f.write_str("in use by the Ingress proxy, a process on the node or a pod's hostPort")
                    }
                    PortOwner::Host => f.write_str("in use by a process on the node or a pod's hostPort"),
                }
            }
            Self::PortNotAllowed(service, ports) => {
                let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
                write!(
                    f,
                    "the Service needs permission to use reserved ports ({ports}) on the nodes' addresses: use other \
                     ports or an Ingress, or ask an administrator to run `kubectl annotate --overwrite -n {} service \
                     {} {ALLOWED_PORTS_ANNOTATION}={ports}`",
                    service.namespace, service.name
                )
            }
            Self::OutsidePool(ip) => write!(f, "{ip} is not in --load-balancer-pool"),
            Self::NotShared(ip, other) => write!(
                f,
                "{ip} belongs to Service {other} in another namespace: to share it, both need the same value \
                 for the annotation {} and, with externalTrafficPolicy Local, the same selector",
                SHARING[0]
            ),
            Self::PoolExhausted => f.write_str("no free addresses are left in --load-balancer-pool"),
            Self::FamilyNotInPool(family) => write!(f, "--load-balancer-pool has no {family} addresses"),
            Self::NoCommonNode(ip) => write!(
                f,
                "this Service is unreachable at {ip}: with externalTrafficPolicy Local, one node must run pods \
                 of all Services that share an address"
            ),
            Self::RequestIgnored(address, true) => write!(
                f,
                "requested address {address} is ignored: a Service gets one free address of each IP family, from \
                 --load-balancer-pool"
            ),
            Self::RequestIgnored(address, false) => write!(
                f,
                "requested address {address} is ignored because no load balancer node has it: to use it, add it \
                 to --load-balancer-pool on all servers"
            ),
        }
    }
}
