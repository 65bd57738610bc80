//! Turns JetPack's CSV files into device nodes, mounts and links, as NVIDIA's toolkit does in CSV mode.
//!
//! rk is stricter than the toolkit, so that a damaged line or link exposes nothing: it mounts only what all users of
//! the host may read, and no top-level directory.

use super::csv::{self, Entry, Kind};
use super::{FileCheck, PlatformFiles, device_node};
use crate::driver_installation::Host;
use crate::host_paths::{MAX_LINKS, glob, normalize, resolve, under};
use crate::nvml_output::Gpu;
use crate::{DeviceNode, Link, Mount};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

pub(super) const RELEASE_FILE: &str = "etc/nv_tegra_release";

/// Thor's display controller, if a discrete GPU is present.
const DISPLAY_NODE: &str = "/dev/nvidia2";
const CONTROL_NODES: [&str; 4] = ["/dev/nvidiactl", "/dev/nvidia-modeset", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];

/// Links that applications expect although the host may lack them: the library's prefix, the link, and its target if
/// that is not the library itself.
const DRIVER_LINKS: [(&str, &str, Option<&str>); 3] = [
    ("libcuda.so.", "libcuda.so", Some("libcuda.so.1")),
    ("libGLX_nvidia.so.", "libGLX_indirect.so.0", None),
    ("libnvidia-opticalflow.so.", "libnvidia-opticalflow.so", Some("libnvidia-opticalflow.so.1")),
];

/// The number of lines that a warning names. The others are counted.
const MAX_EXAMPLES: usize = 5;

/// The CSV entries, looked up on the host.
#[derive(Debug, Default)]
struct Listed {
    has_entries: bool,
    nodes: BTreeSet<DeviceNode>,
    mounts: BTreeSet<PathBuf>,
    /// The target of each link.
    links: BTreeMap<PathBuf, PathBuf>,
    invalid: Vec<String>,
    missing: Vec<String>,
}

pub(super) fn files(host: &Host, gpus: &[&Gpu]) -> PlatformFiles {
    let listed = Listed::load(host);
    let device_nodes = gpus.iter().flat_map(|gpu| nodes(host, gpu, &listed.nodes)).collect();
    let mount = |path: &PathBuf| Mount { host: under(&host.driver_root, path), container: path.clone() };
    let links = listed.links.iter().filter(|(path, _)| !listed.mounts.contains(*path));
    PlatformFiles {
        device_nodes,
        mounts: listed.mounts.iter().map(mount).collect(),
        links: links.map(|(path, target)| Link { path: path.clone(), target: target.clone() }).collect(),
        // JetPack lists files for all boards and optional packages, so missing files are reported only for the node.
        warnings: summarize("ignored invalid entries", &listed.invalid).into_iter().collect(),
        ..PlatformFiles::default()
    }
}

/// The listed nodes without those of other GPUs, and what a discrete GPU needs in addition.
fn nodes(host: &Host, gpu: &Gpu, listed: &BTreeSet<DeviceNode>) -> Vec<DeviceNode> {
    let on_host = |path: &str| device_node(&host.root, Path::new(path));
    let mut nodes: Vec<DeviceNode> = listed.iter().cloned().collect();
    if gpu.is_integrated {
        nodes.extend(on_host(DISPLAY_NODE).filter(|_| !host.discrete_minors.is_empty()));
        nodes.retain(|node| !gpu_minor(node).is_some_and(|minor| host.discrete_minors.contains(&minor)));
    } else {
        nodes.retain(|node| gpu_minor(node).is_none());
        nodes.push(host.gpu(gpu.minor));
        nodes.extend(CONTROL_NODES.into_iter().filter_map(on_host));
        nodes.extend(host.uvm());
        nodes.extend(host.dri_nodes(gpu));
    }
    nodes
}

/// The N of `/dev/nvidiaN`.
fn gpu_minor(node: &DeviceNode) -> Option<u32> {
    node.path.to_str()?.strip_prefix("/dev/nvidia")?.parse().ok()
}

pub(super) fn check(host: &Host) -> FileCheck {
    let listed = Listed::load(host);
    listed.missing.iter().for_each(|entry| tracing::debug!(entry, "a file in NVIDIA's CSV files does not exist"));
    let warnings = [summarize("ignored invalid entries", &listed.invalid), summarize("missing files", &listed.missing)];
    let error = if listed.has_entries {
        listed.missing_essential(host).map(|essential| {
            format!("the CSV files in {} do not provide {essential}: reinstall JetPack's packages", csv::DIRECTORY)
        })
    } else {
        Some(format!(
            "no entries in devices.csv, drivers.csv or l4t.csv in {}: install JetPack's nvidia-container package",
            csv::DIRECTORY
        ))
    };
    FileCheck { error, warnings: warnings.into_iter().flatten().collect() }
}

