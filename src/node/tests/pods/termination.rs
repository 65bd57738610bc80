//! How pods and containers terminate: by completing, crashing, being deleted, or being failed by the node.

use std::fs;

use client::Api;
use client::testing::FakeApi;
use k8s_openapi::api::core::v1::{ContainerStatus, Node as NodeObject, Pod};
use kube::api::DeleteParams;
use serde_json::json;

use crate::test_host::{NODE, SERVE, container, is_phase, is_ready, on_test_host, shell, waits_for};
use crate::waits::{until, vanishes};

#[test]
fn a_job_succeeds_and_its_log_stays() {
    on_test_host(|machine, rk| async move {
        let script = "echo done; echo result > /dev/termination-log";
        machine.create("job", json!({"restartPolicy": "Never", "containers": [shell("c", script)]}));
        machine.pod("job", "success", is_phase("Succeeded")).await;
        let pod = machine.api.get::<Pod>("default", "job").unwrap();
        let ended = container(&pod).unwrap().state.clone().unwrap().terminated.unwrap();
        assert_eq!((ended.exit_code, ended.reason.as_deref()), (0, Some("Completed")));
        assert_eq!(ended.message.as_deref(), Some("result\n"));
        assert_eq!(machine.log("job", "c", 0), "done\n");
        // Its writable layer no longer uses disk space.
        let id = container(&pod).unwrap().container_id.clone().unwrap();
        let files = machine.path("runtime/containers").join(id.strip_prefix("rk://").unwrap());
        vanishes(&files).await;
        assert!(rk.node.container("default", "job", None, "c", false).is_ok_and(|c| !c.running));
        // After a restart, the node does not run the pod again and still knows it.
        let rk = machine.restart(rk, |_| {}).await;
        assert!(rk.node.container("default", "job", None, "c", false).is_ok_and(|c| !c.running && c.attempt == 0));
        (machine, rk)
    });
}

#[test]
fn a_crashing_container_backs_off() {
    on_test_host(|machine, rk| async move {
        machine.create("crash", json!({"containers": [shell("c", "echo oops >&2; exit 3")]}));
        let message = machine.pod("crash", "the back-off", waits_for("CrashLoopBackOff")).await;
        let pod = format!("crash_default({})", machine.uid("crash"));
        assert_eq!(message, format!("back-off 10s restarting failed container=c pod={pod}"));
        let pod = machine.api.get::<Pod>("default", "crash").unwrap();
        let status = container(&pod).unwrap();
        assert_eq!(status.restart_count, 1);
        assert_eq!(status.last_state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code, 3);
        machine.event("crash", "BackOff", "Back-off restarting failed container c in pod crash_default").await;
        (machine, rk)
    });
}

#[test]
fn deletion_runs_pre_stop_and_stops_sidecars_last() {
    on_test_host(|machine, rk| async move {
        let record = machine.path("record");
        fs::create_dir(&record).unwrap();
        let on_term =
            |name: &str| format!("trap 'echo {name} >> /record/order; exit 0' TERM; busybox tail -f /dev/null & wait");
        let mount = json!([{"name": "record", "mountPath": "/record"}]);
        // It exits once the sidecar has received its stop signal.
        let main_on_term = on_term("main").replace("echo main", "read told < /record/told; echo main");
        let mut main = shell("main", &main_on_term);
        main["volumeMounts"] = mount.clone();
        let hook = json!({"exec": {"command": ["sh", "-c", "echo hook >> /record/order"]}});
        main["lifecycle"] = json!({"preStop": hook});
        let mut side = shell("side", &format!("busybox mkfifo /record/told; {}", on_term("side")));
        side["volumeMounts"] = mount;
        side["lifecycle"] = json!({"preStop": {"exec": {"command": ["sh", "-c", "echo now > /record/told"]}}});
        side["restartPolicy"] = json!("Always");
        machine.create(
            "web",
            json!({"terminationGracePeriodSeconds": 10, "initContainers": [side], "containers": [main],
                "volumes": [{"name": "record", "hostPath": {"path": record, "type": "Directory"}}]}),
        );
        machine.pod("web", "readiness", is_ready).await;
        machine.api.delete::<Pod>("default", "web").unwrap();
        machine.gone("web").await;
        assert_eq!(fs::read_to_string(record.join("order")).unwrap(), "hook\nmain\nside\n");
        machine.event("web", "Killing", "Stopping container main").await;
        (machine, rk)
    });
}

