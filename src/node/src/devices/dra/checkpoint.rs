//! The DRA checkpoint: which ResourceClaims are prepared, for which pods and by which drivers. Pure; it is serialized
//! to disk as it is.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ClaimKey;

/// A device that a driver has prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ClaimDevice {
    pub(crate) driver: String,
    pub(crate) pool: String,
    pub(crate) device: String,
    /// The claim's requests that the device serves. Empty means all.
    pub(crate) requests: Vec<String>,
    pub(crate) cdi: Vec<String>,
    /// The UUID of the GPU, if the built-in driver prepared it.
    pub(crate) unit: Option<String>,
}

impl ClaimDevice {
    /// Whether a container that names this request (or none) gets the device.
    pub(super) fn is_for(&self, request: Option<&str>) -> bool {
        let base = |name: &str| name.split('/').next().unwrap_or_default().to_owned();
        self.requests.is_empty()
            || request.is_none_or(|request| self.requests.iter().any(|one| base(one) == base(request)))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ClaimState {
    uid: String,
    pods: BTreeSet<String>,
    /// The drivers that were called, whether or not they succeeded.
    drivers: BTreeSet<String>,
    ready: bool,
    devices: Vec<ClaimDevice>,
}

/// The claims by namespace and name.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DraCheckpoint {
    /// The boot ID at the time when the drivers were called.
    boot: String,
    claims: BTreeMap<String, BTreeMap<String, ClaimState>>,
}

impl DraCheckpoint {
    fn get(&self, (namespace, name): &ClaimKey) -> Option<&ClaimState> {
        self.claims.get(namespace)?.get(name)
    }

    fn get_mut(&mut self, (namespace, name): &ClaimKey) -> Option<&mut ClaimState> {
        self.claims.get_mut(namespace)?.get_mut(name)
    }

    fn all(&self) -> impl Iterator<Item = (ClaimKey, &ClaimState)> {
        self.claims.iter().flat_map(|(namespace, claims)| {
            claims.iter().map(move |(name, claim)| ((namespace.clone(), name.clone()), claim))
        })
    }

    /// Marks all claims as unprepared if the host has rebooted.
    pub(super) fn set_boot_id(&mut self, boot: &str) {
        if self.boot == boot {
            return;
        }
        boot.clone_into(&mut self.boot);
        self.claims.values_mut().flat_map(BTreeMap::values_mut).for_each(|claim| claim.ready = false);
    }

    /// The UID, drivers and devices of a claim that was prepared for the pod before.
    pub(super) fn previously_prepared(
        &self,
        key: &ClaimKey,
        pod: &str,
    ) -> Option<(String, BTreeSet<String>, Vec<ClaimDevice>)> {
        let claim = self.get(key).filter(|claim| claim.pods.contains(pod) && !claim.devices.is_empty())?;
        Some((claim.uid.clone(), claim.drivers.clone(), claim.devices.clone()))
    }

    pub(super) fn is_ready(&self, key: &ClaimKey) -> bool {
        self.get(key).is_some_and(|claim| claim.ready)
    }

    pub(super) fn has(&self, key: &ClaimKey, pod: &str) -> bool {
        self.get(key).is_some_and(|claim| claim.pods.contains(pod))
    }

    /// Whether the claim with this UID is in the checkpoint.
    pub(super) fn contains_uid(&self, uid: &str) -> bool {
        self.all().any(|(_, claim)| claim.uid == uid)
    }

    pub(super) fn uid(&self, key: &ClaimKey) -> Option<&str> {
        self.get(key).map(|claim| claim.uid.as_str())
    }

    /// The UIDs of the pods that use a claim.
    pub(super) fn pods(&self) -> Vec<String> {
        self.all().flat_map(|(_, claim)| claim.pods.iter().cloned()).collect()
    }

    pub(super) fn uses(&self, pod: &str) -> bool {
        self.all().any(|(_, claim)| claim.pods.contains(pod))
    }

    /// Adds a pod to a prepared claim. Returns false if the checkpoint has an older claim of the same name.
    pub(super) fn add_pod(&mut self, key: &ClaimKey, uid: &str, pod: &str) -> bool {
        let claim = self.get_mut(key).filter(|claim| claim.uid == uid);
        claim.map(|claim| claim.pods.insert(pod.to_owned())).is_some()
    }

    /// Records that drivers are about to be called. Returns false if an older claim of the same name is not unprepared
    /// yet.
    pub(super) fn begin_prepare(&mut self, key: &ClaimKey, uid: &str, pod: &str, drivers: BTreeSet<String>) -> bool {
        let claims = self.claims.entry(key.0.clone()).or_default();
        let claim = claims.entry(key.1.clone()).or_default();
        if claim.uid.is_empty() {
            uid.clone_into(&mut claim.uid);
        }
        let same = claim.uid == uid;
        if same {
            claim.pods.insert(pod.to_owned());
            claim.drivers.extend(drivers);
        }
        same
    }

    pub(super) fn mark_prepared(&mut self, key: &ClaimKey, devices: Vec<ClaimDevice>) {
        if let Some(claim) = self.get_mut(key) {
            (claim.ready, claim.devices) = (true, devices);
        }
    }

