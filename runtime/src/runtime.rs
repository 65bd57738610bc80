//! [`Runtime`], the handle to all pods on this node.

mod adopt;
mod cleanup;
mod containers;
mod image_removal;
mod spawn;
mod stats;
pub(crate) use cleanup::unmount;
pub(crate) use stats::measure;

use crate::apparmor::Profiles;
use crate::block_in_place;
use crate::bundle::ProcessPlan;
use crate::cgroup::Cgroups;
use crate::error::RuntimeError;
use crate::images::{Images, RegistriesConfig};
use crate::lifecycle::{ContainerChange, Transition};
use crate::pod::Pod;
use crate::private_files;
use crate::records;
use crate::selinux::{self, Levels};
use crate::spec::{ContainerId, PodId, PodSpec, Resources};
use crate::status::{ContainerStatus, Event, GroupMemory, PodPhase, PodStatus};
use crate::userns_ids::IdRangeAllocator;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::broadcast;

pub(crate) type Result<T> = std::result::Result<T, RuntimeError>;

/// A subscriber that lags by more events misses some and must relist.
const EVENT_BACKLOG: usize = 1024;

#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// The on-disk directory for images, snapshots and writable layers.
    pub root: PathBuf,
    /// Sockets and records of running pods. Cleared by a reboot (`/run/rk`).
    pub state: PathBuf,
    /// The executable that runs [`crate::shim::main`] for its `shim` subcommand.
    pub exe: PathBuf,
    /// Absolute path in the cgroup hierarchies under which rk keeps everything (`/rk`).
    pub cgroup_parent: String,
    pub registries: RegistriesConfig,
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Runtime {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: RuntimeConfig,
    images: Images,
    cgroups: Cgroups,
    pods: Mutex<BTreeMap<PodId, Arc<Pod>>>,
    /// The user namespace ID ranges in use.
    ids: IdRangeAllocator,
    profiles: Profiles,
    levels: Levels,
    /// Pods that are being created.
    starting: Mutex<BTreeSet<PodId>>,
    events: broadcast::Sender<Event>,
    changes: broadcast::Sender<ContainerChange>,
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> RuntimeError + '_ {
    move |source| RuntimeError::Io { path: path.to_path_buf(), source }
}

impl Inner {
    fn shim_cgroup(&self) -> String {
        format!("{}/shims", self.config.cgroup_parent.trim_end_matches('/'))
    }

    fn pods_dir(&self) -> PathBuf {
        self.config.state.join("pods")
    }

    fn netns_dir(&self) -> PathBuf {
        self.config.state.join("netns")
    }

    fn netns_link(&self, pod: &PodId) -> PathBuf {
        self.netns_dir().join(pod.as_str())
    }

    /// Returns the directory of the containers' writable layers.
    fn containers_dir(&self) -> PathBuf {
        self.config.root.join("containers")
    }

    fn publish(&self, event: Event) {
        if let Some(change) = ContainerChange::from_event(&event) {
            drop(self.changes.send(change));
        }
        if self.events.send(event).is_err() {
            tracing::trace!("runtime event has no subscribers");
        }
    }

    fn publish_change(&self, pod: &Pod, container: ContainerId, transition: Transition) {
        drop(self.changes.send(ContainerChange { pod: pod.record.spec.id.clone(), container, transition }));
    }

    fn pod(&self, id: &PodId) -> Result<Arc<Pod>> {
        self.pods.lock().get(id).cloned().ok_or_else(|| RuntimeError::NoSuchPod(id.clone()))
    }

    /// The pod a container belongs to.
    fn owner(&self, id: &ContainerId) -> Result<Arc<Pod>> {
        let pods = self.pods.lock();
        let owner = pods.values().find(|pod| pod.container(id).is_some()).cloned();
        owner.ok_or_else(|| RuntimeError::NoSuchContainer(id.clone()))
    }
}

impl Runtime {
    /// Opens the image store, adopts running shims and cleans up after dead ones.
    pub async fn open(config: RuntimeConfig) -> Result<Self> {
        // It holds root file systems, which may contain setuid programs, and the credential marks of images.
        private_files::create_dir(&config.root).map_err(io_error(&config.root))?;
        let images = block_in_place::run(|| Images::open(config.root.clone(), config.registries.clone()))?;
        if let Some(policy) = selinux::policy() {
            block_in_place::run(|| policy.label_layers(&images.snapshots_dir()));
        }
        let cgroups =
            Cgroups::detect().map_err(|source| RuntimeError::Cgroup { path: config.cgroup_parent.clone(), source })?;
        let inner = Arc::new(Inner {
            images,
            cgroups,
            pods: Mutex::default(),
            ids: IdRangeAllocator::default(),
            profiles: Profiles::new(&config.state),
            levels: Levels::default(),
            starting: Mutex::default(),
            events: broadcast::Sender::new(EVENT_BACKLOG),
            changes: broadcast::Sender::new(EVENT_BACKLOG),
            config,
        });
        for directory in [inner.pods_dir(), inner.netns_dir(), inner.containers_dir()] {
            private_files::create_dir(&directory).map_err(io_error(&directory))?;
        }
        let shim_cgroup = inner.shim_cgroup();
        inner.cgroups.create(&shim_cgroup).map_err(|source| RuntimeError::Cgroup { path: shim_cgroup, source })?;
        adopt::all(&inner).await?;
        let runtime = Self { inner };
        adopt::finish_removals(&runtime).await;
        adopt::remove_containers_with_invalid_layers(&runtime).await;
        Ok(runtime)
    }

