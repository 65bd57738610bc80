//! Chooses between nftables and legacy iptables.

use tracing::info;

use crate::error::NetError;
use crate::iptables::Extensions;
use crate::iptables::tool::is_lock_busy;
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
    pub(crate) async fn detect(connection: &Nftables, family: Family) -> Result<Self, NetError> {
        let Err(error) = kernel_features::try_nftables(connection, family).await else { return Ok(Self::Nftables) };
        if let Err(reason) = crate::iptables::check(family).await {
            if is_lock_busy(&reason) {
                return Err(probe_failed(reason));
            }
            info!(family = family.name(), %error, reason, "neither nftables nor legacy iptables has all that rk needs");
            return Ok(Self::Nftables);
        }
        info!(family = family.name(), %error, "this kernel's nftables lacks features that rk needs; using legacy iptables");
        Self::iptables(family).await
    }

    pub(crate) async fn iptables(family: Family) -> Result<Self, NetError> {
        Extensions::detect(family).await.map(Self::Iptables).map_err(probe_failed)
    }
}

fn probe_failed(reason: String) -> NetError {
    NetError::Netlink {
        doing: "detect the features of iptables".to_owned(),
        source: std::io::Error::other(reason).into(),
    }
}
