//! The node's lifecycle: startup, lookups for the kubelet API, and shutdown.
//!
//! ```text
//! start: Node + Lease ─► adopt the runtime's pods ─► dispatcher, heartbeat, status and pressure tasks
//! stop (token): tasks end in any order; pods keep running, and the next start adopts them
//! ```

mod wiring;

use std::fs::Permissions;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use client::restart_on_panic::run_with_restart;
use client::{Informers, format_error};
use dataplane::{DataPlane, Launcher};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use net::{Net, NetError};
use runtime::spec::Resources;
use runtime::{ContainerId, ContainerState, Runtime};
use tokio_util::sync::CancellationToken;

use self::wiring::Subsystems;
use crate::config::NodeConfig;
use crate::context::Context;
use crate::eviction::reserved_memory::{self, KUBEPODS_CGROUP};
use crate::http::Api;
use crate::http::kubelet_port::ServingCertIssuer;
use crate::http::stream_urls::StreamUrls;
use crate::node_status::machine::MachineInfo;
use crate::node_status::registration::{self, RegistrationError};
use crate::pods::PodContext;
use crate::spec::container::log_path;
use crate::spec::{quantities, resources};

type Task = fn(&Subsystems) -> BoxFuture<'static, ()>;

/// The kubelet's `oom_score_adj`.
const OOM_SCORE_ADJ: &str = "-999";

/// The background tasks, which run until the node stops.
const TASKS: &[(&str, Task)] = &[
    ("heartbeat", |all| crate::node_status::heartbeat::task(&all.heartbeat)),
    ("node status", |all| crate::node_status::task(&all.node_status)),
    ("network", |all| crate::network::task(&all.network)),
    ("network plugins", |all| crate::network::cni_networks::primary_network::task(&all.network)),
    ("IPv6 address", |all| crate::network::dual_stack::task(&all.network)),
    ("pods", |all| crate::pods::task(&all.pods)),
    ("QoS cgroups", |all| crate::pods::qos_cgroups::task(&all.pods)),
    ("pressure", |all| crate::eviction::node_pressure::task(&all.eviction)),
    ("ephemeral storage limits", |all| crate::eviction::ephemeral_storage::task(&all.eviction)),
    ("local volumes", |all| crate::volumes::local::task(&all.volumes)),
    ("replicated volumes", |all| crate::volumes::replicated::task(&all.volumes)),
    ("shared volumes", |all| crate::volumes::shared::exports::task(&all.volumes)),
    ("volume transfers", |all| crate::volumes::local::transfers::task(&all.volumes)),
    ("volume expansion", |all| crate::volumes::local_expansion::task(&all.volumes)),
    ("volume snapshots", |all| crate::volumes::local::snapshots::task(&all.volumes)),
    ("device plugins", |all| crate::devices::device_plugins::task(&all.devices)),
    ("GPUs", |all| crate::devices::nvidia::task(&all.devices)),
    ("GPU configuration", |all| crate::devices::gpu_sharing_config::task(&all.devices)),
    ("GPU ResourceSlices", |all| crate::devices::dra::resource_slices::task(&all.devices)),
    ("claims", |all| crate::devices::dra::unprepare_retry::task(&all.devices)),
    ("pod resources", |all| crate::devices::pod_resources_api::task(&all.devices)),
    ("offline cache", |all| crate::offline::task(&all.base)),
    ("plugins", |all| crate::plugin_watcher::task(&all.plugins)),
    ("CSI drivers", |all| crate::volumes::csi::resync::task(&all.volumes)),
];

/// A running node. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    pub(crate) context: Arc<Context>,
    pub(crate) subsystems: Arc<Subsystems>,
}

