//! PersistentVolumes as a database uses them: data outlives the pod and rk, can be snapshotted and cloned, and is
//! deleted with its PVC. A restore of an older datastore deletes none of it.

use nix::sys::signal::Signal;
use rk_tests::kubectl::Kubectl;
use rk_tests::process::{check, output};
use rk_tests::{Cluster, need};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const WAIT: &str = "--timeout=60s";

/// A workload that counts its starts in its volume.
const DATABASE: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: rk.local/busybox:test
        imagePullPolicy: Never
        command: [sh, -c, "echo start >> /data/log; exec tail -f /dev/null"]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
"#;

const SNAPSHOT: &str = r"
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: before}
spec: {source: {persistentVolumeClaimName: data-db-0}}
";

const COPY: &str = r"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: copy}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Mi}}
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: before}
---
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  restartPolicy: Never
  containers:
  - name: main
    image: rk.local/busybox:test
    imagePullPolicy: Never
    command: [cat, /data/log]
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: copy}}]
";

fn has_started(kubectl: &Kubectl<'_>, times: usize) {
    let read = ["exec", "db-0", "--", "cat", "/data/log"];
    kubectl.until(TIMEOUT, &read, |text| text == "start\n".repeat(times));
}

fn create(kubectl: &Kubectl<'_>, object: &Value) {
    kubectl.ok_with(&["create", "-f", "-"], &object.to_string());
}

fn patch(kubectl: &Kubectl<'_>, object: &str, patch: &Value) {
    kubectl.ok(&["patch", object, "--type=merge", "-p", &patch.to_string()]);
}

fn wait_for(kubectl: &Kubectl<'_>, object: &str, field: &str, value: &str) {
    kubectl.until(TIMEOUT, &["get", object, &format!("-o=jsonpath={{{field}}}")], |text| text == value);
}

fn wait_for_event(kubectl: &Kubectl<'_>, part: &str) {
    kubectl.until(TIMEOUT, &["get", "events", "-o=jsonpath={.items[*].message}"], |text| text.contains(part));
}

fn create_clone(kubectl: &Kubectl<'_>, name: &str, source: &str) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}},
        "dataSource": {"kind": "PersistentVolumeClaim", "name": source}});
    create(
        kubectl,
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}),
    );
}

struct Volume {
    /// `pv/NAME`.
    object: String,
    dir: PathBuf,
}

/// Waits until the PVC is Bound.
fn bound_volume(kubectl: &Kubectl<'_>, claim: &str) -> Volume {
    wait_for(kubectl, &format!("pvc/{claim}"), ".status.phase", "Bound");
    let object = kubectl.ok(&["get", "pvc", claim, "-o=jsonpath=pv/{.spec.volumeName}"]);
    let dir = kubectl.ok(&["get", &object, "-o=jsonpath={.spec.local.path}"]).into();
    Volume { object, dir }
}

fn clone_database(kubectl: &Kubectl<'_>, name: &str) -> Volume {
    create_clone(kubectl, name, "data-db-0");
    bound_volume(kubectl, name)
}

fn read_log(dir: &Path) -> String {
    fs::read_to_string(dir.join("log")).expect("read the volume's file")
}

/// Returns the snapshot's directory.
fn take_volume_snapshot(kubectl: &Kubectl<'_>, name: &str, storage: &Path) -> PathBuf {
    let object = format!("volumesnapshot/{name}");
    kubectl.ok_with(&["apply", "-f", "-"], &SNAPSHOT.replace("before", name));
    wait_for(kubectl, &object, ".status.readyToUse", "true");
    storage.join(kubectl.ok(&["get", &object, "-o=jsonpath=.snapshots/{.status.boundVolumeSnapshotContentName}"]))
}

