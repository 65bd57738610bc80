//! Missing, old, mismatched, crashed and hung drivers; device failure and recovery.

use crate::support::{Machine, VERSION, healthy, when};
use gpu::{Error, Gpus, Settings};
use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

const GPU: &str = "nvidia.com/gpu";

#[tokio::test]
async fn inventory_is_empty_until_driver_appears() {
    let machine = Machine::new("gpus 1\n");
    let [version, control] = ["proc/driver/nvidia/version", "dev/nvidiactl"].map(|file| machine.path(file));
    fs::remove_file(version).unwrap();
    fs::remove_file(&control).unwrap();
    let nothing = Gpus::look(machine.settings()).await;
    assert!(nothing.driver.is_none() && nothing.problem.is_none() && nothing.is_settled, "{nothing:?}");
    let gpus = Gpus::watch(machine.settings());
    assert!(matches!(gpus.samples().await, Err(Error::NoDriver)));
    fs::write(control, "").unwrap();
    when(&gpus, |now| healthy(now, GPU) == [true]).await;
}

#[tokio::test]
async fn reports_gpu_without_driver() {
    let machine = Machine::new("");
    fs::remove_dir_all(machine.path("proc")).unwrap();
    fs::remove_dir_all(machine.path("dev")).unwrap();
    fs::remove_dir_all(machine.path("usr/lib64")).unwrap();
    machine.write("sys/bus/pci/devices/0000:07:00.0/vendor", "0x10de\n");
    machine.write("sys/bus/pci/devices/0000:07:00.0/class", "0x030000\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert!(inventory.driver.is_none() && inventory.problem.unwrap().contains("not installed"));
}

#[tokio::test]
async fn reports_driver_upgrade_without_reboot() {
    let machine = Machine::new("gpus 1\ninit 18\n");
    machine.write("proc/driver/nvidia/version", "NVRM version: NVIDIA UNIX x86_64 Kernel Module  550.54.14  Thu\n");
    let problem = Gpus::look(machine.settings()).await.problem.unwrap();
    assert!(problem.contains(VERSION) && problem.contains("550.54.14") && problem.contains("restart"), "{problem}");
    // If this happens while rk runs, it is detected when the next container requests a GPU.
    let machine = Machine::new("gpus 1\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert!(inventory.edits(&["GPU-0".to_owned()], None).is_ok());
    let [library, link] =
        ["usr/lib64/libnvidia-ml.so.580.65.06", "usr/lib64/libnvidia-ml.so.1"].map(|file| machine.path(file));
    fs::rename(machine.path(&format!("usr/lib64/libnvidia-ml.so.{VERSION}")), library).unwrap();
    fs::remove_file(&link).unwrap();
    symlink("libnvidia-ml.so.580.65.06", link).unwrap();
    let error = inventory.edits(&["GPU-0".to_owned()], None).unwrap_err().to_string();
    assert!(error.contains("upgraded to 580.65.06") && error.contains(VERSION), "{error}");
}

#[tokio::test]
async fn xid_storm_marks_one_device_unhealthy_and_releases_it() {
    let machine = Machine::new("gpus 2\n");
    let gpus = Gpus::watch(machine.settings());
    let mut events = machine.events().await;
    events.send("8 31 0 -1");
    for _ in 0..500 {
        events.send("8 48 1 -1");
    }
    let now = when(&gpus, |now| healthy(now, GPU) == [true, false]).await;
    assert!(now.gpus[1].ill.as_ref().unwrap().contains("XID 48"));
    // The watcher that held the device is replaced by one that does not.
    events.end().await;
    machine.events().await;
}

#[tokio::test]
async fn lost_device_stays_unhealthy_until_it_returns() {
    let machine = Machine::new("gpus 2\n");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| healthy(now, GPU) == [true, true]).await;
    machine.script("gpus 2\ngpu1.lost 15\n");
    // The driver's recovery action event.
    machine.events().await.send("32768 0 1 -1");
    let now = when(&gpus, |now| healthy(now, GPU) == [true, false]).await;
    assert!(now.gpus[1].ill.as_ref().unwrap().contains("fell off the bus"));
    machine.script("gpus 2\ngpu1.recovery 1\n");
    when(&gpus, |now| now.gpus[1].ill.as_ref().is_some_and(|ill| ill.contains("reset"))).await;
    machine.script("gpus 2\n");
    when(&gpus, |now| healthy(now, GPU) == [true, true]).await;
}

#[tokio::test]
async fn hot_plug_triggers_rescan_but_device_use_does_not() {
    let machine = Machine::new("gpus 1\n");
    // The first scan would create these nodes, which triggers another scan.
    for node in ["dev/nvidia-uvm", "dev/nvidia-uvm-tools"] {
        fs::write(machine.path(node), "").unwrap();
    }

    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| healthy(now, GPU) == [true]).await;
    let _events = machine.events().await;
    machine.script("gpus 2\n");
    // Each opens the driver's control device, and closes it.
    for _ in 0..10 {
        gpus.samples().await.unwrap();
    }
    assert_eq!(healthy(&gpus.current(), GPU), [true]);
    fs::write(machine.path("dev/nvidia1"), "").unwrap();
    when(&gpus, |now| healthy(now, GPU) == [true, true]).await;
}

