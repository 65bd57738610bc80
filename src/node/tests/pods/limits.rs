//! Limits on a pod's use of the node other than CPU: ephemeral storage, processes and memory.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use k8s_openapi::api::core::v1::Pod;
use runtime::PodId;
use serde_json::json;

use crate::test_host::{NODE, SERVE, is_phase, is_ready, on_test_host, shell};

#[test]
fn a_reboot_with_a_full_disk_keeps_the_images_of_pods() {
    on_test_host(|machine, rk| async move {
        // The oldest image is removed first, so the unused image is the last candidate.
        let names = ["init", "app", "unused"];
        for name in names {
            let config = runtime::ImageConfig { user: name.to_owned(), ..Default::default() };
            rk.runtime.images().add_layer_image(&name.parse().unwrap(), &[], &config).unwrap();
            rk.runtime.images().pin(name, false).unwrap();
        }

        // The missing ConfigMap keeps the pod from getting containers.
        let spec = json!({
            "initContainers": [{"name": "i", "image": "init", "imagePullPolicy": "Never"}],
            "containers": [{"name": "c", "image": "app", "imagePullPolicy": "Never",
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
            "volumes": [{"name": "v", "configMap": {"name": "missing"}}]});
        machine.create("waits", spec);
        machine.pod("waits", "a status", |pod| pod.status.as_ref()?.container_statuses.clone()).await;
        rk.store.flush();

        machine.image_gc.set(node::ImageGc { high_percent: 0, low_percent: 0, minimum_age: Duration::ZERO }).unwrap();
        let rk = machine.reboot(rk).await;

        let is_present = |name: &str| rk.runtime.images().get(name).is_some();
        crate::waits::until("garbage collection", &machine.path("runtime"), || !is_present("unused")).await;
        assert_eq!(names.map(is_present), [true, true, false]);
        (machine, rk)
    });
}

#[test]
fn pods_over_their_storage_limit_are_evicted_and_others_stay() {
    on_test_host(|machine, rk| async move {
        let write = |to: &str| shell("c", &format!("busybox dd if=/dev/zero of={to} bs=1M count=8; {SERVE}"));
        let mut cache = write("/cache/file");
        cache["volumeMounts"] = json!([{"name": "cache", "mountPath": "/cache"}]);
        let volumes = json!([{"name": "cache", "emptyDir": {"sizeLimit": "4Mi"}}]);
        machine.create("volume", json!({"containers": [cache], "volumes": volumes}));
        let mut layer = write("/file");
        layer["resources"] = json!({"limits": {"ephemeral-storage": "4Mi"}});
        // A critical priority exempts it from node-pressure eviction, but not from its own limits.
        let critical =
            json!({"containers": [layer], "priority": 2_000_001_000, "priorityClassName": "system-node-critical"});
        machine.create("layer", critical);
        machine.create("neighbour", json!({"containers": [write("/file")]}));
        for (name, message) in [
            ("volume", "Usage of EmptyDir volume \"cache\" exceeds the limit \"4Mi\". "),
            ("layer", "Pod ephemeral local storage usage exceeds the total limit of containers 4Mi. "),
        ] {
            machine.pod(name, "the eviction", is_phase("Failed")).await;
            let status = machine.api.get::<Pod>("default", name).unwrap().status.unwrap();
            assert_eq!((status.reason.as_deref(), status.message.as_deref()), (Some("Evicted"), Some(message)));
            let disrupted = status.conditions.iter().flatten().any(|condition| condition.type_ == "DisruptionTarget");
            assert!(!disrupted, "it was its own doing");
            machine.event(name, "Evicted", message).await;
        }
        machine.pod("neighbour", "readiness", is_ready).await;
        (machine, rk)
    });
}

#[test]
fn files_that_rk_binds_count_toward_the_storage_limit() {
    on_test_host(|machine, rk| async move {
        let files = [
            ("hosts", "/etc/hosts"),
            ("hostname", "/etc/hostname"),
            ("resolver", "/etc/resolv.conf"),
            ("message", "/dev/termination-log"),
        ];
        for (name, file) in files {
            let mut writer = shell("c", &format!("busybox dd if=/dev/zero bs=1M count=8 >> {file}; {SERVE}"));
            writer["resources"] = json!({"limits": {"ephemeral-storage": "4Mi"}});
            machine.create(name, json!({"containers": [writer]}));
        }
        for (name, _) in files {
            machine.pod(name, "the eviction", is_phase("Failed")).await;
            machine.event(name, "Evicted", "exceeds the total limit of containers 4Mi").await;
            // The files are truncated after the status is reported.
            let directory = machine.path("agent/pods").join(machine.uid(name));
            let (started, mut ticks) = (Instant::now(), tokio::time::interval(Duration::from_millis(20)));
            while runtime::disk_usage(&directory).used_bytes > 1 << 20 {
                assert!(started.elapsed() < Duration::from_secs(30), "the eviction of {name} freed no disk space");
                ticks.tick().await;
            }
        }
        (machine, rk)
    });
}

#[test]
fn summary_reports_the_files_that_rk_binds() {
    on_test_host(|machine, rk| async move {
        let write = "for f in /etc/hosts /dev/termination-log; do busybox dd if=/dev/zero bs=1M count=2 >> $f; done";
        let mut writer = shell("c", &format!("{write}; : > /done; {SERVE}"));
        writer["readinessProbe"] = json!({"exec": {"command": ["busybox", "test", "-f", "/done"]}, "periodSeconds": 1});
        machine.create("writer", json!({"containers": [writer]}));
        machine.pod("writer", "readiness", is_ready).await;
        let (client, server) = tokio::io::duplex(1 << 16);
        let node = rk.node.clone();
        tokio::spawn(async move { node.serve(server).await });
        let request = http::Request::get("/stats/summary").body(Empty::<Bytes>::new()).unwrap();
        let body = egress::http1::send(client, request).await.unwrap().collect().await.unwrap().to_bytes();
        let summary: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let used = summary["pods"][0]["ephemeral-storage"]["usedBytes"].as_u64().unwrap();
        assert_eq!(used >> 20, 4, "{used} bytes");
        (machine, rk)
    });
}

#[test]
fn processes_and_memory_are_limited() {
    on_test_host(|machine, rk| async move {
        machine.create("web", json!({"containers": [shell("c", SERVE)]}));
        machine.pod("web", "readiness", is_ready).await;
        let group = rk.runtime.pod_status(&PodId::new(machine.uid("web"))).unwrap().cgroup_path;
        let trees = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].map(Path::new);
        let limit = |group: &str, tree: &Path| fs::read_to_string(tree.join(&group[1..]).join("pids.max")).ok();
        if let Some(tree) = trees.into_iter().find(|tree| limit(&group, tree).is_some()) {
            assert_eq!(limit(&group, tree).unwrap(), "4096\n");
            let all = group.split_inclusive("kubepods").next().unwrap();
            assert_ne!(limit(all, tree).unwrap(), "max\n", "some are left to the machine");
        }
        let files = ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"].into_iter().zip(["limit_in_bytes", "max"]);
        let files = files.map(|(tree, end)| Path::new(tree).join(&group[1..]).join(format!("memory.{end}")));
        if let Some(file) = files.into_iter().find(|file| file.exists()) {
            machine.event(NODE, "NodeAllocatableEnforced", "limit across pods").await;
            let all = file.ancestors().find(|path| path.ends_with("kubepods")).unwrap().join(file.file_name().unwrap());
            let bytes: Option<u64> = fs::read_to_string(all).unwrap().trim().parse().ok();
            let machine = fs::read_to_string("/proc/meminfo").unwrap();
            let whole: u64 = machine.split_whitespace().nth(1).unwrap().parse().unwrap();
            assert!(bytes.is_some_and(|bytes| bytes < whole * 1024), "{bytes:?} of {whole} KiB");
        }
        (machine, rk)
    });
}

#[test]
fn running_pod_without_pids_limit_does_not_get_one() {
    on_test_host(|machine, rk| async move {
        let cpu = |limit: &str| json!({"limits": {"cpu": limit}});
        let mut web = shell("c", SERVE);
        web["resources"] = cpu("200m");
        machine.create("web", json!({"containers": [web]}));
        machine.pod("web", "readiness", is_ready).await;
        let group = rk.runtime.pod_status(&PodId::new(machine.uid("web"))).unwrap().cgroup_path;
        let files = ["/sys/fs/cgroup/pids", "/sys/fs/cgroup"].map(|tree| Path::new(tree).join(&group[1..]));
        let file = files.map(|group| group.join("pids.max")).into_iter().find(|file| file.exists());
        let meanwhile = |api: &client::testing::FakeApi| {
            // This is how an older rk created it.
            file.iter().for_each(|file| fs::write(file, "max").unwrap());
            let mut pod: Pod = api.get("default", "web").unwrap();
            pod.spec.as_mut().unwrap().containers[0].resources = serde_json::from_value(cpu("300m")).unwrap();
            api.put(&pod).unwrap();
        };
        let rk = machine.restart(rk, meanwhile).await;
        machine.event("web", "ResizeCompleted", "Pod resize completed").await;
        assert!(file.iter().all(|file| fs::read_to_string(file).unwrap() == "max\n"));
        (machine, rk)
    });
}
