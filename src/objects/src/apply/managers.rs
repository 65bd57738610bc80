//! `metadata.managedFields`: one entry per manager, operation, version and subresource.

use super::Writer;
use super::lazy_fields::LazyFields;
use super::paths::FieldSet;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{HashMap, HashSet};
use std::fmt;

/// Entries for updates beyond this many are folded into one, so that the field stays bounded.
const MAX_UPDATERS: usize = 10;
const ANCIENT: &str = "ancient-changes";
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Operation {
    Apply,
    Update,
}

/// The manager of an entry, as shown in conflict messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Owner {
    #[serde(default)]
    manager: String,
    operation: Operation,
    #[serde(default)]
    api_version: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    time: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    subresource: String,
}

impl fmt::Display for Owner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}", self.manager)?;
        if !self.subresource.is_empty() {
            write!(formatter, " with subresource {:?}", self.subresource)?;
        }
        if self.operation == Operation::Update {
            write!(formatter, " using {}", self.api_version)?;
            if let Some(time) = self.time {
                write!(formatter, " at {time}")?;
            }
        }
        Ok(())
    }
}

impl Owner {
    /// Whether this entry belongs to `writer`. Apply and Update are separate managers even with the same name.
    fn is(&self, writer: &Writer<'_>, operation: Operation) -> bool {
        self.operation == operation && self.manager == writer.manager && self.subresource == writer.subresource
    }

    /// The key that is unique among an object's entries.
    fn identity(&self) -> (u8, &str, &str, &str) {
        let version = if self.operation == Operation::Apply { "" } else { &self.api_version };
        (self.operation as u8, &self.manager, &self.subresource, version)
    }
}

#[derive(Debug, Clone)]
struct Entry {
    owner: Owner,
    fields: LazyFields,
}

/// The value of `fieldsType`.
const FIELDS_TYPE: &str = "FieldsV1";

impl Entry {
    fn new(owner: Owner, fields: FieldSet) -> Self {
        Self { owner, fields: LazyFields::Parsed(fields) }
    }

    fn owner_of(entry: &Value) -> Option<Owner> {
        Owner::deserialize(entry).ok().filter(|_| entry["fieldsType"] == FIELDS_TYPE)
    }

    fn from_json(entry: &Value) -> Option<Self> {
        Some(Self::new(Self::owner_of(entry)?, FieldSet::from_json(&entry["fieldsV1"])))
    }

    fn from_owned_json(mut entry: Value) -> Option<Self> {
        let owner = Self::owner_of(&entry)?;
        let fields = entry.get_mut("fieldsV1").map(Value::take).unwrap_or_default();
        Some(Self { owner, fields: LazyFields::new(fields) })
    }

    fn into_json(self) -> Option<Value> {
        let mut entry = serde_json::to_value(self.owner).ok()?;
        entry["fieldsType"] = FIELDS_TYPE.into();
        entry["fieldsV1"] = self.fields.into_json();
        Some(entry)
    }
}

/// All entries of an object.
#[derive(Debug, Clone, Default)]
pub(super) struct Managers {
    entries: Vec<Entry>,
}

impl Managers {
    /// Parses an object's entries, dropping invalid ones. If a manager has duplicate entries, as after a rename by a
    /// client, the last one wins.
    pub(super) fn from_object(object: &Value) -> Self {
        let entries = entries_of(object).and_then(Value::as_array);
        Self::without_duplicates(entries.into_iter().flatten().filter_map(Entry::from_json).collect())
    }

    /// Like [`from_object`](Self::from_object) for the value of `managedFields`, but parses a field set only when it
    /// changes.
    pub(super) fn from_entries(entries: Option<Value>) -> Self {
        let Some(Value::Array(entries)) = entries else { return Self::default() };
        Self::without_duplicates(entries.into_iter().filter_map(Entry::from_owned_json).collect())
    }

    fn without_duplicates(mut entries: Vec<Entry>) -> Self {
        // For the usual few entries, comparing all pairs costs less than hashing.
        let is_first = |(index, entry): (usize, &Entry)| {
            entries[..index].iter().all(|other| other.owner.identity() != entry.owner.identity())
        };
        if entries.len() <= MAX_UPDATERS && entries.iter().enumerate().all(is_first) {
            return Self { entries };
        }
        let places = entries.iter().enumerate().map(|(place, entry)| (entry.owner.identity(), place));
        let last: HashSet<usize> = places.collect::<HashMap<_, _>>().into_values().collect();
        if last.len() < entries.len() {
            let mut places = 0..;
            entries.retain(|_| places.next().is_some_and(|place| last.contains(&place)));
        }
        Self { entries }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Writes the entries into `object`, oldest first.
    pub(super) fn store(mut self, object: &mut Value) {
        self.entries.retain(|entry| !entry.fields.is_empty());
        self.fold_ancient();
        self.entries.sort_by(|a, b| {
            (a.owner.operation as u8, a.owner.time, a.owner.identity()).cmp(&(
                b.owner.operation as u8,
                b.owner.time,
                b.owner.identity(),
            ))
        });
        let entries: Vec<_> = self.entries.into_iter().filter_map(Entry::into_json).collect();
        if entries.is_empty() {
            take(object);
        } else if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.insert("managedFields".to_owned(), Value::Array(entries));
        }
    }

    fn fold_ancient(&mut self) {
        let updaters = self.entries.iter().filter(|entry| entry.owner.operation == Operation::Update).count();
        let excess = updaters.saturating_sub(MAX_UPDATERS);
        if excess == 0 {
            return;
        }
        self.entries.sort_by_key(|entry| (entry.owner.operation == Operation::Apply, entry.owner.time));
        let mut folded = FieldSet::default();
        self.entries.drain(..excess).for_each(|entry| folded.absorb(entry.fields.into_set()));
        let oldest = &mut self.entries[0];
        oldest.fields.absorb(folded);
        ANCIENT.clone_into(&mut oldest.owner.manager);
    }

