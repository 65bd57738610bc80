//! The changes to the offline cache that have not been written yet.
//!
//! A database key is `<collection>/<object>`, and both parts are hashes. The key `<collection>/` is the collection's
//! marker, which records that its list of objects is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde_json::Value;

use super::database::Database;

/// The key prefix of the collections that are cached for pods and not for the whole node.
pub(super) const POD_CLASS: &str = "pod-";
const NODES: &str = "/api/v1/nodes";
/// Node status fields that change with every heartbeat and are not needed offline.
const VOLATILE_NODE_FIELDS: [&str; 2] = ["conditions", "images"];

/// Plain text by key. `None` deletes the key.
pub(super) type Changes = BTreeMap<String, Option<Vec<u8>>>;

#[derive(Default)]
pub(super) struct Batch {
    /// The markers of the pod collections that stay in the database.
    needed: Option<BTreeSet<String>>,
    /// By marker: the keys of the objects that stay in the database.
    lists: BTreeMap<String, BTreeSet<String>>,
    /// Applied after the other two fields.
    changes: Changes,
}

impl Batch {
    pub(super) fn set(&mut self, key: String, content: Option<Vec<u8>>) {
        self.changes.insert(key, content);
    }

    /// Deletes the collection's other objects and sets its marker.
    pub(super) fn complete(&mut self, marker: String, keys: BTreeSet<String>) {
        let queued = self.changes.range_mut(marker.clone()..).take_while(|(key, _)| key.starts_with(&marker));
        queued.filter(|(key, _)| !keys.contains(*key)).for_each(|(_, content)| *content = None);
        self.changes.insert(marker.clone(), Some(Vec::new()));
        self.lists.insert(marker, keys);
    }

    /// Deletes all pod collections except those with these markers.
    pub(super) fn retain(&mut self, markers: BTreeSet<String>) {
        self.changes.retain(|key, _| is_needed(key, &markers));
        self.needed = Some(markers);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.needed.is_none() && self.changes.is_empty()
    }

    /// Resolves the deletions against the keys in the database.
    pub(super) fn into_changes(mut self, database: &Database) -> io::Result<Changes> {
        let mut delete_unless = |prefix: &str, stays: &dyn Fn(&str) -> bool| {
            for entry in database.entries(prefix) {
                let (key, _) = entry?;
                if !stays(&key) {
                    self.changes.entry(key).or_insert(None);
                }
            }
            io::Result::Ok(())
        };
        if let Some(markers) = &self.needed {
            delete_unless(POD_CLASS, &|key| is_needed(key, markers))?;
        }
        for (marker, keys) in &self.lists {
            delete_unless(marker, &|key| keys.contains(key))?;
        }
        Ok(self.changes)
    }
}

/// Whether the key belongs to the whole node or to one of the pod collections with these markers.
pub(super) fn is_needed(key: &str, markers: &BTreeSet<String>) -> bool {
    !key.starts_with(POD_CLASS) || key.split_inclusive('/').next().is_some_and(|marker| markers.contains(marker))
}

/// Strips the fields that change constantly or are not needed. `None` if the input is not a JSON object.
pub(super) fn strip_object(collection: &str, object: &[u8]) -> Option<Vec<u8>> {
    let mut object: Value = serde_json::from_slice(object).ok()?;
    let fields = object.as_object_mut()?;
    // Lists omit these fields, but watches include them.
    fields.remove("kind");
    fields.remove("apiVersion");
    let mut metadata = fields.get_mut("metadata").and_then(Value::as_object_mut);
    if let Some(metadata) = &mut metadata {
        metadata.remove("managedFields");
    }
    if collection.starts_with(NODES) {
        if let Some(metadata) = metadata {
            metadata.remove("resourceVersion");
        }
        if let Some(status) = fields.get_mut("status").and_then(Value::as_object_mut) {
            VOLATILE_NODE_FIELDS.iter().for_each(|field| drop(status.remove(*field)));
        }
    }
    serde_json::to_vec(&object).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_heartbeats_cause_no_writes() {
        let node = |revision: &str, at: &str| {
            let node = serde_json::json!({"kind": "Node", "metadata": {"name": "n", "resourceVersion": revision},
                "spec": {"podCIDR": "10.42.1.0/24"}, "status": {"conditions": [{"lastHeartbeatTime": at}]}});
            strip_object(NODES, node.to_string().as_bytes()).unwrap()
        };
        assert_eq!(node("1", "now"), node("2", "later"));
        assert!(String::from_utf8(node("1", "now")).unwrap().contains("10.42.1.0/24"));
        assert_eq!(strip_object("/api/v1/pods", b"[]"), None);
    }
}
