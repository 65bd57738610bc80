//! Finds the driver's programs, configuration files, X server modules, firmware and sockets, and mounts them where
//! NVIDIA's container toolkit does.

use crate::capabilities::Capabilities;
use crate::driver_installation::Host;
use crate::host_paths::{self, under};
use crate::injection::file_name;
use crate::{Injection, elf};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const UTILITY_PROGRAMS: &[&str] =
    &["nvidia-smi", "nvidia-debugdump", "nvidia-persistenced", "nv-fabricmanager", "nvidia-imex", "nvidia-imex-ctl"];
const COMPUTE_PROGRAMS: &[&str] = &["nvidia-cuda-mps-control", "nvidia-cuda-mps-server"];
const GRAPHICS_PROGRAMS: &[&str] = &["nvidia-xconfig"];
/// A program in one of these directories keeps its path. Every program is also mounted in `/usr/bin`.
const PATH_DIRS: &[&str] = &["/usr/bin", "/usr/sbin", "/usr/local/sbin", "/usr/local/bin", "/sbin", "/bin"];
const OTHER_PROGRAM_DIRS: &[&str] =
    &["/run/current-system/sw/bin", "/usr/local/nvidia/bin", "/home/kubernetes/bin/nvidia/bin", "/opt/nvidia/bin"];

/// Where the host can have configuration files. GKE has the Vulkan files directly in the driver root.
const CONFIG_DIRS: &[&str] = &["/etc", "/usr/local/share", "/usr/share", "/"];
/// Mounted below `/etc`.
const OPENCL_FILES: &[&str] = &["OpenCL/vendors/nvidia.icd"];
/// Mounted below `/etc`.
const VULKAN_FILES: &[&str] = &[
    "vulkan/icd.d/nvidia_icd.json",
    "vulkan/icd.d/nvidia_icd.aarch64.json",
    "vulkan/icd.d/nvidia_icd.x86_64.json",
    "vulkan/icd.d/nvidia_layers.json",
    "vulkan/implicit_layer.d/nvidia_layers.json",
];
/// Mounted below `/usr/share`.
const GRAPHICS_FILES: &[&str] = &[
    "glvnd/egl_vendor.d/10_nvidia.json",
    "egl/egl_external_platform.d/09_nvidia_wayland2.json",
    "egl/egl_external_platform.d/10_nvidia_wayland.json",
    "egl/egl_external_platform.d/15_nvidia_gbm.json",
    "egl/egl_external_platform.d/20_nvidia_xcb.json",
    "egl/egl_external_platform.d/20_nvidia_xlib.json",
    "nvidia/nvoptix.bin",
    "X11/xorg.conf.d/10-nvidia.conf",
    "X11/xorg.conf.d/nvidia-drm-outputclass.conf",
];

/// The X server's module directories, other than those below the driver's library directories.
const XORG_DIRS: &[&str] = &["/usr/lib/xorg", "/usr/lib64/xorg", "/usr/X11R6/lib", "/usr/X11R6/lib64"];
const XORG_SUBDIRS: &[&str] =
    &["modules/drivers", "modules/extensions", "modules/updates/drivers", "modules/updates/extensions"];

const SOCKETS: &[&str] = &["nvidia-persistenced/socket", "nvidia-fabricmanager/socket"];
/// The pipe directory of the Multi-Process Service.
const MPS_DIR: &str = "tmp/nvidia-mps";
/// What GPUDirect Storage reads.
const STORAGE_FILES: &[&str] = &["/etc/cufile.json", "/run/udev"];

/// An existing file or directory below a root directory.
pub(crate) struct RootedFile {
    /// The path on the host, without symbolic links.
    pub(crate) host: PathBuf,
    /// The absolute path as seen from the root directory.
    pub(crate) path: PathBuf,
}

impl Host {
    pub(crate) fn add_driver_files(&self, injection: &mut Injection, capabilities: Capabilities) {
        if capabilities.utility {
            self.add_programs(injection, UTILITY_PROGRAMS);
            for socket in SOCKETS {
                self.add_runtime_file(injection, &["/run", "/var/run"].map(|dir| Path::new(dir).join(socket)));
            }
        }
        if capabilities.compute {
            self.add_programs(injection, COMPUTE_PROGRAMS);
            self.add_config_files(injection, OPENCL_FILES, "/etc");
            self.add_mps_dir(injection);
        }
        if capabilities.graphics {
            self.add_programs(injection, GRAPHICS_PROGRAMS);
            self.add_config_files(injection, GRAPHICS_FILES, "/usr/share");
            self.add_config_files(injection, VULKAN_FILES, "/etc");
            // Earlier releases used the host's path, which pods can have in `VK_DRIVER_FILES`.
            for path in VULKAN_FILES.iter().map(|file| Path::new("/usr/share").join(file)) {
                if let Some(file) = resolve(&self.driver_root, &path) {
                    injection.mount(file.host, path);
                }
            }
        }
        if let Some(version) = self.driver_version() {
            self.add_firmware(injection, &version);
            if capabilities.graphics {
                self.add_xorg_modules(injection, &version);
            }
        }
    }

    pub(crate) fn add_storage_files(&self, injection: &mut Injection) {
        for path in STORAGE_FILES {
            self.add_runtime_file(injection, &[path.into()]);
        }
    }

