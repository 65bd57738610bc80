//! The registry of served resources: one row for each version of a built-in kind (`KINDS`) or a CRD. Each request looks
//! up its row once, by the text of its path. The whole table is replaced when a CRD changes.

pub(crate) mod resource_metrics;

use std::{
    collections::HashMap,
    sync::{Arc, atomic::AtomicBool},
};

use arc_swap::{ArcSwap, Guard};
use objects::{
    kinds::{KINDS, Kind},
    protobuf::JsonShape,
    schema::{self, Schema},
    status::Qualified,
};
use parking_lot::{Mutex, MutexGuard};

use crate::persistence::{
    cache::Projector,
    crd::{CustomResource, schema::CustomSchema, strategy::unstored},
    strategies::{self, StrategyRef},
};

/// The discovery priority of a local API group.
pub(crate) fn group_priority(group: &str) -> i64 {
    match group {
        "" => 18000,
        _ if KINDS.iter().any(|kind| kind.group == group) => 17000,
        _ => 1000,
    }
}

/// One served version of one resource, with everything that the generic verbs need.
pub(crate) struct Resource {
    pub(crate) kind: Kind,
    pub(crate) api_version: String,
    pub(crate) storage_api_version: String,
    pub(crate) strategy: StrategyRef,
    pub(crate) schema: SchemaRef,
    pub(crate) projector: Projector,
    /// Whether stored objects can be served in this version by rewriting only their header.
    pub(crate) same_shape: bool,
    /// Which zero values upstream writes. `None` for a custom resource, which is served as it is stored.
    pub(crate) json_shape: Option<JsonShape>,
    /// Set for rows that come from a CRD.
    pub(crate) custom: Option<Arc<CustomResource>>,
}

/// A schema from the built-in table or from a CRD.
#[derive(Clone)]
pub(crate) enum SchemaRef {
    BuiltIn(&'static Schema),
    Custom(Arc<CustomSchema>),
}

impl std::ops::Deref for SchemaRef {
    type Target = Schema;

    fn deref(&self) -> &Schema {
        match self {
            SchemaRef::BuiltIn(schema) => schema,
            SchemaRef::Custom(schema) => schema.get(),
        }
    }
}

impl Resource {
    fn built_in(kind: &Kind) -> Option<Resource> {
        let schema = SchemaRef::BuiltIn(schema::of(kind)?);
        let strategy = match strategies::built_in(kind) {
            Some(strategy) => strategy,
            None if kind.is_stored() => return None,
            None => StrategyRef::Custom(Arc::new(unstored(kind, schema.clone()))),
        };
        Some(Resource {
            api_version: kind.api_version(),
            storage_api_version: kind.storage_api_version(),
            projector: Projector::for_built_in(&kind.storage_prefix),
            same_shape: kind.api_version() == kind.storage_api_version(),
            json_shape: JsonShape::of(&kind.api_version(), &kind.kind),
            kind: kind.clone(),
            strategy,
            schema,
            custom: None,
        })
    }

    /// Group and plural, for error messages.
    pub(crate) fn qualified(&self) -> Qualified<'_> {
        Qualified::new(&self.kind.group, &self.kind.plural)
    }

    /// Group and kind, for `Invalid` messages.
    pub(crate) fn qualified_kind(&self) -> Qualified<'_> {
        Qualified::new(&self.kind.group, &self.kind.kind)
    }

    /// Whether this is the built-in resource `plural` of `group`.
    pub(crate) fn is(&self, group: &str, plural: &str) -> bool {
        !self.kind.custom && self.kind.group == group && self.kind.plural == plural
    }

    /// The storage prefix, such as `pods` or `apps/deployments`.
    pub(crate) fn prefix(&self) -> &str {
        &self.kind.storage_prefix
    }
}

/// An immutable snapshot of the registry.
pub(crate) struct RegistrySnapshot {
    by_path: HashMap<Box<str>, HashMap<Box<str>, Arc<Resource>>>,
    by_prefix: HashMap<Box<str>, Vec<Arc<Resource>>>,
    rows: Vec<Arc<Resource>>,
}