#[test]
fn overrunning_hook_continues_until_its_container_has_exited() {
    on_test_host(|machine, rk| async move {
        let record = machine.path("record");
        fs::create_dir(&record).unwrap();
        // On SIGTERM, the container asks the hook whether it is still running, and records the reply.
        let told = "trap 'echo now > /record/told; read word < /record/heard; echo $word > /record/last; exit 0' TERM";
        let fifos = "busybox mkfifo /record/told /record/heard";
        let mut main = shell("c", &format!("{fifos}; {told}; busybox tail -f /dev/null & wait"));
        main["volumeMounts"] = json!([{"name": "record", "mountPath": "/record"}]);
        let hook = "echo begun; read now < /record/told; echo goes on; echo alive > /record/heard";
        main["lifecycle"] = json!({"preStop": {"exec": {"command": ["sh", "-c", hook]}}});
        let volumes = json!([{"name": "record", "hostPath": {"path": record, "type": "Directory"}}]);
        machine.create("slow", json!({"containers": [main], "volumes": volumes}));
        machine.pod("slow", "readiness", is_ready).await;
        until("the container's pipes", &record, || record.join("heard").exists()).await;
        machine.api.delete::<Pod>("default", "slow").unwrap();
        machine.gone("slow").await;
        assert_eq!(fs::read_to_string(record.join("last")).unwrap(), "alive\n");
        (machine, rk)
    });
}

#[test]
fn pods_stop_at_host_shutdown_and_restart_after_reboot() {
    on_test_host(|machine, rk| async move {
        let record = machine.path("record");
        fs::create_dir(&record).unwrap();
        let mut before = Vec::new();
        for (name, priority) in [("needed", 2_000_000_000), ("web", 0)] {
            let last = format!("trap 'echo {name} >> /record/order; exit 0' TERM; echo > /record/{name}");
            let mut main = shell("main", &format!("{last}; busybox tail -f /dev/null & wait"));
            main["volumeMounts"] = json!([{"name": "record", "mountPath": "/record"}]);
            machine.create(
                name,
                json!({"priority": priority, "containers": [main],
                    "volumes": [{"name": "record", "hostPath": {"path": record, "type": "Directory"}}]}),
            );
            before.push((name, machine.pod(name, "readiness", is_ready).await.0));
            // Any earlier, it would miss the stop signal.
            until(name, &record, || record.join(name).exists()).await;
        }
        rk.node.stop_pods_for_shutdown().await;
        assert_eq!(fs::read_to_string(record.join("order")).unwrap(), "web\nneeded\n");
        let leaves = |api: &FakeApi| {
            let conditions = api.get::<NodeObject>("", NODE)?.status?.conditions?;
            conditions.into_iter().find(|one| one.message.as_deref() == Some("node is shutting down"))
        };
        let told = machine.api.wait_for(leaves).await.expect("the node says that it goes");
        assert_eq!((told.type_.as_str(), told.status.as_str()), ("Ready", "False"));
        machine.event(NODE, "NodeShutdown", "detected shutdown event").await;
        machine.create("late", json!({"containers": [shell("c", SERVE)]}));
        machine.pod("late", "the rejection", is_phase("Failed")).await;
        let status = machine.api.get::<Pod>("default", "late").unwrap().status.unwrap();
        assert_eq!(status.reason.as_deref(), Some("NodeShutdown"));
        assert!(status.message.unwrap().ends_with("Pod was rejected as the node is shutting down."));
        let rk = machine.reboot(rk).await;
        for (name, former) in before {
            let is_new = |pod: &Pod| is_ready(pod).filter(|(id, _)| *id != former);
            machine.pod(name, "its next life", is_new).await;
        }
        (machine, rk)
    });
}

