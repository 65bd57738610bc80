//! The device units of the node and their allocation to containers. Pure; it is serialized as the checkpoint, without
//! the units, which the providers list again after a restart.
//!
//! A unit belongs to one pod at a time. Within a pod, later containers reuse the units of init containers.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Container;
use serde::{Deserialize, Serialize};

use super::container_edits::DeviceEdits;
use super::topology::{self, TopologyRequest};
use crate::spec::quantities;

/// Separates a shared device's ID from the replica number, as in NVIDIA's device plugin.
const REPLICA_SEPARATOR: &str = "::";

/// A device, or a replica of a shared device, that is allocated exclusively to one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeviceUnit {
    pub(crate) id: String,
    pub(crate) healthy: bool,
    /// The unit's NUMA nodes.
    pub(crate) numa: Vec<i64>,
}

/// A container's allocation of one resource.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Allocation {
    pub(crate) units: Vec<String>,
    /// `None` until the provider has responded.
    pub(super) edits: Option<DeviceEdits>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnitCounts {
    pub(crate) all: usize,
    pub(crate) healthy: usize,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}")]
pub(crate) struct InsufficientDevices {
    resource: String,
    requested: usize,
    available: usize,
}

type AllocationsByResource = BTreeMap<String, Allocation>;

/// The devices in use, either whole or as replicas.
#[derive(Default)]
struct DevicesInUse<'a> {
    whole: BTreeSet<&'a str>,
    shared: BTreeSet<&'a str>,
}

