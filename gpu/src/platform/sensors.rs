//! Reads the metrics that NVML lacks: the use of unified memory, and the sysfs sensors of a Tegra GPU.

use super::host_paths::{glob, under};
use crate::nvml_output::Gpu;
use std::fs;
use std::path::{Path, PathBuf};

/// The GPU's name in `/sys/class/devfreq` is an address and one of these names, or `gpu-gpc-0` on Thor.
const DEVFREQ_NAMES: [&str; 5] = [".gpu", ".gp10b", ".gv11b", ".ga10b", "gpu-gpc-0"];

/// Bytes.
pub(super) struct SystemMemory {
    pub(super) total: u64,
    available: u64,
}

pub(super) fn system_memory(root: &Path) -> Option<SystemMemory> {
    let text = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let bytes = |key: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(key))?;
        value.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
    };
    Some(SystemMemory { total: bytes("MemTotal:")?, available: bytes("MemAvailable:")? })
}

/// Adds the values that NVML did not report.
pub(crate) fn complete(root: &Path, gpu: &mut Gpu) {
    let values = &mut gpu.measurements;
    if gpu.has_unified_memory && values.memory.is_none_or(|memory| memory == (0, 0)) {
        values.memory = system_memory(root).map(|all| (all.total.saturating_sub(all.available), all.available));
    }
    if !gpu.is_integrated {
        return;
    }
    let is_gpu = |dir: &PathBuf| DEVFREQ_NAMES.iter().any(|name| dir.to_string_lossy().ends_with(name));
    if let Some(devfreq) = find(root, "/sys/class/devfreq/*").find(is_gpu) {
        // The load is in tenths of a percent.
        values.utilization = values.utilization.or_else(|| Some(number(&devfreq.join("device/load"))? / 10));
        values.sm_clock = values.sm_clock.or_else(|| Some(number(&devfreq.join("cur_freq"))? / 1_000_000));
    }
    values.celsius = values.celsius.or_else(|| celsius(root));
    values.milliwatts = values.milliwatts.or_else(|| milliwatts(root));
}

/// The zone is `GPU-therm` or `gpu-thermal`. While the GPU is powered off, the value is negative or unreadable.
fn celsius(root: &Path) -> Option<u64> {
    let zone = find(root, "/sys/class/thermal/thermal_zone*/type").find(|file| names_gpu(file))?;
    Some(number(&zone.with_file_name("temp"))? / 1000)
}

/// The power of the rail that supplies the GPU. On some boards the rail supplies other parts too (`VDD_CPU_GPU_CV`).
fn milliwatts(root: &Path) -> Option<u64> {
    let rail = |pattern: &str| {
        let label = find(root, pattern).find(|file| names_gpu(file))?;
        let channel = label.file_name()?.to_str()?.chars().find(char::is_ascii_digit)?;
        Some((label, channel))
    };
    if let Some((label, channel)) = rail("/sys/bus/i2c/devices/*/hwmon/hwmon*/in?_label") {
        let input = |quantity: &str| number(&label.with_file_name(format!("{quantity}{channel}_input")));
        // Millivolts and milliamperes.
        return Some(input("in")?.checked_mul(input("curr")?)? / 1000);
    }
    // JetPack 4.
    let (label, channel) = rail("/sys/bus/i2c/devices/*/iio:device*/rail_name_?")?;
    number(&label.with_file_name(format!("in_power{channel}_input")))
}

fn find<'a>(root: &'a Path, pattern: &str) -> impl Iterator<Item = PathBuf> + use<'a> {
    glob(root, Path::new(pattern)).into_iter().map(move |path| under(root, &path))
}

fn names_gpu(file: &Path) -> bool {
    fs::read_to_string(file).is_ok_and(|name| name.to_ascii_lowercase().contains("gpu"))
}

fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nvml_output::Measurements;
    use crate::platform::tests::Root;

    fn measure(files: &[(&str, &str)]) -> Measurements {
        let root = Root::new();
        files.iter().for_each(|(path, text)| root.write(path, text));
        let mut gpu = Gpu { is_integrated: true, has_unified_memory: true, ..Gpu::default() };
        complete(root.path(), &mut gpu);
        gpu.measurements
    }

    #[test]
    fn reads_the_sensors_of_an_orin() {
        let values = measure(&[
            ("proc/meminfo", "MemTotal:  8192 kB\nMemFree:  1 kB\nMemAvailable:  6144 kB\n"),
            ("sys/class/devfreq/15340000.vic/cur_freq", "115200000\n"),
            ("sys/class/devfreq/17000000.gpu/cur_freq", "1300500000\n"),
            ("sys/class/devfreq/17000000.gpu/device/load", "997\n"),
            ("sys/class/thermal/thermal_zone0/type", "cpu-thermal\n"),
            ("sys/class/thermal/thermal_zone1/type", "gpu-thermal\n"),
            ("sys/class/thermal/thermal_zone1/temp", "48250\n"),
            ("sys/bus/i2c/devices/1-0040/hwmon/hwmon1/in1_label", "VDD_IN\n"),
            ("sys/bus/i2c/devices/1-0040/hwmon/hwmon1/in2_label", "VDD_CPU_GPU_CV\n"),
            ("sys/bus/i2c/devices/1-0040/hwmon/hwmon1/in2_input", "5000\n"),
            ("sys/bus/i2c/devices/1-0040/hwmon/hwmon1/curr2_input", "640\n"),
        ]);
        assert_eq!((values.utilization, values.sm_clock), (Some(99), Some(1300)));
        assert_eq!((values.celsius, values.milliwatts), (Some(48), Some(3200)));
        assert_eq!(values.memory, Some((2 << 20, 6 << 20)));
    }

    #[test]
    fn reads_power_on_jetpack_4_and_omits_a_sensor_that_is_off() {
        let values = measure(&[
            ("sys/class/thermal/thermal_zone2/type", "GPU-therm\n"),
            ("sys/class/thermal/thermal_zone2/temp", "-256000\n"),
            ("sys/bus/i2c/devices/6-0040/iio:device0/rail_name_1", "POM_5V_GPU\n"),
            ("sys/bus/i2c/devices/6-0040/iio:device0/in_power1_input", "120\n"),
        ]);
        assert_eq!(values, Measurements { milliwatts: Some(120), ..Measurements::default() });
    }
}
