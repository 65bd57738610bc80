//! How soon this node follows: from the change of a pod or Service, whose time its EndpointSlice tells, until that is in force here.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::discovery::v1::EndpointSlice;

const LAST_CHANGE: &str = "endpoints.kubernetes.io/last-change-trigger-time";

pub(super) struct Follower {
    /// What changed before was not waited for.
    since: Timestamp,
    /// The newest revision that is in force.
    newest: u64,
}

impl Follower {
    pub(super) fn new(since: Timestamp) -> Self {
        Self { since, newest: 0 }
    }

    /// These are in force now: how long each took that was not before.
    pub(super) fn reach(&mut self, slices: &[Arc<EndpointSlice>], now: Timestamp) -> Vec<Duration> {
        let before = std::mem::take(&mut self.newest);
        let mut delays = Vec::new();
        for slice in slices {
            let revision = slice.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0);
            self.newest = self.newest.max(revision);
            if revision > before {
                delays.extend(changed(slice).filter(|at| *at > self.since).map(|at| now.duration_since(at)));
            }
        }
        // Clocks of two machines may differ.
        delays.into_iter().map(|delay| delay.max(SignedDuration::ZERO).unsigned_abs()).collect()
    }
}

fn changed(slice: &EndpointSlice) -> Option<Timestamp> {
    slice.metadata.annotations.as_ref()?.get(LAST_CHANGE)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_change_counts_once_and_none_of_before() {
        let slice = |revision: u64, second: i64| {
            let at = Timestamp::from_second(second).unwrap().to_string();
            let metadata = json!({"resourceVersion": revision.to_string(), "annotations": {LAST_CHANGE: at}});
            let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": []});
            Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())
        };
        let mut follower = Follower::new(Timestamp::from_second(100).unwrap());
        let mut reach = |slices: &[Arc<EndpointSlice>], second: i64| {
            let delays = follower.reach(slices, Timestamp::from_second(second).unwrap());
            delays.iter().map(Duration::as_secs).collect::<Vec<_>>()
        };
        let (old, new) = (slice(7, 50), slice(8, 110));
        assert_eq!(reach(&[old.clone(), new.clone()], 112), [2]);
        assert_eq!(reach(&[old.clone(), new], 113), [0; 0]);
        assert_eq!(reach(&[old, slice(9, 120), slice(10, 130)], 125), [5, 0]);
    }
}
