//! Makes the proxy's table of what the API says, and says what is missing for it. Pure.

mod credentials;
mod handshakes;
mod ingress_routes;
mod pages;
mod passthrough;
mod priorities;
mod rivals;
mod settings;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service, ServicePort};
use k8s_openapi::api::discovery::v1::Endpoint;
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressRule, IngressSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::ReferenceGrant;
use proxy::{Conditions, ELEMENT_END, Elsewhere, Options, PathRule, Protocol, Proxies, Route, is_for_proofs};
use serde::Serialize;

use self::priorities::Priorities;
use self::rivals::Taken;
use self::settings::Settings;
use super::annotations::{MIDDLEWARES, TLS_OPTIONS, Wishes, aliases, counterpart};
use super::budgets::{self, Budget, Budgets, TOO_LARGE};
use super::classes;
use super::hosts::Hosts;
use super::pieces::{Piece, Pieces};
use super::traefik::{Traefik, for_earlier};
use objects::endpoints::{Slices, address, is_ready, is_serving_and_terminating};

pub use credentials::secrets;
pub use pages::config_maps;
pub use settings::class_config_maps;

/// Of an IngressClass: the directory of an authority that speaks ACME, and whom it writes to.
const DIRECTORY: &str = "rk.io/acme-directory";
const EMAIL: &str = "rk.io/acme-email";
/// How it looks whose a host is: `http-01` or `tls-alpn-01`. Without it the second is tried where the first fails.
const CHALLENGE: &str = "rk.io/acme-challenge";
/// Of an Ingress that wants its certificates from there.
const BY_ACME: &str = "kubernetes.io/tls-acme";
/// Of a Secret whose certificate came from there.
pub const ISSUED: &str = "rk.io/acme-issued";

/// Ports of a Service that each path to another one is told of.
const MOST_TOLD: usize = 10;

/// What Ingresses refer to.
pub struct Around<'a> {
    pub classes: &'a [Arc<IngressClass>],
    pub service: &'a dyn Fn(&str, &str) -> Option<Arc<Service>>,
    pub slices: Slices<'a>,
    pub secret: &'a dyn Fn(&str, &str) -> Option<Arc<Secret>>,
    pub config_map: &'a dyn Fn(&str, &str) -> Option<Arc<ConfigMap>>,
    pub grants: &'a [Arc<ReferenceGrant>],
    pub hosts: &'a Hosts,
    pub traefik: &'a Traefik,
    pub budgets: Budgets,
}

/// Something that keeps an Ingress, or a part of it, from being served as its owner wants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// `Ingress`, `IngressRoute` or the like, or `IngressClass`.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub reason: &'static str,
    pub message: String,
}

/// A certificate that an Ingress wants from an authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wanted {
    pub namespace: String,
    pub ingress: String,
    pub secret: String,
    pub hosts: Vec<String>,
    /// The one that it has from there; empty where that is for other hosts.
    pub chain: Option<String>,
}

/// Who issues certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authority {
    pub directory: String,
    pub email: Option<String>,
    pub challenge: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compiled {
    pub pieces: Pieces,
    pub problems: BTreeSet<Problem>,
    pub wanted: Vec<Wanted>,
    pub authority: Option<Authority>,
}

/// The one that a class of rk's names.
fn authority(classes: &[Arc<IngressClass>]) -> Option<Authority> {
    classes.iter().filter(|class| classes::is_own(class)).find_map(|class| {
        let annotations = class.metadata.annotations.as_ref()?;
        let (email, challenge) = (annotations.get(EMAIL).cloned(), annotations.get(CHALLENGE).cloned());
        Some(Authority { directory: annotations.get(DIRECTORY)?.clone(), email, challenge })
    })
}

