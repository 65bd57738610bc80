//! The node's life: start, the way in for its HTTP API, and the end.
//!
//! ```text
//! start: Node object + Lease ─► adopt the runtime's pods ─► dispatcher, heartbeat, status, pressure tasks
//! stop (token): tasks end in any order; pods go on running for the next start to adopt
//! ```

mod wiring;

use std::fs::Permissions;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use client::persist::persist;
use client::{Informers, chain};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use net::{Net, NetError};
use runtime::spec::Resources;
use runtime::{ContainerId, ContainerState, Runtime};
use tokio_util::sync::CancellationToken;

use self::wiring::Subsystems;
use crate::config::NodeConfig;
use crate::context::Context;
use crate::eviction::reserve::{self, ALL_PODS};
use crate::http::Api;
use crate::http::port::Authority;
use crate::node_status::machine::Machine;
use crate::node_status::registration::{self, RegistrationError};
use crate::pods::PodContext;
use crate::spec::container::log_path;
use crate::spec::{amounts, resources};

type Task = fn(&Subsystems) -> BoxFuture<'static, ()>;

/// The kubelet's.
const OOM_SCORE: &str = "-999";

/// What goes on for as long as the node runs.
const TASKS: &[(&str, Task)] = &[
    ("heartbeat", |all| crate::node_status::heartbeat::task(&all.heartbeat)),
    ("node status", |all| crate::node_status::task(&all.node_status)),
    ("network", |all| crate::network::task(&all.network)),
    ("network plugins", |all| crate::network::wires::plugins::task(&all.network)),
    ("IPv6 address", |all| crate::network::second::task(&all.network)),
    ("pods", |all| crate::pods::task(&all.pods)),
    ("classes of pods", |all| crate::pods::classes::task(&all.pods)),
    ("pressure", |all| crate::eviction::pressure::task(&all.eviction)),
    ("disk limits", |all| crate::eviction::disk::task(&all.eviction)),
    ("local volumes", |all| crate::volumes::local::task(&all.volumes)),
    ("growing volumes", |all| crate::volumes::growth::task(&all.volumes)),
    ("snapshots of volumes", |all| crate::volumes::local::snapshots::task(&all.volumes)),
    ("device plugins", |all| crate::devices::plugins::task(&all.devices)),
    ("GPUs", |all| crate::devices::nvidia::task(&all.devices)),
    ("configuration of GPUs", |all| crate::devices::assigned::task(&all.devices)),
    ("slices of GPUs", |all| crate::devices::claims::publish::task(&all.devices)),
    ("claims", |all| crate::devices::claims::upkeep::task(&all.devices)),
    ("pod resources", |all| crate::devices::lister::task(&all.devices)),
    ("kept objects", |all| crate::offline::task(&all.base)),
    ("plugins", |all| crate::plugins::task(&all.plugins)),
    ("storage drivers", |all| crate::volumes::csi::upkeep::task(&all.volumes)),
];

/// A running node. Cheap to clone.
#[derive(Clone)]
pub struct Node {
    pub(crate) context: Arc<Context>,
    pub(crate) subsystems: Arc<Subsystems>,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Registration(#[from] RegistrationError),
    #[error("cannot make {}", path.display())]
    Folder { path: PathBuf, source: std::io::Error },
    #[error("all of this machine's memory is reserved: nothing is left for pods")]
    NoMemory,
}

/// Why a container that somebody asked for can't be given. The wording is what kubectl users know.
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
    /// Its input ends with that of the first who attaches to it.
    pub stdin_once: bool,
    pub attempt: u32,
}

