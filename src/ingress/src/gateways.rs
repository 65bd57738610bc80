//! Makes the proxy's table of Gateways and their routes, and says in their status how they fare. Pure.
//!
//! Nodes have each port for all Gateways together: 80 for HTTP, 443 for HTTPS and TLS, others as the oldest listener has them.

mod attach;
mod authorities;
mod certificates;
mod clients;
mod conflicts;
mod demands;
mod entrances;
mod filters;
mod grpc;
mod guests;
mod policies;
mod rules;
mod seats;
mod sets;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::{
    BackendTLSPolicy, GROUP, GRPCRoute, Gateway, GatewayClass, HTTPRoute, Listener, ListenerSet, Reference,
    ReferenceGrant, RouteKind, TCPRoute, TLSRoute, UDPRoute,
};
use proxy::Certificate;
use serde_json::{Value, json};

use self::attach::Entered;
use self::certificates::certificates;
use self::clients::Asked;
use self::conflicts::Claims;
use self::demands::Refusal;
use self::entrances::Entrances;
pub use self::entrances::OwnPorts;
use self::policies::Policies;
use self::rules::Problem;
pub(super) use self::rules::{Share, split};
use self::seats::Seat;
pub use self::seats::{entrance, wishes};
pub(super) use self::sets::Set;
use super::budgets::TOO_LARGE;
use super::compile::{Around, age};
use super::grants::permit;
use super::pieces::{Piece, Pieces};

pub const CONTROLLER: &str = "rk.io/gateway";

const UNAVAILABLE: &str = "PortUnavailable";
const NOT_VALID: &str = "ListenersNotValid";
const HOST_TAKEN: &str = "HostTaken";
const WHOSE: &str = "another namespace has named the host, or all of its domain, first: an administrator may share it by the \
                     annotation rk.io/shared-hosts of the IngressClass";

/// The objects of the Gateway API, and what they refer to beside Services and Secrets.
#[derive(Default)]
pub struct Gateways {
    pub classes: Vec<Arc<GatewayClass>>,
    pub gateways: Vec<Arc<Gateway>>,
    pub routes: Vec<Arc<HTTPRoute>>,
    pub grpc_routes: Vec<Arc<GRPCRoute>>,
    pub tls_routes: Vec<Arc<TLSRoute>>,
    pub tcp_routes: Vec<Arc<TCPRoute>>,
    pub udp_routes: Vec<Arc<UDPRoute>>,
    pub listener_sets: Vec<Arc<ListenerSet>>,
    pub policies: Vec<Arc<BackendTLSPolicy>>,
    pub grants: Vec<Arc<ReferenceGrant>>,
    pub namespaces: Vec<Arc<Namespace>>,
    pub own_ports: OwnPorts,
    /// Whether each Gateway gets an address of its own.
    pub pool: bool,
}

/// What the status of an object is to be; times and addresses are for whoever writes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// `GatewayClass`, `Gateway`, `BackendTLSPolicy` or that of a route.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    /// One that was made anew under the same name has no status yet.
    pub uid: Option<String>,
    pub status: Value,
    /// Of a Gateway's listeners, as the status has them.
    pub ports: Vec<i32>,
    /// Those that a Gateway asks for; any, where there is none.
    pub addresses: Vec<String>,
    /// Those that a Gateway has for itself, where it gets such.
    pub own: Option<Vec<String>>,
}

/// Makes a condition that holds one that does not.
fn deny(conditions: &mut Value, kind: &str, reason: &str, message: &str) {
    let all = conditions.as_array_mut().into_iter().flatten();
    for one in all.filter(|one| one["type"] == kind && one["status"] == "True") {
        (one["status"], one["reason"], one["message"]) = (json!("False"), json!(reason), json!(message));
    }
}

fn holds(conditions: &Value, kind: &str) -> bool {
    conditions.as_array().into_iter().flatten().any(|one| one["type"] == kind && one["status"] == "True")
}

impl Finding {
    fn new(kind: &'static str, meta: &ObjectMeta, status: Value) -> Self {
        let (namespace, name) = names(meta);
        Self { kind, namespace, name, uid: meta.uid.clone(), status, ..Self::default() }
    }

