//! The node's bridge, which is the pods' gateway and the target of the Service CIDR route.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

use super::{
    NetlinkContext as _, ROUTE_LOCALNET, ROUTE_OWNER, SEND_REDIRECTS, index_of, mac_of, own_link, set_address,
};
use crate::error::NetError;
use crate::netlink::RouteSocket;
use crate::netlink::route::{RouteEntry, bridge};

/// Creates or updates the bridge and returns its index. Without `range`, it gets no IPv4 address.
pub(crate) async fn ensure(
    route: &RouteSocket,
    name: &str,
    gateway: Ipv4Addr,
    range: Option<Ipv4Net>,
    mtu: u32,
) -> Result<u32, NetError> {
    let doing = || format!("set up bridge {name}");
    let (index, up) = match own_link(route, name, "bridge").await? {
        Some(link) => {
            if link.mac != mac_of(gateway) {
                route.change(link.index, |link| link.address(mac_of(gateway).into())).await.doing(doing)?;
            }
            (link.index, link.is_up)
        }
        None => {
            route.add_link(bridge(name).address(mac_of(gateway).into())).await.doing(doing)?;
            (index_of(route, name).await?, false)
        }
    };
    route.pin_mtu(index, mtu).await.doing(doing)?;
    if !up {
        // No link-local address and no router solicitations; see [`super::ipv6`].
        if let Err(error) = route.disable_addr_gen(index).await {
            tracing::debug!(%error, "cannot disable IPv6 address generation on the bridge");
        }
        route.change(index, |link| link.up()).await.doing(doing)?;
    }
    route.configure(index, &[(ROUTE_LOCALNET, 1), (SEND_REDIRECTS, 0)]).await.doing(doing)?;
    if let Some(range) = range {
        set_address(route, index, gateway, range.prefix_len()).await?;
    }
    Ok(index)
}

/// Adds the route for the Service CIDR. Packets are translated before they would follow it, but a node without a
/// default route could not send them otherwise. Its source address is reachable from the pods of all nodes.
pub(crate) async fn ensure_service_route(
    route: &RouteSocket,
    index: u32,
    services: Ipv4Net,
    gateway: Ipv4Addr,
) -> Result<(), NetError> {
    let wanted = RouteEntry::new(services, index).with_source(gateway).with_protocol(ROUTE_OWNER);
    route.replace_route(wanted).await.doing(|| format!("add the route for {services}"))
}
