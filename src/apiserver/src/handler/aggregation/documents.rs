//! Discovery and OpenAPI where others serve groups too: this server's own documents with theirs added, spliced and not parsed.
//! One who does not answer is listed all the same, as stale, and keeps nobody waiting for more than a few seconds.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use futures::future::join_all;
use http::Response;
use objects::status::Status;
use serde::Deserialize;
use serde_json::{Value, json, value::RawValue};

use super::{
    pass,
    remote::{self, Listed, Remote},
};
use crate::{
    handler::{
        discovery,
        gate::Gate,
        openapi::{self, Which},
    },
    plain::body::Body,
    verbs::{call::Call, respond},
};

/// Answers `/api`, `/apis` and what lies below them without naming a resource.
pub(crate) async fn discovery(gate: &Gate, call: &mut Call, path: &str) -> Result<Response<Body>, Status> {
    let remotes = remote::all(&gate.aggregator, gate)?;
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let of_group =
        |group: &str| remotes.iter().filter(|remote| remote.spec.group == group).cloned().collect::<Vec<_>>();
    match parts.as_slice() {
        _ if remotes.is_empty() => discovery::dispatch(&gate.documents, call, path),
        ["apis"] => {
            let aggregated = discovery::aggregated_version(call.headers()).is_some();
            let more = if aggregated { described(&remotes).await } else { listed(&remotes) };
            let priorities = groups(&remotes).into_iter().map(|(_, versions)| remote::group_priority(&versions));
            let more: Vec<(i64, Value)> = priorities.zip(more).collect();
            discovery::root_with(&gate.documents, call, &more)
        }
        ["apis", group] if !of_group(group).is_empty() => {
            let mut document = group_of(group, &of_group(group));
            if let Some(own) = objects::discovery::group(&discovery::catalog(&call.api.registry.table()), group) {
                let own = serde_json::to_value(own).map_err(Status::internal)?;
                document = discovery::with_versions(own, &document);
            }
            document["kind"] = "APIGroup".into();
            document["apiVersion"] = "v1".into();
            respond::value(call, 200, &document)
        }
        ["apis", group, version] => match remote::find(&gate.aggregator, gate, &format!("{group}/{version}"))? {
            Some(remote) => Box::pin(pass::pass_on_soon(call, &remote)).await,
            None => discovery::dispatch(&gate.documents, call, path),
        },
        _ => discovery::dispatch(&gate.documents, call, path),
    }
}

/// Remotes by their group, in the order in which groups come first.
fn groups(remotes: &[Arc<Remote>]) -> Vec<(&str, Vec<Arc<Remote>>)> {
    let mut groups: Vec<(&str, Vec<_>)> = Vec::new();
    for remote in remotes {
        match groups.last_mut() {
            Some((group, versions)) if *group == remote.spec.group => versions.push(remote.clone()),
            _ => groups.push((remote.spec.group.as_str(), vec![remote.clone()])),
        }
    }
    groups
}

/// An entry of an APIGroupList.
fn group_of(group: &str, versions: &[Arc<Remote>]) -> Value {
    let version =
        |remote: &Arc<Remote>| json!({"groupVersion": remote.group_version(), "version": remote.spec.version});
    let versions: Vec<Value> = versions.iter().map(version).collect();
    json!({"name": group, "preferredVersion": versions.first(), "versions": versions})
}

fn listed(remotes: &[Arc<Remote>]) -> Vec<Value> {
    groups(remotes).iter().map(|(group, versions)| group_of(group, versions)).collect()
}

/// Entries of an APIGroupDiscoveryList.
async fn described(remotes: &[Arc<Remote>]) -> Vec<Value> {
    let mut asking = Vec::with_capacity(remotes.len());
    for remote in remotes {
        asking.push(remote.listed());
    }
    let lists = join_all(asking).await;
    let mut lists = lists.into_iter();
    let mut more = Vec::new();
    for (group, versions) in groups(remotes) {
        let described: Vec<Value> = versions
            .iter()
            .zip(lists.by_ref())
            .map(|(remote, listed)| version_of(group, &remote.spec.version, &listed))
            .collect();
        more.push(json!({"metadata": {"name": group, "creationTimestamp": null}, "versions": described}));
    }
    more
}

fn version_of(group: &str, version: &str, listed: &Listed) -> Value {
    let text = |of: &Value, name: &str| of[name].as_str().unwrap_or_default().to_owned();
    let kind = |of: &Value| {
        let or = |own: String, usual: &str| if own.is_empty() { usual.to_owned() } else { own };
        json!({"group": or(text(of, "group"), group), "version": or(text(of, "version"), version), "kind": text(of, "kind")})
    };
    // Parts of a resource stand beside it in the list, and below it here.
    let mut parts: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for resource in &listed.resources {
        if let Some((of, part)) = text(resource, "name").split_once('/') {
            let described = json!({"subresource": part, "responseKind": kind(resource), "verbs": resource["verbs"]});
            parts.entry(of.to_owned()).or_default().push(described);
        }
    }
    let mut resources = Vec::new();
    for resource in listed.resources.iter().filter(|resource| !text(resource, "name").contains('/')) {
        let name = text(resource, "name");
        let mut described = json!({
            "resource": name,
            "responseKind": kind(resource),
            "scope": if resource["namespaced"] == true { "Namespaced" } else { "Cluster" },
            "singularResource": text(resource, "singularName"),
            "verbs": resource["verbs"],
        });
        for field in ["shortNames", "categories"] {
            if resource[field].is_array() {
                described[field] = resource[field].clone();
            }
        }
        if let Some(parts) = parts.remove(&name) {
            described["subresources"] = parts.into();
        }
        resources.push(described);
    }
    let freshness = if listed.is_current { "Current" } else { "Stale" };
    json!({"version": version, "resources": resources, "freshness": freshness})
}

