//! GPU discovery, resource names and container edits.

use crate::support::{Machine, VERSION, healthy, when};
use gpu::{Error, Gpus, Inventory, Settings};
use nix::sys::stat::makedev;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt, symlink};
use std::path::Path;

fn names(inventory: &Inventory) -> Vec<(String, usize)> {
    inventory.resources.iter().map(|resource| (resource.name.clone(), resource.units.len())).collect()
}

fn unit_ids(ids: &[&str]) -> Vec<String> {
    ids.iter().map(|id| (*id).to_owned()).collect()
}

#[tokio::test]
async fn lists_labels_and_selects_gpus_by_topology() {
    let machine = Machine::new("gpus 8\ngpu1.links 6 6\ngpu6.links 1 1\ngpu0.clique 3\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!(inventory.problem, None);
    assert_eq!(names(&inventory), [("nvidia.com/gpu".to_owned(), 8)]);
    let driver = inventory.driver.as_ref().unwrap();
    assert_eq!(
        (driver.version.as_str(), driver.library.as_deref(), driver.cuda),
        (VERSION, Some(VERSION), Some((12, 8)))
    );
    for (label, value) in [
        ("gpu.product", "NVIDIA-A100-SXM4-40GB"),
        ("gpu.count", "8"),
        ("gpu.memory", "40960"),
        ("gpu.family", "ampere"),
        ("gpu.machine", "Edge-Box-3000"),
        ("gpu.present", "true"),
        ("gpu.sharing-strategy", "none"),
        ("gpu.clique", "7b7b7b7b-7b7b-7b7b-7b7b-7b7b7b7b7b7b.3"),
        ("gpu.replicas", "1"),
        ("gpu.compute.major", "8"),
        ("cuda.driver-version.full", VERSION),
        ("cuda.driver-version.revision", "06"),
        ("cuda.runtime-version.full", "12.8"),
    ] {
        assert_eq!(inventory.labels.get(&format!("nvidia.com/{label}")).map(String::as_str), Some(value), "{label}");
    }
    assert!(inventory.labels["nvidia.com/gfd.timestamp"].parse::<u64>().is_ok_and(|seconds| seconds > 1_700_000_000));
    let all: Vec<String> = inventory.resources[0].units.iter().map(|unit| unit.id.clone()).collect();
    assert_eq!(inventory.prefer("nvidia.com/gpu", &all, &[], 2), ["GPU-1", "GPU-6"]);
}

#[tokio::test]
async fn injects_companion_devices_when_enabled() {
    let machine = Machine::new("gpus 1\n");
    fs::create_dir_all(machine.path("dev/infiniband")).unwrap();
    symlink("/dev/null", machine.path("dev/infiniband/uverbs0")).unwrap();
    symlink("/dev/null", machine.path("dev/gdrdrv")).unwrap();
    machine.write("sys/bus/pci/devices/0000:07:00.0/drm/renderD128/dev", "226:128\n");
    let nodes = async |flags: &str, capabilities| -> Vec<(String, u32, u32)> {
        machine.write("etc/gpu.yaml", &format!("flags: {{{flags}}}\n"));
        let edits = Gpus::look(machine.settings()).await.edits(&unit_ids(&["GPU-0"]), capabilities).unwrap();
        edits.device_nodes.iter().map(|n| (n.path.display().to_string(), n.major, n.minor)).collect()
    };
    let default = nodes("", None).await;
    assert_eq!(default.len(), 4, "{default:?}");
    let network = nodes("mofedEnabled: true", None).await;
    assert_eq!(
        network.iter().find(|node| !default.contains(node)),
        Some(&("/dev/infiniband/uverbs0".to_owned(), 1, 3))
    );
    assert_eq!(network.len(), 5, "{network:?}");
    assert!(nodes("gdrcopyEnabled: true", None).await.contains(&("/dev/gdrdrv".to_owned(), 1, 3)));
    // The graphics capability adds the GPU's render node.
    assert!(nodes("", Some("graphics")).await.contains(&("/dev/dri/renderD128".to_owned(), 226, 128)));
}

#[tokio::test]
async fn creates_missing_device_nodes() {
    if !nix::unistd::geteuid().is_root() {
        return skip::because!("only root makes device nodes");
    }
    let machine = Machine::new("gpus 1\n");
    fs::remove_file(machine.path("dev/nvidiactl")).unwrap();
    machine.write("proc/driver/nvidia/gpus/0000:07:00.0/information", "Model: \t\t A100\nDevice Minor: \t 3\n");
    assert_eq!(healthy(&Gpus::look(machine.settings()).await, "nvidia.com/gpu"), [true]);
    for (name, minor) in [("dev/nvidiactl", 255), ("dev/nvidia3", 3)] {
        let node = fs::metadata(machine.path(name)).unwrap();
        assert!(node.file_type().is_char_device(), "{name}");
        assert_eq!((node.rdev(), node.mode() & 0o777), (makedev(195, minor), 0o666), "{name}");
    }
}

#[tokio::test]
async fn container_edits_follow_requested_capabilities() {
    let machine = Machine::new("gpus 4\n");
    for (bus, numa) in [("07", 0), ("08", 0), ("09", 1), ("0a", 1)] {
        machine.write(&format!("sys/bus/pci/devices/0000:{bus}:00.0/numa_node"), &format!("{numa}\n"));
        machine.write(&format!("sys/bus/pci/devices/0000:{bus}:00.0/class"), "0x030200\n");
    }
    let inventory = Gpus::look(machine.settings()).await;
    let numa: Vec<_> = inventory.resources[0].units.iter().map(|unit| unit.numa).collect();
    assert_eq!(numa, [Some(0), Some(0), Some(1), Some(1)]);
    assert_eq!(inventory.labels["nvidia.com/gpu.mode"], "compute");
    let edits = inventory.edits(&unit_ids(&["GPU-2"]), None).unwrap();
    assert_eq!(edits.env, [("NVIDIA_VISIBLE_DEVICES".to_owned(), "GPU-2".to_owned())]);
    let nodes: Vec<_> = edits.device_nodes.iter().map(|n| (n.path.to_str().unwrap(), n.major, n.minor)).collect();
    let expected = [
        ("/dev/nvidia-uvm", 511, 0),
        ("/dev/nvidia-uvm-tools", 511, 1),
        ("/dev/nvidia2", 195, 2),
        ("/dev/nvidiactl", 195, 255),
    ];
    assert_eq!(nodes, expected);
    let mounted = |capabilities| -> Vec<String> {
        let edits = inventory.injection(&unit_ids(&["GPU-2"]), capabilities).unwrap().edits;
        assert!(edits.mounts.iter().all(|mount| mount.host.exists()));
        edits.mounts.iter().map(|mount| mount.container.display().to_string()).collect()
    };
    let library = |name: &str| format!("/usr/lib64/{name}.so.{VERSION}");
    assert_eq!(mounted(None), ["/usr/bin/nvidia-smi".to_owned(), library("libcuda"), library("libnvidia-ml")]);
    assert_eq!(mounted(Some("video")), [library("libnvidia-encode")]);
    assert_eq!(mounted(Some("graphics")), [library("libnvidia-glcore")]);
    // Earlier releases had only these paths.
    let libraries = Path::new("/usr/local/nvidia/lib64");
    for name in ["libcuda.so", "libcuda.so.1", "libnvidia-ml.so.1"] {
        assert!(edits.mounts.iter().any(|mount| mount.container == libraries.join(name)), "{name}");
    }
    assert_eq!(edits.library_folders, [Path::new("/usr/lib64"), libraries]);
    assert!(matches!(inventory.edits(&unit_ids(&["GPU-9"]), None), Err(Error::UnknownUnit(id)) if id == "GPU-9"));
    let cdi = inventory.cdi(None).unwrap();
    for part in
        [r#""kind": "nvidia.com/gpu""#, r#""name": "all""#, r#""path": "/dev/nvidia3""#, "NVIDIA_VISIBLE_DEVICES=void"]
    {
        assert!(cdi.contains(part), "{part} is not in\n{cdi}");
    }
}

#[tokio::test]
async fn mig_instances_are_resources_by_strategy() {
    let machine = Machine::new("gpus 2\ngpu1.mig 1g.5gb 1g.5gb 2g.10gb\n");
    let capabilities = "proc/driver/nvidia/capabilities/gpu1/mig/gi3";
    machine.write(&format!("{capabilities}/access"), "DeviceFileMinor: 30\nDeviceFileMode: 292\n");
    machine.write(&format!("{capabilities}/ci0/access"), "DeviceFileMinor: 31\nDeviceFileMode: 292\n");
    let discover = async |strategy: &str| {
        machine.write("etc/gpu.yaml", &format!("version: v1\nflags: {{migStrategy: {strategy}}}\n"));
        Gpus::look(machine.settings()).await
    };
    assert_eq!(names(&discover("none").await), [("nvidia.com/gpu".to_owned(), 2)]);
    let mixed = discover("mixed").await;
    let expected = [("nvidia.com/gpu", 1), ("nvidia.com/mig-1g.5gb", 2), ("nvidia.com/mig-2g.10gb", 1)];
    assert_eq!(names(&mixed), expected.map(|(name, count)| (name.to_owned(), count)));
    assert_eq!(mixed.labels["nvidia.com/mig.strategy"], "mixed");
    for (label, value) in [
        ("product", "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb"),
        ("count", "2"),
        ("replicas", "1"),
        ("sharing-strategy", "none"),
        ("memory", "4864"),
        ("multiprocessors", "14"),
        ("slices.gi", "1"),
        ("slices.ci", "1"),
        ("engines.copy", "1"),
        ("engines.decoder", "0"),
        ("engines.encoder", "0"),
        ("engines.jpeg", "0"),
        ("engines.ofa", "0"),
    ] {
        assert_eq!(mixed.labels[&format!("nvidia.com/mig-1g.5gb.{label}")], value, "{label}");
    }
    let edits = mixed.edits(&unit_ids(&["MIG-1-2"]), None).unwrap();
    let caps: Vec<_> = edits.device_nodes.iter().filter(|node| node.major == 235).map(|node| node.minor).collect();
    assert_eq!(caps, [30, 31]);
    let single = discover("single").await;
    assert!(single.resources.is_empty() && single.problem.as_ref().unwrap().contains("mixed"), "{:?}", single.problem);
    machine.script("gpus 1\ngpu0.mig 1g.5gb 1g.5gb\n");
    let single = discover("single").await;
    assert_eq!(names(&single), [("nvidia.com/gpu".to_owned(), 2)]);
    assert_eq!(single.labels["nvidia.com/gpu.product"], "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb");
}

#[tokio::test]
async fn time_slicing_follows_config_and_ignores_invalid_file() {
    let machine = Machine::new("gpus 2\n");
    let shared = |replicas: &str| {
        format!(
            "version: v1\r\nsharing:\r\n  timeSlicing:\r\n    renameByDefault: true\r\n    \
             failRequestsGreaterThanOne: true\r\n    resources:\r\n    - name: nvidia.com/gpu\r\n      \
             replicas: {replicas}\r\n"
        )
    };
    machine.write("etc/gpu.yaml", "");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| healthy(now, "nvidia.com/gpu") == [true; 2]).await;
    machine.write("etc/gpu.yaml", &shared("3"));
    let now = when(&gpus, |now| healthy(now, "nvidia.com/gpu.shared") == [true; 6]).await;
    assert!(now.resources[0].fails_above_one);
    assert_eq!(now.resources[0].units[4].id, "GPU-1::1");
    assert_eq!(now.labels["nvidia.com/gpu.replicas"], "3");
    assert_eq!(now.edits(&unit_ids(&["GPU-1::1"]), None).unwrap().env[0].1, "GPU-1");
    machine.write("etc/gpu.yaml", &shared("three"));
    let now = when(&gpus, |now| now.problem.is_some()).await;
    assert!(now.problem.as_ref().unwrap().contains("gpu.yaml: ") && now.problem.as_ref().unwrap().contains("line 8"));
    assert_eq!(healthy(&now, "nvidia.com/gpu.shared"), [true; 6]);
    machine.write("etc/gpu.yaml", &shared("2"));
    when(&gpus, |now| now.problem.is_none() && healthy(now, "nvidia.com/gpu.shared") == [true; 4]).await;
}

#[tokio::test]
async fn assigned_config_overrides_local_file() {
    let machine = Machine::new("gpus 1\n");
    let shared = |replicas: u32| {
        format!("sharing: {{timeSlicing: {{resources: [{{name: nvidia.com/gpu, replicas: {replicas}}}]}}}}\n")
    };
    machine.write("etc/gpu.yaml", &shared(2));
    fs::create_dir(machine.path("agent")).unwrap();
    let gpus = Gpus::watch(Settings { assigned: Some(machine.path("agent/gpu.yaml")), ..machine.settings() });
    when(&gpus, |now| healthy(now, "nvidia.com/gpu") == [true; 2]).await;
    machine.write("agent/gpu.yaml", &shared(3));
    when(&gpus, |now| healthy(now, "nvidia.com/gpu") == [true; 3]).await;
    fs::remove_file(machine.path("agent/gpu.yaml")).unwrap();
    when(&gpus, |now| healthy(now, "nvidia.com/gpu") == [true; 2]).await;
}

#[tokio::test]
async fn warns_that_resources_section_is_ignored() {
    let machine = Machine::new("gpus 1\n");
    machine.write("etc/gpu.yaml", "resources: {gpus: [{pattern: '*A100*', name: a100}]}\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!(names(&inventory), [("nvidia.com/gpu".to_owned(), 1)]);
    assert!(inventory.problem.as_ref().is_some_and(|problem| problem.contains("resources")), "{:?}", inventory.problem);
}

#[tokio::test]
async fn metrics_use_dcgm_names() {
    let machine = Machine::new("gpus 2\n");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| !now.gpus.is_empty()).await;
    machine.events().await.send("8 31 1 -1");
    let samples = gpus.samples().await.unwrap();
    let value = |metric: &str| {
        let found = samples.iter().filter(|sample| sample.metric == metric);
        found.map(|sample| (sample.labels[1].1.as_str(), sample.value)).collect::<Vec<_>>()
    };
    assert_eq!(value("DCGM_FI_DEV_GPU_UTIL"), [("GPU-0", 90.0), ("GPU-1", 91.0)]);
    assert_eq!(value("DCGM_FI_DEV_POWER_USAGE")[0].1, 250.5);
    assert_eq!(value("DCGM_FI_DEV_FB_USED")[0].1, 9216.0);
    assert_eq!(value("DCGM_FI_DEV_FB_RESERVED")[0].1, 1024.0);
    assert_eq!(value("DCGM_FI_DEV_MEMORY_TEMP")[0].1, 70.0);
    assert_eq!(value("DCGM_FI_DEV_ENC_UTIL")[0].1, 7.0);
    let named =
        |label: &str| samples[0].labels.iter().find(|(name, _)| *name == label).map(|(_, value)| value.as_str());
    assert_eq!(named("device"), Some("nvidia0"));
    assert_eq!(named("modelName"), Some("NVIDIA A100-SXM4-40GB"));
    assert_eq!(named("DCGM_FI_DRIVER_VERSION"), Some(VERSION));
    // GPUs before Hopper have no profiling counters.
    assert!(value("DCGM_FI_PROF_PIPE_TENSOR_ACTIVE").is_empty());
}

/// All metrics that Grafana dashboard 12239 queries.
const DASHBOARD: [&str; 6] = [
    "DCGM_FI_DEV_GPU_TEMP",
    "DCGM_FI_DEV_POWER_USAGE",
    "DCGM_FI_DEV_SM_CLOCK",
    "DCGM_FI_DEV_GPU_UTIL",
    "DCGM_FI_DEV_FB_USED",
    "DCGM_FI_PROF_PIPE_TENSOR_ACTIVE",
];

#[tokio::test]
async fn exports_all_metrics_of_grafana_dashboard() {
    let machine = Machine::new("gpus 2\ngpm yes\ngpu1.mig 1g.5gb 1g.5gb\n");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| !now.gpus.is_empty()).await;
    let samples = gpus.samples().await.unwrap();
    let of = |metric: &str, device: &str| {
        samples.iter().find(|sample| sample.metric == metric && sample.device == device).map(|sample| sample.value)
    };
    for metric in DASHBOARD {
        assert!(of(metric, "GPU-0").is_some(), "{metric}");
    }
    assert_eq!(of("DCGM_FI_PROF_PIPE_TENSOR_ACTIVE", "GPU-0"), Some(0.055));
    assert_eq!(of("DCGM_FI_PROF_PCIE_TX_BYTES", "GPU-0"), Some(20.5 * 1_048_576.0));
    // MIG instances have separate metrics, with the same identifying labels as in the exporter.
    assert_eq!(of("DCGM_FI_PROF_PIPE_TENSOR_ACTIVE", "MIG-1-1"), Some(0.075));
    assert_eq!(of("DCGM_FI_PROF_PCIE_TX_BYTES", "MIG-1-1"), None);
    let instance = samples.iter().find(|sample| sample.metric == "DCGM_FI_DEV_FB_USED" && sample.device == "MIG-1-1");
    let labels = &instance.unwrap().labels;
    for (name, value) in [("gpu", "1"), ("UUID", "GPU-1"), ("GPU_I_PROFILE", "1g.5gb"), ("GPU_I_ID", "2")] {
        assert!(labels.contains(&(name, value.to_owned())), "{name} in {labels:?}");
    }
    // Prometheus refuses a metric whose samples are not together.
    let mut metrics: Vec<_> = samples.iter().map(|sample| sample.metric).collect();
    metrics.dedup();
    let count = metrics.len();
    metrics.sort_unstable();
    metrics.dedup();
    assert_eq!(metrics.len(), count);
}

#[tokio::test]
async fn load_lists_processes_and_utilization() {
    let machine = Machine::new("gpus 2\ngpu1.processes 7 8\n");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| !now.gpus.is_empty()).await;
    let loads = gpus.loads().await.unwrap();
    assert_eq!((loads[0].uuid.as_str(), loads[0].busy, loads[0].processes.len()), ("GPU-0", Some(90), 0));
    let processes: Vec<_> = loads[1].processes.iter().map(|process| (process.id, process.memory)).collect();
    assert_eq!(processes, [(7, Some(1 << 30)), (8, Some(2 << 30))]);
    assert_eq!(loads[1].processes[0].instance, None);
}
