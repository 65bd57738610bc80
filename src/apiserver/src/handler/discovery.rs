//! Discovery documents, rendered once per registry snapshot and cached as bytes.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Response,
    header::{ACCEPT, CONTENT_TYPE, ETAG, VARY},
};
use objects::{
    discovery::{AggregatedVersion, Root, aggregated, api_versions, group, group_list, resource_list},
    json_text::Members,
    kinds::Catalog,
    status::Status,
};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::Serialize;
use serde_json::Value;

use crate::{
    persistence::registry::{self, RegistrySnapshot},
    support::{
        body::Body,
        negotiate::{self, Encoding},
    },
    verbs::{request_context::RequestContext, respond},
};

/// A rendered document.
#[derive(Clone)]
struct Document {
    bytes: Bytes,
    content_type: HeaderValue,
    etag: HeaderValue,
}

impl Document {
    fn new(bytes: Vec<u8>, content_type: HeaderValue) -> Result<Document, Status> {
        let hash: String = digest(&SHA256, &bytes).as_ref().iter().map(|byte| format!("{byte:02X}")).collect();
        let etag = HeaderValue::from_str(&format!("\"{hash}\"")).map_err(Status::internal)?;
        Ok(Document { bytes: bytes.into(), content_type, etag })
    }
}

#[derive(Default)]
struct Rendered {
    /// The registry snapshot that the documents describe.
    table: Option<Arc<RegistrySnapshot>>,
    by_key: HashMap<String, Document>,
}

/// The cached documents of the current registry snapshot.
#[derive(Default)]
pub(crate) struct DiscoveryCache {
    rendered: Mutex<Rendered>,
}

impl DiscoveryCache {
    /// The document under `key`, rendered on a cache miss.
    fn get(
        &self,
        table: &Arc<RegistrySnapshot>,
        key: &str,
        content_type: &'static str,
        render: impl FnOnce() -> Option<Result<Vec<u8>, serde_json::Error>>,
    ) -> Result<Document, Status> {
        let mut rendered = self.rendered.lock();
        if !rendered.table.as_ref().is_some_and(|known| Arc::ptr_eq(known, table)) {
            *rendered = Rendered { table: Some(table.clone()), by_key: HashMap::new() };
        }
        if let Some(document) = rendered.by_key.get(key) {
            return Ok(document.clone());
        }
        let bytes = render().ok_or_else(Status::unknown_path)?.map_err(Status::internal)?;
        let document = Document::new(bytes, HeaderValue::from_static(content_type))?;
        rendered.by_key.insert(key.to_owned(), document.clone());
        Ok(document)
    }
}

/// The catalog with the custom resources of a registry snapshot.
pub(crate) fn catalog(table: &RegistrySnapshot) -> Catalog<'_> {
    Catalog::new(table.rows().iter().map(|row| &row.kind).filter(|kind| kind.custom))
}

/// `/apis` including the aggregated groups, given in the requested format with their priorities. Not cached, because
/// these groups change independently of the registry.
pub(crate) fn root_with(
    documents: &DiscoveryCache,
    call: &RequestContext,
    others: &[(i64, Value)],
) -> Result<Response<Body>, Status> {
    let own = root(documents, call, &call.api.registry.table(), "apis")?;
    let bytes = merge_group_lists(&own.bytes, others).map_err(Status::internal)?;
    respond_with(call, &Document::new(bytes, own.content_type)?)
}

/// The name of a group in either discovery format.
fn name_of(group: &Value) -> &str {
    group["name"].as_str().or_else(|| group["metadata"]["name"].as_str()).unwrap_or_default()
}