impl Node {
    /// Registers the node and begins to run its pods. Returns when the node object exists; retries while the API
    /// server does not answer, unless the informers have kept what the pods need: then it begins with that. Everything ends when `stop` is cancelled, and the pods live on.
    pub async fn start(
        config: NodeConfig,
        client: kube::Client,
        informers: Informers,
        runtime: Runtime,
        net: Net,
        stop: CancellationToken,
    ) -> Result<Node, StartError> {
        for path in [config.pods_root(), config.pod_logs.clone(), config.container_logs.clone()] {
            std::fs::create_dir_all(&path).map_err(|source| StartError::Folder { path, source })?;
        }
        // Volumes with secrets, whose files are for all users of a container, not of the machine.
        let (path, closed) = (config.pods_root(), Permissions::from_mode(0o700));
        std::fs::set_permissions(&path, closed).map_err(|source| StartError::Folder { path, source })?;
        // Who reads them gets into no folder by that.
        let (path, private) = (config.pod_logs.clone(), Permissions::from_mode(0o750));
        std::fs::set_permissions(&path, private).map_err(|source| StartError::Folder { path, source })?;
        let subsystems = Arc::new(Subsystems::new(config, client, informers, runtime, net, stop));
        let context = subsystems.base.clone();
        if reserve::memory_of_pods(&context.config, &subsystems.pods.machine) == 0 {
            return Err(StartError::NoMemory);
        }
        registration::register(&subsystems.node_status).await?;
        let begin = |what: &'static str, task: Task| {
            let (stop, own) = (context.stop.clone(), subsystems.clone());
            context.tasks.spawn(async move { stop.run_until_cancelled(persist(what, || task(&own))).await });
        };
        // All others wait for the pods that it brings.
        begin("static pods", |all| crate::pods::statics::task(&all.static_pods));
        context.stop.run_until_cancelled(Box::pin(crate::network::resume(&subsystems.network))).await;
        outlive_pods();
        weigh_classes(&subsystems.pods);
        for (what, task) in TASKS {
            begin(what, *task);
        }
        crate::network::services::spawn(&subsystems.services);
        crate::network::balancers::start(&subsystems.load_balancers);
        crate::network::policies::start(&subsystems.policies);
        crate::network::ingress::start(&subsystems.ingress);
        crate::network::dns::spawn(&subsystems.dns);
        crate::network::firewall::start(&subsystems.network);
        let node = Node { context, subsystems };
        crate::metrics::history::start(&node.subsystems.history, Arc::new(node.clone()));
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

    /// Where the node is reached now.
    pub fn ip(&self) -> IpAddr {
        *self.context.ip.borrow()
    }

    /// The node is reached at another address from now on: status, pods on the host's network, overlay and services follow. To be
    /// called again after an error, which is the network's.
    pub async fn set_ip(&self, ip: IpAddr) -> Result<(), NetError> {
        let context = &self.subsystems.network;
        // The others send packets there as soon as they are told.
        let outcome = context.net.set_node_ip(ip).await;
        context.ip.send_if_modified(|current| std::mem::replace(current, ip) != ip);
        // Their status has the address, and some may have waited for the network.
        context.workers.wake_all();
        outcome
    }

    /// The node did not get the new certificate that it asked servers for.
    pub fn certificate_refused(&self) {
        self.subsystems.pods.deeds.unrenewed.fetch_add(1, Relaxed);
    }

    /// Serves the kubelet port until the node stops. If the port is in use, the node runs without it.
    pub fn serve_kubelet_port(&self, authority: Authority) {
        crate::http::port::spawn(&self.subsystems.kubelet_port, Api::of(self), authority);
    }

    /// Who has each GPU of this node, and how busy it is.
    pub async fn gpu_uses(&self) -> Vec<crate::GpuUse> {
        crate::devices::usage::now(&self.subsystems.devices).await
    }

    /// Cancelled when the node stops.
    pub fn stopping(&self) -> &CancellationToken {
        &self.context.stop
    }

    /// Waits until another machine turns out to be this node, and to have been so before: this one has a copy of its disk.
    pub async fn copied(&self) {
        self.subsystems.heartbeat.copied.cancelled().await;
    }

    /// The tasks that [`Node::stopped`] waits for.
    pub fn tasks(&self) -> &tokio_util::task::TaskTracker {
        &self.context.tasks
    }

    /// Why pods cannot run here, in the kubelet's words.
    pub fn problem(&self) -> Option<String> {
        crate::network::wires::problem(&self.subsystems.network)
    }

    /// Ends the containers of all pods, for the machine goes down. They begin anew with it.
    pub async fn rest(&self) {
        crate::pods::rest::all(&self.subsystems.pods).await;
    }

    /// Waits until all tasks have ended after the stop.
    pub async fn stopped(&self) {
        self.context.stop.cancelled().await;
        self.context.tasks.close();
        self.context.tasks.wait().await;
    }

