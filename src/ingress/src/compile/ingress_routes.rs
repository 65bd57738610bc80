//! Compiles Traefik IngressRoutes into the proxy's table.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{
    IngressBackend, IngressRule, IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::{IngressRoute, IngressRouteSpec, Rule, Target};
use proxy::{Affinity, Conditions, Options, PathRule, Protocol, Route, WITHIN_ELEMENT, literal};
use serde_json::Value;

use super::priorities::{Priority, has_unsupported_priority};
use super::{Compiler, SourceObject, age};
use crate::annotations::{ParsedAnnotations, is_token};
use crate::gateways::{Share, split};
use crate::hosts::precedence::by_precedence;
use crate::reference_grants::TRAEFIK;
use crate::table_delta::TableEntry;
use crate::traefik::{Match, SECURE_ENTRY_POINT, hosts, parse, with_legacy_rewrite};

/// The k3s entry point for port 80.
const PLAIN: &str = "web";

/// A weighted backend of a rule.
pub(super) struct WeightedBackend {
    pub(super) backend: String,
    protocol: Protocol,
    affinity: Option<Affinity>,
    pub(super) weight: u32,
}

impl Compiler<'_> {
    pub(super) fn add_route(&mut self, route: &IngressRoute) {
        let (meta, spec) = (&route.metadata, &route.spec);
        let hosts = hosts(spec);
        let age = route_age(meta);
        let subject = |parsed| SourceObject {
            kind: "IngressRoute",
            namespace: meta.namespace.as_deref().unwrap_or_default(),
            name: meta.name.as_deref().unwrap_or_default(),
            age: &age,
            parsed,
            by_acme: false,
        };
        let (mut routes, mut is_open) = (Vec::new(), false);
        let budget = self.inputs.budgets.for_namespace(meta.namespace.as_deref().unwrap_or_default());
        let whole = subject(ParsedAnnotations::read(None, budget));
        let served = tls_requirement(spec)
            .map_err(str::to_owned)
            .and_then(|secure| Ok((secure, self.route_tls_options(&whole, spec)?)));
        match served {
            Ok((secure, guard)) => {
                for (at, rule) in spec.routes.iter().enumerate() {
                    let mut parsed = ParsedAnnotations::read(None, budget);
                    let from = (TRAEFIK, "IngressRoute", whole.namespace);
                    self.inputs.traefik.apply(&mut parsed, from, &rule.middlewares, self.inputs.grants, budget);
                    parsed.unknown.extend(ignored_settings(spec, rule));
                    let mut subject = subject(parsed);
                    self.resolve_annotations(&mut subject);
                    match self.rule_routes(&subject, rule, (at, secure), guard.as_ref()) {
                        Some(led) => routes.extend(led),
                        None => is_open |= subject.parsed.restricts_access(),
                    }
                }
            }
            Err(message) => self.report(&whole, "NotServed", message),
        }
        if is_open {
            // A broader rule would otherwise accept the requests that this rule restricts.
            routes.clear();
            let message = "no rule is served, because a rule that restricts access cannot be applied";
            self.report(&whole, "NotServed", message.to_owned());
        }
        self.read_route_certificate(&whole, spec, hosts.into_iter().collect());
        let key = format!("route/{age}");
        self.priorities.insert(key.clone(), spec.routes.iter().map(Priority::from_rule).collect());
        self.output.pieces.insert(key, TableEntry::Routes(routes));
    }

    /// Moves each route of an IngressRoute to the table key of its host's precedence. Call this after priorities are
    /// applied, which need the routes under one key.
    pub(super) fn apply_host_precedence(&mut self, meta: &ObjectMeta) {
        let (age, namespace) = (route_age(meta), meta.namespace.as_deref().unwrap_or_default());
        let Some(TableEntry::Routes(routes)) = self.output.pieces.get_mut(&format!("route/{age}")) else { return };
        let (hosts, routes) = (self.inputs.hosts, std::mem::take(routes));
        let groups = by_precedence(routes, |route| hosts.precedence(&age, namespace, route.host.as_deref()));
        for (precedence, routes) in groups {
            self.output.pieces.insert(format!("route/{precedence}"), TableEntry::Routes(routes));
        }
    }

    /// Adds the certificate that a route names for its hosts.
    pub(super) fn read_route_certificate(
        &mut self,
        subject: &SourceObject<'_>,
        spec: &IngressRouteSpec,
        hosts: Vec<String>,
    ) {
        if let Some(name) = spec.tls.as_ref().and_then(|tls| tls.secret_name.clone()) {
            let hosts = Some(hosts).filter(|hosts| !hosts.is_empty());
            let tls = Some(vec![IngressTLS { hosts, secret_name: Some(name) }]);
            // A rule without a host matches any host.
            let rules = Some(vec![IngressRule::default()]);
            self.read_certificates(subject, &IngressSpec { tls, rules, ..IngressSpec::default() });
        }
    }

    /// The routes of one rule, or `None` if it cannot be applied. `guard` is the key of the client certificate
    /// settings.
    fn rule_routes(
        &mut self,
        subject: &SourceObject<'_>,
        rule: &Rule,
        (at, secure): (usize, Option<bool>),
        guard: Option<&String>,
    ) -> Option<Vec<Route>> {
        let alternatives = match parse(&rule.matches, self.inputs.budgets.for_namespace(subject.namespace)) {
            Ok(alternatives) => alternatives,
            Err(message) => {
                self.report(subject, "RuleInvalid", format!("{}: {message}", rule.matches));
                return None;
            }
        };
        // The rule and each of its Services copy the options, including any passwords.
        if !(0..=rule.services.len()).all(|_| self.charge_read(subject, &subject.parsed.options)) {
            return None;
        }
        let places: Vec<WeightedBackend> =
            rule.services.iter().map(|target| self.weighted_backend(subject, target)).collect();
        let options = Options { secure: subject.parsed.force_redirect, ..subject.parsed.options.clone() }.guarded();
        let share = |place: &WeightedBackend| {
            let options = Arc::new(Options { affinity: place.affinity.clone(), ..options.clone() });
            Share { backend: place.backend.clone(), protocol: place.protocol, options, weight: place.weight }
        };
        let shares: Vec<Share> = places.iter().map(share).collect();
        let (options, mut routes) = (Arc::new(options), Vec::new());
        for Match { host, path, conditions } in alternatives {
            if host.as_deref().is_some_and(|host| !self.may_use_host(subject, host)) {
                continue;
            }
            self.set_client_auth(subject, host.as_ref(), guard);
            let all = if host.is_some() { PathRule::Prefix("/".to_owned()) } else { PathRule::Rest };
            let made = Route {
                owner: format!("{}/{}", subject.namespace, subject.name),
                host,
                path: path.unwrap_or(all),
                backend: String::new(),
                protocol: Protocol::default(),
                options: Arc::clone(&options),
                canary: None,
                conditions: Conditions { secure, ..conditions },
                part: u32::try_from(at).ok(),
            };
            for one in split(&made, &shares).into_iter().map(with_legacy_rewrite) {
                let beyond = partial_segment_route(&one).filter(|_| subject.parsed.restricts_access());
                for one in std::iter::once(one).chain(beyond) {
                    if !self.reserve_route(subject, &one) {
                        return None;
                    }
                    routes.push(one);
                }
            }
        }
        Some(routes)
    }

    /// Extends a restricted prefix to longer path segments, as nginx does unless `pathType` is `Prefix`.
    pub(super) fn widened(&mut self, subject: &SourceObject<'_>, route: &Route) -> Option<Route> {
        let within = partial_segment_route(route).filter(|_| subject.parsed.restricts_access())?;
        self.reserve_route(subject, &within).then_some(within)
    }

    pub(super) fn weighted_backend(&mut self, subject: &SourceObject<'_>, target: &Target) -> WeightedBackend {
        let is_service = target.kind.as_deref().is_none_or(|kind| kind == "Service");
        let is_near = target.namespace.as_deref().is_none_or(|namespace| namespace == subject.namespace);
        let (name, number) = port(&target.port);
        let is_secure = number == Some(443) || name.as_ref().is_some_and(|name| name.starts_with("https"));
        let service =
            IngressServiceBackend { name: target.name.clone(), port: Some(ServiceBackendPort { name, number }) };
        // Anything but a Service in this namespace is reported as an unsupported backend.
        let service = (is_service && is_near).then_some(service);
        let (backend, own) = self.backend(subject, &IngressBackend { service, resource: None });
        let protocol = match target.scheme.as_deref() {
            Some("https") => Protocol::Https,
            Some("h2c") => Protocol::H2c,
            Some("http") => Protocol::Http,
            None if is_secure && own == Protocol::Http => Protocol::Https,
            _ => own,
        };
        WeightedBackend { backend, protocol, affinity: affinity(&target.sticky), weight: target.weight.unwrap_or(1) }
    }
}

