//! What every part of the node shares: handles, informers, configuration. Made once by [`crate::Node::start`].

use std::net::IpAddr;
use std::sync::Arc;

use client::{EventRecorder, EventType, Informer, Informers, Scope};
use gpu::Gpus;
use k8s_openapi::api::core::v1::{Node as NodeObject, ObjectReference, Pod, Service};
use net::Net;
use runtime::Runtime;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::NodeConfig;
use crate::deeds::Deeds;
use crate::devices::Devices;
use crate::devices::claims::Claims;
use crate::dns::Answered;
use crate::history::History;
use crate::http::usage::Meter;
use crate::images::Puller;
use crate::machine::Machine;
use crate::network::ingress::Ingresses;
use crate::pods::admit::Admission;
use crate::pods::ended::Ended;
use crate::pods::workers::Workers;
use crate::policies::Covered;
use crate::pressure::Health;
use crate::second::Second;
use crate::services::Upkeep;
use crate::statics::Statics;
use crate::trial::Trial;
use crate::volumes::csi::Csi;
use crate::volumes::local::Local;
use crate::volumes::references::References;
use crate::volumes::standing::Standing;
use crate::wires::Wires;

/// Shared by reference; nothing in it is replaced after the start, but for what a channel holds.
pub(crate) struct Context {
    pub(crate) config: NodeConfig,
    /// Where the node is reached now; the configuration has what it was at the start.
    pub(crate) ip: tokio::sync::watch::Sender<IpAddr>,
    pub(crate) second: tokio::sync::watch::Sender<Second>,
    pub(crate) client: kube::Client,
    pub(crate) informers: Informers,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) events: EventRecorder,
    /// Those of this node: the API's, and those of files.
    pub(crate) pods: Informer<Pod>,
    pub(crate) statics: Statics,
    pub(crate) services: Informer<Service>,
    pub(crate) node: Informer<NodeObject>,
    pub(crate) machine: Machine,
    pub(crate) meter: Meter,
    pub(crate) deeds: Arc<Deeds>,
    pub(crate) history: History,
    pub(crate) puller: Puller,
    pub(crate) references: References,
    pub(crate) volumes: Standing,
    pub(crate) local: Local,
    pub(crate) csi: Arc<Csi>,
    pub(crate) admission: Admission,
    pub(crate) devices: Arc<Devices>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) gpus: Gpus,
    pub(crate) workers: Workers,
    pub(crate) ended: Ended,
    pub(crate) policies: Covered,
    pub(crate) ingresses: Ingresses,
    pub(crate) answered: Answered,
    pub(crate) upkeep: Arc<Upkeep>,
    pub(crate) health: tokio::sync::watch::Sender<Health>,
    pub(crate) trial: Trial,
    pub(crate) wires: Wires,
    /// Whether the node's lease was renewed lately.
    pub(crate) in_touch: tokio::sync::watch::Sender<bool>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    /// Cancelled when another machine turns out to be this node.
    pub(crate) copied: CancellationToken,
}

