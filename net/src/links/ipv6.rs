//! Adds IPv6 addresses and routes to the node's and the pods' interfaces.
//!
//! Neighbor discovery is not needed: a pod and its node get static entries, with MAC addresses derived from the IPv4
//! address. The bridge therefore has no link-local address, which keeps the kernel from sending redirects and from
//! answering pods' link-local traffic past their policies. Duplicate address detection is disabled.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use ipnet::{IpNet, Ipv6Net};

use super::pod::{INSIDE, PodLink};
use super::{NetlinkContext as _, ROUTE_OWNER, mac_of, set_address};
use crate::error::NetError;
use crate::netlink::RouteSocket;
use crate::netlink::route::{Neighbour, RouteEntry};
use crate::netns::Netns;

const SETTINGS: &str = "/proc/sys/net/ipv6";

/// The IPv4 and IPv6 address of a pod or gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AddressPair {
    pub(crate) ip: Ipv4Addr,
    pub(crate) ip6: Ipv6Addr,
}

/// Whether the kernel supports IPv6.
pub(crate) fn is_supported() -> bool {
    Path::new(SETTINGS).exists()
}

/// Enables IPv6 forwarding. A forwarding host ignores router advertisements unless `accept_ra` is 2, so this sets it on
/// the interfaces that accepted them before, and on NICs added later.
pub(crate) async fn enable_forwarding(host: &Netns) -> Result<(), NetError> {
    let settings = PathBuf::from(SETTINGS).join("conf");
    host.within(&settings.clone(), move || write_forwarding_sysctls(&settings, Path::new("/sys/class/net"))).await
}

fn write_forwarding_sysctls(settings: &Path, interfaces: &Path) -> io::Result<()> {
    let all = settings.join("all/forwarding");
    let accepts = |name: &str| settings.join(name).join("accept_ra");
    let is = |path: &Path, value: &str| fs::read_to_string(path).is_ok_and(|text| text.trim() == value);
    let is_on = is(&all, "1");
    // `accept_ra` = 2 on loopback records that rk enabled forwarding. If someone else did, they may not want advertised
    // routes.
    if is_on && !is(&accepts("lo"), "2") {
        return Ok(());
    }
    for interface in fs::read_dir(settings)? {
        let name = interface?.file_name();
        let name = name.to_string_lossy();
        // Virtual interfaces belong to other programs' containers, which could pose as routers.
        let is_left_alone = is_on && !interfaces.join(&*name).join("device").exists();
        let accepts = accepts(&name);
        // Ignore errors: the interface may have been removed.
        if !matches!(&*name, "all" | "default") && !is_left_alone && is(&accepts, "1") {
            fs::write(&accepts, "2").or_else(|error| if accepts.exists() { Err(error) } else { Ok(()) })?;
        }
    }
    if is_on { Ok(()) } else { fs::write(all, "1") }
}

/// Enables IPv6 on one of rk's interfaces and disables router advertisements on it.
pub(crate) async fn enable(netns: &Netns, interface: &str) -> Result<(), NetError> {
    for (setting, value) in [("accept_ra", "0"), ("disable_ipv6", "0")] {
        netns.write_sysctl(&format!("net/ipv6/conf/{interface}/{setting}"), value).await?;
    }
    Ok(())
}

/// Adds the node's address to the bridge, and the Service CIDR route for the same reason as in IPv4.
pub(crate) async fn ensure_bridge(
    route: &RouteSocket,
    bridge: u32,
    gateway: Ipv6Addr,
    range: Ipv6Net,
    services: Ipv6Net,
) -> Result<(), NetError> {
    set_address(route, bridge, gateway, range.prefix_len()).await?;
    let wanted = RouteEntry::new(services, bridge).with_source(gateway).with_protocol(ROUTE_OWNER);
    route.replace_route(wanted).await.doing(|| format!("add the route for {services}"))
}

/// Gives a pod its address and routes, in its namespace.
pub(crate) async fn ensure_inside(netns: &Netns, pod: AddressPair, gateway: AddressPair) -> Result<(), NetError> {
    let doing = || format!("configure the pod with IP {} to use IPv6 address {}", pod.ip, pod.ip6);
    netns.write_sysctl("net/ipv6/conf/lo/disable_ipv6", "0").await?;
    enable(netns, INSIDE).await?;
    let inside = netns.route().doing(doing)?;
    let index = super::index_of(&inside, INSIDE).await?;
    set_address(&inside, index, pod.ip6, 128).await?;
    inside.replace_neighbour(&neighbour(index, gateway)).await.doing(doing)?;
    inside.replace_route(RouteEntry::new(Ipv6Net::from(gateway.ip6), index)).await.doing(doing)?;
    inside.replace_route(RouteEntry::default_via(gateway.ip6.into(), index)).await.doing(doing)
}

/// Adds the pod's static neighbor entry on the bridge.
pub(crate) async fn add_pod_neighbour(route: &RouteSocket, bridge: u32, pod: AddressPair) -> Result<(), NetError> {
    route.replace_neighbour(&neighbour(bridge, pod)).await.doing(|| format!("add neighbour {}", pod.ip6))
}

