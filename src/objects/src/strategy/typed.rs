//! The generic strategy of built-in kinds: `Value` outside, `k8s_openapi` types inside.
//!
//! A kind states its [`Rules`]; [`Typed`] turns them into a [`Strategy`] and does what is the same for all kinds:
//! decoding, system metadata, keeping or resetting the status, generations, metadata validation.

mod quantities;
mod rules;

use std::marker::PhantomData;

use jiff::Timestamp;
use k8s_openapi::{Metadata, Resource};
use serde_json::{Map, Value};

use super::scale::Scale;
use super::{Context, Draft, Grace, KindProperties, Part, Propagation, SelectableField, Strategy};
use crate::columns::Column;
use crate::decode::{DecodeError, decode_ref, decode_without};
use crate::field::Errors;
use crate::overwrite::overwrite;
use crate::status::Status;
use crate::validation::metadata;

#[cfg(test)]
pub(crate) use rules::METADATA_FIELDS;
pub(crate) use rules::has_parts;
pub use rules::{Generation, Object, Plain, PlainWithGeneration, PlainWithStatus, Rules, Scoped, StatusPolicy};

/// The strategy that follows `R`.
pub struct Typed<R>(PhantomData<fn() -> R>);

impl<R: Rules> Default for Typed<R> {
    fn default() -> Self {
        Self::NEW
    }
}

impl<R: Rules> Typed<R> {
    pub const NEW: Self = Self(PhantomData);

    const NAMESPACED: bool = <<R::Object as Resource>::Scope as Scoped>::NAMESPACED;

    const DROPS_STATUS: bool = matches!(R::STATUS, StatusPolicy::Own | StatusPolicy::Apart);

    const FACTS: KindProperties = KindProperties {
        group: <R::Object as Resource>::GROUP,
        version: <R::Object as Resource>::VERSION,
        kind: <R::Object as Resource>::KIND,
        resource: <R::Object as Resource>::URL_PATH_SEGMENT,
        namespaced: Self::NAMESPACED,
        allow_create_on_update: R::CREATE_ON_UPDATE,
        allow_unconditional_update: R::UNCONDITIONAL_UPDATE,
        status_is_apart: matches!(R::STATUS, StatusPolicy::Apart),
    };

    /// Decodes a client's object.
    fn read(object: &mut Value) -> Result<R::Object, Status> {
        let Some(map) = object.as_object_mut() else {
            return Err(Status::bad_request("the object provided is unrecognized: it is not a JSON object"));
        };
        // The type has a fixed `apiVersion` and would reject that of another version.
        for identity in ["apiVersion", "kind"] {
            map.remove(identity);
        }
        decode_ref(object).map_err(|error| {
            let KindProperties { kind, version, .. } = Self::FACTS;
            Status::bad_request(format!("{kind} in version \"{version}\" cannot be handled as a {kind}: {error}"))
        })
    }

    /// Decodes a stored object. It reuses the request decoder, because a second one would duplicate the code for every
    /// type.
    fn stored(object: &Value) -> Result<R::Object, DecodeError> {
        decode_ref(object)
    }

    /// Decodes the old object of an update without its `managedFields`, which no rule reads.
    fn stored_for_update(object: &Value) -> Result<R::Object, DecodeError> {
        let mut typed: R::Object = decode_without(object, "metadata")?;
        *typed.metadata_mut() = decode_without(&object["metadata"], "managedFields")?;
        Ok(typed)
    }

    /// Serializes the object into `value`, which is its earlier tree.
    fn write(object: &R::Object, value: &mut Value) -> Result<(), Status> {
        overwrite(value, object).map_err(Status::internal)?;
        if R::STATUS != StatusPolicy::None
            && let Some(map) = value.as_object_mut()
        {
            // Upstream's status is a struct, never absent.
            map.entry("status").or_insert_with(|| Value::Object(Map::new()));
        }
        Ok(())
    }

    fn reject_if_invalid(object: &R::Object, errors: &Errors) -> Result<(), Status> {
        if errors.is_empty() {
            return Ok(());
        }
        let name = object.metadata().name.as_deref().unwrap_or_default();
        Err(Status::invalid(Self::FACTS.qualified_kind(), name, errors.as_slice()))
    }

