//! The scheduler, rk's equivalent of kube-scheduler.
//!
//! The scheduling cycle (`cycle`, `node_search`, `plugins`, `preempt`) is pure: it works on a [`state::Cluster`] and
//! uses no clock, task or network. It reads indexes (`node_table`, `pod_index`) instead of scanning pods or nodes.
//!
//! `run` feeds the cycle from informers, binds pods and reports the results. Unschedulable pods wait in `queue` for a
//! cluster change, never for a timer alone. Pods that wait for volume binding (`volume_binding`) do not block other
//! pods.
#![forbid(unsafe_code)]

mod affinity;
mod compat;
mod cycle;
mod devices;
mod fair_order;
mod label_index;
mod metrics;
mod node_search;
mod node_table;
mod plugins;
mod pod_groups;
mod pod_index;
mod pod_requests;
mod pod_shape;
mod preempt;
mod queue;
mod run;
mod scoring_strategy;
mod state;
mod volume_binding;
mod volumes;
mod work_count;

pub use compat::*;
pub use metrics::Metrics;
pub use run::run;
#[doc(hidden)]
pub use run::run_with_strategy;
#[doc(hidden)]
pub use scoring_strategy::ScoringStrategy;

/// Settings of the scheduler.
#[derive(Debug, Clone)]
pub struct Config {
    /// `spec.schedulerName` of the pods this scheduler takes.
    pub name: String,
    pub metrics: Metrics,
}

impl Default for Config {
    fn default() -> Self {
        Self { name: "default-scheduler".to_owned(), metrics: Metrics::default() }
    }
}
