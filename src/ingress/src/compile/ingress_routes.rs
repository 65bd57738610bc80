//! IngressRoutes of Traefik in the proxy's table.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::{
    IngressBackend, IngressRule, IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};
use objects::traefik::{IngressRoute, IngressRouteSpec, Rule, Target};
use proxy::{Affinity, Conditions, Options, PathRule, Protocol, Route, WITHIN_ELEMENT, literal};
use serde_json::Value;

use super::priorities::{Priority, is_passed_over};
use super::{Compiler, Subject, age};
use crate::annotations::{Wishes, is_token};
use crate::gateways::{Share, split};
use crate::grants::TRAEFIK;
use crate::pieces::Piece;
use crate::traefik::{Match, for_earlier, hosts, parse};

/// Entry points as k3s has them: ports 80 and 443.
const PLAIN: &str = "web";
const SECURE: &str = "websecure";

/// Where requests of a rule go.
pub(super) struct Place {
    pub(super) backend: String,
    protocol: Protocol,
    affinity: Option<Affinity>,
    pub(super) weight: u32,
}

impl Compiler<'_> {
    pub(super) fn add_route(&mut self, route: &IngressRoute) {
        let (meta, spec) = (&route.metadata, &route.spec);
        // An Ingress may have the same name.
        let age = format!("{}/IngressRoute", age(meta));
        let subject = |wishes| Subject {
            kind: "IngressRoute",
            namespace: meta.namespace.as_deref().unwrap_or_default(),
            name: meta.name.as_deref().unwrap_or_default(),
            age: &age,
            wishes,
            by_acme: false,
        };
        let (mut routes, mut is_open) = (Vec::new(), false);
        let budget = self.around.budgets.of(meta.namespace.as_deref().unwrap_or_default());
        let whole = subject(Wishes::read(None, budget));
        let served = doors(spec).map_err(str::to_owned).and_then(|secure| Ok((secure, self.handshake(&whole, spec)?)));
        match served {
            Ok((secure, guard)) => {
                for (at, rule) in spec.routes.iter().enumerate() {
                    let mut wishes = Wishes::read(None, budget);
                    let from = (TRAEFIK, "IngressRoute", whole.namespace);
                    self.around.traefik.apply(&mut wishes, from, &rule.middlewares, self.around.grants, budget);
                    wishes.unknown.extend(needless(spec, rule));
                    let mut subject = subject(wishes);
                    self.admit(&mut subject);
                    match self.lead(&subject, rule, (at, secure), guard.as_ref()) {
                        Some(led) => routes.extend(led),
                        None => is_open |= subject.wishes.is_guarding(),
                    }
                }
            }
            Err(message) => self.tell(&whole, "NotServed", message),
        }
        if is_open {
            // A wider one would take the requests, and let them in.
            routes.clear();
            let message = "nothing of it is served, as a rule that cannot be followed keeps people out";
            self.tell(&whole, "NotServed", message.to_owned());
        }
        self.read_route_certificate(&whole, spec, hosts(spec).into_iter().collect());
        let key = format!("route/{age}");
        self.priorities.insert(key.clone(), spec.routes.iter().map(Priority::of).collect());
        self.made.pieces.insert(key, Piece::Routes(routes));
    }

    /// The certificate that a route names, for its hosts.
    pub(super) fn read_route_certificate(
        &mut self,
        subject: &Subject<'_>,
        spec: &IngressRouteSpec,
        hosts: Vec<String>,
    ) {
        if let Some(name) = spec.tls.as_ref().and_then(|tls| tls.secret_name.clone()) {
            let hosts = Some(hosts).filter(|hosts| !hosts.is_empty());
            let tls = Some(vec![IngressTLS { hosts, secret_name: Some(name) }]);
            // For any host, where none is named.
            let rules = Some(vec![IngressRule::default()]);
            self.read_certificates(subject, &IngressSpec { tls, rules, ..IngressSpec::default() });
        }
    }

    /// The routes of one rule, if it can be followed; `guard`: what their clients have to show.
    fn lead(
        &mut self,
        subject: &Subject<'_>,
        rule: &Rule,
        (at, secure): (usize, Option<bool>),
        guard: Option<&String>,
    ) -> Option<Vec<Route>> {
        let alternatives = match parse(&rule.matches, self.around.budgets.of(subject.namespace)) {
            Ok(alternatives) => alternatives,
            Err(message) => {
                self.tell(subject, "RuleInvalid", format!("{}: {message}", rule.matches));
                return None;
            }
        };
        // The rule and each of its Services have options of their own, with whatever passwords there are.
        if !(0..=rule.services.len()).all(|_| self.may_read(subject, &subject.wishes.options)) {
            return None;
        }
        let places: Vec<Place> = rule.services.iter().map(|target| self.place(subject, target)).collect();
        let options = Options { secure: subject.wishes.force_redirect, ..subject.wishes.options.clone() }.guarded();
        let share = |place: &Place| {
            let options = Arc::new(Options { affinity: place.affinity.clone(), ..options.clone() });
            Share { backend: place.backend.clone(), protocol: place.protocol, options, weight: place.weight }
        };
        let shares: Vec<Share> = places.iter().map(share).collect();
        let (options, mut routes) = (Arc::new(options), Vec::new());
        for Match { host, path, conditions } in alternatives {
            if host.as_deref().is_some_and(|host| !self.may_have(subject, host)) {
                continue;
            }
            self.ask(subject, host.as_ref(), guard);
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
            for one in split(&made, &shares).into_iter().map(for_earlier) {
                let beyond = within_element(&one).filter(|_| subject.wishes.is_guarding());
                for one in std::iter::once(one).chain(beyond) {
                    if !self.has_room_for(subject, &one) {
                        return None;
                    }
                    routes.push(one);
                }
            }
        }
        Some(routes)
    }

    /// Keeps whoever is kept out of a prefix out of longer elements, too, as nginx does unless the type of the path is `Prefix`.
    pub(super) fn widened(&mut self, subject: &Subject<'_>, route: &Route) -> Option<Route> {
        let within = within_element(route).filter(|_| subject.wishes.is_guarding())?;
        self.has_room_for(subject, &within).then_some(within)
    }

    pub(super) fn place(&mut self, subject: &Subject<'_>, target: &Target) -> Place {
        let is_service = target.kind.as_deref().is_none_or(|kind| kind == "Service");
        let is_near = target.namespace.as_deref().is_none_or(|namespace| namespace == subject.namespace);
        let (name, number) = port(&target.port);
        let is_secure = number == Some(443) || name.as_ref().is_some_and(|name| name.starts_with("https"));
        let service =
            IngressServiceBackend { name: target.name.clone(), port: Some(ServiceBackendPort { name, number }) };
        // What is no Service of this namespace is told of as one that cannot be a backend.
        let service = (is_service && is_near).then_some(service);
        let (backend, own) = self.backend(subject, &IngressBackend { service, resource: None });
        let protocol = match target.scheme.as_deref() {
            Some("https") => Protocol::Https,
            Some("h2c") => Protocol::H2c,
            Some("http") => Protocol::Http,
            None if is_secure && own == Protocol::Http => Protocol::Https,
            _ => own,
        };
        Place { backend, protocol, affinity: affinity(&target.sticky), weight: target.weight.unwrap_or(1) }
    }
}

