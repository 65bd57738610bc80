//! The node side of the Container Storage Interface (CSI).
//!
//! A driver, usually a pod, registers through one socket ([`crate::plugin_watcher`]) and is called on another. Its
//! mounts below the kubelet directory reach the host by mount propagation, and from there the containers.
//!
//! ```text
//! set_up:    driver registered? ─► attached? ─► record ─► NodeStage ─► NodePublish ─► fsGroup ─► done
//! tear_down: NodeUnpublish ─► NodeUnstage, after the last pod ─► record removed
//! expand:    the claim's status requests it ─► NodeExpand ─► the claim's status is updated
//! ```
//!
//! Invariants: a volume's record is on disk before the driver is called, and is removed only after the driver has
//! undone its work, so a restart of rk can always resume. A driver call runs to completion even if its caller has gone.
//! Each volume has one call at a time, and a hung driver blocks only its own pods.
//!
//! Called by the pod workers ([`CsiManager::set_up`], [`CsiManager::tear_down`]), the plugin watcher and the node
//! status.

mod attach_limits;
mod driver;
pub(super) mod expand;
mod mount;
mod node_info;
mod not_found;
mod paths;
mod proto;
mod request;
pub(crate) mod resync;
mod secrets_and_tokens;
mod unmount;
mod usage;
mod vol_data;
mod volume_spec;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use client::{Api, EventRecorder, EventType, Informer, Informers, format_error};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec};
use objects::volumes::unique_name;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, watch};

use self::driver::DriverClient;
use self::mount::CsiMount;
use self::not_found::NotFoundRetries;
use self::paths::CsiPaths;
pub(crate) use self::volume_spec::CsiVolumeSpec;
use crate::grpc::client::CallError;
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::plan::PodFailure;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CsiError {
    #[error("cannot get {what} from the API server")]
    Api { what: String, source: Box<kube::Error> },
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NoDriver(String),
    #[error("volume mode {mode:?} not supported by driver {driver}")]
    Lifecycle { driver: String, mode: &'static str },
    #[error(
        "Unable to attach or mount volumes: unmounted volumes=[{0}], unattached volumes=[{0}], failed to process \
         volumes=[]: timed out waiting for the condition"
    )]
    AttachTimeout(String),
    #[error(
        "Node has reached its volume attachment limit, rejecting pod. unmounted volumes=[{0}], unattached volumes=[{0}], \
         failed to process volumes=[]: timed out waiting for the condition"
    )]
    AttachLimit(String),
    #[error("volume attachment {0} is not attached")]
    NotAttached(String),
    #[error("volume {0} was detached while another pod on this node was using it; that pod must terminate first")]
    Detached(String),
    #[error("secret \"{0}\" not found")]
    NoSecret(String),
    #[error("secret \"{0}\" has a value that is not valid UTF-8")]
    Binary(String),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
    #[error("internal error: the background task for the CSI volume panicked or was cancelled")]
    Interrupted,
}

impl CsiError {
    fn api(what: impl Into<String>) -> impl FnOnce(kube::Error) -> CsiError {
        let what = what.into();
        move |error| CsiError::Api { what, source: Box::new(error) }
    }

    fn at(path: &Path) -> impl FnOnce(std::io::Error) -> CsiError + '_ {
        move |source| CsiError::Io { path: path.to_owned(), source }
    }
}

/// A volume that could not be set up, with the failed step as the kubelet's events name it.
#[derive(Debug, thiserror::Error)]
#[error("{step} failed for volume \"{volume}\"")]
pub(crate) struct MountFailure {
    step: &'static str,
    volume: String,
    source: CsiError,
}

impl MountFailure {
    /// Returns the message of the `FailedMount` event.
    pub(crate) fn event_message(&self) -> String {
        match &self.source {
            timeout @ (CsiError::AttachTimeout(_) | CsiError::AttachLimit(_)) => timeout.to_string(),
            source => format!("{self} : {}", format_error(source)),
        }
    }

    /// The pod's failure, if retrying cannot help.
    pub(super) fn pod_failure(&self) -> Option<PodFailure> {
        let reason = "VolumeAttachmentLimitExceeded".to_owned();
        matches!(self.source, CsiError::AttachLimit(_)).then(|| PodFailure { reason, message: self.event_message() })
    }
}

/// The directories in which CSI drivers have mounted volumes for rk, for commands that unmount everything at once. When
/// rk starts again, it asks the drivers to clean up.
pub fn storage_folders(kubelet: &Path) -> Vec<PathBuf> {
    let paths = CsiPaths::new(kubelet.to_owned());
    let mut dirs = BTreeSet::new();
    for (volume_paths, record) in paths.rk_pods().iter().flat_map(|uid| paths.pod_volumes(uid)) {
        let stage = record.map(|record| paths.stage(&record, volume_paths.block).target);
        dirs.extend(
            [Some(volume_paths.target), stage].into_iter().flatten().filter_map(|at| Some(at.parent()?.to_owned())),
        );
    }
    dirs.into_iter().collect()
}

