//! Routes a TLS connection by SNI name: it is passed through, terminated and forwarded, or served as HTTPS, possibly
//! with client certificates. The most specific host wins. On ports with tunnels, connections for unknown hosts are
//! closed. Plain TCP and UDP routes are looked up here too.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::active_config::{Backend, Endpoints};
use super::body::BoxError;
use super::budget::{Charge, cost};
use super::client_certificates::ClientCertPolicy;
use super::client_socket::ClientSocket;
use super::connection_usage::ConnectionUsage;
use super::early_response::cidrs_contain;
use super::endpoint::{BackendSocket, Endpoint};
use super::failover::ConnectError;
use super::host_ownership::allow;
use super::match_conditions::ListenAddress;
use super::serve::{HANDSHAKE_TIMEOUT, ProxyState};
use super::table::{L4Protocol, Route, Tunnel};

/// Per endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Tunnels {
    /// By port and host pattern, which is empty for any host. Tunnels come first.
    by_host: HashMap<(Option<u16>, String), Vec<SniEntry>>,
    /// The ports that have tunnels.
    ports: HashSet<Option<u16>>,
    /// Plain TCP and UDP routes by port.
    bare: HashMap<(L4Protocol, Option<u16>), Vec<Arc<Tunnel>>>,
}

/// The handler for a host's connections on some listener addresses.
struct SniEntry {
    addresses: Option<Vec<IpAddr>>,
    handler: SniHandler,
}

enum SniHandler {
    Tunnel(Arc<Tunnel>),
    /// Served as HTTPS, with this client certificate policy.
    Proxy(Option<Arc<ClientCertPolicy>>),
}

pub(crate) enum TlsDestination {
    Tunnel(Arc<Tunnel>),
    /// Served as HTTPS, with a client certificate policy and whether the handshake enforces it.
    Proxy(Option<(Arc<ClientCertPolicy>, bool)>),
    /// Answers an ACME TLS-ALPN-01 challenge.
    AcmeChallenge(TlsAcceptor),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no route matches the TLS server name")]
pub(crate) struct UnknownHost;

impl Tunnels {
    /// If two tunnels conflict, the first wins.
    pub(crate) fn new(tunnels: Vec<Tunnel>, routes: &[Route], guards: &HashMap<String, Arc<ClientCertPolicy>>) -> Self {
        let mut bare: HashMap<_, Vec<Arc<Tunnel>>> = HashMap::new();
        let (others, tunnels): (Vec<_>, Vec<_>) = tunnels.into_iter().partition(|tunnel| tunnel.bare.is_some());
        for tunnel in others {
            if let Some(place) = tunnel.bare.map(|kind| (kind, tunnel.port)) {
                bare.entry(place).or_default().push(Arc::new(tunnel));
            }
        }
        let ports: HashSet<_> = tunnels.iter().map(|tunnel| tunnel.port).collect();
        let guarded = routes.iter().filter(|route| route.conditions.clients.is_some());
        let all: HashSet<_> = guarded.map(|route| route.conditions.port).chain(ports.iter().copied()).collect();
        let mut by_host: HashMap<_, Vec<SniEntry>> = HashMap::new();
        for tunnel in tunnels {
            let place = (tunnel.port, tunnel.host.clone().unwrap_or_default());
            let addresses = tunnel.addresses.clone();
            by_host
                .entry(place)
                .or_default()
                .push(SniEntry { addresses, handler: SniHandler::Tunnel(Arc::new(tunnel)) });
        }
        let beside = |route: &&Route| route.conditions.secure != Some(false) && all.contains(&route.conditions.port);
        for route in routes.iter().filter(beside) {
            let conditions = &route.conditions;
            let guard = conditions.clients.as_ref().and_then(|name| guards.get(name));
            let claims = by_host.entry((conditions.port, route.host.clone().unwrap_or_default())).or_default();
            // A host may have thousands of routes but only a few distinct entries.
            if !claims.iter().any(|claim| claim.is(&conditions.addresses, guard)) {
                claims.push(SniEntry {
                    addresses: conditions.addresses.clone(),
                    handler: SniHandler::Proxy(guard.cloned()),
                });
            }
        }
        Self { by_host, ports, bare }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_host.is_empty()
    }

