//! Local volumes under running pods: consistent backups, hooks, and `rk volume move`.

use nix::sys::signal::Signal;
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, need, until};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// Applies the PVC `data` and the Deployment `app`, which runs `script` with the volume at /data. Returns the volume's
/// directory once the pod is ready.
fn deploy(cluster: &Cluster, script: &str, annotations: &Value) -> PathBuf {
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}}});
    let container = json!({"name": "main", "image": rk_tests::image::NAME, "imagePullPolicy": "Never",
        "command": ["sh", "-c", format!("trap exit TERM; cd /data; {script}")],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/tmp/ready"]}, "periodSeconds": 1, "timeoutSeconds": 30},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"metadata": {"labels": {"app": "app"}, "annotations": annotations},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 300,
                 "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"},
        "spec": {"selector": {"matchLabels": {"app": "app"}}, "template": pod}});
    for object in [claim, deployment] {
        cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], &object.to_string()));
    }
    ready_pod(cluster, "server");
    let path = cluster.kubectl(|kubectl| kubectl.ok(&["get", "pv", "-o=jsonpath={.items[0].spec.local.path}"]));
    assert!(Path::new(&path).is_dir(), "the volume has no directory {path:?}");
    path.into()
}

/// Waits until the only pod is ready on `node`, and returns its name.
pub(crate) fn ready_pod(cluster: &Cluster, node: &str) -> String {
    let format = "-o=jsonpath={range .items[*]}{.metadata.name} {.spec.nodeName} \
                  {.status.containerStatuses[0].ready}{.metadata.deletionTimestamp};{end}";
    let is_ready = |text: &str| text.split_once(' ').is_some_and(|(_, rest)| rest == format!("{node} true;"));
    let text = cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "pods", format], is_ready));
    text.split(' ').next().unwrap_or_default().to_owned()
}

pub(crate) fn exec(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.kubectl(|kubectl| kubectl.ok(&["exec", pod, "--", "sh", "-c", script]))
}

pub(crate) fn rk(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = cluster.server.rk(arguments);
    command.env("KUBECONFIG", cluster.server.kubeconfig());
    command
}

pub(crate) fn backup(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = rk(cluster, &["backup"]);
    command.args(arguments).arg("--node-name=server").env("RK_BACKUP_PASSWORD", "a password for tests");
    command.arg("--repository").arg(cluster.server.folder.join("repository"));
    command.arg("--data-dir").arg(cluster.server.data_dir());
    command
}

pub(crate) fn fails_with(mut command: Command, expected: &str) {
    let error = format!("{:#}", check(&mut command, None).expect_err(expected));
    assert!(error.contains(expected), "{error}");
}

fn wait_for_entries(dir: &Path, count: usize) {
    until("temporary directories are removed", TIMEOUT, || {
        let names: Vec<_> = fs::read_dir(dir).expect("list the directory").flatten().map(|one| one.path()).collect();
        if names.len() == count { Ok(()) } else { Err(format!("{names:?}")) }
    });
}

/// Appends to `a` and then to `z`, so at any instant `a` is at most one byte ahead. `m` separates them in a backup.
const WRITER: &str = "[ -e m ] || head -c 2000000 /dev/urandom > m; touch a z; \
                      echo $(wc -c < a) $(wc -c < z) $(cat state) > /tmp/ready; \
                      while :; do echo >> a; usleep 2000; echo >> z; done";

