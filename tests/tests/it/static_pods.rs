//! Static pods, as in k3s and kubeadm.

use nix::sys::signal::Signal;
use rk_tests::kubectl::Kubectl;
use rk_tests::{Cluster, need};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const POD: &str = "vip-server";

/// A manifest as a Windows editor would save it.
fn file(says: &str) -> String {
    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: vip\n  namespace: kube-system\nspec:\n  hostNetwork: yes\n  terminationGracePeriodSeconds: 1\n  containers:\n  - name: main\n    image: rk.local/busybox:test\n    imagePullPolicy: Never\n    command: [sh, -c, \"echo {says}; exec tail -f /dev/null\"]\n"
    );
    format!("\u{feff}{}", pod.replace('\n', "\r\n"))
}

/// The mirror pod's UID and the container ID.
fn state(kubectl: &Kubectl<'_>) -> (String, String) {
    kubectl.until(
        TIMEOUT,
        &["-n=kube-system", "wait", "--for=condition=Ready", &format!("pod/{POD}"), "--timeout=5s"],
        |_| true,
    );
    let field = |path: &str| kubectl.ok(&["-n=kube-system", "get", "pod", POD, &format!("-o=jsonpath={{{path}}}")]);
    (field(".metadata.uid"), field(".status.containerStatuses[0].containerID"))
}

#[test]
fn static_pod_is_controlled_only_by_its_file() {
    if !need::met("static_pod_is_controlled_only_by_its_file", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    let folder = cluster.server.data_dir().join("agent/pod-manifests");
    std::fs::create_dir_all(&folder).expect("make the folder");
    let place = folder.join("vip.yaml");
    std::fs::write(&place, file("one")).expect("lay down the pod");
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let (mirror, container) = cluster.kubectl(|kubectl| {
        let before = state(kubectl);
        kubectl.until(TIMEOUT, &["-n=kube-system", "logs", POD], |text| text == "one\n");
        kubectl.until(TIMEOUT, &["-n=kube-system", "describe", "pod", POD], |described| {
            described.contains("Node/server") && described.contains("Started")
        });
        kubectl.ok(&["drain", "server", "--ignore-daemonsets", "--force", "--timeout=30s"]);
        assert_eq!(state(kubectl), before, "a drain leaves it alone");
        kubectl.ok(&["-n=kube-system", "delete", "pod", POD, "--wait=false"]);
        kubectl.until(TIMEOUT, &["-n=kube-system", "get", "pod", POD, "-o=jsonpath={.metadata.uid}"], |uid| {
            !uid.is_empty() && uid != before.0
        });
        let after = state(kubectl);
        assert_eq!(after.1, before.1, "its container goes on");
        after
    });

    cluster.server.stop(Signal::SIGKILL);
    cluster.server.start();
    cluster.api_answers();
    cluster.kubectl(|kubectl| {
        assert_eq!(state(kubectl), (mirror, container), "it is taken over");
        std::fs::write(&place, file("two")).expect("change the pod");
        kubectl.until(TIMEOUT, &["-n=kube-system", "logs", POD], |text| text == "two\n");
        std::fs::write(folder.join("words.yaml"), "no pod\n").expect("lay down nonsense");
        let events = ["get", "events", "--field-selector=reason=StaticPodNotMade", "-o=jsonpath={.items[*].message}"];
        kubectl.until(TIMEOUT, &events, |text| text.contains("words.yaml: it is not a v1 Pod"));
        std::fs::remove_file(&place).expect("take the pod away");
        let left = ["-n=kube-system", "get", "pods", "-o=name"];
        kubectl.until(TIMEOUT, &left, |pods| !pods.contains(POD));
    });
}
