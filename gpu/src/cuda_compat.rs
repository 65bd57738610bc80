//! CUDA forward compatibility: an image may bring a newer `libcuda` that works with an older kernel driver. This module
//! decides whether a container uses it, and makes it take precedence over the host's.
//!
//! The image is untrusted. Its directories are opened by the caller, inside the image. In them, only regular files are
//! opened and no link is followed. The result is only links in the container, never a mount.

pub(crate) mod fuzz;

mod note;

use crate::injection::{LIBRARIES, file_name};
use crate::platform::Platform;
use crate::requirements::{ContainerEnv, Version};
use crate::{Driver, Gpu, Injection, Inventory, Link};
use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use note::Note;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const COMPAT: &str = "/usr/local/cuda/compat";
const COMPAT_ORIN: &str = "/usr/local/cuda/compat_orin";
const LIBCUDA: &str = "libcuda.so.";
/// NVIDIA's packages have about 15 entries.
const MAX_ENTRIES: usize = 256;

/// Opens a directory of the image, resolving symbolic links inside the image.
type OpenDir<'a> = &'a dyn Fn(&Path) -> io::Result<File>;

impl Inventory {
    /// Changes `injection` to use the image's CUDA compatibility libraries, if they are newer than the driver and
    /// support it. Problems become warnings. `open_dir` must resolve symbolic links inside the image. Blocks.
    pub fn enable_cuda_compat(
        &self,
        units: &[String],
        env: &ContainerEnv,
        open_dir: OpenDir<'_>,
        injection: &mut Injection,
    ) {
        let mounts = injection.edits.mounts.iter().map(|mount| &mount.container);
        let has_cuda =
            mounts.chain(injection.links.iter().map(|link| &link.path)).any(|path| path.ends_with("libcuda.so.1"));
        let Some(driver) = self.driver.as_ref().filter(|_| has_cuda) else { return };
        let host = HostDriver { driver, gpus: self.gpus_of(units).collect(), platform: &self.host.platform };
        match host.select(open_dir, &mut injection.warnings) {
            Some(compat) => compat.take_precedence(injection),
            None => injection.warnings.extend(major_version_warning(driver, env)),
        }
    }
}

/// Without compatibility libraries, only images of the driver's major CUDA version or older work.
fn major_version_warning(driver: &Driver, env: &ContainerEnv) -> Option<String> {
    let (image, host) = (env.cuda()?, driver.cuda?);
    (image.0 > host.0).then(|| {
        format!(
            "the image needs CUDA {}.{}, but driver {} supports only CUDA {}.{}, and the image has no compatibility \
             libraries for this driver and GPU: upgrade the NVIDIA driver, or use an image for an older CUDA version",
            image.0, image.1, driver.version, host.0, host.1
        )
    })
}

struct HostDriver<'a> {
    driver: &'a Driver,
    gpus: Vec<&'a Gpu>,
    platform: &'a Platform,
}

impl HostDriver<'_> {
    fn select(&self, open_dir: OpenDir<'_>, warnings: &mut Vec<String>) -> Option<CompatDir> {
        let path = Path::new(match self.platform {
            // The host's libcuda is the only one that can reach the Windows driver.
            Platform::Wsl => return None,
            Platform::Tegra if self.gpus.iter().any(|gpu| gpu.name.contains("Orin")) => COMPAT_ORIN,
            _ => COMPAT,
        });
        let compat = CompatDir::read(path, open_dir).unwrap_or_else(|error| {
            warnings.push(format!("cannot use {} of the image: {error}; using the host's libcuda", path.display()));
            None
        })?;
        let note = compat.note().unwrap_or_else(|error| {
            let file = path.join(&compat.libcuda);
            warnings.push(format!("cannot read which drivers {} supports: {error}", file.display()));
            None
        });
        self.is_supported(compat.libcuda.trim_start_matches(LIBCUDA), note.as_ref()).then_some(compat)
    }

    /// Whether a `libcuda` of this version is newer than the driver and works with it.
    fn is_supported(&self, version: &str, note: Option<&Note>) -> bool {
        if matches!(self.platform, Platform::Tegra) {
            // The file name has no driver version here.
            let versions = note.and_then(|note| Version::parse(&note.cuda)).zip(self.driver.cuda);
            return versions.is_some_and(|(compat, host)| compat > host.into());
        }
        let Some((compat, host)) = Version::parse(version).zip(Version::parse(&self.driver.version)) else {
            return false;
        };
        let Some(note) = note else { return compat.major() > host.major() };
        // On other brands, such as GeForce, the library fails with error 804 although the host's may work.
        let is_listed = |gpu: &&Gpu| gpu.brand_id == 0 || note.brands.is_empty() || note.brands.contains(&gpu.brand_id);
        compat > host && note.branches.contains(&host.major()) && self.gpus.iter().all(is_listed)
    }
}

