//! The resource pools that drivers publish in ResourceSlices, and the devices already allocated from them.

use super::capacity::Consumed;
use crate::affinity::selector_matches;
use crate::devices::DeviceCache;
use crate::state::NodeInfo;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    AllocationResult, Device, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use objects::devices::{is_tainted_by, qualified};
use objects::quantity::Quantity;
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
}

/// Cheap to clone, because preemption simulates removing pods one by one.
#[derive(Debug, Clone)]
pub(super) struct DevicePools<'a> {
    pub(super) pools: Vec<Rc<Pool<'a>>>,
    /// Pool indexes by node. `None` holds the pools that several nodes can access.
    by_node: Rc<HashMap<Option<&'a str>, Vec<usize>>>,
    taken: Rc<HashSet<DeviceId<'a>>>,
    /// Devices in `taken` that a simulated preemption has released.
    released: HashSet<DeviceId<'a>>,
    /// The consumed capacity of devices that allow multiple allocations.
    pub(super) shares: Rc<HashMap<DeviceId<'a>, Consumed<'a>>>,
    taint_rules: Rc<[&'a DeviceTaintRule]>,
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

impl<'a> DevicePools<'a> {
    /// Leaves out the allocations of claims for which `ignored` is true.
    pub(super) fn new(devices: &'a DeviceCache, ignored: impl Fn(&ResourceClaim) -> bool) -> Self {
        let (mut taken, mut shares) = (HashSet::new(), HashMap::new());
        for (_, allocation) in devices.allocations().filter(|(claim, _)| !ignored(claim)) {
            take(allocation, &mut taken, &mut shares);
        }
        // Group by node too, so that one node's slices cannot affect another node's pool of the same name.
        let mut grouped: BTreeMap<(&str, &str, Option<&str>), Vec<&ResourceSlice>> = BTreeMap::new();
        for slice in devices.slices.values() {
            let pool = (slice.spec.driver.as_str(), slice.spec.pool.name.as_str(), only_node(slice));
            grouped.entry(pool).or_default().push(slice);
        }
        let in_use = |id: &DeviceId<'a>| taken.contains(id) || shares.contains_key(id);
        let mut pools: Vec<Pool<'a>> =
            grouped.into_iter().map(|((driver, name, _), slices)| Pool::new(driver, name, slices, &in_use)).collect();
        // Devices with binding conditions delay the pod, so they come last.
        pools.sort_by_cached_key(Pool::binds_late);
        let mut places: HashMap<Option<&str>, Vec<usize>> = HashMap::new();
        for (number, pool) in pools.iter().enumerate() {
            places.entry(pool.slices.first().copied().and_then(only_node)).or_default().push(number);
        }
        Self {
            pools: pools.into_iter().map(Rc::new).collect(),
            by_node: Rc::new(places),
            taken: Rc::new(taken),
            released: HashSet::new(),
            shares: Rc::new(shares),
            taint_rules: devices.taint_rules.values().map(|rule| &**rule).collect(),
        }
    }

    /// The pools without these allocations. `None` if a shared device is involved and everything must be recomputed.
    pub(super) fn without(&self, over: &[&'a AllocationResult]) -> Option<Self> {
        let results: Vec<&'a DeviceRequestAllocationResult> = over.iter().copied().flat_map(results).collect();
        if results.iter().any(|result| result.share_id.is_some()) {
            return None;
        }
        let mut other = self.clone();
        other.released.extend(results.iter().copied().map(id));
        let has_counters = |pool: &Pool<'a>| {
            !pool.left.is_empty()
                && results.iter().any(|one| (one.driver.as_str(), one.pool.as_str()) == (pool.driver, pool.name))
        };
        let in_use = |id: &DeviceId<'a>| other.is_taken(id) || other.shares.contains_key(id);
        let renewed = |pool: &Rc<Pool<'a>>| match has_counters(pool) {
            true => Rc::new(Pool::new(pool.driver, pool.name, pool.slices.clone(), &in_use)),
            false => pool.clone(),
        };
        let pools = self.pools.iter().map(renewed).collect();
        other.pools = pools;
        Some(other)
    }

    /// Whether the device is exclusively allocated.
    pub(super) fn is_taken(&self, id: &DeviceId<'a>) -> bool {
        self.taken.contains(id) && !self.released.contains(id)
    }

    /// The indexes of the pools that the node may be able to access.
    fn pools_for(&self, node: &NodeInfo) -> Vec<usize> {
        let places = [None, Some(node.name())];
        let mut near: Vec<usize> =
            places.iter().filter_map(|place| self.by_node.get(place)).flatten().copied().collect();
        near.sort_unstable();
        near
    }

    /// The taints of a device: those that its driver gives it, and those by rule.
    pub(super) fn taints(&self, candidate: &Candidate<'a>) -> impl Iterator<Item = &'a DeviceTaint> {
        let id = candidate.id();
        let by_rule = self.taint_rules.iter().copied().filter(move |rule| is_tainted_by(rule, id));
        candidate.device.taints.iter().flatten().chain(by_rule.map(|rule| &rule.spec.taint))
    }

    /// All devices that the node can access, in allocation order.
    pub(super) fn candidates(&self, node: &NodeInfo) -> Vec<Candidate<'a>> {
        let mut found = Vec::new();
        for pool in self.pools_for(node).into_iter().filter(|pool| self.pools[*pool].state == PoolState::Usable) {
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
        self.pools_for(node).into_iter().map(|pool| &*self.pools[pool]).find(unclear)
    }
}

/// The node name of a node-local ResourceSlice.
fn only_node(slice: &ResourceSlice) -> Option<&str> {
    slice.spec.node_name.as_deref().filter(|name| !name.is_empty())
}

/// The allocated devices, except those with admin access, which consume nothing.
fn results(allocation: &AllocationResult) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
    results.filter(|result| result.admin_access != Some(true))
}