impl Context {
    pub(crate) fn new(
        config: NodeConfig,
        client: kube::Client,
        informers: Informers,
        runtime: Runtime,
        net: Net,
        stop: CancellationToken,
    ) -> Arc<Context> {
        let own_pods = Scope::fields(format!("spec.nodeName={}", config.name));
        let (statics, pods) = Statics::new(informers.scoped(config.pods.clone().unwrap_or(own_pods)));
        let events = EventRecorder::new(client.clone(), "kubelet", &config.name);
        let devices = Arc::new(Devices::open(&config));
        let assigned = Some(config.root.join(crate::GPU_CONFIG));
        let gpus = Gpus::watch(gpu::Settings { assigned, ..config.gpus.clone() });
        let deeds = Arc::new(Deeds::default());
        let kubelet = &config.kubelet_root;
        Arc::new(Context {
            csi: Csi::open(client.clone(), events.clone(), &informers, &config.name, kubelet, deeds.clone()),
            events,
            pods,
            statics,
            services: informers.of(),
            node: informers.of(),
            machine: Machine::probe(config.hostname.clone()),
            meter: Meter::default(),
            deeds,
            history: History::new(config.root.join("history")),
            puller: Puller::new(config.parallel_pulls),
            references: References::new(client.clone(), informers.kept().cloned(), stop.clone()),
            volumes: Standing::default(),
            local: Local::new(&informers, &config.name),
            admission: Admission::default(),
            claims: Claims::open(&config, client.clone(), devices.clone(), gpus.clone()),
            devices,
            gpus,
            workers: Workers::default(),
            ended: Ended::default(),
            policies: Covered::default(),
            ingresses: Ingresses::default(),
            answered: Answered::default(),
            upkeep: Arc::default(),
            health: tokio::sync::watch::channel(Health::default()).0,
            trial: Trial::new(&config),
            wires: Wires::new(&config),
            in_touch: tokio::sync::watch::Sender::new(false),
            tasks: TaskTracker::new(),
            copied: CancellationToken::new(),
            ip: tokio::sync::watch::Sender::new(config.ip),
            second: tokio::sync::watch::Sender::new(Second::of(&net)),
            config,
            client,
            informers,
            runtime,
            net,
            stop,
        })
    }

    /// All addresses by which the node is reached, the first family's first.
    pub(crate) fn ips(&self) -> Vec<IpAddr> {
        let own = *self.ip.borrow();
        let second = self.second.borrow().ip.map(IpAddr::V6).filter(|_| own.is_ipv4());
        self.in_order(Some(own), second)
    }

    /// Something of each address family, or of the one that there is; that of the cluster's first family first.
    pub(crate) fn in_order<T>(&self, four: Option<T>, six: Option<T>) -> Vec<T> {
        let both = if self.config.ipv6_first { [six, four] } else { [four, six] };
        both.into_iter().flatten().collect()
    }

    /// This node's own object, once the informer has it.
    pub(crate) fn own_node(&self) -> Option<Arc<NodeObject>> {
        self.node.get("", &self.config.name)
    }

    /// The same without devices, which are not counted by requests.
    pub(crate) fn node_to_fit(&self) -> Option<Arc<NodeObject>> {
        self.own_node().map(|node| self.devices.without(node))
    }

    /// Whether the pod is this node's to run.
    pub(crate) fn is_mine(&self, pod: &Pod) -> bool {
        pod.spec.as_ref().and_then(|s| s.node_name.as_deref()) == Some(self.config.name.as_str())
    }

    /// Records an event about the pod.
    pub(crate) fn pod_event(&self, pod: &Pod, kind: EventType, reason: &str, message: impl Into<String>) {
        self.events.event(pod, kind, reason, message);
    }

    /// Records an event about one container of the pod.
    pub(crate) fn container_event(
        &self,
        pod: &Pod,
        container: &str,
        kind: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let list = match crate::spec::find(pod, container).map(|(role, _)| role) {
            Some(crate::spec::Role::Init | crate::spec::Role::Sidecar) => "initContainers",
            Some(crate::spec::Role::Ephemeral) => "ephemeralContainers",
            Some(crate::spec::Role::Main) | None => "containers",
        };
        let reference = ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            resource_version: pod.metadata.resource_version.clone(),
            field_path: Some(format!("spec.{list}{{{container}}}")),
        };
        self.events.event_for(reference, kind, reason, message);
    }

    /// Records an event about the node.
    pub(crate) fn node_event(&self, kind: EventType, reason: &str, message: impl Into<String>) {
        self.events.event_for(self.node_reference(), kind, reason, message);
    }

    /// The node, as events name it.
    pub(crate) fn node_reference(&self) -> ObjectReference {
        let name = self.config.name.clone();
        ObjectReference {
            kind: Some("Node".to_owned()),
            // Upstream uses the name here as well, and `kubectl describe node` selects by it.
            uid: Some(name.clone()),
            name: Some(name),
            ..ObjectReference::default()
        }
    }
}
