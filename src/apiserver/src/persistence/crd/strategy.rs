//! The strategy of custom resources. Metadata and generation are handled as for built-in kinds, and everything else
//! follows the CRD's schema.

use std::{borrow::Cow, collections::HashSet, sync::OnceLock};

use bytes::Bytes;
use jiff::Timestamp;
use objects::{
    columns::{Column, definitions},
    kinds::Kind,
    schema::{self, Rules},
    status::Status,
    strategy::{Context, KindProperties, Part, SelectableField, Strategy, deletion::rfc3339, scale::Scale},
};
use parking_lot::Mutex;
use serde_json::{Map, Value};

use crate::{
    persistence::registry::SchemaRef,
    support::encoded::{child_mut, meta_str, metadata_mut},
};

/// The paths of the fields that `/scale` exposes.
#[derive(Debug, Clone)]
pub(crate) struct ScalePaths {
    pub(crate) spec: Vec<String>,
    pub(crate) status: Vec<String>,
    pub(crate) selector: Option<Vec<String>>,
}

/// The strategy of one custom resource version.
pub(crate) struct CustomStrategy {
    pub(crate) facts: KindProperties,
    pub(crate) schema: SchemaRef,
    pub(crate) has_status: bool,
    pub(crate) scale: Option<ScalePaths>,
    pub(crate) fields: Vec<SelectableField>,
    /// The Table column definitions.
    pub(crate) columns: Value,
    /// The sources of the columns after Name.
    pub(crate) printed: Vec<super::columns::PrintedColumn>,
    pub(crate) rules: SchemaRules,
}

/// The schema's `x-kubernetes-validations`, compiled on the first write, because many CRDs never have objects.
#[derive(Default)]
pub(crate) struct SchemaRules {
    open_api: Bytes,
    compiled: OnceLock<Option<Rules>>,
}

impl SchemaRules {
    pub(super) fn new(open_api: Bytes) -> SchemaRules {
        SchemaRules { open_api, compiled: OnceLock::new() }
    }

    fn get(&self) -> Option<&Rules> {
        let compile = || Rules::of(&serde_json::from_slice(&self.open_api).ok()?);
        self.compiled.get_or_init(compile).as_ref()
    }
}

/// Interns a string for the life of the process, so that redefining a CRD leaks nothing.
pub(crate) fn intern(text: &str) -> &'static str {
    static TEXTS: Mutex<Option<HashSet<&'static str>>> = Mutex::new(None);
    let mut texts = TEXTS.lock();
    let texts = texts.get_or_insert_default();
    if let Some(validation) = texts.get(text) {
        return validation;
    }
    let leaked: &'static str = Box::leak(text.to_owned().into_boxed_str());
    texts.insert(leaked);
    leaked
}

/// Interns a path in the same way.
pub(crate) fn intern_path(path: &[String]) -> &'static [&'static str] {
    static PATHS: Mutex<Option<HashSet<&'static [&'static str]>>> = Mutex::new(None);
    let path: Vec<&'static str> = path.iter().map(|step| intern(step)).collect();
    let mut paths = PATHS.lock();
    let paths = paths.get_or_insert_default();
    if let Some(validation) = paths.get(path.as_slice()) {
        return validation;
    }
    let leaked: &'static [&'static str] = Box::leak(path.into_boxed_slice());
    paths.insert(leaked);
    leaked
}

/// Metadata that only the server writes. An update keeps the stored values.
const SERVER_MANAGED_METADATA: [&str; 6] =
    ["uid", "creationTimestamp", "generation", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"];

impl CustomStrategy {
    fn prune_and_default(&self, object: &mut Value) {
        schema::prune(object, &self.schema);
        schema::default(object, &self.schema);
    }

    /// The object with this version's `apiVersion`. In flight, it carries that of the storage version.
    fn with_served_version<'v>(&self, object: &'v Value) -> Cow<'v, Value> {
        let version = format!("{}/{}", self.facts.group, self.facts.version);
        if object["apiVersion"] == version.as_str() {
            return Cow::Borrowed(object);
        }
        let mut named = object.clone();
        named["apiVersion"] = version.into();
        Cow::Owned(named)
    }

    fn validate(&self, part: Part, object: &Value, old: Option<&Value>, context: &Context<'_>) -> Result<(), Status> {
        let (object, old) = (self.with_served_version(object), old.map(|old| self.with_served_version(old)));
        let (scale, is_status) = (self.scale.as_ref(), part == Part::Status);
        let spec_path = scale.filter(|_| !is_status).map(|paths| paths.spec.as_slice());
        let validation = crate::support::validation::CustomValidation {
            facts: &self.facts,
            schema: &self.schema,
            rules: self.rules.get(),
            is_status,
            replicas: [spec_path, scale.map(|paths| paths.status.as_slice())],
        };
        context.warn(crate::support::validation::custom(&validation, &object, old.as_deref())?);
        Ok(())
    }
}

/// The strategy properties of a kind without its own rules.
pub(super) fn facts(kind: &Kind) -> KindProperties {
    KindProperties {
        group: intern(&kind.group),
        version: intern(&kind.version),
        kind: intern(&kind.kind),
        resource: intern(&kind.plural),
        namespaced: kind.is_namespaced(),
        allow_create_on_update: false,
        allow_unconditional_update: false,
        status_is_apart: true,
    }
}

/// The strategy for virtual kinds, which are never stored.
pub(crate) fn unstored(kind: &Kind, schema: SchemaRef) -> CustomStrategy {
    CustomStrategy {
        facts: facts(kind),
        schema,
        has_status: false,
        scale: None,
        fields: Vec::new(),
        columns: definitions(&[Column::NAME]),
        printed: Vec::new(),
        rules: SchemaRules::default(),
    }
}

