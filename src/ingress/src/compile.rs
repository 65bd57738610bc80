//! Compiles API objects into the proxy's routing table, and reports problems with them. It does no I/O.

mod acme_requests;
mod conflicts;
mod credentials;
mod custom_responses;
mod external_auth;
mod ingress_routes;
mod ingress_rules;
mod l4_routes;
mod nginx;
mod passthrough;
mod priorities;
mod refused_routes;
mod services;
mod settings;
mod tls_options;
mod traefik_backends;
mod traefik_ingresses;

pub use crate::compat::in_compile::*;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ConfigMap, Secret, Service};
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, Ingress, IngressBackend, IngressClass, IngressRule, IngressSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::ReferenceGrant;
use proxy::internal::{Options, Route};
use proxy::{Conditions, PathRule, Protocol, Proxies, UrlRedirect, is_acme_challenge_path};
use serde::Serialize;

use self::acme_requests::{ACME_DIRECTORY, CERT_MANAGER_ISSUERS, TLS_ACME, acme_issuer};
pub use self::acme_requests::{AcmeCertificate, AcmeIssuer, ISSUED};
use self::conflicts::PathOwners;
use self::nginx::SharedHostSettings;
use self::priorities::Priorities;
use self::refused_routes::WithdrawnHosts;
pub(super) use self::services::{app_protocol, endpoints, find, parse_backend_key};
use self::settings::Settings;
use super::annotations::{MIDDLEWARES, ParsedAnnotations, TLS_OPTIONS, for_flavor, foreign_annotations};
use super::classes::Flavor;
use super::hosts::Hosts;
use super::hosts::acme_solvers::is_solver_ingress;
use super::namespace_budgets::{self, Budget, Budgets, TOO_LARGE};
use super::table_entries::{TableEntries, TableEntry};
use super::traefik::{Traefik, with_legacy_rewrite};
use objects::endpoints::SlicesByService;

pub use credentials::secrets;
pub use custom_responses::config_maps;
pub use settings::class_config_maps;

/// The objects that Ingresses refer to.
pub struct CompileInputs<'a> {
    pub classes: &'a [Arc<IngressClass>],
    pub service: &'a dyn Fn(&str, &str) -> Option<Arc<Service>>,
    pub slices: SlicesByService<'a>,
    pub secret: &'a dyn Fn(&str, &str) -> Option<Arc<Secret>>,
    pub config_map: &'a dyn Fn(&str, &str) -> Option<Arc<ConfigMap>>,
    pub grants: &'a [Arc<ReferenceGrant>],
    pub hosts: &'a Hosts,
    pub traefik: &'a Traefik,
    pub budgets: Budgets,
}

/// A reason why an Ingress, or part of it, is not served as specified.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The object's kind, such as `Ingress`, `IngressRoute` or `IngressClass`.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub reason: &'static str,
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CompileOutput {
    pub(crate) entries: TableEntries,
    pub(crate) problems: BTreeSet<Problem>,
    pub(crate) acme_certificates: Vec<AcmeCertificate>,
    pub(crate) acme_issuer: Option<AcmeIssuer>,
}

/// `ingresses` must contain only the Ingresses that rk serves.
pub(crate) fn compile_ingresses(ingresses: &[Arc<Ingress>], inputs: &CompileInputs<'_>) -> CompileOutput {
    let (acme_issuer, entries) = (acme_issuer(inputs.classes), inputs.hosts.table_entries(&inputs.budgets));
    let mut output = CompileOutput { acme_issuer, entries, ..CompileOutput::default() };
    let settings = Settings::new(inputs, &mut output.problems);
    if settings.proxies != Proxies::default() {
        output.entries.insert("proxies".to_owned(), TableEntry::Proxies(settings.proxies.clone()));
    }
    let (path_owners, passthrough_owners, client_auth, priorities) =
        (PathOwners::new(), BTreeMap::new(), BTreeMap::new(), Priorities::new());
    let nginx_hosts = SharedHostSettings::new(ingresses, &inputs.budgets);
    let mut compiler = Compiler {
        inputs,
        settings,
        nginx_hosts,
        output,
        path_owners,
        passthrough_owners,
        client_auth,
        priorities,
        is_over_limit: false,
        withdrawn_hosts: WithdrawnHosts::new(),
    };
    compiler.add_ingresses(ingresses);
    for route in &inputs.traefik.routes {
        compiler.add_route(route);
    }
    compiler.apply_priorities();
    for route in &inputs.traefik.routes {
        compiler.apply_host_precedence(&route.metadata);
    }
    compiler.drop_withdrawn_routes();
    compiler.add_streams();
    compiler.drop_unsafe_passthrough();
    compiler.read_stores();
    compiler.apply_client_auth();
    compiler.output
}