    /// Increments the generation in both the typed and the serialized object.
    fn bump_generation(new: &mut R::Object, written: &mut Value, old: &R::Object) {
        let next = old.metadata().generation.unwrap_or(0) + 1;
        new.metadata_mut().generation = Some(next);
        written["metadata"]["generation"] = next.into();
    }

    /// Completes and checks a new object.
    fn complete(object: &mut R::Object, context: &Context<'_>) -> Result<(), Status> {
        let meta = object.metadata_mut();
        metadata::fill(meta, Self::NAMESPACED, context)?;
        meta.generation = (R::GENERATION != Generation::None).then_some(1);
        R::default(object);
        R::prepare_create(object, context);
        let mut errors = Errors::default();
        metadata::validate(&mut errors, object.metadata(), Self::NAMESPACED, R::NAMES);
        if R::KNOWN_FINALIZERS {
            metadata::known_finalizers(&mut errors, object.metadata());
        }
        R::validate_create(object, &mut errors);
        if object.metadata().owner_references.iter().flatten().any(|owner| owner.controller == Some(true)) {
            errors.drop_new_rule_errors();
        }
        Self::reject_if_invalid(object, &errors)?;
        context.warn(R::warnings(object, None));
        Ok(())
    }

    /// The draft's typed object with all edits. The tree may lack some of them.
    fn typed(mut draft: Draft) -> Result<Decoded<R::Object>, Status> {
        let (edited, known) = (draft.take_edited::<R::Object>(), draft.take_typed::<R::Object>());
        let mut tree = draft.into_tree()?;
        let sets = take_field_sets(&mut tree);
        let typed = match (edited, known) {
            (Some(typed), _) => typed,
            (None, Some(mut typed)) => {
                *typed.metadata_mut() = decode_ref(&tree["metadata"]).map_err(Status::internal)?;
                typed
            }
            (None, None) => Box::new(Self::read(&mut tree)?),
        };
        Ok(Decoded { typed, tree, sets })
    }

    /// Like [`typed`](Self::typed) for a subresource update, with everything else taken from the old object.
    fn typed_part(
        part: Part,
        mut draft: Draft,
        old_value: &Value,
        old: &R::Object,
    ) -> Result<Decoded<R::Object>, Status> {
        let keeps_status = part == Part::Main && R::STATUS != StatusPolicy::None;
        if !R::HAS_PARTS && keeps_status {
            set(draft.tree_mut()?, "status", old_value.get("status"));
        } else if !R::HAS_PARTS && part == Part::Status {
            keep_rest(draft.tree_mut()?, old_value);
        }
        let mut new = Self::typed(draft)?;
        if keeps_status {
            R::take_status(&mut new.typed, Some(old));
        } else if part == Part::Status {
            R::take_spec(&mut new.typed, old);
        }
        Ok(new)
    }

    fn update_main(new: &mut R::Object, written: &mut Value, old_value: &Value, old: &R::Object) -> Result<(), Status> {
        Self::keep_metadata(new, old);
        R::default(new);
        R::prepare_update(new, old);
        Self::write(new, written)?;
        let bump = match R::GENERATION {
            Generation::None => false,
            Generation::Spec => desired_changed(written, old_value),
            Generation::SpecAndAnnotations => {
                desired_changed(written, old_value) || new.metadata().annotations != old.metadata().annotations
            }
        };
        if bump {
            Self::bump_generation(new, written, old);
        }
        let mut errors = Errors::default();
        Self::validate_metadata_update(&mut errors, new, old);
        let mut rejected = update_errors::<R>(new, old);
        if !rejected.is_empty()
            && let Some(equivalent) = Self::in_notation_of(old_value, written)
        {
            rejected = update_errors::<R>(new, &equivalent);
        }
        errors.extend(rejected);
        Self::reject_if_invalid(new, &errors)
    }

    /// The old object with its quantities written as in `new`, if any of them differ only in notation.
    fn in_notation_of(old: &Value, new: &Value) -> Option<Box<R::Object>> {
        let KindProperties { group, version, kind, .. } = Self::FACTS;
        let schema = crate::schema::of(crate::kinds::find_kind(group, version, kind)?)?;
        let mut old = old.clone();
        if !quantities::adopt_notation(&mut old, new, schema) {
            return None;
        }
        Self::stored(&old).ok().map(Box::new)
    }

