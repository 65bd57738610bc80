//! What an agent on a metered link and the servers must agree on. For the design, see
//! docs/internals/design/high-availability.md#metered-links.

use std::time::Duration;

/// The request header with which an agent declares a metered link. It affects only that request or tunnel.
pub const METERED_HEADER: &str = "rk-metered-link";
/// The duration of a metered node's Lease. It is also the node's grace period, unless the configured one is longer.
pub const METERED_LEASE_DURATION: Duration = Duration::from_secs(120);
/// Shorter than the default grace period, so that servers of earlier releases keep the node Ready too.
pub const METERED_LEASE_RENEWAL: Duration = Duration::from_secs(30);

/// The kind of link between a node and the rest of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uplink {
    Unmetered,
    /// Little traffic matters more than fast failure detection.
    Metered,
}

impl Uplink {
    pub fn metered_if(is_metered: bool) -> Self {
        if is_metered { Self::Metered } else { Self::Unmetered }
    }
}