/// The settings of a node in addition to [`NodeConfig`].
pub struct LaunchOptions {
    /// Runs the Ingress proxy, DNS and the load balancer announcer.
    pub launcher: Launcher,
    /// Further RuntimeClass handler names that select rk's runtime.
    pub runtime_handler_aliases: Vec<String>,
    pub usage_sample_interval: std::time::Duration,
    /// An earlier release may take over again, so the pods' directories must not move.
    pub is_upgrade_trial: bool,
    /// `--network-external-ip`
    pub network_external_ip: bool,
    /// On a metered link, the node neither sends nor receives probes.
    pub uplink: objects::nodes::uplink::Uplink,
    /// Overrides the thresholds in [`NodeConfig::eviction`].
    pub eviction_hard: crate::EvictionThresholds,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Registration(#[from] RegistrationError),
    #[error("cannot create directory {}", path.display())]
    Folder { path: PathBuf, source: std::io::Error },
    #[error("the reserved memory leaves nothing for pods on this node")]
    NoMemory,
}

/// Why a requested container was not found. The messages are those that kubectl users know.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    #[error("pod \"{0}\" not found")]
    NoPod(String),
    #[error("container \"{container}\" not found in pod \"{pod}\"")]
    NoContainer { pod: String, container: String },
    #[error("container \"{container}\" in pod \"{pod}\" is waiting to start: {reason}")]
    Waiting { pod: String, container: String, reason: String },
    #[error("previous terminated container \"{container}\" in pod \"{pod}\" not found")]
    NoPrevious { pod: String, container: String },
}

/// A container instance as the node's HTTP API serves it.
#[derive(Clone, Debug)]
pub struct ContainerHandle {
    pub id: ContainerId,
    pub log_path: PathBuf,
    pub running: bool,
    pub tty: bool,
    pub stdin: bool,
    /// Its stdin is closed when the first attached client closes it.
    pub stdin_once: bool,
    pub attempt: u32,
}

