//! The devices with a plugin that speaks the published interface.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeStatus, Pod};
use runtime::ContainerSpec;
use serde_json::json;
use tokio::task::JoinHandle;

use super::edits::Edits;
use super::ledger::Unit;
use super::topology::TopologyPolicy;
use super::wire::{AllPods, Allocatable, GetRequest, GetResponse, Nothing, RegisterRequest};
use super::{Devices, Source, SourceError, lister, plugins};
use crate::config::NodeConfig;
use crate::plan::Verdict;
use crate::plugins::grpc::client::Connection;

#[path = "../../tests/pods/plugin.rs"]
mod plugin;
use plugin::{Allocated, Node, Plugin};

const RESOURCE: &str = "example.com/gpu";

/// A node's devices, and the folder in which plugins find it.
struct Rk {
    devices: Arc<Devices>,
    folder: PathBuf,
    running: JoinHandle<()>,
}

impl Drop for Rk {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl Rk {
    async fn start(root: &tempfile::TempDir) -> Rk {
        let config = NodeConfig { root: root.path().to_owned(), ..NodeConfig::default() };
        let (devices, folder) = (Arc::new(Devices::open(&config)), root.path().join("device-plugins"));
        let running = tokio::spawn(plugins::run(devices.clone(), folder.clone()));
        let rk = Rk { devices, folder, running };
        rk.until("its socket", || std::os::unix::net::UnixStream::connect(rk.folder.join("kubelet.sock")).is_ok())
            .await;
        rk
    }

    async fn stop(mut self) {
        self.running.abort();
        assert!((&mut self.running).await.is_err());
    }

    async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let came = async {
            while !condition() {
                tokio::task::yield_now().await;
            }
        };
        let came = tokio::time::timeout(Duration::from_secs(20), came).await;
        assert!(came.is_ok(), "{what} did not come; the node has {:?}", self.amounts());
    }

    /// Capacity and allocatable, as the node tells them.
    fn amounts(&self) -> Option<(String, String)> {
        let mut status = NodeStatus::default();
        self.devices.tell(&mut status);
        let amount = |all: Option<std::collections::BTreeMap<_, _>>| {
            Some(all?.remove(RESOURCE)?).map(|q: k8s_openapi::apimachinery::pkg::api::resource::Quantity| q.0)
        };
        Some((amount(status.capacity)?, amount(status.allocatable)?))
    }

    async fn has(&self, capacity: &str, allocatable: &str) {
        let wanted = Some((capacity.to_owned(), allocatable.to_owned()));
        self.until(&format!("{allocatable} of {capacity}"), || self.amounts() == wanted).await;
    }

    async fn admit(&self, pod: &Pod) -> Result<(), Verdict> {
        self.devices.admit(pod, &|_| true).await
    }

    /// The units that a container is told of.
    async fn units(&self, pod: &str, container: &str) -> String {
        let mut spec = ContainerSpec { name: container.to_owned(), ..ContainerSpec::default() };
        self.devices.equip(pod, &mut spec, &[]).await.unwrap();
        let told = spec.env.iter().find_map(|variable| variable.strip_prefix("UNITS="));
        assert_eq!(spec.devices.len(), usize::from(told.is_some()));
        told.unwrap_or_default().to_owned()
    }
}

fn gives() -> Allocated {
    let node = Node { container_path: "/dev/gpu".into(), host_path: "/dev/null".into(), permissions: "rw".into() };
    Allocated { devices: vec![node], ..Allocated::default() }
}

fn container(name: &str, count: u32) -> serde_json::Value {
    json!({"name": name, "resources": {"limits": {RESOURCE: count.to_string()}}})
}

fn pod(uid: &str, spec: serde_json::Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": uid, "namespace": "default", "uid": uid}, "spec": spec}))
        .unwrap()
}

#[tokio::test]
async fn a_plugins_units_come_and_go_with_it() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    assert_eq!(rk.amounts(), None);
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &[("a", true), ("b", true), ("c", false)], gives());
    assert_eq!(plugin.register().await, ("0".into(), String::new()));
    rk.has("3", "2").await;
    plugin.tell(&[("a", true), ("b", false), ("c", false), ("d", true), ("e", true)]);
    rk.has("5", "3").await;
    // The plugin ends: what it had is still counted, and can't be had.
    drop(plugin);
    rk.has("5", "0").await;
    let again = Plugin::serve(&rk.folder, RESOURCE, &[("a", true)], gives());
    again.register().await;
    rk.has("1", "1").await;
    // One that does not come back is forgotten.
    drop(again);
    rk.has("1", "0").await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(301)).await;
    rk.has("0", "0").await;
}