    /// Whether [`DraCheckpoint::retain`] would remove any pod.
    pub(super) fn would_remove_pods(&self, stays: &impl Fn(&str) -> bool) -> bool {
        self.all().any(|(_, claim)| claim.pods.iter().any(|pod| !stays(pod)))
    }

    /// Forgets pods. A claim without pods no longer counts as prepared, because drivers may have partly unprepared it.
    pub(super) fn retain(&mut self, stays: impl Fn(&str) -> bool) {
        for claim in self.claims.values_mut().flat_map(BTreeMap::values_mut) {
            claim.pods.retain(|pod| stays(pod));
            claim.ready &= !claim.pods.is_empty();
        }
    }

    /// Claims that no pod uses.
    pub(super) fn unused(&self) -> Vec<ClaimKey> {
        self.all().filter(|(_, claim)| claim.pods.is_empty()).map(|(key, _)| key).collect()
    }

    /// The unused claims that hold a requested device.
    pub(super) fn unused_with(&self, is_wanted: impl Fn(&ClaimDevice) -> bool) -> Vec<ClaimKey> {
        let has = |claim: &ClaimState| claim.pods.is_empty() && claim.devices.iter().any(&is_wanted);
        self.all().filter(|(_, claim)| has(claim)).map(|(key, _)| key).collect()
    }

    /// Returns the UID and the drivers of a ResourceClaim that no pod uses.
    pub(super) fn pending_unprepare(&self, key: &ClaimKey) -> Option<(String, BTreeSet<String>)> {
        let claim = self.get(key).filter(|claim| claim.pods.is_empty())?;
        Some((claim.uid.clone(), claim.drivers.clone()))
    }

    pub(super) fn remove(&mut self, (namespace, name): &ClaimKey) {
        if let Some(claims) = self.claims.get_mut(namespace) {
            claims.remove(name);
        }
        self.claims.retain(|_, claims| !claims.is_empty());
    }

    pub(super) fn devices(&self, key: &ClaimKey) -> &[ClaimDevice] {
        self.get(key).map_or(&[], |claim| claim.devices.as_slice())
    }

    /// The pods whose claims hold this built-in device.
    pub(super) fn users_of(&self, unit: &str) -> BTreeSet<String> {
        let has = |claim: &ClaimState| claim.devices.iter().any(|device| device.unit.as_deref() == Some(unit));
        self.all().filter(|(_, claim)| has(claim)).flat_map(|(_, claim)| claim.pods.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> ClaimKey {
        ("ns".to_owned(), "c".to_owned())
    }

    #[test]
    fn claim_is_unprepared_after_its_last_pod() {
        let mut checkpoint = DraCheckpoint::default();
        assert!(checkpoint.begin_prepare(&key(), "uid", "a", ["v.com".to_owned()].into()));
        assert!(!checkpoint.is_ready(&key()));
        checkpoint.mark_prepared(&key(), vec![ClaimDevice::default()]);
        assert!(!checkpoint.add_pod(&key(), "other", "b") && checkpoint.add_pod(&key(), "uid", "b"));
        checkpoint.retain(|pod| pod != "a");
        assert!(checkpoint.is_ready(&key()) && checkpoint.unused().is_empty());
        let mut again: DraCheckpoint = serde_json::from_slice(&serde_json::to_vec(&checkpoint).unwrap()).unwrap();
        assert!(again.would_remove_pods(&|_: &str| false));
        again.retain(|_| false);
        assert!(!again.is_ready(&key()) && again.unused() == [key()]);
        assert!(!again.begin_prepare(&key(), "other", "c", BTreeSet::new()), "its devices may still be made ready");
        assert_eq!(again.pending_unprepare(&key()), Some(("uid".to_owned(), ["v.com".to_owned()].into())));
        again.remove(&key());
        assert!(again.begin_prepare(&key(), "other", "c", BTreeSet::new()));
    }

    #[test]
    fn claims_are_prepared_again_after_reboot() {
        let mut checkpoint = DraCheckpoint::default();
        checkpoint.set_boot_id("one");
        assert!(checkpoint.begin_prepare(&key(), "uid", "a", ["v.com".to_owned()].into()));
        assert_eq!(checkpoint.previously_prepared(&key(), "a"), None, "it never was ready");
        checkpoint.mark_prepared(&key(), vec![ClaimDevice::default()]);
        checkpoint.set_boot_id("one");
        assert!(checkpoint.is_ready(&key()));
        checkpoint.set_boot_id("two");
        assert!(!checkpoint.is_ready(&key()) && checkpoint.previously_prepared(&key(), "a").is_some());
    }

    #[test]
    fn device_serves_its_request_for_any_subrequest() {
        let given = ClaimDevice { requests: vec!["gpu/big".into()], ..ClaimDevice::default() };
        assert!(given.is_for(None) && given.is_for(Some("gpu")) && !given.is_for(Some("nic")));
        assert!(ClaimDevice::default().is_for(Some("nic")), "it is for all");
    }
}
