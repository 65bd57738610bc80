//! What the proxy does by the rules of a route: routes of its own for HTTPRoutes and GRPCRoutes, tunnels for TLSRoutes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{IngressBackend, IngressServiceBackend, ServiceBackendPort};
use objects::gateway::{BackendRef, HTTPRouteMatch, HTTPRouteRule, NamedValue, Reference, TLSRouteRule};
use proxy::{Bare, Canary, Conditions, Options, PathRule, Protocol, Route, Secured, Tunnel, Value};
use serde::Serialize;

use super::attach::{Place, Places};
use super::filters::{limit, retry, session};
use super::policies::Name;
use super::{Gateways, Scene};
use crate::budgets::{self, Budget, TOO_LARGE};
use crate::compile::{Around, app_protocol, endpoints, find};
use crate::pieces::{Piece, Pieces};

/// A reason and a message.
pub(super) type Problem = (&'static str, String);

pub(super) const UNSUPPORTED: &str = "UnsupportedValue";

/// Has no endpoints.
const NOBODY: &str = "backend/none";

/// Works out the rules of one route.
pub(super) struct Maker<'a> {
    pub(super) gateways: &'a Gateways,
    /// Of the route, such as `HTTPRoute`.
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) around: &'a Around<'a>,
    pub(super) scene: &'a Scene<'a>,
    /// Gets the backends.
    pub(super) pieces: &'a mut Pieces,
    /// The first thing that is referred to and is not to be had.
    pub(super) problem: Option<Problem>,
    /// Rules that ask for what rk cannot do, by their places, with the first such thing.
    pub(super) flaws: BTreeMap<usize, Problem>,
    /// Those that the rules lead to.
    pub(super) services: BTreeSet<Name>,
}

/// A port of a Service.
struct Found {
    /// In the proxy's table.
    key: String,
    /// None: they are among the pieces.
    endpoints: Option<Vec<SocketAddr>>,
    protocol: Protocol,
    service: Name,
    port: Option<String>,
}

/// Where a part of a rule's requests goes.
pub(crate) struct Share {
    pub(crate) backend: String,
    pub(crate) protocol: Protocol,
    pub(crate) options: Arc<Options>,
    pub(crate) weight: u32,
}

