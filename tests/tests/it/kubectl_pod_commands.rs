//! Less common kubectl commands and flags, on pods of a server's own node.

use rk_tests::image::fetch;
use rk_tests::kubectl::Kubectl;
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, TestNamespace, need, until};
use std::fs;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const WAIT: &str = "--timeout=60s";
const IMAGE: &str = "rk.local/busybox:test";

const TOOL: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: tool, labels: {app: tool}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, echo first; echo second; exec tail -f /dev/null]
    resources: {requests: {cpu: 100m, example.com/toy: 1}, limits: {memory: 128Mi, example.com/toy: 1}}
    ports: [{containerPort: 8080, hostPort: 18080}]
  - name: web
    image: rk.local/busybox:test
    command: [sh, -c, mkdir -p /tmp/w; echo page > /tmp/w/index.html; exec httpd -f -p 8080 -h /tmp/w]
";

const DEPLOYMENT: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  strategy: {type: Recreate}
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: rk.local/busybox:test, command: [tail, -f, /dev/null]}]
";

#[test]
fn describe_debug_cp_and_exec_work_on_pods() {
    if !need::met("describe_debug_cp_and_exec_work_on_pods", need::CLUSTER) {
        return;
    }
    let cluster = Cluster::ready();
    cluster.kubectl(|kubectl| {
        shows_its_role_and_takes_resources(kubectl);
        kubectl.ok_with(&["apply", "-f", "-"], TOOL);
        kubectl.ok(&["wait", "pod/tool", "--for=condition=Ready", WAIT]);
        crate::builtin_kubectl::matches_upstream_kubectl(&cluster.server, kubectl);
        describes(kubectl);
        logs(kubectl);
        copies(kubectl);
        debugs(kubectl);
        runs(kubectl);
    });
    crictl_shows_the_pod(&cluster);
    let mut outside = cluster.server.host.command("/bin/busybox");
    outside.args(["sh", "-c", &fetch(&cluster.server.host.address, "18080")]);
    assert_eq!(check(&mut outside, None).expect("the host port answers"), "page\n");
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["delete", "pod", "tool", "--force", "--grace-period=0"]);
        let gone = kubectl.fails(&["get", "pod", "tool"], None);
        assert!(gone.contains(r#"pods "tool" not found"#), "{gone}");
    });
}

/// Checks `rk crictl`, which does not use the API server.
fn crictl_shows_the_pod(cluster: &Cluster) {
    let command = |arguments: &[&str]| {
        let mut command = cluster.server.rk(&["crictl", "--data-dir"]);
        command.arg(cluster.server.data_dir()).arg("--state-dir").arg(cluster.server.folder.join("run"));
        command.args(arguments);
        command
    };
    let crictl = |arguments: &[&str]| check(&mut command(arguments), None).expect("rk crictl");
    let listed = crictl(&["ps", "--name=main"]);
    let mut rows = listed.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row.ends_with(&["tool", "default"])).expect("the container is listed");
    assert_eq!(row[1], IMAGE, "{listed}");
    assert_eq!(crictl(&["logs", row[0], "--tail=1"]), "second\n");
    assert!(crictl(&["pods", "--name=tool"]).contains("Ready"));
    let found: serde_json::Value =
        serde_json::from_str(&crictl(&["ps", "--name=^main$", "--state=running", "-o=json"])).expect("JSON");
    assert!(found["containers"][0]["id"].as_str().is_some_and(|id| id.starts_with(row[0])), "{found}");
    let told: serde_json::Value = serde_json::from_str(&crictl(&["inspect", row[0]])).expect("JSON");
    let process = told["info"]["pid"].as_i64().expect("the container's process");
    assert!(std::path::Path::new(&format!("/proc/{process}")).exists(), "{told}");
    assert!(crictl(&["stats", row[0]]).contains("MiB"));
    assert_eq!(crictl(&["exec", row[0], "sh", "-c", "echo $((6 * 7)) here"]), "42 here\n");
    let failed = command(&["exec", row[0], "sh", "-c", "exit 3"]).output().expect("rk crictl");
    assert!(!failed.status.success());
    assert_eq!(String::from_utf8_lossy(&failed.stderr), "command terminated with exit code 3\n");
}

fn shows_its_role_and_takes_resources(kubectl: &Kubectl<'_>) {
    let nodes = kubectl.ok(&["get", "nodes", "--no-headers"]);
    assert!(nodes.contains(" control-plane "), "{nodes}");
    let hostname = r"jsonpath={.metadata.labels.kubernetes\.io/hostname}";
    assert_eq!(kubectl.ok(&["get", "node", "server", "-o", hostname]), "server");
    // What the documentation tells users to do for an extended resource.
    let toys = r#"[{"op":"add","path":"/status/capacity/example.com~1toy","value":"1"}]"#;
    kubectl.ok(&["patch", "node", "server", "--subresource=status", "--type=json", "-p", toys]);
    let allocatable = r"jsonpath={.status.allocatable.example\.com/toy}";
    kubectl.until(TIMEOUT, &["get", "node", "server", "-o", allocatable], |text| text == "1");
}

fn describes(kubectl: &Kubectl<'_>) {
    let pod = kubectl.until(TIMEOUT, &["describe", "pod", "tool"], |text| text.contains("Container started"));
    for part in ["Successfully assigned default/tool to server", "TokenExpirationSeconds:  3607", "QoS Class:"] {
        assert!(pod.contains(part), "{part}: {pod}");
    }
    assert!(!pod.contains("memory-pressure"), "{pod}");
    let node = kubectl.ok(&["describe", "node", "server"]);
    for part in
        ["Roles:              control-plane", "Allocated resources", "tool", "NodeReady", "HolderIdentity:  server"]
    {
        assert!(node.contains(part), "{part}: {node}");
    }
}

