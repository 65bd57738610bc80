//! The implementation of [`Host`] for the real node.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use client::format_error;
use client::node_agent::NodeAgent;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use runtime::images::SharedPart;
use runtime::spec::AttachSpec;
use runtime::{
    CgroupCounters, ContainerId, Event, ExecSpec, PodId, PodPhase, PodStats, PodStatus, RuntimeError, Session,
};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::Api;
use super::backend::{DiskStats, Host, Input, MachineStats, Output, Process, VolumeStats};
use super::cpu_rates::CpuMeter;
use super::diagnostics::Diagnostics;
use crate::images::pull_authorization;
use crate::node_status::machine::{self, meminfo};
use crate::pods::termination_metrics::TerminationCounts;
use crate::volumes::local::{inventory, transfers};
use crate::volumes::{bound_files, volume_stats};
use crate::{ContainerHandle, GpuUse, HistoryQuery, KeptFolder, LookupError, Node, NodeHistory};

impl Api {
    /// The API of a node.
    pub fn for_node(node: &Node) -> Arc<Api> {
        Api::new(Arc::new(node.clone()), node.tasks().clone(), node.stopping().clone())
    }
}

impl Node {
    /// Serves the kubelet API on an already authenticated connection until it closes.
    pub async fn serve<I>(&self, io: I)
    where
        I: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        if let Err(error) = super::serve(io, Api::for_node(self)).await {
            tracing::debug!(%error, "kubelet API connection failed");
        }
    }
}

impl NodeAgent for Node {
    fn serve_kubelet_api(&self, connection: Box<dyn egress::http1::Stream>) -> BoxFuture<'_, ()> {
        Box::pin(self.serve(connection))
    }

    fn count_failed_renewal(&self) {
        self.certificate_refused();
    }
}

#[async_trait]
impl Host for Node {
    fn node_name(&self) -> &str {
        &self.config().name
    }

    fn logs(&self) -> PathBuf {
        let pods = &self.config().pod_logs;
        pods.parent().unwrap_or(pods).to_owned()
    }

    fn configuration(&self) -> serde_json::Value {
        let config = self.config();
        json!({"kubeletconfig": {
            "kind": "KubeletConfiguration",
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "clusterDomain": config.cluster_domain,
            "clusterDNS": config.cluster_dns,
            "maxPods": config.max_pods,
            "podPidsLimit": if config.pod_pids_limit == 0 { -1 } else { i64::from(config.pod_pids_limit) },
            "cgroupRoot": config.cgroup_parent,
            "nodeStatusReportFrequency": format!("{}s", config.timing.status_refresh.as_secs()),
            "nodeLeaseDurationSeconds": config.timing.lease_duration.as_secs(),
            "resolvConf": config.resolv_conf,
            "topologyManagerPolicy": config.topology.name(),
            "podLogsDir": config.pod_logs,
            "imageGCHighThresholdPercent": config.image_gc.high_percent,
            "imageGCLowThresholdPercent": config.image_gc.low_percent,
            "imageMinimumGCAge": format!("{}s", config.image_gc.minimum_age.as_secs()),
            "systemReserved": config.reserved,
            "evictionHard": self.context.eviction_hard.by_name(),
        }})
    }

    fn machine(&self) -> MachineStats {
        let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let disk = machine::file_system(&self.config().root)
            .map(|(capacity, available, inodes, inodes_free)| DiskStats { capacity, available, inodes, inodes_free });
        MachineStats {
            cpus: self.subsystems.pods.machine.cpus,
            cpu_ns: cpu_time(&stat),
            memory: self.subsystems.pods.machine.memory,
            memory_available: meminfo(&memory, "MemAvailable").unwrap_or_default(),
            started_at: boot_time(&stat),
            disk,
        }
    }

    fn image_disk(&self) -> Option<(u64, u64, u64)> {
        self.runtime().images().fs_usage().ok()
    }

    fn bound_file_bytes(&self, uid: &str) -> u64 {
        bound_files::measure(&self.config().pod_root(uid)).total()
    }

    fn pods(&self) -> Vec<Arc<Pod>> {
        Node::pods(self)
    }

