//! A PV cache indexed by name, `claimRef` and StorageClass, so that a PVC is compared only with the unclaimed PVs of
//! its class.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::volumes::{class_of, class_of_volume};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Namespace and name of a PVC. For unclaimed PVs, an empty namespace and the StorageClass.
type Owner = (String, String);

#[derive(Debug, Default)]
pub(crate) struct VolumeCache {
    all: HashMap<String, Arc<PersistentVolume>>,
    /// PV names. No set is empty.
    by_owner: HashMap<Owner, HashSet<String>>,
}

fn owner(volume: &PersistentVolume) -> Owner {
    let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let owner = owner.map(|owner| key(owner.namespace.as_ref(), owner.name.as_ref()));
    owner.filter(|owner| *owner != Owner::default()).unwrap_or_else(|| unclaimed(class_of_volume(volume)))
}

fn unclaimed(class: &str) -> Owner {
    (String::new(), class.to_owned())
}

fn key(namespace: Option<&String>, name: Option<&String>) -> Owner {
    (namespace.cloned().unwrap_or_default(), name.cloned().unwrap_or_default())
}

impl VolumeCache {
    pub(crate) fn get(&self, name: &str) -> Option<&Arc<PersistentVolume>> {
        self.all.get(name)
    }

    pub(crate) fn insert(&mut self, name: String, volume: Arc<PersistentVolume>) {
        self.remove(&name);
        self.by_owner.entry(owner(&volume)).or_default().insert(name.clone());
        self.all.insert(name, volume);
    }

    pub(crate) fn remove(&mut self, name: &str) {
        let Some(volume) = self.all.remove(name) else { return };
        let owner = owner(&volume);
        if let Some(names) = self.by_owner.get_mut(&owner) {
            names.remove(name);
            if names.is_empty() {
                self.by_owner.remove(&owner);
            }
        }
    }

    /// The PVs pre-bound to this PVC's name, and the unclaimed ones of its class.
    pub(crate) fn candidates_for(&self, claim: &PersistentVolumeClaim) -> Vec<&Arc<PersistentVolume>> {
        let own = self.by_owner.get(&key(claim.metadata.namespace.as_ref(), claim.metadata.name.as_ref()));
        let free = self.by_owner.get(&unclaimed(class_of(claim)));
        own.into_iter().chain(free).flatten().filter_map(|name| self.all.get(name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn candidates_exclude_pvs_of_other_pvcs() {
        let mut volumes = VolumeCache::default();
        let mut put = |name: &str, claim: Option<&str>| {
            let owner = claim.map(|claim| json!({"namespace": "ns", "name": claim}));
            let volume = json!({"metadata": {"name": name}, "spec": {"claimRef": owner}});
            volumes.insert(name.to_owned(), Arc::new(serde_json::from_value(volume).unwrap()));
        };
        put("free", None);
        put("taken", None);
        put("own", Some("data"));
        put("another", Some("other"));
        put("taken", Some("other"));
        let claim = json!({"metadata": {"namespace": "ns", "name": "data"}});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        let names = |volumes: &VolumeCache| {
            let open = volumes.candidates_for(&claim);
            let mut names: Vec<_> = open.iter().filter_map(|volume| volume.metadata.name.clone()).collect();
            names.sort();
            names
        };
        assert_eq!(names(&volumes), ["free", "own"]);
        volumes.remove("own");
        assert_eq!(names(&volumes), ["free"]);
        assert!(volumes.get("taken").is_some() && volumes.get("own").is_none());
    }

    #[test]
    fn candidates_exclude_unclaimed_pvs_of_other_classes() {
        let mut volumes = VolumeCache::default();
        for class in ["fast", "slow", ""] {
            let volume = json!({"metadata": {"name": class}, "spec": {"storageClassName": class}});
            volumes.insert(class.to_owned(), Arc::new(serde_json::from_value(volume).unwrap()));
        }
        let claim = json!({"metadata": {"namespace": "ns", "name": "data"}, "spec": {"storageClassName": "fast"}});
        let found = volumes.candidates_for(&serde_json::from_value(claim).unwrap());
        assert_eq!(found.into_iter().map(|volume| class_of_volume(volume)).collect::<Vec<_>>(), ["fast"]);
    }
}