/// Whether anything but metadata and status differs.
fn desired_state_changed(new: &Value, old: &Value, has_status: bool) -> bool {
    let part = |object: &Value| -> Map<String, Value> {
        object
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| match name.as_str() {
                // The old object has those of the version that it was stored in.
                "apiVersion" | "kind" | "metadata" => false,
                "status" => !has_status,
                _ => true,
            })
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    };
    part(new) != part(old)
}

/// Sets the server-managed metadata of a new object.
pub(crate) fn prepare_new(object: &mut Value, context: &Context<'_>) {
    let now = rfc3339(context.now);
    let metadata = metadata_mut(object);
    let text = |metadata: &Map<String, Value>, key: &str| {
        metadata.get(key).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    if text(metadata, "name").is_empty() && !text(metadata, "generateName").is_empty() {
        let name = format!("{}{}", text(metadata, "generateName"), context.name_suffix);
        metadata.insert("name".into(), name.into());
    }
    match context.namespace {
        Some(namespace) => metadata.insert("namespace".into(), namespace.into()),
        None => metadata.remove("namespace"),
    };
    for gone in ["resourceVersion", "selfLink", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        metadata.remove(gone);
    }
    metadata.insert("uid".into(), context.uid.into());
    metadata.insert("creationTimestamp".into(), now.into());
    metadata.insert("generation".into(), 1.into());
}

/// Writes the times of `managedFields` as RFC 3339. Validation accepts more forms than Go clients can parse.
fn normalize_times(object: &mut Value) {
    let entries = object.pointer_mut("/metadata/managedFields").and_then(Value::as_array_mut);
    for time in entries.into_iter().flatten().filter_map(|entry| entry.get_mut("time")) {
        if let Some(parsed) = time.as_str().and_then(|text| text.parse().ok()) {
            *time = rfc3339(parsed).into();
        }
    }
}

/// Copies the immutable metadata from `old`.
fn keep_metadata(new: &mut Value, old: &Value) {
    let old = old.get("metadata").and_then(Value::as_object);
    let metadata = metadata_mut(new);
    for key in SERVER_MANAGED_METADATA {
        match old.and_then(|m| m.get(key)) {
            Some(value) => metadata.insert(key.into(), value.clone()),
            None => metadata.remove(key),
        };
    }
}

impl Strategy for CustomStrategy {
    fn facts(&self) -> &KindProperties {
        &self.facts
    }

    fn decode(&self, mut object: Value) -> Result<Value, Status> {
        self.prune_and_default(&mut object);
        Ok(object)
    }

    fn create(&self, mut object: Value, context: &Context<'_>) -> Result<Value, Status> {
        prepare_new(&mut object, context);
        if self.has_status
            && let Some(fields) = object.as_object_mut()
        {
            fields.remove("status");
        }
        self.prune_and_default(&mut object);
        normalize_times(&mut object);
        self.validate(Part::Main, &object, None, context)?;
        Ok(object)
    }

    fn update(&self, part: Part, mut new: Value, old: &Value, context: &Context<'_>) -> Result<Value, Status> {
        let mut object = match part {
            Part::Status => {
                let mut object = old.clone();
                object["status"] = new.get_mut("status").map(Value::take).unwrap_or_default();
                if object["status"].is_null()
                    && let Some(fields) = object.as_object_mut()
                {
                    fields.remove("status");
                }
                if let Some(managed) = new.pointer_mut("/metadata/managedFields").map(Value::take) {
                    metadata_mut(&mut object).insert("managedFields".into(), managed);
                }
                object
            }
            _ => {
                keep_metadata(&mut new, old);
                if self.has_status
                    && let Some(fields) = new.as_object_mut()
                {
                    fields.remove("status");
                    if let Some(status) = old.get("status") {
                        fields.insert("status".into(), status.clone());
                    }
                }
                new
            }
        };
        self.prune_and_default(&mut object);
        if part == Part::Main && desired_state_changed(&object, old, self.has_status) {
            let generation = old.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
            metadata_mut(&mut object).insert("generation".into(), (generation + 1).into());
        }
        normalize_times(&mut object);
        self.validate(part, &object, Some(old), context)?;
        Ok(object)
    }

    fn selectable_fields(&self) -> &[SelectableField] {
        &self.fields
    }

    fn columns(&self) -> &[Column] {
        &[Column::NAME]
    }

    fn column_definitions(&self) -> Value {
        self.columns.clone()
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let mut cells = vec![Value::from(meta_str(object, "name"))];
        cells.extend(self.printed.iter().map(|column| super::columns::cell(column, object, now)));
        cells
    }

    fn scale(&self, object: &Value) -> Option<Scale> {
        let paths = self.scale.as_ref()?;
        let at = |path: &[String]| path.iter().try_fold(object, |at, step| at.get(step));
        let number =
            |path: &[String]| at(path).and_then(Value::as_i64).and_then(|n| i32::try_from(n).ok()).unwrap_or_default();
        Some(Scale {
            spec_replicas: number(&paths.spec),
            status_replicas: number(&paths.status),
            selector: paths.selector.as_deref().and_then(at).and_then(Value::as_str).unwrap_or_default().to_owned(),
        })
    }

    fn set_scale(&self, object: &mut Value, replicas: i32) -> bool {
        let Some((last, parents)) = self.scale.as_ref().and_then(|paths| paths.spec.split_last()) else { return false };
        let mut at = object;
        for step in parents {
            child_mut(at, step);
            at = &mut at[step.as_str()];
        }
        at[last.as_str()] = replicas.into();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interning_a_path_twice_allocates_once() {
        let path = || intern_path(&["spec".to_owned(), "interned".to_owned()]);
        assert!(std::ptr::eq(path(), path()));
    }
}
