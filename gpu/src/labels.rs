//! Node labels compatible with GPU Feature Discovery, used by charts and node selectors. No I/O.

use crate::config::{Config, MigStrategy};
use crate::driver_installation::Host;
use crate::inventory::{Driver, GPU};
use crate::nvml_output::{Gpu, Instance};
use crate::platform::Platform;
use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// `since` is the Unix time of the first discovery.
pub(crate) fn node_labels(host: &Host, driver: &Driver, gpus: &[Gpu], config: &Config, since: u64) -> Labels {
    let mut labels = Labels::new();
    let mut set = |key: &str, value: String| {
        labels.insert(format!("nvidia.com/{key}"), value);
    };
    versions(host, driver, &mut set);
    vgpu_and_clique(gpus, &mut set);
    if config.is_timestamped() {
        set("gfd.timestamp", since.to_string());
    }
    set("gpu.machine", sanitize(if host.product_name.is_empty() { "unknown" } else { &host.product_name }));
    set("gpu.mode", mode(gpus).into());
    set("mig.capable", gpus.iter().any(|gpu| gpu.mig.is_some()).to_string());
    set("mps.capable", "false".into());
    if config.mig_strategy() != MigStrategy::None {
        set("mig.strategy", if config.mig_strategy() == MigStrategy::Single { "single" } else { "mixed" }.into());
    }
    // With several models, the labels describe the last GPU that is not in MIG mode.
    let (partitioned, whole): (Vec<&Gpu>, Vec<&Gpu>) = gpus.iter().partition(|gpu| gpu.mig == Some(true));
    for gpu in partitioned.iter().chain(&whole) {
        let count = gpus.iter().filter(|other| other.name == gpu.name).count();
        // On Tegra, GPU Feature Discovery gets the name from CUDA, which omits this suffix.
        let product = gpu.name.trim_end_matches(" (nvgpu)");
        resource(&mut labels, GPU, &[product], count, Some(config).filter(|_| gpu.mig != Some(true)));
        card(&mut labels, gpu);
    }
    match config.mig_strategy() {
        MigStrategy::None => {}
        MigStrategy::Mixed => {
            instances(&mut labels, &partitioned, config, |profile| format!("nvidia.com/mig-{profile}"))
        }
        MigStrategy::Single => single(&mut labels, &partitioned, &whole, config),
    }
    labels.values_mut().for_each(|value| *value = truncate_value(value));
    labels
}

/// Sets the presence, vGPU and NVLink clique labels.
fn vgpu_and_clique(gpus: &[Gpu], set: &mut impl FnMut(&str, String)) {
    // The GPU Operator sets this label, and many manifests select on it.
    set("gpu.present", "true".into());
    if let Some((version, branch)) = gpus.iter().find_map(|gpu| gpu.hypervisor.as_ref()) {
        set("vgpu.present", "true".into());
        set("vgpu.host-driver-version", version.clone());
        set("vgpu.host-driver-branch", branch.clone());
    }
    let mut cliques = gpus.iter().filter_map(|gpu| gpu.clique.as_ref());
    if let Some(clique) = cliques.next().filter(|first| cliques.all(|other| other == *first)) {
        set("gpu.clique", clique.clone());
    }
}

fn versions(host: &Host, driver: &Driver, set: &mut impl FnMut(&str, String)) {
    let is_unknown = host.platform == Platform::Tegra && driver.version.is_empty();
    let version = if is_unknown { "unknown.unknown.unknown" } else { &driver.version };
    let parts: Vec<&str> = version.split('.').collect();
    let part = |position: usize| parts.get(position).copied().unwrap_or_default().to_owned();
    set("cuda.driver-version.full", version.to_owned());
    for (position, new, old) in [(0, "major", "major"), (1, "minor", "minor"), (2, "revision", "rev")] {
        set(&format!("cuda.driver-version.{new}"), part(position));
        set(&format!("cuda.driver.{old}"), part(position));
    }
    if let Some((major, minor)) = driver.cuda {
        set("cuda.runtime-version.full", format!("{major}.{minor}"));
        for (name, value) in [("major", major), ("minor", minor)] {
            set(&format!("cuda.runtime-version.{name}"), value.to_string());
            set(&format!("cuda.runtime.{name}"), value.to_string());
        }
    }
}

/// Sets the labels common to all resources. `config` is `None` for a MIG-enabled GPU.
fn resource(labels: &mut Labels, name: &str, product: &[&str], count: usize, config: Option<&Config>) {
    let slicing = config.map(Config::time_slicing);
    let shared = slicing.and_then(|slicing| slicing.replicated_resource(name));
    let mut product = product.iter().map(|part| sanitize(part)).collect::<Vec<_>>().join("-");
    if shared.zip(slicing).is_some_and(|(shared, slicing)| slicing.name(shared) == name) {
        product.push_str("-SHARED");
    }
    let replicas = shared.map_or(u32::from(config.is_some()), |shared| shared.replicas);
    let strategy = if shared.is_some() { "time-slicing" } else { "none" };
    labels.insert(format!("{name}.product"), product);
    labels.insert(format!("{name}.count"), count.to_string());
    labels.insert(format!("{name}.replicas"), replicas.to_string());
    labels.insert(format!("{name}.sharing-strategy"), strategy.into());
}

