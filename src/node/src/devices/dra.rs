//! Dynamic resource allocation (DRA). The scheduler allocates the devices of a ResourceClaim. Their driver prepares
//! them before the first container starts, and unprepares them when the last pod that uses the claim has terminated.
//!
//! Drivers register through `plugins_registry` ([`crate::plugin_watcher`]); [`gpus`] is the built-in driver for NVIDIA
//! GPUs. A claim is checkpointed before any driver is called, so after a crash it is either reused or unprepared. The
//! pod workers call this module.

mod checkpoint;
mod drivers;
pub(crate) mod gpus;
mod health;
pub(crate) mod pod_claims;
mod proto;
pub(crate) mod resource_slices;
pub(crate) mod unprepare_retry;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::retry::optional;
use client::{Api, format_error};
use gpu::Gpus;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use objects::devices::Reference;
use objects::devices::pod_claims::{check_owner, may_use};
use parking_lot::Mutex;
use runtime::ContainerSpec;
use tokio::sync::Notify;

use super::container_edits::DeviceEdits;
use super::{DeviceError, DeviceManager};
use crate::config::NodeConfig;
use crate::plugin_watcher::proto::PluginInfo;
use checkpoint::{ClaimDevice, DraCheckpoint};
use drivers::{Driver, Drivers};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ClaimError {
    #[error(transparent)]
    Reference(#[from] objects::devices::ClaimError),
    #[error("failed to fetch ResourceClaim {name} referenced by pod {pod}")]
    Fetch { name: String, pod: String, source: kube::Error },
    #[error("pod {pod} is not allowed to use ResourceClaim {name}: it is not reserved for it")]
    NotReserved { name: String, pod: String },
    /// The kubelet's wording.
    #[error(
        "old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?)"
    )]
    Older { name: String, uid: String },
    #[error("DRA driver {0} is not registered")]
    NoDriver(String),
    #[error("{driver}: {why}")]
    Driver { driver: String, why: String },
    #[error("cannot write {}", path.display())]
    Checkpoint { path: PathBuf, source: io::Error },
}

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

pub(super) type ClaimKey = (String, String);

/// The ResourceClaims of this node's pods.
pub(crate) struct DraManager {
    client: kube::Client,
    devices: Arc<DeviceManager>,
    gpus: Gpus,
    file: PathBuf,
    checkpoint: Mutex<DraCheckpoint>,
    drivers: Drivers,
    /// One lock per claim, held while it is prepared or unprepared.
    claim_locks: Mutex<BTreeMap<ClaimKey, Arc<tokio::sync::Mutex<()>>>>,
    /// Signals that there are claims to unprepare.
    unprepare_needed: Notify,
    /// Signals that a driver has unregistered.
    driver_removed: Notify,
}

impl DraManager {
    /// Restores the prepared claims from the checkpoint.
    pub(crate) fn open(
        config: &NodeConfig,
        client: kube::Client,
        devices: Arc<DeviceManager>,
        gpus: Gpus,
    ) -> Arc<DraManager> {
        let file = config.root.join("claims.json");
        let mut checkpoint = super::read_json(&file).unwrap_or_else(|error| {
            tracing::error!(file = %file.display(), %error, "cannot read the ResourceClaim checkpoint; claims will be prepared again");
            DraCheckpoint::default()
        });
        checkpoint.set_boot_id(std::fs::read_to_string(BOOT_ID_PATH).unwrap_or_default().trim());
        let claims = Arc::new(DraManager {
            client,
            devices,
            gpus,
            file,
            checkpoint: Mutex::new(checkpoint),
            drivers: Drivers::default(),
            claim_locks: Mutex::default(),
            unprepare_needed: Notify::new(),
            driver_removed: Notify::new(),
        });
        claims.devices.claims.get_or_init(|| Arc::downgrade(&claims));
        claims
    }

    /// Changes the checkpoint and writes it before anything relies on the change.
    fn change<T>(&self, act: impl FnOnce(&mut DraCheckpoint) -> T) -> Result<T, ClaimError> {
        let mut checkpoint = self.checkpoint.lock();
        let result = act(&mut checkpoint);
        let written = super::write_json(&self.file, &*checkpoint);
        written.map_err(|source| ClaimError::Checkpoint { path: self.file.clone(), source })?;
        Ok(result)
    }

