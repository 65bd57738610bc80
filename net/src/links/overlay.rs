//! Routes to other nodes' pods, over VXLAN, WireGuard, or directly if the peer is on the uplink's subnet.
//!
//! Nothing is learned or flooded. A peer's tunnel address (the first of its pod CIDR) and MAC address are derived from
//! its Node object, so each peer needs one FDB entry, plus one neighbor entry and one route per IP family. Tunnels use
//! IPv4, unless the cluster is IPv6-only.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use rtnetlink::LinkVxlan;

use super::uplink::Uplink;
use super::{
    NetlinkContext as _, ROUTE_LOCALNET, ROUTE_OWNER, index_of, mac_of_node, mac_of_pod_cidr, own_link, set_address,
};
use crate::config::{Backend, NetConfig, Peer, VxlanOverrides};
use crate::error::NetError;
use crate::netlink::route::{Neighbour, RouteEntry};
use crate::netlink::{self, RouteSocket};

/// Creates the VXLAN device and returns its index. A device with different settings is recreated.
pub(crate) async fn ensure(
    route: &RouteSocket,
    config: &NetConfig,
    uplink: &Uplink,
    range: Ipv4Net,
    mtu: u32,
) -> Result<u32, NetError> {
    let (name, own) = (config.overlay.as_str(), config.address());
    let doing = || format!("set up overlay {name}");
    // The settings of an existing device cannot be changed; its alias records them.
    let settings = format!("vni {} port {} local {own} dev {}", config.vxlan_id, config.vxlan_port, uplink.name);
    let current = own_link(route, name, "vxlan").await?;
    let index = match current {
        Some(link) if link.alias == settings => link.index,
        stale => {
            if stale.is_some() {
                route.remove_link_named(name).await.doing(doing)?;
            }
            let link = LinkVxlan::new(name, config.vxlan_id);
            let link = match own {
                IpAddr::V4(ip) => link.local(ip),
                IpAddr::V6(ip) => link.local6(ip),
            };
            let link = link
                .dev(uplink.index)
                .port(config.vxlan_port)
                .learning(false)
                .address(mac_of_node(own).into())
                .mtu(mtu);
            route.add_link(link).await.doing(doing)?;
            let index = index_of(route, name).await?;
            route.change(index, |link| link.alias(settings)).await.doing(doing)?;
            if let Err(error) = route.disable_addr_gen(index).await {
                tracing::debug!(%error, "cannot disable IPv6 address generation on the overlay device");
            }
            index
        }
    };
    route.change(index, |link| link.mtu(mtu)).await.doing(doing)?;
    route.change(index, |link| link.up()).await.doing(doing)?;
    if config.ipv6_alone {
        return Ok(index);
    }
    route.configure(index, &[(ROUTE_LOCALNET, 1)]).await.doing(doing)?;
    if config.backend == Backend::HostGw {
        // Node port traffic from loopback may leave through the uplink too. The nftables rules drop loopback addresses
        // that arrive there.
        route.configure(uplink.index, &[(ROUTE_LOCALNET, 1)]).await.doing(doing)?;
    }
    set_address(route, index, range.network(), 32).await?;
    Ok(index)
}

/// Gives the VXLAN device the MAC address that the peers send to. A change drops the device's neighbor entries, so call
/// [`set_peers`] afterwards.
pub(crate) async fn set_own_mac(
    route: &RouteSocket,
    overlay: u32,
    node_ip: IpAddr,
    overrides: &VxlanOverrides,
) -> Result<(), NetError> {
    let doing = || "set the MAC address of the overlay".to_owned();
    let wanted = overrides.own_cidr_mac.map_or_else(|| mac_of_node(node_ip), mac_of_pod_cidr);
    if route.link_at(overlay).await.doing(doing)?.is_some_and(|link| link.mac != wanted) {
        route.change(overlay, |link| link.address(wanted.into())).await.doing(doing)?;
    }
    Ok(())
}

