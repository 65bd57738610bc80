//! A namespace administrator under the `restricted` Pod Security level cannot make a server run out of memory with many
//! items that are each within their own limit.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rk_tests::Cluster;
use rk_tests::kubectl::Kubectl;
use rk_tests::need;
use rk_tests::process::check;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A memory cgroup, which is removed on drop.
struct MemoryCap(PathBuf);

impl MemoryCap {
    fn new(bytes: u64) -> Self {
        let v1 = Path::new("/sys/fs/cgroup/memory");
        let (root, file) =
            if v1.is_dir() { (v1, "memory.limit_in_bytes") } else { (Path::new("/sys/fs/cgroup"), "memory.max") };
        let cap = Self(root.join(format!("rk-test-cap-{}", std::process::id())));
        std::fs::create_dir_all(&cap.0).expect("create the cgroup");
        std::fs::write(cap.0.join(file), bytes.to_string()).expect("limit the cgroup");
        cap
    }

    /// Writes a program that runs rk in the cgroup.
    fn write_launcher(&self, path: &Path) {
        let procs = self.0.join("cgroup.procs");
        let script = format!("#!/bin/sh\necho $$ >{}\nexec {} \"$@\"\n", procs.display(), rk_tests::rk().display());
        let mut write = Command::new("sh");
        check(write.args(["-c", r#"cat >"$0" && chmod +x "$0""#]).arg(path), Some(&script))
            .expect("write the launcher");
    }
}

impl Drop for MemoryCap {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}

/// The administrator of the namespace with the same name.
struct Tenant<'a> {
    kubectl: &'a Kubectl<'a>,
    name: &'a str,
}

impl<'a> Tenant<'a> {
    fn new(kubectl: &'a Kubectl<'a>, name: &'a str) -> Self {
        kubectl.ok(&["create", "namespace", name]);
        kubectl.ok(&["label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted"]);
        kubectl.ok(&["-n", name, "create", "rolebinding", "admin", "--clusterrole=admin", "--user", name]);
        kubectl.until(TIMEOUT, &["--as", name, "-n", name, "get", "serviceaccount", "default"], |_| true);
        Self { kubectl, name }
    }

    fn try_create(&self, collection: &str, object: &Value) -> Result<(), String> {
        let (group, plural) = collection.rsplit_once('/').expect("the collection has a group");
        let path = format!("/{group}/namespaces/{}/{plural}", self.name);
        let mut command = self.kubectl.command(&["--as", self.name, "create", "--raw", &path, "-f", "-"]);
        check(&mut command, Some(&object.to_string())).map(drop).map_err(|error| format!("{error:#}"))
    }

    fn create(&self, collection: &str, object: &Value) {
        self.try_create(collection, object).expect("create the object");
    }

    /// Waits for an event with this reason whose message contains `text`.
    fn expect_event(&self, reason: &str, text: &str) {
        let selector = format!("--field-selector=reason={reason}");
        let arguments = ["-n", self.name, "get", "events", &selector, "-o", "jsonpath={.items[*].message}"];
        self.kubectl.until(TIMEOUT, &arguments, |messages| messages.contains(text));
    }

    fn expect_running(&self, pod: &str) {
        let arguments = ["-n", self.name, "get", "pod", pod, "-o", "jsonpath={.status.phase}"];
        self.kubectl.until(TIMEOUT, &arguments, |phase| phase == "Running");
    }
}

fn pod(name: &str) -> Value {
    let context = json!({"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"},
        "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
    let container = json!({"name": "c", "image": "rk.local/busybox:test", "imagePullPolicy": "Never",
        "command": ["tail", "-f", "/dev/null"], "securityContext": context});
    json!({"metadata": {"name": name}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}})
}

/// Each pod projects a Secret of 1 MB to 30 files.
fn fill_memory_backed_volumes(tenant: &Tenant<'_>, pods: usize) {
    tenant.create("api/v1/secrets", &json!({"metadata": {"name": "s"}, "stringData": {"k": "x".repeat(1_000_000)}}));
    let items = Vec::from_iter((0..30).map(|at| json!({"key": "k", "path": at.to_string()})));
    for number in 0..pods {
        let mut pod = pod(&format!("files-{number}"));
        pod["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "s", "items": items}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        tenant.create("api/v1/pods", &pod);
    }
    tenant.expect_event("FailedMount", "exceeds its share");
}

/// Each container repeats a value of 100 kB in 50 variables.
fn fill_environments(tenant: &Tenant<'_>, containers: usize) {
    tenant.create("api/v1/configmaps", &json!({"metadata": {"name": "m"}, "data": {"k": "x".repeat(100_000)}}));
    let sources = Vec::from_iter((0..50).map(|at| json!({"prefix": format!("P{at}"), "configMapRef": {"name": "m"}})));
    let mut pod = pod("variables");
    let container = |number: usize| {
        let mut container = pod["spec"]["containers"][0].clone();
        container["name"] = json!(format!("c{number}"));
        container["envFrom"] = json!(sources);
        container
    };
    pod["spec"]["containers"] = (0..containers).map(container).collect();
    tenant.create("api/v1/pods", &pod);
    tenant.expect_event("Failed", "exceeds its share");
}

/// Each policy has 9,200 CIDRs that no other one has.
fn fill_policies(tenant: &Tenant<'_>, policies: usize) {
    for number in 0..policies {
        let block = |net: usize| {
            let except = [format!("{net}.0.0.{number}/32"), format!("{net}.255.255.255/32")];
            json!({"ipBlock": {"cidr": format!("{net}.0.0.0/8"), "except": except}})
        };
        let rule = json!({"ports": [{"port": 100 + 2 * number}], "to": Vec::from_iter((11..211).map(block))});
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]});
        let policy = json!({"metadata": {"name": format!("p{number}")}, "spec": spec});
        tenant.create("apis/networking.k8s.io/v1/networkpolicies", &policy);
    }
    tenant.expect_event("PolicyTooLarge", "exceeds this node's limits");
}