/// Whether requests come by TLS; none: either way.
fn doors(spec: &IngressRouteSpec) -> Result<Option<bool>, &'static str> {
    let has = |name: &str| spec.entry_points.is_empty() || spec.entry_points.iter().any(|one| one == name);
    if !spec.parent_refs.is_null() {
        return Err("parentRefs is not known to rk");
    }
    match (has(PLAIN), has(SECURE)) {
        (false, false) => Err("of entryPoints there are web, which is port 80, and websecure, port 443"),
        _ if spec.tls.is_some() => Ok(Some(true)),
        (true, true) => Ok(None),
        (_, secure) => Ok(Some(secure)),
    }
}

/// Prefixes of Traefik end within elements, too: who keeps people out of `/admin` means `/admin.php` as well.
fn within_element(route: &Route) -> Option<Route> {
    let PathRule::Prefix(path) = &route.path else { return None };
    let pattern = format!("{}{WITHIN_ELEMENT}", literal(path));
    (!path.ends_with('/')).then(|| Route { path: PathRule::Pattern(pattern), ..route.clone() })
}

/// What has no effect.
fn needless(spec: &IngressRouteSpec, rule: &Rule) -> Vec<String> {
    let resolver = spec.tls.as_ref().is_some_and(|tls| tls.cert_resolver.is_some());
    let host = rule.services.iter().any(|target| target.pass_host_header == Some(false));
    let all = [(resolver, "tls.certResolver"), (host, "passHostHeader"), (is_passed_over(rule), "priority")];
    all.into_iter().filter(|(is_there, _)| *is_there).map(|(_, name)| name.to_owned()).collect()
}

/// By name, or by number, which may be written as a text.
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
