//! Creates and removes secondary pod interfaces.

use std::fs;

use ipnet::IpNet;
use netlink_packet_route::link::{IpVlanMode as L, MacVlanMode as M};
use rtnetlink::{LinkIpVlan, LinkMacVlan, LinkMessageBuilder, LinkVlan};

use super::addresses::Lease;
use super::config::{Bridge, Device, HostDevice, IpvlanMode, Kind, MacvlanMode, mac_text};
use super::routes::{add_address, add_route};
use super::{CreatedInterface, ExtraError, Owner};
use crate::error::NetError;
use crate::links::{NetlinkContext as _, index_of, own_link, pod};
use crate::netlink::RouteSocket;
use crate::netlink::route::{Change, Link, bridge as new_bridge, pair};
use crate::netns::Netns;

/// The link alias that marks bridges created by rk. Existing links carry it, so it must not change.
const BRIDGE_ALIAS: &str = "made by rk for a network";
/// Alias prefix of a host device that was moved into a pod, followed by its original name. Must not change.
const MOVED_ALIAS_PREFIX: &str = "rk lends ";

impl Owner<'_> {
    /// The name of the host end of the veth pair.
    fn host_veth_name(self) -> String {
        pod::interface_name(&format!("{} {}", self.pod, self.interface))
    }

    fn doing(self) -> String {
        format!("create interface {} of pod {}", self.interface, self.pod)
    }
}

impl Device {
    /// Creates the interface in the pod's namespace, with its addresses and routes.
    pub(crate) async fn add(
        &self,
        host: &Netns,
        netns: &Netns,
        owner: Owner<'_>,
    ) -> Result<CreatedInterface, ExtraError> {
        let doing = || owner.doing();
        let (outside, inside) = (host.route().doing(doing)?, netns.route().doing(doing)?);
        let lease = self.ipam.acquire(&self.network, owner)?;
        match &self.kind {
            Kind::Bridge(bridge) => self.attach_to_bridge(bridge, host, &outside, netns, owner, &lease).await?,
            Kind::HostDevice(config) => self.move_into_pod(config, &outside, &inside, netns, owner).await?,
            Kind::Macvlan { master, .. } | Kind::Ipvlan { master, .. } | Kind::Vlan { master, .. } => {
                let master = master_of(&outside, master.as_deref()).await?;
                self.add_subinterface(master, &outside, netns, owner).await?;
            }
        }
        let index = index_of(&inside, owner.interface).await?;
        for address in &lease.addresses {
            add_address(&inside, index, address.net).await?;
        }
        inside.change(index, |link| link.up()).await.doing(doing)?;
        self.add_routes(&inside, index, &lease).await?;
        let link = inside.link_at(index).await.doing(doing)?;
        Ok(CreatedInterface { mac: link.filter(|link| !link.mac.is_empty()).map(|link| mac_text(&link.mac)), lease })
    }

    async fn add_routes(&self, inside: &RouteSocket, index: u32, lease: &Lease) -> Result<(), NetError> {
        let gateway = |to: &IpNet| {
            let same = lease.addresses.iter().filter(|address| address.net.addr().is_ipv4() == to.addr().is_ipv4());
            same.filter_map(|address| address.gateway).next()
        };
        for route in &lease.routes {
            add_route(inside, index, route.dst, route.gw.or_else(|| gateway(&route.dst))).await?;
        }
        if matches!(&self.kind, Kind::Bridge(bridge) if bridge.is_default_gateway) {
            for everywhere in [IpNet::V4(Default::default()), IpNet::V6(Default::default())] {
                if let Some(gateway) = gateway(&everywhere) {
                    add_route(inside, index, everywhere, Some(gateway)).await?;
                }
            }
        }
        Ok(())
    }

    /// Creates a macvlan, ipvlan or vlan interface on top of a host interface.
    async fn add_subinterface(
        &self,
        master: u32,
        outside: &RouteSocket,
        netns: &Netns,
        owner: Owner<'_>,
    ) -> Result<(), ExtraError> {
        let name = owner.interface;
        let made = match &self.kind {
            Kind::Macvlan { mode, .. } => {
                let mode = match mode {
                    MacvlanMode::Bridge => M::Bridge,
                    MacvlanMode::Private => M::Private,
                    MacvlanMode::Vepa => M::Vepa,
                    MacvlanMode::Passthru => M::Passthrough,
                };
                outside
                    .add_link(self.with_mtu_and_mac(LinkMacVlan::new(name, master, mode)).setns_by_fd(netns.fd()))
                    .await
            }
            Kind::Ipvlan { mode, .. } => {
                if self.mac.is_some() {
                    return Err(ExtraError::Wrong(
                        "cannot set mac: an ipvlan interface shares the MAC address of its master".to_owned(),
                    ));
                }
                let mode = match mode {
                    IpvlanMode::L2 => L::L2,
                    IpvlanMode::L3 => L::L3,
                    IpvlanMode::L3s => L::L3S,
                };
                outside
                    .add_link(self.with_mtu_and_mac(LinkIpVlan::new(name, master, mode)).setns_by_fd(netns.fd()))
                    .await
            }
            Kind::Vlan { id, .. } => {
                outside.add_link(self.with_mtu_and_mac(LinkVlan::new(name, master, *id)).setns_by_fd(netns.fd())).await
            }
            Kind::Bridge(_) | Kind::HostDevice(_) => Ok(()),
        };
        Ok(made.doing(|| owner.doing())?)
    }

