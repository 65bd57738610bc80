//! Discovers the NVIDIA driver installation: kernel module, devices and library directories.
//!
//! The files may be installed on the host or by a driver container (`/run/nvidia/driver`).

use crate::driver_libraries::is_driver_version;
use crate::elf::{self, Kind};
use crate::injection::library_name;
use crate::nvml_output::Gpu;
use crate::platform::{Platform, WSL_LIBRARY_DIR};
use crate::vgpu;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Distribution-specific library directories, used if `ld.so.cache` has none.
const LIBRARY_DIRS: &[&str] = &[
    "run/opengl-driver/lib",
    "run/opengl-driver-32/lib",
    "usr/lib/x86_64-linux-gnu",
    "usr/lib/x86_64-linux-gnu/nvidia/current",
    "usr/lib/aarch64-linux-gnu",
    "usr/lib/aarch64-linux-gnu/nvidia",
    "usr/lib/aarch64-linux-gnu/nvidia/current",
    "usr/lib/aarch64-linux-gnu/tegra",
    "usr/lib/powerpc64le-linux-gnu",
    "usr/lib/powerpc64le-linux-gnu/nvidia/current",
    "usr/lib/i386-linux-gnu",
    "usr/lib64",
    "usr/lib64/nvidia",
    "usr/lib",
    "usr/lib32",
    "usr/local/nvidia/lib64",
    "home/kubernetes/bin/nvidia/lib64",
    "opt/nvidia/lib64",
];

#[cfg(target_arch = "x86_64")]
const GLIBC_LOADER: &str = "lib64/ld-linux-x86-64.so.2";
#[cfg(target_arch = "aarch64")]
const GLIBC_LOADER: &str = "lib/ld-linux-aarch64.so.1";
#[cfg(target_arch = "powerpc64")]
const GLIBC_LOADER: &str = "lib64/ld64.so.2";

const NVML: &str = "libnvidia-ml.so.1";
const CUDA: &str = "libcuda.so.1";