    /// The pods this node runs, as the API has them.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.context.pods.list();
        pods.retain(|p| self.context.is_mine(p));
        pods
    }

    /// A pod of this node; with `uid`, only that very one.
    pub fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, LookupError> {
        let pod = self.context.pods.get(namespace, name).filter(|p| self.context.is_mine(p));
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
        let newest = started.next().ok_or_else(|| if previous { none() } else { waits() })?;
        let found = match previous.then(|| started.find(|c| c.state == ContainerState::Exited)) {
            None => newest,
            Some(Some(former)) => former,
            Some(None) => {
                let log = former_log(&self.context.config.pod_logs, &pod, container, newest.spec.attempt);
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

/// What is left of the instance before one when the machine has restarted, or the pod's shim has died: its log.
fn former_log(logs: &Path, pod: &Pod, container: &str, attempt: u32) -> Option<ContainerHandle> {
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

/// The kernel is to end anybody before rk, which looks after all others.
fn outlive_pods() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        tracing::debug!(%error, "the out-of-memory score stays as it is");
    }
}

/// The cgroups of the pod classes: those that asked for nothing yield to all others. What burstable pods get follows what they
/// ask for ([`crate::pods::classes`]).
fn weigh_classes(context: &PodContext) {
    let parent = &context.config.cgroup_parent;
    if !context.runtime.limits_processes() {
        tracing::warn!("this machine has no pids cgroup controller: nothing keeps a pod from taking all processes");
    }
    // What is left is rk's and the machine's own, to log in and look with.
    let whole = Resources {
        pids_limit: Some(pids_of_pods(&context.config, &context.machine)),
        cpu_shares: Some(resources::shares(cpu_of_pods(&context.config, &context.machine))),
        ..Resources::default()
    };
    let least = Resources { cpu_shares: Some(2), ..Resources::default() };
    let table = [(ALL_PODS, whole), ("kubepods/besteffort", least), ("kubepods/burstable", Resources::default())];
    for (name, resources) in table {
        if let Err(error) = context.runtime.ensure_cgroup(&format!("{parent}/{name}"), &resources) {
            tracing::warn!(cgroup = name, error = %chain(&error), "cannot make a class of pods");
        }
    }
}

/// Thousandths of a processor.
fn cpu_of_pods(config: &NodeConfig, machine: &Machine) -> i64 {
    let reserved = config.reserved.get("cpu").and_then(amounts::millis).and_then(|cpu| i64::try_from(cpu).ok());
    i64::from(machine.cpus) * 1000 - reserved.unwrap_or(0)
}

fn pids_of_pods(config: &NodeConfig, machine: &Machine) -> i64 {
    let reserved = config.reserved.get("pid").and_then(amounts::whole).and_then(|pids| u64::try_from(pids).ok());
    let left = machine.max_pids.saturating_sub(reserved.unwrap_or(machine.max_pids / 10));
    i64::try_from(left.max(1)).unwrap_or(i64::MAX)
}

fn default_container(pod: &Pod) -> &str {
    let annotated = pod.metadata.annotations.as_ref().and_then(|a| a.get("kubectl.kubernetes.io/default-container"));
    let first = pod.spec.as_ref().and_then(|s| s.containers.first()).map(|c| c.name.as_str());
    annotated.map(String::as_str).or(first).unwrap_or_default()
}

fn waiting_reason(pod: &Pod, container: &str) -> String {
    let status = pod.status.as_ref();
    let lists = status.map(|s| [&s.container_statuses, &s.init_container_statuses, &s.ephemeral_container_statuses]);
    let mut all = lists.into_iter().flatten().flat_map(|l| l.iter().flatten());
    let found = all.find(|s| s.name == container);
    let waiting = found.and_then(|s| s.state.as_ref()).and_then(|s| s.waiting.as_ref());
    waiting.and_then(|w| w.reason.clone()).unwrap_or_else(|| "ContainerCreating".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_from_before_a_restart_of_the_machine_is_found() {
        let logs = tempfile::tempdir().unwrap();
        let meta = serde_json::json!({"namespace": "n", "name": "p", "uid": "u"});
        let pod: Pod = serde_json::from_value(serde_json::json!({"metadata": meta})).unwrap();
        std::fs::create_dir_all(logs.path().join("n_p_u/c")).unwrap();
        std::fs::write(logs.path().join("n_p_u/c/1.log"), "").unwrap();
        let found = |attempt| former_log(logs.path(), &pod, "c", attempt).map(|log| log.log_path);
        assert_eq!(found(2), Some(logs.path().join("n_p_u/c/1.log")));
        assert_eq!((found(1), found(0)), (None, None));
    }
}
