//! Add-ons find a pod's volumes, network namespace and logs where the kubelet and containerd keep them.

use rk_tests::{TestNamespace, need};
use std::fs;
use std::os::unix::fs::MetadataExt;

const POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: probe}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [tail, -f, /dev/null]
    volumeMounts: [{name: sockets, mountPath: /sockets}]
  volumes: [{name: sockets, emptyDir: {}}]
"#;

#[test]
fn pod_files_are_in_upstreams_places_and_are_removed() {
    if !need::met("pod_files_are_in_upstreams_places_and_are_removed", need::CLUSTER) {
        return;
    }
    let namespace = TestNamespace::with_node("layout");
    let server = &namespace.cluster.server;
    namespace.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], POD);
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/probe", "--timeout=120s"]);
        let uid = kubectl.ok(&["get", "pod", "probe", "-o=jsonpath={.metadata.uid}"]);
        let inode =
            kubectl.ok(&["exec", "probe", "--", "sh", "-c", "touch /sockets/a; stat -L -c %i /proc/self/ns/net"]);

        let pod = server.folder.join("kubelet/pods").join(&uid);
        let file = pod.join("volumes/kubernetes.io~empty-dir/sockets/a");
        assert_eq!(file.canonicalize().expect("find the volume"), file, "a link would dangle in an add-on's container");
        assert!(server.data_dir().join("agent/pods").join(&uid).is_dir(), "the path of earlier releases");
        let netns = server.folder.join("run/netns").join(&uid).canonicalize().expect("find the namespace");
        assert!(netns.starts_with("/run/netns"), "{netns:?}");
        assert_eq!(fs::metadata(&netns).expect("inspect the namespace").ino().to_string(), inode.trim());

        fs::write(server.folder.join("log/rk.log"), "a line\n").expect("write a log");
        assert_eq!(kubectl.ok(&["get", "--raw", "/api/v1/nodes/server/proxy/logs/?query=/rk.log"]), "a line\n");
        kubectl.fails(&["get", "--raw", "/api/v1/nodes/server/proxy/logs/?query"], None);

        kubectl.ok(&["delete", "pod", "probe"]);
        rk_tests::until("the pod's files are removed", rk_tests::cluster::START, || {
            [&pod, &netns].into_iter().find(|path| path.exists()).map_or(Ok(()), |path| Err(path.display().to_string()))
        });
    });
}