/// How a peer is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hop {
    Direct(IpAddr),
    Tunnel(TunnelEnd),
}

/// A peer's end of the VXLAN tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TunnelEnd {
    mac: [u8; 6],
    endpoint: IpAddr,
}

/// The hop for the peer's pods in the IP family of `node_ip`, which is the peer's address in that family.
fn hop(backend: Backend, uplink: &Uplink, overrides: &VxlanOverrides, peer: &Peer, node_ip: Option<IpAddr>) -> Hop {
    let has_cidr_mac = overrides.cidr_macs.contains(&peer.pod_cidr);
    // An address that two sites use only appears to be on the link.
    let may_be_direct = backend == Backend::HostGw && !has_cidr_mac && overrides.own_cidr_mac.is_none();
    match node_ip {
        Some(ip) if may_be_direct && uplink.is_on_link(ip) => Hop::Direct(ip),
        _ => Hop::Tunnel(TunnelEnd {
            mac: if has_cidr_mac { mac_of_pod_cidr(peer.pod_cidr) } else { mac_of_node(peer.node_ip) },
            endpoint: overrides.endpoint(peer),
        }),
    }
}

/// Programs exactly these peers in the kernel. `source` is the node's IPv6 address in its pod CIDR; without it, IPv6
/// entries are left unchanged.
pub(crate) async fn set_peers(
    route: &RouteSocket,
    backend: Backend,
    uplink: &Uplink,
    overlay: u32,
    (peers, overrides): (&[Peer], &VxlanOverrides),
    source: Option<Ipv6Addr>,
) -> Result<(), NetError> {
    let mut hops: BTreeMap<IpNet, Hop> = BTreeMap::new();
    for peer in peers {
        hops.insert(peer.pod_cidr.trunc(), hop(backend, uplink, overrides, peer, Some(peer.node_ip)));
        if let (Some(range), Some(_)) = (peer.pod_cidr6, source) {
            hops.insert(range.trunc().into(), hop(backend, uplink, overrides, peer, peer.node_ip6.map(IpAddr::V6)));
        }
    }
    let tunnels: BTreeMap<IpAddr, TunnelEnd> = hops
        .iter()
        .filter_map(|(range, hop)| match hop {
            Hop::Tunnel(end) => Some((range.network(), *end)),
            Hop::Direct(_) => None,
        })
        .collect();
    // Add before removing, and add FDB and neighbor entries before their routes. WireGuard needs neither: it selects
    // the peer by destination address.
    if backend != Backend::Wireguard {
        set_forwarding(route, overlay, &tunnels).await?;
        set_neighbours(route, overlay, &tunnels, source.is_some()).await?;
    }
    set_routes(route, (uplink.index, overlay), &hops, source).await
}

/// Whether the route to the peer's pods is as [`set_peers`] would program it.
pub(crate) async fn is_connected(
    route: &RouteSocket,
    backend: Backend,
    uplink: &Uplink,
    overlay: u32,
    overrides: &VxlanOverrides,
    peer: &Peer,
) -> bool {
    let range = peer.pod_cidr.trunc();
    let (via, dev) = match hop(backend, uplink, overrides, peer, Some(peer.node_ip)) {
        Hop::Direct(node) => (node, uplink.index),
        Hop::Tunnel(_) => (range.network(), overlay),
    };
    let way = route.route_to(range.network()).await;
    way.is_some_and(|way| (way.gateway, way.interface) == (Some(via), dev))
}

