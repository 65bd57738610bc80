//! What becomes of a connection with TLS, by the host that the client asks for: it goes to a backend as it is, or without its TLS, or
//! it is the proxy's, which may want to see a certificate. The most particular host decides. At ports of tunnels strangers are hung up
//! on: who asks for a host that nothing has.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::body::BoxError;
use super::claims::allow;
use super::clients::Guard;
use super::conditions::Spot;
use super::gate::contain;
use super::live::{Backend, Endpoints};
use super::serve::{GREETING, Shared};
use super::table::{Bare, Route, Tunnel};
use super::wire::Wire;

/// For one endpoint to take a connection.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Tunnels {
    /// By port and host, as routes have them; the host is empty for any. Tunnels come first.
    places: HashMap<(Option<u16>, String), Vec<Claim>>,
    /// Those of tunnels.
    ports: HashSet<Option<u16>>,
    /// Those for other things than TLS, by port.
    bare: HashMap<(Bare, Option<u16>), Vec<Arc<Tunnel>>>,
}

/// What somebody wants of the connections for a host that come to some addresses.
struct Claim {
    addresses: Option<Vec<IpAddr>>,
    wanted: Wanted,
}

enum Wanted {
    Tunnel(Arc<Tunnel>),
    /// They are the proxy's, for whom this guard is.
    Proxy(Option<Arc<Guard>>),
}

/// Where a connection goes.
pub(crate) enum Way {
    Tunnel(Arc<Tunnel>),
    /// To the proxy, by a guard; whether he lets nobody in without a valid certificate.
    Proxy(Option<(Arc<Guard>, bool)>),
    /// An authority is shown whose the host is, and no more.
    Proof(TlsAcceptor),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("nobody has this host")]
pub(crate) struct Stranger;

impl Tunnels {
    /// Of two for the same place the first has it.
    pub(crate) fn new(tunnels: Vec<Tunnel>, routes: &[Route], guards: &HashMap<String, Arc<Guard>>) -> Self {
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
        let mut places: HashMap<_, Vec<Claim>> = HashMap::new();
        for tunnel in tunnels {
            let place = (tunnel.port, tunnel.host.clone().unwrap_or_default());
            let addresses = tunnel.addresses.clone();
            places.entry(place).or_default().push(Claim { addresses, wanted: Wanted::Tunnel(Arc::new(tunnel)) });
        }
        let beside = |route: &&Route| route.conditions.secure != Some(false) && all.contains(&route.conditions.port);
        for route in routes.iter().filter(beside) {
            let conditions = &route.conditions;
            let guard = conditions.clients.as_ref().and_then(|name| guards.get(name));
            let claims = places.entry((conditions.port, route.host.clone().unwrap_or_default())).or_default();
            // A host has thousands of routes, and few kinds of them.
            if !claims.iter().any(|claim| claim.is(&conditions.addresses, guard)) {
                claims.push(Claim { addresses: conditions.addresses.clone(), wanted: Wanted::Proxy(guard.cloned()) });
            }
        }
        Self { places, ports, bare }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// What has all that comes to a port, whatever it is.
    pub(crate) fn bare(&self, kind: Bare, port: Option<u16>, spot: Spot) -> Option<Arc<Tunnel>> {
        let mut here = self.bare.get(&(kind, port))?.iter();
        here.find(|tunnel| spot.is_for(tunnel.addresses.as_deref())).cloned()
    }

    /// Where a client goes on to, if not to the proxy. `host` is in lower case, and for these `holders`.
    pub(crate) fn find(&self, port: Option<u16>, spot: Spot, host: &str, holders: &[String]) -> Result<Way, Stranger> {
        let domains = host.match_indices('.').map(|(at, _)| &host[at + 1..]);
        let wild = domains.enumerate().flat_map(|(at, domain)| {
            // `*.` stands for the first label alone.
            let one = (at == 0).then(|| format!("*.{domain}"));
            one.into_iter().chain([format!("**.{domain}")])
        });
        let patterns = std::iter::once(host.to_owned()).chain(wild).chain([String::new()]);
        let is_for = |claim: &&Claim| {
            let is_its = match &claim.wanted {
                Wanted::Tunnel(tunnel) => allow(holders, tunnel.namespaces.iter().map(String::as_str)),
                Wanted::Proxy(_) => true,
            };
            is_its && spot.is_for(claim.addresses.as_deref())
        };
        for claims in patterns.filter_map(|pattern| self.places.get(&(port, pattern))) {
            if let Some(way) = choose_way(claims.iter().filter(is_for)) {
                return Ok(way);
            }
        }
        if self.ports.contains(&port) { Err(Stranger) } else { Ok(Way::Proxy(None)) }
    }
}

impl Claim {
    /// Whether it is one of the proxy's with these addresses and this guard.
    fn is(&self, addresses: &Option<Vec<IpAddr>>, guard: Option<&Arc<Guard>>) -> bool {
        let Wanted::Proxy(own) = &self.wanted else { return false };
        self.addresses == *addresses && own.as_ref().map(Arc::as_ptr) == guard.map(Arc::as_ptr)
    }
}

/// The first claim has the connection. Where it is the proxy's, and only some routes want to see a certificate, a client is asked for
/// one and may do without.
fn choose_way<'c>(claims: impl Iterator<Item = &'c Claim>) -> Option<Way> {
    let (mut found, mut guard, mut is_strict) = (false, None::<Arc<Guard>>, true);
    for claim in claims {
        match &claim.wanted {
            Wanted::Tunnel(tunnel) if !found => return Some(Way::Tunnel(Arc::clone(tunnel))),
            Wanted::Tunnel(_) => {}
            Wanted::Proxy(own) => {
                let is_same = guard.as_ref().zip(own.as_ref()).is_none_or(|(one, other)| Arc::ptr_eq(one, other));
                is_strict &= is_same && own.as_ref().is_some_and(|own| own.is_strict());
                guard = guard.or_else(|| own.clone());
            }
        }
        found = true;
    }
    found.then_some(Way::Proxy(guard.map(|guard| (guard, is_strict))))
}

