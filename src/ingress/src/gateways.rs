//! Compiles Gateways and their routes into the proxy's table, and computes their status. It does no I/O.
//!
//! All Gateways share the nodes' ports: 80 is for HTTP, 443 for HTTPS and TLS, and any other port uses the protocol of
//! the namespace that used it first.

mod addresses;
mod attach;
mod backend_tls;
mod ca_certificates;
mod certificates;
mod conflicts;
mod filters;
mod frontend_validation;
mod gateway_spec;
mod grpc;
mod listener_ports;
mod listener_sets;
mod listeners;
mod route_kinds;
mod route_view;
mod rules;
mod status;

pub use crate::compat::in_gateways::*;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::{
    BackendTLSPolicy, GROUP, GRPCRoute, Gateway, GatewayClass, HTTPRoute, Listener, ListenerSet, Reference,
    ReferenceGrant, TCPRoute, TLSRoute, UDPRoute,
};
use proxy::Certificate;
use serde_json::{Value, json};

use self::addresses::GatewayBinding;
pub use self::addresses::{gateway_service_name, requested_addresses};
use self::backend_tls::Policies;
use self::certificates::certificates;
use self::gateway_spec::Refusal;
pub use self::listener_ports::ReservedPorts;
pub(super) use self::listener_sets::ListenerSetView;
pub(super) use self::route_view::{RouteRules, RouteView};
use self::rules::Problem;
pub(super) use self::rules::{Share, split};
use self::status::{accepted, condition, gateway_status, is_condition_true};
use super::compile::{CompileInputs, age};
use super::namespace_budgets::TOO_LARGE;
use super::reference_grants::permit;
use super::table_entries::{TableEntries, TableEntry};

pub const CONTROLLER: &str = "rk.io/gateway";

const UNAVAILABLE: &str = "PortUnavailable";
const NOT_VALID: &str = "ListenersNotValid";
const HOST_TAKEN: &str = "HostTaken";
const HOST_TAKEN_MESSAGE: &str = "another namespace used this host or its domain first; an administrator can share it with the IngressClass \
     annotation rk.io/shared-hosts";

/// The Gateway API objects, and the objects that they refer to other than Services and Secrets.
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
    pub own_ports: ReservedPorts,
    /// Whether each Gateway gets its own address from the load balancer pool.
    pub pool: bool,
}