    fn update_part(
        part: Part,
        new: &mut R::Object,
        written: &mut Value,
        old_value: &Value,
        old: &R::Object,
    ) -> Result<(), Status> {
        Self::keep_metadata(new, old);
        if part == Part::Status && R::STATUS == StatusPolicy::Apart {
            let (new, old) = (new.metadata_mut(), old.metadata());
            new.labels.clone_from(&old.labels);
            new.annotations.clone_from(&old.annotations);
            new.finalizers.clone_from(&old.finalizers);
            new.owner_references.clone_from(&old.owner_references);
        }
        R::default(new);
        R::prepare_part(part, new, old);
        Self::write(new, written)?;
        if R::GENERATION != Generation::None && desired_changed(written, old_value) {
            Self::bump_generation(new, written, old);
        }
        let mut errors = Errors::default();
        Self::validate_metadata_update(&mut errors, new, old);
        R::validate_part(part, new, old, &mut errors);
        errors.ratchet(|before| R::validate_part(part, old, old, before));
        Self::reject_if_invalid(new, &errors)
    }

    fn validate_metadata_update(errors: &mut Errors, new: &R::Object, old: &R::Object) {
        metadata::validate_update(errors, new.metadata(), old.metadata());
        if R::KNOWN_FINALIZERS {
            metadata::known_finalizers(errors, new.metadata());
        }
    }

    fn keep_metadata(new: &mut R::Object, old: &R::Object) {
        let (new, old) = (new.metadata_mut(), old.metadata());
        metadata::keep(new, old, Self::NAMESPACED);
        if R::UNCONDITIONAL_UPDATE && new.resource_version.as_deref().is_none_or(str::is_empty) {
            new.resource_version.clone_from(&old.resource_version);
        }
    }
}

/// A draft, split for validation.
struct Decoded<T> {
    typed: Box<T>,
    /// The tree without the managed field sets. The result is serialized into it.
    tree: Value,
    sets: Vec<Value>,
}

/// The errors of an update that the old object did not already have.
pub(super) fn update_errors<R: Rules>(new: &R::Object, old: &R::Object) -> Errors {
    let mut errors = Errors::default();
    R::validate_update(new, old, &mut errors);
    errors.ratchet(|before| R::validate_update(old, old, before));
    errors
}

fn set(object: &mut Value, key: &str, value: Option<&Value>) {
    if let Some(map) = object.as_object_mut() {
        match value {
            Some(value) => map.insert(key.to_owned(), value.clone()),
            None => map.remove(key),
        };
    }
}

/// Removes the managed field sets before typed conversion. They are often most of the object, no rule reads them, and
/// each conversion would copy them.
pub(super) fn take_field_sets(object: &mut Value) -> Vec<Value> {
    managers(object).map(|manager| manager.get_mut("fieldsV1").map(Value::take).unwrap_or_default()).collect()
}

pub(super) fn put_field_sets(object: &mut Value, sets: Vec<Value>) {
    for (manager, set) in managers(object).zip(sets).filter(|(_, set)| !set.is_null()) {
        manager["fieldsV1"] = set;
    }
}

fn managers(object: &mut Value) -> impl Iterator<Item = &mut Value> {
    let entries = object.get_mut("metadata").and_then(|metadata| metadata.get_mut("managedFields"));
    entries.and_then(Value::as_array_mut).into_iter().flatten()
}

/// Takes all but metadata and status from the old object, as an update of the status does.
fn keep_rest(new: &mut Value, old: &Value) {
    let is_own = |key: &str| matches!(key, "metadata" | "status");
    if let (Some(new), Some(old)) = (new.as_object_mut(), old.as_object()) {
        new.retain(|key, _| is_own(key));
        new.extend(old.iter().filter(|(key, _)| !is_own(key)).map(|(key, value)| (key.clone(), value.clone())));
    }
}

/// Whether anything but metadata and status differs.
fn desired_changed(new: &Value, old: &Value) -> bool {
    let desired = |key: &str| !matches!(key, "metadata" | "status" | "apiVersion" | "kind");
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return true };
    new.iter().any(|(key, value)| desired(key) && old.get(key) != Some(value))
        || old.keys().any(|key| desired(key) && !new.contains_key(key))
}

