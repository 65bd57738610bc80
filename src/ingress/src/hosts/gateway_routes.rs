//! Host ownership through Gateways. A listener's hostname reserves hosts for the routes that the listener allows. Of
//! those routes, the namespace that uses a host first gets it. The Gateway's own namespace can always add routes,
//! because it holds the listener's keys anyway.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::{Listener, Reference};
use proxy::ADMIN_NAMESPACE;

use super::acme_solvers::is_solver_route;
use super::{ANY_HOST, HostOwner, Hosts, UNRECORDED, Usage, UseOrder, host_cost, listener_port};
use crate::gateways::{Gateways, ListenerSetView, RouteView};

/// The prefix of the name that records when a namespace first routed a host, as opposed to listening for it. It
/// continues with `GATEWAY_NAMESPACE/HOST`, so that a refused use elsewhere gives no place in a shared Gateway's queue.
const ROUTED: &str = ":route/";

/// A namespace that routes a host through a Gateway.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RouteClaim {
    /// The namespace of the Gateway or ListenerSet.
    gateway: String,
    namespace: String,
    kind: ClaimKind,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimKind {
    /// The first namespace gets the host.
    Exclusive,
    /// The listener names one host and selects the namespaces that share it.
    Selected,
    /// The route gets a wildcard from its listener. It serves the hosts that no other route names.
    Fallback,
}

impl ClaimKind {
    fn new(route: &RouteView<'_>, listener: &Listener, host: &str) -> Self {
        let allowed = listener.allowed_routes.as_ref().and_then(|allowed| allowed.namespaces.as_ref());
        let has_selector = allowed.is_some_and(|allowed| allowed.from.as_deref() == Some("Selector"));
        let is_listeners = listener.hostname.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(host));
        match host.starts_with('*') {
            true if route.hosts.is_empty() => Self::Fallback,
            false if is_listeners && has_selector => Self::Selected,
            _ => Self::Exclusive,
        }
    }
}

/// Whether the parent reference includes the listener, and the listener routes by host.
fn routes_by_host(listener: &Listener, parent: &Reference) -> bool {
    !matches!(listener.protocol.as_str(), "TCP" | "UDP")
        && parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
        && parent.port.is_none_or(|port| port == listener.port)
}

/// The listeners of each Gateway and ListenerSet, by namespace and name.
type Listeners<'a> = BTreeMap<(&'a str, &'a str), Vec<&'a Listener>>;

impl Hosts {
    /// Call this before other objects claim hosts, because it finds the namespaces that have listeners.
    pub(super) fn claim_gateway_hosts(&mut self, gateways: &Gateways) {
        self.has_route_records = self.records.has_prefix(ROUTED);
        let own = gateways.own();
        let sets = gateways.sets(&own);
        let of_sets = sets.iter().filter(|set| set.is_allowed);
        let of_sets = of_sets.map(|ListenerSetView { gateway, root, .. }| (gateway, &root.metadata));
        let mut listeners = Listeners::new();
        for (gateway, root) in own.iter().map(|gateway| (gateway.as_ref(), &gateway.metadata)).chain(of_sets) {
            let (meta, all) = (&gateway.metadata, &gateway.spec.listeners);
            self.use_ports(all.iter().filter_map(listener_port), root);
            let hosts = all.iter().filter_map(|listener| listener.hostname.as_ref());
            self.claim_as(Usage::Listens, hosts, meta, &BTreeSet::new());
            let namespace = meta.namespace.as_deref().unwrap_or_default();
            self.gateway_namespaces.insert(namespace.to_owned());
            listeners.entry((namespace, meta.name.as_deref().unwrap_or_default())).or_default().extend(all);
        }
        for route in gateways.route_views() {
            self.claim_route_hosts(gateways, &route, &listeners);
        }
    }

