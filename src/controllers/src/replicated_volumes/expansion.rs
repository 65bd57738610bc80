//! Decides the next step of a replicated volume's expansion. Pure.
//!
//! First the PVC's [allocated size](crate::volumes::allocation) rises, then the nodes grow the replicas and the device,
//! then the PV's capacity rises, and last the pod's node grows the file system. A replica never shrinks, so the
//! allocated size stays at least as large as each replica, whatever happens to the request.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::quantity::{Format, Quantity};
use objects::replicated_volumes::{Replication, device_size};
use objects::volumes::{capacity, requested};
use serde_json::{Value, json};

use crate::volumes::allocation::allocated;

/// Replicas have whole multiples of this size. A quota does not count the rounding.
const MIB: i64 = 1 << 20;
const CONTROLLER_IN_PROGRESS: &str = "ControllerResizeInProgress";
const NODE_PENDING: &str = "NodeResizePending";

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Merge this into the PVC's status.
    ClaimStatus(Value),
    /// Let the nodes grow the replicas to this number of bytes.
    GrowReplicas(u64),
    /// Set the PV's capacity.
    Capacity(Quantity),
}

pub(super) fn next_step(
    volume: &PersistentVolume,
    record: &Replication,
    claim: &PersistentVolumeClaim,
) -> Option<Step> {
    let request = requested(claim);
    let capacity = capacity(volume);
    let held = record.replicas.iter().map(|replica| replica.bytes).fold(record.bytes, u64::max);
    let status = claim.status.as_ref()?;

    if request > capacity {
        let bytes = device_size(request.value());
        if allocated(claim) < request {
            return Some(resize_status(request, CONTROLLER_IN_PROGRESS));
        }
        if record.device_bytes >= bytes {
            return Some(Step::Capacity(request));
        }
        if record.bytes != bytes {
            return Some(Step::GrowReplicas(bytes));
        }
    } else if Quantity::of(status.capacity.as_ref()?.get("storage")?) < capacity {
        let stage = status.allocated_resource_statuses.as_ref().and_then(|stages| stages.get("storage"));
        if stage.is_none_or(|stage| stage != NODE_PENDING) || allocated(claim) < capacity {
            // This also releases the quota of a larger request that no node could allocate.
            return Some(resize_status(excess(held, capacity).unwrap_or(capacity), NODE_PENDING));
        }
    }

    // Earlier releases grew replicas without recording it.
    missing_allocation(claim, held).map(Step::ClaimStatus)
}

/// The status that makes a quota count replicas of this size, if it does not yet.
pub(super) fn missing_allocation(claim: &PersistentVolumeClaim, bytes: u64) -> Option<Value> {
    let size = excess(bytes, requested(claim).max(allocated(claim)))?;
    Some(json!({"allocatedResources": {"storage": size.to_string()}}))
}

/// The size of a replica, if it exceeds `counted` by more than the rounding.
fn excess(bytes: u64, counted: Quantity) -> Option<Quantity> {
    let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
    (bytes - MIB >= counted.value()).then(|| Quantity::new(bytes, Format::BinarySi))
}

fn resize_status(size: Quantity, stage: &str) -> Step {
    Step::ClaimStatus(
        json!({"allocatedResources": {"storage": size.to_string()}, "allocatedResourceStatuses": {"storage": stage}}),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    /// A bound volume, and nodes whose disks have space for replicas up to `disk_bytes`.
    struct Cluster {
        capacity: String,
        record: Replication,
        claim: Value,
        disk_bytes: u64,
    }

    impl Cluster {
        fn new(size: &str, disk_bytes: u64) -> Self {
            let bytes = device_size(size.parse::<Quantity>().unwrap().value());
            let record = Replication::new("v".into(), String::new(), 17000, bytes, ["a", "b"]);
            let claim = json!({"status": {"phase": "Bound", "capacity": {"storage": size}}});
            let mut cluster = Self { capacity: size.to_owned(), record, claim, disk_bytes };
            cluster.request(size, true);
            cluster
        }

        fn claim(&self) -> PersistentVolumeClaim {
            from_value(self.claim.clone()).unwrap()
        }

        fn quota_usage(&self) -> Quantity {
            objects::quota::of_claim(&self.claim())["requests.storage"]
        }

        fn step(&self) -> Option<Step> {
            let volume = from_value(json!({"spec": {"capacity": {"storage": self.capacity}}})).unwrap();
            next_step(&volume, &self.record, &self.claim())
        }

        /// Sets the request, and runs the controller and the nodes until they are idle. Only a volume that is in use
        /// has a device that can grow.
        fn request(&mut self, size: &str, is_in_use: bool) {
            self.claim["spec"] = json!({"resources": {"requests": {"storage": size}}});
            for _ in 0..10 {
                if self.record.bytes <= self.disk_bytes {
                    let bytes = self.record.bytes;
                    self.record.replicas.iter_mut().for_each(|replica| replica.bytes = replica.bytes.max(bytes));
                    if is_in_use {
                        self.record.device_bytes = bytes;
                    }
                }
                match self.step() {
                    None => return,
                    Some(Step::ClaimStatus(status)) => objects::patch::merge_patch(&mut self.claim["status"], status),
                    Some(Step::Capacity(size)) => self.capacity = size.to_string(),
                    Some(Step::GrowReplicas(bytes)) => {
                        assert!(device_size(allocated(&self.claim()).value()) >= bytes, "the size is not recorded");
                        self.record.bytes = bytes;
                    }
                }
            }
            panic!("the controller does not become idle: {:?}", self.step());
        }
    }

    #[test]
    fn quota_counts_replicas_after_the_request_is_lowered() {
        for is_in_use in [false, true] {
            let mut cluster = Cluster::new("16Mi", u64::MAX);
            cluster.request("100Mi", is_in_use);
            cluster.request("17Mi", is_in_use);
            assert_eq!(cluster.quota_usage().to_string(), "100Mi");
            cluster.request("17Mi", true);
            assert_eq!(cluster.quota_usage().to_string(), "100Mi");
            assert_eq!(cluster.claim["status"]["allocatedResourceStatuses"]["storage"], NODE_PENDING);
        }
    }

    #[test]
    fn quota_is_released_if_no_node_could_allocate_the_size() {
        let mut cluster = Cluster::new("1Gi", 10 << 30);
        cluster.request("2Ti", true);
        assert_eq!(cluster.quota_usage().to_string(), "2Ti");
        cluster.request("2G", true);
        assert_eq!([cluster.quota_usage().to_string(), cluster.capacity], ["2G", "2G"]);
    }

    #[test]
    fn quota_counts_the_minimum_size_but_not_the_rounding() {
        assert_eq!(Cluster::new("1", u64::MAX).quota_usage().to_string(), "16Mi");
        assert_eq!(Cluster::new("1G", u64::MAX).quota_usage().to_string(), "1G");
    }

    #[test]
    fn quota_counts_replicas_that_an_earlier_release_has_grown() {
        let mut cluster = Cluster::new("16Mi", u64::MAX);
        cluster.record.replicas[1].bytes = 100 << 20;
        cluster.request("16Mi", false);
        assert_eq!(cluster.quota_usage().to_string(), "100Mi");
    }
}