#[tokio::test]
async fn memory_failure_makes_gpu_unhealthy() {
    let machine = Machine::new("gpus 3\ngpu1.remapping-failed 1\ngpu2.ecc 2\n");
    // A GPU that can remap rows stays healthy.
    let now = Gpus::look(machine.settings()).await;
    assert_eq!(healthy(&now, GPU), [true, false, true]);
    assert!(now.gpus[1].ill.as_ref().unwrap().contains("replace the card"));
    let machine = Machine::old("gpus 2\ngpu1.ecc 2\n");
    let now = Gpus::look(machine.settings()).await;
    assert_eq!(healthy(&now, GPU), [true, false]);
    assert!(now.gpus[1].ill.as_ref().unwrap().contains("uncorrectable memory error"));
}

#[tokio::test]
async fn hung_driver_times_out_and_is_retried() {
    let machine = Machine::new("gpus 1\ncount hang\n");
    let mut settings = machine.settings();
    settings.patience = Duration::from_millis(300);
    let gpus = Gpus::watch(settings);
    let now = when(&gpus, |now| now.problem.is_some()).await;
    assert!(now.problem.as_ref().unwrap().contains("no response within"), "{:?}", now.problem);
    machine.script("gpus 1\n");
    when(&gpus, |now| now.problem.is_none() && healthy(now, GPU) == [true]).await;
}

#[tokio::test]
async fn watcher_restarts_after_exit_and_stops_with_owner() {
    let machine = Machine::new("gpus 1\n");
    let gpus = Gpus::watch(machine.settings());
    let mut events = machine.events().await;
    events.send("0 0 0 -1");
    events.end().await;
    let events = machine.events().await;
    drop(gpus);
    events.end().await;
}

#[tokio::test]
async fn old_library_without_optional_functions_works() {
    let machine = Machine::old("gpus 2\n");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| healthy(now, GPU) == [true, true]).await;
    machine.events().await.send("8 79 0 -1");
    when(&gpus, |now| healthy(now, GPU) == [false, true]).await;
    let samples = gpus.samples().await.unwrap();
    let used = samples.iter().find(|sample| sample.metric == "DCGM_FI_DEV_FB_USED").unwrap();
    assert_eq!(used.value, 10240.0);
}

#[tokio::test]
async fn reports_library_without_required_function() {
    let machine = Machine::lacking("gpus 1\n", "nvmlInit_v2");
    let problem = Gpus::look(machine.settings()).await.problem.unwrap();
    assert!(problem.contains("lacks nvmlInit") && problem.contains("reinstall the driver"), "{problem}");
}

