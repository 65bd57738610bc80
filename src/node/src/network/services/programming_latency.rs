//! Measures the network programming latency: the time from a pod or Service change, as annotated on the EndpointSlice,
//! until it is applied on this node.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::discovery::v1::EndpointSlice;

const TRIGGER_TIME_ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

pub(super) struct LatencyTracker {
    /// Changes before this time are not measured.
    since: Timestamp,
    /// The newest resource version that has been applied.
    newest: u64,
}

impl LatencyTracker {
    pub(super) fn new(since: Timestamp) -> Self {
        Self { since, newest: 0 }
    }

    /// Records that these slices are applied, and returns the latency of each new one.
    pub(super) fn record_applied(&mut self, slices: &[Arc<EndpointSlice>], now: Timestamp) -> Vec<Duration> {
        let before = self.newest;
        let mut delays = Vec::new();
        for slice in slices {
            let revision = slice.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);
            self.newest = self.newest.max(revision);
            if revision > before {
                delays.extend(trigger_time(slice).filter(|at| *at > self.since).map(|at| now.duration_since(at)));
            }
        }
        // The clocks of two hosts may differ.
        delays.into_iter().map(|delay| delay.max(SignedDuration::ZERO).unsigned_abs()).collect()
    }
}

fn trigger_time(slice: &EndpointSlice) -> Option<Timestamp> {
    slice.metadata.annotations.as_ref()?.get(TRIGGER_TIME_ANNOTATION)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_change_is_measured_once_and_earlier_ones_are_not() {
        let slice = |revision: u64, second: i64| {
            let at = Timestamp::from_second(second).unwrap().to_string();
            let metadata =
                json!({"resourceVersion": revision.to_string(), "annotations": {TRIGGER_TIME_ANNOTATION: at}});
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []});
            Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())
        };
        let mut tracker = LatencyTracker::new(Timestamp::from_second(100).unwrap());
        let mut reach = |slices: &[Arc<EndpointSlice>], second: i64| {
            let delays = tracker.record_applied(slices, Timestamp::from_second(second).unwrap());
            delays.iter().map(Duration::as_secs).collect::<Vec<_>>()
        };
        let (old, new) = (slice(7, 50), slice(8, 110));
        assert_eq!(reach(&[old.clone(), new.clone()], 112), [2]);
        assert_eq!(reach(&[old.clone(), new], 113), [0; 0]);
        assert_eq!(reach(&[old, slice(9, 120), slice(10, 130)], 125), [5, 0]);
    }
}
