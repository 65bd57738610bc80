//! A pod's veth pair: one end on the bridge, the other `eth0` in the pod's namespace.
//!
//! The host end is named after the pod ID, and its alias holds the ID and IP, so the lease can be recovered from the
//! kernel.
//!
//! ARP and MAC learning are not used. MAC addresses are derived from IPs, and the node, bridge and pod get static
//! entries. Otherwise a pod that sends raw frames could intercept its neighbors' traffic by spoofing them.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::{NetlinkContext as _, hash, index_of, mac_of, raise_loopback, set_address};
use crate::config::Bandwidth;
use crate::error::NetError;
use crate::netlink::route::{Change, Link, Neighbour, RouteEntry, pair};
use crate::netlink::{self, RouteSocket};
use crate::netns::Netns;

/// The interface name inside the pod.
pub(super) const INSIDE: &str = "eth0";
/// The name prefix of host-side pod interfaces.
pub(crate) const PREFIX: &str = "rk";
/// Sysctls that would let other pods on the bridge change a pod's routes. Either of the first two enables redirects.
const REDIRECT_SYSCTLS: [&str; 4] = [
    "ipv4/conf/all/accept_redirects",
    "ipv4/conf/eth0/accept_redirects",
    "ipv6/conf/eth0/accept_ra",
    "ipv6/conf/eth0/accept_redirects",
];

/// The parameters of a pod's veth pair.
pub(crate) struct VethConfig<'a> {
    pub(crate) pod_id: &'a str,
    pub(crate) netns: &'a Netns,
    pub(crate) ip: Ipv4Addr,
    pub(crate) gateway: Ipv4Addr,
    pub(crate) bridge: u32,
    pub(crate) mtu: u32,
    /// Whether `ip` is only a placeholder, in an IPv6-only cluster.
    pub(crate) is_ipv6_only: bool,
}

/// The name of a pod's host interface. It is deterministic and fits the kernel's 15-byte limit.
pub(crate) fn interface_name(pod_id: &str) -> String {
    format!("{PREFIX}{:012x}", hash(pod_id.bytes()) & 0xffff_ffff_ffff)
}

/// Creates the veth pair, or completes a partially created one.
pub(crate) async fn ensure(route: &RouteSocket, veth: &VethConfig<'_>) -> Result<(), NetError> {
    let name = interface_name(veth.pod_id);
    let doing = || format!("connect pod {}", veth.pod_id);
    let inside = veth.netns.route().doing(doing)?;
    let outer = route.link(&name).await.doing(doing)?;
    let inner = inside.link(INSIDE).await.doing(doing)?;
    let usable = match (&outer, &inner) {
        (Some(outer), Some(inner)) => outer.kind == "veth" && inner.mac == mac_of(veth.ip),
        _ => false,
    };
    let outer = match outer {
        Some(outer) if usable => outer.index,
        stale => {
            // Replace the pair of a deleted namespace, or a partially created one.
            if stale.is_some() {
                route.remove_link_named(&name).await.doing(doing)?;
            }
            if let Some(inner) = inner.filter(|inner| inner.kind == "veth") {
                inside.remove_link(inner.index).await.doing(doing)?;
            }
            create(route, veth, &name).await?
        }
    };
    inside_up(&inside, veth).await?;
    attach_to_bridge(route, outer, veth.bridge, Some(veth.ip)).await.doing(doing)
}

async fn create(route: &RouteSocket, veth: &VethConfig<'_>, name: &str) -> Result<u32, NetError> {
    let doing = || format!("create interface {name} for pod {}", veth.pod_id);
    let peer = Change::new().name(INSIDE).mtu(veth.mtu).address(mac_of(veth.ip).into()).setns_by_fd(veth.netns.fd());
    route.add_link(pair(name, peer).mtu(veth.mtu)).await.doing(doing)?;
    let index = index_of(route, name).await?;
    route.change(index, |link| link.alias(format!("{} {}", veth.pod_id, veth.ip))).await.doing(doing)?;
    if let Err(error) = route.disable_addr_gen(index).await {
        tracing::debug!(%error, "cannot disable IPv6 address generation on the pod interface");
    }
    Ok(index)
}

/// Configures loopback and the IPv4 address and routes inside the pod.
async fn inside_up(inside: &RouteSocket, veth: &VethConfig<'_>) -> Result<(), NetError> {
    let doing = || format!("configure the namespace of pod {}", veth.pod_id);
    raise_loopback(inside).await.doing(doing)?;
    let index = index_of(inside, INSIDE).await?;
    disable_redirects(veth.netns).await;
    if veth.is_ipv6_only {
        return inside.change(index, |link| link.up()).await.doing(doing);
    }
    set_address(inside, index, veth.ip, 32).await?;
    inside.change(index, |link| link.up()).await.doing(doing)?;
    inside.replace_neighbour(&neighbour(index, veth.gateway)).await.doing(doing)?;
    let gateway = RouteEntry::new(Ipv4Net::from(veth.gateway), index).with_source(veth.ip);
    inside.replace_route(gateway).await.doing(doing)?;
    inside.replace_route(RouteEntry::default_via(veth.gateway.into(), index).with_source(veth.ip)).await.doing(doing)
}