/// A key that sorts older objects first.
pub(super) fn age(meta: &ObjectMeta) -> String {
    let made = meta.creation_timestamp.as_ref().map(|time| time.0.to_string()).unwrap_or_default();
    let (namespace, name) = (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
    format!("{made}/{namespace}/{name}")
}

struct Compiler<'a> {
    inputs: &'a CompileInputs<'a>,
    settings: Settings,
    nginx_hosts: SharedHostSettings,
    output: CompileOutput,
    path_owners: PathOwners,
    /// The objects with passthrough routes, by the keys of their table entries.
    passthrough_owners: BTreeMap<String, Problem>,
    /// The table key of the client certificate settings for each namespace and host.
    client_auth: BTreeMap<(String, Option<String>), String>,
    priorities: Priorities,
    /// Whether a limit of the namespace has refused a part of the current rule.
    is_over_limit: bool,
    withdrawn_hosts: WithdrawnHosts,
}

/// The Ingress or IngressRoute being compiled.
struct SourceObject<'a> {
    kind: &'static str,
    flavor: Flavor,
    namespace: &'a str,
    name: &'a str,
    age: &'a str,
    parsed: ParsedAnnotations,
    /// Whether it requests ACME certificates.
    by_acme: bool,
    /// Whether it names an issuer of cert-manager.
    uses_cert_manager: bool,
    /// Whether it serves only HTTP-01 challenges.
    is_acme_solver: bool,
}

