//! Estimates a request's memory before it executes: the JSON trees of its body, and of the stored objects that it
//! modifies or returns in a different format.

use std::sync::Arc;

use bytes::Bytes;
use objects::status::Status;
use storage::RangeRequest;

use super::work_estimator::page_size;
use crate::{
    persistence::{cache::CacheEntry, convert, crd::converter, registry::Resource},
    support::{
        keys,
        memory_budget::{MAX_ESTIMATE, check_depth, json_tree_size, tree_of},
        negotiate::{self, BodyKind, Encoding, View},
        path::ResourcePath,
    },
    verbs::request_context::RequestContext,
};

/// The number of trees that coexist during server-side apply with a conversion webhook, because fields applied in
/// another version are looked up in both.
const CONVERTED_APPLY_TREES: usize = 6;

/// Estimates the memory of a resource request with this complete body.
pub(super) fn estimate(
    call: &RequestContext,
    at: &ResourcePath<'_>,
    verb: &str,
    body: &Bytes,
) -> Result<usize, Status> {
    let kind = negotiate::body_kind(call.headers());
    let sent = tree_of(kind, body);
    if sent > MAX_ESTIMATE {
        // The estimate counts all levels. But a body with too many is malformed, and not too large.
        check_depth(body)?;
    }

    let resource = call.api.registry.load().find(at.group_version, at.resource).cloned();
    let Some(resource) = resource.filter(|resource| resource.kind.is_stored()) else { return Ok(sent) };
    let stored = match verb {
        "patch" if kind == Some(BodyKind::ApplyPatch) && converter::is_needed(&resource) => {
            apply_size(object_size(call, at, &resource))
        }
        "update" | "patch" => object_size(call, at, &resource),
        // Capped, so that every stored object can be deleted.
        "delete" => object_size(call, at, &resource).min(MAX_ESTIMATE),
        "get" if !is_direct(call, &resource)? => object_size(call, at, &resource),
        "list" if is_built_in_memory(call, &resource)? => list_size(call, at, &resource),
        "list" => largest_item_size(call, at, &resource),
        _ => 0,
    };
    Ok(sent + stored)
}

fn is_direct(call: &RequestContext, resource: &Resource) -> Result<bool, Status> {
    let form = negotiate::response_format(call.headers(), &call.query, !resource.kind.custom)?;
    let is_written = form.view == View::Full && matches!(form.encoding, Encoding::Json | Encoding::Protobuf);
    Ok(is_written && convert::is_spliced(resource))
}

/// Whether a list is built as one document (human-readable and beta formats) instead of item by item.
fn is_built_in_memory(call: &RequestContext, resource: &Resource) -> Result<bool, Status> {
    let form = negotiate::response_format(call.headers(), &call.query, !resource.kind.custom)?;
    Ok(form.beta || matches!(form.encoding, Encoding::PrettyJson | Encoding::Yaml))
}

fn object_size(call: &RequestContext, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    let namespace = if resource.kind.is_namespaced() { &*at.namespace } else { "" };
    let request = RangeRequest::key(keys::object(resource.prefix(), namespace, &at.name));
    let range = call.api.config.store.range(&request);
    range.ok().and_then(|range| range.kvs.first().map(|kv| json_tree_size(&kv.value))).unwrap_or(0)
}

fn apply_size(tree: usize) -> usize {
    // Capped, so that apply is never rejected for an object that could be updated in another way.
    tree.max((tree * CONVERTED_APPLY_TREES).min(MAX_ESTIMATE))
}

/// Capped, so that no list is rejected for its size; the largest run one at a time.
fn list_size(call: &RequestContext, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    listed_entries(call, at, resource).iter().map(|entry| json_tree_size(&entry.value)).sum::<usize>().min(MAX_ESTIMATE)
}

/// A streamed list holds one tree at a time, plus a copy for comparison, and only for items that need conversion.
fn largest_item_size(call: &RequestContext, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    if convert::is_spliced(resource) {
        return 0;
    }
    let entries = listed_entries(call, at, resource);
    let trees = entries
        .iter()
        .filter(|entry| convert::needs_parsing(resource, entry))
        .map(|entry| json_tree_size(&entry.value));
    trees.max().map_or(0, |largest| (2 * largest).min(MAX_ESTIMATE))
}

/// The entries that a list may return.
fn listed_entries(call: &RequestContext, at: &ResourcePath<'_>, resource: &Resource) -> Vec<Arc<CacheEntry>> {
    let Ok(cache) = call.api.watch_cache.for_resource(resource) else { return Vec::new() };
    let namespace = if resource.kind.is_namespaced() { &*at.namespace } else { "" };
    let mut entries = cache.list(namespace, |_| true).entries;
    entries.truncate(page_size(&call.query));
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_with_conversion_reserves_memory_for_both_versions() {
        let trees = [0, 1 << 20, MAX_ESTIMATE / 2, MAX_ESTIMATE + 1];
        assert_eq!(trees.map(apply_size), [0, CONVERTED_APPLY_TREES << 20, MAX_ESTIMATE, MAX_ESTIMATE + 1]);
    }
}