/// Hands a client, who is `from` there, on until both sides have ended. `tls` ends its TLS, where that is wanted.
pub(crate) async fn pass(
    shared: &Shared,
    tunnel: &Tunnel,
    (mut client, from): (Wire, SocketAddr),
    tls: &TlsAcceptor,
) -> Result<(), BoxError> {
    let backend = behind(shared, tunnel, from)?;
    if !tunnel.ends_tls {
        // Whoever ends it looks at the backend's certificate himself.
        copy_bidirectional(&mut client, &mut reach(shared, &backend.endpoints).await?).await?;
        return Ok(());
    }
    let guard = match tunnel.gate.as_ref().and_then(|gate| gate.clients.as_ref()) {
        Some(name) => Some(shared.live.load().guards.get(name).cloned().ok_or("nobody can look at certificates")?),
        None => None,
    };
    let tls = guard.as_ref().map_or(tls, |guard| guard.any());
    let client = timeout(GREETING, tls.accept(client)).await??;
    join(shared, &backend, client).await
}

/// The same, where there is no TLS.
pub(crate) async fn pass_bare(
    shared: &Shared,
    tunnel: &Tunnel,
    (client, from): (Wire, SocketAddr),
) -> Result<(), BoxError> {
    join(shared, &behind(shared, tunnel, from)?, client).await
}

/// Whether a client of this address may come.
pub(crate) fn admits(tunnel: &Tunnel, from: SocketAddr) -> bool {
    tunnel.gate.as_ref().is_none_or(|gate| gate.allow.is_empty() || contain(&gate.allow, from))
}

fn behind(shared: &Shared, tunnel: &Tunnel, from: SocketAddr) -> Result<Backend, &'static str> {
    if !admits(tunnel, from) {
        return Err("this address is not let in");
    }
    let live = shared.live.load();
    let backend = choose(tunnel, rand::random()).and_then(|backend| live.backends.get(backend)).cloned();
    backend.ok_or("there is nothing behind this host or port")
}