#[test]
fn pod_with_restart_policy_never_does_not_restart_after_reboot() {
    on_test_host(|machine, rk| async move {
        let record = machine.path("record");
        fs::create_dir(&record).unwrap();
        let mut init = shell("init", "echo done >> /record/init");
        init["volumeMounts"] = json!([{"name": "record", "mountPath": "/record"}]);
        let late = json!({"name": "c", "image": "rk.local/none:1", "imagePullPolicy": "Never"});
        machine.create(
            "once",
            json!({"restartPolicy": "Never", "initContainers": [init], "containers": [late],
                "volumes": [{"name": "record", "hostPath": {"path": record, "type": "Directory"}}]}),
        );
        machine.pod("once", "the missing image", waits_for("ErrImageNeverPull")).await;
        let rk = machine.reboot(rk).await;
        machine.pod("once", "its end", is_phase("Failed")).await;
        assert_eq!(fs::read_to_string(record.join("init")).unwrap(), "done\n");
        (machine, rk)
    });
}

#[test]
fn shortened_grace_period_takes_effect() {
    on_test_host(|machine, rk| async move {
        let deaf = "trap 'echo asked' TERM; busybox tail -f /dev/null & while :; do wait; done";
        machine.create("deaf", json!({"terminationGracePeriodSeconds": 300, "containers": [shell("c", deaf)]}));
        machine.pod("deaf", "readiness", is_ready).await;
        let api: Api<Pod> = Api::namespaced(machine.api.client(), "default");
        api.delete("deaf", &DeleteParams::default().grace_period(300)).await.unwrap();
        let log = machine.path("logs/pods").join(format!("default_deaf_{}/c/0.log", machine.uid("deaf")));
        machine.event("deaf", "Killing", "Stopping container c").await;
        assert!(log.exists());
        // This is what the API server stores when a second deletion has a shorter grace period.
        let mut pod = machine.api.get::<Pod>("default", "deaf").unwrap();
        pod.metadata.deletion_grace_period_seconds = Some(1);
        machine.api.put(&pod).unwrap();
        machine.gone("deaf").await;
        (machine, rk)
    });
}

#[test]
fn pod_deleted_while_rk_was_down_is_cleaned_up() {
    on_test_host(|machine, rk| async move {
        machine.create("orphan", json!({"containers": [shell("c", SERVE)]}));
        machine.create("stays", json!({"containers": [shell("c", SERVE)]}));
        machine.pod("orphan", "readiness", is_ready).await;
        let (kept, _) = machine.pod("stays", "readiness", is_ready).await;
        let rk = machine
            .restart(rk, |api| {
                // The object disappears at once, as with a forced deletion.
                let mut pod = api.get::<Pod>("default", "orphan").unwrap();
                pod.spec.as_mut().unwrap().node_name = Some("elsewhere".into());
                api.put(&pod).unwrap();
            })
            .await;
        let folders = machine.path("agent/pods");
        let folder = folders.join(machine.uid("orphan"));
        until("the orphan's end", &folders, || !folder.exists() && rk.runtime.list_pods().len() == 1).await;
        assert_eq!(machine.pod("stays", "readiness", is_ready).await, (kept, 0));
        let mut pod = machine.api.get::<Pod>("default", "orphan").unwrap();
        pod.spec.as_mut().unwrap().node_name = None;
        machine.api.put(&pod).unwrap();
        (machine, rk)
    });
}

#[test]
fn active_deadline_fails_pod() {
    on_test_host(|machine, rk| async move {
        machine.create("late", json!({"activeDeadlineSeconds": 1, "containers": [shell("c", SERVE)]}));
        machine.pod("late", "failure", is_phase("Failed")).await;
        let status = machine.api.get::<Pod>("default", "late").unwrap().status.unwrap();
        assert_eq!(status.reason.as_deref(), Some("DeadlineExceeded"));
        (machine, rk)
    });
}