fn card(labels: &mut Labels, gpu: &Gpu) {
    // GPU Feature Discovery reports unified memory only on Tegra.
    if gpu.memory > 0 && (gpu.is_integrated || !gpu.has_unified_memory) {
        labels.insert(format!("{GPU}.memory"), (gpu.memory >> 20).to_string());
    }
    if gpu.compute.0 > 0 {
        labels.insert(format!("{GPU}.family"), family(gpu.compute).into());
        labels.insert(format!("{GPU}.compute.major"), gpu.compute.0.to_string());
        labels.insert(format!("{GPU}.compute.minor"), gpu.compute.1.to_string());
    }
}

/// One set of labels for each profile.
fn instances(labels: &mut Labels, partitioned: &[&Gpu], config: &Config, name: impl Fn(&str) -> String) {
    let all: Vec<(&Gpu, &Instance)> =
        partitioned.iter().flat_map(|gpu| gpu.instances.iter().map(move |instance| (*gpu, instance))).collect();
    for (gpu, instance) in &all {
        let profile = instance.profile.replace('+', ".");
        let name = name(&profile);
        let count = all.iter().filter(|(_, other)| other.profile == instance.profile).count();
        resource(labels, &name, &[&gpu.name, "MIG", &profile], count, Some(config));
        let suffixes = [
            "memory",
            "multiprocessors",
            "slices.gi",
            "slices.ci",
            "engines.copy",
            "engines.decoder",
            "engines.encoder",
            "engines.jpeg",
            "engines.ofa",
        ];
        for (suffix, value) in suffixes.iter().zip(&instance.attributes) {
            labels.insert(format!("{name}.{suffix}"), value.to_string());
        }
    }
}

fn single(labels: &mut Labels, partitioned: &[&Gpu], whole: &[&Gpu], config: &Config) {
    let Some(first) = partitioned.first() else { return };
    let mut profiles = partitioned.iter().flat_map(|gpu| &gpu.instances).map(|instance| &instance.profile);
    let profile = profiles.next();
    let same_profile = profiles.all(|other| Some(other) == profile);
    if whole.is_empty() && same_profile && partitioned.iter().all(|gpu| !gpu.instances.is_empty()) {
        return instances(labels, partitioned, config, |_| GPU.into());
    }
    resource(labels, GPU, &[&first.name, "MIG", "INVALID"], 0, None);
    labels.insert(format!("{GPU}.memory"), "0".into());
    labels.insert(format!("{GPU}.sharing-strategy"), String::new());
}

/// The GPU mode (graphics or compute), from the PCI device class.
fn mode(gpus: &[Gpu]) -> &'static str {
    let all = |class: u32| !gpus.is_empty() && gpus.iter().all(|gpu| gpu.class >> 8 == class);
    match () {
        () if all(0x0300) => "graphics",
        () if all(0x0302) => "compute",
        () => "unknown",
    }
}

pub(crate) fn family(compute: (u32, u32)) -> &'static str {
    match compute {
        (3, _) => "kepler",
        (5, _) => "maxwell",
        (6, _) => "pascal",
        (7, 0..5) => "volta",
        (7, _) => "turing",
        (8, 0..9) => "ampere",
        (8, _) => "ada-lovelace",
        (9, _) => "hopper",
        (10 | 12, _) => "blackwell",
        (13, _) => "rubin",
        _ => "undefined",
    }
}

/// Converts text to a valid label value, with dashes for spaces.
fn sanitize(text: &str) -> String {
    let allowed = |letter: &char| letter.is_ascii_alphanumeric() || "-_. ".contains(*letter);
    let clean: String = text.chars().filter(allowed).collect();
    clean.split_whitespace().collect::<Vec<_>>().join("-")
}

/// A label's value has 63 characters at most, and a letter or digit at both ends.
fn truncate_value(value: &str) -> String {
    let is_edge = |letter: char| !letter.is_ascii_alphanumeric();
    let value = value.trim_start_matches(is_edge);
    value.get(..63).unwrap_or(value).trim_end_matches(is_edge).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_become_values_of_labels() {
        assert_eq!(sanitize("NVIDIA GeForce RTX 4090"), "NVIDIA-GeForce-RTX-4090");
        assert_eq!(sanitize("  PowerEdge (R750)  x "), "PowerEdge-R750-x");
    }

    #[test]
    fn label_values_are_valid() {
        assert_eq!(truncate_value("To-be-filled-by-O.E.M."), "To-be-filled-by-O.E.M");
        assert_eq!(truncate_value(&format!("{}-b", "a".repeat(62))), "a".repeat(62));
        assert_eq!(truncate_value(""), "");
    }

    #[test]
    fn vgpu_labels_name_host_driver() {
        let part = Gpu { hypervisor: Some(("460.16".into(), "r460_00".into())), ..Gpu::default() };
        let labels = node_labels(&Host::default(), &Driver::default(), &[part], &Config::default(), 7);
        for (label, value) in [
            ("vgpu.present", "true"),
            ("vgpu.host-driver-version", "460.16"),
            ("vgpu.host-driver-branch", "r460_00"),
            ("gfd.timestamp", "7"),
        ] {
            assert_eq!(labels[&format!("nvidia.com/{label}")], value, "{label}");
        }
    }

    #[test]
    fn families_go_by_compute_capability() {
        let found = [(7, 0), (7, 5), (8, 6), (8, 9), (9, 0), (12, 0), (99, 0)].map(family);
        assert_eq!(found, ["volta", "turing", "ampere", "ada-lovelace", "hopper", "blackwell", "undefined"]);
    }
}
