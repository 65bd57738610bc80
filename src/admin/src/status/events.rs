//! What events tell of objects: the newest of each counts. Pure.

use serde_json::Value;
use std::collections::BTreeMap;

/// What stands before the message where many were nearly the same.
const COMBINED: &str = "(combined from similar events): ";

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn message(event: &Value) -> &str {
    let message = text(&event["message"]);
    message.strip_prefix(COMBINED).unwrap_or(message)
}

/// Of each thing that events are about, which `about` tells, the newest. Of one moment, one that is no warning counts as such.
pub(super) fn newest<'l, K: Ord>(list: &'l Value, about: impl Fn(&'l Value) -> Option<K>) -> BTreeMap<K, &'l Value> {
    let mut events: Vec<&'l Value> = items(list).collect();
    events.sort_by_key(|event| (text(&event["lastTimestamp"]), event["type"] != "Warning"));
    // Of several with one key, a map keeps the last.
    events.into_iter().filter_map(|event| Some((about(event)?, event))).collect()
}