async fn set_forwarding(
    route: &RouteSocket,
    overlay: u32,
    tunnels: &BTreeMap<IpAddr, TunnelEnd>,
) -> Result<(), NetError> {
    let entry = |mac: [u8; 6], node| Neighbour { interface: overlay, ip: Some(node), mac: mac.into() };
    let entries = route.forwarding(overlay).await.doing(|| "list forwarding entries".into())?;
    let known = entries.into_iter().filter_map(|entry| Some((<[u8; 6]>::try_from(entry.mac).ok()?, entry.ip)));
    let current: BTreeMap<[u8; 6], Option<IpAddr>> = known.collect();
    let wanted: BTreeMap<[u8; 6], IpAddr> = tunnels.values().map(|end| (end.mac, end.endpoint)).collect();
    for (mac, node) in &wanted {
        if current.get(mac) != Some(&Some(*node)) {
            route.replace_forwarding(&entry(*mac, *node)).await.doing(|| format!("add peer {node}"))?;
        }
    }
    for (mac, node) in current {
        if let (false, Some(node)) = (wanted.contains_key(&mac), node) {
            let removed = route.remove_forwarding(&entry(mac, node)).await;
            ignore_gone(removed).doing(|| format!("remove peer {node}"))?;
        }
    }
    Ok(())
}

async fn set_neighbours(
    route: &RouteSocket,
    overlay: u32,
    tunnels: &BTreeMap<IpAddr, TunnelEnd>,
    both: bool,
) -> Result<(), NetError> {
    let current = route.neighbours(overlay).await.doing(|| "list neighbours".into())?;
    let known = current.into_iter().filter_map(|entry| Some((entry.ip?, entry.mac)));
    let known: BTreeMap<IpAddr, Vec<u8>> = known.filter(|(ip, _)| both || ip.is_ipv4()).collect();
    let entry = |ip, mac| Neighbour { interface: overlay, ip: Some(ip), mac };
    for (ip, end) in tunnels {
        if known.get(ip).is_none_or(|mac| *mac != end.mac) {
            let wanted = entry(*ip, end.mac.into());
            route.replace_neighbour(&wanted).await.doing(|| format!("add neighbour {ip}"))?;
        }
    }
    for ip in known.into_keys().filter(|ip| !tunnels.contains_key(ip) && !ip.is_multicast()) {
        let removed = route.remove_neighbour(&entry(ip, Vec::new())).await;
        ignore_gone(removed).doing(|| format!("remove neighbour {ip}"))?;
    }
    Ok(())
}

async fn set_routes(
    route: &RouteSocket,
    (uplink, overlay): (u32, u32),
    hops: &BTreeMap<IpNet, Hop>,
    source: Option<Ipv6Addr>,
) -> Result<(), NetError> {
    let current = own_routes(route).await?;
    for (range, hop) in hops {
        let (via, dev) = match hop {
            Hop::Direct(node) => (*node, uplink),
            Hop::Tunnel(_) => (range.network(), overlay),
        };
        let former = current.get(range);
        if former == Some(&(Some(via), dev)) {
            continue;
        }
        if let (IpNet::V6(_), Some((via, dev))) = (range, former) {
            // IPv6 rejects a gateway that is routed through another interface.
            remove_route(route, *range, *via, *dev).await?;
        }
        let source = source.filter(|_| via.is_ipv6()).map(IpAddr::from);
        let wanted = RouteEntry { source, ..RouteEntry::new(*range, dev).via(via).onlink().with_protocol(ROUTE_OWNER) };
        match route.replace_route(wanted).await {
            // A peer can report the link's broadcast address or one of this host's. That must not block other peers.
            Err(error) if error.is_invalid() && matches!(hop, Hop::Direct(_)) => {
                tracing::warn!(%range, %via, %error, "cannot route to a node's pods: its address is not a valid gateway");
            }
            result => result.doing(|| format!("add the route to {range}"))?,
        }
    }
    let stale = current.iter().filter(|(range, (via, _))| {
        via.is_some() && !hops.contains_key(*range) && (source.is_some() || matches!(range, IpNet::V4(_)))
    });
    for (range, (via, dev)) in stale {
        remove_route(route, *range, *via, *dev).await?;
    }
    Ok(())
}

/// Removes the routes of all peers. FDB and neighbor entries are removed with the device.
pub(crate) async fn remove_routes(route: &RouteSocket) -> Result<(), NetError> {
    remove_routes_if(route, |_| true).await
}

