//! Finds the host files with which the helper program and libcuda run in an otherwise empty container.

use crate::elf::{self, Kind};
use crate::{Error, Inventory};
use std::fs;
use std::path::{Path, PathBuf};

/// The system libraries that the helper and NVIDIA's libraries depend on. Not every host has or needs all of them.
const LIBRARIES: [&str; 7] =
    ["libc.so.6", "libdl.so.2", "libpthread.so.0", "libm.so.6", "librt.so.1", "libgcc_s.so.1", "libstdc++.so.6"];

/// The host's dynamic loader and the libraries that belong to it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SystemLibraries {
    pub loader: PathBuf,
    /// The file name of each path is the library's soname.
    pub libraries: Vec<PathBuf>,
}

impl Inventory {
    /// The files that the image of `rk gpu test` needs besides the helper program. They include no driver files.
    pub fn system_libraries(&self) -> Result<SystemLibraries, Error> {
        let loader = self.host.loader().ok_or_else(|| Error::Driver("glibc is not installed".into()))?;
        let root = if loader.starts_with(&self.host.driver_root) { &self.host.driver_root } else { &self.host.root };
        let beside_loader = fs::canonicalize(&loader).ok().and_then(|path| path.parent().map(Path::to_owned));
        let directories: Vec<PathBuf> = beside_loader.into_iter().chain(standard_directories(root)).collect();
        let find = |name: &str| {
            let mut paths = directories.iter().map(|directory| directory.join(name));
            paths.find(|path| elf::kind(path) == Some(Kind::Native))
        };
        Ok(SystemLibraries { libraries: LIBRARIES.into_iter().filter_map(find).collect(), loader })
    }
}

fn standard_directories(root: &Path) -> [PathBuf; 6] {
    let architecture = if cfg!(target_arch = "powerpc64") { "powerpc64le" } else { std::env::consts::ARCH };
    let multiarch = format!("lib/{architecture}-linux-gnu");
    [multiarch.as_str(), &format!("usr/{multiarch}"), "lib64", "usr/lib64", "lib", "usr/lib"]
        .map(|path| root.join(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver_installation::Host;
    use std::process::Command;
    use std::sync::Arc;

    #[test]
    fn finds_every_library_that_the_helper_needs() {
        let inventory = Inventory { host: Arc::new(Host::discover(Path::new("/"), None)), ..Inventory::default() };
        let found = inventory.system_libraries().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let helper = directory.path().join("helper");
        fs::write(&helper, crate::helper_program::PROGRAM).unwrap();
        let listed = Command::new(&found.loader).arg("--list").arg(&helper).output().unwrap();
        let listed = String::from_utf8(listed.stdout).unwrap();
        let needed: Vec<&str> = listed.lines().filter_map(|line| Some(line.trim().split_once(" => ")?.0)).collect();
        assert!(needed.contains(&"libc.so.6"), "{listed}");
        for name in needed.into_iter().filter(|name| name.starts_with("lib")) {
            assert!(found.libraries.iter().any(|path| path.ends_with(name)), "{name} is missing in {found:?}");
        }
    }
}
