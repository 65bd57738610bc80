//! The dummy interface on which rk serves DNS and the node's port to pods of a third-party CNI. Pods reach its address
//! through their own gateway, like any other node address.

use std::net::Ipv4Addr;

use super::{NetlinkContext as _, index_of, own_link, remove, set_address};
use crate::Inner;
use crate::error::NetError;
use crate::netlink::RouteSocket;
use crate::netlink::route::bridge;

/// The link alias that distinguishes this interface from rk's pod bridge. Existing links carry it, so it must not
/// change.
pub const ALIAS: &str = "rk: leads nowhere";

impl Inner {
    /// Creates the interface as a bridge without ports, since any kernel that runs pods supports bridges. Cheap if it
    /// exists.
    pub(crate) async fn ensure_dummy_interface(&self, ip: Ipv4Addr) -> Result<(), NetError> {
        // Startup and resync may run concurrently, and each would mistake the other's half-created interface for a
        // stale one.
        let _alone = self.fabric.lock().await;
        let (route, name) = (&self.route, self.config.bridge.as_str());
        let doing = || format!("set up interface {name}");
        // rk's own overlay may be left over, and other CNIs use the same UDP port.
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
        // Service traffic is forwarded between interfaces.
        self.host.write_sysctl("net/ipv4/ip_forward", "1").await
    }
}

/// Removes the dummy interface, before creating the bridge or on teardown.
pub(crate) async fn remove_dummy_interface(route: &RouteSocket, name: &str) -> Result<(), NetError> {
    remove(route, name, |link| link.alias == ALIAS).await
}
