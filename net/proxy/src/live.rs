//! What is in force: the table in the form in which requests look it up. Exchanged as a whole; requests under way go on with
//! what they began with.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ipnet::IpNet;
use rustls::RootCertStore;

use super::certificates::{Certificates, Resolver};
use super::claims::Claims;
use super::clients::Guard;
use super::doors::Doors;
use super::router::Router;
use super::table::{Clients, Proxies, Secured, Table};
use super::trust::Trust;
use super::tunnels::Tunnels;

/// Endpoints that a request tries.
const TRIES: usize = 3;
/// Characters of a client's name that is held against each endpoint as it is.
const LONGEST_NAME: usize = 64;
/// Milliseconds for which an endpoint that was not reached comes last.
const SETBACK: u64 = 10_000;

#[derive(Default)]
pub(crate) struct Live {
    pub(crate) tunnels: Tunnels,
    pub(crate) router: Router,
    pub(crate) doors: Doors,
    pub(crate) backends: HashMap<String, Backend>,
    pub(crate) certificates: Certificates,
    pub(crate) guards: HashMap<String, Arc<Guard>>,
    pub(crate) apart: BTreeSet<IpAddr>,
    pub(crate) proxies: Proxies,
    /// Those of them that are trusted, for as long as one of their connections lasts.
    pub(crate) relays: Arc<[IpNet]>,
    pub(crate) answers: BTreeMap<String, String>,
    pub(crate) proofs: BTreeMap<String, String>,
}

#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) endpoints: Arc<Endpoints>,
    /// If it has to prove who it is.
    pub(crate) trust: Option<Arc<Trust>>,
}

/// What a table is put in force with.
pub(crate) struct Tools {
    pub(crate) resolver: Arc<Resolver>,
    /// The authorities that this machine trusts.
    pub(crate) system: fn() -> RootCertStore,
}

impl Live {
    /// What is as it was `before` is not made again.
    pub(crate) fn new(table: Table, before: &Self, tools: &Tools) -> Self {
        let guards = before.guards(table.clients, &tools.resolver);
        Self {
            tunnels: Tunnels::new(table.tunnels, &table.routes, &guards),
            doors: Doors::new(&table.routes),
            router: before.router.next(table.routes).heeding(Claims::new(table.hosts)),
            backends: before.backends(table.backends, table.secured, tools.system),
            certificates: Certificates::new(&table.certificates),
            guards,
            apart: table.apart,
            relays: table.proxies.trusted.as_slice().into(),
            proxies: table.proxies,
            answers: table.answers,
            proofs: table.proofs,
        }
    }

    fn guards(&self, clients: BTreeMap<String, Clients>, resolver: &Arc<Resolver>) -> HashMap<String, Arc<Guard>> {
        let guard = |(name, asked): (String, Clients)| {
            let known = self.guards.get(&name).filter(|guard| guard.is_for(&asked)).cloned();
            let guard = known.map_or_else(|| Guard::new(asked, resolver).map(Arc::new), Ok);
            let guard =
                guard.inspect_err(|error| tracing::warn!(%name, %error, "clients are not asked for certificates"));
            Some((name, guard.ok()?))
        };
        clients.into_iter().filter_map(guard).collect()
    }

    /// Those that no connection can be made to as it is wanted are left out.
    fn backends(
        &self,
        plain: BTreeMap<String, Vec<SocketAddr>>,
        secured: BTreeMap<String, Secured>,
        system: fn() -> RootCertStore,
    ) -> HashMap<String, Backend> {
        let backend =
            |(name, addresses)| (name, Backend { endpoints: Arc::new(Endpoints::new(addresses)), trust: None });
        let mut all: HashMap<String, Backend> = plain.into_iter().map(backend).collect();
        for (name, asked) in secured {
            let endpoints = all.get(&asked.backend).map(|backend| Arc::clone(&backend.endpoints)).unwrap_or_default();
            let known = self.backends.get(&name).and_then(|backend| backend.trust.as_ref());
            let known = known.filter(|trust| trust.is_for(&asked)).cloned();
            if let Some(trust) = known.or_else(|| Trust::new(asked, system).map(Arc::new)) {
                all.insert(name, Backend { endpoints, trust: Some(trust) });
            }
        }
        all
    }

    /// The numbers of those that are in use.
    pub(crate) fn trusts(&self) -> HashSet<u64> {
        self.backends.values().filter_map(|backend| Some(backend.trust.as_ref()?.number)).collect()
    }
}

struct Endpoint {
    address: SocketAddr,
    /// Until when others are preferred.
    shunned: AtomicU64,
}

#[derive(Default)]
pub(crate) struct Endpoints {
    all: Vec<Endpoint>,
    turn: AtomicUsize,
}

impl Endpoints {
    fn new(addresses: Vec<SocketAddr>) -> Self {
        let endpoint = |address| Endpoint { address, shunned: AtomicU64::new(0) };
        Self { all: addresses.into_iter().map(endpoint).collect(), turn: AtomicUsize::new(0) }
    }

    /// Where to go, and where next when nobody is there. The same `client` gets the same endpoint on every node, and others
    /// keep theirs when one goes. `now` is in milliseconds.
    pub(crate) fn candidates(&self, client: Option<&str>, now: u64) -> Vec<SocketAddr> {
        let count = self.all.len();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let client = client.map(short);
        let own = client.and_then(|client| self.all.iter().max_by_key(|one| score(&client, one.address)));
        let round = (0..count).map(|at| &self.all[(turn % count + at) % count]);
        let is_well = |one: &&Endpoint| one.shunned.load(Ordering::Relaxed) <= now;
        let well = own.into_iter().chain(round.clone()).filter(is_well);
        let others = round.filter(|one| !is_well(one));
        let mut found: Vec<SocketAddr> = Vec::with_capacity(TRIES);
        for address in well.chain(others).map(|one| one.address) {
            if !found.contains(&address) {
                found.push(address);
            }
            if found.len() == TRIES {
                break;
            }
        }
        found
    }

    /// Nobody was there.
    pub(crate) fn shun(&self, address: SocketAddr, now: u64) {
        if let Some(endpoint) = self.all.iter().find(|one| one.address == address) {
            endpoint.shunned.store(now + SETBACK, Ordering::Relaxed);
        }
    }
}

/// Clients may send names of thousands of characters.
fn short(client: &str) -> Cow<'_, str> {
    if client.len() <= LONGEST_NAME {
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
    fn requests_take_turns_and_avoid_who_was_not_there() {
        let endpoints = Endpoints::new(addresses(4));
        let first = |now| endpoints.candidates(None, now)[0].port();
        assert_eq!([first(0), first(0), first(0), first(0), first(0)], [1, 2, 3, 4, 1]);
        endpoints.shun(addresses(4)[1], 0);
        assert_eq!([first(1), first(1)], [3, 3]);
        assert_eq!(first(SETBACK), 4);
        assert!(Endpoints::default().candidates(Some("x"), 0).is_empty());
        let alone = Endpoints::new(addresses(1));
        alone.shun(addresses(1)[0], 0);
        assert_eq!(alone.candidates(None, 1), addresses(1), "better than nobody");
    }

    #[test]
    fn a_client_keeps_its_endpoint_when_another_goes() {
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
