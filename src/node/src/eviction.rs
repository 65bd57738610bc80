//! Protects the node from its pods: node-pressure eviction, ephemeral storage limits, and reserved memory.

pub(crate) mod ephemeral_storage;
pub(crate) mod node_pressure;
pub(crate) mod reserved_memory;
