//! Device plugins on the node: their devices count as resources, and containers get them through every mechanism that a
//! plugin can use.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use client::Api;
use k8s_openapi::api::core::v1::{ConfigMap, Node as NodeObject, Pod};
use kube::api::{DeleteParams, Patch, PatchParams};
use runtime::images::{FileSource, ImageFile};
use runtime::{ImageConfig, Runtime};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::nvidia;
use crate::plugin::{Allocated, Cdi, Mount, Node, Plugin};
use crate::test_host::{IMAGE, NODE, SERVE, TestHost, container, is_phase, is_ready, on_test_host, shell, waits_for};
use crate::waits::listens;

const RESOURCE: &str = "example.com/gpu";

/// The capacity and allocatable amount in the Node's status.
fn amounts(node: &NodeObject) -> Option<(String, String)> {
    let status = node.status.as_ref()?;
    let amount = |all: &Option<std::collections::BTreeMap<String, _>>| {
        all.as_ref()?
            .get(RESOURCE)
            .map(|amount: &k8s_openapi::apimachinery::pkg::api::resource::Quantity| amount.0.clone())
    };
    Some((amount(&status.capacity)?, amount(&status.allocatable)?))
}

async fn wait_for_amounts(machine: &TestHost, capacity: &str, allocatable: &str) {
    let wanted = Some((capacity.to_owned(), allocatable.to_owned()));
    let seen = machine.api.wait_for(|api| (amounts(&api.get("", NODE)?) == wanted).then_some(())).await;
    assert!(seen.is_some(), "{:?}", machine.api.get::<NodeObject>("", NODE).unwrap().status);
}

/// A device node, a library, and further edits through a CDI file.
fn allocate_response(machine: &TestHost) -> Allocated {
    let library = machine.path("libvendor.so.1");
    fs::write(&library, "library\n").unwrap();
    fs::create_dir_all(machine.path("cdi")).unwrap();
    let cdi = json!({"cdiVersion": "0.6.0", "kind": "example.com/gpu",
        "devices": [{"name": "all", "containerEdits": {"deviceNodes": [{"path": "/dev/vendor-control", "hostPath": "/dev/zero"}]}}],
        "containerEdits": {"env": ["BY=cdi"], "additionalGids": [4321], "hooks": [{"hookName": "createContainer",
            "path": "/bin/sh", "args": ["sh", "-c", format!("echo ran >> {}", machine.path("hook").display())]}]}});
    fs::write(machine.path("cdi/vendor.json"), cdi.to_string()).unwrap();
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    Allocated {
        mounts: vec![Mount {
            container_path: "/usr/lib/libvendor.so.1".into(),
            host_path: text(&library),
            read_only: true,
        }],
        devices: vec![Node {
            container_path: "/dev/vendor0".into(),
            host_path: "/dev/full".into(),
            permissions: "rw".into(),
        }],
        cdi_devices: vec![Cdi { name: "example.com/gpu=all".into() }],
        ..Allocated::default()
    }
}

fn with_device_limit(mut container: Value, count: &str) -> Value {
    container["resources"] = json!({"limits": {RESOURCE: count}});
    json!({"restartPolicy": "Never", "containers": [container]})
}

