//! Compiles route rules: proxy routes for HTTPRoutes and GRPCRoutes, and tunnels for TLSRoutes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{IngressBackend, IngressServiceBackend, ServiceBackendPort};
use objects::gateway::{BackendRef, HTTPRouteMatch, HTTPRouteRule, NamedValue, Reference, TLSRouteRule};
use proxy::internal::{Options, Route};
use proxy::{BackendTlsConfig, Canary, Conditions, L4Protocol, PathRule, Protocol, Tunnel, Value};
use serde::Serialize;

use super::attach::{AttachmentPoint, AttachmentPoints};
use super::backend_tls::Name;
use super::filters::{apply_timeouts, retry, session};
use super::{Gateways, ListenerIndex};
use crate::compile::{CompileInputs, app_protocol, endpoints, find};
use crate::namespace_budgets::{self, Budget, TOO_LARGE};
use crate::table_entries::{TableEntries, TableEntry};

/// A reason and a message.
pub(super) type Problem = (&'static str, String);

pub(super) const UNSUPPORTED: &str = "UnsupportedValue";

/// A backend without endpoints.
const EMPTY_BACKEND: &str = "backend/none";

/// Compiles the rules of one route.
pub(super) struct RuleCompiler<'a> {
    pub(super) gateways: &'a Gateways,
    /// The route's kind, such as `HTTPRoute`.
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) inputs: &'a CompileInputs<'a>,
    pub(super) scene: &'a ListenerIndex<'a>,
    /// Receives the backends.
    pub(super) table_entries: &'a mut TableEntries,
    /// The first unresolved reference.
    pub(super) problem: Option<Problem>,
    /// The first unsupported feature of each rule, by rule index.
    pub(super) unsupported_rules: BTreeMap<usize, Problem>,
    /// The Services that the rules refer to.
    pub(super) services: BTreeSet<Name>,
}

/// A resolved Service port.
struct ResolvedBackend {
    /// The key in the proxy's table.
    key: String,
    /// `None` if the endpoints are already in the table.
    endpoints: Option<Vec<SocketAddr>>,
    protocol: Protocol,
    service: Name,
    port: Option<String>,
}

/// A backend that receives a share of a rule's requests.
pub(crate) struct Share {
    pub(crate) backend: String,
    pub(crate) protocol: Protocol,
    pub(crate) options: Arc<Options>,
    pub(crate) weight: u32,
}

