//! Stores the pod index in the node's offline cache ([`crate::offline`]). A pod gets its network only once its policy
//! peers are known, also when no server responds.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::{ObjectCacheBackend, ObjectKey};

use super::{IndexState, PATH};
use crate::network::policies::peer_info::PodPeerInfo;

/// Stored instead of pods if another component enforces network policies.
const OFF: &[u8] = br#"{"off":true}"#;

/// Does nothing without an offline cache.
#[derive(Clone, Default)]
pub(in crate::network::policies) struct PodIndexCache(Option<Arc<dyn ObjectCacheBackend>>);

impl PodIndexCache {
    pub(in crate::network::policies) fn new(cache: Option<Arc<dyn ObjectCacheBackend>>) -> Self {
        Self(cache)
    }

    pub(super) fn backend(&self) -> Option<&Arc<dyn ObjectCacheBackend>> {
        self.0.as_ref()
    }

    pub(super) fn store(&self, pod: &PodPeerInfo) {
        if let Some(cache) = &self.0
            && let Ok(object) = serde_json::to_vec(pod)
        {
            cache.keep(PATH, &key(pod), &object);
        }
    }

    pub(super) fn forget(&self, namespace: &str, name: &str) {
        if let Some(cache) = &self.0 {
            cache.forget(PATH, &ObjectKey::new(namespace, name));
        }
    }

    /// Replaces the cached index.
    pub(super) fn replace_all(&self, state: &IndexState) {
        let Some(cache) = &self.0 else { return };
        let mut keys = BTreeSet::new();
        if state.disabled {
            let key = ObjectKey::cluster("off");
            cache.keep(PATH, &key, OFF);
            keys.insert(key);
        }
        for pod in state.pods.values() {
            self.store(pod);
            keys.insert(key(pod));
        }
        cache.complete(PATH, &keys);
    }

    /// The index from before the restart.
    pub(super) async fn load(&self) -> IndexState {
        let Some(cache) = self.0.clone() else { return IndexState::default() };
        let objects = tokio::task::spawn_blocking(move || cache.recall(PATH)).await.ok().flatten().unwrap_or_default();
        let pods = objects.iter().filter_map(|object| serde_json::from_slice::<PodPeerInfo>(object).ok());
        IndexState {
            pods: pods.map(|pod| ((pod.namespace.clone(), pod.name.clone()), Arc::new(pod))).collect(),
            disabled: objects.iter().any(|object| object.as_slice() == OFF),
            changed: None,
        }
    }
}

fn key(pod: &PodPeerInfo) -> ObjectKey {
    ObjectKey::new(pod.namespace.as_str(), pod.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::Store;

    fn index_state(names: &[&str], disabled: bool) -> IndexState {
        let pod =
            |name: &&str| PodPeerInfo { namespace: "n".into(), name: (*name).to_owned(), ..PodPeerInfo::default() };
        let pods = names.iter().map(|name| (("n".to_owned(), (*name).to_owned()), Arc::new(pod(name))));
        IndexState { pods: pods.collect(), disabled, changed: None }
    }

    #[tokio::test]
    async fn index_survives_restart() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let memory = PodIndexCache::new(Some(Arc::new(store.clone())));
        let recalled = async || {
            store.flush();
            let IndexState { pods, disabled, .. } = memory.load().await;
            (pods.into_values().map(|pod| pod.name.clone()).collect::<Vec<_>>(), disabled)
        };
        memory.replace_all(&index_state(&["a", "b"], false));
        assert_eq!(recalled().await, (vec!["a".to_owned(), "b".to_owned()], false));
        memory.forget("n", "a");
        memory.store(&PodPeerInfo { namespace: "n".into(), name: "c".into(), ..PodPeerInfo::default() });
        assert_eq!(recalled().await, (vec!["b".to_owned(), "c".to_owned()], false));
        memory.replace_all(&index_state(&[], true));
        assert_eq!(recalled().await, (Vec::new(), true));
    }
}
