//! Restart rules, and init containers that fail without an exit code.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::{Value, json};

use crate::test_host::{is_phase, on_test_host, shell};

fn statuses(pod: &Pod) -> Vec<&ContainerStatus> {
    let lists = pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten().collect()
}

fn with(mut container: Value, fields: Value) -> Value {
    container.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    container
}

#[test]
fn restart_all_containers_restarts_each_container_once_without_a_grace_period() {
    on_test_host(|machine, rk| async move {
        // As the first process of a container, it ignores SIGTERM.
        let forever = "exec busybox tail -f /dev/null";
        let rule = json!({"restartPolicy": "Never", "restartPolicyRules": [
            {"action": "RestartAllContainers", "exitCodes": {"operator": "NotIn", "values": [0]}}]});
        let trigger = shell("trigger", &format!("test -e /state/seen && {forever}; : >/state/seen; exit 7"));
        // The hook delays the next container until this one has exited.
        let fields = json!({"volumeMounts": [{"name": "state", "mountPath": "/state"}],
            "lifecycle": {"postStart": {"sleep": {"seconds": 1}}}});
        let trigger = with(with(trigger, rule.clone()), fields);
        let sidecar = with(shell("sidecar", forever), json!({"restartPolicy": "Always"}));
        for (name, init, worker) in [
            ("init", vec![shell("setup", "true"), sidecar], shell("worker", forever)),
            ("two-rules", Vec::new(), with(shell("worker", forever), rule)),
        ] {
            let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 3600, "initContainers": init,
                "containers": [trigger, worker], "volumes": [{"name": "state", "emptyDir": {}}]});
            machine.create(name, spec);
        }
        for (name, containers) in [("init", 4), ("two-rules", 2)] {
            let has_restarted = |status: &&ContainerStatus| {
                status.ready && status.last_state.as_ref().is_some_and(|last| last.terminated.is_some())
            };
            let counts = |pod: &Pod| {
                let counts: Vec<_> = statuses(pod).into_iter().filter(has_restarted).map(|s| s.restart_count).collect();
                (counts.len() == containers).then_some(counts)
            };
            assert_eq!(machine.pod(name, "the restart", counts).await, vec![1; containers], "{name}");
        }
        (machine, rk)
    });
}

#[test]
fn init_container_fails_if_one_of_its_processes_is_oom_killed() {
    on_test_host(|machine, rk| async move {
        let init = shell("init", "busybox dd if=/dev/zero of=/dev/null bs=100M count=1; exit 0");
        let init = with(init, json!({"resources": {"limits": {"memory": "30Mi"}}}));
        machine.create(
            "oom",
            json!({"restartPolicy": "Never", "initContainers": [init], "containers": [shell("main", "true")]}),
        );
        machine.pod("oom", "the failure", is_phase("Failed")).await;
        let ends =
            |pod: &Pod| Some(statuses(pod).iter().map(|s| s.state.clone().unwrap().terminated).collect::<Vec<_>>());
        let ends = machine.pod("oom", "its status", ends).await;
        assert_eq!(ends[0].as_ref().unwrap().reason.as_deref(), Some("OOMKilled"));
        assert!(ends[1].as_ref().is_none_or(|main| main.started_at.is_none()), "{ends:?}");
        (machine, rk)
    });
}
