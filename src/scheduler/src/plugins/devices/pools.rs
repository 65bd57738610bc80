//! The resource pools that drivers publish in ResourceSlices, and the devices already allocated from them.
//!
//! Pools that several nodes can access are read once per pod. A node-local pool is read when its node is filtered.

use super::capacity::Consumed;
use crate::devices::{ClaimAllocation, DeviceCache, consumed_devices, is_left_by};
use crate::state::{NodeInfo, PodInfo};
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    Device, DeviceRequestAllocationResult, DeviceTaint, ResourceClaim, ResourceSlice,
};
use objects::devices::{consumers, is_tainted_by, qualified};
use objects::quantity::Quantity;
use objects::selector::node_selector_matches;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

/// Driver, pool, device.
pub(super) type DeviceId<'a> = (&'a str, &'a str, &'a str);

/// The remaining shared counters, by counter set and counter.
pub(super) type Counters<'a> = HashMap<(&'a str, &'a str), Quantity>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PoolState {
    Usable,
    /// The driver has not published all slices of this generation yet.
    Incomplete,
    /// Duplicate names or missing counters.
    Invalid,
}

#[derive(Debug)]
pub(super) struct Pool<'a> {
    pub(super) driver: &'a str,
    pub(super) name: &'a str,
    pub(super) state: PoolState,
    slices: Vec<&'a ResourceSlice>,
    pub(super) left: Counters<'a>,
    /// The names of the exclusively allocated devices.
    taken: HashSet<&'a str>,
    /// The consumed capacity of devices that allow multiple allocations, by device name.
    shares: HashMap<&'a str, Consumed<'a>>,
    /// The UIDs of the consumers of these devices.
    consumers: HashSet<&'a str>,
    /// Whether a device has binding conditions.
    binds_late: bool,
}

/// Builds the pools of each node for one pod.
#[derive(Debug, Clone)]
pub(super) struct PoolSource<'a> {
    devices: &'a DeviceCache,
    pod: &'a PodInfo,
    /// The UIDs of preemption victims.
    gone: HashSet<String>,
    assumed: Rc<AllocationsByPool<'a>>,
    /// The pools that several nodes can access.
    shared: Vec<Rc<Pool<'a>>>,
}

/// By driver and pool.
type AllocationsByPool<'a> = HashMap<(&'a str, &'a str), Vec<ClaimAllocation<'a>>>;

/// The pools that one node may be able to access, in allocation order.
#[derive(Debug)]
pub(super) struct DevicePools<'a> {
    pub(super) pools: Vec<Rc<Pool<'a>>>,
    devices: &'a DeviceCache,
}

/// A device that a node can reach.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) pool: usize,
    pub(super) slice: &'a ResourceSlice,
    pub(super) device: &'a Device,
}

impl<'a> Candidate<'a> {
    pub(super) fn id(&self) -> DeviceId<'a> {
        (self.slice.spec.driver.as_str(), self.slice.spec.pool.name.as_str(), self.device.name.as_str())
    }
}

impl<'a> PoolSource<'a> {
    pub(super) fn new(devices: &'a DeviceCache, pod: &'a PodInfo) -> Self {
        let mut assumed = AllocationsByPool::new();
        for (claim, allocation) in devices.assumed_allocations() {
            let pools: HashSet<(&str, &str)> =
                consumed_devices(allocation).map(|result| (result.driver.as_str(), result.pool.as_str())).collect();
            for pool in pools {
                assumed.entry(pool).or_default().push((claim, allocation));
            }
        }
        let mut source = Self { devices, pod, gone: HashSet::new(), assumed: Rc::new(assumed), shared: Vec::new() };
        source.shared = source.pools_of(None);
        source
    }

    /// The source as if these pods had released the claims that only they use.
    pub(super) fn without(&self, gone: &HashSet<String>) -> Self {
        let mut other = self.clone();
        other.gone.extend(gone.iter().cloned());
        if self.shared.iter().any(|pool| gone.iter().any(|uid| pool.consumers.contains(uid.as_str()))) {
            other.shared = other.pools_of(None);
        }
        other
    }

