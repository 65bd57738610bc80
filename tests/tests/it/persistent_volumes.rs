//! PersistentVolumes as a database uses them: data outlives the pod and rk, can be snapshotted and cloned, and is
//! deleted with its PVC.

use nix::sys::signal::Signal;
use rk_tests::kubectl::Kubectl;
use rk_tests::{Cluster, need};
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
    cluster.kubectl(|kubectl| {
        has_started(kubectl, 1);
        kubectl.ok(&["delete", "pod", "db-0", WAIT]);
        has_started(kubectl, 2);

        kubectl.ok_with(&["apply", "-f", "-"], SNAPSHOT);
        let ready = "-o=jsonpath={.status.readyToUse} {.spec.volumeSnapshotClassName}";
        kubectl.until(TIMEOUT, &["get", "volumesnapshot", "before", ready], |text| text == "true local-path");
        kubectl.ok(&["delete", "pod", "db-0", WAIT]);
        has_started(kubectl, 3);
        kubectl.ok_with(&["apply", "-f", "-"], COPY);
        kubectl.until(TIMEOUT, &["logs", "reader"], |text| text == "start\nstart\n");

        kubectl.ok(&["delete", "statefulset/db", "pod/reader", "volumesnapshot/before", WAIT]);
        kubectl.ok(&["delete", "persistentvolumeclaims", "--all", WAIT]);
        kubectl.until(TIMEOUT, &["get", "persistentvolumes", "-o=name"], str::is_empty);
    });
    let storage = cluster.server.data_dir().join("storage");
    let names = storage.read_dir().expect("read the folder of volumes").flatten().map(|entry| entry.file_name());
    let left: Vec<_> = names.filter(|name| !name.to_string_lossy().starts_with('.')).collect();
    assert!(left.is_empty(), "{left:?}");
}