    /// The plain TCP or UDP route of a port.
    pub(crate) fn bare(&self, kind: L4Protocol, port: Option<u16>, spot: ListenAddress) -> Option<Arc<Tunnel>> {
        let mut here = self.bare.get(&(kind, port))?.iter();
        here.find(|tunnel| spot.is_for(tunnel.addresses.as_deref())).cloned()
    }

    /// Finds a connection's destination. `host` is in lower case, and `holders` are the namespaces that own it.
    pub(crate) fn find(
        &self,
        port: Option<u16>,
        spot: ListenAddress,
        host: &str,
        holders: &[String],
    ) -> Result<TlsDestination, UnknownHost> {
        let domains = host.match_indices('.').map(|(at, _)| &host[at + 1..]);
        let wild = domains.enumerate().flat_map(|(at, domain)| {
            // `*.` matches exactly one label.
            let one = (at == 0).then(|| format!("*.{domain}"));
            one.into_iter().chain([format!("**.{domain}")])
        });
        let patterns = std::iter::once(host.to_owned()).chain(wild).chain([String::new()]);
        let is_for = |claim: &&SniEntry| {
            let is_its = match &claim.handler {
                SniHandler::Tunnel(tunnel) => allow(holders, tunnel.namespaces.iter().map(String::as_str)),
                SniHandler::Proxy(_) => true,
            };
            is_its && spot.is_for(claim.addresses.as_deref())
        };
        for claims in patterns.filter_map(|pattern| self.by_host.get(&(port, pattern))) {
            if let Some(way) = choose_destination(claims.iter().filter(is_for)) {
                return Ok(way);
            }
        }
        if self.ports.contains(&port) { Err(UnknownHost) } else { Ok(TlsDestination::Proxy(None)) }
    }
}

impl SniEntry {
    /// Whether this is an HTTPS entry with these addresses and this policy.
    fn is(&self, addresses: &Option<Vec<IpAddr>>, guard: Option<&Arc<ClientCertPolicy>>) -> bool {
        let SniHandler::Proxy(own) = &self.handler else { return false };
        self.addresses == *addresses && own.as_ref().map(Arc::as_ptr) == guard.map(Arc::as_ptr)
    }
}

/// The first entry wins. If it is HTTPS and only some routes require a client certificate, the handshake requests one
/// but does not enforce it.
fn choose_destination<'c>(claims: impl Iterator<Item = &'c SniEntry>) -> Option<TlsDestination> {
    let (mut found, mut guard, mut is_strict) = (false, None::<Arc<ClientCertPolicy>>, true);
    for claim in claims {
        match &claim.handler {
            SniHandler::Tunnel(tunnel) if !found => return Some(TlsDestination::Tunnel(Arc::clone(tunnel))),
            SniHandler::Tunnel(_) => {}
            SniHandler::Proxy(own) => {
                let is_same = guard.as_ref().zip(own.as_ref()).is_none_or(|(one, other)| Arc::ptr_eq(one, other));
                is_strict &= is_same && own.as_ref().is_some_and(|own| own.is_strict());
                guard = guard.or_else(|| own.clone());
            }
        }
        found = true;
    }
    found.then_some(TlsDestination::Proxy(guard.map(|guard| (guard, is_strict))))
}