impl Compiler<'_> {
    fn report(&mut self, subject: &SourceObject<'_>, reason: &'static str, message: String) {
        let (namespace, name) = (subject.namespace.to_owned(), subject.name.to_owned());
        self.is_over_limit |= reason == TOO_LARGE;
        self.output.problems.insert(Problem { kind: subject.kind, namespace, name, reason, message });
    }

    /// Reads an Ingress's annotations and adds its certificates. Also returns the table key of its client certificate
    /// settings.
    fn read_ingress<'i>(
        &mut self,
        age: &'i str,
        ingress: &'i Ingress,
        spec: &IngressSpec,
    ) -> (SourceObject<'i>, Option<String>) {
        let meta = &ingress.metadata;
        let flavor = Flavor::of(ingress);
        let annotations = for_flavor(self.settings.with_defaults(meta.annotations.as_ref()), flavor);
        let budget = self.inputs.budgets.for_namespace(meta.namespace.as_deref().unwrap_or_default());
        let mut parsed = ParsedAnnotations::read(Some(&annotations), budget);
        if flavor != Flavor::Traefik {
            self.settings.add_global_headers(&mut parsed.options);
        }
        // As in k3s, a backend such as a model server may take any time to respond.
        if flavor == Flavor::Rk && !annotations.contains_key("nginx.ingress.kubernetes.io/proxy-read-timeout") {
            parsed.options.read_timeout = u32::MAX;
        }
        if flavor == Flavor::Nginx {
            nginx::forward_other_preflights(&mut parsed.options);
        }
        settings::adjust_global_auth(&mut parsed, ingress);
        if let Some(list) = meta.annotations.as_ref().and_then(|all| all.get(MIDDLEWARES)) {
            let home = meta.namespace.as_deref().unwrap_or_default();
            if flavor != Flavor::Nginx || self.middlewares_restrict_access(home, list, budget) {
                self.inputs.traefik.apply_listed(&mut parsed, home, list, self.inputs.grants, budget);
            }
        }
        let mut subject = SourceObject {
            kind: "Ingress",
            flavor,
            namespace: meta.namespace.as_deref().unwrap_or_default(),
            name: meta.name.as_deref().unwrap_or_default(),
            age,
            parsed,
            is_acme_solver: is_solver_ingress(spec),
            uses_cert_manager: CERT_MANAGER_ISSUERS
                .iter()
                .any(|key| meta.annotations.as_ref().is_some_and(|all| all.contains_key(*key))),
            by_acme: meta.annotations.as_ref().and_then(|all| all.get(TLS_ACME)).is_some_and(|value| value == "true"),
        };
        let foreign = meta.annotations.as_ref().map(|own| foreign_annotations(own, flavor)).unwrap_or_default();
        if !foreign.is_empty() {
            self.report(&subject, "AnnotationUnknown", foreign.join("; "));
        }
        self.resolve_annotations(&mut subject);
        if flavor == Flavor::Traefik && subject.parsed.restricts_access() && nginx::has_regex_path(ingress) {
            // Otherwise the protected path would match nothing, and an open route would get its requests.
            subject.parsed.use_regex = true;
        }
        let clients = self.read_client_auth(&mut subject);
        subject.parsed.passthrough = self.uses_passthrough(&subject, spec);
        let option = meta.annotations.as_ref().and_then(|all| all.get(TLS_OPTIONS));
        let ends_tls = spec.tls.iter().flatten().next().is_some() && !subject.parsed.passthrough;
        let clients = clients.or_else(|| self.ingress_tls_options(&mut subject, option, ends_tls));
        self.read_certificates(&subject, spec);
        (subject, clients)
    }

    /// Whether the listed Middlewares restrict access, as a missing or unsupported one does.
    fn middlewares_restrict_access(&self, namespace: &str, list: &str, budget: Budget<'_>) -> bool {
        let mut parsed = ParsedAnnotations::read(None, budget);
        self.inputs.traefik.apply_listed(&mut parsed, namespace, list, self.inputs.grants, budget);
        parsed.restricts_access() || parsed.external_auth.is_some()
    }

    /// The routes of a rule for one host.
    fn host_routes(
        &mut self,
        subject: &SourceObject<'_>,
        spec: &IngressSpec,
        paths: &[(&HTTPIngressPath, PathRule)],
        host: Option<String>,
        clients: Option<&String>,
    ) -> Vec<Route> {
        let is_central_solver = subject.is_acme_solver && subject.namespace == proxy::ADMIN_NAMESPACE;
        if !is_central_solver && host.as_deref().is_some_and(|host| !self.may_use_host(subject, host)) {
            return Vec::new();
        }
        self.set_client_auth(subject, host.as_ref(), clients);
        let mut routes = Vec::new();
        for (path, place) in paths {
            let found =
                self.path_route(subject, spec, host.clone(), (place.clone(), nginx::path_text(path)), &path.backend);
            let is_wide = path.path_type == "ImplementationSpecific";
            let wider = found.as_ref().filter(|_| is_wide).and_then(|route| match subject.flavor {
                Flavor::Nginx => self.string_prefix_route(subject, route),
                Flavor::Rk | Flavor::Traefik => self.widened(subject, route),
            });
            routes.extend(found.into_iter().chain(wider));
        }
        routes
    }

    /// Parses the paths of a rule once, for all of its hosts.
    fn paths<'r>(&mut self, subject: &SourceObject<'_>, rule: &'r IngressRule) -> Vec<(&'r HTTPIngressPath, PathRule)> {
        let mut found = Vec::new();
        for path in rule.http.iter().flat_map(|http| &http.paths) {
            let budget = self.inputs.budgets.for_namespace(subject.namespace);
            match self.nginx_hosts.path_rule(subject, rule.host.as_deref(), path, budget) {
                Ok(place) => found.push((path, place)),
                Err(error) => {
                    found.extend(self.refuse_path(subject, nginx::path_text(path), &error).map(|place| (path, place)));
                }
            }
        }
        found
    }

    /// A route that redirects one host to another.
    fn redirect_route(&mut self, subject: &SourceObject<'_>, host: String, to: String) -> Option<Route> {
        let (owner, path) = (format!("{}/{}", subject.namespace, subject.name), PathRule::Prefix("/".to_owned()));
        if !self.may_use_host(subject, &host) || !self.claim_path(subject, &owner, Some(&host), &path) {
            return None;
        }
        let elsewhere = Some(UrlRedirect { scheme: None, host: Some(to), port: None, status: 308 });
        Some(Route {
            owner,
            host: Some(host),
            path,
            backend: String::new(),
            protocol: Protocol::default(),
            options: Arc::new(Options { url_redirect: elsewhere, ..Options::default() }),
            canary: None,
            conditions: Conditions::default(),
            part: None,
        })
    }

    /// Resolves the access control settings, and reports annotations that have no effect.
    fn resolve_annotations(&mut self, subject: &mut SourceObject<'_>) {
        let (unknown, wrong) = (subject.parsed.unknown.join(", "), std::mem::take(&mut subject.parsed.invalid));
        if !unknown.is_empty() {
            self.report(subject, "AnnotationUnknown", format!("ignoring unsupported settings: {unknown}"));
        }
        for one in wrong {
            self.report(subject, "AnnotationInvalid", one);
        }
        self.read_passwords(subject);
        self.resolve_middleware_references(subject);
        self.read_external_auth(subject);
        self.read_pages(subject);
    }

    /// As in nginx, client certificate settings apply to all paths of a host, whichever Ingress sets them.
    fn apply_client_auth(&mut self) {
        if self.client_auth.is_empty() {
            return;
        }
        for piece in self.output.entries.values_mut() {
            let TableEntry::Routes(routes) = piece else { continue };
            for route in routes {
                let namespace = route.owner.split('/').next().unwrap_or_default();
                route.conditions.clients = self.client_auth.get(&(namespace.to_owned(), route.host.clone())).cloned();
            }
        }
    }

    fn route(
        &mut self,
        subject: &SourceObject<'_>,
        spec: &IngressSpec,
        host: Option<String>,
        path: PathRule,
        backend: &IngressBackend,
    ) -> Option<Route> {
        self.path_route(subject, spec, host, (path, "/"), backend)
    }

    /// `text` is the path as the Ingress has it.
    fn path_route(
        &mut self,
        subject: &SourceObject<'_>,
        spec: &IngressSpec,
        host: Option<String>,
        (path, text): (PathRule, &str),
        backend: &IngressBackend,
    ) -> Option<Route> {
        // These settings can be large, and are copied for each path.
        let Options { mirrors, nginx, traefik, .. } = &subject.parsed.options;
        if !self.charge_read(subject, &(backend, mirrors, nginx, traefik)) {
            return None;
        }
        let owner = format!("{}/{}", subject.namespace, subject.name);
        let parsed = &subject.parsed;
        if parsed.canary.is_none() && !self.claim_path(subject, &owner, host.as_deref(), &path) {
            return None;
        }
        let service = backend.service.as_ref().map(|service| ("X-Service-Name".to_owned(), service.name.clone()));
        let found = self.backend(subject, backend);
        let (backend, own) = self.or_fallback(subject, found);
        let mut options = parsed.options.clone();
        if let Some(pages) = &mut options.error_pages {
            pages.told.extend(service);
        }
        options.https_redirect = parsed.force_redirect || (parsed.redirect && has_tls(spec, host.as_deref()));
        if is_acme_challenge_path(&path) {
            // cert-manager may add its challenge path to the Ingress that needs the certificate.
            (options.basic_auth, options.external_auth, options.https_redirect) = (None, None, false);
        }
        if options.rewrite_steps.is_empty() {
            nginx::apply_rewrite_target(&mut options, subject.flavor, &path, text);
        }
        let mut route = with_legacy_rewrite(Route {
            owner,
            host,
            path,
            backend,
            protocol: parsed.protocol.unwrap_or(own),
            options: Arc::new(options),
            canary: parsed.canary.clone(),
            conditions: Conditions { secure: parsed.secure, ..Conditions::default() },
            part: None,
        });
        self.nginx_hosts.share_server_snippet(subject, &mut route);
        if proxy::is_blocking_path(&route.path) {
            route = proxy::blocking_route(&route);
        }
        self.reserve_route(subject, &route).then_some(route)
    }

    /// Reserves table space in the namespace's quota, and reports an event if it is exhausted.
    fn reserve(&mut self, subject: &SourceObject<'_>, part: &impl Serialize, extra_bytes: usize) -> bool {
        let fits = self.inputs.budgets.try_reserve(subject.namespace, part, extra_bytes);
        if !fits {
            self.report(subject, TOO_LARGE, namespace_budgets::explain(subject.namespace));
        }
        fits
    }

    fn reserve_route(&mut self, subject: &SourceObject<'_>, route: &Route) -> bool {
        self.reserve(subject, route, self.inputs.budgets.extra_bytes(route))
    }

    /// Returns a backend's table key and protocol. A missing backend has no endpoints.
    fn backend(&mut self, subject: &SourceObject<'_>, backend: &IngressBackend) -> (String, Protocol) {
        let found = find(self.inputs, subject.namespace, backend);
        let (name, endpoints, protocol) = match found {
            Ok((name, port, service)) => {
                let protocol = app_protocol(port.app_protocol.as_deref());
                if self.output.entries.contains_key(&name) {
                    // Thousands of paths may share one Service.
                    return (name, protocol);
                }
                (name, endpoints(&self.inputs.slices, &service, &port), protocol)
            }
            Err((reason, message)) => {
                self.report(subject, reason, message);
                ("backend/none".to_owned(), Vec::new(), Protocol::default())
            }
        };
        self.output.entries.insert(name.clone(), TableEntry::Backend(endpoints));
        (name, protocol)
    }
}

