//! Works out what Ingresses mean, tells nodes of it ([`crate::pieces`]), and, on the server that is elected, tells the
//! owners: where an Ingress is reached, and what it lacks.
//!
//! Each server watches Services, EndpointSlices and the Secrets that Ingresses name only while there is an Ingress of rk's.

mod entrances;
mod report;
mod sources;

use self::report::Reporter;
use self::sources::{GatewayApi, PATIENCE, Sources};
use crate::acme::Keeper;
use crate::classes::{is_served, missing};
use crate::compile::{Compiled, Problem, class_config_maps, config_maps, secrets};
use crate::gateways::{Finding, Gateways, OwnPorts};
use crate::pieces::{Line, Pieces, difference};
use crate::traefik::Traefik;
use bytes::Bytes;
use client::{Informer, Informers};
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

/// Changes that come together are worked off together.
const GATHER: Duration = Duration::from_millis(50);

/// What there is to serve, and for whom.
#[derive(Default)]
struct World {
    ingresses: Vec<Arc<Ingress>>,
    classes: Vec<Arc<IngressClass>>,
    traefik: Traefik,
    /// Nobody's, for want of their class.
    strays: Vec<Arc<Ingress>>,
    compiled: Compiled,
    /// Of Gateways, their classes and routes.
    findings: Vec<Finding>,
    /// Those that are rk's.
    gateways: Vec<Arc<Gateway>>,
    /// The Services that give them addresses.
    entrances: entrances::Names,
    /// Nodes that serve nothing of it.
    left_out: BTreeSet<String>,
}

impl World {
    /// What a node is to be told.
    fn pieces_for(&self, node: &str) -> &Pieces {
        static NOTHING: Pieces = Pieces::new();
        if self.left_out.contains(node) { &NOTHING } else { &self.compiled.pieces }
    }

    /// With a word for the owners of Ingresses whose class does not exist.
    fn with_strays(mut self, ingresses: &[Arc<Ingress>], classes: &[Arc<IngressClass>]) -> Self {
        for ingress in ingresses {
            let Some(class) = missing(ingress, classes) else { continue };
            let message =
                format!("there is no IngressClass {class:?}: rk serves Ingresses of class \"rk\", or of none");
            let (namespace, name) = (ingress.metadata.namespace.clone(), ingress.metadata.name.clone());
            let (namespace, name) = (namespace.unwrap_or_default(), name.unwrap_or_default());
            let (kind, reason) = ("Ingress", "ClassNotFound");
            self.compiled.problems.insert(Problem { kind, namespace, name, reason, message });
            self.strays.push(Arc::clone(ingress));
        }
        self
    }
}

type Told = watch::Receiver<Option<Arc<World>>>;

#[derive(Clone)]
pub struct Ingresses {
    informers: Informers,
    /// Where the work is done, whoever asks for it: large tables take long.
    threads: Handle,
    /// Whether Ingresses are rk's to serve.
    enabled: bool,
    /// What no Gateway gets.
    own_ports: OwnPorts,
    /// Addresses that each Gateway gets one of, if there are any.
    pool: AddressPool,
    /// Whether the API has the kinds of the Gateway API.
    defined: Arc<watch::Sender<bool>>,
    told: Arc<OnceLock<Told>>,
}

/// How far one node's answer is.
struct Feed {
    node: String,
    told: Told,
    /// Shared with all feeds: a copy for each would be a table for each connection that a node opens.
    sent: Arc<World>,
    enabled: bool,
    begun: bool,
}

impl Ingresses {
    pub fn new(informers: Informers, threads: Handle, enabled: bool, own_ports: OwnPorts, pool: AddressPool) -> Self {
        Self {
            informers,
            threads,
            enabled,
            own_ports,
            pool,
            defined: Arc::new(watch::Sender::new(false)),
            told: Arc::default(),
        }
    }

    /// From now on there may be Gateways.
    pub fn gateways_are_defined(&self) {
        self.defined.send_replace(true);
    }

    /// What there is, as it changes; it ends with the informers. The first who asks begins the work.
    fn told(&self) -> Told {
        let begin = || {
            let (sender, receiver) = watch::channel(None);
            let reserved = (self.own_ports.clone(), !self.pool.is_empty());
            self.threads.spawn(run(self.informers.clone(), self.enabled, reserved, self.defined.subscribe(), sender));
            receiver
        };
        self.told.get_or_init(begin).clone()
    }

    /// An answer for a node, which ends with the connection.
    pub fn answer(&self, node: &str) -> impl Stream<Item = Bytes> + Send + use<> {
        let feed = Feed::new(node, self.told(), self.enabled);
        stream::unfold(feed, |mut feed| async move {
            let lines = feed.next().await?;
            Some((Bytes::from(lines), feed))
        })
    }

    /// Writes status and events until `stop`.
    pub async fn report(self, client: Client, stop: CancellationToken) {
        if self.enabled {
            let reporter = Reporter::new(client.clone(), self.informers.of(), self.pool.clone());
            let keeper = Keeper::new(client);
            let work = async { tokio::join!(reporter.run(self.told()), certify(keeper, self.told())) };
            stop.run_until_cancelled(Box::pin(work)).await;
        }
    }
}

impl Feed {
    fn new(node: &str, told: Told, enabled: bool) -> Self {
        Self { node: node.to_owned(), told, sent: Arc::default(), enabled, begun: false }
    }

    async fn next(&mut self) -> Option<String> {
        if !self.enabled && !std::mem::replace(&mut self.begun, true) {
            return Some(text(&Line::Off));
        }
        loop {
            let world = self.told.wait_for(Option::is_some).await.ok()?.clone().unwrap_or_default();
            let lines = difference(self.sent.pieces_for(&self.node), world.pieces_for(&self.node));
            self.sent = world;
            if self.enabled && (!lines.is_empty() || !self.begun) {
                self.begun = true;
                return Some(lines.iter().chain([&Line::Complete]).map(text).collect());
            }
            self.told.changed().await.ok()?;
        }
    }
}

