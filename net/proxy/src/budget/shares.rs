//! Ranks clients and namespaces by the memory that they hold, to decide which request is refused and which connection
//! is closed. Every operation takes logarithmic time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crate::refusals::Refusal;

/// One charge.
pub(super) struct Entry {
    pub(super) client: IpAddr,
    /// `None` for an idle connection.
    pub(super) namespace: Option<Arc<str>>,
    pub(super) bytes: usize,
    /// Unique, and higher for later entries.
    pub(super) since: u64,
}

impl Entry {
    pub(super) fn busy_bytes(&self) -> usize {
        if self.namespace.is_some() { self.bytes } else { 0 }
    }
}

struct Ranking<K> {
    totals: BTreeMap<K, usize>,
    by_total: BTreeSet<(usize, K)>,
}

impl<K> Default for Ranking<K> {
    fn default() -> Self {
        Self { totals: BTreeMap::new(), by_total: BTreeSet::new() }
    }
}

impl<K: Ord + Clone> Ranking<K> {
    fn change(&mut self, key: &K, change: impl FnOnce(usize) -> usize) {
        let before = self.totals.remove(key).unwrap_or_default();
        self.by_total.remove(&(before, key.clone()));
        let after = change(before);
        if after > 0 {
            self.totals.insert(key.clone(), after);
            self.by_total.insert((after, key.clone()));
        }
    }

    fn highest(&self) -> usize {
        self.by_total.last().map_or(0, |(total, _)| *total)
    }
}

/// Orders a client's connections for eviction: busy ones by size and then by age, and idle ones by their idle time.
type EvictionOrder = (IpAddr, Reverse<usize>, u64);

#[derive(Default)]
struct Clients {
    ranking: Ranking<IpAddr>,
    /// What each client holds on each connection.
    totals: BTreeMap<(IpAddr, u64), usize>,
    connections: BTreeMap<EvictionOrder, u64>,
}

impl Clients {
    fn insert(&mut self, connection: u64, entry: &Entry) {
        self.change(connection, entry, |total| total + entry.bytes);
    }

    fn remove(&mut self, connection: u64, entry: &Entry) {
        self.change(connection, entry, |total| total - entry.bytes);
    }

    fn change(&mut self, connection: u64, entry: &Entry, change: impl Fn(usize) -> usize) {
        let order = |total| match entry.namespace {
            Some(_) => (entry.client, Reverse(total), connection),
            None => (entry.client, Reverse(0), entry.since),
        };
        let before = self.totals.remove(&(entry.client, connection)).unwrap_or_default();
        self.connections.remove(&order(before));
        let after = change(before);
        if after > 0 {
            self.totals.insert((entry.client, connection), after);
            self.connections.insert(order(after), connection);
        }
        self.ranking.change(&entry.client, change);
    }

    fn victim(&self) -> Option<u64> {
        let (_, client) = self.ranking.by_total.last()?;
        self.connections.range((*client, Reverse(usize::MAX), 0)..).next().map(|(_, connection)| *connection)
    }
}

#[derive(Default)]
pub(super) struct Shares {
    idle: Clients,
    busy: Clients,
    namespaces: Ranking<Arc<str>>,
    clients_by_namespace: BTreeMap<Arc<str>, Clients>,
}

impl Shares {
    pub(super) fn insert(&mut self, connection: u64, entry: &Entry) {
        let Some(namespace) = &entry.namespace else { return self.idle.insert(connection, entry) };
        self.busy.insert(connection, entry);
        self.namespaces.change(namespace, |total| total + entry.bytes);
        self.clients_by_namespace.entry(Arc::clone(namespace)).or_default().insert(connection, entry);
    }

    pub(super) fn remove(&mut self, connection: u64, entry: &Entry) {
        let Some(namespace) = &entry.namespace else { return self.idle.remove(connection, entry) };
        self.busy.remove(connection, entry);
        self.namespaces.change(namespace, |total| total - entry.bytes);
        if let Some(clients) = self.clients_by_namespace.get_mut(namespace) {
            clients.remove(connection, entry);
            if clients.connections.is_empty() {
                self.clients_by_namespace.remove(namespace);
            }
        }
    }

    /// Allows a request for `bytes` only if another holds more than twice as much, so that equals do not evict each
    /// other. Within a namespace, clients with at most `modest` bytes are equals.
    pub(super) fn check(&self, namespace: &str, client: IpAddr, bytes: usize, modest: usize) -> Result<(), Refusal> {
        let of_client = self.busy.ranking.totals.get(&client).copied().unwrap_or_default();
        let of_namespace = self.namespaces.totals.get(namespace).copied().unwrap_or_default();
        let highest = self.namespaces.highest().max(self.busy.ranking.highest());
        let highest_here = self.clients_by_namespace.get(namespace).map_or(0, |clients| clients.ranking.highest());
        if highest > 2 * (of_client.max(of_namespace) + bytes) || highest_here > modest.max(2 * (of_client + bytes)) {
            return Ok(());
        }
        Err(if of_client > modest.max(2 * bytes) { Refusal::ClientShare } else { Refusal::NamespaceShare })
    }

    /// A connection of the client that holds the most, or of the top client of a namespace that holds even more.
    pub(super) fn busy_victim(&self) -> Option<u64> {
        match self.namespaces.by_total.last() {
            Some((total, namespace)) if *total > self.busy.ranking.highest() => {
                self.clients_by_namespace.get(namespace)?.victim()
            }
            _ => self.busy.victim(),
        }
    }

    pub(super) fn idle_victim(&self) -> Option<u64> {
        self.idle.victim()
    }
}