impl Node {
    /// Registers the node and starts running its pods. Returns once the Node object exists. While the API server does
    /// not respond, it retries, or starts from the offline cache if that has what the pods need. All tasks end when
    /// `stop` is cancelled; the pods keep running.
    #[doc(hidden)]
    pub async fn launch(
        config: NodeConfig,
        client: kube::Client,
        informers: Informers,
        runtime: Runtime,
        net: Net,
        options: LaunchOptions,
        stop: CancellationToken,
    ) -> Result<Node, StartError> {
        if !options.is_upgrade_trial && runtime.list_pods().iter().all(|pod| pod.phase != runtime::PodPhase::Ready) {
            let stays = crate::pods::directory::move_to_kubelet_dir(&config.root, &config.kubelet_root);
            let stays =
                stays.map_err(|source| StartError::Folder { path: config.kubelet_root.join("pods"), source })?;
            if let Some(reason) = stays {
                tracing::warn!(reason, path = ?config.pods_root(), "pod volumes are not in the kubelet directory");
            }
        }
        for path in [config.pods_root(), config.pod_logs.clone(), config.container_logs.clone()] {
            std::fs::create_dir_all(&path).map_err(|source| StartError::Folder { path, source })?;
        }
        // Secret volumes are readable by all users in a container, but must not be readable by other users of the host.
        let (path, closed) = (config.pods_root(), Permissions::from_mode(0o700));
        std::fs::set_permissions(&path, closed).map_err(|source| StartError::Folder { path, source })?;
        // Reading logs must not give access to other directories.
        let (path, private) = (config.pod_logs.clone(), Permissions::from_mode(0o750));
        std::fs::set_permissions(&path, private).map_err(|source| StartError::Folder { path, source })?;
        let data_plane = Arc::new(DataPlane::adopt(&options.launcher, &stop).await);
        let settings = (config, options.runtime_handler_aliases, options.eviction_hard);
        let subsystems = Arc::new(Subsystems::new(settings, client, informers, runtime, net, data_plane, stop));
        let context = subsystems.base.clone();
        if reserved_memory::pods_memory_limit(&context.config, &subsystems.pods.machine) == 0 {
            return Err(StartError::NoMemory);
        }
        registration::register(&subsystems.node_status).await?;
        let begin = |what: &'static str, task: Task| {
            let (stop, own) = (context.stop.clone(), subsystems.clone());
            context.tasks.spawn(async move { stop.run_until_cancelled(run_with_restart(what, || task(&own))).await });
        };
        // All other tasks wait for the pod list that this one provides.
        begin("static pods", |all| crate::pods::static_pods::task(&all.static_pods));
        context.stop.run_until_cancelled(Box::pin(crate::network::resume(&subsystems.network))).await;
        crate::network::dns::resume(&subsystems.dns).await;
        crate::data_plane_events::start(&context, &subsystems.data_plane);
        context.tasks.spawn(crate::node_status::report_preloaded_images(subsystems.node_status.clone()));
        set_oom_score();
        create_qos_cgroups(&subsystems.pods);
        for (what, task) in TASKS {
            begin(what, *task);
        }
        // It comes first, so that no table includes a peer that was dead before the restart.
        crate::network::peer_liveness::start(&subsystems.network, options.uplink);
        crate::network::ingress::start(&subsystems.ingress);
        crate::network::services::spawn(&subsystems.services);
        crate::network::load_balancers::start(&subsystems.load_balancers);
        crate::network::policies::start(&subsystems.policies);
        crate::network::dns::spawn(&subsystems.dns);
        crate::network::firewall::start(&subsystems.network);
        crate::network::external_ip::start(&subsystems.network, options.network_external_ip);
        let node = Node { context, subsystems };
        crate::metrics::history::start(&node.subsystems.history, Arc::new(node.clone()), options.usage_sample_interval);
        Ok(node)
    }

    pub fn config(&self) -> &NodeConfig {
        &self.context.config
    }

    pub fn runtime(&self) -> &Runtime {
        &self.subsystems.pods.runtime
    }

    pub fn net(&self) -> &Net {
        &self.subsystems.network.net
    }

    pub fn client(&self) -> &kube::Client {
        &self.context.client
    }

    pub fn informers(&self) -> &Informers {
        &self.context.informers
    }

    /// The node's current IP address.
    pub fn ip(&self) -> IpAddr {
        *self.context.ip.borrow()
    }

    /// Changes the node's IP address and updates the node status, host-network pods, the overlay and Services. Call it
    /// again after an error, which can only come from the network setup.
    pub async fn set_ip(&self, ip: IpAddr) -> Result<(), NetError> {
        let context = &self.subsystems.network;
        // Other nodes send packets to the new address as soon as it is published.
        let outcome = context.net.set_node_ip(ip).await;
        context.ip.send_if_modified(|current| std::mem::replace(current, ip) != ip);
        // Pod statuses contain the address, and some pods may be waiting for the network.
        context.workers.wake_all();
        outcome
    }

    /// Counts a failed renewal of the node's client certificate.
    pub fn certificate_refused(&self) {
        self.subsystems.pods.metrics.client_renew_errors.fetch_add(1, Relaxed);
    }

    /// Serves the kubelet port until the node stops. If the port is in use, the node runs without it.
    pub fn serve_kubelet_port(&self, issuer: ServingCertIssuer) {
        crate::http::kubelet_port::spawn(&self.subsystems.kubelet_port, Api::for_node(self), issuer);
    }

    /// Serves CRI on this socket until the node stops.
    #[doc(hidden)]
    pub fn serve_cri(&self, socket: PathBuf) {
        let cri = crate::cri::Cri {
            runtime: self.runtime().clone(),
            network: self.subsystems.network.clone(),
            puller: self.subsystems.pods.puller.clone(),
            stream_urls: StreamUrls::new(Api::for_node(self)),
        };
        let serving = crate::cri::run(Arc::new(cri), socket);
        self.tasks().spawn(self.stopping().clone().run_until_cancelled_owned(serving));
    }

    /// The users and the utilization of each GPU on this node.
    pub async fn gpu_uses(&self) -> Vec<crate::GpuUse> {
        crate::devices::gpu_usage::current_usage(&self.subsystems.devices).await
    }

    /// The result of the latest GPU discovery.
    pub fn gpu_inventory(&self) -> Arc<gpu::Inventory> {
        self.subsystems.devices.gpus.current()
    }

    /// The number of healthy units of a device resource that are not allocated.
    pub fn free_devices(&self, resource: &str) -> usize {
        self.subsystems.devices.devices.free_count(resource)
    }

    /// Runs a pod until it ends or `stop` resolves, and then removes it. Pods run one at a time. Do not drop the future:
    /// the pod would stay until the next self-test or restart.
    pub async fn run_self_test_pod(
        &self,
        manifest: &serde_json::Value,
        stop: impl Future<Output = ()>,
    ) -> Result<crate::SelfTestOutcome, crate::InvalidSelfTestPod> {
        let log_path = |pod: &k8s_openapi::api::core::v1::Pod| {
            let (namespace, name) = (pod.metadata.namespace.as_deref()?, pod.metadata.name.as_deref()?);
            Some(self.container(namespace, name, pod.metadata.uid.as_deref(), "", false).ok()?.log_path)
        };
        crate::pods::static_pods::self_test::run(&self.subsystems.static_pods, manifest, stop, log_path).await
    }

    /// Cancelled when the node stops.
    pub fn stopping(&self) -> &CancellationToken {
        &self.context.stop
    }

    /// Waits until another machine turns out to have run as this node first, which means that this host's disk is a
    /// clone.
    pub async fn duplicate_detected(&self) {
        self.subsystems.heartbeat.duplicate_detected.cancelled().await;
    }

    /// The tasks that [`Node::stopped`] waits for.
    pub fn tasks(&self) -> &tokio_util::task::TaskTracker {
        &self.context.tasks
    }

    /// Returns the reason why this node cannot run pods, in the kubelet's wording.
    pub fn problem(&self) -> Option<String> {
        crate::network::cni_networks::problem(&self.subsystems.network)
    }

    /// Stops the containers of all pods for a host shutdown. They start again after the reboot.
    pub async fn stop_pods_for_shutdown(&self) {
        self.shut_down().await;
    }

    /// Stops the pods and the replicas of volumes. Returns the PVCs whose pods are being recreated on another node.
    #[doc(hidden)]
    pub async fn shut_down(&self) -> Vec<client::ObjectKey> {
        Box::pin(crate::pods::graceful_node_shutdown::run(&self.subsystems.pods)).await
    }

    /// After [`Self::shut_down`], waits until the other nodes can write to the replicated volumes without this node.
    #[doc(hidden)]
    pub async fn replica_peers_are_independent(&self) {
        crate::volumes::replicated::shutdown::peers_are_independent(&self.subsystems.volumes).await;
    }

    /// Waits until all tasks have ended after the stop.
    pub async fn stopped(&self) {
        self.context.stop.cancelled().await;
        self.context.tasks.close();
        self.context.tasks.wait().await;
    }

    /// The Pod objects of this node.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.context.pods.list();
        pods.retain(|p| self.context.is_bound_here(p));
        pods
    }

    /// A pod of this node. If `uid` is given, it must match.
    pub fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, LookupError> {
        let pod = self.context.pods.get(namespace, name).filter(|p| self.context.is_bound_here(p));
        pod.filter(|p| uid.is_none_or(|uid| p.metadata.uid.as_deref() == Some(uid)))
            .ok_or_else(|| LookupError::NoPod(name.to_owned()))
    }

    /// The newest instance of a container, or with `previous` the one before it. An empty name means the only, or
    /// the default, container.
    pub fn container(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
        container: &str,
        previous: bool,
    ) -> Result<ContainerHandle, LookupError> {
        let pod = self.pod(namespace, name, uid)?;
        let container = if container.is_empty() { default_container(&pod) } else { container };
        let missing = || LookupError::NoContainer { pod: name.to_owned(), container: container.to_owned() };
        if crate::spec::find(&pod, container).is_none() {
            return Err(missing());
        }
        let id = runtime::PodId::new(pod.metadata.uid.clone().unwrap_or_default());
        let mut instances = self.subsystems.pods.runtime.pod_status(&id).map(|s| s.containers).unwrap_or_default();
        instances.retain(|c| c.spec.name == container);
        instances.sort_by_key(|c| std::cmp::Reverse(c.spec.attempt));
        let waits = || LookupError::Waiting {
            pod: name.to_owned(),
            container: container.to_owned(),
            reason: waiting_reason(&pod, container),
        };
        let none = || LookupError::NoPrevious { pod: name.to_owned(), container: container.to_owned() };
        let mut started = instances.iter().filter(|c| c.state != ContainerState::Created);
        let Some(newest) = started.next() else {
            // A container that was removed from the runtime may have left its log.
            let status =
                status_of(&pod, container).filter(|s| s.state.as_ref().is_some_and(|s| s.terminated.is_some()));
            let Some(attempt) = status.and_then(|status| u32::try_from(status.restart_count).ok()) else {
                return Err(if previous { none() } else { waits() });
            };
            let (logs, next) = (&self.context.config.pod_logs, attempt + u32::from(!previous));
            let log = previous_instance_from_log(logs, &pod, container, next);
            return log.ok_or_else(|| if previous { none() } else { missing() });
        };
        let found = match previous.then(|| started.find(|c| c.state == ContainerState::Exited)) {
            None => newest,
            Some(Some(former)) => former,
            Some(None) => {
                let log =
                    previous_instance_from_log(&self.context.config.pod_logs, &pod, container, newest.spec.attempt);
                return log.ok_or_else(none);
            }
        };
        Ok(ContainerHandle {
            id: found.id.clone(),
            log_path: found.spec.log_path.clone().unwrap_or_default(),
            running: found.state == ContainerState::Running,
            tty: found.spec.tty,
            stdin: found.spec.stdin,
            stdin_once: found.spec.stdin_once,
            attempt: found.spec.attempt,
        })
    }
}

