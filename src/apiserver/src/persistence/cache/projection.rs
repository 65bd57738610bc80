//! The small part of an object that selectors use. It is extracted once, when the object enters the cache.

use objects::{
    kinds::KINDS,
    strategy::{Absent, SelectableField, fields_of, for_kind},
};

use super::{
    decoded_size::DecodedForm,
    field_extract::{Path, extract},
    packed::{PackedLabels, PackedStrings},
};

/// Labels and selectable fields of one object.
#[derive(Debug, Default)]
pub(crate) struct Projection {
    pub(crate) uid: Box<str>,
    pub(crate) labels: PackedLabels,
    /// Values of the projector's fields, in its order.
    pub(crate) fields: PackedStrings,
    pub(crate) terminating: bool,
}

impl Projection {
    pub(super) fn heap_bytes(&self) -> usize {
        self.uid.len() + self.labels.heap_bytes() + self.fields.heap_bytes()
    }
}

/// Extracts the projections of one kind.
#[derive(Debug, Clone)]
pub(crate) struct Projector {
    /// Selectable fields besides `metadata.name` and `metadata.namespace`, which are in the key.
    fields: Vec<SelectableField>,
    /// Field aliases from another kind that is served from the same stored objects.
    aliases: Vec<(&'static str, usize)>,
    /// The paths of all projected values.
    paths: Vec<Path>,
    pub(crate) decoded_form: DecodedForm,
}

impl Default for Projector {
    fn default() -> Projector {
        Projector::new(&[])
    }
}

/// The metadata that selectors, deletion and owner checks need for every kind.
const METADATA: [Path; 3] = [&["metadata", "uid"], &["metadata", "labels"], &["metadata", "deletionTimestamp"]];

impl Projector {
    /// A projector for a kind with these selectable fields.
    pub(crate) fn new(fields: &[SelectableField]) -> Projector {
        let in_key = |label: &str| matches!(label, "metadata.name" | "metadata.namespace");
        let mut projector = Projector {
            fields: Vec::new(),
            aliases: Vec::new(),
            paths: METADATA.into(),
            decoded_form: DecodedForm::default(),
        };
        for field in fields.iter().filter(|f| !in_key(f.label)) {
            match projector.fields.iter().position(|known| known.path == field.path) {
                Some(at) if projector.fields[at].label != field.label => projector.aliases.push((field.label, at)),
                Some(_) => {}
                None => projector.fields.push(*field),
            }
        }
        for field in &projector.fields {
            projector.paths.push(field.path);
            if let Absent::Field(instead) = field.absent {
                projector.paths.push(instead);
            }
        }
        projector
    }

    /// The projector for the built-in kinds under `prefix`. The fields of the storage kind come first.
    pub(crate) fn for_built_in(prefix: &str) -> Projector {
        let rows = || KINDS.iter().filter(|kind| kind.storage_prefix == prefix);
        let stored = rows().take(1).filter_map(for_kind).map(|strategy| strategy.selectable_fields());
        let fields: Vec<SelectableField> = stored.chain(rows().map(fields_of)).flatten().copied().collect();
        Projector::new(&fields)
    }

    pub(super) fn decoded_as(self, decoded_form: DecodedForm) -> Projector {
        Projector { decoded_form, ..self }
    }

    /// The position of a field's value in a projection.
    pub(crate) fn position(&self, label: &str) -> Option<usize> {
        let alias = || self.aliases.iter().find(|(name, _)| *name == label).map(|(_, at)| *at);
        self.fields.iter().position(|field| field.label == label).or_else(alias)
    }

    /// Extracts the projection from stored bytes. An object that cannot be parsed gets no labels and no fields.
    pub(crate) fn project(&self, stored: &[u8]) -> Projection {
        let object = extract(stored, &self.paths).unwrap_or_default();
        let labels = object["metadata"]["labels"].as_object().into_iter().flatten();
        let fields: Vec<String> = self.fields.iter().map(|field| field.value(&object)).collect();
        Projection {
            uid: crate::support::encoded::meta_str(&object, "uid").into(),
            labels: PackedLabels::new(labels.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))),
            fields: PackedStrings::new(&fields),
            terminating: crate::support::encoded::is_terminating(&object),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn events_are_selectable_by_the_fields_of_both_apis() {
        let projector = Projector::for_built_in("events");
        let stored = json!({"involvedObject": {"kind": "Pod"}, "reportingComponent": "watcher", "source": {}});
        let projection = projector.project(stored.to_string().as_bytes());
        let value = |label: &str| projection.fields.get(projector.position(label).unwrap()).unwrap();
        assert_eq!((value("involvedObject.kind"), value("regarding.kind")), ("Pod", "Pod"));
        assert_eq!((value("reportingComponent"), value("reportingController")), ("watcher", "watcher"));
        assert_eq!(value("source"), "watcher");
    }
}
