//! The storage quota. All objects are kept in memory, so their total size is limited
//! ([`crate::support::limits::Limits::stored`]), as with etcd's `--quota-backend-bytes`. At the limit nothing may grow,
//! but objects can still be read and deleted.
//!
//! An object counts as its JSON, and a namespaced one also as half of its
//! [decoded size](crate::persistence::cache::decoded_size). The server's memory then grows by up to twice the usage.
//!
//! The quota is shared like [`crate::support::memory_budget`]: a namespace may use at most three times the space that
//! remains free, so that one namespace cannot starve the others. Each cluster-scoped kind counts like a separate
//! namespace, even if a namespace has the same name.
//!
//! Checked before each write, except for deletes and the server's own additions (a binding, an eviction's condition).
//! Concurrent writes in flight are not counted; [`crate::support::memory_budget`] limits those.

use std::collections::BTreeSet;

use objects::status::{Reason, Status};
use serde_json::Value;

use crate::{
    access::authn::{
        User,
        user::{INTERNAL, MASTERS, NODES},
    },
    persistence::cache::decoded_size::{DecodedForm, size_of_lists},
    state::{ServerState, alloc::PORTS, request_scope::RequestScope},
    support::keys,
};

/// The largest decoded size of one object. Controllers and nodes make further copies of an object that they work on.
const MAX_DECODED_BYTES: usize = 16 << 20;
/// The part of the decoded size that counts.
const DECODED_DIVISOR: u64 = 2;

/// The part of the quota that is in use.
pub(crate) fn used(state: &ServerState) -> u64 {
    state.config.store.live_bytes("").0 + state.watch_cache.decoded_bytes(None) / DECODED_DIVISOR
}

/// Rejects a write that exceeds the quota. `new` is the object's JSON, and `old` its previous JSON if it existed.
pub(crate) fn check(
    state: &ServerState,
    user: &User,
    scope: &RequestScope<'_>,
    old: Option<&[u8]>,
    new: &[u8],
) -> Result<(), Status> {
    if is_exempt(user, scope, old.is_some()) {
        return Ok(());
    }
    let more = if scope.namespace.is_empty() {
        new.len().saturating_sub(old.map_or(0, <[u8]>::len)) as u64
    } else {
        growth(state.watch_cache.for_resource(&scope.resource)?.projector().decoded_form, old, new)?
    };
    if more == 0 {
        return Ok(());
    }

    let owner: &str = if scope.namespace.is_empty() { &scope.resource.kind.plural } else { scope.namespace };
    let bound = state.config.limits.stored;
    let decoded = |namespace| state.watch_cache.decoded_bytes(namespace) / DECODED_DIVISOR;
    let (stored, named) = state.config.store.live_bytes(scope.namespace);
    let all_decoded = decoded(None);
    let all = stored + all_decoded;
    // This is an upper bound for the namespace's usage. That is almost always enough, without checking each kind.
    if !scope.namespace.is_empty() && fits(bound, all, named + all_decoded, more) {
        return Ok(());
    }
    let own = usage(state, scope, named) + decoded(Some(scope.namespace));
    if fits(bound, all, own, more) {
        return Ok(());
    }
    // The status code and the message prefix are what upstream returns when etcd is full.
    let message = format!(
        "etcdserver: mvcc: database space exceeded: stored objects use {} of {} MiB, {} of them in {owner:?}: \
         delete objects, or give the server more memory",
        all >> 20,
        bound >> 20,
        own >> 20
    );
    Err(Status::custom(500, Reason::Unknown, message))
}

/// Rejects an object whose decoding would take too much memory. `old` is its previous version.
pub(crate) fn check_before_decoding(
    user: &User,
    scope: &RequestScope<'_>,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), Status> {
    if scope.resource.kind.custom || user.in_group(MASTERS) {
        return Ok(());
    }
    let size = size_of_lists(new);
    if size > MAX_DECODED_BYTES && old.is_none_or(|old| size > size_of_lists(old)) {
        return Err(too_large(size));
    }
    Ok(())
}

fn too_large(decoded: usize) -> Status {
    Status::too_large(&format!(
        "the object would need {} MiB of the server's memory, but the limit is {} MiB: use fewer list items and keys",
        decoded.div_ceil(1 << 20),
        MAX_DECODED_BYTES >> 20
    ))
}

/// The usage that a write of a namespaced object adds.
fn growth(form: DecodedForm, old: Option<&[u8]>, new: &[u8]) -> Result<u64, Status> {
    let old_decoded = old.map_or(0, |old| form.size(old));
    let new_decoded = form.size(new);
    if new_decoded > MAX_DECODED_BYTES.max(old_decoded) {
        return Err(too_large(new_decoded));
    }
    let usage = |json: usize, decoded: usize| json as u64 + decoded as u64 / DECODED_DIVISOR;
    Ok(usage(new.len(), new_decoded).saturating_sub(usage(old.map_or(0, <[u8]>::len), old_decoded)))
}

/// The stored bytes of the namespace or cluster-scoped kind of this request. `named` is the size of all keys under the
/// namespace's name.
fn usage(state: &ServerState, scope: &RequestScope<'_>, named: u64) -> u64 {
    let store = &state.config.store;
    let of_kind = |prefix: &str| store.live_bytes_at(keys::collection(prefix, "").trim_end_matches('/'));
    if scope.namespace.is_empty() {
        return of_kind(scope.resource.prefix());
    }
    let table = state.registry.load();
    let prefixes = table.rows().iter().map(|row| row.prefix()).chain([PORTS]);
    let others: u64 = prefixes_named(prefixes, scope.namespace).into_iter().map(of_kind).sum();
    named.saturating_sub(others)
}

/// The storage prefixes whose last segment equals this name, so that their keys look like a namespace's.
fn prefixes_named<'p>(prefixes: impl Iterator<Item = &'p str>, name: &str) -> BTreeSet<&'p str> {
    prefixes.filter(|prefix| prefix.rsplit('/').next() == Some(name)).collect()
}

/// Whether a write is exempt. Administrators must be able to repair the cluster. Controllers need their Leases, and
/// deletions complete only if nodes and controllers can update existing objects.
fn is_exempt(user: &User, scope: &RequestScope<'_>, is_update: bool) -> bool {
    let is_controller = matches!(user.name.as_str(), "system:kube-controller-manager" | "system:kube-scheduler");
    let is_node = user.in_group(NODES);
    let is_lease = scope.resource.is("coordination.k8s.io", "leases");
    user.in_group(MASTERS)
        || is_lease && (is_controller || is_node || user.name.starts_with(INTERNAL))
        || is_update && (is_controller || scope.subresource == "status" && is_node)
}

fn fits(bound: u64, all: u64, own: u64, more: u64) -> bool {
    bound.checked_sub(all + more).is_some_and(|left| own + more <= left.saturating_mul(3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_may_have_the_name_of_a_kind() {
        let prefixes = ["nodes", "pods", "metrics.example.com/nodes", "nodes", "apps/deployments"];
        let found = prefixes_named(prefixes.into_iter(), "nodes");
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["metrics.example.com/nodes", "nodes"]);
    }

    #[test]
    fn full_namespace_leaves_space_for_others() {
        let filled = (0..).find(|own| !fits(1000, *own, *own, 1)).unwrap();
        assert_eq!(filled, 750);
        assert!(fits(1000, filled, 0, 180) && !fits(1000, filled, 0, 190));
        assert!(!fits(1000, 1001, 0, 1), "more is stored than may be");
    }
}
