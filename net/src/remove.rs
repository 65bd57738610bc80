//! Removes everything that rk created on the host's network. Objects are found by name and marker, so any process can
//! do it.

use crate::config::NetConfig;
use crate::error::NetError;
use crate::links::{self, NetlinkContext as _, overlay, pod};
use crate::netlink::RouteSocket;
use crate::netlink::nftables::Family;
use crate::netns::Netns;
use crate::nft::apply::Firewall;
use crate::packet_filter::PacketFilter;
use crate::{host_firewall, policies, secondary_interfaces};

/// Removes pod interfaces, routes, devices, tables and the rules in other firewalls. Missing objects are ignored.
pub(crate) async fn everything(config: &NetConfig, host: &Netns) -> Result<(), NetError> {
    let opening = || "open a netlink socket".to_owned();
    let route = host.route().doing(opening)?;
    for pod in pod::list(&route).await? {
        pod::remove(&route, &pod.pod_id).await?;
    }
    overlay::remove_routes(&route).await?;
    secondary_interfaces::remove_bridges(&route).await?;
    links::dummy_interface::remove_dummy_interface(&route, &config.bridge).await?;
    for (name, kind) in [(&config.overlay, "vxlan"), (&config.wireguard, "wireguard"), (&config.bridge, "bridge")] {
        if links::own_link(&route, name, kind).await?.is_some() {
            route.remove_link_named(name).await.doing(|| format!("remove {kind} {name}"))?;
        }
    }
    let nftables = host.nftables().doing(opening)?;
    for family in [Family::Ip, Family::Ip6] {
        service_rules(config, host, family).await?;
    }
    policies::remove(host, &config.table).await.doing(|| "remove the rules of network policies".into())?;
    let left =
        host_firewall::remove(&nftables, &config.table).await.doing(|| "remove rules from other firewalls".into())?;
    for rules in left {
        tracing::warn!(place = %rules.place, reason = %rules.reason, "cannot remove rk's rules from a host firewall chain");
    }
    Ok(())
}

/// Removes only the IPv6 tables and routes.
pub(crate) async fn ipv6(config: &NetConfig, host: &Netns, route: &RouteSocket) -> Result<(), NetError> {
    overlay::remove_routes6(route).await?;
    service_rules(config, host, Family::Ip6).await?;
    policies::remove6(host, &config.table).await.doing(|| "remove the rules of network policies for IPv6".into())
}

async fn service_rules(config: &NetConfig, host: &Netns, family: Family) -> Result<(), NetError> {
    let doing = || format!("delete the rules {} {}", family.name(), config.table);
    let mut rules = Firewall::new(host.nftables().doing(doing)?, family, config.table.clone(), PacketFilter::default());
    rules.clear().await.doing(doing)
}
