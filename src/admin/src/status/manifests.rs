//! Reports manifest files that failed to apply, based on the servers' Events.

use super::events::{message, newest, text};
use super::report::Finding;
use crate::manifest_events::{EVENT_SOURCE, file_of};
use crate::requests::{Fetched, Requests};
use serde_json::Value;

pub(super) async fn failures(api: &Requests) -> Fetched<Vec<Finding>> {
    let path =
        format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DNode%2Csource%3D{EVENT_SOURCE}");
    Ok(findings(&api.get::<Value>(&path).await?))
}

/// The node and file that an Event refers to.
fn node_and_file(event: &Value) -> Option<(&str, &str)> {
    Some((text(&event["involvedObject"]["name"]), file_of(message(event))?.0))
}

fn findings(events: &Value) -> Vec<Finding> {
    let warnings = newest(events, node_and_file).into_iter().filter(|(_, event)| event["type"] == "Warning");
    let warnings = warnings.map(|((node, file), event)| {
        let why = file_of(message(event)).map_or("", |(_, why)| why);
        let what = format!("cannot apply a manifest on {node}: {file}, {why}");
        Finding::new(what, format!("on {node}: fix {file} (it is applied when saved), or remove it"))
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reports_a_file_until_it_applies() {
        let event = |second: u8, kind: &str, message: &str| {
            let time = format!("2026-06-01T00:00:0{second}Z");
            json!({"involvedObject": {"name": "one"}, "type": kind, "lastTimestamp": time, "message": message})
        };
        let mut events = vec![
            event(2, "Warning", "/m/a.yaml: line 3: Pod a: refused"),
            event(1, "Warning", "/m/a.yaml: line 1: not YAML"),
            event(1, "Warning", "(combined from similar events): /m/b.yaml: no"),
            event(1, "Normal", "/m/b.yaml: no objects are pending any more"),
        ];
        let found = findings(&json!({"items": events}));
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].what, "cannot apply a manifest on one: /m/a.yaml, line 3: Pod a: refused");
        events.push(event(3, "Normal", "/m/a.yaml: no objects are pending any more"));
        assert!(findings(&json!({"items": events})).is_empty() && findings(&Value::Null).is_empty());
    }
}