    fn claim_route_hosts(&mut self, gateways: &Gateways, route: &RouteView<'_>, listeners: &Listeners<'_>) {
        let home = route.meta.namespace.as_deref().unwrap_or_default();
        let is_solver = is_solver_route(route);
        let mut through = BTreeSet::new();
        for parent in route.parents {
            let gateway = parent.namespace.as_deref().unwrap_or(home);
            let Some(all) = listeners.get(&(gateway, parent.name.as_str())) else { continue };
            through.insert(gateway.to_owned());
            if !self.charge(home, all.len() * (1 + route.hosts.len())) {
                return;
            }
            for listener in all.iter().filter(|listener| routes_by_host(listener, parent)) {
                if route.hosts.is_empty() && listener.hostname.as_ref().is_none_or(String::is_empty) {
                    // The Gateway's namespace counts. See `RouteView::precedence`.
                    self.add_use(ANY_HOST, &ObjectMeta { namespace: Some(gateway.to_owned()), ..route.meta.clone() });
                }
                for host in gateways.hosts_through(route, listener, gateway) {
                    if !self.charge(home, host_cost(&host) + all.len()) {
                        return;
                    }
                    if is_solver {
                        self.add_solver_claim(&host, home, gateway, ClaimKind::new(route, listener, &host));
                    } else if gateway != home || route.has_backends() {
                        self.add_route_claim(&host, route.meta, gateway, ClaimKind::new(route, listener, &host));
                    }
                }
            }
        }
        // A Gateway's redirect from HTTP to HTTPS must not keep the host from the routes of its HTTPS listener.
        let is_redirect = !route.has_backends() && through.iter().all(|gateway| gateway == home);
        if is_solver {
            self.charge_hosts(route.hosts.iter(), route.meta);
        } else if !through.is_empty() {
            let usage = if is_redirect { Usage::Listens } else { Usage::Serves };
            self.claim_as(usage, route.hosts.iter(), route.meta, &through);
        }
    }

    /// Keeps other namespaces' routes from a host that the namespace of a Gateway serves itself.
    pub(super) fn claim_from_own_listeners(&mut self, host: &str, meta: &ObjectMeta) {
        if let Some(namespace) = meta.namespace.as_ref().filter(|own| self.gateway_namespaces.contains(*own)) {
            self.add_route_claim(host, meta, namespace, ClaimKind::Exclusive);
        }
    }

    /// Lets a tenant's solver use a listener's host while no other route does. The claim is never recorded.
    fn add_solver_claim(&mut self, host: &str, namespace: &str, gateway: &str, kind: ClaimKind) {
        if namespace == gateway || namespace == ADMIN_NAMESPACE || self.is_shared(host) {
            return;
        }

        let claim = RouteClaim { gateway: gateway.to_owned(), namespace: namespace.to_owned(), kind };
        self.route_claims.entry(host.to_owned()).or_default().entry(claim).or_insert(UseOrder::LAST);
    }

    fn add_route_claim(&mut self, host: &str, meta: &ObjectMeta, gateway: &str, kind: ClaimKind) {
        if self.is_shared(host) {
            return;
        }
        let (namespace, record) =
            (meta.namespace.clone().unwrap_or_default(), |host: &str| format!("{ROUTED}{gateway}/{host}"));
        let (name, names) = (record(host), self.deciding_names(host));
        let position = if self.has_route_records || namespace == gateway {
            names.iter().filter_map(|name| self.records.position(&namespace, &record(name))).min()
        } else {
            // Earlier releases recorded only the host. For the Gateway's namespace, that may be a listener's record.
            Some(self.position(&namespace, host))
        };
        let order = self.add_use_at(position.unwrap_or(UNRECORDED), &name, meta);
        let claim = RouteClaim { gateway: gateway.to_owned(), namespace, kind };
        let known = self.route_claims.entry(host.to_owned()).or_default().entry(claim).or_insert_with(|| order.clone());
        if order < *known {
            *known = order;
        }
    }

    /// The namespaces that may route the host through the owner's Gateways, earliest first.
    pub(super) fn route_namespaces(&self, host: &str, owner: &HostOwner) -> Vec<&str> {
        let names = self.deciding_names(host);
        let through_owner = |name| {
            let claims = self.route_claims.get(name).into_iter().flatten();
            claims.filter(|(claim, _)| owner.includes(&claim.gateway))
        };
        // The first claim of each name competes, but a fallback gives way to a more specific name.
        let firsts = names.iter().filter_map(|name| through_owner(name).min_by_key(|(_, order)| *order)).enumerate();
        let firsts = firsts.filter(|(at, (claim, _))| *at == 0 || claim.kind != ClaimKind::Fallback);
        let first = firsts.map(|(_, first)| first).min_by_key(|(_, order)| *order);
        let selected = names.iter().flat_map(through_owner).filter(|(claim, _)| claim.kind == ClaimKind::Selected);
        let mut allowed: Vec<_> = selected.chain(first.filter(|_| owner.usage == Usage::Listens)).collect();
        allowed.sort_by_key(|(_, order)| *order);
        allowed.into_iter().map(|(claim, _)| claim.namespace.as_str()).collect()
    }

