//! Files of the manifests folders that could not be applied, as the servers' events tell.

use super::document;
use super::events::{message, newest, text};
use super::judge::Finding;
use crate::manifest_events::{TELLER, file_of};
use kube::Client;
use serde_json::Value;

pub(super) async fn waiting(client: &Client) -> Vec<Finding> {
    let path =
        format!("/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DNode%2Csource%3D{TELLER}");
    judge(&document::<Value>(client, &path).await.unwrap_or_default())
}

/// The node that tells, and its file.
fn about(event: &Value) -> Option<(&str, &str)> {
    Some((text(&event["involvedObject"]["name"]), file_of(message(event))?.0))
}

fn judge(events: &Value) -> Vec<Finding> {
    let told = newest(events, about).into_iter().filter(|(_, event)| event["type"] == "Warning");
    let told = told.map(|((node, file), event)| {
        let why = file_of(message(event)).map_or("", |(_, why)| why);
        let what = format!("a manifest on {node} is not applied: {file}, {why}");
        Finding::new(what, format!("on {node}: mend {file}, which is applied once it is saved, or remove it"))
    });
    told.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_file_is_told_until_it_is_in_order() {
        let event = |second: u8, kind: &str, message: &str| {
            let time = format!("2026-06-01T00:00:0{second}Z");
            json!({"involvedObject": {"name": "one"}, "type": kind, "lastTimestamp": time, "message": message})
        };
        let mut events = vec![
            event(2, "Warning", "/m/a.yaml: line 3: Pod a: refused"),
            event(1, "Warning", "/m/a.yaml: line 1: not YAML"),
            event(1, "Warning", "(combined from similar events): /m/b.yaml: no"),
            event(1, "Normal", "/m/b.yaml: nothing of it waits any more"),
        ];
        let found = judge(&json!({"items": events}));
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].what, "a manifest on one is not applied: /m/a.yaml, line 3: Pod a: refused");
        events.push(event(3, "Normal", "/m/a.yaml: nothing of it waits any more"));
        assert!(judge(&json!({"items": events})).is_empty() && judge(&Value::Null).is_empty());
    }
}
