//! Which listeners a route belongs to, and for which hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use objects::gateway::{GROUP, Reference, RouteNamespaces};
use objects::selector::Selector;
use serde_json::{Value, json};

use super::entrances::apart;
use super::guests::{Guest, Rules};
use super::policies::Reached;
use super::rules::{Maker, Problem};
use super::{CONTROLLER, Door, Finding, Gateways, HOST_TAKEN, Scene, WHOSE, condition, grpc, names};
use crate::compile::{Around, age};
use crate::hosts::Hosts;
use crate::pieces::{Piece, Pieces};

/// Where a route is served.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// If it is one apart.
    pub(super) port: Option<u16>,
    /// None: those of the nodes.
    pub(super) addresses: Option<Vec<IpAddr>>,
    pub(super) ends_tls: bool,
    /// None: any.
    pub(super) host: Option<String>,
    /// Hosts within it that other listeners have.
    pub(super) except: Vec<String>,
    /// The namespace of the Gateway.
    pub(super) gateway: String,
    /// What clients have to show, in the proxy's table.
    pub(super) clients: Option<String>,
    /// The Gateway, if it shows backends a certificate.
    pub(super) identity: Option<String>,
}

pub(super) type Places = BTreeSet<Place>;

/// A listener's host is for HTTPRoutes or for GRPCRoutes, as the Gateway API has it.
const MIXED: &str = "HostnameConflict";
const WHICH: &str = "an older route of another kind has the host at this listener";

/// Who has entered which listener.
#[derive(Default)]
pub(super) struct Entered {
    /// Accepted routes of each.
    pub(super) counts: BTreeMap<usize, usize>,
    /// Those that the route at hand has entered.
    now: BTreeSet<usize>,
    /// The kind of routes that has a host.
    kinds: BTreeMap<(usize, Option<String>), &'static str>,
    pub(super) reached: Reached,
}

impl Gateways {
    /// Attaches a route to the listeners that it names. `None`: all of them are others'.
    pub(super) fn attach(
        &self,
        guest: &Guest<'_>,
        scene: &Scene<'_>,
        around: &Around<'_>,
        pieces: &mut Pieces,
        entered: &mut Entered,
    ) -> Option<Finding> {
        let mut places = Places::new();
        let mut parents = Vec::new();
        for parent in guest.parents {
            let home = parent.namespace.clone().or_else(|| guest.meta.namespace.clone()).unwrap_or_default();
            let own = scene.of(parent.kind.as_deref().unwrap_or("Gateway"), &(home, parent.name.clone()));
            if own.is_empty() || parent.group.as_deref().is_some_and(|group| group != GROUP) {
                continue;
            }
            let root = names(&own[0].1.root.metadata);
            parents.push((parent, self.enter(guest, parent, &own, around.hosts, &mut places, entered), root));
        }
        if parents.is_empty() {
            return None;
        }
        let (meta, (namespace, name)) = (guest.meta, names(guest.meta));
        let (kind, gateways) = (guest.kind(), self);
        let (problem, flaws, services) = (None, BTreeMap::new(), BTreeSet::new());
        let made = &mut *pieces;
        let mut maker =
            Maker { gateways, kind, namespace, name, around, scene, pieces: made, problem, flaws, services };
        let piece = match guest.rules {
            Rules::Http(rules) => Piece::Routes(maker.routes(rules, &places)),
            Rules::Grpc(rules) => {
                Piece::Routes(maker.routes(&rules.iter().map(grpc::as_http).collect::<Vec<_>>(), &places))
            }
            Rules::Tls(rules) | Rules::Tcp(rules) | Rules::Udp(rules) => Piece::Tunnels(maker.tunnels(rules, &places)),
        };
        let Maker { problem: unresolved, flaws, services, .. } = maker;
        let through = parents.iter().filter(|(_, refusal, _)| refusal.is_none()).map(|(_, _, root)| root.clone());
        let through: Vec<_> = through.collect();
        for service in services {
            entered.reached.entry(service).or_default().extend(through.iter().cloned());
        }
        let is_accepted = flaws.is_empty() || flaws.len() < guest.rules.count();
        for at in std::mem::take(&mut entered.now).into_iter().filter(|_| is_accepted) {
            *entered.counts.entry(at).or_default() += 1;
        }
        if !places.is_empty() {
            pieces.insert(format!("route/{}/{kind}", age(meta)), piece);
        }
        let own = parents.into_iter().map(|(parent, refusal, _)| {
            let mut conditions = match refusal {
                Some(reason) => vec![condition("Accepted", false, reason, explain(reason), meta)],
                None => verdict(&flaws, guest.rules.count(), meta),
            };
            let (reason, message) =
                unresolved.as_ref().map_or(("ResolvedRefs", ""), |(reason, message)| (*reason, message.as_str()));
            conditions.push(condition("ResolvedRefs", unresolved.is_none(), reason, message, meta));
            json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": conditions})
        });
        // What others say of their parents stays.
        let others = guest.status["parents"].as_array().into_iter().flatten();
        let others = others.filter(|parent| parent["controllerName"] != CONTROLLER).cloned();
        let all: Vec<Value> = others.chain(own).collect();
        Some(Finding::new(kind, meta, json!({"parents": all})))
    }