/// The desired status of an object. The status writer adds timestamps and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StatusUpdate {
    /// `GatewayClass`, `Gateway`, `BackendTLSPolicy` or a route kind.
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    /// Distinguishes a recreated object with the same name, which has no status yet.
    pub uid: Option<String>,
    pub status: Value,
    /// The ports of a Gateway's listeners, in the order of the status.
    pub ports: Vec<i32>,
    /// The addresses that a Gateway requests. Empty means any.
    pub addresses: Vec<String>,
    /// The Gateway's dedicated addresses, if Gateways get them.
    pub own: Option<Vec<String>>,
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

    /// The status of rk's GatewayClasses.
    pub fn accepted(&self) -> Vec<StatusUpdate> {
        self.own_classes().map(|class| accepted(class)).collect()
    }

    /// The Gateways that rk serves, oldest first.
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
            let all = certificates(gateway).chain(gateway_spec::client_certificate(gateway));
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

    /// Whether an object may refer to another: in its own namespace, or where a ReferenceGrant permits it.
    fn permits(&self, kind: &str, home: &str, target: &str, to: &Reference) -> bool {
        let namespace = to.namespace.as_deref().unwrap_or(home);
        permit(&self.grants, (GROUP, kind, home), ("", target, namespace, &to.name))
    }

    /// Returns the table entries and status updates of rk's Gateways.
    pub(crate) fn compile_routes(&self, inputs: &CompileInputs<'_>) -> (TableEntries, Vec<StatusUpdate>) {
        let mut pieces = TableEntries::new();
        let mut findings = self.accepted();
        let (gateways, mut owners) = (self.own(), Vec::new());
        let (seats, sets) = (self.bindings(&gateways, inputs), self.sets(&gateways));
        for (at, (gateway, binding)) in gateways.iter().copied().zip(&seats).enumerate() {
            // An empty entry opens the ports even if there are no routes.
            pieces.insert(format!("route/{}/gateway", age(&gateway.metadata)), TableEntry::Routes(Vec::new()));
            owners.push(ListenerOwner { kind: "Gateway", gateway, root: gateway, at, binding });
        }
        for ListenerSetView { gateway, root, at, .. } in sets.iter().filter(|set| set.is_allowed) {
            owners.push(ListenerOwner { kind: "ListenerSet", gateway, root, at: *at, binding: &seats[*at] });
        }
        let (listeners, entrances) = self.resolve_listeners(&owners, inputs, &mut pieces);
        if !entrances.http_ports.is_empty() {
            pieces.insert("doors".to_owned(), TableEntry::Doors(entrances.http_ports));
        }
        pieces.extend(addresses::redirected_addresses(&listeners));
        pieces.extend(addresses::listener_placeholders(&listeners, inputs));
        let identities = seats.iter().filter_map(|binding| binding.identity.clone()).collect();
        let mut by_owner: HashMap<_, Vec<usize>> = HashMap::new();
        for (at, listener) in listeners.iter().enumerate() {
            by_owner.entry(names(&listener.gateway.metadata)).or_default().push(at);
        }
        let scene = ListenerIndex { listeners, by_owner, policies: Policies::new(&self.policies), identities };
        let mut guests: Vec<_> = self.route_views().collect();
        guests.sort_by_cached_key(|guest| age(guest.meta));
        let mut entered = self.assign_route_kinds(&guests, &scene, inputs.hosts);
        for guest in &guests {
            findings.extend(self.attach(guest, &scene, inputs, &mut pieces, &mut entered));
        }
        let of_sets: Vec<StatusUpdate> =
            sets.iter().map(|set| listener_sets::listener_set_status(set, &seats[set.at], &scene, &entered)).collect();
        let mut counts = vec![0; gateways.len()];
        let attached =
            sets.iter().zip(&of_sets).filter(|(_, report)| is_condition_true(&report.status["conditions"], "Accepted"));
        attached.for_each(|(set, _)| counts[set.at] += 1);
        for ((gateway, binding), count) in gateways.iter().copied().zip(&seats).zip(counts) {
            let own = self.pool.then(|| binding.own.iter().map(ToString::to_string).collect());
            let mut finding = StatusUpdate { own, ..gateway_status(("Gateway", gateway), binding, &scene, &entered) };
            if count > 0 {
                finding.status["attachedListenerSets"] = json!(count);
            }
            findings.push(finding);
        }
        findings.extend(of_sets);
        findings.extend(self.policy_statuses(&scene.policies, &entered.reached, inputs));
        (pieces, findings)
    }
}

/// The listeners, policies and client certificates that routes attach to.
struct ListenerIndex<'a> {
    listeners: Vec<ResolvedListener<'a>>,
    /// The indexes of the listeners of each namespace and name.
    by_owner: HashMap<(String, String), Vec<usize>>,
    policies: Policies<'a>,
    /// The client certificates that Gateways present to backends, by Gateway.
    identities: BTreeMap<String, Certificate>,
}

impl<'a> ListenerIndex<'a> {
    /// The listeners of a Gateway or ListenerSet, with their indexes.
    fn listeners_of(&self, kind: &str, owner: &(String, String)) -> Vec<(usize, &ResolvedListener<'a>)> {
        let all = self.by_owner.get(owner).into_iter().flatten().map(|at| (*at, &self.listeners[*at]));
        all.filter(|(_, listener)| listener.kind == kind).collect()
    }
}

