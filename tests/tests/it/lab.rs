//! A lab's cluster: users with quotas, a data set, images on all nodes, models as image volumes, and GPU time.
#![expect(clippy::unwrap_used, reason = "a failed step of the setup ends the test")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;
use rk_tests::cluster::Machine;
use rk_tests::http_server::{Pages, Site};
use rk_tests::image::{Image, NAME, digest};
use rk_tests::kubectl::Kubectl;
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use rk_tests::{Cluster, until};
use serde_json::{Value, json};

use crate::gpu::fake_driver::FakeDriver;
use crate::shared_volumes::pod;
use crate::volume_consistency::{TIMEOUT, exec, fails_with, rk};

const DATA_SET: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: shared, accessModes: [ReadWriteMany], resources: {requests: {storage: 4Mi}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: dataset}
provisioner: rk.io/shared-read-only
parameters: {source: default/data, namespaceSelector: rk.io/user}
";

const ADMISSION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: PodSecurity
  configuration:
    apiVersion: pod-security.admission.config.k8s.io/v1
    kind: PodSecurityConfiguration
    defaults: {enforce: baseline}
    exemptions: {namespaces: [kube-system]}
";

fn run(cluster: &Cluster, arguments: &[&str]) -> String {
    check(rk(cluster, arguments).current_dir(&cluster.server.folder), None).unwrap()
}

/// Retries, because a new namespace has no ServiceAccount and no quota status for a moment.
fn create(kubectl: &Kubectl<'_>, object: &Value) {
    until("the object is admitted", TIMEOUT, || {
        check(&mut kubectl.command(&["create", "-f", "-"]), Some(&object.to_string()))
    });
}

fn start(kubectl: &Kubectl<'_>, pod: &Value) {
    create(kubectl, pod);
    let name = pod["metadata"]["name"].as_str().unwrap();
    kubectl.until(TIMEOUT, &["get", "pod", name, "-o=jsonpath={.status.phase}"], |phase| phase == "Running");
}

fn kubeconfig_of(cluster: &Cluster, user: &str) -> PathBuf {
    cluster.server.folder.join(format!("{user}.kubeconfig"))
}

#[test]
fn users_share_a_data_set_and_a_gpu_within_their_quotas() {
    let needs = [need::CLUSTER, &[Need::Program("cc"), Need::Program("unshare")]].concat();
    if !need::met("users_share_a_data_set_and_a_gpu_within_their_quotas", &needs) {
        return;
    }
    if Path::new("/proc/driver/nvidia").exists() {
        return skip::because!("this host has a real NVIDIA driver; use tests/gpu/run");
    }

    let admission = tempfile::NamedTempFile::new().unwrap();
    fs::write(&admission, ADMISSION).unwrap();
    let flag = format!("--kube-apiserver-arg=admission-control-config-file={}", admission.path().display());
    let driver = FakeDriver::new();
    let mut cluster = Cluster::start(&["--disable-agent", &flag]);
    driver.start(cluster.agent_with("gpu", &["--test-timing=usage-sample=3"], Machine::lay_down_busybox));

    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["create", "-f", "-"], DATA_SET);
        start(kubectl, &pod("loader", "gpu", "data"));
        pod_security_has_a_default(kubectl);
    });
    exec(&cluster, "loader", "printf samples >file");
    add_users(&cluster);

    let files = ["one", "two"].map(|user| kubeconfig_of(&cluster, user));
    let [one, two] = [&files[0], &files[1]].map(|file| Kubectl::on(&cluster.agents[0].host, file));
    the_data_set_is_read_only(&cluster, &one);
    pods_stay_within_the_limits(&one);
    users_are_isolated(&cluster, &one, &two);
    a_user_sees_only_the_own_usage(&cluster);
    access_ends_and_data_stays(&cluster, &one, &two);
}

fn pod_security_has_a_default(kubectl: &Kubectl<'_>) {
    let privileged = |namespace| ["run", "p", "--image=i", "--privileged", "--dry-run=server", "-n", namespace];

    assert!(kubectl.fails(&privileged("default"), None).contains("violates PodSecurity"));
    kubectl.ok(&privileged("kube-system"));
}