/// The volumes by unique name, each with the pods for which it must stay attached.
type VolumesInUse = BTreeMap<String, BTreeSet<String>>;
/// By the pod's UID and the volume's name.
type Mounts = BTreeMap<(String, String), Arc<CsiMount>>;

/// The node's CSI state. There is one per node.
pub(crate) struct CsiManager {
    client: kube::Client,
    events: EventRecorder,
    informers: Informers,
    node: Informer<Node>,
    node_name: String,
    paths: CsiPaths,
    drivers: watch::Sender<BTreeMap<String, DriverClient>>,
    in_use: watch::Sender<VolumesInUse>,
    mounts: watch::Sender<Mounts>,
    volume_locks: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
    not_found: NotFoundRetries,
    /// Held while this node's CSINode or driver labels are updated.
    node_info: tokio::sync::Mutex<()>,
    metrics: Arc<KubeletMetrics>,
}

impl CsiManager {
    /// Restores the volumes in use from disk at once, because the control plane detaches any volume that the node does
    /// not report.
    pub(crate) fn open(
        client: kube::Client,
        events: EventRecorder,
        informers: &Informers,
        node_name: &str,
        kubelet: &Path,
        metrics: Arc<KubeletMetrics>,
    ) -> Arc<CsiManager> {
        let paths = CsiPaths::new(kubelet.to_owned());
        let mut in_use = VolumesInUse::new();
        for uid in paths.rk_pods() {
            for record in paths.pod_volumes(&uid).into_iter().filter_map(|(_, record)| record) {
                if !record.attachment.is_empty() {
                    in_use.entry(unique_name(&record.driver, &record.handle)).or_default().insert(uid.clone());
                }
            }
        }
        for (record, _) in paths.staged().into_iter().filter(|(record, _)| !record.attachment.is_empty()) {
            let unique = unique_name(&record.driver, &record.handle);
            // A staged volume without a pod stays in use until it is unstaged.
            in_use.entry(unique.clone()).or_insert_with(|| BTreeSet::from([unique]));
        }
        Arc::new(CsiManager {
            client,
            events,
            informers: informers.clone(),
            node: informers.of(),
            node_name: node_name.to_owned(),
            paths,
            drivers: watch::Sender::default(),
            in_use: watch::Sender::new(in_use),
            mounts: watch::Sender::default(),
            volume_locks: Mutex::default(),
            not_found: NotFoundRetries::default(),
            node_info: tokio::sync::Mutex::default(),
            metrics,
        })
    }

    /// Returns the volumes for the node's `status.volumesInUse`.
    pub(crate) fn in_use(&self) -> Vec<String> {
        self.in_use.borrow().keys().cloned().collect()
    }

    /// Notifies the receiver when [`Self::in_use`] changes.
    pub(crate) fn in_use_changes(&self) -> watch::Receiver<VolumesInUse> {
        self.in_use.subscribe()
    }

    fn mark_in_use(&self, uid: &str, unique: &str) {
        self.in_use.send_if_modified(|all| {
            let pods = all.entry(unique.to_owned()).or_default();
            pods.insert(uid.to_owned());
            pods.len() == 1
        });
    }

    /// Records that the pod uses the volume without an attachment.
    fn unmark_in_use(&self, uid: &str, unique: &str) {
        self.in_use.send_if_modified(|all| {
            let Some(pods) = all.get_mut(unique) else { return false };
            pods.remove(uid);
            let unused = pods.is_empty();
            if unused {
                all.remove(unique);
            }
            unused
        });
    }

    /// Removes all of the pod's volume uses.
    fn forget(&self, uid: &str) {
        self.in_use.send_if_modified(|all| {
            let before = all.len();
            all.retain(|_, pods| !(pods.remove(uid) && pods.is_empty()));
            all.len() != before
        });
        self.mounts.send_if_modified(|all| {
            let before = all.len();
            all.retain(|(of, _), _| of != uid);
            all.len() != before
        });
    }

    fn driver(&self, driver: &str) -> Option<DriverClient> {
        self.drivers.borrow().get(driver).cloned()
    }