    /// The first of `dirs` in the driver root that has the file `name`: the path before and after resolving links.
    fn find(&self, dirs: &[impl AsRef<Path>], name: &str) -> Option<(PathBuf, PathBuf)> {
        dirs.iter().map(|dir| dir.as_ref().join(name)).find_map(|path| {
            let file = resolve(&self.driver_root, &path).filter(|file| file.host.is_file())?;
            Some((path, file.host))
        })
    }

    fn add_programs(&self, injection: &mut Injection, names: &[&str]) {
        for name in names {
            let in_path = self.find(PATH_DIRS, name);
            if let Some((path, file)) = &in_path {
                injection.mount(file, path);
            }
            if let Some((_, file)) = in_path.or_else(|| self.find(OTHER_PROGRAM_DIRS, name)) {
                nix_packages(&file).iter().for_each(|package| injection.mount(package, package));
                injection.mount(file, Path::new("/usr/bin").join(name));
            }
        }
    }

    fn add_config_files(&self, injection: &mut Injection, names: &[&str], container_dir: &str) {
        for name in names {
            if let Some((_, file)) = self.find(CONFIG_DIRS, name) {
                injection.mount(file, Path::new(container_dir).join(name));
            }
        }
    }

    fn add_xorg_modules(&self, injection: &mut Injection, version: &str) {
        let below = |dir: PathBuf| XORG_SUBDIRS.iter().map(move |subdir| dir.join(subdir));
        let mut dirs = Vec::new();
        for (dir, _) in self.driver_library_dirs().into_iter().filter(|(_, is_native)| *is_native) {
            dirs.push(dir.join("nvidia/xorg"));
            dirs.extend(below(dir.join("xorg")));
        }
        dirs.extend(XORG_DIRS.iter().flat_map(|dir| below(dir.into())));
        if let Some((path, file)) = self.find(&dirs, "nvidia_drv.so") {
            injection.mount(file, path);
        }
        let glx = format!("libglxserver_nvidia.so.{version}");
        if let Some((path, file)) = self.find(&dirs, &glx) {
            injection.link(path.with_file_name("libglxserver_nvidia.so"), glx);
            injection.mount(file, path);
        }
    }

    /// Adds the GSP firmware from the kernel's firmware search path.
    fn add_firmware(&self, injection: &mut Injection, version: &str) {
        let read = |file: &str| fs::read_to_string(self.root.join(file)).unwrap_or_default().trim().to_owned();
        let release = read("proc/sys/kernel/osrelease");
        let custom = Some(PathBuf::from(read("sys/module/firmware_class/parameters/path")));
        let standard = ["/lib/firmware/updates", "/lib/firmware"].map(Path::new);
        let standard = standard.into_iter().flat_map(|dir| [dir.join(&release), dir.to_owned()]);
        for dir in custom.filter(|dir| dir.is_absolute()).into_iter().chain(standard) {
            let dir = dir.join("nvidia").join(version);
            let files = resolve(&self.driver_root, &dir).map(|dir| entries(&dir.host, "gsp")).unwrap_or_default();
            for name in files.iter().map(|file| file_name(file)).filter(|name| name.ends_with(".bin")) {
                if let Some((path, file)) = self.find(&[&dir], name) {
                    injection.mount(file, path);
                }
            }
        }
    }

    /// Mounts the first of `paths` that exists. The driver's daemons run in the driver container or on the host.
    fn add_runtime_file(&self, injection: &mut Injection, paths: &[PathBuf]) {
        let find = |root: &PathBuf| paths.iter().find_map(|path| Some((resolve(root, path)?, path)));
        if let Some((file, path)) = [&self.driver_root, &self.root].into_iter().find_map(find) {
            injection.mount(file.host, path);
        }
    }

    /// Every user of the host can create this path, and could replace it with a link to any directory. The sticky bit
    /// of `/tmp` prevents that only for a directory of another user.
    fn add_mps_dir(&self, injection: &mut Injection) {
        let dir = self.driver_root.join(MPS_DIR);
        let Ok(metadata) = fs::symlink_metadata(&dir) else { return };
        if metadata.is_dir() && [0, nix::unistd::geteuid().as_raw()].contains(&metadata.uid()) {
            let path = Path::new("/").join(MPS_DIR);
            injection.mount(dir, &path);
            injection.writable.push(path);
        } else {
            injection.warnings.push(format!(
                "{} is not mounted, because it is not a directory that root owns: run the MPS control daemon as root",
                dir.display()
            ));
        }
    }
}

/// Follows the links in `path` as a process with the root directory `root` would, because a driver container's absolute
/// links refer to its own files. If that finds nothing, follows the links as the host does.
pub(crate) fn resolve(root: &Path, path: &Path) -> Option<RootedFile> {
    let inside_root = host_paths::resolve(root, path).map(|path| RootedFile { host: under(root, &path), path });
    inside_root.or_else(|| {
        let host = fs::canonicalize(under(root, path)).ok()?;
        let path = Path::new("/").join(host.strip_prefix(root).unwrap_or(path));
        Some(RootedFile { host, path })
    })
}

/// The entries of a directory whose names start with `prefix`.
pub(crate) fn entries(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| file_name(path).starts_with(prefix)).collect()
}

/// On NixOS, programs reference their loader and libraries in the Nix store, which images lack.
fn nix_packages(program: &Path) -> Vec<PathBuf> {
    let package = |path: &Path| {
        let rest = path.strip_prefix("/nix/store").ok()?;
        Some(Path::new("/nix/store").join(rest.components().next()?))
    };
    let Some(loader) = elf::interpreter(program).and_then(|loader| package(&loader)) else { return Vec::new() };
    [loader].into_iter().chain(package(program)).collect()
}