/// Answers `/openapi/...`.
pub(crate) async fn openapi(gate: &Gate, call: &mut Call, path: &str) -> Result<Response<Body>, Status> {
    let remotes = remote::all(&gate.aggregator, gate)?;
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    match parts.as_slice() {
        _ if remotes.is_empty() => openapi::dispatch(&gate.open_api, call, path).await,
        ["openapi", "v3"] => {
            let more = remotes.iter().filter(|remote| remote.is_available).map(|remote| {
                let path = format!("apis/{}", remote.group_version());
                format!("\"{path}\":{{\"serverRelativeURL\":\"/openapi/v3/{path}\"}}")
            });
            let more: Vec<String> = more.collect();
            let others = more.iter().cloned().map(Bytes::from).collect();
            openapi::merged(&gate.open_api, call, Which::Index, others, move |own, _| spliced(own, b"}}", &more)).await
        }
        ["openapi", "v3", "apis", group, version] => {
            match remote::find(&gate.aggregator, gate, &format!("{group}/{version}"))? {
                Some(remote) => Box::pin(pass::pass_on_soon(call, &remote)).await,
                None => openapi::dispatch(&gate.open_api, call, path).await,
            }
        }
        ["openapi", "v2"] if !openapi::wants_protobuf(call) => {
            let mut asking = Vec::new();
            for remote in remotes.iter().filter(|remote| remote.is_available) {
                asking.push(remote.get("/openapi/v2"));
            }
            let prefixes: Vec<String> =
                remotes.iter().map(|remote| format!("/apis/{}/", remote.group_version())).collect();
            // No document, but what is taken of them depends on it.
            let mut others = vec![Bytes::from(prefixes.join(" "))];
            others.extend(join_all(asking).await.into_iter().flatten());
            let merge = move |own: &[u8], others: &[Bytes]| swagger(own, &others[1..], &prefixes);
            openapi::merged(&gate.open_api, call, Which::V2, others, merge).await
        }
        _ => openapi::dispatch(&gate.open_api, call, path).await,
    }
}

/// A JSON text that ends with `end`, with more members before that. It has some already.
fn spliced(own: &[u8], end: &[u8], more: &[String]) -> Vec<u8> {
    let Some(begin) = own.strip_suffix(end).filter(|_| !more.is_empty()) else { return own.to_vec() };
    [begin, b",", more.join(",").as_bytes(), end].concat()
}

/// A Swagger document with the paths of others, and those of their definitions that it lacks.
fn swagger(own: &[u8], others: &[Bytes], prefixes: &[String]) -> Vec<u8> {
    #[derive(Deserialize)]
    struct Document<'d> {
        #[serde(borrow, default)]
        paths: BTreeMap<String, &'d RawValue>,
        #[serde(borrow, default)]
        definitions: BTreeMap<String, &'d RawValue>,
    }
    const BETWEEN: &[u8] = b"},\"definitions\":{";
    let at = own.windows(BETWEEN.len()).position(|window| window == BETWEEN);
    let (Some(at), Ok(ours)) = (at, serde_json::from_slice::<Document<'_>>(own)) else { return own.to_vec() };
    let (head, tail) = own.split_at(at);
    let (mut paths, mut definitions) = (Vec::new(), Vec::new());
    let mut known: HashSet<String> = ours.paths.into_keys().chain(ours.definitions.into_keys()).collect();
    for document in others.iter().filter_map(|document| serde_json::from_slice::<Document<'_>>(document).ok()) {
        for (path, item) in document.paths {
            if prefixes.iter().any(|prefix| path.starts_with(prefix.as_str())) && known.insert(path.clone()) {
                paths.push(format!("{}:{item}", Value::from(path)));
            }
        }
        for (name, definition) in document.definitions {
            if known.insert(name.clone()) {
                definitions.push(format!("{}:{definition}", Value::from(name)));
            }
        }
    }
    [spliced(head, b"", &paths), spliced(tail, b"}}", &definitions)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_of_others_are_added_and_ours_stay() {
        let own = br##"{"swagger":"2.0","paths":{"/api/":{}},"definitions":{"a.Meta":{"x":1}}}"##;
        let other =
            br##"{"paths":{"/apis/m/v1/pods":{"get":{}},"/version":{}},"definitions":{"a.Meta":{"x":2},"m.Pod":{}}}"##;
        let merged =
            swagger(own, &[Bytes::from_static(other), Bytes::from_static(b"<html>")], &["/apis/m/v1/".to_owned()]);
        let merged: Value = serde_json::from_slice(&merged).unwrap();
        assert_eq!(merged["paths"], json!({"/api/": {}, "/apis/m/v1/pods": {"get": {}}}));
        assert_eq!(merged["definitions"], json!({"a.Meta": {"x": 1}, "m.Pod": {}}));
    }

    #[test]
    fn parts_stand_below_their_resource_in_aggregated_discovery() {
        let resources = json!([
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get"]},
            {"name": "flunders/status", "kind": "Flunder", "verbs": ["update"]},
        ]);
        let listed = Listed { resources: resources.as_array().unwrap().clone(), is_current: false };
        let version = version_of("wardle.example.com", "v1", &listed);
        assert_eq!((&version["freshness"], version["resources"].as_array().unwrap().len()), (&json!("Stale"), 1));
        let resource = &version["resources"][0];
        assert_eq!((&resource["scope"], &resource["responseKind"]["version"]), (&json!("Namespaced"), &json!("v1")));
        assert_eq!(resource["subresources"][0]["subresource"], "status");
    }
}