    fn running(&self) -> Vec<PodStatus> {
        let started_at = Instant::now();
        let mut pods = self.runtime().list_pods();
        let took = started_at.elapsed();
        self.subsystems.pods.metrics.relist_duration.observe(took);
        self.subsystems.pods.metrics.runtime.observe(("list_podsandbox", true), took);
        pods.retain(|p| p.phase == PodPhase::Ready);
        pods
    }

    fn pod(&self, namespace: &str, name: &str, uid: Option<&str>) -> Result<Arc<Pod>, LookupError> {
        Node::pod(self, namespace, name, uid)
    }

    fn container(
        &self,
        namespace: &str,
        name: &str,
        uid: Option<&str>,
        container: &str,
        previous: bool,
    ) -> Result<ContainerHandle, LookupError> {
        Node::container(self, namespace, name, uid, container, previous)
    }

    fn netns(&self, uid: &str) -> Option<PathBuf> {
        let status = self.runtime().pod_status(&PodId::new(uid)).ok()?;
        (status.phase == PodPhase::Ready).then_some(status.netns)
    }

    fn image_part(&self, repository: &str, part: &str, proofs: &[&str]) -> Option<SharedPart> {
        let config = self.config();
        self.runtime().images().shared(repository, part, &|image, name| {
            pull_authorization::may_share(&config.image_verification, image, name, (&config.name, proofs))
        })
    }

    async fn kept_folders(&self, places: Vec<PathBuf>) -> Result<Vec<KeptFolder>, String> {
        inventory::list_directories(&self.subsystems.volumes, places).await.map_err(|error| format_error(&error))
    }

    async fn replica_directories(&self, places: Vec<PathBuf>) -> Result<crate::ReplicaDirectories, String> {
        inventory::list_replicas(&self.subsystems.volumes, places).await.map_err(|error| format_error(&error))
    }

    async fn remove_folder(&self, path: PathBuf) -> Result<(), String> {
        inventory::remove_orphan(&self.subsystems.volumes, path).await.map_err(|error| format_error(&error))
    }

    async fn transfer_volume(&self, connection: std::os::unix::net::UnixStream) {
        transfers::serve(self.subsystems.volumes.clone(), connection).await;
    }

    fn image_store(&self) -> Option<runtime::Images> {
        Some(self.subsystems.volumes.runtime.images().clone())
    }

