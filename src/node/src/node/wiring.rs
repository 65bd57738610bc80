//! Creates the state of every subsystem and gives each subsystem the handles that it needs.

use std::sync::Arc;

use client::{EventRecorder, Informers, Scope};
use dataplane::DataPlane;
use gpu::Gpus;
use net::Net;
use runtime::Runtime;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::NodeConfig;
use crate::config::eviction_thresholds::EvictionThresholds;
use crate::context::{Context, Ipv6State};
use crate::devices::dra::DraManager;
use crate::devices::{DeviceContext, DeviceManager};
use crate::eviction::node_pressure::EvictionContext;
use crate::http::cpu_rates::CpuMeter;
use crate::http::kubelet_port::PortContext;
use crate::images::{ImageContext, ImagePuller};
use crate::metrics::history::{HistoryContext, UsageHistory};
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::network::NetworkContext;
use crate::network::cni_networks::CniNetworks;
use crate::network::dns::DnsContext;
use crate::network::ingress::IngressContext;
use crate::network::load_balancers::LoadBalancerContext;
use crate::network::peer_liveness::PeerLiveness;
use crate::network::policies::PolicyContext;
use crate::network::self_test::RuntimeReadiness;
use crate::network::services::ServiceContext;
use crate::node_status::NodeStatusContext;
use crate::node_status::heartbeat::HeartbeatContext;
use crate::node_status::machine::{self, MachineInfo};
use crate::plugin_watcher::PluginContext;
use crate::pod_memory::PodMemory;
use crate::pods::admission::PodAdmission;
use crate::pods::probes::ProbeContext;
use crate::pods::static_pods::{PodSources, StaticPodContext, dns_pod};
use crate::pods::termination_metrics::TerminationCounter;
use crate::pods::{PodContext, cleanup, runtime_class};
use crate::volumes::VolumeContext;
use crate::volumes::csi::CsiManager;
use crate::volumes::local::LocalVolumes;
use crate::volumes::local::transfers::Transfers;
use crate::volumes::referenced_objects::ReferenceCache;
use crate::volumes::replicated::ReplicatedVolumes;
use crate::volumes::shared::SharedVolumes;

/// The contexts of all subsystems. Only [`crate::Node`] holds this.
pub(crate) struct Subsystems {
    pub(crate) base: Arc<Context>,
    pub(crate) pods: Arc<PodContext>,
    pub(crate) static_pods: Arc<StaticPodContext>,
    pub(crate) volumes: Arc<VolumeContext>,
    pub(crate) devices: Arc<DeviceContext>,
    pub(crate) plugins: Arc<PluginContext>,
    pub(crate) eviction: Arc<EvictionContext>,
    pub(crate) node_status: Arc<NodeStatusContext>,
    pub(crate) heartbeat: Arc<HeartbeatContext>,
    pub(crate) network: Arc<NetworkContext>,
    pub(crate) services: Arc<ServiceContext>,
    pub(crate) load_balancers: Arc<LoadBalancerContext>,
    pub(crate) policies: Arc<PolicyContext>,
    pub(crate) ingress: Arc<IngressContext>,
    pub(crate) dns: Arc<DnsContext>,
    pub(crate) kubelet_port: Arc<PortContext>,
    pub(crate) history: Arc<HistoryContext>,
    pub(crate) meter: CpuMeter,
    pub(crate) data_plane: Arc<DataPlane>,
}