/// `ingresses` are those that are rk's to serve.
pub fn compile(ingresses: &[Arc<Ingress>], around: &Around<'_>) -> Compiled {
    let mut ages: Vec<(String, &Ingress)> =
        ingresses.iter().map(|ingress| (age(&ingress.metadata), &**ingress)).collect();
    ages.sort_by(|(one, _), (other, _)| one.cmp(other));
    let (authority, pieces) = (authority(around.classes), around.hosts.pieces(&around.budgets));
    let mut made = Compiled { authority, pieces, ..Compiled::default() };
    let settings = Settings::new(around, &mut made.problems);
    if settings.proxies != Proxies::default() {
        made.pieces.insert("proxies".to_owned(), Piece::Proxies(settings.proxies.clone()));
    }
    let (taken, led, guards, priorities) = (Taken::new(), BTreeMap::new(), BTreeMap::new(), Priorities::new());
    let mut compiler = Compiler { around, settings, made, taken, led, guards, priorities };
    for (age, ingress) in ages {
        compiler.add(&age, ingress);
    }
    for route in &around.traefik.routes {
        compiler.add_route(route);
    }
    compiler.heed_priorities();
    compiler.add_streams();
    compiler.keep_guards();
    compiler.read_stores();
    compiler.guard();
    compiler.made
}

/// Older objects come first in the order of text.
pub(super) fn age(meta: &ObjectMeta) -> String {
    let made = meta.creation_timestamp.as_ref().map(|time| time.0.to_string()).unwrap_or_default();
    let (namespace, name) = (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
    format!("{made}/{namespace}/{name}")
}

struct Compiler<'a> {
    around: &'a Around<'a>,
    settings: Settings,
    made: Compiled,
    taken: Taken,
    /// Whose connections are led on as they are, by the keys of their pieces.
    led: BTreeMap<String, Problem>,
    /// What clients have to show for a host of a namespace, by its name in the proxy's table.
    guards: BTreeMap<(String, Option<String>), String>,
    priorities: Priorities,
}

/// The Ingress that is being looked at, or an IngressRoute.
struct Subject<'a> {
    kind: &'static str,
    namespace: &'a str,
    name: &'a str,
    age: &'a str,
    wishes: Wishes,
    /// It wants certificates from an authority.
    by_acme: bool,
}

