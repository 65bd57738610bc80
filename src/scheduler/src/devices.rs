//! The scheduler's DRA cache: devices from the API, plus assumed allocations that ResourceClaims do not show yet.
//!
//! An allocation is assumed when the pod's node is selected, and lasts until the claim shows it or the pod is
//! rescheduled. [`crate::plugins::reservations`] computes it, and `run::claim_prebind` writes it.

use crate::label_index::{Property, SelectorIndex, Token};
use crate::state::PodInfo;
use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceRequestAllocationResult, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use objects::devices::selector::Selector;
use objects::devices::{consumers, is_allocated, is_extended_claim, is_reserved_for, is_resource_of, owner};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// Size of the compiled selector cache.
const MAX_CACHED_SELECTORS: usize = 200;

/// What is written to one ResourceClaim before a pod is bound.
#[derive(Debug, Clone)]
pub(crate) struct ClaimReservation {
    pub(crate) claim: Arc<ResourceClaim>,
    /// `None` if the claim is already allocated and only gets another consumer.
    pub(crate) allocation: Option<AllocationResult>,
    /// The container-to-request mappings, if this is the extended resource claim that is yet to be created.
    pub(crate) extended: Option<Vec<ContainerExtendedResourceRequest>>,
}

type Claims = SelectorIndex<(String, String), Arc<ResourceClaim>>;

/// A written or assumed allocation.
pub(crate) type ClaimAllocation<'a> = (&'a ResourceClaim, &'a AllocationResult);

#[derive(Debug, Default)]
pub(crate) struct DeviceCache {
    /// By name. Indexed by node.
    slices: SelectorIndex<String, Arc<ResourceSlice>>,
    pub(crate) classes: BTreeMap<String, Arc<DeviceClass>>,
    pub(crate) taint_rules: BTreeMap<String, Arc<DeviceTaintRule>>,
    /// By namespace and name. Indexed by the pools of their devices, and by the pod that owns them.
    claims: Claims,
    /// By the pod's uid.
    assumed: HashMap<String, Vec<ClaimReservation>>,
    /// UIDs of simulated preemption victims. Devices that only they use count as free.
    pub(crate) simulated_victims: HashSet<String>,
    selectors: Mutex<HashMap<String, Result<Arc<Selector>, String>>>,
}

fn is_same(a: &ResourceClaim, b: &ResourceClaim) -> bool {
    a.metadata.uid == b.metadata.uid
}

fn key_of(claim: &ResourceClaim) -> (String, String) {
    (claim.metadata.namespace.clone().unwrap_or_default(), claim.metadata.name.clone().unwrap_or_default())
}

/// Whether the cached version of the claim is allocated.
fn shows_allocation(claims: &Claims, claim: &ResourceClaim) -> bool {
    claims.get(&key_of(claim)).is_some_and(|cached| is_same(cached, claim) && is_allocated(cached))
}

fn allocation_of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The node name of a node-local ResourceSlice.
fn only_node(slice: &ResourceSlice) -> Option<&str> {
    slice.spec.node_name.as_deref().filter(|name| !name.is_empty())
}

/// The allocated devices, except those with admin access, which consume nothing.
pub(crate) fn consumed_devices(allocation: &AllocationResult) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let results = allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
    results.filter(|result| result.admin_access != Some(true))
}

/// Whether this is an extended resource claim left by an earlier attempt to bind the pod. A claim with other consumers
/// or in another namespace was created by someone else, and its devices are not free.
pub(crate) fn is_left_by(pod: &PodInfo, claim: &ResourceClaim) -> bool {
    is_extended_claim(claim)
        && claim.metadata.namespace.as_deref() == Some(pod.namespace())
        && owner(claim).is_some_and(|owner| owner.uid == pod.uid())
        && consumers(claim).iter().all(|user| user.uid == pod.uid())
}

impl DeviceCache {
    pub(crate) fn set_slice(&mut self, slice: Arc<ResourceSlice>) {
        let token = Property::SliceNode(only_node(&slice)).token();
        self.slices.insert(slice.metadata.name.clone().unwrap_or_default(), vec![vec![token]], slice);
    }

    pub(crate) fn remove_slice(&mut self, slice: &ResourceSlice) {
        self.slices.remove(&slice.metadata.name.clone().unwrap_or_default());
    }

    /// The node-local ResourceSlices of a node. For `None`, the slices that several nodes can access.
    pub(crate) fn slices_of(&self, node: Option<&str>) -> Vec<&ResourceSlice> {
        let found = self.slices.candidates(&[Property::SliceNode(node).token()]);
        found.into_iter().map(|slice| &**slice).filter(|slice| only_node(slice) == node).collect()
    }

    pub(crate) fn set_claim(&mut self, claim: Arc<ResourceClaim>) {
        let results = allocation_of(&claim).into_iter().flat_map(consumed_devices);
        let mut tokens: Vec<Token> =
            results.map(|result| Property::DevicePool { driver: &result.driver, pool: &result.pool }.token()).collect();
        tokens.extend(owner(&claim).map(|owner| Property::Owner(&owner.uid).token()));
        self.claims.insert(key_of(&claim), vec![tokens], claim);
    }