    pub(super) fn for_node(&self, node: &NodeInfo) -> DevicePools<'a> {
        let mut pools = self.shared.clone();
        pools.extend(self.pools_of(Some(node.name())));
        // Devices with binding conditions delay the pod, so they come last.
        pools.sort_by_key(|pool| (pool.binds_late, pool.driver, pool.name));
        DevicePools { pools, devices: self.devices }
    }

    /// Each node's slices are grouped separately, so that they cannot affect another node's pool of the same name.
    fn pools_of(&self, node: Option<&str>) -> Vec<Rc<Pool<'a>>> {
        let mut grouped: BTreeMap<(&'a str, &'a str), Vec<&'a ResourceSlice>> = BTreeMap::new();
        for slice in self.devices.slices_of(node) {
            grouped.entry((slice.spec.driver.as_str(), slice.spec.pool.name.as_str())).or_default().push(slice);
        }
        let mut pools = Vec::new();
        for ((driver, name), slices) in grouped {
            let mut allocations = self.devices.written_allocations(driver, name);
            allocations.extend(self.assumed.get(&(driver, name)).into_iter().flatten().copied());
            allocations.retain(|(claim, _)| !self.is_released(claim));
            pools.push(Rc::new(Pool::new(driver, name, slices, &allocations)));
        }
        pools
    }

    /// Whether the claim is deallocated once the preemption victims are removed.
    fn is_released(&self, claim: &ResourceClaim) -> bool {
        let users = consumers(claim);
        let leaves = |uid: &String| self.gone.contains(uid) || self.devices.simulated_victims.contains(uid);
        // A claim left by an earlier attempt is deleted before the next.
        (!users.is_empty() && users.iter().all(|user| leaves(&user.uid))) || is_left_by(self.pod, claim)
    }
}

impl<'a> DevicePools<'a> {
    /// Whether the device is exclusively allocated.
    pub(super) fn is_taken(&self, candidate: &Candidate<'a>) -> bool {
        self.pools[candidate.pool].taken.contains(candidate.device.name.as_str())
    }

    /// The consumed capacity of a device that allows multiple allocations. `None` if it has no allocation.
    pub(super) fn shares(&self, candidate: &Candidate<'a>) -> Option<&Consumed<'a>> {
        self.pools[candidate.pool].shares.get(candidate.device.name.as_str())
    }

    /// The taints of a device: those that its driver gives it, and those by rule.
    pub(super) fn taints(&self, candidate: &Candidate<'a>) -> impl Iterator<Item = &'a DeviceTaint> {
        let id = candidate.id();
        let by_rule = self.devices.taint_rules.values().filter(move |rule| is_tainted_by(rule, id));
        candidate.device.taints.iter().flatten().chain(by_rule.map(|rule| &rule.spec.taint))
    }

    /// All devices that the node can access, in allocation order.
    pub(super) fn candidates(&self, node: &NodeInfo) -> Vec<Candidate<'a>> {
        let mut found = Vec::new();
        for pool in (0..self.pools.len()).filter(|pool| self.pools[*pool].state == PoolState::Usable) {
            for slice in self.pools[pool].slices.iter().copied().filter(|slice| reaches(slice, node)) {
                let devices = slice.spec.devices.iter().flatten().filter(|device| device_reaches(slice, device, node));
                found.extend(devices.map(|device| Candidate { pool, slice, device }));
            }
        }
        found
    }

    /// An incomplete or invalid pool for this node.
    pub(super) fn unusable_pool(&self, node: &NodeInfo) -> Option<&Pool<'a>> {
        let unclear =
            |pool: &&Pool<'a>| pool.state != PoolState::Usable && pool.slices.iter().any(|slice| reaches(slice, node));
        self.pools.iter().map(|pool| &**pool).find(unclear)
    }
}

