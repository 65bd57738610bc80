//! Tries to write to every mount that must be read-only, from inside containers. [`super::virtual_machine`] runs the same
//! probe on cgroup v2.

use rk_tests::kubectl::Kubectl;
use rk_tests::{TestNamespace, need};

const OBJECTS: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: mounts}
data: {key: value}
---
apiVersion: v1
kind: Secret
metadata: {name: mounts}
stringData: {key: value}
"#;

const POD: &str = r#"
---
apiVersion: v1
kind: Pod
metadata: {name: mounts}
spec:
  hostUsers: HOST_USERS
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [tail, -f, /dev/null]
    securityContext: {readOnlyRootFilesystem: true}
    resources: {limits: {memory: 64Mi}}
    volumeMounts:
    - {name: empty, mountPath: /writable}
    - {name: empty, mountPath: /v/empty, readOnly: true}
    - {name: empty, mountPath: /v/recursive, readOnly: true, recursiveReadOnly: Enabled}
    - {name: empty, mountPath: /v/sub-path, readOnly: true, subPath: sub}
    - {name: config, mountPath: /v/config}
    - {name: config, mountPath: /v/config-file, subPath: key}
    - {name: secret, mountPath: /v/secret, readOnly: false}
    - {name: secret, mountPath: /v/secret-file, subPath: key}
    - {name: projected, mountPath: /v/projected}
    - {name: downward, mountPath: /v/downward}
  volumes:
  - {name: empty, emptyDir: {}}
  - {name: config, configMap: {name: mounts}}
  - {name: secret, secret: {secretName: mounts}}
  - {name: projected, projected: {sources: [{configMap: {name: mounts}}]}}
  - {name: downward, downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
"#;

/// Prints what is not as it should be. It creates a directory or opens a file, but writes no data to the kernel.
const PROBE: &str = r#"
probe() {
  if [ -d "$1" ]; then error=$(mkdir "$1/probe" 2>&1); else error=$( (: >>"$1") 2>&1); fi
  case $error in *"Read-only file system"*) ;; *) echo "$1 is not read-only: $error" ;; esac
}
for path in / /etc/resolv.conf /etc/hostname /v/* /var/run/secrets/kubernetes.io/serviceaccount /sys /sys/fs/cgroup /writable
do probe $path; done
for path in /sys/fs/cgroup/*/ /sys/firmware /proc/acpi /proc/asound /proc/scsi; do [ ! -d $path ] || probe $path; done
limit=/sys/fs/cgroup/memory.max; [ -e $limit ] || limit=/sys/fs/cgroup/memory/memory.limit_in_bytes
(: >>$limit) 2>/dev/null && echo "$limit is writable"
cat $limit
# procfs reports other errors first, so check the last mount at each path.
for path in /proc/bus /proc/fs /proc/irq /proc/sys /proc/sysrq-trigger; do
  [ ! -e $path ] || grep " $path " /proc/mounts | tail -n 1 | grep -q ' ro,' || echo "$path is not read-only"
done
(: >>/proc/sys/kernel/hostname) 2>/dev/null && echo "/proc/sys is writable"
for path in /proc/interrupts /proc/kcore /proc/keys /proc/latency_stats /proc/timer_list; do
  [ ! -e $path ] || [ -c $path ] || echo "$path is not masked"
done
for path in /sys/firmware/* /proc/acpi/* /proc/asound/* /proc/scsi/*; do [ ! -e "$path" ] || echo "$path is not masked"; done
"#;

/// Runs the probe in a new pod. Without `host_users`, the pod has a user namespace.
pub(crate) fn probe(kubectl: &Kubectl<'_>, host_users: bool) {
    let pod = POD.replace("HOST_USERS", &host_users.to_string());
    kubectl.ok_with(&["apply", "-f", "-"], &format!("{OBJECTS}{pod}"));
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/mounts", "--timeout=300s"]);
    // The writable volume shows that the probe can fail.
    let expected = format!("/writable is not read-only: \n{}\n", 64 << 20);
    assert_eq!(kubectl.ok(&["exec", "mounts", "--", "sh", "-c", PROBE]), expected, "hostUsers: {host_users}");
    kubectl.ok(&["delete", "pod", "mounts"]);
}

#[test]
fn containers_cannot_write_to_read_only_mounts() {
    if !need::met("containers_cannot_write_to_read_only_mounts", need::CLUSTER) {
        return;
    }
    TestNamespace::with_node("read-only").kubectl(|kubectl| {
        probe(kubectl, true);
        probe(kubectl, false);
    });
}