#[test]
fn backup_is_one_instant_and_hooks_always_complete() {
    if !need::met("backup_is_one_instant_and_hooks_always_complete", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    cluster.server.start();
    cluster.node_ready("server");
    let hooks = json!({
        "backup.rk.io/pre-hook": "echo paused > /data/state; while [ -e /data/hang ]; do usleep 50000; done; \
                                  ! cat /data/password",
        "backup.rk.io/post-hook": r#"["sh", "-c", "echo resumed > /data/state"]"#,
        "backup.rk.io/hook-timeout": "5m",
    });
    let volume = deploy(&cluster, WRITER, &hooks);
    let state_is = |expected: &str| {
        until(expected, TIMEOUT, || match fs::read_to_string(volume.join("state")).unwrap_or_default() {
            state if state.trim() == expected => Ok(()),
            state => Err(state),
        });
    };

    check(&mut backup(&cluster, &["create"]), None).expect("back up");
    state_is("resumed");
    check(&mut backup(&cluster, &["restore", "latest", "--volume=default/data", "--yes"]), None).expect("restore");
    let pod = ready_pod(&cluster, "server");
    let at_start = exec(&cluster, &pod, "cat /tmp/ready");
    let [a, z, "paused"] = at_start.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{at_start}") };
    let [a, z] = [a, z].map(|size| size.parse::<u64>().expect("a size"));
    assert!(z > 0 && (a == z || a == z + 1), "{at_start}");

    // Only the administrator who runs the backup sees the output of a failed hook.
    fs::write(volume.join("password"), "top-secret").expect("make the pre-hook fail");
    fails_with(backup(&cluster, &["create"]), "failed: top-secret");
    fs::remove_file(volume.join("password")).expect("let the pre-hook succeed");
    let status = cluster.kubectl(|kubectl| kubectl.ok(&["get", "-n=kube-system", "cm/rk-backup-status", "-o=json"]));
    for text in [status, cluster.server.log()] {
        assert!(text.contains("pre-hook of pod") && !text.contains("top-secret"), "{text}");
    }

    // The namespace's time limit ends the backup while the hook still runs.
    fs::write(volume.join("hang"), "").expect("block the pre-hook");
    fails_with(backup(&cluster, &["create", "--backup-volume-timeout=5s"]), "its namespace took longer");
    fs::remove_file(volume.join("hang")).expect("release the pre-hook");
    state_is("resumed");
    wait_for_entries(volume.parent().expect("the storage directory"), 1);

    // After a failed freeze, the pod runs again and so does its post-hook.
    cluster.kubectl(|kubectl| kubectl.ok(&["annotate", "pod", &pod, "backup.rk.io/freeze-timeout=1us"]));
    fails_with(backup(&cluster, &["create"]), "freeze timeout");
    state_is("resumed");

    // rk is killed during the pre-hook.
    fs::write(volume.join("hang"), "").expect("block the pre-hook");
    let _backup = Background::start(backup(&cluster, &["create"]), &cluster.server.folder.join("backup.log"));
    state_is("paused");
    cluster.server.stop(Signal::SIGKILL);
    cluster.server.start();
    state_is("resumed");
    wait_for_entries(volume.parent().expect("the storage directory"), 1);
    assert_eq!(ready_pod(&cluster, "server"), pod);

    // An administrator has moved the volume, and left a link.
    let target = cluster.server.folder.join("other-disk");
    fs::rename(&volume, &target).expect("move the volume");
    std::os::unix::fs::symlink(&target, &volume).expect("create the link");
    fs::rename(target.join("hang"), target.join("saved")).expect("release the pre-hook");
    cluster.kubectl(|kubectl| kubectl.ok(&["annotate", "pod", &pod, "backup.rk.io/freeze-timeout-"]));
    until("the backup succeeds", TIMEOUT, || check(&mut backup(&cluster, &["create"]), None));

    fs::remove_file(target.join("saved")).expect("delete a file");
    check(&mut backup(&cluster, &["restore", "latest", "--volume=default/data", "--yes"]), None).expect("restore");
    assert!(volume.is_symlink() && target.join("saved").exists());
}

/// Creates files of several kinds. While `/data/busy` exists, the container does not stop.
const KEEPER: &str = "trap 'while [ -e busy ]; do usleep 50000; done; exit' TERM; \
                      [ -e dir ] || { mkdir dir; head -c 3000000 /dev/urandom > dir/file; chown 7:8 dir/file; \
                      chmod 4750 dir/file; ln dir/file dir/hard; ln -s ../../outside dir/link; mkfifo dir/fifo; }; \
                      touch /tmp/ready; tail -f /dev/null & wait";
const DESCRIBE: &str = "cd /data/dir; stat -c '%N %F %a %u %g %h %Y' . *; md5sum file";

/// `nodes/proxy` allows the other paths of the kubelet API, but no transfer.
fn only_administrators_can_transfer(cluster: &Cluster) {
    let token = cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "serviceaccount", "monitor"]);
        kubectl.ok(&["create", "clusterrole", "proxy", "--verb=*", "--resource=nodes/proxy"]);
        kubectl.ok(&[
            "create",
            "clusterrolebinding",
            "proxy",
            "--clusterrole=proxy",
            "--serviceaccount=default:monitor",
        ]);
        kubectl.ok(&["create", "token", "monitor"])
    });
    let request = |method: &str, path: &str, upgrade: &str| {
        let mut curl = cluster.server.host.command("curl");
        curl.args(["--silent", "--noproxy", "*", "--http1.1", "--max-time", "30", "--request", method, "--cacert"]);
        curl.arg(cluster.server.data_dir().join("server/tls/ca.crt"));
        curl.args(["--header", &format!("Authorization: Bearer {}", token.trim()), "--header", upgrade]);
        check(curl.arg(format!("{}/api/v1/nodes/server/proxy/{path}", cluster.server.url())), None).expect("run curl")
    };
    until("the role applies", TIMEOUT, || match request("GET", "healthz", "Upgrade:") {
        text if text == "ok" => Ok(()),
        text => Err(text),
    });
    let denied = request("POST", "volumes/transfer", "Upgrade: rk-volume-transfer.v1");
    assert!(denied.contains("Forbidden"), "{denied}");
}

