//! Room for stored objects. All of them are kept in memory, so all together are bounded ([`crate::plain::limits::Limits::stored`]), as
//! etcd's `--quota-backend-bytes` bounds them upstream. Without room nothing grows any more; what is stored is served and deleted.
//!
//! It is shared out as [`crate::plain::memory`] is: no namespace has more than three times of what is left after it, so that whoever fills
//! one leaves room for others. For this a kind without namespaces counts as one, whatever namespaces are called.
//!
//! Asked before each write of an object, but for deletions and what this server itself adds to an object (a binding, the reason of
//! an eviction). What is on its way at the same time is not counted; that [`crate::plain::memory`] bounds.

use std::collections::BTreeSet;

use objects::status::{Reason, Status};

use crate::{
    access::authn::{
        User,
        user::{INTERNAL, MASTERS, NODES},
    },
    plain::keys,
    state::{State, alloc::PORTS, place::Place},
};

/// A Lease that is no larger may always be renewed and taken over.
const LEASE: usize = 4 << 10;

/// Refuses a write for which there is no room: an object of so many bytes, which had `old` before if it was there.
pub(crate) fn check(
    state: &State,
    user: &User,
    place: &Place<'_>,
    old: Option<usize>,
    new: usize,
) -> Result<(), Status> {
    let more = new.saturating_sub(old.unwrap_or(0)) as u64;
    if more == 0 || goes_on(user, place, old.map(|_| new)) {
        return Ok(());
    }
    let whose: &str = if place.namespace.is_empty() { &place.resource.kind.plural } else { place.namespace };
    let bound = state.config.limits.stored;
    let (all, named) = state.config.store.live_bytes(place.namespace);
    // The namespace has no more than all folders of its name: as good as always that says enough, without a look at the kinds.
    if !place.namespace.is_empty() && fits(bound, all, named, more) {
        return Ok(());
    }
    let own = held(state, place, named);
    if fits(bound, all, own, more) {
        return Ok(());
    }
    // The code and the first words are what clients get of upstream when etcd has no room.
    let message = format!(
        "etcdserver: mvcc: database space exceeded: stored objects have {} of {} MiB, {} of them in {whose:?}: delete some, \
         or give the server more memory",
        all >> 20,
        bound >> 20,
        own >> 20
    );
    Err(Status::custom(500, Reason::Unknown, message))
}

/// Bytes of what counts together with the object at this place; `named` are those in folders of its namespace's name.
fn held(state: &State, place: &Place<'_>, named: u64) -> u64 {
    let store = &state.config.store;
    let of_kind = |prefix: &str| store.live_bytes_at(keys::collection(prefix, "").trim_end_matches('/'));
    if place.namespace.is_empty() {
        return of_kind(place.resource.prefix());
    }
    let table = state.registry.load();
    let prefixes = table.rows().iter().map(|row| row.prefix()).chain([PORTS]);
    let others: u64 = called(prefixes, place.namespace).into_iter().map(of_kind).sum();
    named.saturating_sub(others)
}

/// The kinds whose objects lie in a folder of this name, as those of a namespace do.
fn called<'p>(prefixes: impl Iterator<Item = &'p str>, name: &str) -> BTreeSet<&'p str> {
    prefixes.filter(|prefix| prefix.rsplit('/').next() == Some(name)).collect()
}

/// What needs no room; `updated` is the new size of an object that is there. Administrators are to repair what is wrong. Without
/// leases there are no controllers, and without what nodes and controllers say of objects that are there, nothing that is
/// deleted ever goes.
fn goes_on(user: &User, place: &Place<'_>, updated: Option<usize>) -> bool {
    let is_controller = matches!(user.name.as_str(), "system:kube-controller-manager" | "system:kube-scheduler");
    let is_node = user.in_group(NODES);
    let is_lease = place.resource.is("coordination.k8s.io", "leases");
    user.in_group(MASTERS)
        || is_lease && (is_controller || is_node || user.name.starts_with(INTERNAL))
        || is_lease && updated.is_some_and(|size| size <= LEASE)
        || updated.is_some() && (is_controller || place.subresource == "status" && is_node)
}

fn fits(bound: u64, all: u64, own: u64, more: u64) -> bool {
    bound.checked_sub(all + more).is_some_and(|left| own + more <= left.saturating_mul(3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_may_be_called_like_a_kind() {
        let prefixes = ["nodes", "pods", "metrics.example.com/nodes", "nodes", "apps/deployments"];
        let found = called(prefixes.into_iter(), "nodes");
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["metrics.example.com/nodes", "nodes"]);
    }

    #[test]
    fn who_fills_a_namespace_leaves_room_for_others() {
        let filled = (0..).find(|own| !fits(1000, *own, *own, 1)).unwrap();
        assert_eq!(filled, 750);
        assert!(fits(1000, filled, 0, 180) && !fits(1000, filled, 0, 190));
        assert!(!fits(1000, 1001, 0, 1), "more is stored than may be");
    }
}
