//! Runs every workload kind.

use rk_tests::image::fetch;
use rk_tests::kubectl::Kubectl;
use rk_tests::{Cluster, TestNamespace, need};
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const WAIT: &str = "--timeout=60s";

const CONFIGURATION: &str = r"
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {COLOUR: blue, file.txt: of the map}
---
apiVersion: v1
kind: Secret
metadata: {name: hidden}
stringData: {PASSWORD: open sesame}
---
apiVersion: v1
kind: Pod
metadata: {name: full, labels: {app: full}, annotations: {note: written}}
spec:
  terminationGracePeriodSeconds: 1
  initContainers:
  - name: first
    image: rk.local/busybox:test
    command: [sh, -c, echo one >> /shared/order]
    volumeMounts: [{name: shared, mountPath: /shared}]
  - name: second
    image: rk.local/busybox:test
    command: [sh, -c, echo two >> /shared/order]
    volumeMounts: [{name: shared, mountPath: /shared}]
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, mkdir /tmp/w; echo ok > /tmp/w/index.html; exec httpd -f -p 8080 -h /tmp/w]
    envFrom: [{configMapRef: {name: settings}}, {secretRef: {name: hidden}}, {configMapRef: {name: absent, optional: true}}]
    env:
    - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1m}}}
    - {name: SELF, value: $(COLOUR)-$$(COLOUR)}
    resources: {limits: {cpu: 250m, memory: 64Mi}}
    startupProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 60}
    readinessProbe: {httpGet: {path: /index.html, port: 8080}, periodSeconds: 1}
    livenessProbe: {exec: {command: [test, '!', -e, /tmp/sick]}, periodSeconds: 1, timeoutSeconds: 60, failureThreshold: 1}
    volumeMounts:
    - {name: shared, mountPath: /shared}
    - {name: memory, mountPath: /memory}
    - {name: all, mountPath: /all}
    - {name: about, mountPath: /about}
    - {name: settings, mountPath: /one.txt, subPath: file.txt}
    - {name: shared, mountPath: /all/nested/shared}
    - {name: settings, mountPath: /about/file.txt, subPath: file.txt}
    - {name: host, mountPath: /host, readOnly: true}
    - {name: files, mountPath: /files}
  volumes:
  - {name: shared, emptyDir: {}}
  - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - {name: settings, configMap: {name: settings}}
  - {name: host, hostPath: {path: /etc, type: Directory}}
  - {name: files, image: {reference: rk.local/busybox:test, pullPolicy: Never}}
  - name: about
    downwardAPI: {items: [{path: labels, fieldRef: {fieldPath: metadata.labels}}, {path: note, fieldRef: {fieldPath: 'metadata.annotations[''note'']'}}]}
  - name: all
    projected:
      sources:
      - {secret: {name: hidden, items: [{key: PASSWORD, path: deep/password, mode: 0400}]}}
      - {configMap: {name: settings}}
      - {serviceAccountToken: {path: token, audience: vault, expirationSeconds: 3600}}
";

fn inside(kubectl: &Kubectl<'_>, pod: &str, command: &str) -> String {
    kubectl.ok(&["exec", pod, "-c", "main", "--", "sh", "-c", command])
}

