//! Operations on an [`Injection`] that are the same on every platform.
//!
//! Libraries are mounted at their host paths. Each is also linked into `/usr/local/nvidia/lib64`, which CUDA images
//! have in `LD_LIBRARY_PATH`, and which holds nothing but the driver.

use crate::elf::{self, Kind};
use crate::host_paths::{MAX_LINKS, normalize};
use crate::{Edits, Injection, Link, Mount};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(crate) const LIBRARY_ROOT: &str = "/usr/local/nvidia";
pub(crate) const LIBRARIES: &str = "/usr/local/nvidia/lib64";
pub(crate) const LIBRARIES_32: &str = "/usr/local/nvidia/lib";

impl Injection {
    /// Replaces each link with a bind mount of its file, for a container runtime that cannot create links. Omits links
    /// to device nodes and to files of the image, the groups and the generated files.
    pub fn into_mounts(mut self) -> Edits {
        let mount = |(link, mount): (&Link, &Mount)| Mount { host: mount.host.clone(), container: link.path.clone() };
        let mounts: Vec<Mount> = self.linked_mounts().into_iter().map(mount).collect();
        self.edits.mounts.extend(mounts);
        self.remove_duplicates();
        self.edits
    }

    pub(crate) fn mount(&mut self, host: impl Into<PathBuf>, container: impl Into<PathBuf>) {
        self.edits.mounts.push(Mount { host: host.into(), container: container.into() });
    }

    pub(crate) fn link(&mut self, path: impl Into<PathBuf>, target: impl Into<PathBuf>) {
        self.links.push(Link { path: path.into(), target: target.into() });
    }

    /// For the libraries among the mounts, adds the links that `ldconfig` would create, the links in [`LIBRARIES`], and
    /// the library directories.
    pub(crate) fn index_libraries(&mut self) {
        let is_library = |mount: &&Mount| library_name(&mount.container).is_some();
        let libraries: Vec<Mount> = self.edits.mounts.iter().filter(is_library).cloned().collect();
        // Of several files with one soname, `ldconfig` selects the last by name, such as WSL's `libcuda_loader.so`.
        for library in libraries.iter().rev() {
            if let Some(soname) = elf::soname(&library.host) {
                self.link(library.container.with_file_name(soname), file_name(&library.container));
            }
        }
        self.remove_duplicates();
        let linked = self.linked_mounts().into_iter().map(|(link, mount)| (&link.path, mount));
        let names = libraries.iter().map(|library| (&library.container, library)).chain(linked);
        let mut links = Vec::new();
        for (path, library) in names.filter(|(path, _)| library_name(path).is_some()) {
            if !library.container.starts_with(LIBRARIES_32) && elf::kind(&library.host) != Some(Kind::Compat) {
                let path = Path::new(LIBRARIES).join(file_name(path));
                links.push(Link { path, target: library.container.clone() });
            }
        }
        let dirs: BTreeSet<&Path> = libraries.iter().filter_map(|library| library.container.parent()).collect();
        let dirs = dirs.into_iter().filter(|dir| *dir != Path::new(LIBRARIES));
        self.edits.library_folders = dirs.chain(links.first().map(|_| Path::new(LIBRARIES))).map(Into::into).collect();
        self.links.extend(links);
    }

    /// Sorts the lists. Of several entries for one container path, a mount wins over a link, and then the first entry.
    pub(crate) fn remove_duplicates(&mut self) {
        let Edits { device_nodes, mounts, .. } = &mut self.edits;
        device_nodes.sort_by(|a, b| a.path.cmp(&b.path));
        device_nodes.dedup_by(|a, b| a.path == b.path);
        mounts.sort_by(|a, b| a.container.cmp(&b.container));
        mounts.dedup_by(|a, b| a.container == b.container);
        // A mounted directory is read-only, and already has the host's links.
        let mounted: BTreeSet<&Path> = mounts.iter().map(|mount| mount.container.as_path()).collect();
        self.links.retain(|link| !link.path.ancestors().any(|path| mounted.contains(path)));
        self.links.sort_by(|a, b| a.path.cmp(&b.path));
        self.links.dedup_by(|a, b| a.path == b.path);
        self.groups.sort_unstable();
        self.groups.dedup();
    }