/// Removes only the IPv6 routes.
pub(crate) async fn remove_routes6(route: &RouteSocket) -> Result<(), NetError> {
    remove_routes_if(route, |range| matches!(range, IpNet::V6(_))).await
}

async fn remove_routes_if(route: &RouteSocket, should_remove: fn(&IpNet) -> bool) -> Result<(), NetError> {
    for (range, (via, dev)) in own_routes(route).await?.into_iter().filter(|(range, _)| should_remove(range)) {
        remove_route(route, range, via, dev).await?;
    }
    Ok(())
}

async fn remove_route(route: &RouteSocket, range: IpNet, via: Option<IpAddr>, dev: u32) -> Result<(), NetError> {
    // The kernel also matches the onlink flag when it deletes a route.
    let is_onlink = via.is_some_and(|via| via.is_ipv4());
    let gone = RouteEntry { gateway: via, is_onlink, ..RouteEntry::new(range, dev).with_protocol(ROUTE_OWNER) };
    route.remove_route(gone).await.doing(|| format!("remove the route to {range}"))
}

/// Returns the routes that rk created, as CIDR → (gateway, interface).
async fn own_routes(route: &RouteSocket) -> Result<BTreeMap<IpNet, (Option<IpAddr>, u32)>, NetError> {
    let ways = route.routes().await.doing(|| "list routes".into())?;
    let own = ways.into_iter().filter(|way| way.protocol == ROUTE_OWNER && !way.is_default());
    Ok(own.map(|way| (way.to, (way.gateway, way.interface))).collect())
}

fn ignore_gone(result: netlink::Result<()>) -> netlink::Result<()> {
    match result {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_gateway_is_used_only_on_the_uplinks_subnet() {
        let subnets6 = vec!["2001:db8::/64".parse().unwrap()];
        let uplink = Uplink { index: 2, name: "eth0".into(), mtu: 1500, subnet: "192.0.2.0/24".parse().ok(), subnets6 };
        let peer = |ip: &str, ip6: &str| Peer {
            node_ip: ip.parse().unwrap(),
            pod_cidr: "10.42.1.0/24".parse().unwrap(),
            pod_cidr6: Some("fd42:0:0:1::/64".parse().unwrap()),
            node_ip6: Some(ip6.parse().unwrap()),
            resolves: false,
            tunnel: None,
        };
        let (near, far) = (peer("192.0.2.9", "2001:db8::9"), peer("198.51.100.9", "2001:db8:1::9"));
        let mut overrides = VxlanOverrides::default();
        let hop4 = |backend, overrides: &_, peer: &Peer| hop(backend, &uplink, overrides, peer, Some(peer.node_ip));
        let hop6 = |peer: &Peer| hop(Backend::HostGw, &uplink, &overrides, peer, peer.node_ip6.map(IpAddr::V6));
        let tunnel = |peer: &Peer| Hop::Tunnel(TunnelEnd { mac: mac_of_node(peer.node_ip), endpoint: peer.node_ip });
        assert_eq!(hop4(Backend::HostGw, &overrides, &near), Hop::Direct(near.node_ip));
        assert_eq!(hop6(&near), Hop::Direct(near.node_ip6.unwrap().into()));
        assert_eq!(hop6(&far), tunnel(&far));
        assert_eq!(hop4(Backend::HostGw, &overrides, &far), tunnel(&far));
        assert_eq!(hop4(Backend::Vxlan, &overrides, &near), tunnel(&near));

        let endpoint = "203.0.113.9".parse().unwrap();
        overrides.endpoints.insert(near.pod_cidr, endpoint);
        overrides.cidr_macs.insert(near.pod_cidr);
        let at_another_site = Hop::Tunnel(TunnelEnd { mac: [0x0e, 0x58, 10, 42, 1, 0], endpoint });
        assert_eq!(hop4(Backend::HostGw, &overrides, &near), at_another_site);
    }
}