impl Compiler<'_> {
    fn tell(&mut self, subject: &Subject<'_>, reason: &'static str, message: String) {
        let (namespace, name) = (subject.namespace.to_owned(), subject.name.to_owned());
        self.made.problems.insert(Problem { kind: subject.kind, namespace, name, reason, message });
    }

    fn add(&mut self, age: &str, ingress: &Ingress) {
        let meta = &ingress.metadata;
        let annotations = self.settings.beneath(meta.annotations.as_ref());
        let budget = self.around.budgets.of(meta.namespace.as_deref().unwrap_or_default());
        let mut wishes = Wishes::read(Some(&annotations), budget);
        self.settings.adorn(&mut wishes.options);
        settings::vouch(&mut wishes, ingress);
        if let Some(list) = meta.annotations.as_ref().and_then(|all| all.get(MIDDLEWARES)) {
            let home = meta.namespace.as_deref().unwrap_or_default();
            self.around.traefik.apply_listed(&mut wishes, home, list, self.around.grants, budget);
        }
        let mut subject = Subject {
            kind: "Ingress",
            namespace: meta.namespace.as_deref().unwrap_or_default(),
            name: meta.name.as_deref().unwrap_or_default(),
            age,
            wishes,
            by_acme: meta.annotations.as_ref().and_then(|all| all.get(BY_ACME)).is_some_and(|value| value == "true"),
        };
        self.admit(&mut subject);
        let clients = self.read_clients(&mut subject);
        let none = IngressSpec::default();
        let spec = ingress.spec.as_ref().unwrap_or(&none);
        subject.wishes.passthrough = self.is_for_pods(&subject, spec);
        let option = meta.annotations.as_ref().and_then(|all| all.get(TLS_OPTIONS));
        let ends_tls = spec.tls.iter().flatten().next().is_some() && !subject.wishes.passthrough;
        let clients = clients.or_else(|| self.ingress_handshake(&mut subject, option, ends_tls));
        self.read_certificates(&subject, spec);
        if subject.wishes.passthrough {
            self.pass(&subject, spec, clients.is_some());
        }
        let (mut routes, mut left) = (Vec::new(), BTreeSet::new());
        for (at, rule) in spec.rules.iter().flatten().enumerate() {
            let host = rule.host.as_deref().filter(|host| !host.is_empty()).map(str::to_ascii_lowercase);
            let mut aliases = if at == 0 { aliases(meta.annotations.as_ref()) } else { Vec::new() };
            aliases.retain(|alias| self.around.hosts.is_beside(alias));
            let paths = self.paths(&subject, rule);
            for host in std::iter::once(host.clone()).chain(aliases.into_iter().map(Some)) {
                routes.extend(self.serve(&subject, spec, &paths, host, clients.as_ref()));
            }
            let other = host.as_deref().and_then(|host| counterpart(meta.annotations.as_ref(), host));
            let other = other.filter(|other| self.around.hosts.is_beside(other));
            if let Some((host, other)) = host.zip(other).filter(|(_, other)| left.insert(other.clone())) {
                routes.extend(self.leave(&subject, other, host));
            }
        }
        if let Some(backend) = &spec.default_backend {
            self.ask(&subject, None, clients.as_ref());
            routes.extend(self.route(&subject, spec, None, PathRule::Rest, backend));
        }
        self.made.pieces.insert(format!("route/{age}"), Piece::Routes(routes));
    }

    /// What a rule says, for one host.
    fn serve(
        &mut self,
        subject: &Subject<'_>,
        spec: &IngressSpec,
        paths: &[(&HTTPIngressPath, PathRule)],
        host: Option<String>,
        clients: Option<&String>,
    ) -> Vec<Route> {
        if host.as_deref().is_some_and(|host| !self.may_have(subject, host)) {
            return Vec::new();
        }
        self.ask(subject, host.as_ref(), clients);
        let mut routes = Vec::new();
        for (path, place) in paths {
            let found = self.route(subject, spec, host.clone(), place.clone(), &path.backend);
            let is_wide = path.path_type == "ImplementationSpecific";
            let wider = found.as_ref().filter(|_| is_wide).and_then(|route| self.widened(subject, route));
            routes.extend(found.into_iter().chain(wider));
        }
        routes
    }

    /// The paths of a rule, however many hosts it is for.
    fn paths<'r>(&mut self, subject: &Subject<'_>, rule: &'r IngressRule) -> Vec<(&'r HTTPIngressPath, PathRule)> {
        let mut found = Vec::new();
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            match path_rule(path, &subject.wishes, self.around.budgets.of(subject.namespace)) {
                Ok(place) => found.push((path, place)),
                Err(message) => self.tell(subject, "PathInvalid", message),
            }
        }
        found
    }

    /// Sends the clients of a host to another one.
    fn leave(&mut self, subject: &Subject<'_>, host: String, to: String) -> Option<Route> {
        let (owner, path) = (format!("{}/{}", subject.namespace, subject.name), PathRule::Prefix("/".to_owned()));
        if !self.may_have(subject, &host) || !self.takes(subject, &owner, Some(&host), &path) {
            return None;
        }
        let elsewhere = Some(Elsewhere { scheme: None, host: Some(to), port: None, status: 308 });
        Some(Route {
            owner,
            host: Some(host),
            path,
            backend: String::new(),
            protocol: Protocol::default(),
            options: Arc::new(Options { elsewhere, ..Options::default() }),
            canary: None,
            conditions: Conditions::default(),
            part: None,
        })
    }

    /// Finds out who may come in, and tells the owner what of his wishes comes to nothing.
    fn admit(&mut self, subject: &mut Subject<'_>) {
        let (unknown, wrong) = (subject.wishes.unknown.join(", "), std::mem::take(&mut subject.wishes.wrong));
        if !unknown.is_empty() {
            self.tell(subject, "AnnotationUnknown", format!("this means nothing to rk: {unknown}"));
        }
        for one in wrong {
            self.tell(subject, "AnnotationInvalid", one);
        }
        self.read_passwords(subject);
        self.read_inquiry(subject);
        self.read_pages(subject);
    }

    /// All paths of a host want to see the same, as by nginx, whichever Ingress has said so.
    fn guard(&mut self) {
        if self.guards.is_empty() {
            return;
        }
        for piece in self.made.pieces.values_mut() {
            let Piece::Routes(routes) = piece else { continue };
            for route in routes {
                let namespace = route.owner.split('/').next().unwrap_or_default();
                route.conditions.clients = self.guards.get(&(namespace.to_owned(), route.host.clone())).cloned();
            }
        }
    }

    fn route(
        &mut self,
        subject: &Subject<'_>,
        spec: &IngressSpec,
        host: Option<String>,
        path: PathRule,
        backend: &IngressBackend,
    ) -> Option<Route> {
        if !self.may_read(subject, backend) {
            return None;
        }
        let owner = format!("{}/{}", subject.namespace, subject.name);
        let wishes = &subject.wishes;
        if wishes.canary.is_none() && !self.takes(subject, &owner, host.as_deref(), &path) {
            return None;
        }
        let service = backend.service.as_ref().map(|service| ("X-Service-Name".to_owned(), service.name.clone()));
        let found = self.backend(subject, backend);
        let (backend, own) = self.or_fallback(subject, found);
        let mut options = wishes.options.clone();
        if let Some(pages) = &mut options.pages {
            pages.told.extend(service);
        }
        options.secure = wishes.force_redirect || (wishes.redirect && has_tls(spec, host.as_deref()));
        if is_for_proofs(&path) {
            // cert-manager may add it to the Ingress that a certificate is for.
            (options.sign_in, options.inquiry, options.secure) = (None, None, false);
        }
        let route = for_earlier(Route {
            owner,
            host,
            path,
            backend,
            protocol: wishes.protocol.unwrap_or(own),
            options: Arc::new(options.guarded()),
            canary: wishes.canary.clone(),
            conditions: Conditions { secure: wishes.secure, ..Conditions::default() },
            part: None,
        });
        self.has_room_for(subject, &route).then_some(route)
    }

    /// Whether nodes hold one more part for the Ingress' namespace; the owner is told if not.
    fn has_room(&mut self, subject: &Subject<'_>, part: &impl Serialize, patterns: usize) -> bool {
        let fits = self.around.budgets.take(subject.namespace, part, patterns);
        if !fits {
            self.tell(subject, TOO_LARGE, budgets::explain(subject.namespace));
        }
        fits
    }

    fn has_room_for(&mut self, subject: &Subject<'_>, route: &Route) -> bool {
        let patterns = self.around.budgets.patterns(route);
        self.has_room(subject, route, patterns)
    }

    /// The name of a backend, and how its Service wants to be spoken to. What is missing has no endpoints.
    fn backend(&mut self, subject: &Subject<'_>, backend: &IngressBackend) -> (String, Protocol) {
        let found = find(self.around, subject.namespace, backend);
        let (name, endpoints, protocol) = match found {
            Ok((name, port, service)) => {
                let protocol = app_protocol(port.app_protocol.as_deref());
                if self.made.pieces.contains_key(&name) {
                    // Thousands of paths may lead to one Service.
                    return (name, protocol);
                }
                (name, endpoints(&self.around.slices, &service, &port), protocol)
            }
            Err((reason, message)) => {
                self.tell(subject, reason, message);
                ("backend/none".to_owned(), Vec::new(), Protocol::default())
            }
        };
        self.made.pieces.insert(name.clone(), Piece::Backend(endpoints));
        (name, protocol)
    }
}