    /// Says why no listener takes the route, if none does.
    fn enter(
        &self,
        guest: &Guest<'_>,
        parent: &Reference,
        doors: &[(usize, &Door<'_>)],
        taken: &Hosts,
        places: &mut Places,
        entered: &mut Entered,
    ) -> Option<&'static str> {
        let is_named = |door: &Door<'_>| {
            parent.section_name.as_ref().is_none_or(|name| *name == door.listener.name)
                && parent.port.is_none_or(|port| port == door.listener.port)
                && door.refused.is_none()
        };
        let mut refusal = Some("NoMatchingParent");
        for (at, door) in doors.iter().filter(|(_, door)| is_named(door)) {
            if !self.lets_in(door, guest) {
                refusal = refusal.map(|_| "NotAllowedByListeners");
                continue;
            }
            let hosts = shared_hosts(door.listener.hostname.as_deref(), guest.hosts);
            if hosts.is_empty() {
                refusal = refusal.map(|_| "NoMatchingListenerHostname");
                continue;
            }
            let near = [&door.gateway.metadata, guest.meta].map(|meta| meta.namespace.as_deref().unwrap_or_default());
            if hosts.iter().flatten().any(|host| taken.holder(host, &near).is_some()) {
                refusal = refusal.map(|_| HOST_TAKEN);
                continue;
            }
            let hosts: Vec<_> = hosts.into_iter().map(|host| (*at, host)).collect();
            if hosts.iter().any(|host| entered.kinds.get(host).is_some_and(|kind| *kind != guest.kind())) {
                refusal = refusal.map(|_| MIXED);
                continue;
            }
            let port = apart(door.listener.port);
            let nearer = nearer(door, doors);
            places.extend(hosts.iter().map(|(_, host)| {
                let except: Vec<String> = nearer.iter().filter(|other| meet(host.as_deref(), other)).cloned().collect();
                Place {
                    port,
                    addresses: door.seat.addresses.clone(),
                    ends_tls: door.ends_tls,
                    host: host.clone(),
                    except,
                    gateway: near[0].to_owned(),
                    clients: door.clients.clone(),
                    identity: door.seat.identity.as_ref().map(|(name, _)| name.clone()),
                }
            }));
            entered.kinds.extend(hosts.into_iter().map(|host| (host, guest.kind())));
            entered.now.insert(*at);
            refusal = None;
        }
        refusal
    }

    fn lets_in(&self, door: &Door<'_>, guest: &Guest<'_>) -> bool {
        let allowed = door.listener.allowed_routes.as_ref().and_then(|allowed| allowed.namespaces.as_ref());
        let (near, home) = (door.gateway.metadata.namespace.as_deref(), guest.meta.namespace.as_deref());
        self.welcomes(allowed, "Same", near, home) && door.kinds.contains(&guest.kind())
    }

    /// Whether something of the namespace `near` lets in what is of `home`; `usual` counts where it does not say whom.
    pub(super) fn welcomes(
        &self,
        allowed: Option<&RouteNamespaces>,
        usual: &str,
        near: Option<&str>,
        home: Option<&str>,
    ) -> bool {
        match allowed.and_then(|allowed| allowed.from.as_deref()).unwrap_or(usual) {
            "All" => true,
            "Selector" => {
                let namespace = self.namespaces.iter().find(|one| one.metadata.name.as_deref() == home);
                let selector = allowed.map(|allowed| &allowed.selector);
                namespace.zip(selector).is_some_and(|(namespace, selector)| selects(selector, namespace))
            }
            "Same" => near == home,
            _ => false,
        }
    }
}