fn logs(kubectl: &Kubectl<'_>) {
    let all = kubectl.ok(&["logs", "-l", "app=tool", "--all-containers", "--prefix", "--tail=1"]);
    assert_eq!(all, "[pod/tool/main] second\n");
    assert_eq!(kubectl.ok(&["logs", "tool", "-c", "main", "--limit-bytes=5"]), "first");
    assert_eq!(kubectl.ok(&["logs", "tool", "-c", "main", "--since-time=2000-01-01T00:00:00Z"]), "first\nsecond\n");
    let follow = ["logs", "-l", "app=tool", "-f", "--all-containers", "--max-log-requests=1"];
    assert!(kubectl.fails(&follow, None).contains("maximum allowed concurrency is 1"));
}

fn copies(kubectl: &Kubectl<'_>) {
    let folder = tempfile::tempdir().expect("make a folder");
    let path = |name: &str| folder.path().join(name).display().to_string();
    let content: Vec<u8> = (0..3_000_000_u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()[0]).collect();
    fs::write(path("big"), &content).expect("write a file");
    kubectl.ok(&["cp", &path("big"), "tool:/tmp/big", "-c", "main"]);
    kubectl.ok(&["cp", "tool:/tmp/big", &path("back"), "-c", "main"]);
    assert!(fs::read(path("back")).expect("read the copy") == content, "the copy is the same");
}

fn debugs(kubectl: &Kubectl<'_>) {
    let image = format!("--image={IMAGE}");
    kubectl.ok(&["debug", "tool", &image, "--target=main", "-c", "spy", "--profile=general", "--", "ps"]);
    let seen = kubectl.until(TIMEOUT, &["logs", "tool", "-c", "spy", "--ignore-errors"], |text| text.contains(" ps"));
    assert!(seen.contains("tail -f") && !seen.contains("httpd"), "the processes of main alone: {seen}");
    assert!(kubectl.ok(&["describe", "pod", "tool"]).contains("Ephemeral Containers"));
}

fn runs(kubectl: &Kubectl<'_>) {
    let image = format!("--image={IMAGE}");
    let run = ["run", "once", &image, "--rm", "-i", "--quiet", "--restart=Never", "--", "cat"];
    assert_eq!(kubectl.ok_with(&run, "through\n"), "through\n");
    let gone = kubectl.fails(&["get", "pod", "once"], None);
    assert!(gone.contains("not found"), "{gone}");
}

#[test]
fn deployments_recreate_adopt_and_release() {
    if !need::met("deployments_recreate_adopt_and_release", need::CLUSTER) {
        return;
    }
    let test_namespace = TestNamespace::with_node("recreated");
    let folder = tempfile::tempdir().expect("make a folder");
    test_namespace.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], DEPLOYMENT);
        kubectl.ok(&["rollout", "status", "deploy/web", WAIT]);
        let states = "custom-columns=H:.metadata.labels.pod-template-hash,P:.status.phase";
        let watch = ["get", "pods", "-l", "app=web", "--watch", "-o", states, "--no-headers"];
        let watcher = Background::start(kubectl.command(&watch), &folder.path().join("watched"));
        until("the watch has begun", TIMEOUT, || watcher.log().contains("Running").then_some(()).ok_or("not yet"));
        kubectl.ok(&["set", "env", "deploy/web", "A=1"]);
        kubectl.ok(&["rollout", "status", "deploy/web", WAIT]);
        // The old pods remain visible briefly after they terminate.
        kubectl.until(TIMEOUT, &["get", "pods", "-l", "app=web", "-o", "name"], |text| text.lines().count() == 2);
        let hash = r"jsonpath={.items[0].metadata.labels.pod-template-hash}";
        let new = kubectl.ok(&["get", "pods", "-l", "app=web", "-o", hash]);
        let log = until("the watch saw the new pods run", TIMEOUT, || {
            let log = watcher.log();
            if log.lines().any(|line| line.starts_with(&new) && line.contains("Running")) { Ok(log) } else { Err(log) }
        });
        let first_new = log.lines().position(|line| line.starts_with(&new)).unwrap_or_default();
        let old_after = log.lines().skip(first_new).filter(|line| !line.starts_with(&new) && line.contains("Running"));
        assert_eq!(old_after.count(), 0, "no new pod before the old ones have ended: {log}");

        let pods = kubectl.ok(&["get", "pods", "-l", "app=web", "-o", "name"]);
        let taken = pods.lines().next().expect("a pod").to_owned();
        kubectl.ok(&["label", &taken, "app=aside", "--overwrite"]);
        let owner = ["get", &taken, "-o", "jsonpath={.metadata.ownerReferences[*].kind}"];
        kubectl.until(TIMEOUT, &owner, str::is_empty);
        kubectl.until(TIMEOUT, &["get", "pods", "-l", "app=web", "-o", "name"], |text| text.lines().count() == 2);
        kubectl.ok(&["scale", "deploy", "web", "--replicas=3"]);
        kubectl.until(TIMEOUT, &["get", "pods", "-l", "app=web", "-o", "name"], |text| text.lines().count() == 3);
        kubectl.ok(&["label", &taken, "app=web", "--overwrite"]);
        kubectl.until(TIMEOUT, &["get", "deploy", "web", "-o", "jsonpath={.status.replicas}"], |text| text == "3");
        kubectl.until(TIMEOUT, &["get", "pods", "-l", "app=web", "-o", "name"], |text| text.lines().count() == 3);
    });
}
