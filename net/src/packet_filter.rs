//! Chooses between nftables and legacy iptables.

use tracing::info;

use crate::iptables::Extensions;
use crate::kernel_features;
use crate::netlink::Nftables;
use crate::netlink::nftables::Family;

/// The kernel interface for the rules of one IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PacketFilter {
    #[default]
    Nftables,
    Iptables(Extensions),
}

impl PacketFilter {
    /// Prefers nftables, whose cost per packet and per update does not depend on the number of Services.
    pub(crate) async fn detect(connection: &Nftables, family: Family) -> Self {
        let Err(error) = kernel_features::try_nftables(connection, family).await else { return Self::Nftables };
        if let Err(reason) = crate::iptables::check(family).await {
            info!(family = family.name(), %error, reason, "neither nftables nor legacy iptables has all that rk needs");
            return Self::Nftables;
        }
        info!(family = family.name(), %error, "this kernel's nftables lacks features that rk needs; using legacy iptables");
        Self::iptables(family).await
    }

    pub(crate) async fn iptables(family: Family) -> Self {
        Self::Iptables(Extensions::detect(family).await)
    }
}