/// Possible driver roots, relative to the host's root.
const ROOTS: [&str; 2] = ["", "run/nvidia/driver"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Host {
    /// The host's root directory.
    pub(crate) root: PathBuf,
    pub(crate) platform: Platform,
    /// The root of the driver's files.
    pub(crate) driver_root: PathBuf,
    /// Version of the loaded module.
    pub(crate) module: Option<String>,
    /// The management library, for this architecture.
    pub(crate) library: Option<PathBuf>,
    /// The CUDA driver library, for this architecture.
    pub(crate) libcuda: Option<PathBuf>,
    /// Directories with driver libraries, and whether each is for the native architecture.
    pub(crate) library_dirs: Vec<(PathBuf, bool)>,
    /// Character device majors by driver name.
    pub(crate) majors: BTreeMap<String, u32>,
    /// The DMI product name.
    pub(crate) product_name: String,
    /// The minor numbers of the GPUs that are not integrated.
    pub(crate) discrete_minors: Vec<u32>,
    /// Whether the only GPU uses the `nvgpu` kernel module, as on Orin and older Jetson boards.
    pub(crate) has_only_nvgpu: bool,
    /// Whether the helper ran as `nobody` in the last scan.
    pub(crate) is_helper_unprivileged: bool,
}

/// Whether the host has the NVIDIA kernel module or an NVIDIA GPU.
pub(crate) fn present(root: &Path) -> bool {
    root.join("proc/driver/nvidia/version").exists()
        || root.join("dev/nvidiactl").exists()
        || Platform::detect(root) != Platform::Discrete
        || card(root)
}

/// Whether there is an NVIDIA display controller on the PCI bus that is not reserved for a virtual machine.
fn card(root: &Path) -> bool {
    let devices = fs::read_dir(root.join("sys/bus/pci/devices")).into_iter().flatten().flatten();
    devices.into_iter().any(|device| {
        let starts = |file: &str, text: &str| {
            fs::read_to_string(device.path().join(file)).is_ok_and(|value| value.starts_with(text))
        };
        starts("vendor", "0x10de")
            && starts("class", "0x03")
            && !fs::read_link(device.path().join("driver")).is_ok_and(|driver| driver.ends_with("vfio-pci"))
    })
}

impl Host {
    /// `named` is the configured driver root, which is searched first.
    pub(crate) fn discover(root: &Path, named: Option<&Path>) -> Self {
        let module = fs::read_to_string(root.join("proc/driver/nvidia/version")).ok().and_then(|text| version(&text));
        let majors = majors(&fs::read_to_string(root.join("proc/devices")).unwrap_or_default());
        let product_name =
            fs::read_to_string(root.join("sys/class/dmi/id/product_name")).unwrap_or_default().trim().to_owned();
        let (root, driver_root) = (root.to_owned(), root.to_owned());
        let platform = Platform::detect(&root);
        let has_only_nvgpu = root.join("sys/module/nvgpu").exists() && !card(&root);
        let host =
            Self { root, platform, driver_root, module, majors, product_name, has_only_nvgpu, ..Self::default() };
        let named = named.map(|path| path.strip_prefix("/").unwrap_or(path));
        let roots: Vec<PathBuf> =
            named.into_iter().chain(ROOTS.map(Path::new)).map(|below| host.root.join(below)).collect();
        for driver_root in roots {
            let dirs = library_dirs(&driver_root, platform);
            let find = |name: &str| {
                dirs.iter().filter(|(_, native)| *native).map(|(dir, _)| dir.join(name)).find(|file| file.exists())
            };
            let (library, libcuda) = (find(NVML), find(CUDA));
            // JetPack 4 and 5 have no NVML.
            if library.is_some() || (libcuda.is_some() && platform == Platform::Tegra) {
                return Self { driver_root, library, libcuda, library_dirs: dirs, ..host };
            }
        }
        host
    }

    /// The library that lists the GPUs: NVML, or libcuda on a Tegra board without NVML.
    pub(crate) fn inventory_library(&self) -> Option<&Path> {
        self.library.as_deref().or(self.libcuda.as_deref())
    }

    /// The version in the management library's file name.
    pub(crate) fn library_version(&self) -> Option<String> {
        file_version(self.library.as_ref()?)
    }

    /// Why the ordinary driver's libcuda is unusable. A second libcuda of another version, such as a forward
    /// compatibility package on the host, does no harm.
    pub(crate) fn check_libcuda(&self) -> Option<String> {
        let expected = self.module.clone().or_else(|| self.library_version());
        let is_usable = |dir: &PathBuf| {
            let has_version = |version: &String| dir.join(format!("libcuda.so.{version}")).exists();
            // The link can lead to another directory, such as Debian's `nvidia/tesla-470`.
            let matches = |found: String| expected.as_ref().is_none_or(|expected| *expected == found);
            expected.as_ref().is_some_and(has_version)
                || (dir.join(CUDA).exists() && file_version(&dir.join(CUDA)).is_none_or(matches))
        };
        if self.library_dirs.iter().any(|(dir, native)| *native && is_usable(dir)) {
            return None;
        }
        Some(match (self.libcuda.as_deref().and_then(file_version), expected) {
            (Some(found), Some(expected)) => {
                format!("libcuda has version {found}, but the driver has {expected}: install the matching libcuda")
            }
            _ => format!("{CUDA} was not found: install the driver's CUDA library"),
        })
    }

    /// Adds the device's PCI information from sysfs.
    pub(crate) fn add_pci_info(&self, gpu: &mut Gpu) {
        if gpu.bus.is_empty() || gpu.is_integrated {
            return;
        }
        let dir = self.pci(gpu);
        let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap_or_default().trim().to_owned();
        // The value is -1 on a host with a single NUMA node.
        gpu.numa = read("numa_node").parse().ok();
        gpu.class = u32::from_str_radix(read("class").trim_start_matches("0x"), 16).unwrap_or_default();
        gpu.hypervisor = vgpu::hypervisor(&fs::read(dir.join("config")).unwrap_or_default());
    }

    /// The device's sysfs directory.
    pub(crate) fn pci(&self, gpu: &Gpu) -> PathBuf {
        // The driver writes the domain with eight digits, the kernel with four.
        let bus = gpu.bus.to_ascii_lowercase();
        self.root.join("sys/bus/pci/devices").join(bus.strip_prefix("0000").unwrap_or(&bus))
    }

    /// The host's dynamic loader, which matches the libc that the driver was built for. On NixOS it is found through
    /// `/bin/sh`.
    pub(crate) fn loader(&self) -> Option<PathBuf> {
        [&self.root, &self.driver_root].into_iter().find_map(|root| {
            let named = elf::interpreter(&root.join("bin/sh"));
            let named = named.as_deref().and_then(|path| path.strip_prefix("/").ok()).filter(|path| !is_musl(path));
            [named, Some(Path::new(GLIBC_LOADER))]
                .into_iter()
                .flatten()
                .map(|path| root.join(path))
                .find(|path| path.exists())
        })
    }
}

/// The driver version in the name of the file that `library` links to. The `1.1` of Tegra's and WSL's libcuda is none.
fn file_version(library: &Path) -> Option<String> {
    let file = fs::canonicalize(library).ok()?;
    let (_, version) = library_name(&file)?;
    is_driver_version(version).then(|| version.to_owned())
}

fn is_musl(loader: &Path) -> bool {
    loader.to_string_lossy().contains("ld-musl")
}

/// `NVRM version: NVIDIA UNIX x86_64 Kernel Module  570.124.06  Tue Feb 25 …`, also in the open module's wording.
fn version(text: &str) -> Option<String> {
    let is_version = |word: &&str| word.contains('.') && word.split('.').all(|part| part.parse::<u32>().is_ok());
    text.lines().next()?.split_whitespace().find(is_version).map(str::to_owned)
}

/// From `/proc/devices`, character devices only.
fn majors(text: &str) -> BTreeMap<String, u32> {
    let lines = text.lines().take_while(|line| !line.starts_with("Block"));
    let parse = |line: &str| {
        let (number, name) = line.trim().split_once(' ')?;
        Some((name.to_owned(), number.parse().ok()?))
    };
    lines.filter_map(parse).collect()
}

/// Directories with NVML or CUDA, and whether each is native. `ld.so.cache` comes first; every version of its format
/// stores the paths as NUL-terminated strings.
fn library_dirs(root: &Path, platform: Platform) -> Vec<(PathBuf, bool)> {
    let cache = fs::read(root.join("etc/ld.so.cache")).unwrap_or_default();
    let is_driver_library = |path: &&str| path.starts_with('/') && [NVML, CUDA].iter().any(|name| path.ends_with(name));
    let cached =
        cache.split(|byte| *byte == 0).filter_map(|text| std::str::from_utf8(text).ok()).filter(is_driver_library);
    let cached = cached.filter_map(|path| Path::new(path.trim_start_matches('/')).parent());
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    // On WSL, the libraries of a Linux driver package do not work.
    let candidates: Vec<&Path> = match platform {
        Platform::Wsl => vec![Path::new(WSL_LIBRARY_DIR)],
        Platform::Discrete | Platform::Tegra => cached.chain(LIBRARY_DIRS.iter().map(Path::new)).collect(),
    };
    for dir in candidates {
        let dir = root.join(dir);
        let kind = elf::kind(&dir.join(NVML)).or_else(|| elf::kind(&dir.join(CUDA)));
        let Some(kind) = kind.filter(|kind| *kind != Kind::Foreign) else { continue };
        // `/lib64` and `/usr/lib64` are often the same directory.
        if seen.insert(fs::canonicalize(&dir).unwrap_or_else(|_| dir.clone())) {
            found.push((dir, kind == Kind::Native));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn parses_version_of_both_kernel_modules() {
        let closed =
            "NVRM version: NVIDIA UNIX x86_64 Kernel Module  470.256.02  Thu May  2 14:37:44 UTC 2024\nGCC 12.2.0";
        let open = "NVRM version: NVIDIA UNIX Open Kernel Module for x86_64  570.124.06  Release Build  (root@b)";
        assert_eq!(version(closed).as_deref(), Some("470.256.02"));
        assert_eq!(version(open).as_deref(), Some("570.124.06"));
        assert_eq!(version(""), None);
    }

    /// The distribution, the directory of the driver's libraries, and the configured driver root.
    const LAYOUTS: &[(&str, &str, Option<&str>)] = &[
        ("Debian, Ubuntu", "usr/lib/x86_64-linux-gnu", None),
        ("Debian's alternatives", "usr/lib/x86_64-linux-gnu/nvidia/current", None),
        ("RHEL, Fedora, openSUSE", "usr/lib64", None),
        ("Arch", "usr/lib", None),
        ("NixOS", "run/opengl-driver/lib", None),
        ("Arm servers", "usr/lib/aarch64-linux-gnu", None),
        ("POWER servers", "usr/lib/powerpc64le-linux-gnu", None),
        ("Jetson", "usr/lib/aarch64-linux-gnu/nvidia", None),
        ("JetPack 4 and 5", "usr/lib/aarch64-linux-gnu/tegra", None),
        ("a driver container on Ubuntu", "run/nvidia/driver/usr/lib/x86_64-linux-gnu", None),
        ("a driver container on RHEL", "run/nvidia/driver/usr/lib64", None),
        ("a configured driver root", "srv/driver/usr/lib64", Some("/srv/driver")),
        ("a directory in ld.so.cache", "opt/odd", None),
    ];

    #[test]
    fn finds_nvml_in_each_distribution_layout() {
        let mut program = [0; 64];
        fs::File::open("/proc/self/exe").and_then(|mut own| own.read_exact(&mut program)).unwrap();
        for (name, dir, named) in LAYOUTS {
            let machine = tempfile::tempdir().unwrap();
            assert_eq!(Host::discover(machine.path(), None).library, None);
            let library = machine.path().join(dir).join(NVML);
            fs::create_dir_all(machine.path().join(dir)).unwrap();
            fs::create_dir_all(machine.path().join("etc")).unwrap();
            fs::write(&library, program).unwrap();
            let cache = format!("glibc-ld.so.cache1.1\0{NVML}\0/opt/odd/{NVML}\0");
            fs::write(machine.path().join("etc/ld.so.cache"), cache).unwrap();
            let host = Host::discover(machine.path(), named.map(Path::new));
            assert_eq!(host.library, Some(library), "{name}");
            assert_eq!(host.library_dirs, [(machine.path().join(dir), true)], "{name}");
            let is_elsewhere = dir.starts_with("run/nvidia") || named.is_some();
            assert_eq!(host.driver_root != host.root, is_elsewhere, "{name}");
        }
    }

    #[test]
    fn libcuda_can_be_a_link_to_another_directory() {
        let root = crate::platform::tests::Root::new();
        root.write("usr/lib/nvidia/tesla-470/libcuda.so.470.256.02", "");
        root.link("usr/lib/libcuda.so.1", "nvidia/tesla-470/libcuda.so.470.256.02");
        let check = |module: &str| {
            let dir = root.path().join("usr/lib");
            let (libcuda, library_dirs) = (Some(dir.join(CUDA)), vec![(dir, true)]);
            Host { module: Some(module.into()), libcuda, library_dirs, ..Host::default() }.check_libcuda()
        };
        assert_eq!(check("470.256.02"), None);
        assert!(check("535.216.01").unwrap().contains("libcuda has version 470.256.02"));
    }

    #[test]
    fn ignores_the_majors_of_block_devices() {
        let majors = majors("Character devices:\n  1 mem\n195 nvidia\n511 nvidia-uvm\n\nBlock devices:\n  8 nvidia\n");
        assert_eq!(majors.get("nvidia"), Some(&195));
        assert_eq!(majors.get("nvidia-uvm"), Some(&511));
    }
}