impl RuleCompiler<'_> {
    fn report_unresolved(&mut self, reason: &'static str, message: String) {
        self.problem.get_or_insert((reason, message));
    }

    /// Reserves table space in the namespace's budget, and reports a problem if it is exhausted.
    fn reserve(&mut self, part: &impl Serialize, extra_bytes: usize) -> bool {
        let fits = self.inputs.budgets.try_reserve(&self.namespace, part, extra_bytes);
        if !fits {
            self.problem = Some((TOO_LARGE, namespace_budgets::explain(&self.namespace)));
        }
        fits
    }

    pub(super) fn routes(&mut self, rules: &[HTTPRouteRule], places: &AttachmentPoints) -> Vec<Route> {
        let (mut list, home) = (Vec::new(), self.namespace.clone());
        let budget = self.inputs.budgets.for_namespace(&home);
        for (at, rule) in rules.iter().enumerate() {
            let (options, shares) = self.shares(rule, at);
            let whole = [HTTPRouteMatch::default()];
            let matches: &[HTTPRouteMatch] = if rule.matches.is_empty() { &whole[..] } else { &rule.matches };
            for (one, place) in matches.iter().flat_map(|one| places.iter().map(move |place| (one, place))) {
                let read = |budget| Ok::<_, String>((path(one, budget)?, conditions(one, place, budget)?));
                let checked = read(budget).map_err(|error| {
                    self.unsupported_rules.entry(at).or_insert((UNSUPPORTED, error));
                });
                // A rule without backends keeps requests from less specific rules, so it must not disappear.
                let is_blocked = checked.is_err() && shares.is_empty();
                let unchecked = || is_blocked.then(|| read(budget.without_pattern_checks()).ok()).flatten();
                let Some((path, conditions)) = checked.ok().or_else(unchecked) else { continue };
                let made = Route {
                    owner: format!("{}/{}", self.namespace, self.name),
                    host: place.host.clone(),
                    path,
                    backend: self.failing_backend(),
                    protocol: Protocol::default(),
                    options: Arc::clone(&options),
                    canary: None,
                    conditions,
                    part: u32::try_from(at).ok(),
                };
                let made = if is_blocked { proxy::blocking_route(&made) } else { made };
                for mut one in split(&made, &shares) {
                    one.backend = self.with_client_certificate(one.backend, place);
                    if !self.reserve(&one, self.inputs.budgets.extra_bytes(&one)) {
                        return Vec::new();
                    }
                    list.push(one);
                }
            }
        }
        list
    }

    /// A rule's options and backends. A rule with an unsupported feature gets no backends.
    fn shares(&mut self, rule: &HTTPRouteRule, at: usize) -> (Arc<Options>, Vec<Share>) {
        // Without `timeouts`, a response may take any time to start, as in other implementations.
        let options = Options { read_timeout: u32::MAX, ..Options::default() };
        let wanted = self.filter(options, &rule.filters).and_then(|mut options| {
            apply_timeouts(rule, &mut options)?;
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
                self.unsupported_rules.entry(at).or_insert(flaw);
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
            self.unsupported_rules.entry(at).or_insert(flaw);
        });
        let found = if options.is_ok() { self.backend(&to.to) } else { None };
        let (backend, protocol) = found.unwrap_or_else(|| (self.failing_backend(), Protocol::default()));
        Share { backend, protocol, options: options.unwrap_or_default(), weight }
    }

    /// The backend key for requests that must fail. gRPC clients get status 503, which means unavailable.
    fn failing_backend(&mut self) -> String {
        if self.kind != "GRPCRoute" {
            return String::new();
        }
        self.table_entries.insert(EMPTY_BACKEND.to_owned(), TableEntry::Backend(Vec::new()));
        EMPTY_BACKEND.to_owned()
    }

    /// Tunnels for the hosts of a TLSRoute, or for the ports of a TCPRoute or UDPRoute.
    pub(super) fn tunnels(&mut self, rules: &[TLSRouteRule], places: &AttachmentPoints) -> Vec<Tunnel> {
        let mut backends = Vec::new();
        for to in rules.iter().flat_map(|rule| &rule.backend_refs) {
            let (backend, _) = self.backend(&to.to).unwrap_or_default();
            backends.push((backend, to.weight.unwrap_or(1)));
        }
        let bare = match self.kind {
            "TCPRoute" => Some(L4Protocol::Tcp),
            "UDPRoute" => Some(L4Protocol::Udp),
            _ => None,
        };
        let mut list = Vec::new();
        for place in places {
            let own = backends
                .iter()
                .map(|(backend, weight)| (self.with_client_certificate(backend.clone(), place), *weight))
                .collect();
            let tunnel = Tunnel {
                port: place.port,
                addresses: place.addresses.clone(),
                host: place.host.clone(),
                namespaces: vec![self.namespace.clone(), place.gateway.clone()],
                ends_tls: place.terminates_tls,
                bare,
                backends: own,
                gate: None,
            };
            if !self.reserve(&tunnel, 0) {
                return Vec::new();
            }
            list.push(tunnel);
        }
        list
    }

    /// Returns a backend's key and protocol. Reports a problem and returns `None` if it is not found.
    pub(super) fn backend(&mut self, to: &Reference) -> Option<(String, Protocol)> {
        match self.find(to) {
            Ok(found) => self.with_backend_tls(found),
            Err((reason, message)) => {
                self.report_unresolved(reason, message);
                None
            }
        }
    }

    /// Applies any BackendTLSPolicy to a backend, which is then reached only over TLS.
    fn with_backend_tls(&mut self, found: ResolvedBackend) -> Option<(String, Protocol)> {
        let ResolvedBackend { key, endpoints, protocol, service, port } = found;
        self.table_entries.extend(endpoints.map(|endpoints| (key.clone(), TableEntry::Backend(endpoints))));
        let policy = self.scene.policies.find(&service.0, &service.1, port.as_deref());
        self.services.insert(service);
        let Some(policy) = policy else { return Some((key, protocol)) };
        let name = format!("tls/{key}");
        if !self.table_entries.contains_key(&name) {
            let secured = self.gateways.secured(policy, &key, self.inputs);
            if !self.reserve(&secured, 0) {
                return None;
            }
            self.table_entries.insert(name.clone(), TableEntry::Secured(secured));
        }
        let protocol = match protocol {
            Protocol::Http | Protocol::Https => Protocol::Https,
            Protocol::H2c | Protocol::H2 => Protocol::H2,
        };
        Some((name, protocol))
    }

    /// For a backend with a BackendTLSPolicy, returns a variant that presents the Gateway's client certificate.
    fn with_client_certificate(&mut self, backend: String, place: &AttachmentPoint) -> String {
        let scene = self.scene;
        let own = place.identity.as_ref().and_then(|name| Some((name, scene.identities.get(name)?)));
        let Some((gateway, own)) = own else { return backend };
        let Some(TableEntry::Secured(plain)) = self.table_entries.get(&backend) else { return backend };
        let name = format!("{backend} by {gateway}");
        if !self.table_entries.contains_key(&name) {
            let secured = BackendTlsConfig { own: Some(own.clone()), ..plain.clone() };
            if !self.reserve(&secured, 0) {
                return String::new();
            }
            self.table_entries.insert(name.clone(), TableEntry::Secured(secured));
        }
        name
    }

    fn find(&self, to: &Reference) -> Result<ResolvedBackend, Problem> {
        let is_service = to.kind.as_deref().is_none_or(|kind| kind == "Service");
        if !is_service || to.group.as_deref().is_some_and(|group| !group.is_empty()) {
            return Err(("InvalidKind", "only Services can be backends".to_owned()));
        }
        let namespace = to.namespace.as_deref().unwrap_or(&self.namespace);
        if !self.gateways.permits(self.kind, &self.namespace, "Service", to) {
            let message = format!("no ReferenceGrant permits the reference to Service {namespace}/{}", to.name);
            return Err(("RefNotPermitted", message));
        }
        let port = ServiceBackendPort { number: to.port, name: None };
        let service = IngressServiceBackend { name: to.name.clone(), port: Some(port) };
        let wanted = IngressBackend { service: Some(service), resource: None };
        let (key, port, service) =
            find(self.inputs, namespace, &wanted).map_err(|(_, message)| ("BackendNotFound", message))?;
        let protocol = match (self.kind, app_protocol(port.app_protocol.as_deref())) {
            ("GRPCRoute", Protocol::Http) => Protocol::H2c,
            ("GRPCRoute", Protocol::Https) => Protocol::H2,
            (_, protocol) => protocol,
        };
        let is_known = self.table_entries.contains_key(&key);
        let endpoints = (!is_known).then(|| endpoints(&self.inputs.slices, &service, &port));
        Ok(ResolvedBackend {
            key,
            endpoints,
            protocol,
            service: (namespace.to_owned(), to.name.clone()),
            port: port.name,
        })
    }
}

