//! The test fixture: a host whose state outlives restarts of rk, and helpers that wait for results.

use std::fs;
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use client::Api;
use client::testing::FakeApi;
use client::{Informers, OfflineCache, Scope};
use dataplane::Launcher;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Node as NodeObject, Pod};
use kube::api::DeleteParams;
use net::{Net, NetConfig};
use nix::sched::{CloneFlags, unshare};
use node::offline::Store;
use node::{Eviction, LaunchOptions, Node, NodeConfig, Timing, USAGE_SAMPLE_INTERVAL};
use runtime::images::{FileSource, ImageFile};
use runtime::sandbox::Sandboxes;
use runtime::{ImageConfig, Runtime, RuntimeConfig};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

pub(crate) const NODE: &str = "edge";
pub(crate) const IMAGE: &str = "rk.local/busybox:1";
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);
const BUSYBOX: &str = "/usr/bin/busybox";
const EXECUTABLE: &str = env!("CARGO_BIN_EXE_node-shim-test");

pub(crate) struct TestHost {
    dir: tempfile::TempDir,
    pub(crate) api: FakeApi,
    number: u32,
    /// The GPU settings for the next start of rk. Initially there are no GPUs.
    pub(crate) gpus: OnceLock<gpu::Settings>,
    /// The image garbage collection settings for the next start of rk.
    pub(crate) image_gc: OnceLock<node::ImageGc>,
}

/// A running instance of rk on the host.
pub(crate) struct RunningNode {
    pub(crate) node: Node,
    pub(crate) runtime: Runtime,
    pub(crate) net: Net,
    pub(crate) stop: CancellationToken,
    /// The offline cache.
    pub(crate) store: Store,
}

/// Runs the scenario on its own host in a network namespace, and cleans up afterwards. If that is impossible, it prints
/// why.
pub(crate) fn on_test_host<F>(scenario: impl FnOnce(Arc<TestHost>, RunningNode) -> F + Send + 'static)
where
    F: Future<Output = (Arc<TestHost>, RunningNode)> + Send + 'static,
{
    let root = fs::metadata("/proc/self").is_ok_and(|m| m.uid() == 0);
    if !root || !Path::new(BUSYBOX).exists() {
        skip::because!("root and a static busybox at {BUSYBOX} are needed");
        return;
    }
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        // The runtime's threads are spawned from this one and inherit the namespace.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        raise_loopback();
        runtime.block_on(run_scenario(scenario));
    });
    if let Err(failure) = thread.join() {
        std::panic::resume_unwind(failure);
    }
}

/// The loopback interface of a new namespace is down.
fn raise_loopback() {
    let raised = Command::new(BUSYBOX).args(["ip", "link", "set", "lo", "up"]).status().unwrap();
    assert!(raised.success(), "{raised}");
}

async fn run_scenario<F>(scenario: impl FnOnce(Arc<TestHost>, RunningNode) -> F)
where
    F: Future<Output = (Arc<TestHost>, RunningNode)> + Send + 'static,
{
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let number = (std::process::id() * 8 + NUMBER.fetch_add(1, Ordering::Relaxed)) & 0x3fff;
    let machine = Arc::new(TestHost {
        dir: tempfile::tempdir().unwrap(),
        api: FakeApi::new(),
        number,
        gpus: OnceLock::new(),
        image_gc: OnceLock::new(),
    });
    let rk = machine.start().await;
    import_busybox(&rk.runtime);
    let mut own: NodeObject = machine.api.get("", NODE).expect("the node registers");
    own.spec.get_or_insert_default().pod_cidr = Some(machine.pod_cidr());
    machine.api.put(&own).unwrap();
    match tokio::spawn(scenario(machine.clone(), rk)).await {
        Ok((machine, rk)) => machine.clear(rk).await,
        Err(failure) => {
            // Clean up even after a failure, so that the real host is left unchanged.
            let (runtime, net) = machine.open_runtime_and_net().await;
            machine.strip(&runtime, &net).await;
            std::panic::resume_unwind(failure.into_panic());
        }
    }
}

impl Drop for RunningNode {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl TestHost {
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn pod_cidr(&self) -> String {
        format!("10.{}.{}.0/24", 64 + (self.number >> 8), self.number & 0xff)
    }

    fn cgroup(&self) -> String {
        format!("/rk-node-test-{}-{:x}", std::process::id(), self.number)
    }

    fn sandboxes(&self) -> Sandboxes {
        Sandboxes::open(&self.path("run"), &self.cgroup()).unwrap().with_executable(EXECUTABLE.into())
    }