fn id(result: &DeviceRequestAllocationResult) -> DeviceId<'_> {
    (result.driver.as_str(), result.pool.as_str(), result.device.as_str())
}

fn take<'a>(
    allocation: &'a AllocationResult,
    taken: &mut HashSet<DeviceId<'a>>,
    shares: &mut HashMap<DeviceId<'a>, Consumed<'a>>,
) {
    for result in results(allocation) {
        if result.share_id.is_none() {
            taken.insert(id(result));
            continue;
        }
        let consumed = shares.entry(id(result)).or_default();
        for (name, amount) in result.consumed_capacity.iter().flatten() {
            *consumed.entry(qualified(name, &result.driver)).or_default() += Quantity::of(amount);
        }
    }
}

impl<'a> Pool<'a> {
    fn new(
        driver: &'a str,
        name: &'a str,
        mut slices: Vec<&'a ResourceSlice>,
        in_use: &dyn Fn(&DeviceId<'a>) -> bool,
    ) -> Self {
        let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
        slices.retain(|slice| Some(slice.spec.pool.generation) == newest);
        slices.sort_by_key(|slice| slice.metadata.name.as_deref());
        let wanted = slices.first().map_or(0, |slice| slice.spec.pool.resource_slice_count);
        let complete = i64::try_from(slices.len()) == Ok(wanted);
        let mut pool = Self { driver, name, state: PoolState::Usable, slices, left: Counters::new() };
        if !complete {
            pool.state = PoolState::Incomplete;
        } else if pool.count(in_use).is_none() {
            pool.state = PoolState::Invalid;
        }
        pool
    }

    fn devices(&self) -> impl Iterator<Item = &'a Device> + use<'a> {
        self.slices.clone().into_iter().flat_map(|slice| slice.spec.devices.iter().flatten())
    }

    /// Subtracts what devices in use consume. `None` if two devices or sets have one name, or a counter is not there.
    fn count(&mut self, in_use: &dyn Fn(&DeviceId<'a>) -> bool) -> Option<()> {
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
            let used = in_use(&(self.driver, self.name, device.name.as_str()));
            for (counter, amount) in consumed(device) {
                let left = self.left.get_mut(&counter)?;
                if used {
                    *left -= amount;
                }
            }
        }
        Some(())
    }

    fn binds_late(&self) -> bool {
        self.devices().any(|device| device.binding_conditions.as_ref().is_some_and(|conditions| !conditions.is_empty()))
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
        (_, Some(selector)) => selector_matches(selector, node),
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
