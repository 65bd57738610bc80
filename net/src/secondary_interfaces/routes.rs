//! Configures IPv4 and IPv6 addresses and routes in a pod's network namespace.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::error::NetError;
use crate::links::{NetlinkContext as _, index_of};
use crate::netlink::route::RouteEntry;
use crate::netlink::{self, RouteSocket};
use crate::netns::Netns;

/// Succeeds if the address already exists.
pub(super) async fn add_address(route: &RouteSocket, index: u32, address: IpNet) -> Result<(), NetError> {
    ignore_exists(route.add_address(index, address, false).await).doing(|| format!("add address {address}"))
}

/// As with the CNI plugins, an existing route to the same destination is kept.
pub(super) async fn add_route(
    route: &RouteSocket,
    index: u32,
    to: IpNet,
    gateway: Option<IpAddr>,
) -> Result<(), NetError> {
    let to = to.trunc();
    let gateway = gateway.filter(|gateway| gateway.is_ipv4() == to.addr().is_ipv4());
    let added = route.add_route(RouteEntry { gateway, ..RouteEntry::new(to, index) }).await;
    ignore_exists(added).doing(|| format!("add the route to {to}"))
}

fn ignore_exists(added: netlink::Result<()>) -> netlink::Result<()> {
    match added {
        Err(error) if error.is_already_exists() => Ok(()),
        other => other,
    }
}

/// Moves the pod's default route to `interface`. Traffic to `inside` keeps its previous route.
pub(crate) async fn set_default_route(
    netns: &Netns,
    interface: &str,
    gateways: &[IpAddr],
    inside: &[IpNet],
) -> Result<(), NetError> {
    let doing = || format!("move the pod's default route to {interface}");
    let route = netns.route().doing(doing)?;
    let index = index_of(&route, interface).await?;
    for gateway in gateways {
        let ways = route.routes().await.doing(doing)?;
        let former = ways.into_iter().filter(|way| way.is_default() && way.to.addr().is_ipv4() == gateway.is_ipv4());
        for former in former {
            let (out, Some(by)) = (former.interface, former.gateway) else { continue };
            if (out, by) == (index, *gateway) {
                continue;
            }
            for range in inside.iter().filter(|range| range.addr().is_ipv4() == gateway.is_ipv4()) {
                add_route(&route, out, *range, Some(by)).await?;
            }
            route.remove_route(RouteEntry::default_via(by, out).with_protocol(former.protocol)).await.doing(doing)?;
        }
        let everywhere = if gateway.is_ipv4() { IpNet::V4(Default::default()) } else { IpNet::V6(Default::default()) };
        add_route(&route, index, everywhere, Some(*gateway)).await?;
    }
    Ok(())
}
