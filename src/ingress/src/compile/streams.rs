//! What is no HTTP: IngressRouteTCPs and IngressRouteUDPs of Traefik, and the lists `tcp-services` and `udp-services` of ingress-nginx.
//! Ports beside 443 are for an administrator to give, by annotations of the IngressClass.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{IngressBackend, IngressClass, IngressServiceBackend, ServiceBackendPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::{IngressRouteSpec, Rule};
use proxy::{Bare, Gate, Tunnel};

use super::settings::{TCP, UDP, complaint, named};
use super::{Compiler, Subject, age, endpoints, find};
use crate::annotations::Wishes;
use crate::classes;
use crate::grants::TRAEFIK;
use crate::pieces::{Doors, Piece};
use crate::traefik::sni_hosts;

/// Names of ports, such as `postgres=5432,dns=53/udp`.
const ENTRY_POINTS: &str = "rk.io/entry-points";
/// As k3s has it: port 443.
const SECURE: &str = "websecure";

/// Ports by the names that routes have for them.
type Entrances = BTreeMap<String, (u16, Bare)>;
/// With their weights.
type Backends = Vec<(String, u32)>;

fn entrances(class: &IngressClass) -> Entrances {
    let read = |one: &str| {
        let (name, place) = one.trim().split_once('=')?;
        let (port, kind) = place.split_once('/').unwrap_or((place, "tcp"));
        let kind = match kind {
            "tcp" => Bare::Tcp,
            "udp" => Bare::Udp,
            _ => return None,
        };
        Some((name.to_owned(), (apart(port)?, kind)))
    };
    let text = class.metadata.annotations.as_ref().and_then(|all| all.get(ENTRY_POINTS));
    text.into_iter().flat_map(|text| text.split(',')).filter_map(read).collect()
}

/// A port that is not for HTTP.
fn apart(port: &str) -> Option<u16> {
    port.trim().parse().ok().filter(|port| !matches!(port, 0 | 80 | 443))
}

