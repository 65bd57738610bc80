//! Where rk's servers (DNS, the node's port) answer pods whose network others make: an address on an interface that leads nowhere.
//! Pods reach it as they reach everything of their node, by their own gateway.

use std::net::Ipv4Addr;

use super::{Doing as _, index_of, own_link, remove, set_address};
use crate::Inner;
use crate::error::NetError;
use crate::netlink::Route;
use crate::netlink::route::bridge;

/// The interface's alias, which tells it from the bridge of rk's own pods.
pub const ALIAS: &str = "rk: leads nowhere";

impl Inner {
    /// Makes the interface as wanted: a bridge without ports, as kernels have bridges where anything connects pods. Cheap when it is.
    pub(crate) async fn stand(&self, ip: Ipv4Addr) -> Result<(), NetError> {
        // The start and the upkeep come at the same time, and would take each other's half-made interface for an old one.
        let _alone = self.fabric.lock().await;
        let (route, name) = (&self.route, self.config.bridge.as_str());
        let doing = || format!("set up interface {name}");
        // The network may have been rk's before, and others use the same port for their overlay.
        remove(route, &self.config.overlay, |link| link.kind == "vxlan").await?;
        remove(route, &self.config.wireguard, |link| link.kind == "wireguard").await?;
        remove(route, name, |link| link.kind == "bridge" && link.alias != ALIAS).await?;
        let index = match own_link(route, name, "bridge").await? {
            Some(link) => link.index,
            None => {
                route.add_link(bridge(name)).await.doing(doing)?;
                index_of(route, name).await?
            }
        };
        set_address(route, index, ip, 32).await?;
        route.change(index, |link| link.alias(ALIAS).up()).await.doing(doing)?;
        // Services lead from one interface to another.
        self.host.write_sysctl("net/ipv4/ip_forward", "1").await
    }
}

/// Makes room for the bridge, and for whoever wants nothing of rk's to stay.
pub(crate) async fn give_up(route: &Route, name: &str) -> Result<(), NetError> {
    remove(route, name, |link| link.alias == ALIAS).await
}
