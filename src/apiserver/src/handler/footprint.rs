//! What a request is going to take in memory, from what is known before it is carried out: the trees of its body, and of the
//! stored objects that it changes or shows in another form than they are stored in.

use std::sync::Arc;

use bytes::Bytes;
use objects::status::Status;
use storage::RangeRequest;

use super::width::page;
use crate::{
    plain::{
        keys,
        memory::{ALONE, of_json, tree_of},
        negotiate::{self, BodyKind, Encoding, View},
        path::ResourcePath,
    },
    stored::{cache::Entry, convert, crd::converter, registry::Resource},
    verbs::call::Call,
};

/// Trees of one object that are there together when it is applied where a webhook says how its fields are called: what its manager applied
/// in another version is looked for in both.
const RENAMED: usize = 6;

/// For a request on a resource, whose whole body this is.
pub(super) fn footprint(call: &Call, at: &ResourcePath<'_>, verb: &str, body: &Bytes) -> Result<usize, Status> {
    let kind = negotiate::body_kind(call.headers());
    let sent = tree_of(kind, body);
    let resource = call.api.registry.load().find(at.group_version, at.resource).cloned();
    let Some(resource) = resource.filter(|resource| resource.kind.is_stored()) else { return Ok(sent) };
    let stored = match verb {
        "patch" if kind == Some(BodyKind::ApplyPatch) && converter::is_needed(&resource) => {
            of_applied(of_object(call, at, &resource))
        }
        "update" | "patch" | "delete" => of_object(call, at, &resource),
        "get" if !is_direct(call, &resource)? => of_object(call, at, &resource),
        "list" if is_made_whole(call, &resource)? => of_all(call, at, &resource),
        "list" => of_largest(call, at, &resource),
        _ => 0,
    };
    Ok(sent + stored)
}

fn is_direct(call: &Call, resource: &Resource) -> Result<bool, Status> {
    let form = negotiate::form(call.headers(), &call.query, !resource.kind.custom)?;
    let is_written = form.view == View::Full && matches!(form.encoding, Encoding::Json | Encoding::Protobuf);
    Ok(is_written && convert::is_spliced(resource))
}

/// Lists for people to read are written as one document, and so are those in an older form; all others item by item.
fn is_made_whole(call: &Call, resource: &Resource) -> Result<bool, Status> {
    let form = negotiate::form(call.headers(), &call.query, !resource.kind.custom)?;
    Ok(form.beta || matches!(form.encoding, Encoding::PrettyJson | Encoding::Yaml))
}

fn of_object(call: &Call, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    let namespace = if resource.kind.is_namespaced() { &*at.namespace } else { "" };
    let request = RangeRequest::key(keys::object(resource.prefix(), namespace, &at.name));
    let range = call.api.config.store.range(&request);
    range.ok().and_then(|range| range.kvs.first().map(|kv| of_json(&kv.value))).unwrap_or(0)
}

fn of_applied(tree: usize) -> usize {
    // None is refused that could be changed in another way.
    tree.max((tree * RENAMED).min(ALONE))
}

/// None is refused for its size, but the largest are made one at a time.
fn of_all(call: &Call, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    shown(call, at, resource).iter().map(|entry| of_json(&entry.value)).sum::<usize>().min(ALONE)
}

/// Item by item there is one tree at a time, and a copy to compare it with: of those that do not go out as they are stored.
fn of_largest(call: &Call, at: &ResourcePath<'_>, resource: &Resource) -> usize {
    if convert::is_spliced(resource) {
        return 0;
    }
    let entries = shown(call, at, resource);
    let trees = entries.iter().filter(|entry| convert::takes_tree(resource, entry)).map(|entry| of_json(&entry.value));
    trees.max().map_or(0, |largest| (2 * largest).min(ALONE))
}

/// What a list may show.
fn shown(call: &Call, at: &ResourcePath<'_>, resource: &Resource) -> Vec<Arc<Entry>> {
    let Ok(cache) = call.api.hub.of(resource) else { return Vec::new() };
    let namespace = if resource.kind.is_namespaced() { &*at.namespace } else { "" };
    let mut entries = cache.list(namespace, |_| true).entries;
    entries.truncate(page(&call.query));
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_applied_in_two_versions_takes_room_for_both() {
        let trees = [0, 1 << 20, ALONE / 2, ALONE + 1];
        assert_eq!(trees.map(of_applied), [0, RENAMED << 20, ALONE, ALONE + 1]);
    }
}
