//! Merges the discovery and OpenAPI documents of extension API servers into this server's, by splicing instead of
//! parsing. An unavailable backend is still listed, as stale, and delays clients by at most a few seconds.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use futures::future::join_all;
use http::Response;
use objects::{json_text::Members, status::Status};
use serde_json::{Value, json};

use super::{
    proxy,
    remote::{self, ApiServiceBackend},
    version_discovery,
};
use crate::{
    handler::{
        discovery,
        filter_chain::ApiHandler,
        openapi::{self, DocumentId},
    },
    support::body::Body,
    verbs::{request_context::RequestContext, respond},
};

/// Serves the discovery paths: `/api`, `/apis` and their groups and versions.
pub(crate) async fn discovery(
    handler: &ApiHandler,
    call: &mut RequestContext,
    path: &str,
) -> Result<Response<Body>, Status> {
    let remotes = remote::all(&handler.aggregator, handler)?;
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let of_group =
        |group: &str| remotes.iter().filter(|remote| remote.spec.group == group).cloned().collect::<Vec<_>>();
    match parts.as_slice() {
        _ if remotes.is_empty() => discovery::dispatch(&handler.documents, call, path),
        ["apis"] => {
            let aggregated = discovery::aggregated_version(call.headers()).is_some();
            let more = if aggregated { group_discovery_entries(&remotes).await } else { group_list_entries(&remotes) };
            let priorities = groups(&remotes).into_iter().map(|(_, versions)| remote::group_priority(&versions));
            let more: Vec<(i64, Value)> = priorities.zip(more).collect();
            discovery::root_with(&handler.documents, call, &more)
        }
        ["apis", group] if !of_group(group).is_empty() => {
            let mut document = group_of(group, &of_group(group));
            if let Some(own) = objects::discovery::group(&discovery::catalog(&call.api.registry.table()), group) {
                let own = serde_json::to_value(own).map_err(Status::internal)?;
                document = discovery::with_versions(own, &document);
            }
            document["kind"] = "APIGroup".into();
            document["apiVersion"] = "v1".into();
            respond::value(call, 200, document)
        }
        ["apis", group, version] => match remote::find(&handler.aggregator, handler, &format!("{group}/{version}"))? {
            Some(remote) => Box::pin(proxy::forward_discovery(call, &remote)).await,
            None => discovery::dispatch(&handler.documents, call, path),
        },
        _ => discovery::dispatch(&handler.documents, call, path),
    }
}

/// Groups the backends by API group, keeping their order.
fn groups(remotes: &[Arc<ApiServiceBackend>]) -> Vec<(&str, Vec<Arc<ApiServiceBackend>>)> {
    let mut groups: Vec<(&str, Vec<_>)> = Vec::new();
    for remote in remotes {
        match groups.last_mut() {
            Some((group, versions)) if *group == remote.spec.group => versions.push(remote.clone()),
            _ => groups.push((remote.spec.group.as_str(), vec![remote.clone()])),
        }
    }
    groups
}

/// Builds an entry of an APIGroupList.
fn group_of(group: &str, versions: &[Arc<ApiServiceBackend>]) -> Value {
    let version = |remote: &Arc<ApiServiceBackend>| json!({"groupVersion": remote.group_version(), "version": remote.spec.version});
    let versions: Vec<Value> = versions.iter().map(version).collect();
    json!({"name": group, "preferredVersion": versions.first(), "versions": versions})
}

fn group_list_entries(remotes: &[Arc<ApiServiceBackend>]) -> Vec<Value> {
    groups(remotes).iter().map(|(group, versions)| group_of(group, versions)).collect()
}

/// Builds the entries of an APIGroupDiscoveryList.
async fn group_discovery_entries(remotes: &[Arc<ApiServiceBackend>]) -> Vec<Value> {
    let mut pending = Vec::with_capacity(remotes.len());
    for remote in remotes {
        pending.push(remote.listed());
    }
    let lists = join_all(pending).await;
    let mut lists = lists.into_iter();
    let mut more = Vec::new();
    for (group, versions) in groups(remotes) {
        let described: Vec<Value> = versions
            .iter()
            .zip(lists.by_ref())
            .map(|(remote, listed)| version_discovery::convert(group, &remote.spec.version, &listed))
            .collect();
        more.push(json!({"metadata": {"name": group, "creationTimestamp": null}, "versions": described}));
    }
    more
}

