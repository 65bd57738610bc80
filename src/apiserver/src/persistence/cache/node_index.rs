//! Indexes a kind's objects by `spec.nodeName`. Authorizing a node's request and listing its pods examine all of its
//! pods, and must not scan the others.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::{CacheEntry, Projector};

type Objects = BTreeMap<Box<str>, Arc<CacheEntry>>;

pub(super) struct NodeIndex {
    /// The position of the node name in a projection; `None` for most kinds.
    position: Option<usize>,
    /// Empty maps are removed.
    by_name: HashMap<Box<str>, Objects>,
}

impl NodeIndex {
    pub(super) fn build(objects: &Objects, projector: &Projector) -> NodeIndex {
        let mut nodes = NodeIndex { position: projector.position("spec.nodeName"), by_name: HashMap::new() };
        objects.values().for_each(|entry| nodes.change(None, Some(entry)));
        nodes
    }

    fn named<'e>(&self, entry: &'e CacheEntry) -> Option<&'e str> {
        let name: &str = entry.projection.fields.get(self.position?)?;
        (!name.is_empty()).then_some(name)
    }

    /// Updates the index for a changed object.
    pub(super) fn change(&mut self, before: Option<&Arc<CacheEntry>>, after: Option<&Arc<CacheEntry>>) {
        if let Some(old) = before
            && let Some(name) = self.named(old)
            && let Some(objects) = self.by_name.get_mut(name)
        {
            objects.remove(&old.key);
            if objects.is_empty() {
                self.by_name.remove(name);
            }
        }
        if let Some(new) = after
            && let Some(name) = self.named(new)
        {
            self.by_name.entry(name.into()).or_default().insert(new.key.clone(), new.clone());
        }
    }

    /// Whether the kind has a `spec.nodeName` field.
    pub(super) fn is_used(&self) -> bool {
        self.position.is_some()
    }

    /// The objects on a node by key; `None` if there are none.
    pub(super) fn objects(&self, node: &str) -> Option<&Objects> {
        self.by_name.get(node)
    }

    pub(super) fn on(&self, node: &str) -> Vec<Arc<CacheEntry>> {
        self.by_name.get(node).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use storage::KeyValue;

    use super::*;
    use crate::persistence::encryption::Encryption;

    #[test]
    fn indexes_pod_from_binding_until_deletion() {
        let projector = Projector::for_built_in("pods");
        let pod = |name: &str, node: Option<&str>| {
            let value = json!({"metadata": {"name": name}, "spec": {"nodeName": node}}).to_string();
            let (key, value) = (Bytes::new(), Bytes::from(value));
            let kv = KeyValue { key, value, create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
            Arc::new(CacheEntry::new(&format!("n/{name}"), &kv, &projector, &Encryption::none()))
        };
        let first = pod("first", Some("a"));
        let mut nodes = NodeIndex::build(&[(first.key.clone(), first.clone())].into(), &projector);
        let names = |nodes: &NodeIndex, node: &str| -> Vec<String> {
            nodes.on(node).iter().map(|entry| entry.name().to_owned()).collect()
        };
        let (waits, placed) = (pod("second", None), pod("second", Some("a")));
        nodes.change(None, Some(&waits));
        assert_eq!((names(&nodes, "a"), names(&nodes, "")), (vec!["first".to_owned()], Vec::new()));
        nodes.change(Some(&waits), Some(&placed));
        assert_eq!(names(&nodes, "a"), ["first", "second"]);
        nodes.change(Some(&first), None);
        nodes.change(Some(&placed), None);
        assert!(nodes.by_name.is_empty());
    }
}