/// The NVML functions that the helper calls for an inventory of a MIG GPU and a second GPU.
const CALLS: [&str; 20] = [
    "nvmlInit_v2",
    "nvmlSystemGetDriverVersion",
    "nvmlSystemGetCudaDriverVersion_v2",
    "nvmlDeviceGetCount_v2",
    "nvmlDeviceGetHandleByIndex_v2",
    "nvmlDeviceGetUUID",
    "nvmlDeviceGetName",
    "nvmlDeviceGetPciInfo_v3",
    "nvmlDeviceGetMinorNumber",
    "nvmlDeviceGetMemoryInfo",
    "nvmlDeviceGetCudaComputeCapability",
    "nvmlDeviceGetRemappedRows",
    "nvmlDeviceGetFieldValues",
    "nvmlDeviceGetNvLinkState",
    "nvmlDeviceGetTopologyCommonAncestor",
    "nvmlDeviceGetGpuFabricInfo",
    "nvmlDeviceGetMigMode",
    "nvmlDeviceGetMigDeviceHandleByIndex",
    "nvmlDeviceGetGpuInstanceId",
    "nvmlDeviceGetAttributes_v2",
];

#[tokio::test]
async fn nvml_crash_or_hang_is_reported_and_blocks_allocation() {
    let machine = Machine::new("");
    let short_timeout = Settings { patience: Duration::from_millis(200), ..machine.settings() };
    for call in CALLS {
        for (failure, settings, messages) in [
            ("crash", machine.settings(), ["exited without output", "exited after"]),
            ("hang", short_timeout.clone(), ["no response within", "no response within"]),
        ] {
            machine.script(&format!("gpus 2\ngpu0.mig 1g.5gb\n{failure} {call}\n"));
            let now = Gpus::look(settings).await;
            let problem = now.problem.unwrap_or_default();
            assert!(messages.iter().any(|words| problem.contains(words)), "{failure} {call}: {problem}");
            assert!(now.resources.is_empty() && !now.is_settled, "{failure} {call}");
        }
    }
    machine.script("gpus 2\n");
    assert_eq!(healthy(&Gpus::look(machine.settings()).await, GPU), [true, true]);
}

#[tokio::test]
async fn gpus_are_available_when_watcher_fails_to_start() {
    let machine = Machine::new("gpus 1\nhang nvmlEventSetCreate\n");
    let gpus = Gpus::watch(Settings { patience: Duration::from_secs(1), ..machine.settings() });
    when(&gpus, |now| healthy(now, GPU) == [true] && !now.warnings.is_empty()).await;
    // The process that hung was ended; another one takes its place.
    machine.script("gpus 1\n");
    machine.events().await.send("8 79 0 -1");
    when(&gpus, |now| healthy(now, GPU) == [false]).await;
}

#[tokio::test]
async fn gpu_that_cannot_be_watched_is_unhealthy_unless_it_has_no_events() {
    let machine = Machine::new("gpus 3\ngpu1.events 999\ngpu2.events 3\n");
    let gpus = Gpus::watch(machine.settings());
    let now = when(&gpus, |now| healthy(now, GPU) == [true, false, true]).await;
    assert!(now.gpus[1].ill.as_ref().unwrap().contains("NVML error 999"));
    assert_eq!(now.warnings, ["GPU 2 cannot be watched for XID errors (NVML error 3)"]);
    machine.script("gpus 3\n");
    // Only the GPU with the unexpected error is tried again.
    assert_eq!(when(&gpus, |now| healthy(now, GPU) == [true; 3]).await.warnings, now.warnings);
}

#[tokio::test]
async fn gpus_are_not_allocatable_without_what_cuda_needs() {
    let machine = Machine::new("gpus 1\n");
    let problem = async || {
        let inventory = Gpus::look(machine.settings()).await;
        assert_eq!(healthy(&inventory, GPU), [inventory.problem.is_none()]);
        inventory.problem.unwrap_or_default()
    };
    let [current, other, link] =
        [VERSION, "535.54.03", "1"].map(|version| machine.path(&format!("usr/lib64/libcuda.so.{version}")));
    fs::rename(&current, &other).unwrap();
    fs::remove_file(&link).unwrap();
    assert!(problem().await.contains("libcuda.so.1 was not found"));
    symlink(&other, &link).unwrap();
    assert!(problem().await.contains(&format!("libcuda has version 535.54.03, but the driver has {VERSION}")));
    fs::copy(&other, &current).unwrap();
    assert_eq!(problem().await, "");
    machine.write("proc/devices", "Character devices:\n195 nvidia\n");
    assert!(problem().await.contains("modprobe nvidia-uvm"));
}