    /// The links that resolve to a mount, each with that mount.
    fn linked_mounts(&self) -> Vec<(&Link, &Mount)> {
        let mounts: BTreeMap<_, _> = self.edits.mounts.iter().map(|mount| (&mount.container, mount)).collect();
        let links: BTreeMap<_, _> = self.links.iter().map(|link| (&link.path, link)).collect();
        let resolve = |link: &Link| {
            let mut target = absolute_target(link);
            for _ in 0..MAX_LINKS {
                if let Some(mount) = mounts.get(&target) {
                    return Some(*mount);
                }
                target = absolute_target(links.get(&target)?);
            }
            None
        };
        self.links.iter().filter_map(|link| Some((link, resolve(link)?))).collect()
    }
}

fn absolute_target(link: &Link) -> PathBuf {
    normalize(&link.path.with_file_name("").join(&link.target))
}

/// The last component of a path. Empty if it is not UTF-8.
pub(crate) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Splits the file name `libcuda.so.1` into `libcuda` and `1`. The version of `libcuda.so` is empty.
pub(crate) fn library_name(path: &Path) -> Option<(&str, &str)> {
    let name = Some(file_name(path)).filter(|name| name.starts_with("lib"))?;
    name.split_once(".so.").or_else(|| Some((name.strip_suffix(".so")?, "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn into_mounts_follows_chains_and_omits_other_links() {
        let mut injection = Injection::default();
        injection.mount("/host/liba.so.1.2", "/lib/liba.so.1.2");
        injection.link("/lib/liba.so.1", "liba.so.1.2");
        injection.link("/lib/gbm/a.so", "../liba.so.1");
        injection.link("/opt/liba.so", "/lib/./gbm/a.so");
        injection.link("/lib/loop", "loop");
        injection.link("/lib/passwd", "/etc/passwd");
        let mounts = injection.into_mounts().mounts;
        assert!(mounts.iter().all(|mount| mount.host == Path::new("/host/liba.so.1.2")));
        let paths: Vec<_> = mounts.iter().map(|mount| mount.container.to_str().unwrap()).collect();
        assert_eq!(paths, ["/lib/gbm/a.so", "/lib/liba.so.1", "/lib/liba.so.1.2", "/opt/liba.so"]);
    }

    #[test]
    fn last_library_gets_a_shared_soname() {
        // One loadable segment for the whole file, and a dynamic section with a string table and a soname.
        let mut elf = vec![0; 208];
        elf[..5].copy_from_slice(b"\x7fELF\x02");
        let segments = [(32, 64), (56, 2), (64, 1), (96, 255), (120, 2), (128, 176), (152, 32)];
        segments.into_iter().chain([(176, 5), (184, 208), (192, 14)]).for_each(|(at, value)| elf[at] = value);
        elf.extend(b"libcuda.so.1\0");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, elf).unwrap();
        let mut injection = Injection::default();
        injection.mount(file.path(), "/store/libcuda.so.1.1");
        injection.mount(file.path(), "/store/libcuda_loader.so");
        injection.index_libraries();
        assert_eq!(injection.links[0], Link { path: "/store/libcuda.so.1".into(), target: "libcuda_loader.so".into() });
    }

    #[test]
    fn no_link_replaces_a_mount_or_is_inside_one() {
        let mut injection = Injection::default();
        injection.mount("/nix/store/driver", "/nix/store/driver");
        injection.mount("/host/liba.so.1", "/usr/local/nvidia/lib64/liba.so.1");
        injection.link("/nix/store/driver/lib/liba.so", "liba.so.1");
        injection.index_libraries();
        injection.remove_duplicates();
        assert_eq!(injection.links, []);
        assert_eq!(injection.edits.library_folders, [Path::new(LIBRARIES)]);
    }
}