    /// The same where no node can open these ports.
    pub fn without(&self, closed: &BTreeSet<i32>) -> Self {
        let mut finding = self.clone();
        if self.ports.iter().all(|port| !closed.contains(port)) {
            return finding;
        }
        let listeners = finding.status["listeners"].as_array_mut().into_iter().flatten();
        for (listener, _) in listeners.zip(&self.ports).filter(|(_, port)| closed.contains(*port)) {
            let message = "something else has the port on all nodes: their events say what";
            deny(&mut listener["conditions"], "Accepted", UNAVAILABLE, message);
            deny(&mut listener["conditions"], "Programmed", "Invalid", "");
        }
        let mut listeners = finding.status["listeners"].as_array().into_iter().flatten();
        let is_open = listeners.any(|listener| holds(&listener["conditions"], "Accepted"));
        let conditions = &mut finding.status["conditions"];
        for one in conditions.as_array_mut().into_iter().flatten() {
            if one["type"] == "Accepted" && one["status"] == "True" {
                one["reason"] = json!(NOT_VALID);
            }
        }
        if !is_open {
            deny(conditions, "Accepted", NOT_VALID, "");
            deny(conditions, "Programmed", "Invalid", "");
        }
        finding
    }

    /// The status of a Gateway: it is reached at the addresses that it asks for, else at its own, else at those of the nodes.
    pub fn reached_at(&self, nodes: &[&str]) -> Value {
        let mut status = self.status.clone();
        let own: Vec<&str> = self.own.iter().flatten().map(String::as_str).collect();
        let (found, strange) = if self.addresses.is_empty() {
            (if self.own.is_some() { own } else { nodes.to_vec() }, None)
        } else {
            let all: Vec<&str> = nodes.iter().copied().chain(own).collect();
            let strange = self.addresses.iter().find(|wanted| !all.contains(&wanted.as_str()));
            (all.into_iter().filter(|ip| self.addresses.iter().any(|wanted| wanted == ip)).collect(), strange)
        };
        if let Some(strange) = strange {
            let message = format!(
                "{strange} is no address of the nodes that serve Gateways, and none that --load-balancer-pool has to give"
            );
            deny(&mut status["conditions"], "Programmed", "AddressNotUsable", &message);
        } else if found.is_empty() && self.own.is_some() {
            let message = "it has no address of --load-balancer-pool yet: events of its Service say why";
            deny(&mut status["conditions"], "Programmed", "AddressNotAssigned", message);
        }
        status["addresses"] = found.into_iter().map(|ip| json!({"type": "IPAddress", "value": ip})).collect();
        status
    }
}

/// `status` is `True` or `False`.
fn condition(kind: &str, holds: bool, reason: &str, message: &str, meta: &ObjectMeta) -> Value {
    let status = if holds { "True" } else { "False" };
    let generation = meta.generation.unwrap_or_default();
    json!({"type": kind, "status": status, "reason": reason, "message": message, "observedGeneration": generation})
}

