//! The [`Host`] trait: everything that the kubelet API needs from the node. It is implemented by the node and by a fake
//! for tests.

pub use crate::compat::in_http_backend::*;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::Pod;
use runtime::images::SharedPart;
use runtime::spec::{AttachSpec, TtySize};
use runtime::{CgroupCounters, ContainerId, ExecSpec, PodStats, PodStatus, RuntimeError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::cpu_rates::CpuMeter;
use crate::pods::termination_metrics::TerminationCounts;
use crate::{ContainerHandle, GpuUse, HistoryQuery, KeptFolder, LookupError, NodeHistory};

pub type Input = Box<dyn AsyncWrite + Send + Unpin>;
pub type Output = Box<dyn AsyncRead + Send + Unpin>;

/// A process started by exec, or the container's main process for attach.
pub struct Process {
    pub stdin: Option<Input>,
    pub stdout: Option<Output>,
    /// `None` if the process has a terminal.
    pub stderr: Option<Output>,
    pub resize: mpsc::Sender<TtySize>,
    /// The exit code, once the outputs have ended.
    pub exit: BoxFuture<'static, Result<i32, RuntimeError>>,
    /// Forwards size changes to the terminal. It never resolves and must be polled with the other futures.
    pub resizing: BoxFuture<'static, ()>,
}

/// The current statistics of the whole host.
#[derive(Clone, Debug, Default)]
pub struct MachineStats {
    pub cpus: u32,
    /// Cumulative CPU time of all processes.
    pub cpu_ns: u64,
    /// The memory usage in bytes.
    pub memory: u64,
    pub memory_available: u64,
    pub started_at: Option<jiff::Timestamp>,
    /// The file system that holds the pods' data.
    pub disk: Option<DiskStats>,
}

/// Bytes and inodes of a file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskStats {
    pub capacity: u64,
    pub available: u64,
    pub inodes: u64,
    pub inodes_free: u64,
}

/// The usage of a pod's volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeStats {
    /// The volume's name in the pod spec.
    pub name: String,
    /// The PersistentVolumeClaim's namespace and name.
    pub claim: Option<(String, String)>,
    pub bytes: UsageAmounts,
    pub inodes: UsageAmounts,
    /// The volume's health condition, if it is reported.
    pub abnormal: Option<bool>,
}

/// The total, available and used amount of bytes or inodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageAmounts {
    pub total: Option<u64>,
    pub available: Option<u64>,
    pub used: Option<u64>,
}

