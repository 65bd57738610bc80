//! The active configuration: the routing table compiled for lookups. It is replaced atomically, and requests in flight
//! keep the one they started with.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ipnet::IpNet;
use rustls::RootCertStore;

use super::backend_tls::BackendTlsClient;
use super::budget::cost;
use super::certificates::{Certificates, Resolver};
use super::client_certificates::ClientCertPolicy;
use super::endpoint::Endpoint;
use super::host_ownership::HostOwners;
use super::l4_routes::Tunnels;
use super::listener_match::ListenerIndex;
use super::path::configured::decode_routes;
use super::router::Router;
use super::table::{BackendTlsConfig, ClientAuthConfig, Proxies, Table};

/// How many endpoints a request tries.
const MAX_ENDPOINT_ATTEMPTS: usize = 3;
/// Longer affinity keys are hashed before they are scored against each endpoint.
const MAX_AFFINITY_KEY_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct ActiveConfig {
    pub(crate) tunnels: Tunnels,
    pub(crate) router: Router,
    pub(crate) listeners: ListenerIndex,
    pub(crate) backends: HashMap<String, Backend>,
    pub(crate) endpoints: HashMap<SocketAddr, Arc<Endpoint>>,
    pub(crate) certificates: Certificates,
    pub(crate) client_cert_policies: HashMap<String, Arc<ClientCertPolicy>>,
    pub(crate) dedicated_addresses: BTreeSet<IpAddr>,
    pub(crate) proxies: Proxies,
    /// The trusted proxy CIDRs, shared with the connections that use them.
    pub(crate) trusted_proxies: Arc<[IpNet]>,
    pub(crate) http_challenges: BTreeMap<String, String>,
    pub(crate) tls_alpn_challenges: BTreeMap<String, String>,
}

#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) endpoints: Arc<Endpoints>,
    /// Set if the backend's certificate is verified.
    pub(crate) trust: Option<Arc<BackendTlsClient>>,
}

impl Backend {
    /// What a connection costs in addition, because it uses verified TLS.
    pub(crate) fn cost(&self) -> usize {
        if self.trust.is_some() { cost::TLS } else { 0 }
    }
}

/// The dependencies needed to compile a table.
pub(crate) struct CompileContext {
    pub(crate) resolver: Arc<Resolver>,
    /// Loads the system CA certificates.
    pub(crate) system: fn() -> RootCertStore,
}

impl ActiveConfig {
    /// Reuses the unchanged parts of `before`.
    pub(crate) fn new(table: Table, before: &Self, tools: &CompileContext) -> Self {
        let client_cert_policies = before.client_cert_policies(table.clients, &tools.resolver);
        let endpoint = |address: &SocketAddr| {
            (*address, before.endpoints.get(address).cloned().unwrap_or_else(|| Arc::new(Endpoint::new(*address))))
        };
        let endpoints = table.backends.values().flatten().map(endpoint).collect();
        Self {
            tunnels: Tunnels::new(table.tunnels, &table.routes, &client_cert_policies),
            listeners: ListenerIndex::new(&table.routes),
            router: before.router.rebuild(decode_routes(table.routes)).with_host_owners(HostOwners::new(table.hosts)),
            backends: before.backends(table.backends, table.secured, &endpoints, tools.system),
            endpoints,
            certificates: Certificates::new(&table.certificates),
            client_cert_policies,
            dedicated_addresses: table.apart,
            trusted_proxies: table.proxies.trusted.as_slice().into(),
            proxies: table.proxies,
            http_challenges: table.answers,
            tls_alpn_challenges: table.proofs,
        }
    }

    fn client_cert_policies(
        &self,
        clients: BTreeMap<String, ClientAuthConfig>,
        resolver: &Arc<Resolver>,
    ) -> HashMap<String, Arc<ClientCertPolicy>> {
        let guard = |(name, config): (String, ClientAuthConfig)| {
            let known = self.client_cert_policies.get(&name).filter(|guard| guard.is_for(&config)).cloned();
            let guard = known.map_or_else(|| ClientCertPolicy::new(config, resolver).map(Arc::new), Ok);
            let guard =
                guard.inspect_err(|error| tracing::warn!(%name, %error, "cannot set up client certificate authentication; denying requests that require it"));
            Some((name, guard.ok()?))
        };
        clients.into_iter().filter_map(guard).collect()
    }

    /// Omits backends whose TLS settings are unusable.
    fn backends(
        &self,
        plain: BTreeMap<String, Vec<SocketAddr>>,
        secured: BTreeMap<String, BackendTlsConfig>,
        endpoints: &HashMap<SocketAddr, Arc<Endpoint>>,
        system: fn() -> RootCertStore,
    ) -> HashMap<String, Backend> {
        let backend = |(name, addresses): (String, Vec<SocketAddr>)| {
            let all = addresses.iter().filter_map(|address| endpoints.get(address).cloned()).collect();
            let endpoints = Arc::new(Endpoints { name: name.clone(), all, turn: AtomicUsize::new(0) });
            (name, Backend { endpoints, trust: None })
        };
        let mut all: HashMap<String, Backend> = plain.into_iter().map(backend).collect();
        for (name, config) in secured {
            let endpoints = all.get(&config.backend).map(|backend| Arc::clone(&backend.endpoints)).unwrap_or_default();
            let known = self.backends.get(&name).and_then(|backend| backend.trust.as_ref());
            let known = known.filter(|trust| trust.is_for(&config)).cloned();
            if let Some(trust) = known.or_else(|| BackendTlsClient::new(config, system).map(Arc::new)) {
                all.insert(name, Backend { endpoints, trust: Some(trust) });
            }
        }
        all
    }

