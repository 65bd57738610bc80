//! Jetson, DGX Spark and WSL2, from discovery to container edits and metrics.

use crate::support::{Machine, VERSION, healthy, when};
use gpu::{Gpus, Inventory};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

const GPU: &str = "nvidia.com/gpu";
const CSV: &str = "etc/nvidia-container-runtime/host-files-for-container.d/l4t.csv";
const ENTRIES: &str = "dev, /dev/nvmap\ndev, /dev/nvhost-ctrl-gpu\nsym, /usr/lib64/libcuda.so.1\n";
const MEMORY: &str = "MemTotal:  8388608 kB\nMemAvailable:  6291456 kB\n";

/// A board without the CSV files and without nvidia-uvm.
fn jetson(script: &str) -> Machine {
    let machine = Machine::new(script);
    machine.write("etc/nv_tegra_release", "# R36 (release), REVISION: 4.0\n");
    machine.write("proc/devices", "Character devices:\n195 nvidia\n");
    machine.write("proc/meminfo", MEMORY);
    machine.write("sys/class/devfreq/17000000.gpu/device/load", "420\n");
    symlink("/dev/null", machine.path("dev/nvmap")).unwrap();
    symlink("/dev/zero", machine.path("dev/nvhost-ctrl-gpu")).unwrap();
    fs::create_dir_all(machine.path(CSV).parent().unwrap()).unwrap();
    machine
}

fn install_libcuda(machine: &Machine) {
    machine.write("cuda.c", include_str!("../tegra_cuda.c"));
    let library = machine.path(&format!("usr/lib64/libcuda.so.{VERSION}"));
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(library).arg(machine.path("cuda.c")).status();
    assert!(built.unwrap().success());
}

/// The path and minor number of each device node that the first unit gets.
fn nodes(inventory: &Inventory) -> Vec<String> {
    let edits = inventory.edits(&[inventory.resources[0].units[0].id.clone()], None).unwrap();
    edits.device_nodes.iter().map(|node| format!("{} {}", node.path.display(), node.minor)).collect()
}

fn label<'a>(inventory: &'a Inventory, name: &str) -> Option<&'a str> {
    inventory.labels.get(&format!("nvidia.com/{name}")).map(String::as_str)
}

#[tokio::test]
async fn orin_becomes_allocatable_with_its_csv_files() {
    let machine =
        jetson("gpus 1\ngpu0.name Orin (nvgpu)\ngpu0.pci 3\ngpu0.memory 3\ngpu0.utilization 3\ngpu0.events 999\n");
    machine.write("etc/gpu.yaml", "sharing: {timeSlicing: {resources: [{name: nvidia.com/gpu, replicas: 2}]}}\n");
    let gpus = Gpus::watch(machine.settings());
    let now = when(&gpus, |now| healthy(now, GPU) == [false, false]).await;
    assert!(now.problem.as_ref().unwrap().contains("l4t.csv"), "{:?}", now.problem);
    machine.write(CSV, &format!("{ENTRIES}nonsense\n"));
    let now = when(&gpus, |now| healthy(now, GPU) == [true, true]).await;
    assert!(now.problem.is_none() && now.warnings[0].contains("l4t.csv:4"), "{now:?}");
    assert_eq!(nodes(&now), ["/dev/nvhost-ctrl-gpu 5", "/dev/nvmap 3"]);
    assert_eq!([label(&now, "gpu.product"), label(&now, "gpu.memory")], [Some("Orin-SHARED"), Some("8192")]);
    let load = gpus.loads().await.unwrap().remove(0);
    assert_eq!((load.busy, load.memory_used), (Some(42), Some(2 << 30)));
    // The GPU has no events, so it is not watched and has no XID metric.
    assert!(gpus.samples().await.unwrap().iter().all(|sample| sample.metric != "DCGM_FI_DEV_XID_ERRORS"));
    assert_eq!(gpus.current(), now);
}

