//! TCP and UDP routes: Traefik's IngressRouteTCP and IngressRouteUDP, and the `tcp-services` and `udp-services`
//! ConfigMaps of ingress-nginx. Only an administrator can open ports other than 443, with IngressClass annotations.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{IngressBackend, IngressClass, IngressServiceBackend, ServiceBackendPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::{IngressRouteSpec, Rule};
use proxy::{L4Protocol, Tunnel, TunnelAccess};

use super::settings::{TCP, UDP, class_problem, referenced_config_map};
use super::{Compiler, SourceObject, age, endpoints, find};
use crate::annotations::ParsedAnnotations;
use crate::classes;
use crate::hosts::entry_point;
use crate::hosts::precedence::by_precedence;
use crate::reference_grants::TRAEFIK;
use crate::table_entries::{ListenPorts, TableEntry};
use crate::traefik::{SECURE_ENTRY_POINT, sni_hosts};

/// Defines named ports, such as `postgres=5432,dns=53/udp`.
const ENTRY_POINTS: &str = "rk.io/entry-points";

/// Ports by entry point name.
type EntryPoints = BTreeMap<String, (u16, L4Protocol)>;
/// Backend keys with their weights.
type Backends = Vec<(String, u32)>;

fn entry_points(class: &IngressClass) -> EntryPoints {
    let read = |one: &str| {
        let (name, place) = one.trim().split_once('=')?;
        let (port, kind) = place.split_once('/').unwrap_or((place, "tcp"));
        let kind = match kind {
            "tcp" => L4Protocol::Tcp,
            "udp" => L4Protocol::Udp,
            _ => return None,
        };
        Some((name.to_owned(), (stream_port(port)?, kind)))
    };
    let text = class.metadata.annotations.as_ref().and_then(|all| all.get(ENTRY_POINTS));
    text.into_iter().flat_map(|text| text.split(',')).filter_map(read).collect()
}

/// Parses a port that is not reserved for HTTP.
fn stream_port(port: &str) -> Option<u16> {
    port.trim().parse().ok().filter(|port| !matches!(port, 0 | 80 | 443))
}