    /// Waits until the driver has registered.
    async fn wait_for_driver(&self, name: &str) -> DriverClient {
        let mut drivers = self.drivers.subscribe();
        loop {
            let known = drivers.borrow_and_update().get(name).cloned();
            if let Some(driver) = known {
                return driver;
            }
            if drivers.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// The spec of the driver's CSIDriver object, or the defaults if there is none.
    async fn driver_spec(&self, driver: &str) -> Result<CSIDriverSpec, CsiError> {
        let api: Api<CSIDriver> = Api::all(self.client.clone());
        let found = api.get_opt(driver).await.map_err(CsiError::api(format!("CSIDriver {driver}")))?;
        Ok(found.map(|object| object.spec).unwrap_or_default())
    }

    fn lock_for(&self, unique: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.volume_locks.lock();
        if let Some(lock) = locks.get(unique).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        locks.insert(unique.to_owned(), Arc::downgrade(&lock));
        lock
    }

    /// Locks the volume against other operations.
    async fn lock_volume(&self, unique: &str) -> OwnedMutexGuard<()> {
        self.lock_for(unique).lock_owned().await
    }

    fn warn(&self, pod: &Pod, reason: &str, message: String) {
        self.events.event(pod, EventType::Warning, reason, message);
    }
}

/// Tests of CSI volumes with a driver that works, hangs, fails and outlives rk. The control plane is an in-memory API
/// server.
#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use client::testing::FakeApi;
    use client::{EventRecorder, Informers};
    use k8s_openapi::api::core::v1::{Event, Node, PersistentVolumeClaim, Pod};
    use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
    use objects::volumes::{attachment_name, unique_name};
    use serde_json::{Value, from_value, json};
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::AbortOnDropHandle;

    use self::fake_driver::{Behavior, FakeDriver, NAME};
    use super::{CsiManager, CsiVolumeSpec, paths};
    use crate::config::NodeConfig;
    use crate::devices::DeviceManager;
    use crate::devices::dra::DraManager;
    use crate::grpc::Code;
    use crate::plugin_watcher::{self, PluginHandlers};
    use crate::volumes::VolumeError;
    use crate::volumes::referenced_objects::ReferenceCache;

    const NODE: &str = "n";

    /// A host and its cluster, which outlive restarts of rk.
    struct TestHost {
        fake: FakeApi,
        dir: tempfile::TempDir,
    }

    /// One run of rk.
    struct RunningNode {
        csi: Arc<CsiManager>,
        _informers: Informers,
        _registry: AbortOnDropHandle<()>,
    }

    impl TestHost {
        fn new(rules: Value) -> TestHost {
            let fake = FakeApi::new();
            fake.put(&from_value::<Node>(json!({"metadata": {"name": NODE}})).unwrap()).unwrap();
            fake.put(&from_value::<CSIDriver>(json!({"metadata": {"name": NAME}, "spec": rules})).unwrap()).unwrap();
            TestHost { fake, dir: tempfile::tempdir().unwrap() }
        }

        fn start(&self) -> RunningNode {
            let client = self.fake.client();
            let events = EventRecorder::new(client.clone(), "kubelet", NODE);
            let informers = Informers::new(client.clone());
            let csi = CsiManager::open(client.clone(), events, &informers, NODE, self.dir.path(), Arc::default());
            let config = NodeConfig { root: self.dir.path().join("agent"), ..NodeConfig::default() };
            let devices = Arc::new(DeviceManager::open(&config));
            let gpus = gpu::Gpus::watch(gpu::Settings { root: self.dir.path().to_owned(), ..Default::default() });
            let claims = DraManager::open(&config, client, devices.clone(), gpus);
            let handlers = PluginHandlers { csi: csi.clone(), devices, claims };
            let registry = tokio::spawn(plugin_watcher::run(handlers, self.dir.path().join("plugins_registry")));
            RunningNode { csi, _informers: informers, _registry: AbortOnDropHandle::new(registry) }
        }

        fn records(&self, pod: &str) -> bool {
            self.dir.path().join("pods").join(pod).exists()
        }
    }

    fn pod(uid: &str) -> Pod {
        from_value(json!({"metadata": {"name": uid, "namespace": "ns", "uid": uid}})).unwrap()
    }

    /// A PersistentVolume that is named after its handle.
    fn volume(handle: &str) -> CsiVolumeSpec {
        let claim = from_value(json!({"metadata": {"name": "data", "namespace": "ns"}})).unwrap();
        let bound = json!({"metadata": {"name": handle}, "spec": {"accessModes": ["ReadWriteMany"],
        "csi": {"driver": NAME, "volumeHandle": handle, "volumeAttributes": {"size": "small"}}}});
        CsiVolumeSpec::persistent("v", false, &claim, &from_value(bound).unwrap()).unwrap().unwrap()
    }

    fn unattached() -> Value {
        json!({"attachRequired": false})
    }

    #[tokio::test]
    async fn driver_is_registered_while_its_socket_exists() {
        let host = TestHost::new(unattached());
        let _rk = host.start();
        let driver = FakeDriver::start(host.dir.path());
        let listed = |fake: &FakeApi| fake.get::<CSINode>("", NODE)?.spec.drivers.into_iter().next();
        let entry = host.fake.wait_for(listed).await.expect("a driver");
        assert_eq!((entry.name.as_str(), entry.node_id.as_str()), (NAME, "node-7"));
        assert_eq!(entry.allocatable.unwrap().count, Some(5));
        assert_eq!(entry.topology_keys.unwrap(), ["example.com/zone"]);
        let node = host.fake.get::<Node>("", NODE).unwrap();
        assert_eq!(node.metadata.labels.unwrap()["example.com/zone"], "a");
        drop(driver);
        let none = |fake: &FakeApi| fake.get::<CSINode>("", NODE)?.spec.drivers.is_empty().then_some(());
        host.fake.wait_for(none).await.expect("no driver");
    }

    #[tokio::test]
    async fn a_volume_is_staged_once_and_published_for_each_pod() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        let path = rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        assert_eq!(path, host.dir.path().join("pods/1/volumes/kubernetes.io~csi/h/mount"));
        assert!(path.is_dir());
        rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
        // A worker that adopts its pod repeats the setup.
        rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
        let request = driver.state.published.lock().clone().unwrap();
        assert!(request.staging_target_path.ends_with("/globalmount"));
        assert_eq!(request.volume_context["size"], "small");
        rk.csi.tear_down("1").await;
        rk.csi.tear_down("2").await;
        let calls = [
            "NodeStageVolume h",
            "NodePublishVolume h",
            "NodePublishVolume h",
            "NodeUnpublishVolume h",
            "NodeUnpublishVolume h",
            "NodeUnstageVolume h",
        ];
        assert_eq!(driver.calls(), calls);
        assert!(!host.records("1") && !host.records("2"));
    }

