//! Compiles Traefik IngressRoutes into the proxy's table.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{
    IngressBackend, IngressRule, IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::{IngressRoute, IngressRouteSpec, Rule, Target};
use proxy::extension::RouterRule;
use proxy::internal::{Options, Route};
use proxy::{Conditions, Mirror, PathRule, Protocol, WITHIN_ELEMENT, blocking_route, literal};
use serde_json::Value;

use super::priorities::Priority;
use super::traefik_backends::{apply_defaults, port_protocol, scheme_protocol};
use super::{Compiler, SourceObject, age, find};
use crate::annotations::ParsedAnnotations;
use crate::classes::Flavor;
use crate::gateways::{Share, split};
use crate::hosts::precedence::by_precedence;
use crate::reference_grants::TRAEFIK;
use crate::table_entries::TableEntry;
use crate::traefik::{
    Match, PLAIN_ENTRY_POINT, RuleServices, SECURE_ENTRY_POINT, ServiceRef, WeightedService, hosts, is_catch_all,
    named_hosts, parse, with_legacy_rewrite,
};

/// A weighted backend of a rule.
pub(super) struct WeightedBackend {
    pub(super) backend: String,
    protocol: Protocol,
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
            uses_cert_manager: false,
            is_acme_solver: false,
            flavor: Flavor::Traefik,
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
                    let has_resolver = spec.tls.as_ref().is_some_and(|tls| tls.cert_resolver.is_some());
                    parsed.unknown.extend(has_resolver.then(|| "tls.certResolver".to_owned()));
                    apply_defaults(&mut parsed.options);
                    let mut subject = subject(parsed);
                    self.resolve_annotations(&mut subject);
                    self.is_over_limit = false;
                    match self.rule_routes(&subject, (route, rule), (at, secure), guard.as_ref()) {
                        Some(led) => routes.extend(led),
                        None if subject.parsed.restricts_access() => {
                            is_open = true;
                            if self.is_over_limit || budget.check_remaining().is_err() {
                                let named = named_hosts(&rule.matches).into_iter().map(Some);
                                for host in named.chain(is_catch_all(&rule.matches).then_some(None)) {
                                    self.withdraw_host(&subject, host);
                                }
                            }
                        }
                        None => {}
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
        // Of two rules that differ only in a negation, older nodes use the first. That must be the one that they deny.
        routes.sort_by_key(|route: &Route| {
            route.options.blocked_paths.is_empty() && !route.options.extension_restricts_access
        });
        self.read_route_certificate(&whole, spec, hosts.into_iter().collect());
        let key = format!("route/{age}");
        self.priorities.insert(key.clone(), spec.routes.iter().map(Priority::from_rule).collect());
        self.output.entries.insert(key, TableEntry::Routes(routes));
    }

