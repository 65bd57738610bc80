//! The device manager. Providers (vendors' device plugins and rk's built-in GPU support) offer units of named
//! resources. Units are allocated to containers when their pod is admitted, and released when it terminates.
//!
//! [`allocations`] holds the state and makes the decisions. This file calls the providers, checkpoints the allocations
//! (pods keep their devices across restarts of rk) and applies the container edits. A node without devices costs only a
//! listening socket. The pod workers and the node status call this module.

mod admission;
pub(crate) mod allocations;
pub(crate) mod cdi;
pub(crate) mod container_edits;
pub(crate) mod device_plugins;
pub(crate) mod dra;
pub(crate) mod gpu_injection;
pub(crate) mod gpu_sharing_config;
pub(crate) mod gpu_usage;
mod health;
pub(crate) mod nvidia;
pub(crate) mod pod_resources_api;
mod proto;
pub(crate) mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use client::format_error;
use gpu::Gpus;
use k8s_openapi::api::core::v1::{Node as NodeObject, NodeStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use runtime::{ContainerSpec, block_in_place};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use self::dra::DraManager;
use crate::config::NodeConfig;
use crate::context::{Context, deref_to_base};
use crate::node_status::machine::MachineInfo;
use allocations::{Allocations, DeviceUnit, InsufficientDevices};
use container_edits::DeviceEdits;
use topology::{TopologyAffinityError, TopologyPolicy};

/// Prefixes the UID of a ResourceClaim to distinguish it from a pod UID.
const CLAIM_PREFIX: &str = "claim:";

/// Provides the units of a resource.
#[async_trait]
pub(crate) trait DeviceProvider: Send + Sync {
    /// Whether the provider is built into rk. A plugin cannot replace a built-in provider.
    fn is_builtin(&self) -> bool {
        false
    }

    /// Returns the preferred allocation: `count` of the `free` units, including all of `must`. An empty result means no
    /// preference.
    async fn preferred_allocation(&self, free: &[String], must: &[String], count: usize) -> Vec<String>;

    /// Returns the container edits for these units. Called once per container, and the result is checkpointed.
    async fn allocate(&self, units: &[String]) -> Result<DeviceEdits, ProviderError>;

    /// Prepares the units before each start of the container, and returns additional edits.
    async fn prepare(&self, units: &[String]) -> Result<DeviceEdits, ProviderError>;
}

/// Why a provider failed.
pub(crate) type ProviderError = Box<dyn std::error::Error + Send + Sync>;

/// The handles that the device manager needs.
pub(crate) struct DeviceContext {
    pub(crate) base: Arc<Context>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) claims: Arc<DraManager>,
    pub(crate) gpus: Gpus,
    pub(crate) machine: Arc<MachineInfo>,
}