/// An image's directory of compatibility libraries.
struct CompatDir {
    path: &'static Path,
    dir: File,
    /// The name of the only regular file that matches `libcuda.so.*.*`.
    libcuda: String,
    /// The names of the libraries that are regular files.
    files: BTreeSet<String>,
    /// The names of those that are symbolic links.
    links: BTreeSet<String>,
}

impl CompatDir {
    /// `None` if the image has no compatibility libraries.
    fn read(path: &'static Path, open_dir: OpenDir<'_>) -> io::Result<Option<Self>> {
        let dir = match open_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let dangling = path.ancestors().find(|path| is_link(path, open_dir) && open_dir(path).is_err());
                let reason = |link: &Path| format!("{} is a link to a path outside the image", link.display());
                return dangling.map_or(Ok(None), |link| Err(io::Error::other(reason(link))));
            }
            other => other?,
        };
        let (mut files, mut links) = (BTreeSet::new(), BTreeSet::new());
        for (count, entry) in fs::read_dir(fd_path(&dir))?.enumerate() {
            if count == MAX_ENTRIES {
                return Err(io::Error::other(format!("it has more than {MAX_ENTRIES} entries")));
            }
            let entry = entry?;
            // A whiteout may be listed, but has no metadata.
            let (Ok(name), Ok(metadata)) = (entry.file_name().into_string(), entry.metadata()) else { continue };
            if !name.contains(".so") {
                continue;
            }
            if metadata.is_file() {
                files.insert(name);
            } else if metadata.is_symlink() {
                links.insert(name);
            } else if is_versioned_libcuda(&name) {
                return Err(io::Error::other(format!("{name} is not a regular file")));
            }
        }
        let found: Vec<_> = files.iter().filter(|name| is_versioned_libcuda(name)).cloned().collect();
        match &found[..] {
            [libcuda] => Ok(Some(Self { path, dir, libcuda: libcuda.clone(), files, links })),
            [] if links.iter().any(|name| is_versioned_libcuda(name)) => {
                Err(io::Error::other("its libcuda is a link, not a regular file"))
            }
            [] if is_link(path, open_dir) => Err(io::Error::other("it is a link to a directory without libcuda")),
            [] => Ok(None),
            _ => Err(io::Error::other(format!("it has {} versions of libcuda", found.len()))),
        }
    }

    fn note(&self) -> io::Result<Option<Note>> {
        let path = fd_path(&self.dir).join(&self.libcuda);
        note::read(&File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path)?)
    }

    /// The regular file for a name without a full version, such as `libcuda.so.1`.
    fn file_for(&self, name: &str) -> Option<&String> {
        match stem(name) {
            "libcuda" => Some(&self.libcuda),
            library => self.files.iter().rfind(|file| stem(file) == library),
        }
    }

    /// Puts the libraries first in the loader's cache, and replaces the host's in [`LIBRARIES`]. No link to the
    /// host's version may stay there, because `ldconfig` would point the soname at it.
    fn take_precedence(&self, injection: &mut Injection) {
        let searched = Path::new(LIBRARIES);
        let mut aliases = self.links.clone();
        let mut stays = |path: &Path| {
            let name = file_name(path);
            let is_replaced = path.parent() == Some(searched) && self.file_for(name).is_some();
            if is_replaced {
                aliases.insert(name.to_owned());
            }
            !is_replaced
        };
        injection.links.retain(|link| stays(&link.path));
        // On some hosts, the driver is installed in that directory.
        injection.edits.mounts.retain(|mount| stays(&mount.container));
        for alias in aliases.difference(&self.files).filter(|name| name.matches('.').count() <= 2) {
            let Some(file) = self.file_for(alias) else { continue };
            injection.links.push(Link { path: self.path.join(alias), target: file.into() });
            injection.links.push(Link { path: searched.join(alias), target: self.path.join(file) });
        }
        let files = self.files.iter().map(|file| Link { path: searched.join(file), target: self.path.join(file) });
        injection.links.extend(files);
        let dirs = &mut injection.edits.library_folders;
        dirs.retain(|dir| dir != searched);
        dirs.splice(0..0, [self.path.to_owned(), searched.to_owned()]);
    }
}