impl<'a> Pool<'a> {
    fn new(
        driver: &'a str,
        name: &'a str,
        mut slices: Vec<&'a ResourceSlice>,
        allocations: &[ClaimAllocation<'a>],
    ) -> Self {
        let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
        slices.retain(|slice| Some(slice.spec.pool.generation) == newest);
        slices.sort_by_key(|slice| slice.metadata.name.as_deref());
        let wanted = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
        let complete = i64::try_from(slices.len()) == Ok(wanted);
        let mut pool = Self {
            driver,
            name,
            state: PoolState::Usable,
            slices,
            left: Counters::new(),
            taken: HashSet::new(),
            shares: HashMap::new(),
            consumers: HashSet::new(),
            binds_late: false,
        };
        pool.binds_late =
            pool.devices().any(|device| device.binding_conditions.as_ref().is_some_and(|all| !all.is_empty()));
        for &(claim, allocation) in allocations {
            pool.consumers.extend(consumers(claim).iter().map(|user| user.uid.as_str()));
            for result in consumed_devices(allocation).filter(|result| result.driver == driver && result.pool == name) {
                pool.take(result);
            }
        }
        if !complete {
            pool.state = PoolState::Incomplete;
        } else if pool.count().is_none() {
            pool.state = PoolState::Invalid;
        }
        pool
    }

    fn take(&mut self, result: &'a DeviceRequestAllocationResult) {
        if result.share_id.is_none() {
            self.taken.insert(result.device.as_str());
            return;
        }
        let consumed = self.shares.entry(result.device.as_str()).or_default();
        for (name, amount) in result.consumed_capacity.iter().flatten() {
            *consumed.entry(qualified(name, &result.driver)).or_default() += Quantity::of(amount);
        }
    }

    fn devices(&self) -> impl Iterator<Item = &'a Device> + use<'a> {
        self.slices.clone().into_iter().flat_map(|slice| slice.spec.devices.iter().flatten())
    }

    /// Subtracts what devices in use consume. `None` if two devices or sets have one name, or a counter is not there.
    fn count(&mut self) -> Option<()> {
        let mut names = HashSet::new();
        for set in self.slices.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten()) {
            if !names.insert(set.name.as_str()) {
                return None;
            }
            for (counter, all) in &set.counters {
                self.left.insert((set.name.as_str(), counter.as_str()), Quantity::of(&all.value));
            }
        }
        names.clear();
        for device in self.devices() {
            if !names.insert(device.name.as_str()) {
                return None;
            }
            let used = self.taken.contains(device.name.as_str()) || self.shares.contains_key(device.name.as_str());
            for (counter, amount) in consumed(device) {
                let left = self.left.get_mut(&counter)?;
                if used {
                    *left -= amount;
                }
            }
        }
        Some(())
    }
}

/// The shared counters that a device consumes.
pub(super) fn consumed(device: &Device) -> impl Iterator<Item = ((&str, &str), Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|set| {
        let amounts = set.counters.iter();
        amounts.map(move |(name, amount)| ((set.counter_set.as_str(), name.as_str()), Quantity::of(&amount.value)))
    })
}

fn is_at(node: &NodeInfo, name: Option<&String>, all: Option<bool>, selector: Option<&NodeSelector>) -> bool {
    match (name, selector) {
        (Some(name), _) if !name.is_empty() => name == node.name(),
        _ if all == Some(true) => true,
        (_, Some(selector)) => node_selector_matches(selector, &node.node),
        _ => false,
    }
}

fn reaches(slice: &ResourceSlice, node: &NodeInfo) -> bool {
    let spec = &slice.spec;
    spec.per_device_node_selection == Some(true)
        || is_at(node, spec.node_name.as_ref(), spec.all_nodes, spec.node_selector.as_ref())
}

fn device_reaches(slice: &ResourceSlice, device: &Device, node: &NodeInfo) -> bool {
    slice.spec.per_device_node_selection != Some(true)
        || is_at(node, device.node_name.as_ref(), device.all_nodes, device.node_selector.as_ref())
}