fn a_custom_teardown_keeps_the_data(kubectl: &Kubectl<'_>) {
    let set_teardown = |script: &str| {
        let patch = json!({"data": {"teardown": script}}).to_string();
        kubectl.ok(&["patch", "-n=kube-system", "configmap/local-path-config", "-p", &patch]);
    };
    set_teardown("mv $VOL_DIR /archive");
    let released = clone_database(kubectl, "released");
    let deleted = clone_database(kubectl, "deleted");
    wait_for_event(kubectl, "local-path-config: teardown");

    kubectl.ok(&["delete", "pvc/released", &deleted.object, "pvc/deleted", WAIT]);
    wait_for(kubectl, &released.object, ".spec.persistentVolumeReclaimPolicy", "Retain");
    wait_for_event(kubectl, "does not run the custom teardown");
    assert_eq!(read_log(&released.dir), read_log(&deleted.dir));

    fs::remove_dir_all(&deleted.dir).expect("delete the leftover");
    patch(kubectl, &released.object, &json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}));
    kubectl.until(TIMEOUT, &["get", "pv", "-o=name"], |text| text.lines().count() == 2);
    set_teardown("#!/bin/sh\nset -eu\nrm -rf \"${VOL_DIR}\"");
}

/// `helm uninstall` of a snapshot controller deletes the CRD.
fn the_snapshot_class_returns_with_its_crd(cluster: &mut Cluster) {
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "crd/volumesnapshotclasses.snapshot.storage.k8s.io", WAIT]));

    cluster.server.stop(Signal::SIGKILL);
    cluster.server.start();
    cluster.api_answers();

    let get_classes = ["get", "volumesnapshotclasses", "-o=jsonpath={.items[*].driver}"];
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &get_classes, |text| text == "rancher.io/local-path"));
}

#[test]
fn data_survives_pod_and_rk_restarts_and_is_deleted_with_its_pvc() {
    if !need::met("data_survives_pod_and_rk_restarts_and_is_deleted_with_its_pvc", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::ready();
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], DATABASE);
        has_started(kubectl, 1);
    });
    cluster.server.stop(Signal::SIGKILL);
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let other_disk = cluster.server.folder.join("other-disk");
    cluster.kubectl(|kubectl| {
        has_started(kubectl, 1);

        // From here on, the volume's directory is a link.
        let dir = bound_volume(kubectl, "data-db-0").dir;
        fs::rename(&dir, &other_disk).expect("move the volume");
        std::os::unix::fs::symlink(&other_disk, &dir).expect("create the link");
        kubectl.ok(&["delete", "pod", "db-0", WAIT]);
        has_started(kubectl, 2);

        kubectl.ok_with(&["apply", "-f", "-"], SNAPSHOT);
        let ready = "-o=jsonpath={.status.readyToUse} {.spec.volumeSnapshotClassName}";
        kubectl.until(TIMEOUT, &["get", "volumesnapshot", "before", ready], |text| text == "true local-path");
        kubectl.ok(&["delete", "pod", "db-0", WAIT]);
        has_started(kubectl, 3);
        kubectl.ok_with(&["apply", "-f", "-"], COPY);
        kubectl.until(TIMEOUT, &["logs", "reader"], |text| text == "start\nstart\n");
        a_custom_teardown_keeps_the_data(kubectl);

        kubectl.ok(&["delete", "statefulset/db", "pod/reader", "volumesnapshot/before", WAIT]);
        kubectl.ok(&["delete", "persistentvolumeclaims", "--all", WAIT]);
        kubectl.until(TIMEOUT, &["get", "persistentvolumes", "-o=name"], str::is_empty);
    });
    let storage = cluster.server.data_dir().join("storage");
    let names = storage.read_dir().expect("read the folder of volumes").flatten().map(|entry| entry.file_name());
    let left: Vec<_> = names.filter(|name| !name.to_string_lossy().starts_with('.')).collect();
    assert!(left.is_empty(), "{left:?}");
    assert_eq!(read_log(&other_disk), "start\n".repeat(3));

    the_snapshot_class_returns_with_its_crd(&mut cluster);
}

fn replicated_volume() -> Value {
    let replicas = ["a", "b"].map(|node| json!({"node": node, "state": "Current"}));
    let record = json!({"name": "v", "directory": "/none", "port": 17000, "bytes": 1 << 30, "deviceBytes": 1 << 30,
        "epoch": 1, "primary": null, "formatted": true, "replicas": replicas});
    json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": "replicated", "annotations": {"rk.io/replication": record.to_string()}},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/none"}}})
}

