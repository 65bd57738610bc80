//! Table columns and cells, as upstream's printers make them for `kubectl get`.

pub mod cluster;
pub mod core;
pub mod network;
pub mod pods;
pub mod policy;
pub mod workloads;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde_json::{Value, json};

use crate::duration;
use crate::strategy::deletion::rfc3339;

/// One column of a Table (`metav1.TableColumnDefinition`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    /// OpenAPI type: `string`, `integer`, `boolean`, `number`, `date`.
    pub kind: &'static str,
    /// `name` for the name column, else empty.
    pub format: &'static str,
    pub description: &'static str,
    /// 0 is always shown, 1 only by `-o wide`.
    pub priority: i32,
}

impl Column {
    pub const fn new(name: &'static str, kind: &'static str) -> Self {
        Self { name, kind, format: "", description: "", priority: 0 }
    }

    pub const fn wide(name: &'static str, kind: &'static str) -> Self {
        Self { priority: 1, ..Self::new(name, kind) }
    }

    pub const NAME: Self = Self { format: "name", ..Self::new("Name", "string") };
    pub const AGE: Self = Self::new("Age", "string");
}

/// Columns as a Table describes them (`columnDefinitions`).
pub fn definitions(columns: &[Column]) -> Value {
    let definition = |column: &Column| {
        json!({
            "name": column.name,
            "type": column.kind,
            "format": column.format,
            "description": column.description,
            "priority": column.priority,
        })
    };
    columns.iter().map(definition).collect()
}

pub const NAME_AND_AGE: &[Column] = &[Column::NAME, Column::AGE];

pub fn name_and_age(meta: &ObjectMeta, now: Timestamp) -> Vec<Value> {
    vec![name(meta), age(meta, now)]
}

/// Columns of kinds that upstream has no printer for.
pub const NAME_AND_CREATED: &[Column] = &[Column::NAME, Column::new("Created At", "date")];

pub fn name_and_created(meta: &ObjectMeta) -> Vec<Value> {
    let created = meta.creation_timestamp.as_ref().map(|time| rfc3339(time.0));
    vec![name(meta), created.unwrap_or_default().into()]
}

pub(crate) fn name(meta: &ObjectMeta) -> Value {
    meta.name.clone().unwrap_or_default().into()
}

/// The name of a class, with "(default)" if one of these annotations is true.
pub(crate) fn name_of_class(meta: &ObjectMeta, marks: &[&str]) -> Value {
    let plain = meta.name.as_deref().unwrap_or_default();
    let notes = meta.annotations.as_ref();
    let is_default = marks.iter().any(|mark| notes.and_then(|notes| notes.get(*mark)).is_some_and(|it| it == "true"));
    if is_default { format!("{plain} (default)").into() } else { plain.into() }
}

/// The number of items that a cell lists before it shows only a count of the rest.
const MAX_LISTED_ITEMS: usize = 3;

/// The first few of a list, and how many more there are.
pub(crate) fn truncated_list(list: &[String], empty: &str) -> String {
    match list.len() {
        0 => empty.to_owned(),
        count if count > MAX_LISTED_ITEMS => {
            format!("{} + {} more...", list[..MAX_LISTED_ITEMS].join(","), count - MAX_LISTED_ITEMS)
        }
        _ => list.join(","),
    }
}

pub(crate) fn age(meta: &ObjectMeta, now: Timestamp) -> Value {
    since(meta.creation_timestamp.as_ref(), now).into()
}

/// Time since `time`, `<unknown>` when it is not known.
pub(crate) fn since(time: Option<&Time>, now: Timestamp) -> String {
    time.map_or_else(|| "<unknown>".to_owned(), |time| duration::age(time.0, now))
}

pub(crate) fn none_if_empty(text: &str) -> Value {
    if text.is_empty() { "<none>".into() } else { text.into() }
}

/// Go's `True`, `False`, or `<unset>`.
pub(crate) fn bool_or_unset(value: Option<bool>) -> Value {
    match value {
        None => "<unset>",
        Some(true) => "True",
        Some(false) => "False",
    }
    .into()
}
