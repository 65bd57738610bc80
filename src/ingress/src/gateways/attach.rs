//! Attaches routes to listeners, and computes the hosts that they serve.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use objects::gateway::{GROUP, Listener, Reference, RouteNamespaces};
use objects::selector::Selector;
use serde_json::{Value, json};

use super::backend_tls::GatewaysByService;
use super::listener_ports::dedicated_port;
use super::route_kinds::{self, HostRequest, RouteKinds};
use super::route_view::{RouteRules, RouteView};
use super::rules::{Problem, RuleCompiler};
use super::{
    CONTROLLER, Gateways, HOST_TAKEN, HOST_TAKEN_MESSAGE, ListenerIndex, ResolvedListener, StatusUpdate, condition,
    grpc, names,
};
use crate::compile::CompileInputs;
use crate::hosts::Hosts;
use crate::hosts::acme_solvers::is_solver_route;
use crate::hosts::precedence::by_precedence;
use crate::namespace_budgets::TOO_LARGE;
use crate::table_entries::{TableEntries, TableEntry};

/// A listener address and host on which a route is served.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AttachmentPoint {
    /// The port, unless it is 80 or 443.
    pub(super) port: Option<u16>,
    /// `None` means the nodes' addresses.
    pub(super) addresses: Option<Vec<IpAddr>>,
    pub(super) terminates_tls: bool,
    /// `None` matches any host.
    pub(super) host: Option<String>,
    /// More specific hosts that belong to other listeners.
    pub(super) except: Vec<String>,
    /// The namespace of the Gateway.
    pub(super) gateway: String,
    /// The table key of the client certificate settings.
    pub(super) clients: Option<String>,
    /// The Gateway, if it presents a client certificate to backends.
    pub(super) identity: Option<String>,
}

pub(super) type AttachmentPoints = BTreeSet<AttachmentPoint>;

/// The Gateway API allows a listener's host to have HTTPRoutes or GRPCRoutes, but not both.
const HOSTNAME_CONFLICT: &str = "HostnameConflict";
const HOSTNAME_CONFLICT_MESSAGE: &str = "an older route of another kind already uses this host on the listener";

/// The routes attached to each listener.
#[derive(Default)]
pub(super) struct Attachments {
    /// The number of accepted routes per listener.
    pub(super) counts: BTreeMap<usize, usize>,
    /// The listeners that the current route is attached to.
    now: BTreeSet<usize>,
    /// The route kind that owns each host of a listener.
    kinds: RouteKinds,
    /// By Gateway namespace and host, a precedence that follows all routes that name the host.
    after_named: BTreeMap<(String, Option<String>), String>,
    pub(super) reached: GatewaysByService,
}

/// The listeners of one of rk's Gateways or ListenerSets. Empty for any other parent.
fn parent_listeners<'s, 'a>(
    route_view: &RouteView<'_>,
    parent: &Reference,
    scene: &'s ListenerIndex<'a>,
) -> Vec<(usize, &'s ResolvedListener<'a>)> {
    if parent.group.as_deref().is_some_and(|group| group != GROUP) {
        return Vec::new();
    }
    let home = parent.namespace.clone().or_else(|| route_view.meta.namespace.clone()).unwrap_or_default();
    scene.listeners_of(parent.kind.as_deref().unwrap_or("Gateway"), &(home, parent.name.clone()))
}

/// Splits a route's table entry into one entry for each precedence that its hosts have.
fn split_by_precedence(
    entry: TableEntry,
    route_view: &RouteView<'_>,
    hosts: &Hosts,
    attachments: &Attachments,
) -> Vec<(String, TableEntry)> {
    let precedence = |host: Option<&String>, gateway: Option<&String>| {
        let (key, host) = ((gateway.cloned().unwrap_or_default(), host.cloned()), host.map(String::as_str));
        let own = route_view.precedence(hosts, host, &key.0);
        // A route that gets the host from its listener follows the routes that name the host, as in the Gateway API.
        match attachments.after_named.get(&key).filter(|_| !route_view.names_host(host)) {
            Some(after) => format!("{after}{own}").max(own),
            None => own,
        }
    };
    match entry {
        TableEntry::Routes(routes) => {
            let groups = by_precedence(routes, |one| precedence(one.host.as_ref(), one.conditions.gateway.as_ref()));
            groups.into_iter().map(|(key, routes)| (key, TableEntry::Routes(routes))).collect()
        }
        TableEntry::Tunnels(tunnels) => {
            let groups = by_precedence(tunnels, |one| precedence(one.host.as_ref(), one.namespaces.last()));
            groups.into_iter().map(|(key, tunnels)| (key, TableEntry::Tunnels(tunnels))).collect()
        }
        _ => Vec::new(),
    }
}

