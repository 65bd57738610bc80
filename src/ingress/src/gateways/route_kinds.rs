//! Decides which route kind serves each host of a listener. A listener accepts a route with all its hosts or not at
//! all, and a rejected route reserves no host.

use std::collections::{BTreeMap, BTreeSet};

/// Bounds the work for a chain of conflicts, in which each rejection frees a host for the next route.
const MAX_ROUNDS: usize = 8;

/// A listener's index and one of its hosts. `None` matches any host.
pub(super) type ListenerHost = (usize, Option<String>);
pub(super) type RouteKinds = BTreeMap<ListenerHost, &'static str>;

/// One host that a route requests on one listener.
pub(super) struct HostRequest {
    /// The indexes of the route and the listener.
    pub(super) attachment: (usize, usize),
    pub(super) kind: &'static str,
    pub(super) host: ListenerHost,
}

/// `requests` are in order of precedence. Each round accepts the routes that no route of another kind precedes on any
/// host, and rejects the routes that conflict with them. Routes that precede each other stay undecided, and their hosts
/// stay free.
pub(super) fn assign(mut requests: Vec<HostRequest>) -> RouteKinds {
    let mut kinds = RouteKinds::new();
    for _ in 0..MAX_ROUNDS {
        let preceded = preceded_by_another_kind(&requests);
        let accepted = requests.iter().filter(|request| !preceded.contains(&request.attachment));
        kinds.extend(accepted.map(|request| (request.host.clone(), request.kind)));
        let lost = requests.iter().filter(|request| kinds.get(&request.host).is_some_and(|kind| *kind != request.kind));
        let rejected: BTreeSet<_> = lost.map(|request| request.attachment).collect();
        requests.retain(|request| preceded.contains(&request.attachment) && !rejected.contains(&request.attachment));
    }
    kinds
}

fn preceded_by_another_kind(requests: &[HostRequest]) -> BTreeSet<(usize, usize)> {
    let mut seen: BTreeMap<&ListenerHost, BTreeSet<&str>> = BTreeMap::new();
    let mut preceded = BTreeSet::new();
    for request in requests {
        let kinds = seen.entry(&request.host).or_default();
        kinds.insert(request.kind);
        if kinds.len() > 1 {
            preceded.insert(request.attachment);
        }
    }
    preceded
}
