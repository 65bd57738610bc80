//! Lists what a container needs on WSL2, as NVIDIA's toolkit does: `/dev/dxg`, `libdxcore.so`, and files from the
//! Windows driver store. They keep their paths, because libcuda gets the store's path from Windows.

use super::{PlatformFiles, device_node};
use crate::driver_installation::Host;
use crate::host_paths::{glob, under};
use crate::nvml_output::Gpu;
use crate::{Link, Mount};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) const LIBRARY_DIR: &str = "usr/lib/wsl/lib";
const DXCORE: &str = "/usr/lib/wsl/lib/libdxcore.so";
const DEVICE: &str = "/dev/dxg";
/// Each version of NVIDIA's driver has a directory such as `nv_dispi.inf_amd64_HASH`.
const STORE_LIBCUDA: &str = "/usr/lib/wsl/drivers/nv*/libcuda.so.1.1";
const STORE_FILES: [&str; 4] = ["*.so*", "*.bin", "*.dll", "nvidia-smi"];

/// WSL provides `libdxcore.so` for the GPUs of all vendors.
pub(super) fn has_nvidia_driver(root: &Path) -> bool {
    let has = |name: &str| root.join(LIBRARY_DIR).join(name).exists();
    has("libdxcore.so") && (has("libcuda.so.1") || has("libnvidia-ml.so.1"))
}

pub(super) fn files(host: &Host, gpus: &[&Gpu]) -> PlatformFiles {
    let root = &host.root;
    let store = driver_store(root);
    let in_store = store.iter().flat_map(|store| STORE_FILES.map(|pattern| glob(root, &store.join(pattern))));
    let mut paths: BTreeSet<PathBuf> = in_store.flatten().filter(|path| under(root, path).is_file()).collect();
    paths.insert(DXCORE.into());
    let program = paths.iter().find(|path| path.ends_with("nvidia-smi"));
    let link = program.map(|target| Link { path: "/usr/bin/nvidia-smi".into(), target: target.clone() });
    // The one device node gives access to all GPUs, so only CUDA can select among them.
    let uuids: Vec<&str> = gpus.iter().map(|gpu| gpu.uuid.as_str()).collect();
    let selects = !gpus.is_empty() && host.discrete_minors.len() > 1;
    PlatformFiles {
        device_nodes: device_node(root, Path::new(DEVICE)).filter(|_| !gpus.is_empty()).into_iter().collect(),
        mounts: paths.into_iter().map(|path| Mount { host: under(root, &path), container: path }).collect(),
        links: link.into_iter().collect(),
        env: selects.then(|| ("CUDA_VISIBLE_DEVICES".to_owned(), uuids.join(","))).into_iter().collect(),
        ..PlatformFiles::default()
    }
}

/// Why containers cannot use the GPUs.
pub(super) fn check(host: &Host) -> Option<String> {
    if device_node(&host.root, Path::new(DEVICE)).is_none() {
        return Some(format!("{DEVICE} is missing: enable GPU support in WSL2 and run `wsl --update` in Windows"));
    }
    let text = "no directory in /usr/lib/wsl/drivers has libcuda.so.1.1: install NVIDIA's driver in Windows";
    driver_store(&host.root).is_none().then(|| text.to_owned())
}

/// The directory of the active driver. Windows keeps older versions too, and copies the active version's loader and
/// `nvidia-smi` to [`LIBRARY_DIR`]. If that does not decide, the newest version is used.
fn driver_store(root: &Path) -> Option<PathBuf> {
    let mut libraries = glob(root, Path::new(STORE_LIBCUDA));
    if libraries.len() > 1 {
        let copies = [("libcuda_loader.so", "libcuda.so.1"), ("nvidia-smi", "nvidia-smi")];
        let copies = copies.map(|(original, copy)| (original, fs::read(root.join(LIBRARY_DIR).join(copy)).ok()));
        libraries.sort_by_cached_key(|library| {
            let library = under(root, library);
            let equal = copies
                .iter()
                .filter(|(original, copy)| copy.is_some() && fs::read(library.with_file_name(original)).ok() == *copy);
            (equal.count(), library.metadata().and_then(|file| file.modified()).ok())
        });
    }
    libraries.last()?.parent().map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::platform::tests::{Root, gpu};

    #[test]
    fn mounts_the_active_driver_store() {
        let root = Root::new();
        root.write(DXCORE, "");
        root.write("usr/lib/wsl/lib/libcuda.so.1", "active");
        assert!(check(&root.host()).unwrap().contains("/dev/dxg is missing"));
        root.device(DEVICE);
        assert!(check(&root.host()).unwrap().contains("install NVIDIA's driver in Windows"));
        for (store, text) in [("nv_a", "active"), ("nv_b", "rolled back")] {
            for file in ["libcuda.so.1.1", "libcuda_loader.so", "nvcubins.bin", "nvidia-smi", "nvlddmkm.sys"] {
                root.write(&format!("usr/lib/wsl/drivers/{store}/{file}"), text);
            }
        }
        let (mut host, mut gpus) = (root.host(), [gpu("NVIDIA GeForce RTX 4090", 0), gpu("NVIDIA RTX A2000", 1)]);
        host.identify(&mut gpus);
        assert_eq!(check(&host), None);
        let files = host.platform_files(&[&gpus[1]]).unwrap();
        let store = Path::new("/usr/lib/wsl/drivers/nv_a");
        let expected = ["libcuda.so.1.1", "libcuda_loader.so", "nvcubins.bin", "nvidia-smi", DXCORE];
        let mounted: Vec<_> = files.mounts.iter().map(|mount| mount.container.clone()).collect();
        assert_eq!(mounted, expected.map(|file| store.join(file)));
        assert_eq!(files.links, [Link { path: "/usr/bin/nvidia-smi".into(), target: store.join("nvidia-smi") }]);
        assert_eq!(files.device_nodes, [crate::DeviceNode { path: DEVICE.into(), major: 1, minor: 3 }]);
        assert_eq!(files.env, [("CUDA_VISIBLE_DEVICES".to_owned(), "GPU-1".to_owned())]);
    }
}
