//! `rk gpu`: lists this host's GPUs and describes them for other container engines. It queries the driver directly.
//! Usage ([`top`]) and pending pods ([`pending`]) come from the cluster.

mod pending;
pub mod self_test;
pub mod top;

use crate::admin_socket::AdminClient;
use anyhow::{Context, bail};
use gpu::{Gpu, Gpus, Inventory, Settings};
use host::terminal::format_table;
use node::GpuUse;
use std::path::{Path, PathBuf};

/// Lists the GPUs of this machine and the pods that wait for one. Fails afterwards if the configuration is invalid.
pub async fn list_gpus(
    gpu_config: PathBuf,
    data_dir: &Path,
    state_dir: &Path,
    kubeconfig: &Path,
) -> anyhow::Result<()> {
    let checked = check_config(&gpu_config, data_dir);
    let mut inventory = discover(gpu_config, data_dir).await;
    if !inventory.gpus.is_empty() {
        match async { AdminClient::connect(state_dir).await?.context("rk is not running")?.gpus().await }.await {
            Ok(devices) => add_node_health(&mut inventory, &devices),
            Err(error) => eprintln!("recent XID errors are not shown, because rk cannot be queried: {error:#}"),
        }
    }
    print!("{}", list(&inventory));
    pending::print_pending_pods(kubeconfig).await;

    // With a driver, the list includes these warnings.
    let warnings = checked?;
    if inventory.driver.is_none() {
        for warning in warnings {
            println!("warning: {warning}");
        }
    }

    Ok(())
}

/// Validates the configuration that applies to this node, even without a driver. Returns its warnings.
fn check_config(gpu_config: &Path, data_dir: &Path) -> anyhow::Result<Vec<String>> {
    let assigned = assigned_config(data_dir);
    let path = if assigned.exists() { assigned.as_path() } else { gpu_config };

    gpu::check_file(path).map_err(anyhow::Error::msg)
}

fn assigned_config(data_dir: &Path) -> PathBuf {
    data_dir.join("agent").join(node::GPU_CONFIG)
}

/// Writes a CDI specification to the file `output`, or to standard output.
pub async fn write_cdi(
    gpu_config: PathBuf,
    data_dir: &Path,
    output: Option<PathBuf>,
    capabilities: &str,
) -> anyhow::Result<()> {
    for warning in check_config(&gpu_config, data_dir).unwrap_or_else(|error| vec![error.to_string()]) {
        eprintln!("warning: {warning}");
    }

    let inventory = discover(gpu_config, data_dir).await;
    if let (Some(problem), true) = (&inventory.problem, inventory.gpus.is_empty()) {
        bail!("no GPU can be used: {problem}");
    }
    let specification = inventory.cdi(Some(capabilities))?;
    match output {
        Some(file) => {
            let directory = file.parent().context("--output must be a file")?;
            std::fs::create_dir_all(directory)
                .with_context(|| format!("cannot create directory {}", directory.display()))?;
            std::fs::write(&file, specification).with_context(|| format!("cannot write {}", file.display()))?;
        }
        None => println!("{specification}"),
    }
    Ok(())
}

async fn discover(gpu_config: PathBuf, data_dir: &Path) -> Inventory {
    let assigned = Some(assigned_config(data_dir));
    Gpus::look(Settings { config: Some(gpu_config), assigned, ..Settings::default() }).await
}

/// Marks the devices that the running node treats as unhealthy. The driver does not report past XID errors.
fn add_node_health(inventory: &mut Inventory, devices: &[GpuUse]) {
    let reason = |uuid: &str| devices.iter().find(|device| device.uuid == uuid)?.ill.clone();
    for gpu in &mut inventory.gpus {
        gpu.ill = gpu.ill.take().or_else(|| reason(&gpu.uuid));
        for instance in &mut gpu.instances {
            instance.ill = instance.ill.take().or_else(|| reason(&instance.uuid));
        }
    }
    for unit in inventory.resources.iter_mut().flat_map(|resource| &mut resource.units) {
        unit.healthy &= reason(&unit.device).is_none();
    }
}