/// The owner of a listener: a Gateway, or a ListenerSet that belongs to the Gateway `root`.
#[derive(Clone, Copy)]
struct ListenerOwner<'a> {
    kind: &'static str,
    gateway: &'a Gateway,
    root: &'a Gateway,
    /// The index of `root` among rk's Gateways.
    at: usize,
    binding: &'a GatewayBinding,
}

/// A listener with its references resolved.
struct ResolvedListener<'a> {
    kind: &'static str,
    gateway: &'a Gateway,
    root: &'a Gateway,
    binding: &'a GatewayBinding,
    listener: &'a Listener,
    /// Whether the proxy terminates TLS.
    terminates_tls: bool,
    /// The table key of the client certificate settings.
    clients: Option<String>,
    /// Whether clients are asked for a certificate, but accepted without a valid one.
    is_insecure: bool,
    refused: Option<Refusal>,
    unresolved: Option<Problem>,
    /// The route kinds that may attach.
    kinds: Vec<&'static str>,
}

/// Tests with a Gateway in namespace `infra` and routes in `shop`, which has the Services `old` and `new`.
#[cfg(test)]
mod tests {
    pub(super) use super::*;
    pub(super) use crate::hosts::Hosts;
    pub(super) use crate::namespace_budgets::Budgets;
    pub(super) use k8s_openapi::api::core::v1::{ConfigMap, Service};
    pub(super) use k8s_openapi::api::networking::v1::Ingress;
    pub(super) use objects::endpoints::SlicesByService;
    pub(super) use objects::load_balancers::{CONDITION, REASON_POOL_ADDRESS};
    pub(super) use proxy::internal::Route;
    pub(super) use proxy::{L4Protocol, PathRule, Protocol, Tunnel};
    pub(super) use serde::de::DeserializeOwned;

    pub(super) fn object<T: DeserializeOwned>(value: Value) -> Arc<T> {
        Arc::new(serde_json::from_value(value).unwrap())
    }