impl DevicesInUse<'_> {
    /// Whether the unit's device is in use in the other form (whole or shared), by a pod that started before the
    /// sharing configuration changed.
    fn conflicts_with(&self, unit: &str) -> bool {
        match unit.split_once(REPLICA_SEPARATOR) {
            Some((device, _)) => self.whole.contains(device),
            None => self.shared.contains(unit),
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Allocations {
    /// By resource. After a restart, only the names are known until the provider registers again. The node reports a
    /// capacity of zero in the meantime, so the scheduler waits.
    #[serde(with = "keys_only")]
    units: BTreeMap<String, Vec<DeviceUnit>>,
    /// By pod, container and resource.
    pods: BTreeMap<String, BTreeMap<String, AllocationsByResource>>,
    /// The node labels that describe the devices.
    pub(super) labels: BTreeSet<String>,
}

impl Allocations {
    /// Replaces a resource's units. Returns whether they changed.
    pub(super) fn set_units(&mut self, resource: &str, mut units: Vec<DeviceUnit>) -> bool {
        units.sort_by(|a, b| a.id.cmp(&b.id));
        self.units.get(resource) != Some(&units) && {
            self.units.insert(resource.to_owned(), units);
            true
        }
    }

    /// Marks all units of the resource unhealthy.
    pub(super) fn mark_unhealthy(&mut self, resource: &str) -> bool {
        let mut changed = false;
        for unit in self.units.get_mut(resource).into_iter().flatten() {
            changed |= std::mem::take(&mut unit.healthy);
        }
        changed
    }

    /// Removes the resource's units from the capacity.
    pub(super) fn forget(&mut self, resource: &str) -> bool {
        self.units.get_mut(resource).is_some_and(|units| !std::mem::take(units).is_empty())
    }

    pub(super) fn has_resource(&self, resource: &str) -> bool {
        self.units.contains_key(resource)
    }

    pub(super) fn amounts(&self) -> BTreeMap<String, UnitCounts> {
        let in_use = self.devices_in_use();
        let is_fit = |unit: &&DeviceUnit| unit.healthy && !in_use.conflicts_with(&unit.id);
        let count =
            |units: &[DeviceUnit]| UnitCounts { all: units.len(), healthy: units.iter().filter(is_fit).count() };
        self.units.iter().map(|(resource, units)| (resource.clone(), count(units))).collect()
    }

    fn devices_in_use(&self) -> DevicesInUse<'_> {
        let grants = self.pods.values().flat_map(BTreeMap::values).flat_map(BTreeMap::values);
        let mut in_use = DevicesInUse::default();
        for unit in grants.flat_map(|grant| &grant.units) {
            match unit.split_once(REPLICA_SEPARATOR) {
                Some((device, _)) => in_use.shared.insert(device),
                None => in_use.whole.insert(unit),
            };
        }
        in_use
    }

    pub(crate) fn units(&self) -> impl Iterator<Item = (&String, &DeviceUnit)> {
        self.units.iter().flat_map(|(resource, units)| units.iter().map(move |unit| (resource, unit)))
    }

    /// The units are sorted by ID.
    pub(super) fn unit(&self, resource: &str, id: &str) -> Option<&DeviceUnit> {
        let units = self.units.get(resource)?;
        units.binary_search_by(|unit| unit.id.as_str().cmp(id)).ok().and_then(|place| units.get(place))
    }

    /// A container's request in terms of NUMA nodes.
    pub(super) fn topology_request(
        &self,
        resource: &str,
        count: usize,
        left: Option<&BTreeSet<String>>,
    ) -> TopologyRequest {
        let nodes = |id: &String| self.unit(resource, id).map_or(0, topology::numa_mask);
        TopologyRequest {
            count,
            all: self.units.get(resource).into_iter().flatten().map(topology::numa_mask).collect(),
            free: self.free(resource).iter().map(nodes).collect(),
            reused: left.into_iter().flatten().take(count).map(nodes).filter(|nodes| *nodes != 0).collect(),
        }
    }

    /// The free units on any of these NUMA nodes.
    pub(super) fn free_on_numa_nodes(&self, resource: &str, nodes: u64) -> Vec<String> {
        let mut free = self.free(resource);
        free.retain(|id| self.unit(resource, id).is_some_and(|unit| topology::numa_mask(unit) & nodes != 0));
        free
    }

    /// The healthy units that are not allocated.
    pub(super) fn free(&self, resource: &str) -> Vec<String> {
        let grants = self.pods.values().flat_map(BTreeMap::values).filter_map(|grants| grants.get(resource));
        let taken: BTreeSet<&String> = grants.flat_map(|grant| &grant.units).collect();
        let in_use = self.devices_in_use();
        let is_free =
            |unit: &&DeviceUnit| unit.healthy && !taken.contains(&unit.id) && !in_use.conflicts_with(&unit.id);
        let units = self.units.get(resource).into_iter().flatten();
        units.filter(is_free).map(|unit| unit.id.clone()).collect()
    }

    /// The container's existing units, if its pod was admitted before the restart.
    pub(super) fn existing_units(&self, uid: &str, container: &str, resource: &str) -> Option<Vec<String>> {
        let grant = self.pods.get(uid)?.get(container)?.get(resource)?;
        grant.edits.as_ref().map(|_| grant.units.clone())
    }

    /// Allocates `count` units to a container: first the pod's reusable units (`left`), then `preferred` ones, then
    /// any.
    pub(super) fn allocate(
        &mut self,
        uid: &str,
        container: &str,
        resource: &str,
        count: usize,
        left: &BTreeSet<String>,
        preferred: &[String],
    ) -> Result<Vec<String>, InsufficientDevices> {
        // Drop the remains of an admission that a restart interrupted.
        self.pods.get_mut(uid).and_then(|pod| pod.get_mut(container)).map(|grants| grants.remove(resource));
        let free = self.free(resource);
        let mut units: Vec<String> = left.iter().take(count).cloned().collect();
        let requested = count - units.len();
        if free.len() < requested {
            return Err(InsufficientDevices { resource: resource.to_owned(), requested, available: free.len() });
        }
        // Some plugins have one unit per MiB.
        let known: BTreeSet<&String> = free.iter().collect();
        let mut chosen: BTreeSet<&String> = left.iter().take(count).collect();
        for unit in preferred.iter().filter(|unit| known.contains(unit)).chain(&free) {
            if units.len() < count && chosen.insert(unit) {
                units.push(unit.clone());
            }
        }
        let grant = Allocation { units: units.clone(), edits: None };
        let grants = self.pods.entry(uid.to_owned()).or_default().entry(container.to_owned()).or_default();
        grants.insert(resource.to_owned(), grant);
        Ok(units)
    }

    /// Stores the provider's edits for the units. Does nothing if the pod has terminated in the meantime.
    pub(super) fn set_edits(&mut self, uid: &str, container: &str, resource: &str, edits: DeviceEdits) {
        let grants = self.pods.get_mut(uid).and_then(|pod| pod.get_mut(container));
        if let Some(grant) = grants.and_then(|grants| grants.get_mut(resource)) {
            grant.edits = Some(edits);
        }
    }

    /// Allocates this specific unit to `owner`. If another owner has it, returns that owner.
    pub(super) fn allocate_exact(&mut self, owner: &str, resource: &str, unit: &str) -> Option<String> {
        let mut others = self.pods.iter().filter(|(uid, _)| *uid != owner);
        let is_it = |known: &String| known.split(REPLICA_SEPARATOR).next() == Some(unit);
        let has = |grants: &AllocationsByResource| grants.values().any(|grant| grant.units.iter().any(is_it));
        if let Some((uid, _)) = others.find(|(_, pod)| pod.values().any(has)) {
            return Some(uid.clone());
        }
        let grants = self.pods.entry(owner.to_owned()).or_default().entry(String::new()).or_default();
        let grant = grants.entry(resource.to_owned()).or_default();
        if !grant.units.iter().any(|known| known == unit) {
            grant.units.push(unit.to_owned());
        }
        grant.edits.get_or_insert_default();
        None
    }

    /// The devices of the owners that `counts` selects.
    pub(super) fn in_use(&self, counts: impl Fn(&str) -> bool) -> BTreeSet<String> {
        let pods = self.pods.iter().filter(|(uid, _)| counts(uid)).flat_map(|(_, pod)| pod.values());
        let units = pods.flat_map(BTreeMap::values).flat_map(|grant| &grant.units);
        units.filter_map(|unit| unit.split(REPLICA_SEPARATOR).next()).map(str::to_owned).collect()
    }

    pub(crate) fn container_allocations(&self, uid: &str, container: &str) -> AllocationsByResource {
        self.pods.get(uid).and_then(|pod| pod.get(container)).cloned().unwrap_or_default()
    }

    /// The pods and containers that have units of the device. Replicas are named `device::number`.
    pub(super) fn owners(&self, device: &str) -> Vec<(String, String)> {
        let is_of = |unit: &String| unit.split(REPLICA_SEPARATOR).next() == Some(device);
        let has = |grants: &AllocationsByResource| grants.values().any(|grant| grant.units.iter().any(is_of));
        let containers =
            self.pods.iter().flat_map(|(uid, pod)| pod.iter().map(move |(name, grants)| (uid, name, grants)));
        containers.filter(|(_, _, grants)| has(grants)).map(|(uid, name, _)| (uid.clone(), name.clone())).collect()
    }

    /// All owners that have an allocation.
    pub(super) fn holders(&self) -> impl Iterator<Item = &String> {
        self.pods.keys()
    }

    /// Whether pods for which `lives` is false hold units of the insufficient resource.
    pub(super) fn is_release_pending(&self, short: &InsufficientDevices, lives: &dyn Fn(&str) -> bool) -> bool {
        let has = |pod: &BTreeMap<String, AllocationsByResource>| {
            pod.values().any(|grants| grants.contains_key(&short.resource))
        };
        self.pods.iter().any(|(uid, pod)| has(pod) && !lives(uid))
    }

    /// Releases the units of owners for which `stays` is false. Returns whether there were any.
    pub(super) fn retain(&mut self, stays: impl Fn(&str) -> bool) -> bool {
        let before = self.pods.len();
        self.pods.retain(|uid, _| stays(uid));
        self.pods.len() != before
    }
}

/// The extended resources that a container requests. Their limits equal their requests.
pub(super) fn requested_devices(container: &Container) -> BTreeMap<String, usize> {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref()).into_iter().flatten();
    let wanted = limits.filter(|(name, _)| name.contains('/')).filter_map(|(name, amount)| {
        let count = usize::try_from(quantities::whole(amount)?).ok()?;
        Some((name.clone(), count))
    });
    wanted.filter(|(_, count)| *count > 0).collect()
}

