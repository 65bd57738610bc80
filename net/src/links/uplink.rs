//! Finds the interface that carries the node's address.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::NetlinkContext as _;
use crate::error::NetError;
use crate::netlink::RouteSocket;

#[derive(Clone, Debug)]
pub(crate) struct Uplink {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu: u32,
    /// The subnet the node's IPv4 address is in.
    pub(crate) subnet: Option<Ipv4Net>,
    /// The on-link IPv6 subnets.
    pub(crate) subnets6: Vec<Ipv6Net>,
}

const DEFAULT_MTU: u32 = 1500;

impl Uplink {
    /// Whether the address is on-link.
    pub(crate) fn is_on_link(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => self.subnet.is_some_and(|subnet| subnet.contains(&ip)),
            IpAddr::V6(ip) => self.subnets6.iter().any(|subnet| subnet.contains(&ip)),
        }
    }
}

/// Finds the interface that has `node_ip`, or the one called `name`, whose own subnet is then used.
pub(crate) async fn find(route: &RouteSocket, node_ip: IpAddr, name: Option<&str>) -> Result<Uplink, NetError> {
    let addresses = route.addresses().await.doing(|| "list addresses".into())?;
    let wanted = match name {
        Some(name) => Some(super::index_of(route, name).await?),
        None => None,
    };
    let found = addresses.iter().find_map(|(of, address)| {
        let right = wanted.map_or(address.addr() == node_ip, |index| *of == index);
        (right && address.addr().is_ipv4() == node_ip.is_ipv4()).then_some((*of, *address))
    });
    let Some((index, address)) = found else { return Err(NetError::NoUplink(node_ip)) };
    let subnet = if let IpNet::V4(net) = address { Some(net.trunc()) } else { None };
    let link = route.link_at(index).await.doing(|| format!("look up interface {index}"))?;
    let Some(link) = link else { return Err(NetError::NoUplink(node_ip)) };
    let of_uplink = addresses.iter().filter(|(of, _)| *of == index);
    let subnets6 = of_uplink.filter_map(|(_, address)| match address {
        IpNet::V6(net) if !net.addr().is_unicast_link_local() => Some(net.trunc()),
        _ => None,
    });
    Ok(Uplink { index, name: link.name, mtu: link.mtu.unwrap_or(DEFAULT_MTU), subnet, subnets6: subnets6.collect() })
}
