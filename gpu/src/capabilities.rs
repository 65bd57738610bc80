//! Selects the driver files that a container gets for its `NVIDIA_DRIVER_CAPABILITIES`, and their mount paths.
//!
//! Libraries are mounted under their sonames in a dedicated directory. CUDA images already search it, and no file of
//! the image is hidden.

use crate::config::CompanionDevices;
use crate::driver_installation::Host;
use crate::{Error, Mount, elf};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const LIBRARIES: &str = "/usr/local/nvidia/lib64";
const LIBRARIES_32: &str = "/usr/local/nvidia/lib";

const UTILITY: &[&str] = &["libnvidia-ml", "libnvidia-cfg", "libnvidia-nscq"];
const COMPUTE: &[&str] = &[
    "libcuda",
    "libcudadebugger",
    "libnvidia-allocator",
    "libnvidia-compiler",
    "libnvidia-fatbinaryloader",
    "libnvidia-gpucomp",
    "libnvidia-nvvm",
    "libnvidia-nvvm70",
    "libnvidia-opencl",
    "libnvidia-pkcs11",
    "libnvidia-pkcs11-openssl3",
    "libnvidia-ptxjitcompiler",
    "libnvidia-tileiras",
];
const VIDEO: &[&str] = &["libnvcuvid", "libnvidia-encode", "libnvidia-opticalflow", "libvdpau_nvidia"];
const NGX: &[&str] = &["libnvidia-ngx"];
/// Libraries that graphics shares with CUDA.
const COMMON: &[&str] = &["libnvidia-allocator", "libnvidia-gpucomp"];
/// For X servers and desktops, not for containers.
const NEVER: &[&str] = &["libnvidia-gtk2", "libnvidia-gtk3", "libnvidia-wfb", "libglxserver_nvidia"];

const UTILITY_PROGRAMS: &[&str] = &["nvidia-smi", "nvidia-debugdump", "nvidia-persistenced", "nv-fabricmanager"];
const COMPUTE_PROGRAMS: &[&str] = &["nvidia-cuda-mps-control", "nvidia-cuda-mps-server"];
const PROGRAM_DIRS: &[&str] = &[
    "usr/bin",
    "usr/sbin",
    "run/current-system/sw/bin",
    "usr/local/nvidia/bin",
    "home/kubernetes/bin/nvidia/bin",
    "opt/nvidia/bin",
];

/// The ICD file for the OpenCL loader.
const COMPUTE_FILES: &[&str] = &["etc/OpenCL/vendors/nvidia.icd"];
/// Vendor files for the OpenGL and Vulkan loaders, and data for ray tracing.
const GRAPHICS_FILES: &[&str] = &[
    "usr/share/glvnd/egl_vendor.d/10_nvidia.json",
    "usr/share/egl/egl_external_platform.d/09_nvidia_wayland2.json",
    "usr/share/egl/egl_external_platform.d/10_nvidia_wayland.json",
    "usr/share/egl/egl_external_platform.d/15_nvidia_gbm.json",
    "usr/share/egl/egl_external_platform.d/20_nvidia_xcb.json",
    "usr/share/egl/egl_external_platform.d/20_nvidia_xlib.json",
    "usr/share/nvidia/nvoptix.bin",
    "usr/share/vulkan/icd.d/nvidia_icd.json",
    "usr/share/vulkan/icd.d/nvidia_icd.aarch64.json",
    "usr/share/vulkan/icd.d/nvidia_icd.x86_64.json",
    "usr/share/vulkan/implicit_layer.d/nvidia_layers.json",
    "etc/vulkan/icd.d/nvidia_icd.json",
];
/// What GPUDirect Storage reads.
const STORAGE_FILES: &[&str] = &["etc/cufile.json", "run/udev"];
const SOCKETS: &[&str] = &["run/nvidia-persistenced/socket", "run/nvidia-fabricmanager/socket"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    pub(crate) compute: bool,
    utility: bool,
    video: bool,
    pub(crate) graphics: bool,
    ngx: bool,
    compat32: bool,
}