/// An Ingress may have the same name and age, so this key includes the kind.
fn route_age(meta: &ObjectMeta) -> String {
    format!("{}/IngressRoute", age(meta))
}

/// Whether the route requires TLS or forbids it. `None` allows both.
fn tls_requirement(spec: &IngressRouteSpec) -> Result<Option<bool>, &'static str> {
    let has = |name: &str| spec.entry_points.is_empty() || spec.entry_points.iter().any(|one| one == name);
    if !spec.parent_refs.is_null() {
        return Err("parentRefs is not supported");
    }
    match (has(PLAIN), has(SECURE_ENTRY_POINT)) {
        (false, false) => Err("entryPoints must include web (port 80) or websecure (port 443)"),
        _ if spec.tls.is_some() => Ok(Some(true)),
        (true, true) => Ok(None),
        (_, secure) => Ok(Some(secure)),
    }
}

/// Traefik's prefixes also match inside a segment, so restricting `/admin` must restrict `/admin.php` too.
fn partial_segment_route(route: &Route) -> Option<Route> {
    let PathRule::Prefix(path) = &route.path else { return None };
    let pattern = format!("{}{WITHIN_ELEMENT}", literal(path));
    (!path.ends_with('/')).then(|| Route { path: PathRule::Pattern(pattern), ..route.clone() })
}