    async fn open_runtime_and_net(&self) -> (Runtime, Net) {
        let tag = format!("{:x}", self.number);
        let runtime = Runtime::open(RuntimeConfig {
            root: self.path("runtime"),
            state: self.path("run"),
            exe: EXECUTABLE.into(),
            cgroup_parent: self.cgroup(),
            registries: Default::default(),
        })
        .await
        .unwrap();
        let net = Net::start(NetConfig {
            state_dir: self.path("net"),
            node_ip: Ipv4Addr::LOCALHOST,
            uplink: Some("lo".into()),
            cluster_cidr: "10.64.0.0/10".parse().unwrap(),
            service_cidr: "10.143.0.0/16".parse().unwrap(),
            bridge: format!("rkn{tag}"),
            overlay: format!("rkv{tag}"),
            wireguard: format!("rkw{tag}"),
            table: format!("rk-node-{tag}"),
            vxlan_id: 0x00a0_0000 + self.number,
            vxlan_port: 18472,
            ..NetConfig::default()
        })
        .await
        .unwrap();
        (runtime, net)
    }

    pub(crate) async fn start(&self) -> RunningNode {
        let (runtime, net) = self.open_runtime_and_net().await;
        let stop = CancellationToken::new();
        let config = NodeConfig {
            name: NODE.into(),
            ip: IpAddr::V4(Ipv4Addr::LOCALHOST),
            root: self.path("agent"),
            static_pods: Some(self.path("static")),
            pod_logs: self.path("logs/pods"),
            container_logs: self.path("logs/containers"),
            cgroup_parent: self.cgroup(),
            kubelet_root: self.path("kubelet"),
            cdi_folders: vec![self.path("cdi")],
            gpus: self.gpus.get().cloned().unwrap_or(gpu::Settings { root: self.path("none"), ..Default::default() }),
            // The tests must not depend on how full the real host's disk is.
            eviction: Eviction {
                memory_available: 0,
                nodefs_available_percent: 0,
                imagefs_available_percent: 0,
                inodes_free_percent: 0,
                ..Eviction::default()
            },
            image_gc: self.image_gc.get().cloned().unwrap_or_default(),
            timing: Timing { pressure_check: Duration::from_millis(500), ..Timing::default() },
            ..NodeConfig::default()
        };
        let client = self.api.client();
        let store = Store::open(self.path("agent/kept"), b"secret").unwrap();
        let informers = Informers::with_offline_cache(client.clone(), Some(OfflineCache::new(Arc::new(store.clone()))));
        let own_pods = informers.scoped::<Pod>(Scope::fields(format!("spec.nodeName={NODE}")));
        let launcher = Launcher::sandboxed(self.sandboxes()).unwrap();
        let options = LaunchOptions {
            eviction_hard: Default::default(),
            is_upgrade_trial: false,
            network_external_ip: false,
            uplink: objects::nodes::uplink::Uplink::Unmetered,
            launcher,
            runtime_handler_aliases: Vec::new(),
            usage_sample_interval: USAGE_SAMPLE_INTERVAL,
        };
        let node = Node::launch(config, client, informers, runtime.clone(), net.clone(), options, stop.clone());
        let node = node.await.unwrap();
        // The node registers before its pod informer has synced.
        own_pods.synced().await;
        RunningNode { node, runtime, net, stop, store }
    }

    /// Stops rk as if it were killed, and starts it again.
    pub(crate) async fn restart(&self, rk: RunningNode, meanwhile: impl FnOnce(&FakeApi)) -> RunningNode {
        rk.stop.cancel();
        rk.node.stopped().await;
        rk.store.close();
        drop(rk);
        meanwhile(&self.api);
        self.start().await
    }

    /// Simulates a shutdown and reboot of the host, after which no container is running.
    pub(crate) async fn reboot(&self, rk: RunningNode) -> RunningNode {
        rk.stop.cancel();
        rk.node.stopped().await;
        rk.store.close();
        self.strip(&rk.runtime, &rk.net).await;
        drop(rk);
        self.start().await
    }

    async fn clear(&self, rk: RunningNode) {
        for pod in self.api.list::<Pod>() {
            let pods: Api<Pod> = Api::namespaced(self.api.client(), "default");
            let name = pod.metadata.name.unwrap_or_default();
            drop(pods.delete(&name, &DeleteParams::default().grace_period(1)).await);
        }
        let none = self.api.wait_for(|api| api.list::<Pod>().is_empty().then_some(())).await;
        assert!(none.is_some(), "pods are left: {:?}", self.api.list::<Pod>());
        rk.stop.cancel();
        rk.node.stopped().await;
        self.strip(&rk.runtime, &rk.net).await;
    }

    async fn strip(&self, runtime: &Runtime, net: &Net) {
        for pod in runtime.list_pods() {
            runtime.remove_pod(&pod.spec.id).await.unwrap();
        }
        self.sandboxes().remove_all().unwrap();
        net.teardown().await.unwrap();
        runtime.remove_cgroup(&self.cgroup()).unwrap();
    }

    /// The UID of the pod `name`. It is unique across test hosts, because network links are named after it.
    pub(crate) fn uid(&self, name: &str) -> String {
        format!("uid-{:x}-of-{name}", self.number)
    }

