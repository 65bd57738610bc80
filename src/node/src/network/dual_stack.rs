//! The node's IPv6 state in a dual-stack cluster: its own IPv6 address and its IPv6 pod CIDR.
//!
//! The address is the one from `--node-ip`. Otherwise it is taken from the interface that has the node's IPv4 address,
//! and follows changes to that interface's addresses. In an IPv6-only cluster it is simply the node's address.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::format_error;
use ipnet::Ipv6Net;
use net::{Changes, Net, NetError};
use nix::ifaddrs::getifaddrs;

use crate::context::Ipv6State;
use crate::network::{NetworkContext, sleep};

/// The kernel's list of the IPv6 addresses in this process's network namespace.
const IF_INET6_PATH: &str = "/proc/self/net/if_inet6";
/// Whether sockets that are bound to `::` exclude IPv4.
const BINDV6ONLY_PATH: &str = "/proc/sys/net/ipv6/bindv6only";
/// Address flags from linux/if_addr.h: `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE`.
const TEMPORARY_FLAG: u32 = 0x01;
const UNUSABLE_FLAGS: u32 = 0x08 | 0x20 | 0x40;
const INITIAL_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

impl Ipv6State {
    /// The state at startup.
    pub(crate) fn initial(net: &Net) -> Self {
        let ip = if net.config().second.is_some() { current_address(net, None) } else { None };
        Self { ip, pod_cidr: None }
    }

    /// The bridge's address, which is the pods' default gateway.
    pub(crate) fn gateway(&self) -> Option<Ipv6Addr> {
        self.pod_cidr.map(gateway)
    }
}

/// The first address of a node's pod CIDR.
pub(crate) fn gateway(range: Ipv6Net) -> Ipv6Addr {
    Ipv6Addr::from_bits(range.network().to_bits() + 1)
}

/// The wildcard address to listen on, covering both families if the cluster has both.
pub(crate) fn wildcard_address(net: &Net) -> IpAddr {
    let is_dual_stack_socket = || std::fs::read_to_string(BINDV6ONLY_PATH).is_ok_and(|text| text.trim() == "0");
    let has_ipv6 = net.config().ipv6_alone || (net.config().second.is_some() && is_dual_stack_socket());
    if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

/// Tracks the node's IPv6 address. Never returns.
pub(crate) fn task(context: &Arc<NetworkContext>) -> futures::future::BoxFuture<'static, ()> {
    let context = context.clone();
    Box::pin(async move {
        if context.net.config().second.is_some() {
            track_address(&context).await;
        }
    })
}