impl Subsystems {
    pub(super) fn new(
        (mut config, runtime_handler_aliases, eviction_hard): (NodeConfig, Vec<String>, EvictionThresholds),
        client: kube::Client,
        informers: Informers,
        runtime: Runtime,
        net: Net,
        data_plane: Arc<DataPlane>,
        stop: CancellationToken,
    ) -> Self {
        let own_pods = Scope::fields(format!("spec.nodeName={}", config.name));
        let (statics, pods) = PodSources::new(informers.scoped(config.pods.clone().unwrap_or(own_pods)));
        let usable_memory = machine::usable_memory(&runtime);
        let base = Arc::new(Context {
            ip: watch::Sender::new(config.ip),
            dual_stack: watch::Sender::new(Ipv6State::initial(&net)),
            events: EventRecorder::new(client.clone(), "kubelet", &config.name),
            pods,
            node: informers.of(),
            tasks: TaskTracker::new(),
            usable_memory,
            runtime_handlers: runtime_class::handlers(runtime_handler_aliases),
            eviction_hard: resolve_thresholds(eviction_hard, &mut config),
            config,
            client,
            informers,
            stop,
        });
        let devices = device_context(&base);
        let network = network_context(&base, net);
        let pods = pod_context(&base, runtime, statics, &devices, &network);
        let (net, health) = (&network.net, &network.health);
        let (ingresses, lease_fresh) = (Arc::default(), watch::Sender::new(false));
        let peer_liveness = network.peer_liveness.clone();
        let static_pods = static_pod_context(&pods);
        Self {
            volumes: pods.volume_context.clone(),
            plugins: Arc::new(PluginContext {
                base: base.clone(),
                csi: pods.csi.clone(),
                devices: devices.devices.clone(),
                claims: devices.claims.clone(),
            }),
            eviction: eviction_context(&pods),
            node_status: node_status_context(&pods, &devices),
            heartbeat: Arc::new(HeartbeatContext {
                base: base.clone(),
                lease_fresh: lease_fresh.clone(),
                duplicate_detected: CancellationToken::new(),
            }),
            services: Arc::new(ServiceContext {
                base: base.clone(),
                net: net.clone(),
                ingresses: Arc::clone(&ingresses),
                proxy_status: Arc::default(),
                peer_liveness: peer_liveness.clone(),
            }),
            load_balancers: Arc::new(LoadBalancerContext {
                base: base.clone(),
                net: net.clone(),
                data_plane: data_plane.clone(),
                ingresses: Arc::clone(&ingresses),
                lease_fresh,
                peer_liveness: peer_liveness.clone(),
            }),
            policies: Arc::new(PolicyContext {
                base: base.clone(),
                net: net.clone(),
                policies: network.policies.clone(),
            }),
            ingress: Arc::new(IngressContext {
                base: base.clone(),
                net: net.clone(),
                services: pods.services.clone(),
                ingresses,
                data_plane: data_plane.clone(),
                peer_liveness: peer_liveness.clone(),
            }),
            dns: dns_context(&pods, &static_pods, &data_plane),
            kubelet_port: Arc::new(PortContext {
                base: base.clone(),
                net: net.clone(),
                health: health.clone(),
                metrics: pods.metrics.clone(),
            }),
            history: Arc::new(HistoryContext {
                base: base.clone(),
                history: UsageHistory::new(base.config.root.join("history")),
            }),
            meter: CpuMeter::default(),
            data_plane,
            base,
            pods,
            static_pods,
            devices,
            network,
        }
    }
}

fn resolve_thresholds(thresholds: EvictionThresholds, config: &mut NodeConfig) -> EvictionThresholds {
    let disk = machine::file_system(&config.root).map_or(0, |(size, ..)| size);
    thresholds.resolve(&mut config.eviction, MachineInfo::probe(None).memory, disk)
}

fn device_context(base: &Arc<Context>) -> Arc<DeviceContext> {
    let config = &base.config;
    let devices = Arc::new(DeviceManager::open(config));
    let assigned = Some(config.root.join(crate::GPU_CONFIG));
    let gpus = Gpus::watch(gpu::Settings { assigned, ..config.gpus.clone() });
    Arc::new(DeviceContext {
        base: base.clone(),
        claims: DraManager::open(config, base.client.clone(), devices.clone(), gpus.clone()),
        devices,
        gpus,
        machine: Arc::new(MachineInfo::probe(config.hostname.clone())),
    })
}

fn network_context(base: &Arc<Context>, net: Net) -> Arc<NetworkContext> {
    Arc::new(NetworkContext {
        base: base.clone(),
        net,
        health: watch::Sender::default(),
        runtime_readiness: RuntimeReadiness::new(&base.config),
        cni_networks: Arc::new(CniNetworks::new(&base.config)),
        policies: Arc::default(),
        workers: Arc::default(),
        unreachable_peers: watch::Sender::default(),
        peer_addresses: watch::Sender::default(),
        peer_liveness: PeerLiveness::default(),
    })
}

