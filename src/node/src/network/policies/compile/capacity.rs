//! Divides the node's capacity for policy rules among namespaces. The smallest ones are served first, so a namespace
//! that needs no more than an equal share always keeps its rules. Pure.

use std::collections::{BTreeMap, BTreeSet};

use net::{Allowed, Peers, PolicySize};

use crate::network::ip_family::Family;

/// The nftables set elements that a node can have. Each takes about 400 bytes in rk and the kernel during an update.
const MAX_ELEMENTS: usize = 1 << 20;
const MIN_ELEMENTS: usize = 1 << 18;
const MEMORY_PER_ELEMENT: u64 = 4 << 10;
/// The size of the compiled lists, for each element of the capacity. They repeat the peers for each port range.
const LIST_BYTES_PER_ELEMENT: usize = 128;
const PORT_RANGE_BYTES: usize = 256;

/// The number of set elements for which a node has memory.
#[derive(Clone, Copy, Debug)]
pub(in crate::network::policies) struct Capacity(usize);

impl Default for Capacity {
    fn default() -> Self {
        Self(MAX_ELEMENTS)
    }
}

impl Capacity {
    pub(in crate::network::policies) fn for_memory(bytes: u64) -> Self {
        Self(usize::try_from(bytes / MEMORY_PER_ELEMENT).unwrap_or(usize::MAX).clamp(MIN_ELEMENTS, MAX_ELEMENTS))
    }

    pub(super) fn elements(self) -> usize {
        self.0
    }

    /// The limit for the sum of [`list_bytes`].
    pub(super) fn list_bytes(self) -> usize {
        self.0 * LIST_BYTES_PER_ELEMENT
    }
}

/// The memory of a compiled list. Sets and vectors can be half empty.
pub(super) fn list_bytes<A: Family>(list: &Allowed<A>) -> usize {
    let bytes = |peers: &Peers<A>| 2 * size_of::<A>() * (peers.addresses.len() + 2 * peers.ranges.len());
    list.connections.values().map(|peers| PORT_RANGE_BYTES + bytes(peers)).sum()
}

/// Adds the rules of as many namespaces to `size` as fit into `limit`, and returns the other namespaces.
pub(super) fn admit<'a, A: Family, T>(
    size: &mut PolicySize<'a, A>,
    limit: usize,
    namespaces: &'a BTreeMap<&str, T>,
    add: impl Fn(&mut PolicySize<'a, A>, &'a T),
) -> BTreeSet<String> {
    let mut all = size.clone();
    namespaces.values().for_each(|rules| add(&mut all, rules));
    if all.used() <= limit {
        *size = all;
        return BTreeSet::new();
    }

    let with = |size: &PolicySize<'a, A>, rules: &'a T| {
        let mut sum = size.clone();
        add(&mut sum, rules);
        sum
    };
    let mut by_size: Vec<_> = namespaces.iter().collect();
    by_size.sort_by_cached_key(|(_, rules)| with(size, rules).used());

    let mut refused = BTreeSet::new();
    for (namespace, rules) in by_size {
        let sum = with(size, rules);
        if sum.used() <= limit {
            *size = sum;
        } else {
            refused.insert((*namespace).to_owned());
        }
    }
    refused
}
