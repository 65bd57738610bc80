//! The active configuration: the routing table compiled for lookups. It is replaced atomically, and requests in flight
//! keep the one they started with.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ipnet::IpNet;
use rustls::RootCertStore;

use super::backend_tls::BackendTlsClient;
use super::certificates::{Certificates, Resolver};
use super::client_certificates::ClientCertPolicy;
use super::host_ownership::HostOwners;
use super::l4_routes::Tunnels;
use super::listener_match::ListenerIndex;
use super::router::Router;
use super::table::{BackendTlsConfig, ClientAuthConfig, Proxies, Table};

/// How many endpoints a request tries.
const MAX_ENDPOINT_ATTEMPTS: usize = 3;
/// Longer affinity keys are hashed before they are scored against each endpoint.
const MAX_AFFINITY_KEY_BYTES: usize = 64;
/// How long an unreachable endpoint is tried last.
const UNHEALTHY_MILLIS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct ActiveConfig {
    pub(crate) tunnels: Tunnels,
    pub(crate) router: Router,
    pub(crate) listeners: ListenerIndex,
    pub(crate) backends: HashMap<String, Backend>,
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
        Self {
            tunnels: Tunnels::new(table.tunnels, &table.routes, &client_cert_policies),
            listeners: ListenerIndex::new(&table.routes),
            router: before.router.rebuild(table.routes).with_host_owners(HostOwners::new(table.hosts)),
            backends: before.backends(table.backends, table.secured, tools.system),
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
        system: fn() -> RootCertStore,
    ) -> HashMap<String, Backend> {
        let backend =
            |(name, addresses)| (name, Backend { endpoints: Arc::new(Endpoints::new(addresses)), trust: None });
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

struct Endpoint {
    address: SocketAddr,
    /// Other endpoints are preferred until this time.
    unhealthy_until: AtomicU64,
}

#[derive(Default)]
pub(crate) struct Endpoints {
    all: Vec<Endpoint>,
    turn: AtomicUsize,
}

impl Endpoints {
    fn new(addresses: Vec<SocketAddr>) -> Self {
        let endpoint = |address| Endpoint { address, unhealthy_until: AtomicU64::new(0) };
        Self { all: addresses.into_iter().map(endpoint).collect(), turn: AtomicUsize::new(0) }
    }

    /// The endpoints to try, in order. Rendezvous hashing gives a `client` the same endpoint on every node, and
    /// removing an endpoint does not move other clients. `now` is in milliseconds.
    pub(crate) fn candidates(&self, client: Option<&str>, now: u64) -> Vec<SocketAddr> {
        let count = self.all.len();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let client = client.map(short);
        let own = client.and_then(|client| self.all.iter().max_by_key(|one| score(&client, one.address)));
        let round = (0..count).map(|at| &self.all[(turn % count + at) % count]);
        let is_healthy = |one: &&Endpoint| one.unhealthy_until.load(Ordering::Relaxed) <= now;
        let well = own.into_iter().chain(round.clone()).filter(is_healthy);
        let others = round.filter(|one| !is_healthy(one));
        let mut found: Vec<SocketAddr> = Vec::with_capacity(MAX_ENDPOINT_ATTEMPTS);
        for address in well.chain(others).map(|one| one.address) {
            if !found.contains(&address) {
                found.push(address);
            }
            if found.len() == MAX_ENDPOINT_ATTEMPTS {
                break;
            }
        }
        found
    }

    /// Marks an endpoint as unreachable.
    pub(crate) fn mark_unhealthy(&self, address: SocketAddr, now: u64) {
        if let Some(endpoint) = self.all.iter().find(|one| one.address == address) {
            endpoint.unhealthy_until.store(now + UNHEALTHY_MILLIS, Ordering::Relaxed);
        }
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

    fn addresses(count: u16) -> Vec<SocketAddr> {
        (1..=count).map(|port| ([10, 42, 0, 1], port).into()).collect()
    }

    #[test]
    fn round_robin_avoids_unhealthy_endpoints() {
        let endpoints = Endpoints::new(addresses(4));
        let first = |now| endpoints.candidates(None, now)[0].port();
        assert_eq!([first(0), first(0), first(0), first(0), first(0)], [1, 2, 3, 4, 1]);
        endpoints.mark_unhealthy(addresses(4)[1], 0);
        assert_eq!([first(1), first(1)], [3, 3]);
        assert_eq!(first(UNHEALTHY_MILLIS), 4);
        assert!(Endpoints::default().candidates(Some("x"), 0).is_empty());
        let alone = Endpoints::new(addresses(1));
        alone.mark_unhealthy(addresses(1)[0], 0);
        assert_eq!(alone.candidates(None, 1), addresses(1), "better than nobody");
    }

    #[test]
    fn affinity_survives_removal_of_another_endpoint() {
        let (all, fewer) = (Endpoints::new(addresses(5)), Endpoints::new(addresses(4)));
        let (mut moved, mut seen) = (0, std::collections::BTreeSet::new());
        for client in (0..100).map(|number| format!("client-{number}")) {
            let before = all.candidates(Some(&client), 0)[0];
            assert_eq!(all.candidates(Some(&client), 0)[0], before);
            seen.insert(before);
            moved += usize::from(before.port() != 5 && fewer.candidates(Some(&client), 0)[0] != before);
        }
        assert_eq!((moved, seen.len()), (0, 5));
    }
}
