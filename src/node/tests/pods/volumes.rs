//! Volumes as a container sees them.

use std::fs;
use std::path::Path;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Secret};
use objects::local_volumes::{FINALIZER, NODE as LABEL, PROVISIONED_BY, PROVISIONER, SIZE};
use serde_json::json;

use crate::test_host::{IMAGE, NODE, TestHost, is_phase, on_test_host, shell};
use crate::waits::vanishes;

#[test]
fn all_volume_types_have_the_expected_contents() {
    on_test_host(|machine, rk| async move {
        let secret: Secret = serde_json::from_value(
            json!({"metadata": {"name": "key", "namespace": "default"}, "data": {"pw": "aHVzaA=="}}),
        )
        .unwrap();
        machine.api.put(&secret).unwrap();
        let host = machine.path("host");
        fs::create_dir(&host).unwrap();
        let volume: PersistentVolume = serde_json::from_value(json!({
            "metadata": {"name": "pv", "annotations": {"pv.beta.kubernetes.io/gid": "777"}}, "spec": {
            "claimRef": {"name": "data", "namespace": "default", "uid": "claim"}, "hostPath": {"path": host}}}))
        .unwrap();
        let claim: PersistentVolumeClaim = serde_json::from_value(json!({
            "metadata": {"name": "data", "namespace": "default", "uid": "claim"},
            "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}))
        .unwrap();
        machine.api.put(&volume).unwrap();
        machine.api.put(&claim).unwrap();
        let script = "cat /key/pw; echo; busybox stat -c %a /key/..data/pw; cat /info/labels; echo; \
                      busybox stat -f -c %T /memory; echo kept > /data/file; echo part > /part/file; \
                      (echo x > /key/pw) 2>/dev/null || echo read-only; busybox stat -c %g:%a /shared; \
                      busybox id -G | busybox grep -cw 777";
        let script = script.replace("cat ", "busybox cat ");
        let mut c = shell("c", &script);
        c["volumeMounts"] = json!([
            {"name": "key", "mountPath": "/key"}, {"name": "info", "mountPath": "/info"},
            {"name": "memory", "mountPath": "/memory"}, {"name": "data", "mountPath": "/data"},
            {"name": "data", "mountPath": "/part", "subPathExpr": "sub/$(NAME)"}, {"name": "shared", "mountPath": "/shared"}]);
        c["env"] = json!([{"name": "NAME", "value": "deep"}]);
        machine.create(
            "vol",
            json!({"restartPolicy": "Never", "containers": [c], "securityContext": {"fsGroup": 4242}, "volumes": [
                {"name": "key", "secret": {"secretName": "key", "defaultMode": 0o400}},
                {"name": "info", "downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
                {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
                {"name": "shared", "emptyDir": {}},
                {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}),
        );
        machine.pod("vol", "success", is_phase("Succeeded")).await;
        assert_eq!(machine.log("vol", "c", 0), "hush\n440\napp=\"vol\"\ntmpfs\nread-only\n4242:2777\n1\n");
        assert_eq!(fs::read_to_string(host.join("file")).unwrap(), "kept\n");
        assert_eq!(fs::read_to_string(host.join("sub/deep/file")).unwrap(), "part\n");
        // A finished pod's volumes are torn down while its object remains.
        let folder = machine.path("agent/pods").join(machine.uid("vol"));
        vanishes(&folder.join("volumes")).await;
        assert!(folder.exists());
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        assert!(!mounts.contains(folder.to_str().unwrap()));
        (machine, rk)
    });
}

#[test]
fn local_volume_is_exposed_by_name_in_the_pod_directory_until_it_ends() {
    on_test_host(|machine, rk| async move {
        let disk = machine.path("disk");
        fs::create_dir(&disk).unwrap();
        fs::write(disk.join("file"), "kept").unwrap();
        nix::unistd::mkfifo(&disk.join("end"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let owner = json!({"name": "data", "namespace": "default", "uid": "claim"});
        let volume = json!({"metadata": {"name": "pv"}, "spec": {"claimRef": owner, "local": {"path": disk}}});
        let claim = json!({"metadata": owner, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
        machine.api.put(&serde_json::from_value::<PersistentVolume>(volume).unwrap()).unwrap();
        machine.api.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
        let mut c = shell("c", "read word < /data/end");
        c["volumeMounts"] = json!([{"name": "files", "mountPath": "/data"}]);
        let volumes = json!([{"name": "files", "persistentVolumeClaim": {"claimName": "data"}}]);
        machine.create("vol", json!({"restartPolicy": "Never", "containers": [c], "volumes": volumes}));
        machine.pod("vol", "a start", is_phase("Running")).await;
        let shown = machine.path("agent/pods").join(machine.uid("vol")).join("volumes/kubernetes.io~claim/pv");
        assert_eq!(fs::read_to_string(shown.join("file")).unwrap(), "kept");
        // Waits for the pod to read.
        tokio::fs::write(disk.join("end"), "now\n").await.unwrap();
        vanishes(&shown).await;
        assert!(disk.join("file").exists());
        (machine, rk)
    });
}

#[test]
fn data_of_volume_deleted_while_rk_was_down_is_removed_at_once() {
    on_test_host(|machine, rk| async move {
        let folder = machine.path("storage/pvc-1");
        fs::create_dir_all(&folder).unwrap();
        let meta = json!({
            "name": "pvc-1", "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": [FINALIZER],
            "labels": {LABEL: NODE}, "annotations": {PROVISIONED_BY: PROVISIONER, SIZE: "1Gi"}});
        let spec = json!({"local": {"path": folder}, "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": "Delete"});
        let volume: PersistentVolume = serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap();
        let rk = machine.restart(rk, |api| api.put(&volume).unwrap()).await;
        let gone = machine.api.wait_for(|api| api.get::<PersistentVolume>("", "pvc-1").is_none().then_some(())).await;
        assert!(gone.is_some() && !folder.exists(), "{:?}", machine.api.get::<PersistentVolume>("", "pvc-1"));
        (machine, rk)
    });
}

#[test]
fn image_volume_is_read_only_and_noexec() {
    on_test_host(|machine, rk| async move {
        let script = "busybox readlink /image/bin/sh; busybox ls /part; (/part/busybox true) 2>/dev/null || echo not run; \
                      (echo x > /image/x) 2>/dev/null || echo read-only";
        let mut c = shell("c", script);
        c["volumeMounts"] = json!([{"name": "image", "mountPath": "/image"},
            {"name": "image", "mountPath": "/part", "subPath": "bin"}]);
        let volume = |reference| json!({"name": "image", "image": {"reference": reference, "pullPolicy": "Never"}});
        let unused = json!({"name": "unused", "image": {"reference": "rk.local/none:1", "pullPolicy": "Never"}});
        let spec = json!({"restartPolicy": "Never", "containers": [c.clone()], "volumes": [volume(IMAGE), unused]});
        machine.create("files", spec);
        machine.pod("files", "success", is_phase("Succeeded")).await;
        assert_eq!(machine.log("files", "c", 0), "busybox\nbusybox\nsh\nnot run\nread-only\n");
        c["volumeMounts"] = json!([{"name": "image", "mountPath": "/image", "subPath": "none"}]);
        machine.create("part", json!({"containers": [c.clone()], "volumes": [volume(IMAGE)]}));
        machine.event("part", "Failed", "the image of volume \"image\" does not contain \"none\"").await;
        machine.create("absent", json!({"containers": [c], "volumes": [volume("rk.local/none:1")]}));
        machine.event("absent", "ErrImageNeverPull", "rk.local/none:1").await;
        (machine, rk)
    });
}

#[test]
fn unavailable_volume_is_reported_on_the_pod_that_mounts_it() {
    on_test_host(|machine, rk| async move {
        let spec = |source: serde_json::Value| {
            let mut volume = source;
            volume["name"] = json!("v");
            let mut c = shell("c", "exit 0");
            c["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
            json!({"containers": [c], "volumes": [volume]})
        };
        let unused = json!([{"name": "v", "secret": {"secretName": "none"}}]);
        let spec_of_unused = json!({"restartPolicy": "Never", "containers": [shell("c", "exit 0")], "volumes": unused});
        machine.create("unused", spec_of_unused);
        machine.create("secret", spec(json!({"secret": {"secretName": "none"}})));
        machine.create("fc", spec(json!({"fc": {"lun": 1}})));
        machine.create("pages", spec(json!({"emptyDir": {"medium": "HugePages"}})));
        machine.create("host", spec(json!({"hostPath": {"path": "/no/such/file", "type": "File"}})));
        let failed = "MountVolume.SetUp failed for volume \"v\" : ";
        machine.event("secret", "FailedMount", &format!("{failed}secret \"none\" not found")).await;
        machine.event("fc", "FailedMount", &format!("{failed}fc volumes are not supported by this node")).await;
        machine.event("pages", "FailedMount", "requires a container that requests huge pages").await;
        machine.event("host", "FailedMount", "hostPath type check failed: /no/such/file is not a file").await;
        machine.pod("unused", "success", is_phase("Succeeded")).await;
        (machine, rk)
    });
}

/// Creates a bound PVC and a volume of the built-in provisioner, both with this name.
fn provision(machine: &TestHost, name: &str, dir: &Path) {
    let owner = json!({"name": name, "namespace": "default", "uid": name});
    let annotations = json!({PROVISIONED_BY: PROVISIONER, SIZE: "1Mi"});
    let volume = json!({
        "metadata": {"name": name, "labels": {LABEL: NODE}, "annotations": annotations},
        "spec": {"claimRef": owner, "local": {"path": dir}, "capacity": {"storage": "1Mi"}}});
    let claim = json!({"metadata": owner, "spec": {"volumeName": name}, "status": {"phase": "Bound"}});
    machine.api.put(&serde_json::from_value::<PersistentVolume>(volume).unwrap()).unwrap();
    machine.api.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
}

/// The spec of a pod that lists the files of a PVC.
fn listing_pod(claim: &str) -> serde_json::Value {
    let mut container = shell("c", "busybox ls /data");
    container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    json!({"restartPolicy": "Never", "containers": [container], "volumes": volumes})
}

#[test]
fn a_link_in_an_outer_volume_does_not_redirect_a_nested_volume() {
    on_test_host(|machine, rk| async move {
        let host = machine.path("host");
        let outer = machine.path("storage/outer");
        fs::create_dir_all(host.join("private")).unwrap();
        fs::create_dir_all(outer.join("inner/own")).unwrap();
        provision(&machine, "outer", &outer);
        provision(&machine, "inner", &outer.join("inner"));
        provision(&machine, "deeper", &outer.join("inner/private"));
        let rk = machine.restart(rk, |_| {}).await;

        // The link appears after the node has set up the volume.
        let script = format!("cd /outer && busybox mv inner moved && busybox ln -s {} inner", host.display());
        let mut swap = shell("swap", &script);
        swap["volumeMounts"] = json!([{"name": "outer", "mountPath": "/outer"}]);
        let mut spec = listing_pod("inner");
        spec["initContainers"] = json!([swap]);
        spec["volumes"] =
            json!([spec["volumes"][0], {"name": "outer", "persistentVolumeClaim": {"claimName": "outer"}}]);
        machine.create("swaps", spec);
        machine.pod("swaps", "success", is_phase("Succeeded")).await;
        assert_eq!(machine.log("swaps", "c", 0), "own\n");

        machine.create("follows", listing_pod("deeper"));
        machine.event("follows", "FailedMount", "inner is a symbolic link in another volume").await;
        (machine, rk)
    });
}

#[test]
fn a_claim_name_with_url_syntax_finds_no_pvc() {
    on_test_host(|machine, rk| async move {
        let dir = machine.path("storage/data");
        fs::create_dir_all(&dir).unwrap();
        provision(&machine, "data", &dir);
        machine.create("alias", listing_pod("data?a=b"));
        machine.event("alias", "FailedMount", "persistentvolumeclaim \"data?a=b\" not found").await;
        (machine, rk)
    });
}

#[test]
fn a_stored_pod_with_a_path_as_its_uid_is_ignored() {
    on_test_host(|machine, rk| async move {
        let data = machine.path("host/volumes/data");
        fs::create_dir_all(&data).unwrap();
        let metadata = json!({"name": "stored", "namespace": "default", "uid": machine.path("host")});
        let spec = json!({"nodeName": NODE, "containers": [shell("c", "exit 0")]});
        let pod = json!({"metadata": metadata, "spec": spec, "status": {"phase": "Succeeded"}});
        machine.api.put(&serde_json::from_value::<Pod>(pod).unwrap()).unwrap();
        machine.event("stored", "FailedValidation", "cannot be the name of a file").await;
        assert!(data.exists());

        let pods = client::Api::<Pod>::namespaced(machine.api.client(), "default");
        drop(pods.delete("stored", &kube::api::DeleteParams::default().grace_period(0)).await);
        (machine, rk)
    });
}
