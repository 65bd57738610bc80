//! Programs and files on the host.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, iter};

use anyhow::{Context as _, ensure};
use sha2::{Digest as _, Sha256};

/// Runs a command and returns its standard output.
pub(super) fn run(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("cannot run {program}; is it installed?"))?;
    ensure!(output.status.success(), "{command:?}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// A program in /sbin, which is not in an ordinary user's PATH on Debian.
pub(super) fn system_program(name: &str) -> PathBuf {
    Path::new("/sbin").join(name)
}

/// The directory for guest images and Debian packages.
pub(super) fn cache_directory() -> anyhow::Result<PathBuf> {
    let configured = env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let base = configured.or_else(|| Some(env::home_dir()?.join(".cache"))).context("set XDG_CACHE_HOME or HOME")?;
    let directory = std::path::absolute(base.join("rk/guests"))?;
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    Ok(directory)
}

/// Returns the cache entry `name`. If it is missing, `build` fills an empty directory, which then becomes the entry.
pub(super) fn cached(name: &str, build: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<PathBuf> {
    let cache = cache_directory()?;
    let entry = cache.join(name);
    if !entry.exists() {
        // Concurrent runs share apt's state.
        let lock = File::create(cache.join("lock"))?;
        lock.lock().context("cannot lock the guest cache")?;
        if !entry.exists() {
            let partial = tempfile::tempdir_in(&cache)?;
            build(partial.path()).with_context(|| format!("cannot build {}", entry.display()))?;
            fs::rename(partial.keep(), &entry)?;
        }
    }
    Ok(entry)
}

/// Writes a file, and creates its directory.
pub(super) fn write(path: &Path, mode: u32, content: impl AsRef<[u8]>) -> anyhow::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(mode))?)
}

/// Creates a symbolic link and its directory.
pub(super) fn symlink(path: &Path, target: &str) -> anyhow::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    std::os::unix::fs::symlink(target, path).with_context(|| format!("cannot create the link {}", path.display()))
}

/// The paths in a directory, sorted.
pub(super) fn list(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| format!("cannot list {}", directory.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Writes a sparse 4 GiB ext4 image with the files of `tree`. They belong to root in the image.
pub(super) fn make_ext4(tree: &Path, image: &Path) -> anyhow::Result<()> {
    let is_root = fs::metadata(tree)?.uid() == 0;
    let wrapper = if is_root { &[][..] } else { &["unshare", "--map-root-user"] };
    let mut command = Command::new("env");
    command.args(wrapper.iter().map(PathBuf::from).chain(iter::once(system_program("mke2fs"))));
    // A new sparse file reads as zeros, so the guest need not initialize the inode tables.
    command.args(["-q", "-t", "ext4", "-b", "4096", "-E", "assume_storage_prezeroed=1", "-d"]);
    run(command.arg(tree).arg(image).arg("4G")).map(drop)
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}