#[tokio::test]
async fn of_a_plugin_that_comes_again_and_never_answers_nothing_is_to_be_had() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &[("a", true), ("b", true)], gives());
    plugin.register().await;
    rk.has("2", "2").await;
    let _silent = std::os::unix::net::UnixListener::bind(rk.folder.join("silent.sock")).unwrap();
    let request = RegisterRequest {
        version: "v1beta1".into(),
        endpoint: "silent.sock".into(),
        resource_name: RESOURCE.into(),
        options: None,
    };
    let kubelet = Connection::open(&rk.folder.join("kubelet.sock")).await.unwrap();
    kubelet.call::<Nothing>("v1beta1.Registration/Register", &request).await.unwrap();
    tokio::time::pause();
    let (begun, lost) = (std::time::Instant::now(), Some(("2".to_owned(), "0".to_owned())));
    while rk.amounts() != lost && begun.elapsed() < Duration::from_secs(20) {
        tokio::time::advance(Duration::from_millis(100)).await;
    }
    assert_eq!(rk.amounts(), lost);
}

/// Two resources of a machine with two NUMA nodes; the source has no wishes.
#[tokio::test]
async fn devices_of_a_container_are_of_one_numa_node_where_they_must_be() {
    let root = tempfile::tempdir().unwrap();
    let config =
        NodeConfig { root: root.path().to_owned(), topology: TopologyPolicy::SingleNumaNode, ..NodeConfig::default() };
    let devices = Devices::open(&config);
    let own: Arc<dyn Source> = Arc::new(Own);
    for (resource, units) in [(RESOURCE, vec![("a", 0), ("b", 0), ("c", 1)]), ("example.com/card", vec![("x", 1)])] {
        let unit = |(id, node): (&str, i64)| Unit { id: id.into(), healthy: true, numa: vec![node] };
        devices.connect(resource, &own);
        devices.announce(resource, &own, units.into_iter().map(unit).collect());
    }
    let both = json!({"name": "both", "resources": {"limits": {RESOURCE: "1", "example.com/card": "1"}}});
    devices.admit(&pod("first", json!({"containers": [both]})), &|_| true).await.unwrap();
    assert_eq!(devices.owners("c"), [("first".to_owned(), "both".to_owned())]);
    devices.release("first");
    devices.admit(&pod("second", json!({"containers": [container("main", 1)]})), &|_| true).await.unwrap();
    let third = pod("third", json!({"containers": [container("main", 2)]}));
    let refused = devices.admit(&third, &|_| true).await.unwrap_err();
    assert_eq!(refused.reason, "TopologyAffinityError");
    assert_eq!(refused.message, "Resources cannot be allocated with Topology locality");
}

/// A resource of rk's own, of which it has to say something at each start.
struct Own;

#[async_trait::async_trait]
impl Source for Own {
    fn is_own(&self) -> bool {
        true
    }

    async fn prefer(&self, _: &[String], _: &[String], _: usize) -> Vec<String> {
        Vec::new()
    }

    async fn allocate(&self, _: &[String]) -> Result<Edits, SourceError> {
        Ok(Edits { incomplete: true, ..Edits::default() })
    }

    async fn prepare(&self, units: &[String], env: &[String]) -> Result<Edits, SourceError> {
        let env =
            std::collections::BTreeMap::from([("UNITS".to_owned(), format!("{} {}", units.join(","), env.join(",")))]);
        Ok(Edits { env, ..Edits::default() })
    }
}

#[test]
fn a_plugin_that_changes_its_mind_keeps_no_disk_busy() {
    let root = tempfile::tempdir().unwrap();
    let devices = Devices::open(&NodeConfig { root: root.path().to_owned(), ..NodeConfig::default() });
    let own: Arc<dyn Source> = Arc::new(Own);
    devices.connect(RESOURCE, &own);
    // The record is written beside the old one, and takes its place.
    let record = |healthy: bool| {
        devices.announce(RESOURCE, &own, vec![Unit { id: "a".into(), healthy, numa: Vec::new() }]);
        std::fs::metadata(root.path().join("devices.json")).unwrap().ino()
    };
    assert_eq!(record(true), record(false));
}

#[tokio::test]
async fn what_rk_has_by_itself_no_plugin_takes_over() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    let own: Arc<dyn Source> = Arc::new(Own);
    rk.devices.connect(RESOURCE, &own);
    rk.devices.announce(RESOURCE, &own, vec![Unit { id: "own".into(), healthy: true, numa: Vec::new() }]);
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &[("a", true)], gives());
    let (code, message) = plugin.register().await;
    assert_eq!((code.as_str(), message.contains("needs no device plugin")), ("6", true), "{message}");
    rk.admit(&pod("first", json!({"containers": [container("main", 1)]}))).await.unwrap();
    let equip = async |rk: &Rk| {
        let env = vec!["POD=1".to_owned()];
        let mut spec = ContainerSpec { name: "main".into(), env, ..ContainerSpec::default() };
        rk.devices.equip("first", &mut spec, &["IMAGE=1".to_owned()]).await.map(|()| spec.env)
    };
    assert_eq!(equip(&rk).await.unwrap(), ["POD=1", "UNITS=own IMAGE=1,POD=1"]);
    // After a restart the container waits for what belongs to it.
    rk.stop().await;
    let rk = Rk::start(&root).await;
    assert_eq!(equip(&rk).await.unwrap_err().to_string(), "the devices of example.com/gpu are not there yet");
}