    pub(crate) fn remove_claim(&mut self, claim: &ResourceClaim) {
        self.claims.remove(&key_of(claim));
    }

    pub(crate) fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// The claims for which [`is_left_by`] is true.
    pub(crate) fn claims_left_by(&self, pod: &PodInfo) -> Vec<Arc<ResourceClaim>> {
        let owned = self.claims.candidates(&[Property::Owner(pod.uid()).token()]);
        owned.into_iter().filter(|claim| is_left_by(pod, claim)).cloned().collect()
    }

    /// The DeviceClass for an extended resource; the newest if there are several.
    pub(crate) fn class_of(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        let behind = self.classes.values().filter(|class| is_resource_of(class, resource));
        behind.min_by_key(|class| {
            let made = class.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (Reverse(made), class.metadata.name.clone())
        })
    }

    /// The written allocations that may have devices of the pool.
    pub(crate) fn written_allocations(&self, driver: &str, pool: &str) -> Vec<ClaimAllocation<'_>> {
        let claims = self.claims.candidates(&[Property::DevicePool { driver, pool }.token()]);
        claims.into_iter().filter_map(|claim| Some((&**claim, allocation_of(claim)?))).collect()
    }

    /// The assumed allocations that their claims do not show yet, once per claim.
    pub(crate) fn assumed_allocations(&self) -> Vec<ClaimAllocation<'_>> {
        let (mut seen, mut found) = (HashSet::new(), Vec::new());
        for reservation in self.assumed.values().flatten() {
            let claim = &*reservation.claim;
            if let Some(allocation) = &reservation.allocation
                && !shows_allocation(&self.claims, claim)
                && claim.metadata.uid.as_deref().is_none_or(|uid| seen.insert(uid))
            {
                found.push((claim, allocation));
            }
        }
        found
    }

    /// The claim's assumed allocation, repeated for each pod that shares it.
    pub(crate) fn pending(&self, claim: &ResourceClaim) -> impl Iterator<Item = &AllocationResult> {
        let reservations = self.assumed.values().flatten();
        let own = reservations
            .filter(move |reservation| reservation.extended.is_none() && is_same(&reservation.claim, claim));
        own.filter_map(|reservation| reservation.allocation.as_ref())
    }

    pub(crate) fn assume(&mut self, pod: &str, reservations: Vec<ClaimReservation>) {
        if !reservations.is_empty() {
            self.assumed.insert(pod.to_owned(), reservations);
        }
    }

    /// Returns the pod's reservations for writing. Only those with a new allocation stay assumed.
    pub(crate) fn take_for_binding(&mut self, pod: &str) -> Vec<ClaimReservation> {
        let Some(reservations) = self.assumed.get_mut(pod) else { return Vec::new() };
        let all = reservations.clone();
        reservations.retain(|reservation| reservation.allocation.is_some());
        if reservations.is_empty() {
            self.assumed.remove(pod);
        }
        all
    }

    /// Reverts the pod's assumed reservations. Returns whether it had any.
    pub(crate) fn revert(&mut self, pod: &str) -> bool {
        self.assumed.remove(pod).is_some()
    }

    /// Drops assumptions that the claim now shows. They are kept for pods that are not in `reservedFor` yet (`waits`),
    /// because earlier consumers may leave and the claim be deallocated.
    pub(crate) fn observe_claim(&mut self, claim: &ResourceClaim, waits: impl Fn(&str) -> bool) {
        if !is_allocated(claim) || self.assumed.is_empty() {
            return;
        }
        let pod = owner(claim).filter(|_| is_extended_claim(claim)).map(|owner| owner.uid.as_str());
        self.assumed.retain(|uid, reservations| {
            reservations.retain(|reservation| match reservation.extended {
                Some(_) => pod != Some(uid.as_str()),
                None => {
                    let is_on_its_way = !is_reserved_for(claim, uid) && waits(uid);
                    reservation.allocation.is_none() || !is_same(&reservation.claim, claim) || is_on_its_way
                }
            });
            !reservations.is_empty()
        });
    }

    /// After the pod is bound or deleted, drops its assumptions for claims that show their allocation.
    pub(crate) fn finish_pod(&mut self, pod: &str) {
        let Some(reservations) = self.assumed.get_mut(pod) else { return };
        let claims = &self.claims;
        reservations
            .retain(|reservation| reservation.extended.is_some() || !shows_allocation(claims, &reservation.claim));
        if reservations.is_empty() {
            self.assumed.remove(pod);
        }
    }

    /// The compiled expression or its compile error.
    pub(crate) fn selector(&self, expression: &str) -> Result<Arc<Selector>, String> {
        let mut known = self.selectors.lock();
        if let Some(known) = known.get(expression) {
            return known.clone();
        }
        if known.len() >= MAX_CACHED_SELECTORS {
            known.clear();
        }
        let selector = Selector::compile(expression).map(Arc::new);
        known.insert(expression.to_owned(), selector.clone());
        selector
    }

    /// How many expressions are kept.
    #[cfg(test)]
    pub(crate) fn compiled(&self) -> usize {
        self.selectors.lock().len()
    }
}