/// Forwards the connection of the client at `from` until both sides close. `tls` terminates TLS if the tunnel requires
/// it.
pub(crate) async fn forward_tls(
    shared: &ProxyState,
    tunnel: &Tunnel,
    (mut client, from): (ClientSocket, SocketAddr),
    usage: &ConnectionUsage,
    tls: &TlsAcceptor,
) -> Result<(), BoxError> {
    let backend = select_backend(shared, tunnel, from)?;
    if !tunnel.ends_tls {
        let _charge = charge(tunnel, from, usage, 0)?;
        // With passthrough, the client verifies the backend's certificate.
        copy_bidirectional(&mut client, &mut connect(shared, &backend.endpoints).await?).await?;
        return Ok(());
    }
    let guard = match tunnel.gate.as_ref().and_then(|gate| gate.clients.as_ref()) {
        Some(name) => Some(
            shared
                .live
                .load()
                .client_cert_policies
                .get(name)
                .cloned()
                .ok_or("the client certificate settings are unavailable")?,
        ),
        None => None,
    };
    let tls = guard.as_ref().map_or(tls, |guard| guard.any());
    usage.charge.add(cost::TLS);
    let client = timeout(HANDSHAKE_TIMEOUT, tls.accept(client)).await??;
    let _charge = charge(tunnel, from, usage, backend.cost())?;
    join(shared, &backend, client).await
}

/// Forwards a plain TCP connection.
pub(crate) async fn forward_tcp(
    shared: &ProxyState,
    tunnel: &Tunnel,
    (client, from): (ClientSocket, SocketAddr),
    usage: &ConnectionUsage,
) -> Result<(), BoxError> {
    let backend = select_backend(shared, tunnel, from)?;
    let _charge = charge(tunnel, from, usage, backend.cost())?;
    join(shared, &backend, client).await
}

/// Charges a tunnel's connection. Its buffers have a fixed size.
fn charge(tunnel: &Tunnel, from: SocketAddr, usage: &ConnectionUsage, extra: usize) -> Result<Charge, BoxError> {
    usage.limit_input(0);
    Ok(usage.charge.admit(tunnel.namespace(), from.ip(), cost::TUNNEL + extra)?)
}

/// Whether the client's IP is allowed.
pub(crate) fn admits(tunnel: &Tunnel, from: SocketAddr) -> bool {
    tunnel.gate.as_ref().is_none_or(|gate| gate.allow.is_empty() || cidrs_contain(&gate.allow, from))
}

fn select_backend(shared: &ProxyState, tunnel: &Tunnel, from: SocketAddr) -> Result<Backend, &'static str> {
    if !admits(tunnel, from) {
        return Err("the client IP is not allowed");
    }
    let live = shared.live.load();
    let backend = choose(tunnel, rand::random()).and_then(|backend| live.backends.get(backend)).cloned();
    backend.ok_or("this host or port has no backend")
}

