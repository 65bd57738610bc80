//! Traefik's IngressRoutes and Middlewares, for users who migrate from k3s.
//!
//! As in Traefik, a route denies all requests while one of its Middlewares is missing or cannot be applied.

pub(crate) mod fuzz;

mod access;
mod annotations;
mod error_pages;
mod forward_auth;
mod headers;
mod matches;
mod middlewares;
mod paths;
mod rate_limit;
mod resources;
mod services;
mod tcp_middlewares;
mod tls_options;
mod transports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::{
    IngressRoute, IngressRouteSpec, IngressRouteTCP, IngressRouteUDP, Middleware, MiddlewareTCP, TLSOption, TLSStore,
};
use proxy::Conditions;

pub(super) use self::access::has_ip_strategy;
pub(super) use self::annotations::Annotations;
pub use self::annotations::ignored_annotations;
pub(super) use self::matches::{Match, is_catch_all, named_hosts, parse, path_matcher};
pub(super) use self::middlewares::PendingReferences;
pub(super) use self::paths::with_legacy_rewrite;
pub(super) use self::rate_limit::millis;
pub(super) use self::resources::{RawIngressRoute, ServersTransport, TraefikService};
pub(super) use self::services::{RuleServices, ServiceRef, WeightedService, sticky_cookie};
pub(super) use self::tls_options::read as handshake;
pub(super) use self::transports::Transport;
use super::classes::is_route_served;
use super::namespace_budgets::Budget;

/// The k3s entry point for port 80.
pub(super) const PLAIN_ENTRY_POINT: &str = "web";
/// The k3s entry point for port 443.
pub(super) const SECURE_ENTRY_POINT: &str = "websecure";

/// The suffix of a Middleware reference in an Ingress annotation: `NAMESPACE-NAME@kubernetescrd`.
const PROVIDER: &str = "@kubernetescrd";

/// The maximum length of the namespace and name before the suffix.
const MAX_REFERENCE_LENGTH: usize = 63 + 1 + 253;

/// The namespace whose `default` TLSOption and TLSStore apply to all namespaces.
const ADMIN_NAMESPACE: &str = "kube-system";
/// The name of default objects. It is also the namespace where Traefik's manual puts the TLSStore, which is accepted
/// because a store restricts nothing.
const DEFAULT_NAME: &str = "default";

/// Objects by `namespace/name`.
type ByName<T> = BTreeMap<String, Arc<T>>;

fn key(meta: &ObjectMeta) -> String {
    format!("{}/{}", meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// Resolves a reference such as `shop-strip@kubernetescrd`. It is ambiguous if a name contains `-`, so an object that
/// is not permitted never hides one that is.
fn resolve_reference<'a, T>(
    all: &'a ByName<T>,
    wanted: &str,
    permits: impl Fn(&str, &str) -> bool,
) -> Option<&'a Arc<T>> {
    readings(wanted).find_map(|(home, name)| all.get(&format!("{home}/{name}")).filter(|_| permits(home, name)))
}

/// Each namespace and name that a reference can stand for.
fn readings(reference: &str) -> impl Iterator<Item = (&str, &str)> {
    let text = reference.strip_suffix(PROVIDER).filter(|text| text.len() <= MAX_REFERENCE_LENGTH).unwrap_or_default();
    text.match_indices('-').map(move |(at, _)| (&text[..at], &text[at + 1..]))
}

#[derive(Clone, Default)]
pub struct Traefik {
    /// The IngressRoutes that rk serves.
    pub routes: Vec<Arc<IngressRoute>>,
    pub tcp_routes: Vec<Arc<IngressRouteTCP>>,
    pub udp_routes: Vec<Arc<IngressRouteUDP>>,
    tls_options: ByName<TLSOption>,
    tls_stores: Vec<Arc<TLSStore>>,
    middlewares: ByName<Middleware>,
    tcp_middlewares: ByName<MiddlewareTCP>,
    raw_routes: ByName<RawIngressRoute>,
    traefik_services: ByName<TraefikService>,
    transports: ByName<ServersTransport>,
}

impl Traefik {
    pub fn new(
        mut routes: Vec<Arc<IngressRoute>>,
        middlewares: &[Arc<Middleware>],
        classes: &[Arc<IngressClass>],
    ) -> Self {
        routes.retain(|route| is_route_served(&route.spec, &route.metadata, classes));
        let middlewares = middlewares.iter().map(|one| (key(&one.metadata), Arc::clone(one))).collect();
        Self { routes, middlewares, ..Self::default() }
    }

    /// Adds the TCP and UDP routes.
    pub fn with_streams(
        mut self,
        tcp: Vec<Arc<IngressRouteTCP>>,
        udp: Vec<Arc<IngressRouteUDP>>,
        classes: &[Arc<IngressClass>],
    ) -> Self {
        (self.tcp_routes, self.udp_routes) = (tcp, udp);
        self.tcp_routes.retain(|route| is_route_served(&route.spec, &route.metadata, classes));
        self.udp_routes.retain(|route| is_route_served(&route.spec, &route.metadata, classes));
        self
    }

    pub fn with_tcp_middlewares(self, all: Vec<Arc<MiddlewareTCP>>) -> Self {
        Self { tcp_middlewares: all.into_iter().map(|one| (key(&one.metadata), one)).collect(), ..self }
    }