fn summarize(subject: &str, entries: &[String]) -> Option<String> {
    let examples = entries.get(..MAX_EXAMPLES).unwrap_or(entries).join(", ");
    let more = entries.len().saturating_sub(MAX_EXAMPLES);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!entries.is_empty()).then(|| format!("{subject} in {}: {examples}{more}", csv::DIRECTORY))
}

impl Listed {
    fn load(host: &Host) -> Self {
        let entries = csv::load(&host.root);
        let mut listed = Self { has_entries: !entries.valid.is_empty(), invalid: entries.errors, ..Self::default() };
        for entry in &entries.valid {
            let root = if entry.kind == Kind::Device { &host.root } else { &host.driver_root };
            let (mut exists, mut reasons) = (false, BTreeSet::new());
            for path in glob(root, &entry.path) {
                match listed.add(root, entry, &path) {
                    Ok(found) => exists |= found,
                    Err(reason) => {
                        exists = true;
                        reasons.insert(reason);
                    }
                }
            }
            listed.invalid.extend(reasons.iter().map(|reason| format!("{} ({reason})", entry.source)));
            if !exists {
                listed.missing.push(entry.source.clone());
            }
        }
        let release = Path::new("/").join(RELEASE_FILE);
        if fs::symlink_metadata(under(&host.driver_root, &release)).is_ok_and(|file| file.is_file()) {
            listed.mounts.insert(release);
        }
        listed
    }