impl Capabilities {
    pub(crate) fn parse(value: Option<&str>) -> Result<Self, Error> {
        let mut requested = Self::default();
        let value = value.map(str::trim).filter(|value| !value.is_empty()).unwrap_or("compute,utility");
        for word in value.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            match word.to_ascii_lowercase().as_str() {
                "all" => {
                    requested =
                        Self { compute: true, utility: true, video: true, graphics: true, ngx: true, compat32: true };
                }
                "compute" => requested.compute = true,
                "utility" => requested.utility = true,
                "video" => requested.video = true,
                "graphics" | "display" => requested.graphics = true,
                "ngx" => requested.ngx = true,
                "compat32" => requested.compat32 = true,
                _ => return Err(Error::Capability(word.to_owned())),
            }
        }
        Ok(requested)
    }

    fn library(self, stem: &str) -> bool {
        let kinds = [(UTILITY, self.utility), (COMPUTE, self.compute), (VIDEO, self.video), (NGX, self.ngx)];
        let other = !kinds.iter().any(|(list, _)| list.contains(&stem)) && !NEVER.contains(&stem);
        kinds.iter().any(|(list, requested)| *requested && list.contains(&stem))
            || self.graphics && (other || COMMON.contains(&stem))
    }

    /// Returns the mounts and the container directories that hold libraries.
    pub(crate) fn files(self, host: &Host, companions: CompanionDevices) -> (Vec<Mount>, Vec<PathBuf>) {
        let mut mounts: BTreeMap<PathBuf, PathBuf> = BTreeMap::new();
        let version = host.library_version();
        let folders = host.library_dirs.iter().filter(|(_, native)| *native || self.compat32);
        for (dir, native) in folders {
            let target = Path::new(if *native { LIBRARIES } else { LIBRARIES_32 });
            for dir in [dir.clone(), dir.join("vdpau")] {
                for (name, file) in libraries(&dir, version.as_deref()) {
                    if self.library(name.split(".so").next().unwrap_or_default()) {
                        mounts.entry(target.join(name)).or_insert(file);
                    }
                }
            }
        }
        let holds = |dir: &&str| mounts.keys().any(|file| file.parent() == Some(Path::new(dir)));
        let folders = [LIBRARIES, LIBRARIES_32].into_iter().filter(holds).map(PathBuf::from).collect();
        let programs = [(UTILITY_PROGRAMS, self.utility), (COMPUTE_PROGRAMS, self.compute)];
        for program in programs.iter().filter(|(_, requested)| *requested).flat_map(|(list, _)| *list) {
            let found =
                PROGRAM_DIRS.iter().find_map(|dir| fs::canonicalize(host.driver_root.join(dir).join(program)).ok());
            if let Some(file) = found {
                mounts.extend(store(&file));
                mounts.insert(Path::new("/usr/bin").join(program), file);
            }
        }
        let others = [
            (COMPUTE_FILES, self.compute, &host.driver_root),
            (GRAPHICS_FILES, self.graphics, &host.driver_root),
            (SOCKETS, self.utility, &host.root),
            (STORAGE_FILES, companions.storage, &host.root),
        ];
        for (files, _, root) in others.into_iter().filter(|(_, requested, _)| *requested) {
            let found = files.iter().filter_map(|file| Some((file, fs::canonicalize(root.join(file)).ok()?)));
            mounts.extend(found.map(|(file, found)| (Path::new("/").join(file), found)));
        }
        (mounts.into_iter().map(|(container, host)| Mount { host, container }).collect(), folders)
    }
}

/// The driver libraries in a directory, as (load name, file). Most are loaded by soname (`libcuda.so.1`), some by their
/// full version; `libcuda.so` is used for linking.
fn libraries(dir: &Path, version: Option<&str>) -> Vec<(String, PathBuf)> {
    let names =
        fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut found = Vec::new();
    for name in names {
        let Some((stem, suffix)) = name.split_once(".so") else { continue };
        let Ok(file) = fs::canonicalize(dir.join(&name)) else { continue };
        let of_driver = version.is_none_or(|version| {
            // A few libraries are versioned independently of the driver.
            file.to_string_lossy().ends_with(&format!(".so.{version}"))
                || stem == "libnvidia-nvvm70"
                || stem.starts_with("libnvidia-egl-")
        });
        let short = suffix.strip_prefix('.').is_some_and(|number| number.parse::<u32>().is_ok());
        if of_driver && !stem.is_empty() && (short || !suffix.is_empty() || stem == "libcuda") {
            found.push((stem.to_owned(), short, name.clone(), file));
        }
    }
    let has_short: Vec<String> = found.iter().filter(|(_, short, ..)| *short).map(|(stem, ..)| stem.clone()).collect();
    let needed = |(stem, short, name, _): &(String, bool, String, PathBuf)| {
        *short || name == "libcuda.so" || !has_short.contains(stem)
    };
    found.into_iter().filter(needed).map(|(_, _, name, file)| (name, file)).collect()
}

/// On NixOS, programs reference their loader and libraries in the Nix store, which images lack.
fn store(program: &Path) -> Vec<(PathBuf, PathBuf)> {
    let package = |path: &Path| {
        let rest = path.strip_prefix("/nix/store").ok()?;
        Some(Path::new("/nix/store").join(rest.components().next()?))
    };
    let Some(loader) = elf::interpreter(program).filter(|loader| loader.starts_with("/nix/store")) else {
        return Vec::new();
    };
    [package(&loader), package(program)].into_iter().flatten().map(|dir| (dir.clone(), dir)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_libraries_by_capability() {
        let requested = |value: Option<&str>| {
            let requested = Capabilities::parse(value).unwrap();
            ["libnvidia-ml", "libcuda", "libnvidia-encode", "libnvidia-glcore", "libnvidia-gtk3"]
                .map(|l| requested.library(l))
        };
        assert_eq!(requested(None), [true, true, false, false, false]);
        assert_eq!(requested(Some("")), [true, true, false, false, false]);
        assert_eq!(requested(Some("utility, Video")), [true, false, true, false, false]);
        assert_eq!(requested(Some("all")), [true, true, true, true, false]);
        let error = Capabilities::parse(Some("compute,cuda")).unwrap_err().to_string();
        assert!(error.contains("\"cuda\"") && error.contains("compat32"), "{error}");
    }
}