/// A port of a Service, with the key of its piece; else why there is none.
pub(super) fn find(
    around: &Around<'_>,
    namespace: &str,
    backend: &IngressBackend,
) -> Result<(String, ServicePort, Arc<Service>), (&'static str, String)> {
    let unsupported = || ("BackendUnsupported", "only Services of the same namespace can be backends".to_owned());
    let wanted = backend.service.as_ref().ok_or_else(unsupported)?;
    let missing = || ("ServiceNotFound", format!("Service {:?} does not exist", wanted.name));
    let service = (around.service)(namespace, &wanted.name).ok_or_else(missing)?;
    let spec = service.spec.as_ref();
    if spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName")) {
        let instead = "one without a selector, and an EndpointSlice with the address, can be a backend";
        return Err(("BackendUnsupported", format!("Service {:?} is of type ExternalName: {instead}", wanted.name)));
    }
    let port = wanted.port.clone().unwrap_or_default();
    let is_wanted = |one: &&ServicePort| match &port.name {
        Some(name) => one.name.as_ref() == Some(name),
        None => port.number == Some(one.port),
    };
    let ports = spec.and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let Some(found) = ports.iter().find(is_wanted) else {
        let wanted_port = port.name.or(port.number.map(|number| number.to_string())).unwrap_or_default();
        let there: Vec<String> = ports.iter().take(MOST_TOLD).map(|one| one.port.to_string()).collect();
        let more = if ports.len() > MOST_TOLD { " and others" } else { "" };
        let message = format!("Service {:?} has no port {wanted_port:?}, but {}{more}", wanted.name, there.join(", "));
        return Err(("ServicePortNotFound", message));
    };
    let found = found.clone();
    Ok((format!("backend/{namespace}/{}/{}", wanted.name, found.port), found, service))
}

