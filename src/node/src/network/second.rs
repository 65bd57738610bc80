//! The node's part in the cluster's second address family, where there is one: its own IPv6 address, and where its pods have theirs.
//!
//! The address is the one that `--node-ip` names. Without such a one it is that of the interface which has the node's IPv4 address,
//! as long as there is any: then it is followed as the interface's addresses come and go. In a cluster of IPv6 alone it is simply the
//! node's address.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::chain;
use ipnet::Ipv6Net;
use net::{Changes, Net, NetError};
use nix::ifaddrs::getifaddrs;

use crate::context::Second;
use crate::network::{NetworkContext, sleep};

/// The kernel's list of IPv6 addresses, of this process's network namespace.
const LIST: &str = "/proc/self/net/if_inet6";
/// Whether sockets that listen on all IPv6 addresses leave those of IPv4 to others.
const APART: &str = "/proc/sys/net/ipv6/bindv6only";
/// Flags of addresses, of linux/if_addr.h: `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE`.
const TEMPORARY: u32 = 0x01;
const UNFIT: u32 = 0x08 | 0x20 | 0x40;
const RETRY: Duration = Duration::from_secs(1);
const SLOWEST_RETRY: Duration = Duration::from_secs(60);

impl Second {
    /// As a node starts with it.
    pub(crate) fn of(net: &Net) -> Self {
        let ip = if net.config().second.is_some() { present(net, None) } else { None };
        Self { ip, range: None }
    }

    /// The address of the bridge, by which pods reach everything.
    pub(crate) fn gateway(&self) -> Option<Ipv6Addr> {
        self.range.map(gateway)
    }
}

/// The first address of a node's range.
pub(crate) fn gateway(range: Ipv6Net) -> Ipv6Addr {
    Ipv6Addr::from_bits(range.network().to_bits() + 1)
}

/// Where to listen for whoever comes: at all addresses of both families, if there are two.
pub(crate) fn any(net: &Net) -> IpAddr {
    let are_one = || std::fs::read_to_string(APART).is_ok_and(|text| text.trim() == "0");
    let has_six = net.config().ipv6_alone || (net.config().second.is_some() && are_one());
    if has_six { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// Follows the node's address for ever.
pub(crate) fn task(context: &Arc<NetworkContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if context.net.config().second.is_some() {
            follow(&context).await;
        }
    })
}

async fn follow(context: &NetworkContext) {
    let changes = watch().await;
    let mut backoff = Backoff::new(RETRY, SLOWEST_RETRY);
    let mut moved = context.ip.subscribe();
    // What the network was told last.
    let mut told = None;
    loop {
        let ip = present(&context.net, context.second.borrow().ip);
        let mut retry = None;
        if told != Some(ip) {
            match tell(context, ip).await {
                Ok(()) => {
                    told = Some(ip);
                    backoff.reset();
                }
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "the pod network has not followed this machine's IPv6 address; trying again");
                    retry = Some(backoff.next_delay());
                }
            }
        }
        tokio::select! {
            Ok(()) = changes.next() => {}
            Ok(()) = moved.changed() => {}
            () = sleep(retry) => {}
        }
    }
}

