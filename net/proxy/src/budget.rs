//! The proxy's one memory budget. Everything that traffic makes the proxy hold is charged to it, by estimates
//! ([`cost`]). Each charge belongs to a connection, and closing that connection frees it.
//!
//! A connection is *busy* while it has an admitted request or tunnel. Otherwise it is *idle*. No share is reserved, so
//! one client or namespace can use all that the others do not need.
//!
//! - When busy connections hold 3/4 of the budget, a request is admitted only if another client or namespace holds far
//!   more than the request's own.
//! - Admitted requests can grow. Above 7/8, the client or namespace that holds the most loses a connection.
//! - Idle connections use the rest. When nothing is left, the client whose idle connections hold the most loses its
//!   oldest. So a new connection is always accepted, and its request always gets a response.
//!
//! A request takes the ledger's lock when it starts, when it ends, and when its buffers reach a new maximum.

pub(crate) mod cost;
mod shares;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use self::shares::{Entry, Shares};
use super::rate_limit::client_network;
use super::refusals::{Refusal, Refusals};

/// The default memory for client traffic, in bytes. The routing table and the kernel's socket buffers are not part of
/// it, and the proxy charges estimates, so a memory limit for the process should be at least twice as high.
pub const MEMORY_BUDGET: usize = 256 << 20;

pub(crate) struct Budget {
    ledger: Mutex<Ledger>,
    pub(crate) refusals: Refusals,
}

/// A connection's ID, and a request's ID or [`CONNECTION`].
type Key = (u64, u64);
const CONNECTION: u64 = 0;

#[derive(Default)]
struct Ledger {
    limit: usize,
    totals: Totals,
    /// The source of IDs and of [`Entry::since`].
    clock: u64,
    /// A B-tree frees its memory as it shrinks. Requests change only the boxes, so CPUs can keep the tree in their caches.
    connections: BTreeMap<u64, Box<Connection>>,
}

#[derive(Default)]
struct Totals {
    used: usize,
    busy: usize,
    /// Exists only while memory is scarce, so that requests do not pay for it at other times.
    shares: Option<Shares>,
}

impl Totals {
    fn add(&mut self, connection: u64, entry: &Entry) {
        self.used += entry.bytes;
        self.busy += entry.busy_bytes();
        if let Some(shares) = &mut self.shares {
            shares.insert(connection, entry);
        }
    }

    fn subtract(&mut self, connection: u64, entry: &Entry) {
        self.used -= entry.bytes;
        self.busy -= entry.busy_bytes();
        if let Some(shares) = &mut self.shares {
            shares.remove(connection, entry);
        }
    }

    fn change(&mut self, connection: u64, entry: &mut Entry, change: impl FnOnce(&mut Entry)) {
        self.subtract(connection, entry);
        change(entry);
        self.add(connection, entry);
    }
}

struct Connection {
    client: IpAddr,
    evicted: CancellationToken,
    own: Entry,
    /// Sorted by [`Entry::since`], which is the request's ID.
    requests: Vec<Entry>,
}

impl Connection {
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        std::iter::once(&self.own).chain(&self.requests)
    }

    fn position(&self, request: u64) -> Option<usize> {
        self.requests.binary_search_by_key(&request, |entry| entry.since).ok()
    }
}