async fn track_address(context: &NetworkContext) {
    let changes = watch().await;
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut moved = context.ip.subscribe();
    // The address that was last applied to the network.
    let mut applied = None;
    loop {
        let ip = current_address(&context.net, context.dual_stack.borrow().ip);
        let mut retry = None;
        if applied != Some(ip) {
            match apply_address(context, ip).await {
                Ok(()) => {
                    applied = Some(ip);
                    backoff.reset();
                }
                Err(error) => {
                    tracing::warn!(error = %format_error(&error), "cannot apply this node's IPv6 address to the pod network; retrying");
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
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        match Changes::watch() {
            Ok(changes) => return changes,
            Err(error) => {
                tracing::warn!(%error, "cannot watch this host's IPv6 addresses; retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

/// Applies the node's current IPv6 address to the network and publishes it.
async fn apply_address(context: &NetworkContext, ip: Option<Ipv6Addr>) -> Result<(), NetError> {
    match ip {
        Some(ip) => tracing::info!(%ip, "this node has an IPv6 address"),
        None => tracing::warn!(
            "this node has no IPv6 address: add one to the interface that has its IPv4 address, or set one \
             with --node-ip"
        ),
    }
    let outcome = context.net.set_node_ip6(ip).await;
    if context.dual_stack.send_if_modified(|known| std::mem::replace(&mut known.ip, ip) != ip) {
        // The statuses of host-network pods contain the address.
        context.workers.wake_all();
    }
    outcome
}

/// The node's current IPv6 address. `known` is its previous one.
fn current_address(net: &Net, known: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    match net.node_ip() {
        IpAddr::V4(node) => net.config().node_ip6.or_else(|| address_on_node_interface(node, known)),
        IpAddr::V6(ip) => Some(ip),
    }
}

/// The preferred IPv6 address of each interface. Interfaces with only link-local addresses, such as those of pods, are
/// omitted.
pub fn lasting() -> HashMap<String, Ipv6Addr> {
    best_per_interface(&std::fs::read_to_string(IF_INET6_PATH).unwrap_or_default())
}

/// The preferred IPv6 address of the interface that has the IPv4 address `node`.
fn address_on_node_interface(node: Ipv4Addr, known: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    let has = |one: &nix::ifaddrs::InterfaceAddress| {
        one.address.as_ref().and_then(|address| address.as_sockaddr_in()).is_some_and(|address| address.ip() == node)
    };
    let interface = getifaddrs().ok()?.find(has)?.interface_name;
    choose(&std::fs::read_to_string(IF_INET6_PATH).ok()?, &interface, known)
}

/// Keeps the current address if it is still present, and otherwise picks the best one.
fn choose(list: &str, interface: &str, known: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    let own = usable_addresses(list).filter(|(name, _)| *name == interface).map(|(_, rank)| rank);
    own.min_by_key(|rank| (known != Some(rank.2), *rank)).map(|rank| rank.2)
}

fn best_per_interface(list: &str) -> HashMap<String, Ipv6Addr> {
    let mut all: Vec<_> = usable_addresses(list).collect();
    // The last entry for an interface wins.
    all.sort_unstable_by_key(|(_, rank)| Reverse(*rank));
    all.into_iter().map(|(name, rank)| (name.to_owned(), rank.2)).collect()
}

/// Lower is better: stable before temporary (privacy) addresses, and global before unique local ones.
type AddressRank = (u32, bool, Ipv6Addr);

/// The usable global-scope addresses, with their interfaces.
fn usable_addresses(list: &str) -> impl Iterator<Item = (&str, AddressRank)> {
    list.lines().filter_map(|line| {
        let [address, _, _, scope, flags, name] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let (ip, flags) = (u128::from_str_radix(address, 16).ok()?, u32::from_str_radix(flags, 16).ok()?);
        let ip = Ipv6Addr::from_bits(ip);
        (scope == "00" && flags & UNUSABLE_FLAGS == 0)
            .then(|| (name, (flags & TEMPORARY_FLAG, ip.is_unique_local(), ip)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const IF_INET6: &str = "\
00000000000000000000000000000001 01 80 10 80       lo
fe800000000000000000000000000007 02 40 20 80     eth0
fd000000000000000000000000000007 02 40 00 80     eth0
20010db8000000000000000000000099 02 40 00 01     eth0
20010db8000000000000000000000006 02 40 00 20     eth0
20010db8000000000000000000000007 02 40 00 00     eth0
20010db8000000000000000000000001 03 40 00 80     eth1
";

    #[test]
    fn picks_a_stable_address_of_the_node_interface() {
        let chosen = |interface: &str, known: Option<&str>| {
            choose(IF_INET6, interface, known.map(|ip| ip.parse().unwrap())).map(|ip| ip.to_string())
        };
        assert_eq!(chosen("eth0", None).as_deref(), Some("2001:db8::7"));
        assert_eq!(chosen("eth0", Some("fd00::7")).as_deref(), Some("fd00::7"), "it stays as long as it is there");
        assert_eq!(chosen("eth0", Some("2001:db8::6")).as_deref(), Some("2001:db8::7"), "it runs out");
        assert_eq!((chosen("lo", None), chosen("eth9", None)), (None, None));
    }

    #[test]
    fn lists_all_interfaces_except_link_local_only_ones() {
        let pods: String = (0..3).map(|pod| format!("fe80{pod:028x} 09 40 20 80 veth{pod}\n")).collect();
        let all = best_per_interface(&format!("{pods}{IF_INET6}"));
        let mut applied: Vec<_> = all.into_iter().map(|(name, ip)| format!("{name} {ip}")).collect();
        applied.sort_unstable();
        assert_eq!(applied, ["eth0 2001:db8::7", "eth1 2001:db8::1"]);
    }

    #[test]
    fn the_gateway_is_the_first_address_of_the_range() {
        assert_eq!(gateway("fd42:0:0:7::/64".parse().unwrap()).to_string(), "fd42:0:0:7::1");
    }
}
