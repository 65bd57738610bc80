//! Host name ownership by namespace. A request that matches none of a host's own paths may only fall through to routes
//! of the owning namespaces or of `kube-system`, because serving any path of a host allows obtaining certificates for
//! it and reading its cookies.

use std::collections::{BTreeMap, HashMap};

/// The namespace whose routes may serve any host's unmatched requests, and solve its ACME challenges.
#[doc(hidden)]
pub const ADMIN_NAMESPACE: &str = "kube-system";

/// An entry in a host's list of owners. With it, a route's own namespace must be in the list. Without it, as in the
/// tables of earlier releases, the namespace of the route's Gateway is enough.
#[doc(hidden)]
pub const ROUTE_NAMESPACES_ONLY: &str = "(routes)";

#[derive(Default)]
pub(crate) struct HostOwners {
    by_host: HashMap<String, Vec<String>>,
    /// Wildcard entries by domain; each covers all subdomains.
    by_domain: HashMap<String, Vec<String>>,
}

impl HostOwners {
    pub(crate) fn new(hosts: BTreeMap<String, Vec<String>>) -> Self {
        let mut claims = Self::default();
        for (host, namespaces) in hosts {
            match host.strip_prefix("*.") {
                Some(domain) => claims.by_domain.insert(domain.to_owned(), namespaces),
                None => claims.by_host.insert(host, namespaces),
            };
        }
        claims
    }

    /// The namespaces that own a host. Empty means that any namespace may use it.
    pub(crate) fn owners(&self, host: &str) -> &[String] {
        let mut domains = host.match_indices('.').map(|(at, _)| &host[at + 1..]);
        let found = self.by_host.get(host).or_else(|| domains.find_map(|domain| self.by_domain.get(domain)));
        found.map(Vec::as_slice).unwrap_or_default()
    }
}

/// Whether a route may use a host with these owners. `namespaces` are those of the route and of its Gateway.
pub(crate) fn allow<'n>(owners: &[impl AsRef<str>], mut namespaces: impl Iterator<Item = &'n str>) -> bool {
    let is_owner = |namespace: &str| owners.iter().any(|owner| owner.as_ref() == namespace);
    owners.is_empty()
        || namespaces.next().is_some_and(is_owner)
        || (includes_gateway_routes(owners) && namespaces.any(is_owner))
}

/// Whether the owners allow all routes of their Gateways.
pub(crate) fn includes_gateway_routes(owners: &[impl AsRef<str>]) -> bool {
    owners.iter().all(|owner| owner.as_ref() != ROUTE_NAMESPACES_ONLY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_does_not_pass_a_listed_host_to_its_other_routes() {
        let owners = ["shop", "infra", ROUTE_NAMESPACES_ONLY].map(str::to_owned);
        assert!(allow(&owners, ["shop", "infra"].into_iter()) && allow(&owners, ["infra", "infra"].into_iter()));
        assert!(!allow(&owners, ["other", "infra"].into_iter()));
    }

    #[test]
    fn most_specific_owner_wins() {
        let hosts = [("pay.a.b", "shop"), ("*.a.b", "other"), ("*.free.a.b", "")];
        let namespaces = |text: &str| -> Vec<String> { text.split_whitespace().map(str::to_owned).collect() };
        let claims = HostOwners::new(hosts.map(|(host, text)| (host.to_owned(), namespaces(text))).into());
        for (host, wanted) in
            [("pay.a.b", Some("shop")), ("x.pay.a.b", Some("other")), ("x.free.a.b", None), ("a.b", None), ("", None)]
        {
            let owners = claims.owners(host);
            assert_eq!(owners.first().map(String::as_str), wanted, "{host}");
            assert_eq!(allow(owners, ["shop", "infra"].into_iter()), wanted != Some("other"), "{host}");
        }
    }
}
