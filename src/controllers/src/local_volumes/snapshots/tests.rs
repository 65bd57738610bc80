//! Snapshots of local volumes, against an API that is made up.

use client::Informers;
use client::testing::FakeApi;
use k8s_openapi::api::core::v1::Event;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::Config;

/// Nobody else runs a snapshot-controller.
fn alone() -> Relief {
    watch::channel(false).1
}

#[tokio::test]
async fn a_snapshot_stays_until_the_claims_that_begin_with_it_have_their_files() {
    let fake = FakeApi::new();
    let owner = json!({"namespace": "ns", "name": "s", "uid": "u"});
    let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "volumeSnapshotRef": owner});
    let stored = json!({"metadata": {"name": "snapcontent-u", "finalizers": [FINALIZER]}, "spec": spec});
    fake.put(&content(stored)).unwrap();
    let meta = json!({"name": "s", "namespace": "ns", "uid": "u", "finalizers": [FINALIZER]});
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
    let snapshot: VolumeSnapshot = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
    fake.put(&snapshot).unwrap();
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    let spec = json!({"dataSource": source, "volumeName": "pv"});
    let claim = json!({"metadata": {"name": "new", "namespace": "ns", "uid": "c"}, "spec": spec});
    fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
    let volume = |notes: Value| -> PersistentVolume {
        let owner = json!({"namespace": "ns", "name": "new", "uid": "c"});
        let object = json!({"metadata": {"name": "pv", "annotations": notes}, "spec": {"claimRef": owner}});
        serde_json::from_value(object).unwrap()
    };
    fake.put(&volume(json!({}))).unwrap();
    fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
    start_now(&context, alone(), context.recorder(PROVISIONER));
    let is_told = |event: &Event| event.reason.as_deref() == Some("SnapshotDeletePending");
    fake.wait_for(|fake| fake.list::<Event>().into_iter().find(is_told)).await.expect("it waits");
    // No node holds its files here, so that it may be gone at once.
    let goes = |fake: &FakeApi| {
        let content = fake.get::<VolumeSnapshotContent>("", "snapcontent-u");
        content.is_none_or(|content| content.metadata.deletion_timestamp.is_some()).then_some(())
    };
    assert!(goes(&fake).is_none());
    fake.put(&volume(json!({SIZE: "1Gi"}))).unwrap();
    fake.wait_for(goes).await.expect("it goes");
}

/// A claim with a volume that a pod has used.
fn put_volume(fake: &FakeApi) {
    let notes = json!({objects::local_volumes::PROVISIONED_BY: PROVISIONER, SIZE: "1Gi"});
    let spec = json!({"local": {"path": "/v/pv"}, "claimRef": {"namespace": "ns", "name": "data", "uid": "c"}});
    let volume = json!({"metadata": {"name": "pv", "annotations": notes}, "spec": spec});
    fake.put(&serde_json::from_value::<PersistentVolume>(volume).unwrap()).unwrap();
    let claim = json!({"metadata": {"name": "data", "namespace": "ns", "uid": "c"}, "spec": {"volumeName": "pv"}});
    fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
}