    #[tokio::test]
    async fn setup_interrupted_by_a_crash_is_torn_down_after_restart() {
        let host = TestHost::new(unattached());
        let driver = FakeDriver::start(host.dir.path());
        for (step, killed_in) in ["NodeStageVolume", "NodePublishVolume"].into_iter().enumerate() {
            let (uid, handle) = (format!("pod-{step}"), format!("h{step}"));
            driver.set_behavior(killed_in, Some(Behavior::Hangs));
            let rk = host.start();
            let (csi, wanted, owner) = (rk.csi.clone(), volume(&handle), pod(&uid));
            let begun = AbortOnDropHandle::new(tokio::spawn(async move { csi.set_up(&owner, wanted).await.is_ok() }));
            driver.called(&format!("{killed_in} {handle}")).await;
            drop((begun, rk));
            driver.set_behavior(killed_in, None);
            let rk = host.start();
            assert!(host.records(&uid));
            rk.csi.clean_up_orphans(&Default::default());
            driver.called(&format!("NodeUnstageVolume {handle}")).await;
            rk.csi.tear_down(&uid).await;
            assert!(!host.records(&uid), "{killed_in}");
        }
    }

    #[tokio::test]
    async fn hung_volume_blocks_only_its_own_pod() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        driver.set_behavior("slow", Some(Behavior::Hangs));
        let csi = rk.csi.clone();
        let _slow =
            AbortOnDropHandle::new(tokio::spawn(async move { csi.set_up(&pod("1"), volume("slow")).await.is_ok() }));
        driver.called("NodeStageVolume slow").await;
        rk.csi.set_up(&pod("2"), volume("fast")).await.unwrap();
        rk.csi.tear_down("2").await;
    }

    #[tokio::test]
    async fn driver_error_is_reported_and_retried() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        driver.set_behavior("NodePublishVolume", Some(Behavior::Fails(Code::INTERNAL, "no room")));
        let refused = rk.csi.set_up(&pod("1"), volume("h")).await.unwrap_err().event_message();
        assert_eq!(refused, "MountVolume.SetUp failed for volume \"h\" : rpc error: code = Internal desc = no room");
        driver.set_behavior("NodePublishVolume", None);
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        // The fake driver mounts nothing, so NOT_FOUND means that the volume is gone.
        driver.set_behavior("NodeUnpublishVolume", Some(Behavior::Fails(Code::NOT_FOUND, "what volume?")));
        driver.set_behavior("NodeUnstageVolume", Some(Behavior::Fails(Code::NOT_FOUND, "what volume?")));
        rk.csi.tear_down("1").await;
        assert!(!host.records("1"));
        let staged = driver.calls().iter().filter(|call| *call == "NodeStageVolume h").count();
        assert_eq!(staged, 1);
    }

    #[tokio::test]
    async fn failing_unpublish_is_reported_on_the_pod() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        driver.set_behavior("NodeUnpublishVolume", Some(Behavior::Fails(Code::INTERNAL, "busy")));
        let csi = rk.csi.clone();
        let _ending = AbortOnDropHandle::new(tokio::spawn(async move { csi.tear_down("1").await }));
        let is_it = |event: &Event| event.reason.as_deref() == Some("FailedUnmount");
        let told = |fake: &FakeApi| fake.list::<Event>().into_iter().find(is_it)?.message;
        let text = host.fake.wait_for(told).await.expect("an event");
        assert!(text.ends_with("rpc error: code = Internal desc = busy"), "{text}");
    }

    #[tokio::test]
    async fn final_stage_error_needs_no_unstage() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        driver.set_behavior("NodeStageVolume", Some(Behavior::Fails(Code::INVALID_ARGUMENT, "no such disk")));
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap_err();
        rk.csi.tear_down("1").await;
        assert!(!driver.calls().contains(&"NodeUnstageVolume h".to_owned()));
        // The outcome of an interrupted call is unknown.
        driver.set_behavior("NodeStageVolume", Some(Behavior::Fails(Code::UNAVAILABLE, "shutting down")));
        rk.csi.set_up(&pod("2"), volume("h")).await.unwrap_err();
        rk.csi.tear_down("2").await;
        assert!(driver.calls().contains(&"NodeUnstageVolume h".to_owned()));
    }

    #[tokio::test]
    async fn failing_unstage_blocks_no_pod_and_volume_is_staged_again() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        driver.set_behavior("NodeUnstageVolume", Some(Behavior::Fails(Code::INTERNAL, "busy")));
        rk.csi.tear_down("1").await;
        assert!(!host.records("1"));
        rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
        rk.csi.tear_down("2").await;
        let staged = driver.calls().iter().filter(|call| *call == "NodeStageVolume h").count();
        assert_eq!(staged, 2, "{:?}", driver.calls());
    }

    #[tokio::test]
    async fn staged_volume_without_a_pod_is_unstaged() {
        let host = TestHost::new(unattached());
        let (record, places) = (volume("h").record(NODE, true), paths::CsiPaths::new(host.dir.path().to_owned()));
        record.write(&places.stage(&record, false).record).unwrap();
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        // It must not be detached until it is unstaged.
        assert_eq!(rk.csi.in_use(), [unique_name(NAME, "h")]);
        rk.csi.clean_up_orphans(&Default::default());
        driver.called("NodeUnstageVolume h").await;
    }

    #[tokio::test]
    async fn reused_staged_volume_is_in_use_only_for_its_pod() {
        let host = TestHost::new(unattached());
        let (record, places) = (volume("h").record(NODE, true), paths::CsiPaths::new(host.dir.path().to_owned()));
        record.write(&places.stage(&record, false).record).unwrap();
        let (rk, _driver) = (host.start(), FakeDriver::start(host.dir.path()));
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        rk.csi.clean_up_orphans(&["1".to_owned()].into());
        assert!(rk.csi.in_use().is_empty(), "its pod needs no attachment");
    }

    #[tokio::test]
    async fn a_volume_that_needs_no_attachment_any_more_is_not_in_use() {
        let host = TestHost::new(json!({}));
        let (rk, _driver) = (host.start(), FakeDriver::start(host.dir.path()));
        let mut in_use = rk.csi.in_use_changes();
        let csi = rk.csi.clone();
        let waiting =
            AbortOnDropHandle::new(tokio::spawn(async move { csi.set_up(&pod("1"), volume("h")).await.is_ok() }));
        in_use.wait_for(|all| !all.is_empty()).await.unwrap();
        drop(waiting);
        host.fake
            .put(&from_value::<CSIDriver>(json!({"metadata": {"name": NAME}, "spec": unattached()})).unwrap())
            .unwrap();
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        assert!(rk.csi.in_use().is_empty());
    }

    #[tokio::test]
    async fn attach_limit_is_updated_when_the_driver_requests_it() {
        let host = TestHost::new(json!({"nodeAllocatableUpdatePeriodSeconds": 1}));
        let (_rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        let count = |fake: &FakeApi, wanted: i32| {
            let object = fake.get::<CSINode>("", NODE)?;
            let entry = object.spec.drivers.into_iter().find(|entry| entry.name == NAME)?;
            (entry.allocatable?.count == Some(wanted)).then_some(())
        };
        host.fake.wait_for(|fake| count(fake, 5)).await.unwrap();
        driver.state.max_volumes.store(3, Ordering::Relaxed);
        host.fake.wait_for(|fake| count(fake, 3)).await.unwrap();
    }

    #[tokio::test]
    async fn a_volume_is_mounted_after_it_was_attached() {
        let host = TestHost::new(json!({"podInfoOnMount": true}));
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        let unique = unique_name(NAME, "h");
        let mut in_use = rk.csi.in_use_changes();
        let csi = rk.csi.clone();
        let waiting = tokio::spawn(async move { csi.set_up(&pod("1"), volume("h")).await.is_ok() });
        // The node reports the volume in use, and the control plane attaches it.
        in_use.wait_for(|all| all.contains_key(&unique)).await.unwrap();
        assert!(driver.calls().is_empty());
        attach(&host.fake, "first");
        assert!(waiting.await.unwrap());
        let request = driver.state.published.lock().clone().unwrap();
        assert_eq!(request.publish_context["disk"], "sdx");
        assert_eq!(request.volume_context["csi.storage.k8s.io/pod.name"], "1");
        // After a restart, rk knows that the volume must stay attached.
        assert_eq!(host.start().csi.in_use(), [unique.as_str()]);
        rk.csi.tear_down("1").await;
        assert!(rk.csi.in_use().is_empty());
    }

    /// Writes what the control plane writes after attaching the volume `h` to the node.
    fn attach(fake: &FakeApi, uid: &str) {
        let unique = unique_name(NAME, "h");
        let attachment = json!({"metadata": {"name": attachment_name(NAME, "h", NODE), "uid": uid},
        "spec": {"attacher": NAME, "nodeName": NODE, "source": {"persistentVolumeName": "h"}},
        "status": {"attached": true, "attachmentMetadata": {"disk": "sdx"}}});
        fake.put(&from_value::<VolumeAttachment>(attachment).unwrap()).unwrap();
        let mut node = fake.get::<Node>("", NODE).unwrap();
        node.status =
            from_value(json!({"volumesInUse": [unique], "volumesAttached": [{"name": unique, "devicePath": ""}]}))
                .unwrap();
        fake.put(&node).unwrap();
    }

    #[tokio::test]
    async fn force_detached_volume_is_restaged_after_its_previous_pod_ends() {
        let host = TestHost::new(json!({}));
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        attach(&host.fake, "first");
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        attach(&host.fake, "second");
        let refused = rk.csi.set_up(&pod("2"), volume("h")).await.unwrap_err().event_message();
        assert!(refused.ends_with("that pod must terminate first"), "{refused}");
        rk.csi.tear_down("1").await;
        rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
        let calls = [
            "NodeStageVolume h",
            "NodePublishVolume h",
            "NodeUnpublishVolume h",
            "NodeUnstageVolume h",
            "NodeStageVolume h",
            "NodePublishVolume h",
        ];
        assert_eq!(driver.calls(), calls);
    }

    #[tokio::test]
    async fn volume_is_expanded_as_soon_as_its_claim_allows() {
        let host = TestHost::new(unattached());
        let (rk, _driver) = (host.start(), FakeDriver::start(host.dir.path()));
        let claim = |more: Value| {
            let mut status = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
            objects::patch::merge_patch(&mut status, more);
            let spec = json!({"volumeName": "h", "resources": {"requests": {"storage": "2Gi"}}});
            from_value::<PersistentVolumeClaim>(
                json!({"metadata": {"name": "data", "namespace": "ns"}, "spec": spec, "status": status}),
            )
            .unwrap()
        };
        host.fake.put(&claim(json!({"allocatedResourceStatuses": {"storage": "ControllerResizeInProgress"}}))).unwrap();
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        let references = ReferenceCache::new(host.fake.client(), None, CancellationToken::new());
        let (csi, news) = (rk.csi.clone(), Arc::default());
        let _seen = references.track::<PersistentVolumeClaim>("persistentvolumeclaims", "ns", "data", &news);
        let _upkeep = AbortOnDropHandle::new(tokio::spawn(async move { csi.resync_loop(&references).await }));
        // The informer has seen the old claim, so what follows is a change.
        news.notified().await;
        let ready = json!({"allocatedResources": {"storage": "2Gi"}, "allocatedResourceStatuses": {"storage": "NodeResizePending"}});
        host.fake.put(&claim(ready)).unwrap();
        let grown = |fake: &FakeApi| {
            let capacity = fake.get::<PersistentVolumeClaim>("ns", "data")?.status?.capacity?;
            (capacity["storage"].0 == "2Gi").then_some(())
        };
        host.fake.wait_for(grown).await.expect("no round is waited for");
    }

    #[tokio::test]
    async fn abnormal_volume_condition_is_reported_without_a_query() {
        let host = TestHost::new(unattached());
        let (rk, driver) = (host.start(), FakeDriver::start(host.dir.path()));
        rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
        let mount = rk.csi.mounts.borrow().values().next().unwrap().clone();
        assert!(rk.csi.needs_resync(&mount));
        driver.state.abnormal.store(true, Ordering::Relaxed);
        rk.csi.resync(&mount).await;
        let is_it = |event: &Event| event.reason.as_deref() == Some("VolumeConditionAbnormal");
        let told = |fake: &FakeApi| fake.list::<Event>().into_iter().find(is_it)?.message;
        assert_eq!(host.fake.wait_for(told).await.as_deref(), Some("Volume v: worn"));
        // A usage query does not call the driver again.
        assert_eq!(rk.csi.usage("1").await[0].abnormal, Some(true));
        let asked = driver.calls().iter().filter(|call| *call == "NodeGetVolumeStats h").count();
        assert_eq!(asked, 1);
    }

    #[tokio::test]
    async fn pod_fails_when_the_attach_limit_is_reached() {
        let host = TestHost::new(json!({"nodeAllocatableUpdatePeriodSeconds": 10}));
        let (rk, _driver) = (host.start(), FakeDriver::start(host.dir.path()));
        let mut in_use = rk.csi.in_use_changes();
        let csi = rk.csi.clone();
        let waiting = tokio::spawn(async move { csi.set_up(&pod("1"), volume("h")).await });
        in_use.wait_for(|all| !all.is_empty()).await.unwrap();
        let attachment = json!({"metadata": {"name": attachment_name(NAME, "h", NODE)},
        "spec": {"attacher": NAME, "nodeName": NODE, "source": {"persistentVolumeName": "h"}},
        "status": {"attached": false, "attachError": {"message": "full", "errorCode": 8}}});
        host.fake.put(&from_value::<VolumeAttachment>(attachment).unwrap()).unwrap();
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(124)).await;
        tokio::time::resume();
        let refused = VolumeError::from(Box::new(waiting.await.unwrap().unwrap_err()));
        let verdict = refused.pod_failure().expect("no other attempt");
        assert_eq!(verdict.reason, "VolumeAttachmentLimitExceeded");
        assert!(verdict.message.starts_with("Node has reached its volume attachment limit"), "{}", verdict.message);
    }

    /// A fake CSI driver with its own minimal protobuf messages; it ignores the fields that they lack. Its volumes are
    /// directories. Tests can make it hang or fail.
    mod fake_driver {
        use parking_lot::Mutex;
        use std::collections::{BTreeMap, HashMap};
        use std::path::{Path, PathBuf};
        use std::sync::Arc;
        use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

        use bytes::Bytes;
        use futures::FutureExt;
        use prost::Message;
        use tokio::sync::watch;
        use tokio_util::task::AbortOnDropHandle;

        use crate::grpc::server::{self, Methods};
        use crate::grpc::{Code, Status};

        pub(super) const NAME: &str = "d.example";

        #[derive(Clone, PartialEq, Message)]
        struct Empty {}

        #[derive(Clone, PartialEq, Message)]
        struct Info {
            #[prost(string, tag = "1")]
            kind: String,
            #[prost(string, tag = "2")]
            name: String,
            #[prost(string, tag = "3")]
            endpoint: String,
            #[prost(string, repeated, tag = "4")]
            versions: Vec<String>,
        }

        #[derive(Clone, PartialEq, Message)]
        struct NodeGetInfoResponse {
            #[prost(string, tag = "1")]
            node_id: String,
            #[prost(int64, tag = "2")]
            max_volumes_per_node: i64,
            #[prost(message, optional, tag = "3")]
            accessible_topology: Option<Segments>,
        }

        #[derive(Clone, PartialEq, Message)]
        struct Segments {
            #[prost(btree_map = "string, string", tag = "1")]
            segments: BTreeMap<String, String>,
        }

        /// `NodeGetCapabilitiesResponse`, its capabilities and their `rpc`.
        #[derive(Clone, PartialEq, Message)]
        struct CapabilitiesResponse {
            #[prost(message, repeated, tag = "1")]
            capabilities: Vec<Capability>,
        }

        #[derive(Clone, PartialEq, Message)]
        struct Capability {
            #[prost(message, optional, tag = "1")]
            rpc: Option<Kind>,
        }

        #[derive(Clone, PartialEq, Message)]
        struct Kind {
            #[prost(int32, tag = "1")]
            kind: i32,
        }

        /// The common part of all volume requests: the volume ID is the first field.
        #[derive(Clone, PartialEq, Message)]
        struct AnyRequest {
            #[prost(string, tag = "1")]
            volume_id: String,
        }

        #[derive(Clone, PartialEq, Message)]
        pub(super) struct NodePublishVolumeRequest {
            #[prost(btree_map = "string, string", tag = "2")]
            pub(super) publish_context: BTreeMap<String, String>,
            #[prost(string, tag = "3")]
            pub(super) staging_target_path: String,
            #[prost(string, tag = "4")]
            target_path: String,
            #[prost(bool, tag = "6")]
            pub(super) readonly: bool,
            #[prost(btree_map = "string, string", tag = "7")]
            pub(super) secrets: BTreeMap<String, String>,
            #[prost(btree_map = "string, string", tag = "8")]
            pub(super) volume_context: BTreeMap<String, String>,
        }

        #[derive(Clone, PartialEq, Message)]
        struct NodeGetVolumeStatsResponse {
            #[prost(message, optional, tag = "2")]
            volume_condition: Option<VolumeCondition>,
        }

        #[derive(Clone, PartialEq, Message)]
        struct VolumeCondition {
            #[prost(bool, tag = "1")]
            abnormal: bool,
            #[prost(string, tag = "2")]
            message: String,
        }

        #[derive(Clone, PartialEq, Message)]
        struct NodeUnpublishVolumeRequest {
            #[prost(string, tag = "2")]
            target_path: String,
        }

        #[derive(Clone)]
        pub(super) enum Behavior {
            Hangs,
            Fails(Code, &'static str),
        }

        /// The calls that the driver received, and its behaviour by method or volume.
        pub(super) struct DriverState {
            pub(super) calls: watch::Sender<Vec<String>>,
            pub(super) published: Mutex<Option<NodePublishVolumeRequest>>,
            behaviors: Mutex<HashMap<String, Behavior>>,
            /// The attach limit to report.
            pub(super) max_volumes: AtomicI64,
            /// Whether to report an abnormal volume condition.
            pub(super) abnormal: AtomicBool,
            endpoint: PathBuf,
        }

        /// A driver that runs until it is dropped, and then removes its sockets.
        pub(super) struct FakeDriver {
            pub(super) state: Arc<DriverState>,
            registration: PathBuf,
            _serving: [AbortOnDropHandle<()>; 2],
        }

        impl Drop for FakeDriver {
            fn drop(&mut self) {
                drop(std::fs::remove_file(&self.registration));
            }
        }

        impl FakeDriver {
            pub(super) fn start(kubelet: &Path) -> FakeDriver {
                let endpoint = kubelet.join("plugins").join(NAME).join("csi.sock");
                let registration = kubelet.join("plugins_registry").join(format!("{NAME}-reg.sock"));
                let state = Arc::new(DriverState {
                    calls: watch::Sender::default(),
                    published: Mutex::default(),
                    behaviors: Mutex::default(),
                    max_volumes: AtomicI64::new(5),
                    abnormal: AtomicBool::new(false),
                    endpoint: endpoint.clone(),
                });
                // A driver serves before it registers.
                let serving = [endpoint, registration.clone()].map(|socket| {
                    let (listener, methods) = (server::listen(&socket).unwrap(), methods(&state));
                    AbortOnDropHandle::new(tokio::spawn(async move { drop(server::serve(listener, methods).await) }))
                });
                FakeDriver { state, registration, _serving: serving }
            }

            /// Sets the behaviour of a method, or of all calls for a volume.
            pub(super) fn set_behavior(&self, what: &str, behavior: Option<Behavior>) {
                let mut behaviors = self.state.behaviors.lock();
                match behavior {
                    Some(behavior) => drop(behaviors.insert(what.to_owned(), behavior)),
                    None => drop(behaviors.remove(what)),
                }
            }

            /// Waits for a call, as `Method volume`.
            pub(super) async fn called(&self, call: &str) {
                let mut calls = self.state.calls.subscribe();
                calls.wait_for(|calls| calls.iter().any(|made| made == call)).await.unwrap();
            }

            pub(super) fn calls(&self) -> Vec<String> {
                self.state.calls.borrow().clone()
            }
        }

        fn methods(state: &Arc<DriverState>) -> Methods {
            let state = state.clone();
            Arc::new(move |method, message| {
                let state = state.clone();
                async move { state.handle_call(method.rsplit('/').next().unwrap_or_default(), message).await }.boxed()
            })
        }

        impl DriverState {
            async fn handle_call(&self, method: &str, message: Bytes) -> Result<Bytes, Status> {
                match method {
                    "GetInfo" => {
                        return server::encode_response(&Info {
                            kind: "CSIPlugin".into(),
                            name: NAME.into(),
                            endpoint: self.endpoint.display().to_string(),
                            versions: vec!["1.0.0".into()],
                        });
                    }
                    "NodeGetInfo" => {
                        let segments = BTreeMap::from([("example.com/zone".to_owned(), "a".to_owned())]);
                        return server::encode_response(&NodeGetInfoResponse {
                            node_id: "node-7".into(),
                            max_volumes_per_node: self.max_volumes.load(Ordering::Relaxed),
                            accessible_topology: Some(Segments { segments }),
                        });
                    }
                    "NodeGetCapabilities" => {
                        // STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME.
                        let capabilities = [1, 2, 3].map(|kind| Capability { rpc: Some(Kind { kind }) }).into();
                        return server::encode_response(&CapabilitiesResponse { capabilities });
                    }
                    "NotifyRegistrationStatus" => return server::encode_response(&Empty {}),
                    _ => {}
                }
                let volume = server::decode_request::<AnyRequest>(message.clone())?.volume_id;
                self.calls.send_modify(|calls| calls.push(format!("{method} {volume}")));
                let behavior = {
                    let behaviors = self.behaviors.lock();
                    behaviors.get(method).or_else(|| behaviors.get(&volume)).cloned()
                };
                match behavior {
                    Some(Behavior::Hangs) => std::future::pending().await,
                    Some(Behavior::Fails(code, text)) => Err(Status::new(code, text)),
                    None => self.work(method, message),
                }
            }

            fn work(&self, method: &str, message: Bytes) -> Result<Bytes, Status> {
                match method {
                    "NodePublishVolume" => {
                        let request: NodePublishVolumeRequest = server::decode_request(message)?;
                        std::fs::create_dir_all(&request.target_path).unwrap();
                        *self.published.lock() = Some(request);
                    }
                    "NodeUnpublishVolume" => {
                        let request: NodeUnpublishVolumeRequest = server::decode_request(message)?;
                        drop(std::fs::remove_dir(request.target_path));
                    }
                    "NodeStageVolume" | "NodeUnstageVolume" | "NodeExpandVolume" => {}
                    "NodeGetVolumeStats" => {
                        let condition =
                            VolumeCondition { abnormal: self.abnormal.load(Ordering::Relaxed), message: "worn".into() };
                        return server::encode_response(&NodeGetVolumeStatsResponse {
                            volume_condition: Some(condition),
                        });
                    }
                    other => return Err(server::unknown_method(other)),
                }
                server::encode_response(&Empty {})
            }
        }
    }
}
