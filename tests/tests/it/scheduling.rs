//! Scheduling on a full node: preemption, kubelet rejection, and release of resources.

use rk_tests::kubectl::Kubectl;
use rk_tests::{Cluster, need};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
/// A script that ignores SIGTERM.
const IGNORES_SIGTERM: &str = "trap '' TERM; exec tail -f /dev/null";
const EXITS_ON_SIGTERM: &str = "trap 'exit 0' TERM; tail -f /dev/null & wait";

/// A workload whose pods are bound to a node that cannot fit them.
const OVERSIZED_WORKLOAD: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: stubborn}
spec:
  replicas: 3
  selector: {matchLabels: {app: stubborn}}
  template:
    metadata: {labels: {app: stubborn}}
    spec:
      nodeName: server
      containers: [{name: main, image: rk.local/busybox:test, command: [tail, -f, /dev/null], resources: {requests: {cpu: CPU}}}]
";

/// Half of the node's CPU, in millicores.
fn half(kubectl: &Kubectl<'_>) -> u64 {
    let cpu = kubectl.ok(&["get", "node", "server", "-o", "jsonpath={.status.allocatable.cpu}"]);
    let thousandths = cpu.strip_suffix('m').map_or_else(|| cpu.parse::<u64>().map(|cores| cores * 1000), str::parse);
    thousandths.expect("the node has processors") / 2
}

struct Pod<'a> {
    name: &'a str,
    cpu: u64,
    class: &'a str,
    grace: u64,
    script: &'a str,
    /// Additional lines for the pod spec.
    more: &'a str,
}

impl Pod<'_> {
    fn create(&self, kubectl: &Kubectl<'_>) {
        let Pod { name, cpu, class, grace, script, more } = self;
        let manifest = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec:\n  priorityClassName: {class}\n  terminationGracePeriodSeconds: {grace}\n{more}  containers:\n  - name: main\n    image: rk.local/busybox:test\n    imagePullPolicy: Never\n    command: [sh, -c, {script:?}]\n    resources: {{requests: {{cpu: {cpu}m}}}}\n"
        );
        kubectl.ok_with(&["create", "-f", "-"], &manifest);
    }
}

