//! The steps of two upstream conformance tests: the lifecycle of a Pod and its status, and a preconfigured RuntimeClass
//! handler.

use rk_tests::kubectl::Kubectl;
use rk_tests::process::output;
use rk_tests::{Cluster, image, need, until};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const PODS: &str = "/api/v1/namespaces/default/pods";
const NEW_IMAGE: &str = "rk.local/busybox:new";
/// A premature status depends on timing, so several pods go through the steps.
const POD_COUNT: usize = 8;

fn pod(name: &str, labels: Value) -> Value {
    let command = ["sh", "-c", "trap exit TERM; tail -f /dev/null & wait"];
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": {
        "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": image::NAME, "command": command}],
    }})
}

fn get(kubectl: &Kubectl<'_>, path: &str) -> Value {
    serde_json::from_str(&kubectl.ok(&["get", "--raw", path])).expect("parse the response")
}

/// The statuses of the conditions Ready and ContainersReady.
fn readiness(pod: &mut Value) -> Vec<&mut Value> {
    let conditions = pod["status"]["conditions"].as_array_mut().expect("the pod has conditions");
    let conditions = conditions.iter_mut().filter(|c| c["type"] == "Ready" || c["type"] == "ContainersReady");
    conditions.map(|condition| &mut condition["status"]).collect()
}

fn assert_ready(mut pod: Value) {
    let statuses = json!(readiness(&mut pod));
    assert_eq!(statuses, json!(["True", "True"]), "{pod}");
}

/// "Pods should run through the lifecycle of Pods and PodStatus" expects a ready pod whenever it reads the status after
/// the patch. kubectl is slower than that test's client, so this checks every status that was written.
fn pods_stay_ready_while_their_image_changes(kubectl: &Kubectl<'_>) {
    let selector = "test-pod-static=true";
    let first_version = get(kubectl, PODS)["metadata"]["resourceVersion"].clone();
    let names: Vec<String> = (0..POD_COUNT).map(|number| format!("pod-test-{number}")).collect();
    let pods: String = names.iter().map(|name| pod(name, json!({"test-pod-static": "true"})).to_string()).collect();
    kubectl.ok_with(&["create", "-f", "-"], &pods);
    let wait_for_all = |field: &str, value: &str| {
        let format = format!("-o=jsonpath={{.items[*].status.{field}}}");
        let expected = [value; POD_COUNT].join(" ");
        kubectl.until(TIMEOUT, &["get", "pods", "-l", selector, &format], |text| text == expected);
    };
    wait_for_all("phase", "Running");

    let patch = json!({"metadata": {"labels": {"test-pod": "patched"}},
        "spec": {"containers": [{"name": "main", "image": NEW_IMAGE}]}});
    for name in &names {
        kubectl.ok(&["patch", "pod", name, "-p", &patch.to_string()]);
    }
    wait_for_all("containerStatuses[0].restartCount", "1");
    let since = first_version.as_str().expect("the list has a resourceVersion");
    let events = kubectl.ok(&["get", "--raw", &format!("{PODS}?watch=1&timeoutSeconds=1&resourceVersion={since}")]);
    let events = events.lines().map(|line| serde_json::from_str::<Value>(line).expect("parse a watch event"));
    let running: Vec<Value> =
        events.map(|mut event| event["object"].take()).filter(|pod| pod["status"]["phase"] == "Running").collect();
    assert!(running.len() >= 3 * POD_COUNT, "each pod started, was patched and restarted: {running:?}");
    running.into_iter().for_each(assert_ready);

    let path = format!("{PODS}/{}/status", names[0]);
    let mut updated: Value = until("the status is replaced without a conflict", TIMEOUT, || {
        let mut pod = get(kubectl, &path);
        assert_ready(pod.clone());
        readiness(&mut pod).into_iter().for_each(|status| *status = "False".into());
        let mut replace = kubectl.command(&["replace", "--raw", &path, "-f", "-"]);
        let response = output(&mut replace, Some(&pod.to_string())).expect("run kubectl");
        serde_json::from_slice(&response.stdout).map_err(|_| format!("{response:?}"))
    });
    assert_eq!(json!(readiness(&mut updated)), json!(["False", "False"]));
    kubectl.ok(&["delete", "--raw", &format!("{PODS}?labelSelector=test-pod-static&gracePeriodSeconds=1")]);
    kubectl.until(TIMEOUT, &["get", "pods", "-l", selector, "-o=name"], str::is_empty);
}

fn only_declared_handlers_run_pods(kubectl: &Kubectl<'_>) {
    let handlers = kubectl.ok(&["get", "node", "server", "-o=jsonpath={.status.runtimeHandlers[*].name}"]);
    assert_eq!(handlers.trim(), "nvidia rk runc test-handler");
    for handler in ["test-handler", "undeclared"] {
        let class = json!({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": handler},
            "handler": handler});
        let mut pod = pod(handler, json!({}));
        pod["spec"]["runtimeClassName"] = handler.into();
        kubectl.ok_with(&["create", "-f", "-"], &format!("{class}{pod}"));
    }
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/test-handler", "--timeout=60s"]);
    let events = ["get", "events", "--field-selector=involvedObject.name=undeclared"];
    kubectl.until(TIMEOUT, &events, |text| text.contains("--runtime-handler-alias"));
    assert_eq!(kubectl.ok(&["get", "pod", "undeclared", "-o=jsonpath={.status.phase}"]), "Pending");
}

#[test]
fn pods_pass_the_lifecycle_and_runtime_class_conformance_steps() {
    if !need::met("pods_pass_the_lifecycle_and_runtime_class_conformance_steps", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--runtime-handler-alias=test-handler"]).with_busybox();
    image::busybox(&cluster.server.data_dir().join("agent/images/new.tar"), NEW_IMAGE);
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["get", "serviceaccount", "default", "-o=name"], |_| true);
        let images = ["get", "node", "server", "-o=jsonpath={.status.images[*].names}"];
        kubectl.until(TIMEOUT, &images, |text| text.contains(image::NAME) && text.contains(NEW_IMAGE));
        pods_stay_ready_while_their_image_changes(kubectl);
        only_declared_handlers_run_pods(kubectl);
    });
}