impl Compiler<'_> {
    pub(super) fn add_streams(&mut self) {
        let around = self.inputs;
        let own: Vec<&IngressClass> =
            around.classes.iter().map(|class| &**class).filter(|class| classes::is_own(class)).collect();
        let (mut listen_ports, mut ports) = (ListenPorts::new(), EntryPoints::new());
        for class in own {
            ports.extend(entry_points(class));
            for (key, kind) in [(TCP, L4Protocol::Tcp), (UDP, L4Protocol::Udp)] {
                let Some(map) = referenced_config_map(around, class, key, &mut self.output.problems) else { continue };
                for (port, target) in map.data.iter().flatten() {
                    if let Err(flaw) = self.add_listed(port, target, kind, &mut listen_ports) {
                        self.output.problems.insert(class_problem(class, format!("{key}, {port}: {target:?}: {flaw}")));
                    }
                }
            }
        }
        for route in &around.traefik.tcp_routes {
            self.add_stream(
                ("IngressRouteTCP", L4Protocol::Tcp),
                &route.metadata,
                &route.spec,
                &ports,
                &mut listen_ports,
            );
        }
        for route in &around.traefik.udp_routes {
            self.add_stream(
                ("IngressRouteUDP", L4Protocol::Udp),
                &route.metadata,
                &route.spec,
                &ports,
                &mut listen_ports,
            );
        }
        if !listen_ports.is_empty() {
            self.output.entries.insert("listen_ports/streams".to_owned(), TableEntry::Doors(listen_ports));
        }
    }

    /// Adds an entry of `tcp-services` or `udp-services`, such as `9000: shop/db:5432`.
    fn add_listed(
        &mut self,
        port: &str,
        target: &str,
        kind: L4Protocol,
        listen_ports: &mut ListenPorts,
    ) -> Result<(), String> {
        let number = stream_port(port).ok_or("the port is invalid, or is reserved for HTTP (80, 443)")?;
        let (namespace, rest) = target.split_once('/').ok_or("expected NAMESPACE/NAME:PORT")?;
        let (name, wanted) = rest.split_once(':').ok_or("expected NAMESPACE/NAME:PORT")?;
        if wanted.contains(':') {
            return Err("the PROXY protocol is not supported".to_owned());
        }
        let wanted = match wanted.parse() {
            Ok(number) => ServiceBackendPort { number: Some(number), name: None },
            Err(_) => ServiceBackendPort { number: None, name: Some(wanted.to_owned()) },
        };
        let service = Some(IngressServiceBackend { name: name.to_owned(), port: Some(wanted) });
        let found = find(self.inputs, namespace, &IngressBackend { service, resource: None });
        let (backend, port, service) = found.map_err(|(_, message)| message)?;
        let places = endpoints(&self.inputs.slices, &service, &port);
        self.output.entries.insert(backend.clone(), TableEntry::Backend(places));
        let tunnel = Tunnel {
            port: Some(number),
            addresses: None,
            host: None,
            namespaces: vec![namespace.to_owned()],
            ends_tls: false,
            bare: Some(kind),
            backends: vec![(backend, 1)],
            gate: None,
        };
        // This key sorts before those of routes.
        self.output.entries.insert(format!("route//{kind:?}/{number}"), TableEntry::Tunnels(vec![tunnel]));
        if kind == L4Protocol::Tcp {
            listen_ports.insert(number, false);
        }
        Ok(())
    }

    fn add_stream(
        &mut self,
        (kind, bare): (&'static str, L4Protocol),
        meta: &ObjectMeta,
        spec: &IngressRouteSpec,
        ports: &EntryPoints,
        listen_ports: &mut ListenPorts,
    ) {
        let age = format!("{}/{kind}", age(meta));
        let subject = SourceObject {
            kind,
            flavor: super::Flavor::Traefik,
            namespace: meta.namespace.as_deref().unwrap_or_default(),
            name: meta.name.as_deref().unwrap_or_default(),
            age: &age,
            parsed: ParsedAnnotations::read(
                None,
                self.inputs.budgets.for_namespace(meta.namespace.as_deref().unwrap_or_default()),
            ),
            by_acme: false,
            uses_cert_manager: false,
            is_acme_solver: false,
        };
        let tunnels = match self.streams(&subject, bare, spec, ports) {
            Ok(tunnels) => tunnels,
            Err(message) => return self.report(&subject, "NotServed", message),
        };
        for tunnel in tunnels.iter().filter(|tunnel| tunnel.bare != Some(L4Protocol::Udp)) {
            listen_ports.extend(tunnel.port.map(|port| (port, tunnel.bare.is_none())));
        }
        if tunnels.iter().any(|tunnel| tunnel.ends_tls) {
            let hosts = tunnels.iter().filter_map(|tunnel| tunnel.host.clone()).collect();
            self.read_route_certificate(&subject, spec, hosts);
        }
        if tunnels.iter().any(|tunnel| tunnel.port.is_none()) {
            // An empty entry makes the proxy open port 443.
            self.output.entries.insert(format!("route/{age}"), TableEntry::Routes(Vec::new()));
        }
        // Routes with host names can share an entry point. The others compete for the whole entry point.
        let used = spec.entry_points.iter().filter_map(|name| Some((ports.get(name)?.0, entry_point(name))));
        let (used, hosts): (BTreeMap<u16, String>, _) = (used.collect(), self.inputs.hosts);
        let groups = by_precedence(tunnels, |tunnel| {
            let name = tunnel.host.as_ref().or_else(|| used.get(&tunnel.port?));
            hosts.precedence(&age, subject.namespace, name.map(String::as_str))
        });
        for (precedence, tunnels) in groups {
            self.insert_tunnels(&subject, &precedence, tunnels);
        }
    }

    /// Compiles a route's tunnels, or returns why it is not served.
    fn streams(
        &mut self,
        subject: &SourceObject<'_>,
        bare: L4Protocol,
        spec: &IngressRouteSpec,
        ports: &EntryPoints,
    ) -> Result<Vec<Tunnel>, String> {
        let tls = spec.tls.as_ref().filter(|_| bare == L4Protocol::Tcp);
        let port = |name: &String| match ports.get(name) {
            Some((port, kind)) if *kind == bare => Ok(Some(*port)),
            None if name == SECURE_ENTRY_POINT && tls.is_some() => Ok(None),
            _ => Err(format!(
                "no entry point {name:?} is defined for this route; define it with the IngressClass annotation \
                 {ENTRY_POINTS}"
            )),
        };
        let mut places: Vec<Option<u16>> = spec.entry_points.iter().map(port).collect::<Result<_, _>>()?;
        places.sort_unstable();
        places.dedup();
        if places.is_empty() {
            places.push(if tls.is_some() { None } else { return Err("entryPoints is required".to_owned()) });
        }
        let ends_tls = tls.is_some_and(|tls| !tls.passthrough);
        if !ends_tls && tls.is_some_and(|tls| !tls.options.is_null()) {
            return Err("tls.options cannot be used with TLS passthrough".to_owned());
        }
        let clients = if ends_tls { self.route_tls_options(subject, spec)? } else { None };
        let mut tunnels = Vec::new();
        for rule in &spec.routes {
            let hosts = if bare == L4Protocol::Udp {
                vec![None]
            } else {
                sni_hosts(&rule.matches, self.inputs.budgets.for_namespace(subject.namespace))?
            };
            let backends: Backends = rule
                .services
                .iter()
                .map(|target| self.weighted_backend(subject, target))
                .map(|one| (one.backend, one.weight))
                .collect();
            let (backends, gate) = self.gate(subject, rule, clients.clone(), backends)?;
            for host in hosts {
                if host.is_some() && tls.is_none() {
                    return Err("a host name cannot be matched without tls; use HostSNI(`*`)".to_owned());
                }
                if host.as_deref().is_some_and(|host| !self.may_use_host(subject, host)) {
                    continue;
                }
                tunnels.extend(places.iter().map(|port| Tunnel {
                    port: *port,
                    addresses: None,
                    host: host.clone(),
                    namespaces: vec![subject.namespace.to_owned()],
                    ends_tls,
                    bare: tls.is_none().then_some(bare),
                    backends: backends.clone(),
                    gate: gate.clone(),
                }));
            }
        }
        if tunnels.iter().all(|tunnel| self.reserve(subject, tunnel, 0)) {
            Ok(tunnels)
        } else {
            Err("the namespace exceeds its limit of proxy configuration".to_owned())
        }
    }

    /// Returns a rule's backends, or a gate that checks clients before forwarding to them.
    fn gate(
        &self,
        subject: &SourceObject<'_>,
        rule: &Rule,
        clients: Option<String>,
        backends: Backends,
    ) -> Result<(Backends, Option<TunnelAccess>), String> {
        let from = (TRAEFIK, subject.kind, subject.namespace);
        let allow = self.inputs.traefik.allowed_sources(from, &rule.middlewares, self.inputs.grants)?;
        if allow.is_empty() && clients.is_none() {
            return Ok((backends, None));
        }
        Ok((Backends::new(), Some(TunnelAccess { allow, clients, backends })))
    }
}