impl Ledger {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn change(&mut self, (id, request): Key, change: impl FnOnce(&mut Entry)) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let entry = match request {
            CONNECTION => Some(&mut connection.own),
            _ => connection.position(request).map(|at| &mut connection.requests[at]),
        };
        if let Some(entry) = entry {
            self.totals.change(id, entry, change);
        }
    }

    fn remove_connection(&mut self, id: u64) -> Option<Box<Connection>> {
        let connection = self.connections.remove(&id)?;
        connection.entries().for_each(|entry| self.totals.subtract(id, entry));
        Some(connection)
    }

    fn remove_request(&mut self, (id, request): Key) {
        let since = self.tick();
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if let Some(at) = connection.position(request) {
            self.totals.subtract(id, &connection.requests.remove(at));
        }
        if connection.requests.is_empty() {
            let idle = Entry { client: connection.client, namespace: None, bytes: connection.own.bytes, since };
            self.totals.change(id, &mut connection.own, |own| *own = idle);
        }
    }

    fn shares(&mut self) -> &Shares {
        self.totals.shares.get_or_insert_with(|| {
            let mut shares = Shares::default();
            for (id, connection) in &self.connections {
                connection.entries().for_each(|entry| shares.insert(*id, entry));
            }
            shares
        })
    }

    /// Fails too if the connection was evicted.
    fn admit(&mut self, id: u64, namespace: Arc<str>, client: IpAddr, bytes: usize) -> Result<Key, Refusal> {
        let own = &self.connections.get(&id).ok_or(Refusal::ClientShare)?.own;
        let needed = bytes + own.bytes - own.busy_bytes();
        if self.totals.busy + needed > self.limit / 4 * 3 {
            let modest = self.limit / 256;
            self.shares().check(&namespace, client, needed, modest)?;
        }
        let (request, since) = (Entry { client, namespace: Some(namespace), bytes, since: self.tick() }, self.tick());
        let (key, connection) = ((id, request.since), self.connections.get_mut(&id).ok_or(Refusal::ClientShare)?);
        if connection.requests.is_empty() {
            let busy = Entry { client, namespace: request.namespace.clone(), bytes: connection.own.bytes, since };
            self.totals.change(id, &mut connection.own, |own| *own = busy);
        }
        self.totals.add(id, &request);
        connection.requests.push(request);
        Ok(key)
    }

    /// Evicts connections until the limits hold, and returns their clients.
    fn enforce(&mut self) -> Vec<(Refusal, IpAddr)> {
        let mut evicted = Vec::new();
        loop {
            let (refusal, victim) = if self.totals.busy > self.limit / 8 * 7 {
                (Refusal::BusyConnection, self.shares().busy_victim())
            } else if self.totals.used > self.limit {
                (Refusal::IdleConnection, self.shares().idle_victim())
            } else {
                break;
            };
            let Some(connection) = victim.and_then(|id| self.remove_connection(id)) else { break };
            // Under the lock, so that the token is reliable once a charge is reset to zero.
            connection.evicted.cancel();
            evicted.push((refusal, connection.client));
        }
        if self.totals.used < self.limit / 2 {
            self.totals.shares = None;
        }
        evicted
    }
}

impl Budget {
    pub(crate) fn new(limit: usize) -> Self {
        Self { ledger: Mutex::new(Ledger { limit, ..Ledger::default() }), refusals: Refusals::default() }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    fn update<T>(&self, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let mut ledger = self.ledger();
        let (result, evicted) = (change(&mut ledger), ledger.enforce());
        drop(ledger);
        evicted.into_iter().for_each(|(refusal, client)| self.refusals.count(refusal, client, None));
        result
    }

    pub(crate) fn set_limit(&self, limit: usize) {
        self.update(|ledger| ledger.limit = limit);
    }

    /// The charged bytes and the limit.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let ledger = self.ledger();
        (ledger.totals.used, ledger.limit)
    }

    /// Whether work that no client waits for may start.
    pub(crate) fn has_spare(&self, bytes: usize) -> bool {
        let ledger = self.ledger();
        ledger.totals.busy + bytes <= ledger.limit / 2
    }

    /// Charges an idle connection. Cancelling `evicted` must close it.
    pub(crate) fn open(self: &Arc<Self>, client: IpAddr, bytes: usize, evicted: CancellationToken) -> Charge {
        let client = client_network(client.to_canonical());
        let key = self.update(|ledger| {
            let id = ledger.tick();
            let own = Entry { client, namespace: None, bytes, since: id };
            ledger.totals.add(id, &own);
            ledger.connections.insert(id, Box::new(Connection { client, evicted, own, requests: Vec::new() }));
            (id, CONNECTION)
        });
        Charge { budget: Arc::clone(self), key }
    }

    /// Admits work that has no client connection.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        namespace: &str,
        client: IpAddr,
        bytes: usize,
    ) -> Result<Reservation, Refusal> {
        let evicted = CancellationToken::new();
        let connection = self.open(client, 0, evicted.clone());
        let request = connection.admit(namespace, client, bytes)?;
        Ok(Reservation { evicted, _charges: [connection, request] })
    }
}

/// The memory of a UDP session or a mirrored request, which must end when `evicted` is cancelled.
pub(crate) struct Reservation {
    pub(crate) evicted: CancellationToken,
    _charges: [Charge; 2],
}

/// The memory of a connection or of one of its requests. Dropping it releases the memory.
pub(crate) struct Charge {
    budget: Arc<Budget>,
    key: Key,
}

impl Charge {
    /// Charges a request or tunnel on this connection. Behind a trusted proxy, `client` is not the connection's.
    pub(crate) fn admit(&self, namespace: &str, client: IpAddr, bytes: usize) -> Result<Self, Refusal> {
        let (client, name) = (client_network(client.to_canonical()), Arc::from(namespace));
        let admitted = self.budget.update(|ledger| ledger.admit(self.key.0, name, client, bytes));
        let key = admitted.inspect_err(|refusal| self.budget.refusals.count(*refusal, client, Some(namespace)))?;
        Ok(Self { budget: Arc::clone(&self.budget), key })
    }