    pub fn images(&self) -> &Images {
        &self.inner.images
    }

    /// Creates the pod's namespaces and cgroup. If the pod is already running, returns its status. A stopped or lost
    /// pod must be removed first.
    pub async fn run_pod(&self, spec: PodSpec) -> Result<PodStatus> {
        if !spec.id.is_safe() {
            return Err(RuntimeError::BadId(spec.id.to_string()));
        }
        if let Ok(pod) = self.inner.pod(&spec.id) {
            return match pod.phase() {
                PodPhase::Ready => Ok(pod.status()),
                _ => Err(RuntimeError::PodExists(spec.id)),
            };
        }
        if !self.inner.starting.lock().insert(spec.id.clone()) {
            return Err(RuntimeError::PodExists(spec.id));
        }
        let id = spec.id.clone();
        let result = spawn::pod(&self.inner, spec).await;
        self.inner.starting.lock().remove(&id);
        result.map(|pod| pod.status())
    }

    /// Kills all containers and releases the namespaces; records stay until [`Runtime::remove_pod`].
    pub async fn stop_pod(&self, id: &PodId) -> Result<()> {
        let pod = self.inner.pod(id)?;
        let is_removed = pod.is_removed.lock().await;
        if *is_removed { Ok(()) } else { cleanup::stop(&self.inner, &pod).await }
    }

    /// Removes the pod and all its state. Succeeds if it does not exist.
    pub async fn remove_pod(&self, id: &PodId) -> Result<()> {
        let Ok(pod) = self.inner.pod(id) else { return Ok(()) };
        let mut is_removed = pod.is_removed.lock().await;
        if *is_removed {
            return Ok(());
        }
        cleanup::stop(&self.inner, &pod).await?;
        let containers = pod.container_ids();
        cleanup::remove(&self.inner, &pod).await?;
        self.inner.pods.lock().remove(id);
        *is_removed = true;
        containers.into_iter().for_each(|id| self.inner.publish_change(&pod, id, Transition::Removed));
        Ok(())
    }

    pub fn list_pods(&self) -> Vec<PodStatus> {
        self.inner.pods.lock().values().map(|pod| pod.status()).collect()
    }

    pub fn pod_status(&self, id: &PodId) -> Result<PodStatus> {
        self.inner.pod(id).map(|pod| pod.status())
    }

    pub fn container_status(&self, id: &ContainerId) -> Result<ContainerStatus> {
        self.inner.owner(id)?.container(id).ok_or_else(|| RuntimeError::NoSuchContainer(id.clone()))
    }

    /// Subscribes to container starts and exits. A lagging receiver gets an error and must relist.
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.inner.events.subscribe()
    }

    /// Subscribes to the creation, start, exit and removal of containers. A lagging receiver gets an error.
    #[doc(hidden)]
    pub fn container_changes(&self) -> broadcast::Receiver<ContainerChange> {
        self.inner.changes.subscribe()
    }

    /// The UID, GID and groups of a container's process, in the container's user namespace.
    #[doc(hidden)]
    pub fn container_user(&self, id: &ContainerId) -> Option<(u32, u32, Vec<u32>)> {
        let plan: ProcessPlan = records::read(&self.inner.owner(id).ok()?.dir.container(id).plan()).ok()?;
        Some((plan.user.uid, plan.user.gid, plan.user.groups))
    }

    /// The directory of images and writable layers.
    #[doc(hidden)]
    pub fn root(&self) -> &Path {
        &self.inner.config.root
    }

    /// The directory whose contents do not survive a reboot.
    #[doc(hidden)]
    pub fn state_dir(&self) -> &Path {
        &self.inner.config.state
    }

    /// Creates or updates a caller-managed cgroup, such as that of a QoS class. The path is absolute.
    pub fn ensure_cgroup(&self, path: &str, resources: &Resources) -> Result<()> {
        let cgroups = &self.inner.cgroups;
        block_in_place::run(|| cgroups.create(path).and_then(|()| cgroups.apply(path, resources)))
            .map_err(|source| RuntimeError::Cgroup { path: path.to_owned(), source })
    }

    /// Whether the host has the pids controller. Without it, [`Resources::pids_limit`] is ignored.
    pub fn limits_processes(&self) -> bool {
        self.inner.cgroups.has("pids")
    }

    /// The memory usage of a caller-managed cgroup.
    pub fn cgroup_memory(&self, path: &str) -> GroupMemory {
        self.inner.cgroups.group_memory(path)
    }

    /// Whether a cgroup or one of its descendants has a process.
    #[doc(hidden)]
    pub fn is_cgroup_in_use(&self, path: &str) -> bool {
        !block_in_place::run(|| self.inner.cgroups.processes(path)).is_empty()
    }

    /// Sends SIGKILL to all processes of a cgroup and its descendants. It does not wait for those that are blocked in I/O.
    #[doc(hidden)]
    pub fn kill_cgroup(&self, path: &str) -> std::io::Result<()> {
        match block_in_place::run(|| self.inner.cgroups.kill_all(path, std::time::Duration::from_millis(100))) {
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => Ok(()),
            killed => killed,
        }
    }

    /// Removes a cgroup and its descendants. Succeeds if it does not exist.
    pub fn remove_cgroup(&self, path: &str) -> Result<()> {
        block_in_place::run(|| self.inner.cgroups.remove(path))
            .map_err(|source| RuntimeError::Cgroup { path: path.to_owned(), source })
    }
}
