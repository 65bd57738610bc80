//! The scheduler's DRA cache: devices from the API, plus assumed allocations that ResourceClaims do not show yet.
//!
//! An allocation is assumed when the pod's node is selected, and lasts until the claim shows it or the pod is
//! rescheduled. [`crate::plugins::reservations`] computes it, and `run::claim_prebind` writes it.

use crate::state::PodInfo;
use k8s_openapi::api::core::v1::ContainerExtendedResourceRequest;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use objects::devices::selector::Selector;
use objects::devices::{consumers, is_allocated, is_extended_claim, is_reserved_for, is_resource_of, owner};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};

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

#[derive(Debug, Default)]
pub(crate) struct DeviceCache {
    pub(crate) slices: HashMap<String, Arc<ResourceSlice>>,
    pub(crate) classes: BTreeMap<String, Arc<DeviceClass>>,
    pub(crate) taint_rules: BTreeMap<String, Arc<DeviceTaintRule>>,
    pub(crate) claims: HashMap<(String, String), Arc<ResourceClaim>>,
    /// By the pod's uid.
    assumed: HashMap<String, Vec<ClaimReservation>>,
    /// UIDs of simulated preemption victims. Devices that only they use count as free.
    pub(crate) simulated_victims: HashSet<String>,
    selectors: Mutex<HashMap<String, Result<Arc<Selector>, String>>>,
}

fn is_same(a: &ResourceClaim, b: &ResourceClaim) -> bool {
    a.metadata.uid == b.metadata.uid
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
    pub(crate) fn claim(&self, namespace: &str, name: &str) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// The DeviceClass for an extended resource; the newest if there are several.
    pub(crate) fn class_of(&self, resource: &str) -> Option<&Arc<DeviceClass>> {
        let behind = self.classes.values().filter(|class| is_resource_of(class, resource));
        behind.min_by_key(|class| {
            let made = class.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (Reverse(made), class.metadata.name.clone())
        })
    }

    /// Every written or assumed allocation, once per claim.
    pub(crate) fn allocations(&self) -> impl Iterator<Item = (&ResourceClaim, &AllocationResult)> {
        let written = self
            .claims
            .values()
            .filter_map(|claim| Some((claim.as_ref(), claim.status.as_ref()?.allocation.as_ref()?)));
        let promised = self.assumed.values().flatten();
        let promised =
            promised.filter_map(|reservation| Some((reservation.claim.as_ref(), reservation.allocation.as_ref()?)));
        let mut seen = HashSet::new();
        written
            .chain(promised)
            .filter(move |(claim, _)| claim.metadata.uid.as_deref().is_none_or(|uid| seen.insert(uid)))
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
        reservations.retain(|reservation| {
            let meta = &reservation.claim.metadata;
            let key = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
            let shows = |claim: &Arc<ResourceClaim>| is_same(claim, &reservation.claim) && is_allocated(claim);
            reservation.extended.is_some() || !claims.get(&key).is_some_and(shows)
        });
        if reservations.is_empty() {
            self.assumed.remove(pod);
        }
    }

    /// The compiled expression or its compile error.
    pub(crate) fn selector(&self, expression: &str) -> Result<Arc<Selector>, String> {
        let mut known = self.selectors.lock().unwrap_or_else(PoisonError::into_inner);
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
        self.selectors.lock().unwrap().len()
    }
}