fn add_users(cluster: &Cluster) {
    let printed = run(cluster, &["user", "add", "one", "--dry-run"]);
    let names =
        cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "--dry-run=client", "-o=name", "-f", "-"], &printed));
    assert!(names.contains("resourcequota/user"), "{names}");

    cluster.kubectl(|kubectl| kubectl.ok(&["create", "namespace", "taken"]));
    fails_with(rk(cluster, &["user", "add", "one", "taken"]), "does not belong to a user");
    fails_with(rk(cluster, &["user", "remove", "taken", "--delete-data"]), "does not belong to a user");
    fails_with(rk(cluster, &["user", "add", "one", "--quota=pod=3"]), "pod");
    assert_eq!(run(cluster, &["user", "ls", "-o=json"]).trim(), "[]");

    run(cluster, &["user", "add", "one", "two", "--gpus=1", "--memory=1Gi", "--dataset=dataset"]);
    run(cluster, &["user", "add", "two", "--cpu=2"]);
    let listed = run(cluster, &["user", "ls"]).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(listed.ends_with("one Active 4 1Gi 1 50Gi two Active 2 1Gi 1 50Gi"), "{listed}");
    assert_eq!(kubeconfig_of(cluster, "one").metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

fn the_data_set_is_read_only(cluster: &Cluster, user: &Kubectl<'_>) {
    let mut notebook = pod("notebook", "gpu", "dataset");
    notebook["spec"]["securityContext"] = json!({"fsGroup": 7});
    notebook["spec"]["containers"][0]["command"] = json!(["httpd", "-f", "-p", "80"]);
    notebook["spec"]["containers"][0]["resources"] = json!({"limits": {"nvidia.com/gpu": 1}});
    start(user, &notebook);
    assert!(user.fails(&["exec", "notebook", "--", "touch", "new"], None).contains("Read-only"));
    assert_eq!(user.ok(&["exec", "notebook", "--", "grep", "Seccomp:", "/proc/1/status"]).trim(), "Seccomp:\t2");

    let mut with_sub_path = pod("sub-path", "gpu", "dataset");
    with_sub_path["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = json!("new");
    create(user, &with_sub_path);
    user.until(TIMEOUT, &["get", "events"], |text| text.contains("subPath"));
    user.ok(&["delete", "pod", "sub-path"]);

    assert_eq!(exec(cluster, "loader", "stat -c '%n %g' *").trim(), "file 0");
}

fn pods_stay_within_the_limits(user: &Kubectl<'_>) {
    let limits = |limits| json!([{"name": "c", "image": "i", "resources": {"limits": limits}}]);
    for (field, value, reason) in [
        ("containers", limits(json!({"nvidia.com/gpu": 1})), "exceeded quota"),
        ("containers", limits(json!({"memory": "1Gi"})), "exceeded quota"),
        ("containers", limits(json!({"memory": "0"})), "minimum memory"),
        ("priorityClassName", json!("system-node-critical"), "no-critical-pods"),
        ("hostNetwork", json!(true), "violates PodSecurity"),
        ("volumes", json!([{"name": "data", "nfs": {"server": "files", "path": "/"}}]), "nfs or iscsi"),
    ] {
        let mut refused = pod("refused", "gpu", "dataset");
        refused["spec"][field] = value;
        let error = user.fails(&["create", "-f", "-"], Some(&refused.to_string()));
        assert!(error.contains(reason), "{error}");
    }
}

fn users_are_isolated(cluster: &Cluster, one: &Kubectl<'_>, two: &Kubectl<'_>) {
    for command in ["get pods -n one", "delete quota user", "label namespace two a=b", "create token two -n rk-users"] {
        let error = two.fails(&command.split(' ').collect::<Vec<_>>(), None);
        assert!(error.contains("forbidden"), "{error}");
    }

    let address = one.ok(&["get", "pod", "notebook", "-o=jsonpath={.status.podIP}"]);
    let connect = format!("nc -w 10 {address} 80 -e true");
    start(two, &pod("notebook", "gpu", "dataset"));
    exec(cluster, "loader", &connect);
    assert!(two.fails(&["exec", "notebook", "--", "sh", "-c", &connect], None).contains("nc: "));
    assert_eq!(two.ok(&["exec", "notebook", "--", "cat", "file"]), "samples");
}

fn a_user_sees_only_the_own_usage(cluster: &Cluster) {
    let usage = until("the node has recorded GPU time", TIMEOUT, || {
        let mut top = rk(cluster, &["top", "-o=json"]);
        let result = output(top.env("KUBECONFIG", kubeconfig_of(cluster, "one")), None).unwrap();
        assert_eq!(String::from_utf8_lossy(&result.stderr), "");

        let usage = serde_json::from_slice::<Value>(&result.stdout).unwrap()["namespaces"].take();
        if usage["one"]["gpuAllocatedSeconds"].as_u64() > Some(0) { Ok(usage) } else { Err(usage) }
    });

    assert_eq!(usage.as_object().unwrap().len(), 1);
    assert_eq!(usage["one"]["gpus"], json!({"requested": 1, "quota": 1}));
    assert!(run(cluster, &["top"]).lines().any(|line| line.starts_with("two ") && line.contains("/ 100m / 2.0")));
}

fn access_ends_and_data_stays(cluster: &Cluster, one: &Kubectl<'_>, two: &Kubectl<'_>) {
    let is_denied = |user: &Kubectl<'_>| user.run(&["get", "pods"]).err().ok_or("the token still works");
    let renewed = run(cluster, &["user", "kubeconfig", "two", "--revoke"]);
    until("the old token is invalid", TIMEOUT, || is_denied(two));
    fs::write(kubeconfig_of(cluster, "two"), renewed).unwrap();
    two.ok(&["get", "pods"]);

    run(cluster, &["user", "remove", "one"]);
    until("the user has no access", TIMEOUT, || is_denied(one));
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pods", "-n=one", "-o=name"], str::is_empty));

    run(cluster, &["user", "remove", "two", "--delete-data"]);
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pv"], |text| !text.contains("two/")));

    run(cluster, &["user", "add", "one"]);
    start(one, &pod("again", "gpu", "dataset"));
    assert_eq!(one.ok(&["exec", "again", "--", "cat", "file"]), "samples");
}

fn layer(name: &str, content: &[u8]) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);

    let mut tar = tar::Builder::new(Vec::new());
    tar.append_data(&mut header, name, content).unwrap();
    tar.into_inner().unwrap()
}