pub(super) fn text(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
}

/// Whether the Ingress says that a host has TLS.
fn has_tls(spec: &IngressSpec, host: Option<&str>) -> bool {
    let is_for = |listed: &String| {
        let wild = listed.strip_prefix("*.").zip(host.and_then(|host| host.split_once('.')));
        host.is_some_and(|host| listed.eq_ignore_ascii_case(host))
            || wild.is_some_and(|(domain, (_, rest))| domain.eq_ignore_ascii_case(rest))
    };
    spec.tls.iter().flatten().any(|tls| {
        let hosts = tls.hosts.as_deref().unwrap_or_default();
        hosts.is_empty() || hosts.iter().any(is_for)
    })
}

fn path_rule(path: &HTTPIngressPath, wishes: &Wishes, budget: Budget<'_>) -> Result<PathRule, String> {
    let text = path.path.clone().filter(|path| !path.is_empty()).unwrap_or_else(|| "/".to_owned());
    let is_exact = path.path_type == "Exact";
    if is_exact || !(wishes.use_regex || wishes.options.rewrite.is_some()) {
        return Ok(if is_exact { PathRule::Exact(text) } else { PathRule::Prefix(text) });
    }
    if wishes.options.rewrite.is_some() && !wishes.options.steps.is_empty() {
        return Err("middlewares cannot change a path that rewrite-target changes".to_owned());
    }
    let plain = path.path_type == "Prefix" && !text.contains('(');
    let pattern = if plain { format!("{}{ELEMENT_END}", text.trim_end_matches('/')) } else { text };
    budget.check(&pattern)?;
    Ok(PathRule::Pattern(pattern))
}

pub(super) fn app_protocol(name: Option<&str>) -> Protocol {
    match name {
        Some("kubernetes.io/h2c" | "h2c" | "grpc") => Protocol::H2c,
        Some("https" | "kubernetes.io/wss") => Protocol::Https,
        _ => Protocol::Http,
    }
}

/// Where pods have a port of a Service: those that are ready, else those that end and still answer. A pod that has an address of
/// each family is one place, by IPv4.
pub(super) fn endpoints(slices: &Slices<'_>, service: &Service, port: &ServicePort) -> Vec<SocketAddr> {
    let name = port.name.as_deref().unwrap_or_default();
    let those = |fits: fn(&Endpoint) -> bool| {
        let mut places = BTreeSet::new();
        for slice in slices.of(service) {
            let ports = slice.ports.iter().flatten().filter(|one| one.name.as_deref().unwrap_or_default() == name);
            for number in ports.filter_map(|one| u16::try_from(one.port?).ok()) {
                let found = slice.endpoints.iter().flatten().filter(|endpoint| fits(endpoint)).filter_map(address);
                // The node would ask from within: what listens for it alone, or for its link.
                let found = found.filter(|ip: &IpAddr| !egress::is_special(*ip));
                places.extend(found.map(|ip| SocketAddr::new(ip, number)));
            }
        }
        if places.iter().any(SocketAddr::is_ipv4) {
            places.retain(SocketAddr::is_ipv4);
        }
        places.into_iter().collect::<Vec<_>>()
    };
    let ready = those(is_ready);
    if ready.is_empty() { those(is_serving_and_terminating) } else { ready }
}

#[cfg(test)]
#[path = "compile_tests.rs"]
mod tests;
