//! The list of API servers and the order in which to try them. Shared by the HTTPS transport, joining and the node's
//! tunnels.
//!
//! - Servers discovered from the cluster come first, in a per-client order that spreads the load. Configured servers
//!   follow. Former servers come last, for a node that was off while all servers were replaced.
//! - A client stays with a working server until [`ServerList::rebalance`] moves it to its preferred one, for example
//!   after a server was added or recovered. A failed server is tried last for a period that grows with each failure.
//! - An empty discovered list is ignored, because a running cluster always has a server.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a failed server is tried last. Doubles with each consecutive failure.
const FIRST_PENALTY: Duration = Duration::from_secs(5);
const LONGEST_PENALTY: Duration = Duration::from_secs(60);
const MAX_FORMER_SERVERS: usize = 8;

/// A list of API servers as `https://HOST:PORT`. Cheap to clone; clones share the list.
#[derive(Clone, Debug)]
pub struct ServerList {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// The servers to keep a connection to: the discovered ones, or the configured ones until discovery.
    active: watch::Sender<Vec<String>>,
}

#[derive(Debug, Default)]
struct State {
    configured: Vec<String>,
    discovered: Vec<String>,
    former: Vec<String>,
    /// A per-client seed, so that clients order the servers differently.
    seed: String,
    current: Option<String>,
    /// The server to move to although the current one works.
    move_to: Option<String>,
    failures: HashMap<String, Failure>,
}

#[derive(Clone, Copy, Debug)]
struct Failure {
    at: Instant,
    count: u32,
}

/// The part of the list that is persisted across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KnownServers {
    #[serde(default)]
    pub servers: Vec<String>,
    /// Servers that have left the cluster.
    #[serde(default)]
    pub former: Vec<String>,
}

impl ServerList {
    /// Creates a list that tries the `given` servers in order until others are discovered.
    pub fn new(given: Vec<String>) -> Self {
        let shared = Shared { active: watch::Sender::new(given.clone()), state: Mutex::default() };
        shared.state.lock().configured = given;
        Self { shared: Arc::new(shared) }
    }

    /// Creates a list that orders discovered servers by `seed`, such as the node name, and starts with the persisted
    /// servers.
    pub fn spread(given: Vec<String>, seed: &str, known: KnownServers) -> Self {
        let list = Self::new(given);
        list.shared.state.lock().seed = seed.to_owned();
        list.shared.state.lock().former = known.former;
        list.learn(known.servers);
        list
    }

    /// Updates the discovered servers. Returns whether they changed.
    pub fn learn(&self, mut servers: Vec<String>) -> bool {
        servers.sort();
        servers.dedup();
        let mut state = self.shared.state.lock();
        if servers.is_empty() || servers == state.discovered {
            return false;
        }
        let gone: Vec<_> = state.discovered.iter().filter(|server| !servers.contains(server)).cloned().collect();
        let older = std::mem::take(&mut state.former);
        state.former = gone.into_iter().chain(older).filter(|server| !servers.contains(server)).collect();
        state.former.truncate(MAX_FORMER_SERVERS);
        state.discovered = servers;
        let standing = state.discovered.clone();
        drop(state);
        self.shared.active.send_if_modified(|current| std::mem::replace(current, standing.clone()) != standing);
        true
    }

    pub fn known(&self) -> KnownServers {
        let state = self.shared.state.lock();
        KnownServers { servers: state.discovered.clone(), former: state.former.clone() }
    }

    /// Returns a watch of the servers to which a connection should be kept open.
    pub fn watch_active(&self) -> watch::Receiver<Vec<String>> {
        self.shared.active.subscribe()
    }

    /// Returns all servers in the order in which they should be tried now.
    pub fn candidates(&self) -> Vec<String> {
        self.shared.state.lock().candidates(Instant::now())
    }

    /// Records that the server works. It is tried first from now on.
    pub fn mark_healthy(&self, server: &str) {
        let mut state = self.shared.state.lock();
        if state.current.as_deref() != Some(server) {
            state.current = Some(server.to_owned());
        }
        state.failures.remove(server);
    }

    /// Records that the server is unreachable or unhealthy.
    pub fn mark_failed(&self, server: &str) {
        let mut state = self.shared.state.lock();
        let count = state.failures.get(server).map_or(0, |failure| failure.count).saturating_add(1);
        state.failures.insert(server.to_owned(), Failure { at: Instant::now(), count });
    }

    /// Requests a move to the client's preferred discovered server. Returns whether a move is needed.
    pub fn rebalance(&self) -> bool {
        let now = Instant::now();
        let mut state = self.shared.state.lock();
        let first = state.discovered.iter().min_by_key(|server| state.rank(server)).cloned();
        let works = |server: &String| !state.failures.get(server).is_some_and(|failure| failure.is_penalized(now));
        state.move_to =
            first.filter(|server| state.current.is_some() && state.current.as_ref() != Some(server) && works(server));
        state.move_to.is_some()
    }

    pub(crate) fn take_move_target(&self) -> Option<String> {
        self.shared.state.lock().move_to.take()
    }