impl Gateways {
    /// Gives each host of a listener to the kind of the route that has precedence on that host. No route is attached
    /// in the result. A host that stays free goes to the first route that attaches.
    pub(super) fn assign_route_kinds(
        &self,
        routes: &[RouteView<'_>],
        scene: &ListenerIndex<'_>,
        hosts: &Hosts,
    ) -> Attachments {
        let (mut result, mut requests) = (Attachments::default(), Vec::new());
        for (index, route) in routes.iter().enumerate() {
            // Attach the route alone, to find the listeners that accept it apart from conflicts between kinds.
            let mut alone = Attachments::default();
            for parent in route.parents {
                let listeners = parent_listeners(route, parent, scene);
                self.attach_to_parent(route, parent, &listeners, hosts, &mut AttachmentPoints::new(), &mut alone);
            }
            for ((at, host), kind) in alone.kinds {
                let gateway = scene.listeners[at].gateway.metadata.namespace.clone().unwrap_or_default();
                let is_named = route.names_host(host.as_deref());
                let precedence = route.precedence(hosts, host.as_deref(), &gateway);
                if is_named {
                    // In a table key, `/` and the kind follow the precedence. `~` sorts after every kind.
                    let after = result.after_named.entry((gateway, host.clone())).or_default();
                    *after = format!("{precedence}/~").max(std::mem::take(after));
                }
                requests
                    .push(((!is_named, precedence), HostRequest { attachment: (index, at), kind, host: (at, host) }));
            }
        }
        requests.sort_by(|(one, _), (other, _)| one.cmp(other));
        result.kinds = route_kinds::assign(requests.into_iter().map(|(_, request)| request).collect());
        result
    }

    /// Attaches a route to the listeners that it names. Returns `None` if they all belong to other controllers.
    pub(super) fn attach(
        &self,
        route_view: &RouteView<'_>,
        scene: &ListenerIndex<'_>,
        inputs: &CompileInputs<'_>,
        pieces: &mut TableEntries,
        attachments: &mut Attachments,
    ) -> Option<StatusUpdate> {
        let mut places = AttachmentPoints::new();
        let mut parents = Vec::new();
        for parent in route_view.parents {
            let own = parent_listeners(route_view, parent, scene);
            if own.is_empty() {
                continue;
            }
            let root = names(&own[0].1.root.metadata);
            parents.push((
                parent,
                self.attach_to_parent(route_view, parent, &own, inputs.hosts, &mut places, attachments),
                root,
            ));
        }
        if parents.is_empty() {
            return None;
        }
        let (meta, (namespace, name)) = (route_view.meta, names(route_view.meta));
        let (kind, gateways) = (route_view.kind(), self);
        let (problem, unsupported_rules, services) = (None, BTreeMap::new(), BTreeSet::new());
        let made = &mut *pieces;
        let mut maker = RuleCompiler {
            gateways,
            kind,
            namespace,
            name,
            inputs,
            scene,
            table_entries: made,
            problem,
            unsupported_rules,
            services,
        };
        let piece = match route_view.rules {
            RouteRules::Http(rules) => TableEntry::Routes(maker.routes(rules, &places)),
            RouteRules::Grpc(rules) => {
                TableEntry::Routes(maker.routes(&rules.iter().map(grpc::as_http).collect::<Vec<_>>(), &places))
            }
            RouteRules::Tls(rules) | RouteRules::Tcp(rules) | RouteRules::Udp(rules) => {
                TableEntry::Tunnels(maker.tunnels(rules, &places))
            }
        };
        let RuleCompiler { problem: unresolved, unsupported_rules, services, .. } = maker;
        let through = parents.iter().filter(|(_, refusal, _)| refusal.is_none()).map(|(_, _, root)| root.clone());
        let through: Vec<_> = through.collect();
        for service in services {
            attachments.reached.entry(service).or_default().extend(through.iter().cloned());
        }
        let is_accepted = unsupported_rules.is_empty() || unsupported_rules.len() < route_view.rules.count();
        for at in std::mem::take(&mut attachments.now).into_iter().filter(|_| is_accepted) {
            *attachments.counts.entry(at).or_default() += 1;
        }
        if !places.is_empty() {
            let entries = split_by_precedence(piece, route_view, inputs.hosts, attachments).into_iter();
            pieces.extend(entries.map(|(precedence, entry)| (format!("route/{precedence}/{kind}"), entry)));
        }
        let own = parents.into_iter().map(|(parent, refusal, _)| {
            let mut conditions = match refusal {
                Some(reason) => vec![condition("Accepted", false, reason, explain(reason), meta)],
                None => route_conditions(&unsupported_rules, route_view.rules.count(), meta),
            };
            let (reason, message) =
                unresolved.as_ref().map_or(("ResolvedRefs", ""), |(reason, message)| (*reason, message.as_str()));
            conditions.push(condition("ResolvedRefs", unresolved.is_none(), reason, message, meta));
            json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": conditions})
        });
        // Keep the parent statuses of other controllers.
        let others = route_view.status["parents"].as_array().into_iter().flatten();
        let others = others.filter(|parent| parent["controllerName"] != CONTROLLER).cloned();
        let all: Vec<Value> = others.chain(own).collect();
        Some(StatusUpdate::new(kind, meta, json!({"parents": all})))
    }

    /// Attaches a route to one parent. Returns the reason if no listener accepts it.
    fn attach_to_parent(
        &self,
        route_view: &RouteView<'_>,
        parent: &Reference,
        listeners: &[(usize, &ResolvedListener<'_>)],
        taken: &Hosts,
        places: &mut AttachmentPoints,
        attachments: &mut Attachments,
    ) -> Option<&'static str> {
        if taken.is_over_limit(route_view.meta.namespace.as_deref().unwrap_or_default()) {
            return Some(TOO_LARGE);
        }
        let is_named = |resolved: &ResolvedListener<'_>| {
            parent.section_name.as_ref().is_none_or(|name| *name == resolved.listener.name)
                && parent.port.is_none_or(|port| port == resolved.listener.port)
                && resolved.refused.is_none()
        };
        let mut refusal = Some("NoMatchingParent");
        // A listener for other hosts must not hide why the matching one refuses the route.
        let unless_taken = |reason| move |earlier| if earlier == HOST_TAKEN { earlier } else { reason };
        for (at, resolved) in listeners.iter().filter(|(_, resolved)| is_named(resolved)) {
            if !self.allows_route(resolved, route_view) {
                refusal = refusal.map(unless_taken("NotAllowedByListeners"));
                continue;
            }
            let hosts = shared_hosts(resolved.listener.hostname.as_deref(), route_view.hosts);
            if hosts.is_empty() {
                refusal = refusal.map(unless_taken("NoMatchingListenerHostname"));
                continue;
            }
            let [gateway, home] =
                [&resolved.gateway.metadata, route_view.meta].map(|meta| meta.namespace.as_deref().unwrap_or_default());
            let is_central_solver = home == proxy::ADMIN_NAMESPACE && is_solver_route(route_view);
            if !is_central_solver && hosts.iter().flatten().any(|host| !taken.may_route(host, home, gateway)) {
                refusal = refusal.map(|_| HOST_TAKEN);
                continue;
            }
            let hosts: Vec<_> = hosts.into_iter().map(|host| (*at, host)).collect();
            if hosts.iter().any(|host| attachments.kinds.get(host).is_some_and(|kind| *kind != route_view.kind())) {
                refusal = refusal.map(|_| HOSTNAME_CONFLICT);
                continue;
            }
            let port = dedicated_port(resolved.listener.port);
            let nearer = more_specific_hosts(resolved, listeners);
            places.extend(hosts.iter().map(|(_, host)| {
                let except: Vec<String> =
                    nearer.iter().filter(|other| overlaps(host.as_deref(), other)).cloned().collect();
                AttachmentPoint {
                    port,
                    addresses: resolved.binding.addresses.clone(),
                    terminates_tls: resolved.terminates_tls,
                    host: host.clone(),
                    except,
                    gateway: gateway.to_owned(),
                    clients: resolved.clients.clone(),
                    identity: resolved.binding.identity.as_ref().map(|(name, _)| name.clone()),
                }
            }));
            attachments.kinds.extend(hosts.into_iter().map(|host| (host, route_view.kind())));
            attachments.now.insert(*at);
            refusal = None;
        }
        refusal
    }

    fn allows_route(&self, resolved: &ResolvedListener<'_>, route_view: &RouteView<'_>) -> bool {
        self.allows_route_namespace(route_view, resolved.listener, resolved.gateway.metadata.namespace.as_deref())
            && resolved.kinds.contains(&route_view.kind())
    }

    fn allows_route_namespace(&self, route: &RouteView<'_>, listener: &Listener, gateway: Option<&str>) -> bool {
        let allowed = listener.allowed_routes.as_ref().and_then(|allowed| allowed.namespaces.as_ref());
        self.allows_namespace(allowed, "Same", gateway, route.meta.namespace.as_deref())
    }

    /// The host names that a route gets from a listener in namespace `gateway`, if the listener allows its namespace.
    pub(crate) fn hosts_through(&self, route: &RouteView<'_>, listener: &Listener, gateway: &str) -> Vec<String> {
        let hosts = shared_hosts(listener.hostname.as_deref(), route.hosts).into_iter().flatten();
        let hosts: Vec<String> = hosts.map(|host| host.replacen("**", "*", 1)).collect();
        if hosts.is_empty() || self.allows_route_namespace(route, listener, Some(gateway)) { hosts } else { Vec::new() }
    }

    /// Whether an object in namespace `near` allows attachments from namespace `home`. `usual` is the default for
    /// `from`.
    pub(super) fn allows_namespace(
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

/// The more specific hosts of the Gateway's other listeners on the same port. Requests for them go only to those
/// listeners.
fn more_specific_hosts(resolved: &ResolvedListener<'_>, listeners: &[(usize, &ResolvedListener<'_>)]) -> Vec<String> {
    let host = |resolved: &ResolvedListener<'_>| {
        resolved.listener.hostname.as_deref().unwrap_or_default().to_ascii_lowercase()
    };
    let own = host(resolved);
    let beside = listeners.iter().map(|(_, other)| *other).filter(|other| {
        other.listener.port == resolved.listener.port
            && other.terminates_tls == resolved.terminates_tls
            && other.refused.is_none()
    });
    let is_nearer = |other: &String| !other.is_empty() && *other != own && (own.is_empty() || covers(&own, other));
    beside.map(host).filter(is_nearer).map(|host| proxy_host(&host)).collect()
}

