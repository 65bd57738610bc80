//! The informers that the Ingress controller reads. Each change that can affect the table wakes the given `Notify`,
//! except for the changes of EndpointSlices, which [`Sources::follow_endpoints`] handles.

use super::node_table::{TableSender, latest};
use super::used_services::UsedServices;
use super::{DEBOUNCE_DELAY, RoutingState, backends, gateway_services};
use crate::acme::{self, CHALLENGES};
use crate::compile::{CompileInputs, compile_ingresses};
use crate::gateways::Gateways;
use crate::hosts::Hosts;
use crate::hosts::records::HostRecords;
use crate::namespace_budgets::{Budgets, Patterns};
use crate::table_entries::TableEntry;
use crate::traefik::{RawIngressRoute, ServersTransport, Traefik, TraefikService};
use client::{Informer, Informers, Observed, Scope};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use objects::endpoints::SlicesByService;
use objects::gateway::{
    BackendTLSPolicy, GRPCRoute, Gateway, GatewayClass, HTTPRoute, INGRESS_DISABLED_LABEL, ListenerSet, ReferenceGrant,
    TCPRoute, TLSRoute, UDPRoute,
};
use objects::load_balancers::is_gateway_service;
use objects::traefik::{IngressRouteTCP, IngressRouteUDP, Middleware, MiddlewareTCP, TLSOption, TLSStore};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

/// How long to wait for a new informer to sync.
pub(super) const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The objects that Ingresses and Gateways reference, watched while any exist.
pub(super) struct Sources {
    informers: Informers,
    services: Informer<Service>,
    slices: Informer<EndpointSlice>,
    used_services: UsedServices,
    endpoints_changed: Arc<Notify>,
    namespaces: Informer<Namespace>,
    /// The ACME challenge responses.
    challenges: Informer<ConfigMap>,
    excluded_nodes: Informer<Node>,
    secrets: ReferencedObjects<Secret>,
    config_maps: ReferencedObjects<ConfigMap>,
    /// The compiled regular expressions of the last table.
    patterns: Patterns,
    wake: Arc<Notify>,
    _followed: [AbortOnDropHandle<()>; 5],
}

/// Namespace and name of objects.
type ObjectNames = BTreeSet<(String, String)>;

/// The referenced objects of one kind.
struct ReferencedObjects<K: Observed> {
    /// One watch for each namespace in `names`.
    all: BTreeMap<String, NamespaceWatch<K>>,
    names: Arc<watch::Sender<ObjectNames>>,
}

impl<K: Observed<DynamicType = ()>> ReferencedObjects<K> {
    fn new() -> Self {
        Self { all: BTreeMap::new(), names: Arc::default() }
    }

    /// Replaces the set of referenced objects.
    fn set_references(
        &mut self,
        names: ObjectNames,
        informers: &Informers,
        scope: fn(String) -> Scope,
        wake: &Arc<Notify>,
    ) {
        let homes: BTreeSet<String> = names.iter().map(|(namespace, _)| namespace.clone()).collect();
        self.names.send_replace(names);
        self.all.retain(|namespace, _| homes.contains(namespace));
        for home in homes {
            let names = &self.names;
            self.all
                .entry(home)
                .or_insert_with_key(|home| NamespaceWatch::new(informers, scope(home.clone()), names, wake));
        }
    }

    async fn synced(&self) {
        futures::future::join_all(self.all.values().map(|one| one.objects.synced())).await;
    }

    fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        self.all.get(namespace)?.objects.get(namespace, name)
    }
}

/// The watch of one namespace. Only changes to referenced objects cause a wake-up.
struct NamespaceWatch<K: Observed> {
    objects: Informer<K>,
    _followed: AbortOnDropHandle<()>,
    /// Dropping this stops the informer.
    _informers: Informers,
}

impl<K: Observed<DynamicType = ()>> NamespaceWatch<K> {
    fn new(informers: &Informers, scope: Scope, named: &Arc<watch::Sender<ObjectNames>>, wake: &Arc<Notify>) -> Self {
        let informers = informers.borrowed();
        let objects: Informer<K> = informers.scoped(scope);
        let (mut changes, named, wake) = (objects.subscribe(), Arc::clone(named), Arc::clone(wake));
        let followed = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(change) = changes.next().await {
                let meta = change.object().meta();
                let name = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
                if named.borrow().contains(&name) {
                    wake.notify_one();
                }
            }
        }));
        Self { objects, _followed: followed, _informers: informers }
    }
}