    /// Applies the configured MTU and MAC address.
    fn with_mtu_and_mac<T>(&self, link: LinkMessageBuilder<T>) -> LinkMessageBuilder<T> {
        let link = if let Some(mtu) = self.mtu { link.mtu(mtu) } else { link };
        if let Some(mac) = self.mac { link.address(mac.into()) } else { link }
    }

    /// Creates a veth pair and attaches its host end to the bridge.
    async fn attach_to_bridge(
        &self,
        config: &Bridge,
        host: &Netns,
        outside: &RouteSocket,
        netns: &Netns,
        owner: Owner<'_>,
        lease: &Lease,
    ) -> Result<(), ExtraError> {
        let doing = || owner.doing();
        let bridge = bridge(outside, &config.bridge, self.mtu).await?;
        if config.is_gateway || config.is_default_gateway {
            for address in &lease.addresses {
                let own = address.gateway.and_then(|ip| IpNet::new(ip, address.net.prefix_len()).ok());
                if let Some(own) = own {
                    add_address(outside, bridge, own).await?;
                }
            }
            host.write_sysctl("net/ipv4/ip_forward", "1").await?;
        }
        let outer = owner.host_veth_name();
        let peer = self.with_mtu_and_mac(Change::new().name(owner.interface)).setns_by_fd(netns.fd());
        let pair = pair(&outer, peer);
        let pair = if let Some(mtu) = self.mtu { pair.mtu(mtu) } else { pair };
        outside.add_link(pair).await.doing(doing)?;
        let port = index_of(outside, &outer).await?;
        outside.change(port, |link| link.controller(bridge)).await.doing(doing)?;
        outside.set_hairpin(port, config.hairpin_mode).await.doing(doing)?;
        Ok(outside.change(port, |link| link.up()).await.doing(doing)?)
    }

    /// Moves a host device into the pod's network namespace.
    async fn move_into_pod(
        &self,
        config: &HostDevice,
        outside: &RouteSocket,
        inside: &RouteSocket,
        netns: &Netns,
        owner: Owner<'_>,
    ) -> Result<(), ExtraError> {
        let doing = || owner.doing();
        let link = config.find(outside).await?;
        let (index, name) = (link.index, link.name.clone());
        if default_route_interface(outside).await? == Some(index) {
            return Err(ExtraError::WayOut(name));
        }
        outside.change(index, |link| link.down()).await.doing(doing)?;
        let former = original_name(&link).unwrap_or(&name);
        outside.change(index, |link| link.alias(format!("{MOVED_ALIAS_PREFIX}{former}"))).await.doing(doing)?;
        outside.change(index, |link| link.setns_by_fd(netns.fd())).await.doing(doing)?;
        // The interface index may differ in the new namespace.
        let index = index_of(inside, &name).await?;
        if name != owner.interface {
            inside.change(index, |link| link.name(owner.interface)).await.doing(doing)?;
        }
        if let Some(mac) = self.mac {
            inside.change(index, |link| link.address(mac.into())).await.doing(doing)?;
        }
        if let Some(mtu) = self.mtu {
            inside.change(index, |link| link.mtu(mtu)).await.doing(doing)?;
        }
        Ok(())
    }

    /// Removes the interface. Without a namespace, cleans up what remains on the host.
    pub(crate) async fn remove(&self, host: &Netns, netns: Option<&Netns>, owner: Owner<'_>) -> Result<(), ExtraError> {
        let doing = || format!("remove interface {} of pod {}", owner.interface, owner.pod);
        let outside = host.route().doing(doing)?;
        match (&self.kind, netns) {
            (Kind::Bridge(_), _) => {
                outside.remove_link_named(&owner.host_veth_name()).await.doing(doing)?;
            }
            (Kind::HostDevice(_), Some(netns)) => move_to_host(host, netns, owner).await?,
            (_, Some(netns)) => {
                let inside = netns.route().doing(doing)?;
                inside.remove_link_named(owner.interface).await.doing(doing)?;
            }
            (_, None) => {}
        }
        self.ipam.release(&self.network, owner)
    }

    pub(crate) async fn check(&self, netns: &Netns, owner: Owner<'_>) -> Result<(), ExtraError> {
        let inside = netns.route().doing(|| owner.doing())?;
        Ok(index_of(&inside, owner.interface).await.map(drop)?)
    }
}

/// The original name of a device that was moved into a pod. When a namespace is destroyed, the kernel returns the
/// device to the host under its in-pod name.
fn original_name(link: &Link) -> Option<&str> {
    link.alias.strip_prefix(MOVED_ALIAS_PREFIX)
}