async fn watch() -> Changes {
    let mut backoff = Backoff::new(RETRY, SLOWEST_RETRY);
    loop {
        match Changes::watch() {
            Ok(changes) => return changes,
            Err(error) => {
                tracing::warn!(%error, "cannot follow this machine's IPv6 addresses; trying again");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Tells the network and everybody else where the node is now.
async fn tell(context: &NetworkContext, ip: Option<Ipv6Addr>) -> Result<(), NetError> {
    match ip {
        Some(ip) => tracing::info!(%ip, "this node has an IPv6 address"),
        None => tracing::warn!(
            "this node has no IPv6 address: give one to the interface that has its IPv4 address, or name one with --node-ip"
        ),
    }
    let outcome = context.net.set_node_ip6(ip).await;
    if context.second.send_if_modified(|known| std::mem::replace(&mut known.ip, ip) != ip) {
        // Pods on the host's network have it in their status.
        context.workers.wake_all();
    }
    outcome
}

/// Where the node is, if it was at `known` until now.
fn present(net: &Net, known: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    match net.node_ip() {
        IpAddr::V4(node) => net.config().node_ip6.or_else(|| look(node, known)),
        IpAddr::V6(ip) => Some(ip),
    }
}

/// Of each interface's IPv6 addresses the one to be reached by. An interface that has those of its link alone, as pods' have, is not
/// among them.
pub fn lasting() -> HashMap<String, Ipv6Addr> {
    of_each(&std::fs::read_to_string(LIST).unwrap_or_default())
}

/// The address to be reached by, on the interface that has `node`.
fn look(node: Ipv4Addr, known: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    let has = |one: &nix::ifaddrs::InterfaceAddress| {
        one.address.as_ref().and_then(|address| address.as_sockaddr_in()).is_some_and(|address| address.ip() == node)
    };
    let interface = getifaddrs().ok()?.find(has)?.interface_name;
    choose(&std::fs::read_to_string(LIST).ok()?, &interface, known)
}

/// What is there stays; else it is the best.
fn choose(list: &str, interface: &str, known: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    let own = fit(list).filter(|(name, _)| *name == interface).map(|(_, rank)| rank);
    own.min_by_key(|rank| (known != Some(rank.2), *rank)).map(|rank| rank.2)
}

fn of_each(list: &str) -> HashMap<String, Ipv6Addr> {
    let mut all: Vec<_> = fit(list).collect();
    // Of several the last one stays.
    all.sort_unstable_by_key(|(_, rank)| Reverse(*rank));
    all.into_iter().map(|(name, rank)| (name.to_owned(), rank.2)).collect()
}

/// The smaller one is better: one that lasts than one that is made up for privacy, and one that is unique in the world than one of a
/// site.
type Rank = (u32, bool, Ipv6Addr);

/// The addresses by which others may reach the machine, with their interfaces.
fn fit(list: &str) -> impl Iterator<Item = (&str, Rank)> {
    list.lines().filter_map(|line| {
        let [address, _, _, scope, flags, name] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let (ip, flags) = (u128::from_str_radix(address, 16).ok()?, u32::from_str_radix(flags, 16).ok()?);
        let ip = Ipv6Addr::from_bits(ip);
        (scope == "00" && flags & UNFIT == 0).then(|| (name, (flags & TEMPORARY, ip.is_unique_local(), ip)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEEN: &str = "\
00000000000000000000000000000001 01 80 10 80       lo
fe800000000000000000000000000007 02 40 20 80     eth0
fd000000000000000000000000000007 02 40 00 80     eth0
20010db8000000000000000000000099 02 40 00 01     eth0
20010db8000000000000000000000006 02 40 00 20     eth0
20010db8000000000000000000000007 02 40 00 00     eth0
20010db8000000000000000000000001 03 40 00 80     eth1
";

    #[test]
    fn the_address_is_one_that_lasts_of_the_nodes_interface() {
        let chosen = |interface: &str, known: Option<&str>| {
            choose(SEEN, interface, known.map(|ip| ip.parse().unwrap())).map(|ip| ip.to_string())
        };
        assert_eq!(chosen("eth0", None).as_deref(), Some("2001:db8::7"));
        assert_eq!(chosen("eth0", Some("fd00::7")).as_deref(), Some("fd00::7"), "it stays as long as it is there");
        assert_eq!(chosen("eth0", Some("2001:db8::6")).as_deref(), Some("2001:db8::7"), "it runs out");
        assert_eq!((chosen("lo", None), chosen("eth9", None)), (None, None));
    }

    #[test]
    fn one_look_at_the_list_tells_of_all_interfaces_but_those_that_reach_their_link_alone() {
        let pods: String = (0..3).map(|pod| format!("fe80{pod:028x} 09 40 20 80 veth{pod}\n")).collect();
        let all = of_each(&format!("{pods}{SEEN}"));
        let mut told: Vec<_> = all.into_iter().map(|(name, ip)| format!("{name} {ip}")).collect();
        told.sort_unstable();
        assert_eq!(told, ["eth0 2001:db8::7", "eth1 2001:db8::1"]);
    }

    #[test]
    fn the_gateway_is_the_first_address_of_the_range() {
        assert_eq!(gateway("fd42:0:0:7::/64".parse().unwrap()).to_string(), "fd42:0:0:7::1");
    }
}