/// Merges local and aggregated groups by priority, because clients resolve an ambiguous name to the first group that
/// has it. In a shared group, local versions come first.
fn merge_group_lists(own: &[u8], others: &[(i64, Value)]) -> Result<Vec<u8>, serde_json::Error> {
    let list = Members::parse(own)?;
    let groups = list.array(if list.get("items").is_some() { "items" } else { "groups" })?;
    let mut rest: BTreeMap<&str, &(i64, Value)> = others.iter().map(|other| (name_of(&other.1), other)).collect();
    let mut all: Vec<(i64, Cow<'_, str>)> = Vec::with_capacity(groups.len() + others.len());
    for group in groups.into_iter().map(String::from_utf8_lossy) {
        // The first `name` in a group entry is the group's own.
        let name = group.split('"').skip_while(|text| *text != "name").nth(2).unwrap_or_default();
        let priority = registry::group_priority(name);
        all.push(match rest.remove(name) {
            Some((other, more)) => {
                let whole = with_versions(serde_json::from_str(&group)?, more);
                (priority.max(*other), whole.to_string().into())
            }
            None => (priority, group),
        });
    }
    all.extend(rest.into_values().map(|(priority, group)| (*priority, group.to_string().into())));
    all.sort_by_key(|(priority, _)| Reverse(*priority));
    let all: Vec<Cow<'_, str>> = all.into_iter().map(|(_, group)| group).collect();
    let begin = own.split(|byte| *byte == b'[').next().unwrap_or_default();
    Ok([begin, b"[", all.join(",").as_bytes(), b"]}"].concat())
}

/// Appends the aggregated versions to a group.
pub(crate) fn with_versions(mut group: Value, other: &Value) -> Value {
    if let (Some(versions), Some(more)) = (group["versions"].as_array_mut(), other["versions"].as_array()) {
        versions.extend_from_slice(more);
    }
    group
}

fn root(
    documents: &DiscoveryCache,
    call: &RequestContext,
    table: &Arc<RegistrySnapshot>,
    root: &str,
) -> Result<Document, Status> {
    match aggregated_version(call.headers()) {
        Some(version) => {
            let (key, which) = if root == "api" { ("agg-api", Root::Api) } else { ("agg-apis", Root::Apis) };
            let key = format!("{key}-{}", version.content_type());
            documents.get(table, &key, version.content_type(), || {
                Some(serde_json::to_vec(&aggregated(&catalog(table), which, version)))
            })
        }
        None if root == "api" => {
            // The advertised address can change at runtime.
            let address = call.api.advertise.borrow().to_string();
            let key = format!("api-{address}");
            documents.get(table, &key, JSON, || Some(serde_json::to_vec(&api_versions(address))))
        }
        None => documents.get(table, "apis", JSON, || Some(serde_json::to_vec(&group_list(&catalog(table))))),
    }
}

/// Serves the discovery paths: `/api`, `/apis` and their groups and versions.
pub(crate) fn dispatch(
    documents: &DiscoveryCache,
    call: &RequestContext,
    path: &str,
) -> Result<Response<Body>, Status> {
    let table = call.api.registry.table();
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let document = match parts.as_slice() {
        [which @ ("api" | "apis")] => root(documents, call, &table, which)?,
        ["api", version] => documents.get(&table, path, JSON, || json(resource_list(&catalog(&table), "", version)))?,
        ["apis", name] => documents.get(&table, path, JSON, || json(group(&catalog(&table), name)))?,
        ["apis", name, version] => {
            documents.get(&table, path, JSON, || json(resource_list(&catalog(&table), name, version)))?
        }
        _ => return Err(Status::unknown_path()),
    };
    respond_with(call, &document)
}

const JSON: &str = "application/json";

fn json(document: Option<impl Serialize>) -> Option<Result<Vec<u8>, serde_json::Error>> {
    document.map(|document| serde_json::to_vec(&document))
}

/// The aggregated discovery version, if the client prefers one to plain JSON.
pub(crate) fn aggregated_version(headers: &HeaderMap) -> Option<AggregatedVersion> {
    let accept = headers.get(ACCEPT)?.to_str().ok()?;
    for alternative in accept.split(',') {
        let has = |text: &str| alternative.split(';').any(|part| part.trim() == text);
        if has("as=APIGroupDiscoveryList") && has("g=apidiscovery.k8s.io") && has(JSON) {
            if has("v=v2") {
                return Some(AggregatedVersion::V2);
            }
            if has("v=v2beta1") {
                return Some(AggregatedVersion::V2Beta1);
            }
        } else if alternative.trim() == JSON {
            return None;
        }
    }
    None
}

/// Responds in the requested encoding. Aggregated discovery exists only as JSON and has already been negotiated.
fn respond_with(call: &RequestContext, document: &Document) -> Result<Response<Body>, Status> {
    if document.content_type != JSON {
        return Ok(send(call.headers(), document));
    }
    let encoding = negotiate::whole(call.headers(), &call.query)?;
    let content_type = match encoding {
        // Protobuf clients check the response's content type, so JSON works for them.
        Encoding::Json | Encoding::Protobuf => return Ok(send(call.headers(), document)),
        Encoding::PrettyJson => JSON,
        Encoding::Yaml => "application/yaml",
    };
    let value: Value = serde_json::from_slice(&document.bytes).map_err(Status::internal)?;
    let bytes = respond::encode(&value, encoding)?;
    Ok(send(call.headers(), &Document::new(bytes, HeaderValue::from_static(content_type))?))
}

fn send(headers: &HeaderMap, document: &Document) -> Response<Body> {
    let same = respond::etag_matches(headers, &document.etag);
    let mut response = Response::new(if same { Body::Empty } else { Body::Full(document.bytes.clone()) });
    if same {
        *response.status_mut() = http::StatusCode::NOT_MODIFIED;
    }
    response.headers_mut().insert(CONTENT_TYPE, document.content_type.clone());
    response.headers_mut().insert(ETAG, document.etag.clone());
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    response
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sorts_aggregated_groups_by_priority() {
        let own =
            br#"{"kind":"List","groups":[{"name":"apps","versions":["a"]},{"name":"b.example","versions":["b"]}]}"#;
        let group = |name: &str| json!({"name": name, "versions": ["other"]});
        let others = [(1500, group("c.example")), (1000, group("b.example")), (100, group("a.example"))];
        let all: Value = serde_json::from_slice(&merge_group_lists(own, &others).unwrap()).unwrap();
        let names: Vec<&str> = all["groups"].as_array().unwrap().iter().map(name_of).collect();
        assert_eq!(names, ["apps", "c.example", "b.example", "a.example"]);
        assert_eq!((&all["kind"], &all["groups"][2]["versions"]), (&json!("List"), &json!(["b", "other"])));
    }
}