/// Moves a device back to the host and restores its name.
async fn move_to_host(host: &Netns, netns: &Netns, owner: Owner<'_>) -> Result<(), NetError> {
    let doing = || format!("move interface {} of pod {} back to the host", owner.interface, owner.pod);
    let inside = netns.route().doing(doing)?;
    let Some(link) = inside.link(owner.interface).await.doing(doing)? else { return Ok(()) };
    let Some(name) = original_name(&link) else { return Ok(()) };
    inside.change(link.index, |link| link.down()).await.doing(doing)?;
    if name != owner.interface {
        inside.change(link.index, |link| link.name(name)).await.doing(doing)?;
    }
    inside.change(link.index, |link| link.setns_by_fd(host.fd())).await.doing(doing)?;
    let outside = host.route().doing(doing)?;
    outside.change(index_of(&outside, name).await?, |link| link.alias("")).await.doing(doing)
}

impl HostDevice {
    async fn find(&self, outside: &RouteSocket) -> Result<Link, ExtraError> {
        let by_pci = self.pci.as_deref().map(name_by_pci).transpose()?;
        let config = self.device.as_deref().or(by_pci.as_deref());
        let mac = self.hwaddr.as_deref().map(str::to_lowercase);
        let Some(text) = config.or(mac.as_deref()) else {
            return Err(ExtraError::Wrong("host-device needs one of device, hwaddr or pciBusID".to_owned()));
        };
        let links = outside.links().await.doing(|| "list interfaces".to_owned())?;
        let is_it = |link: &Link| match config {
            Some(name) => link.name == name || original_name(link) == Some(name),
            None => Some(mac_text(&link.mac)) == mac,
        };
        links.into_iter().find(is_it).ok_or_else(|| ExtraError::NoDevice(text.to_owned()))
    }
}

/// Returns the interface name of a PCI device such as `0000:3b:00.0`.
fn name_by_pci(pci_address: &str) -> Result<String, ExtraError> {
    let none = || ExtraError::NoDevice(format!("at {pci_address:?}"));
    if pci_address.is_empty() || !pci_address.chars().all(|sign| sign.is_ascii_hexdigit() || matches!(sign, ':' | '.'))
    {
        return Err(none());
    }
    let mut names = fs::read_dir(format!("/sys/bus/pci/devices/{pci_address}/net")).into_iter().flatten().flatten();
    names.next().and_then(|entry| entry.file_name().into_string().ok()).ok_or_else(none)
}

/// Returns the bridge, creating it if needed. An existing bridge is left unchanged.
async fn bridge(outside: &RouteSocket, name: &str, mtu: Option<u32>) -> Result<u32, NetError> {
    let doing = || format!("set up bridge {name}");
    if let Some(link) = own_link(outside, name, "bridge").await? {
        return Ok(link.index);
    }
    let link = new_bridge(name);
    let link = if let Some(mtu) = mtu { link.mtu(mtu) } else { link };
    match outside.add_link(link.up()).await {
        // Another pod may have created it concurrently.
        Err(error) if error.is_already_exists() => index_of(outside, name).await,
        made => {
            made.doing(doing)?;
            let index = index_of(outside, name).await?;
            // The kernel ignores the alias when creating a link.
            outside.change(index, |link| link.alias(BRIDGE_ALIAS)).await.doing(doing)?;
            Ok(index)
        }
    }
}

/// Removes the bridges that rk created for secondary networks, unless they have ports that are not rk's.
pub(crate) async fn remove_bridges(outside: &RouteSocket) -> Result<(), NetError> {
    let links = outside.links().await.doing(|| "list interfaces".to_owned())?;
    // A pod's interfaces can briefly outlive its namespace.
    let is_pods = |link: &Link| link.kind == "veth" && link.name.starts_with(pod::PREFIX);
    let is_used = |bridge: &Link| links.iter().any(|link| link.bridge == Some(bridge.index) && !is_pods(link));
    for link in links.iter().filter(|link| link.kind == "bridge" && link.alias == BRIDGE_ALIAS && !is_used(link)) {
        let doing = || format!("remove bridge {}", link.name);
        outside.remove_link(link.index).await.doing(doing)?;
    }
    Ok(())
}

async fn master_of(outside: &RouteSocket, name: Option<&str>) -> Result<u32, ExtraError> {
    let Some(name) = name.filter(|name| !name.is_empty()) else {
        return default_route_interface(outside).await?.ok_or(ExtraError::NoMaster);
    };
    let link = outside.link(name).await.doing(|| format!("look up interface {name}"))?;
    link.map(|link| link.index).ok_or_else(|| ExtraError::NoDevice(name.to_owned()))
}

/// Returns the interface of the host's default route.
async fn default_route_interface(outside: &RouteSocket) -> Result<Option<u32>, NetError> {
    let ways = outside.routes().await.doing(|| "list routes".to_owned())?;
    Ok(ways.iter().find(|way| way.is_default() && way.to.addr().is_ipv4()).map(|way| way.interface))
}