    fn claim_lock(&self, key: &ClaimKey) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.claim_locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry(key.clone()).or_default().clone()
    }

    /// Adds a driver that registered through its socket ([`crate::plugin_watcher`]).
    pub(crate) fn register_driver(&self, info: &PluginInfo, endpoint: PathBuf, socket: &Path) -> Result<(), String> {
        if info.name == gpus::DRIVER && self.gpus.current().driver.is_some() {
            return Err(format!("DRA driver {} is not needed: rk has built-in support for these GPUs", info.name));
        }
        self.drivers.add(info, endpoint, socket, self.devices.changes.clone())?;
        tracing::info!(driver = %info.name, "registered DRA driver");
        self.unprepare_needed.notify_one();
        Ok(())
    }

    /// Removes the driver whose registration socket was deleted.
    pub(crate) fn unregister_driver(&self, socket: &Path) {
        if self.drivers.remove(socket) {
            self.driver_removed.notify_one();
            self.devices.changes.send_replace(());
        }
    }

    fn driver(&self, name: &str) -> Result<Driver, ClaimError> {
        let known = self.drivers.get(name);
        // An external driver that registered before rk found GPUs stays in use until it exits.
        let own = || (name == gpus::DRIVER).then_some(Driver::Builtin);
        known.or_else(own).ok_or_else(|| ClaimError::NoDriver(name.to_owned()))
    }

    /// Prepares the devices of all of the pod's claims. Claims that are already prepared are skipped.
    pub(crate) async fn prepare(&self, pod: &Pod) -> Result<(), ClaimError> {
        for reference in pod_claims::claims(pod)? {
            self.prepare_one(pod, &reference).await?;
        }
        Ok(())
    }

    async fn prepare_one(&self, pod: &Pod, reference: &Reference) -> Result<(), ClaimError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let key = (pod.metadata.namespace.clone().unwrap_or_default(), reference.name.clone());
        let lock = self.claim_lock(&key);
        let _guard = lock.lock().await;
        let (ready, known) = {
            let checkpoint = self.checkpoint.lock();
            (checkpoint.is_ready(&key), checkpoint.has(&key, uid))
        };
        if ready && known {
            return Ok(());
        }
        let former = self.checkpoint.lock().previously_prepared(&key, uid);
        if let Some((claim, drivers, devices)) = former {
            return self.prepare_after_reboot(&key, &claim, drivers, devices).await;
        }
        let claim = self.fetch(pod, reference).await?;
        let claim_uid = claim.metadata.uid.clone().unwrap_or_default();
        if ready {
            let joined = self.change(|checkpoint| checkpoint.add_pod(&key, &claim_uid, uid))?;
            return if joined { Ok(()) } else { Err(self.older_claim(&key)) };
        }
        let results = allocation_results(&claim);
        let mut of_driver: BTreeMap<&str, Vec<&DeviceRequestAllocationResult>> = BTreeMap::new();
        results.iter().for_each(|result| of_driver.entry(result.driver.as_str()).or_default().push(result));
        // All drivers must be registered before any is called.
        let drivers: Vec<_> = of_driver
            .into_iter()
            .map(|(name, results)| Ok((name, self.driver(name)?, results)))
            .collect::<Result<_, ClaimError>>()?;
        let names = drivers.iter().map(|(name, ..)| (*name).to_owned()).collect();
        if !self.change(|checkpoint| checkpoint.begin_prepare(&key, &claim_uid, uid, names))? {
            self.unprepare_needed.notify_one();
            return Err(self.older_claim(&key));
        }
        self.unprepare_conflicting(&results).await?;
        let mut given = Vec::new();
        for (name, driver, results) in drivers {
            let prepared = match driver {
                Driver::Builtin => gpus::prepare(&self.devices, &self.gpus.current(), &claim, &results),
                Driver::Remote(remote) => remote.prepare(name, &key, &claim_uid).await,
            };
            given.extend(prepared.map_err(|why| ClaimError::Driver { driver: name.to_owned(), why })?);
        }
        self.change(|checkpoint| checkpoint.mark_prepared(&key, given))
    }

    fn older_claim(&self, key: &ClaimKey) -> ClaimError {
        ClaimError::Older { name: key.1.clone(), uid: self.checkpoint.lock().uid(key).unwrap_or_default().to_owned() }
    }

    /// Unprepares unused claims that still hold the requested devices because their driver was down or failed. The
    /// requesting claim and its pod are already in the checkpoint, so two claims never wait for each other.
    async fn unprepare_conflicting(&self, requested: &[DeviceRequestAllocationResult]) -> Result<(), ClaimError> {
        let is_wanted = |prepared: &ClaimDevice| {
            let mut names = requested.iter().map(|one| (&one.driver, &one.pool, &one.device));
            names.any(|names| names == (&prepared.driver, &prepared.pool, &prepared.device))
        };
        let idle = self.checkpoint.lock().unused_with(is_wanted);
        for key in idle {
            self.unprepare(&key).await?;
        }
        Ok(())
    }

    /// Prepares the devices again after a reboot. This needs no API server.
    async fn prepare_after_reboot(
        &self,
        key: &ClaimKey,
        claim: &str,
        drivers: BTreeSet<String>,
        mut devices: Vec<ClaimDevice>,
    ) -> Result<(), ClaimError> {
        for name in drivers {
            if let Driver::Remote(remote) = self.driver(&name)? {
                let prepared = remote.prepare(&name, key, claim).await;
                let prepared = prepared.map_err(|why| ClaimError::Driver { driver: name.clone(), why })?;
                devices.retain(|device| device.driver != name);
                devices.extend(prepared);
            }
        }
        self.change(|checkpoint| checkpoint.mark_prepared(key, devices))
    }

    async fn fetch(&self, pod: &Pod, reference: &Reference) -> Result<ResourceClaim, ClaimError> {
        let (name, described) = (reference.name.clone(), crate::spec::describe(pod));
        let api: Api<ResourceClaim> =
            Api::namespaced(self.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
        let fetched = api.get(&name).await;
        let claim =
            fetched.map_err(|source| ClaimError::Fetch { name: name.clone(), pod: described.clone(), source })?;
        if reference.made {
            check_owner(pod, &claim)?;
        }
        if !may_use(pod, &claim) {
            return Err(ClaimError::NotReserved { name, pod: described });
        }
        Ok(claim)
    }

    /// Unprepares the claims that only this terminated pod used. Failures are retried later.
    pub(crate) async fn release(&self, pod: &str) {
        if !self.checkpoint.lock().uses(pod) {
            return;
        }
        self.retain(|uid| uid != pod);
        self.unprepare_unused().await;
    }

    /// Forgets the pods for which `stays` is false. [`unprepare_retry`] unprepares the claims that only they used.
    pub(crate) fn retain(&self, stays: impl Fn(&str) -> bool) {
        if !self.checkpoint.lock().would_remove_pods(&stays) {
            return;
        }
        if let Err(error) = self.change(|checkpoint| checkpoint.retain(stays)) {
            tracing::warn!(error = %format_error(&error), "cannot update the ResourceClaim checkpoint");
        }
        self.unprepare_needed.notify_one();
    }

    /// Unprepares all claims that no pod uses. Returns false if any of them failed.
    pub(super) async fn unprepare_unused(&self) -> bool {
        let mut all = true;
        let idle = self.checkpoint.lock().unused();
        for key in idle {
            if let Err(error) = self.unprepare(&key).await {
                tracing::debug!(namespace = key.0, claim = key.1, error = %format_error(&error), "cannot unprepare ResourceClaim; retrying");
                all = false;
            }
        }
        all
    }

    async fn unprepare(&self, key: &ClaimKey) -> Result<(), ClaimError> {
        let lock = self.claim_lock(key);
        let _guard = lock.lock().await;
        let idle = self.checkpoint.lock().pending_unprepare(key);
        let Some((uid, drivers)) = idle else { return Ok(()) };
        for name in &drivers {
            let undone = match self.driver(name)? {
                Driver::Builtin => {
                    self.devices.release_claim(&uid);
                    Ok(())
                }
                Driver::Remote(remote) => remote.unprepare(key, &uid).await,
            };
            undone.map_err(|why| ClaimError::Driver { driver: name.clone(), why })?;
        }
        self.change(|checkpoint| checkpoint.remove(key))
    }

    /// Recovers from a lost checkpoint: prepares and records the claims of `pods` again, and releases the built-in
    /// devices that other claims hold.
    pub(super) async fn recover_checkpoint(&self, pods: &[Arc<Pod>]) -> Result<(), ClaimError> {
        let mut lost = self.devices.claimed();
        lost.retain(|uid| !self.checkpoint.lock().contains_uid(uid));
        if lost.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for pod in pods {
            let api: Api<ResourceClaim> =
                Api::namespaced(self.client.clone(), pod.metadata.namespace.as_deref().unwrap_or_default());
            // A pod whose claims have not been created yet holds no devices.
            for reference in pod_claims::claims(pod).unwrap_or_default() {
                let found = optional(api.get(&reference.name).await).map_err(|source| ClaimError::Fetch {
                    name: reference.name.clone(),
                    pod: crate::spec::describe(pod),
                    source,
                })?;
                let uid = found.and_then(|claim| claim.metadata.uid).filter(|uid| lost.contains(uid));
                if let Some(uid) = uid
                    && let Err(error) = self.prepare_one(pod, &reference).await
                {
                    lost.remove(&uid);
                    result = Err(error);
                }
            }
        }
        // A claim is checkpointed before it gets any device.
        self.devices.release_claims(|uid| lost.contains(uid) && !self.checkpoint.lock().contains_uid(uid));
        result
    }

    /// The container's devices, each with its claim.
    pub(super) fn container_devices(&self, pod: &Pod, container: &str) -> Vec<(ClaimKey, ClaimDevice)> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let checkpoint = self.checkpoint.lock();
        let mut prepared: Vec<(ClaimKey, ClaimDevice)> = Vec::new();
        for (claim, request) in pod_claims::container_claims(pod, container) {
            let key = (namespace.clone(), claim);
            for device in checkpoint.devices(&key).iter().filter(|device| device.is_for(request.as_deref())) {
                if !prepared.iter().any(|(known, other)| *known == key && other == device) {
                    prepared.push((key.clone(), device.clone()));
                }
            }
        }
        prepared
    }

    /// Applies the edits of all of the container's devices, from claims and from device plugins. Returns the units of
    /// the built-in GPU support, which the caller passes to [`super::gpu_injection`].
    pub(crate) async fn apply_edits(
        &self,
        pod: &Pod,
        container: &mut ContainerSpec,
    ) -> Result<Vec<String>, DeviceError> {
        let mut edits = DeviceEdits::default();
        for (_, device) in self.container_devices(pod, &container.name) {
            edits.gpus.extend(device.unit);
            edits.cdi.extend(device.cdi);
        }
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.devices.apply_edits(uid, container, edits).await
    }

    pub(crate) fn gpu_inventory(&self) -> Arc<gpu::Inventory> {
        self.gpus.current()
    }

    /// The pod and container of every user of the GPU through a claim.
    pub(crate) fn owners(&self, unit: &str, pods: &[Arc<Pod>]) -> Vec<(String, String)> {
        let users = self.checkpoint.lock().users_of(unit);
        let mut owners = Vec::new();
        for pod in pods.iter().filter(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| users.contains(uid))) {
            for (_, container) in crate::spec::containers(pod) {
                let has = |(_, device): &(ClaimKey, ClaimDevice)| device.unit.as_deref() == Some(unit);
                if self.container_devices(pod, &container.name).iter().any(has) {
                    owners.push((pod.metadata.uid.clone().unwrap_or_default(), container.name.clone()));
                }
            }
        }
        owners
    }
}

