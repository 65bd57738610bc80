//! The queue of deferred resizes: running pods that request more than is free. As upstream does, it serves higher
//! priority first, then Guaranteed pods, then the longest waiting. Part of [`super::admission`]; pure.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node as NodeObject, Pod};

use super::admission::uid;
use super::critical_pod_preemption::{NodeRequests, check_sufficient, pod_request};
use crate::spec::resources::QosClass;

/// Why a resize cannot be admitted.
#[derive(Debug)]
pub(crate) struct ResizeRejection {
    /// The pod would not fit even on an empty node.
    pub(crate) infeasible: bool,
    pub(crate) message: String,
    /// The pods that should retry: those that rank higher and now fit, or those that were waiting behind this one.
    pub(crate) retry_pods: Vec<String>,
}

/// By UID.
#[derive(Default)]
pub(super) struct DeferredResizes {
    waiting: HashMap<String, DeferredResize>,
    /// The sequence number for the next deferred resize.
    next_sequence: u64,
}

/// A pod with its desired resources.
struct DeferredResize {
    pod: Arc<Pod>,
    sequence: u64,
}

impl DeferredResize {
    /// The lowest rank is served first.
    fn rank(&self) -> (Reverse<i32>, bool, u64) {
        let priority = self.pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        (Reverse(priority), QosClass::of(&self.pod) != QosClass::Guaranteed, self.sequence)
    }
}

impl DeferredResizes {
    /// The UIDs of all pods with a deferred resize.
    pub(super) fn all(&self) -> Vec<String> {
        self.waiting.keys().cloned().collect()
    }

    /// Returns whether the pod had a deferred resize.
    pub(super) fn forget(&mut self, uid: &str) -> bool {
        self.waiting.remove(uid).is_some()
    }

    /// Checks whether the resized pod fits next to `pods`. If it could fit later, the resize is queued.
    pub(super) fn admit(
        &mut self,
        node: Option<&NodeObject>,
        pods: &HashMap<String, Arc<Pod>>,
        pod: &Arc<Pod>,
    ) -> Result<(), ResizeRejection> {
        let own = uid(pod);
        let known = self.waiting.remove(&own);
        let sequence = known.as_ref().map_or(self.next_sequence, |known| known.sequence);
        let resize = DeferredResize { pod: pod.clone(), sequence };
        let mut result = node.map_or(Ok(()), |node| self.check_fit(node, pods, &own, &resize));
        match &mut result {
            Err(rejection) if !rejection.infeasible => {
                self.next_sequence = self.next_sequence.max(sequence + 1);
                self.waiting.insert(own, resize);
            }
            // Other pods may have been waiting behind this one.
            Err(rejection) if known.is_some() => rejection.retry_pods = self.all(),
            _ => {}
        }
        result
    }

    fn check_fit(
        &self,
        node: &NodeObject,
        pods: &HashMap<String, Arc<Pod>>,
        own: &str,
        resize: &DeferredResize,
    ) -> Result<(), ResizeRejection> {
        let previous = pods.get(own);
        let others = pods.iter().filter(|(uid, _)| *uid != own).map(|(_, pod)| &**pod);
        let mut load = NodeRequests::new(node, others);
        if let Err(failure) = check_sufficient(&load.insufficient_for(&resize.pod)) {
            let infeasible =
                check_sufficient(&NodeRequests::new(node, std::iter::empty()).insufficient_for(&resize.pod)).is_err();
            let message = if infeasible {
                failure.message.replacen("enough resource", "enough capacity", 1)
            } else {
                failure.message
            };
            return Err(ResizeRejection { infeasible, message, retry_pods: Vec::new() });
        }
        if !grows(previous.map(|pod| &**pod), &resize.pod) {
            return Ok(());
        }
        let (rank, waiting) = (resize.rank(), self.waiting.iter());
        let mut first: Vec<_> = waiting.map(|(uid, other)| (other.rank(), uid, other)).collect();
        first.retain(|(other, ..)| *other < rank);
        first.sort_unstable_by_key(|(rank, ..)| *rank);
        let mut retry_pods = Vec::new();
        // The pod keeps its old resources until the higher-ranked pods have grown.
        previous.iter().for_each(|pod| load.add(pod));
        for (_, uid, other) in first {
            let held = pods.get(uid);
            held.iter().for_each(|pod| load.remove(pod));
            if load.insufficient_for(&other.pod).is_empty() {
                load.add(&other.pod);
                retry_pods.push(uid.clone());
            } else {
                held.iter().for_each(|pod| load.add(pod));
            }
        }
        previous.iter().for_each(|pod| load.remove(pod));
        check_sufficient(&load.insufficient_for(&resize.pod)).map_err(|failure| ResizeRejection {
            infeasible: false,
            message: failure.message,
            retry_pods,
        })
    }
}

