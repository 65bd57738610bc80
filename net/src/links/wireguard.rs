//! The WireGuard interface to other nodes' pods. [`super::overlay`] manages its routes and [`crate::wireguard`] its
//! peers.

use ipnet::{IpNet, Ipv4Net};
use rtnetlink::LinkWireguard;

use super::{NetlinkContext as _, ROUTE_LOCALNET, ROUTE_OWNER, index_of, own_link, set_address};
use crate::config::NetConfig;
use crate::error::NetError;
use crate::netlink::RouteSocket;
use crate::netlink::route::RouteEntry;

/// Encapsulation overhead: 40 IPv6 (a peer may use it), 8 UDP, 32 WireGuard.
pub(crate) const OVERHEAD: u32 = 80;

/// Creates the interface if needed and returns its index. A new one stays down until it has its key.
pub(crate) async fn create(route: &RouteSocket, name: &str) -> Result<u32, NetError> {
    if let Some(link) = own_link(route, name, "wireguard").await? {
        return Ok(link.index);
    }
    match route.add_link(LinkWireguard::new(name)).await {
        Err(error) if error.is_not_supported() => return Err(NetError::NoWireguard),
        made => made.doing(|| format!("create interface {name}"))?,
    }
    index_of(route, name).await
}

/// Configures the interface and brings it up. Fails if another program uses its port.
pub(crate) async fn bring_up(
    route: &RouteSocket,
    config: &NetConfig,
    index: u32,
    range: Ipv4Net,
    mtu: u32,
) -> Result<(), NetError> {
    let doing = || format!("bring up interface {} on UDP port {}", config.wireguard, config.wireguard_port);
    route.change(index, |link| link.mtu(mtu)).await.doing(doing)?;
    route.change(index, |link| link.up()).await.doing(doing)?;
    route.configure(index, &[(ROUTE_LOCALNET, 1)]).await.doing(doing)?;
    if config.ipv6_alone {
        return Ok(());
    }
    set_address(route, index, range.network(), 32).await?;
    route_cluster_cidr(route, index, config.cluster_cidr.into()).await
}

/// Routes the whole cluster CIDR into the interface, which drops packets that match no peer. Otherwise traffic for an
/// unknown node would leave unencrypted through the default route.
pub(crate) async fn route_cluster_cidr(route: &RouteSocket, index: u32, pods: IpNet) -> Result<(), NetError> {
    let wanted = RouteEntry::new(pods, index).with_protocol(ROUTE_OWNER);
    route.replace_route(wanted).await.doing(|| format!("add the route for {pods}"))
}
