//! The server side of the Ingress controller. Every server compiles Ingresses and Gateways into routing tables and
//! streams them to nodes. The leader also writes their status and Events, and records host name ownership.
//!
//! Services, EndpointSlices and referenced Secrets are watched only while rk has an Ingress to serve.

mod backends;
mod excluded_nodes;
mod gateway_services;
pub mod handover;
mod host_recorder;
mod informers;
mod node_table;
mod pool_address;
mod record_store;
mod report;
mod used_services;

use self::informers::{GatewayApi, SYNC_TIMEOUT, Sources};
use self::node_table::{NodeStream, TableReceiver, TableSender, latest};
use self::record_store::RecordStore;
use self::report::StatusReporter;
use crate::acme::CertificateRenewer;
use crate::classes::{is_served, missing};
use crate::compile::{CompileOutput, Problem, class_config_maps, config_maps, secrets};
use crate::gateways::{Gateways, ReservedPorts, StatusUpdate};
use crate::hosts::records::{HostRecords, HostUse};
use crate::traefik::Traefik;
use bytes::Bytes;
use client::{Informer, Informers, Subscription};
use futures::future::BoxFuture;
use futures::{Stream, stream};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use kube::Client;
use objects::gateway::Gateway;
use objects::load_balancers::AddressPool;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

/// Changes within this time are handled together.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);

/// The compiled routing state and the objects it came from.
#[derive(Default)]
struct RoutingState {
    ingresses: Vec<Arc<Ingress>>,
    classes: Vec<Arc<IngressClass>>,
    traefik: Traefik,
    /// Ingresses whose IngressClass does not exist.
    unknown_class: Vec<Arc<Ingress>>,
    /// Its entries move to the table for nodes before the state is published.
    compiled: CompileOutput,
    /// The status of Gateways, GatewayClasses and routes.
    findings: Vec<StatusUpdate>,
    /// The Gateways of rk's class.
    gateways: Vec<Arc<Gateway>>,
    /// The LoadBalancer Services that give them addresses.
    gateway_services: gateway_services::ServiceNames,
    /// Nodes that are excluded from serving ingress traffic. They move to the table for nodes too.
    excluded_nodes: BTreeSet<String>,
    /// The hosts and ports in use, earliest first.
    host_uses: Vec<HostUse>,
    /// Whether `host_uses` covers all kinds.
    is_complete: bool,
}

impl RoutingState {
    /// Adds a problem for each Ingress whose class does not exist.
    fn with_unknown_class_problems(mut self, ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>]) -> Self {
        for ingress in ingresses {
            let Some(class) = missing(ingress, classes) else { continue };
            let message = format!(
                "IngressClass {class:?} does not exist: rk serves Ingresses with class \"rk\" or without a \
                     class"
            );
            let (namespace, name) = (ingress.metadata.namespace.clone(), ingress.metadata.name.clone());
            let (namespace, name) = (namespace.unwrap_or_default(), name.unwrap_or_default());
            let (kind, reason) = ("Ingress", "ClassNotFound");
            self.compiled.problems.insert(Problem { kind, namespace, name, reason, message });
            self.unknown_class.push(Arc::clone(ingress));
        }
        self
    }
}

type StateReceiver = watch::Receiver<Option<Arc<RoutingState>>>;

#[derive(Clone)]
pub struct IngressServer {
    informers: Informers,
    /// The runtime that compiles tables, which can take long.
    threads: Handle,
    /// Whether the built-in Ingress controller is enabled.
    enabled: bool,
    /// Ports that Gateways may not use.
    own_ports: ReservedPorts,
    /// The pool from which each Gateway gets an address, if not empty.
    pool: AddressPool,
    /// Whether the Gateway API CRDs exist.
    defined: Arc<watch::Sender<bool>>,
    outputs: Arc<OnceLock<(StateReceiver, TableReceiver)>>,
}

impl IngressServer {
    pub fn new(
        informers: Informers,
        threads: Handle,
        enabled: bool,
        own_ports: ReservedPorts,
        pool: AddressPool,
    ) -> Self {
        Self {
            informers,
            threads,
            enabled,
            own_ports,
            pool,
            defined: Arc::new(watch::Sender::new(false)),
            outputs: Arc::default(),
        }
    }

    /// Signals that the Gateway API CRDs exist.
    pub fn gateways_are_defined(&self) {
        self.defined.send_replace(true);
    }