fn put_class(fake: &FakeApi) {
    let class = json!({"metadata": {"name": "c", "annotations": {DEFAULT_CLASS: "true"}}, "driver": PROVISIONER});
    fake.put(&serde_json::from_value::<VolumeSnapshotClass>(class).unwrap()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_was_there_before_its_class_is_taken() {
    let fake = FakeApi::new();
    put_volume(&fake);
    let meta = json!({"name": "s", "namespace": "ns", "uid": "s", "finalizers": [FINALIZER]});
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
    let snapshot: VolumeSnapshot = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
    fake.put(&snapshot).unwrap();
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
    start_now(&context, alone(), context.recorder(PROVISIONER));
    let taken = |fake: &FakeApi| fake.get::<VolumeSnapshotContent>("", "snapcontent-s");
    // The paused clock runs out only when the controller has nothing left to do.
    assert!(fake.wait_for(taken).await.is_none(), "it has no class");
    put_class(&fake);
    fake.wait_for(taken).await.expect("it is taken");
}

#[tokio::test]
async fn a_snapshot_whose_files_are_gone_is_not_taken_again() {
    let fake = FakeApi::new();
    put_volume(&fake);
    put_class(&fake);
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
    let all = Snapshots::new(&context, alone(), context.recorder(PROVISIONER));
    let Readers { claims, volumes } = &all.readers;
    tokio::join!(all.classes.synced(), claims.synced(), volumes.synced(), all.contents.synced());
    for (name, status) in [("lost", json!({"creationTime": "2026-01-01T00:00:00Z"})), ("new", json!({}))] {
        let meta = json!({"name": name, "namespace": "ns", "uid": name, "finalizers": [FINALIZER]});
        let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
        let snapshot = json!({"metadata": meta, "spec": spec, "status": status});
        fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
        assert!(all.snapshots.until("ns", name, |_| true).await);
        all.reconcile(ObjectKey::new("ns", name)).await.unwrap();
        let content = fake.get::<VolumeSnapshotContent>("", &format!("snapcontent-{name}"));
        assert_eq!(content.is_some(), name == "new", "{name}");
    }
}

fn content(value: Value) -> VolumeSnapshotContent {
    serde_json::from_value(value).unwrap()
}

#[test]
fn a_snapshot_is_told_what_has_become_of_it_and_only_once() {
    let content = content(json!({"metadata": {"name": "c"},
        "status": {"readyToUse": true, "restoreSize": 1024, "creationTime": 1_700_000_000_000_000_000_i64}}));
    let mut snapshot = VolumeSnapshot::default();
    let told = news(&snapshot, &content).unwrap();
    assert_eq!((told["restoreSize"].as_str(), told["readyToUse"].as_bool()), (Some("1024"), Some(true)));
    assert_eq!(told["creationTime"], "2023-11-14T22:13:20Z");
    snapshot.status = serde_json::from_value(told).unwrap();
    assert_eq!(news(&snapshot, &content), None);
    let status = snapshot.status.as_mut().unwrap();
    status.error = serde_json::from_value(json!({"message": "by somebody else"})).unwrap();
    assert_eq!(news(&snapshot, &content), None, "he would write it again");
}

#[test]
fn another_drivers_volumes_are_left_to_it_unless_somebody_insists() {
    let mut snapshot = VolumeSnapshot::default();
    assert!(foreign(&snapshot).is_ok_and(|content| content.is_none()));
    snapshot.spec.volume_snapshot_class_name = Some("local-path".to_owned());
    assert!(foreign(&snapshot).is_err());
}

#[tokio::test]
async fn a_content_that_is_deleted_first_keeps_its_data_for_the_snapshot() {
    let fake = FakeApi::new();
    let owner = json!({"namespace": "ns", "name": "s", "uid": "u"});
    let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "volumeSnapshotRef": owner});
    let meta = json!({"name": "snapcontent-u", "finalizers": [HOLDS_CONTENT, FINALIZER]});
    fake.put(&content(json!({"metadata": meta, "spec": spec}))).unwrap();
    let meta = json!({"name": "s", "namespace": "ns", "uid": "u", "finalizers": [FINALIZER]});
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
    let snapshot: VolumeSnapshot = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
    fake.put(&snapshot).unwrap();
    fake.delete::<VolumeSnapshotContent>("", "snapcontent-u").unwrap();
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
    let informers = &context.informers;
    let readers = Readers { claims: informers.of(), volumes: informers.of() };
    let (snapshots, contents, nodes) = (informers.of(), informers.of(), informers.of());
    let all = Contents { context: context.clone(), snapshots, contents, readers, nodes, orphaned: Orphaned::default() };
    tokio::join!(all.snapshots.synced(), all.contents.synced(), all.nodes.synced(), all.readers.claims.synced());
    let key = ObjectKey::new("", "snapcontent-u");
    all.reconcile(key.clone()).await.unwrap();
    let kept = fake.get::<VolumeSnapshotContent>("", "snapcontent-u").expect("its snapshot is there");
    assert!(!awaits_removal(&kept.metadata), "no node removes the data");
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "s"});
    let claim = json!({"metadata": {"name": "new", "namespace": "ns", "uid": "c"}, "spec": {"dataSource": source}});
    fake.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
    assert!(all.readers.claims.until("ns", "new", |_| true).await);
    fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
    assert!(all.snapshots.until("ns", "s", |own| own.metadata.deletion_timestamp.is_some()).await);
    all.reconcile(key.clone()).await.unwrap();
    let kept = fake.get::<VolumeSnapshotContent>("", "snapcontent-u").expect("a claim waits for its first consumer");
    assert!(!awaits_removal(&kept.metadata), "it is still to begin with the data");
    fake.delete::<PersistentVolumeClaim>("ns", "new").unwrap();
    let mut claims = all.readers.claims.subscribe();
    while all.readers.claims.get("ns", "new").is_some() {
        claims.next().await;
    }
    all.reconcile(key).await.unwrap();
    let left = fake.get::<VolumeSnapshotContent>("", "snapcontent-u").expect("its data is there");
    assert!(awaits_removal(&left.metadata), "the node's turn");
}

