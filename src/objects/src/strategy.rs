//! Per-kind behaviour, like upstream's REST strategies: decoding, defaulting, preparation, validation, columns, scale
//! and deletion.
//!
//! The API server's generic handlers use only [`Strategy`], which passes objects as `serde_json::Value`; built-in kinds
//! are typed internally ([`typed`]). Strategies do no I/O: the time, the UID and the random name suffix come from
//! [`Context`].
//!
//! A create calls [`Strategy::draft`] → mutating admission → [`Strategy::finish`] → validating admission → store. An
//! update calls [`Strategy::revise`] instead of `finish`. A delete calls [`deletion::before_delete`].

pub mod admission;
pub mod apps;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod core;
pub mod deletion;
pub mod devices;
pub mod draft;
pub mod extensions;
pub mod flow_control;
pub mod networking;
pub mod policies;
pub mod policy;
pub mod rbac;
pub mod registry;
pub mod scale;
pub mod scheduling;
pub mod storage;
pub mod typed;

pub use crate::compat::in_strategy::*;
use std::sync::{Mutex, PoisonError};

pub use jiff::Timestamp;
use serde_json::Value;

pub use deletion::Propagation;
pub use draft::Draft;
pub use registry::{check_view, fields_of, for_kind, strategy_for};

use crate::columns::{Column, definitions};
use crate::status::{Qualified, Status};

/// The request context for a strategy.
#[derive(Debug, Clone, Copy)]
pub struct Context<'a> {
    /// Namespace of the request path; `None` for a cluster-scoped kind.
    pub namespace: Option<&'a str>,
    /// Name of the request path, where there is one (updates and subresources).
    pub name: Option<&'a str>,
    pub now: Timestamp,
    /// UID to give to a new object.
    pub uid: &'a str,
    /// Five random characters for `generateName` (see [`crate::names::suffix`]).
    pub name_suffix: &'a str,
    pub user: Option<&'a User>,
    /// Collects warnings for the client.
    pub warnings: Option<&'a Mutex<Vec<String>>>,
}

impl Context<'_> {
    pub fn warn(&self, texts: impl IntoIterator<Item = String>) {
        if let Some(warnings) = self.warnings {
            warnings.lock().unwrap_or_else(PoisonError::into_inner).extend(texts);
        }
    }
}

#[cfg(test)]
impl<'a> Context<'a> {
    /// A request on a namespace, or on a cluster-scoped kind.
    pub(crate) fn sample(namespace: Option<&'a str>) -> Self {
        let now = "2026-01-02T03:04:05Z".parse().unwrap();
        Self { namespace, name: None, now, uid: "u", name_suffix: "abcde", user: None, warnings: None }
    }
}

/// The requesting user, which CSRs record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: Vec<(String, Vec<String>)>,
}

/// The part of an object that an update may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// All but the status (PUT or PATCH of the resource itself).
    Main,
    /// `/status`
    Status,
    /// `/approval` of certificate signing requests
    Approval,
    /// `/ephemeralcontainers` of pods
    EphemeralContainers,
    /// `/resize` of pods
    Resize,
    /// `/finalize` of namespaces
    Finalize,
}

/// Static properties of a kind that generic code needs.
#[derive(Debug, Clone, Copy)]
pub struct KindProperties {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    /// Plural resource name.
    pub resource: &'static str,
    pub namespaced: bool,
    /// Whether PUT of a missing object creates it.
    pub allow_create_on_update: bool,
    /// Whether PUT without a resourceVersion overwrites.
    pub allow_unconditional_update: bool,
    /// Whether a status update leaves all metadata unchanged.
    pub status_is_apart: bool,
}

impl KindProperties {
    pub fn qualified_resource(&self) -> Qualified<'static> {
        Qualified::new(self.group, self.resource)
    }

    pub fn qualified_kind(&self) -> Qualified<'static> {
        Qualified::new(self.group, self.kind)
    }
}

/// A field that `fieldSelector` may name.
#[derive(Debug, Clone, Copy)]
pub struct SelectableField {
    pub label: &'static str,
    /// Steps from the root of the object as it is stored.
    pub path: &'static [&'static str],
    /// The value to use when the field is absent.
    pub absent: Absent,
}

/// The fallback for an absent field.
#[derive(Debug, Clone, Copy)]
pub enum Absent {
    Text(&'static str),
    /// The field at this path, if present.
    Field(&'static [&'static str]),
}

/// Whether and how a kind is deleted gracefully.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grace {
    /// The kind has no graceful deletion. The object is removed immediately unless it has finalizers.
    Immediate,
    /// Wait so many seconds; 0 removes the object now.
    Seconds(i64),
}