    /// Creates a pod of this node.
    pub(crate) fn create(&self, name: &str, spec: Value) {
        let mut spec = spec;
        spec["nodeName"] = json!(NODE);
        if spec["terminationGracePeriodSeconds"].is_null() {
            spec["terminationGracePeriodSeconds"] = json!(2);
        }
        let metadata = json!({"name": name, "namespace": "default", "uid": self.uid(name), "labels": {"app": name}});
        let pod: Pod = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        self.api.put(&pod).unwrap();
    }

    /// Waits until the pod satisfies `condition`; fails with the last status and the events.
    pub(crate) async fn pod<T>(&self, name: &str, what: &str, mut condition: impl FnMut(&Pod) -> Option<T>) -> T {
        let began = Instant::now();
        while began.elapsed() < DEADLINE {
            let found = self.api.wait_for(|api| condition(&api.get::<Pod>("default", name)?)).await;
            if let Some(found) = found {
                return found;
            }
        }
        let last = self.api.get::<Pod>("default", name).and_then(|p| p.status);
        let events = self.events(name);
        panic!("{what} of {name} did not come: {}\n{events:#?}", serde_json::to_string_pretty(&last).unwrap());
    }

    /// Waits until the pod is gone; fails with its last status and the events.
    pub(crate) async fn gone(&self, name: &str) {
        let began = Instant::now();
        while began.elapsed() < DEADLINE {
            if self.api.wait_for(|api| api.get::<Pod>("default", name).is_none().then_some(())).await.is_some() {
                return;
            }
        }
        let last = self.api.get::<Pod>("default", name).and_then(|p| p.status);
        let events = self.events(name);
        panic!("{name} is still there: {}\n{events:#?}", serde_json::to_string_pretty(&last).unwrap());
    }

    /// Reason and message of the events about a pod.
    pub(crate) fn events(&self, name: &str) -> Vec<(String, String)> {
        let all = self.api.list::<Event>();
        let own = all.into_iter().filter(|e| e.involved_object.name.as_deref() == Some(name));
        own.map(|e| (e.reason.unwrap_or_default(), e.message.unwrap_or_default())).collect()
    }

    pub(crate) async fn event(&self, name: &str, reason: &str, contains: &str) {
        let fits = |(r, m): &(String, String)| r == reason && m.contains(contains);
        let seen = self.api.wait_for(|_| self.events(name).iter().any(fits).then_some(())).await;
        assert!(seen.is_some(), "no {reason} with {contains:?} about {name}: {:#?}", self.events(name));
    }

    /// The container's log so far, without the CRI prefixes.
    pub(crate) fn log(&self, pod: &str, container: &str, attempt: u32) -> String {
        let dir = self.path("logs/pods").join(format!("default_{pod}_{}", self.uid(pod)));
        let text = fs::read_to_string(dir.join(container).join(format!("{attempt}.log"))).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.splitn(4, ' ').nth(3));
        lines.map(|line| format!("{line}\n")).collect()
    }
}

/// A container that runs a shell script.
pub(crate) fn shell(name: &str, script: &str) -> Value {
    json!({"name": name, "image": IMAGE, "command": ["sh", "-c", script]})
}

/// A script that waits for its SIGTERM.
pub(crate) const SERVE: &str = "trap 'exit 0' TERM; busybox tail -f /dev/null & wait";

fn import_busybox(runtime: &Runtime) {
    let files = [
        ImageFile { path: "/bin/busybox".into(), mode: 0o755, source: FileSource::Host(BUSYBOX.into()) },
        ImageFile { path: "/bin/sh".into(), mode: 0o777, source: FileSource::Symlink("busybox".into()) },
    ];
    let config = ImageConfig { env: vec!["PATH=/bin".into()], ..ImageConfig::default() };
    runtime.images().add_layer_image(&IMAGE.parse().unwrap(), &files, &config).unwrap();
}

pub(crate) fn container(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_ref()?.first()
}

/// Container id and restart count, once the container is ready.
pub(crate) fn is_ready(pod: &Pod) -> Option<(String, i32)> {
    let status = container(pod).filter(|c| c.ready)?;
    Some((status.container_id.clone()?, status.restart_count))
}

pub(crate) fn is_phase(wanted: &'static str) -> impl Fn(&Pod) -> Option<()> {
    move |pod| (pod.status.as_ref()?.phase.as_deref() == Some(wanted)).then_some(())
}

/// The waiting message, once the container waits for this reason.
pub(crate) fn waits_for(reason: &'static str) -> impl Fn(&Pod) -> Option<String> {
    move |pod| {
        let waiting = container(pod)?.state.as_ref()?.waiting.as_ref()?;
        (waiting.reason.as_deref() == Some(reason)).then(|| waiting.message.clone().unwrap_or_default())
    }
}