#[test]
fn container_gets_the_devices_it_requests() {
    on_test_host(|machine, rk| async move {
        let folder = machine.path("kubelet/device-plugins");
        let socket = folder.join("kubelet.sock");
        let gives = allocate_response(&machine);
        listens(&socket).await;
        let all = [("a", true), ("b", true), ("c", false)];
        let plugin = Plugin::serve(&folder, RESOURCE, &all, gives.clone());
        assert_eq!(plugin.register().await.0, "0");
        wait_for_amounts(&machine, "3", "2").await;
        let look = "echo $UNITS $BY; cat /usr/lib/libvendor.so.1; busybox id -G; \
                    busybox head -c 3 /dev/vendor-control | busybox wc -c; echo x > /dev/vendor0 2> /dev/null || echo full";
        machine.create("looks", with_device_limit(shell("main", look), "2"));
        machine.pod("looks", "the end", is_phase("Succeeded")).await;
        let log = machine.log("looks", "main", 0);
        let lines: Vec<_> = log.lines().collect();
        assert_eq!(lines[..2], ["a,b cdi", "library"], "{log}");
        assert!(lines[2].split(' ').any(|group| group == "4321"), "{log}");
        assert_eq!((lines[3], lines.last()), ("3", Some(&"full")), "{log}");
        assert_eq!(fs::read_to_string(machine.path("hook")).unwrap(), "ran\n");
        // The finished pod's devices are free again. A pod that finds none is rejected, as upstream does.
        machine.create("holds", with_device_limit(shell("main", SERVE), "2"));
        let (id, _) = machine.pod("holds", "readiness", is_ready).await;
        machine.create("late", with_device_limit(json!({"name": "main", "image": IMAGE}), "1"));
        machine.pod("late", "the refusal", is_phase("Failed")).await;
        let status = machine.api.get::<Pod>("default", "late").unwrap().status.unwrap();
        assert_eq!(status.reason.as_deref(), Some("UnexpectedAdmissionError"));
        let message = status.message.unwrap();
        assert!(message.contains("devices unavailable for example.com/gpu. Requested: 1, Available: 0"), "{message}");
        // After a restart of rk the pod still has its devices, and the plugin registers again.
        let rk = machine.restart(rk, |_| ()).await;
        wait_for_amounts(&machine, "0", "0").await;
        listens(&socket).await;
        drop(plugin);
        let plugin = Plugin::serve(&folder, RESOURCE, &all, gives);
        plugin.register().await;
        wait_for_amounts(&machine, "3", "2").await;
        assert_eq!(machine.pod("holds", "the adopted container", is_ready).await, (id, 0));
        plugin.tell(&[("a", true), ("b", false), ("c", false)]);
        wait_for_amounts(&machine, "3", "1").await;
        let told = |pod: &Pod| {
            let all = container(pod)?.allocated_resources_status.as_ref()?.first()?.resources.as_ref()?;
            let health: Vec<_> = all.iter().filter_map(|one| one.health.as_deref()).collect();
            (health == ["Healthy", "Unhealthy"]).then_some(())
        };
        machine.pod("holds", "what became of its devices", told).await;
        drop(plugin);
        wait_for_amounts(&machine, "3", "0").await;
        (machine, rk)
    });
}

fn with_gpu_limit(mut container: Value) -> Value {
    container["resources"] = json!({"limits": {"nvidia.com/gpu": 1}});
    json!({"restartPolicy": "Never", "containers": [container]})
}

