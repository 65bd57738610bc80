//! Metrics of the node: the kubelet's operation counters, and the usage history behind `rk top` and the dashboard.

pub(crate) mod deeds;
pub(crate) mod history;