fn wait_ready(kubectl: &Kubectl<'_>, name: &str) {
    kubectl.ok(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=90s"]);
}

fn field(kubectl: &Kubectl<'_>, pod: &str, path: &str) -> String {
    kubectl.ok(&["get", "pod", pod, "-o", &format!("jsonpath={{{path}}}")])
}

fn event(kubectl: &Kubectl<'_>, pod: &str, reason: &str) -> String {
    let selector = format!("--field-selector=involvedObject.name={pod},reason={reason}");
    kubectl.until(TIMEOUT, &["get", "events", &selector, "-o", "jsonpath={.items[*].message}"], |text| !text.is_empty())
}

fn classes(kubectl: &Kubectl<'_>) {
    kubectl.ok(&["create", "priorityclass", "high", "--value=1000"]);
    kubectl.ok(&["create", "priorityclass", "low", "--value=1"]);
}

/// A pod's resources are free once it has terminated; its object is deleted after the node has cleaned up.
fn terminates_and_is_deleted(kubectl: &Kubectl<'_>, pod: &str) {
    let phase = ["get", "pod", pod, "--ignore-not-found", "-o=jsonpath={.status.phase}"];
    let now = kubectl.ok(&phase);
    assert!(matches!(now.as_str(), "" | "Failed" | "Succeeded"), "{pod} is {now}");
    kubectl.until(TIMEOUT, &phase, str::is_empty);
}

#[test]
fn high_priority_pod_preempts_and_keeps_the_freed_capacity() {
    if !need::met("high_priority_pod_preempts_and_keeps_the_freed_capacity", need::CLUSTER) {
        return;
    }
    Cluster::ready().kubectl(|kubectl| {
        classes(kubectl);
        let cpu = half(kubectl);
        let low = |name, grace, script| Pod { name, cpu, class: "low", grace, script, more: "" };
        low("guarded", 0, EXITS_ON_SIGTERM).create(kubectl);
        low("victim", 12, IGNORES_SIGTERM).create(kubectl);
        wait_ready(kubectl, "guarded");
        wait_ready(kubectl, "victim");
        kubectl.ok(&["create", "pdb", "guard", "--selector=app=guarded", "--min-available=1"]);
        let healthy = "jsonpath={.status.currentHealthy} {.status.disruptionsAllowed}";
        kubectl.until(TIMEOUT, &["get", "pdb", "guard", "-o", healthy], |text| text == "1 0");

        Pod { name: "high", cpu, class: "high", grace: 0, script: EXITS_ON_SIGTERM, more: "" }.create(kubectl);
        let nominated = "jsonpath={.status.nominatedNodeName}";
        kubectl.until(TIMEOUT, &["get", "pod", "high", "-o", nominated], |node| node == "server");
        // This pod waits for the same capacity, and must not get it when the victim is gone.
        low("late", 0, EXITS_ON_SIGTERM).create(kubectl);
        let condition = ".status.conditions[?(@.type==\"DisruptionTarget\")]";
        assert_eq!(field(kubectl, "victim", &format!("{condition}.reason")), "PreemptionByScheduler");
        assert_eq!(
            field(kubectl, "victim", &format!("{condition}.message")),
            "default-scheduler: preempting to accommodate a higher priority pod"
        );
        let uid = field(kubectl, "high", ".metadata.uid");
        assert_eq!(event(kubectl, "victim", "Preempted"), format!("Preempted by pod {uid} on node server"));
        assert_eq!(event(kubectl, "high", "FailedScheduling"), "0/1 nodes are available: 1 Insufficient cpu.");
        wait_ready(kubectl, "high");
        terminates_and_is_deleted(kubectl, "victim");
        assert_eq!(field(kubectl, "high", ".status.nominatedNodeName"), "", "the room is taken");
        assert_eq!(field(kubectl, "guarded", ".status.phase"), "Running");
        assert_eq!(field(kubectl, "late", ".spec.nodeName"), "");
        // Victims without a grace period are deleted immediately.
        Pod { name: "higher", cpu, class: "high", grace: 0, script: EXITS_ON_SIGTERM, more: "" }.create(kubectl);
        wait_ready(kubectl, "higher");
        kubectl.fails(&["get", "pod", "guarded"], None);
        let refused = "0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.";
        assert!(event(kubectl, "late", "FailedScheduling").contains(refused));
    });
}

#[test]
fn full_node_rejects_pods_until_capacity_is_free() {
    if !need::met("full_node_rejects_pods_until_capacity_is_free", need::CLUSTER) {
        return;
    }
    Cluster::ready().kubectl(|kubectl| {
        classes(kubectl);
        let cpu = half(kubectl) * 2;
        let here = "  nodeName: server\n";
        let whole = |name, more| Pod { name, cpu, class: "low", grace: 12, script: IGNORES_SIGTERM, more };
        whole("first", here).create(kubectl);
        wait_ready(kubectl, "first");
        whole("refused", here).create(kubectl);
        kubectl.until(TIMEOUT, &["get", "pod", "refused", "-o", "jsonpath={.status.phase}"], |phase| phase == "Failed");
        assert_eq!(field(kubectl, "refused", ".status.reason"), "OutOfcpu");
        let why = format!("Node didn't have enough resource: cpu, requested: {cpu}, used: {cpu}, capacity: {cpu}");
        assert_eq!(field(kubectl, "refused", ".status.message"), format!("Pod was rejected: {why}"));
        assert_eq!(event(kubectl, "refused", "OutOfcpu"), why);
        let row = kubectl.ok(&["get", "pod", "refused", "--no-headers"]);
        assert!(row.contains("0/1") && row.contains("OutOfcpu"), "{row}");
        Pod { cpu: 0, more: "  nodeName: server\n  nodeSelector: {disk: none}\n", ..whole("stray", "") }
            .create(kubectl);
        kubectl
            .until(TIMEOUT, &["get", "pod", "stray", "-o", "jsonpath={.status.reason}"], |why| why == "NodeAffinity");
        assert_eq!(
            field(kubectl, "stray", ".status.message"),
            "Pod was rejected: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"
        );
        // The controller replaces rejected pods one at a time, with back-off.
        let stubborn = OVERSIZED_WORKLOAD.replace("CPU", &format!("{cpu}m"));
        kubectl.ok_with(&["create", "-f", "-"], &stubborn);
        let refused = ["get", "pods", "-l", "app=stubborn", "-o", "jsonpath={.items[*].status.reason}"];
        let reasons = kubectl.until(TIMEOUT, &refused, |reasons| reasons.split_whitespace().count() > 3);
        assert!(reasons.split_whitespace().count() < 6, "{reasons}");
        kubectl.ok(&["delete", "deployment", "stubborn"]);
        // The scheduler waits for a terminating pod's resources, and the node has freed them when the new pod arrives.
        kubectl.ok(&["delete", "pod", "first", "--wait=false"]);
        whole("next", "").create(kubectl);
        assert_eq!(field(kubectl, "next", ".spec.nodeName"), "", "the room is not free before the other has ended");
        wait_ready(kubectl, "next");
        terminates_and_is_deleted(kubectl, "first");
        // A force-deleted pod is still terminating while its successor starts.
        kubectl.ok(&["delete", "pod", "next", "--grace-period=0", "--force"]);
        whole("last", "").create(kubectl);
        wait_ready(kubectl, "last");
    });
}