fn names(meta: &ObjectMeta) -> (String, String) {
    (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
}

impl Gateways {
    fn own_classes(&self) -> impl Iterator<Item = &Arc<GatewayClass>> {
        self.classes.iter().filter(|class| class.spec.controller_name == CONTROLLER)
    }

    /// Whether there is nothing to serve.
    pub fn is_idle(&self) -> bool {
        self.own().is_empty()
    }

    /// What the status of rk's classes says.
    pub fn accepted(&self) -> Vec<Finding> {
        self.own_classes().map(|class| accepted(class)).collect()
    }

    /// Those that are rk's, the oldest first.
    pub fn own(&self) -> Vec<&Arc<Gateway>> {
        let classes: BTreeSet<_> = self.own_classes().filter_map(|class| class.metadata.name.as_deref()).collect();
        let is_own = |gateway: &&Arc<Gateway>| {
            gateway.metadata.deletion_timestamp.is_none() && classes.contains(gateway.spec.gateway_class_name.as_str())
        };
        let mut own: Vec<_> = self.gateways.iter().filter(is_own).collect();
        own.sort_by_key(|gateway| age(&gateway.metadata));
        own
    }

    /// The Secrets that listeners may use, by namespace and name.
    pub fn secrets(&self) -> BTreeSet<(String, String)> {
        let mut names = BTreeSet::new();
        for gateway in self.own() {
            let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
            let all = certificates(gateway).chain(demands::client_certificate(gateway));
            let allowed = all.filter(|to| self.permits("Gateway", home, "Secret", to));
            names.extend(allowed.map(|to| (to.namespace.unwrap_or_else(|| home.to_owned()), to.name)));
        }
        for set in self.sets(&self.own()).iter().filter(|set| set.is_allowed) {
            let home = set.gateway.metadata.namespace.as_deref().unwrap_or_default();
            let allowed = certificates(&set.gateway).filter(|to| self.permits("ListenerSet", home, "Secret", to));
            names.extend(allowed.map(|to| (to.namespace.unwrap_or_else(|| home.to_owned()), to.name)));
        }
        names
    }

    /// Whether an object of a kind and namespace may refer to another: in its own namespace, or where a grant allows it.
    fn permits(&self, kind: &str, home: &str, target: &str, to: &Reference) -> bool {
        let namespace = to.namespace.as_deref().unwrap_or(home);
        permit(&self.grants, (GROUP, kind, home), ("", target, namespace, &to.name))
    }

    /// What is rk's of them, in pieces for nodes, and what their status says.
    pub fn compile(&self, around: &Around<'_>) -> (Pieces, Vec<Finding>) {
        let mut pieces = Pieces::new();
        let mut findings = self.accepted();
        let (gateways, mut doors) = (self.own(), Vec::new());
        let (mut entrances, mut claims) = (Entrances::default(), Claims::default());
        let (seats, sets) = (self.seats(&gateways, around), self.sets(&gateways));
        for (at, (gateway, seat)) in gateways.iter().copied().zip(&seats).enumerate() {
            // So that the ports are open, whether or not something leads further.
            pieces.insert(format!("route/{}/gateway", age(&gateway.metadata)), Piece::Routes(Vec::new()));
            for listener in &gateway.spec.listeners {
                let whose = Whose { kind: "Gateway", gateway, root: gateway, at, seat };
                doors.push(self.door(whose, listener, around, &mut pieces, (&mut entrances, &mut claims)));
            }
        }
        for Set { gateway, root, at, .. } in sets.iter().filter(|set| set.is_allowed) {
            for listener in &gateway.spec.listeners {
                let whose = Whose { kind: "ListenerSet", gateway, root, at: *at, seat: &seats[*at] };
                doors.push(self.door(whose, listener, around, &mut pieces, (&mut entrances, &mut claims)));
            }
        }
        if !entrances.doors.is_empty() {
            pieces.insert("doors".to_owned(), Piece::Doors(entrances.doors));
        }
        pieces.extend(seats::led(&doors));
        pieces.extend(seats::received(&doors, around));
        let identities = seats.iter().filter_map(|seat| seat.identity.clone()).collect();
        let mut places: HashMap<_, Vec<usize>> = HashMap::new();
        for (at, door) in doors.iter().enumerate() {
            places.entry(names(&door.gateway.metadata)).or_default().push(at);
        }
        let scene = Scene { doors, places, policies: Policies::new(&self.policies), identities };
        let mut guests: Vec<_> = self.guests().collect();
        guests.sort_by_key(|guest| age(guest.meta));
        let mut entered = Entered::default();
        for guest in &guests {
            findings.extend(self.attach(guest, &scene, around, &mut pieces, &mut entered));
        }
        let of_sets: Vec<Finding> = sets.iter().map(|set| sets::told(set, &seats[set.at], &scene, &entered)).collect();
        let mut counts = vec![0; gateways.len()];
        let attached = sets.iter().zip(&of_sets).filter(|(_, told)| holds(&told.status["conditions"], "Accepted"));
        attached.for_each(|(set, _)| counts[set.at] += 1);
        for ((gateway, seat), count) in gateways.iter().copied().zip(&seats).zip(counts) {
            let own = self.pool.then(|| seat.own.iter().map(ToString::to_string).collect());
            let mut finding = Finding { own, ..gateway_status(("Gateway", gateway), seat, &scene, &entered) };
            if count > 0 {
                finding.status["attachedListenerSets"] = json!(count);
            }
            findings.push(finding);
        }
        findings.extend(of_sets);
        findings.extend(self.judge(&scene.policies, &entered.reached, around));
        (pieces, findings)
    }

    /// A listener, with its certificates.
    fn door<'a>(
        &self,
        whose: Whose<'a>,
        listener: &'a Listener,
        around: &Around<'_>,
        pieces: &mut Pieces,
        (entrances, claims): (&mut Entrances, &mut Claims),
    ) -> Door<'a> {
        let Whose { kind, gateway, root, at, seat } = whose;
        let mode = listener.tls.as_ref().and_then(|tls| tls.mode.as_deref());
        let passes = listener.protocol == "TLS" && mode == Some("Passthrough");
        let ends_tls = matches!(listener.protocol.as_str(), "HTTPS" | "TLS") && !passes;
        let refused = self.refuse(gateway, listener, ends_tls, around);
        let refused = refused.or_else(|| claims.refusal(at, listener));
        let is_asking = ends_tls && refused.is_none();
        let asked = if is_asking { self.ask((root, gateway), listener, around, pieces) } else { Asked::default() };
        let refused = refused.or(asked.refused).or_else(|| self.open(gateway, seat, listener, entrances));
        if refused.is_none() {
            claims.note(at, listener);
        }
        let served = kinds(&listener.protocol);
        let wanted = listener.allowed_routes.as_ref().map(|allowed| allowed.kinds.as_slice()).unwrap_or_default();
        let is_served = |one: &RouteKind| {
            one.group.as_deref().is_none_or(|group| group == GROUP) && served.contains(&one.kind.as_str())
        };
        let is_wanted = |kind: &str| wanted.is_empty() || wanted.iter().any(|one| is_served(one) && one.kind == kind);
        let own = served.iter().copied().filter(|kind| is_wanted(kind)).collect();
        let mut unresolved = None;
        if !served.is_empty() && !wanted.iter().all(is_served) {
            unresolved = Some(("InvalidRouteKinds", format!("this listener is for {}", served.join(" and "))));
        }
        unresolved = unresolved.or(asked.unresolved);
        if ends_tls && refused.is_none() {
            let bad = self.certificates((kind, gateway), listener, around, pieces);
            unresolved = unresolved.or(bad);
        }
        let (clients, is_insecure) = (asked.name, asked.is_open && refused.is_none());
        Door { kind, gateway, root, seat, listener, ends_tls, clients, is_insecure, refused, unresolved, kinds: own }
    }

    /// Why the listener is not served, wherever it is.
    fn refuse(&self, gateway: &Gateway, listener: &Listener, ends_tls: bool, around: &Around<'_>) -> Option<Refusal> {
        let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
        let host = listener.hostname.as_deref().map(str::to_ascii_lowercase);
        if host.is_some_and(|host| around.hosts.holder(&host, &[home]).is_some()) {
            return Some((HOST_TAKEN, WHOSE));
        }
        if kinds(&listener.protocol).is_empty() {
            return Some(("UnsupportedProtocol", "HTTP, HTTPS, TLS, TCP and UDP are served"));
        }
        let of_tls = || demands::refusal_of_tls(gateway, listener).filter(|_| ends_tls);
        demands::refusal(gateway).or_else(of_tls)
    }

    /// Opens the listener's port, or says why not.
    fn open(&self, gateway: &Gateway, seat: &Seat, listener: &Listener, doors: &mut Entrances) -> Option<Refusal> {
        let name = Some(&gateway.spec.gateway_class_name);
        let class = self.own_classes().find(|class| class.metadata.name.as_ref() == name);
        let allowed = class.map_or("", |class| entrances::allowed(class));
        let wanted = (listener.port, listener.protocol.as_str());
        let opened = doors.open(&self.own_ports, allowed, wanted, seat.addresses.as_ref());
        opened.err().map(|why| (UNAVAILABLE, why))
    }
}

