//! The [`Rules`] trait, which each built-in kind implements.

use std::marker::PhantomData;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::{ClusterResourceScope, Metadata, NamespaceResourceScope, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::columns::{self, Column};
use crate::field::Errors;
use crate::names::{self, NameRule};
use crate::strategy::scale::Scale;
use crate::strategy::{Absent, Context, Grace, Part, Propagation, SelectableField};

/// Whether a scope has namespaces.
pub trait Scoped {
    const NAMESPACED: bool;
}

impl Scoped for ClusterResourceScope {
    const NAMESPACED: bool = false;
}

impl Scoped for NamespaceResourceScope {
    const NAMESPACED: bool = true;
}

/// A type that can be stored.
pub trait Object:
    Resource<Scope: Scoped> + Metadata<Ty = ObjectMeta> + DeserializeOwned + Serialize + Send + Sync + 'static
{
}

impl<T> Object for T where
    T: Resource<Scope: Scoped> + Metadata<Ty = ObjectMeta> + DeserializeOwned + Serialize + Send + Sync + 'static
{
}

/// Which updates increment `metadata.generation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Generation {
    /// The kind has none.
    None,
    /// On any change outside metadata and status.
    Spec,
    /// On those, and on changed annotations (deployments).
    SpecAndAnnotations,
}

/// How `status` is treated when an object is created or its main resource is updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatusPolicy {
    /// The kind has no status subresource.
    None,
    /// Dropped on create, kept from the old object on update.
    Own,
    /// Like `Own`, but a status update cannot change labels, annotations, finalizers or owners.
    Apart,
    /// Taken on create, kept from the old object on update (nodes).
    SetOnCreate,
}

pub(crate) const METADATA_FIELDS: &[SelectableField] = &[
    SelectableField { label: "metadata.name", path: &["metadata", "name"], absent: Absent::Text("") },
    SelectableField { label: "metadata.namespace", path: &["metadata", "namespace"], absent: Absent::Text("") },
];

/// A kind's own rules. The defaults are those of a plain kind: typed, metadata checked, nothing more.
pub trait Rules: Send + Sync + 'static {
    type Object: Object;

    const STATUS: StatusPolicy = StatusPolicy::None;
    const GENERATION: Generation = Generation::None;
    const NAMES: NameRule = names::subdomain;
    const CREATE_ON_UPDATE: bool = false;
    /// Whether a finalizer without a domain must be a standard finalizer.
    const KNOWN_FINALIZERS: bool = true;
    const UNCONDITIONAL_UPDATE: bool = true;
    const FIELDS: &'static [SelectableField] = METADATA_FIELDS;
    const COLUMNS: &'static [Column] = columns::NAME_AND_CREATED;

    /// Upstream's `SetDefaults_*`.
    fn default(object: &mut Self::Object) {
        let _ = object;
    }

    /// Changes to a new object before it is validated.
    fn prepare_create(object: &mut Self::Object, context: &Context<'_>) {
        let (_, _) = (object, context);
    }

    /// Rules that hold for every version of the object.
    fn validate(object: &Self::Object, errors: &mut Errors) {
        let (_, _) = (object, errors);
    }

    /// Rules for a new object.
    fn validate_create(object: &Self::Object, errors: &mut Errors) {
        Self::validate(object, errors);
    }

    /// Changes to an updated object before it is validated.
    fn prepare_update(new: &mut Self::Object, old: &Self::Object) {
        let (_, _) = (new, old);
    }

    /// Sets server-generated timestamps on an update, before any other step.
    fn stamp(part: Part, new: &mut Self::Object, old: &Self::Object, now: Timestamp) {
        let (_, _, _, _) = (part, new, old, now);
    }

    /// Rules for a changed object, immutability included.
    fn validate_update(new: &Self::Object, old: &Self::Object, errors: &mut Errors) {
        let _ = old;
        Self::validate(new, errors);
    }

    /// Warnings for an accepted object that is new or whose spec differs from `old`.
    fn warnings(object: &Self::Object, old: Option<&Self::Object>) -> Vec<String> {
        let (_, _) = (object, old);
        Vec::new()
    }

    /// Whether [`Rules::take_status`] and [`Rules::take_spec`] are implemented. If not, the object is decoded again
    /// after a part is copied into it.
    const HAS_PARTS: bool = false;

    /// Copies the status from another object, or clears it if `from` is `None`.
    fn take_status(object: &mut Self::Object, from: Option<&Self::Object>) {
        let (_, _) = (object, from);
    }

    /// Takes the desired state of another object.
    fn take_spec(object: &mut Self::Object, from: &Self::Object) {
        let (_, _) = (object, from);
    }

    /// Builds the object to store from an update of `/status` or another part: starts as `new`, returns what may
    /// stay. The wrapper has already put the old object's other fields in place for [`Part::Status`].
    fn prepare_part(part: Part, new: &mut Self::Object, old: &Self::Object) {
        let (_, _, _) = (part, new, old);
    }

    /// Rules for an update of `/status` or another part.
    fn validate_part(part: Part, new: &Self::Object, old: &Self::Object, errors: &mut Errors) {
        let (_, _, _, _) = (part, new, old, errors);
    }

    /// One cell per column.
    fn cells(object: &Self::Object, now: Timestamp) -> Vec<Value> {
        let _ = now;
        columns::name_and_created(object.metadata())
    }

    /// See [`Strategy::grace`](crate::strategy::Strategy::grace). This and the next two methods run on every delete, so
    /// they read single fields instead of decoding the object.
    fn grace(object: &Value, requested: Option<i64>) -> Grace {
        let (_, _) = (object, requested);
        Grace::Immediate
    }

    /// The propagation policy of a delete that does not specify one.
    const PROPAGATION: Propagation = Propagation::Background;

    /// See [`Strategy::is_held`](crate::strategy::Strategy::is_held).
    fn is_held(object: &Value) -> bool {
        let _ = object;
        false
    }

    /// See [`Strategy::mark_deleted`](crate::strategy::Strategy::mark_deleted).
    fn mark_deleted(object: &mut Value) {
        let _ = object;
    }

    fn scale(object: &Self::Object) -> Option<Scale> {
        let _ = object;
        None
    }

    fn set_scale(object: &mut Self::Object, replicas: i32) -> bool {
        let (_, _) = (object, replicas);
        false
    }
}

/// An optimization for frequently written kinds. It adds code per type, so other kinds omit it.
macro_rules! has_parts {
    () => {
        const HAS_PARTS: bool = true;

        fn take_status(object: &mut Self::Object, from: Option<&Self::Object>) {
            object.status = from.and_then(|from| from.status.clone());
        }

        fn take_spec(object: &mut Self::Object, from: &Self::Object) {
            object.spec.clone_from(&from.spec);
        }
    };
}

pub(crate) use has_parts;

/// A kind without rules of its own.
pub struct Plain<T>(PhantomData<fn() -> T>);

impl<T: Object> Rules for Plain<T> {
    type Object = T;
}

/// A kind that has generations, and no other rules.
pub struct PlainWithGeneration<T>(PhantomData<fn() -> T>);

impl<T: Object> Rules for PlainWithGeneration<T> {
    type Object = T;
    const GENERATION: Generation = Generation::Spec;
}

/// A kind that has a status part and generations, and no other rules.
pub struct PlainWithStatus<T>(PhantomData<fn() -> T>);

impl<T: Object> Rules for PlainWithStatus<T> {
    type Object = T;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const GENERATION: Generation = Generation::Spec;
}