/// The settings that have no effect.
fn ignored_settings(spec: &IngressRouteSpec, rule: &Rule) -> Vec<String> {
    let resolver = spec.tls.as_ref().is_some_and(|tls| tls.cert_resolver.is_some());
    let host = rule.services.iter().any(|target| target.pass_host_header == Some(false));
    let all = [(resolver, "tls.certResolver"), (host, "passHostHeader"), (has_unsupported_priority(rule), "priority")];
    all.into_iter().filter(|(is_there, _)| *is_there).map(|(_, name)| name.to_owned()).collect()
}

/// Parses a port name or number. A number may be written as a string.
fn port(port: &Value) -> (Option<String>, Option<i32>) {
    let text = port.as_str();
    let number = port.as_i64().and_then(|number| i32::try_from(number).ok());
    let number = number.or_else(|| text?.parse().ok());
    (text.filter(|_| number.is_none()).map(str::to_owned), number)
}

fn affinity(sticky: &Value) -> Option<Affinity> {
    let cookie = sticky.get("cookie").filter(|cookie| cookie.is_object())?;
    let text = |key: &str, usual: &str| cookie[key].as_str().unwrap_or(usual).to_owned();
    let (name, path) = (text("name", "INGRESSCOOKIE"), text("path", "/"));
    let is_usable = is_token(&name) && !path.contains(';');
    let max_age = cookie["maxAge"].as_u64().filter(|age| *age > 0);
    is_usable.then_some(Affinity { cookie: name, path, max_age })
}

#[cfg(test)]
mod tests {
    use crate::compile::tests::*;

    #[test]
    fn serves_traefik_ingress_routes_and_middlewares() {
        fn object<T: serde::de::DeserializeOwned>(name: &str, spec: Value) -> Arc<T> {
            Arc::new(
                serde_json::from_value(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec})).unwrap(),
            )
        }
        let strip = object("strip", json!({"stripPrefix": {"prefixes": ["/api"]}}));
        let traefik = |rules: Value| {
            let spec = json!({"entryPoints": ["websecure"], "routes": rules});
            Traefik::new(vec![object("web", spec)], std::slice::from_ref(&strip), &[])
        };
        let services = json!([{"name": "web", "port": 80}, {"name": "web", "port": "http", "weight": 3}]);
        let rule = json!({"match": "Host(`A.example`) && PathPrefix(`/api`)", "services": services, "middlewares": [{"name": "strip"}]});
        let made = compiled_beside(&[], &[], &traefik(json!([rule])));
        assert!(made.problems.is_empty(), "{made:?}");
        let Some(TableEntry::Routes(routes)) = made.pieces.get("route//shop/web/IngressRoute") else {
            panic!("{made:?}")
        };
        let canaries: Vec<_> = routes.iter().map(|route| route.canary.as_ref().map(|canary| canary.weight)).collect();
        assert_eq!(canaries, [None, Some(1)]);
        for route in routes {
            assert_eq!((route.host.as_deref(), route.backend.as_str()), (Some("a.example"), "backend/shop/web/80"));
            assert_eq!((&route.path, route.conditions.secure), (&PathRule::Prefix("/api".to_owned()), Some(true)));
            assert_eq!(route.options.steps.len(), 1);
        }
        let other = json!([{"name": "api@internal", "kind": "TraefikService"}]);
        let wrong = json!([{"match": "!Host(`a`)"}, {"match": "Host(`a`)", "services": other, "priority": 9}]);
        let made = compiled_beside(&[], &[], &traefik(wrong));
        let wanted = [("web", "BackendUnsupported"), ("web", "RuleInvalid")];
        assert_eq!(reasons(&made), wanted);
        assert!(made.problems.iter().all(|problem| problem.kind == "IngressRoute"));
        assert!(
            made.problems.iter().any(|problem| problem.message.ends_with("must be a Service in the same namespace"))
        );

        let long = object("long", json!({"basicAuth": {"secret": "crowd"}}));
        let services = vec![json!({"name": "web", "port": 80, "weight": 0}); 100];
        let greedy =
            json!({"routes": [{"match": "Host(`a`)", "services": services, "middlewares": [{"name": "long"}]}]});
        let made = compiled_beside(&[], &[], &Traefik::new(vec![object("web", greedy)], &[long], &[]));
        assert_eq!(
            reasons(&made),
            [("web", "NotServed"), ("web", "TooLarge")],
            "each Service has a copy of the options"
        );

        let listed = json!({MIDDLEWARES: "shop-strip@kubernetescrd"});
        let spec = json!({"rules": [self::rule("a", "/", "web", json!({"number": 80}))]});
        let made = compiled_beside(&[ingress("web", 1, listed, spec)], &[], &traefik(json!([])));
        let Some(TableEntry::Routes(routes)) = made.pieces.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        assert_eq!((routes.len(), routes[0].options.steps.len()), (1, 1));
    }
}