impl<R: Rules> Strategy for Typed<R> {
    fn facts(&self) -> &KindProperties {
        &Self::FACTS
    }

    fn decode(&self, object: Value) -> Result<Value, Status> {
        self.draft(object)?.into_tree()
    }

    fn create(&self, object: Value, context: &Context<'_>) -> Result<Value, Status> {
        self.finish(object.into(), context)?.into_tree()
    }

    fn draft(&self, mut object: Value) -> Result<Draft, Status> {
        let sets = take_field_sets(&mut object);
        let mut typed = Box::new(Self::read(&mut object)?);
        R::default(&mut typed);
        overwrite(&mut object, &*typed).map_err(Status::internal)?;
        put_field_sets(&mut object, sets);
        Ok(Draft::new(object, typed))
    }

    fn finish(&self, mut draft: Draft, context: &Context<'_>) -> Result<Draft, Status> {
        if Self::DROPS_STATUS && !R::HAS_PARTS {
            set(draft.tree_mut()?, "status", None);
        }
        let Decoded { mut typed, mut tree, sets } = Self::typed(draft)?;
        if Self::DROPS_STATUS {
            R::take_status(&mut typed, None);
        }
        Self::complete(&mut typed, context)?;
        Self::write(&typed, &mut tree)?;
        put_field_sets(&mut tree, sets);
        Ok(Draft::new(tree, typed))
    }

    fn update(&self, part: Part, new: Value, old: &Value, context: &Context<'_>) -> Result<Value, Status> {
        self.revise(part, new.into(), old, context)
    }

    fn revise(&self, part: Part, draft: Draft, old: &Value, context: &Context<'_>) -> Result<Value, Status> {
        let before = Self::stored_for_update(old).map_err(Status::internal)?;
        let Decoded { typed: mut new, mut tree, sets } = Self::typed_part(part, draft, old, &before)?;
        R::stamp(part, &mut new, &before, context.now);
        if part == Part::Main {
            Self::update_main(&mut new, &mut tree, old, &before)?;
            let same = new.metadata().generation == before.metadata().generation;
            if R::GENERATION == Generation::None || !same {
                context.warn(R::warnings(&new, Some(&before)));
            }
        } else {
            Self::update_part(part, &mut new, &mut tree, old, &before)?;
        }
        put_field_sets(&mut tree, sets);
        Ok(tree)
    }

    fn selectable_fields(&self) -> &[SelectableField] {
        R::FIELDS
    }

    fn columns(&self) -> &[Column] {
        R::COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        Self::stored(object).map(|object| R::cells(&object, now)).unwrap_or_default()
    }

    fn cells_of_json(&self, json: &[u8], now: Timestamp) -> Vec<Value> {
        serde_json::from_slice(json).map(|object| R::cells(&object, now)).unwrap_or_default()
    }

    fn grace(&self, object: &Value, requested: Option<i64>) -> Grace {
        R::grace(object, requested)
    }

    fn default_propagation(&self) -> Propagation {
        R::PROPAGATION
    }

    fn is_held(&self, object: &Value) -> bool {
        R::is_held(object)
    }

    fn mark_deleted(&self, object: &mut Value) {
        R::mark_deleted(object);
    }

    fn scale(&self, object: &Value) -> Option<Scale> {
        R::scale(&Self::stored(object).ok()?)
    }

    fn set_scale(&self, object: &mut Value, replicas: i32) -> bool {
        change::<R>(object, |typed| R::set_scale(typed, replicas))
    }
}

/// Applies a typed change to an object. False, and nothing done, when `change` refuses or changes nothing.
fn change<R: Rules>(object: &mut Value, change: impl FnOnce(&mut R::Object) -> bool) -> bool {
    let Ok(mut typed) = Typed::<R>::stored(object) else { return false };
    if !change(&mut typed) {
        return false;
    }
    let mut value = Value::Null;
    if overwrite(&mut value, &typed).is_err() {
        return false;
    }
    if let (None, Some(status)) = (value.get("status"), object.get("status")) {
        value["status"] = status.clone();
    }
    *object = value;
    true
}
