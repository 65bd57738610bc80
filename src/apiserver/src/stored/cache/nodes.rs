//! The objects of a kind by the node that they name: whatever a node asks for one of its pods, it is judged by all of these, and all
//! others are not to be looked at each time.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::{Entry, Projector};

type Objects = BTreeMap<Box<str>, Arc<Entry>>;

pub(super) struct Nodes {
    /// Where a projection has the node's name; nowhere in most kinds.
    position: Option<usize>,
    /// None of them is empty.
    by_name: HashMap<Box<str>, Objects>,
}

impl Nodes {
    pub(super) fn of(objects: &Objects, projector: &Projector) -> Nodes {
        let mut nodes = Nodes { position: projector.position("spec.nodeName"), by_name: HashMap::new() };
        objects.values().for_each(|entry| nodes.change(None, Some(entry)));
        nodes
    }

    fn named<'e>(&self, entry: &'e Entry) -> Option<&'e str> {
        let name: &str = entry.projection.fields.get(self.position?)?;
        (!name.is_empty()).then_some(name)
    }

    /// Takes over what has become of an object.
    pub(super) fn change(&mut self, before: Option<&Arc<Entry>>, after: Option<&Arc<Entry>>) {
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

    pub(super) fn on(&self, node: &str) -> Vec<Arc<Entry>> {
        self.by_name.get(node).into_iter().flat_map(BTreeMap::values).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use storage::KeyValue;

    use super::*;
    use crate::stored::encryption::Encryption;

    #[test]
    fn a_pod_is_found_by_its_node_from_when_it_has_one_until_it_is_gone() {
        let projector = Projector::of_built_in("pods");
        let pod = |name: &str, node: Option<&str>| {
            let value = json!({"metadata": {"name": name}, "spec": {"nodeName": node}}).to_string();
            let (key, value) = (Bytes::new(), Bytes::from(value));
            let kv = KeyValue { key, value, create_revision: 1, mod_revision: 1, version: 1, lease: 0 };
            Arc::new(Entry::new(&format!("n/{name}"), &kv, &projector, &Encryption::none()))
        };
        let first = pod("first", Some("a"));
        let mut nodes = Nodes::of(&[(first.key.clone(), first.clone())].into(), &projector);
        let names = |nodes: &Nodes, node: &str| -> Vec<String> {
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