fn stem(name: &str) -> &str {
    name.split_once(".so").map_or(name, |(stem, _)| stem)
}

fn is_versioned_libcuda(name: &str) -> bool {
    name.strip_prefix(LIBCUDA).is_some_and(|version| version.contains('.'))
}

fn is_link(path: &Path, open_dir: OpenDir<'_>) -> bool {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return false };
    open_dir(parent).is_ok_and(|dir| fd_path(&dir).join(name).is_symlink())
}

fn fd_path(dir: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::note::tests::library;
    use super::*;
    use crate::driver_installation::Host;
    use std::os::unix::fs::symlink;
    use std::sync::Arc;

    const NOTE: &str = r#"{"format":1,"CUDA version":"12.9","driver":[535,550,575],"device":[1,2,14]}"#;
    const FILE: &str = "usr/local/cuda/compat/libcuda.so.575.57.08";

    struct Image(tempfile::TempDir);

    impl Image {
        fn with(file: &str, content: &[u8]) -> Self {
            let image = Self(tempfile::tempdir().unwrap());
            fs::write(image.path(file), content).unwrap();
            image
        }

        /// Creates the parent directories.
        fn path(&self, file: &str) -> PathBuf {
            let path = self.0.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        }

        fn inject(&self, inventory: &Inventory, env: &[&str]) -> Injection {
            let names = ["libcuda.so", "libcuda.so.1", "libcuda.so.535.1", "libnvidia-ml.so.1"];
            let link = |name| Link { path: Path::new(LIBRARIES).join(name), target: Path::new("/lib").join(name) };
            let mut injection = Injection { links: names.map(link).into(), ..Injection::default() };
            let container = Path::new(LIBRARIES).join("libcuda.so.535.1.2");
            injection.edits.mounts.push(crate::Mount { host: container.clone(), container });
            injection.edits.library_folders = vec!["/lib".into(), LIBRARIES.into()];
            let open_dir = |path: &Path| File::open(self.0.path().join(path.strip_prefix("/").unwrap()));
            inventory.enable_cuda_compat(&["GPU-0".into()], &ContainerEnv::new(env), &open_dir, &mut injection);
            injection
        }

        fn is_used(&self, inventory: &Inventory) -> bool {
            self.inject(inventory, &[]).edits.library_folders[0].starts_with("/usr/local/cuda")
        }

        fn warning(&self) -> String {
            let injection = self.inject(&discrete("535.1.2", 2), &[]);
            assert_eq!(injection.edits.library_folders[0], Path::new("/lib"));
            injection.warnings.concat()
        }
    }

    fn discrete(version: &str, brand_id: u32) -> Inventory {
        let driver = Driver { version: version.into(), library: None, cuda: Some((12, 2)) };
        let gpu = Gpu { uuid: "GPU-0".into(), brand_id, ..Gpu::default() };
        Inventory { driver: Some(driver), gpus: vec![gpu], ..Inventory::default() }
    }

    fn on_platform(platform: Platform, name: &str) -> Inventory {
        let mut inventory = discrete("535.1.2", 0);
        inventory.host = Arc::new(Host { platform, ..Host::default() });
        inventory.gpus[0].name = name.into();
        inventory
    }

    #[test]
    fn note_selects_driver_branches_and_brands() {
        let image = Image::with(FILE, &library(NOTE));
        for (driver, brand, expected) in [
            ("535.216.01", 2, true),
            ("535.216.01", 0, true),
            ("535.216.01", 5, false),
            ("545.23.08", 2, false),
            ("575.51.03", 14, true),
            ("575.57.08", 14, false),
            ("580.65.06", 2, false),
        ] {
            assert_eq!(image.is_used(&discrete(driver, brand)), expected, "driver {driver}, brand {brand}");
        }
        assert!(!image.is_used(&on_platform(Platform::Wsl, "RTX")));
    }

    #[test]
    fn without_a_note_the_major_version_decides() {
        let image = Image::with(FILE, b"not ELF");
        assert!(image.is_used(&discrete("545.23.08", 2)) && !image.is_used(&discrete("575.51.03", 2)));
        assert!(image.inject(&discrete("545.23.08", 2), &[]).warnings.concat().contains("libcuda.so.575.57.08"));
        File::options().write(true).open(image.path(FILE)).unwrap().set_len(1 << 40).unwrap();
        assert!(image.is_used(&discrete("545.23.08", 2)));
    }

    #[test]
    fn tegra_compares_cuda_versions() {
        let (orin, thor) = (on_platform(Platform::Tegra, "Orin (nvgpu)"), on_platform(Platform::Tegra, "NVIDIA Thor"));
        let file = "usr/local/cuda/compat_orin/libcuda.so.1.1";
        let image = Image::with(file, &library(r#"{"format":1,"CUDA version":"13.2"}"#));
        assert!(image.is_used(&orin) && !image.is_used(&thor));
        assert!(!Image::with(file, &library(r#"{"CUDA version":"12.2"}"#)).is_used(&orin));
        assert!(!Image::with(file, b"no note").is_used(&orin));
        let image = Image::with(FILE, &library(NOTE));
        assert!(!image.is_used(&orin) && image.is_used(&thor));
    }

    #[test]
    fn libraries_replace_those_of_the_host_in_the_search_path() {
        let image = Image::with(FILE, &library(NOTE));
        fs::write(image.path("usr/local/cuda/compat/libnvidia-nvvm.so.575.57.08"), "").unwrap();
        symlink("/elsewhere", image.path("usr/local/cuda/compat/libnvidia-nvvm.so.4")).unwrap();
        let injection = image.inject(&discrete("535.1.2", 2), &[]);
        let searched = injection.links.iter().filter_map(|link| {
            Some(format!("{} {}", link.path.strip_prefix(LIBRARIES).ok()?.display(), link.target.display()))
        });
        let expected = [
            "libnvidia-ml.so.1 /lib/libnvidia-ml.so.1",
            "libcuda.so /usr/local/cuda/compat/libcuda.so.575.57.08",
            "libcuda.so.1 /usr/local/cuda/compat/libcuda.so.575.57.08",
            "libnvidia-nvvm.so.4 /usr/local/cuda/compat/libnvidia-nvvm.so.575.57.08",
            "libcuda.so.575.57.08 /usr/local/cuda/compat/libcuda.so.575.57.08",
            "libnvidia-nvvm.so.575.57.08 /usr/local/cuda/compat/libnvidia-nvvm.so.575.57.08",
        ];
        assert_eq!(searched.collect::<Vec<_>>(), expected);
        assert_eq!(injection.edits.library_folders, [COMPAT, LIBRARIES, "/lib"].map(PathBuf::from));
        assert!(injection.warnings.is_empty() && injection.edits.mounts.is_empty());
    }

    #[test]
    fn unusable_directories_cause_a_warning() {
        let image = Image::with("usr/local/cuda/version.json", b"");
        assert_eq!(image.warning(), "");
        symlink("missing", image.path("usr/local/cuda/compat")).unwrap();
        assert!(image.warning().contains("/usr/local/cuda/compat is a link to a path outside the image"));
        let image = Image::with("other", &library(NOTE));
        nix::unistd::mkfifo(&image.path(FILE), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(image.warning().contains("is not a regular file"));
        fs::remove_file(image.path(FILE)).unwrap();
        symlink(image.path("other"), image.path(FILE)).unwrap();
        assert!(image.warning().contains("its libcuda is a link"));
        let image = Image::with(FILE, &library(NOTE));
        fs::write(image.path("usr/local/cuda/compat/libcuda.so.580.1"), "").unwrap();
        assert!(image.warning().contains("2 versions of libcuda"));
    }

    #[test]
    fn warns_about_a_newer_major_version_without_libraries() {
        let warnings = |env| Image::with("other", b"").inject(&discrete("535.1.2", 2), &[env]).warnings.concat();
        let warning = warnings("NVIDIA_REQUIRE_CUDA=cuda>=13.0 brand=tesla,driver>=535,driver<536");
        assert!(warning.contains("needs CUDA 13.0, but driver 535.1.2 supports only CUDA 12.2"), "{warning}");
        assert_eq!(warnings("CUDA_VERSION=12.9.1"), "");
    }
}