#[test]
fn move_survives_a_kill_and_can_be_cancelled() {
    let name = "move_survives_a_kill_and_can_be_cancelled";
    if !need::met(name, need::CLUSTER) || !need::met(name, &[need::Need::Program("curl")]) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    cluster.server.start();
    cluster.node_ready("server");
    let source = deploy(&cluster, KEEPER, &json!({}));
    let storage =
        cluster.agent_with("edge", &[], rk_tests::cluster::Machine::lay_down_busybox).data_dir().join("storage");
    only_administrators_can_transfer(&cluster);
    cluster.node_ready("edge");
    // A node can be Ready before its tunnel is open.
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "--raw=/api/v1/nodes/edge/proxy/healthz"], |_| true));
    let files = exec(&cluster, &ready_pod(&cluster, "server"), DESCRIBE);
    let storage_flag = format!("--storage-path={}", storage.display());
    let start_move = || rk(&cluster, &["volume", "move", "data", "--to=edge", &storage_flag]);

    fails_with(rk(&cluster, &["volume", "move", "data", "--to=missing"]), "node missing does not exist");
    // Both nodes see the same file system here, so the default target is the source itself.
    fails_with(rk(&cluster, &["volume", "move", "data", "--to=edge"]), "already exists");

    let interrupt_move = |signal| {
        let pod = ready_pod(&cluster, "server");
        fs::write(source.join("busy"), "").expect("keep the pod from stopping");
        let mut moving = Background::start(start_move(), &cluster.server.folder.join("move.log"));
        // The replacement pod must wait for the volume.
        let format = r#"-o=jsonpath={range .items[*]}{.involvedObject.name} {.message}{"\n"}{end}"#;
        let waits = |line: &str| line.contains("is under maintenance") && !line.starts_with(&pod);
        cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &["get", "events", format], |text| text.lines().any(waits)));
        moving.end(signal);
        fs::remove_file(source.join("busy")).expect("let the pod stop");
    };
    interrupt_move(Signal::SIGINT);
    let log = fs::read_to_string(cluster.server.folder.join("move.log")).expect("read the command's output");
    assert!(log.contains("run this command again, or cancel it with --cancel"), "{log}");
    check(&mut rk(&cluster, &["volume", "move", "default/data", "--cancel"]), None).expect("cancel");
    assert_eq!(exec(&cluster, &ready_pod(&cluster, "server"), DESCRIBE), files);

    interrupt_move(Signal::SIGKILL);
    check(&mut start_move(), None).expect("continue the move");
    assert_eq!(exec(&cluster, &ready_pod(&cluster, "edge"), DESCRIBE), files);
    wait_for_entries(source.parent().expect("the storage directory"), 0);
    wait_for_entries(&storage, 1);
    let again = check(&mut start_move(), None).expect("repeat the move");
    assert_eq!(again, "volume default/data is already on node edge\n");

    // Outside maintenance, the location is immutable.
    let volume = cluster.kubectl(|kubectl| kubectl.ok(&["get", "pv", "-o=name"]));
    let patch = json!({"spec": {"local": {"path": source}}}).to_string();
    let error = cluster.kubectl(|kubectl| kubectl.fails(&["patch", volume.trim(), "--type=merge", "-p", &patch], None));
    assert!(error.contains("immutable"), "{error}");
}
