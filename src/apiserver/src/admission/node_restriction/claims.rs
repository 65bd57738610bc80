//! Records when a node began to report each of its IP addresses and its WireGuard key. If two nodes report the same
//! value, [`objects::nodes::claims`] gives it to the one that was first. No client can change the record.

use k8s_openapi::api::core::v1::Node;
use objects::{
    nodes::{WIREGUARD, claims},
    status::Status,
    strategy::Draft,
};
use serde_json::Value;

use super::{AdmissionContext, addresses::addresses};

/// Brings the record up to date. It starts with a node's first new value, so Nodes that only others write have none.
pub(crate) fn mutate(review: &AdmissionContext<'_>, draft: &mut Draft) -> Result<(), Status> {
    let object = draft.view()?;
    let stored = review.old.and_then(|old| annotation(old, claims::ANNOTATION));

    let mut revisions = claims::Revisions::new();
    if stored.is_some() || review.user.node_name().is_some() {
        // An update of the Node itself keeps the stored status, whatever the request contains.
        let status_source = match review.old {
            Some(old) if review.scope.subresource.is_empty() => old,
            _ => object,
        };
        let before = review.old.map(|old| entries(old, old)).unwrap_or_default();
        let recorded = stored.map(claims::parse).unwrap_or_default();
        for entry in entries(status_source, object) {
            if !before.contains(&entry) {
                // Each earlier entry was stored by a write that has raised the revision since.
                revisions.insert(entry, review.api.config.store.revision() + 1);
            } else if let Some(revision) = recorded.get(&entry) {
                revisions.insert(entry, *revision);
            }
        }
    }

    let wanted =
        if revisions.is_empty() { None } else { Some(serde_json::to_string(&revisions).map_err(Status::internal)?) };
    if annotation(object, claims::ANNOTATION) != wanted.as_deref() {
        let annotations = draft.edit::<Node>()?.metadata.annotations.get_or_insert_default();
        match wanted {
            Some(wanted) => annotations.insert(claims::ANNOTATION.to_owned(), wanted),
            None => annotations.remove(claims::ANNOTATION),
        };
    }
    Ok(())
}

/// The entries for the addresses of one version of a Node and the WireGuard key of another.
fn entries(status_source: &Value, metadata_source: &Value) -> Vec<String> {
    let key = annotation(metadata_source, WIREGUARD).map(|text| claims::wireguard_entry(text).to_owned());
    addresses(status_source).into_iter().map(claims::address_entry).chain(key).collect()
}

fn annotation<'v>(node: &'v Value, name: &str) -> Option<&'v str> {
    node["metadata"]["annotations"][name].as_str()
}