/// The previous instance of a container after a reboot or a shim crash, when only its log remains.
fn previous_instance_from_log(logs: &Path, pod: &Pod, container: &str, attempt: u32) -> Option<ContainerHandle> {
    let attempt = attempt.checked_sub(1)?;
    let log_path = log_path(logs, pod, container, attempt);
    log_path.exists().then(|| ContainerHandle {
        id: ContainerId::default(),
        log_path,
        running: false,
        tty: false,
        stdin: false,
        stdin_once: false,
        attempt,
    })
}

/// Makes the OOM killer prefer any other process to rk.
fn set_oom_score() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "cannot set oom_score_adj");
    }
}

/// Creates the QoS class cgroups. BestEffort pods yield to all others, and the weight of Burstable pods follows their
/// requests ([`crate::pods::qos_cgroups`]).
fn create_qos_cgroups(context: &PodContext) {
    let parent = &context.config.cgroup_parent;
    if !context.runtime.limits_processes() {
        tracing::warn!("this host has no pids cgroup controller; pods' process counts are not limited");
    }
    // The rest is reserved for rk and the host, so that an administrator can still log in.
    let whole = Resources {
        pids_limit: Some(allocatable_pids(&context.config, &context.machine)),
        cpu_shares: Some(resources::shares(allocatable_millicores(&context.config, &context.machine))),
        ..Resources::default()
    };
    let least = Resources { cpu_shares: Some(2), ..Resources::default() };
    let table =
        [(KUBEPODS_CGROUP, whole), ("kubepods/besteffort", least), ("kubepods/burstable", Resources::default())];
    for (name, resources) in table {
        if let Err(error) = context.runtime.ensure_cgroup(&format!("{parent}/{name}"), &resources) {
            tracing::warn!(cgroup = name, error = %format_error(&error), "cannot create QoS class cgroup");
        }
    }
}