fn volume_context(images: &Arc<ImageContext>, network: &NetworkContext) -> Arc<VolumeContext> {
    let Context { config, client, informers, events, stop, .. } = &*images.base;
    let metrics = images.metrics.clone();
    let pod_memory = PodMemory::new(images.base.usable_memory);
    Arc::new(VolumeContext {
        base: images.base.clone(),
        runtime: images.runtime.clone(),
        references: ReferenceCache::new(client.clone(), informers.offline_cache().cloned(), stop.clone())
            .limited_by(pod_memory.clone()),
        pod_memory,
        large_payload: tokio::sync::Mutex::default(),
        volumes: Arc::default(),
        local: LocalVolumes::new(informers, &config.name),
        replicated: ReplicatedVolumes::new(
            network.net.clone(),
            network.peer_addresses.subscribe(),
            network.peer_liveness.subscribe(),
        ),
        shared: SharedVolumes {
            net: network.net.clone(),
            peers: network.peer_addresses.subscribe(),
            is_supported: !network.cni_networks.has_external_primary(),
            exports_changed: watch::Sender::default(),
        },
        transfers: Transfers::open(&config.root),
        csi: CsiManager::open(
            client.clone(),
            events.clone(),
            informers,
            &config.name,
            &config.kubelet_root,
            metrics.clone(),
        ),
        metrics,
        image_context: images.clone(),
    })
}

fn pod_context(
    base: &Arc<Context>,
    runtime: Runtime,
    statics: PodSources,
    devices: &DeviceContext,
    network: &Arc<NetworkContext>,
) -> Arc<PodContext> {
    let metrics = Arc::new(KubeletMetrics::default());
    let puller = Arc::new(ImagePuller::new(base.config.parallel_pulls));
    let image_context = Arc::new(ImageContext {
        base: base.clone(),
        runtime: runtime.clone(),
        puller: puller.clone(),
        metrics: metrics.clone(),
    });
    let volume_context = volume_context(&image_context, network);
    let probe_context = Arc::new(ProbeContext {
        base: base.clone(),
        runtime: runtime.clone(),
        metrics: metrics.clone(),
        freezes: volume_context.transfers.freezes.clone(),
    });
    Arc::new(PodContext {
        base: base.clone(),
        runtime,
        net: network.net.clone(),
        services: base.informers.of(),
        machine: devices.machine.clone(),
        health: network.health.clone(),
        metrics,
        static_pods: Arc::new(statics),
        admission: PodAdmission::default(),
        workers: network.workers.clone(),
        terminations: TerminationCounter::default(),
        devices: devices.devices.clone(),
        claims: devices.claims.clone(),
        csi: volume_context.csi.clone(),
        puller,
        cni_networks: network.cni_networks.clone(),
        policies: network.policies.clone(),
        image_context,
        volume_context,
        probe_context,
        network_context: network.clone(),
    })
}

fn static_pod_context(pods: &Arc<PodContext>) -> Arc<StaticPodContext> {
    let pod_context = pods.clone();
    Arc::new(StaticPodContext {
        base: pods.base.clone(),
        runtime: pods.runtime.clone(),
        static_pods: pods.static_pods.clone(),
        workers: pods.workers.clone(),
        end_pods: Box::new(move |matches| cleanup::stop_orphans(&pod_context, matches)),
        dns_pod: dns_pod::define(&pods.config, pods.net.config()),
    })
}

fn dns_context(pods: &PodContext, static_pods: &StaticPodContext, data_plane: &Arc<DataPlane>) -> Arc<DnsContext> {
    Arc::new(DnsContext {
        base: pods.base.clone(),
        net: pods.net.clone(),
        health: pods.health.clone(),
        data_plane: data_plane.clone(),
        runtime: pods.runtime.clone(),
        cni_networks: pods.cni_networks.clone(),
        pod_sources: pods.static_pods.clone(),
        pod: static_pods.dns_pod.clone(),
        pod_listener: watch::Sender::default(),
    })
}

fn eviction_context(pods: &PodContext) -> Arc<EvictionContext> {
    Arc::new(EvictionContext {
        base: pods.base.clone(),
        runtime: pods.runtime.clone(),
        machine: pods.machine.clone(),
        health: pods.health.clone(),
        volumes: pods.volume_context.volumes.clone(),
        puller: pods.puller.clone(),
        metrics: pods.metrics.clone(),
        workers: pods.workers.clone(),
    })
}

fn node_status_context(pods: &PodContext, devices: &DeviceContext) -> Arc<NodeStatusContext> {
    Arc::new(NodeStatusContext {
        base: pods.base.clone(),
        runtime: pods.runtime.clone(),
        net: pods.net.clone(),
        machine: pods.machine.clone(),
        health: pods.health.clone(),
        puller: pods.puller.clone(),
        devices: pods.devices.clone(),
        gpus: devices.gpus.clone(),
        csi: pods.csi.clone(),
        network_context: pods.network_context.clone(),
    })
}