    /// Whether a route in `namespace` may serve the host through a Gateway in namespace `gateway`.
    pub(crate) fn may_route(&self, host: &str, namespace: &str, gateway: &str) -> bool {
        // Gateway routes write wildcards as `**` in the proxy's table.
        let host = host.replacen("**", "*", 1);
        self.owner(&host).is_none_or(|owner| {
            owner.includes(namespace)
                || (owner.includes(gateway) && self.route_namespaces(&host, owner).contains(&namespace))
        })
    }
}

#[cfg(test)]
mod tests {
    use proxy::ROUTE_NAMESPACES_ONLY;
    use proxy::internal::Table;
    use serde_json::{Value, json};

    use crate::hosts::test_cluster::Cluster;

    /// A cluster without shared hosts, and with a Gateway in `infra`.
    fn cluster(hostname: Option<&str>, namespaces: &Value) -> Cluster {
        let allowed = json!({"namespaces": namespaces});
        let listener =
            json!({"name": "http", "port": 80, "protocol": "HTTP", "hostname": hostname, "allowedRoutes": allowed});
        let mut cluster = Cluster::without_shared_hosts();
        cluster.write("Gateway", "infra", json!({"gatewayClassName": "rk", "listeners": [listener]}));
        cluster
    }

    fn all() -> Value {
        json!({"from": "All"})
    }

