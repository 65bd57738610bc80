//! A node that starts while no API server is reachable.

use client::{ObjectCacheBackend, ObjectKey};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::node::v1::RuntimeClass;
use runtime::ContainerState;
use serde_json::json;

use crate::test_host::{NODE, RunningNode, SERVE, TestHost, is_phase, is_ready, on_test_host, shell};
use crate::waits::until;

fn runs(rk: &RunningNode, uid: &str) -> bool {
    let status = rk.runtime.pod_status(&uid.into());
    status.is_ok_and(|pod| pod.containers.iter().any(|container| container.state == ContainerState::Running))
}

/// A claim with a volume of the built-in provisioner, whose directory does not exist yet.
fn local_volume(machine: &TestHost) {
    let volume = json!({
        "metadata": {"name": "pv", "uid": "pv", "labels": {"rk.io/local-volume-node": NODE},
            "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
        "spec": {"capacity": {"storage": "1Mi"}, "hostPath": {"path": machine.path("storage/pv")},
            "claimRef": {"name": "data", "namespace": "default", "uid": "claim"}}});
    let claim = json!({"metadata": {"name": "data", "namespace": "default", "uid": "claim"},
        "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}});
    machine.api.put(&serde_json::from_value::<PersistentVolume>(volume).unwrap()).unwrap();
    machine.api.put(&serde_json::from_value::<PersistentVolumeClaim>(claim).unwrap()).unwrap();
}

#[test]
fn pods_run_offline_and_catch_up_when_a_server_returns() {
    on_test_host(|machine, rk| async move {
        let settings = json!({"metadata": {"name": "settings", "namespace": "default"}, "data": {"word": "hello"}});
        machine.api.put(&serde_json::from_value::<ConfigMap>(settings).unwrap()).unwrap();
        let mut serves = shell("c", &format!("echo $WORD; {SERVE}"));
        serves["env"] =
            json!([{"name": "WORD", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "word"}}}]);
        serves["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        local_volume(&machine);
        let class = json!({"metadata": {"name": "nvidia"}, "handler": "nvidia"});
        machine.api.put(&serde_json::from_value::<RuntimeClass>(class).unwrap()).unwrap();
        let spec = json!({"runtimeClassName": "nvidia", "containers": [serves], "volumes": volumes});
        machine.create("serves", spec);
        machine.create("deleted", json!({"containers": [shell("c", SERVE)]}));
        let gate = machine.path("gate");
        std::fs::create_dir(&gate).unwrap();
        nix::unistd::mkfifo(&gate.join("open"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let mut job = shell("c", "read word < /gate/open");
        job["volumeMounts"] = json!([{"name": "gate", "mountPath": "/gate"}]);
        let volumes = json!([{"name": "gate", "hostPath": {"path": gate}}]);
        machine.create("job", json!({"restartPolicy": "Never", "containers": [job], "volumes": volumes}));
        let before = machine.pod("serves", "readiness", is_ready).await;
        for name in ["deleted", "job"] {
            machine.pod(name, "readiness", is_ready).await;
        }

        let closed = json!({"metadata": {"name": "closed", "namespace": "default"}, "spec": {"podSelector": {}}});
        machine.api.put(&serde_json::from_value::<NetworkPolicy>(closed).unwrap()).unwrap();
        let kept = machine.path("agent/kept");
        until("the policy is kept, and what it is about", &kept, || {
            rk.store.flush();
            let policies = rk.store.recall("/apis/networking.k8s.io/v1/networkpolicies");
            policies.is_some_and(|kept| !kept.is_empty()) && rk.store.recall("/api/v1/namespaces").is_some()
        })
        .await;
        machine.api.silence(true);
        // Waits for the job to read.
        tokio::fs::write(gate.join("open"), "now\n").await.unwrap();
        let own = format!("/api/v1/namespaces/default/pods/{}", machine.uid("job"));
        until("the end of the job is noted", &kept, || {
            rk.store.flush();
            let noted = rk.store.recall_one(&own, &ObjectKey::cluster("status"));
            noted.is_some_and(|noted| String::from_utf8_lossy(&noted).contains("Succeeded"))
        })
        .await;
        let rk = machine.reboot(rk).await;
        for name in ["serves", "deleted"] {
            until(name, &machine.path("run"), || runs(&rk, &machine.uid(name))).await;
        }
        assert!(!runs(&rk, &machine.uid("job")), "it has done its work");

        machine.api.delete::<Pod>("default", "deleted").unwrap();
        machine.api.silence(false);
        machine.gone("deleted").await;
        machine.pod("job", "the end", is_phase("Succeeded")).await;
        let again = |pod: &Pod| is_ready(pod).filter(|now| *now != before);
        let (_, restarts) = machine.pod("serves", "its new container", again).await;
        assert_eq!(machine.log("serves", "c", u32::try_from(restarts).unwrap()), "hello\n");
        (machine, rk)
    });
}
