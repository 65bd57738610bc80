//! Metrics of the node: the kubelet's operation counters, and the usage history behind `rk top` and the dashboard.

pub(crate) mod history;
pub(crate) mod kubelet_metrics;