    /// The outputs of the compiler task. The first call starts that task, which ends with the informers.
    fn outputs(&self) -> &(StateReceiver, TableReceiver) {
        self.outputs.get_or_init(|| {
            let ((state_sender, state), (table_sender, tables)) = (watch::channel(None), watch::channel(None));
            let (informers, defined) = (self.informers.clone(), self.defined.subscribe());
            let reserved = (self.own_ports.clone(), !self.pool.is_empty());
            self.threads.spawn(run(informers, self.enabled, reserved, defined, state_sender, table_sender));
            (state, tables)
        })
    }

    /// Subscribes to the routing state, which changes only with a compilation.
    fn subscribe(&self) -> StateReceiver {
        self.outputs().0.clone()
    }

    /// A streaming response for a node that lasts as long as the connection. It contains private keys, so the caller
    /// must check that the node is registered.
    pub fn stream(&self, node: &str) -> impl Stream<Item = Bytes> + Send + use<> {
        let feed = NodeStream::new(node, self.outputs().1.clone(), self.enabled);
        stream::unfold(feed, |mut feed| async move {
            let lines = feed.next().await?;
            Some((lines, feed))
        })
    }

    /// Writes status, events and records until `stop`.
    pub fn report(self, client: Client, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(self.report_until(client, stop))
    }

    async fn report_until(self, client: Client, stop: CancellationToken) {
        if self.enabled {
            let reporter = StatusReporter::new(client.clone(), &self.informers, self.pool.clone());
            let issuer = CertificateRenewer::new(client.clone());
            let store = RecordStore::new(client.clone(), &self.informers);
            let work = async {
                tokio::join!(
                    host_recorder::run(store.clone(), self.subscribe()),
                    excluded_nodes::run(client, store, self.informers.of()),
                    reporter.run(self.subscribe()),
                    issue_certificates(issuer, self.subscribe())
                )
            };
            stop.run_until_cancelled(Box::pin(work)).await;
        }
    }
}

/// Issues ACME certificates for the Ingresses that request them.
async fn issue_certificates(mut issuer: CertificateRenewer, mut state_channel: StateReceiver) {
    loop {
        let world = state_channel.borrow_and_update().clone().unwrap_or_default();
        if let Some(acme_issuer) = &world.compiled.acme_issuer {
            issuer.start_orders(&world.compiled.acme_certificates, acme_issuer, &world.ingresses);
        }
        tokio::select! {
            changed = state_channel.changed() => if changed.is_err() { return },
            () = issuer.wait() => {}
        }
    }
}