/// Each ReplicaSet has 80 kB of JSON, and takes 15 MB in the controllers' caches.
fn fill_storage_quota(tenant: &Tenant<'_>) {
    let create = |name: &str, volumes: Value| {
        let mut template = json!({"metadata": {"labels": {"a": "b"}}, "spec": pod(name)["spec"]});
        template["spec"]["volumes"] = volumes;
        let spec = json!({"replicas": 0, "selector": {"matchLabels": {"a": "b"}}, "template": template});
        tenant.try_create("apis/apps/v1/replicasets", &json!({"metadata": {"name": name}, "spec": spec}))
    };
    let error = create("huge", json!(vec![json!({}); 200_000])).expect_err("the object is too large");
    assert!(error.contains("of the server's memory"), "{error}");

    let dense = json!([{"name": "v", "projected": {"sources": vec![json!({}); 26_000]}}]);
    let error = (0..100).find_map(|number| create(&format!("dense-{number}"), dense.clone()).err());
    assert!(error.as_ref().is_some_and(|error| error.contains("database space exceeded")), "{error:?}");
}

#[test]
fn one_tenant_cannot_exhaust_the_memory_of_a_server() {
    if !need::met("one_tenant_cannot_exhaust_the_memory_of_a_server", need::CLUSTER) {
        return;
    }
    let (memory, items) = if rk_tests::is_long_form() { (1 << 30, 50) } else { (512 << 20, 4) };
    let cap = MemoryCap::new(memory);
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    let launcher = cluster.server.folder.join("capped-rk");
    cap.write_launcher(&launcher);
    cluster.server.start_executable(&launcher);
    cluster.api_answers();
    cluster.node_ready("server");

    cluster.kubectl(|kubectl| {
        let greedy = Tenant::new(kubectl, "greedy");
        fill_memory_backed_volumes(&greedy, items);
        fill_environments(&greedy, 4 * items);
        fill_policies(&greedy, items);
        fill_storage_quota(&greedy);

        let modest = Tenant::new(kubectl, "modest");
        modest.create("api/v1/pods", &pod("app"));
        modest.expect_running("app");
    });
}
