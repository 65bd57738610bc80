//! The pod state machine: decides the next actions from a pod's spec and its runtime state. Pure; the time is a
//! parameter.
//!
//! The pod worker calls [`actions::decide`] after every event. The function keeps no state. Its inputs are
//! [`view::PodView`] (the runtime's state), [`PodSyncState`] (probe results, back-off, waiting reasons) and the last
//! computed status.

pub mod actions;
pub mod backoff;
pub mod resize;
pub mod restart;
pub mod restart_all;
pub mod view;

pub use crate::compat::in_plan::*;
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::PodStatus;

use backoff::Backoff;

/// A worker's in-memory state of its pod, in addition to the runtime's. It is lost on restart and can be rebuilt.
#[derive(Clone, Debug, Default)]
pub struct PodSyncState {
    /// The probe state of each container's current instance, by container name.
    pub probes: BTreeMap<String, ProbeState>,
    pub backoff: BTreeMap<String, Backoff>,
    /// The waiting state of each container that should run but does not.
    pub waiting: BTreeMap<String, WaitingState>,
    /// The containers that were killed because their spec changed.
    pub replaced: BTreeSet<String>,
    /// When a container in `waiting` may be retried, if its retry is timed, and the image that this applies to.
    pub retry_at: BTreeMap<String, (jiff::Timestamp, String)>,
    /// The last computed status, initially the one from the API.
    pub last_status: PodStatus,
    /// Set when the node itself fails the pod: rejected, evicted or past its deadline.
    pub verdict: Option<PodFailure>,
    pub pod_ips: Vec<String>,
    /// The allocated and actual resources during an in-place resize.
    pub resize: resize::ResizeState,
    /// The objects and resource versions that the containers' configuration is based on.
    pub references: Vec<(String, String)>,
}

/// The latest result of each probe for the running instance. `None`: no result yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeState {
    /// The container instance that the results belong to.
    pub container_id: String,
    pub startup: Option<bool>,
    pub liveness: Option<bool>,
    pub readiness: Option<bool>,
    /// The postStart hook has finished, or there is none.
    pub post_start_done: bool,
}

/// A container's `state.waiting`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingState {
    pub reason: String,
    pub message: Option<String>,
}

impl WaitingState {
    pub fn new(reason: &str, message: impl Into<String>) -> WaitingState {
        WaitingState { reason: reason.to_owned(), message: Some(message.into()).filter(|m| !m.is_empty()) }
    }
}

/// The reason and message with which the node fails a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodFailure {
    pub reason: String,
    pub message: String,
}