/// Whether the pod requests more than it had.
fn grows(previous: Option<&Pod>, pod: &Pod) -> bool {
    previous.is_none_or(|previous| {
        ["cpu", "memory"].iter().any(|name| pod_request(pod, name) > pod_request(previous, name))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::admission::PodAdmission;
    use super::*;
    use crate::config::NodeConfig;

    /// A node with two CPUs.
    fn node() -> NodeObject {
        let allocatable = json!({"cpu": "2", "memory": "1Gi", "pods": "9"});
        serde_json::from_value(json!({"metadata": {"name": "n"}, "status": {"allocatable": allocatable}})).unwrap()
    }

    fn pod(name: &str, cpu: &str, priority: i32) -> Arc<Pod> {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        let spec = json!({"priority": priority, "containers": [container]});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name, "uid": name}, "spec": spec})).unwrap())
    }

    fn admission_with(pods: &[(&str, &str)]) -> PodAdmission {
        let admission = PodAdmission::default();
        for (name, cpu) in pods {
            admission.admit(&NodeConfig::default(), Some(&node()), &pod(name, cpu, 0)).unwrap();
        }
        admission
    }

    #[test]
    fn shrinking_pod_unblocks_a_deferred_resize() {
        let (admission, node) = (admission_with(&[("large", "1500m"), ("small", "500m")]), node());
        let grown = pod("small", "1", 0);
        let refused = admission.admit_resize(Some(&node), &grown).unwrap_err();
        assert!(!refused.infeasible && refused.message.contains("enough resource: cpu"), "{refused:?}");
        assert_eq!(admission.admit_resize(Some(&node), &pod("large", "1", 0)).unwrap(), ["small"]);
        assert!(admission.admit_resize(Some(&node), &grown).unwrap().is_empty());
        assert!(admission.admit_resize(Some(&node), &pod("small", "3", 0)).unwrap_err().infeasible);
        assert!(!admission.release("large"), "what can never be is not waited for");
    }

    #[test]
    fn resize_of_terminated_pod_blocks_no_other() {
        let (admission, node) = (admission_with(&[("large", "1500m"), ("gone", "100m"), ("late", "100m")]), node());
        admission.release("gone");
        // The worker has not seen the deletion yet.
        assert!(!admission.admit_resize(Some(&node), &pod("gone", "1500m", 0)).unwrap_err().infeasible);
        assert!(!admission.admit_resize(Some(&node), &pod("late", "1500m", 0)).unwrap_err().infeasible);
        assert!(admission.release("gone") && admission.release("large"));
        assert!(admission.admit_resize(Some(&node), &pod("late", "1500m", 0)).is_ok());
    }

    #[test]
    fn infeasible_resize_blocks_no_other() {
        let (admission, node) = (admission_with(&[("large", "1500m"), ("late", "100m"), ("vital", "100m")]), node());
        let (late, vital) = (pod("late", "1500m", 0), pod("vital", "1500m", 7));
        assert!(
            admission.admit_resize(Some(&node), &vital).is_err() && admission.admit_resize(Some(&node), &late).is_err()
        );
        assert!(admission.release("large"));
        assert_eq!(admission.admit_resize(Some(&node), &late).unwrap_err().retry_pods, ["vital"]);
        assert_eq!(admission.admit_resize(Some(&node), &pod("vital", "3", 7)).unwrap_err().retry_pods, ["late"]);
        assert!(admission.admit_resize(Some(&node), &late).is_ok());
    }

    #[test]
    fn higher_priority_pod_is_resized_first() {
        let node = node();
        let admission = admission_with(&[("large", "1500m"), ("early", "100m"), ("late", "100m"), ("vital", "100m")]);
        let [early, late, vital] = [("early", 0), ("late", 0), ("vital", 7)].map(|(name, p)| pod(name, "1500m", p));
        for waiting in [&early, &late, &vital] {
            assert!(admission.admit_resize(Some(&node), waiting).unwrap_err().retry_pods.is_empty());
        }
        assert!(admission.release("large"));
        assert_eq!(admission.admit_resize(Some(&node), &early).unwrap_err().retry_pods, ["vital"]);
        assert_eq!(admission.admit_resize(Some(&node), &vital).unwrap().len(), 2);
        assert!(admission.release("vital"));
        assert_eq!(admission.admit_resize(Some(&node), &late).unwrap_err().retry_pods, ["early"]);
        assert_eq!(admission.cancel_resize("early"), ["late"]);
        assert!(admission.admit_resize(Some(&node), &late).is_ok());
    }
}