impl Sources {
    pub(super) fn open(informers: &Informers, wake: &Arc<Notify>) -> Self {
        let informers = informers.borrowed();
        let (services, slices): (Informer<Service>, Informer<EndpointSlice>) = (informers.of(), informers.of());
        let namespaces: Informer<Namespace> = informers.of();
        let fields = Some(format!("metadata.name={CHALLENGES}"));
        let scope = Scope { namespace: Some(acme::NAMESPACE.to_owned()), fields, labels: None };
        let challenges: Informer<ConfigMap> = informers.scoped(scope);
        let labels = Some(format!("{}={}", INGRESS_DISABLED_LABEL.0, INGRESS_DISABLED_LABEL.1));
        let excluded_nodes: Informer<Node> = informers.scoped(Scope { labels, ..Scope::default() });
        let (used_services, endpoints_changed) = (UsedServices::default(), Arc::new(Notify::new()));
        let followed = [
            used_services.notify_on_change(&services, wake),
            used_services.notify_on_change(&slices, &endpoints_changed),
            namespaces.notify_on_change(wake),
            challenges.notify_on_change(wake),
            excluded_nodes.notify_on_change(wake),
        ];
        Self {
            services,
            slices,
            used_services,
            endpoints_changed,
            namespaces,
            challenges,
            excluded_nodes,
            secrets: ReferencedObjects::new(),
            config_maps: ReferencedObjects::new(),
            patterns: Patterns::default(),
            wake: Arc::clone(wake),
            _followed: followed,
            informers,
        }
    }

    /// Sets the referenced Secrets and ConfigMaps, and waits for the informers to sync.
    pub(super) async fn set_references(&mut self, secrets: ObjectNames, config_maps: ObjectNames) {
        self.secrets.set_references(secrets, &self.informers, Scope::secrets, &self.wake);
        self.config_maps.set_references(config_maps, &self.informers, Scope::namespace, &self.wake);
        let (services, slices) = (self.services.synced(), self.slices.synced());
        tokio::join!(
            services,
            slices,
            self.namespaces.synced(),
            self.challenges.synced(),
            self.excluded_nodes.synced()
        );
        let named = futures::future::join(self.secrets.synced(), self.config_maps.synced());
        // An informer that syncs later triggers another run.
        tokio::time::timeout(SYNC_TIMEOUT, named).await.ok();
    }

    pub(super) fn compile(
        &mut self,
        served: &[Arc<Ingress>],
        classes: &[Arc<IngressClass>],
        gateways: &Gateways,
        traefik: &Traefik,
        records: HostRecords,
    ) -> RoutingState {
        let hosts = Hosts::from_records(records, served, classes, gateways).with_traefik(traefik);
        self.used_services.reset();
        let (slices, used) = (self.slices.list(), RefCell::new(ObjectNames::new()));
        let around = CompileInputs {
            classes,
            service: &|namespace, name| {
                used.borrow_mut().insert((namespace.to_owned(), name.to_owned()));
                self.services.get(namespace, name)
            },
            slices: SlicesByService::new(&slices),
            secret: &|namespace, name| self.secrets.get(namespace, name),
            config_map: &|namespace, name| self.config_maps.get(namespace, name),
            grants: &gateways.grants,
            hosts: &hosts,
            traefik,
            budgets: Budgets::with_patterns(std::mem::take(&mut self.patterns)),
        };
        let mut compiled = compile_ingresses(served, &around);
        let (pieces, findings) = gateways.compile_routes(&around);
        self.patterns = around.budgets.into_patterns();
        self.used_services.set(used.take());
        compiled.entries.extend(pieces);
        let responses = self.challenges.get(acme::NAMESPACE, CHALLENGES).and_then(|map| map.data.clone());
        if let Some(responses) = responses.filter(|responses| !responses.is_empty()) {
            let responses = responses.into_iter().map(acme::challenge_entry).collect();
            compiled.entries.insert("answers".to_owned(), TableEntry::Answers(responses));
        }
        let excluded_nodes = self.excluded_nodes.list().iter().filter_map(|node| node.metadata.name.clone()).collect();
        let (own, gateway_services) = (gateways.own().into_iter().cloned().collect(), self.gateway_services());
        RoutingState {
            ingresses: served.to_vec(),
            classes: classes.to_vec(),
            traefik: traefik.clone(),
            unknown_class: Vec::new(),
            compiled,
            findings,
            gateways: own,
            gateway_services,
            excluded_nodes,
            host_uses: hosts.uses(),
            is_complete: false,
        }
    }