/// Encodes one line of the stream to nodes as JSON, with its newline. Encoding a `Line` cannot fail.
fn text(line: &Line) -> String {
    serde_json::to_string(line).map(|text| text + "\n").unwrap_or_default()
}

/// Gets certificates for the Ingresses that ask for some.
async fn certify(mut keeper: Keeper, mut told: Told) {
    loop {
        let world = told.borrow_and_update().clone().unwrap_or_default();
        if let Some(authority) = &world.compiled.authority {
            keeper.begin(&world.compiled.wanted, authority, &world.ingresses);
        }
        tokio::select! {
            changed = told.changed() => if changed.is_err() { return },
            () = keeper.rest() => {}
        }
    }
}

async fn run(
    informers: Informers,
    enabled: bool,
    (own_ports, pool): (OwnPorts, bool),
    mut defined: watch::Receiver<bool>,
    told: watch::Sender<Option<Arc<World>>>,
) {
    let ingresses: Informer<Ingress> = informers.of();
    let mut changes = ingresses.subscribe();
    if !enabled {
        told.send_replace(Some(Arc::default()));
        while changes.next().await.is_some() {}
        return;
    }
    let classes: Informer<IngressClass> = informers.of();
    let wake = Arc::new(Notify::new());
    let _classes = classes.notify_on_change(&wake);
    tokio::join!(ingresses.synced(), classes.synced());
    // After a start of this server, nodes go on with what they have. Told of Ingresses alone, they would stop serving Gateways.
    tokio::time::timeout(PATIENCE, defined.wait_for(|defined| *defined)).await.ok();
    let (mut sources, mut api): (Option<Sources>, Option<GatewayApi>) = (None, None);
    loop {
        while changes.try_next().is_some() {}
        if api.is_none() && *defined.borrow() {
            api = Some(GatewayApi::open(&informers, &wake).await);
        }
        let gateways = api.as_ref().map(GatewayApi::list).unwrap_or_default();
        let classes = classes.list();
        let mut served = ingresses.list();
        served.retain(|ingress| ingress.metadata.deletion_timestamp.is_none() && is_served(ingress, &classes));
        let traefik = api.as_ref().map(|api| api.traefik(&classes)).unwrap_or_default();
        let named = class_config_maps(&classes);
        let world = if served.is_empty() && traefik.is_idle() && gateways.is_idle() && named.is_empty() {
            let entrances = sources.take().map(|sources| sources.entrances()).unwrap_or_default();
            World { findings: gateways.accepted(), entrances, ..World::default() }
        } else {
            let sources = sources.get_or_insert_with(|| Sources::open(&informers, &wake));
            let secrets = secrets(&served).into_iter().chain(traefik.secrets()).chain(gateways.secrets()).collect();
            let maps = config_maps(&served).into_iter().chain(named).chain(gateways.config_maps()).collect();
            sources.name(secrets, maps).await;
            let (namespaces, own_ports) = (sources.namespaces(), own_ports.clone());
            let gateways = Gateways { namespaces, own_ports, pool, ..gateways };
            sources.compile(&served, &classes, &gateways, &traefik)
        };
        told.send_replace(Some(Arc::new(world.with_strays(&ingresses.list(), &classes))));
        let alive = tokio::select! {
            change = changes.next() => change.is_some(),
            () = wake.notified() => true,
            changed = defined.changed(), if api.is_none() => changed.is_ok(),
        };
        if !alive {
            return;
        }
        tokio::time::sleep(GATHER).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateways::CONTROLLER;
    use crate::pieces::Piece;
    use client::testing::FakeApi;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use objects::gateway::{GatewayClass, GatewayClassSpec};

    #[tokio::test]
    async fn a_node_that_is_left_out_is_told_nothing() {
        let pieces = Pieces::from([("answers".to_owned(), Piece::Answers([("/a".to_owned(), "b".to_owned())].into()))]);
        let compiled = Compiled { pieces, ..Compiled::default() };
        let world = World { compiled, left_out: BTreeSet::from(["edge".to_owned()]), ..World::default() };
        let world = Arc::new(world);
        let (_told, receiver) = watch::channel(Some(world.clone()));
        let complete = text(&Line::Complete);
        assert_eq!(Feed::new("edge", receiver.clone(), true).next().await, Some(complete.clone()));
        let mut front = Feed::new("front", receiver, true);
        let lines = front.next().await.unwrap();
        assert!(lines.ends_with(&complete) && lines.contains("/a"), "{lines}");
        assert!(Arc::ptr_eq(&front.sent, &world), "what was sent is not copied");
    }

    #[tokio::test]
    async fn what_nodes_are_told_first_has_the_gateways_in_it() {
        let fake = FakeApi::new();
        let metadata = ObjectMeta { name: Some("rk".to_owned()), ..ObjectMeta::default() };
        let spec = GatewayClassSpec { controller_name: CONTROLLER.to_owned() };
        fake.put(&GatewayClass { metadata, spec, ..GatewayClass::default() }).unwrap();
        let (defined, (sender, mut told)) = (watch::Sender::new(true), watch::channel(None));
        let informers = Informers::new(fake.client());
        tokio::select! {
            () = run(informers, true, (OwnPorts::default(), false), defined.subscribe(), sender) => panic!("it has ended"),
            world = told.wait_for(Option::is_some) => assert_eq!(world.unwrap().clone().unwrap().findings.len(), 1),
        }
    }
}
