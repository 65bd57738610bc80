//! The state behind the node's conditions. The eviction manager, the network and node shutdown write it.

/// The inputs of the node's conditions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeHealth {
    pub(crate) memory_pressure: bool,
    pub(crate) disk_pressure: bool,
    pub(crate) pid_pressure: bool,
    /// The pod network is ready.
    pub(crate) network_ready: bool,
    /// The host is shutting down.
    pub(crate) shutting_down: bool,
}