    /// Moves an idle connection to the client that the PROXY protocol names.
    pub(crate) fn set_client(&self, client: IpAddr) {
        let client = client_network(client.to_canonical());
        self.budget.update(|ledger| {
            if let Some(connection) = ledger.connections.get_mut(&self.key.0) {
                connection.client = client;
            }
            ledger.change(self.key, |own| own.client = client);
        });
    }

    /// Sets the charge of an idle connection, and restarts its idle time. A connection without bytes is not evicted.
    pub(crate) fn reset(&self, bytes: usize) {
        self.budget.update(|ledger| {
            let since = ledger.tick();
            ledger.change(self.key, |own| (own.bytes, own.since) = (bytes, since));
        });
    }

    /// Charges more memory. This cannot be refused, but may evict any connection, including this one.
    pub(crate) fn add(&self, bytes: usize) {
        self.resize(|before| before + bytes);
    }

    pub(crate) fn release(&self, bytes: usize) {
        self.resize(|before| before.saturating_sub(bytes));
    }

    fn resize(&self, resize: impl FnOnce(usize) -> usize) {
        self.budget.update(|ledger| ledger.change(self.key, |entry| entry.bytes = resize(entry.bytes)));
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.update(|ledger| match self.key {
            (id, CONNECTION) => drop(ledger.remove_connection(id)),
            key => ledger.remove_request(key),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests are refused above 768 units, and evicted above 896.
    fn budget() -> Arc<Budget> {
        Arc::new(Budget::new(1024))
    }

    fn ip(number: usize) -> IpAddr {
        std::net::Ipv4Addr::from_bits(u32::try_from(number).unwrap()).into()
    }

    /// Reserves one unit at a time until that is refused.
    fn fill(budget: &Arc<Budget>, owner: impl Fn(usize) -> (String, IpAddr)) -> (Vec<Reservation>, Refusal) {
        let mut held = Vec::new();
        loop {
            let (namespace, client) = owner(held.len());
            match budget.reserve(&namespace, client, 1) {
                Ok(reservation) => held.push(reservation),
                Err(refusal) => return (held, refusal),
            }
        }
    }

    fn alive(held: &[Reservation]) -> usize {
        held.iter().filter(|one| !one.evicted.is_cancelled()).count()
    }

    #[test]
    fn one_client_uses_what_others_do_not_need_and_yields_to_them() {
        let budget = budget();
        let network = |number: usize| format!("2001:db8::{number:x}").parse().unwrap();
        let (first, refusal) = fill(&budget, |number| ("shop".to_owned(), network(number)));
        assert_eq!((first.len(), refusal), (768, Refusal::ClientShare));
        let (second, _) = fill(&budget, |_| ("shop".to_owned(), ip(1)));
        assert_eq!((alive(&first), alive(&second), second.len()), (598, 298, 298));
        drop((first, second));
        let ledger = budget.ledger();
        assert_eq!((ledger.totals.used, ledger.totals.busy, ledger.connections.len()), (0, 0, 0));
        assert!(ledger.totals.shares.is_none());
    }

    #[test]
    fn a_namespace_with_many_clients_yields_to_other_namespaces() {
        let budget = budget();
        let (slow, refusal) = fill(&budget, |number| ("slow".to_owned(), ip(number)));
        assert_eq!((alive(&slow), refusal), (768, Refusal::NamespaceShare));
        let (shop, _) = fill(&budget, |_| ("shop".to_owned(), ip(5000)));
        assert_eq!((alive(&slow), alive(&shop), shop.len()), (598, 298, 298));
    }

    #[test]
    fn a_client_gains_nothing_by_using_many_namespaces() {
        let budget = budget();
        let (spread, refusal) = fill(&budget, |number| (format!("site-{}", number % 100), ip(5000)));
        assert_eq!(refusal, Refusal::ClientShare);
        let (shop, _) = fill(&budget, |number| ("shop".to_owned(), ip(number)));
        assert_eq!((alive(&spread), alive(&shop), shop.len()), (598, 298, 298));
    }

    #[test]
    fn idle_connections_displace_only_the_oldest_of_the_client_with_most() {
        let budget = budget();
        let open = |client: usize| {
            let evicted = CancellationToken::new();
            (budget.open(ip(client), 100, evicted.clone()), evicted)
        };
        let (other, busy) = (open(1), open(2));
        let request = busy.0.admit("shop", ip(2), 100).unwrap();
        let flood: Vec<_> = (0..9).map(|_| open(2)).collect();
        let closed = || flood.iter().take_while(|one| one.1.is_cancelled()).count();
        assert_eq!((closed(), budget.usage().0), (2, 1000));
        assert_eq!(flood[0].0.admit("shop", ip(2), 1).err(), Some(Refusal::ClientShare));
        request.add(100);
        assert_eq!(closed(), 3);
        drop(request);
        assert_eq!(budget.ledger().totals.busy, 0);
        assert!(!other.1.is_cancelled() && !busy.1.is_cancelled());
    }

    #[test]
    fn growth_evicts_the_largest_connection_of_the_client_with_most() {
        let budget = budget();
        let [other, small, large] = [1, 2, 2].map(|client| {
            let evicted = CancellationToken::new();
            let connection = budget.open(ip(client), 10, evicted.clone());
            (connection.admit("shop", ip(client), 10).unwrap(), evicted, connection)
        });
        large.0.add(600);
        other.0.add(300);
        assert_eq!([&other, &small, &large].map(|one| one.1.is_cancelled()), [false, false, true]);
        assert_eq!(budget.usage().0, 340);
    }
}

#[cfg(test)]
mod loopback_tests {
    use tokio::net::TcpSocket;
    use tokio::sync::mpsc;

    use crate::tests::*;

    const LIMIT: usize = 4 << 20;

    async fn connect_from(last: u8, listener: &ProxyListener) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, last], 0).into()).unwrap();
        socket.connect(listener.address()).await.unwrap()
    }

    async fn status(mut stream: TcpStream, request: &str) -> String {
        stream.write_all(request.as_bytes()).await.unwrap();
        read_head(&mut stream).await[9..12].to_owned()
    }

    /// A proxy whose backend never responds to `/hang`, and hands over those connections.
    async fn proxy_with(options: Options, proxies: Proxies) -> (Proxy, ProxyListener, mpsc::Receiver<TcpStream>) {
        let (arrived, arrivals) = mpsc::channel(1);
        let backend = raw(move |mut stream| {
            let arrived = arrived.clone();
            async move {
                match read_head(&mut stream).await.contains("/hang") {
                    true => arrived.send(stream).await.unwrap(),
                    false => stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").await.unwrap(),
                }
            }
        });
        let mut table = Table { proxies, ..table(&[backend.await], Protocol::Http, options) };
        let (owner, path) = ("other/web".to_owned(), PathRule::Prefix("/other".to_owned()));
        table.routes.push(Route { owner, path, ..table.routes[0].clone() });
        let (proxy, listener) = proxy(table).await;
        (proxy.with_memory_budget(LIMIT), listener, arrivals)
    }

    /// Sends requests that get no response until one is refused. Returns its status and the open connections.
    async fn saturate(
        listener: &ProxyListener,
        arrivals: &mut mpsc::Receiver<TcpStream>,
        request: impl Fn(usize) -> String,
    ) -> (String, Vec<TcpStream>) {
        let mut held = Vec::new();
        loop {
            let mut client = connect_from(1, listener).await;
            client.write_all(request(held.len()).as_bytes()).await.unwrap();
            tokio::select! {
                backend = arrivals.recv() => held.extend([client, backend.unwrap()]),
                head = read_head(&mut client) => return (head[9..12].to_owned(), held),
            }
            assert!(held.len() < 200, "the budget limits waiting requests");
        }
    }

    #[tokio::test]
    async fn idle_connections_of_one_address_do_not_block_others() {
        let (proxy, listener, _) = proxy_with(Options::default(), Proxies::default()).await;
        let (oldest, mut idle) = (connect_from(2, &listener).await, Vec::new());
        for _ in 0..300 {
            idle.push(connect_from(1, &listener).await);
        }
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
        for stream in [oldest, connect_from(3, &listener).await, connect_from(1, &listener).await] {
            assert_eq!(status(stream, &get("/")).await, "200");
        }
        assert!(proxy.metrics().contains("rk_ingress_refusals_total{reason=\"idle_connection\"}"));
    }

    #[tokio::test]
    async fn waiting_requests_get_429_and_their_memory_returns() {
        let auth = ExternalAuthConfig {
            backend: Some("web".to_owned()),
            protocol: Protocol::Http,
            host: "auth".to_owned(),
            target: "$request_uri".to_owned(),
            method: "GET".to_owned(),
            heard: Vec::new(),
            told: Vec::new(),
            sign_in: None,
            speaks: false,
        };
        for options in [Options::default(), Options { external_auth: Some(auth), ..Options::default() }] {
            let (proxy, listener, mut arrivals) = proxy_with(options, Proxies::default()).await;
            let (refusal, held) = saturate(&listener, &mut arrivals, |_| get("/hang")).await;
            assert_eq!(refusal, "429");
            assert_eq!(status(connect_from(2, &listener).await, &get("/")).await, "200");
            assert!(proxy.metrics().contains("rk_ingress_refusals_total{reason=\"client_share\"} 1\n"));
            drop(held);
            proxy.drain(vec![listener]).await;
            assert!(proxy.metrics().contains("rk_ingress_memory_bytes 0\n"), "{}", proxy.metrics());
        }
    }

    #[tokio::test]
    async fn clients_behind_a_proxy_have_their_own_shares() {
        let in_front = || vec!["127.0.0.1/32".parse().unwrap()];
        let forwarded: fn(usize, &str) -> String =
            |client, path| get(path).replace("Host", &format!("X-Forwarded-For: 192.0.2.{client}\r\nHost"));
        let announced: fn(usize, &str) -> String =
            |client, path| format!("PROXY TCP4 192.0.2.{client} 192.0.2.1 4000 80\r\n{}", get(path));
        for (proxies, request) in [
            (Proxies { trusted: in_front(), announcing: Vec::new() }, forwarded),
            (Proxies { trusted: Vec::new(), announcing: in_front() }, announced),
        ] {
            let (_proxy, listener, mut arrivals) = proxy_with(Options::default(), proxies.clone()).await;
            let (refusal, _held) = saturate(&listener, &mut arrivals, |_| request(1, "/hang")).await;
            assert_eq!(refusal, "429");
            assert_eq!(status(connect_from(1, &listener).await, &request(2, "/")).await, "200");
            // With many clients, the namespace has used its share.
            let (_proxy, listener, mut arrivals) = proxy_with(Options::default(), proxies).await;
            let (refusal, _held) = saturate(&listener, &mut arrivals, |client| request(client, "/hang")).await;
            assert_eq!(refusal, "503");
            assert_eq!(status(connect_from(1, &listener).await, &request(2, "/other")).await, "200");
        }
    }

    #[tokio::test]
    async fn tunnels_are_limited() {
        let (proxy, _listener, _) = proxy_with(Options::default(), Proxies::default()).await;
        let listener = proxy.open_dedicated(LOOPBACK.into(), false).await.unwrap();
        let (port, backends) = (Some(listener.address().port()), vec![("web".to_owned(), 1)]);
        let tunnels = vec![Tunnel { port, bare: Some(L4Protocol::Tcp), backends, ..Tunnel::default() }];
        let greeting = raw(|mut stream| async move {
            stream.write_all(b"!").await.unwrap();
            stream.read_u8().await.ok();
        });
        proxy.set_table(Table { tunnels, ..table(&[greeting.await], Protocol::Http, Options::default()) });
        let mut held = Vec::new();
        for _ in 0..100 {
            let mut stream = connect_from(1, &listener).await;
            held.extend(stream.read_u8().await.ok().map(|_| stream));
        }
        assert_eq!(held.len(), 96);
        assert_eq!(connect_from(2, &listener).await.read_u8().await.unwrap(), b'!');
    }

    #[tokio::test]
    async fn uploads_that_the_backend_does_not_read_are_charged() {
        let (proxy, listener, mut arrivals) = proxy_with(Options::default(), Proxies::default()).await;
        let (mut connections, mut held) = (tokio::task::JoinSet::new(), Vec::new());
        // The budget is smaller than four flow-control windows.
        for _ in 0..4 {
            let stream = TokioIo::new(connect_from(1, &listener).await);
            let (mut client, connection) = client2::handshake(TokioExecutor::new(), stream).await.unwrap();
            connections.spawn(connection);
            let (chunks, body) = tokio::sync::oneshot::channel();
            let body = futures::stream::once(async { Ok::<_, Infallible>(Frame::data(body.await.unwrap())) });
            let request = Request::post("http://shop.example/hang").body(StreamBody::new(Box::pin(body))).unwrap();
            held.push((Some(chunks), client.send_request(request), arrivals.recv().await.unwrap(), client));
        }
        let data = Bytes::from(vec![0; 32 << 20]);
        held.iter_mut().for_each(|one| one.0.take().unwrap().send(data.clone()).unwrap());
        connections.join_next().await.unwrap().unwrap().ok();
        assert!(proxy.metrics().contains("rk_ingress_refusals_total{reason=\"busy_connection\"}"));
    }
}
