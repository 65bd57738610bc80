//! The whole lifecycle of one pod, including a restart of rk.

use std::fs;
use std::net::TcpListener;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use node::ContainerHandle;
use serde_json::{Value, json};

use crate::test_host::{IMAGE, RunningNode, TestHost, container, is_ready, on_test_host, waits_for};
use crate::waits::{shows, until};

fn web() -> Value {
    let serve = "echo hello $GREETING from $NAME; cat /shared/init /config/colour; \
                 trap 'echo bye; exit 0' TERM; busybox tail -f /dev/null & wait";
    json!({
        "initContainers": [{"name": "init", "image": IMAGE,
            "command": ["sh", "-c", "echo prepared > /shared/init"],
            "volumeMounts": [{"name": "shared", "mountPath": "/shared"}]}],
        "containers": [{"name": "web", "image": IMAGE, "command": ["sh", "-c", serve],
            "env": [{"name": "GREETING", "value": "world"},
                {"name": "NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
            "readinessProbe": {"exec": {"command": ["busybox", "test", "-f", "/shared/init"]}, "periodSeconds": 1},
            "resources": {"limits": {"memory": "64Mi", "cpu": "500m"}},
            "volumeMounts": [{"name": "shared", "mountPath": "/shared"},
                {"name": "config", "mountPath": "/config", "readOnly": true}]}],
        "volumes": [{"name": "shared", "emptyDir": {}}, {"name": "config", "configMap": {"name": "settings"}}]
    })
}

pub(crate) fn settings(colour: &str) -> ConfigMap {
    let text = format!("{colour}\n");
    serde_json::from_value(json!({"metadata": {"name": "settings", "namespace": "default"}, "data": {"colour": text}}))
        .unwrap()
}

#[test]
fn full_pod_lifecycle() {
    on_test_host(|machine, rk| async move {
        // The pod starts once the object that it references exists.
        machine.create("web", web());
        machine.api.put(&settings("blue")).unwrap();
        let (id, restarts) = machine.pod("web", "readiness", is_ready).await;
        assert_eq!(restarts, 0);
        until("its words", &machine.path("logs/pods"), || machine.log("web", "web", 0).ends_with("blue\n")).await;
        let handle = runs_as_specified(&machine, &rk, &id);
        // A changed ConfigMap shows in the running container's volume.
        let volumes = machine.path("agent/pods").join(machine.uid("web")).join("volumes");
        let colour = volumes.join("kubernetes.io~configmap/config/colour");
        machine.api.put(&settings("green")).unwrap();
        shows(&colour, "green\n").await;
        // After a restart of rk it is the same container, not restarted, and its volumes are still updated.
        let rk = machine.restart(rk, |api| api.put(&settings("red")).unwrap()).await;
        shows(&colour, "red\n").await;
        assert_eq!(machine.pod("web", "the adopted container", is_ready).await, (id.clone(), 0));
        dies_and_comes_back(&machine, &rk, &handle, &id).await;
        leaves_nothing(&machine, &rk).await;
        (machine, rk)
    });
}

#[test]
fn spec_change_is_observed_during_a_slow_pull() {
    on_test_host(|machine, rk| async move {
        // A registry that accepts connections and never responds.
        let registry = TcpListener::bind("127.0.0.1:0").unwrap();
        let image = format!("{}/slow:1", registry.local_addr().unwrap());
        machine.create("slow", json!({"containers": [{"name": "c", "image": image}]}));
        machine.event("slow", "Pulling", &image).await;
        let mut pod = machine.api.get::<Pod>("default", "slow").unwrap();
        pod.metadata.resource_version = None;
        pod.metadata.generation = Some(2);
        pod.spec.as_mut().unwrap().active_deadline_seconds = Some(5000);
        machine.api.put(&pod).unwrap();
        let seen = |pod: &Pod| pod.status.as_ref()?.observed_generation.filter(|seen| *seen == 2);
        machine.pod("slow", "the change", |pod| seen(pod).and(waits_for("ContainerCreating")(pod))).await;
        (machine, rk)
    });
}

fn runs_as_specified(machine: &TestHost, rk: &RunningNode, id: &str) -> ContainerHandle {
    let pod = machine.api.get::<Pod>("default", "web").unwrap();
    let status = pod.status.unwrap();
    assert_eq!(status.phase.as_deref(), Some("Running"));
    let network = machine.pod_cidr();
    assert!(status.pod_ip.unwrap().starts_with(network.trim_end_matches("0/24")));
    assert!(status.init_container_statuses.unwrap()[0].ready);
    let handle = rk.node.container("default", "web", None, "", false).unwrap();
    assert_eq!(format!("rk://{}", handle.id), id);
    assert_eq!(machine.log("web", "web", 0), "hello world from web\nprepared\nblue\n");
    handle
}

/// A container that dies is replaced, and its termination is reported.
async fn dies_and_comes_back(machine: &TestHost, rk: &RunningNode, handle: &ContainerHandle, id: &str) {
    rk.runtime.kill(&handle.id, 9).await.unwrap();
    let again = machine.pod("web", "the restart", |pod| is_ready(pod).filter(|(_, restarts)| *restarts == 1)).await;
    assert_ne!(again.0, id);
    let pod = machine.api.get::<Pod>("default", "web").unwrap();
    let last = container(&pod).unwrap().last_state.clone().unwrap().terminated.unwrap();
    assert_eq!((last.exit_code, last.container_id.as_deref()), (137, Some(id)));
    assert!(rk.node.container("default", "web", None, "web", true).unwrap().log_path.exists());
}

/// The deleted pod exits within its grace period and leaves nothing behind.
async fn leaves_nothing(machine: &TestHost, rk: &RunningNode) {
    machine.api.delete::<Pod>("default", "web").unwrap();
    machine.gone("web").await;
    assert!(rk.runtime.list_pods().is_empty());
    assert!(!machine.path("agent/pods").join(machine.uid("web")).exists());
    assert_eq!(fs::read_dir(machine.path("logs/pods")).unwrap().count(), 0);
    assert_eq!(fs::read_dir(machine.path("logs/containers")).unwrap().count(), 0);
}