#[async_trait]
pub trait Host: Send + Sync + 'static {
    fn node_name(&self) -> &str;

    /// Returns the effective configuration, for `/configz`.
    fn configuration(&self) -> serde_json::Value;

    fn machine(&self) -> MachineStats;

    /// The bytes used by images, and the available bytes and capacity of their file system.
    fn image_disk(&self) -> Option<(u64, u64, u64)> {
        None
    }

    /// The bytes used by the files that rk binds into a pod's containers, such as `/etc/hosts`.
    fn bound_file_bytes(&self, _uid: &str) -> u64 {
        0
    }

    /// The host's log directory.
    fn logs(&self) -> PathBuf {
        PathBuf::from("/var/log")
    }

    /// The node's Pod objects.
    fn pods(&self) -> Vec<Arc<Pod>>;

    /// The node's running pods according to the container runtime.
    fn running(&self) -> Vec<PodStatus>;

    fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, LookupError>;

    /// The newest instance of a container, or with `previous` the one before it.
    fn container(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
        container: &str,
        previous: bool,
    ) -> Result<ContainerHandle, LookupError>;

    /// A file that holds the pod's network namespace; `None` when the pod is not running.
    fn netns(&self, uid: &str) -> Option<PathBuf>;

    /// A manifest or blob to share with other nodes. `proofs` show that the requester may pull the image
    /// ([`crate::image_proof`]).
    fn image_part(&self, _repository: &str, _part: &str, _proofs: &[&str]) -> Option<SharedPart> {
        None
    }

    #[doc(hidden)]
    fn image_store(&self) -> Option<runtime::Images> {
        None
    }

    /// The local volume directories on this node, and the directories in `places` that look like such.
    async fn kept_folders(&self, _places: Vec<PathBuf>) -> Result<Vec<KeptFolder>, String> {
        Ok(Vec::new())
    }

    /// Removes a volume directory that no API object refers to.
    async fn remove_folder(&self, path: PathBuf) -> Result<(), String> {
        Err(format!("{} does not exist on this node", path.display()))
    }

    /// Serves one session of the volume transfer protocol on `connection`, until it ends.
    async fn transfer_volume(&self, _connection: std::os::unix::net::UnixStream) {}

    /// Resolves when some container starts after the call.
    fn next_start(&self) -> BoxFuture<'static, ()>;

    /// Resolves when the container has ended, or is unknown.
    async fn ended(&self, id: &ContainerId);

    async fn exec(&self, id: &ContainerId, spec: ExecSpec) -> Result<Process, RuntimeError>;

    async fn attach(&self, id: &ContainerId, spec: AttachSpec) -> Result<Process, RuntimeError>;

    /// GPU metric samples, grouped by metric.
    async fn gpus(&self) -> Vec<gpu::Sample> {
        Vec::new()
    }

    /// The users and the utilization of each GPU.
    async fn gpu_uses(&self) -> Vec<GpuUse> {
        Vec::new()
    }

    /// Like `gpu_uses`, but empty unless a pod has a GPU, so that idle GPUs are not woken up.
    async fn held_gpus(&self) -> Vec<GpuUse> {
        Vec::new()
    }

    /// Problems that only this node can see.
    async fn diagnostics(&self) -> super::diagnostics::Diagnostics {
        super::diagnostics::Diagnostics::default()
    }

    /// The replicas in the given directories and in the node's own storage directory.
    #[doc(hidden)]
    async fn replica_directories(&self, _places: Vec<PathBuf>) -> Result<crate::ReplicaDirectories, String> {
        Ok(crate::ReplicaDirectories::default())
    }

    /// The usage history of the node and its pods.
    async fn history(&self, _query: HistoryQuery) -> Result<NodeHistory, String> {
        Err("this node does not record usage history".to_owned())
    }

    /// The counts of terminated containers.
    fn ends(&self) -> TerminationCounts {
        TerminationCounts::new()
    }

    /// The kubelet's operation metrics, in the Prometheus text format.
    fn deeds(&self) -> String {
        String::new()
    }

    /// The probe metrics, in the Prometheus text format.
    fn probes(&self) -> String {
        String::new()
    }

    /// The Ingress proxy's metrics, in the Prometheus text format.
    #[deprecated(note = "empty for a `Node`, whose data plane runs in other processes; use `data_plane_metrics`")]
    fn ingresses(&self) -> String {
        String::new()
    }

    /// The DNS server's metrics, in the Prometheus text format.
    #[deprecated(note = "empty for a `Node`, whose data plane runs in other processes; use `data_plane_metrics`")]
    fn names(&self) -> String {
        String::new()
    }

    /// The metrics of the Ingress proxy and the DNS server together, which may come from other processes. Omits the
    /// metrics of a process that does not respond.
    #[expect(deprecated, reason = "implementations of earlier releases override only those methods")]
    async fn data_plane_metrics(&self) -> String {
        self.ingresses() + &self.names()
    }

    /// The Service proxy's metrics, in the Prometheus text format.
    fn services(&self) -> String {
        String::new()
    }

    /// The usage of the pod's volumes. It may be a minute old.
    async fn volumes(&self, _uid: &str) -> Vec<VolumeStats> {
        Vec::new()
    }

    /// `None` when the pod is gone.
    async fn pod_stats(&self, uid: &str) -> Option<PodStats>;

    /// Like `pod_stats`, but without the slow file system statistics.
    fn pod_usage(&self, _uid: &str) -> Option<PodStats> {
        None
    }

    /// Like `pod_stats`, with the counters of the pod's and the containers' cgroups by their paths.
    #[doc(hidden)]
    async fn pod_stats_with_counters(&self, uid: &str) -> Option<(PodStats, HashMap<String, CgroupCounters>)> {
        Some((self.pod_stats(uid).await?, HashMap::new()))
    }

    /// The previous CPU samples, from which usage rates are computed.
    fn meter(&self) -> &CpuMeter;
}
