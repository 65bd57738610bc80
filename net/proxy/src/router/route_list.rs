//! The routes of one host name, wildcard, or of any host, in order of precedence. Many namespaces can have routes in the
//! same list, so a long list has an index, and a request never visits the routes that its host's owners exclude.

use std::collections::HashMap;
use std::sync::Arc;

use super::CompiledRoute;
use crate::host_ownership::{allow, includes_gateway_routes};

/// A list up to this length is scanned.
const MAX_UNINDEXED: usize = 32;

/// Ascending positions in the list, by namespace.
type Positions = HashMap<String, Vec<usize>>;

#[derive(Default)]
pub(super) struct RouteList {
    routes: Vec<Arc<CompiledRoute>>,
    index: Option<Box<Index>>,
}

#[derive(Default)]
struct Index {
    by_route: Positions,
    by_gateway: Positions,
}

impl RouteList {
    pub(super) fn push(&mut self, route: CompiledRoute) {
        self.routes.push(Arc::new(route));
    }

    /// Call this after the last route is added.
    pub(super) fn finish(&mut self) {
        self.routes.sort_by_key(|entry| entry.rank());
        if self.routes.len() > MAX_UNINDEXED {
            let Index { by_route, by_gateway } = &mut **self.index.insert(Box::default());
            for (at, entry) in self.routes.iter().enumerate() {
                for (namespace, positions) in entry.route.namespaces().zip([&mut *by_route, &mut *by_gateway]) {
                    positions.entry(namespace.to_owned()).or_default().push(at);
                }
            }
        }
    }

    /// The routes that may serve a host with these owners.
    pub(super) fn allowed_by<'a, S: AsRef<str>>(
        &'a self,
        owners: &[S],
    ) -> impl Iterator<Item = &'a Arc<CompiledRoute>> {
        let mut start = 0;
        std::iter::from_fn(move || {
            let at = match self.index.as_ref().filter(|_| !owners.is_empty()) {
                Some(index) => index.first(start, owners),
                None => (start..self.routes.len()).find(|at| allow(owners, self.routes[*at].route.namespaces())),
            }?;
            start = at + 1;
            self.routes.get(at)
        })
    }
}

impl Index {
    /// The first position from `start` whose route the owners allow.
    fn first<S: AsRef<str>>(&self, start: usize, owners: &[S]) -> Option<usize> {
        let maps = std::iter::once(&self.by_route).chain(includes_gateway_routes(owners).then_some(&self.by_gateway));
        let lists = maps.flat_map(|map| owners.iter().filter_map(|owner| map.get(owner.as_ref())));
        lists.filter_map(|list| list.get(list.partition_point(|at| *at < start))).min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_ownership::ROUTE_NAMESPACES_ONLY;
    use crate::patterns::{RegexCache, RegexCompiler};
    use crate::tests::{Options, PathRule, Protocol, table};

    #[test]
    fn the_index_gives_the_same_routes_as_a_scan() {
        let (cache, mut list) = (RegexCache::new(), RouteList::default());
        for at in 0..4 * MAX_UNINDEXED {
            let mut route = table(&[], Protocol::Http, Options::default()).routes.remove(0);
            route.owner = format!("{}/web", ["a", "b", "c"][at % 3]);
            route.conditions.gateway = [None, Some("a"), Some("infra"), None, None][at % 5].map(str::to_owned);
            route.path = PathRule::Prefix(format!("/{}", "x".repeat(at % 7)));
            list.push(CompiledRoute::new(route, Vec::new(), &RegexCompiler::new(&cache)).unwrap());
        }
        list.finish();
        let scanned = RouteList { routes: list.routes.clone(), index: None };
        for owners in [&[][..], &["a"], &["b", "infra"], &["b", "infra", ROUTE_NAMESPACES_ONLY], &["other"]] {
            let [found, wanted] =
                [&list, &scanned].map(|one| one.allowed_by(owners).map(Arc::as_ptr).collect::<Vec<_>>());
            assert_eq!(found, wanted, "{owners:?}");
            assert_eq!(found.is_empty(), owners == ["other"]);
        }
    }
}