impl RegistrySnapshot {
    fn new(rows: Vec<Arc<Resource>>) -> RegistrySnapshot {
        let mut by_path: HashMap<Box<str>, HashMap<Box<str>, Arc<Resource>>> = HashMap::new();
        let mut by_prefix: HashMap<Box<str>, Vec<Arc<Resource>>> = HashMap::new();
        for row in &rows {
            by_prefix.entry(row.prefix().into()).or_default().push(row.clone());
            by_path
                .entry(row.api_version.as_str().into())
                .or_default()
                .insert(row.kind.plural.as_ref().into(), row.clone());
        }
        RegistrySnapshot { by_path, by_prefix, rows }
    }

    /// The resource under `/apis/<group_version>/<plural>`.
    pub(crate) fn find(&self, group_version: &str, plural: &str) -> Option<&Arc<Resource>> {
        self.by_path.get(group_version)?.get(plural)
    }

    /// Returns all served versions of the objects stored under `prefix`.
    pub(crate) fn versions(&self, prefix: &str) -> &[Arc<Resource>] {
        self.by_prefix.get(prefix).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether anything is served in a version of a group.
    pub(crate) fn serves(&self, group_version: &str) -> bool {
        self.by_path.contains_key(group_version)
    }

    /// Every served version of every resource.
    pub(crate) fn rows(&self) -> &[Arc<Resource>] {
        &self.rows
    }
}

/// Holds the current snapshot.
pub(crate) struct Registry {
    built_in: Vec<Arc<Resource>>,
    resource_metrics: Vec<Arc<Resource>>,
    /// Whether `metrics.k8s.io` gets no local APIServices.
    pub(crate) omits_metrics_api_services: AtomicBool,
    table: ArcSwap<RegistrySnapshot>,
    update_lock: Mutex<()>,
}

impl Registry {
    /// Creates a registry with only the built-in kinds.
    pub(crate) fn built_in() -> Registry {
        let built_in: Vec<_> = KINDS.iter().filter_map(Resource::built_in).map(Arc::new).collect();
        let table = ArcSwap::from_pointee(RegistrySnapshot::new(built_in.clone()));
        let resource_metrics = resource_metrics::rows().into_iter().map(Arc::new).collect();
        Registry {
            built_in,
            resource_metrics,
            omits_metrics_api_services: AtomicBool::new(false),
            table,
            update_lock: Mutex::default(),
        }
    }

    /// The rows of `metrics.k8s.io`. They are served with the custom rows, unless an extension API server serves the
    /// group.
    pub(crate) fn resource_metrics(&self) -> &[Arc<Resource>] {
        &self.resource_metrics
    }

    /// The current snapshot, for short-term use.
    pub(crate) fn load(&self) -> Guard<Arc<RegistrySnapshot>> {
        self.table.load()
    }

    /// The current snapshot, for long-term use.
    pub(crate) fn table(&self) -> Arc<RegistrySnapshot> {
        self.table.load_full()
    }

    /// Hold this lock while deriving a new snapshot from the current one.
    pub(crate) fn lock_for_update(&self) -> MutexGuard<'_, ()> {
        self.update_lock.lock()
    }

    /// Replaces all custom resources.
    pub(crate) fn set_custom(&self, custom: Vec<Arc<Resource>>) {
        let rows = self.built_in.iter().cloned().chain(custom).collect();
        self.table.store(Arc::new(RegistrySnapshot::new(rows)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stored_kind_is_served() {
        let registry = Registry::built_in();
        let table = registry.load();
        let missing: Vec<_> = KINDS
            .iter()
            .filter(|kind| table.find(&kind.api_version(), &kind.plural).is_none())
            .map(|kind| kind.qualified_plural())
            .collect();
        assert!(missing.is_empty(), "not served: {missing:?}");
    }
}