/// Serializes only the keys of a map.
mod keys_only {
    use std::collections::{BTreeMap, BTreeSet};

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::DeviceUnit;

    pub(super) fn serialize<S: Serializer>(
        units: &BTreeMap<String, Vec<DeviceUnit>>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let there = units.iter().filter(|(_, units)| !units.is_empty());
        there.map(|(name, _)| name).collect::<BTreeSet<_>>().serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<BTreeMap<String, Vec<DeviceUnit>>, D::Error> {
        let names = BTreeSet::<String>::deserialize(from)?;
        Ok(names.into_iter().map(|name| (name, Vec::new())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPU: &str = "example.com/gpu";

    fn unit(id: &str, healthy: bool) -> DeviceUnit {
        DeviceUnit { id: id.to_owned(), healthy, numa: Vec::new() }
    }

    fn allocations() -> Allocations {
        let mut allocations = Allocations::default();
        assert!(allocations.set_units(GPU, vec![unit("a", true), unit("b", false), unit("c", true), unit("d", true)]));
        allocations
    }

    fn take(
        allocations: &mut Allocations,
        pod: &str,
        count: usize,
        preferred: &[&str],
    ) -> Result<Vec<String>, InsufficientDevices> {
        let preferred: Vec<_> = preferred.iter().map(|&unit| unit.to_owned()).collect();
        allocations.allocate(pod, "c", GPU, count, &BTreeSet::new(), &preferred)
    }

    #[test]
    fn unit_is_exclusive_to_a_pod_until_released() {
        let mut ledger = allocations();
        assert_eq!(take(&mut ledger, "one", 2, &[]).unwrap(), ["a", "c"]);
        let short = take(&mut ledger, "two", 2, &[]).unwrap_err();
        let text = "requested number of devices unavailable for example.com/gpu. Requested: 2, Available: 1";
        assert_eq!(short.to_string(), text);
        assert!(ledger.retain(|pod| pod != "one"));
        assert_eq!(take(&mut ledger, "two", 2, &["d", "b", "no-such"]).unwrap(), ["d", "a"]);
    }

    #[test]
    fn unhealthy_or_removed_unit_stays_allocated() {
        let mut ledger = allocations();
        take(&mut ledger, "one", 1, &["c"]).unwrap();
        ledger.set_edits("one", "c", GPU, DeviceEdits::default());
        assert!(ledger.set_units(GPU, vec![unit("a", true), unit("c", false)]));
        assert_eq!(
            (ledger.free(GPU), ledger.amounts()[GPU]),
            (vec!["a".to_owned()], UnitCounts { all: 2, healthy: 1 })
        );
        assert!(ledger.set_units(GPU, vec![unit("a", true)]));
        assert_eq!(ledger.existing_units("one", "c", GPU).unwrap(), ["c"]);
        // The unit reappears while the pod is running.
        ledger.set_units(GPU, vec![unit("a", true), unit("c", true)]);
        assert_eq!(ledger.free(GPU), ["a"]);
    }

    #[test]
    fn claim_gets_the_named_unit_exclusively() {
        let mut ledger = allocations();
        assert_eq!(ledger.allocate_exact("claim:x", GPU, "a"), None);
        assert_eq!(ledger.allocate_exact("claim:x", GPU, "a"), None, "it is asked again after a crash");
        assert_eq!(take(&mut ledger, "one", 1, &["a"]).unwrap(), ["c"]);
        assert_eq!(ledger.allocate_exact("claim:y", GPU, "c"), Some("one".to_owned()));
        assert_eq!(ledger.in_use(|owner| !owner.starts_with("claim:")), BTreeSet::from(["c".to_owned()]));
    }

    #[test]
    fn sharing_change_applies_after_current_pods_terminate() {
        let mut ledger = allocations();
        take(&mut ledger, "one", 1, &["a"]).unwrap();
        ledger.set_units(GPU, ["a::0", "a::1", "c::0", "c::1"].map(|id| unit(id, true)).to_vec());
        assert_eq!(ledger.free(GPU), ["c::0", "c::1"]);
        assert_eq!(ledger.amounts()[GPU], UnitCounts { all: 4, healthy: 2 });
        assert_eq!(take(&mut ledger, "two", 1, &[]).unwrap(), ["c::0"]);
        assert!(ledger.retain(|pod| pod != "one"));
        assert_eq!(ledger.free(GPU), ["a::0", "a::1", "c::1"]);
        ledger.set_units(GPU, ["a", "c"].map(|id| unit(id, true)).to_vec());
        assert_eq!(ledger.free(GPU), ["a"]);
        assert_eq!(ledger.allocate_exact("claim:x", GPU, "c"), Some("two".to_owned()));
        assert_eq!(ledger.in_use(|_| true), BTreeSet::from(["c".to_owned()]));
    }

    #[test]
    fn reusable_units_are_allocated_first() {
        let mut ledger = allocations();
        take(&mut ledger, "one", 1, &["c"]).unwrap();
        let left = BTreeSet::from(["c".to_owned()]);
        assert_eq!(ledger.allocate("one", "main", GPU, 2, &left, &[]).unwrap(), ["c", "a"]);
        assert_eq!(ledger.free(GPU), ["d"]);
    }

    #[test]
    fn capacity_outlives_provider_and_allocations_survive_restart() {
        let mut ledger = allocations();
        take(&mut ledger, "one", 1, &[]).unwrap();
        assert_eq!(ledger.existing_units("one", "c", GPU), None);
        ledger.set_edits("one", "c", GPU, DeviceEdits::default());
        assert_eq!(ledger.amounts()[GPU], UnitCounts { all: 4, healthy: 3 });
        assert!(ledger.mark_unhealthy(GPU) && !ledger.mark_unhealthy(GPU));
        assert_eq!(ledger.amounts()[GPU], UnitCounts { all: 4, healthy: 0 });
        let mut again: Allocations = serde_json::from_slice(&serde_json::to_vec(&ledger).unwrap()).unwrap();
        assert_eq!(again.amounts()[GPU], UnitCounts { all: 0, healthy: 0 });
        again.set_units(GPU, vec![unit("a", true), unit("b", true)]);
        assert_eq!(again.free(GPU), ["b"]);
        assert_eq!(again.existing_units("one", "c", GPU).unwrap(), ["a"]);
    }

    #[test]
    fn only_extended_resources_are_devices() {
        let container: Container = serde_json::from_value(serde_json::json!({"name": "c", "resources": {"limits":
            {"cpu": "2", "example.com/gpu": "2", "example.com/none": "0"}}}))
        .unwrap();
        assert_eq!(requested_devices(&container), BTreeMap::from([(GPU.to_owned(), 2)]));
    }
}