/// Removes the pod's neighbor entry, so that connections to it fail at once. The next pod with this address gets the
/// same MAC address.
pub(crate) async fn remove_pod_neighbour(route: &RouteSocket, bridge: u32, pod: AddressPair) {
    if let Err(error) = route.remove_neighbour(&neighbour(bridge, pod)).await {
        tracing::debug!(%error, ip = %pod.ip6, "cannot remove the pod's neighbor entry");
    }
}

fn neighbour(interface: u32, of: AddressPair) -> Neighbour {
    Neighbour { interface, ip: Some(of.ip6.into()), mac: mac_of(of.ip).into() }
}

/// Removes the interface's IPv6 addresses and returns whether it had any.
pub(crate) async fn strip(route: &RouteSocket, index: u32) -> Result<bool, NetError> {
    let addresses = route.addresses().await.doing(|| "list addresses".into())?;
    let mut had = false;
    for (_, address) in addresses.into_iter().filter(|(of, _)| *of == index) {
        let IpNet::V6(net) = address else { continue };
        if !net.addr().is_unicast_link_local() {
            had = true;
            route.remove_address(index, address).await.doing(|| format!("remove address {}", net.addr()))?;
        }
    }
    Ok(had)
}

/// Removes a running pod's IPv6 address and default route, which would otherwise make its connections hang.
pub(crate) async fn strip_pod(netns: &Netns) -> Result<(), NetError> {
    let inside = netns.route().doing(|| "open a netlink socket".into())?;
    let index = super::index_of(&inside, INSIDE).await?;
    inside
        .remove_route(RouteEntry::new(Ipv6Net::default(), index))
        .await
        .doing(|| "remove a pod's IPv6 route".into())?;
    strip(&inside, index).await.map(drop)
}

/// The network namespaces of running pods by IPv4 address. They are found through `/proc`, because the pods may not
/// have been attached since this process started.
pub(crate) async fn running(route: &RouteSocket, pods: &[PodLink]) -> BTreeMap<Ipv4Addr, Netns> {
    if pods.is_empty() {
        return BTreeMap::new();
    }
    let mut found = BTreeMap::new();
    for path in tokio::task::spawn_blocking(namespaces).await.unwrap_or_default() {
        // The process may have exited.
        let Ok(netns) = Netns::open(&path) else { continue };
        // Only namespaces linked to this host's have an ID here. Others may contain pods with the same addresses.
        if !route.has_namespace_id(netns.file()).await.unwrap_or(false) {
            continue;
        }
        let Ok(inside) = netns.route() else { continue };
        let Ok(Some(link)) = inside.link(INSIDE).await else { continue };
        let is_its = |pod: &&PodLink| link.peer == Some(pod.index) && link.mac == mac_of(pod.ip);
        if let Some(pod) = pods.iter().find(is_its) {
            found.insert(pod.ip, netns);
        }
    }
    found
}

/// The distinct network namespaces of the host's processes.
fn namespaces() -> Vec<PathBuf> {
    let mut seen = BTreeSet::new();
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = processes.filter(|one| one.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit));
    let paths = processes.map(|one| one.path().join("ns/net"));
    paths.filter(|path| fs::read_link(path).is_ok_and(|namespace| seen.insert(namespace))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_accepting_router_advertisements_after_enabling_forwarding() {
        let place = tempfile::tempdir().unwrap();
        let (settings, interfaces) = (place.path().join("conf"), place.path().join("net"));
        let accepts = |name: &str| settings.join(name).join("accept_ra");
        let appears = |name: &str, value: &str, is_card: bool| {
            fs::create_dir_all(settings.join(name)).unwrap();
            fs::write(accepts(name), value).unwrap();
            fs::create_dir_all(interfaces.join(name).join(if is_card { "device" } else { "queues" })).unwrap();
        };
        let value = |name: &str| fs::read_to_string(accepts(name)).unwrap();
        for (name, value) in [("all", "1"), ("default", "1"), ("lo", "1"), ("eth0", "1\n"), ("eth1", "0")] {
            appears(name, value, name.starts_with("eth"));
        }
        fs::write(settings.join("all/forwarding"), "0\n").unwrap();
        write_forwarding_sysctls(&settings, &interfaces).unwrap();
        assert_eq!(fs::read_to_string(settings.join("all/forwarding")).unwrap(), "1");
        assert_eq!(["default", "eth0", "eth1"].map(value), ["1", "2", "0"]);
        appears("eth2", "1", true);
        appears("docker0", "1", false);
        write_forwarding_sysctls(&settings, &interfaces).unwrap();
        assert_eq!(["eth2", "docker0"].map(value), ["2", "1"]);
        // The administrator has enabled forwarding.
        appears("lo", "1", false);
        appears("eth3", "1", true);
        write_forwarding_sysctls(&settings, &interfaces).unwrap();
        assert_eq!(value("eth3"), "1");
    }
}