/// Hosts of the Gateway's other listeners at the same port that are more particular than the listener's own: who asks for them is a
/// guest of these alone.
fn nearer(door: &Door<'_>, doors: &[(usize, &Door<'_>)]) -> Vec<String> {
    let host = |door: &Door<'_>| door.listener.hostname.as_deref().unwrap_or_default().to_ascii_lowercase();
    let own = host(door);
    let beside = doors.iter().map(|(_, other)| *other).filter(|other| {
        other.listener.port == door.listener.port && other.ends_tls == door.ends_tls && other.refused.is_none()
    });
    let is_nearer = |other: &String| !other.is_empty() && *other != own && (own.is_empty() || covers(&own, other));
    beside.map(host).filter(is_nearer).map(|host| form(&host)).collect()
}

fn explain(reason: &str) -> &'static str {
    match reason {
        HOST_TAKEN => WHOSE,
        MIXED => WHICH,
        _ => "",
    }
}

/// What a route is told whose hosts are served: it is accepted if one of its rules is as it should be.
fn verdict(flaws: &BTreeMap<usize, Problem>, rules: usize, meta: &ObjectMeta) -> Vec<Value> {
    let accepted = condition("Accepted", true, "Accepted", "", meta);
    match flaws.iter().next() {
        None => vec![accepted],
        Some((_, (reason, message))) if flaws.len() == rules => {
            vec![condition("Accepted", false, reason, message, meta)]
        }
        Some((_, (reason, _))) => {
            let all = flaws.iter().map(|(at, (_, message))| format!("Dropped Rule {at}: {message}"));
            let message = all.collect::<Vec<_>>().join("; ");
            vec![accepted, condition("PartiallyInvalid", true, reason, &message, meta)]
        }
    }
}

fn selects(selector: &Value, namespace: &Namespace) -> bool {
    let Ok(selector) = serde_json::from_value::<LabelSelector>(selector.clone()) else { return false };
    let selector = Selector::from_label_selector(Some(&selector));
    selector.is_ok_and(|selector| selector.matches_labels(namespace.metadata.labels.as_ref()))
}

/// Hosts that both the listener and the route are for, in the proxy's form; those of the one where the other names none.
fn shared_hosts(listener: Option<&str>, route: &[String]) -> Vec<Option<String>> {
    let listener = listener.filter(|host| !host.is_empty()).map(str::to_ascii_lowercase);
    if route.is_empty() {
        return vec![listener.as_deref().map(form)];
    }
    let route = route.iter().map(|host| host.to_ascii_lowercase());
    let shared = route.filter_map(|host| match &listener {
        None => Some(host),
        Some(listener) if covers(listener, &host) => Some(host),
        Some(listener) => covers(&host, listener).then(|| listener.clone()),
    });
    shared.map(|host| Some(form(&host))).collect()
}

/// `*.` stands for any number of labels in Gateways.
pub(super) fn form(host: &str) -> String {
    if host.starts_with("*.") { format!("*{host}") } else { host.to_owned() }
}

/// Whether requests can be for both hosts, which are in the proxy's form; none: any.
fn meet(host: Option<&str>, other: &str) -> bool {
    fn plain(host: &str) -> &str {
        host.strip_prefix('*').unwrap_or(host)
    }
    host.is_none_or(|host| covers(plain(host), plain(other)) || covers(plain(other), plain(host)))
}

fn covers(wide: &str, narrow: &str) -> bool {
    let below = |domain: &str| narrow.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'));
    wide == narrow || wide.strip_prefix("*.").is_some_and(below)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_meet_where_one_request_can_be_for_both() {
        for (host, other, wanted) in [
            (None, "a.b", true),
            (Some("a.b"), "a.b", true),
            (Some("x.a.b"), "**.a.b", true),
            (Some("**.a.b"), "**.x.a.b", true),
            (Some("a.b"), "**.a.b", false),
            (Some("**.a.b"), "**.c.b", false),
        ] {
            assert_eq!(meet(host, other), wanted, "{host:?} {other}");
        }
    }

    #[test]
    fn a_route_has_the_hosts_that_its_listener_has_too() {
        let share = |listener: Option<&str>, route: &[&str]| -> Vec<Option<String>> {
            shared_hosts(listener, &route.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())
        };
        let some =
            |hosts: &[&str]| -> Vec<Option<String>> { hosts.iter().map(|host| Some((*host).to_owned())).collect() };
        assert_eq!(share(None, &[]), [None]);
        assert_eq!(share(Some("*.a.b"), &[]), some(&["**.a.b"]));
        assert_eq!(share(None, &["X.a"]), some(&["x.a"]));
        assert_eq!(
            share(Some("*.a.b"), &["x.a.b", "y.x.a.b", "a.b", "xa.b", "*.a.b"]),
            some(&["x.a.b", "y.x.a.b", "**.a.b"])
        );
        assert_eq!(share(Some("x.a.b"), &["*.a.b", "*.c"]), some(&["x.a.b"]));
    }
}