/// Disables ICMP redirects and router advertisements in the pod. A failure is only logged.
pub(crate) async fn disable_redirects(netns: &Netns) {
    if let Err(error) = netns.switch_off(&REDIRECT_SYSCTLS).await {
        tracing::warn!(%error, "cannot disable ICMP redirects in a pod; other pods on this node could intercept its traffic");
    }
}

/// Applies bandwidth limits. Ingress is shaped on the host end and egress on the pod end. The limits are removed with
/// the pair.
pub(crate) async fn limit_bandwidth(
    route: &RouteSocket,
    pod_id: &str,
    netns: &Netns,
    limits: Bandwidth,
) -> Result<(), NetError> {
    let doing = || format!("limit the bandwidth of pod {pod_id}");
    if let Some(rate) = limits.ingress {
        let outer = index_of(route, &interface_name(pod_id)).await?;
        route.set_rate_limit(outer, rate).await.doing(doing)?;
    }
    if let Some(rate) = limits.egress {
        let inside = netns.route().doing(doing)?;
        let inner = index_of(&inside, INSIDE).await?;
        inside.set_rate_limit(inner, rate).await.doing(doing)?;
    }
    Ok(())
}

/// Removes the veth pair. Succeeds if it does not exist.
pub(crate) async fn remove(route: &RouteSocket, pod_id: &str) -> Result<(), NetError> {
    let name = interface_name(pod_id);
    route.remove_link_named(&name).await.doing(|| format!("remove interface {name}"))
}

/// A pod interface found in the kernel.
pub(crate) struct PodLink {
    pub(crate) pod_id: String,
    /// The address the pod was given.
    pub(crate) ip: Ipv4Addr,
    pub(super) index: u32,
    bridge: Option<u32>,
    /// Whether setup finished: the host end is brought up last ([`attach_to_bridge`]).
    pub(crate) is_complete: bool,
}

/// Lists the pod interfaces in the kernel.
pub(crate) async fn list(route: &RouteSocket) -> Result<Vec<PodLink>, NetError> {
    let links = route.links().await.doing(|| "list interfaces".into())?;
    Ok(links.iter().filter_map(recognise).collect())
}

fn recognise(link: &Link) -> Option<PodLink> {
    let (pod_id, ip) = link.alias.rsplit_once(' ')?;
    let ours = link.kind == "veth" && link.name == interface_name(pod_id);
    let ip = ip.parse().ok()?;
    let (index, bridge, is_complete) = (link.index, link.bridge, link.is_up);
    ours.then(|| PodLink { pod_id: pod_id.to_owned(), ip, index, bridge, is_complete })
}

/// Reattaches the pod if the bridge was recreated, and adds the static entries that an earlier release may have
/// omitted.
pub(crate) async fn reattach(route: &RouteSocket, pod: &PodLink, bridge: u32) -> Result<(), NetError> {
    if !pod.is_complete {
        return Ok(());
    }
    if pod.bridge == Some(bridge) {
        add_static_entries(route, pod.index, bridge, pod.ip).await;
        return Ok(());
    }
    attach_to_bridge(route, pod.index, bridge, Some(pod.ip)).await.doing(|| format!("connect pod {}", pod.pod_id))
}

/// Attaches the host end to the bridge. The self-test passes no address.
pub(crate) async fn attach_to_bridge(
    route: &RouteSocket,
    index: u32,
    bridge: u32,
    ip: Option<Ipv4Addr>,
) -> netlink::Result<()> {
    route.change(index, |link| link.controller(bridge)).await?;
    // With `bridge-nf-call-iptables`, a packet may have to leave through the port it came from.
    route.set_hairpin(index, true).await?;
    if let Some(ip) = ip {
        add_static_entries(route, index, bridge, ip).await;
    }
    route.change(index, |link| link.up()).await
}

/// Adds the pod's static FDB and neighbor entries. A failure is only logged.
async fn add_static_entries(route: &RouteSocket, index: u32, bridge: u32, ip: Ipv4Addr) {
    let placed = route.pin_mac_to_port(index, mac_of(ip)).await;
    if let Err(error) = placed.and(route.replace_neighbour(&neighbour(bridge, ip)).await) {
        tracing::warn!(%ip, %error, "cannot add static FDB and neighbor entries for a pod; other pods on this node could intercept its \
             traffic");
    }
}

/// Removes a deleted pod's neighbor entry, so that connections to it fail instead of hanging.
pub(crate) async fn remove_neighbour_entry(route: &RouteSocket, bridge: u32, ip: Ipv4Addr) {
    if let Err(error) = route.remove_neighbour(&neighbour(bridge, ip)).await {
        tracing::debug!(%error, %ip, "cannot remove the pod's neighbor entry");
    }
}

fn neighbour(interface: u32, ip: Ipv4Addr) -> Neighbour {
    Neighbour { interface, ip: Some(ip.into()), mac: mac_of(ip).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_are_short_enough_and_distinct() {
        let a = interface_name("0d1f6c1e-6f5b-4f0e-9d53-3c2f7a1b9e10");
        let b = interface_name("0d1f6c1e-6f5b-4f0e-9d53-3c2f7a1b9e11");
        assert!(a.len() <= 15 && b.len() <= 15, "{a} {b}");
        assert_ne!(a, b);
    }
}