    /// Moves each route of an IngressRoute to the table key of its host's precedence. Call this after priorities are
    /// applied, which need the routes under one key.
    pub(super) fn apply_host_precedence(&mut self, meta: &ObjectMeta) {
        let (age, namespace) = (route_age(meta), meta.namespace.as_deref().unwrap_or_default());
        let Some(TableEntry::Routes(routes)) = self.output.entries.get_mut(&format!("route/{age}")) else { return };
        let (hosts, routes) = (self.inputs.hosts, std::mem::take(routes));
        let groups = by_precedence(routes, |route| hosts.precedence(&age, namespace, route.host.as_deref()));
        for (precedence, routes) in groups {
            self.output.entries.insert(format!("route/{precedence}"), TableEntry::Routes(routes));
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
        (route, rule): (&IngressRoute, &Rule),
        (at, secure): (usize, Option<bool>),
        guard: Option<&String>,
    ) -> Option<Vec<Route>> {
        let (alternatives, is_refused) = self.alternatives(subject, rule)?;
        let options = Options { https_redirect: subject.parsed.force_redirect, ..subject.parsed.options.clone() };
        let shares = self.rule_shares(subject, self.inputs.traefik.rule_services(route, at), &options)?;
        let (options, mut routes) = (Arc::new(options), Vec::new());
        for Match { host, path, conditions, unless } in alternatives {
            if host.as_deref().is_some_and(|host| !self.may_use_host(subject, host)) {
                continue;
            }
            self.set_client_auth(subject, host.as_ref(), guard);
            let prefix = match &path {
                Some(PathRule::Prefix(prefix)) if prefix != "/" => Some(prefix.clone()),
                _ => None,
            };
            let Priority { value: priority, is_given } = Priority::from_rule(rule);
            let router_rule = RouterRule { priority, is_default_priority: !is_given, prefix, unless };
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
            for mut one in split(&made, &shares).into_iter().map(with_legacy_rewrite) {
                let options = Arc::make_mut(&mut one.options);
                options.traefik.rule = Some(router_rule.clone());
                if !router_rule.unless.is_empty() {
                    options.extension_restricts_access = true;
                }
                if is_refused {
                    one = blocking_route(&one);
                }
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

    /// The alternatives of a rule, and whether they must be blocked because a regular expression is refused.
    fn alternatives(&mut self, subject: &SourceObject<'_>, rule: &Rule) -> Option<(Vec<Match>, bool)> {
        let budget = self.inputs.budgets.for_namespace(subject.namespace);
        let error = match parse(&rule.matches, budget) {
            Ok(alternatives) => return Some((alternatives, false)),
            Err(error) => error,
        };
        let unchecked = || parse(&rule.matches, budget.without_pattern_checks()).ok();
        let blocked = subject.parsed.restricts_access().then(unchecked).flatten();
        let effect = if blocked.is_some() { "; requests that the rule could match are denied" } else { "" };
        self.report(subject, "RuleInvalid", format!("{:.200}: {error}{effect}", rule.matches));
        Some((blocked?, true))
    }

    /// The backends of a rule, or `None` if the namespace's budget is exhausted.
    fn rule_shares(
        &mut self,
        subject: &SourceObject<'_>,
        services: Result<Vec<ServiceRef>, String>,
        options: &Options,
    ) -> Option<Vec<Share>> {
        // The rule and each of its Services copy the options, including any passwords.
        if !(0..=services.as_ref().map_or(0, Vec::len)).all(|_| self.charge_read(subject, options)) {
            return None;
        }
        let (inputs, namespace) = (self.inputs, subject.namespace);
        let mut has_endpoints = |target: &Target| {
            // The table has each Service's endpoints once, however many references it has.
            let (key, _) = self.backend(subject, &ingress_backend(namespace, target));
            matches!(self.output.entries.get(&key), Some(TableEntry::Backend(endpoints)) if !endpoints.is_empty())
        };
        let expanded = services.and_then(|services| {
            let (expanded, bytes) = inputs.traefik.expand_services(namespace, &services, &mut has_endpoints);
            inputs.budgets.for_namespace(namespace).spend(bytes);
            expanded
        });
        let expanded = expanded.unwrap_or_else(|message| {
            self.report(subject, "BackendUnsupported", message);
            RuleServices::default()
        });
        self.report_ignored(subject, &expanded.ignored);
        let mut options = options.clone();
        options.traefik.weighted_cookie = expanded.cookie;
        let mut shares = Vec::new();
        for WeightedService { service, weight, mirrors } in expanded.services {
            if !self.charge_read(subject, &options) {
                return None;
            }
            let mut options = options.clone();
            for mirror in mirrors {
                let WeightedBackend { backend, protocol, .. } = self.weighted_backend(subject, &mirror.target);
                let mut own = Options::default();
                let backend = self.apply_service(subject, &mirror, (backend, protocol), &mut own);
                let part = if own.restricts_access() { 0 } else { mirror.percent };
                options.mirrors.push(Mirror { backend, protocol, part, total: 100 });
            }
            let WeightedBackend { backend, protocol, .. } = self.weighted_backend(subject, &service.target);
            let backend = self.apply_service(subject, &service, (backend, protocol), &mut options);
            shares.push(Share { backend, protocol, options: Arc::new(options), weight });
        }
        Some(shares)
    }

    /// Extends a restricted prefix to longer path segments, as nginx does unless `pathType` is `Prefix`.
    pub(super) fn widened(&mut self, subject: &SourceObject<'_>, route: &Route) -> Option<Route> {
        let within = partial_segment_route(route).filter(|_| subject.parsed.restricts_access())?;
        self.reserve_route(subject, &within).then_some(within)
    }

    pub(super) fn weighted_backend(&mut self, subject: &SourceObject<'_>, target: &Target) -> WeightedBackend {
        let wanted = ingress_backend(subject.namespace, target);
        let (backend, _) = self.backend(subject, &wanted);
        let by_port = || find(self.inputs, subject.namespace, &wanted).ok().map(|(_, port, _)| port_protocol(&port));
        let protocol = scheme_protocol(target.scheme.as_deref()).or_else(by_port).unwrap_or_default();
        WeightedBackend { backend, protocol, weight: target.weight.unwrap_or(1) }
    }
}

/// Anything but a Service in `namespace` becomes a backend that is reported as unsupported.
fn ingress_backend(namespace: &str, target: &Target) -> IngressBackend {
    let is_service = target.kind.as_deref().is_none_or(|kind| kind == "Service");
    let is_local = target.namespace.as_deref().is_none_or(|given| given == namespace);
    let (name, number) = port(&target.port);
    let service = IngressServiceBackend { name: target.name.clone(), port: Some(ServiceBackendPort { name, number }) };
    IngressBackend { service: (is_service && is_local).then_some(service), resource: None }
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
    match (has(PLAIN_ENTRY_POINT), has(SECURE_ENTRY_POINT)) {
        (false, false) => Err("entryPoints must include web (port 80) or websecure (port 443)"),
        _ if spec.tls.is_some() => Ok(Some(true)),
        (true, true) => Ok(None),
        (_, secure) => Ok(Some(secure)),
    }
}

/// Restricting `/admin` must restrict `/admin.php` too, also on nodes that match only whole segments.
fn partial_segment_route(route: &Route) -> Option<Route> {
    let PathRule::Prefix(path) = &route.path else { return None };
    let pattern = format!("{}{WITHIN_ELEMENT}", literal(path));
    (!path.ends_with('/')).then(|| Route { path: PathRule::Pattern(pattern), ..route.clone() })
}

/// Parses a port name or number. A number may be written as a string.
fn port(port: &Value) -> (Option<String>, Option<i32>) {
    let text = port.as_str();
    let number = port.as_i64().and_then(|number| i32::try_from(number).ok());
    let number = number.or_else(|| text?.parse().ok());
    (text.filter(|_| number.is_none()).map(str::to_owned), number)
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
        let Some(TableEntry::Routes(routes)) = made.entries.get("route//shop/web/IngressRoute") else {
            panic!("{made:?}")
        };
        let canaries: Vec<_> = routes.iter().map(|route| route.canary.as_ref().map(|canary| canary.weight)).collect();
        assert_eq!(canaries, [None, Some(1)]);
        for route in routes {
            assert_eq!((route.host.as_deref(), route.backend.as_str()), (Some("a.example"), "backend/shop/web/80"));
            assert_eq!((&route.path, route.conditions.secure), (&PathRule::Prefix("/api".to_owned()), Some(true)));
            assert_eq!(route.options.rewrite_steps.len(), 1);
        }
        let other = json!([{"name": "api@internal", "kind": "TraefikService"}]);
        let wrong = json!([{"match": "Magic(`a`)"}, {"match": "Host(`a`)", "services": other, "priority": 9}]);
        let made = compiled_beside(&[], &[], &traefik(wrong));
        let wanted = [("web", "BackendUnsupported"), ("web", "RuleInvalid")];
        assert_eq!(reasons(&made), wanted);
        assert!(made.problems.iter().all(|problem| problem.kind == "IngressRoute"));
        assert!(made.problems.iter().any(|problem| problem.message.ends_with("does not exist in this namespace")));

        let long = object("long", json!({"basicAuth": {"secret": "crowd"}}));
        let services = vec![json!({"name": "web", "port": 80, "weight": 0}); 100];
        let greedy =
            json!({"routes": [{"match": "Host(`a`)", "services": services, "middlewares": [{"name": "long"}]}]});
        let made = compiled_beside(&[], &[], &Traefik::new(vec![object("web", greedy)], &[long], &[]));
        assert_eq!(
            reasons(&made),
            [("web", "NotServed"), ("web", "TooLarge"), ("web", "TooLarge")],
            "each Service has a copy of the options"
        );

        let listed = json!({MIDDLEWARES: "shop-strip@kubernetescrd"});
        let spec = json!({"rules": [self::rule("a", "/", "web", json!({"number": 80}))]});
        let made = compiled_beside(&[ingress("web", 1, listed, spec)], &[], &traefik(json!([])));
        let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
            panic!("{made:?}")
        };
        assert_eq!((routes.len(), routes[0].options.rewrite_steps.len()), (1, 1));
    }

    #[test]
    fn servers_transport_sets_timeouts_and_verification() {
        fn object<T: serde::de::DeserializeOwned>(spec: Value) -> Vec<Arc<T>> {
            let object = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec});
            vec![Arc::new(serde_json::from_value(object).unwrap())]
        }
        let served = |transport: Value| {
            let service = json!({"name": "web", "port": 80, "scheme": "https", "serversTransport": "web"});
            let spec = json!({"routes": [{"match": "Host(`a`)", "services": [service]}]});
            let traefik = Traefik::new(object(spec.clone()), &[], &[]);
            let made = compiled_beside(&[], &[], &traefik.with_services(object(spec), Vec::new(), object(transport)));
            let Some(TableEntry::Routes(routes)) = made.entries.get("route//shop/web/IngressRoute") else {
                panic!("{made:?}")
            };
            let backend = match made.entries.get(&routes[0].backend) {
                Some(TableEntry::Secured(config)) => format!("verified as {}", config.host),
                Some(_) => "unverified".to_owned(),
                None => reasons(&made)[0].1.to_owned(),
            };
            format!("{backend}, {}", routes[0].options.read_timeout.min(99))
        };
        let timeouts = json!({"responseHeaderTimeout": "5s"});
        assert_eq!(served(json!({"insecureSkipVerify": true, "forwardingTimeouts": timeouts})), "unverified, 5");
        assert_eq!(served(json!({"serverName": "nas", "rootCAs": [{"secret": "ca"}]})), "verified as nas, 99");
        assert_eq!(served(json!({"rootCAsSecrets": ["ca"]})), "verified as 10.42.0.5, 99");
        for unusable in [json!({"rootCAsSecrets": ["gone"]}), json!({"spiffe": {"ids": ["a"]}})] {
            assert_eq!(served(unusable), "BackendUnsupported, 99");
        }
    }
}