#[test]
fn a_pod_that_does_not_fit_is_rejected() {
    on_test_host(|machine, rk| async move {
        let mut big = shell("c", SERVE);
        big["resources"] = json!({"requests": {"cpu": "4000"}});
        machine.create("big", json!({"containers": [big]}));
        machine.pod("big", "rejection", is_phase("Failed")).await;
        let status = machine.api.get::<Pod>("default", "big").unwrap().status.unwrap();
        assert_eq!(status.reason.as_deref(), Some("OutOfcpu"));
        assert!(status.message.unwrap().starts_with("Pod was rejected: Node didn't have enough resource: cpu"));
        (machine, rk)
    });
}

#[test]
fn sidecars_do_not_keep_a_finished_pod_alive() {
    on_test_host(|machine, rk| async move {
        let mut side = shell("side", SERVE);
        side["restartPolicy"] = json!("Always");
        machine.create(
            "job",
            json!({"restartPolicy": "Never", "initContainers": [side], "containers": [shell("c", "exit 0")]}),
        );
        machine.pod("job", "success", is_phase("Succeeded")).await;
        (machine, rk)
    });
}

#[test]
fn restart_all_containers_stops_them_concurrently() {
    on_test_host(|machine, rk| async move {
        let record = machine.path("record");
        fs::create_dir(&record).unwrap();
        let first = format!("if [ -e /record/again ]; then {SERVE}; exit 0; fi; echo > /record/again");
        let script = format!("{first}; read told < /record/b; read told < /record/c; exit 42");
        // Each exits once the other has received its stop signal.
        let ends = |name: &str, last: &str| {
            format!("trap '{last}; exit 0' TERM; echo > /record/{name} & busybox tail -f /dev/null & wait")
        };
        let mut all = [
            shell("init", "cd /record; busybox mkfifo told b c; exit 0"),
            shell("a", &script),
            shell("b", &ends("b", "echo > /record/told")),
            shell("c", &ends("c", "read told < /record/told")),
        ];
        all.iter_mut().for_each(|one| one["volumeMounts"] = json!([{"name": "record", "mountPath": "/record"}]));
        let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}});
        (all[1]["restartPolicy"], all[1]["restartPolicyRules"]) = (json!("Never"), json!([rule]));
        machine.create(
            "again",
            json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 10,
                "initContainers": [all[0]], "containers": all[1..],
                "volumes": [{"name": "record", "hostPath": {"path": record, "type": "Directory"}}]}),
        );
        let ended = |pod: &Pod| {
            let others = pod.status.as_ref()?.container_statuses.as_ref()?.get(1..)?;
            let code = |one: &ContainerStatus| Some(one.last_state.as_ref()?.terminated.as_ref()?.exit_code);
            others.iter().map(code).collect::<Option<Vec<i32>>>()
        };
        assert_eq!(machine.pod("again", "its next life", ended).await, [0, 0]);
        (machine, rk)
    });
}

#[test]
fn pod_is_preempted_for_a_critical_pod() {
    on_test_host(|machine, rk| async move {
        let processors = |api: &FakeApi| api.get::<NodeObject>("", NODE)?.status?.allocatable?.remove("cpu");
        let all = machine.api.wait_for(processors).await.expect("the node tells what it has");
        let mut greedy = shell("c", &SERVE.replace("TERM;", "TERM; echo up;"));
        greedy["resources"] = json!({"requests": {"cpu": all}});
        // The grace period is far longer than the test's timeout: its resources are freed as soon as its container has
        // exited.
        machine.create("plain", json!({"terminationGracePeriodSeconds": 300, "containers": [greedy.clone()]}));
        machine.pod("plain", "readiness", is_ready).await;
        // Any earlier, it would miss the stop signal.
        until("its trap", &machine.path("logs/pods"), || machine.log("plain", "c", 0) == "up\n").await;
        machine.create("vital", json!({"priority": 2_000_000_000, "containers": [greedy]}));
        machine.pod("vital", "readiness", is_ready).await;
        machine.event("plain", "Preempting", "Preempted in order to admit critical pod").await;
        machine.pod("plain", "its end", is_phase("Succeeded")).await;
        let status = machine.api.get::<Pod>("default", "plain").unwrap().status.unwrap();
        assert!(status.conditions.unwrap().iter().any(|one| one.type_ == "DisruptionTarget" && one.status == "True"));
        (machine, rk)
    });
}
