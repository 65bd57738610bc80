//! Volumes of a driver that behaves, hangs, refuses, and outlives rk. The control plane is an API server in memory.

mod stand_in;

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

use self::stand_in::{Driver, Mood, NAME};
use super::{Csi, Wanted, place};
use crate::config::NodeConfig;
use crate::devices::Devices;
use crate::devices::claims::Claims;
use crate::plugins::grpc::Code;
use crate::plugins::{self, Handlers};
use crate::volumes::VolumeError;
use crate::volumes::references::References;

const NODE: &str = "n";

/// A machine and its cluster, which outlive rk.
struct Host {
    fake: FakeApi,
    folder: tempfile::TempDir,
}

/// One life of rk.
struct Rk {
    csi: Arc<Csi>,
    _informers: Informers,
    _registry: AbortOnDropHandle<()>,
}

impl Host {
    fn new(rules: Value) -> Host {
        let fake = FakeApi::new();
        fake.put(&from_value::<Node>(json!({"metadata": {"name": NODE}})).unwrap()).unwrap();
        fake.put(&from_value::<CSIDriver>(json!({"metadata": {"name": NAME}, "spec": rules})).unwrap()).unwrap();
        Host { fake, folder: tempfile::tempdir().unwrap() }
    }

    fn start(&self) -> Rk {
        let client = self.fake.client();
        let events = EventRecorder::new(client.clone(), "kubelet", NODE);
        let informers = Informers::new(client.clone());
        let csi = Csi::open(client.clone(), events, &informers, NODE, self.folder.path(), Arc::default());
        let config = NodeConfig { root: self.folder.path().join("agent"), ..NodeConfig::default() };
        let devices = Arc::new(Devices::open(&config));
        let gpus = gpu::Gpus::watch(gpu::Settings { root: self.folder.path().to_owned(), ..Default::default() });
        let claims = Claims::open(&config, client, devices.clone(), gpus);
        let handlers = Handlers { csi: csi.clone(), devices, claims };
        let registry = tokio::spawn(plugins::run(handlers, self.folder.path().join("plugins_registry")));
        Rk { csi, _informers: informers, _registry: AbortOnDropHandle::new(registry) }
    }

    fn records(&self, pod: &str) -> bool {
        self.folder.path().join("pods").join(pod).exists()
    }
}

fn pod(uid: &str) -> Pod {
    from_value(json!({"metadata": {"name": uid, "namespace": "ns", "uid": uid}})).unwrap()
}

/// A persistent volume, with the handle for a name.
fn volume(handle: &str) -> Wanted {
    let claim = from_value(json!({"metadata": {"name": "data", "namespace": "ns"}})).unwrap();
    let bound = json!({"metadata": {"name": handle}, "spec": {"accessModes": ["ReadWriteMany"],
        "csi": {"driver": NAME, "volumeHandle": handle, "volumeAttributes": {"size": "small"}}}});
    Wanted::persistent("v", false, &claim, &from_value(bound).unwrap()).unwrap()
}

fn unattached() -> Value {
    json!({"attachRequired": false})
}