    /// The IDs of the backend TLS configurations in use.
    pub(crate) fn backend_tls_ids(&self) -> HashSet<u64> {
        self.backends.values().filter_map(|backend| Some(backend.trust.as_ref()?.id)).collect()
    }
}

#[derive(Default)]
pub(crate) struct Endpoints {
    /// The key in [`ActiveConfig::backends`].
    pub(crate) name: String,
    all: Vec<Arc<Endpoint>>,
    turn: AtomicUsize,
}

impl Endpoints {
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.all.iter().map(Arc::as_ptr).eq(other.all.iter().map(Arc::as_ptr))
    }

    /// The endpoints to try, in order. Rendezvous hashing gives a `client` the same endpoint on every node, and
    /// removing an endpoint does not move other clients. `now` is in milliseconds.
    pub(crate) fn candidates(&self, client: Option<&str>, now: u64) -> Vec<Arc<Endpoint>> {
        let count = self.all.len();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(count).unwrap_or_default();
        let client = client.map(short);
        let own = client.and_then(|client| self.all.iter().max_by_key(|one| score(&client, one.address)));
        let mut found: Vec<Arc<Endpoint>> = Vec::with_capacity(MAX_ENDPOINT_ATTEMPTS);
        found.extend(own.filter(|own| own.is_healthy(now)).cloned());
        for attempt in 0..MAX_ENDPOINT_ATTEMPTS.min(count) - found.len() {
            // Neighbours in the list often run on the same machine, so later attempts start far from the first.
            let start = turn + attempt * count / MAX_ENDPOINT_ATTEMPTS;
            let round = (0..count).map(|at| &self.all[(start + at) % count]);
            let mut unused = round.filter(|one| !found.iter().any(|other| Arc::ptr_eq(one, other)));
            let next = unused.clone().find(|one| one.is_healthy(now)).or_else(|| unused.next()).cloned();
            found.extend(next);
        }
        found
    }
}

/// Clients may send session IDs of thousands of characters.
fn short(client: &str) -> Cow<'_, str> {
    if client.len() <= MAX_AFFINITY_KEY_BYTES {
        return Cow::Borrowed(client);
    }
    let mut hasher = DefaultHasher::new();
    client.hash(&mut hasher);
    Cow::Owned(hasher.finish().to_string())
}

fn score(client: &str, address: SocketAddr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (client, address).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::UNHEALTHY_MILLIS;

    fn endpoints(count: u16) -> Endpoints {
        let all = (1..=count).map(|port| Arc::new(Endpoint::new(([10, 42, 0, 1], port).into()))).collect();
        Endpoints { all, ..Endpoints::default() }
    }

    fn ports(endpoints: &Endpoints, client: Option<&str>, now: u64) -> Vec<u16> {
        endpoints.candidates(client, now).iter().map(|endpoint| endpoint.address.port()).collect()
    }

    #[test]
    fn round_robin_avoids_unhealthy_endpoints() {
        let four = endpoints(4);
        let first = |now| ports(&four, None, now)[0];
        assert_eq!([first(0), first(0), first(0), first(0), first(0)], [1, 2, 3, 4, 1]);
        four.all[1].mark_unhealthy(0);
        assert_eq!([first(1), first(1)], [3, 3]);
        assert_eq!(first(UNHEALTHY_MILLIS), 4);
        assert!(Endpoints::default().candidates(Some("x"), 0).is_empty());
        let alone = endpoints(1);
        alone.all[0].mark_unhealthy(0);
        assert_eq!(ports(&alone, None, 1), [1], "better than nobody");
    }

    #[test]
    fn later_attempts_are_spread_over_the_list() {
        assert_eq!(ports(&endpoints(30), None, 0), [1, 11, 21]);
        assert_eq!(ports(&endpoints(2), None, 0), [1, 2]);
    }

    #[test]
    fn affinity_survives_removal_of_another_endpoint() {
        let (all, fewer) = (endpoints(5), endpoints(4));
        let (mut moved, mut seen) = (0, std::collections::BTreeSet::new());
        for client in (0..100).map(|number| format!("client-{number}")) {
            let before = ports(&all, Some(&client), 0)[0];
            assert_eq!(ports(&all, Some(&client), 0)[0], before);
            seen.insert(before);
            moved += usize::from(before != 5 && ports(&fewer, Some(&client), 0)[0] != before);
        }
        assert_eq!((moved, seen.len()), (0, 5));
    }
}