/// What routes come upon.
struct Scene<'a> {
    doors: Vec<Door<'a>>,
    /// Those of each namespace and name.
    places: HashMap<(String, String), Vec<usize>>,
    policies: Policies<'a>,
    /// Certificates that Gateways show backends, by the Gateways.
    identities: BTreeMap<String, Certificate>,
}

impl<'a> Scene<'a> {
    /// The listeners of a Gateway or set, with their places.
    fn of(&self, kind: &str, owner: &(String, String)) -> Vec<(usize, &Door<'a>)> {
        let all = self.places.get(owner).into_iter().flatten().map(|at| (*at, &self.doors[*at]));
        all.filter(|(_, door)| door.kind == kind).collect()
    }
}

/// What has a listener: a Gateway, or a set that stands for one and belongs to `root`.
struct Whose<'a> {
    kind: &'static str,
    gateway: &'a Gateway,
    root: &'a Gateway,
    /// The root's place among those that are rk's.
    at: usize,
    seat: &'a Seat,
}

/// A listener of a Gateway, as it can be served.
struct Door<'a> {
    kind: &'static str,
    gateway: &'a Gateway,
    root: &'a Gateway,
    seat: &'a Seat,
    listener: &'a Listener,
    /// Clients come with TLS, which the proxy ends.
    ends_tls: bool,
    /// What they have to show, in the proxy's table.
    clients: Option<String>,
    /// They are asked for a certificate, and let in without a valid one.
    is_insecure: bool,
    refused: Option<Refusal>,
    unresolved: Option<Problem>,
    /// Of routes that it lets in.
    kinds: Vec<&'static str>,
}