/// The allocatable CPU in millicores.
fn allocatable_millicores(config: &NodeConfig, machine: &MachineInfo) -> i64 {
    let reserved = config.reserved.get("cpu").and_then(quantities::millis).and_then(|cpu| i64::try_from(cpu).ok());
    i64::from(machine.cpus) * 1000 - reserved.unwrap_or(0)
}

fn allocatable_pids(config: &NodeConfig, machine: &MachineInfo) -> i64 {
    let reserved = config.reserved.get("pid").and_then(quantities::whole).and_then(|pids| u64::try_from(pids).ok());
    let left = machine.max_pids.saturating_sub(reserved.unwrap_or(machine.max_pids / 10));
    i64::try_from(left.max(1)).unwrap_or(i64::MAX)
}

fn default_container(pod: &Pod) -> &str {
    let annotated = pod.metadata.annotations.as_ref().and_then(|a| a.get("kubectl.kubernetes.io/default-container"));
    let first = pod.spec.as_ref().and_then(|s| s.containers.first()).map(|c| c.name.as_str());
    annotated.map(String::as_str).or(first).unwrap_or_default()
}

fn status_of<'p>(pod: &'p Pod, container: &str) -> Option<&'p ContainerStatus> {
    let status = pod.status.as_ref();
    let lists = status.map(|s| [&s.container_statuses, &s.init_container_statuses, &s.ephemeral_container_statuses]);
    let mut all = lists.into_iter().flatten().flat_map(|l| l.iter().flatten());
    all.find(|s| s.name == container)
}

fn waiting_reason(pod: &Pod, container: &str) -> String {
    let waiting = status_of(pod, container).and_then(|s| s.state.as_ref()).and_then(|s| s.waiting.as_ref());
    waiting.and_then(|w| w.reason.clone()).unwrap_or_else(|| "ContainerCreating".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_previous_log_after_reboot() {
        let logs = tempfile::tempdir().unwrap();
        let meta = serde_json::json!({"namespace": "n", "name": "p", "uid": "u"});
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": meta})).unwrap();
        std::fs::create_dir_all(logs.path().join("n_p_u/c")).unwrap();
        std::fs::write(logs.path().join("n_p_u/c/1.log"), "").unwrap();
        let found = |attempt| previous_instance_from_log(logs.path(), &pod, "c", attempt).map(|log| log.log_path);
        assert_eq!(found(2), Some(logs.path().join("n_p_u/c/1.log")));
        assert_eq!((found(1), found(0)), (None, None));
    }
}