#[test]
fn images_and_models_reach_all_nodes() {
    if !need::met("images_and_models_reach_all_nodes", need::CLUSTER) {
        return;
    }

    let mut cluster = Cluster::prepare(&[]).with_busybox();
    let registry = Site::start(cluster.server.host.listen(), models());
    let registries = cluster.server.folder.join("mirror.yaml");
    fs::write(
        &registries,
        json!({"mirrors": {"models.test": {"endpoint": [format!("http://{}", registry.address)]}}}).to_string(),
    )
    .unwrap();
    cluster.server.set_flag(&format!("--registries={}", registries.display()));
    cluster.server.start();
    cluster.api_answers();
    cluster.agent("agent", &[]);
    ["server", "agent"].iter().for_each(|node| cluster.node_ready(node));

    each_node_gets_only_its_missing_layers(&cluster);
    cluster.kubectl(artifacts_and_foreign_images_are_only_volumes);

    for arguments in [&["images", "pull", "models.test/model:artifact"][..], &["images", "ls"]] {
        let mut local = rk(&cluster, arguments);
        check(local.env("KUBECONFIG", "").env("RK_STATE_DIR", cluster.server.folder.join("run")), None).unwrap();
    }

    cluster.agents[0].stop(Signal::SIGTERM);
    let archive = cluster.server.folder.join("old.tar");
    fails_with(rk(&cluster, &["images", "import", "--all-nodes", archive.to_str().unwrap()]), "\n  agent: ");
}