/// The node's metrics, as a scraper gets them.
async fn metrics(node: &node::Node) -> String {
    let (mut client, server) = tokio::io::duplex(64 << 10);
    let serving = tokio::spawn(node::http::serve(server, node::http::Api::for_node(node)));
    client.write_all(b"GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut text = String::new();
    client.read_to_string(&mut text).await.unwrap();
    serving.abort();
    text
}

/// The cluster's configuration for labelled nodes replaces the host's own. One of the two GPUs is in use by a running
/// pod.
async fn share_by_label(machine: &TestHost) {
    let config = "sharing: {timeSlicing: {failRequestsGreaterThanOne: true, \
                  resources: [{name: nvidia.com/gpu, rename: nvidia.com/part, replicas: 3}]}}";
    let map = json!({"metadata": {"name": "nvidia-device-plugin-configs", "namespace": "kube-system"}, "data": {"lab": config}});
    machine.api.put(&serde_json::from_value::<ConfigMap>(map).unwrap()).unwrap();
    let nodes: Api<NodeObject> = Api::all(machine.api.client());
    let label = Patch::Merge(json!({"metadata": {"labels": {"nvidia.com/device-plugin.config": "lab"}}}));
    nodes.patch(NODE, &PatchParams::default(), &label).await.unwrap();
    let parts = machine.api.wait_for(|api| {
        let amount = api.get::<NodeObject>("", NODE)?.status?.allocatable?.remove("nvidia.com/part")?.0;
        (amount == "3").then_some(())
    });
    assert!(parts.await.is_some(), "{:?}", machine.api.get::<NodeObject>("", NODE).unwrap().status);
    let mut greedy = shell("main", SERVE);
    greedy["resources"] = json!({"limits": {"nvidia.com/part": 2}});
    machine.create("greedy", json!({"restartPolicy": "Never", "containers": [greedy]}));
    machine.pod("greedy", "the refusal", is_phase("Failed")).await;
    let message = machine.api.get::<Pod>("default", "greedy").unwrap().status.unwrap().message.unwrap();
    let reason = "request for 'nvidia.com/part: 2' too large: maximum request size for shared resources is 1";
    assert!(message.contains(reason), "{message}");
}

/// Adds an image with busybox, one more file in `/usr/local/cuda-13`, and the links of NVIDIA's images.
fn add_cuda_image(runtime: &Runtime, name: &str, requires: &str, (path, source): (&str, FileSource)) -> String {
    let file = |path: &str, source| ImageFile { path: path.into(), mode: 0o755, source };
    let files = [
        file("/bin/busybox", FileSource::Host("/usr/bin/busybox".into())),
        file("/bin/sh", FileSource::Symlink("busybox".into())),
        file("/usr/local/cuda", FileSource::Symlink("/etc/alternatives/cuda".into())),
        file("/etc/alternatives/cuda", FileSource::Symlink("/usr/local/cuda-13".into())),
        file(&format!("/usr/local/cuda-13/{path}"), source),
    ];
    let env = vec!["PATH=/bin".into(), format!("NVIDIA_REQUIRE_CUDA={requires}")];
    let name = format!("rk.local/{name}:1");
    let config = ImageConfig { env, ..ImageConfig::default() };
    runtime.images().add_layer_image(&name.parse().unwrap(), &files, &config).unwrap();
    name
}

/// The driver is 570.124.06 with CUDA 12.8. No pod keeps its GPU.
async fn check_cuda_compatibility(machine: &TestHost, runtime: &Runtime) {
    let create = |name: &str, image: &str, env: Value| {
        let mut container = shell("main", "busybox readlink -f /usr/local/nvidia/lib64/libcuda.so.1");
        container["image"] = json!(image);
        container["env"] = env;
        container["securityContext"] = json!({"readOnlyRootFilesystem": true});
        machine.create(name, with_gpu_limit(container));
    };
    // Any ELF file without NVIDIA's note is selected by the version in its name.
    let library = ("compat/libcuda.so.580.65.06", FileSource::Host("/usr/bin/busybox".into()));
    create("forward", &add_cuda_image(runtime, "forward", "cuda>=13.0 driver>=570,driver<571", library), json!([]));
    machine.pod("forward", "the end", is_phase("Succeeded")).await;
    assert_eq!(machine.log("forward", "main", 0), "/usr/local/cuda-13/compat/libcuda.so.580.65.06\n");

    let outside = machine.path("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("libcuda.so.580.65.06"), "host").unwrap();
    let link = ("compat", FileSource::Symlink(outside));
    let image = add_cuda_image(runtime, "newer", "cuda>=13.0", link);
    create("unchecked", &image, json!([{"name": "NVIDIA_DISABLE_REQUIRE", "value": "true"}]));
    machine.pod("unchecked", "the end", is_phase("Succeeded")).await;
    assert!(machine.log("unchecked", "main", 0).ends_with("/libcuda.so.570.124.06\n"));
    machine.event("unchecked", "GPUInjection", "compat is a link to a path outside the image").await;

    create("refused", &image, json!([]));
    let message = machine.pod("refused", "the refusal", waits_for("CreateContainerConfigError")).await;
    let reason = "requires cuda>=13.0, but this node has CUDA 12.8";
    assert!(message.contains(reason) && message.contains("NVIDIA_DISABLE_REQUIRE"), "{message}");
    machine.event("refused", "Failed", reason).await;
    let pods: Api<Pod> = Api::namespaced(machine.api.client(), "default");
    pods.delete("refused", &DeleteParams::default()).await.unwrap();
    machine.gone("refused").await;
}

/// NVIDIA's driver is a fake, whose `nvidia-smi` lists the devices.
#[test]
fn pod_gets_gpu_with_only_the_driver_installed() {
    on_test_host(|machine, rk| async move {
        let driver = nvidia::Machine::new("gpus 2\n");
        driver.write("usr/bin/nvidia-smi", "#!/bin/sh\nbusybox ls -l /dev | busybox grep nvidia\n");
        fs::set_permissions(driver.path("usr/bin/nvidia-smi"), fs::Permissions::from_mode(0o755)).unwrap();
        machine.gpus.set(driver.settings()).unwrap();
        let rk = machine.restart(rk, |_| ()).await;
        let labelled = machine.api.wait_for(|api| {
            let node: NodeObject = api.get("", NODE)?;
            let model = node.metadata.labels?.remove("nvidia.com/gpu.product")?;
            Some((model, node.status?.allocatable?.remove("nvidia.com/gpu")?.0))
        });
        assert_eq!(labelled.await, Some(("NVIDIA-A100-SXM4-40GB".into(), "2".into())));
        let look = "/usr/bin/nvidia-smi -L; echo $NVIDIA_VISIBLE_DEVICES; busybox ls /usr/local/nvidia/lib64; \
                    busybox grep -c /usr/local/nvidia/lib64/libcuda.so.1 /etc/ld.so.cache";
        machine.create("computes", with_gpu_limit(shell("main", look)));
        machine.pod("computes", "the end", is_phase("Succeeded")).await;
        let log = machine.log("computes", "main", 0);
        let nodes: Vec<_> = log.lines().filter(|line| line.starts_with('c')).collect();
        assert_eq!(
            nodes.iter().filter(|line| line.ends_with("nvidia0") || line.ends_with("nvidia1")).count(),
            1,
            "{log}"
        );
        assert!(nodes.iter().any(|line| line.ends_with("nvidiactl") && line.contains("195, 255")), "{log}");
        assert!(log.lines().any(|line| line == "GPU-0") && log.lines().any(|line| line == "libcuda.so.1"), "{log}");
        assert_eq!(log.lines().last(), Some("1"), "{log}");
        check_cuda_compatibility(&machine, &rk.runtime).await;
        // GPU metrics are labelled with the pod that uses the GPU.
        machine.create("trains", with_gpu_limit(shell("main", SERVE)));
        machine.pod("trains", "readiness", is_ready).await;
        let figures = metrics(&rk.node).await;
        let own = r#"namespace="default",pod="trains",container="main""#;
        let of_pod = figures.lines().find(|line| line.starts_with("DCGM_FI_DEV_GPU_TEMP{") && line.contains(own));
        assert!(of_pod.is_some_and(|line| line.contains("UUID=\"GPU-")), "{figures}");
        // A pod that requests no GPU gets none, whatever its environment says.
        let mut curious = shell("main", "busybox ls -l /dev | busybox grep nvidia || echo none");
        curious["env"] = json!([{"name": "NVIDIA_VISIBLE_DEVICES", "value": "all"}]);
        machine.create("curious", json!({"restartPolicy": "Never", "containers": [curious]}));
        machine.pod("curious", "the end", is_phase("Succeeded")).await;
        assert_eq!(machine.log("curious", "main", 0), "none\n");
        share_by_label(&machine).await;
        (machine, rk)
    });
}
