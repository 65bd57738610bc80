//! The file loader, which enforces load restrictions and size limits. No other part of a build accesses the disk, and
//! none accesses the network.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result, local_error};

const NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];
/// The limit on the bytes read in one build, counting repeated reads.
const MAX_READ_BYTES: usize = 256 << 20;
/// The limit on kustomizations in one build, counting repeated references, which can multiply exponentially.
const MAX_KUSTOMIZATIONS: usize = 10_000;
const MAX_DEPTH: usize = 50;
/// The limit on the bytes that replacements write. Each replacement can double the output of the previous one.
const MAX_REPLACED_BYTES: usize = 64 << 20;

/// The load restriction and the resource counters of one build.
#[derive(Debug, Default)]
pub(super) struct LoadLimits {
    /// Whether files outside their kustomization's directory may be read.
    unrestricted: bool,
    bytes: Cell<usize>,
    kustomizations: Cell<usize>,
    copied: Cell<usize>,
}

impl LoadLimits {
    pub(super) fn new(unrestricted: bool) -> Self {
        Self { unrestricted, ..Self::default() }
    }
}

/// A kustomization directory, and the directory that referenced it.
#[derive(Debug)]
pub(super) struct KustomizationDir<'f> {
    path: PathBuf,
    parent: Option<&'f KustomizationDir<'f>>,
    limits: &'f LoadLimits,
}

/// Whether Kustomize would fetch the path from the network.
pub(super) fn is_remote(path: &str) -> bool {
    const HOSTS: [&str; 6] = ["github.com/", "github.com:", "gitlab.com/", "bitbucket.org/", "git@", "gh:"];
    path.contains("://") || path.contains("?ref=") || HOSTS.iter().any(|host| path.starts_with(host))
}

pub(super) fn remote_error(path: &str) -> Error {
    local_error(format!(
        "{path}: remote resources are not supported; download it with `git clone` or `curl -LO` and use the \
         local path"
    ))
}

impl<'f> KustomizationDir<'f> {
    pub(super) fn root(path: &str, limits: &'f LoadLimits) -> Result<Self> {
        let found = fs::canonicalize(path);
        if found.is_err() && is_remote(path) {
            return Err(remote_error(path));
        }
        let found = found.map_err(|error| local_error(format!("{path}: {error}")))?;
        if !found.is_dir() {
            return Err(local_error(format!(
                "'{path}' is not a directory: specify the directory that contains the kustomization file"
            )));
        }
        Ok(Self { path: found, parent: None, limits })
    }

    /// Opens a kustomization directory that this one references.
    pub(super) fn enter(&self, path: &str) -> Result<KustomizationDir<'_>> {
        if path.is_empty() {
            return Err(local_error("new root cannot be empty"));
        }
        if Path::new(path).is_absolute() {
            return Err(local_error(format!("new root '{path}' cannot be absolute")));
        }
        let found = fs::canonicalize(self.path.join(path)).map_err(|error| local_error(format!("{path}: {error}")))?;
        if !found.is_dir() {
            return Err(local_error(format!("{path}: must build at directory: not a valid directory")));
        }
        let (mut visited, mut levels) = (Some(self), 0);
        while let Some(directory) = visited {
            if directory.path.starts_with(&found) {
                let (found, directory) = (found.display(), directory.path.display());
                return Err(local_error(format!(
                    "cycle detected: candidate root '{found}' contains visited root '{directory}'"
                )));
            }
            (visited, levels) = (directory.parent, levels + 1);
        }
        self.limits.kustomizations.set(self.limits.kustomizations.get() + 1);
        if levels > MAX_DEPTH || self.limits.kustomizations.get() > MAX_KUSTOMIZATIONS {
            return Err(local_error(format!(
                "{path}: kustomizations are nested more than {MAX_DEPTH} deep, or there are more than \
                 {MAX_KUSTOMIZATIONS} in total"
            )));
        }
        Ok(KustomizationDir { path: found, parent: Some(self), limits: self.limits })
    }

    pub(super) fn has_dir(&self, path: &str) -> bool {
        self.path.join(path).is_dir()
    }

    /// Returns the contents and name of the kustomization file.
    pub(super) fn kustomization(&self) -> Result<(Vec<u8>, &'static str)> {
        let found: Vec<&'static str> = NAMES.into_iter().filter(|name| self.path.join(name).is_file()).collect();
        match found.as_slice() {
            [name] => Ok((self.load(name)?, *name)),
            [] => Err(local_error(format!(
                "unable to find one of 'kustomization.yaml', 'kustomization.yml' or 'Kustomization' in directory '{}'",
                self.path.display()
            ))),
            _ => Err(local_error(format!("Found multiple kustomization files under: {}", self.path.display()))),
        }
    }

    /// The path of one of the directory's files, for messages.
    pub(super) fn shown(&self, file: &str) -> String {
        self.path.join(file).display().to_string()
    }

    pub(super) fn load(&self, path: &str) -> Result<Vec<u8>> {
        let named = self.path.join(path);
        let found = fs::canonicalize(&named);
        if found.is_err() && is_remote(path) {
            return Err(remote_error(path));
        }
        let wrong = |error: std::io::Error| local_error(format!("{}: {error}", named.display()));
        let found = found.map_err(wrong)?;
        if !found.is_file() {
            return Err(local_error(format!("'{}' must resolve to a file", named.display())));
        }
        if !self.limits.unrestricted && !found.starts_with(&self.path) {
            return Err(local_error(format!(
                "security; file '{}' is not in or below '{}'; use `kubectl kustomize \
                 --load-restrictor=LoadRestrictionsNone` to allow it",
                found.display(),
                self.path.display()
            )));
        }
        let remaining = MAX_READ_BYTES.saturating_sub(self.limits.bytes.get());
        let mut bytes = Vec::new();
        File::open(&found).map_err(wrong)?.take(remaining as u64 + 1).read_to_end(&mut bytes).map_err(wrong)?;
        if bytes.len() > remaining {
            return Err(local_error(format!(
                "{}: the total size of all files exceeds {MAX_READ_BYTES} bytes",
                named.display()
            )));
        }
        self.limits.bytes.set(self.limits.bytes.get() + bytes.len());
        Ok(bytes)
    }

    /// Counts the bytes that a replacement wrote.
    pub(super) fn copied(&self, bytes: usize) -> Result<()> {
        let copied = self.limits.copied.get().saturating_add(bytes);
        self.limits.copied.set(copied);
        if copied > MAX_REPLACED_BYTES {
            return Err(local_error(format!(
                "the total output of all replacements exceeds {MAX_REPLACED_BYTES} bytes"
            )));
        }
        Ok(())
    }
}