    /// Returns false for a dangling link.
    fn add(&mut self, root: &Path, entry: &Entry, path: &Path) -> Result<bool, &'static str> {
        if entry.kind == Kind::Device {
            self.nodes.insert(device_node(root, path).ok_or("not a character device")?);
            return Ok(true);
        }
        let Some(file) = resolve(root, path) else { return Ok(false) };
        let Ok(metadata) = fs::metadata(under(root, &file)) else { return Ok(false) };
        match entry.kind {
            // JetPack lists such links, and the toolkit skips them.
            Kind::Symlink if metadata.is_dir() => return Ok(true),
            Kind::Directory if !metadata.is_dir() => return Err("not a directory"),
            Kind::Directory if file.components().count() < 3 => return Err("a top-level directory"),
            Kind::File | Kind::Symlink if !metadata.is_file() => return Err("not a regular file"),
            _ if metadata.mode() & 0o004 == 0 => return Err("not readable by all users"),
            _ if file.starts_with("/proc") => return Err("a path in /proc"),
            // The listed path is a link, such as `/usr/local/cuda`.
            Kind::Directory if file != path => {
                self.links.insert(path.to_owned(), file.clone());
            }
            Kind::File => self.add_library_links(root, &file),
            Kind::Symlink => self.add_link_chain(root, path, &file),
            Kind::Directory | Kind::Device => {}
        }
        self.mounts.insert(file);
        Ok(true)
    }

    /// Adds each link between `path` and `file`. These replace links that were derived from a library's name.
    fn add_link_chain(&mut self, root: &Path, path: &Path, file: &Path) {
        let mut path = path.to_owned();
        for _ in 0..MAX_LINKS {
            let Some(dir) = path.parent().filter(|_| path != file) else { return };
            // The container lacks links to directories, so a relative target would dangle.
            if resolve(root, dir).as_deref() != Some(dir) {
                self.links.insert(path, file.to_owned());
                return;
            }
            let Ok(target) = fs::read_link(under(root, &path)) else { return };
            let next = normalize(&dir.join(&target));
            self.links.insert(std::mem::replace(&mut path, next), target);
        }
    }

    /// For `libfoo.so.1.2`, adds `libfoo.so.1` and `libfoo.so` if they are links on the host.
    fn add_library_links(&mut self, root: &Path, file: &Path) {
        let Some(name) = file.file_name().and_then(|name| name.to_str()) else { return };
        let mut add = |link: &str, target: &str| {
            self.links.entry(file.with_file_name(link)).or_insert_with(|| target.into());
        };
        for (prefix, link, target) in DRIVER_LINKS {
            if name.strip_prefix(prefix).is_some_and(|version| version.contains('.')) {
                add(link, target.unwrap_or(name));
            }
        }
        let (mut shorter, mut target) = (name, name);
        while let Some((link, _)) = shorter.rsplit_once('.').filter(|_| shorter.contains(".so.")) {
            let path = file.with_file_name(link);
            if under(root, &path).is_symlink() && resolve(root, &path).as_deref() == Some(file) {
                add(link, target);
                target = link;
            }
            shorter = link;
        }
    }

    /// Something without which CUDA cannot work. Which libraries and nodes libcuda uses depends on the board, so those
    /// are required only if the host has them.
    fn missing_essential(&self, host: &Host) -> Option<&'static str> {
        let provides = |name: &str| {
            let is_named =
                |path: &PathBuf| path.file_name().is_some_and(|file| file.to_string_lossy().starts_with(name));
            self.mounts.iter().any(|path| is_named(path) || under(&host.driver_root, path).join(name).exists())
        };
        let has_node = |prefix: &str| self.nodes.iter().any(|node| node.path.to_string_lossy().starts_with(prefix));
        let has_gpu_node = ["/dev/nvgpu/", "/dev/nvhost-ctrl-gpu", "/dev/nvhost-gpu"].into_iter().any(has_node)
            || self.nodes.iter().any(|node| gpu_minor(node).is_some());
        let host_has_library = |name: &str| host.library_dirs.iter().any(|(dir, _)| dir.join(name).exists());
        let missing = [
            ("libcuda.so", !provides("libcuda.so")),
            ("libnvrm_gpu.so", host_has_library("libnvrm_gpu.so") && !provides("libnvrm_gpu.so")),
            ("the GPU's device nodes", !has_gpu_node),
            ("/dev/nvmap", device_node(&host.root, Path::new("/dev/nvmap")).is_some() && !has_node("/dev/nvmap")),
        ];
        missing.into_iter().find_map(|(name, is_missing)| is_missing.then_some(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::tests::{Root, gpu};

    const ESSENTIALS: &str = "dev, /dev/nvgpu/igpu0/ctrl\nlib, /usr/lib/nvidia/libcuda.so.1.1\n";

    fn board(lines: &str) -> Root {
        let root = Root::new();
        root.write(RELEASE_FILE, "# R36 (release), REVISION: 4.0\n");
        root.write("usr/lib/nvidia/libcuda.so.1.1", "");
        root.device("dev/nvgpu/igpu0/ctrl");
        root.write(csv::FILES[0], ESSENTIALS);
        root.write(csv::FILES[1], lines);
        root
    }

    fn files_of(root: &Root, mut gpus: Vec<Gpu>, index: usize) -> PlatformFiles {
        let mut host = root.host();
        host.identify(&mut gpus);
        host.platform_files(&[&gpus[index]]).unwrap()
    }

    fn orin(root: &Root) -> PlatformFiles {
        files_of(root, vec![gpu("Orin (nvgpu)", 0)], 0)
    }

    fn node_paths(files: &PlatformFiles) -> Vec<&str> {
        files.device_nodes.iter().map(|node| node.path.to_str().unwrap()).collect()
    }

    fn mount_paths(files: &PlatformFiles) -> Vec<&str> {
        files.mounts.iter().map(|mount| mount.container.to_str().unwrap()).collect()
    }

    #[test]
    fn follows_all_entry_types() {
        let root = board(
            "dev, /dev/dri/card*\ndir, /usr/share/egl\nsym, /usr/lib/libcuda.so\nsym, /usr/lib/tegra\n\
             sym, /etc/icd.json\nsym, /usr/lib/libold.so\n",
        );
        ["dev/dri/card0", "dev/dri/card1", "dev/dri/renderD128"].into_iter().for_each(|node| root.device(node));
        root.write("usr/share/egl/a.json", "");
        root.chmod("usr/share/egl", 0o755);
        root.write("usr/lib/nvidia/icd.json", "");
        root.link("etc/icd.json", "/usr/lib/nvidia/icd.json");
        root.link("usr/lib/libcuda.so", "nvidia/libcuda.so");
        root.link("usr/lib/nvidia/libcuda.so", "libcuda.so.1");
        root.link("usr/lib/nvidia/libcuda.so.1", "libcuda.so.1.1");
        root.link("usr/lib/tegra", "nvidia");
        root.link("usr/lib/libold.so", "tegra/libcuda.so.1");
        root.write(&format!("{}/cuda.csv", csv::DIRECTORY), "dev, /dev/dri/renderD128\n");
        let files = orin(&root);
        assert_eq!(node_paths(&files), ["/dev/dri/card0", "/dev/dri/card1", "/dev/nvgpu/igpu0/ctrl"]);
        assert_eq!((files.device_nodes[0].major, files.device_nodes[0].minor), (1, 3));
        assert_eq!(
            mount_paths(&files),
            ["/etc/nv_tegra_release", "/usr/lib/nvidia/icd.json", "/usr/lib/nvidia/libcuda.so.1.1", "/usr/share/egl"]
        );
        let links = files.links.iter().map(|link| format!("{} {}", link.path.display(), link.target.display()));
        assert_eq!(
            links.collect::<Vec<_>>(),
            [
                "/etc/icd.json /usr/lib/nvidia/icd.json",
                "/usr/lib/libcuda.so nvidia/libcuda.so",
                "/usr/lib/libold.so tegra/libcuda.so.1",
                "/usr/lib/nvidia/libcuda.so libcuda.so.1",
                "/usr/lib/nvidia/libcuda.so.1 libcuda.so.1.1",
                "/usr/lib/tegra/libcuda.so.1 /usr/lib/nvidia/libcuda.so.1.1",
            ]
        );
        assert_eq!(check(&root.host()), FileCheck::default());
        assert_eq!(root.host().platform_files(&[]).unwrap().device_nodes, []);
    }

    #[test]
    fn damaged_entries_expose_nothing() {
        let root = board("dir, /\ndir, /etc\nlib, /etc\nsym, /usr/lib/liba.so\ndev, /dev/file\ndir, /usr/lib/up\n");
        root.write("etc/shadow", "");
        root.chmod("etc/shadow", 0o640);
        root.write("dev/file", "");
        root.link("usr/lib/liba.so", "/etc/shadow");
        root.link("usr/lib/up", "../..");
        let files = orin(&root);
        assert_eq!(mount_paths(&files), ["/etc/nv_tegra_release", "/usr/lib/nvidia/libcuda.so.1.1"]);
        assert_eq!(node_paths(&files), ["/dev/nvgpu/igpu0/ctrl"]);
        let FileCheck { error, warnings } = check(&root.host());
        assert_eq!((error, &warnings), (None, &files.warnings));
        assert!(warnings[0].contains(r#"drivers.csv:4: "sym, /usr/lib/liba.so" (not readable by all users)"#));
        assert!(warnings[0].ends_with(" and 1 more"), "{warnings:?}");
    }

    #[test]
    fn missing_files_cause_one_short_warning() {
        let root =
            board(&(0..300).map(|number| format!("lib, /usr/lib/lib{number}.so\n")).collect::<Vec<_>>().concat());
        let FileCheck { error, warnings } = check(&root.host());
        assert_eq!((error, warnings.len()), (None, 1));
        assert!(warnings[0].contains(r#"drivers.csv:1: "lib, /usr/lib/lib0.so""#) && warnings[0].ends_with("295 more"));
        assert!(orin(&root).warnings.is_empty());
    }

    #[test]
    fn missing_essentials_are_errors() {
        for (removed, expected) in [
            (csv::FILES[0], "no entries in devices.csv"),
            ("usr/lib/nvidia/libcuda.so.1.1", "do not provide libcuda.so"),
            ("dev/nvgpu/igpu0/ctrl", "do not provide the GPU's device nodes"),
        ] {
            let root = board("");
            fs::remove_file(root.path().join(removed)).unwrap();
            assert!(check(&root.host()).error.unwrap().contains(expected), "{removed}");
        }
        let root = board("dev /dev/nvmap\n");
        root.device("dev/nvmap");
        assert!(check(&root.host()).error.unwrap().contains("do not provide /dev/nvmap"));
    }

    #[test]
    fn thor_and_a_discrete_gpu_get_separate_nodes() {
        let root = board("dev, /dev/nvidia0\ndev, /dev/nvidia1\ndev, /dev/nvidiactl\n");
        ["nvidia0", "nvidia1", "nvidia2", "nvidiactl"].into_iter().for_each(|node| root.device(&format!("dev/{node}")));
        let gpus = vec![gpu("NVIDIA Thor", 0), gpu("NVIDIA RTX PRO 6000", 1)];
        let (thor, discrete) = (files_of(&root, gpus.clone(), 0), files_of(&root, gpus, 1));
        assert_eq!(node_paths(&thor)[1..], ["/dev/nvidia0", "/dev/nvidia2", "/dev/nvidiactl"]);
        assert_eq!(node_paths(&discrete)[1..], ["/dev/nvidia1", "/dev/nvidiactl"]);
    }
}