    pub fn is_empty(&self) -> bool {
        let state = self.shared.state.lock();
        state.configured.is_empty() && state.discovered.is_empty() && state.former.is_empty()
    }
}

impl From<Vec<String>> for ServerList {
    fn from(servers: Vec<String>) -> Self {
        Self::new(servers)
    }
}

impl State {
    fn candidates(&self, now: Instant) -> Vec<String> {
        let mut learnt: Vec<_> = self.discovered.iter().collect();
        learnt.sort_by_cached_key(|server| self.rank(server));
        // Stay with the current server only if it is a discovered one. A configured address may be an alias for any
        // server.
        let known = |server: &&String| self.discovered.is_empty() || self.discovered.contains(server);
        let mut all: Vec<&String> = Vec::new();
        for server in self.current.iter().filter(known).chain(learnt).chain(&self.configured).chain(&self.former) {
            if !all.contains(&server) {
                all.push(server);
            }
        }
        // The sort is stable: healthy servers keep the order above, and failed ones sort by time of failure.
        all.sort_by_key(|server| self.failures.get(*server).filter(|f| f.is_penalized(now)).map(|failure| failure.at));
        all.into_iter().cloned().collect()
    }

    /// A rendezvous hash of client and server, which gives each client its own order.
    fn rank(&self, server: &str) -> u64 {
        let mut hasher = DefaultHasher::new();
        (&self.seed, server).hash(&mut hasher);
        hasher.finish()
    }
}

impl Failure {
    fn is_penalized(&self, now: Instant) -> bool {
        let penalty = FIRST_PENALTY.saturating_mul(1 << self.count.saturating_sub(1).min(8)).min(LONGEST_PENALTY);
        now.saturating_duration_since(self.at) < penalty
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| format!("https://{name}:6443")).collect()
    }

    #[test]
    fn orders_discovered_then_configured_then_former_servers() {
        let list = ServerList::new(urls(&["lb"]));
        assert_eq!(list.candidates(), urls(&["lb"]));
        assert!(list.learn(urls(&["a"])));
        assert_eq!(list.candidates(), urls(&["a", "lb"]));
        assert!(list.learn(urls(&["b"])));
        assert_eq!(list.candidates(), urls(&["b", "lb", "a"]));
        assert!(!list.learn(Vec::new()) && !list.learn(urls(&["b"])));
        assert!(list.learn(urls(&["a", "b"])));
        assert_eq!(list.known(), KnownServers { servers: urls(&["a", "b"]), former: Vec::new() });
    }

    #[test]
    fn clients_get_different_but_stable_orders() {
        let servers = ["a", "b", "c"];
        let first = |client: usize| {
            let list = ServerList::spread(Vec::new(), &format!("node-{client}"), KnownServers::default());
            list.learn(urls(&servers));
            assert_eq!(list.candidates(), list.candidates());
            list.candidates().swap_remove(0)
        };
        let mut counts: HashMap<String, usize> = HashMap::new();
        (0..300).for_each(|client| *counts.entry(first(client)).or_default() += 1);
        assert!(counts.len() == 3 && counts.values().all(|count| (60..140).contains(count)), "{counts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn prefers_the_working_server_and_penalizes_failed_ones() {
        let list = ServerList::new(urls(&["a", "b", "c"]));
        list.mark_healthy(&urls(&["b"])[0]);
        assert_eq!(list.candidates(), urls(&["b", "a", "c"]));
        list.mark_failed(&urls(&["b"])[0]);
        assert_eq!(list.candidates(), urls(&["a", "c", "b"]));
        tokio::time::advance(Duration::from_secs(1)).await;
        list.mark_failed(&urls(&["a"])[0]);
        assert_eq!(list.candidates(), urls(&["c", "b", "a"]), "who failed first is tried first");
        tokio::time::advance(FIRST_PENALTY).await;
        assert_eq!(list.candidates(), urls(&["b", "a", "c"]));
        list.mark_failed(&urls(&["b"])[0]);
        tokio::time::advance(FIRST_PENALTY).await;
        assert_eq!(list.candidates(), urls(&["a", "c", "b"]), "a second failure on end counts for longer");
    }

    #[test]
    fn active_servers_are_discovered_or_else_configured() {
        let list = ServerList::new(urls(&["lb"]));
        let mut standing = list.watch_active();
        assert_eq!(*standing.borrow_and_update(), urls(&["lb"]));
        list.learn(urls(&["b", "a"]));
        assert!(standing.has_changed().unwrap());
        assert_eq!(*standing.borrow_and_update(), urls(&["a", "b"]));
        list.learn(urls(&["a", "b"]));
        assert!(!standing.has_changed().unwrap());
    }

    #[test]
    fn leaves_a_server_that_was_removed() {
        let list = ServerList::new(urls(&["lb"]));
        list.mark_healthy(&urls(&["lb"])[0]);
        list.learn(urls(&["a"]));
        assert_eq!(list.candidates(), urls(&["a", "lb"]));
        list.mark_healthy(&urls(&["a"])[0]);
        list.learn(urls(&["b"]));
        assert_eq!(list.candidates(), urls(&["b", "lb", "a"]));
    }
}