fn each_node_gets_only_its_missing_layers(cluster: &Cluster) {
    const TAG: &str = "rk.local/course:1";
    let version = |byte| Image::busybox().with_layer(layer("version", &vec![byte; 9 << 20]));
    let new_archive = cluster.server.folder.join("new.tar");
    fs::write(cluster.server.folder.join("old.tar"), version(1).docker_archive(TAG)).unwrap();
    fs::write(&new_archive, version(2).oci_archive(TAG)).unwrap();
    until("both nodes respond, and the server has its image", TIMEOUT, || {
        let listed =
            check(&mut rk(cluster, &["images", "ls", "--all-nodes"]), None).map_err(|error| error.to_string())?;
        if listed.lines().any(|line| line.starts_with(NAME) && line.ends_with(" server")) {
            Ok(())
        } else {
            Err(listed)
        }
    });

    let mut import = rk(cluster, &["images", "import", "--all-nodes", "old.tar", "-", "new.tar"]);
    let result =
        import.current_dir(&cluster.server.folder).stdin(fs::File::open(new_archive).unwrap()).output().unwrap();
    assert!(result.status.success(), "{result:?}");
    let printed = String::from_utf8_lossy(&result.stdout);
    let sent: Vec<_> =
        printed.lines().filter_map(|line| line.split_once("layers sent: ")?.1.split(',').next()).collect();
    assert_eq!(sent, ["2", "1", "1", "1", "0", "0"], "{printed}");

    let listed = run(cluster, &["images", "ls", "--all-nodes"]);
    let row: Vec<_> = listed.lines().filter(|line| line.starts_with(TAG)).flat_map(str::split_whitespace).collect();
    assert!(version(2).id().contains(row[1]) && row[4..] == ["<all>"], "{listed}");
}

/// A registry with a ModelPack artifact, and with an image for another architecture.
fn models() -> Pages {
    let mut pages = Pages::default();
    let mut blob = |media_type: &str, content: &[u8], path: &str| {
        let id = format!("sha256:{}", digest(content));
        pages.add(format!("/v2/model/blobs/{id}"), "application/octet-stream", content);
        json!({"mediaType": format!("application/vnd.{media_type}"), "digest": id, "size": content.len(),
            "annotations": {"org.cncf.model.filepath": path}})
    };

    let tar = layer("config.json", b"{}");
    let layers = [
        blob("cncf.model.weight.v1.raw", b"weights", "f16/model.gguf"),
        blob("cncf.model.weight.config.v1.tar", &tar, "config.json"),
    ];
    let artifact =
        json!({"schemaVersion": 2, "config": blob("cncf.model.config.v1+json", b"{}", ""), "layers": layers});

    let config = json!({"architecture": "s390x", "os": "linux", "rootfs": {"diff_ids": [layers[1]["digest"]]}});
    let config = blob("oci.image.config.v1+json", config.to_string().as_bytes(), "");
    let foreign = json!({"schemaVersion": 2, "config": config, "layers": [blob("oci.image.layer.v1.tar", &tar, "")]});

    pages.add("/v2/", "application/json", "{}");
    for (tag, manifest) in [("artifact", artifact), ("foreign", foreign)] {
        pages.add(
            format!("/v2/model/manifests/{tag}"),
            "application/vnd.oci.image.manifest.v1+json",
            manifest.to_string(),
        );
    }
    pages
}

fn artifacts_and_foreign_images_are_only_volumes(kubectl: &Kubectl<'_>) {
    for (tag, script, expected) in
        [("artifact", "cat f16/model.gguf config.json", "weights{}"), ("foreign", "cat *", "{}")]
    {
        let reference = format!("models.test/model:{tag}");
        let mut reader = pod(tag, "server", "");
        reader["spec"]["securityContext"] = json!({"runAsUser": 1000});
        reader["spec"]["volumes"] = json!([{"name": "data", "image": {"reference": reference}}]);
        start(kubectl, &reader);
        assert_eq!(kubectl.ok(&["exec", tag, "--", "sh", "-c", script]), expected);

        reader["metadata"]["name"] = json!("container");
        reader["spec"]["containers"][0]["image"] = json!(reference);
        create(kubectl, &reader);
        let message = "-o=jsonpath={.status.containerStatuses[0].state.waiting.message}";
        kubectl.until(TIMEOUT, &["get", "pod", "container", message], |text| text.contains("this machine's platform"));
        kubectl.ok(&["delete", "pod", "container"]);
    }
}