#[test]
fn pod_gets_everything_its_manifest_specifies() {
    if !need::met("pod_gets_everything_its_manifest_specifies", need::CLUSTER) {
        return;
    }
    let test_namespace = TestNamespace::new("full", Cluster::ready_with(&["--test-timing=usage-sample=2"]));
    test_namespace.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], CONFIGURATION);
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/full", WAIT]);
        let facts = [
            ("cat /shared/order", "one\ntwo\n"),
            ("echo $COLOUR $PASSWORD $CPU $SELF", "blue open sesame 250 blue-$(COLOUR)\n"),
            ("cat /all/deep/password /all/file.txt /one.txt", "open sesameof the mapof the map"),
            ("cat /all/nested/shared/order /about/file.txt", "one\ntwo\nof the map"),
            ("stat -L -c %a /all/deep/password", "400\n"),
            ("cat /about/labels /about/note", "app=\"full\"written"),
            ("cut -d. -f2 /all/token | grep -c .", "1\n"),
            ("touch /host/x 2>/dev/null || echo read-only", "read-only\n"),
            ("grep -c ' /memory tmpfs' /proc/mounts", "1\n"),
            ("/files/bin/busybox true 2>/dev/null || echo not run", "not run\n"),
        ];
        for (command, answer) in facts {
            assert_eq!(inside(kubectl, "full", command), answer, "{command}");
        }
        let summary = kubectl.ok(&["get", "--raw", "/api/v1/nodes/server/proxy/stats/summary"]);
        assert!(summary.contains(r#""name":"shared""#), "volumes are in the summary: {summary}");
        kubectl.until(TIMEOUT, &["top", "pod", "full", "--containers"], |text| text.contains("main"));
        kubectl.until(TIMEOUT, &["top", "node"], |text| text.contains("server"));
        kubectl.ok(&["patch", "configmap", "settings", "-p", r#"{"data":{"file.txt":"changed"}}"#]);
        kubectl.until(TIMEOUT, &["exec", "full", "-c", "main", "--", "cat", "/all/file.txt"], |text| text == "changed");
        assert_eq!(inside(kubectl, "full", "cat /one.txt"), "of the map", "a subPath stays as it was");
        assert_eq!(inside(kubectl, "full", "cat /all/nested/shared/order"), "one\ntwo\n", "a nested mount stays");
        inside(kubectl, "full", "touch /tmp/sick");
        let restarts = "jsonpath={.status.containerStatuses[0].restartCount}";
        kubectl.until(TIMEOUT, &["get", "pod", "full", "-o", restarts], |text| text == "1");
        kubectl.until(TIMEOUT, &["get", "events"], |text| text.contains("Liveness probe failed"));
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/full", WAIT]);
        assert_eq!(inside(kubectl, "full", "cat /shared/order"), "one\ntwo\n", "init containers do not run again");
        assert_eq!(inside(kubectl, "full", "cat /one.txt"), "changed", "a new container has the new file");
        let history = "/apis/metrics.k8s.io/v1beta1/namespaces/full/pods/full?history=1h";
        kubectl.until(TIMEOUT, &["get", "--raw", history], |text| text.contains("cpuNanoCores"));
        for path in ["/metrics", "/api/v1/nodes/server/proxy/metrics"] {
            assert_reports_memory(&kubectl.ok(&["get", "--raw", path]));
        }
    });
}

/// Every size class of the heap is in use, and the heap is a part of the anonymous memory.
fn assert_reports_memory(metrics: &str) {
    let values = |prefix: &str| -> Vec<f64> {
        let samples = metrics.lines().filter(|line| line.starts_with(prefix));
        samples.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect()
    };
    let size_classes = values("rk_heap_allocated_bytes{");
    let anonymous = values(r#"rk_resident_memory_bytes{type="anonymous"}"#);

    assert_eq!(size_classes.len(), 4, "{metrics}");
    assert!(size_classes.iter().all(|bytes| *bytes > 10_000.0), "{size_classes:?}");
    assert!(size_classes.iter().sum::<f64>() < anonymous[0], "{size_classes:?}, {anonymous:?}");
}

const SETS: &str = r"
apiVersion: v1
kind: Service
metadata: {name: peers}
spec: {clusterIP: None, selector: {app: peers}, ports: [{port: 8080}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: peer}
spec:
  serviceName: peers
  replicas: 3
  selector: {matchLabels: {app: peers}}
  template:
    metadata: {labels: {app: peers}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: main
        image: rk.local/busybox:test
        command: [sh, -c, mkdir /tmp/w; hostname > /tmp/w/index.html; exec httpd -f -p 8080 -h /tmp/w]
        readinessProbe: {httpGet: {path: /index.html, port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec: {selector: {app: peers}, ports: [{port: 80, targetPort: 8080}], sessionAffinity: ClientIP}
---
apiVersion: v1
kind: Service
metadata: {name: loose}
spec: {selector: {app: peers}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: everywhere}
spec:
  selector: {matchLabels: {app: everywhere}}
  template:
    metadata: {labels: {app: everywhere}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: rk.local/busybox:test, command: [tail, -f, /dev/null]}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: sums}
spec:
  completions: 3
  parallelism: 2
  completionMode: Indexed
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: rk.local/busybox:test, command: [sh, -c, echo $JOB_COMPLETION_INDEX]}]
";

#[test]
fn all_workload_and_service_kinds_work() {
    if !need::met("all_workload_and_service_kinds_work", need::CLUSTER) {
        return;
    }
    let test_namespace = TestNamespace::with_node("every-set");
    test_namespace.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], SETS);
        kubectl.ok(&["rollout", "status", "statefulset/peer", WAIT]);
        kubectl.ok(&["rollout", "status", "daemonset/everywhere", WAIT]);
        kubectl.ok(&["wait", "--for=condition=Complete", "job/sums", WAIT]);
        let mut indexes: Vec<_> = kubectl.ok(&["logs", "-l", "job-name=sums"]).lines().map(str::to_owned).collect();
        indexes.sort();
        assert_eq!(indexes, ["0", "1", "2"]);
        let names = ["get", "pods", "-l", "app=peers", "--sort-by=.metadata.creationTimestamp", "-o", "name"];
        assert_eq!(kubectl.ok(&names), "pod/peer-0\npod/peer-1\npod/peer-2\n");
        reach(kubectl);
        kubectl.ok(&["scale", "statefulset", "peer", "--replicas=1"]);
        kubectl.until(TIMEOUT, &names, |text| text == "pod/peer-0\n");
    });
}