/// Serves `/openapi/...`.
pub(crate) async fn openapi(
    handler: &ApiHandler,
    call: &mut RequestContext,
    path: &str,
) -> Result<Response<Body>, Status> {
    let remotes = remote::all(&handler.aggregator, handler)?;
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    match parts.as_slice() {
        _ if remotes.is_empty() => openapi::dispatch(&handler.open_api, call, path).await,
        ["openapi", "v3"] => {
            let more = remotes.iter().filter(|remote| remote.is_available).map(|remote| {
                let path = format!("apis/{}", remote.group_version());
                format!("\"{path}\":{{\"serverRelativeURL\":\"/openapi/v3/{path}\"}}")
            });
            let more: Vec<String> = more.collect();
            let others = more.iter().cloned().map(Bytes::from).collect();
            openapi::merged(&handler.open_api, call, DocumentId::Index, others, move |own, _| {
                spliced(own, b"}}", &more)
            })
            .await
        }
        ["openapi", "v3", "apis", group, version] => {
            match remote::find(&handler.aggregator, handler, &format!("{group}/{version}"))? {
                Some(remote) => Box::pin(proxy::forward_discovery(call, &remote)).await,
                None => openapi::dispatch(&handler.open_api, call, path).await,
            }
        }
        ["openapi", "v2"] if !openapi::wants_protobuf(call) => {
            let mut pending = Vec::new();
            for remote in remotes.iter().filter(|remote| remote.is_available) {
                pending.push(remote.get("/openapi/v2"));
            }
            let prefixes: Vec<String> =
                remotes.iter().map(|remote| format!("/apis/{}/", remote.group_version())).collect();
            // The prefixes are not a document, but the merged result depends on them.
            let mut others = vec![Bytes::from(prefixes.join(" "))];
            others.extend(join_all(pending).await.into_iter().flatten());
            let merge = move |own: &[u8], others: &[Bytes]| swagger(own, &others[1..], &prefixes);
            openapi::merged(&handler.open_api, call, DocumentId::V2, others, merge).await
        }
        _ => openapi::dispatch(&handler.open_api, call, path).await,
    }
}

/// Inserts members before the suffix `end` of a JSON text, which must already have members there.
fn spliced(own: &[u8], end: &[u8], more: &[String]) -> Vec<u8> {
    let Some(begin) = own.strip_suffix(end).filter(|_| !more.is_empty()) else { return own.to_vec() };
    [begin, b",", more.join(",").as_bytes(), end].concat()
}

/// Adds the backends' paths and missing definitions to a Swagger document.
fn swagger(own: &[u8], others: &[Bytes], prefixes: &[String]) -> Vec<u8> {
    /// The paths and the definitions.
    fn parts(document: &[u8]) -> Option<(Members<'_>, Members<'_>)> {
        let document = Members::parse(document).ok()?;
        document.object("paths").ok().zip(document.object("definitions").ok())
    }
    let member = |name: &str, text| format!("{}:{}", Value::from(name), String::from_utf8_lossy(text));
    const DEFINITIONS_SEPARATOR: &[u8] = b"},\"definitions\":{";
    let at = own.windows(DEFINITIONS_SEPARATOR.len()).position(|window| window == DEFINITIONS_SEPARATOR);
    let (Some(at), Some((Members(own_paths), Members(own_definitions)))) = (at, parts(own)) else {
        return own.to_vec();
    };
    let (head, tail) = own.split_at(at);
    let (mut paths, mut definitions) = (Vec::new(), Vec::new());
    let mut known: HashSet<_> = own_paths.into_keys().chain(own_definitions.into_keys()).collect();
    for (Members(their_paths), Members(their_definitions)) in others.iter().filter_map(|document| parts(document)) {
        for (path, item) in their_paths {
            if prefixes.iter().any(|prefix| path.starts_with(prefix.as_str())) && known.insert(path.clone()) {
                paths.push(member(&path, item));
            }
        }
        for (name, definition) in their_definitions {
            if known.insert(name.clone()) {
                definitions.push(member(&name, definition));
            }
        }
    }
    [spliced(head, b"", &paths), spliced(tail, b"}}", &definitions)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_backend_documents_and_keeps_local_ones() {
        let own = br##"{"swagger":"2.0","paths":{"/api/":{}},"definitions":{"a.Meta":{"x":1}}}"##;
        let other =
            br##"{"paths":{"/apis/m/v1/pods":{"get":{}},"/version":{}},"definitions":{"a.Meta":{"x":2},"m.Pod":{}}}"##;
        let merged =
            swagger(own, &[Bytes::from_static(other), Bytes::from_static(b"<html>")], &["/apis/m/v1/".to_owned()]);
        let merged: Value = serde_json::from_slice(&merged).unwrap();
        assert_eq!(merged["paths"], json!({"/api/": {}, "/apis/m/v1/pods": {"get": {}}}));
        assert_eq!(merged["definitions"], json!({"a.Meta": {"x": 1}, "m.Pod": {}}));
    }
}