/// A backend that has to prove who it is does so first.
async fn join(shared: &Shared, backend: &Backend, mut client: impl Stream) -> Result<(), BoxError> {
    let stream = reach(shared, &backend.endpoints).await?;
    let mut stream: Box<dyn Stream> = match &backend.trust {
        None => Box::new(stream),
        Some(trust) => {
            let connector = TlsConnector::from(Arc::clone(&trust.any));
            let secured: io::Result<_> = timeout(GREETING, connector.connect(trust.name.clone(), stream)).await?;
            Box::new(secured?)
        }
    };
    copy_bidirectional(&mut client, &mut stream).await?;
    Ok(())
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A backend by its weight; `chance` is any number.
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

async fn reach(shared: &Shared, endpoints: &Endpoints) -> Result<Wire, BoxError> {
    for address in endpoints.candidates(None, shared.now()) {
        match timeout(PATIENCE, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(Wire::new(stream)?),
            _ => endpoints.shun(address, shared.now()),
        }
    }
    Err("no endpoint is reached".into())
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
    ) -> Result<Option<String>, Stranger> {
        let spot = Spot { ip: ip.into(), apart: false };
        all.find(port, spot, host, holders).map(|way| match way {
            Way::Tunnel(tunnel) => tunnel.host.clone().or(Some("any".to_owned())),
            Way::Proxy(guard) => {
                assert!(guard.is_none());
                None
            }
            Way::Proof(_) => panic!("nobody asks for it"),
        })
    }

    const HERE: [u8; 4] = [192, 0, 2, 1];

    #[test]
    fn the_most_particular_host_has_the_connection() {
        let routes = [route("shop.a.b", None), route("db.a.b", Some(false)), route("**.x.a.b", Some(true))];
        let none = HashMap::new();
        let all = Tunnels::new(vec![tunnel("**.a.b"), tunnel("y.x.a.b")], &routes, &none);
        let found = |host: &str| find(&all, None, HERE, host, &[]);
        let led = |host: &str| Ok(Some(host.to_owned()));
        assert_eq!(found("db.a.b"), led("**.a.b"), "the route is for port 80 alone");
        assert_eq!(found("y.x.a.b"), led("y.x.a.b"));
        for (host, wanted) in
            [("shop.a.b", Ok(None)), ("z.x.a.b", Ok(None)), ("a.b", Err(Stranger)), ("", Err(Stranger))]
        {
            assert_eq!(found(host), wanted, "{host}");
        }
        assert_eq!(find(&all, Some(8443), HERE, "a.b", &[]), Ok(None), "another port");
        assert!(Tunnels::new(Vec::new(), &routes, &none).is_empty());
        let any = Tunnels::new(vec![tunnel("a.b")], &[Route { host: None, ..route("", None) }], &none);
        assert_eq!(find(&any, None, HERE, "c.d", &[]), Ok(None), "a route has all hosts");
    }

    #[test]
    fn two_have_the_same_host_at_addresses_of_their_own() {
        let at = |last: u8, backend: &str| Tunnel {
            addresses: Some(vec![[192, 0, 2, last].into()]),
            backends: vec![(backend.to_owned(), 1)],
            ..tunnel("a.b")
        };
        let all = Tunnels::new(vec![at(1, "one"), at(2, "two")], &[], &HashMap::new());
        let backend = |last: u8| {
            let spot = Spot { ip: [192, 0, 2, last].into(), apart: true };
            all.find(None, spot, "a.b", &[]).map(|way| match way {
                Way::Tunnel(tunnel) => tunnel.backends[0].0.clone(),
                Way::Proxy(_) | Way::Proof(_) => String::new(),
            })
        };
        assert_eq!([backend(1), backend(2)], [Ok("one".to_owned()), Ok("two".to_owned())]);
        assert_eq!(backend(3), Err(Stranger));
    }

    #[test]
    fn a_tunnel_for_many_hosts_has_none_of_other_namespaces() {
        let any = Tunnel { host: None, namespaces: vec!["infra".to_owned(), "guest".to_owned()], ..tunnel("") };
        let all = Tunnels::new(vec![any], &[], &HashMap::new());
        for (holder, wanted) in [(None, true), (Some("guest"), true), (Some("shop"), false)] {
            let holders: Vec<String> = holder.into_iter().map(str::to_owned).collect();
            assert_eq!(find(&all, None, HERE, "a.b", &holders).is_ok(), wanted, "{holder:?}");
        }
    }

    #[test]
    fn of_two_tunnels_for_many_hosts_each_has_those_of_its_namespace() {
        let of = |namespace: &str| Tunnel { host: None, namespaces: vec![namespace.to_owned()], ..tunnel("") };
        let all = Tunnels::new(vec![of("older"), of("younger")], &[], &HashMap::new());
        let owner =
            |holder: &str| match all.find(None, Spot { ip: HERE.into(), apart: false }, "a.b", &[holder.to_owned()]) {
                Ok(Way::Tunnel(tunnel)) => tunnel.namespaces.join(" "),
                _ => String::new(),
            };
        assert_eq!(["younger", "older", "other"].map(owner), ["younger", "older", ""]);
    }

    #[test]
    fn backends_share_connections_by_weight() {
        let tunnel = tunnel("a.b");
        let chosen: Vec<_> = (0..4).map(|chance| choose(&tunnel, chance).unwrap_or_default()).collect();
        assert_eq!(chosen, ["a", "c", "c", "a"]);
        assert_eq!(choose(&Tunnel { backends: vec![("a".to_owned(), 0)], ..tunnel }, 1), None);
    }
}