/// All that generic API code needs of a kind. Implemented by [`typed::Typed`] for built-in kinds and by the API
/// server for custom resources.
pub trait Strategy: Send + Sync {
    fn facts(&self) -> &KindProperties;

    /// Checks types, drops unknown fields, brings quantities into canonical form, applies defaults.
    ///
    /// # Errors
    /// A bad-request Status with upstream's decoding message.
    fn decode(&self, object: Value) -> Result<Value, Status>;

    /// Fills system metadata (name, namespace, uid, creation time, generation), resets what a client may not set,
    /// defaults again and validates. The result is what to store.
    ///
    /// # Errors
    /// `Invalid` with every refused field, or `BadRequest`.
    fn create(&self, object: Value, context: &Context<'_>) -> Result<Value, Status>;

    /// [`Strategy::decode`] into a draft that retains the typed object.
    ///
    /// # Errors
    /// Those of [`Strategy::decode`].
    fn draft(&self, object: Value) -> Result<Draft, Status> {
        self.decode(object).map(Draft::from)
    }

    /// [`Strategy::create`] for a draft. The result is the draft to store.
    ///
    /// # Errors
    /// Those of [`Strategy::create`].
    fn finish(&self, draft: Draft, context: &Context<'_>) -> Result<Draft, Status> {
        self.create(draft.into_tree()?, context).map(Draft::from)
    }

    /// Takes from `new` what the part may change and the rest from `old`; bumps the generation when the desired
    /// state changed; validates, immutability included. The result is what to store.
    ///
    /// # Errors
    /// `Invalid` with every refused field, or `BadRequest`.
    fn update(&self, part: Part, new: Value, old: &Value, context: &Context<'_>) -> Result<Value, Status>;

    /// Like [`Strategy::update`], but takes a draft.
    ///
    /// # Errors
    /// Those of [`Strategy::update`].
    fn revise(&self, part: Part, draft: Draft, old: &Value, context: &Context<'_>) -> Result<Value, Status> {
        self.update(part, draft.into_tree()?, old, context)
    }

    /// Fields that a field selector may name, `metadata.name` and `metadata.namespace` included.
    fn selectable_fields(&self) -> &[SelectableField];

    /// The Table's columns, Name first. For custom kinds this is only Name.
    fn columns(&self) -> &[Column];

    /// All columns, as the Table describes them.
    fn column_definitions(&self) -> Value {
        definitions(self.columns())
    }

    /// One cell per column.
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value>;

    /// [`Strategy::cells`] of an encoded object, without a tree in between.
    fn cells_of_json(&self, json: &[u8], now: Timestamp) -> Vec<Value> {
        serde_json::from_slice(json).map(|object| self.cells(&object, now)).unwrap_or_default()
    }

    /// The grace period for deleting `object` when the client requested `requested` seconds.
    fn grace(&self, object: &Value, requested: Option<i64>) -> Grace {
        let (_, _) = (object, requested);
        Grace::Immediate
    }

    /// The propagation policy of a delete that does not specify one.
    fn default_propagation(&self) -> Propagation {
        Propagation::Background
    }

    /// Whether something beside `metadata.finalizers` and the grace period keeps a deleted object in the store
    /// (a namespace's `spec.finalizers`).
    fn is_held(&self, object: &Value) -> bool {
        let _ = object;
        false
    }

    /// Changes that go with being marked for deletion (a namespace's phase).
    fn mark_deleted(&self, object: &mut Value) {
        let _ = object;
    }

    /// Reads the `/scale` view, for kinds that have one.
    fn scale(&self, object: &Value) -> Option<scale::Scale> {
        let _ = object;
        None
    }

    /// Writes the replica count of `/scale`. False when the kind has none.
    fn set_scale(&self, object: &mut Value, replicas: i32) -> bool {
        let (_, _) = (object, replicas);
        false
    }
}

impl SelectableField {
    /// The field's text in `object`, as selectors compare it.
    pub fn value(&self, object: &Value) -> String {
        let text = |path: &[&str]| match path.iter().try_fold(object, |at, step| at.get(step)) {
            None | Some(Value::Null) => None,
            Some(Value::String(text)) => Some(text.clone()),
            Some(other) => Some(other.to_string()),
        };
        match (text(self.path), self.absent) {
            (None, Absent::Text(absent)) => absent.to_owned(),
            (Some(found), Absent::Field(_)) if !found.is_empty() => found,
            (_, Absent::Field(path)) => text(path).unwrap_or_default(),
            (Some(found), Absent::Text(_)) => found,
        }
    }
}
