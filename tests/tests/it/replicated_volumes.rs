//! Replicated volumes on a host whose DRBD module is gone. `cargo xtask vm` tests them with the module.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use rk_tests::{Cluster, until};
use serde_json::{Value, json};

use crate::volume_consistency::{TIMEOUT, backup, exec, fails_with, ready_pod, rk};

const RECORD: &str = r"-o=jsonpath={.metadata.annotations.rk\.io/replication}";

/// Creates stand-ins for DRBD's tools, and three replicas. The file in `pvc-1` is only in its journal, as after a power
/// cut. `pvc-2` was unmounted cleanly.
const PREPARE: &str = r#"
    mkdir -p "$1/bin" "$1/mount" "$2/pvc-1" "$2/pvc-2" "$2/volume-3"
    cd "$1"
    for tool in drbdsetup drbdmeta modinfo modprobe; do printf '#!/bin/sh\nexit 1\n' > bin/$tool; done
    printf '#!/bin/sh\nPATH=%s/bin:$PATH exec %s "$@"\n' "$1" "$3" > bin/start
    chmod +x bin/*
    for dir in "$2"/*; do truncate -s 16M "$dir/data.img" "$dir/metadata.img"; printf 1a > "$dir/id"; done
    mkfs.ext4 -q "$2/pvc-2/data.img"
    mount -o loop "$2/pvc-2/data.img" mount
    printf committed > mount/row
    sync mount/row
    cp "$2/pvc-2/data.img" "$2/pvc-1/data.img"
    umount mount
"#;

fn kubectl(cluster: &Cluster, arguments: &[&str]) -> String {
    cluster.kubectl(|kubectl| kubectl.ok(arguments))
}

fn create(cluster: &Cluster, object: &Value) {
    cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "-f", "-"], &object.to_string()));
}

fn wait_for(cluster: &Cluster, arguments: &[&str], expected: &str) {
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, arguments, |text| text.contains(expected)));
}

fn wait_until_deleted(path: &Path) {
    until("the directory is deleted", TIMEOUT, || if path.exists() { Err(format!("{path:?}")) } else { Ok(()) });
}

fn create_claim(cluster: &Cluster, name: &str, class: &str, volume: Option<&str>) {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "16Mi"}},
        "storageClassName": class, "volumeName": volume});
    create(
        cluster,
        &json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}),
    );
}

/// Creates a bound volume, whose second replica is on the node `lost`. That node has used it last.
fn create_volume(cluster: &Cluster, claim: &str, number: u16, peer_state: &str, recovery: Option<&str>) {
    let name = format!("pvc-{number}");
    let port = 17000 + number;
    let replica = |node, state| json!({"node": node, "state": state, "files": "1a", "bytes": 16 << 20});
    let record = json!({"name": name, "directory": "", "port": port, "bytes": 16 << 20, "deviceBytes": 16 << 20,
        "epoch": 3, "lastPrimary": "lost", "formatted": true, "recovery": recovery,
        "replicas": [replica("server", "Current"), replica("lost", peer_state)]});

    let term = json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["server"]}]});
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": name, "finalizers": ["rk.io/replicated-volume"],
            "labels": {"rk.io/replica-0": "server", "rk.io/replica-1": "lost"},
            "annotations": {"pv.kubernetes.io/provisioned-by": "rk.io/replicated",
                "rk.io/replication": record.to_string()}},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "16Mi"}, "storageClassName": "replicated",
            "persistentVolumeReclaimPolicy": "Delete", "local": {"path": format!("/dev/drbd{port}"), "fsType": "ext4"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    create(cluster, &volume);
    create_claim(cluster, claim, "replicated", Some(&name));
    wait_for(cluster, &["get", "pvc", claim, "-o=jsonpath={.status.phase}"], "Bound");
}

fn local_path(cluster: &Cluster, volume: &str) -> PathBuf {
    kubectl(cluster, &["get", "pv", volume, "-o=jsonpath={.spec.local.path}"]).into()
}

#[test]
fn volumes_become_local_without_the_module() {
    let needs = [need::CLUSTER, &[Need::File("/dev/loop-control"), Need::Program("mkfs.ext4")]].concat();
    if !need::met("volumes_become_local_without_the_module", &needs) {
        return;
    }
    if Path::new("/sys/module/drbd").exists() {
        return skip::because!("the drbd module is loaded");
    }

    let mut cluster = Cluster::prepare(&[]).with_busybox();
    let top = cluster.server.folder.clone();
    let replicas = cluster.server.data_dir().join("storage/replicated");
    let mut prepare = Command::new("unshare");
    prepare.args(["--mount", "sh", "-ec", PREPARE, "sh"]).args([&top, &replicas, &rk_tests::rk()]);
    check(&mut prepare, None).expect("create the replicas");

    cluster.server.start_executable(&top.join("bin/start"));
    cluster.node_ready("server");
    wait_for(&cluster, &["get", "node", "server", "-o=jsonpath={.metadata.annotations}"], "has no drbd module");
    create_volume(&cluster, "data", 1, "Removed", None);
    create_volume(&cluster, "restored", 2, "Current", Some("Waiting"));
    wait_for(&cluster, &["get", "pv", "pvc-2", RECORD], "history");

    only_a_leftover_replica_can_be_removed(&cluster, &replicas);
    an_undecided_volume_needs_a_choice(&cluster);
    wait_until_deleted(&replicas.join("pvc-2"));
    the_journal_is_replayed_in_a_copy(&cluster, &replicas.join("pvc-1"));
    the_local_volume_is_expanded_saved_and_deleted(&cluster);
    new_replicas_use_the_storage_directory_of_their_node(&cluster);
}

fn only_a_leftover_replica_can_be_removed(cluster: &Cluster, replicas: &Path) {
    let path = |name| replicas.join(name).display().to_string();
    let listing = check(&mut rk(cluster, &["volume", "ls"]), None).expect("list the volumes");
    for (name, state) in [("pvc-1", "Current"), ("pvc-2", "Recovering"), ("volume-3", "Leftover replica")] {
        assert!(listing.lines().any(|line| line.contains(state) && line.contains(&path(name))), "{listing}");
    }

    let status = output(rk(cluster, &["status", "--data-dir"]).arg(cluster.server.data_dir()), None);
    let status = String::from_utf8(status.expect("run rk status").stdout).expect("UTF-8");
    for expected in ["unreplicate default/data", "resolve default/restored --keep server", &path("volume-3")] {
        assert!(status.contains(expected), "{status}");
    }

    fails_with(rk(cluster, &["volume", "rm", "server", &path("pvc-1")]), "may still need it");
    fails_with(rk(cluster, &["volume", "rm", "server", &path("")]), "refusing to remove");
    check(&mut rk(cluster, &["volume", "rm", "server", &path("volume-3")]), None).expect("remove the leftover");
    assert!(!replicas.join("volume-3").exists());
}

fn an_undecided_volume_needs_a_choice(cluster: &Cluster) {
    for command in [&["unreplicate"][..], &["replicate"], &["verify"], &["move", "--to=other"]] {
        fails_with(rk(cluster, &[&["volume"], command, &["restored"]].concat()), "not known which replica is current");
    }
    fails_with(rk(cluster, &["volume", "resolve", "restored", "--keep=lost"]), "has not reported");

    check(&mut rk(cluster, &["volume", "resolve", "restored", "--keep=server"]), None).expect("choose a replica");
    check(&mut rk(cluster, &["volume", "unreplicate", "restored"]), None).expect("convert the volume");
    assert_eq!(fs::read_to_string(local_path(cluster, "pvc-2").join("row")).expect("read the file"), "committed");
}

fn the_journal_is_replayed_in_a_copy(cluster: &Cluster, replica: &Path) {
    let container = json!({"name": "main", "image": rk_tests::image::NAME, "imagePullPolicy": "Never",
        "command": ["tail", "-f", "/dev/null"], "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"metadata": {"labels": {"app": "app"}},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 0,
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"},
        "spec": {"selector": {"matchLabels": {"app": "app"}}, "template": pod}});
    create(cluster, &deployment);
    wait_for(cluster, &["get", "pods", "-o=jsonpath={.items[*].spec.nodeName}"], "server");

    let image = replica.join("data.img");
    let before = fs::read(&image).expect("read the image");
    let kept = fs::File::open(&image).expect("open the image");

    // The first attempt fails after the maintenance has begun.
    let convert = || rk(cluster, &["volume", "unreplicate", "data"]);
    let mut while_mounted = Command::new("unshare");
    while_mounted.args(["--mount", "sh", "-ec", r#"mount -o loop,ro,noload "$0" mount; "$@""#]).arg(&image);
    while_mounted.arg(convert().get_program()).args(convert().get_args());
    while_mounted.env("KUBECONFIG", cluster.server.kubeconfig()).current_dir(&cluster.server.folder);
    fails_with(while_mounted, "is still in use");

    check(&mut convert(), None).expect("continue the conversion");
    check(&mut convert(), None).expect("repeat the conversion");
    assert_eq!(exec(cluster, &ready_pod(cluster, "server"), "cat /data/row"), "committed");
    wait_until_deleted(replica);

    let mut after = Vec::new();
    std::io::copy(&mut &kept, &mut after).expect("read the deleted image");
    assert!(after == before, "the replica was modified");
}

fn the_local_volume_is_expanded_saved_and_deleted(cluster: &Cluster) {
    kubectl(cluster, &["patch", "pvc", "data", "-p", r#"{"spec": {"resources": {"requests": {"storage": "32Mi"}}}}"#]);
    wait_for(cluster, &["get", "pvc", "data", "-o=jsonpath={.status.capacity.storage}"], "32Mi");

    let dir = local_path(cluster, "pvc-1");
    kubectl(cluster, &["delete", "deployment", "app"]);
    check(&mut backup(cluster, &["create"]), None).expect("back up");
    fs::remove_file(dir.join("row")).expect("delete the file");
    check(&mut backup(cluster, &["restore", "latest", "--volume=default/data", "--yes"]), None).expect("restore");
    assert!(dir.join("row").exists());

    kubectl(cluster, &["delete", "pvc", "data"]);
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pv", "-o=name"], |text| !text.contains("pvc-1")));
    assert!(!dir.exists());
}

fn new_replicas_use_the_storage_directory_of_their_node(cluster: &Cluster) {
    for name in ["a", "b"] {
        let node = json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "annotations": {"rk.io/replicated-volumes": "supported"}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        create(cluster, &node);
    }
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "immediate"},
        "provisioner": "rk.io/replicated"});
    create(cluster, &class);
    create_claim(cluster, "new", "immediate", None);
    wait_for(cluster, &["get", "pvc", "new", "-o=jsonpath={.status.phase}"], "Bound");

    let volume = kubectl(cluster, &["get", "pvc", "new", "-o=jsonpath={.spec.volumeName}"]);
    let record = kubectl(cluster, &["get", "pv", &volume, RECORD]);
    assert!(record.contains(r#""directory":"""#), "{record}");
}
