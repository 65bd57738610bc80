//! TLS passthrough: the pods hold the certificates, and the proxy forwards TLS connections unchanged.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ServicePort;
use k8s_openapi::api::networking::v1::{IngressRule, IngressSpec};
use proxy::internal::Route;
use proxy::{Protocol, Tunnel};

use super::{CompileOutput, Compiler, Problem, SourceObject, app_protocol, find};
use crate::table_entries::TableEntry;

impl Compiler<'_> {
    /// Whether the pods terminate TLS. Many Ingresses set `ssl-passthrough` without effect, because ingress-nginx
    /// ignores it by default. So the proxy still terminates TLS if it has a certificate and nothing indicates that the
    /// pods use TLS.
    pub(super) fn uses_passthrough(&mut self, subject: &SourceObject<'_>, spec: &IngressSpec) -> bool {
        if !subject.parsed.passthrough {
            return false;
        }
        let mut secrets = spec.tls.iter().flatten().filter_map(|tls| tls.secret_name.as_ref());
        let has_certificate = secrets.any(|name| (self.inputs.secret)(subject.namespace, name).is_some());
        let paths = spec.rules.iter().flatten().filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths);
        let mut ports = paths.filter_map(|path| find(self.inputs, subject.namespace, &path.backend).ok());
        let is_passed = !has_certificate
            || matches!(subject.parsed.protocol, Some(Protocol::Https | Protocol::H2))
            || ports.any(|(_, port, _)| speaks_tls(&port));
        if !is_passed {
            let message = "ignoring ssl-passthrough, because the pods may not use TLS; set backend-protocol: HTTPS if \
                 they do";
            self.report(subject, "AnnotationInvalid", message.to_owned());
        }
        is_passed
    }

    /// Adds the passthrough routes. A passthrough connection cannot be authenticated, so none is added if access is
    /// restricted.
    pub(super) fn add_passthrough(
        &mut self,
        subject: &SourceObject<'_>,
        precedence: &str,
        rules: &[&IngressRule],
        is_asking: bool,
    ) {
        if is_asking || subject.parsed.restricts_access() {
            let message = "cannot apply ssl-passthrough, because other annotations restrict access".to_owned();
            return self.report(subject, "AnnotationInvalid", message);
        }
        let mut tunnels = Vec::new();
        for rule in rules {
            let Some(host) = rule.host.as_deref().filter(|host| !host.is_empty()).map(str::to_ascii_lowercase) else {
                continue;
            };
            if self.inputs.hosts.conflicting_owner(&host, &[subject.namespace]).is_some()
                || self.has_other_owner(subject, &host)
            {
                continue;
            }
            let mut paths = rule.http.iter().flat_map(|http| &http.paths);
            let root = paths.find(|path| matches!(path.path.as_deref(), None | Some("" | "/")));
            let Some(root) = root else {
                self.report(
                    subject,
                    "PathInvalid",
                    format!("{host}: ssl-passthrough requires a backend for the path /"),
                );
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
            if self.reserve(subject, &tunnel, 0) {
                tunnels.push(tunnel);
            }
        }
        self.insert_tunnels(subject, precedence, tunnels);
    }

    pub(super) fn insert_tunnels(&mut self, subject: &SourceObject<'_>, precedence: &str, tunnels: Vec<Tunnel>) {
        let (key, reason, message) = (format!("route/{precedence}/tunnels"), "NotServed", String::new());
        let (namespace, name) = (subject.namespace.to_owned(), subject.name.to_owned());
        self.passthrough_owners.insert(key.clone(), Problem { kind: subject.kind, namespace, name, reason, message });
        self.output.entries.insert(key, TableEntry::Tunnels(tunnels));
    }

    /// Drops passthrough for hosts that have a restricted route, because passthrough connections would bypass the
    /// restriction.
    pub(super) fn drop_unsafe_passthrough(&mut self) {
        if self.passthrough_owners.is_empty() {
            return;
        }
        // Routes without a host are scoped to their namespace.
        let place = |host: &Option<String>, namespace: &str| {
            (host.clone(), if host.is_none() { namespace.to_owned() } else { String::new() })
        };
        let routes = self.output.entries.values().filter_map(|piece| match piece {
            TableEntry::Routes(routes) => Some(routes),
            _ => None,
        });
        let home = |route: &Route| route.owner.split('/').next().unwrap_or_default().to_owned();
        let is_guarded = |route: &&Route| route.options.restricts_access() || !route.conditions.from.is_empty();
        let guarded = routes.flatten().filter(is_guarded);
        let mut guarded: BTreeSet<_> = guarded.map(|route| place(&route.host, &home(route))).collect();
        let requested = self.client_auth.iter().filter(|(_, clients)| self.requests_client_certificate(clients));
        guarded.extend(requested.map(|((namespace, host), _)| place(host, namespace)));
        let CompileOutput { entries, problems, .. } = &mut self.output;
        for (key, problem) in std::mem::take(&mut self.passthrough_owners) {
            let Some(TableEntry::Tunnels(tunnels)) = entries.get_mut(&key) else { continue };
            tunnels.retain(|tunnel| {
                let is_free = tunnel.port.is_some() || !guarded.contains(&place(&tunnel.host, &problem.namespace));
                if !is_free {
                    let host = tunnel.host.as_deref().unwrap_or("any host");
                    let message = format!(
                        "connections for {host} are not passed through, because another object restricts \
                             access to that host"
                    );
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
