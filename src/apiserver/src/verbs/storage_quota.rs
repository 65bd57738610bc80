//! The storage quota. All objects are kept in memory, so their total size is limited
//! ([`crate::support::limits::Limits::stored`]), as with etcd's `--quota-backend-bytes`. At the limit nothing may grow,
//! but objects can still be read and deleted.
//!
//! The quota is shared like [`crate::support::memory_budget`]: a namespace may use at most three times the space that
//! remains free, so that one namespace cannot starve the others. Each cluster-scoped kind counts like a separate
//! namespace, even if a namespace has the same name.
//!
//! Checked before each write, except for deletes and the server's own additions (a binding, an eviction's condition).
//! Concurrent writes in flight are not counted; [`crate::support::memory_budget`] limits those.

use std::collections::BTreeSet;

use objects::status::{Reason, Status};

use crate::{
    access::authn::{
        User,
        user::{INTERNAL, MASTERS, NODES},
    },
    state::{ServerState, alloc::PORTS, request_scope::RequestScope},
    support::keys,
};

/// A Lease up to this size can always be renewed or taken over.
const MAX_EXEMPT_LEASE_BYTES: usize = 4 << 10;

/// Rejects a write that exceeds the quota. `new` is the object's size, and `old` its previous size if it existed.
pub(crate) fn check(
    state: &ServerState,
    user: &User,
    scope: &RequestScope<'_>,
    old: Option<usize>,
    new: usize,
) -> Result<(), Status> {
    let more = new.saturating_sub(old.unwrap_or(0)) as u64;
    if more == 0 || is_exempt(user, scope, old.map(|_| new)) {
        return Ok(());
    }
    let owner: &str = if scope.namespace.is_empty() { &scope.resource.kind.plural } else { scope.namespace };
    let bound = state.config.limits.stored;
    let (all, named) = state.config.store.live_bytes(scope.namespace);
    // The keys under the namespace's name are an upper bound for its usage. That is almost always enough, without
    // checking each kind.
    if !scope.namespace.is_empty() && fits(bound, all, named, more) {
        return Ok(());
    }
    let own = usage(state, scope, named);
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

/// The usage of the namespace or cluster-scoped kind of this request. `named` is the size of all keys under the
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

/// Whether a write is exempt; `updated` is the new size of an existing object. Administrators must be able to repair
/// the cluster. Controllers need their Leases, and deletions complete only if nodes and controllers can update existing
/// objects.
fn is_exempt(user: &User, scope: &RequestScope<'_>, updated: Option<usize>) -> bool {
    let is_controller = matches!(user.name.as_str(), "system:kube-controller-manager" | "system:kube-scheduler");
    let is_node = user.in_group(NODES);
    let is_lease = scope.resource.is("coordination.k8s.io", "leases");
    user.in_group(MASTERS)
        || is_lease && (is_controller || is_node || user.name.starts_with(INTERNAL))
        || is_lease && updated.is_some_and(|size| size <= MAX_EXEMPT_LEASE_BYTES)
        || updated.is_some() && (is_controller || scope.subresource == "status" && is_node)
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