    /// Applies endpoint changes to the backends of the latest table, until one needs a compilation. Cancel it only to
    /// compile.
    pub(super) async fn follow_endpoints(&self, tables: &TableSender, has_transports: bool) {
        loop {
            self.endpoints_changed.notified().await;
            if !self.update_backends(tables, has_transports) {
                return;
            }
            tokio::time::sleep(DEBOUNCE_DELAY).await;
        }
    }

    /// Returns false if the table must be compiled.
    fn update_backends(&self, tables: &TableSender, has_transports: bool) -> bool {
        let (table, slices) = (latest(tables), self.slices.list());
        let service = |namespace: &str, name: &str| self.services.get(namespace, name);
        let Some(changed) = backends::changed(&table.entries, service, &SlicesByService::new(&slices), has_transports)
        else {
            return false;
        };
        if !changed.is_empty() {
            tables.send_replace(Some(Arc::new(table.updated(changed))));
        }
        true
    }

    /// Returns the LoadBalancer Services that provide the Gateways' addresses.
    pub(super) fn gateway_services(&self) -> gateway_services::ServiceNames {
        let services = self.services.list();
        let own = services.iter().filter(|service| is_gateway_service(service)).map(|service| &service.metadata);
        own.map(|meta| (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())).collect()
    }

    pub(super) fn namespaces(&self) -> Vec<Arc<Namespace>> {
        self.namespaces.list()
    }
}

/// The informers for the Gateway API and Traefik kinds, started once their CRDs exist.
pub(super) struct GatewayApi {
    classes: Informer<GatewayClass>,
    gateways: Informer<Gateway>,
    routes: Informer<HTTPRoute>,
    grpc_routes: Informer<GRPCRoute>,
    tls_routes: Informer<TLSRoute>,
    tcp_routes: Informer<TCPRoute>,
    udp_routes: Informer<UDPRoute>,
    listener_sets: Informer<ListenerSet>,
    policies: Informer<BackendTLSPolicy>,
    grants: Informer<ReferenceGrant>,
    ingress_routes: Informer<RawIngressRoute>,
    ingress_tcp_routes: Informer<IngressRouteTCP>,
    ingress_udp_routes: Informer<IngressRouteUDP>,
    tls_options: Informer<TLSOption>,
    tls_stores: Informer<TLSStore>,
    middlewares: Informer<Middleware>,
    tcp_middlewares: Informer<MiddlewareTCP>,
    traefik_services: Informer<TraefikService>,
    transports: Informer<ServersTransport>,
    _followed: [AbortOnDropHandle<()>; 19],
}

impl GatewayApi {
    /// Waits for the informers to sync, because nodes stop serving routes that are missing from a table. The wait is
    /// bounded, because a cluster with its own CRDs may lack some kinds.
    pub(super) async fn open(informers: &Informers, wake: &Arc<Notify>) -> Self {
        let (classes, gateways): (Informer<GatewayClass>, Informer<Gateway>) = (informers.of(), informers.of());
        let (routes, grants): (Informer<HTTPRoute>, Informer<ReferenceGrant>) = (informers.of(), informers.of());
        let (grpc_routes, tls_routes): (Informer<GRPCRoute>, Informer<TLSRoute>) = (informers.of(), informers.of());
        let (tcp_routes, udp_routes): (Informer<TCPRoute>, Informer<UDPRoute>) = (informers.of(), informers.of());
        let (policies, listener_sets): (Informer<BackendTLSPolicy>, Informer<ListenerSet>) =
            (informers.of(), informers.of());
        let (ingress_routes, middlewares): (Informer<RawIngressRoute>, Informer<Middleware>) =
            (informers.of(), informers.of());
        let (ingress_tcp_routes, ingress_udp_routes): (Informer<IngressRouteTCP>, Informer<IngressRouteUDP>) =
            (informers.of(), informers.of());
        let (tls_options, tls_stores): (Informer<TLSOption>, Informer<TLSStore>) = (informers.of(), informers.of());
        let tcp_middlewares: Informer<MiddlewareTCP> = informers.of();
        let (traefik_services, transports): (Informer<TraefikService>, Informer<ServersTransport>) =
            (informers.of(), informers.of());
        let followed = [
            classes.notify_on_change(wake),
            gateways.notify_on_change(wake),
            routes.notify_on_change(wake),
            grpc_routes.notify_on_change(wake),
            tls_routes.notify_on_change(wake),
            tcp_routes.notify_on_change(wake),
            udp_routes.notify_on_change(wake),
            listener_sets.notify_on_change(wake),
            policies.notify_on_change(wake),
            grants.notify_on_change(wake),
            ingress_routes.notify_on_change(wake),
            ingress_tcp_routes.notify_on_change(wake),
            ingress_udp_routes.notify_on_change(wake),
            tls_options.notify_on_change(wake),
            tls_stores.notify_on_change(wake),
            middlewares.notify_on_change(wake),
            tcp_middlewares.notify_on_change(wake),
            traefik_services.notify_on_change(wake),
            transports.notify_on_change(wake),
        ];
        let read = async {
            tokio::join!(classes.synced(), gateways.synced(), routes.synced(), grants.synced());
            tokio::join!(grpc_routes.synced(), tls_routes.synced(), policies.synced());
            tokio::join!(tcp_routes.synced(), udp_routes.synced(), listener_sets.synced());
            tokio::join!(ingress_routes.synced(), ingress_tcp_routes.synced(), ingress_udp_routes.synced());
            tokio::join!(middlewares.synced(), tcp_middlewares.synced(), tls_options.synced(), tls_stores.synced());
            tokio::join!(traefik_services.synced(), transports.synced());
        };
        tokio::time::timeout(SYNC_TIMEOUT, read).await.ok();
        Self {
            classes,
            gateways,
            routes,
            grpc_routes,
            tls_routes,
            tcp_routes,
            udp_routes,
            listener_sets,
            policies,
            grants,
            ingress_routes,
            ingress_tcp_routes,
            ingress_udp_routes,
            tls_options,
            tls_stores,
            middlewares,
            tcp_middlewares,
            traefik_services,
            transports,
            _followed: followed,
        }
    }