deref_to_base!(DeviceContext);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceError {
    #[error(transparent)]
    Shortage(#[from] InsufficientDevices),
    #[error("{0}")]
    Provider(ProviderError),
    #[error("the devices of {0} are not available yet")]
    Unavailable(String),
    #[error("cannot write {}", path.display())]
    Checkpoint { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Unaligned(#[from] TopologyAffinityError),
    #[error(transparent)]
    Cdi(#[from] cdi::CdiError),
}

#[derive(Default)]
struct DeviceState {
    allocations: Allocations,
    providers: BTreeMap<String, Arc<dyn DeviceProvider>>,
    /// The current contents of the checkpoint file.
    checkpointed: Vec<u8>,
}

impl DeviceState {
    fn is_builtin(&self, resource: &str) -> bool {
        self.providers.get(resource).is_some_and(|source| source.is_builtin())
    }

    fn is_from(&self, resource: &str, source: &Arc<dyn DeviceProvider>) -> bool {
        self.providers.get(resource).is_some_and(|known| Arc::ptr_eq(known, source))
    }
}

/// All devices of the node.
pub(crate) struct DeviceManager {
    state: Mutex<DeviceState>,
    /// The checkpoint file.
    file: PathBuf,
    cdi_dirs: Vec<PathBuf>,
    topology: TopologyPolicy,
    changes: watch::Sender<()>,
    /// Notifies waiters that devices were released.
    releases: watch::Sender<()>,
    /// For the PodResources API, which also lists the devices of ResourceClaims.
    claims: OnceLock<Weak<dra::DraManager>>,
}

impl DeviceManager {
    /// Restores the allocations from the checkpoint.
    pub(crate) fn open(config: &NodeConfig) -> DeviceManager {
        let file = config.root.join("devices.json");
        let allocations = read_json(&file).unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "cannot read the device checkpoint; devices may be allocated twice");
            Allocations::default()
        });
        DeviceManager {
            state: Mutex::new(DeviceState { allocations, ..DeviceState::default() }),
            file,
            cdi_dirs: config.cdi_folders.clone(),
            topology: config.topology,
            changes: watch::channel(()).0,
            releases: watch::channel(()).0,
            claims: OnceLock::new(),
        }
    }

    /// Notifies the receiver when units or resources change.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Registers or replaces the provider of a resource.
    pub(crate) fn connect(&self, resource: &str, source: &Arc<dyn DeviceProvider>) {
        let mut state = self.state.lock();
        if source.is_builtin() || !state.is_builtin(resource) {
            state.providers.insert(resource.to_owned(), source.clone());
        }
    }

    /// Whether a built-in provider offers the resource.
    pub(crate) fn is_builtin(&self, resource: &str) -> bool {
        self.state.lock().is_builtin(resource)
    }

    /// Updates the units that the provider offers.
    pub(crate) fn update_units(&self, resource: &str, source: &Arc<dyn DeviceProvider>, units: Vec<DeviceUnit>) {
        self.change(|state| state.is_from(resource, source) && state.allocations.set_units(resource, units));
    }

    /// Removes the provider. Containers keep their units, and the other units become unavailable.
    pub(crate) fn disconnect(&self, resource: &str, source: &Arc<dyn DeviceProvider>) {
        self.change(|state| {
            state.is_from(resource, source)
                && state.providers.remove(resource).is_some()
                && state.allocations.mark_unhealthy(resource)
        });
    }

    /// Marks the units of the previous instance unavailable until the new provider lists its own.
    pub(crate) fn mark_unavailable(&self, resource: &str, source: &Arc<dyn DeviceProvider>) {
        self.change(|state| state.is_from(resource, source) && state.allocations.mark_unhealthy(resource));
    }

    /// Handles a failed registration after the previous provider has already been stopped.
    pub(crate) fn abandon(&self, resource: &str) {
        self.change(|state| {
            !state.is_builtin(resource) && {
                state.providers.remove(resource);
                state.allocations.mark_unhealthy(resource)
            }
        });
    }

    /// Forgets a resource whose provider has not come back.
    pub(crate) fn forget(&self, resource: &str) {
        self.change(|state| !state.providers.contains_key(resource) && state.allocations.forget(resource));
    }

    /// The node labels that rk has set to describe the devices.
    pub(crate) fn labels(&self) -> BTreeSet<String> {
        self.state.lock().allocations.labels.clone()
    }

    pub(crate) fn save_labels(&self, labels: BTreeSet<String>) {
        self.change(|state| std::mem::replace(&mut state.allocations.labels, labels.clone()) != labels);
    }

    /// The pod and container of every user of the device or of a part of it.
    pub(crate) fn owners(&self, device: &str) -> Vec<(String, String)> {
        self.state.lock().allocations.owners(device)
    }

    fn change(&self, act: impl FnOnce(&mut DeviceState) -> bool) {
        let mut state = self.state.lock();
        if act(&mut state) {
            if let Err(error) = self.write_checkpoint(&mut state) {
                tracing::warn!(error = %format_error(&error), "cannot update the device checkpoint");
            }
            drop(state);
            self.changes.send_replace(());
        }
    }

    /// Writes the checkpoint if it changed. It omits the offered units, so a flapping plugin causes no disk writes.
    fn write_checkpoint(&self, state: &mut DeviceState) -> Result<(), DeviceError> {
        let failed = |source| DeviceError::Checkpoint { path: self.file.clone(), source };
        let content = serde_json::to_vec(&state.allocations).map_err(|error| failed(error.into()))?;
        if content != state.checkpointed {
            write_atomically(&self.file, &content).map_err(failed)?;
            state.checkpointed = content;
        }
        Ok(())
    }

    /// Adds the resources' capacity and allocatable amounts to the node status.
    pub(crate) fn add_to_status(&self, status: &mut NodeStatus) {
        for (name, amount) in self.state.lock().allocations.amounts() {
            status.capacity.get_or_insert_default().insert(name.clone(), Quantity(amount.all.to_string()));
            status.allocatable.get_or_insert_default().insert(name, Quantity(amount.healthy.to_string()));
        }
    }

    /// Whether the device manager reports this resource's amount.
    pub(crate) fn manages(&self, resource: &str) -> bool {
        self.state.lock().allocations.has_resource(resource)
    }

    /// Returns the node without the device resources, because a pod may keep its units while their provider is down.
    pub(crate) fn strip_device_resources(&self, node: Arc<NodeObject>) -> Arc<NodeObject> {
        let state = self.state.lock();
        let counted = |name: &String| state.allocations.has_resource(name);
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        if !allocatable.is_some_and(|all| all.keys().any(counted)) {
            return node;
        }
        let mut rest = NodeObject::clone(&node);
        let allocatable = rest.status.as_mut().and_then(|status| status.allocatable.as_mut());
        allocatable.into_iter().for_each(|all| all.retain(|name, _| !counted(name)));
        Arc::new(rest)
    }

    /// Allocates this specific unit to a ResourceClaim, or names its current owner.
    pub(crate) fn allocate_to_claim(&self, claim: &str, resource: &str, unit: &str) -> Result<(), String> {
        let mut state = self.state.lock();
        if let Some(owner) = state.allocations.allocate_exact(&format!("{CLAIM_PREFIX}{claim}"), resource, unit) {
            let owner =
                owner.strip_prefix(CLAIM_PREFIX).map_or_else(|| format!("pod {owner}"), |uid| format!("claim {uid}"));
            return Err(format!("{unit} is still in use by {owner}"));
        }
        self.write_checkpoint(&mut state).map_err(|error| format_error(&error))
    }

    /// The ResourceClaims that have units.
    fn claimed(&self) -> BTreeSet<String> {
        self.state
            .lock()
            .allocations
            .holders()
            .filter_map(|owner| owner.strip_prefix(CLAIM_PREFIX))
            .map(str::to_owned)
            .collect()
    }

    /// Releases the units of a ResourceClaim.
    pub(crate) fn release_claim(&self, claim: &str) {
        self.release_claims(|known| known == claim);
    }

    /// Releases the units of all claims for which `is_gone` is true. The predicate may lock the claim checkpoint, as
    /// other callers do under this lock.
    fn release_claims(&self, is_gone: impl Fn(&str) -> bool) {
        if self.retain_owners(|known| !known.strip_prefix(CLAIM_PREFIX).is_some_and(&is_gone)) {
            self.releases.send_replace(());
        }
    }

    /// The units that are allocated to pods without a ResourceClaim.
    pub(crate) fn in_use(&self) -> BTreeSet<String> {
        self.state.lock().allocations.in_use(|owner| !owner.starts_with(CLAIM_PREFIX))
    }

    /// The number of healthy units that are not allocated.
    pub(crate) fn free_count(&self, resource: &str) -> usize {
        self.state.lock().allocations.free(resource).len()
    }

    /// Releases the pod's units.
    pub(crate) fn release(&self, uid: &str) {
        self.retain(|known| known != uid);
    }

    /// Releases the units of all pods for which `stays` is false.
    pub(crate) fn retain(&self, stays: impl Fn(&str) -> bool) {
        if self.retain_owners(|known| known.starts_with(CLAIM_PREFIX) || stays(known)) {
            self.releases.send_replace(());
        }
    }

    /// Returns whether any unit was released.
    fn retain_owners(&self, stays: impl Fn(&str) -> bool) -> bool {
        let mut is_changed = false;
        self.change(|state| {
            is_changed = state.allocations.retain(stays);
            is_changed
        });
        is_changed
    }

    /// Prepares the container's units and applies their edits, and those of its claims, to its spec. Returns the units
    /// of the built-in GPU support, which the caller passes to [`gpu_injection`].
    pub(crate) async fn apply_edits(
        &self,
        uid: &str,
        container: &mut ContainerSpec,
        claimed: DeviceEdits,
    ) -> Result<Vec<String>, DeviceError> {
        let allocated = self.state.lock().allocations.container_allocations(uid, &container.name);
        let mut all = claimed;
        for (resource, grant) in allocated {
            let source = self.state.lock().providers.get(&resource).cloned();
            let edits = grant.edits.unwrap_or_default();
            match source {
                Some(source) => all.extend(source.prepare(&grant.units).await.map_err(DeviceError::Provider)?),
                None if edits.incomplete => return Err(DeviceError::Unavailable(resource)),
                None => {}
            }
            runtime::block_in_place::run(|| device_plugins::create_missing_sources(&edits.mounts));
            all.extend(edits);
        }
        let names = all.cdi_devices();
        if !names.is_empty() {
            all.extend(cdi::resolve(&self.cdi_dirs, &names)?);
        }
        let gpus = std::mem::take(&mut all.gpus);
        all.apply(container);
        Ok(gpus)
    }
}

fn read_json<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    match std::fs::read(file) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

fn write_json(file: &Path, record: &impl Serialize) -> io::Result<()> {
    write_atomically(file, &serde_json::to_vec(record)?)
}

/// Replaces the file atomically and durably.
fn write_atomically(file: &Path, content: &[u8]) -> io::Result<()> {
    block_in_place::run(|| durable::replace_via(&file.with_extension("new"), file, content))
}

#[cfg(test)]
#[path = "../tests/pods/plugin.rs"]
mod fake_plugin;

/// Tests of the device manager against a fake plugin that implements the device plugin API.
#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::time::Duration;

    use k8s_openapi::api::core::v1::{NodeStatus, Pod};
    use runtime::ContainerSpec;
    use serde_json::json;
    use tokio::task::JoinHandle;

    use super::allocations::DeviceUnit;
    use super::container_edits::DeviceEdits;
    use super::proto::{
        AllocatableResourcesResponse, EmptyMessage, GetPodResourcesRequest, GetPodResourcesResponse,
        ListPodResourcesResponse, RegisterRequest,
    };
    use super::topology::TopologyPolicy;
    use super::{DeviceManager, DeviceProvider, ProviderError, device_plugins, pod_resources_api};
    use crate::config::NodeConfig;
    use crate::grpc::client::Connection;
    use crate::plan::PodFailure;

    use super::fake_plugin::{Allocated, Node, Plugin};

    const RESOURCE: &str = "example.com/gpu";

    /// A device manager and its plugin directory.
    struct TestNode {
        devices: Arc<DeviceManager>,
        plugin_dir: PathBuf,
        running: JoinHandle<()>,
    }

    impl Drop for TestNode {
        fn drop(&mut self) {
            self.running.abort();
        }
    }

    impl TestNode {
        async fn start(root: &tempfile::TempDir) -> TestNode {
            let config = NodeConfig { root: root.path().to_owned(), ..NodeConfig::default() };
            let (devices, plugin_dir) = (Arc::new(DeviceManager::open(&config)), root.path().join("device-plugins"));
            let running = tokio::spawn(device_plugins::run(devices.clone(), plugin_dir.clone()));
            let rk = TestNode { devices, plugin_dir, running };
            rk.until("its socket", || {
                std::os::unix::net::UnixStream::connect(rk.plugin_dir.join("kubelet.sock")).is_ok()
            })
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

        /// The capacity and allocatable amount in the node status.
        fn amounts(&self) -> Option<(String, String)> {
            let mut status = NodeStatus::default();
            self.devices.add_to_status(&mut status);
            let amount = |all: Option<std::collections::BTreeMap<_, _>>| {
                Some(all?.remove(RESOURCE)?).map(|q: k8s_openapi::apimachinery::pkg::api::resource::Quantity| q.0)
            };
            Some((amount(status.capacity)?, amount(status.allocatable)?))
        }

        async fn has(&self, capacity: &str, allocatable: &str) {
            let wanted = Some((capacity.to_owned(), allocatable.to_owned()));
            self.until(&format!("{allocatable} of {capacity}"), || self.amounts() == wanted).await;
        }

        async fn admit(&self, pod: &Pod) -> Result<(), PodFailure> {
            self.devices.admit(pod, &|_| true).await
        }

        /// The units that a container sees.
        async fn units(&self, pod: &str, container: &str) -> String {
            let mut spec = ContainerSpec { name: container.to_owned(), ..ContainerSpec::default() };
            self.devices.apply_edits(pod, &mut spec, DeviceEdits::default()).await.unwrap();
            let told = spec.env.iter().find_map(|variable| variable.strip_prefix("UNITS="));
            assert_eq!(spec.devices.len(), usize::from(told.is_some()));
            told.unwrap_or_default().to_owned()
        }
    }

    fn allocate_response() -> Allocated {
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
    async fn capacity_follows_plugin_registration_and_exit() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        assert_eq!(rk.amounts(), None);
        let plugin =
            Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true), ("b", true), ("c", false)], allocate_response());
        assert_eq!(plugin.register().await, ("0".into(), String::new()));
        rk.has("3", "2").await;
        plugin.tell(&[("a", true), ("b", false), ("c", false), ("d", true), ("e", true)]);
        rk.has("5", "3").await;
        // The plugin exits: its units still count as capacity, but are not allocatable.
        drop(plugin);
        rk.has("5", "0").await;
        let again = Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true)], allocate_response());
        again.register().await;
        rk.has("1", "1").await;
        // A plugin that does not come back is forgotten.
        drop(again);
        rk.has("1", "0").await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(301)).await;
        rk.has("0", "0").await;
    }

    #[tokio::test]
    async fn unresponsive_reregistered_plugin_has_no_allocatable_units() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        let plugin = Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true), ("b", true)], allocate_response());
        plugin.register().await;
        rk.has("2", "2").await;
        let _silent = std::os::unix::net::UnixListener::bind(rk.plugin_dir.join("silent.sock")).unwrap();
        let request = RegisterRequest {
            version: "v1beta1".into(),
            endpoint: "silent.sock".into(),
            resource_name: RESOURCE.into(),
            options: None,
        };
        let kubelet = Connection::open(&rk.plugin_dir.join("kubelet.sock")).await.unwrap();
        kubelet.call::<EmptyMessage>("v1beta1.Registration/Register", &request).await.unwrap();
        tokio::time::pause();
        let (begun, lost) = (std::time::Instant::now(), Some(("2".to_owned(), "0".to_owned())));
        while rk.amounts() != lost && begun.elapsed() < Duration::from_secs(20) {
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert_eq!(rk.amounts(), lost);
    }

    /// Two resources on a host with two NUMA nodes. The provider has no preference.
    #[tokio::test]
    async fn topology_policy_aligns_devices_on_one_numa_node() {
        let root = tempfile::tempdir().unwrap();
        let config = NodeConfig {
            root: root.path().to_owned(),
            topology: TopologyPolicy::SingleNumaNode,
            ..NodeConfig::default()
        };
        let devices = DeviceManager::open(&config);
        let own: Arc<dyn DeviceProvider> = Arc::new(BuiltinProvider);
        for (resource, units) in [(RESOURCE, vec![("a", 0), ("b", 0), ("c", 1)]), ("example.com/card", vec![("x", 1)])]
        {
            let unit = |(id, node): (&str, i64)| DeviceUnit { id: id.into(), healthy: true, numa: vec![node] };
            devices.connect(resource, &own);
            devices.update_units(resource, &own, units.into_iter().map(unit).collect());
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

    /// A built-in provider that supplies edits at each container start.
    struct BuiltinProvider;

    #[async_trait::async_trait]
    impl DeviceProvider for BuiltinProvider {
        fn is_builtin(&self) -> bool {
            true
        }

        async fn preferred_allocation(&self, _: &[String], _: &[String], _: usize) -> Vec<String> {
            Vec::new()
        }

        async fn allocate(&self, _: &[String]) -> Result<DeviceEdits, ProviderError> {
            Ok(DeviceEdits { incomplete: true, ..DeviceEdits::default() })
        }

        async fn prepare(&self, units: &[String]) -> Result<DeviceEdits, ProviderError> {
            Ok(DeviceEdits { gpus: units.to_vec(), ..DeviceEdits::default() })
        }
    }

    #[test]
    fn flapping_plugin_causes_no_checkpoint_writes() {
        let root = tempfile::tempdir().unwrap();
        let devices = DeviceManager::open(&NodeConfig { root: root.path().to_owned(), ..NodeConfig::default() });
        let own: Arc<dyn DeviceProvider> = Arc::new(BuiltinProvider);
        devices.connect(RESOURCE, &own);
        // The checkpoint is replaced by renaming a new file.
        let record = |healthy: bool| {
            devices.update_units(RESOURCE, &own, vec![DeviceUnit { id: "a".into(), healthy, numa: Vec::new() }]);
            std::fs::metadata(root.path().join("devices.json")).unwrap().ino()
        };
        assert_eq!(record(true), record(false));
    }

    #[tokio::test]
    async fn plugin_cannot_replace_builtin_provider() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        let own: Arc<dyn DeviceProvider> = Arc::new(BuiltinProvider);
        rk.devices.connect(RESOURCE, &own);
        rk.devices.update_units(RESOURCE, &own, vec![DeviceUnit { id: "own".into(), healthy: true, numa: Vec::new() }]);
        let plugin = Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true)], allocate_response());
        let (code, message) = plugin.register().await;
        assert_eq!((code.as_str(), message.contains("needs no device plugin")), ("6", true), "{message}");
        rk.admit(&pod("first", json!({"containers": [container("main", 1)]}))).await.unwrap();
        let equip = async |rk: &TestNode| {
            let mut spec = ContainerSpec { name: "main".into(), ..ContainerSpec::default() };
            rk.devices.apply_edits("first", &mut spec, DeviceEdits::default()).await
        };
        assert_eq!(equip(&rk).await.unwrap(), ["own"]);
        // After a restart, the container waits for its provider.
        rk.stop().await;
        let rk = TestNode::start(&root).await;
        assert_eq!(equip(&rk).await.unwrap_err().to_string(), "the devices of example.com/gpu are not available yet");
    }

    #[tokio::test]
    async fn pods_get_exclusive_units_and_release_them() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        let plugin =
            Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true), ("b", true), ("c", true)], allocate_response());
        plugin.register().await;
        rk.has("3", "3").await;
        let first = pod(
            "first",
            json!({"initContainers": [container("prepares", 1)], "containers": [container("one", 1), container("two", 1)]}),
        );
        rk.admit(&first).await.unwrap();
        // The plugin prefers its last units. The init container's units are reused.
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
    async fn admission_waits_for_units_of_deleted_pod() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        let plugin = Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true)], allocate_response());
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
    async fn allocations_survive_restart() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        let all = [("a", true), ("b", true)];
        let plugin = Plugin::serve(&rk.plugin_dir, RESOURCE, &all, allocate_response());
        plugin.register().await;
        rk.has("2", "2").await;
        rk.admit(&pod("first", json!({"containers": [container("main", 1)]}))).await.unwrap();
        rk.stop().await;
        let rk = TestNode::start(&root).await;
        // Plugins register again when their socket is deleted. Until then, nothing is allocatable.
        assert!(!rk.plugin_dir.join("vendor.sock").exists());
        assert_eq!(rk.amounts(), Some(("0".into(), "0".into())));
        assert_eq!(rk.units("first", "main").await, "b");
        drop(plugin);
        let plugin = Plugin::serve(&rk.plugin_dir, RESOURCE, &all, allocate_response());
        plugin.register().await;
        rk.has("2", "2").await;
        rk.admit(&pod("second", json!({"containers": [container("main", 1)]}))).await.unwrap();
        assert_eq!(rk.units("second", "main").await, "a");
    }

    #[tokio::test]
    async fn pod_resources_api_lists_container_devices() {
        let root = tempfile::tempdir().unwrap();
        let rk = TestNode::start(&root).await;
        let plugin = Plugin::serve(&rk.plugin_dir, RESOURCE, &[("a", true), ("b", true)], allocate_response());
        plugin.register().await;
        rk.has("2", "2").await;
        let owner = pod("owner", json!({"containers": [container("main", 1), {"name": "beside"}]}));
        rk.admit(&owner).await.unwrap();
        let socket = root.path().join("pod-resources/kubelet.sock");
        let pods = vec![Arc::new(owner)];
        let serving =
            tokio::spawn(pod_resources_api::run(rk.devices.clone(), socket.clone(), Arc::new(move || pods.clone())));
        rk.until("the socket", || std::os::unix::net::UnixStream::connect(&socket).is_ok()).await;
        let connection = Connection::open(&socket).await.unwrap();
        let all: ListPodResourcesResponse =
            connection.call("v1.PodResourcesLister/List", &EmptyMessage {}).await.unwrap();
        let [pod] = &all.pods[..] else { panic!("{all:?}") };
        assert_eq!((pod.name.as_str(), pod.containers.len()), ("owner", 2));
        assert_eq!(pod.containers[0].devices[0].resource_name, RESOURCE);
        assert_eq!(pod.containers[0].devices[0].device_ids, ["b"]);
        assert!(pod.containers[1].devices.is_empty());
        let free: AllocatableResourcesResponse =
            connection.call("v1.PodResourcesLister/GetAllocatableResources", &EmptyMessage {}).await.unwrap();
        assert_eq!(free.devices.len(), 2);
        let name = |name: &str| GetPodResourcesRequest { pod_name: name.into(), pod_namespace: "default".into() };
        let one: GetPodResourcesResponse = connection.call("v1.PodResourcesLister/Get", &name("owner")).await.unwrap();
        assert_eq!(one.pod.as_ref(), Some(pod));
        let none =
            connection.call::<GetPodResourcesResponse>("v1.PodResourcesLister/Get", &name("other")).await.unwrap_err();
        assert!(none.to_string().ends_with("pod other in namespace default not found"), "{none}");
        serving.abort();
    }
}
