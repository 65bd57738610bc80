//! Finds the libraries of a discrete GPU's driver, and the links that NVIDIA's container toolkit creates for them.
//!
//! The driver shares its directories with the host's other libraries, which must never reach a container. A file
//! belongs to the driver only if its name ends with the driver's version, or is one of NVIDIA's names.

use crate::Injection;
use crate::capabilities::Capabilities;
use crate::driver_files::{RootedFile, entries, resolve};
use crate::driver_installation::Host;
use crate::elf::{self, Kind};
use crate::injection::{LIBRARIES, LIBRARIES_32, file_name, library_name};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// A driver library on the host.
struct Library {
    file: RootedFile,
    is_native: bool,
    /// The names of the host's links to the file, in any library directory.
    aliases: BTreeSet<String>,
}

impl Host {
    /// The version that the driver's files have in their names.
    pub(crate) fn driver_version(&self) -> Option<String> {
        [self.library_version(), self.module.clone()].into_iter().flatten().find(|version| is_driver_version(version))
    }

    /// The directories that can hold driver libraries, relative to the driver root, and whether each is native.
    pub(crate) fn driver_library_dirs(&self) -> BTreeMap<PathBuf, bool> {
        let mut dirs = BTreeMap::new();
        for (dir, is_native) in &self.library_dirs {
            let dir = dir.strip_prefix(&self.driver_root).unwrap_or(dir);
            let files = ["libnvidia-ml.so.1", "libcuda.so.1"].map(|name| resolve(&self.driver_root, &dir.join(name)));
            let targets = files.iter().flatten().filter_map(|file| file.path.parent());
            for dir in targets.chain([dir]) {
                // Debian splits the driver between `nvidia/current` and the directory above `nvidia`.
                let system = dir.ancestors().find(|dir| dir.ends_with("nvidia")).and_then(Path::parent);
                for dir in [dir, &dir.join("vdpau")].into_iter().chain(system) {
                    dirs.extend(resolve(&self.driver_root, dir).map(|dir| (dir.path, *is_native)));
                }
            }
        }
        dirs
    }

    pub(crate) fn add_libraries(&self, injection: &mut Injection, capabilities: Capabilities) {
        for library in self.libraries() {
            if capabilities.includes_library(library.stem()) && (library.is_native || capabilities.compat32) {
                library.add(injection, capabilities);
            }
        }
    }

    fn libraries(&self) -> Vec<Library> {
        let version = self.driver_version();
        // Some installations copy the libraries under their sonames.
        let cuda = format!("libcuda.so.{}", version.as_deref().unwrap_or_default());
        let dirs = self.driver_library_dirs();
        let has_versioned_cuda = dirs.keys().any(|dir| resolve(&self.driver_root, &dir.join(&cuda)).is_some());
        let is_unversioned = self.library_version().is_none() || !has_versioned_cuda;
        let has_version = |suffix: &str| version.as_deref() == Some(suffix);
        let is_driver_file = |(stem, suffix): (&str, &str)| {
            let has_own_version = stem == "libnvidia-nvvm70" || stem.starts_with("libnvidia-egl-");
            let is_copy = is_unversioned && is_nvidia_name(stem) && !is_driver_version(suffix);
            has_version(suffix) || !suffix.is_empty() && (has_own_version || is_copy)
        };
        let mut found: BTreeMap<PathBuf, Library> = BTreeMap::new();
        for (dir, is_native) in dirs {
            let Some(host_dir) = resolve(&self.driver_root, &dir) else { continue };
            for entry in entries(&host_dir.host, "lib") {
                if !library_name(&entry).is_some_and(|(stem, suffix)| is_nvidia_name(stem) || has_version(suffix)) {
                    continue;
                }
                let name = file_name(&entry);
                let Some(file) = resolve(&self.driver_root, &dir.join(name)) else { continue };
                if !library_name(&file.host).is_some_and(is_driver_file) || !file.host.is_file() {
                    continue;
                }
                let is_native = match elf::kind(&file.host) {
                    Some(Kind::Foreign) => continue,
                    kind => kind.map_or(is_native, |kind| kind == Kind::Native),
                };
                let alias = (name != file_name(&file.path)).then(|| name.to_owned());
                let library = Library { file, is_native, aliases: BTreeSet::new() };
                found.entry(library.file.host.clone()).or_insert(library).aliases.extend(alias);
            }
        }
        found.into_values().collect()
    }
}

impl Library {
    fn stem(&self) -> &str {
        library_name(&self.file.host).map_or("", |(stem, _)| stem)
    }

    fn add(&self, injection: &mut Injection, capabilities: Capabilities) {
        let (stem, name) = (self.stem(), file_name(&self.file.path));
        // A host's directory for 32-bit libraries, such as `/usr/lib`, can be the image's directory for 64-bit ones.
        let path = if self.is_native { self.file.path.clone() } else { Path::new(LIBRARIES_32).join(name) };
        injection.mount(&self.file.host, &path);
        let is_soname = |alias: &&String| {
            library_name(Path::new(alias)).is_some_and(|(other, suffix)| other == stem && suffix.parse::<u32>().is_ok())
        };
        let soname = elf::soname(&self.file.host).or_else(|| self.aliases.iter().find(is_soname).cloned());
        let soname = soname.as_deref().unwrap_or(name);
        injection.link(path.with_file_name(soname), name);
        // Programs load some libraries by the name without a version.
        let unversioned = format!("{}.so", library_name(Path::new(soname)).map_or(stem, |(stem, _)| stem));
        match stem {
            "libcuda" | "libnvidia-opticalflow" => injection.link(path.with_file_name(&unversioned), soname),
            "libnvidia-vulkan-producer" => injection.link(path.with_file_name(&unversioned), name),
            "libGLX_nvidia" => injection.link(path.with_file_name("libGLX_indirect.so.0"), name),
            "libnvidia-allocator" if capabilities.graphics => {
                injection.link(path.with_file_name("gbm/nvidia-drm_gbm.so"), Path::new("..").join(soname));
            }
            _ => {}
        }
        if self.file.host.with_file_name(&unversioned).is_symlink() {
            injection.link(path.with_file_name(unversioned), soname);
        }
        for alias in &self.aliases {
            injection.link(Path::new(if self.is_native { LIBRARIES } else { LIBRARIES_32 }).join(alias), &path);
        }
    }
}

/// `libnvidia-container` belongs to the container toolkit, not to the driver.
fn is_nvidia_name(stem: &str) -> bool {
    stem.starts_with("libnvidia-") && !stem.starts_with("libnvidia-container")
        || stem.ends_with("_nvidia")
        || ["libcuda", "libcudadebugger", "libnvcuvid", "libnvoptix", "libGLX_indirect"].contains(&stem)
}

/// Distinguishes `570.124.06` from an ABI version such as `1` or `1.1`, which unrelated libraries also have.
pub(crate) fn is_driver_version(version: &str) -> bool {
    version.split_once('.').is_some_and(|(major, _)| major.parse::<u32>().is_ok_and(|major| major >= 100))
}