/// The database, with a pod that stops only when its volume has the file `exit`.
fn slow_database() -> String {
    let patient = DATABASE.replace("Seconds: 1", "Seconds: 600");
    patient.replace("exec tail -f /dev/null", "until [ -e /data/exit ]; do sleep 0.2; done")
}

fn is_recovering(kubectl: &Kubectl<'_>) -> bool {
    let record = kubectl.ok(&["get", "pv/replicated", r"-o=jsonpath={.metadata.annotations.rk\.io/replication}"]);
    record.contains(r#""recovery":"Waiting""#)
}

#[test]
fn restore_of_an_older_snapshot_keeps_newer_volume_data() {
    if !need::met("restore_of_an_older_snapshot_keeps_newer_volume_data", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::ready();
    let storage = cluster.server.data_dir().join("storage");
    let no_finalizers = json!({"metadata": {"finalizers": null}});

    let rescued = cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], DATABASE);
        has_started(kubectl, 1);
        create(kubectl, &replicated_volume());
        create_clone(kubectl, "pending", "newer");
        create_clone(kubectl, "unused", "latest");

        let rescued = clone_database(kubectl, "rescued");
        patch(kubectl, "pvc/rescued", &json!({"metadata": {"finalizers": ["example.com/hold"]}}));
        kubectl.ok(&["delete", "pvc/rescued", "--wait=false"]);
        rescued
    });
    let deleted_snapshot = cluster.kubectl(|kubectl| take_volume_snapshot(kubectl, "deleted", &storage));
    let saved = check(&mut cluster.server.snapshot(&["save"]), None).expect("save a snapshot");
    let file = saved.split(": revision ").next().expect("the snapshot's path");

    let newer_dirs = cluster.kubectl(|kubectl| {
        patch(kubectl, &rescued.object, &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}));
        kubectl.ok(&["delete", "volumesnapshot/deleted", WAIT]);
        assert!(!is_recovering(kubectl));
        [
            clone_database(kubectl, "newer").dir,
            take_volume_snapshot(kubectl, "newer", &storage),
            bound_volume(kubectl, "pending").dir,
            rescued.dir.clone(),
        ]
    });
    let database = cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], &slow_database());
        has_started(kubectl, 2);
        bound_volume(kubectl, "data-db-0").dir
    });
    for dir in &newer_dirs {
        assert_eq!(read_log(dir), "start\n");
        fs::write(dir.join("log"), "newer").expect("write to the volume");
    }

    cluster.server.stop(Signal::SIGTERM);
    let restored = output(&mut cluster.server.snapshot(&["restore", file]), None).expect("restore the snapshot");
    let warning = String::from_utf8_lossy(&restored.stderr);
    assert!(restored.status.success() && warning.contains("rk volume ls"), "{warning}");
    cluster.server.start();
    cluster.api_answers();

    cluster.kubectl(|kubectl| {
        assert!(is_recovering(kubectl));

        // The snapshot's pod must not run beside the newer one.
        wait_for_event(kubectl, "a deleted pod still runs with this volume");
        assert_eq!(read_log(&database), "start\n".repeat(2));
        fs::write(database.join("exit"), "").expect("let the newer pod exit");
        has_started(kubectl, 3);

        patch(kubectl, "pvc/rescued", &no_finalizers);
        kubectl.ok(&["delete", &rescued.object, WAIT]);
        wait_for(kubectl, "volumesnapshot/deleted", ".status.readyToUse", "false");

        clone_database(kubectl, "newer");
        assert_eq!(read_log(&bound_volume(kubectl, "pending").dir), "newer");
        clone_database(kubectl, "latest");
        wait_for_event(kubectl, "had no data in the restored snapshot");
    });
    assert!(!deleted_snapshot.exists());
    for dir in &newer_dirs {
        assert_eq!(read_log(dir), "newer", "{}", dir.display());
    }
}