#[tokio::test]
async fn board_without_nvml_is_listed_through_cuda() {
    let machine = jetson("");
    machine.write(CSV, ENTRIES);
    for file in ["usr/lib64/libnvidia-ml.so.1", "proc/driver/nvidia/version", "dev/nvidiactl"] {
        fs::remove_file(machine.path(file)).unwrap();
    }
    install_libcuda(&machine);
    let gpus = Gpus::watch(machine.settings());
    let now = when(&gpus, |now| now.is_settled || now.problem.is_some()).await;
    assert_eq!((healthy(&now, GPU), &now.problem), (vec![true], &None));
    assert!(now.gpus[0].has_unified_memory);
    assert_eq!(
        ["gpu.product", "gpu.family", "cuda.runtime-version.full", "cuda.driver.major"].map(|name| label(&now, name)),
        ["Xavier", "volta", "11.4", "unknown"].map(Some)
    );
    assert_eq!(nodes(&now), ["/dev/nvhost-ctrl-gpu 5", "/dev/nvmap 3"]);
    assert_eq!(gpus.loads().await.unwrap()[0].busy, Some(42));
}

#[tokio::test]
async fn orin_is_listed_through_cuda_if_nvml_fails() {
    let machine = jetson("gpus 1\ninit 999\n");
    machine.write(CSV, ENTRIES);
    machine.write("sys/module/nvgpu/refcnt", "0\n");
    install_libcuda(&machine);

    let gpus = Gpus::watch(machine.settings());
    let now = when(&gpus, |now| now.is_settled || now.problem.is_some()).await;

    assert_eq!(healthy(&now, GPU), [true], "{now:?}");
    assert!(now.warnings.iter().any(|warning| warning.contains("NVML failed")), "{now:?}");
    assert_eq!(gpus.loads().await.unwrap()[0].busy, Some(42));
}

#[tokio::test]
async fn only_the_discrete_gpu_beside_thor_needs_uvm() {
    let machine = jetson("gpus 2\ngpu0.name NVIDIA Thor\ngpu0.memory 3\n");
    machine.write(CSV, ENTRIES);
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!(healthy(&inventory, GPU), [true, false]);
    assert!(inventory.problem.unwrap().contains("nvidia-uvm"));
}

#[tokio::test]
async fn dgx_spark_has_unified_memory_and_the_ordinary_driver() {
    let machine = Machine::new("gpus 1\ngpu0.name NVIDIA GB10\ngpu0.memory 3\n");
    machine.write("proc/meminfo", MEMORY);
    let gpus = Gpus::watch(machine.settings());
    let now = when(&gpus, |now| healthy(now, GPU) == [true]).await;
    assert_eq!((now.gpus[0].has_unified_memory, now.gpus[0].memory, label(&now, "gpu.memory")), (true, 8 << 30, None));
    assert!(nodes(&now).contains(&"/dev/nvidia-uvm 0".to_owned()));
    assert_eq!(gpus.loads().await.unwrap()[0].memory_used, Some(2 << 30));
}

#[tokio::test]
async fn wsl_needs_no_kernel_module() {
    let machine = Machine::new("gpus 1\n");
    let store = "usr/lib/wsl/drivers/nv_dispi.inf_amd64_0/libcuda.so.1.1";
    machine.write(store, "");
    fs::rename(machine.path("usr/lib64"), machine.path("usr/lib/wsl/lib")).unwrap();
    machine.write("usr/lib/wsl/lib/libdxcore.so", "");
    fs::remove_dir_all(machine.path("proc")).unwrap();
    fs::remove_file(machine.path("dev/nvidiactl")).unwrap();
    symlink("/dev/null", machine.path("dev/dxg")).unwrap();
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!((healthy(&inventory, GPU), &inventory.problem), (vec![true], &None));
    assert_eq!(nodes(&inventory), ["/dev/dxg 3"]);
    let mounts = inventory.edits(&["GPU-0".to_owned()], None).unwrap().mounts;
    assert!(mounts.iter().any(|mount| mount.container == Path::new("/").join(store)), "{mounts:?}");
}