#[tokio::test]
async fn reports_removed_mig_instance_by_name() {
    let machine = Machine::new("gpus 1\ngpu0.mig 1g.5gb 1g.5gb\n");
    machine.write("etc/gpu.yaml", "flags: {migStrategy: mixed}\n");
    let gpus = Gpus::watch(machine.settings());
    let unit = ["MIG-0-1".to_owned()];
    let before = when(&gpus, |now| healthy(now, "nvidia.com/mig-1g.5gb") == [true, true]).await;
    assert!(before.edits(&unit, None).is_ok());
    machine.script("gpus 1\ngpu0.mig 3g.20gb\n");
    // The driver's MIG configuration change event.
    machine.events().await.send("256 0 0 -1");
    let now = when(&gpus, |now| healthy(now, "nvidia.com/mig-3g.20gb") == [true]).await;
    assert!(healthy(&now, "nvidia.com/mig-1g.5gb").is_empty());
    assert!(matches!(now.edits(&unit, None), Err(Error::UnknownUnit(id)) if id == unit[0]));
}

#[tokio::test]
async fn labels_survive_unresponsive_driver_but_not_removal() {
    let machine = Machine::new("gpus 1\n");
    let gpus = Gpus::watch(machine.settings());
    let now = when(&gpus, |now| !now.gpus.is_empty()).await;
    assert!(now.is_settled && now.labels.contains_key("nvidia.com/gpu.product"));
    // The event watcher must be running before the driver starts to reject new clients.
    let mut events = machine.events().await;
    machine.script("gpus 1\ninit 999\n");
    events.send("32768 0 0 -1");
    let now = when(&gpus, |now| healthy(now, GPU) == [false]).await;
    assert!(now.labels.contains_key("nvidia.com/gpu.product"));
    fs::remove_dir_all(machine.path("usr/lib64")).unwrap();
    let now = when(&gpus, |now| now.labels.is_empty()).await;
    assert!(now.is_settled && healthy(&now, GPU) == [false]);
}

#[tokio::test]
async fn crash_reading_metrics_leaves_gpus_usable() {
    let machine = Machine::new("gpus 1\n");
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| healthy(now, GPU) == [true]).await;
    machine.script("gpus 1\ncrash nvmlDeviceGetPowerUsage\n");
    let error = gpus.samples().await.unwrap_err().to_string();
    assert!(error.contains("exited after"), "{error}");
    assert_eq!(healthy(&gpus.current(), GPU), [true]);
}

#[tokio::test]
async fn gpus_wait_for_required_imex_channel() {
    let machine = Machine::new("gpus 1\n");
    machine.write("etc/gpu.yaml", "imex: {channelIDs: [0], required: true}\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!(healthy(&inventory, GPU), [false]);
    assert!(inventory.problem.unwrap().contains("channel0"));
    let gpus = Gpus::watch(machine.settings());
    when(&gpus, |now| healthy(now, GPU) == [false]).await;
    fs::create_dir_all(machine.path("dev/nvidia-caps-imex-channels")).unwrap();
    symlink("/dev/null", machine.path("dev/nvidia-caps-imex-channels/channel0")).unwrap();
    when(&gpus, |now| healthy(now, GPU) == [true]).await;
}

#[tokio::test]
async fn a_lost_gpu_that_still_has_a_handle_is_unhealthy() {
    let machine = Machine::new("gpus 2\ngpu1.memory 15\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!(healthy(&inventory, GPU), [true, false]);
    assert!(!inventory.gpus[1].has_unified_memory);
}

#[tokio::test]
async fn mig_mode_without_instances_is_reported() {
    let machine = Machine::new("gpus 2\ngpu1.mig \n");
    machine.write("etc/gpu.yaml", "flags: {migStrategy: mixed}\n");
    let inventory = Gpus::look(machine.settings()).await;
    assert_eq!(healthy(&inventory, GPU), [true]);
    let problem = inventory.problem.unwrap();
    assert!(problem.starts_with("GPU 1: MIG is enabled, but there is no instance"), "{problem}");
}
