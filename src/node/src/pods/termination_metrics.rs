//! Counts the container terminations since rk started, for the node's metrics.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use parking_lot::Mutex;

/// The counts by container type, exit code and reason.
pub(crate) type TerminationCounts = BTreeMap<(&'static str, i32, String), u64>;

#[derive(Default)]
pub(crate) struct TerminationCounter(Mutex<TerminationCounts>);

impl TerminationCounter {
    /// Counts the terminations that are in `now` but not in `before`.
    pub(crate) fn record(&self, before: &PodStatus, now: &PodStatus) {
        let lists = [
            ("init_container", &before.init_container_statuses, &now.init_container_statuses),
            ("container", &before.container_statuses, &now.container_statuses),
            ("ephemeral_container", &before.ephemeral_container_statuses, &now.ephemeral_container_statuses),
        ];
        for (kind, before, now) in lists {
            for end in now.iter().flatten().flat_map(terminated_states) {
                if !before
                    .iter()
                    .flatten()
                    .flat_map(terminated_states)
                    .any(|known| known.container_id == end.container_id)
                {
                    let key = (kind, end.exit_code, end.reason.clone().unwrap_or_default());
                    *self.0.lock().entry(key).or_default() += 1;
                }
            }
        }
    }

    pub(crate) fn all(&self) -> TerminationCounts {
        self.0.lock().clone()
    }
}

fn terminated_states(status: &ContainerStatus) -> impl Iterator<Item = &ContainerStateTerminated> {
    [&status.last_state, &status.state].into_iter().flatten().filter_map(|state| state.terminated.as_ref())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_termination_is_counted_once() {
        let ended = TerminationCounter::default();
        let status = |state: serde_json::Value, last: serde_json::Value| -> PodStatus {
            let one = json!({"name": "c", "state": state, "lastState": last});
            serde_json::from_value(json!({"containerStatuses": [one]})).unwrap()
        };
        let end = |id: &str, code: i32| json!({"terminated": {"containerID": id, "exitCode": code, "reason": "Error"}});
        let steps = [
            status(json!({"running": {}}), json!({})),
            status(end("1", 139), json!({})),
            status(json!({"waiting": {}}), end("1", 139)),
            // The second instance terminated between two syncs.
            status(json!({"waiting": {}}), end("2", 139)),
            status(end("3", 1), end("2", 139)),
        ];
        steps.windows(2).for_each(|pair| ended.record(&pair[0], &pair[1]));
        let expected = [(("container", 1, "Error".to_owned()), 1), (("container", 139, "Error".to_owned()), 2)];
        assert_eq!(ended.all(), expected.into());
    }
}
