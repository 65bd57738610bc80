//! The rollout of an upgrade across the cluster.
