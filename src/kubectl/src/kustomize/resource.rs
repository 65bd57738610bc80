//! An object during a build, with its previous IDs. Other objects may refer to it by any of them.

use std::collections::HashSet;
use std::fmt;

use objects::kinds::{self, KINDS};
use serde_json::{Map, Value};

use crate::error::{Result, local_error};

/// The placeholder namespace of cluster-scoped objects.
const CLUSTER_SCOPED: &str = "_non_namespaceable_";
const DEFAULT: &str = "default";

/// An object's identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ResourceId {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
    pub(super) name: String,
    /// Never empty: an unset namespace is `default`.
    pub(super) namespace: String,
}

impl ResourceId {
    /// Whether the object has this group, version and kind. Empty arguments match any.
    pub(super) fn has_gvk(&self, group: &str, version: &str, kind: &str) -> bool {
        let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
        fits(group, &self.group) && fits(version, &self.version) && fits(kind, &self.kind)
    }

    pub(super) fn is_cluster_wide(&self) -> bool {
        self.namespace == CLUSTER_SCOPED
    }
}

/// Kustomize's format: `Deployment.v1.apps/web.[noNs]`.
impl fmt::Display for ResourceId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = if self.group.is_empty() { "[noGrp]" } else { self.group.as_str() };
        let namespace = match self.namespace.as_str() {
            CLUSTER_SCOPED | DEFAULT => "[noNs]",
            own => own,
        };
        write!(out, "{}.{}.{group}/{}.{namespace}", self.kind, self.version, self.name)
    }
}

/// What a generator does if an object with the same name exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Behavior {
    #[default]
    Create,
    Replace,
    Merge,
}

#[derive(Clone, Debug)]
struct PreviousId {
    kind: String,
    name: String,
    namespace: String,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Resource {
    pub(super) object: Value,
    /// Oldest first.
    former: Vec<PreviousId>,
    /// The prefixes and suffixes added to the name, innermost first. Objects with the same affixes come from the same
    /// overlay.
    pub(super) prefixes: Vec<String>,
    pub(super) suffixes: Vec<String>,
    /// Whether the name gets a content hash suffix.
    pub(super) hashed: bool,
    pub(super) behavior: Behavior,
    /// The variables that take their value from this object.
    pub(super) variables: Vec<String>,
    /// The origin and transformer annotations, if `buildMetadata` requests them.
    pub(super) origin: String,
    pub(super) changes: String,
}

/// The string at a JSON pointer, or the empty string.
pub(super) fn text<'v>(object: &'v Value, pointer: &str) -> &'v str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn is_cluster_wide(group: &str, kind: &str) -> bool {
    KINDS.iter().any(|row| row.kind == kind && row.group == group && !row.is_namespaced())
}

impl Resource {
    pub(super) fn new(object: Value) -> Self {
        Self { object, ..Self::default() }
    }

    pub(super) fn name(&self) -> &str {
        text(&self.object, "/metadata/name")
    }

    /// The namespace as written in the object.
    pub(super) fn namespace(&self) -> &str {
        text(&self.object, "/metadata/namespace")
    }

    pub(super) fn id(&self) -> ResourceId {
        let (group, version) = kinds::split_api_version(text(&self.object, "/apiVersion"));
        let kind = text(&self.object, "/kind");
        let namespace = match self.namespace() {
            _ if is_cluster_wide(group, kind) => CLUSTER_SCOPED,
            "" => DEFAULT,
            own => own,
        };
        ResourceId {
            group: group.to_owned(),
            version: version.to_owned(),
            kind: kind.to_owned(),
            name: self.name().to_owned(),
            namespace: namespace.to_owned(),
        }
    }

    /// The previous IDs, oldest first. Empty if the object was never renamed.
    pub(super) fn former_ids(&self) -> Vec<ResourceId> {
        let (group, version) = kinds::split_api_version(text(&self.object, "/apiVersion"));
        let id = |former: &PreviousId| ResourceId {
            group: group.to_owned(),
            version: version.to_owned(),
            kind: former.kind.clone(),
            name: former.name.clone(),
            namespace: former.namespace.clone(),
        };
        self.former.iter().map(id).collect()
    }

    pub(super) fn all_ids(&self) -> Vec<ResourceId> {
        let mut ids = self.former_ids();
        ids.push(self.id());
        ids
    }

    /// The ID that the object had in its file.
    pub(super) fn first_id(&self) -> ResourceId {
        self.former_ids().into_iter().next().unwrap_or_else(|| self.id())
    }

    /// Records the current ID. Call this before changing the name.
    pub(super) fn record_id(&mut self) {
        let ResourceId { kind, name, namespace, .. } = self.id();
        self.former.push(PreviousId { kind, name, namespace });
    }

    pub(super) fn metadata(&mut self) -> Option<&mut Map<String, Value>> {
        self.object.get_mut("metadata").and_then(Value::as_object_mut)
    }

    pub(super) fn set(&mut self, field: &str, value: impl Into<Value>) {
        if let Some(metadata) = self.metadata() {
            metadata.insert(field.to_owned(), value.into());
        }
    }

    /// Replaces `old`, inheriting its name, its previous IDs, and any labels and annotations that this object does not
    /// set.
    pub(super) fn inherit_from(&mut self, old: &Self) {
        for field in ["labels", "annotations"] {
            let own = self.object["metadata"][field].as_object().cloned().unwrap_or_default();
            let mut members = old.object["metadata"][field].as_object().cloned().unwrap_or_default();
            members.extend(own);
            if !members.is_empty() {
                self.set(field, members);
            }
        }
        self.set("name", old.name());
        if !old.namespace().is_empty() {
            self.set("namespace", old.namespace());
        }
        self.former.clone_from(&old.former);
        self.prefixes.clone_from(&old.prefixes);
        self.suffixes.clone_from(&old.suffixes);
        self.variables.clone_from(&old.variables);
        self.changes.clone_from(&old.changes);
        self.hashed &= old.hashed;
    }
}

/// Rejects duplicate IDs.
pub(super) fn check(resources: &[Resource]) -> Result<()> {
    let mut seen = HashSet::with_capacity(resources.len());
    for id in resources.iter().map(Resource::id) {
        if let Some(id) = seen.replace(id) {
            return Err(local_error(format!("may not add resource with an already registered id: {id}")));
        }
    }
    Ok(())
}