/// Routes that can be served by a protocol.
fn kinds(protocol: &str) -> &'static [&'static str] {
    match protocol {
        "HTTP" | "HTTPS" => &["HTTPRoute", "GRPCRoute"],
        "TLS" => &["TLSRoute"],
        "TCP" => &["TCPRoute"],
        "UDP" => &["UDPRoute"],
        _ => &[],
    }
}

fn accepted(class: &GatewayClass) -> Finding {
    let conditions = [condition("Accepted", true, "Accepted", "served by every node", &class.metadata)];
    Finding::new("GatewayClass", &class.metadata, json!({"conditions": conditions}))
}

fn gateway_status((kind, gateway): (&str, &Gateway), seat: &Seat, scene: &Scene<'_>, entered: &Entered) -> Finding {
    let meta = &gateway.metadata;
    let own = scene.of(kind, &names(meta)).into_iter();
    // Only what a set adds in full counts as added.
    let is_set = kind == "ListenerSet";
    let (mut all_well, mut is_open) = (true, false);
    let (mut is_resolved, mut is_insecure) = (true, false);
    let listeners: Vec<Value> = own
        .map(|(at, door)| {
            let (reason, message) = door.refused.unwrap_or(("Accepted", ""));
            let is_accepted = door.refused.is_none();
            let resolved = door.unresolved.is_none();
            let (unresolved, why) =
                door.unresolved.as_ref().map_or(("ResolvedRefs", ""), |(reason, why)| (*reason, why.as_str()));
            let is_programmed = is_accepted && resolved;
            let is_valid = is_accepted && (resolved || !is_set);
            all_well &= is_valid;
            is_open |= is_valid;
            is_resolved &= resolved;
            is_insecure |= door.is_insecure;
            let is_conflict = conflicts::is_conflict(reason);
            let programmed = match is_programmed {
                true => "Programmed",
                false if is_conflict => reason,
                false => "Invalid",
            };
            let conflict = if is_conflict { reason } else { "NoConflicts" };
            let conditions = [
                condition("Accepted", is_accepted, reason, message, meta),
                condition("Conflicted", is_conflict, conflict, "", meta),
                condition("ResolvedRefs", resolved, unresolved, why, meta),
                condition("Programmed", is_programmed, programmed, "", meta),
            ];
            let kinds: Vec<Value> = door.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind})).collect();
            json!({
                "name": door.listener.name,
                "supportedKinds": kinds,
                "attachedRoutes": entered.counts.get(&at).copied().unwrap_or_default(),
                "conditions": conditions,
            })
        })
        .collect();
    let (reason, message) = demands::refusal(gateway).unwrap_or((if all_well { "Accepted" } else { NOT_VALID }, ""));
    let programmed = match is_open {
        true => "Programmed",
        false if is_set => NOT_VALID,
        false => "Invalid",
    };
    let unresolved = seat.problem.as_ref().map(|(reason, message)| (*reason, message.as_str()));
    let unresolved = unresolved.or((!is_resolved).then_some(("ListenersNotResolved", "")));
    let (resolved, why) = unresolved.unwrap_or(("ResolvedRefs", ""));
    let mut conditions = vec![
        condition("Accepted", is_open, reason, message, meta),
        condition("Programmed", is_open, programmed, "", meta),
        condition("ResolvedRefs", unresolved.is_none(), resolved, why, meta),
    ];
    if is_insecure {
        let message = "clients are let in without a valid certificate";
        conditions.push(condition("InsecureFrontendValidationMode", true, "ConfigurationChanged", message, meta));
    }
    let ports = gateway.spec.listeners.iter().map(|listener| listener.port).collect();
    let status = json!({"conditions": conditions, "listeners": listeners});
    let addresses = demands::addresses(gateway);
    Finding { ports, addresses, ..Finding::new("Gateway", meta, status) }
}

#[cfg(test)]
#[path = "gateways_tests.rs"]
mod tests;