    /// Assigns the fields of an untracked object to `before-first-apply`, so that an apply can conflict with them.
    pub(super) fn adopt(&mut self, fields: FieldSet, api_version: &str, writer: &Writer<'_>) {
        let owner = Owner {
            manager: BEFORE_FIRST_APPLY.to_owned(),
            operation: Operation::Update,
            api_version: api_version.to_owned(),
            time: Some(seconds(writer.now)),
            subresource: String::new(),
        };
        self.entries.push(Entry::new(owner, fields));
    }

    /// Replaces the fields that `writer` applied, and returns the previous set.
    pub(super) fn replace_applied(
        &mut self,
        writer: &Writer<'_>,
        api_version: &str,
        fields: FieldSet,
    ) -> Option<FieldSet> {
        let former = self.entries.iter().position(|entry| entry.owner.is(writer, Operation::Apply));
        let former = former.map(|index| self.entries.remove(index));
        let unchanged = former
            .as_ref()
            .filter(|former| *former.fields.as_set() == fields && former.owner.api_version == api_version);
        let time = unchanged.and_then(|former| former.owner.time).unwrap_or(seconds(writer.now));
        let owner = Owner {
            manager: writer.manager.to_owned(),
            operation: Operation::Apply,
            api_version: api_version.to_owned(),
            time: Some(time),
            subresource: writer.subresource.to_owned(),
        };
        self.entries.push(Entry::new(owner, fields));
        former.map(|former| former.fields.into_set())
    }

    /// The version in which `writer` applied.
    pub(super) fn applied_in(&self, writer: &Writer<'_>) -> Option<&str> {
        let applied = self.entries.iter().find(|entry| entry.owner.is(writer, Operation::Apply));
        applied.map(|entry| entry.owner.api_version.as_str())
    }

    /// Returns the fields that `writer` applied and those that others own in that version. Returns `None` if others own
    /// fields in a third version (not `known`).
    pub(super) fn split_applied(mut self, writer: &Writer<'_>, known: &str) -> Option<(FieldSet, FieldSet)> {
        let applied = self.entries.iter().position(|entry| entry.owner.is(writer, Operation::Apply))?;
        let applied = self.entries.remove(applied);
        self.entries.retain(|entry| entry.owner.api_version != known);
        let is_alike = self.entries.iter().all(|entry| entry.owner.api_version == applied.owner.api_version);
        is_alike.then(|| (applied.fields.into_set(), self.union()))
    }

    /// Replaces the fields that `writer` applied with their names in another version.
    pub(super) fn rename_applied(&mut self, writer: &Writer<'_>, fields: FieldSet) {
        if let Some(entry) = self.entries.iter_mut().find(|entry| entry.owner.is(writer, Operation::Apply)) {
            entry.fields = LazyFields::Parsed(fields);
        }
    }

    /// Adds fields to the `Update` entry of `writer`.
    pub(super) fn extend_updated(&mut self, writer: &Writer<'_>, api_version: &str, fields: FieldSet) {
        let known = self
            .entries
            .iter_mut()
            .find(|entry| entry.owner.is(writer, Operation::Update) && entry.owner.api_version == api_version);
        let time = Some(seconds(writer.now));
        if let Some(entry) = known {
            entry.fields.absorb(fields);
            entry.owner.time = time;
            return;
        }
        let owner = Owner {
            manager: writer.manager.to_owned(),
            operation: Operation::Update,
            api_version: api_version.to_owned(),
            time,
            subresource: writer.subresource.to_owned(),
        };
        self.entries.push(Entry::new(owner, fields));
    }

    /// The parts of `fields` that other managers own, excluding `inherited`.
    pub(super) fn conflicts(
        &self,
        writer: &Writer<'_>,
        fields: &FieldSet,
        inherited: &FieldSet,
    ) -> Vec<(Owner, FieldSet)> {
        let others = self.entries.iter().filter(|entry| !entry.owner.is(writer, Operation::Apply));
        let shared = others.map(|entry| {
            let mut shared = entry.fields.as_set().intersection(fields);
            shared.subtract(inherited);
            (entry.owner.clone(), shared)
        });
        shared.filter(|(_, shared)| !shared.is_empty()).collect()
    }

    /// Removes `fields` from every manager except `writer`.
    pub(super) fn take_over(&mut self, writer: &Writer<'_>, operation: Operation, fields: &FieldSet) {
        let others = self.entries.iter_mut().filter(|entry| !entry.owner.is(writer, operation));
        others.for_each(|entry| entry.fields.subtract(fields));
    }

    /// Drops ownership of removed fields.
    pub(super) fn forget_removed(&mut self, removed: &FieldSet) {
        self.entries.iter_mut().for_each(|entry| entry.fields.subtract(removed));
    }

    pub(super) fn union(&self) -> FieldSet {
        let mut all = FieldSet::default();
        self.entries.iter().for_each(|entry| all.extend(&entry.fields.as_set()));
        all
    }
}

/// The value of `metadata.managedFields`.
pub(super) fn entries_of(object: &Value) -> Option<&Value> {
    object.get("metadata")?.get("managedFields")
}

/// Removes and returns `metadata.managedFields`.
pub(super) fn take(object: &mut Value) -> Option<Value> {
    object.get_mut("metadata")?.as_object_mut()?.remove("managedFields")
}

/// Truncates to whole seconds, the precision of API timestamps.
fn seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}