#[tokio::test]
async fn a_driver_is_known_for_as_long_as_its_socket_is_there() {
    let host = Host::new(unattached());
    let _rk = host.start();
    let driver = Driver::start(host.folder.path());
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
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    let path = rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    assert_eq!(path, host.folder.path().join("pods/1/volumes/kubernetes.io~csi/h/mount"));
    assert!(path.is_dir());
    rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
    // A worker that adopts its pod goes through the same again.
    rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
    let request = driver.seen.published.lock().unwrap().clone().unwrap();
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
async fn what_a_killed_rk_had_begun_the_next_one_undoes() {
    let host = Host::new(unattached());
    let driver = Driver::start(host.folder.path());
    for (step, killed_in) in ["NodeStageVolume", "NodePublishVolume"].into_iter().enumerate() {
        let (uid, handle) = (format!("pod-{step}"), format!("h{step}"));
        driver.becomes(killed_in, Some(Mood::Hangs));
        let rk = host.start();
        let (csi, wanted, owner) = (rk.csi.clone(), volume(&handle), pod(&uid));
        let begun = AbortOnDropHandle::new(tokio::spawn(async move { csi.set_up(&owner, wanted).await.is_ok() }));
        driver.called(&format!("{killed_in} {handle}")).await;
        drop((begun, rk));
        driver.becomes(killed_in, None);
        let rk = host.start();
        assert!(host.records(&uid));
        rk.csi.sweep(&Default::default());
        driver.called(&format!("NodeUnstageVolume {handle}")).await;
        rk.csi.tear_down(&uid).await;
        assert!(!host.records(&uid), "{killed_in}");
    }
}

#[tokio::test]
async fn a_volume_that_hangs_holds_up_its_own_pod_alone() {
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    driver.becomes("slow", Some(Mood::Hangs));
    let csi = rk.csi.clone();
    let _slow =
        AbortOnDropHandle::new(tokio::spawn(async move { csi.set_up(&pod("1"), volume("slow")).await.is_ok() }));
    driver.called("NodeStageVolume slow").await;
    rk.csi.set_up(&pod("2"), volume("fast")).await.unwrap();
    rk.csi.tear_down("2").await;
}

#[tokio::test]
async fn a_refusal_is_told_in_the_drivers_words_and_tried_again() {
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    driver.becomes("NodePublishVolume", Some(Mood::Refuses(Code::INTERNAL, "no room")));
    let refused = rk.csi.set_up(&pod("1"), volume("h")).await.unwrap_err().told();
    assert_eq!(refused, "MountVolume.SetUp failed for volume \"h\" : rpc error: code = Internal desc = no room");
    driver.becomes("NodePublishVolume", None);
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    // A driver that has forgotten the volume has nothing to take away.
    driver.becomes("NodeUnstageVolume", Some(Mood::Refuses(Code::NOT_FOUND, "what volume?")));
    rk.csi.tear_down("1").await;
    assert!(!host.records("1"));
    let staged = driver.calls().iter().filter(|call| *call == "NodeStageVolume h").count();
    assert_eq!(staged, 1);
}

#[tokio::test]
async fn a_pod_that_its_driver_does_not_let_go_says_so() {
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    driver.becomes("NodeUnpublishVolume", Some(Mood::Refuses(Code::INTERNAL, "busy")));
    let csi = rk.csi.clone();
    let _ending = AbortOnDropHandle::new(tokio::spawn(async move { csi.tear_down("1").await }));
    let is_it = |event: &Event| event.reason.as_deref() == Some("FailedUnmount");
    let told = |fake: &FakeApi| fake.list::<Event>().into_iter().find(is_it)?.message;
    let text = host.fake.wait_for(told).await.expect("an event");
    assert!(text.ends_with("rpc error: code = Internal desc = busy"), "{text}");
}

#[tokio::test]
async fn a_driver_that_refuses_to_stage_has_nothing_to_undo() {
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    driver.becomes("NodeStageVolume", Some(Mood::Refuses(Code::INVALID_ARGUMENT, "no such disk")));
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap_err();
    rk.csi.tear_down("1").await;
    assert!(!driver.calls().contains(&"NodeUnstageVolume h".to_owned()));
    // Of one that was cut off, nobody knows.
    driver.becomes("NodeStageVolume", Some(Mood::Refuses(Code::UNAVAILABLE, "shutting down")));
    rk.csi.set_up(&pod("2"), volume("h")).await.unwrap_err();
    rk.csi.tear_down("2").await;
    assert!(driver.calls().contains(&"NodeUnstageVolume h".to_owned()));
}

#[tokio::test]
async fn a_volume_that_stays_staged_holds_up_no_pod_and_is_staged_anew() {
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    driver.becomes("NodeUnstageVolume", Some(Mood::Refuses(Code::INTERNAL, "busy")));
    rk.csi.tear_down("1").await;
    assert!(!host.records("1"));
    rk.csi.set_up(&pod("2"), volume("h")).await.unwrap();
    rk.csi.tear_down("2").await;
    let staged = driver.calls().iter().filter(|call| *call == "NodeStageVolume h").count();
    assert_eq!(staged, 2, "{:?}", driver.calls());
}

#[tokio::test]
async fn a_staged_volume_without_a_pod_is_put_away() {
    let host = Host::new(unattached());
    let (record, places) = (volume("h").record(NODE, true), place::Places::new(host.folder.path().to_owned()));
    record.write(&places.stage(&record, false).record).unwrap();
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    // Until then nobody may detach it.
    assert_eq!(rk.csi.in_use(), [unique_name(NAME, "h")]);
    rk.csi.sweep(&Default::default());
    driver.called("NodeUnstageVolume h").await;
}

#[tokio::test]
async fn a_staged_volume_that_a_pod_has_taken_over_is_in_use_for_that_pod_alone() {
    let host = Host::new(unattached());
    let (record, places) = (volume("h").record(NODE, true), place::Places::new(host.folder.path().to_owned()));
    record.write(&places.stage(&record, false).record).unwrap();
    let (rk, _driver) = (host.start(), Driver::start(host.folder.path()));
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    rk.csi.sweep(&["1".to_owned()].into());
    assert!(rk.csi.in_use().is_empty(), "its pod needs no attachment");
}

#[tokio::test]
async fn a_volume_that_needs_no_attachment_any_more_is_not_in_use() {
    let host = Host::new(json!({}));
    let (rk, _driver) = (host.start(), Driver::start(host.folder.path()));
    let mut in_use = rk.csi.in_use_changes();
    let csi = rk.csi.clone();
    let waiting = AbortOnDropHandle::new(tokio::spawn(async move { csi.set_up(&pod("1"), volume("h")).await.is_ok() }));
    in_use.wait_for(|all| !all.is_empty()).await.unwrap();
    drop(waiting);
    host.fake
        .put(&from_value::<CSIDriver>(json!({"metadata": {"name": NAME}, "spec": unattached()})).unwrap())
        .unwrap();
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    assert!(rk.csi.in_use().is_empty());
}

#[tokio::test]
async fn the_nodes_entry_of_a_driver_is_kept_current_when_the_driver_asks_for_that() {
    let host = Host::new(json!({"nodeAllocatableUpdatePeriodSeconds": 1}));
    let (_rk, driver) = (host.start(), Driver::start(host.folder.path()));
    let count = |fake: &FakeApi, wanted: i32| {
        let object = fake.get::<CSINode>("", NODE)?;
        let entry = object.spec.drivers.into_iter().find(|entry| entry.name == NAME)?;
        (entry.allocatable?.count == Some(wanted)).then_some(())
    };
    host.fake.wait_for(|fake| count(fake, 5)).await.unwrap();
    driver.seen.most.store(3, Ordering::Relaxed);
    host.fake.wait_for(|fake| count(fake, 3)).await.unwrap();
}

#[tokio::test]
async fn a_volume_is_mounted_after_it_was_attached() {
    let host = Host::new(json!({"podInfoOnMount": true}));
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    let unique = unique_name(NAME, "h");
    let mut in_use = rk.csi.in_use_changes();
    let csi = rk.csi.clone();
    let waiting = tokio::spawn(async move { csi.set_up(&pod("1"), volume("h")).await.is_ok() });
    // The node says so in its status, and the control plane attaches.
    in_use.wait_for(|all| all.contains_key(&unique)).await.unwrap();
    assert!(driver.calls().is_empty());
    attach(&host.fake, "first");
    assert!(waiting.await.unwrap());
    let request = driver.seen.published.lock().unwrap().clone().unwrap();
    assert_eq!(request.publish_context["disk"], "sdx");
    assert_eq!(request.volume_context["csi.storage.k8s.io/pod.name"], "1");
    // The next life of rk knows that the volume must stay attached.
    assert_eq!(host.start().csi.in_use(), [unique.as_str()]);
    rk.csi.tear_down("1").await;
    assert!(rk.csi.in_use().is_empty());
}

/// What the control plane says when it has attached the volume `h` to the node.
fn attach(fake: &FakeApi, uid: &str) {
    let unique = unique_name(NAME, "h");
    let attachment = json!({"metadata": {"name": attachment_name(NAME, "h", NODE), "uid": uid},
        "spec": {"attacher": NAME, "nodeName": NODE, "source": {"persistentVolumeName": "h"}},
        "status": {"attached": true, "attachmentMetadata": {"disk": "sdx"}}});
    fake.put(&from_value::<VolumeAttachment>(attachment).unwrap()).unwrap();
    let mut node = fake.get::<Node>("", NODE).unwrap();
    node.status =
        from_value(json!({"volumesInUse": [unique], "volumesAttached": [{"name": unique, "devicePath": ""}]})).unwrap();
    fake.put(&node).unwrap();
}

#[tokio::test]
async fn a_volume_that_was_detached_by_force_is_staged_anew_when_its_former_pod_has_ended() {
    let host = Host::new(json!({}));
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    attach(&host.fake, "first");
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    attach(&host.fake, "second");
    let refused = rk.csi.set_up(&pod("2"), volume("h")).await.unwrap_err().told();
    assert!(refused.ends_with("which must end first"), "{refused}");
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
async fn a_volume_grows_as_soon_as_its_claim_says_that_it_may() {
    let host = Host::new(unattached());
    let (rk, _driver) = (host.start(), Driver::start(host.folder.path()));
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
    let references = References::new(host.fake.client(), None, CancellationToken::new());
    let (csi, news) = (rk.csi.clone(), Arc::default());
    let _seen = references.hold::<PersistentVolumeClaim>("persistentvolumeclaims", "ns", "data", &news);
    let _upkeep = AbortOnDropHandle::new(tokio::spawn(async move { csi.upkeep(&references).await }));
    // The claim is known as it was, so what follows is a change.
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
async fn a_volume_that_is_ill_is_told_of_though_nobody_asks() {
    let host = Host::new(unattached());
    let (rk, driver) = (host.start(), Driver::start(host.folder.path()));
    rk.csi.set_up(&pod("1"), volume("h")).await.unwrap();
    let mount = rk.csi.mounts.borrow().values().next().unwrap().clone();
    assert!(rk.csi.needs_care(&mount));
    driver.seen.ill.store(true, Ordering::Relaxed);
    rk.csi.care(&mount).await;
    let is_it = |event: &Event| event.reason.as_deref() == Some("VolumeConditionAbnormal");
    let told = |fake: &FakeApi| fake.list::<Event>().into_iter().find(is_it)?.message;
    assert_eq!(host.fake.wait_for(told).await.as_deref(), Some("Volume v: worn"));
    // Whoever wants to know does not ask the driver again.
    assert_eq!(rk.csi.usage("1").await[0].abnormal, Some(true));
    let asked = driver.calls().iter().filter(|call| *call == "NodeGetVolumeStats h").count();
    assert_eq!(asked, 1);
}

#[tokio::test]
async fn a_pod_fails_whose_volume_the_node_has_no_room_for() {
    let host = Host::new(json!({"nodeAllocatableUpdatePeriodSeconds": 10}));
    let (rk, _driver) = (host.start(), Driver::start(host.folder.path()));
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
    let verdict = refused.verdict().expect("no other attempt");
    assert_eq!(verdict.reason, "VolumeAttachmentLimitExceeded");
    assert!(verdict.message.starts_with("Node has reached its volume attachment limit"), "{}", verdict.message);
}