#[cfg(test)]
mod tests {
    use crate::compile::tests::*;

    #[test]
    fn compiles_traefik_and_nginx_stream_routes() {
        let class = json!({"metadata": {"name": "rk", "annotations": {
        "rk.io/entry-points": "postgres=5432, dns=53/udp, web2=80",
        "rk.io/tcp-services": "ingress-nginx/tcp",
    }}, "spec": {"controller": "rk.io/ingress"}});
        let classes: [Arc<IngressClass>; 1] = [Arc::new(serde_json::from_value(class).unwrap())];
        let route = |entry: &str, rule: &str, tls: Value| {
            let services = json!([{"name": "web", "port": 80}]);
            let spec = json!({"entryPoints": [entry], "routes": [{"match": rule, "services": services}], "tls": tls});
            json!({"metadata": {"namespace": "shop", "name": entry}, "spec": spec})
        };
        let tcp = [
            route("postgres", "HostSNI(`*`)", Value::Null),
            route("websecure", "HostSNI(`db.example`)", json!({"passthrough": true})),
            route("web2", "HostSNI(`*`)", Value::Null),
        ];
        let tcp = tcp.map(|route| Arc::new(serde_json::from_value(route).unwrap())).to_vec();
        let udp = vec![Arc::new(serde_json::from_value(route("dns", "", Value::Null)).unwrap())];
        let traefik = Traefik::default().with_streams(tcp, udp, &classes);
        let made = compiled_beside(&[], &classes, &traefik);
        let told: Vec<_> = made.problems.iter().map(|problem| (problem.kind, problem.name.as_str())).collect();
        assert_eq!(
            told,
            [("IngressClass", "rk"), ("IngressRouteTCP", "web2")],
            "a list and a port are not there: {made:?}"
        );
        let tunnels = made
            .entries
            .values()
            .filter_map(|piece| if let TableEntry::Tunnels(all) = piece { Some(all) } else { None });
        let found: Vec<_> =
            tunnels.flatten().map(|one| (one.port, one.host.as_deref(), one.bare, one.ends_tls)).collect();
        let wanted = [
            (Some(53), None, Some(L4Protocol::Udp), false),
            (Some(5432), None, Some(L4Protocol::Tcp), false),
            (None, Some("db.example"), None, false),
        ];
        assert_eq!(found, wanted);
        assert_eq!(made.entries.get("listen_ports/streams"), Some(&TableEntry::Doors([(5432, false)].into())));
    }
}