    /// The namespaces that have routes for the host.
    fn routed<'t>(table: &'t Table, host: &str) -> Vec<&'t str> {
        let routes = table.routes.iter().filter(|route| route.host.as_deref() == Some(host));
        let mut namespaces: Vec<_> = routes.filter_map(|route| route.owner.split('/').next()).collect();
        namespaces.sort_unstable();
        namespaces.dedup();
        namespaces
    }

    /// A route of `infra` with a backend.
    fn serve(cluster: &mut Cluster, hosts: &[&str]) -> Table {
        let rules = json!([{"backendRefs": [{"name": "web", "port": 80}]}]);
        cluster.write(
            "HTTPRoute",
            "infra",
            json!({"parentRefs": [{"name": "web"}], "hostnames": hosts, "rules": rules}),
        )
    }

    #[test]
    fn first_namespace_keeps_its_host_on_a_shared_listener() {
        for hostname in [None, Some("*.x"), Some("shop.x")] {
            let mut cluster = cluster(hostname, &all());
            cluster.route("HTTPRoute", "a", "infra", &["mine.y"]);
            cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
            for hosts in [&["shop.x"][..], &["*.x"], &[]] {
                let table = cluster.route("HTTPRoute", "a", "infra", hosts);
                assert_eq!(routed(&table, "shop.x"), ["b"], "{hostname:?} {hosts:?}");
                assert_eq!(table.hosts["shop.x"], ["b", "infra", ROUTE_NAMESPACES_ONLY], "{hostname:?} {hosts:?}");
            }
            cluster.route("HTTPRoute", "a", "infra", &["shop.x"]);
            let table = cluster.route("HTTPRoute", "b", "infra", &["other.y"]);
            assert_eq!(routed(&table, "shop.x"), ["a"], "{hostname:?}: the next namespace gets an unused host");
        }
    }

    #[test]
    fn route_without_hostnames_owns_the_host_of_its_listener() {
        let mut cluster = cluster(Some("shop.x"), &all());
        cluster.route("HTTPRoute", "b", "infra", &[]);
        assert_eq!(routed(&cluster.route("HTTPRoute", "a", "infra", &["shop.x"]), "shop.x"), ["b"]);
        assert_eq!(routed(&cluster.route("HTTPRoute", "b", "infra", &["shop.x"]), "shop.x"), ["b"]);
    }

    #[test]
    fn route_without_hostnames_gets_the_unnamed_hosts_of_a_wildcard_listener() {
        let mut cluster = cluster(Some("*.x"), &all());
        cluster.route("HTTPRoute", "a", "infra", &[]);
        let table = cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
        assert_eq!((routed(&table, "**.x"), routed(&table, "shop.x")), (vec!["a"], vec!["b"]));
        assert_eq!(table.hosts["*.x"], ["a", "infra", ROUTE_NAMESPACES_ONLY]);
        assert_eq!(table.hosts["shop.x"], ["b", "infra", ROUTE_NAMESPACES_ONLY]);
    }

    #[test]
    fn first_route_without_hostnames_keeps_a_wildcard_listener() {
        for hosts in [&[][..], &["*.x"]] {
            let mut cluster = cluster(Some("*.x"), &all());
            cluster.route("HTTPRoute", "b", "infra", &[]);
            assert_eq!(routed(&cluster.route("HTTPRoute", "a", "infra", hosts), "**.x"), ["b"], "{hosts:?}");
            assert_eq!(routed(&cluster.route("HTTPRoute", "c", "infra", &["shop.x"]), "shop.x"), ["c"], "{hosts:?}");
        }
    }

    #[test]
    fn refused_use_of_a_host_gives_no_precedence() {
        let mut cluster = cluster(Some("*.x"), &all());
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
        cluster.write("Gateway", "a", json!({"gatewayClassName": "rk", "listeners": [listener]}));
        cluster.write("Ingress", "a", json!({"rules": [{"host": "*.x"}]}));
        cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
        assert_eq!(routed(&cluster.route("HTTPRoute", "a", "infra", &["shop.x"]), "shop.x"), ["b"]);
    }

    #[test]
    fn refused_hosts_take_no_space_of_their_owner() {
        let mut cluster = cluster(Some("*.x"), &all());
        let table = cluster.route("Ingress", "a", "", &["one.x", "two.one.x"]);
        assert_eq!(table.hosts.keys().filter(|host| host.ends_with(".x")).collect::<Vec<_>>(), ["*.x"]);
    }

    #[test]
    fn namespace_with_too_many_hosts_is_refused_alone() {
        let mut cluster = cluster(None, &all());
        cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
        cluster.route("Ingress", "a", "", &["own.x"]);
        let hosts: Vec<String> = (0..2000).map(|at| format!("{}{at}", "a.".repeat(120))).collect();
        let table = cluster.route("HTTPRoute", "a", "infra", &hosts.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(table.routes.iter().map(|route| route.owner.as_str()).collect::<Vec<_>>(), ["b/web"]);
    }

    #[test]
    fn listener_for_one_host_shares_it_between_the_selected_namespaces() {
        let selected = json!({"from": "Selector", "selector": {"matchLabels": {"tenant": "true"}}});
        for (hostname, wanted) in [("shop.x", &["a", "b"][..]), ("*.x", &["a"])] {
            let mut cluster = cluster(Some(hostname), &selected);
            cluster.route("HTTPRoute", "unselected", "infra", &["shop.x"]);
            cluster.route("HTTPRoute", "a", "infra", &["shop.x"]);
            assert_eq!(routed(&cluster.route("HTTPRoute", "b", "infra", &["shop.x"]), "shop.x"), wanted, "{hostname}");
        }
    }

    #[test]
    fn namespace_of_the_gateway_keeps_the_hosts_that_it_serves_first() {
        for hostname in [None, Some("*.x"), Some("shop.x")] {
            let mut cluster = cluster(hostname, &all());
            serve(&mut cluster, &["shop.x"]);
            let table = cluster.route("HTTPRoute", "a", "infra", &["shop.x"]);
            assert_eq!(routed(&table, "shop.x"), ["infra"], "{hostname:?}");
        }
    }

    #[test]
    fn redirects_and_later_routes_of_the_gateway_leave_the_host_to_its_namespace() {
        for hostname in [None, Some("*.x"), Some("shop.x")] {
            let mut cluster = cluster(hostname, &all());
            cluster.route("HTTPRoute", "infra", "infra", &["shop.x"]);
            let table = cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
            assert_eq!(routed(&table, "shop.x"), ["b", "infra"], "{hostname:?}");
        }
        // cert-manager adds such a route for each renewal.
        for hostname in [None, Some("*.x"), Some("shop.x")] {
            let mut cluster = cluster(hostname, &all());
            cluster.route("HTTPRoute", "b", "infra", &["shop.x"]);
            assert_eq!(routed(&serve(&mut cluster, &["shop.x"]), "shop.x"), ["b", "infra"], "{hostname:?}");
        }
    }
}