#[tokio::test]
async fn a_snapshot_without_its_finalizer_leaves_no_data_behind() {
    let fake = FakeApi::new();
    let put = |name: &str| {
        let owner = json!({"namespace": "ns", "name": name, "uid": name});
        let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "volumeSnapshotRef": owner});
        let meta = json!({"name": format!("snapcontent-{name}"), "finalizers": [HOLDS_CONTENT, FINALIZER]});
        fake.put(&content(json!({"metadata": meta, "spec": spec}))).unwrap();
    };
    ["s", "restored"].into_iter().for_each(put);
    let spec = json!({"source": {"persistentVolumeClaimName": "data"}});
    let snapshot = json!({"metadata": {"name": "s", "namespace": "ns", "uid": "s"}, "spec": spec});
    fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
    let all = Snapshots::new(&context, alone(), context.recorder(PROVISIONER));
    start_contents(&context, &all);
    assert!(all.snapshots.until("ns", "s", |_| true).await);
    fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
    let none = |fake: &FakeApi| fake.get::<VolumeSnapshotContent>("", "snapcontent-s").is_none().then_some(());
    fake.wait_for(none).await.expect("the data goes");
    assert!(fake.get::<VolumeSnapshotContent>("", "snapcontent-restored").is_some(), "its snapshot is to come");
}

#[tokio::test]
async fn a_content_that_was_there_before_goes_with_its_snapshot() {
    let fake = FakeApi::new();
    let source = json!({"snapshotHandle": "gone:/v/.snapshots/s"});
    let owner = json!({"namespace": "ns", "name": "s"});
    let spec = json!({"driver": PROVISIONER, "deletionPolicy": "Delete", "source": source, "volumeSnapshotRef": owner});
    fake.put(&content(json!({"metadata": {"name": "old"}, "spec": spec}))).unwrap();
    let spec = json!({"source": {"volumeSnapshotContentName": "old"}});
    let snapshot = json!({"metadata": {"name": "s", "namespace": "ns", "uid": "u"}, "spec": spec});
    fake.put(&serde_json::from_value::<VolumeSnapshot>(snapshot).unwrap()).unwrap();
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
    start_now(&context, alone(), context.recorder(PROVISIONER));
    let bound = |fake: &FakeApi| fake.get::<VolumeSnapshot>("ns", "s").filter(|own| own.status.is_some());
    fake.wait_for(bound).await.expect("it is bound");
    fake.delete::<VolumeSnapshot>("ns", "s").unwrap();
    let none = |fake: &FakeApi| fake.list::<VolumeSnapshotContent>().is_empty().then_some(());
    fake.wait_for(none).await.expect("its node is no more, and keeps nothing");
    let none = |fake: &FakeApi| fake.list::<VolumeSnapshot>().is_empty().then_some(());
    fake.wait_for(none).await.expect("nothing holds it");
}

#[test]
fn kept_data_and_that_of_lost_nodes_hold_no_content_up() {
    let going = |policy: &str, finalizers: &[&str]| {
        let metadata = json!({"finalizers": finalizers, "deletionTimestamp": "2026-01-01T00:00:00Z"});
        content(json!({"metadata": metadata, "spec": {"deletionPolicy": policy}}))
    };
    assert_eq!(amend(&going("Delete", &[FINALIZER]), true, false), None);
    assert_eq!(amend(&going("Delete", &[FINALIZER]), false, false), Some(json!({"finalizers": []})));
    assert_eq!(amend(&going("Retain", &[FINALIZER]), true, false), Some(json!({"finalizers": []})));
    let held = going("Retain", &[HOLDS_CONTENT, FINALIZER]);
    assert_eq!(amend(&held, true, true), None);
    assert_eq!(amend(&held, true, false), Some(json!({"finalizers": [FINALIZER]})));
    // The data is gone.
    assert_eq!(amend(&going("Delete", &[HOLDS_CONTENT, "a/b"]), true, true), Some(json!({"finalizers": ["a/b"]})));
    assert_eq!(amend(&going("Delete", &["a/b"]), true, false), None);
    let known = content(json!({"metadata": {}, "spec": {"source": {"snapshotHandle": "n1:/v/.snapshots/s"}}}));
    let amended = amend(&known, true, false).unwrap();
    assert_eq!(amended["annotations"][FOLDER], "/v/.snapshots/s");
    assert_eq!(amended["finalizers"], json!([HOLDS_CONTENT, FINALIZER]));
}
