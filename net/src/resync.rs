//! Restores the parts of the pod network that are removed externally. The tables are lost on `flush ruleset`, which
//! Debian's `nftables.service` runs, a command such as `nft flush table` empties them, and the overlay is lost with its
//! NIC. All this is detected through kernel notifications. Started by [`crate::Net`].

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tracing::{debug, warn};

use crate::error::NetError;
use crate::links::{self, overlay};
use crate::netlink::route::Link;
use crate::policies::AttachedPods;
use crate::route_monitor::Changes;
use crate::{Inner, LinkState, Net};

/// Interfaces change in several steps, so notifications are coalesced.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(200);
/// After a failure, which may not be followed by any notification.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Runs as long as the network exists. `rulesets` signals nftables changes.
pub(crate) async fn run(network: Weak<Inner>, rulesets: Arc<Notify>, interfaces: Option<Changes>) {
    let mut failed: Option<String> = None;
    loop {
        tokio::select! {
            () = rulesets.notified() => {}
            () = changed(interfaces.as_ref()) => tokio::time::sleep(DEBOUNCE_DELAY).await,
            () = tokio::time::sleep(RETRY_DELAY), if failed.is_some() => {}
        }
        let Some(inner) = network.upgrade() else { return };
        let has_lost_route = interfaces.as_ref().is_some_and(Changes::take_lost_route);
        failed = repair(&Net { inner }, has_lost_route || failed.is_some(), failed.as_deref()).await;
    }
}

async fn changed(interfaces: Option<&Changes>) {
    let Some(changes) = interfaces else { return std::future::pending().await };
    if let Err(error) = changes.next().await {
        debug!(%error, "cannot watch network interfaces for changes");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the error, if any, and logs it unless it equals `before`.
async fn repair(net: &Net, has_lost_route: bool, before: Option<&str>) -> Option<String> {
    // The network is not set up yet, or was torn down.
    if !net.is_configured() {
        return None;
    }
    let repaired = net.repair().await;
    let error = if has_lost_route { repaired.and(net.restore_routes().await) } else { repaired }.err()?.to_string();
    if before != Some(error.as_str()) {
        warn!(%error, "cannot repair the pod network; retrying");
    }
    Some(error)
}

impl Net {
    /// Restores what another program removed, such as a flushed ruleset or a deleted link. Cheap if nothing is missing.
    /// It runs automatically when the kernel reports a change.
    pub async fn repair(&self) -> Result<(), NetError> {
        if self.inner.host_firewall.take_damage() {
            self.mark_rules_damaged().await;
        }

        // Restore isolation first.
        let policies = self.repair_policies().await;
        let rules = self.inner.rules.lock().await.repair().await;
        if matches!(rules, Ok(true)) {
            warn!(table = %self.inner.config.table, "the Service rules were removed externally; restored them");
        }
        let interfaces = self.repair_interfaces().await;
        policies.and(rules.map(drop)).and(interfaces).and(self.repair6().await)
    }

    /// Makes the repair rewrite all tables, even if they still exist.
    async fn mark_rules_damaged(&self) {
        self.inner.policies.lock().await.mark_damaged();
        self.inner.rules.lock().await.mark_damaged();
        self.mark_rules_damaged6().await;
    }

    /// Adds the missing routes to peers.
    async fn restore_routes(&self) -> Result<(), NetError> {
        let fabric = self.inner.fabric.lock().await;
        let LinkState { up: Some(up), peers: Some(peers), .. } = &*fabric else { return Ok(()) };
        self.connect(&up.uplink, up.overlay, peers, self.gateway6()).await
    }

    async fn repair_interfaces(&self) -> Result<(), NetError> {
        if let Some(ip) = self.inner.config.stand {
            return self.inner.ensure_dummy_interface(ip).await;
        }
        let mut fabric = self.inner.fabric.lock().await;
        let Ok(cidr) = self.with_ipam(|ipam| Ok(ipam.range())) else { return Ok(()) };
        // `sysctl --system` turns it off if the host has a hardening file.
        self.inner.host.write_sysctl("net/ipv4/ip_forward", "1").await?;
        if self.has_interfaces(&fabric).await? {
            let is_whole = self.has_routes(&fabric).await;
            // The routes may have been changed on purpose, so restore them only once.
            if std::mem::replace(&mut fabric.repaired, !is_whole) || is_whole {
                return Ok(());
            }
        }
        let former = fabric.up.take();
        let made = self.bring_up(&mut fabric, cidr).await;
        fabric.repaired &= made.is_ok();
        if made.is_err() && fabric.up.is_none() {
            // Without an uplink, local pods keep using the remaining interfaces.
            fabric.up = former;
        } else if former.is_some() {
            let Inner { config, .. } = &*self.inner;
            warn!(bridge = %config.bridge, overlay = config.device().0, "pod network interfaces or routes were removed externally; recreated them");
        }
        made
    }

    /// Whether the bridge and overlay are still the ones created, and up.
    async fn has_interfaces(&self, fabric: &LinkState) -> Result<bool, NetError> {
        let Inner { config, route, .. } = &*self.inner;
        let Some(up) = &fabric.up else { return Ok(false) };
        let bridge = links::own_link(route, &config.bridge, "bridge").await?;
        let (overlay, kind) = config.device();
        let overlay = links::own_link(route, overlay, kind).await?;
        let same = |link: Option<Link>, index| link.is_some_and(|link| link.index == index && link.is_up);
        Ok(same(bridge, up.bridge) && same(overlay, up.overlay))
    }

    /// Checks the routes for the Service CIDR and for one peer. Routes are lost together, when an interface flaps or a
    /// network manager restarts, so two samples are enough.
    async fn has_routes(&self, fabric: &LinkState) -> bool {
        let Inner { config, route, .. } = &*self.inner;
        let Some(up) = &fabric.up else { return false };
        let services: IpAddr = match config.second.filter(|_| config.ipv6_alone) {
            Some(second) => second.service_cidr.network().into(),
            None => config.service_cidr.network().into(),
        };
        let services = route.route_to(services).await;
        if services.is_none_or(|way| way.interface != up.bridge) {
            return false;
        }
        let Some(peer) = fabric.peers.iter().flatten().next() else { return true };
        let overrides = self.inner.vxlan_overrides.lock().clone();
        overlay::is_connected(route, config.backend, &up.uplink, up.overlay, &overrides, peer).await
    }

    async fn repair_policies(&self) -> Result<(), NetError> {
        if self.inner.config.ipv6_alone {
            return Ok(());
        }
        let mut policies = self.inner.policies.lock().await;
        if let Ok(attached) = self.with_ipam(|ipam| Ok(AttachedPods::from_ipam(ipam)))
            && policies.repair(&attached).await?
        {
            warn!("the NetworkPolicy rules were removed externally; restored them");
        }
        Ok(())
    }
}
