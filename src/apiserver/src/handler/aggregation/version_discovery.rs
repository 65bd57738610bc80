//! Converts the APIResourceList of an extension API server to an entry of aggregated discovery. The list has an entry
//! for each subresource, and aggregated discovery nests subresources in their parent. No entry is lost in the conversion.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::remote::DiscoveredResources;

/// Builds the APIVersionDiscovery of a group version.
pub(super) fn convert(group: &str, version: &str, listed: &DiscoveredResources) -> Value {
    let mut resources = Vec::new();
    let mut subresources: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for resource in &listed.resources {
        match text(resource, "name").split_once('/') {
            Some((parent, _)) => subresources.entry(parent).or_default().push(resource),
            None => resources.push(resource_entry(group, version, resource)),
        }
    }

    let nested = |children: &[&Value]| children.iter().map(|child| subresource_entry(group, version, child)).collect();
    for entry in &mut resources {
        if let Some(children) = subresources.remove(text(entry, "resource")) {
            entry["subresources"] = nested(&children);
        }
    }

    for (parent, children) in subresources {
        // A custom metrics adapter lists only subresources, such as `pods/http_requests`. Like upstream, give them a
        // parent without a kind, which clients do not treat as a resource.
        let placeholder = json!({"name": parent, "namespaced": children[0]["namespaced"]});
        let mut entry = resource_entry(group, version, &placeholder);
        entry["subresources"] = nested(&children);
        resources.push(entry);
    }

    let freshness = if listed.is_current { "Current" } else { "Stale" };
    json!({"version": version, "resources": resources, "freshness": freshness})
}

fn resource_entry(group: &str, version: &str, resource: &Value) -> Value {
    let mut entry = json!({
        "resource": text(resource, "name"),
        "responseKind": response_kind(group, version, resource),
        "scope": if resource["namespaced"] == true { "Namespaced" } else { "Cluster" },
        "singularResource": text(resource, "singularName"),
        "verbs": verbs(resource),
    });

    for field in ["shortNames", "categories"] {
        if resource[field].is_array() {
            entry[field] = resource[field].clone();
        }
    }

    entry
}

fn subresource_entry(group: &str, version: &str, resource: &Value) -> Value {
    let name = text(resource, "name").split_once('/').map(|(_, name)| name);
    json!({"subresource": name, "responseKind": response_kind(group, version, resource), "verbs": verbs(resource)})
}

/// client-go skips an entry only if its group, version and kind are all empty.
fn response_kind(group: &str, version: &str, resource: &Value) -> Value {
    let kind = text(resource, "kind");
    if kind.is_empty() {
        return json!({"group": "", "version": "", "kind": ""});
    }

    let named = |field| Some(text(resource, field)).filter(|name| !name.is_empty());
    json!({"group": named("group").unwrap_or(group), "version": named("version").unwrap_or(version), "kind": kind})
}

/// Always a list. Go servers send null for no verbs, which would make kube-rs reject the whole document.
fn verbs(resource: &Value) -> Vec<Value> {
    resource["verbs"].as_array().cloned().unwrap_or_default()
}

fn text<'r>(resource: &'r Value, field: &str) -> &'r str {
    resource[field].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(resources: &[Value], is_current: bool) -> Value {
        convert("example.com", "v1", &DiscoveredResources { resources: resources.to_vec(), is_current })
    }

    #[test]
    fn nests_subresources_in_their_parent() {
        let resources = [
            json!({"name": "flunders/status", "kind": "Flunder", "verbs": ["update"]}),
            json!({"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get"]}),
        ];

        let version = converted(&resources, false);

        let kind = json!({"group": "example.com", "version": "v1", "kind": "Flunder"});
        let flunders = json!({
            "resource": "flunders",
            "responseKind": kind,
            "scope": "Namespaced",
            "singularResource": "flunder",
            "verbs": ["get"],
            "subresources": [{"subresource": "status", "responseKind": kind, "verbs": ["update"]}],
        });
        assert_eq!(version, json!({"version": "v1", "resources": [flunders], "freshness": "Stale"}));
    }

    #[test]
    fn subresources_without_a_parent_get_one_without_a_kind() {
        let metric = |name: &str, namespaced: bool| json!({"name": name, "namespaced": namespaced, "kind": "MetricValueList", "verbs": ["get"]});
        let resources = [metric("pods/requests", true), metric("nodes/load", false), metric("pods/errors", true)];

        let version = converted(&resources, true);

        let kind = json!({"group": "example.com", "version": "v1", "kind": "MetricValueList"});
        let nested = |name: &str| json!({"subresource": name, "responseKind": kind, "verbs": ["get"]});
        let parent = |name: &str, scope: &str, subresources: Vec<Value>| {
            json!({
                "resource": name,
                "responseKind": {"group": "", "version": "", "kind": ""},
                "scope": scope,
                "singularResource": "",
                "verbs": [],
                "subresources": subresources,
            })
        };
        let nodes = parent("nodes", "Cluster", vec![nested("load")]);
        let pods = parent("pods", "Namespaced", vec![nested("requests"), nested("errors")]);
        assert_eq!(version["resources"], json!([nodes, pods]));
    }

    #[test]
    fn null_verbs_become_an_empty_list() {
        let version = converted(&[json!({"name": "flunders", "kind": "Flunder", "verbs": null})], true);

        assert_eq!(version["resources"][0]["verbs"], json!([]));
    }
}