fn list(inventory: &Inventory) -> String {
    let Some(driver) = &inventory.driver else {
        return format!("{}\n", inventory.problem.as_deref().unwrap_or("no NVIDIA driver or GPU found"));
    };
    let version = match driver.version.as_str() {
        "" if inventory.gpus.is_empty() => "not loaded",
        // JetPack 4 and 5 report no version.
        "" => "of unknown version",
        version => version,
    };
    let library = driver.library.as_deref().unwrap_or("of unknown version");
    let cuda = driver.cuda.map(|(major, minor)| format!(", CUDA up to {major}.{minor}")).unwrap_or_default();
    let mut text = format!("driver {version}, library {library}{cuda}\n");
    if let Some(problem) = &inventory.problem {
        text.push_str(&format!("problem: {problem}\n"));
    }
    for warning in &inventory.warnings {
        text.push_str(&format!("warning: {warning}\n"));
    }
    if !inventory.gpus.is_empty() {
        let mut rows = vec![["GPU", "NAME", "MEMORY", "UUID", "STATE"].map(str::to_owned)];
        rows.extend(inventory.gpus.iter().flat_map(gpu_rows));
        // A problem of the host is the state of every GPU, and is already printed.
        for [.., state] in rows.iter_mut().filter(|[.., state]| Some(state) == inventory.problem.as_ref()) {
            "unusable".clone_into(state);
        }
        text.push_str(&format_table(&rows));
    }
    for resource in &inventory.resources {
        let healthy = resource.units.iter().filter(|unit| unit.healthy).count();
        text.push_str(&format!("allocatable {}: {healthy} of {}\n", resource.name, resource.units.len()));
    }
    text
}

/// Returns a table row for the GPU and one for each MIG instance.
fn gpu_rows(gpu: &Gpu) -> Vec<[String; 5]> {
    let state = |ill: &Option<String>| ill.clone().unwrap_or_else(|| "ok".to_owned());
    let memory = match (gpu.memory >> 20, gpu.has_unified_memory) {
        (0, false) => "unknown".to_owned(),
        (0, true) => "unified".to_owned(),
        (mebibytes, false) => format!("{mebibytes} MiB"),
        (mebibytes, true) => format!("{mebibytes} MiB unified"),
    };
    let whole = [gpu.index.to_string(), gpu.name.clone(), memory, gpu.uuid.clone(), state(&gpu.ill)];
    let instances = gpu.instances.iter().map(|mig| {
        [
            format!("{}:{}", gpu.index, mig.index),
            format!("MIG {}", mig.profile),
            String::new(),
            mig.uuid.clone(),
            state(&mig.ill),
        ]
    });
    std::iter::once(whole).chain(instances).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use gpu::Driver;

    #[test]
    fn shows_the_xid_errors_that_the_node_has_seen() {
        let (mut inventory, mut gpu) = (Inventory::default(), Gpu::default());
        gpu.uuid = "GPU-a".into();
        let units = vec![gpu::Unit { device: gpu.uuid.clone(), healthy: true, ..gpu::Unit::default() }];
        let device = GpuUse { uuid: gpu.uuid.clone(), ill: Some("XID 79".into()), ..GpuUse::default() };
        (inventory.driver, inventory.gpus) = (Some(Driver::default()), vec![gpu]);
        inventory.resources = vec![gpu::Resource { name: "nvidia.com/gpu".into(), units, fails_above_one: false }];
        add_node_health(&mut inventory, &[device]);
        let text = list(&inventory);
        assert!(text.contains("XID 79") && text.ends_with("allocatable nvidia.com/gpu: 0 of 1\n"), "{text}");
    }

    #[test]
    fn prints_a_problem_of_the_host_once() {
        let (mut inventory, mut gpu) = (Inventory::default(), Gpu::default());
        (gpu.ill, inventory.problem) = (Some("no libcuda".into()), Some("no libcuda".into()));
        (inventory.driver, inventory.gpus) = (Some(Driver::default()), vec![gpu]);
        let text = list(&inventory);
        assert!(text.matches("no libcuda").count() == 1 && text.ends_with("unusable\n"), "{text}");
    }

    #[test]
    fn unified_memory_is_never_shown_as_zero() {
        let memory = |bytes: u64, is_unified: bool| {
            let mut gpu = Gpu::default();
            (gpu.memory, gpu.has_unified_memory) = (bytes, is_unified);
            gpu_rows(&gpu)[0][2].clone()
        };
        assert_eq!(
            [memory(8 << 30, true), memory(0, true), memory(0, false)],
            ["8192 MiB unified", "unified", "unknown"]
        );
    }

    #[test]
    fn detects_a_driver_upgrade_without_reboot() {
        let mut inventory = Inventory::default();
        assert_eq!(list(&inventory), "no NVIDIA driver or GPU found\n");
        inventory.driver =
            Some(Driver { version: "550.54.14".into(), library: Some("570.124.06".into()), cuda: Some((12, 4)) });
        inventory.problem = Some("restart the machine".into());
        let text = list(&inventory);
        assert_eq!(text, "driver 550.54.14, library 570.124.06, CUDA up to 12.4\nproblem: restart the machine\n");
    }

    #[tokio::test]
    async fn listing_fails_on_a_syntax_error_in_the_configuration() {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("gpu.yaml");
        let absent = directory.path().join("absent");
        std::fs::write(&config, "flags: [").unwrap();

        let error = Box::pin(list_gpus(config, &absent, &absent, &absent)).await.unwrap_err();

        assert!(error.to_string().contains("gpu.yaml: "), "{error}");
    }
}