pub(super) fn text(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.map(|bytes| String::from_utf8_lossy(&bytes.0).into_owned()).unwrap_or_default()
}

/// Whether the Ingress configures TLS for the host.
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

/// Tests of Ingress compilation in a namespace with one Service.
#[cfg(test)]
mod tests {
    pub(super) use super::*;
    pub(super) use crate::gateways::Gateways;
    pub(super) use crate::hosts::SHARED;
    pub(super) use k8s_openapi::ByteString;
    pub(super) use k8s_openapi::api::core::v1::ServicePort;
    pub(super) use k8s_openapi::api::discovery::v1::EndpointSlice;
    pub(super) use proxy::{ClientAuthMode, L4Protocol};
    pub(super) use serde_json::{Value, json};
    pub(super) use std::net::SocketAddr;

    /// The settings in their wire format.
    pub(super) fn as_sent(options: &Options) -> proxy::Options {
        options.clone().into()
    }

    pub(super) fn ingress(name: &str, day: u8, annotations: Value, spec: Value) -> Arc<Ingress> {
        let made = format!("2026-01-{day:02}T00:00:00Z");
        let metadata =
            json!({"namespace": "shop", "name": name, "creationTimestamp": made, "annotations": annotations});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    pub(super) fn rule(host: &str, path: &str, service: &str, port: Value) -> Value {
        let backend = json!({"service": {"name": service, "port": port}});
        json!({"host": host, "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}})
    }

    pub(super) fn authority() -> String {
        pki::Ca::from_pem(&pki::Ca::generate("test", jiff::Timestamp::now()).unwrap()).unwrap().cert_pem().to_owned()
    }

    /// Compiles in a namespace that has the Service `web`, with one of two pods ready, and Secrets with a password and
    /// a CA.
    pub(super) fn compiled(ingresses: &[Arc<Ingress>]) -> CompileOutput {
        compiled_with(ingresses, &[])
    }

    pub(super) fn compiled_with(ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>]) -> CompileOutput {
        compiled_beside(ingresses, classes, &Traefik::default())
    }

    pub(super) fn compiled_beside(
        ingresses: &[Arc<Ingress>],
        classes: &[Arc<IngressClass>],
        traefik: &Traefik,
    ) -> CompileOutput {
        let ports = json!([{"name": "http", "port": 80, "appProtocol": "kubernetes.io/h2c"}]);
        let service = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"ports": ports}});
        let service: Arc<Service> = Arc::new(serde_json::from_value(service).unwrap());
        let outside = json!({"metadata": {"namespace": "shop", "name": "nas"}, "spec": {"type": "ExternalName"}});
        let outside: Arc<Service> = Arc::new(serde_json::from_value(outside).unwrap());
        let slice = json!({
            "metadata": {"namespace": "shop", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}, {"name": "other", "port": 1}],
            "endpoints": [
                {"addresses": ["10.42.0.5"], "conditions": {"ready": true}},
                {"addresses": ["10.42.1.6"], "conditions": {"ready": false}},
            ],
        });
        let slices: Vec<Arc<EndpointSlice>> = vec![Arc::new(serde_json::from_value(slice).unwrap())];
        let secret = json!({"metadata": {"name": "users"}, "data": {"auth": "YW5uYTp7UExBSU59eA=="}});
        let secret: Arc<Secret> = Arc::new(serde_json::from_value(secret).unwrap());
        let ca = Secret {
            data: Some([("ca.crt".to_owned(), ByteString(authority().into_bytes()))].into()),
            ..Secret::default()
        };
        let ca = Arc::new(ca);
        let around = CompileInputs {
            classes,
            service: &|namespace, name| {
                let known = [("web", &service), ("nas", &outside)].into_iter().find(|known| known.0 == name);
                known.filter(|_| namespace == "shop").map(|(_, service)| Arc::clone(service))
            },
            slices: SlicesByService::new(&slices),
            secret: &|namespace, name| match (namespace, name) {
                ("shop", "users") => Some(Arc::clone(&secret)),
                ("shop", "ca") => Some(Arc::clone(&ca)),
                ("shop", "crowd") => {
                    let users: Vec<_> = (0..4096).map(|at| format!("{at:0>240}:{{PLAIN}}x")).collect();
                    let data = Some([("users".to_owned(), ByteString(users.join("\n").into_bytes()))].into());
                    Some(Arc::new(Secret { data, ..Secret::default() }))
                }
                _ => None,
            },
            config_map: &|_, _| None,
            grants: &[],
            traefik,
            hosts: &Hosts::new(ingresses, classes, &Gateways::default()).with_traefik(traefik),
            budgets: Budgets::default(),
        };
        compile_ingresses(ingresses, &around)
    }

    pub(super) fn reasons(compiled: &CompileOutput) -> Vec<(&str, &'static str)> {
        compiled.problems.iter().map(|problem| (problem.name.as_str(), problem.reason)).collect()
    }

    #[test]
    fn routes_to_ready_pods() {
        let spec = json!({"rules": [rule("Shop.example", "/", "web", json!({"number": 80}))]});
        let made = compiled(&[ingress("web", 1, json!({}), spec)]);
        assert!(made.problems.is_empty(), "{made:?}");
        let Some(TableEntry::Backend(endpoints)) = made.entries.get("backend/shop/web/80") else { panic!("{made:?}") };
        assert_eq!(endpoints, &["10.42.0.5:8080".parse::<SocketAddr>().unwrap()]);
        let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        assert_eq!((routes[0].host.as_deref(), routes[0].protocol), (Some("shop.example"), Protocol::H2c));
        assert!(!routes[0].options.https_redirect);
    }

    #[test]
    fn external_name_event_suggests_an_alternative() {
        let spec = json!({"rules": [rule("nas.example", "/", "nas", json!({"number": 80}))]});
        let made = compiled(&[ingress("nas", 1, json!({}), spec)]);
        assert_eq!(reasons(&made), [("nas", "BackendUnsupported")]);
        assert!(made.problems.iter().all(|problem| problem.message.contains("EndpointSlice")), "{made:?}");
    }

    #[test]
    fn reports_missing_references() {
        let tls = json!([{"hosts": ["shop.example"], "secretName": "cert"}]);
        let by = |name: &str| json!({"name": name});
        let rules = json!([
            rule("shop.example", "/", "web", by("http")),
            rule("shop.example", "/a", "web", by("https")),
            rule("shop.example", "/b", "gone", by("http")),
        ]);
        let made = compiled(&[
            ingress("younger", 2, json!({}), json!({"rules": [rule("shop.example", "/", "web", by("http"))]})),
            ingress("older", 1, json!({}), json!({"rules": rules, "tls": tls})),
        ]);
        let wanted = [
            ("older", "SecretNotFound"),
            ("older", "ServiceNotFound"),
            ("older", "ServicePortNotFound"),
            ("younger", "PathTaken"),
        ];
        assert_eq!(reasons(&made), wanted);
        let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/older") else {
            panic!("{made:?}")
        };
        assert!(routes.len() == 3 && routes[0].options.https_redirect, "what has TLS is not served without");
    }

    #[test]
    fn reads_passwords_from_the_named_secret() {
        let annotations = |secret: &str| json!({"nginx.ingress.kubernetes.io/auth-type": "basic", "nginx.ingress.kubernetes.io/auth-secret": secret});
        let spec = || json!({"rules": [rule("a", "/", "web", json!({"number": 80}))]});
        for (secret, users, problems) in [("users", 1, 0), ("shop/users", 1, 0), ("other/users", 0, 1), ("none", 0, 1)]
        {
            let all = [ingress("web", 1, annotations(secret), spec())];
            let made = compiled(&all);
            let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
                panic!("{made:?}")
            };
            let sign_in = routes[0].options.basic_auth.as_ref().unwrap();
            assert_eq!((sign_in.users.len(), made.problems.len()), (users, problems), "{secret}");
            assert_eq!(secrets(&all).is_empty(), secret == "other/users");
        }
    }

    #[test]
    fn oldest_client_auth_applies_to_all_paths_of_a_host() {
        let annotation = |secret: &str| json!({"nginx.ingress.kubernetes.io/auth-tls-secret": secret});
        let spec = |host: &str, path: &str| json!({"rules": [rule(host, path, "web", json!({"number": 80}))]});
        let all = [
            ingress("open", 1, json!({}), spec("a", "/open")),
            ingress("asks", 2, annotation("shop/ca"), spec("a", "/")),
            ingress("other", 3, json!({}), spec("b", "/")),
            ingress("lost", 4, annotation("other/ca"), spec("c", "/")),
        ];
        assert!(secrets(&all).contains(&("shop".to_owned(), "ca".to_owned())));
        let made = compiled(&all);
        let route =
            |day: u8, name: &str| match made.entries.get(&format!("route/2026-01-{day:02}T00:00:00Z/shop/{name}")) {
                Some(TableEntry::Routes(routes)) => routes[0].clone(),
                _ => panic!("{name} in {made:?}"),
            };
        let guard = route(2, "asks").conditions.clients.unwrap();
        let Some(TableEntry::Clients(clients)) = made.entries.get(&guard) else { panic!("{made:?}") };
        assert_eq!((clients.demand, clients.depth, clients.revoked.as_deref()), (ClientAuthMode::Answer, 1, None));
        assert_eq!(route(1, "open").conditions.clients, Some(guard));
        assert_eq!(route(3, "other").conditions.clients, None);
        assert_eq!(reasons(&made), [("lost", "SecretNotFound")]);
        assert_eq!(route(4, "lost").options.allow.len(), 1, "nobody is let in");
    }

    #[test]
    fn requests_acme_certificates_from_configured_issuer() {
        let spec = json!({"tls": [{"hosts": ["shop.example"], "secretName": "cert"}]});
        let all = [ingress("web", 1, json!({TLS_ACME: "true"}), spec)];
        assert_eq!(reasons(&compiled(&all)), [("web", "AcmeNotConfigured")]);
        let annotations = json!({ACME_DIRECTORY: "https://ca.example/directory"});
        let class =
            json!({"metadata": {"name": "rk", "annotations": annotations}, "spec": {"controller": "rk.io/ingress"}});
        let around = CompileInputs {
            classes: &[Arc::new(serde_json::from_value(class).unwrap())],
            service: &|_, _| None,
            slices: SlicesByService::default(),
            secret: &|_, _| None,
            config_map: &|_, _| None,
            grants: &[],
            traefik: &Traefik::default(),
            hosts: &Hosts::default(),
            budgets: Budgets::default(),
        };
        let made = compile_ingresses(&all, &around);
        assert_eq!((made.problems.len(), made.acme_certificates.len()), (0, 1));
        assert_eq!((made.acme_certificates[0].secret.as_str(), &made.acme_certificates[0].chain), ("cert", &None));
        assert_eq!(made.acme_issuer.unwrap().directory, "https://ca.example/directory");
    }

    #[test]
    fn ingresses_of_cert_manager_get_no_events() {
        let annotations = json!({TLS_ACME: "true", "cert-manager.io/cluster-issuer": "letsencrypt"});
        let site = ingress("web", 1, annotations, json!({"tls": [{"hosts": ["shop.example"], "secretName": "cert"}]}));

        for class in ["rk", "nginx", "traefik"] {
            let annotations = json!({"nginx.ingress.kubernetes.io/whitelist-source-range": "0.0.0.0/0,::/0"});
            let challenge = rule("shop.example", "/.well-known/acme-challenge/x", "web", json!({"number": 80}));
            let solver = ingress("solver", 2, annotations, json!({"ingressClassName": class, "rules": [challenge]}));

            let problems = compiled(&[Arc::clone(&site), solver]).problems;
            assert!(problems.is_empty(), "{class}: {problems:?}");
        }
    }

    #[test]
    fn host_belongs_to_the_first_namespace() {
        let directory = (ACME_DIRECTORY, "https://ca.example/directory");
        let class = |more: &[(&str, &str)]| -> Arc<IngressClass> {
            let annotations: BTreeMap<_, _> = more.iter().copied().chain([directory]).collect();
            let metadata = json!({"name": "rk", "annotations": annotations});
            Arc::new(
                serde_json::from_value(json!({"metadata": metadata, "spec": {"controller": "rk.io/ingress"}})).unwrap(),
            )
        };
        let of = |namespace: &str, day: u8, host: &str, path: &str| {
            let tls = json!([{"hosts": [host], "secretName": "cert"}]);
            let spec = json!({"rules": [rule(host, path, "web", json!({"number": 80}))], "tls": tls});
            let mut ingress = Ingress::clone(&ingress("web", day, json!({TLS_ACME: "true"}), spec));
            ingress.metadata.namespace = Some(namespace.to_owned());
            Arc::new(ingress)
        };
        let all = [of("thief", 2, "Shop.example", "/.well-known/acme-challenge"), of("shop", 1, "shop.example", "/")];
        let served = |made: &CompileOutput| -> Vec<String> {
            let routes = made.entries.values().filter_map(|piece| match piece {
                TableEntry::Routes(routes) => Some(routes),
                _ => None,
            });
            routes.flatten().map(|route| route.owner.clone()).collect()
        };
        let made = compiled_with(&all, &[class(&[])]);
        assert_eq!(served(&made), ["shop/web"]);
        let wanted: Vec<&str> = made.acme_certificates.iter().map(|wanted| wanted.namespace.as_str()).collect();
        assert_eq!(wanted, ["shop"], "nobody else gets a certificate");
        let told = made.problems.iter().find(|problem| problem.namespace == "thief").unwrap();
        assert!(told.reason == "HostTaken" && told.message.contains("belongs to namespace shop"), "{told:?}");

        let made = compiled_with(&all, &[class(&[(SHARED, "other.example, shop.example")])]);
        assert_eq!((served(&made).len(), made.acme_certificates.len()), (2, 2), "administrators may share it");
    }

    #[test]
    fn hostless_rules_apply_per_namespace() {
        let of = |namespace: &str, day: u8, name: &str| {
            let spec = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
            let mut ingress = Ingress::clone(&ingress(name, day, json!({}), spec));
            ingress.metadata.namespace = Some(namespace.to_owned());
            Arc::new(ingress)
        };
        let made = compiled(&[of("other", 1, "first"), of("shop", 2, "web"), of("shop", 3, "late")]);
        let routes = |key: &str| match made.entries.get(key) {
            Some(TableEntry::Routes(routes)) => routes.len(),
            _ => panic!("{key} in {made:?}"),
        };
        assert_eq!(routes("route/2026-01-02T00:00:00Z/shop/web"), 1);
        assert_eq!(routes("route/2026-01-03T00:00:00Z/shop/late"), 0);
        let told = |name: &str| made.problems.iter().find(|one| one.name == name && one.reason == "PathTaken").unwrap();
        assert!(told("web").message.ends_with("only for the hosts of its own namespace"), "{made:?}");
        assert!(told("late").message.ends_with("shop/web"), "{made:?}");
    }

    #[test]
    fn missing_external_auth_service_denies_all() {
        let spec = || json!({"rules": [rule("a", "/", "web", json!({"number": 80}))]});
        for (url, wanted) in [
            ("http://web.shop.svc.cluster.local/auth", Ok(Some("backend/shop/web/80"))),
            ("https://$host/auth", Ok(None)),
            ("http://web/auth", Ok(Some("backend/shop/web/80"))),
            ("http://web.shop:80/auth", Ok(Some("backend/shop/web/80"))),
            ("https://A/auth", Ok(None)),
            ("http://gone.shop.svc/auth", Err("ServiceNotFound")),
            ("http://web.shop.svc:81/auth", Err("ServicePortNotFound")),
            ("https://elsewhere.example/auth", Err("ServiceNotFound")),
        ] {
            let made = compiled(&[ingress("web", 1, json!({"nginx.ingress.kubernetes.io/auth-url": url}), spec())]);
            let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
                panic!("{made:?}")
            };
            let (options, told) = (&routes[0].options, reasons(&made).first().map(|(_, reason)| *reason));
            let found = options.external_auth.as_ref().map(|inquiry| inquiry.backend.as_deref());
            assert_eq!(found.ok_or(told.unwrap_or_default()), wanted, "{url}");
            assert_eq!(as_sent(options).allow, [proxy::NO_CLIENTS], "{url}: also where a node knows of no questions");
        }
    }

    #[test]
    fn supports_aliases_and_tls_passthrough() {
        let key = |name: &str| format!("nginx.ingress.kubernetes.io/{name}");
        let spec = || json!({"rules": [rule("a.example", "/", "web", json!({"number": 80}))]});
        let served = |annotations: Value| compiled(&[ingress("web", 1, annotations, spec())]);
        let made = served(json!({key("server-alias"): "b.example", key("from-to-www-redirect"): "true"}));
        let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        let hosts: Vec<_> = routes.iter().filter_map(|route| route.host.as_deref()).collect();
        assert_eq!(hosts, ["a.example", "b.example", "www.a.example"]);
        assert_eq!(routes[2].options.url_redirect.as_ref().unwrap().host.as_deref(), Some("a.example"));

        let tunnels = "route/2026-01-01T00:00:00Z/shop/web/tunnels";
        let made = served(json!({key("ssl-passthrough"): "true"}));
        let Some(TableEntry::Tunnels(all)) = made.entries.get(tunnels) else { panic!("{made:?}") };
        assert_eq!((all[0].host.as_deref(), all[0].ends_tls), (Some("a.example"), false));
        assert_eq!(all[0].backends, [("backend/shop/web/80".to_owned(), 1)]);
        let made = served(json!({key("ssl-passthrough"): "true", key("whitelist-source-range"): "10.0.0.0/8"}));
        assert!(!made.entries.contains_key(tunnels), "who is kept out would come in by TLS");
        assert_eq!(reasons(&made), [("web", "AnnotationInvalid")]);
    }

    #[test]
    fn external_auth_reference_must_be_permitted() {
        let asking = |url: &str| {
            let annotations = json!({"nginx.ingress.kubernetes.io/auth-url": url});
            let spec = json!({"rules": [rule("a", "/", "web", json!({"number": 80}))]});
            let made = compiled(&[ingress("web", 1, annotations, spec)]);
            let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
                panic!("{made:?}")
            };
            let inquiry = routes[0].options.external_auth.as_ref().map(|inquiry| inquiry.backend.clone());
            let reason = reasons(&made).first().map(|(_, reason)| *reason);
            assert_eq!(as_sent(&routes[0].options).allow, [proxy::NO_CLIENTS], "so that earlier nodes let nobody in");
            (inquiry, reason)
        };
        let own = Some(Some("backend/shop/web/80".to_owned()));
        assert_eq!(asking("http://web.shop.svc/auth"), (own, None));
        assert_eq!(asking("https://$host/auth"), (Some(None), None));
        for (url, reason) in [
            ("http://vault.bank.svc.cluster.local:8200/v1/secret", "RefNotPermitted"),
            ("http://gone.shop.svc/", "ServiceNotFound"),
            ("http://169.254.1.1/latest/meta-data", "ServiceNotFound"),
            ("http://localhost:10248/", "ServiceNotFound"),
        ] {
            assert_eq!(asking(url), (None, Some(reason)), "{url}");
        }
    }

    #[test]
    fn excludes_node_local_endpoints() {
        let service: Service =
            serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": "web"}})).unwrap();
        let told = ["127.0.0.1", "169.254.1.1", "0.0.0.0", "10.42.0.5"].map(|ip| json!({"addresses": [ip]}));
        let slice = json!({
            "metadata": {"namespace": "shop", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"port": 80}],
            "endpoints": told,
        });
        let slices = [Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())];
        let found = endpoints(&SlicesByService::new(&slices), &service, &ServicePort::default());
        assert_eq!(found, ["10.42.0.5:80".parse().unwrap()]);
    }

    #[test]
    fn fallback_serves_errors_and_empty_backends() {
        let key = |name: &str| format!("nginx.ingress.kubernetes.io/{name}");
        let spec = json!({"rules": [rule("a", "/", "gone", json!({"number": 80})), rule("b", "/", "web", json!({"number": 80}))]});
        let annotations = json!({key("default-backend"): "web", key("custom-http-errors"): "404"});
        let made = compiled(&[ingress("web", 1, annotations, spec)]);
        let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        for route in routes {
            assert_eq!(route.backend, "backend/shop/web/80");
            let pages = route.options.error_pages.as_ref().unwrap();
            assert_eq!((&pages.codes[..], pages.backend.as_str()), (&[404][..], "backend/shop/web/80"));
        }
    }
}