    fn next_start(&self) -> BoxFuture<'static, ()> {
        let mut events = self.runtime().events();
        Box::pin(async move {
            // A lagging subscriber may have missed a start, so it also returns.
            while let Ok(event) = events.recv().await {
                if matches!(event, Event::ContainerStarted { .. } | Event::Resync) {
                    break;
                }
            }
        })
    }

    async fn ended(&self, id: &ContainerId) {
        if let Err(error) = self.runtime().wait_container(id).await {
            tracing::debug!(container = %id, %error, "cannot wait for container");
        }
    }

    async fn exec(&self, id: &ContainerId, spec: ExecSpec) -> Result<Process, RuntimeError> {
        self.runtime().exec(id, spec).await.map(process)
    }

    async fn attach(&self, id: &ContainerId, spec: AttachSpec) -> Result<Process, RuntimeError> {
        self.runtime().attach(id, spec).await.map(process)
    }

    fn ends(&self) -> TerminationCounts {
        self.subsystems.pods.terminations.all()
    }

    fn deeds(&self) -> String {
        let config = self.config();
        let pem = config.client_certificate.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let end = pem.and_then(|pem| pki::leaf::validity(&pem)).map(|(_, end)| end);
        self.subsystems.pods.metrics.render(&config.version, end, Timestamp::now())
    }

    fn probes(&self) -> String {
        self.subsystems.pods.metrics.probes.render()
    }

    async fn data_plane_metrics(&self) -> String {
        let data_plane = &self.subsystems.data_plane;
        let (proxy, dns) = tokio::join!(data_plane.proxy.metrics(), data_plane.dns.metrics());
        let volumes = &self.subsystems.volumes;
        proxy + &dns + &Box::pin(volumes.replicated.metrics(&volumes.config.name)).await
    }

    fn services(&self) -> String {
        self.subsystems.services.proxy_status.metrics() + &self.subsystems.network.peer_liveness.metrics()
    }

    async fn gpus(&self) -> Vec<gpu::Sample> {
        crate::devices::nvidia::samples(&self.subsystems.devices).await
    }

    async fn gpu_uses(&self) -> Vec<GpuUse> {
        Node::gpu_uses(self).await
    }

    async fn diagnostics(&self) -> Diagnostics {
        let (ingress, ips) = (&self.subsystems.ingress, self.context.ips());
        let ports = ingress.ingresses.subscribe_redirects().borrow().shared_ports.clone();
        let addresses: Vec<SocketAddr> =
            ips.iter().flat_map(|ip| ports.iter().map(move |port| SocketAddr::new(*ip, *port))).collect();
        Diagnostics {
            ingress_ports: ingress.net.check_inbound(&addresses).await,
            volume_waits: self.subsystems.network.workers.volume_waits(),
        }
    }

    async fn held_gpus(&self) -> Vec<GpuUse> {
        crate::devices::gpu_usage::usage_if_allocated(&self.subsystems.devices).await
    }

    async fn history(&self, query: HistoryQuery) -> Result<NodeHistory, String> {
        if !self.config().history {
            return Err("this node does not record usage history: it runs with --history=false".to_owned());
        }
        self.subsystems.history.history.query(&query).await.map_err(|error| format_error(&error))
    }

    async fn volumes(&self, uid: &str) -> Vec<VolumeStats> {
        let mut all = volume_stats::measure(&self.subsystems.volumes, uid).await;
        all.extend(self.subsystems.pods.csi.usage(uid).await);
        all
    }

    async fn pod_stats(&self, uid: &str) -> Option<PodStats> {
        self.runtime().pod_stats(&PodId::new(uid)).await.ok()
    }

    fn pod_usage(&self, uid: &str) -> Option<PodStats> {
        self.runtime().pod_usage(&PodId::new(uid)).ok()
    }

    async fn pod_stats_with_counters(&self, uid: &str) -> Option<(PodStats, HashMap<String, CgroupCounters>)> {
        self.runtime().pod_stats_with_counters(&PodId::new(uid)).await.ok()
    }

    fn meter(&self) -> &CpuMeter {
        &self.subsystems.meter
    }
}

fn process(session: Session) -> Process {
    let Session { stdin, stdout, stderr, control, exit } = session;
    let (resize, mut sizes) = mpsc::channel(4);
    let resizing = async move {
        while let Some(size) = sizes.recv().await {
            control.resize(size).await;
        }
        std::future::pending::<()>().await;
    };
    Process {
        stdin: stdin.map(|s| Box::new(s) as Input),
        stdout: stdout.map(|s| Box::new(s) as Output),
        stderr: stderr.map(|s| Box::new(s) as Output),
        resize,
        exit: Box::pin(exit.wait()),
        resizing: Box::pin(resizing),
    }
}

/// Busy time in the first line of /proc/stat, which counts hundredths of seconds.
fn cpu_time(stat: &str) -> u64 {
    let fields = stat.lines().next().unwrap_or_default().split_whitespace().skip(1);
    let ticks: Vec<u64> = fields.map_while(|f| f.parse().ok()).collect();
    // user, nice, system, (idle, iowait,) irq, softirq, steal
    let busy: u64 = [0, 1, 2, 5, 6, 7].iter().filter_map(|i| ticks.get(*i)).sum();
    busy * 10_000_000
}

fn boot_time(stat: &str) -> Option<Timestamp> {
    let seconds = stat.lines().find_map(|l| l.strip_prefix("btime "))?.trim().parse().ok()?;
    Timestamp::from_second(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_read() {
        let stat = "cpu  10 1 5 1000 50 2 3 4 0 0\ncpu0 1 1 1 1\nbtime 1700000000\n";
        assert_eq!(cpu_time(stat), 25 * 10_000_000);
        assert_eq!(boot_time(stat), Timestamp::from_second(1_700_000_000).ok());
        assert_eq!(cpu_time(""), 0);
    }
}