#[tokio::test]
async fn pods_get_units_of_their_own_and_give_them_back() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &[("a", true), ("b", true), ("c", true)], gives());
    plugin.register().await;
    rk.has("3", "3").await;
    let first = pod(
        "first",
        json!({"initContainers": [container("prepares", 1)], "containers": [container("one", 1), container("two", 1)]}),
    );
    rk.admit(&first).await.unwrap();
    // The plugin prefers its last units; what the init container had is used again.
    assert_eq!(rk.units("first", "prepares").await, "c");
    assert_eq!(rk.units("first", "one").await, "c");
    assert_eq!(rk.units("first", "two").await, "b");
    assert_eq!(rk.units("first", "other").await, "");
    let second = pod("second", json!({"containers": [container("main", 2)]}));
    let refused = rk.admit(&second).await.unwrap_err();
    assert_eq!(refused.reason, "UnexpectedAdmissionError");
    let text = "Allocate failed due to requested number of devices unavailable for example.com/gpu. \
                Requested: 2, Available: 1, which is unexpected";
    assert_eq!(refused.message, text);
    rk.devices.release("first");
    rk.admit(&second).await.unwrap();
    assert_eq!(rk.units("second", "main").await, "c,b");
}

#[tokio::test]
async fn what_a_pod_without_an_object_still_has_is_waited_for() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &[("a", true)], gives());
    plugin.register().await;
    rk.has("1", "1").await;
    let wants = |uid: &str| pod(uid, json!({"containers": [container("main", 1)]}));
    rk.admit(&wants("deleted")).await.unwrap();
    assert_eq!(rk.admit(&wants("early")).await.unwrap_err().reason, "UnexpectedAdmissionError");
    let (next, lives) = (wants("next"), |uid: &str| uid != "deleted");
    let mut admitted = Box::pin(rk.devices.admit(&next, &lives));
    assert!(futures::poll!(admitted.as_mut()).is_pending());
    rk.devices.release("deleted");
    tokio::time::timeout(Duration::from_secs(20), admitted).await.unwrap().unwrap();
    assert_eq!(rk.units("next", "main").await, "a");
}

#[tokio::test]
async fn a_restart_of_rk_takes_nothing_from_pods() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    let all = [("a", true), ("b", true)];
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &all, gives());
    plugin.register().await;
    rk.has("2", "2").await;
    rk.admit(&pod("first", json!({"containers": [container("main", 1)]}))).await.unwrap();
    rk.stop().await;
    let rk = Rk::start(&root).await;
    // Plugins see that their socket is gone, and come again. Until then there is nothing to be had.
    assert!(!rk.folder.join("vendor.sock").exists());
    assert_eq!(rk.amounts(), Some(("0".into(), "0".into())));
    assert_eq!(rk.units("first", "main").await, "b");
    drop(plugin);
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &all, gives());
    plugin.register().await;
    rk.has("2", "2").await;
    rk.admit(&pod("second", json!({"containers": [container("main", 1)]}))).await.unwrap();
    assert_eq!(rk.units("second", "main").await, "a");
}

#[tokio::test]
async fn monitors_are_told_which_container_has_what() {
    let root = tempfile::tempdir().unwrap();
    let rk = Rk::start(&root).await;
    let plugin = Plugin::serve(&rk.folder, RESOURCE, &[("a", true), ("b", true)], gives());
    plugin.register().await;
    rk.has("2", "2").await;
    let owner = pod("owner", json!({"containers": [container("main", 1), {"name": "beside"}]}));
    rk.admit(&owner).await.unwrap();
    let socket = root.path().join("pod-resources/kubelet.sock");
    let pods = vec![Arc::new(owner)];
    let serving = tokio::spawn(lister::run(rk.devices.clone(), socket.clone(), Arc::new(move || pods.clone())));
    rk.until("the socket", || std::os::unix::net::UnixStream::connect(&socket).is_ok()).await;
    let connection = Connection::open(&socket).await.unwrap();
    let all: AllPods = connection.call("v1.PodResourcesLister/List", &Nothing {}).await.unwrap();
    let [pod] = &all.pods[..] else { panic!("{all:?}") };
    assert_eq!((pod.name.as_str(), pod.containers.len()), ("owner", 2));
    assert_eq!(pod.containers[0].devices[0].resource_name, RESOURCE);
    assert_eq!(pod.containers[0].devices[0].device_ids, ["b"]);
    assert!(pod.containers[1].devices.is_empty());
    let free: Allocatable =
        connection.call("v1.PodResourcesLister/GetAllocatableResources", &Nothing {}).await.unwrap();
    assert_eq!(free.devices.len(), 2);
    let name = |name: &str| GetRequest { pod_name: name.into(), pod_namespace: "default".into() };
    let one: GetResponse = connection.call("v1.PodResourcesLister/Get", &name("owner")).await.unwrap();
    assert_eq!(one.pod.as_ref(), Some(pod));
    let none = connection.call::<GetResponse>("v1.PodResourcesLister/Get", &name("other")).await.unwrap_err();
    assert!(none.to_string().ends_with("pod other in namespace default not found"), "{none}");
    serving.abort();
}