impl Maker<'_> {
    fn complain(&mut self, reason: &'static str, message: String) {
        self.problem.get_or_insert((reason, message));
    }

    /// Whether nodes hold one more part for the route's namespace; the owner is told if not.
    fn has_room(&mut self, part: &impl Serialize, patterns: usize) -> bool {
        let fits = self.around.budgets.take(&self.namespace, part, patterns);
        if !fits {
            self.problem = Some((TOO_LARGE, budgets::explain(&self.namespace)));
        }
        fits
    }

    pub(super) fn routes(&mut self, rules: &[HTTPRouteRule], places: &Places) -> Vec<Route> {
        let (mut list, home) = (Vec::new(), self.namespace.clone());
        let budget = self.around.budgets.of(&home);
        for (at, rule) in rules.iter().enumerate() {
            let (options, shares) = self.shares(rule, at);
            let whole = [HTTPRouteMatch::default()];
            let matches: &[HTTPRouteMatch] = if rule.matches.is_empty() { &whole[..] } else { &rule.matches };
            for (one, place) in matches.iter().flat_map(|one| places.iter().map(move |place| (one, place))) {
                let Some((path, conditions)) = path(one, budget).zip(conditions(one, place, budget)) else {
                    let message = "the pattern of a path, header or parameter is no regular expression, or too large";
                    self.flaws.entry(at).or_insert_with(|| (UNSUPPORTED, message.to_owned()));
                    continue;
                };
                let made = Route {
                    owner: format!("{}/{}", self.namespace, self.name),
                    host: place.host.clone(),
                    path,
                    backend: self.nobody(),
                    protocol: Protocol::default(),
                    options: Arc::clone(&options),
                    canary: None,
                    conditions,
                    part: u32::try_from(at).ok(),
                };
                for mut one in split(&made, &shares) {
                    one.backend = self.showing(one.backend, place);
                    if !self.has_room(&one, self.around.budgets.patterns(&one)) {
                        return Vec::new();
                    }
                    list.push(one);
                }
            }
        }
        list
    }

    /// What a rule does with requests, and where they go. Where rk cannot do what it asks for, they go nowhere.
    fn shares(&mut self, rule: &HTTPRouteRule, at: usize) -> (Arc<Options>, Vec<Share>) {
        let mut options = Options::default();
        if self.kind == "GRPCRoute" {
            // Many servers begin an answer with its first message, and clients have deadlines of their own.
            options.read_timeout = options.idle_timeout;
        }
        let wanted = self.filter(options, &rule.filters).and_then(|mut options| {
            limit(rule, &mut options)?;
            options.retry = retry(rule)?;
            options.affinity = session(rule)?;
            Ok(options)
        });
        match wanted {
            Ok(options) => {
                let options = Arc::new(options);
                let shares = rule.backend_refs.iter().map(|to| self.share(to, &options, at)).collect();
                (options, shares)
            }
            Err(flaw) => {
                self.flaws.entry(at).or_insert(flaw);
                (Arc::default(), Vec::new())
            }
        }
    }

    fn share(&mut self, to: &BackendRef, options: &Arc<Options>, at: usize) -> Share {
        let weight = to.weight.unwrap_or(1);
        let own = match to.filters.is_empty() {
            true => Ok(Arc::clone(options)),
            false => self.filter(Options::clone(options), &to.filters).map(Arc::new),
        };
        let options = own.map_err(|flaw| {
            self.flaws.entry(at).or_insert(flaw);
        });
        let found = if options.is_ok() { self.backend(&to.to) } else { None };
        let (backend, protocol) = found.unwrap_or_else(|| (self.nobody(), Protocol::default()));
        Share { backend, protocol, options: options.unwrap_or_default(), weight }
    }

    /// A name for requests that fail. Clients of gRPC are told by the status 503 that nobody is there.
    fn nobody(&mut self) -> String {
        if self.kind != "GRPCRoute" {
            return String::new();
        }
        self.pieces.insert(NOBODY.to_owned(), Piece::Backend(Vec::new()));
        NOBODY.to_owned()
    }

    /// Connections for the hosts of a TLSRoute, or for the ports of other routes.
    pub(super) fn tunnels(&mut self, rules: &[TLSRouteRule], places: &Places) -> Vec<Tunnel> {
        let mut backends = Vec::new();
        for to in rules.iter().flat_map(|rule| &rule.backend_refs) {
            let (backend, _) = self.backend(&to.to).unwrap_or_default();
            backends.push((backend, to.weight.unwrap_or(1)));
        }
        let bare = match self.kind {
            "TCPRoute" => Some(Bare::Tcp),
            "UDPRoute" => Some(Bare::Udp),
            _ => None,
        };
        let mut list = Vec::new();
        for place in places {
            let own =
                backends.iter().map(|(backend, weight)| (self.showing(backend.clone(), place), *weight)).collect();
            let tunnel = Tunnel {
                port: place.port,
                addresses: place.addresses.clone(),
                host: place.host.clone(),
                namespaces: vec![self.namespace.clone(), place.gateway.clone()],
                ends_tls: place.ends_tls,
                bare,
                backends: own,
                gate: None,
            };
            if !self.has_room(&tunnel, 0) {
                return Vec::new();
            }
            list.push(tunnel);
        }
        list
    }

    /// The name of a backend, and what it speaks; `None`, and a word for the owner, where there is none.
    pub(super) fn backend(&mut self, to: &Reference) -> Option<(String, Protocol)> {
        match self.find(to) {
            Ok(found) => self.secure(found),
            Err((reason, message)) => {
                self.complain(reason, message);
                None
            }
        }
    }

    /// The same, where a policy says how the backend proves who it is: then it is spoken to by TLS alone.
    fn secure(&mut self, found: Found) -> Option<(String, Protocol)> {
        let Found { key, endpoints, protocol, service, port } = found;
        self.pieces.extend(endpoints.map(|endpoints| (key.clone(), Piece::Backend(endpoints))));
        let policy = self.scene.policies.find(&service.0, &service.1, port.as_deref());
        self.services.insert(service);
        let Some(policy) = policy else { return Some((key, protocol)) };
        let name = format!("tls/{key}");
        if !self.pieces.contains_key(&name) {
            let secured = self.gateways.secured(policy, &key, self.around);
            if !self.has_room(&secured, 0) {
                return None;
            }
            self.pieces.insert(name.clone(), Piece::Secured(secured));
        }
        let protocol = match protocol {
            Protocol::Http | Protocol::Https => Protocol::Https,
            Protocol::H2c | Protocol::H2 => Protocol::H2,
        };
        Some((name, protocol))
    }

    /// The same backend, if it is one with a policy, which is shown the certificate of a place's Gateway.
    fn showing(&mut self, backend: String, place: &Place) -> String {
        let scene = self.scene;
        let own = place.identity.as_ref().and_then(|name| Some((name, scene.identities.get(name)?)));
        let Some((gateway, own)) = own else { return backend };
        let Some(Piece::Secured(plain)) = self.pieces.get(&backend) else { return backend };
        let name = format!("{backend} by {gateway}");
        if !self.pieces.contains_key(&name) {
            let secured = Secured { own: Some(own.clone()), ..plain.clone() };
            if !self.has_room(&secured, 0) {
                return String::new();
            }
            self.pieces.insert(name.clone(), Piece::Secured(secured));
        }
        name
    }

    fn find(&self, to: &Reference) -> Result<Found, Problem> {
        let is_service = to.kind.as_deref().is_none_or(|kind| kind == "Service");
        if !is_service || to.group.as_deref().is_some_and(|group| !group.is_empty()) {
            return Err(("InvalidKind", "only Services can be backends".to_owned()));
        }
        let namespace = to.namespace.as_deref().unwrap_or(&self.namespace);
        if !self.gateways.permits(self.kind, &self.namespace, "Service", to) {
            let message = format!("no ReferenceGrant lets Service {namespace}/{} be used", to.name);
            return Err(("RefNotPermitted", message));
        }
        let port = ServiceBackendPort { number: to.port, name: None };
        let service = IngressServiceBackend { name: to.name.clone(), port: Some(port) };
        let wanted = IngressBackend { service: Some(service), resource: None };
        let (key, port, service) =
            find(self.around, namespace, &wanted).map_err(|(_, message)| ("BackendNotFound", message))?;
        let protocol = match (self.kind, app_protocol(port.app_protocol.as_deref())) {
            ("GRPCRoute", Protocol::Http) => Protocol::H2c,
            ("GRPCRoute", Protocol::Https) => Protocol::H2,
            (_, protocol) => protocol,
        };
        let is_known = self.pieces.contains_key(&key);
        let endpoints = (!is_known).then(|| endpoints(&self.around.slices, &service, &port));
        Ok(Found { key, endpoints, protocol, service: (namespace.to_owned(), to.name.clone()), port: port.name })
    }
}

