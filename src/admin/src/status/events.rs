//! Finds the newest Event for each object.

use serde_json::Value;
use std::collections::BTreeMap;

/// The prefix of an aggregated Event's message.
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

/// The newest Event for each key that `about` returns. With equal timestamps, a Normal event wins over a Warning.
pub(super) fn newest<'l, K: Ord>(list: &'l Value, about: impl Fn(&'l Value) -> Option<K>) -> BTreeMap<K, &'l Value> {
    let mut events: Vec<&'l Value> = items(list).collect();
    events.sort_by_key(|event| (text(&event["lastTimestamp"]), event["type"] != "Warning"));
    // Collecting into a map keeps the last value of each key.
    events.into_iter().filter_map(|event| Some((about(event)?, event))).collect()
}