/// One route per backend. Each takes the requests below its cumulative weight, and the last takes the rest.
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

fn path(one: &HTTPRouteMatch, budget: Budget<'_>) -> Result<PathRule, String> {
    let given = one.path.clone().unwrap_or_default();
    let text = given.value.unwrap_or_else(|| "/".to_owned());
    match given.type_.as_deref() {
        Some("Exact") => Ok(PathRule::Exact(text)),
        Some("RegularExpression") => {
            let pattern = format!("(?:{text})$");
            budget.check(&pattern).map(|()| PathRule::Pattern(pattern))
        }
        _ => Ok(PathRule::Prefix(text)),
    }
}

fn conditions(one: &HTTPRouteMatch, place: &AttachmentPoint, budget: Budget<'_>) -> Result<Conditions, String> {
    Ok(Conditions {
        port: place.port,
        addresses: place.addresses.clone(),
        secure: Some(place.terminates_tls),
        method: one.method.clone(),
        headers: values(&one.headers, budget)?,
        query: values(&one.query_params, budget)?,
        from: Vec::new(),
        except: place.except.clone(),
        gateway: Some(place.gateway.clone()),
        clients: place.clients.clone(),
    })
}

fn values(list: &[NamedValue], budget: Budget<'_>) -> Result<Vec<(String, Value)>, String> {
    let value = |one: &NamedValue| match one.type_.as_deref() {
        Some("RegularExpression") => {
            budget.check(&format!("(?:{})$", one.value)).map(|()| Value::Pattern(one.value.clone()))
        }
        _ => Ok(Value::Exact(one.value.clone())),
    };
    list.iter().map(|one| Ok((one.name.clone(), value(one)?))).collect()
}
