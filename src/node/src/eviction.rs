//! Protects the node from its pods: node-pressure eviction, ephemeral storage limits, and reserved memory.

pub(crate) mod disk;
pub(crate) mod pressure;
pub(crate) mod reserve;
