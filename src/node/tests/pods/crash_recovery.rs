//! rk is killed between two steps, and completes them after its restart.

use std::fs;

use k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use crate::test_host::{IMAGE, SERVE, is_phase, is_ready, on_test_host, shell, waits_for};
use crate::waits::until;

#[test]
fn half_created_sandbox_is_completed() {
    on_test_host(|machine, rk| async move {
        // The sandbox exists, but the container does not yet.
        let mut waits = shell("c", "busybox grep late /etc/hosts");
        waits["image"] = json!("rk.local/none:1");
        waits["imagePullPolicy"] = json!("Never");
        machine.create("late", json!({"restartPolicy": "Never", "containers": [waits]}));
        machine.pod("late", "the missing image", waits_for("ErrImageNeverPull")).await;
        let hosts = machine.path("agent/pods").join(machine.uid("late")).join("etc-hosts");
        let meanwhile = |api: &client::testing::FakeApi| {
            // The hosts file is written last.
            fs::remove_file(&hosts).unwrap();
            let mut pod: Pod = api.get("default", "late").unwrap();
            pod.spec.as_mut().unwrap().containers[0].image = Some(IMAGE.to_owned());
            api.put(&pod).unwrap();
        };
        let rk = machine.restart(rk, meanwhile).await;
        machine.pod("late", "success", is_phase("Succeeded")).await;
        let links = fs::read_dir(machine.path("logs/containers")).unwrap().flatten();
        assert_eq!(links.filter(|link| link.file_name().to_string_lossy().starts_with("late_default_c-")).count(), 1);
        (machine, rk)
    });
}

#[test]
fn unreported_addresses_are_reported_after_restart() {
    on_test_host(|machine, rk| async move {
        machine.create("agent", json!({"hostNetwork": true, "containers": [shell("c", SERVE)]}));
        let has_address = |pod: &Pod| pod.status.as_ref()?.pod_ip.clone().filter(|_| is_ready(pod).is_some());
        let address = machine.pod("agent", "an address", has_address).await;
        let meanwhile = |api: &client::testing::FakeApi| {
            let mut pod: Pod = api.get("default", "agent").unwrap();
            let status = pod.status.as_mut().unwrap();
            (status.pod_ip, status.pod_ips) = (None, None);
            api.put(&pod).unwrap();
        };
        let rk = machine.restart(rk, meanwhile).await;
        assert_eq!(machine.pod("agent", "the same address", has_address).await, address);
        (machine, rk)
    });
}

#[test]
fn container_with_interrupted_hook_becomes_ready() {
    on_test_host(|machine, rk| async move {
        let mut hooked = shell("c", SERVE);
        let hook = "echo $$ > /begun; busybox tail -f /dev/null";
        // The container becomes ready only if its hook survives the restart.
        let hook_runs = "read pid < /begun && test -e /proc/$pid/exe";
        hooked["readinessProbe"] = json!({"exec": {"command": ["sh", "-c", hook_runs]}, "periodSeconds": 1});
        hooked["lifecycle"] = json!({"postStart": {"exec": {"command": ["sh", "-c", hook]}}});
        machine.create("hooked", json!({"containers": [hooked]}));
        let containers = machine.path("runtime/containers");
        let has_begun = || {
            let mut all = fs::read_dir(&containers).into_iter().flatten().flatten();
            all.any(|container| container.path().join("upper/begun").exists())
        };
        until("the hook", &containers, has_begun).await;
        let rk = machine.restart(rk, |_| ()).await;
        machine.pod("hooked", "readiness", is_ready).await;
        (machine, rk)
    });
}
