//! Static pods from manifest files on the host.

use client::Api;
use k8s_openapi::api::core::v1::Pod;
use kube::api::DeleteParams;
use runtime::ContainerState;
use serde_json::json;

use crate::test_host::{NODE, RunningNode, SERVE, TestHost, is_ready, on_test_host, shell};
use crate::waits::until;

const NAME: &str = "vip-edge";

fn write_manifest(machine: &TestHost, script: &str) {
    let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [shell("c", script)]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "vip"}, "spec": spec});
    std::fs::create_dir_all(machine.path("static")).unwrap();
    std::fs::write(machine.path("static/vip.json"), pod.to_string()).unwrap();
}

/// The UIDs of the running versions of the static pod.
fn running(rk: &RunningNode) -> Vec<String> {
    let mut pods = rk.runtime.list_pods();
    pods.retain(|pod| pod.spec.name == NAME && pod.containers.iter().any(|one| one.state == ContainerState::Running));
    pods.iter().map(|pod| pod.spec.id.to_string()).collect()
}

#[test]
fn static_pod_runs_regardless_of_the_api() {
    on_test_host(|machine, rk| async move {
        machine.api.silence(true);
        write_manifest(&machine, SERVE);
        let run = machine.path("run");
        until("the pod runs without a server", &run, || running(&rk).len() == 1).await;
        let first = running(&rk);

        machine.api.silence(false);
        let before = machine.pod(NAME, "readiness", is_ready).await;
        let mirror = machine.api.get::<Pod>("default", NAME).unwrap().metadata;
        let annotations = mirror.annotations.unwrap();
        assert_eq!(annotations["kubernetes.io/config.mirror"], first[0]);
        let owner = &mirror.owner_references.unwrap()[0];
        assert_eq!((owner.kind.as_str(), owner.name.as_str(), owner.controller), ("Node", NODE, Some(true)));

        let pods: Api<Pod> = Api::namespaced(machine.api.client(), "default");
        pods.delete(NAME, &DeleteParams::default()).await.unwrap();
        let is_another = |pod: &Pod| is_ready(pod).filter(|_| pod.metadata.uid != mirror.uid);
        assert_eq!(machine.pod(NAME, "another mirror", is_another).await, before, "the container goes on");

        let rk = machine.restart(rk, |_| {}).await;
        assert_eq!(machine.pod(NAME, "readiness", is_ready).await, before);
        assert_eq!(running(&rk), first);

        write_manifest(&machine, &format!("echo new; {SERVE}"));
        until("the new version runs alone", &run, || running(&rk).len() == 1 && running(&rk) != first).await;
        machine.pod(NAME, "another container", |pod| is_ready(pod).filter(|now| *now != before)).await;

        std::fs::remove_file(machine.path("static/vip.json")).unwrap();
        machine.gone(NAME).await;
        assert!(running(&rk).is_empty());
        (machine, rk)
    });
}