    /// Whether the kinds that use host names or ports have been listed.
    pub(super) fn has_all_hosts(&self) -> bool {
        let gateways = [self.classes.is_synced(), self.gateways.is_synced(), self.listener_sets.is_synced()];
        let routes = [self.routes.is_synced(), self.grpc_routes.is_synced(), self.tls_routes.is_synced()];
        let traefik =
            [self.ingress_routes.is_synced(), self.ingress_tcp_routes.is_synced(), self.ingress_udp_routes.is_synced()];
        [gateways, routes, traefik] == [[true; 3]; 3]
    }

    pub(super) fn has_transports(&self) -> bool {
        !self.transports.is_empty()
    }

    pub(super) fn traefik(&self, classes: &[Arc<IngressClass>]) -> Traefik {
        let raw = self.ingress_routes.list();
        let routes = raw.iter().filter_map(|route| route.parsed().map(Arc::new)).collect();
        let traefik = Traefik::new(routes, &self.middlewares.list(), classes);
        let traefik = traefik.with_services(raw, self.traefik_services.list(), self.transports.list());
        let (tcp, udp) = (self.ingress_tcp_routes.list(), self.ingress_udp_routes.list());
        let traefik = traefik.with_streams(tcp, udp, classes).with_tcp_middlewares(self.tcp_middlewares.list());
        traefik.with_tls(self.tls_options.list(), self.tls_stores.list())
    }

    pub(super) fn list(&self) -> Gateways {
        Gateways {
            classes: self.classes.list(),
            gateways: self.gateways.list(),
            routes: self.routes.list(),
            grpc_routes: self.grpc_routes.list(),
            tls_routes: self.tls_routes.list(),
            tcp_routes: self.tcp_routes.list(),
            udp_routes: self.udp_routes.list(),
            listener_sets: self.listener_sets.list(),
            policies: self.policies.list(),
            grants: self.grants.list(),
            ..Gateways::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    #[tokio::test]
    async fn one_watch_per_namespace_wakes_only_for_referenced_secrets() {
        let (fake, wake) = (FakeApi::new(), Arc::new(Notify::new()));
        let informers = Informers::new(fake.client());
        let mut sources = Sources::open(&informers, &wake);
        let before = informers.count();
        sources
            .set_references((0..5_000).map(|n| ("shop".to_owned(), format!("s{n}"))).collect(), ObjectNames::new())
            .await;
        assert_eq!(informers.count(), before + 1);
        let (name, namespace) = (Some("s4999".to_owned()), Some("shop".to_owned()));
        let metadata = ObjectMeta { name, namespace, ..ObjectMeta::default() };
        fake.put(&Secret { metadata, ..Secret::default() }).unwrap();
        let woken = async {
            sources.secrets.all["shop"].objects.until("shop", "s4999", |_| true).await;
            wake.notified().await;
        };
        assert!(tokio::time::timeout(Duration::from_secs(30), woken).await.is_ok());
        sources.set_references(ObjectNames::new(), ObjectNames::new()).await;
        assert_eq!(informers.count(), before);
    }
}