/// One route for each backend: the last takes what the others leave, and each of these what is below its mark.
pub(crate) fn split(route: &Route, shares: &[Share]) -> Vec<Route> {
    let total = shares.iter().map(|share| share.weight).fold(0, u32::saturating_add);
    let weighty: Vec<_> = shares.iter().filter(|share| share.weight > 0).collect();
    let Some((last, others)) = weighty.split_last() else { return vec![route.clone()] };
    let to = |share: &Share, canary| Route {
        backend: share.backend.clone(),
        protocol: share.protocol,
        options: Arc::clone(&share.options),
        canary,
        ..route.clone()
    };
    let mut routes = vec![to(last, None)];
    let mut mark = 0_u32;
    for share in others {
        mark = mark.saturating_add(share.weight);
        routes.push(to(share, Some(Canary { weight: mark, total, ..Canary::default() })));
    }
    routes
}

fn path(one: &HTTPRouteMatch, budget: Budget<'_>) -> Option<PathRule> {
    let given = one.path.clone().unwrap_or_default();
    let text = given.value.unwrap_or_else(|| "/".to_owned());
    match given.type_.as_deref() {
        Some("Exact") => Some(PathRule::Exact(text)),
        Some("RegularExpression") => {
            let pattern = format!("(?:{text})$");
            budget.check(&pattern).is_ok().then_some(PathRule::Pattern(pattern))
        }
        _ => Some(PathRule::Prefix(text)),
    }
}

fn conditions(one: &HTTPRouteMatch, place: &Place, budget: Budget<'_>) -> Option<Conditions> {
    Some(Conditions {
        port: place.port,
        addresses: place.addresses.clone(),
        secure: Some(place.ends_tls),
        method: one.method.clone(),
        headers: values(&one.headers, budget)?,
        query: values(&one.query_params, budget)?,
        from: Vec::new(),
        except: place.except.clone(),
        gateway: Some(place.gateway.clone()),
        clients: place.clients.clone(),
    })
}

/// `None`: a pattern cannot be used.
fn values(list: &[NamedValue], budget: Budget<'_>) -> Option<Vec<(String, Value)>> {
    let value = |one: &NamedValue| match one.type_.as_deref() {
        Some("RegularExpression") => {
            budget.check(&format!("(?:{})$", one.value)).ok().map(|()| Value::Pattern(one.value.clone()))
        }
        _ => Some(Value::Exact(one.value.clone())),
    };
    list.iter().map(|one| Some((one.name.clone(), value(one)?))).collect()
}
