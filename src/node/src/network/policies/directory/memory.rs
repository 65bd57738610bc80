//! The pods that policies are about, kept on this node as all is that its pods need ([`crate::offline`]): where no server answers,
//! pods get their network only once it is known whom they may talk to.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::{Keeper, ObjectKey};

use super::{Known, PATH};
use crate::network::policies::facts::PodFacts;

/// Kept in the place of pods where policies are for somebody else to enforce.
const OFF: &[u8] = br#"{"off":true}"#;

/// Keeps nothing where there is no keeper, as on a server.
#[derive(Clone, Default)]
pub(in crate::network::policies) struct Memory(Option<Arc<dyn Keeper>>);

impl Memory {
    pub(in crate::network::policies) fn new(keeper: Option<Arc<dyn Keeper>>) -> Self {
        Self(keeper)
    }

    pub(super) fn keep(&self, pod: &PodFacts) {
        if let Some(keeper) = &self.0
            && let Ok(object) = serde_json::to_vec(pod)
        {
            keeper.keep(PATH, &key(pod), &object);
        }
    }

    pub(super) fn forget(&self, namespace: &str, name: &str) {
        if let Some(keeper) = &self.0 {
            keeper.forget(PATH, &ObjectKey::new(namespace, name));
        }
    }

    /// Keeps that, and nothing else.
    pub(super) fn keep_all(&self, known: &Known) {
        let Some(keeper) = &self.0 else { return };
        let mut keys = BTreeSet::new();
        if known.off {
            let key = ObjectKey::cluster("off");
            keeper.keep(PATH, &key, OFF);
            keys.insert(key);
        }
        for pod in known.pods.values() {
            self.keep(pod);
            keys.insert(key(pod));
        }
        keeper.complete(PATH, &keys);
    }

    /// What an earlier life knew last.
    pub(super) async fn recall(&self) -> Known {
        let Some(keeper) = self.0.clone() else { return Known::default() };
        let kept = tokio::task::spawn_blocking(move || keeper.recall(PATH)).await.ok().flatten().unwrap_or_default();
        let pods = kept.iter().filter_map(|object| serde_json::from_slice::<PodFacts>(object).ok());
        Known {
            pods: pods.map(|pod| ((pod.namespace.clone(), pod.name.clone()), Arc::new(pod))).collect(),
            off: kept.iter().any(|object| object.as_slice() == OFF),
        }
    }
}

fn key(pod: &PodFacts) -> ObjectKey {
    ObjectKey::new(pod.namespace.as_str(), pod.name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::Store;

    fn known(names: &[&str], off: bool) -> Known {
        let pod = |name: &&str| PodFacts { namespace: "n".into(), name: (*name).to_owned(), ..PodFacts::default() };
        let pods = names.iter().map(|name| (("n".to_owned(), (*name).to_owned()), Arc::new(pod(name))));
        Known { pods: pods.collect(), off }
    }

    #[tokio::test]
    async fn what_was_known_last_is_known_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path().join("kept"), b"secret").unwrap();
        let memory = Memory::new(Some(Arc::new(store.clone())));
        let recalled = async || {
            store.flush();
            let Known { pods, off } = memory.recall().await;
            (pods.into_values().map(|pod| pod.name.clone()).collect::<Vec<_>>(), off)
        };
        memory.keep_all(&known(&["a", "b"], false));
        assert_eq!(recalled().await, (vec!["a".to_owned(), "b".to_owned()], false));
        memory.forget("n", "a");
        memory.keep(&PodFacts { namespace: "n".into(), name: "c".into(), ..PodFacts::default() });
        assert_eq!(recalled().await, (vec!["b".to_owned(), "c".to_owned()], false));
        memory.keep_all(&known(&[], true));
        assert_eq!(recalled().await, (Vec::new(), true));
    }
}