/// Checks per-pod DNS names, Service names and load balancing.
fn reach(kubectl: &Kubectl<'_>) {
    let addresses = kubectl.ok(&["get", "pods", "-l", "app=peers", "-o", "jsonpath={.items[*].status.podIP}"]);
    let find = ["exec", "peer-0", "--", "sh", "-c", "nslookup peers.every-set.svc.cluster.local; true"];
    kubectl.until(TIMEOUT, &find, |text| addresses.split(' ').all(|address| text.contains(address)));
    let one = ["exec", "peer-0", "--", "sh", "-c", "nslookup peer-2.peers.every-set.svc.cluster.local; true"];
    kubectl.until(TIMEOUT, &one, |text| addresses.rsplit(' ').next().is_some_and(|last| text.contains(last)));
    let answers = |service: &str| {
        let address = kubectl.ok(&["get", "service", service, "-o", "jsonpath={.spec.clusterIP}"]);
        let many = format!("for n in $(seq 40); do {}; done", fetch(&address, "80"));
        let pages =
            kubectl.until(TIMEOUT, &["exec", "peer-1", "--", "sh", "-c", &many], |text| text.lines().count() >= 40);
        pages.lines().map(str::to_owned).collect::<BTreeSet<_>>()
    };
    assert_eq!(answers("loose").len(), 3, "requests are spread over all");
    assert_eq!(answers("sticky").len(), 1, "one client stays with one pod");
}

const WEB: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: rk.local/busybox:test, command: [tail, -f, /dev/null]}]
";

#[test]
fn drain_tty_and_cascading_deletion_work() {
    let needs = [need::CLUSTER, &[need::Need::Program("script")]].concat();
    if !need::met("drain_tty_and_cascading_deletion_work", &needs) {
        return;
    }
    let cluster = Cluster::ready();
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], WEB);
        kubectl.ok(&["rollout", "status", "deployment/web", WAIT]);
        // kubectl sends its terminal size shortly after the start, and the container's terminal follows.
        let terminal = format!(
            "stty rows 33 cols 91; kubectl --kubeconfig {} exec -it deployment/web -- \
             sh -c 'until stty size | grep -q \"33 91\"; do usleep 50000; done; test -t 1 && exit 5'",
            cluster.server.kubeconfig().display()
        );
        let mut typed = cluster.server.host.command("timeout");
        typed.args(["60", "script", "-qec", &terminal, "/dev/null"]);
        let shown = rk_tests::process::output(&mut typed, Some("")).expect("script runs");
        let text = String::from_utf8_lossy(&shown.stdout);
        assert_eq!(shown.status.code(), Some(5), "a terminal of 33 rows and 91 columns: {text}");
        drain(kubectl);
        delete_owners(kubectl);
    });
}

fn drain(kubectl: &Kubectl<'_>) {
    kubectl.ok(&["drain", "server", "--ignore-daemonsets", "--delete-emptydir-data", WAIT]);
    assert!(kubectl.ok(&["get", "node", "server"]).contains("SchedulingDisabled"));
    let pending = ["get", "pods", "-l", "app=web", "-o", "jsonpath={.items[*].status.phase}"];
    kubectl.until(TIMEOUT, &pending, |text| text == "Pending Pending");
    let told = "0/1 nodes are available: 1 node(s) were unschedulable.";
    kubectl.until(TIMEOUT, &["get", "events", "--field-selector=reason=FailedScheduling"], |text| text.contains(told));
    kubectl.ok(&["uncordon", "server"]);
    kubectl.ok(&["rollout", "status", "deployment/web", WAIT]);
    kubectl.ok(&["taint", "node", "server", "closed=yes:NoExecute"]);
    kubectl.until(TIMEOUT, &pending, |text| text == "Pending Pending");
    kubectl.ok(&["taint", "node", "server", "closed-"]);
    kubectl.ok(&["rollout", "status", "deployment/web", WAIT]);
}

fn delete_owners(kubectl: &Kubectl<'_>) {
    kubectl.ok(&["delete", "deployment", "web", "--cascade=orphan"]);
    let sets = ["get", "replicasets", "-o", "name"];
    let left = kubectl.ok(&sets);
    assert!(left.starts_with("replicaset.apps/web-"), "{left}");
    assert_eq!(kubectl.ok(&["get", "pods", "-o", "name"]).lines().count(), 2);
    kubectl.ok(&["delete", left.trim(), "--cascade=foreground", WAIT]);
    assert_eq!(kubectl.ok(&["get", "pods", "-o", "name"]), "", "the owner went last");
    kubectl.ok_with(&["apply", "-f", "-"], WEB);
    kubectl.ok(&["rollout", "status", "deployment/web", WAIT]);
    kubectl.ok(&["delete", "deployment", "web"]);
    kubectl.until(TIMEOUT, &["get", "pods,replicasets", "-o", "name"], str::is_empty);
}