fn allocation_results(claim: &ResourceClaim) -> Vec<DeviceRequestAllocationResult> {
    let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    let devices = allocation.and_then(|allocation| allocation.devices.as_ref());
    devices.and_then(|devices| devices.results.clone()).unwrap_or_default()
}

/// Tests of DRA against a fake driver that implements the gRPC API on a Unix socket.
#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::path::PathBuf;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use bytes::Bytes;
    use client::testing::FakeApi;
    use futures::{FutureExt, StreamExt};
    use k8s_openapi::api::core::v1::Pod;
    use k8s_openapi::api::resource::v1::ResourceClaim;
    use runtime::ContainerSpec;
    use serde_json::{Value, json};
    use tokio_util::task::AbortOnDropHandle;

    use super::proto::{
        self, NodePrepareResourceResponse, NodePrepareResourcesResponse, NodeUnprepareResourceResponse,
        NodeUnprepareResourcesResponse, PreparedDevice,
    };
    use super::*;
    use crate::grpc::server::{self, Methods, Streams};
    use crate::grpc::{Code, Status};

    const DRIVER: &str = "v.com";

    /// A node's directory, API server and driver, which outlive restarts of rk.
    struct TestNode {
        fake: FakeApi,
        dir: tempfile::TempDir,
        calls: Arc<Mutex<Vec<String>>>,
        fails: Arc<AtomicBool>,
        _driver: AbortOnDropHandle<()>,
    }

    fn handle_call(method: &str, message: Bytes, fails: bool) -> Result<Bytes, Status> {
        let claims: proto::NodeResourcesRequest = server::decode_request(message)?;
        let (error, claims) = (if fails { "broken".to_owned() } else { String::new() }, claims.claims.into_iter());
        if method.ends_with(".v1.DRAPlugin/NodePrepareResources") {
            let device = PreparedDevice {
                request_names: vec!["r".into()],
                pool_name: "pool".into(),
                device_name: "device".into(),
                cdi_device_ids: vec!["v.com/fpga=one".into()],
            };
            let prepared = claims.map(|claim| {
                (claim.uid, NodePrepareResourceResponse { devices: vec![device.clone()], error: error.clone() })
            });
            return server::encode_response(&NodePrepareResourcesResponse { claims: prepared.collect() });
        }
        if method.ends_with(".v1.DRAPlugin/NodeUnprepareResources") {
            let undone = claims.map(|claim| (claim.uid, NodeUnprepareResourceResponse { error: error.clone() }));
            return server::encode_response(&NodeUnprepareResourcesResponse { claims: undone.collect() });
        }
        Err(Status::new(Code::UNIMPLEMENTED, method))
    }

    impl TestNode {
        fn new() -> TestNode {
            let dir = tempfile::tempdir().unwrap();
            let (calls, fails) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
            let (log, broken) = (calls.clone(), fails.clone());
            let methods: Methods = Arc::new(move |method, message| {
                log.lock().push(method.rsplit('/').next().unwrap().to_owned());
                std::future::ready(handle_call(&method, message, broken.load(Ordering::Relaxed))).boxed()
            });
            let listener = server::listen(&dir.path().join("driver.sock")).unwrap();
            let streams: Streams = Arc::new(|method| {
                let device = Some(proto::DeviceIdentifier { pool_name: "pool".into(), device_name: "device".into() });
                let (health, message) = (proto::UNHEALTHY, "95°C".to_owned());
                let devices = vec![proto::DeviceHealth { device, health, message, health_check_timeout_seconds: 600 }];
                let report = server::encode_response(&proto::NodeWatchResourcesResponse { devices });
                let reports = futures::stream::iter([report]).chain(futures::stream::pending());
                (method == "v1alpha1.DRAResourceHealth/NodeWatchResources").then(|| reports.boxed())
            });
            let serving = server::serve_with_streams(listener, methods, streams);
            let driver = AbortOnDropHandle::new(tokio::spawn(serving.map(drop)));
            let cdi = json!({"cdiVersion": "0.6.0", "kind": "v.com/fpga",
                         "devices": [{"name": "one", "containerEdits": {"env": ["FPGA=one"]}}]});
            std::fs::create_dir(dir.path().join("cdi")).unwrap();
            std::fs::write(dir.path().join("cdi/v.json"), cdi.to_string()).unwrap();
            TestNode { fake: FakeApi::new(), dir, calls, fails, _driver: driver }
        }

        fn start(&self) -> Arc<DraManager> {
            let root = self.dir.path().to_owned();
            let config =
                NodeConfig { root: root.clone(), cdi_folders: vec![root.join("cdi")], ..NodeConfig::default() };
            let gpus = Gpus::watch(gpu::Settings { root, ..gpu::Settings::default() });
            DraManager::open(&config, self.fake.client(), Arc::new(DeviceManager::open(&config)), gpus)
        }

        fn register(&self, claims: &DraManager) {
            let versions = vec!["v1beta1.DRAPlugin".into(), "v1.DRAPlugin".into()];
            let info = PluginInfo { name: DRIVER.into(), supported_versions: versions, ..PluginInfo::default() };
            let socket: PathBuf = self.dir.path().join("driver.sock");
            claims.register_driver(&info, socket.clone(), &socket).unwrap();
        }

        /// Creates a claim that is reserved for these pods.
        fn claim(&self, uid: &str, pods: &[&str]) {
            self.claim_named("c", uid, pods);
        }

        fn claim_named(&self, name: &str, uid: &str, pods: &[&str]) {
            let result = json!({"request": "r", "driver": DRIVER, "pool": "pool", "device": "device"});
            let users: Vec<Value> =
                pods.iter().map(|pod| json!({"resource": "pods", "name": pod, "uid": pod})).collect();
            let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": users});
            let claim =
                json!({"metadata": {"name": name, "namespace": "ns", "uid": uid}, "spec": {}, "status": status});
            self.fake.put(&serde_json::from_value::<ResourceClaim>(claim).unwrap()).unwrap();
        }

        fn calls(&self) -> Vec<String> {
            std::mem::take(&mut *self.calls.lock())
        }
    }

    fn pod(uid: &str) -> Pod {
        pod_with(uid, "c")
    }

    fn pod_with(uid: &str, claim: &str) -> Pod {
        let container = json!({"name": "main", "resources": {"claims": [{"name": "fpga"}]}});
        let spec = json!({"containers": [container], "resourceClaims": [{"name": "fpga", "resourceClaimName": claim}]});
        serde_json::from_value(json!({"metadata": {"name": uid, "namespace": "ns", "uid": uid}, "spec": spec})).unwrap()
    }

    async fn env(claims: &DraManager, pod: &Pod) -> Vec<String> {
        let mut container = ContainerSpec { name: "main".to_owned(), ..ContainerSpec::default() };
        claims.apply_edits(pod, &mut container).await.unwrap();
        container.env
    }

    #[tokio::test]
    async fn prepares_before_containers_and_unprepares_after_last_pod() {
        let machine = TestNode::new();
        let claims = machine.start();
        machine.claim("uid", &["a", "b"]);
        let missing = claims.prepare(&pod("a")).await.unwrap_err();
        assert_eq!(missing.to_string(), "DRA driver v.com is not registered");
        machine.register(&claims);
        claims.prepare(&pod("a")).await.unwrap();
        claims.prepare(&pod("a")).await.unwrap();
        claims.prepare(&pod("b")).await.unwrap();
        assert_eq!(machine.calls(), ["NodePrepareResources"], "once for all");
        assert_eq!(env(&claims, &pod("a")).await, ["FPGA=one"]);
        let refused = claims.prepare(&pod("stranger")).await.unwrap_err().to_string();
        assert!(refused.contains("is not allowed to use"), "{refused}");
        claims.release("a").await;
        assert_eq!(machine.calls(), [""; 0], "another pod uses it");
        claims.release("b").await;
        assert_eq!(machine.calls(), ["NodeUnprepareResources"]);
        assert!(claims.prepare(&pod("stranger")).await.unwrap_err().to_string().contains("is not allowed to use"));
    }

    #[tokio::test]
    async fn checkpoint_survives_crash_and_driver_calls_are_retried() {
        let machine = TestNode::new();
        machine.claim("uid", &["a"]);
        let claims = machine.start();
        machine.register(&claims);
        claims.prepare(&pod("a")).await.unwrap();
        drop(claims);

        let claims = machine.start();
        claims.prepare(&pod("a")).await.unwrap();
        assert_eq!(env(&claims, &pod("a")).await, ["FPGA=one"], "without driver and API server, too");
        machine.fails.store(true, Ordering::Relaxed);
        machine.register(&claims);
        claims.release("a").await;
        assert!(!claims.unprepare_unused().await);
        drop(claims);

        let claims = machine.start();
        machine.register(&claims);
        machine.claim("other", &["n"]);
        let older = claims.prepare(&pod("n")).await.unwrap_err();
        assert!(older.to_string().contains("old ResourceClaim with same name c and different UID "), "{older}");
        machine.fails.store(false, Ordering::Relaxed);
        assert!(claims.unprepare_unused().await);
        claims.prepare(&pod("n")).await.unwrap();
    }

    #[tokio::test]
    async fn pod_status_has_the_health_that_the_driver_reports() {
        let machine = TestNode::new();
        let claims = machine.start();
        let mut changes = claims.devices.changes();
        machine.register(&claims);
        machine.claim("u", &["a"]);
        claims.prepare(&pod("a")).await.unwrap();
        let reported = || {
            let mut status = serde_json::from_value(json!({"containerStatuses": [{"name": "main"}]})).unwrap();
            claims.add_health_to_status(&pod("a"), &mut status);
            json!(status)["containerStatuses"][0]["allocatedResourcesStatus"].clone()
        };
        changes.changed().await.unwrap();
        let device = json!({"resourceID": "v.com/fpga=one", "health": "Unhealthy", "message": "95°C"});
        assert_eq!(reported(), json!([{"name": "claim:fpga", "resources": [device]}]));
        assert_eq!(claims.users(), ["a"]);
        claims.unregister_driver(&machine.dir.path().join("driver.sock"));
        assert!(changes.has_changed().unwrap());
        assert_eq!(reported()[0]["resources"], json!([{"resourceID": "v.com/fpga=one", "health": "Unknown"}]));
    }

    #[tokio::test]
    async fn device_is_unprepared_before_another_claim_gets_it() {
        let machine = TestNode::new();
        machine.claim("uid", &["a"]);
        let claims = machine.start();
        machine.register(&claims);
        claims.prepare(&pod("a")).await.unwrap();
        machine.fails.store(true, Ordering::Relaxed);
        claims.release("a").await;
        machine.calls();

        machine.claim_named("next", "other", &["n"]);
        let next = pod_with("n", "next");
        let error = claims.prepare(&next).await.unwrap_err().to_string();
        assert!(error.contains("NodeUnprepareResources failed for ResourceClaim c"), "{error}");
        machine.fails.store(false, Ordering::Relaxed);
        claims.prepare(&next).await.unwrap();
        assert_eq!(machine.calls(), ["NodeUnprepareResources", "NodeUnprepareResources", "NodePrepareResources"]);
    }

    #[tokio::test]
    async fn driver_error_is_reported() {
        let machine = TestNode::new();
        machine.claim("uid", &["a"]);
        let claims = machine.start();
        machine.register(&claims);
        machine.fails.store(true, Ordering::Relaxed);
        let error = claims.prepare(&pod("a")).await.unwrap_err().to_string();
        assert_eq!(error, "v.com: NodePrepareResources failed for ResourceClaim c: broken");
        machine.fails.store(false, Ordering::Relaxed);
        claims.prepare(&pod("a")).await.unwrap();
    }

    #[tokio::test]
    async fn lost_checkpoint_releases_devices_of_deleted_claims() {
        const GPU: &str = "nvidia.com/gpu";
        let machine = TestNode::new();
        machine.claim("uid", &["a"]);
        let claims = machine.start();
        machine.register(&claims);
        for (claim, unit) in [("uid", "GPU-1"), ("gone", "GPU-2")] {
            claims.devices.allocate_to_claim(claim, GPU, unit).unwrap();
        }
        claims.recover_checkpoint(&[Arc::new(pod("a"))]).await.unwrap();
        assert_eq!(machine.calls(), ["NodePrepareResources"], "the record is as it was");
        claims.devices.allocate_to_claim("new", GPU, "GPU-2").unwrap();
        assert_eq!(
            claims.devices.allocate_to_claim("new", GPU, "GPU-1").unwrap_err(),
            "GPU-1 is still in use by claim uid"
        );
    }
}