fn explain(reason: &str) -> &'static str {
    match reason {
        HOST_TAKEN => HOST_TAKEN_MESSAGE,
        TOO_LARGE => "the namespace has too many combinations of host names and listeners",
        HOSTNAME_CONFLICT => HOSTNAME_CONFLICT_MESSAGE,
        _ => "",
    }
}

/// The conditions of an attached route. It is accepted if at least one rule is valid.
fn route_conditions(flaws: &BTreeMap<usize, Problem>, rules: usize, meta: &ObjectMeta) -> Vec<Value> {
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

/// The intersection of the listener's and the route's hosts, in the proxy's notation. If one names no host, the other's
/// apply.
fn shared_hosts(listener: Option<&str>, route: &[String]) -> Vec<Option<String>> {
    let listener = listener.filter(|host| !host.is_empty()).map(str::to_ascii_lowercase);
    if route.is_empty() {
        return vec![listener.as_deref().map(proxy_host)];
    }
    let route = route.iter().map(|host| host.to_ascii_lowercase());
    let shared = route.filter_map(|host| match &listener {
        None => Some(host),
        Some(listener) if covers(listener, &host) => Some(host),
        Some(listener) => covers(&host, listener).then(|| listener.clone()),
    });
    shared.map(|host| Some(proxy_host(&host))).collect()
}

/// Converts a host to the proxy's notation. In Gateways, `*.` matches any number of labels.
pub(super) fn proxy_host(host: &str) -> String {
    if host.starts_with("*.") { format!("*{host}") } else { host.to_owned() }
}

/// Whether a request can match both hosts, which are in the proxy's notation. `None` matches any host.
fn overlaps(host: Option<&str>, other: &str) -> bool {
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
    fn hosts_overlap_if_one_request_matches_both() {
        for (host, other, wanted) in [
            (None, "a.b", true),
            (Some("a.b"), "a.b", true),
            (Some("x.a.b"), "**.a.b", true),
            (Some("**.a.b"), "**.x.a.b", true),
            (Some("a.b"), "**.a.b", false),
            (Some("**.a.b"), "**.c.b", false),
        ] {
            assert_eq!(overlaps(host, other), wanted, "{host:?} {other}");
        }
    }

    #[test]
    fn intersects_route_and_listener_hosts() {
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