    /// Adds the objects that describe backends.
    pub(super) fn with_services(
        self,
        routes: Vec<Arc<RawIngressRoute>>,
        services: Vec<Arc<TraefikService>>,
        transports: Vec<Arc<ServersTransport>>,
    ) -> Self {
        Self {
            raw_routes: routes.into_iter().map(|one| (key(&one.metadata), one)).collect(),
            traefik_services: services.into_iter().map(|one| (key(&one.metadata), one)).collect(),
            transports: transports.into_iter().map(|one| (key(&one.metadata), one)).collect(),
            ..self
        }
    }

    /// Adds the TLSOptions and TLSStores.
    pub fn with_tls(self, tls_options: Vec<Arc<TLSOption>>, tls_stores: Vec<Arc<TLSStore>>) -> Self {
        let tls_options = tls_options.into_iter().map(|one| (key(&one.metadata), one)).collect();
        Self { tls_options, tls_stores, ..self }
    }

    /// Whether there is nothing to serve.
    pub fn is_idle(&self) -> bool {
        self.routes.is_empty() && self.tcp_routes.is_empty() && self.udp_routes.is_empty()
    }

    pub(super) fn tls_option(&self, namespace: &str, name: &str) -> Option<&TLSOption> {
        self.tls_options.get(&format!("{namespace}/{name}")).map(|option| &**option)
    }

    /// The TLSOption for a namespace's routes that name none.
    pub(super) fn default_tls_option(&self, namespace: &str) -> Option<&TLSOption> {
        [namespace, ADMIN_NAMESPACE].into_iter().find_map(|home| self.tls_option(home, DEFAULT_NAME))
    }

    /// Resolves a TLSOption reference from an Ingress annotation.
    pub(super) fn listed_tls_option(&self, wanted: &str, permits: impl Fn(&str, &str) -> bool) -> Option<&TLSOption> {
        resolve_reference(&self.tls_options, wanted, permits).map(|option| &**option)
    }

    /// The Secrets with default certificates, by namespace and name.
    pub(super) fn default_certificates(&self) -> impl Iterator<Item = (&str, &str)> {
        [ADMIN_NAMESPACE, DEFAULT_NAME].into_iter().filter_map(move |home| {
            let is_usual = |store: &&Arc<TLSStore>| {
                (store.metadata.namespace.as_deref(), store.metadata.name.as_deref())
                    == (Some(home), Some(DEFAULT_NAME))
            };
            let store = self.tls_stores.iter().find(is_usual)?;
            Some((home, store.spec["defaultCertificate"]["secretName"].as_str()?))
        })
    }

    /// The Secrets that the objects refer to, by namespace and name.
    pub fn secrets(&self) -> BTreeSet<(String, String)> {
        let http = self.routes.iter().map(|route| (&route.metadata, &route.spec));
        let tcp = self.tcp_routes.iter().map(|route| (&route.metadata, &route.spec));
        let certificates = http.chain(tcp).filter_map(|(meta, spec)| {
            let name = spec.tls.as_ref()?.secret_name.clone()?;
            Some((meta.namespace.clone()?, name))
        });
        let cas = self.tls_options.values().flat_map(|option| {
            let names = option.spec["clientAuth"]["secretNames"].as_array().into_iter().flatten();
            names.filter_map(move |name| Some((option.metadata.namespace.clone()?, name.as_str()?.to_owned())))
        });
        let stores = self.default_certificates().map(|(home, name)| (home.to_owned(), name.to_owned()));
        let fields = [("basicAuth", "/secret"), ("forwardAuth", "/tls/caSecret"), ("forwardAuth", "/tls/certSecret")];
        let credentials = self.middlewares.values().flat_map(|one| {
            fields.into_iter().filter_map(move |(kind, field)| {
                let name = one.spec.get(kind)?.pointer(field)?.as_str()?;
                Some((one.metadata.namespace.clone()?, name.to_owned()))
            })
        });
        certificates.chain(cas).chain(stores).chain(credentials).chain(self.transport_secrets()).collect()
    }
}

/// The hosts that a TCP rule matches. `None` matches any host.
pub(super) fn sni_hosts(rule: &str, budget: Budget<'_>) -> Result<Vec<Option<String>>, String> {
    let found = parse(&rule.replace("HostSNI(", "Host("), budget)?;
    if found.iter().any(|one| one.path.is_some() || !one.unless.is_empty() || one.conditions != Conditions::default()) {
        return Err(format!("{rule}: TCP routes can match only on HostSNI, without !"));
    }
    Ok(found.into_iter().map(|one| one.host).collect())
}

/// The hosts that an IngressRoute or IngressRouteTCP names.
pub(super) fn hosts(spec: &IngressRouteSpec) -> BTreeSet<String> {
    spec.routes.iter().flat_map(|rule| named_hosts(&rule.matches)).collect()
}

/// Whether an IngressRoute or IngressRouteTCP has a rule that is not limited to named hosts.
pub(super) fn matches_any_host(spec: &IngressRouteSpec) -> bool {
    spec.routes.iter().any(|rule| is_catch_all(&rule.matches))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forbidden_object_does_not_hide_permitted_one() {
        let all: ByName<&str> = ["a/b-c", "a-b/c"].map(|key| (key.to_owned(), Arc::new(key))).into();
        let found = |own: &str| resolve_reference(&all, "a-b-c@kubernetescrd", |home, _| home == own).map(|one| **one);
        assert_eq!([found("a"), found("a-b"), found("b")], [Some("a/b-c"), Some("a-b/c"), None]);
        assert!(resolve_reference(&all, "a-b-c", |_, _| true).is_none());
    }
}
