//! Ingresses whose pods have the certificates: their connections by TLS are led on as they are.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::networking::v1::IngressSpec;
use proxy::{Protocol, Route, Tunnel};

use super::{Compiled, Compiler, Problem, Subject, app_protocol, find};
use crate::pieces::Piece;

impl Compiler<'_> {
    /// Whether the pods end the TLS. Many Ingresses ask for that where nothing heeds it, as ingress-nginx does not by default: so the proxy
    /// goes on where it has a certificate, and nothing says that the pods have one, too.
    pub(super) fn is_for_pods(&mut self, subject: &Subject<'_>, spec: &IngressSpec) -> bool {
        if !subject.wishes.passthrough {
            return false;
        }
        let mut secrets = spec.tls.iter().flatten().filter_map(|tls| tls.secret_name.as_ref());
        let has_certificate = secrets.any(|name| (self.around.secret)(subject.namespace, name).is_some());
        let paths = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths);
        let mut ports = paths.filter_map(|path| find(self.around, subject.namespace, &path.backend).ok());
        let is_passed = !has_certificate
            || matches!(subject.wishes.protocol, Some(Protocol::Https | Protocol::H2))
            || ports.any(|(_, port, _)| speaks_tls(&port));
        if !is_passed {
            let message = "ssl-passthrough is not followed, as the pods may be without TLS: backend-protocol: HTTPS says otherwise";
            self.tell(subject, "AnnotationInvalid", message.to_owned());
        }
        is_passed
    }

    /// Nobody can be asked who he is in such a connection: where somebody is to be kept out, there is none.
    pub(super) fn pass(&mut self, subject: &Subject<'_>, spec: &IngressSpec, is_asking: bool) {
        if is_asking || subject.wishes.is_guarding() {
            let message = "ssl-passthrough is not followed, as other annotations say who is let in".to_owned();
            return self.tell(subject, "AnnotationInvalid", message);
        }
        let mut tunnels = Vec::new();
        for rule in spec.rules.iter().flatten() {
            let Some(host) = rule.host.as_deref().filter(|host| !host.is_empty()).map(str::to_ascii_lowercase) else {
                continue;
            };
            if self.around.hosts.holder(&host, &[subject.namespace]).is_some() || self.is_anothers(subject, &host) {
                continue;
            }
            let mut paths = rule.http.iter().flat_map(|http| &http.paths);
            let root = paths.find(|path| matches!(path.path.as_deref(), None | Some("" | "/")));
            let Some(root) = root else {
                self.tell(subject, "PathInvalid", format!("{host}: ssl-passthrough takes a backend for the path /"));
                continue;
            };
            let (backend, _) = self.backend(subject, &root.backend);
            let (host, namespaces) = (Some(host), vec![subject.namespace.to_owned()]);
            let backends = vec![(backend, 1)];
            let tunnel = Tunnel {
                port: None,
                addresses: None,
                host,
                namespaces,
                ends_tls: false,
                bare: None,
                backends,
                gate: None,
            };
            if self.has_room(subject, &tunnel, 0) {
                tunnels.push(tunnel);
            }
        }
        self.lead_on(subject, tunnels);
    }

    pub(super) fn lead_on(&mut self, subject: &Subject<'_>, tunnels: Vec<Tunnel>) {
        let (key, reason, message) = (format!("route/{}/tunnels", subject.age), "NotServed", String::new());
        let (namespace, name) = (subject.namespace.to_owned(), subject.name.to_owned());
        self.led.insert(key.clone(), Problem { kind: subject.kind, namespace, name, reason, message });
        self.made.pieces.insert(key, Piece::Tunnels(tunnels));
    }

    /// Leaves hosts to the proxy where a route of theirs keeps people out: whoever came by a connection that is led on would not be asked
    /// who he is.
    pub(super) fn keep_guards(&mut self) {
        if self.led.is_empty() {
            return;
        }
        // What is for any host each namespace has for itself.
        let place = |host: &Option<String>, namespace: &str| {
            (host.clone(), if host.is_none() { namespace.to_owned() } else { String::new() })
        };
        let routes = self.made.pieces.values().filter_map(|piece| match piece {
            Piece::Routes(routes) => Some(routes),
            _ => None,
        });
        let home = |route: &Route| route.owner.split('/').next().unwrap_or_default().to_owned();
        let is_guarded = |route: &&Route| route.options.is_guarding() || !route.conditions.from.is_empty();
        let guarded = routes.flatten().filter(is_guarded);
        let mut guarded: BTreeSet<_> = guarded.map(|route| place(&route.host, &home(route))).collect();
        let asked = self.guards.iter().filter(|(_, clients)| self.is_asking(clients));
        guarded.extend(asked.map(|((namespace, host), _)| place(host, namespace)));
        let Compiled { pieces, problems, .. } = &mut self.made;
        for (key, problem) in std::mem::take(&mut self.led) {
            let Some(Piece::Tunnels(tunnels)) = pieces.get_mut(&key) else { continue };
            tunnels.retain(|tunnel| {
                let is_free = tunnel.port.is_some() || !guarded.contains(&place(&tunnel.host, &problem.namespace));
                if !is_free {
                    let host = tunnel.host.as_deref().unwrap_or("any host");
                    let message =
                        format!("connections for {host} are not led on: another object says who is let in there");
                    problems.insert(Problem { message, ..problem.clone() });
                }
                is_free
            });
        }
    }
}

fn speaks_tls(port: &ServicePort) -> bool {
    let is_named = port.name.as_ref().is_some_and(|name| name.starts_with("https"));
    is_named || port.port == 443 || app_protocol(port.app_protocol.as_deref()) == Protocol::Https
}