impl Compiler<'_> {
    pub(super) fn add_streams(&mut self) {
        let around = self.around;
        let own: Vec<&IngressClass> =
            around.classes.iter().map(|class| &**class).filter(|class| classes::is_own(class)).collect();
        let (mut doors, mut ports) = (Doors::new(), Entrances::new());
        for class in own {
            ports.extend(entrances(class));
            for (key, kind) in [(TCP, Bare::Tcp), (UDP, Bare::Udp)] {
                let Some(map) = named(around, class, key, &mut self.made.problems) else { continue };
                for (port, target) in map.data.iter().flatten() {
                    if let Err(flaw) = self.add_listed(port, target, kind, &mut doors) {
                        self.made.problems.insert(complaint(class, format!("{key}, {port}: {target:?}: {flaw}")));
                    }
                }
            }
        }
        for route in &around.traefik.tcp_routes {
            self.add_stream(("IngressRouteTCP", Bare::Tcp), &route.metadata, &route.spec, &ports, &mut doors);
        }
        for route in &around.traefik.udp_routes {
            self.add_stream(("IngressRouteUDP", Bare::Udp), &route.metadata, &route.spec, &ports, &mut doors);
        }
        if !doors.is_empty() {
            self.made.pieces.insert("doors/streams".to_owned(), Piece::Doors(doors));
        }
    }

    /// One line of `tcp-services` or `udp-services`, such as `9000: shop/db:5432`.
    fn add_listed(&mut self, port: &str, target: &str, kind: Bare, doors: &mut Doors) -> Result<(), String> {
        let number = apart(port).ok_or("this is no port that can be given away")?;
        let (namespace, rest) = target.split_once('/').ok_or("this is no NAMESPACE/NAME:PORT")?;
        let (name, wanted) = rest.split_once(':').ok_or("this is no NAMESPACE/NAME:PORT")?;
        if wanted.contains(':') {
            return Err("the PROXY protocol is not spoken here".to_owned());
        }
        let wanted = match wanted.parse() {
            Ok(number) => ServiceBackendPort { number: Some(number), name: None },
            Err(_) => ServiceBackendPort { number: None, name: Some(wanted.to_owned()) },
        };
        let service = Some(IngressServiceBackend { name: name.to_owned(), port: Some(wanted) });
        let found = find(self.around, namespace, &IngressBackend { service, resource: None });
        let (backend, port, service) = found.map_err(|(_, message)| message)?;
        let places = endpoints(&self.around.slices, &service, &port);
        self.made.pieces.insert(backend.clone(), Piece::Backend(places));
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
        // Before those of routes.
        self.made.pieces.insert(format!("route//{kind:?}/{number}"), Piece::Tunnels(vec![tunnel]));
        if kind == Bare::Tcp {
            doors.insert(number, false);
        }
        Ok(())
    }

    fn add_stream(
        &mut self,
        (kind, bare): (&'static str, Bare),
        meta: &ObjectMeta,
        spec: &IngressRouteSpec,
        ports: &Entrances,
        doors: &mut Doors,
    ) {
        let age = format!("{}/{kind}", age(meta));
        let subject = Subject {
            kind,
            namespace: meta.namespace.as_deref().unwrap_or_default(),
            name: meta.name.as_deref().unwrap_or_default(),
            age: &age,
            wishes: Wishes::read(None, self.around.budgets.of(meta.namespace.as_deref().unwrap_or_default())),
            by_acme: false,
        };
        let tunnels = match self.streams(&subject, bare, spec, ports) {
            Ok(tunnels) => tunnels,
            Err(message) => return self.tell(&subject, "NotServed", message),
        };
        for tunnel in tunnels.iter().filter(|tunnel| tunnel.bare != Some(Bare::Udp)) {
            doors.extend(tunnel.port.map(|port| (port, tunnel.bare.is_none())));
        }
        if tunnels.iter().any(|tunnel| tunnel.ends_tls) {
            let hosts = tunnels.iter().filter_map(|tunnel| tunnel.host.clone()).collect();
            self.read_route_certificate(&subject, spec, hosts);
        }
        if tunnels.iter().any(|tunnel| tunnel.port.is_none()) {
            // So that port 443 is open.
            self.made.pieces.insert(format!("route/{age}"), Piece::Routes(Vec::new()));
        }
        self.lead_on(&subject, tunnels);
    }

    /// What a route does; else why it is not served.
    fn streams(
        &mut self,
        subject: &Subject<'_>,
        bare: Bare,
        spec: &IngressRouteSpec,
        ports: &Entrances,
    ) -> Result<Vec<Tunnel>, String> {
        let tls = spec.tls.as_ref().filter(|_| bare == Bare::Tcp);
        let port = |name: &String| match ports.get(name) {
            Some((port, kind)) if *kind == bare => Ok(Some(*port)),
            None if name == SECURE && tls.is_some() => Ok(None),
            _ => Err(format!("there is no entry point {name:?} for it: the IngressClass has them by {ENTRY_POINTS}")),
        };
        let mut places: Vec<Option<u16>> = spec.entry_points.iter().map(port).collect::<Result<_, _>>()?;
        places.sort_unstable();
        places.dedup();
        if places.is_empty() {
            places.push(if tls.is_some() { None } else { return Err("it names no entryPoints".to_owned()) });
        }
        let ends_tls = tls.is_some_and(|tls| !tls.passthrough);
        if !ends_tls && tls.is_some_and(|tls| !tls.options.is_null()) {
            return Err("tls.options cannot be followed where pods end the TLS".to_owned());
        }
        let clients = if ends_tls { self.handshake(subject, spec)? } else { None };
        let mut tunnels = Vec::new();
        for rule in &spec.routes {
            let hosts = if bare == Bare::Udp {
                vec![None]
            } else {
                sni_hosts(&rule.matches, self.around.budgets.of(subject.namespace))?
            };
            let backends: Backends = rule
                .services
                .iter()
                .map(|target| self.place(subject, target))
                .map(|one| (one.backend, one.weight))
                .collect();
            let (backends, gate) = self.gate(subject, rule, clients.clone(), backends)?;
            for host in hosts {
                if host.is_some() && tls.is_none() {
                    return Err("without tls nobody says which host he wants: HostSNI(`*`) stands for all".to_owned());
                }
                if host.as_deref().is_some_and(|host| !self.may_have(subject, host)) {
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
        if tunnels.iter().all(|tunnel| self.has_room(subject, tunnel, 0)) {
            Ok(tunnels)
        } else {
            Err("nodes hold no more for this namespace".to_owned())
        }
    }

    /// The backends of a rule, or the gate before them.
    fn gate(
        &self,
        subject: &Subject<'_>,
        rule: &Rule,
        clients: Option<String>,
        backends: Backends,
    ) -> Result<(Backends, Option<Gate>), String> {
        let from = (TRAEFIK, subject.kind, subject.namespace);
        let allow = self.around.traefik.connecting(from, &rule.middlewares, self.around.grants)?;
        if allow.is_empty() && clients.is_none() {
            return Ok((backends, None));
        }
        Ok((Backends::new(), Some(Gate { allow, clients, backends })))
    }
}