/// Connects to the backend, with verified TLS if configured, and copies bytes both ways.
async fn join(shared: &ProxyState, backend: &Backend, mut client: impl Stream) -> Result<(), BoxError> {
    let stream = connect(shared, &backend.endpoints).await?;
    let mut stream: Box<dyn Stream> = match &backend.trust {
        None => Box::new(stream),
        Some(trust) => {
            let connector = TlsConnector::from(Arc::clone(&trust.any));
            let secured: io::Result<_> =
                timeout(HANDSHAKE_TIMEOUT, connector.connect(trust.name.clone(), stream)).await?;
            Box::new(secured?)
        }
    };
    copy_bidirectional(&mut client, &mut stream).await?;
    Ok(())
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Selects a backend by weight. `chance` is a random number.
pub(crate) fn choose(tunnel: &Tunnel, chance: u32) -> Option<&str> {
    let backends = tunnel.gate.as_ref().map_or(&tunnel.backends, |gate| &gate.backends);
    let total = backends.iter().fold(0, |sum: u32, (_, weight)| sum.saturating_add(*weight));
    let mut left = chance.checked_rem(total)?;
    for (backend, weight) in backends {
        match left.checked_sub(*weight) {
            Some(rest) => left = rest,
            None => return Some(backend),
        }
    }
    None
}

async fn connect(shared: &ProxyState, endpoints: &Arc<Endpoints>) -> Result<BackendSocket, ConnectError> {
    let connect = |endpoint: Arc<Endpoint>| async move { endpoint.attempt(CONNECT_TIMEOUT, endpoint.connect()).await };
    shared.connect(endpoints, None, connect).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{Conditions, PathRule, Protocol};

    fn tunnel(host: &str) -> Tunnel {
        let backends = vec![("a".to_owned(), 1), ("b".to_owned(), 0), ("c".to_owned(), 2)];
        let (host, namespaces) = (Some(host.to_owned()), Vec::new());
        Tunnel { port: None, addresses: None, host, namespaces, ends_tls: false, bare: None, backends, gate: None }
    }

    fn route(host: &str, secure: Option<bool>) -> Route {
        Route {
            owner: String::new(),
            host: Some(host.to_owned()),
            path: PathRule::Rest,
            backend: String::new(),
            protocol: Protocol::default(),
            options: Arc::default(),
            canary: None,
            conditions: Conditions { secure, ..Conditions::default() },
            part: None,
        }
    }

    fn find(
        all: &Tunnels,
        port: Option<u16>,
        ip: [u8; 4],
        host: &str,
        holders: &[String],
    ) -> Result<Option<String>, UnknownHost> {
        let spot = ListenAddress { ip: ip.into(), is_dedicated: false };
        all.find(port, spot, host, holders).map(|way| match way {
            TlsDestination::Tunnel(tunnel) => tunnel.host.clone().or(Some("any".to_owned())),
            TlsDestination::Proxy(guard) => {
                assert!(guard.is_none());
                None
            }
            TlsDestination::AcmeChallenge(_) => panic!("no client requests an ACME challenge"),
        })
    }

    const HERE: [u8; 4] = [192, 0, 2, 1];

    #[test]
    fn most_specific_host_wins() {
        let routes = [route("shop.a.b", None), route("db.a.b", Some(false)), route("**.x.a.b", Some(true))];
        let none = HashMap::new();
        let all = Tunnels::new(vec![tunnel("**.a.b"), tunnel("y.x.a.b")], &routes, &none);
        let found = |host: &str| find(&all, None, HERE, host, &[]);
        let led = |host: &str| Ok(Some(host.to_owned()));
        assert_eq!(found("db.a.b"), led("**.a.b"), "the route is for port 80 alone");
        assert_eq!(found("y.x.a.b"), led("y.x.a.b"));
        for (host, wanted) in
            [("shop.a.b", Ok(None)), ("z.x.a.b", Ok(None)), ("a.b", Err(UnknownHost)), ("", Err(UnknownHost))]
        {
            assert_eq!(found(host), wanted, "{host}");
        }
        assert_eq!(find(&all, Some(8443), HERE, "a.b", &[]), Ok(None), "another port");
        assert!(Tunnels::new(Vec::new(), &routes, &none).is_empty());
        let any = Tunnels::new(vec![tunnel("a.b")], &[Route { host: None, ..route("", None) }], &none);
        assert_eq!(find(&any, None, HERE, "c.d", &[]), Ok(None), "a route has all hosts");
    }

    #[test]
    fn routes_same_host_by_listener_address() {
        let at = |last: u8, backend: &str| Tunnel {
            addresses: Some(vec![[192, 0, 2, last].into()]),
            backends: vec![(backend.to_owned(), 1)],
            ..tunnel("a.b")
        };
        let all = Tunnels::new(vec![at(1, "one"), at(2, "two")], &[], &HashMap::new());
        let backend = |last: u8| {
            let spot = ListenAddress { ip: [192, 0, 2, last].into(), is_dedicated: true };
            all.find(None, spot, "a.b", &[]).map(|way| match way {
                TlsDestination::Tunnel(tunnel) => tunnel.backends[0].0.clone(),
                TlsDestination::Proxy(_) | TlsDestination::AcmeChallenge(_) => String::new(),
            })
        };
        assert_eq!([backend(1), backend(2)], [Ok("one".to_owned()), Ok("two".to_owned())]);
        assert_eq!(backend(3), Err(UnknownHost));
    }

    #[test]
    fn wildcard_tunnel_excludes_hosts_of_other_namespaces() {
        let any = Tunnel { host: None, namespaces: vec!["infra".to_owned(), "guest".to_owned()], ..tunnel("") };
        let all = Tunnels::new(vec![any], &[], &HashMap::new());
        for (holder, wanted) in [(None, true), (Some("guest"), true), (Some("shop"), false)] {
            let holders: Vec<String> = holder.into_iter().map(str::to_owned).collect();
            assert_eq!(find(&all, None, HERE, "a.b", &holders).is_ok(), wanted, "{holder:?}");
        }
    }

    #[test]
    fn wildcard_tunnels_each_serve_their_own_namespace() {
        let of = |namespace: &str| Tunnel { host: None, namespaces: vec![namespace.to_owned()], ..tunnel("") };
        let all = Tunnels::new(vec![of("older"), of("younger")], &[], &HashMap::new());
        let owner = |holder: &str| match all.find(
            None,
            ListenAddress { ip: HERE.into(), is_dedicated: false },
            "a.b",
            &[holder.to_owned()],
        ) {
            Ok(TlsDestination::Tunnel(tunnel)) => tunnel.namespaces.join(" "),
            _ => String::new(),
        };
        assert_eq!(["younger", "older", "other"].map(owner), ["younger", "older", ""]);
    }

    #[test]
    fn distributes_connections_by_backend_weight() {
        let tunnel = tunnel("a.b");
        let chosen: Vec<_> = (0..4).map(|chance| choose(&tunnel, chance).unwrap_or_default()).collect();
        assert_eq!(chosen, ["a", "c", "c", "a"]);
        assert_eq!(choose(&Tunnel { backends: vec![("a".to_owned(), 0)], ..tunnel }, 1), None);
    }
}

#[cfg(test)]
mod loopback_tests {
    use crate::tests::*;

    fn certificate(host: &str) -> Certificate {
        let own = rcgen::generate_simple_self_signed(vec![host.to_owned()]).unwrap();
        Certificate { hosts: vec![host.to_owned()], chain: own.cert.pem(), key: own.signing_key.serialize_pem() }
    }

    /// A proxy that tunnels `shop.example` and has its own certificate.
    async fn before(address: SocketAddr, ends_tls: bool, own: Certificate) -> (Proxy, ProxyListener) {
        let tunnel = Tunnel {
            port: None,
            addresses: None,
            host: Some("shop.example".to_owned()),
            namespaces: Vec::new(),
            ends_tls,
            bare: None,
            backends: vec![("db".to_owned(), 1)],
            gate: None,
        };
        let backends = [("db".to_owned(), vec![address])].into();
        let proxy = Proxy::new(&client_config(&[])).unwrap();
        // A route for another host and path.
        let mut routes = table(&[], Protocol::Http, Options::default()).routes;
        routes[0].host = Some("other.example".to_owned());
        routes[0].path = PathRule::Exact("/only".to_owned());
        proxy.set_table(Table { routes, tunnels: vec![tunnel], backends, certificates: vec![own], ..Table::default() });
        let listener = proxy.open(LOOPBACK.into(), true).await.unwrap();
        (proxy, listener)
    }

    /// Sends a request over TLS with ALPN `protocol`, trusting one certificate.
    async fn ask(listener: &ProxyListener, host: &'static str, trusted_ca: &str, protocol: &str) -> String {
        let mut config = client_config(&[trusted_ca]);
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        let stream = TcpStream::connect(listener.address()).await.unwrap();
        let name = ServerName::try_from(host).unwrap();
        let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();
        stream.write_all(get("/").as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn passes_tls_through_to_backend() {
        let (theirs, own) = (certificate("shop.example"), certificate("other.example"));
        let chains = [theirs.chain.clone(), own.chain.clone()];
        let web = table(&[backend(false).await], Protocol::Http, Options::default());
        let (inner, _plain) = proxy(Table { certificates: vec![theirs], ..web }).await;
        let server = inner.open(LOOPBACK.into(), true).await.unwrap();
        let (_outer, listener) = before(server.address(), false, own).await;
        let answer = ask(&listener, "shop.example", &chains[0], "http/1.1").await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.contains("x-seen: GET / "), "{answer}");
        let answer = ask(&listener, "other.example", &chains[1], "http/1.1").await;
        assert!(answer.starts_with("HTTP/1.1 404"), "other hosts are the proxy's: {answer}");
    }

    #[tokio::test]
    async fn rejects_unknown_host_on_tunnel_only_port() {
        let own = certificate("other.example");
        let (proxy, listener) = before(CLOSED, true, own.clone()).await;
        let connect = async || {
            let stream = TcpStream::connect(listener.address()).await.unwrap();
            let connector = TlsConnector::from(Arc::new(client_config(&[&own.chain])));
            connector.connect(ServerName::try_from("other.example").unwrap(), stream).await.is_ok()
        };
        assert!(connect().await, "a route has the host");
        let tunnel = Tunnel {
            port: None,
            addresses: None,
            host: Some("shop.example".to_owned()),
            namespaces: Vec::new(),
            ends_tls: true,
            bare: None,
            backends: Vec::new(),
            gate: None,
        };
        for routes in [Vec::new(), table(&[], Protocol::Http, Options::default()).routes] {
            let (tunnels, certificates) = (vec![tunnel.clone()], vec![own.clone()]);
            proxy.set_table(Table { routes, tunnels, certificates, ..Table::default() });
            assert!(!connect().await, "what there is has other hosts");
        }
    }

    #[tokio::test]
    async fn terminates_tls_for_tunnel() {
        let own = certificate("shop.example");
        let chain = own.chain.clone();
        let (_proxy, listener) = before(backend(false).await, true, own).await;
        let answer = ask(&listener, "shop.example", &chain, "mqtt").await;
        assert!(answer.contains("x-seen: GET / ") && !answer.contains("x-forwarded-for"), "{answer}");
    }

    #[tokio::test]
    async fn mirror_receives_request_body() {
        let (arrived, mut arrivals) = tokio::sync::mpsc::channel::<TcpStream>(1);
        let copied = raw(move |stream| {
            let arrived = arrived.clone();
            async move { arrived.send(stream).await.unwrap_or_default() }
        });
        let mirror = Mirror { backend: "copy".to_owned(), protocol: Protocol::Http, part: 1, total: 1 };
        let options = Options { mirrors: vec![mirror], ..Options::default() };
        let mut table = table(&[backend(false).await], Protocol::Http, options);
        table.backends.insert("copy".to_owned(), vec![copied.await]);
        let (_proxy, listener) = proxy(table).await;
        let post = "POST /a HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi";
        assert!(exchange(&listener, post).await.starts_with("HTTP/1.1 200"));
        let (mut copy, mut seen) = (arrivals.recv().await.unwrap(), Vec::new());
        while !seen.ends_with(b"\r\n\r\nhi") {
            seen.push(copy.read_u8().await.unwrap());
        }
        assert!(seen.starts_with(b"POST /a HTTP/1.1\r\n"));
    }

    #[tokio::test]
    async fn enforces_response_header_deadline() {
        let silent = raw(|stream| async move {
            let _stream = stream;
            std::future::pending().await
        });
        let (_proxy, listener) = proxy(table(
            &[silent.await],
            Protocol::Http,
            Options { response_timeout_ms: Some(20), ..Options::default() },
        ))
        .await;
        assert!(exchange(&listener, &get("/")).await.starts_with("HTTP/1.1 504"));
    }
}