async fn run(
    informers: Informers,
    enabled: bool,
    (own_ports, pool): (ReservedPorts, bool),
    mut defined: watch::Receiver<bool>,
    state_channel: watch::Sender<Option<Arc<RoutingState>>>,
    tables: TableSender,
) {
    let ingresses: Informer<Ingress> = informers.of();
    let mut changes = ingresses.subscribe();
    if !enabled {
        state_channel.send_replace(Some(Arc::default()));
        tables.send_replace(Some(Arc::default()));
        while changes.next().await.is_some() {}
        return;
    }
    let classes: Informer<IngressClass> = informers.of();
    let wake = Arc::new(Notify::new());
    let _classes = classes.notify_on_change(&wake);
    let records = record_store::informer(&informers);
    let _records = records.notify_on_change(&wake);
    tokio::join!(ingresses.synced(), classes.synced(), records.synced());
    let handover = handover::Handover::open(&informers, &wake).await;
    // Wait for the Gateway API after a restart. A first table with only Ingresses would make nodes stop serving
    // Gateways.
    tokio::time::timeout(SYNC_TIMEOUT, defined.wait_for(|defined| *defined)).await.ok();
    let (mut sources, mut api): (Option<Sources>, Option<GatewayApi>) = (None, None);
    loop {
        while changes.try_next().is_some() {}
        if api.is_none() && *defined.borrow() {
            api = Some(GatewayApi::open(&informers, &wake).await);
        }
        let is_complete = api.as_ref().is_some_and(GatewayApi::has_all_hosts);
        let gateways = api.as_ref().map(GatewayApi::list).unwrap_or_default();
        let installed = classes.list();
        let has_routes = !gateways.is_idle() || api.as_ref().is_some_and(|api| !api.traefik(&installed).is_idle());
        let classes = handover.effective_classes(&installed, &ingresses.list(), has_routes);
        let mut served = ingresses.list();
        served.retain(|ingress| ingress.metadata.deletion_timestamp.is_none() && is_served(ingress, &classes));
        let traefik = api.as_ref().map(|api| api.traefik(&classes)).unwrap_or_default();
        let named = class_config_maps(&classes);
        let mut world = if served.is_empty() && traefik.is_idle() && gateways.is_idle() && named.is_empty() {
            let gateway_services = sources.take().map(|sources| sources.gateway_services()).unwrap_or_default();
            RoutingState { findings: gateways.accepted(), gateway_services, ..RoutingState::default() }
        } else {
            let sources = sources.get_or_insert_with(|| Sources::open(&informers, &wake));
            let secrets = secrets(&served).into_iter().chain(traefik.secrets()).chain(gateways.secrets()).collect();
            let maps = config_maps(&served).into_iter().chain(named).chain(gateways.config_maps());
            let maps = maps.chain(traefik.config_maps()).collect();
            sources.set_references(secrets, maps).await;
            let (namespaces, own_ports) = (sources.namespaces(), own_ports.clone());
            let gateways = Gateways { namespaces, own_ports, pool, ..gateways };
            sources.compile(&served, &classes, &gateways, &traefik, HostRecords::read(&records.list()))
        };
        world.is_complete = is_complete;
        world.excluded_nodes.extend(excluded_nodes::recorded(&records));
        let entries = std::mem::take(&mut world.compiled.entries);
        let table = latest(&tables).replaced(entries, std::mem::take(&mut world.excluded_nodes));
        tables.send_replace(Some(Arc::new(table)));
        state_channel.send_replace(Some(Arc::new(world.with_unknown_class_problems(&ingresses.list(), &installed))));
        if !next_compilation(&mut changes, &wake, &mut defined, api.as_ref(), sources.as_ref(), &tables).await {
            return;
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
    }
}

/// Keeps the endpoints up to date until a change needs a compilation. Returns false if the informers have stopped.
async fn next_compilation(
    ingresses: &mut Subscription<Ingress>,
    wake: &Notify,
    defined: &mut watch::Receiver<bool>,
    api: Option<&GatewayApi>,
    sources: Option<&Sources>,
    tables: &TableSender,
) -> bool {
    let endpoints = async {
        match sources {
            Some(sources) => sources.follow_endpoints(tables, api.is_some_and(GatewayApi::has_transports)).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        change = ingresses.next() => change.is_some(),
        () = wake.notified() => true,
        changed = defined.changed(), if api.is_none() => changed.is_ok(),
        () = endpoints => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateways::CONTROLLER;
    use crate::table_entries::{Line, TableEntries, TableEntry};
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::Service;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use objects::gateway::{GatewayClass, GatewayClassSpec};
    use serde_json::json;

    fn start(fake: &FakeApi) -> IngressServer {
        let (informers, ports) = (Informers::new(fake.client()), ReservedPorts::default());
        let server = IngressServer::new(informers, Handle::current(), true, ports, AddressPool::default());
        server.gateways_are_defined();
        server
    }

    fn put_endpoints(fake: &FakeApi, name: &str, pods: &[u8]) {
        let pods: Vec<_> = pods.iter().map(|pod| json!({"addresses": [format!("10.42.0.{pod}")]})).collect();
        let metadata = json!({"namespace": "shop", "name": name, "labels": {"kubernetes.io/service-name": name}});
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": pods, "ports": [{"port": 8080}]});
        fake.put(&serde_json::from_value::<EndpointSlice>(slice).unwrap()).unwrap();
    }

    /// Adds an Ingress and a Service with one endpoint.
    fn put_application(fake: &FakeApi, name: &str) {
        let metadata = json!({"namespace": "shop", "name": name});
        let service = json!({"metadata": metadata, "spec": {"ports": [{"port": 80}]}});
        fake.put(&serde_json::from_value::<Service>(service).unwrap()).unwrap();
        put_endpoints(fake, name, &[2]);
        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        let path = json!({"path": "/", "pathType": "Prefix", "backend": backend});
        let spec = json!({"rules": [{"host": format!("{name}.example"), "http": {"paths": [path]}}]});
        fake.put(&serde_json::from_value::<Ingress>(json!({"metadata": metadata, "spec": spec})).unwrap()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn endpoint_change_sends_one_backend_without_a_compilation() {
        let settle = Duration::from_secs(20);
        for count in [1, 50] {
            let (fake, wake) = (FakeApi::new(), Arc::new(Notify::new()));
            (0..count).for_each(|number| put_application(&fake, &format!("web-{number}")));
            let informers = Informers::new(fake.client());
            let mut sources = Sources::open(&informers, &wake);
            sources.set_references(Default::default(), Default::default()).await;
            let ingresses: Vec<Arc<Ingress>> = fake.list().into_iter().map(Arc::new).collect();
            let world =
                sources.compile(&ingresses, &[], &Gateways::default(), &Traefik::default(), HostRecords::read(&[]));
            let tables = TableSender::new(None);
            tables.send_replace(Some(Arc::new(latest(&tables).replaced(world.compiled.entries, BTreeSet::new()))));
            let mut stream = NodeStream::new("a", tables.subscribe(), true);
            stream.next().await.unwrap();
            while tokio::time::timeout(settle, wake.notified()).await.is_ok() {}
            let needs_compilation = || async {
                let waits = async {
                    tokio::select! {
                        () = wake.notified() => {}
                        () = sources.follow_endpoints(&tables, false) => {}
                    }
                };
                tokio::time::timeout(settle, waits).await.is_ok()
            };
            for pods in [vec![2_u8, 3], vec![3]] {
                put_endpoints(&fake, "web-0", &pods);
                assert!(!needs_compilation().await);
                let text = stream.next().await.unwrap();
                let lines = serde_json::Deserializer::from_slice(&text).into_iter::<Line>();
                let lines: Vec<Line> = lines.map(Result::unwrap).collect();
                let backend = TableEntry::Backend(pods.iter().map(|pod| ([10, 42, 0, *pod], 8080).into()).collect());
                assert_eq!(lines, [Line::Set("backend/shop/web-0/80".to_owned(), backend), Line::Complete]);
            }
            put_endpoints(&fake, "web-0", &[]);
            assert!(needs_compilation().await, "the loss of the last endpoint can change routes");
        }
    }

    #[tokio::test]
    async fn first_table_includes_gateways() {
        let fake = FakeApi::new();
        let metadata = ObjectMeta { name: Some("rk".to_owned()), ..ObjectMeta::default() };
        let spec = GatewayClassSpec { controller_name: CONTROLLER.to_owned() };
        fake.put(&GatewayClass { metadata, spec, ..GatewayClass::default() }).unwrap();
        let (defined, (sender, mut state_channel)) = (watch::Sender::new(true), watch::channel(None));
        let informers = Informers::new(fake.client());
        tokio::select! {
            () = run(informers, true, (ReservedPorts::default(), false), defined.subscribe(), sender, TableSender::new(None)) => panic!("it has ended"),
            world = state_channel.wait_for(Option::is_some) => assert_eq!(world.unwrap().clone().unwrap().findings.len(), 1),
        }
    }

    /// The namespaces that the table names as owners of `shop.example`, once an object has been refused.
    async fn owners_after_conflict(server: &IngressServer) -> Vec<String> {
        let has_conflict = |state: &Option<Arc<RoutingState>>| {
            state.iter().flat_map(|state| &state.compiled.problems).any(|problem| problem.reason == "HostTaken")
        };
        server.subscribe().wait_for(has_conflict).await.unwrap();
        let table = server.outputs().1.borrow().clone().unwrap();
        let entries: TableEntries =
            table.entries.iter().map(|(key, entry)| (key.clone(), TableEntry::clone(entry))).collect();
        crate::table_entries::table(&entries).hosts["shop.example"].clone()
    }

    #[tokio::test]
    async fn server_that_starts_later_finds_the_recorded_owner() {
        let fake = FakeApi::new();
        let put = |namespace: &str, day: u8, host: &str| {
            let created = format!("2026-01-0{day}T00:00:00Z");
            let metadata = serde_json::json!({"namespace": namespace, "name": "web", "creationTimestamp": created});
            let spec = serde_json::json!({"ingressClassName": "nginx", "rules": [{"host": host}]});
            let ingress = serde_json::json!({"metadata": metadata, "spec": spec});
            fake.put(&serde_json::from_value::<Ingress>(ingress).unwrap()).unwrap();
        };
        put("a", 1, "mine.example");
        put("b", 2, "shop.example");
        let (leader, stop) = (start(&fake), CancellationToken::new());
        tokio::spawn(leader.clone().report(fake.client(), stop.clone()));
        let is_committed =
            |fake: &FakeApi| fake.get::<k8s_openapi::api::core::v1::ConfigMap>("kube-system", "rk-hosts");
        assert!(fake.wait_for(is_committed).await.is_some());
        stop.cancel();
        put("a", 1, "shop.example");
        put("b", 2, "shop.example");
        assert_eq!(owners_after_conflict(&start(&fake)).await, ["b"]);
    }
}