    pub(super) fn world(listener: Value, route: Value) -> Gateways {
        let refs = json!([{"name": "main", "namespace": "infra"}]);
        let mut spec = json!({"parentRefs": refs});
        spec.as_object_mut().unwrap().extend(route.as_object().unwrap().clone());
        let class = json!({"metadata": {"name": "rk", "annotations": {"rk.io/ports": "8080"}}, "spec": {"controllerName": CONTROLLER}});
        let gateway = json!({"gatewayClassName": "rk", "listeners": [listener]});
        Gateways {
            classes: vec![object(class)],
            gateways: vec![object(json!({"metadata": {"namespace": "infra", "name": "main"}, "spec": gateway}))],
            routes: vec![object(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))],
            ..Gateways::default()
        }
    }

    pub(super) fn compiled(gateways: &Gateways) -> (Vec<Route>, Vec<StatusUpdate>) {
        compiled_beside(gateways, &[])
    }

    pub(super) fn compiled_beside(gateways: &Gateways, ingresses: &[Arc<Ingress>]) -> (Vec<Route>, Vec<StatusUpdate>) {
        let (pieces, findings) = compile_all(gateways, ingresses);
        let routes = pieces.into_values().flat_map(|piece| match piece {
            TableEntry::Routes(routes) => routes,
            _ => Vec::new(),
        });
        (routes.collect(), findings)
    }

    /// The addresses of the Gateways' Services, by Gateway UID.
    pub(super) const OWN: [(&str, &str); 2] = [("one", "192.0.2.240"), ("two", "192.0.2.241")];

    pub(super) fn compile_all(gateways: &Gateways, ingresses: &[Arc<Ingress>]) -> (TableEntries, Vec<StatusUpdate>) {
        compile_with_budgets(Budgets::default(), gateways, ingresses)
    }

    pub(super) fn compile_with_budgets(
        budgets: Budgets,
        gateways: &Gateways,
        ingresses: &[Arc<Ingress>],
    ) -> (TableEntries, Vec<StatusUpdate>) {
        let service: Arc<Service> = object(json!({"spec": {"ports": [{"name": "web", "port": 80}]}}));
        let entrance = |name: &str| {
            let (_, ip) = OWN.into_iter().find(|(id, _)| name.strip_prefix("gateway-") == Some(*id))?;
            let condition = json!({"type": CONDITION, "status": "True", "reason": REASON_POOL_ADDRESS, "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
            let status = json!({"loadBalancer": {"ingress": [{"ip": ip}]}, "conditions": [condition]});
            Some(object(json!({ "status": status })))
        };
        let pem = authority();
        let map = |name: &str| -> Option<Arc<ConfigMap>> {
            let text = if name == "ca" { pem.as_str() } else { "rubbish" };
            (name != "gone").then(|| object(json!({"data": {"ca.crt": text}})))
        };
        let around = CompileInputs {
            classes: &[],
            service: &|_, name| match name {
                "old" | "new" => Some(Arc::clone(&service)),
                _ => entrance(name),
            },
            slices: SlicesByService::new(&[]),
            secret: &|_, _| None,
            config_map: &|_, name| map(name),
            grants: &gateways.grants,
            hosts: &Hosts::new(ingresses, &[], gateways),
            traefik: &crate::traefik::Traefik::default(),
            budgets,
        };
        gateways.compile_routes(&around)
    }

    pub(super) fn authority() -> String {
        pki::Ca::from_pem(&pki::Ca::generate("test", jiff::Timestamp::now()).unwrap()).unwrap().cert_pem().to_owned()
    }

    pub(super) fn http(from: &str) -> Value {
        json!({"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": from}}})
    }

    /// The reasons in the status of the route.
    pub(super) fn reasons(findings: &[StatusUpdate]) -> Vec<&str> {
        reasons_of("HTTPRoute", findings)
    }

    pub(super) fn reasons_of<'f>(kind: &str, findings: &'f [StatusUpdate]) -> Vec<&'f str> {
        let route = findings.iter().find(|finding| finding.kind == kind).unwrap();
        let conditions = route.status["parents"][0]["conditions"].as_array().unwrap();
        conditions.iter().map(|condition| condition["reason"].as_str().unwrap()).collect()
    }

    #[test]
    fn distributes_requests_by_weight() {
        let backends = json!([{"name": "old", "port": 80, "weight": 9}, {"name": "new", "port": 80}]);
        let path = json!({"type": "PathPrefix", "value": "/a"});
        let rules = json!([{"matches": [{"path": path}], "backendRefs": backends}]);
        let (routes, findings) = compiled(&world(http("All"), json!({"hostnames": ["shop.example"], "rules": rules})));
        assert_eq!(reasons(&findings), ["Accepted", "ResolvedRefs"]);
        let main = routes.iter().find(|route| route.canary.is_none()).unwrap();
        let other = routes.iter().find(|route| route.canary.is_some()).unwrap();
        assert_eq!((main.backend.as_str(), &main.path), ("backend/shop/new/80", &PathRule::Prefix("/a".to_owned())));
        let canary = other.canary.as_ref().unwrap();
        assert_eq!((other.backend.as_str(), canary.weight, canary.total), ("backend/shop/old/80", 9, 10));
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        assert_eq!(gateway.status["listeners"][0]["attachedRoutes"], 1);
    }

    #[test]
    fn route_status_explains_why_it_is_not_served() {
        let rules = |name: &str| json!({"rules": [{"backendRefs": [{"name": name, "port": 80}]}]});
        let tcp = json!({"name": "sctp", "port": 9000, "protocol": "SCTP"});
        for (listener, route, wanted) in [
            (http("Same"), rules("old"), ["NotAllowedByListeners", "ResolvedRefs"]),
            (tcp, rules("old"), ["NoMatchingParent", "ResolvedRefs"]),
            (http("All"), rules("gone"), ["Accepted", "BackendNotFound"]),
        ] {
            assert_eq!(reasons(&compiled(&world(listener, route)).1), wanted);
        }
    }

    #[test]
    fn cross_namespace_references_need_a_grant() {
        let backends = json!([{"name": "old", "namespace": "other", "port": 80}]);
        let mut world = world(http("All"), json!({"rules": [{"backendRefs": backends}]}));
        assert_eq!(reasons(&compiled(&world).1), ["Accepted", "RefNotPermitted"]);
        let from = json!([{"group": GROUP, "kind": "HTTPRoute", "namespace": "shop"}]);
        let spec = json!({"from": from, "to": [{"group": "", "kind": "Service"}]});
        world.grants.push(object(json!({"metadata": {"namespace": "other", "name": "g"}, "spec": spec})));
        assert_eq!(reasons(&compiled(&world).1), ["Accepted", "ResolvedRefs"]);
    }

    #[test]
    fn reports_every_dropped_rule() {
        let rules = json!([
            {"backendRefs": [{"name": "old", "port": 80}]},
            {"filters": [{"type": "ExternalAuth"}]},
            {"sessionPersistence": {"type": "Header"}},
        ]);
        let (_, findings) = compiled(&world(http("All"), json!({"rules": rules})));
        let route = findings.iter().find(|finding| finding.kind == "HTTPRoute").unwrap();
        let message = route.status["parents"][0]["conditions"][1]["message"].as_str().unwrap();
        let parts: Vec<_> = message.split("; ").map(|part| part.split(':').next().unwrap()).collect();
        assert_eq!(parts, ["Dropped Rule 1", "Dropped Rule 2"], "{message}");
    }

    #[test]
    fn retry_attempts_are_capped() {
        let retry = |wanted: Value| {
            let rule = json!({"retry": wanted, "backendRefs": [{"name": "old", "port": 80}]});
            let (routes, _) = compiled(&world(http("All"), json!({"rules": [rule]})));
            let retry = routes[0].options.retry.clone().unwrap();
            (retry.codes, retry.attempts, retry.pause)
        };
        assert_eq!(retry(json!({"codes": [500], "attempts": 3, "backoff": "1s"})), (vec![500], 3, 1000));
        assert_eq!(retry(json!({"attempts": 1_000_000})), (Vec::new(), 10, 25));
    }

    #[test]
    fn session_persistence_uses_a_cookie() {
        let session =
            json!({"sessionName": "mine", "absoluteTimeout": "1h", "cookieConfig": {"lifetimeType": "Permanent"}});
        let one = json!({"name": "old", "port": 80});
        let compile = |backends: Value| {
            let rule = json!({"sessionPersistence": session, "backendRefs": backends});
            let (routes, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
            (routes[0].options.affinity.clone(), reasons(&findings)[0].to_owned())
        };
        let (affinity, reason) = compile(json!([one]));
        let affinity = affinity.unwrap();
        assert_eq!((affinity.cookie.as_str(), affinity.max_age, reason.as_str()), ("mine", Some(3600), "Accepted"));
        assert_eq!(compile(json!([one, one])), (None, "UnsupportedValue".to_owned()));
    }

    #[test]
    fn reports_invalid_patterns() {
        for (pattern, wanted) in
            [("a+", "Accepted"), ("(", "UnsupportedValue"), ("(?:a{999}){999}", "UnsupportedValue")]
        {
            let headers = json!([{"type": "RegularExpression", "name": "version", "value": pattern}]);
            let rule = json!({"matches": [{"headers": headers}], "backendRefs": [{"name": "old", "port": 80}]});
            let (_, findings) = compiled(&world(http("All"), json!({"rules": [rule]})));
            assert_eq!(reasons(&findings), [wanted, "ResolvedRefs"], "{pattern}");
        }
    }

    /// The spec of a route in namespace `shop`.
    pub(super) fn within(mut spec: Value) -> Value {
        spec["parentRefs"] = json!([{"name": "main", "namespace": "infra"}]);
        json!({"metadata": {"namespace": "shop", "name": "other"}, "spec": spec})
    }

    #[test]
    fn grpc_routes_use_http2_backends() {
        let rules = json!([
            {"matches": [{"method": {"service": "Cart", "method": "Add"}}], "backendRefs": [{"name": "old", "port": 80}]},
            {"backendRefs": [{"name": "gone", "port": 80}]},
        ]);
        let mut world = world(http("All"), json!({"hostnames": ["shop.example"], "rules": [{}]}));
        world.grpc_routes.push(object(within(json!({"hostnames": ["grpc.example"], "rules": rules}))));
        let (routes, findings) = compiled(&world);
        assert_eq!(reasons_of("GRPCRoute", &findings), ["Accepted", "BackendNotFound"]);
        assert_eq!((&routes[0].path, routes[0].protocol), (&PathRule::Exact("/Cart/Add".to_owned()), Protocol::H2c));
        assert_eq!(routes[1].backend, "backend/none", "clients are told that nobody is there");
        assert_eq!(reasons(&findings)[0], "Accepted");
        world.grpc_routes = vec![object(within(json!({"hostnames": ["shop.example"]})))];
        assert_eq!(reasons(&compiled(&world).1)[0], "HostnameConflict", "one kind of routes has a host");
    }

    #[test]
    fn tls_routes_split_connections_among_backends() {
        let allowed = json!({"namespaces": {"from": "All"}});
        let listener = json!({"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}, "allowedRoutes": allowed});
        let mut world = world(listener, json!({"rules": [{}]}));
        let backends = json!([{"name": "old", "port": 80, "weight": 3}, {"name": "gone", "port": 80}]);
        let route = json!({"hostnames": ["*.db.example"], "rules": [{"backendRefs": backends}]});
        world.tls_routes.push(object(within(route)));
        let (pieces, findings) = compile_all(&world, &[]);
        assert_eq!(reasons_of("TLSRoute", &findings), ["Accepted", "BackendNotFound"]);
        assert_eq!(reasons(&findings)[0], "NotAllowedByListeners");
        let backends = vec![("backend/shop/old/80".to_owned(), 3), (String::new(), 1)];
        let namespaces = vec!["shop".to_owned(), "infra".to_owned()];
        let host = Some("**.db.example".to_owned());
        let tunnel =
            Tunnel { port: None, addresses: None, host, namespaces, ends_tls: false, bare: None, backends, gate: None };
        assert!(pieces.values().any(|piece| *piece == TableEntry::Tunnels(vec![tunnel.clone()])), "{pieces:?}");
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        assert_eq!(gateway.status["listeners"][0]["supportedKinds"], json!([{"group": GROUP, "kind": "TLSRoute"}]));
    }

    #[test]
    fn listeners_open_dedicated_ports() {
        let mut listener = http("All");
        listener["port"] = json!(8080);
        let gateways = world(listener, json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
        let (pieces, findings) = compile_all(&gateways, &[]);
        assert!(pieces.values().any(|piece| *piece == TableEntry::Doors([(8080, false)].into())));
        let port = |piece: &TableEntry| {
            if let TableEntry::Routes(routes) = piece { routes.first()?.conditions.port } else { None }
        };
        assert_eq!(pieces.values().find_map(port), Some(8080));
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        let accepted = |finding: &StatusUpdate| {
            let condition = &finding.status["listeners"][0]["conditions"][0];
            (condition["status"].clone(), condition["reason"].clone())
        };
        assert_eq!(accepted(&gateway.with_unavailable_ports(&[80].into())), (json!("True"), json!("Accepted")));
        assert_eq!(accepted(&gateway.with_unavailable_ports(&[8080].into())), (json!("False"), json!(UNAVAILABLE)));
    }

    #[test]
    fn route_cannot_take_host_of_another_namespace() {
        let mut world = world(http("All"), json!({"hostnames": ["shop.example"], "rules": [{}]}));
        let made = |namespace: &str, year: u16| json!({"namespace": namespace, "name": "web", "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
        let route = Arc::make_mut(&mut world.routes[0]);
        route.metadata = serde_json::from_value(made("shop", 2026)).unwrap();
        let spec = json!({"rules": [{"host": "shop.example"}]});
        for (namespace, year, wanted) in [
            ("other", 2025, "HostTaken"),
            ("other", 2027, "Accepted"),
            ("shop", 2025, "Accepted"),
            ("infra", 2025, "HostTaken"),
            ("infra", 2027, "Accepted"),
        ] {
            let ingress = object(json!({"metadata": made(namespace, year), "spec": spec}));
            let (routes, findings) = compiled_beside(&world, &[ingress]);
            assert_eq!(
                (reasons(&findings)[0], routes.is_empty()),
                (wanted, wanted == "HostTaken"),
                "{namespace} {year}"
            );
        }
    }

    #[test]
    fn rejects_route_that_exceeds_the_budget() {
        let hosts: Vec<String> = (0..16).map(|at| format!("{at}.example")).collect();
        let matches: Vec<Value> = (0..64).map(|at| json!({"path": {"value": format!("/{at}")}})).collect();
        let backends: Vec<Value> = (0..16).map(|_| json!({"name": "old", "port": 80})).collect();
        let rules = vec![json!({"matches": matches, "backendRefs": backends}); 16];
        let (routes, findings) = compiled(&world(http("All"), json!({"hostnames": hosts, "rules": rules})));
        assert_eq!((routes.len(), reasons(&findings)), (0, vec!["Accepted", TOO_LARGE]));
    }

    #[test]
    fn a_gateway_is_accepted_if_one_of_its_listeners_is() {
        let odd = json!({"name": "odd", "port": 1111, "protocol": "ODD"});
        let of = |listeners: Value, more: Value| {
            let mut world = world(http("All"), json!({"rules": [{}]}));
            let mut spec = json!({"gatewayClassName": "rk", "listeners": listeners});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            world.gateways = vec![object(json!({"metadata": {"namespace": "infra", "name": "main"}, "spec": spec}))];
            compiled(&world).1.into_iter().find(|finding| finding.kind == "Gateway").unwrap()
        };
        let report = |status: &Value| {
            let text = |at: usize, key: &str| status["conditions"][at][key].as_str().unwrap().to_owned();
            [text(0, "status"), text(0, "reason"), text(1, "status"), text(1, "reason")]
        };
        assert_eq!(report(&of(json!([odd]), json!({})).status), ["False", "ListenersNotValid", "False", "Invalid"]);
        let both = of(json!([http("All"), odd]), json!({"addresses": [{"value": "10.0.0.1"}]}));
        assert_eq!(report(&both.status), ["True", "ListenersNotValid", "True", "Programmed"]);
        assert_eq!(
            report(&both.with_unavailable_ports(&[80].into()).status),
            ["False", "ListenersNotValid", "False", "Invalid"]
        );
        assert_eq!(
            both.status_with_addresses(&["10.0.0.1", "10.0.0.2"])["addresses"],
            json!([{"type": "IPAddress", "value": "10.0.0.1"}])
        );
        assert_eq!(report(&both.status_with_addresses(&["10.0.0.2"]))[2..], ["False", "AddressNotUsable"]);
        let parameters = json!({"infrastructure": {"parametersRef": {"group": "a.b", "kind": "C", "name": "d"}}});
        assert_eq!(
            report(&of(json!([http("All")]), parameters).status),
            ["False", "InvalidParameters", "False", "Invalid"]
        );
    }

    #[test]
    fn most_specific_listener_gets_the_request() {
        let mut gateways = world(http("All"), json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]}));
        let hosts = [("any", ""), ("wide", "*.Shop.example"), ("near", "a.shop.example"), ("tls", "b.shop.example")];
        let listener = |(name, host): (&str, &str)| {
            let (port, protocol) = if name == "tls" { (443, "HTTPS") } else { (80, "HTTP") };
            json!({"name": name, "hostname": host, "port": port, "protocol": protocol, "allowedRoutes": {"namespaces": {"from": "All"}}})
        };
        let spec = json!({"gatewayClassName": "rk", "listeners": hosts.map(listener)});
        gateways.gateways = vec![object(json!({"metadata": {"namespace": "infra", "name": "main"}, "spec": spec}))];
        let (routes, _) = compiled(&gateways);
        let except = |host: Option<&str>| -> &[String] {
            &routes.iter().find(|route| route.host.as_deref() == host).unwrap().conditions.except
        };
        assert_eq!(except(None), ["**.shop.example", "a.shop.example"]);
        assert_eq!(except(Some("**.shop.example")), ["a.shop.example"]);
        assert!(except(Some("a.shop.example")).is_empty());
    }

    #[test]
    fn invalid_selector_matches_nothing_and_keeps_gateway() {
        for (value, wanted) in [(json!("web"), "Accepted"), (json!(5), "NotAllowedByListeners")] {
            let mut listener = http("Selector");
            listener["allowedRoutes"]["namespaces"]["selector"] = json!({"matchLabels": {"tier": value}});
            let mut world = world(listener, json!({"rules": [{}]}));
            world.namespaces.push(object(json!({"metadata": {"name": "shop", "labels": {"tier": "web"}}})));
            assert_eq!(reasons(&compiled(&world).1)[0], wanted);
        }
    }

    #[test]
    fn a_route_that_names_a_listener_twice_counts_once() {
        let mut world = world(http("All"), json!({"rules": [{}]}));
        let own = json!({"name": "main", "namespace": "infra"});
        let section = json!({"name": "main", "namespace": "infra", "sectionName": "http"});
        let spec = json!({"parentRefs": [own, section], "rules": [{}]});
        world.routes = vec![object(json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec}))];
        let (_, findings) = compiled(&world);
        let gateway = findings.iter().find(|finding| finding.kind == "Gateway").unwrap();
        assert_eq!(gateway.status["listeners"][0]["attachedRoutes"], 1);
    }

    #[test]
    fn tcp_and_udp_routes_reach_their_backends() {
        let allowed = json!({"namespaces": {"from": "All"}});
        let listener =
            |protocol: &str| json!({"name": protocol, "port": 8080, "protocol": protocol, "allowedRoutes": allowed});
        let mut world = world(listener("TCP"), json!({"rules": [{}]}));
        let mut gateway = Gateway::clone(&world.gateways[0]);
        gateway.spec.listeners.push(serde_json::from_value(listener("UDP")).unwrap());
        world.gateways = vec![Arc::new(gateway)];
        let rules = || json!({"rules": [{"backendRefs": [{"name": "old", "port": 80}]}]});
        world.tcp_routes.push(object(within(rules())));
        world.udp_routes.push(object(within(rules())));
        let (pieces, findings) = compile_all(&world, &[]);
        assert_eq!(reasons_of("TCPRoute", &findings), ["Accepted", "ResolvedRefs"]);
        assert_eq!(reasons_of("UDPRoute", &findings), ["Accepted", "ResolvedRefs"]);
        let tunnels =
            pieces.values().filter_map(|piece| if let TableEntry::Tunnels(all) = piece { all.first() } else { None });
        let found: Vec<_> = tunnels.map(|tunnel| (tunnel.port, tunnel.bare, tunnel.backends[0].0.as_str())).collect();
        let to = |kind| (Some(8080), Some(kind), "backend/shop/old/80");
        assert_eq!(found, [to(L4Protocol::Tcp), to(L4Protocol::Udp)]);
        assert!(pieces.values().any(|piece| *piece == TableEntry::Doors([(8080, false)].into())));
    }

    #[test]
    fn recreated_object_gets_a_new_status() {
        let report = |uid: &str| {
            let mut world = world(http("All"), json!({"rules": [{}]}));
            Arc::make_mut(&mut world.routes[0]).metadata.uid = Some(uid.to_owned());
            compiled(&world).1
        };
        assert_eq!(report("a"), report("a"));
        assert_ne!(report("a"), report("b"));
    }
}
