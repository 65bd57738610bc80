//! The state behind the node's conditions. The eviction manager, the network and node shutdown write it.

/// What the node's conditions are made of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) memory: bool,
    pub(crate) disk: bool,
    pub(crate) pids: bool,
    /// The pods' network can be used.
    pub(crate) network: bool,
    /// The machine goes down.
    pub(crate) leaving: bool,
}
